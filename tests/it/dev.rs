//! `ratelimitd dev` supervises its nodes, and the commands in its banner work.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::http::{Reply, get, is_reachable, send, try_send};
use crate::support::{DevCluster, Node, eventually, ratelimitd, with_timeout_ms};

#[test]
#[ignore = "needs curl (tools/test --all)"]
fn the_banner_shows_that_counts_survive_the_loss_of_their_owner() {
    let mut dev = DevCluster::start("127.0.0.1:0", &["--nodes", "3"]);
    let http = dev.addresses("HTTP");
    let banner = dev.stdout.snapshot();
    let console = format!("Console      http://{}/\n", http[0]);
    assert!(banner.starts_with(&console), "{banner}");
    let token = format!("Authorization: Bearer {}", dev.value("Admin token"));
    assert_eq!(http.len(), 3);
    for &address in &http {
        assert_eq!(get(address, "/v1/policies", &[&token]).status, 200);
    }

    let line = |start: &str| format!("{start} {}", dev.value(&format!("  {start} ")));
    let run = |command: &str| {
        let output = dev.shell(command);
        assert!(output.status.success(), "{command}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let json = |command: &str| -> Value {
        serde_json::from_str(&run(&format!("{command} -o json"))).unwrap()
    };
    run("ratelimitctl status");
    run(&line("ratelimitctl check"));
    let key = dev.value("ratelimitctl usage demo");
    let owner = json(&format!("ratelimitctl inspect {key}"));
    let owner = owner["owner_address"].as_str().unwrap();
    let process = format!("pid {}, QUIC {owner},", dev.value("kill -9"));
    assert!(banner.contains(&process), "{process} in {banner}");

    run(&line("kill -9"));
    let report = dev.stdout.wait_for("has stopped").unwrap();
    assert!(report.contains("SIGKILL"), "{report}");
    eventually("the key is denied", || {
        let response = run(&line("curl"));
        assert!(!response.starts_with("HTTP/1.1 200"), "{response}");
        response.starts_with("HTTP/1.1 429")
    });
    let usage = json(&line("ratelimitctl usage"));
    assert_eq!(usage["limits"][0]["used"], 10, "{usage}");

    run(&line("kill -USR1"));
    for &address in &http {
        eventually("every node denies the key", || {
            let path = format!("/v1/check/demo?key={key}");
            is_reachable(address, "/healthz") && get(address, &path, &[]).status == 429
        });
    }

    dev.supervisor.stop();
    assert!(http.iter().all(|http| TcpStream::connect(http).is_err()));
    assert_eq!(dev.temporary.path().read_dir().unwrap().count(), 0);
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn edited_policies_apply_and_nodes_end_with_a_killed_supervisor() {
    let mut dev = DevCluster::start("127.0.0.1:0", &["--nodes", "2"]);
    assert!(!dev.stdout.contains("kill"), "two nodes cannot lose one");
    let policies = dev.value("Policies");
    let file = policies.split_once(" (").unwrap().0;
    std::fs::write(file, "[policy.edited]\nlimit = \"5/hour\"\n").unwrap();
    for address in dev.addresses("HTTP") {
        eventually("the new policy is active", || {
            get(address, "/v1/check/edited?key=a", &[]).status == 200
        });
    }
    dev.supervisor.kill();
    // The nodes share the supervisor's stderr, so the log ends only when all have exited.
    dev.supervisor.log().wait_for_end();
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_node_that_cannot_start_reports_its_error() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    let mut command = Command::new(ratelimitd());
    command.args([
        "dev",
        "--listen",
        "127.0.0.1:0",
        "--http",
        &address.to_string(),
    ]);
    command.env_remove("RUST_LOG");
    let mut supervisor = Node::spawn(command, address);
    assert_eq!(supervisor.wait(), Some(1));
    let log = supervisor.log().wait_for_end();
    assert!(log.contains(&address.to_string()), "{log}");
    assert!(log.contains("node 1 has exited"), "{log}");
}

/// `target` is a policy and a query.
fn check_status(address: SocketAddr, target: &str) -> u16 {
    let path = with_timeout_ms(&format!("/v1/check/{target}"));
    get(address, &path, &[]).status
}

/// Repeats the request until there is a response, as the test helpers do.
fn reset(address: SocketAddr, headers: &[&str], request: &Value) -> Reply {
    let mut reply = None;
    eventually("the node responds", || {
        reply = try_send(address, "PUT /dev/reset", headers, &request.to_string()).ok();
        reply.is_some()
    });
    reply.unwrap()
}

#[test]
fn only_a_single_node_for_tests_can_be_reset() {
    let dev = DevCluster::start("127.0.0.1:0", &[]);
    let http = dev.addresses("HTTP")[0];
    let spend_all = || check_status(http, "demo?key=a&cost=10");
    assert_eq!(spend_all(), 200);
    let request = json!({"suite": "a", "id": "1"});
    assert_eq!(reset(http, &[], &request).status, 404);
    assert_eq!(get(http, "/dev", &[]).status, 404);
    assert_eq!(spend_all(), 429);

    let mut cluster = Command::new(ratelimitd());
    cluster.args(["dev", "--for-tests", "--nodes", "3"]);
    let error = String::from_utf8(cluster.output().unwrap().stderr).unwrap();
    assert!(error.contains("cannot be used with"), "{error}");
}

#[test]
fn suites_take_turns_on_a_running_test_node() {
    let dev = DevCluster::start("127.0.0.1:0", &["--for-tests"]);
    let address = dev.value("RATELIMIT_TEST_URL='http://");
    let http = address.trim_end_matches('\'').parse().unwrap();
    let check = |policy| check_status(http, &format!("{policy}?key=a"));
    assert_eq!(get(http, "/dev", &[]).status, 204);

    let first = json!({"suite": "a", "id": "1", "policies": "policy.own.limit = '1/day'"});
    assert_eq!(reset(http, &[], &first).status, 200);
    assert_eq!(["own", "own", "demo"].map(check), [200, 429, 404]);

    // Neither a repeated request nor a refused one discards anything.
    let invalid = json!({"suite": "b", "id": "1", "policies": "policy.own.limit = 'plenty'"});
    let second = json!({"suite": "b", "id": "1"});
    let from_browser = ["Origin: http://example.com"];
    assert!(reset(http, &[], &invalid).body.contains("plenty"));
    assert_eq!(reset(http, &[], &json!({})).status, 400);
    assert_eq!(reset(http, &from_browser, &second).status, 403);
    assert_eq!(reset(http, &[], &first).status, 200);
    assert_eq!(check("own"), 429);

    assert_eq!(reset(http, &[], &second).status, 200);
    assert_eq!(reset(http, &[], &first).status, 409);
    assert_eq!(["own", "demo"].map(check), [404, 200]);
}

#[test]
fn a_test_suite_starts_resets_and_stops_a_node() {
    let (stdin, stdin_writer) = std::io::pipe().unwrap();
    let listen = "127.0.0.1:0";
    let mut command = Command::new(ratelimitd());
    command
        .args(["dev", "--for-tests", "--listen", listen, "--json"])
        .stdin(stdin);
    let (mut supervisor, stdout) = Node::spawn_with_stdout(command, listen.parse().unwrap());
    let line = stdout.wait_for("endpoints").unwrap();
    let description: Value = serde_json::from_str(&line).unwrap();
    let url = description["endpoints"][0].as_str().unwrap();
    let http = url.strip_prefix("http://").unwrap().parse().unwrap();
    let certs = Path::new(description["certs"].as_str().unwrap());
    assert!(certs.join("client.pem").exists());
    let token = description["admin_token"].as_str().unwrap();
    let authorization = format!("Authorization: Bearer {token}");

    let check = |query| check_status(http, &format!("demo?{query}"));
    let checks = ["key=a&cost=10", "key=b&limit=1/day", "key=c"];
    assert_eq!(checks.map(check), [200; 3]);
    let block = with_timeout_ms("PUT /v1/overrides/demo?key=c");
    let headers = [&authorization, "Content-Type: application/json"];
    assert_eq!(
        send(http, &block, &headers, r#"{"limits":"blocked"}"#).status,
        200
    );
    assert_eq!(checks.map(check), [429; 3]);

    let request = json!({"suite": "a", "id": "1"});
    assert_eq!(reset(http, &[], &request).body, token);
    assert_eq!(checks.map(check), [200; 3]);

    drop(stdin_writer);
    assert_eq!(supervisor.wait(), Some(0));
    supervisor.log().wait_for_end();
    assert!(!certs.exists());
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_public_address_causes_one_warning() {
    for (http, expected) in [("0.0.0.0:0", 1), ("127.0.0.1:0", 0)] {
        let mut dev = DevCluster::start("127.0.0.1:0", &["--nodes", "2", "--http", http]);
        dev.supervisor.stop();
        let log = dev.supervisor.log().wait_for_end();
        let warnings = log.matches("anyone who can reach").count();
        assert_eq!(warnings, expected, "{log}");
    }
}

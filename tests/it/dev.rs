//! `ratelimitd dev` supervises its nodes, and the commands in its banner work.

use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::support::http::{get, is_reachable, send};
use crate::support::{DevCluster, Node, eventually, ratelimitd};

#[test]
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

#[test]
fn a_test_suite_resets_and_stops_the_node_through_stdin() {
    let (stdin, mut commands) = std::io::pipe().unwrap();
    let listen = "127.0.0.1:0";
    let mut command = Command::new(ratelimitd());
    command
        .args(["dev", "--listen", listen, "--json"])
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

    let check = |query| {
        get(
            http,
            &format!("/v1/check/demo?timeout_ms=60000&{query}"),
            &[],
        )
        .status
    };
    let checks = ["key=a&cost=10", "key=b&limit=1/day", "key=c"];
    assert_eq!(checks.map(check), [200; 3]);
    let block = "PUT /v1/overrides/demo/c?timeout_ms=60000";
    let headers = [&authorization, "Content-Type: application/json"];
    assert_eq!(
        send(http, block, &headers, r#"{"limits":"blocked"}"#).status,
        200
    );
    assert_eq!(checks.map(check), [429; 3]);

    writeln!(commands, "reset").unwrap();
    eventually("the same line is printed again", || {
        stdout.snapshot().lines().eq([line.trim_end(); 2])
    });
    assert_eq!(checks.map(check), [200; 3]);

    drop(commands);
    assert_eq!(supervisor.wait(), Some(0));
    supervisor.log().wait_for_end();
    assert!(!certs.exists());
}

//! The HTTP API of `ratelimitd dev`, tested with raw requests.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use serde_json::Value;

use crate::support::http::{get, send};
use crate::support::{DevCluster, Sandbox, eventually, field, with_timeout_ms};

/// The HTTP address of a node.
struct RawClient(SocketAddr);

impl RawClient {
    /// Sends a raw request. Returns the status, the headers in lower case, and the body.
    fn send(&self, request: &str) -> (u16, String, String) {
        let mut stream = TcpStream::connect(self.0).unwrap();
        let close = request.replacen("\r\n", "\r\nHost: h\r\nConnection: close\r\n", 1);
        stream.write_all(close.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        (status, head.to_lowercase(), body.to_owned())
    }

    fn get(&self, path: &str) -> (u16, String, String) {
        self.send(&format!("GET {path} HTTP/1.1\r\n\r\n"))
    }
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn forwarded_checks_are_limited() {
    let cluster = DevCluster::start("127.0.0.1:0", &["--nodes", "2"]);
    let dev = RawClient(cluster.addresses("HTTP")[0]);
    let mut n = 0;
    eventually("a key is owned by another node", || {
        n += 1;
        let path = with_timeout_ms(&format!("/v1/check/api?key=user-{n}&cost=60"));
        let (status, head, body) = dev.get(&path);
        let decision: Value = serde_json::from_str(&body).unwrap();
        assert_eq!(status, 200, "{body}");
        assert!(head.contains("\r\nratelimit-policy: \"api"), "{head}");
        assert!(head.contains("\r\nratelimit: \"api"), "{head}");
        let (status, head, body) = dev.get(&path);
        assert_eq!(status, 429, "{body}");
        let problem: Value = serde_json::from_str(&body).unwrap();
        let wait_ms = problem["retry_after_ms"].as_u64().unwrap();
        let retry_after = head.split("retry-after: ").nth(1).unwrap();
        let retry_after: u64 = retry_after.lines().next().unwrap().parse().unwrap();
        assert!(
            retry_after * 1000 >= wait_ms && wait_ms > 0,
            "{retry_after} {wait_ms}"
        );
        decision["source"] == "forwarded"
    });
    let body = r#"{"checks":[{"policy":"api","key":"a"},{"policy":"nope","key":"a"}]}"#;
    let (status, head, body) = dev.send(&format!(
        "POST /v1/check HTTP/1.1\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    ));
    assert_eq!(status, 404, "{body}");
    assert!(head.contains("application/problem+json"), "{head}");
    let (status, _, body) = dev.send("DELETE /v1/keys/api/user-1 HTTP/1.1\r\n\r\n");
    assert_eq!(status, 401, "{body}");
    let (status, _, page) = dev.get("/metrics");
    assert_eq!(status, 200);
    assert!(
        page.contains("ratelimit_checks_total{policy=\"api\""),
        "{page}"
    );
    assert!(!page.contains("user-1"), "metrics must not contain keys");
    for path in ["/healthz", "/readyz", "/openapi.json"] {
        assert_eq!(dev.get(path).0, 200, "{path}");
    }
}

#[test]
fn a_peek_answers_like_a_check_but_leaves_no_trace() {
    let sandbox = Sandbox::new("allow_inline_limits = true\npolicy.api.limit = '5/hour'");
    sandbox.write_settings("[http]\nlisten = '127.0.0.1:0'\n[log]\nformat = 'json'\n");
    let node = sandbox.start();
    let line = node.log().wait_for("serving HTTP").unwrap();
    let address = field(&line, "address").parse().unwrap();
    let request = |start, body| send(address, start, &["Content-Type: application/json"], body);
    let check_metrics = || -> Vec<String> {
        let page = get(address, "/metrics", &[]).body;
        let lines = page.lines().filter(|it| it.starts_with("ratelimit_check"));
        lines.map(str::to_owned).collect()
    };
    assert_eq!(request("GET /v1/check/api?key=k&cost=3", "").status, 200);
    let before = check_metrics();

    for (start, body, allowed) in [
        ("GET /v1/peek/api?key=k&cost=2", "", true),
        ("GET /v1/peek/api?key=k&cost=3", "", false),
        ("POST /v1/peek/api", r#"{"key": "k", "cost": 3}"#, false),
        (
            "POST /v1/peek/api?key=k&cost=9",
            r#"{"limit": "9/day"}"#,
            true,
        ),
    ] {
        let reply = request(start, body);
        assert_eq!(reply.status, 200, "{start}: {reply:?}");
        assert_eq!(reply.json()["allowed"], allowed, "{start}");
        assert_eq!(reply.json()["retry_after_ms"] == 0, allowed, "{start}");
    }
    assert_eq!(check_metrics(), before);

    for (start, body, status) in [
        ("GET /v1/peek/api?key=k&wait_ms=1", "", 400),
        ("POST /v1/peek/api?key=k", r#"{"wait_ms": 1}"#, 400),
        ("GET /v1/peek/api?key=k&cost=6", "", 400),
        ("GET /v1/peek/nope?key=k", "", 404),
    ] {
        assert_eq!(request(start, body).status, status, "{start}");
    }

    assert_eq!(request("GET /v1/check/api?key=k&cost=2", "").status, 200);
}

#[test]
fn the_usage_of_an_inline_key_points_to_the_other_protocol() {
    let dev = DevCluster::start("127.0.0.1:0", &["--nodes", "1"]);
    let check = with_timeout_ms("/v1/check/crawler?key=site&limit=9/hour&cost=2");
    assert_eq!(get(dev.addresses("HTTP")[0], &check, &[]).status, 200);
    let checked = dev.shell("ratelimitctl check crawler site --limit 9/hour");
    assert!(checked.status.success(), "{checked:?}");

    let mut policy = "crawler".to_owned();
    for used in [1, 2, 1] {
        let command = format!("ratelimitctl usage {policy} site --limit 9/hour -o json");
        let output = dev.shell(&command);
        assert!(output.status.success(), "{output:?}");
        let usage: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(usage["limits"][0]["used"], used, "{policy}");
        let note = String::from_utf8_lossy(&output.stderr);
        let other = note.split('`').nth(1).expect("a note names a policy");
        other.clone_into(&mut policy);
    }
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn the_printed_endpoints_work_when_listening_on_all_addresses() {
    let dev = DevCluster::start("0.0.0.0:0", &["--nodes", "2"]);
    let endpoints = dev.value("RATELIMIT_ENDPOINTS=");
    let endpoints = endpoints.trim_matches('\'');
    let (urls, addresses): (Vec<_>, Vec<_>) = endpoints
        .split(',')
        .partition(|endpoint| endpoint.starts_with("http://127.0.0.1:"));
    assert_eq!((urls.len(), addresses.len()), (2, 2), "{endpoints}");
    for endpoint in addresses {
        let peek = format!("ratelimitctl check api user-42 --peek --endpoints {endpoint}");
        eventually(&format!("{endpoint} answers"), || {
            dev.shell(&peek).status.success()
        });
    }
}

#[test]
fn sighup_reloads_the_token_and_keeps_the_old_one_if_the_file_is_invalid() {
    let sandbox = Sandbox::new("[policy.api]\nlimit = \"5/hour\"\n");
    sandbox.write_settings(
        "[http]\nlisten = \"127.0.0.1:0\"\ntoken_file = \"token\"\n[log]\nformat = \"json\"\n",
    );
    let file = sandbox.policies().with_file_name("token");
    let first = "first-0123456789";
    let second = "second-0123456789";
    std::fs::write(&file, first).unwrap();
    let mut node = sandbox.start();
    let line = node.log().wait_for("serving HTTP").unwrap();
    let address = field(&line, "address").parse().unwrap();
    let status = |token: &str| {
        let header = format!("Authorization: Bearer {token}");
        get(address, "/v1/policies", &[&header]).status
    };
    let log_after_sighup = |words: &str| {
        let before = node.log().len();
        node.signal("HUP");
        node.log().wait_for_after(before, words).unwrap()
    };
    assert_eq!((status(first), status(second)), (200, 401));
    std::fs::write(&file, second).unwrap();
    log_after_sighup("reloaded the bearer token");
    assert_eq!((status(first), status(second)), (401, 200));

    std::fs::write(&file, "short").unwrap();
    let line = log_after_sighup("cannot reload the bearer token");
    assert!(line.contains("there is no token in"), "{line}");

    // Unlike a deleted file, one that cannot be read does not revoke its token.
    std::fs::remove_file(&file).unwrap();
    std::fs::create_dir(&file).unwrap();
    let line = log_after_sighup("cannot reload the bearer token");
    assert!(line.contains("cannot read the token in"), "{line}");
    assert_eq!((status(first), status(second)), (401, 200));
    node.stop();
}

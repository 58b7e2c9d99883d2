//! Panics at the [`FailPoint`]s of a real node, under the panic hook of `ratelimitd`.
//!
//! The hook and the fail points belong to the process, so each test runs in one of its own.

use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use ratelimit_config::{LogFormat, PolicyFile};
use ratelimit_core::protocol::client::{ReservationTerms, WaitContext, WaitRequest};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::FailPoint;
use ratelimit_core::runtime::containment::contained_panics;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;

use super::*;
use crate::daemon::panic_hook;
use crate::grpc::envoy::messages::{Code, Kind};
use crate::grpc::envoy::tests as envoy;
use crate::{telemetry, testing};

/// All policies fail open, which must make no difference.
const POLICIES: &str = r#"
    allow_inline_limits = true
    [policy.api]
    limit = "1000/hour"
    on_failure = "allow"
    [policy.synced]
    limit = "1000/hour"
    on_failure = "allow"
    durability = "fsync"
    [policy.scarce]
    limit = "1/hour"
    on_failure = "allow"

    [[envoy]]
    domain = "edge"
    [[envoy.rule]]
    match = [{ key = "user" }]
    policy = "api"
"#;

/// The points at which a panic fails one request.
const REQUEST_POINTS: [FailPoint; 3] = [FailPoint::Parse, FailPoint::Await, FailPoint::Render];

/// Long enough for a waiter of the policy `scarce` to join its queue.
const WAIT: Duration = Duration::from_hours(24);

/// The log of the child process, in its working directory.
const LOG_FILE: &str = "log";

/// Marks the child process.
const IS_CHILD: &str = "RATELIMIT_TEST_PANICS";

/// Runs `scenario` in a child process, and returns how that has ended and what it has logged.
/// Returns `None` in the child, which runs the calling test again.
fn run_in_child(scenario: impl AsyncFnOnce(&RealNode)) -> Option<(ExitStatus, String)> {
    if std::env::var_os(IS_CHILD).is_some() {
        telemetry::init(LogFormat::Json, "info").unwrap();
        panic_hook::install();
        let node = RealNode::start();
        Runtime::new().unwrap().block_on(scenario(&node));
        return None;
    }

    // The node's data and any core file go here.
    let dir = tempfile::tempdir().unwrap();
    let log_file = dir.path().join(LOG_FILE);
    let test = std::thread::current();
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test.name().unwrap()])
        .env(IS_CHILD, "1")
        .env_remove("RUST_LOG")
        .current_dir(dir.path())
        .stderr(std::fs::File::create(&log_file).unwrap())
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&child.stdout);
    assert!(report.contains("running 1 test"), "{report}");
    let log = std::fs::read_to_string(log_file).unwrap();
    Some((child.status, log))
}

fn assert_node_survives(scenario: impl AsyncFnOnce(&RealNode)) {
    if let Some((status, log)) = run_in_child(scenario) {
        assert!(status.success(), "{status}: {log}");
    }
}

fn assert_node_stops(scenario: impl AsyncFnOnce(&RealNode)) {
    if let Some((status, log)) = run_in_child(scenario) {
        assert_eq!(status.signal(), Some(libc::SIGABRT), "{log}");
        assert!(log.contains("stopping the node"), "{log}");
        assert!(log.contains("a test has armed"), "{log}");
    }
}

/// A node with all frontends, which stores its counts, so that a check waits for a commit.
struct RealNode(testing::Server);

impl RealNode {
    fn start() -> Self {
        let policies = PolicyFile::parse("limits.toml", POLICIES).unwrap().value;
        let server = testing::Server::start_with(&policies, |options| {
            let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
            options.data_dir = Some(std::env::current_dir().unwrap().join("data"));
            options.create = true;
            options.http.listen = Some(any_port);
            options.http.timeout = Duration::from_secs(60);
            options.resp.listen = Some(any_port);
        });
        Self(server.unwrap())
    }

    /// Makes `request` panic at `point`. Asserts that the panic is counted, and leaks nothing.
    async fn with_panic<T>(&self, point: FailPoint, request: impl Future<Output = T>) -> T {
        let panics = contained_panics();
        point.arm();
        let response = request.await;
        assert_eq!(contained_panics(), panics + 1, "{point:?}");

        let node = self.0.node();
        let permits = node.dispatcher().admission().request_permits();
        assert_eq!(permits, 0, "{point:?}");
        let waiters = node.engine().waiters().metrics();
        assert_eq!((waiters.admitted, waiters.queued), (0, 0), "{point:?}");
        response
    }

    async fn quic(&self) -> TestClient {
        let credentials = self.0.credentials(Role::Client).unwrap();
        let config = client_config(&credentials, ALPN_CLIENT, UdpOptions::default()).unwrap();
        let address = self.0.node().address();
        let endpoint = client_endpoint(address).unwrap();
        let connecting = endpoint.connect_with(config, address, "localhost");
        TestClient::handshake(connecting.unwrap().await.unwrap()).await
    }

    /// Pipelines `requests` on one connection, and returns the status and body of each response.
    async fn http(&self, requests: &[&str]) -> Vec<(u16, String)> {
        let (last, earlier) = requests.split_last().unwrap();
        let last = last.replace("Host: h", "Host: h\r\nConnection: close");
        let address = self.0.node().http_address().unwrap();
        let received = exchange(address, &(earlier.concat() + &last)).await;
        let parse = |response: &str| {
            let (head, body) = response.split_once("\r\n\r\n").unwrap();
            (head[..3].parse().unwrap(), body.to_owned())
        };
        received.split("HTTP/1.1 ").skip(1).map(parse).collect()
    }

    async fn http_alone(&self, request: &str) -> (u16, String) {
        self.http(&[request]).await.remove(0)
    }

    /// Pipelines `commands` on one connection, and returns the first word of each reply.
    async fn redis(&self, commands: &[&str]) -> Vec<String> {
        let address = self.0.node().resp_address().unwrap();
        let received = exchange(address, &(commands.join("\r\n") + "\r\nQUIT\r\n")).await;
        let replies = received.lines().filter(|line| !line.starts_with(':'));
        let first_word = |line: &str| line.split(' ').next().unwrap().to_owned();
        replies.map(first_word).collect()
    }
}

/// Sends `input`, and reads until the node closes the connection.
async fn exchange(address: SocketAddr, input: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(input.as_bytes()).await.unwrap();
    let mut received = String::new();
    stream.read_to_string(&mut received).await.unwrap();
    received
}

fn get(target: &str) -> String {
    format!("GET {target} HTTP/1.1\r\nHost: h\r\n\r\n")
}

fn post(target: &str, body: &Value) -> String {
    let body = body.to_string();
    let length = body.len();
    format!(
        "POST {target} HTTP/1.1\r\nHost: h\r\nContent-Type: application/json\r\n\
         Content-Length: {length}\r\n\r\n{body}"
    )
}

fn two_keys(policy: &str) -> Value {
    json!({"checks": [{"policy": policy, "key": "k"}, {"policy": policy, "key": "other"}]})
}

fn assert_internal_problem((status, body): &(u16, String)) {
    assert_eq!(*status, 500, "{body}");
    let problem: Value = serde_json::from_str(body).unwrap();
    assert_eq!(problem["code"], "internal");
    assert_eq!(problem["may_have_counted"], true);
}

/// Sends `requests` in one write, and returns the error of each, or `None` if it has succeeded.
async fn quic_errors(client: &mut TestClient, requests: &[Request<'_>]) -> Vec<Option<WireError>> {
    client.send_frames(requests).await;
    let error = |response: Response| match response.body {
        ResponseBody::Failed(error) => Some(error),
        ResponseBody::Decisions(results) => results.into_iter().find_map(Result::err),
        _ => None,
    };
    let responses = client.responses(requests.len()).await;
    responses.into_iter().map(error).collect()
}

#[test]
fn a_panic_fails_one_quic_request() {
    assert_node_survives(async |node| {
        let mut client = node.quic().await;
        let target = single_check("api", "k").target;
        let reserve = RequestBody::Reserve {
            check: single_check("api", "k"),
            terms: ReservationTerms {
                ttl_ms: Some(1000),
                id: 7,
                idempotency_key: None,
            },
            if_needed: false,
        };
        let requests = [
            check(1, &["api", "api"]),
            check(1, &["synced"]),
            request(1, reserve),
        ];
        for request in requests {
            let request = [request];
            for point in REQUEST_POINTS {
                let errors = quic_errors(&mut client, &request);
                let errors = node.with_panic(point, errors).await;
                assert_eq!(errors, [Some(WireError::Internal)], "{point:?}");
            }
            assert_eq!(quic_errors(&mut client, &request).await, [None]);
        }

        // The next request of the same batch is served, and gets its own result.
        let pipelined = [check(1, &["unknown"]), check(2, &["api"])];
        for point in [FailPoint::Parse, FailPoint::Render] {
            let errors = quic_errors(&mut client, &pipelined);
            let errors = node.with_panic(point, errors).await;
            assert_eq!(errors, [Some(WireError::Internal), None], "{point:?}");
        }

        let drain = [check(1, &["scarce"])];
        assert_eq!(quic_errors(&mut client, &drain).await, [None]);
        let waiter = WaitRequest::new(single_check("scarce", "k"), None, WAIT);
        let waiter = [request(
            1,
            RequestBody::Wait {
                request: waiter,
                context: WaitContext::NEW,
            },
        )];
        let errors = quic_errors(&mut client, &waiter);
        let errors = node.with_panic(FailPoint::Await, errors).await;
        assert_eq!(errors, [Some(WireError::Internal)]);

        let usage = [request(1, RequestBody::Usage { target })];
        assert_eq!(quic_errors(&mut client, &usage).await, [None]);
    });
}

#[test]
fn a_panic_fails_one_http_request() {
    assert_node_survives(async |node| {
        let check = get("/v1/check/api?key=k");
        let requests = [
            // These three bypass hyper.
            check.clone(),
            post("/v1/check", &two_keys("api")),
            post("/v1/batch", &json!({"requests": [two_keys("api")]})),
            post("/v1/check/api", &json!({"key": "k"})),
            post("/v1/reservations", &two_keys("api")),
        ];
        for request in &requests {
            for point in REQUEST_POINTS {
                let response = node.with_panic(point, node.http_alone(request)).await;
                assert_internal_problem(&response);
            }
            let (status, body) = node.http_alone(request).await;
            assert!(status < 300, "{body}");
        }

        // The connection stays open, and the next request in its pipeline is served.
        for first in [&check, &requests[1], &requests[3]] {
            for point in [FailPoint::Parse, FailPoint::Await] {
                let pipeline = [first.as_str(), check.as_str()];
                let responses = node.with_panic(point, node.http(&pipeline)).await;
                assert_internal_problem(&responses[0]);
                assert_eq!(responses[1].0, 200, "{responses:?}");
            }
        }

        let (status, _) = node
            .http_alone(&post("/v1/check", &two_keys("scarce")))
            .await;
        assert_eq!(status, 200);
        let wait_ms = WAIT.as_millis();
        let waiters = [
            get(&format!("/v1/check/scarce?key=k&wait_ms={wait_ms}")),
            post(&format!("/v1/check?wait_ms={wait_ms}"), &two_keys("scarce")),
            post(
                &format!("/v1/reservations?wait_ms={wait_ms}"),
                &two_keys("scarce"),
            ),
        ];
        for waiter in &waiters {
            let response = node.http_alone(waiter);
            assert_internal_problem(&node.with_panic(FailPoint::Await, response).await);
        }

        let (_, metrics) = node.http_alone(&get("/metrics")).await;
        let sample = format!("\nratelimit_request_panics_total {}\n", contained_panics());
        assert!(metrics.contains(&sample), "{metrics}");
    });
}

#[test]
fn envoy_gets_a_marked_over_limit_after_a_panic() {
    assert_node_survives(async |node| {
        let address = node.0.node().http_address().unwrap();
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"));
        let channel = endpoint.unwrap().connect().await.unwrap();
        let call = async || {
            let request = envoy::request("edge", &["user=a", "user=b"], 1);
            let response = envoy::should_rate_limit(channel.clone(), tonic::Request::new(request));
            response.await.unwrap()
        };
        let descriptor = json!({"entries": [{"key": "user", "value": "a"}]});
        let as_json = post(
            "/json",
            &json!({"domain": "edge", "descriptors": [descriptor]}),
        );

        for point in REQUEST_POINTS {
            let response = node.with_panic(point, call()).await;
            assert_eq!(response.overall_code(), Code::OverLimit, "{point:?}");
            let metadata = response.dynamic_metadata.unwrap().fields;
            assert_eq!(metadata["degraded"].kind, Some(Kind::BoolValue(true)));
            assert_eq!(call().await.overall_code(), Code::Ok);

            let (status, body) = node.with_panic(point, node.http_alone(&as_json)).await;
            assert_eq!(status, 429, "{point:?}");
            assert!(body.contains(r#""degraded":true"#), "{body}");
            assert!(body.contains("may have been counted"), "{body}");
            assert_eq!(node.http_alone(&as_json).await.0, 200);
        }
    });
}

#[test]
fn a_panic_fails_one_redis_command() {
    assert_node_survives(async |node| {
        for command in ["RATELIMIT api k", "CL.THROTTLE k 100 100 3600"] {
            // A `PING` ends the batch, whose checks would otherwise wait for one commit together.
            let commands = [command, "PING", command];
            for point in REQUEST_POINTS {
                let replies = node.with_panic(point, node.redis(&commands)).await;
                assert_eq!(replies, ["-INTERNAL", "+PONG", "*5", "+OK"], "{point:?}");
            }
        }

        let one_batch = ["RATELIMIT api k", "RATELIMIT unknown k"];
        for point in [FailPoint::Parse, FailPoint::Render] {
            let replies = node.with_panic(point, node.redis(&one_batch)).await;
            assert_eq!(replies, ["-INTERNAL", "-NOPOLICY", "+OK"], "{point:?}");
        }

        let delete = node.redis(&["DEL k"]);
        let replies = node.with_panic(FailPoint::Await, delete).await;
        assert_eq!(replies, ["-INTERNAL", "+OK"]);
    });
}

#[test]
fn a_contained_panic_is_logged_with_its_backtrace_but_not_each_time() {
    const REPORT: &str = "a request has failed";
    let ended = run_in_child(async |node| {
        for _ in 0..20 {
            let check = node.redis(&["RATELIMIT api k"]);
            node.with_panic(FailPoint::Parse, check).await;
        }
        // The report is written in the background.
        while !std::fs::read_to_string(LOG_FILE).unwrap().contains(REPORT) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    if let Some((status, log)) = ended {
        assert!(status.success(), "{log}");
        let is_report = |line: &&str| line.contains(REPORT);
        let reports: Vec<_> = log.lines().filter(is_report).collect();
        assert!((1..20).contains(&reports.len()), "{log}");
        let report: Value = serde_json::from_str(reports[0]).unwrap();
        assert_eq!(report["level"], "ERROR");
        assert!(report["panic"].to_string().contains("armed Parse"), "{log}");
        assert!(report["backtrace"].to_string().contains("resp"), "{log}");
    }
}

#[test]
fn a_panic_under_a_stripe_lock_stops_the_node_during_a_check() {
    assert_node_stops(async |node| {
        FailPoint::StripeLocked.arm();
        node.http_alone(&get("/v1/check/api?key=k")).await;
    });
}

#[test]
fn a_panic_under_a_stripe_lock_stops_the_node_during_a_command() {
    assert_node_stops(async |node| {
        let mut client = node.quic().await;
        let target = single_check("api", "k").target;
        FailPoint::StripeLocked.arm();
        quic_errors(&mut client, &[request(1, RequestBody::Usage { target })]).await;
    });
}

/// A waiter enters the engine only when its future is polled.
#[test]
fn a_panic_under_a_stripe_lock_stops_the_node_during_a_wait() {
    assert_node_stops(async |node| {
        FailPoint::StripeLocked.arm();
        let waiter = get("/v1/check/scarce?key=k&wait_ms=1000");
        node.http_alone(&waiter).await;
    });
}

//! The life cycle and limits of HTTP/1.1 and HTTP/2 connections.

use ratelimit_core::policy::{Durability, OnFailure};
use ratelimit_core::protocol::admin::PolicySummary;
use tokio::sync::Semaphore;

use super::*;

#[tokio::test]
async fn connection_supports_keep_alive_and_pipelining() {
    let server = TestServer::start().await;
    let mut connection = server.connect().await;
    for n in 1..=3 {
        let key = "k".repeat(n);
        let request = bodiless(&format!("GET /v1/check/free?key={key}"), &[]);
        let reply = connection.request(&request).await;
        assert_eq!(reply.json()["limit"], u64::try_from(n).unwrap());
    }
    let two = bodiless("GET /healthz", &[]).repeat(2);
    connection.send(two.as_bytes()).await;
    for _ in 0..2 {
        assert_eq!(connection.reply(false).await.unwrap().status, 200);
    }
}

async fn server_with_max_age(max_age: Duration) -> TestServer {
    let settings = HttpSettings {
        max_connection_age: Some(max_age),
        ..settings()
    };
    TestServer::with(&settings, HttpLimits::default()).await
}

#[tokio::test]
async fn old_http1_connection_closes_after_a_response_that_says_so() {
    let young = server_with_max_age(LONG).await;
    let old = server_with_max_age(Duration::ZERO).await;
    let request = bodiless("GET /v1/check/free?key=k", &[]);
    assert_eq!(young.request(&request).await.header("connection"), None);

    let mut connection = old.connect().await;
    let reply = connection.request(&request).await;
    assert_eq!(reply.status, 200);
    assert_eq!(reply.header("connection"), Some("close"));
    assert!(connection.closed().await.is_empty());
}

async fn isolated_server(isolated_connection_age: Duration) -> TestServer {
    let limits = ServerLimits {
        isolated_connection_age,
        ..ServerLimits::default()
    };
    let server = TestServer::with_server_limits(limits, &settings(), HttpLimits::default()).await;
    server.dispatcher.lifecycle().set_isolated(true);
    server
}

#[tokio::test]
async fn isolated_node_closes_only_old_connections_that_carry_checks() {
    let check = bodiless("GET /v1/check/free?key=k", &[]);
    let young = isolated_server(LONG).await;
    assert_eq!(young.request(&check).await.header("connection"), None);

    let old = isolated_server(Duration::ZERO).await;
    let mut connection = old.connect().await;
    for path in ["/healthz", "/metrics", "/v1/policies"] {
        let request = bodiless(&format!("GET {path}"), &[]);
        let reply = connection.request(&request).await;
        assert_eq!(reply.header("connection"), None, "{path}");
    }
    let reply = connection.request(&check).await;
    assert_eq!(reply.status, 200);
    assert_eq!(reply.header("connection"), Some("close"));

    old.dispatcher.lifecycle().set_isolated(false);
    assert_eq!(old.request(&check).await.header("connection"), None);
}

#[tokio::test]
async fn old_http2_connection_gets_goaway_and_finishes_its_requests() {
    assert_goaway_follows_a_check(&server_with_max_age(Duration::ZERO).await).await;
    assert_goaway_follows_a_check(&isolated_server(Duration::ZERO).await).await;
}

/// Also asserts that an earlier check, which is still waiting, gets its response.
async fn assert_goaway_follows_a_check(server: &TestServer) {
    const DATA: u8 = 0;
    const PING: u8 = 6;
    const GOAWAY: u8 = 7;
    const ACK: u8 = 1;

    server.backend.script("deferred", Script::Defer);
    let mut connection = server.connect().await;
    connection.start_http2(&[]).await;
    connection.send(&get(1, "/v1/check/deferred?key=a")).await;
    server.backend.wait_for_batch(1).await;
    connection.send(&get(3, "/v1/check/free?key=b")).await;

    // The second GOAWAY follows a round trip, and names the last stream that will be served.
    let mut goaways = Vec::new();
    while goaways.len() < 2 {
        match next_frame(&mut connection).await {
            (PING, _, payload) => connection.send(&frame(PING, ACK, 0, &payload)).await,
            (GOAWAY, _, payload) => goaways.push(payload),
            _ => {}
        }
    }
    assert_eq!(goaways[1], [0, 0, 0, 3, 0, 0, 0, 0], "stream 3, no error");

    server.backend.open_gate("a");
    while !matches!(next_frame(&mut connection).await, (DATA, 1, _)) {}
    connection.closed().await;
}

#[tokio::test]
async fn half_closed_connection_still_gets_its_response() {
    let server = TestServer::start().await;
    server.backend.script("deferred", Script::Defer);
    let mut connection = server.connect().await;
    connection
        .send(bodiless("GET /healthz", &[]).as_bytes())
        .await;
    connection.stream.shutdown().await.unwrap();
    assert_eq!(connection.reply(false).await.unwrap().status, 200);
    assert!(connection.closed().await.is_empty());

    let json = "Content-Type: application/json";
    let deferred = with_body("POST /v1/check/deferred", json, r#"{"key":"a"}"#);
    let mut connection = server.connect().await;
    connection.send(deferred.as_bytes()).await;
    server.backend.wait_for_batch(1).await;
    connection.stream.shutdown().await.unwrap();
    // After this round trip, the node has seen the half-close.
    server.request(&bodiless("GET /healthz", &[])).await;
    server.backend.open_gate("a");
    assert_eq!(connection.reply(false).await.unwrap().status, 200);
    assert!(connection.closed().await.is_empty());
}

#[tokio::test]
async fn idle_connections_are_closed() {
    let limits = HttpLimits {
        idle_timeout: Duration::from_millis(50),
        ..HttpLimits::default()
    };
    let server = TestServer::with(&settings(), limits).await;
    let silent = server.connect().await;
    let mut half = server.connect().await;
    half.send(b"GET /healthz HTT").await;
    let mut kept_alive = server.connect().await;
    assert_eq!(
        kept_alive
            .request(&bodiless("GET /healthz", &[]))
            .await
            .status,
        200
    );
    for connection in [silent, half, kept_alive] {
        let rest = connection.closed().await;
        assert!(
            rest.is_empty() || rest.starts_with(b"HTTP/1.1 408 "),
            "{rest:?}"
        );
    }
}

#[tokio::test]
async fn shutdown_completes_requests_that_were_read() {
    let server = TestServer::start().await;
    server.backend.script("deferred", Script::Defer);
    let idle = server.connect().await;
    let mut connection = server.connect().await;
    connection
        .send(bodiless("GET /v1/check/deferred?key=a", &[]).as_bytes())
        .await;
    server.backend.wait_for_batch(1).await;
    server.dispatcher.lifecycle().shutdown(LONG);
    assert!(idle.closed().await.is_empty());
    server.backend.open_gate("a");
    let reply = connection.reply(false).await.unwrap();
    assert_eq!(reply.status, 200);
    assert!(connection.closed().await.is_empty());
    server.running.await.unwrap();
}

#[tokio::test]
async fn grant_that_is_not_durable_in_time_is_an_error() {
    let server = TestServer::start().await;
    server.backend.script("process", Script::GrantAfterWrite);
    server
        .backend
        .update_progress(|progress| progress.committed = 0);
    let reply = server
        .request(&bodiless("GET /v1/check/process?key=a&timeout_ms=1", &[]))
        .await;
    assert_eq!(
        (reply.status, reply.code().as_str()),
        (503, "response-lost")
    );
    let detail = reply.json()["detail"].to_string();
    assert!(detail.contains("may have been carried out"), "{detail}");
    server
        .backend
        .update_progress(|progress| progress.failed = true);
    let reply = server
        .request(&bodiless("GET /v1/check/process?key=a", &[]))
        .await;
    assert_eq!(
        (reply.status, reply.code().as_str()),
        (503, "storage-failed")
    );
}

#[tokio::test]
async fn http2_client_that_never_opens_its_window_is_closed() {
    let limits = HttpLimits {
        idle_timeout: Duration::from_millis(50),
        ..HttpLimits::default()
    };
    let server = TestServer::with(&settings(), limits).await;
    // A flow control window of zero bytes, and one that lets the response start.
    for window in [0, 1] {
        let mut connection = server.connect().await;
        connection.start_http2(&[0, 4, 0, 0, 0, window]).await;
        connection.send(&get(1, "/v1/check/free?key=a")).await;
        // Keep the connection busy with `HEAD` requests, whose responses need no window.
        let head_request = [&b"\x02\x04HEAD"[..], &head("/healthz")[1..]].concat();
        let mut stream = 3;
        while connection
            .stream
            .write_all(&frame(1, 5, stream, &head_request))
            .await
            .is_ok()
            && connection.read_more().await.is_some()
        {
            stream += 2;
        }
    }
}

/// Makes the response to `GET /v1/cluster` larger than the kernel's socket buffers.
fn inflate_cluster_view(server: &TestServer) {
    server.backend.policies.lock().push(PolicySummary {
        name: "p".repeat(16 << 20),
        limits: Vec::new(),
        shadow_limits: Vec::new(),
        on_failure: OnFailure::Deny,
        durability: Durability::Process,
        shadow: false,
        overrides: 0,
        tiers: Vec::new(),
        timezone: String::new(),
        block_for_ms: None,
        max_pause_ms: None,
        max_ttl_ms: None,
        store_keys: false,
        max_keys: None,
        secret_keys: false,
        tolerance: None,
    });
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn client_that_does_not_read_does_not_delay_shutdown() {
    let server = TestServer::start().await;
    inflate_cluster_view(&server);
    let mut http_1 = server.connect().await;
    let request = bodiless("GET /v1/cluster", &[]);
    http_1.send(request.as_bytes()).await;
    http_1.read_more().await.unwrap();
    let mut http_2 = server.connect().await;
    // A flow control window of zero bytes.
    http_2.start_http2(&[0, 4, 0, 0, 0, 0]).await;
    http_2.send(&get(1, "/v1/cluster")).await;
    while next_frame(&mut http_2).await.0 != 1 {}
    server.dispatcher.lifecycle().shutdown(LONG);
    server.running.await.unwrap();
}

#[tokio::test]
async fn exceeding_the_unread_quota_closes_the_connection_immediately() {
    let server_limits = ServerLimits {
        max_unread_bytes: 10_000,
        ..ServerLimits::default()
    };
    let server =
        TestServer::with_server_limits(server_limits, &settings(), HttpLimits::default()).await;
    inflate_cluster_view(&server);
    let mut http_1 = server.connect().await;
    let one = bodiless("GET /v1/cluster", &[]);
    http_1.send(one.as_bytes()).await;
    let mut http_2 = server.connect().await;
    http_2.start_http2(&[0, 4, 0, 0, 0, 1]).await;
    http_2.send(&get(1, "/openapi.json")).await;
    assert!(
        http_1.closed().await.len() < 16 << 20,
        "the whole response was sent"
    );
    http_2.closed().await;
    let read = server.request(&bodiless("GET /openapi.json", &[])).await;
    assert!(read.body.len() > 10_000);
}

#[tokio::test]
async fn scrapes_do_not_starve_readiness_probes() {
    let server = TestServer::start().await;
    // Allow far fewer status queries than requests. The readiness watcher also uses one per second.
    server
        .backend
        .status_permits
        .forget_permits(Semaphore::MAX_PERMITS - 20);
    let mut connection = server.connect().await;
    connection.start_http2(&[]).await;
    let mut request = Vec::new();
    for stream in (1..200).step_by(2) {
        request.extend(get(stream, "/metrics"));
    }
    request.extend(get(201, "/readyz"));
    connection.send(&request).await;
    while !matches!(next_frame(&mut connection).await, (1, 201, _)) {}
}

#[tokio::test]
async fn first_health_check_waits_for_the_first_status_query() {
    let server = TestServer::start().await;
    server
        .backend
        .status_permits
        .forget_permits(Semaphore::MAX_PERMITS);
    let mut first = server.connect().await;
    let request = bodiless("GET /healthcheck", &[]);
    first.send(request.as_bytes()).await;
    assert_eq!(
        server.request(&bodiless("GET /healthz", &[])).await.status,
        200
    );
    server.backend.status_permits.add_permits(100);
    // The fake backend reports failed storage.
    assert_eq!(first.reply(false).await.unwrap().status, 500);
    assert_eq!(
        server.request(&bodiless("GET /readyz", &[])).await.status,
        503
    );
}

#[tokio::test]
async fn mass_cancellation_does_not_affect_other_requests_on_the_connection() {
    let server = TestServer::start().await;
    let mut connection = server.connect().await;
    connection.start_http2(&[]).await;
    let mut frames = get(1, "/v1/check/free?key=other");
    frames.extend(cancelled(5000));
    frames.extend(get(20_001, "/v1/check/free?key=another"));
    connection.send(&frames).await;
    let mut expected_limits = vec!["other".len(), "another".len()];
    while !expected_limits.is_empty() {
        let (kind, _, payload) = next_frame(&mut connection).await;
        assert_ne!(kind, 7, "received GOAWAY: {payload:?}");
        if kind == 0 && !payload.is_empty() {
            let body: Value = serde_json::from_slice(&payload).unwrap();
            expected_limits.retain(|limit| body["limit"] != *limit);
        }
    }
}

#[tokio::test]
async fn exceeding_the_cancellation_quota_closes_the_connection() {
    let limits = HttpLimits {
        max_cancelled: 4000,
        ..HttpLimits::default()
    };
    let server = TestServer::with(&settings(), limits).await;
    let mut connection = server.connect().await;
    connection.start_http2(&[]).await;
    let mut frames = cancelled(20_000);
    frames.extend(get(40_003, "/v1/check/free?key=a"));
    // The server may close the connection before the write completes.
    drop(connection.stream.write_all(&frames).await);
    while connection.read_more().await.is_some() {
        let has_response = connection
            .buffer
            .windows(5)
            .any(|window| window == b"limit");
        assert!(!has_response, "the connection is still served");
    }
}

/// Builds `count` HTTP/2 checks, starting at stream 3, each followed by `RST_STREAM`.
fn cancelled(count: u32) -> Vec<u8> {
    let streams = (1..=count).map(|n| 2 * n + 1);
    let check = |stream| {
        let request = get(stream, "/v1/check/free?key=a");
        [request, frame(3, 0, stream, &8_u32.to_be_bytes())].concat()
    };
    streams.flat_map(check).collect()
}

impl RawConnection {
    /// Sends the HTTP/2 preface. `settings` is the payload of the `SETTINGS` frame.
    pub(super) async fn start_http2(&mut self, settings: &[u8]) {
        self.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
        self.send(&frame(4, 0, 0, settings)).await;
    }
}

/// Encodes an HTTP/2 frame.
pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    let mut frame = length[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// Encodes a complete HTTP/2 `GET`.
pub(super) fn get(stream: u32, path: &str) -> Vec<u8> {
    frame(1, 5, stream, &head(path))
}

/// Encodes the headers of a `GET` with HPACK's static table.
fn head(path: &str) -> Vec<u8> {
    let mut head = vec![0x82, 0x86, 0x04, u8::try_from(path.len()).unwrap()];
    head.extend(path.bytes());
    head.extend([0x01, 1, b'h']);
    head
}

/// Reads the next HTTP/2 frame, and returns its type, stream id and payload.
pub(super) async fn next_frame(connection: &mut RawConnection) -> (u8, u8, Vec<u8>) {
    while connection.buffer.len() < 9 {
        connection.read_more().await.unwrap();
    }
    let bytes = &connection.buffer;
    let length = usize::from(bytes[1]) << 8 | usize::from(bytes[2]);
    let kind = bytes[3];
    let stream = bytes[8];
    while connection.buffer.len() < 9 + length {
        connection.read_more().await.unwrap();
    }
    let rest = connection.buffer.split_off(9 + length);
    let payload = std::mem::replace(&mut connection.buffer, rest).split_off(9);
    (kind, stream, payload)
}

#[tokio::test]
async fn http2_works_with_prior_knowledge() {
    let server = TestServer::start().await;
    assert_multiplexing(&server, server.connect().await).await;
}

pub(super) async fn assert_multiplexing(server: &TestServer, mut connection: RawConnection) {
    server.backend.script("deferred", Script::Defer);
    connection.start_http2(&[]).await;
    // Two concurrent requests, of which the second completes first.
    connection
        .send(&get(1, "/v1/check/deferred?key=four"))
        .await;
    connection.send(&get(3, "/v1/check/free?key=five5")).await;
    let mut received = Vec::new();
    while received.len() < 2 {
        let (kind, stream, payload) = next_frame(&mut connection).await;
        if kind == 0 && !payload.is_empty() {
            let body: Value = serde_json::from_slice(&payload).unwrap();
            received.push((stream, body["limit"].as_u64().unwrap()));
            server.backend.open_gate("four");
        }
    }
    assert_eq!(received, [(3, 5), (1, 4)]);
}

#[tokio::test]
async fn endless_http2_header_block_closes_the_connection() {
    let server = TestServer::start().await;
    let mut connection = server.connect().await;
    connection.start_http2(&[]).await;
    connection.send(&frame(1, 1, 1, &head("/healthz"))).await;
    // Send a megabyte in `CONTINUATION` frames. Each holds an unindexed 16,000-byte header named
    // `x`.
    let length = u16::try_from(16_000 - 127).unwrap();
    let low = u8::try_from(length % 128).unwrap() | 0x80;
    let high = u8::try_from(length / 128).unwrap();
    let header = [&[0, 1, b'x', 0x7f, low, high][..], &[b'a'; 16_000]].concat();
    for _ in 0..64 {
        // The server may close the connection before the write completes.
        if connection
            .stream
            .write_all(&frame(9, 0, 1, &header))
            .await
            .is_err()
        {
            break;
        }
    }
    connection.closed().await;
    assert_eq!(
        server.request(&bodiless("GET /healthz", &[])).await.status,
        200
    );
}

#[tokio::test]
async fn open_requests_are_bounded_across_connections() {
    const DATA: u8 = 0;

    // One host gets half, which is room for one request.
    let limits = HttpLimits {
        max_stream_bytes: 20_000,
        ..HttpLimits::default()
    };
    let server = TestServer::with(&settings(), limits).await;
    server.backend.script("deferred", Script::Defer);
    let start = async |path| {
        let mut connection = server.connect().await;
        connection.start_http2(&[]).await;
        connection.send(&get(1, path)).await;
        connection
    };
    let body = async |mut connection| loop {
        if let (DATA, _, payload) = next_frame(&mut connection).await {
            break serde_json::from_slice::<Value>(&payload).unwrap();
        }
    };

    let open = start("/v1/check/deferred?key=a").await;
    server.backend.wait_for_batch(1).await;
    let check = "/v1/check/free?key=b";
    assert_eq!(body(start(check).await).await["code"], "overloaded");
    assert_eq!(
        body(start("/json").await).await["overallCode"],
        "OVER_LIMIT"
    );

    server.backend.open_gate("a");
    assert_eq!(body(open).await["allowed"], true);
    assert_eq!(body(start(check).await).await["allowed"], true);
}

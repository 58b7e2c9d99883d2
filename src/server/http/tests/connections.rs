//! How connections begin, live and end.

use tokio::sync::Semaphore;

use super::page::HugeMetrics;
use super::*;

#[tokio::test]
async fn a_connection_carries_many_requests_one_after_the_other() {
    let site = TestServer::start().await;
    let mut line = site.connect().await;
    for n in 1..=3 {
        let key = "k".repeat(n);
        let request = bodiless(&format!("GET /v1/check/free?key={key}"), &[]);
        let reply = line.request(&request).await;
        assert_eq!(reply.json()["limit"], u64::try_from(n).unwrap());
    }
    let two = bodiless("GET /healthz", &[]).repeat(2);
    line.send(two.as_bytes()).await;
    for _ in 0..2 {
        assert_eq!(line.reply(false).await.unwrap().status, 200);
    }
}

#[tokio::test]
async fn who_has_said_all_and_closes_its_half_is_answered() {
    let site = TestServer::start().await;
    let mut line = site.connect().await;
    line.send(bodiless("GET /healthz", &[]).as_bytes()).await;
    line.stream.shutdown().await.unwrap();
    assert_eq!(line.reply(false).await.unwrap().status, 200);
    assert!(line.closed().await.is_empty());

    let json = "Content-Type: application/json";
    let late = with_body("POST /v1/check/late", json, r#"{"key":"a"}"#);
    let mut line = site.connect().await;
    line.send(late.as_bytes()).await;
    site.backend.wait_for_batch(1).await;
    line.stream.shutdown().await.unwrap();
    // Once another is answered, the node has seen that this one says no more.
    site.request(&bodiless("GET /healthz", &[])).await;
    site.backend.open_gate("a");
    assert_eq!(line.reply(false).await.unwrap().status, 200);
    assert!(line.closed().await.is_empty());
}

#[tokio::test]
async fn a_silent_connection_is_closed_and_holds_up_nobody() {
    let bounds = HttpLimits {
        idle_timeout: Duration::from_millis(50),
        ..HttpLimits::default()
    };
    let site = TestServer::with(&settings(), bounds).await;
    let silent = site.connect().await;
    let mut half = site.connect().await;
    half.send(b"GET /healthz HTT").await;
    let mut kept = site.connect().await;
    assert_eq!(
        kept.request(&bodiless("GET /healthz", &[])).await.status,
        200
    );
    for line in [silent, half, kept] {
        let rest = line.closed().await;
        assert!(
            rest.is_empty() || rest.starts_with(b"HTTP/1.1 408 "),
            "{rest:?}"
        );
    }
}

#[tokio::test]
async fn a_node_that_stops_answers_what_it_has_read() {
    let site = TestServer::start().await;
    let idle = site.connect().await;
    let mut line = site.connect().await;
    line.send(bodiless("GET /v1/check/late?key=a", &[]).as_bytes())
        .await;
    site.backend.wait_for_batch(1).await;
    site.server.shutdown(LONG);
    assert!(idle.closed().await.is_empty());
    site.backend.open_gate("a");
    let reply = line.reply(false).await.unwrap();
    assert_eq!(reply.status, 200);
    assert!(line.closed().await.is_empty());
    site.running.await.unwrap();
}

#[tokio::test]
async fn what_takes_too_long_is_told_to_be_lost() {
    let site = TestServer::start().await;
    site.backend.update_progress(|kept| kept.committed = 0);
    let reply = site
        .request(&bodiless("GET /v1/check/process?key=a&timeout_ms=1", &[]))
        .await;
    assert_eq!((reply.status, reply.code().as_str()), (503, "answer-lost"));
    let detail = reply.json()["detail"].to_string();
    assert!(detail.contains("may have been carried out"), "{detail}");
    site.backend.update_progress(|kept| kept.failed = true);
    let reply = site
        .request(&bodiless("GET /v1/check/process?key=a", &[]))
        .await;
    assert_eq!(
        (reply.status, reply.code().as_str()),
        (503, "storage-failed")
    );
}

#[tokio::test]
async fn who_asks_over_http_2_and_does_not_let_the_answer_come_is_cut_off() {
    let bounds = HttpLimits {
        idle_timeout: Duration::from_millis(50),
        ..HttpLimits::default()
    };
    let site = TestServer::with(&settings(), bounds).await;
    // A window of no bytes, and one that lets the answer begin.
    for window in [0, 1] {
        let mut line = site.connect().await;
        line.begin_http_2(&[0, 4, 0, 0, 0, window]).await;
        line.send(&get(1, "/v1/check/free?key=a")).await;
        // It is never idle: it goes on asking, by `HEAD`, which is answered without a body.
        let bodiless = [&b"\x02\x04HEAD"[..], &head("/healthz")[1..]].concat();
        let mut stream = 3;
        while line
            .stream
            .write_all(&frame(1, 5, stream, &bodiless))
            .await
            .is_ok()
            && line.read_more().await.is_some()
        {
            stream += 2;
        }
    }
}

#[tokio::test]
async fn who_leaves_too_much_unread_is_cut_off_at_once_and_who_reads_is_not() {
    let total = ServerLimits {
        max_unread_bytes: 10_000,
        ..ServerLimits::default()
    };
    let site = TestServer::with_server_limits(
        total,
        Arc::new(HugeMetrics),
        &settings(),
        HttpLimits::default(),
    )
    .await;
    let mut http_1 = site.connect().await;
    let one = bodiless("GET /v1/events?timeout_ms=1", &[]);
    http_1.send(one.as_bytes()).await;
    let mut http_2 = site.connect().await;
    http_2.begin_http_2(&[0, 4, 0, 0, 0, 1]).await;
    http_2.send(&get(1, "/openapi.json")).await;
    assert!(http_1.closed().await.len() < 16 << 20, "all of the event");
    http_2.closed().await;
    let read = site.request(&bodiless("GET /openapi.json", &[])).await;
    assert!(read.body.len() > 10_000);
}

#[tokio::test]
async fn readiness_is_told_however_many_ask_for_metrics() {
    let site = TestServer::start().await;
    // Far fewer looks than requests, although the edge takes one a second for itself.
    site.backend
        .status_permits
        .forget_permits(Semaphore::MAX_PERMITS - 20);
    let mut line = site.connect().await;
    line.begin_http_2(&[]).await;
    let mut asked = Vec::new();
    for stream in (1..200).step_by(2) {
        asked.extend(get(stream, "/metrics"));
    }
    asked.extend(get(201, "/readyz"));
    line.send(&asked).await;
    while !matches!(next_frame(&mut line).await, (1, 201, _)) {}
}

#[tokio::test]
async fn the_first_health_check_waits_for_the_first_look_at_the_node() {
    let site = TestServer::start().await;
    site.backend
        .status_permits
        .forget_permits(Semaphore::MAX_PERMITS);
    let mut first = site.connect().await;
    let asked = bodiless("GET /v1/HealthCheck", &[]);
    first.send(asked.as_bytes()).await;
    assert_eq!(
        site.request(&bodiless("GET /healthz", &[])).await.status,
        200
    );
    site.backend.status_permits.add_permits(100);
    // The toy does not say that its storage is well.
    let told = first.reply(false).await.unwrap().json();
    assert_eq!(told["status"], "unhealthy");
    assert_eq!(
        site.request(&bodiless("GET /readyz", &[])).await.status,
        503
    );
}

#[tokio::test]
async fn who_cancels_many_requests_at_once_costs_others_on_the_connection_no_answer() {
    let site = TestServer::start().await;
    let mut line = site.connect().await;
    line.begin_http_2(&[]).await;
    let mut said = get(1, "/v1/check/free?key=other");
    said.extend(cancelled(5000));
    said.extend(get(20_001, "/v1/check/free?key=another"));
    line.send(&said).await;
    let mut awaited = vec!["other".len(), "another".len()];
    while !awaited.is_empty() {
        let (kind, _, payload) = next_frame(&mut line).await;
        assert_ne!(kind, 7, "the connection ends: {payload:?}");
        if kind == 0 && !payload.is_empty() {
            let body: Value = serde_json::from_slice(&payload).unwrap();
            awaited.retain(|limit| body["limit"] != *limit);
        }
    }
}

#[tokio::test]
async fn who_cancels_more_requests_than_the_node_can_begin_with_is_cut_off() {
    let bounds = HttpLimits {
        max_cancelled: 4000,
        ..HttpLimits::default()
    };
    let site = TestServer::with(&settings(), bounds).await;
    let mut line = site.connect().await;
    line.begin_http_2(&[]).await;
    let mut said = cancelled(20_000);
    said.extend(get(40_003, "/v1/check/free?key=a"));
    // It may be cut off before all is said.
    drop(line.stream.write_all(&said).await);
    while line.read_more().await.is_some() {
        let is_answered = line.buffer.windows(5).any(|it| it == b"limit");
        assert!(!is_answered, "the connection goes on");
    }
}

/// So many checks over HTTP/2, from stream 3 on, each cancelled at once.
fn cancelled(count: u32) -> Vec<u8> {
    let streams = (1..=count).map(|n| 2 * n + 1);
    let check = |stream| {
        let asked = get(stream, "/v1/check/free?key=a");
        [asked, frame(3, 0, stream, &8_u32.to_be_bytes())].concat()
    };
    streams.flat_map(check).collect()
}

impl RawConnection {
    /// Begins to speak HTTP/2; `settings` are a number and a value each.
    pub(super) async fn begin_http_2(&mut self, settings: &[u8]) {
        self.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
        self.send(&frame(4, 0, 0, settings)).await;
    }
}

/// A frame of HTTP/2.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    let mut frame = length[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// A whole `GET` over HTTP/2.
pub(super) fn get(stream: u32, path: &str) -> Vec<u8> {
    frame(1, 5, stream, &head(path))
}

/// Headers of a `GET`, by the static table.
fn head(path: &str) -> Vec<u8> {
    let mut head = vec![0x82, 0x86, 0x04, u8::try_from(path.len()).unwrap()];
    head.extend(path.bytes());
    head.extend([0x01, 1, b'h']);
    head
}

/// The next frame of HTTP/2: its kind, its stream and its payload.
pub(super) async fn next_frame(line: &mut RawConnection) -> (u8, u8, Vec<u8>) {
    while line.buffer.len() < 9 {
        line.read_more().await.unwrap();
    }
    let bytes = &line.buffer;
    let length = usize::from(bytes[1]) << 8 | usize::from(bytes[2]);
    let (kind, stream) = (bytes[3], bytes[8]);
    while line.buffer.len() < 9 + length {
        line.read_more().await.unwrap();
    }
    let rest = line.buffer.split_off(9 + length);
    let payload = std::mem::replace(&mut line.buffer, rest).split_off(9);
    (kind, stream, payload)
}

#[tokio::test]
async fn http_2_is_spoken_without_an_upgrade() {
    let site = TestServer::start().await;
    speak_http_2(&site, site.connect().await).await;
}

pub(super) async fn speak_http_2(site: &TestServer, mut line: RawConnection) {
    line.begin_http_2(&[]).await;
    // Two requests in flight at once; the second is answered first.
    line.send(&get(1, "/v1/check/late?key=four")).await;
    line.send(&get(3, "/v1/check/free?key=five5")).await;
    let mut told = Vec::new();
    while told.len() < 2 {
        let (kind, stream, payload) = next_frame(&mut line).await;
        if kind == 0 && !payload.is_empty() {
            let body: Value = serde_json::from_slice(&payload).unwrap();
            told.push((stream, body["limit"].as_u64().unwrap()));
            site.backend.open_gate("four");
        }
    }
    assert_eq!(told, [(3, 5), (1, 4)]);
}

#[tokio::test]
async fn a_head_over_http_2_that_does_not_end_is_cut_off() {
    let site = TestServer::start().await;
    let mut line = site.connect().await;
    line.begin_http_2(&[]).await;
    line.send(&frame(1, 1, 1, &head("/healthz"))).await;
    // A megabyte in headers of 16,000 bytes: not indexed, named `x`, their length in HPACK's form.
    let length = u16::try_from(16_000 - 127).unwrap();
    let low = u8::try_from(length % 128).unwrap() | 0x80;
    let high = u8::try_from(length / 128).unwrap();
    let header = [&[0, 1, b'x', 0x7f, low, high][..], &[b'a'; 16_000]].concat();
    for _ in 0..64 {
        // It may be cut off before all is sent.
        if line
            .stream
            .write_all(&frame(9, 0, 1, &header))
            .await
            .is_err()
        {
            break;
        }
    }
    line.closed().await;
    assert_eq!(
        site.request(&bodiless("GET /healthz", &[])).await.status,
        200
    );
}

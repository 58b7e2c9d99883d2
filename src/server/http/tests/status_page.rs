//! The status page and its events.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use super::connections::{get, next_frame};
use super::*;

/// Reads until the buffered text contains `end`.
async fn read_until(connection: &mut RawConnection, end: &str) -> String {
    loop {
        let text = String::from_utf8_lossy(&connection.buffer).into_owned();
        if text.contains(end) {
            return text;
        }
        connection.read_more().await.expect("more of the stream");
    }
}

#[tokio::test]
async fn page_loads_no_external_resources() {
    let server = TestServer::start().await;
    let page = server.request(&bodiless("GET /", &[])).await;
    assert_eq!(page.status, 200);
    assert_eq!(
        page.header("content-type"),
        Some("text/html; charset=utf-8")
    );
    let policy = page.header("content-security-policy").unwrap();
    assert!(policy.starts_with("default-src 'none';"), "{policy}");
    let html = String::from_utf8(page.body).unwrap();
    assert!(html.contains("new EventSource(\"/v1/events\")"));
    for external in ["src=", "http:", "@import", "url("] {
        let found = html.replace("http://www.w3.org/2000/svg", "");
        assert!(!found.contains(external), "{external}");
    }
}

#[tokio::test]
async fn events_report_the_status_until_shutdown() {
    let server = TestServer::start().await;
    let mut connection = server.connect().await;
    connection
        .send(bodiless("GET /v1/events", &[]).as_bytes())
        .await;
    let text = read_until(&mut connection, "\n\n").await;
    assert!(text.contains("content-type: text/event-stream"), "{text}");
    let start = text.find("data: ").unwrap() + "data: ".len();
    let view = text[start..].lines().next().unwrap();
    let view: Value = serde_json::from_str(view).unwrap();
    assert_eq!(view["policies"][0]["name"], "free");
    assert_eq!(view["policies"][0]["denied"], 5);
    server.server.shutdown(LONG);
    connection.closed().await;
    server.running.await.unwrap();
}

/// Reports the number of times that it was queried as a policy's denials.
#[derive(Debug, Default)]
struct CountingMetrics(AtomicU64);

impl MetricsSource for CountingMetrics {
    fn metrics(&self) -> NodeMetrics {
        let mut metrics = FixedMetrics.metrics();
        metrics.policies[0].denied = self.0.fetch_add(1, Ordering::Relaxed);
        metrics
    }

    fn has_policies(&self) -> bool {
        true
    }
}

/// Returns the denial counts in the events received on `connection`.
fn denials(connection: &RawConnection) -> BTreeSet<String> {
    let text = String::from_utf8_lossy(&connection.buffer);
    let counts = text.split("\"denied\":").skip(1);
    let counts = counts.filter_map(|rest| Some(rest.split_once(',')?.0.to_owned()));
    counts.collect()
}

#[tokio::test]
async fn subscribers_share_the_same_events() {
    let metrics = Arc::new(CountingMetrics::default());
    let server = TestServer::with_metrics(metrics, &settings(), HttpLimits::default()).await;
    let (mut one, mut other) = (server.connect().await, server.connect().await);
    for connection in [&mut one, &mut other] {
        connection
            .send(bodiless("GET /v1/events", &[]).as_bytes())
            .await;
        read_until(connection, "data: ").await;
    }
    while denials(&one).is_disjoint(&denials(&other)) {
        assert!(
            denials(&one).len() < 5,
            "each subscriber gets its own events"
        );
        one.read_more().await.expect("more events");
        other.read_more().await.expect("more events");
    }
}

/// Makes an event larger than the kernel's socket buffers.
#[derive(Debug)]
pub(super) struct HugeMetrics;

impl MetricsSource for HugeMetrics {
    fn metrics(&self) -> NodeMetrics {
        let mut metrics = FixedMetrics.metrics();
        metrics.policies[0].policy = "p".repeat(16 << 20);
        metrics
    }

    fn has_policies(&self) -> bool {
        true
    }
}

#[tokio::test]
async fn subscriber_that_does_not_read_does_not_delay_shutdown() {
    let server =
        TestServer::with_metrics(Arc::new(HugeMetrics), &settings(), HttpLimits::default()).await;
    let mut connection = server.connect().await;
    connection
        .send(bodiless("GET /v1/events", &[]).as_bytes())
        .await;
    read_until(&mut connection, "data: ").await;
    let mut other = server.connect().await;
    // A flow control window of zero bytes.
    other.start_http2(&[0, 4, 0, 0, 0, 0]).await;
    other.send(&get(1, "/v1/events")).await;
    while next_frame(&mut other).await.0 != 1 {}
    server.server.shutdown(LONG);
    server.running.await.unwrap();
}

#[tokio::test]
async fn subscriber_waiting_for_an_event_is_not_idle() {
    let limits = HttpLimits {
        idle_timeout: Duration::from_millis(50),
        ..HttpLimits::default()
    };
    let server = TestServer::with(&settings(), limits).await;
    let mut connection = server.connect().await;
    connection
        .send(bodiless("GET /v1/events", &[]).as_bytes())
        .await;
    while read_until(&mut connection, "data: ")
        .await
        .matches("data: ")
        .count()
        < 2
    {
        connection.read_more().await.expect("a second event");
    }
}

#[tokio::test]
async fn events_end_after_the_requested_timeout() {
    let server = TestServer::start().await;
    let mut connection = server.connect().await;
    let start = "GET /v1/events?timeout_ms=1";
    connection.send(bodiless(start, &[]).as_bytes()).await;
    let text = read_until(&mut connection, "\r\n0\r\n\r\n").await;
    assert_eq!(text.matches("data: ").count(), 1, "{text}");
    let mut connection = server.connect().await;
    let start = "GET /v1/events?timeout_ms=60000";
    connection.send(bodiless(start, &[]).as_bytes()).await;
    while read_until(&mut connection, "data: ")
        .await
        .matches("data: ")
        .count()
        < 2
    {
        connection.read_more().await.expect("a second event");
    }
}

#[tokio::test]
async fn subscribers_are_limited() {
    let server = TestServer::start().await;
    let mut connections = Vec::new();
    for _ in 0..32 {
        let mut connection = server.connect().await;
        connection
            .send(bodiless("GET /v1/events", &[]).as_bytes())
            .await;
        read_until(&mut connection, "data: ").await;
        connections.push(connection);
    }
    let refused = server.request(&bodiless("GET /v1/events", &[])).await;
    assert_eq!(
        (refused.status, refused.code().as_str()),
        (503, "overloaded")
    );
    drop(connections);
    // The node notices that a subscriber has gone when it fails to send the next event.
    let mut connection = server.connect().await;
    let request = bodiless("HEAD /v1/events", &[]);
    while connection.request(&request).await.status != 200 {}
}

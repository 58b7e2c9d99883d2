//! The status page and its events.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use super::connections::{get, next_frame};
use super::*;

/// Reads until `end` has come.
async fn until(line: &mut RawConnection, end: &str) -> String {
    loop {
        let text = String::from_utf8_lossy(&line.buffer).into_owned();
        if text.contains(end) {
            return text;
        }
        line.read_more().await.expect("more of the stream");
    }
}

#[tokio::test]
async fn the_page_loads_nothing_from_elsewhere() {
    let site = TestServer::start().await;
    let page = site.request(&bodiless("GET /", &[])).await;
    assert_eq!(page.status, 200);
    assert_eq!(
        page.header("content-type"),
        Some("text/html; charset=utf-8")
    );
    let policy = page.header("content-security-policy").unwrap();
    assert!(policy.starts_with("default-src 'none';"), "{policy}");
    let html = String::from_utf8(page.body).unwrap();
    assert!(html.contains("new EventSource(\"/v1/events\")"));
    for elsewhere in ["src=", "http:", "@import", "url("] {
        let found = html.replace("http://www.w3.org/2000/svg", "");
        assert!(!found.contains(elsewhere), "{elsewhere}");
    }
}

#[tokio::test]
async fn events_tell_how_the_node_is_until_it_stops() {
    let site = TestServer::start().await;
    let mut line = site.connect().await;
    line.send(bodiless("GET /v1/events", &[]).as_bytes()).await;
    let text = until(&mut line, "\n\n").await;
    assert!(text.contains("content-type: text/event-stream"), "{text}");
    let start = text.find("data: ").unwrap() + "data: ".len();
    let view = text[start..].lines().next().unwrap();
    let view: Value = serde_json::from_str(view).unwrap();
    assert_eq!(view["policies"][0]["name"], "free");
    assert_eq!(view["policies"][0]["denied"], 5);
    site.server.shutdown(LONG);
    line.closed().await;
    site.running.await.unwrap();
}

/// Tells how often it was asked, as the denials of a policy.
#[derive(Debug, Default)]
struct CountingMetrics(AtomicU64);

impl Figures for CountingMetrics {
    fn figures(&self) -> NodeFigures {
        let mut figures = FixedMetrics.figures();
        figures.policies[0].denied = self.0.fetch_add(1, Ordering::Relaxed);
        figures
    }

    fn has_policies(&self) -> bool {
        true
    }
}

/// The denials that were told on a line.
fn denials(line: &RawConnection) -> BTreeSet<String> {
    let text = String::from_utf8_lossy(&line.buffer);
    let counts = text.split("\"denied\":").skip(1);
    let counts = counts.filter_map(|it| Some(it.split_once(',')?.0.to_owned()));
    counts.collect()
}

#[tokio::test]
async fn what_all_who_watch_are_told_is_made_once() {
    let figures = Arc::new(CountingMetrics::default());
    let site = TestServer::with_metrics(figures, &settings(), HttpLimits::default()).await;
    let (mut one, mut other) = (site.connect().await, site.connect().await);
    for line in [&mut one, &mut other] {
        line.send(bodiless("GET /v1/events", &[]).as_bytes()).await;
        until(line, "data: ").await;
    }
    while denials(&one).is_disjoint(&denials(&other)) {
        assert!(denials(&one).len() < 5, "each has events of its own");
        one.read_more().await.expect("more events");
        other.read_more().await.expect("more events");
    }
}

/// Figures that make an event longer than what a system keeps for a client that does not read.
#[derive(Debug)]
pub(super) struct HugeMetrics;

impl Figures for HugeMetrics {
    fn figures(&self) -> NodeFigures {
        let mut figures = FixedMetrics.figures();
        figures.policies[0].policy = "p".repeat(16 << 20);
        figures
    }

    fn has_policies(&self) -> bool {
        true
    }
}

#[tokio::test]
async fn who_does_not_read_its_events_holds_up_no_stop() {
    let site =
        TestServer::with_metrics(Arc::new(HugeMetrics), &settings(), HttpLimits::default()).await;
    let mut line = site.connect().await;
    line.send(bodiless("GET /v1/events", &[]).as_bytes()).await;
    until(&mut line, "data: ").await;
    let mut other = site.connect().await;
    // A window of no bytes.
    other.begin_http_2(&[0, 4, 0, 0, 0, 0]).await;
    other.send(&get(1, "/v1/events")).await;
    while next_frame(&mut other).await.0 != 1 {}
    site.server.shutdown(LONG);
    site.running.await.unwrap();
}

#[tokio::test]
async fn who_waits_for_the_next_event_is_not_idle() {
    let bounds = HttpLimits {
        idle_timeout: Duration::from_millis(50),
        ..HttpLimits::default()
    };
    let site = TestServer::with(&settings(), bounds).await;
    let mut line = site.connect().await;
    line.send(bodiless("GET /v1/events", &[]).as_bytes()).await;
    while until(&mut line, "data: ").await.matches("data: ").count() < 2 {
        line.read_more().await.expect("a second event");
    }
}

#[tokio::test]
async fn events_end_when_the_time_that_was_asked_for_is_over() {
    let site = TestServer::start().await;
    let mut line = site.connect().await;
    let start = "GET /v1/events?timeout_ms=1";
    line.send(bodiless(start, &[]).as_bytes()).await;
    let text = until(&mut line, "\r\n0\r\n\r\n").await;
    assert_eq!(text.matches("data: ").count(), 1, "{text}");
    let mut line = site.connect().await;
    let start = "GET /v1/events?timeout_ms=60000";
    line.send(bodiless(start, &[]).as_bytes()).await;
    while until(&mut line, "data: ").await.matches("data: ").count() < 2 {
        line.read_more().await.expect("a second event");
    }
}

#[tokio::test]
async fn so_many_pages_are_watched_at_once_and_no_more() {
    let site = TestServer::start().await;
    let mut lines = Vec::new();
    for _ in 0..32 {
        let mut line = site.connect().await;
        line.send(bodiless("GET /v1/events", &[]).as_bytes()).await;
        until(&mut line, "data: ").await;
        lines.push(line);
    }
    let refused = site.request(&bodiless("GET /v1/events", &[])).await;
    assert_eq!(
        (refused.status, refused.code().as_str()),
        (503, "overloaded")
    );
    drop(lines);
    // Whoever has gone makes room, as soon as the node notices: by an event that cannot be sent.
    let mut line = site.connect().await;
    let request = bodiless("HEAD /v1/events", &[]);
    while line.request(&request).await.status != 200 {}
}

//! Which requests bypass hyper, and pipelining on both servers.

use ratelimit_config::TokenRole;
use serde_json::json;

use super::*;

/// Only the check-only server takes its `Date` from the settings' clock.
fn bypassed_hyper(reply: &Reply) -> bool {
    reply.header("date") == Some("Thu, 01 Jan 1970 00:00:00 GMT")
}

/// Returns checks whose owner hangs until the gate named after the key is opened, and their keys.
fn hung_checks() -> (String, Vec<String>) {
    let keys: Vec<_> = (1..=6).map(|length| "k".repeat(length)).collect();
    let check = |key| bodiless(&format!("GET /v1/check/deferred?key={key}"), &[]);
    (keys.iter().map(check).collect(), keys)
}

/// Opens the gates, and asserts that the responses are in order and that none has timed out.
async fn release(server: &TestServer, connection: &mut RawConnection, keys: &[String]) {
    for key in keys.iter().rev() {
        server.backend.open_gate(key);
    }
    for key in keys {
        let reply = connection.reply(false).await.unwrap();
        assert_eq!(reply.json()["limit"], key.len());
    }
}

async fn wait_for_checks(server: &TestServer, checks: usize) {
    while server.backend.batches().len() < checks {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn response_does_not_wait_for_later_requests() {
    for (first, is_check_only) in [
        ("GET /v1/check/process?key=a", true),
        ("GET /healthz", false),
    ] {
        let server = TestServer::start().await;
        let mut connection = server.connect().await;
        let (hung, keys) = hung_checks();
        let requests = bodiless(first, &[]) + &hung;
        connection.send(requests.as_bytes()).await;
        let reply = connection.reply(false).await.unwrap();
        assert_eq!((reply.status, bypassed_hyper(&reply)), (200, is_check_only));
        release(&server, &mut connection, &keys).await;
    }
}

#[tokio::test]
async fn pipelined_checks_wait_concurrently_even_if_they_arrive_later() {
    let server = TestServer::start().await;
    let mut connection = server.connect().await;
    let (hung, keys) = hung_checks();
    for sent in [6, 12] {
        connection.send(hung.as_bytes()).await;
        wait_for_checks(&server, sent).await;
    }
    // Neither a request for hyper nor the end of the input overtakes them.
    let other = bodiless("GET /healthz", &[]);
    connection.send(other.as_bytes()).await;
    connection.stream.shutdown().await.unwrap();
    release(&server, &mut connection, &[keys.clone(), keys].concat()).await;
    let reply = connection.reply(false).await.unwrap();
    assert_eq!(reply.json()["status"], "alive");
}

#[tokio::test]
async fn long_pipeline_is_counted_and_answered_in_order() {
    let node = TestNode::start("policy.api.limit = \"300/day\"");
    let mut connection = RawConnection::connect(node.address).await;
    let requests = bodiless("GET /v1/check/api?key=k", &[]).repeat(301);
    connection.send(requests.as_bytes()).await;
    connection.stream.shutdown().await.unwrap();
    for remaining in (0..300).rev() {
        let reply = connection.reply(false).await.unwrap();
        assert_eq!(reply.json()["remaining"], remaining);
    }
    assert_eq!(connection.reply(false).await.unwrap().status, 429);
    assert!(connection.closed().await.is_empty());
}

#[tokio::test]
async fn checks_with_the_key_in_a_header_bypass_hyper() {
    let settings = HttpSettings {
        key_from: vec![KeyFrom::Header("x-api-key".into())],
        ..settings()
    };
    let server = TestServer::with(&settings, HttpLimits::default()).await;
    let mut connection = server.connect().await;
    let key = "X-Api-Key: four";
    let cookie = format!("Cookie: {}", "c".repeat(20_000));
    for (start, headers, status) in [
        ("GET /v1/check/free", &[key][..], 200),
        ("GET /v1/check/free?", &[&cookie, key], 200),
        ("GET /v1/check/free", &[], 400),
        ("GET /v1/check/deny?timeout_ms=5000", &[key, ADMIN], 429),
    ] {
        let reply = connection.request(&bodiless(start, headers)).await;
        assert_eq!((reply.status, bypassed_hyper(&reply)), (status, true));
    }
    // As nginx sends it by default. Whatever follows is ignored.
    let last = format!("GET /v1/check/free HTTP/1.0\r\nConnection: close\r\n{key}\r\n\r\n");
    let reply = connection.request(&last.repeat(2)).await;
    assert!(bypassed_hyper(&reply));
    assert_eq!(reply.json()["limit"], 4);
    assert_eq!(reply.header("connection"), Some("close"));
    assert!(connection.closed().await.is_empty());
    assert_eq!(server.backend.batches().len(), 4);
}

#[tokio::test]
async fn both_servers_produce_the_same_response() {
    let server = TestServer::start().await;
    let mut hyper = server.connect().await;
    hyper.request(&bodiless("GET /healthz", &[])).await;
    let cookie = format!("Cookie: {}", "c".repeat(50_000));
    for path in [
        "free?key=ab",
        "free?key=a%20b&cost=1&timeout_ms=1000",
        "deny?key=abc",
        "unknown?key=a",
        "free",
        "free?key=a&key=b",
        "free?key=%ff",
        "free?key=a&limit=1/never",
    ] {
        let request = bodiless(&format!("GET /v1/check/{path}"), &[&cookie]);
        let check_only = server.request(&request).await;
        assert_same_response(check_only, hyper.request(&request).await, path);
    }
}

fn assert_same_response(mut check_only: Reply, mut from_hyper: Reply, case: &str) {
    assert!(
        bypassed_hyper(&check_only) && !bypassed_hyper(&from_hyper),
        "{case}"
    );
    for reply in [&mut check_only, &mut from_hyper] {
        reply.headers.remove("date").unwrap();
    }
    assert_eq!(check_only.status, from_hyper.status, "{case}");
    assert_eq!(check_only.headers, from_hyper.headers, "{case}");
    assert_eq!(
        str::from_utf8(&check_only.body),
        str::from_utf8(&from_hyper.body),
        "{case}"
    );
}

/// Limits under which no body is too slow for the check-only server.
fn patient_limits() -> HttpLimits {
    HttpLimits {
        body_timeout: 100 * LONG,
        ..HttpLimits::default()
    }
}

fn one_check(policy: &str, key: &str) -> String {
    json!({"checks": [{"policy": policy, "key": key}]}).to_string()
}

fn batch_of(requests: &[String]) -> String {
    format!(r#"{{"requests":[{}]}}"#, requests.join(","))
}

#[tokio::test]
async fn posts_bypass_hyper_and_get_the_same_response() {
    let mut settings = settings();
    settings.key_from = vec![KeyFrom::Header("x-api-key".into())];
    settings.auth = admin_token_and([AccessToken {
        name: "client".to_owned(),
        secret: BearerToken::parse("client-0123456789").unwrap(),
        role: TokenRole::Client,
        policies: Some(vec!["free".to_owned()]),
    }]);
    let server = TestServer::with(&settings, patient_limits()).await;
    let mut check_only = server.connect().await;

    let policies = ["free", "deny", "lost", "degraded", "failed-open", "unknown"];
    let mut bodies = policies.map(|policy| one_check(policy, "é\"")).to_vec();
    let others = [
        r#"{"checks":[{"policy":"free"}]}"#,
        r#"{"checks":[{"policy":"free","key":"a"},{"policy":"free","key":"bb"}]}"#,
        r#"{"checks":[{"policy":"free","key":"a","limit":"1/never"}]}"#,
        r#"{"checks":[{"policy":"free","key":"a","cost":-1}]}"#,
        r#"{"checks":[]}"#,
    ];
    bodies.extend(others.map(str::to_owned));
    let mut cases = vec![
        ("/v1/batch?timeout_ms=60000", batch_of(&bodies)),
        ("/v1/batch", batch_of(&bodies[..policies.len()])),
        ("/v1/batch", batch_of(&[])),
        ("/v1/batch?wait_ms=1", batch_of(&bodies)),
        (
            "/v1/batch?timeout_ms=1",
            batch_of(&[one_check("deferred", "a")]),
        ),
        ("/v1/check?timeout_ms=1", one_check("deferred", "a")),
        ("/v1/check?timeout_ms=0", one_check("free", "a")),
        ("/v1/check?cost=2", one_check("free", "a")),
        ("/v1/check", String::new()),
    ];
    cases.extend(bodies.into_iter().map(|body| ("/v1/check", body)));

    for headers in [
        &[JSON, ADMIN, "Connection: keep-alive", "X-Api-Key: four"][..],
        &[JSON, "Authorization: Bearer client-0123456789"],
        &[JSON],
        &[ADMIN],
    ] {
        for (target, body) in &cases {
            let request = with_body(&format!("POST {target}"), &headers.join("\r\n"), body);
            let mut hyper = server.connect().await;
            hyper.request(&bodiless("GET /healthz", &[])).await;
            let from_hyper = hyper.request(&request).await;
            assert_same_response(check_only.request(&request).await, from_hyper, &request);
        }
    }
}

#[tokio::test]
async fn single_checks_have_the_same_results_with_and_without_an_atomic_check_beside_them() {
    let server = TestServer::start().await;
    let policies = ["free", "deny", "lost", "degraded", "failed-open"];
    let mut requests = policies.map(|policy| one_check(policy, "k")).to_vec();
    let alone = server.post("/v1/batch", &batch_of(&requests)).await.json();

    let atomic = r#"{"checks":[{"policy":"free","key":"a"},{"policy":"free","key":"b"}]}"#;
    requests.push(atomic.to_owned());
    let mut mixed = server.post("/v1/batch", &batch_of(&requests)).await.json();
    mixed["results"].as_array_mut().unwrap().pop();
    assert_eq!(alone, mixed);
}

#[tokio::test]
async fn body_may_arrive_after_its_head() {
    let server = TestServer::with(&settings(), patient_limits()).await;
    let mut connection = server.connect().await;
    let body = one_check("free", "abc");
    let request = with_body("POST /v1/check", JSON, &body);
    for missing in [body.len(), 1] {
        let (start, end) = request.split_at(request.len() - missing);
        connection.send(start.as_bytes()).await;
        // After this round trip, the node has seen the start.
        server.request(&bodiless("GET /healthz", &[])).await;
        let reply = connection.request(end).await;
        assert_eq!((reply.status, bypassed_hyper(&reply)), (200, true));
    }
}

#[tokio::test]
async fn body_that_never_arrives_times_out() {
    let limits = HttpLimits {
        body_timeout: Duration::from_millis(20),
        ..HttpLimits::default()
    };
    let server = TestServer::with(&settings(), limits).await;
    let request = with_body("POST /v1/check", JSON, "{}");
    let reply = server.request(request.trim_end_matches('}')).await;
    assert_eq!(reply.status, 408);
}

#[tokio::test]
async fn pipelined_posts_are_counted_once_and_answered_in_order() {
    let server = TestServer::start().await;
    let mut connection = server.connect().await;
    let keys = ["a", "bb", "ccc"];
    let requests = keys.map(|key| with_body("POST /v1/check", JSON, &one_check("free", key)));
    connection.send(requests.concat().as_bytes()).await;
    for key in keys {
        let reply = connection.reply(false).await.unwrap();
        assert_eq!(reply.json()["decisions"][0]["limit"], key.len());
    }
    assert_eq!(server.backend.batches().len(), keys.len());
}

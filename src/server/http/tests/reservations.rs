//! Reservations, against a real node.

use serde_json::json;

use super::*;

const POLICIES: &str = r#"
allow_inline_limits = true
policy.calls.limit = "10/day"
policy.tokens.limit = "100/day"
"#;

fn request(tokens: u64) -> Value {
    json!({"checks": [
        {"policy": "calls", "key": "k"},
        {"policy": "tokens", "key": "k", "cost": tokens},
    ]})
}

/// Makes a reservation and returns its path.
async fn reserve(node: &TestNode, request: &Value) -> String {
    let reply = node.post("/v1/reservations", request).await;
    assert_eq!(reply.status, 201, "{}", reply.json());
    assert!(reply.header("ratelimit").is_some());
    let body = reply.json();
    format!("/v1/reservations/{}", body["reservation"].as_str().unwrap())
}

async fn settle(node: &TestNode, path: &str, costs: &[u64]) -> Reply {
    let body = json!({"costs": costs});
    node.post(&format!("{path}/settle"), &body).await
}

async fn used(node: &TestNode) -> Vec<u64> {
    [node.used("calls/k").await, node.used("tokens/k").await].concat()
}

async fn assert_unknown(node: &TestNode, path: &str) {
    for reply in [
        node.send(&format!("POST {path}/renew"), &[]).await,
        settle(node, path, &[0, 0]).await,
        node.send(&format!("DELETE {path}"), &[]).await,
    ] {
        let expected = (404, "unknown-reservation");
        assert_eq!((reply.status, reply.code().as_str()), expected, "{path}");
    }
}

#[tokio::test]
async fn reservation_is_settled_or_cancelled_once() {
    let node = TestNode::start(POLICIES);
    let lower = reserve(&node, &request(60)).await;
    let denied = node.post("/v1/reservations", &request(60)).await;
    assert_eq!((denied.status, denied.code().as_str()), (429, "denied"));
    assert!(denied.header("retry-after").is_some());
    assert_eq!(denied.json().get("reservation"), None);
    assert_eq!(used(&node).await, [1, 60]);
    let renewed = node.send(&format!("POST {lower}/renew"), &[]).await;
    assert_eq!(renewed.status, 204);
    assert_eq!(settle(&node, &lower, &[1]).await.code(), "bad-request");
    assert_eq!(settle(&node, &lower, &[1, 25]).await.status, 204);

    let cancelled = reserve(&node, &request(70)).await;
    let reply = node.send(&format!("DELETE {cancelled}"), &[]).await;
    assert_eq!(reply.status, 204);
    assert_eq!(used(&node).await, [1, 25]);

    let higher = reserve(&node, &request(5)).await;
    assert_eq!(settle(&node, &higher, &[1, 90]).await.status, 204);
    for path in [lower, cancelled, higher] {
        assert_unknown(&node, &path).await;
    }
    assert_eq!(used(&node).await, [2, 115]);
}

#[tokio::test]
async fn settlements_that_share_a_request_succeed_or_fail_by_themselves() {
    let node = TestNode::start(POLICIES);
    let mut tokens = Vec::new();
    for _ in 0..3 {
        let path = reserve(&node, &request(30)).await;
        tokens.push(path.rsplit('/').next().unwrap().to_owned());
    }
    let body = json!({"requests": [
        {"reservation": tokens[0], "costs": [1, 5]},
        {"reservation": tokens[1], "costs": [1]},
        {"reservation": tokens[1], "costs": [1, -1]},
        {"reservation": tokens[1]},
        {"reservation": "forged", "costs": [0, 0]},
        {"reservation": tokens[2], "costs": [1, 7]},
    ]});
    let codes = async || {
        let reply = node.post("/v1/settlements", &body).await;
        assert_eq!(reply.status, 200);
        let results = reply.json()["results"].as_array().unwrap().clone();
        Value::from_iter(results.iter().map(|result| result["code"].clone()))
    };

    let (bad, unknown) = ("bad-request", "unknown-reservation");
    assert_eq!(codes().await, json!([null, bad, bad, bad, unknown, null]));
    assert_eq!(used(&node).await, [3, 42]);
    let repeated = json!([unknown, bad, bad, bad, unknown, unknown]);
    assert_eq!(codes().await, repeated);
    assert_eq!(used(&node).await, [3, 42]);

    let too_many = json!({"requests": vec![&body["requests"][4]; 513]});
    let reply = node.post("/v1/settlements", &too_many).await;
    assert_eq!(reply.code(), "batch-too-large");
}

#[tokio::test]
async fn cancelling_refunds_an_inline_limit_that_has_changed_since() {
    let node = TestNode::start(POLICIES);
    let check = |limit, cost| json!({"checks": [{"policy": "x", "key": "k", "limit": limit, "cost": cost}]});
    let reservation = reserve(&node, &check("60/hour", 60)).await;
    assert_eq!(
        node.post("/v1/check", &check("100/hour", 40)).await.status,
        200
    );
    let reply = node.send(&format!("DELETE {reservation}"), &[]).await;
    assert_eq!(reply.status, 204);
    assert_eq!(node.used("x/k?limit=100/hour").await, [40]);
}

#[tokio::test]
async fn id_repeats_only_the_same_request_and_only_while_it_is_open() {
    let node = TestNode::start(POLICIES);
    let with_id = |tokens| {
        let mut request = request(tokens);
        request["id"] = json!("call-1");
        request
    };
    let first = reserve(&node, &with_id(60)).await;
    assert_eq!(reserve(&node, &with_id(60)).await, first);
    assert_eq!(used(&node).await, [1, 60]);
    assert_ne!(reserve(&node, &with_id(7)).await, first);
    assert_eq!(used(&node).await, [2, 67]);

    assert_eq!(settle(&node, &first, &[1, 10]).await.status, 204);
    reserve(&node, &with_id(60)).await;
    // The old token does not refer to the new reservation.
    assert_unknown(&node, &first).await;
    assert_eq!(used(&node).await, [3, 77]);
}

#[tokio::test]
async fn expired_reservation_stays_counted() {
    let node = TestNode::start(POLICIES);
    let mut request = request(60);
    request["ttl_ms"] = json!(1);
    let path = reserve(&node, &request).await;
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert_unknown(&node, &path).await;
    assert_eq!(used(&node).await, [1, 60]);
}

#[tokio::test]
async fn token_of_another_cluster_is_unknown() {
    let node = TestNode::start(POLICIES);
    let other = TestNode::start(POLICIES);
    reserve(&node, &request(60)).await;
    let foreign = reserve(&other, &request(60)).await;
    for path in [&foreign, "/v1/reservations/x", "/v1/reservations/%ff"] {
        assert_unknown(&node, path).await;
    }
    assert_eq!(used(&node).await, [1, 60]);
}

#[tokio::test]
async fn largest_reservation_has_a_token_that_fits_in_a_request() {
    let node = TestNode::start(POLICIES);
    let limit = ["9/hour", "9/2hour", "9/3hour", "9/day"];
    let policy = "p".repeat(64);
    let key = |n: usize| format!("{n:0256}");
    let check = |n| json!({"policy": policy, "key": key(n), "limit": limit});
    let checks: Vec<_> = (0..16).map(check).collect();
    let path = reserve(&node, &json!({"checks": checks})).await;
    assert_eq!(settle(&node, &path, &[3; 16]).await.status, 204);
    let usage = format!("{policy}/{}?limit={}", key(15), limit.join("&limit="));
    assert_eq!(node.used(&usage).await, [3; 4]);
}

#[tokio::test]
async fn invalid_ttl_or_id_counts_nothing() {
    let node = TestNode::start(POLICIES);
    for (field, value) in [
        ("ttl_ms", json!(0)),
        ("ttl_ms", json!(86_400_001)),
        ("id", json!("")),
        ("id", json!("i".repeat(257))),
    ] {
        let mut request = request(1);
        request[field] = value;
        let reply = node.post("/v1/reservations", &request).await;
        assert_eq!(reply.code(), "bad-request", "{request}");
    }
    assert_eq!(used(&node).await, [0, 0]);
}

#[tokio::test]
async fn a_body_that_would_be_ignored_is_rejected() {
    let node = TestNode::start(POLICIES);
    let path = reserve(&node, &request(40)).await;
    for (start, body) in [
        (format!("POST {path}/renew"), r#"{"ttl_ms": 3600000}"#),
        (format!("DELETE {path}"), r#"{"costs":[1,5]}"#),
        (
            "DELETE /v1/keys/tokens/k".to_owned(),
            r#"{"limit": "5/min"}"#,
        ),
    ] {
        let reply = node.request(&with_body(&start, ADMIN, body)).await;
        assert_eq!(reply.status, 400, "{start}");
    }
    assert_eq!(node.used("tokens/k").await, [40]);
}

const PLANS: &str = r#"
policy.calls.limit = "10/day"
policy.jobs = { limits = ["10/day", "1 concurrent"], max_ttl = "50s" }
policy.trial = { limit = "1 concurrent", shadow = true }
"#;

fn check_with_id(id: &str, policies: &[&str], key: &str, cost: u64) -> Value {
    let check = |policy| json!({"policy": policy, "key": key, "cost": cost});
    let checks: Vec<_> = policies.iter().map(check).collect();
    json!({"checks": checks, "reservation_id": id})
}

#[tokio::test]
async fn the_default_time_to_live_is_one_that_every_policy_allows() {
    let node = TestNode::start(PLANS);
    for (policies, ttl_ms) in [(["calls"].as_slice(), 60_000), (&["calls", "jobs"], 50_000)] {
        for path in ["/v1/reservations", "/v1/reservations?wait_ms=60000"] {
            let check = |policy| json!({"policy": policy, "key": path});
            let checks: Vec<_> = policies.iter().map(check).collect();
            let reserved = node.post(path, &json!({"checks": checks})).await.json();
            assert_eq!(reserved["ttl_ms"], ttl_ms, "{reserved}");
        }
    }
}

#[tokio::test]
async fn a_check_holds_a_permit_exactly_if_its_key_has_a_concurrency_limit() {
    let node = TestNode::start(PLANS);
    for (target, limit) in [("calls/added", "1 concurrent"), ("jobs/removed", "10/day")] {
        let start = format!("PUT /v1/overrides/{target}");
        let body = json!({"limits": [limit]}).to_string();
        let request = with_body(&start, &format!("{JSON}\r\n{ADMIN}"), &body);
        assert_eq!(node.request(&request).await.status, 200);
    }

    for (policy, key, ttl_ms) in [
        ("calls", "k", None),
        ("calls", "added", Some(60_000)),
        ("jobs", "k", Some(50_000)),
        ("jobs", "removed", None),
        ("trial", "k", Some(60_000)),
    ] {
        for cost in [0, 1] {
            let check = async |id| {
                let request = check_with_id(id, &[policy], key, cost);
                node.post("/v1/check", &request).await.json()
            };
            let first = check("a").await;
            assert_eq!(first["allowed"], true, "{first}");
            assert_eq!(first["ttl_ms"].as_u64(), ttl_ms, "{key}: {first}");
            let Some(token) = first["reservation"].as_str() else {
                assert_eq!(ttl_ms, None);
                continue;
            };

            assert_eq!(check("a").await["reservation"], token);
            let other = check("b").await;
            assert_eq!(other["allowed"], policy == "trial", "{other}");
            assert_eq!(other["reservation"], Value::Null);
            let path = format!("/v1/reservations/{token}");
            assert_eq!(settle(&node, &path, &[cost]).await.status, 204);
        }
    }
    assert_eq!(node.used("jobs/k").await, [1, 0]);
    assert_eq!(node.used("jobs/removed").await, [1]);
}

#[tokio::test]
async fn a_denial_expects_an_estimate_to_come_back_but_not_a_running_request() {
    let node = TestNode::start(r#"policy.api.limits = ["10/day", "5 concurrent"]"#);
    let check = async |id, cost| {
        let request = check_with_id(id, &["api"], "k", cost);
        node.post("/v1/check", &request).await.json()
    };
    assert!(check("running", 8).await["reservation"].is_string());
    let estimate = json!({"checks": [{"policy": "api", "key": "k", "cost": 2}]});
    reserve(&node, &estimate).await;

    for (cost, is_reserved) in [(2, true), (3, false)] {
        let denial = &check("next", cost).await["decisions"][0];
        let is_brief = denial["retry_after_ms"].as_u64().unwrap() < 2000;
        assert_eq!(denial["cause"]["reserved"] == true, is_reserved, "{denial}");
        assert_eq!(is_brief, is_reserved, "{denial}");
    }
}

#[tokio::test]
async fn one_of_several_keys_gets_a_permit_that_only_its_override_needs() {
    let node = TestNode::start("policy.user.limit = '10/day'\npolicy.team.limit = '10/day'");
    let head = format!("{JSON}\r\n{ADMIN}");
    let body = r#"{"limits": ["10/day", "1 concurrent"]}"#;
    node.request(&with_body("PUT /v1/overrides/user/k", &head, body))
        .await;

    let requests = ["a", "b"].map(|id| check_with_id(id, &["user", "team"], "k", 1));
    let reply = node.post("/v1/batch", &json!({"requests": requests})).await;
    let results = &reply.json()["results"];
    assert!(results[0]["reservation"].is_string(), "{results}");
    assert_eq!(results[1]["allowed"], false);
    assert_eq!(node.used("user/k").await, [1, 1]);
    assert_eq!(node.used("team/k").await, [1]);
}

#[tokio::test]
async fn a_batch_mixes_permits_with_checks_and_rolls_back_what_is_denied() {
    let node = TestNode::start(PLANS);
    let requests = [
        check_with_id("a", &["calls", "jobs"], "k", 1),
        check_with_id("", &["jobs"], "k", 1),
        check_with_id("b", &["calls", "jobs"], "k", 1),
        check_with_id("c", &["calls"], "k", 1),
    ];
    let reply = node.post("/v1/batch", &json!({"requests": requests})).await;
    let results = &reply.json()["results"];
    assert_eq!(results[1]["code"], "bad-request");
    assert_eq!(results[2]["allowed"], false);
    assert_eq!(results[3]["allowed"], true);

    let token = results[0]["reservation"].as_str().unwrap();
    settle(&node, &format!("/v1/reservations/{token}"), &[1, 1]).await;
    assert_eq!(node.used("calls/k").await, [2]);
    assert_eq!(node.used("jobs/k").await, [1, 0]);
}

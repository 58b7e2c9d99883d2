//! Pausing keys at a real node.

use serde_json::json;

use super::*;

const POLICIES: &str = r#"
allow_inline_limits = true
policy.api = { limit = "5/day", max_pause = "1hour", override.free = "unlimited" }
policy.login = { limit = "1/day", block_for = "2day", max_pause = "1hour" }
policy.few = { limit = "5/day", max_pause = "1hour", max_keys = 1 }
policy.tiers = { limit = "5/day", max_pause = "1hour", tier.staff = "unlimited" }
policy.closed.limit = "5/day"
"#;

const HOUR_MS: u64 = 3_600_000;

/// Pauses `POLICY/KEY` as a client.
async fn pause(node: &TestNode, target: &str, duration_ms: u64) -> Reply {
    let body = json!({"duration_ms": duration_ms});
    node.post(&format!("/v1/keys/{target}/pause"), &body).await
}

async fn as_admin(node: &TestNode, start: &str, body: &Value) -> Reply {
    let head = format!("{JSON}\r\n{ADMIN}");
    node.request(&with_body(start, &head, &body.to_string()))
        .await
}

async fn check(node: &TestNode, query: &str) -> Value {
    node.send(&format!("GET /v1/check/{query}"), &[])
        .await
        .json()
}

#[tokio::test]
async fn only_clients_are_held_to_max_pause() {
    let node = TestNode::start(POLICIES);
    let capped = pause(&node, "api/k", i64::MAX.unsigned_abs()).await;
    assert_eq!(capped.json(), json!({"paused_for_ms": HOUR_MS}));

    let refused = pause(&node, "closed/k", HOUR_MS).await;
    assert_eq!(refused.code(), "forbidden");
    assert!(refused.json()["detail"].to_string().contains("max_pause"));
    assert_eq!(check(&node, "closed?key=k").await["allowed"], true);

    let body = json!({"duration_ms": 2 * HOUR_MS});
    for policy in ["api", "closed"] {
        let start = format!("POST /v1/keys/{policy}/pause?key=..");
        let paused = as_admin(&node, &start, &body).await;
        assert_eq!(paused.json()["paused_for_ms"], 2 * HOUR_MS);
        let decision = check(&node, &format!("{policy}?key=..")).await;
        assert_eq!(decision["source"], "blocked");
    }
}

#[tokio::test]
async fn invalid_pauses_are_refused() {
    let node = TestNode::start(POLICIES);
    assert_eq!(pause(&node, "none/k", 1).await.code(), "unknown-policy");
    assert_eq!(pause(&node, "api", 1).await.code(), "key-empty");
    assert_eq!(node.send("POST /v1/keys/api/k", &[]).await.status, 405);

    // `max_keys` is approximate.
    for key in 0..100 {
        let reply = pause(&node, &format!("few/{key}"), HOUR_MS).await;
        if reply.status != 200 {
            return assert_eq!(reply.code(), "new-key-refused");
        }
    }
    unreachable!("pauses have created keys beyond max_keys");
}

#[tokio::test]
async fn pause_denies_requests_but_keeps_the_usage() {
    let node = TestNode::start(POLICIES);
    let reserve = async |id: &str| {
        let body = json!({"checks": [{"policy": "api", "key": "a/b"}], "id": id});
        node.post("/v1/reservations", &body).await.status
    };
    assert_eq!(reserve("open").await, 201);
    pause(&node, "api/a/b", HOUR_MS).await;

    assert_eq!(reserve("new").await, 429);
    assert_eq!(reserve("open").await, 429);
    assert_eq!(node.used("api/a/b").await, [1]);
    let too_costly = check(&node, "api?key=a/b&cost=6").await;
    assert_eq!(too_costly["code"], "cost-above-limit");
    let listed = node.send("GET /v1/overrides", &[ADMIN]).await.json();
    assert_eq!(listed["overrides"][0]["automatic"], true);

    node.send("DELETE /v1/overrides/api/a/b?layer=block", &[ADMIN])
        .await;
    assert_eq!(check(&node, "api?key=a/b").await["remaining"], 3);
}

#[tokio::test]
async fn pause_never_shortens_or_weakens_a_block() {
    let node = TestNode::start(POLICIES);
    check(&node, "login?key=k").await;
    check(&node, "login?key=k").await;
    pause(&node, "login/k", 1).await;
    let decision = check(&node, "login?key=k").await;
    assert!(decision["retry_after_ms"].as_u64().unwrap() > 40 * HOUR_MS);

    let block = json!({"limits": "blocked"});
    as_admin(&node, "PUT /v1/overrides/api/k", &block).await;
    pause(&node, "api/k", HOUR_MS).await;
    node.send("DELETE /v1/keys/api/k", &[ADMIN]).await;
    assert_eq!(check(&node, "api?key=k").await["source"], "blocked");
}

#[tokio::test]
async fn a_pause_of_zero_or_less_does_nothing() {
    let node = TestNode::start(POLICIES);
    for (policy, duration_ms) in [("api", 0), ("api", -5), ("closed", 0)] {
        let body = json!({"duration_ms": duration_ms});
        let reply = node
            .post(&format!("/v1/keys/{policy}/k/pause"), &body)
            .await;
        assert_eq!(reply.json(), json!({"paused_for_ms": 0}));
        let decision = check(&node, &format!("{policy}?key=k")).await;
        assert_eq!(decision["allowed"], true);
    }
}

#[tokio::test]
async fn an_unlimited_key_is_not_paused() {
    let node = TestNode::start(POLICIES);
    as_admin(
        &node,
        "PUT /v1/overrides/api/k",
        &json!({"limits": "unlimited"}),
    )
    .await;
    as_admin(
        &node,
        "PUT /v1/overrides/tiers/k",
        &json!({"tier": "staff"}),
    )
    .await;
    for (policy, key) in [("api", "free"), ("api", "k"), ("tiers", "k")] {
        let reply = pause(&node, &format!("{policy}/{key}"), HOUR_MS).await;
        assert_eq!(reply.json(), json!({"paused_for_ms": 0}));
        let decision = check(&node, &format!("{policy}?key={key}")).await;
        assert_eq!(decision["source"], "unlimited");
    }
}

#[tokio::test]
async fn a_client_needs_max_inline_pause_for_an_inline_key() {
    let path = "/v1/keys/api/k/pause?limit=5/day";
    let body = json!({"duration_ms": 9 * HOUR_MS});
    let refused = TestNode::start(POLICIES).post(path, &body).await;
    assert_eq!(refused.code(), "forbidden");
    assert!(
        refused.json()["detail"]
            .to_string()
            .contains("max_inline_pause")
    );

    let node = TestNode::start(&format!("max_inline_pause = '2hour'{POLICIES}"));
    let paused = node.post(path, &body).await;
    assert_eq!(paused.json()["paused_for_ms"], 2 * HOUR_MS);
    assert_eq!(check(&node, "api?key=k").await["allowed"], true);
    assert_eq!(pause(&node, "closed/k", 1).await.code(), "forbidden");

    let reset = node.send("DELETE /v1/keys/api/k?limit=5/day", &[]).await;
    assert_eq!(reset.status, 204);
    let decision = check(&node, "api?key=k&limit=5/day").await;
    assert_eq!(decision["source"], "blocked");
}

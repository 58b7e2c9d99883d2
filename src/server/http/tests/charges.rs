//! Charges, against a real node.

use serde_json::json;

use super::*;

const POLICIES: &str = r#"
allow_inline_limits = true
policy.tokens.limit = "100/day"
policy.one-key = { limit = "100/day", max_keys = 1 }
"#;

async fn charge(node: &TestNode, checks: Value) -> Reply {
    node.post("/v1/charge", &json!({"checks": checks})).await
}

#[tokio::test]
async fn each_charge_counts_in_full_even_above_its_limit() {
    let node = TestNode::start(POLICIES);
    let checks = json!([
        {"policy": "tokens", "key": "under", "cost": 60},
        {"policy": "tokens", "key": "over", "cost": 250},
        {"policy": "inline", "key": "over", "cost": 7, "limit": "5/day"},
    ]);
    let reply = charge(&node, checks).await;
    assert_eq!(reply.status, 200, "{}", reply.json());

    let body = reply.json();
    let summary = |index: usize| {
        let fields = ["policy", "within_limit", "limit", "remaining"];
        json!(fields.map(|field| &body["charges"][index][field]))
    };
    assert_eq!(summary(0), json!(["tokens", true, 100, 40]));
    assert_eq!(summary(1), json!(["tokens", false, 100, 0]));
    assert_eq!(summary(2), json!(["inline", false, 5, 0]));
    assert_eq!(node.used("tokens/over").await, [250]);
    assert_eq!(node.used("inline/over?limit=5/day").await, [7]);
    let check = node.send("GET /v1/check/tokens?key=over", &[]).await;
    assert_eq!(check.status, 429);
}

#[tokio::test]
async fn an_invalid_request_counts_nothing() {
    let node = TestNode::start(POLICIES);
    let valid = json!({"policy": "tokens", "key": "k"});
    for (invalid, code) in [
        (json!({"policy": "missing", "key": "k"}), "unknown-policy"),
        (json!({"policy": "tokens", "key": ""}), "key-empty"),
    ] {
        let reply = charge(&node, json!([valid, invalid])).await;
        assert_eq!(reply.code(), code);
        assert_eq!(reply.json()["may_have_counted"], false);
    }
    let waiting = json!({"checks": [valid], "wait_ms": 1});
    assert_eq!(node.post("/v1/charge", &waiting).await.status, 400);
    assert_eq!(node.used("tokens/k").await, [0]);
}

#[tokio::test]
async fn an_error_says_whether_another_charge_was_counted() {
    let node = TestNode::start(POLICIES);
    let first = json!({"policy": "one-key", "key": "first"});
    assert_eq!(charge(&node, json!([first])).await.status, 200);

    let refused = json!({"policy": "one-key", "key": "second"});
    let alone = charge(&node, json!([refused])).await;
    assert_eq!(alone.code(), "new-key-refused");
    assert_eq!(alone.json()["may_have_counted"], false);

    let other = json!({"policy": "tokens", "key": "k", "cost": 5});
    let partial = charge(&node, json!([refused, other])).await;
    assert_eq!(partial.code(), "new-key-refused");
    assert_eq!(partial.json()["may_have_counted"], true);
    assert_eq!(node.used("tokens/k").await, [5]);
}

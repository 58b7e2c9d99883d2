//! The explanation of a key, against a real node.

use serde_json::json;

use super::*;

const POLICIES: &str = r#"
allow_inline_limits = true

[policy."api.v2"]
limit = "1/hour"
tier.pro = "9/hour"
override = { "203.0.113.0/24" = "blocked", "trial-*" = "2/hour" }

[policy.secret]
limit = "1/hour"
secret_keys = true

[policy.partners]
limit = "1/hour"
override.sk-partner = "7/hour"
"#;

async fn explain(node: &TestNode, path: &str) -> Value {
    let start = format!("GET /v1/explanations/{path}");
    let reply = node.send(&start, &[ADMIN]).await;
    assert_eq!(reply.status, 200, "{path}: {}", reply.json());
    reply.json()
}

async fn set_override(node: &TestNode, path: &str, body: Value) {
    let start = format!("PUT /v1/overrides/{path}");
    let head = format!("{JSON}\r\n{ADMIN}");
    let reply = node
        .request(&with_body(&start, &head, &body.to_string()))
        .await;
    assert_eq!(reply.status, 200);
}

#[tokio::test]
async fn the_wait_includes_a_limit_that_outlasts_the_block() {
    let node = TestNode::start(POLICIES);
    let next_check = async || explain(&node, "api.v2/k").await["next_check"].clone();
    let allowed = json!({"allowed": true, "allowed_in_ms": 0, "is_hint": false, "cause": null});
    assert_eq!(next_check().await, allowed);
    assert_eq!(
        node.send("GET /v1/check/api.v2?key=k", &[]).await.status,
        200
    );

    let block = json!({"limits": "blocked", "expires_in_ms": 600_000});
    set_override(&node, "api.v2/k", block).await;
    let next = next_check().await;
    assert_eq!(next["cause"]["type"], "admin_block");
    assert!(
        next["allowed_in_ms"].as_u64().unwrap() > 1_200_000,
        "{next}"
    );

    set_override(&node, "api.v2/k", json!({"limits": "blocked"})).await;
    assert_eq!(next_check().await["allowed_in_ms"], Value::Null);
}

#[tokio::test]
async fn the_wait_ends_with_the_temporary_limits_that_cause_it() {
    let node = TestNode::start(POLICIES);
    let trial = json!({"limits": ["1/day"], "expires_in_ms": 600_000});
    set_override(&node, "api.v2/k", trial).await;
    node.send("GET /v1/check/api.v2?key=k", &[]).await;

    let next = explain(&node, "api.v2/k").await["next_check"].clone();
    assert_eq!(
        (&next["allowed"], &next["is_hint"]),
        (&json!(false), &json!(true))
    );
    assert!(next["allowed_in_ms"].as_u64().unwrap() < 700_000, "{next}");
}

#[tokio::test]
async fn a_hash_does_not_tell_which_prefix_applies() {
    let node = TestNode::start(POLICIES);
    let by_text = explain(&node, "api.v2/trial-7").await;
    let hash = by_text["key_hash"].as_str().unwrap();
    let by_hash = explain(&node, &format!("api.v2?key_hash={hash}")).await;
    assert_eq!(by_hash["settings"]["limits_from"], "unknown");
}

#[tokio::test]
async fn it_names_what_gives_the_key_its_limits() {
    let node = TestNode::start(POLICIES);
    set_override(&node, "api.v2/trial-2", json!({"tier": "pro"})).await;
    for (key, source, line) in [
        ("k", "policy", Value::Null),
        (
            "203.0.113.9",
            "file_override",
            json!(r#""203.0.113.0/24" = "blocked""#),
        ),
        ("trial-1", "file_override", json!(r#""trial-*" = "2/hour""#)),
        ("trial-2", "permanent", json!(r#""trial-*" = "2/hour""#)),
    ] {
        let settings = &explain(&node, &format!("api.v2/{key}")).await["settings"];
        assert_eq!(settings["limits_from"], source, "{key}");
        assert_eq!(settings["file_override"]["line"], line, "{key}");
    }

    let for_a_client = node.send("GET /v1/explanations/api.v2/trial-2", &[]).await;
    assert_eq!(for_a_client.json()["usage"]["tier"], "pro");
    assert_eq!(for_a_client.json()["settings"], Value::Null);
}

#[tokio::test]
async fn it_says_which_key_was_meant() {
    let node = TestNode::start(POLICIES);
    let network = explain(&node, "api.v2/2001:db8:1:2::5").await;
    assert_eq!(network["key"], "2001:db8:1:2::/64");
    assert_eq!(network["looks_like"], Value::Null);

    let with_port = explain(&node, "api.v2/192.0.2.1:443").await;
    assert_eq!(with_port["looks_like"]["address"], "192.0.2.1");

    let range = explain(&node, "api.v2/198.51.100.7/24").await;
    let entry = &range["looks_like"]["block_with"];
    assert_eq!(entry["table"], r#"[policy."api.v2".override]"#);
    assert_eq!(entry["line"], r#""198.51.100.0/24" = "blocked""#);
}

#[tokio::test]
async fn it_never_quotes_a_secret_key() {
    let node = TestNode::start(POLICIES);
    let by_text = explain(&node, "secret/sk-partner").await;
    let hash = by_text["key_hash"].as_str().unwrap();
    let by_hash = explain(&node, &format!("partners?key_hash={hash}")).await;
    assert_eq!(by_hash["settings"]["limits_from"], "file_override");
    let like_a_prefix = explain(&node, "secret/sk-partner*").await;

    for explanation in [&by_text, &by_hash, &like_a_prefix] {
        assert!(!explanation.to_string().contains("sk-"), "{explanation}");
    }
}

#[tokio::test]
async fn only_an_admin_names_an_inline_policy_by_its_full_name() {
    let node = TestNode::start(POLICIES);
    let check = async || {
        node.send("GET /v1/check/login?key=k&limit=1/hour", &[])
            .await
    };
    assert_eq!(check().await.status, 200);
    let path = "http%2Flogin/k?limit=1/hour";
    assert_eq!(explain(&node, path).await["next_check"]["allowed"], false);

    let reset = "DELETE /v1/keys/http%2Flogin/k";
    for start in [&format!("GET /v1/explanations/{path}"), reset] {
        assert_eq!(node.send(start, &[]).await.status, 401, "{start}");
    }
    assert_eq!(node.send(reset, &[ADMIN]).await.status, 204);
    assert_eq!(check().await.status, 200);
}

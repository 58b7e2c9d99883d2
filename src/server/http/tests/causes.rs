//! What a caller is told about a denial and about its usage, by a real node.

use serde_json::json;

use super::*;

const POLICIES: &str = r#"
policy.address.limit = "100/hour"
policy.api = { limit = "1/hour", max_pause = "1hour", override.foe = "blocked" }
policy.login = { limit = "1/hour", block_for = "2day" }
policy.plan.limit = "2/hour"
policy.plan.store_keys = true
policy.plan.tier.pro = ["50/hour", "3/calendar-year"]
"#;

const DAY_MS: u64 = 24 * 3_600_000;

async fn patch(node: &TestNode, target: &str, body: &Value) -> Reply {
    let start = format!("PATCH /v1/overrides/{target}");
    let head = format!("{JSON}\r\n{ADMIN}");
    node.request(&with_body(&start, &head, &body.to_string()))
        .await
}

async fn check(node: &TestNode, query: &str) -> Reply {
    node.send(&format!("GET /v1/check/{query}"), &[]).await
}

async fn usage(node: &TestNode, target: &str) -> Value {
    let start = format!("GET /v1/keys/{target}");
    node.send(&start, &[]).await.json()
}

#[track_caller]
fn assert_explained(reply: &Reply, cause: &Value, reason: &str) {
    assert_eq!(reply.status, 429);
    let body = reply.json();
    assert_eq!(&body["cause"], cause);
    let detail = body["detail"].as_str().unwrap();
    // In these tests, only pauses and automatic blocks expire.
    if cause["type"] == "admin_block" || cause["type"] == "policy_block" {
        assert_eq!(body["permanent_block"], true);
        assert_eq!(detail, reason);
    } else {
        let expected = format!("{reason}; retry in ");
        assert!(detail.starts_with(&expected), "{detail}");
    }
}

#[tokio::test]
async fn a_denial_says_which_limit_was_exceeded() {
    let node = TestNode::start(POLICIES);
    patch(&node, "plan/paying", &json!({"tier": "pro"})).await;
    for (query, limit) in [
        ("plan?key=free&cost=2", "2/hour"),
        ("plan?key=paying&cost=3", "3/calendar-year"),
    ] {
        assert_eq!(check(&node, query).await.json().get("cause"), None);
        let cause = json!({"type": "limit", "limit": limit});
        let reason = format!("policy `plan` allows {limit}");
        assert_explained(&check(&node, query).await, &cause, &reason);
    }
}

#[tokio::test]
async fn a_blocked_or_paused_key_is_told_so_and_is_shown_no_permits() {
    let node = TestNode::start_with(POLICIES, |options| options.http.headers = HeaderStyle::Both);
    patch(&node, "api/banned", &json!({"limits": "blocked"})).await;
    let pause = json!({"duration_ms": 3_600_000});
    node.post("/v1/keys/api/resting/pause", &pause).await;
    for status in [200, 429] {
        assert_eq!(check(&node, "login?key=guesser").await.status, status);
    }

    for (policy, key, cause, state, quota) in [
        ("api", "banned", "admin_block", "blocked", "q=0"),
        ("api", "foe", "policy_block", "blocked", "q=0"),
        ("api", "resting", "pause", "paused", "q=0"),
        ("login", "guesser", "block_for", "blocked", "q=1;w=3600"),
    ] {
        let alone = check(&node, &format!("{policy}?key={key}")).await;
        let reason = format!("this key is {state} under policy `{policy}`");
        assert_explained(&alone, &json!({"type": cause}), &reason);

        let checks = json!({"checks": [
            {"policy": "address", "key": "192.0.2.1"},
            {"policy": policy, "key": key},
        ]});
        let reply = node.post("/v1/check", &checks).await;
        let seconds = reply.header("retry-after").unwrap();
        let usages = format!(r#""{policy}";r=0;t={seconds};a=0;w={seconds}"#);
        let policies = format!(r#""address";q=100;w=3600, "{policy}";{quota}"#);
        assert_eq!(reply.header("ratelimit"), Some(usages.as_str()));
        assert_eq!(reply.header("ratelimit-policy"), Some(policies.as_str()));
        assert_eq!(reply.header("x-ratelimit-remaining"), Some("0"));
    }
}

#[tokio::test]
async fn usage_has_the_tier_and_the_end_of_each_quota_until_a_downgrade() {
    let node = TestNode::start(POLICIES);
    let plan = json!({"tier": "pro", "timezone": "Asia/Tokyo"});
    assert_eq!(patch(&node, "plan/k", &plan).await.status, 200);
    let listing = node.send("GET /v1/usage?policy=plan", &[ADMIN]).await;
    for unused in [
        usage(&node, "plan/k").await,
        listing.json()["keys"][0].take(),
    ] {
        assert_eq!(unused["tier"], "pro");
        assert_eq!(unused["limits"][0].get("resets_at_ms"), Some(&Value::Null));
        // Midnight in Tokyo is 15:00 UTC.
        let resets_at_ms = unused["limits"][1]["resets_at_ms"].as_u64().unwrap();
        assert_eq!(resets_at_ms % DAY_MS, 15 * 3_600_000);
    }

    patch(&node, "plan/k", &json!({"tier": null})).await;
    let downgraded = usage(&node, "plan/k").await;
    assert_eq!(downgraded.get("tier"), Some(&Value::Null));
    assert_eq!(downgraded["limits"][0]["limit"], 2);
}

#[tokio::test]
async fn only_admins_see_the_note_of_a_block() {
    let node = TestNode::start(POLICIES);
    let block = json!({"limits": "blocked", "note": "suspected fraud"});
    let change = patch(&node, "api/k", &block).await.json();
    assert_eq!(change["override"]["note"], block["note"]);
    let listing = node.send("GET /v1/overrides", &[ADMIN]).await.json();
    assert_eq!(listing["overrides"][0]["note"], block["note"]);

    for for_caller in [
        check(&node, "api?key=k").await.json(),
        usage(&node, "api/k").await,
    ] {
        assert!(!for_caller.to_string().contains("fraud"), "{for_caller}");
    }

    // The next block in that layer does not inherit the note.
    node.send("DELETE /v1/overrides/api/k?layer=block", &[ADMIN])
        .await;
    node.post("/v1/keys/api/k/pause", &json!({"duration_ms": 3_600_000}))
        .await;
    let pause = node.send("GET /v1/overrides/api/k", &[ADMIN]).await.json();
    assert_eq!(pause["automatic"], true);
    assert_eq!(pause.get("note"), None);
}

#[tokio::test]
async fn a_note_must_be_one_short_line_on_a_block() {
    let node = TestNode::start(POLICIES);
    let block = |note: &str| json!({"limits": "blocked", "note": note});
    for (body, advice) in [
        (block(&"é".repeat(101)), "has 202 bytes"),
        (block(&"x".repeat(60_000)), "at most 200"),
        (block("two\nlines"), "control character"),
        (json!({"tier": "pro", "note": "a gift"}), "only a block"),
    ] {
        let reply = patch(&node, "plan/k", &body).await;
        assert_eq!(reply.code(), "invalid-argument");
        let detail = reply.json()["detail"].to_string();
        assert!(detail.contains(advice), "{detail}");
    }
    let longest = block(&"é".repeat(100));
    assert_eq!(patch(&node, "plan/k", &longest).await.status, 200);
}

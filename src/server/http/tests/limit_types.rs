//! Token buckets, calendar quotas and concurrency limits, against a real node.

use serde_json::json;

use super::*;

const POLICIES: &str = r#"
allow_inline_limits = true
policy.mixed.limits = ["100/hour", "1/hour burst 50", "900/calendar-month", "2 concurrent"]
policy.jobs = { limit = "3 concurrent", max_ttl = "1hour" }
policy.once.limit = "1/day"
"#;

fn reservation(checks: &[(&str, u64)]) -> Value {
    let check = |&(policy, cost): &(&str, u64)| json!({"policy": policy, "key": "k", "cost": cost});
    json!({"checks": checks.iter().map(check).collect::<Vec<_>>(), "ttl_ms": 3_600_000})
}

#[tokio::test]
async fn headers_and_usage_describe_every_type() {
    let node = TestNode::start(POLICIES);
    let request = reservation(&[("mixed", 10)]);
    let reply = node.post("/v1/reservations", &request).await;
    let policies = "\"mixed:100/hour\";q=100;w=3600, \"mixed:1/hour burst 50\";q=50;w=180000, \
                    \"mixed:900/calendar-month\";q=900;w=2678400, \
                    \"mixed:2 concurrent\";q=2;qu=\"concurrent-requests\"";
    assert_eq!(reply.header("ratelimit-policy"), Some(policies));
    let usage = reply.header("ratelimit").unwrap();
    assert!(
        usage.starts_with("\"mixed:1/hour burst 50\";r=40;t="),
        "{usage}"
    );

    assert_eq!(node.post("/v1/reservations", &request).await.status, 201);
    let denied = node.post("/v1/reservations", &request).await;
    let usage = denied.header("ratelimit").unwrap();
    assert!(usage.starts_with("\"mixed:2 concurrent\";r=0;"), "{usage}");
    assert_eq!(
        denied.json()["violated-policies"],
        json!(["mixed:2 concurrent"])
    );

    let usage = node.send("GET /v1/keys/mixed/k", &[]).await.json();
    let limits = usage["limits"].as_array().unwrap().iter();
    assert_eq!(
        limits.map(|limit| &limit["type"]).collect::<Vec<_>>(),
        [
            "sliding_window",
            "token_bucket",
            "calendar_quota",
            "concurrency"
        ]
    );
}

#[tokio::test]
async fn inline_limits_can_have_any_type() {
    let node = TestNode::start(POLICIES);
    for (key, limit, parameters) in [
        ("a", "2/hour burst 6", "q=6;w=10800"),
        ("b", "6/calendar-week", "q=6;w=604800"),
        ("c", "6 concurrent", "q=6;qu=\"concurrent-requests\""),
    ] {
        let request = json!({"checks": [{"policy": "own", "key": key, "limit": limit}]});
        let reply = node.post("/v1/reservations", &request).await;
        assert_eq!(reply.json()["decisions"][0]["remaining"], 5, "{limit}");
        let expected = format!("\"own\";{parameters}");
        assert_eq!(reply.header("ratelimit-policy"), Some(expected.as_str()));
    }
    let start = "GET /v1/check/own?key=a&limit=2/hour+burst+6";
    assert_eq!(node.send(start, &[]).await.json()["remaining"], 4);
}

#[tokio::test]
async fn concurrency_needs_a_reservation_within_max_ttl() {
    let node = TestNode::start(POLICIES);
    let single = node.send("GET /v1/check/jobs?key=k", &[]).await;
    assert_eq!(
        (single.status, single.code().as_str()),
        (400, "reservation-required")
    );
    let mut request = reservation(&[("once", 1), ("jobs", 1)]);
    let plain = json!({"checks": request["checks"]});
    assert_eq!(
        node.post("/v1/check", &plain).await.code(),
        "reservation-required"
    );
    request["ttl_ms"] = json!(3_600_001);
    let reply = node.post("/v1/reservations", &request).await;
    assert_eq!(
        (reply.status, reply.code().as_str()),
        (400, "invalid-argument")
    );
    assert_eq!(node.used("once/k").await, [0]);
}

#[tokio::test]
async fn rolled_back_reservation_frees_one_concurrency_permit_whatever_its_cost() {
    let node = TestNode::start(POLICIES);
    let open = node
        .post("/v1/reservations", &reservation(&[("jobs", 1)]))
        .await;
    assert_eq!(open.status, 201);
    // A single check leaves no hint that would spare the rollback.
    assert_eq!(node.send("GET /v1/check/once?key=k", &[]).await.status, 200);
    let request = reservation(&[("jobs", 500), ("once", 1)]);
    let denied = node.post("/v1/reservations", &request).await;
    assert_eq!(denied.status, 429);
    assert_eq!(denied.json()["decisions"][0]["remaining"], 2);
}

#[tokio::test]
async fn header_says_when_more_permits_are_available() {
    let node = TestNode::start(POLICIES);
    for (limit, cost, replenish_after_ms, usage) in [
        ("10/min burst 100", 100, 6000, "r=0;t=6;a=0;w=6"),
        ("1/min", 1, 60_000, "r=0;t=60;a=0;w=60"),
        ("5/min", 0, 0, "r=5;t=0;a=5;w=0"),
        ("2 concurrent", 1, 1000, "r=1;t=1;a=1;w=1"),
    ] {
        let check = json!({"policy": "p", "key": limit, "limit": limit, "cost": cost});
        let reply = node
            .post("/v1/reservations", &json!({"checks": [check]}))
            .await;
        let decision = &reply.json()["decisions"][0];
        assert_eq!(
            decision["replenish_after_ms"], replenish_after_ms,
            "{limit}"
        );
        assert_eq!(reply.header("ratelimit").unwrap(), format!("\"p\";{usage}"));
    }
}

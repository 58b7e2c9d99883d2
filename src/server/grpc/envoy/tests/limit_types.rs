//! Token buckets, calendar quotas, concurrency limits and stored overrides.

use std::time::Duration;

use ratelimit_core::policy::{DenialCause, KeyOverride};
use ratelimit_core::protocol::call::{admin, key};
use ratelimit_core::protocol::client::{PolicyKey, RequestBody};

use super::{assert_steps, call};
use crate::grpc::tests::TestNode;

const LIMITS: &str = r#"
    policy.api.limit = "3/hour"
    policy.api.tier.pro = "50/day"
    policy.bucket.limit = "1/hour burst 24"
    policy.monthly.limit = "10/calendar-month"
    policy.tokens.limits = ["1000/hour", "20000/30day"]
    [[envoy]]
    domain = "edge"
    headers = "ietf"
    rule = [
        { match = [{ key = "user" }], policy = "api" },
        { match = [{ key = "bucket" }], policy = "bucket" },
        { match = [{ key = "monthly" }], policy = "monthly" },
        { match = [{ key = "tokens" }], policy = "tokens" },
        { match = [{ key = "weighted" }], policy = "api", hits = "cost" },
    ]
"#;

async fn set_override(node: &TestNode, key: &str, value: KeyOverride) {
    let command = RequestBody::SetOverride {
        target: PolicyKey::named("api", key),
        value,
    };
    let dispatcher = crate::tests::as_admin(node.dispatcher());
    let response = dispatcher.command(&command, Duration::from_secs(60));
    response.await.into_result().unwrap();
}

/// The usage of each limit of a key.
async fn used(node: &TestNode, policy: &str, key: &str) -> Vec<u64> {
    let call = key::usage(PolicyKey::named(policy, key));
    let response = node
        .dispatcher()
        .command(call.request(), Duration::from_secs(60));
    let limits = call.result(response.await).unwrap().limits;
    limits.iter().map(|limit| limit.used).collect()
}

fn limits(text: &str) -> KeyOverride {
    KeyOverride::limits(text.parse().unwrap())
}

#[tokio::test]
async fn token_buckets_and_calendar_quotas_report_their_unit() {
    let node = TestNode::start(LIMITS).await;
    set_override(&node, "a", limits("7/calendar-year")).await;
    set_override(&node, "b", limits("1/hour burst 5")).await;
    assert_steps(
        &node,
        &[
            (&["bucket=1"], 20, "OK: ok 4/24 DAY"),
            (&["bucket=1"], 5, "OVER: over 4/24 DAY"),
            (&["monthly=1"], 4, "OK: ok 6/10 MONTH"),
            (&["monthly=2"], 11, "OVER: over 10/10 MONTH"),
            (&["user=a"], 1, "OK: ok 6/7 YEAR"),
            (&["user=b"], 1, "OK: ok 4/5 UNKNOWN"),
        ],
    )
    .await;
}

#[tokio::test]
async fn reported_hits_count_in_full_in_every_limit_but_a_token_bucket_caps_its_debt() {
    let node = TestNode::start(LIMITS).await;
    assert_steps(
        &node,
        &[
            (&["tokens=a hits:50000"], 0, "OVER: over 0/20000 MONTH"),
            (&["tokens=b hits:800"], 0, "OK: ok 200/1000 HOUR"),
            (&["tokens=b hits:800"], 0, "OVER: over 0/1000 HOUR"),
            (&["tokens=b hits:800"], 0, "OVER: over 0/1000 HOUR"),
            (&["bucket=a hits:1000"], 0, "OVER: over 0/24 DAY"),
        ],
    )
    .await;
    assert_eq!(used(&node, "tokens", "a").await, [50_000, 50_000]);
    assert_eq!(used(&node, "tokens", "b").await, [2400, 2400]);
    assert_eq!(used(&node, "bucket", "a").await, [4 * 24]);
}

#[tokio::test]
async fn a_descriptor_with_its_own_hits_that_is_over_the_limit_is_a_recent_denial() {
    let node = TestNode::start(LIMITS).await;
    assert_steps(
        &node,
        &[
            (&["tokens=a hits:800"], 0, "OK: ok 200/1000 HOUR"),
            (&["tokens=a hits:0"], 0, "OK: ok 200/1000 HOUR"),
            (&["tokens=a hits:800"], 0, "OVER: over 0/1000 HOUR"),
            (&["tokens=a hits:0"], 0, "OVER: over 0/1000 HOUR"),
        ],
    )
    .await;

    let dispatcher = node.dispatcher();
    let record = dispatcher
        .admin()
        .call_node(admin::denials("tokens", "a"))
        .await;
    let minutes = record.unwrap().minutes;
    let cause = DenialCause::Limit("1000/hour".parse().unwrap());
    assert!(minutes.iter().all(|minute| minute.cause == cause));
    assert_eq!(minutes.iter().map(|minute| minute.count).sum::<u64>(), 2);
}

#[tokio::test]
async fn hits_that_are_reported_after_a_key_was_blocked_still_count() {
    let node = TestNode::start(LIMITS).await;
    set_override(&node, "foe", KeyOverride::blocked()).await;
    assert_steps(&node, &[(&["user=foe hits:2"], 0, "OVER: over 0/0 DAY")]).await;
    assert_eq!(used(&node, "api", "foe").await, [2]);
}

#[tokio::test]
async fn stored_overrides_apply() {
    let node = TestNode::start(LIMITS).await;
    set_override(&node, "pro", KeyOverride::tier("pro")).await;
    set_override(&node, "friend", limits("unlimited")).await;
    let block = KeyOverride::blocked().expires_in(Duration::from_secs(3600));
    set_override(&node, "foe", block).await;
    assert_steps(
        &node,
        &[
            (&["user=pro"], 20, "OK: ok 30/50 DAY"),
            (
                &["user=pro", "user=other"],
                20,
                "OVER: ok 30/50 DAY, over 3/3 HOUR",
            ),
            (&["user=friend"], 20, "OK: ok unlimited"),
            (
                &["user=pro", "user=foe"],
                1,
                "OVER: ok 30/50 DAY, over 0/0 DAY",
            ),
            (&["user=pro"], 30, "OK: ok 0/50 DAY"),
        ],
    )
    .await;
    let blocked = call(&node, &["user=foe"], 1).await.unwrap();
    let reset = blocked.statuses[0].duration_until_reset.as_ref().unwrap();
    assert!((1..=3700).contains(&reset.seconds), "{reset:?}");
}

#[tokio::test]
async fn the_headers_of_a_blocked_key_name_its_policy_and_show_no_permits() {
    let node = TestNode::start(LIMITS).await;
    set_override(&node, "foe", KeyOverride::blocked()).await;
    let response = call(&node, &["bucket=a", "user=foe"], 1).await.unwrap();
    let headers = response.response_headers_to_add.iter();
    let values: Vec<_> = headers.map(|header| header.value.as_str()).collect();
    let policies = r#""bucket";q=24;w=86400, "api";q=0"#;
    assert_eq!(values, [policies, r#""api";r=0;t=60;a=0;w=60"#, "60"]);
}

#[tokio::test]
async fn concurrency_limit_refuses_the_request_and_counts_nothing() {
    let node = TestNode::start(LIMITS).await;
    set_override(&node, "a", limits("2 concurrent")).await;
    for descriptor in ["user=a", "weighted=a hits:1"] {
        let refused = call(&node, &["user=b", descriptor], 1).await.unwrap();
        assert!(super::summarize(&refused).starts_with("OVER"));
        assert!(refused.dynamic_metadata.is_some());
    }
    assert_steps(&node, &[(&["user=b"], 3, "OK: ok 0/3 HOUR")]).await;
}

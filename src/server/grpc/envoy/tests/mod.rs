//! Tests of the Envoy service against a real node.
//!
//! Responses are summarized as `OK` or `OVER`, followed for each descriptor by `ok` or `over` and
//! `remaining/limit UNIT`.
mod json;
mod limit_types;
mod messages;
mod quota_modes;
mod rules;
mod timeouts;

use futures_util::future::join_all;
use tonic::Status;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use super::messages::{
    Code, DescriptorStatus, Entry, RateLimitDescriptor, RateLimitOverride, RateLimitRequest,
    RateLimitResponse,
};
use crate::grpc::tests::TestNode;

const LIMITS: &str = r#"
    allow_inline_limits = true
    [policy.login]
    limit = "3/hour"
    [policy.address]
    limit = "10/day"
    [policy.trial]
    limit = "1/hour"
    shadow = true
    [policy.odd]
    limit = "200/90s"
    [policy.bounded]
    limit = "10/day"
    max_keys = 1

    [[envoy]]
    domain = "edge"
    headers = "both"
    [[envoy.rule]]
    match = [{ key = "generic_key", value = "login" }, { key = "remote_address" }]
    policy = "login"
    key = "{remote_address}"
    [[envoy.rule]]
    match = [{ key = "remote_address" }]
    policy = "address"
    allow_refunds = true
    [[envoy.rule]]
    match = [{ key = "remote_address", value = "10.*" }]
    unlimited = true
    [[envoy.rule]]
    match = [{ key = "bot" }]
    blocked = true
    [[envoy.rule]]
    match = [{ key = "trial" }]
    policy = "trial"
    [[envoy.rule]]
    match = [{ key = "odd" }]
    policy = "odd"
    [[envoy.rule]]
    match = [{ key = "weighted" }]
    policy = "address"
    hits = "cost"
    [[envoy.rule]]
    match = [{ key = "bounded" }]
    policy = "bounded"
"#;

/// Parses a space-separated list of `key=value` entries and the options `hits:N`, `refund` and
/// `limit:PERMITS:UNIT`.
fn descriptor(text: &str) -> RateLimitDescriptor {
    let mut out = RateLimitDescriptor::default();
    for word in text.split(' ') {
        if let Some((key, value)) = word.split_once('=') {
            let key = key.to_owned();
            let value = value.to_owned();
            out.entries.push(Entry { key, value });
        } else if let Some(hits) = word.strip_prefix("hits:") {
            out.hits_addend = Some(hits.parse().unwrap());
        } else if let Some((permits, unit)) = word
            .strip_prefix("limit:")
            .and_then(|limit| limit.split_once(':'))
        {
            out.limit = Some(RateLimitOverride {
                requests_per_unit: permits.parse().unwrap(),
                unit: unit.parse().unwrap(),
            });
        } else {
            assert_eq!(word, "refund");
            out.is_negative_hits = true;
        }
    }
    out
}

/// Builds a request from descriptors in the format of [`descriptor`].
pub(crate) fn request<T: AsRef<str>>(
    domain: &str,
    descriptors: &[T],
    hits: u32,
) -> RateLimitRequest {
    let descriptors = descriptors.iter().map(|text| descriptor(text.as_ref()));
    RateLimitRequest {
        domain: domain.to_owned(),
        descriptors: descriptors.collect(),
        hits_addend: hits,
        ..RateLimitRequest::default()
    }
}

async fn call(
    node: &TestNode,
    descriptors: &[&str],
    hits: u32,
) -> Result<RateLimitResponse, Status> {
    call_domain("edge", node, descriptors, hits).await
}

pub(in crate::grpc) async fn call_domain(
    domain: &str,
    node: &TestNode,
    descriptors: &[impl AsRef<str>],
    hits: u32,
) -> Result<RateLimitResponse, Status> {
    let request = tonic::Request::new(request(domain, descriptors, hits));
    should_rate_limit(node.channel(), request).await
}

/// Calls the service over gRPC, as Envoy does.
pub(crate) async fn should_rate_limit(
    channel: Channel,
    request: tonic::Request<RateLimitRequest>,
) -> Result<RateLimitResponse, Status> {
    let path = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
    let mut client = Grpc::new(channel);
    client.ready().await.unwrap();
    let response = client
        .unary(request, path.parse().unwrap(), ProstCodec::default())
        .await?;
    Ok(response.into_inner())
}

fn summarize(response: &RateLimitResponse) -> String {
    let overall = match response.overall_code() {
        Code::Ok => "OK",
        Code::OverLimit => "OVER",
        Code::Unknown => "?",
    };
    let one = |status: &DescriptorStatus| {
        let code = match status.code() {
            Code::Ok => "ok",
            Code::OverLimit => "over",
            Code::Unknown => "?",
        };
        match &status.current_limit {
            None if status.limit_remaining == u32::MAX => format!("{code} unlimited"),
            None => code.to_owned(),
            Some(limit) => format!(
                "{code} {}/{} {}",
                status.limit_remaining,
                limit.requests_per_unit,
                <&str>::from(limit.unit())
            ),
        }
    };
    let all: Vec<String> = response.statuses.iter().map(one).collect();
    format!("{overall}: {}", all.join(", "))
}

/// Sends each step's descriptors and hits in order, and compares the summarized response.
async fn assert_steps(node: &TestNode, steps: &[(&[&str], u32, &str)]) {
    for (descriptors, hits, expected) in steps {
        let response = match call(node, descriptors, *hits).await {
            Ok(response) => summarize(&response),
            Err(status) => format!("{:?}", status.code()),
        };
        assert_eq!(response, *expected, "{descriptors:?} {hits}");
    }
}

#[tokio::test]
async fn descriptors_follow_their_rules() {
    let node = TestNode::start(LIMITS).await;
    assert_steps(
        &node,
        &[
            (
                &["generic_key=login remote_address=1"],
                0,
                "OK: ok 2/3 HOUR",
            ),
            (
                &["generic_key=login remote_address=1"],
                1,
                "OK: ok 1/3 HOUR",
            ),
            (
                &["generic_key=login remote_address=2"],
                0,
                "OK: ok 2/3 HOUR",
            ),
            (&["remote_address=1"], 4, "OK: ok 6/10 DAY"),
            (&["remote_address=10.0.0.1"], 9, "OK: ok unlimited"),
            (&["generic_key=other"], 0, "OK: ok"),
            // A descriptor without entries.
            (&["hits:1"], 0, "OK: ok"),
            (&["odd=1"], 0, "OK: ok 199/200 UNKNOWN"),
            (&["bot=1"], 0, "OVER: over 0/0 DAY"),
            // A shadow policy always allows.
            (&["trial=1"], 0, "OK: ok 0/1 HOUR"),
            (&["trial=1"], 0, "OK: ok 0/1 HOUR"),
            (&["trial=1"], 5, "OK: ok 0/1 HOUR"),
            // The cost exceeds the limit.
            (&["remote_address=1"], 11, "OVER: over 6/10 DAY"),
            (&["remote_address=1"], 6, "OK: ok 0/10 DAY"),
        ],
    )
    .await;
    assert_eq!(node.envoy.blocked_descriptors(), 1);
}

#[tokio::test]
async fn denied_descriptor_rolls_back_the_others() {
    let node = TestNode::start(LIMITS).await;
    let login = "generic_key=login remote_address=1";
    let address = "remote_address=1";
    assert_steps(
        &node,
        &[
            (&[login, address], 2, "OK: ok 1/3 HOUR, ok 8/10 DAY"),
            (&[login, address], 2, "OVER: over 1/3 HOUR, ok 8/10 DAY"),
            (&[address, login], 2, "OVER: ok 8/10 DAY, over 1/3 HOUR"),
            (&[address, "bot=1"], 2, "OVER: ok 8/10 DAY, over 0/0 DAY"),
            (
                &[address, "odd=1 hits:201"],
                2,
                "OVER: ok 8/10 DAY, over 0/200 UNKNOWN",
            ),
            // A repeated descriptor counts twice or not at all.
            (&[address, address], 4, "OK: ok 0/10 DAY, ok 0/10 DAY"),
            (&[login, login], 1, "OVER: over 1/3 HOUR, over 1/3 HOUR"),
            (&[login, login], 2, "OVER: over 1/3 HOUR, over 1/3 HOUR"),
            (&[login], 1, "OK: ok 0/3 HOUR"),
        ],
    )
    .await;
}

#[tokio::test]
async fn hits_come_from_the_descriptor_or_the_request_and_can_be_refunded() {
    let node = TestNode::start(LIMITS).await;
    assert_steps(
        &node,
        &[
            (&["remote_address=1 hits:3"], 7, "OK: ok 7/10 DAY"),
            (&["remote_address=1 hits:0"], 7, "OK: ok 7/10 DAY"),
            (&["remote_address=1"], 2, "OK: ok 5/10 DAY"),
            (&["remote_address=1 hits:4 refund"], 0, "OK: ok 9/10 DAY"),
            (&["remote_address=1 refund"], 0, "OK: ok 10/10 DAY"),
            // A refund never exceeds what was counted.
            (&["remote_address=1 hits:900 refund"], 0, "OK: ok 10/10 DAY"),
            (&["remote_address=1"], 10, "OK: ok 0/10 DAY"),
            // A denied request refunds nothing.
            (
                &["remote_address=1 hits:5 refund", "bot=1"],
                0,
                "OVER: ok, over 0/0 DAY",
            ),
        ],
    )
    .await;
}

#[tokio::test]
async fn descriptor_hits_are_charged_and_zero_hits_peek() {
    let node = TestNode::start(LIMITS).await;
    assert_steps(
        &node,
        &[
            (&["remote_address=1 hits:9"], 0, "OK: ok 1/10 DAY"),
            (&["remote_address=1 hits:0"], 0, "OK: ok 1/10 DAY"),
            (&["remote_address=1 hits:500"], 0, "OVER: over 0/10 DAY"),
            (&["remote_address=1 hits:0"], 0, "OVER: over 0/10 DAY"),
            (&["remote_address=2 hits:9"], 0, "OK: ok 1/10 DAY"),
            (&["remote_address=2 hits:2"], 0, "OVER: over 0/10 DAY"),
            // Descriptor hits stay counted even if the request is denied, and the other descriptors
            // are not counted.
            (
                &["remote_address=3 hits:4", "bot=1"],
                0,
                "OVER: ok 6/10 DAY, over 0/0 DAY",
            ),
            (
                &["remote_address=3", "remote_address=1 hits:0"],
                2,
                "OVER: ok 6/10 DAY, over 0/10 DAY",
            ),
            (&["remote_address=3"], 6, "OK: ok 0/10 DAY"),
            // A shadow policy always allows.
            (&["trial=1 hits:1"], 0, "OK: ok 0/1 HOUR"),
            (&["trial=1 hits:0"], 0, "OK: ok 0/1 HOUR"),
        ],
    )
    .await;
}

#[tokio::test]
async fn zero_hits_do_not_pass_for_a_key_whose_usage_could_not_be_counted() {
    let node = TestNode::start(LIMITS).await;
    assert_steps(
        &node,
        &[
            (&["bounded=1 hits:0"], 0, "OK: ok 10/10 DAY"),
            (&["bounded=1 hits:4"], 0, "OK: ok 6/10 DAY"),
            // The policy has reached `max_keys`.
            (&["bounded=2 hits:4"], 0, "OVER: over"),
            (&["bounded=2 hits:0"], 0, "OVER: over"),
            (&["bounded=1 hits:0"], 0, "OK: ok 6/10 DAY"),
        ],
    )
    .await;
}

#[tokio::test]
async fn hits_that_are_a_cost_join_the_atomic_check() {
    let node = TestNode::start(LIMITS).await;
    let login = "generic_key=login remote_address=1";
    assert_steps(
        &node,
        &[
            (
                &["weighted=a hits:6", login],
                0,
                "OK: ok 4/10 DAY, ok 2/3 HOUR",
            ),
            // A denial counts nothing, whichever descriptor causes it.
            (&["weighted=a hits:5", login], 0, "OVER: over 4/10 DAY, ok"),
            (&["weighted=a hits:500"], 0, "OVER: over 4/10 DAY"),
            (
                &["weighted=a hits:1", login],
                3,
                "OVER: ok 4/10 DAY, over 2/3 HOUR",
            ),
            (
                &["weighted=a hits:1", "bot=1"],
                0,
                "OVER: ok 4/10 DAY, over 0/0 DAY",
            ),
            (&["weighted=a hits:4"], 0, "OK: ok 0/10 DAY"),
            // Zero hits still ask whether any permit is left.
            (&["weighted=a hits:0"], 0, "OVER: over 0/10 DAY"),
            // The rule also speaks for a descriptor that has its own limit.
            (&["weighted=a hits:6 limit:5:3"], 0, "OVER: over 5/5 HOUR"),
        ],
    )
    .await;
}

#[tokio::test]
async fn limit_override_requires_inline_limits() {
    let node = TestNode::start(LIMITS).await;
    assert_steps(
        &node,
        &[
            (&["any=1 limit:2:2"], 0, "OK: ok 1/2 MINUTE"),
            (&["any=1 limit:2:2"], 0, "OK: ok 0/2 MINUTE"),
            (&["any=1 limit:2:2"], 0, "OVER: over 0/2 MINUTE"),
            (&["any=2 limit:2:2"], 0, "OK: ok 1/2 MINUTE"),
            (&["any=1 limit:5:5"], 0, "OK: ok 4/5 MONTH"),
            (&["any=1 limit:0:2"], 0, "OVER: over 0/0 DAY"),
            (&["any=1 limit:5:0"], 0, "OVER: over"),
            (&["any=1 limit:5:99"], 0, "OVER: over"),
        ],
    )
    .await;
    let node = TestNode::start(&LIMITS.replace("allow_inline_limits = true", "")).await;
    assert_steps(&node, &[(&["any=1 limit:2:2"], 0, "OVER: over")]).await;
    assert_eq!(node.envoy.failures.refusals(), 1);
}

#[tokio::test]
async fn changing_a_limit_override_keeps_the_usage_of_its_unit() {
    let node = TestNode::start(LIMITS).await;
    assert_steps(
        &node,
        &[
            (&["any=1 limit:3:3"], 3, "OK: ok 0/3 HOUR"),
            (&["any=1 limit:2:3"], 0, "OVER: over 0/2 HOUR"),
            (&["any=1 limit:4:3"], 0, "OK: ok 0/4 HOUR"),
            (&["any=1 limit:4:3"], 0, "OVER: over 0/4 HOUR"),
            // Limits of two units on one descriptor count each request once.
            (
                &["any=2 limit:5:2", "any=2 limit:9:3"],
                2,
                "OK: ok 3/5 MINUTE, ok 7/9 HOUR",
            ),
            (&["any=2 limit:100:2"], 0, "OK: ok 97/100 MINUTE"),
            (&["any=2 limit:9:3"], 0, "OK: ok 6/9 HOUR"),
        ],
    )
    .await;
}

#[tokio::test]
async fn long_keys_stay_distinct() {
    let node = TestNode::start(LIMITS).await;
    let long = format!("remote_address={}", "a".repeat(5000));
    let other = format!("{long}b");
    assert_steps(
        &node,
        &[
            (&[&long], 10, "OK: ok 0/10 DAY"),
            (&[&long], 1, "OVER: over 0/10 DAY"),
            (&[&other], 1, "OK: ok 9/10 DAY"),
            (&["remote_address="], 1, "OK: ok 9/10 DAY"),
        ],
    )
    .await;
}

#[tokio::test]
async fn headers_list_every_policy_and_describe_the_tightest_limit() {
    let node = TestNode::start(LIMITS).await;
    let headers_of = |response: &RateLimitResponse| -> Vec<(String, String)> {
        let headers = response.response_headers_to_add.iter();
        headers
            .map(|header| (header.key.clone(), header.value.clone()))
            .collect()
    };
    let descriptors = ["remote_address=1", "generic_key=login remote_address=1"];
    let response = call(&node, &descriptors, 3).await.unwrap();
    let headers = headers_of(&response);
    let policies = "\"address\";q=10;w=86400, \"login\";q=3;w=3600";
    assert_eq!(headers[0], ("ratelimit-policy".into(), policies.into()));
    let (address, login) = headers[1].1.split_once(", ").unwrap();
    assert!(address.starts_with("\"address\";r=7;t=8"), "{headers:?}");
    assert!(login.starts_with("\"login\";r=0;t=3"), "{headers:?}");
    assert_eq!(headers[2], ("x-ratelimit-limit".into(), "3".into()));
    assert_eq!(headers[3], ("x-ratelimit-remaining".into(), "0".into()));
    assert_eq!(headers.len(), 5);
    let over = headers_of(&call(&node, &descriptors, 3).await.unwrap());
    assert_eq!(over[5].0, "retry-after");
    assert!(
        (3000..=3700).contains(&over[5].1.parse::<u64>().unwrap()),
        "{over:?}"
    );
    // A cost above the limit does not get a reset time of zero.
    let above = headers_of(&call(&node, &["remote_address=3"], 11).await.unwrap());
    assert_eq!(above[3], ("x-ratelimit-remaining".into(), "10".into()));
    assert_eq!(above[4], ("x-ratelimit-reset".into(), "86400".into()));
    // A block hides the other descriptor's remaining permits.
    let blocked = headers_of(
        &call(&node, &["remote_address=2", "bot=1"], 0)
            .await
            .unwrap(),
    );
    assert!(blocked[0].1.ends_with(", \"blocked\";q=0"));
    assert_eq!(blocked[1].1, "\"blocked\";r=0;t=86400;a=0;w=86400");
    assert_eq!(blocked[3], ("x-ratelimit-remaining".into(), "0".into()));
    let none = call(&node, &["generic_key=other"], 0).await.unwrap();
    assert_eq!(headers_of(&none), []);
}

#[tokio::test]
async fn an_unmatched_descriptor_is_allowed_and_an_unknown_domain_is_refused() {
    let node = TestNode::start(LIMITS).await;
    let counts = &node.envoy;
    let counted = || (counts.unknown_domains(), counts.unmatched_descriptors());
    let two = ["remote_address=1", "generic_key=other"];
    for (domain, code, expected) in [
        ("edge", Code::Ok, (0, 1)),
        ("Edge", Code::OverLimit, (1, 1)),
        ("\u{0}é", Code::OverLimit, (2, 1)),
        ("edge", Code::Ok, (2, 2)),
    ] {
        let response = call_domain(domain, &node, &two, 0).await.unwrap();
        assert_eq!(response.overall_code(), code, "{domain}");
        assert_eq!(response.statuses.len(), 2, "{domain}");
        assert_eq!(counted(), expected, "{domain}");
    }
}

#[tokio::test]
async fn concurrent_requests_respect_the_smallest_limit_and_roll_back_fully() {
    let node = TestNode::start(LIMITS).await;
    let descriptors = [
        "remote_address=1",
        "odd=1",
        "generic_key=login remote_address=1",
    ];
    let calls = (0..40).map(|_| call(&node, &descriptors, 1));
    let responses = join_all(calls).await;
    let allowed = responses
        .iter()
        .filter(|response| response.as_ref().unwrap().overall_code() == Code::Ok);
    let allowed = u32::try_from(allowed.count()).unwrap();
    assert!(allowed <= 3, "{allowed}");
    let peek = ["remote_address=1 hits:0", "odd=1 hits:0"];
    let remaining: Vec<u32> = call(&node, &peek, 0)
        .await
        .unwrap()
        .statuses
        .iter()
        .map(|status| status.limit_remaining)
        .collect();
    assert_eq!(remaining, [10 - allowed, 200 - allowed]);
}

#[tokio::test]
async fn one_batch_of_descriptors_is_one_latency_sample() {
    let node = TestNode::start(LIMITS).await;
    let two = ["remote_address=1.2.3.4", "odd=1"];
    call(&node, &two, 1).await.unwrap();
    assert_eq!(node.latency_samples(), 1);
}

#[tokio::test]
async fn the_deciding_window_is_reported_among_limits_of_equal_size() {
    let policies = r#"
        [policy.api]
        limits = ["100/min", "100/hour"]
        [[envoy]]
        domain = "edge"
        [[envoy.rule]]
        match = [{ key = "user" }]
        policy = "api"
    "#;
    let node = TestNode::start(policies).await;
    let steps: [(&[&str], _, _); 2] = [
        (&["user=a"], 60, "OK: ok 40/100 HOUR"),
        (&["user=a"], 60, "OVER: over 40/100 HOUR"),
    ];
    assert_steps(&node, &steps).await;
}

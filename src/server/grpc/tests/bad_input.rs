//! What is refused, and does no harm.

use std::net::Ipv4Addr;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::Request;
use envoy_types::pb::envoy::service::ratelimit::v3::rate_limit_response::Code as Over;
use futures_util::{StreamExt as _, stream};
use tonic::codegen::Service as _;
use tonic::{Code, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::TestNode;
use crate::server::grpc::envoy::tests::ask_in;
use crate::server::grpc::routes::MAX_MESSAGE_BYTES;
use crate::server::http::RemoteAddress;
use crate::server::pieces::poll_once;

const LIMITS: &str = r#"
    [policy.all]
    limit = "600/hour"
    [[envoy]]
    domain = "edge"
    [[envoy.rule]]
    match = [{ key = "k" }]
    policy = "all"
    key = "one"
"#;

/// So many descriptors, which are counted together.
fn many(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("k={n}")).collect()
}

#[tokio::test]
async fn what_is_too_large_or_says_nothing_is_refused() {
    let bed = TestNode::start(LIMITS).await;
    let cases = [
        ("", many(1), Code::InvalidArgument),
        ("edge", Vec::new(), Code::InvalidArgument),
        ("edge", many(1025), Code::InvalidArgument),
        (
            "edge",
            vec![format!("k={}", "x".repeat(10 << 20))],
            Code::OutOfRange,
        ),
    ];
    for (domain, descriptors, expected) in cases {
        let refused = ask_in(domain, &bed, &descriptors, 0).await.unwrap_err();
        assert_eq!(refused.code(), expected, "{domain}: {refused}");
    }
    // Nothing of that has counted, and the connection is as good as new.
    let answer = ask_in("edge", &bed, &many(1), 0).await.unwrap();
    assert_eq!(answer.statuses[0].limit_remaining, 599);
}

#[tokio::test]
async fn no_web_page_asks_through_its_visitors_browser() {
    let bed = TestNode::start(LIMITS).await;
    let mut router = bed.router.clone();
    for (path, body) in [
        ("/v1/GetRateLimits", &b"{}"[..]),
        ("/pb.gubernator.V1/GetRateLimits", &[0; 5]),
        (
            "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit",
            &[0; 5],
        ),
    ] {
        for (header, expected) in [("origin", 403), ("referer", 200)] {
            let request = Request::post(path)
                .header("content-type", "text/plain")
                .header(header, "https://page.example");
            let request = request.body(Body::from(body)).unwrap();
            let response = router.call(request).await.unwrap();
            assert_eq!(response.status().as_u16(), expected, "{path} {header}");
        }
    }
}

#[tokio::test]
async fn a_message_that_does_not_end_is_given_up() {
    let bed = TestNode::start(LIMITS).await;
    let mut router = bed.router_with_timeout(Duration::from_millis(20));
    for (path, kind, status, code) in [
        (
            "/pb.gubernator.V1/GetRateLimits",
            "application/grpc",
            200,
            Some("4"),
        ),
        (
            "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit",
            "application/grpc",
            200,
            Some("4"),
        ),
        (
            "/grpc.health.v1.Health/Check",
            "application/grpc",
            200,
            Some("4"),
        ),
        ("/v1/GetRateLimits", "application/json", 408, None),
    ] {
        // It begins well, and no more comes.
        let begun = stream::iter([Ok::<_, Status>(vec![0, 0, 0, 0, 9, 10])]);
        let body = Body::from_stream(begun.chain(stream::pending()));
        let request = Request::post(path).header("content-type", kind);
        let response = router.call(request.body(body).unwrap()).await.unwrap();
        let told = response.headers().get("grpc-status");
        let told = told.map(|it| it.to_str().unwrap());
        assert_eq!((response.status().as_u16(), told), (status, code), "{path}");
    }
}

#[tokio::test]
async fn a_host_that_does_not_end_its_messages_keeps_nobody_else_out() {
    let bed = TestNode::start("").await;
    let remote = |host| RemoteAddress(Ipv4Addr::new(10, 0, 0, host).into());
    // As many as there is room for, each without its last five bytes.
    let mut begun = vec![0; MAX_MESSAGE_BYTES];
    let length = u32::try_from(MAX_MESSAGE_BYTES).unwrap();
    begun[1..5].copy_from_slice(&length.to_be_bytes());
    let begun = Bytes::from(begun);
    let mut router = bed.router.clone();
    let mut answers = Vec::new();
    for _ in 0..64 {
        let begun = stream::iter([Ok::<_, Status>(begun.clone())]);
        let body = Body::from_stream(begun.chain(stream::pending()));
        let request = Request::post("/pb.gubernator.V1/GetRateLimits")
            .header("content-type", "application/grpc")
            .extension(remote(1));
        let mut answer = Box::pin(router.call(request.body(body).unwrap()));
        drop(poll_once(answer.as_mut()).await);
        answers.push(answer);
    }
    let mut asked = tonic::Request::new(HealthCheckRequest::default());
    asked.extensions_mut().insert(remote(2));
    let mut another = HealthClient::new(bed.router.clone());
    another.check(asked).await.unwrap();
}

#[tokio::test]
async fn a_thousand_descriptors_count_all_or_none() {
    let bed = TestNode::start(LIMITS).await;
    let over = ask_in("edge", &bed, &many(1000), 0).await.unwrap();
    assert_eq!(over.overall_code(), Over::OverLimit);
    assert_eq!(over.statuses.len(), 1000);
    let all = ask_in("edge", &bed, &many(600), 0).await.unwrap();
    assert_eq!(all.overall_code(), Over::Ok);
    let over = ask_in("edge", &bed, &many(1), 0).await.unwrap();
    assert_eq!(over.overall_code(), Over::OverLimit);
}

#[tokio::test]
async fn rules_change_with_the_policy_set_and_a_rule_keeps_its_counts() {
    let bed = TestNode::start(LIMITS).await;
    let left = async |expected: Option<u32>| {
        let answer = ask_in("edge", &bed, &many(1), 0).await.unwrap();
        let status = &answer.statuses[0];
        let left = status
            .current_limit
            .as_ref()
            .map(|_| status.limit_remaining);
        assert_eq!(left, expected);
    };
    left(Some(599)).await;
    bed.set_limits("[policy.all]\nlimit = \"600/hour\"");
    left(None).await;
    bed.set_limits(LIMITS);
    left(Some(598)).await;
}

//! Tests of the Gubernator service over gRPC and JSON.

mod compatibility;

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use prost::Message;
use ratelimit_core::policy::{Limit, RawLimit};
use ratelimit_core::protocol::admin::{NodeState, RingNode, RingStatus};
use ratelimit_core::protocol::client::{CheckRequest, Namespace, PolicyKey, PolicyRef};
use ratelimit_core::protocol::error::WireError;
use ratelimit_engine::CheckMode;
use ratelimit_engine::clock::mono_now;
use tokio::sync::watch;
use tonic::client::Grpc;
use tonic::codegen::Service;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use super::messages::*;
use super::{GubernatorService, health_response, inline_limit};
use crate::auth::Authenticator;
use crate::grpc::tests::TestNode;
use crate::tests::fake_backend::FakeBackend;
use crate::{Server, ServerLimits};

const INLINE_LIMITS_ENABLED: &str = "allow_inline_limits = true\n[policy.own]\nlimit = \"1/hour\"";

const GLOBAL: i32 = 2;
const GREGORIAN: i32 = 4;
const RESET: i32 = 8;
const DRAIN: i32 = 32;
const HOUR_MS: i64 = 3_600_000;

fn request(key: &str, hits: i64, behavior: i32) -> RateLimitReq {
    RateLimitReq {
        name: "requests".into(),
        unique_key: key.into(),
        hits,
        limit: 10,
        duration: HOUR_MS,
        behavior,
        ..RateLimitReq::default()
    }
}

/// An item for a leaky bucket that regains one permit an hour.
fn leaky(hits: i64, behavior: i32, burst: i64) -> RateLimitReq {
    RateLimitReq {
        algorithm: LEAKY_BUCKET,
        duration: 10 * HOUR_MS,
        burst,
        ..request("k", hits, behavior)
    }
}

/// Calls a method over gRPC.
async fn call<Q, A>(node: &TestNode, path: &'static str, message: Q) -> Result<A, Status>
where
    Q: Message + 'static,
    A: Message + Default + 'static,
{
    let mut grpc = Grpc::new(node.channel());
    grpc.ready().await.unwrap();
    let path = PathAndQuery::from_static(path);
    let response = grpc.unary(Request::new(message), path, ProstCodec::default());
    response.await.map(tonic::Response::into_inner)
}

async fn get_rate_limits(
    node: &TestNode,
    requests: Vec<RateLimitReq>,
) -> Result<Vec<RateLimitResp>, Status> {
    let message = GetRateLimitsReq { requests };
    let response = call(node, "/pb.gubernator.V1/GetRateLimits", message).await;
    response.map(|response: GetRateLimitsResp| response.responses)
}

/// Returns `UNDER` or `OVER` and the remaining permits, or the error.
fn summarize(response: &RateLimitResp) -> String {
    if !response.error.is_empty() {
        assert_eq!(response.status(), LimitStatus::OverLimit, "{response:?}");
        return response.error.clone();
    }
    let status = match response.status() {
        LimitStatus::UnderLimit => "UNDER",
        LimitStatus::OverLimit => "OVER",
    };
    format!("{status} {}", response.remaining)
}

#[tokio::test]
async fn hits_are_consumed_peeked_refunded_reset_and_drained() {
    let node = TestNode::start(INLINE_LIMITS_ENABLED).await;
    let steps = [
        ("k", 0, 0, "UNDER 10"),
        ("k", 1, 0, "UNDER 9"),
        ("k", 0, 0, "UNDER 9"),
        ("k", 9, 0, "UNDER 0"),
        ("k", 1, 0, "OVER 0"),
        ("k", 0, 0, "OVER 0"),
        ("k", -4, 0, "UNDER 4"),
        ("k", 5, 0, "OVER 4"),
        ("k", 100, 0, "OVER 4"),
        ("k", -100, 0, "UNDER 10"),
        ("k", 3, 0, "UNDER 7"),
        ("k", 3, RESET, "UNDER 10"),
        ("k", 1, 0, "UNDER 9"),
        ("k", 10, DRAIN, "OVER 0"),
        ("k", 0, 0, "OVER 0"),
        // The cost exceeds the limit.
        ("j", 1, DRAIN, "UNDER 9"),
        ("j", 100, DRAIN, "OVER 0"),
        ("j", 1, 0, "OVER 0"),
    ];
    for (n, (key, hits, behavior, expected)) in steps.into_iter().enumerate() {
        let responses = get_rate_limits(&node, vec![request(key, hits, behavior)])
            .await
            .unwrap();
        assert_eq!(summarize(&responses[0]), expected, "step {n}");
    }
    // The same steps as items of one request.
    let all = steps
        .iter()
        .map(|(key, hits, behavior, _)| request(&format!("{key}2"), *hits, *behavior));
    let responses = get_rate_limits(&node, all.collect()).await.unwrap();
    let responses: Vec<String> = responses.iter().map(summarize).collect();
    assert_eq!(responses, steps.map(|(.., expected)| expected));
}

#[test]
fn algorithm_and_behavior_select_the_type_of_limit() {
    for (algorithm, behavior, duration, burst, expected) in [
        (TOKEN_BUCKET, 0, 1000, 20, "10/s"),
        (TOKEN_BUCKET, 0, 4, 0, "10/4ms"),
        (TOKEN_BUCKET, GREGORIAN, 0, 0, "10/calendar-minute"),
        (TOKEN_BUCKET, GREGORIAN, 1, 0, "10/calendar-hour"),
        (TOKEN_BUCKET, GREGORIAN, 2, 0, "10/calendar-day"),
        (TOKEN_BUCKET, GREGORIAN, 3, 0, "10/calendar-week"),
        (TOKEN_BUCKET, GREGORIAN, 4, 0, "10/calendar-month"),
        (TOKEN_BUCKET, GREGORIAN, 5, 0, "10/calendar-year"),
        (LEAKY_BUCKET, 0, 1000, 0, "10/s burst 10"),
        (LEAKY_BUCKET, 0, 1000, 20, "10/s burst 20"),
        (LEAKY_BUCKET, GREGORIAN, 0, 0, "10/min burst 10"),
        (LEAKY_BUCKET, GREGORIAN, 4, 3, "10/31day burst 3"),
    ] {
        let request = RateLimitReq {
            duration,
            algorithm,
            burst,
            ..request("k", 1, behavior)
        };
        let limit = Limit::try_from(inline_limit(&request)).unwrap();
        assert_eq!(limit.to_string(), expected);
    }
}

#[tokio::test]
async fn leaky_bucket_holds_its_burst_but_reports_its_limit() {
    let node = TestNode::start(INLINE_LIMITS_ENABLED).await;
    for (hits, behavior, expected, reset_hours) in [
        (1, 0, "UNDER 14", -4),
        (12, 0, "UNDER 2", 8),
        (3, 0, "OVER 2", 8),
        (16, 0, "OVER 2", 8),
        (3, DRAIN, "OVER 0", 10),
        (0, 0, "UNDER 0", 10),
        (-4, 0, "UNDER 4", 6),
        (-100, 0, "UNDER 15", -5),
        (15, 0, "UNDER 0", 10),
        (5, RESET, "UNDER 10", 0),
        (0, RESET, "UNDER 15", -5),
    ] {
        let item = RateLimitReq {
            created_at: Some(100 * HOUR_MS),
            ..leaky(hits, behavior, 15)
        };
        let response = get_rate_limits(&node, vec![item]).await.unwrap().remove(0);
        assert_eq!(
            (summarize(&response), response.limit, response.reset_time),
            (expected.to_owned(), 10, (100 + reset_hours) * HOUR_MS),
            "{hits} hits"
        );
    }
}

#[tokio::test]
async fn gregorian_duration_of_zero_is_counted() {
    let node = TestNode::start(INLINE_LIMITS_ENABLED).await;
    let item = RateLimitReq {
        duration: 0,
        ..request("k", 6, GREGORIAN)
    };
    // A minute may end between two of the items, but not twice.
    let responses = get_rate_limits(&node, vec![item; 3]).await.unwrap();
    let responses: Vec<String> = responses.iter().map(summarize).collect();
    assert_eq!(responses[0], "UNDER 4");
    assert!(responses.iter().any(|it| it == "OVER 4"), "{responses:?}");
}

#[tokio::test]
async fn the_addresses_of_an_ipv6_network_are_one_key() {
    let node = TestNode::start(INLINE_LIMITS_ENABLED).await;
    let keys = ["2001:db8::1", "2001:db8::2", "2001:db8::3", "2001:db8:1::1"];
    let responses = get_rate_limits(&node, keys.map(|key| request(key, 4, 0)).into()).await;
    let responses: Vec<String> = responses.unwrap().iter().map(summarize).collect();
    assert_eq!(responses, ["UNDER 6", "UNDER 2", "OVER 2", "UNDER 6"]);
}

#[tokio::test]
async fn invalid_items_do_not_affect_the_others() {
    let node = TestNode::start(INLINE_LIMITS_ENABLED).await;
    let base = || request("k", 1, 0);
    let cases = [
        (
            RateLimitReq {
                unique_key: Vec::new(),
                ..base()
            },
            "field 'unique_key' cannot be empty",
        ),
        (
            RateLimitReq {
                name: Vec::new(),
                ..base()
            },
            "field 'namespace' cannot be empty",
        ),
        (
            RateLimitReq {
                duration: 0,
                ..base()
            },
            "UNDER 9",
        ),
        (RateLimitReq { limit: 0, ..base() }, "OVER 0"),
        (
            RateLimitReq {
                limit: -5,
                duration: i64::MIN,
                hits: i64::MAX,
                ..base()
            },
            "OVER 0",
        ),
        (
            RateLimitReq {
                hits: i64::MIN,
                ..base()
            },
            "UNDER 10",
        ),
        (
            RateLimitReq {
                name: "not a policy name/…".into(),
                ..base()
            },
            "UNDER 9",
        ),
        (
            RateLimitReq {
                unique_key: vec![0xff; 4000],
                ..base()
            },
            "UNDER 9",
        ),
    ];
    let requests = cases.iter().map(|(request, _)| request.clone()).collect();
    let responses = get_rate_limits(&node, requests).await.unwrap();
    for (response, (request, expected)) in responses.iter().zip(&cases) {
        assert_eq!(summarize(response), *expected, "{request:?}");
    }
}

#[tokio::test]
async fn unsupported_features_are_reported_per_item() {
    let node = TestNode::start(INLINE_LIMITS_ENABLED).await;
    let base = || request("k", 1, 0);
    for (request, expected) in [
        (request("k", 1, 16), "MULTI_REGION is not supported"),
        (request("k", 1, GREGORIAN), "duration must be 0 (minute)"),
        (
            RateLimitReq {
                algorithm: 2,
                ..base()
            },
            "unknown algorithm",
        ),
        (leaky(1, 0, -1), "burst cannot be negative"),
        (leaky(1, 0, i64::MAX), "366 days to refill"),
        (
            RateLimitReq {
                duration: i64::MAX,
                ..base()
            },
            "366 days",
        ),
    ] {
        let responses = get_rate_limits(&node, vec![request]).await.unwrap();
        let error = summarize(&responses[0]);
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn global_items_are_decided_exactly() {
    let node = TestNode::start(INLINE_LIMITS_ENABLED).await;
    for (key, behavior) in [("a", GLOBAL), ("b", GLOBAL | DRAIN)] {
        for expected in ["UNDER 0", "OVER 0"] {
            let item = RateLimitReq {
                limit: 1,
                ..request(key, 1, behavior)
            };
            let responses = get_rate_limits(&node, vec![item]).await.unwrap();
            assert_eq!(summarize(&responses[0]), expected);
        }
    }
}

#[tokio::test]
async fn resets_and_refunds_reach_neither_other_frontends_nor_configured_policies() {
    let node = TestNode::start(INLINE_LIMITS_ENABLED).await;
    let inline = |namespace, name| PolicyRef::Inline {
        namespace,
        name,
        limits: vec![RawLimit::window(1, 3_600_000)],
    };
    let victims = [
        PolicyRef::Named("own"),
        inline(Namespace::Redis, "throttle"),
        inline(Namespace::Envoy, "hour"),
        inline(Namespace::Native, "signup"),
    ]
    .map(|policy| CheckRequest {
        target: PolicyKey { policy, key: "k" },
        cost: 1,
    });
    let allowed = async || {
        let timeout = Duration::from_secs(30);
        let results = node
            .dispatcher()
            .decide(&victims, CheckMode::Consume, timeout);
        let results = results.await.into_iter();
        results
            .filter(|result| result.as_ref().unwrap().allowed)
            .count()
    };
    assert_eq!(allowed().await, victims.len());
    for name in [
        "own",
        "throttle",
        "throttle:0:1:3600",
        "redis/throttle",
        "hour",
        "signup",
    ] {
        let items = [(1, RESET), (-1, 0)].map(|(hits, behavior)| RateLimitReq {
            name: name.into(),
            ..request("k", hits, behavior)
        });
        let responses = get_rate_limits(&node, items.into()).await.unwrap();
        assert!(responses.iter().all(|item| summarize(item) == "UNDER 10"));
    }
    assert_eq!(allowed().await, 0);
}

#[tokio::test]
async fn thousands_of_durations_do_not_keep_others_from_using_a_new_one() {
    let node = TestNode::start(INLINE_LIMITS_ENABLED).await;
    let item = |key: &str, duration| RateLimitReq {
        duration,
        limit: 1,
        ..request(key, 1, 0)
    };
    for first in (0..4500).step_by(500) {
        let items = (first..first + 500).map(|n| item(&format!("k{n}"), 365 * 24 * HOUR_MS - n));
        get_rate_limits(&node, items.collect()).await.unwrap();
    }
    let responses = get_rate_limits(&node, vec![item("other", 123_456); 2]).await;
    let summaries: Vec<_> = responses.unwrap().iter().map(summarize).collect();
    assert_eq!(summaries, ["UNDER 0", "OVER 0"]);
}

#[tokio::test]
async fn request_has_at_most_a_thousand_items() {
    let node = TestNode::start(INLINE_LIMITS_ENABLED).await;
    let many = |count: usize| (0..count).map(|_| request("many", 1, 0)).collect();
    let refused = get_rate_limits(&node, many(1001)).await.unwrap_err();
    assert_eq!(refused.code(), Code::OutOfRange);
    assert_eq!(
        refused.message(),
        "Requests.RateLimits list too large; max size is '1000'"
    );
    let responses = get_rate_limits(&node, many(1000)).await.unwrap();
    let under = responses
        .iter()
        .filter(|item| item.status() == LimitStatus::UnderLimit);
    assert_eq!(under.count(), 10);
    assert_eq!(node.latency_samples(), [0, 1]);
    assert_eq!(get_rate_limits(&node, Vec::new()).await.unwrap(), []);
}

/// Sends items with these names and hits to a fake backend, with a 3 s timeout.
async fn call_fake_backend(items: &[(&str, i64)]) -> Vec<RateLimitResp> {
    let server = Server::new(
        Arc::new(FakeBackend::default()),
        ServerLimits::default(),
        mono_now,
    );
    let ready = watch::Sender::new(Some(true));
    let service = GubernatorService::new(
        server.dispatcher().clone(),
        ready.subscribe(),
        || 0,
        Arc::default(),
    );
    let requests = items.iter().map(|(name, hits)| RateLimitReq {
        name: (*name).into(),
        ..request("k", *hits, 0)
    });
    let requests: Vec<_> = requests.collect();
    let caller = Authenticator::default().authenticate(None).unwrap();
    let responses = service.get_rate_limits(&caller, None, &requests, Duration::from_secs(3));
    responses.await.unwrap()
}

#[tokio::test]
async fn refund_or_denial_is_reported_even_if_the_following_peek_fails() {
    let responses = call_fake_backend(&[("other", -1), ("above", 1)]).await;
    let actual = responses
        .iter()
        .map(|item| (summarize(item), item.reset_time));
    let expected = ["UNDER 0", "OVER 0"].map(|summary| (summary.to_owned(), HOUR_MS));
    assert!(actual.eq(expected), "{responses:?}");
}

#[tokio::test]
async fn an_outage_is_over_the_limit_and_marked_with_an_error() {
    let responses = call_fake_backend(&[("degraded", 1), ("lost", 1)]).await;
    for (response, error) in responses.iter().zip(["counts are unavailable", "was lost"]) {
        assert_eq!(response.status, LimitStatus::OverLimit as i32);
        assert!(response.error.contains(error), "{response:?}");
    }
}

#[tokio::test]
async fn unresponsive_owner_does_not_fail_other_items() {
    // Both batches wait for the owner. The other items fail with a different error.
    let responses =
        call_fake_backend(&[("deferred", 1), ("other", 1), ("deferred", 0), ("other", 0)]).await;
    let unavailable = WireError::Unavailable.to_string();
    let is_unavailable = responses.iter().map(|item| item.error == unavailable);
    assert_eq!(
        is_unavailable.collect::<Vec<_>>(),
        [true, false, true, false]
    );
}

#[tokio::test]
async fn error_names_the_setting_if_inline_limits_are_disabled() {
    let node = TestNode::start("").await;
    for hits in [-1, 0, 1] {
        let responses = get_rate_limits(&node, vec![request("k", hits, 0)])
            .await
            .unwrap();
        assert!(
            responses[0].error.contains("allow_inline_limits"),
            "{}",
            responses[0].error
        );
    }
}

/// Calls the JSON gateway, and returns the status and the body.
async fn http(node: &TestNode, method: &str, path: &str, body: &str) -> (u16, String) {
    let request = http::Request::builder().method(method).uri(path);
    let request = request.body(Body::from(body.to_owned())).unwrap();
    let response = node.router.clone().call(request).await.unwrap();
    let status = response.status().as_u16();
    let bytes = to_bytes(response.into_body(), 1 << 20).await.unwrap();
    (status, String::from_utf8(bytes.to_vec()).unwrap())
}

#[tokio::test]
async fn json_matches_gubernators_gateway() {
    let node = TestNode::start(INLINE_LIMITS_ENABLED).await;
    let cases = [
        (
            r#"{"requests":[{"name":"r","unique_key":"k","hits":"1","limit":10,"duration":"60000"}]}"#,
            "\"status\":\"UNDER_LIMIT\",\"limit\":\"10\",\"remaining\":\"9\"",
        ),
        (
            r#"{"requests":[{"name":"r","uniqueKey":"k","hits":10,"limit":"10","duration":60000,
                "algorithm":"LEAKY_BUCKET","behavior":"DRAIN_OVER_LIMIT","burst":"3"}]}"#,
            "\"status\":\"OVER_LIMIT\",\"limit\":\"10\",\"remaining\":\"0\"",
        ),
        (
            r#"{"requests":[{"name":"r","unique_key":"k","hits":null,"limit":10,"duration":60000,
                "behavior":8,"createdAt":"5"}]}"#,
            "\"remaining\":\"10\",\"reset_time\":\"0\",\"error\":\"\",\"metadata\":{}",
        ),
        (
            r#"{"requests":[{"name":"r","unique_key":"z","hits":1,"limit":1,"duration":-1}]}"#,
            "\"reset_time\":\"1700000000000\"",
        ),
        (
            r#"{"requests":[{"name":"r"}]}"#,
            "field 'unique_key' cannot be empty",
        ),
        (
            r#"{"requests":[{"name":"r","unique_key":"\ud800","hits":1,"limit":7,"duration":60000}]}"#,
            "\"remaining\":\"6\"",
        ),
        ("{}", "{\"responses\":[]}"),
    ];
    for (body, expected) in cases {
        let (status, response) = http(&node, "POST", "/v1/GetRateLimits", body).await;
        assert_eq!(status, 200, "{body}: {response}");
        assert!(response.contains(expected), "{body}: {response}");
    }
    for body in [
        "",
        "[]",
        "{\"requests\":[[\"name\",\"key\",1,1,1000]]}",
        "{\"requests\":[{\"hits\":1.5}]}",
        "{\"requests\":[{\"hits\":\"a\"}]}",
        "{\"requests\":[{\"behavior\":\"GLOBEL\"}]}",
        &"[".repeat(1000),
    ] {
        let (status, response) = http(&node, "POST", "/v1/GetRateLimits", body).await;
        assert_eq!(status, 400, "{body}: {response}");
        assert!(
            response.starts_with("{\"code\":3,\"message\":"),
            "{response}"
        );
    }
    let large = "x".repeat(2 << 20);
    let (_, refused) = http(&node, "POST", "/v1/GetRateLimits", &large).await;
    assert!(refused.contains("OVER_LIMIT"), "{refused}");
    assert_eq!(http(&node, "GET", "/v1/GetRateLimits", "").await.0, 405);
}

#[tokio::test]
async fn health_follows_readiness() {
    let node = TestNode::start("").await;
    let (status, response) = http(&node, "GET", "/v1/HealthCheck", "").await;
    assert_eq!(status, 200);
    let response: serde_json::Value = serde_json::from_str(&response).unwrap();
    let address = response["advertise_address"].as_str().unwrap();
    assert!(address.starts_with("127.0.0.1:"), "{response}");
    let expected = serde_json::json!({
        "status": "healthy",
        "message": "",
        "peer_count": 1,
        "advertise_address": address,
        "local_peers": [{"grpc_address": address, "data_center": ""}],
        "region_peers": [],
    });
    assert_eq!(response, expected);
    node.ready.send_replace(Some(false));
    let health_check = |path| call::<_, HealthCheckResp>(&node, path, HealthCheckReq {});
    let response = health_check("/pb.gubernator.V1/HealthCheck").await.unwrap();
    assert_eq!(response.status, "unhealthy");
    let refused = health_check("/pb.gubernator.V1/Other").await.unwrap_err();
    assert_eq!(refused.code(), Code::Unimplemented);
}

#[test]
fn health_lists_current_members_and_names_the_unreachable() {
    use NodeState::{Alive, Down, Left, Removed, Suspect};
    let states = [Down, Alive, Left, Suspect, Removed, Down];
    let nodes = (0..).zip(states).map(|(node, state)| RingNode {
        node,
        state,
        address: format!("n{node}"),
        ..RingNode::default()
    });
    let ring = RingStatus {
        node: 1,
        nodes: nodes.collect(),
        ..RingStatus::default()
    };
    let health = health_response(true, &ring);
    assert_eq!(health.status, "unhealthy");
    assert_eq!(
        health.message,
        "peer n0 is unreachable|peer n5 is unreachable"
    );
    assert_eq!((health.peer_count, &*health.advertise_address), (4, "n1"));
    let peers = health.local_peers.iter().map(|peer| &peer.grpc_address);
    assert!(peers.eq(["n0", "n1", "n3", "n5"]), "{health:?}");
}

#[test]
fn protobuf_encoding_matches_gubernator() {
    let request = RateLimitReq {
        name: "n".into(),
        unique_key: "k".into(),
        hits: 1,
        limit: 2,
        duration: 3,
        algorithm: 1,
        behavior: 32,
        burst: 5,
        created_at: Some(4),
    };
    let expected = [
        10, 1, b'n', 18, 1, b'k', 24, 1, 32, 2, 40, 3, 48, 1, 56, 32, 64, 5, 80, 4,
    ];
    assert_eq!(request.encode_to_vec(), expected);
    let response = RateLimitResp {
        status: 1,
        limit: 2,
        remaining: 3,
        reset_time: 4,
        error: "e".into(),
    };
    assert_eq!(
        response.encode_to_vec(),
        [8, 1, 16, 2, 24, 3, 32, 4, 42, 1, b'e']
    );
}

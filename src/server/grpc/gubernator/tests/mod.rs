//! What Gubernator's clients are answered, over gRPC and as JSON.

mod cases;

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use prost::Message;
use tokio::sync::watch;
use tonic::client::Grpc;
use tonic::codegen::Service;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use super::GubernatorService;
use super::messages::*;
use crate::engine::clock::mono_now;
use crate::protocol::error::WireError;
use crate::server::grpc::tests::TestNode;
use crate::server::{Dispatcher, FakeBackend, Server, ServerLimits};

const ON: &str = "allow_request_limits = true\n[policy.own]\nlimit = \"1/s\"";

const RESET: i32 = 8;
const DRAIN: i32 = 32;
const HOUR_MS: i64 = 3_600_000;

fn request(key: &str, hits: i64, behavior: i32) -> RateLimitReq {
    RateLimitReq {
        name: "requests".to_owned(),
        unique_key: key.to_owned(),
        hits,
        limit: 10,
        duration: HOUR_MS,
        behavior,
        ..RateLimitReq::default()
    }
}

/// Calls a method over gRPC.
async fn call<Q, A>(bed: &TestNode, path: &'static str, message: Q) -> Result<A, Status>
where
    Q: Message + 'static,
    A: Message + Default + 'static,
{
    let mut grpc = Grpc::new(bed.channel());
    grpc.ready().await.unwrap();
    let path = PathAndQuery::from_static(path);
    let answer = grpc.unary(Request::new(message), path, ProstCodec::default());
    answer.await.map(tonic::Response::into_inner)
}

async fn ask(bed: &TestNode, requests: Vec<RateLimitReq>) -> Result<Vec<RateLimitResp>, Status> {
    let message = GetRateLimitsReq { requests };
    let answer = call(bed, "/pb.gubernator.V1/GetRateLimits", message).await;
    answer.map(|answer: GetRateLimitsResp| answer.responses)
}

/// `UNDER` or `OVER` and what is left, or the error.
fn short(answer: &RateLimitResp) -> String {
    if !answer.error.is_empty() {
        return answer.error.clone();
    }
    let status = match answer.status() {
        LimitStatus::UnderLimit => "UNDER",
        LimitStatus::OverLimit => "OVER",
    };
    format!("{status} {}", answer.remaining)
}

#[tokio::test]
async fn hits_are_counted_looked_at_given_back_reset_and_drained() {
    let bed = TestNode::start(ON).await;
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
        // Above the limit.
        ("j", 1, DRAIN, "UNDER 9"),
        ("j", 100, DRAIN, "OVER 0"),
        ("j", 1, 0, "OVER 0"),
    ];
    for (n, (key, hits, behavior, expected)) in steps.into_iter().enumerate() {
        let answers = ask(&bed, vec![request(key, hits, behavior)]).await.unwrap();
        assert_eq!(short(&answers[0]), expected, "step {n}");
    }
    // The same in one request, in their order.
    let all = steps
        .iter()
        .map(|(key, hits, behavior, _)| request(&format!("{key}2"), *hits, *behavior));
    let answers = ask(&bed, all.collect()).await.unwrap();
    let answers: Vec<String> = answers.iter().map(short).collect();
    assert_eq!(answers, steps.map(|it| it.3));
}

#[tokio::test]
async fn items_that_cannot_be_answered_say_why_and_do_not_stop_the_others() {
    let bed = TestNode::start(ON).await;
    let base = || request("k", 1, 0);
    let cases = [
        (
            RateLimitReq {
                unique_key: String::new(),
                ..base()
            },
            "field 'unique_key' cannot be empty",
        ),
        (
            RateLimitReq {
                name: String::new(),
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
                name: "no policy's name/…".into(),
                ..base()
            },
            "UNDER 9",
        ),
        (
            RateLimitReq {
                unique_key: "k".repeat(4000),
                ..base()
            },
            "UNDER 9",
        ),
    ];
    let requests = cases.iter().map(|(request, _)| request.clone()).collect();
    let answers = ask(&bed, requests).await.unwrap();
    for (answer, (request, expected)) in answers.iter().zip(&cases) {
        assert_eq!(short(answer), *expected, "{request:?}");
    }
}

#[tokio::test]
async fn what_is_not_carried_over_is_said_in_the_item() {
    let bed = TestNode::start(ON).await;
    let base = || request("k", 1, 0);
    for (request, part) in [
        (request("k", 1, 2), "GLOBAL is not supported"),
        (request("k", 1, 16), "MULTI_REGION is not supported"),
        (request("k", 1, 4), "DURATION_IS_GREGORIAN is not supported"),
        (
            RateLimitReq {
                name: "own".into(),
                ..base()
            },
            "a configured policy has this name",
        ),
        (
            RateLimitReq {
                duration: i64::MAX,
                ..base()
            },
            "366 days",
        ),
    ] {
        let answers = ask(&bed, vec![request]).await.unwrap();
        assert!(answers[0].error.contains(part), "{}", answers[0].error);
    }
}

#[tokio::test]
async fn a_thousand_items_are_answered_and_no_more() {
    let bed = TestNode::start(ON).await;
    let many = |count: usize| (0..count).map(|_| request("many", 1, 0)).collect();
    let refused = ask(&bed, many(1001)).await.unwrap_err();
    assert_eq!(refused.code(), Code::OutOfRange);
    assert_eq!(
        refused.message(),
        "Requests.RateLimits list too large; max size is '1000'"
    );
    let answers = ask(&bed, many(1000)).await.unwrap();
    let under = answers
        .iter()
        .filter(|it| it.status() == LimitStatus::UnderLimit);
    assert_eq!(under.count(), 10);
    assert_eq!(bed.latency_samples(), [0, 1]);
    assert_eq!(ask(&bed, Vec::new()).await.unwrap(), []);
}

/// What is answered, within 3 s, to items with these names and hits in front of a toy.
async fn ask_toy(items: &[(&str, i64)]) -> Vec<RateLimitResp> {
    let server = Server::new(
        Arc::new(FakeBackend::default()),
        ServerLimits::default(),
        mono_now,
    );
    let ready = watch::Sender::new(Some(true));
    let edge = GubernatorService::new(Dispatcher::new(server), ready.subscribe(), || 0);
    let requests = items.iter().map(|(name, hits)| RateLimitReq {
        name: (*name).to_owned(),
        ..request("k", *hits, 0)
    });
    let requests: Vec<_> = requests.collect();
    let answers = edge.get_rate_limits(&requests, Duration::from_secs(3));
    answers.await.unwrap()
}

#[tokio::test]
async fn what_is_done_or_denied_is_no_error_if_what_is_left_cannot_be_looked_at() {
    let answers = ask_toy(&[("other", -1), ("above", 1)]).await;
    let told = answers.iter().map(|it| (short(it), it.reset_time));
    let expected = ["UNDER 0", "OVER 0"].map(|it| (it.to_owned(), HOUR_MS));
    assert!(told.eq(expected), "{answers:?}");
}

#[tokio::test]
async fn a_silent_owner_costs_no_other_item_its_answer() {
    // Two batches, and both wait for the owner; the others are refused, which is an answer too.
    let answers = ask_toy(&[("late", 1), ("other", 1), ("late", 0), ("other", 0)]).await;
    let silent = WireError::Unavailable.to_string();
    let is_silent = answers.iter().map(|it| it.error == silent);
    assert_eq!(is_silent.collect::<Vec<_>>(), [true, false, true, false]);
}

#[tokio::test]
async fn without_request_limits_the_setting_is_named() {
    let bed = TestNode::start("").await;
    for hits in [-1, 0, 1] {
        let answers = ask(&bed, vec![request("k", hits, 0)]).await.unwrap();
        assert!(
            answers[0].error.contains("allow_request_limits"),
            "{}",
            answers[0].error
        );
    }
}

/// Asks over HTTP; the status and the body.
async fn http(bed: &TestNode, method: &str, path: &str, body: &str) -> (u16, String) {
    let request = http::Request::builder().method(method).uri(path);
    let request = request.body(Body::from(body.to_owned())).unwrap();
    let response = bed.router.clone().call(request).await.unwrap();
    let status = response.status().as_u16();
    let bytes = to_bytes(response.into_body(), 1 << 20).await.unwrap();
    (status, String::from_utf8(bytes.to_vec()).unwrap())
}

#[tokio::test]
async fn json_is_read_and_written_as_the_gateway_does() {
    let bed = TestNode::start(ON).await;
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
        ("{}", "{\"responses\":[]}"),
    ];
    for (body, part) in cases {
        let (status, answer) = http(&bed, "POST", "/v1/GetRateLimits", body).await;
        assert_eq!(status, 200, "{body}: {answer}");
        assert!(answer.contains(part), "{body}: {answer}");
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
        let (status, answer) = http(&bed, "POST", "/v1/GetRateLimits", body).await;
        assert_eq!(status, 400, "{body}: {answer}");
        assert!(answer.starts_with("{\"code\":3,\"message\":"), "{answer}");
    }
    let large = "x".repeat(2 << 20);
    assert_eq!(http(&bed, "POST", "/v1/GetRateLimits", &large).await.0, 413);
    assert_eq!(http(&bed, "GET", "/v1/GetRateLimits", "").await.0, 405);
}

#[tokio::test]
async fn health_follows_the_node() {
    let bed = TestNode::start("").await;
    let (status, answer) = http(&bed, "GET", "/v1/HealthCheck", "").await;
    assert_eq!(status, 200);
    assert!(
        answer.starts_with("{\"status\":\"healthy\",\"message\":\"\",\"peer_count\":1"),
        "{answer}"
    );
    bed.ready.send_replace(Some(false));
    let ask = |path| call::<_, HealthCheckResp>(&bed, path, HealthCheckReq {});
    let answer = ask("/pb.gubernator.V1/HealthCheck").await.unwrap();
    assert_eq!(answer.status, "unhealthy");
    let refused = ask("/pb.gubernator.V1/Other").await.unwrap_err();
    assert_eq!(refused.code(), Code::Unimplemented);
}

#[test]
fn the_bytes_of_messages_are_those_of_gubernator() {
    let request = RateLimitReq {
        name: "n".into(),
        unique_key: "k".into(),
        hits: 1,
        limit: 2,
        duration: 3,
        algorithm: 1,
        behavior: 32,
        created_at: Some(4),
    };
    let expected = [
        10, 1, b'n', 18, 1, b'k', 24, 1, 32, 2, 40, 3, 48, 1, 56, 32, 80, 4,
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

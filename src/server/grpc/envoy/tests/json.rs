//! `POST /json` and `GET /healthcheck`.

use axum::body::{Body, to_bytes};
use http::Request;
use serde_json::{Value, json};
use tonic::codegen::Service as _;

use super::LIMITS;
use crate::grpc::ReadyState;
use crate::grpc::call::MAX_MESSAGE_BYTES;
use crate::grpc::tests::TestNode;

async fn send(node: &TestNode, request: Request<Body>) -> (u16, String) {
    let response = node.router.clone().call(request).await.unwrap();
    let status = response.status().as_u16();
    let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    (status, String::from_utf8(body.to_vec()).unwrap())
}

async fn post(node: &TestNode, body: &str) -> (u16, Value) {
    let request = Request::post("/json").body(Body::from(body.to_owned()));
    let (status, body) = send(node, request.unwrap()).await;
    (status, serde_json::from_str(&body).unwrap())
}

/// Builds a request for one address, with further fields in its descriptor and at its top level.
fn body(in_descriptor: &str, in_request: &str) -> String {
    let entries = r#""entries": [{"key": "remote_address", "value": "1"}]"#;
    format!(r#"{{"domain": "edge", "descriptors": [{{{entries}{in_descriptor}}}]{in_request}}}"#)
}

#[tokio::test]
async fn requests_and_responses_follow_the_protobuf_json_mapping() {
    let node = TestNode::start(LIMITS).await;
    for (in_descriptor, in_request, remaining) in [
        ("", "", 9),
        ("", r#", "hits_addend": 2"#, 7),
        (r#", "limit": null"#, r#", "hitsAddend": "2""#, 5),
        (r#", "hitsAddend": "3""#, "", 2),
        (r#", "hits_addend": 4, "isNegativeHits": true"#, "", 6),
        (
            r#", "limit": {"requestsPerUnit": 3, "unit": "HOUR"}"#,
            "",
            2,
        ),
        (r#", "limit": {"requests_per_unit": 3, "unit": 3}"#, "", 1),
    ] {
        let (status, response) = post(&node, &body(in_descriptor, in_request)).await;
        assert_eq!((status, &response["overallCode"]), (200, &json!("OK")));
        assert_eq!(response["statuses"][0]["limitRemaining"], remaining);
    }
    assert_eq!(post(&node, &body("", r#", "hitsAddend": 6"#)).await.0, 200);

    let (status, mut denied) = post(&node, &body("", "")).await;
    assert_eq!(status, 429);
    assert_eq!(denied["overallCode"], "OVER_LIMIT");
    let headers = denied["responseHeadersToAdd"].as_array().unwrap();
    assert!(headers.contains(&json!({"key": "x-ratelimit-limit", "value": "10"})));
    let descriptor = denied["statuses"][0].as_object_mut().unwrap();
    let reset = descriptor.remove("durationUntilReset").unwrap();
    let seconds = reset.as_str().unwrap().strip_suffix('s').unwrap();
    assert!(seconds.parse::<u64>().unwrap() > 0);
    let limit = json!({"name": "address", "requestsPerUnit": 10, "unit": "DAY"});
    assert_eq!(
        denied["statuses"],
        json!([{"code": "OVER_LIMIT", "currentLimit": limit}])
    );

    let unmatched = r#"{"domain": "edge", "descriptors": [{"entries": [{"key": "k"}]}]}"#;
    let expected = json!({"overallCode": "OK", "statuses": [{"code": "OK"}]});
    assert_eq!(post(&node, unmatched).await, (200, expected));
}

#[tokio::test]
async fn an_invalid_request_counts_nothing() {
    let node = TestNode::start(LIMITS).await;
    let refund = body(r#", "isNegativeHits": true"#, "").replace("remote_address", "odd");
    for (request, expected) in [
        (String::new(), 400),
        ("[]".to_owned(), 400),
        ("{}".to_owned(), 400),
        (body("", r#", "hits": 2"#), 400),
        (body("", r#", "hitsAddend": -1"#), 429),
        (body("", r#", "hitsAddend": 4294967296"#), 429),
        (body(r#", "hitsAddend": 1.5"#, ""), 400),
        (body(r#", "limit": {"unit": "FORTNIGHT"}"#, ""), 429),
        (refund, 429),
        (body("", &" ".repeat(MAX_MESSAGE_BYTES)), 429),
    ] {
        let (status, error) = post(&node, &request).await;
        assert_eq!(status, expected, "{error}");
        let reason = if status == 429 {
            &error["dynamicMetadata"]["error"]
        } else {
            &error["message"]
        };
        assert!(reason.is_string(), "{error}");
    }
    let from_page = Request::post("/json").header("origin", "https://page.example");
    let from_page = from_page.body(Body::from(body("", ""))).unwrap();
    assert_eq!(send(&node, from_page).await.0, 403);
    let (_, response) = post(&node, &body("", "")).await;
    assert_eq!(response["statuses"][0]["limitRemaining"], 9);
}

#[tokio::test]
async fn the_health_check_follows_readiness() {
    let node = TestNode::start(LIMITS).await;
    let request = || Request::get("/healthcheck").body(Body::empty()).unwrap();
    assert_eq!(send(&node, request()).await, (200, "OK".to_owned()));
    node.ready.send_replace(ReadyState::NotReady);
    assert_eq!(send(&node, request()).await.0, 500);
}

#[tokio::test]
async fn the_quota_mode_is_followed_and_echoed() {
    let node = TestNode::start(LIMITS).await;
    for (in_request, status, mode, remaining) in [
        (r#", "quotaMode": "CHECK""#, 200, json!("CHECK"), json!(10)),
        (r#", "quota_mode": 3"#, 200, json!("CONSUME"), json!(9)),
        (r#", "quotaMode": "DEFAULT""#, 200, Value::Null, json!(8)),
        (
            r#", "quotaMode": 2, "hitsAddend": -1"#,
            429,
            json!("CHECK"),
            Value::Null,
        ),
        (r#", "quotaMode": "PEEK""#, 400, Value::Null, Value::Null),
        (r#", "quotaMode": 4"#, 400, Value::Null, Value::Null),
    ] {
        let (actual, response) = post(&node, &body("", in_request)).await;
        assert_eq!(actual, status, "{in_request}");
        assert_eq!(response["quotaMode"], mode, "{in_request}");
        assert_eq!(
            response["statuses"][0]["limitRemaining"], remaining,
            "{in_request}"
        );
    }
}

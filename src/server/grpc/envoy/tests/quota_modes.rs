//! Requests that only check, or only consume.

use super::{LIMITS, request, should_rate_limit, summarize};
use crate::grpc::envoy::messages::QuotaMode::{self, Check, CheckAndConsume, Consume};
use crate::grpc::tests::TestNode;

/// Sends each step's descriptors and hits in its mode, and compares the summarized response.
async fn assert_steps(steps: &[(QuotaMode, &[&str], u32, &str)]) {
    let node = TestNode::start(LIMITS).await;
    for &(mode, descriptors, hits, expected) in steps {
        let mut message = request("edge", descriptors, hits);
        message.set_quota_mode(mode);
        let response = should_rate_limit(node.channel(), tonic::Request::new(message));
        let response = response.await.unwrap();
        assert_eq!(
            summarize(&response),
            expected,
            "{mode:?} {descriptors:?} {hits}"
        );
        assert_eq!(response.quota_mode(), mode);
    }
}

#[tokio::test]
async fn check_counts_nothing() {
    assert_steps(&[
        (Check, &["remote_address=1"], 4, "OK: ok 10/10 DAY"),
        (Check, &["remote_address=1 hits:4"], 0, "OK: ok 10/10 DAY"),
        (CheckAndConsume, &["remote_address=1"], 7, "OK: ok 3/10 DAY"),
        (Check, &["remote_address=1"], 4, "OVER: over 3/10 DAY"),
        (
            Check,
            &["remote_address=1 hits:4"],
            0,
            "OVER: over 3/10 DAY",
        ),
        (Check, &["remote_address=1"], 11, "OVER: over 3/10 DAY"),
        (Check, &["remote_address=1 hits:2 refund"], 0, "OVER: over"),
        (Check, &["remote_address=1"], 3, "OK: ok 3/10 DAY"),
    ])
    .await;
}

#[tokio::test]
async fn consume_counts_and_refunds_whatever_the_limits_say() {
    let refund = "remote_address=1 hits:3 refund";
    assert_steps(&[
        (Consume, &["remote_address=1"], 7, "OK: ok 3/10 DAY"),
        (Consume, &["remote_address=1"], 5, "OVER: over 0/10 DAY"),
        (
            Consume,
            &["bot=b", refund],
            0,
            "OVER: over 0/0 DAY, ok 1/10 DAY",
        ),
        (
            Consume,
            &["bot=b", "weighted=w hits:2"],
            0,
            "OVER: over 0/0 DAY, ok 8/10 DAY",
        ),
    ])
    .await;
}

#[tokio::test]
async fn an_unknown_mode_is_an_error() {
    let node = TestNode::start(LIMITS).await;
    let mut message = request("edge", &["remote_address=1"], 1);
    message.quota_mode = 4;
    let response = should_rate_limit(node.channel(), tonic::Request::new(message));
    assert_eq!(
        response.await.unwrap_err().code(),
        tonic::Code::InvalidArgument
    );
}

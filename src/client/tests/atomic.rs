//! Atomic checks: what is sent and rolled back, including when responses are lost.

use std::time::Duration;

use ratelimit_core::api::{Error, MAX_ATOMIC_CHECKS};
use ratelimit_core::protocol::client::ResponseBody;
use ratelimit_core::protocol::error::WireError;

use super::clusters::TwoNodes;
use super::fake_node::{
    FakeNode, LONG_OVERLOAD, NodeStream, decided, denied, describe, expect_request, granted,
};
use crate::{Client, OnUnavailable, RetryPolicy};

const REFUNDED: ResponseBody = ResponseBody::Refunded { permits: 2 };

/// A client that is connected to two nodes, and a key owned by each.
struct ConnectedPair {
    _nodes: [FakeNode; 2],
    client: Client,
    streams: [NodeStream; 2],
    keys: [String; 2],
}

impl ConnectedPair {
    async fn start() -> Self {
        let (cluster, second_stream) = TwoNodes::connected().await;
        Self {
            _nodes: [cluster.first, cluster.second],
            client: cluster.client,
            streams: [cluster.stream, second_stream],
            keys: cluster.keys,
        }
    }
}

#[tokio::test]
async fn an_allowed_call_takes_one_round_trip() {
    let ConnectedPair {
        client,
        streams: [mut first, mut second],
        keys: [a, b],
        ..
    } = ConnectedPair::start().await;
    let call = async {
        // The duplicate key is counted once, for the sum of its costs.
        let parts = [("api", a.as_str(), 2), ("api", &b, 3), ("api", &a, 5)];
        let decision = client.check_all(parts).await.unwrap();
        assert_eq!((decision.allowed, decision.unrefunded), (true, 0));
        let grants = decision.decisions.iter().map(|one| one.grant.unwrap());
        assert!(grants.map(|grant| grant.permits()).eq([2, 3, 5]));
    };
    let script = async {
        // Both requests arrive before either gets a response.
        let frames = (first.frame().await, second.frame().await);
        assert_eq!(describe(&frames.0), ("check", a.clone(), 7));
        assert_eq!(describe(&frames.1), ("check", b.clone(), 3));
        let first_id = frames.0.request().id;
        let second_id = frames.1.request().id;
        first.respond(first_id, decided(granted(1))).await;
        second.respond(second_id, decided(granted(1))).await;
    };
    tokio::join!(call, script);
}

#[tokio::test]
async fn a_denial_refunds_the_other_grants() {
    let ConnectedPair {
        client,
        streams: [mut first, mut second],
        keys: [a, b],
        ..
    } = ConnectedPair::start().await;
    let call = async {
        let parts = [("api", a.as_str(), 2), ("api", &b, 3)];
        client.check_all(parts).await.unwrap()
    };
    let script = async {
        expect_request(&mut second, ("check", &b, 3), decided(denied())).await;
        expect_request(&mut first, ("check", &a, 2), decided(granted(1))).await;
        expect_request(&mut first, ("refund", &a, 2), REFUNDED).await;
    };
    let (decision, ()) = tokio::join!(call, script);
    assert_eq!((decision.allowed, decision.unrefunded), (false, 0));
    assert_eq!(decision.retry_after, Duration::from_secs(60));
    let decisions = decision.decisions.iter();
    let parts = decisions.map(|one| (one.allowed, one.remaining, one.grant));
    assert!(parts.eq([(true, 3, None), (false, 0, None)]));
}

#[tokio::test]
async fn a_lost_response_rolls_back_the_others_and_reports_the_permits_in_doubt() {
    let ConnectedPair {
        client,
        streams: [mut first, mut second],
        keys: [a, b],
        ..
    } = ConnectedPair::start().await;
    let call = async {
        let parts = [("api", a.as_str(), 2), ("api", &b, 3)];
        let client = client.with_retry_policy(RetryPolicy::AtMostOnce);
        client.check_all(parts).await.unwrap_err()
    };
    let script = async {
        assert_eq!(describe(&second.frame().await), ("check", b.clone(), 3));
        second.close();
        expect_request(&mut first, ("check", &a, 2), decided(granted(1))).await;
        expect_request(&mut first, ("refund", &a, 2), REFUNDED).await;
    };
    let (error, ()) = tokio::join!(call, script);
    assert!(error.may_have_counted() && error.is_unavailable());
    let Error::RollbackIncomplete {
        permits, source, ..
    } = error
    else {
        panic!("{error:?}")
    };
    assert_eq!(permits, 3, "only the check whose response was lost");
    assert!(matches!(*source, Error::ConnectionLost), "{source:?}");
}

#[tokio::test]
async fn a_refund_is_not_resent_after_a_lost_response() {
    let ConnectedPair {
        client,
        streams: [mut first, mut second],
        keys: [a, b],
        _nodes: [node, _],
    } = ConnectedPair::start().await;
    let call = async {
        let parts = [("api", a.as_str(), 2), ("api", &b, 3)];
        client.check_all(parts).await.unwrap()
    };
    let script = async {
        expect_request(&mut second, ("check", &b, 3), decided(denied())).await;
        expect_request(&mut first, ("check", &a, 2), decided(granted(1))).await;
        assert_eq!(describe(&first.frame().await).0, "refund");
        first.close();
    };
    let (decision, ()) = tokio::join!(call, script);
    assert_eq!((decision.allowed, decision.unrefunded), (false, 2));
    // The first request on the new connection is the new check, not the refund.
    let mut first = node.accept_client().await;
    let next = async {
        loop {
            let decision = client.check("api", &a).await.unwrap();
            if decision.remaining == 8 {
                break;
            }
        }
    };
    let script = async {
        loop {
            tokio::select! {
                frame = first.frame() => {
                    assert_eq!(frame.keys(), [&a]);
                    first.decide(&frame, |_| Ok(granted(8))).await;
                    break;
                }
                // The second node acts as a proxy until the first is connected again.
                frame = second.frame() => second.decide(&frame, |_| Ok(granted(2))).await,
            }
        }
    };
    tokio::join!(next, script);
}

#[tokio::test]
async fn a_failed_check_rolls_back_the_others_unless_the_fallback_allows_it() {
    let ConnectedPair {
        client,
        streams: [mut first, mut second],
        keys: [a, b],
        ..
    } = ConnectedPair::start().await;
    let parts = [("api", a.as_str(), 2), ("api", &b, 3)];
    for on_unavailable in [
        OnUnavailable::Error,
        OnUnavailable::Allow,
        OnUnavailable::Deny,
    ] {
        let client = client.with_on_unavailable(on_unavailable);
        let call = async { client.check_all(parts).await };
        let script = async {
            let frame = second.frame().await;
            let failed = ResponseBody::Failed(LONG_OVERLOAD);
            second.respond(frame.request().id, failed).await;
            expect_request(&mut first, ("check", &a, 2), decided(granted(9))).await;
            if on_unavailable != OnUnavailable::Allow {
                expect_request(&mut first, ("refund", &a, 2), REFUNDED).await;
            }
        };
        let (result, ()) = tokio::join!(call, script);
        match (on_unavailable, result) {
            (OnUnavailable::Error, Err(Error::Refused(LONG_OVERLOAD))) => {}
            (OnUnavailable::Deny, Ok(all)) => assert!(all.into_result().unwrap_err().degraded),
            (OnUnavailable::Allow, Ok(all)) => {
                assert!(all.allowed && all.decisions[1].is_degraded());
            }
            (_, other) => panic!("{on_unavailable:?}: {other:?}"),
        }
    }
}

#[tokio::test]
async fn a_dropped_call_is_rolled_back_when_its_denial_arrives() {
    let ConnectedPair {
        client,
        streams: [mut first, mut second],
        keys: [a, b],
        ..
    } = ConnectedPair::start().await;
    let call = tokio::spawn({
        let client = client.clone();
        let a = a.clone();
        let b = b.clone();
        async move { client.check_all([("api", a.as_str()), ("api", &b)]).await }
    });
    let request = second.frame().await;
    call.abort();
    assert!(call.await.unwrap_err().is_cancelled());
    expect_request(&mut first, ("check", &a, 1), decided(granted(1))).await;
    second.decide(&request, |_| Ok(denied())).await;
    assert_eq!(describe(&first.frame().await), ("refund", a, 1));
}

#[tokio::test]
async fn too_many_or_invalid_checks_are_rejected_locally() {
    let node = FakeNode::start();
    let (client, _stream) = node.connected(node.client()).await;
    let keys: Vec<String> = (0..=MAX_ATOMIC_CHECKS).map(|n| n.to_string()).collect();
    let parts = keys.iter().map(|key| ("api", key.as_str()));
    let error = client.check_all(parts).await.unwrap_err();
    let refused = WireError::BatchTooLarge { items: 17, max: 16 };
    assert!(matches!(error, Error::Refused(error) if error == refused));
    let error = client.check_all([("api", "a"), ("api", "")]).await;
    assert!(matches!(error, Err(Error::InvalidKey(_))));
    let none: [(&str, &str); 0] = [];
    assert!(client.check_all(none).await.unwrap().allowed);
}

//! Atomic checks: what is reserved, confirmed and rolled back, including when responses are lost.

use std::time::Duration;

use futures_util::future::{FutureExt, join_all};

use super::clusters::TwoNodes;
use super::fake_node::{FakeNode, NodeStream, denied, describe, expect_request, granted, reserved};
use crate::policy::Policy;
use crate::protocol::client::{ResponseBody, WireDecision};
use crate::protocol::error::WireError;
use crate::testing::Server;
use crate::{AtomicDecision, Client, Error, Limit, MAX_ATOMIC_CHECKS, OnUnavailable};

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
        // The duplicate key is reserved once, for the sum of its costs.
        let parts = [("api", a.as_str(), 2), ("api", &b, 3), ("api", &a, 5)];
        let decision = client.check_atomic(parts).await.unwrap();
        assert!(decision.allowed && !decision.degraded);
        assert_eq!((decision.denied.len(), decision.unrefunded), (0, 0));
    };
    let script = async {
        // Both requests arrive before either gets a response.
        let frames = (first.frame().await, second.frame().await);
        assert_eq!(describe(&frames.0), ("reserve", a.clone(), 7));
        assert_eq!(describe(&frames.1), ("reserve", b.clone(), 3));
        let (first_id, second_id) = (frames.0.request().id, frames.1.request().id);
        first.respond(first_id, reserved(granted(1), 21)).await;
        second.respond(second_id, reserved(granted(1), 22)).await;
    };
    tokio::join!(call, script);
    // The reservations are closed after the call has returned.
    expect_request(&mut first, ("settle", &a, 7), ResponseBody::Done).await;
    expect_request(&mut second, ("settle", &b, 3), ResponseBody::Done).await;
}

#[tokio::test]
async fn a_denial_cancels_the_other_reservations() {
    let ConnectedPair {
        client,
        streams: [mut first, mut second],
        keys: [a, b],
        ..
    } = ConnectedPair::start().await;
    let call = async {
        let parts = [("api", a.as_str(), 2), ("api", &b, 3), ("login", &b, 4)];
        client.check_atomic(parts).await.unwrap()
    };
    let script = async {
        let short_denial = WireDecision {
            retry_after_ms: 7,
            ..denied()
        };
        expect_request(&mut second, ("reserve", &b, 3), reserved(denied(), 0)).await;
        expect_request(&mut second, ("reserve", &b, 4), reserved(short_denial, 0)).await;
        expect_request(&mut first, ("reserve", &a, 2), reserved(granted(1), 21)).await;
        expect_request(&mut first, ("cancel", &a, 21), ResponseBody::Done).await;
    };
    let (decision, ()) = tokio::join!(call, script);
    assert_eq!(
        decision,
        AtomicDecision {
            allowed: false,
            denied: vec![1, 2],
            retry_after: Duration::from_secs(60),
            degraded: false,
            unrefunded: 0,
        }
    );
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
        client.check_atomic(parts).await.unwrap_err()
    };
    let script = async {
        assert_eq!(describe(&second.frame().await), ("reserve", b.clone(), 3));
        second.close();
        expect_request(&mut first, ("reserve", &a, 2), reserved(granted(1), 21)).await;
        expect_request(&mut first, ("cancel", &a, 21), ResponseBody::Done).await;
    };
    let (error, ()) = tokio::join!(call, script);
    assert!(error.maybe_counted() && error.is_unavailable());
    let Error::RollbackIncomplete { permits, source } = error else {
        panic!("{error:?}")
    };
    assert_eq!(permits, 3, "only the check whose response was lost");
    assert!(matches!(*source, Error::ConnectionLost), "{source:?}");
}

#[tokio::test]
async fn a_cancellation_is_not_resent_after_a_lost_response() {
    let ConnectedPair {
        client,
        streams: [mut first, mut second],
        keys: [a, b],
        _nodes: [node, _],
    } = ConnectedPair::start().await;
    let call = async {
        let parts = [("api", a.as_str(), 2), ("api", &b, 3)];
        client.check_atomic(parts).await.unwrap()
    };
    let script = async {
        expect_request(&mut second, ("reserve", &b, 3), reserved(denied(), 0)).await;
        expect_request(&mut first, ("reserve", &a, 2), reserved(granted(1), 21)).await;
        assert_eq!(describe(&first.frame().await).0, "cancel");
        first.close();
    };
    let (decision, ()) = tokio::join!(call, script);
    assert_eq!((decision.allowed, decision.unrefunded), (false, 2));
    // The first request on the new connection is the new check, not the cancellation.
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
    for (on_unavailable, closing) in [
        (OnUnavailable::Error, "cancel"),
        (OnUnavailable::Deny, "cancel"),
        (OnUnavailable::Allow, "settle"),
    ] {
        let client = client
            .with_on_unavailable(on_unavailable)
            .with_timeout(Duration::from_millis(500));
        let call = async { client.check_atomic(parts).await };
        let script = async {
            let frame = second.frame().await;
            let failed = ResponseBody::Failed(WireError::Unavailable);
            second.respond(frame.request().id, failed).await;
            expect_request(&mut first, ("reserve", &a, 2), reserved(granted(1), 2)).await;
            expect_request(&mut first, (closing, &a, 2), ResponseBody::Done).await;
        };
        let (result, ()) = tokio::join!(call, script);
        match (on_unavailable, result) {
            (OnUnavailable::Error, Err(Error::Refused(WireError::Unavailable))) => {}
            (OnUnavailable::Deny, Ok(all)) => assert_eq!(all.denied, [1]),
            (OnUnavailable::Allow, Ok(all)) => assert!(all.allowed && all.degraded),
            (_, other) => panic!("{on_unavailable:?}: {other:?}"),
        }
    }
}

#[tokio::test]
async fn dropping_the_call_rolls_back_the_granted_reservations() {
    let ConnectedPair {
        client,
        streams: [mut first, mut second],
        keys: [a, b],
        ..
    } = ConnectedPair::start().await;
    let call = tokio::spawn({
        let (client, a, b) = (client.clone(), a.clone(), b.clone());
        async move {
            client
                .check_atomic([("api", a.as_str()), ("api", &b)])
                .await
        }
    });
    let request = second.frame().await;
    expect_request(&mut first, ("reserve", &a, 1), reserved(granted(1), 21)).await;
    // Responses on a stream are ordered, so after this one the reservation's has arrived.
    let (decision, ()) = tokio::join!(async { client.check("api", &a).await }, async {
        let frame = first.frame().await;
        first.decide(&frame, |_| Ok(granted(1))).await;
    });
    assert!(decision.unwrap().allowed);
    tokio::task::yield_now().await;
    call.abort();
    assert!(call.await.unwrap_err().is_cancelled());
    assert_eq!(describe(&first.frame().await), ("cancel", a, 21));
    drop(request);
}

#[tokio::test]
async fn dropping_the_call_during_rollback_completes_the_rollback() {
    let ConnectedPair {
        client,
        streams: [mut first, mut second],
        keys: [a, b],
        ..
    } = ConnectedPair::start().await;
    let mut call = Box::pin(client.check_atomic([("api", a.as_str()), ("api", &b)]));
    assert!((&mut call).now_or_never().is_none());
    expect_request(&mut first, ("reserve", &a, 1), reserved(granted(1), 21)).await;
    expect_request(&mut second, ("reserve", &b, 1), reserved(denied(), 0)).await;
    // Responses on a stream are ordered, so after these the reservations' have arrived.
    for (stream, key) in [(&mut first, &a), (&mut second, &b)] {
        let (decision, ()) = tokio::join!(async { client.check("login", key).await }, async {
            let frame = stream.frame().await;
            stream.decide(&frame, |_| Ok(granted(1))).await;
        });
        assert!(decision.unwrap().allowed);
    }
    // This poll queues the cancellation, which is not written before the call is dropped.
    assert!((&mut call).now_or_never().is_none());
    drop(call);
    let (decision, ()) = tokio::join!(async { client.check("login", &a).await }, async {
        assert_eq!(describe(&first.frame().await), ("cancel", a.clone(), 21));
        let frame = first.frame().await;
        first.decide(&frame, |_| Ok(granted(1))).await;
    });
    assert!(decision.unwrap().allowed);
}

#[tokio::test]
async fn too_many_or_invalid_checks_are_rejected_locally() {
    let node = FakeNode::start();
    let (client, _stream) = node.connected(node.client()).await;
    let keys: Vec<String> = (0..=MAX_ATOMIC_CHECKS).map(|n| n.to_string()).collect();
    let parts = keys.iter().map(|key| ("api", key.as_str()));
    let error = client.check_atomic(parts).await.unwrap_err();
    let refused = WireError::BatchTooLarge { items: 17, max: 16 };
    assert!(matches!(error, Error::Refused(error) if error == refused));
    let error = client.check_atomic([("api", "a"), ("api", "")]).await;
    assert!(matches!(error, Err(Error::InvalidKey(_))));
    let none: [(&str, &str); 0] = [];
    assert!(client.check_atomic(none).await.unwrap().allowed);
}

#[tokio::test]
async fn hundreds_of_concurrent_calls_can_share_keys() {
    let limit: Limit = "100000/min".parse().unwrap();
    let server = Server::start([("api", Policy::new(limit))]).unwrap();
    let client = server.client().timeout(Duration::from_secs(60));
    let client = client.connect().await.unwrap();
    let calls = (0..500).map(|n| {
        let keys = if n % 2 == 0 { ["a", "b"] } else { ["b", "a"] };
        client.check_atomic(keys.map(|key| ("api", key, 1)))
    });
    for decision in join_all(calls).await {
        assert!(decision.unwrap().allowed);
    }
    for key in ["a", "b"] {
        let next = client.check("api", key).await.unwrap();
        assert_eq!(next.remaining, 100_000 - 501);
    }
}

#[tokio::test]
async fn a_key_without_a_free_reservation_is_reported_as_unavailable() {
    let limit: Limit = "1000/min".parse().unwrap();
    let server = Server::start([("api", Policy::new(limit))]).unwrap();
    let client = server.client().timeout(Duration::from_secs(60));
    let client = client.connect().await.unwrap();
    let mut open = Vec::new();
    for _ in 0..64 {
        let ttl = Duration::from_secs(3600);
        let reserved = client.reserve("api", "busy", 1).ttl(ttl).await.unwrap();
        open.push(reserved.reservation.unwrap());
    }
    let client = client.with_timeout(Duration::from_secs(2));
    let check = async |on_unavailable| {
        let client = client.with_on_unavailable(on_unavailable);
        client
            .check_atomic([("api", "busy"), ("api", "free")])
            .await
    };
    let (error, denied, allowed) = tokio::join!(
        check(OnUnavailable::Error),
        check(OnUnavailable::Deny),
        check(OnUnavailable::Allow),
    );
    assert!(error.unwrap_err().is_unavailable());
    let (denied, allowed) = (denied.unwrap(), allowed.unwrap());
    assert!(!denied.allowed && denied.degraded);
    assert!(allowed.allowed && allowed.degraded);
}

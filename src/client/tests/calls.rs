//! Each call gets the response that belongs to it.

use std::time::Duration;

use ratelimit_core::protocol::client::{
    Cleared, MAX_BATCH_SIZE, Namespace, PolicyRef, Receipt, RequestBody, ResponseBody,
    WireReservation,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::{KeyError, SlotTime, Source};
use tokio::task::JoinSet;

use super::fake_node::{FakeNode, grant_at, granted, welcome};
use crate::{Check, Client, Error, Limits, OnUnavailable};

/// Starts a check of `key` in the background. The task returns the remaining permits.
fn spawn_check(client: &Client, key: &'static str) -> tokio::task::JoinHandle<Result<u64, Error>> {
    let client = client.clone();
    tokio::spawn(async move { Ok(client.check("api", key).await?.remaining) })
}

#[tokio::test]
async fn a_check_is_encoded_and_its_decision_decoded() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let limits: Limits = "20/min".parse::<crate::Limit>().unwrap().into();
    let calls = async {
        let named = client.check("api", "user").cost(3).await.unwrap();
        let inline = client.check("login", "user").limits(limits).await.unwrap();
        (named, inline)
    };
    let script = async {
        let frame = stream.frame().await;
        assert_eq!(frame.request().deadline_ms.div_ceil(1000), 60);
        assert_eq!(frame.checks()[0].cost, 3);
        assert_eq!(frame.checks()[0].target.policy, PolicyRef::Named("api"));
        stream.decide(&frame, |_| Ok(granted(97))).await;
        let frame = stream.frame().await;
        let name = "login";
        let limits = vec![ratelimit_core::policy::Limit::per_minute(20).into()];
        let inline = PolicyRef::Inline {
            namespace: Namespace::Native,
            name,
            limits,
        };
        assert_eq!(frame.checks()[0].target.policy, inline);
        stream.decide(&frame, |_| Ok(granted(19))).await;
    };
    let ((named, inline), ()) = tokio::join!(calls, script);
    assert!(named.allowed);
    assert_eq!((named.limit, named.remaining), (100, 97));
    assert_eq!(named.source, Source::Owner);
    let at = SlotTime::from_ms(5);
    assert_eq!(named.grant, Some(grant_at(at, 3)));
    assert_eq!(inline.remaining, 19);
}

#[tokio::test]
async fn concurrent_checks_share_frames_and_each_gets_its_own_decision() {
    let node = FakeNode::start();
    let (client, stream) = node.connected(node.client()).await;
    let server = tokio::spawn(stream.grant_all());
    let mut callers = JoinSet::new();
    for n in 0..1000_u64 {
        let client = client.clone();
        callers.spawn(async move {
            let decision = client.check("api", "user").cost(n).await.unwrap();
            assert_eq!(decision.remaining, n);
        });
    }
    while let Some(caller) = callers.join_next().await {
        caller.unwrap();
    }
    drop(client);
    let (frames, checks) = server.await.unwrap();
    assert_eq!(checks, 1000);
    assert!(frames <= 20, "{frames} frames");
}

#[tokio::test]
async fn responses_may_arrive_in_any_order_and_unknown_ids_are_ignored() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let first = spawn_check(&client, "a");
    let first_frame = stream.frame().await;
    let second = spawn_check(&client, "b");
    let second_frame = stream.frame().await;
    stream.respond(1 << 60, ResponseBody::Done).await;
    stream
        .respond(0, ResponseBody::Decisions(vec![Ok(granted(9))]))
        .await;
    stream.decide(&second_frame, |_| Ok(granted(2))).await;
    assert_eq!(second.await.unwrap().unwrap(), 2);
    stream.decide(&second_frame, |_| Ok(granted(3))).await;
    stream.decide(&first_frame, |_| Ok(granted(1))).await;
    assert_eq!(first.await.unwrap().unwrap(), 1);
}

#[tokio::test]
async fn a_mismatched_response_fails_every_check_of_the_frame() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let mismatched = [
        ResponseBody::Decisions(vec![]),
        ResponseBody::Decisions(vec![Ok(granted(1)); 3]),
        ResponseBody::Done,
        ResponseBody::Refunded { permits: 1 },
    ];
    for body in mismatched {
        let callers = [spawn_check(&client, "a"), spawn_check(&client, "b")];
        let frame = stream.frame().await;
        assert_eq!(frame.keys(), ["a", "b"]);
        stream.respond(frame.request().id, body).await;
        for caller in callers {
            let error = caller.await.unwrap().unwrap_err();
            assert!(matches!(error, Error::UnexpectedResponse), "{error:?}");
            assert!(error.may_have_counted());
        }
    }
}

#[tokio::test]
async fn errors_from_the_node_reach_their_callers() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let callers = [spawn_check(&client, "a"), spawn_check(&client, "b")];
    let frame = stream.frame().await;
    let above = WireError::CostAboveLimit { cost: 1, limit: 0 };
    stream
        .decide(&frame, |check| match check.target.key {
            "a" => Err(above.clone()),
            _b => Ok(granted(1)),
        })
        .await;
    let [a, b] = callers;
    let error = a.await.unwrap().unwrap_err();
    assert!(matches!(
        error,
        Error::Refused(WireError::CostAboveLimit { .. })
    ));
    assert_eq!(b.await.unwrap().unwrap(), 1);

    let caller = spawn_check(&client, "c");
    let frame = stream.frame().await;
    // The retry time is after the call's deadline.
    let busy = WireError::Overloaded { retry_ms: 60_000 };
    stream
        .respond(frame.request().id, ResponseBody::Failed(busy.clone()))
        .await;
    let error = caller.await.unwrap().unwrap_err();
    assert!(matches!(error, Error::Refused(refused) if refused == busy));
}

#[tokio::test]
async fn a_timeout_after_sending_reports_that_the_check_may_have_counted() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let after = Duration::from_millis(300);
    let call = client.check("api", "user").timeout(after);
    let error = call.await.unwrap_err();
    assert!(
        matches!(error, Error::Timeout { after: reported, may_have_counted: true, .. } if reported == after),
        "{error:?}"
    );
    assert_eq!(stream.frame().await.keys(), ["user"]);

    for (on_unavailable, allowed) in [(OnUnavailable::Allow, true), (OnUnavailable::Deny, false)] {
        let client = client.with_timeout(after);
        let client = client.with_on_unavailable(on_unavailable);
        let decision = client.check("api", "user").await.unwrap();
        assert!(decision.is_degraded());
        assert_eq!((decision.allowed, decision.grant), (allowed, None));
    }
}

#[tokio::test]
async fn a_cancelled_call_frees_its_slot_and_its_late_response_is_ignored() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client().max_pending(1)).await;
    let dropped = spawn_check(&client, "dropped");
    let late = stream.frame().await;
    dropped.abort();
    assert!(dropped.await.unwrap_err().is_cancelled());
    let next = spawn_check(&client, "next");
    let frame = stream.frame().await;
    stream.decide(&late, |_| Ok(granted(1))).await;
    stream.decide(&frame, |_| Ok(granted(2))).await;
    assert_eq!(next.await.unwrap().unwrap(), 2);
}

#[tokio::test]
async fn calls_beyond_max_pending_are_rejected_at_once() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client().max_pending(2)).await;
    let callers = [spawn_check(&client, "a"), spawn_check(&client, "b")];
    let frame = stream.frame().await;
    let error = client.check("api", "c").await.unwrap_err();
    assert!(matches!(error, Error::Overloaded), "{error:?}");
    assert!(error.is_unavailable() && !error.may_have_counted());
    let many = client.check_batch([("api", "c"), ("api", "d")]).await;
    assert!(
        many.iter()
            .all(|result| matches!(result, Err(Error::Overloaded)))
    );
    stream.decide(&frame, |_| Ok(granted(1))).await;
    for caller in callers {
        caller.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn finding_no_usable_connection_is_not_reported_as_a_closed_client() {
    let node = FakeNode::start();
    let (client, _stream) = node.connected(node.client()).await;
    // A call can see this state while the pools are being replaced.
    client.driver.router().topology().pools()[0].retire();
    let error = client.check("api", "user").await.unwrap_err();
    assert!(matches!(error, Error::Overloaded), "{error:?}");
}

#[tokio::test]
async fn the_in_flight_limit_of_the_node_is_respected() {
    let node = FakeNode::start();
    let limited = ratelimit_core::protocol::hello::Welcome {
        max_in_flight: 1,
        ..welcome()
    };
    let (client, mut stream) = tokio::join!(
        node.client().connect(),
        node.accept_client_with(Ok(limited))
    );
    let client = client.unwrap();
    let first = spawn_check(&client, "a");
    let frame = stream.frame().await;
    let second = spawn_check(&client, "b");
    let third = spawn_check(&client, "c");
    tokio::task::yield_now().await;
    stream.decide(&frame, |_| Ok(granted(1))).await;
    first.await.unwrap().unwrap();
    let frame = stream.frame().await;
    assert_eq!(
        frame.keys(),
        ["b", "c"],
        "coalesced while they were held back"
    );
    stream.decide(&frame, |_| Ok(granted(1))).await;
    second.await.unwrap().unwrap();
    third.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_long_batch_is_split_into_frames_and_its_results_keep_their_order() {
    let node = FakeNode::start();
    let (client, stream) = node.connected(node.client()).await;
    let server = tokio::spawn(stream.grant_all());
    let long_key = "k".repeat(256);
    let checks: Vec<Check<'_>> = (0..20_000_u64)
        .map(|n| match n % 100 {
            7 => Check::new("api", ""),
            8 => Check::new("no name", "user"),
            _ => Check::new("api", if n % 2 == 0 { "user" } else { &long_key }).cost(n),
        })
        .collect();
    let results = client.check_batch(checks).await;
    assert_eq!(results.len(), 20_000);
    for (n, result) in (0..20_000).zip(&results) {
        match (n % 100, result) {
            (7, Err(Error::InvalidKey(KeyError::Empty)))
            | (8, Err(Error::Refused(WireError::UnknownPolicy { .. }))) => {}
            (_, Ok(decision)) => assert_eq!(decision.remaining, n),
            (_, Err(error)) => panic!("check {n}: {error:?}"),
        }
    }
    assert!(client.check_batch(Vec::<Check<'_>>::new()).await.is_empty());
    let only_bad = client.check_batch([("api", "")]).await;
    assert!(matches!(only_bad[..], [Err(Error::InvalidKey(_))]));
    drop(client);
    let (frames, checks) = server.await.unwrap();
    assert_eq!(checks, 19_600);
    assert!(frames >= 19_600_usize.div_ceil(MAX_BATCH_SIZE), "{frames}");
    assert!(frames <= 100, "{frames}");
}

#[tokio::test]
async fn peek_refund_and_reset_are_encoded_and_their_responses_decoded() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let at = SlotTime::from_ms(77);
    let calls = async {
        let peeked = client.peek("api", "user").await.unwrap();
        let refunded = client.refund("api", "user", grant_at(at, 4)).await.unwrap();
        client.reset("api", "user").await.unwrap();
        (peeked.remaining, refunded)
    };
    let script = async {
        let frame = stream.frame().await;
        assert!(matches!(frame.request().body, RequestBody::Peek(_)));
        stream.decide(&frame, |_| Ok(granted(50))).await;
        let frame = stream.frame().await;
        assert!(matches!(
            frame.request().body,
            RequestBody::Refund {
                receipt: Receipt { at_ms: 77, .. },
                cost: 4,
                ..
            }
        ));
        stream
            .respond(frame.request().id, ResponseBody::Refunded { permits: 4 })
            .await;
        let frame = stream.frame().await;
        assert!(matches!(frame.request().body, RequestBody::Reset { .. }));
        stream
            .respond(frame.request().id, ResponseBody::Cleared(Cleared::NOTHING))
            .await;
    };
    let (reported, ()) = tokio::join!(calls, script);
    assert_eq!(reported, (50, 4));
}

#[tokio::test]
async fn a_reservation_is_settled_or_cancelled_by_its_id() {
    let node = FakeNode::start();
    let (client, mut stream) = node.connected(node.client()).await;
    let calls = async {
        let ttl = Duration::from_mins(15);
        let settled = client.reserve("api", "user", 10).ttl(ttl).await.unwrap();
        assert!(settled.decision.allowed);
        settled.reservation.settle(3).await.unwrap();
        let cancelled = client.reserve("api", "user", 10).await.unwrap();
        let error = cancelled.reservation.cancel().await.unwrap_err();
        assert_eq!(
            error.error().refusal(),
            Some(&WireError::UnknownReservation)
        );
        assert!(error.into_reservation().is_none());
        let denied = client.reserve("api", "user", 10).await;
        assert!(matches!(denied, Err(Error::RateLimitExceeded { .. })));
    };
    let reserved = |id: Option<u64>, allowed| ResponseBody::Reserved {
        decision: ratelimit_core::protocol::client::WireDecision {
            allowed,
            receipt: granted(1).receipt.filter(|_| allowed),
            ..granted(1)
        },
        reservation: id.map(|id| WireReservation {
            id,
            ttl_ms: 900_000,
        }),
    };
    let script = async {
        let frame = stream.frame().await;
        let RequestBody::Reserve { check, terms, .. } = frame.request().body else {
            panic!("expected a reserve request")
        };
        assert_eq!((check.cost, terms.ttl_ms), (10, Some(900_000)));
        stream
            .respond(frame.request().id, reserved(Some(21), true))
            .await;
        let frame = stream.frame().await;
        assert!(matches!(
            frame.request().body,
            RequestBody::Settle {
                reservation: 21,
                actual: 3,
                ..
            }
        ));
        stream.respond(frame.request().id, ResponseBody::Done).await;
        let frame = stream.frame().await;
        stream
            .respond(frame.request().id, reserved(Some(22), true))
            .await;
        let frame = stream.frame().await;
        assert!(matches!(
            frame.request().body,
            RequestBody::Cancel {
                reservation: 22,
                ..
            }
        ));
        let gone = ResponseBody::Failed(WireError::UnknownReservation);
        stream.respond(frame.request().id, gone).await;
        let frame = stream.frame().await;
        stream
            .respond(frame.request().id, reserved(None, false))
            .await;
    };
    tokio::join!(calls, script);
}

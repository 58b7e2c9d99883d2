use ratelimit_cluster::proxy::deferred::CommandResponse;
use ratelimit_core::protocol::client::{
    Cleared, PolicyKey, Receipt, RequestBody, ReservationTerms, ResponseBody, WireReservation,
};
use ratelimit_core::types::RefundTag;

use super::*;

pub(super) const RECEIPT: Receipt = Receipt {
    at_ms: 1,
    tag: RefundTag([0; 4]),
};

pub(super) fn refund(key: &str) -> RequestBody<'_> {
    RequestBody::Refund {
        target: PolicyKey::named("free", key),
        receipt: RECEIPT,
        cost: 3,
    }
}

pub(super) fn reserve(key: &str) -> RequestBody<'_> {
    RequestBody::Reserve {
        check: request("free", key),
        terms: ReservationTerms {
            ttl_ms: Some(1000),
            id: 7,
            idempotency_key: None,
        },
        if_needed: false,
    }
}

impl Node {
    pub(super) async fn execute(
        &self,
        body: RequestBody<'_>,
        timeout: Duration,
        hop: Hop,
    ) -> ResponseBody {
        match self.backend.command(&body, timeout, hop) {
            CommandResponse::Ready(response) if response.barriers().is_empty() => {
                response.unreleased().0
            }
            CommandResponse::Deferred(task) | CommandResponse::LongPoll(task) => task.await,
            answer @ CommandResponse::Ready(_) => panic!("{answer:?}"),
        }
    }
}

#[tokio::test]
async fn commands_are_executed_by_the_owner() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    let one = cluster.node(1);
    let done = one.execute(refund("20:a"), LONG, Hop::Client).await;
    assert_eq!(done, ResponseBody::Refunded { permits: 3 });
    let reserved = one.execute(reserve("20:a"), LONG, Hop::Client).await;
    let decision = granted("20:a", WireSource::Forwarded).unwrap();
    let reservation = Some(WireReservation {
        id: 7,
        ttl_ms: 1000,
    });
    let expected = ResponseBody::Reserved {
        decision,
        reservation,
    };
    assert_eq!(reserved, expected);
    let target = PolicyKey::named("free", "10:own");
    let done = one
        .execute(RequestBody::Reset { target }, LONG, Hop::Client)
        .await;
    assert_eq!(done, ResponseBody::Cleared(Cleared::NOTHING));
    let counted = ["refund", "reserve", "reset"].map(|name| cluster.node(2).backend.counted(name));
    assert_eq!(counted, [1, 1, 0]);
}

#[tokio::test]
async fn commands_follow_a_slot_to_its_new_owner_and_wait_while_it_is_frozen() {
    let cluster = Cluster::with_owners(3, ProxyOptions::default());
    let one = cluster.node(1);
    let two = cluster.node(2);
    let three = cluster.node(3);
    two.backend.freeze(20);
    two.set_owner(20, 9, 3);
    three.set_owner(20, 9, 3);
    let command = one.execute(refund("20:a"), LONG, Hop::Client);
    let serve = async {
        while two.forwarder.counts().not_owner == 0 {
            tokio::task::yield_now().await;
        }
        three.serve(20);
    };
    let (done, ()) = tokio::join!(command, serve);
    assert_eq!(done, ResponseBody::Refunded { permits: 3 });
    assert_eq!(three.backend.counted("refund"), 1);
    let elsewhere = two.execute(refund("20:a"), LONG, Hop::Forwarded).await;
    let error = WireError::NotOwner {
        slot: 20,
        epoch: 9,
        owner: 3,
    };
    assert_eq!(elsewhere, ResponseBody::Failed(error));
}

#[tokio::test]
async fn with_an_unreachable_owner_a_reservation_uses_on_failure_and_a_refund_or_charge_fails() {
    let cluster = Cluster::with_owners(1, ProxyOptions::default());
    cluster.add_fail_open_policy("open");
    let one = cluster.node(1);
    // An owner with no known address.
    one.set_owner(50, 1, 77);
    let charge = RequestBody::Charge(request("open", "50:a"));
    for command in [reserve("50:a"), refund("50:a"), charge] {
        let failed = one.execute(command, LONG, Hop::Client).await;
        assert_eq!(failed, ResponseBody::Failed(OWNER_UNREACHABLE));
    }
    let mut open = reserve("50:a");
    if let RequestBody::Reserve { check, .. } = &mut open {
        *check = request("open", "50:a");
    }
    let expected = ResponseBody::Reserved {
        decision: granted("50:a", WireSource::Degraded).unwrap(),
        reservation: None,
    };
    assert_eq!(one.execute(open, LONG, Hop::Client).await, expected);
}

#[tokio::test]
async fn inspecting_a_key_of_another_node_names_the_owner() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    let forwarder = &cluster.node(1).forwarder;
    let inspect = |slot| forwarder.check_not_remote(Slot::new(slot).unwrap());
    let expected = WireError::NotOwner {
        slot: 20,
        epoch: 1,
        owner: 2,
    };
    assert_eq!(inspect(20), Err(expected));
    assert_eq!(inspect(10), Ok(()));
}

#[tokio::test]
async fn a_command_that_is_too_large_to_forward_fails_alone() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    let one = cluster.node(1);
    let long_text = "a".repeat(65_530);
    let long_key = format!("20:{long_text}");
    let long_policy = RequestBody::Reset {
        target: PolicyKey::named(&long_text, "20:a"),
    };
    for command in [refund(&long_key), long_policy] {
        let error = one.execute(command, LONG, Hop::Client).await.into_error();
        assert!(matches!(error, Some(WireError::Malformed { .. })));
    }
    let done = one.execute(refund("20:a"), LONG, Hop::Client).await;
    assert_eq!(done, ResponseBody::Refunded { permits: 3 });
}

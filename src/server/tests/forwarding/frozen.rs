//! Requests for slots that are frozen or have no owner.
use ratelimit_core::protocol::client::{RequestBody, ResponseBody};

use super::*;

#[tokio::test]
async fn checks_wait_until_a_frozen_slot_is_served_again() {
    for hop in [Hop::Client, Hop::Forwarded] {
        let cluster = Cluster::with_owners(2, ProxyOptions::default());
        let one = cluster.node(1);
        one.backend.freeze(10);
        let checks = one.decide(&["10:a", "10:b"], LONG, hop);
        let serve = async {
            tokio::task::yield_now().await;
            one.forwarder.notify_changed();
            tokio::task::yield_now().await;
            one.serve(10);
        };
        let (results, ()) = tokio::join!(checks, serve);
        let expected = ["10:a", "10:b"].map(|key| granted(key, WireSource::Owner));
        assert_eq!(results, expected);
        assert_eq!(one.backend.total_counted(), 2);
        assert!(one.backend.read_sizes.lock().is_empty());
    }
}

#[tokio::test]
async fn checks_follow_a_frozen_slot_to_its_new_owner() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    let one = cluster.node(1);
    let two = cluster.node(2);
    one.backend.freeze(10);
    let checks = one.decide(&["10:a"], LONG, Hop::Client);
    let hand_off = async {
        tokio::task::yield_now().await;
        two.set_owner(10, 5, 2);
        two.serve(10);
        one.set_owner(10, 5, 2);
    };
    let (results, ()) = tokio::join!(checks, hand_off);
    assert_eq!(results, [granted("10:a", WireSource::Forwarded)]);
}

#[tokio::test]
async fn waiting_for_a_slot_times_out_and_is_no_outage() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    let one = cluster.node(1);
    one.backend.freeze(10);
    // Slot 90 has no known owner.
    for key in ["10:a", "90:b"] {
        for hop in [Hop::Client, Hop::Forwarded] {
            let results = one.decide(&[key], SHORT, hop).await;
            assert_eq!(results, [Err(ratelimit_engine::TIMED_OUT)]);
        }
    }
    assert_eq!(one.forwarder.counts().owner_wait_timeouts, 4);
    assert_eq!(one.backend.total_counted(), 0);
}

#[tokio::test]
async fn requests_do_not_wait_for_a_slot_marked_unavailable() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    let one = cluster.node(1);
    one.backend.freeze(10);
    // Slot 11 is served again, but the controller has not noticed yet.
    let unavailable = [10, 11].into_iter().filter_map(Slot::new);
    one.forwarder.set_unavailable_slots(unavailable.collect());
    for hop in [Hop::Client, Hop::Forwarded] {
        let results = one.decide(&["10:a", "11:b"], LONG, hop).await;
        let expected = [UNAVAILABLE, granted("11:b", WireSource::Owner)];
        assert_eq!(results, expected);
        let target = request("free", "10:a").target;
        let reset = one.execute(RequestBody::Reset { target }, LONG, hop);
        assert_eq!(reset.await, ResponseBody::Failed(OWNER_UNREACHABLE));
    }
    assert!(one.backend.read_sizes.lock().is_empty());
}

#[tokio::test]
async fn a_frozen_slot_delays_no_other_key() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    let one = cluster.node(1);
    one.backend.freeze(10);
    let requests = [request("free", "10:a"), request("free", "20:b")];
    let deferred_checks = requests.each_ref().map(|request| DeferredCheck {
        request,
        mode: CheckMode::Consume,
        timeout: LONG,
        load: 2,
    });
    let tasks = one.backend.defer(&deferred_checks, Hop::Client);
    let mut tasks: FuturesUnordered<_> = tasks.into_iter().collect();
    let first = tasks.next().await.unwrap();
    let expected = (1, granted("20:b", WireSource::Forwarded));
    assert_eq!(first.results, [expected]);
    one.serve(10);
    assert_eq!(tasks.next().await.unwrap().results[0].0, 0);
}

#[tokio::test]
async fn checks_follow_a_slot_through_any_number_of_owners() {
    let cluster = Cluster::with_owners(5, ProxyOptions::default());
    // Each node knows only of its successor.
    cluster.node(2).backend.freeze(20);
    for node in 2..5 {
        let epoch = u64::try_from(node).unwrap();
        cluster.node(node).set_owner(20, epoch, node + 1);
    }
    cluster.node(5).set_owner(20, 4, 5);
    cluster.node(5).serve(20);
    let results = cluster.node(1).decide(&["20:a"], LONG, Hop::Client).await;
    assert_eq!(results, [granted("20:a", WireSource::Forwarded)]);
    assert_eq!(cluster.node(5).backend.counted("20:a"), 1);
}

#[tokio::test]
async fn checks_that_wait_together_continue_separately() {
    let cluster = Cluster::with_owners(2, ProxyOptions::default());
    let one = cluster.node(1);
    let two = cluster.node(2);
    one.backend.freeze(10);
    one.backend.freeze(11);
    let checks = one.decide(&["10:a", "11:bb"], LONG, Hop::Client);
    let hand_off = async {
        tokio::task::yield_now().await;
        two.set_owner(11, 5, 2);
        two.serve(11);
        one.set_owner(11, 5, 2);
        while two.backend.counted("11:bb") == 0 {
            tokio::task::yield_now().await;
        }
        one.serve(10);
    };
    let (results, ()) = tokio::join!(checks, hand_off);
    let expected = [
        granted("10:a", WireSource::Owner),
        granted("11:bb", WireSource::Forwarded),
    ];
    assert_eq!(results, expected);
}

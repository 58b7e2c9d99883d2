use super::*;
use crate::protocol::client::{RequestBody, ResponseBody};

#[tokio::test]
async fn checks_of_a_sealed_slot_wait_until_it_is_served_again() {
    for via in [Hop::Client, Hop::Forwarded] {
        let waits = ProxyOptions {
            owner_wait: LONG,
            ..ProxyOptions::default()
        };
        let cluster = Cluster::with_owners(2, waits);
        let one = cluster.node(1);
        one.toy.seal(10);
        let checks = one.decide(&["10:a", "10:b"], LONG, via);
        let serve = async {
            tokio::task::yield_now().await;
            one.forwarder.notify_changed();
            tokio::task::yield_now().await;
            one.serve(10);
        };
        let (answers, ()) = tokio::join!(checks, serve);
        let expected = ["10:a", "10:b"].map(|key| granted(key, WireSource::Owner));
        assert_eq!(answers, expected);
        assert_eq!(one.toy.counted_in_all(), 2);
        assert!(one.toy.read_for.lock().is_empty());
    }
}

#[tokio::test]
async fn checks_of_a_sealed_slot_follow_it_to_its_new_owner() {
    let waits = ProxyOptions {
        owner_wait: LONG,
        ..ProxyOptions::default()
    };
    let cluster = Cluster::with_owners(2, waits);
    let (one, two) = (cluster.node(1), cluster.node(2));
    one.toy.seal(10);
    let checks = one.decide(&["10:a"], LONG, Hop::Client);
    let move_it = async {
        tokio::task::yield_now().await;
        two.knows(10, 5, 2);
        two.serve(10);
        one.knows(10, 5, 2);
    };
    let (answers, ()) = tokio::join!(checks, move_it);
    assert_eq!(answers, [granted("10:a", WireSource::Proxied)]);
}

#[tokio::test]
async fn checks_wait_for_a_slot_only_so_long() {
    let waits = ProxyOptions {
        owner_wait: Duration::from_millis(1),
        ..ProxyOptions::default()
    };
    let cluster = Cluster::with_owners(2, waits);
    let one = cluster.node(1);
    one.toy.seal(10);
    // Slot 90 has no owner that anybody knows.
    for key in ["10:a", "90:b"] {
        for via in [Hop::Client, Hop::Forwarded] {
            let answers = one.decide(&[key], LONG, via).await;
            assert!(is_overloaded(&answers[0]), "{answers:?}");
        }
    }
    assert_eq!(one.forwarder.counts().owner_wait_timeouts, 4);
    assert_eq!(one.toy.counted_in_all(), 0);
}

#[tokio::test]
async fn nothing_waits_for_a_slot_that_has_long_been_without_an_owner() {
    let waits = ProxyOptions {
        owner_wait: LONG,
        ..ProxyOptions::default()
    };
    let cluster = Cluster::with_owners(2, waits);
    let one = cluster.node(1);
    one.toy.seal(10);
    // Slot 11 is served again, which the control thread has not noticed yet.
    let ownerless = [10, 11].into_iter().filter_map(Slot::new);
    one.forwarder.set_ownerless(ownerless.collect());
    for via in [Hop::Client, Hop::Forwarded] {
        let answers = one.decide(&["10:a", "11:b"], LONG, via).await;
        let expected = [degraded("10:a"), granted("11:b", WireSource::Owner)];
        assert_eq!(answers, expected);
        let target = ask("free", "10:a").target;
        let reset = one.carry_out(RequestBody::Reset { target }, LONG, via);
        assert_eq!(reset.await, ResponseBody::Failed(WireError::Unavailable));
    }
    assert!(one.toy.read_for.lock().is_empty());
}

#[tokio::test]
async fn a_sealed_slot_holds_up_no_other_key() {
    let waits = ProxyOptions {
        owner_wait: LONG,
        ..ProxyOptions::default()
    };
    let cluster = Cluster::with_owners(2, waits);
    let one = cluster.node(1);
    one.toy.seal(10);
    let asks = [ask("free", "10:a"), ask("free", "20:b")];
    let deferred_checks = asks.each_ref().map(|ask| DeferredCheck {
        request: ask,
        mode: CheckMode::Consume,
        timeout: LONG,
    });
    let tasks = Backend::defer(&one.clustered, &deferred_checks, Hop::Client);
    let mut tasks: FuturesUnordered<_> = tasks.into_iter().collect();
    let first = tasks.next().await.unwrap();
    let expected = (1, granted("20:b", WireSource::Proxied));
    assert_eq!(first.results, [expected]);
    one.serve(10);
    assert_eq!(tasks.next().await.unwrap().results[0].0, 0);
}

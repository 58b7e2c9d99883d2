//! Denials that are answered without asking, and what ends that.

use std::time::Duration;

use futures_util::future::FutureExt;

use super::atomic::{expect, reserved, told};
use super::fake_node::{Peer, Toy, Watch, denied, granted, routes};
use crate::client::{Check, Client};
use crate::protocol::client::{RequestBody, ResponseBody};
use crate::protocol::error::WireError;
use crate::protocol::routes::ReplicaRoutes;
use crate::types::{Grant, SlotTime, Source};

struct Denied {
    toy: Toy,
    client: Client,
    peer: Peer,
    watch: Watch,
}

impl Denied {
    /// A client that was denied a cost of 5 for a minute.
    async fn start(denials: usize) -> Self {
        let toy = Toy::start();
        let builder = toy.client().denial_cache(denials);
        let (client, peer) = toy.connected(builder).await;
        let mut watch = peer.watch().await;
        watch.tell(1, &routes(1, &[&toy])).await;
        let mut started = Self {
            toy,
            client,
            peer,
            watch,
        };
        started.asked(5).await;
        started
    }

    /// The decision on a cost that the node is asked about, and denies.
    async fn asked(&mut self, cost: u64) {
        let (client, peer) = (&self.client, &mut self.peer);
        let call = async { client.check("api", "user").cost(cost).await.unwrap() };
        let script = async {
            let frame = peer.frame().await;
            assert_eq!(frame.asks()[0].cost, cost);
            peer.decide(&frame, |_| Ok(denied())).await;
        };
        let decision = tokio::join!(call, script).0;
        assert_eq!((decision.allowed, decision.source), (false, Source::Owner));
    }

    /// The decision on a cost that the node is not asked about.
    async fn known(&self, cost: u64) {
        let decision = self.client.check("api", "user").cost(cost).await.unwrap();
        assert_eq!((decision.allowed, decision.source), (false, Source::Cached));
        assert!(decision.retry_after <= Duration::from_secs(60));
        assert!(!decision.retry_after.is_zero() && decision.grant.is_none());
    }

    /// Returns when the client has taken notice of all that it was answered.
    async fn noticed(&mut self) {
        let (client, peer) = (&self.client, &mut self.peer);
        let script = async {
            let frame = peer.frame().await;
            peer.decide(&frame, |_| Ok(denied())).await;
        };
        let (peeked, ()) = tokio::join!(client.peek("api", "user"), script);
        assert!(peeked.is_ok());
        // For the tasks that were woken before this one.
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_denial_answers_what_costs_as_much_and_nothing_else() {
    let mut it = Denied::start(100).await;
    it.known(5).await;
    it.known(6).await;
    let list = [("api", "user", 5), ("api", "user", 9)];
    for answer in it.client.check_batch(list).await {
        assert_eq!(answer.unwrap().source, Source::Cached);
    }
    let reserved = it.client.reserve("api", "user", 5).await.unwrap();
    assert_eq!(reserved.decision.source, Source::Cached);
    assert!(reserved.reservation.is_none());
    let all = it.client.check_atomic([("api", "a"), ("api", "b")]);
    drop(all);
    let all = it
        .client
        .check_atomic([("api", "other", 1), ("api", "user", 7)]);
    let all = all.await.unwrap();
    assert_eq!((all.allowed, all.denied), (false, vec![1]));

    let (peeked, ()) = tokio::join!(async { it.client.peek("api", "user").await }, async {
        let frame = it.peer.frame().await;
        assert!(matches!(frame.request().body, RequestBody::Peek(_)));
        it.peer.decide(&frame, |_| Ok(denied())).await;
    });
    assert_eq!(peeked.unwrap().source, Source::Owner);
    it.asked(4).await;
    it.known(4).await;
}

#[tokio::test]
async fn a_loop_around_calls_that_end_at_once_lets_others_run() {
    let it = Denied::start(100).await;
    let client = &it.client;
    // Whatever is not denied ends at once too.
    client.clone().close().await.unwrap();
    for call in 0..6 {
        let other = tokio::spawn(async {});
        while !other.is_finished() {
            match call {
                0 => it.known(5).await,
                1 => drop(client.check("api", "other").await.unwrap_err()),
                2 => drop(client.check_batch([("api", "user", 5)]).await),
                3 => drop(client.check_atomic([("api", "user", 5)]).await.unwrap()),
                4 => drop(client.reserve("api", "user", 5).await.unwrap()),
                _ => drop(client.reset("api", "user").await.unwrap_err()),
            }
        }
    }
}

#[tokio::test]
async fn another_policy_set_is_felt_at_once() {
    let mut it = Denied::start(100).await;
    let same = routes(2, &[&it.toy]);
    it.watch.tell(2, &same).await;
    it.known(5).await;
    let raised = ReplicaRoutes {
        tag: 3,
        policies: 2,
        ..same
    };
    it.watch.tell(3, &raised).await;
    it.asked(5).await;
}

#[tokio::test]
async fn what_gives_permits_back_drops_the_denial() {
    let mut it = Denied::start(100).await;
    let grant = Grant {
        at: SlotTime::from_ms(1),
        cost: 1,
    };
    for command in 0..2 {
        it.known(5).await;
        let (client, peer) = (&it.client, &mut it.peer);
        let call = async {
            match command {
                0 => client.reset("api", "user").await.unwrap(),
                _ => drop(client.refund("api", "user", grant).await.unwrap()),
            }
        };
        let script = async {
            let frame = peer.frame().await;
            let answer = match command {
                0 => ResponseBody::Done,
                _ => ResponseBody::Refunded { permits: 1 },
            };
            peer.answer(frame.request().id, answer).await;
        };
        tokio::join!(call, script);
        it.asked(5).await;
    }
}

#[tokio::test]
async fn a_settlement_that_is_sent_again_drops_the_denial() {
    let mut it = Denied::start(100).await;
    let (client, peer) = (&it.client, &mut it.peer);
    let answer = reserved(granted(1), 21);
    let script = expect(peer, ("reserve", "user", 4), answer);
    let (reserved, ()) = tokio::join!(async { client.reserve("api", "user", 4).await }, script);
    let reservation = reserved.unwrap().reservation.unwrap();
    let failed = ResponseBody::Failed(WireError::Unavailable);
    let script = expect(peer, ("settle", "user", 1), failed);
    let error = tokio::join!(reservation.settle(1), script).0.unwrap_err();
    it.asked(5).await;
    it.known(5).await;
    drop(error);
    expect(&mut it.peer, ("settle", "user", 1), ResponseBody::Done).await;
    it.asked(5).await;
}

#[tokio::test]
async fn what_is_denied_while_permits_are_on_their_way_back_is_asked_again_after_that() {
    let mut it = Denied::start(100).await;
    let client = it.client.clone();
    for closing in ["settle", "cancel"] {
        let answer = reserved(granted(1), 21);
        // Dropped while it is open, on its own or as one part of two.
        if closing == "settle" {
            let script = expect(&mut it.peer, ("reserve", "user", 4), answer);
            let call = async { client.reserve("api", "user", 4).await.unwrap() };
            drop(tokio::join!(call, script));
        } else {
            let mut all = Box::pin(client.check_atomic([("api", "user", 4), ("api", "other", 1)]));
            assert!((&mut all).now_or_never().is_none());
            expect(&mut it.peer, ("reserve", "user", 4), answer).await;
            assert_eq!(told(&it.peer.frame().await).1, "other");
            it.noticed().await;
            assert!((&mut all).now_or_never().is_none());
        }
        let frame = it.peer.frame().await;
        assert_eq!(told(&frame).0, closing);
        it.asked(5).await;
        it.known(5).await;
        it.peer.answer(frame.request().id, ResponseBody::Done).await;
        it.noticed().await;
        let check = Check::new("api", "user").cost(5);
        let denial = client.driver.cached_denial(&check);
        assert_eq!(denial, None, "after {closing}");
    }
}

#[tokio::test]
async fn without_the_cache_or_without_routes_every_denial_is_asked_for() {
    let mut off = Denied::start(0).await;
    off.asked(5).await;

    let toy = Toy::start();
    let (client, mut peer) = toy.connected(toy.client()).await;
    for _ in 0..2 {
        let (decision, ()) = tokio::join!(async { client.check("api", "user").await }, async {
            let frame = peer.frame().await;
            peer.decide(&frame, |_| Ok(denied())).await;
        });
        assert_eq!(decision.unwrap().source, Source::Owner);
    }
}

#[tokio::test]
async fn while_routes_are_not_told_every_denial_is_asked_for() {
    let mut it = Denied::start(100).await;
    let client = it.client.clone();
    // The stream of the routes breaks, and the policy set may change unseen.
    let Denied {
        toy, peer, watch, ..
    } = &mut it;
    watch.refuse(2).await;
    let mut again = peer.watch().await;
    let (decision, ()) = tokio::join!(async { client.check("api", "user").cost(5).await }, async {
        let frame = peer.frame().await;
        peer.decide(&frame, |_| Ok(granted(1))).await;
    });
    assert!(decision.unwrap().allowed);
    again.tell(1, &routes(1, &[toy])).await;
    it.known(5).await;
}

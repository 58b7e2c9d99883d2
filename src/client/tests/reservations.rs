//! Reservations that are dropped: what stays counted, and that none keeps its place at the key.

use std::time::Duration;

use futures_util::future::FutureExt;

use super::atomic::{expect, reserved};
use super::fake_node::{Peer, Toy, granted};
use crate::policy::Policy;
use crate::protocol::client::ResponseBody;
use crate::protocol::error::WireError;
use crate::testing::Server;
use crate::{Client, Limit, Reservation};

/// Reserves 10 permits, under this id.
async fn reserve(client: &Client, peer: &mut Peer, id: u64) -> Reservation {
    let answer = reserved(granted(1), id);
    let (reserved, ()) = tokio::join!(
        async { client.reserve("api", "user", 10).await.unwrap() },
        expect(peer, ("reserve", "user", 10), answer),
    );
    reserved.reservation.unwrap()
}

#[tokio::test]
async fn a_key_may_have_any_number_of_dropped_reservations_and_all_stay_counted() {
    let limit: Limit = "1000/min".parse().unwrap();
    let server = Server::start([("api", Policy::new(limit))]).unwrap();
    let client = server.client().timeout(Duration::from_secs(60));
    let client = client.connect().await.unwrap();
    for _ in 0..200 {
        drop(client.reserve("api", "user", 2).await.unwrap());
    }
    let next = client.check("api", "user").await.unwrap();
    assert_eq!(next.remaining, 1000 - 401);
}

#[tokio::test]
async fn a_dropped_reservation_is_closed_by_what_was_last_said_of_it() {
    let toy = Toy::start();
    let (client, mut peer) = toy.connected(toy.client()).await;
    drop(reserve(&client, &mut peer, 21).await);
    expect(&mut peer, ("settle", "user", 10), ResponseBody::Done).await;

    let failing = reserve(&client, &mut peer, 22).await;
    let failed = ResponseBody::Failed(WireError::Unavailable);
    let script = expect(&mut peer, ("settle", "user", 3), failed);
    let error = tokio::join!(failing.settle(3), script).0.unwrap_err();
    drop(error.into_reservation().unwrap());
    expect(&mut peer, ("settle", "user", 3), ResponseBody::Done).await;

    // Its caller is gone before the cancellation is sent.
    let given_up = reserve(&client, &mut peer, 23).await;
    assert!(given_up.cancel().now_or_never().is_none());
    expect(&mut peer, ("cancel", "user", 23), ResponseBody::Done).await;

    let settled = reserve(&client, &mut peer, 24).await;
    let script = expect(&mut peer, ("settle", "user", 4), ResponseBody::Done);
    tokio::join!(settled.settle(4), script).0.unwrap();
    // The next thing that comes is what is asked now.
    drop(reserve(&client, &mut peer, 25).await);
}

#[tokio::test]
async fn what_is_reserved_for_a_caller_who_is_gone_is_given_back() {
    let toy = Toy::start();
    let (client, mut peer) = toy.connected(toy.client()).await;
    let call = tokio::spawn({
        let client = client.clone();
        async move { client.reserve("api", "user", 10).await }
    });
    let asked = peer.frame().await;
    call.abort();
    assert!(call.await.unwrap_err().is_cancelled());
    let answer = reserved(granted(1), 21);
    peer.answer(asked.request().id, answer).await;
    expect(&mut peer, ("cancel", "user", 21), ResponseBody::Done).await;
}

#[tokio::test]
async fn what_is_reserved_for_a_caller_without_a_runtime_is_given_back_too() {
    let toy = Toy::start();
    let (client, mut peer) = toy.connected(toy.client()).await;
    let caller = std::thread::spawn({
        let client = client.clone();
        move || {
            let call = client.reserve("api", "user", 10).into_future();
            assert!(call.now_or_never().is_none());
        }
    });
    caller.join().unwrap();
    let answer = reserved(granted(1), 21);
    expect(&mut peer, ("reserve", "user", 10), answer).await;
    expect(&mut peer, ("cancel", "user", 21), ResponseBody::Done).await;
}

//! Reservations.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use distributed_rate_limiter::testing::Server;
use distributed_rate_limiter::{Client, Limit, Limits, Policy, Source, WireError};
use futures_util::future::{FutureExt, try_join_all};
use rand::RngExt;
use tokio::sync::watch;
use tokio::task::yield_now;

use crate::support::{MAX_IN_FLIGHT, client_of, connect, seeded};

#[tokio::test]
async fn dropped_reservations_stay_counted_and_do_not_exhaust_the_open_limit() {
    let limit: Limit = "1000/hour".parse().unwrap();
    let server = Server::start([("api", Policy::new(limit))]).unwrap();
    let client = connect(client_of(&server)).await;
    for _ in 0..200 {
        drop(client.reserve("api", "user", 2).await.unwrap());
    }
    let next = client.check("api", "user").await.unwrap();
    assert_eq!(next.remaining, 1000 - 401);
}

#[tokio::test]
async fn a_repeated_id_gets_its_reservation_even_after_a_cached_denial() {
    let limit: Limit = "10/hour".parse().unwrap();
    let server = Server::start([("api", Policy::new(limit))]).unwrap();
    let client = connect(client_of(&server).denial_cache_size(100)).await;
    let reserve = async || {
        let reserved = client.reserve("api", "user", 8).id("job-1").await.unwrap();
        client.detach(reserved.reservation)
    };
    let token = reserve().await;
    // A denial is cached only if the reservation alone does not explain it.
    let _charged = client.charge("api", "user").cost(3).await.unwrap();
    while client.check("api", "user").cost(8).await.unwrap().source != Source::Cached {}
    assert_eq!(reserve().await, token);

    let other = connect(client_of(&server)).await;
    other.settle(&token, [3]).await.unwrap();
    let error = other.cancel(&token).await.unwrap_err();
    assert_eq!(error.refusal(), Some(&WireError::UnknownReservation));
    assert_eq!(other.usage("api", "user").await.unwrap().limits[0].used, 6);
}

/// Reserves, works and settles, or cancels if `cost` is 0. It reports each stage that it reaches,
/// and keeps in `expected` what must be counted if it is aborted there.
async fn stream(client: Client, cost: u64, expected: Arc<AtomicU64>, stage: watch::Sender<u8>) {
    const ESTIMATE: u64 = 1000;

    stage.send_replace(1);
    let reserved = client
        .reserve("api", "user", ESTIMATE)
        .ttl(Duration::from_secs(3600))
        .await;
    let reservation = reserved.unwrap().reservation;
    expected.fetch_add(ESTIMATE, Ordering::Relaxed);
    stage.send_replace(2);
    yield_now().await;

    let close = match cost {
        0 => reservation.cancel().boxed(),
        _ => reservation.settle(cost).boxed(),
    };
    expected.fetch_sub(ESTIMATE - cost, Ordering::Relaxed);
    stage.send_replace(3);
    yield_now().await;

    stage.send_replace(4);
    close.await.unwrap();
}

#[tokio::test]
async fn tasks_aborted_at_random_moments_hold_no_permit_and_lose_no_cost() {
    let mut rng = seeded("tasks_aborted_at_random_moments");
    let limits: Limits = "1000000/hour, 1000 concurrent".parse().unwrap();
    let server = Server::start([("api", Policy::new(limits))]).unwrap();
    let client = connect(client_of(&server)).await;
    let expected = Arc::new(AtomicU64::new(0));

    let callers = (0..MAX_IN_FLIGHT).map(|_| {
        let cost = rng.random_range(0..5);
        let last_stage = rng.random_range(1..=4);
        let further_turns = rng.random_range(0..3);
        let (sender, mut stage) = watch::channel(0);
        let task = tokio::spawn(stream(client.clone(), cost, Arc::clone(&expected), sender));
        tokio::spawn(async move {
            stage.wait_for(|stage| *stage >= last_stage).await.unwrap();
            for _ in 0..further_turns {
                yield_now().await;
            }
            task.abort();
            assert!(!task.await.is_err_and(|error| error.is_panic()));
        })
    });
    try_join_all(callers).await.unwrap();
    client.close().await.unwrap();

    let observer = connect(client_of(&server)).await;
    let usage = observer.usage("api", "user").await.unwrap();
    assert_eq!(usage.limits[0].used, expected.load(Ordering::Relaxed));
    assert_eq!(usage.limits[1].used, 0, "permits are still held");
}

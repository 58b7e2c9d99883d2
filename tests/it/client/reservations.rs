//! Reservations.

use std::time::Duration;

use distributed_rate_limiter::testing::Server;
use distributed_rate_limiter::{Limit, Policy, Source, WireError};

#[tokio::test]
async fn dropped_reservations_stay_counted_and_do_not_exhaust_the_open_limit() {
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
async fn a_repeated_id_gets_its_reservation_even_after_a_cached_denial() {
    let limit: Limit = "10/hour".parse().unwrap();
    let server = Server::start([("api", Policy::new(limit))]).unwrap();
    let client = server.client().timeout(Duration::from_secs(60));
    let client = client.connect().await.unwrap();
    let reserve = async || {
        let reserved = client.reserve("api", "user", 8).id("job-1").await.unwrap();
        client
            .reservation_token(reserved.reservation.unwrap())
            .unwrap()
    };
    let token = reserve().await;
    while client.check("api", "user").cost(8).await.unwrap().source != Source::Cached {}
    assert_eq!(reserve().await, token);

    let other = server.client().timeout(Duration::from_secs(60));
    let other = other.connect().await.unwrap();
    let reservation = other.reservation_from_token(&token).unwrap();
    reservation.settle(3).await.unwrap();
    let replayed = other.reservation_from_token(&token).unwrap();
    let error = replayed.cancel().await.unwrap_err();
    assert_eq!(
        error.error().refusal(),
        Some(&WireError::UnknownReservation)
    );
    assert_eq!(other.usage("api", "user").await.unwrap()[0].used, 3);
}

//! Leases, against a real node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use distributed_rate_limiter::testing::Server;
use distributed_rate_limiter::{Client, KeyOverride, Limits, Policy, Role, Source};
use futures_util::future::join_all;

use crate::support::{client_of, connect};

/// Starts a node whose policy `api` has these limits. Returns it and an admin that uses leases.
async fn start(limits: &str) -> (Server, Client) {
    let policy = Policy::new(limits.parse::<Limits>().unwrap());
    let server = Server::start([("api", policy)]).unwrap();
    let credentials = server.credentials(Role::Admin).unwrap();
    let client = connect(client_of(&server).tls(credentials).leases(true)).await;
    (server, client)
}

/// Checks until a lease is in use, and returns the number of permits granted.
async fn check_until_leased(client: &Client) -> u64 {
    let mut granted = 0;
    loop {
        let decision = client.check("api", "hot").await.unwrap();
        assert!(decision.allowed, "the key never got a lease");
        granted += 1;
        if decision.source == Source::Leased {
            return granted;
        }
    }
}

async fn used(client: &Client) -> u64 {
    client.usage("api", "hot").await.unwrap().limits[0].used
}

#[tokio::test]
async fn the_rest_of_a_lease_is_refunded_when_its_key_goes_idle() {
    let (_server, client) = start("100000/hour").await;
    let granted = check_until_leased(&client).await;
    for _ in 0..3000 {
        if used(&client).await == granted {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("{granted} granted, but {} counted", used(&client).await);
}

#[tokio::test]
async fn closing_refunds_the_rest_of_a_lease() {
    let (server, client) = start("100000/hour").await;
    let granted = check_until_leased(&client).await;
    client.close().await.unwrap();
    let other = connect(client_of(&server)).await;
    assert_eq!(used(&other).await, granted);
}

#[tokio::test]
async fn a_block_through_the_same_client_applies_at_once() {
    let (_server, client) = start("100000/hour").await;
    check_until_leased(&client).await;
    let block = client.set_override("api", "hot", KeyOverride::blocked());
    block.await.unwrap();
    let decision = client.check("api", "hot").await.unwrap();
    assert_eq!(decision.source, Source::Blocked);
}

#[tokio::test]
async fn a_limit_that_cannot_be_leased_is_granted_by_ordinary_checks() {
    let (_server, client) = start("60/hour").await;
    let checks = (0..100).map(|_| client.check("api", "hot").into_future());
    let decisions: Vec<_> = join_all(checks).await.into_iter().flatten().collect();
    assert_eq!(decisions.len(), 100);
    assert_eq!(decisions.iter().filter(|it| it.allowed).count(), 60);
    assert!(decisions.iter().all(|it| it.source != Source::Leased));
}

#[tokio::test]
async fn each_leased_check_is_reported_once() {
    let (server, _admin) = start("100000/hour").await;
    let outcomes = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&outcomes);
    let builder = client_of(&server).leases(true).on_outcome(move |_| {
        counter.fetch_add(1, Ordering::Relaxed);
    });
    let client = connect(builder).await;
    let granted = check_until_leased(&client).await;
    assert_eq!(outcomes.load(Ordering::Relaxed), granted);
}

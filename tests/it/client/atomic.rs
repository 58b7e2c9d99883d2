//! Atomic checks.

use distributed_rate_limiter::testing::Server;
use distributed_rate_limiter::{Limit, Policy};
use futures_util::future::join_all;

use crate::support::{MAX_IN_FLIGHT, client_of, connect};

#[tokio::test]
async fn many_concurrent_calls_can_share_keys() {
    const CALLS: usize = MAX_IN_FLIGHT / 2;

    let limit: Limit = "100000/hour".parse().unwrap();
    let server = Server::start([("api", Policy::new(limit))]).unwrap();
    let client = connect(client_of(&server)).await;
    let calls = (0..CALLS).map(|n| {
        let keys = if n % 2 == 0 { ["a", "b"] } else { ["b", "a"] };
        client.check_all(keys.map(|key| ("api", key, 1)))
    });
    for decision in join_all(calls).await {
        assert!(decision.unwrap().allowed);
    }
    for key in ["a", "b"] {
        let next = client.check("api", key).await.unwrap();
        assert_eq!(next.remaining, 100_000 - 1 - CALLS as u64);
    }
}

#[tokio::test]
async fn a_user_over_the_limit_does_not_drain_the_shared_address() {
    assert_address_is_not_drained(20, 1, 100).await;
}

#[tokio::test]
async fn concurrent_calls_of_a_user_over_the_limit_do_not_drain_the_shared_address() {
    assert_address_is_not_drained(7, 64, 16).await;
}

async fn assert_address_is_not_drained(user_limit: u64, callers: u32, requests: u32) {
    let policy = |limit: &str| Policy::new(limit.parse::<Limit>().unwrap());
    let user = policy(&format!("{user_limit}/hour"));
    let server = Server::start([("user", user), ("address", policy("1000/hour"))]).unwrap();
    let client = connect(client_of(&server)).await;
    let is_allowed = async |user| {
        let checks = [("user", user), ("address", "192.0.2.1")];
        client.check_all(checks).await.unwrap().allowed
    };
    let flood = (0..callers).map(|_| async {
        let mut granted = 0;
        for _ in 0..requests {
            granted += u64::from(is_allowed("flooder").await);
        }
        granted
    });
    assert_eq!(join_all(flood).await.iter().sum::<u64>(), user_limit);
    assert!(is_allowed("neighbour").await);
    let usage = client.usage("address", "192.0.2.1").await.unwrap();
    assert_eq!(usage.limits[0].used, user_limit + 1);
}

//! `block_for` together with atomic checks, whose permits may be rolled back.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use ratelimit_core::api::check_atomic_batch;
use ratelimit_core::protocol::client::CheckRequest;

use crate::config::PolicyFile;
use crate::{Limiter, LimiterOptions};

const POLICIES: &str = r#"
policy.account = { limit = "5/hour", block_for = "2day", durability = "fsync" }
policy.address.limit = "100/hour"
policy.address.override = { attacker = "blocked", bot = "blocked", crawler = "blocked" }
"#;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// A grant waits for another thread to sync the data directory, so concurrent calls overlap.
fn open(dir: &tempfile::TempDir) -> Limiter {
    let policies = PolicyFile::parse("limits.toml", POLICIES).unwrap().value;
    let options = LimiterOptions {
        data_dir: Some(dir.path().to_owned()),
        ..LimiterOptions::in_memory(policies)
    };
    Limiter::open(options).unwrap()
}

/// Sends one batch of atomic checks of Alice's account and `address`. Returns how many are allowed.
async fn log_in(limiter: &Limiter, address: &str, attempts: usize) -> usize {
    let checks = [
        CheckRequest::named("account", "alice", 1),
        CheckRequest::named("address", address, 1),
    ];
    let atomics = vec![&checks[..]; attempts];
    let outcomes = check_atomic_batch(Arc::new(limiter.clone()), &atomics, DAY).await;
    let decisions = outcomes.into_iter().map(|it| it.into_result().unwrap());
    decisions.filter(|decision| decision.allowed).count()
}

async fn is_blocked(limiter: &Limiter) -> bool {
    let decision = limiter.peek("account", "alice").await.unwrap();
    decision.retry_after > DAY
}

#[tokio::test]
async fn a_batch_from_a_blocked_address_does_not_lock_an_account() {
    let dir = tempfile::tempdir().unwrap();
    let limiter = open(&dir);
    assert_eq!(log_in(&limiter, "attacker", 6).await, 0);
    assert!(!is_blocked(&limiter).await);
    assert_eq!(log_in(&limiter, "home", 5).await, 5);
}

#[tokio::test]
async fn concurrent_reservations_from_blocked_addresses_do_not_lock_an_account() {
    let dir = tempfile::tempdir().unwrap();
    let limiter = open(&dir);
    assert_eq!(log_in(&limiter, "home", 3).await, 3);
    // An address that was just denied is checked first, and its call never counts the account.
    let attempts = ["attacker", "bot", "crawler"].map(|address| {
        let checks = [("account", "alice", 1), ("address", address, 1)];
        limiter.reserve_all(checks).into_future()
    });
    for reserved in join_all(attempts).await {
        assert!(reserved.unwrap().reservation.is_none());
    }
    assert!(!is_blocked(&limiter).await);
    assert_eq!(log_in(&limiter, "home", 2).await, 2);
}

#[tokio::test]
async fn atomic_checks_that_exceed_the_limit_block_the_account() {
    let dir = tempfile::tempdir().unwrap();
    let limiter = open(&dir);
    assert_eq!(log_in(&limiter, "home", 6).await, 5);
    assert!(is_blocked(&limiter).await);
}

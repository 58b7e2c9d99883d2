//! `block_for` together with atomic checks, whose permits may be rolled back, and what all kinds of
//! block have in common.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use ratelimit_config::PolicyFile;
use ratelimit_core::api::{AtomicRequest, Error, check_atomic_batch};
use ratelimit_core::policy::KeyOverride;
use ratelimit_core::protocol::client::{
    CheckRequest, PolicyKey, RequestBody, ReservationTerms, ResponseBody,
};

use crate::storage::memory::MemoryStore;
use crate::storage::store::StoreError;
use crate::test_util::open_on;
use crate::{Engine, Limiter, LimiterOptions, OnEvicted};

const POLICIES: &str = r#"
policy.account = { limit = "5/hour", block_for = "2day", durability = "fsync" }
policy.address.limit = "100/hour"
policy.address.override = { attacker = "blocked", bot = "blocked", crawler = "blocked" }
"#;

const DAY: Duration = Duration::from_hours(24);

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
    let request = AtomicRequest {
        checks: &checks,
        permits: None,
    };
    let atomics = vec![request; attempts];
    let outcomes = check_atomic_batch(Arc::new(limiter.clone()), &atomics, "", DAY).await;
    let decisions = outcomes
        .into_iter()
        .map(|(it, _)| it.into_result().unwrap());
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
        assert!(matches!(reserved, Err(Error::RateLimitExceeded { .. })));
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

/// Blocks the key `key` of the policy `api`, which allows 5 permits.
type Block = fn(&Engine);

const BLOCKS: [(&str, Block); 3] = [
    ("an admin's block", |engine| {
        let target = PolicyKey::named("api", "key");
        let value = KeyOverride::blocked();
        execute(engine, &RequestBody::SetOverride { target, value });
    }),
    ("a pause", |engine| {
        let target = PolicyKey::named("api", "key");
        let duration_ms = 3_600_000;
        execute(
            engine,
            &RequestBody::Pause {
                target,
                duration_ms,
                literal: false,
            },
        );
    }),
    ("block_for", |engine| while is_allowed(engine) {}),
];

fn failing_open() -> Arc<Engine> {
    let file = r#"policy.api = { limit = "5/hour", block_for = "2day", on_failure = "allow" }"#;
    let policies = PolicyFile::parse("limits.toml", file).unwrap().value;
    open_on(&Arc::new(MemoryStore::new()), &policies)
}

fn execute(engine: &Engine, body: &RequestBody<'_>) -> ResponseBody {
    engine
        .commands()
        .execute(body, OnEvicted::Load)
        .unwrap()
        .body
}

fn is_allowed(engine: &Engine) -> bool {
    engine.check_one("api", "key", 1).decision.unwrap().allowed
}

#[tokio::test]
async fn every_block_denies_a_repeated_reservation() {
    for (name, block) in BLOCKS {
        let engine = failing_open();
        let is_reserved = |id| {
            let request = RequestBody::Reserve {
                check: CheckRequest::named("api", "key", 1),
                terms: ReservationTerms {
                    ttl_ms: Some(3_600_000),
                    id,
                    idempotency_key: Some(7),
                },
                if_needed: false,
            };
            let response = execute(&engine, &request);
            matches!(response, ResponseBody::Reserved { decision, .. } if decision.allowed)
        };
        assert!(is_reserved(1));
        block(&engine);
        assert!(!is_reserved(1), "{name}, the same attempt");
        assert!(!is_reserved(2), "{name}, another attempt");
    }
}

#[tokio::test]
async fn every_block_denies_during_a_quarantine() {
    for (name, block) in BLOCKS {
        let engine = failing_open();
        block(&engine);
        engine.quarantine().begin(engine.now());
        assert!(!is_allowed(&engine), "{name}");
    }
}

#[tokio::test]
async fn every_block_denies_after_the_disk_has_failed() {
    for (name, block) in BLOCKS {
        let engine = failing_open();
        block(&engine);
        engine.states().fail_stop().trip(StoreError::Closed);
        assert!(!is_allowed(&engine), "{name}");
        let other = engine.check_one("api", "other", 1).decision.unwrap();
        assert!(other.allowed && !other.is_counted());
    }
}

#[tokio::test]
async fn no_block_waits_for_replicas_and_then_fails_open() {
    for (name, block) in BLOCKS {
        let engine = failing_open();
        let slot = engine.resolver().slot_of("key");
        engine.table().replicated_slots.set(slot, true);
        block(&engine);
        assert_eq!(engine.check_one("api", "key", 1).barrier, None, "{name}");
    }
}

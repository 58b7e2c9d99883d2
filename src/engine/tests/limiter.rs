//! The embedded limiter, with and without a data directory.

use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use ratelimit_core::api::{Check, Error, RateLimiter};
use ratelimit_core::decision::Decision;
use ratelimit_core::policy::{Durability, Limit, Limits, Policy, PolicySet};
use ratelimit_core::protocol::error::WireError;

use crate::{Limiter, LimiterOptions};

fn policies(limit: &str, durability: Durability) -> PolicySet {
    let mut set = PolicySet::default();
    let policy = Policy {
        durability: Some(durability),
        ..Policy::new(limit.parse::<Limits>().unwrap())
    };
    set.policies.insert("api".to_owned(), policy);
    set
}

fn in_memory(limit: &str) -> Limiter {
    Limiter::open(LimiterOptions::in_memory(policies(limit, Durability::None))).unwrap()
}

async fn allowed(limiter: &Limiter, key: &str) -> bool {
    limiter.check("api", key).await.unwrap().allowed
}

async fn remaining(limiter: &Limiter, key: &str) -> u64 {
    limiter.peek("api", key).cost(0).await.unwrap().remaining
}

fn refusal(result: Result<Decision, Error>) -> WireError {
    result.unwrap_err().refusal().unwrap().clone()
}

#[tokio::test]
async fn a_check_counts_its_cost_and_a_peek_counts_nothing() {
    let limiter = in_memory("5/hour");
    assert!(limiter.peek("api", "user").cost(5).await.unwrap().allowed);
    let decision = limiter.check("api", "user").cost(3).await.unwrap();
    assert_eq!((decision.allowed, decision.remaining), (true, 2));
    assert!(!limiter.peek("api", "user").cost(3).await.unwrap().allowed);
    assert_eq!(remaining(&limiter, "user").await, 2);
}

#[tokio::test]
async fn errors_are_the_same_as_the_clients() {
    let limiter = in_memory("5/hour");
    let empty_key = limiter.check("api", "").await;
    assert!(matches!(empty_key, Err(Error::InvalidKey(_))));
    let unknown = refusal(limiter.check("other", "user").await);
    assert!(matches!(unknown, WireError::UnknownPolicy { .. }));
    let too_costly = refusal(limiter.check("api", "user").cost(6).await);
    assert_eq!(too_costly, WireError::CostAboveLimit { cost: 6, limit: 5 });
}

#[tokio::test]
async fn inline_limits_must_be_enabled_and_can_be_refunded_and_reset() {
    let limiter = in_memory("5/hour");
    let limit: Limit = "1/hour".parse().unwrap();
    let check = || limiter.check("login", "user").limits(limit);
    assert_eq!(refusal(check().await), WireError::InlineLimitsDisabled);
    let mut set = policies("5/hour", Durability::None);
    set.allow_inline_limits = true;
    limiter.set_policies(&set).unwrap();
    let grant = check().await.unwrap().grant.unwrap();
    assert!(!check().await.unwrap().allowed);

    let refund = limiter.refund("login", "user", grant).limits(limit);
    assert_eq!(refund.await.unwrap(), 1);
    assert!(check().await.unwrap().allowed);
    limiter.reset("native/login", "user").await.unwrap();
    assert!(check().await.unwrap().allowed);
}

#[tokio::test]
async fn a_batch_returns_decisions_and_errors_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let options = LimiterOptions::at(dir.path(), policies("3/hour", Durability::Process));
    let limiter = Limiter::open(options).unwrap();
    let checks = [
        ("api", "", 1),
        ("api", "a", 2),
        ("api", "", 1),
        ("other", "a", 1),
        ("api", "a", 2),
        ("api", "b", 1),
    ];
    let results = limiter.check_batch(checks).await.into_iter();
    let allowed: Vec<_> = results.map(|result| Some(result.ok()?.allowed)).collect();
    assert_eq!(
        allowed,
        [None, Some(true), None, None, Some(false), Some(true)]
    );
}

#[tokio::test]
async fn an_atomic_check_counts_all_of_its_parts_or_none() {
    let limiter = in_memory("3/hour");
    let checks = || [Check::new("api", "a"), Check::new("api", "b").cost(2)];
    assert!(limiter.check_all(checks()).await.unwrap().allowed);
    assert!(!limiter.check_all(checks()).await.unwrap().allowed);
    assert_eq!(remaining(&limiter, "a").await, 2);
    assert_eq!(remaining(&limiter, "b").await, 1);
}

#[tokio::test]
async fn a_reservation_can_be_settled_or_cancelled() {
    let limiter = in_memory("10/hour");
    let reserve = async |estimate| {
        let reserved = limiter.reserve("api", "user", estimate).await;
        reserved.ok().map(|reserved| reserved.reservation)
    };
    let reservation = reserve(8).await.unwrap();
    assert!(reserve(8).await.is_none());
    reservation.settle(3).await.unwrap();
    assert_eq!(remaining(&limiter, "user").await, 7);
    reserve(7).await.unwrap().cancel().await.unwrap();
    assert_eq!(remaining(&limiter, "user").await, 7);
}

#[tokio::test(start_paused = true)]
async fn renewal_notices_a_reservation_that_was_closed_elsewhere() {
    let limiter = in_memory("10/hour");
    let reserve = async |ttl| {
        let call = limiter.reserve("api", "user", 1).id("job").ttl(ttl);
        call.await.unwrap().reservation
    };
    // The first request sets the real time to live; the repeat only renews more often.
    let first = reserve(Duration::from_secs(3600)).await;
    let renewed = reserve(Duration::from_millis(30)).await;
    first.cancel().await.unwrap();
    let error = renewed.renewal_failed().await;
    assert_eq!(error.refusal(), Some(&WireError::UnknownReservation));
}

#[tokio::test]
async fn the_renewal_task_ends_with_its_reservation() {
    let limiter = in_memory("10/hour");
    let metrics = tokio::runtime::Handle::current().metrics();
    let reserve = async || limiter.reserve("api", "user", 1).await.unwrap().reservation;
    let settled = reserve().await;
    let dropped = reserve().await;
    tokio::task::yield_now().await;
    assert_eq!(metrics.num_alive_tasks(), 2);
    settled.settle(1).await.unwrap();
    drop(dropped);
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
    assert_eq!(metrics.num_alive_tasks(), 0);
}

#[tokio::test]
async fn a_shadow_policy_counts_what_enforcement_would_count() {
    let mut set = policies("3/hour", Durability::None);
    let shadow = |limit: &str| Policy {
        shadow: true,
        ..Policy::new(limit.parse::<Limit>().unwrap())
    };
    set.policies.insert("tight".to_owned(), shadow("1/hour"));
    set.policies.insert("loose".to_owned(), shadow("9/hour"));
    let limiter = Limiter::open(LimiterOptions::in_memory(set)).unwrap();
    let checks = ["api", "tight", "loose"].map(|policy| (policy, "user"));
    for n in 0..6 {
        let all = limiter.check_all(checks).await.unwrap();
        assert_eq!(
            (all.allowed, all.decisions[1].shadow_denied),
            (n < 3, n > 0)
        );
    }
    for ((policy, key), used) in checks.into_iter().zip([3, 1, 3]) {
        assert_eq!(
            limiter.usage(policy, key).await.unwrap().limits[0].used,
            used
        );
    }
}

#[tokio::test]
async fn a_reservation_of_several_keys_is_idempotent_and_settled_per_check() {
    let limiter = in_memory("10/hour");
    let reserve = async |costs: [u64; 2], id| {
        let checks = [("api", "a", costs[0]), ("api", "b", costs[1])];
        limiter
            .reserve_all(checks)
            .id(id)
            .await
            .ok()
            .map(|reserved| reserved.reservation)
    };
    let left = async || {
        [
            remaining(&limiter, "a").await,
            remaining(&limiter, "b").await,
        ]
    };
    drop(reserve([2, 8], "job-1").await.unwrap());
    let repeat = reserve([2, 8], "job-1").await.unwrap();
    assert!(reserve([2, 8], "job-2").await.is_none());
    assert!(reserve([2, 9], "job-1").await.is_none(), "not a repeat");
    assert_eq!(left().await, [8, 2]);

    repeat.renew().await.unwrap();
    let repeat = repeat.settle(1).await.unwrap_err().into_reservation();
    repeat.unwrap().settle_all([5, 1]).await.unwrap();
    assert_eq!(left().await, [5, 9]);
}

#[tokio::test]
async fn an_inline_policy_can_be_reserved_read_and_reset() {
    let set = PolicySet {
        allow_inline_limits: true,
        ..PolicySet::default()
    };
    let limiter = Limiter::open(LimiterOptions::in_memory(set)).unwrap();
    let limits = ["5/hour", "8/day"].map(|limit| limit.parse().unwrap());
    let limits = Limits::new(limits.to_vec()).unwrap();
    let reserved = limiter.reserve("jobs", "user", 2).limits(limits.clone());
    reserved.await.unwrap().reservation.settle(6).await.unwrap();
    let usage = async || {
        let usage = limiter.usage("jobs", "user").limits(limits.clone()).await;
        let summary =
            |one: &ratelimit_core::api::Usage| (one.window.as_secs(), one.used, one.remaining);
        usage
            .unwrap()
            .limits
            .iter()
            .map(summary)
            .collect::<Vec<_>>()
    };
    assert_eq!(usage().await, [(3600, 6, 0), (86_400, 6, 2)]);
    limiter
        .reset("jobs", "user")
        .limits(limits.clone())
        .await
        .unwrap();
    assert_eq!(usage().await, [(3600, 0, 5), (86_400, 0, 8)]);
}

#[tokio::test]
async fn refund_and_reset_return_permits() {
    let limiter = in_memory("10/hour");
    assert!(allowed(&limiter, "user").await);
    let grant = limiter.check("api", "user").cost(4).await.unwrap().grant;
    let refunded = limiter.refund("api", "user", grant.unwrap()).await;
    assert_eq!(refunded.unwrap(), 4);
    assert_eq!(remaining(&limiter, "user").await, 9);
    limiter.reset("api", "user").await.unwrap();
    assert_eq!(remaining(&limiter, "user").await, 10);
}

#[tokio::test]
async fn wait_sleeps_until_the_request_is_allowed() {
    let limiter = in_memory("1/50ms");
    for _ in 0..3 {
        let call = limiter
            .wait("api", "user")
            .max_wait(Duration::from_secs(30));
        call.await.unwrap();
    }
}

#[tokio::test]
async fn a_limiter_can_be_used_as_a_trait_object() {
    let limiter: Arc<dyn RateLimiter> = Arc::new(in_memory("1/hour"));
    for _ in 0..2 {
        let results = limiter.check_batch([Check::new("api", "user")]).await;
        assert!(results[0].as_ref().unwrap().allowed);
        limiter.reset("api", "user").await.unwrap();
    }
}

#[tokio::test]
async fn code_that_reserves_and_charges_needs_only_the_trait() {
    async fn work(limiter: &impl RateLimiter) -> Result<u64, Error> {
        let reservation = limiter.reserve("api", "a", 8).await?.reservation;
        reservation.settle(3).await?;
        Ok(limiter.charge("api", "a").cost(2).await?.remaining)
    }

    let limiter: Arc<dyn RateLimiter> = Arc::new(in_memory("10/hour"));
    assert_eq!(work(&limiter).await.unwrap(), 5);
    let denial = work(&limiter).await.unwrap_err();
    assert!(matches!(denial, Error::RateLimitExceeded { .. }));
}

#[tokio::test]
async fn an_admission_holds_a_permit_only_under_a_concurrency_limit() {
    for (limits, is_concurrency) in [("9/hour", false), ("9/hour, 1 concurrent", true)] {
        let limiter = in_memory(limits);
        let admit = async || limiter.admit(vec![("api", "a", 2).into()]).await.unwrap();
        let first = admit().await;
        assert_eq!(first.holds_permit(), is_concurrency);
        assert_eq!(admit().await.decision.allowed, !is_concurrency);

        first.release().await;
        assert!(admit().await.decision.allowed);
        let used = limiter.usage("api", "a").await.unwrap().limits[0].used;
        assert_eq!(used, if is_concurrency { 4 } else { 6 });
    }
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn keys_beyond_max_keys_are_evicted_without_losing_counts() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = LimiterOptions::at(dir.path(), policies("3/hour", Durability::Process));
    options.max_keys = 500;
    let limiter = Limiter::open(options.clone()).unwrap();
    let keys: Vec<String> = (0..3000).map(|n| format!("user-{n}")).collect();
    for round in 0..4 {
        for key in &keys {
            assert_eq!(
                allowed(&limiter, key).await,
                round < 3,
                "{key} in round {round}"
            );
        }
    }
    limiter.close().await.unwrap();

    let limiter = Limiter::open(options).unwrap();
    for key in &keys {
        assert!(!allowed(&limiter, key).await, "{key} after a restart");
    }
    limiter.close().await.unwrap();
}

#[tokio::test]
async fn each_clone_can_be_closed() {
    let dir = tempfile::tempdir().unwrap();
    let policies = policies("3/hour", Durability::Process);
    let on_disk = LimiterOptions::at(dir.path(), policies.clone());
    for options in [LimiterOptions::in_memory(policies), on_disk] {
        let limiter = Limiter::open(options).unwrap();
        assert!(allowed(&limiter, "user").await);
        limiter.clone().close().await.unwrap();
        limiter.close().await.unwrap();
    }
}

#[tokio::test]
async fn in_memory_keys_keep_working_after_a_clone_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = LimiterOptions::at(dir.path(), policies("3/hour", Durability::None));
    options.max_keys = 10;
    let limiter = Limiter::open(options).unwrap();
    let keys: Vec<String> = (0..40).map(|n| format!("user-{n}")).collect();
    for key in &keys {
        assert!(allowed(&limiter, key).await);
    }
    limiter.clone().close().await.unwrap();
    let mut in_memory = Vec::new();
    let mut evicted = Vec::new();
    for key in &keys {
        match limiter.peek("api", key).await {
            Ok(_) => in_memory.push(key),
            Err(_) => evicted.push(key),
        }
    }
    assert!(!in_memory.is_empty() && !evicted.is_empty());
    for key in &in_memory {
        assert!(allowed(&limiter, key).await);
    }
    for key in evicted {
        let error = refusal(limiter.check("api", key).await);
        assert_eq!(error, WireError::StorageFailed, "{key}");
    }
    // All keys in memory are dirty, so freeing capacity for a new one would need a write.
    for n in 0..10 {
        let new = format!("new-{n}");
        assert!(limiter.check("api", &new).await.is_err(), "{new}");
    }
    let longer = policies("3/day", Durability::None);
    assert!(limiter.set_policies(&longer).is_err());
    for expected in [true, false] {
        for key in &in_memory {
            assert_eq!(allowed(&limiter, key).await, expected, "{key}");
        }
    }
}

#[tokio::test]
async fn a_policy_that_fails_open_allows_a_check_whose_commit_fails() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = policies("3/hour", Durability::Process);
    set.policies.get_mut("api").unwrap().on_failure = ratelimit_core::policy::OnFailure::Allow;
    let limiter = Limiter::open(LimiterOptions::at(dir.path(), set)).unwrap();
    assert!(allowed(&limiter, "user").await);
    limiter.clone().close().await.unwrap();
    let decision = limiter.check("api", "user").await.unwrap();
    assert!(decision.allowed && decision.is_degraded(), "{decision:?}");
}

#[tokio::test]
async fn close_fails_if_the_data_directory_was_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    let options = LimiterOptions::at(&path, policies("3/hour", Durability::Process));
    let limiter = Limiter::open(options).unwrap();
    assert!(allowed(&limiter, "user").await);
    std::fs::remove_dir_all(&path).unwrap();
    let error = limiter.close().await.unwrap_err();
    assert_eq!(error.refusal(), Some(&WireError::StorageFailed));
}

#[tokio::test]
async fn a_full_table_that_cannot_evict_rejects_new_keys_and_keeps_the_old() {
    let mut options = LimiterOptions::in_memory(policies("1/hour", Durability::None));
    options.max_keys = 10;
    let limiter = Limiter::open(options).unwrap();
    for n in 0..10 {
        assert!(allowed(&limiter, &format!("user-{n}")).await);
    }
    let error = refusal(limiter.check("api", "user-10").await);
    assert!(matches!(error, WireError::Overloaded { .. }), "{error:?}");
    for n in 0..10 {
        assert!(!allowed(&limiter, &format!("user-{n}")).await);
    }
}

#[tokio::test]
async fn a_changed_limit_applies_immediately_and_keeps_the_counts() {
    let limiter = in_memory("5/hour");
    for _ in 0..5 {
        assert!(allowed(&limiter, "user").await);
    }
    for (limit, expected) in [("7/hour", (true, 7, 1)), ("2/hour", (false, 2, 0))] {
        let set = policies(limit, Durability::None);
        limiter.set_policies(&set).unwrap();
        let decision = limiter.check("api", "user").await.unwrap();
        assert_eq!(
            (decision.allowed, decision.limit, decision.remaining),
            expected
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

    #[test]
    fn any_string_of_1_to_256_bytes_is_a_distinct_key(
        keys in prop::collection::btree_set("\\PC{1,64}", 1..20),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let limiter = in_memory("1/hour");
            for expected in [true, false] {
                for key in &keys {
                    assert_eq!(allowed(&limiter, key).await, expected, "{key:?}");
                }
            }
        });
    }
}

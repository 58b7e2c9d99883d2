//! Degraded decisions, shadow mode, what the counters record, and the order within a batch.

use std::sync::atomic::{AtomicUsize, Ordering};

use ratelimit_core::policy::{Durability, Limit, OnFailure, Policy, PolicySet};
use ratelimit_core::protocol::client::{
    CheckRequest, RequestBody, ReservationTerms, ResponseBody, WireSource,
};
use ratelimit_core::protocol::error::WireError;

use crate::storage::store::{StoreError, StoreOp};
use crate::test_util::{open_engine, open_with, options, policies};
use crate::{CheckMode, DegradedReason, NodeRole, OnEvicted};

#[tokio::test]
async fn after_a_storage_failure_shadow_policies_allow_and_others_fail() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = PolicySet::default();
    for (name, shadow) in [("plain", false), ("trial", true)] {
        let limit: Limit = "1/s".parse().unwrap();
        let mut policy = Policy::new(limit);
        policy.shadow = shadow;
        set.policies.insert(name.to_owned(), policy);
    }
    let engine = open_with(dir.path(), &set);
    engine.fail_stop().trip(StoreError::Failed {
        operation: StoreOp::Append,
        source: "injected".into(),
    });
    let decision = engine.check_one("trial", "key", 1).decision.unwrap();
    assert!(decision.allowed && decision.source == WireSource::Degraded);
    let rejected = engine.check_one("plain", "key", 1).decision;
    assert_eq!(rejected, Err(WireError::StorageFailed));
    for policy in engine.policies().metrics() {
        let counts = policy.degraded_by_reason[DegradedReason::StorageFailed as usize];
        let expected = (u64::from(policy.policy == "trial"), 0);
        assert_eq!((counts.allowed, counts.denied), expected);
    }
    let status = engine.status();
    assert_eq!((status.degraded, status.errors), (1, 1));
}

#[tokio::test]
async fn degraded_shadow_mode_reports_a_denial_only_if_on_failure_is_deny() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = PolicySet::default();
    let cases = [("closed", OnFailure::Deny), ("open", OnFailure::Allow)];
    for (name, on_failure) in cases {
        let mut policy = Policy::new("1/s".parse::<Limit>().unwrap());
        (policy.shadow, policy.on_failure) = (true, on_failure);
        set.policies.insert(name.to_owned(), policy);
    }
    let engine = open_with(dir.path(), &set);
    engine.fail_stop().trip(StoreError::Failed {
        operation: StoreOp::Append,
        source: "injected".into(),
    });
    for (name, on_failure) in cases {
        let decision = engine.check_one(name, "key", 1).decision.unwrap();
        let actual = (decision.allowed, decision.shadow_denied);
        assert_eq!(actual, (true, on_failure == OnFailure::Deny), "{name}");
    }
}

#[tokio::test]
async fn shadow_mode_allows_a_cost_above_the_limit() {
    let dir = tempfile::tempdir().unwrap();
    let mut policy = Policy::new("3/hour".parse::<Limit>().unwrap());
    policy.shadow = true;
    let mut set = PolicySet::default();
    set.policies.insert("trial".to_owned(), policy);
    let engine = open_with(dir.path(), &set);
    for (cost, shadow_denied, remaining) in [(4, true, 3), (1, false, 2), (4, true, 2)] {
        let decision = engine.check_one("trial", "key", cost).decision.unwrap();
        assert!(decision.allowed, "{decision:?}");
        let actual = (decision.shadow_denied, decision.remaining);
        assert_eq!(actual, (shadow_denied, remaining), "a cost of {cost}");
        assert_eq!((decision.limit, decision.retry_after_ms), (3, 0));
    }
}

#[tokio::test]
async fn a_cost_above_the_limit_counts_as_denied_and_not_as_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = PolicySet::default();
    let limit: Limit = "3/hour".parse().unwrap();
    set.policies.insert("api".to_owned(), Policy::new(limit));
    let engine = open_with(dir.path(), &set);
    let requests = [CheckRequest::named("api", "key", 4)];
    let mut decisions = Vec::new();
    engine.check_batch(
        &requests,
        CheckMode::Consume,
        OnEvicted::Load,
        &mut decisions,
    );
    let above = WireError::CostAboveLimit { cost: 4, limit: 3 };
    assert_eq!(decisions[0].decision, Err(above));
    assert_eq!(engine.policies().metrics()[0].denied, 1);
    let status = engine.status();
    assert_eq!((status.denials, status.errors), (1, 0));
}

#[tokio::test]
async fn a_degraded_decision_reports_the_keys_override() {
    let dir = tempfile::tempdir().unwrap();
    let limit = |text: &str| text.parse::<Limit>().unwrap();
    let mut policy = Policy::new(limit("5/hour"));
    let override_limits = limit("9/hour").into();
    policy.on_failure = OnFailure::Allow;
    policy.exact.insert("own".to_owned(), override_limits);
    let mut set = PolicySet::default();
    set.policies.insert("api".to_owned(), policy);
    let engine = open_with(dir.path(), &set);
    let now = engine.now();
    engine.quarantine().begin(now);
    for (key, expected) in [("own", 9), ("other", 5)] {
        let quarantined = engine.check_one("api", key, 1).decision.unwrap();
        assert_eq!((quarantined.allowed, quarantined.limit), (true, expected));
        let unreachable = engine
            .owner_unreachable(&CheckRequest::named("api", key, 1))
            .unwrap();
        assert_eq!((unreachable.allowed, unreachable.limit), (true, expected));
    }
}

#[tokio::test]
async fn an_oversized_reservation_and_an_unknown_cancel_do_not_count_as_errors() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &policies(Durability::Process));
    let check = CheckRequest::named("api", "key", 4);
    let target = check.target.clone();
    let reserve = RequestBody::Reserve {
        check,
        terms: ReservationTerms {
            ttl_ms: Some(1000),
            id: 1,
            idempotency_key: None,
        },
        if_needed: false,
    };
    let rejected = engine
        .commands()
        .execute(&reserve, OnEvicted::Load)
        .unwrap()
        .body;
    let expected = WireError::CostAboveLimit { cost: 4, limit: 3 };
    assert_eq!(rejected, ResponseBody::Failed(expected));
    let cancel = RequestBody::Cancel {
        target,
        reservation: 7,
    };
    let unknown = engine
        .commands()
        .execute(&cancel, OnEvicted::Load)
        .unwrap()
        .body;
    assert_eq!(unknown, ResponseBody::Failed(WireError::UnknownReservation));
    let status = engine.status();
    assert_eq!((status.denials, status.errors), (1, 0));
}

/// The threads race to insert each key, so a batch can find its key missing at first, and then not.
#[test]
fn the_checks_of_one_key_in_a_batch_take_effect_in_order() {
    const THREADS: usize = 4;
    let mut set = PolicySet::default();
    let limit: Limit = "1000/hour".parse().unwrap();
    set.policies.insert("api".to_owned(), Policy::new(limit));
    let mut options = options(None, NodeRole::Standalone);
    options.max_keys = 100_000;
    let engine = open_engine(&options, &set).unwrap();

    // Each key gets four batches, usually from different threads at about the same time.
    let next_key = AtomicUsize::new(0);
    let check_keys = || {
        for _ in 0..5000 {
            let key = (next_key.fetch_add(1, Ordering::Relaxed) / THREADS).to_string();
            let checks = vec![CheckRequest::named("api", &key, 1); 16];
            let mut decisions = Vec::new();
            engine.check_batch(&checks, CheckMode::Consume, OnEvicted::Load, &mut decisions);
            let remaining = decisions
                .into_iter()
                .map(|it| it.decision.unwrap().remaining);
            let remaining: Vec<_> = remaining.collect();
            assert!(remaining.is_sorted_by(|a, b| a > b), "{remaining:?}");
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(check_keys);
        }
    });
}

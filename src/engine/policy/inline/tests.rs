use ratelimit_core::policy::{Durability, Policy, PolicySet};
use ratelimit_core::protocol::client::{CheckRequest, PolicyKey, PolicyRef, WireDecision};
use strum::VariantArray;

use super::*;
use crate::policy::registry::INLINE_POLICIES_LABEL;
use crate::table::KeyUpdate;
use crate::telemetry::metrics::CounterBatch;
use crate::test_util::{open_engine, options, policies};
use crate::{CheckMode, Engine, NodeRole, OnEvicted};

const SECOND: u64 = 1000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// `api` at 3 per hour, and inline limits.
fn set() -> PolicySet {
    PolicySet {
        allow_inline_limits: true,
        ..policies(Durability::Process)
    }
}

fn open(dir: &tempfile::TempDir) -> Arc<Engine> {
    let mut options = options(Some(dir.path()), NodeRole::Standalone);
    options.max_keys = 100_000;
    open_engine(&options, &set()).unwrap()
}

fn target<'a>(namespace: Namespace, name: &'a str, limits: &[(u64, u64)]) -> PolicyKey<'a> {
    let policy = PolicyRef::Inline {
        namespace,
        name,
        limits: limits
            .iter()
            .map(|&(permits, ms)| RawLimit::window(permits, ms))
            .collect(),
    };
    PolicyKey { policy, key: "key" }
}

fn native<'a>(name: &'a str, limits: &[(u64, u64)]) -> PolicyKey<'a> {
    target(Namespace::Native, name, limits)
}

fn check(engine: &Engine, target: PolicyKey<'_>) -> WireDecision {
    let requests = [CheckRequest::new(target, 1)];
    let mut decisions = Vec::new();
    engine.check_batch(
        &requests,
        CheckMode::Consume,
        OnEvicted::Load,
        &mut decisions,
    );
    decisions.pop().unwrap().decision.unwrap()
}

fn reset(engine: &Engine, target: &PolicyKey<'_>) -> u64 {
    let result = engine
        .commands()
        .update(target, KeyUpdate::Reset, OnEvicted::Load);
    let (applied, _) = result.unwrap();
    applied.cleared.permits
}

/// Counts a key under each of 4,500 distinct sets of windows that last for about a year.
fn flood(engine: &Engine, limits_per_policy: u64) {
    for n in 0..4500 {
        let limits: Vec<_> = (1..=limits_per_policy)
            .map(|index| (5, 365 * DAY / index - n))
            .collect();
        assert!(check(engine, native(&format!("flood-{n}"), &limits)).allowed);
    }
}

#[tokio::test]
async fn namespaces_and_configured_policies_share_no_counts() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    assert!(engine.check_one("api", "key", 3).decision.unwrap().allowed);
    let targets: Vec<_> = Namespace::VARIANTS
        .iter()
        .map(|&namespace| target(namespace, "api", &[(1, HOUR)]))
        .collect();
    for target in &targets {
        assert!(check(&engine, target.clone()).allowed, "{target:?}");
    }
    for target in &targets {
        assert!(!check(&engine, target.clone()).allowed, "{target:?}");
        assert_eq!(reset(&engine, target), 1);
    }
    assert!(!engine.check_one("api", "key", 1).decision.unwrap().allowed);
}

#[tokio::test]
async fn no_name_reaches_an_inline_policy_of_another_namespace() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    check(&engine, target(Namespace::Redis, "throttle", &[(1, HOUR)]));
    for name in ["throttle", "redis/throttle"] {
        let named = engine.check_one(name, "key", 1).decision;
        assert!(matches!(named, Err(WireError::UnknownPolicy { .. })));
    }
    let qualified = engine.inspect(&native("redis/throttle", &[(1, HOUR)]));
    assert!(matches!(
        qualified,
        Err(WireError::InvalidInlineLimit { .. })
    ));
}

#[tokio::test]
async fn changing_the_limits_keeps_the_usage() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let steps: [(&[(u64, u64)], _); 6] = [
        (&[(2, HOUR)], (true, 1)),
        (&[(1, HOUR)], (false, 0)),
        (&[(3, DAY)], (true, 1)),
        (&[(1000, HOUR)], (true, 997)),
        (&[(9, 10 * MINUTE), (4, DAY)], (true, 0)),
        (&[(4, HOUR)], (false, 0)),
    ];
    for (limits, expected) in steps {
        let decision = check(&engine, native("own", limits));
        assert_eq!(
            (decision.allowed, decision.remaining),
            expected,
            "{limits:?}"
        );
    }
}

#[tokio::test]
async fn reading_a_key_with_a_shorter_window_does_not_expire_its_counts() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    assert!(check(&engine, native("own", &[(1, DAY)])).allowed);
    engine.committer().flush().await.unwrap();
    let target = native("own", &[(100, HOUR)]);
    assert_eq!(engine.inspect(&target).unwrap().limits[0].buckets.len(), 1);
    let peeked = engine.check_single(&CheckRequest::new(target, 0), CheckMode::Peek);
    assert_eq!(peeked.decision.unwrap().remaining, 99);
    assert_eq!(engine.table().sweep(engine.now().plus_ms(2 * HOUR)), 0);
    assert!(!check(&engine, native("own", &[(1, DAY)])).allowed);
}

#[tokio::test]
async fn a_flood_of_windows_leaves_other_callers_and_configured_policies_unaffected() {
    for limits_per_policy in [1, 4] {
        let dir = tempfile::tempdir().unwrap();
        let mut engine = open(&dir);
        flood(&engine, limits_per_policy);
        engine.close().await.unwrap();
        drop(engine);
        engine = open(&dir);

        let cases: [(&[(u64, u64)], u64); 4] = [
            (&[(1, HOUR + 1)], HOUR + 1),
            (&[(100, SECOND), (1, 3 * MINUTE)], 3 * MINUTE),
            (&[(1, DAY), (100, MINUTE)], DAY),
            (&[(100, 7 * SECOND), (1, 45 * MINUTE)], 45 * MINUTE),
        ];
        for (n, (limits, window_ms)) in cases.into_iter().enumerate() {
            for allowed in [true, false] {
                let decision = check(&engine, native(&format!("own-{n}"), limits));
                assert_eq!((decision.allowed, decision.window_ms), (allowed, window_ms));
            }
        }
        let mut set = set();
        let limit = Limit::from_millis(1, HOUR + 7).unwrap();
        set.policies.insert("new".to_owned(), Policy::new(limit));
        engine.activate_policies(&set).unwrap();
        let configured = engine.check_one("new", "key", 1).decision.unwrap();
        assert_eq!(configured.window_ms, HOUR + 7);
    }
}

#[tokio::test]
async fn a_key_keeps_its_window_and_its_counts_during_and_after_a_flood() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(&dir);
    let check_own = |engine: &Engine| {
        let decision = check(engine, native("own", &[(5, 300 * DAY + 1)]));
        assert_eq!(decision.window_ms, 300 * DAY + 1);
        decision.remaining
    };
    // Counted first under another window.
    check(&engine, native("own", &[(5, 300 * DAY)]));
    for n in 0..1500 {
        check(&engine, native(&format!("flood-{n}"), &[(5, HOUR + n)]));
    }
    assert_eq!(check_own(&engine), 3);
    engine.close().await.unwrap();
    drop(engine);
    engine = open(&dir);
    assert_eq!(check_own(&engine), 2);

    engine.committer().flush().await.unwrap();
    engine.table().sweep(engine.now().plus_ms(DAY));
    assert_eq!(check_own(&engine), 1);
}

#[tokio::test]
async fn all_inline_policies_share_one_metric_label() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    for n in 0..20 {
        check(&engine, native(&format!("own-{n}"), &[(1, MINUTE)]));
    }
    let metrics = engine.policies().metrics();
    let allowed: Vec<_> = metrics
        .iter()
        .map(|metrics| (&*metrics.policy, metrics.allowed))
        .collect();
    assert_eq!(allowed, [(INLINE_POLICIES_LABEL, 20), ("api", 0)]);
    assert!(!is_policy_name(INLINE_POLICIES_LABEL));
}

#[tokio::test]
async fn a_batch_of_different_inline_policies_updates_the_counters_once() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let decision = engine.check_one("api", "key", 1).decision;
    let resolve = |name| {
        engine
            .resolver()
            .find_policy(&native(name, &[(1, MINUTE)]).policy)
    };
    let inline = ["one", "two", "three"].map(|name| resolve(name).unwrap());
    let allowed = || engine.policies().metrics()[0].allowed;
    let mut batch = CounterBatch::default();
    for policy in &inline {
        batch.record(&policy.counters, &decision);
        assert_eq!(allowed(), 0);
    }
    drop(batch);
    assert_eq!(allowed(), 3);
}

#[tokio::test]
async fn different_limits_under_one_name_are_cached_side_by_side_until_they_are_disabled() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let resolve = |permits| {
        engine
            .resolver()
            .find_policy(&native("own", &[(permits, MINUTE)]).policy)
    };
    let first = [5, 7].map(|permits| (permits, resolve(permits).unwrap()));
    for (permits, policy) in &first {
        assert!(Arc::ptr_eq(policy, &resolve(*permits).unwrap()));
    }
    let disabled = policies(Durability::Process);
    engine.activate_policies(&disabled).unwrap();
    assert_eq!(resolve(5).unwrap_err(), WireError::InlineLimitsDisabled);
}

#[tokio::test]
async fn a_reset_does_not_end_a_quarantine_whichever_limit_it_names() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    let hourly = native("login", &[(3, HOUR)]);
    let policy = engine.resolver().find_policy(&hourly.policy).unwrap();
    let id = engine.state_id(&policy, hourly.key);
    engine.table().quarantines().add_key(id, engine.now());
    let executor = engine.commands();

    assert!(
        executor
            .update(&hourly, KeyUpdate::Reset, OnEvicted::Load)
            .is_err()
    );

    // Under a short window, the quarantine soon appears to be over.
    let brief = native("login", &[(1, 2)]);
    while executor
        .update(&brief, KeyUpdate::Reset, OnEvicted::Load)
        .is_err()
    {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert!(executor.usage(&hourly, OnEvicted::Load).is_err());
    assert!(!resets_without_limits(&engine, "login"));
}

/// Whether a reset succeeds as `ratelimitctl reset` sends it.
fn resets_without_limits(engine: &Engine, name: &str) -> bool {
    let policy = PolicyRef::with_unknown_limits(Namespace::Native, name);
    let target = PolicyKey { policy, key: "key" };
    let result = engine
        .commands()
        .update(&target, KeyUpdate::Reset, OnEvicted::Load);
    result.is_ok()
}

#[tokio::test]
async fn a_check_cannot_leave_out_its_limits_as_a_reset_can() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    assert!(resets_without_limits(&engine, "login"));

    let policy = PolicyRef::with_unknown_limits(Namespace::Native, "login");
    let target = PolicyKey { policy, key: "key" };
    let pending = engine.check_single(&CheckRequest::new(target, 1), CheckMode::Consume);
    assert!(matches!(
        pending.decision,
        Err(WireError::InvalidInlineLimit { .. })
    ));
}

#[tokio::test]
async fn a_reset_without_limits_fails_while_the_keys_slot_is_quarantined() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(&dir);
    assert!(resets_without_limits(&engine, "lost"));
    check(&engine, native("survived", &[(3, HOUR)]));
    let slot = engine.resolver().slot_of("key");
    engine
        .table()
        .quarantines()
        .add_slot(slot, DAY, engine.now());

    let brief = native("brief", &[(1, 2)]);
    while engine.commands().usage(&brief, OnEvicted::Load).is_err() {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert!(!resets_without_limits(&engine, "lost"));
    assert!(!resets_without_limits(&engine, "survived"));
}

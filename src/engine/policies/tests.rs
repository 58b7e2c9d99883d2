use proptest::collection::btree_map;
use proptest::prelude::*;

use super::*;
use crate::engine::metrics::CounterBatch;
use crate::engine::test_util::open_with;
use crate::engine::{CheckMode, OnEvicted};
use crate::protocol::client::{CheckRequest, Namespace, PolicyKey, PolicyRef};

const MINUTE_MS: u64 = 60_000;

/// A set that allows inline limits. If `configured`, it also has the policy `api` at 100 per
/// minute.
fn set(configured: bool) -> PolicySet {
    let mut set = PolicySet {
        allow_request_limits: true,
        ..PolicySet::default()
    };
    if configured {
        let limit: Limit = "100/min".parse().unwrap();
        set.policies.insert("api".to_owned(), Policy::new(limit));
    }
    set
}

/// Uses an inline policy of `permits` per minute.
fn use_inline(
    policies: &PolicyRegistry,
    layouts: &LayoutRegistry,
    name: &str,
    permits: u64,
) -> Arc<ActivePolicy> {
    let inline = policies.get_or_insert_inline(name, &[(permits, MINUTE_MS)], layouts, |_| Ok(()));
    inline.unwrap()
}

fn names(policies: &PolicyRegistry) -> Vec<String> {
    let set = policies.current();
    set.all().map(|policy| policy.name.clone()).collect()
}

#[test]
fn readers_do_not_touch_the_snapshots_reference_count() {
    let policies = PolicyRegistry::new(KeyHasher::new(&[7; 16]));
    let (one, _other) = (policies.current(), policies.current());
    assert_eq!(Arc::strong_count(&one), 1, "readers must not be counted");
}

#[test]
fn an_inline_policy_never_replaces_a_concurrently_configured_one() {
    let (policies, layouts) = (
        PolicyRegistry::new(KeyHasher::new(&[7; 16])),
        LayoutRegistry::default(),
    );
    policies.replace(&set(false), &layouts).unwrap();
    let configure = |_| {
        policies.replace(&set(true), &layouts).unwrap();
        Ok(())
    };
    let limits = [(1_000_000, MINUTE_MS)];
    let inline = policies.get_or_insert_inline("api", &limits, &layouts, configure);
    assert!(matches!(inline, Err(WireError::InvalidInlineLimit { .. })));
    assert!(!policies.current().named("api").unwrap().is_inline);
}

#[test]
fn inline_layouts_leave_capacity_for_configured_policies() {
    let (policies, layouts) = (
        PolicyRegistry::new(KeyHasher::new(&[7; 16])),
        LayoutRegistry::default(),
    );
    policies.replace(&set(false), &layouts).unwrap();
    let rejected = (MINUTE_MS + 1..)
        .map(|window_ms| {
            policies.get_or_insert_inline("own", &[(1, window_ms)], &layouts, |_| Ok(()))
        })
        .find_map(Result::err);
    assert!(matches!(
        rejected,
        Some(WireError::InvalidInlineLimit { .. })
    ));
    policies.replace(&set(true), &layouts).unwrap();
}

#[test]
fn unused_layouts_are_released_and_used_ones_are_kept() {
    let (policies, layouts) = (
        PolicyRegistry::new(KeyHasher::new(&[7; 16])),
        LayoutRegistry::default(),
    );
    policies.replace(&set(true), &layouts).unwrap();
    let use_inline =
        |window_ms| policies.get_or_insert_inline("own", &[(1, window_ms)], &layouts, |_| Ok(()));
    let rejected = (2 * MINUTE_MS..3 * MINUTE_MS).find(|window_ms| use_inline(*window_ms).is_err());
    let rejected = rejected.unwrap();
    // A request in flight may still use a replaced snapshot.
    let before = policies.current();
    layouts.release(std::iter::empty());
    for window_ms in (rejected..).take(100) {
        use_inline(window_ms).unwrap();
    }
    for set in [before, policies.current()] {
        for policy in set.all() {
            let resolved = policy.limits_for("key");
            assert_eq!(
                layouts.get(resolved.layout),
                WindowLayout::from_limits(&resolved.limits)
            );
        }
    }
}

#[test]
fn inline_policies_are_evicted_when_the_layouts_run_out() {
    let (policies, layouts) = (
        PolicyRegistry::new(KeyHasher::new(&[7; 16])),
        LayoutRegistry::default(),
    );
    let mut set = set(false);
    set.max_policies = 10_000;
    policies.replace(&set, &layouts).unwrap();
    let use_inline = |window_ms: u64| {
        let name = format!("own-{window_ms}");
        let inline = policies.get_or_insert_inline(&name, &[(1, window_ms)], &layouts, |_| Ok(()));
        inline.is_ok()
    };
    let rejected = (MINUTE_MS..2 * MINUTE_MS).find(|window_ms| !use_inline(*window_ms));
    let rejected = rejected.unwrap();
    layouts.release(std::iter::empty());
    assert!(use_inline(rejected), "one policy was evicted");
    assert!(!use_inline(rejected + 1));
}

#[test]
fn at_max_policies_the_oldest_inline_policy_is_evicted_and_never_a_configured_one() {
    let (policies, layouts) = (
        PolicyRegistry::new(KeyHasher::new(&[7; 16])),
        LayoutRegistry::default(),
    );
    let mut set = set(true);
    set.max_policies = 3;
    policies.replace(&set, &layouts).unwrap();
    for (name, active) in [
        ("b", &["api", "b"][..]),
        ("a", &["a", "api", "b"]),
        ("c", &["a", "api", "c"]),
        ("a", &["a", "api", "c"]),
        ("b", &["api", "b", "c"]),
    ] {
        use_inline(&policies, &layouts, name, 5);
        assert_eq!(names(&policies), active, "after {name}");
    }
    set.max_policies = 2;
    policies.replace(&set, &layouts).unwrap();
    assert_eq!(names(&policies), ["api", "b"]);
    use_inline(&policies, &layouts, "a", 5);
    assert_eq!(names(&policies), ["a", "api"]);
    set.max_policies = 1;
    policies.replace(&set, &layouts).unwrap();
    let rejected = policies.get_or_insert_inline("a", &[(5, MINUTE_MS)], &layouts, |_| Ok(()));
    assert_eq!(rejected.unwrap_err(), WireError::TooManyPolicies { max: 1 });
    assert_eq!(names(&policies), ["api"]);
}

#[test]
fn changing_an_inline_limit_applies_immediately_and_copies_no_other_policy() {
    let (policies, layouts) = (
        PolicyRegistry::new(KeyHasher::new(&[7; 16])),
        LayoutRegistry::default(),
    );
    policies.replace(&set(true), &layouts).unwrap();
    for n in 0..100 {
        use_inline(&policies, &layouts, &format!("own-{n}"), 5);
    }
    let before = policies.current();
    for permits in [7, 9, 7] {
        let inline = use_inline(&policies, &layouts, "own-50", permits);
        assert_eq!(inline.policy.limits.min_permits(), permits);
        let now = policies.current();
        assert!(Arc::ptr_eq(now.named("own-50").unwrap(), &inline));
        let earlier = before.named("own-50").unwrap();
        assert!(Arc::ptr_eq(&earlier.counters, &inline.counters));
        // A deep copy of the map would hold a second reference to each policy.
        assert!(before.all().all(|policy| Arc::strong_count(policy) == 1));
    }
}

#[tokio::test]
async fn all_inline_policies_share_one_metric_label() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = set(true);
    set.max_policies = 3;
    let engine = open_with(dir.path(), &set);
    for n in 0..20 {
        let name = format!("own-{n}");
        let policy = PolicyRef::Inline {
            namespace: Namespace::Native,
            name: &name,
            limits: vec![(1, MINUTE_MS)],
        };
        let target = PolicyKey { policy, key: "key" };
        let requests = [CheckRequest { target, cost: 1 }];
        engine.check_batch(
            &requests,
            CheckMode::Consume,
            OnEvicted::Load,
            &mut Vec::new(),
        );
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
    let engine = open_with(dir.path(), &set(true));
    let decision = engine.check_one("api", "key", 1).decision;
    let use_inline = |name| engine.inline_policy(name, &[(1, MINUTE_MS)]).unwrap();
    let inline = ["one", "two", "three"].map(use_inline);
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
async fn the_counts_of_an_evicted_inline_policy_apply_when_it_returns() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = set(true);
    set.max_policies = 2;
    let engine = open_with(dir.path(), &set);
    let use_inline = |name| engine.inline_policy(name, &[(1, 60 * MINUTE_MS)]).unwrap();
    let check = |name| {
        engine
            .check_one(name, "key", 1)
            .decision
            .map(|decision| decision.allowed)
    };
    use_inline("first");
    assert_eq!(check("first"), Ok(true));
    use_inline("second");
    assert!(matches!(
        check("first"),
        Err(WireError::UnknownPolicy { .. })
    ));
    use_inline("first");
    assert_eq!(check("first"), Ok(false));
}

fn any_limits() -> impl Strategy<Value = Limits> {
    (1..1000_u64).prop_map(|permits| Limits::from(Limit::from_millis(permits, MINUTE_MS).unwrap()))
}

proptest! {
    #[test]
    fn resolved_limits_match_the_policys_limits_for_the_key(
        limits in any_limits(),
        exact in btree_map("[aé]{1,3}", any_limits(), 0..4),
        prefixes in btree_map("[aé]{1,3}", any_limits(), 0..4),
        key in "[aé]{1,4}",
    ) {
        let policy = Policy { exact, prefixes, ..Policy::new(limits) };
        let (hasher, layouts) = (KeyHasher::new(&[7; 16]), LayoutRegistry::default());
        let active = ActivePolicy::new("api", policy, false, &hasher, &layouts).unwrap();
        prop_assert_eq!(&active.limits_for(&key).limits, active.policy.limits_for(&key));
    }
}

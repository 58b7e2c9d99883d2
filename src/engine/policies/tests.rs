use proptest::collection::btree_map;
use proptest::prelude::*;

use super::*;
use crate::engine::OnEvicted;
use crate::engine::metrics::CounterBatch;
use crate::engine::response::CheckMode;
use crate::engine::test_util::open_with;
use crate::protocol::client::{CheckRequest, PolicyKey, PolicyRef};

const MINUTE_MS: u64 = 60_000;

/// The set that holds `api` to 100 a minute, if it is configured, and lets requests bring limits.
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

/// Brings this many permits a minute along under `name`.
fn bring(
    policies: &PolicyRegistry,
    shapes: &LayoutRegistry,
    name: &str,
    permits: u64,
) -> Arc<ActivePolicy> {
    let brought = policies.get_or_insert_inline(name, &[(permits, MINUTE_MS)], shapes, |_| Ok(()));
    brought.unwrap()
}

fn names(policies: &PolicyRegistry) -> Vec<String> {
    let set = policies.current();
    set.all().map(|policy| policy.name.clone()).collect()
}

#[test]
fn who_reads_the_policies_in_force_writes_to_no_memory_that_others_read() {
    let policies = PolicyRegistry::new(KeyHasher::new(&[7; 16]));
    let (one, _other) = (policies.current(), policies.current());
    assert_eq!(Arc::strong_count(&one), 1, "readers are counted");
}

#[test]
fn limits_that_a_request_brings_never_replace_a_policy_that_was_configured_meanwhile() {
    let (policies, shapes) = (
        PolicyRegistry::new(KeyHasher::new(&[7; 16])),
        LayoutRegistry::default(),
    );
    policies.replace(&set(false), &shapes).unwrap();
    let configure = |_| {
        policies.replace(&set(true), &shapes).unwrap();
        Ok(())
    };
    let limits = [(1_000_000, MINUTE_MS)];
    let brought = policies.get_or_insert_inline("api", &limits, &shapes, configure);
    assert!(matches!(brought, Err(WireError::InvalidInlineLimit { .. })));
    assert!(!policies.current().named("api").unwrap().is_inline);
}

#[test]
fn ever_new_windows_of_requests_leave_room_for_those_that_are_configured() {
    let (policies, shapes) = (
        PolicyRegistry::new(KeyHasher::new(&[7; 16])),
        LayoutRegistry::default(),
    );
    policies.replace(&set(false), &shapes).unwrap();
    let refused = (MINUTE_MS + 1..)
        .map(|window_ms| {
            policies.get_or_insert_inline("own", &[(1, window_ms)], &shapes, |_| Ok(()))
        })
        .find_map(Result::err);
    assert!(matches!(
        refused,
        Some(WireError::InvalidInlineLimit { .. })
    ));
    policies.replace(&set(true), &shapes).unwrap();
}

#[test]
fn windows_that_were_in_use_make_room_for_new_ones_and_those_that_are_keep_their_shapes() {
    let (policies, shapes) = (
        PolicyRegistry::new(KeyHasher::new(&[7; 16])),
        LayoutRegistry::default(),
    );
    policies.replace(&set(true), &shapes).unwrap();
    let bring =
        |window_ms| policies.get_or_insert_inline("own", &[(1, window_ms)], &shapes, |_| Ok(()));
    let refused = (2 * MINUTE_MS..3 * MINUTE_MS).find(|window_ms| bring(*window_ms).is_err());
    let refused = refused.unwrap();
    // A request that is being decided may go by a set that was replaced.
    let before = policies.current();
    shapes.release(std::iter::empty());
    for window_ms in (refused..).take(100) {
        bring(window_ms).unwrap();
    }
    for set in [before, policies.current()] {
        for policy in set.all() {
            let plan = policy.limits_for("key");
            assert_eq!(
                shapes.get(plan.layout),
                WindowLayout::from_limits(&plan.limits)
            );
        }
    }
}

#[test]
fn names_that_hold_all_windows_there_can_be_give_way_to_new_ones() {
    let (policies, shapes) = (
        PolicyRegistry::new(KeyHasher::new(&[7; 16])),
        LayoutRegistry::default(),
    );
    let mut set = set(false);
    set.max_policies = 10_000;
    policies.replace(&set, &shapes).unwrap();
    let bring = |window_ms: u64| {
        let name = format!("own-{window_ms}");
        let brought = policies.get_or_insert_inline(&name, &[(1, window_ms)], &shapes, |_| Ok(()));
        brought.is_ok()
    };
    let refused = (MINUTE_MS..2 * MINUTE_MS).find(|window_ms| !bring(*window_ms));
    let refused = refused.unwrap();
    shapes.release(std::iter::empty());
    assert!(bring(refused), "one name has given way");
    assert!(!bring(refused + 1));
}

#[test]
fn where_no_room_is_left_the_name_that_a_request_brought_first_gives_way_and_no_configured_one() {
    let (policies, shapes) = (
        PolicyRegistry::new(KeyHasher::new(&[7; 16])),
        LayoutRegistry::default(),
    );
    let mut set = set(true);
    set.max_policies = 3;
    policies.replace(&set, &shapes).unwrap();
    for (name, in_force) in [
        ("b", &["api", "b"][..]),
        ("a", &["a", "api", "b"]),
        ("c", &["a", "api", "c"]),
        ("a", &["a", "api", "c"]),
        ("b", &["api", "b", "c"]),
    ] {
        bring(&policies, &shapes, name, 5);
        assert_eq!(names(&policies), in_force, "after {name}");
    }
    set.max_policies = 2;
    policies.replace(&set, &shapes).unwrap();
    assert_eq!(names(&policies), ["api", "b"]);
    bring(&policies, &shapes, "a", 5);
    assert_eq!(names(&policies), ["a", "api"]);
    set.max_policies = 1;
    policies.replace(&set, &shapes).unwrap();
    let refused = policies.get_or_insert_inline("a", &[(5, MINUTE_MS)], &shapes, |_| Ok(()));
    assert_eq!(refused.unwrap_err(), WireError::TooManyPolicies { max: 1 });
    assert_eq!(names(&policies), ["api"]);
}

#[test]
fn limits_that_alternate_under_one_name_each_hold_at_once_and_copy_no_other_policy() {
    let (policies, shapes) = (
        PolicyRegistry::new(KeyHasher::new(&[7; 16])),
        LayoutRegistry::default(),
    );
    policies.replace(&set(true), &shapes).unwrap();
    for n in 0..100 {
        bring(&policies, &shapes, &format!("own-{n}"), 5);
    }
    let before = policies.current();
    for permits in [7, 9, 7] {
        let brought = bring(&policies, &shapes, "own-50", permits);
        assert_eq!(brought.policy.limits.min_permits(), permits);
        let now = policies.current();
        assert!(Arc::ptr_eq(now.named("own-50").unwrap(), &brought));
        let earlier = before.named("own-50").unwrap();
        assert!(Arc::ptr_eq(&earlier.counters, &brought.counters));
        // A copy of the set would hold each of them a second time.
        assert!(before.all().all(|policy| Arc::strong_count(policy) == 1));
    }
}

#[tokio::test]
async fn however_many_names_requests_bring_the_metrics_tell_one_sum_of_them() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = set(true);
    set.max_policies = 3;
    let engine = open_with(dir.path(), &set);
    for n in 0..20 {
        let name = format!("own-{n}");
        let policy = PolicyRef::Inline {
            name: &name,
            limits: vec![(1, MINUTE_MS)],
        };
        let target = PolicyKey { policy, key: "key" };
        let asks = [CheckRequest { target, cost: 1 }];
        engine.check_batch(&asks, CheckMode::Consume, OnEvicted::Load, &mut Vec::new());
    }
    let figures = engine.policies().metrics();
    let told: Vec<_> = figures.iter().map(|it| (&*it.policy, it.allowed)).collect();
    assert_eq!(told, [(INLINE_POLICIES_LABEL, 20), ("api", 0)]);
    assert!(!is_policy_name(INLINE_POLICIES_LABEL));
}

#[tokio::test]
async fn a_batch_of_many_names_that_requests_bring_is_told_to_the_metrics_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open_with(dir.path(), &set(true));
    let decision = engine.check_one("api", "key", 1).decision;
    let bring = |name| engine.inline_policy(name, &[(1, MINUTE_MS)]).unwrap();
    let brought = ["one", "two", "three"].map(bring);
    let told = || engine.policies().metrics()[0].allowed;
    let mut run = CounterBatch::default();
    for policy in &brought {
        run.record(&policy.counters, &decision);
        assert_eq!(told(), 0);
    }
    drop(run);
    assert_eq!(told(), 3);
}

#[tokio::test]
async fn the_counts_of_a_name_that_gave_way_hold_when_a_request_brings_it_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = set(true);
    set.max_policies = 2;
    let engine = open_with(dir.path(), &set);
    let bring = |name| engine.inline_policy(name, &[(1, 60 * MINUTE_MS)]).unwrap();
    let check = |name| {
        engine
            .check_one(name, "key", 1)
            .decision
            .map(|it| it.allowed)
    };
    bring("first");
    assert_eq!(check("first"), Ok(true));
    bring("second");
    assert!(matches!(
        check("first"),
        Err(WireError::UnknownPolicy { .. })
    ));
    bring("first");
    assert_eq!(check("first"), Ok(false));
}

fn any_limits() -> impl Strategy<Value = Limits> {
    (1..1000_u64).prop_map(|permits| Limits::from(Limit::from_millis(permits, MINUTE_MS).unwrap()))
}

proptest! {
    #[test]
    fn a_check_is_held_to_the_limits_that_its_policy_has_for_the_key(
        limits in any_limits(),
        exact in btree_map("[aé]{1,3}", any_limits(), 0..4),
        prefixes in btree_map("[aé]{1,3}", any_limits(), 0..4),
        key in "[aé]{1,4}",
    ) {
        let policy = Policy { exact, prefixes, ..Policy::new(limits) };
        let (hasher, shapes) = (KeyHasher::new(&[7; 16]), LayoutRegistry::default());
        let active = ActivePolicy::new("api", policy, false, &hasher, &shapes).unwrap();
        prop_assert_eq!(&active.limits_for(&key).limits, active.policy.limits_for(&key));
    }
}

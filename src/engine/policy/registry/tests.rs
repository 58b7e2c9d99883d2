use proptest::collection::btree_map;
use proptest::prelude::*;
use ratelimit_core::policy::Limit;

use super::*;

const MINUTE_MS: u64 = 60_000;

#[test]
fn readers_do_not_touch_the_snapshots_reference_count() {
    let policies = PolicyRegistry::new(KeyHasher::new(&[7; 16]));
    let one = policies.current();
    let _other = policies.current();
    assert_eq!(Arc::strong_count(&one), 1, "readers must not be counted");
}

#[test]
fn a_policy_keeps_its_layout_for_as_long_as_it_is_in_use() {
    let policies = PolicyRegistry::new(KeyHasher::new(&[7; 16]));
    let layouts = LayoutRegistry::default();
    let limits = |window_ms| Limits::from(Limit::from_millis(1, window_ms).unwrap());
    let fill = |first_ms: u64| {
        for window_ms in first_ms..first_ms + 2000 {
            drop(policies.new_inline("own", limits(window_ms), &layouts));
        }
    };
    let mut set = PolicySet::default();
    let api = Policy::new(limits(MINUTE_MS));
    set.policies.insert("api".to_owned(), api);
    policies.replace(&set, &layouts);
    // A request in flight may still use a replaced snapshot.
    let replaced = policies.current();
    policies.replace(&PolicySet::default(), &layouts);
    let inline = policies.new_inline("own", limits(7), &layouts);
    fill(1000);
    layouts.release(ratelimit_core::types::SlotTime::ZERO, std::iter::empty());
    fill(3000);
    for policy in replaced.all().chain([&inline]) {
        let resolved = policy.limits_for("key");
        assert_eq!(
            layouts.get(resolved.layout),
            WindowLayout::from_limits(&resolved.limits)
        );
    }
}

#[test]
fn policies_are_activated_even_if_they_have_more_windows_than_there_are_layout_ids() {
    let policies = PolicyRegistry::new(KeyHasher::new(&[7; 16]));
    let layouts = LayoutRegistry::default();
    let limits = |window_ms| Limits::from(Limit::from_millis(1, window_ms).unwrap());
    let mut api = Policy::new(limits(MINUTE_MS));
    api.exact = (100_000..166_000)
        .map(|ms| (ms.to_string(), limits(ms)))
        .collect();
    let mut set = PolicySet::default();
    set.policies.insert("api".to_owned(), api);
    policies.replace(&set, &layouts);

    let active = policies.current();
    let last = active.named("api").unwrap().limits_for("165999");
    assert_eq!(last.limits, limits(165_999));
    assert_eq!(last.layout, LayoutId::EXTENDED);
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
        let hasher = KeyHasher::new(&[7; 16]);
        let layouts = LayoutRegistry::default();
        let active = ActivePolicy::new("api", policy, false, &hasher, &layouts);
        prop_assert_eq!(&active.limits_for(&key).limits, active.policy.limits_for(&key));
    }
}

use ratelimit_core::types::StateId;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::*;

const fn at(ms: u64) -> SlotTime {
    SlotTime::from_ms(ms)
}

fn check<'a>(policy: &'a str, key: &'a str, denied: bool) -> KeySample<'a> {
    let policy_hash = xxh3_64(policy.as_bytes());
    KeySample {
        id: StateId(xxh3_128_with_seed(key.as_bytes(), policy_hash)),
        policy,
        policy_hash,
        key,
        denied,
    }
}

fn record(tracker: &HotKeyTracker, checks: &[KeySample<'_>], ms: u64) {
    let denials = (0..checks.len()).filter(|&index| checks[index].denied);
    tracker.record(checks.len(), denials, at(ms), |index| Some(checks[index]));
}

fn count(keys: &[HotKey], key: &str) -> Option<u64> {
    keys.iter().find(|hot| hot.key == key).map(|hot| hot.checks)
}

fn names(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("n{n}")).collect()
}

#[test]
fn checks_are_estimated_accurately_for_any_batch_size() {
    for length in [2, 7, 64] {
        let tracker = HotKeyTracker::new(at(0));
        let mut batch = vec![check("api", "a", false); length];
        batch[1] = check("api", "b", false);
        let batches = 640_000 / length;
        for _ in 0..batches {
            record(&tracker, &batch, 1);
        }
        let report = tracker.report(at(1));
        let expected = (batches * (length - 1)) as u64;
        let actual = count(&report.requested, "a").unwrap();
        assert!(
            actual.abs_diff(expected) < expected / 10,
            "{length}: {actual}"
        );
        assert_eq!(report.denied, []);
    }
}

#[test]
fn fifty_denials_are_counted_exactly_during_a_flood() {
    let few = names(500);
    let many = names(20_000);
    let floods: [Vec<_>; 4] = [
        vec![check("login", "mallory", true); 20_000],
        many.iter().map(|key| check("api", key, true)).collect(),
        few.iter()
            .cycle()
            .take(20_000)
            .map(|key| check("api", key, true))
            .collect(),
        many.iter()
            .take(10_000)
            .flat_map(|key| [check("api", key, true), check("login", "mallory", true)])
            .collect(),
    ];
    for (case, flood) in floods.iter().enumerate() {
        // The sampler counts per thread and second, so each case gets a second of its own.
        let start = 1000 * case as u64;
        let tracker = HotKeyTracker::new(at(0));
        // A million denials in one second.
        for n in 0..50 {
            record(&tracker, flood, start + 20 * n);
            record(&tracker, &[check("login", "alice", true)], start + 20 * n);
        }
        let report = tracker.report(at(start + 31_000));
        assert_eq!(count(&report.denied, "alice"), Some(50), "case {case}");
    }
}

#[test]
fn a_flood_is_estimated_from_few_samples() {
    let names = names(20_000);
    let floods: [(Vec<_>, usize); 3] = [
        (vec![check("api", "a", true); 20_000], 1000),
        (
            names.iter().map(|key| check("api", key, true)).collect(),
            15_000,
        ),
        (
            names.iter().map(|name| check(name, "a", true)).collect(),
            80_000,
        ),
    ];
    for (flood, max_samples) in floods {
        let mut sampler = Sampler::new();
        let denials = flood.iter().cycle().take(1_000_000);
        let weights: Vec<_> = denials
            .filter_map(|denial| sampler.sample_denial(denial, 7))
            .collect();
        assert!(weights.len() < max_samples, "{}", weights.len());
        let estimate: u64 = weights.iter().sum();
        assert!(estimate.abs_diff(1_000_000) < 400_000, "{estimate}");
        assert_eq!(sampler.sample_denial(&flood[0], 8), Some(1), "a new second");
    }
}

#[test]
fn a_key_that_was_sampled_by_chance_is_not_reported_as_hot() {
    let tracker = HotKeyTracker::new(at(0));
    let names = names(50_000);
    let once: Vec<_> = names.iter().map(|key| check("api", key, true)).collect();
    record(&tracker, &once, 1);
    let report = tracker.report(at(1));
    assert_eq!(report.requested, []);
    assert!(report.denied.iter().all(|hot| hot.checks == 1));
}

#[test]
fn policies_beyond_the_limit_share_sketches() {
    let tracker = HotKeyTracker::new(at(0));
    let names = names(1000);
    let others: Vec<_> = names.iter().map(|name| check(name, "a", true)).collect();
    record(&tracker, &others, 1);
    record(&tracker, &[check("login", "alice", true); 50], 1);
    assert_eq!(tracker.denied.lock().sketch_ids(0).count(), 64);
    let denied = tracker.report(at(1)).denied;
    assert_eq!((denied.len(), count(&denied, "alice")), (64, Some(50)));
}

#[test]
fn a_report_covers_the_last_60_to_90_seconds() {
    let start = 1_000_000;
    let tracker = HotKeyTracker::new(at(start));
    let deny = |ms| record(&tracker, &[check("login", "alice", true)], start + ms);
    let reported = |ms| {
        let report = tracker.report(at(start + ms));
        (count(&report.denied, "alice"), report.span_ms)
    };
    deny(29_000);
    assert_eq!(reported(29_500), (Some(1), 29_500));
    deny(31_000);
    assert_eq!(reported(89_999), (Some(2), 89_999));
    assert_eq!(reported(90_000), (Some(1), 60_000));
    assert_eq!(reported(125_000), (None, 65_000));
    deny(125_000);
    assert_eq!(tracker.denied.lock().sketch_ids(0).count(), 1);
}

#[test]
fn a_check_does_not_wait_for_locked_sketches() {
    let tracker = HotKeyTracker::new(at(0));
    let _locks = (tracker.requested.lock(), tracker.denied.lock());
    record(&tracker, &vec![check("api", "a", true); 300], 1);
}

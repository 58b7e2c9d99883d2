use proptest::prelude::*;

use super::{DAY, GrantLog, Key, LogEntry, Step, any_step};
use crate::policy::MAX_WINDOW_MS;

proptest! {
    /// Without refunds of earlier grants, the two bounds coincide and the bucket is exact.
    #[test]
    fn a_bucket_grants_what_fits_in_every_interval_and_no_more(
        (rate, period_ms, burst) in (1..20u64, 1..300u64, 10..40u64),
        steps in prop::collection::vec((prop_oneof![Just(0), 0..60u64], any_step()), 1..50),
    ) {
        let mut key = Key::new(&format!("{rate}/{period_ms}ms burst {burst}"));
        let (mut log, mut now) = (GrantLog::default(), 0);
        for (wait_ms, step) in steps {
            key.wait(wait_ms);
            now += wait_ms;
            match step {
                Step::Settle(which, actual) => log.settle(&mut key, which, actual, now),
                Step::Reserve(cost) => {
                    let fits = |counted: fn(&LogEntry) -> u64| {
                        log.entries.iter().all(|first| {
                            let permits = log.sum(first.at_ms..now + 1, counted) + cost;
                            permits * period_ms <= burst * period_ms + rate * (now - first.at_ms)
                        })
                    };
                    let (may, must) = (fits(|entry| entry.net), fits(|entry| entry.gross));
                    let granted = log.reserve(&mut key, cost, now);
                    prop_assert!(if granted { may } else { !must }, "granted: {}", granted);
                }
            }
        }
    }
}

#[test]
fn a_refund_returns_only_what_has_not_refilled() {
    for (age_ms, used_before, used_after) in [(0, 20, 10), (4000, 16, 10), (10_000, 10, 10)] {
        let mut key = Key::new("1/s burst 20");
        key.reserve(1, 10, DAY);
        key.wait(age_ms);
        key.check(10);
        assert_eq!(key.used(), [used_before]);
        key.settle(1, 0);
        assert_eq!(key.used(), [used_after], "after {age_ms} ms");
    }
}

#[test]
fn a_verdict_reports_the_burst_and_the_time_to_refill() {
    let verdict = Key::new("10/s burst 50").check(20);
    assert_eq!((verdict.limit, verdict.window_ms), (50, 5000));
    assert_eq!((verdict.remaining, verdict.reset_after_ms), (30, 2000));
}

#[test]
fn the_largest_numbers_do_not_overflow() {
    let mut key = Key::new(&format!("{0}/366day burst {0}", u64::MAX));
    assert!(key.check(u64::MAX).granted);
    key.assert_denied_for(u64::MAX, MAX_WINDOW_MS);

    let mut key = Key::new("1/day burst 1");
    key.reserve(1, 1, DAY);
    key.settle(1, u64::MAX);
    key.assert_denied_for(1, MAX_WINDOW_MS);
}

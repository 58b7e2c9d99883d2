//! The time until more permits are available.

use super::*;

/// A concurrency limit beside a window selects the extended form of state.
const LIMITS: &[&str] = &[
    "12/min",
    "12/min, 100 concurrent",
    "7/min burst 12",
    "12/calendar-minute",
];

proptest! {
    /// Settling above the estimate also covers keys that have used more than their limit.
    #[test]
    fn remaining_grows_exactly_at_the_replenish_time(
        limits in prop::sample::select(LIMITS),
        steps in prop::collection::vec((0..20_000u64, 1..=5u64, 0..=10u64), 1..20),
    ) {
        let mut key = Key::new(limits);
        for (id, (pause_ms, estimate, actual)) in (0..).zip(steps) {
            key.wait(pause_ms);
            let verdict = key.reserve(id, estimate, DAY);
            let remaining_after = |ms| {
                let mut later = key.clone();
                later.wait(ms);
                later.peek(0).remaining
            };
            prop_assert_eq!(remaining_after(verdict.replenish_after_ms - 1), verdict.remaining);
            prop_assert!(remaining_after(verdict.replenish_after_ms) > verdict.remaining);
            key.settle(id, actual);
        }
    }
}

#[test]
fn an_unused_limit_has_nothing_to_replenish() {
    for limits in LIMITS {
        assert_eq!(Key::new(limits).check(0).replenish_after_ms, 0, "{limits}");
    }
}

#[test]
fn a_blocked_key_gets_permits_when_both_the_block_and_the_limit_allow() {
    let mut key = Key::new("1/min burst 2");
    let one_left = key.check(1);
    assert_eq!(one_left.blocked_for(5).replenish_after_ms, 5);
    let exhausted = key.check(1);
    assert_eq!(exhausted.blocked_for(5).replenish_after_ms, MINUTE);
    assert_eq!(exhausted.blocked_for(HOUR).replenish_after_ms, HOUR);
}

//! The bound on the time that a backlog takes, compared with granting it.

use super::*;
use crate::backlog::drain_ms;

const LIMITS: [&str; 6] = [
    "10/min",
    "7/min burst 10",
    "10/calendar-month",
    "10/s, 25/min",
    "12/min, 7/min burst 10",
    "10/min, 30/calendar-day",
];

fn bound_ms(key: &Key, permits: u64) -> u64 {
    let context = key.clocks.context(&key.open);
    drain_ms(&key.state, &key.limits, permits, context)
}

/// Grants each cost as early as possible, and returns how long that took.
fn grant_in_order(key: &mut Key, costs: &[u64]) -> u64 {
    let start = key.clocks.now;
    for &cost in costs {
        while !key.check(cost).granted {
            key.wait(key.peek(cost).retry_after_ms);
        }
    }
    key.clocks.now.ms_since(start)
}

#[test]
fn the_bound_is_close_for_small_costs() {
    for limits in ["10/min", "7/min burst 10"] {
        let mut key = Key::new(limits);
        key.check(10);
        let bound = bound_ms(&key, 25);
        let actual = grant_in_order(&mut key, &[1; 25]);
        assert!(bound >= actual * 95 / 100, "{limits}: {bound} of {actual}");
    }
}

proptest! {
    #[test]
    fn no_backlog_is_granted_sooner_than_its_bound(
        limits in prop::sample::select(&LIMITS[..]),
        history in prop::collection::vec((1..=10_u64, 0..MINUTE / 2), 0..6),
        costs in prop::collection::vec(1..=10_u64, 1..12),
    ) {
        let mut key = Key::at("2023-01-31T23:58Z", limits);
        for (cost, idle_ms) in history {
            key.check(cost);
            key.wait(idle_ms);
        }
        let bound = bound_ms(&key, costs.iter().sum());
        prop_assert!(bound <= grant_in_order(&mut key, &costs));
    }
}

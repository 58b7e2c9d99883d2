//! A black-box checker that verifies limits using only what the clients observed.
//!
//! A grant was decided at some instant between `sent` and `received`. So for every `t`, all grants
//! that were sent at or after `t` and received before `t + window` fall into one window, and their
//! sum must not exceed the limit. The check has no false positives.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use super::{SECOND_NS, now_ns, ns};

/// One granted check of one key under one policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Granted {
    pub(crate) sent_ns: u64,
    pub(crate) received_ns: u64,
    pub(crate) cost: u64,
}

/// A window in which more was granted than the limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Violation {
    pub(crate) from_ns: u64,
    pub(crate) permits: u64,
}

/// Returns the windows that hold more than `limit`. Each starts when some check was sent.
pub(crate) fn violations(history: &[Granted], window_ns: u64, limit: u64) -> Vec<Violation> {
    let mut above: Vec<_> = windows(history, window_ns)
        .filter(|&(_, permits)| permits > limit)
        .map(|(from_ns, permits)| Violation { from_ns, permits })
        .collect();
    above.reverse();
    above
}

/// Permits in the fullest window.
pub(crate) fn fullest_window(history: &[Granted], window_ns: u64) -> u64 {
    windows(history, window_ns)
        .map(|(_, permits)| permits)
        .max()
        .unwrap_or(0)
}

/// Returns the start of each window that begins with a check being sent, latest first, and the
/// permits that were certainly granted in it.
///
/// The fullest window is among them: moving a window's start up to the next send loses no check and
/// only extends its end.
fn windows(history: &[Granted], window_ns: u64) -> impl Iterator<Item = (u64, u64)> {
    let mut by_sent: BTreeMap<u64, Vec<Granted>> = BTreeMap::new();
    for granted in history {
        by_sent.entry(granted.sent_ns).or_default().push(*granted);
    }
    let mut received: Vec<u64> = history.iter().map(|granted| granted.received_ns).collect();
    received.sort_unstable();
    received.dedup();

    // Going back in time, `sums` holds the grants that were sent at or after `from_ns`, in the
    // order in which they were received. Those in the window are therefore a prefix.
    let mut sums = PrefixSums(vec![0; received.len() + 1]);
    by_sent.into_iter().rev().map(move |(from_ns, sent_then)| {
        for granted in sent_then {
            let rank = received.partition_point(|&at| at < granted.received_ns);
            sums.add(rank, granted.cost);
        }
        let end = from_ns.saturating_add(window_ns);
        let end_rank = received.partition_point(|&at| at < end);
        (from_ns, sums.before(end_rank))
    })
}

/// A Fenwick tree of prefix sums.
struct PrefixSums(Vec<u64>);

impl PrefixSums {
    fn add(&mut self, index: usize, value: u64) {
        let mut node = index + 1;
        while node < self.0.len() {
            self.0[node] += value;
            // Add the lowest set bit.
            node += node.isolate_lowest_one();
        }
    }

    /// The sum of the values below `index`.
    fn before(&self, index: usize) -> u64 {
        let mut node = index;
        let mut sum = 0;
        while node > 0 {
            sum += self.0[node];
            // Clear the lowest set bit.
            node &= node - 1;
        }
        sum
    }
}

/// Asserts that no interval has more grants than the bucket's burst and refill.
pub(crate) fn assert_within_bucket(
    key: &str,
    granted: &[Granted],
    rate_per_second: u64,
    burst: u64,
) {
    let mut granted = granted.to_vec();
    granted.sort_by_key(|grant| grant.received_ns);
    for first in &granted {
        let mut permits = 0;
        for last in granted.iter().filter(|last| last.sent_ns >= first.sent_ns) {
            permits += last.cost;
            let span_ns = last.received_ns - first.sent_ns;
            let refill = rate_per_second * (span_ns + 1_000_000) / SECOND_NS;
            assert!(
                permits <= burst + refill,
                "{key}: {permits} in {span_ns} ns"
            );
        }
    }
}

/// Asserts that no minute of the wall clock has more grants than the quota. A call that is close to
/// a boundary could belong to either minute, and is left out.
pub(crate) fn assert_within_quota(key: &str, granted: &[Granted], quota_per_minute: u64) {
    let wall_ns = ns(UNIX_EPOCH.elapsed().unwrap());
    let mono_ns = now_ns();
    let minute = |at_ns: u64| (wall_ns + at_ns - mono_ns) / (60 * SECOND_NS);
    let mut minutes = BTreeMap::<u64, u64>::new();
    for grant in granted {
        let earliest = minute(grant.sent_ns.saturating_sub(SECOND_NS));
        if earliest == minute(grant.received_ns + SECOND_NS) {
            *minutes.entry(earliest).or_default() += grant.cost;
        }
    }
    let is_within = minutes.values().all(|&used| used <= quota_per_minute);
    assert!(is_within, "{key}: {minutes:?}");
}

/// An interval in which a caller relied on a concurrency permit.
#[derive(Debug)]
pub(crate) struct Hold {
    pub(crate) key: u32,
    pub(crate) from_ns: u64,
    pub(crate) until_ns: u64,
}

/// Returns the most permits of one key that were held at the same moment.
pub(crate) fn most_held(holds: &[Hold]) -> usize {
    let held_at_start = |new: &Hold| {
        let same_key = holds.iter().filter(|hold| hold.key == new.key);
        let held = same_key.filter(|hold| (hold.from_ns..hold.until_ns).contains(&new.from_ns));
        held.count()
    };
    holds.iter().map(held_at_start).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(sent_ns: u64, received_ns: u64) -> Granted {
        Granted {
            sent_ns,
            received_ns,
            cost: 1,
        }
    }

    #[test]
    fn the_first_permit_above_the_limit_is_a_violation() {
        let window = 1000;
        let cases: [(&str, &[Granted], u64); 8] = [
            ("nothing", &[], 0),
            ("all at once", &[at(5, 6), at(5, 6), at(5, 6)], 3),
            (
                "the last just within the window",
                &[at(0, 1), at(10, 20), at(900, 999)],
                3,
            ),
            (
                "the last received as the window ends",
                &[at(0, 1), at(10, 20), at(900, 1000)],
                2,
            ),
            (
                "the window begins with the second",
                &[at(0, 1), at(10, 20), at(900, 1009)],
                2,
            ),
            (
                "a call as long as the window may lie anywhere",
                &[at(0, 1000), at(1, 2)],
                1,
            ),
            ("a long call within a window", &[at(0, 999), at(1, 2)], 2),
            (
                "out of order, and a second burst",
                &[at(5000, 5001), at(0, 1), at(5001, 5002)],
                2,
            ),
        ];
        for (what, history, fullest) in cases {
            assert_eq!(fullest_window(history, window), fullest, "{what}");
            assert_eq!(violations(history, window, fullest), [], "{what}");
            if fullest > 0 {
                let above = violations(history, window, fullest - 1);
                assert!(above.iter().any(|above| above.permits == fullest), "{what}");
            }
        }
    }

    #[test]
    fn a_cost_counts_as_many_permits() {
        let history = [
            Granted {
                cost: 7,
                ..at(0, 1)
            },
            Granted {
                cost: 4,
                ..at(3, 4)
            },
        ];
        assert_eq!(violations(&history, 100, 11), []);
        assert_eq!(
            violations(&history, 100, 10),
            [Violation {
                from_ns: 0,
                permits: 11
            }]
        );
    }

    /// The definition, evaluated for every `t`.
    fn by_brute_force(history: &[Granted], window_ns: u64) -> u64 {
        let fullest = (0..80).map(|t| {
            let within = history
                .iter()
                .filter(|granted| granted.sent_ns >= t && granted.received_ns < t + window_ns);
            within.map(|granted| granted.cost).sum()
        });
        fullest.max().unwrap_or(0)
    }

    proptest! {
        #[test]
        fn fullest_window_matches_brute_force(
            history in prop::collection::vec((0..60u64, 0..20u64, 1..4u64), 0..30),
            window_ns in 1..40u64,
        ) {
            let granted = |&(sent_ns, took, cost): &(u64, u64, u64)| {
                Granted { sent_ns, received_ns: sent_ns + took, cost }
            };
            let history: Vec<_> = history.iter().map(granted).collect();
            let fullest = by_brute_force(&history, window_ns);
            prop_assert_eq!(fullest_window(&history, window_ns), fullest);
            prop_assert!(violations(&history, window_ns, fullest).is_empty());
            prop_assert_eq!(fullest == 0, violations(&history, window_ns, 0).is_empty());
        }
    }
}

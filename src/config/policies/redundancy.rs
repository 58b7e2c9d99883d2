//! Finds the limits of a list that can never deny a request, and a `block_for` that adds little.
//!
//! The rules are conservative: they miss some combinations, but never report a limit that matters.

use ratelimit_core::policy::{Algorithm, CalendarPeriod, Limit, Limits, ListedLimit, Policy};

/// Returns the index of each redundant limit, with the index of the stricter limit that implies it.
/// Of two equivalent limits, the later one is redundant.
pub(super) fn redundant_limits(limits: &[ListedLimit]) -> Vec<(usize, usize)> {
    // A shadow limit denies nothing, so it cannot make an enforced limit redundant.
    let hides = |stricter: ListedLimit, entry: ListedLimit| {
        (entry.is_shadow || !stricter.is_shadow) && implies(stricter.limit, entry.limit)
    };
    let implied_by = |index: usize| {
        (0..limits.len()).find(|&other| {
            // Of two limits that imply each other, only the earlier counts. This also rules out
            // `other == index`.
            let is_candidate = other < index || !hides(limits[index], limits[other]);
            is_candidate && hides(limits[other], limits[index])
        })
    };
    (0..limits.len())
        .filter_map(|index| Some((index, implied_by(index)?)))
        .collect()
}

/// Returns a warning and its hint, if the policy's `block_for` does not decide for how long a key is
/// denied. One limit that it outlasts is enough, since it may be meant for that one.
pub(super) fn ineffective_block(policy: &Policy) -> Option<(String, &'static str)> {
    let block_ms = policy.block_for?.as_millis();
    let limits = policy.all_limits().flat_map(Limits::as_slice);
    let quickest = limits.min_by_key(|&&limit| recovery_ms(limit).unwrap_or(u64::MAX))?;
    match recovery_ms(*quickest) {
        None => Some((
            "`block_for` has no effect, because a concurrency limit starts no block".to_owned(),
            "remove it, or add a limit such as \"100/min\"",
        )),
        Some(ms) if block_ms < u128::from(ms) => Some((
            format!(
                "`{quickest}` can deny a key for longer than `block_for`, because the end of a \
                 block does not reset the key's usage"
            ),
            "make `block_for` at least as long as the limit's window, or remove it",
        )),
        Some(_) => None,
    }
}

/// How long a key that has used up `limit` at once waits for its next permit.
fn recovery_ms(limit: Limit) -> Option<u64> {
    match limit.algorithm() {
        Algorithm::SlidingWindow | Algorithm::CalendarQuota(_) => Some(limit.window_ms()),
        Algorithm::TokenBucket(_) => Some(limit.window_ms().div_ceil(limit.permits())),
        Algorithm::Concurrency => None,
    }
}

/// Returns whether traffic that respects `stricter` always respects `limit`.
pub fn implies(stricter: Limit, limit: Limit) -> bool {
    let is_lower = stricter.permits() <= limit.permits();
    let fits_in = |ms| max_permits_in(stricter, ms).is_some_and(|n| n <= limit.permits().into());
    match (stricter.algorithm(), limit.algorithm()) {
        (Algorithm::Concurrency, Algorithm::Concurrency) => is_lower,
        (Algorithm::TokenBucket(a), Algorithm::TokenBucket(b)) => {
            let is_slower = u128::from(a.permits.get()) * u128::from(b.period_ms.get())
                <= u128::from(b.permits.get()) * u128::from(a.period_ms.get());
            is_lower && is_slower
        }
        (Algorithm::CalendarQuota(outer), Algorithm::CalendarQuota(inner)) => {
            // A week can span two months, and a month with a `reset_day` two years.
            let is_nested = inner == outer || inner <= outer.min(CalendarPeriod::Day);
            is_lower && is_nested
        }
        (_, Algorithm::SlidingWindow) => fits_in(limit.window_ms()),
        // Daylight saving time and the error of the wall clock can lengthen a period.
        (_, Algorithm::CalendarQuota(_)) => fits_in(2 * limit.window_ms()),
        _ => false,
    }
}

/// An upper bound on what a sliding window or token bucket grants in `ms` milliseconds.
fn max_permits_in(limit: Limit, ms: u64) -> Option<u128> {
    let permits = u128::from(limit.permits());
    match limit.algorithm() {
        Algorithm::SlidingWindow => Some(permits * u128::from(ms.div_ceil(limit.window_ms()))),
        Algorithm::TokenBucket(rate) => {
            let refilled = u128::from(rate.permits.get()) * u128::from(ms + 1);
            Some(permits + refilled.div_ceil(rate.period_ms.get().into()))
        }
        Algorithm::CalendarQuota(_) | Algorithm::Concurrency => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_limits_that_a_stricter_one_implies() {
        for (texts, expected) in [
            (["10/s", "1000/hour"], None),
            (["5/min", "20/hour"], None),
            (["10/min", "20/min"], Some((1, 0))),
            (["20/min", "10/min"], Some((0, 1))),
            (["10/min", "10/min"], Some((1, 0))),
            (["10/s", "600/min"], Some((1, 0))),
            (["10/s", "599/min"], None),
            (["100/min", "30/min shadow"], None),
            (["200/min shadow", "100/min"], Some((0, 1))),
            (["100/min shadow", "100/min"], Some((0, 1))),
            (["30/min shadow", "40/min shadow"], Some((1, 0))),
            (["10/s", "5/min"], Some((0, 1))),
            (["2/3s", "8/10s"], Some((1, 0))),
            (["2/3s", "7/10s"], None),
            (["18446744073709551615/ms", "1/day"], Some((0, 1))),
            (["8 concurrent", "4 concurrent"], Some((0, 1))),
            (["8 concurrent", "1/day"], None),
            (["1 concurrent", "100/s"], None),
            (["10/s burst 50", "10/s burst 20"], Some((0, 1))),
            (["10/s burst 50", "600/min burst 50"], Some((1, 0))),
            (["10/s burst 50", "20/s burst 20"], None),
            (["10/s burst 50", "651/min"], Some((1, 0))),
            (["10/s burst 50", "600/min"], None),
            (["10/s burst 50", "20/s"], None),
            (["5/calendar-month", "9/calendar-month"], Some((1, 0))),
            (["9/calendar-day", "5/calendar-month"], Some((0, 1))),
            (["5/calendar-day", "9/calendar-month"], None),
            (["9/calendar-week", "5/calendar-month"], None),
            (["10/day", "10/calendar-day"], None),
            (["10/hour", "500/calendar-day"], Some((1, 0))),
        ] {
            let limits: [ListedLimit; 2] = texts.map(|text| text.parse().unwrap());
            assert_eq!(redundant_limits(&limits), expected.as_slice(), "{texts:?}");
        }
    }
}

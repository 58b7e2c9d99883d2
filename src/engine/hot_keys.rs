//! Finds the most requested and most denied keys by sampling checks.
//!
//! Each thread samples one check in [`SAMPLE_INTERVAL`] on average. The gaps are random, because a
//! fixed stride would be biased for clients that cycle through their keys. A sample is dropped if
//! the sketches are locked, so no check ever waits.
//!
//! This is the only place that retains plaintext keys: a few dozen, in memory.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::protocol::admin::{HotKey, HotKeys};
use crate::table::top_keys::{KeySample, TopKeys};
use crate::types::SlotTime;

const SAMPLE_INTERVAL: u64 = 128;

/// A report covers the current and the previous period, so 10 to 20 seconds.
const PERIOD_MS: u64 = 10_000;

const MAX_REPORTED_KEYS: usize = 64;

/// Keys with fewer samples are not reported. A single sample extrapolates to 12 checks per second,
/// but may be the key's only check.
const MIN_SAMPLES: u64 = 4;

thread_local! {
/// Starts with an average gap, or the first check of every thread would always be sampled.
static CURSOR: Cell<SampleCursor> = const { Cell::new(SampleCursor { skip: 127, rng: 0x9e37_79b9_7f4a_7c15 }) };
}

/// A thread's position in its sampling sequence.
#[derive(Clone, Copy)]
struct SampleCursor {
    /// Checks to skip before the next sample.
    skip: usize,
    rng: u64,
}

impl SampleCursor {
    /// Moves past the current sample by a random gap, using xorshift64 (Marsaglia 2003).
    fn advance(&mut self) {
        self.rng ^= self.rng << 13;
        self.rng ^= self.rng >> 7;
        self.rng ^= self.rng << 17;
        let gap = (self.rng >> 32) % (2 * SAMPLE_INTERVAL - 1);
        self.skip += 1 + usize::try_from(gap).expect("a gap is below 256");
    }
}

/// Samples checks and reports the hottest keys.
#[derive(Debug, Default)]
pub(super) struct HotKeySampler {
    periods: Mutex<Periods>,
}

impl HotKeySampler {
    /// Samples a batch of `len` checks. `describe` is called with the index of each sampled check,
    /// and returns `None` if that check was not decided here.
    #[inline]
    pub(super) fn sample<'a>(
        &self,
        len: usize,
        now: SlotTime,
        describe: impl Fn(usize) -> Option<KeySample<'a>>,
    ) {
        let mut cursor = CURSOR.get();
        if cursor.skip < len {
            self.take_samples(&mut cursor, len, now, describe);
        }
        cursor.skip -= len;
        CURSOR.set(cursor);
    }

    #[inline(never)]
    fn take_samples<'a>(
        &self,
        cursor: &mut SampleCursor,
        len: usize,
        now: SlotTime,
        describe: impl Fn(usize) -> Option<KeySample<'a>>,
    ) {
        let mut periods = self.periods.try_lock();
        while cursor.skip < len {
            if let Some(periods) = &mut periods
                && let Some(sample) = describe(cursor.skip)
            {
                periods.record(&sample, now);
            }
            cursor.advance();
        }
    }

    /// The hottest keys of the last 10 to 20 seconds, with counts extrapolated from the samples.
    pub(super) fn report(&self, now: SlotTime) -> HotKeys {
        let mut periods = self.periods.lock();
        periods.rotate(now);
        let previous_ms = if periods.has_previous { PERIOD_MS } else { 0 };
        HotKeys {
            span_ms: now.ms_since(periods.started) + previous_ms,
            sampled: SAMPLE_INTERVAL,
            requested: merge(&periods.previous.requested, &periods.current.requested),
            denied: merge(&periods.previous.denied, &periods.current.denied),
        }
    }
}

#[derive(Debug, Default)]
struct Periods {
    /// Start of the current period.
    started: SlotTime,
    has_previous: bool,
    current: Sketches,
    previous: Sketches,
}

impl Periods {
    fn record(&mut self, sample: &KeySample<'_>, now: SlotTime) {
        self.rotate(now);
        self.current.requested.record(sample);
        if sample.denied {
            self.current.denied.record(sample);
        }
    }

    /// Starts a new period if the current one is over.
    fn rotate(&mut self, now: SlotTime) {
        let elapsed_ms = now.ms_since(self.started);
        if elapsed_ms < PERIOD_MS {
            return;
        }
        std::mem::swap(&mut self.current, &mut self.previous);
        self.current.clear();
        // After a whole period without samples, the old ones are too stale to report.
        self.has_previous = elapsed_ms < 2 * PERIOD_MS;
        if self.has_previous {
            self.started = self.started.plus_ms(PERIOD_MS);
        } else {
            self.previous.clear();
            self.started = now;
        }
    }
}

#[derive(Debug, Default)]
struct Sketches {
    requested: TopKeys,
    denied: TopKeys,
}

impl Sketches {
    fn clear(&mut self) {
        self.requested.clear();
        self.denied.clear();
    }
}

/// Merges two sketches into a list sorted by guaranteed count, without keys that were sampled by
/// chance.
fn merge(previous: &TopKeys, current: &TopKeys) -> Vec<HotKey> {
    let mut by_key: BTreeMap<(&str, &str), HotKey> = BTreeMap::new();
    for entry in previous.entries().chain(current.entries()) {
        let (policy, key) = (entry.policy.as_str(), entry.key.as_str());
        let hot = by_key.entry((policy, key)).or_insert_with(|| HotKey {
            policy: policy.to_owned(),
            key: key.to_owned(),
            ..HotKey::default()
        });
        hot.checks += entry.count * SAMPLE_INTERVAL;
        hot.error += entry.error * SAMPLE_INTERVAL;
        hot.denied += entry.denials * SAMPLE_INTERVAL;
    }
    let guaranteed = |hot: &HotKey| hot.checks - hot.error;
    let mut keys: Vec<HotKey> = by_key.into_values().collect();
    keys.retain(|hot| guaranteed(hot) >= MIN_SAMPLES * SAMPLE_INTERVAL);
    keys.sort_by_key(|hot| Reverse(guaranteed(hot)));
    keys.truncate(MAX_REPORTED_KEYS);
    keys
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::StateId;

    fn at(ms: u64) -> SlotTime {
        SlotTime::from_ms(ms)
    }

    /// Samples `times` batches of `keys`. Keys that start with `d` are denied.
    fn sample_batches(sampler: &HotKeySampler, keys: &[&str], times: usize, now: SlotTime) {
        for _ in 0..times {
            sampler.sample(keys.len(), now, |n| {
                let key = keys[n];
                let id = key.bytes().fold(0, |id, byte| id * 251 + u128::from(byte));
                (key != "elsewhere").then_some(KeySample {
                    id: StateId(id),
                    policy: "api",
                    key,
                    denied: key.starts_with('d'),
                })
            });
        }
    }

    fn counts(counts: &[HotKey]) -> BTreeMap<&str, (u64, u64)> {
        let counts = counts.iter();
        counts
            .map(|entry| (entry.key.as_str(), (entry.checks, entry.denied)))
            .collect()
    }

    #[test]
    fn estimates_are_accurate_for_any_batch_size() {
        let mut keys = vec!["a"; 64];
        (keys[3], keys[9], keys[10]) = ("b", "d1", "elsewhere");
        for length in [1, 7, 64] {
            let sampler = HotKeySampler::default();
            let keys: Vec<&str> = (0..length).map(|n| keys[n * 64 / length]).collect();
            sample_batches(&sampler, &keys, 640_000 / length, at(1));
            let report = sampler.report(at(1));
            let share =
                |key: &str| keys.iter().filter(|entry| **entry == key).count() * 640_000 / length;
            let expected = share("a") as u64;
            let a = counts(&report.requested)["a"].0;
            assert!(
                a.abs_diff(expected) < expected / 20,
                "{length}: {a} for {expected}"
            );
            assert_eq!(report.requested[0].key, "a");
            assert!(
                report
                    .requested
                    .iter()
                    .all(|entry| entry.key != "elsewhere")
            );
            assert_eq!(
                counts(&report.requested).get("d1"),
                counts(&report.denied).get("d1")
            );
        }
    }

    #[test]
    fn the_first_check_is_not_sampled() {
        let sampler = HotKeySampler::default();
        sample_batches(&sampler, &["a"], 1, at(1));
        assert!(sampler.report(at(1)).requested.is_empty());
    }

    #[test]
    fn keys_that_are_requested_once_are_not_reported() {
        let sampler = HotKeySampler::default();
        let once: Vec<String> = (0..10_000).map(|n| format!("d{n}")).collect();
        let once: Vec<&str> = once.iter().map(String::as_str).collect();
        sample_batches(&sampler, &["a"], 10_000, at(1));
        sample_batches(&sampler, &once, 1, at(1));
        let report = sampler.report(at(1));
        let requested: Vec<&str> = report
            .requested
            .iter()
            .map(|entry| entry.key.as_str())
            .collect();
        assert_eq!((requested, report.denied), (vec!["a"], Vec::new()));
    }

    #[test]
    fn a_report_covers_the_last_10_to_20_seconds() {
        let sampler = HotKeySampler::default();
        let reported = |ms: u64| {
            let report = sampler.report(at(ms));
            let keys: Vec<String> = report
                .requested
                .into_iter()
                .map(|entry| entry.key)
                .collect();
            (keys, report.span_ms)
        };
        let start = 1_000_000;
        sample_batches(&sampler, &["a"], 3000, at(start));
        assert_eq!(reported(start + 5000), (vec!["a".to_owned()], 5000));
        sample_batches(&sampler, &["d"], 1000, at(start + 12_000));
        assert_eq!(
            reported(start + 13_000),
            (vec!["a".to_owned(), "d".to_owned()], 13_000)
        );
        assert_eq!(reported(start + 21_000), (vec!["d".to_owned()], 11_000));
        assert_eq!(reported(start + 60_000), (Vec::new(), 0));
    }
}

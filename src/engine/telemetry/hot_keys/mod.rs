//! Finds the most requested and most denied keys of the last 60 to 90 seconds.
//!
//! The [`sampler`] chooses which checks to record: every denial while denials are rare. Each
//! policy's denials go to a sketch of their own, so that a flood in one policy cannot displace the
//! keys of another.
//!
//! The sketches hold plaintext keys, in memory only: 25 kB each plus the keys, and about 20 MB at
//! worst.

mod sampler;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_core::protocol::admin::{HotKey, HotKeys};
use ratelimit_core::types::SlotTime;

use self::sampler::{CHECK_INTERVAL, Sampler};
use crate::table::top_keys::{KeySample, TopKey, TopKeys};

const PERIOD_MS: u64 = 30_000;

/// A report covers the current period and the two before it.
const PERIODS: u64 = 3;

/// If more policies have denials in one period, the later ones share a sketch with another.
const MAX_SKETCHES: u64 = 64;

const MAX_REPORTED_KEYS: usize = 64;

/// An estimate from fewer samples is not reported. One sample may be the key's only check.
const MIN_SAMPLES: u64 = 4;

/// How long a denial waits for the sketches before it goes unrecorded. Recording takes about
/// 100 ns, so the wait times out only behind a large report or a preempted thread.
const MAX_LOCK_WAIT: Duration = Duration::from_micros(200);

thread_local! {
    static SAMPLER: RefCell<Sampler> = const { RefCell::new(Sampler::new()) };
}

/// Records checks and reports the hottest keys.
#[derive(Debug)]
pub(crate) struct HotKeyTracker {
    started: SlotTime,
    requested: Mutex<RecentSketches>,
    denied: Mutex<RecentSketches>,
}

impl HotKeyTracker {
    pub(crate) fn new(now: SlotTime) -> Self {
        Self {
            started: now,
            requested: Mutex::default(),
            denied: Mutex::default(),
        }
    }

    /// Records a batch of `len` checks, of which those at the indices `denials` were denied.
    /// `describe` takes an index, and returns `None` if that check was not decided here.
    #[inline]
    pub(crate) fn record<'a>(
        &self,
        len: usize,
        denials: impl Iterator<Item = usize>,
        now: SlotTime,
        describe: impl Fn(usize) -> Option<KeySample<'a>>,
    ) {
        let elapsed_ms = now.ms_since(self.started);
        let period = elapsed_ms / PERIOD_MS;
        SAMPLER.with_borrow_mut(|sampler| {
            sampler.sample_checks(len, |index| {
                if let Some(check) = describe(index)
                    && let Some(mut sketches) = self.requested.try_lock()
                {
                    // The checks of all policies share one sketch.
                    sketches.record(period, 0, &check, CHECK_INTERVAL);
                }
            });
            for denial in denials.filter_map(&describe) {
                if let Some(weight) = sampler.sample_denial(&denial, elapsed_ms / 1000)
                    && let Some(mut sketches) = self.denied.try_lock_for(MAX_LOCK_WAIT)
                {
                    sketches.record(period, denial.policy_hash, &denial, weight);
                }
            }
        });
    }

    pub(crate) fn report(&self, now: SlotTime) -> HotKeys {
        let elapsed_ms = now.ms_since(self.started);
        let first_period = (elapsed_ms / PERIOD_MS).saturating_sub(PERIODS - 1);
        let all = HotKeys {
            span_ms: elapsed_ms - first_period * PERIOD_MS,
            requested: read_keys(&self.requested, first_period),
            denied: read_keys(&self.denied, first_period),
        };
        HotKeys::merge([&all], MAX_REPORTED_KEYS)
    }
}

/// Sums each key over the periods from `first_period` on, and omits those sampled by chance.
fn read_keys(sketches: &Mutex<RecentSketches>, first_period: u64) -> Vec<HotKey> {
    let ids: Vec<_> = sketches.lock().sketch_ids(first_period).collect();
    let mut by_id: BTreeMap<u128, (HotKey, u64)> = BTreeMap::new();
    for (period, group) in ids {
        // Locked once per sketch, so that checks need not wait for the whole report.
        let entries = sketches.lock().heaviest(period, group);
        for entry in entries {
            let (hot, samples) = by_id.entry(entry.id).or_default();
            hot.checks += entry.weight();
            hot.denied += entry.denials;
            *samples += entry.samples;
            hot.policy = entry.policy;
            hot.key = entry.key;
        }
    }

    // A key with as many samples as checks was counted exactly, however few those are.
    by_id
        .into_values()
        .filter(|(hot, samples)| *samples >= MIN_SAMPLES || *samples == hot.checks)
        .map(|(hot, _)| hot)
        .collect()
}

/// The sketches of the latest periods, by the period's number and then by group. The group of a
/// denial is its policy's hash.
#[derive(Debug, Default)]
struct RecentSketches(BTreeMap<u64, BTreeMap<u64, TopKeys>>);

impl RecentSketches {
    #[inline(never)]
    fn record(&mut self, period: u64, group: u64, sample: &KeySample<'_>, weight: u64) {
        self.0.retain(|&other, _| other + PERIODS > period);
        let sketches = self.0.entry(period).or_default();
        let is_full = sketches.len() as u64 == MAX_SKETCHES;
        let sketch = if is_full && !sketches.contains_key(&group) {
            let index = usize::try_from(group % MAX_SKETCHES).expect("a small number");
            sketches.values_mut().nth(index).expect("the map is full")
        } else {
            sketches.entry(group).or_default()
        };
        sketch.record(sample, weight);
    }

    /// The period and group of each sketch from `first_period` on.
    fn sketch_ids(&self, first_period: u64) -> impl Iterator<Item = (u64, u64)> {
        let periods = self.0.range(first_period..);
        periods.flat_map(|(&period, sketches)| sketches.keys().map(move |&group| (period, group)))
    }

    /// Copies the heaviest entries of one sketch, or none if it has expired.
    fn heaviest(&self, period: u64, group: u64) -> Vec<TopKey> {
        let sketch = self.0.get(&period).and_then(|groups| groups.get(&group));
        let mut entries: Vec<_> = sketch.into_iter().flat_map(TopKeys::entries).collect();
        // Under heavy load each sample stands for many checks, so a key that was sampled once, by
        // chance, looks hot. Rank such keys last.
        entries.sort_unstable_by_key(|entry| (entry.samples == 1, Reverse(entry.weight())));
        let heaviest = entries.into_iter().take(MAX_REPORTED_KEYS);
        heaviest.cloned().collect()
    }
}

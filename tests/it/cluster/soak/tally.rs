//! Counts what the callers were told.

use std::collections::BTreeMap;
use std::fmt;

use parking_lot::Mutex;

use super::callers::Caller;
use crate::support::{Counts, Outcome};

/// The share of a caller's calls that may fail, because of restarts or a busy machine.
const MAX_FAILED_PERCENT: u64 = 5;

/// The share of a caller's calls that must be granted, and also the share that must be denied.
const MIN_DECIDED_PERCENT: u64 = 1;

#[derive(Debug, Default)]
pub(super) struct Tally {
    counts: Mutex<BTreeMap<Caller, Counts>>,
}

impl Tally {
    pub(super) fn count(&self, caller: Caller, outcome: Outcome) {
        let mut counts = self.counts.lock();
        counts.entry(caller).or_default().count(outcome);
    }

    /// Asserts that every caller was served and has reached its limit. Otherwise, a cluster that
    /// grants nothing would pass.
    pub(super) fn assert_conclusive(&self) {
        let all = self.counts.lock();
        for caller in Caller::ALL {
            let counts = all.get(&caller).copied().unwrap_or_default();
            let calls = counts.granted + counts.denied + counts.failed;
            assert!(
                100 * counts.granted.min(counts.denied) > MIN_DECIDED_PERCENT * calls,
                "{caller:?} had too few grants or denials to prove anything: {counts:?}"
            );
            assert!(
                100 * counts.failed <= MAX_FAILED_PERCENT * calls,
                "{caller:?} had too many errors: {counts:?}"
            );
        }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (caller, counts) in self.counts.lock().iter() {
            writeln!(f, "{caller:?}: {counts:?}")?;
        }
        Ok(())
    }
}

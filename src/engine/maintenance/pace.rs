//! How many keys the sweep and the census visit in one tick.

use crate::table::Table;

/// This takes a millisecond or two. A lap through ten million keys then lasts 17 minutes.
pub(super) const STEADY_VISITS: u64 = if cfg!(test) { 2000 } else { 10_000 };

const MIN_HURRIED_VISITS: u64 = 10 * STEADY_VISITS;

/// The most ticks that a hurried lap through the keys in memory takes.
const TICKS_PER_HURRIED_LAP: u64 = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pace {
    /// The same effort for any number of keys.
    Steady,
    /// A lap in a few ticks, for when accepting new keys depends on the result.
    Hurried,
}

impl Pace {
    pub(super) fn visits_per_tick(self, table: &Table) -> u64 {
        match self {
            Self::Steady => STEADY_VISITS,
            Self::Hurried => MIN_HURRIED_VISITS.max(table.key_count() / TICKS_PER_HURRIED_LAP),
        }
    }
}

//! The low-water marks of a [token bucket](super::token_bucket): how much a refund may return.
//!
//! A grant's mark is the bucket's lowest usage since the millisecond of the grant. Suppose that
//! 4,000 permits are reserved, and that the usage falls to 1,000 before other grants raise it
//! again. Without the reservation the bucket would have been full for a while, and gained nothing.
//! The usage would now be only 1,000 lower, so that is all that cancelling may return.
//!
//! A later grant's mark is never below an earlier one's, so the marks form a staircase. A grant
//! without a step of its own uses the one before it. That is always safe, and it is exact if the
//! two would have had the same height.

use ratelimit_core::types::SlotTime;
use serde::{Deserialize, Serialize};

/// The most marks of one bucket. Beyond it, open reservations whose marks are closest share the
/// lower one, which is about 1 % of the usage below their own.
const MAX_MARKS: usize = 128;

/// The most marks that no open reservation needs. They serve the rollbacks of plain checks.
const MAX_SPARE_MARKS: usize = 4;

/// Marks in ascending order of both time and usage. Usage is in the bucket's ticks.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[expect(clippy::box_collection, reason = "keeps every `AnyCounter` small")]
pub(crate) struct LowWaterMarks(Box<Vec<Mark>>);

/// Applies to the grants from `since` until the next mark.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Mark {
    since: SlotTime,
    usage: u128,
    /// Whether one of those grants is an open reservation.
    is_reserved: bool,
}

impl LowWaterMarks {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Records that a grant at `now` has raised the usage to `usage`.
    pub(crate) fn record_grant(&mut self, now: SlotTime, usage: u128) {
        if let Some(newest) = self.0.last_mut().filter(|mark| mark.since >= now) {
            newest.usage = usage;
            return;
        }
        self.make_room();
        // Most keys never need a second mark, so do not let the vector allocate four.
        self.0.reserve_exact(1);
        self.0.push(Mark {
            since: now,
            usage,
            is_reserved: false,
        });
    }

    /// Records that the usage has fallen to `usage`, and restores the staircase.
    pub(crate) fn record_usage(&mut self, usage: u128) {
        let mut lowest = usage;
        for mark in self.0.iter_mut().rev() {
            lowest = lowest.min(mark.usage);
            mark.usage = lowest;
        }
        self.0.retain(|mark| mark.usage > 0);
        // Steps of the same height become one, which is reserved if either was.
        self.0.dedup_by(|later, earlier| {
            let is_same = later.usage == earlier.usage;
            earlier.is_reserved |= is_same && later.is_reserved;
            is_same
        });
    }

    /// Records that the usage has been `ticks` lower ever since `time`.
    pub(crate) fn lower_since(&mut self, time: SlotTime, ticks: u128) {
        for mark in self.0.iter_mut().filter(|mark| mark.since >= time) {
            mark.usage = mark.usage.saturating_sub(ticks);
        }
    }

    /// Returns how much of `ticks` the mark of a grant at `granted_at` allows to be refunded, and
    /// lowers that mark and the later ones by as much. [`Self::record_usage`] must follow.
    pub(crate) fn take(&mut self, granted_at: SlotTime, ticks: u128) -> u128 {
        let Some(&mark) = self.0.iter().rfind(|mark| mark.since <= granted_at) else {
            return 0;
        };
        let taken = ticks.min(mark.usage);
        self.lower_since(mark.since, taken);
        taken
    }

    /// Notes which marks belong to open reservations. `first_open_since` returns the time of the
    /// first one that was granted at or after a given time.
    pub(crate) fn track_reservations(
        &mut self,
        first_open_since: impl Fn(SlotTime) -> Option<SlotTime>,
    ) {
        let mut end = SlotTime::NEVER;
        for mark in self.0.iter_mut().rev() {
            mark.is_reserved = first_open_since(mark.since).is_some_and(|time| time < end);
            end = mark.since;
        }
    }

    /// Converts the marks to another unit, rounding down.
    pub(crate) fn rescale(&mut self, old_per_permit: u128, new_per_permit: u128) {
        for mark in self.0.iter_mut() {
            mark.usage = mark.usage.saturating_mul(new_per_permit) / old_per_permit;
        }
    }

    pub(crate) const fn heap_bytes(&self) -> usize {
        size_of::<Vec<Mark>>() + self.0.capacity() * size_of::<Mark>()
    }

    pub(crate) const fn is_within_bounds(&self) -> bool {
        self.0.len() <= MAX_MARKS
    }

    /// Makes room for one more mark, by removing the smallest steps. Spare marks go first.
    fn make_room(&mut self) {
        loop {
            let spare = self.0.iter().filter(|mark| !mark.is_reserved).count();
            if spare < MAX_SPARE_MARKS && self.0.len() < MAX_MARKS {
                return;
            }
            let rank = |&index: &usize| {
                let mark = self.0[index];
                let below = index.checked_sub(1).map_or(0, |below| self.0[below].usage);
                let height = mark.usage.saturating_sub(below);
                (mark.is_reserved, height)
            };
            let Some(index) = (0..self.0.len()).min_by_key(rank) else {
                return;
            };
            let removed = self.0.remove(index);
            // The grants of the removed mark now use the one below it.
            if let Some(below) = index.checked_sub(1) {
                self.0[below].is_reserved |= removed.is_reserved;
            }
        }
    }
}

//! In-doubt commits: their slot was frozen, or lost its quorum, before a quorum had acknowledged
//! them. Their grants stay counted, but must not be reported to callers as granted.
//!
//! They are remembered for the lifetime of the process, because a paused process may examine a
//! response long after it was decided.

use std::collections::BTreeMap;

use crate::cluster::replication::watermarks::Watermarks;
use crate::types::{DurabilityLevel, Slot, SlotSet};

/// Ranges kept per slot. Beyond that the two oldest are merged, which puts the commits between them
/// in doubt as well. That errs on the safe side.
const MAX_RANGES: usize = 4;

/// The end of a range that includes all future commits.
const OPEN: u64 = u64::MAX;

/// The commits in `(after, through]`.
#[derive(Debug, Clone, Copy)]
struct CommitRange {
    after: Watermarks,
    through: u64,
}

/// The in-doubt commits of every slot.
#[derive(Debug, Default)]
pub(super) struct InDoubtCommits {
    ranges: BTreeMap<Slot, Vec<CommitRange>>,
    changed: SlotSet,
    /// Saves scanning `changed` after every commit and acknowledgement.
    has_changes: bool,
}

impl InDoubtCommits {
    /// Puts all of the slot's commits after `after` in doubt, including future ones, until
    /// [`InDoubtCommits::close`] is called.
    pub(super) fn open(&mut self, slot: Slot, after: Watermarks) {
        self.mark_changed(slot);
        let ranges = self.ranges.entry(slot).or_default();
        match ranges.last_mut() {
            Some(last) if last.through == OPEN => last.after = last.after.min(after),
            Some(_) | None => push_range(ranges, after, OPEN),
        }
    }

    /// Ends the slot's open range, if it has one, at commit `through`.
    pub(super) fn close(&mut self, slot: Slot, through: u64) {
        let Some(ranges) = self.ranges.get_mut(&slot) else {
            return;
        };
        if let Some(last) = ranges.last_mut()
            && last.through == OPEN
        {
            last.through = through;
            if last.after.synced >= through {
                ranges.pop();
            }
        }
        if ranges.is_empty() {
            self.ranges.remove(&slot);
        }
        self.mark_changed(slot);
    }

    /// Puts the slot's commits in `(after, through]` in doubt.
    pub(super) fn add(&mut self, slot: Slot, after: u64, through: u64) {
        self.mark_changed(slot);
        let ranges = self.ranges.entry(slot).or_default();
        if ranges.last().is_none_or(|last| last.through < through) {
            push_range(ranges, Watermarks::both(after), through);
        }
    }

    /// Whether commit `seq` of the slot is in doubt for a caller that requires `level`.
    pub(super) fn contains(&self, slot: Slot, seq: u64, level: DurabilityLevel) -> bool {
        let mut ranges = self.ranges.get(&slot).into_iter().flatten();
        ranges.any(|range| range.after.get(level) < seq && seq <= range.through)
    }

    /// The slot's last commit that may be in doubt, or 0 if there is none.
    pub(super) fn last(&self, slot: Slot) -> u64 {
        let last = self.ranges.get(&slot).and_then(|ranges| ranges.last());
        last.map_or(0, |range| range.through)
    }

    pub(super) fn mark_changed(&mut self, slot: Slot) {
        self.changed.insert(slot);
        self.has_changes = true;
    }

    /// Returns the slots that changed since the last call, if any did.
    pub(super) fn take_changed(&mut self) -> Option<SlotSet> {
        std::mem::take(&mut self.has_changes).then(|| std::mem::take(&mut self.changed))
    }
}

fn push_range(ranges: &mut Vec<CommitRange>, after: Watermarks, through: u64) {
    ranges.push(CommitRange { after, through });
    if ranges.len() > MAX_RANGES {
        let oldest = ranges.remove(0);
        ranges[0].after = ranges[0].after.min(oldest.after);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::DurabilityLevel::{Appended, Synced};

    #[test]
    fn in_doubt_commits_stay_in_doubt_and_later_commits_are_unaffected() {
        let slot = Slot::new(7).unwrap();
        let mut in_doubt = InDoubtCommits::default();
        let replicated = Watermarks {
            appended: 10,
            synced: 8,
        };
        in_doubt.open(slot, replicated);
        assert!(in_doubt.contains(slot, 9, Synced) && !in_doubt.contains(slot, 9, Appended));
        assert!(in_doubt.contains(slot, 999, Appended));
        in_doubt.close(slot, 12);
        assert!(in_doubt.contains(slot, 12, Appended) && !in_doubt.contains(slot, 13, Synced));
        for n in 1..9 {
            in_doubt.open(slot, Watermarks::both(100 * n));
            in_doubt.close(slot, 100 * n + 1);
        }
        assert!(in_doubt.contains(slot, 12, Appended) && in_doubt.contains(slot, 101, Appended));
        assert!(in_doubt.contains(slot, 801, Appended) && !in_doubt.contains(slot, 799, Appended));
        assert_eq!(in_doubt.last(slot), 801);
    }

    #[test]
    fn nothing_is_in_doubt_if_nothing_was_outstanding() {
        let slot = Slot::new(7).unwrap();
        let mut in_doubt = InDoubtCommits::default();
        in_doubt.open(slot, Watermarks::both(10));
        in_doubt.close(slot, 10);
        assert!(in_doubt.ranges.is_empty());
    }
}

//! Measures how long slots go unserved.

use std::collections::BTreeMap;
use std::time::Duration;

use ratelimit_core::types::{MonoTime, Slot, SlotSet};

use super::FREEZE_REPLICATION_TIMEOUT;
use super::adoption::COMMIT_WAIT;

/// After this long without being served, a slot counts as unavailable and its checks stop waiting
/// for it. Longer than an owner needs to take a slot back after a failed hand-off.
const UNAVAILABLE_AFTER: Duration = Duration::from_secs(5);
const _: () = assert!(
    FREEZE_REPLICATION_TIMEOUT.as_millis() + COMMIT_WAIT.as_millis()
        < UNAVAILABLE_AFTER.as_millis(),
    "G14: the waits of a hand-off make no slot fail open"
);

/// The freezes that have ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct FreezeStats {
    /// Counted per slot.
    pub(crate) count: u64,
    pub(crate) longest: Duration,
}

/// Tracks the slots that this node has frozen, or owns without serving them.
///
/// A freeze lasts from the moment this node stops granting in a slot until it knows who grants
/// next.
#[derive(Debug, Default)]
pub(in crate::controller) struct Downtime {
    frozen_since: BTreeMap<Slot, MonoTime>,
    completed: FreezeStats,
    /// Includes slots that have not been served since the node started.
    unserved_since: BTreeMap<Slot, MonoTime>,
}

impl Downtime {
    pub(super) fn begin_freeze(&mut self, slots: impl Iterator<Item = Slot>, now: MonoTime) {
        for slot in slots {
            self.frozen_since.entry(slot).or_insert(now);
        }
    }

    pub(super) fn end_freeze(&mut self, slots: impl Iterator<Item = Slot>, now: MonoTime) {
        let mut count = 0;
        let mut longest = Duration::ZERO;
        for since in slots.filter_map(|slot| self.frozen_since.remove(&slot)) {
            count += 1;
            longest = longest.max(now.since(since));
        }
        if count > 0 {
            tracing::debug!(slots = count, ?longest, "frozen slots have an owner again");
        }
        self.completed.count += count;
        self.completed.longest = self.completed.longest.max(longest);
    }

    pub(in crate::controller) const fn freeze_stats(&self) -> FreezeStats {
        self.completed
    }

    /// Records which owned slots are currently `unserved`, and returns those that are now
    /// unavailable.
    pub(super) fn update_unavailable(&mut self, unserved: &SlotSet, now: MonoTime) -> SlotSet {
        self.unserved_since
            .retain(|slot, _| unserved.contains(*slot));
        unserved
            .iter()
            .filter(|&slot| {
                let since = *self.unserved_since.entry(slot).or_insert(now);
                now.since(since) >= UNAVAILABLE_AFTER
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonoTime {
        MonoTime::default().plus(Duration::from_millis(ms))
    }

    #[test]
    fn a_freeze_lasts_from_its_first_start_until_the_slot_has_an_owner() {
        let slots = |range: std::ops::Range<u16>| range.filter_map(Slot::new);
        let mut downtime = Downtime::default();
        downtime.begin_freeze(slots(0..4), at(10));
        downtime.begin_freeze(slots(0..4), at(15));
        downtime.end_freeze(slots(2..9), at(30));
        assert_eq!(downtime.freeze_stats().count, 2);
        assert_eq!(downtime.freeze_stats().longest, Duration::from_millis(20));
        downtime.end_freeze(slots(0..1), at(17));
        downtime.end_freeze(slots(0..9), at(60));
        assert_eq!(downtime.freeze_stats().count, 4);
        assert_eq!(downtime.freeze_stats().longest, Duration::from_millis(50));
    }

    #[test]
    fn a_slot_becomes_unavailable_after_five_unserved_seconds() {
        let mut downtime = Downtime::default();
        let mut unavailable = |ms: u64, unserved: &[u16]| -> Vec<u16> {
            let unserved: SlotSet = unserved.iter().filter_map(|n| Slot::new(*n)).collect();
            let unavailable = downtime.update_unavailable(&unserved, at(ms));
            unavailable.iter().map(Slot::number).collect()
        };
        assert_eq!(unavailable(0, &[0, 1]), [0u16; 0]);
        assert_eq!(unavailable(4_900, &[0, 1, 2]), [0u16; 0]);
        assert_eq!(unavailable(5_000, &[0, 1, 2]), [0, 1]);
        // Slot 0 is served briefly, which restarts its timer.
        assert_eq!(unavailable(5_100, &[1, 2]), [1]);
        assert_eq!(unavailable(9_900, &[0, 1, 2]), [1, 2]);
        assert_eq!(unavailable(10_000, &[]), [0u16; 0]);
    }
}

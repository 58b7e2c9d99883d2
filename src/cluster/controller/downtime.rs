//! How long slots that move are sealed: from the moment at which this node ceases to grant in them to
//! the moment at which it knows who grants instead. Checks of their keys wait for so long, but not for
//! slots that get no owner before other nodes are back.

use std::collections::BTreeMap;
use std::time::Duration;

use super::control::Controller;
use crate::types::{MonoTime, Slot, SlotSet};

/// How long a slot is unserved until checks wait for it no more: longer than an owner takes to have back
/// what a failed hand-off left sealed.
const WAITED_FOR: Duration = Duration::from_secs(5);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Seals {
    since: BTreeMap<Slot, MonoTime>,
    ended: u64,
    longest: Duration,
    /// Slots that this node owns and does not serve, since it has started perhaps, and since when.
    unserved: BTreeMap<Slot, MonoTime>,
}

impl Seals {
    /// These slots, which were served, are not any more.
    pub(super) fn begin(&mut self, slots: impl Iterator<Item = Slot>, now: MonoTime) {
        for slot in slots {
            self.since.entry(slot).or_insert(now);
        }
    }

    /// There is somebody again who serves these slots.
    pub(super) fn end(&mut self, slots: impl Iterator<Item = Slot>, now: MonoTime) {
        let (mut ended, mut longest) = (0_u64, Duration::ZERO);
        for slot in slots {
            if let Some(since) = self.since.remove(&slot) {
                ended = ended.saturating_add(1);
                longest = longest.max(now.since(since));
            }
        }
        if ended > 0 {
            tracing::debug!(slots = ended, ?longest, "slots were sealed");
        }
        self.ended = self.ended.saturating_add(ended);
        self.longest = self.longest.max(longest);
    }

    /// Seals that have ended, slot by slot, and the longest of them.
    pub(super) const fn told(&self) -> (u64, Duration) {
        (self.ended, self.longest)
    }

    /// Takes in which slots this node owns and does not serve; those of which that has been so for long.
    fn ownerless(&mut self, unserved: &SlotSet, now: MonoTime) -> SlotSet {
        self.unserved.retain(|slot, _| unserved.contains(*slot));
        for slot in unserved.iter() {
            self.unserved.entry(slot).or_insert(now);
        }
        let since = self.unserved.iter();
        let long = since.filter(|(_, since)| now.since(**since) >= WAITED_FOR);
        long.map(|(slot, _)| *slot).collect()
    }
}

impl Controller {
    /// Has the keys of slots that have long been without an owner answered by `on_failure`; whether there
    /// are any.
    pub(super) fn note_ownerless(&mut self, now: MonoTime) -> bool {
        let (map, table) = (self.cluster.forwarder.map(), self.engine.table());
        let is_unserved = |slot: &Slot| map.is_local(*slot) && !table.is_served(*slot);
        let unserved: SlotSet = Slot::all().filter(is_unserved).collect();
        let ownerless = self.seals.ownerless(&unserved, now);
        let some = !ownerless.is_empty();
        self.cluster.forwarder.set_ownerless(ownerless);
        some
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seal_lasts_from_the_first_freeze_to_the_next_owner() {
        let at = |ms| MonoTime::default().plus(Duration::from_millis(ms));
        let slots = |range: std::ops::Range<u16>| range.filter_map(Slot::new);
        let mut seals = Seals::default();
        seals.begin(slots(0..4), at(10));
        seals.begin(slots(0..4), at(15));
        seals.end(slots(2..9), at(30));
        assert_eq!(seals.told(), (2, Duration::from_millis(20)));
        seals.end(slots(0..1), at(17));
        seals.end(slots(0..9), at(60));
        assert_eq!(seals.told(), (4, Duration::from_millis(50)));
    }

    #[test]
    fn a_slot_is_ownerless_once_it_has_been_unserved_for_long() {
        let mut seals = Seals::default();
        let mut ownerless = |ms: u64, unserved: &[u16]| -> Vec<u16> {
            let now = MonoTime::default().plus(Duration::from_millis(ms));
            let unserved = unserved.iter().filter_map(|n| Slot::new(*n));
            let unserved: SlotSet = unserved.collect();
            let ownerless = seals.ownerless(&unserved, now);
            ownerless.iter().map(Slot::number).collect()
        };
        assert_eq!(ownerless(0, &[0, 1]), [0u16; 0]);
        assert_eq!(ownerless(4_900, &[0, 1, 2]), [0u16; 0]);
        assert_eq!(ownerless(5_000, &[0, 1, 2]), [0, 1]);
        // Slot 0 is served for a moment.
        assert_eq!(ownerless(5_100, &[1, 2]), [1]);
        assert_eq!(ownerless(9_900, &[0, 1, 2]), [1, 2]);
        assert_eq!(ownerless(10_000, &[]), [0u16; 0]);
    }
}

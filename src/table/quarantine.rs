//! The quarantined keys and slots of one stripe.

use std::collections::BTreeMap;

use super::codec::{Row, quarantine_row};
use crate::algorithm::Quarantine;
use crate::types::{Slot, SlotSet, SlotTime, StateId};

/// One stripe's quarantines. All times are slot times.
#[derive(Debug, Default)]
pub(super) struct QuarantineMap {
    /// [`StateId::first_in_slot`] stands for every key of the slot, so that a slot's quarantine is
    /// stored and transferred like any other row.
    entries: BTreeMap<StateId, Quarantine>,
}

impl QuarantineMap {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The key's own quarantine. Ignores that of its slot.
    pub(super) fn get(&self, id: StateId) -> Option<Quarantine> {
        self.entries.get(&id).copied()
    }

    pub(super) fn contains(&self, id: StateId) -> bool {
        self.entries.contains_key(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (StateId, Quarantine)> {
        self.entries.iter().map(|(&id, &entry)| (id, entry))
    }

    /// Never shortens an existing quarantine. Returns the resulting one.
    pub(super) fn insert(&mut self, id: StateId, quarantine: Quarantine) -> Quarantine {
        let entry = self.entries.entry(id).or_insert(quarantine);
        *entry = entry.merge(quarantine);
        *entry
    }

    /// Returns `true` if the key was quarantined.
    pub(super) fn remove(&mut self, id: StateId) -> bool {
        self.entries.remove(&id).is_some()
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(StateId, Quarantine) -> bool) {
        self.entries.retain(|&id, &mut entry| keep(id, entry));
    }

    pub(super) fn slot_left_ms(&self, slot: Slot, window_ms: u64, now: SlotTime) -> u64 {
        let quarantine = self.get(StateId::first_in_slot(slot));
        quarantine.map_or(0, |quarantine| quarantine.left_ms(window_ms, now))
    }

    /// Applies `change` to a slot's quarantine, if any. Returns its new row if that is different.
    pub(super) fn update_slot(
        &mut self,
        slot: Slot,
        change: impl FnOnce(Quarantine) -> Quarantine,
    ) -> Option<Row> {
        let id = StateId::first_in_slot(slot);
        let entry = self.entries.get_mut(&id)?;
        let previous = *entry;
        *entry = change(previous);
        (*entry != previous).then(|| (id, quarantine_row(id, *entry)))
    }

    /// Encodes the quarantines within `slots` as rows.
    pub(super) fn rows(&self, slots: &SlotSet) -> Vec<Row> {
        self.iter()
            .filter(|(id, _)| slots.contains(id.slot()))
            .map(|(id, quarantine)| (id, quarantine_row(id, quarantine)))
            .collect()
    }
}

//! The quarantined keys and slots of one stripe.

use std::collections::{BTreeMap, BTreeSet};

use ratelimit_algorithm::Quarantine;
use ratelimit_core::types::{Slot, SlotSet, SlotTime, StateId};

use crate::table::codec::{Row, quarantine_row};

/// One stripe's quarantines. All times are slot times.
#[derive(Debug, Default)]
pub(crate) struct QuarantineMap {
    /// [`StateId::first_in_slot`] stands for every key of the slot, so that a slot's quarantine is
    /// stored and transferred like any other row.
    entries: BTreeMap<StateId, Quarantine>,
    /// The last power loss of each slot that has had one. Margins need it after the entry is gone.
    power_losses: BTreeMap<Slot, SlotTime>,
    /// The slot quarantines that the next commit must include.
    uncommitted: BTreeSet<StateId>,
    /// The slot quarantines that the next checkpoint must write.
    unsaved: BTreeSet<StateId>,
}

impl QuarantineMap {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The key's own quarantine. Ignores that of its slot.
    pub(crate) fn get(&self, id: StateId) -> Option<Quarantine> {
        self.entries.get(&id).copied()
    }

    pub(crate) fn contains(&self, id: StateId) -> bool {
        self.entries.contains_key(&id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (StateId, Quarantine)> {
        self.entries.iter().map(|(&id, &entry)| (id, entry))
    }

    #[inline]
    pub(crate) fn last_power_loss(&self, slot: Slot) -> Option<SlotTime> {
        self.power_losses.get(&slot).copied()
    }

    /// What the slot's row has: its quarantine, or else its last power loss.
    pub(crate) fn of_slot(&self, slot: Slot) -> Option<Quarantine> {
        let ended = || self.last_power_loss(slot).map(Quarantine::after_power_loss);
        self.get(StateId::first_in_slot(slot)).or_else(ended)
    }

    /// Remembers the power loss of a slot's `quarantine`, and returns it with the slot's last one.
    fn with_last_power_loss(&mut self, slot: Slot, mut quarantine: Quarantine) -> Quarantine {
        quarantine.power_lost_at = quarantine.power_lost_at.max(self.last_power_loss(slot));
        self.power_losses
            .extend(quarantine.power_lost_at.map(|at| (slot, at)));
        quarantine
    }

    /// Never shortens an existing quarantine. Returns the resulting one.
    pub(crate) fn insert(&mut self, id: StateId, mut quarantine: Quarantine) -> Quarantine {
        if id == StateId::first_in_slot(id.slot()) {
            quarantine = self.with_last_power_loss(id.slot(), quarantine);
        }
        let entry = self.entries.entry(id).or_insert(quarantine);
        *entry = entry.merge(quarantine);
        *entry
    }

    /// Returns `true` if the key was quarantined.
    pub(crate) fn remove(&mut self, id: StateId) -> bool {
        self.entries.remove(&id).is_some()
    }

    pub(crate) fn remove_slot(&mut self, slot: Slot) {
        self.entries.retain(|id, _| id.slot() != slot);
        self.power_losses.remove(&slot);
        self.uncommitted.remove(&StateId::first_in_slot(slot));
        self.unsaved.remove(&StateId::first_in_slot(slot));
    }

    /// Forgets the quarantines that have expired, once their end is committed and saved.
    pub(crate) fn purge_expired(&mut self, slot_time: impl Fn(Slot) -> SlotTime) {
        self.entries.retain(|id, quarantine| {
            let is_pending = self.uncommitted.contains(id) || self.unsaved.contains(id);
            is_pending || slot_time(id.slot()) < quarantine.expires_at()
        });
    }

    /// Replaces a slot's quarantine, unless the current one is for a later loss.
    ///
    /// Suppose that an operator ends a quarantine, and the next start finds a new loss and stores
    /// a row for it. If the node crashes again, replaying the old end must not lift the new one.
    /// Nothing lifts a power loss, whose quarantine ends by itself within a minute.
    pub(crate) fn replace_slot(&mut self, slot: Slot, quarantine: Quarantine) {
        let id = StateId::first_in_slot(slot);
        let quarantine = self.with_last_power_loss(slot, quarantine);
        let entry = self.entries.entry(id).or_insert(quarantine);
        if entry.since <= quarantine.since {
            *entry = quarantine;
        }
        entry.power_lost_at = quarantine.power_lost_at;
        self.unsaved.insert(id);
    }

    /// Returns `false` if the slot's quarantine was already waiting for a commit.
    pub(crate) fn mark_uncommitted(&mut self, slot: Slot) -> bool {
        self.uncommitted.insert(StateId::first_in_slot(slot))
    }

    /// The slot quarantine stored under `id`, if it was waiting for a commit.
    pub(crate) fn take_uncommitted(&mut self, id: StateId) -> Option<Quarantine> {
        self.uncommitted.take(&id).and_then(|id| self.get(id))
    }

    /// The rows of the slot quarantines that have changed since the last call.
    pub(crate) fn take_unsaved(&mut self) -> Vec<Row> {
        let ids = std::mem::take(&mut self.unsaved).into_iter();
        ids.filter_map(|id| Some((id, quarantine_row(id, self.get(id)?))))
            .collect()
    }

    pub(crate) fn slot_left_ms(&self, slot: Slot, window_ms: u64, now: SlotTime) -> u64 {
        let quarantine = self.get(StateId::first_in_slot(slot));
        quarantine.map_or(0, |quarantine| quarantine.left_ms(window_ms, now))
    }

    /// Applies `change` to a slot's quarantine, if any. Returns its new row if that is different.
    pub(crate) fn update_slot(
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

    /// Encodes the quarantines and the power losses within `slots` as rows.
    pub(crate) fn rows(&self, slots: &SlotSet) -> Vec<Row> {
        let ended = self.power_losses.iter().filter_map(|(&slot, &at)| {
            let id = StateId::first_in_slot(slot);
            (!self.contains(id)).then_some((id, Quarantine::after_power_loss(at)))
        });
        self.iter()
            .chain(ended)
            .filter(|(id, _)| slots.contains(id.slot()))
            .map(|(id, quarantine)| (id, quarantine_row(id, quarantine)))
            .collect()
    }
}

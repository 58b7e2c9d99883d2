//! Keys and slots whose counts were lost.
//!
//! Such a key may already have used its whole limit, so it gets no grants until one window has
//! passed since the loss. Only the time of the loss is stored; the window comes from the key's
//! current policy.

use std::collections::BTreeMap;

use super::codec::{Row, quarantine_row};
use crate::types::{Slot, SlotSet, SlotTime, StateId};

/// Returns the time left, or 0, of a quarantine that began at `since`, for a key whose longest
/// window is `window_ms`.
pub(crate) const fn quarantine_left_ms(since: SlotTime, window_ms: u64, now: SlotTime) -> u64 {
    since.plus_ms(window_ms).plus_ms(1).ms_since(now)
}

/// One stripe's quarantines. All times are slot times.
#[derive(Debug, Default)]
pub(super) struct QuarantineMap {
    /// [`StateId::first_in_slot`] stands for every key of the slot.
    since: BTreeMap<StateId, SlotTime>,
}

impl QuarantineMap {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.since.is_empty()
    }

    /// When the key's own quarantine began. Ignores that of its slot.
    pub(super) fn since(&self, id: StateId) -> Option<SlotTime> {
        self.since.get(&id).copied()
    }

    pub(super) fn contains(&self, id: StateId) -> bool {
        self.since.contains_key(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (StateId, SlotTime)> {
        self.since.iter().map(|(&id, &since)| (id, since))
    }

    pub(super) fn insert(&mut self, id: StateId, since: SlotTime) {
        self.since.insert(id, since);
    }

    /// Quarantines a whole slot. Never shortens an existing quarantine.
    pub(super) fn insert_slot(&mut self, slot: Slot, since: SlotTime) {
        let current = self.since.entry(StateId::first_in_slot(slot)).or_default();
        *current = since.max(*current);
    }

    /// Returns `true` if the key was quarantined.
    pub(super) fn remove(&mut self, id: StateId) -> bool {
        self.since.remove(&id).is_some()
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(StateId, SlotTime) -> bool) {
        self.since.retain(|&id, &mut since| keep(id, since));
    }

    /// Returns the time left of the key's or its slot's quarantine, whichever ends later. Removes
    /// the key's own entry if it has ended.
    pub(super) fn key_left_ms(&mut self, id: StateId, window_ms: u64, now: SlotTime) -> u64 {
        let since = self.since(id);
        let own_ms = since.map(|since| quarantine_left_ms(since, window_ms, now));
        if own_ms == Some(0) {
            self.remove(id);
        }
        let slot_ms = self.slot_left_ms(id.slot(), window_ms, now);
        own_ms.unwrap_or(0).max(slot_ms)
    }

    pub(super) fn slot_left_ms(&self, slot: Slot, window_ms: u64, now: SlotTime) -> u64 {
        let since = self.since(StateId::first_in_slot(slot));
        since.map_or(0, |since| quarantine_left_ms(since, window_ms, now))
    }

    /// Ends a slot's quarantine if it has lasted longer than `window_ms`. Returns `true` if it did.
    pub(super) fn end_slot(&mut self, slot: Slot, window_ms: u64, now: SlotTime) -> bool {
        self.slot_left_ms(slot, window_ms, now) == 0 && self.remove(StateId::first_in_slot(slot))
    }

    /// Encodes the quarantines within `slots` as rows.
    pub(super) fn rows(&self, slots: &SlotSet) -> Vec<Row> {
        self.iter()
            .filter(|(id, _)| slots.contains(id.slot()))
            .map(|(id, since)| (id, quarantine_row(id, since)))
            .collect()
    }
}

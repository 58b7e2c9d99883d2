//! Copies of slots that run, and what was removed from memory meanwhile.

use std::collections::BTreeSet;

use super::slot_states::SlotStates;
use crate::types::{Slot, StateId};

/// Most states that are remembered as removed while their slot is copied; beyond it, all that the store
/// has of the slot is looked at again. Few in tests, so that it happens.
const REMOVED_MAX: usize = if cfg!(test) { 3 } else { 1 << 16 };

/// A copy of a slot that runs.
#[derive(Debug)]
pub(super) struct Copying {
    number: u64,
    removed: Removed,
}

/// States that were removed from memory since a copy began, changed and not yet copied.
#[derive(Debug, Default)]
pub(super) struct Removed {
    pub(super) ids: BTreeSet<StateId>,
    /// There were more of them than are remembered.
    pub(super) overflowed: bool,
}

impl SlotStates {
    /// Begins the copy `number` of the slot; any other one of it is void.
    pub(super) fn begin_copy(&mut self, slot: Slot, number: u64) {
        self.cold_mut(slot).copy = Some(Copying {
            number,
            removed: Removed::default(),
        });
    }

    /// Whether the copy `number` of the slot is the one that runs.
    pub(super) fn is_copied(&self, slot: Slot, number: u64) -> bool {
        let copy = self.cold(slot).copy.as_ref();
        copy.is_some_and(|copy| copy.number == number)
    }

    /// Ends the copy `number` of the slot, if it runs.
    pub(super) fn end_copy(&mut self, slot: Slot, number: u64) {
        if self.is_copied(slot, number) {
            self.cold_mut(slot).copy = None;
        }
    }

    /// Takes what was removed since the slot's copy began, or since this was called last.
    pub(super) fn take_removed(&mut self, slot: Slot) -> Removed {
        let copy = self.cold_mut(slot).copy.as_mut();
        copy.map(|copy| std::mem::take(&mut copy.removed))
            .unwrap_or_default()
    }

    /// A state was removed from memory that has changed since it was copied, or never was.
    pub(super) fn note_removed(&mut self, id: StateId) {
        let Some(copy) = &mut self.cold_mut(id.slot()).copy else {
            return;
        };
        if copy.removed.ids.len() < REMOVED_MAX {
            copy.removed.ids.insert(id);
        } else {
            copy.removed.overflowed = true;
        }
    }
}

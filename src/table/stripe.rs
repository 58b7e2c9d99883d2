//! One stripe: the records of one in 256 of the keys, and what is to be done with them.

use std::collections::BTreeMap;

use super::record_map::{RecordIndex, RecordMap};
use super::slot_states::SlotStates;
use crate::algorithm::layout::{LayoutId, LayoutRegistry};
use crate::algorithm::reservation::Reservations;
use crate::algorithm::{KeyState, StateFlags};
use crate::types::{SlotTime, StateId};

/// A stripe, under its lock.
#[derive(Debug, Default)]
pub(super) struct Stripe {
    pub(super) records: RecordMap,
    /// States that changed since the last commit, each once.
    pub(super) dirty: Vec<Dirty>,
    /// Of the states marked [`StateFlags::RESERVED`].
    pub(super) reservations: BTreeMap<StateId, Reservations>,
    /// Keys whose counts were damaged, and since when they are denied; a slot's first id stands for
    /// all its keys.
    pub(super) quarantine: BTreeMap<StateId, SlotTime>,
    /// What is known of its slots.
    pub(super) slots: SlotStates,
    /// The latest time of the node that the stripe was used at; it never goes back.
    pub(super) latest: SlotTime,
    /// How often a state was evicted; a row read from the store before the last eviction may be
    /// older than the one that was evicted.
    pub(super) evictions: u64,
    /// How many states are marked [`StateFlags::UNSAVED`].
    pub(super) unsaved: u64,
    /// Checks decided here, by outcome.
    pub(super) tally: Tally,
}

/// Checks decided by a stripe since the start.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tally {
    pub(super) grants: u64,
    pub(super) denials: u64,
}

impl Tally {
    /// Counts a check that was denied.
    #[inline]
    pub(super) const fn deny(&mut self) {
        self.denials = self.denials.wrapping_add(1);
    }
}

/// An entry of the dirty list.
#[derive(Debug, Clone, Copy)]
pub(super) struct Dirty {
    pub(super) id: StateId,
    /// The time of the first change since the last commit: no earlier bucket has changed.
    pub(super) since: SlotTime,
}

/// Marks a state as changed since it was last handed to a checkpoint, and with `more`; `unsaved` counts
/// such states, each once.
#[inline]
pub(super) const fn mark_unsaved(marks: &mut StateFlags, more: u8, unsaved: &mut u64) {
    if !marks.has(StateFlags::UNSAVED) {
        *unsaved = unsaved.saturating_add(1);
    }
    marks.set(more | StateFlags::UNSAVED);
}

impl Stripe {
    /// The later of `now` and the latest time the stripe was used at.
    pub(super) fn advance(&mut self, now: SlotTime) -> SlotTime {
        self.latest = self.latest.max(now);
        self.latest
    }

    /// The time of a state's slot when the node's is `node_now`; `None` if it is not served.
    #[inline]
    pub(super) fn decide_at(&mut self, id: StateId, node_now: SlotTime) -> Option<SlotTime> {
        let node_now = self.advance(node_now);
        self.slots.served_at(id, node_now)
    }

    /// Where the state is, if it is there in that shape and nothing is in quarantine: so it is for
    /// most checks.
    #[inline]
    pub(super) fn find_plain(&self, id: StateId, shape: LayoutId) -> Option<RecordIndex> {
        let place = self.records.find(id)?;
        let state = self.records.state(place)?;
        (state.layout == shape && self.quarantine.is_empty()).then_some(place)
    }

    /// As [`Stripe::find_plain`], but looks only where the state is looked for first.
    #[inline]
    pub(super) fn home_plain(&self, id: StateId, shape: LayoutId) -> Option<RecordIndex> {
        let (place, state) = self.records.at_home(id)?;
        (state.layout == shape && self.quarantine.is_empty()).then_some(place)
    }

    /// The time of a state's slot when the stripe was used last.
    pub(super) fn time_of(&self, id: StateId) -> SlotTime {
        self.slots.time_of(id, self.latest)
    }

    /// Removes a state's open reservations; returns the bytes they had.
    pub(super) fn remove_reservations(&mut self, id: StateId) -> usize {
        let removed = self.reservations.remove(&id);
        removed.as_ref().map_or(0, Reservations::bytes)
    }

    /// Removes a state and what belongs to it; returns the bytes it had on the heap.
    pub(super) fn remove(&mut self, id: StateId) -> usize {
        let reserved = self.remove_reservations(id);
        let Some(state) = self.records.remove(id) else {
            return reserved;
        };
        if state.flags.has(StateFlags::UNSAVED) {
            self.unsaved = self.unsaved.saturating_sub(1);
        }
        if !state.flags.has(StateFlags::COPIED) {
            self.slots.note_removed(id);
        }
        state.heap_bytes().saturating_add(reserved)
    }

    /// Removes the state's counts and reservations; returns the bytes they had on the heap.
    pub(super) fn clear(&mut self, id: StateId) -> usize {
        let Some(state) = self.records.get_mut(id) else {
            return 0;
        };
        let heap = state.heap_bytes();
        state.reset();
        state.flags.clear(StateFlags::RESERVED);
        heap.saturating_add(self.remove_reservations(id))
    }

    /// When nothing of the state counts any more.
    pub(super) fn expires_at(&self, id: StateId, shapes: &LayoutRegistry) -> Option<SlotTime> {
        let state = self.records.get(id)?;
        Some(self.expiry_of((id, state), shapes))
    }

    fn expiry_of(&self, (id, state): (StateId, &KeyState), shapes: &LayoutRegistry) -> SlotTime {
        let reserved = self
            .reservations
            .get(&id)
            .map_or(SlotTime::ZERO, Reservations::expires_at);
        state.expires_at(&shapes.get(state.layout)).max(reserved)
    }

    /// Whether the state may be forgotten now, by its slot's clock, without the store: it counts nothing
    /// any more, the journal has all of it, and no older row would bring more of it back, of which there
    /// is none if nothing is `stored`.
    pub(super) fn may_drop(
        &self,
        (id, state): (StateId, &KeyState),
        shapes: &LayoutRegistry,
        stored: bool,
    ) -> bool {
        let needed = if stored {
            StateFlags::DIRTY | StateFlags::SHRUNK
        } else {
            StateFlags::DIRTY
        };
        !state.flags.has(needed) && self.expiry_of((id, state), shapes) <= self.time_of(id)
    }

    /// Whether the state may be evicted: the store has all of it. That it is yet to be committed whole may be
    /// forgotten: so is all that comes from a row.
    pub(super) fn may_evict(&self, id: StateId) -> bool {
        const NEEDED: u8 =
            StateFlags::DIRTY | StateFlags::UNSAVED | StateFlags::SAVING | StateFlags::SHRUNK;
        self.records
            .get(id)
            .is_some_and(|state| !state.flags.has(NEEDED))
    }
}

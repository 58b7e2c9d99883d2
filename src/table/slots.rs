//! Which slots the table holds and serves, and since which epoch.
//!
//! A slot is held when its state is here, and served from [`Table::serve`] until [`Table::freeze`].
//! It is served once at most after each installation: who was sealed never serves that reign again,
//! and nobody serves from the memory of an earlier life.

use std::sync::atomic::Ordering;

use super::decide::quarantine_left_ms;
use super::manifest::InstalledSlot;
use super::stripe::Stripe;
use super::striped::{STRIPES, Table};
use crate::policy::MAX_WINDOW_MS;
use crate::types::{Epoch, Position, Slot, SlotPosition, SlotSet, SlotTime, StateId};

/// The slot is not held, not at this epoch, or was frozen since it was installed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("slot {slot} is at {position:?}, not installed at epoch {epoch} and unserved since")]
pub(crate) struct NotInstalled {
    /// The slot.
    pub(crate) slot: Slot,
    /// What was to be served.
    pub(crate) epoch: Epoch,
    /// What is here.
    pub(crate) position: Position,
}

impl Table {
    /// Takes a slot's state for the node's own as the store says, before rows and commits are read.
    /// It must be installed anew before it is served.
    pub(crate) fn load_manifest(&self, slot: Slot, installed: &InstalledSlot) {
        self.note_epoch(installed.position.epoch);
        let mut stripe = self.lock_slot(slot);
        stripe.slots.hold(slot, installed);
    }

    /// What marks the state that is here, as it is, as that of `at`. Of its own reign the mark claims
    /// no more than is written, when the commits up to `committed` are appended. See [`Table::mark`]
    /// for the times.
    pub(crate) fn manifest_for_local_state(
        &self,
        (slot, mut at): (Slot, Position),
        committed: u64,
        clock: SlotTime,
        now: SlotTime,
    ) -> InstalledSlot {
        let stripe = self.lock_slot(slot);
        let written = stripe.slots.written(slot, committed);
        if let Some(written) = written.filter(|written| written.epoch == at.epoch) {
            at = at.min(written);
        }
        let replay_after = stripe.slots.replay_after(slot).unwrap_or(at);
        drop(stripe);
        self.manifest(at, replay_after, clock, now)
    }

    /// What marks a state that is at `at`: in the node's own reigns the clock runs, in those of others
    /// it shows what they tell. See [`InstalledSlot::new`] for the times.
    pub(crate) fn manifest(
        &self,
        at: Position,
        replay_after: Position,
        clock: SlotTime,
        now: SlotTime,
    ) -> InstalledSlot {
        if at.epoch.node == self.node {
            InstalledSlot::owned(at, replay_after, clock, now)
        } else {
            InstalledSlot::replica(at, replay_after, clock)
        }
    }

    /// Makes the state that is here, as it is, that of another epoch: all its commits are part of
    /// it. The store has the mark already.
    pub(crate) fn install_local_state(&self, slot: Slot, installed: &InstalledSlot) {
        self.note_epoch(installed.position.epoch);
        let mut stripe = self.lock_slot(slot);
        self.clocks.close(slot);
        stripe.slots.install_own(slot, installed);
    }

    /// Serves a slot whose state was installed at `epoch`.
    ///
    /// # Errors
    /// [`NotInstalled`]; nothing has changed.
    pub(crate) fn serve(&self, slot: Slot, epoch: Epoch) -> Result<(), NotInstalled> {
        let mut stripe = self.lock_slot(slot);
        let at = stripe.slots.position(slot);
        let Some(offset_ms) = stripe.slots.serve(slot, epoch) else {
            return Err(NotInstalled {
                slot,
                epoch,
                position: at,
            });
        };
        self.clocks.open(slot, offset_ms);
        Ok(())
    }

    /// Stops serving these slots: nothing more is granted in them when this returns. Their clocks
    /// stop at what they show when the node's shows `now`.
    pub(crate) fn freeze(&self, slots: &SlotSet, now: SlotTime) {
        for slot in slots.iter() {
            let mut stripe = self.lock_slot(slot);
            let now = stripe.advance(now);
            self.clocks.close(slot);
            stripe.slots.freeze(slot, now);
        }
    }

    /// Whether the slot is served; a decision asks again, under its stripe's lock.
    pub(crate) fn is_served(&self, slot: Slot) -> bool {
        self.clocks.is_served(slot)
    }

    /// Whether the slot's state is here.
    pub(crate) fn has_slot(&self, slot: Slot) -> bool {
        self.lock_slot(slot).slots.holds(slot)
    }

    /// The slots that are held.
    pub(crate) fn local_slots(&self) -> SlotSet {
        Slot::all().filter(|slot| self.has_slot(*slot)).collect()
    }

    /// What the slot's clock shows when the node's shows `now`: the highest time that its state has
    /// seen.
    pub(crate) fn slot_now(&self, slot: Slot, now: SlotTime) -> SlotTime {
        let mut stripe = self.lock_slot(slot);
        let now = stripe.advance(now);
        stripe.slots.time(slot, now)
    }

    /// How far the slot's state is, commits that were taken but not written included; at no epoch
    /// if it is not held.
    pub(crate) fn position(&self, slot: Slot) -> Position {
        let stripe = self.lock_slot(slot);
        stripe.slots.position(slot)
    }

    /// Of each slot that is held how far its state is for certain in the journal or in rows, when the
    /// node's commits up to `committed` are appended, and what its clock shows.
    pub(crate) fn durable_positions(&self, committed: u64) -> Vec<SlotPosition> {
        let of_slot = |slot| {
            let stripe = self.lock_slot(slot);
            Some(SlotPosition {
                slot,
                position: stripe.slots.written(slot, committed)?,
                clock: stripe.slots.time(slot, stripe.latest),
            })
        };
        Slot::all().filter_map(of_slot).collect()
    }

    /// Denies all keys of a slot for one window from `since` on, by the slot's clock; longer if they are
    /// denied since later already.
    pub(crate) fn quarantine_slot(&self, slot: Slot, since: SlotTime) {
        let whole_slot = StateId::first_in_slot(slot);
        let mut stripe = self.lock(whole_slot);
        let denied_since = stripe.quarantine.entry(whole_slot).or_insert(since);
        *denied_since = since.max(*denied_since);
    }

    /// Forgets the quarantines that have ended for every window there can be, when the node's clock
    /// shows `now`. One that another node handed over, or left behind, is of windows that only that
    /// one knew.
    pub(crate) fn purge_expired_quarantines(&self, now: SlotTime) {
        for n in 0..STRIPES {
            let mut stripe = self.lock_nth(n);
            if stripe.quarantine.is_empty() {
                continue;
            }
            let now = stripe.advance(now);
            let Stripe {
                quarantine, slots, ..
            } = &mut *stripe;
            quarantine.retain(|id, since| {
                since.plus_ms(MAX_WINDOW_MS).plus_ms(1) > slots.time_of(*id, now)
            });
        }
    }

    /// Ends the quarantines of whole slots that have lasted for `window_ms` when the node's clock shows
    /// `now`; returns the slots.
    pub(crate) fn end_slot_quarantines(&self, now: SlotTime, window_ms: u64) -> SlotSet {
        let ends = |slot: &Slot| {
            let whole_slot = StateId::first_in_slot(*slot);
            let mut stripe = self.lock(whole_slot);
            let now = stripe.advance(now);
            let now = stripe.slots.time(*slot, now);
            let has_lasted = |since: &SlotTime| since.plus_ms(window_ms) < now;
            let is_over = stripe.quarantine.get(&whole_slot).is_some_and(has_lasted);
            if is_over {
                stripe.quarantine.remove(&whole_slot);
            }
            is_over
        };
        Slot::all().filter(ends).collect()
    }

    /// Keys and whole slots that are in quarantine for a window of `longest_ms`, when the node's clock
    /// shows `now`.
    pub(crate) fn quarantined_count(&self, now: SlotTime, longest_ms: u64) -> u64 {
        let of_stripe = |n| {
            let stripe = self.lock_nth(n);
            let lasting = stripe.quarantine.iter().filter(|(id, since)| {
                since.plus_ms(longest_ms).plus_ms(1) > stripe.slots.time_of(**id, now)
            });
            u64::try_from(lasting.count()).unwrap_or(u64::MAX)
        };
        (0..STRIPES).map(of_stripe).fold(0, u64::saturating_add)
    }

    /// How many whole slots are in quarantine for a window of `window_ms`, when the node's clock shows `now`,
    /// and the longest time left of any, in milliseconds.
    pub(crate) fn quarantined_slots(&self, now: SlotTime, window_ms: u64) -> (u64, u64) {
        let left_ms = |slot| {
            let whole_slot = StateId::first_in_slot(slot);
            let stripe = self.lock(whole_slot);
            let since = *stripe.quarantine.get(&whole_slot)?;
            let now = stripe.slots.time_of(whole_slot, now);
            let left_ms = quarantine_left_ms(since, window_ms, now);
            (left_ms > 0).then_some(left_ms)
        };
        let all = Slot::all().filter_map(left_ms);
        all.fold((0, 0), |(slots, longest_ms): (u64, u64), left_ms| {
            (slots.saturating_add(1), longest_ms.max(left_ms))
        })
    }

    /// The highest counter of an epoch that was held, installed or found in the journal.
    pub(crate) fn max_epoch_counter(&self) -> u64 {
        self.highest_counter.load(Ordering::Relaxed)
    }

    pub(super) fn note_epoch(&self, epoch: Epoch) {
        self.highest_counter
            .fetch_max(epoch.counter, Ordering::Relaxed);
    }

    /// Makes the state that is held that of `epoch`, and serves it. Its clock goes on: only a node
    /// whose slots nobody else may own may do so.
    pub(crate) fn serve_standalone(&self, slot: Slot, epoch: Epoch) {
        self.note_epoch(epoch);
        let mut stripe = self.lock_slot(slot);
        if let Some(offset_ms) = stripe.slots.serve_own(slot, epoch) {
            self.clocks.open(slot, offset_ms);
        }
    }

    /// Holds a slot that has no mark: all that the store has of it is the node's own.
    pub(crate) fn load_without_manifest(&self, slot: Slot) {
        let installed = InstalledSlot {
            position: Position::default(),
            replay_after: Position::default(),
            clock: SlotTime::ZERO,
            offset_ms: 0,
        };
        self.load_manifest(slot, &installed);
    }
}

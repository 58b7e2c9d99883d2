//! The keys and slots that get no grants because their counts were lost.

use ratelimit_algorithm::Quarantine;
use ratelimit_core::types::{Slot, SlotTime, StateId};

use super::codec::{Row, quarantine_row};
use super::commit::CommitSequencer;
use super::slot_clocks::SlotClocks;
use super::stripes::Stripes;

/// A summary of the slots that are quarantined as a whole.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct QuarantinedSlots {
    pub(crate) count: u64,
    /// The slot time until the last of these quarantines ends, or 0 if there is none.
    pub(crate) longest_left_ms: u64,
}

/// Reads and changes the quarantines in all stripes of a table.
///
/// Parameters named `now` are readings of the node's clock.
#[derive(Debug, Clone, Copy)]
pub struct Quarantines<'a> {
    stripes: &'a Stripes,
    clocks: &'a SlotClocks,
    commits: &'a CommitSequencer,
}

impl<'a> Quarantines<'a> {
    pub(super) const fn new(
        stripes: &'a Stripes,
        clocks: &'a SlotClocks,
        commits: &'a CommitSequencer,
    ) -> Self {
        Self {
            stripes,
            clocks,
            commits,
        }
    }

    /// Quarantines a key whose counts were lost. The caller stores the result.
    pub fn add_key(self, id: StateId, now: SlotTime) -> Quarantine {
        let mut stripe = self.stripes.lock(id.slot());
        let since = stripe.slots().time(id.slot(), now);
        // Whatever is in memory is incomplete, and must not overwrite the quarantine row.
        stripe.remove(id);
        stripe.system_rows_mut().retain(|other| other != id);
        stripe.quarantine_mut().insert(id, Quarantine::new(since))
    }

    /// Quarantines all keys of a slot whose lost counts had windows of at most `window_ms`. Never
    /// shortens an existing quarantine. Returns the row for the caller to store.
    pub(crate) fn add_slot(self, slot: Slot, window_ms: u64, now: SlotTime) -> Row {
        let id = StateId::first_in_slot(slot);
        let mut stripe = self.stripes.lock(slot);
        let quarantine = Quarantine::with_window(stripe.slots().time(slot, now), window_ms);
        let merged = stripe.quarantine_mut().insert(id, quarantine);
        (id, quarantine_row(id, merged))
    }

    /// Records that a slot may have lost the grants that were not synced, before the slot time `at`.
    /// Returns the row for the caller to store.
    pub(crate) fn add_power_loss(self, slot: Slot, at: SlotTime) -> Row {
        let id = StateId::first_in_slot(slot);
        let mut stripe = self.stripes.lock(slot);
        let loss = Quarantine::after_power_loss_since(stripe.quarantine().of_slot(slot), at);
        let merged = stripe.quarantine_mut().insert(id, loss);
        (id, quarantine_row(id, merged))
    }

    /// Records that a quarantined slot may have lost its overrides too. Returns the row for the
    /// caller to store, unless that was already recorded.
    pub(crate) fn mark_overrides_lost(self, slot: Slot) -> Option<Row> {
        let mut stripe = self.stripes.lock(slot);
        let quarantines = stripe.quarantine_mut();
        quarantines.update_slot(slot, |quarantine| quarantine.with_overrides_lost(true))
    }

    /// Whether the slot may have lost its overrides, and no operator has acknowledged that.
    pub(crate) fn has_lost_overrides(self, slot: Slot) -> bool {
        let quarantine = self
            .stripes
            .lock(slot)
            .quarantine()
            .get(StateId::first_in_slot(slot));
        quarantine.is_some_and(|quarantine| quarantine.overrides_lost)
    }

    /// The number of served slots that may have lost their overrides.
    pub fn lost_slots(self) -> u64 {
        let per_stripe = self.stripes.lock_each().map(|stripe| {
            let lost = stripe.quarantine().iter().filter(|(id, quarantine)| {
                quarantine.overrides_lost && stripe.slots().is_served(id.slot())
            });
            lost.count() as u64
        });
        per_stripe.sum()
    }

    /// The time left, or 0, of the quarantine of a whole slot, for a window of `window_ms`.
    pub fn slot_left_ms(self, slot: Slot, window_ms: u64, now: SlotTime) -> u64 {
        let stripe = self.stripes.lock(slot);
        let slot_now = stripe.slots().time(slot, now);
        stripe.quarantine().slot_left_ms(slot, window_ms, slot_now)
    }

    /// The slots that are still quarantined for a window of `window_ms`.
    pub(crate) fn slots(self, now: SlotTime, window_ms: u64) -> QuarantinedSlots {
        let mut slots = QuarantinedSlots::default();
        for slot in Slot::all() {
            let left_ms = self.slot_left_ms(slot, window_ms, now);
            if left_ms > 0 {
                slots.count += 1;
                slots.longest_left_ms = slots.longest_left_ms.max(left_ms);
            }
        }
        slots
    }

    /// The number of served slots that are still quarantined for a window of `window_ms`.
    pub(crate) fn served_slots(self, now: SlotTime, window_ms: u64) -> u64 {
        Slot::all()
            .filter(|&slot| self.clocks.is_served(slot))
            .filter(|&slot| self.slot_left_ms(slot, window_ms, now) > 0)
            .count() as u64
    }

    /// The latest power loss of a served slot, as a quarantine by the node's clock.
    pub(crate) fn last_power_loss(self, now: SlotTime) -> Option<Quarantine> {
        let per_stripe = self.stripes.lock_each().filter_map(|stripe| {
            let slots = stripe.slots();
            let ages = stripe.quarantine().iter().filter_map(|(id, quarantine)| {
                let age_ms = slots
                    .time(id.slot(), now)
                    .ms_since(quarantine.power_lost_at?);
                slots.is_served(id.slot()).then_some(age_ms)
            });
            ages.min()
        });
        let age_ms = per_stripe.min()?;
        Some(Quarantine::after_power_loss(now.minus_ms(age_ms)))
    }

    /// The number of keys and slots that are still quarantined for a window of `window_ms`.
    pub(crate) fn count(self, now: SlotTime, window_ms: u64) -> u64 {
        let per_stripe = self.stripes.lock_each().map(|stripe| {
            let active = stripe.quarantine().iter().filter(|&(id, quarantine)| {
                quarantine.left_ms(window_ms, stripe.slots().time(id.slot(), now)) > 0
            });
            active.count() as u64
        });
        per_stripe.sum()
    }

    /// Replaces the quarantine of a served slot with `change(quarantine, slot time)`, as part of
    /// the next commit. Returns its new row if it has changed.
    pub(crate) fn update_slot(
        self,
        slot: Slot,
        now: SlotTime,
        change: impl FnOnce(Quarantine, SlotTime) -> Quarantine,
    ) -> Option<Row> {
        let id = StateId::first_in_slot(slot);
        let mut stripe = self.stripes.lock(slot);
        let previous = stripe.quarantine().get(id)?;
        let changed = change(previous, stripe.slots().time(slot, now));
        if changed == previous || !stripe.slots().is_served(slot) {
            return None;
        }
        stripe.commit_quarantine(slot, changed);
        self.commits.register_change(stripe.index());
        Some((id, quarantine_row(id, changed)))
    }

    /// Adds the quarantine of a served, replicated slot to the next commit, if it has one.
    pub(crate) fn replicate_slot(self, slot: Slot) {
        let mut stripe = self.stripes.lock(slot);
        if let Some(quarantine) = stripe.quarantine().of_slot(slot)
            && stripe.slots().is_served(slot)
            && self.commits.is_replicated(slot)
        {
            stripe.commit_quarantine(slot, quarantine);
            self.commits.register_change(stripe.index());
        }
    }

    /// Removes the quarantines that have ended for every possible window, unless they record lost
    /// overrides.
    pub(crate) fn purge_expired(self, now: SlotTime) {
        for mut stripe in self.stripes.lock_each() {
            stripe.purge_expired_quarantines(now);
        }
    }
}

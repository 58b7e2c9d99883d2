//! Exports slots for a hand-off, in two steps: a snapshot taken while they are served, and a final
//! delta once they are frozen. [`super::staging`] is the receiving side.
//!
//! Each exported state is flagged [`StateFlags::EXPORTED`], and any change clears the flag, so the
//! delta is every state without it. A state that changed and then left memory is tracked by its
//! slot and read back from the store. If there are too many of those to track, the delta rescans
//! the slot's stored rows, which terminates because the slot is frozen.

use std::collections::BTreeMap;

use super::codec::{Row, decode_row, expires_at, is_live_at};
use super::record_map::StateFlags;
use super::row_store::RowStore;
use super::staging::{MAX_CHUNK_BYTES, SlotDigest, row_hash};
use super::stripe::MAX_ROWS_PER_LOCK;
use super::stripes::{StripeGuard, Stripes, next_stripe, slots_in_stripe, stripe_of};
use crate::algorithm::Quarantine;
use crate::types::{Slot, SlotSet, SlotTime, StateId};

/// Why an export cannot continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ExportError<E> {
    /// The final delta requires the slot to be frozen.
    #[error("slot {0} is still served")]
    StillServed(Slot),
    #[error(
        "the export of slot {0} was superseded: the slot was dropped, reinstalled or exported again"
    )]
    Superseded(Slot),
    #[error("cannot read stored rows")]
    Store(#[source] E),
}

/// The progress of an export.
#[derive(Debug)]
pub(crate) struct SlotExport {
    id: u64,
    slots: SlotSet,
    stage: ExportStage,
    /// States that the current stage has selected but not yet sent, all from one stripe.
    pending: Vec<StateId>,
    /// The last row sent for each state, from which the receiver's digest can be predicted.
    sent: BTreeMap<StateId, SentRow>,
    /// The slots' final clocks. Empty until the delta begins.
    frozen_at: BTreeMap<Slot, SlotTime>,
}

/// The stages, in order. `Removed` and `Rescan` alternate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExportStage {
    /// Snapshot: the states in memory.
    InMemory {
        next_stripe: usize,
    },
    /// Snapshot: the states that only the store has.
    Evicted {
        slot: Slot,
        after: Option<StateId>,
    },
    /// The snapshot is complete.
    AwaitingFreeze,
    /// Delta: the states in memory that have changed.
    Changed {
        next_stripe: usize,
    },
    /// Delta: the states that changed and then left memory.
    Removed {
        next_slot: usize,
    },
    /// Delta: a slot's stored rows, because not all removals could be tracked.
    Rescan {
        slot: Slot,
        after: Option<StateId>,
    },
    /// Delta: the quarantined keys.
    Quarantined {
        next_stripe: usize,
    },
    Done,
}

#[derive(Debug, Clone, Copy)]
struct SentRow {
    hash: u128,
    expires_at: SlotTime,
}

impl SlotExport {
    /// Starts export `id`, superseding any other export of these slots.
    pub(super) fn begin(stripes: &Stripes, id: u64, slots: SlotSet) -> Self {
        for slot in slots.iter() {
            stripes.lock(slot).slots_mut().begin_export(slot, id);
        }
        let mut from = 0;
        while let Some(index) = next_stripe(&slots, from) {
            let mut stripe = stripes.lock_index(index);
            stripe.clear_exported(|slot| slots.contains(slot));
            from = index + 1;
        }
        Self {
            id,
            slots,
            stage: ExportStage::InMemory { next_stripe: 0 },
            pending: Vec::new(),
            sent: BTreeMap::new(),
            frozen_at: BTreeMap::new(),
        }
    }

    pub(super) fn end(&self, stripes: &Stripes) {
        for slot in self.slots.iter() {
            stripes.lock(slot).slots_mut().end_export(slot, self.id);
        }
    }

    pub(crate) const fn slots(&self) -> &SlotSet {
        &self.slots
    }

    /// Each slot's digest and final clock, or `None` until the delta is complete.
    pub(crate) fn digests(&self) -> Option<Vec<(Slot, SlotDigest, SlotTime)>> {
        if self.stage != ExportStage::Done {
            return None;
        }
        let digests = self.frozen_at.iter().map(|(&slot, &clock)| {
            let mut digest = SlotDigest::default();
            for (_, row) in sent_in_slot(&self.sent, slot) {
                if row.expires_at > clock {
                    digest.add(row.hash);
                }
            }
            (slot, digest, clock)
        });
        Some(digests.collect())
    }

    /// Appends the next chunk of the snapshot. Returns `false`, appending nothing, at its end.
    pub(super) fn next_snapshot_chunk<S: RowStore>(
        &mut self,
        stripes: &Stripes,
        store: &S,
        rows: &mut Vec<Row>,
    ) -> Result<bool, ExportError<S::Error>> {
        let initial_len = rows.len();
        while rows.len() == initial_len {
            if !matches!(
                self.stage,
                ExportStage::InMemory { .. } | ExportStage::Evicted { .. }
            ) {
                return Ok(false);
            }
            self.stage = self.step(stripes, store, rows)?;
        }
        Ok(true)
    }

    /// Appends the next chunk of whatever has not been sent, including any rest of the snapshot.
    /// Returns `false`, appending nothing, at the end.
    pub(super) fn next_delta_chunk<S: RowStore>(
        &mut self,
        stripes: &Stripes,
        store: &S,
        rows: &mut Vec<Row>,
    ) -> Result<bool, ExportError<S::Error>> {
        if self.frozen_at.is_empty() {
            self.frozen_at = self.read_frozen_clocks(stripes)?;
        }
        let initial_len = rows.len();
        while rows.len() == initial_len {
            if self.stage == ExportStage::Done {
                return Ok(false);
            }
            self.stage = self.step(stripes, store, rows)?;
        }
        Ok(true)
    }

    /// Does a bounded amount of work, and returns the stage to continue with.
    fn step<S: RowStore>(
        &mut self,
        stripes: &Stripes,
        store: &S,
        rows: &mut Vec<Row>,
    ) -> Result<ExportStage, ExportError<S::Error>> {
        use ExportStage::{
            AwaitingFreeze, Changed, Done, Evicted, InMemory, Quarantined, Removed, Rescan,
        };

        Ok(match self.stage {
            InMemory { next_stripe } | Changed { next_stripe } if !self.pending.is_empty() => {
                self.send_from_memory(stripes, next_stripe - 1, rows)?;
                self.stage
            }
            Removed { .. } if !self.pending.is_empty() => {
                self.send_removed(stripes, store, rows)?;
                self.stage
            }
            InMemory { next_stripe } => match self.select_unexported(stripes, next_stripe)? {
                Some(next_stripe) => InMemory { next_stripe },
                None => self.evicted_stage(0),
            },
            Evicted { slot, after } => match self.send_stored(stripes, store, slot, after, rows)? {
                None => self.evicted_stage(slot.index() + 1),
                after => Evicted { slot, after },
            },
            AwaitingFreeze => Changed { next_stripe: 0 },
            Changed { next_stripe } => match self.select_unexported(stripes, next_stripe)? {
                Some(next_stripe) => Changed { next_stripe },
                None => Removed { next_slot: 0 },
            },
            Removed { next_slot } => match self.slots.first_from(next_slot) {
                Some(slot) => self.select_removed(stripes, slot),
                None => Quarantined { next_stripe: 0 },
            },
            Rescan { slot, after } => match self.send_stored(stripes, store, slot, after, rows)? {
                None => Removed {
                    next_slot: slot.index() + 1,
                },
                after => Rescan { slot, after },
            },
            Quarantined { next_stripe: from } => match next_stripe(&self.slots, from) {
                Some(index) => {
                    let quarantined = stripes.lock_index(index).quarantine().rows(&self.slots);
                    for (id, row) in quarantined {
                        self.send(id, row, rows);
                    }
                    Quarantined {
                        next_stripe: index + 1,
                    }
                }
                None => Done,
            },
            Done => Done,
        })
    }

    fn evicted_stage(&self, from_slot: usize) -> ExportStage {
        match self.slots.first_from(from_slot) {
            Some(slot) => ExportStage::Evicted { slot, after: None },
            None => ExportStage::AwaitingFreeze,
        }
    }

    fn read_frozen_clocks<E>(
        &self,
        stripes: &Stripes,
    ) -> Result<BTreeMap<Slot, SlotTime>, ExportError<E>> {
        let clocks = self.slots.iter().map(|slot| {
            let stripe = stripes.lock(slot);
            if !stripe.slots().is_current_export(slot, self.id) {
                return Err(ExportError::Superseded(slot));
            }
            // A followed slot keeps changing too.
            if stripe.slots().is_served(slot) || stripe.slots().is_followed(slot) {
                return Err(ExportError::StillServed(slot));
            }
            Ok((slot, stripe.slot_time(slot)))
        });
        clocks.collect()
    }

    /// Locks a stripe, and verifies that this export has not been superseded in it.
    fn lock<'s, E>(
        &self,
        stripes: &'s Stripes,
        index: usize,
    ) -> Result<StripeGuard<'s>, ExportError<E>> {
        let stripe = stripes.lock_index(index);
        for slot in slots_in_stripe(index).filter(|&slot| self.slots.contains(slot)) {
            if !stripe.slots().is_current_export(slot, self.id) {
                return Err(ExportError::Superseded(slot));
            }
        }
        Ok(stripe)
    }

    /// Selects the unexported states of the first relevant stripe at or after `from`. Returns the
    /// index after that stripe, or `None` if there is none.
    fn select_unexported<E>(
        &mut self,
        stripes: &Stripes,
        from: usize,
    ) -> Result<Option<usize>, ExportError<E>> {
        let Some(index) = next_stripe(&self.slots, from) else {
            return Ok(None);
        };
        let stripe = self.lock(stripes, index)?;
        self.pending = (stripe.records().iter())
            .filter(|record| !record.flags.intersects(StateFlags::EXPORTED))
            .map(|record| record.id)
            .filter(|id| self.slots.contains(id.slot()))
            .collect();
        Ok(Some(index + 1))
    }

    fn send_from_memory<E>(
        &mut self,
        stripes: &Stripes,
        stripe_index: usize,
        rows: &mut Vec<Row>,
    ) -> Result<(), ExportError<E>> {
        let mut stripe = self.lock(stripes, stripe_index)?;
        let mut bytes = 0;
        for _ in 0..MAX_ROWS_PER_LOCK {
            let Some(id) = self.pending.pop() else { break };
            let Some(index) = stripe.records().find(id) else {
                continue;
            };
            if stripe.quarantine().contains(id) {
                continue;
            }
            let row = stripe.encode_row(&stripe.records()[index]);
            // Flag expired states too, so that dropping them later is not tracked as a removal.
            stripe.mark_exported(index);
            if is_live_at(&row, stripe.slot_time(id.slot())) {
                bytes += row.len();
                self.send(id, row, rows);
            } else {
                self.send_tombstone(id, rows);
            }
            if bytes >= MAX_CHUNK_BYTES {
                break;
            }
        }
        Ok(())
    }

    /// Sends the rows of one stored page that are neither in memory nor already sent. Returns the
    /// page's last id, or `None` at the end of the slot.
    fn send_stored<S: RowStore>(
        &mut self,
        stripes: &Stripes,
        store: &S,
        slot: Slot,
        after: Option<StateId>,
        rows: &mut Vec<Row>,
    ) -> Result<Option<StateId>, ExportError<S::Error>> {
        if !self.lock(stripes, stripe_of(slot))?.has_evicted(slot) {
            return Ok(None);
        }
        let page = store.rows(slot, after).map_err(ExportError::Store)?;
        let last = page.last().map(|(id, _)| *id);
        let mut stripe = stripes.lock(slot);
        for (id, row) in page {
            let is_covered = stripe.records().contains(id) || self.sent.contains_key(&id);
            if !is_covered && stripe.validate_for_export(id, &row) {
                self.send(id, row, rows);
            }
        }
        Ok(last)
    }

    /// Selects the states of `slot` that changed and then left memory. Returns the next stage.
    fn select_removed(&mut self, stripes: &Stripes, slot: Slot) -> ExportStage {
        let removed = stripes.lock(slot).slots_mut().take_removed(slot);
        self.pending.extend(removed.ids);
        if !removed.overflowed {
            return ExportStage::Removed {
                next_slot: slot.index() + 1,
            };
        }
        // Any sent state may have changed since, and the store may have states that were never
        // sent.
        let sent = sent_in_slot(&self.sent, slot);
        self.pending.extend(sent.map(|(id, _)| id));
        ExportStage::Rescan { slot, after: None }
    }

    /// Sends the stored rows of some pending states. Quarantines those whose rows are corrupt.
    fn send_removed<S: RowStore>(
        &mut self,
        stripes: &Stripes,
        store: &S,
        rows: &mut Vec<Row>,
    ) -> Result<(), ExportError<S::Error>> {
        for _ in 0..MAX_ROWS_PER_LOCK {
            let Some(id) = self.pending.pop() else { break };
            if stripes.lock(id.slot()).records().contains(id) {
                continue;
            }
            let clock = self.frozen_at[&id.slot()];
            match store.row(id) {
                Err(error) if !S::is_corruption(&error) => return Err(ExportError::Store(error)),
                Ok(None) => self.send_tombstone(id, rows),
                Ok(Some(row)) if decode_row(id, &row).is_ok() => {
                    if is_live_at(&row, clock) {
                        self.send(id, row, rows);
                    } else {
                        self.send_tombstone(id, rows);
                    }
                }
                Ok(Some(_)) | Err(_) => {
                    let mut stripe = stripes.lock(id.slot());
                    stripe.quarantine_mut().insert(id, Quarantine::new(clock));
                }
            }
        }
        Ok(())
    }

    /// Sends a row, unless it is identical to the last one sent for its state.
    fn send(&mut self, id: StateId, row: Vec<u8>, rows: &mut Vec<Row>) {
        let sent = SentRow {
            hash: row_hash(id, &row),
            expires_at: expires_at(&row).unwrap_or_default(),
        };
        let previous = self.sent.insert(id, sent);
        if previous.is_none_or(|previous| previous.hash != sent.hash) {
            rows.push((id, row));
        }
    }

    /// Sends an empty row to retract the state, if it was sent before.
    fn send_tombstone(&mut self, id: StateId, rows: &mut Vec<Row>) {
        if self.sent.remove(&id).is_some() {
            rows.push((id, Vec::new()));
        }
    }
}

fn sent_in_slot(
    sent: &BTreeMap<StateId, SentRow>,
    slot: Slot,
) -> impl Iterator<Item = (StateId, SentRow)> {
    sent.range(StateId::first_in_slot(slot)..)
        .take_while(move |(id, _)| id.slot() == slot)
        .map(|(&id, &row)| (id, row))
}

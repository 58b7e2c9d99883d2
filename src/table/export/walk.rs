//! The way of a copy through the stripes and the store, a chunk at a time.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use super::progress::{ExportError, SlotExport, Stage};
use crate::algorithm::StateFlags;
use crate::algorithm::reservation::Reservations;
use crate::table::codec::{decode_row, encode_row, is_live_at, quarantine_row};
use crate::table::row_store::RowStore;
use crate::table::staging::{MAX_CHUNK_BYTES, Row};
use crate::table::stripe::Stripe;
use crate::table::striped::{Table, stripe_of_slot};
use crate::table::upkeep::ROWS_MAX;
use crate::types::{Slot, SlotSet, StateId};

type Exported<T, S> = Result<T, ExportError<<S as RowStore>::Error>>;

impl Table {
    /// Begins a copy of slots; any other copy of one of them is void.
    pub(crate) fn begin_export(&self, slots: SlotSet) -> SlotExport {
        let number = self.copies.fetch_add(1, Ordering::Relaxed);
        for slot in slots.iter() {
            let mut stripe = self.lock_slot(slot);
            stripe.slots.begin_copy(slot, number);
        }
        for n in stripes_of(&slots) {
            let mut stripe = self.lock_nth(n);
            let copied = stripe.records.iter_mut();
            for record in copied.filter(|record| slots.contains(record.id.slot())) {
                record.state.flags.clear(StateFlags::COPIED);
            }
        }
        SlotExport::new(number, slots)
    }

    /// Appends a chunk of what is to be copied while the slots may be served; false, and nothing,
    /// at the end.
    ///
    /// # Errors
    /// [`ExportError::Superseded`] and [`ExportError::Store`].
    pub(crate) fn export_snapshot<S: RowStore>(
        &self,
        export: &mut SlotExport,
        stored: &S,
        rows: &mut Vec<Row>,
    ) -> Exported<bool, S> {
        let from = rows.len();
        while rows.len() == from {
            match export.stage {
                Stage::Memory(n) if export.ids.is_empty() => {
                    export.stage = match self.collect(export, n).map_err(ExportError::Superseded)? {
                        Some(n) => Stage::Memory(n),
                        None => stored_from(&export.slots, 0),
                    };
                }
                Stage::Memory(n) => self
                    .hand_out(export, n.saturating_sub(1), rows)
                    .map_err(ExportError::Superseded)?,
                Stage::Stored(slot, after) => {
                    let last = self.copy_stored(export, stored, (slot, after), rows)?;
                    export.stage = match last {
                        Some(_) => Stage::Stored(slot, last),
                        None => stored_from(&export.slots, slot.index().saturating_add(1)),
                    };
                }
                Stage::Copied
                | Stage::Changed(_)
                | Stage::Removed(_)
                | Stage::Forgotten(..)
                | Stage::Quarantined(_)
                | Stage::Done => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Appends a chunk of what is left to copy of the frozen slots, be it that all is left; false,
    /// and nothing, at the end. Then the digests are known.
    ///
    /// # Errors
    /// [`ExportError`].
    pub(crate) fn export_delta<S: RowStore>(
        &self,
        export: &mut SlotExport,
        stored: &S,
        rows: &mut Vec<Row>,
    ) -> Exported<bool, S> {
        let from = rows.len();
        if export.clocks.is_empty() {
            self.note_frozen(export)?;
        }
        while rows.len() == from {
            match export.stage {
                Stage::Memory(_) | Stage::Stored(..) => {
                    self.export_snapshot(export, stored, rows)?;
                }
                Stage::Copied => export.stage = Stage::Changed(0),
                Stage::Changed(n) if export.ids.is_empty() => {
                    let next = self.collect(export, n).map_err(ExportError::Superseded)?;
                    export.stage = next.map_or(Stage::Removed(0), Stage::Changed);
                }
                Stage::Changed(n) => self
                    .hand_out(export, n.saturating_sub(1), rows)
                    .map_err(ExportError::Superseded)?,
                Stage::Removed(n) if export.ids.is_empty() => {
                    export.stage = match first_from(&export.slots, n) {
                        Some(slot) => self.collect_removed(export, slot),
                        None => Stage::Quarantined(0),
                    };
                }
                Stage::Removed(_) => self.look_again(export, stored, rows)?,
                Stage::Forgotten(slot, after) => {
                    let last = self.copy_stored(export, stored, (slot, after), rows)?;
                    export.stage = match last {
                        Some(_) => Stage::Forgotten(slot, last),
                        None => Stage::Removed(slot.index().saturating_add(1)),
                    };
                }
                Stage::Quarantined(n) => match stripe_from(&export.slots, n) {
                    Some(n) => {
                        for (id, row) in self.quarantine_rows(&export.slots, n) {
                            export.send(id, row, rows);
                        }
                        export.stage = Stage::Quarantined(n.saturating_add(1));
                    }
                    None => export.stage = Stage::Done,
                },
                Stage::Done => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Ends a copy, finished or not.
    pub(crate) fn end_export(&self, export: &SlotExport) {
        for slot in export.slots.iter() {
            let mut stripe = self.lock_slot(slot);
            stripe.slots.end_copy(slot, export.number);
        }
    }

    fn note_frozen<E>(&self, export: &mut SlotExport) -> Result<(), ExportError<E>> {
        let mut clocks = BTreeMap::new();
        for slot in export.slots.iter() {
            let stripe = self.lock_slot(slot);
            if !stripe.slots.is_copied(slot, export.number) {
                return Err(ExportError::Superseded(slot));
            }
            // What follows an owner elsewhere changes too.
            if stripe.slots.is_served(slot) || stripe.slots.is_followed(slot) {
                return Err(ExportError::StillServed(slot));
            }
            clocks.insert(slot, stripe.slots.time(slot, stripe.latest));
        }
        export.clocks = clocks;
        Ok(())
    }

    /// Collects the states of the first stripe from the `n`th on that must be handed out; returns
    /// the number behind it.
    pub(super) fn collect(&self, export: &mut SlotExport, n: usize) -> Result<Option<usize>, Slot> {
        let Some(n) = stripe_from(&export.slots, n) else {
            return Ok(None);
        };
        let stripe = self.lock_nth(n);
        export.check(&stripe, n)?;
        let wanted = stripe.records.iter().filter(|record| {
            !record.state.flags.has(StateFlags::COPIED) && export.slots.contains(record.id.slot())
        });
        export.ids.extend(wanted.map(|record| record.id));
        Ok(Some(n.saturating_add(1)))
    }

    /// Hands out some of the states that were collected of the `n`th stripe.
    pub(super) fn hand_out(
        &self,
        export: &mut SlotExport,
        n: usize,
        rows: &mut Vec<Row>,
    ) -> Result<(), Slot> {
        let mut stripe = self.lock_nth(n);
        let stripe = &mut *stripe;
        export.check(stripe, n)?;
        let none = Reservations::default();
        let mut bytes = 0usize;
        for _ in 0..ROWS_MAX {
            if bytes >= MAX_CHUNK_BYTES {
                break;
            }
            let Some(id) = export.ids.pop() else { break };
            let now = stripe.time_of(id);
            let Some(state) = stripe.records.get_mut(id) else {
                continue;
            };
            // Nothing that it counts matters; that it is in quarantine is handed out last.
            if stripe.quarantine.contains_key(&id) {
                continue;
            }
            let reservations = stripe.reservations.get(&id).unwrap_or(&none);
            let row = encode_row(id, state, &self.layouts.get(state.layout), reservations);
            // Also if it has expired, so that it need not be looked for once it is forgotten.
            state.flags.set(StateFlags::COPIED);
            if is_live_at(&row, now) {
                bytes = bytes.saturating_add(row.len());
                export.send(id, row, rows);
            } else {
                export.send_gone(id, rows);
            }
        }
        Ok(())
    }

    /// Hands out a page of the rows that the store alone has and that were not handed out yet; returns
    /// the last state it looked at, `None` at the slot's end.
    fn copy_stored<S: RowStore>(
        &self,
        export: &mut SlotExport,
        stored: &S,
        (slot, after): (Slot, Option<StateId>),
        rows: &mut Vec<Row>,
    ) -> Exported<Option<StateId>, S> {
        let n = stripe_of_slot(slot);
        let stripe = self.lock_nth(n);
        export.check(&stripe, n).map_err(ExportError::Superseded)?;
        if self.evicted_until(slot) <= stripe.slots.time(slot, stripe.latest) {
            return Ok(None);
        }
        drop(stripe);
        let page = stored.rows(slot, after).map_err(ExportError::Store)?;
        let last = page.last().map(|(id, _)| *id);
        let mut stripe = self.lock_nth(n);
        for (id, row) in page {
            let is_known = stripe.records.get(id).is_some() || export.sent.contains_key(&id);
            if !is_known && row_counts(&mut stripe, id, &row) {
                export.send(id, row, rows);
            }
        }
        Ok(last)
    }

    /// Collects the states of a slot that changed and were removed from memory; returns where it goes on.
    fn collect_removed(&self, export: &mut SlotExport, slot: Slot) -> Stage {
        let mut stripe = self.lock_slot(slot);
        let removed = stripe.slots.take_removed(slot);
        export.ids.extend(removed.ids);
        if !removed.overflowed {
            return Stage::Removed(slot.index().saturating_add(1));
        }
        // Any that was handed out may have changed since, and there may be others that never were.
        let of_slot = export.sent.range(StateId::first_in_slot(slot)..);
        let of_slot = of_slot.map(|(id, _)| *id);
        export
            .ids
            .extend(of_slot.take_while(|id| id.slot() == slot));
        Stage::Forgotten(slot, None)
    }

    /// Hands out what the store has of some of the states that were collected. One whose row is damaged is
    /// put in quarantine.
    fn look_again<S: RowStore>(
        &self,
        export: &mut SlotExport,
        stored: &S,
        rows: &mut Vec<Row>,
    ) -> Exported<(), S> {
        for _ in 0..ROWS_MAX {
            let Some(id) = export.ids.pop() else { break };
            if self.lock(id).records.get(id).is_some() {
                continue;
            }
            let clock = export.clocks.get(&id.slot()).copied().unwrap_or_default();
            let row = match stored.row(id) {
                Err(error) if !S::is_corruption(&error) => return Err(ExportError::Store(error)),
                row => row.ok(),
            };
            let readable = row.filter(|row| {
                let row = row.as_ref();
                row.is_none_or(|row| decode_row(id, row).is_ok())
            });
            let Some(row) = readable else {
                self.lock(id).quarantine.insert(id, clock);
                continue;
            };
            match row.filter(|row| is_live_at(row, clock)) {
                Some(row) => export.send(id, row, rows),
                None => export.send_gone(id, rows),
            }
        }
        Ok(())
    }

    /// Rows that say which keys of `slots` in the `n`th stripe are in quarantine.
    pub(super) fn quarantine_rows(&self, slots: &SlotSet, n: usize) -> Vec<Row> {
        let stripe = self.lock_nth(n);
        let all = stripe.quarantine.iter();
        let of_slots = all.filter(|(id, _)| slots.contains(id.slot()));
        of_slots
            .map(|(&id, &since)| (id, quarantine_row(id, since)))
            .collect()
    }
}

/// Whether a row of the store is to be copied: it counts, and its key is in no quarantine, of which is told
/// last. One that cannot be used puts its key there.
pub(super) fn row_counts(stripe: &mut Stripe, id: StateId, row: &[u8]) -> bool {
    if stripe.quarantine.contains_key(&id) {
        return false;
    }
    let now = stripe.time_of(id);
    let Ok(decoded) = decode_row(id, row) else {
        stripe.quarantine.insert(id, now);
        return false;
    };
    decoded.quarantined_since.is_none() && is_live_at(row, now)
}

/// What the store alone has of the first of `slots` whose number is `n` or more, or what comes then.
fn stored_from(slots: &SlotSet, n: usize) -> Stage {
    first_from(slots, n).map_or(Stage::Copied, |slot| Stage::Stored(slot, None))
}

/// The first of `slots` whose number is `n` or more.
pub(super) fn first_from(slots: &SlotSet, n: usize) -> Option<Slot> {
    slots.iter().find(|slot| slot.index() >= n)
}

/// The first stripe of `slots` from the `n`th on.
pub(super) fn stripe_from(slots: &SlotSet, n: usize) -> Option<usize> {
    stripes_of(slots).find(|at| *at >= n)
}

/// The stripes of `slots`, in order.
fn stripes_of(slots: &SlotSet) -> impl Iterator<Item = usize> + '_ {
    let mut last = None;
    let stripes = slots.iter().map(stripe_of_slot);
    stripes.filter(move |n| last.replace(*n) != Some(*n))
}

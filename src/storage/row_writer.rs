//! Replacing and dropping the state of whole slots while checkpoints come and go.
//!
//! A checkpoint takes rows out of the table and writes them a moment later. If a slot were replaced
//! or dropped in that moment, its old rows would come back. So whoever writes rows has the *turn*:
//! a checkpoint for each chunk from taking it to writing it, and an installation from writing the
//! store to changing the table.

use parking_lot::{Mutex, MutexGuard};

use super::checkpoint::CHUNK_ROWS;
use super::fail_stop::{FailStop, StorageFailed};
use super::store::{SlotInstall, StateRow, Store, StoreError};
use crate::types::{Slot, SlotSet};

/// Whose turn it is to write rows.
#[derive(Debug, Default)]
pub(crate) struct RowLock(Mutex<()>);

/// Writes rows to a store, in turn with others.
pub(crate) struct RowWriter<'a> {
    pub(crate) store: &'a dyn Store,
    pub(crate) lock: &'a RowLock,
    pub(crate) fail_stop: &'a FailStop,
}

impl RowWriter<'_> {
    /// Waits for the turn.
    pub(super) fn take_turn(&self) -> MutexGuard<'_, ()> {
        self.lock.0.lock()
    }

    /// Has `what` written, unless the fence is closed; see [`FailStop::write_failed`] if that fails.
    pub(super) fn write(
        &self,
        what: impl FnOnce(&dyn Store) -> Result<(), StoreError>,
    ) -> Result<(), StorageFailed> {
        self.fail_stop.check()?;
        what(self.store).map_err(|error| self.fail_stop.write_failed(error))
    }

    /// Writes rows that the store lacks of slots, and the slots as [`Store::install`] says, then lets
    /// `take_in` make the table the same.
    ///
    /// # Errors
    /// [`StorageFailed`]; the fence or the store is then closed and the table as before.
    pub(crate) fn install(
        &self,
        (rows, slots): (&[StateRow], &[SlotInstall]),
        take_in: impl FnOnce(),
    ) -> Result<(), StorageFailed> {
        let _turn = self.take_turn();
        self.write(|store| {
            if !rows.is_empty() {
                store.put_states(rows)?;
            }
            store.install(slots)
        })?;
        take_in();
        Ok(())
    }

    /// Writes marks as [`Store::put_slot_marks`] says, then lets `take_in` make the table the same. No rows
    /// are written, but none may be read for a checkpoint in between either.
    ///
    /// # Errors
    /// [`StorageFailed`]; the fence or the store is then closed and the table as before.
    pub(crate) fn put_manifests(
        &self,
        marks: &[(Slot, Vec<u8>)],
        take_in: impl FnOnce(),
    ) -> Result<(), StorageFailed> {
        let _turn = self.take_turn();
        self.write(|store| store.put_slot_manifests(marks))?;
        take_in();
        Ok(())
    }

    /// Writes rows, few at a time, so that commits hardly wait for them.
    ///
    /// # Errors
    /// [`StorageFailed`]; the fence or the store is then closed.
    pub(crate) fn put_rows(
        &self,
        mut rows: impl Iterator<Item = StateRow>,
    ) -> Result<(), StorageFailed> {
        loop {
            let chunk: Vec<StateRow> = rows.by_ref().take(CHUNK_ROWS).collect();
            if chunk.is_empty() {
                return Ok(());
            }
            let _turn = self.take_turn();
            self.write(|store| store.put_states(&chunk))?;
        }
    }

    /// Drops slots as [`Store::drop_slots`] says, then lets `forget` make the table the same.
    ///
    /// # Errors
    /// [`StorageFailed`]; the fence or the store is then closed and the table as before.
    pub(crate) fn drop_slots(
        &self,
        (slots, mark): (&SlotSet, &[u8]),
        forget: impl FnOnce(),
    ) -> Result<(), StorageFailed> {
        let _turn = self.take_turn();
        self.write(|store| store.drop_slots(slots, mark))?;
        forget();
        Ok(())
    }
}

//! The store in memory: the model that RocksDB is held against, and what a limiter without a
//! directory runs on.
//!
//! It knows which writes have been synced, so a test can let the process die (`kill`)
//! or the power fail (`power_loss`) and go on with what would be left. It can fail
//! any read, write or sync. A [`MemoryStore::volatile`] one keeps no journal and no history.

mod image;

use std::fmt;
use std::ops::RangeInclusive;

use image::{Image, Write};
use parking_lot::Mutex;
#[cfg(test)]
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use super::meta;
use super::store::{
    OpenState, ReplacementRows, ScanOutcome, SlotInstall, StateRow, Store, StoreError, StoreOp,
    install_batches,
};
use super::watermark::{BootId, Watermark};
use crate::types::{Slot, SlotSet, StateId};

/// A store that lives as long as its process, or as a test wants it to.
pub(crate) struct MemoryStore {
    found: OpenState,
    keeps_journal: bool,
    disk: Mutex<Disk>,
}

/// What the machine holds.
#[derive(Debug, Default)]
struct Disk {
    /// What survives power loss for certain.
    synced: Image,
    /// What was written since; a power loss leaves a prefix of it.
    unsynced: Vec<Write>,
    /// Both together: what reads see.
    current: Image,
    mark: Option<Watermark>,
    closed: bool,
    /// Reads, writes and syncs to come until the one that fails, itself included; 0 for never.
    reads_to_failure: u64,
    /// So many reads fail, one after the other.
    reads_failing: u64,
    writes_to_failure: u64,
    syncs_to_failure: u64,
}

impl MemoryStore {
    /// An empty store that keeps everything it is given.
    pub(crate) fn new() -> Self {
        Self::holding(Image::default(), None, BootId::default(), true)
    }

    /// An empty store for a limiter that is lost with its process: it takes commits but forgets
    /// them, so that it never grows with the traffic.
    pub(crate) fn volatile() -> Self {
        let mut store = Self::new();
        store.keeps_journal = false;
        store
    }

    /// The store that a new process finds after this one was killed: all writes are there.
    #[cfg(test)]
    #[must_use]
    pub(crate) fn kill(&self) -> Self {
        let mut disk = self.disk.lock();
        disk.closed = true;
        Self::holding(disk.current.clone(), disk.mark, self.found.boot, false)
    }

    /// The store that is found after a power loss: all that was synced, and of the other writes a
    /// prefix that `seed` chooses.
    #[cfg(test)]
    #[must_use]
    pub(crate) fn power_loss(&self, seed: u64) -> Self {
        let mut disk = self.disk.lock();
        disk.closed = true;
        let kept = StdRng::seed_from_u64(seed).random_range(0..=disk.unsynced.len());
        let mut image = disk.synced.clone();
        for write in disk.unsynced.iter().take(kept) {
            image.apply(write.clone());
        }
        let boot = BootId(self.found.boot.0.wrapping_add(1));
        Self::holding(image, disk.mark, boot, false)
    }

    /// Lets the `nth` read from now on fail; 1 is the next.
    #[cfg(test)]
    pub(crate) fn fail_read(&self, nth: u64) {
        self.fail_reads(nth, 1);
    }

    /// The same of so many reads, from the `nth` on.
    #[cfg(test)]
    pub(crate) fn fail_reads(&self, nth: u64, count: u64) {
        let mut disk = self.disk.lock();
        (disk.reads_to_failure, disk.reads_failing) = (nth, count);
    }

    /// Lets the `nth` write from now on fail; 1 is the next.
    #[cfg(test)]
    pub(crate) fn fail_write(&self, nth: u64) {
        self.disk.lock().writes_to_failure = nth;
    }

    /// Lets the `nth` sync from now on fail; 1 is the next.
    #[cfg(test)]
    pub(crate) fn fail_sync(&self, nth: u64) {
        self.disk.lock().syncs_to_failure = nth;
    }

    /// The watermark as it is now.
    #[cfg(test)]
    pub(crate) fn watermark(&self) -> Option<Watermark> {
        self.disk.lock().mark
    }

    fn holding(image: Image, mark: Option<Watermark>, boot: BootId, created: bool) -> Self {
        let disk = Disk {
            synced: image.clone(),
            current: image,
            mark,
            ..Disk::default()
        };
        Self {
            found: OpenState {
                created,
                watermark: mark,
                boot,
                salvaged: false,
            },
            keeps_journal: true,
            disk: Mutex::new(disk),
        }
    }

    fn write(&self, operation: StoreOp, write: Write) -> Result<(), StoreError> {
        let mut disk = self.disk.lock();
        disk.check_open()?;
        if counts_down_to_zero(&mut disk.writes_to_failure) {
            return Err(injected(operation));
        }
        disk.current.apply(write.clone());
        if self.keeps_journal {
            disk.unsynced.push(write);
        }
        Ok(())
    }

    fn read<T>(&self, read: impl FnOnce(&Image) -> T) -> Result<T, StoreError> {
        let mut disk = self.disk.lock();
        disk.check_open()?;
        if counts_down_to_zero(&mut disk.reads_to_failure) {
            disk.reads_failing = disk.reads_failing.saturating_sub(1);
            disk.reads_to_failure = disk.reads_failing.min(1);
            return Err(injected(StoreOp::Read));
        }
        Ok(read(&disk.current))
    }

    fn put_values(&self, prefix: &str, values: &[(Slot, Vec<u8>)]) -> Result<(), StoreError> {
        self.write_values(prefix, values)?;
        self.sync_as(StoreOp::PutMeta)
    }

    fn write_values(&self, prefix: &str, values: &[(Slot, Vec<u8>)]) -> Result<(), StoreError> {
        let named = values.iter();
        let named = named.map(|(slot, value)| (meta::slot_name(prefix, *slot), value.clone()));
        self.write(StoreOp::PutMeta, Write::Metas(named.collect()))
    }

    fn sync_as(&self, operation: StoreOp) -> Result<(), StoreError> {
        let mut disk = self.disk.lock();
        disk.check_open()?;
        if counts_down_to_zero(&mut disk.syncs_to_failure) {
            return Err(injected(operation));
        }
        for write in std::mem::take(&mut disk.unsynced) {
            disk.synced.apply(write);
        }
        Ok(())
    }
}

impl Disk {
    fn check_open(&self) -> Result<(), StoreError> {
        if self.closed {
            return Err(StoreError::Closed);
        }
        Ok(())
    }
}

/// True for the call that brings `left` from 1 to 0.
fn counts_down_to_zero(left: &mut u64) -> bool {
    let fails = *left == 1;
    *left = left.saturating_sub(1);
    fails
}

fn injected(operation: StoreOp) -> StoreError {
    StoreError::Failed {
        operation,
        source: "injected by a test".into(),
    }
}

impl Store for MemoryStore {
    fn open_state(&self) -> OpenState {
        self.found
    }

    fn meta(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        self.read(|image| image.meta.get(name).cloned())
    }

    fn put_meta(&self, name: &str, value: &[u8]) -> Result<(), StoreError> {
        let write = Write::Meta(name.to_owned(), value.to_vec());
        self.write(StoreOp::PutMeta, write)?;
        self.sync_as(StoreOp::PutMeta)
    }

    fn append_commit(&self, number: u64, record: &[u8]) -> Result<(), StoreError> {
        if !self.keeps_journal {
            return Ok(());
        }
        self.write(StoreOp::Append, Write::Commit(number, record.to_vec()))
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.sync_as(StoreOp::Sync)
    }

    fn put_states(&self, rows: &[StateRow]) -> Result<(), StoreError> {
        self.write(StoreOp::PutStates, Write::States(rows.to_vec()))
    }

    fn state(&self, id: StateId) -> Result<Option<Vec<u8>>, StoreError> {
        self.read(|image| image.states.get(&id).cloned())
    }

    fn is_known_absent(&self, id: StateId) -> bool {
        self.read(|image| !image.states.contains_key(&id))
            .unwrap_or(false)
    }

    fn put_acceptor_states(&self, registers: &[(Slot, Vec<u8>)]) -> Result<(), StoreError> {
        self.put_values(meta::ACCEPTOR_PREFIX, registers)
    }

    fn put_acceptor_states_unsynced(
        &self,
        registers: &[(Slot, Vec<u8>)],
    ) -> Result<(), StoreError> {
        self.write_values(meta::ACCEPTOR_PREFIX, registers)
    }

    fn acceptor_states(&self) -> Result<Vec<(Slot, Vec<u8>)>, StoreError> {
        self.read(|image| image.of_slots(meta::ACCEPTOR_PREFIX))
    }

    fn slot_manifests(&self) -> Result<Vec<(Slot, Vec<u8>)>, StoreError> {
        self.read(|image| image.of_slots(meta::MANIFEST_PREFIX))
    }

    fn put_slot_manifests(&self, marks: &[(Slot, Vec<u8>)]) -> Result<(), StoreError> {
        self.put_values(meta::MANIFEST_PREFIX, marks)
    }

    fn install(&self, slots: &[SlotInstall]) -> Result<(), StoreError> {
        for slots in install_batches(slots) {
            self.write(StoreOp::ReplaceSlots, Write::Install(slots.to_vec()))?;
        }
        self.sync_as(StoreOp::ReplaceSlots)
    }

    fn drop_slots(&self, slots: &SlotSet, mark: &[u8]) -> Result<(), StoreError> {
        let write = Write::DropSlots(Box::new(slots.clone()), mark.to_vec());
        self.write(StoreOp::ReplaceSlots, write)?;
        self.sync_as(StoreOp::ReplaceSlots)
    }

    fn slot_rows(
        &self,
        slot: Slot,
        after: Option<StateId>,
        bytes_max: usize,
    ) -> Result<Vec<StateRow>, StoreError> {
        self.read(|image| image.slot_rows(slot, after, bytes_max))
    }

    fn scan_states(
        &self,
        ids: RangeInclusive<StateId>,
        visit: &mut dyn FnMut(StateId, &[u8]),
    ) -> Result<ScanOutcome<StateId>, StoreError> {
        let states: Vec<(StateId, _)> = self.read(|image| {
            let states = image.states.range(ids);
            states.map(|(id, row)| (*id, row.clone())).collect()
        })?;
        for (id, row) in &states {
            visit(*id, row);
        }
        Ok(ScanOutcome::Complete)
    }

    fn scan_journal(
        &self,
        visit: &mut dyn FnMut(u64, &[u8]),
    ) -> Result<ScanOutcome<u64>, StoreError> {
        let journal = self.read(|image| image.journal.clone())?;
        for (number, record) in &journal {
            visit(*number, record);
        }
        Ok(ScanOutcome::Complete)
    }

    fn drop_journal(&self, through: u64) -> Result<(), StoreError> {
        if through <= self.journal_floor()? {
            return Ok(());
        }
        self.write(StoreOp::DropJournal, Write::Drop(through))?;
        self.sync_as(StoreOp::DropJournal)
    }

    fn journal_floor(&self) -> Result<u64, StoreError> {
        self.read(|image| image.floor)
    }

    fn repair_states(&self, rows: &mut ReplacementRows<'_>) -> Result<(), StoreError> {
        self.write(StoreOp::Repair, Write::States(rows(ScanOutcome::Complete)))?;
        self.sync_as(StoreOp::Repair)
    }

    fn repair_journal(&self) -> Result<(), StoreError> {
        self.sync_as(StoreOp::Repair)
    }

    fn put_watermark(&self, synced: u64, clean: bool) -> Result<(), StoreError> {
        let mut disk = self.disk.lock();
        disk.check_open()?;
        if counts_down_to_zero(&mut disk.writes_to_failure) {
            return Err(injected(StoreOp::PutWatermark));
        }
        let boot = self.found.boot;
        disk.mark = Some(Watermark {
            synced,
            clean,
            boot,
        });
        Ok(())
    }

    fn mark_unsynced_lost(&self) -> Result<(), StoreError> {
        let mut disk = self.disk.lock();
        disk.check_open()?;
        disk.mark = disk.mark.map(Watermark::as_power_loss);
        Ok(())
    }

    fn close(&self) -> Result<(), StoreError> {
        let synced = self.sync();
        self.disk.lock().closed = true;
        match synced {
            Err(StoreError::Closed) => Ok(()),
            synced => synced,
        }
    }
}

impl fmt::Debug for MemoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryStore")
            .field("found", &self.found)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;

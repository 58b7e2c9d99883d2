//! An in-memory [`Store`]. It backs a limiter without a data directory, and is the reference model
//! in tests.
//!
//! It tracks which writes are synced, so a test can simulate `kill -9` or a power loss and continue
//! with what survives. A test can also make any read, write or sync fail.

mod image;

use std::fmt;
use std::ops::RangeInclusive;

use image::{Image, Write};
use parking_lot::Mutex;
#[cfg(any(test, feature = "test-util"))]
use rand::RngExt as _;
#[cfg(any(test, feature = "test-util"))]
use rand::SeedableRng as _;
#[cfg(any(test, feature = "test-util"))]
use rand::rngs::StdRng;
use ratelimit_core::runtime::simulation;
use ratelimit_core::types::{Slot, SlotSet, StateId};

use super::meta;
use super::store::{
    DiskUsage, OpenState, ReplacementRows, ScanOutcome, SlotWrite, StateRow, Store, StoreError,
    StoreOp, install_batches,
};
use super::watermark::{BootId, Watermark};

/// A store whose contents last only as long as the process.
pub struct MemoryStore {
    open_state: OpenState,
    tracks_history: bool,
    disk: Mutex<Disk>,
}

/// The points at which the simulator can crash a node that is using its disk.
#[derive(Debug, Clone, Copy)]
pub enum DiskAccess {
    /// Before a write.
    Write(StoreOp),
    /// Before a sync.
    Sync(StoreOp),
    /// After a sync.
    Synced(StoreOp),
}

/// The simulated disk.
#[derive(Debug, Default)]
struct Disk {
    /// What is certain to survive a power loss.
    synced: Image,
    /// The writes since the last sync. A power loss keeps a prefix of them.
    unsynced: Vec<Write>,
    /// `synced` with `unsynced` applied, which is what reads see.
    current: Image,
    watermark: Option<Watermark>,
    closed: bool,
    usage: Option<DiskUsage>,
    read_fault: InjectedFault,
    write_fault: InjectedFault,
    sync_fault: InjectedFault,
}

/// An injected failure: the next `skip` operations succeed, and the `count` after those fail.
#[derive(Debug, Default)]
struct InjectedFault {
    skip: u64,
    count: u64,
}

impl InjectedFault {
    /// Fails `count` operations starting with the `nth`, where 1 is the next and 0 means never.
    #[cfg(any(test, feature = "test-util"))]
    fn at(nth: u64, count: u64) -> Self {
        nth.checked_sub(1)
            .map_or_default(|skip| Self { skip, count })
    }

    /// Counts one operation, and fails if the fault is due.
    fn check(&mut self, operation: StoreOp) -> Result<(), StoreError> {
        if self.skip > 0 {
            self.skip -= 1;
        } else if self.count > 0 {
            self.count -= 1;
            let source = "injected by a test".into();
            return Err(StoreError::Failed { operation, source });
        }
        Ok(())
    }
}

impl Default for MemoryStore {
    fn default() -> Self {
        Self::new()
    }
}

impl MemoryStore {
    /// An empty store that retains everything written to it.
    pub fn new() -> Self {
        Self::with_contents(Image::default(), None, BootId::default(), true)
    }

    /// An empty store for a non-persistent limiter. It discards commit records and tracks no
    /// unsynced writes, so it does not grow with traffic.
    pub(crate) fn volatile() -> Self {
        let mut store = Self::new();
        store.tracks_history = false;
        store
    }

    /// Closes this store, and returns what a new process would find after `kill -9`: all writes.
    #[cfg(any(test, feature = "test-util"))]
    #[must_use]
    pub fn kill(&self) -> Self {
        self.disk.lock().closed = true;
        self.snapshot()
    }

    /// A copy with all writes so far, like a snapshot of the volume.
    #[cfg(any(test, feature = "test-util"))]
    #[must_use]
    pub fn snapshot(&self) -> Self {
        let disk = self.disk.lock();
        Self::with_contents(
            disk.current.clone(),
            disk.watermark,
            self.open_state.boot,
            false,
        )
    }

    /// Closes this store, and returns what would be found after a power loss: the synced writes,
    /// and a prefix of the others that depends on `seed`.
    #[cfg(any(test, feature = "test-util"))]
    #[must_use]
    pub fn power_loss(&self, seed: u64) -> Self {
        self.power_loss_keeping(|unsynced| StdRng::seed_from_u64(seed).random_range(0..=unsynced))
    }

    /// Like [`Self::power_loss`], but `choose` says how many of the unsynced writes survive.
    #[cfg(any(test, feature = "test-util"))]
    #[must_use]
    pub fn power_loss_keeping(&self, choose: impl FnOnce(usize) -> usize) -> Self {
        let mut disk = self.disk.lock();
        disk.closed = true;
        let surviving = choose(disk.unsynced.len());
        let mut image = disk.synced.clone();
        for write in disk.unsynced.iter().take(surviving) {
            image.apply(write.clone());
        }
        let boot = BootId(self.open_state.boot.0.wrapping_add(1));
        Self::with_contents(image, disk.watermark, boot, false)
    }

    /// Makes the store report a disk of this size. Writes do not change it.
    #[cfg(any(test, feature = "test-util"))]
    pub fn set_disk_usage(&self, free_bytes: u64, total_bytes: u64) {
        self.disk.lock().usage = Some(DiskUsage {
            free_bytes,
            total_bytes,
        });
    }

    /// Makes the `nth` read from now fail; 1 is the next.
    #[cfg(test)]
    pub(crate) fn fail_read(&self, nth: u64) {
        self.fail_reads(nth, 1);
    }

    /// Makes `count` consecutive reads fail, starting with the `nth`.
    #[cfg(test)]
    pub(crate) fn fail_reads(&self, nth: u64, count: u64) {
        self.disk.lock().read_fault = InjectedFault::at(nth, count);
    }

    /// Makes the `nth` write from now fail; 1 is the next.
    #[cfg(any(test, feature = "test-util"))]
    pub fn fail_write(&self, nth: u64) {
        self.disk.lock().write_fault = InjectedFault::at(nth, 1);
    }

    /// Makes the `nth` sync from now fail; 1 is the next.
    #[cfg(any(test, feature = "test-util"))]
    pub fn fail_sync(&self, nth: u64) {
        self.disk.lock().sync_fault = InjectedFault::at(nth, 1);
    }

    /// The states that have a stored row.
    #[cfg(feature = "test-util")]
    pub fn state_ids(&self) -> Vec<StateId> {
        self.disk.lock().current.states.keys().copied().collect()
    }

    /// Changes one byte of a stored row, as a failing disk would.
    #[cfg(feature = "test-util")]
    pub fn corrupt_row(&self, id: StateId) {
        let disk = &mut *self.disk.lock();
        for image in [&mut disk.current, &mut disk.synced] {
            if let Some(byte) = image.states.get_mut(&id).and_then(|row| row.last_mut()) {
                *byte = byte.wrapping_add(1);
            }
        }
    }

    /// The acceptor state of `slot` that would survive a power loss.
    #[cfg(feature = "test-util")]
    pub fn synced_acceptor_state(&self, slot: Slot) -> Option<Vec<u8>> {
        self.synced_meta(&meta::slot_name(meta::ACCEPTOR_PREFIX, slot))
    }

    /// The meta value that would survive a power loss.
    #[cfg(feature = "test-util")]
    pub fn synced_meta(&self, name: &str) -> Option<Vec<u8>> {
        self.disk.lock().synced.meta.get(name).cloned()
    }

    #[cfg(test)]
    pub(crate) fn watermark(&self) -> Option<Watermark> {
        self.disk.lock().watermark
    }

    fn with_contents(
        image: Image,
        watermark: Option<Watermark>,
        boot: BootId,
        created: bool,
    ) -> Self {
        let disk = Disk {
            synced: image.clone(),
            current: image,
            watermark,
            ..Disk::default()
        };
        Self {
            open_state: OpenState {
                created,
                watermark,
                boot,
                salvaged: false,
            },
            tracks_history: true,
            disk: Mutex::new(disk),
        }
    }

    fn write(&self, operation: StoreOp, write: Write) -> Result<(), StoreError> {
        simulation::observe(&DiskAccess::Write(operation));
        let mut disk = self.disk.lock();
        disk.check_open()?;
        disk.write_fault.check(operation)?;
        disk.current.apply(write.clone());
        if self.tracks_history {
            disk.unsynced.push(write);
        }
        Ok(())
    }

    fn read<T>(&self, read: impl FnOnce(&Image) -> T) -> Result<T, StoreError> {
        let mut disk = self.disk.lock();
        disk.check_open()?;
        disk.read_fault.check(StoreOp::Read)?;
        Ok(read(&disk.current))
    }

    fn put_slot_values(&self, prefix: &str, values: &[(Slot, Vec<u8>)]) -> Result<(), StoreError> {
        self.write_slot_values(prefix, values)?;
        self.sync_as(StoreOp::PutMeta)
    }

    fn write_slot_values(
        &self,
        prefix: &str,
        values: &[(Slot, Vec<u8>)],
    ) -> Result<(), StoreError> {
        let named = values
            .iter()
            .map(|(slot, value)| (meta::slot_name(prefix, *slot), value.clone()));
        self.write(StoreOp::PutMeta, Write::Meta(named.collect()))
    }

    fn sync_as(&self, operation: StoreOp) -> Result<(), StoreError> {
        simulation::observe(&DiskAccess::Sync(operation));
        let mut disk = self.disk.lock();
        disk.check_open()?;
        disk.sync_fault.check(operation)?;
        for write in std::mem::take(&mut disk.unsynced) {
            disk.synced.apply(write);
        }
        drop(disk);
        simulation::observe(&DiskAccess::Synced(operation));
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

impl Store for MemoryStore {
    fn open_state(&self) -> OpenState {
        self.open_state
    }

    fn disk_usage(&self) -> Option<DiskUsage> {
        self.disk.lock().usage
    }

    fn meta(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        self.read(|image| image.meta.get(name).cloned())
    }

    fn put_meta(&self, name: &str, value: &[u8]) -> Result<(), StoreError> {
        let write = Write::Meta(vec![(name.to_owned(), value.to_vec())]);
        self.write(StoreOp::PutMeta, write)?;
        self.sync_as(StoreOp::PutMeta)
    }

    fn append_commit(&self, seq: u64, record: &[u8]) -> Result<(), StoreError> {
        if !self.tracks_history {
            return Ok(());
        }
        self.write(StoreOp::Append, Write::Commit(seq, record.to_vec()))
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

    fn put_acceptor_states(&self, states: &[(Slot, Vec<u8>)]) -> Result<(), StoreError> {
        self.put_slot_values(meta::ACCEPTOR_PREFIX, states)
    }

    fn put_acceptor_states_unsynced(&self, states: &[(Slot, Vec<u8>)]) -> Result<(), StoreError> {
        self.write_slot_values(meta::ACCEPTOR_PREFIX, states)
    }

    fn acceptor_states(&self) -> Result<Vec<(Slot, Vec<u8>)>, StoreError> {
        self.read(|image| image.slot_values(meta::ACCEPTOR_PREFIX))
    }

    fn slot_manifests(&self) -> Result<Vec<(Slot, Vec<u8>)>, StoreError> {
        self.read(|image| image.slot_values(meta::MANIFEST_PREFIX))
    }

    fn put_slot_manifests(&self, manifests: &[(Slot, Vec<u8>)]) -> Result<(), StoreError> {
        self.put_slot_values(meta::MANIFEST_PREFIX, manifests)
    }

    fn install(&self, slots: &[SlotWrite]) -> Result<(), StoreError> {
        for slots in install_batches(slots) {
            self.write(StoreOp::ReplaceSlots, Write::Install(slots.to_vec()))?;
        }
        self.sync_as(StoreOp::ReplaceSlots)
    }

    fn drop_slots(&self, slots: &SlotSet, manifest: &[u8]) -> Result<(), StoreError> {
        let write = Write::DropSlots(Box::new(slots.clone()), manifest.to_vec());
        self.write(StoreOp::ReplaceSlots, write)?;
        self.sync_as(StoreOp::ReplaceSlots)
    }

    fn slot_rows(
        &self,
        slot: Slot,
        after: Option<StateId>,
        max_bytes: usize,
    ) -> Result<Vec<StateRow>, StoreError> {
        self.read(|image| image.slot_rows(slot, after, max_bytes))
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
        for (seq, record) in &journal {
            visit(*seq, record);
        }
        Ok(ScanOutcome::Complete)
    }

    fn drop_journal(&self, through: u64) -> Result<(), StoreError> {
        if through <= self.journal_floor()? {
            return Ok(());
        }
        self.write(StoreOp::DropJournal, Write::DropJournal(through))?;
        self.sync_as(StoreOp::DropJournal)
    }

    fn journal_floor(&self) -> Result<u64, StoreError> {
        self.read(|image| image.floor)
    }

    fn repair_states(&self, replacements: &mut ReplacementRows<'_>) -> Result<(), StoreError> {
        self.write(
            StoreOp::Repair,
            Write::States(replacements(ScanOutcome::Complete)),
        )?;
        self.sync_as(StoreOp::Repair)
    }

    fn repair_journal(&self) -> Result<(), StoreError> {
        self.sync_as(StoreOp::Repair)
    }

    fn put_watermark(&self, synced: u64, clean: bool) -> Result<(), StoreError> {
        let mut disk = self.disk.lock();
        disk.check_open()?;
        disk.write_fault.check(StoreOp::PutWatermark)?;
        let boot = self.open_state.boot;
        disk.watermark = Some(Watermark {
            synced,
            clean,
            boot,
        });
        Ok(())
    }

    fn mark_unsynced_lost(&self) -> Result<(), StoreError> {
        let mut disk = self.disk.lock();
        disk.check_open()?;
        disk.watermark = disk.watermark.map(Watermark::as_power_loss);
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
            .field("open_state", &self.open_state)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;

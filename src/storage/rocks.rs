//! The store on RocksDB.
//!
//! Every write goes through the write-ahead log, so that what survives a power loss is a prefix of
//! all writes, whichever column family they went to. Only `meta` values and the drop of the journal
//! wait for a sync of their own.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use rocksdb::{ColumnFamily, DB, Options, WriteBatch, WriteOptions};

use super::flusher::MetaFlusher;
use super::lock::DirLock;
use super::meta::{self, NodeIdentity};
use super::rocks_error::{of_io, of_meta, of_rocks};
use super::rocks_slots::Slots;
use super::scan::scan;
use super::settings::{JOURNAL, META, STATE};
use super::store::{
    OpenState, ReplacementRows, ScanOutcome, SlotInstall, StateRow, Store, StoreError, StoreOp,
};
use super::watermark::{Watermark, WatermarkFile};
use crate::table::slot_clocks::SlotClocks;
use crate::types::{BootCounter, Slot, SlotSet, StateId};

/// The store of a node: one directory, one process.
pub(crate) struct RocksStore {
    /// Flushes `meta`; ended before the database is closed (fields drop in order).
    flusher: MetaFlusher,
    /// Gone once closed. The lock is held for reading by every call, so closing waits for them.
    pub(super) open: Arc<RwLock<Option<Database>>>,
    found: OpenState,
    identity: NodeIdentity,
    boot_counter: BootCounter,
}

pub(super) struct Database {
    pub(super) db: DB,
    /// Absent if the database is open for reading only. Locked by the sync thread only, but for
    /// opening and closing.
    pub(super) watermark: Option<Mutex<WatermarkFile>>,
    /// Of families that were made since it was opened: RocksDB calls into them until it is closed
    /// (fields drop in order).
    pub(super) made_with: Vec<Options>,
    /// By which expired rows are dropped.
    pub(super) slot_clocks: Arc<SlotClocks>,
    /// Keeps other processes out; freed after the database is closed (fields drop in order).
    pub(super) lock: Option<DirLock>,
}

/// What a store is made of.
pub(super) struct Parts {
    pub(super) db: DB,
    /// Absent, as the lock is, if the database is open for reading only.
    pub(super) watermark: Option<WatermarkFile>,
    pub(super) lock: Option<DirLock>,
    pub(super) found: OpenState,
    pub(super) identity: NodeIdentity,
    pub(super) slot_clocks: Arc<SlotClocks>,
}

impl RocksStore {
    pub(super) fn new(parts: Parts) -> Self {
        let open = Database {
            db: parts.db,
            watermark: parts.watermark.map(Mutex::new),
            made_with: Vec::new(),
            slot_clocks: parts.slot_clocks,
            lock: parts.lock,
        };
        Self {
            flusher: MetaFlusher::default(),
            open: Arc::new(RwLock::new(Some(open))),
            found: parts.found,
            identity: parts.identity,
            boot_counter: BootCounter::default(),
        }
    }

    /// Who the node of this directory is.
    pub(crate) fn identity(&self) -> NodeIdentity {
        self.identity
    }

    /// How often a node was started on this directory, this time included.
    pub(crate) fn boot_counter(&self) -> BootCounter {
        self.boot_counter
    }

    pub(super) fn found_mut(&mut self) -> &mut OpenState {
        &mut self.found
    }

    pub(super) fn wake(&mut self, identity: NodeIdentity, boots: BootCounter) {
        self.identity = identity;
        self.boot_counter = boots;
    }

    pub(super) fn with<T>(
        &self,
        call: impl FnOnce(&Database) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        call(self.open.read().as_ref().ok_or(StoreError::Closed)?)
    }

    /// As `with`, while nobody else uses the database.
    pub(super) fn with_mut<T>(
        &self,
        call: impl FnOnce(&mut Database) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        call(self.open.write().as_mut().ok_or(StoreError::Closed)?)
    }

    /// Carries out what is written of slots, and has their registers flushed soon.
    fn write_slots_flushed(
        &self,
        write: impl FnOnce(Slots<'_>) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        self.with(|open| write(open.slots()?))?;
        let open = Arc::clone(&self.open);
        self.flusher.schedule(move || {
            let flush = |open: &Database| open.check_dir().and_then(|()| open.slots()?.flush());
            let flushed = open.read().as_ref().map(flush);
            if let Some(Err(error)) = flushed {
                // The fence is closed by the next write, or when the clock is put.
                tracing::error!(%error, "registers cannot be flushed");
            }
        });
        Ok(())
    }

    /// The writes of an installation without its sync.
    #[cfg(test)]
    pub(super) fn write_slots(&self, slots: &[SlotInstall]) {
        self.with(|open| open.slots()?.write(slots)).unwrap();
    }

    /// Flushes registers now, and not again by itself.
    #[cfg(test)]
    pub(super) fn flush_now(&self) {
        self.flusher.stop();
        self.with(|open| open.slots()?.flush()).unwrap();
    }

    #[cfg(test)]
    pub(super) fn compact_states(&self) {
        let compacted = self.with(|open| {
            let family = open.family(STATE)?;
            open.db.flush_cf(family).unwrap();
            open.db.compact_range_cf::<&[u8], &[u8]>(family, None, None);
            Ok(())
        });
        compacted.unwrap();
    }
}

impl Database {
    pub(super) fn family(&self, name: &'static str) -> Result<&ColumnFamily, StoreError> {
        // All three are opened with the database, so this is never `None`.
        self.db.cf_handle(name).ok_or(StoreError::Closed)
    }

    fn slots(&self) -> Result<Slots<'_>, StoreError> {
        Ok(Slots {
            db: &self.db,
            meta: self.family(META)?,
            state: self.family(STATE)?,
        })
    }
}

impl Store for RocksStore {
    fn open_state(&self) -> OpenState {
        self.found
    }

    fn meta(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let unreadable = || StoreError::MetaUnreadable {
            name: name.to_owned(),
        };
        self.with(|open| match open.db.get_cf(open.family(META)?, name) {
            Ok(None) => Ok(None),
            Ok(Some(stored)) => meta::unwrap(name, &stored).ok_or_else(unreadable).map(Some),
            Err(error) => Err(of_meta(name, error)),
        })
    }

    fn put_meta(&self, name: &str, value: &[u8]) -> Result<(), StoreError> {
        self.with(|open| {
            open.check_dir()?;
            let stored = meta::wrap(name, value);
            let mut batch = WriteBatch::default();
            batch.put_cf(open.family(META)?, name, stored);
            write_synced(&open.db, batch, StoreOp::PutMeta)
        })
    }

    fn append_commit(&self, number: u64, record: &[u8]) -> Result<(), StoreError> {
        self.with(|open| {
            let put = open
                .db
                .put_cf(open.family(JOURNAL)?, number.to_be_bytes(), record);
            put.map_err(|error| of_rocks(StoreOp::Append, error))
        })
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.with(|open| sync(&open.db))
    }

    fn put_states(&self, rows: &[StateRow]) -> Result<(), StoreError> {
        self.with(|open| {
            let family = open.family(STATE)?;
            let mut batch = WriteBatch::default();
            for (id, row) in rows {
                batch.put_cf(family, id.to_bytes(), row);
            }
            let written = open.db.write(batch);
            written.map_err(|error| of_rocks(StoreOp::PutStates, error))
        })
    }

    fn state(&self, id: StateId) -> Result<Option<Vec<u8>>, StoreError> {
        self.with(|open| {
            let row = open.db.get_cf(open.family(STATE)?, id.to_bytes());
            row.map_err(|error| of_rocks(StoreOp::Read, error))
        })
    }

    fn is_known_absent(&self, id: StateId) -> bool {
        let looked = self.with(|open| {
            let may_exist = open.db.key_may_exist_cf(open.family(STATE)?, id.to_bytes());
            Ok(!may_exist)
        });
        // Closed: whoever reads it is told.
        looked.unwrap_or(false)
    }

    fn put_acceptor_states(&self, registers: &[(Slot, Vec<u8>)]) -> Result<(), StoreError> {
        self.write_slots_flushed(|slots| slots.put_values(meta::ACCEPTOR_PREFIX, registers))
    }

    fn put_acceptor_states_unsynced(
        &self,
        registers: &[(Slot, Vec<u8>)],
    ) -> Result<(), StoreError> {
        self.write_slots_flushed(|slots| slots.write_values(meta::ACCEPTOR_PREFIX, registers))
    }

    fn acceptor_states(&self) -> Result<Vec<(Slot, Vec<u8>)>, StoreError> {
        self.with(|open| open.slots()?.values(meta::ACCEPTOR_PREFIX))
    }

    fn slot_manifests(&self) -> Result<Vec<(Slot, Vec<u8>)>, StoreError> {
        self.with(|open| open.slots()?.values(meta::MANIFEST_PREFIX))
    }

    fn put_slot_manifests(&self, marks: &[(Slot, Vec<u8>)]) -> Result<(), StoreError> {
        self.write_slots_flushed(|slots| slots.put_values(meta::MANIFEST_PREFIX, marks))
    }

    fn install(&self, slots: &[SlotInstall]) -> Result<(), StoreError> {
        self.write_slots_flushed(|all| all.install(slots))
    }

    fn drop_slots(&self, slots: &SlotSet, mark: &[u8]) -> Result<(), StoreError> {
        self.write_slots_flushed(|all| all.drop_slots(slots, mark))
    }

    fn slot_rows(
        &self,
        slot: Slot,
        after: Option<StateId>,
        bytes_max: usize,
    ) -> Result<Vec<StateRow>, StoreError> {
        self.with(|open| open.slots()?.rows(slot, after, bytes_max))
    }

    fn scan_states(
        &self,
        ids: RangeInclusive<StateId>,
        visit: &mut dyn FnMut(StateId, &[u8]),
    ) -> Result<ScanOutcome<StateId>, StoreError> {
        let [first, last] = [ids.start(), ids.end()].map(|id| id.to_bytes().to_vec());
        // A key longer by one byte is the next one behind the last.
        let keys = first..[last, vec![0]].concat();
        self.with(|open| scan(&open.db, open.family(STATE)?, keys, state_id, visit))
    }

    fn scan_journal(
        &self,
        visit: &mut dyn FnMut(u64, &[u8]),
    ) -> Result<ScanOutcome<u64>, StoreError> {
        self.with(|open| scan(&open.db, open.family(JOURNAL)?, .., commit_number, visit))
    }

    fn drop_journal(&self, through: u64) -> Result<(), StoreError> {
        let floor = self.journal_floor()?;
        if through <= floor {
            return Ok(());
        }
        self.with(|open| open.drop_journal(floor, through))
    }

    fn journal_floor(&self) -> Result<u64, StoreError> {
        let unreadable = || StoreError::MetaUnreadable {
            name: meta::JOURNAL_FLOOR.to_owned(),
        };
        match self.meta(meta::JOURNAL_FLOOR)? {
            None => Ok(0),
            Some(value) => Ok(u64::from_le_bytes(
                value.try_into().map_err(|_| unreadable())?,
            )),
        }
    }

    fn repair_states(&self, rows: &mut ReplacementRows<'_>) -> Result<(), StoreError> {
        self.rewrite_states(rows)
    }

    fn repair_journal(&self) -> Result<(), StoreError> {
        self.rewrite_journal()
    }

    fn put_watermark(&self, synced: u64, clean: bool) -> Result<(), StoreError> {
        let boot = self.found.boot;
        self.with(|open| {
            let watermark = open.watermark.as_ref().ok_or(StoreError::Closed)?;
            let put = watermark.lock().put(Watermark {
                synced,
                clean,
                boot,
            });
            put.map_err(|error| of_io(StoreOp::PutWatermark, error))
        })
    }

    fn mark_unsynced_lost(&self) -> Result<(), StoreError> {
        self.with(|open| {
            let watermark = open.watermark.as_ref().ok_or(StoreError::Closed)?;
            let distrusted = watermark.lock().mark_unsynced_lost();
            distrusted.map_err(|error| of_io(StoreOp::PutWatermark, error))
        })
    }

    fn close(&self) -> Result<(), StoreError> {
        let unflushed = self.flusher.stop();
        if let Err(displaced @ StoreError::Displaced { .. }) = self.with(Database::check_dir) {
            // Whoever drops the store sees to it that the database is not closed.
            return Err(displaced);
        }
        let flush = || self.with(|open| open.slots()?.flush());
        let flushed = |()| if unflushed { flush() } else { Ok(()) };
        let synced = self.sync().and_then(flushed);
        let synced = synced.and_then(|()| self.with(Database::finish_files));
        self.release();
        match synced {
            Err(StoreError::Closed) => Ok(()),
            synced => synced,
        }
    }
}

pub(super) fn state_id(key: &[u8]) -> Option<StateId> {
    key.try_into().ok().map(StateId::from_bytes)
}

fn commit_number(key: &[u8]) -> Option<u64> {
    key.try_into().ok().map(u64::from_be_bytes)
}

/// Writes a batch, and then syncs it: as one, commits would wait for the disk behind it.
pub(super) fn write_synced(
    db: &DB,
    batch: WriteBatch,
    operation: StoreOp,
) -> Result<(), StoreError> {
    db.write(batch)
        .map_err(|error| of_rocks(operation, error))?;
    sync(db)
}

pub(super) fn sync(db: &DB) -> Result<(), StoreError> {
    db.flush_wal(true)
        .map_err(|error| of_rocks(StoreOp::Sync, error))
}

pub(super) fn synced() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.set_sync(true);
    options
}

impl fmt::Debug for RocksStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RocksStore")
            .field("found", &self.found)
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

//! Reads and writes on an open RocksDB database: meta values, the journal, rows, slots and repair.

use std::io;
use std::mem::{self, ManuallyDrop};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_core::types::{ClusterVersion, Slot, SlotSet, StateId};
use rocksdb::properties::{
    CUR_SIZE_ALL_MEM_TABLES, MEM_TABLE_FLUSH_PENDING, NUM_IMMUTABLE_MEM_TABLE, NUM_RUNNING_FLUSHES,
    PropName, TOTAL_SST_FILES_SIZE,
};
use rocksdb::{
    ColumnFamily, DB, ErrorKind, FlushOptions, Options, ReadOptions, WriteBatch, WriteOptions,
};

use super::error::{
    bad_key_length, from_io, from_meta_read, from_rocksdb, is_access_error, meta_unreadable,
};
use super::options::{self, JOURNAL, META, STATE, WRITE_BUFFER_BYTES};
use super::scan::scan;
use crate::storage::data_dir::DirLock;
use crate::storage::meta::NodeIdentity;
use crate::storage::store::{
    DiskUsage, ReplacementRows, ScanOutcome, SlotWrite, StateRow, StoreError, StoreOp,
    install_batches,
};
use crate::storage::watermark::WatermarkFile;
use crate::storage::{meta, version_marker};
use crate::table::slot_clocks::SlotClocks;

/// The temporary column family that holds the readable rows during a repair.
const REPAIR_COPY: &str = "mended_state";

/// The size of one write during a repair.
const REPAIR_BATCH_BYTES: usize = 1 << 20;

/// A journal and rows smaller than this are not worth the writes and syncs of a compaction.
const MIN_COMPACTION_BYTES: u64 = 128 << 10;

/// An open RocksDB database, with the watermark file and directory lock that belong to it.
///
/// Methods named like those of [`Store`](crate::storage::store::Store) follow its contract.
pub(crate) struct Database {
    /// Declared first so that it is dropped before `family_options` and `lock`.
    db: DB,
    /// `None` if the database is read-only.
    watermark: Option<Mutex<WatermarkFile>>,
    /// The options of column families created since opening. RocksDB calls their compaction filters
    /// until it is closed.
    family_options: Vec<Options>,
    slot_clocks: Arc<SlotClocks>,
    /// `None` if the database is read-only.
    lock: Option<DirLock>,
}

impl Database {
    pub(super) fn new(
        db: DB,
        watermark: WatermarkFile,
        lock: DirLock,
        slot_clocks: Arc<SlotClocks>,
    ) -> Self {
        Self {
            db,
            watermark: Some(Mutex::new(watermark)),
            family_options: Vec::new(),
            slot_clocks,
            lock: Some(lock),
        }
    }

    pub(super) fn read_only(db: DB) -> Self {
        Self {
            db,
            watermark: None,
            family_options: Vec::new(),
            slot_clocks: Arc::default(),
            lock: None,
        }
    }

    /// Closes the database, or leaks it if its directory was replaced: on closing, RocksDB deletes
    /// the files at its path that it does not know, and those now belong to another node.
    pub(super) fn close(self) {
        let lock = self.lock.as_ref();
        if lock.is_some_and(|lock| lock.is_replaced().unwrap_or(false)) {
            ManuallyDrop::new(self).db.cancel_all_background_work(false);
        }
    }

    /// Fails if the directory was deleted, moved or replaced. That also stops RocksDB's background
    /// work, which periodically deletes unknown files and could delete another node's.
    pub(super) fn check_dir(&self) -> Result<(), StoreError> {
        let result = self.lock.as_ref().map_or(Ok(()), DirLock::check);
        if result.is_err() {
            self.db.cancel_all_background_work(false);
        }
        result
    }

    pub(super) fn disk_usage(&self) -> Option<DiskUsage> {
        DiskUsage::of(self.db.path())
    }

    /// Whether all column families are empty.
    pub(super) fn is_empty(&self) -> Result<bool, StoreError> {
        for name in [META, JOURNAL, STATE] {
            let mut iter = self.db.raw_iterator_cf(self.family(name)?);
            iter.seek_to_first();
            iter.status().map_err(from_rocksdb(StoreOp::Read))?;
            if iter.valid() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Atomically writes the meta values of a new database.
    pub(super) fn initialize(
        &self,
        identity: &NodeIdentity,
        version: ClusterVersion,
    ) -> Result<(), StoreError> {
        let mut batch = WriteBatch::default();
        self.batch_meta(&mut batch, meta::PROMISED_VERSION, &version.0.to_le_bytes())?;
        self.batch_meta(&mut batch, meta::IDENTITY, &identity.encode())?;
        self.batch_meta(&mut batch, meta::BOOTS, &0_u64.to_le_bytes())?;
        self.write_synced(batch, StoreOp::PutMeta)?;
        // Flush immediately, so that damage to the WAL cannot destroy the identity.
        self.flush_meta()
    }

    pub(super) fn sync(&self) -> Result<(), StoreError> {
        self.db.flush_wal(true).map_err(from_rocksdb(StoreOp::Sync))
    }

    pub(super) fn update_watermark(
        &self,
        update: impl FnOnce(&mut WatermarkFile) -> io::Result<()>,
    ) -> Result<(), StoreError> {
        let file = self.watermark.as_ref().ok_or(StoreError::Closed)?;
        update(&mut file.lock()).map_err(from_io(StoreOp::PutWatermark))
    }

    /// A column family can be missing only in a damaged read-only database, or after a failed
    /// repair.
    fn family(&self, name: &str) -> Result<&ColumnFamily, StoreError> {
        self.db.cf_handle(name).ok_or(StoreError::Closed)
    }

    fn write(&self, batch: WriteBatch, operation: StoreOp) -> Result<(), StoreError> {
        self.db.write(batch).map_err(from_rocksdb(operation))
    }

    /// Writes and syncs in two steps. A single synchronous write would block commits behind it.
    fn write_synced(&self, batch: WriteBatch, operation: StoreOp) -> Result<(), StoreError> {
        self.write(batch, operation)?;
        self.sync()
    }

    // Meta values

    pub(super) fn meta(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let stored = self
            .db
            .get_cf(self.family(META)?, name)
            .map_err(|error| from_meta_read(name, error))?;
        stored
            .map(|stored| meta::verify_checksum(name, &stored).ok_or_else(|| meta_unreadable(name)))
            .transpose()
    }

    pub(super) fn put_meta(&self, name: &str, value: &[u8]) -> Result<(), StoreError> {
        self.check_dir()?;
        let mut batch = WriteBatch::default();
        self.batch_meta(&mut batch, name, value)?;
        self.write_synced(batch, StoreOp::PutMeta)
    }

    /// The marker comes first, so that no release that is too old ever opens the database.
    pub(super) fn put_promised_version(&self, version: ClusterVersion) -> Result<(), StoreError> {
        self.check_dir()?;
        version_marker::write(self.db.path(), version).map_err(from_io(StoreOp::PutMeta))?;
        self.put_meta(meta::PROMISED_VERSION, &version.0.to_le_bytes())
    }

    /// Flushes the `meta` column family to an SST file.
    pub(super) fn flush_meta(&self) -> Result<(), StoreError> {
        self.db
            .flush_cf(self.family(META)?)
            .map_err(from_rocksdb(StoreOp::PutMeta))
    }

    /// Calls `on_damaged` with the name of each meta value that fails its checksum.
    pub(super) fn verify_meta(
        &self,
        on_damaged: &mut dyn FnMut(&str),
    ) -> Result<ScanOutcome<()>, StoreError> {
        let mut iter = self.db.raw_iterator_cf(self.family(META)?);
        iter.seek_to_first();
        while let Some((name, stored)) = iter.item() {
            let name = String::from_utf8_lossy(name);
            if meta::verify_checksum(&name, stored).is_none() {
                on_damaged(&name);
            }
            iter.next();
        }
        match iter.status() {
            Ok(()) => Ok(ScanOutcome::Complete),
            Err(error) if is_access_error(&error) => Err(from_rocksdb(StoreOp::Read)(error)),
            Err(_) => Ok(ScanOutcome::Damaged {
                after: None,
                before: None,
            }),
        }
    }

    fn batch_meta(
        &self,
        batch: &mut WriteBatch,
        name: &str,
        value: &[u8],
    ) -> Result<(), StoreError> {
        batch.put_cf(self.family(META)?, name, meta::add_checksum(name, value));
        Ok(())
    }

    // The journal

    pub(super) fn append_commit(&self, seq: u64, record: &[u8]) -> Result<(), StoreError> {
        self.db
            .put_cf(self.family(JOURNAL)?, seq.to_be_bytes(), record)
            .map_err(from_rocksdb(StoreOp::Append))
    }

    pub(super) fn scan_journal(
        &self,
        visit: &mut dyn FnMut(u64, &[u8]),
    ) -> Result<ScanOutcome<u64>, StoreError> {
        scan(&self.db, self.family(JOURNAL)?, .., parse_seq, visit)
    }

    pub(super) fn journal_floor(&self) -> Result<u64, StoreError> {
        let Some(value) = self.meta(meta::JOURNAL_FLOOR)? else {
            return Ok(0);
        };
        meta::decode_u64(&value).ok_or_else(|| meta_unreadable(meta::JOURNAL_FLOOR))
    }

    pub(super) fn drop_journal(&self, through: u64) -> Result<(), StoreError> {
        let floor = self.journal_floor()?;
        if through <= floor {
            return Ok(());
        }

        let journal = self.family(JOURNAL)?;
        let mut batch = WriteBatch::default();
        // Range deletions must not overlap. For each fragment of a range RocksDB stores all the
        // deletions that cover it, which takes gigabytes after thousands of small checkpoints.
        let start = floor + 1;
        let end = through.saturating_add(1);
        batch.delete_range_cf(journal, start.to_be_bytes(), end.to_be_bytes());
        self.batch_meta(&mut batch, meta::JOURNAL_FLOOR, &through.to_le_bytes())?;

        // The sync also covers the rows that replace the records. It must come before the files are
        // deleted, because a power loss would not bring those back.
        self.write_synced(batch, StoreOp::DropJournal)?;
        self.db
            .delete_file_in_range_cf(journal, 0_u64.to_be_bytes(), through.to_be_bytes())
            .map_err(from_rocksdb(StoreOp::DropJournal))?;

        // If the dropped records occupy a lot of memory, free it and their part of the WAL.
        if self.property(journal, CUR_SIZE_ALL_MEM_TABLES)? >= WRITE_BUFFER_BYTES as u64 {
            self.start_journal_flush(StoreOp::DropJournal)?;
        }
        Ok(())
    }

    /// Starts a flush of the journal, and of `meta`, whose journal floor would otherwise keep the
    /// same WAL files alive. Returns `false` if flushes are backed up, so that none was started.
    ///
    /// This must not wait for the flush. If one is running already, RocksDB forgets the request for
    /// the newest memtable, and the wait would last until eleven more are full (RocksDB issue
    /// 12094).
    fn start_journal_flush(&self, operation: StoreOp) -> Result<bool, StoreError> {
        let mut options = FlushOptions::default();
        options.set_wait(false);
        for name in [JOURNAL, META] {
            match self.db.flush_cf_opt(self.family(name)?, &options) {
                Err(error) if error.kind() == ErrorKind::TryAgain => return Ok(false),
                result => result.map_err(from_rocksdb(operation))?,
            }
        }
        Ok(true)
    }

    fn property(&self, family: &ColumnFamily, name: &PropName) -> Result<u64, StoreError> {
        let value = self.db.property_int_value_cf(family, name);
        Ok(value.map_err(from_rocksdb(StoreOp::Read))?.unwrap_or(0))
    }

    /// Flushes every column family, which frees the WAL files, and compacts the rows and the
    /// dropped part of the journal.
    pub(super) fn compact(&self) -> Result<(), StoreError> {
        let journal = self.family(JOURNAL)?;
        let mut bytes = 0;
        for family in [journal, self.family(STATE)?] {
            bytes += self.property(family, CUR_SIZE_ALL_MEM_TABLES)?;
            bytes += self.property(family, TOTAL_SST_FILES_SIZE)?;
        }
        if bytes < MIN_COMPACTION_BYTES {
            return Ok(());
        }

        // Checkpoints go on meanwhile, but the flush covers only what is dropped by now.
        let floor = self.journal_floor()?;
        let is_flushing = self.start_journal_flush(StoreOp::Compact)?;
        self.compact_states()?;
        self.wait_for_flushes()?;
        // If a memtable still overlapped the range, RocksDB would wait for its flush.
        if is_flushing && self.property(journal, NUM_IMMUTABLE_MEM_TABLE)? == 0 {
            let start = 0_u64.to_be_bytes();
            let end = floor.to_be_bytes();
            self.db.compact_range_cf(journal, Some(start), Some(end));
        }
        Ok(())
    }

    /// Waits up to a second for pending flushes, so that the next start has less WAL to read.
    pub(crate) fn wait_for_flushes(&self) -> Result<(), StoreError> {
        let families = [self.family(JOURNAL)?, self.family(META)?];
        let is_nonzero = |value| matches!(value, Ok(Some(1..)));
        let db = &self.db;
        for _ in 0..100 {
            let is_pending = families.iter().any(|family| {
                is_nonzero(db.property_int_value_cf(family, MEM_TABLE_FLUSH_PENDING))
            });
            if !is_pending && !is_nonzero(db.property_int_value(NUM_RUNNING_FLUSHES)) {
                break;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    // Rows

    pub(super) fn put_states(&self, rows: &[StateRow]) -> Result<(), StoreError> {
        let family = self.family(STATE)?;
        let mut batch = WriteBatch::default();
        for (id, row) in rows {
            batch.put_cf(family, id.to_bytes(), row);
        }
        self.write(batch, StoreOp::PutStates)
    }

    /// Flushes and compacts all rows, which runs the compaction filter. If the compaction fails, so
    /// does the next write.
    pub(crate) fn compact_states(&self) -> Result<(), StoreError> {
        let family = self.family(STATE)?;
        self.db
            .flush_cf(family)
            .map_err(from_rocksdb(StoreOp::Compact))?;
        self.db.compact_range_cf::<&[u8], &[u8]>(family, None, None);
        Ok(())
    }

    pub(super) fn state(&self, id: StateId) -> Result<Option<Vec<u8>>, StoreError> {
        self.db
            .get_cf(self.family(STATE)?, id.to_bytes())
            .map_err(from_rocksdb(StoreOp::Read))
    }

    pub(super) fn is_known_absent(&self, id: StateId) -> Result<bool, StoreError> {
        Ok(!self.db.key_may_exist_cf(self.family(STATE)?, id.to_bytes()))
    }

    pub(super) fn scan_states(
        &self,
        ids: &RangeInclusive<StateId>,
        visit: &mut dyn FnMut(StateId, &[u8]),
    ) -> Result<ScanOutcome<StateId>, StoreError> {
        let start = ids.start().to_bytes().to_vec();
        // RocksDB's upper bound is exclusive. Appending a zero byte gives the next possible key.
        let end = [ids.end().to_bytes().as_slice(), &[0]].concat();
        let family = self.family(STATE)?;
        scan(&self.db, family, start..end, parse_state_id, visit)
    }

    pub(super) fn slot_rows(
        &self,
        slot: Slot,
        after: Option<StateId>,
        max_bytes: usize,
    ) -> Result<Vec<StateRow>, StoreError> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_iterate_upper_bound(slot_end_key(slot));
        let mut iter = self.db.raw_iterator_cf_opt(self.family(STATE)?, options);
        let start = after.unwrap_or_else(|| StateId::first_in_slot(slot));
        iter.seek(start.to_bytes());

        let mut rows = Vec::new();
        let mut bytes = 0;
        while let Some((key, row)) = iter.item() {
            let id = parse_state_id(key).ok_or_else(bad_key_length)?;
            if after != Some(id) {
                bytes += key.len() + row.len();
                if bytes > max_bytes && !rows.is_empty() {
                    break;
                }
                rows.push((id, row.to_vec()));
            }
            iter.next();
        }
        iter.status().map_err(from_rocksdb(StoreOp::Read))?;
        Ok(rows)
    }

    // Slots

    /// Reads all per-slot meta values whose names start with `prefix`.
    pub(super) fn slot_values(&self, prefix: &str) -> Result<Vec<(Slot, Vec<u8>)>, StoreError> {
        let mut values = Vec::new();
        let mut iter = self.db.raw_iterator_cf(self.family(META)?);
        iter.seek(prefix);
        while let Some((name, stored)) = iter.item() {
            let name = String::from_utf8_lossy(name);
            if !name.starts_with(prefix) {
                break;
            }
            let slot = meta::parse_slot_name(prefix, &name);
            let entry = slot.zip(meta::verify_checksum(&name, stored));
            values.push(entry.ok_or_else(|| meta_unreadable(&name))?);
            iter.next();
        }
        iter.status()
            .map_err(|error| from_meta_read(prefix, error))?;
        Ok(values)
    }

    /// Writes per-slot meta values under `prefix`, without syncing.
    pub(super) fn write_slot_values(
        &self,
        prefix: &str,
        values: &[(Slot, Vec<u8>)],
    ) -> Result<(), StoreError> {
        let mut batch = WriteBatch::default();
        for (slot, value) in values {
            self.batch_meta(&mut batch, &meta::slot_name(prefix, *slot), value)?;
        }
        self.write(batch, StoreOp::PutMeta)
    }

    /// Installs slots, without syncing.
    ///
    /// Everything about one slot goes into one batch, which is a single WAL record and so is atomic
    /// in a crash. The range deletion precedes the new rows, so it hides only the old ones.
    pub(crate) fn write_slots(&self, slots: &[SlotWrite]) -> Result<(), StoreError> {
        let states = self.family(STATE)?;
        for installs in install_batches(slots) {
            let mut batch = WriteBatch::default();
            for install in installs {
                let name = |prefix| meta::slot_name(prefix, install.slot);
                let acceptor_state = &install.acceptor_state;
                self.batch_meta(&mut batch, &name(meta::ACCEPTOR_PREFIX), acceptor_state)?;
                self.batch_meta(&mut batch, &name(meta::MANIFEST_PREFIX), &install.manifest)?;
                let Some(rows) = &install.rows else { continue };
                delete_slot_rows(&mut batch, states, install.slot);
                for (id, row) in rows {
                    batch.put_cf(states, id.to_bytes(), row);
                }
            }
            self.write(batch, StoreOp::ReplaceSlots)?;
        }
        Ok(())
    }

    pub(super) fn drop_slots(&self, slots: &SlotSet, manifest: &[u8]) -> Result<(), StoreError> {
        let states = self.family(STATE)?;
        let mut batch = WriteBatch::default();
        for slot in slots.iter() {
            delete_slot_rows(&mut batch, states, slot);
            let name = meta::slot_name(meta::MANIFEST_PREFIX, slot);
            self.batch_meta(&mut batch, &name, manifest)?;
        }
        self.write_synced(batch, StoreOp::ReplaceSlots)
    }

    // Repair

    /// Rebuilds the `state` column family from its readable rows. A damaged SST file would
    /// otherwise be reported at every start, and would fail the compaction that reaches it.
    ///
    /// 1. Copy the readable rows, and `replacements`, to a temporary column family.
    /// 2. Set the repair flag.
    /// 3. Recreate `state` from the copy, clear the flag, and drop the copy.
    ///
    /// After a crash before step 2 the next start finds the damage again; after a later crash it
    /// repeats step 3. Either way no readable row is lost.
    pub(super) fn repair_states(
        &mut self,
        replacements: &mut ReplacementRows<'_>,
    ) -> Result<(), StoreError> {
        self.copy_readable_states(replacements)?;
        self.set_repair_flag(true)?;
        if self.finish_repair()? {
            return Ok(());
        }
        Err(StoreError::Failed {
            operation: StoreOp::Repair,
            source: "the disk cannot read what was just written; the next start denies all keys \
                     for a window"
                .into(),
        })
    }

    /// Step 1 of [`Self::repair_states`].
    pub(crate) fn copy_readable_states(
        &mut self,
        replacements: &mut ReplacementRows<'_>,
    ) -> Result<(), StoreError> {
        self.drop_family(REPAIR_COPY)?;
        self.create_family(REPAIR_COPY, options::uncompressed())?;
        self.copy_rows(STATE, REPAIR_COPY, replacements).map(drop)
    }

    /// Step 2 of [`Self::repair_states`].
    pub(crate) fn set_repair_flag(&self, value: bool) -> Result<(), StoreError> {
        let mut batch = WriteBatch::default();
        self.batch_meta(&mut batch, meta::REPAIR_FLAG, &[u8::from(value)])?;
        self.write_synced(batch, StoreOp::PutMeta)
    }

    /// Step 3 of [`Self::repair_states`]. If the repair flag is not set, it only drops a leftover
    /// copy.
    ///
    /// Returns `false` if the copy was damaged too. The watermark is then cleared, so that every
    /// later start assumes that counts were lost, until a new watermark is written.
    pub(super) fn finish_repair(&mut self) -> Result<bool, StoreError> {
        let mut copy_was_intact = true;
        let flag = self.meta(meta::REPAIR_FLAG)?;
        if flag.is_some_and(|flag| flag == [1]) {
            self.drop_family(STATE)?;
            self.create_family(STATE, options::states(Arc::clone(&self.slot_clocks)))?;
            let outcome = self.copy_rows(REPAIR_COPY, STATE, &mut |_| Vec::new())?;
            copy_was_intact = outcome == ScanOutcome::Complete;
            if !copy_was_intact {
                tracing::error!("the repaired copy of the rows is damaged too; check the disk");
                self.update_watermark(|file| file.clear())?;
            }
            self.set_repair_flag(false)?;
        }
        self.drop_family(REPAIR_COPY)?;
        Ok(copy_was_intact)
    }

    pub(super) fn repair_journal(&mut self) -> Result<(), StoreError> {
        // After a crash between these steps, the next start creates the missing column family.
        self.drop_family(JOURNAL)?;
        self.create_family(JOURNAL, options::journal())
    }

    /// Copies the readable rows of `from`, and then `replacements`, to `to`. The writes bypass the
    /// WAL and are flushed to SST files before this returns.
    fn copy_rows(
        &self,
        from: &str,
        to: &str,
        replacements: &mut ReplacementRows<'_>,
    ) -> Result<ScanOutcome<StateId>, StoreError> {
        let from = self.family(from)?;
        let to = self.family(to)?;
        let mut without_wal = WriteOptions::default();
        without_wal.disable_wal(true);

        let mut batch = WriteBatch::default();
        let mut write_error = None;
        let outcome = scan(&self.db, from, .., parse_state_id, &mut |id, row| {
            batch.put_cf(to, id.to_bytes(), row);
            if batch.size_in_bytes() >= REPAIR_BATCH_BYTES
                && let Err(error) = self.db.write_opt(mem::take(&mut batch), &without_wal)
            {
                write_error.get_or_insert(error);
            }
        })?;
        if let Some(error) = write_error {
            return Err(from_rocksdb(StoreOp::Repair)(error));
        }

        for (id, row) in replacements(outcome) {
            batch.put_cf(to, id.to_bytes(), row);
        }
        self.db
            .write_opt(batch, &without_wal)
            .and_then(|()| self.db.flush_cf(to))
            .map_err(from_rocksdb(StoreOp::Repair))?;
        Ok(outcome)
    }

    fn create_family(&mut self, name: &str, options: Options) -> Result<(), StoreError> {
        let result = self.db.create_cf(name, &options);
        self.family_options.push(options);
        result.map_err(from_rocksdb(StoreOp::Repair))
    }

    /// Drops a column family if it exists.
    fn drop_family(&mut self, name: &str) -> Result<(), StoreError> {
        if self.db.cf_handle(name).is_none() {
            return Ok(());
        }
        self.db.drop_cf(name).map_err(from_rocksdb(StoreOp::Repair))
    }

    // Test support

    #[cfg(test)]
    pub(crate) fn set_journal_buffer_size(&self, bytes: usize) -> Result<(), StoreError> {
        let option = [("write_buffer_size", &*bytes.to_string())];
        self.db
            .set_options_cf(self.family(JOURNAL)?, &option)
            .unwrap();
        Ok(())
    }

    /// Whether RocksDB is currently slowing down writes.
    #[cfg(test)]
    pub(crate) fn is_delaying_writes(&self) -> bool {
        let property = rocksdb::properties::ACTUAL_DELAYED_WRITE_RATE;
        self.db.property_int_value(property).unwrap() != Some(0)
    }
}

fn parse_state_id(key: &[u8]) -> Option<StateId> {
    key.try_into().ok().map(StateId::from_bytes)
}

fn parse_seq(key: &[u8]) -> Option<u64> {
    key.try_into().ok().map(u64::from_be_bytes)
}

fn delete_slot_rows(batch: &mut WriteBatch, states: &ColumnFamily, slot: Slot) {
    let start = StateId::first_in_slot(slot).to_bytes().to_vec();
    batch.delete_range_cf(states, start, slot_end_key(slot));
}

/// The exclusive upper bound of the keys of `slot`.
fn slot_end_key(slot: Slot) -> Vec<u8> {
    match Slot::new(slot.number() + 1) {
        Some(next) => StateId::first_in_slot(next).to_bytes().to_vec(),
        // One byte longer than any id, so it sorts after the highest one.
        None => vec![0xff; 17],
    }
}

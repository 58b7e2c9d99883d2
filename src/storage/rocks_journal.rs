//! What a checkpoint does with the commit records that rows have replaced.

use std::time::Duration;

use rocksdb::properties::{CUR_SIZE_ALL_MEM_TABLES, MEM_TABLE_FLUSH_PENDING, NUM_RUNNING_FLUSHES};
use rocksdb::{ColumnFamily, ErrorKind, FlushOptions, WriteBatch};

use super::meta;
use super::rocks::{Database, write_synced};
use super::rocks_error::of_rocks;
use super::settings::{JOURNAL, META, WRITE_BUFFER_BYTES};
use super::store::{StoreError, StoreOp};

impl Database {
    /// Drops the commit records behind `floor` up to `through`, which becomes the floor. No deletion
    /// covers what an earlier one does: RocksDB keeps for each piece of a range all that cover it, which
    /// after thousands of checkpoints without much to write would be gigabytes.
    pub(super) fn drop_journal(&self, floor: u64, through: u64) -> Result<(), StoreError> {
        let failed = |error| of_rocks(StoreOp::DropJournal, error);
        let journal = self.family(JOURNAL)?;
        let mut batch = WriteBatch::default();
        let (first, end) = (floor.saturating_add(1), through.saturating_add(1));
        batch.delete_range_cf(journal, first.to_be_bytes(), end.to_be_bytes());
        let floor = meta::wrap(meta::JOURNAL_FLOOR, &through.to_le_bytes());
        batch.put_cf(self.family(META)?, meta::JOURNAL_FLOOR, floor);
        // Synced, and with it the rows that replace the records: deleting the files cannot be
        // undone by a power loss.
        write_synced(&self.db, batch, StoreOp::DropJournal)?;
        let (first, last) = (0_u64.to_be_bytes(), through.to_be_bytes());
        let deleted = self.db.delete_file_in_range_cf(journal, first, last);
        deleted.map_err(failed)?;
        self.free_dropped(journal)
    }

    /// Has the memory of commit records that were just dropped given back, if it is much, and their part of
    /// the log, which the new floor in `meta` would hold. The few that are left go to a file for that.
    ///
    /// Nobody waits for it. If buffers are being written already, RocksDB forgets that the last one was asked
    /// for too, and who waits for that waits for eleven more to be full (its issue 12094).
    fn free_dropped(&self, journal: &ColumnFamily) -> Result<(), StoreError> {
        let failed = |error| of_rocks(StoreOp::DropJournal, error);
        let held = self
            .db
            .property_int_value_cf(journal, CUR_SIZE_ALL_MEM_TABLES);
        if held.map_err(failed)?.unwrap_or(0) < WRITE_BUFFER_BYTES as u64 {
            return Ok(());
        }
        let mut options = FlushOptions::default();
        options.set_wait(false);
        for family in [journal, self.family(META)?] {
            match self.db.flush_cf_opt(family, &options) {
                // Files are far behind; the next checkpoint asks again.
                Err(error) if error.kind() == ErrorKind::TryAgain => {}
                asked => asked.map_err(failed)?,
            }
        }
        Ok(())
    }

    /// Lets go to files what is on its way there, for a second at most: the next start would read the log of
    /// it again.
    pub(super) fn finish_files(&self) -> Result<(), StoreError> {
        let families = [self.family(JOURNAL)?, self.family(META)?];
        let is_any = |number: Result<Option<u64>, rocksdb::Error>| matches!(number, Ok(Some(1..)));
        for _ in 0..100 {
            let waits = |family| {
                self.db
                    .property_int_value_cf(family, MEM_TABLE_FLUSH_PENDING)
            };
            let waits = families.iter().any(|family| is_any(waits(family)));
            if !waits && !is_any(self.db.property_int_value(NUM_RUNNING_FLUSHES)) {
                break;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }
}

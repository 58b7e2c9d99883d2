//! Writes rows for checkpoints, evictions and slot transfers, one writer at a time.
//!
//! A checkpoint reads rows from the table and writes them a moment later. If the slot were replaced
//! or dropped in between, its old rows would reappear. So every writer holds the [`RowLock`]: a
//! checkpoint from reading a chunk until it is written, and an installation from writing the store
//! until the table matches it.

use parking_lot::Mutex;

use super::checkpoint::{CHUNK_ROWS, CheckpointSource, CheckpointStats, POSITIONS_KEY};
use super::fail_stop::{FailStop, StorageFailed};
use super::store::{StateRow, Store, StoreError};

/// Serializes the writers of rows.
#[derive(Debug, Default)]
pub(crate) struct RowLock(Mutex<()>);

/// A [checkpoint](super::checkpoint) in progress. It can be abandoned at any point, because it
/// truncates the journal last.
#[derive(Debug)]
pub(crate) struct Checkpoint<C> {
    positions: Vec<u8>,
    cursor: C,
    stats: CheckpointStats,
}

impl<C: Default> Checkpoint<C> {
    /// Commit `committed` must have been appended before this call.
    pub(crate) fn begin(source: &impl CheckpointSource<Cursor = C>, committed: u64) -> Self {
        Self {
            // Read before the rows, so that the rows are at least as recent as the positions.
            positions: source.positions(committed),
            cursor: C::default(),
            stats: CheckpointStats {
                rows: 0,
                through: committed,
            },
        }
    }

    /// Writes about `max_rows` more rows. If none are left, truncates the journal and returns
    /// `true`. Blocks.
    pub(crate) fn advance(
        &mut self,
        writer: &RowWriter<'_>,
        source: &impl CheckpointSource<Cursor = C>,
        max_rows: u64,
    ) -> Result<bool, StorageFailed> {
        writer.fail_stop.check()?;
        let pause_at = self.stats.rows.saturating_add(max_rows);
        let mut has_more = true;
        while has_more {
            if self.stats.rows >= pause_at {
                return Ok(false);
            }
            self.stats.rows += writer.save(source, |rows| {
                has_more = source.next_unsaved(&mut self.cursor, rows);
            })?;
        }

        let CheckpointStats { rows, through } = self.stats;
        writer.write(|store| {
            if through > store.journal_floor()? {
                store.put_meta(POSITIONS_KEY, &self.positions)?;
            }
            store.drop_journal(through)
        })?;
        tracing::debug!(rows, through, "checkpoint written");
        Ok(true)
    }
}

/// Writes rows to a store under the [`RowLock`].
///
/// All methods block. When one fails, either the fail-stop latch has tripped or the store is
/// closed. An `update_table` callback is not called in that case.
#[derive(Debug)]
pub struct RowWriter<'a> {
    pub(crate) store: &'a dyn Store,
    pub(crate) lock: &'a RowLock,
    pub(crate) fail_stop: &'a FailStop,
}

impl RowWriter<'_> {
    /// Runs a whole [`Checkpoint`]. Commit `committed` must have been appended before this call.
    pub(crate) fn checkpoint(
        &self,
        source: &impl CheckpointSource,
        committed: u64,
    ) -> Result<CheckpointStats, StorageFailed> {
        let mut checkpoint = Checkpoint::begin(source, committed);
        checkpoint.advance(self, source, u64::MAX)?;
        Ok(checkpoint.stats)
    }

    /// Writes every state that has changed since it was last saved. Returns the number of rows.
    pub(crate) fn save_all(&self, source: &impl CheckpointSource) -> Result<u64, StorageFailed> {
        let mut cursor = Default::default();
        let mut has_more = true;
        let mut saved = 0;
        while has_more {
            saved += self.save(source, |rows| {
                has_more = source.next_unsaved(&mut cursor, rows);
            })?;
        }
        Ok(saved)
    }

    /// Writes the rows that `collect` reads from `source`. Returns the number of rows.
    pub(crate) fn save(
        &self,
        source: &impl CheckpointSource,
        collect: impl FnOnce(&mut Vec<StateRow>),
    ) -> Result<u64, StorageFailed> {
        let mut rows = Vec::with_capacity(CHUNK_ROWS);
        let _guard = self.lock.0.lock();
        collect(&mut rows);
        if rows.is_empty() {
            return Ok(0);
        }
        self.write(|store| store.put_states(&rows))?;
        source.mark_saved(&rows);
        Ok(rows.len() as u64)
    }

    /// Runs `work` while no rows are being written.
    pub(crate) fn exclusively<T>(&self, work: impl FnOnce() -> T) -> T {
        let _guard = self.lock.0.lock();
        work()
    }

    /// Updates the store and then the table under one acquisition of the lock, so that a
    /// checkpoint cannot read any rows between the two steps.
    pub fn write_then(
        &self,
        write: impl FnOnce(&dyn Store) -> Result<(), StoreError>,
        update_table: impl FnOnce(),
    ) -> Result<(), StorageFailed> {
        let _guard = self.lock.0.lock();
        self.write(write)?;
        update_table();
        Ok(())
    }

    fn write(
        &self,
        write: impl FnOnce(&dyn Store) -> Result<(), StoreError>,
    ) -> Result<(), StorageFailed> {
        self.fail_stop.check()?;
        write(self.store).map_err(|error| self.fail_stop.write_failed(error))
    }
}

//! Checkpoints: the changed states go to rows, then the journal behind them is dropped.
//!
//! The number of the last finished commit is noted *before* the first state is read. Each change
//! up to it is in some state row written here or by an earlier checkpoint, so the records up to it
//! are not needed any more. A row may hold more than that commit (over-counting is safe); the
//! records above it are replayed on top of it.
//!
//! What the records say of how far each slot is would go with them: that is stored first.
//!
//! Commits go on meanwhile: nothing here takes their turn, and rows go in small batches.

use super::fail_stop::StorageFailed;
use super::row_writer::RowWriter;
use super::store::StateRow;

/// Rows that a source should hand out at once: about 40 KB, written in under a millisecond.
pub(crate) const CHUNK_ROWS: usize = 256;

/// Name of the meta value that says how far all slots were at the last checkpoint.
pub(crate) const POSITIONS_KEY: &str = "positions";

/// The table: which states have changed since the last checkpoint.
pub(crate) trait CheckpointSource {
    /// Where a checkpoint goes on; begins at its default.
    type Cursor: Default;

    /// Appends at most [`CHUNK_ROWS`] states that changed since the last checkpoint to `rows`,
    /// going on from `cursor`, and counts them as handed out; false at the end.
    fn next_unsaved(&self, cursor: &mut Self::Cursor, rows: &mut Vec<StateRow>) -> bool;

    /// How far all slots are, when the commits up to `committed` are appended: no farther than what
    /// is written. Opaque bytes.
    fn positions(&self, committed: u64) -> Vec<u8>;

    /// Tells that these rows are written: from here on their states may be evicted.
    fn mark_saved(&self, rows: &[StateRow]);
}

/// What a checkpoint did.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct CheckpointStats {
    /// State rows written.
    pub(crate) rows: u64,
    /// The journal was dropped up to this commit.
    pub(crate) through: u64,
}

impl RowWriter<'_> {
    /// Carries out one checkpoint; blocks, so it runs on a thread of its own. `committed_before` is
    /// the number of a commit that had been appended before this call.
    ///
    /// # Errors
    /// [`StorageFailed`]; the fence or the store is then closed, since the source counts rows as saved that are not.
    pub(crate) fn checkpoint(
        &self,
        source: &impl CheckpointSource,
        committed_before: u64,
    ) -> Result<CheckpointStats, StorageFailed> {
        self.fail_stop.check()?;
        // Taken before the rows, so that they hold at least as much.
        let positions = source.positions(committed_before);
        let rows = self.save_all(source)?;
        self.write(|store| {
            if committed_before > store.journal_floor()? {
                store.put_meta(POSITIONS_KEY, &positions)?;
            }
            store.drop_journal(committed_before)
        })?;
        Ok(CheckpointStats {
            rows,
            through: committed_before,
        })
    }

    /// Writes the rows of all states that changed since they were last written; returns how many.
    ///
    /// # Errors
    /// As [`RowWriter::save`].
    pub(crate) fn save_all(&self, source: &impl CheckpointSource) -> Result<u64, StorageFailed> {
        let (mut cursor, mut more, mut saved) = (Default::default(), true, 0u64);
        while more {
            let rows = self.save(source, |rows| {
                more = source.next_unsaved(&mut cursor, rows);
            })?;
            saved = saved.saturating_add(rows);
        }
        Ok(saved)
    }

    /// Writes the rows of states that `take_out` takes out of the source; returns how many.
    ///
    /// # Errors
    /// [`StorageFailed`]; the fence or the store is then closed, since the source counts rows as saved that are not.
    pub(crate) fn save(
        &self,
        source: &impl CheckpointSource,
        take_out: impl FnOnce(&mut Vec<StateRow>),
    ) -> Result<u64, StorageFailed> {
        let mut rows = Vec::with_capacity(CHUNK_ROWS);
        let _turn = self.take_turn();
        take_out(&mut rows);
        if rows.is_empty() {
            return Ok(0);
        }
        self.write(|store| store.put_states(&rows))?;
        source.mark_saved(&rows);
        Ok(rows.len() as u64)
    }
}

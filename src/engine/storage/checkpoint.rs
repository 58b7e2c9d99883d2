//! Checkpoints: write the changed states as rows, then truncate the journal.
//!
//! The last finished commit is noted *before* the first state is read. Every change up to that
//! commit is then in a row written by this checkpoint or an earlier one, so the records up to it
//! can be dropped. A row may also contain later changes. That is harmless, because the later
//! records hold absolute counts and are replayed on top of it.
//!
//! The records also hold each slot's replication position, so the positions are saved before the
//! journal is truncated.
//!
//! Commits continue during a checkpoint. [`super::row_writer::Checkpoint`] runs one.

use super::store::StateRow;

/// Rows per write: about 40 KB, which takes under a millisecond and so barely delays commits.
pub(crate) const CHUNK_ROWS: usize = 256;

/// The meta value that holds every slot's position as of the last checkpoint.
pub(crate) const POSITIONS_KEY: &str = "positions";

/// Supplies the states that have changed since the last checkpoint. Implemented on top of the
/// table.
pub(crate) trait CheckpointSource {
    /// The progress of one checkpoint. The default value is the beginning.
    type Cursor: Default;

    /// Appends up to [`CHUNK_ROWS`] changed states to `rows`, marks them as being saved, and
    /// advances `cursor`. Returns `false` when there are no more.
    fn next_unsaved(&self, cursor: &mut Self::Cursor, rows: &mut Vec<StateRow>) -> bool;

    /// Encodes the position of every slot, given that commits up to `committed` are appended. No
    /// position may be ahead of what has been written.
    fn positions(&self, committed: u64) -> Vec<u8>;

    /// Reports that `rows` are written, so their states may now be evicted.
    fn mark_saved(&self, rows: &[StateRow]);
}

/// The result of one checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct CheckpointStats {
    /// The number of rows written.
    pub(crate) rows: u64,
    /// The journal was truncated up to and including this commit.
    pub(crate) through: u64,
}

//! Joins the table and the storage: what the committer and the checkpoint see of it.

use std::sync::Arc;

use super::clock;
use crate::algorithm::SlotClock;
use crate::cluster::replication::replicator::Replicator;
use crate::storage::checkpoint::CheckpointSource;
use crate::storage::committer::CommitSource;
use crate::storage::store::StateRow;
use crate::table::{CheckpointCursor, Table, TakenCommit, positions};

/// The table as the storage sees it.
#[derive(Debug, Clone)]
pub(crate) struct WalSource {
    pub(crate) table: Arc<Table>,
    pub(crate) clock: SlotClock,
    pub(crate) replication: Arc<Replicator>,
}

impl CommitSource for WalSource {
    fn take_commit(&self, record: &mut Vec<u8>) -> TakenCommit {
        let from = record.len();
        let taken = self
            .table
            .take_commit(self.clock.read(clock::mono_now()), record);
        // O2: it may leave before it is written here, since no reign goes on after a start (O5).
        let packed = record.get(from..).unwrap_or_default();
        self.replication.on_commit(taken.seq, packed, taken.empty);
        taken
    }

    fn reserve_seq(&self) -> u64 {
        self.table.allocate_commit_seq()
    }
}

impl CheckpointSource for WalSource {
    type Cursor = CheckpointCursor;

    fn next_unsaved(&self, cursor: &mut CheckpointCursor, rows: &mut Vec<StateRow>) -> bool {
        self.table.collect_unsaved(cursor, rows)
    }

    fn positions(&self, committed: u64) -> Vec<u8> {
        positions::encode(&self.table.durable_positions(committed))
    }

    fn mark_saved(&self, rows: &[StateRow]) {
        self.table.mark_saved(rows);
    }
}

//! Adapts the table to the storage layer, which pulls commits and checkpoint rows from it.

use std::sync::Arc;

use ratelimit_algorithm::SlotClock;

use crate::clock;
use crate::state::quorum::CommitQuorum;
use crate::storage::checkpoint::CheckpointSource;
use crate::storage::committer::CommitSource;
use crate::storage::store::{StateRow, StoreError, StoreOp};
use crate::table::codec::positions;
use crate::table::persistence::checkpoint;
use crate::table::{CheckpointCursor, Table, TakenCommit};

/// Supplies commit records and checkpoint rows, and passes each commit on to replication.
#[derive(Debug)]
pub struct WalSource {
    table: Arc<Table>,
    clock: SlotClock,
    quorum: Arc<dyn CommitQuorum>,
}

impl WalSource {
    pub(crate) fn new(table: Arc<Table>, clock: SlotClock, quorum: Arc<dyn CommitQuorum>) -> Self {
        Self {
            table,
            clock,
            quorum,
        }
    }

    pub(crate) const fn table(&self) -> &Arc<Table> {
        &self.table
    }

    pub(crate) const fn clock(&self) -> SlotClock {
        self.clock
    }
}

impl CommitSource for WalSource {
    fn take_commit(&self, record: &mut Vec<u8>) -> Result<TakenCommit, StoreError> {
        let start = record.len();
        let now = self.clock.read(clock::mono_now());
        let taken = self.table.commits().take(now, record);
        // While there is demand, the replicas are asked to sync what they are sent.
        let _demand = taken
            .needs_sync
            .then(|| self.quorum.sync_demand().register());
        // Replicas may get the commit before it is written locally (O2). That is safe because a
        // restarted owner never continues its old epoch (O5).
        self.quorum
            .on_commit(taken.seq, &record[start..], taken.empty)
            .map_err(|error| {
                tracing::error!(seq = taken.seq, %error, "cannot split a commit for replication");
                StoreError::Abandoned {
                    operation: StoreOp::Append,
                }
            })?;
        Ok(taken)
    }

    fn assist_commit(&self) {
        self.table.commits().assist();
    }

    fn reserve_seq(&self) -> u64 {
        self.table.commits().allocate_seq()
    }
}

impl CheckpointSource for WalSource {
    type Cursor = CheckpointCursor;

    fn next_unsaved(&self, cursor: &mut CheckpointCursor, rows: &mut Vec<StateRow>) -> bool {
        cursor.collect_next(&self.table, rows)
    }

    fn positions(&self, committed: u64) -> Vec<u8> {
        positions::encode(&self.table.slots().durable_positions(committed))
    }

    fn mark_saved(&self, rows: &[StateRow]) {
        checkpoint::mark_saved(&self.table, rows);
    }
}

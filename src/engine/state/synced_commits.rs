//! Tells the table which commits are synced, on this node and on a quorum.

use std::sync::{Arc, Weak};

use ratelimit_algorithm::margin::SyncStatus;
use ratelimit_core::policy::Durability;
use ratelimit_core::types::Slot;

use super::quorum::CommitQuorum;
use super::state_store::StateStore;
use crate::response::{CommitBarrier, CommitStatus};
use crate::table::SyncedCommits;

/// Asks the committer and the replicas' acknowledgements. Neither of them ever waits for a stripe.
#[derive(Debug)]
pub(crate) struct SyncedOnQuorum {
    /// A strong reference would be a cycle, because the store owns the table, and the table owns this.
    states: Weak<StateStore>,
    quorum: Arc<dyn CommitQuorum>,
}

impl SyncedOnQuorum {
    pub(crate) fn new(states: &Arc<StateStore>, quorum: &Arc<dyn CommitQuorum>) -> Self {
        Self {
            states: Arc::downgrade(states),
            quorum: Arc::clone(quorum),
        }
    }
}

impl SyncedCommits for SyncedOnQuorum {
    fn status(&self, slot: Slot, commit: u64) -> SyncStatus {
        let states = self.states.upgrade();
        let is_synced_here = states.is_some_and(|it| it.committer().synced() >= commit);
        if !is_synced_here {
            return SyncStatus::Pending;
        }

        let barrier = CommitBarrier {
            durability: Durability::Fsync,
            ..CommitBarrier::confirmation(commit, slot)
        };
        match self.quorum.status(barrier) {
            CommitStatus::Durable => SyncStatus::Synced,
            CommitStatus::Pending => SyncStatus::Pending,
            CommitStatus::InDoubt | CommitStatus::StorageFailed => SyncStatus::InDoubt,
        }
    }
}

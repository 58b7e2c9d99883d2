//! The engine's view of replication: which other nodes must have a commit before it is
//! acknowledged.

use std::any::Any;
use std::fmt::Debug;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::BoxFuture;
use ratelimit_core::protocol::error::LASTING_OUTAGE_RETRY_MS;
use ratelimit_core::protocol::provisional::NeededCommit;
use ratelimit_core::types::{NodeId, Slot};

use crate::response::{CommitBarrier, CommitStatus, OUTAGE_RETRY_MS};
use crate::table::codec::CodecError;

/// Ships commits to the other replicas and tracks when a quorum has them.
pub trait CommitQuorum: Any + Debug + Send + Sync {
    /// Called with every commit, in sequence order, before it is written to the local WAL. Must not
    /// block.
    ///
    /// # Errors
    /// If `record` is malformed, which takes a bug in the encoder. No replica gets the commit, so
    /// the caller must stop the node: the acknowledgement of a later commit would count for this
    /// one too.
    fn on_commit(&self, seq: u64, record: &[u8], empty: bool) -> Result<(), CodecError>;

    /// Whether any slot has, or recently had, another replica. Otherwise there is nothing to wait
    /// for.
    fn is_active(&self) -> bool;

    /// Whether [`CommitQuorum::lacks_quorum`] may be true for some slot. Checked once per batch.
    fn any_slot_without_quorum(&self) -> bool;

    /// Whether `slot` has been without a quorum for longer than the grace period. Nothing may be
    /// granted in such a slot.
    fn lacks_quorum(&self, slot: Slot) -> bool;

    /// Whether this node has had slots without a quorum for longer than a failover takes.
    fn is_outage_lasting(&self) -> bool {
        false
    }

    /// The retry hint for a request whose slot [lacks a quorum](Self::lacks_quorum).
    fn retry_ms(&self) -> u64 {
        if self.is_outage_lasting() {
            LASTING_OUTAGE_RETRY_MS
        } else {
            OUTAGE_RETRY_MS
        }
    }

    /// Whether `barrier` cannot reach a quorum without a replica whose syncs have stalled.
    fn is_stalled(&self, _barrier: CommitBarrier) -> bool {
        false
    }

    /// The tasks that wait for an fsync. While there are any, replicas must sync each commit.
    fn sync_demand(&self) -> &SyncDemand;

    /// Resolves when none of `barriers` is pending, and returns whether all are on a quorum. Their
    /// commits must have been passed to [`CommitQuorum::on_commit`]. Cancel safe.
    fn wait_replicated<'a>(&'a self, barriers: &'a [CommitBarrier]) -> BoxFuture<'a, bool>;

    /// The status of `barrier`, assuming that its commit is durable on this node.
    fn status(&self, barrier: CommitBarrier) -> CommitStatus;

    /// See [`GrantTracker::commits_needed_from`](crate::GrantTracker::commits_needed_from). It assumes that the
    /// commits are durable on this node.
    fn commits_needed_from(
        &self,
        _replica: NodeId,
        _barriers: &[CommitBarrier],
    ) -> Option<Vec<NeededCommit>> {
        None
    }
}

/// Counts the tasks that are waiting for an fsync.
#[derive(Debug, Default)]
pub struct SyncDemand(AtomicUsize);

impl SyncDemand {
    /// Counts the caller until the guard is dropped.
    pub fn register(&self) -> SyncDemandGuard<'_> {
        self.0.fetch_add(1, Ordering::AcqRel);
        SyncDemandGuard(&self.0)
    }

    pub fn any(&self) -> bool {
        self.0.load(Ordering::Acquire) > 0
    }
}

/// Returned by [`SyncDemand::register`].
#[derive(Debug)]
pub struct SyncDemandGuard<'a>(&'a AtomicUsize);

impl Drop for SyncDemandGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// The quorum of the embedded limiter, which is its own only replica.
#[derive(Debug, Default)]
pub(crate) struct NoReplicas(SyncDemand);

impl CommitQuorum for NoReplicas {
    fn on_commit(&self, _seq: u64, _record: &[u8], _empty: bool) -> Result<(), CodecError> {
        Ok(())
    }

    fn is_active(&self) -> bool {
        false
    }

    fn any_slot_without_quorum(&self) -> bool {
        false
    }

    fn lacks_quorum(&self, _slot: Slot) -> bool {
        false
    }

    fn sync_demand(&self) -> &SyncDemand {
        &self.0
    }

    fn wait_replicated<'a>(&'a self, _barriers: &'a [CommitBarrier]) -> BoxFuture<'a, bool> {
        Box::pin(std::future::ready(true))
    }

    fn status(&self, _barrier: CommitBarrier) -> CommitStatus {
        CommitStatus::Durable
    }
}

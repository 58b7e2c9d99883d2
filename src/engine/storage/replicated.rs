//! The queue of records replicated from other nodes that wait to be appended to the local journal.
//!
//! A record's changes are applied to the table *before* the record is queued. So everything up to
//! the last published commit is in the table, and a checkpoint may truncate the journal up to
//! there. In the opposite order, a checkpoint could drop a record whose changes it had not seen.
//!
//! The queue needs no bound of its own: each producer either waits for its record before it queues
//! the next, or limits how many it has outstanding.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use ratelimit_core::types::NodeId;

/// Queued records are merged into one journal record up to this size.
const MAX_RUN_BYTES: usize = 1 << 20;

/// Changes that another node committed and this node has applied as a replica.
pub(crate) trait ReplicatedRecord: Send {
    /// The node that committed the changes. Consecutive records of one owner are merged.
    fn owner(&self) -> NodeId;

    /// The applied slot groups, concatenated.
    fn groups(&self) -> &[u8];

    /// Appends to `record` a commit record with sequence number `seq` that contains the groups of
    /// `self` followed by those of `merged`.
    fn encode(&self, seq: u64, merged: &[QueuedRecord], record: &mut Vec<u8>);

    /// Called once the record is appended, before any waiting task is released.
    fn on_appended(&self);
}

/// A record in the queue, and the cell that receives its sequence number.
pub(crate) type QueuedRecord = (Box<dyn ReplicatedRecord>, AssignedSeq);

/// The sequence number of a queued record; zero until it is appended.
#[derive(Debug, Clone, Default)]
pub(crate) struct AssignedSeq(Arc<AtomicU64>);

impl AssignedSeq {
    pub(super) fn get(&self) -> Option<u64> {
        let seq = self.0.load(Ordering::Acquire);
        (seq > 0).then_some(seq)
    }

    pub(super) fn set(&self, seq: u64) {
        self.0.store(seq, Ordering::Release);
    }
}

/// Records in the order in which they must be appended.
#[derive(Default)]
pub(super) struct ReplicatedQueue(Mutex<Vec<QueuedRecord>>);

impl ReplicatedQueue {
    pub(super) fn push(&self, record: Box<dyn ReplicatedRecord>) -> AssignedSeq {
        let assigned = AssignedSeq::default();
        self.0.lock().push((record, assigned.clone()));
        assigned
    }

    pub(super) fn take(&self) -> Vec<QueuedRecord> {
        std::mem::take(&mut *self.0.lock())
    }
}

impl fmt::Debug for ReplicatedQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let len = self.0.lock().len();
        f.debug_tuple("ReplicatedQueue").field(&len).finish()
    }
}

/// Splits `queued` into non-empty runs that each become one journal record. A run has a single
/// owner, and exceeds [`MAX_RUN_BYTES`] only if it is a single record.
pub(super) fn mergeable_runs(queued: &[QueuedRecord]) -> impl Iterator<Item = &[QueuedRecord]> {
    let mut run_bytes = 0;
    queued.chunk_by(move |(previous, _), (next, _)| {
        run_bytes += previous.groups().len();
        let merges =
            previous.owner() == next.owner() && run_bytes + next.groups().len() <= MAX_RUN_BYTES;
        if !merges {
            run_bytes = 0;
        }
        merges
    })
}

//! The node's [`QuorumTracker`] behind a lock, with lock-free copies of what the request path
//! reads.
//!
//! Until some slot has a second replica or a learner, a commit costs one atomic store and one load.
//! After that, the lock is held while a commit's frames are queued, so that they leave in commit
//! order. Waiters are always woken outside the lock.

mod shipper;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::shipper::LogShipper;
use super::outbox::Outboxes;
use super::tracker::{AckRejectionCounts, QuorumTracker, ReplicaLag, ReplicaReport};
use crate::engine::{CommitBarrier, CommitOutcome, CommitQuorum, SyncWaiters};
use crate::storage::waiter::SequenceWaiter;
use crate::table::codec::CodecError;
use crate::types::{
    AtomicSlotSet, DurabilityLevel, Epoch, MonoTime, NodeId, Position, Slot, SlotArray, SlotConfig,
    SlotSet,
};

/// Ships the engine's commits to replicas, and releases responses once a quorum has them.
///
/// Methods that share a name with one of [`QuorumTracker`] call that method under the lock.
pub(crate) struct Replicator {
    state: Mutex<ReplicatorState>,
    outboxes: Outboxes,
    /// The tracker's two watermarks.
    appended: SequenceWaiter,
    synced: SequenceWaiter,
    /// The sequence number of the last commit, maintained even while inactive.
    last_seq: AtomicU64,
    /// Whether commits are reported to the tracker. Never reset.
    is_active: AtomicBool,
    /// Slots with other replicas or learners. Shared with the table, which journals every change to
    /// them whatever the policy's durability.
    replicated_slots: Arc<AtomicSlotSet>,
    without_quorum: AtomicSlotSet,
    any_without_quorum: AtomicBool,
    /// Per slot, the last commit that may be in doubt, or 0.
    in_doubt_through: SlotArray<AtomicU64>,
    any_in_doubt: AtomicBool,
    sync_waiters: SyncWaiters,
    /// Notified after every change to `state`.
    changed: Notify,
}

#[derive(Debug)]
struct ReplicatorState {
    tracker: QuorumTracker,
    shipper: LogShipper,
}

impl Replicator {
    pub(crate) fn new(local_node: NodeId, replicated_slots: &Arc<AtomicSlotSet>) -> Self {
        Self {
            state: Mutex::new(ReplicatorState {
                tracker: QuorumTracker::new(local_node),
                shipper: LogShipper::default(),
            }),
            outboxes: Outboxes::default(),
            appended: SequenceWaiter::new(0),
            synced: SequenceWaiter::new(0),
            last_seq: AtomicU64::new(0),
            is_active: AtomicBool::new(false),
            replicated_slots: Arc::clone(replicated_slots),
            without_quorum: AtomicSlotSet::default(),
            any_without_quorum: AtomicBool::new(false),
            in_doubt_through: SlotArray::default(),
            any_in_doubt: AtomicBool::new(false),
            sync_waiters: SyncWaiters::default(),
            changed: Notify::new(),
        }
    }

    // Called by the controller.

    /// Must be called before the table serves the slot.
    pub(crate) fn start_serving(&self, slot: Slot, chosen: &SlotConfig, in_sync: &[NodeId]) {
        let is_replicated = chosen.replicas.as_slice().len() > 1;
        self.update(|tracker, _| {
            if is_replicated {
                self.activate(tracker);
            }
            tracker.start_serving(slot, chosen, in_sync);
            self.replicated_slots.set(slot, is_replicated);
        });
    }

    /// Must be called after the table has frozen the slots.
    pub(crate) fn stop_serving(&self, slots: &SlotSet) {
        self.update(|tracker, _| tracker.stop_serving(slots));
    }

    /// Resolves when the commits made so far in `slots` are on a quorum or in doubt. They must be
    /// synced there if any caller is waiting for a sync. Other slots do not delay it. Cancel safe.
    pub(crate) async fn wait_slots_replicated(&self, slots: &SlotSet) {
        loop {
            // Created before the check, so that no notification is missed.
            let changed = self.changed.notified();
            let level = if self.sync_waiters.any() {
                DurabilityLevel::Synced
            } else {
                DurabilityLevel::Appended
            };
            if !self.state.lock().tracker.has_outstanding(slots, level) {
                return;
            }
            changed.await;
        }
    }

    // Called by the streams.

    pub(super) const fn outboxes(&self) -> &Outboxes {
        &self.outboxes
    }

    pub(super) fn on_connected(&self, peer: NodeId, stream_id: u64) {
        self.update(|tracker, _| tracker.on_connected(peer, stream_id));
    }

    pub(super) fn on_disconnected(&self, peer: NodeId, stream_id: u64) {
        self.update(|tracker, _| tracker.on_disconnected(peer, stream_id));
    }

    /// The caller must read the slots' positions for the snapshot after this call, not before.
    pub(super) fn add_learner(&self, peer: NodeId, stream_id: u64, slots: &SlotSet) {
        self.update(|tracker, _| {
            self.activate(tracker);
            for slot in slots.iter() {
                self.replicated_slots.set(slot, true);
            }
            tracker.add_learner(peer, stream_id, slots);
        });
    }

    pub(super) fn on_applied(
        &self,
        peer: NodeId,
        stream_id: u64,
        through: u64,
        rejected: &SlotSet,
    ) -> bool {
        self.update(|tracker, _| tracker.on_applied(peer, stream_id, through, rejected))
    }

    pub(super) fn on_synced(&self, peer: NodeId, stream_id: u64, through: u64) -> bool {
        self.update(|tracker, _| tracker.on_synced(peer, stream_id, through))
    }

    pub(super) fn on_in_sync(&self, peer: NodeId, stream_id: u64, slots: &[(Slot, Position)]) {
        self.update(|tracker, _| tracker.on_in_sync(peer, stream_id, slots));
    }

    pub(super) fn on_out_of_sync(&self, peer: NodeId, stream_id: u64, slots: &SlotSet) {
        self.update(|tracker, _| tracker.on_out_of_sync(peer, stream_id, slots));
    }

    pub(super) fn on_stale_epoch(&self, peer: NodeId, stream_id: u64, slots: &[(Slot, Epoch)]) {
        self.update(|tracker, _| tracker.on_stale_epoch(peer, stream_id, slots));
    }

    /// Also sends the sync requests that are due. Must be called at least every 100 ms.
    pub(super) fn tick(&self, now: MonoTime) {
        if !self.is_active() {
            return;
        }
        let has_waiters = self.sync_waiters.any();
        self.update(|tracker, shipper| {
            tracker.tick(now);
            shipper.request_syncs(has_waiters, tracker, &self.outboxes);
        });
    }

    pub(super) fn subscribed_slots(&self, peer: NodeId, stream_id: u64) -> Vec<(Slot, Epoch)> {
        self.state.lock().tracker.subscribed_slots(peer, stream_id)
    }

    pub(super) fn take_reports(&self) -> Vec<ReplicaReport> {
        self.state.lock().tracker.take_reports()
    }

    pub(super) fn synced_elsewhere(&self) -> u64 {
        self.state.lock().tracker.synced_elsewhere()
    }

    // Status.

    pub(crate) fn replica_lags(&self) -> Vec<ReplicaLag> {
        self.state.lock().tracker.replica_lags().collect()
    }

    pub(crate) fn in_sync_slots(&self) -> Vec<(NodeId, SlotSet)> {
        self.state.lock().tracker.in_sync_slots()
    }

    pub(crate) fn rejections(&self) -> AckRejectionCounts {
        self.state.lock().tracker.rejections()
    }

    pub(crate) fn is_partitioned(&self) -> bool {
        self.is_active() && self.state.lock().tracker.is_partitioned()
    }

    /// The number of slots whose grace period has expired.
    pub(crate) fn slots_without_quorum(&self) -> u64 {
        self.without_quorum.len()
    }

    /// Starts reporting commits to the tracker. Earlier commits cannot hold anything back, because
    /// no slot had another replica then.
    fn activate(&self, tracker: &mut QuorumTracker) {
        if !self.is_active.swap(true, Ordering::SeqCst) {
            tracker.on_empty_commit(self.last_seq.load(Ordering::SeqCst));
        }
    }

    /// Runs `update` under the lock, publishes the results, and wakes the waiters that they
    /// release.
    fn update<R>(&self, update: impl FnOnce(&mut QuorumTracker, &mut LogShipper) -> R) -> R {
        let mut state = self.state.lock();
        let ReplicatorState { tracker, shipper } = &mut *state;
        let result = update(tracker, shipper);
        // A commit must be visible as in doubt before a watermark passes it.
        self.publish_changed_slots(tracker);
        let watermarks = tracker.replicated();
        drop(state);
        self.appended.advance(watermarks.appended);
        self.synced.advance(watermarks.synced);
        self.changed.notify_waiters();
        result
    }

    fn publish_changed_slots(&self, tracker: &mut QuorumTracker) {
        let Some(changed) = tracker.take_changed_slots() else {
            return;
        };
        for slot in changed.iter() {
            let through = tracker.in_doubt_through(slot);
            if through > 0 {
                self.any_in_doubt.store(true, Ordering::Release);
            }
            self.in_doubt_through[slot].store(through, Ordering::Release);
            self.without_quorum.set(slot, !tracker.has_quorum(slot));
        }
        let any_without_quorum = !tracker.slots_without_quorum().is_empty();
        self.any_without_quorum
            .store(any_without_quorum, Ordering::Release);
    }
}

impl CommitQuorum for Replicator {
    fn on_commit(&self, seq: u64, record: &[u8], empty: bool) -> Result<(), CodecError> {
        // `activate` accesses the same two atomics in the opposite order, so at least one side sees
        // the other's write.
        self.last_seq.store(seq, Ordering::SeqCst);
        if !self.is_active.load(Ordering::SeqCst) {
            return Ok(());
        }
        let has_waiters = self.sync_waiters.any();
        self.update(|tracker, shipper| {
            if empty {
                tracker.on_empty_commit(seq);
            } else {
                shipper.ship(seq, record, tracker, &self.outboxes)?;
            }
            if has_waiters {
                shipper.request_syncs(true, tracker, &self.outboxes);
            }
            Ok(())
        })
    }

    fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    fn any_slot_without_quorum(&self) -> bool {
        self.any_without_quorum.load(Ordering::Acquire)
    }

    fn lacks_quorum(&self, slot: Slot) -> bool {
        self.any_slot_without_quorum() && self.without_quorum.contains(slot)
    }

    fn sync_waiters(&self) -> &SyncWaiters {
        &self.sync_waiters
    }

    fn wait_replicated(&self, barrier: CommitBarrier) -> BoxFuture<'_, CommitOutcome> {
        Box::pin(async move {
            if !self.is_active() {
                return CommitOutcome::Durable;
            }
            let watermark = match barrier.durability.level() {
                DurabilityLevel::Appended => &self.appended,
                DurabilityLevel::Synced => {
                    if self.synced.current() < barrier.commit {
                        self.update(|tracker, shipper| {
                            shipper.request_syncs(true, tracker, &self.outboxes);
                        });
                    }
                    &self.synced
                }
            };
            watermark
                .wait(barrier.commit)
                .await
                .expect("the watermarks are never closed");
            if self.any_in_doubt.load(Ordering::Acquire) {
                CommitOutcome::PartlyInDoubt
            } else {
                CommitOutcome::Durable
            }
        })
    }

    fn is_in_doubt(&self, barrier: CommitBarrier) -> bool {
        let (slot, seq, level) = (barrier.slot, barrier.commit, barrier.durability.level());
        seq <= self.in_doubt_through[slot].load(Ordering::Acquire)
            && self.state.lock().tracker.is_in_doubt(slot, seq, level)
    }
}

impl fmt::Debug for Replicator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replicator")
            .field("appended", &self.appended)
            .field("synced", &self.synced)
            .finish_non_exhaustive()
    }
}

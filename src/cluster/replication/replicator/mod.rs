//! The node's [`QuorumTracker`] behind a lock, with lock-free copies of what the request path
//! reads.
//!
//! While no slot has a second replica or a learner, a commit costs one atomic store and one load.
//! Otherwise the lock is held while a commit's frames are queued, so that they leave in commit
//! order. Waiters are always woken outside the lock, and only by the replicas of their own slots.

mod shipper;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;

use futures_util::future::{BoxFuture, FutureExt};
use parking_lot::{Mutex, MutexGuard};
use ratelimit_core::protocol::provisional::NeededCommit;
use ratelimit_core::protocol::replicas::ReplicaLink;
use ratelimit_core::protocol::replication::ReplicaFrame;
use ratelimit_core::types::{
    AtomicSlotSet, DurabilityLevel, Epoch, MonoTime, NodeId, Position, Slot, SlotConfig, SlotSet,
};
use ratelimit_engine::storage::sequence_watch::SequenceWatch;
use ratelimit_engine::table::codec::CodecError;
use ratelimit_engine::{CommitBarrier, CommitQuorum, CommitStatus, SyncDemand};
use smallvec::SmallVec;
use tokio::sync::Notify;

use self::shipper::LogShipper;
use super::backlog::{CommitRange, MissedCommits};
use super::send_queue::SendQueues;
use super::tracker::{AckRejectionCounts, PeerIndex, QuorumTracker, ReplicaReport};

/// Ships the engine's commits to replicas, and releases responses once a quorum has them.
///
/// Methods that share a name with one of [`QuorumTracker`] call that method under the lock.
pub struct Replicator {
    state: Mutex<ReplicatorState>,
    send_queues: SendQueues,
    /// The sequence number of the last commit, maintained even while inactive.
    last_seq: AtomicU64,
    /// Whether commits are reported to the tracker. Changes only under the lock.
    is_active: AtomicBool,
    /// Slots with other replicas or learners. Shared with the table, which journals every change to
    /// them whatever the policy's durability.
    ///
    /// A slot stays in this set until its epoch ends, even if its learner leaves. The learner may
    /// return and catch up from the backlog, which has only journaled changes.
    replicated_slots: Arc<AtomicSlotSet>,
    without_quorum: AtomicSlotSet,
    any_without_quorum: AtomicBool,
    sync_demand: SyncDemand,
    /// Notified when a slot's voters or quorum state change, or it stops being served.
    changed: Notify,
}

#[derive(Debug)]
struct ReplicatorState {
    tracker: QuorumTracker,
    shipper: LogShipper,
    /// By [`PeerIndex`].
    acks: Vec<Arc<PeerAcks>>,
}

impl ReplicatorState {
    fn acks(&mut self, peer: PeerIndex) -> Arc<PeerAcks> {
        if peer >= self.acks.len() {
            self.acks.resize_with(peer + 1, || {
                Arc::new(PeerAcks {
                    appended: SequenceWatch::new(0),
                    synced: SequenceWatch::new(0),
                })
            });
        }
        Arc::clone(&self.acks[peer])
    }
}

/// Wakes the tasks that wait for one peer. They then ask the tracker, which alone decides.
#[derive(Debug)]
struct PeerAcks {
    appended: SequenceWatch,
    synced: SequenceWatch,
}

/// A slot's commit that has yet to reach a quorum at `level`.
#[derive(Debug, Clone, Copy)]
struct PendingCommit {
    slot: Slot,
    seq: u64,
    level: DurabilityLevel,
}

impl Replicator {
    pub(crate) fn new(local_node: NodeId, replicated_slots: &Arc<AtomicSlotSet>) -> Self {
        Self {
            state: Mutex::new(ReplicatorState {
                tracker: QuorumTracker::new(local_node),
                shipper: LogShipper::new(local_node),
                acks: Vec::new(),
            }),
            send_queues: SendQueues::default(),
            last_seq: AtomicU64::new(0),
            is_active: AtomicBool::new(false),
            replicated_slots: Arc::clone(replicated_slots),
            without_quorum: AtomicSlotSet::default(),
            any_without_quorum: AtomicBool::new(false),
            sync_demand: SyncDemand::default(),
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

    /// Resolves when the commits made so far in `slots` are on a quorum, except in slots that have
    /// too few replicas in sync. If any caller is waiting for a sync, the quorum must have synced
    /// the commits too. Other slots do not delay it. Cancel safe.
    pub(crate) async fn wait_slots_replicated(&self, slots: &SlotSet) {
        self.wait_while(|tracker| {
            let level = if self.sync_demand.any() {
                DurabilityLevel::Synced
            } else {
                DurabilityLevel::Appended
            };
            slots.iter().find_map(|slot| {
                let seq = tracker.outstanding(slot, level)?;
                Some(PendingCommit { slot, seq, level })
            })
        })
        .await;
    }

    /// Returns the commits that follow the `held` positions, for each slot for which the backlog has
    /// them all and they take at most `max_slot_bytes`.
    ///
    /// They end with the last commit that was shipped. A follower that has subscribed before this
    /// call therefore gets every later one on its stream.
    pub(crate) fn missed_commits(
        &self,
        held: &[(Slot, Position)],
        max_slot_bytes: usize,
    ) -> BTreeMap<Slot, MissedCommits> {
        let state = self.state.lock();
        let mut ranges = BTreeMap::new();
        for &(slot, held) in held {
            if let Some(through) = state.tracker.position(slot) {
                ranges.insert(slot, CommitRange { held, through });
            }
        }
        let backlog = state.shipper.backlog().clone();
        drop(state);

        backlog.read(&ranges, max_slot_bytes)
    }

    // Called by the streams.

    pub(super) const fn send_queues(&self) -> &SendQueues {
        &self.send_queues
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

    /// Passes a replica's frame to the tracker. The error describes a protocol violation.
    pub(super) fn on_frame(
        &self,
        peer: NodeId,
        stream_id: u64,
        frame: &ReplicaFrame,
    ) -> Result<(), &'static str> {
        match frame {
            ReplicaFrame::Applied { through, rejected } => {
                let is_valid = self.acknowledge(peer, stream_id, |tracker| {
                    tracker.on_applied(peer, stream_id, *through, rejected)
                });
                if !is_valid {
                    return Err("acknowledged a commit that was not sent");
                }
            }
            ReplicaFrame::Synced { through } => {
                let is_valid = self.acknowledge(peer, stream_id, |tracker| {
                    tracker.on_synced(peer, stream_id, *through)
                });
                if !is_valid {
                    return Err("reported a sync of an unacknowledged commit");
                }
            }
            ReplicaFrame::InSync { slots } => {
                self.update(|tracker, _| tracker.on_in_sync(peer, stream_id, slots));
            }
            ReplicaFrame::OutOfSync { slots } => {
                self.update(|tracker, _| tracker.on_out_of_sync(peer, stream_id, slots));
            }
            ReplicaFrame::StaleEpoch { slots } => {
                self.update(|tracker, _| tracker.on_stale_epoch(peer, stream_id, slots));
            }
        }
        Ok(())
    }

    /// Also sends the sync requests that are due. Must be called at least every 100 ms.
    pub(super) fn tick(&self, now: MonoTime) {
        if !self.is_active() {
            return;
        }
        let has_demand = self.sync_demand.any();
        self.update(|tracker, shipper| {
            tracker.tick(now);
            shipper.request_syncs(has_demand, tracker, &self.send_queues);
            if tracker.is_idle() {
                self.is_active.store(false, Ordering::SeqCst);
                shipper.clear_backlog();
            }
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

    pub(crate) fn replica_lags(&self) -> Vec<ReplicaLink> {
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
            tracker.resume(self.last_seq.load(Ordering::SeqCst));
        }
    }

    /// Runs `update` under the lock, and publishes the changes to slots that it has made.
    fn update<R>(&self, update: impl FnOnce(&mut QuorumTracker, &mut LogShipper) -> R) -> R {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let result = update(&mut state.tracker, &mut state.shipper);
        self.publish_changes(guard);
        result
    }

    /// Like [`Self::update`], for an acknowledgement from `node`. Wakes the tasks that wait for it.
    fn acknowledge(
        &self,
        node: NodeId,
        stream_id: u64,
        update: impl FnOnce(&mut QuorumTracker) -> bool,
    ) -> bool {
        let mut state = self.state.lock();
        let is_valid = update(&mut state.tracker);
        let acknowledged = state
            .tracker
            .acknowledged(node, stream_id)
            .map(|(peer, marks)| (state.acks(peer), marks));
        self.publish_changes(state);
        if let Some((acks, marks)) = acknowledged {
            acks.appended.advance(marks.appended);
            acks.synced.advance(marks.synced);
        }
        is_valid
    }

    fn publish_changes(&self, mut state: MutexGuard<'_, ReplicatorState>) {
        if state.tracker.take_changed() {
            let without_quorum = state.tracker.slots_without_quorum();
            self.without_quorum.store(without_quorum);
            self.any_without_quorum
                .store(!without_quorum.is_empty(), Ordering::Release);
            drop(state);
            self.changed.notify_waiters();
        }
    }

    /// Waits for as long as `pending` finds a slot's commit that has yet to reach a quorum at some
    /// level. It is called again whenever that may have changed. Cancel safe.
    async fn wait_while(&self, mut pending: impl FnMut(&QuorumTracker) -> Option<PendingCommit>) {
        loop {
            // Created before the check, so that no notification is missed.
            let changed = self.changed.notified();
            let (awaited, level) = {
                let mut state = self.state.lock();
                let Some(PendingCommit { slot, seq, level }) = pending(&state.tracker) else {
                    return;
                };
                let peers: SmallVec<_, 2> = state.tracker.awaited_acks(slot, seq, level).collect();
                let peers = peers.into_iter();
                let awaited: SmallVec<_, 2> =
                    peers.map(|(peer, seq)| (state.acks(peer), seq)).collect();
                (awaited, level)
            };

            // Wait outside the lock, for the first of those acknowledgements or a change of the
            // slot.
            let mut waits = SmallVec::<_, 2>::new();
            for (acks, seq) in &awaited {
                waits.push(match level {
                    DurabilityLevel::Appended => acks.appended.wait(*seq),
                    DurabilityLevel::Synced => acks.synced.wait(*seq),
                });
            }
            let any_ack = poll_fn(|cx| {
                let is_ready = waits.iter_mut().any(|wait| wait.poll_unpin(cx).is_ready());
                if is_ready {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            });
            tokio::select! {
                biased;
                () = any_ack => {}
                () = changed => {}
            }
        }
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
        let has_demand = self.sync_demand.any();
        self.update(|tracker, shipper| {
            if empty {
                tracker.on_empty_commit(seq);
            } else {
                shipper.ship(seq, record, tracker, &self.send_queues)?;
            }
            if has_demand {
                shipper.request_syncs(true, tracker, &self.send_queues);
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

    fn is_outage_lasting(&self) -> bool {
        self.state.lock().tracker.is_outage_lasting()
    }

    fn is_stalled(&self, barrier: CommitBarrier) -> bool {
        barrier.level() == DurabilityLevel::Synced
            && self.state.lock().tracker.has_stalled_syncs(barrier.slot)
    }

    fn sync_demand(&self) -> &SyncDemand {
        &self.sync_demand
    }

    fn wait_replicated<'a>(&'a self, mut barriers: &'a [CommitBarrier]) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            if !self.is_active() {
                return true;
            }
            if barriers
                .iter()
                .any(|barrier| barrier.level() == DurabilityLevel::Synced)
            {
                self.update(|tracker, shipper| {
                    shipper.request_syncs(true, tracker, &self.send_queues);
                });
            }

            // `barriers` shrinks as they are resolved, so that none is examined again.
            let mut all_durable = true;
            self.wait_while(|tracker| {
                while let [barrier, rest @ ..] = barriers {
                    let slot = barrier.slot;
                    let seq = barrier.commit;
                    let level = barrier.level();
                    match tracker.status(slot, seq, level) {
                        CommitStatus::Pending => return Some(PendingCommit { slot, seq, level }),
                        CommitStatus::Durable => {}
                        CommitStatus::InDoubt | CommitStatus::StorageFailed => all_durable = false,
                    }
                    barriers = rest;
                }
                None
            })
            .await;
            all_durable
        })
    }

    fn status(&self, barrier: CommitBarrier) -> CommitStatus {
        if !self.is_active() {
            return CommitStatus::Durable;
        }
        let state = self.state.lock();
        state
            .tracker
            .status(barrier.slot, barrier.commit, barrier.level())
    }

    fn commits_needed_from(
        &self,
        replica: NodeId,
        barriers: &[CommitBarrier],
    ) -> Option<Vec<NeededCommit>> {
        let tracker = &self.state.lock().tracker;
        let mut needed = Vec::with_capacity(barriers.len());
        for barrier in barriers {
            let slot = barrier.slot;
            let level = barrier.level();
            match tracker.status(slot, barrier.commit, level) {
                CommitStatus::Durable => {}
                CommitStatus::Pending => needed.push(NeededCommit {
                    slot: slot.number(),
                    position: tracker.position_needed_from(replica, slot, barrier.commit)?,
                    level,
                }),
                CommitStatus::InDoubt | CommitStatus::StorageFailed => return None,
            }
        }
        needed.dedup();
        Some(needed)
    }
}

impl fmt::Debug for Replicator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replicator")
            .field("last_seq", &self.last_seq)
            .finish_non_exhaustive()
    }
}

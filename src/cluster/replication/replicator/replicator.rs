//! The node's tracker behind its lock, and what of it is looked at without the lock.
//!
//! While no slot has more than one replica, and nobody learns one, none of this costs anything: a
//! commit is one store and one load. The lock is held while a commit's frames are put into queues, so
//! that they leave in the order of the commits, and never while anybody is woken.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::shipper::{FrameSink, LogShipper};
use crate::cluster::replication::{
    AckRejectionCounts, Queue, QuorumTracker, ReplicaLag, ReplicaReport, Waiters, Watermarks,
};
use crate::engine::{CommitBarrier, CommitOutcome, CommitQuorum, SyncWaiters};
use crate::types::atomic_slot_set::AtomicSlotSet;
use crate::types::{
    DurabilityLevel, Epoch, MonoTime, NodeId, Position, SLOT_COUNT, Slot, SlotConfig, SlotSet,
};

/// See the module.
pub(crate) struct Replicator {
    side: Mutex<Side>,
    waiters: Waiters<Mutex<Queue>>,
    /// Number of the last commit that was taken.
    number: AtomicU64,
    /// Whether the tracker is told of commits: from the first slot on that another node gets.
    active: AtomicBool,
    /// Slots that have more than one replica, as last served, or that a peer was fed since: the table
    /// has all that changes in them committed.
    shared: Arc<AtomicSlotSet>,
    /// Slots that have been without a majority for too long.
    without: AtomicSlotSet,
    some_without: AtomicBool,
    /// Of each slot the last ticket that may be lost; 0: none is.
    lost_through: Box<[AtomicU64]>,
    some_lost: AtomicBool,
    /// How many wait for a sync, here or elsewhere.
    waiting_for_sync: SyncWaiters,
    /// Told when something has changed under the lock.
    changed: Notify,
    outgoing: OnceLock<Arc<dyn FrameSink>>,
}

/// What is behind the lock.
#[derive(Debug)]
struct Side {
    tracker: QuorumTracker,
    sender: LogShipper,
}

impl Replicator {
    /// Nothing is served by `node`, and nobody is connected. `shared` is that of the [`Table`].
    ///
    /// [`Table`]: crate::table::Table
    pub(crate) fn new(node: NodeId, shared: &Arc<AtomicSlotSet>) -> Self {
        Self {
            side: Mutex::new(Side {
                tracker: QuorumTracker::new(node),
                sender: LogShipper::default(),
            }),
            waiters: Waiters::new(),
            number: AtomicU64::new(0),
            active: AtomicBool::new(false),
            shared: Arc::clone(shared),
            without: AtomicSlotSet::default(),
            some_without: AtomicBool::new(false),
            lost_through: (0..SLOT_COUNT).map(|_| AtomicU64::new(0)).collect(),
            some_lost: AtomicBool::new(false),
            waiting_for_sync: SyncWaiters::default(),
            changed: Notify::new(),
            outgoing: OnceLock::new(),
        }
    }

    /// Commits go to these links from now on; only the first call counts.
    pub(crate) fn attach(&self, outgoing: Arc<dyn FrameSink>) {
        // There is one set of links in the life of a node.
        drop(self.outgoing.set(outgoing));
    }

    /// A commit was taken and is about to be written: `record` is the packed commit record. Called in
    /// the order of the numbers.
    pub(crate) fn on_commit(&self, number: u64, record: &[u8], empty: bool) {
        // The order of these two, and of those in `activate`, lets one of both sides see the other.
        self.number.store(number, Ordering::SeqCst);
        if !self.active.load(Ordering::SeqCst) {
            return;
        }
        let somebody_waits = self.has_sync_waiters();
        self.with(|side, outgoing| {
            if empty {
                side.tracker.on_empty_commit(number);
            } else {
                let commit = (number, record);
                side.sender.commit(commit, &mut side.tracker, outgoing);
            }
            if somebody_waits {
                side.sender.ask_sync(true, &mut side.tracker, outgoing);
            }
        });
    }

    /// As [`QuorumTracker::serve`]. Call it before the table serves the slot.
    pub(crate) fn start_serving(&self, slot: Slot, chosen: &SlotConfig, in_sync: &[NodeId]) {
        let has_many = chosen.replicas.as_slice().len() > 1;
        self.with(|side, _| {
            if has_many {
                self.activate(side);
            }
            side.tracker.start_serving(slot, chosen, in_sync);
            self.shared.set(slot, has_many);
        });
    }

    /// As [`QuorumTracker::stop`]. Call it after the table has frozen the slots.
    pub(crate) fn stop_serving(&self, slots: &SlotSet) {
        self.with(|side, _| side.tracker.stop_serving(slots));
    }

    /// As [`QuorumTracker::connected`].
    pub(crate) fn on_connected(&self, peer: NodeId, link: u64) {
        self.with(|side, _| side.tracker.on_connected(peer, link));
    }

    /// As [`QuorumTracker::lost`].
    pub(crate) fn on_disconnected(&self, peer: NodeId, link: u64) {
        self.with(|side, _| side.tracker.on_disconnected(peer, link));
    }

    /// As [`QuorumTracker::feed`]. A commit that is taken after this goes to the peer; the position is to be
    /// read after one was.
    pub(crate) fn add_learner(&self, peer: NodeId, link: u64, slots: &SlotSet) {
        self.with(|side, _| {
            self.activate(side);
            // From now on all that is granted is committed, whatever its policy says.
            slots.iter().for_each(|slot| self.shared.set(slot, true));
            side.tracker.add_learner(peer, link, slots);
        });
    }

    /// As [`QuorumTracker::applied`].
    pub(crate) fn on_applied(
        &self,
        peer: NodeId,
        link: u64,
        through: u64,
        refused: &SlotSet,
    ) -> bool {
        self.with(|side, _| side.tracker.on_applied(peer, link, through, refused))
    }

    /// As [`QuorumTracker::synced`].
    pub(crate) fn on_synced(&self, peer: NodeId, link: u64, through: u64) -> bool {
        self.with(|side, _| side.tracker.on_synced(peer, link, through))
    }

    /// As [`QuorumTracker::in_sync`].
    pub(crate) fn on_in_sync(&self, peer: NodeId, link: u64, slots: &[(Slot, Position)]) {
        self.with(|side, _| side.tracker.on_in_sync(peer, link, slots));
    }

    /// As [`QuorumTracker::out_of_sync`].
    pub(crate) fn on_out_of_sync(&self, peer: NodeId, link: u64, slots: &SlotSet) {
        self.with(|side, _| side.tracker.on_out_of_sync(peer, link, slots));
    }

    /// As [`QuorumTracker::deaf`].
    pub(crate) fn on_stale_epoch(&self, peer: NodeId, link: u64, slots: &[(Slot, Epoch)]) {
        self.with(|side, _| side.tracker.on_stale_epoch(peer, link, slots));
    }

    /// Time has passed; told at least every 100 ms.
    pub(crate) fn tick(&self, now: MonoTime) {
        if !self.is_active() {
            return;
        }
        let somebody_waits = self.has_sync_waiters();
        self.with(|side, outgoing| {
            side.tracker.tick(now);
            side.sender
                .ask_sync(somebody_waits, &mut side.tracker, outgoing);
        });
    }

    /// As [`QuorumTracker::given`].
    pub(crate) fn subscribed_slots(&self, peer: NodeId, link: u64) -> Vec<(Slot, Epoch)> {
        self.side.lock().tracker.subscribed_slots(peer, link)
    }

    /// What the ownership is to be told.
    pub(crate) fn take_reports(&self) -> Vec<ReplicaReport> {
        self.side.lock().tracker.take_reports()
    }

    /// The peers that commits go to, for the status.
    pub(crate) fn replica_lags(&self) -> Vec<ReplicaLag> {
        self.side.lock().tracker.replica_lags().collect()
    }

    /// As [`QuorumTracker::followers`].
    pub(crate) fn in_sync_slots(&self) -> Vec<(NodeId, SlotSet)> {
        self.side.lock().tracker.in_sync_slots()
    }

    /// What was refused of what peers said.
    pub(crate) fn rejections(&self) -> AckRejectionCounts {
        self.side.lock().tracker.rejections()
    }

    /// Up to which commit all slots that have a majority are on one.
    pub(crate) fn replicated(&self) -> Watermarks {
        self.waiters.marks()
    }

    /// As [`QuorumTracker::synced_elsewhere`].
    pub(crate) fn synced_elsewhere(&self) -> u64 {
        self.side.lock().tracker.synced_elsewhere()
    }

    /// Whether commits are replicated at all.
    pub(crate) fn is_active(&self) -> bool {
        self.active.load(Ordering::Acquire)
    }

    /// Whether some slots have been without a majority for too long.
    pub(crate) fn any_slot_without_quorum(&self) -> bool {
        self.some_without.load(Ordering::Acquire)
    }

    /// How many slots have been without a majority for too long.
    pub(crate) fn slots_without_quorum(&self) -> u64 {
        self.without.len()
    }

    /// As [`QuorumTracker::is_cut_off`].
    pub(crate) fn is_partitioned(&self) -> bool {
        self.is_active() && self.side.lock().tracker.is_partitioned()
    }

    /// Whether the slot has a majority, or has been without one for a moment only. Without it nothing
    /// may be granted.
    pub(crate) fn has_quorum(&self, slot: Slot) -> bool {
        !self.without.contains(slot)
    }

    /// Whether anybody is counted so.
    pub(crate) fn has_sync_waiters(&self) -> bool {
        self.waiting_for_sync.any()
    }

    /// Resolves when all commits up to the wait's are on a majority, or lost; [`CommitOutcome::PartlyInDoubt`] if some
    /// may be lost, and [`Replicator::is_lost`] says which. Cancel safe.
    pub(crate) async fn wait_replicated(&self, wait: CommitBarrier) -> CommitOutcome {
        if !self.is_active() {
            return CommitOutcome::Durable;
        }
        let goal = wait.durability.level();
        if goal == DurabilityLevel::Synced && self.replicated().synced < wait.commit {
            self.with(|side, outgoing| {
                side.sender.ask_sync(true, &mut side.tracker, outgoing);
            });
        }
        self.waiters.reached(wait.commit, goal).await;
        if self.some_lost.load(Ordering::Acquire) {
            CommitOutcome::PartlyInDoubt
        } else {
            CommitOutcome::Durable
        }
    }

    /// Resolves when all commits of these slots that were taken so far are on a majority, synced if
    /// somebody waits for that, or lost. What is outstanding of other slots does not hold it up. Cancel
    /// safe.
    pub(crate) async fn wait_slots_replicated(&self, slots: &SlotSet) {
        loop {
            // Made before the look: a change after it is not missed.
            let changed = self.changed.notified();
            let goal = if self.has_sync_waiters() {
                DurabilityLevel::Synced
            } else {
                DurabilityLevel::Appended
            };
            if !self.side.lock().tracker.has_outstanding(slots, goal) {
                return;
            }
            changed.await;
        }
    }

    /// Whether what the wait is for is lost: then nobody may be told that it grants.
    pub(crate) fn is_in_doubt(&self, wait: CommitBarrier) -> bool {
        let goal = wait.durability.level();
        let through = self.lost_through.get(wait.slot.index());
        if through.is_none_or(|through| through.load(Ordering::Acquire) < wait.commit) {
            return false;
        }
        let side = self.side.lock();
        side.tracker.is_in_doubt(wait.slot, wait.commit, goal)
    }

    /// From here on the tracker is told of commits. No slot has another replica before, so that those
    /// that it was not told of hold nothing back.
    fn activate(&self, side: &mut Side) {
        if !self.active.swap(true, Ordering::SeqCst) {
            side.tracker
                .on_empty_commit(self.number.load(Ordering::SeqCst));
        }
    }

    /// Changes something under the lock, then shows it, and wakes who waited for it.
    fn with<R>(&self, change: impl FnOnce(&mut Side, Option<&dyn FrameSink>) -> R) -> R {
        let mut side = self.side.lock();
        let outgoing = self.outgoing.get().map(|outgoing| &**outgoing);
        let changed = change(&mut side, outgoing);
        // What is lost shows before the watermark passes it.
        self.show(&mut side.tracker);
        let marks = side.tracker.replicated();
        drop(side);
        self.waiters.publish(marks, &mut Vec::new());
        self.changed.notify_waiters();
        changed
    }

    fn show(&self, tracker: &mut QuorumTracker) {
        let Some(touched) = tracker.take_changed_slots() else {
            return;
        };
        for slot in touched.iter() {
            let through = tracker.in_doubt_through(slot);
            if through > 0 {
                self.some_lost.store(true, Ordering::Release);
            }
            if let Some(place) = self.lost_through.get(slot.index()) {
                place.store(through, Ordering::Release);
            }
            self.without.set(slot, !tracker.has_quorum(slot));
        }
        let some_without = !tracker.slots_without_quorum().is_empty();
        self.some_without.store(some_without, Ordering::Release);
    }
}

impl CommitQuorum for Replicator {
    fn on_commit(&self, seq: u64, record: &[u8], empty: bool) {
        Self::on_commit(self, seq, record, empty);
    }

    fn is_active(&self) -> bool {
        Self::is_active(self)
    }

    fn any_slot_without_quorum(&self) -> bool {
        Self::any_slot_without_quorum(self)
    }

    fn lacks_quorum(&self, slot: Slot) -> bool {
        Self::any_slot_without_quorum(self) && !self.has_quorum(slot)
    }

    fn sync_waiters(&self) -> &SyncWaiters {
        &self.waiting_for_sync
    }

    fn wait_replicated(&self, barrier: CommitBarrier) -> BoxFuture<'_, CommitOutcome> {
        Box::pin(Self::wait_replicated(self, barrier))
    }

    fn is_in_doubt(&self, barrier: CommitBarrier) -> bool {
        Self::is_in_doubt(self, barrier)
    }
}

impl fmt::Debug for Replicator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replication")
            .field("waiters", &self.waiters)
            .finish_non_exhaustive()
    }
}

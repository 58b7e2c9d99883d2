//! The owner's side of replication: which commits go to which peer, and which of a slot's commits
//! are on a quorum. Sans-IO.
//!
//! **Invariant (O3).** [`QuorumTracker::status`] reports a slot's commit as durable only if it is
//! on a quorum in the epoch in which it was made. That depends on the slot's own replicas alone.
//!
//! The caller must report commits in sequence order, call [`QuorumTracker::start_serving`] before
//! the table serves a slot, and call [`QuorumTracker::stop_serving`] after the table has frozen it.
//! Every commit of an epoch is then reported while the tracker serves the slot in that epoch.
//!
//! Messages from replicas are validated first. Invalid ones are counted and change nothing.

mod fanout;
mod progress;
mod report;

use std::collections::BTreeSet;
use std::time::Duration;

use ratelimit_core::protocol::replicas::ReplicaLink;
use ratelimit_core::telemetry::Lateness;
use ratelimit_core::types::{
    DurabilityLevel, Epoch, MAX_REPLICAS, MonoTime, NodeId, Position, Slot, SlotArray, SlotConfig,
    SlotSet,
};
use ratelimit_engine::CommitStatus;
use smallvec::SmallVec;

pub(crate) use self::fanout::CommitFanout;
use self::progress::PeerTable;
pub(crate) use self::progress::{PeerIndex, SyncRequest};
use self::report::PendingReports;
pub(crate) use self::report::{AckRejection, AckRejectionCounts, ReplicaReport};
use super::watermarks::Watermarks;

/// How long a slot may lack a quorum before its outstanding commits are declared in doubt. A
/// replica that only has to adopt a new epoch, or to reconnect, is back sooner.
const GRACE_PERIOD: Duration = Duration::from_millis(500);

/// An outage that has lasted for this many ticks, which is three seconds or more, is no mere failover.
const LASTING_OUTAGE_TICKS: u32 = 60;
const _: () = assert!(
    GRACE_PERIOD.as_millis() < LASTING_OUTAGE_TICKS as u128 * Lateness::INTERVAL.as_millis(),
    "G15: callers wait for a replica that only has to reconnect"
);

/// A replica or learner of a served slot.
#[derive(Debug, Clone, Copy)]
struct TrackedFollower {
    peer: PeerIndex,
    /// `false` for a learner, whose acknowledgements do not count.
    is_voter: bool,
    /// Whether the slot's commits are being sent to the peer. A voter's are while it is connected.
    is_subscribed: bool,
    /// The index of the slot's last commit that the peer's current stream did not deliver. `None`
    /// until the next commit, if the slot's index was unknown when the peer was subscribed.
    streamed_after: Option<u64>,
    in_sync: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QuorumState {
    /// Enough replicas are in sync, or the owner is a quorum by itself.
    Healthy,
    /// Too few replicas are in sync. Commits wait for up to [`GRACE_PERIOD`].
    Grace {
        /// Set by the first tick in this state.
        since: Option<MonoTime>,
    },
    /// The grace period has expired. The slot's outstanding commits are in doubt until a quorum is
    /// back.
    NoQuorum,
}

#[derive(Debug)]
struct ServedSlot {
    epoch: Epoch,
    /// The index of the slot's last commit within the epoch. Unknown for an unreplicated slot until
    /// the tracker sees one of its commits.
    index: Option<u64>,
    /// How many replicas besides the owner make a quorum.
    acks_needed: usize,
    /// Inline for three replicas, because every commit scans this.
    followers: SmallVec<TrackedFollower, 2>,
    /// The sequence number of the last commit that touched the slot.
    last_commit: u64,
    /// What was on a quorum when a replica last fell out of sync.
    confirmed: Watermarks,
    state: QuorumState,
}

impl ServedSlot {
    /// Records that commit `seq` has advanced the slot to `index`.
    fn record_commit(&mut self, slot: Slot, seq: u64, index: u64) {
        // A replica takes a position that it already has for a duplicate, and acknowledges it.
        assert!(
            self.index < Some(index),
            "O2: a position is never used twice, but slot {slot} went from {:?} to {index}",
            self.index
        );
        self.index = Some(index);
        self.last_commit = seq;
    }

    /// The replicas whose acknowledgements count.
    fn voters(&self) -> impl Iterator<Item = PeerIndex> {
        let in_sync = self
            .followers
            .iter()
            .filter(|follower| follower.is_voter && follower.in_sync);
        in_sync.map(|follower| follower.peer)
    }

    /// The last commit that `count` voters have at `level`, or 0 if there are fewer voters.
    fn acknowledged_by(&self, count: usize, level: DurabilityLevel, peers: &PeerTable) -> u64 {
        let mut marks = [0; MAX_REPLICAS];
        for (mark, peer) in marks.iter_mut().zip(self.voters()) {
            *mark = peers[peer].watermarks().get(level);
        }

        // The `count`-th highest mark. With voters at 9 and 5, one has commit 9, and two have 5.
        marks.sort_unstable();
        marks[MAX_REPLICAS - count]
    }

    /// The commits up to which the slot's changes are on a quorum; `u64::MAX` if all are.
    fn replicated(&self, peers: &PeerTable) -> Watermarks {
        if self.acks_needed == 0 {
            return Watermarks::MAX;
        }
        let acknowledged = Watermarks {
            appended: self.acknowledged_by(self.acks_needed, DurabilityLevel::Appended, peers),
            synced: self.acknowledged_by(self.acks_needed, DurabilityLevel::Synced, peers),
        };
        acknowledged.max(self.confirmed).bound_for(self.last_commit)
    }

    fn follower(&self, peer: PeerIndex) -> Option<&TrackedFollower> {
        self.followers.iter().find(|follower| follower.peer == peer)
    }

    fn follower_mut(&mut self, peer: PeerIndex) -> Option<&mut TrackedFollower> {
        self.followers
            .iter_mut()
            .find(|follower| follower.peer == peer)
    }

    /// Whether the slot has had no quorum since at least the last tick.
    const fn lacks_quorum(&self) -> bool {
        match self.state {
            QuorumState::Healthy => false,
            QuorumState::Grace { since } => since.is_some(),
            QuorumState::NoQuorum => true,
        }
    }
}

/// Tracks, for all slots that this node serves, which commits a quorum has acknowledged.
#[derive(Debug)]
pub(crate) struct QuorumTracker {
    local_node: NodeId,
    /// The highest sequence number reported so far.
    last_seq: u64,
    slots: SlotArray<Option<ServedSlot>>,
    /// The occupied entries of `slots`.
    served: SlotSet,
    peers: PeerTable,
    /// Slots in [`QuorumState::Grace`].
    in_grace: SlotSet,
    /// Slots in [`QuorumState::NoQuorum`].
    without_quorum: SlotSet,
    /// For how long `without_quorum` has not been empty.
    outage_ticks: u32,
    /// Per slot, the commits up to which everything counts as in doubt, because an epoch ended
    /// before all of its commits were on a quorum. Kept for the lifetime of the process, because a
    /// paused process may examine a response long after it was decided.
    in_doubt: SlotArray<Watermarks>,
    /// Whether some slot's voters or [`QuorumState`] have changed since this was last taken.
    has_changed: bool,
    reports: PendingReports,
    rejections: AckRejectionCounts,
}

impl QuorumTracker {
    pub(crate) fn new(local_node: NodeId) -> Self {
        Self {
            local_node,
            last_seq: 0,
            slots: SlotArray::default(),
            served: SlotSet::EMPTY,
            peers: PeerTable::default(),
            in_grace: SlotSet::EMPTY,
            without_quorum: SlotSet::EMPTY,
            outage_ticks: 0,
            in_doubt: SlotArray::default(),
            has_changed: false,
            reports: PendingReports::default(),
            rejections: AckRejectionCounts::default(),
        }
    }

    // Slots and peers.

    /// Starts tracking a slot under a newly chosen configuration. All commits reported so far
    /// belong to earlier epochs. The replicas in `in_sync` have adopted the new epoch and are
    /// following it.
    pub(crate) fn start_serving(&mut self, slot: Slot, chosen: &SlotConfig, in_sync: &[NodeId]) {
        assert_eq!(
            chosen.owner, self.local_node,
            "O1: only its owner serves slot {slot}"
        );
        self.remove_slot(slot);
        // Commits of earlier epochs that were in doubt remain in doubt. End that range at the last
        // commit so far, so that it excludes those of the new epoch.
        let earlier_epochs = Watermarks::both(self.last_seq);
        self.in_doubt[slot] = self.in_doubt[slot].min(earlier_epochs);

        let mut followers = SmallVec::new();
        for &node in chosen.replicas.as_slice() {
            if node != self.local_node {
                let peer = self.peers.get_or_insert(node);
                let is_connected = self.peers[peer].stream_id().is_some();
                followers.push(TrackedFollower {
                    peer,
                    is_voter: true,
                    is_subscribed: is_connected,
                    streamed_after: Some(0),
                    in_sync: is_connected && in_sync.contains(&node),
                });
            }
        }

        let acks_needed = chosen.replicas.quorum() - 1;
        self.slots[slot] = Some(ServedSlot {
            epoch: chosen.epoch,
            index: (acks_needed > 0).then_some(0),
            acks_needed,
            followers: followers.clone(),
            last_commit: 0,
            confirmed: earlier_epochs,
            state: QuorumState::Healthy,
        });
        self.served.insert(slot);

        // A replica may have reported the new epoch before this node learned that it was chosen.
        for follower in followers {
            let early = self.peers[follower.peer].take_early_report(slot);
            let reported_early = early
                .is_some_and(|position| self.mark_in_sync(follower.peer, slot, position).is_ok());
            if follower.in_sync || reported_early {
                self.reports.in_sync(self.peers[follower.peer].node(), slot);
            }
        }
        self.recompute_quorum(slot);
    }

    /// Stops tracking slots that were frozen or dropped. Their outstanding commits are in doubt.
    pub(crate) fn stop_serving(&mut self, slots: &SlotSet) {
        for slot in slots.iter() {
            self.remove_slot(slot);
        }
    }

    /// Starts sending `node` the commits of every slot of which it is a replica. Nothing that it
    /// acknowledged on an earlier stream counts any longer (R6).
    pub(crate) fn on_connected(&mut self, node: NodeId, stream_id: u64) {
        if !self.peers.contains(node) {
            // Inserted one by one: `collect` would sort thousands of entries to find a few peers.
            let mut in_use = BTreeSet::new();
            for (_, served) in self.served_slots() {
                in_use.extend(served.followers.iter().map(|follower| follower.peer));
            }
            self.peers.recycle(node, &in_use);
        }
        let peer = self.peers.get_or_insert(node);
        if let Some(old_stream) = self.peers[peer].stream_id() {
            self.on_disconnected(node, old_stream);
        }
        self.peers[peer].reset(Some(stream_id));

        for slot in self.served.iter() {
            let served = self.slots[slot].as_mut().expect("slot is served");
            let index = served.index;
            if let Some(follower) = served.follower_mut(peer) {
                follower.is_subscribed = true;
                follower.streamed_after = index;
            }
        }
    }

    /// Takes `node` out of sync for all slots, and forgets it as a learner.
    pub(crate) fn on_disconnected(&mut self, node: NodeId, stream_id: u64) {
        let Ok(peer) = self.peers.on_stream(node, stream_id) else {
            return;
        };
        for slot in self.served.clone().iter() {
            let served = self.slots[slot].as_mut().expect("slot is served");
            let Some(follower) = served.follower_mut(peer) else {
                continue;
            };
            follower.is_subscribed = false;
            // This needs the peer's acknowledgements, so it must precede the reset below.
            self.mark_out_of_sync(peer, slot);
            let served = self.slots[slot].as_mut().expect("slot is served");
            served
                .followers
                .retain(|follower| follower.is_voter || follower.is_subscribed);
        }
        self.peers[peer].reset(None);
    }

    /// Sends `node` all further commits of `slots`, so that it can catch up. It becomes a learner
    /// of those slots of which it is not a replica.
    ///
    /// A learner stays subscribed until its stream or the epoch ends, even if it is no longer a
    /// target. So any peer with a stream may subscribe. If a slot admitted fewer learners, former
    /// targets could take all the places, and shut out the current one.
    pub(crate) fn add_learner(&mut self, node: NodeId, stream_id: u64, slots: &SlotSet) {
        let Some(peer) = self.current_peer(node, stream_id) else {
            return;
        };
        for slot in slots.iter() {
            let Some(served) = &mut self.slots[slot] else {
                self.rejections.record(AckRejection::NotServed);
                continue;
            };
            let index = served.index;
            match served.follower_mut(peer) {
                Some(follower) if follower.is_subscribed => {}
                Some(follower) => {
                    follower.is_subscribed = true;
                    follower.streamed_after = index;
                }
                None => served.followers.push(TrackedFollower {
                    peer,
                    is_voter: false,
                    is_subscribed: true,
                    streamed_after: index,
                    in_sync: false,
                }),
            }
        }
    }

    /// Expires grace periods. Must be called at least every 100 ms.
    pub(crate) fn tick(&mut self, now: MonoTime) {
        for slot in self.in_grace.clone().iter() {
            let served = self.slots[slot].as_mut().expect("slot is served");
            let QuorumState::Grace { since } = &mut served.state else {
                unreachable!("slot is in its grace period");
            };
            if now.since(*since.get_or_insert(now)) > GRACE_PERIOD {
                self.set_state(slot, QuorumState::NoQuorum);
            }
        }
        self.outage_ticks = if self.without_quorum.is_empty() {
            0
        } else {
            self.outage_ticks.saturating_add(1)
        };
        self.peers.tick();
    }

    // Commits.

    /// Records commit `seq`, which advances each slot in `groups` to the given position, and fills
    /// `fanout` with the groups to send to each peer (O2). Groups of slots that are not served in
    /// the group's epoch are not sent.
    pub(crate) fn on_commit(
        &mut self,
        seq: u64,
        groups: &[(Slot, Position)],
        fanout: &mut CommitFanout,
    ) {
        fanout.clear();
        let previous = self.last_seq;
        self.advance_last_seq(seq);
        for (group, &(slot, position)) in groups.iter().enumerate() {
            let served = self.slots[slot].as_mut();
            let Some(served) = served.filter(|served| served.epoch == position.epoch) else {
                // The group's epoch has ended, so it can never reach a quorum.
                self.in_doubt[slot] = self.in_doubt[slot].max(Watermarks::both(seq));
                continue;
            };

            served.record_commit(slot, seq, position.index);
            for follower in served
                .followers
                .iter_mut()
                .filter(|follower| follower.is_subscribed)
            {
                follower
                    .streamed_after
                    .get_or_insert_with(|| position.index.saturating_sub(1));
                let peer = &self.peers[follower.peer];
                if let Some(stream_id) = peer.stream_id() {
                    fanout.add(follower.peer, peer.node(), stream_id, group);
                }
            }
        }

        self.record_sent(seq, previous, fanout);
    }

    /// Records the commit on each stream that has a batch, and disconnects peers that lag too far.
    fn record_sent(&mut self, seq: u64, previous: u64, fanout: &mut CommitFanout) {
        for (index, peer) in self.peers.iter_mut().enumerate() {
            if fanout.has_batch_for(index)
                && !peer.record_sent(seq, previous)
                && let Some(stream_id) = peer.stream_id()
            {
                fanout.mark_overflowed(peer.node(), stream_id);
            }
        }
        for &(node, stream_id) in fanout.overflowed() {
            self.on_disconnected(node, stream_id);
        }
    }

    /// Records that all sequence numbers up to `seq` have been used, with nothing new to replicate.
    pub(crate) fn on_empty_commit(&mut self, seq: u64) {
        self.advance_last_seq(seq);
    }

    /// Records that the commits up to `seq` were not reported, because the tracker [was
    /// idle](Self::is_idle).
    pub(crate) fn resume(&mut self, seq: u64) {
        self.on_empty_commit(seq);
        for slot in self.served.iter() {
            self.slots[slot].as_mut().expect("slot is served").index = None;
        }
    }

    /// Records that the last commit's group for `slot` could not be sent to `node`, which must
    /// therefore catch up.
    pub(crate) fn on_group_skipped(&mut self, node: NodeId, stream_id: u64, slot: Slot) {
        let Ok(peer) = self.peers.on_stream(node, stream_id) else {
            return;
        };
        if let Some(served) = &mut self.slots[slot] {
            let index = served.index;
            if let Some(follower) = served.follower_mut(peer) {
                follower.streamed_after = index;
            }
        }
        self.mark_out_of_sync(peer, slot);
        self.reports.behind(node, stream_id, slot);
    }

    /// Appends the sync requests that are due: for every peer with unsynced commits if
    /// `has_demand`, otherwise only for peers with very many.
    pub(crate) fn collect_sync_requests(&mut self, has_demand: bool, out: &mut Vec<SyncRequest>) {
        let peers = self.peers.iter_mut();
        out.extend(peers.filter_map(|peer| peer.next_sync_request(has_demand)));
    }

    // Messages from replicas.

    /// Handles an acknowledgement (O3): the peer has appended all commits up to `through`, except
    /// for the `rejected` slots and slots for which it is not in sync.
    ///
    /// Returns `false` if the message violates the protocol. The caller must then close the stream.
    pub(crate) fn on_applied(
        &mut self,
        node: NodeId,
        stream_id: u64,
        through: u64,
        rejected: &SlotSet,
    ) -> bool {
        let Some(peer) = self.current_peer(node, stream_id) else {
            return true;
        };
        if let Err(rejection) = self.peers[peer].validate_applied(through) {
            self.rejections.record(rejection);
            return false;
        }
        // Rejections come first, so that the acknowledgement never counts for those slots.
        for slot in rejected.iter() {
            self.mark_out_of_sync(peer, slot);
        }
        self.peers[peer].record_applied(through);
        true
    }

    /// Handles the peer's confirmation that it has synced what it appended up to `through`.
    ///
    /// Returns `false` if the message violates the protocol. The caller must then close the stream.
    pub(crate) fn on_synced(&mut self, node: NodeId, stream_id: u64, through: u64) -> bool {
        let Some(peer) = self.current_peer(node, stream_id) else {
            return true;
        };
        if let Err(rejection) = self.peers[peer].record_synced(through) {
            self.rejections.record(rejection);
            return false;
        }
        true
    }

    /// Handles the peer's report that it has synced each slot up to the given position and is
    /// following it. From now on its acknowledgements count for those slots, unless it is a
    /// learner.
    pub(crate) fn on_in_sync(&mut self, node: NodeId, stream_id: u64, slots: &[(Slot, Position)]) {
        let Some(peer) = self.current_peer(node, stream_id) else {
            return;
        };
        for &(slot, position) in slots {
            match self.mark_in_sync(peer, slot, position) {
                Ok(()) => {
                    self.recompute_quorum(slot);
                    self.reports.in_sync(node, slot);
                }
                Err(AckRejection::NotServed | AckRejection::WrongEpoch)
                    if self.is_upcoming_epoch(slot, position) =>
                {
                    self.peers[peer].add_early_report(slot, position);
                }
                Err(rejection) => {
                    self.rejections.record(rejection);
                    // A learner is not subscribed if its stream reconnected during its catch-up.
                    if matches!(
                        rejection,
                        AckRejection::InvalidPosition | AckRejection::NotSubscribed
                    ) {
                        self.reports.behind(node, stream_id, slot);
                    }
                }
            }
        }
    }

    /// Handles the peer's report that it has stopped following `slots`.
    pub(crate) fn on_out_of_sync(&mut self, node: NodeId, stream_id: u64, slots: &SlotSet) {
        let Some(peer) = self.current_peer(node, stream_id) else {
            return;
        };
        for slot in slots.iter() {
            self.mark_out_of_sync(peer, slot);
        }
    }

    /// Handles the peer's report that it has promised the given ballots, and so rejects commits of
    /// lower epochs.
    pub(crate) fn on_stale_epoch(&mut self, node: NodeId, stream_id: u64, slots: &[(Slot, Epoch)]) {
        let Some(peer) = self.current_peer(node, stream_id) else {
            return;
        };
        for &(slot, promised) in slots {
            let early = self.peers[peer].early_report(slot);
            if early.is_some_and(|position| position.epoch < promised) {
                self.peers[peer].take_early_report(slot);
            }
            // Ignore a promise that our epoch has already reached, and one from a peer to which we
            // do not replicate the slot (it is the next owner).
            let blocks_replication = self.slots[slot]
                .as_ref()
                .is_some_and(|served| promised > served.epoch && served.follower(peer).is_some());
            if blocks_replication {
                self.mark_out_of_sync(peer, slot);
                self.reports.stale_epoch(node, slot, promised);
            }
        }
    }

    // Queries.

    /// The position of a served slot after the commits reported so far, if it is known.
    pub(crate) fn position(&self, slot: Slot) -> Option<Position> {
        let served = self.slots[slot].as_ref()?;
        Some(Position {
            epoch: served.epoch,
            index: served.index?,
        })
    }

    /// Whether the slot's changes in commit `seq` are on a quorum at `level`, not counting this
    /// node's own write.
    pub(crate) fn status(&self, slot: Slot, seq: u64, level: DurabilityLevel) -> CommitStatus {
        if seq <= self.in_doubt[slot].get(level) {
            return CommitStatus::InDoubt;
        }
        if seq > self.last_seq {
            return CommitStatus::Pending;
        }

        // If the slot had stopped being served with commits outstanding, they would be in doubt.
        let Some(served) = &self.slots[slot] else {
            return CommitStatus::Durable;
        };
        let is_outstanding = seq > served.replicated(&self.peers).get(level);
        if !is_outstanding {
            return CommitStatus::Durable;
        }
        match served.state {
            QuorumState::Healthy | QuorumState::Grace { .. } => CommitStatus::Pending,
            QuorumState::NoQuorum => CommitStatus::InDoubt,
        }
    }

    /// Whether some slot has been without a quorum for longer than a failover takes.
    pub(crate) const fn is_outage_lasting(&self) -> bool {
        self.outage_ticks >= LASTING_OUTAGE_TICKS
    }

    /// Whether too few of the slot's replicas still complete their syncs for a quorum.
    pub(crate) fn has_stalled_syncs(&self, slot: Slot) -> bool {
        self.slots[slot].as_ref().is_some_and(|served| {
            let is_syncing = |&peer: &PeerIndex| !self.peers[peer].has_stalled_sync();
            served.state == QuorumState::Healthy
                && served.voters().filter(is_syncing).count() < served.acks_needed
        })
    }

    /// The position that `node` has to store to put the slot's pending commit `seq` on a quorum
    /// (O3). `None` unless its acknowledgement alone would do that.
    pub(crate) fn position_needed_from(
        &self,
        node: NodeId,
        slot: Slot,
        seq: u64,
    ) -> Option<Position> {
        let served = self.slots[slot].as_ref()?;
        let is_voter = served.voters().any(|peer| self.peers[peer].node() == node);
        // Until the commit is reported, the slot's position does not include it.
        let is_reported = seq <= self.last_seq;
        if !(is_voter && is_reported && served.acks_needed == 1) {
            return None;
        }
        self.position(slot)
    }

    /// The acknowledgements that a pending commit waits for: each peer, with the commit that it has
    /// to acknowledge. The status changes only when one of them arrives, or when the slot changes
    /// (see [`Self::take_changed`]).
    pub(crate) fn awaited_acks(
        &self,
        slot: Slot,
        seq: u64,
        level: DurabilityLevel,
    ) -> impl Iterator<Item = (PeerIndex, u64)> {
        let acks = self.slots[slot].iter().flat_map(move |served| {
            let target = seq.min(served.last_commit);
            served.voters().map(move |peer| (peer, target))
        });
        acks.filter(move |&(peer, target)| self.peers[peer].watermarks().get(level) < target)
    }

    /// The commits up to which `node` has everything that was sent to it. They never decrease for
    /// one index, even across streams.
    pub(crate) fn acknowledged(
        &self,
        node: NodeId,
        stream_id: u64,
    ) -> Option<(PeerIndex, Watermarks)> {
        let peer = self.peers.on_stream(node, stream_id).ok()?;
        let marks = self.peers[peer].watermarks();
        Some((peer, marks.min(Watermarks::both(self.last_seq))))
    }

    /// The slot's last commit, if it is not on a quorum yet but enough replicas are in sync.
    pub(crate) fn outstanding(&self, slot: Slot, level: DurabilityLevel) -> Option<u64> {
        let served = self.slots[slot].as_ref()?;
        let is_outstanding = served.last_commit > served.replicated(&self.peers).get(level);
        (is_outstanding && served.state == QuorumState::Healthy).then_some(served.last_commit)
    }

    /// The last commit that is synced on a quorum that excludes this node, for all replicated slots
    /// that have a quorum. 0 if there are no such slots.
    pub(crate) fn synced_elsewhere(&self) -> u64 {
        let served = self.served_slots().map(|(_, served)| served);
        served
            .filter(|served| served.acks_needed > 0 && served.state == QuorumState::Healthy)
            .map(|served| {
                served.acknowledged_by(served.acks_needed + 1, DurabilityLevel::Synced, &self.peers)
            })
            .min()
            .unwrap_or(0)
    }

    /// The slots whose grace period has expired.
    pub(crate) const fn slots_without_quorum(&self) -> &SlotSet {
        &self.without_quorum
    }

    /// Whether no commit has to be sent anywhere, and none is pending or in doubt.
    pub(crate) fn is_idle(&self) -> bool {
        let is_unreplicated = self
            .served_slots()
            .all(|(_, served)| served.followers.is_empty());
        let is_clear = |marks: &Watermarks| *marks == Watermarks::default();
        is_unreplicated && self.in_doubt.values().all(is_clear)
    }

    /// Whether this node serves replicated slots and none of them had a quorum at the last tick.
    /// Other nodes may then have taken them over. Becomes true before the grace period expires.
    pub(crate) fn is_partitioned(&self) -> bool {
        if self.in_grace.is_empty() && self.without_quorum.is_empty() {
            return false;
        }
        self.served_slots()
            .all(|(_, served)| served.acks_needed == 0 || served.lacks_quorum())
    }

    /// Whether some slot has gained or lost a voter or its quorum, or has stopped being served,
    /// since the last call.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    pub(crate) fn take_reports(&mut self) -> Vec<ReplicaReport> {
        self.reports.take()
    }

    /// The slots whose commits are sent on this stream, with their epochs.
    pub(crate) fn subscribed_slots(&self, node: NodeId, stream_id: u64) -> Vec<(Slot, Epoch)> {
        let Ok(peer) = self.peers.on_stream(node, stream_id) else {
            return Vec::new();
        };
        self.served_slots()
            .filter(|(_, served)| {
                served
                    .follower(peer)
                    .is_some_and(|follower| follower.is_subscribed)
            })
            .map(|(slot, served)| (slot, served.epoch))
            .collect()
    }

    /// For each peer, the slots for which it is in sync.
    pub(crate) fn in_sync_slots(&self) -> Vec<(NodeId, SlotSet)> {
        let mut by_peer: Vec<_> = self
            .peers
            .iter()
            .map(|peer| (peer.node(), SlotSet::EMPTY))
            .collect();
        for (slot, served) in self.served_slots() {
            for follower in served.followers.iter().filter(|follower| follower.in_sync) {
                let (_, slots) = &mut by_peer[follower.peer];
                slots.insert(slot);
            }
        }
        by_peer
    }

    pub(crate) fn replica_lags(&self) -> impl Iterator<Item = ReplicaLink> {
        self.peers.iter().map(progress::PeerProgress::lag)
    }

    pub(crate) const fn rejections(&self) -> AckRejectionCounts {
        self.rejections
    }

    // State transitions.

    /// `seq` may equal the last one, because [`Self::resume`] can count a commit that is about to
    /// be reported.
    fn advance_last_seq(&mut self, seq: u64) {
        let last = self.last_seq;
        assert!(
            seq >= last,
            "O2: commits are reported in order, but {seq} follows {last}"
        );
        self.last_seq = seq;
    }

    fn served_slots(&self) -> impl Iterator<Item = (Slot, &ServedSlot)> {
        self.served
            .iter()
            .map(|slot| (slot, self.slots[slot].as_ref().expect("slot is served")))
    }

    /// Looks up the sender of a message. Counts the message as rejected if its stream is stale.
    fn current_peer(&mut self, node: NodeId, stream_id: u64) -> Option<PeerIndex> {
        self.peers
            .on_stream(node, stream_id)
            .inspect_err(|&rejection| self.rejections.record(rejection))
            .ok()
    }

    /// Whether `position` is the start of an epoch that this node may be about to serve. A replica
    /// can adopt an epoch, and report it, before this node learns that the epoch is chosen.
    fn is_upcoming_epoch(&self, slot: Slot, position: Position) -> bool {
        let served = self.slots[slot].as_ref();
        position.epoch.node == self.local_node
            && position.index == 0
            && served.is_none_or(|served| served.epoch < position.epoch)
    }

    /// Marks the peer as in sync if its state at `position` and its stream together leave no gap.
    /// The caller must then recompute the slot's quorum.
    fn mark_in_sync(
        &mut self,
        peer: PeerIndex,
        slot: Slot,
        position: Position,
    ) -> Result<(), AckRejection> {
        let served = self.slots[slot].as_mut().ok_or(AckRejection::NotServed)?;
        if position.epoch != served.epoch {
            return Err(AckRejection::WrongEpoch);
        }
        let is_ahead = served.index.is_some_and(|index| position.index > index);
        let follower = served
            .follower_mut(peer)
            .filter(|follower| follower.is_subscribed)
            .ok_or(AckRejection::NotSubscribed)?;

        // Suppose that the stream began after commit 10. A state at commit 8 never gets 9 and 10.
        let has_gap = follower
            .streamed_after
            .is_some_and(|after| position.index < after);
        if has_gap || is_ahead {
            return Err(AckRejection::InvalidPosition);
        }
        follower.in_sync = true;
        Ok(())
    }

    /// Stops counting the peer's acknowledgements for the slot.
    fn mark_out_of_sync(&mut self, peer: PeerIndex, slot: Slot) {
        self.peers[peer].take_early_report(slot);
        // Not an error: former replicas of a slot that has moved reject it in their next
        // acknowledgement, however late that is.
        let Some(served) = &mut self.slots[slot] else {
            return;
        };

        // Read while the peer still counts: what has reached a quorum with its help stays durable.
        let replicated = served.replicated(&self.peers);
        let Some(follower) = served.follower_mut(peer) else {
            return self.rejections.record(AckRejection::NotSubscribed);
        };
        if std::mem::take(&mut follower.in_sync) {
            served.confirmed = replicated.min(Watermarks::both(self.last_seq));
            self.reports.out_of_sync(self.peers[peer].node(), slot);
            self.recompute_quorum(slot);
        }
    }

    /// Updates a served slot's [`QuorumState`] after its set of in-sync replicas has changed.
    fn recompute_quorum(&mut self, slot: Slot) {
        let served = self.slots[slot].as_ref().expect("slot is served");
        let state = match served.state {
            _ if served.voters().count() >= served.acks_needed => QuorumState::Healthy,
            QuorumState::Healthy => QuorumState::Grace { since: None },
            state @ (QuorumState::Grace { .. } | QuorumState::NoQuorum) => state,
        };
        self.set_state(slot, state);
    }

    fn set_state(&mut self, slot: Slot, state: QuorumState) {
        self.slots[slot].as_mut().expect("slot is served").state = state;
        let in_grace = matches!(state, QuorumState::Grace { .. });
        self.in_grace.set(slot, in_grace);
        self.without_quorum
            .set(slot, state == QuorumState::NoQuorum);
        self.has_changed = true;
    }

    /// Stops tracking a slot, if it is served. If some of its commits are not on a quorum at a
    /// durability level, all of them are in doubt at that level until the slot is served again.
    fn remove_slot(&mut self, slot: Slot) {
        let Some(served) = self.slots[slot].take() else {
            return;
        };
        let replicated = served.replicated(&self.peers);
        if replicated.appended < served.last_commit {
            self.in_doubt[slot].appended = u64::MAX;
        }
        if replicated.synced < served.last_commit {
            self.in_doubt[slot].synced = u64::MAX;
        }
        self.served.remove(slot);
        self.in_grace.remove(slot);
        self.without_quorum.remove(slot);
        self.has_changed = true;
    }
}

//! Per-peer replication progress: which commits were sent on the peer's stream, and which of them
//! it has acknowledged.
//!
//! A peer that has acknowledged the last commit sent to it is up to date, including on commits that
//! had nothing for it. Otherwise it has everything before its first unacknowledged commit.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Index, IndexMut};

use ratelimit_core::protocol::replicas::ReplicaLink;
use ratelimit_core::types::{NodeId, Position, Slot};

use super::report::AckRejection;
use crate::replication::watermarks::Watermarks;

/// Index of a peer in [`PeerTable`].
pub(crate) type PeerIndex = usize;

/// Limit on the commits that were sent to a peer and are not known to be synced there: a few
/// seconds at 10,000 commits per second. A peer that exceeds it is disconnected and has to catch
/// up.
const MAX_UNSYNCED: usize = 1 << 16;

/// With this many unsynced commits, a sync is requested even if no caller is waiting for one.
const SYNC_REQUEST_THRESHOLD: usize = MAX_UNSYNCED / 2;

/// A peer that completes no requested sync for this many ticks, which is three seconds or more, has
/// a stalled disk. Ticks are counted, not time, so that this node's own pauses blame no peer.
const STALLED_SYNC_TICKS: u32 = 60;

/// A request that a peer sync its WAL up to commit `through`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SyncRequest {
    pub(crate) peer: NodeId,
    pub(crate) stream_id: u64,
    pub(crate) through: u64,
}

#[derive(Debug, Clone, Copy)]
struct SentCommit {
    seq: u64,
    /// This node's previous commit. The numbers in between went to records replicated from other
    /// owners, but a local change may wait for one of them, and is then part of this commit.
    previous: u64,
}

/// The last commit that has reached each stage on one stream.
#[derive(Debug, Clone, Copy)]
struct StreamProgress {
    sent: u64,
    applied: u64,
    synced: u64,
}

impl StreamProgress {
    const START: Self = Self {
        sent: 0,
        applied: 0,
        synced: 0,
    };

    /// The only way in which the progress changes. Acknowledgements must be validated first.
    fn advance_to(&mut self, next: Self) {
        assert!(
            next.sent >= self.sent && next.applied >= self.applied && next.synced >= self.synced,
            "O3: a stream's progress never goes back, but it went from {self:?} to {next:?}"
        );
        assert!(
            next.synced <= next.applied && next.applied <= next.sent,
            "O3: a commit is sent, applied and synced in that order, but a stream is at {next:?}"
        );
        *self = next;
    }
}

/// Progress of one peer on its current stream.
#[derive(Debug)]
pub(super) struct PeerProgress {
    node: NodeId,
    /// `None` while disconnected.
    stream_id: Option<u64>,
    /// Commits that were sent and are not synced, in order.
    unsynced: VecDeque<SentCommit>,
    /// How many of `unsynced` the peer has acknowledged.
    acked: usize,
    stream: StreamProgress,
    sync_requested: u64,
    /// For how long a requested sync has been outstanding while none has completed.
    ticks_without_sync: u32,
    /// In-sync reports that arrived for an epoch before this node began to serve it.
    early_reports: BTreeMap<Slot, Position>,
}

impl PeerProgress {
    const fn new(node: NodeId) -> Self {
        Self {
            node,
            stream_id: None,
            unsynced: VecDeque::new(),
            acked: 0,
            stream: StreamProgress::START,
            sync_requested: 0,
            ticks_without_sync: 0,
            early_reports: BTreeMap::new(),
        }
    }

    pub(super) const fn node(&self) -> NodeId {
        self.node
    }

    pub(super) const fn stream_id(&self) -> Option<u64> {
        self.stream_id
    }

    /// Forgets all progress, because a stream has opened or closed.
    pub(super) fn reset(&mut self, stream_id: Option<u64>) {
        *self = Self {
            stream_id,
            ..Self::new(self.node)
        };
    }

    /// The commits up to which the peer has everything that was sent to it.
    pub(super) fn watermarks(&self) -> Watermarks {
        let before =
            |commit: Option<&SentCommit>| commit.map_or(u64::MAX, |commit| commit.previous);
        Watermarks {
            appended: before(self.unsynced.get(self.acked)),
            synced: before(self.unsynced.front()),
        }
    }

    /// Records that commit `seq` is being sent. Returns `false` if too many commits are unsynced.
    pub(super) fn record_sent(&mut self, seq: u64, previous: u64) -> bool {
        // Record it even on overflow, or the watermarks would pass a commit that the peer never
        // gets.
        self.unsynced.push_back(SentCommit { seq, previous });
        self.stream.advance_to(StreamProgress {
            sent: seq,
            ..self.stream
        });
        self.unsynced.len() <= MAX_UNSYNCED
    }

    /// Checks an acknowledgement without recording it.
    pub(super) fn validate_applied(&self, through: u64) -> Result<(), AckRejection> {
        if through < self.stream.applied {
            return Err(AckRejection::Regressed);
        }
        let was_sent = || {
            self.unsynced
                .binary_search_by_key(&through, |commit| commit.seq)
                .is_ok()
        };
        if through == self.stream.applied || was_sent() {
            Ok(())
        } else {
            Err(AckRejection::NeverSent)
        }
    }

    /// Records an acknowledgement that passed [`PeerProgress::validate_applied`].
    pub(super) fn record_applied(&mut self, through: u64) {
        self.stream.advance_to(StreamProgress {
            applied: through,
            ..self.stream
        });
        self.acked = self.unsynced_through(through);
    }

    pub(super) fn record_synced(&mut self, through: u64) -> Result<(), AckRejection> {
        if through < self.stream.synced {
            return Err(AckRejection::Regressed);
        }
        if through > self.stream.applied {
            return Err(AckRejection::NotApplied);
        }

        let newly_synced = self.unsynced_through(through);
        self.unsynced.drain(..newly_synced);
        self.acked -= newly_synced;
        self.ticks_without_sync = 0;
        self.stream.advance_to(StreamProgress {
            synced: through,
            ..self.stream
        });
        Ok(())
    }

    const fn tick(&mut self) {
        if self.stream.synced < self.sync_requested {
            self.ticks_without_sync = self.ticks_without_sync.saturating_add(1);
        }
    }

    pub(super) const fn has_stalled_sync(&self) -> bool {
        self.ticks_without_sync >= STALLED_SYNC_TICKS
    }

    /// Returns a sync request if one is due. Each commit is requested at most once.
    pub(super) fn next_sync_request(&mut self, has_demand: bool) -> Option<SyncRequest> {
        let stream_id = self.stream_id?;
        let is_needed = has_demand || self.unsynced.len() >= SYNC_REQUEST_THRESHOLD;
        if !is_needed || self.unsynced.is_empty() || self.stream.sent <= self.sync_requested {
            return None;
        }
        self.sync_requested = self.stream.sent;
        Some(SyncRequest {
            peer: self.node,
            stream_id,
            through: self.stream.sent,
        })
    }

    pub(super) fn add_early_report(&mut self, slot: Slot, position: Position) {
        self.early_reports.insert(slot, position);
    }

    pub(super) fn early_report(&self, slot: Slot) -> Option<Position> {
        self.early_reports.get(&slot).copied()
    }

    pub(super) fn take_early_report(&mut self, slot: Slot) -> Option<Position> {
        self.early_reports.remove(&slot)
    }

    pub(super) fn lag(&self) -> ReplicaLink {
        ReplicaLink {
            node: self.node.0,
            connected: self.stream_id.is_some(),
            unacknowledged: (self.unsynced.len() - self.acked) as u64,
            // The replica reports only the syncs that were requested, so other commits would only
            // inflate this number.
            unsynced: self.unsynced_through(self.sync_requested) as u64,
        }
    }

    /// The number of unsynced commits up to and including `seq`.
    fn unsynced_through(&self, seq: u64) -> usize {
        self.unsynced.partition_point(|commit| commit.seq <= seq)
    }
}

/// Every peer that is connected or is a replica of a served slot. Entries of other peers stay until
/// they are recycled, so that indices remain valid.
#[derive(Debug, Default)]
pub(super) struct PeerTable {
    peers: Vec<PeerProgress>,
    by_node: BTreeMap<NodeId, PeerIndex>,
}

impl PeerTable {
    pub(super) fn tick(&mut self) {
        self.peers.iter_mut().for_each(PeerProgress::tick);
    }

    pub(super) fn get_or_insert(&mut self, node: NodeId) -> PeerIndex {
        *self.by_node.entry(node).or_insert_with(|| {
            self.peers.push(PeerProgress::new(node));
            self.peers.len() - 1
        })
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.by_node.contains_key(&node)
    }

    /// Gives the new peer `node` the entry of a disconnected peer that is not `in_use`, if there is
    /// one. This keeps the table small while nodes come and go: every commit scans it.
    pub(super) fn recycle(&mut self, node: NodeId, in_use: &BTreeSet<PeerIndex>) {
        let unused = self
            .peers
            .iter_mut()
            .enumerate()
            .find(|(index, peer)| peer.stream_id.is_none() && !in_use.contains(index));
        if let Some((index, peer)) = unused {
            self.by_node.remove(&peer.node);
            *peer = PeerProgress::new(node);
            self.by_node.insert(node, index);
        }
    }

    /// Looks up `node`, provided that `stream_id` is its current stream.
    pub(super) fn on_stream(
        &self,
        node: NodeId,
        stream_id: u64,
    ) -> Result<PeerIndex, AckRejection> {
        self.by_node
            .get(&node)
            .copied()
            .filter(|&index| self.peers[index].stream_id == Some(stream_id))
            .ok_or(AckRejection::StaleStream)
    }

    /// Iterates in index order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &PeerProgress> {
        self.peers.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut PeerProgress> {
        self.peers.iter_mut()
    }
}

impl Index<PeerIndex> for PeerTable {
    type Output = PeerProgress;

    fn index(&self, index: PeerIndex) -> &PeerProgress {
        &self.peers[index]
    }
}

impl IndexMut<PeerIndex> for PeerTable {
    fn index_mut(&mut self, index: PeerIndex) -> &mut PeerProgress {
        &mut self.peers[index]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "O3: a commit is sent, applied and synced in that order")]
    fn a_commit_that_was_not_sent_cannot_be_recorded_as_applied() {
        let mut peer = PeerProgress::new(NodeId(1));
        peer.record_sent(1, 0);
        peer.record_applied(2);
    }
}

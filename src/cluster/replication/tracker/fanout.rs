//! The split of one commit by destination.

use ratelimit_core::types::NodeId;

use super::progress::PeerIndex;

/// The groups of a commit that go to one peer.
#[derive(Debug)]
pub(crate) struct PeerBatch {
    pub(crate) peer: NodeId,
    pub(crate) stream_id: u64,
    /// Indices into the commit's groups, ascending.
    pub(crate) groups: Vec<usize>,
}

/// Which groups of a commit go to which peer. Reused between commits to avoid allocations.
#[derive(Debug, Default)]
pub(crate) struct CommitFanout {
    /// The first `len` entries belong to the current commit.
    batches: Vec<PeerBatch>,
    len: usize,
    /// Index into `batches`, by peer index.
    batch_of_peer: Vec<Option<usize>>,
    overflowed: Vec<(NodeId, u64)>,
}

impl CommitFanout {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &PeerBatch> {
        self.batches[..self.len].iter()
    }

    /// The peers and streams with too many unsynced commits. The tracker already treats them as
    /// disconnected; the caller must close them instead of sending their batches.
    pub(crate) fn overflowed(&self) -> &[(NodeId, u64)] {
        &self.overflowed
    }

    pub(super) fn clear(&mut self) {
        self.len = 0;
        self.batch_of_peer.fill(None);
        self.overflowed.clear();
    }

    /// Adds `group` to the batch of the peer at `index`.
    pub(super) fn add(&mut self, index: PeerIndex, peer: NodeId, stream_id: u64, group: usize) {
        if index >= self.batch_of_peer.len() {
            self.batch_of_peer.resize(index + 1, None);
        }
        let batch = match self.batch_of_peer[index] {
            Some(batch) => batch,
            None => self.start_batch(peer, stream_id),
        };
        self.batch_of_peer[index] = Some(batch);
        self.batches[batch].groups.push(group);
    }

    fn start_batch(&mut self, peer: NodeId, stream_id: u64) -> usize {
        match self.batches.get_mut(self.len) {
            Some(batch) => {
                batch.peer = peer;
                batch.stream_id = stream_id;
                batch.groups.clear();
            }
            None => self.batches.push(PeerBatch {
                peer,
                stream_id,
                groups: Vec::new(),
            }),
        }
        self.len += 1;
        self.len - 1
    }

    pub(super) fn has_batch_for(&self, index: PeerIndex) -> bool {
        matches!(self.batch_of_peer.get(index), Some(Some(_)))
    }

    pub(super) fn mark_overflowed(&mut self, peer: NodeId, stream_id: u64) {
        self.overflowed.push((peer, stream_id));
    }
}

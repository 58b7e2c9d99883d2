//! Quorum groups: slots grouped by the set of peers that are in sync for them.
//!
//! A commit is on a quorum for all slots of a group as soon as enough of the group's peers have
//! acknowledged it. An acknowledgement therefore costs O(groups) instead of O(slots).

use std::collections::BTreeMap;

use super::progress::{PeerIndex, PeerTable};
use crate::cluster::replication::watermarks::Watermarks;
use crate::types::MAX_REPLICAS;

const MAX_VOTERS: usize = MAX_REPLICAS - 1;

/// Index of a group in [`QuorumGroups`].
pub(super) type GroupIndex = usize;

/// The in-sync replicas of a slot, and how many of them a quorum needs. Both exclude the owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Voters {
    /// The first `len` entries are used. They are sorted, so that equal sets compare equal.
    peers: [PeerIndex; MAX_VOTERS],
    len: usize,
    needed: usize,
}

impl Voters {
    pub(super) fn new(in_sync: impl Iterator<Item = PeerIndex>, needed: usize) -> Self {
        let mut peers = [0; MAX_VOTERS];
        let mut len = 0;
        for peer in in_sync {
            peers[len] = peer;
            len += 1;
        }
        peers[..len].sort_unstable();
        Self { peers, len, needed }
    }

    pub(super) const fn has_quorum(&self) -> bool {
        self.len >= self.needed
    }

    /// The commits that at least `needed` voters have.
    fn watermarks(&self, peers: &PeerTable) -> Watermarks {
        let Some(rank) = self.needed.checked_sub(1) else {
            return Watermarks::MAX;
        };
        if !self.has_quorum() {
            return Watermarks::both(0);
        }
        let mut appended = [0; MAX_VOTERS];
        let mut synced = [0; MAX_VOTERS];
        for (i, &peer) in self.peers[..self.len].iter().enumerate() {
            let marks = peers[peer].watermarks();
            appended[i] = marks.appended;
            synced[i] = marks.synced;
        }
        let nth_highest = |mut marks: [u64; MAX_VOTERS]| {
            marks.sort_unstable_by(|a, b| b.cmp(a));
            marks[rank]
        };
        Watermarks {
            appended: nth_highest(appended),
            synced: nth_highest(synced),
        }
    }
}

#[derive(Debug)]
struct QuorumGroup {
    voters: Voters,
    slot_count: usize,
    /// The last commit that touched one of the group's slots; 0 if none can be outstanding.
    last_commit: u64,
}

/// All quorum groups. A group exists while it has slots; its index is then reused.
#[derive(Debug, Default)]
pub(super) struct QuorumGroups {
    groups: Vec<QuorumGroup>,
    by_voters: BTreeMap<Voters, GroupIndex>,
    free: Vec<GroupIndex>,
}

impl QuorumGroups {
    /// Adds a slot to the group of `voters`. `last_commit` is the slot's last commit that may still
    /// be outstanding.
    pub(super) fn join(&mut self, voters: Voters, last_commit: u64) -> GroupIndex {
        let index = match self.by_voters.get(&voters) {
            Some(&index) => index,
            None => self.create(voters),
        };
        self.groups[index].slot_count += 1;
        self.record_commit(index, last_commit);
        index
    }

    fn create(&mut self, voters: Voters) -> GroupIndex {
        let group = QuorumGroup {
            voters,
            slot_count: 0,
            last_commit: 0,
        };
        let index = if let Some(index) = self.free.pop() {
            self.groups[index] = group;
            index
        } else {
            self.groups.push(group);
            self.groups.len() - 1
        };
        self.by_voters.insert(voters, index);
        index
    }

    /// Removes one slot from the group.
    pub(super) fn leave(&mut self, index: GroupIndex) {
        let group = &mut self.groups[index];
        assert!(group.slot_count > 0, "a slot left an empty quorum group");
        group.slot_count -= 1;
        if group.slot_count == 0 {
            group.last_commit = 0;
            self.by_voters.remove(&group.voters);
            self.free.push(index);
        }
    }

    /// Records that commit `seq` touches a slot of the group.
    pub(super) fn record_commit(&mut self, index: GroupIndex, seq: u64) {
        let group = &mut self.groups[index];
        group.last_commit = group.last_commit.max(seq);
    }

    pub(super) fn voters(&self, index: GroupIndex) -> Voters {
        self.groups[index].voters
    }

    /// The commits that are on a quorum for the slots of one group.
    pub(super) fn watermarks(&self, index: GroupIndex, peers: &PeerTable) -> Watermarks {
        self.groups[index].voters.watermarks(peers)
    }

    /// The commits that are on a quorum for the slots of every group.
    pub(super) fn min_watermarks(&self, peers: &PeerTable) -> Watermarks {
        self.groups
            .iter()
            .filter(|group| group.last_commit > 0)
            .map(|group| group.voters.watermarks(peers).bound_for(group.last_commit))
            .fold(Watermarks::MAX, Watermarks::min)
    }

    /// The last commit that every group has synced on a quorum that excludes the owner, or 0 if
    /// there are no groups.
    pub(super) fn synced_without_owner(&self, peers: &PeerTable) -> u64 {
        self.groups
            .iter()
            .filter(|group| group.slot_count > 0)
            .map(|group| {
                let without_owner = Voters {
                    needed: group.voters.needed + 1,
                    ..group.voters
                };
                without_owner.watermarks(peers).synced
            })
            .min()
            .unwrap_or(0)
    }
}

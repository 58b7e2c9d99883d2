//! The replication state of slots, as reported by the admin API.

use serde::{Deserialize, Serialize};

use crate::encoding::extensible::extensible;

/// A slot's epoch, which is also a Paxos ballot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SlotEpoch {
    /// The ballot number.
    pub counter: u64,
    /// The id of the proposer.
    pub node: u128,
}

/// A slot's owner and replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct SlotConfiguration {
    /// Increases with each reconfiguration of the slot.
    pub version: u64,
    /// The epoch in which the owner serves.
    pub epoch: SlotEpoch,
    /// The owner's id.
    pub owner: u128,
    /// The ids of the replicas, including the owner.
    pub replicas: Vec<u128>,
}
extensible!(SlotConfiguration);

/// A configuration that a node has accepted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedProposal {
    /// The ballot under which it was proposed.
    pub ballot: SlotEpoch,
    /// The configuration.
    pub configuration: SlotConfiguration,
}

/// How far a node's copy of a slot has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct SlotData {
    /// The epoch of the data, unless it belongs to none yet.
    pub epoch: Option<SlotEpoch>,
    /// How many of that epoch's commits the data includes.
    pub commits: u64,
    /// The node's slot clock.
    pub clock_ms: u64,
}
extensible!(SlotData);

/// One node's consensus and replication state for a slot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct SlotView {
    /// The id of the reporting node.
    pub node: u128,
    /// The slot.
    pub slot: u16,
    /// The highest epoch that the node has promised, if any. It rejects all lower ones.
    pub promised: Option<SlotEpoch>,
    /// The newest configuration that the node knows to be chosen.
    pub chosen: Option<SlotConfiguration>,
    /// A configuration that the node has accepted but does not know to be chosen.
    pub accepted: Option<AcceptedProposal>,
    /// Whether the node's data for the slot is complete. It is not after a loss of unsynced
    /// commits, until it is repaired.
    pub complete: bool,
    /// The node's copy of the slot's data, if it has one.
    pub data: Option<SlotData>,
    /// Whether the node is serving the slot.
    pub serves: bool,
    /// The epoch whose commits the node is applying as a replica, if any.
    pub followed: Option<SlotEpoch>,
    /// The ids of the other replicas that are in sync. Only the serving node knows this.
    pub in_sync: Vec<u128>,
    /// Whether the node serves the slot but has lost its quorum, and so grants nothing.
    pub without_quorum: bool,
    /// The ids of the nodes that should hold the slot, with the intended owner first.
    pub targets: Vec<u128>,
}
extensible!(SlotView);

/// A set of nodes that replicate the same slots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct ReplicaGroup {
    /// Their ids, including the owner's.
    pub replicas: Vec<u128>,
    /// A bit mask over `replicas`, lowest bit first, of those that are in sync. It includes the
    /// owner.
    pub in_sync: u8,
}
extensible!(ReplicaGroup);

/// Consecutive slots with the same [`ReplicaGroup`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRun {
    /// The number of slots.
    pub slots: u16,
    /// The index of their group in [`RingReplicas::groups`], if the reporting node serves them.
    pub group: Option<u16>,
}

/// Slots for which the reporting node and a peer know configurations that cannot both have been
/// chosen. That proves that some replica has forgotten its votes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Contradiction {
    /// The slots, in ascending order.
    pub slots: Vec<u16>,
    /// The ids of their replicas according to the reporting node, in ascending order.
    pub replicas: Vec<u128>,
    /// For how long the node has known of it.
    pub age_ms: u64,
    /// How many of the slots the node has usable data for.
    pub stored: u32,
    /// How many of them it serves, or gets the owner's commits for.
    pub current: u32,
    /// The highest epoch of its data.
    pub newest_epoch: SlotEpoch,
}
extensible!(Contradiction);

/// One node's view of replication in the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct RingReplicas {
    /// The configured replication factor.
    pub wanted: u8,
    /// The replication factor that the current members can provide.
    pub possible: u8,
    /// The number of nodes that accept slots. A node that is down counts until the cluster gives up
    /// on it.
    pub members: u32,
    /// The distinct replica groups of the slots that this node serves.
    pub groups: Vec<ReplicaGroup>,
    /// The groups of all slots, in slot order.
    pub runs: Vec<GroupRun>,
    /// The number of slots that this node replicates, or should, without serving them.
    pub held: u32,
    /// How many of the `held` slots are not following their owner.
    pub behind: u32,
    /// For how long no slot has caught up or moved, if any has yet to.
    #[serde(default)]
    pub stalled_ms: Option<u64>,
    /// The slots about which a peer contradicts this node, grouped by their replicas.
    #[serde(default)]
    pub contradictions: Vec<Contradiction>,
    /// The slots of which this node is a replica with usable data, in ascending order.
    #[serde(default)]
    pub stored: Vec<u16>,
}
extensible!(RingReplicas);

impl RingReplicas {
    /// The group of the slots in `run`, if this node serves them.
    pub fn group_of(&self, run: GroupRun) -> Option<&ReplicaGroup> {
        self.groups.get(usize::from(run.group?))
    }

    /// The number of slots that this node serves with fewer in-sync replicas than the cluster's
    /// members allow. It is 0 in a cluster that is too small for replication.
    pub fn under_replicated_slots(&self) -> u64 {
        let lacks_replicas =
            |group: &ReplicaGroup| group.in_sync.count_ones() < self.possible.into();
        self.runs
            .iter()
            .filter(|&&run| self.group_of(run).is_some_and(lacks_replicas))
            .map(|run| u64::from(run.slots))
            .sum()
    }
}

/// The state of the replication stream to one replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct ReplicaLink {
    /// The replica's id.
    pub node: u128,
    /// Whether the stream is connected.
    pub connected: bool,
    /// Commits sent but not yet acknowledged.
    pub unacknowledged: u64,
    /// Commits for which a sync was requested but not yet acknowledged.
    pub unsynced: u64,
}
extensible!(ReplicaLink);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_under_replicated_only_if_the_cluster_could_replicate_them() {
        let group = |in_sync| ReplicaGroup {
            replicas: vec![1, 2, 3],
            in_sync,
        };
        let run = |slots, group| GroupRun { slots, group };
        for (possible, expected) in [(3, 1000), (1, 0)] {
            let replicas = RingReplicas {
                wanted: 3,
                possible,
                groups: vec![group(0b111), group(0b001)],
                runs: vec![run(3000, Some(0)), run(1000, Some(1)), run(96, None)],
                ..RingReplicas::default()
            };
            assert_eq!(replicas.under_replicated_slots(), expected);
        }
    }
}

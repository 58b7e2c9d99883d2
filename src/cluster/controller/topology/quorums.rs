//! Questions about the replica sets of all slots, as far as this node knows them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use ratelimit_core::protocol::admin::DiskSpace;
use ratelimit_core::protocol::peer::DataDirAdvice;
use ratelimit_core::types::{NodeId, Replicas, Slot, SlotSet};

use super::members::Members;
use crate::consensus::Consensus;

/// The slots of which this node is the only replica, and which it can therefore serve alone.
///
/// A slot does not count if this node has accepted a proposal that gives it other replicas. The
/// re-election completes that proposal, and then needs peers, which cannot reach a starting node.
pub(in crate::controller) fn unreplicated_slots(consensus: &Consensus, local: NodeId) -> SlotSet {
    let only_local = Replicas::single(local);
    let is_unreplicated = |&slot: &Slot| {
        let state = consensus.acceptor_state(slot);
        let chosen = state.chosen.map(|config| config.replicas);
        let proposed = state.accepted.map(|vote| vote.config.replicas);
        chosen == Some(only_local) && proposed.is_none_or(|replicas| replicas == only_local)
    };
    Slot::all().filter(is_unreplicated).collect()
}

/// The other members with which this node shares slots.
pub(in crate::controller) fn fellow_replicas(
    consensus: &Consensus,
    members: &Members,
) -> BTreeSet<NodeId> {
    let mut replicas = BTreeSet::new();
    for config in consensus.chosen_configs() {
        if config.replicas.contains(members.local_node()) {
            replicas.extend(config.replicas.as_slice().iter().copied());
        }
    }
    members
        .others()
        .filter(|node| replicas.contains(node))
        .collect()
}

/// The peers' disks that limit this node's new keys: the [`needed_disk`] of each slot that it owns.
pub(in crate::controller) fn needed_disks(
    consensus: &Consensus,
    members: &Members,
    disk_of: impl Fn(NodeId) -> Option<DiskSpace>,
) -> Vec<DiskSpace> {
    let connected = members.connected().iter();
    let disks: BTreeMap<_, _> = connected
        .filter_map(|&peer| Some((peer, disk_of(peer)?)))
        .collect();

    let mut replica_sets = Vec::new();
    for config in consensus.chosen_configs() {
        if config.owner == members.local_node() && !replica_sets.contains(&config.replicas) {
            replica_sets.push(config.replicas);
        }
    }
    let needed = replica_sets.iter();
    needed
        .filter_map(|replicas| needed_disk(replicas, &disks))
        .collect()
}

/// The fullest disk in the roomiest quorum that the owner can form with the `peers` that are up.
///
/// With three replicas, that is the disk of the peer that has more room. The other may fill up, and
/// the slot still has a quorum. A slot that has none grants nothing anyway.
fn needed_disk(replicas: &Replicas, peers: &BTreeMap<NodeId, DiskSpace>) -> Option<DiskSpace> {
    let nodes = replicas.as_slice().iter();
    let mut disks: Vec<_> = nodes.filter_map(|node| peers.get(node).copied()).collect();
    disks.sort_by_key(|disk| Reverse((disk.headroom_bytes(), disk.free_bytes)));

    let needed_peers = replicas.quorum() - 1;
    disks.get(..needed_peers)?.last().copied()
}

/// Whether a node that is not connected may set its data directory aside.
pub(in crate::controller) fn data_dir_advice(
    consensus: &Consensus,
    members: &Members,
) -> DataDirAdvice {
    let has_quorum = |slot| {
        consensus
            .chosen(slot)
            .is_some_and(|config| members.reaches_quorum_of(&config.replicas))
    };
    if is_known_to_lack_replicas(consensus) {
        DataDirAdvice::Keep
    } else if Slot::all().all(has_quorum) {
        DataDirAdvice::SetAside
    } else {
        DataDirAdvice::AskAgain
    }
}

/// Whether this node knows the configuration of every slot, and one of them has a single replica.
pub(in crate::controller) fn is_known_to_lack_replicas(consensus: &Consensus) -> bool {
    let knows_all = Slot::all().all(|slot| consensus.chosen(slot).is_some());
    let mut configs = consensus.chosen_configs();
    knows_all && configs.any(|config| config.replicas.quorum() == 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::{ConsensusConfig, Vote};

    #[test]
    fn a_full_disk_counts_only_if_the_quorum_needs_it() {
        let disk = |free_bytes| DiskSpace {
            free_bytes,
            watermark_bytes: 10,
        };
        for (case, replicas, free_of_peers, expected) in [
            ("one is full", 3, vec![5, 90], Some(90)),
            ("both are full", 3, vec![15, 5], Some(15)),
            ("the other is down", 3, vec![5], Some(5)),
            ("both are down", 3, vec![], None),
            ("two replicas", 2, vec![5, 90], Some(5)),
            ("one replica", 1, vec![5, 5], None),
        ] {
            let nodes: Vec<_> = (0..replicas).map(NodeId).collect();
            let disks = free_of_peers.into_iter().map(disk);
            let peers = (1..).map(NodeId).zip(disks).collect();
            let needed = needed_disk(&Replicas::from_nodes(&nodes), &peers);
            assert_eq!(needed, expected.map(disk), "{case}");
        }
    }

    #[test]
    fn a_slot_that_is_about_to_get_replicas_is_not_unreplicated() {
        let local = NodeId(1);
        let growing = Slot::new(9).unwrap();
        let mut states = Consensus::bootstrap_states(local);
        let state = states[growing.index()].as_mut().unwrap();
        let mut proposed = state.chosen.unwrap();
        proposed.version += 1;
        proposed.replicas = Replicas::from_nodes(&[local, NodeId(2)]);
        state.accepted = Some(Vote {
            ballot: state.promised,
            config: proposed,
        });

        let consensus = Consensus::new(local, states, ConsensusConfig::default(), 0);
        let slots = unreplicated_slots(&consensus, local);
        assert!(!slots.contains(growing));
        assert!(slots.contains(Slot::new(8).unwrap()));
    }
}

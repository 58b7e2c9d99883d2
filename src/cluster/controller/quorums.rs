//! Questions about the replica sets of all slots, as far as this node knows them.

use std::collections::BTreeSet;

use ratelimit_core::protocol::peer::DataDirAdvice;
use ratelimit_core::types::{NodeId, Replicas, Slot, SlotSet};

use super::members::Members;
use crate::consensus::Consensus;

/// The slots of which this node is the only replica, and which it can therefore serve alone.
///
/// A slot does not count if this node has accepted a proposal that gives it other replicas. The
/// re-election completes that proposal, and then needs peers, which cannot reach a starting node.
pub(super) fn unreplicated_slots(consensus: &Consensus, local: NodeId) -> SlotSet {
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
pub(super) fn fellow_replicas(consensus: &Consensus, members: &Members) -> BTreeSet<NodeId> {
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

/// Whether a node that is not connected may set its data directory aside.
pub(super) fn data_dir_advice(consensus: &Consensus, members: &Members) -> DataDirAdvice {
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
pub(super) fn is_known_to_lack_replicas(consensus: &Consensus) -> bool {
    let knows_all = Slot::all().all(|slot| consensus.chosen(slot).is_some());
    let mut configs = consensus.chosen_configs();
    knows_all && configs.any(|config| config.replicas.quorum() == 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::{ConsensusConfig, Vote};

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

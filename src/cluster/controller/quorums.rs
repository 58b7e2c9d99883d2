//! Questions about the replica sets of all slots, as far as this node knows them.

use std::collections::BTreeSet;

use ratelimit_core::types::{NodeId, Replicas, Slot, SlotSet};

use super::members::Members;
use crate::consensus::Consensus;

/// The slots of which this node is the only replica.
pub(super) fn unreplicated_slots(consensus: &Consensus, members: &Members) -> SlotSet {
    let only_local = Replicas::single(members.local_node());
    let chosen = |slot| consensus.chosen(slot);
    Slot::all()
        .filter(|&slot| chosen(slot).is_some_and(|config| config.replicas == only_local))
        .collect()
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

/// Whether a node that is not connected may set its data directory aside. `None` tells it to
/// wait, because some slot has no reachable quorum without it.
pub(super) fn can_spare_a_node(consensus: &Consensus, members: &Members) -> Option<bool> {
    if !is_replicated(consensus)? {
        return Some(false);
    }
    let has_quorum = |slot| {
        consensus
            .chosen(slot)
            .is_some_and(|config| members.reaches_quorum_of(&config.replicas))
    };
    Slot::all().all(has_quorum).then_some(true)
}

/// Whether every slot has several replicas, or `None` if some configuration is unknown.
pub(super) fn is_replicated(consensus: &Consensus) -> Option<bool> {
    Slot::all().try_fold(true, |so_far, slot| {
        let replicas = consensus.chosen(slot)?.replicas;
        Some(so_far && replicas.quorum() > 1)
    })
}

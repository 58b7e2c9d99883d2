//! Chooses the target replica set of each slot. The ring chooses its owner, and the slot is
//! replicated on one of that owner's two copysets.
//!
//! The result depends only on the members, so all nodes with the same roster agree on it.

use std::collections::{BTreeMap, BTreeSet};

use super::copysets::{self, ROUNDS};
pub use super::node::PlacementNode;
use super::ring;
use crate::types::{NodeId, Replicas};

/// The smallest cluster that starts to replicate slots. With two nodes, losing either loses the
/// quorum.
pub const MIN_NODES_FOR_REPLICATION: usize = 3;

/// The most nodes that hold replicas of one owner's slots, while all nodes are available.
pub const MAX_PARTNERS: usize = 2 * ROUNDS;

/// The replication factor that a cluster of `nodes` actually uses when `wanted` is configured.
///
/// Two nodes do not start to replicate. But if the cluster `was_replicated` before it lost its
/// third node, both keep every slot, so that a second loss leaves a copy.
pub const fn effective_replicas(nodes: usize, wanted: usize, was_replicated: bool) -> usize {
    if nodes >= MIN_NODES_FOR_REPLICATION {
        wanted
    } else if nodes == 2 && wanted > 1 && was_replicated {
        2
    } else {
        1
    }
}

/// Returns each slot's target replicas, owner first, or `None` if no node can take slots. With
/// fewer members than `replicas`, each slot gets one.
pub fn targets(members: &[PlacementNode], replicas: usize) -> Option<Vec<Replicas>> {
    let mut members: Vec<_> = members.iter().filter(|member| member.weight > 0).collect();
    members.sort_by_key(|member| member.node);

    let weight = |member: &&PlacementNode| (member.node, member.weight);
    let mut owners = ring::owners(members.iter().map(weight))?;
    if replicas > 1 && members.len() >= replicas {
        return Some(replicate(&members, &owners));
    }

    // The only replica is the owner, so an unavailable node gets nothing. Other slots stay put.
    let unavailable: BTreeSet<NodeId> = members
        .iter()
        .filter(|member| member.unavailable)
        .map(|member| member.node)
        .collect();
    if !unavailable.is_empty() {
        members.retain(|member| !member.unavailable);
        let substitutes = ring::owners(members.iter().map(weight))?;
        for (owner, substitute) in owners.iter_mut().zip(substitutes) {
            if unavailable.contains(owner) {
                *owner = substitute;
            }
        }
    }
    Some(owners.into_iter().map(Replicas::single).collect())
}

/// Puts each slot on a copyset of its owner, or on both of two members.
fn replicate(members: &[&PlacementNode], owners: &[NodeId]) -> Vec<Replicas> {
    if let [one, other] = members {
        let pair = |&owner: &NodeId| Replicas::from_nodes(&[owner, one.node, other.node]);
        return owners.iter().map(pair).collect();
    }

    let ids = members.iter().map(|member| member.node);
    let copysets: BTreeMap<_, _> = ids.zip(copysets::choose(members)).collect();

    let mut targets = Vec::new();
    for (slot, owner) in owners.iter().enumerate() {
        let mut replicas = copysets[owner][slot % ROUNDS].clone();
        // The second replica takes over if the owner fails, so the partners take turns at it.
        // With the copysets ABC and ADG, slots 0 to 3 would get ABC, ADG, ACB and AGD.
        if (slot / ROUNDS) % 2 == 1 {
            replicas.swap(1, 2);
        }
        targets.push(Replicas::from_nodes(&replicas));
    }
    targets
}

#[cfg(test)]
mod tests;

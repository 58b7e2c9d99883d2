//! Chooses the target replica set of each slot: the first distinct nodes that follow it on the
//! ring, in different zones where possible. The first of them is the target owner.
//!
//! The result depends only on the members, so all nodes with the same roster agree on it.

use std::collections::{BTreeMap, BTreeSet};

use super::ring::PlacementRing;
use crate::types::{NodeId, Replicas, Slot};

/// The smallest cluster that replicates slots. With two nodes, losing either would lose the quorum.
pub const MIN_NODES_FOR_REPLICATION: usize = 3;

/// A node that slots can be placed on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementNode {
    pub node: NodeId,
    /// Its relative share of the slots.
    pub weight: u32,
    /// Its failure domain. A node with an empty zone counts as a zone of its own.
    pub zone: String,
    /// It is stopping or down, but may return. It keeps its replicas but should own no slots.
    pub unavailable: bool,
}

/// The replication factor that a cluster of `nodes` actually uses when `wanted` is configured.
pub const fn effective_replicas(nodes: usize, wanted: usize) -> usize {
    if nodes < MIN_NODES_FOR_REPLICATION {
        1
    } else {
        wanted
    }
}

/// Returns each slot's target replicas, owner first, or `None` if no node can take slots.
pub fn targets(members: &[PlacementNode], wanted: usize) -> Option<Vec<Replicas>> {
    let replicas = effective_replicas(members.len(), wanted);

    // An unavailable node keeps its replicas. Without replication the only replica is the owner, so
    // such a node gets nothing.
    let eligible: Vec<&PlacementNode> = members
        .iter()
        .filter(|member| replicas > 1 || !member.unavailable)
        .collect();
    if eligible.is_empty() {
        return None;
    }

    let weights: Vec<_> = eligible
        .iter()
        .map(|member| (member.node, member.weight))
        .collect();
    let ring = PlacementRing::new(&weights);
    let zones = ZoneMap::new(&eligible);
    Some(
        Slot::all()
            .map(|slot| zones.choose(&ring, slot, replicas))
            .collect(),
    )
}

struct ZoneMap<'a> {
    /// Omits the nodes without a zone.
    zone_of: BTreeMap<NodeId, &'a str>,
    /// The number of zones, counting one for each node without a zone.
    zone_count: usize,
    unavailable: BTreeSet<NodeId>,
}

impl<'a> ZoneMap<'a> {
    fn new(members: &[&'a PlacementNode]) -> Self {
        let zone_of: BTreeMap<NodeId, &str> = members
            .iter()
            .filter(|member| !member.zone.is_empty())
            .map(|member| (member.node, member.zone.as_str()))
            .collect();
        let named_zones: BTreeSet<&str> = zone_of.values().copied().collect();
        let without_zone = members.iter().filter(|member| member.zone.is_empty());
        let unavailable = members.iter().filter(|member| member.unavailable);
        Self {
            zone_count: named_zones.len() + without_zone.count(),
            zone_of,
            unavailable: unavailable.map(|member| member.node).collect(),
        }
    }

    /// Keeps the first of `nodes` from each zone.
    fn one_per_zone(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        let mut seen = BTreeSet::new();
        let is_first = |node: &NodeId| self.zone_of.get(node).is_none_or(|zone| seen.insert(zone));
        nodes.iter().copied().filter(is_first).collect()
    }

    fn choose(&self, ring: &PlacementRing, slot: Slot, replicas: usize) -> Replicas {
        let zones_needed = replicas.min(self.zone_count);
        let candidates = ring.walk(slot, |nodes| {
            nodes.len() >= replicas && self.one_per_zone(nodes).len() >= zones_needed
        });
        let mut chosen = self.one_per_zone(&candidates);
        // If there are too few zones, fill up with the next nodes on the ring.
        for node in candidates {
            if !chosen.contains(&node) {
                chosen.push(node);
            }
        }
        chosen.truncate(replicas);
        // Prefer an available owner.
        chosen.sort_by_key(|node| self.unavailable.contains(node));
        Replicas::from_nodes(&chosen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(zones: &[&str]) -> Vec<PlacementNode> {
        let numbered = zones.iter().zip(1..);
        let member = |(zone, id): (&&str, u128)| PlacementNode {
            node: NodeId(id * 0x9e37_79b9),
            weight: 1,
            zone: (*zone).to_owned(),
            unavailable: false,
        };
        numbered.map(member).collect()
    }

    #[test]
    fn slots_get_the_wanted_replicas_or_one_in_small_clusters() {
        for (nodes, wanted, expected) in [(5, 3, 3), (3, 3, 3), (2, 3, 1), (1, 3, 1), (5, 1, 1)] {
            let targets = targets(&members(&vec![""; nodes]), wanted).unwrap();
            assert!(
                targets
                    .iter()
                    .all(|target| target.as_slice().len() == expected)
            );
        }
        assert_eq!(targets(&[], 3), None);
    }

    #[test]
    fn the_owner_is_the_first_node_on_the_ring() {
        let members = members(&["", "", "", "", ""]);
        let weights: Vec<_> = members
            .iter()
            .map(|member| (member.node, member.weight))
            .collect();
        let owners = PlacementRing::new(&weights).owners().unwrap();
        for wanted in [1, 3] {
            let targets = targets(&members, wanted).unwrap();
            let first: Vec<_> = targets.iter().map(|target| target.as_slice()[0]).collect();
            assert_eq!(first, owners, "{wanted} replicas");
        }
    }

    #[test]
    fn replicas_are_in_different_zones_where_possible() {
        for zones in [
            ["a", "a", "b", "b", "c", "c"],
            ["a", "a", "a", "a", "b", "c"],
            ["a", "a", "a", "a", "b", "b"],
            ["a", "a", "a", "a", "", ""],
        ] {
            let members = members(&zones);
            let zone_of: BTreeMap<NodeId, &str> = members
                .iter()
                .map(|member| (member.node, member.zone.as_str()))
                .collect();
            let possible = ZoneMap::new(&members.iter().collect::<Vec<_>>())
                .zone_count
                .min(3);
            for target in targets(&members, 3).unwrap() {
                let named: BTreeSet<_> =
                    target.as_slice().iter().map(|node| zone_of[node]).collect();
                let without_zone = target
                    .as_slice()
                    .iter()
                    .filter(|node| zone_of[node].is_empty());
                let without_zone = without_zone.count().saturating_sub(1);
                assert_eq!(
                    (target.as_slice().len(), named.len() + without_zone),
                    (3, possible)
                );
            }
        }
    }

    #[test]
    fn an_unavailable_node_owns_nothing_but_keeps_its_replicas() {
        let mut members = members(&["", "", "", ""]);
        let before = targets(&members, 3).unwrap();
        members[1].unavailable = true;
        let unavailable = members[1].node;
        let after = targets(&members, 3).unwrap();
        for (before, after) in before.iter().zip(&after) {
            let set =
                |target: &Replicas| target.as_slice().iter().copied().collect::<BTreeSet<_>>();
            assert_eq!(set(before), set(after), "the replica set must not change");
            assert_ne!(after.as_slice().first(), Some(&unavailable));
        }
        // Without replication, it gets no slots at all.
        let unreplicated = targets(&members, 1).unwrap();
        assert!(
            unreplicated
                .iter()
                .all(|target| !target.contains(unavailable))
        );
    }
}

//! Computes each slot's *target* replicas from the roster, the replica count, and the nodes that
//! are down. Targets are advisory: consensus moves slots towards them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::routing::placement;
use ratelimit_core::routing::placement::{
    MIN_NODES_FOR_REPLICATION, PlacementNode, effective_replicas,
};
use ratelimit_core::types::{NodeId, Replicas, Slot};
use ratelimit_engine::clock;

use super::members::Members;
use crate::consensus::{Consensus, ConsensusEvent};
use crate::gossip::roster::MemberStatus;

/// Everything that the targets, and the events for consensus, depend on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct PlacementInputs {
    nodes: Vec<PlacementNode>,
    desired_replicas: usize,
    /// Unreplicated slots whose owners are down, with those owners. No other node can take them.
    unavailable_slots: Vec<(Slot, NodeId)>,
    /// The nodes from which this node may take slots.
    reachable: Vec<NodeId>,
    removed: BTreeSet<NodeId>,
}

impl PlacementInputs {
    fn replica_count(&self) -> usize {
        effective_replicas(self.nodes.len(), self.desired_replicas)
    }

    /// Whether replicas of one slot have to share a zone.
    fn lacks_zones(&self) -> bool {
        let replicas = self.replica_count();
        replicas > 1 && zone_count(self.nodes.iter()) < replicas
    }
}

/// The current targets, and the inputs from which they were computed.
#[derive(Debug)]
pub(super) struct Placement {
    /// The replica count in the catalog.
    desired_replicas: u8,
    /// How long a node may be down before its replicas are rebuilt elsewhere.
    repair_after: Duration,
    inputs: PlacementInputs,
    /// By slot, with the target owner first. Empty until first computed.
    targets: Arc<Vec<Replicas>>,
}

impl Placement {
    pub(super) fn new(desired_replicas: u8, repair_after: Duration) -> Self {
        Self {
            desired_replicas,
            repair_after,
            inputs: PlacementInputs::default(),
            targets: Arc::default(),
        }
    }

    pub(super) const fn desired_replicas(&self) -> u8 {
        self.desired_replicas
    }

    /// Takes effect at the next [`Self::update`].
    pub(super) const fn set_desired_replicas(&mut self, replicas: u8) {
        self.desired_replicas = replicas;
    }

    pub(super) const fn targets(&self) -> &Arc<Vec<Replicas>> {
        &self.targets
    }

    /// The number of nodes that take slots.
    pub(super) const fn node_count(&self) -> usize {
        self.inputs.nodes.len()
    }

    /// The number of replicas per slot: the configured number, or 1 if there are too few nodes for
    /// it.
    pub(super) fn replica_count(&self) -> usize {
        self.inputs.replica_count()
    }

    /// What [`Self::replica_count`] would be if `node` took no slots.
    pub(super) fn replica_count_without(&self, node: NodeId) -> usize {
        let others = self.inputs.nodes.iter().filter(|other| other.node != node);
        effective_replicas(others.count(), self.inputs.desired_replicas)
    }

    /// Whether each replica has a zone to itself now, but would not if `node` took no slots.
    pub(super) fn needs_zone_of(&self, node: NodeId) -> bool {
        let nodes = self.inputs.nodes.iter();
        let remaining = zone_count(nodes.filter(|other| other.node != node));
        let replicas = self.replica_count();
        replicas > 1 && !self.inputs.lacks_zones() && remaining < replicas
    }

    /// Recomputes the targets. If any input has changed, returns the events that inform consensus.
    ///
    /// Unless `can_take_slots`, consensus is given no reachable nodes, so that it starts no moves.
    pub(super) fn update(
        &mut self,
        members: &Members,
        consensus: &Consensus,
        can_take_slots: bool,
    ) -> Option<[ConsensusEvent; 2]> {
        let inputs = self.gather_inputs(members, consensus, can_take_slots);
        if inputs == self.inputs {
            return None;
        }

        let nodes_changed = inputs.nodes != self.inputs.nodes
            || inputs.desired_replicas != self.inputs.desired_replicas;
        if nodes_changed {
            self.log_replica_count(&inputs);
        }
        // If no node can take slots, the previous targets remain.
        if (nodes_changed || inputs.unavailable_slots != self.inputs.unavailable_slots)
            && let Some(mut targets) = placement::targets(&inputs.nodes, inputs.desired_replicas)
        {
            for &(slot, owner) in &inputs.unavailable_slots {
                targets[slot.index()] = Replicas::single(owner);
            }
            self.targets = Arc::new(targets);
        }

        self.inputs = inputs;
        Some([
            ConsensusEvent::NodesRemoved {
                nodes: self.inputs.removed.clone(),
            },
            ConsensusEvent::TargetsChanged {
                targets: self.targets.to_vec(),
                reachable: self.inputs.reachable.clone(),
            },
        ])
    }

    fn gather_inputs(
        &self,
        members: &Members,
        consensus: &Consensus,
        can_take_slots: bool,
    ) -> PlacementInputs {
        let desired_replicas = usize::from(self.desired_replicas);
        let now = clock::mono_now();

        // A node that is down receives no new slots. With one replica it keeps those that it has,
        // since nobody else has their data. With more, it is eventually replaced.
        let candidates = members.roster().ring_members().map(|entry| PlacementNode {
            node: entry.node,
            weight: entry.weight,
            zone: entry.zone.clone(),
            unavailable: entry.status == MemberStatus::Stopping || members.is_down(entry.node),
        });
        let nodes = without_replaced(candidates, |node| {
            let is_overdue = |down_for| {
                should_replace(down_for, self.repair_after, || holds_slots(consensus, node))
            };
            desired_replicas > 1
                && (members.has_successor(node)
                    || members.down_for(node, now).is_some_and(is_overdue))
        });
        let unavailable_slots = match effective_replicas(nodes.len(), desired_replicas) {
            1 => slots_owned_by(&members.down_nodes(), consensus),
            _ => Vec::new(),
        };

        let mut reachable = Vec::new();
        if can_take_slots {
            reachable.extend(members.connected());
            reachable.push(members.local_node());
        }
        PlacementInputs {
            nodes,
            desired_replicas,
            unavailable_slots,
            reachable,
            removed: members.roster().removed().collect(),
        }
    }

    fn log_replica_count(&self, new: &PlacementInputs) {
        // The whole cluster is stopping.
        if new.nodes.iter().all(|node| node.unavailable) {
            return;
        }
        let replicas = new.replica_count();
        // A single node is a deployment of its own, not a cluster that lacks nodes.
        if replicas != new.desired_replicas && new.nodes.len() > 1 {
            // Every new cluster passes through this state.
            tracing::info!(
                desired = new.desired_replicas,
                nodes = new.nodes.len(),
                "slots are not replicated until the cluster has {MIN_NODES_FOR_REPLICATION} nodes; \
                 losing a node makes its keys unavailable"
            );
        } else if replicas != self.replica_count() {
            tracing::info!(replicas, "replica count changed");
        }

        if new.lacks_zones() && !self.inputs.lacks_zones() {
            tracing::warn!(
                replicas,
                zones = zone_count(new.nodes.iter()),
                "there are fewer zones than replicas, so losing a zone makes keys unavailable; \
                 add nodes in another zone"
            );
        }
    }
}

/// A node without a zone counts as a zone of its own.
fn zone_count<'a>(nodes: impl Iterator<Item = &'a PlacementNode>) -> usize {
    let mut seen = BTreeSet::new();
    nodes
        .filter(|node| node.zone.is_empty() || seen.insert(node.zone.as_str()))
        .count()
}

/// Whether `node` is the owner or a replica of any slot.
pub(super) fn holds_slots(consensus: &Consensus, node: NodeId) -> bool {
    consensus
        .chosen_configs()
        .any(|config| config.replicas.contains(node))
}

fn slots_owned_by(nodes: &BTreeSet<NodeId>, consensus: &Consensus) -> Vec<(Slot, NodeId)> {
    if nodes.is_empty() {
        return Vec::new();
    }
    Slot::all()
        .filter_map(|slot| Some((slot, consensus.chosen(slot)?.owner)))
        .filter(|(_, owner)| nodes.contains(owner))
        .collect()
}

/// Whether to stop waiting for a node that is down.
///
/// A node without slots is not waited for. That way a freshly restarted node, which has yet to
/// learn how long the other has been down, agrees with the peers that replaced it long ago.
fn should_replace(
    down_for: Duration,
    repair_after: Duration,
    holds_slots: impl FnOnce() -> bool,
) -> bool {
    down_for >= repair_after || !holds_slots()
}

/// Removes the nodes to be replaced, unless too few would remain for replication: the others would
/// then drop the replicas that they have. The result is sorted by id.
fn without_replaced(
    nodes: impl Iterator<Item = PlacementNode>,
    is_replaced: impl Fn(NodeId) -> bool,
) -> Vec<PlacementNode> {
    let (replaced, mut remaining): (Vec<_>, Vec<_>) =
        nodes.partition(|node| is_replaced(node.node));
    if remaining.len() < MIN_NODES_FOR_REPLICATION {
        remaining.extend(replaced);
    }
    remaining.sort_by_key(|node| node.node);
    remaining
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPAIR_AFTER: Duration = Duration::from_secs(600);

    #[test]
    fn only_the_last_node_of_a_third_zone_is_needed_for_its_zone() {
        for (zones, replicas, is_first_needed) in [
            (["a", "b", "b", "c"], 3, true),
            (["", "b", "b", ""], 3, true),
            (["a", "b", "b", "c"], 1, false),
            (["a", "a", "b", "c"], 3, false),
            (["a", "b", "c", "d"], 3, false),
            (["a", "b", "b", "b"], 3, false),
            (["", "", "", ""], 3, false),
        ] {
            let mut placement = Placement::new(replicas, REPAIR_AFTER);
            placement.inputs.desired_replicas = replicas.into();
            for (zone, id) in zones.into_iter().zip(1..) {
                placement.inputs.nodes.push(PlacementNode {
                    node: NodeId(id),
                    weight: 1,
                    zone: zone.to_owned(),
                    unavailable: false,
                });
            }
            let is_needed = placement.needs_zone_of(NodeId(1));
            assert_eq!(is_needed, is_first_needed, "{zones:?}, {replicas} replicas");
        }
    }

    #[test]
    fn a_restarted_node_agrees_with_peers_that_replaced_a_dead_node_long_ago() {
        let nodes: Vec<PlacementNode> = (["a", "a", "b", "c"].into_iter().zip(1..))
            .map(|(zone, id)| PlacementNode {
                node: NodeId(id * 0x9e37_79b9),
                weight: 1,
                zone: zone.to_owned(),
                unavailable: id == 1,
            })
            .collect();
        let dead = nodes[0].node;
        // The targets computed by a node that has seen `dead` down for `down_for`.
        let targets = |down_for, current: &[Replicas]| {
            let holds_slots = || current.iter().any(|replicas| replicas.contains(dead));
            let is_replaced =
                |node: NodeId| node == dead && should_replace(down_for, REPAIR_AFTER, holds_slots);
            placement::targets(&without_replaced(nodes.iter().cloned(), is_replaced), 3).unwrap()
        };
        let before = placement::targets(&nodes, 3).unwrap();
        assert_eq!(
            targets(Duration::ZERO, &before),
            before,
            "the node may still return"
        );
        let repaired = targets(REPAIR_AFTER, &before);
        assert_ne!(repaired, before);
        assert_eq!(targets(Duration::ZERO, &repaired), repaired);
    }
}

//! Computes each slot's *target* replicas. The ring gives the slot a copyset, and the
//! [`Ranking`] allows for the nodes that are not healthy. Targets are advisory:
//! consensus moves slots towards them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::protocol::member_status::OwnerEligibility;
use ratelimit_core::routing::placement;
use ratelimit_core::routing::placement::{
    MIN_NODES_FOR_REPLICATION, PlacementNode, effective_replicas,
};
use ratelimit_core::types::{NodeId, Replicas, Slot, SlotConfig};
use ratelimit_engine::clock;

use super::members::Members;
use crate::consensus::{Candidate, Consensus, ConsensusEvent, Rank, Ranking};
use crate::gossip::history::RosterHistory;
use crate::gossip::roster::RosterEntry;

/// Everything that the copysets depend on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Ring {
    nodes: Vec<PlacementNode>,
    /// The ring positions that any of `nodes` have inherited, by node.
    positions: BTreeMap<NodeId, NodeId>,
    desired_replicas: usize,
    /// See [`effective_replicas`]. Only determined while there are too few nodes.
    was_replicated: bool,
}

impl Ring {
    fn replica_count(&self) -> usize {
        effective_replicas(self.nodes.len(), self.desired_replicas, self.was_replicated)
    }

    /// By slot. Returns `None` if no node can take slots.
    fn copysets(&self) -> Option<Vec<Replicas>> {
        // Place each node under the id of its position, and then translate back.
        let mut placed = self.nodes.clone();
        let mut holders = BTreeMap::new();
        for node in &mut placed {
            if let Some(&position) = self.positions.get(&node.node) {
                holders.insert(position, node.node);
                node.node = position;
            }
        }
        let holder = |position| *holders.get(position).unwrap_or(position);
        let translate = |positions| {
            let nodes: Vec<NodeId> = Replicas::as_slice(positions).iter().map(holder).collect();
            Replicas::from_nodes(&nodes)
        };
        let copysets = placement::targets(&placed, self.replica_count())?;
        Some(copysets.iter().map(translate).collect())
    }

    /// Whether replicas of one slot have to share a zone.
    fn lacks_zones(&self) -> bool {
        let replicas = self.replica_count();
        replicas > 1 && zone_count(self.nodes.iter()) < replicas
    }
}

/// Everything that the targets, and the events for consensus, depend on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct PlacementInputs {
    ring: Ring,
    ranking: Ranking,
    /// By slot, the chosen replicas with the owner first. Empty while all nodes are healthy.
    current: Vec<Replicas>,
    removed: BTreeSet<NodeId>,
}

impl PlacementInputs {
    fn target(&self, slot: Slot, copyset: Replicas) -> Replicas {
        let Some(&current) = self.current.get(slot.index()) else {
            return copyset;
        };
        if self.ring.replica_count() > 1 {
            return self.ranking.target(copyset, current);
        }
        // No other node has the data of an unreplicated slot.
        let owner = current.as_slice().first().copied();
        let absent_owner = owner.filter(|&owner| self.ranking.rank(owner) == Some(Rank::Down));
        absent_owner.map_or(copyset, Replicas::single)
    }

    /// The nodes that take slots.
    fn active_nodes(&self) -> impl Iterator<Item = NodeId> {
        let ids = self.ring.nodes.iter().map(|node| node.node);
        ids.filter(|node| !self.ranking.excluded().contains(node))
    }
}

/// The current targets, and the inputs from which they were computed.
#[derive(Debug)]
pub(in crate::controller) struct Placement {
    /// The replica count in the catalog.
    desired_replicas: u8,
    /// How long a node may be down before its replicas are rebuilt elsewhere.
    repair_after: Duration,
    inputs: PlacementInputs,
    /// By slot. They are kept because they are costly, and change less often than the targets.
    copysets: Vec<Replicas>,
    /// By slot, with the target owner first. Empty until first computed.
    targets: Arc<Vec<Replicas>>,
}

impl Placement {
    pub(in crate::controller) fn new(desired_replicas: u8, repair_after: Duration) -> Self {
        Self {
            desired_replicas,
            repair_after,
            inputs: PlacementInputs::default(),
            copysets: Vec::new(),
            targets: Arc::default(),
        }
    }

    pub(in crate::controller) const fn desired_replicas(&self) -> u8 {
        self.desired_replicas
    }

    /// Takes effect at the next [`Self::update`].
    pub(in crate::controller) const fn set_desired_replicas(&mut self, replicas: u8) {
        self.desired_replicas = replicas;
    }

    pub(in crate::controller) const fn targets(&self) -> &Arc<Vec<Replicas>> {
        &self.targets
    }

    /// The number of nodes that take slots.
    pub(in crate::controller) fn node_count(&self) -> usize {
        self.inputs.active_nodes().count()
    }

    /// The number of replicas per slot: the configured number, or fewer if there are too few nodes
    /// for it.
    pub(in crate::controller) fn replica_count(&self) -> usize {
        self.inputs.ring.replica_count()
    }

    /// What [`Self::replica_count`] would be if `node` took no slots.
    pub(in crate::controller) fn replica_count_without(&self, node: NodeId) -> usize {
        let ring = &self.inputs.ring;
        let others = self.inputs.active_nodes().filter(|&other| other != node);
        effective_replicas(others.count(), ring.desired_replicas, ring.was_replicated)
    }

    /// Whether each replica has a zone to itself now, but would not if `node` took no slots.
    pub(in crate::controller) fn needs_zone_of(&self, node: NodeId) -> bool {
        let nodes = &self.inputs.ring.nodes;
        let replicas = self.replica_count();
        let remaining = zone_count(nodes.iter().filter(|other| other.node != node));
        replicas > 1 && zone_count(nodes.iter()) >= replicas && remaining < replicas
    }

    /// Recomputes the targets. If any input has changed, returns the events that inform consensus.
    pub(in crate::controller) fn update(
        &mut self,
        members: &Members,
        consensus: &Consensus,
    ) -> Option<Vec<ConsensusEvent>> {
        let inputs = self.gather_inputs(members, consensus);
        if inputs == self.inputs {
            return None;
        }

        if inputs.ring != self.inputs.ring {
            self.log_replica_count(&inputs.ring);
            // If no node can take slots, the previous copysets remain.
            if let Some(copysets) = inputs.ring.copysets() {
                self.copysets = copysets;
            }
        }
        let copysets = Slot::all().zip(&self.copysets);
        let targets = copysets.map(|(slot, &copyset)| inputs.target(slot, copyset));
        self.targets = Arc::new(targets.collect());

        self.inputs = inputs;
        Some(vec![
            // This comes first, because any event may start moves towards the previous targets.
            ConsensusEvent::TargetsChanged {
                targets: self.targets.to_vec(),
                ranking: self.inputs.ranking.clone(),
            },
            ConsensusEvent::NodesRemoved {
                nodes: self.inputs.removed.clone(),
            },
        ])
    }

    fn gather_inputs(&self, members: &Members, consensus: &Consensus) -> PlacementInputs {
        let ranking = self.ranking(members, consensus);
        let current = if ranking.are_all_healthy() {
            Vec::new()
        } else {
            let replicas = |slot| consensus.chosen(slot).map_or_default(owner_first);
            Slot::all().map(replicas).collect()
        };
        PlacementInputs {
            ring: self.ring(&ranking, members, consensus),
            ranking,
            current,
            removed: members.roster().removed().collect(),
        }
    }

    /// Ranks the members that hold replicas, or may be given some.
    fn ranking(&self, members: &Members, consensus: &Consensus) -> Ranking {
        let roster = members.roster();
        let mut candidates = BTreeMap::new();
        for entry in roster.entries().filter(|entry| entry.is_member()) {
            let node = entry.node;
            let takes_replicas =
                entry.status.may_hold_replicas() && !self.is_replaced(node, members, consensus);
            if takes_replicas || holds_slots(consensus, node) {
                let candidate = Candidate {
                    rank: rank(entry, members),
                    zone: entry.zone.clone().filter(|zone| !zone.is_empty()),
                    takes_replicas,
                    is_unavailable: members.is_down(node)
                        || entry.status.owner != OwnerEligibility::Eligible,
                };
                candidates.insert(node, candidate);
            }
        }
        let excluded = roster.entries().filter(|it| !it.status.may_hold_replicas());
        Ranking::new(candidates, excluded.map(|entry| entry.node).collect())
    }

    /// The ring has the nodes that take replicas. Only a lower replica count discards copies, so
    /// if those are too few for a replicated cluster, it has all nodes that hold replicas too.
    fn ring(&self, ranking: &Ranking, members: &Members, consensus: &Consensus) -> Ring {
        let history = members.roster().history();
        let mut entries: Vec<_> = current_members(members).collect();
        entries.retain(|entry| ranking.candidate(entry.node).is_some());
        entries.sort_by_key(|entry| entry.node);

        let takes_replicas = |entry: &&RosterEntry| {
            let candidate = ranking.candidate(entry.node);
            candidate.is_some_and(|it| it.takes_replicas)
        };
        let was_replicated = self.desired_replicas > 1
            && entries.iter().copied().filter(takes_replicas).count() < MIN_NODES_FOR_REPLICATION
            && members.others().next().is_some()
            && (history.was_replicated() || has_replicated_slots(consensus));
        if !was_replicated {
            entries.retain(takes_replicas);
        }

        let nodes: Vec<_> = entries
            .iter()
            .map(|it| placement_node(it, members))
            .collect();
        Ring {
            positions: inherited_positions(&nodes, history),
            nodes,
            desired_replicas: self.desired_replicas.into(),
            was_replicated,
        }
    }

    /// Whether the cluster has stopped waiting for a node that is down. With one replica it never
    /// does, since nobody else has the node's data.
    fn is_replaced(&self, node: NodeId, members: &Members, consensus: &Consensus) -> bool {
        let is_overdue =
            |down_for| should_replace(down_for, self.repair_after, || holds_slots(consensus, node));
        let down_for = members.down_for(node, clock::mono_now());
        self.desired_replicas > 1
            && (members.has_successor(node) || down_for.is_some_and(is_overdue))
    }

    fn log_replica_count(&self, new: &Ring) {
        // The whole cluster is stopping.
        if new.nodes.iter().all(|node| node.unavailable) {
            return;
        }
        let replicas = new.replica_count();
        if replicas == 2 {
            if self.replica_count() != 2 {
                tracing::warn!(
                    "only two nodes remain, and both keep every slot; grants stop while either is \
                     down, so add a third node"
                );
            }
        } else if replicas != new.desired_replicas && new.nodes.len() > 1 {
            // Every new cluster passes through this state. A single node is a deployment of its
            // own, not a cluster that lacks nodes.
            tracing::info!(
                desired = new.desired_replicas,
                nodes = new.nodes.len(),
                "slots are not replicated until the cluster has {MIN_NODES_FOR_REPLICATION} nodes; \
                 losing a node makes its keys unavailable"
            );
        } else if replicas != self.replica_count() {
            tracing::info!(replicas, "replica count changed");
        }

        if new.lacks_zones() && !self.inputs.ring.lacks_zones() {
            tracing::warn!(
                replicas,
                zones = zone_count(new.nodes.iter()),
                "there are fewer zones than replicas, so losing a zone makes keys unavailable; \
                 add nodes in another zone"
            );
        }
    }
}

/// The members, with only one of those that have had the same address and position in turn.
///
/// That is the one that is up. While two seem to be, or none, either will do: the position is the
/// same, so the slots of other nodes stay where they are.
fn current_members(members: &Members) -> impl Iterator<Item = &RosterEntry> {
    let roster = members.roster();
    let mut entries: Vec<_> = roster.entries().filter(|entry| entry.is_member()).collect();
    entries.sort_by_key(|entry| members.is_down(entry.node));

    let mut seen = BTreeSet::new();
    entries.into_iter().filter(move |&entry| {
        let position = roster.history().ring_position(entry.node);
        seen.insert((position, &entry.addresses))
    })
}

fn placement_node(entry: &RosterEntry, members: &Members) -> PlacementNode {
    PlacementNode {
        node: entry.node,
        weight: entry.weight,
        zone: entry.zone.clone().unwrap_or_default(),
        unavailable: !entry.status.may_own_slots() || members.is_down(entry.node),
    }
}

fn rank(entry: &RosterEntry, members: &Members) -> Rank {
    if members.is_down(entry.node) {
        return Rank::Down;
    }
    match entry.status.owner {
        _ if !entry.status.may_hold_replicas() => Rank::Leaving,
        OwnerEligibility::Eligible => Rank::Healthy,
        OwnerEligibility::Unfit(_) => Rank::Unfit,
        OwnerEligibility::Stopping | OwnerEligibility::Unknown => Rank::Stopping,
    }
}

fn owner_first(config: SlotConfig) -> Replicas {
    Replicas::from_nodes(&[&[config.owner], config.replicas.as_slice()].concat())
}

/// The inherited positions that `nodes` can use. If a replaced node has returned at another
/// address, only one of the two keeps the position, and the other is placed by its own id.
fn inherited_positions(
    nodes: &[PlacementNode],
    history: &RosterHistory,
) -> BTreeMap<NodeId, NodeId> {
    let mut taken: BTreeSet<NodeId> = nodes.iter().map(|node| node.node).collect();
    nodes
        .iter()
        .map(|node| (node.node, history.ring_position(node.node)))
        .filter(|&(_, position)| taken.insert(position))
        .collect()
}

/// A node without a zone counts as a zone of its own.
fn zone_count<'a>(nodes: impl Iterator<Item = &'a PlacementNode>) -> usize {
    let mut seen = BTreeSet::new();
    nodes
        .filter(|node| node.zone.is_empty() || seen.insert(node.zone.as_str()))
        .count()
}

/// Whether `node` is the owner or a replica of any slot.
pub(in crate::controller) fn holds_slots(consensus: &Consensus, node: NodeId) -> bool {
    consensus
        .chosen_configs()
        .any(|config| config.replicas.contains(node))
}

/// Whether any slot has several replicas.
pub(in crate::controller) fn has_replicated_slots(consensus: &Consensus) -> bool {
    consensus
        .chosen_configs()
        .any(|config| config.replicas.quorum() > 1)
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
            placement.inputs.ring.desired_replicas = replicas.into();
            for (zone, id) in zones.into_iter().zip(1..) {
                placement.inputs.ring.nodes.push(PlacementNode {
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
    fn a_position_is_used_by_one_node_only() {
        let mut history = RosterHistory::default();
        for heir in [2, 3] {
            history.merge(&RosterHistory::inherited(NodeId(heir), NodeId(7)));
        }
        let positions = |ids: &[u128]| {
            let node = |&id: &u128| PlacementNode {
                node: NodeId(id),
                weight: 1,
                zone: String::new(),
                unavailable: false,
            };
            let nodes: Vec<_> = ids.iter().map(node).collect();
            inherited_positions(&nodes, &history)
        };
        assert_eq!(positions(&[1, 3]), [(NodeId(3), NodeId(7))].into());
        assert_eq!(positions(&[2, 3]), [(NodeId(2), NodeId(7))].into());
        assert_eq!(positions(&[2, 3, 7]), BTreeMap::new());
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
            let is_replaced = should_replace(down_for, REPAIR_AFTER, holds_slots);
            placement::targets(&nodes[usize::from(is_replaced)..], 3).unwrap()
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

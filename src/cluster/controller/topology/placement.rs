//! Computes each slot's *target* replicas from the roster, the replica count, and the nodes that
//! are down. Targets are advisory: consensus moves slots towards them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::protocol::member_status::OwnerEligibility;
use ratelimit_core::routing::placement;
use ratelimit_core::routing::placement::{
    MIN_NODES_FOR_REPLICATION, PlacementNode, effective_replicas,
};
use ratelimit_core::types::{NodeId, Replicas, Slot};
use ratelimit_engine::clock;

use super::members::Members;
use crate::consensus::{Consensus, ConsensusEvent};
use crate::gossip::history::RosterHistory;
use crate::gossip::roster::RosterEntry;

/// Everything that the targets, and the events for consensus, depend on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct PlacementInputs {
    nodes: Vec<PlacementNode>,
    /// Those of `nodes` that are draining, but keep their replicas because too few others remain.
    draining: BTreeSet<NodeId>,
    /// By slot, the [`ranked_replicas`]. Only determined while any of `nodes` are `draining`, or
    /// some are `down` and others `handing_off`.
    current_replicas: Vec<Replicas>,
    /// The ring positions that any of `nodes` have inherited, by node.
    positions: BTreeMap<NodeId, NodeId>,
    desired_replicas: usize,
    /// See [`effective_replicas`]. Only determined while there are too few nodes.
    was_replicated: bool,
    /// Unreplicated slots whose owners are down, with those owners. No other node can take them.
    unavailable_slots: Vec<(Slot, NodeId)>,
    removed: BTreeSet<NodeId>,
    /// The nodes that may hold no replicas.
    excluded: BTreeSet<NodeId>,
    /// The nodes that should give up their slots without delay.
    unavailable: BTreeSet<NodeId>,
    /// The nodes that should give up their slots without delay, if a fit replica can take them.
    unfit: BTreeSet<NodeId>,
    /// The nodes that are up, but stopping or unfit.
    handing_off: BTreeSet<NodeId>,
    down: BTreeSet<NodeId>,
}

impl PlacementInputs {
    fn replica_count(&self) -> usize {
        effective_replicas(self.nodes.len(), self.desired_replicas, self.was_replicated)
    }

    /// The nodes that take slots.
    fn active_nodes(&self) -> impl Iterator<Item = NodeId> {
        let ids = self.nodes.iter().map(|node| node.node);
        ids.filter(|node| !self.draining.contains(node))
    }

    /// Returns `None` if no node can take slots.
    fn targets(&self) -> Option<Vec<Replicas>> {
        // Place each node under the id of its position, and then translate back.
        let mut placed = self.nodes.clone();
        let mut holders = BTreeMap::new();
        for node in &mut placed {
            if let Some(&position) = self.positions.get(&node.node) {
                holders.insert(position, node.node);
                node.node = position;
            }
        }
        let mut targets = placement::targets(&placed, self.replica_count())?;
        if !holders.is_empty() {
            let holder = |position| *holders.get(position).unwrap_or(position);
            let translate = |positions| {
                let nodes: Vec<NodeId> = Replicas::as_slice(positions).iter().map(holder).collect();
                Replicas::from_nodes(&nodes)
            };
            targets = targets.iter().map(translate).collect();
        }

        if !self.draining.is_empty() {
            for (target, &current) in targets.iter_mut().zip(&self.current_replicas) {
                *target = self.target_while_short(*target, current);
            }
        }
        for &(slot, owner) in &self.unavailable_slots {
            targets[slot.index()] = Replicas::single(owner);
        }
        for target in &mut targets {
            *target = self.with_fit_owner(*target);
        }
        for (target, &current) in targets.iter_mut().zip(&self.current_replicas) {
            if self.blocks_hand_off(*target, current) {
                *target = self.fittest_first(current);
            }
        }
        Some(targets)
    }

    /// Replaces an unfit owner with the first replica that is available and fit, if there is one.
    fn with_fit_owner(&self, target: Replicas) -> Replicas {
        let is_unfit = |node: &NodeId| self.unfit.contains(node);
        if !target.as_slice().first().is_some_and(is_unfit) {
            return target;
        }
        self.fittest_first(target)
    }

    fn fittest_first(&self, replicas: Replicas) -> Replicas {
        let is_available = |id| self.nodes.iter().any(|it| it.node == id && !it.unavailable);
        let mut nodes = replicas.as_slice().to_vec();
        nodes.sort_by_key(|node| (!is_available(*node), self.unfit.contains(node)));
        Replicas::from_nodes(&nodes)
    }

    /// Whether one of the `current` replicas must give up its slots, but could not hand this one to
    /// the owner in `target`. The slot then has to make do with the replicas that it has.
    ///
    /// Suppose that D is down when N joins, and a slot on {A, B, C} gets the target {N, A, D}. That
    /// move waits for D. If A then falls sick or stops, B must take over, because N has no copy.
    fn blocks_hand_off(&self, target: Replicas, current: Replicas) -> bool {
        let target_owner = target.as_slice().first();
        self.handing_off.iter().any(|&node| current.contains(node))
            && self.down.iter().any(|&node| target.contains(node))
            && target_owner.is_some_and(|&owner| !current.contains(owner))
    }

    /// A slot's target while too few nodes take slots. Each available node gets a replica, and
    /// some of the `current` replicas stay to fill the other places. So a draining node keeps
    /// replicas, but is never given one.
    ///
    /// For example, if only A and B are available, a slot on {C, D, A} gets {A, B, C}, even if the
    /// ring proposes {A, B, E}.
    fn target_while_short(&self, proposed: Replicas, current: Replicas) -> Replicas {
        let available = self.nodes.iter().filter(|node| !node.unavailable);
        let mut candidates: Vec<NodeId> = available.map(|node| node.node).collect();
        candidates.sort_by_key(|node| proposed.as_slice().first() != Some(node));
        candidates.extend(current.as_slice());

        let distinct = Replicas::from_nodes(&candidates);
        let count = self.replica_count().min(distinct.as_slice().len());
        Replicas::from_nodes(&distinct.as_slice()[..count])
    }

    /// Whether replicas of one slot have to share a zone.
    fn lacks_zones(&self) -> bool {
        let replicas = self.replica_count();
        replicas > 1 && zone_count(self.nodes.iter()) < replicas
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
    /// By slot, with the target owner first. Empty until first computed.
    targets: Arc<Vec<Replicas>>,
}

impl Placement {
    pub(in crate::controller) fn new(desired_replicas: u8, repair_after: Duration) -> Self {
        Self {
            desired_replicas,
            repair_after,
            inputs: PlacementInputs::default(),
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
        self.inputs.replica_count()
    }

    /// What [`Self::replica_count`] would be if `node` took no slots.
    pub(in crate::controller) fn replica_count_without(&self, node: NodeId) -> usize {
        let inputs = &self.inputs;
        let others = inputs.active_nodes().filter(|&other| other != node);
        effective_replicas(
            others.count(),
            inputs.desired_replicas,
            inputs.was_replicated,
        )
    }

    /// Whether each replica has a zone to itself now, but would not if `node` took no slots.
    pub(in crate::controller) fn needs_zone_of(&self, node: NodeId) -> bool {
        let nodes = &self.inputs.nodes;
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

        let nodes_changed = inputs.nodes != self.inputs.nodes
            || inputs.desired_replicas != self.inputs.desired_replicas
            || inputs.replica_count() != self.replica_count();
        if nodes_changed {
            self.log_replica_count(&inputs);
        }
        let targets_changed = nodes_changed
            || inputs.current_replicas != self.inputs.current_replicas
            || inputs.unfit != self.inputs.unfit
            || inputs.handing_off != self.inputs.handing_off
            || inputs.down != self.inputs.down
            || inputs.positions != self.inputs.positions
            || inputs.unavailable_slots != self.inputs.unavailable_slots;
        // If no node can take slots, the previous targets remain.
        if targets_changed && let Some(targets) = inputs.targets() {
            self.targets = Arc::new(targets);
        }

        self.inputs = inputs;
        Some(vec![
            // This comes first, because any event may start moves towards the previous targets.
            ConsensusEvent::NodesExcluded {
                nodes: self.inputs.excluded.clone(),
            },
            ConsensusEvent::NodesRemoved {
                nodes: self.inputs.removed.clone(),
            },
            ConsensusEvent::NodesUnfit {
                nodes: self.inputs.unfit.clone(),
            },
            ConsensusEvent::TargetsChanged {
                targets: self.targets.to_vec(),
                unavailable: &self.inputs.unavailable | &self.inputs.unfit,
            },
        ])
    }

    fn gather_inputs(&self, members: &Members, consensus: &Consensus) -> PlacementInputs {
        let desired_replicas = usize::from(self.desired_replicas);
        let history = members.roster().history();
        let in_a_hurry = nodes_in_a_hurry(members, consensus);
        // An unfit node that is drained has no deadline.
        let can_wait = !in_a_hurry.iter().any(|&node| is_stopping(node, members));
        let (mut nodes, replaced) = self.ring_nodes(members, consensus, can_wait);

        // Only a lower replica count discards copies. So while too few nodes remain, those that are
        // draining keep their replicas, and failing that, those that should be replaced do.
        let is_short = |nodes: &[PlacementNode]| nodes.len() < MIN_NODES_FOR_REPLICATION;
        let was_replicated = desired_replicas > 1
            && is_short(&nodes)
            && members.others().next().is_some()
            && (history.was_replicated() || has_replicated_slots(consensus));
        let mut draining = BTreeSet::new();
        if was_replicated {
            for entry in current_members(members) {
                if entry.status.is_draining() && holds_slots(consensus, entry.node) {
                    draining.insert(entry.node);
                    nodes.push(placement_node(entry, members));
                }
            }
        }
        if is_short(&nodes) {
            let has_replicas = |node: &PlacementNode| holds_slots(consensus, node.node);
            nodes.extend(replaced.into_iter().filter(has_replicas));
        }
        nodes.sort_by_key(|node| node.node);

        let handing_off = nodes_handing_off(members);
        let down = members.down_nodes();
        let may_block_hand_offs = !handing_off.is_empty() && !down.is_empty();
        let current_replicas = if draining.is_empty() && !may_block_hand_offs {
            Vec::new()
        } else {
            let ranked = |slot| ranked_replicas(slot, members, consensus);
            Slot::all().map(ranked).collect()
        };
        let entries = members.roster().entries();
        let excluded = entries.filter(|entry| !entry.status.may_hold_replicas());
        let unavailable = nodes.iter().filter(|node| node.unavailable);

        let mut inputs = PlacementInputs {
            unavailable: unavailable
                .map(|node| node.node)
                .chain(in_a_hurry)
                .collect(),
            unfit: members.unfit_nodes().into_keys().collect(),
            excluded: excluded.map(|entry| entry.node).collect(),
            positions: inherited_positions(&nodes, history),
            nodes,
            draining,
            handing_off,
            down,
            current_replicas,
            desired_replicas,
            was_replicated,
            unavailable_slots: Vec::new(),
            removed: members.roster().removed().collect(),
        };
        if inputs.replica_count() == 1 {
            inputs.unavailable_slots = slots_owned_by(&inputs.down, consensus);
        }
        inputs
    }

    /// The nodes on the ring: those that keep their place, and those that should be replaced.
    ///
    /// A node that is down receives no new slots. With one replica it keeps those that it has,
    /// since nobody else has their data. With more, it is eventually replaced.
    ///
    /// A slot moves only once all of its targets have its data. So unless the moves `can_wait`, a
    /// node that is down is replaced at once. Suppose that D is dead, and L stops while a slot on
    /// {A, D, L} waits to become {A, B, D}. That slot would be left without a quorum. D may yet be
    /// alive, so it remains a member, and gets its place back when it returns. The same goes for a
    /// slow node, which may never catch up with a busy slot, unless it is needed for a quorum.
    fn ring_nodes(
        &self,
        members: &Members,
        consensus: &Consensus,
        can_wait: bool,
    ) -> (Vec<PlacementNode>, Vec<PlacementNode>) {
        let now = clock::mono_now();
        let eligible = || current_members(members).filter(|it| it.status.may_hold_replicas());
        let running =
            eligible().filter(|it| it.status.may_own_slots() && !members.is_down(it.node));
        let can_spare_one = running.count() >= MIN_NODES_FOR_REPLICATION;

        let is_replaced = |node| {
            let is_overdue = |down_for| {
                should_replace(down_for, self.repair_after, || holds_slots(consensus, node))
            };
            let holds_up_moves = members.is_down(node) || (members.is_slow(node) && can_spare_one);
            self.desired_replicas > 1
                && (members.has_successor(node)
                    || (holds_up_moves && !can_wait)
                    || members.down_for(node, now).is_some_and(is_overdue))
        };
        eligible()
            .map(|entry| placement_node(entry, members))
            .partition(|node| !is_replaced(node.node))
    }

    fn log_replica_count(&self, new: &PlacementInputs) {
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

/// The draining nodes that cannot wait for paced moves, because they are stopping or unfit.
fn nodes_in_a_hurry(members: &Members, consensus: &Consensus) -> Vec<NodeId> {
    let is_in_a_hurry = |entry: &&RosterEntry| {
        entry.status.is_draining()
            && entry.status.owner != OwnerEligibility::Eligible
            && !members.is_down(entry.node)
            && holds_slots(consensus, entry.node)
    };
    let in_a_hurry = members.roster().entries().filter(is_in_a_hurry);
    in_a_hurry.map(|entry| entry.node).collect()
}

fn is_stopping(node: NodeId, members: &Members) -> bool {
    let entry = members.roster().get(node);
    entry.is_some_and(|entry| entry.status.owner == OwnerEligibility::Stopping)
}

/// The nodes on the ring that are up, but should own no slots.
fn nodes_handing_off(members: &Members) -> BTreeSet<NodeId> {
    let on_ring = members.roster().ring_members();
    on_ring
        .filter(|entry| entry.status.owner != OwnerEligibility::Eligible)
        .map(|entry| entry.node)
        .filter(|&node| !members.is_down(node))
        .collect()
}

/// The slot's chosen replicas, with those first that are best kept: the owner, and then the others
/// that are up and not slow.
fn ranked_replicas(slot: Slot, members: &Members, consensus: &Consensus) -> Replicas {
    let Some(chosen) = consensus.chosen(slot) else {
        return Replicas::default();
    };
    let mut nodes = chosen.replicas.as_slice().to_vec();
    nodes.sort_by_key(|&node| {
        let is_follower = node != chosen.owner;
        (
            members.is_down(node),
            members.is_slow(node),
            is_follower,
            node,
        )
    });
    Replicas::from_nodes(&nodes)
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
    fn a_draining_node_keeps_replicas_while_nodes_are_short_but_gets_no_new_one() {
        let set = |ids: [u128; 3]| Replicas::from_nodes(&ids.map(NodeId));
        let node = |id| PlacementNode {
            node: NodeId(id),
            weight: 1,
            zone: String::new(),
            unavailable: id > 2,
        };
        let inputs = PlacementInputs {
            nodes: (1..=5).map(node).collect(),
            draining: (3..=5).map(NodeId).collect(),
            current_replicas: vec![set([4, 3, 1]); Slot::count()],
            desired_replicas: 3,
            was_replicated: true,
            ..PlacementInputs::default()
        };
        for target in inputs.targets().unwrap() {
            assert!(
                [set([1, 2, 4]), set([2, 1, 4])].contains(&target),
                "{target:?}"
            );
        }
    }

    #[test]
    fn an_unfit_node_owns_slots_only_if_no_fit_one_is_available() {
        for (unfit, down, replicas, expected) in [
            (vec![1], vec![], 3, vec![2, 3]),
            (vec![1], vec![2], 3, vec![3]),
            (vec![1, 3], vec![2], 3, vec![1, 3]),
            (vec![1, 2, 3], vec![], 3, vec![1, 2, 3]),
            (vec![1], vec![], 1, vec![1, 2, 3]),
        ] {
            let node = |id| PlacementNode {
                node: NodeId(id),
                weight: 1,
                zone: String::new(),
                unavailable: down.contains(&id),
            };
            let inputs = PlacementInputs {
                nodes: (1..=3).map(node).collect(),
                unfit: unfit.iter().copied().map(NodeId).collect(),
                desired_replicas: replicas,
                ..PlacementInputs::default()
            };
            let targets = inputs.targets().unwrap();
            assert!(targets.iter().all(|it| it.as_slice().len() == replicas));
            let owners: BTreeSet<_> = targets.iter().map(|it| it.as_slice()[0].0).collect();
            assert_eq!(Vec::from_iter(owners), expected, "{unfit:?}, {down:?}");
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

//! The reasons why it is not yet safe to stop a node.
//!
//! The probe `/readyz?in_sync=1` calls [`Obstacle::find`] with its own node's view.
//! `ratelimitctl status` and `ratelimitctl node ok-to-stop` call it with the view of each node.
//!
//! It is not enough that all replicas are in sync right now. A node that has returned catches up
//! first, and then takes its slots back, one batch after another. Each batch is frozen for a moment,
//! and its replicas are in sync again only once they have adopted the new epoch. Between two batches
//! nothing looks amiss. So a hand-off is an obstacle from the time at which it is planned.

use ratelimit_client::admin::{
    OwnerEligibility, ReplicaGroup, RingReplicas, RingStatus, UnfitReason,
};

use super::format::{DisplayNodeId, number, plural};
use super::report::find_member;
use super::slots::SlotAssignment;

/// The node that is to be stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Candidate {
    Any,
    /// This node, which is not the one that reports. It need not wait for its own replicas, nor for
    /// the slots that it takes or has to give up. Otherwise an unhealthy node could never stop.
    Node(DisplayNodeId),
}

/// Why it is not yet safe to stop a node, in one node's view. The most telling reasons come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// No quorum should depend on the reporting node, because it is about to exit.
    ShuttingDown,
    /// No quorum should depend on the reporting node, because of its network, disk space or clock.
    Unfit(UnfitReason),
    /// The reporting node is too busy to list its replicas, or its disk has stalled.
    Unknown,
    /// It serves slots that have no in-sync replica to spare.
    BareQuorum { slots: u64 },
    /// Slots have yet to be handed to the nodes that should own them.
    PendingHandOffs { slots: u64 },
    /// It holds replicas that do not follow their owners, or has yet to receive some.
    Behind { slots: u32, held: u32 },
}

impl Obstacle {
    /// Returns why it is not yet safe to stop `candidate`, according to the node that reports `ring`.
    pub fn find(ring: &RingStatus, candidate: Candidate) -> Option<Self> {
        let status = ring.own_entry().map_or_default(|own| own.status);
        let held = ring.replicas.as_ref().map_or(0, |replicas| replicas.held);
        let has_drained = status.is_draining() && held == 0 && ring.owned() == 0;
        if has_drained {
            return None;
        }
        match status.owner {
            OwnerEligibility::Stopping => return Some(Self::ShuttingDown),
            OwnerEligibility::Unknown => return Some(Self::Unknown),
            // Load alone can make a node slow, so it counts as a replica while it stays in sync.
            OwnerEligibility::Eligible
            | OwnerEligibility::Unfit(UnfitReason::SlowDisk | UnfitReason::ShortOfCpu) => {}
            OwnerEligibility::Unfit(reason) => return Some(Self::Unfit(reason)),
        }
        let Some(replicas) = &ring.replicas else {
            return Some(Self::Unknown);
        };

        let slots = slots_that_need(candidate, replicas);
        if slots > 0 {
            return Some(Self::BareQuorum { slots });
        }
        let slots = pending_hand_offs(ring, candidate);
        if slots > 0 {
            return Some(Self::PendingHandOffs { slots });
        }
        let slots = replicas.behind;
        (slots > 0).then_some(Self::Behind { slots, held })
    }

    /// Describes the obstacle, calling the node that has reported it `reporter`.
    pub fn describe(self, reporter: &str) -> String {
        match self {
            Self::ShuttingDown => format!("{reporter} is shutting down"),
            Self::Unfit(reason) => format!(
                "{reporter} is unfit ({}), and quorums would depend on it; repair it first",
                reason.as_str()
            ),
            Self::Unknown => format!("{reporter} does not report the state of its replicas"),
            Self::BareQuorum { slots } => {
                let slots = plural(slots, "slot");
                format!("{reporter} serves {slots} with no in-sync replica to spare")
            }
            Self::PendingHandOffs { slots } => {
                let slots = plural(slots, "slot");
                format!("{slots} must still move to another owner")
            }
            Self::Behind { slots, held } => {
                let slots = number(slots);
                let held = plural(held, "replica");
                format!("{reporter} is behind with {slots} of its {held}")
            }
        }
    }
}

/// Counts the served slots that would have no quorum without `candidate`. Slots that are meant to
/// have one replica do not count, because waiting would not give them another.
fn slots_that_need(candidate: Candidate, replicas: &RingReplicas) -> u64 {
    let needs_candidate = |group: &ReplicaGroup| {
        let is_replicated = replicas.possible > 1 || group.replicas.len() > 1;
        let critical = critical_replicas(group);
        let is_critical = match candidate {
            Candidate::Any => !critical.is_empty(),
            Candidate::Node(node) => critical.contains(&node),
        };
        is_replicated && is_critical
    };
    let runs = replicas.runs.iter();
    runs.filter(|&&run| replicas.group_of(run).is_some_and(needs_candidate))
        .map(|run| u64::from(run.slots))
        .sum()
}

/// Counts the slots that are not at their target owner.
///
/// That leaves out those that move to `candidate`, and those that leave it because it is unfit or
/// may own none. Stopping it cancels the former, and only hurries the latter.
fn pending_hand_offs(ring: &RingStatus, candidate: Candidate) -> u64 {
    let is_candidate = |node| candidate == Candidate::Node(node);
    let is_evacuated = |node| {
        let status = find_member(ring, node).map_or_default(|member| member.status);
        is_candidate(node) && (!status.may_own_slots() || status.unfit_reason().is_some())
    };
    let moves = SlotAssignment::from_ring(ring).moves();
    moves
        .iter()
        .filter(|planned| !is_candidate(planned.to) && !planned.from.is_some_and(is_evacuated))
        .map(|planned| planned.slots)
        .sum()
}

pub(super) fn in_sync_replicas(group: &ReplicaGroup) -> Vec<DisplayNodeId> {
    (0..u8::BITS)
        .zip(&group.replicas)
        .filter(|(bit, _)| group.in_sync & (1 << bit) != 0)
        .map(|(_, node)| DisplayNodeId(*node))
        .collect()
}

/// The replicas whose loss would leave `group` without a quorum that is in sync.
pub(super) fn critical_replicas(group: &ReplicaGroup) -> Vec<DisplayNodeId> {
    let in_sync = in_sync_replicas(group);
    let quorum = group.replicas.len() / 2 + 1;
    if in_sync.len() > quorum {
        return Vec::new();
    }
    in_sync
}

#[cfg(test)]
mod tests {
    use ratelimit_client::admin::ReplicaEligibility;

    use super::*;
    use crate::overview::fixtures::{node_id, owner_runs, replicas_mut, replicated, ring_mut};
    use crate::overview::{ClusterSnapshot, Health, HealthState, NodeReply};

    /// The number of nodes in each test.
    const NODES: u16 = 4;

    /// What the probe of the first node finds, and the nodes that `ok-to-stop` lets stop. Checks
    /// that `status` agrees with both.
    fn verdicts(replies: &[NodeReply]) -> (Option<Obstacle>, Vec<u16>) {
        let cluster = ClusterSnapshot::new(replies);
        let probe = Obstacle::find(&cluster.reports[0].ring, Candidate::Any);
        let may_stop = |&node: &u16| cluster.why_not_stop(DisplayNodeId(node_id(node))).is_none();
        let stoppable: Vec<u16> = (1..=NODES).filter(may_stop).collect();

        let tolerates_loss = cluster.redundancy.tolerates_node_loss();
        let summary = cluster.redundancy.summary(|node| node.to_string());
        assert_eq!(tolerates_loss, probe.is_none());
        assert_eq!(tolerates_loss, stoppable.len() == usize::from(NODES));
        assert_eq!(tolerates_loss, summary.contains("tolerates"), "{summary}");
        let is_healthy = Health::new(&cluster).state == HealthState::Healthy;
        assert_eq!(tolerates_loss, is_healthy);
        (probe, stoppable)
    }

    #[test]
    fn any_node_of_a_settled_cluster_may_stop() {
        assert_eq!(verdicts(&replicated(NODES)), (None, vec![1, 2, 3, 4]));
    }

    #[test]
    fn an_owner_reports_a_replica_that_is_not_in_sync() {
        // The first node's slots are on nodes 1, 2 and 3, and node 3 lags.
        let mut replies = replicated(NODES);
        replicas_mut(&mut replies[0]).groups[0].in_sync = 0b011;
        let obstacle = Obstacle::BareQuorum { slots: 1024 };
        assert_eq!(verdicts(&replies), (Some(obstacle), vec![3, 4]));
    }

    #[test]
    fn two_replicas_have_none_to_spare() {
        let mut replies = replicated(NODES);
        let replicas = replicas_mut(&mut replies[0]);
        replicas.possible = 2;
        replicas.groups[0].replicas.truncate(2);
        let obstacle = Obstacle::BareQuorum { slots: 1024 };
        assert_eq!(verdicts(&replies), (Some(obstacle), vec![3, 4]));
    }

    #[test]
    fn a_hand_off_is_an_obstacle_before_it_begins() {
        // Node 2 has yet to take 24 slots back from node 1.
        let runs = [
            (24, 0, 1),
            (1000, 0, 0),
            (1024, 1, 1),
            (1024, 2, 2),
            (1024, 3, 3),
        ];
        let mut replies = replicated(NODES);
        for reply in &mut replies {
            ring_mut(reply).runs = owner_runs(&runs);
        }
        let obstacle = Obstacle::PendingHandOffs { slots: 24 };
        assert_eq!(verdicts(&replies), (Some(obstacle), vec![2]));
    }

    #[test]
    fn only_the_node_that_is_behind_may_stop() {
        let mut replies = replicated(NODES);
        replicas_mut(&mut replies[0]).behind = 7;
        let obstacle = Obstacle::Behind {
            slots: 7,
            held: 2048,
        };
        assert_eq!(verdicts(&replies), (Some(obstacle), vec![1]));
    }

    #[test]
    fn only_the_node_that_loses_packets_may_stop() {
        let mut replies = replicated(NODES);
        for reply in &mut replies {
            let ring = ring_mut(reply);
            ring.nodes[0].status.owner = OwnerEligibility::Unfit(UnfitReason::LosingPackets);
            ring.runs[0].target = Some(1);
        }
        let obstacle = Obstacle::Unfit(UnfitReason::LosingPackets);
        assert_eq!(verdicts(&replies), (Some(obstacle), vec![1]));
    }

    #[test]
    fn a_node_that_does_not_list_its_replicas_is_not_in_sync() {
        let mut replies = replicated(NODES);
        ring_mut(&mut replies[0]).replicas = None;
        assert_eq!(verdicts(&replies), (Some(Obstacle::Unknown), vec![]));
    }

    #[test]
    fn nobody_waits_for_a_node_that_has_drained() {
        let mut replies = replicated(NODES);
        replicas_mut(&mut replies[0]).held = 0;
        let ring = ring_mut(&mut replies[0]);
        ring.runs = owner_runs(&[(4096, 1, 1)]);
        ring.nodes[0].status.replica = ReplicaEligibility::Drained;
        ring.nodes[0].status.owner = OwnerEligibility::Stopping;
        assert_eq!(Obstacle::find(ring, Candidate::Any), None);
    }
}

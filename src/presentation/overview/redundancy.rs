//! How well the slots are replicated, and what the loss of one more node would stop.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use ratelimit_client::admin::{ReplicaGroup, RingReplicas};

use super::format::{DisplayNodeId, join, plural};
use super::obstacle::{Candidate, Obstacle, critical_replicas, in_sync_replicas};
use super::report::{NodeReply, NodeReport};
use super::slots::{SlotAssignment, most_common};

/// A message names at most this many nodes or pairs, and counts the rest.
const MAX_LISTED: usize = 3;

const NO_REDUNDANCY: &str = "if a node fails, its keys are unavailable until it returns";

pub(super) const TWO_COPIES: &str = "both keep every key, but grants stop while either is down";

/// The replication state of the cluster, as the owner of each slot reports it.
///
/// A slot survives the loss of a node if a quorum of in-sync replicas remains. Lagging replicas do
/// not count, even though they may catch up soon.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Redundancy {
    /// The configured number of replicas, if any node has reported it.
    pub wanted: Option<u8>,
    /// The number of replicas that the current members allow.
    pub possible: u8,
    /// Nodes that accept slots.
    pub members: u32,
    slot_count: u64,
    /// Whether any served slot has several replicas. It may, for a while, after `possible` drops to 1.
    pub has_replicated_slots: bool,
    /// Served slots with fewer in-sync replicas than `possible`.
    pub under_replicated: u64,
    /// Slots that no responding node serves.
    pub unserved: u64,
    pub without_quorum: u64,
    /// For each node, the number of slots that its loss would stop, if any.
    pub critical_slots: BTreeMap<DisplayNodeId, u64>,
    /// The main reason why it is not yet safe to stop a node, and the member that reports it.
    obstacle: Option<(Obstacle, DisplayNodeId)>,
    served_by_node: BTreeMap<DisplayNodeId, u64>,
    unserved_by_owner: BTreeMap<Option<DisplayNodeId>, u64>,
    has_unreachable_nodes: bool,
    /// Pairs of responding members whose replication stream is down.
    disconnected: BTreeSet<(DisplayNodeId, DisplayNodeId)>,
}

impl Redundancy {
    pub(super) fn new(replies: &[NodeReply], slots: &SlotAssignment) -> Self {
        let reports: Vec<_> = replies.iter().filter_map(NodeReply::response).collect();
        let settings = || {
            reports
                .iter()
                .filter_map(|report| report.ring.replicas.as_ref())
        };
        let statuses = reports.iter().filter_map(|report| report.status.as_ref());
        let mut this = Self {
            wanted: most_common(settings().map(|s| s.wanted)),
            possible: most_common(settings().map(|s| s.possible)).unwrap_or(0),
            members: most_common(settings().map(|s| s.members)).unwrap_or(0),
            slot_count: slots.slot_count(),
            without_quorum: statuses.map(|status| status.without_quorum).sum(),
            has_unreachable_nodes: reports.len() < replies.len(),
            disconnected: disconnected_pairs(&reports),
            obstacle: find_obstacle(&reports, Candidate::Any),
            ..Self::default()
        };

        // By slot: the node that serves it, and the replicas that this node reports.
        let mut groups = vec![None; slots.owners.len()];
        for report in &reports {
            let Some(replicas) = &report.ring.replicas else {
                continue;
            };
            for (slot, group) in served_slots(replicas, groups.len()) {
                // If two nodes claim to serve a slot, believe the one that most call its owner.
                if groups[slot].is_none() || slots.owners[slot] == Some(report.node()) {
                    groups[slot] = Some((report.node(), group));
                }
            }
        }

        for (group, &owner) in groups.into_iter().zip(&slots.owners) {
            if let Some((node, group)) = group {
                *this.served_by_node.entry(node).or_default() += 1;
                this.add_served_slot(group);
            } else {
                *this.unserved_by_owner.entry(owner).or_default() += 1;
                // If no node has listed its slots, nothing is known about which are served.
                if this.wanted.is_some() {
                    this.unserved += 1;
                }
            }
        }
        this
    }

    pub(super) fn served_by(&self, node: DisplayNodeId) -> u64 {
        self.served_by_node.get(&node).copied().unwrap_or(0)
    }

    /// Returns how many slots of `owner` no responding node lists as served.
    pub(super) fn unserved_of(&self, owner: Option<DisplayNodeId>) -> u64 {
        self.unserved_by_owner.get(&owner).copied().unwrap_or(0)
    }

    fn add_served_slot(&mut self, group: &ReplicaGroup) {
        if in_sync_replicas(group).len() < usize::from(self.possible) {
            self.under_replicated += 1;
        }
        self.has_replicated_slots |= group.replicas.len() > 1;
        for node in critical_replicas(group) {
            *self.critical_slots.entry(node).or_default() += 1;
        }
    }

    /// Returns whether every slot would survive the loss of any one node, and no node reports an
    /// [`Obstacle`].
    pub fn tolerates_node_loss(&self) -> bool {
        self.wanted.is_some_and(|wanted| wanted > 1)
            && self.unserved == 0
            && self.without_quorum == 0
            && self.critical_slots.is_empty()
            && self.obstacle.is_none()
    }

    /// Describes why it is not yet safe to stop a node, if some node reports an [`Obstacle`].
    pub fn describe_obstacle(&self, name: impl Fn(DisplayNodeId) -> String) -> Option<String> {
        let (obstacle, reporter) = self.obstacle?;
        Some(obstacle.describe(&name(reporter)))
    }

    /// Describes the fault tolerance in one line, calling each node by `name`.
    pub fn summary(&self, name: impl Fn(DisplayNodeId) -> String) -> String {
        let mut parts = Vec::new();
        if self.unserved > 0 {
            let node = if self.has_unreachable_nodes {
                "reachable node"
            } else {
                "node"
            };
            let slots = plural(self.unserved, "slot");
            parts.push(format!("{slots} not served by any {node}"));
        }
        parts.extend(self.quorum_warning());
        if self.unserved == 0 || self.unserved < self.slot_count {
            parts.push(self.describe_served_slots(name, parts.is_empty()));
        }
        parts.join("; ")
    }

    pub(super) fn quorum_warning(&self) -> Option<String> {
        (self.without_quorum > 0).then(|| {
            let slots = plural(self.without_quorum, "slot");
            format!("{slots} without a quorum, unable to grant permits")
        })
    }

    pub(super) fn under_replication_warning(&self) -> Option<String> {
        (self.under_replicated > 0).then(|| {
            let slots = plural(self.under_replicated, "slot");
            let possible = self.possible;
            format!("{slots} under-replicated (fewer than {possible} in-sync replicas)")
        })
    }

    pub fn disconnection_warning(&self, name: impl Fn(DisplayNodeId) -> String) -> Option<String> {
        let pairs = self.disconnected_pairs(name)?;
        Some(format!(
            "replication is down between {pairs}; see their logs"
        ))
    }

    pub(super) fn has_broken_links(&self) -> bool {
        !self.disconnected.is_empty()
    }

    pub(super) fn broken_links(&self) -> impl Iterator<Item = (DisplayNodeId, DisplayNodeId)> {
        self.disconnected.iter().copied()
    }

    pub(super) fn disconnected_pairs(
        &self,
        name: impl Fn(DisplayNodeId) -> String,
    ) -> Option<String> {
        if !self.has_broken_links() {
            return None;
        }
        let pairs = self
            .disconnected
            .iter()
            .map(|&(a, b)| format!("{} and {}", name(a), name(b)));
        Some(abbreviate(pairs))
    }

    fn describe_served_slots(
        &self,
        name: impl Fn(DisplayNodeId) -> String,
        all_served: bool,
    ) -> String {
        let Some(wanted) = self.wanted else {
            return "no node reports its replicas".to_owned();
        };
        match wanted {
            1 => format!("1 replica per slot: {NO_REDUNDANCY}"),
            _ if self.possible == 2 => {
                format!("{wanted} replicas are configured, but only 2 nodes remain: {TWO_COPIES}")
            }
            _ if self.possible < wanted => format!(
                "{wanted} replicas are configured, but with only {} each slot has one: \
                 {NO_REDUNDANCY}",
                plural(self.members, "active node")
            ),
            _ => match self.under_replication_warning() {
                Some(warning) => format!("{warning}; {}", self.describe_node_loss(name)),
                None if all_served => format!(
                    "every slot has {wanted} in-sync replicas: {}",
                    self.describe_node_loss(name)
                ),
                None => format!("the other slots have {wanted} in-sync replicas"),
            },
        }
    }

    fn describe_node_loss(&self, name: impl Fn(DisplayNodeId) -> String) -> String {
        if self.critical_slots.is_empty() {
            return match self.describe_obstacle(name) {
                Some(obstacle) => format!("do not stop a node yet, because {obstacle}"),
                None => "the cluster tolerates the loss of any one node".to_owned(),
            };
        }
        let mut nodes: Vec<_> = self.critical_slots.iter().collect();
        nodes.sort_by_key(|&(_, slots)| Reverse(*slots));
        abbreviate(nodes.into_iter().map(|(&node, &slots)| {
            format!("losing {} would stop {}", name(node), plural(slots, "slot"))
        }))
    }
}

pub(super) fn abbreviate(items: impl ExactSizeIterator<Item = String>) -> String {
    let omitted = items.len().saturating_sub(MAX_LISTED);
    let more = (omitted > 0).then(|| format!("… and {omitted} more"));
    join(items.take(MAX_LISTED).chain(more), ", ")
}

/// Leaves out nodes that have departed: they may still be running, but nothing depends on them.
fn responding_members(reports: &[&NodeReport]) -> BTreeSet<DisplayNodeId> {
    let mut members: BTreeSet<DisplayNodeId> = reports.iter().map(|report| report.node()).collect();
    for entry in reports.iter().flat_map(|report| &report.ring.nodes) {
        if entry.state.has_departed() {
            members.remove(&DisplayNodeId(entry.node));
        }
    }
    members
}

/// Returns the most telling obstacle that another member reports against stopping `candidate`, and
/// that member.
pub(super) fn find_obstacle(
    reports: &[&NodeReport],
    candidate: Candidate,
) -> Option<(Obstacle, DisplayNodeId)> {
    let members = responding_members(reports);
    let has_a_say = |node| members.contains(&node) && candidate != Candidate::Node(node);
    reports
        .iter()
        .filter(|report| has_a_say(report.node()))
        .filter_map(|report| Some((Obstacle::find(&report.ring, candidate)?, report.node())))
        .min()
}

fn disconnected_pairs(reports: &[&NodeReport]) -> BTreeSet<(DisplayNodeId, DisplayNodeId)> {
    let members = responding_members(reports);
    let mut pairs = BTreeSet::new();
    for report in reports {
        for link in report.status.iter().flat_map(|s| &s.replica_links) {
            let a = report.node();
            let b = DisplayNodeId(link.node);
            if !link.connected && members.contains(&a) && members.contains(&b) {
                pairs.insert((a.min(b), a.max(b)));
            }
        }
    }
    pairs
}

/// Returns the slots below `slot_count` that a node serves, each with its replica group.
pub(super) fn served_slots(
    replicas: &RingReplicas,
    slot_count: usize,
) -> Vec<(usize, &ReplicaGroup)> {
    let mut served = Vec::new();
    let mut start = 0;
    for &run in &replicas.runs {
        let end = (start + usize::from(run.slots)).min(slot_count);
        if let Some(group) = replicas.group_of(run) {
            served.extend((start..end).map(|slot| (slot, group)));
        }
        start = end;
    }
    served
}

#[cfg(test)]
mod tests {
    use ratelimit_client::admin::NodeState;

    use super::*;
    use crate::overview::ClusterSnapshot;
    use crate::overview::fixtures::{
        NONE, disconnect, group_runs, healthy, replicas_mut, replicated, ring_mut,
    };

    fn redundancy(replies: &[NodeReply]) -> Redundancy {
        ClusterSnapshot::new(replies).redundancy
    }

    /// Returns the summary of a cluster that must not tolerate the loss of a node.
    fn intolerant_summary(replies: &[NodeReply]) -> String {
        let redundancy = redundancy(replies);
        assert!(!redundancy.tolerates_node_loss());
        redundancy.summary(|node| node.to_string())
    }

    fn with_all(mut replies: Vec<NodeReply>, change: impl Fn(&mut RingReplicas)) -> Vec<NodeReply> {
        for reply in &mut replies {
            change(replicas_mut(reply));
        }
        replies
    }

    #[test]
    fn a_fully_replicated_cluster_tolerates_a_node_loss() {
        let redundancy = redundancy(&replicated(4));
        assert!(redundancy.tolerates_node_loss());
        assert_eq!(
            redundancy.summary(|node| node.to_string()),
            "every slot has 3 in-sync replicas: the cluster tolerates the loss of any one node"
        );
    }

    #[test]
    fn lagging_replicas_make_the_others_critical() {
        // Node 4 lags in 12 of the 1,024 slots that node 2 serves.
        let mut replies = replicated(4);
        let replicas = replicas_mut(&mut replies[1]);
        let mut lagging = replicas.groups[0].clone();
        lagging.in_sync = 0b011;
        replicas.groups.push(lagging);
        replicas.runs = group_runs(&[(1024, NONE), (12, 1), (1012, 0), (2048, NONE)]);
        assert_eq!(
            intolerant_summary(&replies),
            "12 slots under-replicated (fewer than 3 in-sync replicas); \
             losing 00000002 would stop 12 slots, losing 00000003 would stop 12 slots"
        );

        let replies = with_all(replicated(4), |replicas| replicas.groups[0].in_sync = 0b001);
        assert_eq!(
            intolerant_summary(&replies),
            "4,096 slots under-replicated (fewer than 3 in-sync replicas); \
             losing 00000001 would stop 1,024 slots, losing 00000002 would stop 1,024 slots, \
             losing 00000003 would stop 1,024 slots, … and 1 more"
        );
    }

    #[test]
    fn unserved_slots_are_reported() {
        let mut replies = replicated(4);
        replies[3].result = Err("timeout".into());
        assert_eq!(
            intolerant_summary(&replies),
            "1,024 slots not served by any reachable node; the other slots have 3 in-sync replicas"
        );
        let replies = with_all(replicated(4), |replicas| {
            replicas.runs = group_runs(&[(4096, NONE)]);
        });
        assert_eq!(
            intolerant_summary(&replies),
            "4,096 slots not served by any node"
        );
    }

    #[test]
    fn a_single_replica_tolerates_no_loss() {
        let single = |nodes: u16, wanted| {
            with_all(replicated(nodes), |replicas| {
                (replicas.wanted, replicas.possible) = (wanted, 1);
                replicas.groups[0].replicas.truncate(1);
                replicas.groups[0].in_sync = 1;
            })
        };
        assert_eq!(
            intolerant_summary(&single(4, 1)),
            format!("1 replica per slot: {NO_REDUNDANCY}")
        );
        assert_eq!(
            intolerant_summary(&single(2, 3)),
            format!(
                "3 replicas are configured, but with only 2 active nodes each slot has one: \
                 {NO_REDUNDANCY}"
            )
        );
        assert_eq!(
            intolerant_summary(&healthy(3)),
            "no node reports its replicas"
        );
    }

    #[test]
    fn disconnected_pairs_of_responding_members_are_listed() {
        let warning =
            |replies: &[NodeReply]| redundancy(replies).disconnection_warning(|n| n.to_string());
        let mut replies = replicated(4);
        disconnect(&mut replies[0], &[3, 4]);
        disconnect(&mut replies[2], &[1]);
        assert_eq!(
            warning(&replies).unwrap(),
            "replication is down between 00000001 and 00000003, 00000001 and 00000004; \
             see their logs"
        );
        ring_mut(&mut replies[1]).nodes[2].state = NodeState::Left;
        replies[3].result = Err("timeout".into());
        assert_eq!(warning(&replies), None);

        let mut replies = replicated(5);
        disconnect(&mut replies[1], &[1, 3, 4, 5]);
        let text = warning(&replies).unwrap();
        assert!(text.contains("00000004, … and 1 more;"), "{text}");
    }

    #[test]
    fn a_bogus_report_is_tolerated() {
        let mut replies = replicated(3);
        let replicas = replicas_mut(&mut replies[0]);
        replicas.runs = group_runs(&[(u16::MAX, 0), (u16::MAX, 9)]);
        replicas.groups[0].replicas = vec![1; 300];
        replicas.groups[0].in_sync = 0xff;
        let redundancy = redundancy(&replies);
        assert_eq!((redundancy.slot_count, redundancy.unserved), (4096, 0));
    }
}

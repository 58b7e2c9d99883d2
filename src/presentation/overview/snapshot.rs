//! Merges the reports of all nodes into one view of the cluster.

use std::collections::BTreeSet;

use ratelimit_client::admin::{
    Bottleneck, HandOff, MemberStatus, NodeState, NodeStatus, ReplicaGroup, UnfitReason,
};

use super::format::{DisplayNodeId, PolicyHash, escape, plural};
use super::obstacle::Candidate;
use super::redundancy::{Redundancy, find_obstacle};
use super::report::{NoResponse, NodeReply, NodeReport, UnreachableNode, find_member};
use super::slots::{SlotAssignment, most_common};

/// The cluster as most of its nodes see it.
#[derive(Debug)]
pub struct ClusterSnapshot<'a> {
    /// The reports of the nodes that responded.
    pub reports: Vec<&'a NodeReport>,
    /// The slots according to each of `reports`.
    pub views: Vec<SlotAssignment>,
    pub unreachable: Vec<UnreachableNode>,
    /// Sorted by address. Includes departed nodes only while they own slots.
    pub nodes: Vec<NodeSummary<'a>>,
    pub slots: SlotAssignment,
    pub hand_offs: Vec<&'a HandOff>,
    pub redundancy: Redundancy,
}

impl<'a> ClusterSnapshot<'a> {
    pub fn new(replies: &'a [NodeReply]) -> Self {
        let reports: Vec<_> = replies.iter().filter_map(NodeReply::response).collect();
        let views: Vec<_> = reports
            .iter()
            .map(|report| SlotAssignment::from_ring(&report.ring))
            .collect();
        let slots = SlotAssignment::merge(&views);

        let ids: BTreeSet<DisplayNodeId> = reports
            .iter()
            .flat_map(|report| &report.ring.nodes)
            .map(|member| DisplayNodeId(member.node))
            .chain(replies.iter().map(|reply| reply.node))
            .collect();
        let mut nodes: Vec<_> = ids
            .into_iter()
            .map(|id| NodeSummary::new(id, replies, &slots))
            .filter(|node| !node.state.is_some_and(NodeState::has_departed) || node.slots > 0)
            .collect();
        nodes.sort_by_cached_key(|node| natural_sort_key(&node.address));

        // Only its receiver reports a hand-off, so there are no duplicates.
        let reported = reports.iter().flat_map(|report| &report.ring.hand_offs);
        let mut hand_offs: Vec<_> = reported.collect();
        hand_offs.sort_by_key(|hand_off| (hand_off.from, hand_off.to));
        Self {
            unreachable: replies.iter().filter_map(NodeReply::unreachable).collect(),
            hand_offs,
            redundancy: Redundancy::new(replies, &slots),
            reports,
            views,
            nodes,
            slots,
        }
    }

    /// Returns a node's [name](NodeSummary::name).
    pub fn name(&self, id: DisplayNodeId) -> String {
        let node = self.nodes.iter().find(|node| node.id == id);
        node.map_or_else(|| id.to_string(), NodeSummary::name)
    }

    pub(super) fn responds(&self, node: DisplayNodeId) -> bool {
        self.reports.iter().any(|report| report.node() == node)
    }

    pub(super) fn statuses(&self) -> impl Iterator<Item = &NodeStatus> {
        self.reports.iter().flat_map(|report| &report.status)
    }

    /// The groups of replicas that include `node`, as the owners of their slots report them.
    pub(super) fn groups_of(&self, node: DisplayNodeId) -> impl Iterator<Item = &ReplicaGroup> {
        self.reports
            .iter()
            .flat_map(|report| &report.ring.replicas)
            .flat_map(|replicas| &replicas.groups)
            .filter(move |group| group.replicas.contains(&node.0))
    }

    /// Explains why `node` has to keep running, unless it may stop.
    pub fn why_not_stop(&self, node: DisplayNodeId) -> Option<String> {
        let redundancy = &self.redundancy;
        let has_left = self.nodes.iter().all(|member| member.id != node);
        // Without replication there is nothing to wait for: a stopping node hands off its slots.
        let is_unreplicated = redundancy.possible == 1 && !redundancy.has_replicated_slots;
        if has_left || is_unreplicated {
            return None;
        }

        if let Some(&slots) = redundancy.critical_slots.get(&node) {
            let slots = plural(slots, "slot");
            return Some(format!("{slots} would have no quorum without it"));
        }
        if let Some((obstacle, reporter)) = find_obstacle(&self.reports, Candidate::Node(node)) {
            return Some(obstacle.describe(&self.name(reporter)));
        }

        // Only the node that serves a slot knows which of its replicas are in sync.
        let is_unknown = redundancy.wanted.is_none() || redundancy.unserved > 0;
        is_unknown.then(|| "some slots are not being served, and may need it to recover".to_owned())
    }

    /// Returns whether all nodes responded and agree on the owner of every slot.
    pub fn is_consistent(&self) -> bool {
        let agrees = |view: &SlotAssignment| view.owners == self.slots.owners;
        self.unreachable.is_empty() && self.views.iter().all(agrees)
    }
}

/// One node, according to its own report or else to most other nodes.
#[derive(Debug)]
pub struct NodeSummary<'a> {
    pub id: DisplayNodeId,
    pub address: String,
    /// `None` if no ring lists the node.
    pub state: Option<NodeState>,
    pub status: MemberStatus,
    pub boots: u64,
    pub weight: u32,
    pub policies: Option<PolicyHash>,
    pub slots: u64,
    pub target_slots: u64,
    /// `None` if the node did not respond.
    pub report: Option<&'a NodeReport>,
    /// Whether the node gave no report because it cannot use its data directory.
    pub is_damaged: bool,
    /// Why the node gave no report, if it was asked for one.
    pub no_response: Option<&'a NoResponse>,
}

impl<'a> NodeSummary<'a> {
    fn new(id: DisplayNodeId, replies: &'a [NodeReply], slots: &SlotAssignment) -> Self {
        let reply = replies.iter().find(|reply| reply.node == id);
        let report = reply.and_then(NodeReply::response);
        let own_entry = report.and_then(|report| find_member(&report.ring, id));
        let entry = own_entry.or_else(|| {
            let mut entries = replies
                .iter()
                .filter_map(|reply| find_member(&reply.response()?.ring, id));
            let state = most_common(entries.clone().map(|entry| entry.state))?;
            entries.find(|entry| entry.state == state)
        });

        let address = entry
            .map(|entry| &entry.address)
            .filter(|address| !address.is_empty())
            .or_else(|| reply.map(|reply| &reply.address));
        Self {
            id,
            address: address.cloned().unwrap_or_default(),
            state: entry.map(|entry| entry.state),
            status: entry.map_or_default(|entry| entry.status),
            boots: entry.map_or(0, |entry| entry.boot_counter),
            weight: entry.map_or(0, |entry| entry.weight),
            policies: entry.and_then(|entry| entry.policy_hash).map(PolicyHash),
            slots: slots.owned_by(id),
            target_slots: slots.targeted_at(id),
            report,
            is_damaged: reply.is_some_and(NodeReply::is_damaged),
            no_response: reply.and_then(|reply| reply.result.as_ref().err()),
        }
    }

    /// Returns the address for display, or the ID if that is unknown.
    pub fn name(&self) -> String {
        if self.address.is_empty() {
            self.id.to_string()
        } else {
            escape(&self.address)
        }
    }

    /// What slows the node down, unless its storage has failed altogether.
    pub fn bottleneck(&self) -> Option<Bottleneck> {
        // An unfit node may measure nothing, because it has no work.
        match self.unfit_reason() {
            Some(UnfitReason::SlowDisk) => return Some(Bottleneck::Disk),
            Some(UnfitReason::ShortOfCpu) => return Some(Bottleneck::Cpu),
            _ => {}
        }
        let status = self.report?.status.as_ref()?;
        if !status.storage.is_ok() {
            return None;
        }
        let measured = status.vitals.bottleneck();
        measured.or_else(|| status.disk_is_slow.then_some(Bottleneck::Disk))
    }

    /// Why the node is unfit. `None` if a worse fault has made that irrelevant.
    pub fn unfit_reason(&self) -> Option<UnfitReason> {
        let status = self.report.and_then(|report| report.status.as_ref());
        let has_failed = status.is_some_and(|status| !status.storage.is_ok());
        let reason = self.status.unfit_reason()?;
        // A very slow disk makes a running node seem down.
        let is_down = self.state == Some(NodeState::Down) && reason != UnfitReason::SlowDisk;
        (!has_failed && !is_down).then_some(reason)
    }

    /// Whether the node is running, but gave no report because a certificate has expired.
    pub(super) const fn is_hidden_by_expiry(&self) -> bool {
        matches!(
            self.no_response,
            Some(NoResponse::Expired | NoResponse::ObserverExpired)
        )
    }

    pub(super) fn is_unfit_for(&self, reason: UnfitReason) -> bool {
        self.unfit_reason() == Some(reason)
    }

    pub fn state_name(&self) -> &'static str {
        self.state.map_or("unknown", NodeState::as_str)
    }
}

/// Splits `text` into pairs of a number and the text after it, so `node-9` sorts before `node-10`.
fn natural_sort_key(mut text: &str) -> Vec<(u64, String)> {
    let mut parts = Vec::new();
    while !text.is_empty() {
        let rest = text.trim_start_matches(|c: char| c.is_ascii_digit());
        let number = text[..text.len() - rest.len()].parse().unwrap_or(0);
        text = rest.trim_start_matches(|c: char| !c.is_ascii_digit());
        parts.push((number, rest[..rest.len() - text.len()].to_owned()));
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overview::fixtures::{hand_off, healthy, node_id, ring_mut};

    #[test]
    fn a_healthy_cluster_is_consistent_and_sorted_by_address() {
        for count in [1, 2, 3, 30] {
            let replies = healthy(count);
            let snapshot = ClusterSnapshot::new(&replies);
            assert!(snapshot.is_consistent());
            assert_eq!(snapshot.slots.unowned(), 0);
            let owned: u64 = snapshot.nodes.iter().map(|node| node.slots).sum();
            assert_eq!((owned, snapshot.slots.slot_count()), (4096, 4096));
            let ids = snapshot.nodes.iter().map(|node| node.id.0);
            assert!(ids.eq((1..=count).map(node_id)));
        }
        assert!(ClusterSnapshot::new(&[]).nodes.is_empty());
    }

    #[test]
    fn an_unreachable_node_is_described_by_the_others() {
        let mut replies = healthy(3);
        replies[2].result = Err("timeout".into());
        let node = &ClusterSnapshot::new(&replies).nodes[2];
        assert_eq!(node.state, Some(NodeState::Alive));
        assert_eq!(node.address, "10.0.0.3:7400");
        assert!(node.report.is_none());
    }

    #[test]
    fn the_hand_offs_of_all_receivers_are_sorted_by_sender() {
        let mut replies = healthy(3);
        ring_mut(&mut replies[0]).hand_offs = vec![hand_off(3, 1, 4)];
        ring_mut(&mut replies[1]).hand_offs = vec![hand_off(1, 2, 5), hand_off(1, 2, 6)];
        let expected = [&hand_off(1, 2, 5), &hand_off(1, 2, 6), &hand_off(3, 1, 4)];
        assert_eq!(ClusterSnapshot::new(&replies).hand_offs, expected);
    }
}

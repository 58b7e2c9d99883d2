//! The way out when nodes know contradicting configurations of a slot.
//!
//! Consensus cannot tell which is right. But once all replicas except one are removed, that one
//! recovers the slot by force, with a configuration that supersedes both.
//!
//! The advice covers one replica set at a time. In a large cluster, the nodes that have to go from
//! all affected sets could together hold every copy of some other slot.

use std::collections::BTreeSet;

use ratelimit_client::admin::{Contradiction, NodeState};

use super::advice::{Finding, NextStep, NodeRef, Recovery};
use super::format::{DisplayNodeId, plural};
use super::obstacle::in_sync_replicas;
use super::redundancy::{abbreviate, served_slots};
use super::report::{NodeReport, find_member};
use super::snapshot::ClusterSnapshot;

/// A contradiction ends by itself if one side still has a quorum, and overtakes the other. This
/// leaves time for two attempts at the longest backoff.
const GRACE_MS: u64 = 10_000;

/// The contradictions that the nodes report.
pub(super) struct Contradictions<'a> {
    cluster: &'a ClusterSnapshot<'a>,
    slots: BTreeSet<u16>,
    /// The reports of nodes that are themselves replicas of the slots in question.
    copies: Vec<(&'a NodeReport, &'a Contradiction)>,
}

impl<'a> Contradictions<'a> {
    pub(super) fn find(cluster: &'a ClusterSnapshot<'a>) -> Option<Self> {
        let mut slots = BTreeSet::new();
        let mut copies = Vec::new();
        for &report in &cluster.reports {
            let status = report.status.as_ref();
            if status.is_some_and(|status| status.removed_from_cluster.is_some()) {
                continue;
            }
            let replicas = report.ring.replicas.iter();
            for contradiction in replicas.flat_map(|replicas| &replicas.contradictions) {
                slots.extend(&contradiction.slots);
                if contradiction.replicas.contains(&report.ring.node) {
                    copies.push((report, contradiction));
                }
            }
        }
        (!slots.is_empty()).then_some(Self {
            cluster,
            slots,
            copies,
        })
    }

    pub(super) fn slot_count(&self) -> u64 {
        self.slots.len() as u64
    }

    /// No node is removed while another `needs_repair`: that one may have the best copy, and forced
    /// recovery waits for every member.
    pub(super) fn finding(&self, needs_repair: bool) -> Finding {
        let count = plural(self.slot_count(), "slot");
        let numbers = abbreviate(self.slots.iter().map(u16::to_string));
        let cause = format!(
            "a node has lost data, and the nodes now contradict each other about {count} ({numbers})"
        );
        let recovery = self.recovery().filter(|_| !needs_repair);
        let until = Recovery::NodeToKeepKnown;
        let next_step = recovery.unwrap_or(NextStep::Wait { until });
        Finding { cause, next_step }
    }

    /// Keeps the best copy whose fellow replicas the other slots can do without.
    fn recovery(&self) -> Option<NextStep> {
        let is_lasting = self.copies.iter().all(|(_, copy)| copy.age_ms >= GRACE_MS);
        let mut reports = self.cluster.reports.iter();
        if !is_lasting || reports.any(|report| report.ring.replicas.is_none()) {
            return None;
        }

        let (report, _, remove) = self
            .copies
            .iter()
            .map(|&(report, copy)| (report, copy, self.nodes_to_remove(report, copy)))
            .filter(|(_, _, remove)| !remove.is_empty() && self.can_spare(remove))
            .filter(|(_, _, remove)| !self.hold_a_last_copy(remove))
            .max_by_key(|(_, copy, _)| rank(copy))?;

        let reference = |node| NodeRef {
            node,
            address: self.cluster.name(node),
        };
        let running = remove
            .iter()
            .copied()
            .filter(|&node| self.cluster.responds(node));
        Some(NextStep::KeepOneReplica {
            slots: self.slots.iter().copied().collect(),
            keep: reference(report.node()),
            stop: running.map(reference).collect(),
            remove: remove.into_iter().map(reference).collect(),
        })
    }

    /// The other replicas, and the members without data, which forced recovery would wait for.
    fn nodes_to_remove(&self, kept: &NodeReport, copy: &Contradiction) -> BTreeSet<DisplayNodeId> {
        let nodes = self.cluster.nodes.iter();
        let silent = nodes
            .filter(|node| {
                node.report.is_none() && !node.state.is_some_and(NodeState::has_departed)
            })
            .map(|node| node.id);
        let is_removed = |node| {
            find_member(&kept.ring, node).is_some_and(|entry| entry.state == NodeState::Removed)
        };
        let replicas = copy.replicas.iter().copied().map(DisplayNodeId);
        replicas
            .chain(silent)
            .filter(|&node| node != kept.node() && !is_removed(node))
            .collect()
    }

    /// Whether each contradicted slot keeps a replica without `nodes`, and each other slot that is
    /// served keeps one that is in sync.
    fn can_spare(&self, nodes: &BTreeSet<DisplayNodeId>) -> bool {
        let remains = |node| !nodes.contains(&node) && self.cluster.responds(node);
        let is_contradicted =
            |slot| u16::try_from(slot).is_ok_and(|slot| self.slots.contains(&slot));
        let reports = self.cluster.reports.iter();
        let mut served = reports
            .flat_map(|report| &report.ring.replicas)
            .flat_map(|replicas| served_slots(replicas, self.cluster.slots.owners.len()))
            .filter(|&(slot, _)| !is_contradicted(slot));
        let mut contradicted = self.copies.iter();

        contradicted.all(|(_, copy)| {
            copy.replicas
                .iter()
                .copied()
                .map(DisplayNodeId)
                .any(remains)
        }) && served.all(|(_, group)| in_sync_replicas(group).into_iter().any(remains))
    }

    /// Whether only `nodes` have data for some slot, which need be neither contradicted nor served.
    fn hold_a_last_copy(&self, nodes: &BTreeSet<DisplayNodeId>) -> bool {
        let mut removed = BTreeSet::<u16>::new();
        let mut remaining = BTreeSet::new();
        for report in &self.cluster.reports {
            let stored = report.ring.replicas.iter().flat_map(|it| &it.stored);
            if nodes.contains(&report.node()) {
                removed.extend(stored);
            } else {
                remaining.extend(stored);
            }
        }
        !removed.is_subset(&remaining)
    }
}

/// The best copy has data for all slots, and is the one that callers see. If nobody serves the
/// slots, it is the one with the highest epoch, as in a failover.
fn rank(copy: &Contradiction) -> impl Ord + use<> {
    let percent = |part: u32| u64::from(part) * 100 / copy.slots.len().max(1) as u64;
    (
        percent(copy.stored),
        percent(copy.current),
        copy.newest_epoch,
    )
}

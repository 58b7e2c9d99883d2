//! Names what slows a cluster down, from what its nodes have measured.
//!
//! Late replies, broken connections and slots without a quorum look the same whether the cause is a
//! shortage of CPU, a slow disk or the network.

use std::collections::BTreeSet;

use ratelimit_client::admin::{Bottleneck, UnfitReason};

use super::advice::{Finding, NextStep, NodeRef};
use super::fitness::mention_unfitness;
use super::format::DisplayNodeId;
use super::obstacle::in_sync_replicas;
use super::redundancy::abbreviate;
use super::snapshot::{ClusterSnapshot, NodeSummary};

/// The slow disks, the shortage of CPU and the packet loss that the nodes report, in that order.
pub(super) fn measured_causes(cluster: &ClusterSnapshot<'_>) -> Vec<Finding> {
    let limited_by = |bottleneck| {
        let nodes = cluster.nodes.iter();
        nodes.filter(move |node| node.bottleneck() == Some(bottleneck))
    };
    let mut findings = Vec::new();
    findings.extend(limited_by(Bottleneck::Disk).map(|node| Finding {
        cause: mention_unfitness(
            format!("the disk of {} is slow", node.name()),
            node,
            UnfitReason::SlowDisk,
        ),
        next_step: NextStep::CheckSlowDisk { node: node.into() },
    }));

    let (unfit, starved): (Vec<_>, Vec<_>) =
        limited_by(Bottleneck::Cpu).partition(|node| node.is_unfit_for(UnfitReason::ShortOfCpu));
    findings.extend(unfit.into_iter().map(|node| Finding {
        cause: mention_unfitness(
            format!("{} is short of CPU or keeps freezing", node.name()),
            node,
            UnfitReason::ShortOfCpu,
        ),
        next_step: NextStep::AddCpu {
            nodes: vec![node.into()],
        },
    }));
    if !starved.is_empty() {
        let names = abbreviate(starved.iter().map(|node| node.name()));
        let is = if starved.len() == 1 { "is" } else { "are" };
        let nodes = starved.into_iter().map(Into::into).collect();
        findings.push(Finding {
            cause: format!("{names} {is} short of CPU"),
            next_step: NextStep::AddCpu { nodes },
        });
    }

    let lossy = cluster
        .nodes
        .iter()
        .filter(|node| node.is_unfit_for(UnfitReason::LosingPackets));
    findings.extend(lossy.map(|node| Finding {
        cause: mention_unfitness(
            format!("{} loses packets", node.name()),
            node,
            UnfitReason::LosingPackets,
        ),
        next_step: NextStep::RepairLink { node: node.into() },
    }));

    let links = lossy_links(cluster);
    if !links.is_empty() {
        let pair = |(a, b)| format!("{} and {}", cluster.name(a), cluster.name(b));
        let pairs = abbreviate(links.into_iter().map(pair));
        findings.push(Finding {
            cause: format!("packets are lost between {pairs}"),
            next_step: NextStep::CheckNetwork,
        });
    }
    findings
}

/// Whether a finding about `node` accounts for trouble on its links. A node that cannot keep up
/// drops packets from its socket buffers, and its connections time out.
pub(super) fn explains_its_links(cluster: &ClusterSnapshot<'_>, node: DisplayNodeId) -> bool {
    let explains = |other: &NodeSummary<'_>| {
        other.bottleneck().is_some() || other.is_unfit_for(UnfitReason::LosingPackets)
    };
    let mut nodes = cluster.nodes.iter();
    nodes.any(|other| other.id == node && explains(other))
}

/// Whether a measured cause is about a node whose replicas are not all in sync.
pub(super) fn explains_lag(cluster: &ClusterSnapshot<'_>, cause: &Finding) -> bool {
    let lags = |node: &NodeRef| {
        let mut groups = cluster.groups_of(node.node);
        groups.any(|group| !in_sync_replicas(group).contains(&node.node))
    };
    match &cause.next_step {
        NextStep::CheckSlowDisk { node } | NextStep::RepairLink { node } => lags(node),
        NextStep::AddCpu { nodes } => nodes.iter().any(lags),
        _ => false,
    }
}

/// The lossy links between responding nodes, unless one end explains the loss.
fn lossy_links(cluster: &ClusterSnapshot<'_>) -> BTreeSet<(DisplayNodeId, DisplayNodeId)> {
    let responding = cluster.reports.iter().map(|report| report.node());
    let sound: BTreeSet<DisplayNodeId> = responding
        .filter(|&node| !explains_its_links(cluster, node))
        .collect();

    let mut pairs = BTreeSet::new();
    for report in &cluster.reports {
        for link in report.status.iter().flat_map(|status| &status.vitals.links) {
            let a = report.node();
            let b = DisplayNodeId(link.node);
            if link.is_lossy() && sound.contains(&a) && sound.contains(&b) {
                pairs.insert((a.min(b), a.max(b)));
            }
        }
    }
    pairs
}

#[cfg(test)]
mod tests {
    use ratelimit_client::admin::{LinkLoss, OwnerEligibility, UnfitReason};

    use crate::overview::fixtures::{
        disconnect, node_id, replicated, ring_mut, status_mut, vitals_mut,
    };
    use crate::overview::{ClusterSnapshot, Health, NodeReply};

    /// The text of the verdict on a cluster whose first node has lost its links and its quorum.
    fn verdict(measure: impl Fn(&mut [NodeReply])) -> String {
        let mut replies = replicated(3);
        disconnect(&mut replies[0], &[2, 3]);
        status_mut(&mut replies[0]).without_quorum = 1000;
        vitals_mut(&mut replies[0]).links = [2, 3]
            .map(|peer| LinkLoss {
                node: node_id(peer),
                loss_percent: 40,
            })
            .into();
        measure(&mut replies);
        let health = Health::new(&ClusterSnapshot::new(&replies));
        let action = health.action.unwrap();
        format!("{} {action} {}", health.summary, health.warnings.join(" "))
    }

    #[test]
    fn the_same_symptoms_get_the_advice_for_their_measured_cause() {
        type Measure = fn(&mut NodeReply);
        let cases: [(Measure, &str, bool); 5] = [
            (
                |n| vitals_mut(n).late_percent = 90,
                "because 10.0.0.1:7400 is short of CPU",
                false,
            ),
            (
                |n| vitals_mut(n).slow_disk_percent = 90,
                "because the disk of 10.0.0.1:7400 is slow",
                false,
            ),
            (
                |n| {
                    vitals_mut(n).late_percent = 100;
                    vitals_mut(n).slow_disk_percent = 100;
                },
                "because the disk of 10.0.0.1:7400 is slow",
                false,
            ),
            (
                |n| {
                    ring_mut(n).nodes[0].status.owner =
                        OwnerEligibility::Unfit(UnfitReason::LosingPackets);
                },
                "because 10.0.0.1:7400 loses packets",
                true,
            ),
            (
                |_| {},
                "because packets are lost between 10.0.0.1:7400 and",
                true,
            ),
        ];
        for (measure, cause, blames_network) in cases {
            let text = verdict(|replies| measure(&mut replies[0]));
            assert!(text.contains(cause), "{text}");
            assert_eq!(text.contains("network"), blames_network, "{text}");
        }
    }

    #[test]
    fn a_starved_node_does_not_hide_a_broken_link_between_others() {
        let text = verdict(|replies| vitals_mut(&mut replies[2]).late_percent = 90);
        assert!(text.contains("10.0.0.3:7400 is short of CPU"), "{text}");
        assert!(text.contains("Check the network"), "{text}");
        assert!(text.contains("eplication is down between"), "{text}");
    }
}

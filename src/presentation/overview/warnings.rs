//! Describes failures and disagreements in a [`ClusterSnapshot`].

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ratelimit_client::admin::{NodeState, StorageHealth};
use ratelimit_engine::lost_overrides_hint;

use super::format::{DisplayNodeId, escape, join, number, plural};
use super::report::{NodeReport, find_member};
use super::slots::most_common;
use super::snapshot::{ClusterSnapshot, NodeSummary};

/// Further warnings of the same kind are only counted.
const MAX_PER_KIND: usize = 8;

/// Returns one line per problem, most severe first.
pub fn warnings(cluster: &ClusterSnapshot<'_>) -> Vec<String> {
    let kinds = [
        cluster
            .unreachable
            .iter()
            .map(ToString::to_string)
            .collect(),
        failed_storage(cluster),
        unowned_slots(cluster),
        replication(cluster),
        owner_disagreements(cluster),
        target_disagreements(cluster),
        wrongly_suspected(cluster),
        unknown_members(cluster),
        serving_mismatches(cluster),
        policy_mismatches(cluster),
    ];
    kinds.into_iter().flat_map(truncate).collect()
}

fn truncate(mut lines: Vec<String>) -> Vec<String> {
    if lines.len() > MAX_PER_KIND {
        let omitted = lines.split_off(MAX_PER_KIND).len();
        lines.push(format!("… and {omitted} more like these"));
    }
    lines
}

fn failed_storage(cluster: &ClusterSnapshot<'_>) -> Vec<String> {
    let warn = |node: &NodeSummary<'_>| match &node.report?.status.as_ref()?.storage {
        StorageHealth::Ok => None,
        StorageHealth::Unknown => Some(format!(
            "the state of the storage of {} is unknown",
            node.id
        )),
        StorageHealth::Failed(reason) | StorageHealth::Damaged(reason) => Some(format!(
            "{} cannot grant permits: {}",
            node.id,
            escape(reason)
        )),
    };
    cluster.nodes.iter().filter_map(warn).collect()
}

/// The alert about slots whose loss nobody has acknowledged, if there are any.
pub fn lost_slots_warning(count: u64) -> Option<String> {
    (count > 0).then(|| {
        format!(
            "{} lost data, which may include overrides; {}",
            plural(count, "slot"),
            lost_overrides_hint()
        )
    })
}

fn unowned_slots(cluster: &ClusterSnapshot<'_>) -> Vec<String> {
    match cluster.slots.unowned() {
        0 => Vec::new(),
        count => vec![format!("{} without a known owner", plural(count, "slot"))],
    }
}

fn replication(cluster: &ClusterSnapshot<'_>) -> Vec<String> {
    let redundancy = &cluster.redundancy;
    let lines = [
        redundancy.quorum_warning(),
        redundancy.under_replication_warning(),
        redundancy.disconnection_warning(|node| node.to_string()),
    ];
    lines.into_iter().flatten().collect()
}

fn owner_disagreements(cluster: &ClusterSnapshot<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    for (report, view) in cluster.reports.iter().zip(&cluster.views) {
        let mut counts: BTreeMap<_, u64> = BTreeMap::new();
        for (slot, &common) in cluster.slots.owners.iter().enumerate() {
            let claimed = view.owners.get(slot).copied().flatten();
            if claimed != common {
                *counts.entry((claimed, common)).or_default() += 1;
            }
        }

        let mut counts: Vec<_> = counts.into_iter().collect();
        counts.sort_by_key(|&(_, count)| Reverse(count));
        let node = report.node();
        for ((claimed, common), count) in counts {
            let claim = match claimed {
                Some(owner) if owner == node => "claims to own".to_owned(),
                Some(owner) => format!("reports that {owner} owns"),
                None => "knows no owner for".to_owned(),
            };
            let others = match common {
                Some(owner) if cluster.views.len() == 2 => {
                    format!("the other node reports {owner}")
                }
                Some(owner) => format!("most nodes report {owner}"),
                None => "most nodes know no owner".to_owned(),
            };
            let slots = plural(count, "slot");
            lines.push(format!("{node} {claim} {slots}; {others}"));
        }
    }
    lines
}

fn target_disagreements(cluster: &ClusterSnapshot<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    for (report, view) in cluster.reports.iter().zip(&cluster.views) {
        let count = cluster
            .slots
            .targets
            .iter()
            .enumerate()
            .filter(|&(slot, &target)| view.targets.get(slot).copied().flatten() != target)
            .count();
        // A node that has just joined has no targets yet.
        if count > 0 && view.targets.iter().any(Option::is_some) {
            lines.push(format!(
                "{} computes a different target for {}: its members or weights differ",
                report.node(),
                plural(count as u64, "slot")
            ));
        }
    }
    lines
}

/// Finds nodes that respond although other nodes consider them failed or departed.
fn wrongly_suspected(cluster: &ClusterSnapshot<'_>) -> Vec<String> {
    use NodeState::{Down, Left, Removed, Suspect};
    let mut lines = Vec::new();
    for node in cluster.nodes.iter().filter(|node| node.report.is_some()) {
        for state in [Down, Suspect, Left, Removed] {
            let mut observers = cluster.reports.iter().filter(|report| {
                report.node() != node.id
                    && find_member(&report.ring, node.id).is_some_and(|entry| entry.state == state)
            });
            let Some(first) = observers.next().map(|report| report.node()) else {
                continue;
            };
            let observers = match observers.count() as u64 {
                0 => first.to_string(),
                more => format!("{first} and {}", plural(more, "other node")),
            };
            let id = node.id;
            let state = state.as_str();
            lines.push(format!(
                "{id} responds, but is marked {state} by {observers}"
            ));
        }
    }
    lines
}

fn knows(report: &NodeReport, node: DisplayNodeId) -> bool {
    find_member(&report.ring, node).is_some()
}

/// Whether the node knows an owner of any slot. One that has created a cluster always does.
fn knows_owners(report: &NodeReport) -> bool {
    let ring = &report.ring;
    ring.runs.iter().any(|&run| ring.owner_of(run).is_some())
}

fn are_strangers(one: &NodeReport, other: &NodeReport) -> bool {
    !knows(one, other.node()) && !knows(other, one.node())
}

/// Returns two responding nodes that have a cluster each, and do not know each other.
pub(super) fn different_clusters(
    cluster: &ClusterSnapshot<'_>,
) -> Option<(DisplayNodeId, DisplayNodeId)> {
    let mut members = cluster.reports.iter().filter(|it| knows_owners(it));
    let first = members.next()?;
    let other = members.find(|other| are_strangers(first, other))?;
    Some((first.node(), other.node()))
}

/// Returns a node that a seed has admitted, but that the cluster has never heard from since.
pub(super) fn unreached_newcomer(cluster: &ClusterSnapshot<'_>) -> Option<DisplayNodeId> {
    let reports = &cluster.reports;
    let mut newcomers = reports.iter().filter(|it| !knows_owners(it));
    let is_stranger_to_a_member = |newcomer: &NodeReport| {
        let mut members = reports.iter().filter(|it| knows_owners(it));
        members.any(|member| are_strangers(newcomer, member))
    };
    let unreached = newcomers.find(|it| is_stranger_to_a_member(it))?;
    Some(unreached.node())
}

fn unknown_members(cluster: &ClusterSnapshot<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some((one, other)) = different_clusters(cluster) {
        lines.push(format!(
            "{one} and {other} are in different clusters; were both started with --create?"
        ));
    }
    for report in &cluster.reports {
        let ids = cluster.nodes.iter().map(|node| node.id);
        let unknown = join(ids.filter(|&id| !knows(report, id)), ", ");
        if !unknown.is_empty() {
            lines.push(format!("{} does not know about {unknown}", report.node()));
        }
    }
    lines
}

/// Finds nodes that serve a different number of slots than they own, outside of a hand-off.
fn serving_mismatches(cluster: &ClusterSnapshot<'_>) -> Vec<String> {
    let warn = |node: &NodeSummary<'_>| {
        let served = u64::from(node.report?.ring.load.slots);
        let in_hand_off = cluster
            .hand_offs
            .iter()
            .any(|h| [h.from, h.to].contains(&node.id.0));
        (served != node.slots && !in_hand_off).then(|| {
            let served = plural(served, "slot");
            let owned = number(node.slots);
            format!("{} serves {served} but owns {owned}", node.id)
        })
    };
    cluster.nodes.iter().filter_map(warn).collect()
}

pub(super) fn policy_mismatches(cluster: &ClusterSnapshot<'_>) -> Vec<String> {
    let responding = cluster.nodes.iter().filter(|node| node.report.is_some());
    let hashes = responding.filter_map(|node| Some((node.id, node.policies?)));
    let Some(common) = most_common(hashes.clone().map(|(_, hash)| hash)) else {
        return Vec::new();
    };
    hashes
        .filter(|&(_, hash)| hash != common)
        .map(|(id, hash)| {
            format!("{id} has different policies ({hash}) than most nodes ({common})")
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overview::NodeReply;
    use crate::overview::fixtures::{NONE, healthy, owner_runs, reply, ring, ring_mut, status_mut};

    /// Applies `change` to a healthy cluster of three nodes and checks the outcome.
    #[track_caller]
    fn assert_warnings(change: impl FnOnce(&mut [NodeReply]), consistent: bool, expected: &[&str]) {
        let mut replies = healthy(3);
        change(&mut replies);
        let snapshot = ClusterSnapshot::new(&replies);
        assert_eq!(warnings(&snapshot), expected);
        assert_eq!(snapshot.is_consistent(), consistent);
    }

    #[test]
    fn a_healthy_cluster_has_no_warnings() {
        for count in [1, 2, 3, 30] {
            assert!(warnings(&ClusterSnapshot::new(&healthy(count))).is_empty());
        }
    }

    #[test]
    fn reports_disagreement_about_owners() {
        assert_warnings(
            |n| {
                ring_mut(&mut n[1]).runs =
                    owner_runs(&[(1366, 1, 0), (1365, 1, 1), (1365, NONE, 2)]);
            },
            false,
            &[
                "00000002 claims to own 1,366 slots; most nodes report 00000001",
                "00000002 knows no owner for 1,365 slots; most nodes report 00000003",
            ],
        );
        assert_warnings(
            |n| n.iter_mut().for_each(|n| ring_mut(n).runs[0].owner = None),
            true,
            &[
                "1,366 slots without a known owner",
                "00000001 serves 1,366 slots but owns 0",
            ],
        );
        let mut replies = healthy(2);
        ring_mut(&mut replies[1]).runs = owner_runs(&[(4096, 1, 1)]);
        assert_eq!(
            warnings(&ClusterSnapshot::new(&replies))[0],
            "00000002 claims to own 2,048 slots; the other node reports 00000001"
        );
    }

    #[test]
    fn reports_disagreement_about_targets_and_members() {
        assert_warnings(
            |n| ring_mut(&mut n[2]).runs[0].target = Some(1),
            true,
            &[
                "00000003 computes a different target for 1,366 slots: its members or weights differ",
            ],
        );
        assert_warnings(
            |n| {
                ring_mut(&mut n[2])
                    .runs
                    .iter_mut()
                    .for_each(|r| r.target = None);
            },
            true,
            &[],
        );
        assert_warnings(
            |n| drop(ring_mut(&mut n[0]).nodes.pop()),
            false,
            &[
                "00000001 knows no owner for 1,365 slots; most nodes report 00000003",
                "00000001 computes a different target for 1,365 slots: its members or weights differ",
                "00000001 does not know about 00000003",
            ],
        );
    }

    #[test]
    fn reports_unhealthy_nodes() {
        assert_warnings(
            |n| n[1].result = Err("timeout".into()),
            false,
            &["00000002 at 10.0.0.99:7400 is unreachable: timeout"],
        );
        assert_warnings(
            |n| {
                for observer in [0, 2] {
                    ring_mut(&mut n[observer]).nodes[1].state = NodeState::Down;
                }
            },
            true,
            &["00000002 responds, but is marked down by 00000001 and 1 other node"],
        );
        assert_warnings(
            |n| ring_mut(&mut n[1]).nodes[1].policy_hash = Some(0x1234_5678_0000_0000),
            true,
            &["00000002 has different policies (12345678) than most nodes (abcd0000)"],
        );
        assert_warnings(
            |n| status_mut(&mut n[0]).storage = StorageHealth::Failed("no space left".into()),
            true,
            &["00000001 cannot grant permits: no space left"],
        );
    }

    #[test]
    fn a_certificate_error_is_not_truncated() {
        let reason = "the node at 10.0.0.99:7400 is not trusted (invalid peer certificate: \
            certificate not valid for name \"limits-2.example\"; certificate is only valid for \
            DnsName(\"localhost\"), DnsName(\"limits-1.example\") or IpAddress(127.0.0.1)); check \
            that the CA certificate is its cluster's and that the name is in the node's certificate";
        let expected = format!("00000002 at 10.0.0.99:7400 is unreachable: {reason}");
        assert_warnings(|n| n[1].result = Err(reason.into()), false, &[&expected]);
    }

    #[test]
    fn detects_endpoints_in_different_clusters() {
        let replies = [1, 2].map(|node| reply(ring(node, &[node], &[(4096, 0, 0)])));
        let snapshot = ClusterSnapshot::new(&replies);
        let expected =
            "00000001 and 00000002 are in different clusters; were both started with --create?";
        assert!(warnings(&snapshot).iter().any(|line| line == expected));
        assert!(!snapshot.is_consistent());
    }

    #[test]
    fn many_warnings_of_one_kind_are_summarized() {
        let mut replies = healthy(30);
        for reply in &mut replies[1..] {
            reply.result = Err("timeout".into());
        }
        let lines = warnings(&ClusterSnapshot::new(&replies));
        assert!(lines[..8].iter().all(|line| line.contains("unreachable")));
        assert_eq!(lines[8], "… and 21 more like these");
    }
}

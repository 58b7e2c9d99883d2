//! The health of a cluster in one sentence, with the operator's next action.

use std::cmp::Reverse;

use ratelimit_client::{NodeState, NodeStatus, StorageHealth};
use serde::Serialize;

use super::format::{NodeId, escape, plural};
use super::redundancy::abbreviate;
use super::report::{NodeReport, has_departed};
use super::snapshot::{ClusterSnapshot, NodeSummary};
use super::upgrade::upgrade_notice;
use super::warnings::{different_clusters, policy_mismatches};

/// Further warnings are only counted.
const MAX_WARNINGS: usize = 20;

/// The verdict that `ratelimitctl cluster status` and the console show. It contains no keys.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Health {
    pub state: HealthState,
    /// One sentence.
    pub summary: String,
    /// What to do, unless the cluster is healthy. Backticks mark commands.
    pub action: Option<String>,
    /// The share of the slots, and therefore of the keys, from 0 to 1.
    pub unavailable_share: f64,
    pub under_replicated_share: f64,
    /// The problems that the summary does not mention, and any unfinished upgrade.
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum HealthState {
    Healthy,
    /// Something needs attention, but no slot is affected.
    Warning,
    /// All slots are available, but some have fewer in-sync replicas than they could have.
    UnderReplicated,
    /// Some slots cannot decide checks.
    Unavailable,
}

/// Something that is wrong.
#[derive(Debug)]
struct Fault {
    /// A clause that can follow "because".
    cause: String,
    action: String,
    /// The number of slots that it makes unavailable.
    slots: u64,
    /// Whether it keeps replicas from staying in sync.
    stops_replication: bool,
    /// Completes "33 % of keys …", to say how certain that is.
    effect: String,
}

impl Fault {
    fn new(cause: impl Into<String>, action: impl Into<String>) -> Self {
        Self {
            cause: cause.into(),
            action: action.into(),
            slots: 0,
            stops_replication: false,
            effect: "are unavailable".to_owned(),
        }
    }

    fn with_unavailable_slots(self, slots: u64) -> Self {
        Self {
            slots,
            stops_replication: true,
            ..self
        }
    }
}

impl Health {
    pub fn new(cluster: &ClusterSnapshot<'_>) -> Self {
        let mut faults = outages(cluster);
        faults.sort_by_key(|fault| Reverse(fault.slots));
        faults.extend(cluster_warnings(cluster));
        faults.extend(cluster.nodes.iter().flat_map(node_warnings));
        faults.extend(too_few_nodes(cluster));

        let total = cluster.slots.slot_count();
        let unavailable = faults.iter().map(|f| f.slots).sum::<u64>().min(total);
        let lagging = cluster.redundancy.under_replicated;
        let is_lag_explained = faults.first().is_some_and(|fault| fault.stops_replication);
        if unavailable == 0 && lagging > 0 && !is_lag_explained {
            let action = "Wait before you stop a node. `ratelimitctl ring` shows the progress.";
            faults.insert(0, Fault::new("replicas are catching up", action));
        }

        // The summary names the first fault, and the others become warnings.
        let (state, summary) = match faults.first() {
            None => (HealthState::Healthy, describe_healthy(cluster)),
            Some(fault) if unavailable > 0 => {
                let keys = rounded_percent(unavailable, total);
                let effect = &fault.effect;
                let mainly = if fault.slots < unavailable {
                    "mainly "
                } else {
                    ""
                };
                let text = format!("{keys} of keys {effect}, {mainly}because {}", fault.cause);
                (HealthState::Unavailable, text)
            }
            Some(Fault { cause, .. }) if lagging > 0 => {
                let keys = rounded_percent(lagging, total);
                let text = format!(
                    "all keys are available, but {keys} are under-replicated, because {cause}"
                );
                (HealthState::UnderReplicated, text)
            }
            Some(fault) => (HealthState::Warning, fault.cause.clone()),
        };

        let others = faults.iter().skip(1).take(MAX_WARNINGS);
        let mut warnings: Vec<_> = others
            .map(|fault| format!("{} {}", sentence(&fault.cause), fault.action))
            .collect();
        let omitted = faults.len().saturating_sub(1 + MAX_WARNINGS);
        if omitted > 0 {
            warnings.push(format!("… and {omitted} more."));
        }
        // An upgrade is no fault, so it changes neither the state nor any exit code.
        warnings.extend(upgrade_notice(cluster));

        Self {
            state,
            summary: sentence(&summary),
            action: faults.into_iter().next().map(|fault| fault.action),
            unavailable_share: share(unavailable, total),
            under_replicated_share: share(lagging, total),
            warnings,
        }
    }
}

fn describe_healthy(cluster: &ClusterSnapshot<'_>) -> String {
    match (cluster.nodes.len(), cluster.redundancy.wanted) {
        (1, _) => "the node is healthy and all keys are available".to_owned(),
        (nodes, 1) => format!(
            "the cluster is healthy, but has no redundancy: if one of its {nodes} nodes fails, \
             that node's keys are unavailable until it returns"
        ),
        (nodes, replicas) => format!(
            "the cluster is healthy: all {nodes} nodes are up and every key has {replicas} replicas"
        ),
    }
}

/// The slots of a working node that cannot decide checks, by cause.
struct StoppedSlots {
    without_quorum: u64,
    quarantined: u64,
    /// Includes the slots that are being handed off.
    unserved: u64,
}

impl StoppedSlots {
    fn new(cluster: &ClusterSnapshot<'_>, report: &NodeReport) -> Self {
        let served = cluster.redundancy.served_by(report.node());
        let idle = cluster.redundancy.unserved_of(Some(report.node()));
        let status = report.status.as_ref();

        // A partitioned node also counts slots that have failed over to others.
        let without_quorum = status.map_or(0, |s| s.without_majority).min(served);
        let quarantined = status.map_or(0, |s| s.quarantined_slots);
        // A node that is too busy to list its slots still counts them.
        let unserved = match report.ring.replicas.wanted {
            0 => idle.saturating_sub(report.ring.load.slots.into()),
            _ => idle,
        };
        Self {
            without_quorum,
            quarantined: quarantined.min(served - without_quorum),
            unserved,
        }
    }
}

/// Counts the slots that `node` owns and that cannot decide checks. A node can respond and still
/// have no available slot, for example if the other replicas are down.
pub fn unavailable_slots(cluster: &ClusterSnapshot<'_>, node: &NodeSummary<'_>) -> u64 {
    let Some(report) = node.report else {
        return node.slots;
    };
    let status = report.status.as_ref();
    if status.is_some_and(|status| node_failure(node, status).is_some()) {
        return node.slots;
    }
    let stopped = StoppedSlots::new(cluster, report);
    let unserved = stopped.unserved.saturating_sub(moving_slots(cluster));
    (stopped.without_quorum + stopped.quarantined + unserved).min(node.slots)
}

/// Finds the faults that can stop slots, and attributes each unavailable slot to one of them.
fn outages(cluster: &ClusterSnapshot<'_>) -> Vec<Fault> {
    let redundancy = &cluster.redundancy;
    let mut faults = Vec::new();
    let mut silent = Vec::new();
    let mut owned_by_silent = 0;
    let mut without_quorum = 0;
    let mut quarantined = 0;
    let mut unserved = redundancy.unserved_of(None);
    for node in &cluster.nodes {
        let served = redundancy.served_by(node.id);
        let idle = redundancy.unserved_of(Some(node.id));
        match node.report {
            None if node.state.is_some_and(has_departed) => unserved += idle,
            None => {
                silent.push(node);
                owned_by_silent += idle;
            }
            Some(report) => {
                let status = report.status.as_ref();
                if let Some(fault) = status.and_then(|status| node_failure(node, status)) {
                    faults.push(fault.with_unavailable_slots(served + idle));
                    continue;
                }
                let stopped = StoppedSlots::new(cluster, report);
                without_quorum += stopped.without_quorum;
                quarantined += stopped.quarantined;
                unserved += stopped.unserved;
            }
        }
    }
    let unserved = unserved.saturating_sub(moving_slots(cluster));

    // If any nodes are silent, they are taken to be the cause of all of these.
    if silent.is_empty() {
        if without_quorum > 0 {
            let cause = "owners cannot reach a quorum of their replicas";
            let action = "Check the network between the nodes, and their logs.";
            faults.push(Fault::new(cause, action).with_unavailable_slots(without_quorum));
        }
        if unserved > 0 {
            let cause = format!("no node serves {}", plural(unserved, "slot"));
            let action = "If this lasts more than a few seconds, run `ratelimitctl ring` and read \
                          the nodes' logs.";
            faults.push(Fault::new(cause, action).with_unavailable_slots(unserved));
        }
    } else {
        let slots = owned_by_silent + without_quorum + unserved;
        faults.insert(
            0,
            silent_nodes(cluster, &silent).with_unavailable_slots(slots),
        );
    }

    if quarantined > 0 {
        let slots = plural(quarantined, "slot");
        let cause = format!("the counts of {slots} were lost and their keys are quarantined");
        let action = "Wait: each key recovers one window of its policy after the loss. \
                      `ratelimitctl usage --set` restores a key at once, and \
                      `ratelimitctl cluster acknowledge-loss --resume` accepts the stale usage of all.";
        faults.push(Fault {
            slots: quarantined,
            effect: "are fully or partly unavailable".to_owned(),
            ..Fault::new(cause, action)
        });
    }
    if let Some(pairs) = redundancy.disconnected_pairs(|node| cluster.name(node)) {
        let cause = format!("replication is down between {pairs}");
        faults.push(
            Fault::new(cause, "Check the network between them, and their logs.")
                .with_unavailable_slots(0),
        );
    }
    faults
}

/// Counts the slots in hand-offs between responding nodes. Their checks only wait for a moment.
fn moving_slots(cluster: &ClusterSnapshot<'_>) -> u64 {
    let responds = |node| cluster.reports.iter().any(|r| r.node() == NodeId(node));
    cluster
        .hand_offs
        .iter()
        .filter(|h| h.from != h.to && responds(h.from) && responds(h.to))
        .map(|hand_off| u64::from(hand_off.slots))
        .sum()
}

fn silent_nodes(cluster: &ClusterSnapshot<'_>, silent: &[&NodeSummary<'_>]) -> Fault {
    let names = abbreviate(silent.iter().map(|node| node.name()));
    let (is, does, it) = match silent {
        [_] => ("is", "does", "it"),
        _ => ("are", "do", "them"),
    };

    let is_replaced = |old: &NodeSummary<'_>| {
        cluster
            .nodes
            .iter()
            .any(|new| new.report.is_some() && new.address == old.address)
    };
    if let [old] = silent
        && is_replaced(old)
    {
        let cause = format!("a new node with an empty disk has replaced the one at {names}");
        let action = format!(
            "If the old disk is lost, run `ratelimitctl node remove {}`.",
            old.id
        );
        return Fault::new(cause, action);
    }

    // Either the failure is not detected yet, or only the observer cannot reach the nodes.
    let seems_alive = |node: &&NodeSummary<'_>| {
        matches!(node.state, Some(NodeState::Alive | NodeState::Draining))
    };
    if silent.iter().all(seems_alive) {
        let action = format!("Check {it}, and the network between here and {it}.");
        return Fault {
            effect: "may be unavailable".to_owned(),
            ..Fault::new(format!("{names} {does} not respond"), action)
        };
    }

    let restart = match silent {
        [node] => format!(
            "Restart it. If its disk is lost, run `ratelimitctl node remove {}`.",
            node.id
        ),
        _ => "Restart them. Run `ratelimitctl node remove` for any whose disk is lost.".to_owned(),
    };
    let responding: Vec<_> = cluster
        .nodes
        .iter()
        .filter(|n| n.report.is_some())
        .collect();
    if responding.len() > silent.len() {
        return Fault::new(format!("{names} {is} down"), restart);
    }

    // A minority cannot tell dead nodes from a partition, beyond which all may be well.
    let observers = abbreviate(responding.iter().map(|node| node.name()));
    let cause = format!("{names} {is} down or cut off");
    let action =
        format!("Ask another node, and check the network. If there is no partition: {restart}");
    Fault {
        effect: format!("are unavailable as seen from {observers}"),
        ..Fault::new(cause, action)
    }
}

/// Returns why a node that responds grants nothing.
fn node_failure(node: &NodeSummary<'_>, status: &NodeStatus) -> Option<Fault> {
    let name = node.name();
    if !status.removed_from_cluster.is_empty() {
        let reason = sentence(&escape(&status.removed_from_cluster));
        let cause = format!("{name} was removed from the cluster");
        return Some(Fault::new(cause, reason));
    }
    let StorageHealth::Failed(reason) = &status.storage else {
        return None;
    };
    Some(Fault::new(
        format!("the storage of {name} has failed ({})", escape(reason)),
        "Check its disk, and restart the node unless it recovers.",
    ))
}

fn cluster_warnings(cluster: &ClusterSnapshot<'_>) -> Vec<Fault> {
    let mut faults = Vec::new();
    if let Some((one, other)) = different_clusters(cluster) {
        let one = cluster.name(one);
        let other = cluster.name(other);
        faults.push(Fault::new(
            format!("{one} and {other} are in different clusters, which count separately"),
            "Check the endpoints, and whether both nodes were started with `--create`.",
        ));
    }
    let statuses = cluster.reports.iter().filter_map(|r| r.status.as_ref());
    let lost = statuses.map(|s| s.lost_slots).fold(0, u64::saturating_add);
    if lost > 0 {
        let slots = plural(lost, "slot");
        faults.push(Fault::new(
            format!("{slots} lost data, including any stored overrides"),
            "Recover the overrides from your latest backup, then run \
             `ratelimitctl cluster acknowledge-loss`. With `--resume`, that also ends the quarantine.",
        ));
    }
    if !policy_mismatches(cluster).is_empty() {
        faults.push(Fault::new(
            "the nodes have different policies",
            "If this lasts more than a few seconds, `ratelimitctl ring` names the nodes.",
        ));
    }
    faults
}

fn node_warnings(node: &NodeSummary<'_>) -> Vec<Fault> {
    let Some(report) = node.report else {
        return Vec::new();
    };
    let name = node.name();
    let mut faults = Vec::new();
    let mut warn = |cause: String, action: &str| faults.push(Fault::new(cause, action));
    let status = report.status.as_ref();
    let has_failed = status.is_some_and(|status| node_failure(node, status).is_some());
    if !has_failed && (status.is_none() || report.ring.replicas.wanted == 0) {
        let action = "Check its disk, its load and its log.";
        warn(format!("{name} does not report its full status"), action);
    }

    let Some(status) = status else {
        return faults;
    };
    if status.disk_is_slow && !has_failed {
        let action = "Check the disk: requests that wait for it may fail.";
        warn(format!("the disk of {name} is slow"), action);
    }
    if status
        .disk_space
        .is_some_and(|space| space.headroom_bytes() == 0)
    {
        let action = "Enlarge it: new keys are refused.";
        warn(format!("the disk of {name} is nearly full"), action);
    }
    if let Some(problem) = status.clock.problem() {
        let (cause, action) = problem
            .split_once("; ")
            .unwrap_or((problem, "check its clock"));
        warn(format!("on {name}, {cause}"), &sentence(action));
    }
    // The error quotes the file, which may contain keys.
    if !status.policy_file_error.is_empty() {
        let action = "Correct the file; the node's log and `ratelimitctl cluster status --node` \
                      show the error. The previous policies stay active.";
        warn(format!("the policy file of {name} is invalid"), action);
    }
    faults
}

fn too_few_nodes(cluster: &ClusterSnapshot<'_>) -> Option<Fault> {
    let redundancy = &cluster.redundancy;
    let all_respond = cluster.nodes.len() > 1 && cluster.unreachable.is_empty();
    (all_respond && redundancy.possible < redundancy.wanted).then(|| {
        let nodes = plural(redundancy.members, "active node");
        let action = match cluster.nodes.len() {
            2 => "Add a third node.",
            _ => "Add a node, or resume one that is drained.",
        };
        let cause = format!("each key has only one replica, because the cluster has only {nodes}");
        Fault::new(cause, action)
    })
}

/// Adds a full stop, and capitalizes the first word unless it is an address.
fn sentence(text: &str) -> String {
    let mut text = format!("{}.", text.trim_end_matches('.'));
    let first_word = text.split(' ').next().unwrap_or_default();
    if !first_word.is_empty() && first_word.bytes().all(|b| b.is_ascii_lowercase()) {
        text[..1].make_ascii_uppercase();
    }
    text
}

/// Never rounds to 0 % or 100 %.
fn rounded_percent(part: u64, total: u64) -> String {
    match (part * 100 + total / 2) / total.max(1) {
        0 => "less than 1 %".to_owned(),
        100 if part < total => "99 %".to_owned(),
        percent => format!("{percent} %"),
    }
}

#[expect(clippy::cast_precision_loss, reason = "slot counts are small")]
fn share(part: u64, total: u64) -> f64 {
    part as f64 / total.max(1) as f64
}

#[cfg(test)]
mod tests {
    use HealthState::{Healthy, Unavailable, UnderReplicated, Warning};
    use ratelimit_client::ClockHealth;

    use super::*;
    use crate::overview::NodeReply;
    use crate::overview::fixtures::{
        NONE, disconnect, failed_reply, hand_off, node_id, replicated, ring_mut, status_mut,
    };

    /// A change to a healthy cluster.
    type Change = fn(&mut [NodeReply]);

    /// Returns a cluster with one replica per slot, although `wanted` are configured.
    fn unreplicated(nodes: u16, wanted: u8) -> Vec<NodeReply> {
        let mut replies = replicated(nodes);
        for reply in &mut replies {
            let replicas = &mut ring_mut(reply).replicas;
            (replicas.wanted, replicas.possible) = (wanted, 1);
            replicas.sets[0].replicas.truncate(1);
            replicas.sets[0].in_sync = 1;
        }
        replies
    }

    /// Makes a node unreachable, and lets the others notice.
    fn kill(replies: &mut [NodeReply], index: usize) {
        replies[index].result = Err("timeout".into());
        let dead = replies[index].node.0;
        for report in replies.iter_mut().filter_map(|r| r.result.as_mut().ok()) {
            report.ring.nodes[index].state = NodeState::Down;
            let group = &mut report.ring.replicas.sets[0];
            if let Some(bit) = group.replicas.iter().position(|&node| node == dead) {
                group.in_sync &= !(1 << bit);
            }
        }
    }

    /// Lets the first of three nodes serve the slots of the third.
    fn fail_over(replies: &mut [NodeReply]) {
        for reply in &mut replies[..2] {
            ring_mut(reply).runs[2].1 = 0;
        }
        ring_mut(&mut replies[0]).replicas.runs[2].1 = 0;
    }

    fn health(mut replies: Vec<NodeReply>, change: Change) -> Health {
        change(&mut replies);
        Health::new(&ClusterSnapshot::new(&replies))
    }

    #[test]
    fn a_cluster_without_faults_is_judged_by_its_size() {
        for (replies, state, summary, action) in [
            (unreplicated(1, 3), Healthy, "The node is healthy", None),
            (unreplicated(1, 1), Healthy, "The node is healthy", None),
            (unreplicated(3, 1), Healthy, "has no redundancy", None),
            (replicated(3), Healthy, "every key has 3 replicas.", None),
            (
                unreplicated(2, 3),
                Warning,
                "has only 2 active nodes.",
                Some("Add a third node."),
            ),
        ] {
            let health = health(replies, |_| {});
            assert_eq!((health.state, health.action.as_deref()), (state, action));
            assert!(health.summary.contains(summary), "{health:?}");
            assert!(health.warnings.is_empty(), "{health:?}");
            assert!(health.unavailable_share + health.under_replicated_share <= 0.0);
        }
    }

    #[test]
    fn a_dead_owner_makes_its_share_of_the_keys_unavailable() {
        let expected = Health {
            state: Unavailable,
            summary: "33 % of keys are unavailable, because 10.0.0.3:7400 is down.".into(),
            action: Some(
                "Restart it. If its disk is lost, run \
                 `ratelimitctl node remove 00000003`."
                    .into(),
            ),
            unavailable_share: 1365.0 / 4096.0,
            under_replicated_share: 0.0,
            warnings: Vec::new(),
        };
        assert_eq!(health(unreplicated(3, 1), |n| kill(n, 2)), expected);
    }

    #[test]
    fn a_node_that_was_replaced_at_its_address_is_to_be_removed() {
        let health = health(unreplicated(3, 1), |nodes| {
            kill(nodes, 2);
            for reply in &mut nodes[..2] {
                let members = &mut ring_mut(reply).nodes;
                members[2].address = members[1].address.clone();
            }
        });
        let action = "If the old disk is lost, run `ratelimitctl node remove 00000003`.";
        assert_eq!(health.action.as_deref(), Some(action));
    }

    #[test]
    fn the_summary_names_the_cause_of_unavailable_keys() {
        let cases: [(Change, &str); 9] = [
            (
                |n| n[2] = failed_reply(3),
                "33 % of keys may be unavailable, because 10.0.0.3:7400 does not respond.",
            ),
            (
                |n| {
                    kill(n, 1);
                    kill(n, 2);
                    status_mut(&mut n[0]).without_majority = 1366;
                },
                "100 % of keys are unavailable as seen from 10.0.0.1:7400, because \
                 10.0.0.2:7400, 10.0.0.3:7400 are down or cut off.",
            ),
            (
                |n| status_mut(&mut n[0]).without_majority = 410,
                "10 % of keys are unavailable, because owners cannot reach a quorum of their \
                 replicas.",
            ),
            (
                |n| status_mut(&mut n[1]).storage = StorageHealth::Failed("disk full".into()),
                "33 % of keys are unavailable, because the storage of 10.0.0.2:7400 has failed \
                 (disk full).",
            ),
            (
                |n| status_mut(&mut n[1]).removed_from_cluster = "it was removed".into(),
                "33 % of keys are unavailable, because 10.0.0.2:7400 was removed from the cluster.",
            ),
            (
                |n| status_mut(&mut n[1]).quarantined_slots = 2,
                "Less than 1 % of keys are fully or partly unavailable, because the counts of \
                 2 slots were lost and their keys are quarantined.",
            ),
            (
                |n| ring_mut(&mut n[0]).replicas.runs[0].1 = NONE,
                "33 % of keys are unavailable, because no node serves 1,366 slots.",
            ),
            (
                |n| {
                    status_mut(&mut n[0]).quarantined_slots = 683;
                    kill(n, 2);
                },
                "50 % of keys are unavailable, mainly because 10.0.0.3:7400 is down.",
            ),
            (
                // A failover that cannot finish is not a planned move.
                |n| {
                    kill(n, 2);
                    ring_mut(&mut n[0]).hand_offs = vec![hand_off(3, 1, 1365)];
                },
                "33 % of keys are unavailable, because 10.0.0.3:7400 is down.",
            ),
        ];
        for (change, summary) in cases {
            let health = health(replicated(3), change);
            assert_eq!((health.state, &*health.summary), (Unavailable, summary));
        }
    }

    #[test]
    fn the_summary_names_the_cause_of_under_replication() {
        let cases: [(Change, &str); 3] = [
            (
                |n| {
                    kill(n, 2);
                    fail_over(n);
                },
                "100 % are under-replicated, because 10.0.0.3:7400 is down.",
            ),
            (
                |n| ring_mut(&mut n[0]).replicas.sets[0].in_sync = 0b011,
                "33 % are under-replicated, because replicas are catching up.",
            ),
            (
                // The third node is partitioned, and does not know of the failover.
                |n| {
                    fail_over(n);
                    ring_mut(&mut n[0]).replicas.sets[0].in_sync = 0b011;
                    disconnect(&mut n[0], &[3]);
                    status_mut(&mut n[2]).without_majority = 1365;
                },
                "67 % are under-replicated, because replication is down between 10.0.0.1:7400 and \
                 10.0.0.3:7400.",
            ),
        ];
        for (change, summary) in cases {
            let health = health(replicated(3), change);
            let summary = format!("All keys are available, but {summary}");
            assert_eq!((health.state, health.summary), (UnderReplicated, summary));
        }
    }

    #[test]
    fn other_faults_are_the_summary_or_else_a_warning() {
        let cases: [(Change, &str); 7] = [
            (
                |n| status_mut(&mut n[0]).lost_slots = 5,
                "5 slots lost data, including any stored overrides.",
            ),
            (
                |n| status_mut(&mut n[0]).clock = ClockHealth::Stepped,
                "On 10.0.0.1:7400, calendar quotas are unavailable, because the wall clock has \
                 stepped by more than twice clock.max_error.",
            ),
            (
                |n| status_mut(&mut n[0]).policy_file_error = "\"key-7\" = \"9/week\"".into(),
                "The policy file of 10.0.0.1:7400 is invalid.",
            ),
            (
                |n| status_mut(&mut n[0]).disk_is_slow = true,
                "The disk of 10.0.0.1:7400 is slow.",
            ),
            (
                |n| ring_mut(&mut n[0]).nodes[0].policies = 1,
                "The nodes have different policies.",
            ),
            (
                |n| n[0].result.as_mut().unwrap().status = None,
                "10.0.0.1:7400 does not report its full status.",
            ),
            (
                |n| {
                    let replicas = &mut ring_mut(&mut n[0]).replicas;
                    (replicas.wanted, replicas.runs) = (0, Vec::new());
                },
                "10.0.0.1:7400 does not report its full status.",
            ),
        ];
        for (change, summary) in cases {
            let alone = health(replicated(3), change);
            assert_eq!((alone.state, &*alone.summary), (Warning, summary));
            assert!(!format!("{alone:?}").contains("key-7"), "{alone:?}");

            let mut replies = replicated(3);
            status_mut(&mut replies[2]).without_majority = 1;
            let warning = format!("{summary} {}", alone.action.unwrap());
            assert_eq!(health(replies, change).warnings, [warning]);
        }
    }

    #[test]
    fn unavailable_slots_are_attributed_to_their_owners() {
        let cases: [(Change, [u64; 3]); 6] = [
            (|_| {}, [0, 0, 0]),
            (|n| kill(n, 2), [0, 0, 1365]),
            (
                |n| status_mut(&mut n[0]).without_majority = 410,
                [410, 0, 0],
            ),
            (|n| status_mut(&mut n[1]).quarantined_slots = 2, [0, 2, 0]),
            (
                |n| status_mut(&mut n[1]).storage = StorageHealth::Failed("disk full".into()),
                [0, 1365, 0],
            ),
            (
                |n| ring_mut(&mut n[0]).replicas.runs[0].1 = NONE,
                [1366, 0, 0],
            ),
        ];
        for (change, expected) in cases {
            let mut replies = replicated(3);
            change(&mut replies);
            let cluster = ClusterSnapshot::new(&replies);
            let counts = [0, 1, 2].map(|index| unavailable_slots(&cluster, &cluster.nodes[index]));
            assert_eq!(counts, expected);
        }
    }

    #[test]
    fn slots_in_a_hand_off_are_not_unavailable() {
        let health = health(replicated(3), |n| {
            let ring = ring_mut(&mut n[0]);
            ring.replicas.runs = vec![(64, NONE), (1302, 0), (2730, NONE)];
            ring.hand_offs = vec![hand_off(1, 2, 64)];
        });
        assert_eq!(health.state, Healthy, "{health:?}");
    }

    #[test]
    fn nodes_of_different_clusters_are_not_healthy() {
        let mut replies = [unreplicated(1, 3), unreplicated(1, 3)].concat();
        replies[1].node = NodeId(node_id(2));
        let ring = ring_mut(&mut replies[1]);
        (ring.node, ring.nodes[0].node) = (node_id(2), node_id(2));
        let health = health(replies, |_| {});
        assert!(health.summary.contains("different clusters"), "{health:?}");
    }

    #[test]
    fn percentages_never_round_to_none_or_all() {
        for (part, expected) in [(1, "less than 1 %"), (4095, "99 %"), (4096, "100 %")] {
            assert_eq!(rounded_percent(part, 4096), expected);
        }
    }
}

//! The health of a cluster in one sentence, with the operator's next action.

use std::cmp::Reverse;

use ratelimit_client::admin::{
    NodeState, NodeStatus, OwnerEligibility, PolicyFileState, ReplicaEligibility, StorageHealth,
    UnfitReason,
};
use serde::Serialize;

use super::advice::{Finding, NextStep, NodeRef, Recovery};
use super::contradiction::Contradictions;
use super::credentials::{credential_warnings, expired_node_certificates};
use super::exposed_keys::exposure_notice;
use super::failing_checks::{
    Visibility, failing_checks, stranger_notices, unmatched_domains_notice,
};
use super::fitness::{full_disk, mention_unfitness, unfitness_notice, untrusted_clock};
use super::format::{DisplayNodeId, escape, plural, sentence};
use super::policy_files::stale_policy_files;
use super::redundancy::{TWO_COPIES, abbreviate};
use super::report::NodeReport;
use super::slowness::{explains_its_links, explains_lag, measured_causes};
use super::snapshot::{ClusterSnapshot, NodeSummary};
use super::tolerances::tolerance_notices;
use super::upgrade::upgrade_notice;
use super::warnings::{different_clusters, policy_mismatches, unreached_newcomer};

/// Further warnings are only counted.
const MAX_WARNINGS: usize = 20;

/// After this long without progress, the advice no longer is to wait. It is twice as long as
/// consensus holds moves back on purpose.
const STALL_MS: u64 = 60_000;

/// The verdict that `ratelimitctl status` and the console show. It contains no keys.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Health {
    pub state: HealthState,
    /// One sentence.
    pub summary: String,
    /// What to do, unless the cluster is healthy, with one step on each line. Backticks mark
    /// commands.
    pub action: Option<String>,
    /// The share of the slots, and therefore of the keys, from 0 to 1.
    pub unavailable_share: f64,
    pub under_replicated_share: f64,
    /// The problems that the summary does not mention, and notices about unfit nodes and upgrades.
    /// The steps for a problem follow it on further lines.
    pub warnings: Vec<String>,
    /// All problems, most urgent first. `action` and `warnings` are rendered from these.
    pub findings: Vec<Finding>,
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

/// A finding, and its effect on the slots.
#[derive(Debug)]
struct Fault {
    finding: Finding,
    /// The number of slots that it makes unavailable.
    slots: u64,
    /// Whether it keeps replicas from staying in sync.
    stops_replication: bool,
    /// Completes "33 % of keys …", to say how certain that is.
    effect: String,
}

impl Fault {
    fn new(cause: impl Into<String>, next_step: NextStep) -> Self {
        let cause = cause.into();
        Self {
            finding: Finding { cause, next_step },
            slots: 0,
            stops_replication: false,
            effect: "are unavailable".to_owned(),
        }
    }

    fn passing(cause: impl Into<String>, until: Recovery) -> Self {
        Self::new(cause, NextStep::Wait { until })
    }

    /// Whether a node that may have intact data takes no part for now.
    const fn is_absent_node(&self) -> bool {
        matches!(
            self.finding.next_step,
            NextStep::StartNodes { .. }
                | NextStep::CheckNodes { .. }
                | NextStep::RepairDisk { .. }
                | NextStep::RenewCertificates { .. }
        )
    }

    /// Whether the advice is to wait until slots have caught up or moved.
    const fn awaits_slots(&self) -> bool {
        matches!(
            self.finding.next_step,
            NextStep::Wait {
                until: Recovery::ReplicasInSync | Recovery::SlotsServed | Recovery::NodeRebuilt
            }
        )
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
        Self::with_visibility(cluster, Visibility::ALL)
    }

    /// The same verdict, in words that name only what its reader may see.
    pub fn with_visibility(cluster: &ClusterSnapshot<'_>, visibility: Visibility<'_>) -> Self {
        let mut faults = outages(cluster);
        add_contradictions(cluster, &mut faults);
        add_expired_certificates(cluster, &mut faults);
        add_measured_causes(cluster, &mut faults);
        faults.sort_by_key(|fault| Reverse(fault.slots));
        faults.extend(cluster_warnings(cluster));
        faults.extend(
            cluster
                .nodes
                .iter()
                .flat_map(|node| node_warnings(cluster, node)),
        );
        faults.extend(too_few_nodes(cluster));

        let total = cluster.slots.slot_count();
        let unavailable = faults.iter().map(|f| f.slots).sum::<u64>().min(total);
        let lagging = cluster.redundancy.under_replicated;
        let is_lag_explained = faults.first().is_some_and(|fault| fault.stops_replication);
        if unavailable == 0 && lagging > 0 && !is_lag_explained {
            let cause = if is_stalled(cluster) {
                "replicas are behind"
            } else {
                "replicas are catching up"
            };
            faults.insert(0, Fault::passing(cause, Recovery::ReplicasInSync));
        }
        // A replicated cluster is not called healthy until a node may stop.
        let obstacle = cluster
            .redundancy
            .describe_obstacle(|node| cluster.name(node));
        if faults.is_empty() && cluster.redundancy.possible > 1 {
            faults.extend(obstacle.map(|cause| Fault::passing(cause, Recovery::ReplicasInSync)));
        }
        stop_waiting_if_stalled(cluster, &mut faults);
        // Any fault above may be the cause of failing checks. Unavailable keys imply them.
        if unavailable == 0 {
            let findings = failing_checks(cluster, visibility).into_iter();
            faults.extend(findings.map(|it| Fault::new(it.cause, it.next_step)));
        }
        let misconfigured = credential_warnings(cluster).into_iter();
        for finding in misconfigured.chain(stale_policy_files(cluster)) {
            faults.push(Fault::new(finding.cause, finding.next_step));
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
                let cause = &fault.finding.cause;
                let text = format!("{keys} of keys {effect}, {mainly}because {cause}");
                (HealthState::Unavailable, text)
            }
            Some(fault) if lagging > 0 => {
                let cause = &fault.finding.cause;
                let keys = rounded_percent(lagging, total);
                let text = format!(
                    "all keys are available, but {keys} are under-replicated, because {cause}"
                );
                (HealthState::UnderReplicated, text)
            }
            Some(fault) => (HealthState::Warning, fault.finding.cause.clone()),
        };

        let findings: Vec<_> = faults.into_iter().map(|fault| fault.finding).collect();
        let others = findings.iter().skip(1).take(MAX_WARNINGS);
        let mut warnings: Vec<_> = others.map(Finding::to_string).collect();
        let omitted = findings.len().saturating_sub(1 + MAX_WARNINGS);
        if omitted > 0 {
            warnings.push(format!("… and {omitted} more."));
        }
        warnings.extend(exposure_notice(cluster, visibility));
        warnings.extend(stranger_notices(cluster));
        warnings.extend(unmatched_domains_notice(cluster, visibility));
        warnings.extend(tolerance_notices(cluster, visibility));
        warnings.extend(unfitness_notice(cluster));
        // An upgrade is no fault, so it changes neither the state nor any exit code.
        warnings.extend(upgrade_notice(cluster));

        Self {
            state,
            summary: sentence(&summary),
            action: findings.first().map(|first| first.next_step.to_string()),
            unavailable_share: share(unavailable, total),
            under_replicated_share: share(lagging, total),
            warnings,
            findings,
        }
    }
}

fn describe_healthy(cluster: &ClusterSnapshot<'_>) -> String {
    match (cluster.nodes.len(), cluster.redundancy.wanted) {
        (1, _) => "the node is healthy and all keys are available".to_owned(),
        (nodes, None) => format!("the cluster is healthy: all {nodes} nodes are up"),
        (nodes, Some(1)) => format!(
            "the cluster is healthy, but has no redundancy: if one of its {nodes} nodes fails, \
             that node's keys are unavailable until it returns"
        ),
        (nodes, Some(replicas)) => format!(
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
        let without_quorum = status.map_or(0, |s| s.without_quorum).min(served);
        let quarantined = status.map_or(0, |s| s.quarantined_slots);
        // A node that is too busy to list its slots still counts them.
        let unserved = match report.ring.replicas {
            None => idle.saturating_sub(report.ring.load.slots.into()),
            Some(_) => idle,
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
    let mut removed_owners = Vec::new();
    let mut owned_by_silent = 0;
    let mut without_quorum = 0;
    let mut quarantined = 0;
    let mut unserved = redundancy.unserved_of(None);
    for node in &cluster.nodes {
        let served = redundancy.served_by(node.id);
        let idle = redundancy.unserved_of(Some(node.id));
        match node.report {
            None if node.state.is_some_and(NodeState::has_departed) => {
                unserved += idle;
                if idle > 0 && node.state == Some(NodeState::Removed) {
                    removed_owners.push(node);
                }
            }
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

    // Blame these slots on the silent nodes or, if there are none, on an unfinished removal.
    if silent.is_empty() && !removed_owners.is_empty() {
        let cause = format!("the removal of {} is unfinished", names(&removed_owners));
        let nodes = references(&removed_owners);
        let fault = Fault::new(cause, NextStep::RepeatRemoval { nodes });
        faults.push(fault.with_unavailable_slots(without_quorum + unserved));
    } else if silent.is_empty() {
        if without_quorum > 0 {
            let cause = "owners cannot reach a quorum of their replicas";
            let fault = Fault::new(cause, NextStep::CheckNetwork);
            faults.push(fault.with_unavailable_slots(without_quorum));
        }
        if unserved > 0 {
            let cause = format!("no node serves {}", plural(unserved, "slot"));
            let fault = Fault::passing(cause, Recovery::SlotsServed);
            faults.push(fault.with_unavailable_slots(unserved));
        }
    } else {
        let slots = owned_by_silent + without_quorum + unserved;
        faults.splice(0..0, silent_nodes(cluster, &silent, slots));
    }

    if quarantined > 0 {
        let slots = plural(quarantined, "slot");
        let cause = format!("the counts of {slots} were lost and their keys are quarantined");
        faults.push(Fault {
            slots: quarantined,
            effect: "are fully or partly unavailable".to_owned(),
            ..Fault::passing(cause, Recovery::QuarantineOver)
        });
    }
    faults.extend(power_loss(cluster));
    if let Some(pairs) = redundancy.disconnected_pairs(|node| cluster.name(node)) {
        let cause = format!("replication is down between {pairs}");
        faults.push(Fault::new(cause, NextStep::CheckNetwork).with_unavailable_slots(0));
    }
    faults
}

/// The quarantine after a power loss. Nodes do not know how many of their keys have a short limit.
fn power_loss(cluster: &ClusterSnapshot<'_>) -> Option<Fault> {
    let affected = cluster.nodes.iter().filter_map(|node| {
        let left_ms = node
            .report?
            .status
            .as_ref()?
            .notices
            .power_loss_quarantine_ms?;
        Some((cluster.redundancy.served_by(node.id), left_ms))
    });
    let (slots, left_ms) = affected.reduce(|a, b| (a.0 + b.0, a.1.max(b.1)))?;
    let left = plural(left_ms.div_ceil(1000), "second");
    let cause =
        format!("a power loss has quarantined limits of a minute or less, for up to {left} more");
    Some(Fault {
        slots,
        effect: "may be unavailable".to_owned(),
        ..Fault::passing(cause, Recovery::UnsyncedGrantsLapsed)
    })
}

/// Adds a fault for contradicting configurations. It replaces its symptoms, whose advice would not
/// help.
fn add_contradictions(cluster: &ClusterSnapshot<'_>, faults: &mut Vec<Fault>) {
    let Some(contradictions) = Contradictions::find(cluster) else {
        return;
    };
    let needs_repair =
        faults.iter().any(Fault::is_absent_node) || cluster.redundancy.has_broken_links();
    let Finding { cause, next_step } = contradictions.finding(needs_repair);
    let mut fault = Fault::new(cause, next_step);

    let is_symptom = |other: &mut Fault| match other.finding.next_step {
        NextStep::RemoveNodes { .. } | NextStep::RepeatRemoval { .. } => true,
        NextStep::CheckNetwork => !needs_repair,
        _ => other.awaits_slots(),
    };
    let symptoms = faults.extract_if(.., is_symptom);
    let mut slots = symptoms.map(|symptom| symptom.slots).sum();
    // Even if one side serves a slot, the other sends its checks to the wrong node.
    if !needs_repair && slots < contradictions.slot_count() {
        slots = contradictions.slot_count();
        "may be unavailable".clone_into(&mut fault.effect);
    }
    faults.push(fault.with_unavailable_slots(slots));
}

/// Adds a fault for expired node certificates. It replaces its symptoms, whose advice would send the
/// operator to the network, or to restart nodes that then could not reconnect.
fn add_expired_certificates(cluster: &ClusterSnapshot<'_>, faults: &mut Vec<Fault>) {
    let Some(Finding { cause, next_step }) = expired_node_certificates(cluster) else {
        return;
    };
    let mut fault = Fault::new(cause, next_step);
    // A node that cannot be asked still serves its slots over the connections that it has.
    "may be unavailable".clone_into(&mut fault.effect);

    let is_hidden = |silent: &NodeRef| {
        let mut nodes = cluster.nodes.iter();
        nodes.any(|node| node.id == silent.node && node.is_hidden_by_expiry())
    };
    let is_symptom = |other: &mut Fault| match &other.finding.next_step {
        NextStep::CheckNodes { nodes } | NextStep::StartNodes { nodes, .. } => {
            nodes.iter().all(is_hidden)
        }
        NextStep::CheckNetwork => true,
        _ => false,
    };
    for symptom in faults.extract_if(.., is_symptom) {
        fault.slots += symptom.slots;
        fault.stops_replication = true;
    }
    faults.push(fault);
}

/// Whether slots have to catch up or move, and no node has seen any progress for [`STALL_MS`].
fn is_stalled(cluster: &ClusterSnapshot<'_>) -> bool {
    let reports = cluster.reports.iter();
    let stalls = reports.filter_map(|report| report.ring.replicas.as_ref()?.stalled_ms);
    stalls.min().is_some_and(|ms| ms >= STALL_MS)
}

/// Replaces the advice to wait for slots that make no progress, unless an absent node explains that.
fn stop_waiting_if_stalled(cluster: &ClusterSnapshot<'_>, faults: &mut [Fault]) {
    if !is_stalled(cluster) || faults.iter().any(Fault::is_absent_node) {
        return;
    }
    for fault in faults.iter_mut().filter(|fault| fault.awaits_slots()) {
        let finding = &mut fault.finding;
        finding.cause += ", and there has been no progress for over a minute";
        finding.next_step = NextStep::InspectReplication;
    }
}

/// Adds what the nodes have measured. The first such cause replaces the faults that are only its
/// symptoms, whose advice would send the operator to the network.
fn add_measured_causes(cluster: &ClusterSnapshot<'_>, faults: &mut Vec<Fault>) {
    let mut causes: Vec<_> = measured_causes(cluster)
        .into_iter()
        .map(|finding| Fault {
            stops_replication: explains_lag(cluster, &finding),
            ..Fault::new(finding.cause, finding.next_step)
        })
        .collect();
    let Some(main) = causes.first_mut() else {
        return;
    };

    let is_explained = |node| explains_its_links(cluster, node);
    let mut broken_links = cluster.redundancy.broken_links();
    let explains_links = main.finding.next_step == NextStep::CheckNetwork
        || broken_links.all(|(a, b)| is_explained(a) || is_explained(b));
    let is_symptom = |fault: &mut Fault| match fault.finding.next_step {
        NextStep::CheckNetwork => explains_links,
        NextStep::Wait { until } => until == Recovery::SlotsServed,
        _ => false,
    };
    for symptom in faults.extract_if(.., is_symptom) {
        main.slots += symptom.slots;
        main.stops_replication = true;
    }

    // Nodes tend to have the same quota and load, so one that is silent is probably starved too.
    if let NextStep::AddCpu { .. } = main.finding.next_step {
        for fault in &mut *faults {
            if let NextStep::CheckNodes { nodes } = &mut fault.finding.next_step {
                let nodes = std::mem::take(nodes);
                fault.finding.next_step = NextStep::AddCpu { nodes };
            }
        }
    }
    faults.extend(causes);
}

/// Counts the slots in hand-offs between responding nodes. Their checks only wait for a moment.
fn moving_slots(cluster: &ClusterSnapshot<'_>) -> u64 {
    let responds = |node| cluster.responds(DisplayNodeId(node));
    cluster
        .hand_offs
        .iter()
        .filter(|h| h.from != h.to && responds(h.from) && responds(h.to))
        .map(|hand_off| u64::from(hand_off.slots))
        .sum()
}

/// Explains the members that give no report, and with them `slots` unavailable slots.
///
/// Nodes that can be started come first: once they are back, the nodes that have lost their data
/// may be able to rebuild themselves without any loss.
fn silent_nodes(
    cluster: &ClusterSnapshot<'_>,
    silent: &[&NodeSummary<'_>],
    slots: u64,
) -> Vec<Fault> {
    let (without_data, down): (Vec<_>, Vec<_>) = silent
        .iter()
        .copied()
        .partition(|node| node.is_damaged || successor(cluster, node).is_some());
    if down.is_empty() {
        let next_step = rebuild_or_remove(cluster, &without_data, slots);
        let fault = Fault::new(describe_lost_data(&without_data), next_step);
        return vec![fault.with_unavailable_slots(slots)];
    }

    // Certificates come first, because a node that starts cannot connect until they are renewed.
    let (hidden, down): (Vec<_>, Vec<_>) = down
        .into_iter()
        .partition(|node| node.is_hidden_by_expiry());
    let mut faults = Vec::new();
    for nodes in [hidden, down].iter().filter(|nodes| !nodes.is_empty()) {
        let slots = if faults.is_empty() { slots } else { 0 };
        faults.push(down_nodes(cluster, nodes).with_unavailable_slots(slots));
    }
    if !without_data.is_empty() {
        let cause = describe_lost_data(&without_data);
        faults.push(Fault::passing(cause, Recovery::NodeRebuilt));
    }
    faults
}

/// The report of the node that has taken over the address of `old`.
fn successor<'a>(cluster: &ClusterSnapshot<'a>, old: &NodeSummary<'_>) -> Option<&'a NodeReport> {
    let mut at_address = cluster
        .nodes
        .iter()
        .filter(|new| new.address == old.address);
    at_address.find_map(|new| new.report)
}

fn describe_lost_data(nodes: &[&NodeSummary<'_>]) -> String {
    let (damaged, replaced): (Vec<_>, Vec<_>) = nodes.iter().copied().partition(|n| n.is_damaged);
    let mut causes = Vec::new();
    match damaged.len() {
        0 => {}
        1 => causes.push(format!("{} is damaged, waiting", names(&damaged))),
        _ => causes.push(format!("{} are damaged, waiting", names(&damaged))),
    }
    match replaced.len() {
        0 => {}
        1 => causes.push(format!(
            "{} has returned without its data",
            names(&replaced)
        )),
        _ => causes.push(format!(
            "{} have returned without their data",
            names(&replaced)
        )),
    }
    causes.join(", and ")
}

/// The step for nodes that have lost their data, while no other node is down.
fn rebuild_or_remove(
    cluster: &ClusterSnapshot<'_>,
    nodes: &[&NodeSummary<'_>],
    unavailable_slots: u64,
) -> NextStep {
    // If a new node is replacing this one, it reports whether it is blocked. Otherwise the damaged
    // node rebuilds itself, but only once all slots have a quorum.
    let is_stuck = |node: &&NodeSummary<'_>| match successor(cluster, node) {
        Some(report) => report.is_replacement_blocked(),
        None => unavailable_slots > 0,
    };
    // The quorum may lack only a link between two intact nodes, which is a finding of its own.
    let is_partitioned = cluster.redundancy.has_broken_links();
    if nodes.iter().any(is_stuck) && !is_partitioned {
        let nodes = references(nodes);
        return NextStep::RemoveNodes { nodes };
    }
    let until = Recovery::NodeRebuilt;
    NextStep::Wait { until }
}

fn down_nodes(cluster: &ClusterSnapshot<'_>, down: &[&NodeSummary<'_>]) -> Fault {
    let nodes = references(down);
    let subject = names(down);
    let (is, does) = match down {
        [_] => ("is", "does"),
        _ => ("are", "do"),
    };

    // Either the failure is not detected yet, or only the observer cannot reach the nodes.
    let seems_alive = |node: &&NodeSummary<'_>| {
        matches!(node.state, Some(NodeState::Alive | NodeState::Draining))
    };
    if down.iter().all(seems_alive) {
        let cause = format!("{subject} {does} not respond");
        return Fault {
            effect: "may be unavailable".to_owned(),
            ..Fault::new(cause, NextStep::CheckNodes { nodes })
        };
    }

    // If at most half of the nodes respond, the others may be healthy on the far side of a
    // partition. Do not assume that they are dead.
    let responding: Vec<_> = cluster
        .nodes
        .iter()
        .filter(|node| node.report.is_some() || node.is_damaged)
        .collect();
    let may_be_cut_off = responding.len() <= down.len();
    let next_step = NextStep::StartNodes {
        nodes,
        may_be_cut_off,
        is_replicated: cluster.redundancy.wanted != Some(1),
    };
    if !may_be_cut_off {
        return Fault::new(format!("{subject} {is} down"), next_step);
    }
    Fault {
        effect: format!("are unavailable as seen from {}", names(&responding)),
        ..Fault::new(format!("{subject} {is} down or cut off"), next_step)
    }
}

fn names(nodes: &[&NodeSummary<'_>]) -> String {
    abbreviate(nodes.iter().map(|node| node.name()))
}

fn references(nodes: &[&NodeSummary<'_>]) -> Vec<NodeRef> {
    nodes.iter().map(|&node| node.into()).collect()
}

/// Returns why a node that responds grants nothing.
fn node_failure(node: &NodeSummary<'_>, status: &NodeStatus) -> Option<Fault> {
    let name = node.name();
    if let Some(instructions) = &status.removed_from_cluster {
        let cause = format!("{name} was removed from the cluster");
        let next_step = NextStep::RejoinNode {
            node: node.into(),
            instructions: escape(instructions),
        };
        return Some(Fault::new(cause, next_step));
    }
    let StorageHealth::Failed(reason) = &status.storage else {
        return None;
    };
    Some(Fault::new(
        format!("the storage of {name} has failed ({})", escape(reason)),
        NextStep::RepairDisk { node: node.into() },
    ))
}

fn cluster_warnings(cluster: &ClusterSnapshot<'_>) -> Vec<Fault> {
    let mut faults = Vec::new();
    if let Some((one, other)) = different_clusters(cluster) {
        let one = cluster.name(one);
        let other = cluster.name(other);
        faults.push(Fault::new(
            format!("{one} and {other} are in different clusters, which count separately"),
            NextStep::CheckEndpoints,
        ));
    }
    if let Some(node) = unreached_newcomer(cluster) {
        let name = cluster.name(node);
        faults.push(Fault::new(
            format!(
                "{name} is joining, but the other nodes have not reached it at its advertised \
                 address, or its certificate is not for that host"
            ),
            NextStep::CheckNetwork,
        ));
    }
    let statuses = cluster.statuses();
    let lost = statuses.map(|s| s.lost_slots).fold(0, u64::saturating_add);
    if lost > 0 {
        let slots = plural(lost, "slot");
        faults.push(Fault::new(
            format!("{slots} lost data, which may include overrides"),
            NextStep::AcknowledgeLoss,
        ));
    }
    if !policy_mismatches(cluster).is_empty() {
        let cause = "the nodes have different policies";
        faults.push(Fault::passing(cause, Recovery::PoliciesAgree));
    }
    faults
}

fn node_warnings(cluster: &ClusterSnapshot<'_>, node: &NodeSummary<'_>) -> Vec<Fault> {
    let Some(report) = node.report else {
        return Vec::new();
    };
    let name = node.name();
    let mut faults = Vec::new();
    let mut warn = |cause: String, next_step| faults.push(Fault::new(cause, next_step));
    let status = report.status.as_ref();
    let has_failed = status.is_some_and(|status| node_failure(node, status).is_some());
    let is_explained = has_failed || node.bottleneck().is_some();
    if !is_explained && (status.is_none() || report.ring.replicas.is_none()) {
        let next_step = NextStep::InspectNode { node: node.into() };
        warn(format!("{name} does not report its full status"), next_step);
    }

    let Some(status) = status else {
        return faults;
    };
    let findings = [full_disk(cluster, node), untrusted_clock(node)];
    for finding in findings.into_iter().flatten() {
        warn(finding.cause, finding.next_step);
    }
    if has_unknown_state(node, status) {
        let cause = format!("{name} is in a state that this release does not know");
        warn(
            mention_unfitness(cause, node, UnfitReason::Unknown),
            NextStep::UseNewerRelease,
        );
    }
    // The error quotes the file, which may contain keys.
    if matches!(status.policy_file, PolicyFileState::Invalid(_)) {
        let next_step = NextStep::CorrectPolicyFile { node: node.into() };
        let cause = if status.is_policy_file_refused() {
            format!("the policy file of {name} was refused")
        } else {
            format!("the policy file of {name} is invalid")
        };
        warn(cause, next_step);
    }
    faults
}

/// Whether the node reports a value that a newer release has added. It may mean trouble.
fn has_unknown_state(node: &NodeSummary<'_>, status: &NodeStatus) -> bool {
    node.state == Some(NodeState::Unknown)
        || node.status.replica == ReplicaEligibility::Unknown
        || node.status.owner == OwnerEligibility::Unknown
        || node.is_unfit_for(UnfitReason::Unknown)
        || status.storage == StorageHealth::Unknown
        || status.policy_file == PolicyFileState::Unknown
}

fn too_few_nodes(cluster: &ClusterSnapshot<'_>) -> Option<Fault> {
    let redundancy = &cluster.redundancy;
    // A single node is a deployment of its own, unless it is what failures have left of a cluster.
    let mut entries = cluster.reports.iter().flat_map(|report| &report.ring.nodes);
    let has_lost_nodes = entries.any(|entry| entry.state == NodeState::Removed);
    let is_cluster = cluster.nodes.len() > 1 || has_lost_nodes;
    let wanted = redundancy.wanted?;
    let is_drained = |node: &&NodeSummary<'_>| node.status.is_draining();
    let drained: Vec<_> = cluster.nodes.iter().filter(is_drained).collect();
    let relies_on_drained = !drained.is_empty() && redundancy.members < u32::from(wanted);
    let is_short = redundancy.possible < wanted || relies_on_drained;
    if !is_cluster || !cluster.unreachable.is_empty() || !is_short {
        return None;
    }

    let next_step = if drained.is_empty() {
        let missing = u32::from(wanted).saturating_sub(redundancy.members);
        let count = missing.max(1);
        NextStep::AddNodes { count }
    } else {
        let nodes = references(&drained);
        NextStep::ResumeNodes { nodes }
    };
    let nodes = plural(redundancy.members, "active node");
    let cause = if redundancy.possible >= wanted {
        format!("the cluster has only {nodes}, so drained nodes cannot give up their replicas")
    } else if redundancy.possible == 2 {
        format!("the cluster has only {nodes}: {TWO_COPIES}")
    } else {
        format!("each key has only one replica, because the cluster has only {nodes}")
    };
    Some(Fault::new(cause, next_step))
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
    use ratelimit_client::admin::{ClockHealth, Contradiction};

    use super::*;
    use crate::overview::fixtures::{
        NONE, disconnect, failed_reply, group_runs, hand_off, node_id, replicas_mut, replicated,
        ring_mut, status_mut,
    };
    use crate::overview::{NoResponse, NodeReply};

    /// A change to a healthy cluster.
    type Change = fn(&mut [NodeReply]);

    /// Returns a cluster with one replica per slot, although `wanted` are configured.
    fn unreplicated(nodes: u16, wanted: u8) -> Vec<NodeReply> {
        let mut replies = replicated(nodes);
        for reply in &mut replies {
            let replicas = replicas_mut(reply);
            (replicas.wanted, replicas.possible) = (wanted, 1);
            replicas.groups[0].replicas.truncate(1);
            replicas.groups[0].in_sync = 1;
        }
        replies
    }

    /// Makes a node unreachable, and lets the others notice.
    fn kill(replies: &mut [NodeReply], index: usize) {
        replies[index].result = Err("timeout".into());
        let dead = replies[index].node.0;
        for report in replies.iter_mut().filter_map(|r| r.result.as_mut().ok()) {
            report.ring.nodes[index].state = NodeState::Down;
            let group = &mut report.ring.replicas.as_mut().unwrap().groups[0];
            if let Some(bit) = group.replicas.iter().position(|&node| node == dead) {
                group.in_sync &= !(1 << bit);
            }
        }
    }

    /// Lets the first of three nodes serve the slots of the third.
    fn fail_over(replies: &mut [NodeReply]) {
        for reply in &mut replies[..2] {
            ring_mut(reply).runs[2].owner = Some(0);
        }
        replicas_mut(&mut replies[0]).runs[2].group = Some(0);
    }

    fn health(mut replies: Vec<NodeReply>, change: Change) -> Health {
        change(&mut replies);
        Health::new(&ClusterSnapshot::new(&replies))
    }

    /// Like [`kill`], but the node says that it waits because its data directory is damaged.
    fn damage(replies: &mut [NodeReply], index: usize) {
        kill(replies, index);
        replies[index].result = Err(NoResponse::Damaged("bad block".into()));
    }

    fn numbered(numbers: &[u16]) -> Vec<NodeRef> {
        let reference = |&number: &u16| NodeRef {
            node: DisplayNodeId(node_id(number)),
            address: format!("10.0.0.{number}:7400"),
        };
        numbers.iter().map(reference).collect()
    }

    fn start(numbers: &[u16]) -> NextStep {
        NextStep::StartNodes {
            nodes: numbered(numbers),
            may_be_cut_off: false,
            is_replicated: true,
        }
    }

    fn steps(health: &Health) -> Vec<NextStep> {
        let findings = health.findings.iter();
        findings.map(|finding| finding.next_step.clone()).collect()
    }

    const WAIT_FOR_REBUILD: NextStep = NextStep::Wait {
        until: Recovery::NodeRebuilt,
    };

    #[test]
    fn two_survivors_are_told_that_both_must_stay_up() {
        let mut replies = replicated(2);
        for reply in &mut replies {
            let replicas = replicas_mut(reply);
            replicas.possible = 2;
            replicas.groups[0].replicas = vec![node_id(1), node_id(2)];
            replicas.groups[0].in_sync = 0b11;
        }
        let cluster = ClusterSnapshot::new(&replies);
        let health = Health::new(&cluster);
        assert_eq!(health.state, Warning);
        assert_eq!(steps(&health), [NextStep::AddNodes { count: 1 }]);
        let redundancy = cluster.redundancy.summary(|node| node.to_string());
        for text in [health.summary, redundancy] {
            assert!(text.contains("grants stop while either is down"), "{text}");
        }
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
                Some("Add a node."),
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
                "Start the node if it is stopped.\n\
                 If it is running, let UDP to and from its address through the firewall.\n\
                 If its disk is lost, run `ratelimitctl node remove 00000003`."
                    .into(),
            ),
            unavailable_share: 1365.0 / 4096.0,
            under_replicated_share: 0.0,
            warnings: Vec::new(),
            findings: vec![Finding {
                cause: "10.0.0.3:7400 is down".into(),
                next_step: NextStep::StartNodes {
                    nodes: numbered(&[3]),
                    may_be_cut_off: false,
                    is_replicated: false,
                },
            }],
        };
        assert_eq!(health(unreplicated(3, 1), |n| kill(n, 2)), expected);
    }

    #[test]
    fn a_node_that_was_replaced_at_its_address_is_removed_only_if_its_successor_is_stuck() {
        let mut replies = unreplicated(3, 1);
        kill(&mut replies, 2);
        for reply in &mut replies[..2] {
            ring_mut(reply).nodes[1].address = "10.0.0.3:7400".into();
        }
        assert_eq!(steps(&health(replies.clone(), |_| {})), [WAIT_FOR_REBUILD]);

        let stuck = health(replies, |n| {
            status_mut(&mut n[1]).replacement_blocked = Some("no quorum".into());
        });
        let nodes = numbered(&[3]);
        assert_eq!(steps(&stuck), [NextStep::RemoveNodes { nodes }]);
    }

    #[test]
    fn damaged_nodes_are_removed_only_if_nothing_else_brings_a_quorum_back() {
        let both_damaged = health(replicated(3), |n| {
            damage(n, 1);
            damage(n, 2);
            status_mut(&mut n[0]).without_quorum = 1366;
        });
        assert_eq!(
            both_damaged.summary,
            "100 % of keys are unavailable, because 10.0.0.2:7400, 10.0.0.3:7400 are damaged, \
             waiting."
        );
        let commands = "`ratelimitctl node remove 00000002 --accept-data-loss` and \
             `ratelimitctl node remove 00000003 --accept-data-loss`";
        assert!(both_damaged.action.unwrap().contains(commands));

        let one_is_down = health(replicated(3), |n| {
            kill(n, 1);
            damage(n, 2);
        });
        assert_eq!(steps(&one_is_down), [start(&[2]), WAIT_FOR_REBUILD]);

        let has_quorum = health(replicated(3), |n| {
            damage(n, 2);
            fail_over(n);
        });
        assert_eq!(steps(&has_quorum), [WAIT_FOR_REBUILD]);

        let partitioned = health(replicated(3), |n| {
            damage(n, 2);
            disconnect(&mut n[0], &[2]);
        });
        assert_eq!(
            steps(&partitioned),
            [WAIT_FOR_REBUILD, NextStep::CheckNetwork]
        );
    }

    /// Three nodes that have disagreed about two slots for a while. The second has the newest data.
    fn contradicted() -> Vec<NodeReply> {
        let mut replies = replicated(3);
        for reply in &mut replies {
            replicas_mut(reply).contradictions = vec![Contradiction {
                slots: vec![7, 9],
                replicas: (1..=3).map(node_id).collect(),
                age_ms: 60_000,
                stored: 2,
                ..Contradiction::default()
            }];
        }
        contradiction_mut(&mut replies[1]).newest_epoch.counter = 5;
        replies
    }

    fn contradiction_mut(reply: &mut NodeReply) -> &mut Contradiction {
        &mut replicas_mut(reply).contradictions[0]
    }

    #[test]
    fn a_contradiction_keeps_the_best_copy_that_costs_no_other_slot_its_last() {
        let keep = |kept, stop: &[u16], remove: &[u16]| NextStep::KeepOneReplica {
            slots: vec![7, 9],
            keep: numbered(&[kept]).remove(0),
            stop: numbered(stop),
            remove: numbered(remove),
        };
        let cases: [(Change, NextStep); 5] = [
            (
                |n| replicas_mut(&mut n[2]).stored = vec![11],
                keep(3, &[1, 2], &[1, 2]),
            ),
            (|_| {}, keep(2, &[1, 3], &[1, 3])),
            (|n| damage(n, 2), keep(2, &[1], &[1, 3])),
            (
                |n| contradiction_mut(&mut n[0]).current = 2,
                keep(1, &[2, 3], &[2, 3]),
            ),
            (
                |n| replicas_mut(&mut n[2]).groups[0].in_sync = 0b001,
                keep(3, &[1, 2], &[1, 2]),
            ),
        ];
        for (change, expected) in cases {
            let health = health(contradicted(), change);
            assert_eq!(health.state, Unavailable);
            assert!(health.summary.ends_with("2 slots (7, 9)."), "{health:?}");
            assert_eq!(steps(&health), [expected]);
        }
    }

    #[test]
    fn a_contradiction_removes_no_node_while_it_is_new_or_a_node_is_down() {
        const WAIT: NextStep = NextStep::Wait {
            until: Recovery::NodeToKeepKnown,
        };
        let new = health(contradicted(), |n| {
            for reply in n {
                contradiction_mut(reply).age_ms = 0;
            }
        });
        assert_eq!(steps(&new), [WAIT]);
        let one_is_down = health(contradicted(), |n| kill(n, 2));
        assert_eq!(steps(&one_is_down), [start(&[3]), WAIT]);
    }

    #[test]
    fn the_advice_is_to_wait_only_while_some_node_sees_progress() {
        let cases: [Change; 4] = [
            |n| replicas_mut(&mut n[0]).groups[0].in_sync = 0b011,
            |n| replicas_mut(&mut n[0]).runs[0].group = None,
            |n| replicas_mut(&mut n[0]).behind = 5,
            |n| {
                damage(n, 2);
                fail_over(n);
            },
        ];
        for change in cases {
            let mut replies = replicated(3);
            replicas_mut(&mut replies[0]).stalled_ms = Some(STALL_MS);
            let stalled = health(replies.clone(), change);
            assert_eq!(steps(&stalled), [NextStep::InspectReplication]);

            replicas_mut(&mut replies[1]).stalled_ms = Some(500);
            let steps = steps(&health(replies, change));
            assert!(matches!(steps[..], [NextStep::Wait { .. }]), "{steps:?}");
        }
    }

    #[test]
    fn slots_that_a_removed_node_still_owns_are_not_blamed_on_the_network() {
        let mut replies = replicated(3);
        replies.pop();
        for reply in &mut replies {
            ring_mut(reply).nodes[2].state = NodeState::Removed;
        }
        let health = health(replies, |n| status_mut(&mut n[0]).without_quorum = 9);
        let nodes = numbered(&[3]);
        assert_eq!(steps(&health), [NextStep::RepeatRemoval { nodes }]);
    }

    #[test]
    fn a_cluster_that_lacks_nodes_resumes_drained_ones_or_adds_new_ones() {
        let drained = health(unreplicated(3, 3), |n| {
            ring_mut(&mut n[2]).nodes[2].status = ReplicaEligibility::Drained.into();
        });
        let nodes = numbered(&[3]);
        assert_eq!(steps(&drained), [NextStep::ResumeNodes { nodes }]);

        let still_needed = health(replicated(3), |n| {
            ring_mut(&mut n[2]).nodes[2].status = ReplicaEligibility::Leaving.into();
            for reply in n {
                replicas_mut(reply).members = 2;
            }
        });
        let nodes = numbered(&[3]);
        assert_eq!(steps(&still_needed), [NextStep::ResumeNodes { nodes }]);

        let last_survivor = health(unreplicated(1, 3), |n| {
            let members = &mut ring_mut(&mut n[0]).nodes;
            members.push(members[0].clone());
            members[1].node = node_id(2);
            members[1].state = NodeState::Removed;
        });
        assert_eq!(steps(&last_survivor), [NextStep::AddNodes { count: 2 }]);
    }

    #[test]
    fn the_summary_names_the_cause_of_unavailable_keys() {
        let cases: [(Change, &str); 10] = [
            (
                |n| n[2] = failed_reply(3),
                "33 % of keys may be unavailable, because 10.0.0.3:7400 does not respond.",
            ),
            (
                |n| {
                    kill(n, 1);
                    kill(n, 2);
                    status_mut(&mut n[0]).without_quorum = 1366;
                },
                "100 % of keys are unavailable as seen from 10.0.0.1:7400, because \
                 10.0.0.2:7400, 10.0.0.3:7400 are down or cut off.",
            ),
            (
                |n| status_mut(&mut n[0]).without_quorum = 410,
                "10 % of keys are unavailable, because owners cannot reach a quorum of their \
                 replicas.",
            ),
            (
                |n| status_mut(&mut n[1]).storage = StorageHealth::Failed("disk full".into()),
                "33 % of keys are unavailable, because the storage of 10.0.0.2:7400 has failed \
                 (disk full).",
            ),
            (
                |n| status_mut(&mut n[1]).removed_from_cluster = Some("it was removed".into()),
                "33 % of keys are unavailable, because 10.0.0.2:7400 was removed from the cluster.",
            ),
            (
                |n| status_mut(&mut n[1]).quarantined_slots = 2,
                "Less than 1 % of keys are fully or partly unavailable, because the counts of \
                 2 slots were lost and their keys are quarantined.",
            ),
            (
                |n| status_mut(&mut n[1]).notices.power_loss_quarantine_ms = Some(42_001),
                "33 % of keys may be unavailable, because a power loss has quarantined limits of a \
                 minute or less, for up to 43 seconds more.",
            ),
            (
                |n| replicas_mut(&mut n[0]).runs[0].group = None,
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
                |n| replicas_mut(&mut n[0]).groups[0].in_sync = 0b011,
                "33 % are under-replicated, because replicas are catching up.",
            ),
            (
                // The third node is partitioned, and does not know of the failover.
                |n| {
                    fail_over(n);
                    replicas_mut(&mut n[0]).groups[0].in_sync = 0b011;
                    disconnect(&mut n[0], &[3]);
                    status_mut(&mut n[2]).without_quorum = 1365;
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
                "5 slots lost data, which may include overrides.",
            ),
            (
                |n| status_mut(&mut n[0]).clock = ClockHealth::Stepped,
                "On 10.0.0.1:7400, calendar quotas are unavailable, because the wall clock has \
                 stepped by more than twice clock.max_error.",
            ),
            (
                |n| {
                    status_mut(&mut n[0]).policy_file =
                        PolicyFileState::Invalid("\"key-7\" = \"9/week\"".into());
                },
                "The policy file of 10.0.0.1:7400 is invalid.",
            ),
            (
                |n| status_mut(&mut n[0]).disk_is_slow = true,
                "The disk of 10.0.0.1:7400 is slow.",
            ),
            (
                |n| ring_mut(&mut n[0]).nodes[0].policy_hash = Some(1),
                "The nodes have different policies.",
            ),
            (
                |n| n[0].result.as_mut().unwrap().status = None,
                "10.0.0.1:7400 does not report its full status.",
            ),
            (
                |n| ring_mut(&mut n[0]).replicas = None,
                "10.0.0.1:7400 does not report its full status.",
            ),
        ];
        for (change, summary) in cases {
            let alone = health(replicated(3), change);
            assert_eq!((alone.state, &*alone.summary), (Warning, summary));
            assert!(!format!("{alone:?}").contains("key-7"), "{alone:?}");

            let mut replies = replicated(3);
            status_mut(&mut replies[2]).quarantined_slots = 1;
            let warning = format!("{summary}\n{}", alone.action.unwrap());
            assert_eq!(health(replies, change).warnings, [warning]);
        }
    }

    #[test]
    fn unavailable_slots_are_attributed_to_their_owners() {
        let cases: [(Change, [u64; 3]); 6] = [
            (|_| {}, [0, 0, 0]),
            (|n| kill(n, 2), [0, 0, 1365]),
            (|n| status_mut(&mut n[0]).without_quorum = 410, [410, 0, 0]),
            (|n| status_mut(&mut n[1]).quarantined_slots = 2, [0, 2, 0]),
            (
                |n| status_mut(&mut n[1]).storage = StorageHealth::Failed("disk full".into()),
                [0, 1365, 0],
            ),
            (
                |n| replicas_mut(&mut n[0]).runs[0].group = None,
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
            replicas_mut(&mut n[0]).runs = group_runs(&[(64, NONE), (1302, 0), (2730, NONE)]);
            ring_mut(&mut n[0]).hand_offs = vec![hand_off(1, 2, 64)];
        });
        assert_eq!(health.state, Healthy, "{health:?}");
    }

    #[test]
    fn nodes_of_different_clusters_are_not_healthy() {
        let mut replies = [unreplicated(1, 3), unreplicated(1, 3)].concat();
        replies[1].node = DisplayNodeId(node_id(2));
        let ring = ring_mut(&mut replies[1]);
        (ring.node, ring.nodes[0].node) = (node_id(2), node_id(2));
        let health = health(replies, |_| {});
        assert!(health.summary.contains("different clusters"), "{health:?}");
    }

    #[test]
    fn a_newcomer_that_nobody_reaches_is_not_taken_for_another_cluster() {
        let mut replies = [unreplicated(1, 3), unreplicated(1, 3)].concat();
        replies[1].node = DisplayNodeId(node_id(2));
        let ring = ring_mut(&mut replies[1]);
        (ring.node, ring.nodes[0].node) = (node_id(2), node_id(2));
        ring.runs.clear();
        let health = format!("{:?}", health(replies, |_| {}));
        assert!(health.contains("have not reached it"), "{health}");
        assert!(!health.contains("different clusters"), "{health}");
    }

    #[test]
    fn percentages_never_round_to_none_or_all() {
        for (part, expected) in [(1, "less than 1 %"), (4095, "99 %"), (4096, "100 %")] {
            assert_eq!(rounded_percent(part, 4096), expected);
        }
    }
}

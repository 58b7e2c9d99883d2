//! What the node, its cluster and its edges tell, as families of metrics: name, value, help.

use super::figures::NodeFigures;
use super::page::{Family, Labels, counter, counters, durations, float, gauge, gauges, seconds};
use crate::engine::{DegradedCounts, DegradedReason, PolicyMetrics};
use crate::protocol::admin::{NodeStatus, RingStatus};
use crate::server::grpc::EnvoyCounters;
use crate::server::http::page::under_replicated;
use crate::server::timings::RequestLatencies;
use crate::transport::tls::CertExpiry;

/// States of a node in a ring, all of which are told, so that one that is gone shows as a zero.
const NODE_STATES: [&str; 7] = [
    "alive", "suspect", "down", "draining", "stopping", "left", "removed",
];

/// What the node itself does and holds.
pub(super) fn of_node(status: &NodeStatus, node: &NodeFigures) -> Vec<Family> {
    let certificates = node.certificates.iter().map(ends);
    #[rustfmt::skip]
    let mut families = vec![
        gauges("ratelimit_build_info", vec![(vec![("version", status.version.clone())], 1.0)],
            "Always 1; the version of the software is a label."),
        gauge("ratelimit_uptime_seconds", seconds(status.uptime_ms),
            "Since the node began to serve."),
        gauge("ratelimit_time_seconds", seconds(node.wall_ms),
            "The wall clock of the node's machine, since 1970."),
        gauges("ratelimit_certificate_expiry_timestamp_seconds", certificates.collect(),
            "When a certificate ends, since 1970: the node's own, its authority's, and that of HTTPS."),
    ];
    families.extend(of_checks(status, node));
    families.extend(of_memory(status));
    families.extend(of_storage(status, node));
    families
}

fn ends(term: &CertExpiry) -> (Labels, f64) {
    let kind = term.kind.as_str().to_owned();
    (vec![("kind", kind)], float(term.unix_seconds()))
}

#[rustfmt::skip]
fn of_checks(status: &NodeStatus, node: &NodeFigures) -> Vec<Family> {
    let outcomes = node.policies.iter().flat_map(outcomes);
    let file_differs = status.policy_file_differs || !status.policy_file_error.is_empty();
    vec![
        counters("ratelimit_checks", outcomes.collect(),
            "Checks that this node has decided, by policy and outcome; those passed on to other nodes are counted there. One that was allowed has counted; its client is told an error all the same if that is not kept in time. Policies that requests bring along are told as one, `(from requests)`."),
        counters("ratelimit_denials", node.policies.iter().flat_map(denials).collect(),
            "Requests denied, by policy and reason: the counts said so, or they could not be asked and on_failure is deny."),
        counters("ratelimit_degraded_answers", node.policies.iter().flat_map(degraded).collect(),
            "Answers given without the counts, as on_failure says, by policy and outcome."),
        counter("ratelimit_check_errors", status.errors,
            "Checks answered by an error, those included that were allowed and not kept in time. Those that cost more than the whole limit are counted as denied, whatever is answered."),
        counter("ratelimit_overloaded", status.overloaded,
            "Requests turned away because there was too much work."),
        counter("ratelimit_not_owner", status.not_owner,
            "Checks that came to the wrong node, and were answered so."),
        counter("ratelimit_sealed_out", status.handoff_timeouts,
            "Checks that waited in vain for a slot that was moving."),
        gauge("ratelimit_connections", float(status.connections),
            "Open connections of all protocols."),
        gauge("ratelimit_policies", float(status.policies),
            "Policies in force, those that requests brought along included."),
        gauge("ratelimit_policies_max", float(status.policies_max), "Most policies at once."),
        gauge("ratelimit_policies_version", float(node.policies_version),
            "Version of the policy set in force, which all nodes of a cluster should soon have in common."),
        gauge("ratelimit_policy_file_differs", truth(file_differs),
            "1 if the policy file says something else than what is in force, or cannot be used."),
    ]
}

fn outcomes(policy: &PolicyMetrics) -> [(Labels, u64); 4] {
    [
        ("allowed", policy.allowed),
        ("denied", policy.denied),
        ("shadow_denied", policy.shadow_denied),
        ("degraded", policy.degraded),
    ]
    .map(|(outcome, count)| (labels(policy, ("outcome", outcome)), count))
}

fn denials(policy: &PolicyMetrics) -> impl Iterator<Item = (Labels, u64)> {
    let without = DegradedReason::ALL.iter().zip(policy.degraded_by_reason);
    // Where the storage failed, who is not let through is told an error, and counted as that.
    let without = without.filter(|(lack, _)| **lack != DegradedReason::StorageFailed);
    let without = without.map(|(lack, count)| (lack.as_str(), count.denied));
    [("over_limit", policy.denied)]
        .into_iter()
        .chain(without)
        .map(|(reason, count)| (labels(policy, ("reason", reason)), count))
}

fn degraded(policy: &PolicyMetrics) -> [(Labels, u64); 2] {
    let sum = |of: fn(&DegradedCounts) -> u64| {
        let counts = policy.degraded_by_reason.iter().map(of);
        counts.fold(0, u64::saturating_add)
    };
    [
        ("allowed", sum(|it| it.allowed)),
        ("denied", sum(|it| it.denied)),
    ]
    .map(|(outcome, count)| (labels(policy, ("outcome", outcome)), count))
}

fn labels(policy: &PolicyMetrics, (name, value): (&'static str, &str)) -> Labels {
    vec![("policy", policy.policy.clone()), (name, value.to_owned())]
}

#[rustfmt::skip]
fn of_memory(status: &NodeStatus) -> Vec<Family> {
    vec![
        gauge("ratelimit_keys", float(status.keys), "Key states in memory."),
        gauge("ratelimit_keys_max", float(status.keys_max), "Most key states in memory."),
        gauge("ratelimit_table_bytes", float(status.table_bytes), "Bytes of key states in memory."),
        gauge("ratelimit_table_max_bytes", float(status.table_bytes_max),
            "Most bytes of key states in memory."),
        gauge("ratelimit_resident_bytes", float(status.resident_bytes),
            "Resident memory of the process."),
        counter("ratelimit_evictions", status.evictions, "Key states evicted to disk."),
        gauge("ratelimit_quarantined_keys", float(status.quarantined_keys),
            "Keys in quarantine; a slot all of whose keys are counts as one."),
        gauge("ratelimit_quarantine_seconds", seconds(status.quarantine_ms),
            "Time left of a quarantine of the whole node."),
    ]
}

#[rustfmt::skip]
fn of_storage(status: &NodeStatus, node: &NodeFigures) -> Vec<Family> {
    let unsynced = status.committed.saturating_sub(status.synced);
    vec![
        gauge("ratelimit_storage_up", truth(status.storage.is_ok()),
            "1 if the storage works; 0 if it failed or hangs, and the node grants nothing."),
        gauge("ratelimit_disk_slow", truth(status.disk_is_slow),
            "1 if a write or sync to the disk takes seconds, or did within the last 10 s, so that requests that wait for it may fail."),
        counter("ratelimit_commits", status.commits, "Commits written to the write-ahead log."),
        counter("ratelimit_commit_bytes", node.commit_bytes,
            "Bytes of commits written to the write-ahead log."),
        gauge("ratelimit_unsynced_commits", float(unsynced),
            "Commits written and not yet synced to disk."),
        durations("ratelimit_commit_duration_seconds", &node.commits.total,
            "How long a group commit took, from gathering what had changed until it was written."),
        durations("ratelimit_commit_write_duration_seconds", &node.commits.writes,
            "How long the write of a commit to the write-ahead log took."),
        durations("ratelimit_commit_sync_duration_seconds", &node.commits.syncs,
            "How long a sync of the write-ahead log to disk took; commits share them."),
        gauge("ratelimit_unsaved_keys", float(node.unsaved_keys),
            "Key states that changed since a checkpoint last wrote them."),
    ]
}

/// What the node sees of its cluster, and its part in it.
pub(super) fn of_cluster(ring: &RingStatus, status: &NodeStatus) -> Vec<Family> {
    let in_state = |state: &str| {
        let nodes = ring
            .nodes
            .iter()
            .filter(|node| node.state.as_str() == state);
        u64::try_from(nodes.count()).unwrap_or(u64::MAX)
    };
    let states =
        NODE_STATES.map(|state| (vec![("state", state.to_owned())], float(in_state(state))));
    #[rustfmt::skip]
    let mut families = vec![
        gauges("ratelimit_nodes", states.to_vec(),
            "Nodes of the cluster as this one sees them, itself included, by state."),
        gauge("ratelimit_new_nodes_possible", float(ring.remaining_node_ids()),
            "New nodes that the cluster can still remember, as it does all that it ever had; 256 can be in it at a time."),
        counter("ratelimit_proxied_checks", ring.load.proxied,
            "Checks passed on to the nodes that own their keys."),
        counter("ratelimit_peers_refused", status.peers_refused,
            "What other nodes said or claimed that was refused."),
        gauge("ratelimit_shut_out", truth(!status.evicted_from_cluster.is_empty()),
            "1 if the cluster has shut this node out."),
    ];
    families.extend(of_slots(ring, status));
    families.extend(of_replicas(status));
    families
}

#[rustfmt::skip]
fn of_slots(ring: &RingStatus, status: &NodeStatus) -> Vec<Family> {
    let moving = ring.hand_offs.iter().map(|it| u64::from(it.slots));
    let hand_offs = u64::try_from(ring.hand_offs.len()).unwrap_or(u64::MAX);
    let replicas = &ring.replicas;
    let if_told = |slots: u32| (replicas.wanted > 0).then_some(u64::from(slots));
    vec![
        gauge("ratelimit_slots_served", float(ring.load.slots.into()),
            "Slots for which this node decides."),
        gauge_if_told("ratelimit_slots_held", if_told(replicas.held),
            "Slots that this node holds, or should hold, and does not serve."),
        gauge_if_told("ratelimit_slots_behind", if_told(replicas.behind),
            "Held slots whose commits do not come in."),
        gauge_if_told("ratelimit_slots_under_replicated", under_replicated(ring),
            "Served slots that fewer nodes have in sync than are wanted: one more loss may stop their keys."),
        gauge("ratelimit_slots_without_majority", float(status.without_majority),
            "Served slots in which nothing is granted, since too few replicas can be reached."),
        gauge("ratelimit_hand_offs", float(hand_offs),
            "Hand-offs to this node that are under way."),
        gauge("ratelimit_hand_off_slots", float(moving.sum()),
            "Slots in hand-offs to this node that are under way."),
        counter("ratelimit_seals", status.freezes, "Slots that were sealed here while they moved."),
        gauge("ratelimit_seal_longest_seconds", seconds(status.longest_freeze_ms),
            "The longest of these seals."),
    ]
}

/// A gauge without a sample if the node did not tell its value: a 0 would say that all is well.
fn gauge_if_told(name: &'static str, value: Option<u64>, help: &'static str) -> Family {
    let sample = value.map(|value| (Labels::new(), float(value)));
    gauges(name, sample.into_iter().collect(), help)
}

#[rustfmt::skip]
fn of_replicas(status: &NodeStatus) -> Vec<Family> {
    let links = &status.replica_links;
    let up = u64::try_from(links.iter().filter(|it| it.linked).count()).unwrap_or(u64::MAX);
    let all = u64::try_from(links.len()).unwrap_or(u64::MAX);
    let owed = links.iter().map(|it| it.unacked).fold(0, u64::saturating_add);
    let refused = status
        .acknowledgements_refused
        .iter()
        .map(|(_, count)| *count);
    vec![
        gauge("ratelimit_replica_links", float(all), "Links on which commits go to replicas."),
        gauge("ratelimit_replica_links_up", float(up), "Those among them that are up."),
        gauge("ratelimit_replica_owed_commits", float(owed),
            "Commits sent to replicas and not acknowledged."),
        counter("ratelimit_acknowledgements_refused", refused.fold(0, u64::saturating_add),
            "Acknowledgements of replicas that were refused."),
    ]
}

/// How long requests took, by protocol.
#[rustfmt::skip]
pub(super) fn of_requests(timings: &RequestLatencies) -> [Family; 5] {
    [
        durations("ratelimit_quic_request_duration_seconds", &timings.quic.snapshot(),
            "How long requests over QUIC took, from their arrival until they were decided and kept; those that other nodes passed on are counted too."),
        durations("ratelimit_http_check_duration_seconds", &timings.http.snapshot(),
            "How long the checks of a request to the HTTP edge took to be decided and kept."),
        durations("ratelimit_envoy_check_duration_seconds", &timings.envoy.snapshot(),
            "How long Envoy's checks took to be decided and kept; those decided together count as one."),
        durations("ratelimit_gubernator_check_duration_seconds", &timings.gubernator.snapshot(),
            "How long checks of Gubernator's clients took to be decided and kept; those decided together count as one."),
        durations("ratelimit_resp_check_duration_seconds", &timings.resp.snapshot(),
            "How long checks over the Redis protocol took to be decided and kept; those decided together, as of a pipeline, count as one."),
    ]
}

/// What Envoy asked that no policy decides.
#[rustfmt::skip]
pub(super) fn of_envoy(counts: &EnvoyCounters) -> [Family; 3] {
    [
        counter("ratelimit_envoy_unknown_domain_requests", counts.unknown_domains.total(),
            "Requests of Envoy whose domain has no rules; they pass."),
        counter("ratelimit_envoy_unmatched_descriptors", counts.unmatched.total(),
            "Descriptors of Envoy in known domains that no rule is there for; they pass."),
        counter("ratelimit_envoy_blocked_descriptors", counts.blocked.total(),
            "Descriptors of Envoy that are blocked, by a rule or by a limit of 0 that they bring along; their requests are denied."),
    ]
}

const fn truth(holds: bool) -> f64 {
    if holds { 1.0 } else { 0.0 }
}

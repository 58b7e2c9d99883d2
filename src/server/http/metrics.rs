//! Serves `/metrics` in the Prometheus text format. No metric has a key as a label.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use http::Method;
use http::header::CONTENT_TYPE;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use ratelimit_core::protocol::admin::{
    FailureReason, NodeState, NodeStatus, PolicyFileState, RingStatus, UNKNOWN_POLICIES_LABEL,
};
use ratelimit_core::protocol::member_status::UnfitReason;
use ratelimit_core::protocol::replicas::RingReplicas;
use ratelimit_core::protocol::vitals::{Bottleneck, NodeVitals};
use ratelimit_core::runtime::containment::contained_panics;
use ratelimit_core::telemetry::{BUCKET_BOUNDS_US, HistogramSnapshot};
use ratelimit_engine::{DegradedReason, MemoryMiss, PolicyMetrics, WaitMetrics};
use strum::VariantArray;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use super::health::{StatusProbe, StatusSnapshot};
use super::openapi::RestOperation as _;
use super::problem::{ApiError, HttpCounters, Problem};
use super::routes::Routes;
use crate::auth::refusals;
use crate::dispatch::Dispatcher;
use crate::dispatch::activity::{Frontend, Tally};
use crate::dispatch::backend::NodeMetrics;
use crate::grpc::EnvoyCounters;

/// The state of the `/metrics` handler.
#[derive(Debug)]
pub(super) struct MetricsEndpoint {
    probe: StatusProbe,
    dispatcher: Dispatcher,
    http: Arc<HttpCounters>,
    envoy: Arc<EnvoyCounters>,
    /// Allows one scrape to be encoded at a time, because tens of thousands of policies need much
    /// memory.
    encoding: Arc<Mutex<()>>,
}

impl MetricsEndpoint {
    pub(super) fn new(
        probe: StatusProbe,
        dispatcher: Dispatcher,
        http: Arc<HttpCounters>,
        envoy: Arc<EnvoyCounters>,
    ) -> Arc<Self> {
        Arc::new(Self {
            probe,
            dispatcher,
            http,
            envoy,
            encoding: Arc::default(),
        })
    }

    async fn encode(self: Arc<Self>) -> Option<String> {
        let snapshot = self.probe.snapshot().await?;
        let lock = Arc::clone(&self.encoding).lock_owned().await;
        // Encoding many policies would stall all connections of a worker thread.
        let encoding = spawn_blocking(move || {
            let _lock = lock;
            let mut registry = Registry::default();
            registry.register_collector(Box::new(Scrape {
                endpoint: self,
                snapshot,
            }));
            let mut text = String::new();
            prometheus_text::encode(&mut text, &registry).ok()?;
            Some(text)
        });
        encoding.await.ok()?
    }
}

/// `GET /metrics`.
async fn scrape(State(endpoint): State<Arc<MetricsEndpoint>>) -> Result<Response, ApiError> {
    let text = endpoint.encode().await.ok_or_else(|| {
        Problem::Unavailable.with_detail("timed out collecting node status; see the node's log")
    })?;
    Ok(([(CONTENT_TYPE, prometheus_text::CONTENT_TYPE)], text).into_response())
}

/// Collects all metrics for one scrape.
#[derive(Debug)]
struct Scrape {
    endpoint: Arc<MetricsEndpoint>,
    snapshot: Arc<StatusSnapshot>,
}

impl Collector for Scrape {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let status = self.snapshot.status().ok_or(fmt::Error)?;
        let ring = self.snapshot.ring();
        let node = self.endpoint.dispatcher.metrics_source().metrics();
        let out = &mut MetricWriter(encoder);
        write_process(out, status, &node)?;
        write_outcomes(out, &self.endpoint.dispatcher)?;
        write_tokens(out, status, &self.endpoint.dispatcher)?;
        write_checks(out, status, &node)?;
        write_waiters(out, &node.waiters)?;
        write_vitals(out, &status.vitals, ring)?;
        write_memory(out, status)?;
        write_storage(out, status, &node)?;
        write_cluster(out, status, ring)?;
        write_slots(out, status, ring)?;
        write_replication(out, status)?;
        write_latencies(out, &self.endpoint.dispatcher)?;
        write_http(out, &self.endpoint.http)?;
        write_envoy(out, &self.endpoint.envoy)
    }
}

#[rustfmt::skip]
fn write_process(out: &mut MetricWriter<'_>, status: &NodeStatus, node: &NodeMetrics) -> fmt::Result {
    let expiries = node.certificates.iter()
        .map(|expiry| ([("kind", <&str>::from(expiry.kind))], expiry.unix_seconds()));
    out.gauges("ratelimit_build_info", [([("version", status.version.as_str())], 1)],
        "Always 1. The label holds the software version.")?;
    out.gauge("ratelimit_cluster_version", u64::from(status.cluster_version.0),
        "The cluster version in which the node sends and stores data.")?;
    out.gauge("ratelimit_supported_version", u64::from(status.supported_version.0),
        "The newest cluster version that the node's release supports.")?;
    out.seconds("ratelimit_uptime_seconds", status.uptime_ms,
        "Time since the node started serving.")?;
    out.seconds("ratelimit_time_seconds", node.wall_ms,
        "The node's wall clock, as a Unix timestamp.")?;
    out.counter("ratelimit_request_panics", contained_panics(),
        "Panics in the handling of a request, after which the node kept serving. Each is a bug.")?;
    out.gauge("ratelimit_clock_untrusted", status.clock.problem().is_some().into(),
        "1 if this node cannot decide calendar quotas, because its clock has jumped or disagrees with most other nodes, or because clock.max_error is `off`.")?;
    out.gauges("ratelimit_certificate_expiry_timestamp_seconds", expiries,
        "Expiry of the node, CA and HTTPS certificates, as Unix timestamps. If HTTPS uses the node certificate, it appears only as `node`.")
}

#[rustfmt::skip]
fn write_outcomes(out: &mut MetricWriter<'_>, dispatcher: &Dispatcher) -> fmt::Result {
    let mut totals = dispatcher.policies(|active| dispatcher.recorder().activity().totals(active));
    // Every reason has a series from the start, but not for each of thousands of policies.
    let unknown = totals.entry(UNKNOWN_POLICIES_LABEL.to_owned()).or_default();
    for &reason in FailureReason::VARIANTS.iter().filter(|&&it| it != FailureReason::Unknown) {
        unknown.failures.record(reason, 0);
    }
    let outcomes = totals.iter().flat_map(|(policy, Tally { checks, .. })| {
        [("allowed", checks.allowed), ("denied", checks.denied), ("degraded", checks.degraded), ("failed", checks.failed)]
            .map(|(outcome, count)| ([("policy", policy.as_str()), ("outcome", outcome)], count))
    });
    let failures = totals.iter().flat_map(|(policy, Tally { failures, .. })| {
        failures.0.iter().map(|(reason, &count)| ([("policy", policy.as_str()), ("reason", reason.as_str())], count))
    });
    out.counters("ratelimit_check_outcomes", outcomes,
        "Checks that callers sent to this node, by policy and by the outcome that they got. Policies that do not exist share the label `(unknown)`. A policy appears with its first check.")?;
    out.counters("ratelimit_check_failures", failures,
        "The checks with the outcome `failed`, by policy and reason.")?;
    out.counter("ratelimit_access_refused", refusals(),
        "Requests and connections on any port that were refused for their token or certificate, or whose TLS handshake failed. They count as failed checks only if the credential is valid.")
}

/// Anybody may read the metrics, so the digest is hashed with the cluster's secret. Otherwise a
/// stranger could try out guesses at the tokens without sending a request.
#[rustfmt::skip]
fn write_tokens(out: &mut MetricWriter<'_>, status: &NodeStatus, dispatcher: &Dispatcher) -> fmt::Result {
    let hash = status.credentials.tokens.as_ref()
        .map(|tokens| dispatcher.policies(|it| it.hash_of(&tokens.digest)))
        .map(|hash| ([], (hash.0 >> 96) as u64));
    out.gauges("ratelimit_tokens_hash", hash,
        "A hash of the node's tokens and of what they permit. It should be the same on all nodes of a cluster.")
}

#[rustfmt::skip]
fn write_checks(out: &mut MetricWriter<'_>, status: &NodeStatus, node: &NodeMetrics) -> fmt::Result {
    let file_invalid = matches!(status.policy_file, PolicyFileState::Invalid(_));
    let file_differs = status.policy_file != PolicyFileState::Same;
    let blocks = node.policies.iter()
        .map(|policy| ([("policy", policy.policy.as_str())], policy.blocks_started));
    let from_memory = node.policies.iter()
        .map(|policy| ([("policy", policy.policy.as_str())], policy.from_memory));
    let refusals = node.policies.iter()
        .map(|policy| ([("policy", policy.policy.as_str())], policy.new_keys_refused));
    out.counters("ratelimit_checks", by_policy(node, "outcome", check_outcomes),
        "Checks decided by this node, by policy and outcome. The outcome `shadow_denied` is a check that was allowed, but that a shadow limit or shadow mode would have denied. Forwarded checks are counted by their owner. An allowed check is counted even if its commit then fails. Inline policies share the label `(inline)`.")?;
    out.counters("ratelimit_checks_from_memory", from_memory,
        "The allowed checks that this node has answered from its own copy, because their policy has a tolerance.")?;
    out.counters("ratelimit_checks_not_from_memory", by_policy(node, "reason", memory_misses),
        "Times that this node could not answer a check from its own copy, although its policy has a tolerance, by policy and reason. A check counts again when it is forwarded or retried. A policy appears with its first such check.")?;
    out.counters("ratelimit_denials", by_policy(node, "reason", denial_reasons),
        "Rejected checks, by policy and reason: over the limit, blocked, or an outage with on_failure = deny, which callers see as an error.")?;
    out.counters("ratelimit_degraded_answers", by_policy(node, "outcome", degraded_outcomes),
        "Decisions made by on_failure because the key's counts were unavailable, by policy and outcome.")?;
    out.counters("ratelimit_blocks_started", blocks,
        "Keys blocked by block_for, by policy. Checks during such a block are denied as over the limit.")?;
    out.counters("ratelimit_new_keys_refused", refusals,
        "Checks of new keys that were refused, by policy, because it has reached max_keys or a disk is nearly full.")?;
    out.counters("ratelimit_key_changes", by_policy(node, "kind", key_changes),
        "Overrides set or deleted, and usages set, by policy. They are counted by the key's owner.")?;
    out.counter("ratelimit_overloaded", status.overloaded,
        "Requests and connections rejected because the node was overloaded.")?;
    out.counter("ratelimit_not_owner", status.not_owner,
        "Checks rejected because this node does not own the key.")?;
    out.counter("ratelimit_hand_off_timeouts", status.hand_off_timeouts,
        "Checks that timed out waiting for a slot hand-off.")?;
    out.gauge("ratelimit_connections", status.connections,
        "Open connections of all protocols.")?;
    out.gauge("ratelimit_policies_version", node.policies_version,
        "Version of the active policy set. All nodes of a cluster converge on the same version.")?;
    out.gauge("ratelimit_policy_file_invalid", file_invalid.into(),
        "1 if the policy file cannot be used, in which case the previous policies stay active.")?;
    out.gauge("ratelimit_policy_file_differs", file_differs.into(),
        "1 if the policy file is invalid or differs from the active policies.")
}

/// Returns the `samples` of every policy. If `label` is `outcome`, the sample `("denied", 3)` of
/// the policy `api` becomes `{policy="api",outcome="denied"} 3`.
fn by_policy<'a, I: IntoIterator<Item = (&'static str, u64)>>(
    node: &'a NodeMetrics,
    label: &'static str,
    samples: fn(&PolicyMetrics) -> I,
) -> impl Iterator<Item = (Labels<'a, 2>, u64)> {
    node.policies.iter().flat_map(move |policy| {
        samples(policy)
            .into_iter()
            .map(move |(name, count)| ([("policy", policy.policy.as_str()), (label, name)], count))
    })
}

const fn check_outcomes(policy: &PolicyMetrics) -> [(&'static str, u64); 4] {
    [
        ("allowed", policy.allowed),
        ("denied", policy.denied),
        ("shadow_denied", policy.shadow_denied),
        ("degraded", policy.degraded),
    ]
}

const fn key_changes(policy: &PolicyMetrics) -> [(&'static str, u64); 3] {
    [
        ("set_override", policy.overrides_set),
        ("delete_override", policy.overrides_deleted),
        ("set_usage", policy.usages_set),
    ]
}

/// Empty for most policies, which have no tolerance.
fn memory_misses(policy: &PolicyMetrics) -> impl Iterator<Item = (&'static str, u64)> + use<> {
    let has_any = policy.memory_misses.iter().any(|&count| count > 0);
    let reasons = MemoryMiss::VARIANTS.iter().map(|miss| miss.as_str());
    reasons.zip(policy.memory_misses).filter(move |_| has_any)
}

fn denial_reasons(policy: &PolicyMetrics) -> impl Iterator<Item = (&'static str, u64)> + use<> {
    let degraded = DegradedReason::VARIANTS
        .iter()
        .zip(policy.degraded_by_reason)
        // After a storage failure a check that is not allowed returns an error, and is counted as
        // one.
        .filter(|(reason, _)| **reason != DegradedReason::StorageFailed)
        .map(|(reason, counts)| (reason.as_str(), counts.denied));
    [
        ("over_limit", policy.denied - policy.blocked),
        ("blocked", policy.blocked),
    ]
    .into_iter()
    .chain(degraded)
}

fn degraded_outcomes(policy: &PolicyMetrics) -> [(&'static str, u64); 2] {
    let counts = &policy.degraded_by_reason;
    [
        ("allowed", counts.iter().map(|counts| counts.allowed).sum()),
        ("denied", counts.iter().map(|counts| counts.denied).sum()),
    ]
}

#[rustfmt::skip]
fn write_waiters(out: &mut MetricWriter<'_>, waiters: &WaitMetrics) -> fmt::Result {
    let refusals = [
        ([("scope", "key")], waiters.refusals.key),
        ([("scope", "caller")], waiters.refusals.caller),
        ([("scope", "node")], waiters.refusals.node),
    ];
    out.gauge("ratelimit_waiters", waiters.admitted,
        "Waiters at this node, including those that it has forwarded. Bounded by waiters.max_per_node.")?;
    out.gauge("ratelimit_waiters_queued", waiters.queued,
        "Total length of the wait queues of this node's keys.")?;
    out.counters("ratelimit_waiters_refused", refusals,
        "Waiters that were refused because too many were already waiting. The scope says whether the maximum per key, per caller or per node was reached.")?;
    out.scaled_histogram("ratelimit_wait_duration_seconds", &waiters.waiting_times, WaitMetrics::TIME_SCALE,
        "Time from a waiter's arrival at its key's owner until it is decided.")
}

#[rustfmt::skip]
fn write_vitals(out: &mut MetricWriter<'_>, vitals: &NodeVitals, ring: &RingStatus) -> fmt::Result {
    let bottlenecks = [("cpu", Bottleneck::Cpu), ("disk", Bottleneck::Disk)]
        .map(|(name, kind)| ([("kind", name)], u64::from(vitals.bottleneck() == Some(kind))));
    let lossy_links = vitals.links.iter().filter(|link| link.is_lossy()).count();
    let reasons = UnfitReason::VARIANTS.iter().filter(|&&reason| reason != UnfitReason::Unknown);
    let unfit = reasons
        .map(|&reason| ([("reason", reason.as_str())], u64::from(ring.unfit_reason() == Some(reason))));
    out.gauges("ratelimit_bottleneck", bottlenecks,
        "1 if the node has spent about half of the last 10 s waiting for the CPU or for its disk.")?;
    out.gauge("ratelimit_lossy_links", lossy_links as u64,
        "Other nodes that did not answer at least a fifth of this node's recent pings.")?;
    out.gauges("ratelimit_unfit", unfit,
        "1 while this node is unfit for this reason, and so leaves its slots to fit nodes.")
}

#[rustfmt::skip]
fn write_memory(out: &mut MetricWriter<'_>, status: &NodeStatus) -> fmt::Result {
    out.gauge("ratelimit_keys", status.keys, "Key states in memory.")?;
    out.gauge("ratelimit_keys_max", status.keys_max, "Maximum number of key states in memory.")?;
    out.gauge("ratelimit_table_bytes", status.table_bytes, "Memory used by key states.")?;
    out.gauge("ratelimit_table_max_bytes", status.table_bytes_max, "Memory limit for key states.")?;
    out.gauge("ratelimit_resident_bytes", status.resident_bytes, "Resident memory of the process.")?;
    out.counter("ratelimit_evictions", status.evictions, "Key states evicted to disk.")?;
    out.gauge("ratelimit_quarantined_keys", status.quarantined_keys,
        "Quarantined keys. A quarantined slot counts as one.")?;
    out.gauge("ratelimit_slots_lost", status.lost_slots,
        "Slots of this node that have lost data, which may include overrides. Recover any that are missing, then run `ratelimitctl cluster acknowledge-loss`.")
}

#[rustfmt::skip]
fn write_storage(out: &mut MetricWriter<'_>, status: &NodeStatus, node: &NodeMetrics) -> fmt::Result {
    out.gauge("ratelimit_storage_up", status.storage.is_ok().into(),
        "1 if storage is healthy. 0 if it has failed or stalled, in which case the node grants nothing.")?;
    out.gauge("ratelimit_disk_slow", status.disk_is_slow.into(),
        "1 if a write or fsync took seconds within the last 10 s. Requests that wait for the disk may time out.")?;
    out.gauges("ratelimit_disk_free_bytes", status.disk_space.map(|space| ([], space.free_bytes)),
        "Free space on the disk of the data directory.")?;
    out.gauges("ratelimit_disk_watermark_bytes", status.disk_space.map(|space| ([], space.watermark_bytes)),
        "The free disk space below which all new keys are refused. Below twice this amount, only the largest policies refuse new keys.")?;
    out.counter("ratelimit_commits", status.commits, "Commits written to the write-ahead log.")?;
    out.counter("ratelimit_commit_bytes", node.commit_bytes, "Bytes written to the write-ahead log.")?;
    out.gauge("ratelimit_unsynced_commits", status.committed.saturating_sub(status.synced),
        "Commits written but not yet synced to disk.")?;
    out.histogram("ratelimit_commit_duration_seconds", &node.commits.total,
        "Duration of a group commit, from collecting the changes to the end of the write.")?;
    out.histogram("ratelimit_commit_write_duration_seconds", &node.commits.writes,
        "Duration of a write to the write-ahead log.")?;
    out.histogram("ratelimit_commit_sync_duration_seconds", &node.commits.syncs,
        "Duration of an fsync of the write-ahead log. One fsync can cover several commits.")?;
    out.gauge("ratelimit_unsaved_keys", node.unsaved_keys,
        "Key states changed since they were last checkpointed.")
}

#[rustfmt::skip]
fn write_cluster(out: &mut MetricWriter<'_>, status: &NodeStatus, ring: &RingStatus) -> fmt::Result {
    // Every state is exported, so that a series drops to zero instead of disappearing.
    let states = NodeState::VARIANTS.iter().filter(|&&state| state != NodeState::Unknown);
    let nodes_by_state = states.map(|&state| {
        let count = ring.nodes.iter().filter(|node| node.state == state).count();
        ([("state", state.as_str())], count as u64)
    });
    // A node and its replacement can have the same address, but a series must not appear twice.
    let mut down_by_address = BTreeMap::<_, u64>::new();
    for member in ring.nodes.iter().filter(|node| !node.state.has_departed()) {
        let labels = [("address", member.address.as_str())];
        *down_by_address.entry(labels).or_default() |= u64::from(member.state == NodeState::Down);
    }
    out.gauges("ratelimit_nodes", nodes_by_state,
        "Cluster members by state, as seen by this node and including it.")?;
    out.gauges("ratelimit_node_down", down_by_address,
        "1 if this node considers the member at this address to be down.")?;
    out.gauge("ratelimit_new_nodes_possible", ring.remaining_node_ids(),
        "Number of new nodes that can still join. The cluster remembers every node that it has ever had, and at most 256 can be members at once.")?;
    out.counter("ratelimit_forwarded_checks", ring.load.forwarded, "Checks forwarded to their owners.")?;
    out.gauge("ratelimit_removed_from_cluster", status.removed_from_cluster.is_some().into(),
        "1 if this node has been removed from the cluster.")
}

#[rustfmt::skip]
fn write_slots(out: &mut MetricWriter<'_>, status: &NodeStatus, ring: &RingStatus) -> fmt::Result {
    // Without a replication status these gauges have no sample, because a zero would look healthy.
    let if_reported = |value: fn(&RingReplicas) -> u64| ring.replicas.as_ref().map(|it| ([], value(it)));
    let moving_slots = ring.hand_offs.iter().map(|hand_off| u64::from(hand_off.slots)).sum();
    out.gauge("ratelimit_slots_served", ring.load.slots.into(), "Slots that this node serves.")?;
    out.gauges("ratelimit_replicas", if_reported(|replicas| replicas.possible.into()),
        "Replicas per slot. Fewer than configured if the cluster has too few nodes.")?;
    out.gauges("ratelimit_slots_held", if_reported(|replicas| replicas.held.into()),
        "Slots that another node owns and that this node stores, or should store, as a replica.")?;
    out.gauges("ratelimit_slots_behind", if_reported(|replicas| replicas.behind.into()),
        "Replica slots that are not receiving commits.")?;
    out.gauges("ratelimit_slots_under_replicated", if_reported(RingReplicas::under_replicated_slots),
        "Served slots with fewer in-sync replicas than configured, if there are enough nodes for that. One more failure may make them unavailable.")?;
    out.gauge("ratelimit_slots_without_quorum", status.without_quorum,
        "Served slots that grant nothing because they have no quorum.")?;
    out.gauge("ratelimit_hand_offs", ring.hand_offs.len() as u64, "Incoming hand-offs in progress.")?;
    out.gauge("ratelimit_hand_off_slots", moving_slots, "Slots in incoming hand-offs.")
}

#[rustfmt::skip]
fn write_replication(out: &mut MetricWriter<'_>, status: &NodeStatus) -> fmt::Result {
    let links = &status.replica_links;
    let connected = links.iter().filter(|link| link.connected).count();
    let unacked = links.iter().map(|link| link.unacknowledged).sum();
    out.gauge("ratelimit_replica_links", links.len() as u64,
        "Other nodes to which this node replicates its data. Nodes that it cannot reach are also counted, even if it has nothing to send them.")?;
    out.gauge("ratelimit_replica_links_up", connected as u64,
        "Outgoing replication streams that are connected.")?;
    out.gauge("ratelimit_replica_unacked_commits", unacked,
        "Commits sent to replicas and not yet acknowledged.")
}

fn write_latencies(out: &mut MetricWriter<'_>, dispatcher: &Dispatcher) -> fmt::Result {
    let name = "ratelimit_request_duration_seconds";
    let help = "Time until a request, or a batch of checks, is decided and durable. QUIC includes \
                the requests that other nodes forward.";
    let mut metric = out
        .0
        .encode_descriptor(name, help, None, MetricType::Histogram)?;
    for (frontend, protocol) in [
        (Frontend::Quic, "quic"),
        (Frontend::Http, "http"),
        (Frontend::Envoy, "envoy"),
        (Frontend::Resp, "redis"),
    ] {
        let labels = [("protocol", protocol)];
        encode_durations(
            metric.encode_family(&labels)?,
            &dispatcher.recorder().activity().latencies(frontend),
            1,
        )?;
    }
    Ok(())
}

#[rustfmt::skip]
fn write_http(out: &mut MetricWriter<'_>, http: &HttpCounters) -> fmt::Result {
    out.counters("ratelimit_http_responses", http.responses().map(|(class, count)| ([("class", class)], count)),
        "HTTP responses, by status class.")?;
    out.counters("ratelimit_http_errors", http.errors().map(|(code, count)| ([("kind", code)], count)),
        "HTTP requests that failed, by problem code. Denials are not errors.")?;
    out.counter("ratelimit_http_handshakes_failed", http.failed_handshakes(),
        "TLS handshakes on the HTTP listener that failed or timed out.")
}

#[rustfmt::skip]
fn write_envoy(out: &mut MetricWriter<'_>, envoy: &EnvoyCounters) -> fmt::Result {
    out.counter("ratelimit_grpc_refusals", envoy.failures.refusals(),
        "Envoy requests that the node could not decide, for example because it was overloaded. They were answered with OVER_LIMIT and the metadata `degraded: true`.")?;
    out.counter("ratelimit_grpc_errors", envoy.failures.errors(),
        "Envoy calls that ended in an error, after which the caller may have failed open.")?;
    out.counter("ratelimit_envoy_unknown_domain_requests", envoy.unknown_domains(),
        "Envoy requests for a domain without rules. They are refused.")?;
    out.counter("ratelimit_envoy_unmatched_descriptors", envoy.unmatched_descriptors(),
        "Envoy descriptors that match no rule of their domain. They are allowed.")?;
    out.counter("ratelimit_envoy_blocked_descriptors", envoy.blocked_descriptors(),
        "Envoy descriptors blocked by a rule or by a limit override of 0. Their requests are denied.")
}

type Labels<'a, const N: usize> = [(&'static str, &'a str); N];

/// Writes one metric family per call. The encoder appends `_total` to the names of counters.
struct MetricWriter<'a>(DescriptorEncoder<'a>);

impl MetricWriter<'_> {
    fn counter(&mut self, name: &str, value: u64, help: &str) -> fmt::Result {
        self.counters(name, [([], value)], help)
    }

    fn counters<'l, const N: usize>(
        &mut self,
        name: &str,
        samples: impl IntoIterator<Item = (Labels<'l, N>, u64)>,
        help: &str,
    ) -> fmt::Result {
        let mut metric = self
            .0
            .encode_descriptor(name, help, None, MetricType::Counter)?;
        samples.into_iter().try_for_each(|(labels, value)| {
            metric
                .encode_family(&labels)?
                .encode_counter::<NoLabelSet, _, f64>(&value, None)
        })
    }

    fn gauge(&mut self, name: &str, value: u64, help: &str) -> fmt::Result {
        self.gauges(name, [([], value)], help)
    }

    fn gauges<'l, const N: usize>(
        &mut self,
        name: &str,
        samples: impl IntoIterator<Item = (Labels<'l, N>, u64)>,
        help: &str,
    ) -> fmt::Result {
        let mut metric = self
            .0
            .encode_descriptor(name, help, None, MetricType::Gauge)?;
        samples.into_iter().try_for_each(|(labels, value)| {
            metric.encode_family(&labels)?.encode_gauge(&to_f64(value))
        })
    }

    /// Writes a gauge of `ms` milliseconds, in seconds.
    fn seconds(&mut self, name: &str, ms: u64, help: &str) -> fmt::Result {
        self.0
            .encode_descriptor(name, help, None, MetricType::Gauge)?
            .encode_gauge(&(to_f64(ms) / 1e3))
    }

    /// Writes a histogram of durations, in seconds.
    fn histogram(&mut self, name: &str, histogram: &HistogramSnapshot, help: &str) -> fmt::Result {
        self.scaled_histogram(name, histogram, 1, help)
    }

    /// Like [`Self::histogram`], for durations that were divided by `scale` when they were recorded.
    fn scaled_histogram(
        &mut self,
        name: &str,
        histogram: &HistogramSnapshot,
        scale: u32,
        help: &str,
    ) -> fmt::Result {
        let metric = self
            .0
            .encode_descriptor(name, help, None, MetricType::Histogram)?;
        encode_durations(metric, histogram, scale)
    }
}

/// Writes the samples of `histogram` in seconds, multiplied by `scale`.
fn encode_durations(
    mut metric: MetricEncoder<'_>,
    histogram: &HistogramSnapshot,
    scale: u32,
) -> fmt::Result {
    let scale = f64::from(scale);
    let buckets: Vec<_> = BUCKET_BOUNDS_US
        .iter()
        .map(|&us| to_f64(us) * scale / 1e6)
        .chain([f64::INFINITY])
        .zip(histogram.counts)
        .collect();
    let sum = to_f64(histogram.sum_ns) * scale / 1e9;
    let count = histogram.counts.iter().sum();
    metric.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
}

#[expect(
    clippy::cast_precision_loss,
    reason = "Prometheus stores samples as floats"
)]
const fn to_f64(value: u64) -> f64 {
    value as f64
}

/// Declares this module's operations.
pub(super) fn add_routes(routes: &mut Routes, endpoint: &Arc<MetricsEndpoint>) {
    routes
        .add(Method::GET, "/metrics", scrape, endpoint)
        .id("metrics")
        .summary("Prometheus metrics")
        .response(200, "Prometheus text format, version 0.0.4")
        .content::<String>("text/plain")
        .problems(&[Problem::Unavailable]);
    routes.add_head("/metrics");
}

//! The response bodies. Their doc comments are published in `/openapi.json`.

use ratelimit_core::protocol::admin::{FailureCounts, FailureReason, NodeState, PolicySummary};
use ratelimit_core::protocol::member_status::UnfitReason;
use ratelimit_engine::INLINE_POLICIES_LABEL;
use ratelimit_presentation::overview::{
    ClusterSnapshot, DisplayNodeId, Health, HealthState, NodeSummary, Visibility, unavailable_slots,
};
use schemars::JsonSchema;
use serde::Serialize;
use strum::VariantArray;

use super::history::{History, INTERVAL_MS, Point, PolicyPoint, Rates};

/// The number of policies shown, out of possibly tens of thousands.
const MAX_POLICIES: usize = 50;

/// The body of `GET /v1/cluster`. It may be read without a token, so it must contain no keys.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Cluster")]
pub(super) struct ClusterView<'a> {
    /// The ID of the node that responded.
    node: String,
    version: &'static str,
    health: HealthView,
    /// The configured number of replicas, or 0 if unknown.
    replicas: u8,
    nodes: Vec<NodeView<'a>>,
    slot_count: u64,
    hand_offs: Vec<HandOffView>,
    history: HistoryView<'a>,
    policy_count: usize,
    /// Up to 50 policies: those with failed checks, and then the busiest. The name `(unknown)` stands
    /// for all policies that do not exist.
    policies: Vec<PolicyView<'a>>,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "ClusterHealth")]
struct HealthView {
    #[schemars(with = "String", extend("enum" = HEALTH_STATES))]
    state: HealthState,
    /// One sentence, for people.
    summary: String,
    /// What to do, with one step on each line, or `null` if healthy. Backticks mark commands.
    action: Option<String>,
    /// The fraction of the keys that are unavailable, from 0 to 1.
    unavailable_share: f64,
    /// The fraction of the keys that lack an up-to-date replica, from 0 to 1.
    under_replicated_share: f64,
    /// Further problems, each followed by its steps on further lines.
    warnings: Vec<String>,
}

impl From<Health> for HealthView {
    fn from(health: Health) -> Self {
        Self {
            state: health.state,
            summary: health.summary,
            action: health.action,
            unavailable_share: health.unavailable_share,
            under_replicated_share: health.under_replicated_share,
            warnings: health.warnings,
        }
    }
}

const HEALTH_STATES: [HealthState; 4] = [
    HealthState::Healthy,
    HealthState::Warning,
    HealthState::UnderReplicated,
    HealthState::Unavailable,
];

/// The values of [`NodeSummary::state_name`].
fn node_state_names() -> Vec<&'static str> {
    NodeState::VARIANTS.iter().map(Into::into).collect()
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "ClusterNode")]
struct NodeView<'a> {
    id: String,
    address: &'a str,
    #[schemars(extend("enum" = node_state_names()))]
    state: &'static str,
    /// Why the node may not store any keys: `drained`, `leaving`, `left` or `removed`. It is
    /// normally `null`.
    no_replicas_reason: Option<&'static str>,
    /// Why the node may not decide checks for any keys: `stopping`, or the value of
    /// `no_replicas_reason`. It is normally `null`.
    no_slots_reason: Option<&'static str>,
    /// Why the node leaves its keys to other nodes where it can: `losing_packets`, `low_disk_space`,
    /// `untrusted_clock`, `slow_disk` or `short_of_cpu`. It is normally `null`.
    unfit_reason: Option<&'static str>,
    /// If this is false, `version`, `uptime_ms`, `keys`, `memory_bytes` and `checks_per_second` are
    /// `null`.
    reachable: bool,
    slots: u64,
    /// How many of its slots cannot decide checks.
    unavailable_slots: u64,
    target_slots: u64,
    version: Option<&'a str>,
    uptime_ms: Option<u64>,
    /// The number of keys in the node's memory, including replicas.
    keys: Option<u64>,
    memory_bytes: Option<u64>,
    /// The rate of the checks that this node decided, whichever node received them. It is the
    /// average since this endpoint was last read, or else since the node started.
    checks_per_second: Option<u64>,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "HandOff")]
struct HandOffView {
    from: String,
    to: String,
    slots: u32,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "TrafficHistory")]
struct HistoryView<'a> {
    interval_ms: i64,
    /// The nodes whose traffic is missing from the older points.
    missing_nodes: Vec<MissingNodeView<'a>>,
    /// Up to 15 minutes, oldest first. The last is the current rate.
    points: Vec<Point>,
}

/// A node that died or restarted before its past traffic was fetched.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "MissingTraffic")]
struct MissingNodeView<'a> {
    address: &'a str,
    /// The points that are older than this do not include the node's traffic.
    age_ms: i64,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "PolicyTraffic")]
struct PolicyView<'a> {
    name: &'a str,
    #[serde(flatten)]
    limits: LimitsView<'a>,
    shadow: bool,
    /// Whether `GET /v1/usage` can list its keys.
    store_keys: bool,
    #[serde(flatten)]
    rates: Rates,
    /// The most frequent reason for its failed checks, such as `overloaded`. It is normally `null`.
    failure_reason: Option<&'static str>,
}

/// The limits of a policy or a tier.
#[derive(Debug, Default, Serialize, JsonSchema)]
struct LimitsView<'a> {
    /// In the syntax of `limits.toml`. The shadow limits are not among them.
    limits: &'a [String],
    /// The limits on trial. `30/min shadow` appears here as `30/min`.
    shadow_limits: &'a [String],
}

impl<'a> LimitsView<'a> {
    fn of_policy(policy: &'a PolicySummary) -> Self {
        Self {
            limits: &policy.limits,
            shadow_limits: &policy.shadow_limits,
        }
    }
}

impl<'a> ClusterView<'a> {
    /// `policies` must be sorted by name.
    pub(super) fn new(
        local: DisplayNodeId,
        cluster: &'a ClusterSnapshot<'_>,
        history: &'a History,
        policies: &'a [PolicySummary],
        visibility: Visibility<'_>,
        now_ms: i64,
    ) -> Self {
        let points = history.points(now_ms);
        let missing = cluster.nodes.iter().filter_map(|node| {
            Some(MissingNodeView {
                address: &node.address,
                age_ms: history.missing_before_age_ms(node.id, &points, now_ms)?,
            })
        });
        let hand_offs = cluster.hand_offs.iter().map(|hand_off| HandOffView {
            from: hex_id(hand_off.from),
            to: hex_id(hand_off.to),
            slots: hand_off.slots,
        });
        Self {
            node: hex_id(local.0),
            version: env!("CARGO_PKG_VERSION"),
            health: Health::with_visibility(cluster, visibility).into(),
            replicas: cluster.redundancy.wanted.unwrap_or(0),
            nodes: cluster
                .nodes
                .iter()
                .map(|node| NodeView::new(node, cluster))
                .collect(),
            slot_count: cluster.slots.slot_count(),
            hand_offs: hand_offs.collect(),
            history: HistoryView {
                interval_ms: INTERVAL_MS,
                missing_nodes: missing.collect(),
                points,
            },
            policy_count: policies
                .iter()
                .filter(|policy| (visibility.policy)(&policy.name))
                .count(),
            policies: busiest_policies(history, policies, visibility.policy),
        }
    }
}

impl<'a> NodeView<'a> {
    fn new(node: &'a NodeSummary<'_>, cluster: &ClusterSnapshot<'_>) -> Self {
        let status = node.report.and_then(|report| report.status.as_ref());
        Self {
            id: hex_id(node.id.0),
            address: &node.address,
            state: node.state_name(),
            no_replicas_reason: node.status.no_replicas_reason(),
            no_slots_reason: node.status.no_slots_reason(),
            unfit_reason: node.unfit_reason().map(UnfitReason::as_str),
            reachable: node.report.is_some(),
            slots: node.slots,
            unavailable_slots: unavailable_slots(cluster, node),
            target_slots: node.target_slots,
            version: status.map(|status| status.version.as_str()),
            uptime_ms: status.map(|status| status.uptime_ms),
            keys: status.map(|status| status.keys),
            memory_bytes: status.map(|status| status.resident_bytes),
            checks_per_second: node.report.map(|report| report.rates.checks),
        }
    }
}

/// Ranks the policies by failures and checks, and fills the list with idle ones by name.
fn busiest_policies<'a>(
    history: &'a History,
    policies: &'a [PolicySummary],
    is_visible: impl Fn(&str) -> bool,
) -> Vec<PolicyView<'a>> {
    let mut rates = history.policy_rates();
    rates.retain(|name, _| is_visible(name));
    let visible = policies.iter().filter(|policy| is_visible(&policy.name));
    for policy in visible.take(MAX_POLICIES) {
        rates.entry(&policy.name).or_default();
    }

    let mut ranked: Vec<_> = rates.into_iter().collect();
    ranked.sort_by(|(_, (a, _)), (_, (b, _))| b.total().total_cmp(&a.total()));
    ranked.sort_by_key(|(_, (_, failures))| failures.main_reason().is_none());
    ranked.truncate(MAX_POLICIES);
    let view = |(name, (rates, failures)): (&'a str, (Rates, FailureCounts))| {
        // The entries that stand for all inline or unknown policies are not configured.
        let policy = find_policy(policies, name);
        PolicyView {
            name,
            limits: policy.map_or_default(LimitsView::of_policy),
            shadow: policy.is_some_and(|policy| policy.shadow),
            store_keys: policy.is_some_and(|policy| policy.store_keys),
            rates,
            failure_reason: failures.main_reason().map(FailureReason::as_str),
        }
    };
    ranked.into_iter().map(view).collect()
}

fn find_policy<'a>(policies: &'a [PolicySummary], name: &str) -> Option<&'a PolicySummary> {
    let index = policies.binary_search_by_key(&name, |policy| policy.name.as_str());
    index.ok().map(|index| &policies[index])
}

fn hex_id(node: u128) -> String {
    format!("{node:032x}")
}

/// The body of `GET /v1/cluster/policies/{policy}`. It contains no keys.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "PolicyDetail")]
pub(super) struct PolicyDetailView<'a> {
    #[serde(flatten)]
    limits: LimitsView<'a>,
    shadow: bool,
    /// The share of each window that it gives up for answers from memory, as in `3%`, or null.
    tolerance: Option<&'a str>,
    /// Sorted by name.
    tiers: Vec<TierView<'a>>,
    /// Up to 15 minutes, oldest first. A past point lacks the checks at nodes where the policy was
    /// not among the 64 busiest.
    points: Vec<PolicyPoint>,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Tier")]
struct TierView<'a> {
    name: &'a str,
    #[serde(flatten)]
    limits: LimitsView<'a>,
}

impl<'a> PolicyDetailView<'a> {
    /// Returns `None` if there is no such policy. `policies` must be sorted by name.
    pub(super) fn new(
        name: &str,
        history: &History,
        policies: &'a [PolicySummary],
        now_ms: i64,
    ) -> Option<Self> {
        let policy = find_policy(policies, name);
        if policy.is_none() && name != INLINE_POLICIES_LABEL {
            return None;
        }
        let tiers = policy.into_iter().flat_map(|policy| &policy.tiers);
        let tiers = tiers.map(|tier| TierView {
            name: &tier.name,
            limits: LimitsView {
                limits: &tier.limits,
                shadow_limits: &tier.shadow_limits,
            },
        });
        Some(Self {
            limits: policy.map_or_default(LimitsView::of_policy),
            shadow: policy.is_some_and(|policy| policy.shadow),
            tolerance: policy.and_then(|policy| policy.tolerance.as_deref()),
            tiers: tiers.collect(),
            points: history.policy_points(name, now_ms),
        })
    }
}

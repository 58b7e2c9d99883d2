//! `GET /v1/denials/…` and `GET /v1/hot-keys`, which ask every node. The doc comments of the
//! bodies are published in `/openapi.json`.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use http::{Method, StatusCode, Uri};
use ratelimit_core::policy::DenialCause;
use ratelimit_core::protocol::admin::{DeniedKey, HotKey, HotKeys};
use ratelimit_core::protocol::call;
use ratelimit_engine::clock::wall_now_ms;
use ratelimit_presentation::json::CauseSchema;
use ratelimit_presentation::overview::{DenialCount, NodeReply, NodeReport, RecentDenials};
use schemars::JsonSchema;
use serde::Serialize;

use super::ClusterMonitor;
use crate::auth::{Caller, Permission};
use crate::http::api::without_namespace;
use crate::http::openapi::{KeyLocation, RestOperation as _, policy_parameter};
use crate::http::problem::{ApiError, Problem};
use crate::http::request::{Param, QueryParams, decode_path, parse_key, split_policy};
use crate::http::response::json;
use crate::http::routes::Routes;

const PATH: &str = "/v1/denials/";
const PARAMS: &[Param] = &[Param::Literal];

/// The length of each list of hot keys.
const MAX_HOT_KEYS: usize = 20;

/// `GET /v1/denials/{policy}/{key}`.
async fn denials(
    State(monitor): State<Arc<ClusterMonitor>>,
    uri: Uri,
    caller: Caller,
) -> Result<Response, ApiError> {
    let path = uri.path().strip_prefix(PATH).unwrap_or_default();
    let (policy, key) = split_policy(path, uri.query());
    let policy = decode_path(policy)?;
    caller.authorize(Permission::View(without_namespace(&policy)))?;
    let mut full_name = policy.clone();
    let (key, _) = parse_key(&mut full_name, key, uri.query(), PARAMS)?;

    let replies = monitor
        .ask_all(|| call::admin::denials(&full_name, &key))
        .await?;
    let any_report = replies.iter().find_map(NodeReply::response);
    let counted_as = any_report.map_or(&*key, |report| &report.key);
    let recent = RecentDenials::merge(&replies, wall_now_ms());
    let view = DenialsView::new(&policy, counted_as, recent);
    Ok(json(StatusCode::OK, &view))
}

/// `GET /v1/hot-keys`.
async fn hot_keys(
    State(monitor): State<Arc<ClusterMonitor>>,
    uri: Uri,
    caller: Caller,
) -> Result<Response, ApiError> {
    caller.authorize(Permission::ViewAny)?;
    let query = QueryParams::parse(uri.query(), &[Param::Policy])?;
    let policy = query.policy.as_deref();
    if let Some(policy) = policy {
        caller.authorize(Permission::View(without_namespace(policy)))?;
    }

    let replies = monitor.ask_all(|| call::admin::hot_keys(policy)).await?;
    let gaps = Gaps::new(&replies, &monitor.latest().await?.replies);
    let is_node_missing = !gaps.missing_nodes.is_empty();
    let answered = replies.into_iter().filter_map(|reply| reply.result.ok());
    let mut reports: Vec<_> = answered.collect();
    for report in &mut reports {
        report.retain_policies(|policy| caller.covers(without_namespace(policy)));
    }
    let mut merged = HotKeys::merge(&reports, MAX_HOT_KEYS);
    for key in merged.denied.iter_mut().chain(&mut merged.shadow_denied) {
        key.estimated |= is_node_missing;
    }
    Ok(json(StatusCode::OK, &HotKeysView::new(&merged, gaps)))
}

/// A key's recent denials in the whole cluster. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "RecentDenials")]
struct DenialsView<'a> {
    policy: &'a str,
    /// The key under which requests are counted. For an IPv6 address, that is its network. For a
    /// secret key, it is its hash.
    key: &'a str,
    /// No denial since this time is missing. It is `null` if no period is known to be complete.
    complete_since_ms: Option<u64>,
    /// Whether counts may be too low, because the policy had a flood of denied keys.
    estimated: bool,
    /// The addresses of the nodes that did not answer.
    missing_nodes: Vec<String>,
    /// Newest first.
    denials: Vec<DenialCountView>,
    /// The checks that were allowed, but that a shadow limit or a policy in shadow mode would have
    /// denied. Newest first.
    shadow_denials: Vec<DenialCountView>,
}

/// The denials with one cause in one minute.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "DenialCount")]
struct DenialCountView {
    /// When the minute began.
    minute_ms: u64,
    #[schemars(with = "CauseSchema")]
    cause: DenialCause,
    count: u64,
}

impl<'a> DenialsView<'a> {
    fn new(policy: &'a str, key: &'a str, recent: RecentDenials) -> Self {
        let view = |row: &DenialCount| DenialCountView {
            minute_ms: row.minute_ms,
            cause: row.cause,
            count: row.count,
        };
        Self {
            policy,
            key,
            complete_since_ms: recent.complete_since_ms,
            estimated: recent.estimated,
            missing_nodes: recent.missing_nodes,
            denials: recent.denials.iter().map(view).collect(),
            shadow_denials: recent.shadow_denials.iter().map(view).collect(),
        }
    }
}

/// The body of `GET /v1/hot-keys`.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "HotKeys")]
struct HotKeysView<'a> {
    /// The period that `requested` covers.
    span_ms: u64,
    requested: Vec<RequestedKeyView<'a>>,
    /// The period that the other lists cover: 15 minutes, unless the nodes started more recently.
    denied_span_ms: u64,
    denied: Vec<DeniedKeyView<'a>>,
    /// The keys with the most would-be denials.
    shadow_denied: Vec<DeniedKeyView<'a>>,
    /// For how long the shadow limits have counted every request, or null if there are none.
    trial_complete_for_ms: Option<u64>,
    #[serde(flatten)]
    gaps: Gaps,
}

/// What the lists lack.
#[derive(Debug, Serialize, JsonSchema)]
struct Gaps {
    /// The addresses of the nodes that did not answer.
    missing_nodes: Vec<String>,
    /// The nodes that have restarted in the last 15 minutes, and forgotten their earlier denials.
    restarted_nodes: Vec<RestartedNode>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct RestartedNode {
    address: String,
    /// The time since the restart.
    age_ms: u64,
}

impl Gaps {
    fn new(replies: &[NodeReply<HotKeys>], reports: &[NodeReply<NodeReport>]) -> Self {
        let restart = |reply: &NodeReply<HotKeys>| {
            let age_ms = reply.response()?.denied_span_ms;
            let report = reports.iter().find(|report| report.node == reply.node)?;
            let has_run_before = report.response()?.status.as_ref()?.boot_counter > 1;
            let address = reply.address.clone();
            (has_run_before && age_ms < HotKeys::MAX_DENIED_SPAN_MS)
                .then_some(RestartedNode { address, age_ms })
        };
        let missing = replies.iter().filter(|reply| reply.result.is_err());
        Self {
            missing_nodes: missing.map(|reply| reply.address.clone()).collect(),
            restarted_nodes: replies.iter().filter_map(restart).collect(),
        }
    }
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "RequestedKey")]
struct RequestedKeyView<'a> {
    policy: &'a str,
    key: &'a str,
    /// Estimated from a sample.
    checks: u64,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "DeniedKey")]
struct DeniedKeyView<'a> {
    policy: &'a str,
    key: &'a str,
    count: u64,
    /// The most frequent cause.
    #[schemars(with = "CauseSchema")]
    cause: DenialCause,
    /// Whether the count may be too low, because of a flood of denied keys or a node that did not
    /// answer.
    estimated: bool,
}

impl<'a> HotKeysView<'a> {
    fn new(keys: &'a HotKeys, gaps: Gaps) -> Self {
        let requested = |hot: &'a HotKey| RequestedKeyView {
            policy: &hot.policy,
            key: &hot.key,
            checks: hot.checks,
        };
        let denied = |hot: &'a DeniedKey| DeniedKeyView {
            policy: &hot.policy,
            key: &hot.key,
            count: hot.count,
            cause: hot.cause,
            estimated: hot.estimated,
        };
        Self {
            span_ms: keys.span_ms,
            requested: keys.requested.iter().map(requested).collect(),
            denied_span_ms: keys.denied_span_ms,
            denied: keys.denied.iter().map(denied).collect(),
            shadow_denied: keys.shadow_denied.iter().map(denied).collect(),
            trial_complete_for_ms: keys.trial_complete_for_ms,
            gaps,
        }
    }
}

/// Declares this module's operations.
pub(super) fn add_routes(routes: &mut Routes, monitor: &Arc<ClusterMonitor>) {
    let problems = [
        Problem::BadRequest,
        Problem::UnknownPolicy,
        Problem::Unavailable,
    ];
    for location in [KeyLocation::Path, KeyLocation::Query] {
        routes
            .add(Method::GET, &location.path(PATH), denials, monitor)
            .id("getDenials")
            .summary("Read how often a key was denied in each minute, and why")
            .key_in(location)
            .description(
                "The node asks all nodes, which remember denials for up to a day. For an inline \
                 limit, put the protocol before the name: login over HTTP is http%2Flogin.",
            )
            .required_token()
            .query(PARAMS)
            .json_response::<DenialsView<'_>>(200, "The key's recent denials")
            .problems(&[
                Problem::KeyEmpty,
                Problem::KeyTooLong,
                Problem::InvalidArgument,
            ])
            .problems(&problems);
    }

    routes
        .add(Method::GET, "/v1/hot-keys", hot_keys, monitor)
        .id("getHotKeys")
        .summary("The most denied and the most requested keys of the whole cluster")
        .description("A token that is limited to some policies gets only their keys.")
        .required_token()
        .parameter(policy_parameter("List only the keys of this policy."))
        .json_response::<HotKeysView<'_>>(200, "Up to 20 keys in each list, in descending order")
        .problems(&problems);
}

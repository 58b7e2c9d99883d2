//! `GET /v1/cluster` and `GET /v1/hot-keys`: the whole cluster, as this node sees it.
//!
//! The node polls its peers only when it is asked, at most about once per second.

mod history;
mod view;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::future::join_all;
use http::header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderMap, Method, StatusCode, Uri};
use ratelimit_client::{Admin, ClientBuilder};
use ratelimit_cluster::overview::{ClusterPoller, ClusterSnapshot, NodeReport};
use ratelimit_core::protocol::admin::{HotKeys, NodeActivity, PolicySummary};
use ratelimit_core::protocol::call;
use ratelimit_core::types::MonoTime;
use ratelimit_engine::clock::mono_now;
use tokio::join;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use self::history::{History, NodeTraffic};
use self::view::{ClusterView, HotKeysView, PolicyDetailView};
use super::health::StatusProbe;
use super::openapi::RestOperation as _;
use super::problem::{ApiError, Problem};
use super::request::{HeaderLookup as _, decode_path};
use super::response::json;
use super::routes::Routes;
use crate::auth::{Authenticator, Permission};
use crate::dispatch::Dispatcher;

/// How long the result of a poll answers all requests.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// How long the connections to the peers stay open without a poll: at least this, at most twice.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The timeout for the traffic of a peer that has just sent its report.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(1);

/// The length of each list of hot keys.
const MAX_HOT_KEYS: usize = 20;

/// `GET /v1/cluster`.
async fn get(State(monitor): State<Arc<ClusterMonitor>>) -> Result<Response, ApiError> {
    let headers = [
        (CONTENT_TYPE, "application/json"),
        (CACHE_CONTROL, "no-store"),
    ];
    Ok((headers, monitor.latest().await?.json.clone()).into_response())
}

/// `GET /v1/cluster/policies/{policy}`.
async fn policy(
    State(monitor): State<Arc<ClusterMonitor>>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let last_segment = uri.path().rsplit('/').next().unwrap_or_default();
    let name = decode_path(last_segment)?;
    let data = monitor.latest().await?;
    let state = monitor.state.lock().await;
    let view = PolicyDetailView::new(&name, &state.history, &data.policies, now_ms());
    drop(state);

    let view = view.ok_or_else(|| {
        let detail = "no policy has this name; `ratelimitctl policy show` prints the active ones";
        Problem::UnknownPolicy.with_detail(detail)
    })?;
    Ok(json(StatusCode::OK, &view).map(Body::from))
}

/// `GET /v1/hot-keys`.
async fn hot_keys(
    State(monitor): State<Arc<ClusterMonitor>>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let caller = monitor.auth.authenticate(headers.first(&AUTHORIZATION))?;
    caller.authorize(Permission::AdministerAny)?;
    let mut reports = monitor.latest().await?.hot_keys.clone();
    for report in &mut reports {
        report.denied.retain(|hot| caller.covers(&hot.policy));
        report.requested.retain(|hot| caller.covers(&hot.policy));
    }
    let merged = HotKeys::merge(&reports, MAX_HOT_KEYS);
    Ok(json(StatusCode::OK, &HotKeysView::new(&merged)).map(Body::from))
}

/// Guards `/v1/cluster` on the main listener if monitoring has a listener of its own.
pub(super) async fn require_token(
    State(auth): State<Authenticator>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let caller = auth.authenticate(request.headers().first(&AUTHORIZATION))?;
    caller.authorize(Permission::Monitor)?;
    Ok(next.run(request).await)
}

/// Polls the cluster on demand and caches the result.
#[derive(Debug)]
pub(super) struct ClusterMonitor {
    probe: StatusProbe,
    dispatcher: Dispatcher,
    auth: Authenticator,
    /// Locked while a poll runs.
    state: Arc<Mutex<MonitorState>>,
}

#[derive(Debug)]
struct MonitorState {
    poller: ClusterPoller,
    history: History,
    /// `None` before the first poll, and once the idle connections are closed.
    last_poll: Option<CompletedPoll>,
}

#[derive(Debug)]
struct CompletedPoll {
    at: MonoTime,
    /// `None` if this node's own status was unavailable.
    data: Option<Arc<ClusterData>>,
}

#[derive(Debug)]
struct ClusterData {
    /// The encoded [`ClusterView`].
    json: Bytes,
    hot_keys: Vec<HotKeys>,
    /// Sorted by name.
    policies: Vec<PolicySummary>,
}

/// What a node reports besides its status. A part is `None` if it could not be fetched.
#[derive(Debug, Default)]
struct TrafficReport {
    activity: Option<NodeActivity>,
    hot_keys: Option<HotKeys>,
}

impl ClusterMonitor {
    /// `builder` has the node's own credentials.
    pub(super) fn new(
        probe: StatusProbe,
        dispatcher: Dispatcher,
        auth: Authenticator,
        builder: ClientBuilder,
    ) -> Arc<Self> {
        let state = MonitorState {
            poller: ClusterPoller::new(builder, Vec::new()),
            history: History::default(),
            last_poll: None,
        };
        Arc::new(Self {
            probe,
            dispatcher,
            auth,
            state: Arc::new(Mutex::new(state)),
        })
    }

    /// Returns the result of the last poll if it is fresh, and polls the cluster otherwise.
    async fn latest(self: &Arc<Self>) -> Result<Arc<ClusterData>, ApiError> {
        let mut state = Arc::clone(&self.state).lock_owned().await;
        let data = if let Some(poll) = &state.last_poll
            && mono_now().since(poll.at) < CACHE_TTL
        {
            poll.data.clone()
        } else {
            let this = Arc::clone(self);
            // Spawned, so that a caller who disconnects cannot restart the poll.
            let poll = tokio::spawn(async move {
                let data = this.poll(&mut state).await.map(Arc::new);
                let poll = CompletedPoll {
                    at: mono_now(),
                    data: data.clone(),
                };
                let was_idle = state.last_poll.replace(poll).is_none();
                if was_idle {
                    tokio::spawn(close_when_idle(Arc::clone(&this.state)));
                }
                data
            });
            poll.await.ok().flatten()
        };
        data.ok_or_else(|| {
            let detail =
                "timed out collecting this node's status; see its log, or ask another node";
            Problem::Unavailable.with_detail(detail)
        })
    }

    async fn poll(&self, state: &mut MonitorState) -> Option<ClusterData> {
        let MonitorState {
            poller, history, ..
        } = state;
        let own = self.probe.snapshot().await?;
        let local = NodeReport {
            ring: own.ring().clone(),
            status: own.status().cloned(),
            ..NodeReport::default()
        };
        let local_node = local.node();
        let replies = poller.poll_peers(local).await;

        let mut fetches = Vec::new();
        for reply in &replies {
            let max_samples = history.samples_wanted(reply.node, now_ms());
            let peer = poller.connection(reply.node);
            fetches.push(async move {
                let report = match peer {
                    Some(peer) => fetch_from_peer(peer, max_samples).await,
                    None if reply.node == local_node => self.fetch_local(max_samples).await,
                    None => TrafficReport::default(),
                };
                (report, now_ms())
            });
        }

        let fetched = join_all(fetches).await;
        let policies = self
            .dispatcher
            .query_node(call::admin::policies())
            .await
            .unwrap_or_default();

        let mut all_hot_keys = Vec::new();
        for (reply, (report, received_ms)) in replies.iter().zip(fetched) {
            let TrafficReport { activity, hot_keys } = report;
            let status = reply.response().and_then(|report| report.status.as_ref());
            let traffic = status.zip(activity).map(|(status, activity)| NodeTraffic {
                boot_counter: status.boot_counter,
                uptime_ms: status.uptime_ms,
                activity,
            });
            history.record(reply.node, received_ms, traffic);
            all_hot_keys.extend(hot_keys);
        }

        let now_ms = now_ms();
        history.expire(now_ms);
        let cluster = ClusterSnapshot::new(&replies);
        let view = ClusterView::new(local_node, &cluster, history, &policies, now_ms);
        Some(ClusterData {
            json: serde_json::to_vec(&view).ok()?.into(),
            hot_keys: all_hot_keys,
            policies,
        })
    }

    async fn fetch_local(&self, max_samples: u16) -> TrafficReport {
        let hot_keys = self.dispatcher.query_node(call::admin::hot_keys()).await;
        let activity = self
            .dispatcher
            .query_node(call::admin::activity(max_samples))
            .await;
        TrafficReport { activity, hot_keys }
    }
}

async fn fetch_from_peer(peer: &Admin, max_samples: u16) -> TrafficReport {
    let both = async { join!(peer.activity(max_samples), peer.hot_keys()) };
    match timeout(TRAFFIC_TIMEOUT, both).await {
        Ok((activity, hot_keys)) => TrafficReport {
            activity: activity.ok(),
            hot_keys: hot_keys.ok(),
        },
        Err(_) => TrafficReport::default(),
    }
}

async fn close_when_idle(state: Arc<Mutex<MonitorState>>) {
    loop {
        sleep(IDLE_TIMEOUT).await;
        let mut state = state.lock().await;
        let is_idle = |poll: &mut CompletedPoll| mono_now().since(poll.at) >= IDLE_TIMEOUT;
        if state.last_poll.take_if(is_idle).is_some() {
            return state.poller.close().await;
        }
    }
}

/// Signed, because a sample can be older than this machine's monotonic clock.
fn now_ms() -> i64 {
    (mono_now().as_ns() / 1_000_000).cast_signed()
}

/// Declares this module's operations.
pub(super) fn add_routes(routes: &mut Routes, monitor: &Arc<ClusterMonitor>) {
    routes
        .add(Method::GET, "/v1/cluster", get, monitor)
        .id("getCluster")
        .summary("The health, nodes and recent traffic of the whole cluster")
        .description(
            "The node polls the others, and caches the result for a second. The response \
             contains no keys. It needs no token, except on the main listener if probe_listen \
             is set.",
        )
        .json_response::<ClusterView<'_>>(200, "The cluster as this node sees it")
        .problems(&[Problem::Unauthorized, Problem::Unavailable]);

    routes
        .add(
            Method::GET,
            "/v1/cluster/policies/{policy}",
            policy,
            monitor,
        )
        .id("getPolicyTraffic")
        .summary("The limits and recent traffic of one policy")
        .description("It needs a token only where /v1/cluster does.")
        .path_parameter(
            "policy",
            "A policy's name, or (inline) for all inline policies.",
        )
        .json_response::<PolicyDetailView<'_>>(200, "The policy's checks in the whole cluster")
        .problems(&[
            Problem::BadRequest,
            Problem::Unauthorized,
            Problem::UnknownPolicy,
            Problem::Unavailable,
        ]);

    routes
        .add(Method::GET, "/v1/hot-keys", hot_keys, monitor)
        .id("getHotKeys")
        .summary("The most denied and the most requested keys of the whole cluster")
        .description("A token that is limited to some policies gets only their keys.")
        .admin_token()
        .json_response::<HotKeysView<'_>>(200, "Up to 20 keys in each list, in descending order")
        .problems(&[Problem::Unavailable]);
}

//! `GET /v1/cluster`: the whole cluster, as this node sees it.
//!
//! The node polls its peers only when it is asked, at most about once per second. The look-ups of
//! [`denials`] use the same connections.

mod denials;
mod history;
mod view;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequestParts, Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::future::join_all;
use http::header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE};
use http::request::Parts;
use http::{Method, StatusCode};
use ratelimit_client::ClientBuilder;
use ratelimit_client::internal::call_admin;
use ratelimit_core::protocol::admin::PolicySummary;
use ratelimit_core::protocol::call::{self, AdminCall};
use ratelimit_core::types::MonoTime;
use ratelimit_engine::clock::mono_now;
use ratelimit_presentation::overview::{
    ClusterPoller, ClusterSnapshot, DisplayNodeId, NodeReply, NodeReport, Visibility,
};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use self::history::{History, NodeTraffic};
use self::view::{ClusterView, PolicyDetailView};
use super::health::StatusProbe;
use super::openapi::RestOperation as _;
use super::problem::{ApiError, Problem};
use super::request::{HeaderLookup as _, decode_path};
use super::response::json;
use super::routes::Routes;
use crate::auth::{Authenticator, Caller, Permission};
use crate::dispatch::Dispatcher;
use crate::frontend::tcp::RemoteAddress;

/// How long the result of a poll answers all requests.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// How long the connections to the peers stay open without a poll: at least this, at most twice.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The timeout of a request to a peer that has just sent its report.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// `GET /v1/cluster`.
async fn get(
    State(monitor): State<Arc<ClusterMonitor>>,
    head: Parts,
) -> Result<Response, ApiError> {
    let data = monitor.latest().await?;
    let caller = monitor.identify(&head);
    if let Some(caller) = caller.filter(|it| it.is_limited() || it.may_view()) {
        let state = monitor.state.lock().await;
        let visibility = Visibility {
            policy: &|policy| caller.covers(policy),
            callers: caller.may_view(),
        };
        let cluster = ClusterSnapshot::new(&data.replies);
        let view = ClusterView::new(
            data.local_node,
            &cluster,
            &state.history,
            &data.policies,
            visibility,
            now_ms(),
        );
        return Ok(json(StatusCode::OK, &view));
    }

    let headers = [
        (CONTENT_TYPE, "application/json"),
        (CACHE_CONTROL, "no-store"),
    ];
    Ok((headers, data.json.clone()).into_response())
}

/// `GET /v1/cluster/policies/{policy}`.
async fn policy(
    State(monitor): State<Arc<ClusterMonitor>>,
    head: Parts,
) -> Result<Response, ApiError> {
    let last_segment = head.uri.path().rsplit('/').next().unwrap_or_default();
    let name = decode_path(last_segment)?;
    if let Some(caller) = monitor.identify(&head).filter(Caller::is_limited) {
        caller.authorize(Permission::ReadUsage(&name))?;
    }
    let data = monitor.latest().await?;
    let state = monitor.state.lock().await;
    let view = PolicyDetailView::new(&name, &state.history, &data.policies, now_ms());
    drop(state);

    let view = view.ok_or_else(|| {
        let detail = "no policy has this name; `ratelimitctl policy show` prints the active ones";
        Problem::UnknownPolicy.with_detail(detail)
    })?;
    Ok(json(StatusCode::OK, &view))
}

/// Guards `/v1/cluster` on the main listener if monitoring has a listener of its own.
pub(super) async fn require_token(
    State(auth): State<Authenticator>,
    request: Request,
    next: Next,
) -> Result<Response, ApiError> {
    let address = RemoteAddress::of(request.extensions());
    let caller = auth.authenticate(request.headers().first(&AUTHORIZATION), address)?;
    caller.authorize(Permission::Monitor)?;
    Ok(next.run(request).await)
}

impl FromRequestParts<Arc<ClusterMonitor>> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(
        head: &mut Parts,
        monitor: &Arc<ClusterMonitor>,
    ) -> Result<Self, ApiError> {
        let authorization = head.headers.first(&AUTHORIZATION);
        let address = RemoteAddress::of(&head.extensions);
        Ok(monitor.auth.authenticate(authorization, address)?)
    }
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
    /// The encoded [`ClusterView`] for those who may not see callers.
    json: Bytes,
    local_node: DisplayNodeId,
    /// One for every member, whether it has responded or not.
    replies: Vec<NodeReply<NodeReport>>,
    /// Sorted by name.
    policies: Vec<PolicySummary>,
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

    /// Returns the sender of a request that needs no token, if it has sent a valid one all the same.
    fn identify(&self, head: &Parts) -> Option<Caller> {
        let authorization = head.headers.first(&AUTHORIZATION);
        let address = RemoteAddress::of(&head.extensions);
        self.auth.identify(authorization, address).ok()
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

    /// Sends `call` to every member, and returns a reply for each. It fails if this node refuses
    /// the call, as it does for an unknown policy.
    async fn ask_all<'a, T>(
        self: &Arc<Self>,
        call: impl Fn() -> AdminCall<'a, T>,
    ) -> Result<Vec<NodeReply<T>>, ApiError> {
        let mut own = Some(self.dispatcher.admin().call_node(call()).await?);
        let data = self.latest().await?;
        let state = self.state.lock().await;

        let mut requests = Vec::new();
        for NodeReply { node, address, .. } in &data.replies {
            let own = own.take_if(|_| *node == data.local_node);
            let request = state
                .poller
                .connection(*node)
                .map(|peer| call_admin(peer, call()));
            requests.push(async move {
                let response = match request {
                    Some(request) => within_peer_timeout(request).await,
                    None => own,
                };
                NodeReply {
                    node: *node,
                    address: address.clone(),
                    result: response.ok_or_else(|| "no response".into()),
                }
            });
        }
        Ok(join_all(requests).await)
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
                let call = call::admin::activity(max_samples);
                let activity = match peer {
                    Some(peer) => within_peer_timeout(call_admin(peer, call)).await,
                    None if reply.node == local_node => {
                        self.dispatcher.admin().call_node(call).await.ok()
                    }
                    None => None,
                };
                (activity, now_ms())
            });
        }

        let fetched = join_all(fetches).await;
        let policies = self
            .dispatcher
            .admin()
            .call_node(call::admin::policies())
            .await
            .unwrap_or_default();

        for (reply, (activity, received_ms)) in replies.iter().zip(fetched) {
            let status = reply.response().and_then(|report| report.status.as_ref());
            let traffic = status.zip(activity).map(|(status, activity)| NodeTraffic {
                boot_counter: status.boot_counter,
                uptime_ms: status.uptime_ms,
                activity,
            });
            history.record(reply.node, received_ms, traffic);
        }

        let now_ms = now_ms();
        history.expire(now_ms);
        let cluster = ClusterSnapshot::new(&replies);
        let public = Visibility {
            callers: false,
            ..Visibility::ALL
        };
        let view = ClusterView::new(local_node, &cluster, history, &policies, public, now_ms);
        Some(ClusterData {
            json: serde_json::to_vec(&view).ok()?.into(),
            local_node,
            replies,
            policies,
        })
    }
}

async fn within_peer_timeout<T, E>(request: impl Future<Output = Result<T, E>>) -> Option<T> {
    timeout(PEER_TIMEOUT, request).await.ok()?.ok()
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
             contains no keys. No token is needed, unless probe_listen is set and the request \
             goes to the node's main address.",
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
        .description("This endpoint needs a token only if /v1/cluster does.")
        .path_parameter(
            "policy",
            "A policy's name, or (inline) for all inline policies.",
        )
        .json_response::<PolicyDetailView<'_>>(200, "The policy's checks in the whole cluster")
        .problems(&[
            Problem::BadRequest,
            Problem::Unauthorized,
            Problem::Forbidden,
            Problem::UnknownPolicy,
            Problem::Unavailable,
        ]);

    denials::add_routes(routes, monitor);
}

//! `pb.gubernator.V1` over gRPC and as JSON, for existing Gubernator clients.
//!
//! An item's `name` names an inline policy, so `allow_inline_limits` must be enabled. Its
//! namespace keeps refunds and resets from reaching any other counts.
//!
//! Gubernator's algorithms are not named as ours are:
//!
//! | algorithm | in Gubernator | here |
//! |---|---|---|
//! | `TOKEN_BUCKET` | a fixed window | a sliding window, which has no double burst |
//! | `TOKEN_BUCKET` with `DURATION_IS_GREGORIAN` | a calendar period | a calendar quota in UTC |
//! | `LEAKY_BUCKET` | a bucket of size `burst` that refills evenly | a token bucket |
//!
//! `docs/reference/grpc.md` lists the remaining differences.

mod messages;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, State};
use axum::response::IntoResponse as _;
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use http::StatusCode;
use ratelimit_cluster::audit::{Actor, Protocol};
use ratelimit_core::policy::{CalendarPeriod, MAX_POLICY_NAME_BYTES, RawLimit, is_policy_name};
use ratelimit_core::protocol::admin::{AdminRequest, AdminResponse, NodeState, RingStatus};
use ratelimit_core::protocol::client::{Namespace, PolicyRef};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::object::Object;
use ratelimit_core::types::MonoTime;
use ratelimit_engine::{CheckMode, CheckResult};
use tokio::sync::{Mutex, watch};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Context, Poll, Service};
use tonic::server::{ClientStreamingService, NamedService, UnaryService};
use tonic::{Code, Request, Response, Status, Streaming};

use self::messages::{
    DRAIN_OVER_LIMIT, DURATION_IS_GREGORIAN, GatewayResponse, GetRateLimitsReq, GetRateLimitsResp,
    HealthCheckReq, HealthCheckResp, LEAKY_BUCKET, LimitStatus, MULTI_REGION, PeerHealthResp,
    RESET_REMAINING, RateLimitReq, RateLimitResp, TOKEN_BUCKET,
};
use super::call::{
    GrpcCheck, MAX_MESSAGE_BYTES, MAX_TIMEOUT, call_timeout, codec, decision_deadline, is_ready,
    read_message,
};
use super::failures::Failures;
use super::gateway::{GatewayError, body_error, gateway_error};
use crate::auth::Caller;
use crate::dispatch::Dispatcher;
use crate::long_key::{escape_invalid_utf8, prefixed_sha256};
use crate::openapi::{Document, JSON};
use crate::tcp::RemoteAddress;

pub(super) const SERVICE_NAME: &str = "pb.gubernator.V1";

/// Items per request, as in Gubernator.
const MAX_ITEMS: usize = 1000;

#[derive(Debug, Clone)]
pub(super) struct GubernatorService {
    dispatcher: Dispatcher,
    ready: watch::Receiver<Option<bool>>,
    wall_ms: fn() -> u64,
    failures: Arc<Failures>,
    /// Health checks need no token, so they run one at a time and cannot flood the controller.
    ring_query: Arc<Mutex<()>>,
}

/// One item of a request.
#[derive(Debug)]
struct Item<'a> {
    request: &'a RateLimitReq,
    /// The Unix time in milliseconds that `reset_time` is relative to.
    now_ms: i64,
    action: ItemAction,
}

#[derive(Debug)]
enum ItemAction {
    /// The response does not depend on any counts.
    Respond(RateLimitResp),
    Consume(GrpcCheck),
    Peek(GrpcCheck),
    Refund(GrpcCheck),
    Reset(GrpcCheck),
}

impl GubernatorService {
    pub(super) fn new(
        dispatcher: Dispatcher,
        ready: watch::Receiver<Option<bool>>,
        wall_ms: fn() -> u64,
        failures: Arc<Failures>,
    ) -> Self {
        Self {
            dispatcher,
            ready,
            wall_ms,
            failures,
            ring_query: Arc::default(),
        }
    }

    /// Returns the routes of Gubernator's JSON gateway.
    pub(super) fn json_gateway(&self) -> Router {
        let health_check =
            |State(service): State<Self>| async move { Json(service.health().await) };
        Router::new()
            .route("/v1/GetRateLimits", post(get_rate_limits_json))
            .route("/v1/HealthCheck", get(health_check))
            .layer(DefaultBodyLimit::max(MAX_MESSAGE_BYTES))
            .with_state(self.clone())
    }

    async fn get_rate_limits(
        &self,
        caller: &Caller,
        remote: Option<RemoteAddress>,
        requests: &[RateLimitReq],
        timeout: Duration,
    ) -> Result<Vec<RateLimitResp>, Status> {
        admit(caller, requests).inspect_err(|status| self.failures.record_error(status))?;
        let now_ms = saturate_i64((self.wall_ms)());
        let items: Vec<_> = requests
            .iter()
            .map(|request| Item::new(request, now_ms))
            .collect();
        let deadline = decision_deadline(self.dispatcher.now(), timeout);
        let actor = caller.actor(remote.map(|remote| remote.0), Protocol::Grpc);
        let executed =
            tokio::time::timeout(timeout, self.execute_all(&actor, &items, deadline)).await;
        let responses = executed.unwrap_or_else(|_| {
            vec![RateLimitResp::failed(WireError::ResponseLost.to_string()); items.len()]
        });
        for failed in responses.iter().filter(|item| !item.error.is_empty()) {
            self.failures
                .record_refusal(&Status::unknown(&failed.error));
        }
        Ok(responses)
    }

    /// Answers a request that could not be read. Its number of items is unknown, so it gets one.
    fn refuse_unread(&self, status: &Status) -> Vec<RateLimitResp> {
        self.failures.record_refusal(status);
        vec![RateLimitResp::failed(status.message())]
    }

    /// Executes the items in order. Consecutive checks, and consecutive peeks, are decided as one
    /// batch.
    async fn execute_all(
        &self,
        actor: &Actor,
        items: &[Item<'_>],
        deadline: MonoTime,
    ) -> Vec<RateLimitResp> {
        let mut responses = Vec::with_capacity(items.len());
        for batch in items.chunk_by(can_batch) {
            let mode = match batch[0].action {
                ItemAction::Peek(_) => CheckMode::Peek,
                _ => CheckMode::Consume,
            };
            let checks: Vec<_> = batch
                .iter()
                .filter_map(|item| match &item.action {
                    ItemAction::Consume(check) | ItemAction::Peek(check) => Some(check.request()),
                    _ => None,
                })
                .collect();
            let timeout = self.dispatcher.time_until(deadline);
            let mut results = self
                .dispatcher
                .decide(&checks, mode, timeout)
                .await
                .into_iter();
            for item in batch {
                responses.push(self.execute(actor, item, results.next(), deadline).await);
            }
        }
        responses
    }

    /// Finishes one item. `result` is the result of its check or peek, if it has one.
    async fn execute(
        &self,
        actor: &Actor,
        item: &Item<'_>,
        result: Option<CheckResult>,
        deadline: MonoTime,
    ) -> RateLimitResp {
        let dispatcher = &self.dispatcher;
        let result = || result.expect("checks and peeks have a result");
        match &item.action {
            ItemAction::Respond(response) => response.clone(),
            ItemAction::Consume(check) => self.finish_check(item, check, result(), deadline).await,
            ItemAction::Peek(_) => {
                // Gubernator reports a peek as over the limit only if `TOKEN_BUCKET` has denied a
                // hit with nothing left. Denials are not recorded here, so an exhausted limit
                // stands in for that, unless a drain may have exhausted it.
                let result = result();
                let is_exhausted = result
                    .as_ref()
                    .is_ok_and(|decision| decision.remaining == 0);
                let over_limit = is_exhausted
                    && !item.request.is_leaky()
                    && !item.request.has_flag(DRAIN_OVER_LIMIT);
                item.response(&result, over_limit.then_some(LimitStatus::OverLimit))
            }
            ItemAction::Refund(check) => match check.refund(dispatcher, deadline).await {
                Ok(_) => {
                    let current = check.peek(0, dispatcher, deadline).await;
                    item.response(&current, Some(LimitStatus::UnderLimit))
                }
                Err(error) => RateLimitResp::failed(error.to_string()),
            },
            ItemAction::Reset(check) => match check.reset(actor, dispatcher, deadline).await {
                // In Gubernator, only the leaky bucket goes on to count the hits.
                Ok(()) if item.request.is_leaky() => {
                    let hits = item.request.hits.max(0).unsigned_abs();
                    let result = check.consume(hits, dispatcher, deadline).await;
                    self.finish_check(item, check, result, deadline).await
                }
                Ok(()) => RateLimitResp {
                    limit: item.request.limit,
                    remaining: item.request.limit,
                    ..RateLimitResp::default()
                },
                Err(error) => RateLimitResp::failed(error.to_string()),
            },
        }
    }

    /// Builds the response to a check. After a denial, drains the key if the item asks for that.
    async fn finish_check(
        &self,
        item: &Item<'_>,
        check: &GrpcCheck,
        result: CheckResult,
        deadline: MonoTime,
    ) -> RateLimitResp {
        let dispatcher = &self.dispatcher;
        let mut result = match result {
            Ok(denial) if !denial.allowed => Ok(denial),
            Err(WireError::CostAboveLimit { .. }) => check.peek(0, dispatcher, deadline).await,
            other => return item.response(&other, None),
        };
        let remaining = result.as_ref().map_or(0, |decision| decision.remaining);
        if item.request.has_flag(DRAIN_OVER_LIMIT) && remaining > 0 {
            result = check.consume(remaining, dispatcher, deadline).await;
        }
        item.response(&result, Some(LimitStatus::OverLimit))
    }

    async fn health(&self) -> HealthCheckResp {
        let ready = is_ready(self.ready.clone()).await;
        let _turn = self.ring_query.lock().await;
        let backend = self.dispatcher.backend();
        match backend
            .admin(&AdminRequest::RingStatus, &Actor::THIS_NODE)
            .await
        {
            AdminResponse::RingStatus(ring) => health_response(ready, &ring),
            _ => health_response(ready, &RingStatus::default()),
        }
    }
}

/// Rejects a request that has too many items, or a name that the caller's token does not cover.
fn admit(caller: &Caller, requests: &[RateLimitReq]) -> Result<(), Status> {
    if requests.len() > MAX_ITEMS {
        return Err(Status::out_of_range(format!(
            "Requests.RateLimits list too large; max size is '{MAX_ITEMS}'"
        )));
    }
    for request in requests {
        caller.may_check(&escape_invalid_utf8(&request.name))?;
    }
    Ok(())
}

/// As in Gubernator, a node counts itself among the peers, and is unhealthy if it cannot reach one.
fn health_response(ready: bool, ring: &RingStatus) -> HealthCheckResp {
    let mut response = HealthCheckResp::default();
    let mut problems = Vec::new();
    if !ready {
        problems.push("the node is not ready; try another node".to_owned());
    }

    for node in &ring.nodes {
        if node.node == ring.node {
            response.advertise_address.clone_from(&node.address);
        }
        match node.state {
            NodeState::Left | NodeState::Removed => continue,
            NodeState::Down => problems.push(format!("peer {} is unreachable", node.address)),
            _ => {}
        }
        response.peer_count += 1;
        response.local_peers.push(PeerHealthResp {
            grpc_address: node.address.clone(),
            data_center: String::new(),
        });
    }

    let status = if problems.is_empty() {
        "healthy"
    } else {
        "unhealthy"
    };
    HealthCheckResp {
        status: status.to_owned(),
        message: problems.join("|"),
        ..response
    }
}

/// Whether two consecutive items can share a batch. A drain must finish before the next item is
/// decided.
const fn can_batch(first: &Item<'_>, second: &Item<'_>) -> bool {
    match (&first.action, &second.action) {
        (ItemAction::Consume(_), ItemAction::Consume(_)) => {
            !first.request.has_flag(DRAIN_OVER_LIMIT)
        }
        (ItemAction::Peek(_), ItemAction::Peek(_)) => true,
        _ => false,
    }
}

impl<'a> Item<'a> {
    fn new(request: &'a RateLimitReq, now_ms: i64) -> Self {
        let now_ms = request.created_at.filter(|&ms| ms != 0).unwrap_or(now_ms);
        Self {
            request,
            now_ms,
            action: plan(request, now_ms),
        }
    }

    /// Builds the response from the latest result for the item's key.
    ///
    /// If `status` is already established it is reported even if `latest` is an error, with no
    /// permits remaining. An error would make the client retry, and a refund would then be applied
    /// twice.
    fn response(&self, latest: &CheckResult, status: Option<LimitStatus>) -> RateLimitResp {
        let limit = self.request.limit;
        let duration_ms = duration_ms(self.request);
        let (remaining, mut reset_after_ms) = match (latest, status) {
            (Ok(decision), _) => (
                saturate_i64(decision.remaining),
                saturate_i64(decision.reset_after_ms),
            ),
            (Err(_), Some(_)) => (0, duration_ms),
            (Err(error), None) => return RateLimitResp::failed(error.to_string()),
        };
        if self.request.is_leaky() {
            // Gubernator's formula. It ignores `burst`, and so can be negative.
            reset_after_ms = (limit - remaining).saturating_mul(duration_ms / limit);
        }

        RateLimitResp {
            status: status.unwrap_or(LimitStatus::UnderLimit) as i32,
            limit,
            remaining,
            reset_time: self.now_ms.saturating_add(reset_after_ms),
            error: String::new(),
        }
    }
}

/// Chooses an item's action. Any other than `Respond` has a positive limit and duration.
fn plan(request: &RateLimitReq, now_ms: i64) -> ItemAction {
    // The messages are Gubernator's. It sends them with `UNDER_LIMIT`, but that would let a request
    // with an empty key pass.
    for (name, value) in [
        ("unique_key", &request.unique_key),
        ("namespace", &request.name),
    ] {
        if value.is_empty() {
            let message = format!("field '{name}' cannot be empty");
            return ItemAction::Respond(RateLimitResp::failed(message));
        }
    }
    if let Err(message) = validate(request) {
        return ItemAction::Respond(RateLimitResp::failed(message));
    }
    if request.limit <= 0 || duration_ms(request) <= 0 {
        return ItemAction::Respond(stateless_response(request, now_ms));
    }

    let policy = PolicyRef::Inline {
        namespace: Namespace::Gubernator,
        name: &policy_name(&escape_invalid_utf8(&request.name)),
        limits: vec![inline_limit(request)],
    };

    let key = escape_invalid_utf8(&request.unique_key);
    let check = GrpcCheck::new(policy, &key, request.hits.unsigned_abs());
    match request.hits {
        _ if request.has_flag(RESET_REMAINING) => ItemAction::Reset(check),
        ..0 => ItemAction::Refund(check),
        0 => ItemAction::Peek(check),
        1.. => ItemAction::Consume(check),
    }
}

fn validate(request: &RateLimitReq) -> Result<(), &'static str> {
    if request.has_flag(MULTI_REGION) {
        Err(
            "behavior MULTI_REGION is not supported: each key is counted in one cluster; remove \
             the flag",
        )
    } else if !matches!(request.algorithm, TOKEN_BUCKET | LEAKY_BUCKET) {
        Err("unknown algorithm; expected TOKEN_BUCKET or LEAKY_BUCKET")
    } else if request.has_flag(DURATION_IS_GREGORIAN) && calendar_period(request).is_none() {
        Err(
            "with DURATION_IS_GREGORIAN, duration must be 0 (minute), 1 (hour), 2 (day), 3 (week), \
             4 (month) or 5 (year)",
        )
    } else if request.is_leaky() && request.burst < 0 {
        Err("burst cannot be negative; send 0 to make it equal to the limit")
    } else {
        Ok(())
    }
}

fn calendar_period(request: &RateLimitReq) -> Option<CalendarPeriod> {
    if !request.has_flag(DURATION_IS_GREGORIAN) {
        return None;
    }
    let index = usize::try_from(request.duration).ok()?;
    CalendarPeriod::ALL.get(index).copied()
}

/// A calendar period counts as the longest of its kind, such as 31 days for a month, so that a
/// bucket's rate never changes.
fn duration_ms(request: &RateLimitReq) -> i64 {
    calendar_period(request).map_or(request.duration, |period| saturate_i64(period.nominal_ms()))
}

fn inline_limit(request: &RateLimitReq) -> RawLimit {
    let permits = request.limit.unsigned_abs();
    let period_ms = duration_ms(request).unsigned_abs();
    match calendar_period(request) {
        _ if request.is_leaky() => RawLimit::TokenBucket {
            permits,
            period_ms,
            burst: match request.burst {
                0 => permits,
                burst => burst.unsigned_abs(),
            },
        },
        Some(period) => RawLimit::CalendarQuota { permits, period },
        None => RawLimit::window(permits, period_ms),
    }
}

/// Returns `name` if it is a valid policy name, or else a name derived from its hash.
fn policy_name(name: &str) -> String {
    if is_policy_name(name) {
        return name.to_owned();
    }
    let mut hashed = prefixed_sha256("gubernator:", name);
    hashed.truncate(MAX_POLICY_NAME_BYTES);
    hashed
}

/// The response for an item whose limit or duration is not positive.
fn stateless_response(request: &RateLimitReq, now_ms: i64) -> RateLimitResp {
    let (status, remaining) = if request.hits > request.limit {
        (LimitStatus::OverLimit, request.limit)
    } else {
        (
            LimitStatus::UnderLimit,
            request.limit.saturating_sub(request.hits.max(0)),
        )
    };
    RateLimitResp {
        status: status as i32,
        limit: request.limit,
        remaining: remaining.max(0),
        reset_time: now_ms.saturating_add(duration_ms(request).max(0)),
        error: String::new(),
    }
}

fn saturate_i64(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

impl NamedService for GubernatorService {
    const NAME: &'static str = SERVICE_NAME;
}

/// Routes gRPC calls to their methods, as the code that tonic generates would.
impl Service<http::Request<Body>> for GubernatorService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move {
            Ok(match request.uri().path().rsplit('/').next() {
                Some("GetRateLimits") => {
                    let mut grpc = codec::<GetRateLimitsResp, GetRateLimitsReq>();
                    grpc.client_streaming(service, request).await
                }
                Some("HealthCheck") => {
                    let mut grpc = codec::<HealthCheckResp, HealthCheckReq>();
                    grpc.unary(service, request).await
                }
                _ => Status::unimplemented(
                    "pb.gubernator.V1 supports only GetRateLimits and HealthCheck",
                )
                .into_http(),
            })
        })
    }
}

impl ClientStreamingService<GetRateLimitsReq> for GubernatorService {
    type Response = GetRateLimitsResp;
    type Future = BoxFuture<Response<Self::Response>, Status>;

    fn call(&mut self, request: Request<Streaming<GetRateLimitsReq>>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move {
            let timeout = call_timeout(request.metadata());
            let caller = Caller::of(request.extensions());
            let remote = request.extensions().get().copied();
            let responses = match read_message(request.into_inner(), &service.dispatcher).await {
                Ok(message) => {
                    service
                        .get_rate_limits(&caller, remote, &message.requests, timeout)
                        .await?
                }
                Err(status) => service.refuse_unread(&status),
            };
            Ok(Response::new(GetRateLimitsResp { responses }))
        })
    }
}

impl UnaryService<HealthCheckReq> for GubernatorService {
    type Response = HealthCheckResp;
    type Future = BoxFuture<Response<Self::Response>, Status>;

    fn call(&mut self, _: Request<HealthCheckReq>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move { Ok(Response::new(service.health().await)) })
    }
}

/// `POST /v1/GetRateLimits`.
async fn get_rate_limits_json(
    State(service): State<GubernatorService>,
    Extension(caller): Extension<Caller>,
    remote: Option<Extension<RemoteAddress>>,
    body: Result<Bytes, BytesRejection>,
) -> axum::response::Response {
    let body = match body {
        Ok(body) => body,
        Err(rejection) => {
            let responses = service.refuse_unread(&body_error(rejection));
            return Json(GatewayResponse::from(responses)).into_response();
        }
    };

    let remote = remote.map(|Extension(remote)| remote);
    let result = match serde_json::from_slice::<Object<GetRateLimitsReq>>(&body) {
        Ok(Object(message)) => {
            service
                .get_rate_limits(&caller, remote, &message.requests, MAX_TIMEOUT)
                .await
        }
        Err(error) => {
            service.failures.record_invalid_json();
            Err(Status::invalid_argument(error.to_string()))
        }
    };
    match result {
        Ok(responses) => Json(GatewayResponse::from(responses)).into_response(),
        Err(status) => {
            let http_status = match status.code() {
                Code::PermissionDenied => StatusCode::FORBIDDEN,
                Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
                _ => StatusCode::INTERNAL_SERVER_ERROR,
            };
            gateway_error(http_status, &status)
        }
    }
}

/// Adds this module's operations to the OpenAPI document.
pub(super) fn describe(document: &mut Document) {
    document
        .operation("post", "/v1/GetRateLimits", "getRateLimits")
        .summary("Gubernator's GetRateLimits; requires allow_inline_limits in limits.toml")
        .body::<GetRateLimitsReq>(JSON)
        .json_response::<GatewayResponse>(
            200,
            "A result or an error for each item, in request order",
        )
        .json_response::<GatewayError<'_>>(400, "The body is invalid or has more than 1000 items")
        .json_response::<GatewayError<'_>>(
            403,
            "The request has an Origin header; web pages may not call this endpoint",
        );

    document
        .operation("get", "/v1/HealthCheck", "healthCheck")
        .summary("Gubernator's HealthCheck")
        .json_response::<HealthCheckResp>(200, "The node's status");
    document.add_head("/v1/HealthCheck");
}

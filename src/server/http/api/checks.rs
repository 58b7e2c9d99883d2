//! Single checks, peeks, atomic checks and batches.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::FromRequestParts as _;
use http::{Method, Request, StatusCode, Version};
use ratelimit_core::api::MAX_ATOMIC_CHECKS;
use ratelimit_core::protocol::client::{CheckRequest, MAX_BATCH_SIZE, PolicyKey};
use ratelimit_engine::CheckMode;
use ratelimit_presentation::json::{DecisionBody, DecisionsBody};

use super::waiter::{WaitParams, Waiter};
use super::{ApiRequest, ApiResult, RestApi, atomic, forward_auth, policy_ref, validate_id};
use crate::auth::Permission;
use crate::http::bodies::{
    BatchBody, BatchResult, BatchResults, CheckBody, ChecksBody, DEFAULT_COST, KeyField, PeekBody,
    SingleCheckBody, WellFormedBatch,
};
use crate::http::openapi::{
    ATOMIC_DENIAL, INVALID_CHECK, OUTAGE, RestOperation as _, key_parameter,
};
use crate::http::problem::{ApiError, Problem};
use crate::http::request::{
    BufferedBody, Param, bad_request, decode_path, parse_inline_limits, parse_json, query_or_body,
    require_json,
};
use crate::http::response::{DecisionView, decisions_body, json};
use crate::http::routes::Routes;

/// The query parameters of an atomic check or a reservation.
pub(super) const ATOMIC_PARAMS: &[Param] = &[Param::TimeoutMs, Param::WaitMs, Param::WaitedMs];

/// The query parameters of a single check.
const SINGLE_PARAMS: &[Param] = &[
    Param::Key,
    Param::Cost,
    Param::Limit,
    Param::TimeoutMs,
    Param::WaitMs,
    Param::WaitedMs,
];

/// The query parameters of a peek, which cannot wait.
const PEEK_PARAMS: &[Param] = &[Param::Key, Param::Cost, Param::Limit, Param::TimeoutMs];

/// The operations that are answered in front of the router. That saves about a fifth of the CPU
/// time of a check on a single node.
#[derive(Debug, Clone, Copy)]
pub(in crate::http) enum CheckOperation {
    Single,
    Atomic,
    Batch,
    ForwardAuth,
}

impl CheckOperation {
    pub(in crate::http) fn of<B>(request: &Request<B>) -> Option<Self> {
        match (request.method(), request.uri().path()) {
            (&Method::POST, "/v1/check") => Some(Self::Atomic),
            (&Method::POST, "/v1/batch") => Some(Self::Batch),
            // Over HTTP/2, it is the router that drops the body of the response.
            (&Method::HEAD, _) if request.version() == Version::HTTP_2 => None,
            (&Method::GET | &Method::HEAD, path) if path.starts_with(forward_auth::PREFIX) => {
                Some(Self::ForwardAuth)
            }
            (&Method::GET | &Method::HEAD, path) => {
                let policy = path.strip_prefix("/v1/check/")?;
                let is_segment = !policy.is_empty() && !policy.contains('/');
                is_segment.then_some(Self::Single)
            }
            _ => None,
        }
    }

    pub(in crate::http) async fn run(
        self,
        api: &Arc<RestApi>,
        request: Request<Body>,
    ) -> ApiResult {
        let (mut head, body) = request.into_parts();
        let request = ApiRequest::from_request_parts(&mut head, api).await?;
        match self {
            Self::Single => Box::pin(check(request, head.method, body)).await,
            Self::Atomic => Box::pin(check_all(request, body)).await,
            Self::Batch => Box::pin(batch(request, body)).await,
            Self::ForwardAuth => Box::pin(forward_auth::check(request)).await,
        }
    }
}

/// `GET`, `HEAD` and `POST /v1/check/{policy}`.
fn check(request: ApiRequest, method: Method, body: Body) -> impl Future<Output = ApiResult> {
    decide_one(request, method, body, CheckMode::Consume)
}

/// `GET` and `POST /v1/peek/{policy}`.
fn peek(request: ApiRequest, method: Method, body: Body) -> impl Future<Output = ApiResult> {
    decide_one(request, method, body, CheckMode::Peek)
}

async fn decide_one(request: ApiRequest, method: Method, body: Body, mode: CheckMode) -> ApiResult {
    let (path, allowed_params) = match mode {
        CheckMode::Consume => ("/v1/check/", SINGLE_PARAMS),
        CheckMode::Peek => ("/v1/peek/", PEEK_PARAMS),
    };
    let api = &request.api;
    // Do not wait for the body of a `GET`: a proxy may forward `Content-Length` without the body.
    let body = if method == Method::POST {
        request.read(body, api.limits.max_body_bytes).await?
    } else {
        BufferedBody::default()
    };

    let mut params = request.query(allowed_params)?;
    if !body.bytes().is_empty() {
        require_json(&request.headers)?;
        let SingleCheckBody {
            key,
            cost,
            limit,
            wait_ms,
            waited_ms,
        } = match mode {
            CheckMode::Consume => parse_json(body.bytes())?,
            CheckMode::Peek => parse_json::<PeekBody<'_>>(body.bytes())?.into(),
        };
        let limit = limit.map(|limit| limit.as_slice().iter().cloned().map(Cow::Owned).collect());
        params.key = query_or_body("key", params.key, key.map(|key| key.0))?;
        params.cost = query_or_body("cost", params.cost, cost)?;
        params.limit = query_or_body("limit", params.limit, limit)?;
        params.wait_ms = query_or_body("wait_ms", params.wait_ms, wait_ms)?;
        params.waited_ms = query_or_body("waited_ms", params.waited_ms, waited_ms)?;
    }

    let policy = decode_path(request.path_after(path))?;
    match mode {
        CheckMode::Consume => request.authorize_check(&policy, params.limit.is_some())?,
        CheckMode::Peek => request.caller.authorize(Permission::Check(&policy))?,
    }
    let timeout = api.timeout(&params);
    let target_policy = policy_ref(&policy, params.inline_limits()?);
    let key = params.key.ok_or_else(missing_key)?;
    let check = CheckRequest {
        target: PolicyKey {
            policy: target_policy,
            key: &key,
        },
        cost: params.cost.unwrap_or(DEFAULT_COST),
        is_credential: false,
        needs_receipt: false,
    };

    if let Some(wait) = WaitParams::new(params.wait_ms, params.waited_ms)? {
        let waiter = Waiter::new(&request, &[check], wait, timeout)?;
        drop((request, body));
        return Box::pin(waiter.check()).await;
    }

    // An invalid check goes to the engine too, which rejects it.
    let checks = [check];
    let results = request.dispatcher.decide(&checks, mode, timeout);
    let decision = results.await.swap_remove(0)?;
    let view = DecisionView {
        policy: &policy,
        decision: &decision,
    };
    Ok(match mode {
        CheckMode::Consume => api.renderer.check(view),
        CheckMode::Peek => api.renderer.peek(view),
    })
}

/// `POST /v1/check`.
async fn check_all(request: ApiRequest, body: Body) -> ApiResult {
    let api = &request.api;
    let query = request.query(ATOMIC_PARAMS)?;
    let timeout = api.timeout(&query);
    let body = request.read_json(body).await?;
    let ChecksBody {
        checks,
        reservation_id,
        wait_ms,
        waited_ms,
    } = parse_json(body.bytes())?;
    let reservation_id = reservation_id.as_deref();
    validate_id("reservation_id", reservation_id)?;
    let valid = ValidChecks::new(&request, &checks)?;
    if let Some(wait) = WaitParams::merge(&query, wait_ms, waited_ms)? {
        if reservation_id.is_some() {
            return Err(bad_request(
                "a check with `reservation_id` cannot wait; send `wait_ms` to /v1/reservations",
            ));
        }
        let waiter = Waiter::new(&request, &valid.checks, wait, timeout)?;
        drop((request, body));
        return Box::pin(waiter.check_all()).await;
    }

    let checks = &valid.checks;
    let atomic = atomic::prepare(&request.dispatcher, checks, reservation_id);
    let mut results = atomic::decide(&request, &[atomic], timeout).await;
    let (outcome, open) = results.swap_remove(0);
    let decision = outcome.into_result()?;
    Ok(api.renderer.atomic(checks, &decision, open, StatusCode::OK))
}

/// `POST /v1/batch`.
async fn batch(request: ApiRequest, body: Body) -> ApiResult {
    let api = &request.api;
    let timeout = request.timeout()?;
    require_json(&request.headers)?;
    let body = request.read(body, api.limits.max_bulk_body_bytes).await?;
    let requests = parse_batch(body.bytes())?;

    // For each request, where its checks are in `valid` and its reservation id, or its error.
    let mut ranges = Vec::with_capacity(requests.len());
    let mut valid = ValidChecks::with_capacity(requests.len());
    for parsed in &requests {
        ranges.push(match parsed {
            Ok(ChecksBody {
                checks,
                reservation_id,
                wait_ms: None,
                waited_ms: None,
            }) => {
                let id = reservation_id.as_deref();
                validate_id("reservation_id", id)
                    .and_then(|()| valid.append(&request, checks))
                    .map(|range| (range, id))
            }
            Ok(_) => Err(bad_request(
                "a batch cannot wait; send a request with `wait_ms` to /v1/check",
            )),
            Err(error) => Err(error.clone()),
        });
    }
    if valid.checks.len() > MAX_BATCH_SIZE {
        return Err(too_many("checks", valid.checks.len(), MAX_BATCH_SIZE));
    }

    let atomics: Vec<_> = ranges
        .iter()
        .flatten()
        .map(|(range, id)| atomic::prepare(&request.dispatcher, &valid.checks[range.clone()], *id))
        .collect();
    let mut outcomes = atomic::decide(&request, &atomics, timeout)
        .await
        .into_iter();

    let results = ranges.into_iter().map(|range| {
        let checks = match range {
            Ok((range, _)) => &valid.checks[range],
            Err(error) => return BatchResult::Failed(error.into_body(())),
        };
        let (outcome, open) = outcomes.next().expect("one outcome per valid request");
        match outcome.into_result() {
            Ok(outcome) => BatchResult::Decided(decisions_body(checks, &outcome, open)),
            Err(error) => BatchResult::Failed(ApiError::from(error).into_body(())),
        }
    });
    let results = results.collect();
    Ok(json(StatusCode::OK, &BatchResults { results }))
}

/// Returns the requests of a batch. If one is malformed, the body is parsed again, a request at a
/// time, so that only that one fails.
fn parse_batch(body: &[u8]) -> Result<Vec<Result<ChecksBody<'_>, ApiError>>, ApiError> {
    if let Ok(WellFormedBatch { requests }) = parse_json(body) {
        check_count("requests", requests.len(), MAX_BATCH_SIZE)?;
        return Ok(requests.into_iter().map(Ok).collect());
    }
    let BatchBody { requests } = parse_json(body)?;
    check_count("requests", requests.len(), MAX_BATCH_SIZE)?;
    let parsed = requests
        .into_iter()
        .map(|text| parse_json(text.get().as_bytes()));
    Ok(parsed.collect())
}

/// Checks that have been authorized and validated, before any of them is counted.
///
/// Errors that depend on an override, such as a cost above a configured policy's limit, are left to
/// the key's owner. The request's other checks are then rolled back.
pub(super) struct ValidChecks<'a> {
    pub(super) checks: Vec<CheckRequest<'a>>,
}

impl<'a> ValidChecks<'a> {
    /// Validates the checks of one request.
    pub(super) fn new(request: &ApiRequest, checks: &'a [CheckBody<'_>]) -> Result<Self, ApiError> {
        let mut valid = Self::with_capacity(checks.len());
        valid.append(request, checks)?;
        Ok(valid)
    }

    fn with_capacity(checks: usize) -> Self {
        Self {
            checks: Vec::with_capacity(checks),
        }
    }

    /// Adds all checks of one request and returns their positions, or adds none.
    fn append(
        &mut self,
        request: &ApiRequest,
        checks: &'a [CheckBody<'_>],
    ) -> Result<Range<usize>, ApiError> {
        check_count("checks", checks.len(), MAX_ATOMIC_CHECKS)?;
        let start = self.checks.len();
        for (index, check) in checks.iter().enumerate() {
            match validate(request, check) {
                Ok(check) => self.checks.push(check),
                Err(error) => {
                    self.checks.truncate(start);
                    return Err(error.in_check(index));
                }
            }
        }
        Ok(start..self.checks.len())
    }
}

/// Validates the checks of a charge, for which no cost is too high.
pub(super) fn validate_charges<'a>(
    request: &ApiRequest,
    checks: &'a [CheckBody<'_>],
) -> Result<Vec<CheckRequest<'a>>, ApiError> {
    check_count("checks", checks.len(), MAX_ATOMIC_CHECKS)?;
    let validate_charge = |check| -> Result<_, ApiError> {
        let charge = authorized_request(request, check)?;
        let target = charge.target.clone();
        let free_check = CheckRequest::new(target, 0);
        request.dispatcher.gate().validate(&free_check)?;
        Ok(charge)
    };
    let results = checks.iter().map(validate_charge).enumerate();
    results
        .map(|(index, result)| result.map_err(|error| error.in_check(index)))
        .collect()
}

fn validate<'a>(
    request: &ApiRequest,
    check: &'a CheckBody<'_>,
) -> Result<CheckRequest<'a>, ApiError> {
    let check = authorized_request(request, check)?;
    request.dispatcher.gate().validate(&check)?;
    Ok(check)
}

/// Turns a check that the caller may make into a request, which is not yet validated.
#[inline]
fn authorized_request<'a>(
    request: &ApiRequest,
    check: &'a CheckBody<'_>,
) -> Result<CheckRequest<'a>, ApiError> {
    request.authorize_check(&check.policy, check.limit.is_some())?;

    let inline = match &check.limit {
        Some(limit) => Some(parse_inline_limits(limit.as_slice())?),
        None => None,
    };
    let policy = policy_ref(&check.policy, inline);
    let KeyField(key) = check.key.as_ref().ok_or_else(missing_key)?;
    Ok(CheckRequest {
        target: PolicyKey { policy, key },
        cost: check.cost.unwrap_or(DEFAULT_COST),
        is_credential: false,
        needs_receipt: false,
    })
}

fn missing_key() -> ApiError {
    Problem::KeyEmpty.with_detail(
        "missing key; pass `key` in the query or the body, or call /v1/forward-auth to take it \
         from a header or an address",
    )
}

pub(super) fn check_count(name: &str, count: usize, max: usize) -> Result<(), ApiError> {
    match count {
        0 => Err(bad_request(format!("`{name}` must not be empty"))),
        _ if count > max => Err(too_many(name, count, max)),
        _ => Ok(()),
    }
}

pub(super) fn too_many(name: &str, count: usize, max: usize) -> ApiError {
    Problem::BatchTooLarge.with_detail(format!("{count} {name} exceed the maximum of {max}"))
}

/// Declares this module's operations.
pub(in crate::http) fn add_routes(routes: &mut Routes, api: &Arc<RestApi>) {
    routes
        .add(Method::GET, "/v1/check/{policy}", check, api)
        .id("check")
        .summary("Check one key")
        .client_token()
        .policy_in_path()
        .query(SINGLE_PARAMS)
        .json_response::<DecisionBody<'_>>(200, "The decision")
        .quota_headers()
        .denial::<DecisionBody<'_>>("Denied")
        .problems(INVALID_CHECK)
        .problems(OUTAGE)
        .problems(&[
            Problem::KeyOverloaded,
            Problem::NewKeyRefused,
            Problem::QueueFull,
        ]);
    routes.add_head("/v1/check/{policy}");

    let key = key_parameter("The key, unless it is in the body.");
    routes
        .add(Method::POST, "/v1/check/{policy}", check, api)
        .id("checkByBody")
        .summary("Check one key, with key, cost and limit in the query or the body")
        .client_token()
        .policy_in_path()
        .parameter(key.clone())
        .query(&[
            Param::Cost,
            Param::Limit,
            Param::TimeoutMs,
            Param::WaitMs,
            Param::WaitedMs,
        ])
        .json_body::<SingleCheckBody<'_>>()
        .body_is_optional()
        .json_response::<DecisionBody<'_>>(200, "The decision")
        .quota_headers()
        .denial::<DecisionBody<'_>>("Denied")
        .problems(INVALID_CHECK)
        .problems(OUTAGE)
        .problems(&[
            Problem::KeyOverloaded,
            Problem::NewKeyRefused,
            Problem::QueueFull,
        ]);

    routes
        .add(Method::GET, "/v1/peek/{policy}", peek, api)
        .id("peek")
        .summary("Ask what a check of one key would get, without counting anything")
        .client_token()
        .policy_in_path()
        .query(PEEK_PARAMS)
        .json_response::<DecisionBody<'_>>(200, "The decision, even if it is a denial")
        .quota_headers()
        .problems(INVALID_CHECK)
        .problems(OUTAGE)
        .problems(&[Problem::KeyOverloaded, Problem::NewKeyRefused]);

    routes
        .add(Method::POST, "/v1/peek/{policy}", peek, api)
        .id("peekByBody")
        .summary("Peek at one key, with key, cost and limit in the query or the body")
        .client_token()
        .policy_in_path()
        .parameter(key)
        .query(&[Param::Cost, Param::Limit, Param::TimeoutMs])
        .json_body::<PeekBody<'_>>()
        .body_is_optional()
        .json_response::<DecisionBody<'_>>(200, "The decision, even if it is a denial")
        .quota_headers()
        .problems(INVALID_CHECK)
        .problems(OUTAGE)
        .problems(&[Problem::KeyOverloaded, Problem::NewKeyRefused]);

    routes
        .add(Method::POST, "/v1/check", check_all, api)
        .id("checkAll")
        .summary("Count all checks of one request, or none")
        .client_token()
        .query(ATOMIC_PARAMS)
        .json_body::<ChecksBody<'_>>()
        .json_response::<DecisionsBody<'_>>(200, "All checks were allowed")
        .quota_headers()
        .denial::<DecisionsBody<'_>>(ATOMIC_DENIAL)
        .problems(INVALID_CHECK)
        .problems(OUTAGE)
        .problems(&[
            Problem::KeyOverloaded,
            Problem::NewKeyRefused,
            Problem::QueueFull,
        ]);

    routes
        .add(Method::POST, "/v1/batch", batch, api)
        .id("batch")
        .summary("Decide unrelated requests in one round trip")
        .description(
            "Each request is treated like a body of POST /v1/check. If a request is invalid, \
             even if it does not match this schema, its result is an error. The other requests are \
             not affected.",
        )
        .optional_token()
        .query(&[Param::TimeoutMs])
        .json_body::<BatchBody<'_>>()
        .json_response::<BatchResults<'_>>(200, "One result per request, in order")
        .problems(&[
            Problem::Unauthorized,
            Problem::BadRequest,
            Problem::BatchTooLarge,
            Problem::Overloaded,
        ]);
}

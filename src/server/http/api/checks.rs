//! Single checks, atomic checks and batches.

use std::borrow::Cow;
use std::net::IpAddr;
use std::time::Duration;

use axum::body::Body;
use http::{Method, StatusCode};
use ratelimit_core::api::MAX_ATOMIC_CHECKS;
use ratelimit_core::policy::{Limits, RawLimit};
use ratelimit_core::protocol::client::{CheckRequest, MAX_BATCH_SIZE, PolicyKey};
use ratelimit_engine::CheckMode;

use super::waiter::Waiter;
use super::{ApiRequest, ApiResult, RestApi, policy_ref};
use crate::auth::Caller;
use crate::http::bodies::{
    BatchBody, BatchResult, BatchResults, CheckBody, ChecksBody, DEFAULT_COST, DecisionBody,
    DecisionsBody, KeyField, SingleCheckBody,
};
use crate::http::key_source::HeaderLookup;
use crate::http::openapi::{
    ATOMIC_DENIAL, INVALID_CHECK, OUTAGE, RestOperation as _, key_parameter,
};
use crate::http::problem::{ApiError, BufferedResponse, Problem};
use crate::http::request::{
    BufferedBody, Param, QueryParams, bad_request, decode_path, parse_inline_limits, parse_json,
    require_json,
};
use crate::http::response::{AtomicView, DecisionView, json};
use crate::openapi::Document;

/// The query parameters of an atomic check or a reservation.
pub(super) const ATOMIC_PARAMS: &[Param] = &[Param::TimeoutMs, Param::WaitMs];

/// An authorized request to `/v1/check/{policy}`. It owns its data, so that the fast path can reuse
/// its buffer while the check is pending.
#[derive(Debug)]
pub(in crate::http) struct SingleCheck {
    policy: String,
    key: String,
    cost: u64,
    inline: Option<Vec<RawLimit>>,
    timeout: Duration,
    wait_ms: Option<u64>,
}

impl SingleCheck {
    /// The path up to the policy.
    pub(in crate::http) const PATH: &str = "/v1/check/";

    pub(in crate::http) const PARAMS: &[Param] = &[
        Param::Key,
        Param::Cost,
        Param::Limit,
        Param::TimeoutMs,
        Param::WaitMs,
    ];

    /// `policy` is percent-encoded. If `params` has no key, it comes from `headers` or `remote`.
    pub(in crate::http) fn new(
        api: &RestApi,
        caller: &Caller,
        policy: &str,
        params: QueryParams<'_>,
        headers: &(impl HeaderLookup + ?Sized),
        remote: IpAddr,
    ) -> Result<Self, ApiError> {
        let policy = decode_path(policy)?;
        caller.may_check(&policy)?;
        let timeout = api.timeout(&params);
        let inline = params.inline_limits()?;
        let key = match params.key {
            Some(key) => key.into_owned(),
            None => api.key_source.extract(headers, remote)?.into_owned(),
        };
        Ok(Self {
            policy: policy.into_owned(),
            key,
            cost: params.cost.unwrap_or(DEFAULT_COST),
            inline,
            timeout,
            wait_ms: params.wait_ms,
        })
    }

    pub(in crate::http) const fn is_waiter(&self) -> bool {
        self.wait_ms.is_some()
    }

    fn into_waiter(self, request: &ApiRequest, wait_ms: u64) -> Result<Waiter, ApiError> {
        let target = PolicyKey {
            policy: policy_ref(&self.policy, self.inline),
            key: &self.key,
        };
        let cost = self.cost;
        Waiter::new(
            request,
            &[CheckRequest { target, cost }],
            wait_ms,
            self.timeout,
        )
    }

    /// Decides a check that is no waiter.
    pub(in crate::http) async fn decide(self, api: &RestApi) -> BufferedResponse {
        let target = PolicyKey {
            policy: policy_ref(&self.policy, self.inline),
            key: &self.key,
        };

        let check = CheckRequest {
            target,
            cost: self.cost,
        };

        // An invalid check goes to the engine too, which rejects it and records it in the metrics.
        let limits = api.dispatcher.backend().validate(&check).ok();
        let result = api
            .dispatcher
            .decide_one(check, CheckMode::Consume, self.timeout)
            .await;
        match result {
            Ok(decision) => api.renderer.check(DecisionView {
                policy: &self.policy,
                decision,
                limits: limits.as_ref().map_or(&[], Limits::as_slice),
            }),
            Err(error) => ApiError::from(error).into_http(),
        }
    }
}

/// `GET`, `HEAD` and `POST /v1/check/{policy}`.
pub(in crate::http) async fn check(request: ApiRequest, method: Method, body: Body) -> ApiResult {
    let api = &request.api;
    // Do not wait for the body of a `GET`: a proxy may forward `Content-Length` without the body.
    let body = if method == Method::POST {
        request.read(body, api.limits.max_body_bytes).await?
    } else {
        BufferedBody::default()
    };

    let mut params = request.query(SingleCheck::PARAMS)?;
    if !body.bytes().is_empty() {
        require_json(&request.headers)?;
        let SingleCheckBody {
            key,
            cost,
            limit,
            wait_ms,
        } = parse_json(body.bytes())?;
        let limit = limit.map(|limit| limit.as_slice().iter().cloned().map(Cow::Owned).collect());
        params.key = query_or_body("key", params.key, key.map(|key| key.0))?;
        params.cost = query_or_body("cost", params.cost, cost)?;
        params.limit = query_or_body("limit", params.limit, limit)?;
        params.wait_ms = query_or_body("wait_ms", params.wait_ms, wait_ms)?;
    }

    let policy = request.path_after(SingleCheck::PATH);
    let check = SingleCheck::new(
        api,
        &request.caller,
        policy,
        params,
        &request.headers,
        request.remote,
    )?;
    if let Some(wait_ms) = check.wait_ms {
        let waiter = check.into_waiter(&request, wait_ms)?;
        drop((request, body));
        return Box::pin(waiter.check()).await;
    }
    Ok(check.decide(api).await.map(Body::from))
}

/// Returns the value of a parameter that may be in the query or in the body, but not in both.
pub(super) fn query_or_body<T>(
    name: &str,
    query: Option<T>,
    body: Option<T>,
) -> Result<Option<T>, ApiError> {
    if query.is_some() && body.is_some() {
        return Err(bad_request(format!(
            "`{name}` is in both the query and the body"
        )));
    }
    Ok(query.or(body))
}

/// `POST /v1/check`.
pub(in crate::http) async fn check_all(request: ApiRequest, body: Body) -> ApiResult {
    let api = &request.api;
    let query = request.query(ATOMIC_PARAMS)?;
    let timeout = api.timeout(&query);
    let body = request.read_json(body).await?;
    let ChecksBody {
        mut checks,
        wait_ms,
    } = parse_json(body.bytes())?;
    let (checks, limits) = validate_all(&request, &mut checks)?;
    if let Some(wait_ms) = query_or_body("wait_ms", query.wait_ms, wait_ms)? {
        let waiter = Waiter::new(&request, &checks, wait_ms, timeout)?;
        drop((request, body));
        return Box::pin(waiter.check_all()).await;
    }

    let outcome = api.dispatcher.check_all(&checks, timeout).await;
    let view = AtomicView::new(&checks, &limits);
    let outcome = outcome.into_result()?;
    Ok(api.renderer.atomic(view, &outcome, None).map(Body::from))
}

/// `POST /v1/batch`.
pub(in crate::http) async fn batch(request: ApiRequest, body: Body) -> ApiResult {
    let api = &request.api;
    let timeout = request.timeout()?;
    require_json(&request.headers)?;
    let body = request.read(body, api.limits.max_bulk_body_bytes).await?;
    let BatchBody { requests } = parse_json(body.bytes())?;
    check_count("requests", requests.len(), MAX_BATCH_SIZE)?;

    // Each stage passes on the requests that are still valid, and records why the others are not.
    let mut errors: Vec<Option<ApiError>> = requests.iter().map(|_| None).collect();
    let mut parsed = Vec::with_capacity(requests.len());
    for (index, text) in requests.iter().enumerate() {
        match parse_json(text.get().as_bytes()) {
            Ok(ChecksBody {
                checks,
                wait_ms: None,
            }) => parsed.push((index, checks)),
            Ok(_) => {
                let detail = "a batch cannot wait; send a request with `wait_ms` to /v1/check";
                errors[index] = Some(bad_request(detail));
            }
            Err(error) => errors[index] = Some(error),
        }
    }

    let mut atomics = Vec::with_capacity(parsed.len());
    let mut limits = Vec::with_capacity(parsed.len());
    for (index, checks) in &mut parsed {
        match validate_all(&request, checks) {
            Ok((atomic, atomic_limits)) => {
                atomics.push(atomic);
                limits.push(atomic_limits);
            }
            Err(error) => errors[*index] = Some(error),
        }
    }

    let total: usize = atomics.iter().map(Vec::len).sum();
    if total > MAX_BATCH_SIZE {
        return Err(too_many("checks", total, MAX_BATCH_SIZE));
    }

    let outcomes = api.dispatcher.check_atomic_batch(&atomics, timeout).await;

    // Restore the order of the requests: each one without an error takes the next outcome.
    let mut decided = atomics.iter().zip(&limits).zip(outcomes);
    let results = errors.into_iter().map(|error| {
        if let Some(error) = error {
            return BatchResult::Failed(error.into_body(()));
        }
        let ((checks, limits), outcome) = decided.next().expect("one outcome per valid request");
        match outcome.into_result() {
            Ok(outcome) => BatchResult::Decided(AtomicView::new(checks, limits).body(&outcome)),
            Err(error) => BatchResult::Failed(ApiError::from(error).into_body(())),
        }
    });
    let results = results.collect();
    Ok(json(StatusCode::OK, &BatchResults { results }).map(Body::from))
}

/// Authorizes and validates the checks of one request, before any of them is counted. Returns them
/// together with the limits that each has without a stored override.
///
/// Errors that depend on an override, such as a cost above a configured policy's limit, are left to
/// the key's owner. The request's other checks are then rolled back.
pub(super) fn validate_all<'a, 'body>(
    request: &'body ApiRequest,
    checks: &'a mut [CheckBody<'body>],
) -> Result<(Vec<CheckRequest<'a>>, Vec<Limits>), ApiError> {
    check_count("checks", checks.len(), MAX_ATOMIC_CHECKS)?;
    let mut atomic = Vec::with_capacity(checks.len());
    let mut all_limits = Vec::with_capacity(checks.len());
    for (index, check) in checks.iter_mut().enumerate() {
        let (check, limits) = validate(request, check).map_err(|error| error.in_check(index))?;
        atomic.push(check);
        all_limits.push(limits);
    }
    Ok((atomic, all_limits))
}

fn validate<'a, 'body>(
    request: &'body ApiRequest,
    check: &'a mut CheckBody<'body>,
) -> Result<(CheckRequest<'a>, Limits), ApiError> {
    request.caller.may_check(&check.policy)?;

    // A derived key is stored in `check`, so that the result can borrow it like any other.
    let KeyField(key) = match &mut check.key {
        Some(key) => key,
        missing => missing.insert(KeyField(request.default_key()?)),
    };
    let inline = match &check.limit {
        Some(limit) => Some(parse_inline_limits(limit.as_slice())?),
        None => None,
    };
    let policy = policy_ref(&check.policy, inline);
    let check = CheckRequest {
        target: PolicyKey { policy, key },
        cost: check.cost.unwrap_or(DEFAULT_COST),
    };
    let limits = request.api.dispatcher.backend().validate(&check)?;
    Ok((check, limits))
}

fn check_count(name: &str, count: usize, max: usize) -> Result<(), ApiError> {
    match count {
        0 => Err(bad_request(format!("`{name}` must not be empty"))),
        _ if count > max => Err(too_many(name, count, max)),
        _ => Ok(()),
    }
}

fn too_many(name: &str, count: usize, max: usize) -> ApiError {
    Problem::BatchTooLarge.with_detail(format!("{count} {name} exceed the maximum of {max}"))
}

/// Adds this module's operations to the OpenAPI document.
pub(in crate::http) fn describe(document: &mut Document) {
    document
        .operation("get", "/v1/check/{policy}", "check")
        .summary("Check one key")
        .client_token()
        .policy_in_path()
        .query(SingleCheck::PARAMS)
        .json_response::<DecisionBody<'_>>(200, "The decision")
        .quota_headers()
        .denial::<DecisionBody<'_>>("Denied")
        .problems(INVALID_CHECK)
        .problems(OUTAGE)
        .problems(&[Problem::NewKeyRefused, Problem::QueueFull]);
    document.add_head("/v1/check/{policy}");

    let key = key_parameter("The key, unless it is in the body or key_from is configured.");
    document
        .operation("post", "/v1/check/{policy}", "checkByBody")
        .summary("Check one key, with key, cost and limit in the query or the body")
        .client_token()
        .policy_in_path()
        .parameter(key)
        .query(&[Param::Cost, Param::Limit, Param::TimeoutMs, Param::WaitMs])
        .json_body::<SingleCheckBody<'_>>()
        .body_is_optional()
        .json_response::<DecisionBody<'_>>(200, "The decision")
        .quota_headers()
        .denial::<DecisionBody<'_>>("Denied")
        .problems(INVALID_CHECK)
        .problems(OUTAGE)
        .problems(&[Problem::NewKeyRefused, Problem::QueueFull]);

    document
        .operation("post", "/v1/check", "checkAll")
        .summary("Count all checks of one request, or none")
        .client_token()
        .query(ATOMIC_PARAMS)
        .json_body::<ChecksBody<'_>>()
        .json_response::<DecisionsBody<'_>>(200, "All checks were allowed")
        .quota_headers()
        .denial::<DecisionsBody<'_>>(ATOMIC_DENIAL)
        .problems(INVALID_CHECK)
        .problems(OUTAGE)
        .problems(&[Problem::NewKeyRefused, Problem::QueueFull]);

    document
        .operation("post", "/v1/batch", "batch")
        .summary("Decide unrelated requests in one round trip")
        .description(
            "Each request is treated like a body of POST /v1/check. One that is invalid in any \
             way, even by this schema, has a problem as its result and does not affect the \
             others.",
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

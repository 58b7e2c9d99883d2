//! Renders decisions and errors as HTTP responses, and counts them.
//!
//! Errors and denials use `application/problem+json` (RFC 9457).

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::StatusCode;
use http::header::{
    CACHE_CONTROL, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE,
};
use serde::Serialize;

use crate::engine::CheckResult;
use crate::policy::{Limit, Limits};
use crate::protocol::client::{WireDecision, WireSource};
use crate::protocol::error::WireError;
use crate::protocol::http::{BatchItemResult, BatchResults, DecisionBody, ErrorBody, ProblemBody};
use crate::server::auth::AccessError;
use crate::types::{HeaderStyle, Quota, QuotaUsage, RateLimitHeaders, ceil_seconds};

pub(super) const PROBLEM_JSON: &str = "application/problem+json";

/// The problem type that the IETF rate limit headers draft registers for a denial.
const QUOTA_EXCEEDED: &str = "https://iana.org/assignments/http-problem-types#quota-exceeded";

/// The retry delay sent with [`Problem::Unavailable`].
const UNAVAILABLE_RETRY_MS: u64 = 1000;

/// A decision is valid for one request only and must never be cached.
const NO_STORE: &str = "no-store";

/// A response with a buffered body, which the fast path can write without hyper.
pub(super) type BufferedResponse = Response<Vec<u8>>;

/// A problem type. [`Problem::info`] describes each, and `/openapi.json` lists them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Problem {
    Denied,
    UnknownPolicy,
    KeyEmpty,
    KeyTooLong,
    CostAboveLimit,
    BatchTooLarge,
    BadRequest,
    Unauthorized,
    Forbidden,
    NoToken,
    NotFound,
    MethodNotAllowed,
    BodyTimeout,
    BodyTooLarge,
    UnsupportedMediaType,
    DeadlineExceeded,
    Overloaded,
    Unavailable,
    StorageFailed,
    ResponseLost,
    CommandRefused,
    NotReady,
    Internal,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ProblemInfo {
    /// A stable identifier for programs and metrics.
    pub(super) code: &'static str,
    pub(super) status: StatusCode,
    pub(super) title: &'static str,
}

impl Problem {
    /// All variants, in declaration order.
    pub(super) const ALL: [Self; 23] = [
        Self::Denied,
        Self::UnknownPolicy,
        Self::KeyEmpty,
        Self::KeyTooLong,
        Self::CostAboveLimit,
        Self::BatchTooLarge,
        Self::BadRequest,
        Self::Unauthorized,
        Self::Forbidden,
        Self::NoToken,
        Self::NotFound,
        Self::MethodNotAllowed,
        Self::BodyTimeout,
        Self::BodyTooLarge,
        Self::UnsupportedMediaType,
        Self::DeadlineExceeded,
        Self::Overloaded,
        Self::Unavailable,
        Self::StorageFailed,
        Self::ResponseLost,
        Self::CommandRefused,
        Self::NotReady,
        Self::Internal,
    ];

    /// For [`Problem::Denied`], the configured `deny_status` overrides the status.
    #[rustfmt::skip]
    pub(super) const fn info(self) -> ProblemInfo {
        let (code, status, title) = match self {
            Self::Denied => ("denied", StatusCode::TOO_MANY_REQUESTS, "Too many requests"),
            Self::UnknownPolicy => ("unknown-policy", StatusCode::NOT_FOUND, "Unknown policy"),
            Self::KeyEmpty => ("key-empty", StatusCode::BAD_REQUEST, "Missing key"),
            Self::KeyTooLong => ("key-too-long", StatusCode::BAD_REQUEST, "Key too long"),
            Self::CostAboveLimit => ("cost-above-limit", StatusCode::BAD_REQUEST, "Cost exceeds the limit"),
            Self::BatchTooLarge => ("batch-too-large", StatusCode::BAD_REQUEST, "Batch too large"),
            Self::BadRequest => ("bad-request", StatusCode::BAD_REQUEST, "Invalid request"),
            Self::Unauthorized => ("unauthorized", StatusCode::UNAUTHORIZED, "Bearer token required"),
            Self::Forbidden => ("forbidden", StatusCode::FORBIDDEN, "The token does not permit this request"),
            Self::NoToken => ("no-token", StatusCode::FORBIDDEN, "Admin API disabled: no token configured"),
            Self::NotFound => ("not-found", StatusCode::NOT_FOUND, "Not found"),
            Self::MethodNotAllowed => ("method-not-allowed", StatusCode::METHOD_NOT_ALLOWED, "Method not allowed"),
            Self::BodyTimeout => ("body-timeout", StatusCode::REQUEST_TIMEOUT, "Timed out reading the body"),
            Self::BodyTooLarge => ("body-too-large", StatusCode::PAYLOAD_TOO_LARGE, "Body too large"),
            Self::UnsupportedMediaType => ("unsupported-media-type", StatusCode::UNSUPPORTED_MEDIA_TYPE, "Body must be JSON"),
            Self::DeadlineExceeded => ("deadline-exceeded", StatusCode::GATEWAY_TIMEOUT, "Deadline exceeded"),
            Self::Overloaded => ("overloaded", StatusCode::SERVICE_UNAVAILABLE, "Node overloaded"),
            Self::Unavailable => ("unavailable", StatusCode::SERVICE_UNAVAILABLE, "Node unavailable"),
            Self::StorageFailed => ("storage-failed", StatusCode::SERVICE_UNAVAILABLE, "Storage failed"),
            Self::ResponseLost => ("answer-lost", StatusCode::SERVICE_UNAVAILABLE, "Outcome unknown: the request may have been counted"),
            Self::CommandRefused => ("command-refused", StatusCode::CONFLICT, "Command refused"),
            Self::NotReady => ("not-ready", StatusCode::SERVICE_UNAVAILABLE, "Node not ready"),
            Self::Internal => ("internal", StatusCode::INTERNAL_SERVER_ERROR, "Internal error"),
        };
        ProblemInfo { code, status, title }
    }

    /// Returns the `type` member, which points to a description of the problem.
    pub(super) fn type_uri(self) -> String {
        if self == Self::Denied {
            return QUOTA_EXCEEDED.to_owned();
        }
        format!("/openapi.json#/x-problems/{}", self.info().code)
    }

    /// Creates an error of this type. `detail` says what happened and how to fix it.
    pub(super) fn with_detail(self, detail: impl Into<String>) -> ApiError {
        ApiError {
            problem: self,
            detail: detail.into(),
            status: self.info().status,
            retry_after_ms: None,
            header: None,
        }
    }
}

impl From<&WireError> for Problem {
    fn from(error: &WireError) -> Self {
        match error {
            WireError::UnknownPolicy { .. } => Self::UnknownPolicy,
            WireError::KeyEmpty => Self::KeyEmpty,
            WireError::KeyTooLong { .. } => Self::KeyTooLong,
            WireError::CostAboveLimit { .. } => Self::CostAboveLimit,
            WireError::BatchTooLarge { .. } => Self::BatchTooLarge,
            WireError::Overloaded { .. } => Self::Overloaded,
            WireError::DeadlineExceeded => Self::DeadlineExceeded,
            WireError::StorageFailed => Self::StorageFailed,
            WireError::ResponseLost => Self::ResponseLost,
            WireError::CommandRefused { .. } => Self::CommandRefused,
            WireError::Unavailable
            | WireError::CountsUnavailable { .. }
            | WireError::NotOwner { .. }
            | WireError::VersionMismatch { .. } => Self::Unavailable,
            WireError::Malformed { .. }
            | WireError::InlineLimitsDisabled
            | WireError::InvalidInlineLimit { .. }
            | WireError::TooManyPolicies { .. }
            | WireError::TooManyReservations { .. }
            | WireError::UnknownReservation
            | WireError::RoleRefused { .. } => Self::BadRequest,
        }
    }
}

/// An occurrence of a [`Problem`].
#[derive(Debug)]
pub(super) struct ApiError {
    problem: Problem,
    detail: String,
    status: StatusCode,
    retry_after_ms: Option<u64>,
    header: Option<(HeaderName, HeaderValue)>,
}

impl ApiError {
    pub(super) const fn with_status(mut self, status: StatusCode) -> Self {
        self.status = status;
        self
    }

    pub(super) const fn with_retry_after(mut self, ms: u64) -> Self {
        self.retry_after_ms = Some(ms);
        self
    }

    /// Sets the one extra header that an error can have.
    pub(super) fn with_header(mut self, name: HeaderName, value: &'static str) -> Self {
        self.header = Some((name, HeaderValue::from_static(value)));
        self
    }

    #[cfg(test)]
    pub(super) const fn problem(&self) -> Problem {
        self.problem
    }

    #[cfg(test)]
    pub(super) fn detail(&self) -> &str {
        &self.detail
    }

    pub(super) fn into_http(self) -> BufferedResponse {
        self.into_http_with(&[], None, None)
    }

    /// Builds the response, with the decision of a single check or the results of a batch in its
    /// body.
    fn into_http_with(
        self,
        violated_policies: &[&str],
        decision: Option<DecisionBody<'_>>,
        results: Option<BatchResults<'_>>,
    ) -> BufferedResponse {
        let info = self.problem.info();
        let mut response = Response::new(to_json(&ProblemBody {
            kind: &self.problem.type_uri(),
            title: info.title,
            status: self.status.as_u16(),
            detail: &self.detail,
            code: info.code,
            violated_policies,
            decision,
            answers: results,
        }));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
        if let Some((name, value)) = self.header {
            headers.insert(name, value);
        }
        if let Some(ms) = self.retry_after_ms {
            headers.insert(RETRY_AFTER, ceil_seconds(ms).into());
        }
        // For `HttpCounters`, which does not count a denial as an error.
        if self.problem != Problem::Denied {
            response.extensions_mut().insert(self.problem);
        }
        response
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        self.into_http().map(Body::from)
    }
}

impl From<&WireError> for ApiError {
    fn from(error: &WireError) -> Self {
        let problem = Problem::from(error);
        let api_error = problem.with_detail(error.to_string());
        match error.retry_after_ms() {
            Some(ms) => api_error.with_retry_after(ms),
            None if problem == Problem::Unavailable => {
                api_error.with_retry_after(UNAVAILABLE_RETRY_MS)
            }
            None => api_error,
        }
    }
}

impl From<WireError> for ApiError {
    fn from(error: WireError) -> Self {
        Self::from(&error)
    }
}

impl From<AccessError> for ApiError {
    fn from(error: AccessError) -> Self {
        let detail = error.to_string();
        match error {
            AccessError::NoAdminToken => Problem::NoToken.with_detail(detail),
            _ if error.is_unauthenticated() => Problem::Unauthorized
                .with_detail(detail)
                .with_header(WWW_AUTHENTICATE, "Bearer"),
            _ => Problem::Forbidden.with_detail(detail),
        }
    }
}

/// Renders decisions according to the `[http]` settings.
#[derive(Debug, Clone, Copy)]
pub(super) struct ResponseRenderer {
    header_style: HeaderStyle,
    deny_status: StatusCode,
}

/// A decision with the context needed to render it.
#[derive(Debug, Clone, Copy)]
pub(super) struct DecisionView<'a> {
    pub(super) policy: &'a str,
    pub(super) decision: &'a WireDecision,
    /// The limits that apply to the key, if known.
    pub(super) limits: Option<&'a Limits>,
}

impl ResponseRenderer {
    pub(super) const fn new(header_style: HeaderStyle, deny_status: StatusCode) -> Self {
        Self {
            header_style,
            deny_status,
        }
    }

    pub(super) const fn deny_status(self) -> StatusCode {
        self.deny_status
    }

    /// Whether even successful responses list the policy's limits.
    pub(super) const fn lists_limits(self) -> bool {
        self.header_style.has_ietf()
    }

    pub(super) fn check(self, view: DecisionView<'_>) -> BufferedResponse {
        if view.decision.allowed {
            return self.peek(view);
        }
        let DecisionView {
            policy, decision, ..
        } = view;
        let cause = if decision.source == WireSource::Degraded {
            format!("the key's counts are unavailable and policy `{policy}` has on_failure = deny")
        } else if let Some(limits) = view.limits {
            format!("policy `{policy}` allows {limits}")
        } else {
            format!("policy `{policy}` allows {}", decision.limit)
        };
        let violated = view.deciding_quota().name.to_string();
        let mut response = self.denial(&cause, decision.retry_after_ms).into_http_with(
            &[&violated],
            Some(view.body()),
            None,
        );
        view.add_headers(self.header_style, response.headers_mut());
        response
    }

    /// A peek succeeds with status 200 even if a check would be denied.
    pub(super) fn peek(self, view: DecisionView<'_>) -> BufferedResponse {
        let mut response = ok_json(&view.body());
        view.add_headers(self.header_style, response.headers_mut());
        response
    }

    /// Renders the policy and result of each check in a batch.
    ///
    /// The status is that of the first error, or else the deny status if any check was denied, or
    /// else 200.
    pub(super) fn batch(self, results: &[(&str, CheckResult)]) -> BufferedResponse {
        let body = BatchResults {
            answers: results
                .iter()
                .map(|(policy, result)| batch_item(policy, result))
                .collect(),
        };
        let denied: Vec<_> = results
            .iter()
            .filter_map(|(policy, result)| Some((*policy, result.as_ref().ok()?)))
            .filter(|(_, decision)| !decision.allowed)
            .collect();
        let longest_retry_ms = denied
            .iter()
            .map(|(_, decision)| decision.retry_after_ms)
            .max();
        let first_error = results.iter().find_map(|(_, result)| result.as_ref().err());
        let error = match (first_error, longest_retry_ms) {
            (None, None) => return ok_json(&body),
            (None, Some(retry_ms)) => {
                let cause = format!("{} of {} checks were denied", denied.len(), results.len());
                self.denial(&cause, retry_ms)
            }
            (Some(error), _) => {
                let mut error = ApiError::from(error).with_header(CACHE_CONTROL, NO_STORE);
                error.retry_after_ms = error.retry_after_ms.max(longest_retry_ms);
                error
            }
        };
        let mut violated: Vec<_> = denied.iter().map(|(policy, _)| *policy).collect();
        violated.sort_unstable();
        violated.dedup();
        error.into_http_with(&violated, None, Some(body))
    }

    fn denial(self, cause: &str, retry_after_ms: u64) -> ApiError {
        Problem::Denied
            .with_detail(format!(
                "{cause}; retry in {} s",
                ceil_seconds(retry_after_ms)
            ))
            .with_status(self.deny_status)
            .with_retry_after(retry_after_ms)
            .with_header(CACHE_CONTROL, NO_STORE)
    }
}

impl<'a> DecisionView<'a> {
    fn body(self) -> DecisionBody<'a> {
        DecisionBody::new(self.policy, self.decision)
    }

    fn limits(self) -> &'a [Limit] {
        self.limits.map_or(&[], Limits::as_slice)
    }

    fn quota(self, limit: &'a Limit) -> Quota<QuotaName<'a>> {
        Quota {
            name: QuotaName {
                policy: self.policy,
                limit: (self.limits().len() > 1).then_some(limit),
            },
            permits: limit.permits(),
            window_ms: Some(limit.window_ms()),
        }
    }

    /// Finds the deciding limit by its permit count, because a decision does not include its
    /// window.
    fn deciding_quota(self) -> Quota<QuotaName<'a>> {
        let unknown_limit = Quota {
            name: QuotaName {
                policy: self.policy,
                limit: None,
            },
            permits: self.decision.limit,
            window_ms: None,
        };
        self.limits()
            .iter()
            .filter(|limit| limit.permits() == self.decision.limit)
            // With equal permits, the longer window is the stricter limit.
            .max_by_key(|limit| limit.window_ms())
            .map_or(unknown_limit, |limit| self.quota(limit))
    }

    fn add_headers(self, style: HeaderStyle, headers: &mut HeaderMap) {
        let decision = self.decision;
        let rate_limit = RateLimitHeaders {
            quota: self.deciding_quota(),
            usage: (decision.source != WireSource::Degraded).then_some(QuotaUsage {
                remaining: decision.remaining,
                reset_after_ms: decision.reset_after_ms,
                retry_after_ms: (!decision.allowed).then_some(decision.retry_after_ms),
            }),
        };
        let quotas = self.limits().iter().map(|limit| self.quota(limit));
        rate_limit.render_with_quotas(style, quotas, |name, value| {
            if let Ok(value) = HeaderValue::from_maybe_shared(Bytes::from(value)) {
                headers.insert(HeaderName::from_static(name), value);
            }
        });
    }
}

/// Displays as `api`, or as `api:100/min` for a policy with several limits.
#[derive(Clone, Copy)]
struct QuotaName<'a> {
    policy: &'a str,
    limit: Option<&'a Limit>,
}

impl fmt::Display for QuotaName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.policy)?;
        self.limit.map_or(Ok(()), |limit| write!(f, ":{limit}"))
    }
}

fn batch_item<'a>(policy: &'a str, result: &CheckResult) -> BatchItemResult<'a> {
    match result {
        Ok(decision) => BatchItemResult::Decided(DecisionBody::new(policy, decision)),
        Err(error) => {
            let info = Problem::from(error).info();
            let error = ErrorBody {
                code: info.code,
                status: info.status.as_u16(),
                detail: error.to_string(),
            };
            BatchItemResult::Failed { policy, error }
        }
    }
}

fn ok_json(body: &impl Serialize) -> BufferedResponse {
    let mut response = Response::new(to_json(body));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static(NO_STORE));
    response
}

fn to_json(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("response bodies contain only strings, numbers and booleans")
}

const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// Counts responses and errors for `/metrics`.
#[derive(Debug, Default)]
pub(super) struct HttpCounters {
    responses: [AtomicU64; STATUS_CLASSES.len()],
    errors: [AtomicU64; Problem::ALL.len()],
    failed_handshakes: AtomicU64,
}

impl HttpCounters {
    pub(super) fn record_response<B>(&self, response: &Response<B>) {
        let class = usize::from(response.status().as_u16() / 100) - 1;
        if let Some(counter) = self.responses.get(class) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
        if let Some(&problem) = response.extensions().get::<Problem>() {
            self.errors[problem as usize].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a request that hyper could not parse and has rejected by itself.
    pub(super) fn record_parse_error(&self) {
        self.record_response(&Problem::BadRequest.with_detail("").into_http());
    }

    pub(super) fn record_failed_handshake(&self) {
        self.failed_handshakes.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of responses per status class.
    pub(super) fn responses(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = self
            .responses
            .iter()
            .map(|count| count.load(Ordering::Relaxed));
        STATUS_CLASSES.into_iter().zip(counts)
    }

    /// Returns the number of errors per problem code.
    pub(super) fn errors(&self) -> impl Iterator<Item = (&'static str, u64)> {
        Problem::ALL
            .into_iter()
            .filter(|&problem| problem != Problem::Denied)
            .map(|problem| {
                let count = self.errors[problem as usize].load(Ordering::Relaxed);
                (problem.info().code, count)
            })
    }

    pub(super) fn failed_handshakes(&self) -> u64 {
        self.failed_handshakes.load(Ordering::Relaxed)
    }
}

//! Errors as `application/problem+json` responses (RFC 9457), and the counters of all responses.

use std::borrow::Cow;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::{
    CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE,
};
use ratelimit_core::api::{AtomicError, ChargeError};
use ratelimit_core::protocol::call::CallError;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::containment::Panicked;
use ratelimit_core::runtime::{FailPoint, fail_point};
use ratelimit_core::types::ceil_seconds;
use serde::Serialize;

use crate::auth::AccessError;
use crate::http::bodies::ProblemBody;

pub(super) const PROBLEM_JSON: &str = "application/problem+json";

/// The problem type that the IETF rate limit headers draft registers for a denial.
const QUOTA_EXCEEDED: &str = "https://iana.org/assignments/http-problem-types#quota-exceeded";

/// The retry delay sent with [`Problem::Unavailable`] if the error has none. It is short, because
/// behind a load balancer the retry may reach another node.
const UNAVAILABLE_RETRY_MS: u64 = 200;

/// Enough for a decision.
const BODY_CAPACITY: usize = 256;

/// Builds a response with a JSON body.
pub(super) fn json_response(
    status: StatusCode,
    content_type: &'static str,
    body: &impl Serialize,
) -> Response {
    let mut bytes = Vec::with_capacity(BODY_CAPACITY);
    serde_json::to_writer(&mut bytes, body).expect("all keys of response bodies are strings");
    uncached_response(status, content_type, bytes)
}

/// Builds a response that is valid for one request only and must never be cached.
pub(super) fn uncached_response(
    status: StatusCode,
    content_type: &'static str,
    body: Vec<u8>,
) -> Response {
    fail_point(FailPoint::Render);
    let mut response = Response::new(Body::from(body));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ProblemInfo {
    /// A stable identifier for programs and metrics.
    pub(super) code: &'static str,
    pub(super) status: StatusCode,
    pub(super) title: &'static str,
}

macro_rules! problems {
    ($($name:ident => ($code:literal, $status:ident, $title:literal),)*) => {
        /// A problem type. `/openapi.json` lists them.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum Problem {
            $($name,)*
        }

        impl Problem {
            /// All variants, in declaration order.
            pub(super) const ALL: [Self; [$($code,)*].len()] = [$(Self::$name,)*];

            pub(super) const fn info(self) -> ProblemInfo {
                let (code, status, title) = match self {
                    $(Self::$name => ($code, StatusCode::$status, $title),)*
                };
                ProblemInfo { code, status, title }
            }
        }
    };
}

problems! {
    Denied => ("denied", TOO_MANY_REQUESTS, "Too many requests"),
    UnknownPolicy => ("unknown-policy", NOT_FOUND, "Unknown policy"),
    KeyEmpty => ("key-empty", BAD_REQUEST, "Missing key"),
    KeyTooLong => ("key-too-long", BAD_REQUEST, "Key too long"),
    CostAboveLimit => ("cost-above-limit", BAD_REQUEST, "Cost exceeds the limit"),
    InlineLimitsDisabled => ("inline-limits-disabled", BAD_REQUEST, "Inline limits are disabled"),
    InvalidLimit => ("invalid-limit", BAD_REQUEST, "Invalid limit"),
    InvalidArgument => ("invalid-argument", BAD_REQUEST, "Invalid override, usage or time to live"),
    ReservationRequired => ("reservation-required", BAD_REQUEST, "Reservation required"),
    BatchTooLarge => ("batch-too-large", BAD_REQUEST, "Too many checks"),
    BadRequest => ("bad-request", BAD_REQUEST, "Invalid request"),
    UnknownReservation => ("unknown-reservation", NOT_FOUND, "Unknown reservation"),
    NoOverride => ("no-override", NOT_FOUND, "The key has no override"),
    TooManyReservations => ("too-many-reservations", CONFLICT, "Too many open reservations"),
    // Not 507, because proxies and clients that fail open do so on a 5xx.
    NewKeyRefused => ("new-key-refused", CONFLICT, "No room for a new key"),
    QueueFull => ("queue-full", CONFLICT, "Too many waiters"),
    KeyOverloaded => ("key-overloaded", CONFLICT, "Too many checks for this key"),
    InvalidPolicies => ("invalid-policies", UNPROCESSABLE_ENTITY, "Invalid policy file"),
    PoliciesChanged => ("policies-changed", PRECONDITION_FAILED, "The policies have changed"),
    IfMatchRequired => ("if-match-required", PRECONDITION_REQUIRED, "If-Match required"),
    Unauthorized => ("unauthorized", UNAUTHORIZED, "Bearer token required"),
    Forbidden => ("forbidden", FORBIDDEN, "The token does not permit this request"),
    NoToken => ("no-token", FORBIDDEN, "Admin API disabled: no token configured"),
    NotFound => ("not-found", NOT_FOUND, "Not found"),
    MethodNotAllowed => ("method-not-allowed", METHOD_NOT_ALLOWED, "Method not allowed"),
    BodyTimeout => ("body-timeout", REQUEST_TIMEOUT, "Timed out reading the body"),
    BodyTooLarge => ("body-too-large", PAYLOAD_TOO_LARGE, "Body too large"),
    UnsupportedMediaType => ("unsupported-media-type", UNSUPPORTED_MEDIA_TYPE, "Body must be JSON"),
    DeadlineExceeded => ("deadline-exceeded", GATEWAY_TIMEOUT, "Deadline exceeded"),
    Overloaded => ("overloaded", SERVICE_UNAVAILABLE, "Node overloaded"),
    Unavailable => ("unavailable", SERVICE_UNAVAILABLE, "Rate limiter unavailable"),
    CountsUnavailable => ("counts-unavailable", SERVICE_UNAVAILABLE, "The key's counts are unavailable"),
    StorageFailed => ("storage-failed", SERVICE_UNAVAILABLE, "Storage failed"),
    ResponseLost => ("response-lost", SERVICE_UNAVAILABLE, "Outcome unknown: the request may have been counted"),
    CommandRefused => ("command-refused", CONFLICT, "Command refused"),
    NotReady => ("not-ready", SERVICE_UNAVAILABLE, "Node not ready"),
    Internal => ("internal", INTERNAL_SERVER_ERROR, "Internal error"),
}

impl Problem {
    /// Returns the `type` member, which points to a description of the problem.
    pub(super) fn type_uri(self) -> Cow<'static, str> {
        if self == Self::Denied {
            return QUOTA_EXCEEDED.into();
        }
        format!("/openapi.json#/x-problems/{}", self.info().code).into()
    }

    /// Creates an error of this type. `detail` says what happened and how to fix it.
    pub(super) fn with_detail(self, detail: impl Into<String>) -> ApiError {
        ApiError {
            problem: self,
            detail: detail.into(),
            status: self.info().status,
            may_have_counted: matches!(
                self,
                Self::ResponseLost | Self::StorageFailed | Self::Internal
            ),
            retry_after_ms: (self == Self::Unavailable).then_some(UNAVAILABLE_RETRY_MS),
            is_lasting: false,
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
            WireError::InlineLimitsDisabled => Self::InlineLimitsDisabled,
            WireError::InvalidInlineLimit { .. } => Self::InvalidLimit,
            WireError::InvalidArgument { .. } => Self::InvalidArgument,
            WireError::ReservationRequired => Self::ReservationRequired,
            WireError::BatchTooLarge { .. } => Self::BatchTooLarge,
            WireError::UnknownReservation => Self::UnknownReservation,
            WireError::TooManyReservations { .. } => Self::TooManyReservations,
            WireError::NewKeyRefused { .. } => Self::NewKeyRefused,
            WireError::QueueFull { .. } => Self::QueueFull,
            WireError::Overloaded { .. } => Self::Overloaded,
            WireError::KeyOverloaded { .. } => Self::KeyOverloaded,
            WireError::DeadlineExceeded => Self::DeadlineExceeded,
            WireError::StorageFailed => Self::StorageFailed,
            WireError::ResponseLost => Self::ResponseLost,
            WireError::Internal | WireError::Unknown => Self::Internal,
            WireError::CommandRefused { .. } => Self::CommandRefused,
            WireError::CountsUnavailable { .. } => Self::CountsUnavailable,
            WireError::PoliciesChanged { .. } => Self::PoliciesChanged,
            WireError::Unavailable
            | WireError::CatalogUnavailable { .. }
            | WireError::NotOwner { .. }
            | WireError::VersionMismatch { .. } => Self::Unavailable,
            // `Malformed`, `RoleRefused` and any variant that is not listed above. This is the safe
            // default, because no caller fails open on a bad request.
            _ => Self::BadRequest,
        }
    }
}

/// An occurrence of a [`Problem`].
#[derive(Debug, Clone)]
pub(super) struct ApiError {
    problem: Problem,
    detail: String,
    status: StatusCode,
    may_have_counted: bool,
    retry_after_ms: Option<u64>,
    is_lasting: bool,
    header: Option<(HeaderName, &'static str)>,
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
        self.header = Some((name, value));
        self
    }

    /// Notes that rolling back the request's other checks may have left `permits` counted.
    pub(super) const fn with_unrefunded(mut self, permits: u64) -> Self {
        self.may_have_counted |= permits > 0;
        self
    }

    /// Takes back the promise that nothing was counted, if the request's other checks may have.
    const fn after_other_checks(mut self, may_have_counted: bool) -> Self {
        let promises_nothing_counted = matches!(
            self.problem,
            Problem::Unavailable | Problem::CountsUnavailable
        );
        if promises_nothing_counted && may_have_counted {
            self.problem = Problem::ResponseLost;
        }
        self.may_have_counted |= may_have_counted;
        self
    }

    /// Names the check that caused the error.
    pub(super) fn in_check(mut self, index: usize) -> Self {
        self.detail = format!("checks[{index}]: {}", self.detail);
        self
    }

    pub(super) const fn problem(&self) -> Problem {
        self.problem
    }

    #[cfg(test)]
    pub(super) fn detail(&self) -> &str {
        &self.detail
    }

    /// Builds the problem details, with the members of `extensions` added.
    pub(super) fn into_body<T>(self, extensions: T) -> ProblemBody<T> {
        let info = self.problem.info();
        ProblemBody {
            kind: self.problem.type_uri(),
            title: info.title,
            status: self.status.as_u16(),
            detail: self.detail,
            code: info.code,
            may_have_counted: self.may_have_counted,
            // A denial gets this member from its decision.
            retry_after_ms: self
                .retry_after_ms
                .filter(|_| self.problem != Problem::Denied),
            lasting: self.is_lasting,
            extensions,
        }
    }

    /// Builds the response, with the members of `extensions` added to its body.
    pub(super) fn into_response_with(mut self, extensions: impl Serialize) -> Response {
        let problem = self.problem;
        let retry_after_ms = self.retry_after_ms;
        let header = self.header.take();
        let mut response = json_response(self.status, PROBLEM_JSON, &self.into_body(extensions));
        let headers = response.headers_mut();
        if let Some((name, value)) = header {
            headers.insert(name, HeaderValue::from_static(value));
        }
        if let Some(ms) = retry_after_ms {
            headers.insert(RETRY_AFTER, ceil_seconds(ms).into());
        }
        // For `HttpCounters`, which does not count a denial as an error.
        if problem != Problem::Denied {
            response.extensions_mut().insert(problem);
        }
        response
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        self.into_response_with(())
    }
}

impl From<CallError> for ApiError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Failed(error) => error.into(),
            CallError::UnexpectedResponse => {
                Problem::Internal.with_detail("unexpected response from the owner")
            }
        }
    }
}

impl From<WireError> for ApiError {
    fn from(error: WireError) -> Self {
        let api_error = Self {
            is_lasting: error.is_lasting_outage(),
            ..Problem::from(&error).with_detail(error.to_string())
        };
        match error.retry_after_ms() {
            Some(ms) => api_error.with_retry_after(ms),
            None => api_error,
        }
    }
}

impl From<Panicked> for ApiError {
    fn from(panicked: Panicked) -> Self {
        WireError::from(panicked).into()
    }
}

impl From<AtomicError<WireError>> for ApiError {
    fn from(failure: AtomicError<WireError>) -> Self {
        Self::from(failure.error)
            .in_check(failure.index)
            .after_other_checks(failure.unrefunded > 0)
    }
}

impl From<ChargeError<WireError>> for ApiError {
    fn from(failure: ChargeError<WireError>) -> Self {
        Self::from(failure.error)
            .in_check(failure.index)
            .after_other_checks(failure.others_may_have_counted)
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

const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// Counts responses and errors for `/metrics`.
#[derive(Debug)]
pub(super) struct HttpCounters {
    responses: [AtomicU64; STATUS_CLASSES.len()],
    errors: [AtomicU64; Problem::ALL.len()],
    failed_handshakes: AtomicU64,
}

// Arrays implement `Default` only up to 32 elements.
impl Default for HttpCounters {
    fn default() -> Self {
        Self {
            responses: Default::default(),
            errors: [const { AtomicU64::new(0) }; Problem::ALL.len()],
            failed_handshakes: AtomicU64::new(0),
        }
    }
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

    /// Counts a request that hyper or `h2` could not parse and has rejected by itself.
    pub(super) fn record_parse_error(&self) {
        self.record_response(&Problem::BadRequest.with_detail("").into_response());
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

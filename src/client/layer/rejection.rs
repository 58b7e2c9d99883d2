//! The responses with which the layer rejects a request.

use std::fmt;
use std::time::Duration;

use http::header::{CONTENT_TYPE, HeaderValue};
use http::request::Parts;
use http::{Response, StatusCode};
use ratelimit_core::api::Error;
use ratelimit_core::decision::Decision;
use ratelimit_core::policy::DenialCause;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::ceil_seconds;

use super::headers::{MIN_RETRY_AFTER, ceil_millis};

/// A request that the layer does not pass on, as
/// [`on_rejection`](crate::RateLimitLayer::on_rejection) gets it.
///
/// It displays as the message for the caller, which never has the key. For a denial, that is `Rate
/// limit exceeded: 100/min. Retry in 30 seconds.`, `Access is blocked. Retry in 5 minutes.` or
/// `Access is paused. Retry in 1 second.`
#[derive(Clone, Copy)]
pub struct Rejection<'a> {
    /// The request that is rejected.
    pub request: &'a Parts,
    /// Why it is rejected.
    pub cause: RejectionCause<'a>,
    pub(super) protocol: Protocol,
}

/// The reason for a [`Rejection`]. Its `Debug` output omits the key.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub enum RejectionCause<'a> {
    /// The key is over its limit, blocked or paused. The default response is 429.
    #[non_exhaustive]
    Denied {
        /// The policy that has denied the request. Of several, it is the one with the longest wait.
        policy: &'a str,
        /// The request's key under that policy.
        key: &'a str,
        /// The decision of that policy.
        decision: &'a Decision,
    },
    /// The request has no key, or an empty one. The default response is 400.
    #[non_exhaustive]
    MissingKey {
        /// The first policy whose key is missing.
        policy: &'a str,
    },
    /// The key is longer than 256 bytes, or the cost exceeds a limit. The default response is 400.
    #[non_exhaustive]
    InvalidInput {
        /// The error of the check.
        error: &'a Error,
    },
    /// There is an outage, or the nodes have no room for the key. The default response is 503.
    #[non_exhaustive]
    Unavailable {
        /// When the caller should retry. It is at least a second.
        retry_after: Duration,
    },
    /// The policy is unknown, or a certificate is rejected. The default response is 500.
    #[non_exhaustive]
    Misconfigured {
        /// The error of the check.
        error: &'a Error,
    },
}

/// The form of the default responses. It is never inferred from the request. Otherwise a caller could
/// claim to use gRPC and get status 200, which a proxy takes for permission.
#[derive(Debug, Clone, Copy)]
pub(super) enum Protocol {
    Http,
    Grpc,
}

impl<'a> RejectionCause<'a> {
    pub(super) fn of_error(error: &'a Error) -> Self {
        if error.is_invalid_input() {
            return Self::InvalidInput { error };
        }
        if !error.is_temporary() {
            return Self::Misconfigured { error };
        }
        let hint_ms = error.refusal().and_then(WireError::retry_after_ms);
        let retry_after = Duration::from_millis(hint_ms.unwrap_or(0)).max(MIN_RETRY_AFTER);
        Self::Unavailable { retry_after }
    }

    /// The status in HTTP, and in gRPC.
    const fn statuses(self) -> (StatusCode, u16) {
        const INVALID_ARGUMENT: u16 = 3;
        const RESOURCE_EXHAUSTED: u16 = 8;
        const INTERNAL: u16 = 13;
        const UNAVAILABLE: u16 = 14;

        match self {
            Self::Denied { .. } => (StatusCode::TOO_MANY_REQUESTS, RESOURCE_EXHAUSTED),
            Self::MissingKey { .. } | Self::InvalidInput { .. } => {
                (StatusCode::BAD_REQUEST, INVALID_ARGUMENT)
            }
            Self::Unavailable { .. } => (StatusCode::SERVICE_UNAVAILABLE, UNAVAILABLE),
            Self::Misconfigured { .. } => (StatusCode::INTERNAL_SERVER_ERROR, INTERNAL),
        }
    }
}

impl Rejection<'_> {
    /// Returns the HTTP status that suits the cause: 429, 400, 503 or 500.
    pub const fn status(&self) -> StatusCode {
        self.cause.statuses().0
    }

    /// Builds the default response, which has that status, and the message as plain text. A layer
    /// for [gRPC](crate::RateLimitLayer::grpc) builds a gRPC status with the message instead.
    pub fn response(&self) -> Response<String> {
        let (http_status, grpc_status) = self.cause.statuses();
        let message = self.to_string();
        let mut response = Response::new(String::new());
        let content_type = match self.protocol {
            Protocol::Http => {
                *response.status_mut() = http_status;
                *response.body_mut() = message;
                "text/plain; charset=utf-8"
            }
            Protocol::Grpc => {
                let headers = response.headers_mut();
                headers.insert("grpc-status", grpc_status.into());
                // The message is printable ASCII without `%`, so it needs no percent-encoding.
                if let Ok(message) = HeaderValue::try_from(message) {
                    headers.insert("grpc-message", message);
                }
                "application/grpc"
            }
        };
        let content_type = HeaderValue::from_static(content_type);
        response.headers_mut().insert(CONTENT_TYPE, content_type);
        response
    }
}

/// Omits the request, whose headers may have credentials.
impl fmt::Debug for Rejection<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rejection")
            .field("cause", &self.cause)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for RejectionCause<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Denied {
                policy, decision, ..
            } => write!(f, "Denied({policy:?}, {decision:?})"),
            Self::MissingKey { policy } => write!(f, "MissingKey({policy:?})"),
            Self::InvalidInput { error } => write!(f, "InvalidInput({error:?})"),
            Self::Unavailable { retry_after } => write!(f, "Unavailable({retry_after:?})"),
            Self::Misconfigured { error } => write!(f, "Misconfigured({error:?})"),
        }
    }
}

impl fmt::Display for Rejection<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cause {
            RejectionCause::Denied { decision, .. } => describe_denial(decision, f),
            RejectionCause::MissingKey { .. } | RejectionCause::InvalidInput { .. } => f.write_str(
                "The rate limit key or cost is missing or invalid. Send the API key or other \
                 identifier that this service expects, or a smaller request.",
            ),
            RejectionCause::Unavailable { retry_after } => {
                let wait = describe_wait(retry_after);
                write!(f, "The rate limit cannot be checked now. Retry in {wait}.")
            }
            RejectionCause::Misconfigured { .. } => {
                f.write_str("The rate limit cannot be checked. The service's log has the cause.")
            }
        }
    }
}

fn describe_denial(decision: &Decision, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let message = decision.cause.map(DenialCause::message_for_caller);
    let mut message = message.unwrap_or_else(|| "rate limit exceeded".to_owned());
    message[..1].make_ascii_uppercase();
    if decision.permanent_block {
        return write!(f, "{message}.");
    }
    let wait = describe_wait(decision.retry_after.max(MIN_RETRY_AFTER));
    write!(f, "{message}. Retry in {wait}.")
}

/// Rounds up to the largest unit of which `wait` has at least two: 90 s stay 90 seconds, and 130 s
/// become 3 minutes.
///
/// A sliding window can hold a permit for 1/120 longer than its length, and `1000/day` should not
/// say "25 hours". So a wait that is up to 1 % above the nearest whole number is "about 24 hours".
fn describe_wait(wait: Duration) -> String {
    const UNITS: [(u64, &str); 3] = [(86_400, "day"), (3600, "hour"), (60, "minute")];
    let seconds = ceil_seconds(ceil_millis(wait));
    let largest = UNITS.into_iter().find(|(length, _)| seconds >= 2 * length);
    let (length, unit) = largest.unwrap_or((1, "second"));

    let excess = seconds % length;
    if excess > 0 && excess <= (seconds / 100).min(length / 2) {
        return format!("about {} {unit}s", seconds / length);
    }
    match seconds.div_ceil(length) {
        1 => format!("1 {unit}"),
        count => format!("{count} {unit}s"),
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn the_message_gives_the_cause_and_the_wait_rounded_up() {
        let limit = DenialCause::Limit("100/min".parse().unwrap());
        let (request, ()) = Request::new(()).into_parts();
        for (cause, wait_ms, expected) in [
            (
                limit,
                29_001,
                "Rate limit exceeded: 100/min. Retry in 30 seconds.",
            ),
            (
                DenialCause::Pause,
                0,
                "Access is paused. Retry in 1 second.",
            ),
            (
                DenialCause::Pause,
                119_000,
                "Access is paused. Retry in 119 seconds.",
            ),
            (
                DenialCause::BlockFor,
                120_000,
                "Access is blocked. Retry in 2 minutes.",
            ),
            (
                DenialCause::AdminBlock,
                7_300_000,
                "Access is blocked. Retry in 3 hours.",
            ),
            (
                DenialCause::PolicyBlock,
                172_800_000,
                "Access is blocked. Retry in 2 days.",
            ),
        ] {
            let mut decision = Decision::deny(100, Duration::from_millis(wait_ms));
            decision.cause = Some(cause);
            let rejection = Rejection {
                request: &request,
                cause: RejectionCause::Denied {
                    policy: "api",
                    key: "secret",
                    decision: &decision,
                },
                protocol: Protocol::Http,
            };
            assert_eq!(rejection.response().body(), expected);
            assert!(!format!("{rejection:?}").contains("secret"));
        }
    }

    #[test]
    fn the_rounding_of_a_window_does_not_add_a_whole_unit() {
        for (seconds, expected) in [
            (3630, "about 60 minutes"),
            (7199, "120 minutes"),
            (87_120, "about 24 hours"),
            (87_300, "25 hours"),
        ] {
            assert_eq!(describe_wait(Duration::from_secs(seconds)), expected);
        }
    }
}

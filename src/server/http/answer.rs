//! Decisions as responses: status, body, and the headers that tell of limits.
//!
//! Whole seconds are rounded up: who waits as long as a header says has waited long enough.

use std::fmt::{self, Write as _};

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use serde::Serialize;

use super::problem::{ApiError, Problem, json};
use crate::policy::{Limit, Limits};
use crate::protocol::client::{WireDecision, WireSource};
use crate::protocol::http::{BatchItemResult, BatchResults, DecisionBody, ErrorBody};
use crate::server::service::CheckResult;
use crate::types::HeaderStyle;

const RATELIMIT_POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");
const RATELIMIT: HeaderName = HeaderName::from_static("ratelimit");
const X_LIMIT: HeaderName = HeaderName::from_static("x-ratelimit-limit");
const X_REMAINING: HeaderName = HeaderName::from_static("x-ratelimit-remaining");
const X_RESET: HeaderName = HeaderName::from_static("x-ratelimit-reset");

/// The largest integer of a structured field (RFC 9651).
const INTEGER_MAX: u64 = 999_999_999_999_999;

/// An answer is of its moment: nobody may keep it for somebody else.
const NO_STORE: &str = "no-store";

/// Room for the value of a header; most are shorter.
const VALUE_BYTES: usize = 64;

/// How decisions are told.
#[derive(Debug, Clone, Copy)]
pub(super) struct ResponseRenderer {
    pub(super) headers: HeaderStyle,
    /// The status of a denial.
    pub(super) deny_status: StatusCode,
}

/// A decision and what it is about.
#[derive(Debug, Clone, Copy)]
pub(super) struct DecisionView<'a> {
    pub(super) policy: &'a str,
    pub(super) decision: &'a WireDecision,
    /// The limits that hold for the key, if they are known.
    pub(super) limits: Option<&'a Limits>,
}

impl ResponseRenderer {
    /// The response to one check.
    pub(super) fn check(self, told: DecisionView<'_>) -> Response<Vec<u8>> {
        if told.decision.allowed {
            return self.peek(told);
        }
        let mut response = self.denial(told);
        self.put_limits(response.headers_mut(), told);
        response
    }

    /// The response to a look at a key: whether the next check would pass is no denial.
    pub(super) fn peek(self, told: DecisionView<'_>) -> Response<Vec<u8>> {
        let mut response = fine(&told.body());
        self.put_limits(response.headers_mut(), told);
        response
    }

    /// The response to several checks: 200 if all passed; else the first error's status, or that of
    /// a denial.
    pub(super) fn checks(self, answers: &[(&str, CheckResult)]) -> Response {
        let failed = answers
            .iter()
            .find_map(|(_, decided)| decided.as_ref().err());
        let denied: Vec<_> = answers
            .iter()
            .filter_map(|(policy, decided)| Some((*policy, decided.as_ref().ok()?)))
            .filter(|(_, decision)| !decision.allowed)
            .collect();
        let body = BatchResults {
            answers: answers.iter().map(answer_body).collect(),
        };
        let mut violated: Vec<_> = denied.iter().map(|(policy, _)| *policy).collect();
        violated.sort_unstable();
        violated.dedup();
        let waits = denied.iter().map(|(_, decision)| decision.retry_after_ms);
        let wait_ms = waits.max();
        let failure = if let Some(error) = failed {
            let mut failure = ApiError::from(error);
            failure.retry_ms = failure.retry_ms.max(wait_ms);
            failure.with(CACHE_CONTROL, NO_STORE)
        } else if let Some(wait_ms) = wait_ms {
            let detail = format!(
                "{} of {} checks were denied; come back in {} s",
                denied.len(),
                answers.len(),
                seconds_up(wait_ms),
            );
            self.denied(detail, wait_ms)
        } else {
            return fine(&body).map(Body::from);
        };
        let response = failure.told_with(&violated, None, Some(body));
        response.map(Body::from)
    }

    fn denial(self, told: DecisionView<'_>) -> Response<Vec<u8>> {
        let wait_ms = told.decision.retry_after_ms;
        let detail = if told.decision.source == WireSource::Degraded {
            format!(
                "the counts of this key cannot be used now, and policy `{}` denies then; come back in {} s",
                told.policy,
                seconds_up(wait_ms),
            )
        } else {
            format!(
                "policy `{}` allows {}; come back in {} s",
                told.policy,
                told.limits
                    .map_or_else(|| told.decision.limit.to_string(), ToString::to_string),
                seconds_up(wait_ms),
            )
        };
        let name = told.name().to_string();
        let failure = self.denied(detail, wait_ms);
        failure.told_with(&[name.as_str()], Some(told.body()), None)
    }

    /// What is wrong where checks are denied.
    fn denied(self, detail: String, wait_ms: u64) -> ApiError {
        let mut failure = Problem::Denied.because(detail).told_as(self.deny_status);
        failure.retry_ms = Some(wait_ms);
        failure.with(CACHE_CONTROL, NO_STORE)
    }

    fn put_limits(self, headers: &mut HeaderMap, told: DecisionView<'_>) {
        // Without the counts nothing is known of what is left.
        let known = told.decision.source != WireSource::Degraded;
        if self.headers.has_ietf() {
            if let Some(limits) = told.limits {
                put(headers, RATELIMIT_POLICY, |text| {
                    write_policy(text, told.policy, limits)
                });
            }
            if known {
                put(headers, RATELIMIT, |text| told.write_left(text));
            }
        }
        if self.headers.has_x_ratelimit() {
            headers.insert(X_LIMIT, HeaderValue::from(told.decision.limit));
            if known {
                let reset = seconds_up(told.decision.reset_after_ms);
                headers.insert(X_REMAINING, HeaderValue::from(told.decision.remaining));
                headers.insert(X_RESET, HeaderValue::from(reset));
            }
        }
    }
}

impl<'a> DecisionView<'a> {
    fn body(self) -> DecisionBody<'a> {
        DecisionBody::new(self.policy, self.decision)
    }

    /// The name of the limit that decided.
    fn name(self) -> Name<'a> {
        let limit = self.limits.and_then(|limits| {
            let same = limits.as_slice().iter();
            let same = same.filter(|limit| limit.permits() == self.decision.limit);
            // Of two with as many permits, the longer window holds them longer.
            same.max_by_key(|limit| limit.window_ms())
        });
        Name {
            policy: self.policy,
            limit: limit.zip(self.limits),
        }
    }

    /// What is left of the limit that decided, as `"name";r=50;t=30`.
    fn write_left(self, text: &mut String) -> fmt::Result {
        let name = self.name();
        let left = self.decision.remaining.min(INTEGER_MAX);
        // By draft 10 `Retry-After` should not be earlier than `t`.
        let time_ms = if self.decision.allowed {
            self.decision.reset_after_ms
        } else {
            self.decision.retry_after_ms
        };
        write!(text, "\"{name}\";r={left};t={}", seconds_up(time_ms))
    }
}

/// The limits of a policy, as `"name";q=100;w=60`, one item each. A window that is no whole number of
/// seconds is left out.
fn write_policy(text: &mut String, policy: &str, limits: &Limits) -> fmt::Result {
    for limit in limits.as_slice() {
        if !text.is_empty() {
            text.push_str(", ");
        }
        let name = Name {
            policy,
            limit: Some((limit, limits)),
        };
        write!(text, "\"{name}\";q={}", limit.permits().min(INTEGER_MAX))?;
        if limit.window_ms().is_multiple_of(1000) {
            write!(text, ";w={}", limit.window_ms() / 1000)?;
        }
    }
    Ok(())
}

/// The policy's name; with the limit where it has several. Both are plain ASCII without quotes.
struct Name<'a> {
    policy: &'a str,
    /// The limit, and all that the policy has.
    limit: Option<(&'a Limit, &'a Limits)>,
}

impl fmt::Display for Name<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.policy)?;
        match self.limit {
            Some((limit, limits)) if limits.as_slice().len() > 1 => write!(f, ":{limit}"),
            Some(_) | None => Ok(()),
        }
    }
}

fn answer_body<'a>((policy, decided): &'a (&str, CheckResult)) -> BatchItemResult<'a> {
    match decided {
        Ok(decision) => BatchItemResult::Decided(DecisionBody::new(policy, decision)),
        Err(error) => {
            let about = Problem::from(error).info();
            BatchItemResult::Failed {
                policy,
                error: ErrorBody {
                    code: about.code,
                    status: about.status.as_u16(),
                    detail: error.to_string(),
                },
            }
        }
    }
}

/// The response to who is not refused.
fn fine(body: &impl Serialize) -> Response<Vec<u8>> {
    let mut response = Response::new(json(body));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static(NO_STORE));
    response
}

fn put(headers: &mut HeaderMap, name: HeaderName, write: impl Fn(&mut String) -> fmt::Result) {
    let mut text = String::with_capacity(VALUE_BYTES);
    // Names of policies are plain ASCII, so this cannot fail; without the header nothing is wrong.
    if write(&mut text).is_ok()
        && let Ok(value) = HeaderValue::from_maybe_shared(Bytes::from(text))
    {
        headers.insert(name, value);
    }
}

/// Whole seconds, rounded up.
pub(super) const fn seconds_up(ms: u64) -> u64 {
    ms.div_ceil(1000)
}

//! Renders decisions as HTTP responses. A denial is a problem that also has the decision's members.

use std::fmt::{self, Write as _};

use bytes::Bytes;
use http::StatusCode;
use http::header::{HeaderName, HeaderValue};
use ratelimit_core::api::WireAtomicDecision;
use ratelimit_core::policy::{Limit, LimitKind, Limits};
use ratelimit_core::protocol::client::{CheckRequest, WireDecision, WireSource};
use ratelimit_core::types::{HeaderStyle, Quota, QuotaUsage, ceil_seconds, render_quotas};
use serde::Serialize;
use smallvec::SmallVec;

use super::problem::{
    ApiError, BODY_CAPACITY, BufferedResponse, Problem, json_response, uncached_response,
};
use crate::http::bodies::{
    DecisionBody, DecisionsBody, DenialBody, NamedLimit, ReservationBody, WriteJson,
};

/// Builds an `application/json` response.
pub(super) fn json(status: StatusCode, body: &impl Serialize) -> BufferedResponse {
    json_response(status, "application/json", body)
}

/// Builds the 200 response to checks.
pub(super) fn decision_response(body: &impl WriteJson) -> BufferedResponse {
    let mut bytes = Vec::with_capacity(BODY_CAPACITY);
    body.write_json(&mut bytes);
    uncached_response(StatusCode::OK, "application/json", bytes)
}

/// Renders decisions according to the `[http]` settings.
#[derive(Debug, Clone, Copy)]
pub(super) struct ResponseRenderer {
    header_style: HeaderStyle,
    /// Only for single checks, which are what proxies send. Clients of the other endpoints can rely
    /// on 429.
    deny_status: StatusCode,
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

    pub(super) fn check(self, view: DecisionView<'_>) -> BufferedResponse {
        let views = std::iter::once(view);
        let response = if view.decision.allowed {
            decision_response(&view.body())
        } else {
            let (error, body) = denial(views.clone(), view.decision.retry_after_ms, view.body());
            error.with_status(self.deny_status).into_http_with(body)
        };
        self.add_headers(views, response)
    }

    /// Renders an atomic decision, with the token of its `reservation` if one was made.
    pub(super) fn atomic(
        self,
        view: AtomicView<'_>,
        outcome: &WireAtomicDecision,
        reservation: Option<&str>,
    ) -> BufferedResponse {
        let body = view.body(outcome);
        let response = if !outcome.allowed {
            let (error, body) = denial(view.decisions(outcome), outcome.retry_after_ms, body);
            error
                .with_unrefunded(outcome.unrefunded)
                .into_http_with(body)
        } else if let Some(reservation) = reservation {
            let body = ReservationBody {
                reservation,
                decided: body,
            };
            json(StatusCode::CREATED, &body)
        } else {
            decision_response(&body)
        };
        self.add_headers(view.decisions(outcome), response)
    }

    fn add_headers<'a>(
        self,
        views: impl Iterator<Item = DecisionView<'a>>,
        mut response: BufferedResponse,
    ) -> BufferedResponse {
        let mut quotas = SmallVec::<[_; 4]>::new();
        for view in views {
            quotas.extend(view.quotas());
        }
        let headers = response.headers_mut();
        render_quotas(&quotas, self.header_style, |name, value| {
            if let Ok(value) = HeaderValue::from_maybe_shared(Bytes::from(value)) {
                headers.insert(HeaderName::from_static(name), value);
            }
        });
        response
    }
}

/// Builds the problem of a denial, and the members that extend it.
fn denial<'a, T>(
    views: impl Iterator<Item = DecisionView<'a>>,
    retry_after_ms: u64,
    decided: T,
) -> (ApiError, DenialBody<T>) {
    let mut detail = String::new();
    let mut violated_policies = Vec::new();
    for view in views.filter(|view| !view.decision.allowed) {
        let policy = view.policy;
        let limit = view.deciding_limit();
        let name = view.quota_name(limit).to_string();
        if violated_policies.contains(&name) {
            continue;
        }
        violated_policies.push(name);
        match (limit, view.decision.limit) {
            (Some(limit), _) => write!(detail, "policy `{policy}` allows {limit}; "),
            (None, 0) => write!(detail, "policy `{policy}` blocks this key; "),
            (None, permits) => write!(detail, "policy `{policy}` limits this key to {permits}; "),
        }
        .expect("writing to a string cannot fail");
    }

    write!(detail, "retry in {} s", ceil_seconds(retry_after_ms))
        .expect("writing to a string cannot fail");
    let error = Problem::Denied
        .with_detail(detail)
        .with_retry_after(retry_after_ms);
    let body = DenialBody {
        violated_policies,
        decided,
    };
    (error, body)
}

/// The checks of one request, as far as rendering their decisions needs them.
#[derive(Debug, Clone, Copy)]
pub(super) struct AtomicView<'a> {
    checks: &'a [CheckRequest<'a>],
    limits: &'a [Limits],
}

impl<'a> AtomicView<'a> {
    /// `limits` are those of each check's key, unless it has a stored override.
    pub(super) const fn new(checks: &'a [CheckRequest<'a>], limits: &'a [Limits]) -> Self {
        Self { checks, limits }
    }

    pub(super) fn body(self, outcome: &WireAtomicDecision) -> DecisionsBody<'a> {
        DecisionsBody {
            allowed: outcome.allowed,
            retry_after_ms: outcome.retry_after_ms,
            decisions: self.decisions(outcome).map(DecisionView::body).collect(),
        }
    }

    fn decisions(self, outcome: &WireAtomicDecision) -> impl Iterator<Item = DecisionView<'a>> {
        let checks = self.checks.iter().zip(self.limits);
        checks
            .zip(&outcome.decisions)
            .map(|((check, limits), &decision)| DecisionView {
                policy: check.target.policy.name(),
                decision,
                limits: limits.as_slice(),
            })
    }
}

/// A decision with the context needed to render it.
#[derive(Debug, Clone, Copy)]
pub(super) struct DecisionView<'a> {
    pub(super) policy: &'a str,
    pub(super) decision: WireDecision,
    /// The limits of the key, unless it has a stored override, which only its owner knows.
    pub(super) limits: &'a [Limit],
}

impl<'a> DecisionView<'a> {
    fn body(self) -> DecisionBody<'a> {
        let named = |&limit: &Limit| NamedLimit {
            name: self.quota_name(Some(limit)).to_string(),
            limit: limit.permits(),
            window_ms: limit.window_ms(),
        };
        let limits = match self.listed_limits() {
            [] | [_] => Vec::new(),
            limits => limits.iter().map(named).collect(),
        };
        DecisionBody::new(self.policy, &self.decision, limits)
    }

    /// `None` if no limit decided, as for a key that is unlimited or blocked, or if it is not among
    /// [`Self::limits`]. That happens if the key has a stored override, the policy has just
    /// changed, or the owner has rounded an inline window.
    fn deciding_limit(self) -> Option<Limit> {
        self.limits.iter().copied().find(|limit| {
            limit.permits() == self.decision.limit && limit.window_ms() == self.decision.window_ms
        })
    }

    /// [`Self::limits`], unless the decision shows that they do not apply.
    fn listed_limits(self) -> &'a [Limit] {
        match self.deciding_limit() {
            Some(_) => self.limits,
            None => &[],
        }
    }

    fn quota_name(self, limit: Option<Limit>) -> QuotaName<'a> {
        QuotaName {
            policy: self.policy,
            limit: limit.filter(|_| self.limits.len() > 1),
        }
    }

    /// Returns the items of the rate limit headers. Only the deciding limit has a known usage.
    fn quotas(self) -> impl Iterator<Item = Quota<QuotaName<'a>>> {
        let decision = self.decision;
        let deciding = self.deciding_limit();
        let usage = (decision.source != WireSource::Degraded).then_some(QuotaUsage {
            remaining: decision.remaining,
            reset_after_ms: decision.reset_after_ms,
            replenish_after_ms: decision.replenish_after_ms,
            retry_after_ms: (!decision.allowed).then_some(decision.retry_after_ms),
        });

        let listed = self.listed_limits().iter().map(move |&limit| Quota {
            name: self.quota_name(Some(limit)),
            permits: limit.permits(),
            window_ms: limit.window_ms(),
            is_concurrency: limit.kind() == LimitKind::Concurrency,
            usage: usage.filter(|_| Some(limit) == deciding),
        });

        // If the deciding limit is not among the known ones, describe it from the decision alone.
        let is_counted = !matches!(
            decision.source,
            WireSource::Degraded | WireSource::Unlimited | WireSource::Blocked
        );

        let unlisted = (is_counted && deciding.is_none()).then(|| Quota {
            name: self.quota_name(None),
            permits: decision.limit,
            window_ms: decision.window_ms,
            is_concurrency: decision.window_ms == 0,
            usage,
        });
        listed.chain(unlisted)
    }
}

/// Displays as `api`, or as `api:100/min` for a key with several limits.
#[derive(Clone, Copy, PartialEq)]
struct QuotaName<'a> {
    policy: &'a str,
    limit: Option<Limit>,
}

impl fmt::Display for QuotaName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.policy)?;
        self.limit.map_or(Ok(()), |limit| write!(f, ":{limit}"))
    }
}

//! Renders decisions as HTTP responses. A denial is a problem that also has the decision's members.

use std::fmt;
use std::time::Duration;

use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use http::header::{HeaderName, HeaderValue};
use ratelimit_core::api::WireAtomicDecision;
use ratelimit_core::policy::{DenialCause, Limit, LimitKind, Limits};
use ratelimit_core::protocol::client::{CheckRequest, WireDecision, WireSource};
use ratelimit_core::types::{
    HeaderStyle, HumanDuration, Quota, QuotaUsage, ceil_seconds, render_quotas,
};
use ratelimit_presentation::json::{DecisionBody, DecisionsBody, NamedLimit};
use serde::Serialize;
use smallvec::SmallVec;

use super::problem::{ApiError, Problem, json_response};
use crate::http::bodies::{DenialBody, OpenReservation};

/// Builds an `application/json` response.
pub(super) fn json(status: StatusCode, body: &impl Serialize) -> Response {
    json_response(status, "application/json", body)
}

/// Renders decisions according to the `[http]` settings.
#[derive(Debug, Clone, Copy)]
pub(super) struct ResponseRenderer {
    header_style: HeaderStyle,
}

impl ResponseRenderer {
    pub(super) const fn new(header_style: HeaderStyle) -> Self {
        Self { header_style }
    }

    pub(super) fn check(self, view: DecisionView<'_, '_>) -> Response {
        let views = std::iter::once(view);
        let response = if view.decision.allowed {
            json(StatusCode::OK, &view.body())
        } else {
            let (error, body) = denial(views.clone(), view.decision.retry_after_ms, view.body());
            error.into_response_with(body)
        };
        self.add_headers(views, response)
    }

    /// A peek has succeeded even if a check would be denied.
    pub(super) fn peek(self, view: DecisionView<'_, '_>) -> Response {
        let response = json(StatusCode::OK, &view.body());
        self.add_headers(std::iter::once(view), response)
    }

    /// Renders an atomic decision, with the token of its `reservation` if one was made.
    pub(super) fn atomic(
        self,
        checks: &[CheckRequest<'_>],
        outcome: &WireAtomicDecision,
        reservation: Option<OpenReservation>,
        status_if_allowed: StatusCode,
    ) -> Response {
        let body = decisions_body(checks, outcome, reservation);
        let response = if outcome.allowed {
            json(status_if_allowed, &body)
        } else {
            let (error, body) = denial(views(checks, outcome), outcome.retry_after_ms, body);
            error
                .with_unrefunded(outcome.unrefunded)
                .into_response_with(body)
        };
        self.add_headers(views(checks, outcome), response)
    }

    fn add_headers<'a>(
        self,
        views: impl Iterator<Item = DecisionView<'a, 'a>>,
        mut response: Response,
    ) -> Response {
        let mut quotas = SmallVec::<_, 4>::new();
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
    views: impl Iterator<Item = DecisionView<'a, 'a>>,
    retry_after_ms: u64,
    decided: T,
) -> (ApiError, DenialBody<T>) {
    let mut clauses = Vec::new();
    let mut is_permanent = false;
    let mut violated_policies = Vec::new();
    for view in views.filter(|view| !view.decision.allowed) {
        let name = view.quota_name(view.deciding_limit()).to_string();
        if !violated_policies.contains(&name) {
            violated_policies.push(name);
        }
        let reason = view.denial_reason();
        if !clauses.contains(&reason) {
            clauses.push(reason);
        }
        is_permanent |= view.decision.permanent_block;
    }

    if !is_permanent {
        let retry_after = Duration::from_secs(ceil_seconds(retry_after_ms));
        clauses.push(format!("retry in {}", HumanDuration(retry_after)));
    }
    let error = Problem::Denied
        .with_detail(clauses.join("; "))
        .with_retry_after(retry_after_ms);
    let body = DenialBody {
        violated_policies,
        decided,
    };
    (error, body)
}

/// Builds the body for the `outcome` of an atomic check.
pub(super) fn decisions_body<'a>(
    checks: &[CheckRequest<'a>],
    outcome: &WireAtomicDecision,
    reservation: Option<OpenReservation>,
) -> DecisionsBody<'a> {
    DecisionsBody {
        allowed: outcome.allowed,
        retry_after_ms: outcome.retry_after_ms,
        decisions: views(checks, outcome).map(DecisionView::body).collect(),
        ttl_ms: reservation.as_ref().map(|open| open.ttl_ms),
        reservation: reservation.map(|open| open.token),
    }
}

fn views<'policy, 'decision>(
    checks: &[CheckRequest<'policy>],
    outcome: &'decision WireAtomicDecision,
) -> impl Iterator<Item = DecisionView<'policy, 'decision>> {
    let policies = checks.iter().map(|check| check.target.policy.name());
    policies
        .zip(&outcome.decisions)
        .map(|(policy, decision)| DecisionView { policy, decision })
}

/// A decision and the name of its policy.
///
/// The limits come from the decision alone. This node's policy file does not show the key's
/// override or tier, and may be older or newer than the owner's.
#[derive(Debug, Clone, Copy)]
pub(super) struct DecisionView<'policy, 'decision> {
    pub(super) policy: &'policy str,
    pub(super) decision: &'decision WireDecision,
}

impl<'policy, 'decision> DecisionView<'policy, 'decision> {
    fn body(self) -> DecisionBody<'policy> {
        let named = |&limit: &Limit| NamedLimit {
            name: self.quota_name(Some(limit)).to_string(),
            limit: limit.permits(),
            window_ms: limit.window_ms(),
        };
        let limits = match self.listed_limits() {
            [] | [_] => Vec::new(),
            limits => limits.iter().map(named).collect(),
        };
        DecisionBody::new(self.policy, self.decision, limits)
    }

    /// One clause of a denial's `detail`. It shows neither the key nor a note.
    fn denial_reason(self) -> String {
        let policy = self.policy;
        match self.decision.cause() {
            Some(DenialCause::Limit(limit)) => format!("policy `{policy}` allows {limit}"),
            Some(DenialCause::Reserved(limit)) => {
                format!("policy `{policy}` allows {limit}, and open reservations leave too little")
            }
            Some(DenialCause::Tolerance(limit)) => {
                format!("policy `{policy}` allows {limit}, and only its tolerance is left")
            }
            Some(DenialCause::Pause) => format!("this key is paused under policy `{policy}`"),
            Some(_) => format!("this key is blocked under policy `{policy}`"),
            None => format!("policy `{policy}` denies this request"),
        }
    }

    /// The key's limits, if the owner has listed them.
    fn listed_limits(self) -> &'decision [Limit] {
        self.decision
            .limits
            .as_deref()
            .map_or(&[], Limits::as_slice)
    }

    /// The listed limit that has decided, if any.
    fn deciding_limit(self) -> Option<Limit> {
        self.listed_limits().iter().copied().find(|limit| {
            limit.permits() == self.decision.limit && limit.window_ms() == self.decision.window_ms
        })
    }

    fn quota_name(self, limit: Option<Limit>) -> QuotaName<'policy> {
        QuotaName {
            policy: self.policy,
            limit: limit.filter(|_| self.listed_limits().len() > 1),
        }
    }

    /// Returns the items of the rate limit headers. Only the deciding limit has a known usage.
    fn quotas(self) -> impl Iterator<Item = Quota<QuotaName<'policy>>> {
        let decision = self.decision;
        let deciding = self.deciding_limit();
        let usage = QuotaUsage {
            remaining: decision.remaining,
            reset_after_ms: decision.reset_after_ms,
            replenish_after_ms: decision.replenish_after_ms,
            retry_after_ms: (!decision.allowed).then_some(decision.retry_after_ms),
            is_blocked: decision.is_blocked(),
        };

        let listed = self.listed_limits().iter().map(move |&limit| Quota {
            name: self.quota_name(Some(limit)),
            permits: limit.permits(),
            window_ms: limit.window_ms(),
            is_concurrency: limit.kind() == LimitKind::Concurrency,
            usage: (Some(limit) == deciding).then_some(usage),
        });

        // If the deciding limit is not listed, describe it by the decision's numbers.
        let has_quota = match decision.source {
            WireSource::Degraded | WireSource::Unlimited => false,
            WireSource::Blocked => !decision.allowed,
            WireSource::Owner | WireSource::Forwarded | WireSource::Cached => true,
        };
        let unlisted = (has_quota && deciding.is_none()).then(|| Quota {
            name: self.quota_name(None),
            permits: decision.limit,
            window_ms: decision.window_ms,
            is_concurrency: decision.window_ms == 0 && decision.limit > 0,
            usage: Some(usage),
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

//! Checks: one by its path, several by their body. Each is decided by itself.

use std::borrow::Cow;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use http::Method;

use super::answer::DecisionView;
use super::body::{self, Whole};
use super::edge::{Edge, RemoteAddress};
use super::problem::{ApiError, Problem};
use super::query::{Parameter, Parameters, Space, decode};
use super::routes::At;
use crate::policy::Limits;
use crate::protocol::client::{CheckRequest, MAX_BATCH_SIZE};
use crate::protocol::error::WireError;
use crate::protocol::http::{BatchBody, BatchItem, SingleCheckBody};
use crate::server::Backend;
use crate::server::service::{CheckMode, CheckResult};

/// Permits that a check asks for if it does not say.
pub(super) const COST: u64 = 1;

/// `GET`, `HEAD` and `POST /v1/check/{policy}`.
pub(super) async fn one<S: Backend>(
    State(edge): At<S>,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let rules = &edge.rules;
    let known = [Parameter::Key, Parameter::Cost, Parameter::TimeoutMs];
    let parameters = Parameters::read(parts.uri.query(), &known)?;
    let left = rules.left(&parameters)?;
    let path = parts.uri.path();
    let policy = path.strip_prefix("/v1/check/").unwrap_or_default();
    let policy = decode(policy, Space::Percent20)?;
    let whole = match parts.method {
        Method::POST => {
            let remote = RemoteAddress::of(&parts)?;
            rules.bodies.read(body, remote, &rules.bounds).await?
        }
        // A proxy may pass on what is said of a body that it keeps for itself.
        _ => Whole::default(),
    };
    let sent = if whole.bytes().is_empty() {
        SingleCheckBody::default()
    } else {
        body::expect_json(&parts.headers)?;
        body::parse(whole.bytes())?
    };
    let key = once("key", parameters.key, sent.key)?;
    let cost = once("cost", parameters.cost, sent.cost)?;
    let key = rules.key(key, &parts)?;
    let response = edge.check((&policy, &key), cost, left).await?;
    Ok(response.map(Body::from))
}

/// `POST /v1/check`.
pub(super) async fn many<S: Backend>(
    State(edge): At<S>,
    request: Request,
) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let rules = &edge.rules;
    let parameters = Parameters::read(parts.uri.query(), &[Parameter::TimeoutMs])?;
    let left = rules.left(&parameters)?;
    body::expect_json(&parts.headers)?;
    let remote = RemoteAddress::of(&parts)?;
    let whole = rules.bodies.read(body, remote, &rules.bounds).await?;
    let BatchBody { checks } = body::parse(whole.bytes())?;
    in_bounds(&checks)?;
    let unnamed = checks.iter().any(|check| check.key.is_none());
    let own_key = if unnamed {
        rules.key(None, &parts)?
    } else {
        Cow::Borrowed("")
    };
    let asks = checks.iter().map(|check| {
        let key = check.key.as_deref().unwrap_or(&own_key);
        ask(&check.policy, key, check.cost)
    });
    let asks: Vec<_> = asks.collect();
    let decided = edge.desk.decide(&asks, CheckMode::Consume, left).await;
    let policies = checks.iter().map(|check| &*check.policy);
    let answers: Vec<(&str, CheckResult)> = policies.zip(decided).collect();
    Ok(rules.telling.checks(&answers))
}

fn in_bounds(checks: &[BatchItem<'_>]) -> Result<(), ApiError> {
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    match checks.len() {
        0 => Err(Problem::BadRequest.because("`checks` is empty; send at least one")),
        1..=MAX_BATCH_SIZE => Ok(()),
        items => Err(ApiError::from(&WireError::BatchTooLarge {
            items: count(items),
            max: count(MAX_BATCH_SIZE),
        })),
    }
}

/// What the query or the body says, but not both.
fn once<T>(name: &str, query: Option<T>, body: Option<T>) -> Result<Option<T>, ApiError> {
    if query.is_some() && body.is_some() {
        let detail = format!("`{name}` is in the query and in the body; send it once");
        return Err(Problem::BadRequest.because(detail));
    }
    Ok(query.or(body))
}

/// The question of a check.
pub(super) fn ask<'a>(policy: &'a str, key: &'a str, cost: Option<u64>) -> CheckRequest<'a> {
    CheckRequest::named(policy, key, cost.unwrap_or(COST))
}

impl<S: Backend> Edge<S> {
    /// The response to one check of a policy and a key.
    pub(super) async fn check(
        &self,
        (policy, key): (&str, &str),
        cost: Option<u64>,
        left: std::time::Duration,
    ) -> Result<Response<Vec<u8>>, ApiError> {
        let ask = ask(policy, key, cost);
        let decision = self.decide_one(&ask, CheckMode::Consume, left).await?;
        let limits = self.limits(policy, key, !decision.allowed);
        Ok(self.rules.telling.check(DecisionView {
            policy,
            decision: &decision,
            limits: limits.as_ref(),
        }))
    }

    /// Has one check decided.
    pub(super) async fn decide_one(
        &self,
        ask: &CheckRequest<'_>,
        mode: CheckMode,
        left: std::time::Duration,
    ) -> Result<crate::protocol::client::WireDecision, ApiError> {
        let ask = std::slice::from_ref(ask);
        let decided = self.desk.decide(ask, mode, left).await;
        let decided = decided.into_iter().next();
        let decided = decided.unwrap_or(Err(WireError::Unavailable));
        decided.map_err(|error| ApiError::from(&error))
    }

    /// The limits of a key, if the answer tells them: in its headers, or to who is `denied`.
    pub(super) fn limits(&self, policy: &str, key: &str, denied: bool) -> Option<Limits> {
        let told = denied || self.rules.telling.headers.has_ietf();
        told.then(|| self.desk.limits(policy, key).ok()).flatten()
    }
}

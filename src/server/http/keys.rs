//! Single keys, for who operates the node: a look, and forgetting its counts.

use std::borrow::Cow;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use http::request::Parts;

use super::answer::DecisionView;
use super::checks::ask;
use super::edge::Edge;
use super::problem::{ApiError, Problem};
use super::query::{Parameter, Parameters, Space, decode};
use super::routes::At;
use crate::protocol::client::{PolicyKey, RequestBody, ResponseBody};
use crate::server::Backend;
use crate::server::service::CheckMode;

/// `GET /v1/keys/{policy}/{key}`.
pub(super) async fn peek<S: Backend>(
    State(edge): At<S>,
    parts: Parts,
) -> Result<Response, ApiError> {
    let (policy, key) = admitted(&edge, &parts)?;
    let known = [Parameter::Cost, Parameter::TimeoutMs];
    let parameters = Parameters::read(parts.uri.query(), &known)?;
    let left = edge.rules.left(&parameters)?;
    let ask = ask(&policy, &key, parameters.cost);
    let decision = edge.decide_one(&ask, CheckMode::Peek, left).await?;
    let limits = edge.limits(&policy, &key, false);
    let told = DecisionView {
        policy: &policy,
        decision: &decision,
        limits: limits.as_ref(),
    };
    Ok(edge.rules.telling.peek(told).map(Body::from))
}

/// `DELETE /v1/keys/{policy}/{key}`.
pub(super) async fn reset<S: Backend>(
    State(edge): At<S>,
    parts: Parts,
) -> Result<Response, ApiError> {
    let (policy, key) = admitted(&edge, &parts)?;
    let parameters = Parameters::read(parts.uri.query(), &[Parameter::TimeoutMs])?;
    let left = edge.rules.left(&parameters)?;
    let target = PolicyKey::named(&policy, &key);
    match edge
        .desk
        .command(&RequestBody::Reset { target }, left)
        .await
    {
        ResponseBody::Done => Ok(StatusCode::NO_CONTENT.into_response()),
        other => Err(match other.into_error() {
            Some(error) => ApiError::from(&error),
            None => Problem::Internal.because("the node answered something else"),
        }),
    }
}

/// The policy and the key of a request that may ask for them.
fn admitted<'a, S: Backend>(
    edge: &Edge<S>,
    parts: &'a Parts,
) -> Result<(Cow<'a, str>, Cow<'a, str>), ApiError> {
    edge.rules.bearer.admit(&parts.headers)?;
    let path = parts.uri.path();
    let names = path.strip_prefix("/v1/keys/").unwrap_or_default();
    let (policy, key) = names.split_once('/').unwrap_or((names, ""));
    let decoded = |name| decode(name, Space::Percent20);
    Ok((decoded(policy)?, decoded(key)?))
}

//! The REST API: checks, and the token-protected endpoints that peek at or reset a key.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::Response;
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{Method, StatusCode};

use super::key_source::{HeaderLookup as _, KeySource};
use super::request::{
    BodyReader, BufferedBody, HttpLimits, Param, QueryParams, bad_request, decode_path, parse_json,
    require_json,
};
use super::response::{ApiError, BufferedResponse, DecisionView, Problem, ResponseRenderer};
use crate::engine::CheckMode;
use crate::protocol::client::{CheckRequest, MAX_BATCH_SIZE, PolicyKey, RequestBody, ResponseBody};
use crate::protocol::error::WireError;
use crate::protocol::http::{BatchBody, SingleCheckBody};
use crate::server::auth::Authenticator;
use crate::server::dispatch::Dispatcher;
use crate::server::tcp::RemoteAddress;

const DEFAULT_COST: u64 = 1;

/// The state of the REST API's handlers.
#[derive(Debug)]
pub(super) struct CheckApi {
    dispatcher: Dispatcher,
    renderer: ResponseRenderer,
    key_source: KeySource,
    auth: Authenticator,
    /// Only the query string can override this. A header must not, because proxies forward their
    /// clients' headers, and a client could use a tiny timeout to make the node give up on the
    /// key's owner.
    default_timeout: Duration,
    bodies: BodyReader,
}

impl CheckApi {
    pub(super) fn new(
        dispatcher: Dispatcher,
        renderer: ResponseRenderer,
        key_source: KeySource,
        auth: Authenticator,
        default_timeout: Duration,
        limits: &HttpLimits,
    ) -> Self {
        Self {
            dispatcher,
            renderer,
            key_source,
            auth,
            default_timeout,
            bodies: BodyReader::new(limits),
        }
    }

    pub(super) const fn dispatcher(&self) -> &Dispatcher {
        &self.dispatcher
    }

    /// Decides one check or peek and renders the response. The fast path calls this too.
    pub(super) async fn decide(
        &self,
        policy: &str,
        key: &str,
        cost: Option<u64>,
        mode: CheckMode,
        timeout: Option<Duration>,
    ) -> Result<BufferedResponse, ApiError> {
        let check = CheckRequest::named(policy, key, cost.unwrap_or(DEFAULT_COST));
        let timeout = timeout.unwrap_or(self.default_timeout);
        let decision = self.dispatcher.decide_one(check, mode, timeout).await?;
        // Skip the second policy lookup if the response does not mention the limits.
        let limits = if self.renderer.lists_limits() || !decision.allowed {
            self.dispatcher.backend().limits(policy, key).ok()
        } else {
            None
        };
        let view = DecisionView {
            policy,
            decision: &decision,
            limits: limits.as_ref(),
        };
        Ok(match mode {
            CheckMode::Consume => self.renderer.check(view),
            CheckMode::Peek => self.renderer.peek(view),
        })
    }
}

/// `GET`, `HEAD` and `POST /v1/check/{policy}`.
pub(super) async fn check(
    State(api): State<Arc<CheckApi>>,
    Extension(RemoteAddress(remote)): Extension<RemoteAddress>,
    request: Request,
) -> Result<Response, ApiError> {
    let (head, body) = request.into_parts();
    let query = QueryParams::parse(
        head.uri.query(),
        &[Param::Key, Param::Cost, Param::TimeoutMs],
    )?;
    let policy = decode_path(
        head.uri
            .path()
            .strip_prefix("/v1/check/")
            .unwrap_or_default(),
    )?;
    // Do not wait for the body of a `GET`: a proxy may forward `Content-Length` without the body.
    let body = if head.method == Method::POST {
        api.bodies.read(body, remote).await?
    } else {
        BufferedBody::default()
    };
    let fields = if body.bytes().is_empty() {
        SingleCheckBody::default()
    } else {
        require_json(&head.headers)?;
        parse_json(body.bytes())?
    };
    let key = query_or_body("key", query.key, fields.key)?;
    let cost = query_or_body("cost", query.cost, fields.cost)?;
    let key = match key {
        Some(key) => key,
        None => api.key_source.extract(&head.headers, remote)?,
    };
    let response = api.decide(&policy, &key, cost, CheckMode::Consume, query.timeout);
    Ok(response.await?.map(Body::from))
}

/// `POST /v1/check`. Each check is decided independently.
pub(super) async fn check_batch(
    State(api): State<Arc<CheckApi>>,
    Extension(RemoteAddress(remote)): Extension<RemoteAddress>,
    request: Request,
) -> Result<Response, ApiError> {
    let (head, body) = request.into_parts();
    let query = QueryParams::parse(head.uri.query(), &[Param::TimeoutMs])?;
    require_json(&head.headers)?;
    let body = api.bodies.read(body, remote).await?;
    let BatchBody { checks: items } = parse_json(body.bytes())?;
    validate_batch_size(items.len())?;
    let default_key = if items.iter().any(|item| item.key.is_none()) {
        api.key_source.extract(&head.headers, remote)?
    } else {
        Cow::default()
    };
    let checks: Vec<_> = items
        .iter()
        .map(|item| {
            let key = item.key.as_deref().unwrap_or(&default_key);
            CheckRequest::named(&item.policy, key, item.cost.unwrap_or(DEFAULT_COST))
        })
        .collect();
    let timeout = query.timeout.unwrap_or(api.default_timeout);
    let results = api
        .dispatcher
        .decide(&checks, CheckMode::Consume, timeout)
        .await;
    let results: Vec<_> = items
        .iter()
        .map(|item| &*item.policy)
        .zip(results)
        .collect();
    Ok(api.renderer.batch(&results).map(Body::from))
}

/// `GET /v1/keys/{policy}/{key}`.
pub(super) async fn peek(
    State(api): State<Arc<CheckApi>>,
    head: Parts,
) -> Result<Response, ApiError> {
    let caller = api.auth.authenticate(head.headers.first(&AUTHORIZATION))?;
    let (policy, key) = parse_key_path(head.uri.path())?;
    caller.may_administer(&policy)?;
    let query = QueryParams::parse(head.uri.query(), &[Param::Cost, Param::TimeoutMs])?;
    let response = api.decide(&policy, &key, query.cost, CheckMode::Peek, query.timeout);
    Ok(response.await?.map(Body::from))
}

/// `DELETE /v1/keys/{policy}/{key}`.
pub(super) async fn reset(
    State(api): State<Arc<CheckApi>>,
    head: Parts,
) -> Result<StatusCode, ApiError> {
    let caller = api.auth.authenticate(head.headers.first(&AUTHORIZATION))?;
    let (policy, key) = parse_key_path(head.uri.path())?;
    caller.may_administer(&policy)?;
    let query = QueryParams::parse(head.uri.query(), &[Param::TimeoutMs])?;
    let timeout = query.timeout.unwrap_or(api.default_timeout);
    let target = PolicyKey::named(&policy, &key);
    match api
        .dispatcher
        .command(&RequestBody::Reset { target }, timeout)
        .await
    {
        ResponseBody::Refunded { .. } => Ok(StatusCode::NO_CONTENT),
        ResponseBody::Failed(error) => Err(error.into()),
        _ => Err(Problem::Internal.with_detail("unexpected response to a reset")),
    }
}

fn parse_key_path(path: &str) -> Result<(Cow<'_, str>, Cow<'_, str>), ApiError> {
    let segments = path.strip_prefix("/v1/keys/").unwrap_or_default();
    let (policy, key) = segments.split_once('/').unwrap_or((segments, ""));
    Ok((decode_path(policy)?, decode_path(key)?))
}

fn query_or_body<T>(name: &str, query: Option<T>, body: Option<T>) -> Result<Option<T>, ApiError> {
    if query.is_some() && body.is_some() {
        return Err(bad_request(format!(
            "`{name}` is in both the query and the body"
        )));
    }
    Ok(query.or(body))
}

fn validate_batch_size(size: usize) -> Result<(), ApiError> {
    match size {
        0 => Err(bad_request("`checks` must not be empty")),
        1..=MAX_BATCH_SIZE => Ok(()),
        _ => Err(ApiError::from(WireError::BatchTooLarge {
            items: saturate_u32(size),
            max: saturate_u32(MAX_BATCH_SIZE),
        })),
    }
}

fn saturate_u32(value: usize) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

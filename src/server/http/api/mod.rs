//! The REST API, with one module per resource. This one has what their handlers share.

mod atomic;
pub(super) mod charges;
pub(super) mod checks;
mod conditions;
pub(super) mod explanations;
pub(super) mod forward_auth;
pub(super) mod keys;
pub(super) mod listings;
pub(super) mod overrides;
pub(super) mod policies;
pub(super) mod reservations;
pub(super) mod token;
mod waiter;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::response::Response;
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderMap, StatusCode, Uri};
use ratelimit_cluster::proxy::Hop;
use ratelimit_core::policy::RawLimit;
use ratelimit_core::protocol::client::{Namespace, PolicyRef, RequestBody};
use ratelimit_core::runtime::{FailPoint, fail_point};
use serde::de::DeserializeOwned;

use super::bodies::MAX_ID_BYTES;
use super::hang_up::WaitingFlag;
use super::problem::{ApiError, Problem};
use super::request::{
    BodyReader, BufferedBody, HeaderLookup as _, HttpLimits, Param, QueryParams, bad_request,
    parse_json, require_json,
};
use super::response::ResponseRenderer;
use super::routes::has_checks;
use super::streams::StreamPermit;
use crate::admission::per_host::PerHostQuota;
use crate::auth::{Authenticator, Caller, Permission};
use crate::dispatch::Dispatcher;
use crate::frontend::tcp::RemoteAddress;

type ApiResult = Result<Response, ApiError>;

/// The state of the handlers.
#[derive(Debug)]
pub(super) struct RestApi {
    dispatcher: Dispatcher,
    renderer: ResponseRenderer,
    auth: Authenticator,
    default_timeout: Duration,
    limits: HttpLimits,
    bodies: BodyReader,
    /// The HTTP/1 connections that waiters occupy. If they could take all, the node would refuse
    /// connections, which callers take for an outage and may answer by failing open.
    waiting_connections: PerHostQuota,
}

impl RestApi {
    pub(super) fn new(
        dispatcher: Dispatcher,
        renderer: ResponseRenderer,
        auth: Authenticator,
        default_timeout: Duration,
        limits: &HttpLimits,
    ) -> Self {
        let max_connections = dispatcher.limits().max_tcp_connections;
        let kept_free = max_connections / 4;
        Self {
            dispatcher,
            renderer,
            auth,
            default_timeout,
            limits: *limits,
            bodies: BodyReader::new(limits),
            waiting_connections: PerHostQuota::new(max_connections - kept_free),
        }
    }

    fn authenticate(&self, headers: &HeaderMap, remote: IpAddr) -> Result<Caller, ApiError> {
        fail_point(FailPoint::Parse);
        Ok(self
            .auth
            .authenticate(headers.first(&AUTHORIZATION), remote)?)
    }

    /// Only the query string can set the timeout. A header must not, because proxies forward their
    /// clients' headers, and a client could use a tiny timeout to make the node give up on the
    /// key's owner.
    fn timeout(&self, query: &QueryParams<'_>) -> Duration {
        query.timeout.unwrap_or(self.default_timeout)
    }
}

/// The head of an authenticated request.
#[derive(Debug)]
pub(super) struct ApiRequest {
    api: Arc<RestApi>,
    caller: Caller,
    /// Acts for the caller.
    dispatcher: Dispatcher,
    uri: Uri,
    headers: HeaderMap,
    remote: IpAddr,
    /// `None` over HTTP/2.
    waiting: Option<WaitingFlag>,
    /// `None` over HTTP/1.
    stream: Option<StreamPermit>,
}

impl FromRequestParts<Arc<RestApi>> for ApiRequest {
    type Rejection = ApiError;

    async fn from_request_parts(head: &mut Parts, api: &Arc<RestApi>) -> Result<Self, ApiError> {
        let remote = RemoteAddress::of(&head.extensions);
        let caller = api.authenticate(&head.headers, remote)?;
        Ok(Self {
            api: Arc::clone(api),
            dispatcher: api.dispatcher.for_caller(caller.clone(), Hop::Client),
            caller,
            uri: std::mem::take(&mut head.uri),
            headers: std::mem::take(&mut head.headers),
            remote,
            waiting: head.extensions.remove(),
            stream: head.extensions.remove(),
        })
    }
}

impl ApiRequest {
    /// Returns the part of the path that follows the route's `prefix`, still percent-encoded.
    fn path_after(&self, prefix: &str) -> &str {
        self.uri.path().strip_prefix(prefix).unwrap_or_default()
    }

    /// Fails unless the caller may check keys of `policy`.
    fn authorize_check(&self, policy: &str, is_inline: bool) -> Result<(), ApiError> {
        Ok(self
            .dispatcher
            .gate()
            .authorize_check(&self.caller, policy, is_inline)?)
    }

    fn query(&self, allowed: &[Param]) -> Result<QueryParams<'_>, ApiError> {
        QueryParams::parse(self.uri.query(), allowed)
    }

    /// Returns the timeout of a request that has no other query parameters.
    fn timeout(&self) -> Result<Duration, ApiError> {
        Ok(self.api.timeout(&self.query(&[Param::TimeoutMs])?))
    }

    async fn read(&self, body: Body, max_bytes: usize) -> Result<BufferedBody, ApiError> {
        let result = self.api.bodies.read(body, max_bytes, self.remote).await;
        result.inspect_err(|error| {
            if error.problem() == Problem::Overloaded && has_checks(self.uri.path()) {
                self.dispatcher.recorder().record_unread();
            }
        })
    }

    /// Reads a JSON body of ordinary size.
    async fn read_json(&self, body: Body) -> Result<BufferedBody, ApiError> {
        require_json(&self.headers)?;
        self.read(body, self.api.limits.max_body_bytes).await
    }

    /// Reads and parses a JSON body from which the result borrows nothing.
    async fn parse_body<T: DeserializeOwned>(&self, body: Body) -> Result<T, ApiError> {
        let body = self.read_json(body).await?;
        parse_json(body.bytes())
    }

    /// Rejects the body of an operation that has none, because its fields would be ignored. `{}`
    /// is accepted, as some clients send it with every request.
    async fn reject_body(&self, body: Body, advice: &str) -> Result<(), ApiError> {
        const MAX_EMPTY_BODY_BYTES: usize = 16;

        match self.read(body, MAX_EMPTY_BODY_BYTES).await {
            Ok(body) if matches!(body.bytes().trim_ascii(), b"" | b"{}") => Ok(()),
            _ => Err(bad_request(format!(
                "this operation takes no body; {advice}"
            ))),
        }
    }

    /// Executes a command that changes a key, and responds with 204 once the change is durable.
    async fn change(
        &self,
        command: &RequestBody<'_>,
        timeout: Duration,
    ) -> Result<StatusCode, ApiError> {
        let permission = Permission::for_command(command, self.caller.protocol());
        self.caller.authorize(permission)?;
        let response = self.dispatcher.command(command, timeout).await;
        response.into_result()?;
        Ok(StatusCode::NO_CONTENT)
    }
}

/// The name against which a token's patterns are matched: `throttle` for `redis/throttle`.
pub(super) fn without_namespace(policy: &str) -> &str {
    Namespace::split(policy).map_or(policy, |(_, name)| name)
}

/// Refers to the configured policy `name`, or with `limits` to the inline policy of that name.
fn policy_ref(name: &str, limits: Option<Vec<RawLimit>>) -> PolicyRef<'_> {
    match limits {
        None => PolicyRef::Named(name),
        Some(limits) => PolicyRef::Inline {
            namespace: Namespace::Http,
            name,
            limits,
        },
    }
}

/// Validates a reservation's id.
///
/// An empty id is probably an unset variable, which would merge all of a client's reservations.
fn validate_id(field: &str, id: Option<&str>) -> Result<(), ApiError> {
    if id.is_some_and(|id| id.is_empty() || id.len() > MAX_ID_BYTES) {
        let detail = format!("`{field}` must have 1 to {MAX_ID_BYTES} bytes");
        return Err(bad_request(detail));
    }
    Ok(())
}

//! Reads, sets or resets the counts of one key, or pauses it.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::routing::post;
use http::header::ALLOW;
use http::{Method, StatusCode};
use ratelimit_core::api::{send, usage_report};
use ratelimit_core::policy::{MAX_LIMITS, OverrideLayer, RawLimit};
use ratelimit_core::protocol::call::{self, CallError};
use ratelimit_core::protocol::client::{Namespace, PolicyKey, PolicyRef, RequestBody};
use ratelimit_core::protocol::error::WireError;
use ratelimit_presentation::json::UsageBody;

use super::{ApiRequest, ApiResult, RestApi, policy_ref, without_namespace};
use crate::auth::Permission;
use crate::http::bodies::{MAX_USAGE, PauseBody, PausedBody, SetUsageBody};
use crate::http::openapi::{INVALID_CHECK, KeyLocation, OUTAGE, RestOperation as _};
use crate::http::problem::{ApiError, Problem};
use crate::http::request::{Param, decode_path, parse_key, split_policy};
use crate::http::response::json;
use crate::http::routes::Routes;

const PATH: &str = "/v1/keys/";
/// Follows the key, or the policy if the key is in the query.
const PAUSE_SUFFIX: &str = "/pause";
const PARAMS: &[Param] = &[Param::Limit, Param::Literal, Param::TimeoutMs];
/// An operation with a body has `literal` there.
const PARAMS_WITH_BODY: &[Param] = &[Param::Limit, Param::TimeoutMs];

/// A request to `PREFIX/{policy}/{key}`, or to `PREFIX/{policy}?key=…`.
///
/// The second form exists because URL libraries remove the path segments `.` and `..`, even if they
/// are percent-encoded, and some proxies merge slashes.
pub(super) struct KeyRequest<'a> {
    policy: Cow<'a, str>,
    key: Cow<'a, str>,
    inline: Option<Vec<RawLimit>>,
    pub(super) layer: Option<OverrideLayer>,
    pub(super) timeout: Duration,
}

impl<'a> KeyRequest<'a> {
    /// Requires `permission` for the policy before it looks at the rest of the request. `path` starts
    /// at the policy, and `params` are the query parameters that are allowed besides `key`.
    pub(super) fn parse(
        request: &'a ApiRequest,
        path: &'a str,
        params: &[Param],
        permission: fn(&str) -> Permission<'_>,
    ) -> Result<Self, ApiError> {
        let (policy, key) = split_policy(path, request.uri.query());
        let mut policy = decode_path(policy)?;
        request.caller.authorize(permission(&policy))?;
        let (key, query) = parse_key(&mut policy, key, request.uri.query(), params)?;
        // Not every caller may name a key by its hash.
        request.caller.authorize(permission(&policy))?;
        Ok(Self {
            policy,
            key,
            inline: query.inline_limits()?,
            layer: query.layer,
            timeout: request.api.timeout(&query),
        })
    }

    pub(super) fn target(&self) -> PolicyKey<'_> {
        PolicyKey {
            policy: policy_ref(&self.policy, self.inline.clone()),
            key: &self.key,
        }
    }

    /// Like [`Self::target`], and also accepts the full name of an inline policy, as in a list of
    /// denied keys. Not every caller may use the keys of another protocol.
    pub(super) fn target_by_full_name(&self) -> PolicyKey<'_> {
        let Some((namespace, name)) = Namespace::split(&self.policy) else {
            return self.target();
        };
        let limits = self.inline.clone().unwrap_or_default();
        PolicyKey {
            policy: PolicyRef::Inline {
                namespace,
                name,
                limits,
            },
            key: &self.key,
        }
    }

    pub(super) fn policy(&self) -> &str {
        &self.policy
    }
}

/// `GET /v1/keys/{policy}/{key}`.
async fn usage(request: ApiRequest) -> ApiResult {
    let key = KeyRequest::parse(&request, request.path_after(PATH), PARAMS, |policy| {
        Permission::ReadUsage(policy)
    })?;
    let dispatcher = &request.dispatcher;
    let usage = send(dispatcher, call::key::usage(key.target()), key.timeout).await?;
    let body = UsageBody::from(usage_report(usage));
    Ok(json(StatusCode::OK, &body))
}

/// `PUT /v1/keys/{policy}/{key}`.
async fn set_usage(request: ApiRequest, body: Body) -> Result<StatusCode, ApiError> {
    let key = KeyRequest::parse(
        &request,
        request.path_after(PATH),
        PARAMS_WITH_BODY,
        |policy| Permission::Administer(policy),
    )?;
    let SetUsageBody { used, literal } = request.parse_body(body).await?;
    // Only the owner knows the key's limits, but a long list would not fit in a request to it.
    if used.len() > MAX_LIMITS {
        return Err(Problem::InvalidArgument.with_detail(format!(
            "`used` has {} entries, but a key has at most {MAX_LIMITS} limits; send one for each",
            used.len()
        )));
    }
    if used.iter().flatten().any(|&value| value > MAX_USAGE) {
        return Err(Problem::InvalidArgument
            .with_detail(format!("each entry of `used` must be at most {MAX_USAGE}")));
    }
    let target = key.target();
    let literal = literal.unwrap_or(false);
    let command = RequestBody::SetUsage {
        target,
        used,
        literal,
    };
    request.change(&command, key.timeout).await
}

/// `DELETE /v1/keys/{policy}/{key}`.
async fn reset(request: ApiRequest, body: Body) -> Result<StatusCode, ApiError> {
    let key = KeyRequest::parse(&request, request.path_after(PATH), PARAMS, |policy| {
        match without_namespace(policy) {
            name if name == policy => Permission::Check(policy),
            name => Permission::Administer(name),
        }
    })?;
    let advice = "pass an inline policy's `limit` in the query string";
    request.reject_body(body, advice).await?;

    // `DELETE /v1/keys/api/k/pause` is meant to end a pause, not to reset the key `k/pause`.
    if request.uri.path().ends_with(PAUSE_SUFFIX) && key.key.ends_with(PAUSE_SUFFIX) {
        return Err(Problem::BadRequest.with_detail(
            "to end a pause, send DELETE /v1/overrides/POLICY/KEY?layer=block; to reset a key \
             that ends in /pause, pass it as the parameter `key`",
        ));
    }

    let reset = RequestBody::Reset {
        target: key.target_by_full_name(),
    };
    request.change(&reset, key.timeout).await
}

/// `POST /v1/keys/{policy}/{key}/pause`.
///
/// A key may contain slashes, so the router cannot match the suffix, and sends every `POST` here.
async fn pause(request: ApiRequest, body: Body) -> ApiResult {
    let Some(path) = request.path_after(PATH).strip_suffix(PAUSE_SUFFIX) else {
        return Err(Problem::MethodNotAllowed
            .with_detail("POST is not allowed here; to pause the key, append /pause")
            .with_header(ALLOW, "GET, PUT, DELETE"));
    };
    let key = KeyRequest::parse(&request, path, PARAMS_WITH_BODY, |policy| {
        Permission::Check(policy)
    })?;
    let PauseBody {
        duration_ms,
        literal,
    } = request.parse_body(body).await?;
    // A duration that was computed from a date in the past is negative, and does nothing.
    let duration_ms = u64::try_from(duration_ms).unwrap_or(0);
    let call = call::key::pause(key.target(), duration_ms, literal.unwrap_or(false));

    let response = request
        .dispatcher
        .command(call.request(), key.timeout)
        .await;
    let paused_for_ms = match call.result(response) {
        // The policy has no `max_pause`.
        Err(CallError::Failed(WireError::CommandRefused { reason })) => {
            return Err(Problem::Forbidden.with_detail(reason));
        }
        result => result?,
    };
    Ok(json(StatusCode::OK, &PausedBody { paused_for_ms }))
}

/// Declares this module's operations.
pub(in crate::http) fn add_routes(routes: &mut Routes, api: &Arc<RestApi>) {
    for location in [KeyLocation::Path, KeyLocation::Query] {
        let path = location.path(PATH);
        routes
            .add(Method::GET, &path, usage, api)
            .id("usage")
            .summary("Read how much of its limits a key has used, and whether it is blocked")
            .key_in(location)
            .client_token()
            .query(PARAMS)
            .json_response::<UsageBody>(200, "The usage")
            .problems(INVALID_CHECK)
            .problems(OUTAGE);

        routes
            .add(Method::PUT, &path, set_usage, api)
            .id("setUsage")
            .summary("Replace a key's usage, and end its quarantine")
            .key_in(location)
            .required_token()
            .query(PARAMS_WITH_BODY)
            .json_body::<SetUsageBody>()
            .response(204, "The usage was set durably")
            .problems(INVALID_CHECK)
            .problems(OUTAGE);

        routes
            .add(Method::DELETE, &path, reset, api)
            .id("reset")
            .summary("Reset all counts of a key (without `limit`, this needs an admin token)")
            .key_in(location)
            .client_token()
            .query(PARAMS)
            .response(204, "The key was reset durably")
            .problems(INVALID_CHECK)
            .problems(OUTAGE)
            .problems(&[Problem::CommandRefused]);

        routes
            .document
            .operation(&Method::POST, &format!("{path}{PAUSE_SUFFIX}"))
            .id("pause")
            .summary("Deny all checks of a key for a while")
            .key_in(location)
            .description(
                "A client may pause a key if the policy sets max_pause. With an inline limit, the \
                 policy file must set max_inline_pause instead. Waiting requests keep their \
                 places, and other blocks are not shortened. An unlimited key is not paused.",
            )
            .client_token()
            .query(PARAMS_WITH_BODY)
            .json_body::<PauseBody>()
            .json_response::<PausedBody>(200, "How long the key was paused")
            .problems(INVALID_CHECK)
            .problems(OUTAGE)
            .problems(&[Problem::NewKeyRefused]);
    }

    // Both forms of a pause match this route; see `pause`.
    let handler = post(pause).with_state(Arc::clone(api));
    routes.add_unlisted(&KeyLocation::Path.path(PATH), handler);
}

//! Reads, sets or resets the counts of one key.

use std::borrow::Cow;
use std::time::Duration;

use axum::body::Body;
use http::StatusCode;
use ratelimit_core::policy::{MAX_LIMITS, OverrideLayer, RawLimit};
use ratelimit_core::protocol::client::{PolicyKey, RequestBody};

use super::{ApiRequest, ApiResult, policy_ref};
use crate::auth::{AccessError, Caller};
use crate::http::bodies::{LimitUsage, SetUsageBody, UsageBody};
use crate::http::openapi::{INVALID_CHECK, OUTAGE, RestOperation as _, key_parameter};
use crate::http::problem::{ApiError, Problem};
use crate::http::request::{Param, decode_path};
use crate::http::response::json;
use crate::openapi::{Document, Operation};

const PATH: &str = "/v1/keys/";
const PARAMS: &[Param] = &[Param::Limit, Param::TimeoutMs];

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
    /// Applies `authorize` to the policy before it looks at the rest of the request. `params` are
    /// the query parameters that are allowed besides `key`.
    pub(super) fn parse(
        request: &'a ApiRequest,
        prefix: &str,
        params: &[Param],
        authorize: fn(&Caller, &str) -> Result<(), AccessError>,
    ) -> Result<Self, ApiError> {
        let mut segments = request.path_after(prefix).splitn(2, '/');
        let policy = decode_path(segments.next().unwrap_or_default())?;
        authorize(&request.caller, &policy)?;
        let (key, query) = if let Some(key) = segments.next() {
            let query = request.query(params)?;
            (decode_path(key)?, query)
        } else {
            let params_with_key = [&[Param::Key], params].concat();
            let mut query = request.query(&params_with_key)?;
            let key = query.key.take().ok_or_else(|| {
                Problem::KeyEmpty.with_detail("missing key; append it to the path, or pass `key`")
            })?;
            (key, query)
        };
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
}

/// `GET /v1/keys/{policy}/{key}`.
pub(in crate::http) async fn usage(request: ApiRequest) -> ApiResult {
    let key = KeyRequest::parse(&request, PATH, PARAMS, Caller::may_check)?;
    let dispatcher = &request.api.dispatcher;
    let usage = dispatcher.usage(key.target(), key.timeout).await?;
    let limits = usage.into_iter().map(LimitUsage::from).collect();
    Ok(json(StatusCode::OK, &UsageBody { limits }).map(Body::from))
}

/// `PUT /v1/keys/{policy}/{key}`.
pub(in crate::http) async fn set_usage(
    request: ApiRequest,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let key = KeyRequest::parse(&request, PATH, PARAMS, Caller::may_administer)?;
    let SetUsageBody { used } = request.parse_body(body).await?;
    // Only the owner knows the key's limits, but a long list would not fit in a request to it.
    if used.len() > MAX_LIMITS {
        return Err(Problem::InvalidArgument.with_detail(format!(
            "`used` has {} entries, but a key has at most {MAX_LIMITS} limits; send one for each",
            used.len()
        )));
    }
    let target = key.target();
    let command = RequestBody::SetUsage { target, used };
    request.change(&command, key.timeout).await
}

/// `DELETE /v1/keys/{policy}/{key}`.
pub(in crate::http) async fn reset(request: ApiRequest) -> Result<StatusCode, ApiError> {
    let key = KeyRequest::parse(&request, PATH, PARAMS, Caller::may_check)?;
    let reset = RequestBody::Reset {
        target: key.target(),
    };
    if reset.is_admin_command() {
        request.caller.may_administer(&key.policy)?;
    }
    request.change(&reset, key.timeout).await
}

/// Adds this module's operations to the OpenAPI document.
pub(in crate::http) fn describe(document: &mut Document) {
    for location in [KeyLocation::Path, KeyLocation::Query] {
        location
            .operation(
                document,
                "get",
                PATH,
                "usage",
                "Read a key's usage of each of its limits, without counting",
            )
            .client_token()
            .query(PARAMS)
            .json_response::<UsageBody>(200, "The usage")
            .problems(INVALID_CHECK)
            .problems(OUTAGE);

        location
            .operation(
                document,
                "put",
                PATH,
                "setUsage",
                "Replace a key's usage, and end its quarantine",
            )
            .admin_token()
            .query(PARAMS)
            .json_body::<SetUsageBody>()
            .response(204, "The usage was set durably")
            .problems(INVALID_CHECK)
            .problems(OUTAGE);

        location
            .operation(
                document,
                "delete",
                PATH,
                "reset",
                "Reset all counts of a key (without `limit`, this needs an admin token)",
            )
            .client_token()
            .query(PARAMS)
            .response(204, "The key was reset durably")
            .problems(INVALID_CHECK)
            .problems(OUTAGE)
            .problems(&[Problem::CommandRefused]);
    }
}

/// The two forms of a [`KeyRequest`], which are separate operations in OpenAPI.
#[derive(Debug, Clone, Copy)]
pub(super) enum KeyLocation {
    Path,
    Query,
}

impl KeyLocation {
    /// Adds an operation below `prefix`, with the parameters `policy` and `key`.
    pub(super) fn operation<'a>(
        self,
        document: &'a mut Document,
        method: &str,
        prefix: &str,
        id: &str,
        summary: &str,
    ) -> Operation<'a> {
        match self {
            Self::Path => {
                let path = format!("{prefix}{{policy}}/{{key}}");
                let mut operation = document.operation(method, &path, id);
                operation
                    .summary(summary)
                    .policy_in_path()
                    .path_parameter("key", "The key: 1 to 256 bytes of UTF-8, percent-encoded.");
                operation
            }
            Self::Query => {
                let mut key = key_parameter(
                    "The key. Unlike a path segment, it can be . or .. with every HTTP client.",
                );
                key["required"] = true.into();

                let path = format!("{prefix}{{policy}}");
                let mut operation = document.operation(method, &path, &format!("{id}ByQuery"));
                operation
                    .summary(&format!("{summary}; the key is in the query"))
                    .policy_in_path()
                    .parameter(key);
                operation
            }
        }
    }
}

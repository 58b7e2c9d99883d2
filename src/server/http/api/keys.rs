//! Reads or resets the counts of one key.

use std::borrow::Cow;
use std::time::Duration;

use axum::body::Body;
use http::StatusCode;

use super::{ApiRequest, ApiResult, policy_ref};
use crate::policy::RawLimit;
use crate::protocol::client::{PolicyKey, RequestBody};
use crate::protocol::http::UsageBody;
use crate::server::auth::{AccessError, Caller};
use crate::server::http::problem::{ApiError, Problem};
use crate::server::http::request::{Param, decode_path};
use crate::server::http::response::json;

/// A request to `/v1/keys/{policy}/{key}`, or to `/v1/keys/{policy}?key=…`.
///
/// The second form exists because URL libraries remove the path segments `.` and `..`, even if they
/// are percent-encoded, and some proxies merge slashes.
struct KeyRequest<'a> {
    policy: Cow<'a, str>,
    key: Cow<'a, str>,
    inline: Option<Vec<RawLimit>>,
    timeout: Duration,
}

impl<'a> KeyRequest<'a> {
    /// Applies `authorize` to the policy before it looks at the rest of the request.
    fn parse(
        request: &'a ApiRequest,
        authorize: fn(&Caller, &str) -> Result<(), AccessError>,
    ) -> Result<Self, ApiError> {
        let mut segments = request.path_after("/v1/keys/").splitn(2, '/');
        let policy = decode_path(segments.next().unwrap_or_default())?;
        authorize(&request.caller, &policy)?;
        let (key, query) = if let Some(key) = segments.next() {
            let query = request.query(&[Param::Limit, Param::TimeoutMs])?;
            (decode_path(key)?, query)
        } else {
            let mut query = request.query(&[Param::Key, Param::Limit, Param::TimeoutMs])?;
            let key = query.key.take().ok_or_else(|| {
                Problem::KeyEmpty.with_detail("missing key; append it to the path, or pass `key`")
            })?;
            (key, query)
        };
        Ok(Self {
            policy,
            key,
            inline: query.inline_limits()?,
            timeout: request.api.timeout(&query),
        })
    }

    fn target(&self) -> PolicyKey<'_> {
        PolicyKey {
            policy: policy_ref(&self.policy, self.inline.clone()),
            key: &self.key,
        }
    }
}

/// `GET /v1/keys/{policy}/{key}`.
pub(in crate::server::http) async fn usage(request: ApiRequest) -> ApiResult {
    let key = KeyRequest::parse(&request, Caller::may_check)?;
    let dispatcher = &request.api.dispatcher;
    let limits = dispatcher.usage(key.target(), key.timeout).await?;
    Ok(json(StatusCode::OK, &UsageBody { limits }).map(Body::from))
}

/// `DELETE /v1/keys/{policy}/{key}`.
pub(in crate::server::http) async fn reset(request: ApiRequest) -> Result<StatusCode, ApiError> {
    let key = KeyRequest::parse(&request, Caller::may_administer)?;
    let reset = RequestBody::Reset {
        target: key.target(),
    };
    let response = request.api.dispatcher.command(&reset, key.timeout).await;
    match response.into_error() {
        None => Ok(StatusCode::NO_CONTENT),
        Some(error) => Err(error.into()),
    }
}

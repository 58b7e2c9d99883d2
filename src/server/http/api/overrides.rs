//! Sets, reads and deletes the overrides that are stored with keys.

use std::sync::Arc;

use axum::body::Body;
use http::{Method, StatusCode};
use ratelimit_core::policy::{KeyOverride, MAX_POLICY_NAME_BYTES};
use ratelimit_core::protocol::call;
use ratelimit_core::protocol::client::RequestBody;

use super::keys::KeyRequest;
use super::{ApiRequest, ApiResult, RestApi};
use crate::auth::Permission;
use crate::http::bodies::{OverrideBody, SetOverrideBody};
use crate::http::openapi::{KeyLocation, OUTAGE, RestOperation as _};
use crate::http::problem::{ApiError, Problem};
use crate::http::request::{Param, parse_limits};
use crate::http::response::json;
use crate::http::routes::Routes;

const PATH: &str = "/v1/overrides/";
const PARAMS: &[Param] = &[Param::Layer, Param::TimeoutMs];
/// The body decides which layer is set.
const PUT_PARAMS: &[Param] = &[Param::TimeoutMs];

/// `PUT /v1/overrides/{policy}/{key}`.
async fn put(request: ApiRequest, body: Body) -> Result<StatusCode, ApiError> {
    let key = parse_key(&request, PUT_PARAMS)?;
    let value = to_override(request.parse_body(body).await?)?;
    let command = RequestBody::SetOverride {
        target: key.target(),
        value,
    };
    request.change(&command, key.timeout).await
}

/// `DELETE /v1/overrides/{policy}/{key}`.
async fn delete(request: ApiRequest) -> Result<StatusCode, ApiError> {
    let key = parse_key(&request, PARAMS)?;
    let command = RequestBody::DeleteOverride {
        target: key.target(),
        layer: key.layer,
    };
    request.change(&command, key.timeout).await
}

/// `GET /v1/overrides/{policy}/{key}`.
async fn get(request: ApiRequest) -> ApiResult {
    let key = parse_key(&request, PARAMS)?;
    let call = call::key::get_overrides(key.target());
    let dispatcher = &request.api.dispatcher;
    let response = dispatcher.command(call.request(), key.timeout).await;
    let mut top_down = call.result(response)?.into_iter();
    let entry = match key.layer {
        Some(layer) => top_down
            .find(|entry| entry.value.layer() == layer)
            .ok_or_else(|| {
                Problem::NoOverride.with_detail(format!("the key's `{layer}` layer is empty"))
            })?,
        None => top_down.next().ok_or_else(|| {
            Problem::NoOverride
                .with_detail("the key has no override, so limits.toml sets its limits")
        })?,
    };
    Ok(json(StatusCode::OK, &OverrideBody::from(entry)).map(Body::from))
}

fn parse_key<'a>(request: &'a ApiRequest, params: &[Param]) -> Result<KeyRequest<'a>, ApiError> {
    KeyRequest::parse(request, request.path_after(PATH), params, |policy| {
        Permission::Administer(policy)
    })
}

/// Validates the form of an override. The key's owner validates what depends on the policy, such as
/// whether the tier exists.
fn to_override(body: SetOverrideBody) -> Result<KeyOverride, ApiError> {
    let invalid = |detail: &str| Err(Problem::InvalidArgument.with_detail(detail));
    let value = match (body.limits, body.tier) {
        (Some(limits), None) => KeyOverride::limits(parse_limits("limits", limits.as_slice())?),
        // A very long name might not fit in a request to the owner.
        (None, Some(tier)) if tier.len() > MAX_POLICY_NAME_BYTES => {
            return invalid("`tier` is too long to be the name of a tier");
        }
        (None, Some(tier)) => KeyOverride::tier(tier),
        (Some(_), Some(_)) => return invalid("send either `limits` or `tier`, not both"),
        (None, None) if body.reset_day.is_some() || body.timezone.is_some() => {
            KeyOverride::default()
        }
        (None, None) => {
            return invalid(
                "send `limits`, such as [\"600/min\"] or [\"blocked\"], a `tier`, a `reset_day` \
                 or a `timezone`",
            );
        }
    };
    if body
        .timezone
        .as_ref()
        .is_some_and(|name| name.len() > MAX_POLICY_NAME_BYTES)
    {
        return invalid("`timezone` is too long to be the name of a time zone");
    }
    Ok(KeyOverride {
        expires_in_ms: body.expires_in_ms,
        reset_day: body.reset_day,
        timezone: body.timezone,
        ..value
    })
}

/// Declares this module's operations.
pub(in crate::http) fn add_routes(routes: &mut Routes, api: &Arc<RestApi>) {
    let invalid = [
        Problem::BadRequest,
        Problem::KeyEmpty,
        Problem::KeyTooLong,
        Problem::InvalidLimit,
        Problem::InvalidArgument,
        Problem::UnknownPolicy,
    ];
    for location in [KeyLocation::Path, KeyLocation::Query] {
        let path = location.path(PATH);
        routes
            .add(Method::GET, &path, get, api)
            .id("getOverride")
            .summary("Read a key's top layer, or the one named")
            .key_in(location)
            .admin_token()
            .query(PARAMS)
            .json_response::<OverrideBody>(200, "The override")
            .problems(&invalid)
            .problems(OUTAGE)
            .problems(&[Problem::NoOverride]);

        routes
            .add(Method::PUT, &path, put, api)
            .id("setOverride")
            .summary("Replace one layer of a key")
            .key_in(location)
            .description(
                "The limit `blocked` sets the block. Any other override sets the temporary layer \
                 if it has expires_in_ms, and otherwise the permanent one. The key keeps its other \
                 layers and its usage.",
            )
            .admin_token()
            .query(PUT_PARAMS)
            .json_body::<SetOverrideBody>()
            .response(204, "The override was stored durably")
            .problems(&invalid)
            .problems(OUTAGE);

        routes
            .add(Method::DELETE, &path, delete, api)
            .id("deleteOverride")
            .summary("Lift a key's top layer, or the one named")
            .key_in(location)
            .description("Without `layer`, a repeated request lifts the next layer too.")
            .admin_token()
            .query(PARAMS)
            .response(204, "The layer is empty")
            .problems(&invalid)
            .problems(OUTAGE);
    }
}

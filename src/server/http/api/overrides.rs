//! Sets, reads and deletes the overrides that are stored with keys.

use std::sync::Arc;

use axum::body::Body;
use axum::response::IntoResponse as _;
use http::header::ETAG;
use http::{Method, StatusCode};
use ratelimit_core::api::send;
use ratelimit_core::policy::{
    KeyOverride, MAX_POLICY_NAME_BYTES, OverrideField, OverrideLayer, OverridePatch, validate_note,
};
use ratelimit_core::protocol::call;
use ratelimit_presentation::json::{OverrideBody, OverrideChangeBody, TaggedOverrideBody};
use serde_json::json;

use super::conditions::{apply_conditions, precondition};
use super::keys::KeyRequest;
use super::{ApiRequest, ApiResult, RestApi};
use crate::auth::Permission;
use crate::frontend::openapi::Operation;
use crate::http::bodies::SetOverrideBody;
use crate::http::openapi::{KeyLocation, OUTAGE, RestOperation as _};
use crate::http::problem::{ApiError, Problem};
use crate::http::request::{Param, parse_limits};
use crate::http::response::json;
use crate::http::routes::Routes;

const PATH: &str = "/v1/overrides/";
const PARAMS: &[Param] = &[Param::Layer, Param::Literal, Param::TimeoutMs];
/// The body decides which layer is set.
const SET_PARAMS: &[Param] = &[Param::TimeoutMs];
const DELETE_PARAMS: &[Param] = &[Param::DeletedLayer, Param::Literal, Param::TimeoutMs];

/// `PUT /v1/overrides/{policy}/{key}`.
async fn put(request: ApiRequest, body: Body) -> ApiResult {
    set(request, body, to_replacement).await
}

/// `PATCH /v1/overrides/{policy}/{key}`.
async fn patch(request: ApiRequest, body: Body) -> ApiResult {
    set(request, body, to_patch).await
}

async fn set(
    request: ApiRequest,
    body: Body,
    convert: fn(&SetOverrideBody) -> Result<OverridePatch, ApiError>,
) -> ApiResult {
    let key = parse_key(&request, SET_PARAMS)?;
    let body: SetOverrideBody = request.parse_body(body).await?;
    let patch = convert(&body)?.literal(body.literal.unwrap_or(false));
    let change = if let Some(expected) = precondition(&request.headers)? {
        let layer = patch.value().layer();
        let call = call::key::patch_override_if(key.target(), patch, expected);
        let change = send(&request.dispatcher, call, key.timeout).await?;
        change.ok_or_else(|| not_as_expected(layer))?
    } else {
        let call = call::key::patch_override(key.target(), patch);
        send(&request.dispatcher, call, key.timeout).await?
    };

    let response = OverrideChangeBody::new(key.target().plain_policy().name(), change);
    Ok(json(StatusCode::OK, &response))
}

/// `DELETE /v1/overrides/{policy}/{key}`.
async fn delete(request: ApiRequest) -> Result<StatusCode, ApiError> {
    let key = parse_key(&request, DELETE_PARAMS)?;
    // If the default were the top layer, a repeated request would lift the next one too.
    let layer = key.layer.ok_or_else(|| {
        Problem::BadRequest
            .with_detail("`layer` is required; pass `block`, `temporary` or `permanent`")
    })?;
    let Some(expected) = precondition(&request.headers)? else {
        let call = call::key::delete_override(key.target(), layer);
        return request.change(call.request(), key.timeout).await;
    };
    let call = call::key::delete_override_if(key.target(), layer, expected);
    let deleted = send(&request.dispatcher, call, key.timeout).await?;
    deleted.ok_or_else(|| not_as_expected(layer))?;
    Ok(StatusCode::NO_CONTENT)
}

fn not_as_expected(layer: OverrideLayer) -> ApiError {
    Problem::OverrideChanged.with_detail(format!(
        "nothing was changed, because the key's `{layer}` layer is not as the request expects; \
         read it again, and decide whether the change is still right"
    ))
}

/// `GET /v1/overrides/{policy}/{key}`.
async fn get(request: ApiRequest) -> ApiResult {
    let key = KeyRequest::parse(&request, request.path_after(PATH), PARAMS, |policy| {
        Permission::View(policy)
    })?;
    let call = call::key::get_overrides(key.target());
    let dispatcher = &request.dispatcher;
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
    let TaggedOverrideBody { value, etag } = entry.into();
    let etag = etag.map(|etag| [(ETAG, etag)]);
    let response = (etag, json(StatusCode::OK, &value)).into_response();
    apply_conditions(&request.headers, response, Problem::OverrideChanged)
}

fn parse_key<'a>(request: &'a ApiRequest, params: &[Param]) -> Result<KeyRequest<'a>, ApiError> {
    KeyRequest::parse(request, request.path_after(PATH), params, |policy| {
        Permission::Administer(policy)
    })
}

fn to_replacement(body: &SetOverrideBody) -> Result<OverridePatch, ApiError> {
    let value = to_override(body)?;
    if value.is_empty() {
        return Err(Problem::InvalidArgument.with_detail(
            "send `limits`, such as [\"600/min\"] or [\"blocked\"], a `tier`, a `reset_day` or a \
             `timezone`",
        ));
    }
    Ok(OverridePatch::replace(value))
}

fn to_patch(body: &SetOverrideBody) -> Result<OverridePatch, ApiError> {
    let mut patch = OverridePatch::from(to_override(body)?);
    for (field, is_null) in [
        (OverrideField::Limits, body.limits.is_null()),
        (OverrideField::Tier, body.tier.is_null()),
        (OverrideField::ResetDay, body.reset_day.is_null()),
        (OverrideField::Timezone, body.timezone.is_null()),
    ] {
        if is_null {
            patch = patch.clear(field);
        }
    }
    Ok(patch)
}

/// Validates the form of an override. The key's owner validates what depends on the policy, such as
/// whether the tier exists.
fn to_override(body: &SetOverrideBody) -> Result<KeyOverride, ApiError> {
    let invalid = |detail: &str| Err(Problem::InvalidArgument.with_detail(detail));
    let value = match (body.limits.value(), body.tier.value()) {
        (Some(limits), None) => KeyOverride::limits(parse_limits("limits", limits.as_slice())?),
        // A very long name might not fit in a request to the owner.
        (None, Some(tier)) if tier.len() > MAX_POLICY_NAME_BYTES => {
            return invalid("`tier` is too long to be the name of a tier");
        }
        (None, Some(tier)) => KeyOverride::tier(tier),
        (Some(_), Some(_)) => return invalid("send either `limits` or `tier`, not both"),
        (None, None) => KeyOverride::default(),
    };
    if body
        .timezone
        .value()
        .is_some_and(|name| name.len() > MAX_POLICY_NAME_BYTES)
    {
        return invalid("`timezone` is too long to be the name of a time zone");
    }
    let value = KeyOverride {
        expires_in_ms: body.expires_in_ms,
        reset_day: body.reset_day.value().copied(),
        timezone: body.timezone.value().cloned(),
        note: body.note.clone(),
        ..value
    };
    match validate_note(&value) {
        Ok(()) => Ok(value),
        Err(reason) => invalid(&reason),
    }
}

/// Adds the headers and the problems of a conditional change.
fn conditional<'a, 'b>(operation: &'a mut Operation<'b>) -> &'a mut Operation<'b> {
    let header = |name: &str, description: &str| json!({"name": name, "in": "header", "schema": {"type": "string"}, "description": description});
    operation
        .parameter(header(
            "If-Match",
            "Make the change only if the layer's override still has this ETag, or with * if the \
             layer has any override.",
        ))
        .parameter(header(
            "If-None-Match",
            "With *, make the change only if the layer is empty.",
        ))
        .problems(&[Problem::OverrideChanged])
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
            .summary("Read a key's highest override, or the override in a given layer")
            .key_in(location)
            .required_token()
            .query(PARAMS)
            .json_response::<OverrideBody>(200, "The override")
            .header::<String>("ETag", "Identifies this override, for If-Match.")
            .response(304, "The override still has the ETag in If-None-Match")
            .problems(&invalid)
            .problems(OUTAGE)
            .problems(&[Problem::NoOverride, Problem::OverrideChanged]);

        conditional(&mut routes.add(Method::PUT, &path, put, api))
            .id("replaceOverride")
            .summary("Replace one of a key's overrides")
            .key_in(location)
            .description(
                "A key can have one override in each of three layers. An override with the limit \
                 `blocked` goes into the block layer. Any other override is temporary if it has \
                 expires_in_ms, and permanent otherwise. The key keeps its other overrides and its \
                 usage.",
            )
            .required_token()
            .query(SET_PARAMS)
            .json_body::<SetOverrideBody>()
            .json_response::<OverrideChangeBody>(200, "The override was stored durably")
            .problems(&invalid)
            .problems(OUTAGE);

        conditional(&mut routes.add(Method::PATCH, &path, patch, api))
            .id("setOverride")
            .summary("Change some fields of one of a key's overrides")
            .key_in(location)
            .description(
                "The body selects the layer as for PUT. The fields that you send are changed \
                 atomically. If this removes the override's last field, the override is deleted.",
            )
            .required_token()
            .query(SET_PARAMS)
            .json_body::<SetOverrideBody>()
            .json_response::<OverrideChangeBody>(200, "The change was stored durably")
            .problems(&invalid)
            .problems(OUTAGE);

        conditional(&mut routes.add(Method::DELETE, &path, delete, api))
            .id("deleteOverride")
            .summary("Delete one of a key's overrides")
            .key_in(location)
            .required_token()
            .query(DELETE_PARAMS)
            .response(204, "The key no longer has an override in this layer")
            .problems(&invalid)
            .problems(OUTAGE);
    }
}

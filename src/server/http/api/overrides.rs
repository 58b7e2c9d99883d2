//! Sets, reads, deletes and lists the overrides that are stored with keys.

use std::time::Duration;

use axum::body::Body;
use http::StatusCode;
use ratelimit_core::api::{OverrideCursor, OverridePage};
use ratelimit_core::policy::{KeyOverride, MAX_POLICY_NAME_BYTES};
use ratelimit_core::protocol::client::{RequestBody, ResponseBody};

use super::keys::{KeyLocation, KeyRequest};
use super::{ApiRequest, ApiResult};
use crate::auth::Caller;
use crate::http::bodies::{OverrideBody, OverridesBody, SetOverrideBody};
use crate::http::openapi::{OUTAGE, RestOperation as _};
use crate::http::problem::{ApiError, Problem};
use crate::http::request::{Param, bad_request, parse_limits};
use crate::http::response::json;
use crate::openapi::Document;

const PATH: &str = "/v1/overrides/";
const PARAMS: &[Param] = &[Param::Layer, Param::TimeoutMs];
/// The body decides which layer is set.
const PUT_PARAMS: &[Param] = &[Param::TimeoutMs];
const LIST_PARAMS: &[Param] = &[Param::Cursor, Param::Policy, Param::TimeoutMs];

/// A listing stops reading the owners' pages once it has this many overrides.
const TARGET_PAGE_SIZE: usize = 1000;

/// `PUT /v1/overrides/{policy}/{key}`.
pub(in crate::http) async fn put(request: ApiRequest, body: Body) -> Result<StatusCode, ApiError> {
    let key = parse_key(&request, PUT_PARAMS)?;
    let value = to_override(request.parse_body(body).await?)?;
    let command = RequestBody::SetOverride {
        target: key.target(),
        value,
    };
    request.change(&command, key.timeout).await
}

/// `DELETE /v1/overrides/{policy}/{key}`.
pub(in crate::http) async fn delete(request: ApiRequest) -> Result<StatusCode, ApiError> {
    let key = parse_key(&request, PARAMS)?;
    let command = RequestBody::DeleteOverride {
        target: key.target(),
        layer: key.layer,
    };
    request.change(&command, key.timeout).await
}

/// `GET /v1/overrides/{policy}/{key}`.
pub(in crate::http) async fn get(request: ApiRequest) -> ApiResult {
    let key = parse_key(&request, PARAMS)?;
    let command = RequestBody::GetOverride {
        target: key.target(),
    };
    let page = read(&request, &command, key.timeout).await?;
    let mut top_down = page.entries.into_iter();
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

/// `GET /v1/overrides`.
///
/// An owner's page covers only a few slots and is often empty, so this joins as many as it can in
/// half of the timeout. The other half is left for the last of them to finish.
pub(in crate::http) async fn list(request: ApiRequest) -> ApiResult {
    let query = request.query(LIST_PARAMS)?;
    let policy = query.policy.as_deref();
    match policy {
        Some(policy) => request.caller.may_administer(policy)?,
        None => request.caller.may_administer_all()?,
    }

    let first = match query.cursor.as_deref() {
        Some(cursor) => parse_cursor(cursor)?,
        None => OverrideCursor(0),
    };

    let dispatcher = &request.api.dispatcher;
    let timeout = request.api.timeout(&query);
    let deadline = dispatcher.now().plus(timeout);
    let mut overrides = Vec::new();
    let mut next = Some(first);
    while let Some(cursor) = next {
        let command = RequestBody::ListOverrides { cursor: cursor.0 };
        let page = match read(&request, &command, dispatcher.time_until(deadline)).await {
            Ok(page) => page,
            Err(error) if cursor == first => return Err(error),
            // The next request starts here, and reports the error if it persists.
            Err(_) => break,
        };
        let entries = page
            .entries
            .into_iter()
            .filter(|entry| policy.is_none_or(|name| name == entry.policy));
        overrides.extend(entries.map(OverrideBody::from));
        next = page.next;
        if overrides.len() >= TARGET_PAGE_SIZE || dispatcher.time_until(deadline) < timeout / 2 {
            break;
        }
    }

    let body = OverridesBody {
        overrides,
        next_cursor: next.map(|cursor| cursor.to_string()),
    };
    Ok(json(StatusCode::OK, &body).map(Body::from))
}

fn parse_cursor(text: &str) -> Result<OverrideCursor, ApiError> {
    text.parse().map_err(|_| {
        bad_request("invalid `cursor`; send the previous page's `next_cursor`, or none to start")
    })
}

fn parse_key<'a>(request: &'a ApiRequest, params: &[Param]) -> Result<KeyRequest<'a>, ApiError> {
    KeyRequest::parse(request, PATH, params, Caller::may_administer)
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

async fn read(
    request: &ApiRequest,
    command: &RequestBody<'_>,
    timeout: Duration,
) -> Result<OverridePage, ApiError> {
    match request.api.dispatcher.command(command, timeout).await {
        ResponseBody::Overrides { entries, next } => Ok(OverridePage {
            entries,
            next: next.map(OverrideCursor),
        }),
        ResponseBody::Failed(error) => Err(error.into()),
        _ => Err(Problem::Internal.with_detail("unexpected response from the owner")),
    }
}

/// Adds this module's operations to the OpenAPI document.
pub(in crate::http) fn describe(document: &mut Document) {
    document
        .operation("get", "/v1/overrides", "listOverrides")
        .summary("List the stored overrides, one page at a time")
        .description(
            "Repeat the request with next_cursor as cursor until that is null. A page can be \
             empty even if it is not the last.",
        )
        .admin_token()
        .query(LIST_PARAMS)
        .json_response::<OverridesBody>(200, "One page")
        .problems(&[Problem::BadRequest])
        .problems(OUTAGE);

    let invalid = [
        Problem::BadRequest,
        Problem::KeyEmpty,
        Problem::KeyTooLong,
        Problem::InvalidLimit,
        Problem::InvalidArgument,
        Problem::UnknownPolicy,
    ];
    for location in [KeyLocation::Path, KeyLocation::Query] {
        location
            .operation(
                document,
                "get",
                PATH,
                "getOverride",
                "Read a key's top layer, or the one named",
            )
            .admin_token()
            .query(PARAMS)
            .json_response::<OverrideBody>(200, "The override")
            .problems(&invalid)
            .problems(OUTAGE)
            .problems(&[Problem::NoOverride]);

        location
            .operation(
                document,
                "put",
                PATH,
                "setOverride",
                "Replace one layer of a key",
            )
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

        location
            .operation(
                document,
                "delete",
                PATH,
                "deleteOverride",
                "Lift a key's top layer, or the one named",
            )
            .description("Without `layer`, a repeated request lifts the next layer too.")
            .admin_token()
            .query(PARAMS)
            .response(204, "The layer is empty")
            .problems(&invalid)
            .problems(OUTAGE);
    }
}

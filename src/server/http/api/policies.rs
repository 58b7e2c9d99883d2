//! Reads and replaces the cluster's policy file, with an entity tag against lost updates, and
//! reads its earlier versions.

use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use http::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH};
use http::{HeaderMap, Method, StatusCode};
use ratelimit_config::{ConfigError, PolicyFile, Severity, render_policies};
use ratelimit_core::policy::descriptors::DescriptorRules;
use ratelimit_core::protocol::admin::PolicyTag;
use ratelimit_core::protocol::call;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::containment::contain;
use serde_json::json;
use tokio::task::spawn_blocking;

use super::conditions::{EntityTags, apply_conditions};
use super::{ApiRequest, ApiResult, RestApi};
use crate::auth::{Caller, Permission};
use crate::http::bodies::{
    PolicyErrorBody, PolicyErrorsBody, PolicyHistoryBody, PolicyVersionBody,
};
use crate::http::openapi::RestOperation as _;
use crate::http::problem::{ApiError, PROBLEM_JSON, Problem};
use crate::http::request::{Param, bad_request};
use crate::http::response;
use crate::http::routes::Routes;

const TOML: &str = "application/toml";

/// The SDKs send a timeout with every request, so it is accepted. It does not apply: a change of
/// the policies has its own, and must not be cut off from its audit entry.
const PARAMS: &[Param] = &[Param::TimeoutMs];

/// `GET /v1/policies`.
async fn get(request: ApiRequest) -> ApiResult {
    request.caller.authorize(Permission::ViewAny)?;
    request.query(PARAMS)?;
    let dispatcher = &request.dispatcher;
    let active = dispatcher
        .admin()
        .call_node(call::admin::active_policies())
        .await?;
    let tag = entity_tag(active.tag());
    let response = if request.caller.is_limited() {
        // A weak tag never satisfies `If-Match`, so this part cannot replace the whole file by
        // mistake.
        let part = to_canonical(active.text, request.caller).await?;
        policy_file(format!("W/{tag}"), part)
    } else {
        policy_file(tag, active.text)
    };
    apply_conditions(&request.headers, response, Problem::PoliciesChanged)
}

/// `PUT /v1/policies`. The body may have any content type, because few clients know TOML's.
async fn put(request: ApiRequest, body: Body) -> ApiResult {
    request.caller.authorize(Permission::AdministerAll)?;
    let force = request.query(&[Param::TimeoutMs, Param::Force])?.force == Some(true);
    let max_bytes = request.api.limits.max_bulk_body_bytes;
    let body = request.read(body, max_bytes).await?;
    let expected = expected_tags(&request.headers)?;
    let text = match std::str::from_utf8(body.bytes()) {
        Ok(text) => text,
        Err(error) => return Ok(rejection(&format!("the file is not UTF-8: {error}"))),
    };

    // The admin request would report errors as text for a terminal, so look for them first.
    let owned = text.to_owned();
    let parsed = spawn_blocking(move || contain(|| PolicyFile::parse("the body", &owned)))
        .await
        .map_err(|_| WireError::Unavailable)??;
    match parsed {
        Err(error) => return Ok(syntax_errors(&error)),
        Ok(parsed) if parsed.value.is_empty() => {
            return Ok(rejection(
                "the file has no policies, so all checks would fail",
            ));
        }
        Ok(_) => {}
    }

    // This node's copy may be out of date, so the precondition travels with the change.
    let change = call::admin::apply_policies(text, expected, force);
    let response = request.dispatcher.admin().execute(change.request()).await;
    match change.result(response).map_err(WireError::from) {
        Ok(active) => Ok(policy_file(entity_tag(active.tag()), active.text)),
        Err(WireError::Malformed { reason }) => Ok(rejection(&reason)),
        Err(error) => Err(error.into()),
    }
}

/// `GET /v1/policies/history`.
async fn history(request: ApiRequest) -> ApiResult {
    request.caller.authorize(Permission::ViewAny)?;
    request.query(PARAMS)?;
    let dispatcher = &request.dispatcher;
    let history = dispatcher
        .admin()
        .call_node(call::admin::policy_history())
        .await?;
    let versions = history.into_iter().map(|entry| PolicyVersionBody {
        version: entry.version,
        etag: entity_tag(entry.tag()),
        applied_at_ms: entry.applied_at_ms,
        applied_by: entry.applied_by,
    });
    let body = PolicyHistoryBody {
        versions: versions.collect(),
    };
    Ok(response::json(StatusCode::OK, &body))
}

/// `GET /v1/policies/history/{version}`.
async fn version(request: ApiRequest) -> ApiResult {
    request.caller.authorize(Permission::ViewAny)?;
    let is_canonical = request.query(&[Param::Canonical])?.canonical;
    let not_found = || {
        Problem::NotFound
            .with_detail("the cluster has no text of this version; see /v1/policies/history")
    };
    let version = request.path_after("/v1/policies/history/");
    let version = version.parse().map_err(|_| not_found())?;
    let dispatcher = &request.dispatcher;
    let text = dispatcher
        .admin()
        .call_node(call::admin::policy_text(version))
        .await?;
    let text = text.ok_or_else(not_found)?;
    let text = if is_canonical || request.caller.is_limited() {
        to_canonical(text, request.caller).await?
    } else {
        text
    };
    Ok(([(CONTENT_TYPE, TOML), (CACHE_CONTROL, "no-store")], text).into_response())
}

/// Rewrites a policy file so that equal policies have equal text, with one setting on each line.
/// A `caller` that is limited to some policies gets only those, and no Envoy rules.
async fn to_canonical(text: String, caller: Caller) -> Result<String, ApiError> {
    let render = move || {
        let mut set = PolicyFile::parse_stored("the version", &text).ok()?.value;
        if caller.is_limited() {
            set.policies.retain(|name, _| caller.covers(name));
            set.descriptors = DescriptorRules::default();
        }
        Some(render_policies(&set))
    };
    let rendered = spawn_blocking(move || contain(render)).await;
    let rendered = rendered.unwrap_or(Ok(None))?;
    rendered.ok_or_else(|| {
        let detail = "this node's release cannot read that version; ask an upgraded node";
        Problem::Unavailable.with_detail(detail)
    })
}

fn entity_tag(tag: PolicyTag) -> String {
    format!("\"{tag}\"")
}

/// Reads `If-Match` (RFC 9110, section 13.1.1) as a list of tags, or as `None` for `*`. Weak and
/// foreign tags match nothing, and are left out.
fn expected_tags(headers: &HeaderMap) -> Result<Option<Vec<PolicyTag>>, ApiError> {
    if headers.contains_key(IF_NONE_MATCH) {
        return Err(bad_request(
            "a cluster always has a policy file, so send If-Match without If-None-Match",
        ));
    }
    match EntityTags::read(headers, &IF_MATCH) {
        None => Err(Problem::IfMatchRequired.with_detail(
            "send If-Match with the ETag of GET /v1/policies, or `*` to replace any version",
        )),
        Some(EntityTags::Any) => Ok(None),
        Some(EntityTags::List(tags)) => Ok(Some(
            tags.into_iter().filter_map(PolicyTag::parse).collect(),
        )),
    }
}

fn policy_file(tag: String, text: String) -> Response {
    let headers = [(CONTENT_TYPE, TOML), (CACHE_CONTROL, "no-store")];
    (headers, [(ETAG, tag)], text).into_response()
}

fn syntax_errors(error: &ConfigError) -> Response {
    let errors = error
        .diagnostics()
        .iter()
        .filter(|diagnostic| diagnostic.severity == Severity::Error)
        .map(|error| PolicyErrorBody {
            line: error.location.as_ref().map(|location| location.line),
            column: error.location.as_ref().map(|location| location.column),
            message: &error.message,
            hint: error.hint.as_deref(),
        });
    invalid_file(errors.collect())
}

/// Rejects the file as a whole.
fn rejection(message: &str) -> Response {
    invalid_file(vec![PolicyErrorBody {
        line: None,
        column: None,
        message,
        hint: None,
    }])
}

fn invalid_file(errors: Vec<PolicyErrorBody<'_>>) -> Response {
    Problem::InvalidPolicies
        .with_detail("nothing was applied; `errors` lists what is wrong with the file")
        .into_response_with(PolicyErrorsBody { errors })
}

/// Declares this module's operations.
pub(in crate::http) fn add_routes(routes: &mut Routes, api: &Arc<RestApi>) {
    routes
        .add(Method::GET, "/v1/policies", get, api)
        .id("getPolicies")
        .summary("Read the cluster's policy file")
        .required_token()
        .response(200, "The active policy file")
        .content::<String>(TOML)
        .header::<String>("ETag", "Identifies this version, for If-Match.")
        .response(304, "The file still has the ETag in If-None-Match")
        .problems(&[Problem::BadRequest, Problem::PoliciesChanged]);

    routes
        .add(Method::GET, "/v1/policies/history", history, api)
        .id("getPolicyHistory")
        .summary("List the last 20 versions of the policy file")
        .required_token()
        .json_response::<PolicyHistoryBody>(200, "The versions, newest first")
        .problems(&[Problem::BadRequest]);

    routes
        .add(Method::GET, "/v1/policies/history/{version}", version, api)
        .id("getPolicyVersion")
        .summary("Read a version of the policy file")
        .required_token()
        .path_parameter("version", "A version from the history.")
        .query(&[Param::Canonical])
        .response(200, "The policy file of that version")
        .content::<String>(TOML)
        .problems(&[
            Problem::BadRequest,
            Problem::NotFound,
            Problem::Unavailable,
            Problem::StorageFailed,
            Problem::ResponseLost,
        ]);

    let if_match = json!({
        "name": "If-Match",
        "in": "header",
        "required": true,
        "schema": {"type": "string"},
        "description": "The ETag of the version that was edited, or * to replace any version.",
    });
    routes
        .add(Method::PUT, "/v1/policies", put, api)
        .id("putPolicies")
        .summary("Replace the cluster's policy file")
        .required_token()
        .parameter(if_match)
        .query(&[Param::Force])
        .body::<String>(TOML)
        .body::<String>("text/plain")
        .response(200, "The active policy file")
        .content::<String>(TOML)
        .header::<String>("ETag", "Identifies this version, for If-Match.")
        .problems(&[Problem::InvalidPolicies])
        .extend_content::<PolicyErrorsBody<'_>>(PROBLEM_JSON)
        .problems(&[
            Problem::BadRequest,
            Problem::BodyTimeout,
            Problem::BodyTooLarge,
            Problem::CommandRefused,
            Problem::PoliciesChanged,
            Problem::IfMatchRequired,
            Problem::Overloaded,
            Problem::Unavailable,
            Problem::StorageFailed,
            Problem::ResponseLost,
        ]);
}

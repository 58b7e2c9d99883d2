//! Reads and replaces the cluster's policy file, with an entity tag against lost updates.

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use http::HeaderMap;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, IF_MATCH};
use ratelimit_core::protocol::admin::{ActivePolicies, AdminRequest, AdminResponse};
use ratelimit_core::protocol::error::WireError;
use ratelimit_engine::config::{ConfigError, PolicyFile, Severity};
use serde_json::json;
use tokio::task::spawn_blocking;

use super::{ApiRequest, ApiResult};
use crate::http::bodies::{PolicyErrorBody, PolicyErrorsBody};
use crate::http::openapi::RestOperation as _;
use crate::http::problem::{ApiError, PROBLEM_JSON, Problem};
use crate::openapi::Document;

const TOML: &str = "application/toml";

/// `GET /v1/policies`.
pub(in crate::http) async fn get(request: ApiRequest) -> ApiResult {
    request.caller.may_administer_all()?;
    let active = execute(&request, &AdminRequest::ActivePolicies).await?;
    Ok(policy_file(active))
}

/// `PUT /v1/policies`. The body may have any content type, because few clients know TOML's.
pub(in crate::http) async fn put(request: ApiRequest, body: Body) -> ApiResult {
    request.caller.may_administer_all()?;
    let max_bytes = request.api.limits.max_bulk_body_bytes;
    let body = request.read(body, max_bytes).await?;
    let active = execute(&request, &AdminRequest::ActivePolicies).await?;
    check_precondition(&request.headers, &active)?;
    let text = match std::str::from_utf8(body.bytes()) {
        Ok(text) => text,
        Err(error) => return Ok(rejection(&format!("the file is not UTF-8: {error}"))),
    };

    // The admin request would report errors as text for a terminal, so look for them first.
    let owned = text.to_owned();
    let parsed = spawn_blocking(move || PolicyFile::parse("the body", &owned))
        .await
        .map_err(|_| WireError::Unavailable)?;
    match parsed {
        Err(error) => return Ok(syntax_errors(&error)),
        Ok(parsed) if parsed.value.is_empty() => {
            return Ok(rejection(
                "the file has no policies, so all checks would fail",
            ));
        }
        Ok(_) => {}
    }

    let replace = AdminRequest::PolicyReplace((active.version, active.hash), text);
    match execute(&request, &replace).await {
        Ok(applied) => Ok(policy_file(applied)),
        Err(WireError::Malformed { reason }) => Ok(rejection(&reason)),
        Err(error @ WireError::CommandRefused { .. }) => {
            // If another change was applied meanwhile, report that as a failed precondition.
            let active = execute(&request, &AdminRequest::ActivePolicies).await?;
            check_precondition(&request.headers, &active)?;
            Err(error.into())
        }
        Err(error) => Err(error.into()),
    }
}

async fn execute(
    request: &ApiRequest,
    command: &AdminRequest<'_>,
) -> Result<ActivePolicies, WireError> {
    match request
        .api
        .dispatcher
        .backend()
        .admin(command, &request.actor())
        .await
    {
        AdminResponse::ActivePolicies(active) | AdminResponse::Applied(active) => Ok(active),
        AdminResponse::Failed(error) => Err(error),
        other => unreachable!("{other:?} does not answer a request about the policy file"),
    }
}

fn entity_tag(active: &ActivePolicies) -> String {
    format!("\"{}\"", active.tag())
}

/// Evaluates `If-Match` (RFC 9110, section 13.1.1).
fn check_precondition(headers: &HeaderMap, active: &ActivePolicies) -> Result<(), ApiError> {
    if !headers.contains_key(IF_MATCH) {
        return Err(Problem::IfMatchRequired.with_detail(
            "send If-Match with the ETag of GET /v1/policies, or `*` to replace any version",
        ));
    }
    let current = entity_tag(active);
    let matches = headers
        .get_all(IF_MATCH)
        .into_iter()
        .flat_map(|value| value.as_bytes().split(|&byte| byte == b','))
        .map(<[u8]>::trim_ascii)
        .any(|tag| tag == b"*" || tag == current.as_bytes());
    if matches {
        return Ok(());
    }
    Err(Problem::PoliciesChanged.with_detail(format!(
        "the active policies have the ETag {current}; get them again and repeat your change"
    )))
}

fn policy_file(active: ActivePolicies) -> Response {
    let headers = [(CONTENT_TYPE, TOML), (CACHE_CONTROL, "no-store")];
    (headers, [(ETAG, entity_tag(&active))], active.text).into_response()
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
        .into_http_with(PolicyErrorsBody { errors })
        .map(Body::from)
}

/// Adds this module's operations to the OpenAPI document.
pub(in crate::http) fn describe(document: &mut Document) {
    document
        .operation("get", "/v1/policies", "getPolicies")
        .summary("Read the cluster's policy file")
        .admin_token()
        .response(200, "The active policy file")
        .content::<String>(TOML)
        .header::<String>("ETag", "Identifies this version, for If-Match.");

    let if_match = json!({
        "name": "If-Match",
        "in": "header",
        "required": true,
        "schema": {"type": "string"},
        "description": "The ETag of the version that was edited, or * to replace any version.",
    });
    document
        .operation("put", "/v1/policies", "putPolicies")
        .summary("Replace the cluster's policy file")
        .admin_token()
        .parameter(if_match)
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

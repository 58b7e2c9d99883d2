//! Explains one key: what decides its limits, and when its next check would be allowed.

use std::sync::Arc;

use http::{Method, StatusCode};
use ratelimit_core::api::send;
use ratelimit_core::protocol::call;
use ratelimit_core::protocol::client::PolicyRef;
use ratelimit_presentation::json::ExplanationBody;

use super::keys::KeyRequest;
use super::{ApiRequest, ApiResult, RestApi, without_namespace};
use crate::auth::Permission;
use crate::http::openapi::{INVALID_CHECK, KeyLocation, OUTAGE, RestOperation as _};
use crate::http::request::Param;
use crate::http::response::json;
use crate::http::routes::Routes;

const PATH: &str = "/v1/explanations/";
const PARAMS: &[Param] = &[Param::Limit, Param::Literal, Param::TimeoutMs];

/// `GET /v1/explanations/{policy}/{key}`.
async fn get(request: ApiRequest) -> ApiResult {
    let key = KeyRequest::parse(&request, request.path_after(PATH), PARAMS, |policy| {
        match without_namespace(policy) {
            name if name == policy => Permission::ReadUsage(policy),
            // A client has no access to the inline keys of other protocols.
            name => Permission::View(name),
        }
    })?;
    let target = key.target_by_full_name();
    let policy = match target.plain_policy() {
        PolicyRef::Named(name) => name,
        PolicyRef::Inline { .. } => key.policy(),
    };
    let call = call::key::explain(target);
    let explanation = send(&request.dispatcher, call, key.timeout).await?;

    let mut body = ExplanationBody::new(policy, explanation);
    if !request.caller.may_view() {
        body.settings = None;
    }
    Ok(json(StatusCode::OK, &body))
}

/// Declares this module's operations.
pub(in crate::http) fn add_routes(routes: &mut Routes, api: &Arc<RestApi>) {
    for location in [KeyLocation::Path, KeyLocation::Query] {
        routes
            .add(Method::GET, &location.path(PATH), get, api)
            .id("explainKey")
            .summary("Read what decides a key's limits, and when its next check would be allowed")
            .key_in(location)
            .description("It takes no permits. Only a viewer or an admin gets the key's settings.")
            .client_token()
            .query(PARAMS)
            .json_response::<ExplanationBody>(200, "The explanation")
            .problems(INVALID_CHECK)
            .problems(OUTAGE);
    }
}

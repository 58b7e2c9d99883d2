//! Charges: the cost of work that has been done, counted in full and even beyond the limit.

use std::sync::Arc;

use axum::body::Body;
use http::{Method, StatusCode};
use ratelimit_core::api::charge_each;
use ratelimit_presentation::json::{ChargeBody, ChargesBody};

use super::checks::validate_charges;
use super::{ApiRequest, ApiResult, RestApi};
use crate::frontend::openapi::JSON;
use crate::http::bodies::ChargeRequestBody;
use crate::http::openapi::{OUTAGE, RestOperation as _};
use crate::http::problem::{Problem, json_response};
use crate::http::request::{Param, parse_json};
use crate::http::routes::Routes;

/// `POST /v1/charge`.
async fn charge(request: ApiRequest, body: Body) -> ApiResult {
    let timeout = request.timeout()?;
    let body = request.read_json(body).await?;
    let ChargeRequestBody { checks } = parse_json(body.bytes())?;
    let checks = validate_charges(&request, &checks)?;

    let dispatcher = Arc::new(request.dispatcher.clone());
    let decisions = charge_each(dispatcher, &checks, timeout).await?;
    let charges = checks
        .iter()
        .zip(&decisions)
        .map(|(check, decision)| ChargeBody::new(check.target.policy.name(), decision))
        .collect();
    let response = json_response(StatusCode::OK, JSON, &ChargesBody { charges });
    Ok(response)
}

/// Declares this module's operations.
pub(in crate::http) fn add_routes(routes: &mut Routes, api: &Arc<RestApi>) {
    routes
        .add(Method::POST, "/v1/charge", charge, api)
        .id("charge")
        .summary("Count the cost of work that has been done, even beyond the limit")
        .description(
            "A charge is never denied, and never fails open. If an error has \
             may_have_counted set, do not send the charge again, because it could count twice.",
        )
        .client_token()
        .query(&[Param::TimeoutMs])
        .json_body::<ChargeRequestBody<'_>>()
        .json_response::<ChargesBody<'_>>(200, "All costs were counted")
        .problems(&[
            Problem::BadRequest,
            Problem::KeyEmpty,
            Problem::KeyTooLong,
            Problem::InlineLimitsDisabled,
            Problem::InvalidLimit,
            Problem::BatchTooLarge,
            Problem::UnknownPolicy,
            Problem::NewKeyRefused,
        ])
        .problems(OUTAGE);
}

//! Reservations: estimates that are counted at once, and settled or cancelled later.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures_util::future::join_all;
use http::{Method, StatusCode};
use ratelimit_core::api::{ReservationHandle, reserve_atomic};
use ratelimit_core::protocol::client::MAX_BATCH_SIZE;
use ratelimit_core::protocol::error::WireError;
use ratelimit_presentation::json::DecisionsBody;
use serde_json::json;
use serde_json::value::RawValue;

use super::checks::{ATOMIC_PARAMS, ValidChecks, check_count, too_many};
use super::waiter::{WaitParams, Waiter};
use super::{ApiRequest, ApiResult, RestApi, validate_id};
use crate::auth::Permission;
use crate::http::bodies::{
    MAX_TTL_MS, OpenReservation, ReserveBody, SettleBody, SettlementBody, SettlementResults,
    SettlementsBody,
};
use crate::http::openapi::{ATOMIC_DENIAL, INVALID_CHECK, OUTAGE, RestOperation as _};
use crate::http::problem::{ApiError, Problem};
use crate::http::request::{Param, bad_request, parse_json, require_json};
use crate::http::response::json;
use crate::http::routes::Routes;

/// `POST /v1/reservations`.
async fn reserve(request: ApiRequest, body: Body) -> ApiResult {
    let api = &request.api;
    let query = request.query(ATOMIC_PARAMS)?;
    let timeout = api.timeout(&query);
    let body = request.read_json(body).await?;
    let ReserveBody {
        checks,
        ttl_ms,
        id,
        wait_ms,
        waited_ms,
    } = parse_json(body.bytes())?;
    let ttl = match ttl_ms {
        None => None,
        Some(ms @ 1..=MAX_TTL_MS) => Some(Duration::from_millis(ms)),
        Some(_) => {
            let detail = format!("`ttl_ms` must be from 1 to {MAX_TTL_MS} (one day)");
            return Err(bad_request(detail));
        }
    };

    validate_id("id", id.as_deref())?;
    let id = id.map(|id| request.caller.scope_reservation_id(&id));
    let id = id.as_deref();

    let ValidChecks { checks } = ValidChecks::new(&request, &checks)?;
    if let Some(wait) = WaitParams::merge(&query, wait_ms, waited_ms)? {
        let waiter = Waiter::new(&request, &checks, wait, timeout)?;
        drop((request, body));
        return Box::pin(waiter.reserve(ttl, id)).await;
    }

    let backend = Arc::new(request.dispatcher.clone());
    let (outcome, reservation) = reserve_atomic(backend, &checks, ttl, id, timeout).await;
    let token_key = request.dispatcher.token_key();
    let open = reservation.map(|handle| OpenReservation::new(token_key, &handle));
    let decision = outcome.into_result()?;
    Ok(api
        .renderer
        .atomic(&checks, &decision, open, StatusCode::CREATED))
}

/// `POST /v1/reservations/{token}/settle`.
async fn settle(request: ApiRequest, body: Body) -> Result<StatusCode, ApiError> {
    let timeout = request.timeout()?;
    let SettleBody { costs } = request.parse_body(body).await?;
    settle_one(&request, token_in_path(&request), &costs, timeout).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /v1/settlements`.
async fn settle_each(request: ApiRequest, body: Body) -> ApiResult {
    let timeout = request.timeout()?;
    require_json(&request.headers)?;
    let max_bytes = request.api.limits.max_bulk_body_bytes;
    let body = request.read(body, max_bytes).await?;
    let SettlementsBody { requests } = parse_json(body.bytes())?;
    check_count("requests", requests.len(), MAX_BATCH_SIZE)?;

    let parse = |text| parse_json::<SettlementBody<'_>>(RawValue::get(text).as_bytes());
    let settlements: Vec<_> = requests.into_iter().map(parse).collect();
    let costs = settlements.iter().flatten().map(|it| it.costs.len()).sum();
    if costs > MAX_BATCH_SIZE {
        return Err(too_many("costs", costs, MAX_BATCH_SIZE));
    }

    let pending = settlements.into_iter().map(async |settlement| {
        let SettlementBody { reservation, costs } = settlement?;
        settle_one(&request, &reservation, &costs, timeout).await
    });
    let errors = join_all(pending).await.into_iter().map(Result::err);
    let results = errors.map(|error| Some(error?.into_body(()))).collect();
    Ok(json(StatusCode::OK, &SettlementResults { results }))
}

async fn settle_one(
    request: &ApiRequest,
    token: &str,
    costs: &[u64],
    timeout: Duration,
) -> Result<(), ApiError> {
    let reservation = open_token(request, token)?;
    let expected = reservation.check_count();
    if costs.len() != expected {
        return Err(bad_request(format!(
            "`costs` must have one entry for each of the reservation's checks: {expected}, not {}",
            costs.len()
        )));
    }
    Ok(reservation
        .settle(&request.dispatcher, costs, timeout)
        .await?)
}

/// `POST /v1/reservations/{token}/renew`.
async fn renew(request: ApiRequest, body: Body) -> Result<StatusCode, ApiError> {
    let dispatcher = &request.dispatcher;
    let timeout = request.timeout()?;
    let advice = "a reservation keeps the `ttl_ms` with which it was made";
    request.reject_body(body, advice).await?;
    let reservation = open_token(&request, token_in_path(&request))?;
    reservation.renew(dispatcher, timeout).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `DELETE /v1/reservations/{token}`.
async fn cancel(request: ApiRequest, body: Body) -> Result<StatusCode, ApiError> {
    let dispatcher = &request.dispatcher;
    let timeout = request.timeout()?;
    let advice = "to refund only a part of a reservation, settle it";
    request.reject_body(body, advice).await?;
    let reservation = open_token(&request, token_in_path(&request))?;
    reservation.cancel(dispatcher, timeout).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn token_in_path(request: &ApiRequest) -> &str {
    let path = request.path_after("/v1/reservations/");
    path.split_once('/').map_or(path, |(token, _)| token)
}

/// Verifies a token, and that the caller may use all of its policies. A forged token gets the same
/// error as one that is no longer open.
fn open_token(request: &ApiRequest, token: &str) -> Result<ReservationHandle, ApiError> {
    let token_key = request.dispatcher.token_key();
    let reservation = token_key.open(token).ok_or(WireError::UnknownReservation)?;
    for target in reservation.targets() {
        request
            .caller
            .authorize(Permission::Check(target.policy.name()))?;
    }
    Ok(reservation)
}

/// Declares this module's operations.
pub(in crate::http) fn add_routes(routes: &mut Routes, api: &Arc<RestApi>) {
    let returned_token = json!({"token": "$response.body#/reservation"});
    routes
        .add(Method::POST, "/v1/reservations", reserve, api)
        .id("reserve")
        .summary("Reserve estimated costs, to be settled later")
        .client_token()
        .query(ATOMIC_PARAMS)
        .json_body::<ReserveBody<'_>>()
        .json_response::<DecisionsBody<'_>>(201, "All estimates were counted")
        .link("settle", &returned_token)
        .link("renew", &returned_token)
        .link("cancel", &returned_token)
        .quota_headers()
        .denial::<DecisionsBody<'_>>(ATOMIC_DENIAL)
        .problems(INVALID_CHECK)
        .problems(OUTAGE)
        .problems(&[
            Problem::TooManyReservations,
            Problem::KeyOverloaded,
            Problem::NewKeyRefused,
            Problem::QueueFull,
        ]);

    let token = "The reservation's token, which is valid at any node.";
    routes
        .add(Method::POST, "/v1/reservations/{token}/settle", settle, api)
        .id("settle")
        .summary("Replace a reservation's estimates with the real costs")
        .client_token()
        .path_parameter("token", token)
        .query(&[Param::TimeoutMs])
        .json_body::<SettleBody>()
        .response(204, "The reservation was settled")
        .problems(&[Problem::BadRequest, Problem::UnknownReservation])
        .problems(OUTAGE);

    routes
        .add(Method::POST, "/v1/settlements", settle_each, api)
        .id("settleEach")
        .summary("Settle unrelated reservations in one round trip")
        .optional_token()
        .query(&[Param::TimeoutMs])
        .json_body::<SettlementsBody<'_>>()
        .json_response::<SettlementResults>(200, "One result per request, in order")
        .problems(&[
            Problem::Unauthorized,
            Problem::BadRequest,
            Problem::BatchTooLarge,
            Problem::Overloaded,
        ]);

    routes
        .add(Method::POST, "/v1/reservations/{token}/renew", renew, api)
        .id("renew")
        .summary("Restart a reservation's time to live")
        .client_token()
        .path_parameter("token", token)
        .query(&[Param::TimeoutMs])
        .response(204, "The reservation was renewed")
        .problems(&[Problem::BadRequest, Problem::UnknownReservation])
        .problems(OUTAGE);

    routes
        .add(Method::DELETE, "/v1/reservations/{token}", cancel, api)
        .id("cancel")
        .summary("Cancel a reservation, and refund its estimates")
        .client_token()
        .path_parameter("token", token)
        .query(&[Param::TimeoutMs])
        .response(204, "The reservation was cancelled")
        .problems(&[Problem::BadRequest, Problem::UnknownReservation])
        .problems(OUTAGE);
}

//! The same as Gubernator's gateway has it: JSON with the names of the fields as they are in
//! `gubernator.proto` or in camel case, 64-bit numbers or strings, flags as numbers or by
//! name. Answers have the former names, numbers as strings, and all fields.

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use tonic::{Code, Status};

use super::messages::{GetRateLimitsReq, LimitStatus, RateLimitResp};
use super::plan::{ALGORITHMS, BEHAVIORS};
use super::service::GubernatorService;
use crate::protocol::object::Object;
use crate::server::grpc::deadline;
use crate::server::grpc::routes::MAX_MESSAGE_BYTES;
use crate::server::service::Backend;

/// `POST /v1/GetRateLimits`.
pub(in crate::server::grpc) async fn get_rate_limits<S: Backend>(
    State(edge): State<GubernatorService<S>>,
    body: Result<Bytes, BytesRejection>,
) -> Response {
    let body = match body {
        Ok(body) => body,
        Err(why) => return unread(why),
    };
    let asked = match serde_json::from_slice::<Object<GetRateLimitsReq>>(&body) {
        Ok(Object(asked)) => asked,
        Err(error) => return failed(&Status::invalid_argument(error.to_string())),
    };
    match edge
        .get_rate_limits(&asked.requests, deadline::LONGEST)
        .await
    {
        Ok(responses) => {
            let responses = responses.into_iter().map(Item::from).collect();
            Json(Answered { responses }).into_response()
        }
        Err(status) => failed(&status),
    }
}

/// `GET /v1/HealthCheck`.
pub(in crate::server::grpc) async fn health_check<S: Backend>(
    State(edge): State<GubernatorService<S>>,
) -> Response {
    Json(edge.health().await).into_response()
}

/// Why a request is refused: a web page has its visitor's browser send it.
#[derive(Debug)]
pub(in crate::server::grpc) struct OfWebPage;

impl IntoResponse for OfWebPage {
    fn into_response(self) -> Response {
        let why = "web pages may not ask here; ask without the header Origin";
        told(StatusCode::FORBIDDEN, &Status::permission_denied(why))
    }
}

/// The answer to a body that did not come in whole.
fn unread(why: BytesRejection) -> Response {
    let http = why.status();
    if http == StatusCode::PAYLOAD_TOO_LARGE {
        let why = format!("a body has at most {MAX_MESSAGE_BYTES} bytes; send several requests");
        return told(http, &Status::out_of_range(why));
    }
    let status = Status::from_error(why.into());
    let http = match status.code() {
        Code::DeadlineExceeded => StatusCode::REQUEST_TIMEOUT,
        Code::ResourceExhausted => StatusCode::SERVICE_UNAVAILABLE,
        _ => http,
    };
    told(http, &status)
}

fn failed(status: &Status) -> Response {
    let http = match status.code() {
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    told(http, status)
}

fn told(http: StatusCode, status: &Status) -> Response {
    let failed = Failed {
        code: status.code() as i32,
        message: status.message(),
        details: [],
    };
    (http, Json(failed)).into_response()
}

/// Text, or nothing if it is null.
pub(super) fn text<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    Option::deserialize(input).map(Option::unwrap_or_default)
}

/// A number as [`Number`] reads it, or nothing if it is null.
pub(super) fn number<'de, D, T>(input: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: From<i64> + Default,
{
    let number = Option::<Number>::deserialize(input)?;
    Ok(number.map(|it| T::from(it.0)).unwrap_or_default())
}

/// A 64-bit number, or one in a string.
#[derive(Debug, Clone, Copy)]
struct Number(i64);

#[derive(Deserialize)]
#[serde(untagged)]
enum NumberOrText {
    Number(i64),
    Text(String),
}

impl<'de> Deserialize<'de> for Number {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let wrong = || D::Error::custom("a whole number of 64 bits is wanted");
        match NumberOrText::deserialize(input).map_err(|_| wrong())? {
            NumberOrText::Number(number) => Ok(Self(number)),
            NumberOrText::Text(text) => text.parse().map(Self).map_err(|_| wrong()),
        }
    }
}

pub(super) fn algorithm<'de, D: Deserializer<'de>>(input: D) -> Result<i32, D::Error> {
    word(input, &ALGORITHMS, "no algorithm is called so")
}

pub(super) fn behavior<'de, D: Deserializer<'de>>(input: D) -> Result<i32, D::Error> {
    word(input, &BEHAVIORS, "no behavior is called so")
}

/// A number, or what a name stands for.
fn word<'de, D: Deserializer<'de>>(
    input: D,
    words: &[(&str, i32)],
    wrong: &str,
) -> Result<i32, D::Error> {
    let wrong = || D::Error::custom(wrong);
    match Option::<NumberOrText>::deserialize(input).map_err(|_| wrong())? {
        None => Ok(0),
        Some(NumberOrText::Number(number)) => i32::try_from(number).map_err(|_| wrong()),
        Some(NumberOrText::Text(text)) => words
            .iter()
            .find(|(name, _)| *name == text)
            .map(|(_, number)| *number)
            .ok_or_else(wrong),
    }
}

#[derive(Debug, Serialize)]
struct Answered {
    responses: Vec<Item>,
}

#[derive(Debug, Serialize)]
struct Item {
    status: &'static str,
    limit: String,
    remaining: String,
    reset_time: String,
    error: String,
    metadata: Nothing,
}

/// An object without fields.
#[derive(Debug, Serialize)]
struct Nothing {}

impl From<RateLimitResp> for Item {
    fn from(answer: RateLimitResp) -> Self {
        let status = match answer.status() {
            LimitStatus::UnderLimit => "UNDER_LIMIT",
            LimitStatus::OverLimit => "OVER_LIMIT",
        };
        Self {
            status,
            limit: answer.limit.to_string(),
            remaining: answer.remaining.to_string(),
            reset_time: answer.reset_time.to_string(),
            error: answer.error,
            metadata: Nothing {},
        }
    }
}

#[derive(Debug, Serialize)]
struct Failed<'a> {
    code: i32,
    message: &'a str,
    details: [(); 0],
}

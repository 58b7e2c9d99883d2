//! What the JSON forms of the Envoy and Gubernator services have in common.

use std::str::FromStr;

use axum::Json;
use axum::extract::rejection::BytesRejection;
use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use super::call::MAX_MESSAGE_BYTES;

/// An integer or an enum, which protobuf's JSON mapping allows in both forms.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "expected an integer or a string")]
pub(super) enum NumberOrString {
    Number(i64),
    String(String),
}

impl NumberOrString {
    /// Returns `None` unless this is an integer that fits into `T`.
    pub(super) fn integer<T: TryFrom<i64> + FromStr>(&self) -> Option<T> {
        match self {
            Self::Number(number) => T::try_from(*number).ok(),
            Self::String(text) => text.parse().ok(),
        }
    }
}

pub(super) fn body_error(rejection: BytesRejection) -> Response {
    let http_status = rejection.status();
    if http_status == StatusCode::PAYLOAD_TOO_LARGE {
        let message = format!("the body exceeds {MAX_MESSAGE_BYTES} bytes; split the request");
        return gateway_error(http_status, &Status::out_of_range(message));
    }
    let status = Status::from_error(rejection.into());
    let http_status = match status.code() {
        Code::DeadlineExceeded => StatusCode::REQUEST_TIMEOUT,
        Code::ResourceExhausted => StatusCode::SERVICE_UNAVAILABLE,
        _ => http_status,
    };
    gateway_error(http_status, &status)
}

/// Renders a gRPC status as grpc-gateway does.
pub(super) fn gateway_error(http_status: StatusCode, status: &Status) -> Response {
    #[derive(Serialize)]
    struct GatewayError<'a> {
        code: i32,
        message: &'a str,
        details: [(); 0],
    }
    let body = GatewayError {
        code: status.code() as i32,
        message: status.message(),
        details: [],
    };
    (http_status, Json(body)).into_response()
}

//! Protobuf's JSON mapping, and gRPC statuses as JSON.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use axum::Json;
use axum::extract::rejection::BytesRejection;
use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize};
use tonic::Status;

use super::call::MAX_MESSAGE_BYTES;
use crate::frontend::long_key::escape_invalid_utf8;

/// An integer or an enum, which protobuf's JSON mapping allows in both forms.
#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "expected an integer or a string")]
pub(super) enum NumberOrString {
    Number(i64),
    String(String),
}

impl JsonSchema for NumberOrString {
    fn schema_name() -> Cow<'static, str> {
        "NumberOrString".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"type": ["integer", "string"]})
    }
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

/// A JSON string, which may contain invalid UTF-8 and unpaired surrogates.
#[derive(Debug, Default)]
pub(super) struct RawString(pub(super) Vec<u8>);

impl RawString {
    pub(super) fn into_text(self) -> String {
        escape_invalid_utf8(&self.0).into_owned()
    }
}

impl<'de> Deserialize<'de> for RawString {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bytes(RawStringVisitor)
    }
}

struct RawStringVisitor;

impl Visitor<'_> for RawStringVisitor {
    type Value = RawString;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<RawString, E> {
        Ok(RawString(bytes.to_vec()))
    }
}

/// Says why a body could not be received.
pub(super) fn body_error(rejection: BytesRejection) -> Status {
    if rejection.status() == StatusCode::PAYLOAD_TOO_LARGE {
        let message = format!("the body exceeds {MAX_MESSAGE_BYTES} bytes; split the request");
        return Status::out_of_range(message);
    }
    Status::from_error(rejection.into())
}

/// A gRPC status, in the format of grpc-gateway.
#[derive(Serialize, JsonSchema)]
pub(super) struct GatewayError<'a> {
    code: i32,
    message: &'a str,
    #[schemars(with = "Vec<serde_json::Value>", extend("items" = {}))]
    details: [(); 0],
}

/// Renders a gRPC status as grpc-gateway does.
pub(super) fn gateway_error(http_status: StatusCode, status: &Status) -> Response {
    let body = GatewayError {
        code: status.code() as i32,
        message: status.message(),
        details: [],
    };
    (http_status, Json(body)).into_response()
}

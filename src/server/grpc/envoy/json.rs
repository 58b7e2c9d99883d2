//! `POST /json` and `GET /healthcheck`, as envoyproxy/ratelimit serves them.
//!
//! Messages follow protobuf's JSON mapping. A request may use snake case or camel case, and strings
//! for integers, but no unknown fields. A response uses camel case and omits default values.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use http::request::Parts;
use http::{Method, StatusCode};
use ratelimit_core::protocol::object::Object;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Status};

use super::messages::{
    self, Entry, Kind, QuotaMode, RateLimitDescriptor, RateLimitOverride, RateLimitRequest,
    RateLimitResponse, Unit,
};
use super::{EnvoyService, unknown_quota_mode};
use crate::frontend::openapi::{Document, JSON};
use crate::grpc::call::MAX_MESSAGE_BYTES;
use crate::grpc::gateway::{GatewayError, NumberOrString, RawString, body_error, gateway_error};
use crate::grpc::health::ReadyWatch;

pub(super) const JSON_PATH: &str = "/json";
const HEALTH_PATH: &str = "/healthcheck";

pub(in crate::grpc) fn json_routes(service: Arc<EnvoyService>, ready: ReadyWatch) -> Router {
    Router::new()
        .route(JSON_PATH, post(should_rate_limit).with_state(service))
        .route(HEALTH_PATH, get(health_check).with_state(ready))
        .layer(DefaultBodyLimit::max(MAX_MESSAGE_BYTES))
}

async fn health_check(State(ready): State<ReadyWatch>) -> Response {
    if ready.is_ready().await {
        "OK".into_response()
    } else {
        StatusCode::INTERNAL_SERVER_ERROR.into_response()
    }
}

async fn should_rate_limit(
    State(service): State<Arc<EnvoyService>>,
    head: Parts,
    body: Result<Bytes, BytesRejection>,
) -> Response {
    let body = match body {
        Ok(body) => body,
        Err(rejection) => return json_response(&service.refuse(0, &body_error(rejection))),
    };

    let json = match serde_json::from_slice(&body) {
        Ok(Object(json)) => json,
        Err(error) => {
            service.counters.failures.record_invalid_json();
            return error_response(&Status::invalid_argument(error.to_string()));
        }
    };

    let Some(mode) = quota_mode(&json) else {
        service.counters.failures.record_invalid_json();
        return error_response(&unknown_quota_mode());
    };

    // A number that is out of range may come from an end user, as a size does.
    let message = match to_message(json, mode) {
        Ok(message) => message,
        Err(status) => {
            let mut refusal = service.refuse(0, &status);
            refusal.set_quota_mode(mode);
            return json_response(&refusal);
        }
    };

    let metadata = MetadataMap::from_headers(head.headers);
    let request = Request::from_parts(metadata, head.extensions, message);
    match service.should_rate_limit(request).await {
        Ok(response) => json_response(response.get_ref()),
        Err(status) => error_response(&status),
    }
}

pub(super) fn json_response(response: &RateLimitResponse) -> Response {
    let http_status = if response.overall_code() == messages::Code::OverLimit {
        StatusCode::TOO_MANY_REQUESTS
    } else {
        StatusCode::OK
    };
    (http_status, Json(JsonResponse::new(response))).into_response()
}

/// envoyproxy/ratelimit responds with 400 to every failure. Here that is only for a bad request.
fn error_response(status: &Status) -> Response {
    let http_status = match status.code() {
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    gateway_error(http_status, status)
}

/// `envoy.service.ratelimit.v3.RateLimitRequest` in protobuf's JSON mapping.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
// A schema cannot list aliases, so it has to allow unknown fields.
#[schemars(rename = "EnvoyRequest", rename_all = "camelCase", !deny_unknown_fields)]
struct JsonRequest {
    #[schemars(with = "String", length(min = 1))]
    domain: Option<String>,
    #[schemars(with = "Vec<JsonDescriptor>", length(min = 1))]
    descriptors: Option<Vec<Object<JsonDescriptor>>>,
    #[serde(alias = "hitsAddend")]
    #[schemars(range(min = 0, max = u32::MAX), extend("format" = "int64"))]
    hits_addend: Option<NumberOrString>,
    #[serde(alias = "quotaMode")]
    quota_mode: Option<NumberOrString>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "EnvoyDescriptor", rename_all = "camelCase", !deny_unknown_fields)]
struct JsonDescriptor {
    #[schemars(with = "Option<Vec<JsonEntry>>")]
    entries: Option<Vec<Object<JsonEntry>>>,
    #[schemars(with = "Option<JsonLimit>")]
    limit: Option<Object<JsonLimit>>,
    #[serde(alias = "hitsAddend")]
    #[schemars(range(min = 0), extend("format" = "int64"))]
    hits_addend: Option<NumberOrString>,
    #[serde(alias = "isNegativeHits")]
    is_negative_hits: Option<bool>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "EnvoyEntry")]
struct JsonEntry {
    #[schemars(with = "Option<String>")]
    key: Option<RawString>,
    #[schemars(with = "Option<String>")]
    value: Option<RawString>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "EnvoyLimit", rename_all = "camelCase", !deny_unknown_fields)]
struct JsonLimit {
    #[serde(alias = "requestsPerUnit")]
    #[schemars(range(min = 0), extend("format" = "int64"))]
    requests_per_unit: Option<NumberOrString>,
    #[schemars(with = "NumberOrString")]
    unit: Option<NumberOrString>,
}

/// Returns `None` if the request has an unknown mode.
fn quota_mode(request: &JsonRequest) -> Option<QuotaMode> {
    match &request.quota_mode {
        None => Some(QuotaMode::Default),
        Some(NumberOrString::String(name)) => QuotaMode::from_name(name),
        Some(number) => QuotaMode::try_from(number.integer::<i32>()?).ok(),
    }
}

fn to_message(request: JsonRequest, mode: QuotaMode) -> Result<RateLimitRequest, Status> {
    let descriptors = request.descriptors.into_iter().flatten();
    Ok(RateLimitRequest {
        domain: request.domain.unwrap_or_default(),
        descriptors: descriptors.map(descriptor).collect::<Result<_, _>>()?,
        hits_addend: unsigned(request.hits_addend, "hits_addend")?.unwrap_or(0),
        quota_mode: mode.into(),
    })
}

fn descriptor(Object(json): Object<JsonDescriptor>) -> Result<RateLimitDescriptor, Status> {
    let entry = |Object(entry): Object<JsonEntry>| Entry {
        key: entry.key.unwrap_or_default().into_text(),
        value: entry.value.unwrap_or_default().into_text(),
    };
    Ok(RateLimitDescriptor {
        entries: json.entries.into_iter().flatten().map(entry).collect(),
        limit: json.limit.map(limit_override).transpose()?,
        hits_addend: unsigned(json.hits_addend, "hits_addend")?,
        is_negative_hits: json.is_negative_hits.unwrap_or(false),
    })
}

fn limit_override(Object(json): Object<JsonLimit>) -> Result<RateLimitOverride, Status> {
    let unit = match json.unit {
        Some(NumberOrString::String(name)) => Unit::from_request_name(&name).map(i32::from),
        number => number.and_then(|number| number.integer()),
    };
    let message = "`unit` must be SECOND, MINUTE, HOUR, DAY, MONTH or YEAR";
    Ok(RateLimitOverride {
        requests_per_unit: unsigned(json.requests_per_unit, "requests_per_unit")?.unwrap_or(0),
        unit: unit.ok_or_else(|| Status::invalid_argument(message))?,
    })
}

fn unsigned<T>(value: Option<NumberOrString>, name: &str) -> Result<Option<T>, Status>
where
    T: TryFrom<i64> + std::str::FromStr,
{
    let bits = 8 * size_of::<T>();
    let invalid =
        || Status::invalid_argument(format!("`{name}` must be an unsigned {bits}-bit integer"));
    value
        .map(|value| value.integer().ok_or_else(invalid))
        .transpose()
}

/// `envoy.service.ratelimit.v3.RateLimitResponse`. Fields with default values are omitted.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "EnvoyResponse")]
struct JsonResponse<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Map<String, Value>")]
    dynamic_metadata: Option<Map<String, Value>>,
    #[schemars(extend("enum" = ["OK", "OVER_LIMIT"]))]
    overall_code: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    quota_mode: Option<&'static str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    response_headers_to_add: Vec<JsonHeader<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    statuses: Vec<JsonStatus<'a>>,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "EnvoyHeader")]
struct JsonHeader<'a> {
    key: &'a str,
    value: &'a str,
}

#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "EnvoyStatus")]
struct JsonStatus<'a> {
    #[schemars(extend("enum" = ["OK", "OVER_LIMIT"]))]
    code: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "JsonCurrentLimit<'a>")]
    current_limit: Option<JsonCurrentLimit<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    duration_until_reset: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    limit_remaining: u32,
}

#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "EnvoyCurrentLimit")]
struct JsonCurrentLimit<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "is_default")]
    requests_per_unit: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    unit: Option<&'static str>,
}

impl<'a> JsonResponse<'a> {
    fn new(response: &'a RateLimitResponse) -> Self {
        let headers = response
            .response_headers_to_add
            .iter()
            .map(|header| JsonHeader {
                key: &header.key,
                value: &header.value,
            });
        Self {
            dynamic_metadata: response.dynamic_metadata.as_ref().map(struct_json),
            overall_code: response.overall_code().into(),
            quota_mode: (response.quota_mode != 0).then(|| response.quota_mode().into()),
            response_headers_to_add: headers.collect(),
            statuses: response.statuses.iter().map(JsonStatus::new).collect(),
        }
    }
}

impl<'a> JsonStatus<'a> {
    fn new(status: &'a messages::DescriptorStatus) -> Self {
        let current_limit = status.current_limit.as_ref().map(|limit| JsonCurrentLimit {
            name: &limit.name,
            requests_per_unit: limit.requests_per_unit,
            unit: (limit.unit != 0).then(|| limit.unit().into()),
        });
        Self {
            code: status.code().into(),
            current_limit,
            duration_until_reset: status
                .duration_until_reset
                .as_ref()
                .map(|reset| format!("{}s", reset.seconds)),
            limit_remaining: status.limit_remaining,
        }
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn struct_json(message: &messages::Struct) -> Map<String, Value> {
    message
        .fields
        .iter()
        .map(|(name, value)| (name.clone(), value_json(value)))
        .collect()
}

fn value_json(value: &messages::Value) -> Value {
    match &value.kind {
        None => Value::Null,
        Some(Kind::StringValue(text)) => json!(text),
        Some(Kind::BoolValue(flag)) => json!(flag),
    }
}

/// Adds this module's operations to the OpenAPI document.
pub(crate) fn describe(document: &mut Document) {
    document
        .operation(&Method::POST, JSON_PATH)
        .id("shouldRateLimit")
        .summary("Envoy's ShouldRateLimit as JSON, like envoyproxy/ratelimit's")
        .body::<JsonRequest>(JSON)
        .json_response::<JsonResponse<'_>>(200, "Every descriptor is within its limit")
        .json_response::<JsonResponse<'_>>(
            429,
            "OVER_LIMIT, marked in dynamicMetadata if the request could not be decided",
        )
        .json_response::<GatewayError<'_>>(400, "The body is invalid")
        .json_response::<GatewayError<'_>>(401, "A token is required")
        .json_response::<GatewayError<'_>>(403, "The request has an Origin header")
        .json_response::<GatewayError<'_>>(503, "The node could not decide the request");

    document
        .operation(&Method::GET, HEALTH_PATH)
        .id("envoyHealthCheck")
        .summary("Readiness, like envoyproxy/ratelimit's health check")
        .response(200, "Ready")
        .content::<String>("text/plain")
        .response(500, "Not ready");
    document.add_head(HEALTH_PATH);
}

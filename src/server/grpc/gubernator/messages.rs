//! The messages of `gubernator.proto`, without the fields that are ignored, and their JSON form.
//!
//! As in Gubernator's gateway, JSON requests may use snake case or camel case, 64-bit integers may
//! be strings, and enums may be numbers or names. Responses use snake case, write integers as
//! strings and include every field.

use prost::Message;
use ratelimit_core::protocol::object::objects;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use super::MAX_ITEMS;
use crate::grpc::gateway::{NumberOrString, RawString};

pub(super) const DURATION_IS_GREGORIAN: i32 = 4;
pub(super) const RESET_REMAINING: i32 = 8;
pub(super) const MULTI_REGION: i32 = 16;
pub(super) const DRAIN_OVER_LIMIT: i32 = 32;

const BEHAVIORS: [(&str, i32); 7] = [
    ("BATCHING", 0),
    ("NO_BATCHING", 1),
    ("GLOBAL", 2),
    ("DURATION_IS_GREGORIAN", DURATION_IS_GREGORIAN),
    ("RESET_REMAINING", RESET_REMAINING),
    ("MULTI_REGION", MULTI_REGION),
    ("DRAIN_OVER_LIMIT", DRAIN_OVER_LIMIT),
];

pub(super) const TOKEN_BUCKET: i32 = 0;
pub(super) const LEAKY_BUCKET: i32 = 1;

const ALGORITHMS: [(&str, i32); 2] = [
    ("TOKEN_BUCKET", TOKEN_BUCKET),
    ("LEAKY_BUCKET", LEAKY_BUCKET),
];

#[derive(Clone, PartialEq, Message, Deserialize, JsonSchema)]
#[schemars(rename = "RateLimitRequests")]
pub(super) struct GetRateLimitsReq {
    #[prost(message, repeated, tag = "1")]
    #[serde(default, deserialize_with = "objects")]
    #[schemars(length(max = MAX_ITEMS))]
    pub(super) requests: Vec<RateLimitReq>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct GetRateLimitsResp {
    #[prost(message, repeated, tag = "1")]
    pub(super) responses: Vec<RateLimitResp>,
}

/// 64-bit integers may be strings, and field names may be in camel case. Other fields are ignored.
#[derive(Clone, PartialEq, Eq, Message, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "RateLimitRequest")]
pub(super) struct RateLimitReq {
    /// The name of the inline policy.
    #[prost(bytes = "vec", tag = "1")]
    #[serde(deserialize_with = "nullable_string")]
    #[schemars(with = "Option<String>", extend("default" = ""))]
    pub(super) name: Vec<u8>,
    /// The key to limit.
    #[prost(bytes = "vec", tag = "2")]
    #[serde(alias = "uniqueKey", deserialize_with = "nullable_string")]
    #[schemars(with = "Option<String>", extend("default" = ""))]
    pub(super) unique_key: Vec<u8>,
    /// Permits to consume. 0 peeks, and a negative number refunds.
    #[prost(int64, tag = "3")]
    #[serde(deserialize_with = "lenient_i64")]
    #[schemars(schema_with = "lenient_i64_schema")]
    pub(super) hits: i64,
    /// Permits per duration.
    #[prost(int64, tag = "4")]
    #[serde(deserialize_with = "lenient_i64")]
    #[schemars(schema_with = "lenient_i64_schema")]
    pub(super) limit: i64,
    /// Milliseconds. With `DURATION_IS_GREGORIAN`, 0 to 5 for a minute, hour, day, week, month or
    /// year.
    #[prost(int64, tag = "5")]
    #[serde(deserialize_with = "lenient_i64")]
    #[schemars(schema_with = "lenient_i64_schema")]
    pub(super) duration: i64,
    /// `TOKEN_BUCKET` is a sliding window, or a calendar quota with `DURATION_IS_GREGORIAN`.
    /// `LEAKY_BUCKET` is a token bucket.
    #[prost(int32, tag = "6")]
    #[serde(deserialize_with = "algorithm")]
    #[schemars(schema_with = "algorithm_schema")]
    pub(super) algorithm: i32,
    /// A bit mask of flags, or the name of one flag.
    #[prost(int32, tag = "7")]
    #[serde(deserialize_with = "behavior")]
    #[schemars(schema_with = "behavior_schema")]
    pub(super) behavior: i32,
    /// The size of a `LEAKY_BUCKET`. 0 stands for limit.
    #[prost(int64, tag = "8")]
    #[serde(deserialize_with = "lenient_i64")]
    #[schemars(schema_with = "lenient_i64_schema")]
    pub(super) burst: i64,
    /// Unix time in milliseconds that `reset_time` is based on.
    #[prost(int64, optional, tag = "10")]
    #[serde(alias = "createdAt", deserialize_with = "lenient_i64")]
    #[schemars(schema_with = "lenient_i64_schema")]
    pub(super) created_at: Option<i64>,
}

impl RateLimitReq {
    pub(super) const fn has_flag(&self, flag: i32) -> bool {
        self.behavior & flag != 0
    }

    pub(super) const fn is_leaky(&self) -> bool {
        self.algorithm == LEAKY_BUCKET
    }
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct RateLimitResp {
    #[prost(enumeration = "LimitStatus", tag = "1")]
    pub(super) status: i32,
    #[prost(int64, tag = "2")]
    pub(super) limit: i64,
    #[prost(int64, tag = "3")]
    pub(super) remaining: i64,
    /// Milliseconds since the Unix epoch.
    #[prost(int64, tag = "4")]
    pub(super) reset_time: i64,
    /// If this is not empty, the other fields are meaningless.
    #[prost(string, tag = "5")]
    pub(super) error: String,
}

impl RateLimitResp {
    /// The status is `OVER_LIMIT`, because many clients look at nothing else.
    pub(super) fn failed(error: impl Into<String>) -> Self {
        Self {
            status: LimitStatus::OverLimit as i32,
            error: error.into(),
            ..Self::default()
        }
    }
}

/// Called `Status` in `gubernator.proto`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
pub(super) enum LimitStatus {
    UnderLimit = 0,
    OverLimit = 1,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct HealthCheckReq {}

#[derive(Clone, PartialEq, Eq, Message, Serialize, JsonSchema)]
#[schemars(rename = "GatewayHealth")]
pub(super) struct HealthCheckResp {
    #[prost(string, tag = "1")]
    #[schemars(extend("enum" = ["healthy", "unhealthy"]))]
    pub(super) status: String,
    #[prost(string, tag = "2")]
    pub(super) message: String,
    #[prost(int32, tag = "3")]
    pub(super) peer_count: i32,
    #[prost(string, tag = "4")]
    pub(super) advertise_address: String,
    #[prost(message, repeated, tag = "5")]
    pub(super) local_peers: Vec<PeerHealthResp>,
    /// Always empty.
    #[prost(message, repeated, tag = "6")]
    pub(super) region_peers: Vec<PeerHealthResp>,
}

#[derive(Clone, PartialEq, Eq, Message, Serialize, JsonSchema)]
#[schemars(rename = "GatewayPeer")]
pub(super) struct PeerHealthResp {
    #[prost(string, tag = "1")]
    pub(super) grpc_address: String,
    #[prost(string, tag = "2")]
    pub(super) data_center: String,
}

/// The JSON form of Gubernator's `GetRateLimitsResp`.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "RateLimitAnswers")]
pub(super) struct GatewayResponse {
    responses: Vec<GatewayItem>,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "RateLimitAnswer")]
struct GatewayItem {
    #[schemars(extend("enum" = ["UNDER_LIMIT", "OVER_LIMIT"]))]
    status: &'static str,
    #[schemars(pattern("^-?[0-9]+$"))]
    limit: String,
    #[schemars(pattern("^-?[0-9]+$"))]
    remaining: String,
    /// Unix time in milliseconds at which limit permits are available, if nothing more is granted;
    /// 0 after a reset of a `TOKEN_BUCKET`.
    #[schemars(pattern("^-?[0-9]+$"))]
    reset_time: String,
    /// Why the item could not be decided. If this is not empty, the status is `OVER_LIMIT`.
    error: String,
    metadata: EmptyObject,
}

#[derive(Debug, Serialize, JsonSchema)]
#[schemars(inline)]
struct EmptyObject {}

impl From<Vec<RateLimitResp>> for GatewayResponse {
    fn from(responses: Vec<RateLimitResp>) -> Self {
        let responses = responses.into_iter().map(|response| GatewayItem {
            status: match response.status() {
                LimitStatus::UnderLimit => "UNDER_LIMIT",
                LimitStatus::OverLimit => "OVER_LIMIT",
            },
            limit: response.limit.to_string(),
            remaining: response.remaining.to_string(),
            reset_time: response.reset_time.to_string(),
            error: response.error,
            metadata: EmptyObject {},
        });
        Self {
            responses: responses.collect(),
        }
    }
}

fn nullable_string<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    Option::<RawString>::deserialize(deserializer).map(|text| text.unwrap_or_default().0)
}

/// Accepts a number, a number in a string, or null.
fn lenient_i64<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: From<i64> + Default,
{
    let invalid = || D::Error::custom("expected a 64-bit integer");
    match Option::<NumberOrString>::deserialize(deserializer).map_err(|_| invalid())? {
        None => Ok(T::default()),
        Some(value) => value.integer::<i64>().map(T::from).ok_or_else(invalid),
    }
}

fn algorithm<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i32, D::Error> {
    enum_value(deserializer, &ALGORITHMS, "unknown algorithm")
}

fn behavior<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i32, D::Error> {
    enum_value(deserializer, &BEHAVIORS, "unknown behavior")
}

/// Accepts a number, one of `names`, or null.
fn enum_value<'de, D: Deserializer<'de>>(
    deserializer: D,
    names: &[(&str, i32)],
    error: &str,
) -> Result<i32, D::Error> {
    let invalid = || D::Error::custom(error);
    match Option::deserialize(deserializer).map_err(|_| invalid())? {
        None => Ok(0),
        Some(NumberOrString::Number(number)) => i32::try_from(number).map_err(|_| invalid()),
        Some(NumberOrString::String(text)) => names
            .iter()
            .find_map(|&(name, value)| (name == text).then_some(value))
            .ok_or_else(invalid),
    }
}

fn lenient_i64_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": ["integer", "string", "null"],
        "format": "int64",
        "minimum": i64::MIN,
        "maximum": i64::MAX,
        "pattern": "^[+-]?[0-9]+$",
    })
}

fn algorithm_schema(_: &mut SchemaGenerator) -> Schema {
    enum_schema(&ALGORITHMS.map(|(name, _)| name))
}

fn behavior_schema(_: &mut SchemaGenerator) -> Schema {
    enum_schema(&BEHAVIORS.map(|(name, _)| name))
}

/// What [`enum_value`] accepts.
fn enum_schema(names: &[&str]) -> Schema {
    json_schema!({"anyOf": [
        {"type": ["integer", "null"], "format": "int32", "minimum": i32::MIN, "maximum": i32::MAX},
        {"type": "string", "enum": names},
    ]})
}

//! The messages of `gubernator.proto`, without the fields that are ignored, and their JSON form.
//!
//! As in Gubernator's gateway, JSON requests may use snake case or camel case, 64-bit integers may
//! be strings, and enums may be numbers or names. Responses use snake case, write integers as
//! strings and include every field.

use prost::Message;
use ratelimit_core::protocol::object::objects;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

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

#[derive(Clone, PartialEq, Message, Deserialize)]
pub(super) struct GetRateLimitsReq {
    #[prost(message, repeated, tag = "1")]
    #[serde(default, deserialize_with = "objects")]
    pub(super) requests: Vec<RateLimitReq>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct GetRateLimitsResp {
    #[prost(message, repeated, tag = "1")]
    pub(super) responses: Vec<RateLimitResp>,
}

#[derive(Clone, PartialEq, Eq, Message, Deserialize)]
#[serde(default)]
pub(super) struct RateLimitReq {
    #[prost(bytes = "vec", tag = "1")]
    #[serde(deserialize_with = "nullable_string")]
    pub(super) name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    #[serde(alias = "uniqueKey", deserialize_with = "nullable_string")]
    pub(super) unique_key: Vec<u8>,
    #[prost(int64, tag = "3")]
    #[serde(deserialize_with = "lenient_i64")]
    pub(super) hits: i64,
    #[prost(int64, tag = "4")]
    #[serde(deserialize_with = "lenient_i64")]
    pub(super) limit: i64,
    /// Milliseconds, or with [`DURATION_IS_GREGORIAN`] the number of a calendar period.
    #[prost(int64, tag = "5")]
    #[serde(deserialize_with = "lenient_i64")]
    pub(super) duration: i64,
    /// One of [`ALGORITHMS`].
    #[prost(int32, tag = "6")]
    #[serde(deserialize_with = "algorithm")]
    pub(super) algorithm: i32,
    /// A combination of [`BEHAVIORS`].
    #[prost(int32, tag = "7")]
    #[serde(deserialize_with = "behavior")]
    pub(super) behavior: i32,
    /// The size of a leaky bucket. 0 stands for `limit`.
    #[prost(int64, tag = "8")]
    #[serde(deserialize_with = "lenient_i64")]
    pub(super) burst: i64,
    /// Milliseconds since the Unix epoch.
    #[prost(int64, optional, tag = "10")]
    #[serde(alias = "createdAt", deserialize_with = "lenient_i64")]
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

#[derive(Clone, PartialEq, Eq, Message, Serialize)]
pub(super) struct HealthCheckResp {
    #[prost(string, tag = "1")]
    pub(super) status: String,
    #[prost(string, tag = "2")]
    pub(super) message: String,
    #[prost(int32, tag = "3")]
    pub(super) peer_count: i32,
    #[prost(string, tag = "4")]
    pub(super) advertise_address: String,
    #[prost(message, repeated, tag = "5")]
    pub(super) local_peers: Vec<PeerHealthResp>,
    /// The peers in other regions, of which there are none.
    #[prost(message, repeated, tag = "6")]
    pub(super) region_peers: Vec<PeerHealthResp>,
}

#[derive(Clone, PartialEq, Eq, Message, Serialize)]
pub(super) struct PeerHealthResp {
    #[prost(string, tag = "1")]
    pub(super) grpc_address: String,
    #[prost(string, tag = "2")]
    pub(super) data_center: String,
}

/// The JSON form of [`GetRateLimitsResp`].
#[derive(Debug, Serialize)]
pub(super) struct GatewayResponse {
    responses: Vec<GatewayItem>,
}

#[derive(Debug, Serialize)]
struct GatewayItem {
    status: &'static str,
    limit: String,
    remaining: String,
    reset_time: String,
    error: String,
    metadata: EmptyObject,
}

#[derive(Debug, Serialize)]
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

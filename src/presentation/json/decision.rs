//! The outcome of a check or a charge.

use std::borrow::Cow;

use ratelimit_core::policy::DenialCause;
use ratelimit_core::protocol::client::WireDecision;
use ratelimit_core::types::Source;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Serialize;

/// The sources that a node reports. Only the Rust client has leases.
const SOURCES: [Source; 6] = [
    Source::Owner,
    Source::Forwarded,
    Source::Cached,
    Source::Degraded,
    Source::Unlimited,
    Source::Blocked,
];

/// The decision of one check.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Decision")]
pub struct DecisionBody<'a> {
    pub policy: &'a str,
    pub allowed: bool,
    /// The permits of the limit, or the burst of a token bucket. If the key has several limits, the
    /// decision describes the one with the longest wait after a denial, and otherwise the one with
    /// the fewest permits left.
    pub limit: u64,
    /// The window of that limit, the time that an empty token bucket takes to refill, or the
    /// longest length of a calendar period. 0 for a concurrency limit, and for an unlimited or
    /// blocked key.
    pub window_ms: u64,
    /// Permits remaining under that limit.
    pub remaining: u64,
    /// Time until the whole limit is available again, if nothing more is granted.
    pub reset_after_ms: u64,
    /// Time until more permits are available, or 0 if none are in use. After an allowed check, it
    /// is at most the window. For a concurrency limit, it is only a hint of at most 1 s.
    pub replenish_after_ms: u64,
    /// 0 if allowed. Otherwise, the time until the same check would be allowed, assuming no other
    /// traffic.
    pub retry_after_ms: u64,
    /// Where the decision came from. `degraded` means that the key's counts were unavailable and
    /// nothing was counted.
    #[schemars(with = "String", extend("enum" = SOURCES))]
    pub source: Source,
    /// True if the check was allowed, but a shadow limit or a policy in shadow mode would have
    /// denied it.
    pub shadow_denied: bool,
    /// Why the check was denied or, with `shadow_denied`, why it would have been. It is absent for
    /// other allowed checks, and for degraded decisions.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "CauseSchema")]
    pub cause: Option<DenialCause>,
    /// Present and true if the key has a block that does not expire. `retry_after_ms` then only
    /// says when to ask again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub permanent_block: bool,
    /// The key's limits, as the `RateLimit-Policy` header lists them. This field is absent if the
    /// key has only one limit, which the header then names after the policy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub limits: Vec<NamedLimit>,
}

impl<'a> DecisionBody<'a> {
    pub fn new(policy: &'a str, decision: &WireDecision, limits: Vec<NamedLimit>) -> Self {
        Self {
            policy,
            allowed: decision.allowed,
            limit: decision.limit,
            window_ms: decision.window_ms,
            remaining: decision.remaining,
            reset_after_ms: decision.reset_after_ms,
            replenish_after_ms: decision.replenish_after_ms,
            retry_after_ms: decision.retry_after_ms,
            source: decision.source.into(),
            shadow_denied: decision.shadow_denied,
            cause: decision.cause(),
            permanent_block: decision.permanent_block,
            limits,
        }
    }
}

/// Describes how a [`DenialCause`] is serialized.
#[derive(Debug)]
pub enum CauseSchema {}

impl JsonSchema for CauseSchema {
    fn schema_name() -> Cow<'static, str> {
        "Cause".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "object",
            "description": "Why a check was denied. Treat an unknown type like a block.",
            "properties": {
                "type": {
                    "type": "string",
                    "enum": ["limit", "admin_block", "policy_block", "block_for", "pause"],
                },
                "limit": {
                    "type": "string",
                    "description": "If the type is `limit`, the exceeded limit, such as 100/min.",
                },
                "reserved": {
                    "type": "boolean",
                    "description": "Present and true if the check would fit without the estimates \
                        of the key's open reservations. The retry time is then only a hint.",
                },
                "tolerance": {
                    "type": "boolean",
                    "description": "Present and true if the check would fit without the share of \
                        the limit that the policy's `tolerance` gives up.",
                },
            },
            "required": ["type"],
        })
    }
}

/// One of a key's several limits.
#[derive(Debug, Serialize, JsonSchema)]
pub struct NamedLimit {
    /// Its name in the `RateLimit` headers.
    pub name: String,
    pub limit: u64,
    pub window_ms: u64,
}

/// The decisions of an atomic check, which counts either all of its checks or none.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Decisions")]
pub struct DecisionsBody<'a> {
    /// Whether all checks were allowed. If not, the permits of the allowed checks were refunded,
    /// unless a node failed in the meantime.
    pub allowed: bool,
    /// The longest `retry_after_ms` of the decisions.
    pub retry_after_ms: u64,
    /// One for each check, in order.
    pub decisions: Vec<DecisionBody<'a>>,
    /// If a reservation was made, its token, which consists of URL-safe characters. Whoever has it
    /// can cancel the reservation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reservation: Option<String>,
    /// If a reservation was made, how long it stays open unless it is renewed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
}

/// The response to `POST /v1/charge`.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Charges")]
pub struct ChargesBody<'a> {
    /// One for each check, in order.
    pub charges: Vec<ChargeBody<'a>>,
}

/// A key's state after a charge. If the key has several limits, the numbers describe one of them,
/// as in a decision.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Charge")]
pub struct ChargeBody<'a> {
    pub policy: &'a str,
    /// False if the cost did not fit, or if the key is blocked or paused. The cost is still
    /// counted, unless the policy file blocks the key.
    pub within_limit: bool,
    pub limit: u64,
    pub window_ms: u64,
    /// The permits that remain after the charge, or 0 if the key is beyond its limit.
    pub remaining: u64,
    /// Time until the whole limit is available again, if nothing more is counted.
    pub reset_after_ms: u64,
}

impl<'a> ChargeBody<'a> {
    pub const fn new(policy: &'a str, decision: &WireDecision) -> Self {
        Self {
            policy,
            within_limit: decision.allowed,
            limit: decision.limit,
            window_ms: decision.window_ms,
            remaining: decision.remaining,
            reset_after_ms: decision.reset_after_ms,
        }
    }
}

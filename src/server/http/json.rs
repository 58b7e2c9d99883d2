//! Decisions, usage and overrides in JSON, as both the HTTP API and `ratelimitctl` print them.
//!
//! The field names and doc comments are public, because the schemas in `/openapi.json` are derived
//! from them.
#![expect(
    missing_docs,
    reason = "the schemas describe only what a name does not"
)]

use std::borrow::Cow;
use std::time::SystemTime;

use ratelimit_core::api::{Block, Usage, UsageEntry, UsageReport};
use ratelimit_core::policy::{
    DenialCause, KeyOverride, Limit, LimitKind, OverrideChange, OverrideEntry, OverrideLayer,
    OverrideLimits,
};
use ratelimit_core::protocol::client::{WireDecision, ceil_millis};
use ratelimit_core::types::Source;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Serialize;
use strum::VariantArray;

pub use super::explanation::{
    ExplanationBody, FileOverrideBody, LimitSource, NextCheckBody, OtherKeysBody, SettingsBody,
    TaggedOverrideBody,
};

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
pub(crate) enum CauseSchema {}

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
    pub(crate) const fn new(policy: &'a str, decision: &WireDecision) -> Self {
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

/// The response to `GET /v1/keys/{policy}/{key}`.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Usage")]
pub struct UsageBody {
    /// The tier that gives the key its limits, or `null`.
    pub tier: Option<String>,
    /// One entry for each limit, even while the key is blocked. The list is empty if the key has
    /// `unlimited` or `blocked` in place of limits.
    pub limits: Vec<LimitUsage>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "BlockBody")]
    pub block: Option<BlockBody>,
}

impl From<UsageReport> for UsageBody {
    fn from(report: UsageReport) -> Self {
        Self {
            tier: report.tier,
            limits: report.limits.into_iter().map(LimitUsage::from).collect(),
            block: report.block.map(BlockBody::from),
        }
    }
}

/// Present while all checks of a key are denied, however many permits remain.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "Block")]
pub struct BlockBody {
    /// The time until the key is no longer blocked. Absent if the block does not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub expires_in_ms: Option<u64>,
    /// True if the block comes only from a pause or from the policy's `block_for`, and not from an
    /// admin or from the policy file.
    pub automatic: bool,
}

impl From<Block> for BlockBody {
    fn from(block: Block) -> Self {
        Self {
            expires_in_ms: block.expires_in.map(ceil_millis),
            automatic: block.automatic,
        }
    }
}

/// How much of one limit a key has used.
#[derive(Debug, Serialize, JsonSchema)]
pub struct LimitUsage {
    /// The permits of the limit, or the burst of a token bucket.
    pub limit: u64,
    /// The window of the limit, as in a decision.
    pub window_ms: u64,
    /// Permits in use. A charge or a settled reservation can raise this number above the limit.
    pub used: u64,
    /// Permits remaining.
    pub remaining: u64,
    /// Time until the whole limit is available again, if nothing more is granted.
    pub reset_after_ms: u64,
    /// For a calendar quota, when the current period ends, in milliseconds since the Unix epoch.
    /// `null` for the other types.
    pub resets_at_ms: Option<u64>,
    #[serde(rename = "type")]
    #[schemars(with = "String", extend("enum" = LimitKind::VARIANTS))]
    pub kind: LimitKind,
    /// The limit in the syntax of the policy file, such as 1000/calendar-month.
    #[schemars(with = "String")]
    pub definition: Limit,
}

impl From<Usage> for LimitUsage {
    fn from(usage: Usage) -> Self {
        let since_epoch = |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).ok();
        Self {
            limit: usage.limit,
            window_ms: ceil_millis(usage.window),
            used: usage.used,
            remaining: usage.remaining,
            reset_after_ms: ceil_millis(usage.reset_after),
            resets_at_ms: usage.resets_at.and_then(since_epoch).map(ceil_millis),
            kind: usage.kind,
            definition: usage.definition,
        }
    }
}

/// How much of its limits a listed key has used.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "KeyUsage")]
pub struct KeyUsageBody {
    pub policy: String,
    pub key: String,
    /// The tier that gives the key its limits, or `null`.
    pub tier: Option<String>,
    /// The fraction that the key has used of its fullest limit, which can exceed 1. If the request
    /// has a `type`, only limits of that type are considered.
    pub share: f64,
    /// One entry for each limit, even while the key is blocked.
    pub limits: Vec<LimitUsage>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "BlockBody")]
    pub block: Option<BlockBody>,
}

impl KeyUsageBody {
    pub fn new(policy: &str, entry: UsageEntry) -> Self {
        Self {
            policy: policy.to_owned(),
            key: entry.key,
            tier: entry.tier,
            share: entry.share,
            limits: entry.limits.into_iter().map(LimitUsage::from).collect(),
            block: entry.block.map(BlockBody::from),
        }
    }
}

/// The override in one layer of a key.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "KeyOverride")]
pub struct OverrideBody {
    pub policy: String,
    /// The key. For an IPv6 address, this is its network. For a secret key, it is its hash.
    pub key: String,
    #[schemars(with = "String", extend("enum" = OverrideLayer::ALL))]
    pub layer: OverrideLayer,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>")]
    pub limits: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub tier: Option<String>,
    /// The time until the override expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64", range(min = 1))]
    pub expires_in_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u8", range(min = 1, max = 31))]
    pub reset_day: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub timezone: Option<String>,
    /// Present, and true, for a block that the policy's `block_for` or a pause has imposed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub automatic: bool,
    /// Why an admin has blocked the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub note: Option<String>,
}

impl OverrideBody {
    pub fn new(policy: &str, key: &str, value: KeyOverride) -> Self {
        Self::from(OverrideEntry {
            policy: policy.to_owned(),
            key: key.to_owned(),
            value,
            tag: None,
        })
    }
}

impl From<OverrideEntry> for OverrideBody {
    fn from(
        OverrideEntry {
            policy, key, value, ..
        }: OverrideEntry,
    ) -> Self {
        let layer = value.layer();
        let (limits, tier) = match value.limits {
            Some(OverrideLimits::Limits(limits)) => (Some(limits.to_strings()), None),
            Some(OverrideLimits::Tier(name)) => (None, Some(name)),
            None => (None, None),
        };
        Self {
            policy,
            key,
            layer,
            limits,
            tier,
            expires_in_ms: value.expires_in_ms,
            reset_day: value.reset_day,
            timezone: value.timezone,
            automatic: value.automatic,
            note: value.note,
        }
    }
}

/// The response to a change of an override.
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "OverrideChange")]
pub struct OverrideChangeBody {
    /// The override after the change. It is absent if the change cleared its last field.
    #[serde(rename = "override", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "OverrideBody")]
    pub new: Option<OverrideBody>,
    /// The overrides in higher layers that keep all or part of the change from taking effect,
    /// highest first. The change applies fully once they have expired or been deleted.
    pub hidden_by: Vec<OverrideBody>,
}

impl OverrideChangeBody {
    pub fn new(policy: &str, change: OverrideChange) -> Self {
        let to_body = |value| OverrideBody::new(policy, &change.key, value);
        Self {
            new: change.new.map(to_body),
            hidden_by: change.hidden_by.into_iter().map(to_body).collect(),
        }
    }
}

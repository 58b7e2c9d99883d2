//! How much of its limits a key has used.

use std::time::SystemTime;

use ratelimit_core::api::{Block, Usage, UsageEntry, UsageReport};
use ratelimit_core::policy::{Limit, LimitKind};
use ratelimit_core::protocol::client::ceil_millis;
use schemars::JsonSchema;
use serde::Serialize;
use strum::VariantArray;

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
    /// The part of a calendar quota's `used` that stands for grants which power losses may have
    /// taken. Absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub margin_charged: Option<u64>,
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
            margin_charged: Some(usage.margin_charged).filter(|&permits| permits > 0),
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

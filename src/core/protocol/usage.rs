//! A key's usage, as responses and listings report it.

use serde::{Deserialize, Serialize};

use crate::encoding::bounded;
use crate::encoding::extensible::extensible;
use crate::policy::{Limit, LimitKind, MAX_LIMITS};

/// The fields of [`ResponseBody::Usage`](super::client::ResponseBody::Usage).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyUsage {
    #[serde(deserialize_with = "bounded::at_most::<_, _, MAX_LIMITS>")]
    pub limits: Vec<WireUsage>,
    pub block: Option<WireBlock>,
    pub tier: Option<String>,
}

/// How much of one limit a key has used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct WireUsage {
    pub limit: u64,
    pub window_ms: u64,
    /// Exceeds `limit` if that was lowered, or after a charge or a settlement above the estimate.
    pub used: u64,
    pub remaining: u64,
    /// The time until the whole limit is available again.
    pub reset_after_ms: u64,
    /// `type` in the HTTP API.
    #[serde(rename = "type")]
    pub kind: LimitKind,
    /// For a calendar quota, the Unix time at which the current period ends.
    pub resets_at_ms: Option<u64>,
    /// The limit itself, which is sent as its text.
    pub definition: Limit,
    /// The part of `used` that was charged for power losses.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub margin_charged: u64,
}
extensible!(WireUsage);

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
const fn is_zero(permits: &u64) -> bool {
    *permits == 0
}

/// The wire form of a [`Block`](crate::api::Block).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct WireBlock {
    pub expires_in_ms: Option<u64>,
    pub automatic: bool,
}
extensible!(WireBlock);

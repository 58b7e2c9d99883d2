//! What a key's owner stores for it.

use serde::{Deserialize, Serialize};

use crate::encoding::extensible::extensible;
use crate::policy::{KeyOverride, LimitKind, OverrideLayer};

/// A key's state under one policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct KeyInspection {
    /// The key under which requests are counted. For an IPv6 address, that is its network.
    pub key: String,
    /// The key's slot.
    pub slot: u16,
    /// Whether the policy or an admin blocks the key.
    pub blocked: bool,
    /// The remaining time, if the key is quarantined.
    pub quarantine_ms: Option<u64>,
    /// The key's stored overrides, from the top layer down.
    #[serde(
        deserialize_with = "crate::encoding::bounded::at_most::<_, _, { OverrideLayer::ALL.len() }>"
    )]
    pub overrides: Vec<KeyOverride>,
    /// One entry per limit, even beneath a block. Empty if the limits are `unlimited` or `blocked`.
    pub limits: Vec<LimitInspection>,
    /// The open reservations.
    pub reservations: Vec<ReservationInspection>,
    /// One entry per shadow limit, which is written without the word `shadow`.
    pub shadow_limits: Vec<LimitInspection>,
}
extensible!(KeyInspection);

/// A key's counts under one limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct LimitInspection {
    /// The limit, in the syntax of `limits.toml`.
    pub limit: String,
    /// Its type.
    #[serde(rename = "type")]
    pub kind: LimitKind,
    /// Its [permits](crate::policy::Limit::permits).
    pub permits: u64,
    /// Its [window](crate::policy::Limit::window).
    pub window_ms: u64,
    /// The permits in use.
    pub used: u64,
    /// The time until the whole limit is available again.
    pub reset_after_ms: u64,
    /// The width of the buckets, if the limit is a sliding window.
    pub bucket_ms: Option<u64>,
    /// A sliding window's live buckets, oldest first.
    pub buckets: Vec<BucketInspection>,
}
extensible!(LimitInspection);

/// One bucket of a sliding window.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketInspection {
    /// The time since the bucket began.
    pub age_ms: u64,
    /// The permits granted in it.
    pub permits: u64,
}

/// An open reservation of a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct ReservationInspection {
    /// Its id.
    pub id: u64,
    /// The permits that it holds.
    pub permits: u64,
    /// The time until it expires.
    pub expires_after_ms: u64,
}
extensible!(ReservationInspection);

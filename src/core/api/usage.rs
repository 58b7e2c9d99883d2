//! How much of its limits a key has used.

use std::time::{Duration, SystemTime};

use crate::policy::{Limit, LimitKind};
use crate::protocol::client::{KeyUsage, WireBlock, WireUsage};

/// A key's usage of its limits, its tier and its block. See `Client::usage`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UsageReport {
    /// One for each limit, even while a block lies on top of them. Empty if the key's limits are
    /// `unlimited` or `blocked`.
    pub limits: Vec<Usage>,
    /// If set, the key's checks are denied, however many permits remain.
    pub block: Option<Block>,
    /// The tier from which the key has its limits. `None` if they are the policy's, or its own.
    pub tier: Option<String>,
}

/// Converts the response to a request for a key's usage.
pub fn usage_report(usage: KeyUsage) -> UsageReport {
    UsageReport {
        limits: usage.limits.iter().map(Usage::from_wire).collect(),
        block: usage.block.map(Block::from_wire),
        tier: usage.tier,
    }
}

/// What denies all checks of a key: an admin, the policy file, `block_for` or a pause.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Block {
    /// The time until the key is no longer blocked, or `None` if the block does not expire.
    pub expires_in: Option<Duration>,
    /// Whether only `block_for` or a pause blocks the key.
    pub automatic: bool,
}

impl Block {
    pub(super) fn from_wire(block: WireBlock) -> Self {
        Self {
            expires_in: block.expires_in_ms.map(Duration::from_millis),
            automatic: block.automatic,
        }
    }
}

/// A key's usage of one limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Usage {
    /// The limit's [permits](Limit::permits).
    pub limit: u64,
    /// The limit's [window](Limit::window); zero for a concurrency limit.
    pub window: Duration,
    /// The permits in use, including those of open reservations. It exceeds the limit if that was
    /// lowered, or after a charge or a settlement above the estimate.
    pub used: u64,
    /// The permits that are left.
    pub remaining: u64,
    /// The time until the whole limit is available again, if nothing more is granted.
    pub reset_after: Duration,
    /// The type of the limit.
    pub kind: LimitKind,
    /// For a calendar quota, when the current period ends, even if nothing is used. `None` for the
    /// other types.
    pub resets_at: Option<SystemTime>,
    /// The limit itself. It displays as in the policy file, such as `1000/calendar-month`.
    pub definition: Limit,
    /// The part of a calendar quota's `used` that stands for grants which power losses may have taken.
    /// Subtract it if you bill by usage.
    pub margin_charged: u64,
}

impl Usage {
    /// A limit of which nothing is used. A mock can start from this, and set the fields.
    pub const fn new(definition: Limit) -> Self {
        Self {
            limit: definition.permits(),
            window: definition.window(),
            used: 0,
            remaining: definition.permits(),
            reset_after: Duration::ZERO,
            kind: definition.kind(),
            resets_at: None,
            definition,
            margin_charged: 0,
        }
    }

    pub(super) fn from_wire(usage: &WireUsage) -> Self {
        let since_epoch = usage.resets_at_ms.map(Duration::from_millis);
        Self {
            limit: usage.limit,
            window: Duration::from_millis(usage.window_ms),
            used: usage.used,
            remaining: usage.remaining,
            reset_after: Duration::from_millis(usage.reset_after_ms),
            kind: usage.kind,
            resets_at: since_epoch.and_then(|time| SystemTime::UNIX_EPOCH.checked_add(time)),
            definition: usage.definition,
            margin_charged: usage.margin_charged,
        }
    }
}

//! The results of operations on a key's state.

use std::cmp::Reverse;

use ratelimit_core::policy::{DenialCause, Limit, LimitKind, Limits};
use ratelimit_core::protocol::client::WireUsage;

use super::slot_clock::slot_to_real_ms;

/// The result of a check or peek on a [`KeyState`](super::KeyState).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verdict {
    /// Whether every limit has enough permits left for the cost.
    pub granted: bool,
    /// The permits of the deciding limit: the one with the longest wait if the request was denied,
    /// otherwise the one with the fewest permits left. A tie goes to the longest window. A
    /// grant reports a concurrency limit only if there is no other limit.
    pub limit: u64,
    /// The [window](Limit::window) of the deciding limit, in milliseconds.
    pub window_ms: u64,
    /// The type of the deciding limit.
    pub kind: LimitKind,
    /// Permits left under the deciding limit, after the cost if it was counted.
    pub remaining: u64,
    /// Milliseconds until everything counted under the deciding limit has expired.
    pub reset_after_ms: u64,
    /// Milliseconds until `remaining` grows. Zero if no permits are in use.
    pub replenish_after_ms: u64,
    /// Milliseconds until the same request would be granted, assuming no other grants. Zero if it
    /// was granted.
    pub retry_after_ms: u64,
    /// The part that the policy's `block_for` has in a denial.
    pub block_for: BlockForEffect,
    /// See [`DenialCause::Reserved`].
    pub is_reserved: bool,
    /// See [`DenialCause::Tolerance`].
    pub is_within_tolerance: bool,
}

/// Whether `block_for` blocks a key, and since when.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockForEffect {
    /// The key's counts alone have decided.
    None,
    /// This denial has blocked the key.
    Started,
    /// An earlier denial has blocked the key.
    Ongoing,
}

impl Verdict {
    /// Orders the verdicts of a key's limits, so that the least is that of the deciding limit.
    #[inline]
    pub(super) fn rank(&self) -> impl Ord + use<> {
        let is_concurrency = self.kind == LimitKind::Concurrency;
        (
            self.granted,
            Reverse(self.retry_after_ms),
            is_concurrency,
            self.remaining,
            Reverse(self.window_ms),
        )
    }

    /// Whether `limit` is the deciding limit.
    pub(super) fn is_about(&self, limit: Limit) -> bool {
        (self.kind, self.limit, self.window_ms)
            == (limit.kind(), limit.permits(), limit.window_ms())
    }

    pub(super) fn has_same_limit(&self, other: &Self) -> bool {
        (self.kind, self.limit, self.window_ms) == (other.kind, other.limit, other.window_ms)
    }

    /// Converts `replenish_after_ms` to real time.
    ///
    /// After a grant it is at most what the limit nominally takes to return a permit. The margins
    /// that keep a limit safe would otherwise show as a whole second: `1/min` would report 61 s,
    /// and `10/min burst 100` 7 s instead of 6.
    #[inline]
    pub fn real_replenish_after_ms(&self) -> u64 {
        let real_ms = to_real_ms(self.kind, self.replenish_after_ms);
        if !self.granted {
            return real_ms;
        }
        match self.kind {
            LimitKind::SlidingWindow | LimitKind::CalendarQuota => real_ms.min(self.window_ms),
            LimitKind::TokenBucket => real_ms.min(self.window_ms.div_ceil(self.limit)),
            LimitKind::Concurrency => real_ms,
        }
    }

    /// What has denied the request. `limits` must include the deciding limit, unless that is a
    /// sliding window, which follows from the verdict's numbers.
    pub fn denial_cause(&self, limits: Option<&Limits>) -> Option<DenialCause> {
        if self.block_for == BlockForEffect::Ongoing {
            return Some(DenialCause::BlockFor);
        }
        let is_deciding = |&limit: &Limit| self.is_about(limit);
        let deciding = match limits {
            Some(limits) => limits.as_slice().iter().copied().find(is_deciding),
            None => Limit::from_millis(self.limit, self.window_ms),
        };
        if self.is_reserved {
            return deciding.map(DenialCause::Reserved);
        }
        if self.is_within_tolerance {
            return deciding.map(DenialCause::Tolerance);
        }
        deciding.map(DenialCause::Limit)
    }

    /// Turns the verdict into a denial for a key that is blocked for `blocked_ms`.
    #[must_use]
    pub fn blocked_for(self, blocked_ms: u64) -> Self {
        let replenish_after_ms = if self.remaining > 0 {
            blocked_ms
        } else {
            self.replenish_after_ms.max(blocked_ms)
        };
        Self {
            granted: false,
            remaining: 0,
            reset_after_ms: self.reset_after_ms.max(blocked_ms),
            replenish_after_ms,
            retry_after_ms: self.retry_after_ms.max(blocked_ms),
            block_for: BlockForEffect::Ongoing,
            ..self
        }
    }
}

/// Converts a duration in a [`Verdict`] or [`LimitUsage`] to real time. Those of a calendar quota
/// are in wall time already, and those of a concurrency limit are only hints.
#[inline]
pub const fn to_real_ms(kind: LimitKind, ms: u64) -> u64 {
    match kind {
        LimitKind::SlidingWindow | LimitKind::TokenBucket => slot_to_real_ms(ms),
        LimitKind::CalendarQuota | LimitKind::Concurrency => ms,
    }
}

/// How much of one limit a key has used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LimitUsage {
    pub limit: Limit,
    pub used: u64,
    /// The permits that a tolerance keeps unused.
    pub reserve: u64,
    /// The part of `used` that power losses have added, as [margins](crate::margin).
    pub margin_charged: u64,
    /// Milliseconds until everything counted under the limit has expired.
    pub reset_after_ms: u64,
    /// For a calendar quota, the Unix time at which the current period ends.
    pub resets_at_ms: Option<u64>,
}

impl From<LimitUsage> for WireUsage {
    fn from(usage: LimitUsage) -> Self {
        Self {
            kind: usage.limit.kind(),
            limit: usage.limit.permits(),
            window_ms: usage.limit.window_ms(),
            used: usage.used,
            remaining: (usage.limit.permits() - usage.reserve).saturating_sub(usage.used),
            reset_after_ms: to_real_ms(usage.limit.kind(), usage.reset_after_ms),
            resets_at_ms: usage.resets_at_ms,
            definition: usage.limit,
            margin_charged: usage.margin_charged,
        }
    }
}

/// The cost exceeds one of the limits, so the request can never be granted. Nothing was counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cost {cost} exceeds the limit of {limit} and can never be granted; use a smaller cost")]
pub struct CostAboveLimit {
    /// The requested cost.
    pub cost: u64,
    /// The smallest of the key's limits, other than concurrency limits.
    pub limit: u64,
}

impl CostAboveLimit {
    /// Fails if `cost` can never be granted under `limits`.
    #[inline]
    pub fn check(limits: &Limits, cost: u64) -> Result<(), Self> {
        let limit = limits.min_permits();
        if cost > limit {
            return Err(Self { cost, limit });
        }
        Ok(())
    }
}

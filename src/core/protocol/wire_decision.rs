//! A decision, as responses and explanations report it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::wire_cause::WireCause;
use super::{applied_limits, known_cause};
use crate::decision::Decision;
use crate::encoding::extensible::extensible;
use crate::policy::{DenialCause, Limits};
use crate::types::{Grant, RefundTag, SlotTime, Source};

/// The wire form of a [`Decision`]. It omits the cost of a grant, which the client already knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct WireDecision {
    pub allowed: bool,
    /// A shadow limit, or a policy in shadow mode, would have denied the request.
    pub shadow_denied: bool,
    /// The permits of the deciding limit; for a token bucket, its burst.
    pub limit: u64,
    /// The window of the deciding limit; 0 for a concurrency limit.
    pub window_ms: u64,
    pub remaining: u64,
    /// The time until the whole limit is available again.
    pub reset_after_ms: u64,
    /// See [`Decision::replenish_after`].
    pub replenish_after_ms: u64,
    /// The time until the same request would be granted.
    pub retry_after_ms: u64,
    pub source: WireSource,
    /// `None` if nothing was counted, or if a replica has answered from memory.
    pub receipt: Option<Receipt>,
    /// What has denied the request or, with `shadow_denied`, would have. A degraded decision has
    /// no cause, and one that only a later release knows reads as none.
    #[serde(with = "known_cause")]
    pub cause: Option<WireCause>,
    /// The limits that the owner applied, if an HTTP response needs more than `limit` and
    /// `window_ms` to describe them. Only nodes are sent them.
    #[serde(default, with = "applied_limits")]
    pub limits: Option<Box<Limits>>,
    /// See [`Decision::permanent_block`].
    #[serde(default)]
    pub permanent_block: bool,
}
extensible!(WireDecision);

const _: () = assert!(
    size_of::<WireDecision>() <= 104,
    "every check moves its decision several times"
);

/// What the refund of a grant must name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The slot time of the grant.
    pub at_ms: u64,
    pub tag: RefundTag,
}

impl Receipt {
    /// The receipt for a grant at slot time `at`.
    #[inline]
    pub const fn new(at: SlotTime, tag: RefundTag) -> Self {
        let at_ms = at.as_ms();
        Self { at_ms, tag }
    }

    /// The parts of `grant` that are opaque to applications.
    pub const fn of(grant: Grant) -> Self {
        Self::new(grant.at, grant.tag)
    }

    /// The slot time of the grant.
    pub const fn at(self) -> SlotTime {
        SlotTime::from_ms(self.at_ms)
    }

    /// The grant, given the cost that was requested.
    #[inline]
    pub const fn grant(self, cost: u64) -> Grant {
        Grant {
            at: self.at(),
            cost,
            tag: self.tag,
        }
    }
}

impl WireDecision {
    /// Unpacks the field `cause`.
    #[inline]
    pub fn cause(&self) -> Option<DenialCause> {
        self.cause.as_ref().map(DenialCause::from)
    }

    /// Whether a waiter with this decision has nothing to gain from `wait_ms` in a queue.
    pub fn ends_wait(&self, wait_ms: u32) -> bool {
        let may_pass_soon = wait_ms > 0 && self.cause().is_some_and(DenialCause::is_reserved);
        let is_hopeless = !may_pass_soon && self.retry_after_ms > u64::from(wait_ms);
        self.source != WireSource::Degraded && (self.allowed || is_hopeless)
    }

    /// See [`Decision::is_blocked`].
    #[inline]
    pub fn is_blocked(&self) -> bool {
        !self.allowed && self.cause().is_some_and(DenialCause::is_block)
    }

    /// Whether the decision has counted its cost.
    pub const fn is_counted(&self) -> bool {
        self.receipt.is_some()
    }

    /// The permits that were counted, given the cost that was requested.
    #[inline]
    pub fn grant(&self, cost: u64) -> Option<Grant> {
        self.receipt.map(|receipt| receipt.grant(cost))
    }

    /// Returns how many permits of the deciding limit a grant of `cost` takes: one, if that is a
    /// concurrency limit.
    pub(crate) const fn permits_for(&self, cost: u64) -> u64 {
        if self.window_ms == 0 { 1 } else { cost }
    }

    /// Converts to a [`Decision`], given the cost that was requested.
    #[inline]
    pub fn decision(&self, cost: u64) -> Decision {
        Decision {
            window: Duration::from_millis(self.window_ms),
            reset_after: Duration::from_millis(self.reset_after_ms),
            replenish_after: Duration::from_millis(self.replenish_after_ms),
            retry_after: Duration::from_millis(self.retry_after_ms),
            shadow_denied: self.shadow_denied,
            cause: self.cause(),
            permanent_block: self.permanent_block,
            grant: self.grant(cost),
            ..Decision::new(self.allowed, self.limit, self.remaining, self.source.into())
        }
    }
}

impl From<&Decision> for WireDecision {
    fn from(decision: &Decision) -> Self {
        Self {
            allowed: decision.allowed,
            shadow_denied: decision.shadow_denied,
            limit: decision.limit,
            window_ms: ceil_millis(decision.window),
            remaining: decision.remaining,
            reset_after_ms: ceil_millis(decision.reset_after),
            replenish_after_ms: ceil_millis(decision.replenish_after),
            retry_after_ms: ceil_millis(decision.retry_after),
            source: decision.source.into(),
            receipt: decision.grant.map(Receipt::of),
            cause: decision.cause.map(Into::into),
            permanent_block: decision.permanent_block,
            limits: None,
        }
    }
}

/// Rounds up, so that a client that waits this long has waited long enough.
pub fn ceil_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// The wire form of a [`Source`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WireSource {
    Owner,
    Forwarded,
    Cached,
    Degraded,
    Unlimited,
    Blocked,
}

impl From<Source> for WireSource {
    fn from(source: Source) -> Self {
        match source {
            // The owner has counted leased permits.
            Source::Owner | Source::Leased => Self::Owner,
            Source::Forwarded => Self::Forwarded,
            Source::Cached => Self::Cached,
            Source::Degraded => Self::Degraded,
            Source::Unlimited => Self::Unlimited,
            Source::Blocked => Self::Blocked,
        }
    }
}

impl From<WireSource> for Source {
    fn from(source: WireSource) -> Self {
        match source {
            WireSource::Owner => Self::Owner,
            WireSource::Forwarded => Self::Forwarded,
            WireSource::Cached => Self::Cached,
            WireSource::Degraded => Self::Degraded,
            WireSource::Unlimited => Self::Unlimited,
            WireSource::Blocked => Self::Blocked,
        }
    }
}

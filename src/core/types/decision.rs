//! The result of a rate limit check.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{HumanDuration, SlotTime};

/// The result of a check: whether the request is allowed, and the state of the deciding limit.
///
/// A denial is not an error. Test [`allowed`](Self::allowed), or call
/// [`into_result`](Self::into_result) to propagate a denial with `?`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[must_use = "a denial is not an error: test `allowed` or call `into_result()`"]
#[non_exhaustive]
pub struct Decision {
    /// Whether the request may proceed.
    pub allowed: bool,
    /// The size of the deciding limit: of the policy's limits, the one with the longest wait if the
    /// request is denied, and otherwise the one with the fewest permits remaining. A tie goes to
    /// the longest window. A grant reports a concurrency limit only if the key has no other limit.
    pub limit: u64,
    /// The [window](crate::policy::Limit::window) of that limit. Zero for a concurrency limit, or
    /// if it is unknown, as when the client could not reach a node.
    pub window: Duration,
    /// The permits remaining under that limit after this decision.
    pub remaining: u64,
    /// The time until all of that limit is available again, if nothing more is granted.
    pub reset_after: Duration,
    /// The time until more than `remaining` permits are available, or zero if none are in use. For
    /// a concurrency limit it is a hint of at most 1 s.
    ///
    /// After a grant it is at most the window, or the time that a token bucket takes to gain one
    /// permit. The permit can then come slightly later, because limits round against the caller.
    pub replenish_after: Duration,
    /// The time after which the same request would be allowed, if there is no other traffic on the
    /// key. Zero if the request is allowed. For a concurrency limit it is a hint of at most 1 s.
    pub retry_after: Duration,
    /// Where the decision came from.
    pub source: Source,
    /// The policy is in shadow mode and would have denied the request. `allowed` is still true.
    pub shadow_denied: bool,
    /// The receipt needed to refund the permits. `None` if nothing was counted: for denials
    /// (including shadow denials), peeks, checks with a cost of 0, and degraded decisions. It is not
    /// serialized.
    #[serde(skip)]
    pub grant: Option<Grant>,
}

impl Decision {
    #[doc(hidden)]
    pub const fn new(allowed: bool, limit: u64, remaining: u64, source: Source) -> Self {
        Self {
            allowed,
            limit,
            window: Duration::ZERO,
            remaining,
            reset_after: Duration::ZERO,
            replenish_after: Duration::ZERO,
            retry_after: Duration::ZERO,
            source,
            shadow_denied: false,
            grant: None,
        }
    }

    /// Creates a decision that allows the request, for use in a mock
    /// [`RateLimiter`](crate::api::RateLimiter).
    pub const fn allow(limit: u64, remaining: u64) -> Self {
        Self::new(true, limit, remaining, Source::Owner)
    }

    /// Creates a decision that denies the request, for use in a mock
    /// [`RateLimiter`](crate::api::RateLimiter).
    pub const fn deny(limit: u64, retry_after: Duration) -> Self {
        Self {
            reset_after: retry_after,
            replenish_after: retry_after,
            retry_after,
            ..Self::new(false, limit, 0, Source::Owner)
        }
    }

    /// Returns whether the decision was made without the key's counts. See [`Source::Degraded`].
    pub fn is_degraded(&self) -> bool {
        self.source == Source::Degraded
    }

    /// Converts a denial into an error, so that it can be propagated with `?`.
    ///
    /// # Errors
    /// Returns [`Denied`] if the request is not allowed.
    pub fn into_result(self) -> Result<Allowed, Denied> {
        if self.allowed {
            Ok(Allowed {
                remaining: self.remaining,
                grant: self.grant,
            })
        } else {
            Err(Denied {
                retry_after: self.retry_after,
                degraded: self.is_degraded(),
            })
        }
    }
}

/// The `Ok` value of [`Decision::into_result`]. Unlike a [`Decision`], it is safe to ignore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Allowed {
    /// See [`Decision::remaining`].
    pub remaining: u64,
    /// See [`Decision::grant`].
    pub grant: Option<Grant>,
}

/// A denial as an error, returned by [`Decision::into_result`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Denied {
    /// How long to wait before retrying.
    pub retry_after: Duration,
    /// The denial was caused by an outage, not by the key's counts. See [`Source::Degraded`].
    pub degraded: bool,
}

impl fmt::Display for Denied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = if self.degraded {
            "denied because the rate limiter is degraded"
        } else {
            "rate limit exceeded"
        };
        write!(f, "{reason}; retry in {}", HumanDuration(self.retry_after))
    }
}

impl std::error::Error for Denied {}

/// Where a [`Decision`] came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Source {
    /// The key's owner, contacted directly.
    Owner,
    /// The key's owner, reached through another node.
    Forwarded,
    /// The client's cache of denials that are still valid.
    Cached,
    /// A fallback, because the key's counts were unavailable: the policy's `on_failure` or the
    /// client's `OnUnavailable`.
    Degraded,
    /// The policy or an override exempts the key, and nothing was counted. `limit` and `remaining`
    /// are 2<sup>53</sup> - 1, the largest integer that every JSON parser can hold.
    Unlimited,
    /// The policy or an override blocks the key, and `limit` is 0. `retry_after` is the time until
    /// the override expires, or a minute if the block has no expiry. A `block_for` block is
    /// reported as an ordinary denial instead.
    Blocked,
    /// The client's lease: permits that the owner counted in
    /// advance. `remaining` is what the owner had left at that time, plus the rest of the lease.
    Leased,
}

impl Source {
    /// Returns the name used in command output and metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Owner => "owner",
            Self::Forwarded => "forwarded",
            Self::Cached => "cached",
            Self::Degraded => "degraded",
            Self::Unlimited => "unlimited",
            Self::Blocked => "blocked",
            Self::Leased => "leased",
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An opaque receipt for granted permits, needed to refund them.
///
/// Refund a grant at most once. Refunds are not idempotent: a second one can cancel out other
/// grants of the same key, which lets the key exceed its limit.
///
/// The refund is ignored if the key's slot has since moved or its owner has restarted, or if the
/// key's sliding windows have changed. The permits then stay counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Grant {
    /// The slot time of the grant, which identifies its bucket.
    #[doc(hidden)]
    pub at: SlotTime,
    #[doc(hidden)]
    pub cost: u64,
    #[doc(hidden)]
    pub tag: RefundTag,
}

impl Grant {
    /// Returns the number of permits that were granted.
    pub const fn permits(&self) -> u64 {
        self.cost
    }
}

/// Permits that were counted together, as the algorithms know them: a [`Grant`] whose tag has been
/// verified, or the estimate of a reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GrantedPermits {
    /// The slot time of the grant, which identifies its bucket.
    pub at: SlotTime,
    /// The number of permits.
    pub cost: u64,
}

impl GrantedPermits {
    /// `cost` permits that were granted at slot time `at`.
    pub const fn new(at: SlotTime, cost: u64) -> Self {
        Self { at, cost }
    }

    /// Permits whose time is unknown. Their refund takes the oldest ones that still count.
    pub const fn oldest(cost: u64) -> Self {
        Self::new(SlotTime::MAX, cost)
    }
}

/// Identifies the counts to which a grant was added, so that its refund is taken from no others.
///
/// Nodes store counts, not single grants. Suppose that an owner restarts and loses a grant of 400,
/// and then grants 1,000 more. Without the tag, a late refund of the 400 would leave only 600
/// counted.
///
/// It is an array because its bits are random, so a varint would nearly always take a fifth byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RefundTag(pub [u8; 4]);

/// Identifies an open reservation among those of one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReservationId(pub u64);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn into_result_turns_only_denials_into_errors() {
        assert_eq!(Decision::allow(10, 9).into_result().unwrap().remaining, 9);
        let mut denial = Decision::deny(10, Duration::from_secs(2));
        let error = denial.into_result().unwrap_err();
        assert_eq!(error.to_string(), "rate limit exceeded; retry in 2 s");
        denial.source = Source::Degraded;
        assert!(denial.into_result().unwrap_err().degraded);
    }

    #[test]
    fn serialization_keeps_everything_but_the_grant() {
        let decision = Decision::allow(10, 9);
        let at = SlotTime::from_ms(5);
        let tag = RefundTag([7; 4]);
        let grant = Some(Grant { at, cost: 1, tag });
        let bytes = postcard::to_stdvec(&Decision { grant, ..decision }).unwrap();
        assert_eq!(postcard::from_bytes(&bytes), Ok(decision));
    }
}

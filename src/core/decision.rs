//! The result of a rate limit check.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::policy::DenialCause;
use crate::types::{Grant, HumanDuration, Source};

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
    /// key. Zero if the request is allowed. It is only a hint for a concurrency limit, and if the
    /// cause is [`DenialCause::Reserved`].
    pub retry_after: Duration,
    /// Where the decision came from.
    pub source: Source,
    /// A shadow limit, or a policy in shadow mode, would have denied the request. `allowed` is still
    /// true.
    pub shadow_denied: bool,
    /// What has denied the request or, with `shadow_denied`, would have. `None` for any other
    /// grant, and for a degraded decision.
    ///
    /// The denial that starts a `block_for` block is caused by its limit, and later ones by the
    /// block. Of several blocks, this is the one that ends last.
    pub cause: Option<DenialCause>,
    /// The key has a block that does not expire. `retry_after` then only says when to ask again,
    /// in case the block has been lifted.
    pub permanent_block: bool,
    /// The receipt needed to refund the permits. `None` if nothing was counted: for denials
    /// (including those of shadow mode), peeks, checks with a cost of 0, and degraded decisions. Under a
    /// policy with a `tolerance`, only a [refundable](crate::api::Check::refundable) check is sure to
    /// have one. It is not serialized.
    #[serde(skip)]
    pub grant: Option<Grant>,
}

impl Decision {
    /// Creates a decision with any [`Source`], for example to mock a degraded one. Its durations are
    /// zero, and it has no cause and no grant.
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
            cause: None,
            permanent_block: false,
            grant: None,
        }
    }

    /// Creates a decision that allows the request, for use in a mock
    /// [`RateLimiter`](crate::api::RateLimiter).
    pub const fn allow(limit: u64, remaining: u64) -> Self {
        Self::new(true, limit, remaining, Source::Owner)
    }

    /// Creates a decision that denies the request, for use in a mock
    /// [`RateLimiter`](crate::api::RateLimiter). It has no [`cause`](Self::cause) until you set one.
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

    /// Returns whether a block or a pause has denied the request.
    pub fn is_blocked(&self) -> bool {
        !self.allowed && self.cause.is_some_and(DenialCause::is_block)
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
                cause: self.cause,
                permanent_block: self.permanent_block,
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
    /// See [`Decision::cause`]. Of several denied checks, that of the one with the longest wait.
    pub cause: Option<DenialCause>,
    /// See [`Decision::permanent_block`]. Such a block is the longest wait.
    pub permanent_block: bool,
}

impl fmt::Display for Denied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cause {
            Some(cause) => f.write_str(&cause.message_for_caller()),
            None if self.degraded => f.write_str("denied because the rate limiter is degraded"),
            None => f.write_str("rate limit exceeded"),
        }?;
        if self.permanent_block {
            return Ok(());
        }
        write!(f, "; retry in {}", HumanDuration(self.retry_after))
    }
}

impl std::error::Error for Denied {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{RefundTag, SlotTime};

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
    fn the_error_of_a_denial_gives_its_cause() {
        let limit = DenialCause::Limit("10/min".parse().unwrap());
        for (cause, expected) in [
            (limit, "rate limit exceeded: 10/min; retry in 2 s"),
            (DenialCause::BlockFor, "access is blocked; retry in 2 s"),
            (DenialCause::Pause, "access is paused; retry in 2 s"),
        ] {
            let mut denial = Decision::deny(10, Duration::from_secs(2));
            denial.cause = Some(cause);
            assert_eq!(denial.into_result().unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn serialization_keeps_everything_but_the_grant() {
        let decision = Decision::allow(10, 9);
        let at = SlotTime::from_ms(5);
        let tag = RefundTag([7; 4]);
        let grant = Some(Grant { at, cost: 1, tag });
        let bytes = postcard::to_vec(&Decision { grant, ..decision }).unwrap();
        assert_eq!(postcard::from_bytes(&bytes), Ok(decision));
    }
}

//! The retry budget and timing rules that checks and commands share.

use std::time::Duration;

use super::deferred::Hop;
use crate::client::RetryPolicy;
use crate::protocol::error::WireError;

/// The retries that a request has left.
#[derive(Debug, Clone, Copy)]
pub(super) struct ForwardRetries {
    hop: Hop,
    can_retry: bool,
    can_wait_for_routes: bool,
    /// An earlier attempt was lost in flight and may have been counted.
    maybe_counted: bool,
}

impl ForwardRetries {
    pub(super) const fn new(hop: Hop) -> Self {
        Self {
            hop,
            can_retry: true,
            can_wait_for_routes: true,
            maybe_counted: false,
        }
    }

    pub(super) const fn hop(self) -> Hop {
        self.hop
    }

    /// Uses the one immediate retry, for when the slot has a new owner.
    pub(super) fn retry(self) -> Option<Self> {
        self.can_retry.then_some(Self {
            can_retry: false,
            ..self
        })
    }

    /// Uses the one delayed retry, for when the presumed owner rejects the request without naming a
    /// newer one. It may learn that it is the owner a moment after this node did.
    pub(super) fn retry_after_route_update(self) -> Option<Self> {
        self.can_wait_for_routes.then_some(Self {
            can_wait_for_routes: false,
            ..self
        })
    }

    /// Uses the immediate retry for a check that was lost in flight, if `policy` allows that.
    pub(super) fn retry_after_loss(self, policy: RetryPolicy) -> Option<Self> {
        match policy {
            RetryPolicy::AtLeastOnce => self.retry().map(|next| Self {
                maybe_counted: true,
                ..next
            }),
            RetryPolicy::AtMostOnce => None,
        }
    }

    /// The error to send to the caller. After a lost attempt it must not claim that nothing was
    /// counted.
    pub(super) fn caller_error(self, error: WireError) -> WireError {
        match error {
            WireError::Overloaded { .. }
            | WireError::Unavailable
            | WireError::DeadlineExceeded
            | WireError::NotOwner { .. }
                if self.maybe_counted =>
            {
                WireError::ResponseLost
            }
            error => error,
        }
    }
}

/// Shortens a timeout by 10 % (1 to 50 ms), so that a late result still reaches the caller before
/// its deadline.
pub(super) fn with_margin(timeout: Duration) -> Duration {
    let margin = (timeout / 10).clamp(Duration::from_millis(1), Duration::from_millis(50));
    timeout.saturating_sub(margin).max(Duration::from_millis(1))
}

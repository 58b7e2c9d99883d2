//! The options that control routing, retries and fallbacks.

use std::time::Duration;

use ratelimit_core::api::{DEFAULT_TIMEOUT, Error};
use ratelimit_core::decision::Decision;
use ratelimit_core::types::Source;

use super::conn::MAX_RECONNECT_DELAY;

/// The fallback used when no node can decide a request: none is reachable, the call times out, or
/// the nodes stay out of service or overloaded through all retries.
///
/// An attacker may be able to cause overload, so limits against abuse should not fail open.
///
/// When a node is reachable but the key's counts are not, for example because their owner is down,
/// the policy's `on_failure` decides. By default it fails closed with a
/// [counting failure](Error::is_counting_failure), which [`OnUnavailable::Allow`] does not
/// override. **To fail open**, set both `on_failure = "allow"` and [`OnUnavailable::Allow`].
///
/// These are always errors: an invalid request or unknown policy, a rejected or expired
/// certificate, a new key for which there is no room, a key that is refused for its own flood,
/// [`Error::Overloaded`] in the client itself, [`Error::QueueFull`], [`Error::UnexpectedResponse`] and
/// [`Error::Closed`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum OnUnavailable {
    /// Return the error. This is the default.
    #[default]
    Error,
    /// Allow the request without counting it. The decision is marked [`Source::Degraded`].
    Allow,
    /// Deny the request. The decision is marked [`Source::Degraded`].
    Deny,
}

impl OnUnavailable {
    /// Replaces `error` with a degraded decision, if this fallback applies to it.
    pub(crate) fn apply(self, error: Error) -> Result<Decision, Error> {
        let is_client_failure = matches!(
            error,
            Error::Overloaded | Error::UnexpectedResponse | Error::Closed
        );
        let is_outage = error.is_unavailable() && !is_client_failure;
        let may_allow = is_outage && !error.is_counting_failure();
        match self {
            Self::Allow if may_allow => Ok(Decision::new(true, 0, 0, Source::Degraded)),
            Self::Deny if is_outage => {
                let mut denial = Decision::new(false, 0, 0, Source::Degraded);
                // By then the client will have tried to reconnect.
                denial.retry_after = MAX_RECONNECT_DELAY;
                Ok(denial)
            }
            _ => Err(error),
        }
    }
}

/// Whether a check or peek is resent when it may already have been counted.
///
/// Resending can count a check more than once, but never lets its key exceed the limit. A
/// reservation request is resent too, but counted only once. Charges, refunds, resets, and changes
/// of an override or of a key's usage are always sent at most once.
///
/// Under either policy, a request that certainly had no effect is retried within its timeout: one
/// that was never sent, was redirected to another owner, or was rejected by a node that was
/// overloaded or unavailable. No call sends more than five requests, except that a waiter keeps
/// trying until its time is up. A waiter of several keys resends under either policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum RetryPolicy {
    /// Resend, so that a check may be counted several times. This is the default.
    ///
    /// A check is resent at most twice, after its connection was lost or a node reported a lost
    /// response or a failed disk.
    #[default]
    AtLeastOnce,
    /// Never resend. The call fails, for example with [`Error::ConnectionLost`].
    ///
    /// This binds only the client. A node that forwards a check resends it if the owner's response
    /// is lost.
    AtMostOnce,
}

/// Which node of a cluster a request is sent to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum Routing {
    /// The key's owner, except that a check goes through a replica that is clearly nearer. This is
    /// the default.
    ///
    /// Across zones, a grant then takes one round trip instead of two, because the replica and the
    /// owner are a quorum. A replica is clearly nearer if the round trip to the owner takes more
    /// than 1.5 times as long, plus 0.25 ms. The client knows that about a second after it has
    /// first used the owner.
    ///
    /// After a slow or lost check, the client avoids that replica for a while.
    ///
    /// Retries go to the owner, and so do checks under [`RetryPolicy::AtMostOnce`].
    #[default]
    Nearest,
    /// Always the key's owner, which costs the nodes the least CPU time.
    Owners,
    /// An endpoint, which forwards the request to the owner.
    Endpoints,
}

/// The options that each clone of a client can override.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallOptions {
    pub(crate) timeout: Duration,
    pub(crate) on_unavailable: OnUnavailable,
    pub(crate) retry_policy: RetryPolicy,
    /// No caller waits for the request, so it can wait for a node to come back.
    pub(crate) is_cleanup: bool,
}

impl Default for CallOptions {
    fn default() -> Self {
        Self {
            timeout: DEFAULT_TIMEOUT,
            on_unavailable: OnUnavailable::default(),
            retry_policy: RetryPolicy::default(),
            is_cleanup: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_core::api::new_connect_error;
    use ratelimit_core::protocol::error::WireError;

    use super::*;

    #[test]
    fn on_unavailable_replaces_outages_but_not_invalid_requests() {
        let outages = [
            Error::Refused(WireError::Overloaded { retry_ms: 5 }),
            Error::ConnectionLost,
            Error::Refused(WireError::Unavailable),
        ];
        for (fallback, allowed) in [
            (OnUnavailable::Error, None),
            (OnUnavailable::Allow, Some(true)),
            (OnUnavailable::Deny, Some(false)),
        ] {
            for error in outages.clone() {
                let decision = fallback.apply(error).ok();
                assert_eq!(decision.map(|decision| decision.allowed), allowed);
                assert!(decision.is_none_or(|decision| decision.is_degraded()));
            }
            let invalid = Error::Refused(WireError::InlineLimitsDisabled);
            let expired = new_connect_error::certificate_expired(
                ([127, 0, 0, 1], 7400).into(),
                String::new(),
            );
            let expired = Error::Unreachable(expired.into());
            for error in [
                invalid,
                expired,
                Error::Overloaded,
                Error::UnexpectedResponse,
                Error::Closed,
            ] {
                assert!(fallback.apply(error).is_err());
            }
        }
    }

    #[test]
    fn allow_does_not_override_a_policy_that_failed_closed() {
        let unavailable = WireError::CountsUnavailable {
            cause: ratelimit_core::protocol::error::Outage::NoQuorum,
            retry_ms: 5,
        };
        for error in [
            unavailable,
            WireError::ResponseLost,
            WireError::StorageFailed,
            WireError::Internal,
            WireError::Unknown,
        ] {
            let error = Error::Refused(error);
            assert!(error.is_unavailable());
            assert!(OnUnavailable::Allow.apply(error.clone()).is_err());
            assert!(!OnUnavailable::Deny.apply(error).unwrap().allowed);
        }
    }
}

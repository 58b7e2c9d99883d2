//! The options that control routing, retries and fallbacks.

use std::time::Duration;

use ratelimit_core::api::{DEFAULT_TIMEOUT, Error};
use ratelimit_core::types::{Decision, Source};

use super::conn::MAX_RECONNECT_DELAY;

/// The fallback used when no node can decide a request, that is, for every error for which
/// [`Error::is_unavailable`] is true.
///
/// When a node is reachable but the key's counts are not, for example because their owner is down,
/// the policy's `on_failure` decides. By default it fails closed with a
/// [counting failure](Error::is_counting_failure), which [`OnUnavailable::Allow`] does not
/// override. **To fail open**, set both `on_failure = "allow"` and [`OnUnavailable::Allow`].
///
/// Invalid requests, such as those for an unknown policy, are always errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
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
        // An end user can provoke overload with a burst, so it must not switch off a limit.
        let is_overload = matches!(
            error.refusal(),
            Some(ratelimit_core::protocol::error::WireError::Overloaded { .. })
        );
        let may_allow = error.is_unavailable() && !error.is_counting_failure() && !is_overload;
        match self {
            Self::Allow if may_allow => Ok(Decision::new(true, 0, 0, Source::Degraded)),
            Self::Deny if error.is_unavailable() => Ok(Decision {
                // By then the client will have tried to reconnect.
                retry_after: MAX_RECONNECT_DELAY,
                ..Decision::new(false, 0, 0, Source::Degraded)
            }),
            _ => Err(error),
        }
    }
}

/// Whether a check or peek is resent when it may already have been counted.
///
/// Resending can charge a key more than once, but never lets it exceed its limit. A reservation
/// request is resent too, but counted only once. Refunds, resets, and changes of an override or of
/// a key's usage are always sent at most once.
///
/// Under either policy, a request that certainly had no effect is retried within its timeout: one
/// that was never sent, was redirected to another owner, or was rejected by an overloaded node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum RetryPolicy {
    /// Resend, so that a check may be counted several times. This is the default.
    ///
    /// A check is resent once after a lost connection, once more if the second connection turns
    /// out to have been dead already (as after a cluster restart), and up to twice if a node
    /// reports [`ResponseLost`](ratelimit_core::protocol::error::WireError::ResponseLost) while the
    /// key's slot is moving.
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
    /// The key's owner. This is the default.
    #[default]
    Owners,
    /// A seed, which forwards the request to the owner.
    Seeds,
    /// A node other than the owner. Used by tests and the load generator to exercise forwarding.
    #[doc(hidden)]
    NonOwners,
}

/// The options that each clone of a client can override.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallOptions {
    pub(crate) timeout: Duration,
    pub(crate) on_unavailable: OnUnavailable,
    pub(crate) retry_policy: RetryPolicy,
}

impl Default for CallOptions {
    fn default() -> Self {
        Self {
            timeout: DEFAULT_TIMEOUT,
            on_unavailable: OnUnavailable::default(),
            retry_policy: RetryPolicy::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_core::protocol::error::WireError;

    use super::*;

    #[test]
    fn on_unavailable_replaces_outages_but_not_invalid_requests() {
        let outages = [
            Error::Overloaded,
            Error::ConnectionLost,
            Error::Refused(WireError::Unavailable),
        ];
        let overloaded = Error::Refused(WireError::Overloaded { retry_ms: 5 });
        assert!(OnUnavailable::Allow.apply(overloaded).is_err());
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
            assert!(fallback.apply(invalid).is_err());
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
        ] {
            let error = Error::Refused(error);
            assert!(error.is_unavailable());
            assert!(OnUnavailable::Allow.apply(error.clone()).is_err());
            assert!(!OnUnavailable::Deny.apply(error).unwrap().allowed);
        }
    }
}

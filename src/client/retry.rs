//! The retry state machine. Every call has one, and so does each check of a batch.
//!
//! | failure | counted? | retry |
//! |---|---|---|
//! | not sent, or connection attempt failed | no | at once, on another connection |
//! | `NotOwner` | no | at once, at the new owner; not twice in a row |
//! | `Overloaded` | no | after a backoff |
//! | connection lost | maybe | once, if repeatable; twice after a cluster restart |
//! | `ResponseLost` | maybe | after a backoff, up to twice, if repeatable |
//!
//! Nothing is retried after the deadline. Resending a check can charge its key twice, which is
//! safe. Resending a refund could let the key exceed its limit, so refunds are not repeatable.

use std::time::Duration;

use ratelimit_core::api::Error;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::{NodeId, Slot};

use super::conn::{CallFailure, StaleFilter};
use super::topology::SendParams;

/// The maximum number of backoffs per call. Starting from 100 ms they add up to 1.5 s, longer than
/// any slot takes to move, while an overloaded node sees each request at most five times.
const MAX_BACKOFFS: u8 = 4;

/// The initial backoff after `ResponseLost`. By then, a slot whose replicas have just changed is
/// being served again.
const RESPONSE_LOST_BACKOFF_MS: u32 = 50;

/// The maximum number of resends after `ResponseLost`. In a rolling restart, a slot can move twice
/// during one check.
const MAX_RESPONSE_LOST_RESENDS: u8 = 2;

/// The maximum number of resends after a lost connection, apart from that for a cluster restart.
const MAX_CONNECTION_LOST_RESENDS: u8 = 1;

/// How a request may be retried and shed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestClass {
    /// May be resent even if it may have been counted.
    Repeatable,
    /// Resent only if it certainly had no effect.
    AtMostOnce,
    /// Like `AtMostOnce`, and not shed when the owner's connections are full.
    Refund,
}

#[derive(Debug, Clone)]
pub(crate) struct RetryState {
    params: SendParams,
    started_at: Duration,
    timeout: Duration,
    class: RequestClass,
    /// An earlier attempt may have been counted.
    may_have_counted: bool,
    /// The last retry followed a redirect.
    redirected: bool,
    backoffs: u8,
    response_lost_resends: u8,
    connection_lost_resends: u8,
    /// The additional resend after a suspected cluster restart has been used.
    used_restart_resend: bool,
}

impl RetryState {
    pub(crate) const fn new(
        class: RequestClass,
        slot: Option<Slot>,
        now: Duration,
        timeout: Duration,
    ) -> Self {
        Self {
            params: SendParams {
                slot,
                queued_at: now,
                deadline: now.saturating_add(timeout),
                prefer_owner: false,
                is_refund: matches!(class, RequestClass::Refund),
                stale_filter: None,
            },
            started_at: now,
            timeout,
            class,
            may_have_counted: false,
            redirected: false,
            backoffs: 0,
            response_lost_resends: 0,
            connection_lost_resends: 0,
            used_restart_resend: false,
        }
    }

    /// Returns the parameters of the next attempt.
    pub(crate) const fn params(&self) -> &SendParams {
        &self.params
    }

    /// Returns the delay before the next attempt, or the error that ends the call.
    ///
    /// `jitter` is a random number from 0 to 1, which lengthens a backoff by up to half.
    pub(crate) fn on_failure(
        &mut self,
        failure: CallFailure,
        now: Duration,
        jitter: f64,
    ) -> Result<Duration, Error> {
        self.params.prefer_owner = false;
        let delay = match failure {
            CallFailure::NotSent | CallFailure::Unreachable(_) => Some(Duration::ZERO),
            CallFailure::ConnectionLost { node, last_heard } => self
                .on_connection_lost(node, last_heard)
                .then_some(Duration::ZERO),
            CallFailure::Refused(WireError::NotOwner { .. }) if !self.redirected => {
                self.redirected = true;
                self.params.prefer_owner = true;
                Some(Duration::ZERO)
            }
            CallFailure::Refused(WireError::Overloaded { retry_ms }) => {
                self.next_backoff(retry_ms, jitter)
            }
            CallFailure::Refused(WireError::ResponseLost)
                if self.class == RequestClass::Repeatable
                    && self.response_lost_resends < MAX_RESPONSE_LOST_RESENDS =>
            {
                self.may_have_counted = true;
                self.response_lost_resends += 1;
                self.next_backoff(RESPONSE_LOST_BACKOFF_MS, jitter)
            }
            CallFailure::Refused(_) | CallFailure::TimedOut { .. } | CallFailure::Fatal(_) => None,
        };

        match delay {
            Some(delay) if now + delay < self.params.deadline => {
                self.params.queued_at = now;
                Ok(delay)
            }
            // A redirect that comes too late to follow is reported as a timeout.
            Some(_) if self.params.prefer_owner => {
                Err(self.final_error(CallFailure::TimedOut { sent: false }))
            }
            _ => Err(self.final_error(failure)),
        }
    }

    /// Returns whether to resend, and steers the resend away from connections that may be dead too.
    fn on_connection_lost(&mut self, node: NodeId, last_heard: Duration) -> bool {
        // A client that was idle during a cluster restart discovers its dead connections one by
        // one. If this is not the call's first loss and the connection had been silent since before
        // the call, it gets one extra resend, on a connection that is known to be alive.
        let suspects_restart = self.may_have_counted && last_heard < self.started_at;
        self.may_have_counted = true;
        if self.class != RequestClass::Repeatable {
            return false;
        }

        if suspects_restart && !self.used_restart_resend {
            self.used_restart_resend = true;
        } else if self.connection_lost_resends < MAX_CONNECTION_LOST_RESENDS {
            self.connection_lost_resends += 1;
        } else {
            return false;
        }

        // After a suspected restart, avoid silent connections to any node. Otherwise avoid only
        // those to the node that was lost.
        self.params.stale_filter = Some(if self.used_restart_resend {
            StaleFilter {
                node: None,
                since: self.started_at,
            }
        } else {
            StaleFilter {
                node: Some(node),
                since: self.params.queued_at,
            }
        });
        true
    }

    /// Returns `base_ms`, doubled for each earlier backoff and with jitter added.
    fn next_backoff(&mut self, base_ms: u32, jitter: f64) -> Option<Duration> {
        if self.backoffs == MAX_BACKOFFS {
            return None;
        }
        let delay = Duration::from_millis(u64::from(base_ms.max(1)) << self.backoffs);
        self.backoffs += 1;
        // The slot may move again in the meantime.
        self.redirected = false;
        Some(delay.mul_f64(1.0 + jitter / 2.0))
    }

    /// Converts the last failure into an error whose `may_have_counted` covers all attempts.
    fn final_error(&self, failure: CallFailure) -> Error {
        let error = failure.into_error(self.timeout);
        if !self.may_have_counted || !error.is_unavailable() {
            return error;
        }
        match error {
            // A node has said that the policy fails closed, which `OnUnavailable` must respect.
            _ if error.is_counting_failure() || self.response_lost_resends > 0 => {
                WireError::ResponseLost.into()
            }
            _ if error.may_have_counted() => error,
            Error::Timeout { after, .. } => Error::Timeout {
                after,
                may_have_counted: true,
            },
            _ => Error::ConnectionLost,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const START: Duration = Duration::from_secs(1);

    fn call(class: RequestClass) -> RetryState {
        RetryState::new(class, None, START, Duration::from_secs(60))
    }

    fn refuse(state: &mut RetryState, error: WireError) -> Result<Duration, Error> {
        state.on_failure(CallFailure::Refused(error), START, 0.0)
    }

    fn lose(state: &mut RetryState, last_heard: Duration) -> Result<Duration, Error> {
        let node = NodeId(1);
        state.on_failure(CallFailure::ConnectionLost { node, last_heard }, START, 0.0)
    }

    #[test]
    fn backoffs_double_with_jitter_and_are_limited() {
        let overloaded = CallFailure::Refused(WireError::Overloaded { retry_ms: 100 });
        for (jitter, expected) in [(0.0, [100, 200, 400, 800]), (1.0, [150, 300, 600, 1200])] {
            let mut state = call(RequestClass::Refund);
            let mut next = || state.on_failure(overloaded.clone(), START, jitter);
            for delay_ms in expected {
                assert_eq!(next().unwrap(), MS * delay_ms);
            }
            assert!(!next().unwrap_err().may_have_counted());
        }
    }

    #[test]
    fn a_backoff_is_never_zero_and_never_passes_the_deadline() {
        let overloaded = WireError::Overloaded { retry_ms: 0 };
        let delay = refuse(&mut call(RequestClass::Repeatable), overloaded.clone());
        assert_eq!(delay.unwrap(), MS);
        let mut short = RetryState::new(RequestClass::Repeatable, None, START, MS);
        assert!(refuse(&mut short, overloaded).is_err());
    }

    #[test]
    fn other_refusals_are_not_retried() {
        for error in [WireError::Unavailable, WireError::DeadlineExceeded] {
            assert!(refuse(&mut call(RequestClass::Repeatable), error).is_err());
        }
    }

    #[test]
    fn a_check_is_sent_at_most_five_times_when_each_attempt_may_count() {
        let mut state = call(RequestClass::Repeatable);
        for _ in 0..2 {
            assert!(lose(&mut state, Duration::ZERO).is_ok());
        }
        for delay_ms in [50, 100] {
            let delay = refuse(&mut state, WireError::ResponseLost);
            assert_eq!(delay.unwrap(), MS * delay_ms);
        }
        assert!(lose(&mut state.clone(), Duration::ZERO).is_err());
        assert!(refuse(&mut state, WireError::ResponseLost).is_err());
    }

    #[test]
    fn a_second_loss_on_a_live_connection_ends_the_call() {
        let mut state = call(RequestClass::Repeatable);
        assert!(lose(&mut state, START).is_ok());
        assert!(lose(&mut state, START).is_err());
    }

    #[test]
    fn other_requests_are_never_resent_if_they_may_have_taken_effect() {
        for class in [RequestClass::AtMostOnce, RequestClass::Refund] {
            let lost = lose(&mut call(class), Duration::ZERO);
            assert!(lost.unwrap_err().may_have_counted());
            let refused = refuse(&mut call(class), WireError::ResponseLost);
            assert!(refused.unwrap_err().may_have_counted());
        }
    }

    #[test]
    fn the_final_error_reflects_an_earlier_attempt_that_may_have_counted() {
        for failure in [
            CallFailure::TimedOut { sent: false },
            CallFailure::Fatal(Error::Overloaded),
            CallFailure::Refused(WireError::Unavailable),
        ] {
            let mut state = call(RequestClass::Repeatable);
            let first_attempt = state.clone().on_failure(failure.clone(), START, 0.0);
            assert!(!first_attempt.unwrap_err().may_have_counted());
            lose(&mut state, START).unwrap();
            let after_loss = state.on_failure(failure, START, 0.0);
            assert!(after_loss.unwrap_err().may_have_counted());
        }
    }
}

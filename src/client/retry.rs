//! The retry state machine. Every call has one, and so does each check of a batch.
//!
//! | failure | counted? | retry |
//! |---|---|---|
//! | not sent, or connection attempt failed | no | at once, on another connection |
//! | no node is reachable | no | after a backoff, until the deadline; a new call fails at once |
//! | `NotOwner` | no | at once, at the new owner; not twice in a row |
//! | `Overloaded`, `KeyOverloaded` | no | after the delay that the node asks for |
//! | `Unavailable`, `CountsUnavailable`, `DeadlineExceeded` | no | after a backoff |
//! | the owner has no quorum | no | after a backoff, at another node, since the owner may be cut off |
//! | a [lasting outage](WireError::is_lasting_outage) | no | at once, and once at each other node |
//! | connection lost | maybe | at once, if repeatable |
//! | `ResponseLost`, `StorageFailed`, `Internal` | maybe | after a backoff, if repeatable |
//!
//! If the first attempt went through a nearer replica, the second goes to the owner, and at once.
//!
//! A call sends at most five requests, of which at most two follow one that may have been counted.
//! Nothing is retried after the deadline. Resending a check can count it twice, which is safe.
//! Resending a refund could let the key exceed its limit, and resending a charge could put the key
//! far beyond it, so neither is repeatable.
//!
//! A waiter [outlasts an outage](RetryState::on_waiter_failure): while it has time left, it backs
//! off where another call would give up.

use std::time::Duration;

use ratelimit_core::api::{Error, new_error};
use ratelimit_core::protocol::error::{Outage, WireError};
use ratelimit_core::types::{Backoff, NodeId, Slot};

use super::conn::{CallFailure, StaleFilter};
use super::topology::{Preference, SendParams};

/// The maximum number of requests that one call sends.
const MAX_REQUESTS: u32 = 5;

/// The maximum number of resends of a request that may have been counted. In a rolling restart, a
/// slot can move twice during one check.
const MAX_RESENDS: u32 = 2;

/// The first backoff. By then, a slot whose replicas have just changed is being served again.
pub(crate) const INITIAL_BACKOFF: Duration = Duration::from_millis(50);

const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// How a request may be retried and shed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestClass {
    /// May be resent even if it may have been counted.
    Repeatable,
    /// Resent only if it certainly had no effect.
    AtMostOnce,
    /// A refund or a charge, which adjusts the counts after the fact. Like `AtMostOnce`, and not
    /// shed when the owner's connections are full.
    Adjustment,
    /// Renews or closes a reservation, or pauses a key. Not shed either, but a repeat does no harm.
    Close,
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
    /// The requests that have been sent and have failed.
    requests: u32,
    resends: u32,
    backoff: Backoff,
    /// The last response in which a node said that the policy fails closed, or that the key is hot.
    fail_closed_refusal: Option<Box<WireError>>,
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
                preference: Preference::Owner,
                is_refund: matches!(class, RequestClass::Adjustment | RequestClass::Close),
                fail_fast: true,
                stale_filter: None,
            },
            started_at: now,
            timeout,
            class,
            may_have_counted: false,
            redirected: false,
            requests: 0,
            resends: 0,
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            fail_closed_refusal: None,
        }
    }

    /// Makes even the first attempt wait for a node, instead of failing if none is reachable.
    pub(crate) const fn without_fail_fast(mut self) -> Self {
        self.params.fail_fast = false;
        self
    }

    /// Lets the first attempt of a check go through a replica that is nearer than the owner.
    ///
    /// It does nothing under `AtMostOnce`, because a replica resends a check whose response is
    /// lost.
    pub(crate) const fn prefer_nearest(mut self) -> Self {
        if let RequestClass::Repeatable = self.class {
            self.params.preference = Preference::Nearest;
        }
        self
    }

    /// Records that the last attempt has found no nearer replica, and so went to the owner.
    pub(crate) const fn on_no_nearer_replica(&mut self) {
        self.params.preference = Preference::Owner;
    }

    /// Like [`on_failure`](Self::on_failure), for a waiter whose time is up at `waits_until`.
    pub(crate) fn on_waiter_failure(
        &mut self,
        failure: CallFailure,
        now: Duration,
        waits_until: Duration,
        jitter: f64,
    ) -> Result<Duration, Error> {
        self.params.deadline = now.min(waits_until).saturating_add(self.timeout);
        let time_left = waits_until.saturating_sub(now);
        if time_left.is_zero() {
            // It has waited long enough for a node to come back.
            self.params.fail_fast = true;
            return self.on_failure(failure, now, jitter);
        }

        // The final error may be an earlier refusal, which says nothing about this failure.
        let cause = failure.clone().into_error(self.timeout);
        let delay = match self.on_failure(failure, now, jitter) {
            Ok(delay) => delay,
            Err(error) if self.may_outlast(&cause) => {
                self.params.preference = Preference::Owner;
                self.may_have_counted |= error.may_have_counted();
                self.params.queued_at = now;
                self.back_off(jitter)
            }
            Err(error) => return Err(error),
        };
        Ok(delay.min(time_left))
    }

    /// Returns how long to hold back a waiter that a node has no room for.
    pub(crate) fn on_no_room(&mut self, refusal: &WireError, jitter: f64) -> Duration {
        self.remember_if_fail_closed(refusal);
        self.back_off(jitter)
    }

    /// Returns whether a waiter with time left goes on after `error`.
    fn may_outlast(&self, error: &Error) -> bool {
        let is_permanent = matches!(
            error,
            Error::Closed
                | Error::UnexpectedResponse
                | Error::Refused(WireError::Internal | WireError::Unknown)
        );
        let may_resend = self.class == RequestClass::Repeatable || !error.may_have_counted();
        error.is_unavailable() && !is_permanent && may_resend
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
        let preference = std::mem::replace(&mut self.params.preference, Preference::Owner);
        let is_new_call = std::mem::take(&mut self.params.fail_fast);
        let delay = match &failure {
            CallFailure::NotSent | CallFailure::Unreachable(_) => Some(Duration::ZERO),
            CallFailure::NoConnection(_) if is_new_call => None,
            // No other node is left to try. Unless the outage is lasting, the owner is asked again.
            CallFailure::NoConnection(_) if matches!(preference, Preference::Other(_)) => {
                let refusal = self.fail_closed_refusal.as_deref();
                (!refusal.is_some_and(WireError::is_lasting_outage)).then_some(Duration::ZERO)
            }
            CallFailure::NoConnection(error) => {
                self.may_wait_out(error).then(|| self.back_off(jitter))
            }
            CallFailure::ConnectionLost { node, last_heard } => {
                self.requests += 1;
                self.avoid_stale_connections(*node, *last_heard);
                self.try_resend().then_some(Duration::ZERO)
            }
            CallFailure::Refused(error) if error.is_lasting_outage() => {
                self.requests += 1;
                self.remember_if_fail_closed(error);
                self.params.preference = preference.next_node();
                Some(Duration::ZERO)
            }
            CallFailure::Refused(error) => {
                self.requests += 1;
                // The routes may come from the very node that is cut off, and then never change.
                if let WireError::CountsUnavailable {
                    cause: Outage::NoQuorum,
                    ..
                } = error
                {
                    self.params.preference = preference.next_node();
                }
                self.on_refusal(error, jitter)
            }
            CallFailure::TimedOut { .. } | CallFailure::Fatal(_) => None,
        };

        // That a replica has refused the check is no reason to keep it from the owner.
        let delay = match preference {
            Preference::Nearest => delay.and(Some(Duration::ZERO)),
            Preference::Owner | Preference::WaitForOwner | Preference::Other(_) => delay,
        };

        match delay.filter(|_| self.requests < MAX_REQUESTS) {
            Some(delay) if now.saturating_add(delay) < self.params.deadline => {
                self.params.queued_at = now;
                Ok(delay)
            }
            // A redirect that comes too late to follow is reported as a timeout.
            Some(_) if self.params.preference == Preference::WaitForOwner => {
                Err(self.final_error(CallFailure::TimedOut { sent: false }))
            }
            _ => Err(self.final_error(failure)),
        }
    }

    /// Returns whether to try again after no connection has accepted the request.
    fn may_wait_out(&self, error: &Error) -> bool {
        match error {
            Error::Unreachable(cause) => !cause.is_misconfiguration(),
            Error::Overloaded => self.params.is_refund,
            _ => false,
        }
    }

    /// Returns the delay before the next attempt, if there is to be one.
    fn on_refusal(&mut self, error: &WireError, jitter: f64) -> Option<Duration> {
        self.remember_if_fail_closed(error);
        match error {
            WireError::NotOwner { .. } if !self.redirected => {
                self.redirected = true;
                self.params.preference = Preference::WaitForOwner;
                Some(Duration::ZERO)
            }
            WireError::Overloaded { .. }
            | WireError::KeyOverloaded { .. }
            | WireError::Unavailable
            | WireError::CountsUnavailable { .. }
            | WireError::DeadlineExceeded => {
                let retry_after = Duration::from_millis(error.retry_after_ms().unwrap_or(0));
                Some(self.back_off(jitter).max(retry_after))
            }
            WireError::ResponseLost
            | WireError::StorageFailed
            | WireError::Internal
            | WireError::Unknown => self.try_resend().then(|| self.back_off(jitter)),
            _ => None,
        }
    }

    fn remember_if_fail_closed(&mut self, refusal: &WireError) {
        if refusal.is_counting_failure() || matches!(refusal, WireError::KeyOverloaded { .. }) {
            self.fail_closed_refusal = Some(Box::new(refusal.clone()));
        }
    }

    /// Records an attempt that may have been counted, and returns whether to resend it.
    const fn try_resend(&mut self) -> bool {
        self.may_have_counted = true;
        self.resends += 1;
        let is_repeatable = matches!(self.class, RequestClass::Repeatable | RequestClass::Close);
        is_repeatable && self.resends <= MAX_RESENDS
    }

    /// Steers a resend away from the connections that may have died with the one to `node`.
    fn avoid_stale_connections(&mut self, node: NodeId, last_heard: Duration) {
        // A client that was idle during a cluster restart discovers its dead connections one by
        // one. So if this is not the call's first loss, and the connection had been silent since
        // before the call, it avoids silent connections to any node.
        let suspects_restart = self.may_have_counted && last_heard < self.started_at;
        self.params.stale_filter = Some(if suspects_restart {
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
    }

    /// Returns the next backoff with jitter added.
    fn back_off(&mut self, jitter: f64) -> Duration {
        let delay = self.backoff.next_delay();
        // The slot may move again in the meantime.
        self.redirected = false;
        delay.mul_f64(1.0 + jitter / 2.0)
    }

    /// Converts the last failure into an error whose `may_have_counted` covers all attempts.
    fn final_error(&self, failure: CallFailure) -> Error {
        let last = failure.into_error(self.timeout);
        let is_hot_key = matches!(last, Error::Refused(WireError::KeyOverloaded { .. }));
        if !last.is_unavailable() && !is_hot_key {
            return last;
        }
        let may_have_counted = self.may_have_counted || last.may_have_counted();

        // After a refusal that must not fail open, a later timeout must not either.
        let error = match &self.fail_closed_refusal {
            Some(refusal) => WireError::clone(refusal).into(),
            None => last,
        };
        match error {
            _ if error.may_have_counted() == may_have_counted => error,
            _ if error.is_counting_failure() => WireError::ResponseLost.into(),
            // These never fail open, but `ConnectionLost` would.
            Error::Overloaded
            | Error::UnexpectedResponse
            | Error::Refused(WireError::KeyOverloaded { .. }) => WireError::ResponseLost.into(),
            Error::Timeout { after, .. } => new_error::timeout(after, true),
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
    fn a_check_that_a_nearer_replica_refuses_goes_to_the_owner_at_once() {
        let mut state = call(RequestClass::Repeatable).prefer_nearest();
        assert_eq!(state.params().preference, Preference::Nearest);
        let overloaded = WireError::Overloaded { retry_ms: 100 };
        assert!(refuse(&mut state, overloaded.clone()).unwrap().is_zero());
        assert_eq!(state.params().preference, Preference::Owner);
        assert_eq!(refuse(&mut state, overloaded).unwrap(), MS * 100);

        let at_most_once = call(RequestClass::AtMostOnce).prefer_nearest();
        assert_eq!(at_most_once.params().preference, Preference::Owner);
    }

    #[test]
    fn a_lasting_outage_goes_to_each_other_node_at_once_and_then_ends_the_call() {
        let lasting = WireError::CountsUnavailable {
            cause: Outage::NoQuorum,
            retry_ms: 1000,
        };
        let mut state = call(RequestClass::Repeatable);
        for other in 0..2 {
            assert!(refuse(&mut state, lasting.clone()).unwrap().is_zero());
            assert_eq!(state.params().preference, Preference::Other(other));
        }
        let none_left = CallFailure::NoConnection(Error::Overloaded);
        let error = state.on_failure(none_left, START, 0.0).unwrap_err();
        assert!(matches!(error, Error::Refused(it) if it == lasting));
    }

    #[test]
    fn a_check_leaves_an_owner_without_a_quorum_and_returns_if_no_other_node_is_up() {
        let no_quorum = WireError::CountsUnavailable {
            cause: Outage::NoQuorum,
            retry_ms: 200,
        };
        let mut state = call(RequestClass::Repeatable);
        assert_eq!(refuse(&mut state, no_quorum).unwrap(), MS * 200);
        assert_eq!(state.params().preference, Preference::Other(0));
        let none_left = CallFailure::NoConnection(Error::Overloaded);
        assert!(state.on_failure(none_left, START, 0.0).unwrap().is_zero());
        assert_eq!(state.params().preference, Preference::Owner);
    }

    #[test]
    fn backoffs_double_with_jitter_and_are_limited() {
        let overloaded = CallFailure::Refused(WireError::Overloaded { retry_ms: 100 });
        for (jitter, expected) in [(0.0, [100, 100, 200, 400]), (1.0, [100, 150, 300, 600])] {
            let mut state = call(RequestClass::Adjustment);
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
        assert_eq!(delay.unwrap(), INITIAL_BACKOFF);
        let mut short = RetryState::new(RequestClass::Repeatable, None, START, MS);
        assert!(refuse(&mut short, overloaded).is_err());
    }

    #[test]
    fn all_kinds_of_retry_share_five_requests() {
        let mut state = call(RequestClass::Repeatable);
        lose(&mut state, START).unwrap();
        for error in [
            WireError::Unavailable,
            WireError::DeadlineExceeded,
            WireError::StorageFailed,
        ] {
            refuse(&mut state, error).unwrap();
        }
        assert!(refuse(&mut state, WireError::Unavailable).is_err());
    }

    #[test]
    fn a_request_that_may_have_counted_is_resent_twice() {
        for class in [RequestClass::Repeatable, RequestClass::Close] {
            let mut state = call(class);
            lose(&mut state, START).unwrap();
            refuse(&mut state, WireError::ResponseLost).unwrap();
            assert!(lose(&mut state.clone(), START).is_err());
            assert!(refuse(&mut state, WireError::ResponseLost).is_err());
        }
    }

    #[test]
    fn a_waiter_outlasts_an_outage_until_its_time_is_up() {
        let waits_until = START + Duration::from_secs(3600);
        let unreachable = Error::Unreachable(crate::ConnectError::Unresponsive.into());
        for (failure, ends_at) in [
            (CallFailure::Refused(WireError::Unavailable), waits_until),
            (CallFailure::Refused(WireError::ResponseLost), waits_until),
            (CallFailure::NoConnection(unreachable), waits_until),
            (CallFailure::Refused(WireError::KeyEmpty), START),
            (CallFailure::NoConnection(Error::Closed), START),
        ] {
            let mut state = call(RequestClass::Repeatable);
            let mut now = START;
            while let Ok(delay) = state.on_waiter_failure(failure.clone(), now, waits_until, 0.0) {
                assert!(!delay.is_zero());
                now += delay;
            }
            assert_eq!(now, ends_at, "{failure:?}");
        }
    }

    #[test]
    fn a_waiter_that_keeps_meeting_a_bug_is_resent_only_twice() {
        let mut state = call(RequestClass::Repeatable);
        let is_resent = [(); 3].map(|()| {
            let failure = CallFailure::Refused(WireError::Internal);
            let waits_until = START + Duration::from_secs(3600);
            state
                .on_waiter_failure(failure, START, waits_until, 0.0)
                .is_ok()
        });
        assert_eq!(is_resent, [true, true, false]);
    }

    #[test]
    fn only_a_call_in_progress_waits_for_a_node_to_come_back() {
        let unreachable = Error::Unreachable(crate::ConnectError::Unresponsive.into());
        let failure = CallFailure::NoConnection(unreachable);
        let mut state = call(RequestClass::Repeatable);
        assert!(
            state
                .clone()
                .on_failure(failure.clone(), START, 0.0)
                .is_err()
        );

        lose(&mut state, START).unwrap();
        for delay_ms in [50, 100, 200, 400, 800, 1000, 1000] {
            let delay = state.on_failure(failure.clone(), START, 0.0);
            assert_eq!(delay.unwrap(), MS * delay_ms);
        }
    }

    #[test]
    fn a_later_timeout_does_not_hide_that_the_policy_fails_closed() {
        for sent in [false, true] {
            let mut state = call(RequestClass::Repeatable);
            let cause = Outage::NoQuorum;
            refuse(
                &mut state,
                WireError::CountsUnavailable { cause, retry_ms: 5 },
            )
            .unwrap();
            let error = state
                .on_failure(CallFailure::TimedOut { sent }, START, 0.0)
                .unwrap_err();
            assert!(error.is_counting_failure());
            assert_eq!(error.may_have_counted(), sent);
        }
    }

    #[test]
    fn other_requests_are_never_resent_if_they_may_have_taken_effect() {
        for class in [RequestClass::AtMostOnce, RequestClass::Adjustment] {
            let lost = lose(&mut call(class), Duration::ZERO);
            assert!(lost.unwrap_err().may_have_counted());
            let refused = refuse(&mut call(class), WireError::ResponseLost);
            assert!(refused.unwrap_err().may_have_counted());
        }
    }

    #[test]
    fn a_full_queue_does_not_fail_open_after_a_lost_connection() {
        let mut state = call(RequestClass::Repeatable);
        lose(&mut state, START).unwrap();
        let full = CallFailure::NoConnection(Error::Overloaded);
        let error = state.on_failure(full, START, 0.0).unwrap_err();
        assert!(crate::OnUnavailable::Allow.apply(error).is_err());
    }

    #[test]
    fn a_hot_key_is_retried_and_does_not_fail_open_afterwards() {
        for failure in [
            CallFailure::TimedOut { sent: false },
            CallFailure::TimedOut { sent: true },
            CallFailure::Refused(WireError::Overloaded { retry_ms: u32::MAX }),
        ] {
            let mut state = call(RequestClass::Repeatable);
            let hot_key = WireError::KeyOverloaded { retry_ms: 100 };
            assert_eq!(refuse(&mut state, hot_key).unwrap(), MS * 100);
            let error = state.on_failure(failure, START, 0.0).unwrap_err();
            assert!(crate::OnUnavailable::Allow.apply(error).is_err());
        }
    }

    #[test]
    fn a_hot_keys_waiter_outlasts_an_outage_but_does_not_fail_open() {
        let waits_until = START + Duration::from_secs(60);
        let mut state = call(RequestClass::Repeatable);
        state.on_no_room(&WireError::KeyOverloaded { retry_ms: 3000 }, 0.0);
        let mut fail = |failure, now| state.on_waiter_failure(failure, now, waits_until, 0.0);

        let timeout = CallFailure::TimedOut { sent: false };
        assert!(fail(timeout.clone(), START).is_ok());
        assert!(fail(CallFailure::Fatal(Error::Closed), START).is_err());
        let error = fail(timeout, waits_until).unwrap_err();
        assert!(crate::OnUnavailable::Allow.apply(error).is_err());
    }

    #[test]
    fn the_final_error_reflects_an_earlier_attempt_that_may_have_counted() {
        for failure in [
            CallFailure::TimedOut { sent: false },
            CallFailure::NoConnection(Error::Overloaded),
            CallFailure::Refused(WireError::Overloaded { retry_ms: u32::MAX }),
            CallFailure::Refused(WireError::KeyOverloaded { retry_ms: u32::MAX }),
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

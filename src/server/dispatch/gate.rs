//! [`Gate`]: refuses the requests that must not be started.

use std::time::Duration;

use ratelimit_cluster::proxy::Hop;
use ratelimit_core::protocol::admin::FailureReason;
use ratelimit_core::protocol::client::{CheckRequest, RequestBody};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::{MonoTime, max_queue_wait};
use ratelimit_engine::{CheckResult, Engine};

use super::activity::{CheckPolicies, Frontend};
use super::backend::Guarded;
use super::origin::Origin;
use super::recorder::Recorder;
use super::shedding::{CheckTerms, HOT_KEY, Refusal, SHED, Shedding};
use crate::admission::{Admission, OVERLOADED};
use crate::auth::{AccessError, Caller, Permission};

/// Refuses a request that is not permitted or not valid, or for which the node has no room or no
/// time, and records that.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Gate<'d> {
    pub(super) admission: &'d Admission,
    pub(super) shedding: &'d Shedding,
    pub(super) is_exempt_from_shedding: bool,
    pub(super) engine: &'d Guarded<Engine>,
    pub(super) origin: &'d Origin,
    pub(super) clock: fn() -> MonoTime,
    pub(super) recorder: Recorder<'d>,
}

impl Gate<'_> {
    /// Fails unless `caller` may check keys of `policy`. That is a failed check if the caller has a
    /// valid credential. Otherwise it is a stranger, who must not be able to set off an alert.
    ///
    /// If no such policy exists, the operator is told that, because permitting it would not help.
    /// The caller gets the same error either way. The name of an inline limit needs no policy.
    #[inline]
    pub(crate) fn authorize_check(
        self,
        caller: &Caller,
        policy: &str,
        is_inline: bool,
    ) -> Result<(), AccessError> {
        let verdict = caller.authorize(Permission::Check(policy));
        if verdict.is_err() && caller.has_credential() {
            let reason = if is_inline || self.engine.enter(|it| it.resolver().has_policy(policy)) {
                FailureReason::NotPermitted
            } else {
                FailureReason::UnknownPolicy
            };
            let origin = self.origin.with_caller(caller.clone(), Hop::Client);
            let recorder = Recorder {
                origin: &origin,
                ..self.recorder
            };
            recorder.record_failure(reason, policy);
        }
        verdict
    }

    /// Validates a check that will not be started if it is invalid, and then records its outcome.
    #[inline]
    pub(crate) fn validate(self, check: &CheckRequest<'_>) -> Result<(), WireError> {
        self.engine
            .enter(|it| it.resolver().validate(check))
            .inspect_err(|error| {
                self.recorder
                    .record_rejection(&CheckPolicies::of([check]), error);
            })
    }

    /// Returns those of `checks` that the worker has no time for, in order.
    pub(super) fn shed(
        self,
        checks: &[CheckRequest<'_>],
        terms: impl Fn(usize) -> CheckTerms,
    ) -> Vec<Refusal> {
        if self.is_exempt_from_shedding {
            return Vec::new();
        }
        self.shedding.offer(checks, self.origin.hop(), terms)
    }

    /// Admits all `checks` of one call, or sheds them all, so that none has to be rolled back.
    pub(crate) fn offer_call(
        self,
        checks: &[CheckRequest<'_>],
        timeout: Duration,
    ) -> Result<(), WireError> {
        let load = checks.len();
        if self
            .shed(checks, |_| CheckTerms { timeout, load })
            .is_empty()
        {
            return Ok(());
        }
        let has_hot_key = checks.iter().any(|check| self.is_hot(check));
        let error = if has_hot_key { HOT_KEY } else { SHED };
        let policies = self.recorder.policies_to_count(checks);
        self.recorder.record_rejection(&policies, &error);
        Err(error)
    }

    /// Whether the key of `check` has a large share of the worker's recent checks.
    pub(crate) fn is_hot(self, check: &CheckRequest<'_>) -> bool {
        self.shedding.is_hot(check)
    }

    /// Whether the node has shed checks within the last second.
    pub(crate) fn is_overloaded(self) -> bool {
        self.engine
            .enter(|it| it.load().is_overloaded((self.clock)()))
    }

    /// See [`LoadMeter::trusts_silence`](ratelimit_engine::LoadMeter::trusts_silence).
    pub(crate) fn trusts_silence(self) -> bool {
        self.engine
            .enter(|it| it.load().trusts_silence((self.clock)()))
    }

    /// Returns the results of `checks` that were not admitted because of `error`.
    pub(crate) fn refusals_of(
        self,
        checks: &[CheckRequest<'_>],
        error: &WireError,
    ) -> Vec<CheckResult> {
        let refuse = |check| Err(blame_hot_key(error.clone(), self.is_hot(check)));
        checks.iter().map(refuse).collect()
    }

    /// Returns the error of a `command` that was not admitted because of `error`.
    pub(crate) fn refusal_of_command(
        self,
        command: &RequestBody<'_>,
        error: WireError,
    ) -> WireError {
        let is_hot = new_check(command).is_some_and(|it| self.is_hot(it));
        blame_hot_key(error, is_hot)
    }

    /// Admits `checks` once `admits` accepts them, and returns what is left of `timeout`.
    ///
    /// On a full node a request waits briefly, except over QUIC, whose clients and peers wait and
    /// retry by themselves.
    pub(super) async fn admit(
        self,
        admits: fn(&Admission, usize) -> bool,
        checks: usize,
        timeout: Duration,
    ) -> Result<Duration, WireError> {
        if admits(self.admission, checks) {
            return Ok(timeout);
        }
        if self.origin.frontend() == Frontend::Quic {
            return Err(self.reject_overloaded());
        }
        // Boxed, so that this rare path does not enlarge the future of every check.
        let time_left = Box::pin(self.wait_for_room(admits, checks, timeout)).await;
        time_left.ok_or_else(|| self.reject_overloaded())
    }

    async fn wait_for_room(
        self,
        admits: fn(&Admission, usize) -> bool,
        checks: usize,
        timeout: Duration,
    ) -> Option<Duration> {
        let _permit = self.admission.admit_waiting(checks)?;
        let deadline = (self.clock)().plus(timeout);
        let room = self.admission.wait_until(admits, checks);
        drop(tokio::time::timeout(max_queue_wait(timeout), room).await);
        // The last release may have woken only a request that did not fit.
        admits(self.admission, checks).then(|| deadline.since((self.clock)()))
    }

    /// Counts a rejection and returns the error to send.
    pub(crate) fn reject_overloaded(self) -> WireError {
        self.recorder.record_overload();
        OVERLOADED
    }
}

/// The check in `command`, if it asks to begin work. A charge reports work that has been done.
pub(super) const fn new_check<'a, 'b>(
    command: &'a RequestBody<'b>,
) -> Option<&'a CheckRequest<'b>> {
    match command {
        RequestBody::Charge(_) => None,
        _ => command.claimed_check(),
    }
}

/// A hot key that meets one of this node's full queues gets the error that never fails open, as it
/// does when it is shed. The retry delay stays short, because a mere burst can fill a queue.
pub(super) fn blame_hot_key(error: WireError, is_hot: bool) -> WireError {
    match error {
        WireError::Overloaded { retry_ms } if is_hot && error == OVERLOADED => {
            WireError::KeyOverloaded { retry_ms }
        }
        _ => error,
    }
}

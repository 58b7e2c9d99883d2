//! [`Recorder`]: counts how requests have ended, for the metrics and the console.

use std::{iter, mem};

use ratelimit_cluster::proxy::Hop;
use ratelimit_core::protocol::admin::{ActivitySample, FailureReason};
use ratelimit_core::protocol::client::{CheckRequest, WireDecision};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::MonoTime;
use ratelimit_engine::Engine;

use super::Dispatcher;
use super::activity::{ActivityRecorder, CallerOutcome, CheckPolicies};
use super::backend::Guarded;
use super::origin::Origin;

/// Records the outcomes of the requests from one [`Origin`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Recorder<'d> {
    pub(super) activity: &'d ActivityRecorder,
    pub(super) engine: &'d Guarded<Engine>,
    pub(super) origin: &'d Origin,
    pub(super) clock: fn() -> MonoTime,
}

impl<'d> Recorder<'d> {
    pub(crate) const fn activity(self) -> &'d ActivityRecorder {
        self.activity
    }

    /// Returns the traffic since the previous call.
    pub(crate) fn take_activity(self) -> ActivitySample {
        self.engine.enter(|it| self.activity.take(it.resolver()))
    }

    /// The policies under which to count the outcomes of `checks`. Only the node that the client is
    /// connected to counts them.
    #[inline]
    pub(crate) fn policies_to_count<'a>(
        self,
        checks: impl IntoIterator<Item = &'a CheckRequest<'a>>,
    ) -> CheckPolicies {
        match self.origin.hop() {
            Hop::Client => CheckPolicies::of(checks),
            Hop::Relayed | Hop::Forwarded => CheckPolicies::default(),
        }
    }

    /// Records how the checks of `requests` have ended, and their latency since they `arrived`.
    ///
    /// Pass `None` for requests that were not started, because quick rejections would hide an
    /// overload.
    pub(crate) fn record<'a>(
        self,
        requests: impl IntoIterator<Item = (&'a CheckPolicies, impl IntoIterator<Item = CallerOutcome>)>,
        arrived: Option<MonoTime>,
    ) {
        let latency = arrived.map(|arrived| (self.clock)().since(arrived));
        let caller = self.origin.caller();
        let lacks_limit = |name: &str| {
            self.engine
                .enter(|it| it.resolver().has_concurrency_limit(name))
                == Ok(false)
        };
        self.activity.record(
            self.origin.frontend(),
            caller,
            requests,
            latency,
            lacks_limit,
        );
    }

    /// Records that all checks of a request have got `error` without being started.
    pub(crate) fn record_rejection(self, policies: &CheckPolicies, error: &WireError) {
        let outcomes = iter::repeat(CallerOutcome::of_error(error));
        self.record([(policies, outcomes)], None);
    }

    /// Records that the node had no room to read a request with checks. Its caller must have been
    /// authenticated, so that strangers cannot set off an alert.
    pub(crate) fn record_unread(self) {
        self.record_failure(FailureReason::Overloaded, "");
    }

    /// Records a request that has failed as a whole, as one check of `policy`.
    pub(crate) fn record_failure(self, reason: FailureReason, policy: &str) {
        let outcome = CallerOutcome::Failed(reason);
        self.record([(&CheckPolicies::single(policy), [outcome])], None);
    }

    /// Adds to this node's recent denials what a frontend has denied by a peek or a charge. The
    /// key's owner records neither.
    pub(crate) fn record_denial(self, check: &CheckRequest<'_>, decision: &WireDecision) {
        self.engine
            .enter(|engine| engine.record_denial(check, decision));
    }

    /// Counts a request or connection that was rejected because a limit was reached.
    pub(crate) fn record_overload(self) {
        self.engine
            .enter(|engine| engine.counters().record_overload());
    }
}

/// Checks whose caller is waiting. They are not counted if it hangs up, and fail if there is a panic.
pub(super) struct InFlightCall {
    dispatcher: Dispatcher,
    policies: CheckPolicies,
}

impl InFlightCall {
    pub(super) fn start(dispatcher: &Dispatcher, policies: CheckPolicies) -> Self {
        Self {
            dispatcher: dispatcher.clone(),
            policies,
        }
    }

    pub(super) const fn dispatcher(&self) -> &Dispatcher {
        &self.dispatcher
    }

    pub(super) fn reject(mut self, error: &WireError) {
        let policies = mem::take(&mut self.policies);
        self.dispatcher
            .recorder()
            .record_rejection(&policies, error);
    }

    pub(super) fn finish(
        mut self,
        outcomes: impl IntoIterator<Item = CallerOutcome>,
        arrived: MonoTime,
    ) {
        let policies = mem::take(&mut self.policies);
        self.dispatcher
            .recorder()
            .record([(&policies, outcomes)], Some(arrived));
    }
}

impl Drop for InFlightCall {
    fn drop(&mut self) {
        if !self.policies.is_empty() && std::thread::panicking() {
            self.dispatcher
                .recorder()
                .record_rejection(&self.policies, &WireError::Internal);
        }
    }
}

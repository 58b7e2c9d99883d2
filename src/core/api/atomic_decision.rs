//! Atomic checks as the client and the embedded limiter present them.

use std::sync::Arc;
use std::time::Duration;

use super::atomic_check::{check_atomic, validate_size};
use super::backend::SharedBackend;
use super::call_outcome::{Operation, Outcome};
use super::check::{Check, to_request};
use super::error::Error;
use super::outcome::{AtomicError, AtomicOutcome};
use super::stopwatch::Stopwatch;
use crate::decision::{Decision, Denied};
use crate::protocol::client::CheckRequest;

/// The result of a `check_all`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "a denial is not an error: test `allowed` or call `into_result()`"]
#[non_exhaustive]
pub struct AtomicDecision {
    /// Whether every check was allowed and counted. If not, nothing stays counted except for
    /// [`unrefunded`](Self::unrefunded) permits.
    pub allowed: bool,
    /// The longest retry time of the denied checks. Zero if allowed.
    pub retry_after: Duration,
    /// One decision per check, in order. After a denial, those that are `allowed` were not counted
    /// either, and one whose counts were unavailable is [degraded](Decision::is_degraded).
    pub decisions: Vec<Decision>,
    /// After a denial, the number of permits whose rollback could not be confirmed. Zero in normal
    /// operation.
    pub unrefunded: u64,
}

impl AtomicDecision {
    /// Converts a denial into an error, so that it can be propagated with `?`.
    ///
    /// # Errors
    /// Returns [`Denied`] if any check was denied.
    pub fn into_result(self) -> Result<(), Denied> {
        if self.allowed {
            return Ok(());
        }
        let mut denials = self.decisions.iter().filter(|decision| !decision.allowed);
        let explained = denials.clone().filter(|denial| denial.cause.is_some());
        let longest = explained.max_by_key(|denial| (denial.permanent_block, denial.retry_after));
        Err(Denied {
            retry_after: self.retry_after,
            degraded: denials.all(Decision::is_degraded),
            cause: longest.and_then(|denial| denial.cause),
            permanent_block: longest.is_some_and(|denial| denial.permanent_block),
        })
    }

    /// Converts the denial of a reservation, or of a call that has waited.
    pub(super) fn into_error(self) -> Error {
        Error::RateLimitExceeded {
            retry_after: self.retry_after,
            decisions: self.decisions,
        }
    }

    fn from_outcome(outcome: AtomicOutcome<Error>, checks: &[Check<'_>]) -> Result<Self, Error> {
        match outcome.into_result() {
            Ok(atomic) => Ok(Self {
                allowed: atomic.allowed,
                retry_after: Duration::from_millis(atomic.retry_after_ms),
                decisions: atomic
                    .decisions
                    .into_iter()
                    .zip(checks)
                    .map(|(decision, check)| decision.decision(check.permits()))
                    .collect(),
                unrefunded: atomic.unrefunded,
            }),
            // The error of a lone check says by itself whether it may have been counted.
            Err(AtomicError {
                error, unrefunded, ..
            }) if unrefunded > 0 && checks.len() > 1 => Err(Error::RollbackIncomplete {
                permits: unrefunded,
                source: Arc::new(error),
            }),
            Err(failure) => Err(failure.error),
        }
    }
}

impl From<Vec<Decision>> for AtomicDecision {
    /// Combines one decision per check, for use in a mock [`RateLimiter`](crate::api::RateLimiter).
    fn from(decisions: Vec<Decision>) -> Self {
        let retry_times = decisions.iter().map(|decision| decision.retry_after);
        Self {
            allowed: decisions.iter().all(|decision| decision.allowed),
            retry_after: retry_times.max().unwrap_or_default(),
            decisions,
            unrefunded: 0,
        }
    }
}

/// See `Client::check_all`.
pub(super) async fn check_all(
    backend: SharedBackend<Error>,
    checks: Vec<Check<'_>>,
    timeout: Duration,
) -> Result<AtomicDecision, Error> {
    let report = Report::new(&backend, Operation::CheckAll, &checks, Stopwatch::start());
    let requests = report.requests()?;
    report.decision(check_atomic(Arc::clone(&backend), &requests, timeout).await)
}

/// Converts a call's checks for the backend and its outcome for the caller, and
/// [reports](super::KeyBackend::report) how the call has ended.
pub(super) struct Report<'a> {
    backend: &'a SharedBackend<Error>,
    operation: Operation,
    checks: &'a [Check<'a>],
    /// Started with the call.
    clock: Stopwatch,
}

impl<'a> Report<'a> {
    pub(super) const fn new(
        backend: &'a SharedBackend<Error>,
        operation: Operation,
        checks: &'a [Check<'a>],
        clock: Stopwatch,
    ) -> Self {
        Self {
            backend,
            operation,
            checks,
            clock,
        }
    }

    /// Returns the checks in wire form. If one is invalid, the call ends with its error.
    pub(super) fn requests(&self) -> Result<Vec<CheckRequest<'a>>, Error> {
        to_requests(self.checks).inspect_err(|error| self.send(Err(error), None))
    }

    pub(super) fn decision(
        self,
        mut outcome: AtomicOutcome<Error>,
    ) -> Result<AtomicDecision, Error> {
        let cause = outcome.first_error.take();
        let result = AtomicDecision::from_outcome(outcome, self.checks);
        let decisions = result.as_ref().map(|atomic| atomic.decisions.as_slice());
        self.send(decisions, cause.as_ref());
        result
    }

    fn send(&self, result: Result<&[Decision], &Error>, cause: Option<&Error>) {
        let duration = self.clock.now();
        let outcome = Outcome::new(self.operation, self.checks, result, cause, duration);
        self.backend.report(&outcome);
    }
}

/// Validates an atomic check and returns it in wire form.
pub(super) fn to_requests<'a>(checks: &[Check<'a>]) -> Result<Vec<CheckRequest<'a>>, Error> {
    validate_size(checks.len())?;
    checks.iter().map(to_request).collect()
}

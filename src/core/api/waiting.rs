//! Requests that wait in a key's queue.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::atomic_check::waiter::{WaitTimes, check_waiting};
use super::atomic_decision::{AtomicDecision, Report};
use super::backend::{Backend, BoxFuture, KeyBackend, send};
use super::call_outcome::Operation;
use super::check::{Check, to_request};
use super::error::Error;
use super::stopwatch::Stopwatch;
use crate::decision::Decision;
use crate::protocol::call;
use crate::protocol::client::{WaitContext, WaitRequest};

/// The result of a call whose turn has come. Unlike a [`Decision`], it need not be looked at.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Granted<D = Decision> {
    /// Always allowed: a [`Decision`], or for several checks an [`AtomicDecision`].
    pub decision: D,
}

/// An atomic check that, when awaited, waits for its turn. See `Client::wait_all`.
///
/// # Cancel safety
/// Dropping the future takes the waiter out of its queue, and rolls back what it holds. A key that
/// has just been granted stays counted.
#[derive(Clone)]
#[must_use = "the checks do nothing unless awaited"]
pub struct WaitAllCall<'a> {
    backend: Option<Backend>,
    checks: Vec<Check<'a>>,
    max_wait: Duration,
}

impl<'a> WaitAllCall<'a> {
    pub(super) fn new(backend: Option<Backend>, checks: Vec<Check<'a>>) -> Self {
        Self {
            backend,
            checks,
            max_wait: Duration::MAX,
        }
    }

    /// Limits the wait. The default, and the most, is one day.
    pub const fn max_wait(mut self, max_wait: Duration) -> Self {
        self.max_wait = max_wait;
        self
    }
}

impl<'a> IntoFuture for WaitAllCall<'a> {
    type Output = Result<Granted<AtomicDecision>, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let Backend { keys, timeout } = Backend::require(self.backend, "wait_all")?;
            let times = WaitTimes {
                max_wait: self.max_wait,
                waited: Duration::ZERO,
                timeout,
            };
            let clock = Stopwatch::start();
            let report = Report::new(&keys, Operation::Wait, &self.checks, clock);
            let requests = report.requests()?;
            let outcome = check_waiting(Arc::clone(&keys), &requests, times).await;
            let decision = report.decision(outcome)?;
            if !decision.allowed {
                return Err(decision.into_error());
            }
            Ok(Granted { decision })
        })
    }
}

impl fmt::Debug for WaitAllCall<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WaitAllCall")
            .field("checks", &self.checks)
            .field("max_wait", &self.max_wait)
            .finish_non_exhaustive()
    }
}

/// See `Client::wait`. The `timeout` comes on top of `max_wait`.
pub async fn wait(
    backend: &dyn KeyBackend<Error>,
    check: &Check<'_>,
    max_wait: Duration,
    timeout: Duration,
) -> Result<Decision, Error> {
    let request = WaitRequest::new(to_request(check)?, None, max_wait);
    let call = call::key::wait(request, WaitContext::NEW);
    let (decision, _) = send(backend, call, timeout).await?;
    Ok(decision.decision(check.permits()))
}

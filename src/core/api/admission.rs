//! Admits a request for middleware: checks its keys, and takes their concurrency permits.

use std::sync::Arc;
use std::time::Duration;

use super::atomic_check::{AtomicRequest, PermitRequest, check_atomic_batch};
use super::atomic_decision::{AtomicDecision, Report};
use super::backend::SharedBackend;
use super::call_outcome::Operation;
use super::check::Check;
use super::error::Error;
use super::reservation::{Reservation, attach};
use super::stopwatch::Stopwatch;

/// The result of [`RateLimiter::admit`](crate::api::RateLimiter::admit): a decision, and the
/// concurrency permits that the request holds.
///
/// The permits are renewed for as long as this exists, and are released in the background when it
/// is dropped. The request stays counted under its other limits.
#[derive(Debug)]
#[must_use = "test `decision.allowed`, and keep this for as long as the request runs"]
#[non_exhaustive]
pub struct Admission {
    /// Whether the request may go ahead.
    pub decision: AtomicDecision,
    permits: Option<Reservation>,
}

impl Admission {
    /// Creates an admission that holds no permits.
    pub const fn new(decision: AtomicDecision) -> Self {
        Self {
            decision,
            permits: None,
        }
    }

    /// Returns whether the request holds a concurrency permit of any key.
    pub const fn holds_permit(&self) -> bool {
        self.permits.is_some()
    }

    /// Releases the permits, and returns once another request can have them, or at the limiter's
    /// timeout. A release that fails is repeated in the background.
    pub async fn release(self) {
        if let Some(permits) = self.permits {
            _ = permits.close().await;
        }
    }
}

/// Takes the reservation by which a request holds its permits. It need not
/// [count](super::counts_check) the checks that have no concurrency limit.
pub const fn take_permits(admission: &mut Admission) -> Option<Reservation> {
    admission.permits.take()
}

/// See [`RateLimiter::admit`](crate::api::RateLimiter::admit). The `timeout` runs from the start of
/// `clock`. For `is_expected`, see [`PermitRequest`].
pub async fn admit(
    backend: SharedBackend<Error>,
    checks: &[Check<'_>],
    is_expected: bool,
    timeout: Duration,
    clock: Stopwatch,
) -> Result<Admission, Error> {
    let operation = match checks {
        [_] => Operation::Check,
        _ => Operation::CheckAll,
    };
    let report = Report::new(&backend, operation, checks, clock);
    let requests = report.requests()?;
    let request = AtomicRequest {
        checks: &requests,
        permits: Some(PermitRequest {
            id: None,
            is_expected,
        }),
    };
    let time_left = timeout.saturating_sub(clock.now());
    let mut results = check_atomic_batch(Arc::clone(&backend), &[request], "", time_left).await;
    let (outcome, handle) = results.swap_remove(0);

    let permits = handle.map(|handle| {
        let mut permits = attach(Arc::clone(&backend), timeout, handle);
        permits.settle_on_drop(checks);
        permits.renew_for(Duration::MAX, clock);
        permits
    });
    let decision = report.decision(outcome)?;
    Ok(Admission { decision, permits })
}

//! The request for a [`Reservation`].

use std::sync::Arc;
use std::time::Duration;

use super::atomic_check::reserve_atomic;
use super::atomic_check::waiter::{WaitTimes, reserve_waiting};
use super::atomic_decision::{AtomicDecision, Report};
use super::backend::SharedBackend;
use super::call_outcome::Operation;
use super::check::Check;
use super::error::Error;
use super::handle::ReservationHandle;
use super::renewal::renewal_interval;
use super::reservation::{Reservation, attach};
use super::stopwatch::Stopwatch;
use crate::decision::Decision;

/// One hour: the default of [`ReserveCall::max_hold`](super::ReserveCall::max_hold).
pub const DEFAULT_MAX_HOLD: Duration = Duration::from_secs(3600);

/// The options of a [`ReserveCall`](super::ReserveCall).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReserveOptions<'a> {
    /// See [`ReserveCall::ttl`](super::ReserveCall::ttl).
    pub(super) ttl: Option<Duration>,
    /// See [`ReserveCall::max_hold`](super::ReserveCall::max_hold).
    pub(super) max_hold: Duration,
    /// See [`ReserveCall::max_wait`](super::ReserveCall::max_wait).
    pub(super) max_wait: Option<Duration>,
    /// See [`ReserveCall::id`](super::ReserveCall::id).
    pub(super) id: Option<&'a str>,
}

impl Default for ReserveOptions<'_> {
    fn default() -> Self {
        Self {
            ttl: None,
            max_hold: DEFAULT_MAX_HOLD,
            max_wait: None,
            id: None,
        }
    }
}

/// A reservation request that was allowed.
#[derive(Debug)]
#[must_use = "settle or cancel the `reservation`"]
#[non_exhaustive]
pub struct Reserved<D = Decision> {
    /// What is left of the limits: a [`Decision`], or for several checks an [`AtomicDecision`].
    pub decision: D,
    /// The reservation to settle or cancel.
    ///
    /// Work that is allowed without being counted, as in shadow mode or during an outage, gets a
    /// reservation too. Closing that one does nothing.
    pub reservation: Reservation,
}

/// See `Client::reserve_all`.
pub(super) async fn reserve(
    backend: SharedBackend<Error>,
    timeout: Duration,
    checks: Vec<Check<'_>>,
    options: ReserveOptions<'_>,
) -> Result<Reserved<AtomicDecision>, Error> {
    let operation = match options.max_wait {
        Some(_) => Operation::Wait,
        None => Operation::Reserve,
    };
    let since_request = Stopwatch::start();
    let report = Report::new(&backend, operation, &checks, since_request);
    let requests = report.requests()?;

    let ReserveOptions { ttl, id, .. } = options;
    let owners = Arc::clone(&backend);
    let (outcome, handle) = match options.max_wait {
        Some(max_wait) => {
            let times = WaitTimes {
                max_wait,
                waited: Duration::ZERO,
                timeout,
            };
            reserve_waiting(owners, &requests, ttl, id, times).await
        }
        None => reserve_atomic(owners, &requests, ttl, id, timeout).await,
    };
    let decision = report.decision(outcome)?;
    let Some(handle) = handle else {
        return Err(decision.into_error());
    };

    let mut reservation = attach(Arc::clone(&backend), timeout, handle.clone());
    // With an id, a retry may hold the same reservation, so it must stay open.
    let closes_on_drop = id.is_none();
    if closes_on_drop {
        reservation.cancel_on_drop();
    }
    let since_request = match options.max_wait {
        Some(max_wait) => {
            renew_after_wait(&backend, &handle, max_wait, timeout, since_request).await
        }
        None => since_request,
    };
    if closes_on_drop {
        reservation.settle_on_drop(&checks);
    }
    reservation.renew_for(options.max_hold, since_request);
    Ok(Reserved {
        decision,
        reservation,
    })
}

/// Returns the stopwatch from whose start the time to live runs.
///
/// After a long wait, the response does not tell whether the grant is new or was held up on its
/// way. A renewal gives the time to live a known start.
async fn renew_after_wait(
    backend: &SharedBackend<Error>,
    handle: &ReservationHandle,
    max_wait: Duration,
    timeout: Duration,
    since_request: Stopwatch,
) -> Stopwatch {
    let waited = since_request.now();
    if waited < renewal_interval(handle.ttl()) {
        return since_request;
    }

    // The whole call must end within `max_wait` plus one timeout.
    let overrun = waited.saturating_sub(max_wait);
    let since_renewal = Stopwatch::start();
    let renewal = handle.renew(&**backend, timeout.saturating_sub(overrun));
    match renewal.await {
        Ok(()) => since_renewal,
        Err(_) => since_request,
    }
}

//! Reservations, for work whose cost is known only afterwards: reserve an estimate, then settle or
//! cancel it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::FutureExt;
use tokio::task::coop::unconstrained;

use super::atomic_check::reserve_atomic;
use super::atomic_check::waiter::{WaitTimes, reserve_waiting};
use super::atomic_decision::{AtomicDecision, decide_and_report, to_requests};
use super::backend::{KeyBackend, SharedBackend, cleanup_backend};
use super::call_outcome::Operation;
use super::check::Check;
use super::error::Error;
use super::handle::ReservationHandle;
use super::renewal::{Renewal, renewal_interval};
use super::{BoxFuture, Stopwatch};
use crate::decision::Decision;
use crate::policy::Limits;
use crate::protocol::error::WireError;

/// The default of [`ReserveCall::ttl`], unless the policy's `max_ttl` is shorter.
pub const DEFAULT_RESERVATION_TTL: Duration = Duration::from_secs(60);

/// The default of [`ReserveCall::max_hold`].
pub const DEFAULT_MAX_HOLD: Duration = Duration::from_secs(3600);

/// A reservation request that runs when awaited. See `Client::reserve`
/// and `Client::reserve_all`.
///
/// It succeeds only if the work may go ahead. A denial is [`Error::RateLimitExceeded`].
///
/// # Cancel safety
/// If the future is dropped after its first poll, the request completes in the background and any
/// permits that it reserved are refunded. One that [waits](Self::max_wait) leaves the queue.
#[derive(Clone)]
#[must_use = "nothing is reserved unless this is awaited"]
pub struct ReserveCall<'a, D = Decision> {
    backend: SharedBackend<Error>,
    timeout: Duration,
    checks: Vec<Check<'a>>,
    ttl: Option<Duration>,
    max_hold: Duration,
    max_wait: Option<Duration>,
    id: Option<&'a str>,
    to_decision: fn(AtomicDecision) -> D,
}

impl ReserveCall<'_> {
    /// Uses an inline policy. See [`Check::limits`].
    pub fn limits(mut self, limits: impl Into<Limits>) -> Self {
        self.checks[0] = self.checks[0].clone().limits(limits);
        self
    }
}

impl<'a, D> ReserveCall<'a, D> {
    const fn new(
        backend: SharedBackend<Error>,
        timeout: Duration,
        checks: Vec<Check<'a>>,
        to_decision: fn(AtomicDecision) -> D,
    ) -> Self {
        Self {
            backend,
            timeout,
            checks,
            ttl: None,
            max_hold: DEFAULT_MAX_HOLD,
            max_wait: None,
            id: None,
            to_decision,
        }
    }

    /// Sets how long the reservation stays open once the [`Reservation`] stops renewing it, as when
    /// the process dies. After that, the estimate stays counted in full. The default is
    /// [`DEFAULT_RESERVATION_TTL`], or the policy's `max_ttl` if that is shorter.
    ///
    /// The limiter caps `ttl` at one day. If it exceeds the policy's `max_ttl`, the call fails
    /// with [`WireError::InvalidArgument`].
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Sets for how long the [`Reservation`] renews itself, so that one which is never closed does
    /// not hold its permit forever. After that, [`Reservation::renewal_failed`] resolves, and the
    /// reservation expires within its time to live. The default is [`DEFAULT_MAX_HOLD`].
    pub const fn max_hold(mut self, max_hold: Duration) -> Self {
        self.max_hold = max_hold;
        self
    }

    /// Waits up to `max_wait`, and at most a day, for the reservation's turn, as `Client::wait` and
    /// `Client::wait_all` do. The time to live and `max_hold` start at the grant.
    pub const fn max_wait(mut self, max_wait: Duration) -> Self {
        self.max_wait = Some(max_wait);
        self
    }

    /// Makes the request idempotent. While a reservation with the same id and the same checks is
    /// open, the call returns that reservation and counts nothing more. Use an id that is unique to
    /// the work, such as that of a job.
    ///
    /// Such a reservation stays open for its time to live when it is dropped, because a retry may
    /// hold it too.
    pub const fn id(mut self, id: &'a str) -> Self {
        self.id = Some(id);
        self
    }

    /// Starts renewing a reservation that has been granted.
    async fn hold(&self, handle: ReservationHandle, mut since_request: Stopwatch) -> Reservation {
        let mut reservation = attach(Arc::clone(&self.backend), self.timeout, handle);
        // With an id, a retry may hold the same reservation, so it must stay open.
        let closes_on_drop = self.id.is_none();

        // A response that arrives after five minutes does not tell whether the grant is new or was
        // held up on its way. A renewal gives the time to live a known start.
        let waited = since_request.now();
        if let Some(max_wait) = self.max_wait
            && waited >= renewal_interval(reservation.handle.ttl())
        {
            reservation.on_drop = closes_on_drop.then_some(Completion::Cancel);
            // The whole call must end within `max_wait` plus one timeout.
            let overrun = waited.saturating_sub(max_wait);
            let timeout = self.timeout.saturating_sub(overrun);
            let since_renewal = Stopwatch::start();
            let renewed = reservation.handle.renew(&*self.backend, timeout).await;
            if renewed.is_ok() {
                since_request = since_renewal;
            }
        }

        let estimates = || Completion::Settle(self.checks.iter().map(Check::permits).collect());
        reservation.on_drop = closes_on_drop.then(estimates);
        reservation.renewal = Some(Renewal::start(
            &self.backend,
            reservation.handle.clone(),
            self.max_hold,
            since_request,
            self.timeout,
        ));
        reservation
    }
}

impl<'a, D: Send + 'a> IntoFuture for ReserveCall<'a, D> {
    type Output = Result<Reserved<D>, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let since_request = Stopwatch::start();
            let mut handle = None;
            let reserve = async {
                let requests = to_requests(&self.checks)?;
                let backend = Arc::clone(&self.backend);
                let (outcome, reserved) = match self.max_wait {
                    Some(max_wait) => {
                        let times = WaitTimes {
                            max_wait,
                            waited: Duration::ZERO,
                            timeout: self.timeout,
                        };
                        reserve_waiting(backend, &requests, self.ttl, self.id, times).await
                    }
                    None => {
                        reserve_atomic(backend, &requests, self.ttl, self.id, self.timeout).await
                    }
                };
                handle = reserved;
                Ok(outcome)
            };
            let operation = match self.max_wait {
                Some(_) => Operation::Wait,
                None => Operation::Reserve,
            };
            let decision =
                decide_and_report(&self.backend, operation, &self.checks, reserve).await?;
            let Some(handle) = handle else {
                return Err(decision.into_error());
            };

            let reservation = self.hold(handle, since_request).await;
            Ok(Reserved {
                decision: (self.to_decision)(decision),
                reservation,
            })
        })
    }
}

impl<D> fmt::Debug for ReserveCall<'_, D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReserveCall")
            .field("checks", &self.checks)
            .field("ttl", &self.ttl)
            .finish_non_exhaustive()
    }
}

/// See `Client::reserve`.
pub fn reserve(
    backend: SharedBackend<Error>,
    timeout: Duration,
    check: Check<'_>,
) -> ReserveCall<'_> {
    ReserveCall::new(backend, timeout, vec![check], |all| all.decisions[0])
}

/// See `Client::reserve_all`.
pub fn reserve_all(
    backend: SharedBackend<Error>,
    timeout: Duration,
    checks: Vec<Check<'_>>,
) -> ReserveCall<'_, AtomicDecision> {
    ReserveCall::new(backend, timeout, checks, |all| all)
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

/// How a reservation is closed.
#[derive(Debug, Clone)]
enum Completion {
    /// Count these permits, one number per check.
    Settle(Vec<u64>),
    Cancel,
}

impl Completion {
    async fn send(
        &self,
        backend: &dyn KeyBackend<Error>,
        handle: &ReservationHandle,
        timeout: Duration,
    ) -> Result<(), Error> {
        match self {
            Self::Settle(costs) => handle.settle(backend, costs, timeout).await,
            Self::Cancel => handle.cancel(backend, timeout).await,
        }
    }
}

/// An open reservation, of one check or several.
///
/// While it exists, a background task renews it every third of its
/// [time to live](ReserveCall::ttl); see [`Reservation::renewal_failed`]. If it is dropped or
/// expires, the estimates stay counted in full.
///
/// For each key, the limiter applies only the first settlement or cancellation that reaches it, so
/// it is safe to retry after any error. If the reservation is dropped after an attempt that failed
/// or was interrupted, that attempt is repeated once in the background.
///
/// # Cancel safety
/// A settlement or cancellation takes effect even if its future is dropped, polled or not.
#[must_use = "settle or cancel the reservation, or its estimate stays counted in full"]
pub struct Reservation {
    backend: SharedBackend<Error>,
    timeout: Duration,
    handle: ReservationHandle,
    /// `None` if the reservation was made elsewhere.
    renewal: Option<Renewal>,
    /// What to send when dropped.
    on_drop: Option<Completion>,
}

impl Reservation {
    /// Replaces the estimate with the actual cost. Unused permits are refunded, and any excess is
    /// counted even if it takes the key over its limit.
    ///
    /// # Errors
    /// The [`SettleError`] hands the reservation back for a retry, unless the cause is
    /// [`WireError::UnknownReservation`]: it has expired, or an earlier attempt has closed it. A
    /// reservation of several checks needs [`Reservation::settle_all`].
    pub fn settle(self, actual: u64) -> impl Future<Output = Result<(), SettleError>> {
        self.settle_all([actual])
    }

    /// Like [`Reservation::settle`], with one actual cost per check, in the order of the checks.
    ///
    /// # Errors
    /// The same as for [`Reservation::settle`]. After an error some keys may be settled already,
    /// and a retry settles the others. The wrong number of costs is [`WireError::Malformed`].
    pub fn settle_all(
        self,
        costs: impl Into<Vec<u64>>,
    ) -> impl Future<Output = Result<(), SettleError>> {
        self.complete(Completion::Settle(costs.into()))
    }

    /// Refunds the whole estimate, because the work was not done.
    ///
    /// # Errors
    /// The same as for [`Reservation::settle`].
    pub fn cancel(self) -> impl Future<Output = Result<(), SettleError>> {
        self.complete(Completion::Cancel)
    }

    /// Restarts the [time to live](ReserveCall::ttl) now, ahead of the next automatic renewal.
    ///
    /// # Errors
    /// [`WireError::UnknownReservation`] if the reservation of any key has expired or been closed.
    pub async fn renew(&self) -> Result<(), Error> {
        self.handle.renew(&*self.backend, self.timeout).await
    }

    /// Resolves when the automatic renewal has failed for good. Select on it to stop work that no
    /// longer holds its concurrency permit, or whose cost can no longer be settled. It is cancel
    /// safe.
    ///
    /// Renewals are retried during an outage until the time to live has passed since the last
    /// successful request was *sent*. So this resolves before the limiter gives the permit to
    /// another caller, even if an attempt is still unanswered. The error is then that of the last
    /// failed attempt, or else [`Error::Timeout`].
    ///
    /// Each poll reads the clock, so it shows the expiry even if blocking work has kept the
    /// renewals from running.
    ///
    /// After [`ReserveCall::max_hold`], the error is [`Error::MaxHoldReached`].
    ///
    /// The error is [`WireError::UnknownReservation`] if the reservation was closed elsewhere. It
    /// is [`Error::Closed`] if the task cannot run: the client is closed, or an embedded `Limiter`
    /// made the reservation outside a tokio runtime. That runtime needs its time driver enabled.
    pub async fn renewal_failed(&self) -> Error {
        match &self.renewal {
            Some(renewal) => renewal.failed().await,
            None => std::future::pending().await,
        }
    }

    fn complete(mut self, completion: Completion) -> impl Future<Output = Result<(), SettleError>> {
        let validation = match &completion {
            Completion::Settle(costs) => self.handle.validate_costs(costs),
            Completion::Cancel => Ok(()),
        };
        // Stored before the first poll, so that `drop` repeats an attempt that fails, is
        // interrupted or never starts.
        if validation.is_ok() {
            self.on_drop = Some(completion.clone());
        }
        async move {
            match validation {
                Ok(()) => self.send(completion).await,
                Err(error) => Err(SettleError {
                    error: error.into(),
                    reservation: Some(Box::new(self)),
                }),
            }
        }
    }

    async fn send(mut self, completion: Completion) -> Result<(), SettleError> {
        let result = completion
            .send(&*self.backend, &self.handle, self.timeout)
            .await;
        if let Ok(()) | Err(Error::Refused(WireError::UnknownReservation)) = result {
            self.on_drop = None;
        }
        result.map_err(|error| SettleError {
            error,
            reservation: self.on_drop.is_some().then(|| Box::new(self)),
        })
    }
}

impl Drop for Reservation {
    /// Closes the reservation rather than letting it expire, because a key can have only so many
    /// open at a time.
    fn drop(&mut self) {
        let Some(completion) = self.on_drop.take() else {
            return;
        };
        let backend = cleanup_backend(&self.backend);
        let handle = self.handle.clone();
        let timeout = self.timeout;
        // `unconstrained`, because the current task may have exhausted its budget.
        let mut task = Box::pin(unconstrained(async move {
            if let Err(error) = completion.send(&*backend, &handle, timeout).await {
                tracing::debug!(%error, "cannot close a dropped reservation; it will expire");
            }
        }));
        // Poll once here, so that the request is queued ahead of the caller's next one.
        if task.as_mut().now_or_never().is_none() {
            self.backend.spawn_cleanup(task);
        }
    }
}

impl fmt::Debug for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservation")
            .field("policies", &self.handle)
            .finish_non_exhaustive()
    }
}

/// Takes over a reservation that was made elsewhere. It is not renewed automatically, and stays
/// open when dropped.
pub const fn attach(
    backend: SharedBackend<Error>,
    timeout: Duration,
    handle: ReservationHandle,
) -> Reservation {
    Reservation {
        backend,
        timeout,
        handle,
        renewal: None,
        on_drop: None,
    }
}

/// Leaves the reservation open, for whoever gets the handle.
pub fn detach(mut reservation: Reservation) -> ReservationHandle {
    reservation.on_drop = None;
    reservation.handle.clone()
}

/// Returns how long a new reservation stays open unless it is renewed.
pub fn granted_ttl(reservation: &Reservation) -> Duration {
    reservation.handle.ttl()
}

/// The error of [`Reservation::settle`] and [`Reservation::cancel`]. It converts into [`Error`].
#[derive(Debug, thiserror::Error)]
#[error("cannot close the reservation")]
pub struct SettleError {
    #[source]
    error: Error,
    reservation: Option<Box<Reservation>>,
}

impl SettleError {
    /// Returns the cause.
    pub const fn error(&self) -> &Error {
        &self.error
    }

    /// Returns the reservation for another attempt, or `None` if it is no longer open.
    pub fn into_reservation(self) -> Option<Reservation> {
        self.reservation.map(|reservation| *reservation)
    }
}

impl From<SettleError> for Error {
    fn from(error: SettleError) -> Self {
        error.error
    }
}

//! An open reservation, for work whose cost is known only afterwards. It is settled or cancelled.

use std::fmt;
use std::time::Duration;

use futures_util::future::FutureExt;
use tokio::task::coop::unconstrained;

use super::backend::{KeyBackend, SharedBackend, cleanup_backend};
use super::check::Check;
use super::error::Error;
use super::handle::ReservationHandle;
use super::renewal::Renewal;
use super::stopwatch::Stopwatch;
use crate::protocol::error::WireError;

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
/// [time to live](crate::api::ReserveCall::ttl); see [`Reservation::renewal_failed`]. If it is dropped or
/// expires, the estimates stay counted in full. A drop releases its concurrency permits, unless it
/// has an [`id`](crate::api::ReserveCall::id).
///
/// For each key, the limiter applies only the first settlement or cancellation that reaches it, so
/// it is safe to retry after any error. If the reservation is dropped after an attempt that failed
/// or was interrupted, that attempt is repeated once in the background.
///
/// # Cancel safety
/// A settlement or cancellation is still sent if its future is dropped, polled or not.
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

    /// Restarts the [time to live](crate::api::ReserveCall::ttl) now, ahead of the next automatic renewal.
    ///
    /// # Errors
    /// [`WireError::UnknownReservation`] if the reservation of any key has expired or been closed.
    pub async fn renew(&self) -> Result<(), Error> {
        self.handle.renew(&*self.backend, self.timeout).await
    }

    /// Resolves when the automatic renewal has failed for good. Select on it to stop work that no
    /// longer holds its concurrency permit, or whose cost can no longer be settled. It is cancel
    /// safe. It never resolves for a reservation that was taken over with a token, which is not
    /// renewed automatically.
    ///
    /// Renewals are retried during an outage until the time to live has passed since the last
    /// successful request was *sent*. So this resolves before the limiter gives the permit to
    /// another caller, even if an attempt is still unanswered. The error is then that of the last
    /// failed attempt, or else [`Error::Timeout`].
    ///
    /// Each poll reads the clock, so it shows the expiry even if blocking work has kept the
    /// renewals from running.
    ///
    /// After [`max_hold`](crate::api::ReserveCall::max_hold), the error is [`Error::MaxHoldReached`].
    ///
    /// The error is [`WireError::UnknownReservation`] if the reservation was closed elsewhere. It
    /// is [`Error::Closed`] if the task cannot run: the client is closed, or an embedded `Limiter`
    /// made the reservation outside a tokio runtime. The runtime must have its time driver enabled.
    pub async fn renewal_failed(&self) -> Error {
        match &self.renewal {
            Some(renewal) => renewal.failed().await,
            None => std::future::pending().await,
        }
    }

    /// Starts the renewals. `since_request` was started before the last request that succeeded.
    pub(super) fn renew_for(&mut self, max_hold: Duration, since_request: Stopwatch) {
        self.renewal = Some(Renewal::start(
            &self.backend,
            self.handle.clone(),
            max_hold,
            since_request,
            self.timeout,
        ));
    }

    pub(super) fn cancel_on_drop(&mut self) {
        self.on_drop = Some(Completion::Cancel);
    }

    /// Makes a drop settle the reservation at the costs of `checks`.
    pub(super) fn settle_on_drop(&mut self, checks: &[Check<'_>]) {
        let estimates = checks.iter().map(Check::permits).collect();
        self.on_drop = Some(Completion::Settle(estimates));
    }

    /// Does what a drop would do, and waits for it.
    pub(super) async fn close(self) -> Result<(), SettleError> {
        match self.on_drop.clone() {
            Some(completion) => self.send(completion).await,
            None => Ok(()),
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
                Err(error) => Err(self.still_open(error.into())),
            }
        }
    }

    async fn send(mut self, completion: Completion) -> Result<(), SettleError> {
        let result = completion
            .send(&*self.backend, &self.handle, self.timeout)
            .await;
        match result {
            Ok(()) => {
                self.on_drop = None;
                Ok(())
            }
            Err(error @ Error::Refused(WireError::UnknownReservation)) => {
                self.on_drop = None;
                let reservation = None;
                Err(SettleError { error, reservation })
            }
            Err(error) => Err(self.still_open(error)),
        }
    }

    /// Hands the reservation back with `error`, for another attempt.
    fn still_open(self, error: Error) -> SettleError {
        let reservation = Some(Box::new(self));
        SettleError { error, reservation }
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

/// Returns whether cancelling the reservation refunds the check with this index.
pub fn counts_check(reservation: &Reservation, check: usize) -> bool {
    reservation.handle.counts_check(check)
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

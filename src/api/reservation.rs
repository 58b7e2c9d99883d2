//! Reservations, for work whose cost is known only afterwards: reserve an estimate, then settle or
//! cancel it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Fuse, FusedFuture, FutureExt};
use tokio::runtime::Handle;
use tokio::task::coop::unconstrained;

use super::check::{Check, OwnedCheck};
use super::error::Error;
use super::{BoxFuture, DEFAULT_TIMEOUT};
use crate::protocol::error::WireError;
use crate::types::{Decision, ReservationId};

/// The default of [`ReserveCall::ttl`].
pub const DEFAULT_RESERVATION_TTL: Duration = Duration::from_secs(60);

/// The operations on which reservations and atomic checks are built.
///
/// The provided methods suit the embedded limiter; the network client overrides them.
pub(crate) trait ReservationBackend: Send + Sync + 'static {
    /// Reserves the cost of `check`. Returns an id if permits were counted.
    fn reserve<'a>(
        &'a self,
        check: &'a Check<'a>,
        ttl: Duration,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<(Decision, Option<ReservationId>), Error>>;

    fn settle<'a>(
        &'a self,
        check: &'a Check<'a>,
        id: ReservationId,
        actual: u64,
    ) -> BoxFuture<'a, Result<(), Error>>;

    fn cancel<'a>(
        &'a self,
        check: &'a Check<'a>,
        id: ReservationId,
    ) -> BoxFuture<'a, Result<(), Error>>;

    /// Settles a reservation at its estimate without waiting for the result. No count changes, so
    /// a failure only leaves the reservation open until it expires.
    fn confirm(&self, check: &Check<'_>, id: ReservationId) {
        // In process, the first poll applies the change and the rest only awaits durability.
        drop(self.settle(check, id, check.permits()).now_or_never());
    }

    /// Returns the timeout of a call.
    fn timeout(&self) -> Duration {
        DEFAULT_TIMEOUT
    }

    /// Replaces an error with a degraded decision, if the limiter is configured to.
    fn fallback(&self, error: Error) -> Result<Decision, Error> {
        Err(error)
    }

    /// Returns a cached denial that applies to `check`.
    fn cached_denial(&self, _check: &Check<'_>) -> Option<Decision> {
        None
    }

    /// Runs clean-up work in the background. Dropping it instead is safe: permits stay counted.
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(task);
        }
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move { tokio::time::sleep(duration).await })
    }
}

/// A reservation request that runs when awaited. See [`Client::reserve`](crate::Client::reserve).
///
/// # Cancel safety
/// If the future is dropped after its first poll, the request completes in the background and any
/// permits that it reserved are refunded.
#[derive(Clone)]
#[must_use = "nothing is reserved unless this is awaited"]
pub struct ReserveCall<'a> {
    backend: Arc<dyn ReservationBackend>,
    check: Check<'a>,
    ttl: Duration,
}

impl<'a> ReserveCall<'a> {
    pub(crate) fn new(backend: Arc<dyn ReservationBackend>, check: Check<'a>) -> Self {
        Self {
            backend,
            check,
            ttl: DEFAULT_RESERVATION_TTL,
        }
    }

    /// Sets how long the reservation stays open. After that, the estimate stays counted in full.
    /// The default is [`DEFAULT_RESERVATION_TTL`], and the limiter caps it at one day.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }
}

impl<'a> IntoFuture for ReserveCall<'a> {
    type Output = Result<Reserved, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let check = OwnedCheck::new(&self.check);
            let request = reserve(Arc::clone(&self.backend), check, self.ttl);
            let mut guard = CancelOnDrop {
                backend: self.backend,
                request: request.boxed().fuse(),
            };
            (&mut guard.request).await
        })
    }
}

impl fmt::Debug for ReserveCall<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReserveCall")
            .field("check", &self.check)
            .field("ttl", &self.ttl)
            .finish_non_exhaustive()
    }
}

async fn reserve(
    backend: Arc<dyn ReservationBackend>,
    check: OwnedCheck,
    ttl: Duration,
) -> Result<Reserved, Error> {
    let timeout = backend.timeout();
    let (decision, id) = match backend.reserve(&check.as_check(), ttl, timeout).await {
        Ok(reserved) => reserved,
        Err(error) => (backend.fallback(error)?, None),
    };
    let on_drop = Completion::Settle(check.as_check().permits());
    Ok(Reserved {
        decision,
        reservation: id.map(|id| Reservation::new(backend, check, id, on_drop)),
    })
}

/// Finishes an abandoned reserve request in the background and cancels what it reserved.
struct CancelOnDrop {
    backend: Arc<dyn ReservationBackend>,
    request: Fuse<BoxFuture<'static, Result<Reserved, Error>>>,
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        if self.request.is_terminated() {
            return;
        }
        let request = std::mem::replace(&mut self.request, Fuse::terminated());
        self.backend.spawn(Box::pin(async move {
            if let Ok(reserved) = request.await
                && let Some(mut reservation) = reserved.reservation
            {
                // Dropping the reservation sends the cancellation.
                reservation.on_drop = Some(Completion::Cancel);
            }
        }));
    }
}

/// The result of a reservation request.
#[derive(Debug)]
#[must_use = "a denial is not an error: test `decision.allowed`"]
#[non_exhaustive]
pub struct Reserved {
    /// Whether the work may proceed.
    pub decision: Decision,
    /// The reservation to settle or cancel, or `None` if nothing was counted.
    ///
    /// `None` does not imply a denial: a policy in shadow mode and
    /// [`OnUnavailable::Allow`](crate::OnUnavailable::Allow) both allow work without counting it.
    pub reservation: Option<Reservation>,
}

/// How a reservation is closed.
#[derive(Debug, Clone, Copy)]
pub(super) enum Completion {
    /// Count this many permits.
    Settle(u64),
    Cancel,
}

/// An open reservation.
///
/// If it is dropped, or its time to live expires, the estimate stays counted in full.
///
/// The limiter applies only the first settlement or cancellation that reaches it, so it is safe to
/// retry after any error. If the reservation is dropped after an attempt that failed or was
/// interrupted, that attempt is repeated once in the background.
#[must_use = "settle or cancel the reservation, or its estimate stays counted in full"]
pub struct Reservation {
    backend: Arc<dyn ReservationBackend>,
    check: OwnedCheck,
    id: ReservationId,
    /// What to send when dropped; `None` once the reservation is closed.
    on_drop: Option<Completion>,
}

impl Reservation {
    pub(super) fn new(
        backend: Arc<dyn ReservationBackend>,
        check: OwnedCheck,
        id: ReservationId,
        on_drop: Completion,
    ) -> Self {
        Self {
            backend,
            check,
            id,
            on_drop: Some(on_drop),
        }
    }

    /// Returns the reservation's id.
    pub const fn id(&self) -> ReservationId {
        self.id
    }

    /// Replaces the estimate with the actual cost. Unused permits are refunded, and any excess is
    /// counted even if it takes the key over its limit.
    ///
    /// # Errors
    /// The [`SettleError`] hands the reservation back for a retry, unless the cause is
    /// [`WireError::UnknownReservation`]: it has expired, or an earlier attempt has closed it.
    pub async fn settle(self, actual: u64) -> Result<(), SettleError> {
        self.complete(Completion::Settle(actual)).await
    }

    /// Refunds the whole estimate, because the work was not done.
    ///
    /// # Errors
    /// The same as for [`Reservation::settle`].
    pub async fn cancel(self) -> Result<(), SettleError> {
        self.complete(Completion::Cancel).await
    }

    async fn complete(mut self, completion: Completion) -> Result<(), SettleError> {
        self.on_drop = Some(completion);
        let result = send_completion(&*self.backend, &self.check, self.id, completion).await;
        if let Ok(()) | Err(Error::Refused(WireError::UnknownReservation)) = result {
            self.on_drop = None;
        }
        result.map_err(|error| SettleError {
            error,
            reservation: self.on_drop.is_some().then(|| Box::new(self)),
        })
    }

    /// Keeps the estimate counted and closes the reservation without waiting.
    pub(super) fn confirm(mut self) {
        self.on_drop = None;
        self.backend.confirm(&self.check.as_check(), self.id);
    }

    /// Cancels the reservation without retrying on failure. Returns whether that succeeded.
    pub(super) async fn cancel_once(mut self) -> bool {
        let result = self.backend.cancel(&self.check.as_check(), self.id).await;
        self.on_drop = None;
        result.is_ok()
    }
}

impl Drop for Reservation {
    /// Closes the reservation rather than letting it expire, because a key may only have a few
    /// open at a time.
    fn drop(&mut self) {
        let Some(completion) = self.on_drop else {
            return;
        };
        let (backend, check, id) = (Arc::clone(&self.backend), self.check.clone(), self.id);
        // `unconstrained`, because the current task may have exhausted its budget.
        let mut task = Box::pin(unconstrained(async move {
            if let Err(error) = send_completion(&*backend, &check, id, completion).await {
                tracing::debug!(%error, "cannot close a dropped reservation; it will expire");
            }
        }));
        // Poll once here, so that the request is queued ahead of the caller's next one.
        if task.as_mut().now_or_never().is_none() {
            self.backend.spawn(task);
        }
    }
}

impl fmt::Debug for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservation")
            .field("check", &self.check.as_check())
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

async fn send_completion(
    backend: &dyn ReservationBackend,
    check: &OwnedCheck,
    id: ReservationId,
    completion: Completion,
) -> Result<(), Error> {
    let check = check.as_check();
    match completion {
        Completion::Settle(actual) => backend.settle(&check, id, actual).await,
        Completion::Cancel => backend.cancel(&check, id).await,
    }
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

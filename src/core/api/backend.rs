//! How the API's calls reach a real limiter.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::FutureExt;
use tokio::runtime::Handle;

use super::call_outcome::Outcome;
use super::check::Check;
use super::error::Error;
use super::hints::DenialHints;
use crate::decision::Decision;
use crate::protocol::batch::CheckKind;
use crate::protocol::call::{CallError, ClientCall};
use crate::protocol::client::{CheckRequest, RequestBody, ResponseBody, WireDecision};
use crate::protocol::error::WireError;

/// A sync or a scan can take far longer than the timeouts that suit checks, and a change that times
/// out leaves its caller in doubt.
pub const MIN_DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// The future type of the [`RateLimiter`](super::RateLimiter) methods. Create one with
/// `Box::pin(async { .. })`.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Reaches the owners of keys: a node's dispatcher, the network client or the embedded limiter.
pub trait KeyBackend<E>: Send + Sync + 'static {
    /// Decides independent checks as one batch. Resolves, with one result per check, once the
    /// grants are durable.
    fn decide_batch<'a>(
        &'a self,
        checks: &'a [CheckRequest<'a>],
        kind: CheckKind,
        timeout: Duration,
    ) -> BoxFuture<'a, Vec<Result<WireDecision, E>>>;

    /// Executes a command on one key, and resolves once its effect is durable.
    /// [`ResponseBody::Failed`] is returned as an error. A refund or charge is sent at most once.
    fn execute<'a>(
        &'a self,
        command: &'a RequestBody<'a>,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ResponseBody, E>>;

    /// Like [`Self::execute`], but need not wait for durability: a lost rollback only over-counts.
    fn roll_back<'a>(
        &'a self,
        command: &'a RequestBody<'a>,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ResponseBody, E>> {
        self.execute(command, timeout)
    }

    fn denial_hints(&self) -> &DenialHints;

    /// Grants a check from a lease, or else counts nothing and returns `None`.
    fn spend_lease(&self, _check: &Check<'_>) -> Option<Decision> {
        None
    }

    /// Returns whether [`Self::grant_all_from_memory`] can ever succeed.
    fn has_tolerance(&self) -> bool {
        false
    }

    /// Grants all of `checks` from the backend's own copies, or else counts nothing and returns `None`.
    fn grant_all_from_memory(&self, _checks: &[CheckRequest<'_>]) -> Option<Vec<WireDecision>> {
        None
    }

    /// Returns whether the backend logs its failed checks, so that middleware need not.
    fn logs_failures(&self) -> bool {
        false
    }

    /// Replaces an error with a degraded decision, if the caller has asked for that.
    fn fallback(&self, error: E) -> Result<WireDecision, E> {
        Err(error)
    }

    /// Receives the outcome of each atomic check, reservation request and charge of an application.
    fn report(&self, _outcome: &Outcome<'_>) {}

    /// Receives the error with which the renewals of a reservation have ended, while it was held.
    fn report_lost_reservation(&self, _error: &Error) {}

    /// Returns the backend for requests that no caller waits for, if it treats those differently.
    fn for_cleanup(&self) -> Option<SharedBackend<E>> {
        None
    }

    /// Like [`Self::spawn`], for a short task that should finish before the backend is closed.
    fn spawn_cleanup(&self, task: BoxFuture<'static, ()>) {
        self.spawn(task);
    }

    /// Runs a task in the background. Dropping it instead is safe: permits stay counted.
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(task);
        }
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move { tokio::time::sleep(duration).await })
    }
}

pub(crate) type SharedBackend<E> = Arc<dyn KeyBackend<E>>;

/// A handle to a real limiter. A wrapper returns its inner limiter's handle from
/// [`RateLimiter::backend`](super::RateLimiter::backend).
#[derive(Clone)]
pub struct Backend {
    pub(super) keys: SharedBackend<Error>,
    pub(super) timeout: Duration,
}

impl Backend {
    /// Fails for a mock, which has no backend. `method` is the call that needs one.
    pub(super) fn require(backend: Option<Self>, method: &'static str) -> Result<Self, Error> {
        backend.ok_or(Error::Unsupported { method })
    }
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backend").finish_non_exhaustive()
    }
}

/// Creates the [`Backend`] of a real limiter, whose calls have this `timeout`.
pub fn new_backend(keys: impl KeyBackend<Error>, timeout: Duration) -> Backend {
    let keys = Arc::new(keys);
    Backend { keys, timeout }
}

/// See [`KeyBackend::logs_failures`].
pub fn logs_failures(backend: &Backend) -> bool {
    backend.keys.logs_failures()
}

/// [Executes](KeyBackend::execute) a call on `backend`, and returns its typed result.
pub async fn send<T, E: BackendError>(
    backend: &dyn KeyBackend<E>,
    call: ClientCall<'_, T>,
    timeout: Duration,
) -> Result<T, E> {
    let response = backend.execute(call.request(), timeout).await?;
    Ok(call.result(response)?)
}

/// See [`KeyBackend::for_cleanup`].
pub(super) fn cleanup_backend<E: BackendError>(backend: &SharedBackend<E>) -> SharedBackend<E> {
    backend.for_cleanup().unwrap_or_else(|| Arc::clone(backend))
}

/// The error type of a [`KeyBackend`].
pub trait BackendError:
    Clone + From<WireError> + From<CallError> + Into<Error> + Send + Sync + 'static
{
    fn to_error(&self) -> Error {
        self.clone().into()
    }
}

impl BackendError for Error {}

impl BackendError for WireError {}

/// Runs a task in the caller's own task, and moves it to the background only if it is dropped
/// unfinished.
pub(super) struct FinishOnDrop<E: BackendError, T: Send + 'static> {
    backend: SharedBackend<E>,
    /// `None` once it has finished or panicked.
    task: Option<BoxFuture<'static, T>>,
    /// Disposes of a result that nobody is waiting for.
    on_abandoned: Option<fn(T) -> BoxFuture<'static, ()>>,
}

impl<E: BackendError, T: Send + 'static> FinishOnDrop<E, T> {
    pub(super) fn new(
        backend: &SharedBackend<E>,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Self {
        Self {
            backend: Arc::clone(backend),
            task: Some(Box::pin(task)),
            on_abandoned: None,
        }
    }

    pub(super) fn on_abandoned(mut self, dispose: fn(T) -> BoxFuture<'static, ()>) -> Self {
        self.on_abandoned = Some(dispose);
        self
    }
}

impl<E: BackendError, T: Send + 'static> Future for FinishOnDrop<E, T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        // Taken out, so that a task that panics is not polled again in the background.
        let mut task = self.task.take().expect("polled after completion");
        let poll = task.poll_unpin(cx);
        self.task = poll.is_pending().then_some(task);
        poll
    }
}

impl<E: BackendError, T: Send + 'static> Drop for FinishOnDrop<E, T> {
    fn drop(&mut self) {
        let Some(task) = self.task.take() else {
            return;
        };
        let on_abandoned = self.on_abandoned;
        self.backend.spawn_cleanup(Box::pin(async move {
            let output = task.await;
            if let Some(dispose) = on_abandoned {
                dispose(output).await;
            }
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::containment::{Contained, Panicked};

    /// Counts the tasks that are moved to the background.
    #[derive(Default)]
    struct Spawner {
        spawned: parking_lot::Mutex<usize>,
    }

    impl KeyBackend<WireError> for Spawner {
        fn decide_batch<'a>(
            &'a self,
            _: &'a [CheckRequest<'a>],
            _: CheckKind,
            _: Duration,
        ) -> BoxFuture<'a, Vec<Result<WireDecision, WireError>>> {
            unreachable!()
        }

        fn execute<'a>(
            &'a self,
            _: &'a RequestBody<'a>,
            _: Duration,
        ) -> BoxFuture<'a, Result<ResponseBody, WireError>> {
            unreachable!()
        }

        fn denial_hints(&self) -> &DenialHints {
            unreachable!()
        }

        fn spawn(&self, _: BoxFuture<'static, ()>) {
            *self.spawned.lock() += 1;
        }
    }

    #[test]
    fn a_task_is_finished_in_the_background_unless_it_has_panicked() {
        let spawner = Arc::new(Spawner::default());
        let backend: SharedBackend<WireError> = spawner.clone();

        let broken = FinishOnDrop::<_, ()>::new(&backend, async { panic!("a bug") });
        assert_eq!(Contained::new(broken).now_or_never(), Some(Err(Panicked)));
        assert_eq!(*spawner.spawned.lock(), 0);

        let slow = FinishOnDrop::new(&backend, std::future::pending::<()>());
        assert_eq!(slow.now_or_never(), None);
        assert_eq!(*spawner.spawned.lock(), 1);
    }
}

//! The operations on which atomic checks and reservations are built.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::FutureExt;
use tokio::runtime::Handle;

use super::BoxFuture;
use super::call_outcome::Outcome;
use super::error::Error;
use super::hints::DenialHints;
use crate::protocol::batch::CheckKind;
use crate::protocol::call::{CallError, ClientCall};
use crate::protocol::client::{CheckRequest, RequestBody, ResponseBody, WireDecision};
use crate::protocol::error::WireError;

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
    /// [`ResponseBody::Failed`] is returned as an error. A refund is sent at most once.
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

    /// Replaces an error with a degraded decision, if the caller has asked for that.
    fn fallback(&self, error: E) -> Result<WireDecision, E> {
        Err(error)
    }

    /// Receives the outcome of each atomic check and reservation request of an application.
    fn report(&self, _outcome: &Outcome<'_>) {}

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

/// Has `backend` [execute](KeyBackend::execute) a call, and returns its result.
pub(super) async fn send<T, E: BackendError>(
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
    /// `None` once finished.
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
        let task = self.task.as_mut().expect("polled after completion");
        let output = ready!(task.poll_unpin(cx));
        self.task = None;
        Poll::Ready(output)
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

//! Graceful shutdown: a signal that carries the drain timeout.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;

/// Signals that a node, listener or connection is shutting down.
#[derive(Debug, Clone)]
pub(crate) struct ShutdownSignal(watch::Receiver<Option<Duration>>);

impl ShutdownSignal {
    /// Creates a signal that is triggered by sending `Some(drain_timeout)`.
    pub(crate) fn channel() -> (watch::Sender<Option<Duration>>, Self) {
        let (sender, receiver) = watch::channel(None);
        (sender, Self(receiver))
    }

    pub(crate) const fn new(receiver: watch::Receiver<Option<Duration>>) -> Self {
        Self(receiver)
    }

    pub(crate) fn is_triggered(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Resolves when the signal is triggered or its sender is dropped. Cancel safe.
    pub(crate) fn triggered(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut receiver = self.0.clone();
        async move { drop(receiver.wait_for(Option::is_some).await) }
    }

    /// Waits for `connections` to finish, at most for the drain timeout. The caller aborts any that
    /// remain.
    pub(crate) async fn drain(&self, connections: &mut JoinSet<()>, protocol: &str) {
        let join_all = async {
            while let Some(result) = connections.join_next().await {
                log_panic(result);
            }
        };
        tokio::select! {
            () = join_all => return,
            () = self.drain_timeout() => {}
        }
        let open = connections.len();
        tracing::warn!(open, protocol, "drain timed out; aborting open connections");
    }

    /// Resolves when the drain timeout expires. The timer restarts if the timeout is changed.
    async fn drain_timeout(&self) {
        let mut receiver = self.0.clone();
        loop {
            let drain = (*receiver.borrow_and_update()).unwrap_or_default();
            if !matches!(timeout(drain, receiver.changed()).await, Ok(Ok(()))) {
                return;
            }
        }
    }
}

/// Logs a task's panic that was not contained. `ratelimitd` aborts before it gets here.
pub(crate) fn log_panic(result: Result<(), JoinError>) {
    if let Err(error) = result
        && error.is_panic()
    {
        tracing::error!(%error, "server task panicked; please report this bug");
    }
}

//! The self-fence: once a write or sync has failed, the node grants nothing more until a restart.
//!
//! After a failed write or sync nobody knows what the disk holds; a second sync that succeeds
//! proves nothing about the first. So the fence closes for good, keeps its first cause, and nothing
//! behind it is ever tried again.

use std::error::Error;
use std::fmt;
use std::sync::OnceLock;

use parking_lot::Mutex;

use super::store::{StoreError, StoreOp};

/// The storage failed: what was to be kept may not be, and the node has stopped granting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the node's storage failed and it has stopped granting; see its log")]
pub(crate) struct StorageFailed;

type TripCallback = Box<dyn FnOnce(&StoreError) + Send>;

/// Open until the first failure, then closed for good.
#[derive(Default)]
pub(crate) struct FailStop {
    cause: OnceLock<StoreError>,
    callbacks: Mutex<Vec<TripCallback>>,
}

impl FailStop {
    /// An open fence.
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Whether something has failed.
    pub(crate) fn is_tripped(&self) -> bool {
        self.cause.get().is_some()
    }

    /// What failed first.
    pub(crate) fn cause(&self) -> Option<&StoreError> {
        self.cause.get()
    }

    /// Fails if the fence is closed.
    ///
    /// # Errors
    /// [`StorageFailed`], if it is.
    pub(crate) fn check(&self) -> Result<(), StorageFailed> {
        if self.is_tripped() {
            return Err(StorageFailed);
        }
        Ok(())
    }

    /// Closes the fence because of `error`, unless it is closed already; tells the watchers and
    /// logs the first cause. Returns what the caller answers.
    pub(crate) fn trip(&self, error: StoreError) -> StorageFailed {
        let watchers = {
            let mut watchers = self.callbacks.lock();
            if self.cause.set(error).is_err() {
                return StorageFailed;
            }
            std::mem::take(&mut *watchers)
        };
        if let Some(error) = self.cause() {
            for watcher in watchers {
                watcher(error);
            }
            tracing::error!(
                error = %error,
                cause = error.source().map(ToString::to_string),
                "storage failed: the node grants nothing more until it is restarted"
            );
        }
        StorageFailed
    }

    /// What is answered when a write fails with `error`: [`FailStop::close`], unless the store was closed
    /// before. Then nothing has failed, and what counts in memory only goes on.
    pub(crate) fn write_failed(&self, error: StoreError) -> StorageFailed {
        if matches!(error, StoreError::Closed) {
            return StorageFailed;
        }
        self.trip(error)
    }

    /// Calls `watcher` once with the cause when the fence closes, or at once if it is closed.
    pub(crate) fn on_trip(&self, watcher: impl FnOnce(&StoreError) + Send + 'static) {
        let mut watchers = self.callbacks.lock();
        if let Some(cause) = self.cause() {
            drop(watchers);
            watcher(cause);
        } else {
            watchers.push(Box::new(watcher));
        }
    }
}

/// Watches over an operation: closes the fence if it unwinds in the middle.
#[derive(Debug)]
pub(super) struct TripOnUnwind<'a> {
    fence: &'a FailStop,
    operation: StoreOp,
}

impl<'a> TripOnUnwind<'a> {
    /// From here on the operation must come to [`TripOnUnwind::done`].
    pub(super) fn new(fence: &'a FailStop, operation: StoreOp) -> Self {
        Self { fence, operation }
    }

    /// The operation has ended, well or not.
    pub(super) fn disarm(self) {
        let _ended = std::mem::ManuallyDrop::new(self);
    }
}

impl Drop for TripOnUnwind<'_> {
    fn drop(&mut self) {
        let operation = self.operation;
        self.fence.trip(StoreError::Abandoned { operation });
    }
}

impl fmt::Debug for FailStop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fence")
            .field("cause", &self.cause)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    fn failed(operation: StoreOp) -> StoreError {
        StoreError::Failed {
            operation,
            source: "injected".into(),
        }
    }

    #[test]
    fn the_first_cause_stays_and_every_watcher_is_told_once() {
        let fence = FailStop::new();
        let told = Arc::new(AtomicUsize::new(0));
        let watch = || {
            let told = Arc::clone(&told);
            fence.on_trip(move |_| {
                told.fetch_add(1, Ordering::Relaxed);
            });
        };
        watch();
        watch();
        assert_eq!(fence.check(), Ok(()));
        assert_eq!(fence.trip(failed(StoreOp::Append)), StorageFailed);
        assert_eq!(fence.trip(failed(StoreOp::Sync)), StorageFailed);
        assert_eq!(told.load(Ordering::Relaxed), 2);
        watch();
        assert_eq!(told.load(Ordering::Relaxed), 3);
        assert_eq!(fence.check(), Err(StorageFailed));
        assert!(matches!(
            fence.cause(),
            Some(StoreError::Failed {
                operation: StoreOp::Append,
                ..
            })
        ));
    }
}

//! The fail-stop latch: after a failed write or sync, the node grants nothing until it is
//! restarted.
//!
//! The contents of the disk are unknown after such a failure, and a later sync that succeeds proves
//! nothing about the one that failed. So the latch trips permanently and nothing is retried.

use std::error::Error;
use std::fmt;
use std::sync::OnceLock;

use parking_lot::Mutex;

use super::store::{StoreError, StoreOp};

/// Storage has failed: the write may not be durable, and the node has stopped granting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the node's storage failed and it has stopped granting; see its log")]
pub struct StorageFailed;

type TripCallback = Box<dyn FnOnce(&StoreError) + Send>;

/// A latch that trips on the first storage failure and never resets.
#[derive(Default)]
pub struct FailStop {
    cause: OnceLock<StoreError>,
    callbacks: Mutex<Vec<TripCallback>>,
}

impl FailStop {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    pub fn is_tripped(&self) -> bool {
        self.cause.get().is_some()
    }

    /// The error that tripped the latch.
    pub(crate) fn cause(&self) -> Option<&StoreError> {
        self.cause.get()
    }

    /// Fails if the latch has tripped.
    pub fn check(&self) -> Result<(), StorageFailed> {
        if self.is_tripped() {
            return Err(StorageFailed);
        }
        Ok(())
    }

    /// Trips the latch and returns the error for the caller to propagate. The first call also runs
    /// the callbacks and logs `error`.
    pub fn trip(&self, error: StoreError) -> StorageFailed {
        let mut callbacks = self.callbacks.lock();
        if self.is_tripped() {
            return StorageFailed;
        }
        let error = self.cause.get_or_init(|| error);
        let to_run = std::mem::take(&mut *callbacks);
        drop(callbacks);
        for callback in to_run {
            callback(error);
        }
        tracing::error!(
            %error,
            cause = error.source().map(ToString::to_string),
            "storage failed: the node grants nothing more until it is restarted"
        );
        StorageFailed
    }

    /// Like [`Self::trip`], except that a write to a store that was already closed does not trip
    /// the latch. Nothing has failed in that case, and in-memory policies keep working.
    pub(crate) fn write_failed(&self, error: StoreError) -> StorageFailed {
        if matches!(error, StoreError::Closed) {
            return StorageFailed;
        }
        self.trip(error)
    }

    /// Returns a guard that trips the latch if a panic unwinds through it. The panic may have left
    /// a change half done, and our locks are not poisoned.
    #[inline]
    pub fn trip_on_panic(&self, operation: StoreOp) -> TripOnPanic<'_> {
        TripOnPanic {
            fail_stop: self,
            operation,
            was_panicking: std::thread::panicking(),
        }
    }

    /// Calls `callback` when the latch trips, or immediately if it has tripped already.
    pub(crate) fn on_trip(&self, callback: impl FnOnce(&StoreError) + Send + 'static) {
        let mut callbacks = self.callbacks.lock();
        if let Some(cause) = self.cause() {
            drop(callbacks);
            callback(cause);
        } else {
            callbacks.push(Box::new(callback));
        }
    }
}

impl fmt::Debug for FailStop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FailStop")
            .field("cause", &self.cause)
            .finish_non_exhaustive()
    }
}

/// See [`FailStop::trip_on_panic`].
#[derive(Debug)]
#[must_use]
pub struct TripOnPanic<'a> {
    fail_stop: &'a FailStop,
    operation: StoreOp,
    /// An application may call the limiter from a destructor while a panic of its own unwinds.
    was_panicking: bool,
}

impl Drop for TripOnPanic<'_> {
    #[inline]
    fn drop(&mut self) {
        if std::thread::panicking() && !self.was_panicking {
            let operation = self.operation;
            self.fail_stop.trip(StoreError::Abandoned { operation });
        }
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
    fn the_first_cause_is_retained_and_every_callback_runs_once() {
        let fail_stop = FailStop::new();
        let calls = Arc::new(AtomicUsize::new(0));
        let register_callback = || {
            let calls = Arc::clone(&calls);
            fail_stop.on_trip(move |_| {
                calls.fetch_add(1, Ordering::Relaxed);
            });
        };
        register_callback();
        register_callback();
        assert_eq!(fail_stop.check(), Ok(()));
        assert_eq!(fail_stop.trip(failed(StoreOp::Append)), StorageFailed);
        assert_eq!(fail_stop.trip(failed(StoreOp::Sync)), StorageFailed);
        assert_eq!(calls.load(Ordering::Relaxed), 2);
        register_callback();
        assert_eq!(calls.load(Ordering::Relaxed), 3);
        assert_eq!(fail_stop.check(), Err(StorageFailed));
        assert!(matches!(
            fail_stop.cause(),
            Some(StoreError::Failed {
                operation: StoreOp::Append,
                ..
            })
        ));
    }
}

//! A lock that is a parameter, so that `shuttle` can run every line of what waits under it.

/// A lock around a value; real ones and `shuttle`'s.
pub(crate) trait GenericMutex<T>: Send + Sync {
    /// A lock around `value`.
    fn new(value: T) -> Self;
    /// Runs `f` under the lock.
    fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> R;
}

impl<T: Send> GenericMutex<T> for parking_lot::Mutex<T> {
    fn new(value: T) -> Self {
        Self::new(value)
    }

    fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> R {
        f(&mut self.lock())
    }
}

/// The lock of `shuttle`.
#[cfg(test)]
pub(crate) struct ShuttleMutex<T>(shuttle::sync::Mutex<T>);

#[cfg(test)]
impl<T: Send> GenericMutex<T> for ShuttleMutex<T> {
    fn new(value: T) -> Self {
        Self(shuttle::sync::Mutex::new(value))
    }

    fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> R {
        f(&mut self.0.lock().unwrap())
    }
}

//! A mutex trait, so that tests can run production code under `shuttle`'s scheduler.

/// Implemented by `parking_lot`'s mutex and, in tests, by `shuttle`'s.
pub trait GenericMutex<T>: Send + Sync {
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

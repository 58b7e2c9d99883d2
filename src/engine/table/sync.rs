//! The lock and the atomic that the commit protocol ([`super::commit`]) is built from.
//!
//! Test builds substitute wrappers that yield to `shuttle`'s scheduler before each operation, so
//! that it can explore interleavings of the real code.

#[cfg(not(test))]
pub(super) use std::sync::atomic::AtomicU64;

#[cfg(not(test))]
pub(super) use parking_lot::Mutex;
#[cfg(not(test))]
pub(super) use parking_lot::MutexGuard;

#[cfg(test)]
pub(super) use self::instrumented::AtomicU64;
#[cfg(test)]
pub(super) use self::instrumented::Mutex;
#[cfg(test)]
pub(super) use self::instrumented::MutexGuard;

/// Outside a `shuttle` run, these behave like the types they wrap.
#[cfg(test)]
mod instrumented {
    use std::ops::{Deref, DerefMut};
    use std::sync::PoisonError;
    use std::sync::atomic::Ordering;

    fn under_shuttle() -> bool {
        shuttle::current::try_get_current_task().is_some()
    }

    #[derive(Debug, Default)]
    pub(crate) struct Mutex<T> {
        /// Locked first, so that `value` never blocks: `shuttle` runs all tasks on one OS thread.
        scheduler: shuttle::sync::Mutex<()>,
        value: parking_lot::Mutex<T>,
    }

    impl<T> Mutex<T> {
        pub(crate) const fn new(value: T) -> Self {
            Self {
                scheduler: shuttle::sync::Mutex::new(()),
                value: parking_lot::Mutex::new(value),
            }
        }

        pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
            crate::table::visits::on_lock();
            let scheduler = under_shuttle().then(|| {
                self.scheduler
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
            });
            MutexGuard {
                value: self.value.lock(),
                _scheduler: scheduler,
            }
        }

        pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
            let scheduler = under_shuttle().then(|| self.scheduler.try_lock());
            Some(MutexGuard {
                _scheduler: scheduler.transpose().ok()?,
                value: self.value.try_lock()?,
            })
        }
    }

    pub(crate) struct MutexGuard<'a, T> {
        /// Declared first so that it is released first.
        value: parking_lot::MutexGuard<'a, T>,
        _scheduler: Option<shuttle::sync::MutexGuard<'a, ()>>,
    }

    impl<T> MutexGuard<'_, T> {
        pub(crate) fn unlock_fair(guard: Self) {
            parking_lot::MutexGuard::unlock_fair(guard.value);
        }
    }

    impl<T> Deref for MutexGuard<'_, T> {
        type Target = T;

        fn deref(&self) -> &T {
            &self.value
        }
    }

    impl<T> DerefMut for MutexGuard<'_, T> {
        fn deref_mut(&mut self) -> &mut T {
            &mut self.value
        }
    }

    #[derive(Debug, Default)]
    pub(crate) struct AtomicU64 {
        value: std::sync::atomic::AtomicU64,
        yield_point: shuttle::sync::atomic::AtomicBool,
    }

    impl AtomicU64 {
        pub(crate) fn new(value: u64) -> Self {
            Self {
                value: value.into(),
                yield_point: shuttle::sync::atomic::AtomicBool::default(),
            }
        }

        fn after_yield(&self) -> &std::sync::atomic::AtomicU64 {
            if under_shuttle() {
                self.yield_point.load(Ordering::SeqCst);
            }
            &self.value
        }

        pub(crate) fn load(&self, order: Ordering) -> u64 {
            self.after_yield().load(order)
        }

        pub(crate) fn store(&self, value: u64, order: Ordering) {
            self.after_yield().store(value, order);
        }

        pub(crate) fn swap(&self, value: u64, order: Ordering) -> u64 {
            self.after_yield().swap(value, order)
        }

        pub(crate) fn fetch_or(&self, bits: u64, order: Ordering) -> u64 {
            self.after_yield().fetch_or(bits, order)
        }

        pub(crate) fn fetch_max(&self, value: u64, order: Ordering) -> u64 {
            self.after_yield().fetch_max(value, order)
        }

        pub(crate) fn fetch_add(&self, amount: u64, order: Ordering) -> u64 {
            self.after_yield().fetch_add(amount, order)
        }
    }
}

//! Waiting for a sequence number to reach a target.
//!
//! Group commit and replication both use this. Unlike a `tokio::sync::watch` channel it wakes only
//! the tasks whose target has been reached. The mutex is a type parameter so that `shuttle` can
//! test the code that ships.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::{fmt, mem};

use parking_lot::Mutex;

use crate::storage::mutex::GenericMutex;

/// A sequence number that only rises, and the tasks that wait for it.
///
/// No wake-up is lost, because `current` and `closed` are written under the lock, and a task checks
/// them again under the lock before it registers. Wakers are woken and dropped outside the lock,
/// since they can run arbitrary code.
pub struct SequenceWatch<G = Mutex<Wakers>> {
    current: AtomicU64,
    closed: AtomicBool,
    queue: G,
}

/// The wakers of pending waits, ordered by target.
#[derive(Debug, Default)]
pub struct Wakers {
    wakers: BTreeMap<WaitKey, Waker>,
    next_id: u64,
}

/// A wait's target, and an id that distinguishes waits with the same target.
type WaitKey = (u64, u64);

/// The [`SequenceWatch`] was closed before it reached the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Closed;

impl<G: GenericMutex<Wakers>> SequenceWatch<G> {
    pub fn new(initial: u64) -> Self {
        Self {
            current: AtomicU64::new(initial),
            closed: AtomicBool::new(false),
            queue: G::new(Wakers::default()),
        }
    }

    pub(crate) fn current(&self) -> u64 {
        self.current.load(Ordering::Acquire)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Waits until the sequence number is at least `target`. Cancel safe.
    ///
    /// Fails only after [`close`](Self::close), and only if `target` has not been reached.
    pub fn wait(&self, target: u64) -> impl Future<Output = Result<(), Closed>> + Unpin {
        WaitFuture {
            watch: self,
            target,
            key: None,
        }
    }

    /// Raises the sequence number to `seq`, unless it is higher already, and wakes the waits that
    /// this completes.
    pub fn advance(&self, seq: u64) {
        if seq <= self.current() {
            return;
        }
        let ready = self.queue.with(|queue| {
            self.current.fetch_max(seq, Ordering::AcqRel);
            let pending = queue.wakers.split_off(&(seq, u64::MAX));
            mem::replace(&mut queue.wakers, pending)
        });
        ready.into_values().for_each(Waker::wake);
    }

    /// Fails every current and future wait whose target has not been reached.
    pub(crate) fn close(&self) {
        let pending = self.queue.with(|queue| {
            self.closed.store(true, Ordering::Release);
            mem::take(&mut queue.wakers)
        });
        pending.into_values().for_each(Waker::wake);
    }

    #[cfg(test)]
    pub(crate) fn has_pending_waits(&self) -> bool {
        self.queue.with(|queue| !queue.wakers.is_empty())
    }

    /// The result of a wait for `target`, or `None` if it has to keep waiting.
    fn outcome(&self, target: u64) -> Option<Result<(), Closed>> {
        if self.current() >= target {
            Some(Ok(()))
        } else {
            self.is_closed().then_some(Err(Closed))
        }
    }
}

impl<G> fmt::Debug for SequenceWatch<G> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SequenceWatch")
            .field("current", &self.current)
            .field("closed", &self.closed)
            .finish_non_exhaustive()
    }
}

struct WaitFuture<'a, G: GenericMutex<Wakers>> {
    watch: &'a SequenceWatch<G>,
    target: u64,
    /// Set while a waker may be registered.
    key: Option<WaitKey>,
}

impl<G: GenericMutex<Wakers>> Future for WaitFuture<'_, G> {
    type Output = Result<(), Closed>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let watch = self.watch;
        let target = self.target;
        let mut outcome = watch.outcome(target);
        if outcome.is_none() {
            // Check again under the lock. A replaced waker is returned, to be dropped outside it.
            let _replaced_waker = watch.queue.with(|queue| {
                outcome = watch.outcome(target);
                if outcome.is_some() {
                    return None;
                }
                let key = *self.key.get_or_insert_with(|| {
                    queue.next_id += 1;
                    (target, queue.next_id)
                });
                queue.wakers.insert(key, cx.waker().clone())
            });
        }

        let Some(result) = outcome else {
            return Poll::Pending;
        };
        // `advance` or `close` has removed the waker, or will before it releases the lock.
        self.key = None;
        Poll::Ready(result)
    }
}

impl<G: GenericMutex<Wakers>> Drop for WaitFuture<'_, G> {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            let _waker = self.watch.queue.with(|queue| queue.wakers.remove(&key));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::poll_fn;
    use std::pin::pin;
    use std::sync::Arc;
    use std::task::Wake;

    use shuttle::{future, thread};

    use super::*;
    use crate::storage::mutex::ShuttleMutex;

    thread_local! {
        /// How many times this thread has locked a [`CountingMutex`].
        static LOCK_COUNT: Cell<usize> = const { Cell::new(0) };
    }

    /// Counts acquisitions, and panics where a real mutex would deadlock.
    struct CountingMutex<T>(Mutex<T>);

    impl<T: Send> GenericMutex<T> for CountingMutex<T> {
        fn new(value: T) -> Self {
            Self(Mutex::new(value))
        }

        fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> R {
            LOCK_COUNT.set(LOCK_COUNT.get() + 1);
            f(&mut self.0.try_lock().unwrap())
        }
    }

    type CountingWatch = SequenceWatch<CountingMutex<Wakers>>;

    /// A waker that takes the watch's lock when it is dropped.
    struct LocksOnDrop(Arc<CountingWatch>);

    #[expect(clippy::manual_noop_waker, reason = "the test needs its destructor")]
    impl Wake for LocksOnDrop {
        fn wake(self: Arc<Self>) {}
    }

    impl Drop for LocksOnDrop {
        fn drop(&mut self) {
            self.0.has_pending_waits();
        }
    }

    fn poll<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn a_wait_takes_the_lock_once() {
        let watch = CountingWatch::new(0);
        {
            let mut wait = pin!(watch.wait(1));
            assert!(poll(wait.as_mut()).is_pending());
            assert_eq!(LOCK_COUNT.get(), 1);
            watch.advance(1);
            LOCK_COUNT.set(0);
            assert_eq!(poll(wait), Poll::Ready(Ok(())));
        }
        assert_eq!(LOCK_COUNT.get(), 0);
    }

    #[test]
    fn wakers_are_dropped_outside_the_lock() {
        let watch = Arc::new(CountingWatch::new(0));
        let mut waits = [1, 2, 3].map(|target| Box::pin(watch.wait(target)));
        // The second round replaces the wakers of the first.
        for _ in 0..2 {
            for wait in &mut waits {
                let waker = Waker::from(Arc::new(LocksOnDrop(Arc::clone(&watch))));
                let polled = wait.as_mut().poll(&mut Context::from_waker(&waker));
                assert!(polled.is_pending());
            }
        }
        let [_completed, cancelled, _failed] = waits;
        watch.advance(1);
        drop(cancelled);
        watch.close();
    }

    #[test]
    fn closing_fails_only_waits_whose_target_is_not_reached() {
        let watch: SequenceWatch = SequenceWatch::new(5);
        let mut pending = pin!(watch.wait(6));
        assert!(poll(pending.as_mut()).is_pending());
        watch.close();
        assert_eq!(poll(pending), Poll::Ready(Err(Closed)));
        assert_eq!(poll(pin!(watch.wait(5))), Poll::Ready(Ok(())));
        assert_eq!(poll(pin!(watch.wait(7))), Poll::Ready(Err(Closed)));
    }

    type ShuttleWatch = Arc<SequenceWatch<ShuttleMutex<Wakers>>>;

    async fn cancel_after_two_polls(watch: ShuttleWatch, target: u64) {
        let mut wait = pin!(watch.wait(target));
        for _ in 0..2 {
            if poll_fn(|cx| Poll::Ready(wait.as_mut().poll(cx).is_ready())).await {
                return;
            }
            future::yield_now().await;
        }
    }

    #[test]
    fn under_any_schedule_no_wait_ends_early_and_none_is_missed() {
        let scenario = || {
            let watch: ShuttleWatch = Arc::new(SequenceWatch::new(0));
            let waiting = [1, 2, 3, 3].map(|target| {
                let watch = Arc::clone(&watch);
                thread::spawn(move || {
                    let other = future::spawn(cancel_after_two_polls(Arc::clone(&watch), target));
                    future::block_on(watch.wait(target)).unwrap();
                    assert!(watch.current() >= target, "released too early");
                    future::block_on(other).unwrap();
                })
            });
            let advancing = [1, 3, 2].map(|seq| {
                let watch = Arc::clone(&watch);
                thread::spawn(move || watch.advance(seq))
            });
            for thread in waiting.into_iter().chain(advancing) {
                thread.join().unwrap();
            }
            assert_eq!(watch.current(), 3);
            assert!(!watch.has_pending_waits());
        };
        shuttle::check_random(scenario, 3000);
        shuttle::check_pct(scenario, 3000, 3);
    }
}

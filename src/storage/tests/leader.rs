//! Whose turn it is to commit, step by step.

use std::cell::Cell;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;

use crate::storage::fail_stop::StorageFailed;
use crate::storage::group_commit::{GroupCommit, Leader, Places, Step};
use crate::types::{DurabilityLevel, GenericMutex};

thread_local! {
    /// How often this thread has locked a [`Counted`].
    static LOCKED: Cell<usize> = const { Cell::new(0) };
}

struct Counted<T>(Mutex<T>);

impl<T: Send> GenericMutex<T> for Counted<T> {
    fn new(value: T) -> Self {
        Self(Mutex::new(value))
    }

    fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> R {
        LOCKED.set(LOCKED.get() + 1);
        // Whoever has it already would wait for ever.
        f(&mut self.0.try_lock().unwrap())
    }
}

/// Takes the lock when it is dropped.
struct Locks(Arc<GroupCommit<Counted<Places>>>);

impl Wake for Locks {
    fn wake(self: Arc<Self>) {}
}

impl Drop for Locks {
    fn drop(&mut self) {
        self.0.publish_synced(0);
    }
}

async fn turn<G: GenericMutex<Places>>(tickets: &GroupCommit<G>) -> Leader<'_, G> {
    match tickets.wait(u64::MAX, DurabilityLevel::Appended).await {
        Ok(Step::Leader(turn)) => turn,
        Ok(Step::Kept) | Err(StorageFailed) => panic!("nobody has it"),
    }
}

#[tokio::test]
async fn who_has_all_committed_waits_for_two_turns_of_others_at_most() {
    let tickets: GroupCommit<Mutex<Places>> = GroupCommit::new(0, Box::new(|| {}));
    let mut all = Box::pin(tickets.all_committed(|_turn| Err(StorageFailed)));
    let mut others = turn(&tickets).await;
    for number in [5, 10] {
        let looked = poll_fn(|cx| Poll::Ready(all.as_mut().poll(cx))).await;
        assert!(looked.is_pending(), "{number} is not committed yet");
        others.end(number);
        // They are there first again.
        others = turn(&tickets).await;
    }
    assert_eq!(all.await, Ok(()));
    drop(others);
}

#[tokio::test]
async fn who_waits_for_a_commit_takes_the_lock_once() {
    let tickets: GroupCommit<Counted<Places>> = GroupCommit::new(0, Box::new(|| {}));
    let others = turn(&tickets).await;
    let before = LOCKED.get();
    let mut wait = Box::pin(tickets.wait(1, DurabilityLevel::Appended));
    assert!(poll_fn(|cx| Poll::Ready(wait.as_mut().poll(cx).is_pending())).await);
    assert_eq!(LOCKED.get() - before, 1);
    others.end(1);
    let before = LOCKED.get();
    assert!(matches!(wait.await, Ok(Step::Kept)));
    assert_eq!(LOCKED.get() - before, 0);
}

#[tokio::test]
async fn wakers_are_dropped_behind_the_lock() {
    let tickets: Arc<GroupCommit<Counted<Places>>> = Arc::new(GroupCommit::new(0, Box::new(|| {})));
    let others = turn(&tickets).await;
    let mut wait = Box::pin(tickets.wait(1, DurabilityLevel::Appended));
    // The second look replaces the waker of the first.
    for look in 1..=2 {
        let waker = Waker::from(Arc::new(Locks(Arc::clone(&tickets))));
        let looked = wait.as_mut().poll(&mut Context::from_waker(&waker));
        assert!(looked.is_pending(), "{look}");
    }
    drop(others);
    assert!(matches!(wait.await, Ok(Step::Leader(_))));
}

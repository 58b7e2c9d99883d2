//! Holds back the waiters that a node has no room for, in one queue for each key.
//!
//! A node does not say when it has room again, and other processes may be using all of it. So a
//! queue's head is resent after a backoff, and at once when a waiter of its key has left the node.
//! The others send nothing: thousands of them cost the node no more than one does. Other keys have
//! their own queues, and even a node without room grants a key that has permits.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::denial_cache::DenialId;
use crate::tasks::ClientTasks;

/// A key's held waiters. The first is the head. It is never empty.
type Queue = BTreeMap<Position, Arc<Notify>>;

#[derive(Debug, Default)]
pub(crate) struct HeldWaiters {
    queues: Mutex<BTreeMap<DenialId, Queue>>,
    next_ticket: AtomicU64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    /// When the call began to wait, in milliseconds of the client's clock. It is negative for a
    /// call that has waited since before the clock started.
    rank: i128,
    /// Orders the waiters of equal rank by their arrival.
    ticket: u64,
}

impl HeldWaiters {
    /// Returns the position of a waiter that arrives `now`, whose call has waited before.
    pub(crate) fn position(&self, now: Duration, waited_ms: u32) -> Position {
        Position {
            rank: now.as_millis().cast_signed() - i128::from(waited_ms),
            ticket: self.next_ticket.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Whether an older waiter of `key` is held back, which a new one must not overtake.
    pub(crate) fn has_older(&self, key: DenialId, position: Position) -> bool {
        let queues = self.queues.lock();
        let head = queues.get(&key).and_then(Queue::first_key_value);
        head.is_some_and(|(head, _)| *head < position)
    }

    /// Resolves when the waiter is to be sent: it has been [released](Self::release_head), or has
    /// been the head for `backoff`. Dropping the future leaves the queue.
    pub(crate) async fn hold(
        &self,
        key: DenialId,
        position: Position,
        backoff: Duration,
        tasks: &ClientTasks,
    ) {
        let place = self.join(key, position);
        loop {
            match place.standing() {
                Standing::Released => return,
                Standing::Behind => place.wake_up.notified().await,
                Standing::Head => tokio::select! {
                    biased;
                    () = place.wake_up.notified() => {}
                    () = tasks.sleep(backoff) => {
                        // An older waiter may have been refused meanwhile, and have come back.
                        if place.standing() == Standing::Head {
                            return;
                        }
                    }
                },
            }
        }
    }

    /// Lets the oldest held waiter of `key` take the room that another has left at the node.
    pub(crate) fn release_head(&self, key: DenialId) {
        self.remove(key, |queue| {
            if let Some((_, head)) = queue.pop_first() {
                head.notify_one();
            }
        });
    }

    fn join(&self, key: DenialId, position: Position) -> Place<'_> {
        let wake_up = Arc::<Notify>::default();
        let mut queues = self.queues.lock();
        let queue = queues.entry(key).or_default();
        queue.insert(position, Arc::clone(&wake_up));
        Place {
            owner: self,
            key,
            position,
            wake_up,
        }
    }

    /// Takes a waiter out of the queue of `key`, and wakes the head if that is a new one.
    fn remove(&self, key: DenialId, take: impl FnOnce(&mut Queue)) {
        let mut queues = self.queues.lock();
        let Entry::Occupied(mut queue) = queues.entry(key) else {
            return;
        };
        let old_head = queue.get().keys().next().copied();
        take(queue.get_mut());
        match queue.get().first_key_value() {
            Some((head, _)) if Some(*head) == old_head => {}
            Some((_, new_head)) => new_head.notify_one(),
            None => drop(queue.remove()),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    Behind,
    Head,
    Released,
}

/// A place in a key's queue. Dropping it leaves the queue.
struct Place<'a> {
    owner: &'a HeldWaiters,
    key: DenialId,
    position: Position,
    /// Notified when the waiter becomes the head or is released.
    wake_up: Arc<Notify>,
}

impl Place<'_> {
    fn standing(&self) -> Standing {
        let queues = self.owner.queues.lock();
        match queues.get(&self.key) {
            Some(queue) if queue.keys().next() == Some(&self.position) => Standing::Head,
            Some(queue) if queue.contains_key(&self.position) => Standing::Behind,
            _ => Standing::Released,
        }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.owner
            .remove(self.key, |queue| drop(queue.remove(&self.position)));
    }
}

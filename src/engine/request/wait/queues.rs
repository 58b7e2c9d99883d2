//! The order of each key's waiters, and the bounds on their number. Nothing here reads a clock.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_core::protocol::client::CallerId;
use ratelimit_core::protocol::error::{QueueScope, WireError};
use ratelimit_core::telemetry::{Histogram, HistogramSnapshot};
use ratelimit_core::types::{Slot, StateId};
use tokio::sync::Notify;

use ratelimit_config::WaitersConfig;

/// The wait queues of one node. A key has a queue only while it has waiters.
#[derive(Debug, Default)]
pub struct WaitQueues {
    bounds: WaitersConfig,
    /// Ordered, so that the simulator wakes heads in the same order in every run.
    queues: Mutex<BTreeMap<StateId, Queue>>,
    /// The number of waiters in all queues.
    queued: AtomicUsize,
    admitted: Arc<Mutex<Admitted>>,
    refusals: Mutex<WaitRefusals>,
    waiting_times: Histogram,
}

#[derive(Debug, Default)]
struct Queue {
    /// By ticket. The first is the head.
    waiters: BTreeMap<u64, Arc<Notify>>,
    next_ticket: u64,
    /// The sum of the waiters' costs.
    cost: u128,
}

impl Queue {
    fn head(&self) -> Option<Arc<Notify>> {
        self.waiters.values().next().cloned()
    }

    fn is_head(&self, ticket: u64) -> bool {
        self.waiters.keys().next() == Some(&ticket)
    }

    fn cost(&self) -> u64 {
        u64::try_from(self.cost).unwrap_or(u64::MAX)
    }
}

/// The number of [`WaitPermit`]s.
#[derive(Debug, Default)]
struct Admitted {
    total: usize,
    by_caller: BTreeMap<CallerId, usize>,
}

impl WaitQueues {
    pub fn new(bounds: WaitersConfig) -> Self {
        Self {
            bounds,
            ..Self::default()
        }
    }

    /// Counts a waiter towards the bounds of its caller and of the node, whether it waits here or
    /// is forwarded. Fails with [`WireError::QueueFull`].
    pub fn admit(&self, caller: CallerId) -> Result<WaitPermit, WireError> {
        let mut admitted = self.admitted.lock();
        if admitted.total >= self.bounds.max_per_node {
            return Err(self.refuse(QueueScope::Node));
        }
        let of_caller = admitted.by_caller.get(&caller).copied().unwrap_or(0);
        if of_caller >= self.bounds.max_per_caller {
            return Err(self.refuse(QueueScope::Caller));
        }

        admitted.total += 1;
        admitted.by_caller.insert(caller, of_caller + 1);
        Ok(WaitPermit {
            admitted: Arc::clone(&self.admitted),
            caller,
        })
    }

    /// The sum of the costs in the key's queue, or `None` if nobody waits.
    pub(super) fn queued_cost(&self, key: StateId) -> Option<u64> {
        self.queues.lock().get(&key).map(Queue::cost)
    }

    /// Takes the last place in the key's queue. Fails with [`WireError::QueueFull`].
    pub(super) fn join(&self, key: StateId, cost: u64) -> Result<Place<'_>, WireError> {
        let mut queues = self.queues.lock();
        let length = queues.get(&key).map_or(0, |queue| queue.waiters.len());
        if length >= self.bounds.max_per_key {
            return Err(self.refuse(QueueScope::Key));
        }

        let queue = queues.entry(key).or_default();
        let place = Place {
            owner: self,
            key,
            ticket: queue.next_ticket,
            cost,
            cost_ahead: queue.cost(),
            wake_up: Arc::default(),
        };
        queue
            .waiters
            .insert(place.ticket, Arc::clone(&place.wake_up));
        queue.next_ticket += 1;
        queue.cost += u128::from(cost);
        self.queued.fetch_add(1, Ordering::Relaxed);
        Ok(place)
    }

    /// Wakes the head of the key's queue. Call it after changing the key.
    pub(crate) fn wake(&self, key: StateId) {
        // A waiter joins before it locks the key for an attempt. So either that attempt sees the
        // change, or the key's lock has made the waiter visible here.
        if self.queued.load(Ordering::Relaxed) == 0 {
            return;
        }
        let head = self.queues.lock().get(&key).and_then(Queue::head);
        if let Some(head) = head {
            head.notify_one();
        }
    }

    /// Wakes the head of every queue in the affected slots.
    pub(crate) fn wake_slots(&self, is_affected: impl Fn(Slot) -> bool) {
        let queues = self.queues.lock();
        let affected = queues.iter().filter(|(key, _)| is_affected(key.slot()));
        let heads: Vec<_> = affected.filter_map(|(_, queue)| queue.head()).collect();
        drop(queues);
        for head in heads {
            head.notify_one();
        }
    }

    pub(super) fn record_waiting_time(&self, time: Duration) {
        self.waiting_times.record(time / WaitMetrics::TIME_SCALE);
    }

    pub fn metrics(&self) -> WaitMetrics {
        let admitted = self.admitted.lock().total;
        WaitMetrics {
            admitted: admitted as u64,
            queued: self.queued.load(Ordering::Relaxed) as u64,
            refusals: *self.refusals.lock(),
            waiting_times: self.waiting_times.snapshot(),
        }
    }

    fn refuse(&self, scope: QueueScope) -> WireError {
        let mut refusals = self.refusals.lock();
        match scope {
            QueueScope::Key => refusals.key += 1,
            QueueScope::Caller => refusals.caller += 1,
            QueueScope::Node => refusals.node += 1,
        }
        WireError::QueueFull { scope }
    }
}

/// A waiter's share of the bounds per caller and per node. Dropping it returns the share.
#[derive(Debug)]
pub struct WaitPermit {
    admitted: Arc<Mutex<Admitted>>,
    caller: CallerId,
}

impl Drop for WaitPermit {
    fn drop(&mut self) {
        let mut admitted = self.admitted.lock();
        admitted.total -= 1;
        if let Entry::Occupied(mut count) = admitted.by_caller.entry(self.caller) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// A place in a key's queue. Dropping it leaves the queue, and a head then wakes its successor.
#[derive(Debug)]
pub(super) struct Place<'a> {
    owner: &'a WaitQueues,
    key: StateId,
    ticket: u64,
    cost: u64,
    cost_ahead: u64,
    wake_up: Arc<Notify>,
}

impl Place<'_> {
    pub(super) const fn key(&self) -> StateId {
        self.key
    }

    /// The sum of the costs that were ahead when it joined, or `None` once it is the head.
    pub(super) fn cost_ahead(&self) -> Option<u64> {
        let is_head = self.owner.queues.lock()[&self.key].is_head(self.ticket);
        (!is_head).then_some(self.cost_ahead)
    }

    /// Resolves once it has become the head, or has been woken as the head, since the last call.
    pub(super) async fn woken(&self) {
        self.wake_up.notified().await;
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut queues = self.owner.queues.lock();
        let queue = queues.get_mut(&self.key).expect("a place keeps its queue");
        let was_head = queue.is_head(self.ticket);
        queue.waiters.remove(&self.ticket);
        queue.cost -= u128::from(self.cost);
        self.owner.queued.fetch_sub(1, Ordering::Relaxed);

        let Some(successor) = queue.head() else {
            queues.remove(&self.key);
            return;
        };
        drop(queues);
        if was_head {
            successor.notify_one();
        }
    }
}

/// A snapshot of one node's waiters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WaitMetrics {
    /// Waiters that count towards the node's bound, including those that it has forwarded.
    pub admitted: u64,
    /// Waiters in the queues of the node's own keys.
    pub queued: u64,
    pub refusals: WaitRefusals,
    /// The times from arrival to decision, divided by [`Self::TIME_SCALE`].
    pub waiting_times: HistogramSnapshot,
}

impl WaitMetrics {
    /// A histogram's buckets are made for latencies. Scaled by this, they span 10 ms to hours.
    pub const TIME_SCALE: u32 = 1000;
}

/// The number of waiters that each bound has refused.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WaitRefusals {
    pub key: u64,
    pub caller: u64,
    pub node: u64,
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    const BOUNDS: WaitersConfig = WaitersConfig::new(4, 3, 7);

    #[derive(Debug, Clone)]
    enum Step {
        Join(StateId, CallerId, u64),
        Leave(Index),
        Wake(StateId),
    }

    fn step() -> impl Strategy<Value = Step> {
        let key = || (0..3_u128).prop_map(StateId);
        let caller = (0..3_u64).prop_map(CallerId);
        prop_oneof![
            3 => (key(), caller, 0..9_u64).prop_map(|(key, caller, cost)| Step::Join(key, caller, cost)),
            2 => any::<Index>().prop_map(Step::Leave),
            1 => key().prop_map(Step::Wake),
        ]
    }

    /// All waiters, in order of arrival.
    type Model<'a> = Vec<(WaitPermit, Place<'a>)>;

    fn head_of(model: &Model<'_>, key: StateId) -> Option<usize> {
        model.iter().position(|(_, place)| place.key == key)
    }

    fn join<'a>(
        queues: &'a WaitQueues,
        model: &mut Model<'a>,
        key: StateId,
        caller: CallerId,
        cost: u64,
    ) {
        let of_caller = model.iter().filter(|(permit, _)| permit.caller == caller);
        let of_key = model.iter().filter(|(_, place)| place.key == key);
        let cost_ahead = of_key
            .clone()
            .map(|(_, place)| place.cost)
            .reduce(|a, b| a + b);
        let full = if model.len() == BOUNDS.max_per_node {
            Some(QueueScope::Node)
        } else if of_caller.count() == BOUNDS.max_per_caller {
            Some(QueueScope::Caller)
        } else {
            (of_key.count() == BOUNDS.max_per_key).then_some(QueueScope::Key)
        };
        assert_eq!(queues.queued_cost(key), cost_ahead);

        let admitted = queues.admit(caller);
        let joined = admitted.and_then(|permit| Ok((permit, queues.join(key, cost)?)));
        if let Some(scope) = full {
            assert_eq!(joined.unwrap_err(), WireError::QueueFull { scope });
        } else {
            let (permit, place) = joined.unwrap();
            assert_eq!(place.cost_ahead(), cost_ahead);
            model.push((permit, place));
        }
    }

    proptest! {
        #[test]
        fn the_queues_behave_like_one_list(steps in prop::collection::vec(step(), 0..80)) {
            let queues = WaitQueues::new(BOUNDS);
            let mut model = Model::new();
            for step in steps {
                let woken = match step {
                    Step::Join(key, caller, cost) => {
                        join(&queues, &mut model, key, caller, cost);
                        None
                    }
                    Step::Leave(_) if model.is_empty() => None,
                    Step::Leave(index) => {
                        let index = index.index(model.len());
                        let key = model[index].1.key;
                        let was_head = head_of(&model, key) == Some(index);
                        model.remove(index);
                        head_of(&model, key).filter(|_| was_head)
                    }
                    Step::Wake(key) => {
                        queues.wake(key);
                        head_of(&model, key)
                    }
                };

                assert_eq!(queues.metrics().queued, model.len() as u64);
                for (index, (_, place)) in model.iter().enumerate() {
                    let is_head = head_of(&model, place.key) == Some(index);
                    assert_eq!(place.cost_ahead().is_none(), is_head);
                    assert_eq!(place.woken().now_or_never().is_some(), woken == Some(index));
                }
            }

            model.clear();
            assert!(queues.queues.lock().is_empty());
            assert!(queues.admitted.lock().by_caller.is_empty());
        }
    }
}

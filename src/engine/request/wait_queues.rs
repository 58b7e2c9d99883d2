//! The order of each key's waiters, and the bounds on their number. Nothing here reads a clock.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use ratelimit_core::protocol::client::{CallerId, MAX_WAIT_MS, ResponseBody};
use ratelimit_core::protocol::error::{QueueScope, WireError};
use ratelimit_core::telemetry::{Histogram, HistogramSnapshot};
use ratelimit_core::types::{MonoTime, Slot, StateId};
use tokio::sync::Notify;

use ratelimit_config::WaitersConfig;

use super::tentative_grants::TentativeGrants;

/// The wait queues of one node. A key has a queue only while it has waiters.
#[derive(Debug, Default)]
pub struct WaitQueues {
    bounds: WaitersConfig,
    /// Ordered, so that the simulator wakes heads in the same order in every run.
    queues: Mutex<BTreeMap<StateId, Queue>>,
    /// The number of waiters in all queues.
    queued: AtomicUsize,
    admitted: Arc<Mutex<Admitted>>,
    refusals: Arc<Mutex<WaitRefusals>>,
    tentative_grants: Mutex<TentativeGrants>,
    waiting_times: Histogram,
}

/// When a call began to wait, in nanoseconds of this node's clock. Lower ranks go first.
///
/// It is negative for a call that has waited since before the clock started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank(i128);

impl Rank {
    pub(super) fn new(arrived_at: MonoTime, waited_ms: u32) -> Self {
        let arrived_ns = i128::from(arrived_at.as_ns());
        let waited_ns = i128::from(waited_ms.min(MAX_WAIT_MS)) * 1_000_000;
        Self(arrived_ns - waited_ns)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    rank: Rank,
    /// Orders the waiters of equal rank by their arrival.
    ticket: u64,
}

#[derive(Debug)]
struct Queued {
    cost: u64,
    wake_up: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Queue {
    /// The first is the head.
    waiters: BTreeMap<Position, Queued>,
    next_ticket: u64,
    /// The sum of the waiters' costs.
    cost: u128,
}

impl Queue {
    fn head(&self) -> Option<Arc<Notify>> {
        let (_, head) = self.waiters.first_key_value()?;
        Some(Arc::clone(&head.wake_up))
    }

    /// Where a waiter of this `rank` would stand if it joined now.
    const fn next_position(&self, rank: Rank) -> Position {
        let ticket = self.next_ticket;
        Position { rank, ticket }
    }

    /// Whether nobody is ahead of `position`.
    fn is_head(&self, position: Position) -> bool {
        self.waiters.range(..position).next().is_none()
    }

    /// The sum of the costs ahead of `position`, or `None` if it is the head.
    fn cost_ahead(&self, position: Position) -> Option<u64> {
        if self.is_head(position) {
            return None;
        }
        // Most waiters join at the end, so there are few to add up behind them.
        let rest = self.waiters.range(position..);
        let cost_of_rest: u128 = rest.map(|(_, waiter)| u128::from(waiter.cost)).sum();
        Some(u64::try_from(self.cost - cost_of_rest).unwrap_or(u64::MAX))
    }
}

/// The number of [`WaitPermit`]s.
#[derive(Debug, Default)]
struct Admitted {
    total: usize,
    by_caller: BTreeMap<Option<CallerId>, usize>,
}

impl WaitQueues {
    pub fn new(bounds: WaitersConfig) -> Self {
        Self {
            bounds,
            ..Self::default()
        }
    }

    /// Counts a waiter towards the bounds of its caller and of the node, whether it waits here or
    /// is forwarded. All waiters without a `caller`, which come from this process, share one bound.
    pub fn admit(&self, caller: Option<CallerId>) -> Result<WaitPermit, NoRoom> {
        let mut admitted = self.admitted.lock();
        if admitted.total >= self.bounds.max_per_node {
            return Err(self.no_room(QueueScope::Node));
        }
        let of_caller = admitted.by_caller.get(&caller).copied().unwrap_or(0);
        if of_caller >= self.bounds.max_per_caller {
            return Err(self.no_room(QueueScope::Caller));
        }

        admitted.total += 1;
        admitted.by_caller.insert(caller, of_caller + 1);
        Ok(WaitPermit {
            admitted: Arc::clone(&self.admitted),
            caller,
        })
    }

    /// The sum of the costs that a waiter of this `rank` would have ahead of it in the key's queue,
    /// or `None` if it would be the head.
    pub(super) fn cost_ahead(&self, key: StateId, rank: Rank) -> Option<u64> {
        let queues = self.queues.lock();
        let queue = queues.get(&key)?;
        queue.cost_ahead(queue.next_position(rank))
    }

    /// Takes a place in the key's queue. Fails with [`WireError::QueueFull`].
    pub(super) fn join(&self, key: StateId, rank: Rank, cost: u64) -> Result<Place<'_>, WireError> {
        let mut queues = self.queues.lock();
        let length = queues.get(&key).map_or(0, |queue| queue.waiters.len());
        if length >= self.bounds.max_per_key {
            return Err(self.no_room(QueueScope::Key).refuse());
        }

        let queue = queues.entry(key).or_default();
        let place = Place {
            owner: self,
            key,
            position: queue.next_position(rank),
            wake_up: Arc::default(),
        };
        let wake_up = Arc::clone(&place.wake_up);
        queue
            .waiters
            .insert(place.position, Queued { cost, wake_up });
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

    pub(super) fn tentative_grants(&self) -> MutexGuard<'_, TentativeGrants> {
        self.tentative_grants.lock()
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

    fn no_room(&self, scope: QueueScope) -> NoRoom {
        let refusals = Arc::clone(&self.refusals);
        NoRoom { scope, refusals }
    }
}

/// A bound has no room for a waiter. The waiter is still tried once, without waiting, so that other
/// keys' waiters cannot hold up a key that has permits.
#[derive(Debug)]
pub struct NoRoom {
    scope: QueueScope,
    refusals: Arc<Mutex<WaitRefusals>>,
}

impl NoRoom {
    /// Passes on the `response` to that one attempt, unless a waiter with `wait_ms` would have
    /// queued instead. Then the answer is [`WireError::QueueFull`].
    pub fn answer(self, response: ResponseBody, wait_ms: u32) -> ResponseBody {
        let decision = match &response {
            ResponseBody::Decisions(results) => results.iter().flatten().next(),
            ResponseBody::Reserved { decision, .. } => Some(decision),
            _ => None,
        };
        if decision.is_none_or(|decision| decision.ends_wait(wait_ms)) {
            return response;
        }
        ResponseBody::Failed(self.refuse())
    }

    fn refuse(self) -> WireError {
        let scope = self.scope;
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
    caller: Option<CallerId>,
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
    position: Position,
    wake_up: Arc<Notify>,
}

impl Place<'_> {
    pub(super) const fn key(&self) -> StateId {
        self.key
    }

    /// The sum of the costs ahead of it, or `None` if it is the head.
    pub(super) fn cost_ahead(&self) -> Option<u64> {
        self.owner.queues.lock()[&self.key].cost_ahead(self.position)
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
        let was_head = queue.is_head(self.position);
        let waiter = queue.waiters.remove(&self.position).expect("it has joined");
        queue.cost -= u128::from(waiter.cost);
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
        Join(StateId, Option<CallerId>, Rank, u64),
        Leave(Index),
        Wake(StateId),
    }

    fn step() -> impl Strategy<Value = Step> {
        let key = || (0..3_u128).prop_map(StateId);
        let caller = proptest::option::of((0..2_u64).prop_map(CallerId));
        prop_oneof![
            3 => (key(), caller, -2..3_i128, 0..9_u64)
                .prop_map(|(key, caller, rank, cost)| Step::Join(key, caller, Rank(rank), cost)),
            2 => any::<Index>().prop_map(Step::Leave),
            1 => key().prop_map(Step::Wake),
        ]
    }

    /// All waiters with their costs, by rank and then by arrival.
    type Model<'a> = Vec<(WaitPermit, Place<'a>, u64)>;

    fn head_of(model: &Model<'_>, key: StateId) -> Option<usize> {
        model.iter().position(|(_, place, _)| place.key == key)
    }

    fn join<'a>(
        queues: &'a WaitQueues,
        model: &mut Model<'a>,
        key: StateId,
        caller: Option<CallerId>,
        rank: Rank,
        cost: u64,
    ) {
        let of_caller = model.iter().filter(|(permit, ..)| permit.caller == caller);
        let of_key = model.iter().filter(|(_, place, _)| place.key == key);
        let cost_ahead = of_key
            .clone()
            .filter(|(_, place, _)| place.position.rank <= rank)
            .map(|&(.., cost)| cost)
            .reduce(|a, b| a + b);
        let full = if model.len() == BOUNDS.max_per_node {
            Some(QueueScope::Node)
        } else if of_caller.count() == BOUNDS.max_per_caller {
            Some(QueueScope::Caller)
        } else {
            (of_key.count() == BOUNDS.max_per_key).then_some(QueueScope::Key)
        };
        assert_eq!(queues.cost_ahead(key, rank), cost_ahead);

        let admitted = queues.admit(caller).map_err(NoRoom::refuse);
        let joined = admitted.and_then(|permit| Ok((permit, queues.join(key, rank, cost)?)));
        if let Some(scope) = full {
            assert_eq!(joined.unwrap_err(), WireError::QueueFull { scope });
        } else {
            let (permit, place) = joined.unwrap();
            assert_eq!(place.cost_ahead(), cost_ahead);
            model.push((permit, place, cost));
            model.sort_by_key(|(_, place, _)| place.position.rank);
        }
    }

    proptest! {
        #[test]
        fn the_queues_behave_like_one_list(steps in prop::collection::vec(step(), 0..80)) {
            let queues = WaitQueues::new(BOUNDS);
            let mut model = Model::new();
            for step in steps {
                let woken = match step {
                    Step::Join(key, caller, rank, cost) => {
                        join(&queues, &mut model, key, caller, rank, cost);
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
                for (index, (_, place, _)) in model.iter().enumerate() {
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

//! Who waits for which commit, and whose turn it is to commit: the core of group commit.
//!
//! A task that has decided holds a *ticket*, the number of the commit that its change will be in,
//! and [`GroupCommit::wait`]s. If nobody commits, the turn is its own; else it waits. At the end of each turn
//! all are woken whose commit is done or has no turn yet, and the first of these to look takes the next.
//! It is given to nobody in particular: a future need not be polled when it could go on, and one that
//! rests would hold all others up. Whoever drops a turn ends it.
//!
//! It knows no store and no thread, and its lock is a parameter, so that `shuttle` can run every
//! line of it (see `tests/schedules.rs`).

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::{fmt, mem};

use super::fail_stop::StorageFailed;
use crate::types::{DurabilityLevel, GenericMutex};

/// How often who waits for a sync lets all other ready tasks go first. What has just arrived passes three
/// on its way to a decision, those of the endpoint, the connection and the stream, and a stream looks at
/// its waits twice in one turn. A sync costs far more than the way: with one yield, throughput of `fsync`
/// is a quarter less, with four to eight it is the same.
const YIELDS_BEFORE_SYNC: usize = 5;

/// Waits and turns.
pub(super) struct GroupCommit<G> {
    /// Commits up to this number are appended. Written under the lock only.
    committed: AtomicU64,
    /// Commits up to this number are synced. Written under the lock only.
    synced: AtomicU64,
    places: G,
    /// Asks for a sync; called when a wait for one has nothing else to wait for.
    ask_sync: Box<dyn Fn() + Send + Sync>,
}

/// All waits, and whether a turn is out.
#[derive(Debug, Default)]
pub(super) struct Places {
    /// Somebody has the turn.
    turn_is_out: bool,
    /// Nothing will be committed any more.
    closed: bool,
    for_commit: Queue,
    for_sync: Queue,
    arrivals: u64,
}

/// Who waits for one goal. Whoever publishes that it is reached takes them out, under the same lock.
type Queue = BTreeMap<Place, Waker>;

/// A ticket, and a number that no other wait has.
type Place = (u64, u64);

/// How a wait ended.
pub(super) enum Step<'a, G: GenericMutex<Places>> {
    /// The goal is reached.
    Kept,
    /// The caller commits.
    Leader(Leader<'a, G>),
}

/// The right and duty to commit. Dropped without [`Leader::end`], it ends without a commit.
pub(super) struct Leader<'a, G: GenericMutex<Places>> {
    tickets: &'a GroupCommit<G>,
}

/// The future of [`GroupCommit::wait`]. Cancel safe.
pub(super) struct Wait<'a, G: GenericMutex<Places>> {
    tickets: &'a GroupCommit<G>,
    ticket: u64,
    goal: DurabilityLevel,
    place: Option<Place>,
}

impl<G: GenericMutex<Places>> GroupCommit<G> {
    /// Nobody waits, and commits up to `kept` are appended and synced.
    pub(super) fn new(kept: u64, ask_sync: Box<dyn Fn() + Send + Sync>) -> Self {
        Self {
            committed: AtomicU64::new(kept),
            synced: AtomicU64::new(kept),
            places: G::new(Places::default()),
            ask_sync,
        }
    }

    /// Number of the last commit that was appended.
    pub(super) fn committed(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    /// Number of the last commit that was synced.
    pub(super) fn synced(&self) -> u64 {
        self.synced.load(Ordering::Acquire)
    }

    /// Whether `goal` is reached for `ticket`.
    pub(super) fn is_reached(&self, ticket: u64, goal: DurabilityLevel) -> bool {
        match goal {
            DurabilityLevel::Appended => self.committed() >= ticket,
            DurabilityLevel::Synced => self.synced() >= ticket,
        }
    }

    /// Waits until `goal` is reached for `ticket`; on the caller's turn it calls `commit`, which ends
    /// the turn. Cancel safe.
    ///
    /// The other ready tasks decide first, so that one commit is for all of them. Nobody has the turn
    /// meanwhile, so that who decides on another thread waits for a commit at most.
    pub(super) async fn kept<'a>(
        &'a self,
        ticket: u64,
        goal: DurabilityLevel,
        commit: impl Fn(Leader<'a, G>) -> Result<(), StorageFailed>,
    ) -> Result<(), StorageFailed> {
        let yields = match goal {
            DurabilityLevel::Appended => 1,
            DurabilityLevel::Synced => YIELDS_BEFORE_SYNC,
        };
        for _ in 0..yields {
            if self.committed() < ticket {
                tokio::task::yield_now().await;
            }
        }
        loop {
            match self.wait(ticket, goal).await? {
                Step::Kept => return Ok(()),
                Step::Leader(turn) => commit(turn)?,
            }
        }
    }

    /// Waits until all is committed that was decided before this call; on the caller's turn it calls
    /// `commit`, which ends the turn. Cancel safe.
    ///
    /// It does not insist on a turn of its own: threads that are busy are there first, again and again.
    pub(super) async fn all_committed<'a>(
        &'a self,
        commit: impl Fn(Leader<'a, G>) -> Result<(), StorageFailed>,
    ) -> Result<(), StorageFailed> {
        // The first turn that ends may have begun before this call; the one behind it has not.
        for _ in 0..2 {
            let next = self.committed().saturating_add(1);
            if let Step::Leader(turn) = self.wait(next, DurabilityLevel::Appended).await? {
                return commit(turn);
            }
        }
        Ok(())
    }

    /// Waits until `goal` is reached for `ticket`, or until it is the caller's turn to commit.
    /// Fails once the tickets are closed.
    pub(super) fn wait(&self, ticket: u64, goal: DurabilityLevel) -> Wait<'_, G> {
        Wait {
            tickets: self,
            ticket,
            goal,
            place: None,
        }
    }

    /// Publishes that commits up to `number` are synced.
    pub(super) fn publish_synced(&self, number: u64) {
        let reached = self.places.with(|places| {
            raise(&self.synced, number);
            up_to(&mut places.for_sync, self.synced())
        });
        reached.into_values().for_each(Waker::wake);
    }

    /// Ends all waits that are not reached yet, and all later ones, in failure.
    pub(super) fn close(&self) {
        let all = self.places.with(|places| {
            places.closed = true;
            [&mut places.for_commit, &mut places.for_sync].map(mem::take)
        });
        let all = all.into_iter().flat_map(Queue::into_values);
        all.for_each(Waker::wake);
    }

    fn end_turn(&self, number: Option<u64>) {
        let (waits, later, sync_is_wanted) = self.places.with(|places| {
            if let Some(number) = number {
                raise(&self.committed, number);
            }
            places.turn_is_out = false;
            let committed = self.committed();
            let sync_is_wanted = number.is_some() && places.waits_for_sync(committed);
            let later = places.for_sync.split_off(&(committed, u64::MAX));
            (mem::take(&mut places.for_commit), later, sync_is_wanted)
        });
        let woken = waits.into_values().chain(later.into_values());
        woken.for_each(Waker::wake);
        if sync_is_wanted {
            (self.ask_sync)();
        }
    }
}

fn raise(number: &AtomicU64, to: u64) {
    number.fetch_max(to, Ordering::AcqRel);
}

/// Takes out those with a ticket up to `number`.
fn up_to(queue: &mut Queue, number: u64) -> Queue {
    let later = queue.split_off(&(number, u64::MAX));
    mem::replace(queue, later)
}

impl Places {
    const fn of(&mut self, goal: DurabilityLevel) -> &mut Queue {
        match goal {
            DurabilityLevel::Appended => &mut self.for_commit,
            DurabilityLevel::Synced => &mut self.for_sync,
        }
    }

    fn waits_for_sync(&self, committed: u64) -> bool {
        let first = self.for_sync.first_key_value();
        first.is_some_and(|((ticket, _), _)| *ticket <= committed)
    }
}

impl<'a, G: GenericMutex<Places>> Wait<'a, G> {
    /// One look under the lock: how the wait ends, or nothing if it goes on.
    fn look(&mut self, waker: &Waker) -> Option<Result<Step<'a, G>, StorageFailed>> {
        let tickets = self.tickets;
        // Dropped behind the lock: a waker may run anything.
        let (end, _earlier) = tickets.places.with(|places| {
            let reached = tickets.is_reached(self.ticket, self.goal);
            let free = !places.turn_is_out && tickets.committed() < self.ticket;
            if !(reached || places.closed || free) {
                return (None, self.register(places, waker));
            }
            let place = self.place.take();
            let earlier = place.and_then(|place| places.of(self.goal).remove(&place));
            let end = if reached {
                Ok(Step::Kept)
            } else if places.closed {
                Err(StorageFailed)
            } else {
                places.turn_is_out = true;
                Ok(Step::Leader(Leader { tickets }))
            };
            (Some(end), earlier)
        });
        end
    }

    /// Returns the waker that was there.
    fn register(&mut self, places: &mut Places, waker: &Waker) -> Option<Waker> {
        let place = self.place.unwrap_or_else(|| {
            places.arrivals = places.arrivals.wrapping_add(1);
            (self.ticket, places.arrivals)
        });
        self.place = Some(place);
        places.of(self.goal).insert(place, waker.clone())
    }
}

impl<'a, G: GenericMutex<Places>> Future for Wait<'a, G> {
    type Output = Result<Step<'a, G>, StorageFailed>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if self.tickets.is_reached(self.ticket, self.goal) {
            // It is out of its queue, or will be before the lock is free again.
            self.place = None;
            return Poll::Ready(Ok(Step::Kept));
        }
        if let Some(end) = self.look(cx.waker()) {
            return Poll::Ready(end);
        }
        // Its place is taken, so a sync asked for from here on releases it.
        if self.goal == DurabilityLevel::Synced && self.tickets.committed() >= self.ticket {
            (self.tickets.ask_sync)();
        }
        Poll::Pending
    }
}

impl<G: GenericMutex<Places>> Drop for Wait<'_, G> {
    fn drop(&mut self) {
        if let Some(place) = self.place.take() {
            let places = &self.tickets.places;
            places.with(|places| places.of(self.goal).remove(&place));
        }
    }
}

impl<G: GenericMutex<Places>> Leader<'_, G> {
    /// Publishes that commits up to `number` are appended, and ends the turn.
    pub(super) fn end(self, number: u64) {
        self.tickets.end_turn(Some(number));
        // Dropping it would end the next one.
        let _ended = mem::ManuallyDrop::new(self);
    }
}

impl<G: GenericMutex<Places>> Drop for Leader<'_, G> {
    fn drop(&mut self) {
        self.tickets.end_turn(None);
    }
}

impl<G> fmt::Debug for GroupCommit<G> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tickets")
            .field("committed", &self.committed)
            .field("synced", &self.synced)
            .finish_non_exhaustive()
    }
}

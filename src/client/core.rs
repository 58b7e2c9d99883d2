//! What the clones of a client, its calls and its tasks share: the places with their lanes, what is
//! known of the cluster, the denials, and who watches deadlines.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::aim::{Aim, Secret};
use super::attempt::Attempt;
use super::check::encode_body;
use super::clock::Clock;
use super::denials::Denials;
use super::error::Error;
use super::health::Health;
use super::holders::HoldersBySlot;
use super::lane::Lane;
use super::patience::Patience;
use super::place::{Place, Shape};
use super::pool::Known;
use super::rest::Resting;
use super::seats::{NODES_MAX, SEEDS};
use super::stream::Spread;
use super::timekeeper::Timekeeper;
use super::turn::Turn;
use crate::protocol::client::{RequestBody, ResponseBody};

/// See the module.
#[derive(Debug)]
pub(super) struct Core {
    pub(super) shape: Shape,
    /// [`SEEDS`], and one for each node of its own.
    pub(super) places: Box<[Place]>,
    /// For each slot who holds it. Written under the lock of `known`, read without it.
    pub(super) slots: HoldersBySlot,
    /// Whether any owner is known.
    pub(super) routed: AtomicBool,
    /// Whether there are several nodes to ask.
    pub(super) spread: AtomicBool,
    pub(super) secret: Secret,
    pub(super) known: Mutex<Known>,
    pub(super) denials: Denials,
    /// There is a place whose links are to be started, or were to be.
    pub(super) wanted: Notify,
    /// There is a new connection.
    pub(super) connected: Notify,
    pub(super) next_lane: AtomicUsize,
    pub(super) closed: AtomicBool,
    /// Whether the log says so.
    pub(super) told_closed: AtomicBool,
    /// Calls that were turned away and come again.
    pub(super) resting: Resting,
    /// How long peeks wait before they ask somebody else too.
    pub(super) patience: Mutex<Patience>,
    clock: Clock,
    timekeeper: Timekeeper,
}

impl Core {
    /// Places of this shape, without streams yet. The first connection tells the cluster.
    pub(super) fn new(shape: Shape, denials_max: usize) -> Self {
        let places: Box<[Place]> = (0..=NODES_MAX).map(|_| Place::vacant()).collect();
        if let Some(seeds) = places.get(SEEDS) {
            seeds.open(shape);
            seeds.want();
        }
        Self {
            shape,
            places,
            slots: HoldersBySlot::none(),
            routed: AtomicBool::new(false),
            spread: AtomicBool::new(false),
            secret: Secret::new(&[0; 16]),
            known: Mutex::new(Known::new(shape.connections)),
            denials: Denials::new(denials_max),
            wanted: Notify::new(),
            connected: Notify::new(),
            next_lane: AtomicUsize::new(0),
            closed: AtomicBool::new(false),
            told_closed: AtomicBool::new(false),
            resting: Resting::default(),
            patience: Mutex::default(),
            clock: Clock::start(),
            timekeeper: Timekeeper::new(),
        }
    }

    /// Time since the client was made.
    pub(super) fn now(&self) -> Duration {
        self.clock.now()
    }

    /// Among how many nodes callers take turns.
    pub(super) fn spread(&self) -> Spread {
        if self.spread.load(Ordering::Relaxed) {
            Spread::Several
        } else {
            Spread::One
        }
    }

    /// The place of this number.
    pub(super) fn place(&self, place: usize) -> &Place {
        static NONE: Place = Place::vacant();
        self.places.get(place).unwrap_or(&NONE)
    }

    /// Whether any lane has a stream.
    pub(super) fn is_connected(&self) -> bool {
        let mut lanes = self.places.iter().flat_map(Place::lanes);
        lanes.any(|lane| matches!(lane.health(), Health::Up | Health::Quiet))
    }

    /// Ends everything that waits, for good.
    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        // Whoever opens a place holds this lock, and looks first whether the client is closed.
        let _known = self.known.lock();
        let lanes = self.places.iter().flat_map(Place::lanes);
        lanes.for_each(Lane::close);
        self.resting.wake_all();
    }

    /// Logs, once, that nothing is decided any more: `OnUnavailable` may let everything pass from now on.
    pub(super) fn tell_closed(&self) {
        if !self.told_closed.swap(true, Ordering::Relaxed) {
            tracing::error!(
                "the client's tasks have ended, with the runtime that ran them or by a bug, and it decides \
                 nothing any more; connect again on a living runtime"
            );
        }
    }

    /// Asks, of the owner that `aim` names, what is not sent twice; waits for the answer.
    ///
    /// Cancel safe: a dropped request is not sent, if it was not yet, and its answer is dropped.
    pub(super) async fn request(
        &self,
        aim: Option<Aim>,
        body: &RequestBody<'_>,
        after: Duration,
    ) -> Result<ResponseBody, Error> {
        let mut attempt = Attempt::new(self.now(), aim, 1, after);
        // It may end at once: a loop around it is to let the client's own tasks run too.
        Turn::default().await;
        // All else that is not sent twice gives back: refunds, settlements, cancellations and resets.
        attempt.gives_back = !matches!(body, RequestBody::Reserve { .. });
        let body = encode_body(body)?;
        self.ask(&mut attempt, &body, 1).await
    }

    /// Sees to it that the timekeeper looks by `deadline`.
    pub(super) fn watch(&self, deadline: Duration) {
        self.timekeeper.watch(deadline);
    }

    /// Ends calls at their deadlines, for ever.
    pub(super) async fn keep_time(&self) {
        let look = |now| self.expire(now);
        self.timekeeper.run(|| self.now(), look).await;
    }

    /// Ends the calls whose deadline has passed; says when to look again.
    fn expire(&self, now: Duration) -> Option<Duration> {
        let mut next = self.resting.wake(now);
        for lane in self.places.iter().flat_map(Place::lanes) {
            next = [next, lane.expire(now)].into_iter().flatten().min();
        }
        next
    }
}

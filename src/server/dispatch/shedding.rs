//! Asks each worker's [`LoadShedder`] about the checks that arrive there, and runs its marker.
//!
//! Only new checks can be shed. Renewals, closes, charges and refunds belong to work that has begun,
//! and health checks and admins must get through, so those are never offered.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use crossbeam::utils::CachePadded;
use ratelimit_cluster::proxy::Hop;
use ratelimit_core::api::DEFAULT_TIMEOUT;
use ratelimit_core::protocol::client::CheckRequest;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::containment::Mutex;
use ratelimit_core::runtime::simulation::{self, AdmissionEvent};
use ratelimit_core::types::{MAX_QUEUE_WAIT, MonoTime};
use ratelimit_engine::Engine;
use ratelimit_engine::storage::time_in_writes;
use tokio::sync::Notify;
use tokio::task::yield_now;

use super::backend::Guarded;
use crate::admission::hot_keys::HotKeyDetector;
use crate::admission::shedder::{Arrival, LoadShedder, Priority};

/// Clients give up a call if they are asked to wait beyond its timeout. So with the default timeout,
/// no call is sent twice, and retries add nothing to a flood.
const RETRY_MS: u32 = 3000;
const _: () = assert!(
    RETRY_MS as u128 >= DEFAULT_TIMEOUT.as_millis(),
    "G14: a client does not retry a check that was shed"
);
const _: () = assert!(
    RETRY_MS as u128 > MAX_QUEUE_WAIT.as_millis(),
    "G14: nor does a node that has forwarded it"
);

/// The error for a check that is shed.
pub(super) const SHED: WireError = WireError::Overloaded { retry_ms: RETRY_MS };

/// The error for a shed check of a hot key. Unlike [`SHED`], it never fails open.
pub(super) const HOT_KEY: WireError = WireError::KeyOverloaded { retry_ms: RETRY_MS };

thread_local! {
    /// Set by [`Shedding::run_marker`]. Other threads shed nothing.
    static WORKER_INDEX: Cell<Option<usize>> = const { Cell::new(None) };
}

/// What a check inherits from the request that it arrived in.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CheckTerms {
    pub(crate) timeout: Duration,
    /// The checks that the caller has outstanding. The more, the sooner a busy node refuses it.
    pub(crate) load: usize,
}

/// A check that is not started: its index in its batch, and its error.
pub(super) type Refusal = (usize, WireError);

/// The load shedding of all workers. Each has a queue of its own, and so judges by itself.
#[derive(Debug)]
pub(super) struct Shedding {
    engine: Guarded<Engine>,
    clock: fn() -> MonoTime,
    workers: Box<[CachePadded<Worker>]>,
}

#[derive(Debug, Default)]
struct Worker {
    state: Mutex<WorkerState>,
    queue_marker: Notify,
}

#[derive(Debug)]
struct WorkerState {
    shedder: LoadShedder,
    keys: HotKeyDetector,
}

impl Default for WorkerState {
    fn default() -> Self {
        Self {
            shedder: LoadShedder::new(time_in_writes),
            keys: HotKeyDetector::default(),
        }
    }
}

impl Shedding {
    pub(super) fn new(engine: Guarded<Engine>, workers: usize, clock: fn() -> MonoTime) -> Self {
        Self {
            engine,
            clock,
            workers: (0..workers).map(|_| CachePadded::default()).collect(),
        }
    }

    /// Ends the rounds of the worker with this `index`. It must run on that worker, in the same queue
    /// as the requests of clients.
    pub(super) async fn run_marker(&self, index: usize) -> Infallible {
        WORKER_INDEX.set(Some(index));
        let worker = &self.workers[index];
        loop {
            worker.queue_marker.notified().await;
            // So that the delay includes the work that goes first, and the requests that it delays.
            yield_now().await;
            self.end_round(&mut worker.state.lock().shedder);
        }
    }

    fn end_round(&self, shedder: &mut LoadShedder) {
        let checks = shedder.end_round((self.clock)());
        self.engine.enter(|it| it.load().record_offered(checks));
    }

    /// Offers `checks` to the current worker, and returns those that it refuses, in order. `terms`
    /// describes the check at an index.
    pub(super) fn offer(
        &self,
        checks: &[CheckRequest<'_>],
        hop: Hop,
        terms: impl Fn(usize) -> CheckTerms,
    ) -> Vec<Refusal> {
        let Some(worker) = self.current_worker().filter(|_| !checks.is_empty()) else {
            return Vec::new();
        };
        let now = (self.clock)();
        let mut state = worker.state.lock();
        let has_marker = state.shedder.awaits_marker();
        let refusals = self
            .engine
            .enter(|engine| state.offer(engine, checks, hop, terms, now));
        if state.shedder.awaits_marker() && !has_marker {
            worker.queue_marker.notify_one();
        }

        simulation::observe(&AdmissionEvent {
            admitted: checks.len() - refusals.len(),
            refused: refusals.len(),
        });
        refusals
    }

    /// Whether the key of `check` has a large share of the current worker's checks.
    pub(super) fn is_hot(&self, check: &CheckRequest<'_>) -> bool {
        self.current_worker().is_some_and(|worker| {
            let key = self
                .engine
                .enter(|it| it.resolver().hash_of(check.target.key));
            worker.state.lock().keys.is_hot(key)
        })
    }

    fn current_worker(&self) -> Option<&CachePadded<Worker>> {
        self.workers.get(WORKER_INDEX.get()?)
    }
}

impl WorkerState {
    fn offer(
        &mut self,
        engine: &Engine,
        checks: &[CheckRequest<'_>],
        hop: Hop,
        terms: impl Fn(usize) -> CheckTerms,
        now: MonoTime,
    ) -> Vec<Refusal> {
        let hash = |check: &CheckRequest<'_>| engine.resolver().hash_of(check.target.key);
        self.keys.record(checks, hash, now);

        let usual_priority = match hop {
            Hop::Client => Priority::New,
            Hop::Relayed | Hop::Forwarded => Priority::Forwarded,
        };
        let first = terms(0);
        if !self.shedder.is_shedding(first.timeout, now) {
            let all = arrival(usual_priority, checks.len(), first);
            self.shedder.admit(all, now);
            return Vec::new();
        }

        let mut refusals = Vec::new();
        for (index, check) in checks.iter().enumerate() {
            let (priority, error) = if self.keys.is_hot(hash(check)) {
                (Priority::HotKey, HOT_KEY)
            } else {
                (usual_priority, SHED)
            };
            if !self.shedder.admit(arrival(priority, 1, terms(index)), now) {
                refusals.push((index, error));
            }
        }
        if !refusals.is_empty() {
            engine.counters().record_overloads(refusals.len());
            engine.load().record_shedding(now);
        }
        refusals
    }
}

const fn arrival(priority: Priority, checks: usize, terms: CheckTerms) -> Arrival {
    Arrival {
        priority,
        checks,
        timeout: terms.timeout,
        caller_load: terms.load,
    }
}

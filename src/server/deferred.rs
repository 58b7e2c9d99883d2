//! Requests of a stream that are decided elsewhere or later, while the stream goes on.
//!
//! A request is open until the last of its checks has an answer and what was granted of the others
//! is kept; then all its answers leave, in the order of its checks. Requests wait for nothing but
//! their own checks, and are bounded by [`super::Bounds::in_flight_max`] before they get here.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use super::admission::Counted;
use super::encode::{self, GrantFilter};
use super::round::Terms;
use super::service::{
    Backend, BoxedTask, CheckResult, CommitBarrier, CommitOutcome, DeferredResults, Host,
    PendingDecision, fail_checks, spawn_durability_wait,
};
use super::timings::RequestLatencies;
use crate::protocol::client::ResponseBody;
use crate::protocol::error::WireError;
use crate::types::MonoTime;

/// Most commands of a stream that hang, since each may take a long answer as soon as there is one. Clients
/// have one.
const HANGING_MAX: usize = 2;

/// The open requests of one stream.
pub(super) struct Deferred {
    timings: Arc<RequestLatencies>,
    requests: BTreeMap<Key, Open>,
    last_key: Key,
    /// Checks and commands in all open requests.
    in_flight: usize,
    work: FuturesUnordered<BoxedTask<Done>>,
    /// What is not worth waiting for when the stream ends.
    hanging: FuturesUnordered<BoxedTask<Done>>,
}

/// Names an open request of the stream; requests' own ids are the client's, and may be used twice.
type Key = u64;

struct Open {
    /// The request's id.
    id: u64,
    arrived: MonoTime,
    /// Empty for a command.
    answers: Vec<PendingDecision>,
    /// How many things it waits for.
    missing: usize,
    /// What of that which was granted here is kept.
    kept: Result<CommitOutcome, WireError>,
    in_flight: usize,
    hangs: bool,
    /// What it waits for, counted node-wide; what hangs is not, or it would keep others out.
    counted: Option<Counted>,
    /// All its answers, counted node-wide.
    _held: Option<Counted>,
}

/// Something that open requests waited for.
pub(super) enum Done {
    /// Some of their checks were decided; where the answers belong.
    Resolved(DeferredResults, Arc<[Home]>),
    /// What a request granted here is kept, or is not.
    Kept(Key, Result<CommitOutcome, WireError>),
    /// A command has its answer.
    Command(Key, ResponseBody),
}

/// Where the answer to a check belongs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Home {
    request: Key,
    place: usize,
}

impl Deferred {
    /// Nothing is open yet; what will be is timed by `timings`.
    pub(super) fn new(timings: Arc<RequestLatencies>) -> Self {
        Self {
            timings,
            requests: BTreeMap::new(),
            last_key: 0,
            in_flight: 0,
            work: FuturesUnordered::new(),
            hanging: FuturesUnordered::new(),
        }
    }

    /// Whether nothing is open.
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Whether nothing is open that is worth waiting for when the stream ends.
    pub(super) fn is_resolved(&self) -> bool {
        self.work.is_empty()
    }

    /// Whether one more command may hang.
    pub(super) fn may_hang(&self) -> bool {
        self.hanging.len() < HANGING_MAX
    }

    /// Checks and commands that are open.
    pub(super) const fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Opens a request of which the checks at `places` have no answer yet, and appends where these
    /// belong to `homes`. Its caller waits for as long as `left`.
    pub(super) fn checks<S: Backend>(
        &mut self,
        (id, mut answers, left): (u64, Vec<PendingDecision>, Duration),
        places: &[usize],
        terms: &Terms<'_, S>,
        homes: &mut Vec<Home>,
    ) {
        // If nobody ever answers them, at least nothing is granted.
        fail_checks(&mut answers, places, &WireError::Unavailable);
        let wait = answers.iter().filter_map(|answer| answer.barrier);
        let wait = wait.reduce(CommitBarrier::join);
        let missing = places.len().saturating_add(usize::from(wait.is_some()));
        let request = self.add(id, answers, missing, false, terms);
        homes.extend(places.iter().map(|&place| Home { request, place }));
        if let Some(wait) = wait {
            let service = Arc::clone(terms.service);
            let kept = spawn_durability_wait(async move {
                // It is counted, and nobody waits to hear whether it is kept.
                let kept = timeout(left, service.wait_durable(wait)).await;
                kept.unwrap_or(Err(WireError::ResponseLost))
            });
            let kept = async move { Done::Kept(request, kept.await) };
            self.work.push(Box::pin(kept));
        }
    }

    /// Takes on a task that decides checks, by their places in `homes`.
    pub(super) fn decide(&mut self, task: BoxedTask<DeferredResults>, homes: &Arc<[Home]>) {
        let homes = Arc::clone(homes);
        let work = async move { Done::Resolved(task.await, homes) };
        self.work.push(Box::pin(work));
    }

    /// Opens a command; one that `hangs` is not worth waiting for when the stream ends.
    pub(super) fn command<S>(
        &mut self,
        id: u64,
        task: BoxedTask<ResponseBody>,
        hangs: bool,
        terms: &Terms<'_, S>,
    ) {
        let request = self.add(id, Vec::new(), 1, hangs, terms);
        let work = if hangs { &self.hanging } else { &self.work };
        work.push(Box::pin(async move { Done::Command(request, task.await) }));
    }

    fn add<S>(
        &mut self,
        id: u64,
        answers: Vec<PendingDecision>,
        missing: usize,
        hangs: bool,
        terms: &Terms<'_, S>,
    ) -> Key {
        let in_flight = answers.len().max(1);
        let held = terms.admission.holding(answers.len());
        self.in_flight = self.in_flight.saturating_add(in_flight);
        self.last_key = self.last_key.wrapping_add(1);
        let open = Open {
            id,
            arrived: terms.arrived,
            answers,
            missing,
            kept: Ok(CommitOutcome::Durable),
            in_flight,
            hangs,
            counted: (!hangs).then(|| terms.admission.deferring(missing)),
            _held: held,
        };
        self.requests.insert(self.last_key, open);
        self.last_key
    }

    /// The next thing that is done; never, if nothing is open. Cancel safe.
    pub(super) async fn next(&mut self) -> Done {
        poll_fn(|cx| {
            for work in [&mut self.work, &mut self.hanging] {
                if let Poll::Ready(Some(done)) = work.poll_next_unpin(cx) {
                    return Poll::Ready(done);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Appends the answers to all requests that wait for nothing more now.
    pub(super) fn take(&mut self, done: Done, host: &dyn Host, out: &mut Vec<u8>) {
        match done {
            Done::Resolved(resolved, homes) => {
                for task in resolved.remaining {
                    self.decide(task, &homes);
                }
                for (n, decided) in resolved.results {
                    if let Some(home) = homes.get(n) {
                        self.resolve(*home, decided, host, out);
                    }
                }
            }
            Done::Kept(request, kept) => {
                if let Some(open) = self.requests.get_mut(&request) {
                    open.kept = kept;
                    self.done_with(request, host, out);
                }
            }
            Done::Command(request, body) => {
                if let Some(open) = self.close(request) {
                    encode::response(open.id, body, out);
                }
            }
        }
        if self.work.is_empty() {
            self.answer_abandoned(host, out);
        }
    }

    /// Answers what hangs: nobody waits for it any more.
    pub(super) fn cut(&mut self, out: &mut Vec<u8>) {
        self.hanging = FuturesUnordered::new();
        for request in self.keys(|open| open.hangs) {
            if let Some(open) = self.close(request) {
                encode::failed(open.id, WireError::Unavailable, out);
            }
        }
    }

    fn resolve(&mut self, home: Home, decided: CheckResult, host: &dyn Host, out: &mut Vec<u8>) {
        let open = self.requests.get_mut(&home.request);
        if let Some(answer) = open.and_then(|open| open.answers.get_mut(home.place)) {
            answer.decision = decided;
            self.done_with(home.request, host, out);
        }
    }

    fn done_with(&mut self, request: Key, host: &dyn Host, out: &mut Vec<u8>) {
        let Some(open) = self.requests.get_mut(&request) else {
            return;
        };
        open.missing = open.missing.saturating_sub(1);
        if open.missing > 0 {
            // What has its answer takes no place from others while the rest is late.
            if let Some(counted) = &mut open.counted {
                counted.give_back(1);
            }
            return;
        }
        if let Some(open) = self.close(request) {
            open.encode(host, out);
        }
    }

    /// Answers requests for which nothing works any more, which only a bug can cause.
    fn answer_abandoned(&mut self, host: &dyn Host, out: &mut Vec<u8>) {
        for request in self.keys(|open| !open.hangs) {
            if let Some(open) = self.close(request) {
                tracing::error!("a check was never decided; please report this");
                open.encode(host, out);
            }
        }
    }

    fn keys(&self, wanted: impl Fn(&Open) -> bool) -> Vec<Key> {
        let open = self.requests.iter().filter(|(_, open)| wanted(open));
        open.map(|(&key, _)| key).collect()
    }

    fn close(&mut self, request: Key) -> Option<Open> {
        let open = self.requests.remove(&request)?;
        self.in_flight = self.in_flight.saturating_sub(open.in_flight);
        if !open.hangs {
            self.timings.answered(1, open.arrived);
        }
        Some(open)
    }
}

impl Open {
    fn encode(&self, host: &dyn Host, out: &mut Vec<u8>) {
        let outcome = GrantFilter::new(&self.kept, host);
        encode::decisions(self.id, &self.answers, outcome, out);
    }
}

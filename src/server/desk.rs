//! The door for edges of other protocols (HTTP, gRPC, RESP): the same path as a stream's round, for
//! callers that wait for their own answers.
//!
//! Nothing is decided, counted or cached by an edge: it reads its protocol, asks here, and writes
//! what it is told.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::task::yield_now;
use tokio::time::timeout;

use super::admission::{Admission, Counted, OVERLOADED};
use super::encode::GrantFilter;
use super::pieces::poll_once;
use super::quic::Server;
use super::round::release_command_response;
use super::service::{
    Backend, BoxedTask, CheckMode, CheckResult, CommandResponse, CommitBarrier, CommitOutcome,
    DeferredCheck, DeferredResults, Hop, PendingDecision, fail_checks,
};
use super::timings::{RequestLatencies, Timed};
use crate::policy::Limits;
use crate::policy::descriptors::DescriptorRules;
use crate::protocol::admin::{AdminRequest, AdminResponse};
use crate::protocol::client::{CheckRequest, RequestBody, ResponseBody};
use crate::protocol::error::WireError;
use crate::types::MonoTime;

/// Where an edge asks. Cheap to clone.
#[derive(Debug)]
pub(crate) struct Dispatcher<S> {
    server: Arc<Server<S>>,
    /// Where the time that checks take is added up, once an edge has said so.
    timed: Option<Timed>,
}

impl<S> Clone for Dispatcher<S> {
    fn clone(&self) -> Self {
        Self {
            server: Arc::clone(&self.server),
            timed: self.timed,
        }
    }
}

impl<S: Backend> Dispatcher<S> {
    /// The desk of a node's server.
    pub(crate) const fn new(server: Arc<Server<S>>) -> Self {
        Self {
            server,
            timed: None,
        }
    }

    /// The same, where checks are timed as those of one protocol.
    pub(super) fn timed(self, timed: Timed) -> Self {
        Self {
            timed: Some(timed),
            ..self
        }
    }

    /// What is in progress on the node, and its bounds.
    pub(super) fn admission(&self) -> &Admission {
        self.server.admission()
    }

    /// Decides `asks` as one batch, by this node or by those that own the keys, and resolves once
    /// everything that was granted is kept as its policy asks. Returns one answer for each, in order;
    /// the caller waits for as long as `left`.
    ///
    /// Dropping it does not take back what was counted. While it is not polled, what it granted may stay
    /// uncommitted: who waits for a commit may be the one who is to do it.
    pub(crate) async fn decide(
        &self,
        asks: &[CheckRequest<'_>],
        mode: CheckMode,
        left: Duration,
    ) -> Vec<CheckResult> {
        if asks.is_empty() {
            return Vec::new();
        }
        let admission = self.admission();
        if asks.len() > admission.bounds.max_in_flight || !admission.has_capacity() {
            self.server.service().record_overload();
            return asks.iter().map(|_| Err(OVERLOADED)).collect();
        }
        let began = self.now();
        let decided = self.decide_all(asks, mode, left).await;
        if let Some(timed) = self.timed {
            let took = self.now().since(began);
            timed(self.latencies()).record_many(1, took);
        }
        decided
    }

    async fn decide_all(
        &self,
        asks: &[CheckRequest<'_>],
        mode: CheckMode,
        left: Duration,
    ) -> Vec<CheckResult> {
        let (service, admission) = (self.server.service(), self.server.admission());
        let mut answers = Vec::with_capacity(asks.len());
        let deferred_places = admission.decide(service, asks, mode, &mut answers);
        let tasks = self.defer(asks, mode, left, &deferred_places, &mut answers);
        let wait = answers
            .iter()
            .filter_map(|answer| answer.barrier)
            .reduce(CommitBarrier::join);
        if wait.is_none() && deferred_places.is_empty() {
            return answers.into_iter().map(|answer| answer.decision).collect();
        }
        let late = deferred_places.len();
        let here = asks.len().saturating_sub(late);
        let counted = (late > 0).then(|| admission.deferring(late));
        let _held = (late > 0).then(|| admission.holding(asks.len()));
        let resolved = resolve(tasks, late, counted);
        let (kept, resolved) = tokio::join!(self.kept(wait, here, left), resolved);
        for (place, decided) in deferred_places.into_iter().zip(resolved) {
            if let Some(answer) = answers.get_mut(place) {
                answer.decision = decided;
            }
        }
        let outcome = GrantFilter::new(&kept, &**service);
        let released = answers.into_iter().map(|answer| answer.release(outcome));
        released.collect()
    }

    /// Carries out any request but checks and peeks; the caller waits for as long as `left`.
    pub(crate) async fn command(&self, body: &RequestBody<'_>, left: Duration) -> ResponseBody {
        let (service, admission) = (self.server.service(), self.server.admission());
        if !admission.has_capacity() {
            service.record_overload();
            return ResponseBody::Failed(OVERLOADED);
        }
        match service.command(body, left, Hop::Client) {
            CommandResponse::Ready(body, wait) => {
                let kept = self.kept(wait, 1, left).await;
                release_command_response(&body, wait, GrantFilter::new(&kept, &**service))
            }
            CommandResponse::Deferred(task) | CommandResponse::LongPoll(task) => {
                if !admission.can_defer() {
                    service.record_overload();
                    return ResponseBody::Failed(OVERLOADED);
                }
                let _counted = admission.deferring(1);
                task.await
            }
        }
    }

    /// Carries out a refund of which nobody is promised that it is kept: the next commit takes it along, and if
    /// it is lost too much stays counted, never too little. Resolves as soon as it shows; dropped before that, it
    /// goes on in a task of its own.
    pub(super) async fn undo(&self, refund: &RequestBody<'_>, left: Duration) -> ResponseBody {
        let (service, admission) = (self.server.service(), self.server.admission());
        let task = match service.command(refund, left, Hop::Client) {
            CommandResponse::Ready(body, _) => return body,
            CommandResponse::Deferred(task) | CommandResponse::LongPoll(task) => task,
        };
        if !admission.can_defer() {
            service.record_overload();
            return ResponseBody::Failed(OVERLOADED);
        }
        let counted = admission.deferring(1);
        let undone = tokio::spawn(async move {
            let _counted = counted;
            task.await
        });
        let lost = |_| ResponseBody::Failed(WireError::ResponseLost);
        undone.await.unwrap_or_else(lost)
    }

    /// Carries out an admin's request; the edge has made sure that it comes from one.
    pub(crate) async fn admin(&self, request: &AdminRequest<'_>) -> AdminResponse {
        self.server.service().admin(request).await
    }

    /// The clock by which edges take the time.
    pub(crate) fn now(&self) -> MonoTime {
        self.server.now()
    }

    /// How long requests took.
    pub(super) fn latencies(&self) -> &RequestLatencies {
        self.server.timings()
    }

    /// What a policy allows a key.
    pub(crate) fn limits(&self, policy: &str, key: &str) -> Result<Limits, WireError> {
        self.server.service().limits(policy, key)
    }

    /// Which policies Envoy's descriptors are held to.
    pub(crate) fn descriptors(&self) -> Arc<DescriptorRules> {
        self.server.service().descriptor_rules()
    }

    /// Has what is decided elsewhere or later decided; until then nothing is granted.
    fn defer(
        &self,
        asks: &[CheckRequest<'_>],
        mode: CheckMode,
        left: Duration,
        deferred_places: &[usize],
        answers: &mut [PendingDecision],
    ) -> Vec<BoxedTask<DeferredResults>> {
        if deferred_places.is_empty() {
            return Vec::new();
        }
        fail_checks(answers, deferred_places, &WireError::Unavailable);
        let deferred_checks: Vec<DeferredCheck<'_>> = deferred_places
            .iter()
            .filter_map(|&place| asks.get(place))
            .map(|ask| DeferredCheck {
                request: ask,
                mode,
                timeout: left,
            })
            .collect();
        self.server.service().defer(&deferred_checks, Hop::Client)
    }

    /// Waits until what was granted to some of so many `checks` is kept, and counts them all meanwhile.
    async fn kept(
        &self,
        wait: Option<CommitBarrier>,
        checks: usize,
        left: Duration,
    ) -> Result<CommitOutcome, WireError> {
        let Some(wait) = wait else {
            return Ok(CommitOutcome::Durable);
        };
        let _counted = self.admission().track_in_flight(checks);
        let mut kept = pin!(self.server.service().wait_durable(wait));
        // Most are kept once the others on this thread have decided: too soon to make a timer.
        if let Some(kept) = poll_once(kept.as_mut()).await {
            return kept;
        }
        yield_now().await;
        if let Some(kept) = poll_once(kept.as_mut()).await {
            return kept;
        }
        // It is counted, and nobody waits to hear whether it is kept.
        let kept = timeout(left, kept).await;
        kept.unwrap_or(Err(WireError::ResponseLost))
    }
}

/// Runs tasks until each of `count` checks has an answer; `counted` gives back the place of each as its
/// answer comes.
async fn resolve(
    tasks: Vec<BoxedTask<DeferredResults>>,
    count: usize,
    mut counted: Option<Counted>,
) -> Vec<CheckResult> {
    if tasks.is_empty() {
        return vec![Err(WireError::Unavailable); count];
    }
    let mut answers = vec![Err(WireError::Unavailable); count];
    let mut work: FuturesUnordered<_> = tasks.into_iter().collect();
    while let Some(resolved) = work.next().await {
        work.extend(resolved.remaining);
        if let Some(counted) = &mut counted {
            counted.give_back(resolved.results.len());
        }
        for (n, decided) in resolved.results {
            if let Some(answer) = answers.get_mut(n) {
                *answer = decided;
            }
        }
    }
    answers
}

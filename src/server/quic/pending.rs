//! Responses that a stream holds back while it keeps reading.
//!
//! Their number is bounded by `ServerLimits::max_in_flight`, which is enforced before requests are
//! decided.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Sleep, sleep};

use super::framing::{encode_decisions, encode_error, encode_response};
use crate::cluster::proxy::{BoxedTask, DeferredResults, spawn_durability_wait};
use crate::engine::{CommitBarrier, CommitOutcome, PendingDecision, release_command_response};
use crate::protocol::client::ResponseBody;
use crate::protocol::error::WireError;
use crate::server::admission::Permit;
use crate::server::dispatch::{Dispatcher, joint_barrier, poll_once};
use crate::types::MonoTime;

/// How often deadlines are checked during a slow fsync. This needs one timer per stream instead of
/// one per group, and a client that has already timed out is not hurt by a late error.
const DEADLINE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Long polls per stream. Clients use one, and each can produce a large response at any time.
const MAX_LONG_POLLS: usize = 2;

type CommitResult = Result<CommitOutcome, WireError>;

/// All pending responses of one stream.
pub(super) struct PendingResponses {
    fsync: AwaitingFsync,
    deferred: DeferredRequests,
}

/// An event from [`PendingResponses::next`], which must be passed straight to
/// [`PendingResponses::complete`].
pub(super) enum ResponseReady {
    /// The first fsync group is durable, has failed or has timed out.
    Fsync(CommitResult),
    Deferred(DeferredEvent),
}

impl PendingResponses {
    pub(super) fn new(dispatcher: &Dispatcher) -> Self {
        Self {
            fsync: AwaitingFsync::new(dispatcher.clone()),
            deferred: DeferredRequests::new(dispatcher.clone()),
        }
    }

    pub(super) const fn fsync(&mut self) -> &mut AwaitingFsync {
        &mut self.fsync
    }

    pub(super) const fn deferred(&mut self) -> &mut DeferredRequests {
        &mut self.deferred
    }

    /// Returns the number of checks and commands in all pending responses.
    pub(super) const fn in_flight(&self) -> usize {
        self.fsync.in_flight + self.deferred.in_flight
    }

    /// Whether nothing is pending, apart from long polls.
    pub(super) fn is_idle(&self) -> bool {
        self.fsync.groups.is_empty() && self.deferred.tasks.is_empty()
    }

    /// Waits for the next completion. Never resolves if nothing is pending. Cancel safe.
    pub(super) async fn next(&mut self) -> ResponseReady {
        tokio::select! {
            biased;
            result = self.fsync.wait_front() => ResponseReady::Fsync(result),
            event = self.deferred.next() => ResponseReady::Deferred(event),
        }
    }

    /// Appends the responses that `completion` has made ready.
    pub(super) fn complete(&mut self, completion: ResponseReady, output: &mut Vec<u8>) {
        match completion {
            ResponseReady::Fsync(result) => self.fsync.encode_front(&result, output),
            ResponseReady::Deferred(event) => self.deferred.on_event(event, output),
        }
    }

    /// Appends all responses that are ready, without waiting.
    pub(super) async fn encode_ready(&mut self, output: &mut Vec<u8>) {
        while let Some(result) = poll_once(self.fsync.wait_front()).await {
            self.fsync.encode_front(&result, output);
        }
        self.poll_deferred(output).await;
    }

    /// Starts newly added deferred tasks and appends the responses that are ready, without waiting.
    pub(super) async fn poll_deferred(&mut self, output: &mut Vec<u8>) {
        while let Some(event) = poll_once(self.deferred.next()).await {
            self.deferred.on_event(event, output);
        }
    }

    /// Fails all long polls with `Unavailable`, so that the stream can end.
    pub(super) fn cancel_long_polls(&mut self, output: &mut Vec<u8>) {
        self.deferred.cancel_long_polls(output);
    }
}

/// The responses of one batch that wait for an fsync.
#[derive(Debug, Default)]
pub(super) struct FsyncGroup {
    /// Covers all `responses`.
    barrier: Option<CommitBarrier>,
    decisions: Vec<PendingDecision>,
    responses: Vec<FsyncResponse>,
}

#[derive(Debug)]
enum FsyncResponse {
    Decisions {
        id: u64,
        range: Range<usize>,
    },
    Command {
        id: u64,
        body: ResponseBody,
        barrier: CommitBarrier,
    },
}

impl FsyncGroup {
    pub(super) fn push_decisions(
        &mut self,
        id: u64,
        decisions: &[PendingDecision],
        barrier: CommitBarrier,
    ) {
        let start = self.decisions.len();
        self.decisions.extend_from_slice(decisions);
        let range = start..self.decisions.len();
        self.push(FsyncResponse::Decisions { id, range }, barrier);
    }

    pub(super) fn push_command(&mut self, id: u64, body: ResponseBody, barrier: CommitBarrier) {
        self.push(FsyncResponse::Command { id, body, barrier }, barrier);
    }

    fn push(&mut self, response: FsyncResponse, barrier: CommitBarrier) {
        self.barrier = Some(self.barrier.map_or(barrier, |joint| joint.join(barrier)));
        self.responses.push(response);
    }

    /// Returns how much the group counts towards the in-flight limits.
    fn weight(&self) -> usize {
        self.responses.len().max(self.decisions.len())
    }
}

/// A queue of [`FsyncGroup`]s.
///
/// Commit numbers only increase, so groups become durable in order. A group whose clients have all
/// timed out is failed out of order, so that a stalled fsync does not hold capacity that other
/// requests could use.
pub(super) struct AwaitingFsync {
    dispatcher: Dispatcher,
    groups: VecDeque<QueuedGroup>,
    /// The wait for the first group. It must survive cancellation: a waiter leads the commit only
    /// after it has been polled several times, which a busy stream would never reach if the wait
    /// restarted on every read.
    front_wait: Option<BoxedTask<CommitResult>>,
    in_flight: usize,
    deadline_timer: Pin<Box<Sleep>>,
}

#[derive(Debug)]
struct QueuedGroup {
    group: FsyncGroup,
    barrier: CommitBarrier,
    arrived: MonoTime,
    /// The latest deadline of the group's requests.
    deadline: MonoTime,
    _permit: Permit,
}

impl AwaitingFsync {
    fn new(dispatcher: Dispatcher) -> Self {
        Self {
            dispatcher,
            groups: VecDeque::new(),
            front_wait: None,
            in_flight: 0,
            deadline_timer: Box::pin(sleep(DEADLINE_CHECK_INTERVAL)),
        }
    }

    /// Queues `group` unless it is empty.
    pub(super) fn push(&mut self, group: FsyncGroup, arrived: MonoTime, deadline: MonoTime) {
        let Some(barrier) = group.barrier else { return };
        self.in_flight += group.weight();
        self.groups.push_back(QueuedGroup {
            _permit: self.dispatcher.admission().track_in_flight(group.weight()),
            group,
            barrier,
            arrived,
            deadline,
        });
    }

    /// Resolves when the first group can be encoded. An expired group is moved to the front first.
    /// Cancel safe.
    async fn wait_front(&mut self) -> CommitResult {
        while let Some(front) = self.groups.front() {
            let barrier = front.barrier;
            let front_wait = self.front_wait.get_or_insert_with(|| {
                let dispatcher = self.dispatcher.clone();
                Box::pin(async move { dispatcher.backend().wait_durable(barrier).await })
            });
            tokio::select! {
                biased;
                result = front_wait => {
                    self.front_wait = None;
                    return result;
                }
                () = &mut self.deadline_timer => {}
            }
            let now = self.dispatcher.now();
            let expired = self.groups.iter().position(|queued| queued.deadline <= now);
            if let Some(expired) = expired.and_then(|index| self.groups.remove(index)) {
                self.groups.push_front(expired);
                self.front_wait = None;
                // Its permits stay counted, and may or may not become durable.
                return Err(WireError::ResponseLost);
            }
            self.deadline_timer.set(sleep(DEADLINE_CHECK_INTERVAL));
        }
        std::future::pending().await
    }

    /// Removes the first group and appends its responses.
    fn encode_front(&mut self, result: &CommitResult, output: &mut Vec<u8>) {
        let Some(QueuedGroup { group, arrived, .. }) = self.groups.pop_front() else {
            return;
        };
        self.in_flight -= group.weight();
        self.dispatcher
            .record_latency(group.responses.len(), arrived);
        let filter = self.dispatcher.grant_filter(result);
        for response in group.responses {
            match response {
                FsyncResponse::Decisions { id, range } => {
                    encode_decisions(id, &group.decisions[range], filter, output);
                }
                FsyncResponse::Command { id, body, barrier } => {
                    let body = release_command_response(&body, Some(barrier), filter);
                    encode_response(id, body, output);
                }
            }
        }
    }
}

/// Requests that wait for another node, a moving slot or a disk read.
///
/// A request completes when all its checks are decided and its local grants are durable. Requests
/// never wait for each other.
pub(super) struct DeferredRequests {
    dispatcher: Dispatcher,
    requests: BTreeMap<RequestKey, DeferredRequest>,
    next_key: RequestKey,
    in_flight: usize,
    tasks: FuturesUnordered<BoxedTask<DeferredEvent>>,
    /// Kept apart from `tasks` because they are cancelled, not awaited, when the stream ends.
    long_polls: FuturesUnordered<BoxedTask<DeferredEvent>>,
}

/// Identifies a deferred request. Request ids are unsuitable, because the client chooses them and
/// may repeat one.
type RequestKey = u64;

struct DeferredRequest {
    id: u64,
    arrived: MonoTime,
    /// Empty for a command.
    decisions: Vec<PendingDecision>,
    /// The number of deferred checks and commit waits that have not completed.
    outstanding: usize,
    /// The result of committing the checks that were granted locally.
    commit: CommitResult,
    /// Covers `outstanding`. Long polls have none, because idle clients would otherwise use up the
    /// limit.
    permit: Option<Permit>,
    _buffered: Option<Permit>,
}

impl DeferredRequest {
    const fn is_long_poll(&self) -> bool {
        self.permit.is_none()
    }

    /// Returns how much the request counts towards the stream's in-flight limit.
    fn weight(&self) -> usize {
        self.decisions.len().max(1)
    }
}

/// Where the result of a deferred check belongs.
#[derive(Debug, Clone, Copy)]
pub(super) struct DecisionIndex {
    request: RequestKey,
    index: usize,
}

impl DecisionIndex {
    pub(super) const fn new(request: RequestKey, index: usize) -> Self {
        Self { request, index }
    }
}

/// The output of a deferred task.
pub(super) enum DeferredEvent {
    /// Some checks were decided. Their positions index the slice.
    Decided(DeferredResults, Arc<[DecisionIndex]>),
    /// The wait for a request's local grants has ended.
    Committed(RequestKey, CommitResult),
    Command(RequestKey, ResponseBody),
}

impl DeferredRequests {
    fn new(dispatcher: Dispatcher) -> Self {
        Self {
            dispatcher,
            requests: BTreeMap::new(),
            next_key: 0,
            in_flight: 0,
            tasks: FuturesUnordered::new(),
            long_polls: FuturesUnordered::new(),
        }
    }

    /// Adds a request in which `deferred_checks` of the `decisions` are placeholders.
    ///
    /// The caller must pass the tasks that decide them to [`push_tasks`](Self::push_tasks).
    pub(super) fn push_checks(
        &mut self,
        id: u64,
        decisions: Vec<PendingDecision>,
        deferred_checks: usize,
        arrived: MonoTime,
        timeout: Duration,
    ) -> RequestKey {
        let barrier = joint_barrier(&decisions);
        let outstanding = deferred_checks + usize::from(barrier.is_some());
        let permit = self.dispatcher.admission().track_deferred(outstanding);
        let key = self.insert(id, arrived, decisions, outstanding, Some(permit));
        if let Some(barrier) = barrier {
            let dispatcher = self.dispatcher.clone();
            let durable = spawn_durability_wait(async move {
                tokio::time::timeout(timeout, dispatcher.backend().wait_durable(barrier))
                    .await
                    .unwrap_or(Err(WireError::ResponseLost))
            });
            self.tasks.push(Box::pin(async move {
                DeferredEvent::Committed(key, durable.await)
            }));
        }
        key
    }

    /// Adds tasks that decide deferred checks. The positions in their results index `destinations`.
    pub(super) fn push_tasks(
        &mut self,
        tasks: Vec<BoxedTask<DeferredResults>>,
        destinations: &Arc<[DecisionIndex]>,
    ) {
        for task in tasks {
            let destinations = Arc::clone(destinations);
            self.tasks.push(Box::pin(async move {
                DeferredEvent::Decided(task.await, destinations)
            }));
        }
    }

    /// Adds a deferred command, or returns `Overloaded` without starting it.
    pub(super) fn push_command(
        &mut self,
        id: u64,
        task: BoxedTask<ResponseBody>,
        arrived: MonoTime,
    ) -> Result<(), WireError> {
        let admission = self.dispatcher.admission();
        if !admission.can_defer() {
            return Err(self.dispatcher.reject_overloaded());
        }
        let permit = admission.track_deferred(1);
        let key = self.insert(id, arrived, Vec::new(), 1, Some(permit));
        self.tasks.push(command_task(key, task));
        Ok(())
    }

    /// Adds a long poll, or returns `Overloaded` without starting it.
    pub(super) fn push_long_poll(
        &mut self,
        id: u64,
        task: BoxedTask<ResponseBody>,
        arrived: MonoTime,
    ) -> Result<(), WireError> {
        if self.long_polls.len() >= MAX_LONG_POLLS {
            return Err(self.dispatcher.reject_overloaded());
        }
        let key = self.insert(id, arrived, Vec::new(), 1, None);
        self.long_polls.push(command_task(key, task));
        Ok(())
    }

    fn insert(
        &mut self,
        id: u64,
        arrived: MonoTime,
        decisions: Vec<PendingDecision>,
        outstanding: usize,
        permit: Option<Permit>,
    ) -> RequestKey {
        let request = DeferredRequest {
            id,
            arrived,
            _buffered: self.dispatcher.admission().track_buffered(decisions.len()),
            decisions,
            outstanding,
            commit: Ok(CommitOutcome::Durable),
            permit,
        };
        let key = self.next_key;
        self.next_key += 1;
        self.in_flight += request.weight();
        self.requests.insert(key, request);
        key
    }

    fn remove(&mut self, key: RequestKey) -> Option<DeferredRequest> {
        let request = self.requests.remove(&key)?;
        self.in_flight -= request.weight();
        if !request.is_long_poll() {
            self.dispatcher.record_latency(1, request.arrived);
        }
        Some(request)
    }

    /// Waits for the next task to finish. Never resolves if there is none. Cancel safe.
    async fn next(&mut self) -> DeferredEvent {
        poll_fn(|cx| {
            for tasks in [&mut self.tasks, &mut self.long_polls] {
                if !tasks.is_empty()
                    && let Poll::Ready(Some(event)) = tasks.poll_next_unpin(cx)
                {
                    return Poll::Ready(event);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Applies `event` and appends the responses of the requests that it completes.
    fn on_event(&mut self, event: DeferredEvent, output: &mut Vec<u8>) {
        match event {
            DeferredEvent::Decided(done, destinations) => {
                self.push_tasks(done.remaining, &destinations);
                for (position, result) in done.results {
                    let DecisionIndex { request, index } = destinations[position];
                    self.complete_part(request, output, |request| {
                        request.decisions[index].decision = result;
                    });
                }
            }
            DeferredEvent::Committed(key, result) => {
                self.complete_part(key, output, |request| request.commit = result);
            }
            DeferredEvent::Command(key, body) => {
                if let Some(request) = self.remove(key) {
                    encode_response(request.id, body, output);
                }
            }
        }
        if self.tasks.is_empty() {
            // Only a backend bug can leave a request without a task. Its checks are still set to
            // `Unavailable`.
            for key in self.keys_where(|request| !request.is_long_poll()) {
                tracing::error!("a deferred check was never decided; please report this bug");
                self.respond(key, output);
            }
        }
    }

    /// Stores one outstanding result of a request, and responds if it was the last.
    fn complete_part(
        &mut self,
        key: RequestKey,
        output: &mut Vec<u8>,
        store: impl FnOnce(&mut DeferredRequest),
    ) {
        let Some(request) = self.requests.get_mut(&key) else {
            return;
        };
        store(request);
        request.outstanding -= 1;
        if request.outstanding == 0 {
            self.respond(key, output);
        } else if let Some(permit) = &mut request.permit {
            permit.release(1);
        }
    }

    fn respond(&mut self, key: RequestKey, output: &mut Vec<u8>) {
        if let Some(request) = self.remove(key) {
            let filter = self.dispatcher.grant_filter(&request.commit);
            encode_decisions(request.id, &request.decisions, filter, output);
        }
    }

    fn cancel_long_polls(&mut self, output: &mut Vec<u8>) {
        self.long_polls.clear();
        for key in self.keys_where(DeferredRequest::is_long_poll) {
            if let Some(request) = self.remove(key) {
                encode_error(request.id, WireError::Unavailable, output);
            }
        }
    }

    fn keys_where(&self, predicate: impl Fn(&DeferredRequest) -> bool) -> Vec<RequestKey> {
        self.requests
            .iter()
            .filter_map(|(&key, request)| predicate(request).then_some(key))
            .collect()
    }
}

fn command_task(key: RequestKey, task: BoxedTask<ResponseBody>) -> BoxedTask<DeferredEvent> {
    Box::pin(async move { DeferredEvent::Command(key, task.await) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::Durability;
    use crate::server::{FakeBackend, ServerLimits};
    use crate::types::Slot;

    #[tokio::test]
    async fn fsync_wait_makes_progress_although_it_is_cancelled_after_every_poll() {
        let clock = || MonoTime::from_ns(0);
        let backend = Arc::new(FakeBackend::default());
        let dispatcher = Dispatcher::new(backend, ServerLimits::default(), clock);
        let barrier = CommitBarrier {
            commit: 1,
            durability: Durability::Fsync,
            slot: Slot::new(0).unwrap(),
            fails_open: false,
        };
        let mut group = FsyncGroup::default();
        group.push_decisions(1, &[], barrier);
        let mut queue = AwaitingFsync::new(dispatcher);
        queue.push(group, clock(), clock().plus(Duration::from_secs(1)));
        for _ in 0..10 {
            if let Some(result) = poll_once(queue.wait_front()).await {
                assert_eq!(result, Ok(CommitOutcome::Durable));
                return;
            }
        }
        panic!("the wait restarts on every poll");
    }
}

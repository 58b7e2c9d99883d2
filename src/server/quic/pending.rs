//! Responses that a stream holds back while it keeps reading: those that wait for an fsync, slow
//! replicas, another node, a moving slot or a disk read.
//!
//! Their number is bounded by `ServerLimits::max_in_flight`, which is enforced before requests are
//! decided.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use ratelimit_cluster::proxy::{BoxedTask, DeferredResults};
use ratelimit_core::protocol::client::{EarlyDecision, Response, ResponseBody};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame::encode;
use ratelimit_core::types::MonoTime;
use ratelimit_engine::{CommitBarrier, PendingDecision};
use tokio::time::{sleep, timeout};

use super::framing::{encode_decisions, encode_error, encode_response, response};
use super::waiters::StreamWaiters;
use crate::activity::{CheckOutcome, CheckPolicies};
use crate::admission::Permit;
use crate::dispatch::{Dispatcher, poll_once};

/// How long a check that is ready waits for others of its batch or request. They may come from
/// different callers, and a slot without a quorum must not delay other slots. Nearly all batches
/// finish sooner, and answering them as a whole is cheaper.
pub(super) const MAX_COUPLING: Duration = Duration::from_millis(5);

/// The longest interval at which waiting grants are examined one by one.
const MAX_GRANT_INTERVAL: Duration = Duration::from_millis(100);

/// Long polls per stream. Clients use one, and each can produce a large response at any time.
const MAX_LONG_POLLS: usize = 2;

/// All pending responses of one stream. Requests never wait for each other.
pub(super) struct PendingResponses {
    dispatcher: Dispatcher,
    /// The stream's protocol version.
    version: u16,
    requests: BTreeMap<RequestKey, PendingRequest>,
    next_key: RequestKey,
    /// The sum of the requests' weights.
    in_flight: usize,
    tasks: FuturesUnordered<BoxedTask<Completion>>,
    /// Kept apart from `tasks` because they are cancelled, not awaited, when the stream ends.
    long_polls: FuturesUnordered<BoxedTask<Completion>>,
    waiters: StreamWaiters,
    /// Grants that no task waits for yet.
    unwatched: Vec<(DecisionIndex, CommitBarrier)>,
    /// Requests with results to send early. Unless this is empty, a timer is among the `tasks`.
    partly_ready: Vec<RequestKey>,
}

/// Identifies a pending request. Request ids are unsuitable, because the client chooses them and
/// may repeat one.
type RequestKey = u64;

#[derive(Default)]
struct PendingRequest {
    id: u64,
    arrived: MonoTime,
    /// When its local grants stop waiting.
    deadline: MonoTime,
    is_long_poll: bool,
    policies: CheckPolicies,
    /// Empty for a command.
    decisions: Vec<PendingDecision>,
    /// The number of `decisions` that are deferred or have a barrier.
    outstanding: usize,
    /// The indices of the other `decisions`, unless they were sent early.
    unsent: Vec<usize>,
    /// How much the request counts towards the stream's in-flight limit.
    weight: usize,
    /// The in-flight permit for the deferred work. Long polls have none, because idle clients would
    /// otherwise use up the limit.
    permit: Option<Permit>,
    _buffered: Option<Permit>,
}

impl PendingRequest {
    fn command(id: u64, arrived: MonoTime) -> Self {
        Self {
            id,
            arrived,
            weight: 1,
            ..Self::default()
        }
    }

    /// The outcome of each check if the request ends now. A command has one.
    fn outcomes(&self) -> impl Iterator<Item = CheckOutcome> {
        let checks = self.decisions.iter().map(|pending| match pending.barrier {
            None => CheckOutcome::of(&pending.decision),
            Some(_) => CheckOutcome::Unavailable,
        });
        let is_command = self.decisions.is_empty();
        checks.chain(is_command.then_some(CheckOutcome::Unavailable))
    }
}

/// Identifies one check of a pending request.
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

/// An event from [`PendingResponses::next`], which must be passed straight to
/// [`PendingResponses::complete`].
pub(super) enum Completion {
    /// Some deferred checks were decided. Their positions index the slice.
    Decided(DeferredResults, Arc<[DecisionIndex]>),
    /// A wait of up to `interval` for local grants has ended.
    Waited {
        grants: Vec<DecisionIndex>,
        all_durable: bool,
        interval: Duration,
    },
    Command(RequestKey, ResponseBody),
    Waiter(Response),
    /// The results that are ready have waited for [`MAX_COUPLING`].
    SendEarly,
}

impl PendingResponses {
    pub(super) fn new(dispatcher: &Dispatcher, version: u16) -> Self {
        Self {
            dispatcher: dispatcher.clone(),
            version,
            requests: BTreeMap::new(),
            next_key: 0,
            in_flight: 0,
            tasks: FuturesUnordered::new(),
            long_polls: FuturesUnordered::new(),
            waiters: StreamWaiters::default(),
            unwatched: Vec::new(),
            partly_ready: Vec::new(),
        }
    }

    /// Returns the number of checks and commands that have not been answered.
    pub(super) const fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub(super) const fn waiters(&mut self) -> &mut StreamWaiters {
        &mut self.waiters
    }

    /// Whether nothing is pending, apart from long polls and waiters.
    pub(super) fn is_idle(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Adds a request whose `decisions` are placeholders at the ascending `deferred` indices.
    ///
    /// The caller must pass the tasks that decide them to [`push_tasks`](Self::push_tasks), and
    /// call [`watch_grants`](Self::watch_grants).
    pub(super) fn push_checks(
        &mut self,
        id: u64,
        policies: CheckPolicies,
        decisions: Vec<PendingDecision>,
        deferred: impl ExactSizeIterator<Item = usize>,
        arrived: MonoTime,
        deadline: MonoTime,
    ) -> RequestKey {
        let key = self.next_key;
        let admission = self.dispatcher.admission();
        let permit = (deferred.len() > 0).then(|| admission.track_deferred(deferred.len()));
        let buffered = admission.track_buffered(decisions.len());

        // Each decision waits for its commit, is deferred, or is final and can be sent early.
        let mut deferred = deferred.peekable();
        let mut unsent = Vec::new();
        for (index, decision) in decisions.iter().enumerate() {
            if let Some(barrier) = decision.barrier {
                self.unwatched
                    .push((DecisionIndex::new(key, index), barrier));
            } else if deferred.next_if_eq(&index).is_none() {
                unsent.push(index);
            }
        }
        if !unsent.is_empty() {
            self.mark_partly_ready(key);
        }

        self.insert(PendingRequest {
            id,
            arrived,
            deadline,
            is_long_poll: false,
            policies,
            outstanding: decisions.len() - unsent.len(),
            weight: decisions.len(),
            decisions,
            unsent,
            permit,
            _buffered: buffered,
        })
    }

    /// Starts one task that waits for the grants added since the last call. If they are not all
    /// durable within `interval`, the durable ones are released, and the others wait again for
    /// twice as long.
    pub(super) fn watch_grants(&mut self, interval: Duration) {
        if self.unwatched.is_empty() {
            return;
        }
        let (grants, barriers): (Vec<_>, Vec<_>) =
            mem::take(&mut self.unwatched).into_iter().unzip();
        let dispatcher = self.dispatcher.clone();
        let permit = dispatcher.admission().track_in_flight(grants.len());
        self.tasks.push(Box::pin(async move {
            let durable = dispatcher.backend().grants().wait_durable(&barriers, None);
            let all_durable = timeout(interval, durable).await == Ok(true);
            drop(permit);
            Completion::Waited {
                grants,
                all_durable,
                interval,
            }
        }));
    }

    /// Adds tasks that decide deferred checks. The positions in their results index `destinations`.
    pub(super) fn push_tasks(
        &self,
        tasks: Vec<BoxedTask<DeferredResults>>,
        destinations: &Arc<[DecisionIndex]>,
    ) {
        for task in tasks {
            let destinations = Arc::clone(destinations);
            self.tasks.push(Box::pin(async move {
                Completion::Decided(task.await, destinations)
            }));
        }
    }

    /// Adds a command that has been executed, and waits for its commit.
    pub(super) fn push_executed(
        &mut self,
        id: u64,
        policies: CheckPolicies,
        body: ResponseBody,
        barrier: Option<CommitBarrier>,
        arrived: MonoTime,
        timeout: Duration,
    ) {
        let key = self.insert(PendingRequest {
            policies,
            ..PendingRequest::command(id, arrived)
        });
        let dispatcher = self.dispatcher.clone();
        self.tasks.push(command_task(key, async move {
            dispatcher.release_command(body, barrier, timeout).await
        }));
    }

    /// Adds a task from [`Dispatcher::start_change`].
    pub(super) fn push_change(
        &mut self,
        id: u64,
        task: BoxedTask<ResponseBody>,
        arrived: MonoTime,
    ) {
        let key = self.insert(PendingRequest::command(id, arrived));
        self.tasks.push(command_task(key, task));
    }

    /// Adds a deferred command, or returns `Overloaded` without starting it.
    pub(super) fn push_command(
        &mut self,
        id: u64,
        policies: CheckPolicies,
        task: BoxedTask<ResponseBody>,
        arrived: MonoTime,
    ) -> Result<(), WireError> {
        let admission = self.dispatcher.admission();
        if !admission.can_defer(1) {
            return Err(self.dispatcher.reject_overloaded());
        }
        let permit = Some(admission.track_deferred(1));
        let key = self.insert(PendingRequest {
            policies,
            permit,
            ..PendingRequest::command(id, arrived)
        });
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
        let key = self.insert(PendingRequest {
            is_long_poll: true,
            ..PendingRequest::command(id, arrived)
        });
        self.long_polls.push(command_task(key, task));
        Ok(())
    }

    /// Waits for the next task to finish. Never resolves if there is none. Cancel safe.
    pub(super) async fn next(&mut self) -> Completion {
        poll_fn(|cx| {
            for tasks in [&mut self.tasks, &mut self.long_polls] {
                if !tasks.is_empty()
                    && let Poll::Ready(Some(event)) = tasks.poll_next_unpin(cx)
                {
                    return Poll::Ready(event);
                }
            }
            self.waiters.poll_response(cx).map(Completion::Waiter)
        })
        .await
    }

    /// Appends the responses that `completion` has made ready.
    pub(super) fn complete(&mut self, completion: Completion, output: &mut Vec<u8>) {
        match completion {
            Completion::Decided(done, destinations) => {
                self.push_tasks(done.remaining, &destinations);
                for (position, result) in done.results {
                    let check = destinations[position];
                    let request = self
                        .requests
                        .get_mut(&check.request)
                        .expect("a deferred check is decided once");
                    request.decisions[check.index].decision = result;
                    if let Some(permit) = &mut request.permit {
                        permit.release(1);
                    }
                    self.finish_check(check, output);
                }
            }
            Completion::Waited {
                grants,
                all_durable,
                interval,
            } => {
                let time_left = self.release_grants(grants, all_durable, output);
                let interval = (interval * 2).clamp(MAX_COUPLING, MAX_GRANT_INTERVAL);
                // Wait no longer than `time_left`: if a grant's commit is late, the policy's
                // `on_failure` must answer the check before the client times out.
                self.watch_grants(interval.min(time_left));
            }
            Completion::Command(key, body) => {
                let request = self.remove(key);
                self.record_response(&request, [CheckOutcome::of_reservation(&body)]);
                encode_response(self.version, request.id, body, output);
            }
            Completion::Waiter(Response { id, body }) => {
                encode_response(self.version, id, body, output);
            }
            Completion::SendEarly => self.encode_early(output),
        }
        if self.tasks.is_empty() {
            // Only a backend bug can leave a request without a task. Its checks are still set to
            // `Unavailable`.
            for key in self.keys_where(|request| !request.is_long_poll) {
                tracing::error!("a deferred check was never decided; please report this bug");
                self.respond(key, output);
            }
        }
    }

    /// Starts newly added tasks and appends all responses that are ready, without waiting.
    pub(super) async fn encode_ready(&mut self, output: &mut Vec<u8>) {
        while let Some(completion) = poll_once(self.next()).await {
            self.complete(completion, output);
        }
    }

    /// Appends the finished results of unfinished requests.
    ///
    /// Those results stop counting as in flight, so the client can send more checks, but they stay
    /// in memory until their request ends. Nothing is sent early if the node cannot afford that.
    pub(super) fn encode_early(&mut self, output: &mut Vec<u8>) {
        let keys = mem::take(&mut self.partly_ready);
        if !self.dispatcher.admission().can_defer(1) {
            return;
        }

        for key in keys {
            let Some(request) = self.requests.get_mut(&key) else {
                continue;
            };
            let early = request.unsent.iter().map(|&index| EarlyDecision {
                index: u32::try_from(index).expect("batches are small"),
                result: request.decisions[index].decision.clone(),
            });
            let id = request.id;
            let body = ResponseBody::EarlyDecisions(early.collect());
            // If long error texts do not fit, the final response still has these results.
            if encode(&response(self.version, id, body), output).is_ok() {
                let sent = mem::take(&mut request.unsent).len();
                request.weight -= sent;
                self.in_flight -= sent;
            }
        }
    }

    /// Fails all long polls and waiters with `Unavailable`, so that the stream can end.
    pub(super) fn cancel_long_requests(&mut self, output: &mut Vec<u8>) {
        for id in self.waiters.cancel_all() {
            encode_error(id, WireError::Unavailable, output);
        }
        self.long_polls.clear();
        for key in self.keys_where(|request| request.is_long_poll) {
            encode_error(self.remove(key).id, WireError::Unavailable, output);
        }
    }

    /// Finishes those of `grants` that need not or cannot wait any longer. Returns the time until
    /// the earliest deadline of the others.
    fn release_grants(
        &mut self,
        grants: Vec<DecisionIndex>,
        all_durable: bool,
        output: &mut Vec<u8>,
    ) -> Duration {
        let now = self.dispatcher.now();
        let mut time_left = Duration::MAX;
        for check in grants {
            let request = self
                .requests
                .get_mut(&check.request)
                .expect("a request waits for its grants");
            let decision = &mut request.decisions[check.index];
            if all_durable {
                decision.barrier = None;
            }
            decision.try_release(self.dispatcher.backend().grants(), request.deadline <= now);
            match decision.barrier {
                Some(barrier) => {
                    time_left = time_left.min(request.deadline.since(now));
                    self.unwatched.push((check, barrier));
                }
                None => self.finish_check(check, output),
            }
        }
        time_left
    }

    /// Records that a check's decision is final, and responds if it was the request's last.
    fn finish_check(&mut self, check: DecisionIndex, output: &mut Vec<u8>) {
        let request = self
            .requests
            .get_mut(&check.request)
            .expect("the request is pending");
        request.outstanding -= 1;
        if request.outstanding == 0 {
            return self.respond(check.request, output);
        }
        request.unsent.push(check.index);
        if request.unsent.len() == 1 {
            self.mark_partly_ready(check.request);
        }
    }

    fn mark_partly_ready(&mut self, key: RequestKey) {
        if self.partly_ready.is_empty() {
            self.tasks.push(Box::pin(async {
                sleep(MAX_COUPLING).await;
                Completion::SendEarly
            }));
        }
        self.partly_ready.push(key);
    }

    fn respond(&mut self, key: RequestKey, output: &mut Vec<u8>) {
        let request = self.remove(key);
        let is_final = |decision: &PendingDecision| decision.barrier.is_none();
        assert!(
            request.decisions.iter().all(is_final),
            "a grant is not durable"
        );
        self.record_response(&request, request.outcomes());
        encode_decisions(self.version, request.id, &request.decisions, output);
    }

    fn record_response(
        &self,
        request: &PendingRequest,
        outcomes: impl IntoIterator<Item = CheckOutcome>,
    ) {
        if request.is_long_poll {
            return;
        }
        let latency = self.dispatcher.record_latency(1, request.arrived);
        if !request.policies.is_empty() {
            let mut stripe = self.dispatcher.activity().stripe();
            stripe.record(&request.policies, outcomes);
            stripe.record_latency(1, latency);
        }
    }

    fn insert(&mut self, request: PendingRequest) -> RequestKey {
        let key = self.next_key;
        self.next_key += 1;
        self.in_flight += request.weight;
        self.requests.insert(key, request);
        key
    }

    fn remove(&mut self, key: RequestKey) -> PendingRequest {
        let request = self.requests.remove(&key).expect("the request is pending");
        self.in_flight -= request.weight;
        request
    }

    fn keys_where(&self, predicate: impl Fn(&PendingRequest) -> bool) -> Vec<RequestKey> {
        self.requests
            .iter()
            .filter_map(|(&key, request)| predicate(request).then_some(key))
            .collect()
    }
}

impl Drop for PendingResponses {
    /// Counts the checks that a lost stream leaves unanswered.
    fn drop(&mut self) {
        let mut stripe = self.dispatcher.activity().stripe();
        for request in self.requests.values() {
            stripe.record(&request.policies, request.outcomes());
        }
    }
}

fn command_task(
    key: RequestKey,
    task: impl Future<Output = ResponseBody> + Send + 'static,
) -> BoxedTask<Completion> {
    Box::pin(async move { Completion::Command(key, task.await) })
}

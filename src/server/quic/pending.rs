//! Responses that a stream holds back while it keeps reading: those that wait for an fsync,
//! replicas, another node, a moving slot or a disk read.
//!
//! Their number is bounded by `ServerLimits::max_in_flight`, which is enforced before requests are
//! decided.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem;
use std::task::Poll;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use ratelimit_cluster::proxy::{BoxedTask, DeferredResults};
use ratelimit_core::protocol::client::{
    EarlyDecision, ProvisionalDecisions, Response, ResponseBody,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::containment::{Contained, Panicked};
use ratelimit_core::types::MonoTime;
use ratelimit_engine::CheckResult;
use tokio::time::sleep;

use super::framing::{ResponseEncoder, encode_error};
use super::long_requests::LongRequests;
use crate::admission::Permit;
use crate::dispatch::activity::{CallerOutcome, CheckPolicies};
use crate::dispatch::{Dispatcher, MAX_WAIT_FOR_BATCH, ResultTask, contain_command, poll_once};

/// Long polls per stream. Clients use one, and each can produce a large response at any time.
const MAX_LONG_POLLS: usize = 2;

/// All pending responses of one stream. Requests never wait for each other.
pub(super) struct PendingResponses {
    dispatcher: Dispatcher,
    encoder: ResponseEncoder,
    /// By their first check. Request ids are unsuitable, because a client may repeat one.
    requests: BTreeMap<CheckKey, PendingRequest>,
    next_batch: BatchKey,
    /// The weights of the `requests`, plus one for each command.
    in_flight: usize,
    tasks: FuturesUnordered<BoxedTask<Completion>>,
    long_polls: LongRequests,
    waiters: LongRequests,
    /// Requests with results to send early. Unless this is empty, a timer is among the `tasks`.
    partly_ready: Vec<CheckKey>,
}

/// Numbers the batches of a stream that have unfinished results.
type BatchKey = u64;

/// A batch, and the index of a check in it.
type CheckKey = (BatchKey, usize);

/// A request with checks, some of whose results are unfinished.
pub(super) struct PendingRequest {
    id: u64,
    arrived: MonoTime,
    policies: CheckPolicies,
    /// An unfinished result is `Unavailable` until it arrives.
    results: Vec<CheckResult>,
    /// The number of unfinished results that have not arrived.
    outstanding: usize,
    /// The indices of the other results, unless they were sent early.
    unsent: Vec<usize>,
    buffered: Option<Permit>,
}

impl PendingRequest {
    /// `unfinished` has the ascending indices of the `results` that are placeholders.
    pub(super) fn new(
        id: u64,
        arrived: MonoTime,
        policies: CheckPolicies,
        results: Vec<CheckResult>,
        unfinished: impl Iterator<Item = usize>,
    ) -> Self {
        let mut unfinished = unfinished.peekable();
        let mut unsent = Vec::new();
        for index in 0..results.len() {
            if unfinished.next_if_eq(&index).is_none() {
                unsent.push(index);
            }
        }
        Self {
            id,
            arrived,
            policies,
            outstanding: results.len() - unsent.len(),
            results,
            unsent,
            buffered: None,
        }
    }

    /// How much the request counts towards the stream's limit.
    const fn weight(&self) -> usize {
        self.outstanding + self.unsent.len()
    }

    fn outcomes(&self) -> (&CheckPolicies, impl Iterator<Item = CallerOutcome>) {
        (&self.policies, self.results.iter().map(CallerOutcome::of))
    }
}

/// An event from [`PendingResponses::next`], which must be passed straight to
/// [`PendingResponses::complete`].
pub(super) enum Completion {
    Results(BatchKey, DeferredResults),
    /// A task of this batch has panicked, so some of its unfinished results will never come.
    BatchFailed(BatchKey),
    Command(Response),
    LongRequest(Response),
    /// The provisional response to the request with this id, if it gets one.
    Provisional(u64, Option<ProvisionalDecisions>),
    /// The results that are ready have waited for [`MAX_WAIT_FOR_BATCH`].
    SendEarly,
}

impl PendingResponses {
    pub(super) fn new(dispatcher: &Dispatcher, encoder: ResponseEncoder) -> Self {
        Self {
            dispatcher: dispatcher.clone(),
            encoder,
            requests: BTreeMap::new(),
            next_batch: 0,
            in_flight: 0,
            tasks: FuturesUnordered::new(),
            long_polls: LongRequests::default(),
            waiters: LongRequests::default(),
            partly_ready: Vec::new(),
        }
    }

    /// Returns the number of checks and commands that have not been answered.
    pub(super) const fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub(super) const fn waiters(&mut self) -> &mut LongRequests {
        &mut self.waiters
    }

    /// Whether nothing is pending, apart from long polls and waiters.
    pub(super) fn is_idle(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Adds the tasks that yield the unfinished results of a batch. The requests that wait for them must
    /// be [added](Self::push_checks) next.
    pub(super) fn push_batch(&mut self, tasks: Vec<ResultTask>) -> BatchKey {
        let batch = self.next_batch;
        self.next_batch += 1;
        self.push_tasks(batch, tasks);
        batch
    }

    /// Adds the request whose checks start at index `first` of `batch`.
    pub(super) fn push_checks(
        &mut self,
        batch: BatchKey,
        first: usize,
        mut request: PendingRequest,
    ) {
        let key = (batch, first);
        if !request.unsent.is_empty() {
            self.mark_partly_ready(key);
        }
        let admission = self.dispatcher.admission();
        request.buffered = admission.track_buffered(request.results.len());
        self.in_flight += request.weight();
        self.requests.insert(key, request);
    }

    pub(super) fn push_command(&mut self, id: u64, task: BoxedTask<ResponseBody>) {
        self.in_flight += 1;
        let completion =
            contain_command(task).map(move |body| Completion::Command(Response { id, body }));
        self.tasks.push(Box::pin(completion));
    }

    pub(super) fn push_provisional(&self, id: u64, task: BoxedTask<Option<ProvisionalDecisions>>) {
        // After a panic, the request still gets its ordinary response.
        let provisional = Contained::new(task).map(Result::unwrap_or_default);
        let completion = provisional.map(move |it| Completion::Provisional(id, it));
        self.tasks.push(Box::pin(completion));
    }

    /// Adds a long poll, or returns `Overloaded` without starting it.
    pub(super) fn push_long_poll(
        &mut self,
        id: u64,
        task: BoxedTask<ResponseBody>,
    ) -> Result<(), WireError> {
        if self.long_polls.len() >= MAX_LONG_POLLS {
            return Err(self.dispatcher.gate().reject_overloaded());
        }
        self.long_polls.push(id, task)
    }

    /// Waits for the next task to finish. Never resolves if there is none. Cancel safe.
    pub(super) async fn next(&mut self) -> Completion {
        poll_fn(|cx| {
            if !self.tasks.is_empty()
                && let Poll::Ready(Some(completion)) = self.tasks.poll_next_unpin(cx)
            {
                return Poll::Ready(completion);
            }
            if let Poll::Ready(response) = self.long_polls.poll_response(cx) {
                return Poll::Ready(Completion::LongRequest(response));
            }
            self.waiters.poll_response(cx).map(Completion::LongRequest)
        })
        .await
    }

    /// Appends the responses that `completion` has made ready.
    pub(super) fn complete(&mut self, completion: Completion, output: &mut Vec<u8>) {
        match completion {
            Completion::Results(batch, done) => {
                self.push_tasks(batch, done.remaining);
                for (index, result) in done.results {
                    self.finish_check((batch, index), result, output);
                }
            }
            Completion::BatchFailed(batch) => self.fail_batch(batch, output),
            Completion::Command(Response { id, body }) => {
                self.in_flight -= 1;
                self.encoder.encode(id, body, output);
            }
            Completion::LongRequest(Response { id, body }) => {
                self.encoder.encode(id, body, output);
            }
            Completion::Provisional(id, Some(provisional)) => {
                // If it does not fit a frame, the forwarder waits for the ordinary response.
                let body = ResponseBody::Provisional(Box::new(provisional));
                self.encoder.encode_interim(id, body, output);
            }
            Completion::Provisional(_, None) => {}
            Completion::SendEarly => self.encode_early(output),
        }
        if self.tasks.is_empty() {
            // Only a backend bug can leave a request without a task.
            while let Some((_, request)) = self.requests.pop_first() {
                tracing::error!("a deferred check was never decided; please report this bug");
                self.respond(&request, output);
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
                result: request.results[index].clone(),
            });
            let id = request.id;
            let body = ResponseBody::EarlyDecisions(early.collect());
            // If long error texts do not fit, the final response still has these results.
            if self.encoder.encode_interim(id, body, output) {
                self.in_flight -= mem::take(&mut request.unsent).len();
            }
        }
    }

    /// Fails all long polls and waiters with `Unavailable`, so that the stream can end.
    pub(super) fn cancel_long_requests(&mut self, output: &mut Vec<u8>) {
        for id in self
            .waiters
            .cancel_all()
            .chain(self.long_polls.cancel_all())
        {
            encode_error(id, WireError::Unavailable, output);
        }
    }

    fn push_tasks(&self, batch: BatchKey, tasks: Vec<ResultTask>) {
        for task in tasks {
            let completion = Contained::new(task).map(move |done| match done {
                Ok(done) => Completion::Results(batch, done),
                Err(Panicked) => Completion::BatchFailed(batch),
            });
            self.tasks.push(Box::pin(completion));
        }
    }

    /// Stores an unfinished result, and responds if it was its request's last.
    fn finish_check(&mut self, check: CheckKey, result: CheckResult, output: &mut Vec<u8>) {
        // The check belongs to the last request that starts at or before it.
        let (batch, index_in_batch) = check;
        let Some((&key, request)) = self.requests.range_mut((batch, 0)..=check).next_back() else {
            // The batch has failed, and its requests have been answered.
            return;
        };
        let (_, first) = key;
        let index = index_in_batch - first;
        request.results[index] = result;
        request.outstanding -= 1;
        request.unsent.push(index);

        if request.outstanding == 0 {
            let request = self.requests.remove(&key).expect("it was found above");
            self.respond(&request, output);
        } else if request.unsent.len() == 1 {
            self.mark_partly_ready(key);
        }
    }

    /// Fails the requests of `batch` that are still waiting for an unfinished result.
    fn fail_batch(&mut self, batch: BatchKey, output: &mut Vec<u8>) {
        let keys = (batch, 0)..(batch + 1, 0);
        let waiting: Vec<_> = self.requests.range(keys).map(|(&key, _)| key).collect();
        for key in waiting {
            let mut request = self.requests.remove(&key).expect("it was found above");
            request.results.fill(Err(WireError::Internal));
            self.respond(&request, output);
        }
    }

    fn mark_partly_ready(&mut self, key: CheckKey) {
        if self.partly_ready.is_empty() {
            self.tasks.push(Box::pin(async {
                sleep(MAX_WAIT_FOR_BATCH).await;
                Completion::SendEarly
            }));
        }
        self.partly_ready.push(key);
    }

    fn respond(&mut self, request: &PendingRequest, output: &mut Vec<u8>) {
        self.in_flight -= request.weight();
        self.dispatcher
            .recorder()
            .record([request.outcomes()], Some(request.arrived));
        self.encoder
            .encode_decisions(request.id, &request.results, output);
    }
}

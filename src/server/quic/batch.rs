//! Decodes the requests that a stream has buffered and decides their checks as one batch.

use std::ops::Range;
use std::time::Duration;
use std::{iter, mem};

use ratelimit_cluster::audit::{Actor, key_change};
use ratelimit_cluster::proxy::{CommandResponse, DeferredCheck, Hop, with_margin};
use ratelimit_core::policy::Durability;
use ratelimit_core::protocol::batch::{BatchedBody, BatchedRequest, read_request};
use ratelimit_core::protocol::client::{CheckRequest, RequestBody, ResponseBody};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame::FrameBuffer;
use ratelimit_core::runtime::simulation;
use ratelimit_core::types::MonoTime;
use ratelimit_engine::{CheckMode, CommitBarrier, PendingDecision};

use super::framing::{encode_decisions, encode_error, encode_response};
use super::pending::{DecisionIndex, MAX_COUPLING, PendingResponses};
use crate::activity::{CheckOutcome, CheckPolicies};
use crate::auth::{Caller, Permission};
use crate::dispatch::Dispatcher;

/// Capacity of each vector that an idle stream retains.
const IDLE_CAPACITY: usize = 256;

/// The input contains an oversized frame or one without a request id, so the stream cannot
/// continue.
#[derive(Debug, Clone, Copy)]
pub(super) struct BadFrame;

/// The current batch of a stream. It is reused, so that a steady stream does not allocate its
/// vectors again.
///
/// Each call of [`decide`](Self::decide) must be followed by one of [`respond`](Self::respond).
#[derive(Debug)]
pub(super) struct RequestBatch {
    dispatcher: Dispatcher,
    hop: Hop,
    /// The stream's protocol version.
    version: u16,
    actor: Actor,
    caller: Caller,
    /// The earliest time at which the batch can have arrived.
    arrived: MonoTime,
    /// How long the batch may have been queued before it was read. It is deducted from each
    /// request's timeout.
    queued_ms: u64,
    /// Empty vectors whose allocations the next batch reuses. The checks themselves borrow from the
    /// input, so they cannot be kept here.
    spare: Checks<'static>,
    decisions: BatchDecisions,
    requests: Vec<AdmittedRequest>,
    /// The barriers of `requests`, while the batch waits for them.
    barriers: Vec<CommitBarrier>,
    /// The checks, peeks and commands that have been admitted while reading the batch.
    in_flight: usize,
}

/// The checks and peeks of all requests in a batch.
#[derive(Debug, Default)]
struct Checks<'a> {
    checks: Vec<CheckRequest<'a>>,
    peeks: Vec<CheckRequest<'a>>,
}

/// The decisions for [`Checks`], at the same indices.
#[derive(Debug, Default)]
struct BatchDecisions {
    checks: Vec<PendingDecision>,
    peeks: Vec<PendingDecision>,
}

/// The ascending indices of those [`Checks`] that wait for another node or a disk read.
#[derive(Debug, Default)]
struct DeferredIndices {
    checks: Vec<usize>,
    peeks: Vec<usize>,
}

/// An admitted request.
#[derive(Debug)]
struct AdmittedRequest {
    id: u64,
    timeout: Duration,
    body: AdmittedBody,
    policies: CheckPolicies,
}

#[derive(Debug)]
enum AdmittedBody {
    /// A range of the batch's checks or peeks.
    Checks(CheckMode, Range<usize>),
    /// A command that has already been executed.
    Command(ResponseBody, Option<CommitBarrier>),
}

impl RequestBatch {
    pub(super) fn new(
        dispatcher: Dispatcher,
        hop: Hop,
        version: u16,
        actor: Actor,
        caller: Caller,
    ) -> Self {
        Self {
            arrived: dispatcher.now(),
            dispatcher,
            hop,
            version,
            actor,
            caller,
            queued_ms: 0,
            spare: Checks::default(),
            decisions: BatchDecisions::default(),
            requests: Vec::new(),
            barriers: Vec::new(),
            in_flight: 0,
        }
    }

    /// Consumes and decides all complete frames in `input`.
    ///
    /// Rejections are appended to `output`. Requests that are deferred or need an fsync move to
    /// `pending`.
    ///
    /// # Errors
    /// If a frame is unreadable. The requests before it are still decided.
    pub(super) fn decide(
        &mut self,
        input: &mut FrameBuffer,
        arrived: MonoTime,
        queued: Duration,
        pending: &mut PendingResponses,
        output: &mut Vec<u8>,
    ) -> Result<(), BadFrame> {
        self.arrived = arrived;
        self.in_flight = 0;
        self.queued_ms = u64::try_from(queued.as_millis()).unwrap_or(u64::MAX);
        let mut batch = mem::take(&mut self.spare).recycle();
        let mut frames = input.frames();
        let framing = frames.try_for_each(|frame| {
            let frame = frame.map_err(|_| BadFrame)?;
            self.read_request(frame, &mut batch, pending, output)
        });
        let bytes_read = frames.bytes_read();

        let deferred = DeferredIndices {
            checks: self.decide_local(&batch.checks, CheckMode::Consume),
            peeks: self.decide_local(&batch.peeks, CheckMode::Peek),
        };

        let needs_fsync = |barrier: CommitBarrier| barrier.durability == Durability::Fsync;
        self.hold(&batch, &deferred, needs_fsync, pending);
        self.spare = batch.recycle();
        input.consume(bytes_read);
        framing
    }

    /// Decodes one request and admits or rejects it. A command is executed immediately.
    fn read_request<'a>(
        &mut self,
        frame: &'a [u8],
        batch: &mut Checks<'a>,
        pending: &mut PendingResponses,
        output: &mut Vec<u8>,
    ) -> Result<(), BadFrame> {
        let checks_before = batch.checks.len();
        let peeks_before = batch.peeks.len();
        let request = match read_request(frame, &mut batch.checks, &mut batch.peeks) {
            Ok(request) => request,
            Err(invalid) => {
                encode_error(invalid.id.ok_or(BadFrame)?, invalid.error, output);
                return Ok(());
            }
        };

        let id = request.id;
        if let BatchedBody::Command(RequestBody::Abandon { request: waiter }) = request.body {
            // Never refused, since it only frees resources.
            pending.waiters().abandon(waiter);
            encode_response(self.version, id, ResponseBody::Done, output);
            return Ok(());
        }

        let mut policies = match &request.body {
            // The node that the client is connected to counts the request.
            _ if self.hop != Hop::Client => CheckPolicies::default(),
            BatchedBody::Command(command) => CheckPolicies::of_command(command),
            _ => CheckPolicies::of(&batch.checks[checks_before..]),
        };

        let in_flight = pending.in_flight() + self.in_flight;
        let result = self
            .authorize(
                &request,
                &batch.checks[checks_before..],
                &batch.peeks[peeks_before..],
            )
            .and_then(|()| self.admit(&request, in_flight))
            .and_then(|timeout| self.enqueue(request, timeout, &mut policies, pending));
        if let Err(error) = result {
            let outcomes = iter::repeat(CheckOutcome::of_error(&error));
            let activity = self.dispatcher.activity();
            activity.stripe().record(&policies, outcomes);
            // Decoding has already added the request's checks to the batch.
            batch.checks.truncate(checks_before);
            batch.peeks.truncate(peeks_before);
            encode_error(id, error, output);
        }
        Ok(())
    }

    fn authorize(
        &self,
        request: &BatchedRequest<'_>,
        checks: &[CheckRequest<'_>],
        peeks: &[CheckRequest<'_>],
    ) -> Result<(), WireError> {
        let protocol = self.caller.protocol();
        if let BatchedBody::Command(command) = &request.body {
            self.caller
                .authorize(Permission::for_command(command, protocol))?;
        }
        for check in checks.iter().chain(peeks) {
            self.caller
                .authorize(Permission::for_check(&check.target.policy, protocol))?;
        }
        Ok(())
    }

    /// Checks deadline and capacity, and returns the remaining timeout.
    fn admit(&self, request: &BatchedRequest<'_>, in_flight: usize) -> Result<Duration, WireError> {
        let timeout_ms = u64::from(request.deadline_ms).saturating_sub(self.queued_ms);
        if timeout_ms == 0 {
            return Err(WireError::DeadlineExceeded);
        }
        let timeout = Duration::from_millis(timeout_ms);
        if let BatchedBody::Command(RequestBody::Wait(_)) = request.body {
            // The wait queues have their own bounds.
            return Ok(timeout);
        }

        let admission = self.dispatcher.admission();
        // The higher a caller's load, the sooner a busy node refuses it. A peer's stream carries
        // the requests of many callers, so it is not treated as one large caller.
        let load = if self.hop == Hop::Client {
            in_flight
        } else {
            1
        };
        if in_flight >= admission.limits().max_in_flight || !admission.has_capacity(load) {
            return Err(self.dispatcher.reject_overloaded());
        }
        Ok(timeout)
    }

    /// Adds an admitted request to the batch, or to `pending` if it is a command that cannot
    /// complete immediately.
    fn enqueue(
        &mut self,
        request: BatchedRequest<'_>,
        timeout: Duration,
        policies: &mut CheckPolicies,
        pending: &mut PendingResponses,
    ) -> Result<(), WireError> {
        let id = request.id;
        let body = match request.body {
            BatchedBody::Check(range) => AdmittedBody::Checks(CheckMode::Consume, range),
            BatchedBody::Peek(range) => AdmittedBody::Checks(CheckMode::Peek, range),
            BatchedBody::Command(RequestBody::Wait(waiter)) => {
                if self.hop == Hop::Client {
                    simulation::observe(&"waiter received");
                }
                let task = self.dispatcher.start_waiter(waiter, timeout, self.hop);
                return pending.waiters().push(id, task);
            }
            // A change that another node passes on is in that node's audit log.
            BatchedBody::Command(command)
                if self.hop == Hop::Client && key_change::is_audited(&command) =>
            {
                let task = self.dispatcher.start_change(&self.actor, &command, timeout);
                pending.push_change(id, task, self.arrived);
                return Ok(());
            }
            BatchedBody::Command(command) => {
                let backend = self.dispatcher.backend();
                match backend.command(&command, timeout, self.hop) {
                    CommandResponse::Ready(body, barrier) => AdmittedBody::Command(body, barrier),
                    CommandResponse::Deferred(task) => {
                        return pending.push_command(id, policies.clone(), task, self.arrived);
                    }
                    CommandResponse::LongPoll(task) => {
                        return pending.push_long_poll(id, task, self.arrived);
                    }
                }
            }
        };
        self.in_flight += match &body {
            AdmittedBody::Checks(_, range) => range.len().max(1),
            AdmittedBody::Command(..) => 1,
        };
        self.requests.push(AdmittedRequest {
            id,
            timeout,
            body,
            policies: mem::take(policies),
        });
        Ok(())
    }

    /// Decides `checks` and returns the indices of those that are deferred.
    fn decide_local(&mut self, checks: &[CheckRequest<'_>], mode: CheckMode) -> Vec<usize> {
        if checks.is_empty() {
            return Vec::new();
        }
        let decisions = match mode {
            CheckMode::Consume => &mut self.decisions.checks,
            CheckMode::Peek => &mut self.decisions.peeks,
        };
        self.dispatcher.decide_local(checks, mode, decisions)
    }

    /// Moves to `pending` every request that contains a deferred check or peek, or has a barrier
    /// that `is_slow`, so that it does not delay the others.
    fn hold(
        &mut self,
        batch: &Checks<'_>,
        deferred_indices: &DeferredIndices,
        is_slow: impl Fn(CommitBarrier) -> bool,
        pending: &mut PendingResponses,
    ) {
        let read_at = self.arrived.plus(Duration::from_millis(self.queued_ms));
        let mut deferred = Vec::new();
        let mut destinations = Vec::new();
        // The closure returns `false` for a request that it has moved to `pending`.
        self.requests.retain(|request| {
            let id = request.id;
            let timeout = request.timeout;
            // A client must learn that a commit has failed before its own timeout, after which it
            // may fail open whatever the policy says. A forwarding node has left a margin already.
            let commit_timeout = match self.hop {
                Hop::Client => with_margin(timeout),
                Hop::Relayed | Hop::Forwarded => timeout,
            };
            let is_slow = self.decisions.barriers(request).any(&is_slow);
            let (mode, range) = match &request.body {
                AdmittedBody::Checks(mode, range) => (*mode, range),
                AdmittedBody::Command(body, barrier) => {
                    if is_slow {
                        let policies = request.policies.clone();
                        let body = body.clone();
                        pending.push_executed(
                            id,
                            policies,
                            body,
                            *barrier,
                            self.arrived,
                            commit_timeout,
                        );
                    }
                    return !is_slow;
                }
            };
            let (checks, indices) = match mode {
                CheckMode::Consume => (
                    &batch.checks,
                    indices_within(&deferred_indices.checks, range),
                ),
                CheckMode::Peek => (&batch.peeks, indices_within(&deferred_indices.peeks, range)),
            };
            if indices.is_empty() && !is_slow {
                return true;
            }
            let load = match self.hop {
                Hop::Client => pending.in_flight() + range.len(),
                Hop::Relayed | Hop::Forwarded => range.len(),
            };
            let key = pending.push_checks(
                id,
                request.policies.clone(),
                self.decisions.of(request).to_vec(),
                indices.iter().map(|index| index - range.start),
                self.arrived,
                read_at.plus(commit_timeout),
            );
            for &index in indices {
                destinations.push(DecisionIndex::new(key, index - range.start));
                deferred.push(DeferredCheck {
                    request: &checks[index],
                    mode,
                    timeout,
                    load,
                });
            }
            false
        });
        pending.watch_grants(MAX_COUPLING);
        if !deferred.is_empty() {
            let tasks = self.dispatcher.backend().defer(&deferred, self.hop);
            pending.push_tasks(tasks, &destinations.into());
        }
    }

    /// Waits for the commit of the requests still in the batch, appends their responses and clears
    /// the batch. Requests whose replicas are slow to acknowledge it move to `pending`.
    pub(super) async fn respond(&mut self, pending: &mut PendingResponses, output: &mut Vec<u8>) {
        // Encode first and assume success, so that the responses can be written as soon as the
        // commit is done.
        let start = output.len();
        self.encode(output);
        for request in &self.requests {
            self.barriers.extend(self.decisions.barriers(request));
        }

        let grants = self.dispatcher.backend().grants();
        let all_durable = self.barriers.is_empty()
            || grants
                .wait_durable(&self.barriers, Some(MAX_COUPLING))
                .await;
        if !all_durable {
            // Take the responses back, and find out which decisions are final.
            output.truncate(start);
            for request in &self.requests {
                if let AdmittedBody::Checks(mode, range) = &request.body {
                    let decisions = match mode {
                        CheckMode::Consume => &mut self.decisions.checks,
                        CheckMode::Peek => &mut self.decisions.peeks,
                    };
                    for decision in &mut decisions[range.clone()] {
                        decision.try_release(grants, false);
                    }
                }
            }
            // Every request that still has a barrier continues to wait in `pending`.
            self.hold(
                &Checks::default(),
                &DeferredIndices::default(),
                |_| true,
                pending,
            );
            self.encode(output);
            pending.encode_early(output);
        }
        if !self.requests.is_empty() {
            self.record_responses();
        }
        self.clear();
    }

    /// Records the latency and the results of the requests still in the batch.
    fn record_responses(&self) {
        let dispatcher = &self.dispatcher;
        let latency = dispatcher.record_latency(self.requests.len(), self.arrived);
        let mut stripe = dispatcher.activity().stripe();
        let mut counted = 0;
        for request in &self.requests {
            if request.policies.is_empty() {
                continue;
            }
            counted += 1;
            if let AdmittedBody::Command(body, _) = &request.body {
                stripe.record(&request.policies, [CheckOutcome::of_reservation(body)]);
            } else {
                let outcomes = self
                    .decisions
                    .of(request)
                    .iter()
                    .map(|pending| CheckOutcome::of(&pending.decision));
                stripe.record(&request.policies, outcomes);
            }
        }
        stripe.record_latency(counted, latency);
    }

    fn encode(&self, output: &mut Vec<u8>) {
        for request in &self.requests {
            match &request.body {
                AdmittedBody::Checks(..) => {
                    encode_decisions(self.version, request.id, self.decisions.of(request), output);
                }
                AdmittedBody::Command(body, _) => {
                    encode_response(self.version, request.id, body.clone(), output);
                }
            }
        }
    }

    fn clear(&mut self) {
        fn clear_and_shrink<T>(items: &mut Vec<T>) {
            items.clear();
            items.shrink_to(IDLE_CAPACITY);
        }
        clear_and_shrink(&mut self.spare.checks);
        clear_and_shrink(&mut self.spare.peeks);
        clear_and_shrink(&mut self.decisions.checks);
        clear_and_shrink(&mut self.decisions.peeks);
        clear_and_shrink(&mut self.requests);
        clear_and_shrink(&mut self.barriers);
    }
}

impl Checks<'_> {
    /// Empties both vectors and changes their lifetime. `collect` reuses the allocations.
    fn recycle<'b>(self) -> Checks<'b> {
        let recycle =
            |checks: Vec<CheckRequest<'_>>| checks.into_iter().map_while(|_| None).collect();
        Checks {
            checks: recycle(self.checks),
            peeks: recycle(self.peeks),
        }
    }
}

impl BatchDecisions {
    /// Returns the decisions of `request`. A command has none.
    fn of(&self, request: &AdmittedRequest) -> &[PendingDecision] {
        match &request.body {
            AdmittedBody::Checks(CheckMode::Consume, range) => &self.checks[range.clone()],
            AdmittedBody::Checks(CheckMode::Peek, range) => &self.peeks[range.clone()],
            AdmittedBody::Command(..) => &[],
        }
    }

    /// Returns the barriers that the response to `request` must wait for.
    fn barriers(&self, request: &AdmittedRequest) -> impl Iterator<Item = CommitBarrier> {
        let command = match request.body {
            AdmittedBody::Checks(..) => None,
            AdmittedBody::Command(_, barrier) => barrier,
        };
        self.of(request)
            .iter()
            .filter_map(|decision| decision.barrier)
            .chain(command)
    }
}

/// Returns those of the ascending `indices` that lie in `range`.
fn indices_within<'a>(indices: &'a [usize], range: &Range<usize>) -> &'a [usize] {
    let start = indices.partition_point(|&index| index < range.start);
    let end = indices.partition_point(|&index| index < range.end);
    &indices[start..end]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recycling_keeps_the_allocation() {
        let mut batch = Checks::default();
        batch.checks.reserve_exact(50);
        batch.checks.push(CheckRequest::named("policy", "key", 1));
        let address = batch.checks.as_ptr().addr();
        let recycled: Checks<'static> = batch.recycle();
        assert!(recycled.checks.is_empty());
        assert_eq!(recycled.checks.capacity(), 50);
        assert_eq!(recycled.checks.as_ptr().addr(), address);
    }
}

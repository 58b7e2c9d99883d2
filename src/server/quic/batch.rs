//! Decodes the requests that a stream has buffered, and starts all their checks as one batch.

use std::mem;
use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use ratelimit_cluster::proxy::{Hop, with_margin};
use ratelimit_core::protocol::batch::{BatchedBody, read_request, read_request_id};
use ratelimit_core::protocol::client::{CheckRequest, RequestBody, ResponseBody};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame::FrameBuffer;
use ratelimit_core::runtime::containment::{Contained, contain};
use ratelimit_core::runtime::{FailPoint, fail_point, simulation};
use ratelimit_core::types::{MonoTime, NodeId};
use ratelimit_engine::{CheckMode, PendingDecision};

use super::framing::{ResponseEncoder, encode_error};
use super::pending::{PendingRequest, PendingResponses};
use crate::auth::{Caller, Permission};
use crate::dispatch::activity::{CallerOutcome, CheckPolicies};
use crate::dispatch::{
    CheckBatch, CheckTerms, Dispatcher, MAX_WAIT_FOR_BATCH, PartialResults, start_command,
    start_provisional,
};

/// The input contains an oversized frame or one without a request id, so the stream cannot
/// continue.
#[derive(Debug, Clone, Copy)]
pub(super) struct BadFrame;

/// The requests of one read from a stream.
pub(super) struct RequestBatch<'s> {
    pub(super) dispatcher: &'s Dispatcher,
    pub(super) caller: &'s Caller,
    /// The node that has forwarded the requests, if any.
    pub(super) forwarded_by: Option<NodeId>,
    pub(super) encoder: ResponseEncoder,
    /// The earliest time at which the requests can have arrived.
    pub(super) arrived: MonoTime,
    /// How long they may have been queued before they were read. It is deducted from their timeouts.
    pub(super) queued_ms: u64,
    pub(super) pending: &'s mut PendingResponses,
    pub(super) output: &'s mut Vec<u8>,
}

/// All checks, or all peeks, of a batch.
#[derive(Debug, Default)]
struct Group<'a> {
    checks: Vec<CheckRequest<'a>>,
    requests: Vec<AdmittedRequest>,
}

#[derive(Debug)]
struct AdmittedRequest {
    id: u64,
    /// Its part of the group's checks.
    range: Range<usize>,
    terms: CheckTerms,
    policies: CheckPolicies,
    /// A copy of its decisions, if it may get a provisional response.
    provisional: Option<Vec<PendingDecision>>,
}

impl RequestBatch<'_> {
    /// Consumes all complete frames in `input`. Responses that are ready after one commit are
    /// appended to `output`, and the others move to `pending`.
    ///
    /// # Errors
    /// If a frame is unreadable. The requests before it are still served.
    pub(super) async fn serve(mut self, input: &mut FrameBuffer) -> Result<(), BadFrame> {
        let mut checks = Group::default();
        let mut peeks = Group::default();
        let mut frames = input.frames();
        let framing = frames.try_for_each(|frame| {
            let frame = frame.map_err(|_| BadFrame)?;
            self.read_contained(frame, &mut checks, &mut peeks)
        });
        let bytes_read = frames.bytes_read();

        let started_checks = checks.start(self.dispatcher, CheckMode::Consume);
        let started_peeks = peeks.start(self.dispatcher, CheckMode::Peek);
        if self.forwarded_by.is_some() {
            checks.keep_provisional_decisions(started_checks.as_ref());
            peeks.keep_provisional_decisions(started_peeks.as_ref());
        }
        // Start forwarding commands before waiting for the commit, so that the two overlap.
        self.pending.encode_ready(self.output).await;

        let read_at = self.read_at();
        let (check_results, peek_results) = tokio::join!(
            checks.finish(started_checks, self.dispatcher, read_at),
            peeks.finish(started_peeks, self.dispatcher, read_at),
        );
        if let Some(results) = check_results {
            self.respond(checks, results);
        }
        if let Some(results) = peek_results {
            self.respond(peeks, results);
        }
        self.pending.encode_ready(self.output).await;
        input.consume(bytes_read);
        framing
    }

    /// Reads one request. If that panics, the request fails, and the others of the batch go on.
    fn read_contained<'a>(
        &mut self,
        frame: &'a [u8],
        checks: &mut Group<'a>,
        peeks: &mut Group<'a>,
    ) -> Result<(), BadFrame> {
        let written = self.output.len();
        contain(|| self.read_request(frame, checks, peeks)).unwrap_or_else(|panicked| {
            checks.discard_unadmitted();
            peeks.discard_unadmitted();
            self.output.truncate(written);
            let id = read_request_id(frame).ok_or(BadFrame)?;
            encode_error(id, panicked.into(), self.output);
            Ok(())
        })
    }

    /// Decodes one request, and admits or rejects it. A command is started at once.
    fn read_request<'a>(
        &mut self,
        frame: &'a [u8],
        checks: &mut Group<'a>,
        peeks: &mut Group<'a>,
    ) -> Result<(), BadFrame> {
        let in_flight = self.pending.in_flight() + checks.weight() + peeks.weight();
        let request = match read_request(frame, &mut checks.checks, &mut peeks.checks) {
            Ok(request) => request,
            Err(invalid) => {
                encode_error(invalid.id.ok_or(BadFrame)?, invalid.error, self.output);
                return Ok(());
            }
        };
        fail_point(FailPoint::Parse);
        let id = request.id;
        let timeout_ms = u64::from(request.deadline_ms).saturating_sub(self.queued_ms);
        let timeout = Duration::from_millis(timeout_ms);

        let (group, range, policies) = match request.body {
            BatchedBody::Check(range) => {
                let policies = self
                    .dispatcher
                    .recorder()
                    .policies_to_count(&checks.checks[range.clone()]);
                (checks, range, policies)
            }
            BatchedBody::Peek(range) => (peeks, range, CheckPolicies::default()),
            BatchedBody::Command(command) => {
                if let Err(error) = self.start_command(id, &command, timeout, in_flight) {
                    let policies = self
                        .dispatcher
                        .recorder()
                        .policies_to_count(command.claimed_check());
                    let error = self.dispatcher.gate().refusal_of_command(&command, error);
                    self.reject(id, &policies, error);
                }
                return Ok(());
            }
        };

        match self.admit_checks(&group.checks[range.clone()], timeout, in_flight) {
            Ok(terms) => group.requests.push(AdmittedRequest {
                id,
                range,
                terms,
                policies,
                provisional: None,
            }),
            Err(error) => {
                self.reject_checks(id, &group.checks[range], &policies, error);
                group.discard_unadmitted();
            }
        }
        Ok(())
    }

    fn admit_checks(
        &self,
        checks: &[CheckRequest<'_>],
        timeout: Duration,
        in_flight: usize,
    ) -> Result<CheckTerms, WireError> {
        for check in checks {
            let permission = Permission::for_check(&check.target.policy, self.caller.protocol());
            self.caller.authorize(permission)?;
        }
        if timeout.is_zero() {
            return Err(self.too_late());
        }
        self.require_capacity(in_flight)?;
        let load = self.caller_load(in_flight) + checks.len();
        Ok(CheckTerms { timeout, load })
    }

    fn start_command(
        &mut self,
        id: u64,
        command: &RequestBody<'_>,
        timeout: Duration,
        in_flight: usize,
    ) -> Result<(), WireError> {
        let permission = Permission::for_command(command, self.caller.protocol());
        self.caller.authorize(permission)?;

        let start = || start_command(self.dispatcher, command, self.arrived, timeout);
        match command {
            // Never refused, since it only frees resources.
            RequestBody::Abandon { request } => {
                self.pending.waiters().abandon(*request);
                self.encoder.encode(id, ResponseBody::Done, self.output);
                Ok(())
            }
            _ if timeout.is_zero() => Err(self.too_late()),
            // The wait queues have their own bounds.
            RequestBody::Wait { .. } => {
                if self.dispatcher.hop() == Hop::Client {
                    simulation::observe(&"waiter received");
                }
                self.pending.waiters().push(id, start())
            }
            RequestBody::ReplicaRoutes { .. } => {
                self.require_capacity(in_flight)?;
                self.pending.push_long_poll(id, start())
            }
            _ => {
                self.require_capacity(in_flight)?;
                self.pending.push_command(id, start());
                Ok(())
            }
        }
    }

    /// The error for a request whose deadline has passed before it was read.
    fn too_late(&self) -> WireError {
        if self.dispatcher.gate().is_overloaded() {
            self.dispatcher.gate().reject_overloaded()
        } else {
            WireError::DeadlineExceeded
        }
    }

    /// Fails unless both the node and the stream, which has `in_flight` checks, have room for more.
    fn require_capacity(&self, in_flight: usize) -> Result<(), WireError> {
        let admission = self.dispatcher.admission();
        let is_stream_full = in_flight >= admission.limits().max_in_flight;
        if is_stream_full || !admission.has_capacity(self.caller_load(in_flight)) {
            return Err(self.dispatcher.gate().reject_overloaded());
        }
        Ok(())
    }

    /// How many of the stream's `in_flight` checks belong to the caller of its next request. A
    /// peer's stream carries the requests of many callers, so it is not treated as one large caller.
    fn caller_load(&self, in_flight: usize) -> usize {
        match self.dispatcher.hop() {
            Hop::Client => in_flight,
            Hop::Relayed | Hop::Forwarded => 0,
        }
    }

    fn reject(&mut self, id: u64, policies: &CheckPolicies, error: WireError) {
        self.dispatcher
            .recorder()
            .record_rejection(policies, &error);
        encode_error(id, error, self.output);
    }

    /// The `checks` may come from different callers, so a hot key gets an error of its own.
    fn reject_checks(
        &mut self,
        id: u64,
        checks: &[CheckRequest<'_>],
        policies: &CheckPolicies,
        error: WireError,
    ) {
        let results = self.dispatcher.gate().refusals_of(checks, &error);
        if results.iter().all(|it| it.as_ref().err() == Some(&error)) {
            return self.reject(id, policies, error);
        }
        self.dispatcher
            .recorder()
            .record_rejection(policies, &error);
        self.encoder.encode_decisions(id, &results, self.output);
    }

    fn read_at(&self) -> MonoTime {
        self.arrived.plus(Duration::from_millis(self.queued_ms))
    }

    /// Answers the requests that have no unfinished result, and moves the others to `pending`.
    fn respond(&mut self, mut group: Group<'_>, partial: PartialResults) {
        let dispatcher = self.dispatcher;
        let results_of = |request: &AdmittedRequest| &partial.results[request.range.clone()];

        if !partial.unfinished.is_empty() {
            let batch_key = self.pending.push_batch(partial.tasks);
            let unfinished_in =
                |request: &AdmittedRequest| indices_within(&partial.unfinished, &request.range);
            let is_unfinished = |request: &mut AdmittedRequest| !unfinished_in(request).is_empty();
            for mut request in group.requests.extract_if(.., is_unfinished) {
                let first = request.range.start;
                let pending = PendingRequest::new(
                    request.id,
                    self.arrived,
                    mem::take(&mut request.policies),
                    results_of(&request).to_vec(),
                    unfinished_in(&request).iter().map(|index| index - first),
                );
                self.pending.push_checks(batch_key, first, pending);

                if let Some((forwarder, decisions)) = self.forwarded_by.zip(request.provisional) {
                    let timeout = request.terms.timeout;
                    let task = start_provisional(dispatcher.clone(), forwarder, decisions, timeout);
                    self.pending.push_provisional(request.id, task);
                }
            }
            if dispatcher.now().since(self.read_at()) >= MAX_WAIT_FOR_BATCH {
                self.pending.encode_early(self.output);
            }
        }

        for request in &group.requests {
            self.encoder
                .encode_decisions(request.id, results_of(request), self.output);
        }
        let answered = group.requests.iter().map(|request| {
            let outcomes = results_of(request).iter().map(CallerOutcome::of);
            (&request.policies, outcomes)
        });
        dispatcher.recorder().record(answered, Some(self.arrived));
    }
}

impl Group<'_> {
    /// How much the group counts towards the stream's limit. Requests without checks count too.
    fn weight(&self) -> usize {
        self.checks.len().max(self.requests.len())
    }

    /// Removes the checks that decoding has added for a request that was then not admitted.
    fn discard_unadmitted(&mut self) {
        let admitted = self.requests.last().map_or(0, |last| last.range.end);
        self.checks.truncate(admitted);
    }

    /// Returns `None` if the group has no requests.
    fn start(&self, dispatcher: &Dispatcher, mode: CheckMode) -> Option<CheckBatch> {
        if self.requests.is_empty() {
            return None;
        }
        let start = || CheckBatch::start(dispatcher, &self.checks, mode, |index| self.terms(index));
        let failed = |_| CheckBatch::failed(self.checks.len(), WireError::Internal);
        Some(contain(start).unwrap_or_else(failed))
    }

    /// Keeps what the requests need for provisional responses.
    fn keep_provisional_decisions(&mut self, batch: Option<&CheckBatch>) {
        for request in &mut self.requests {
            let range = request.range.clone();
            request.provisional = batch.and_then(|batch| batch.pending_decisions(range));
        }
    }

    /// Waits for the commit of what [`start`](Self::start) has returned.
    async fn finish(
        &self,
        batch: Option<CheckBatch>,
        dispatcher: &Dispatcher,
        read_at: MonoTime,
    ) -> Option<PartialResults> {
        // The caller must get the verdict on a late commit before its own timeout. Otherwise a client
        // may fail open whatever the policy says, and a forwarding node never learns of a stalled disk.
        let deadline = |index| read_at.plus(with_margin(self.terms(index).timeout));
        let finish = pin!(batch?.finish_early(dispatcher, deadline));
        let failed = |_| PartialResults {
            results: vec![Err(WireError::Internal); self.checks.len()],
            unfinished: Vec::new(),
            tasks: Vec::new(),
        };
        Some(Contained::new(finish).await.unwrap_or_else(failed))
    }

    /// The terms of the request that has the check at `index`.
    fn terms(&self, index: usize) -> CheckTerms {
        let position = self
            .requests
            .partition_point(|request| request.range.end <= index);
        self.requests[position].terms
    }
}

/// Returns those of the ascending `indices` that lie in `range`.
fn indices_within<'a>(indices: &'a [usize], range: &Range<usize>) -> &'a [usize] {
    let start = indices.partition_point(|&index| index < range.start);
    let end = indices.partition_point(|&index| index < range.end);
    &indices[start..end]
}

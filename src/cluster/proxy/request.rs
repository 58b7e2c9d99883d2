//! The two kinds of request that the retry loop handles: batches of checks, and single commands.

use std::slice;

use ratelimit_client::internal::{EncodedChecks, EncodedRequest};
use ratelimit_core::protocol::client::{
    CheckRequest, RequestBody, ResponseBody, WaiterKind, WireDecision, WireSource,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame;
use ratelimit_engine::{
    CheckMode, CheckResult, CommitBarrier, GrantTracker, OWNER_SILENT, OWNER_UNREACHABLE,
    OnEvicted, PendingDecision, PendingResponse, TIMED_OUT,
};

use super::local::LocalLimiter;

/// What executing a request does, which determines what may follow an attempt without a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SideEffect {
    None,
    /// Executing it again has no further effect, or only over-counts.
    Repeatable,
    /// Executing it again could let the key exceed its limit, or count far beyond it.
    AtMostOnce,
}

/// Why a request has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    /// There is evidence that its owner is out of service.
    Outage,
    /// The same, and no failover is expected any more.
    LastingOutage,
    /// Its time is up, and nothing else is known to be wrong.
    Timeout,
}

impl Failure {
    /// Applies the policy's `on_failure` to an outage. A policy in shadow mode has no limit that a
    /// flood could lift, so it takes a timeout for one.
    fn answer(self, check: &CheckRequest<'_>, limiter: &dyn LocalLimiter) -> CheckResult {
        if self == Self::Timeout && limiter.is_enforced(check)? {
            limiter.record_replaced_grant(false);
            return Err(TIMED_OUT);
        }
        match limiter.owner_unreachable(check) {
            Err(OWNER_UNREACHABLE) if self == Self::Outage => Err(OWNER_SILENT),
            result => result,
        }
    }
}

/// A request that has one or more parts, each for one key. Lists have one entry per part.
pub(super) trait Request: Clone + Send + Sync + 'static {
    /// The response to one part.
    type Response: Send + 'static;
    /// A local result that may have to wait for its commit.
    type Pending: Send + 'static;

    fn side_effect(&self) -> SideEffect;

    /// Returns the request that consists of the parts at `positions`, which is not empty.
    fn select(&self, positions: &[usize]) -> Self;

    fn encode(&self) -> EncodedRequest;

    /// Splits another node's response. The list is empty if it answers another kind of request.
    fn decode_response(body: ResponseBody) -> Vec<Result<Self::Response, WireError>>;

    /// Executes the request on the local limiter. An entry is `None` if its part was deferred.
    fn execute(
        &self,
        limiter: &dyn LocalLimiter,
        on_evicted: OnEvicted,
    ) -> Vec<Option<Self::Pending>>;

    fn barriers(pending: &Self::Pending) -> &[CommitBarrier];

    /// The result to send after the barrier was waited for.
    fn release(
        pending: Self::Pending,
        tracker: &dyn GrantTracker,
    ) -> Result<Self::Response, WireError>;

    /// The results when no owner has answered.
    fn on_failure(
        &self,
        limiter: &dyn LocalLimiter,
        failure: Failure,
    ) -> Vec<Result<Self::Response, WireError>>;
}

/// Checks or peeks that fit into one frame.
#[derive(Debug, Clone)]
pub(super) struct Checks {
    mode: CheckMode,
    encoded: EncodedChecks,
}

impl Checks {
    pub(super) fn new(mode: CheckMode) -> Self {
        let encoded = EncodedChecks::default();
        Self { mode, encoded }
    }

    pub(super) const fn mode(&self) -> CheckMode {
        self.mode
    }

    /// Appends a check, or returns `false` if it does not fit.
    pub(super) fn push(&mut self, check: &CheckRequest<'_>) -> bool {
        self.encoded.push(check)
    }
}

impl Request for Checks {
    type Response = WireDecision;
    type Pending = PendingDecision;

    fn side_effect(&self) -> SideEffect {
        match self.mode {
            CheckMode::Consume => SideEffect::Repeatable,
            CheckMode::Peek => SideEffect::None,
        }
    }

    fn select(&self, positions: &[usize]) -> Self {
        let checks = self.encoded.decode();
        let mut selected = Self::new(self.mode);
        for &position in positions {
            assert!(selected.push(&checks[position]), "a subset fits as well");
        }
        selected
    }

    fn encode(&self) -> EncodedRequest {
        self.encoded.to_request(self.mode == CheckMode::Peek)
    }

    fn decode_response(body: ResponseBody) -> Vec<Result<WireDecision, WireError>> {
        let ResponseBody::Decisions(mut results) = body else {
            return Vec::new();
        };
        results.iter_mut().flatten().for_each(mark_forwarded);
        results
    }

    fn execute(
        &self,
        limiter: &dyn LocalLimiter,
        on_evicted: OnEvicted,
    ) -> Vec<Option<PendingDecision>> {
        let checks = self.encoded.decode();
        let mut decisions = Vec::new();
        let deferred = limiter.check_batch(&checks, self.mode, on_evicted, &mut decisions);
        let mut decisions: Vec<_> = decisions.into_iter().map(Some).collect();
        for position in deferred {
            decisions[position] = None;
        }
        decisions
    }

    fn barriers(pending: &PendingDecision) -> &[CommitBarrier] {
        pending.barrier().map_or(&[], slice::from_ref)
    }

    fn release(
        pending: PendingDecision,
        tracker: &dyn GrantTracker,
    ) -> Result<WireDecision, WireError> {
        pending.release(tracker)
    }

    fn on_failure(
        &self,
        limiter: &dyn LocalLimiter,
        failure: Failure,
    ) -> Vec<Result<WireDecision, WireError>> {
        self.encoded
            .decode()
            .into_iter()
            .map(|check| failure.answer(&check, limiter))
            .collect()
    }
}

/// Any other request for a key. It has one part.
#[derive(Debug, Clone)]
pub(super) struct Command(EncodedRequest);

impl Command {
    /// Fails if `body` does not fit in a request to the owner. It may not have been validated yet,
    /// because that is the owner's task.
    pub(super) fn new(body: &RequestBody<'_>) -> Result<Self, WireError> {
        let too_large = |_| WireError::Malformed {
            reason: "the request is too large to forward; check its key and its policy".to_owned(),
        };
        EncodedRequest::command(body).map(Self).map_err(too_large)
    }

    pub(super) fn body(&self) -> RequestBody<'_> {
        frame::decode(self.0.body()).expect("this node has encoded the command")
    }
}

impl Request for Command {
    type Response = ResponseBody;
    type Pending = PendingResponse;

    fn side_effect(&self) -> SideEffect {
        match self.body() {
            RequestBody::Usage { .. }
            | RequestBody::GetOverride { .. }
            | RequestBody::Explain { .. }
            | RequestBody::List(_)
            | RequestBody::Peek(_)
            | RequestBody::Abandon { .. }
            | RequestBody::ReplicaRoutes { .. } => SideEffect::None,
            RequestBody::Check(_)
            | RequestBody::Reserve { .. }
            | RequestBody::Lease { .. }
            | RequestBody::Wait { .. }
            | RequestBody::Pause { .. }
            | RequestBody::Renew { .. }
            | RequestBody::Settle { .. }
            | RequestBody::Cancel { .. }
            | RequestBody::Rollback { .. } => SideEffect::Repeatable,
            RequestBody::Refund { .. }
            | RequestBody::RefundOldest { .. }
            | RequestBody::Charge(_)
            | RequestBody::Report(_)
            | RequestBody::Reset { .. }
            | RequestBody::SetOverride { .. }
            | RequestBody::PatchOverride { .. }
            | RequestBody::PatchOverrideIf { .. }
            | RequestBody::DeleteOverride { .. }
            | RequestBody::DeleteOverrideIf { .. }
            | RequestBody::LiftDenialBlock { .. }
            | RequestBody::SetUsage { .. } => SideEffect::AtMostOnce,
        }
    }

    fn select(&self, _positions: &[usize]) -> Self {
        self.clone()
    }

    fn encode(&self) -> EncodedRequest {
        self.0.clone()
    }

    fn decode_response(mut body: ResponseBody) -> Vec<Result<ResponseBody, WireError>> {
        match &mut body {
            ResponseBody::Reserved { decision, .. }
            | ResponseBody::Leased { decision, .. }
            | ResponseBody::Charged { decision } => {
                mark_forwarded(decision);
            }
            ResponseBody::Decisions(results) => {
                results.iter_mut().flatten().for_each(mark_forwarded);
            }
            _ => {}
        }
        vec![command_result(body)]
    }

    fn execute(
        &self,
        limiter: &dyn LocalLimiter,
        on_evicted: OnEvicted,
    ) -> Vec<Option<Self::Pending>> {
        vec![match self.body() {
            RequestBody::List(request) if on_evicted == OnEvicted::Load => limiter.list(&request),
            command => limiter.execute(&command, on_evicted),
        }]
    }

    fn barriers(pending: &PendingResponse) -> &[CommitBarrier] {
        pending.barriers()
    }

    fn release(
        pending: PendingResponse,
        tracker: &dyn GrantTracker,
    ) -> Result<ResponseBody, WireError> {
        pending.release(tracker).into_result()
    }

    fn on_failure(
        &self,
        limiter: &dyn LocalLimiter,
        failure: Failure,
    ) -> Vec<Result<ResponseBody, WireError>> {
        vec![match self.body() {
            RequestBody::Reserve { check, .. } => failure
                .answer(&check, limiter)
                .map(ResponseBody::unreserved),
            RequestBody::Lease { check, .. } => {
                failure.answer(&check, limiter).map(ResponseBody::unleased)
            }
            RequestBody::Wait { context, .. } if context.kind == WaiterKind::Placeholder => {
                Ok(ResponseBody::Done)
            }
            RequestBody::Wait {
                request: waiter, ..
            } => failure
                .answer(&waiter.check, limiter)
                .map(|decision| match waiter.reservation {
                    Some(_) => ResponseBody::unreserved(decision),
                    None => ResponseBody::Decisions(vec![Ok(decision)]),
                }),
            _ if failure == Failure::Outage => Err(OWNER_SILENT),
            _ if failure == Failure::LastingOutage => Err(OWNER_UNREACHABLE),
            // A caller may fail open on `DeadlineExceeded`, whatever the policy says.
            command if command.claimed_check().is_some() => Err(TIMED_OUT),
            _ => Err(WireError::DeadlineExceeded),
        }]
    }
}

/// Separates out a command's error, including one in place of a waiter's decision.
pub(super) fn command_result(body: ResponseBody) -> Result<ResponseBody, WireError> {
    if let ResponseBody::Decisions(results) = &body
        && let [Err(error)] = results.as_slice()
    {
        return Err(error.clone());
    }
    body.into_result()
}

/// Marks an owner's decision as having passed through this node.
fn mark_forwarded(decision: &mut WireDecision) {
    if decision.source == WireSource::Owner {
        decision.source = WireSource::Forwarded;
    }
}

//! Executes calls: consults the leases and the denial cache, sends the request, and retries as its
//! [`RetryState`] directs.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use ratelimit_core::api::{Check, DenialHints, Error, coop_yield, to_request};
use ratelimit_core::decision::Decision;
use ratelimit_core::protocol::batch::CheckKind;
use ratelimit_core::protocol::call;
use ratelimit_core::protocol::client::{
    CheckRequest, PolicyKey, PolicyRef, RequestBody, ResponseBody, WaitContext, WaitRequest,
    WireDecision,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::Slot;
use tokio::sync::oneshot;

use super::conn::{
    AttemptResult, CallFailure, EncodedChecks, EncodedRequest, MAX_CHECK_BYTES, Payload,
    PendingResponse, Reply, check_results, encode_check,
};
use super::denial_cache::{DenialCache, DenialId};
use super::held_waiters::{HeldWaiters, Position};
use super::lease::{LeaseHolder, LeaseStep, LeaseTable, Revocation};
use super::options::{CallOptions, RetryPolicy};
use super::permit_hints::PermitHints;
use super::reporter::Reporter;
use super::retry::{INITIAL_BACKOFF, RequestClass, RetryState};
use super::router::ClientRouter;
use super::topology::{KeyRoute, SendParams};

/// The number of frames of one batch that may be outstanding at one node. It keeps the node busy
/// while bounding the memory of a very long batch.
const MAX_BATCH_FRAMES_IN_FLIGHT: usize = 8;

/// How many lease requests of other callers a check waits for before it is sent on its own.
const MAX_LEASE_WAITS: usize = 3;

/// How long closing waits for the refunds of leases.
const LEASE_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The least timeout of a request that no caller waits for, and how long closing waits for those.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The state that all clones of a client share. Dropping it stops the background tasks.
#[derive(Debug)]
pub(crate) struct CallDriver {
    router: Arc<ClientRouter>,
    denials: Arc<DenialCache>,
    denial_hints: DenialHints,
    permit_hints: PermitHints,
    held_waiters: HeldWaiters,
    leases: Option<LeaseTable>,
    reporter: Reporter,
}

/// A check of a batch that has no result yet.
struct BatchEntry<'a> {
    /// The position in the caller's list.
    index: usize,
    request: CheckRequest<'a>,
    retry: RetryState,
}

impl CallDriver {
    pub(crate) fn new(
        router: Arc<ClientRouter>,
        denials: Arc<DenialCache>,
        reporter: Reporter,
        leases: bool,
    ) -> Self {
        Self {
            router,
            denials,
            denial_hints: DenialHints::default(),
            permit_hints: PermitHints::default(),
            held_waiters: HeldWaiters::default(),
            leases: leases.then(LeaseTable::new).flatten(),
            reporter,
        }
    }

    pub(crate) fn router(&self) -> &ClientRouter {
        &self.router
    }

    pub(crate) const fn reporter(&self) -> &Reporter {
        &self.reporter
    }

    fn now(&self) -> Duration {
        self.router.context().clock.now()
    }

    pub(crate) const fn denial_hints(&self) -> &DenialHints {
        &self.denial_hints
    }

    /// Returns whether middleware should send `check` as a [reserving check](PermitHints).
    pub(crate) fn expects_permit(&self, check: &Check<'_>) -> bool {
        self.permit_hints.expects(check)
    }

    /// Learns from the result of a plain check.
    pub(crate) fn hint_at_permit(&self, policy: &str, result: &Result<Decision, Error>) {
        if PermitHints::is_needed_by(result) {
            self.permit_hints.record_needed(policy, self.now());
        }
    }

    fn route(&self, target: &PolicyKey<'_>) -> Option<KeyRoute> {
        self.router
            .topology()
            .route(target.policy.name(), target.key)
    }

    /// Grants a check from its key's lease, if possible. Returns `None` as well if the task is due
    /// to yield, which [`Self::check`] then does.
    #[inline]
    pub(crate) fn try_spend_lease(&self, check: &Check<'_>) -> Option<Decision> {
        let leases = self.leases.as_ref().filter(|_| is_leasable(check))?;
        tokio::task::coop::consume_budget().now_or_never()?;
        leases.spend(check)
    }

    /// Decides a single check, which may share its frame with those of other callers.
    pub(crate) async fn check(
        self: &Arc<Self>,
        check: &Check<'_>,
        options: CallOptions,
    ) -> Result<Decision, Error> {
        let leases = self.leases.as_ref().filter(|_| is_leasable(check));
        if let Some(leases) = leases {
            // Yield first: the lease could expire during a yield between spending a permit and
            // returning it.
            coop_yield().await;
            if let Some(decision) = leases.spend(check) {
                return Ok(decision);
            }
        }

        let route = self.router.topology().route(check.policy(), check.key());
        let id = cacheable_id(route, check.inline_limits().is_some());
        let cost = check.permits();
        let now = self.now();
        if let Some(denial) = self.lookup_denial(id, cost, now) {
            coop_yield().await;
            return Ok(denial);
        }

        if let (Some(leases), Some(id)) = (leases, id)
            && let Some(result) = self.check_by_lease(leases, check, id, now, options).await
        {
            return result;
        }

        let slot = route.map(|route| route.slot);
        let retry = RetryState::new(check_class(options), slot, now, options.timeout);
        let reply = self.send(retry.prefer_nearest(), |params| {
            let mut buffer = [0; MAX_CHECK_BYTES];
            let encoded = encode_check(&to_request(check)?, &mut buffer)?;
            self.router.enqueue(Payload::Check(encoded), params)
        });
        match reply.await? {
            Reply::Decision(decision) => Ok(self.record_decision(id, cost, now, &decision)),
            Reply::Body(_) => Err(Error::UnexpectedResponse),
        }
    }

    /// Decides a check by requesting a lease or waiting for one. Returns `None` if it should be
    /// sent as an ordinary check.
    async fn check_by_lease(
        self: &Arc<Self>,
        leases: &LeaseTable,
        check: &Check<'_>,
        id: DenialId,
        mut now: Duration,
        options: CallOptions,
    ) -> Option<Result<Decision, Error>> {
        let deadline = now.saturating_add(options.timeout);
        for _ in 0..MAX_LEASE_WAITS {
            match leases.next_step(check, id, now, deadline) {
                LeaseStep::Spent(decision) => return Some(Ok(decision)),
                LeaseStep::Bypass => return None,
                LeaseStep::Wait(lease) => lease.answered().await,
                LeaseStep::Request(holder) => {
                    let timeout = deadline.saturating_sub(now);
                    let options = CallOptions { timeout, ..options };
                    let result = self.spawn_lease(holder, check, options);
                    return Some(result.await.unwrap_or(Err(Error::Closed)));
                }
            }

            // The other caller's request has ended. It may have brought a lease or a denial.
            now = self.now();
            let denial = || self.lookup_denial(Some(id), check.permits(), now);
            if let Some(decision) = leases.spend(check).or_else(denial) {
                return Some(Ok(decision));
            }
        }
        None
    }

    /// Requests a lease and refunds its rest, in a task that outlives a cancelled caller. Returns
    /// the result of the check that is part of the request.
    fn spawn_lease(
        self: &Arc<Self>,
        holder: LeaseHolder,
        check: &Check<'_>,
        options: CallOptions,
    ) -> oneshot::Receiver<Result<Decision, Error>> {
        let (sender, receiver) = oneshot::channel();
        let policy = check.policy().to_owned();
        let key = check.key().to_owned();
        let driver = Arc::clone(self);
        let cost = check.permits();
        let started_at = self.now();
        self.router.context().tasks.spawn(async move {
            let target = || PolicyKey {
                policy: PolicyRef::Named(&policy),
                key: &key,
            };
            let route = driver.route(&target());
            let check = CheckRequest::named(&policy, &key, cost);
            let call = call::key::lease(check, holder.want());
            let class = check_class(options);
            let slot = route.map(|route| route.slot);
            let elapsed = driver.now().saturating_sub(started_at);
            let timeout = options.timeout.saturating_sub(elapsed);
            let remaining = CallOptions { timeout, ..options };
            let response = driver.command(class, slot, call.request(), remaining).await;
            let leased = match response.and_then(|response| Ok(call.result(response)?)) {
                Ok(leased) => leased,
                Err(error) => {
                    _ = sender.send(Err(error));
                    return;
                }
            };

            let id = cacheable_id(route, false);
            let decision = driver.record_decision(id, cost, started_at, &leased.decision);
            let expires_at = holder.activate(decision, leased.extra, leased.valid_for_ms);
            _ = sender.send(Ok(decision));

            // This timer only prompts the refund. Every local check reads the lease clock.
            _ = tokio::time::timeout(expires_at.saturating_sub(driver.now()), holder.ended()).await;
            let Some(rest) = holder.finish() else { return };
            let refund = RequestBody::refund(target(), rest);

            // No caller waits for the refund, so a short timeout would only waste permits.
            let options = CallOptions {
                timeout: options.timeout.max(CallOptions::default().timeout),
                ..options
            };
            if let Err(error) = driver.execute(&refund, options).await {
                tracing::debug!(%error, permits = rest.permits(), "failed to refund a lease");
            }
        });
        receiver
    }

    /// Waits for clean-up, refunds the leases, and closes the connections.
    pub(crate) async fn close(&self) {
        let tasks = &self.router.context().tasks;
        tokio::select! {
            biased;
            () = tasks.cleaned_up() => {}
            () = tasks.sleep(CLEANUP_TIMEOUT) => {}
        }
        if let Some(leases) = &self.leases {
            tokio::select! {
                biased;
                () = leases.close() => {}
                () = tasks.sleep(LEASE_CLOSE_TIMEOUT) => {}
            }
        }
        self.router.close().await;
    }

    /// Executes a command on one key, or lists overrides.
    pub(crate) async fn execute(
        &self,
        body: &RequestBody<'_>,
        options: CallOptions,
    ) -> Result<ResponseBody, Error> {
        let route = body.command_target().and_then(|target| self.route(target));
        let slot = route.map(|route| route.slot);
        match body {
            RequestBody::Reserve {
                check,
                terms,
                if_needed,
            } => {
                let id = cacheable_id(route, is_inline(check));
                let now = self.now();
                // A repeated request is allowed even if the key is over its limit by now.
                if terms.idempotency_key.is_none()
                    && let Some(denial) = self.lookup_denial(id, check.cost, now)
                {
                    coop_yield().await;
                    return Ok(ResponseBody::Reserved {
                        decision: WireDecision::from(&denial),
                        reservation: None,
                    });
                }
                let response = self
                    .command(check_class(options), slot, body, options)
                    .await?;
                if let ResponseBody::Reserved {
                    decision,
                    reservation,
                } = &response
                {
                    let decision = decision.decision(check.cost);
                    if let Some(id) = id {
                        self.denials.insert(id, check.cost, now, &decision);
                    }
                    if *if_needed {
                        let policy = check.target.policy.name();
                        let has_permit = reservation.is_some();
                        self.permit_hints.record(policy, &decision, has_permit, now);
                    }
                }
                Ok(response)
            }
            RequestBody::Wait { request, context } => {
                self.wait(request, *context, slot, options).await
            }
            RequestBody::Usage { .. }
            | RequestBody::GetOverride { .. }
            | RequestBody::Explain { .. } => {
                self.command(RequestClass::Repeatable, slot, body, options)
                    .await
            }
            RequestBody::Renew { .. } => {
                self.command(RequestClass::Close, slot, body, options).await
            }
            // A second copy would count in full too, so this ignores the retry policy.
            RequestBody::Charge(_) => {
                self.command(RequestClass::Adjustment, slot, body, options)
                    .await
            }
            RequestBody::List(request) => {
                let slot = Some(request.slot());
                self.command(RequestClass::Repeatable, slot, body, options)
                    .await
            }
            // The others may return permits or change a limit.
            _ => {
                let class = match body {
                    RequestBody::Settle { .. }
                    | RequestBody::Cancel { .. }
                    | RequestBody::Rollback { .. }
                    | RequestBody::Pause { .. } => RequestClass::Close,
                    _ => RequestClass::Adjustment,
                };
                let revocation = match body {
                    RequestBody::Reset { .. } | RequestBody::SetUsage { .. } => {
                        Some(Revocation::Forfeit)
                    }
                    RequestBody::SetOverride { .. }
                    | RequestBody::PatchOverride { .. }
                    | RequestBody::PatchOverrideIf { .. }
                    | RequestBody::DeleteOverride { .. }
                    | RequestBody::DeleteOverrideIf { .. }
                    | RequestBody::LiftDenialBlock { .. }
                    | RequestBody::Pause { .. } => Some(Revocation::Refund),
                    _ => None,
                };
                let _invalidation =
                    route.map(|route| KeyInvalidation::begin(self, route.denial_id, revocation));
                self.command(class, slot, body, options).await
            }
        }
    }

    /// Decides a waiter, and passes the room that it leaves at the node on to the next one.
    ///
    /// It bypasses the leases, which would let it overtake. It also bypasses the denial cache: a
    /// waiter can be denied while a check is granted, and the other way round.
    async fn wait(
        &self,
        waiter: &WaitRequest<'_>,
        context: WaitContext,
        slot: Option<Slot>,
        options: CallOptions,
    ) -> Result<ResponseBody, Error> {
        let result = self.send_waiter(waiter, context, slot, options).await;
        let may_have_queued = waiter.wait_ms > 0;
        if may_have_queued && let Some(route) = self.route(&waiter.check.target) {
            self.held_waiters.release_head(route.denial_id);
        }
        result
    }

    /// Sends a waiter until it is decided, each time with its rank and the time that it has left.
    /// While the node has no room for it, it is [held back](HeldWaiters).
    async fn send_waiter(
        &self,
        waiter: &WaitRequest<'_>,
        initial_context: WaitContext,
        slot: Option<Slot>,
        options: CallOptions,
    ) -> Result<ResponseBody, Error> {
        let started_at = self.now();
        let waits_until = started_at + Duration::from_millis(waiter.wait_ms.into());
        let mut retry = RetryState::new(check_class(options), slot, started_at, options.timeout);
        let mut context = initial_context;

        let target = &waiter.check.target;
        let position = self.held_waiters.position(started_at, context.waited_ms);
        let key = self.route(target).map(|route| route.denial_id);
        if waiter.wait_ms > 0 && key.is_some_and(|key| self.held_waiters.has_older(key, position)) {
            self.hold(target, position, INITIAL_BACKOFF, waits_until)
                .await;
            context = initial_context.after(self.now().saturating_sub(started_at));
        }

        loop {
            let sent_at = self.now().min(waits_until);
            let time_left = waits_until.saturating_sub(sent_at);
            let attempt = WaitRequest::new(waiter.check.clone(), waiter.reservation, time_left);
            let request = EncodedRequest::command(&RequestBody::Wait {
                request: attempt,
                context,
            })?;

            // The connection adds the time left. Even a resend gets the whole timeout on top, or
            // the denial at the end of its wait could come too late, and look like an outage.
            let params = SendParams {
                deadline: sent_at.saturating_add(options.timeout),
                ..*retry.params()
            };
            let enqueued = self.router.enqueue(Payload::Request(&request), &params);
            let failure = match outcome_of(enqueued).await.and_then(waiter_response) {
                Ok(response) => return Ok(response),
                // No queue refuses a waiter whose time is up, so the last attempt gets a decision,
                // unless the node is still overloaded.
                Err(CallFailure::Refused(
                    refusal @ (WireError::QueueFull { .. } | WireError::KeyOverloaded { .. }),
                )) if !time_left.is_zero() => {
                    let backoff = retry.on_no_room(&refusal, rand::random());
                    self.hold(target, position, backoff, waits_until).await;
                    context = initial_context.after(self.now().saturating_sub(started_at));
                    continue;
                }
                Err(failure) => failure,
            };

            if let CallFailure::Refused(error) = &failure {
                self.router.apply_redirect(error);
            }

            let delay =
                retry.on_waiter_failure(failure, self.now(), waits_until, rand::random())?;
            if !delay.is_zero() {
                self.router.context().tasks.sleep(delay).await;
            }
            context = initial_context.after(self.now().saturating_sub(started_at));
        }
    }

    /// Holds a waiter back until it is to be sent, its time is up, or the client has stopped.
    async fn hold(
        &self,
        target: &PolicyKey<'_>,
        position: Position,
        backoff: Duration,
        waits_until: Duration,
    ) {
        let tasks = &self.router.context().tasks;
        let time_left = waits_until.saturating_sub(self.now());
        let Some(route) = self.route(target) else {
            return tasks.sleep(backoff.min(time_left)).await;
        };
        tokio::select! {
            biased;
            () = self.held_waiters.hold(route.denial_id, position, backoff, tasks) => {}
            () = tasks.sleep(time_left) => {}
        }
    }

    async fn command(
        &self,
        class: RequestClass,
        slot: Option<Slot>,
        body: &RequestBody<'_>,
        options: CallOptions,
    ) -> Result<ResponseBody, Error> {
        let request = EncodedRequest::command(body)?;
        let retry = if options.is_cleanup {
            let timeout = options.timeout.max(CLEANUP_TIMEOUT);
            RetryState::new(class, slot, self.now(), timeout).without_fail_fast()
        } else {
            RetryState::new(class, slot, self.now(), options.timeout)
        };
        let enqueue = |params: &SendParams| self.router.enqueue(Payload::Request(&request), params);
        let reply = self.send(retry, enqueue).await;
        if options.is_cleanup
            && let Err(error) = &reply
        {
            self.reporter.report_failed_cleanup(error);
        }
        reply.map(Reply::into_body)
    }

    /// Enqueues a request until it succeeds or `retry` gives up.
    async fn send(
        &self,
        mut retry: RetryState,
        enqueue: impl Fn(&SendParams) -> Result<PendingResponse, Error>,
    ) -> Result<Reply, Error> {
        loop {
            let failure = match outcome_of(enqueue(retry.params())).await {
                Ok(reply) => return Ok(reply),
                Err(failure) => failure,
            };
            let delay = self.on_failure(&mut retry, failure, rand::random())?;
            if !delay.is_zero() {
                self.router.context().tasks.sleep(delay).await;
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn denials(&self) -> &DenialCache {
        &self.denials
    }

    /// Learns from a redirect, whether or not the call follows it, and consults `retry`.
    fn on_failure(
        &self,
        retry: &mut RetryState,
        failure: CallFailure,
        jitter: f64,
    ) -> Result<Duration, Error> {
        if let CallFailure::Refused(error) = &failure {
            self.router.apply_redirect(error);
        }
        if self.router.topology().relay(retry.params()).is_none() {
            retry.on_no_nearer_replica();
        }
        retry.on_failure(failure, self.now(), jitter)
    }

    /// Decides independent checks, or peeks at them, and returns the results in the same order. A
    /// check that failed validation keeps its error.
    pub(crate) async fn batch(
        &self,
        checks: Vec<Result<CheckRequest<'_>, Error>>,
        kind: CheckKind,
        options: CallOptions,
    ) -> Vec<Result<Decision, Error>> {
        let peek = kind == CheckKind::Peek;
        let now = self.now();
        coop_yield().await;

        // Invalid checks and cached denials have their results at once. The others are sent.
        let mut results = vec![None; checks.len()];
        // The cache id and the cost of each check that is sent.
        let mut sent = vec![(None, 0); checks.len()];
        let mut entries = Vec::with_capacity(checks.len());
        for (index, check) in checks.into_iter().enumerate() {
            let request = match check {
                Ok(request) => request,
                Err(error) => {
                    results[index] = Some(Err(error));
                    continue;
                }
            };
            let route = self.route(&request.target);
            let id = cacheable_id(route, is_inline(&request)).filter(|_| !peek);
            if let Some(denial) = self.lookup_denial(id, request.cost, now) {
                results[index] = Some(Ok(denial));
                continue;
            }
            sent[index] = (id, request.cost);
            let slot = route.map(|route| route.slot);
            let retry = RetryState::new(check_class(options), slot, now, options.timeout);
            entries.push(BatchEntry {
                index,
                request,
                // A peek needs no quorum, so it takes one round trip anyway.
                retry: if peek { retry } else { retry.prefer_nearest() },
            });
        }

        // Each node's share is retried separately, so that a slow node does not delay the others.
        let shares = self.group_by_node(entries);
        let decided = join_all(shares.map(|share| self.run_batch_share(share, peek))).await;
        for (index, result) in decided.into_iter().flatten() {
            let (id, cost) = sent[index];
            results[index] = Some(result.map(|wire| self.record_decision(id, cost, now, &wire)));
        }

        results
            .into_iter()
            .map(|result| result.expect("every check has a result"))
            .collect()
    }

    /// Splits `entries` into groups that can be sent to the same connection.
    fn group_by_node<'a>(
        &self,
        entries: Vec<BatchEntry<'a>>,
    ) -> impl Iterator<Item = Vec<BatchEntry<'a>>> + use<'a> {
        let topology = self.router.topology();
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        // Distances can change during this loop, so choose once per replica set. That keeps a key's
        // checks in one group, and in order.
        let mut pool_by_replicas = BTreeMap::new();
        for entry in entries {
            let params = entry.retry.params();
            let pool = *pool_by_replicas
                .entry(topology.replicas(params.slot))
                .or_insert_with(|| topology.likely_pool(params));
            let key = (pool, params.preference, params.stale_filter.is_some());
            groups.entry(key).or_default().push(entry);
        }
        groups.into_values()
    }

    /// Sends `entries` in rounds until each has a result. Returns the results with their indices.
    async fn run_batch_share(
        &self,
        mut entries: Vec<BatchEntry<'_>>,
        peek: bool,
    ) -> Vec<(usize, Result<WireDecision, Error>)> {
        let mut results = Vec::with_capacity(entries.len());
        let mut backing_off = Vec::new();
        let mut resume_at = Duration::ZERO;
        while !entries.is_empty() {
            let groups = self.group_by_node(std::mem::take(&mut entries));
            let round = join_all(groups.map(|group| self.send_frames(group, peek))).await;
            let jitter = rand::random();
            for (mut entry, outcome) in round.into_iter().flatten() {
                let failure = match outcome {
                    Ok(decision) => {
                        results.push((entry.index, Ok(decision)));
                        continue;
                    }
                    Err(failure) => failure,
                };
                match self.on_failure(&mut entry.retry, failure, jitter) {
                    Ok(Duration::ZERO) => entries.push(entry),
                    Ok(delay) => {
                        resume_at = resume_at.max(self.now() + delay);
                        backing_off.push(entry);
                    }
                    Err(error) => results.push((entry.index, Err(error))),
                }
            }
            // Immediate retries go first. The others back off together, to stay in few frames.
            if entries.is_empty() && !backing_off.is_empty() {
                let delay = resume_at.saturating_sub(self.now());
                self.router.context().tasks.sleep(delay).await;
                entries = std::mem::take(&mut backing_off);
            }
        }
        results
    }

    /// Sends a group of checks once, in as few frames as possible, and pairs each with its outcome.
    async fn send_frames<'a>(
        &self,
        entries: Vec<BatchEntry<'a>>,
        peek: bool,
    ) -> impl Iterator<Item = (BatchEntry<'a>, Result<WireDecision, CallFailure>)> + use<'a> {
        let mut outcomes = Vec::with_capacity(entries.len());
        let mut unsent = entries.as_slice();
        let mut in_flight = VecDeque::new();
        loop {
            // Enqueue as many frames as may be outstanding.
            while in_flight.len() < MAX_BATCH_FRAMES_IN_FLIGHT
                && let Some(first) = unsent.first()
            {
                let mut checks = EncodedChecks::default();
                let count = unsent
                    .iter()
                    .take_while(|entry| checks.push(&entry.request))
                    .count();
                assert!(count > 0, "a validated check fits an empty frame");
                unsent = &unsent[count..];
                // A frame sent after the deadline would be counted with nobody waiting for it.
                let params = first.retry.params();
                let enqueued = (self.now() < params.deadline).then(|| {
                    self.router
                        .enqueue(Payload::Request(&checks.to_request(peek)), params)
                });
                in_flight.push_back((count, enqueued));
            }

            // Wait for the oldest frame, which keeps the outcomes in the order of the entries.
            let Some((count, enqueued)) = in_flight.pop_front() else {
                break;
            };
            let outcome = match enqueued {
                Some(enqueued) => outcome_of(enqueued).await,
                None => Err(CallFailure::TimedOut { sent: false }),
            };
            match outcome.and_then(|reply| check_results(reply.into_body(), count)) {
                Ok(results) => {
                    let results = results.into_iter();
                    outcomes.extend(results.map(|result| result.map_err(CallFailure::Refused)));
                }
                Err(failure) => outcomes.extend(std::iter::repeat_n(Err(failure), count)),
            }
        }
        entries.into_iter().zip(outcomes)
    }

    fn lookup_denial(&self, id: Option<DenialId>, cost: u64, now: Duration) -> Option<Decision> {
        let denial = self.denials.get(id?, cost, now)?;
        (!self.router.is_closed()).then_some(denial)
    }

    /// Converts a node's decision, and caches it if it is a denial.
    fn record_decision(
        &self,
        id: Option<DenialId>,
        cost: u64,
        started_at: Duration,
        decision: &WireDecision,
    ) -> Decision {
        let decision = decision.decision(cost);
        if let Some(id) = id {
            self.denials.insert(id, cost, started_at, &decision);
        }
        decision
    }
}

impl Drop for CallDriver {
    fn drop(&mut self) {
        self.router.context().tasks.stop();
    }
}

/// Waits for the outcome of an attempt to enqueue a request.
async fn outcome_of(enqueued: Result<PendingResponse, Error>) -> AttemptResult {
    match enqueued {
        Ok(pending) => pending.await,
        Err(error) => {
            coop_yield().await;
            Err(CallFailure::NoConnection(error))
        }
    }
}

/// Treats an error in place of a waiter's decision as a failure of its request.
fn waiter_response(reply: Reply) -> Result<ResponseBody, CallFailure> {
    let response = reply.into_body();
    if let ResponseBody::Decisions(results) = &response
        && let [Err(error)] = results.as_slice()
    {
        return Err(CallFailure::Refused(error.clone()));
    }
    Ok(response)
}

const fn check_class(options: CallOptions) -> RequestClass {
    match options.retry_policy {
        RetryPolicy::AtLeastOnce => RequestClass::Repeatable,
        RetryPolicy::AtMostOnce => RequestClass::AtMostOnce,
    }
}

/// Returns the check's key in the denial cache. Checks with inline limits have none, because the
/// limits can differ from one call to the next.
fn cacheable_id(route: Option<KeyRoute>, is_inline: bool) -> Option<DenialId> {
    if is_inline {
        return None;
    }
    route.map(|route| route.denial_id)
}

/// Returns whether a lease could grant the check.
const fn is_leasable(check: &Check<'_>) -> bool {
    check.inline_limits().is_none() && check.permits() > 0
}

const fn is_inline(check: &CheckRequest<'_>) -> bool {
    matches!(check.target.policy, PolicyRef::Inline { .. })
}

/// Invalidates a key's cached denial, and possibly its lease, when a command starts. It does so
/// again when the command ends or is cancelled, since a check may have been decided in between.
struct KeyInvalidation<'a> {
    driver: &'a CallDriver,
    id: DenialId,
    revocation: Option<Revocation>,
}

impl<'a> KeyInvalidation<'a> {
    fn begin(driver: &'a CallDriver, id: DenialId, revocation: Option<Revocation>) -> Self {
        let invalidation = Self {
            driver,
            id,
            revocation,
        };
        invalidation.apply();
        invalidation
    }

    fn apply(&self) {
        self.driver.denials.invalidate(self.id, self.driver.now());
        if let (Some(leases), Some(revocation)) = (&self.driver.leases, self.revocation) {
            leases.revoke(self.id, revocation);
        }
    }
}

impl Drop for KeyInvalidation<'_> {
    fn drop(&mut self) {
        self.apply();
    }
}

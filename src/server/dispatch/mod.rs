//! The [`Dispatcher`], through which every frontend reaches the backend.

use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use ratelimit_cluster::audit::{Actor, key_change};
use ratelimit_cluster::proxy::{
    BoxedTask, CommandResponse, DeferredCheck, DeferredResults, Hop, with_margin,
};
use ratelimit_core::api;
use ratelimit_core::api::{
    AtomicOutcome, BoxFuture, DenialHints, KeyBackend, ReservationHandle, TokenKey,
};
use ratelimit_core::protocol::batch::CheckKind;
use ratelimit_core::protocol::client::{
    CallerId, CheckRequest, PolicyKey, RequestBody, ResponseBody, WaitRequest, WireUsage,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::hello::VERSIONS;
use ratelimit_core::telemetry::{HistogramSnapshot, StripedHistogram};
use ratelimit_core::types::{MonoTime, Role, max_queue_wait};
use ratelimit_engine::{
    CheckMode, CheckResult, CommitBarrier, PendingDecision, release_command_response,
};
use smallvec::SmallVec;
use tokio::sync::watch;
use tokio::task::yield_now;

use super::activity::{ActivityRecorder, CheckOutcome, CheckPolicies};
use super::admission::{Admission, OVERLOADED, ServerLimits};
use super::backend::Backend;
use super::per_host::{ConnectionPermit, caller_of};

/// Selects a latency histogram.
///
/// QUIC records one sample per request, from the arrival of its frame until its response is ready;
/// long polls and waiters are excluded. The others record one sample per call of
/// [`Dispatcher::decide`].
///
/// Rejected requests are never recorded, because their low latency would hide an overload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Frontend {
    Quic,
    Http,
    Envoy,
    Resp,
}

/// How often a request that waits to be admitted looks for room.
const ADMISSION_POLL_INTERVAL: Duration = Duration::from_millis(5);

const FRONTEND_COUNT: usize = Frontend::Resp as usize + 1;

/// Applies admission control, calls the backend and records latencies. Cheap to clone.
///
/// HTTP, gRPC and RESP call [`decide`](Self::decide) and [`command`](Self::command), which resolve
/// when the result may be sent. A QUIC stream keeps reading while responses are pending, so it
/// calls [`decide_local`](Self::decide_local) and does its own waiting.
#[derive(Debug, Clone)]
pub(crate) struct Dispatcher {
    inner: Arc<DispatcherInner>,
    frontend: Frontend,
    /// Whose bound a waiter counts towards.
    caller: CallerId,
}

#[derive(Debug)]
struct DispatcherInner {
    backend: Arc<dyn Backend>,
    admission: Admission,
    clock: fn() -> MonoTime,
    latencies: [StripedHistogram; FRONTEND_COUNT],
    activity: ActivityRecorder,
    /// Serializes updates of the connection count, so that a stale count cannot overwrite a newer
    /// one.
    connection_count_lock: Mutex<()>,
    denial_hints: DenialHints,
    token_key: OnceLock<TokenKey>,
    /// Set when the node shuts down.
    waiters_dismissed: watch::Sender<bool>,
}

impl Dispatcher {
    pub(crate) fn new(
        backend: Arc<dyn Backend>,
        limits: ServerLimits,
        clock: fn() -> MonoTime,
    ) -> Self {
        let inner = Arc::new(DispatcherInner {
            backend,
            admission: Admission::new(limits),
            clock,
            latencies: Default::default(),
            activity: ActivityRecorder::default(),
            connection_count_lock: Mutex::default(),
            denial_hints: DenialHints::default(),
            token_key: OnceLock::new(),
            waiters_dismissed: watch::Sender::new(false),
        });
        Self {
            inner,
            frontend: Frontend::Quic,
            caller: CallerId::default(),
        }
    }

    /// Returns a clone that records latencies for `frontend`.
    pub(crate) fn for_frontend(&self, frontend: Frontend) -> Self {
        Self {
            frontend,
            ..self.clone()
        }
    }

    /// Returns a clone whose waiters count towards the bound of the host with this `address`.
    pub(crate) fn for_caller(&self, address: IpAddr) -> Self {
        Self {
            caller: caller_of(address),
            ..self.clone()
        }
    }

    pub(crate) fn backend(&self) -> &dyn Backend {
        &*self.inner.backend
    }

    pub(crate) fn admission(&self) -> &Admission {
        &self.inner.admission
    }

    pub(crate) fn activity(&self) -> &ActivityRecorder {
        &self.inner.activity
    }

    pub(crate) fn limits(&self) -> &ServerLimits {
        self.admission().limits()
    }

    pub(crate) fn now(&self) -> MonoTime {
        (self.inner.clock)()
    }

    /// Returns the time until `deadline`, or zero if it has passed.
    pub(crate) fn time_until(&self, deadline: MonoTime) -> Duration {
        deadline.since(self.now())
    }

    /// Decides `checks` as one batch, locally or on their owners, and returns one result per check.
    ///
    /// Resolves once every grant is durable. Dropping the future does not refund anything. Keep
    /// polling it: group commit is driven by the tasks that wait for it.
    pub(crate) async fn decide(
        &self,
        checks: &[CheckRequest<'_>],
        mode: CheckMode,
        timeout: Duration,
    ) -> Vec<CheckResult> {
        if checks.is_empty() {
            return Vec::new();
        }
        let policies = match mode {
            CheckMode::Consume => CheckPolicies::of(checks),
            CheckMode::Peek => CheckPolicies::default(),
        };
        let call = self.activity().start_call(policies);

        let admitted = self.wait_for_room(Admission::has_capacity, checks.len(), timeout);
        let Some(timeout) = admitted.await else {
            return vec![Err(self.reject_overloaded()); checks.len()];
        };
        let started = self.now();
        let results = self.decide_admitted(checks, mode, timeout).await;
        let latency = self.record_latency(1, started);
        call.finish(results.iter().map(CheckOutcome::of), latency);
        results
    }

    /// Waits briefly until `admits` accepts `checks`, and returns what is left of `timeout`.
    /// Returns `None` if the request must be rejected as overloaded.
    async fn wait_for_room(
        &self,
        admits: fn(&Admission, usize) -> bool,
        checks: usize,
        timeout: Duration,
    ) -> Option<Duration> {
        if admits(self.admission(), checks) {
            return Some(timeout);
        }
        let _permit = self.admission().admit_waiting(checks)?;
        let deadline = self.now().plus(timeout);
        let room = async {
            while !admits(self.admission(), checks) {
                tokio::time::sleep(ADMISSION_POLL_INTERVAL).await;
            }
        };
        // Boxed, so that this rare path does not enlarge the future of every check.
        Box::pin(tokio::time::timeout(max_queue_wait(timeout), room))
            .await
            .ok()?;
        Some(self.time_until(deadline))
    }

    /// Decides a single check, as [`decide`](Self::decide) does.
    pub(crate) async fn decide_one(
        &self,
        check: CheckRequest<'_>,
        mode: CheckMode,
        timeout: Duration,
    ) -> CheckResult {
        self.decide(&[check], mode, timeout).await.swap_remove(0)
    }

    async fn decide_admitted(
        &self,
        checks: &[CheckRequest<'_>],
        mode: CheckMode,
        timeout: Duration,
    ) -> Vec<CheckResult> {
        let mut decisions = Vec::with_capacity(checks.len());
        let deferred = self.decide_or_defer(checks, mode, &mut decisions);
        let barriers: SmallVec<[_; 4]> = decisions
            .iter()
            .filter_map(|decision| decision.barrier)
            .collect();
        let local_checks = checks.len() - deferred.len();
        let durable = self.wait_durable(&barriers, local_checks, timeout);

        if deferred.is_empty() {
            durable.await;
        } else {
            let forwarded = async {
                let admitted = self.wait_for_room(Admission::can_defer, deferred.len(), timeout);
                let Some(timeout) = admitted.await else {
                    return self.reject_deferred(&deferred, &mut decisions);
                };
                let deferred_checks: Vec<_> = deferred
                    .iter()
                    .map(|&index| DeferredCheck {
                        request: &checks[index],
                        mode,
                        timeout,
                        load: checks.len(),
                    })
                    .collect();
                let tasks = self.backend().defer(&deferred_checks, Hop::Client);
                self.run_deferred(tasks, &deferred, &mut decisions).await;
            };
            // The local commit and the requests to other nodes overlap.
            tokio::join!(durable, forwarded);
        }

        decisions
            .into_iter()
            .map(|decision| decision.release(self.backend().grants()))
            .collect()
    }

    /// Runs `tasks` to completion and stores their results in `decisions`, at the `deferred`
    /// indices.
    async fn run_deferred(
        &self,
        tasks: Vec<BoxedTask<DeferredResults>>,
        deferred: &[usize],
        decisions: &mut [PendingDecision],
    ) {
        let mut permit = self.admission().track_deferred(deferred.len());
        let _buffered = self.admission().track_buffered(decisions.len());
        let mut tasks: FuturesUnordered<_> = tasks.into_iter().collect();
        while let Some(done) = tasks.next().await {
            tasks.extend(done.remaining);
            permit.release(done.results.len());
            for (position, result) in done.results {
                decisions[deferred[position]].decision = result;
            }
        }
    }

    /// Calls [`Backend::decide`] with an empty `decisions` and returns the indices of the deferred
    /// checks.
    ///
    /// Deferred checks are preset to `Unavailable`, so that nothing is granted unless they are
    /// resolved.
    fn decide_or_defer(
        &self,
        checks: &[CheckRequest<'_>],
        mode: CheckMode,
        decisions: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        let deferred = self.backend().decide(checks, mode, decisions);
        assert_eq!(decisions.len(), checks.len(), "one decision per check");
        for &index in &deferred {
            decisions[index] = PendingDecision::PLACEHOLDER;
        }
        deferred
    }

    /// Like [`decide_or_defer`](Self::decide_or_defer), but if the node cannot defer any more, the
    /// checks fail with `Overloaded` at once. QUIC clients and peers wait and retry by themselves.
    pub(crate) fn decide_local(
        &self,
        checks: &[CheckRequest<'_>],
        mode: CheckMode,
        decisions: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        let deferred = self.decide_or_defer(checks, mode, decisions);
        if deferred.is_empty() || self.admission().can_defer(deferred.len()) {
            return deferred;
        }
        self.reject_deferred(&deferred, decisions);
        Vec::new()
    }

    /// Fails the `deferred` checks with `Overloaded`.
    fn reject_deferred(&self, deferred: &[usize], decisions: &mut [PendingDecision]) {
        let overloaded = PendingDecision::failed(self.reject_overloaded());
        for &index in deferred {
            decisions[index] = overloaded.clone();
        }
    }

    /// Executes a request other than a check or a peek, and resolves once its effect is durable.
    ///
    /// Refuses what belongs in the audit log, which must go through [`change`](Self::change).
    pub(crate) async fn command(&self, body: &RequestBody<'_>, timeout: Duration) -> ResponseBody {
        if key_change::is_audited(body) {
            return ResponseBody::Failed(role_refused(Role::Admin));
        }
        if let RequestBody::Wait(waiter) = body {
            return self
                .start_waiter(waiter.clone(), timeout, Hop::Client)
                .await;
        }
        let call = self.activity().start_call(CheckPolicies::of_command(body));
        let Some(timeout) = self
            .wait_for_room(Admission::has_capacity, 1, timeout)
            .await
        else {
            return ResponseBody::Failed(self.reject_overloaded());
        };

        let started = self.now();
        let pending = self.backend().command(body, timeout, Hop::Client);
        let response = self.finish_command(pending, timeout).await;
        // A rejection has no latency to record.
        if !matches!(response, ResponseBody::Failed(WireError::Overloaded { .. })) {
            let outcome = CheckOutcome::of_reservation(&response);
            call.finish([outcome], self.now().since(started));
        }
        response
    }

    /// Returns the task that answers `waiter`, within its wait plus `timeout`. Dropping the task
    /// takes the waiter out of its queue.
    ///
    /// Waiters have their own bounds, so they bypass admission control. No latency is recorded, and
    /// no outcome if the caller gives up: neither says anything about the node's health.
    pub(crate) fn start_waiter(
        &self,
        mut waiter: WaitRequest<'_>,
        timeout: Duration,
        hop: Hop,
    ) -> BoxedTask<ResponseBody> {
        // The node that the client is connected to names the caller and counts the outcome.
        let mut policies = CheckPolicies::default();
        if hop == Hop::Client {
            waiter.caller = self.caller;
            policies = CheckPolicies::of(std::slice::from_ref(&waiter.check));
        }
        let pending = self
            .backend()
            .command(&RequestBody::Wait(waiter), timeout, hop);

        let dispatcher = self.clone();
        Box::pin(async move {
            let response = match pending {
                CommandResponse::Ready(body, barrier) => {
                    dispatcher.release_command(body, barrier, timeout).await
                }
                CommandResponse::Deferred(task) | CommandResponse::LongPoll(task) => {
                    dispatcher.unless_dismissed(task).await
                }
            };
            let outcome = CheckOutcome::of_waiter(&response);
            dispatcher.activity().stripe().record(&policies, [outcome]);
            response
        })
    }

    async fn unless_dismissed(&self, waiter: BoxedTask<ResponseBody>) -> ResponseBody {
        let mut dismissed = self.inner.waiters_dismissed.subscribe();
        let dismissed = pin!(dismissed.wait_for(|dismissed| *dismissed));
        // Not `tokio::select!`, which polls no branch once the task has used up its budget. A later
        // waiter of the same stream could then reach the queue first.
        match select(dismissed, waiter).await {
            Either::Left(_) => ResponseBody::Failed(WireError::Unavailable),
            Either::Right((response, _)) => response,
        }
    }

    /// Answers all present and future waiters with `Unavailable`, so that they go to another node
    /// instead of delaying the shutdown.
    pub(crate) fn dismiss_waiters(&self) {
        self.inner.waiters_dismissed.send_replace(true);
    }

    /// Changes a key on behalf of `actor`, and records that in the audit log. Resolves once the
    /// change is durable.
    pub(crate) async fn change(
        &self,
        actor: &Actor,
        body: &RequestBody<'_>,
        timeout: Duration,
    ) -> ResponseBody {
        let admitted = self.wait_for_room(Admission::has_capacity, 1, timeout);
        match admitted.await {
            Some(timeout) => self.start_change(actor, body, timeout).await,
            None => ResponseBody::Failed(self.reject_overloaded()),
        }
    }

    /// Starts a [`change`](Self::change) that has been authorized and admitted.
    ///
    /// It runs to its end even if the returned task is dropped, so that a caller cannot keep the
    /// old value and the outcome out of the audit log by hanging up.
    pub(crate) fn start_change(
        &self,
        actor: &Actor,
        body: &RequestBody<'_>,
        timeout: Duration,
    ) -> BoxedTask<ResponseBody> {
        let entry = key_change::begin(actor, body);
        let pending = match self.apply_max_pause(actor, body) {
            Ok(body) => self.backend().command(&body, timeout, Hop::Client),
            Err(error) => CommandResponse::Ready(ResponseBody::Failed(error), None),
        };
        let dispatcher = self.clone();
        let task = tokio::spawn(async move {
            let response = dispatcher
                .finish_command(pending, with_margin(timeout))
                .await;
            if let Some(entry) = entry {
                key_change::finish(entry, &response);
            }
            response
        });
        Box::pin(async {
            let lost = ResponseBody::Failed(WireError::ResponseLost);
            task.await.unwrap_or(lost)
        })
    }

    /// Returns `change` as `actor` may make it: a client's pause is cut to the policy's
    /// `max_pause`. Refusing a longer one would leave the key unpaused.
    fn apply_max_pause<'a>(
        &self,
        actor: &Actor,
        change: &RequestBody<'a>,
    ) -> Result<RequestBody<'a>, WireError> {
        let mut change = change.clone();
        if let RequestBody::Pause {
            target,
            duration_ms,
        } = &mut change
            && !actor.is_admin()
        {
            let Some(max_pause) = self.backend().max_pause(&target.policy)? else {
                let reason = format!(
                    "policy `{}` does not let clients pause its keys; set its `max_pause` in \
                     limits.toml, or pause as an admin",
                    target.policy.name()
                );
                return Err(WireError::CommandRefused { reason });
            };
            let max_ms = u64::try_from(max_pause.as_millis()).unwrap_or(u64::MAX);
            *duration_ms = max_ms.min(*duration_ms);
        }
        Ok(change)
    }

    /// Waits for the commit of an executed command, or runs a deferred one.
    async fn finish_command(&self, pending: CommandResponse, timeout: Duration) -> ResponseBody {
        match pending {
            CommandResponse::Ready(body, barrier) => {
                self.release_command(body, barrier, timeout).await
            }
            CommandResponse::Deferred(task) | CommandResponse::LongPoll(task) => {
                let admitted = self.wait_for_room(Admission::can_defer, 1, timeout).await;
                if admitted.is_none() {
                    return ResponseBody::Failed(self.reject_overloaded());
                }
                let _permit = self.admission().track_deferred(1);
                task.await
            }
        }
    }

    /// Counts all of `checks` or none. If the future is dropped, a call with several checks
    /// finishes in the background.
    pub(crate) async fn check_all(
        &self,
        checks: &[CheckRequest<'_>],
        timeout: Duration,
    ) -> AtomicOutcome<WireError> {
        if let [check] = checks {
            let result = self
                .decide_one(check.clone(), CheckMode::Consume, timeout)
                .await;
            return AtomicOutcome::of_single_check(result, check.cost);
        }
        let mut outcomes = self.check_atomic_batch(&[checks], timeout).await;
        outcomes.swap_remove(0)
    }

    /// Decides independent atomic checks in one batch, each as [`check_all`](Self::check_all) does.
    pub(crate) async fn check_atomic_batch(
        &self,
        atomics: &[&[CheckRequest<'_>]],
        timeout: Duration,
    ) -> Vec<AtomicOutcome<WireError>> {
        // In a mixed batch the single checks take part too, because a rollback may free the
        // permits that they were denied.
        if atomics.iter().any(|checks| checks.len() != 1) {
            return api::check_atomic_batch(Arc::new(self.clone()), atomics, timeout).await;
        }

        // Single checks have nothing to roll back.
        let checks = atomics.concat();
        let results = self.decide(&checks, CheckMode::Consume, timeout).await;
        checks
            .iter()
            .zip(results)
            .map(|(check, result)| AtomicOutcome::of_single_check(result, check.cost))
            .collect()
    }

    /// Reserves all of `checks` or none. See [`api::reserve_atomic`].
    pub(crate) async fn reserve_all(
        &self,
        checks: &[CheckRequest<'_>],
        ttl: Duration,
        id: Option<&str>,
        timeout: Duration,
    ) -> (AtomicOutcome<WireError>, Option<ReservationHandle>) {
        api::reserve_atomic(Arc::new(self.clone()), checks, ttl, id, timeout).await
    }

    /// Replaces a reservation's estimates with `costs`, one per check. Safe to retry.
    pub(crate) async fn settle(
        &self,
        reservation: &ReservationHandle,
        costs: &[u64],
        timeout: Duration,
    ) -> Result<(), WireError> {
        reservation.settle(self, costs, timeout).await
    }

    /// Restarts a reservation's time to live. Safe to retry.
    pub(crate) async fn renew(
        &self,
        reservation: &ReservationHandle,
        timeout: Duration,
    ) -> Result<(), WireError> {
        reservation.renew(self, timeout).await
    }

    /// Refunds a reservation's estimates. Safe to retry.
    pub(crate) async fn cancel(
        &self,
        reservation: &ReservationHandle,
        timeout: Duration,
    ) -> Result<(), WireError> {
        reservation.cancel(self, timeout).await
    }

    /// Returns a key's usage of each limit, in the policy's order.
    pub(crate) async fn usage(
        &self,
        target: PolicyKey<'_>,
        timeout: Duration,
    ) -> Result<Vec<WireUsage>, WireError> {
        api::read_usage(self, target, timeout).await
    }

    /// Returns the key of the cluster's reservation tokens.
    pub(crate) fn token_key(&self) -> &TokenKey {
        let derive = || {
            let welcome = self.backend().welcome(VERSIONS.1);
            TokenKey::new(welcome.cluster, &welcome.key_secret)
        };
        self.inner.token_key.get_or_init(derive)
    }

    /// Waits until an executed command is durable, and returns the response to send.
    pub(crate) async fn release_command(
        &self,
        body: ResponseBody,
        barrier: Option<CommitBarrier>,
        timeout: Duration,
    ) -> ResponseBody {
        self.wait_durable(barrier.as_slice(), 1, timeout).await;
        release_command_response(body, barrier, self.backend().grants())
    }

    /// Waits for `barriers`, counting `checks` as in flight meanwhile.
    async fn wait_durable(&self, barriers: &[CommitBarrier], checks: usize, timeout: Duration) {
        if barriers.is_empty() {
            return;
        }
        let _permit = self.admission().track_in_flight(checks);
        let mut durable = self.backend().grants().wait_durable(barriers, None);
        // Most commits finish once the other tasks of this thread have run, so avoid the cost of a
        // timer.
        if poll_once(&mut durable).await.is_none() {
            yield_now().await;
            if poll_once(&mut durable).await.is_none() {
                tokio::time::timeout(timeout, durable).await.ok();
            }
        }
    }

    /// Counts a rejection and returns the error to send.
    pub(crate) fn reject_overloaded(&self) -> WireError {
        self.backend().record_overload();
        OVERLOADED
    }

    /// Records that `requests` which arrived together at `started` are complete, and returns how
    /// long they took.
    pub(crate) fn record_latency(&self, requests: usize, started: MonoTime) -> Duration {
        let latency = self.now().since(started);
        self.inner.latencies[self.frontend as usize].record_many(requests as u64, latency);
        latency
    }

    pub(crate) fn latencies(&self, frontend: Frontend) -> HistogramSnapshot {
        self.inner.latencies[frontend as usize].snapshot()
    }

    /// Registers a connection that obtained `permit` from [`Admission`], or counts its rejection if
    /// it has none.
    pub(crate) fn register_connection<P>(&self, permit: Option<P>) -> Option<OpenConnection<P>> {
        if permit.is_none() {
            self.backend().record_overload();
            return None;
        }
        self.report_open_connections();
        Some(OpenConnection {
            dispatcher: self.clone(),
            permit,
        })
    }

    fn report_open_connections(&self) {
        let _lock = self.inner.connection_count_lock.lock();
        let open = self.admission().open_connections();
        self.backend().set_open_connections(open);
    }
}

impl KeyBackend<WireError> for Dispatcher {
    fn decide_batch<'a>(
        &'a self,
        checks: &'a [CheckRequest<'a>],
        kind: CheckKind,
        timeout: Duration,
    ) -> BoxFuture<'a, Vec<CheckResult>> {
        Box::pin(self.decide(checks, kind.into(), timeout))
    }

    fn execute<'a>(
        &'a self,
        command: &'a RequestBody<'a>,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ResponseBody, WireError>> {
        Box::pin(async move { self.command(command, timeout).await.into_result() })
    }

    /// Bypasses admission control, since a rejected rollback stays counted. Rollbacks are still
    /// bounded: there is at most one for each check that was admitted.
    fn roll_back<'a>(
        &'a self,
        command: &'a RequestBody<'a>,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ResponseBody, WireError>> {
        Box::pin(async move {
            match self.backend().command(command, timeout, Hop::Client) {
                CommandResponse::Ready(body, _) => body.into_result(),
                CommandResponse::Deferred(task) | CommandResponse::LongPoll(task) => {
                    let _permit = self.admission().track_deferred(1);
                    task.await.into_result()
                }
            }
        })
    }

    fn denial_hints(&self) -> &DenialHints {
        &self.inner.denial_hints
    }
}

/// Holds a connection's permit and keeps the node's connection count up to date.
#[derive(Debug)]
pub(crate) struct OpenConnection<P> {
    dispatcher: Dispatcher,
    /// `None` only during drop.
    permit: Option<P>,
}

impl OpenConnection<ConnectionPermit> {
    /// Resolves when the connection is shed in favour of another host. Cancel safe.
    pub(crate) async fn wait_until_shed(&mut self) {
        if let Some(permit) = &mut self.permit {
            permit.wait_until_shed().await;
        }
        self.dispatcher.backend().record_overload();
    }
}

impl<P> Drop for OpenConnection<P> {
    fn drop(&mut self) {
        self.permit = None;
        self.dispatcher.report_open_connections();
    }
}

/// The error for a caller that lacks the role `needed`.
pub(crate) fn role_refused(needed: Role) -> WireError {
    let needed = needed.to_string();
    WireError::RoleRefused { needed }
}

/// Polls `future` once. Unlike `FutureExt::now_or_never`, this registers the current task's waker.
pub(crate) async fn poll_once<F: Future>(future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

//! The [`Dispatcher`], through which every frontend reaches the backend.
//!
//! Every request takes the same steps:
//!
//! 1. Its frontend [authorizes](crate::auth) it, and it is [admitted](crate::admission). The
//!    dispatcher repeats the authorization only for what belongs in the audit log.
//! 2. It is started: checks as a [`CheckBatch`], and anything else by [`start_command`]. Both first
//!    leave out what an overloaded worker [sheds](shedding).
//! 3. Its result is held back until it is durable, and its outcome and latency are recorded. Only a
//!    node that has forwarded it may get a [provisional] one before that.
//!
//! HTTP and gRPC call [`Dispatcher::decide`] and [`Dispatcher::command`], which wait for the result.
//! QUIC streams and Redis connections go on reading, so they start checks and collect the results
//! later.
//!
//! [`backend`] is the interface to the limiter, and [`activity`] records outcomes and latencies.

pub(crate) mod activity;
pub(crate) mod backend;
mod checks;
mod command;
mod failing_callers;
mod provisional;
mod shedding;

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;
use std::{iter, mem};

use ratelimit_cluster::audit::{Actor, Protocol};
use ratelimit_cluster::proxy::{CommandResponse, Hop};
use ratelimit_core::api;
use ratelimit_core::api::{BoxFuture, DenialHints, KeyBackend, TokenKey};
use ratelimit_core::protocol::admin::{ActivitySample, AdminRequest, AdminResponse, FailureReason};
use ratelimit_core::protocol::batch::CheckKind;
use ratelimit_core::protocol::call::{AdminCall, CallError};
use ratelimit_core::protocol::client::{CheckRequest, RequestBody, ResponseBody, WireDecision};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::hello::{VERSIONS, Welcome};
use ratelimit_core::runtime::containment::Contained;
use ratelimit_core::types::{MonoTime, max_queue_wait};
use ratelimit_engine::{CheckMode, CheckResult, CommitBarrier, Resolver};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::yield_now;

use self::activity::{ActivityRecorder, CallerOutcome, CheckPolicies, Frontend};
use self::backend::{Backend, MetricsSource};
pub(crate) use self::checks::{
    CheckBatch, CheckTerms, MAX_WAIT_FOR_BATCH, PartialResults, ResultTask,
};
pub(crate) use self::command::{contain_command, start_command};
pub(crate) use self::provisional::start_provisional;
use self::shedding::{HOT_KEY, Refusal, SHED, Shedding};
use super::admission::{Admission, OVERLOADED, ServerLimits};
use super::auth::{AccessError, Caller, Permission};
use super::shutdown::ShutdownSignal;

/// Applies admission control, calls the backend and records latencies. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Dispatcher {
    inner: Arc<DispatcherInner>,
    frontend: Frontend,
    /// Set by [`for_caller`](Self::for_caller).
    origin: Option<Arc<Origin>>,
    /// Set by [`without_shedding`](Self::without_shedding).
    is_exempt_from_shedding: bool,
}

/// Where requests come from.
#[derive(Debug)]
struct Origin {
    caller: Caller,
    hop: Hop,
}

#[derive(Debug)]
struct DispatcherInner {
    backend: Arc<dyn Backend>,
    admission: Admission,
    shedding: Shedding,
    clock: fn() -> MonoTime,
    activity: ActivityRecorder,
    denial_hints: DenialHints,
    token_key: OnceLock<TokenKey>,
    /// Whether the node is not ready because it is cut off from its peers.
    is_isolated: AtomicBool,
    /// Set to the drain timeout when shutdown begins.
    shutdown: watch::Sender<Option<Duration>>,
}

impl Dispatcher {
    /// `clock` measures queueing delay and latency.
    pub(crate) fn new(
        backend: Arc<impl Backend>,
        limits: ServerLimits,
        clock: fn() -> MonoTime,
    ) -> Self {
        let inner = Arc::new(DispatcherInner {
            shedding: Shedding::new(backend.engine().clone(), limits.workers, clock),
            backend,
            admission: Admission::new(limits),
            clock,
            activity: ActivityRecorder::default(),
            denial_hints: DenialHints::default(),
            token_key: OnceLock::new(),
            is_isolated: AtomicBool::new(false),
            shutdown: watch::Sender::new(None),
        });
        Self {
            inner,
            frontend: Frontend::Quic,
            origin: None,
            is_exempt_from_shedding: false,
        }
    }

    /// Returns a clone that records latencies for `frontend`.
    pub(crate) fn for_frontend(&self, frontend: Frontend) -> Self {
        Self {
            frontend,
            ..self.clone()
        }
    }

    /// Returns a clone that acts for `caller`. Waiters count towards that caller's bound, and the
    /// audit log and the reports of failed checks name it.
    pub(crate) fn for_caller(&self, caller: Caller, hop: Hop) -> Self {
        Self {
            origin: Some(Arc::new(Origin { caller, hop })),
            ..self.clone()
        }
    }

    /// Returns a clone for the steps of calls that [`offer_call`](Self::offer_call) has admitted. It
    /// sheds none of them.
    pub(crate) fn without_shedding(&self) -> Self {
        Self {
            is_exempt_from_shedding: true,
            ..self.clone()
        }
    }

    /// Makes the calling thread the worker with this `index`, and measures its delay. Run it as a task
    /// of [low priority](ratelimit_core::runtime::spawn_low_priority).
    pub(crate) async fn run_marker(self, index: usize) -> Infallible {
        self.inner.shedding.run_marker(index).await
    }

    /// Returns those of `checks` that the worker has no time for, in order.
    fn shed(
        &self,
        checks: &[CheckRequest<'_>],
        terms: impl Fn(usize) -> CheckTerms,
    ) -> Vec<Refusal> {
        if self.is_exempt_from_shedding {
            return Vec::new();
        }
        self.inner.shedding.offer(checks, self.hop(), terms)
    }

    /// Admits all `checks` of one call, or sheds them all, so that none has to be rolled back.
    pub(crate) fn offer_call(
        &self,
        checks: &[CheckRequest<'_>],
        timeout: Duration,
    ) -> Result<(), WireError> {
        let load = checks.len();
        if self
            .shed(checks, |_| CheckTerms { timeout, load })
            .is_empty()
        {
            return Ok(());
        }
        let has_hot_key = checks.iter().any(|check| self.is_hot(check));
        let error = if has_hot_key { HOT_KEY } else { SHED };
        self.record_rejection(&self.policies_to_count(checks), &error);
        Err(error)
    }

    /// Whether the key of `check` has a large share of the worker's recent checks.
    pub(crate) fn is_hot(&self, check: &CheckRequest<'_>) -> bool {
        self.inner.shedding.is_hot(check)
    }

    /// Whether the node has shed checks within the last second.
    pub(crate) fn is_overloaded(&self) -> bool {
        let engine = self.backend().engine();
        engine.enter(|it| it.load().is_overloaded(self.now()))
    }

    /// Whether the disk has stalled, so that nothing can be granted.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        let engine = self.backend().engine();
        engine.enter(|it| it.committer().disk_blocks_grants())
    }

    /// Returns the results of `checks` that were not admitted because of `error`.
    pub(crate) fn refusals_of(
        &self,
        checks: &[CheckRequest<'_>],
        error: &WireError,
    ) -> Vec<CheckResult> {
        let refuse = |check| Err(blame_hot_key(error.clone(), self.is_hot(check)));
        checks.iter().map(refuse).collect()
    }

    /// Returns the error of a `command` that was not admitted because of `error`.
    pub(crate) fn refusal_of_command(
        &self,
        command: &RequestBody<'_>,
        error: WireError,
    ) -> WireError {
        let is_hot = new_check(command).is_some_and(|it| self.is_hot(it));
        blame_hot_key(error, is_hot)
    }

    /// Returns whom to name in the audit log, if the caller is known and has `permission`.
    fn authorized_actor<'a>(
        &self,
        permission: impl FnOnce(Protocol) -> Permission<'a>,
    ) -> Result<Actor, WireError> {
        let origin = self.origin.as_ref().ok_or(AccessError::NotAdmin)?;
        origin
            .caller
            .authorize(permission(origin.caller.protocol()))?;
        Ok(origin.caller.actor())
    }

    pub(crate) fn hop(&self) -> Hop {
        self.origin
            .as_ref()
            .map_or(Hop::Client, |origin| origin.hop)
    }

    fn backend(&self) -> &dyn Backend {
        &*self.inner.backend
    }

    /// Looks something up in the active policies. That works for the keys of any node.
    #[inline]
    pub(crate) fn policies<T>(&self, look_up: impl FnOnce(&Resolver) -> T) -> T {
        self.backend().engine().enter(|it| look_up(it.resolver()))
    }

    pub(crate) fn metrics_source(&self) -> &dyn MetricsSource {
        self.backend()
    }

    /// Adds to this node's recent denials what a frontend has denied by a peek or a charge. The
    /// key's owner records neither.
    pub(crate) fn record_denial(&self, check: &CheckRequest<'_>, decision: &WireDecision) {
        let engine = self.backend().engine();
        engine.enter(|engine| engine.record_denial(check, decision));
    }

    pub(crate) fn admission(&self) -> &Admission {
        &self.inner.admission
    }

    pub(crate) fn activity(&self) -> &ActivityRecorder {
        &self.inner.activity
    }

    /// Returns the traffic since the previous call.
    pub(crate) fn take_activity(&self) -> ActivitySample {
        self.policies(|active| self.activity().take(active))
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
        let load = checks.len();
        let terms = CheckTerms { timeout, load };
        let admitted = match self.admit_checks(checks, mode, terms).await {
            Ok(admitted) => admitted,
            Err(error) => return self.refusals_of(checks, &error),
        };
        let batch = CheckBatch::start(self, checks, mode, |_| admitted.terms);
        admitted.finish(batch).await
    }

    /// Admits `checks`, which the caller then starts as a [`CheckBatch`]. Waits only if the node is
    /// full.
    pub(crate) async fn admit_checks(
        &self,
        checks: &[CheckRequest<'_>],
        mode: CheckMode,
        CheckTerms { timeout, load }: CheckTerms,
    ) -> Result<AdmittedChecks, WireError> {
        let call = self.start_call(match mode {
            CheckMode::Consume => CheckPolicies::of(checks),
            CheckMode::Peek => CheckPolicies::default(),
        });
        let timeout = match self.admit(Admission::has_capacity, load, timeout).await {
            Ok(timeout) => timeout,
            Err(error) => {
                call.reject(&error);
                return Err(error);
            }
        };
        Ok(AdmittedChecks {
            call,
            terms: CheckTerms { timeout, load },
            admitted_at: self.now(),
        })
    }

    /// Admits `checks` once `admits` accepts them, and returns what is left of `timeout`.
    ///
    /// On a full node a request waits briefly, except over QUIC, whose clients and peers wait and
    /// retry by themselves.
    async fn admit(
        &self,
        admits: fn(&Admission, usize) -> bool,
        checks: usize,
        timeout: Duration,
    ) -> Result<Duration, WireError> {
        if admits(self.admission(), checks) {
            return Ok(timeout);
        }
        if self.frontend == Frontend::Quic {
            return Err(self.reject_overloaded());
        }
        // Boxed, so that this rare path does not enlarge the future of every check.
        let time_left = Box::pin(self.wait_for_room(admits, checks, timeout)).await;
        time_left.ok_or_else(|| self.reject_overloaded())
    }

    async fn wait_for_room(
        &self,
        admits: fn(&Admission, usize) -> bool,
        checks: usize,
        timeout: Duration,
    ) -> Option<Duration> {
        let _permit = self.admission().admit_waiting(checks)?;
        let deadline = self.now().plus(timeout);
        let room = self.admission().wait_until(admits, checks);
        drop(tokio::time::timeout(max_queue_wait(timeout), room).await);
        // The last release may have woken only a request that did not fit.
        admits(self.admission(), checks).then(|| self.time_until(deadline))
    }

    /// Executes a request other than a check or a peek, and resolves once its effect is durable.
    ///
    /// What belongs in the audit log is refused unless the [caller](Self::for_caller) is known.
    pub(crate) async fn command(&self, body: &RequestBody<'_>, timeout: Duration) -> ResponseBody {
        let admitted = match body {
            // The wait queues have their own bounds.
            RequestBody::Wait { .. } => Ok(timeout),
            _ => self.admit(Admission::has_capacity, 1, timeout).await,
        };
        match admitted {
            Ok(timeout) => start_command(self, body, self.now(), timeout).await,
            Err(error) => {
                let policies = self.policies_to_count(body.claimed_check());
                self.record_rejection(&policies, &error);
                ResponseBody::Failed(self.refusal_of_command(body, error))
            }
        }
    }

    /// Executes an admin request for the [caller](Self::for_caller). It bypasses admission control,
    /// so that an overloaded node can still be operated.
    pub(crate) async fn admin(&self, request: &AdminRequest<'_>) -> AdminResponse {
        let open = self.admission().open_connections();
        match self.authorized_actor(|_| Permission::AdministerAll) {
            Ok(actor) => self.backend().admin(request, &actor, open).await,
            Err(error) => AdminResponse::Failed(error),
        }
    }

    /// Asks this node about itself, as a probe does.
    pub(crate) async fn call_node<T>(&self, call: AdminCall<'_, T>) -> Result<T, CallError> {
        let open = self.admission().open_connections();
        let response = self
            .backend()
            .admin(call.request(), &Actor::THIS_NODE, open);
        call.result(response.await)
    }

    /// Builds the reply to a hello that negotiated protocol `version`.
    pub(crate) fn welcome(&self, version: u16) -> Welcome {
        Welcome {
            max_in_flight: u32::try_from(self.limits().max_in_flight).unwrap_or(u32::MAX),
            ..self.backend().welcome(version)
        }
    }

    /// Stops accepting connections and requests. Requests that were already read have `drain` to
    /// complete. Waiters are answered with `Unavailable` at once, so that they go to another node
    /// instead of delaying the shutdown.
    ///
    /// A later call can only shorten the drain, and its timeout counts from that call.
    pub(crate) fn shutdown(&self, drain: Duration) {
        self.inner.shutdown.send_if_modified(|current| {
            let is_shorter = current.is_none_or(|current| drain < current);
            if is_shorter {
                *current = Some(drain);
            }
            is_shorter
        });
    }

    pub(crate) fn set_isolated(&self, is_isolated: bool) {
        self.inner.is_isolated.store(is_isolated, Ordering::Relaxed);
    }

    /// Whether to end a TCP connection that carries checks, once they are answered, so that its
    /// client chooses a node again.
    ///
    /// A load balancer sends no new connections to a node that is cut off from its peers, but it
    /// never moves an old one. The node goes on answering, because it may be the only survivor.
    pub(crate) fn should_reconnect(&self, opened_at: MonoTime) -> bool {
        self.inner.is_isolated.load(Ordering::Relaxed)
            && self.now().since(opened_at) >= self.limits().isolated_connection_age
    }

    /// Returns a signal that [`Self::shutdown`] triggers.
    pub(crate) fn shutdown_signal(&self) -> ShutdownSignal {
        ShutdownSignal::new(self.inner.shutdown.subscribe())
    }

    /// Counts all of `checks` or none. If the future is dropped, several checks finish in the
    /// background.
    pub(crate) async fn check_atomic(
        &self,
        checks: &[CheckRequest<'_>],
        timeout: Duration,
    ) -> Vec<CheckResult> {
        // A single check has nothing to roll back.
        if checks.len() == 1 {
            return self.decide(checks, CheckMode::Consume, timeout).await;
        }
        if let Err(error) = self.offer_call(checks, timeout) {
            return vec![Err(error); checks.len()];
        }
        let backend = Arc::new(self.without_shedding());
        api::check_atomic(backend, checks, timeout).await.results
    }

    /// Returns the key of the cluster's reservation tokens.
    pub(crate) fn token_key(&self) -> &TokenKey {
        let derive = || {
            let welcome = self.welcome(VERSIONS.1);
            TokenKey::new(welcome.cluster, &welcome.key_secret)
        };
        self.inner.token_key.get_or_init(derive)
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
        self.record_overload();
        OVERLOADED
    }

    /// Counts a request or connection that was rejected because a limit was reached.
    pub(crate) fn record_overload(&self) {
        let engine = self.backend().engine();
        engine.enter(|engine| engine.counters().record_overload());
    }

    /// The policies under which to count the outcomes of `checks`. Only the node that the client is
    /// connected to counts them.
    #[inline]
    pub(crate) fn policies_to_count<'a>(
        &self,
        checks: impl IntoIterator<Item = &'a CheckRequest<'a>>,
    ) -> CheckPolicies {
        match self.hop() {
            Hop::Client => CheckPolicies::of(checks),
            Hop::Relayed | Hop::Forwarded => CheckPolicies::default(),
        }
    }

    /// Validates a check that will not be started if it is invalid, and then records its outcome.
    #[inline]
    pub(crate) fn validate(&self, check: &CheckRequest<'_>) -> Result<(), WireError> {
        self.policies(|it| it.validate(check))
            .inspect_err(|error| self.record_rejection(&CheckPolicies::of([check]), error))
    }

    /// Records that all checks of a request have got `error` without being started.
    pub(crate) fn record_rejection(&self, policies: &CheckPolicies, error: &WireError) {
        let outcomes = iter::repeat(CallerOutcome::of_error(error));
        self.record([(policies, outcomes)], None);
    }

    /// Records that the node had no room to read a request with checks. Its caller must have been
    /// authenticated, so that strangers cannot set off an alert.
    pub(crate) fn record_unread(&self) {
        self.record_failure(FailureReason::Overloaded, "");
    }

    /// Records a request that has failed as a whole, as one check of `policy`.
    pub(crate) fn record_failure(&self, reason: FailureReason, policy: &str) {
        let outcome = CallerOutcome::Failed(reason);
        self.record([(&CheckPolicies::single(policy), [outcome])], None);
    }

    /// Fails unless `caller` may check keys of `policy`. That is a failed check if the caller has a
    /// valid credential. Otherwise it is a stranger, who must not be able to set off an alert.
    ///
    /// If no such policy exists, the operator is told that, because permitting it would not help.
    /// The caller gets the same error either way. The name of an inline limit needs no policy.
    #[inline]
    pub(crate) fn authorize_check(
        &self,
        caller: &Caller,
        policy: &str,
        is_inline: bool,
    ) -> Result<(), AccessError> {
        let verdict = caller.authorize(Permission::Check(policy));
        if verdict.is_err() && caller.has_credential() {
            let reason = if is_inline || self.policies(|it| it.has_policy(policy)) {
                FailureReason::NotPermitted
            } else {
                FailureReason::UnknownPolicy
            };
            let dispatcher = self.for_caller(caller.clone(), Hop::Client);
            dispatcher.record_failure(reason, policy);
        }
        verdict
    }

    fn start_call(&self, policies: CheckPolicies) -> InFlightCall {
        InFlightCall {
            dispatcher: self.clone(),
            policies,
        }
    }

    /// Records how the checks of `requests` have ended, and their latency since they `arrived`.
    ///
    /// Pass `None` for requests that were not started, because quick rejections would hide an
    /// overload.
    pub(crate) fn record<'a>(
        &self,
        requests: impl IntoIterator<Item = (&'a CheckPolicies, impl IntoIterator<Item = CallerOutcome>)>,
        arrived: Option<MonoTime>,
    ) {
        let latency = arrived.map(|arrived| self.now().since(arrived));
        let caller = self.origin.as_ref().map(|origin| &origin.caller);
        let lacks_limit =
            |name: &str| self.policies(|it| it.has_concurrency_limit(name)) == Ok(false);
        self.activity()
            .record(self.frontend, caller, requests, latency, lacks_limit);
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
                CommandResponse::Ready(response) => response.release_rollback().into_result(),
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

    /// The task continues a request, so its panics are contained too.
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        // A call that has panicked may be wrong about which grants it still holds. Rolling one back
        // twice would let its key exceed the limit, so they all stay counted.
        if std::thread::panicking() {
            return;
        }
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(Contained::new(task));
        }
    }
}

/// Checks for which [`Dispatcher::admit_checks`] has found room.
pub(crate) struct AdmittedChecks {
    call: InFlightCall,
    /// Its timeout is what the wait for room has left.
    pub(crate) terms: CheckTerms,
    admitted_at: MonoTime,
}

impl AdmittedChecks {
    /// Waits for the results of their `batch`, and records them.
    pub(crate) async fn finish(self, batch: CheckBatch) -> Vec<CheckResult> {
        let results = batch
            .finish(&self.call.dispatcher, self.terms.timeout)
            .await;
        let outcomes = results.iter().map(CallerOutcome::of);
        self.call.finish(outcomes, self.admitted_at);
        results
    }
}

/// Checks whose caller is waiting. They are not counted if it hangs up, and fail if there is a panic.
struct InFlightCall {
    dispatcher: Dispatcher,
    policies: CheckPolicies,
}

impl InFlightCall {
    fn reject(mut self, error: &WireError) {
        let policies = mem::take(&mut self.policies);
        self.dispatcher.record_rejection(&policies, error);
    }

    fn finish(mut self, outcomes: impl IntoIterator<Item = CallerOutcome>, arrived: MonoTime) {
        let policies = mem::take(&mut self.policies);
        self.dispatcher
            .record([(&policies, outcomes)], Some(arrived));
    }
}

impl Drop for InFlightCall {
    fn drop(&mut self) {
        if !self.policies.is_empty() && std::thread::panicking() {
            self.dispatcher
                .record_rejection(&self.policies, &WireError::Internal);
        }
    }
}

/// The check in `command`, if it asks to begin work. A charge reports work that has been done.
const fn new_check<'a, 'b>(command: &'a RequestBody<'b>) -> Option<&'a CheckRequest<'b>> {
    match command {
        RequestBody::Charge(_) => None,
        _ => command.claimed_check(),
    }
}

/// A hot key that meets one of this node's full queues gets the error that never fails open, as it
/// does when it is shed. The retry delay stays short, because a mere burst can fill a queue.
fn blame_hot_key(error: WireError, is_hot: bool) -> WireError {
    match error {
        WireError::Overloaded { retry_ms } if is_hot && error == OVERLOADED => {
            WireError::KeyOverloaded { retry_ms }
        }
        _ => error,
    }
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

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
//! The [`Gate`] takes the first step, and the [`Recorder`] the last. [`backend`] is the interface to
//! the limiter. Apart from requests for keys, there are [`AdminRequests`] and the [`Lifecycle`].

pub(crate) mod activity;
mod admin;
pub(crate) mod backend;
mod checks;
mod command;
mod failing_callers;
mod gate;
mod lifecycle;
mod origin;
mod provisional;
mod recorder;
mod shedding;

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use ratelimit_cluster::proxy::{CommandResponse, Hop};
use ratelimit_core::api;
use ratelimit_core::api::{BoxFuture, DenialHints, KeyBackend, TokenKey};
use ratelimit_core::protocol::batch::CheckKind;
use ratelimit_core::protocol::client::{CheckRequest, RequestBody, ResponseBody, WireDecision};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::hello::{VERSIONS, Welcome};
use ratelimit_core::runtime::containment::Contained;
use ratelimit_core::types::MonoTime;
use ratelimit_engine::{CheckMode, CheckResult, CommitBarrier, Engine, Resolver};
use tokio::runtime::Handle;
use tokio::task::yield_now;

use self::activity::{ActivityRecorder, CallerOutcome, CheckPolicies, Frontend};
use self::admin::AdminRequests;
use self::backend::{Backend, Guarded, MetricsSource};
pub(crate) use self::checks::{
    AdmittedChecks, CheckBatch, MAX_WAIT_FOR_BATCH, PartialResults, ResultTask,
};
pub(crate) use self::command::{contain_command, start_command};
use self::gate::Gate;
use self::lifecycle::Lifecycle;
use self::origin::Origin;
pub(crate) use self::provisional::start_provisional;
use self::recorder::Recorder;
pub(crate) use self::shedding::CheckTerms;
use self::shedding::Shedding;
use super::admission::{Admission, ServerLimits};
use super::auth::Caller;

/// Takes the requests of one [`Origin`] to the backend. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Dispatcher {
    inner: Arc<DispatcherInner>,
    origin: Origin,
    /// Set by [`without_shedding`](Self::without_shedding).
    is_exempt_from_shedding: bool,
}

#[derive(Debug)]
struct DispatcherInner {
    backend: Arc<dyn Backend>,
    /// That of `backend`, without a virtual call.
    engine: Guarded<Engine>,
    admission: Admission,
    shedding: Shedding,
    clock: fn() -> MonoTime,
    activity: ActivityRecorder,
    denial_hints: DenialHints,
    token_key: OnceLock<TokenKey>,
    lifecycle: Lifecycle,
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
            lifecycle: Lifecycle::new(limits.isolated_connection_age, clock),
            engine: backend.engine().clone(),
            backend,
            admission: Admission::new(limits),
            clock,
            activity: ActivityRecorder::default(),
            denial_hints: DenialHints::default(),
            token_key: OnceLock::new(),
        });
        Self {
            inner,
            origin: Origin::UNKNOWN_CLIENT,
            is_exempt_from_shedding: false,
        }
    }

    /// Returns a clone that records latencies for `frontend`.
    pub(crate) fn for_frontend(&self, frontend: Frontend) -> Self {
        Self {
            origin: self.origin.with_frontend(frontend),
            ..self.clone()
        }
    }

    /// Returns a clone that acts for `caller`. Waiters count towards that caller's bound, and the
    /// audit log and the reports of failed checks name it.
    pub(crate) fn for_caller(&self, caller: Caller, hop: Hop) -> Self {
        Self {
            origin: self.origin.with_caller(caller, hop),
            ..self.clone()
        }
    }

    /// Returns a clone for the steps of calls that [`offer_call`](Gate::offer_call) has admitted. It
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

    #[inline]
    pub(crate) fn gate(&self) -> Gate<'_> {
        Gate {
            admission: &self.inner.admission,
            shedding: &self.inner.shedding,
            is_exempt_from_shedding: self.is_exempt_from_shedding,
            engine: &self.inner.engine,
            origin: &self.origin,
            clock: self.inner.clock,
            recorder: self.recorder(),
        }
    }

    #[inline]
    pub(crate) fn recorder(&self) -> Recorder<'_> {
        Recorder {
            activity: &self.inner.activity,
            engine: &self.inner.engine,
            origin: &self.origin,
            clock: self.inner.clock,
        }
    }

    pub(crate) fn admin(&self) -> AdminRequests<'_> {
        AdminRequests {
            backend: self.backend(),
            admission: self.admission(),
            origin: &self.origin,
        }
    }

    pub(crate) fn lifecycle(&self) -> &Lifecycle {
        &self.inner.lifecycle
    }

    pub(crate) const fn hop(&self) -> Hop {
        self.origin.hop()
    }

    /// Whether the disk has stalled, so that nothing can be granted.
    pub(crate) fn is_disk_stalled(&self) -> bool {
        let engine = &self.inner.engine;
        engine.enter(|it| it.committer().disk_blocks_grants())
    }

    fn backend(&self) -> &dyn Backend {
        &*self.inner.backend
    }

    /// Looks something up in the active policies. That works for the keys of any node.
    #[inline]
    pub(crate) fn policies<T>(&self, look_up: impl FnOnce(&Resolver) -> T) -> T {
        self.inner.engine.enter(|it| look_up(it.resolver()))
    }

    pub(crate) fn metrics_source(&self) -> &dyn MetricsSource {
        self.backend()
    }

    pub(crate) fn admission(&self) -> &Admission {
        &self.inner.admission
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
        let admitted = match AdmittedChecks::admit(self, checks, mode, terms).await {
            Ok(admitted) => admitted,
            Err(error) => return self.gate().refusals_of(checks, &error),
        };
        let batch = CheckBatch::start(self, checks, mode, |_| admitted.terms);
        admitted.finish(batch).await
    }

    /// Executes a request other than a check or a peek, and resolves once its effect is durable.
    ///
    /// What belongs in the audit log is refused unless the [caller](Self::for_caller) is known.
    pub(crate) async fn command(&self, body: &RequestBody<'_>, timeout: Duration) -> ResponseBody {
        let admitted = match body {
            // The wait queues have their own bounds.
            RequestBody::Wait { .. } => Ok(timeout),
            _ => self.gate().admit(Admission::has_capacity, 1, timeout).await,
        };
        match admitted {
            Ok(timeout) => start_command(self, body, self.now(), timeout).await,
            Err(error) => {
                let policies = self.recorder().policies_to_count(body.claimed_check());
                self.recorder().record_rejection(&policies, &error);
                ResponseBody::Failed(self.gate().refusal_of_command(body, error))
            }
        }
    }

    /// Builds the reply to a hello that negotiated protocol `version`.
    pub(crate) fn welcome(&self, version: u16) -> Welcome {
        Welcome {
            max_in_flight: u32::try_from(self.limits().max_in_flight).unwrap_or(u32::MAX),
            ..self.backend().welcome(version)
        }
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
        if let Err(error) = self.gate().offer_call(checks, timeout) {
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

    fn has_tolerance(&self) -> bool {
        let engine = &self.inner.engine;
        engine.enter(|it| it.policies().current().has_tolerance())
    }

    /// Bypasses admission control, which bounds the checks that wait. These do not.
    fn grant_all_from_memory(&self, checks: &[CheckRequest<'_>]) -> Option<Vec<WireDecision>> {
        let arrived = self.now();
        let engine = &self.inner.engine;
        let grants = engine.enter(|it| it.grant_all_from_memory(checks))?;
        let outcomes = grants
            .iter()
            .map(|grant| CallerOutcome::of(&Ok(grant.clone())));
        self.recorder()
            .record([(&CheckPolicies::of(checks), outcomes)], Some(arrived));
        Some(grants)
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

/// Polls `future` once. Unlike `FutureExt::now_or_never`, this registers the current task's waker.
pub(crate) async fn poll_once<F: Future>(future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

//! Runs deferred requests on this node's own limiter without blocking the worker thread.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ratelimit_core::api::BoxFuture;
use ratelimit_core::protocol::client::{
    CallerId, CheckRequest, RequestBody, WaitContext, WaitRequest,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::listing::ListRequest;
use ratelimit_core::runtime::spawn_blocking;
use ratelimit_core::types::Slot;
use ratelimit_engine::{
    CheckMode, CheckResult, Engine, GrantTracker, NoRoom, OnEvicted, PendingDecision,
    PendingResponse, WaitPermit,
};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

/// Blocking threads that read evicted keys at once: about what a disk serves well in parallel. The
/// queue behind them is bounded by the server's in-flight limit.
const MAX_CONCURRENT_READS: usize = 8;

/// Retry hint when a request timed out in the queue for a read.
const READ_QUEUE_RETRY_MS: u32 = 50;

/// The methods of [`Engine`] that the proxy uses; see there for their contracts. Tests substitute a
/// fake.
pub trait LocalLimiter: GrantTracker + Debug + 'static {
    fn slot_of(&self, key: &str) -> Slot;

    fn serves(&self, slot: Slot) -> bool;

    fn check_batch(
        &self,
        requests: &[CheckRequest<'_>],
        mode: CheckMode,
        on_evicted: OnEvicted,
        decisions: &mut Vec<PendingDecision>,
    ) -> Vec<usize>;

    fn execute(&self, body: &RequestBody<'_>, on_evicted: OnEvicted) -> Option<PendingResponse>;

    fn list(&self, request: &ListRequest) -> Option<PendingResponse>;

    fn owner_unreachable(&self, request: &CheckRequest<'_>) -> CheckResult;

    /// Validates `check`, and returns `false` if its policy is in shadow mode.
    fn is_enforced(&self, check: &CheckRequest<'_>) -> Result<bool, WireError>;

    fn admit_waiter(&self, caller: Option<CallerId>) -> Result<WaitPermit, NoRoom>;

    fn wait<'a>(
        &'a self,
        request: &'a WaitRequest<'a>,
        context: WaitContext,
    ) -> BoxFuture<'a, Option<PendingResponse>>;

    /// Counts a request that has found no room in a queue.
    fn record_overload(&self);
}

// If a method of `Engine` is not `pub`, `Self::method` resolves to this trait and calls itself.
#[deny(unconditional_recursion)]
impl LocalLimiter for Engine {
    fn slot_of(&self, key: &str) -> Slot {
        self.resolver().slot_of(key)
    }

    fn serves(&self, slot: Slot) -> bool {
        Self::serves(self, slot)
    }

    fn check_batch(
        &self,
        requests: &[CheckRequest<'_>],
        mode: CheckMode,
        on_evicted: OnEvicted,
        decisions: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        Self::check_batch(self, requests, mode, on_evicted, decisions)
    }

    fn execute(&self, body: &RequestBody<'_>, on_evicted: OnEvicted) -> Option<PendingResponse> {
        self.commands().execute(body, on_evicted)
    }

    fn list(&self, request: &ListRequest) -> Option<PendingResponse> {
        Self::list(self, request)
    }

    fn owner_unreachable(&self, request: &CheckRequest<'_>) -> CheckResult {
        Self::owner_unreachable(self, request)
    }

    fn is_enforced(&self, check: &CheckRequest<'_>) -> Result<bool, WireError> {
        self.resolver().validate(check)?;
        self.resolver().is_enforced(&check.target.policy)
    }

    fn admit_waiter(&self, caller: Option<CallerId>) -> Result<WaitPermit, NoRoom> {
        self.waiters().admit(caller)
    }

    fn wait<'a>(
        &'a self,
        request: &'a WaitRequest<'a>,
        context: WaitContext,
    ) -> BoxFuture<'a, Option<PendingResponse>> {
        Box::pin(Self::wait(self, request, context))
    }

    fn record_overload(&self) {
        self.counters().record_overload();
    }
}

/// Runs the local limiter's disk reads on blocking threads, with a timeout.
#[derive(Debug)]
pub(super) struct LocalExecutor {
    limiter: Arc<dyn LocalLimiter>,
    read_permits: Arc<Semaphore>,
}

impl LocalExecutor {
    pub(super) fn new(limiter: Arc<dyn LocalLimiter>) -> Self {
        Self {
            limiter,
            read_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_READS)),
        }
    }

    pub(super) fn limiter(&self) -> &dyn LocalLimiter {
        &*self.limiter
    }

    /// Runs `work`, which may read from disk, on a blocking thread.
    ///
    /// # Errors
    /// - [`WireError::Overloaded`] if no thread became free soon enough. Nothing was done.
    /// - [`WireError::ResponseLost`] if it timed out afterwards. It may still complete.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        timeout: Duration,
        work: impl FnOnce(&dyn LocalLimiter) -> T + Send + 'static,
    ) -> Result<T, WireError> {
        let limiter = Arc::clone(&self.limiter);
        let read_permits = Arc::clone(&self.read_permits);
        let started = Arc::new(AtomicBool::new(false));
        let set_started = Arc::clone(&started);

        // A separate task, because the caller may not be polled for a while and must not sit on a
        // permit meanwhile. The `JoinSet` aborts it if the caller gives up before it starts.
        let mut task = JoinSet::new();
        task.spawn(async move {
            let acquire = read_permits.acquire_owned();
            // Longer than in other queues, because one large batch can fill this one by itself.
            let permit = tokio::time::timeout(timeout / 2, acquire).await.ok()?;
            set_started.store(true, Ordering::Release);
            spawn_blocking(move || {
                let output = work(&*limiter);
                drop(permit);
                output
            })
            .await
            .ok()
        });

        match tokio::time::timeout(timeout, task.join_next()).await {
            Ok(Some(Ok(Some(output)))) => Ok(output),
            Ok(_) | Err(_) if !started.load(Ordering::Acquire) => Err(WireError::Overloaded {
                retry_ms: READ_QUEUE_RETRY_MS,
            }),
            Ok(_) | Err(_) => Err(WireError::ResponseLost),
        }
    }
}

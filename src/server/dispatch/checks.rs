//! A batch of checks, from the moment that it is decided until its results may be sent.

use std::future::ready;
use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ratelimit_cluster::proxy::{BoxedTask, DeferredCheck, DeferredResults};
use ratelimit_core::policy::Durability;
use ratelimit_core::protocol::client::CheckRequest;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::containment::Mutex;
use ratelimit_core::types::{Backoff, MonoTime};
use ratelimit_engine::{CheckMode, CheckResult, CommitBarrier, PendingDecision};

use super::activity::{CallerOutcome, CheckPolicies};
use super::backend::Backend;
use super::gate::blame_hot_key;
use super::recorder::InFlightCall;
use super::shedding::{CheckTerms, Refusal};
use super::{Dispatcher, poll_once};
use crate::admission::{Admission, Permit};

/// How long a check on a stream waits for others of its batch or request once it is ready. They may
/// come from different callers, and a slot without a quorum must not delay other slots. Nearly all
/// checks of a request finish closer together, and answering them as a whole is cheaper.
pub(crate) const MAX_WAIT_FOR_BATCH: Duration = Duration::from_millis(5);

/// The quorum timeout with which a wait ends as soon as this node has stored the commits.
pub(super) const OWN_COPY_ONLY: Option<Duration> = Some(Duration::ZERO);

/// The intervals at which unfinished grants are examined one by one.
const GRANT_POLL_BACKOFF: Backoff = Backoff::new(MAX_WAIT_FOR_BATCH, MAX_GRANT_POLL_INTERVAL);
const MAX_GRANT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Yields final results by their index in the batch, and further tasks for its other checks.
pub(crate) type ResultTask = BoxedTask<DeferredResults>;

/// Checks for which the node has room, and which the caller then starts as a [`CheckBatch`].
pub(crate) struct AdmittedChecks {
    call: InFlightCall,
    /// Its timeout is what the wait for room has left.
    pub(crate) terms: CheckTerms,
    admitted_at: MonoTime,
}

impl AdmittedChecks {
    /// Admits `checks`, or records their rejection. Waits only if the node is full.
    pub(crate) async fn admit(
        dispatcher: &Dispatcher,
        checks: &[CheckRequest<'_>],
        mode: CheckMode,
        CheckTerms { timeout, load }: CheckTerms,
    ) -> Result<Self, WireError> {
        let policies = match mode {
            CheckMode::Consume => CheckPolicies::of(checks),
            CheckMode::Peek => CheckPolicies::default(),
        };
        let call = InFlightCall::start(dispatcher, policies);
        let admitted = dispatcher
            .gate()
            .admit(Admission::has_capacity, load, timeout);
        match admitted.await {
            Ok(timeout) => Ok(Self {
                call,
                terms: CheckTerms { timeout, load },
                admitted_at: dispatcher.now(),
            }),
            Err(error) => {
                call.reject(&error);
                Err(error)
            }
        }
    }

    /// Waits for the results of their `batch`, and records them.
    pub(crate) async fn finish(self, batch: CheckBatch) -> Vec<CheckResult> {
        let results = batch
            .finish(self.call.dispatcher(), self.terms.timeout)
            .await;
        let outcomes = results.iter().map(CallerOutcome::of);
        self.call.finish(outcomes, self.admitted_at);
        results
    }
}

/// Checks that have been decided here, or deferred to another node or a disk read.
pub(crate) struct CheckBatch {
    /// One per check. Those in `unfinished` are `Unavailable`, so that a lost task grants nothing.
    decisions: Vec<PendingDecision>,
    /// The indices of the checks whose results come from `tasks`.
    unfinished: Vec<usize>,
    tasks: Vec<ResultTask>,
}

/// The outcome of [`CheckBatch::finish_early`].
pub(crate) struct PartialResults {
    /// One per check. All are final, except for the placeholders at `unfinished`.
    pub(crate) results: Vec<CheckResult>,
    /// In ascending order.
    pub(crate) unfinished: Vec<usize>,
    /// Together they yield each unfinished result exactly once.
    pub(crate) tasks: Vec<ResultTask>,
}

impl CheckBatch {
    /// Decides, defers or sheds `checks`, which have been authorized and admitted. `terms` describes
    /// the check at an index.
    pub(crate) fn start(
        dispatcher: &Dispatcher,
        checks: &[CheckRequest<'_>],
        mode: CheckMode,
        terms: impl Fn(usize) -> CheckTerms,
    ) -> Self {
        let mut decisions = Vec::with_capacity(checks.len());
        let refusals = dispatcher.gate().shed(checks, &terms);
        let backend = dispatcher.backend();
        let unfinished = if refusals.is_empty() {
            backend.decide_locally(checks, mode, &mut decisions)
        } else {
            decide_except(backend, checks, mode, refusals, &mut decisions)
        };
        assert_eq!(decisions.len(), checks.len(), "one decision per check");
        if unfinished.is_empty() {
            let tasks = Vec::new();
            return Self {
                decisions,
                unfinished,
                tasks,
            };
        }

        let mut deferred = Vec::with_capacity(unfinished.len());
        for &index in &unfinished {
            decisions[index] = PendingDecision::PLACEHOLDER;
            let request = &checks[index];
            let CheckTerms { timeout, load } = terms(index);
            deferred.push(DeferredCheck {
                request,
                mode,
                timeout,
                load,
            });
        }
        let tasks = defer(dispatcher, &deferred, unfinished.clone());
        Self {
            decisions,
            unfinished,
            tasks,
        }
    }

    /// A batch of `checks` that have all failed with `error`.
    pub(crate) fn failed(checks: usize, error: WireError) -> Self {
        Self {
            decisions: vec![PendingDecision::failed(error); checks],
            unfinished: Vec::new(),
            tasks: Vec::new(),
        }
    }

    /// The ascending indices of the checks that were deferred, and so have not taken effect yet.
    pub(crate) fn deferred(&self) -> &[usize] {
        &self.unfinished
    }

    /// Copies the decisions at `range` for a [provisional response](super::start_provisional).
    /// Returns `None` if one of them was deferred, or if none has to wait.
    pub(crate) fn pending_decisions(&self, range: Range<usize>) -> Option<Vec<PendingDecision>> {
        let deferred_before = |end| self.unfinished.partition_point(|&index| index < end);
        let is_decided = deferred_before(range.start) == deferred_before(range.end);
        let decisions = &self.decisions[range];
        (is_decided && has_barrier(decisions)).then(|| decisions.to_vec())
    }

    /// Waits for all results. A grant that is not durable within `timeout` is replaced.
    async fn finish(mut self, dispatcher: &Dispatcher, timeout: Duration) -> Vec<CheckResult> {
        let barriers = PendingDecision::barriers(&self.decisions);
        let local_checks = self.decisions.len() - self.unfinished.len();
        let durable = dispatcher.wait_durable(&barriers, local_checks, timeout);

        if self.tasks.is_empty() {
            durable.await;
        } else {
            let _buffered = dispatcher.admission().track_buffered(self.decisions.len());
            // The local commit and the requests to other nodes overlap.
            tokio::join!(durable, self.run_tasks());
        }

        let grants = dispatcher.backend().grants();
        PendingDecision::release_all(self.decisions, grants)
    }

    /// Waits only for the local commit, so that a QUIC stream can go on reading. The other results
    /// are *unfinished*, and come from tasks: deferred checks, and grants that wait for an fsync or for
    /// replicas.
    ///
    /// `deadline` tells when the grant at an index is replaced if it is still not durable.
    pub(crate) async fn finish_early(
        mut self,
        dispatcher: &Dispatcher,
        deadline: impl Fn(usize) -> MonoTime,
    ) -> PartialResults {
        let needs_fsync = |barrier: &CommitBarrier| barrier.durability == Durability::Fsync;
        self.finish_in_task(dispatcher, needs_fsync, &deadline);

        let grants = dispatcher.backend().grants();
        if has_barrier(&self.decisions) {
            self.start_tasks().await;
            PendingDecision::wait_all(&mut self.decisions, grants, OWN_COPY_ONLY).await;
            for decision in &mut self.decisions {
                decision.try_release(grants, false);
            }
            self.finish_in_task(dispatcher, |_| true, &deadline);
        }

        // Each barrier has now been reached, or has moved to a task together with its grant.
        PartialResults {
            results: PendingDecision::release_all(self.decisions, grants),
            unfinished: self.unfinished,
            tasks: self.tasks,
        }
    }

    /// Runs the tasks to completion, and stores their results.
    async fn run_tasks(&mut self) {
        let mut tasks: FuturesUnordered<_> = self.tasks.drain(..).collect();
        while let Some(done) = tasks.next().await {
            tasks.extend(done.remaining);
            for (index, result) in done.results {
                self.decisions[index] = PendingDecision::new(result, None);
            }
        }
    }

    /// Polls each task once, so that its request is under way while the batch is committed.
    async fn start_tasks(&mut self) {
        for task in &mut self.tasks {
            if let Some(done) = poll_once(&mut *task).await {
                *task = Box::pin(ready(done));
            }
        }
    }

    /// Moves the grants whose barrier `is_slow` to a task.
    fn finish_in_task(
        &mut self,
        dispatcher: &Dispatcher,
        is_slow: impl Fn(&CommitBarrier) -> bool,
        deadline: impl Fn(usize) -> MonoTime,
    ) {
        let mut grants = UnfinishedGrants::default();
        for (index, decision) in self.decisions.iter_mut().enumerate() {
            if decision.barrier().is_some_and(&is_slow) {
                self.unfinished.push(index);
                let pending = mem::replace(decision, PendingDecision::PLACEHOLDER);
                grants.push(index, pending, deadline(index));
            }
        }
        if !grants.decisions.is_empty() {
            self.unfinished.sort_unstable();
            self.tasks.push(release_grants(
                dispatcher.clone(),
                grants,
                GRANT_POLL_BACKOFF,
            ));
        }
    }
}

/// Like [`Backend::decide_locally`], but the checks in `refusals` get their errors instead.
#[cold]
fn decide_except(
    backend: &dyn Backend,
    checks: &[CheckRequest<'_>],
    mode: CheckMode,
    refusals: Vec<Refusal>,
    decisions: &mut Vec<PendingDecision>,
) -> Vec<usize> {
    let is_refused = |index: &usize| refusals.binary_search_by_key(index, |it| it.0).is_ok();
    let indices: Vec<usize> = (0..checks.len()).filter(|it| !is_refused(it)).collect();
    decisions.resize(checks.len(), PendingDecision::PLACEHOLDER);
    for (index, error) in refusals {
        decisions[index] = PendingDecision::failed(error);
    }
    if indices.is_empty() {
        return Vec::new();
    }

    let admitted: Vec<_> = indices.iter().map(|&it| checks[it].clone()).collect();
    let mut decided = Vec::with_capacity(admitted.len());
    let unfinished = backend.decide_locally(&admitted, mode, &mut decided);
    for (&index, decision) in indices.iter().zip(decided) {
        decisions[index] = decision;
    }
    unfinished
        .into_iter()
        .map(|position| indices[position])
        .collect()
}

fn has_barrier(decisions: &[PendingDecision]) -> bool {
    decisions.iter().any(|pending| pending.barrier().is_some())
}

/// Returns the tasks that decide `checks`, which are at `indices` of their batch, or that fail them
/// with `Overloaded` if the node has deferred too many others.
fn defer(
    dispatcher: &Dispatcher,
    checks: &[DeferredCheck<'_>],
    indices: Vec<usize>,
) -> Vec<ResultTask> {
    // These do nothing until they are polled.
    let tasks = dispatcher.backend().defer(checks, dispatcher.hop());
    let entries: Vec<_> = std::iter::zip(indices, checks)
        .map(|(index, check)| BatchEntry {
            index,
            is_hot: dispatcher.gate().is_hot(check.request),
        })
        .collect();
    if dispatcher.admission().can_defer(checks.len()) {
        return Deferral::new(dispatcher, entries).track(tasks);
    }

    let timeouts = checks.iter().map(|check| check.timeout);
    let timeout = timeouts.min().unwrap_or_default();
    let dispatcher = dispatcher.clone();
    let once_admitted = async move {
        let admitted = dispatcher
            .gate()
            .admit(Admission::can_defer, entries.len(), timeout);
        match admitted.await {
            Ok(_) => DeferredResults {
                results: Vec::new(),
                remaining: Deferral::new(&dispatcher, entries).track(tasks),
            },
            Err(error) => {
                let refusals = entries.iter().map(|it| it.restore(Err(error.clone())));
                refusals.collect::<Vec<_>>().into()
            }
        }
    };
    vec![Box::pin(once_admitted)]
}

/// What the backend does not know about a deferred check.
#[derive(Debug, Clone, Copy)]
struct BatchEntry {
    /// Its index in the batch. The backend numbers the deferred checks from 0 instead.
    index: usize,
    is_hot: bool,
}

impl BatchEntry {
    /// Returns the check's `result` as its batch needs it.
    fn restore(self, result: CheckResult) -> (usize, CheckResult) {
        let result = result.map_err(|error| blame_hot_key(error, self.is_hot));
        (self.index, result)
    }
}

/// The deferred checks of one batch.
struct Deferral {
    entries: Vec<BatchEntry>,
    /// Counts those that are still undecided.
    permit: Mutex<Permit>,
}

impl Deferral {
    fn new(dispatcher: &Dispatcher, entries: Vec<BatchEntry>) -> Arc<Self> {
        let permit = Mutex::new(dispatcher.admission().track_deferred(entries.len()));
        Arc::new(Self { entries, permit })
    }

    /// Makes the backend's `tasks` report batch indices, and release their share of the permit.
    fn track(self: &Arc<Self>, tasks: Vec<BoxedTask<DeferredResults>>) -> Vec<ResultTask> {
        let track_one = |task: BoxedTask<DeferredResults>| -> ResultTask {
            let deferral = Arc::clone(self);
            Box::pin(async move {
                let done = task.await;
                deferral.permit.lock().release(done.results.len());
                let restore = |(index, result): (usize, _)| deferral.entries[index].restore(result);
                DeferredResults {
                    results: done.results.into_iter().map(restore).collect(),
                    remaining: deferral.track(done.remaining),
                }
            })
        };
        tasks.into_iter().map(track_one).collect()
    }
}

/// Local decisions that wait for an fsync or for replicas.
#[derive(Default)]
struct UnfinishedGrants {
    decisions: Vec<PendingDecision>,
    /// For each decision, its index in the batch and its deadline.
    checks: Vec<(usize, MonoTime)>,
}

impl UnfinishedGrants {
    fn push(&mut self, index: usize, pending: PendingDecision, deadline: MonoTime) {
        self.decisions.push(pending);
        self.checks.push((index, deadline));
    }
}

/// Returns the task that waits for `grants`. If they are not all durable within the next interval,
/// it yields those that are durable or out of time, and the others wait again, for longer.
fn release_grants(
    dispatcher: Dispatcher,
    mut grants: UnfinishedGrants,
    mut intervals: Backoff,
) -> ResultTask {
    let now = dispatcher.now();
    let times_left = grants
        .checks
        .iter()
        .map(|(_, deadline)| deadline.since(now));
    // A lone grant holds up no other, so it is examined only to notice a storage failure. A timer
    // of a few milliseconds would wake tokio's driver, which costs a system call.
    let longest_interval = if grants.checks.len() == 1 {
        MAX_GRANT_POLL_INTERVAL
    } else {
        intervals.next_delay()
    };
    let interval = times_left.fold(longest_interval, Duration::min);
    let permit = dispatcher.admission().track_in_flight(grants.checks.len());
    Box::pin(async move {
        let tracker = dispatcher.backend().grants();
        let durable = PendingDecision::wait_all(&mut grants.decisions, tracker, None);
        tokio::time::timeout(interval, durable).await.ok();
        drop(permit);

        let now = dispatcher.now();
        let mut results = Vec::new();
        let mut waiting = UnfinishedGrants::default();
        for (mut pending, (index, deadline)) in grants.decisions.into_iter().zip(grants.checks) {
            if pending.try_release(tracker, deadline <= now) {
                results.push((index, pending.release(tracker)));
            } else {
                waiting.push(index, pending, deadline);
            }
        }

        let mut remaining = Vec::new();
        if !waiting.decisions.is_empty() {
            remaining.push(release_grants(dispatcher, waiting, intervals));
        }
        DeferredResults { results, remaining }
    })
}

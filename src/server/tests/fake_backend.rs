//! The fake behind the tests of the frontends and of forwarding.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crossbeam::channel::{Receiver, Sender, bounded};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use ratelimit_cluster::audit::Actor;
use ratelimit_cluster::proxy::{
    BoxedTask, CommandResponse, DeferredCheck, DeferredResults, Hop, LocalLimiter, RequestRouter,
};
use ratelimit_core::policy::{Durability, Limit, OnFailure, Policy, PolicySet};
use ratelimit_core::protocol::admin::{
    AdminRequest, AdminResponse, NodeStatus, PolicySummary, StorageHealth,
};
use ratelimit_core::protocol::client::{
    CallerId, CheckRequest, Cleared, PolicyKey, Receipt, RequestBody, ResponseBody, WaitContext,
    WaitRequest, WireDecision, WireReservation, WireSource,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::hello::{VERSIONS, Welcome};
use ratelimit_core::protocol::listing::ListRequest;
use ratelimit_core::types::{NodeId, RefundTag, SLOT_COUNT, Slot};
use ratelimit_engine::test_util::{open_engine, options};
use ratelimit_engine::{
    CheckMode, CheckResult, CommitBarrier, CommitStatus, Engine, FailsOpen, GrantTracker, NoRoom,
    NodeRole, OWNER_UNREACHABLE, OnEvicted, PendingDecision, PendingResponse, WaitPermit,
    WaitQueues,
};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use crate::dispatch::backend::{Backend, Guarded, MetricsSource, NodeMetrics};

/// How the fake answers the requests of one policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Script {
    /// Allows checks, and has nothing to store.
    Grant,
    /// Allows checks. Changes are in commit 1, and refunds in commit 2, which must be written.
    GrantAfterWrite,
    /// Like [`Self::GrantAfterWrite`], but the commit must be synced too.
    GrantAfterSync,
    /// Allows checks without their counts.
    GrantDegraded,
    Deny,
    Fail(WireError),
    /// Defers requests until their [gate opens](FakeBackend::open_gate), and then allows them.
    /// Checks and charges fail after two thirds of their timeout.
    Defer,
}

/// The last written and the last synced commit, and whether storage has failed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CommitProgress {
    pub(crate) committed: u64,
    pub(crate) synced: u64,
    pub(crate) failed: bool,
}

/// A waiter, as it has reached the limiter.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arrival {
    pub(super) cost: u64,
    pub(super) wait_ms: u32,
    pub(super) waited_ms: u32,
    pub(super) caller: Option<CallerId>,
}

/// A limiter that answers as a test has [scripted](Self::script) it, and whose commits complete when
/// the test says so.
///
/// A key names its slot: `20:a` is in slot 20, and a key without a number is in slot 0.
#[derive(Debug)]
pub(crate) struct FakeBackend {
    /// A real engine in memory, which has the policies but sees no check.
    engine: Guarded<Engine>,
    policy_set: Mutex<PolicySet>,
    scripts: Mutex<BTreeMap<String, Script>>,
    /// The id in its welcome.
    pub(super) node: Mutex<NodeId>,
    /// If this is set, deferred requests go there instead of waiting at a gate.
    pub(super) router: OnceLock<Weak<RequestRouter>>,
    /// The keys and commands whose deferred tasks may complete.
    pub(super) open_gates: watch::Sender<BTreeSet<String>>,

    progress: watch::Sender<CommitProgress>,
    /// Slots that are not served here.
    frozen_slots: Mutex<BTreeSet<u16>>,
    /// Slots that have lost their quorum.
    pub(super) in_doubt_slots: Mutex<BTreeSet<u16>>,
    /// Slots whose replicas do not respond.
    pub(super) stalled_slots: Mutex<BTreeSet<u16>>,
    /// Keys that need a disk read.
    evicted: Mutex<BTreeSet<String>>,
    /// Each message lets one disk read proceed.
    allowed_reads: (Sender<()>, Receiver<()>),
    waiter_bounds: WaitQueues,
    /// Whether waiters are granted. Each queued waiter holds a receiver.
    has_room: watch::Sender<bool>,

    pub(crate) policies: Mutex<Vec<PolicySummary>>,
    pub(crate) metrics: Mutex<NodeMetrics>,
    /// Each status query takes one permit, and blocks if there is none.
    pub(crate) status_permits: Semaphore,

    /// The size of each batch of checks. Peeks are not recorded.
    pub(crate) batches: Mutex<Vec<usize>>,
    commands: Mutex<Vec<String>>,
    /// How often each key was counted, or each kind of command executed.
    counted: Mutex<BTreeMap<String, u32>>,
    /// The number of checks in each blocking read; 1 for a command.
    pub(super) read_sizes: Mutex<Vec<usize>>,
    arrivals: Mutex<Vec<Arrival>>,
    pub(super) late_errors: Mutex<usize>,
}

pub(crate) fn welcome() -> Welcome {
    Welcome {
        version: VERSIONS.0,
        node: 1,
        cluster: 2,
        slot_count: 4096,
        key_secret: [0; 16],
        max_in_flight: 8192,
    }
}

pub(super) fn decision(allowed: bool, limit: u64) -> WireDecision {
    WireDecision {
        allowed,
        shadow_denied: false,
        limit,
        window_ms: 60_000,
        remaining: 0,
        reset_after_ms: 0,
        replenish_after_ms: 0,
        retry_after_ms: 0,
        source: WireSource::Owner,
        receipt: allowed.then_some(Receipt {
            at_ms: 1,
            tag: RefundTag([0; 4]),
        }),
        cause: None,
        limits: None,
        permanent_block: false,
    }
}

/// The fake's decision for `key`. Its limit is the key's length, so that a test can tell which
/// check a response belongs to.
pub(super) fn decision_for(allowed: bool, key: &str) -> WireDecision {
    decision(allowed, u64::try_from(key.len()).unwrap())
}

fn degraded_grant(key: &str) -> WireDecision {
    WireDecision {
        source: WireSource::Degraded,
        ..decision_for(true, key)
    }
}

/// The name under which a command is counted, and that of its gate.
const fn kind_of(command: &RequestBody<'_>) -> &'static str {
    match command {
        RequestBody::Refund { .. } | RequestBody::RefundOldest { .. } => "refund",
        RequestBody::Reserve { .. } => "reserve",
        RequestBody::Reset { .. } => "reset",
        RequestBody::Settle { .. } => "settle",
        RequestBody::Cancel { .. } => "cancel",
        RequestBody::Charge(_) => "charge",
        RequestBody::ReplicaRoutes { .. } => "routes",
        _ => "other",
    }
}

impl FakeBackend {
    /// A fake that grants the checks of `policy`, and knows no other. It serves all slots, and every
    /// commit is durable immediately.
    pub(crate) fn granting(policy: &str) -> Arc<Self> {
        let engine = open_engine(&options(None, NodeRole::Standalone), &PolicySet::default());
        let fake = Self {
            engine: Guarded::new(engine.unwrap()),
            policy_set: Mutex::default(),
            scripts: Mutex::default(),
            node: Mutex::new(NodeId(welcome().node)),
            router: OnceLock::new(),
            open_gates: watch::Sender::default(),
            progress: watch::Sender::new(CommitProgress {
                committed: u64::MAX,
                synced: u64::MAX,
                failed: false,
            }),
            frozen_slots: Mutex::default(),
            in_doubt_slots: Mutex::default(),
            stalled_slots: Mutex::default(),
            evicted: Mutex::default(),
            allowed_reads: bounded(8),
            waiter_bounds: WaitQueues::default(),
            has_room: watch::Sender::default(),
            policies: Mutex::default(),
            metrics: Mutex::default(),
            status_permits: Semaphore::new(Semaphore::MAX_PERMITS),
            batches: Mutex::default(),
            commands: Mutex::default(),
            counted: Mutex::default(),
            read_sizes: Mutex::default(),
            arrivals: Mutex::default(),
            late_errors: Mutex::default(),
        };
        fake.script(policy, Script::Grant);
        Arc::new(fake)
    }

    /// Sets the answer to the requests of `policy`, and of inline policies of that name.
    pub(crate) fn script(&self, policy: &str, script: Script) {
        self.scripts.lock().insert(policy.to_owned(), script);
        let limit: Limit = "1/s".parse().unwrap();
        self.configure(|set| {
            let entry = set.policies.entry(policy.to_owned());
            entry.or_insert_with(|| Policy::new(limit));
        });
    }

    /// Changes the active policies. Their limits have no effect.
    pub(crate) fn configure(&self, change: impl FnOnce(&mut PolicySet)) {
        let mut set = self.policy_set.lock();
        change(&mut set);
        self.engine.enter(|it| it.activate_policies(&set)).unwrap();
    }

    /// Makes a scripted `policy` fail open.
    pub(super) fn fail_open(&self, policy: &str) {
        self.configure(|set| set.policies.get_mut(policy).unwrap().on_failure = OnFailure::Allow);
    }

    pub(crate) fn update_progress(&self, change: impl FnOnce(&mut CommitProgress)) {
        self.progress.send_modify(change);
    }

    /// Writes all present and future commits.
    pub(super) fn release(&self) {
        self.update_progress(|progress| progress.committed = u64::MAX);
    }

    /// Lets the deferred tasks for this key or command complete.
    pub(crate) fn open_gate(&self, gate: &str) {
        self.open_gates
            .send_modify(|open| open.extend([gate.to_owned()]));
    }

    pub(super) fn serve(&self, slot: u16) {
        self.frozen_slots.lock().remove(&slot);
    }

    pub(super) fn freeze(&self, slot: u16) {
        self.frozen_slots.lock().insert(slot);
        self.has_room.send_modify(|_| {});
    }

    pub(super) fn freeze_all(&self) {
        self.frozen_slots.lock().extend(0..SLOT_COUNT);
    }

    pub(super) fn grant_waiters(&self) {
        self.has_room.send_replace(true);
    }

    /// Makes `key` need a disk read, which blocks until [`Self::allow_read`].
    pub(super) fn evict(&self, key: &str) {
        self.evicted.lock().insert(key.to_owned());
    }

    pub(super) fn allow_read(&self) {
        self.allowed_reads.0.send(()).unwrap();
    }

    pub(super) fn queued(&self) -> usize {
        self.has_room.receiver_count()
    }

    pub(super) fn arrivals(&self) -> Vec<Arrival> {
        self.arrivals.lock().clone()
    }

    pub(super) fn counted(&self, name: &str) -> u32 {
        self.counted.lock().get(name).copied().unwrap_or(0)
    }

    pub(super) fn total_counted(&self) -> u32 {
        self.counted.lock().values().sum()
    }

    /// Waits until the latest batch has `checks` checks.
    pub(crate) async fn wait_for_batch(&self, checks: usize) {
        while self.batches.lock().last() != Some(&checks) {
            tokio::task::yield_now().await;
        }
    }

    pub(crate) fn commands(&self) -> Vec<String> {
        self.commands.lock().clone()
    }

    pub(crate) fn batches(&self) -> Vec<usize> {
        self.batches.lock().clone()
    }

    pub(crate) fn overloads(&self) -> u64 {
        self.engine.enter(|engine| engine.status().overloaded)
    }

    fn count(&self, name: &str) {
        *self.counted.lock().entry(name.to_owned()).or_default() += 1;
    }

    /// Loads all evicted keys, once the test allows it.
    fn read(&self) {
        if !self.evicted.lock().is_empty() {
            let allowed = self.allowed_reads.1.recv_timeout(Duration::from_secs(30));
            allowed.expect("the read is blocking the thread that should allow it");
            self.evicted.lock().clear();
        }
    }

    fn script_of(&self, target: &PolicyKey<'_>) -> Script {
        let name = target.policy.name().to_owned();
        let script = self.scripts.lock().get(&name).cloned();
        script.unwrap_or(Script::Fail(WireError::UnknownPolicy { name }))
    }

    fn fails_open(&self, target: &PolicyKey<'_>) -> bool {
        let resolver = self.engine.enter(|engine| engine.resolver());
        resolver.fails_open(&target.policy) == Ok(true)
    }

    fn can_decide(&self, target: &PolicyKey<'_>) -> bool {
        self.serves(self.slot_of(target.key))
            && !self.evicted.lock().contains(target.key)
            && self.script_of(target) != Script::Defer
    }

    fn result_of(&self, target: &PolicyKey<'_>) -> CheckResult {
        match self.script_of(target) {
            Script::Fail(error) => Err(error),
            Script::GrantDegraded => Ok(degraded_grant(target.key)),
            script => Ok(decision_for(script != Script::Deny, target.key)),
        }
    }

    fn barrier(&self, target: &PolicyKey<'_>, commit: u64) -> Option<CommitBarrier> {
        let durability = match self.script_of(target) {
            Script::GrantAfterWrite => Durability::Process,
            Script::GrantAfterSync => Durability::Fsync,
            _ => return None,
        };
        Some(CommitBarrier {
            commit,
            durability,
            slot: self.slot_of(target.key),
            fails_open: if self.fails_open(target) {
                FailsOpen::InOutage
            } else {
                FailsOpen::Never
            },
        })
    }

    fn response_to(&self, command: &RequestBody<'_>) -> ResponseBody {
        match command {
            RequestBody::Refund { cost, .. } | RequestBody::RefundOldest { cost, .. } => {
                ResponseBody::Refunded { permits: *cost }
            }
            RequestBody::Reserve { check, terms, .. } => ResponseBody::Reserved {
                decision: decision_for(true, check.target.key),
                reservation: Some(WireReservation {
                    id: terms.id,
                    ttl_ms: terms.ttl_ms.unwrap_or(60_000),
                }),
            },
            RequestBody::Charge(check) => match self.result_of(&check.target) {
                Ok(decision) if decision.source == WireSource::Degraded => {
                    ResponseBody::Failed(OWNER_UNREACHABLE)
                }
                Ok(decision) => ResponseBody::Charged { decision },
                Err(error) => ResponseBody::Failed(error),
            },
            RequestBody::Reset { .. } => ResponseBody::Cleared(Cleared::NOTHING),
            _ => ResponseBody::Done,
        }
    }

    /// Returns a task that yields `response` once `gate` is open.
    fn behind_gate(&self, gate: &'static str, response: ResponseBody) -> BoxedTask<ResponseBody> {
        let mut gates = self.open_gates.subscribe();
        Box::pin(async move {
            drop(gates.wait_for(|open| open.contains(gate)).await);
            response
        })
    }
}

impl LocalLimiter for FakeBackend {
    fn slot_of(&self, key: &str) -> Slot {
        let prefix = key.split_once(':').map(|(prefix, _)| prefix);
        let number = prefix.and_then(|prefix| prefix.parse().ok());
        Slot::new(number.unwrap_or(0)).unwrap()
    }

    fn serves(&self, slot: Slot) -> bool {
        !self.frozen_slots.lock().contains(&slot.number())
    }

    fn check_batch(
        &self,
        checks: &[CheckRequest<'_>],
        mode: CheckMode,
        on_evicted: OnEvicted,
        decisions: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        if on_evicted == OnEvicted::Load {
            self.read_sizes.lock().push(checks.len());
            self.read();
        }
        let mut deferred = Vec::new();
        for (index, CheckRequest { target, .. }) in checks.iter().enumerate() {
            if !self.can_decide(target) {
                deferred.push(index);
                // Not the usual placeholder, so that a test notices if it is sent.
                decisions.push(PendingDecision::failed(WireError::StorageFailed));
                continue;
            }
            let barrier = match mode {
                CheckMode::Consume => {
                    self.count(target.key);
                    self.barrier(target, 1)
                }
                CheckMode::Peek => None,
            };
            let decision = self.result_of(target);
            decisions.push(PendingDecision::new(decision, barrier));
        }
        deferred
    }

    fn execute(&self, body: &RequestBody<'_>, on_evicted: OnEvicted) -> Option<PendingResponse> {
        if on_evicted == OnEvicted::Load {
            self.read_sizes.lock().push(1);
            self.read();
        }
        let target = body.command_target();
        if target.is_some_and(|target| !self.can_decide(target)) {
            return None;
        }
        self.count(kind_of(body));
        let commit = if kind_of(body) == "refund" { 2 } else { 1 };
        let barrier = target.and_then(|target| self.barrier(target, commit));
        Some(PendingResponse::new(self.response_to(body), barrier))
    }

    fn is_enforced(&self, check: &CheckRequest<'_>) -> Result<bool, WireError> {
        self.engine.enter(|engine| engine.is_enforced(check))
    }

    fn admit_waiter(&self, caller: Option<CallerId>) -> Result<WaitPermit, NoRoom> {
        self.waiter_bounds.admit(caller)
    }

    fn wait<'a>(
        &'a self,
        request: &'a WaitRequest<'a>,
        context: WaitContext,
    ) -> BoxFuture<'a, Option<PendingResponse>> {
        Box::pin(async move {
            self.arrivals.lock().push(Arrival {
                cost: request.check.cost,
                wait_ms: request.wait_ms,
                waited_ms: context.waited_ms,
                caller: request.caller,
            });
            let target = &request.check.target;
            if request.wait_ms == 0 && !*self.has_room.borrow() {
                let denial = ResponseBody::Decisions(vec![Ok(decision_for(false, target.key))]);
                return Some(PendingResponse::new(denial, None));
            }
            let mut has_room = self.has_room.subscribe();
            let is_over = |has_room: &bool| *has_room || !self.can_decide(target);
            has_room.wait_for(is_over).await.unwrap();
            let grant = ResponseBody::Decisions(vec![Ok(decision_for(true, target.key))]);
            self.can_decide(target)
                .then_some(PendingResponse::new(grant, None))
        })
    }

    fn list(&self, request: &ListRequest) -> Option<PendingResponse> {
        panic!("{request:?}")
    }

    fn record_overload(&self) {
        self.engine.enter(|it| it.counters().record_overload());
    }

    fn owner_unreachable(&self, request: &CheckRequest<'_>) -> CheckResult {
        if !self.fails_open(&request.target) {
            return Err(OWNER_UNREACHABLE);
        }
        Ok(degraded_grant(request.target.key))
    }
}

impl Backend for FakeBackend {
    fn engine(&self) -> &Guarded<Engine> {
        &self.engine
    }

    fn decide_locally(
        &self,
        checks: &[CheckRequest<'_>],
        mode: CheckMode,
        decisions: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        if mode == CheckMode::Consume {
            self.batches.lock().push(checks.len());
        }
        self.check_batch(checks, mode, OnEvicted::Defer, decisions)
    }

    fn defer(&self, checks: &[DeferredCheck<'_>], hop: Hop) -> Vec<BoxedTask<DeferredResults>> {
        if let Some(router) = self.router.get().and_then(Weak::upgrade) {
            return router.defer(checks, hop);
        }
        let mut by_key = BTreeMap::new();
        for (position, check) in checks.iter().enumerate() {
            let key = check.request.target.key.to_owned();
            let results = match hop {
                Hop::Client | Hop::Relayed => self.result_of(&check.request.target),
                Hop::Forwarded => Err(WireError::NotOwner {
                    slot: 1,
                    epoch: 2,
                    owner: 3,
                }),
            };
            by_key
                .entry(key)
                .or_insert_with(Vec::new)
                .push((position, results));
        }
        let time_allowed = checks.first().map_or(Duration::ZERO, |check| check.timeout);
        let gate_timeout = time_allowed.saturating_sub(time_allowed / 3);
        let task = |(key, mut results): (String, Vec<(usize, CheckResult)>)| -> BoxedTask<_> {
            let mut gates = self.open_gates.subscribe();
            Box::pin(async move {
                let open = gates.wait_for(|open| open.contains(&key));
                let timed_out = timeout(gate_timeout, open).await.is_err();
                if timed_out {
                    for (_, result) in &mut results {
                        *result = Err(WireError::Unavailable);
                    }
                }
                DeferredResults {
                    results,
                    remaining: Vec::new(),
                }
            })
        };
        by_key.into_iter().map(task).collect()
    }

    fn command(&self, body: &RequestBody<'_>, time_allowed: Duration, hop: Hop) -> CommandResponse {
        if let Some(router) = self.router.get().and_then(Weak::upgrade) {
            return router.command(body, time_allowed, hop);
        }
        self.commands.lock().push(format!("{body:?}"));
        if let RequestBody::ReplicaRoutes { .. } = body {
            // The response tells the test which timeout has arrived here.
            let permits = u64::try_from(time_allowed.as_millis()).unwrap();
            let response = ResponseBody::Refunded { permits };
            return CommandResponse::LongPoll(self.behind_gate(kind_of(body), response));
        }
        if let Some(response) = self.execute(body, OnEvicted::Defer) {
            return CommandResponse::Ready(response);
        }

        let task = self.behind_gate(kind_of(body), self.response_to(body));
        if !matches!(body, RequestBody::Charge(_)) {
            return CommandResponse::Deferred(task);
        }
        let charge = timeout(time_allowed * 2 / 3, task);
        let timed_out = ResponseBody::Failed(WireError::Unavailable);
        CommandResponse::Deferred(Box::pin(async { charge.await.unwrap_or(timed_out) }))
    }

    fn welcome(&self, version: u16) -> Welcome {
        Welcome {
            version,
            node: self.node.lock().0,
            ..welcome()
        }
    }

    fn admin<'a>(
        &'a self,
        request: &'a AdminRequest<'_>,
        _actor: &'a Actor,
        open_connections: usize,
    ) -> BoxFuture<'a, AdminResponse> {
        Box::pin(async move {
            match request {
                AdminRequest::NodeStatus => {
                    self.status_permits.acquire().await.unwrap().forget();
                    let status = NodeStatus {
                        connections: open_connections as u64,
                        disk_is_slow: true,
                        storage: StorageHealth::Failed("fake".to_owned()),
                        ..NodeStatus::default()
                    };
                    AdminResponse::NodeStatus(Box::new(status))
                }
                AdminRequest::Policies => AdminResponse::Policies(self.policies.lock().clone()),
                _ => AdminResponse::Failed(WireError::Unavailable),
            }
        })
    }

    fn grants(&self) -> &dyn GrantTracker {
        self
    }
}

impl MetricsSource for FakeBackend {
    fn metrics(&self) -> NodeMetrics {
        self.metrics.lock().clone()
    }

    fn has_policies(&self) -> bool {
        true
    }

    fn knows_owners(&self) -> bool {
        true
    }
}

impl GrantTracker for FakeBackend {
    fn wait_durable<'a>(
        &'a self,
        barriers: &'a [CommitBarrier],
        quorum_timeout: Option<Duration>,
    ) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            if barriers.is_empty() {
                return true;
            }
            // Like group commit, let other tasks join first.
            tokio::task::yield_now().await;
            let any = |status| barriers.iter().any(|b| self.commit_status(*b) == status);
            let mut progress = self.progress.subscribe();
            // Only a stalled slot makes the quorum timeout expire, and it does so at once.
            let timed_out = || quorum_timeout.is_some() && !self.stalled_slots.lock().is_empty();
            while any(CommitStatus::Pending) && !timed_out() {
                progress.changed().await.unwrap();
            }
            let mut barriers = barriers.iter();
            barriers.all(|b| self.commit_status(*b) == CommitStatus::Durable)
        })
    }

    fn commit_status(&self, barrier: CommitBarrier) -> CommitStatus {
        let progress = self.progress.borrow();
        let slot = barrier.slot.number();
        let written = match barrier.durability {
            Durability::None => u64::MAX,
            Durability::Process => progress.committed,
            Durability::Fsync => progress.synced,
        };
        if progress.failed {
            CommitStatus::StorageFailed
        } else if written < barrier.commit || self.stalled_slots.lock().contains(&slot) {
            CommitStatus::Pending
        } else if self.in_doubt_slots.lock().contains(&slot) {
            CommitStatus::InDoubt
        } else {
            CommitStatus::Durable
        }
    }

    fn record_replaced_grant(&self, failed_open: bool) {
        *self.late_errors.lock() += usize::from(!failed_open);
    }
}

//! [`Engine`]: composes the parts of one node's limiter, and decides checks.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use ratelimit_algorithm::slot_to_real_ms;
use ratelimit_config::AfterPowerLoss;
use ratelimit_core::policy::{Durability, LimitKind, Policy, PolicySet};
use ratelimit_core::protocol::admin::{HotKeys, KeyInspection, NodeDenials, PolicySummary};
use ratelimit_core::protocol::client::{
    CheckRequest, Namespace, PolicyKey, PolicyRef, WaitContext, WaitRequest, WireDecision,
};
use ratelimit_core::protocol::error::{LASTING_OUTAGE_RETRY_MS, WireError};
use ratelimit_core::protocol::listing::ListRequest;
use ratelimit_core::protocol::provisional::NeededCommit;
use ratelimit_core::types::{DurabilityLevel, NodeId, Slot, SlotTime, validate_key};

use crate::clock::wall::WallClockMonitor;
use crate::clock::{boot_now_ms, mono_now};
use crate::error::EngineError;
use crate::escrow::Escrow;
use crate::options::{EngineOptions, NodeInfo, NodeRole};
use crate::policy::registry::{self, ActivePolicy, PolicyCache, PolicyRegistry};
use crate::policy::resolver::Resolver;
use crate::recovery::incomplete::{self, IncompleteSlots};
use crate::recovery::startup::{self, ClusterHooks, OpenedStore, open_store};
use crate::request::check::{Checker, OnEvicted, ResolvedCheck};
use crate::request::command::CommandHandler;
use crate::request::key_access::{KeyAccess, NotExecuted};
use crate::request::listing::Listing;
use crate::request::recorder::DecisionRecorder;
use crate::request::shadow::try_shadow_limits;
use crate::request::status;
use crate::request::wait_queues::WaitQueues;
use crate::request::waiter::Waiter;
use crate::response::{
    CheckMode, CheckResult, CommitBarrier, CommitStatus, GrantTracker, PendingDecision,
    PendingResponse,
};
use crate::slots::SlotManager;
use crate::state::clock_stamp;
use crate::state::disk_space::DiskSpaceMonitor;
use crate::state::quarantine::{self, QuarantineManager};
use crate::state::quorum::{CommitQuorum, NoReplicas};
use crate::state::state_store::StateStore;
use crate::state::synced_commits::SyncedOnQuorum;
use crate::state::version_gate::VersionGate;
use crate::state::wal_source::WalSource;
use crate::storage::committer::Committer;
use crate::storage::fail_stop::{FailStop, StorageFailed};
use crate::storage::store::Store;
use crate::table::{Table, key};
use crate::telemetry::denials::DenialKey;
use crate::telemetry::load::LoadMeter;
use crate::telemetry::metrics::{CommitLatencies, DegradedReason, EngineCounters};

/// The hooks of an engine that is not part of a cluster.
pub(crate) const NO_CLUSTER: ClusterHooks<NoReplicas> = ClusterHooks {
    new_quorum: |_, _| NoReplicas::default(),
    decode_slot_state: |_, _, _| None,
};

/// One node's rate limiter. Shared by all workers.
pub struct Engine {
    info: NodeInfo,
    versions: Arc<VersionGate>,
    resolver: Resolver,
    checker: Checker,
    keys: KeyAccess,
    escrow: Escrow,
    slots: SlotManager,
    states: Arc<StateStore>,
    quarantine: Arc<QuarantineManager>,
    wall_clock: Arc<WallClockMonitor>,
    quorum: Arc<dyn CommitQuorum>,
    counters: Arc<EngineCounters>,
    load: Arc<LoadMeter>,
    recorder: DecisionRecorder,
    waiters: Arc<WaitQueues>,
    disk_space: DiskSpaceMonitor,
    stored_acceptor_states: Vec<(Slot, Vec<u8>)>,
    incomplete_slots: IncompleteSlots,
    after_power_loss: AfterPowerLoss,
}

impl Engine {
    /// Opens an engine that has no other replicas.
    pub(crate) fn open(
        options: &EngineOptions,
        policies: &PolicySet,
    ) -> Result<Arc<Self>, EngineError> {
        let store = open_store(options)?;
        let (engine, _) = Self::open_in_cluster(store, options, policies, &NO_CLUSTER)?;
        Ok(engine)
    }

    /// Recovers the data directory and activates `policies`. Also returns the quorum that `hooks`
    /// created.
    ///
    /// A [`NodeRole::Standalone`] engine serves all slots immediately. Any other serves none until
    /// consensus has decided who owns them.
    pub fn open_in_cluster<Q: CommitQuorum>(
        opened: OpenedStore,
        options: &EngineOptions,
        policies: &PolicySet,
        hooks: &ClusterHooks<Q>,
    ) -> Result<(Arc<Self>, Arc<Q>), EngineError> {
        let window_ms = registry::longest_window_ms(policies);
        let is_clock_unconfirmed = clock_stamp::needs_confirmation(&*opened.store)?;
        let recovered = startup::recover_node(opened, options, window_ms, hooks)?;
        let quorum: Arc<dyn CommitQuorum> = Arc::<Q>::clone(&recovered.quorum);
        let states = Arc::new(recovered.states);
        let quarantine = QuarantineManager::load(Arc::clone(&states), Arc::clone(&quorum))?;
        let quarantine = Arc::new(quarantine);
        let counters = Arc::new(EngineCounters::default());

        let wall_clock = Arc::new(WallClockMonitor::new(options.max_clock_error));
        if is_clock_unconfirmed {
            wall_clock.await_peers();
            states.put_meta(clock_stamp::UNCONFIRMED_KEY, &[1])?;
        }
        states
            .table()
            .set_wall_clock(Arc::<WallClockMonitor>::clone(&wall_clock));

        // Such a node answers a power loss with a full quarantine, which leaves no mark for margins.
        if options.after_power_loss != AfterPowerLoss::Quarantine {
            let synced = SyncedOnQuorum::new(&states, &quorum);
            states.table().set_synced_commits(Box::new(synced));
        }

        let load = Arc::new(LoadMeter::default());
        let checker = Checker::new(&states, &quorum, &counters, &load);
        let waiters = Arc::new(WaitQueues::new(options.waiters));
        let engine = Self {
            resolver: Resolver::new(&recovered.info, &states, &quarantine)?,
            info: recovered.info,
            versions: Arc::clone(&recovered.versions),
            keys: KeyAccess::new(&states, &quorum, &quarantine, &checker),
            escrow: Escrow::load(&states, &recovered.versions)?,
            recorder: DecisionRecorder::new(&checker),
            checker,
            disk_space: DiskSpaceMonitor::default(),
            slots: SlotManager::new(
                Arc::clone(&states),
                Arc::clone(&quarantine),
                Arc::clone(&waiters),
                recovered.versions,
            ),
            waiters,
            states,
            quarantine,
            wall_clock,
            quorum,
            counters,
            load,
            stored_acceptor_states: recovered.acceptor_states,
            incomplete_slots: recovered.incomplete_slots,
            after_power_loss: options.after_power_loss,
        };

        engine.escrow.reserves().apply_to(engine.policies());
        engine.activate_policies(policies)?;
        if let NodeRole::Standalone = options.role {
            let info = &engine.info;
            engine.slots.serve_standalone(info.node, info.boot_counter);
            // An embedded limiter has no way to show or clear the alert. The repair has logged it.
            engine.quarantine.clear_alert();
        }
        Ok((Arc::new(engine), recovered.quorum))
    }

    /// Commits, checkpoints and syncs everything, and marks the store as cleanly closed.
    pub async fn close(&self) -> Result<(), WireError> {
        let closed = self.states.close().await;
        closed.map_err(|_| WireError::StorageFailed)
    }

    /// Decides `requests` independently of each other and appends one decision per request.
    ///
    /// Returns the indices, in ascending order, of the deferred requests: those whose slot is not
    /// served here, and with [`OnEvicted::Defer`] those that need disk I/O. Nothing was counted for
    /// them and their decisions are placeholders.
    pub fn check_batch(
        &self,
        requests: &[CheckRequest<'_>],
        mode: CheckMode,
        on_evicted: OnEvicted,
        decisions: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        let inline_policies = self.resolver.inline_policies(requests);
        let mut inline_policies = inline_policies.iter();
        let snapshot = self.resolver.policies().current();
        let mut named_policies = PolicyCache::new(&snapshot);
        let checks: Vec<_> = requests
            .iter()
            .map(|request| {
                let policy = match &request.target.policy {
                    PolicyRef::Named(name) => named_policies.get(name)?,
                    PolicyRef::Inline { .. } => match inline_policies.next() {
                        Some(policy) => policy.as_deref().map_err(WireError::clone)?,
                        None => unreachable!("every inline request has an entry"),
                    },
                };
                let query = self.resolver.check_query(policy, request)?;
                Ok(ResolvedCheck { query, policy })
            })
            .collect();

        let context = self.checker.context(mode, on_evicted);
        let start = decisions.len();
        let deferred = if snapshot.has_tolerance() && mode == CheckMode::Consume {
            let from_memory = |index: usize, check: &ResolvedCheck<'_>| {
                self.escrow.answer(&requests[index], check)
            };
            self.checker
                .decide_rest(&checks, from_memory, &context, decisions)
        } else {
            self.checker.decide_batch(&checks, &context, decisions)
        };

        // A pass of its own, so that checks cost nothing more while no limit is on trial.
        if snapshot.has_shadow_limits() {
            for (check, pending) in checks.iter().zip(&mut decisions[start..]) {
                if let Ok(check) = check {
                    try_shadow_limits(self.table(), context.now(), check, mode.into(), pending);
                }
            }
        }

        if mode == CheckMode::Consume {
            self.recorder
                .record(&checks, &decisions[start..], context.now());
        }
        deferred
    }

    /// Grants all checks of an atomic check from memory, or else counts nothing and returns `None`.
    pub fn grant_all_from_memory(
        &self,
        requests: &[CheckRequest<'_>],
    ) -> Option<Vec<WireDecision>> {
        let snapshot = self.resolver.policies().current();
        let mut checks = Vec::with_capacity(requests.len());
        for request in requests {
            let PolicyRef::Named(name) = request.target.policy else {
                return None;
            };
            let policy = snapshot.named(name).ok().filter(|it| it.terms.is_some())?;
            let query = self.resolver.check_query(policy, request).ok()?;
            checks.push(ResolvedCheck { query, policy });
        }

        let grants = self.escrow.grant_all(requests, &checks)?;
        let checks: Vec<_> = checks.into_iter().map(Ok).collect();
        self.recorder.record(&checks, &grants, self.now());
        grants
            .into_iter()
            .map(|grant| grant.decision.ok())
            .collect()
    }

    /// Adds `decision` to the recent denials if it is a denial or a would-be denial. The key may
    /// belong to any node, because a look-up asks all of them.
    pub fn record_denial(&self, request: &CheckRequest<'_>, decision: &WireDecision) {
        if decision.cause.is_none() {
            return;
        }
        let Ok(policy) = self.resolver.find_policy(&request.target.policy) else {
            return;
        };
        let policy = &*policy;
        let Ok(query) = self.resolver.check_query(policy, request) else {
            return;
        };
        let pending = PendingDecision {
            decision: Ok(decision.clone()),
            barrier: None,
        };
        let check = ResolvedCheck { query, policy };
        self.recorder.record_denial(&check, &pending, boot_now_ms());
    }

    /// Decides one request, blocking on the disk if its key was evicted. Unlike
    /// [`Engine::check_batch`] it does not allocate, and does not update the per-policy metrics.
    pub fn check_single(&self, request: &CheckRequest<'_>, mode: CheckMode) -> PendingDecision {
        let decide = |policy: &ActivePolicy| {
            let query = self.resolver.check_query(policy, request)?;
            self.table().stripes().prefetch_record(query.id);
            let context = self.checker.context(mode, OnEvicted::Load);
            let check = ResolvedCheck { query, policy };
            let decision = self.checker.decide(&check, &context);
            let mut pending = decision.unwrap_or(PendingDecision::PLACEHOLDER);
            try_shadow_limits(
                self.table(),
                context.now(),
                &check,
                mode.into(),
                &mut pending,
            );
            Ok(pending)
        };
        // Not `find_policy`: cloning the `Arc` would make all threads contend on its count.
        let decision = match &request.target.policy {
            PolicyRef::Named(name) => self
                .resolver
                .policies()
                .current()
                .named(name)
                .and_then(|p| decide(p)),
            inline @ PolicyRef::Inline { .. } => {
                self.resolver.find_policy(inline).and_then(|p| decide(&p))
            }
        };
        decision.unwrap_or_else(|error| self.checker.reject(error))
    }

    /// Decides a waiter in its turn, or denies it once it cannot be granted within its `wait_ms`.
    /// Returns `None`, with nothing counted, as soon as its slot is not served here.
    ///
    /// The waiter arrives when the future is first polled, and leaves when it is dropped. In between,
    /// a future that is not polled holds up those behind it. Unless `wait_ms` is 0, the caller must
    /// hold a permit from [`WaitQueues::admit`].
    pub async fn wait(
        &self,
        request: &WaitRequest<'_>,
        context: WaitContext,
    ) -> Option<PendingResponse> {
        match Waiter::new(self.commands(), request, context).run().await {
            Ok(response) => Some(response),
            Err(NotExecuted::Deferred) => None,
            Err(NotExecuted::Rejected(error)) => {
                // A full queue has its own metric.
                if !matches!(error, WireError::QueueFull { .. }) {
                    self.counters.record_errors(1);
                }
                Some(PendingResponse::failed(error))
            }
        }
    }

    /// Answers `request` according to its policy's `on_failure`, because the key's owner is
    /// unreachable.
    pub fn owner_unreachable(&self, request: &CheckRequest<'_>) -> CheckResult {
        let policy = self.resolver.find_policy(&request.target.policy)?;
        let key = self.resolver.ipv6_prefix().group(request.target.key);
        let limits = policy.limits_for(&key);
        if let Some(pending) = self.checker.decide_by_policy_alone(&policy, limits) {
            if let Ok(query) = self.resolver.check_query(&policy, request) {
                let policy = &policy;
                let check = ResolvedCheck { query, policy };
                let decisions = slice::from_ref(&pending);
                self.recorder.record(&[Ok(check)], decisions, self.now());
            }
            return pending.decision;
        }
        policy.counters.record_degraded_check();
        let reason = DegradedReason::OwnerUnreachable;
        let pending = self
            .checker
            .degraded(&policy, limits, reason, LASTING_OUTAGE_RETRY_MS);
        pending.decision
    }

    /// [`GrantTracker::wait_durable`], without the allocation.
    pub async fn wait_durable(
        &self,
        barriers: &[CommitBarrier],
        quorum_timeout: Option<Duration>,
    ) -> bool {
        let latest = barriers.iter().map(|barrier| barrier.commit).max();
        let strongest = barriers.iter().map(|barrier| barrier.durability).max();
        let Some((commit, durability)) = latest.zip(strongest) else {
            return true;
        };

        // Registered before the commit is taken, so that the replicas sync in parallel with this
        // node.
        let needs_sync = self.quorum.is_active() && durability == Durability::Fsync;
        let _sync_demand = needs_sync.then(|| self.quorum.sync_demand().register());
        let written = self.committer().wait_durable(commit, durability).await;
        if written.is_err() {
            return false;
        }
        if !self.quorum.is_active() {
            return true;
        }

        let replicated = self.quorum.wait_replicated(barriers);
        match quorum_timeout {
            // Even a timer of zero waits for the next millisecond.
            Some(Duration::ZERO) => replicated.now_or_never() == Some(true),
            Some(timeout) => tokio::time::timeout(timeout, replicated).await == Ok(true),
            None => replicated.await,
        }
    }

    /// Whether this node's own copy of the commit is as durable as `barrier` demands.
    fn is_stored(&self, barrier: CommitBarrier) -> bool {
        let stored = match barrier.level() {
            DurabilityLevel::Appended => self.committer().committed(),
            DurabilityLevel::Synced => self.committer().synced(),
        };
        stored >= barrier.commit
    }

    /// Executes the requests that are not checks or peeks.
    pub fn commands(&self) -> CommandHandler<'_> {
        CommandHandler {
            resolver: &self.resolver,
            checker: &self.checker,
            keys: &self.keys,
            table: self.table(),
            counters: &self.counters,
            recorder: &self.recorder,
            waiters: &self.waiters,
        }
    }

    /// Returns one page of a listing, and a barrier for each replicated slot that it covers.
    /// Returns `None` if the request's slot is not served here. Blocks.
    pub fn list(&self, request: &ListRequest) -> Option<PendingResponse> {
        match Listing::new(self.states(), &self.keys, &self.resolver, request).page() {
            Ok((page, barriers)) => Some(PendingResponse::new(page, barriers)),
            Err(NotExecuted::Rejected(error)) => Some(PendingResponse::failed(error)),
            Err(NotExecuted::Deferred) => None,
        }
    }

    /// Returns the buckets and reservations of one key. Blocks if the key was evicted.
    pub fn inspect(&self, target: &PolicyKey<'_>) -> Result<KeyInspection, WireError> {
        let policy = self.resolver.find_policy(&target.plain_policy())?;
        let mut query = self.resolver.command_query(&policy, target)?;
        loop {
            let now = self.now();
            let inspected = self.table().with_key(now, &query, key::inspect);
            match inspected {
                Ok(state) => return Ok(status::key_inspection(&query, state)),
                Err(error) => {
                    self.keys
                        .prepare_retry(error, &mut query, now, OnEvicted::Load)?;
                }
            }
        }
    }

    /// Replaces the configured policies. On error the old ones stay active.
    pub fn activate_policies(&self, set: &PolicySet) -> Result<(), EngineError> {
        if let Some(policy) = set.find_unreachable_override() {
            let message = format!(
                "a file override of policy `{policy}` can never match, because IPv6 addresses are \
                 grouped by /{}; use a range that is no narrower",
                set.ipv6_prefix
            );
            return Err(EngineError::Policies(message.into()));
        }

        let longest_ms = registry::longest_window_ms(set);
        self.quarantine.record_window(longest_ms)?;
        self.quarantine
            .record_policies(set, self.policies().hasher())?;
        self.resolver.activate(set);
        self.waiters.wake_slots(|_| true);

        let mut limits = set.policies.values().flat_map(Policy::all_limits);
        let has_quota = limits.any(|limits| limits.contains(LimitKind::CalendarQuota));
        self.wall_clock.set_needed(has_quota);

        let quarantined = self.table().quarantines().slots(self.now(), longest_ms);
        if quarantined.count > 0 {
            tracing::warn!(
                slots = quarantined.count,
                remaining_s = slot_to_real_ms(quarantined.longest_left_ms).div_ceil(1000),
                "slots lost their counts: since then, each of their keys is quarantined {}; if all \
                 of these were shorter at the time, `ratelimitctl cluster end-quarantine` ends \
                 this sooner",
                quarantine::DURATION
            );
        }
        Ok(())
    }

    /// Whether `slot` is served here. Only a hint: the table checks again under the stripe lock.
    pub fn serves(&self, slot: Slot) -> bool {
        self.table().slots().is_served(slot)
    }

    /// Whether `slot` is served here, but has been without a quorum for a while.
    pub fn lacks_quorum(&self, slot: Slot) -> bool {
        self.quorum.any_slot_without_quorum() && self.quorum.lacks_quorum(slot)
    }

    /// The node's slot clock. Each slot's own clock is this plus the slot's offset.
    pub fn now(&self) -> SlotTime {
        self.states.now()
    }

    /// Sets the number of other members, and stores whether there are any for the next start.
    pub fn set_peer_count(&self, count: usize) -> Result<(), StorageFailed> {
        self.wall_clock.set_peer_count(count);
        let has_peers = count > 0;
        if clock_stamp::has_peers(&**self.store()).is_ok_and(|stored| stored == has_peers) {
            return Ok(());
        }
        self.put_meta(clock_stamp::HAS_PEERS_KEY, &[u8::from(has_peers)])
    }

    /// Writes and syncs a metadata value. A failure trips the fail-stop latch.
    pub fn put_meta(&self, name: &str, value: &[u8]) -> Result<(), StorageFailed> {
        self.states.put_meta(name, value)
    }

    /// The acceptor states found at startup, in slot order. Empty for a new data directory.
    pub fn stored_acceptor_states(&self) -> &[(Slot, Vec<u8>)] {
        &self.stored_acceptor_states
    }

    /// Replicated slots whose local copy may have lost commits (R5). The caller must record this in
    /// their acceptor states, synced, before anything else, and then call
    /// [`Engine::clear_incomplete_slots`].
    pub const fn incomplete_slots(&self) -> &IncompleteSlots {
        &self.incomplete_slots
    }

    /// Whether a copy that a power loss has truncated may be served without a quarantine of all keys.
    pub fn accepts_truncated_data(&self) -> bool {
        self.after_power_loss == AfterPowerLoss::Accept
    }

    /// Removes the stored list of incomplete slots, once their acceptor states record the loss.
    pub fn clear_incomplete_slots(&self) -> Result<(), StorageFailed> {
        self.fail_stop().check()?;
        self.put_meta(incomplete::META_KEY, &[])
    }

    /// All configured policies, sorted by name.
    pub fn policy_summaries(&self) -> Vec<PolicySummary> {
        let snapshot = self.resolver.policies().current();
        snapshot.all().map(|p| status::policy_summary(p)).collect()
    }

    /// The most requested and the most denied keys, of `policy` or of all. Visits every denied key
    /// of the last 15 minutes.
    pub fn hot_keys(&self, policy: Option<&str>) -> Result<HotKeys, WireError> {
        if let Some(policy) = policy {
            self.require_known_policy(policy)?;
        }
        let mut requested = self.recorder.hot_keys().report(self.now());
        requested.retain_policies(|name| policy.is_none_or(|policy| policy == name));
        for hot in &mut requested.requested {
            self.policies().conceal(&hot.policy, &mut hot.key);
        }
        let mut denied = self.recorder.denials().most_denied(policy, boot_now_ms());
        for hot in denied.denied.iter_mut().chain(&mut denied.shadow_denied) {
            self.policies().conceal(&hot.policy, &mut hot.key);
        }
        Ok(HotKeys {
            trial_complete_for_ms: self.trial_complete_for_ms(policy),
            ..HotKeys::merge([&requested, &denied], HotKeys::MAX_KEYS)
        })
    }

    /// See [`HotKeys::trial_complete_for_ms`].
    fn trial_complete_for_ms(&self, policy: Option<&str>) -> Option<u64> {
        let snapshot = self.policies().current();
        let selected = snapshot
            .all()
            .filter(|active| policy.is_none_or(|name| name == active.name));
        let started_ms = selected
            .filter_map(|active| active.trial_started_ms)
            .max()?;
        let since_ms = started_ms.max(self.table().shadow_counts_complete_since_ms());
        Some(boot_now_ms().saturating_sub(since_ms))
    }

    /// The recent denials of `key` that were decided here. An inline `policy` has its full name.
    /// What concerns the cluster is left to the caller.
    pub fn denials(&self, policy: &str, key: &str) -> Result<NodeDenials, WireError> {
        validate_key(key)?;
        let target = PolicyKey::named(policy, key);
        let policy = target.plain_policy().name();
        self.require_known_policy(policy)?;
        let is_inline = Namespace::split(policy).is_some();
        let policy_hash = self.policies().hasher().policy(policy);
        let id = self.resolver.key_hash(&target)?.state_id(policy_hash);
        let key = match self.resolver.shown_hash(&target) {
            Some(hash) => hash.to_string(),
            None => self.resolver.ipv6_prefix().group(key).into_owned(),
        };
        let record = self.recorder.denials();
        Ok(NodeDenials {
            key,
            ..record.look_up(DenialKey::new(id, is_inline), boot_now_ms())
        })
    }

    /// Fails unless `policy` is configured, or is the full name of an inline policy. A misspelt name
    /// must not be answered with "no denials".
    fn require_known_policy(&self, policy: &str) -> Result<(), WireError> {
        if Namespace::split(policy).is_none() {
            self.policies().current().named(policy)?;
        }
        Ok(())
    }

    pub fn commit_latencies(&self) -> CommitLatencies {
        let timings = self.committer().timings();
        CommitLatencies {
            total: timings.commits(),
            writes: timings.writes(),
            syncs: timings.syncs(),
        }
    }

    pub const fn info(&self) -> &NodeInfo {
        &self.info
    }

    pub const fn versions(&self) -> &Arc<VersionGate> {
        &self.versions
    }

    pub const fn resolver(&self) -> &Resolver {
        &self.resolver
    }

    pub const fn policies(&self) -> &PolicyRegistry {
        self.resolver.policies()
    }

    pub const fn escrow(&self) -> &Escrow {
        &self.escrow
    }

    pub(crate) const fn keys(&self) -> &KeyAccess {
        &self.keys
    }

    pub const fn slots(&self) -> &SlotManager {
        &self.slots
    }

    pub fn quarantine(&self) -> &QuarantineManager {
        &self.quarantine
    }

    pub fn wall_clock(&self) -> &WallClockMonitor {
        &self.wall_clock
    }

    pub const fn disk_space(&self) -> &DiskSpaceMonitor {
        &self.disk_space
    }

    pub fn waiters(&self) -> &WaitQueues {
        &self.waiters
    }

    pub fn counters(&self) -> &EngineCounters {
        &self.counters
    }

    pub fn load(&self) -> &LoadMeter {
        &self.load
    }

    pub fn table(&self) -> &Table {
        self.states.table()
    }

    pub fn store(&self) -> &Arc<dyn Store> {
        self.states.store()
    }

    pub fn committer(&self) -> &Committer<WalSource> {
        self.states.committer()
    }

    pub fn fail_stop(&self) -> &Arc<FailStop> {
        self.states.fail_stop()
    }

    pub fn states(&self) -> &StateStore {
        &self.states
    }

    /// Consumes `cost` permits of `key` under a named policy.
    #[cfg(any(test, feature = "test-util"))]
    pub fn check_one(&self, policy: &str, key: &str, cost: u64) -> PendingDecision {
        self.check_single(&CheckRequest::named(policy, key, cost), CheckMode::Consume)
    }

    #[cfg(any(test, feature = "test-util"))]
    pub fn quorum(&self) -> Arc<dyn CommitQuorum> {
        Arc::clone(&self.quorum)
    }

    #[cfg(any(test, feature = "test-util"))]
    pub fn state_id(&self, policy: &ActivePolicy, key: &str) -> ratelimit_core::types::StateId {
        self.resolver
            .policies()
            .hasher()
            .key(key)
            .state_id(policy.hash)
    }
}

impl GrantTracker for Engine {
    fn wait_durable<'a>(
        &'a self,
        barriers: &'a [CommitBarrier],
        quorum_timeout: Option<Duration>,
    ) -> BoxFuture<'a, bool> {
        Box::pin(Self::wait_durable(self, barriers, quorum_timeout))
    }

    fn commit_status(&self, barrier: CommitBarrier) -> CommitStatus {
        let status = if self.is_stored(barrier) {
            self.quorum.status(barrier)
        } else {
            CommitStatus::Pending
        };
        if status == CommitStatus::Pending && self.committer().has_stopped() {
            return CommitStatus::StorageFailed;
        }
        status
    }

    fn commits_needed_from(
        &self,
        replica: NodeId,
        barriers: &[CommitBarrier],
    ) -> Option<Vec<NeededCommit>> {
        let has_own_copy = barriers.iter().all(|&barrier| self.is_stored(barrier));
        if !has_own_copy {
            return None;
        }
        self.quorum.commits_needed_from(replica, barriers)
    }

    fn is_stalled(&self, barrier: CommitBarrier) -> bool {
        if self.is_stored(barrier) {
            self.quorum.is_stalled(barrier)
        } else {
            self.committer().disk_is_slow()
        }
    }

    fn trusts_silence(&self) -> bool {
        self.load.trusts_silence(mono_now())
    }

    fn record_replaced_grant(&self, failed_open: bool) {
        if failed_open {
            self.counters.record_degraded();
        } else {
            self.counters.record_errors(1);
        }
    }
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine")
            .field("info", &self.info)
            .finish_non_exhaustive()
    }
}

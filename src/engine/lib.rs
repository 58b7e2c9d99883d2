//! One node's rate limiter: resolves each check's policy, decides it against the table, and reports
//! which commit must be durable before the response may be sent.
//!
//! [`Engine`] is the entry point for the server, the cluster and the embedded [`Limiter`]. It knows
//! nothing about the network; other replicas are reached only through [`CommitQuorum`].
//!
//! A check passes through:
//! 1. [`policies`] or [`inline`]: policy lookup and key hashing.
//! 2. [`decide`]: the table lookup, and the fallbacks for quarantine, lost quorum and storage
//!    failure.
//! 3. [`state_store`]: loading the key from disk, if it was evicted.
//! 4. [`Engine::wait_durable`]: group commit and replication. [`response`] has the types that hold
//!    a grant back until then.
//!
//! [`commands`] runs the other operations on keys, such as refunds and overrides.
//!
//! [`slots`] executes what consensus decides (freeze, install, serve, follow). [`startup`] recovers
//! the data directory with the help of [`loader`], [`repair`] and [`incomplete`]. [`maintenance`]
//! runs the [`checkpointer`] in the background, and updates the [`key_budgets`] from the
//! [`disk_space`].

pub mod algorithm;
#[doc(hidden)]
pub mod bench;
mod checkpointer;
pub mod clock;
mod clock_stamp;
mod commands;
pub mod config;
mod damage;
pub mod data_dir;
mod decide;
mod disk_space;
mod error;
mod hot_keys;
mod incomplete;
mod inline;
mod key_budgets;
mod limiter;
mod loader;
pub mod maintenance;
mod metrics;
mod policies;
mod quarantine;
mod quorum;
mod repair;
mod response;
pub mod slots;
mod startup;
mod state_store;
mod status;
pub mod storage;
pub mod table;
mod wal_source;
mod wall_clock;

#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::policy::{
    Durability, KeyOverride, LimitKind, Limits, MAX_RESERVATION_TTL, OverrideEntry, Policy,
    PolicySet,
};
use ratelimit_core::protocol::admin::{HotKeys, KeyInspection, NodeStatus, PolicySummary};
use ratelimit_core::protocol::client::{
    CheckRequest, PolicyKey, PolicyRef, RequestBody, ResponseBody, WireSource, WireUsage,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::routing::KeyHasher;
use ratelimit_core::runtime::simulation;
use ratelimit_core::runtime::simulation::{LeaseChange, LeaseEvent};
use ratelimit_core::types::{
    DurabilityLevel, Grant, ReservationId, Slot, SlotTime, StateId, validate_key,
};

use self::commands::CommandRunner;
pub(crate) use self::commands::NotExecuted;
pub use self::decide::OnEvicted;
use self::decide::{Claim, Claimed, Decider, ResolvedCheck};
use self::disk_space::DiskSpaceMonitor;
pub use self::error::EngineError;
use self::hot_keys::HotKeyTracker;
use self::incomplete::IncompleteSlots;
pub use self::incomplete::StoredSlotState;
use self::inline::InlinePolicies;
pub use self::limiter::{Limiter, LimiterOptions};
use self::metrics::CounterBatch;
#[cfg(any(test, feature = "test-util"))]
pub use self::metrics::DegradedCounts;
pub(crate) use self::metrics::EngineCounters;
pub use self::metrics::{CommitLatencies, DegradedReason, PolicyMetrics};
pub use self::policies::INLINE_POLICIES_LABEL;
use self::policies::{ActivePolicy, PolicyCache, PolicyRegistry};
use self::quarantine::QuarantineManager;
use self::quorum::NoReplicas;
pub use self::quorum::{CommitQuorum, SyncWaiters};
use self::response::OUTAGE_RETRY_MS;
pub use self::response::{
    CheckMode, CheckResult, CommitBarrier, CommitStatus, GrantTracker, OWNER_UNREACHABLE,
    PendingDecision, release_command_response,
};
use self::slots::SlotManager;
pub use self::startup::{ClusterHooks, EngineOptions, NodeInfo, NodeRole, OpenedStore, open_store};
use self::state_store::StateStore;
use self::wal_source::WalSource;
pub use self::wall_clock::ClockReport;
use self::wall_clock::WallClockMonitor;
use crate::algorithm::{LimitUsage, slot_to_real_ms, to_real_ms};
use crate::storage::committer::Committer;
use crate::storage::fail_stop::{FailStop, StorageFailed};
use crate::storage::store::Store;
use crate::table::top_keys::KeySample;
use crate::table::{KeyQuery, KeyUpdate, ReservationRequest, Table};

/// The hooks of an engine that is not part of a cluster.
const NO_CLUSTER: ClusterHooks<NoReplicas> = ClusterHooks {
    new_quorum: |_, _| NoReplicas::default(),
    decode_slot_state: |_, _, _| None,
};

/// One node's rate limiter. Shared by all workers.
pub struct Engine {
    info: NodeInfo,
    policies: PolicyRegistry,
    inline: InlinePolicies,
    /// The [`Ipv6Prefix`] of the active policies.
    ipv6_prefix: AtomicU8,
    decider: Decider,
    commands: CommandRunner,
    slots: SlotManager,
    states: Arc<StateStore>,
    quarantine: Arc<QuarantineManager>,
    wall_clock: Arc<WallClockMonitor>,
    quorum: Arc<dyn CommitQuorum>,
    counters: Arc<EngineCounters>,
    hot_keys: HotKeyTracker,
    disk_space: DiskSpaceMonitor,
    stored_acceptor_states: Vec<(Slot, Vec<u8>)>,
    incomplete_slots: IncompleteSlots,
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
        let window_ms = policies::longest_window_ms(policies);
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

        let decider = Decider::new(&states, &quorum, &counters);
        let engine = Self {
            policies: PolicyRegistry::new(KeyHasher::new(&recovered.info.key_secret)),
            inline: InlinePolicies::new(Arc::clone(&quarantine)),
            ipv6_prefix: AtomicU8::new(policies.ipv6_prefix.bits()),
            info: recovered.info,
            commands: CommandRunner::new(&states, &quorum, &quarantine, &decider),
            decider,
            hot_keys: HotKeyTracker::new(states.now()),
            disk_space: DiskSpaceMonitor::default(),
            slots: SlotManager::new(Arc::clone(&states), Arc::clone(&quarantine)),
            states,
            quarantine,
            wall_clock,
            quorum,
            counters,
            stored_acceptor_states: recovered.acceptor_states,
            incomplete_slots: recovered.incomplete_slots,
        };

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
        let inline_policies = self.inline_policies(requests);
        let mut inline_policies = inline_policies.iter();
        let snapshot = self.policies.current();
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
                let query = self.key_query(policy, request.target.key, request.cost)?;
                Ok(ResolvedCheck { query, policy })
            })
            .collect();

        let context = self.decider.context(mode, on_evicted);
        let start = decisions.len();
        let deferred = self.decider.decide_batch(&checks, &context, decisions);

        if mode == CheckMode::Consume {
            let decisions = &decisions[start..];
            record_policy_metrics(&checks, decisions, &deferred);
            let denials = (0..decisions.len()).filter(|&index| is_denial(&decisions[index]));
            let describe = |index: usize| {
                let check = checks[index].as_ref().ok()?;
                key_sample(requests[index].target.key, check, &decisions[index])
            };
            self.hot_keys
                .record(decisions.len(), denials, context.now(), describe);
        }
        deferred
    }

    /// Decides one request, blocking on the disk if its key was evicted. Unlike
    /// [`Engine::check_batch`] it does not allocate, and does not update the per-policy metrics.
    pub fn check_single(&self, request: &CheckRequest<'_>, mode: CheckMode) -> PendingDecision {
        let decide = |policy: &ActivePolicy| {
            let query = self.key_query(policy, request.target.key, request.cost)?;
            self.table().stripes().prefetch_record(query.id);
            let context = self.decider.context(mode, OnEvicted::Load);
            let check = ResolvedCheck { query, policy };
            let decision = self.decider.decide(&check, &context);
            Ok(decision.unwrap_or(PendingDecision::PLACEHOLDER))
        };
        // Not `find_policy`: cloning the `Arc` would make all threads contend on its count.
        let decision = match &request.target.policy {
            PolicyRef::Named(name) => self.policies.current().named(name).and_then(|p| decide(p)),
            inline @ PolicyRef::Inline { .. } => self.find_policy(inline).and_then(|p| decide(&p)),
        };
        decision.unwrap_or_else(|error| self.decider.reject(error))
    }

    /// Answers `request` according to its policy's `on_failure`, because the key's owner is
    /// unreachable.
    pub fn owner_unreachable(&self, request: &CheckRequest<'_>) -> CheckResult {
        let policy = self.find_policy(&request.target.policy)?;
        let key = self.ipv6_prefix().group(request.target.key);
        let limits = &policy.limits_for(&key).limits;
        if let Some(pending) = self.decider.decide_by_policy_alone(&policy, limits) {
            CounterBatch::default().record(&policy.counters, &pending.decision);
            return pending.decision;
        }
        policy.counters.record_degraded_check();
        let reason = DegradedReason::OwnerUnreachable;
        let pending = self
            .decider
            .degraded(&policy, limits, reason, OUTAGE_RETRY_MS);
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
        let _sync_waiter = needs_sync.then(|| self.quorum.sync_waiters().register());
        let written = self.committer().wait_durable(commit, durability).await;
        if written.is_err() {
            return false;
        }
        if !self.quorum.is_active() {
            return true;
        }

        let replicated = self.quorum.wait_replicated(barriers);
        match quorum_timeout {
            Some(timeout) => tokio::time::timeout(timeout, replicated).await == Ok(true),
            None => replicated.await,
        }
    }

    /// Executes a [command](RequestBody::command_target). Returns `None` if it was
    /// [deferred](NotExecuted::Deferred).
    ///
    /// An answer that was read from the slot without changing it, such as "unknown reservation",
    /// gets a barrier too: it is true only if this node still owns the slot.
    pub fn execute(
        &self,
        body: &RequestBody<'_>,
        on_evicted: OnEvicted,
    ) -> Option<(ResponseBody, Option<CommitBarrier>)> {
        let slot = match body {
            RequestBody::ListOverrides { cursor } => Some(StateId(*cursor).slot()),
            _ => body.command_target().map(|target| self.slot_of(target.key)),
        };
        let Some(slot) = slot.filter(|&slot| self.table().replicated_slots.contains(slot)) else {
            return self.execute_unconfirmed(body, on_evicted);
        };

        let epoch = self.table().slots().position(slot).epoch;
        let (response, barrier) = self.execute_unconfirmed(body, on_evicted)?;
        let depends_on_slot = matches!(
            response,
            ResponseBody::Refunded { .. }
                | ResponseBody::Usage(_)
                | ResponseBody::Overrides { .. }
                | ResponseBody::Failed(
                    WireError::UnknownReservation | WireError::TooManyReservations { .. }
                )
        );

        if barrier.is_some() || !depends_on_slot {
            return Some((response, barrier));
        }
        // If the slot has moved meanwhile, the command is deferred. It has changed nothing.
        let commit_seq = self.table().commits().confirm_epoch(slot, epoch).ok()?;
        let barrier = commit_seq.map(|seq| CommitBarrier::confirmation(seq, slot));
        Some((response, barrier))
    }

    fn execute_unconfirmed(
        &self,
        body: &RequestBody<'_>,
        on_evicted: OnEvicted,
    ) -> Option<(ResponseBody, Option<CommitBarrier>)> {
        let apply = |target, update| {
            let (_, barrier) = self.update(target, update, on_evicted)?;
            Ok((ResponseBody::Done, barrier))
        };
        let refund = |target, update| {
            let (permits, barrier) = self.update(target, update, on_evicted)?;
            Ok((ResponseBody::Refunded { permits }, barrier))
        };
        let result = match body {
            RequestBody::Refund {
                target,
                at_ms,
                cost,
            } => {
                let grant = Grant {
                    at: SlotTime::from_ms(*at_ms),
                    cost: *cost,
                };
                refund(target, KeyUpdate::Refund(grant))
            }
            RequestBody::Reserve {
                check,
                ttl_ms,
                id,
                idempotency_key,
            } => {
                let request = ReservationRequest {
                    id: ReservationId(*id),
                    idempotency_key: *idempotency_key,
                    ttl_ms: *ttl_ms,
                };
                self.reserve(check, request, on_evicted)
            }
            RequestBody::Lease { check, want } => self.lease(check, *want, on_evicted),
            RequestBody::Settle {
                target,
                reservation,
                actual,
            } => apply(
                target,
                KeyUpdate::Settle(ReservationId(*reservation), *actual),
            ),
            RequestBody::Cancel {
                target,
                reservation,
            } => apply(target, KeyUpdate::Settle(ReservationId(*reservation), 0)),
            RequestBody::Rollback {
                target,
                reservation,
            } => apply(target, KeyUpdate::Rollback(ReservationId(*reservation))),
            RequestBody::Renew {
                target,
                reservation,
            } => apply(target, KeyUpdate::Renew(ReservationId(*reservation))),
            RequestBody::Reset { target } => refund(target, KeyUpdate::Reset),
            RequestBody::Usage { target } => self
                .usage(target, on_evicted)
                .map(|usage| (ResponseBody::Usage(usage), None)),
            RequestBody::SetUsage { target, used } => self
                .set_usage(target, used, on_evicted)
                .map(|barrier| (ResponseBody::Done, barrier)),
            RequestBody::SetOverride { target, value } => self
                .set_override(target, value.as_ref(), on_evicted)
                .map(|barrier| (ResponseBody::Done, barrier)),
            RequestBody::GetOverride { target } => {
                self.key_override(target, on_evicted).map(|entry| {
                    let page = ResponseBody::Overrides {
                        entries: Vec::from_iter(entry),
                        next: None,
                    };
                    (page, None)
                })
            }
            RequestBody::ListOverrides { cursor } => self
                .commands
                .list_overrides(StateId(*cursor), on_evicted)
                .map(|page| (page, None)),
            RequestBody::Check(_) | RequestBody::Peek(_) | RequestBody::ReplicaRoutes { .. } => {
                let reason = "the request is not a command".into();
                Err(WireError::Malformed { reason }.into())
            }
        };

        match result {
            Ok((response, barrier)) => {
                observe_leases(body, &response);
                Some((response, barrier))
            }
            Err(NotExecuted::Deferred) => None,
            Err(NotExecuted::Rejected(error)) => {
                // Only checks count as errors: settling an expired reservation, say, is routine.
                if body.claimed_check().is_some() {
                    self.counters.record_errors(1);
                }
                Some((ResponseBody::Failed(error), None))
            }
        }
    }

    /// Decides `request` like a check. If permits were counted, also opens a reservation for them
    /// and returns its ID. See [`RequestBody::Reserve`] for repeated requests.
    fn reserve(
        &self,
        request: &CheckRequest<'_>,
        reservation: ReservationRequest,
        on_evicted: OnEvicted,
    ) -> Result<(ResponseBody, Option<CommitBarrier>), NotExecuted> {
        let (pending, claimed) = self.decide_with_claim(request, on_evicted, |policy| {
            let ttl_ms = validate_ttl(&policy.policy, reservation.ttl_ms)?;
            Ok(Claim::Reservation(ReservationRequest {
                ttl_ms,
                ..reservation
            }))
        })?;
        let response = match pending.decision {
            Ok(decision) => ResponseBody::Reserved {
                decision,
                reservation: claimed.reservation.map(|id| id.0),
            },
            Err(error) => ResponseBody::Failed(error),
        };
        Ok((response, pending.barrier))
    }

    /// See [`RequestBody::Lease`].
    fn lease(
        &self,
        request: &CheckRequest<'_>,
        want: u64,
        on_evicted: OnEvicted,
    ) -> Result<(ResponseBody, Option<CommitBarrier>), NotExecuted> {
        let claim = Claim::Lease(want.saturating_sub(request.cost));
        let (pending, claimed) = self.decide_with_claim(request, on_evicted, |_| Ok(claim))?;
        let response = match pending.decision {
            Ok(decision) => ResponseBody::Leased {
                decision,
                extra: claimed.lease.extra,
                valid_for_ms: claimed.lease.valid_for_ms,
            },
            Err(error) => ResponseBody::Failed(error),
        };
        Ok((response, pending.barrier))
    }

    fn decide_with_claim(
        &self,
        request: &CheckRequest<'_>,
        on_evicted: OnEvicted,
        claim: impl FnOnce(&ActivePolicy) -> Result<Claim, WireError>,
    ) -> Result<(PendingDecision, Claimed), NotExecuted> {
        // Before the policy lookup, because the owner may know policies that this node does not.
        if !self.serves(self.slot_of(request.target.key)) {
            return Err(NotExecuted::Deferred);
        }

        let policy = &*self.find_policy(&request.target.policy)?;
        let query = self.key_query(policy, request.target.key, request.cost)?;
        let context = self
            .decider
            .context(CheckMode::Consume, on_evicted)
            .with_claim(claim(policy)?);
        let check = ResolvedCheck { query, policy };
        let pending = self
            .decider
            .decide(&check, &context)
            .ok_or(NotExecuted::Deferred)?;

        CounterBatch::default().record(&policy.counters, &pending.decision);
        // The tracker takes batches, so this is a batch of one check with the index 0.
        let denials = is_denial(&pending).then_some(0).into_iter();
        let describe = |_| key_sample(request.target.key, &check, &pending);
        self.hot_keys.record(1, denials, context.now(), describe);
        Ok((pending, context.claimed()))
    }

    /// Applies a change other than a check. Returns the number of permits refunded or cleared,
    /// and the commit to wait for.
    pub(crate) fn update(
        &self,
        target: &PolicyKey<'_>,
        update: KeyUpdate,
        on_evicted: OnEvicted,
    ) -> Result<(u64, Option<CommitBarrier>), NotExecuted> {
        self.check_available(target)?;
        let policy = self.find_policy(&target.policy)?;
        let query = self.key_query(&policy, target.key, 0)?;
        if update == KeyUpdate::Reset && !policy.policy.fails_open() {
            self.commands.check_reset_allowed(query, on_evicted)?;
        }

        let applied = self
            .commands
            .with_loaded_key(query, on_evicted, |key| key.update(update))?;

        if let KeyUpdate::Settle(..) = update {
            simulation::observe(&simulation::SettlementEvent { state: query.id });
        }
        let barrier = applied
            .commit_seq
            .map(|seq| policy.barrier(seq, query.id.slot()));
        Ok((applied.permits, barrier))
    }

    /// See [`RequestBody::SetUsage`].
    fn set_usage(
        &self,
        target: &PolicyKey<'_>,
        used: &[Option<u64>],
        on_evicted: OnEvicted,
    ) -> Result<Option<CommitBarrier>, NotExecuted> {
        self.check_available(target)?;
        let policy = self.find_policy(&target.policy)?;
        let query = self.key_query(&policy, target.key, 0)?;
        let barrier = self.commands.set_usage(query, used, on_evicted)?;
        policy.counters.record_usage_set();
        Ok(barrier)
    }

    /// See [`RequestBody::SetOverride`].
    fn set_override(
        &self,
        target: &PolicyKey<'_>,
        value: Option<&KeyOverride>,
        on_evicted: OnEvicted,
    ) -> Result<Option<CommitBarrier>, NotExecuted> {
        self.check_available(target)?;
        let name = configured_name(&target.policy)?;
        let policy = match self.find_policy(&target.policy) {
            // Overrides outlive their policy. Any policy of the same name will do to delete one.
            Err(_) if value.is_none() => {
                self.policies
                    .new_inline(name, Limits::UNLIMITED, &self.table().layouts)
            }
            found => found?,
        };

        let query = self.key_query(&policy, target.key, 0)?;
        let entry = value.map(|value| OverrideEntry {
            policy: policy.name.clone(),
            key: self.ipv6_prefix().group(target.key).into_owned(),
            value: value.clone(),
        });
        let barrier = self
            .commands
            .set_override(query, entry.as_ref(), on_evicted)?;
        policy.counters.record_override_change(value.is_some());
        Ok(barrier)
    }

    /// See [`RequestBody::GetOverride`].
    fn key_override(
        &self,
        target: &PolicyKey<'_>,
        on_evicted: OnEvicted,
    ) -> Result<Option<OverrideEntry>, NotExecuted> {
        self.check_available(target)?;
        configured_name(&target.policy)?;
        let policy = self.find_policy(&target.policy)?;
        let query = self.key_query(&policy, target.key, 0)?;
        self.commands
            .with_loaded_key(query, on_evicted, |key| key.key_override())
    }

    /// Returns how much of each limit a key has used: no entry if it is unlimited, and one of
    /// zeros if it is blocked. Fails if its counts are unavailable.
    pub(crate) fn usage(
        &self,
        target: &PolicyKey<'_>,
        on_evicted: OnEvicted,
    ) -> Result<Vec<WireUsage>, NotExecuted> {
        self.check_available(target)?;
        let policy = self.find_policy(&target.policy)?;
        let query = self.key_query(&policy, target.key, 0)?;
        let usage = self
            .commands
            .with_loaded_key(query, on_evicted, |key| key.usage())?;
        if usage.is_blocked {
            return Ok(vec![WireUsage::default()]);
        }
        let to_wire = |usage: LimitUsage| WireUsage {
            kind: usage.limit.kind(),
            limit: usage.limit.permits(),
            window_ms: usage.limit.window_ms(),
            used: usage.used,
            remaining: usage.limit.permits().saturating_sub(usage.used),
            reset_after_ms: to_real_ms(usage.limit.kind(), usage.reset_after_ms),
        };
        Ok(usage.limits.into_iter().map(to_wire).collect())
    }

    fn check_available(&self, target: &PolicyKey<'_>) -> Result<(), NotExecuted> {
        self.commands.check_slot_available(self.slot_of(target.key))
    }

    /// Returns the buckets and reservations of one key. Blocks if the key was evicted.
    pub fn inspect(&self, target: &PolicyKey<'_>) -> Result<KeyInspection, WireError> {
        let policy = self.find_policy(&target.policy)?;
        let mut query = self.key_query(&policy, target.key, 0)?;
        let key = self.ipv6_prefix().group(target.key);
        loop {
            let now = self.now();
            let inspected = self
                .table()
                .lock_key(now, &query)
                .and_then(|mut key| key.inspect());
            match inspected {
                Ok(state) => return Ok(status::key_inspection(&key, &query, state)),
                Err(error) => {
                    self.commands
                        .prepare_retry(error, &mut query, now, OnEvicted::Load)?;
                }
            }
        }
    }

    /// Replaces the configured policies. On error the old ones stay active.
    pub fn activate_policies(&self, set: &PolicySet) -> Result<(), EngineError> {
        if let Some(policy) = set.find_unreachable_override() {
            let message = format!(
                "an override of policy `{policy}` can never match, because IPv6 addresses are \
                 grouped by /{}; use a range that is no narrower",
                set.ipv6_prefix
            );
            return Err(EngineError::Policies(message.into()));
        }

        let longest_ms = policies::longest_window_ms(set);
        self.quarantine.record_window(longest_ms)?;
        self.policies.replace(set, &self.table().layouts);
        self.ipv6_prefix
            .store(set.ipv6_prefix.bits(), Ordering::Relaxed);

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

    /// How keys that are IPv6 addresses are grouped.
    #[inline]
    pub fn ipv6_prefix(&self) -> Ipv6Prefix {
        Ipv6Prefix::new(self.ipv6_prefix.load(Ordering::Relaxed)).unwrap_or_default()
    }

    /// Returns the limits that apply to `check` unless its key has a stored override, or the error
    /// that deciding it would give whatever the key's state is.
    pub fn validate(&self, check: &CheckRequest<'_>) -> Result<Limits, WireError> {
        let snapshot;
        let inline;
        // Unlike `find_policy`, this touches no shared reference count for a configured policy.
        let policy = if let PolicyRef::Named(name) = check.target.policy {
            snapshot = self.policies.current();
            snapshot.named(name)?
        } else {
            inline = self.find_policy(&check.target.policy)?;
            &inline
        };

        validate_key(check.target.key)?;
        let key = self.ipv6_prefix().group(check.target.key);
        let limits = &policy.limits_for(&key).limits;
        let cost = check.cost;
        let limit = limits.min_permits();
        if cost > limit && policy.is_inline {
            return Err(WireError::CostAboveLimit { cost, limit });
        }
        Ok(limits.clone())
    }

    fn find_policy(&self, policy: &PolicyRef<'_>) -> Result<Arc<ActivePolicy>, WireError> {
        match policy {
            PolicyRef::Named(name) => self.policies.current().named(name).cloned(),
            PolicyRef::Inline {
                namespace,
                name,
                limits,
            } => {
                let layouts = &self.table().layouts;
                self.inline
                    .resolve(*namespace, name, limits, &self.policies, layouts)
            }
        }
    }

    /// Frees the layouts that no key and no configured policy uses. May scan the whole table.
    fn release_unused_layouts(&self) {
        self.inline.clear();
        self.table().release_unused_layouts(self.now());
    }

    /// Resolves the inline policies of a batch: one entry per inline request, in order.
    fn inline_policies(
        &self,
        requests: &[CheckRequest<'_>],
    ) -> Vec<Result<Arc<ActivePolicy>, WireError>> {
        let mut resolved: Vec<Result<_, _>> = Vec::new();
        let mut previous = None;
        for policy in requests.iter().map(|request| &request.target.policy) {
            if matches!(policy, PolicyRef::Named(_)) {
                continue;
            }
            // Most batches repeat a single policy.
            let entry = match resolved.last() {
                Some(last) if previous == Some(policy) => last.clone(),
                _ => self.find_policy(policy),
            };
            resolved.push(entry);
            previous = Some(policy);
        }
        resolved
    }

    /// Validates, groups and hashes `key`, and builds the table query for it.
    #[inline]
    pub fn key_query<'a>(
        &self,
        policy: &'a ActivePolicy,
        key: &str,
        cost: u64,
    ) -> Result<KeyQuery<'a>, WireError> {
        validate_key(key)?;
        let key = &*self.ipv6_prefix().group(key);
        let resolved = policy.limits_for(key);
        Ok(KeyQuery {
            id: self.policies.hasher().key(key).state_id(policy.hash),
            policy: &policy.policy,
            limits: &resolved.limits,
            layout: resolved.layout,
            budget: &policy.counters.key_budget,
            cost,
            journaled: self.info.persistent && policy.policy.durability != Durability::None,
            is_inline: policy.is_inline,
            absent_at: None,
        })
    }

    pub fn slot_of(&self, key: &str) -> Slot {
        let key = self.ipv6_prefix().group(key);
        self.policies.hasher().key(&key).slot()
    }

    /// Whether `slot` is served here. Only a hint: the table checks again under the stripe lock.
    pub fn serves(&self, slot: Slot) -> bool {
        self.table().slots().is_served(slot)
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

    /// Removes the stored list of incomplete slots, once their acceptor states record the loss.
    pub fn clear_incomplete_slots(&self) -> Result<(), StorageFailed> {
        self.fail_stop().check()?;
        self.put_meta(incomplete::META_KEY, &[])
    }

    /// The engine's part of the node status; the cluster's fields have their default values. Visits
    /// every policy.
    pub fn status(&self) -> NodeStatus {
        status::node_status(
            &self.info,
            &self.states,
            &self.policies.current(),
            &self.quarantine,
            self.wall_clock.health(),
            &self.disk_space,
            &self.counters,
        )
    }

    /// All configured policies, sorted by name.
    pub fn policy_summaries(&self) -> Vec<PolicySummary> {
        let snapshot = self.policies.current();
        snapshot.all().map(|p| status::policy_summary(p)).collect()
    }

    pub fn hot_keys(&self) -> HotKeys {
        let mut report = self.hot_keys.report(self.now());
        // A sample has whichever address of its group was seen.
        for hot in report.requested.iter_mut().chain(&mut report.denied) {
            hot.key = self.ipv6_prefix().group(&hot.key).into_owned();
        }
        report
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

    pub const fn policies(&self) -> &PolicyRegistry {
        &self.policies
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

    pub fn counters(&self) -> &EngineCounters {
        &self.counters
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
    pub fn state_id(&self, policy: &ActivePolicy, key: &str) -> StateId {
        self.policies.hasher().key(key).state_id(policy.hash)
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
        let committer = self.committer();
        let written = match barrier.level() {
            DurabilityLevel::Appended => committer.committed(),
            DurabilityLevel::Synced => committer.synced(),
        };
        let status = if written >= barrier.commit {
            self.quorum.status(barrier)
        } else {
            CommitStatus::Pending
        };
        if status == CommitStatus::Pending && committer.has_stopped() {
            return CommitStatus::StorageFailed;
        }
        status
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

/// The name of a policy that can have overrides. Fails for an inline policy.
fn configured_name<'a>(policy: &PolicyRef<'a>) -> Result<&'a str, WireError> {
    let PolicyRef::Named(name) = policy else {
        let reason = "an inline policy cannot have overrides; send the key's own limits instead";
        return Err(WireError::InvalidArgument {
            reason: reason.to_owned(),
        });
    };
    Ok(name)
}

/// Returns the time to live that a reservation gets. Clients know that it is capped at
/// [`MAX_RESERVATION_TTL`], but not the policy's `max_ttl`, so exceeding that is an error.
fn validate_ttl(policy: &Policy, ttl_ms: u64) -> Result<u64, WireError> {
    let ttl_ms = ttl_ms.clamp(1, MAX_RESERVATION_TTL.as_secs() * 1000);
    match policy.max_ttl.map(|max| max.as_millis()) {
        Some(max_ms) if u128::from(ttl_ms) > max_ms => Err(WireError::InvalidArgument {
            reason: format!(
                "a time to live of {ttl_ms} ms exceeds the policy's max_ttl of {max_ms} ms; ask \
                 for a shorter one and renew it"
            ),
        }),
        _ => Ok(ttl_ms),
    }
}

/// Counts the decisions of a batch, except the deferred ones, in their policies' metrics.
fn record_policy_metrics(
    checks: &[Result<ResolvedCheck<'_>, WireError>],
    decisions: &[PendingDecision],
    deferred: &[usize],
) {
    let mut deferred = deferred.iter().peekable();
    let mut batch = CounterBatch::default();
    for (index, (check, pending)) in checks.iter().zip(decisions).enumerate() {
        let is_deferred = deferred.next_if_eq(&&index).is_some();
        if !is_deferred && let Ok(check) = check {
            batch.record(&check.policy.counters, &pending.decision);
        }
    }
}

/// Whether a check was denied by its counts or a block, or would have been without shadow mode.
#[inline]
fn is_denial(pending: &PendingDecision) -> bool {
    match &pending.decision {
        Ok(decision) => {
            (!decision.allowed || decision.shadow_denied) && decision.source != WireSource::Degraded
        }
        Err(error) => matches!(error, WireError::CostAboveLimit { .. }),
    }
}

/// Describes a check for the hot-key tracker, unless it failed or was deferred.
#[inline]
fn key_sample<'a>(
    key: &'a str,
    check: &ResolvedCheck<'a>,
    pending: &PendingDecision,
) -> Option<KeySample<'a>> {
    let denied = is_denial(pending);
    (denied || pending.decision.is_ok()).then_some(KeySample {
        id: check.query.id,
        policy: &check.policy.name,
        policy_hash: check.policy.hash,
        key,
        denied,
    })
}

/// Shows the simulator a command that has leased or refunded permits.
fn observe_leases(request: &RequestBody<'_>, response: &ResponseBody) {
    if !simulation::is_active() {
        return;
    }
    let change = match (request, response) {
        (RequestBody::Refund { cost, .. }, _) => LeaseChange::Refunded(*cost),
        (
            _,
            &ResponseBody::Leased {
                decision,
                extra: extra @ 1..,
                valid_for_ms,
            },
        ) => LeaseChange::Granted {
            extra,
            remaining: decision.remaining,
            valid_for_ms,
        },
        _ => return,
    };
    if let Some(target) = request.command_target()
        && let PolicyRef::Named(policy) = target.policy
    {
        simulation::observe(&LeaseEvent {
            policy: policy.to_owned(),
            key: target.key.to_owned(),
            change,
        });
    }
}

//! Turns a table lookup into a decision, with the fallbacks for when the counts cannot be used:
//! storage failure, quarantine, lost quorum, and evicted keys.

use std::cell::Cell;
use std::sync::Arc;

use ratelimit_algorithm::reservation::MAX_RESERVATIONS;
use ratelimit_algorithm::{
    BlockForEffect, LastBlock, LeaseTerms, Verdict, slot_to_real_ms, to_real_ms,
};
use ratelimit_core::policy::{DenialCause, Limits, OnFailure};
use ratelimit_core::protocol::client::{Receipt, UNLIMITED_PERMITS, WireDecision, WireSource};
use ratelimit_core::protocol::error::{Outage, WireError};
use ratelimit_core::runtime::simulation::VerdictEvent;
use ratelimit_core::runtime::{simulation, spawn_blocking};
use ratelimit_core::types::{ReservationId, SlotSet, SlotTime, StateId};
use tokio::sync::Semaphore;

use crate::clock;
use crate::policy::registry::ActivePolicy;
use crate::response::{
    CheckMode, CommitBarrier, CommitStatus, FailsOpen, OUTAGE_RETRY_MS, PendingDecision,
    TOO_BUSY_TO_TELL,
};
use crate::state::quorum::CommitQuorum;
use crate::state::state_store::{StateStore, StateUnavailable};
use crate::storage::store::StoreOp;
use crate::table::{
    CheckOutcome, KeyQuery, KeyUnavailable, NoVerdict, ReservationRequest, StampedVerdict,
    WaiterQuery, key,
};
use crate::telemetry::load::LoadMeter;
use crate::telemetry::metrics::{DegradedReason, EngineCounters};

/// Attempts to load a key or free capacity for it before the check is rejected. An attempt can fail
/// because of another eviction in the stripe, or because another key takes the freed space.
pub(crate) const MAX_LOAD_ATTEMPTS: usize = 6;

/// The most blocking threads that load the keys of waiters at once.
const MAX_CONCURRENT_LOADS: usize = 4;

/// Retry hint for a key that is blocked indefinitely. Waiting does not help, but a client that
/// retries should notice when the block is lifted.
const BLOCKED_RETRY_MS: u64 = 60_000;

/// Retry hint when the table is full.
const TABLE_FULL_RETRY_MS: u32 = 100;

/// What to do when a request needs disk I/O, to load its key or to free capacity for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnEvicted {
    /// Do the I/O, blocking the calling thread.
    Load,
    /// Return the request to the caller, which retries it on a thread that may block.
    Defer,
}

/// A check whose policy has been looked up and whose key has been hashed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ResolvedCheck<'a> {
    pub(crate) query: KeyQuery<'a>,
    pub(crate) policy: &'a ActivePolicy,
}

impl ResolvedCheck<'_> {
    /// The barrier of a decision that has changed nothing.
    fn confirmation(&self, commit_seq: u64) -> CommitBarrier {
        CommitBarrier {
            fails_open: FailsOpen::of(&self.policy.policy),
            ..CommitBarrier::confirmation(commit_seq, self.query.id.slot())
        }
    }
}

/// What a request wants in addition to a granted check.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Claim {
    /// Record the permits under a reservation.
    Reservation(ReservationRequest),
    /// Lease up to this many further permits.
    Lease(u64),
}

/// The result of a [`Claim`].
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Claimed {
    /// The reservation that the decision opened or repeated.
    pub(crate) reservation: Option<ReservationId>,
    pub(crate) lease: LeaseTerms,
}

/// The result of a waiter's attempt.
#[derive(Debug)]
pub(crate) enum Attempt {
    /// Its answer, and the reservation that it has opened or repeated.
    Decided(PendingDecision, Option<ReservationId>),
    /// It keeps waiting. This is never the result once its time is up.
    NotYet {
        retry_ms: u64,
    },
    /// Pass this to [`Checker::load_off_thread`], and try again.
    NeedsDisk(KeyUnavailable),
    NotServed,
}

/// The time, options and node health that all decisions of a batch share.
#[derive(Debug)]
pub(crate) struct DecisionContext {
    now: SlotTime,
    mode: CheckMode,
    on_evicted: OnEvicted,
    claim: Option<Claim>,
    claimed: Cell<Claimed>,
    storage_failed: bool,
    any_slot_without_quorum: bool,
}

impl DecisionContext {
    pub(crate) const fn now(&self) -> SlotTime {
        self.now
    }

    pub(crate) const fn with_claim(self, claim: Claim) -> Self {
        Self {
            claim: Some(claim),
            ..self
        }
    }

    pub(crate) const fn claimed(&self) -> Claimed {
        self.claimed.get()
    }

    /// Whether the table alone decides every key.
    const fn is_healthy(&self) -> bool {
        !self.storage_failed && !self.any_slot_without_quorum
    }
}

/// The checks of a batch that have been deferred so far.
#[derive(Default)]
struct Deferred {
    indices: Vec<usize>,
    keys: Vec<StateId>,
    /// The slots of `keys`, so that `keys` rarely has to be scanned.
    slots: SlotSet,
}

impl Deferred {
    fn push(&mut self, index: usize, key: StateId) {
        self.indices.push(index);
        self.keys.push(key);
        self.slots.insert(key.slot());
    }

    fn has_key(&self, key: StateId) -> bool {
        self.slots.contains(key.slot()) && self.keys.iter().rev().any(|&other| other == key)
    }
}

/// Decides resolved checks: by their counts if it can, and otherwise by their policy.
#[derive(Debug, Clone)]
pub(crate) struct Checker {
    states: Arc<StateStore>,
    quorum: Arc<dyn CommitQuorum>,
    counters: Arc<EngineCounters>,
    load: Arc<LoadMeter>,
    load_permits: Arc<Semaphore>,
}

impl Checker {
    pub(crate) fn new(
        states: &Arc<StateStore>,
        quorum: &Arc<dyn CommitQuorum>,
        counters: &Arc<EngineCounters>,
        load: &Arc<LoadMeter>,
    ) -> Self {
        Self {
            states: Arc::clone(states),
            quorum: Arc::clone(quorum),
            counters: Arc::clone(counters),
            load: Arc::clone(load),
            load_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_LOADS)),
        }
    }

    pub(crate) fn now(&self) -> SlotTime {
        self.states.now()
    }

    pub(crate) fn context(&self, mode: CheckMode, on_evicted: OnEvicted) -> DecisionContext {
        DecisionContext {
            now: self.states.now(),
            mode,
            on_evicted,
            claim: None,
            claimed: Cell::default(),
            storage_failed: self.states.fail_stop().is_tripped(),
            any_slot_without_quorum: self.quorum.any_slot_without_quorum(),
        }
    }

    /// Appends one decision per check and returns the indices of the deferred checks.
    ///
    /// Three passes overlap the cache misses. The first prefetches the table cell that each key
    /// hashes to. The second decides the keys whose whole state is in that cell, and prefetches the
    /// others, which the third decides.
    ///
    /// The checks of one key take effect in order. Another thread may insert or load a key at any
    /// time, so once a check is set aside or deferred, the later ones of its key are too.
    #[inline]
    pub(crate) fn decide_batch(
        &self,
        checks: &[Result<ResolvedCheck<'_>, WireError>],
        context: &DecisionContext,
        decisions: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        let _guard = self.states.fail_stop().trip_on_panic(StoreOp::Request);
        let table = self.states.table();
        // A separate loop from the hashing, so that the CPU overlaps the cache and TLB misses.
        for check in checks.iter().flatten() {
            table.stripes().prefetch_home(check.query.id);
        }

        let may_check_prefetched = context.mode == CheckMode::Consume && context.is_healthy();
        let start = decisions.len();
        decisions.reserve(checks.len());
        let mut undecided = Vec::new();
        let mut undecided_slots = SlotSet::EMPTY;
        for (index, check) in checks.iter().enumerate() {
            if let Ok(check) = check
                && may_check_prefetched
                && !undecided_slots.contains(check.query.id.slot())
                && let Some(decided) = table.check_prefetched(context.now, &check.query)
            {
                decisions.push(from_verdict(check, CheckMode::Consume, decided));
            } else {
                undecided.reserve(checks.len() - index);
                undecided.push(index);
                decisions.push(PendingDecision::PLACEHOLDER);
                if let Ok(check) = check {
                    undecided_slots.insert(check.query.id.slot());
                }
            }
        }

        let mut deferred = Deferred::default();
        for index in undecided {
            let check = match &checks[index] {
                Ok(check) => check,
                Err(error) => {
                    decisions[start + index] = self.reject(error.clone());
                    continue;
                }
            };
            let id = check.query.id;
            if !deferred.has_key(id)
                && let Some(decision) = self.decide(check, context)
            {
                decisions[start + index] = decision;
            } else {
                deferred.push(index, id);
            }
        }
        deferred.indices
    }

    /// Like [`Self::decide_batch`], but only for the checks that `decide_first` leaves undecided.
    pub(crate) fn decide_rest(
        &self,
        checks: &[Result<ResolvedCheck<'_>, WireError>],
        decide_first: impl Fn(usize, &ResolvedCheck<'_>) -> Option<PendingDecision>,
        context: &DecisionContext,
        decisions: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        let start = decisions.len();
        let mut indices = Vec::new();
        for (index, check) in checks.iter().enumerate() {
            let decision = check
                .as_ref()
                .ok()
                .and_then(|check| decide_first(index, check));
            if decision.is_none() {
                indices.push(index);
            }
            decisions.push(decision.unwrap_or(PendingDecision::PLACEHOLDER));
        }
        if indices.is_empty() {
            return indices;
        }

        let rest: Vec<_> = indices.iter().map(|&index| checks[index].clone()).collect();
        let mut decided = Vec::new();
        let deferred = self.decide_batch(&rest, context, &mut decided);
        for (&index, decision) in indices.iter().zip(decided) {
            decisions[start + index] = decision;
        }
        deferred
            .into_iter()
            .map(|position| indices[position])
            .collect()
    }

    /// Decides one check. Returns `None` if it is deferred.
    pub(crate) fn decide(
        &self,
        check: &ResolvedCheck<'_>,
        context: &DecisionContext,
    ) -> Option<PendingDecision> {
        let _guard = self.states.fail_stop().trip_on_panic(StoreOp::Request);
        let slot = check.query.id.slot();
        // This node's problems must not affect keys that another node owns.
        if !context.is_healthy() && !self.states.table().slots().is_served(slot) {
            return None;
        }
        if context.storage_failed {
            return Some(self.unavailable(check, StateUnavailable::StorageFailed));
        }
        if context.any_slot_without_quorum && self.quorum.lacks_quorum(slot) {
            return self.decide_without_quorum(check, context);
        }
        self.decide_from_counts(check, context)
    }

    /// Makes one attempt for a waiter. While it has time left, it waits through blocks and outages.
    /// In shadow mode, it waits only through the blocks that deny.
    pub(crate) fn attempt(&self, check: &ResolvedCheck<'_>, waiter: &WaiterQuery) -> Attempt {
        let _guard = self.states.fail_stop().trip_on_panic(StoreOp::Request);
        let context = self.context(CheckMode::Consume, OnEvicted::Defer);
        let policy = &check.policy.policy;
        let waits_for_block = |cause, ms| policy.enforces(cause) && waiter.can_wait(ms);
        // In shadow mode neither a limit nor an outage denies, so the waiter has no time for them.
        let for_permits = if policy.shadow {
            waiter.at_once()
        } else {
            *waiter
        };
        if let Some(attempt) = self.attempt_in_outage(check, &for_permits, &context) {
            return attempt;
        }

        let table = self.states.table();
        let turn = table.with_key(context.now, &check.query, |key| {
            key::take_turn(key, &for_permits)
        });
        let (outcome, reservation) = match turn {
            Ok((decided, reservation)) => (Ok(decided), reservation),
            Err(reason) => (Err(reason), None),
        };
        match outcome {
            Err(NoVerdict::NotYet { retry_ms }) => Attempt::NotYet { retry_ms },
            Err(NoVerdict::Blocked {
                expires_in_ms: Some(retry_ms),
                cause,
            }) if waits_for_block(cause, retry_ms) => Attempt::NotYet { retry_ms },
            Err(NoVerdict::Unavailable(
                KeyUnavailable::Quarantined { .. } | KeyUnavailable::UntrustedClock,
            )) if for_permits.left_ms > 0 => Attempt::NotYet {
                retry_ms: OUTAGE_RETRY_MS,
            },
            Err(NoVerdict::Unavailable(cause)) if cause.needs_disk() => Attempt::NeedsDisk(cause),
            _ => match self.decide_from_outcome(check, &context, outcome) {
                Some(pending) => Attempt::Decided(pending, reservation),
                None => Attempt::NotServed,
            },
        }
    }

    /// Returns `None` unless the storage has failed or the key's slot has no quorum.
    fn attempt_in_outage(
        &self,
        check: &ResolvedCheck<'_>,
        waiter: &WaiterQuery,
        context: &DecisionContext,
    ) -> Option<Attempt> {
        let not_yet = Attempt::NotYet {
            retry_ms: OUTAGE_RETRY_MS,
        };
        if context.storage_failed {
            // Only a failover can help, and that takes replicas.
            if waiter.left_ms > 0 && self.quorum.is_active() {
                return Some(not_yet);
            }
            let pending = self.unavailable(check, StateUnavailable::StorageFailed);
            return Some(Attempt::Decided(pending, None));
        }
        if !self.quorum.lacks_quorum(check.query.id.slot()) {
            return None;
        }

        match self.states.table().peek(context.now, &check.query) {
            // These answers need no quorum.
            Err(NoVerdict::CostAboveLimit(_) | NoVerdict::Unlimited { commit_seq: None }) => {}
            Err(NoVerdict::Unavailable(cause)) if cause.needs_disk() => {
                return Some(Attempt::NeedsDisk(cause));
            }
            _ if waiter.left_ms > 0 => return Some(not_yet),
            _ => {}
        }
        Some(match self.decide_without_quorum(check, context) {
            Some(pending) => Attempt::Decided(pending, None),
            None => Attempt::NotServed,
        })
    }

    /// Loads a key or frees capacity for it, as `cause` asks, on a blocking thread. Returns the
    /// [`KeyQuery::absent_at`] for the next attempt.
    pub(crate) async fn load_off_thread(
        &self,
        id: StateId,
        cause: KeyUnavailable,
    ) -> Result<Option<u64>, StateUnavailable> {
        let permit = Arc::clone(&self.load_permits).acquire_owned().await;
        let states = Arc::clone(&self.states);
        let load = spawn_blocking(move || {
            let _permit = permit;
            let _guard = states.fail_stop().trip_on_panic(StoreOp::Request);
            if let KeyUnavailable::NotLoaded { generation } = cause {
                return states.load_evicted(id, generation, states.now());
            }
            states.try_free_capacity_for(id)?;
            // The key was known to be absent, but making room has evicted others since.
            Ok(None)
        });
        load.await.unwrap_or(Err(StateUnavailable::StorageFailed))
    }

    /// Decides for a key that has a `block`, or with `None` for one that is unlimited.
    #[inline(never)]
    fn decide_uncounted(
        &self,
        policy: &ActivePolicy,
        block: Option<LastBlock>,
        mode: CheckMode,
    ) -> PendingDecision {
        let cause = block.map(|block| block.cause);
        let blocked_ms = block.map(|block| {
            block
                .expires_in_ms
                .map_or(BLOCKED_RETRY_MS, slot_to_real_ms)
        });
        let shadow_denied = cause.is_some_and(|cause| !policy.policy.enforces(cause));
        let allowed = blocked_ms.is_none() || shadow_denied;
        if mode == CheckMode::Consume {
            self.counters.record_uncounted(blocked_ms.is_none());
        }
        let (source, limit, reset_after_ms) = match blocked_ms {
            Some(blocked_ms) => (WireSource::Blocked, 0, blocked_ms),
            None => (WireSource::Unlimited, UNLIMITED_PERMITS, 0),
        };
        PendingDecision {
            decision: Ok(WireDecision {
                allowed,
                shadow_denied,
                limit,
                window_ms: 0,
                remaining: limit,
                reset_after_ms,
                replenish_after_ms: reset_after_ms,
                retry_after_ms: if allowed { 0 } else { reset_after_ms },
                source,
                receipt: None,
                cause: cause.map(Into::into),
                limits: None,
                permanent_block: block.is_some_and(|block| block.expires_in_ms.is_none()),
            }),
            barrier: None,
        }
    }

    /// Decides for a key whose state cannot be read, if its policy makes it unlimited or blocked.
    /// An override that is stored with the key is then not applied.
    pub(crate) fn decide_by_policy_alone(
        &self,
        policy: &ActivePolicy,
        limits: &Limits,
    ) -> Option<PendingDecision> {
        if limits.is_counted() {
            return None;
        }
        let is_blocked = *limits == Limits::BLOCKED;
        let block = is_blocked.then_some(LastBlock {
            cause: DenialCause::PolicyBlock,
            expires_in_ms: None,
        });
        Some(self.decide_uncounted(policy, block, CheckMode::Consume))
    }

    /// Without a quorum nothing can be counted. A key whose acknowledged counts fill its limit is
    /// still denied; any other is answered by the policy's `on_failure`.
    fn decide_without_quorum(
        &self,
        check: &ResolvedCheck<'_>,
        context: &DecisionContext,
    ) -> Option<PendingDecision> {
        let peek = DecisionContext {
            mode: CheckMode::Peek,
            claimed: Cell::default(),
            ..*context
        };
        let pending = self.decide_from_counts(check, &peek)?;
        let is_unconfirmed = pending
            .barrier
            .is_some_and(|barrier| self.quorum.status(barrier) != CommitStatus::Durable);
        let would_grant = pending.decision.as_ref().is_ok_and(|peeked| {
            peeked.source == WireSource::Owner && peeked.allowed && !peeked.shadow_denied
        });
        if is_unconfirmed || would_grant {
            let reason = DegradedReason::NoQuorum;
            return Some(self.degraded_check(check, reason, self.quorum.retry_ms()));
        }
        Some(pending)
    }

    #[inline]
    fn decide_from_counts(
        &self,
        check: &ResolvedCheck<'_>,
        context: &DecisionContext,
    ) -> Option<PendingDecision> {
        let mut outcome = self.query_table(&check.query, context);
        if needs_disk(&outcome) {
            outcome = match self.retry_with_store(outcome, check.query, context) {
                Ok(outcome) => outcome?,
                Err(StateUnavailable::Damaged) => return None,
                Err(cause) => return Some(self.unavailable(check, cause)),
            };
        }
        self.decide_from_outcome(check, context, outcome)
    }

    /// Returns `None` if the key's slot is not served.
    #[inline]
    pub(crate) fn decide_from_outcome(
        &self,
        check: &ResolvedCheck<'_>,
        context: &DecisionContext,
        outcome: CheckOutcome,
    ) -> Option<PendingDecision> {
        let reason = match outcome {
            Ok(decided) => return Some(from_verdict(check, context.mode, decided)),
            Err(reason) => reason,
        };
        Some(match reason {
            NoVerdict::Unavailable(KeyUnavailable::NotServed) => return None,
            NoVerdict::Unlimited { commit_seq } => PendingDecision {
                barrier: commit_seq.map(|seq| check.confirmation(seq)),
                ..self.decide_uncounted(check.policy, None, context.mode)
            },
            NoVerdict::Blocked {
                cause,
                expires_in_ms,
            } => {
                let block = LastBlock {
                    cause,
                    expires_in_ms,
                };
                self.decide_uncounted(check.policy, Some(block), context.mode)
            }
            NoVerdict::Unavailable(KeyUnavailable::UntrustedClock) => {
                let reason = DegradedReason::UntrustedClock;
                self.degraded_check(check, reason, OUTAGE_RETRY_MS)
            }
            NoVerdict::CostAboveLimit(_)
            | NoVerdict::ReservationRequired
            | NoVerdict::Unavailable(KeyUnavailable::NewKeyRefused(_))
                if check.policy.policy.shadow =>
            {
                return self.shadow_rejection(check, context);
            }
            NoVerdict::ReservationRequired => self.reject(WireError::ReservationRequired),
            // Not `reject`: the metrics count this as a denial, not as an error.
            NoVerdict::CostAboveLimit(error) => {
                PendingDecision::failed(WireError::CostAboveLimit {
                    cost: error.cost,
                    limit: error.limit,
                })
            }
            NoVerdict::Unavailable(KeyUnavailable::Quarantined { retry_after_ms }) => {
                let reason = DegradedReason::Quarantine;
                self.degraded_check(check, reason, retry_after_ms)
            }
            NoVerdict::Unavailable(KeyUnavailable::NotLoaded { .. } | KeyUnavailable::Full) => {
                self.reject(self.table_full())
            }
            NoVerdict::Unavailable(KeyUnavailable::NewKeyRefused(cause)) => {
                check.policy.counters.record_new_key_refused();
                self.reject(WireError::NewKeyRefused { cause })
            }
            NoVerdict::NotYet { .. } => unreachable!("a waiter that keeps waiting gets no answer"),
            NoVerdict::TooManyReservations => self.reject(WireError::TooManyReservations {
                max: u32::try_from(MAX_RESERVATIONS).unwrap_or(u32::MAX),
            }),
        })
    }

    fn query_table(&self, query: &KeyQuery<'_>, context: &DecisionContext) -> CheckOutcome {
        let table = self.states.table();
        match (context.mode, context.claim) {
            (CheckMode::Consume, None) => table.check(context.now, query),
            (CheckMode::Consume, Some(Claim::Reservation(request))) => {
                let mut key = table.lock_key(context.now, query)?;
                let (decided, reservation) = key::reserve(&mut key, request)?;
                context.claimed.set(Claimed {
                    reservation,
                    ..Claimed::default()
                });
                Ok(decided)
            }
            (CheckMode::Consume, Some(Claim::Lease(wanted))) => {
                let mut key = table.lock_key(context.now, query)?;
                let (decided, lease) = key::lease(&mut key, wanted)?;
                context.claimed.set(Claimed {
                    lease,
                    ..Claimed::default()
                });
                Ok(decided)
            }
            (CheckMode::Peek, _) => table.peek(context.now, query),
        }
    }

    /// Retries a query whose key may be on disk or did not fit in the table. Returns `None` if that
    /// takes disk I/O and the context says to defer.
    #[cold]
    fn retry_with_store(
        &self,
        mut outcome: CheckOutcome,
        mut query: KeyQuery<'_>,
        context: &DecisionContext,
    ) -> Result<Option<CheckOutcome>, StateUnavailable> {
        if context.on_evicted == OnEvicted::Defer {
            return Ok(self.retry_without_io(outcome, query, context));
        }
        for _ in 0..MAX_LOAD_ATTEMPTS {
            match outcome {
                Err(NoVerdict::Unavailable(KeyUnavailable::NotLoaded { generation })) => {
                    query.absent_at =
                        self.states
                            .load_evicted(query.id, generation, context.now)?;
                }
                Err(NoVerdict::Unavailable(KeyUnavailable::Full)) => {
                    self.states.try_free_capacity_for(query.id)?;
                }
                _ => break,
            }
            outcome = self.query_table(&query, context);
        }
        Ok(Some(outcome))
    }

    fn retry_without_io(
        &self,
        outcome: CheckOutcome,
        mut query: KeyQuery<'_>,
        context: &DecisionContext,
    ) -> Option<CheckOutcome> {
        let Err(NoVerdict::Unavailable(KeyUnavailable::NotLoaded { generation })) = outcome else {
            // The table is full. Without a disk to evict to, deferring would not help.
            return (!self.states.is_persistent()).then_some(outcome);
        };
        // Most unknown keys are simply new, which the store can often tell without reading.
        if !self.states.store().is_known_absent(query.id)
            || self.states.damaged().contains(query.id.slot())
        {
            return None;
        }
        query.absent_at = Some(generation);
        let outcome = self.query_table(&query, context);
        (!needs_disk(&outcome)).then_some(outcome)
    }

    /// In shadow mode, a check that can never be granted is reported like any other would-be
    /// denial. It must not get past a pause that way.
    #[cold]
    fn shadow_rejection(
        &self,
        check: &ResolvedCheck<'_>,
        context: &DecisionContext,
    ) -> Option<PendingDecision> {
        let now = self.states.now();
        let query = KeyQuery {
            cost: 0,
            ..check.query
        };
        let limits = self.known_limits(&query);
        let peeked = self.states.table().peek(now, &query);
        if let Err(NoVerdict::Blocked { .. }) = peeked {
            return self.decide_from_outcome(check, context, peeked);
        }
        let verdict = if let Ok(StampedVerdict { verdict, .. }) = peeked {
            Verdict {
                granted: false,
                ..verdict
            }
        } else {
            // The store has been consulted already, so the key has no counts.
            let limit = limits.smallest();
            Verdict {
                granted: false,
                limit: limit.permits(),
                window_ms: limit.window_ms(),
                kind: limit.kind(),
                remaining: limit.permits(),
                reset_after_ms: 0,
                replenish_after_ms: 0,
                retry_after_ms: 0,
                block_for: BlockForEffect::None,
                is_reserved: false,
                is_within_tolerance: false,
            }
        };
        let mut pending = from_verdict(
            check,
            context.mode,
            StampedVerdict::new(verdict, query.policy, &limits, now),
        );
        // The verdict is that of a free check, which another limit may have decided.
        if let Ok(decision) = &mut pending.decision
            && let Some(limit) = limits.never_granting(check.query.cost)
        {
            decision.cause = Some(DenialCause::Limit(limit).into());
        }
        Some(pending)
    }

    /// [`Self::degraded`] for a key of this node, whose override may be known.
    #[cold]
    fn degraded_check(
        &self,
        check: &ResolvedCheck<'_>,
        reason: DegradedReason,
        retry_after_ms: u64,
    ) -> PendingDecision {
        let limits = self.known_limits(&check.query);
        self.degraded(check.policy, &limits, reason, retry_after_ms)
    }

    /// Denies a key whose state in memory has a block. That needs neither a disk nor the counts.
    fn deny_by_known_block(&self, check: &ResolvedCheck<'_>) -> Option<PendingDecision> {
        let key = self
            .states
            .table()
            .lock_key(self.states.now(), &check.query);
        let block = key::known_block(&mut key.ok()?)?;
        let context = self.context(CheckMode::Consume, OnEvicted::Defer);
        self.decide_from_outcome(check, &context, Err(block))
    }

    /// The key's limits. They include its overrides only if its state is in memory.
    pub(crate) fn known_limits(&self, query: &KeyQuery<'_>) -> Limits {
        match self.states.table().lock_key(self.states.now(), query) {
            Ok(key) => key::limits(&key),
            Err(_) => query.limits.clone(),
        }
    }

    /// Answers according to the policy's `on_failure`: with a degraded grant, or with an error.
    /// `limits` are those that apply to the key. A quarantine's `retry_after_ms` is in slot time.
    #[inline(never)]
    pub(crate) fn degraded(
        &self,
        active: &ActivePolicy,
        limits: &Limits,
        reason: DegradedReason,
        retry_after_ms: u64,
    ) -> PendingDecision {
        let policy = &active.policy;
        let is_silence = matches!(
            reason,
            DegradedReason::NoQuorum | DegradedReason::OwnerUnreachable
        );
        let needs_evidence = FailsOpen::of(policy) == FailsOpen::InOutage;
        if is_silence && needs_evidence && !self.load.trusts_silence(clock::mono_now()) {
            return self.reject(TOO_BUSY_TO_TELL);
        }

        let allowed = policy.fails_open();
        self.counters.record_degraded();
        active.counters.record_degraded_reason(reason, allowed);

        let retry_ms = match reason {
            DegradedReason::Quarantine => slot_to_real_ms(retry_after_ms),
            _ => retry_after_ms,
        };
        if !allowed {
            let unavailable = |cause| WireError::CountsUnavailable { cause, retry_ms };
            return PendingDecision::failed(match reason {
                DegradedReason::StorageFailed => WireError::StorageFailed,
                DegradedReason::Quarantine => unavailable(Outage::Quarantine),
                DegradedReason::NoQuorum => unavailable(Outage::NoQuorum),
                DegradedReason::OwnerUnreachable => unavailable(Outage::OwnerUnreachable),
                DegradedReason::UntrustedClock => unavailable(Outage::UntrustedClock),
            });
        }

        let (limit, window_ms) = match limits.as_slice() {
            [] if *limits == Limits::UNLIMITED => (UNLIMITED_PERMITS, 0),
            [] => (0, 0),
            _ => (limits.smallest().permits(), limits.smallest().window_ms()),
        };
        PendingDecision {
            decision: Ok(WireDecision {
                allowed,
                shadow_denied: policy.shadow && policy.on_failure == OnFailure::Deny,
                limit,
                window_ms,
                remaining: 0,
                reset_after_ms: retry_ms,
                replenish_after_ms: retry_ms,
                retry_after_ms: 0,
                source: WireSource::Degraded,
                receipt: None,
                cause: None,
                limits: None,
                permanent_block: false,
            }),
            barrier: None,
        }
    }

    /// Fails a check and counts the error.
    #[inline(never)]
    pub(crate) fn reject(&self, error: WireError) -> PendingDecision {
        self.counters.record_errors(1);
        PendingDecision::failed(error)
    }

    #[cold]
    pub(crate) fn unavailable(
        &self,
        check: &ResolvedCheck<'_>,
        cause: StateUnavailable,
    ) -> PendingDecision {
        if cause == StateUnavailable::UnknownFormat {
            return self.reject(self.unavailable_error(cause));
        }
        if let Some(denial) = self.deny_by_known_block(check) {
            return denial;
        }
        if let Some(decision) = self.decide_by_policy_alone(check.policy, check.query.limits) {
            return decision;
        }
        if cause == StateUnavailable::StorageFailed && check.policy.policy.fails_open() {
            let reason = DegradedReason::StorageFailed;
            return self.degraded_check(check, reason, 0);
        }
        self.reject(self.unavailable_error(cause))
    }

    pub(crate) fn unavailable_error(&self, cause: StateUnavailable) -> WireError {
        match cause {
            StateUnavailable::TableFull => self.table_full(),
            StateUnavailable::StorageFailed | StateUnavailable::UnknownFormat => {
                WireError::StorageFailed
            }
            StateUnavailable::Damaged => WireError::Unavailable,
        }
    }

    /// Wakes the maintenance thread to free memory, and returns the error to send meanwhile.
    #[cold]
    pub(crate) fn table_full(&self) -> WireError {
        self.states.maintenance().request_eviction();
        self.counters.record_overload();
        WireError::Overloaded {
            retry_ms: TABLE_FULL_RETRY_MS,
        }
    }
}

const fn needs_disk(outcome: &CheckOutcome) -> bool {
    matches!(outcome, Err(NoVerdict::Unavailable(cause)) if cause.needs_disk())
}

/// Builds the decision for a check that its counts have decided.
#[inline]
pub(crate) fn from_verdict(
    check: &ResolvedCheck<'_>,
    mode: CheckMode,
    decided: StampedVerdict,
) -> PendingDecision {
    let StampedVerdict {
        verdict,
        at,
        tag,
        commit_seq,
        durability,
        limits,
    } = decided;
    let starts_block = verdict.block_for == BlockForEffect::Started;
    if starts_block {
        check.policy.counters.record_block_started();
    }
    let shadow_denied = check.policy.policy.shadow && !verdict.granted;
    let counted = verdict.granted && mode == CheckMode::Consume;
    simulation::observe(&VerdictEvent {
        state: check.query.id,
        at,
        cost: check.query.cost,
        is_granted: verdict.granted,
        is_counted: counted,
    });
    let retry_after_ms = if shadow_denied {
        0
    } else {
        to_real_ms(verdict.kind, verdict.retry_after_ms)
    };

    let has_changed = counted || starts_block;
    let barrier = commit_seq.map(|seq| {
        if has_changed {
            check.policy.barrier(seq, durability, check.query.id.slot())
        } else {
            check.confirmation(seq)
        }
    });
    PendingDecision {
        decision: Ok(WireDecision {
            allowed: verdict.granted || shadow_denied,
            shadow_denied,
            limit: verdict.limit,
            window_ms: verdict.window_ms,
            remaining: verdict.remaining,
            reset_after_ms: to_real_ms(verdict.kind, verdict.reset_after_ms),
            replenish_after_ms: verdict.real_replenish_after_ms(),
            retry_after_ms,
            source: WireSource::Owner,
            receipt: tag.map(|tag| Receipt::new(at, tag)),
            cause: if verdict.granted {
                None
            } else {
                verdict.denial_cause(limits.as_deref()).map(Into::into)
            },
            limits,
            permanent_block: false,
        }),
        barrier,
    }
}

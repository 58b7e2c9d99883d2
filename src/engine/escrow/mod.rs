//! Answering checks from memory, for policies that have a [`Tolerance`].
//!
//! This is an *escrow* (O'Neil, "The Escrow Transactional Method", 1986). Each replica has an
//! allowance of A permits for a key whose limit is L, and three rules keep the limit:
//!
//! - **E1** Every decision, by the owner or from a copy, is made against L − 3 A. See [`reserves`].
//! - **E2** A replica may grant from its own copy, however old, if this cost and its grants that the
//!   copy lacks are at most A together. See [`ledger`], and [`reports`](crate::reports) for the
//!   owner's part.
//! - **E3** At most three processes use the allowances within one window. See [`claims`].
//!
//! `src/docs/internals/tolerance.md` has the proof. The cluster crate carries the messages.

mod claims;
mod ledger;
mod reserves;
mod terms;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use ratelimit_core::policy::{BUCKETS_PER_WINDOW, Tolerance};
use ratelimit_core::protocol::admin::ToleranceObstacle;
use ratelimit_core::protocol::client::CheckRequest;
use ratelimit_core::runtime::simulation;
use ratelimit_core::types::SlotTime;
use smallvec::SmallVec;

use self::claims::Confirmed;
pub use self::claims::{Claim, Claims, MAX_SILENCE_MS};
pub use self::ledger::{DueReport, Ledger, ReportId};
use self::ledger::{LockedLedger, NewGrant};
pub use self::reserves::Reserves;
pub use self::terms::TermsByPolicy;
use crate::policy::registry::PolicySnapshot;
use crate::policy::terms::Terms;
use crate::request::check::{ResolvedCheck, from_verdict};
use crate::response::{CheckMode, PendingDecision};
use crate::state::state_store::StateStore;
use crate::state::version_gate::VersionGate;
use crate::storage::store::{StoreError, StoreOp};
use crate::table::key::{self, CopyAnswer, CopyGrant};
use crate::telemetry::metrics::MemoryMiss;

/// The longest that a grant waits to be reported. At a light load, the commits of the reports are most
/// of a cluster's work, so they are sent sooner only if they are [urgent](Ledger::is_urgent).
pub const MAX_REPORT_DELAY_MS: u64 = 100;

/// A status names at most so many policies whose tolerance has no effect.
const MAX_OBSTACLES: usize = 32;

/// After so many checks in a row that need their owner, a tolerance counts as having no effect.
const MAX_UNSUITABLE_CHECKS: u64 = 100;

/// One node's part in the escrows of all keys.
#[derive(Debug)]
pub struct Escrow {
    states: Arc<StateStore>,
    reserves: Reserves,
    claims: Mutex<Claims>,
    /// What `claims` currently allow. Checks read it without a lock.
    confirmed: ArcSwap<Confirmed>,
    ledger: Ledger,
}

impl Escrow {
    pub(crate) fn load(
        states: &Arc<StateStore>,
        versions: &Arc<VersionGate>,
    ) -> Result<Self, StoreError> {
        Ok(Self {
            states: Arc::clone(states),
            reserves: Reserves::load(states, versions)?,
            claims: Mutex::default(),
            confirmed: ArcSwap::default(),
            ledger: Ledger::new(states),
        })
    }

    pub const fn reserves(&self) -> &Reserves {
        &self.reserves
    }

    pub const fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// The checks that have been granted from memory since the process started.
    pub(crate) fn grants(&self) -> u64 {
        self.ledger.grants()
    }

    /// The policies whose tolerance has no effect on this node, for its status.
    pub(crate) fn obstacles(
        &self,
        policies: &PolicySnapshot,
    ) -> BTreeMap<String, ToleranceObstacle> {
        let confirmed = self.confirmed.load();
        let slot = confirmed.earliest_slot();
        let now = self.states.now();
        let tolerant = policies.all().filter(|it| it.policy.tolerance.is_some());
        let obstacles = tolerant.filter_map(|active| {
            let obstacle = match (active.terms, slot) {
                (None, _) => ToleranceObstacle::Suspended,
                (Some(_), None) => ToleranceObstacle::NoReplicas,
                (Some(terms), Some(slot)) => match confirmed.since(slot, &active.name, terms) {
                    None => ToleranceObstacle::Unconfirmed,
                    Some(since) if !has_waited(since, terms.window_ms, now) => {
                        ToleranceObstacle::Waiting
                    }
                    Some(_) if active.counters.unsuitable_in_a_row() >= MAX_UNSUITABLE_CHECKS => {
                        ToleranceObstacle::UnsuitableChecks
                    }
                    Some(_) => return None,
                },
            };
            Some((active.name.clone(), obstacle))
        });
        obstacles.take(MAX_OBSTACLES).collect()
    }

    /// What this node may be answering from memory.
    pub fn claim(&self) -> Claim {
        self.claims.lock().claim().clone()
    }

    /// Changes the claims. Checks obey the change before any other node can learn of it.
    pub fn change_claims<T>(&self, change: impl FnOnce(&mut Claims) -> T) -> T {
        let mut claims = self.claims.lock();
        let result = change(&mut claims);
        if let Some(confirmed) = claims.take_changed() {
            self.confirmed.store(Arc::new(confirmed));
        }
        result
    }

    /// Answers a check from memory, or else counts nothing and returns `None`.
    #[inline]
    pub(crate) fn answer(
        &self,
        request: &CheckRequest<'_>,
        check: &ResolvedCheck<'_>,
    ) -> Option<PendingDecision> {
        check.policy.terms?;
        if request.needs_receipt {
            let counters = &check.policy.counters;
            counters.record_memory_miss(MemoryMiss::NeedsReceipt);
            return None;
        }
        let mut ledger = self.ledger.lock([check.query.id].into_iter());
        let now = self.states.now();
        Some(match self.decide(&mut ledger, check, now)? {
            CopyAnswer::Grant(grant) => Self::count(&mut ledger, request, check, grant, now),
            CopyAnswer::Denial(denial) => {
                let slot = check.query.id.slot();
                self.states.table().count_denial(slot);
                simulation::observe(&"denial from memory");
                from_verdict(check, CheckMode::Consume, denial)
            }
        })
    }

    /// Grants all checks of an atomic check from memory, or none.
    pub(crate) fn grant_all(
        &self,
        requests: &[CheckRequest<'_>],
        checks: &[ResolvedCheck<'_>],
    ) -> Option<Vec<PendingDecision>> {
        let ids = checks.iter().map(|check| check.query.id);
        // Two addresses of one IPv6 network share their counts, and would each see the same room.
        let is_repeated = |(index, id)| ids.clone().take(index).any(|earlier| earlier == id);
        if ids.clone().enumerate().any(is_repeated) {
            return None;
        }

        let mut ledger = self.ledger.lock(ids);
        let now = self.states.now();
        let mut grants = SmallVec::<_, 4>::new();
        for check in checks {
            let CopyAnswer::Grant(grant) = self.decide(&mut ledger, check, now)? else {
                check
                    .policy
                    .counters
                    .record_memory_miss(MemoryMiss::NearLimit);
                return None;
            };
            grants.push(grant);
        }
        let parts = requests.iter().zip(checks).zip(grants);
        let count =
            |((request, check), grant)| Self::count(&mut ledger, request, check, grant, now);
        Some(parts.map(count).collect())
    }

    /// Like [`Self::apply_rules`], but counts the reason for a refusal instead of returning it.
    fn decide(
        &self,
        ledger: &mut LockedLedger<'_>,
        check: &ResolvedCheck<'_>,
        now: SlotTime,
    ) -> Option<CopyAnswer> {
        let terms = check.policy.terms?;
        self.apply_rules(ledger, check, terms, now)
            .inspect_err(|&miss| check.policy.counters.record_memory_miss(miss))
            .ok()
    }

    /// Applies the three rules. `now` must have been read under the ledger's lock.
    fn apply_rules(
        &self,
        ledger: &mut LockedLedger<'_>,
        check: &ResolvedCheck<'_>,
        terms: Terms,
        now: SlotTime,
    ) -> Result<CopyAnswer, MemoryMiss> {
        let query = &check.query;
        let slot = query.id.slot();
        let confirmed = self.confirmed.load();
        require(confirmed.is_claimed(slot), MemoryMiss::NoReplica)?;
        let since = confirmed.since(slot, &check.policy.name, terms);
        let since = since.ok_or(MemoryMiss::Unconfirmed)?;
        require(confirmed.is_connected(slot, now), MemoryMiss::CutOff)?;
        require(query.cost > 0, MemoryMiss::Cost)?;
        let fail_stop = self.states.fail_stop();
        if fail_stop.is_tripped() || self.states.damaged().contains(slot) {
            return Err(MemoryMiss::UnknownUsage);
        }

        let _guard = fail_stop.trip_on_panic(StoreOp::Request);
        let mut missing_permits = 0;
        let copy = self.states.table().lock_copy(now, query);
        let copy = copy.ok_or(MemoryMiss::UnknownUsage)?;
        let answer = key::check_copy(&copy, |position| {
            missing_permits = ledger.missing_permits(query.id, position, now);
            missing_permits
        })?;
        drop(copy);
        let CopyAnswer::Grant(grant) = answer else {
            return Ok(answer);
        };

        let allowance = allowance(terms.tolerance, &grant);
        if needs_early_report(&grant, missing_permits, allowance) {
            ledger.hurry(query.id);
        }
        let window_ms = grant.limits.longest_window_ms();
        require(window_ms <= terms.window_ms, MemoryMiss::LimitType)?;
        require(query.cost <= allowance, MemoryMiss::Cost)?;
        require(has_waited(since, window_ms, now), MemoryMiss::Waiting)?;
        let fits = missing_permits + query.cost <= allowance;
        require(fits, MemoryMiss::AllowanceUsed)?;
        let windows = key::hash_of_windows(query.id, &grant.limits);
        let has_room = ledger.accepts(check.policy.hash, query.id, windows, now);
        require(has_room, MemoryMiss::Unreported)?;
        Ok(CopyAnswer::Grant(grant))
    }

    fn count(
        ledger: &mut LockedLedger<'_>,
        request: &CheckRequest<'_>,
        check: &ResolvedCheck<'_>,
        grant: CopyGrant,
        now: SlotTime,
    ) -> PendingDecision {
        ledger.add(NewGrant {
            id: check.query.id,
            policy: check.policy.hash,
            request,
            windows: key::hash_of_windows(check.query.id, &grant.limits),
            lapses_at: now.plus_ms(grant.limits.longest_window_ms() + 1),
        });
        check.policy.counters.record_from_memory();
        simulation::observe(&"answer from memory");
        from_verdict(check, CheckMode::Consume, grant.decided)
    }
}

const fn require(condition: bool, otherwise: MemoryMiss) -> Result<(), MemoryMiss> {
    if condition { Ok(()) } else { Err(otherwise) }
}

/// Whether the wait that has begun at `since` is over, for a key with this longest window.
fn has_waited(since: SlotTime, window_ms: u64, now: SlotTime) -> bool {
    // A permit that was leased without a reserve can be spent until its bucket ends.
    let wait_ms = window_ms + window_ms.div_ceil(BUCKETS_PER_WINDOW);
    now.ms_since(since) > wait_ms
}

/// The smallest allowance of the key's windows.
fn allowance(tolerance: Tolerance, grant: &CopyGrant) -> u64 {
    let windows = grant.limits.as_slice().iter();
    windows
        .map(|&window| tolerance.allowance(window))
        .min()
        .unwrap_or(0)
}

/// Whether the longest delay of a report would harm the key, either because its allowance is running
/// out, or because its permits would be dated more than a bucket late.
fn needs_early_report(grant: &CopyGrant, missing_permits: u64, allowance: u64) -> bool {
    let is_running_out = 2 * missing_permits > allowance;
    let mut windows = grant.limits.as_slice().iter();
    is_running_out || windows.any(|it| it.window_ms() < MAX_REPORT_DELAY_MS * BUCKETS_PER_WINDOW)
}

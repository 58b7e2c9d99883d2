//! [`UnsyncedGrants`]: which grants a power loss can take.
//!
//! **Invariant**: a grant goes unsynced only if the next start would quarantine each of its limits that
//! has no margin, or if its policy names a durability that accepts the loss.
//!
//! The limits that a key has after the loss do not say how it was counted before. A key with
//! `10/min` may have got `1000/day` beside it since, from an edit, a new plan or the end of an
//! override. So the question is asked of its policy's past: has that left *any* key's grants
//! unsynced, recently enough for them to count? If so, all of its short limits are quarantined.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;
use ratelimit_algorithm::margin;
use ratelimit_core::policy::{Durability, LimitKind, Limits, MAX_UNSYNCED_WINDOW_MS, Policy};
use ratelimit_core::types::SlotTime;
use serde::{Deserialize, Serialize};

use crate::table::query::KeyQuery;

/// How long a policy is remembered once it syncs everything. Its last unsynced grants count for a
/// minute, and other nodes may have got the edit later than this one.
const MEMORY_MS: u64 = 2 * MAX_UNSYNCED_WINDOW_MS;

/// Grants go unsynced for at most this long after the last stored clock stamp, so that a start can
/// date a loss. Even an idle node stores one every five minutes, unless its disk hangs.
pub(crate) const MAX_STAMP_AGE_MS: u64 = 6 * 60_000;

/// The longest unsynced time to live in a policy whose only unsynced grants are those within margins.
/// All of its reservations are synced.
pub(super) const ONLY_WITHIN_MARGINS: u64 = 0;

const NEVER_MS: u64 = SlotTime::NEVER.as_ms();

/// What the next start must know about the grants that this process has not synced.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnsyncedRecord {
    /// The [mount](crate::storage::mount) whose cache holds them.
    pub(crate) mount: Option<u64>,
    /// Until when a policy's unsynced grants can count, by the policy's tag and by the longest time
    /// to live of an unsynced reservation. [`NEVER_MS`] while it still makes them.
    policies: BTreeMap<(u32, u64), u64>,
}

/// All times are readings of the node's clock.
#[derive(Debug)]
pub(crate) struct UnsyncedGrants {
    record: RwLock<UnsyncedRecord>,
    /// Until then, the record may lack policies that were edited before this node joined.
    complete_from_ms: AtomicU64,
    /// Later grants are synced.
    allowed_until_ms: AtomicU64,
}

impl Default for UnsyncedGrants {
    fn default() -> Self {
        Self {
            record: RwLock::default(),
            complete_from_ms: AtomicU64::new(0),
            allowed_until_ms: AtomicU64::new(NEVER_MS),
        }
    }
}

impl UnsyncedGrants {
    /// Continues the previous process's `record`. `has_joined` is false if this node has been there
    /// since its cluster was created.
    pub(crate) fn resume(&self, record: UnsyncedRecord, has_joined: bool) {
        *self.record.write() = record;
        if has_joined {
            // A node's clock starts at zero.
            self.complete_from_ms.store(MEMORY_MS, Ordering::Release);
        }
    }

    pub(crate) fn record(&self) -> UnsyncedRecord {
        self.record.read().clone()
    }

    /// Call this once a clock stamp of the time `at` is durable.
    pub(crate) fn on_clock_stamp(&self, at: SlotTime) {
        let until = at.plus_ms(MAX_STAMP_AGE_MS);
        self.allowed_until_ms
            .store(until.as_ms(), Ordering::Release);
    }

    /// Call this with all configured policies and their tags, before they replace the active ones.
    pub(crate) fn on_activation<'a>(
        &self,
        policies: impl Iterator<Item = (u32, &'a Policy)>,
        now: SlotTime,
    ) {
        let unsynced: Vec<_> = policies
            .filter_map(|(tag, policy)| Some(((tag, ttl_to_record_ms(policy)?), NEVER_MS)))
            .collect();
        let mut record = self.record.write();
        record.policies.retain(|_, until_ms| {
            *until_ms = now.plus_ms(MEMORY_MS).as_ms().min(*until_ms);
            *until_ms > now.as_ms()
        });
        record.policies.extend(unsynced);
    }

    /// How durable a change of a key that has `limits` must be.
    #[inline]
    pub(super) fn durability(
        &self,
        query: &KeyQuery<'_>,
        limits: &Limits,
        now: SlotTime,
    ) -> Durability {
        let policy = query.policy;
        let level = policy.durability_for(limits);
        if policy.durability.is_some() || level == Durability::Fsync {
            return level;
        }

        // Most keys have short limits in the policy file, which saves the lookup. A restart would
        // not quarantine a policy that is not in the record, so even a short override is synced.
        let is_recorded = is_unsynced(policy, query.limits)
            || self
                .longest_ttl_ms(query.id.policy_tag(), NEVER_MS)
                .is_some_and(|ttl_ms| ttl_ms != ONLY_WITHIN_MARGINS);
        if self.can_date_loss(now) && is_recorded {
            level
        } else {
            Durability::Fsync
        }
    }

    /// Whether a key may use the margin that its `limits` give it. Its short limits are then unsynced.
    #[inline]
    pub(super) fn allows_margin(
        &self,
        query: &KeyQuery<'_>,
        limits: &Limits,
        now: SlotTime,
    ) -> bool {
        if query.is_inline || query.policy.durability.is_some() {
            return false;
        }
        if has_only_quotas(limits) {
            return true;
        }
        let is_recorded = has_short_limit_beside_margin(query.limits)
            || self
                .longest_ttl_ms(query.id.policy_tag(), NEVER_MS)
                .is_some();
        self.can_date_loss(now) && is_recorded
    }

    #[inline]
    fn can_date_loss(&self, now: SlotTime) -> bool {
        now.as_ms() <= self.allowed_until_ms.load(Ordering::Acquire)
    }

    /// If a power loss may have taken grants of `policy` that still count, the longest time to live
    /// of a reservation among them. An inline policy has no recorded past, so its `tag` is `None`.
    pub(crate) fn ttl_at_risk_ms(
        &self,
        tag: Option<u32>,
        policy: &Policy,
        now: SlotTime,
    ) -> Option<u64> {
        let accepts_loss = policy
            .durability
            .is_some_and(|level| level != Durability::Fsync);
        let is_past_known =
            tag.is_some() && now.as_ms() >= self.complete_from_ms.load(Ordering::Acquire);
        let assumed = (!is_past_known && !accepts_loss).then(|| longest_unsynced_ttl_ms(policy));
        let recorded = tag.and_then(|tag| self.longest_ttl_ms(tag, now.as_ms()));
        recorded.max(assumed)
    }

    /// Searches those entries of a policy that last at least until `time_ms`.
    fn longest_ttl_ms(&self, tag: u32, time_ms: u64) -> Option<u64> {
        let record = self.record.read();
        let mut entries = record.policies.range((tag, 0)..=(tag, u64::MAX));
        let (&(_, ttl_ms), _) = entries.rfind(|&(_, &until_ms)| until_ms >= time_ms)?;
        Some(ttl_ms)
    }
}

#[inline]
fn is_unsynced(policy: &Policy, limits: &Limits) -> bool {
    limits.is_counted() && policy.durability_for(limits) != Durability::Fsync
}

#[inline]
fn has_only_quotas(limits: &Limits) -> bool {
    let mut limits = limits.as_slice().iter();
    limits.all(|limit| limit.kind() == LimitKind::CalendarQuota)
}

#[inline]
fn has_short_limit_beside_margin(limits: &Limits) -> bool {
    margin::permits_for(limits) > 0 && !has_only_quotas(limits)
}

/// If `policy` leaves the grants of a short limit unsynced, the longest time to live among them.
fn ttl_to_record_ms(policy: &Policy) -> Option<u64> {
    if policy.durability.is_some() {
        return None;
    }
    let has_unsynced_limits = policy.all_limits().any(|it| is_unsynced(policy, it));
    // A policy that counts nothing itself leaves that to its stored overrides, which may be short.
    let has_limits = policy.all_limits().any(Limits::is_counted);
    if has_unsynced_limits || !has_limits {
        return Some(longest_unsynced_ttl_ms(policy));
    }
    let has_plan = policy.all_limits().any(has_short_limit_beside_margin);
    has_plan.then_some(ONLY_WITHIN_MARGINS)
}

fn longest_unsynced_ttl_ms(policy: &Policy) -> u64 {
    let max_ttl_ms = policy
        .max_ttl
        .and_then(|ttl| ttl.as_millis().try_into().ok());
    MAX_UNSYNCED_WINDOW_MS.min(max_ttl_ms.unwrap_or(u64::MAX))
}

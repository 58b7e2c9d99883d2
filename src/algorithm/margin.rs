//! Margins, which let a quota's grants be acknowledged before they are synced.
//!
//! **Invariant**: the grants of a key that are acknowledged, and not synced, fit into a margin that is.
//! A power loss turns that margin into usage. `src/docs/internals/margins.md` has the whole argument.

use ratelimit_core::policy::{
    CalendarPeriod, Limit, LimitKind, Limits, MAX_LIMITS, MAX_UNSYNCED_WINDOW_MS,
};
use ratelimit_core::types::SlotTime;
use serde::{Deserialize, Serialize};

use crate::context::LimitContext;
use crate::counters::Counter as _;
use crate::counters::calendar::CalendarQuota;

/// A smaller quota has no margin, because one permit would be more than a hundredth of it.
const MIN_QUOTA: u64 = 100;

/// A margin is this share of its quota, and at least one permit.
const QUOTA_PER_PERMIT: u64 = 1000;

/// By how much the counts in a delta may outlast its base. A quota keeps that base alive for more than
/// a period, which is at least a minute.
const MAX_BASE_AGE_MS: u64 = 30_000;

/// The margin of a key that has `limits`. It is 0 unless they have a quota, and every other limit is
/// short enough to be quarantined after a power loss.
#[inline]
pub fn permits_for(limits: &Limits) -> u64 {
    let allowed_by = |limit: &Limit| match limit.kind() {
        LimitKind::CalendarQuota if limit.permits() < MIN_QUOTA => Some(0),
        LimitKind::CalendarQuota => Some((limit.permits() / QUOTA_PER_PERMIT).max(1)),
        // Such a key is only ever reserved.
        LimitKind::Concurrency => Some(0),
        _ => (limit.window_ms() > MAX_UNSYNCED_WINDOW_MS).then_some(0),
    };
    let allowed = limits.as_slice().iter().filter_map(allowed_by);
    allowed.min().unwrap_or(0)
}

/// A grant that has just been counted, and the margin that its key should have.
#[derive(Debug, Clone, Copy)]
pub struct CountedGrant {
    pub cost: u64,
    /// The commit that has it.
    pub commit: u64,
    /// With 0, the key should have no margin.
    pub margin: u64,
    /// The last power loss of the key's slot.
    pub last_loss: Option<SlotTime>,
    /// Identifies the owner's unbroken service of the slot. The commits of an earlier one may be lost.
    pub tenure: u32,
}

/// Whether a commit is synced on this node, and on a quorum of a slot's replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncStatus {
    Synced,
    Pending,
    /// This node will never know.
    InDoubt,
}

/// What a key's margin means for a grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Coverage {
    /// The grant may be acknowledged before it is synced.
    Covered {
        /// Whether a sync should begin in the background, because later grants will need it.
        needs_sync_soon: bool,
    },
    Uncovered,
    /// The grant is not covered, and has set or ended the margin. So the whole state must be committed.
    MarginChanged,
}

/// A key's margin, and what earlier ones have cost it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Margins {
    pub(crate) current: Option<Margin>,
    /// At most one for each quota.
    charges: Vec<Charge>,
}

impl Margins {
    pub(crate) const fn is_empty(&self) -> bool {
        self.current.is_none() && self.charges.is_empty()
    }

    pub(crate) const fn is_within_bounds(&self) -> bool {
        self.charges.len() <= MAX_LIMITS
    }

    /// The bytes of the box that holds this, and of its charges.
    pub(crate) const fn heap_bytes(&self) -> usize {
        size_of::<Self>() + self.charges.capacity() * size_of::<Charge>()
    }

    /// Adds the margin to each of the key's `quotas` and ends it, unless it was set after the slot's
    /// `last_loss`. Returns whether it has.
    pub(crate) fn charge<'a>(
        &mut self,
        last_loss: SlotTime,
        quotas: impl Iterator<Item = &'a mut CalendarQuota>,
    ) -> bool {
        let was_lost = |margin: &mut Margin| margin.last_loss != Some(last_loss);
        let Some(Margin { permits, .. }) = self.current.take_if(was_lost) else {
            return false;
        };

        let charge = |quota: &mut CalendarQuota| {
            let period = (quota.unit(), quota.add_lost_grants(permits));
            let mut charges = self.charges.iter();
            let earlier = charges.find(|it| (it.unit, it.period_start_ms) == period);
            Charge {
                unit: period.0,
                period_start_ms: period.1,
                permits: permits.saturating_add(earlier.map_or(0, |it| it.permits)),
            }
        };
        self.charges = quotas.map(charge).collect();
        true
    }

    /// The part of the usage of `quota` that comes from margins.
    pub(crate) fn charged_to(&self, quota: &CalendarQuota, context: &LimitContext<'_>) -> u64 {
        let applies = |charge: &&Charge| {
            charge.unit == quota.unit() && quota.has_period(charge.period_start_ms, context)
        };
        let charge = self.charges.iter().find(applies);
        charge.map_or(0, |charge| charge.permits.min(quota.used(context)))
    }
}

/// A key's margin.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Margin {
    permits: u64,
    /// The slot's last power loss when the margin was set.
    last_loss: Option<SlotTime>,
    /// `None` on any node but the one that has set the margin, and once the key has left its memory.
    #[serde(skip)]
    early: Option<EarlyGrants>,
    /// When the counts of the last whole state that this node has committed expire.
    #[serde(skip)]
    base_expires_at: SlotTime,
}

impl Margin {
    /// The margin that `grant` sets. `scope` identifies the tenure and the periods that it is for.
    pub(crate) const fn new(grant: &CountedGrant, scope: u64) -> Self {
        let early = EarlyGrants {
            scope,
            before: Some(grant.commit),
            older: Half::EMPTY,
            newer: Half::EMPTY,
        };
        Self {
            permits: grant.margin,
            last_loss: grant.last_loss,
            early: Some(early),
            base_expires_at: SlotTime::ZERO,
        }
    }

    pub(crate) const fn permits(&self) -> u64 {
        self.permits
    }

    /// Records that the whole state has been committed, as the base of later deltas.
    pub(crate) const fn mark_committed(&mut self, counts_expire_at: SlotTime) {
        self.base_expires_at = counts_expire_at;
    }

    /// Whether every copy still has that base when it gets a delta whose counts expire at this time.
    pub(crate) const fn has_recent_base(&self, counts_expire_at: SlotTime) -> bool {
        counts_expire_at.ms_since(self.base_expires_at) <= MAX_BASE_AGE_MS
    }

    /// Takes `grant` into the margin if it fits. Returns `None` if the margin must be set anew.
    pub(crate) fn cover(
        &mut self,
        grant: &CountedGrant,
        scope: u64,
        status_of: impl FnOnce(u64) -> SyncStatus,
    ) -> Option<Coverage> {
        let is_current = |early: &&mut EarlyGrants| early.scope == scope;
        let early = self.early.as_mut().filter(is_current)?;
        if self.permits != grant.margin {
            return None;
        }
        if grant.cost > self.permits {
            return Some(Coverage::Uncovered);
        }

        let was_closed_early = early.make_room(grant.cost, self.permits);
        match early.before.map_or(SyncStatus::Synced, status_of) {
            SyncStatus::Synced => early.before = None,
            SyncStatus::Pending => return Some(Coverage::Uncovered),
            SyncStatus::InDoubt => return None,
        }

        early.newer = Half {
            permits: early.newer.permits + grant.cost,
            last_commit: Some(grant.commit),
        };
        let is_full = early.newer.permits >= self.permits / 2;
        Some(Coverage::Covered {
            needs_sync_soon: is_full || was_closed_early,
        })
    }
}

/// The grants that were acknowledged early, and may not be synced yet.
#[derive(Debug, Clone)]
struct EarlyGrants {
    scope: u64,
    /// The last commit before both halves, unless it is known to be synced. No grant is early until then.
    before: Option<u64>,
    older: Half,
    newer: Half,
}

/// Consecutive early grants.
#[derive(Debug, Clone, Copy)]
struct Half {
    permits: u64,
    last_commit: Option<u64>,
}

impl Half {
    const EMPTY: Self = Self {
        permits: 0,
        last_commit: None,
    };
}

impl EarlyGrants {
    /// Moves grants out of the halves until `cost` fits into `margin` beside the others. Returns
    /// whether a half was closed before it was full, so that no sync has been asked for.
    ///
    /// With a margin of 4, for example, grants 1 and 2 are one half, and 3 and 4 the other. Grant 5
    /// begins a third, and so needs the commit of grant 2 to be synced.
    fn make_room(&mut self, cost: u64, margin: u64) -> bool {
        let half = margin / 2;
        let mut was_closed_early = false;
        if self.newer.permits > 0 && self.newer.permits + cost > half {
            was_closed_early = self.newer.permits < half;
            self.forget_older();
            self.older = std::mem::replace(&mut self.newer, Half::EMPTY);
        }
        if self.older.permits + self.newer.permits + cost > margin {
            self.forget_older();
        }
        was_closed_early
    }

    fn forget_older(&mut self) {
        self.before = self.before.max(self.older.last_commit);
        self.older = Half::EMPTY;
    }
}

/// The permits that margins have added to one period of a quota.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Charge {
    unit: CalendarPeriod,
    /// In Unix time.
    period_start_ms: u64,
    permits: u64,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn grant(cost: u64, commit: u64, margin: u64) -> CountedGrant {
        CountedGrant {
            cost,
            commit,
            margin,
            last_loss: None,
            tenure: 0,
        }
    }

    const fn status(commit: u64, synced: u64) -> SyncStatus {
        if commit <= synced {
            SyncStatus::Synced
        } else {
            SyncStatus::Pending
        }
    }

    #[test]
    fn a_margin_is_a_thousandth_of_the_smallest_quota() {
        for (limits, expected) in [
            ("99/calendar-day", 0),
            ("100/calendar-day", 1),
            ("2999/calendar-month", 2),
            ("100/s burst 200, 6000/min, 1000000/calendar-month", 1000),
            ("5000/calendar-day, 1000000/calendar-month", 5),
            ("1000/hour, 1000000/calendar-month", 0),
            ("1/s burst 61, 1000000/calendar-month", 0),
            ("5 concurrent, 1000000/calendar-month", 0),
            ("6000/min", 0),
        ] {
            assert_eq!(permits_for(&limits.parse().unwrap()), expected, "{limits}");
        }
    }

    #[test]
    fn no_grant_waits_if_each_requested_sync_ends_within_half_a_margin() {
        let mut margin = Margin::new(&grant(1, 1, 10), 0);
        let mut synced = 1;
        let mut requested = Vec::new();
        for commit in 2..100 {
            if let Some(&asked_at) = requested.iter().rfind(|&&at| at + 5 < commit) {
                synced = asked_at;
            }
            let coverage = margin.cover(&grant(1, commit, 10), 0, |it| status(it, synced));
            let Some(Coverage::Covered { needs_sync_soon }) = coverage else {
                panic!("grant {commit} is {coverage:?}");
            };
            requested.extend(needs_sync_soon.then_some(commit));
        }
        assert_eq!(requested.len(), 98 / 5);
    }

    #[test]
    fn a_margin_is_set_anew_for_another_scope_or_size_and_after_a_commit_in_doubt() {
        let mut margin = Margin::new(&grant(1, 1, 10), 7);
        let synced = |_| SyncStatus::Synced;
        assert_eq!(margin.cover(&grant(1, 2, 10), 8, synced), None);
        assert_eq!(margin.cover(&grant(1, 2, 9), 7, synced), None);
        let in_doubt = |_| SyncStatus::InDoubt;
        assert_eq!(margin.cover(&grant(1, 2, 10), 7, in_doubt), None);
    }

    proptest! {
        #[test]
        fn the_early_grants_that_are_not_synced_fit_into_a_synced_margin(
            size in 1..12_u64,
            steps in prop::collection::vec((1..8_u64, 0..12_u64), 1..200),
        ) {
            let mut margin = Margin::new(&grant(1, 1, size), 0);
            let mut synced = 0;
            let mut early = Vec::new();
            for (commit, (cost, lag)) in (2_u64..).zip(steps) {
                synced = synced.max((commit - 1).saturating_sub(lag));
                let coverage = margin.cover(&grant(cost, commit, size), 0, |it| status(it, synced));
                if let Some(Coverage::Covered { .. }) = coverage {
                    early.push((commit, cost));
                    early.retain(|&(commit, _)| commit > synced);
                    prop_assert!(synced >= 1);
                    prop_assert!(early.iter().map(|&(_, cost)| cost).sum::<u64>() <= size);
                }
            }
        }
    }
}

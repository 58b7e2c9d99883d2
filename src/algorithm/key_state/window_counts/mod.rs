//! The compact state of a key that has only sliding windows. Most checks take this path.
//!
//! [`WindowCounts::peek_limit`] decides a request under one window. [`WindowCounts::check`] counts
//! it if every window allows it, and [`WindowCounts::grant_compact`] does both at once for the
//! most common grant.

use ratelimit_core::policy::{Limit, LimitKind, Limits, MAX_LIMITS};
use ratelimit_core::types::{GrantedPermits, SlotTime};

use super::layout::WindowLayout;
use crate::buckets::{BucketLists, CompactBuckets};
use crate::counters::window::{self, Bucket, WindowSpec};
use crate::verdict::{BlockForEffect, CostAboveLimit, LimitUsage, Verdict};

/// The sliding-window buckets of one key, with one list per limit.
///
/// The state does not store its limits; callers pass them to every operation. A request is counted
/// under all limits or under none, and denied requests are never counted.
#[derive(Debug, Clone)]
pub(super) struct WindowCounts {
    lists: BucketLists,
}

impl WindowCounts {
    /// Creates an empty state.
    pub(super) const fn new() -> Self {
        Self {
            lists: BucketLists::new(),
        }
    }

    /// See [`KeyState::check`](crate::KeyState::check).
    #[inline]
    pub(super) fn check(
        &mut self,
        limits: &Limits,
        cost: u64,
        now: SlotTime,
    ) -> Result<Verdict, CostAboveLimit> {
        match self.grant_compact(limits, cost, now) {
            Some(verdict) => Ok(verdict),
            None => self.check_general(limits, cost, now),
        }
    }

    /// Handles the common case of [`Self::check`]: a grant under a single limit whose buckets are
    /// stored as `CompactBuckets`. Returns `None`, counting nothing, in every other case.
    #[inline]
    pub(super) fn grant_compact(
        &mut self,
        limits: &Limits,
        cost: u64,
        now: SlotTime,
    ) -> Option<Verdict> {
        let &[limit] = limits.as_slice() else {
            return None;
        };
        let buckets = self.lists.as_compact_mut()?;
        // Just after a change of window, the newest bucket may not have begun yet.
        if cost == 0 || buckets.newest_start() > now {
            return None;
        }
        let oldest = window::oldest_live_start(limit, now);
        let used = buckets.sum_since(oldest);
        let remaining = limit.permits().checked_sub(used)?.checked_sub(cost)?;

        let widths = window::widths_between(limit, buckets.newest_start(), now);
        let start = buckets.newest_start().plus_ms(widths * limit.bucket_ms());
        if !buckets.try_drop_before(oldest) {
            // Every bucket has expired, so start again with this grant's.
            *buckets = CompactBuckets::new(Bucket {
                start,
                permits: cost,
            })?;
        } else if !buckets.try_add(widths, limit.bucket_ms(), cost) {
            return None;
        }
        Some(Verdict {
            granted: true,
            limit: limit.permits(),
            window_ms: limit.window_ms(),
            kind: LimitKind::SlidingWindow,
            remaining,
            reset_after_ms: window::bucket_expiry(limit, start).ms_since(now),
            replenish_after_ms: window::bucket_expiry(limit, buckets.oldest_start()).ms_since(now),
            retry_after_ms: 0,
            block_for: BlockForEffect::None,
            is_reserved: false,
            is_within_tolerance: false,
        })
    }

    /// The general case of [`Self::check`].
    pub(super) fn check_general(
        &mut self,
        limits: &Limits,
        cost: u64,
        now: SlotTime,
    ) -> Result<Verdict, CostAboveLimit> {
        let mut verdict = self.peek(limits, cost, now)?;
        if !verdict.granted || cost == 0 {
            return Ok(verdict);
        }

        self.count(limits.as_slice(), cost, now);
        verdict.remaining -= cost;

        for (list, &limit) in limits.as_slice().iter().enumerate() {
            let used = self.used(list, limit, now);
            assert!(
                used <= limit.permits(),
                "a grant exceeded the limit {limit}"
            );
            let is_deciding_limit =
                limit.permits() == verdict.limit && limit.window_ms() == verdict.window_ms;
            if is_deciding_limit {
                verdict.reset_after_ms = self.reset_after_ms(list, limit, now);
                verdict.replenish_after_ms = self.replenish_after_ms(list, limit, used, now);
            }
        }
        Ok(verdict)
    }

    /// Returns what [`Self::check`] would decide, without counting anything.
    pub(super) fn peek(
        &self,
        limits: &Limits,
        cost: u64,
        now: SlotTime,
    ) -> Result<Verdict, CostAboveLimit> {
        CostAboveLimit::check(limits, cost)?;
        let strictest = limits
            .as_slice()
            .iter()
            .enumerate()
            .map(|(list, &limit)| self.peek_limit(list, limit, cost, now))
            .min_by_key(Verdict::rank);
        Ok(strictest.expect("there is at least one limit"))
    }

    /// Returns the usage of each limit at `now`.
    pub(super) fn usage(&self, limits: &Limits, now: SlotTime) -> Vec<LimitUsage> {
        let usage = |(list, &limit)| LimitUsage {
            limit,
            used: self.used(list, limit, now),
            reserve: 0,
            margin_charged: 0,
            reset_after_ms: self.reset_after_ms(list, limit, now),
            resets_at_ms: None,
        };
        limits.as_slice().iter().enumerate().map(usage).collect()
    }

    /// The rule of the sliding window: grant if `cost`, plus the permits in all buckets that overlap
    /// the window ending at `now`, is at most the limit.
    fn peek_limit(&self, list: usize, limit: Limit, cost: u64, now: SlotTime) -> Verdict {
        // `used` exceeds the limit if the limit was lowered, or work was counted after it was done.
        let used = self.used(list, limit, now);
        let remaining = limit.permits().saturating_sub(used);
        let granted = cost <= remaining;
        let retry_after_ms = if granted {
            0
        } else {
            let excess = used - (limit.permits() - cost);
            window::retry_after_ms(limit, self.buckets(list), excess, now)
        };
        Verdict {
            granted,
            limit: limit.permits(),
            window_ms: limit.window_ms(),
            kind: LimitKind::SlidingWindow,
            remaining,
            reset_after_ms: self.reset_after_ms(list, limit, now),
            replenish_after_ms: self.replenish_after_ms(list, limit, used, now),
            retry_after_ms,
            block_for: BlockForEffect::None,
            is_reserved: false,
            is_within_tolerance: false,
        }
    }

    /// Milliseconds until the last of one limit's buckets expires.
    fn reset_after_ms(&self, list: usize, limit: Limit, now: SlotTime) -> u64 {
        let newest = self.buckets(list).next_back();
        newest.map_or(0, |newest| {
            window::bucket_expiry(limit, newest.start).ms_since(now)
        })
    }

    /// Milliseconds until one more permit is available. That is when the oldest live bucket
    /// expires, unless `used` exceeds the limit.
    fn replenish_after_ms(&self, list: usize, limit: Limit, used: u64, now: SlotTime) -> u64 {
        if used == 0 {
            return 0;
        }
        let excess = used.saturating_sub(limit.permits()) + 1;
        window::retry_after_ms(limit, self.buckets(list), excess, now)
    }

    /// The sum of one limit's live buckets.
    fn used(&self, list: usize, spec: impl Into<WindowSpec>, now: SlotTime) -> u64 {
        let oldest = spec.into().oldest_live_start(now);
        self.lists.sum_since(list, oldest)
    }

    /// Counts `cost` at `now` unconditionally, and drops expired buckets.
    pub(super) fn count(
        &mut self,
        windows: &[impl Into<WindowSpec> + Copy],
        cost: u64,
        now: SlotTime,
    ) {
        for (list, &spec) in windows.iter().enumerate() {
            let spec: WindowSpec = spec.into();
            self.lists.drop_before(list, spec.oldest_live_start(now));
            self.lists.add(list, window::bucket_start(spec, now), cost);
        }
    }

    /// Refunds up to `grant.cost` permits from the buckets that the grant was counted in, if they
    /// are still live. Returns the largest number refunded under any limit.
    pub(super) fn refund(
        &mut self,
        layout: &WindowLayout,
        grant: GrantedPermits,
        now: SlotTime,
    ) -> u64 {
        let mut refunded = 0;
        for (list, &spec) in layout.specs().iter().enumerate() {
            let start = window::bucket_start(spec, grant.at);
            if start >= spec.oldest_live_start(now) {
                refunded = refunded.max(self.lists.subtract(list, start, grant.cost));
            }
        }
        refunded
    }

    /// See [`KeyState::refund_oldest`](super::KeyState::refund_oldest).
    pub(super) fn refund_oldest(
        &mut self,
        layout: &WindowLayout,
        permits: u64,
        now: SlotTime,
    ) -> u64 {
        let specs = layout.specs().iter().copied().enumerate();
        let usage = specs.clone().map(|(list, spec)| self.used(list, spec, now));
        let max_used = usage.max().unwrap_or(0);
        let mut max_refunded = 0;
        for (list, spec) in specs {
            // All limits count the same grants. If the longest window counts 10 permits and this
            // one 7, then 3 have already expired here. The refunded grant may include those, so a
            // refund of 5 returns only 2.
            let already_expired = max_used - self.used(list, spec, now);
            let refundable = permits.saturating_sub(already_expired);
            let oldest = spec.oldest_live_start(now);
            let refunded = self.lists.subtract_oldest(list, oldest, refundable);
            max_refunded = max_refunded.max(refunded);
        }
        max_refunded
    }

    /// The buckets of the limit with index `list`, oldest first.
    pub(super) fn buckets(&self, list: usize) -> impl DoubleEndedIterator<Item = Bucket> + Clone {
        self.lists.iter(list)
    }

    /// Like [`Self::buckets`], but only those that start at or after `first`.
    pub(super) fn buckets_since(
        &self,
        list: usize,
        first: SlotTime,
    ) -> impl ExactSizeIterator<Item = Bucket> + Clone {
        self.lists.iter_since(list, first)
    }

    /// Returns the time at which the last bucket expires. `specs` must be the state's own.
    pub(super) fn expires_at(&self, specs: impl Iterator<Item = WindowSpec>) -> SlotTime {
        let expiries = specs.enumerate().filter_map(|(list, spec)| {
            let newest = self.buckets(list).next_back()?;
            Some(spec.bucket_expiry(newest.start))
        });
        expiries.max().unwrap_or_default()
    }

    /// Creates a state from each limit's buckets, which must be sorted by start time.
    pub(super) fn from_lists(lists: [&[Bucket]; MAX_LIMITS]) -> Self {
        Self {
            lists: BucketLists::from_lists(lists),
        }
    }

    /// Applies one limit's buckets from a commit record, and drops those that have expired at
    /// `now`. Replicas never call [`Self::count`], so this is what keeps their states from growing.
    pub(super) fn merge(
        &mut self,
        list: usize,
        spec: WindowSpec,
        buckets: impl IntoIterator<Item = Bucket>,
        now: SlotTime,
    ) {
        let oldest = spec.oldest_live_start(now);
        self.lists.merge(list, oldest, buckets.into_iter());
    }

    /// Heap addresses that the next check is likely to read, or `None` if nothing is on the heap.
    #[inline]
    pub(super) fn prefetch_addresses(&self) -> Option<[usize; 2]> {
        self.lists.prefetch_addresses()
    }

    #[inline]
    pub(super) fn heap_bytes(&self) -> usize {
        self.lists.heap_bytes()
    }
}

#[cfg(test)]
mod tests;

//! The counts of one key under one policy, and the decisions made from them.

use std::cmp::Reverse;

use super::buckets::{BucketLists, CompactBuckets};
use super::layout::{WindowLayout, WindowSpec};
use super::window::{self, Bucket};
use crate::policy::{Limit, Limits, MAX_LIMITS};
use crate::types::{Grant, SlotTime};

/// The result of a check or peek on a [`KeyState`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verdict {
    /// Whether every limit has enough permits left for the cost.
    pub granted: bool,
    /// The permits of the deciding limit: the one with the longest wait if the request was denied,
    /// otherwise the one with the fewest permits left. A tie goes to the longest window.
    pub limit: u64,
    /// The window of the deciding limit, in milliseconds.
    pub window_ms: u64,
    /// Permits left under the deciding limit, after the cost if it was counted.
    pub remaining: u64,
    /// Milliseconds until everything counted under the deciding limit has expired.
    pub reset_after_ms: u64,
    /// Milliseconds until the same request would be granted, assuming no other grants. Zero if it
    /// was granted.
    pub retry_after_ms: u64,
}

/// How much of one limit a key has used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LimitUsage {
    pub(crate) limit: Limit,
    pub(crate) used: u64,
    /// Milliseconds until everything counted under the limit has expired.
    pub(crate) reset_after_ms: u64,
}

/// The cost exceeds one of the limits, so the request can never be granted. Nothing was counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("cost {cost} exceeds the limit of {limit} and can never be granted; use a smaller cost")]
pub struct CostAboveLimit {
    /// The requested cost.
    pub cost: u64,
    /// The smallest of the policy's limits.
    pub limit: u64,
}

/// The sliding-window buckets of one key, with one list per limit.
///
/// The state does not store its limits; callers pass them to every operation. A request is counted
/// under all limits or under none, and denied requests are never counted.
#[derive(Debug, Clone)]
pub struct KeyState {
    lists: BucketLists,
}

impl Default for KeyState {
    fn default() -> Self {
        Self::new()
    }
}

impl KeyState {
    /// Creates an empty state.
    pub const fn new() -> Self {
        Self {
            lists: BucketLists::new(),
        }
    }

    /// Decides a request for `cost` permits at `now`, and counts it if every limit allows it.
    ///
    /// `now` must not be earlier than any previous update, and `limits` must have the windows and
    /// bucket widths that the state was counted under.
    ///
    /// # Errors
    /// [`CostAboveLimit`] if the request can never be granted.
    pub fn check(
        &mut self,
        limits: &Limits,
        cost: u64,
        now: SlotTime,
    ) -> Result<Verdict, CostAboveLimit> {
        match self.grant_fast_path(limits, cost, now) {
            Some(verdict) => Ok(verdict),
            None => self.check_slow_path(limits, cost, now),
        }
    }

    /// Handles the common case of [`Self::check`]: a grant under a single limit whose buckets are
    /// in the compact representation. Returns `None`, counting nothing, in every other case.
    #[inline]
    pub(crate) fn grant_fast_path(
        &mut self,
        limits: &Limits,
        cost: u64,
        now: SlotTime,
    ) -> Option<Verdict> {
        let (&[limit], Some(buckets)) = (limits.as_slice(), self.lists.as_compact_mut()) else {
            return None;
        };
        if cost == 0 {
            return None;
        }
        let oldest = window::oldest_live_start(limit, now);
        let used = buckets.sum_since(oldest);
        let remaining = limit.permits().checked_sub(used)?.checked_sub(cost)?;

        let widths = window::widths_between(limit, buckets.newest_start(), now);
        let start = buckets.newest_start().plus_ms(widths * limit.bucket_ms());
        if !buckets.try_drop_before(oldest) {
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
            remaining,
            reset_after_ms: window::bucket_expiry(limit, start).ms_since(now),
            retry_after_ms: 0,
        })
    }

    /// The general case of [`Self::check`].
    pub(crate) fn check_slow_path(
        &mut self,
        limits: &Limits,
        cost: u64,
        now: SlotTime,
    ) -> Result<Verdict, CostAboveLimit> {
        let mut verdict = self.peek(limits, cost, now)?;
        if !verdict.granted || cost == 0 {
            return Ok(verdict);
        }
        self.count(limits, cost, now);
        verdict.remaining -= cost;
        for (list, &limit) in limits.as_slice().iter().enumerate() {
            assert!(
                self.used(list, limit, now) <= limit.permits(),
                "a grant exceeded the limit {limit}"
            );
            if (limit.permits(), limit.window_ms()) == (verdict.limit, verdict.window_ms) {
                verdict.reset_after_ms = self.reset_after_ms(list, limit, now);
            }
        }
        Ok(verdict)
    }

    /// Returns what [`Self::check`] would decide, without counting anything.
    ///
    /// # Errors
    /// [`CostAboveLimit`] if the request can never be granted.
    pub fn peek(
        &self,
        limits: &Limits,
        cost: u64,
        now: SlotTime,
    ) -> Result<Verdict, CostAboveLimit> {
        let limit = limits.min_permits();
        if cost > limit {
            return Err(CostAboveLimit { cost, limit });
        }
        let strictest = (limits.as_slice().iter().enumerate())
            .map(|(list, &limit)| self.peek_limit(list, limit, cost, now))
            .min_by_key(|v| {
                (
                    v.granted,
                    Reverse(v.retry_after_ms),
                    v.remaining,
                    Reverse(v.window_ms),
                )
            });
        Ok(strictest.expect("there is at least one limit"))
    }

    /// Returns the usage of each limit at `now`.
    pub(crate) fn usage(&self, limits: &Limits, now: SlotTime) -> Vec<LimitUsage> {
        let usage = |(list, &limit)| LimitUsage {
            limit,
            used: self.used(list, limit, now),
            reset_after_ms: self.reset_after_ms(list, limit, now),
        };
        limits.as_slice().iter().enumerate().map(usage).collect()
    }

    fn peek_limit(&self, list: usize, limit: Limit, cost: u64, now: SlotTime) -> Verdict {
        // `used` exceeds the limit if the limit was lowered or a reservation was settled above its
        // estimate.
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
            remaining,
            reset_after_ms: self.reset_after_ms(list, limit, now),
            retry_after_ms,
        }
    }

    /// Milliseconds until the last of one limit's buckets expires.
    fn reset_after_ms(&self, list: usize, limit: Limit, now: SlotTime) -> u64 {
        let newest = self.buckets(list).next_back();
        newest.map_or(0, |newest| {
            window::bucket_expiry(limit, newest.start).ms_since(now)
        })
    }

    /// The sum of one limit's live buckets.
    fn used(&self, list: usize, limit: Limit, now: SlotTime) -> u64 {
        let oldest = window::oldest_live_start(limit, now);
        self.lists.sum_since(list, oldest)
    }

    /// Counts `cost` at `now` unconditionally, and drops expired buckets.
    pub(crate) fn count(&mut self, limits: &Limits, cost: u64, now: SlotTime) {
        for (list, &limit) in limits.as_slice().iter().enumerate() {
            let oldest = window::oldest_live_start(limit, now);
            self.lists.drop_before(list, oldest);
            self.lists.add(list, window::bucket_start(limit, now), cost);
        }
    }

    /// Refunds up to `grant.cost` permits from the buckets that the grant was counted in, if they
    /// are still live. Returns the largest number refunded under any limit.
    ///
    /// A grant time of [`SlotTime::MAX`] means "unknown". Such a grant is refunded from the oldest
    /// buckets, so that the permits that stay counted expire no earlier than the real ones.
    pub fn refund(&mut self, limits: &Limits, grant: Grant, now: SlotTime) -> u64 {
        if grant.at == SlotTime::MAX {
            return self.refund_oldest(limits, grant.cost, now);
        }
        let mut refunded = 0;
        for (list, &limit) in limits.as_slice().iter().enumerate() {
            let start = window::bucket_start(limit, grant.at);
            if start >= window::oldest_live_start(limit, now) {
                refunded = refunded.max(self.lists.subtract(list, start, grant.cost));
            }
        }
        refunded
    }

    fn refund_oldest(&mut self, limits: &Limits, permits: u64, now: SlotTime) -> u64 {
        let limits = limits.as_slice().iter().copied().enumerate();
        let usage = limits
            .clone()
            .map(|(list, limit)| self.used(list, limit, now));
        let max_used = usage.max().unwrap_or(0);
        let mut max_refunded = 0;
        for (list, limit) in limits {
            // All limits count the same grants, so what a longer window counts and this one does
            // not has already expired here. The refunded grant may be part of that; refund only the
            // rest.
            let already_expired = max_used - self.used(list, limit, now);
            let refundable = permits.saturating_sub(already_expired);
            let live: Vec<_> = window::live_buckets(limit, self.buckets(list), now).collect();
            let mut refunded = 0;
            for bucket in live {
                if refunded == refundable {
                    break;
                }
                refunded += self
                    .lists
                    .subtract(list, bucket.start, refundable - refunded);
            }
            max_refunded = max_refunded.max(refunded);
        }
        max_refunded
    }

    /// Clears all counts.
    pub fn reset(&mut self) {
        self.lists = BucketLists::new();
    }

    /// Returns `true` if the state has no buckets, not even expired ones.
    pub fn is_empty(&self) -> bool {
        self.lists.is_empty()
    }

    /// The buckets of the limit with index `list`, oldest first.
    pub(crate) fn buckets(&self, list: usize) -> impl DoubleEndedIterator<Item = Bucket> + Clone {
        self.lists.iter(list)
    }

    /// Like [`Self::buckets`], but only those that start at or after `first`.
    pub(crate) fn buckets_since(
        &self,
        list: usize,
        first: SlotTime,
    ) -> impl ExactSizeIterator<Item = Bucket> + Clone {
        self.lists.iter_since(list, first)
    }

    /// The most permits that any limit still counts. `layout` must be the state's own.
    pub(crate) fn live_permits(&self, layout: &WindowLayout, now: SlotTime) -> u64 {
        let specs = layout.specs().iter().enumerate();
        let sums =
            specs.map(|(list, spec)| self.lists.sum_since(list, spec.oldest_live_start(now)));
        sums.max().unwrap_or(0)
    }

    /// Returns the time at which the last bucket expires. `layout` must be the state's own.
    pub(crate) fn expires_at(&self, layout: &WindowLayout) -> SlotTime {
        let expiries = layout
            .specs()
            .iter()
            .enumerate()
            .filter_map(|(list, spec)| {
                let newest = self.buckets(list).next_back()?;
                Some(spec.bucket_expiry(newest.start))
            });
        expiries.max().unwrap_or_default()
    }

    /// Moves the counts into the buckets of a new layout after a policy change.
    ///
    /// Permits are assumed to have been granted as late as possible, so they never expire early. A
    /// longer window cannot recover counts that had already expired under the old one.
    pub(crate) fn change_layout(&mut self, from: &WindowLayout, to: &WindowLayout, now: SlotTime) {
        let mut lists: [Vec<Bucket>; MAX_LIMITS] = Default::default();
        for (buckets, &new_spec) in lists.iter_mut().zip(to.specs()) {
            let Some((source, old_spec)) = best_source(from.specs(), new_spec) else {
                continue;
            };
            for bucket in self.buckets(source) {
                let start = if old_spec == new_spec {
                    bucket.start
                } else {
                    rebucket(bucket.start, old_spec, new_spec, now)
                };
                match buckets.last_mut() {
                    Some(last) if last.start == start => {
                        last.permits = last.permits.saturating_add(bucket.permits);
                    }
                    _ => buckets.push(Bucket { start, ..bucket }),
                }
            }
        }
        self.set_all(lists.each_ref().map(Vec::as_slice));
    }

    /// Replaces all buckets. Each list must be sorted by start time.
    pub(crate) fn set_all(&mut self, lists: [&[Bucket]; MAX_LIMITS]) {
        self.lists = BucketLists::from_lists(lists);
    }

    /// Raises one bucket to at least the absolute count from a commit record.
    ///
    /// The count is never lowered: the state may come from a newer row, in which a layout change
    /// has merged several of the commit's buckets. Commits that lower a count contain the full
    /// state.
    pub(crate) fn raise(&mut self, list: usize, bucket: Bucket) {
        if self.lists.get(list, bucket.start) < bucket.permits {
            self.lists.set(list, bucket);
        }
    }

    /// Applies one limit's buckets from a commit record, and drops those that have expired at
    /// `now`. Replicas never call [`Self::count`], so this is what keeps their states from growing.
    pub(crate) fn merge(
        &mut self,
        list: usize,
        spec: WindowSpec,
        buckets: &[Bucket],
        now: SlotTime,
    ) {
        let oldest = spec.oldest_live_start(now);
        self.lists.drop_before(list, oldest);
        for &bucket in buckets.iter().filter(|bucket| bucket.start >= oldest) {
            self.raise(list, bucket);
        }
    }

    /// Heap addresses that the next check is likely to read, or `None` if nothing is on the heap.
    #[inline]
    pub(crate) fn prefetch_addresses(&self) -> Option<[usize; 2]> {
        self.lists.prefetch_addresses()
    }

    #[inline]
    pub(crate) fn heap_bytes(&self) -> usize {
        self.lists.heap_bytes()
    }
}

/// Picks the old limit from which a new limit takes its history; all limits count the same grants.
///
/// Prefers an identical spec, then the one that covers most of the new window, then the finest.
fn best_source(old_specs: &[WindowSpec], new: WindowSpec) -> Option<(usize, WindowSpec)> {
    old_specs
        .iter()
        .copied()
        .enumerate()
        .max_by_key(|&(_, old)| {
            let coverage_ms = old.window_ms.min(new.window_ms);
            (old == new, coverage_ms, Reverse(old.bucket_ms))
        })
}

/// Returns the start of the new bucket that contains the last millisecond, up to `now`, of the old
/// bucket at `start`.
fn rebucket(start: SlotTime, old: WindowSpec, new: WindowSpec, now: SlotTime) -> SlotTime {
    let last = now.clamp(start, start.plus_ms(old.bucket_ms - 1));
    last.minus_ms(last.as_ms() % new.bucket_ms)
}

#[cfg(test)]
mod tests;

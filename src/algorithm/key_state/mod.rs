//! One key's state under one policy: the buckets of each of its limits, in 48 bytes while they
//! are few.
//!
//! The state decides, counts, gives back and changes shape; it does not know its own name, its
//! policy, or where it lives. Denied requests change nothing; a request that one limit denies
//! costs the others nothing.

mod decide;

pub use decide::{CostAboveLimit, Verdict};

use super::buckets::BucketLists;
use super::layout::{LayoutId, WindowLayout, WindowSpec};
use super::window::{self, Bucket};
use crate::policy::{Limits, MAX_LIMITS};
use crate::types::{Grant, SlotTime};

/// What happened to a state since a commit or a checkpoint last took it; kept for the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct StateFlags {
    bits: u8,
}

impl StateFlags {
    /// On its stripe's dirty list: changed since the last commit.
    pub(crate) const DIRTY: u8 = 1;
    /// Changed since the last commit otherwise than by grants, or came from a row: the next commit takes it
    /// whole.
    pub(crate) const WHOLE: u8 = 2;
    /// Changed since the last checkpoint: the row in the store is older.
    pub(crate) const UNSAVED: u8 = 4;
    /// Counts less than the row in the store, so it must be saved before it is dropped.
    pub(crate) const SHRUNK: u8 = 8;
    /// Used since the last look for states to evict.
    pub(crate) const RECENT: u8 = 16;
    /// Has open reservations, which the stripe keeps.
    pub(crate) const RESERVED: u8 = 32;
    /// Handed to the checkpoint, which has not written it yet.
    pub(crate) const SAVING: u8 = 64;
    /// Handed to a copy of its slot and not changed since.
    pub(crate) const COPIED: u8 = 128;

    pub(crate) const fn has(self, mark: u8) -> bool {
        self.bits & mark != 0
    }

    pub(crate) const fn set(&mut self, marks: u8) {
        self.bits |= marks;
    }

    pub(crate) const fn clear(&mut self, marks: u8) {
        self.bits &= !marks;
    }
}

/// The buckets of a key's limits. See the module's head.
#[derive(Debug, Clone)]
pub struct KeyState {
    lists: BucketLists,
    /// Of the limits that the buckets were counted under; kept for the table.
    pub(crate) layout: LayoutId,
    /// Kept for the table.
    pub(crate) flags: StateFlags,
}

impl Default for KeyState {
    fn default() -> Self {
        Self::new()
    }
}

impl KeyState {
    /// A state that has counted nothing.
    pub const fn new() -> Self {
        Self {
            lists: BucketLists::new(),
            layout: LayoutId::FIRST,
            flags: StateFlags { bits: 0 },
        }
    }

    /// Counts `cost` at `now` whatever the limits say, and drops what no longer counts.
    pub(crate) fn count(&mut self, limits: &Limits, cost: u64, now: SlotTime) {
        for (n, &limit) in limits.as_slice().iter().enumerate() {
            self.lists
                .drop_before(n, window::oldest_live_start(limit, now));
            self.lists.add(n, window::bucket_start(limit, now), cost);
        }
    }

    /// Where on the heap a check at `now` will read or write, if it will: for prefetching.
    #[inline]
    pub(crate) fn far(&self, limits: &Limits, now: SlotTime) -> Option<[usize; 2]> {
        let limit = *limits.as_slice().first()?;
        let opens_at = now.minus_ms(limit.bucket_ms().saturating_sub(1));
        self.lists
            .far(window::oldest_live_start(limit, now), opens_at)
    }

    /// Gives back at most `grant.cost` permits from the buckets of the grant, where they still
    /// count; returns the most that was given back under any limit. A grant of unknown time, that of
    /// [`SlotTime::MAX`], is given back from the oldest buckets on: if it still counts under any limit,
    /// what stays counted leaves no earlier than what was really granted.
    pub fn refund(&mut self, limits: &Limits, grant: Grant, now: SlotTime) -> u64 {
        if grant.at == SlotTime::MAX {
            return self.refund_oldest(limits, grant.cost, now);
        }
        let mut given_back = 0;
        for (n, &limit) in limits.as_slice().iter().enumerate() {
            let start = window::bucket_start(limit, grant.at);
            if start >= window::oldest_live_start(limit, now) {
                given_back = given_back.max(self.lists.subtract(n, start, grant.cost));
            }
        }
        given_back
    }

    /// All limits count the same grants. So of `permits` that still count under one of them, those that
    /// another counts no more may be older than its window, and just the rest is given back there.
    fn refund_oldest(&mut self, limits: &Limits, permits: u64, now: SlotTime) -> u64 {
        let mut counted = [0_u64; MAX_LIMITS];
        for ((n, &limit), counted) in limits.as_slice().iter().enumerate().zip(&mut counted) {
            let counting = self.buckets_since(n, window::oldest_live_start(limit, now));
            *counted = counting.fold(0, |sum, bucket| sum.saturating_add(bucket.permits));
        }
        let all = counted.into_iter().max().unwrap_or(0);
        let mut most = 0;
        for ((n, &limit), counted) in limits.as_slice().iter().enumerate().zip(counted) {
            let surely = permits.saturating_sub(all.saturating_sub(counted));
            let mut left = surely;
            let counting = self.buckets_since(n, window::oldest_live_start(limit, now));
            let starts: Vec<SlotTime> = counting.map(|bucket| bucket.start).collect();
            for start in starts {
                if left == 0 {
                    break;
                }
                left = left.saturating_sub(self.lists.subtract(n, start, left));
            }
            most = most.max(surely.saturating_sub(left));
        }
        most
    }

    /// Forgets all counts.
    pub fn reset(&mut self) {
        self.lists = BucketLists::new();
    }

    /// Whether nothing is counted.
    pub fn is_empty(&self) -> bool {
        self.lists.is_empty()
    }

    /// The buckets of the `n`th limit, in order of start.
    pub(crate) fn buckets(&self, n: usize) -> impl DoubleEndedIterator<Item = Bucket> + Clone + '_ {
        self.lists.list(n)
    }

    /// The buckets of the `n`th limit that start at `first` or later, in order of start.
    pub(crate) fn buckets_since(
        &self,
        n: usize,
        first: SlotTime,
    ) -> impl Iterator<Item = Bucket> + Clone + '_ {
        self.lists.list_since(n, first)
    }

    /// When nothing in the state counts any more under `shape`, its own.
    pub(crate) fn expires_at(&self, shape: &WindowLayout) -> SlotTime {
        let newest_of = |n| self.buckets(n).next_back();
        let spans = shape.specs().iter().enumerate();
        let expiries = spans
            .filter_map(|(n, span)| newest_of(n).map(|newest| span.bucket_expiry(newest.start)));
        expiries.max().unwrap_or_default()
    }

    /// Re-buckets the counts from one shape to another, each to the later edge of its old bucket, but not
    /// beyond `now`, when all of it was granted: so it leaves the window no earlier than it must. Counts
    /// beyond the old window are unknown to a longer new one.
    ///
    /// All limits of a policy count the same grants, so each new one takes its history from the old
    /// one that knows it best: the same window and width, else of those that reach as far back the
    /// finest, else the one that reaches furthest.
    pub(crate) fn change_layout(&mut self, from: &WindowLayout, to: &WindowLayout, now: SlotTime) {
        let mut changed: [Vec<Bucket>; MAX_LIMITS] = Default::default();
        for (list, span) in changed.iter_mut().zip(to.specs()) {
            let Some((n, old)) = best_history(from.specs(), *span) else {
                continue;
            };
            for bucket in self.buckets(n) {
                let start = if old == *span {
                    bucket.start
                } else {
                    rebucket(bucket, (old, *span), now)
                };
                match list.last_mut() {
                    Some(last) if last.start == start => {
                        last.permits = last.permits.saturating_add(bucket.permits);
                    }
                    _ => list.push(Bucket { start, ..bucket }),
                }
            }
        }
        self.set_all(changed.each_ref().map(Vec::as_slice));
    }

    /// Replaces the buckets of every limit by `buckets`, each in order of start.
    pub(crate) fn set_all(&mut self, buckets: [&[Bucket]; MAX_LIMITS]) {
        self.lists = BucketLists::from_lists(buckets);
    }

    /// Has one bucket of the `n`th limit count at least as much as a commit record says, which tells the
    /// whole state where a count was lowered. The state may come from a later row and have been reshaped
    /// since: then one of its buckets holds what several of the commit's did.
    pub(crate) fn raise(&mut self, n: usize, bucket: Bucket) {
        let known = self.buckets(n).find(|it| it.start == bucket.start);
        if known.is_none_or(|known| known.permits < bucket.permits) {
            self.lists.set(n, bucket);
        }
    }

    /// Raises the count of one bucket of a single limit and drops what no longer counts at `now`, as
    /// [`KeyState::raise`] and [`KeyState::forget_before`], if the state then takes as much room as
    /// before; false, and nothing that counts has changed, if not.
    pub(crate) fn raise_in_place(
        &mut self,
        bucket: Bucket,
        span: WindowSpec,
        now: SlotTime,
    ) -> bool {
        let oldest = span.oldest_live_start(now);
        let Some(steps) = self.lists.steps_mut().filter(|_| bucket.start >= oldest) else {
            return false;
        };
        if steps.drop_before(oldest) {
            return steps.raise(bucket);
        }
        // None counts any more. Those in the state itself are written over; those on the heap are to be
        // given back, which is not done here.
        let few = self.lists.few().filter(|_| bucket.permits > 0);
        few.is_some_and(|steps| steps.restart(bucket))
    }

    /// Drops what no longer counts at `now` under `shape`, the state's own.
    pub(crate) fn drop_expired(&mut self, shape: &WindowLayout, now: SlotTime) {
        for (n, span) in shape.specs().iter().enumerate() {
            self.lists.drop_before(n, span.oldest_live_start(now));
        }
    }

    /// Where on the heap the buckets begin that are not in the state itself: two lines of the cache.
    pub(crate) fn heap_hint(&self) -> Option<[usize; 2]> {
        self.lists.far(SlotTime::MAX, SlotTime::MAX)
    }

    /// Bytes on the heap.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.lists.heap_bytes()
    }
}

/// Of the old spans, the one whose buckets tell most about what `span` has to count.
fn best_history(old: &[WindowSpec], span: WindowSpec) -> Option<(usize, WindowSpec)> {
    let reach = |old: &WindowSpec| old.window_ms.min(span.window_ms);
    let rank = |(_, old): &(usize, WindowSpec)| {
        (*old == span, reach(old), std::cmp::Reverse(old.bucket_ms))
    };
    old.iter().copied().enumerate().max_by_key(rank)
}

/// The start of the new bucket of an old bucket's count: that of the last millisecond until `now` in which
/// it may have been granted.
fn rebucket(bucket: Bucket, (old, new): (WindowSpec, WindowSpec), now: SlotTime) -> SlotTime {
    let end = bucket.start.plus_ms(old.bucket_ms.saturating_sub(1));
    let last = end.min(now.max(bucket.start)).as_ms();
    let into = last.checked_rem(new.bucket_ms).unwrap_or(0);
    SlotTime::from_ms(last.saturating_sub(into))
}

#[cfg(test)]
mod raise_tests;
#[cfg(test)]
mod tests;

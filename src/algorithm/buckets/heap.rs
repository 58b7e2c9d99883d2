//! The general representation: all buckets in one heap allocation.

use std::ops::Range;

use ratelimit_core::policy::MAX_LIMITS;
use ratelimit_core::types::SlotTime;

use super::bucket::{Bucket, total_permits};
use super::list_bounds::ListBounds;

/// How many of its newest buckets a full list never merges. Only the exact log of a limit of up to
/// 64 permits fills a list, so these buckets alone decide when its key has room again.
const EXACT_BUCKETS: usize = 64;

/// The lists of all limits, back to back in `buffer[head..]`.
///
/// Most policies have one limit, so the first list is optimised: its sum is cached, and its oldest
/// buckets expire by advancing `head`. A check then reads only the two ends of the buffer.
#[derive(Debug, Clone)]
pub(crate) struct HeapBuckets {
    /// Not a `Vec`, whose length field would not fit in the record.
    buffer: Box<[Bucket]>,
    /// The sum of the first list, saturated at `u64::MAX`.
    first_list_sum: u64,
    bounds: ListBounds,
    head: u16,
}

impl HeapBuckets {
    pub(super) fn with_capacity(capacity: usize) -> Self {
        Self {
            buffer: vec![Bucket::default(); capacity].into(),
            first_list_sum: 0,
            bounds: ListBounds::EMPTY,
            head: 0,
        }
    }

    pub(super) fn from_lists(lists: [&[Bucket]; MAX_LIMITS]) -> Self {
        let len = lists.iter().map(|list| list.len()).sum();
        let mut heap = Self::with_capacity(capacity_for(len));
        for (list, buckets) in lists.into_iter().enumerate() {
            for &bucket in buckets {
                heap.set(list, bucket);
            }
        }
        heap
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.bounds.total() == 0
    }

    #[inline]
    pub(super) fn range(&self, list: usize) -> Range<usize> {
        let head = usize::from(self.head);
        let range = self.bounds.range(list);
        head + range.start..head + range.end
    }

    #[inline]
    pub(super) fn bucket_at(&self, index: usize) -> Bucket {
        self.buffer[index]
    }

    #[inline]
    pub(super) fn list(&self, list: usize) -> &[Bucket] {
        &self.buffer[self.range(list)]
    }

    #[inline]
    pub(super) fn sum_since(&self, list: usize, first: SlotTime) -> u64 {
        let (expired, live) = self.list(list).split_at(self.count_before(list, first));
        if list == 0 && self.first_list_sum < u64::MAX {
            self.first_list_sum - total_permits(expired.iter().copied())
        } else {
            total_permits(live.iter().copied())
        }
    }

    /// Inserts, overwrites or (with zero permits) removes a bucket.
    pub(super) fn set(&mut self, list: usize, bucket: Bucket) {
        let range = self.range(list);
        // Search backwards: nearly every update is to the newest bucket.
        let not_older = self
            .list(list)
            .iter()
            .rev()
            .take_while(|other| other.start >= bucket.start)
            .count();
        let index = range.end - not_older;
        let exists = index < range.end && self.buffer[index].start == bucket.start;
        let previous = if exists {
            self.buffer[index].permits
        } else {
            0
        };

        match (exists, bucket.permits) {
            (true, 0) => self.remove(list, index..index + 1),
            (true, _) => self.buffer[index] = bucket,
            (false, 0) => {}
            (false, _) if range.len() == ListBounds::MAX_LEN => {
                self.merge_closest(list);
                return self.set(list, bucket);
            }
            (false, _) => self.insert(list, index, bucket),
        }
        self.update_sum(list, previous, bucket.permits);
    }

    /// Makes room in a full list, by moving a bucket's permits to the next one. They expire later,
    /// which can only over-count. The bucket whose neighbours are closest is chosen, so no permit
    /// ever moves by more than about 1 % of the window.
    fn merge_closest(&mut self, list: usize) {
        let range = self.range(list);
        let candidates = range.start + 1..range.end - EXACT_BUCKETS - 1;
        let span_ms = |&index: &usize| {
            self.buffer[index + 1]
                .start
                .ms_since(self.buffer[index - 1].start)
        };
        let index = candidates.min_by_key(span_ms).expect("the list is full");
        let moved = self.buffer[index].permits;
        let next = &mut self.buffer[index + 1];
        next.permits = next.permits.saturating_add(moved);
        self.remove(list, index..index + 1);
    }

    #[inline]
    pub(super) fn drop_before(&mut self, list: usize, first: SlotTime) {
        let start = self.range(list).start;
        let expired = start..start + self.count_before(list, first);
        if !expired.is_empty() {
            let permits = total_permits(self.buffer[expired.clone()].iter().copied());
            self.remove(list, expired);
            self.update_sum(list, permits, 0);
        }
    }

    /// The addresses of the oldest and the newest bucket of the first list.
    #[inline]
    pub(super) fn prefetch_addresses(&self) -> [usize; 2] {
        let buckets = self.list(0).as_ptr_range();
        [buckets.start.addr(), buckets.end.wrapping_sub(1).addr()]
    }

    pub(super) fn allocated_bytes(&self) -> usize {
        size_of_val(&*self.buffer)
    }

    /// A linear scan is faster than a binary search here, because few buckets expire at a time.
    #[inline]
    fn count_before(&self, list: usize, first: SlotTime) -> usize {
        let oldest_first = self.list(list).iter();
        oldest_first.take_while(|b| b.start < first).count()
    }

    /// The index just past the last bucket of the last list.
    fn end(&self) -> usize {
        usize::from(self.head) + self.bounds.total()
    }

    fn insert(&mut self, list: usize, mut index: usize, bucket: Bucket) {
        if self.end() == self.buffer.len() {
            index -= usize::from(self.head);
            self.reserve_tail();
        }
        let end = self.end();
        self.buffer.copy_within(index..end, index + 1);
        self.buffer[index] = bucket;
        self.bounds.increment(list);
    }

    /// Moves the buckets to the front of the full buffer, or of a larger one if that would free too
    /// little to be worth the copy.
    fn reserve_tail(&mut self) {
        let head = usize::from(std::mem::take(&mut self.head));
        if head > self.buffer.len() / 16 {
            self.buffer.copy_within(head.., 0);
        } else {
            let buckets = &self.buffer[head..];
            let mut grown = vec![Bucket::default(); capacity_for(buckets.len())];
            grown[..buckets.len()].copy_from_slice(buckets);
            self.buffer = grown.into();
        }
    }

    fn remove(&mut self, list: usize, indices: Range<usize>) {
        if indices.start == usize::from(self.head) {
            self.head = u16::try_from(indices.end).expect("the buffer has under 65,536 buckets");
        } else {
            let end = self.end();
            self.buffer.copy_within(indices.end..end, indices.start);
        }
        self.bounds.decrease(list, indices.len());
    }

    /// Updates the cached sum after `list` has been modified.
    fn update_sum(&mut self, list: usize, removed: u64, added: u64) {
        if list != 0 {
            return;
        }
        self.first_list_sum = match self.first_list_sum {
            u64::MAX => total_permits(self.list(0).iter().copied()),
            sum => (sum - removed).saturating_add(added),
        };
    }
}

/// Leaves 50 % spare capacity.
const fn capacity_for(len: usize) -> usize {
    len + len / 2 + 2
}

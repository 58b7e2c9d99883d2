//! Up to three buckets of any limits, stored without allocating.

use std::ops::Range;

use ratelimit_core::policy::MAX_LIMITS;
use ratelimit_core::types::SlotTime;

use super::bucket::Bucket;
use super::list_bounds::ListBounds;

const CAPACITY: usize = 3;

/// Packed to leave four bytes for the discriminant of `BucketLists`.
#[derive(Debug, Clone, Copy)]
#[repr(Rust, packed(4))]
pub(crate) struct InlineBuckets {
    base: SlotTime,
    bounds: ListBounds,
    cells: [InlineCell; CAPACITY],
}

/// A bucket whose start is relative to [`InlineBuckets::base`].
#[derive(Debug, Clone, Copy)]
struct InlineCell {
    offset_ms: u32,
    permits: u32,
}

impl InlineBuckets {
    pub(super) const EMPTY: Self = Self {
        base: SlotTime::ZERO,
        bounds: ListBounds::EMPTY,
        cells: [InlineCell {
            offset_ms: 0,
            permits: 0,
        }; CAPACITY],
    };

    /// Returns `None` if the buckets do not fit.
    pub(super) fn from_lists(lists: [&[Bucket]; MAX_LIMITS]) -> Option<Self> {
        let oldest_starts = lists.iter().filter_map(|list| Some(list.first()?.start));
        let mut inline = Self {
            base: oldest_starts.min().unwrap_or_default(),
            ..Self::EMPTY
        };
        for (list, buckets) in lists.into_iter().enumerate() {
            for &bucket in buckets {
                if !inline.try_set(list, bucket) {
                    return None;
                }
            }
        }
        Some(inline)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bounds.total() == 0
    }

    #[inline]
    pub(super) fn range(&self, list: usize) -> Range<usize> {
        self.bounds.range(list)
    }

    #[inline]
    pub(super) fn bucket_at(&self, index: usize) -> Bucket {
        let cell = self.cells[index];
        Bucket {
            start: self.base.plus_ms(cell.offset_ms.into()),
            permits: cell.permits.into(),
        }
    }

    /// Inserts, overwrites or (with zero permits) removes a bucket. Returns `false`, changing
    /// nothing, if it does not fit.
    pub(super) fn try_set(&mut self, list: usize, bucket: Bucket) -> bool {
        let end = self.range(list).end;
        let index = self.lower_bound(list, bucket.start);
        let exists = index < end && self.bucket_at(index).start == bucket.start;
        if bucket.permits == 0 {
            if exists {
                self.remove(list, index..index + 1);
            }
            return true;
        }

        let Some(cell) = self.encode(bucket) else {
            return false;
        };
        if !exists {
            let total = self.bounds.total();
            if total == CAPACITY {
                return false;
            }
            self.cells.copy_within(index..total, index + 1);
            self.bounds.increment(list);
        }
        self.cells[index] = cell;
        true
    }

    pub(super) fn drop_before(&mut self, list: usize, first: SlotTime) {
        self.remove(list, self.range(list).start..self.lower_bound(list, first));
    }

    /// The index of the first bucket of `list` that starts at or after `start`.
    fn lower_bound(&self, list: usize, start: SlotTime) -> usize {
        let mut range = self.range(list);
        let found = range.find(|&index| self.bucket_at(index).start >= start);
        found.unwrap_or(range.end)
    }

    fn remove(&mut self, list: usize, indices: Range<usize>) {
        if !indices.is_empty() {
            self.cells.copy_within(indices.end.., indices.start);
            self.bounds.decrease(list, indices.len());
        }
    }

    fn encode(&self, bucket: Bucket) -> Option<InlineCell> {
        let offset_ms = bucket.start.as_ms().checked_sub(self.base.as_ms())?;
        Some(InlineCell {
            offset_ms: offset_ms.try_into().ok()?,
            permits: bucket.permits.try_into().ok()?,
        })
    }
}

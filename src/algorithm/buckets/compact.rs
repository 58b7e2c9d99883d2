//! Up to twelve buckets of a single limit, in two bytes each.
//!
//! Most grants are counted in this representation. It applies while no bucket exceeds 255 permits
//! and all start times lie on a grid of at most 256 *steps*. The step is the limit's bucket width
//! or a multiple of it.

use ratelimit_core::types::SlotTime;

use super::bucket::Bucket;

const CAPACITY: usize = 12;

/// Never empty. Packed to leave one byte for the discriminant of `BucketLists`.
///
/// The `try_` methods return `false`, and leave the buckets unchanged, if the result would not fit.
#[derive(Debug, Clone, Copy)]
#[repr(Rust, packed)]
pub(crate) struct CompactBuckets {
    newest_start: SlotTime,
    /// The grid spacing. Zero until a second bucket is added.
    step_ms: u32,
    /// The sum of all buckets.
    total: u16,
    len: u8,
    /// Newest first.
    cells: [CompactCell; CAPACITY],
}

#[derive(Debug, Clone, Copy, Default)]
struct CompactCell {
    /// The grid position, modulo 256. Only differences between cells matter, so adding a bucket
    /// does not renumber the others.
    step: u8,
    permits: u8,
}

impl CompactBuckets {
    /// Returns `None` unless the bucket has 1 to 255 permits.
    #[inline]
    pub(crate) fn new(bucket: Bucket) -> Option<Self> {
        let permits = small_permits(bucket.permits)?;
        let mut cells = [CompactCell::default(); CAPACITY];
        cells[0].permits = permits;
        Some(Self {
            newest_start: bucket.start,
            step_ms: 0,
            total: permits.into(),
            len: 1,
            cells,
        })
    }

    /// Returns `None` if the buckets, which must be sorted by start time, do not fit.
    pub(super) fn from_slice(buckets: &[Bucket]) -> Option<Self> {
        let (first, rest) = buckets.split_first()?;
        let mut compact = Self::new(*first)?;
        let fits = rest.iter().all(|&bucket| compact.try_set(bucket));
        fits.then_some(compact)
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len.into()
    }

    #[inline]
    pub(crate) const fn newest_start(&self) -> SlotTime {
        self.newest_start
    }

    #[inline]
    pub(crate) fn oldest_start(&self) -> SlotTime {
        self.start_of(self.oldest())
    }

    /// Returns the `index`-th oldest bucket.
    #[inline]
    pub(super) fn bucket_at(&self, index: usize) -> Bucket {
        let cell = self.cells[self.len() - 1 - index];
        Bucket {
            start: self.start_of(cell),
            permits: cell.permits.into(),
        }
    }

    /// Returns the permits in the buckets that start at or after `first`.
    #[inline]
    pub(crate) fn sum_since(&self, first: SlotTime) -> u64 {
        let expired: u64 = (0..self.len())
            .map(|index| self.bucket_at(index))
            .take_while(|bucket| bucket.start < first)
            .map(|bucket| bucket.permits)
            .sum();
        u64::from(self.total) - expired
    }

    /// Adds `permits` to the bucket that starts `widths` bucket widths after the newest one. Unlike
    /// [`Self::try_set`], this needs no division when the step equals the bucket width.
    #[inline]
    pub(crate) fn try_add(&mut self, widths: u64, width_ms: u64, permits: u64) -> bool {
        let start = self.newest_start.plus_ms(widths * width_ms);
        let Some(permits) = small_permits(permits) else {
            return false;
        };

        if widths == 0 {
            let Some(sum) = self.cells[0].permits.checked_add(permits) else {
                return false;
            };
            self.overwrite(0, sum);
            return true;
        }

        if let Ok(steps) = u8::try_from(widths)
            && let Ok(width_ms) = u32::try_from(width_ms)
        {
            // Buckets are stored as steps apart. With only one bucket there are no steps yet, so
            // their width can still change.
            if self.len == 1 {
                self.step_ms = width_ms;
            }
            if self.step_ms == width_ms {
                return self.try_push(start, steps, permits);
            }
        }
        self.try_append(start, permits)
    }

    /// Overwrites an existing bucket, or appends one that is newer than all others.
    pub(super) fn try_set(&mut self, bucket: Bucket) -> bool {
        let Some(permits) = small_permits(bucket.permits) else {
            return false;
        };
        if bucket.start > self.newest_start() {
            return self.try_append(bucket.start, permits);
        }
        let matches = |&cell: &CompactCell| self.start_of(cell) == bucket.start;
        let Some(position) = self.cells[..self.len()].iter().position(matches) else {
            return false;
        };
        self.overwrite(position, permits);
        true
    }

    /// Drops the buckets that start before `first`. Fails if none would remain.
    #[inline]
    pub(crate) fn try_drop_before(&mut self, first: SlotTime) -> bool {
        if self.newest_start() < first {
            return false;
        }
        while self.start_of(self.oldest()) < first {
            self.total -= u16::from(self.oldest().permits);
            self.len -= 1;
        }
        true
    }

    #[inline]
    fn overwrite(&mut self, position: usize, permits: u8) {
        let previous = std::mem::replace(&mut self.cells[position].permits, permits);
        self.total = self.total - u16::from(previous) + u16::from(permits);
    }

    fn try_append(&mut self, start: SlotTime, permits: u8) -> bool {
        let steps = self.fit_grid(start.ms_since(self.newest_start));
        steps.is_some_and(|steps| self.try_push(start, steps, permits))
    }

    /// Appends a bucket `steps` grid steps after the newest one.
    #[inline]
    fn try_push(&mut self, start: SlotTime, steps: u8, permits: u8) -> bool {
        if self.len() == CAPACITY || self.age(self.oldest()).checked_add(steps).is_none() {
            return false;
        }
        let step = self.cells[0].step.wrapping_add(steps);
        self.cells.copy_within(..CAPACITY - 1, 1);
        self.cells[0] = CompactCell { step, permits };
        self.len += 1;
        self.newest_start = start;
        self.total += u16::from(permits);
        true
    }

    /// Converts `gap_ms` to steps, refining the grid first if the step does not divide it. Returns
    /// `None` if that takes more than 255 steps.
    ///
    /// For example, a gap of 30 ms turns a grid of 20 ms into one of 10 ms, which doubles the
    /// position of every cell. The gap is then 3 steps.
    fn fit_grid(&mut self, gap_ms: u64) -> Option<u8> {
        let gap_ms = u32::try_from(gap_ms).ok()?;
        let step_ms = gcd(gap_ms, self.step_ms);
        let steps = u8::try_from(gap_ms / step_ms).ok()?;
        if step_ms != self.step_ms {
            let factor = u8::try_from(self.step_ms / step_ms).ok()?;
            // The oldest bucket must stay within 255 steps of the newest.
            self.age(self.oldest()).checked_mul(factor)?;
            for cell in &mut self.cells {
                cell.step = cell.step.wrapping_mul(factor);
            }
            self.step_ms = step_ms;
        }
        Some(steps)
    }

    #[inline]
    fn oldest(&self) -> CompactCell {
        self.cells[self.len() - 1]
    }

    /// The number of steps from `cell` to the newest bucket.
    #[inline]
    const fn age(&self, cell: CompactCell) -> u8 {
        self.cells[0].step.wrapping_sub(cell.step)
    }

    #[inline]
    fn start_of(&self, cell: CompactCell) -> SlotTime {
        let age_ms = u64::from(self.age(cell)) * u64::from(self.step_ms);
        self.newest_start.minus_ms(age_ms)
    }
}

#[inline]
fn small_permits(permits: u64) -> Option<u8> {
    u8::try_from(permits).ok().filter(|&n| n > 0)
}

const fn gcd(mut a: u32, mut b: u32) -> u32 {
    while b != 0 {
        (a, b) = (b, a % b);
    }
    a
}

//! The buckets of a single limit in two bytes each, as long as none has more than 255 permits and
//! each starts a whole number of steps before the newest, which are the limit's bucket width or a
//! multiple of it. A dozen of them lie in the state itself, so that a decision touches nothing else.

use std::ops::Range;

use crate::algorithm::window::Bucket;
use crate::types::SlotTime;

/// See the module. Of bytes only, so that nothing is lost to alignment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Steps<S: ?Sized = [Step]> {
    newest_ms: [u8; 8],
    /// 0 as long as there was one bucket only.
    step_ms: [u8; 4],
    /// Permits of all buckets.
    total: [u8; 2],
    /// Number of buckets, at least 1.
    len: u8,
    /// The newest first; what lies behind the last is not looked at.
    buckets: S,
}

/// Most buckets that are kept so.
const BOXED_MAX: usize = 72;

/// One bucket.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Step {
    /// Which step it starts at, modulo 256: the newest is less than that ahead of the oldest. So none
    /// changes when another is opened.
    number: u8,
    permits: u8,
}

impl<const N: usize> Steps<[Step; N]> {
    /// Room for `N` buckets. There must be one before anything else is asked.
    pub(super) const fn room() -> Self {
        Self {
            newest_ms: [0; 8],
            step_ms: [0; 4],
            total: [0; 2],
            len: 0,
            buckets: [Step {
                number: 0,
                permits: 0,
            }; N],
        }
    }
}

impl<S: ?Sized> Steps<S> {
    pub(super) const fn len(&self) -> u8 {
        self.len
    }
}

impl Steps {
    /// Room for so many buckets: for 24, or for 72 if they are more than 24.
    pub(super) fn boxed(buckets: usize) -> Box<Self> {
        if buckets <= 24 {
            Box::new(Steps::<[Step; 24]>::room())
        } else {
            Box::new(Steps::<[Step; BOXED_MAX]>::room())
        }
    }

    /// The same buckets with room for more, if there is none left and there is a larger form.
    pub(super) fn grown(&self) -> Option<Box<Self>> {
        let room = self.buckets.len();
        let may_grow = usize::from(self.len) == room && room < BOXED_MAX;
        may_grow.then(|| self.copied_to(Self::boxed(room.saturating_add(1))))
    }

    /// Puts these buckets in the place of all in `copy`, which has room for as many.
    fn copied_to(&self, mut copy: Box<Self>) -> Box<Self> {
        (copy.newest_ms, copy.step_ms) = (self.newest_ms, self.step_ms);
        (copy.total, copy.len) = (self.total, self.len);
        for (place, bucket) in copy.buckets.iter_mut().zip(&self.buckets) {
            *place = *bucket;
        }
        copy
    }

    /// Puts these buckets, in order of start, in the place of all; false if they do not fit.
    pub(super) fn fill(&mut self, buckets: &[Bucket]) -> bool {
        let Some((first, more)) = buckets.split_first() else {
            return false;
        };
        self.restart(*first) && more.iter().all(|bucket| self.add(*bucket))
    }

    /// The start of the newest bucket.
    #[inline]
    pub(crate) const fn newest(&self) -> SlotTime {
        SlotTime::from_ms(u64::from_le_bytes(self.newest_ms))
    }

    /// The start of the oldest bucket.
    #[inline]
    pub(crate) fn oldest(&self) -> SlotTime {
        self.start(self.last())
    }

    /// Permits in all buckets.
    #[inline]
    pub(crate) const fn total(&self) -> u16 {
        u16::from_le_bytes(self.total)
    }

    /// Permits in the buckets that start at `oldest` or later.
    pub(crate) fn sum_since(&self, oldest: SlotTime) -> u64 {
        let left = self.iter().take_while(|bucket| bucket.start < oldest);
        left.fold(self.total().into(), |sum: u64, bucket| {
            sum.saturating_sub(bucket.permits)
        })
    }

    /// Puts one bucket in the place of all; false, and nothing is done, if it does not fit.
    pub(crate) fn restart(&mut self, bucket: Bucket) -> bool {
        let (Ok(permits), Some(first)) = (u8::try_from(bucket.permits), self.buckets.first_mut())
        else {
            return false;
        };
        *first = Step { number: 0, permits };
        self.newest_ms = bucket.start.as_ms().to_le_bytes();
        self.total = [permits, 0];
        self.len = 1;
        true
    }

    /// Adds to the newest bucket, or opens one behind it; false, and nothing is done, if the bucket is
    /// an older one, is no whole number of steps away, has no place or is too large.
    #[inline]
    pub(crate) fn add(&mut self, bucket: Bucket) -> bool {
        let Ok(permits) = u8::try_from(bucket.permits) else {
            return false;
        };
        if bucket.start > self.newest() {
            return self.open(bucket.start, permits);
        }
        let is_newest = bucket.start == self.newest();
        let Some(newest) = self.buckets.first_mut().filter(|_| is_newest) else {
            return false;
        };
        let Some(sum) = newest.permits.checked_add(permits) else {
            return false;
        };
        newest.permits = sum;
        self.count(permits, 0);
        true
    }

    /// As [`Steps::add`], for a bucket that is known to start `widths` times `width_ms` after the newest:
    /// mostly without a division.
    #[inline]
    pub(crate) fn add_after(&mut self, (widths, width_ms): (u64, u64), bucket: Bucket) -> bool {
        if let (Ok(gap @ 1..), Ok(permits)) = (u8::try_from(widths), u8::try_from(bucket.permits)) {
            // A single bucket has no steps yet, or needs them no more.
            if self.len == 1 {
                self.step_ms = u32::try_from(width_ms).unwrap_or(0).to_le_bytes();
            }
            if u64::from(u32::from_le_bytes(self.step_ms)) == width_ms {
                return self.push(bucket.start, gap, permits);
            }
        }
        self.add(bucket)
    }

    /// Opens a bucket behind the newest.
    fn open(&mut self, start: SlotTime, permits: u8) -> bool {
        let gap_ms = u32::try_from(start.ms_since(self.newest()));
        let gap = gap_ms.ok().and_then(|gap_ms| self.steps_in(gap_ms));
        gap.is_some_and(|gap| self.push(start, gap, permits))
    }

    /// Opens a bucket `gap` steps behind the newest.
    #[inline]
    fn push(&mut self, start: SlotTime, gap: u8, permits: u8) -> bool {
        let reach = self.age(self.last());
        if usize::from(self.len) >= self.buckets.len() || reach.checked_add(gap).is_none() {
            return false;
        }
        let number = self.buckets.first().map_or(0, |newest| newest.number);
        let others = self.buckets.len().saturating_sub(1);
        self.buckets.copy_within(..others, 1);
        if let Some(newest) = self.buckets.first_mut() {
            *newest = Step {
                number: number.wrapping_add(gap),
                permits,
            };
        }
        self.len = self.len.saturating_add(1);
        self.newest_ms = start.as_ms().to_le_bytes();
        self.count(permits, 0);
        true
    }

    /// How many steps `gap_ms` is; the steps are made smaller if it is no whole number of them. `None`,
    /// and nothing is done, if there are too many.
    fn steps_in(&mut self, gap_ms: u32) -> Option<u8> {
        let step_ms = u32::from_le_bytes(self.step_ms);
        if gap_ms.checked_rem(step_ms) == Some(0) {
            return u8::try_from(gap_ms.checked_div(step_ms)?).ok();
        }
        let smaller_ms = greatest_divisor(gap_ms, step_ms);
        let gap = u8::try_from(gap_ms.checked_div(smaller_ms)?).ok()?;
        let in_one = u8::try_from(step_ms.checked_div(smaller_ms)?).ok()?;
        self.age(self.last()).checked_mul(in_one)?;
        for bucket in self.buckets.iter_mut().take(self.len.into()) {
            bucket.number = bucket.number.wrapping_mul(in_one);
        }
        self.step_ms = smaller_ms.to_le_bytes();
        Some(gap)
    }

    /// Sets the count of a bucket that is there, or opens one behind the newest; false, and nothing is
    /// done, if the bucket is none of them, does not fit or would be empty.
    pub(crate) fn set(&mut self, bucket: Bucket) -> bool {
        if bucket.start > self.newest() {
            return bucket.permits > 0 && self.add(bucket);
        }
        let place = self.place(bucket.start);
        let place = place.and_then(|n| self.buckets.get_mut(n));
        match (place, u8::try_from(bucket.permits)) {
            (Some(place), Ok(permits)) if permits > 0 => {
                let before = std::mem::replace(&mut place.permits, permits);
                self.count(permits, before);
                true
            }
            _ => false,
        }
    }

    /// The same, but leaves a bucket that has more as it is.
    pub(crate) fn raise(&mut self, bucket: Bucket) -> bool {
        let known = self.place(bucket.start).map(|n| self.bucket(n));
        known.is_some_and(|known| known.permits >= bucket.permits) || self.set(bucket)
    }

    /// Where the bucket is that starts then.
    fn place(&self, start: SlotTime) -> Option<usize> {
        // Most often it is asked for a bucket that is yet to be opened: then none is looked at.
        if start > self.newest() {
            return None;
        }
        (0..usize::from(self.len)).find(|&n| self.start(n) == start)
    }

    /// Drops the buckets that start before `oldest`; false, and nothing is done, if none would be left.
    pub(crate) fn drop_before(&mut self, oldest: SlotTime) -> bool {
        if self.newest() < oldest {
            return false;
        }
        while self.oldest() < oldest {
            let gone = self.buckets.get(self.last()).map_or(0, |it| it.permits);
            self.count(0, gone);
            self.len = self.len.saturating_sub(1);
        }
        true
    }

    /// The buckets, in order of start.
    pub(super) const fn iter(&self) -> Iter<'_> {
        Iter {
            steps: self,
            left: 0..self.len as usize,
        }
    }

    /// The total is so much more and less: at most 255 for each of 255 buckets, which fits.
    #[inline]
    fn count(&mut self, more: u8, less: u8) {
        let total = self.total().wrapping_add(more.into());
        self.total = total.wrapping_sub(less.into()).to_le_bytes();
    }

    /// The place of the oldest bucket.
    #[inline]
    const fn last(&self) -> usize {
        self.len.saturating_sub(1) as usize
    }

    /// By how many steps a bucket starts before the newest.
    #[inline]
    fn age(&self, n: usize) -> u8 {
        let number = |n: usize| self.buckets.get(n).map_or(0, |bucket| bucket.number);
        number(0).wrapping_sub(number(n))
    }

    #[inline]
    fn start(&self, n: usize) -> SlotTime {
        let age = self.age(n);
        let step_ms = u32::from_le_bytes(self.step_ms);
        self.newest()
            .minus_ms(u64::from(age).saturating_mul(u64::from(step_ms)))
    }

    fn bucket(&self, n: usize) -> Bucket {
        Bucket {
            start: self.start(n),
            permits: self.buckets.get(n).map_or(0, |it| it.permits.into()),
        }
    }
}

impl Clone for Box<Steps> {
    fn clone(&self) -> Self {
        self.copied_to(Steps::boxed(self.buckets.len()))
    }
}

/// See [`Steps::iter`].
#[derive(Debug, Clone)]
pub(crate) struct Iter<'a> {
    steps: &'a Steps,
    /// Places of those that are left; the oldest bucket has the last.
    left: Range<usize>,
}

impl Iterator for Iter<'_> {
    type Item = Bucket;

    fn next(&mut self) -> Option<Bucket> {
        self.left.next_back().map(|n| self.steps.bucket(n))
    }
}

impl DoubleEndedIterator for Iter<'_> {
    fn next_back(&mut self) -> Option<Bucket> {
        self.left.next().map(|n| self.steps.bucket(n))
    }
}

/// The greatest number that divides both, by Euclid.
fn greatest_divisor(mut a: u32, mut b: u32) -> u32 {
    while let Some(rest) = a.checked_rem(b) {
        (a, b) = (b, rest);
    }
    a
}

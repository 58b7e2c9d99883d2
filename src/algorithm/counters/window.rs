//! The conservative sliding window.
//!
//! A limit's window is divided into buckets of [`Limit::bucket_ms`]. At time `t`, a bucket is
//! *live* if it starts at or after `floor((t - window) / bucket) * bucket`. A request is granted if
//! its cost plus the sum of the live buckets is at most the limit. The oldest live bucket counts in
//! full, even though part of it may have left the window.
//!
//! **Invariant**: the permits granted in any interval `(s, s + window]` are at most the limit.
//! The [crate's documentation](crate) has the proof, and an example.
//!
//! This module has the arithmetic of buckets. The comparison with the limit is in
//! [`Counter::peek`], or in `key_state/window_counts` for a key that has nothing but windows.

use ratelimit_core::policy::{Limit, LimitKind, Limits, MAX_LEASE_MS, MAX_WINDOW_MS};
use ratelimit_core::types::{GrantedPermits, SlotTime};
use serde::{Deserialize, Serialize};

use super::{Counter, DatedPermits};
pub use crate::buckets::Bucket;
use crate::buckets::BucketLists;
use crate::context::LimitContext;

/// One limit's window and bucket width.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct WindowSpec {
    pub window_ms: u64,
    pub bucket_ms: u64,
}

impl WindowSpec {
    /// Returns `None` if either length is out of bounds.
    #[inline]
    pub fn new(window_ms: u64, bucket_ms: u64) -> Option<Self> {
        let is_valid = window_ms <= MAX_WINDOW_MS && (1..=window_ms).contains(&bucket_ms);
        is_valid.then_some(Self {
            window_ms,
            bucket_ms,
        })
    }

    /// The specs of those `limits` that are sliding windows.
    #[inline]
    pub fn all_of(limits: &Limits) -> impl Iterator<Item = Self> {
        let is_window = |limit: &&Limit| limit.kind() == LimitKind::SlidingWindow;
        limits
            .as_slice()
            .iter()
            .filter(is_window)
            .map(|&limit| limit.into())
    }

    /// Returns the first time at which the bucket that starts at `start` is no longer live.
    #[inline]
    pub(crate) const fn bucket_expiry(self, start: SlotTime) -> SlotTime {
        start.plus_ms(self.window_ms + self.bucket_ms)
    }

    /// Returns a time such that exactly the buckets that start at or after it are live at `now`. It
    /// is not rounded to a bucket boundary, which saves a division.
    #[inline]
    pub const fn oldest_live_start(self, now: SlotTime) -> SlotTime {
        now.minus_ms(self.window_ms + self.bucket_ms - 1)
    }
}

impl From<Limit> for WindowSpec {
    #[inline]
    fn from(limit: Limit) -> Self {
        Self {
            window_ms: limit.window_ms(),
            bucket_ms: limit.bucket_ms(),
        }
    }
}

/// The buckets of one sliding window.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(into = "StoredWindow", try_from = "StoredWindow")]
pub(crate) struct SlidingWindow {
    spec: WindowSpec,
    /// Only the first list is used.
    lists: BucketLists,
}

impl SlidingWindow {
    /// `buckets` must be sorted by start time.
    pub(crate) fn new(spec: WindowSpec, buckets: &[Bucket]) -> Self {
        let lists = BucketLists::from_lists([buckets, &[], &[], &[]]);
        Self { spec, lists }
    }

    pub(crate) const fn spec(&self) -> WindowSpec {
        self.spec
    }

    /// All buckets, oldest first. Some may have expired.
    pub(crate) fn buckets(&self) -> impl DoubleEndedIterator<Item = Bucket> {
        self.lists.iter(0)
    }

    /// A copy with only the buckets that contain or follow the time `since`.
    pub(crate) fn changed_since(&self, since: SlotTime) -> Self {
        let mut changed = Self::new(self.spec, &[]);
        for bucket in self.lists.iter_since(0, bucket_start(self.spec, since)) {
            changed.lists.set(0, bucket);
        }
        changed
    }

    /// Applies the result of [`Self::changed_since`], and drops what has expired at `now`.
    pub(crate) fn merge(&mut self, changed: &Self, now: SlotTime) {
        let oldest = self.spec.oldest_live_start(now);
        self.lists.merge(0, oldest, changed.buckets());
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.lists.heap_bytes()
    }
}

impl Counter for SlidingWindow {
    fn used(&self, context: &LimitContext<'_>) -> u64 {
        let oldest = self.spec.oldest_live_start(context.now);
        self.lists.sum_since(0, oldest)
    }

    fn wait_ms(&self, max_used: u64, context: &LimitContext<'_>) -> u64 {
        let excess = self.used(context).saturating_sub(max_used);
        retry_after_ms(self.spec, self.buckets(), excess, context.now)
    }

    fn count(&mut self, cost: u64, &LimitContext { now, .. }: &LimitContext<'_>) {
        self.lists.drop_before(0, self.spec.oldest_live_start(now));
        self.lists.add(0, bucket_start(self.spec, now), cost);
    }

    fn refund(&mut self, grant: GrantedPermits, context: &LimitContext<'_>) -> u64 {
        let oldest = self.spec.oldest_live_start(context.now);
        let start = bucket_start(self.spec, grant.at);
        if start < oldest {
            return 0;
        }
        self.lists.subtract(0, start, grant.cost)
    }

    fn refund_oldest(&mut self, permits: u64, context: &LimitContext<'_>) -> u64 {
        let oldest = self.spec.oldest_live_start(context.now);
        self.lists.subtract_oldest(0, oldest, permits)
    }

    fn history(&self, context: &LimitContext<'_>) -> Vec<DatedPermits> {
        let dated = |bucket: Bucket| DatedPermits {
            age_ms: context.now.ms_since(bucket.start),
            permits: bucket.permits,
        };
        let live = live_buckets(self.spec, self.buckets(), context.now);
        live.map(dated).collect()
    }

    fn inherit(&mut self, history: &[DatedPermits], _permits: u64, context: &LimitContext<'_>) {
        for dated in history {
            if dated.age_ms <= self.spec.window_ms && dated.permits > 0 {
                let start = bucket_start(self.spec, context.now.minus_ms(dated.age_ms));
                self.lists.add(0, start, dated.permits);
            }
        }
    }

    fn expires_at(&self) -> SlotTime {
        let newest = self.buckets().next_back();
        newest.map_or(SlotTime::ZERO, |bucket| {
            self.spec.bucket_expiry(bucket.start)
        })
    }
}

/// The serialized form of a [`SlidingWindow`].
#[derive(Serialize, Deserialize)]
struct StoredWindow {
    window_ms: u64,
    bucket_ms: u64,
    buckets: Vec<StoredBucket>,
}

#[derive(Serialize, Deserialize)]
struct StoredBucket {
    /// The bucket's start divided by `bucket_ms`.
    number: u64,
    permits: u64,
}

impl From<SlidingWindow> for StoredWindow {
    fn from(window: SlidingWindow) -> Self {
        let WindowSpec {
            window_ms,
            bucket_ms,
        } = window.spec;
        let stored = |bucket: Bucket| StoredBucket {
            number: bucket.start.as_ms() / bucket_ms,
            permits: bucket.permits,
        };
        Self {
            window_ms,
            bucket_ms,
            buckets: window.buckets().map(stored).collect(),
        }
    }
}

impl TryFrom<StoredWindow> for SlidingWindow {
    type Error = &'static str;

    fn try_from(stored: StoredWindow) -> Result<Self, Self::Error> {
        let spec = WindowSpec::new(stored.window_ms, stored.bucket_ms).ok_or("invalid window")?;
        let buckets = stored
            .buckets
            .into_iter()
            .map(|StoredBucket { number, permits }| {
                let start = SlotTime::from_ms(number.checked_mul(spec.bucket_ms)?);
                Some(Bucket { start, permits })
            })
            .collect::<Option<Vec<_>>>()
            .ok_or("invalid buckets")?;

        let is_sorted = buckets.is_sorted_by(|a, b| a.start < b.start);
        if buckets.len() > usize::from(u8::MAX) || !is_sorted {
            return Err("invalid buckets");
        }
        Ok(Self::new(spec, &buckets))
    }
}

/// Returns the start of the bucket that contains `now`.
pub(crate) fn bucket_start(spec: impl Into<WindowSpec>, now: SlotTime) -> SlotTime {
    now.minus_ms(now.as_ms() % spec.into().bucket_ms)
}

/// Moves `buckets` to the bucket width of `new`. Each goes to the bucket that contains the last
/// millisecond in which its permits can be spent, so that none expires early. For a
/// [leased](crate::lease) permit, that can be after `now`.
pub(crate) fn rebucket(
    buckets: impl Iterator<Item = Bucket>,
    old: WindowSpec,
    new: WindowSpec,
    now: SlotTime,
) -> Vec<Bucket> {
    let spent_by = now.plus_ms(MAX_LEASE_MS);
    let mut moved: Vec<Bucket> = Vec::new();
    for bucket in buckets {
        let last_ms = spent_by.clamp(bucket.start, bucket.start.plus_ms(old.bucket_ms - 1));
        let start = bucket_start(new, last_ms);
        match moved.last_mut() {
            Some(last) if last.start == start => {
                last.permits = last.permits.saturating_add(bucket.permits);
            }
            _ => moved.push(Bucket { start, ..bucket }),
        }
    }
    moved
}

/// Returns the number of whole bucket widths between `earlier` and `now`.
#[inline]
pub(crate) const fn widths_between(limit: Limit, earlier: SlotTime, now: SlotTime) -> u64 {
    let elapsed_ms = now.ms_since(earlier);
    // Avoids the division for busy keys.
    if elapsed_ms < limit.bucket_ms() {
        return 0;
    }
    elapsed_ms / limit.bucket_ms()
}

/// [`WindowSpec::oldest_live_start`] for a limit.
#[inline]
pub(crate) fn oldest_live_start(limit: Limit, now: SlotTime) -> SlotTime {
    WindowSpec::from(limit).oldest_live_start(now)
}

/// [`WindowSpec::bucket_expiry`] for a limit.
#[inline]
pub(crate) fn bucket_expiry(limit: Limit, start: SlotTime) -> SlotTime {
    WindowSpec::from(limit).bucket_expiry(start)
}

/// Returns the time from `now` until at least `excess` permits have expired.
pub(crate) fn retry_after_ms(
    spec: impl Into<WindowSpec>,
    buckets: impl Iterator<Item = Bucket>,
    mut excess: u64,
    now: SlotTime,
) -> u64 {
    let spec = spec.into();
    let mut retry_at = now;
    for bucket in live_buckets(spec, buckets, now) {
        if excess == 0 {
            break;
        }
        excess = excess.saturating_sub(bucket.permits);
        retry_at = spec.bucket_expiry(bucket.start);
    }
    retry_at.ms_since(now)
}

/// Skips the buckets that have expired at `now`. `buckets` must be sorted by start time.
pub(crate) fn live_buckets(
    spec: impl Into<WindowSpec>,
    buckets: impl Iterator<Item = Bucket>,
    now: SlotTime,
) -> impl Iterator<Item = Bucket> {
    let oldest = spec.into().oldest_live_start(now);
    buckets.skip_while(move |bucket| bucket.start < oldest)
}

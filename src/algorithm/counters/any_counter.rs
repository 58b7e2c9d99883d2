//! [`AnyCounter`]: the counter of a limit of any type.

use ratelimit_core::policy::{Algorithm, CalendarPeriod, Limit, Limits, RefillRate};
use ratelimit_core::types::SlotTime;
use serde::{Deserialize, Serialize};

use super::Counter;
use super::calendar::CalendarQuota;
use super::concurrency::Concurrency;
use super::token_bucket::TokenBucket;
use super::window::{Bucket, SlidingWindow, WindowSpec};

/// The variants are stored by position: append, never reorder.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum AnyCounter {
    Window(SlidingWindow),
    TokenBucket(TokenBucket),
    Calendar(CalendarQuota),
    Concurrency(Concurrency),
}

const _: () = assert!(
    size_of::<AnyCounter>() <= 80,
    "every counter takes as much memory as the largest type"
);

/// How a limit counts. Limits of the same spec differ only in their permits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CounterSpec {
    Window(WindowSpec),
    TokenBucket(RefillRate),
    Calendar(CalendarPeriod),
    Concurrency,
}

impl From<Limit> for CounterSpec {
    #[inline]
    fn from(limit: Limit) -> Self {
        match limit.algorithm() {
            Algorithm::SlidingWindow => Self::Window(limit.into()),
            Algorithm::TokenBucket(rate) => Self::TokenBucket(rate),
            Algorithm::CalendarQuota(unit) => Self::Calendar(unit),
            Algorithm::Concurrency => Self::Concurrency,
        }
    }
}

impl CounterSpec {
    #[inline]
    pub fn all_of(limits: &Limits) -> impl Iterator<Item = Self> {
        limits.as_slice().iter().map(|&limit| limit.into())
    }

    /// The length of the window, refill period or calendar period.
    pub(crate) const fn span_ms(self) -> u64 {
        match self {
            Self::Window(spec) => spec.window_ms,
            Self::TokenBucket(rate) => rate.period_ms.get(),
            Self::Calendar(unit) => unit.nominal_ms(),
            Self::Concurrency => 0,
        }
    }

    /// The factor by which the span of `old` differs from this one's: 60 between a minute and an
    /// hour. From a longer sliding window to a shorter one it is 1, because the longer window has
    /// every bucket that the shorter one needs.
    pub(crate) fn distance_from(self, old: Self) -> u64 {
        let new_ms = self.span_ms().max(1);
        let old_ms = old.span_ms().max(1);
        match (old, self) {
            (Self::Window(_), Self::Window(_)) => new_ms.div_ceil(old_ms),
            _ => new_ms.max(old_ms).div_ceil(new_ms.min(old_ms)),
        }
    }

    pub(crate) fn is_same_type(self, other: Self) -> bool {
        std::mem::discriminant(&self) == std::mem::discriminant(&other)
    }
}

impl AnyCounter {
    pub(crate) fn new(spec: CounterSpec) -> Self {
        match spec {
            CounterSpec::Window(spec) => Self::Window(SlidingWindow::new(spec, &[])),
            CounterSpec::TokenBucket(rate) => Self::TokenBucket(TokenBucket::new(rate)),
            CounterSpec::Calendar(unit) => Self::Calendar(CalendarQuota::new(unit)),
            CounterSpec::Concurrency => Self::Concurrency(Concurrency),
        }
    }

    pub(crate) const fn spec(&self) -> CounterSpec {
        match self {
            Self::Window(window) => CounterSpec::Window(window.spec()),
            Self::TokenBucket(bucket) => CounterSpec::TokenBucket(bucket.rate()),
            Self::Calendar(quota) => CounterSpec::Calendar(quota.unit()),
            Self::Concurrency(_) => CounterSpec::Concurrency,
        }
    }

    pub(crate) fn get(&self) -> &dyn Counter {
        match self {
            Self::Window(counter) => counter,
            Self::TokenBucket(counter) => counter,
            Self::Calendar(counter) => counter,
            Self::Concurrency(counter) => counter,
        }
    }

    pub(crate) fn get_mut(&mut self) -> &mut dyn Counter {
        match self {
            Self::Window(counter) => counter,
            Self::TokenBucket(counter) => counter,
            Self::Calendar(counter) => counter,
            Self::Concurrency(counter) => counter,
        }
    }

    pub(crate) fn buckets(&self) -> impl Iterator<Item = Bucket> {
        let window = match self {
            Self::Window(window) => Some(window),
            _ => None,
        };
        window.into_iter().flat_map(SlidingWindow::buckets)
    }

    /// The memory that the counter has allocated.
    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            Self::Window(window) => window.heap_bytes(),
            Self::TokenBucket(bucket) => bucket.marks().heap_bytes(),
            Self::Calendar(quota) => quota.heap_bytes(),
            Self::Concurrency(_) => 0,
        }
    }

    /// Applies a delta's counter, which has the same spec.
    ///
    /// A counter that is ahead stays as it is. It comes from a newer row, whose reservations could
    /// otherwise refund permits that are no longer counted.
    pub(crate) fn merge(&mut self, changed: Self, now: SlotTime) {
        match (&mut *self, &changed) {
            (Self::Window(own), Self::Window(other)) => own.merge(other, now),
            (Self::TokenBucket(own), Self::TokenBucket(other)) if own.is_ahead_of(other) => {}
            (Self::Calendar(own), Self::Calendar(other)) if own.is_ahead_of(other) => {}
            _ => *self = changed,
        }
    }
}

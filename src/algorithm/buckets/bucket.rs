//! A single bucket.

use ratelimit_core::types::SlotTime;

/// The permits granted during one bucket width.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Bucket {
    /// A multiple of the limit's bucket width.
    pub start: SlotTime,
    pub permits: u64,
}

/// Sums buckets. Saturates, because settling a reservation can add any amount.
#[inline]
pub(super) fn total_permits(buckets: impl Iterator<Item = Bucket>) -> u64 {
    buckets.fold(0, |sum, bucket| sum.saturating_add(bucket.permits))
}

//! The conservative sliding window.
//!
//! A limit's window is divided into buckets of [`Limit::bucket_ms`]. At time `t`, a bucket is
//! *live* if it starts at or after `floor((t - window) / bucket) * bucket`. A request is granted if
//! its cost plus the sum of the live buckets is at most the limit. The oldest live bucket counts in
//! full, even though part of it may have left the window.
//!
//! **Invariant**: the permits granted in any interval `(s, s + window]` are at most the limit.
//! Proof: let `t` be the time of the last grant in the interval. Every other grant in it happened
//! after `s >= t - window`, so its bucket was part of the sum when the grant at `t` was decided.

pub(crate) use super::buckets::Bucket;
use super::layout::WindowSpec;
use crate::policy::Limit;
use crate::types::SlotTime;

/// Returns the start of the bucket that contains `now`.
pub(crate) const fn bucket_start(limit: Limit, now: SlotTime) -> SlotTime {
    now.minus_ms(now.as_ms() % limit.bucket_ms())
}

/// Returns the number of whole bucket widths between `earlier` and `now`.
#[inline]
pub(super) const fn widths_between(limit: Limit, earlier: SlotTime, now: SlotTime) -> u64 {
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
pub(super) fn retry_after_ms(
    limit: Limit,
    buckets: impl Iterator<Item = Bucket>,
    mut excess: u64,
    now: SlotTime,
) -> u64 {
    let mut retry_at = now;
    for bucket in live_buckets(limit, buckets, now) {
        if excess == 0 {
            break;
        }
        excess = excess.saturating_sub(bucket.permits);
        retry_at = bucket_expiry(limit, bucket.start);
    }
    retry_at.ms_since(now)
}

/// Skips the buckets that have expired at `now`. `buckets` must be sorted by start time.
pub(crate) fn live_buckets(
    limit: Limit,
    buckets: impl Iterator<Item = Bucket>,
    now: SlotTime,
) -> impl Iterator<Item = Bucket> {
    let oldest = oldest_live_start(limit, now);
    buckets.skip_while(move |bucket| bucket.start < oldest)
}

//! The conservative sliding window: buckets, which of them still count, and when that ends.
//!
//! A limit's window is cut into buckets of [`Limit::bucket_ms`]. A request of cost `c` at time `t`
//! passes when `c` and all buckets that start at or after `floor((t - window) / bucket) * bucket`
//! add up to at most the limit. The oldest of them counts in full although part of it may have
//! left the window.
//!
//! **Invariant**: the permits granted in any interval `(s, s + window]` are at most the limit.
//! Proof: let `t` be the last grant in it. Every other one there has a time above `s >= t - window`,
//! so its bucket was in the sum when `t` was granted.

use super::layout::WindowSpec;
use crate::policy::Limit;
use crate::types::SlotTime;

/// Permits granted from `start` on, for one bucket's width.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Bucket {
    /// A multiple of the limit's bucket width.
    pub(crate) start: SlotTime,
    /// Permits; never 0 in a state.
    pub(crate) permits: u64,
}

/// The start of the bucket that a grant at `now` falls into.
pub(crate) fn bucket_start(limit: Limit, now: SlotTime) -> SlotTime {
    let into_ms = now.as_ms().checked_rem(limit.bucket_ms()).unwrap_or(0);
    now.minus_ms(into_ms)
}

/// By how many buckets that of a grant at `now` starts after an earlier one: mostly no division, and hardly
/// ever one of 64 bits.
#[inline]
pub(super) fn buckets_since(limit: Limit, earlier: SlotTime, now: SlotTime) -> u64 {
    let (since_ms, width_ms) = (now.ms_since(earlier), limit.bucket_ms());
    if since_ms < width_ms {
        return 0;
    }
    match (u32::try_from(since_ms), u32::try_from(width_ms)) {
        (Ok(since_ms), Ok(width_ms)) => since_ms.checked_div(width_ms).unwrap_or(0).into(),
        _ => since_ms.checked_div(width_ms).unwrap_or(0),
    }
}

/// As [`WindowSpec::oldest_counting`].
#[inline]
pub(crate) fn oldest_live_start(limit: Limit, now: SlotTime) -> SlotTime {
    WindowSpec::from(limit).oldest_live_start(now)
}

/// As [`WindowSpec::leaves_at`].
#[inline]
pub(crate) fn bucket_expiry(limit: Limit, start: SlotTime) -> SlotTime {
    WindowSpec::from(limit).bucket_expiry(start)
}

/// Time from `now` until so many buckets have left that `excess` permits more have room.
pub(crate) fn retry_after_ms(
    limit: Limit,
    buckets: impl Iterator<Item = Bucket>,
    mut excess: u64,
    now: SlotTime,
) -> u64 {
    let mut wait_until = now;
    for bucket in live_buckets(limit, buckets, now) {
        if excess == 0 {
            break;
        }
        excess = excess.saturating_sub(bucket.permits);
        wait_until = bucket_expiry(limit, bucket.start);
    }
    wait_until.ms_since(now)
}

/// The buckets that count at `now`; `buckets` are in order of their start.
pub(crate) fn live_buckets(
    limit: Limit,
    buckets: impl Iterator<Item = Bucket>,
    now: SlotTime,
) -> impl Iterator<Item = Bucket> {
    let oldest = oldest_live_start(limit, now);
    buckets.skip_while(move |bucket| bucket.start < oldest)
}

//! The token bucket, implemented as the generic cell rate algorithm (GCRA, ITU-T I.371).
//!
//! The state is the *theoretical arrival time* (TAT): when the bucket will be full again. A grant
//! moves it to `max(TAT, now) + cost / rate`, and is allowed only if the result is at most
//! `now + burst / rate`. Times are counted in ticks so small that a millisecond and a permit are
//! both whole numbers of them, so nothing is rounded.
//!
//! **Invariant**: the permits granted in any interval of length `d` are at most
//! `burst + rate × (d + 1 ms)`. Proof: let the first and last of these grants happen at slot times
//! `s` and `t`. Together they move the TAT from at least `s` to at most `t + burst / rate`, so they
//! add up to at most `burst + rate × (t - s)`. The slot clock never runs fast and is rounded to
//! milliseconds, so `t - s <= d + 1 ms`.
//!
//! A refund returns `cost - rate × age`. Without the grant, the bucket might have been full for
//! its whole `age`, and have gained nothing. What it regained in that time must not be returned
//! again.

use serde::{Deserialize, Serialize};

use super::context::Context;
use super::counter::Counter;
use crate::policy::{MAX_WINDOW_MS, RefillRate};
use crate::runtime::Mutation;
use crate::types::{Grant, SlotTime};

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct TokenBucket {
    /// A millisecond has `rate.permits` ticks, and a permit has `rate.period_ms` ticks.
    rate: RefillRate,
    /// The theoretical arrival time, in ticks.
    full_at: u128,
    /// When the bucket was last full. Earlier grants have refilled completely, or were counted at
    /// another rate, so they cannot be refunded.
    since: SlotTime,
}

impl TokenBucket {
    /// Creates a full bucket.
    pub(super) const fn new(rate: RefillRate) -> Self {
        Self {
            rate,
            full_at: 0,
            since: SlotTime::ZERO,
        }
    }

    pub(super) const fn rate(&self) -> RefillRate {
        self.rate
    }

    /// The same usage, fractions of a permit included, at another rate.
    pub(super) fn with_rate(&self, rate: RefillRate, now: SlotTime) -> Self {
        let mut bucket = Self::new(rate);
        let scaled = (self.ticks_until_full(now)).saturating_mul(bucket.ticks_per_permit());
        let ticks = scaled.div_ceil(self.ticks_per_permit());
        (bucket.full_at, bucket.since) = (bucket.ticks_at(now).saturating_add(ticks), now);
        bucket
    }

    /// Forgets any usage beyond `permits`.
    pub(super) fn cap_usage(&mut self, permits: u64, now: SlotTime) {
        let latest = self.ticks_at(now).saturating_add(self.ticks_for(permits));
        if self.full_at > latest {
            (self.full_at, self.since) = (latest, now);
        }
    }

    fn ticks_per_ms(&self) -> u128 {
        self.rate.permits.get().into()
    }

    fn ticks_per_permit(&self) -> u128 {
        self.rate.period_ms.get().into()
    }

    fn ticks_at(&self, time: SlotTime) -> u128 {
        u128::from(time.as_ms()) * self.ticks_per_ms()
    }

    fn ticks_for(&self, permits: u64) -> u128 {
        u128::from(permits) * self.ticks_per_permit()
    }

    /// The ticks until the bucket is full.
    fn ticks_until_full(&self, now: SlotTime) -> u128 {
        self.full_at.saturating_sub(self.ticks_at(now))
    }
}

impl Counter for TokenBucket {
    fn used(&self, context: &Context<'_>) -> u64 {
        div_ceil(self.ticks_until_full(context.now), self.ticks_per_permit())
    }

    fn wait_ms(&self, max_used: u64, context: &Context<'_>) -> u64 {
        let excess = (self.ticks_until_full(context.now)).saturating_sub(self.ticks_for(max_used));
        div_ceil(excess, self.ticks_per_ms())
    }

    fn count(&mut self, cost: u64, &Context { now, .. }: &Context<'_>) {
        if self.ticks_until_full(now) == 0 {
            (self.full_at, self.since) = (self.ticks_at(now), now);
        }
        // A reservation can be settled for any amount, but no state may be kept for ever.
        let latest = self.ticks_at(now.plus_ms(MAX_WINDOW_MS));
        self.full_at = latest.min(self.full_at.saturating_add(self.ticks_for(cost)));
        if Mutation::ArrivalTimeRounded.is_active() {
            self.full_at -= self.full_at % self.ticks_per_ms();
        }
    }

    /// A grant of unknown time is taken to have just been made.
    fn refund(&mut self, grant: Grant, &Context { now, .. }: &Context<'_>) -> u64 {
        if grant.at < self.since {
            return 0;
        }
        let age_ms = Mutation::RefillRefunded.replace(now.ms_since(grant.at), 0);
        let refilled = u128::from(age_ms) * self.ticks_per_ms();
        let ticks = self.ticks_for(grant.cost).saturating_sub(refilled);
        let ticks = ticks.min(self.ticks_until_full(now));
        self.full_at -= ticks;
        div_ceil(ticks, self.ticks_per_permit())
    }

    fn expires_at(&self) -> SlotTime {
        SlotTime::from_ms(div_ceil(self.full_at, self.ticks_per_ms()))
    }
}

fn div_ceil(ticks: u128, unit: u128) -> u64 {
    u64::try_from(ticks.div_ceil(unit)).unwrap_or(u64::MAX)
}

//! The token bucket, implemented as the generic cell rate algorithm (GCRA, ITU-T I.371).
//!
//! The state is the *theoretical arrival time* (TAT): when the bucket will be full again. A grant
//! moves it to `max(TAT, now) + cost / rate`, and is allowed only if the result is at most
//! `now + burst / rate`. Times are counted in ticks so small that a millisecond and a permit are
//! both whole numbers of them, so nothing is rounded. For example, at 3 permits per 1,000 ms, a
//! millisecond is 3 ticks and a permit is 1,000.
//!
//! **Invariant**: the permits granted in any interval of length `d` are at most
//! `burst + rate × (d + 1 ms)`. Proof: let the first and last of these grants happen at slot times
//! `s` and `t`. Together they move the TAT from at least `s` to at most `t + burst / rate`, so they
//! add up to at most `burst + rate × (t - s)`. The slot clock never runs fast and is rounded to
//! milliseconds, so `t - s <= d + 1 ms`.
//!
//! A refund leaves the bucket as it would be if the permits had never been granted, so the
//! invariant also holds for grants at their settled cost. It returns at most the bucket's lowest
//! usage since the grant; see [`super::low_water`].

use ratelimit_core::policy::{MAX_WINDOW_MS, RefillRate};
use ratelimit_core::types::{GrantedPermits, SlotTime};
use serde::{Deserialize, Serialize};

use super::low_water::LowWaterMarks;
use super::{Counter, DatedPermits};
use crate::context::LimitContext;

/// Caps the debt from a charge, or from settling a reservation above its estimate, in multiples of
/// the burst. With a burst of 100, either raises the usage to at most 400.
const MAX_DEBT_REFILLS: u64 = 4;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TokenBucket {
    /// A millisecond has `rate.permits` ticks, and a permit has `rate.period_ms` ticks.
    rate: RefillRate,
    /// The theoretical arrival time, in ticks.
    full_at: Ticks,
    /// The start of the current, uninterrupted refill. A new one starts when a full bucket is drawn
    /// from, when the rate changes, and when usage is forgiven.
    since: SlotTime,
    /// The burst that last applied. It is needed even while the key has other limits, or is
    /// blocked: for example, to cap the debt from a settlement.
    burst: u64,
    /// The most ticks that any permit in use takes from its grant until it is refilled.
    longest_refill: Ticks,
    marks: LowWaterMarks,
}

/// A number of ticks. A plain `u128` is aligned to 16 bytes, which would pad every counter.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[repr(Rust, packed(8))]
struct Ticks(u128);

impl TokenBucket {
    /// Creates a full bucket.
    pub(crate) fn new(rate: RefillRate) -> Self {
        Self {
            rate,
            full_at: Ticks(0),
            since: SlotTime::ZERO,
            burst: 0,
            longest_refill: Ticks(0),
            marks: LowWaterMarks::new(),
        }
    }

    pub(crate) const fn rate(&self) -> RefillRate {
        self.rate
    }

    /// The same usage, fractions of a permit included, at another rate.
    pub(crate) fn with_rate(&self, rate: RefillRate, now: SlotTime) -> Self {
        let mut bucket = Self::new(rate);
        let scaled = self
            .ticks_until_full(now)
            .saturating_mul(bucket.ticks_per_permit());
        let ticks = scaled.div_ceil(self.ticks_per_permit());
        bucket.full_at.0 = bucket.ticks_at(now).saturating_add(ticks);
        bucket.since = self.since.max(now);
        let max_age_ms = div_ceil(self.longest_refill.0, self.ticks_per_ms());
        let max_age = u128::from(max_age_ms) * bucket.ticks_per_ms();
        bucket.longest_refill.0 = max_age.saturating_add(ticks);

        bucket.marks = self.marks.clone();
        bucket.marks.record_usage(self.ticks_until_full(now));
        bucket
            .marks
            .rescale(self.ticks_per_permit(), bucket.ticks_per_permit());
        bucket
    }

    /// Whether this has counted more than `other`, a copy of the same bucket from another time.
    pub(crate) const fn is_ahead_of(&self, other: &Self) -> bool {
        self.full_at.0 > other.full_at.0
    }

    pub(crate) const fn set_burst(&mut self, burst: u64) {
        self.burst = burst;
    }

    pub(crate) const fn marks(&self) -> &LowWaterMarks {
        &self.marks
    }

    pub(crate) const fn marks_mut(&mut self) -> &mut LowWaterMarks {
        &mut self.marks
    }

    /// Forgives any usage beyond `permits`.
    pub(crate) fn cap_usage(&mut self, permits: u64, now: SlotTime) {
        self.cap_ticks(self.ticks_for(permits), now);
    }

    /// Forgives the debt that a retired bucket has run up under other limits. The usage with which
    /// it was retired lapses at `own_usage_until`, and stays even beyond `burst`.
    pub(crate) fn end_retirement(&mut self, burst: u64, own_usage_until: SlotTime, now: SlotTime) {
        let own_usage = u128::from(own_usage_until.ms_since(now)) * self.ticks_per_ms();
        self.cap_ticks(self.ticks_for(burst).max(own_usage), now);
    }

    /// Forgives any usage beyond `ticks`. That may include any of the grants so far, so none of
    /// them can be refunded afterwards.
    fn cap_ticks(&mut self, ticks: u128, now: SlotTime) {
        let latest = self.ticks_at(now).saturating_add(ticks);
        if self.full_at.0 > latest {
            self.full_at.0 = latest;
            self.since = now.plus_ms(1);
            self.marks = LowWaterMarks::new();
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
        self.full_at.0.saturating_sub(self.ticks_at(now))
    }
}

impl Counter for TokenBucket {
    fn used(&self, context: &LimitContext<'_>) -> u64 {
        div_ceil(self.ticks_until_full(context.now), self.ticks_per_permit())
    }

    fn wait_ms(&self, max_used: u64, context: &LimitContext<'_>) -> u64 {
        let excess = self
            .ticks_until_full(context.now)
            .saturating_sub(self.ticks_for(max_used));
        div_ceil(excess, self.ticks_per_ms())
    }

    fn count(&mut self, cost: u64, &LimitContext { now, .. }: &LimitContext<'_>) {
        self.marks.record_usage(self.ticks_until_full(now));
        if self.ticks_until_full(now) == 0 {
            self.full_at.0 = self.ticks_at(now);
            self.since = now;
            self.longest_refill.0 = 0;
        }
        self.full_at.0 = self.full_at.0.saturating_add(self.ticks_for(cost));
        // Cap the debt at the longest window, so that the state expires eventually.
        self.cap_ticks(u128::from(MAX_WINDOW_MS) * self.ticks_per_ms(), now);
        self.longest_refill.0 = self.longest_refill.0.max(self.ticks_until_full(now));
        if now >= self.since {
            self.marks.record_grant(now, self.ticks_until_full(now));
        }
    }

    fn count_overrun(&mut self, cost: u64, context: &LimitContext<'_>) {
        let max_debt = self.ticks_for(self.burst.saturating_mul(MAX_DEBT_REFILLS));
        // The usage can be higher already, if the burst has been lowered.
        let most = max_debt.max(self.ticks_until_full(context.now));
        self.count(cost, context);
        self.cap_ticks(most, context.now);
    }

    fn refund(
        &mut self,
        grant: GrantedPermits,
        &LimitContext { now, .. }: &LimitContext<'_>,
    ) -> u64 {
        let usage = self.ticks_until_full(now);
        let wanted = self.ticks_for(grant.cost).min(usage);
        self.marks.record_usage(usage);

        // A grant's mark is the bucket's lowest usage since that grant. The refund has two parts.
        // What cannot have refilled yet is returned whatever the mark is, and is subtracted from
        // the marks that start at or after the grant. The rest is returned only up to what is then
        // left of the grant's mark.
        //
        // For example, at 10 permits a second, a grant of 100 is refunded after 3 s. At most 30
        // have refilled, so the first part is 70. The other 30 depend on the mark:
        // - If the bucket was full before the grant, and nothing else was granted, the mark is 70.
        //   The first part uses it up. The refill has already given the other 30 back.
        // - If 50 were in use before the grant, the mark is 120, and the first part leaves 50. The
        //   other 30 are returned too. The usage ends at 20, as it would have without the grant.
        let mut ticks = 0;
        if grant.at >= self.since {
            let age_ms = now.ms_since(grant.at);
            let refilled = u128::from(age_ms) * self.ticks_per_ms();
            ticks = self
                .ticks_for(grant.cost)
                .saturating_sub(refilled)
                .min(wanted);
        }
        self.marks.lower_since(grant.at, ticks);
        ticks += self.marks.take(grant.at, wanted - ticks);

        self.full_at.0 -= ticks;
        self.marks.record_usage(usage - ticks);
        div_ceil(ticks, self.ticks_per_permit())
    }

    /// The grant is treated as if none of it had refilled yet.
    fn refund_oldest(&mut self, permits: u64, context: &LimitContext<'_>) -> u64 {
        let usage = self.ticks_until_full(context.now);
        let ticks = self.ticks_for(permits).min(usage);
        self.marks.record_usage(usage);
        // The grant may precede every mark, so lower them all.
        self.marks.lower_since(SlotTime::ZERO, ticks);

        self.full_at.0 -= ticks;
        self.marks.record_usage(usage - ticks);
        div_ceil(ticks, self.ticks_per_permit())
    }

    /// The permits in use are the newest ones. Each is refilled within the time that the bucket
    /// needed to fill when it was granted, which without debt is at most `burst / rate`.
    fn history(&self, context: &LimitContext<'_>) -> Vec<DatedPermits> {
        let max_age = self.ticks_for(self.burst).max(self.longest_refill.0);
        vec![DatedPermits {
            age_ms: div_ceil(max_age, self.ticks_per_ms()),
            permits: self.used(context).min(self.burst),
        }]
    }

    /// Inherits no debt, which could take months to refill at this rate.
    fn inherit(&mut self, history: &[DatedPermits], burst: u64, context: &LimitContext<'_>) {
        let mut usage = 0_u128;
        let later_ages = history.iter().skip(1).map(|later| later.age_ms).chain([0]);
        for (dated, later_age_ms) in history.iter().zip(later_ages) {
            let drawn = usage.saturating_add(self.ticks_for(dated.permits));
            let refill_ms = dated.age_ms.saturating_sub(later_age_ms);
            let refill = u128::from(refill_ms) * self.ticks_per_ms();
            usage = drawn.min(self.ticks_for(burst)).saturating_sub(refill);
        }
        if usage > 0 {
            self.full_at.0 = self.ticks_at(context.now).saturating_add(usage);
            self.since = context.now;
            self.longest_refill.0 = self.ticks_for(burst);
        }
    }

    fn expires_at(&self) -> SlotTime {
        SlotTime::from_ms(div_ceil(self.full_at.0, self.ticks_per_ms()))
    }
}

fn div_ceil(ticks: u128, unit: u128) -> u64 {
    u64::try_from(ticks.div_ceil(unit)).unwrap_or(u64::MAX)
}

//! The state of a key that has more than sliding windows: other types of limit, an override or a
//! block. It describes itself, so it needs no [layout](super::layout), and is always committed
//! whole.
//!
//! # Changing limits
//!
//! A new limit takes over the counter of an old one that counts in the same way. Otherwise it
//! inherits from the old counter that covers most of its window: a sliding window inherits
//! another's buckets, and in every other case the permits in use count as granted just now.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use super::calendar::CalendarQuota;
use super::concurrency::Concurrency;
use super::context::Context;
use super::counter::Counter;
use super::layout::{WindowLayout, WindowSpec};
use super::token_bucket::TokenBucket;
use super::verdict::{CostAboveLimit, LimitUsage, Verdict};
use super::window::{self, Bucket, SlidingWindow};
use super::window_counts::WindowCounts;
use crate::policy::{
    Algorithm, CalendarPeriod, KeyOverride, Limit, Limits, MAX_LIMITS, OverrideEntry,
    OverrideLimits, RefillRate,
};
use crate::runtime::Mutation;
use crate::types::{ByteReader, Grant, MalformedBytes, SlotTime};

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ExtendedState {
    /// One per limit. They stay as they are while the key is unlimited or blocked.
    counters: Vec<AnyCounter>,
    /// Calendar quotas that the key no longer has. They keep counting until their period ends, so
    /// that a temporary override does not erase a month's usage.
    retired: Vec<CalendarQuota>,
    key_override: Option<Box<StoredOverride>>,
    /// The end of the block that the policy's `block_for` has imposed.
    blocked_until: SlotTime,
    restored: Option<Restored>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct StoredOverride {
    /// Its `expires_in_ms` is not used.
    entry: OverrideEntry,
    /// [`SlotTime::MAX`] if it does not expire.
    expires_at: SlotTime,
}

/// An admin has set the key's usage, which exempts it from earlier quarantines.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Restored {
    at: SlotTime,
    /// When those quarantines end.
    until: SlotTime,
}

impl ExtendedState {
    /// Converts compact counts, which were taken under `layout`.
    pub(super) fn from_windows(counts: &WindowCounts, layout: &WindowLayout) -> Self {
        let counters = layout.specs().iter().enumerate().map(|(list, &spec)| {
            let buckets: Vec<_> = counts.buckets(list).collect();
            AnyCounter::Window(SlidingWindow::new(spec, &buckets))
        });
        Self {
            counters: counters.collect(),
            ..Self::default()
        }
    }

    /// Converts the counts to `layout`, and discards everything else.
    pub(super) fn to_windows(&self, layout: &WindowLayout, now: SlotTime) -> WindowCounts {
        let mut lists: [Vec<Bucket>; MAX_LIMITS] = Default::default();
        for (list, &spec) in lists.iter_mut().zip(layout.specs()) {
            let mut counter = AnyCounter::Window(SlidingWindow::new(spec, &[]));
            counter.inherit(self.counters.iter(), u64::MAX, &now.into());
            list.extend(counter.buckets());
        }
        WindowCounts::from_lists(lists.each_ref().map(Vec::as_slice))
    }

    /// Whether the state holds nothing but its counters.
    pub(super) fn has_only_counters(&self, now: SlotTime) -> bool {
        self.extras_expire_at() <= now
    }

    /// Whether there is the right counter for each limit.
    pub(super) fn matches(&self, limits: &Limits) -> bool {
        let limits = limits.as_slice();
        self.counters.len() == limits.len()
            && (self.counters.iter().zip(limits)).all(|(it, &limit)| it.spec() == limit.into())
    }

    /// Converts the counters to those of `limits`, which must not be `unlimited` or `blocked`.
    pub(super) fn adopt(&mut self, limits: &Limits, context: &Context<'_>) {
        if self.matches(limits) {
            return;
        }
        let limits = limits.as_slice();
        let is_kept = |spec| limits.iter().any(|&limit| CounterSpec::from(limit) == spec);
        let old = std::mem::replace(&mut self.counters, Vec::with_capacity(limits.len()));
        let mut retired = std::mem::take(&mut self.retired);
        retired.retain(|quota| quota.expires_at() > context.now);
        let retired: Vec<_> = retired.into_iter().map(AnyCounter::Calendar).collect();

        for &limit in limits {
            let spec = CounterSpec::from(limit);
            // A counter that another limit keeps is not the predecessor of this one. Buckets are
            // an exact history, though, which any window can use.
            let sources = old.iter().filter(|source| match (source.spec(), spec) {
                (CounterSpec::Window(_), CounterSpec::Window(_)) => true,
                (other, _) => other == spec || !is_kept(other),
            });
            let sources = sources.chain(retired.iter().filter(|quota| quota.spec() == spec));
            let mut counter = AnyCounter::new(spec);
            counter.inherit(sources, limit.permits(), context);
            self.counters.push(counter);
        }
        for counter in old.iter().chain(&retired) {
            if let AnyCounter::Calendar(quota) = counter
                && !is_kept(counter.spec())
                && self.retired.iter().all(|it| it.unit() != quota.unit())
            {
                self.retired.push(*quota);
            }
        }
    }

    // Decisions. The state must match the limits.

    pub(super) fn check(
        &mut self,
        limits: &Limits,
        cost: u64,
        context: &Context<'_>,
    ) -> Result<Verdict, CostAboveLimit> {
        let (index, mut verdict) = self.strictest(limits, cost, context)?;
        if verdict.granted {
            self.count(cost, context);
            let counter = self.counters[index].get();
            verdict.remaining -= counter.demand(cost);
            verdict.reset_after_ms = counter.reset_after_ms(context);
        }
        Ok(verdict)
    }

    pub(super) fn peek(
        &self,
        limits: &Limits,
        cost: u64,
        context: &Context<'_>,
    ) -> Result<Verdict, CostAboveLimit> {
        Ok(self.strictest(limits, cost, context)?.1)
    }

    /// Returns the index and the verdict of the deciding limit.
    fn strictest(
        &self,
        limits: &Limits,
        cost: u64,
        context: &Context<'_>,
    ) -> Result<(usize, Verdict), CostAboveLimit> {
        CostAboveLimit::check(limits, cost)?;
        let verdicts = (self.counters.iter().zip(limits.as_slice()))
            .map(|(counter, &limit)| counter.get().peek(limit, cost, context));
        let strictest = verdicts.enumerate().min_by_key(|(_, it)| it.rank());
        Ok(strictest.expect("there is at least one limit"))
    }

    pub(super) fn usage(&self, limits: &Limits, context: &Context<'_>) -> Vec<LimitUsage> {
        let usage = |(counter, &limit): (&AnyCounter, _)| LimitUsage {
            limit,
            used: counter.get().used(context),
            reset_after_ms: counter.get().reset_after_ms(context),
        };
        let pairs = self.counters.iter().zip(limits.as_slice());
        pairs.map(usage).collect()
    }

    /// The buckets of the limit with this index. Empty unless it is a sliding window.
    pub(super) fn buckets(&self, index: usize) -> Vec<Bucket> {
        self.counters[index].buckets().collect()
    }

    // Changes to the counts, under whichever limits the state was last used with.

    pub(super) fn count(&mut self, cost: u64, context: &Context<'_>) {
        if cost == 0 {
            return;
        }
        let counted = Mutation::OnlyFirstLimitCounts.replace(MAX_LIMITS, 1);
        for counter in self.counters.iter_mut().take(counted) {
            counter.get_mut().count(cost, context);
        }
        self.retired.retain(|it| it.expires_at() > context.now);
        for quota in &mut self.retired {
            quota.count(cost, &context.now.into());
        }
    }

    /// Returns the most permits refunded under any limit.
    pub(super) fn refund(&mut self, grant: Grant, context: &Context<'_>) -> u64 {
        let max_used = self.max_used(context);
        let refunds = self.counters.iter_mut().map(|counter| {
            let mut grant = grant;
            if grant.at == SlotTime::MAX {
                // The grant may be among those that only the other limits still count.
                let lapsed = max_used.saturating_sub(counter.get().used(context));
                grant.cost = grant.cost.saturating_sub(lapsed);
            }
            counter.get_mut().refund(grant, context)
        });
        let mut refunded = refunds.max().unwrap_or(0);
        if grant.at != SlotTime::MAX {
            for quota in &mut self.retired {
                refunded = refunded.max(quota.refund(grant, &context.now.into()));
            }
        }
        refunded
    }

    /// The most permits that any limit still counts, other than a concurrency limit.
    pub(super) fn max_used(&self, context: &Context<'_>) -> u64 {
        let counters = self.counters.iter();
        let counters = counters.filter(|counter| counter.spec() != CounterSpec::Concurrency);
        counters.map(|it| it.get().used(context)).max().unwrap_or(0)
    }

    /// Clears the counts and the block, but keeps the override.
    pub(super) fn reset(&mut self) {
        let key_override = self.key_override.take();
        *self = Self {
            key_override: Mutation::ResetClearsOverride.replace(key_override, None),
            restored: self.restored,
            ..Self::default()
        };
    }

    /// Replaces the usage of the limit with this index.
    pub(crate) fn set_used(&mut self, index: usize, used: u64, context: &Context<'_>) {
        let counter = &mut self.counters[index];
        *counter = AnyCounter::new(counter.spec());
        if used > 0 {
            counter.get_mut().count(used, context);
        }
    }

    /// Exempts the key from the quarantines that began before `now`, and last until `until`.
    pub(crate) fn mark_restored(&mut self, now: SlotTime, until: SlotTime) {
        self.restored = Some(Restored { at: now, until });
    }

    /// When an admin last set the usage of the key while it was quarantined.
    pub(crate) fn restored_at(&self) -> Option<SlotTime> {
        self.restored.map(|restored| restored.at)
    }

    // Overrides and blocks

    /// The key's override, unless it has expired. Its `expires_in_ms` is not meaningful.
    pub(crate) fn key_override(&self, now: SlotTime) -> Option<&KeyOverride> {
        self.live_override(now).map(|stored| &stored.entry.value)
    }

    /// The time until the override expires, if there is one that does.
    pub(crate) fn override_left_ms(&self, now: SlotTime) -> Option<u64> {
        let expires_at = self.live_override(now)?.expires_at;
        (expires_at != SlotTime::MAX).then(|| expires_at.ms_since(now))
    }

    /// The override as it is listed and exported.
    pub(crate) fn override_entry(&self, now: SlotTime) -> Option<OverrideEntry> {
        let mut entry = self.live_override(now)?.entry.clone();
        entry.value.expires_in_ms = self.override_left_ms(now);
        Some(entry)
    }

    fn live_override(&self, now: SlotTime) -> Option<&StoredOverride> {
        let stored = self.key_override.as_deref();
        stored.filter(|stored| now < stored.expires_at)
    }

    /// Replaces or removes the override, and lifts any block that `block_for` has imposed.
    pub(crate) fn set_override(&mut self, entry: Option<OverrideEntry>, now: SlotTime) {
        self.blocked_until = SlotTime::ZERO;
        self.key_override = entry.map(|mut entry| {
            let expires_in_ms = entry.value.expires_in_ms.take();
            let expires_in_ms = Mutation::OverrideNeverExpires.replace(expires_in_ms, None);
            let expires_at = expires_in_ms.map_or(SlotTime::MAX, |ms| now.plus_ms(ms));
            Box::new(StoredOverride { entry, expires_at })
        });
        if Mutation::OverrideResetsUsage.is_active() {
            self.counters.clear();
        }
    }

    /// How long a grant counts under the override's own limits, or 0.
    pub(crate) fn override_window_ms(&self) -> u64 {
        match self.key_override.as_ref().map(|it| &it.entry.value.limits) {
            Some(OverrideLimits::Limits(limits)) => limits.longest_window_ms(),
            Some(OverrideLimits::Tier(_)) | None => 0,
        }
    }

    pub(crate) const fn blocked_until(&self) -> SlotTime {
        self.blocked_until
    }

    pub(crate) const fn block_until(&mut self, until: SlotTime) {
        self.blocked_until = until;
    }

    // Storage

    /// When the last count expires, ignoring the override and the block.
    pub(super) fn counts_expire_at(&self) -> SlotTime {
        let expiries = self.counters.iter().map(|it| it.get().expires_at());
        expiries.max().unwrap_or_default()
    }

    fn extras_expire_at(&self) -> SlotTime {
        (self.retired.iter().map(Counter::expires_at))
            .chain(self.key_override.as_ref().map(|stored| stored.expires_at))
            .chain(self.restored.map(|restored| restored.until))
            .fold(self.blocked_until, SlotTime::max)
    }

    pub(super) fn expires_at(&self) -> SlotTime {
        self.counts_expire_at().max(self.extras_expire_at())
    }

    /// The approximate memory of the state, including the state itself.
    pub(super) fn heap_bytes(&self) -> usize {
        let windows = self.counters.iter().map(|counter| match counter {
            AnyCounter::Window(window) => window.heap_bytes(),
            _ => 0,
        });
        let key_override = self.key_override.as_ref().map_or(0, |stored| {
            let OverrideEntry { policy, key, value } = &stored.entry;
            let limits = match &value.limits {
                OverrideLimits::Limits(_) => size_of::<Limits>(),
                OverrideLimits::Tier(name) => name.len(),
            };
            size_of::<StoredOverride>() + policy.len() + key.len() + limits
        });
        size_of::<Self>()
            + self.counters.capacity() * size_of::<AnyCounter>()
            + self.retired.capacity() * size_of::<CalendarQuota>()
            + windows.sum::<usize>()
            + key_override
    }

    /// Appends the state in postcard's encoding.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        *out = postcard::to_extend(self, std::mem::take(out)).expect("a vector grows as needed");
    }

    pub(crate) fn decode(reader: &mut ByteReader<'_>) -> Result<Self, MalformedBytes> {
        let bytes = reader.remaining();
        let (mut state, rest) =
            postcard::take_from_bytes::<Self>(bytes).map_err(|_| MalformedBytes)?;
        reader.bytes(bytes.len() - rest.len())?;
        state.counters.shrink_to_fit();
        state
            .is_within_bounds()
            .then_some(state)
            .ok_or(MalformedBytes)
    }

    fn is_within_bounds(&self) -> bool {
        self.counters.len() <= MAX_LIMITS
            && self.retired.len() <= CalendarPeriod::ALL.len()
            && (self.key_override.iter()).all(|stored| stored.entry.is_storable())
    }
}

/// The variants are stored by position: append, never reorder.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum AnyCounter {
    Window(SlidingWindow),
    TokenBucket(TokenBucket),
    Calendar(CalendarQuota),
    Concurrency(Concurrency),
}

/// How a limit counts. Limits of the same spec differ only in their permits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CounterSpec {
    Window(WindowSpec),
    TokenBucket(RefillRate),
    Calendar(CalendarPeriod),
    Concurrency,
}

impl From<Limit> for CounterSpec {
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
    /// The length of the window, refill period or calendar period.
    const fn span_ms(self) -> u64 {
        match self {
            Self::Window(spec) => spec.window_ms,
            Self::TokenBucket(rate) => rate.period_ms.get(),
            Self::Calendar(unit) => unit.nominal_ms(),
            Self::Concurrency => 0,
        }
    }

    fn is_same_type(self, other: Self) -> bool {
        std::mem::discriminant(&self) == std::mem::discriminant(&other)
    }
}

impl AnyCounter {
    fn new(spec: CounterSpec) -> Self {
        match spec {
            CounterSpec::Window(spec) => Self::Window(SlidingWindow::new(spec, &[])),
            CounterSpec::TokenBucket(rate) => Self::TokenBucket(TokenBucket::new(rate)),
            CounterSpec::Calendar(unit) => Self::Calendar(CalendarQuota::new(unit)),
            CounterSpec::Concurrency => Self::Concurrency(Concurrency),
        }
    }

    const fn spec(&self) -> CounterSpec {
        match self {
            Self::Window(window) => CounterSpec::Window(window.spec()),
            Self::TokenBucket(bucket) => CounterSpec::TokenBucket(bucket.rate()),
            Self::Calendar(quota) => CounterSpec::Calendar(quota.unit()),
            Self::Concurrency(_) => CounterSpec::Concurrency,
        }
    }

    fn get(&self) -> &dyn Counter {
        match self {
            Self::Window(counter) => counter,
            Self::TokenBucket(counter) => counter,
            Self::Calendar(counter) => counter,
            Self::Concurrency(counter) => counter,
        }
    }

    fn get_mut(&mut self) -> &mut dyn Counter {
        match self {
            Self::Window(counter) => counter,
            Self::TokenBucket(counter) => counter,
            Self::Calendar(counter) => counter,
            Self::Concurrency(counter) => counter,
        }
    }

    fn buckets(&self) -> impl Iterator<Item = Bucket> {
        let window = match self {
            Self::Window(window) => Some(window),
            _ => None,
        };
        window.into_iter().flat_map(SlidingWindow::buckets)
    }

    /// Fills a new counter from the most suitable of `sources`. From a counter of another type it
    /// takes at most `permits`: that already leaves nothing, and more could take days to refill.
    fn inherit<'a>(
        &mut self,
        sources: impl Iterator<Item = &'a Self>,
        permits: u64,
        context: &Context<'_>,
    ) {
        let new = self.spec();
        let sources = sources.filter(|source| source.spec() != CounterSpec::Concurrency);
        let best = sources.max_by_key(|source| {
            let old = source.spec();
            let coverage_ms = old.span_ms().min(new.span_ms());
            let shortest = Reverse(old.span_ms());
            (old == new, coverage_ms, old.is_same_type(new), shortest)
        });
        let Some(source) = best else { return };
        match (source.spec(), new) {
            (old, new) if old == new => *self = source.clone(),
            (CounterSpec::Window(old), CounterSpec::Window(new)) => {
                let buckets = window::rebucket(source.buckets(), old, new, context.now);
                *self = Self::Window(SlidingWindow::new(new, &buckets));
            }
            (old, new) => {
                let used = source.get().used(context);
                let used = if old.is_same_type(new) {
                    Mutation::RateChangeResetsUsage.replace(used, 0)
                } else {
                    Mutation::TypeChangeResetsUsage.replace(used.min(permits), 0)
                };
                if used > 0 {
                    self.get_mut().count(used, context);
                }
            }
        }
    }
}

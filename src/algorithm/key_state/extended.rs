//! The state of a key that has more than sliding windows: other types of limit, an override or a
//! block. A method without a comment is documented on [`KeyState`](super::KeyState).
//!
//! # Changing limits
//!
//! A new limit takes over the counter of an old one that counts in the same way. Otherwise it
//! [inherits](crate::counters::inheritance) what it can.
//!
//! A counter that no limit takes over is *retired*. It keeps counting until its usage would have
//! lapsed, and is taken over if its limit returns. So neither a change of plan and back, nor the
//! end of a temporary override, hands out a fresh budget.
//!
//! # Deltas
//!
//! A state is committed whole, except that a key with an override or a margin can commit its grants
//! as a *delta*: a state with nothing but counters, whose sliding windows have only the buckets that
//! changed. A delta leaves everything else as it is, and it never lowers a count.

use std::borrow::Cow;
use std::cmp::Reverse;

use ratelimit_core::policy::{Limit, Limits, MAX_LIMITS};
use ratelimit_core::types::{
    ByteReader, Epoch, GrantedPermits, MalformedBytes, SlotTime, SplitMix64,
};
use serde::{Deserialize, Serialize};

use super::key_name::KeyName;
use super::layout::WindowLayout;
use super::window_counts::WindowCounts;
use crate::context::{LimitContext, RetiredCapacity};
use crate::counters::Counter;
use crate::counters::any_counter::{AnyCounter, CounterSpec};
use crate::counters::inheritance::{Dating, LimitChange};
use crate::counters::window::{Bucket, SlidingWindow};
use crate::margin::{CountedGrant, Coverage, Margin, Margins, SyncStatus};
use crate::overrides::layers::Layers;
use crate::verdict::{CostAboveLimit, LimitUsage, Verdict};

/// The most exemptions that a key keeps.
const MAX_EXEMPTIONS: usize = 2 * MAX_LIMITS;

/// The extended form of a key's state. It lies inside the table's record, so most keys allocate
/// nothing but their counters.
#[derive(Debug, Clone, Default)]
pub(super) struct ExtendedState {
    /// One per limit. They stay as they are while the key is unlimited or blocked.
    counters: Box<[AnyCounter]>,
    name: Option<Box<KeyName>>,
    /// `None` unless the key has a retired counter, a layer, an exemption or a margin.
    extras: Option<Box<Extras>>,
}

/// The fields that most keys do not need.
#[derive(Debug, Clone, Default)]
struct Extras {
    retired: Vec<RetiredCounter>,
    /// They may all have expired.
    layers: Option<Box<Layers>>,
    exemptions: Vec<Exemption>,
    margins: Option<Box<Margins>>,
    /// The counter of the epoch in which this node last committed the whole state.
    committed_in: Option<u64>,
}

impl Extras {
    /// Ignores `committed_in`, which matters only while there is an override or a margin.
    const fn is_empty(&self) -> bool {
        self.retired.is_empty()
            && self.layers.is_none()
            && self.exemptions.is_empty()
            && self.margins.is_none()
    }

    fn expires_at(&self) -> SlotTime {
        let retired = self.retired.iter().map(|retired| retired.until);
        let exemptions = self.exemptions.iter().map(|exemption| exemption.until);
        let layers = self.layers.as_deref().unwrap_or(Layers::NONE);
        retired
            .chain(exemptions)
            .fold(layers.expires_at(), SlotTime::max)
    }

    /// Includes this struct.
    fn heap_bytes(&self) -> usize {
        let counters = self.retired.iter().map(|retired| &retired.counter);
        size_of::<Self>()
            + self.retired.capacity() * size_of::<RetiredCounter>()
            + counters.map(AnyCounter::heap_bytes).sum::<usize>()
            + self.layers.as_deref().map_or(0, Layers::heap_bytes)
            + self.exemptions.capacity() * size_of::<Exemption>()
            + self.margins.as_deref().map_or(0, Margins::heap_bytes)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct RetiredCounter {
    counter: AnyCounter,
    /// When the usage that it had at its retirement lapses.
    until: SlotTime,
}

/// An admin has set the usage of one limit, which exempts it from the quarantines of that time.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Exemption {
    spec: CounterSpec,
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
    pub(super) fn to_windows(
        &self,
        layout: &WindowLayout,
        dating: Dating,
        now: SlotTime,
    ) -> WindowCounts {
        let specs: Vec<_> = layout
            .specs()
            .iter()
            .copied()
            .map(CounterSpec::Window)
            .collect();
        let change = LimitChange {
            old: &self.counters,
            new: &specs,
            dating,
            context: &now.into(),
        };
        let mut lists: [Vec<Bucket>; MAX_LIMITS] = Default::default();
        for (list, &spec) in lists.iter_mut().zip(&specs) {
            list.extend(self.counter_after(&change, spec, u64::MAX).buckets());
        }
        WindowCounts::from_lists(lists.each_ref().map(Vec::as_slice))
    }

    /// Whether a retired counter still counts.
    pub(super) fn has_retired_counters(&self, now: SlotTime) -> bool {
        self.retired().iter().any(|retired| retired.until > now)
    }

    /// Whether there is the right counter for each limit.
    pub(super) fn matches(&self, limits: &Limits) -> bool {
        let limits = limits.as_slice();
        let mut pairs = self.counters.iter().zip(limits);
        self.counters.len() == limits.len()
            && pairs.all(|(counter, &limit)| counter.spec() == limit.into())
    }

    /// Converts the counters to those of `limits`, which must not be `unlimited` or `blocked`.
    pub(super) fn change_limits(
        &mut self,
        limits: &Limits,
        dating: Dating,
        context: &LimitContext<'_>,
    ) {
        if self.matches(limits) {
            return;
        }
        let new = self.counters_for(limits, None, dating, context);
        let old = std::mem::replace(&mut self.counters, new);
        let is_kept = |spec| CounterSpec::all_of(limits).any(|new| new == spec);

        // Retire the counters that no limit has taken over, and keep those that last longest.
        self.change_extras(|Extras { retired, .. }| {
            retired.extend(old.into_iter().map(|counter| {
                let until = counter.get().expires_at();
                RetiredCounter { counter, until }
            }));
            retired.retain(|old| old.until > context.now && !is_kept(old.counter.spec()));
            retired.sort_by_key(|old| Reverse(old.until));
            retired.truncate(context.retired_capacity.max_counters());
        });
        self.end_margin();
        self.record_bursts(limits);
    }

    /// The state that `limits` would start with, if they were added to the `enforced` limits. It has
    /// only their own counters.
    #[must_use]
    pub(super) fn start_trial(
        &self,
        limits: &Limits,
        enforced: &Limits,
        dating: Dating,
        context: &LimitContext<'_>,
    ) -> Self {
        let mut trial = Self {
            counters: self.counters_for(limits, Some(enforced), dating, context),
            ..Self::default()
        };
        trial.record_bursts(limits);
        trial
    }

    pub(super) fn take_over_counters(&mut self, other: &Self) {
        for counter in &mut self.counters {
            if let Some(same) = other.counters.iter().find(|it| it.spec() == counter.spec()) {
                *counter = same.clone();
            }
        }
        self.end_margin();
    }

    /// The counters with which `limits` start, if the key has them `beside` any others.
    fn counters_for(
        &self,
        limits: &Limits,
        beside: Option<&Limits>,
        dating: Dating,
        context: &LimitContext<'_>,
    ) -> Box<[AnyCounter]> {
        let all_limits = beside.into_iter().chain([limits]);
        let specs: Vec<_> = all_limits.flat_map(CounterSpec::all_of).collect();
        let change = LimitChange {
            old: &self.counters,
            new: &specs,
            dating,
            context,
        };
        let counter = |&limit: &Limit| self.counter_after(&change, limit.into(), limit.permits());
        limits.as_slice().iter().map(counter).collect()
    }

    /// The counter with which one limit starts: its retired one, or else what it inherits.
    fn counter_after(
        &self,
        change: &LimitChange<'_>,
        spec: CounterSpec,
        permits: u64,
    ) -> AnyCounter {
        let now = change.context.now;
        // A quota whose period has ended knows nothing of the current one.
        let is_in_use = |retired: &&RetiredCounter| {
            retired.until > now && retired.counter.get().used(change.context) > 0
        };
        let retired = self
            .retired()
            .iter()
            .find(|retired| retired.counter.spec() == spec);
        let Some(returning) = retired.filter(is_in_use) else {
            return change.inherit(spec, permits);
        };
        let mut counter = returning.counter.clone();
        if let AnyCounter::TokenBucket(bucket) = &mut counter {
            bucket.end_retirement(permits, returning.until, now);
        }
        counter
    }

    pub(super) fn has_quota(&self) -> bool {
        self.counters
            .iter()
            .any(|counter| matches!(counter, AnyCounter::Calendar(_)))
    }

    /// Tells the token buckets their bursts. The state must match the limits.
    fn record_bursts(&mut self, limits: &Limits) {
        for (counter, limit) in self.counters.iter_mut().zip(limits.as_slice()) {
            if let AnyCounter::TokenBucket(bucket) = counter {
                bucket.set_burst(limit.permits());
            }
        }
    }

    fn all_counters(&self) -> impl Iterator<Item = &AnyCounter> {
        let retired = self.retired().iter().map(|retired| &retired.counter);
        self.counters.iter().chain(retired)
    }

    // Decisions. The state must match the limits.

    pub(super) fn check(
        &mut self,
        limits: &Limits,
        cost: u64,
        context: &LimitContext<'_>,
    ) -> Result<Verdict, CostAboveLimit> {
        let (index, mut verdict) = self.strictest(limits, cost, context)?;
        if verdict.granted {
            self.record_bursts(limits);
            self.count(cost, context, |counter, cost, context| {
                counter.count(cost, context);
            });
            let counter = self.counters[index].get();
            verdict.remaining -= counter.demand(cost);
            verdict.reset_after_ms = counter.reset_after_ms(context);
            verdict.replenish_after_ms =
                counter.replenish_after_ms(verdict.limit, verdict.remaining, context);
        }
        Ok(verdict)
    }

    pub(super) fn peek(
        &self,
        limits: &Limits,
        cost: u64,
        context: &LimitContext<'_>,
    ) -> Result<Verdict, CostAboveLimit> {
        let (_, verdict) = self.strictest(limits, cost, context)?;
        Ok(verdict)
    }

    /// Returns the index and the verdict of the deciding limit.
    fn strictest(
        &self,
        limits: &Limits,
        cost: u64,
        context: &LimitContext<'_>,
    ) -> Result<(usize, Verdict), CostAboveLimit> {
        CostAboveLimit::check(limits, cost)?;
        let verdicts = self
            .counters
            .iter()
            .zip(limits.as_slice())
            .map(|(counter, &limit)| counter.get().peek(limit, cost, context));
        let strictest = verdicts
            .enumerate()
            .min_by_key(|(_, verdict)| verdict.rank());
        Ok(strictest.expect("there is at least one limit"))
    }

    pub(super) fn usage(&self, limits: &Limits, context: &LimitContext<'_>) -> Vec<LimitUsage> {
        let usage = |(counter, &limit): (&AnyCounter, _)| LimitUsage {
            limit,
            used: counter.get().used(context),
            reserve: 0,
            margin_charged: self.margin_charged(counter, context),
            reset_after_ms: counter.get().reset_after_ms(context),
            resets_at_ms: counter.get().resets_at_ms(context),
        };
        let pairs = self.counters.iter().zip(limits.as_slice());
        pairs.map(usage).collect()
    }

    /// The buckets of the limit with this index. Empty unless it is a sliding window.
    pub(super) fn buckets(&self, index: usize) -> Vec<Bucket> {
        self.counters[index].buckets().collect()
    }

    // Changes to the counts, under whichever limits the state was last used with.

    /// See [`Counter::count_overrun`].
    pub(super) fn count_overrun(&mut self, limits: &Limits, cost: u64, context: &LimitContext<'_>) {
        if self.matches(limits) {
            self.record_bursts(limits);
        }
        self.count(cost, context, |counter, cost, context| {
            counter.count_overrun(cost, context);
        });
    }

    pub(super) fn track_reservations(
        &mut self,
        first_open_since: impl Fn(SlotTime) -> Option<SlotTime>,
    ) {
        let retired = self
            .extras
            .iter_mut()
            .flat_map(|extras| &mut extras.retired);
        let retired = retired.map(|retired| &mut retired.counter);
        for counter in self.counters.iter_mut().chain(retired) {
            if let AnyCounter::TokenBucket(bucket) = counter {
                bucket.marks_mut().track_reservations(&first_open_since);
            }
        }
    }

    /// Calls `add` for every counter, including the retired ones.
    fn count(
        &mut self,
        cost: u64,
        context: &LimitContext<'_>,
        add: impl Fn(&mut dyn Counter, u64, &LimitContext<'_>),
    ) {
        if cost == 0 {
            return;
        }
        for counter in &mut self.counters {
            add(counter.get_mut(), cost, context);
        }
        if self.retired().is_empty() {
            return;
        }
        self.prune_retired(context.now);
        for retired in self.retired_mut() {
            // Without the calendar, a quota stays in its period. This plan's reset day or zone
            // could extend that.
            add(retired.counter.get_mut(), cost, &context.now.into());
        }
    }

    /// Returns the most permits refunded under any limit.
    pub(super) fn refund(&mut self, grant: GrantedPermits, context: &LimitContext<'_>) -> u64 {
        let mut refunded = 0;
        for counter in &mut self.counters {
            refunded = refunded.max(counter.get_mut().refund(grant, context));
        }
        for RetiredCounter { counter, .. } in self.retired_mut() {
            refunded = refunded.max(counter.get_mut().refund(grant, &context.now.into()));
        }
        refunded
    }

    pub(super) fn refund_oldest(&mut self, permits: u64, context: &LimitContext<'_>) -> u64 {
        let max_used = self.max_used(context);
        let mut refunded = 0;
        for counter in &mut self.counters {
            // The grant may be among those that only the other limits still count. If they count 10
            // permits and this one 7, then a refund of 5 returns only 2 here.
            let lapsed = max_used.saturating_sub(counter.get().used(context));
            let refundable = permits.saturating_sub(lapsed);
            refunded = refunded.max(counter.get_mut().refund_oldest(refundable, context));
        }
        refunded
    }

    /// The most permits that any limit still counts, other than a concurrency limit.
    pub(super) fn max_used(&self, context: &LimitContext<'_>) -> u64 {
        self.counters
            .iter()
            .filter(|counter| counter.spec() != CounterSpec::Concurrency)
            .map(|counter| counter.get().used(context))
            .max()
            .unwrap_or(0)
    }

    /// Clears the counts and a `block_for` block, but keeps a pause and what an admin has set.
    pub(super) fn reset(&mut self) {
        self.counters = Box::default();
        self.change_extras(|extras| {
            extras.retired.clear();
            extras.margins = None;
            if let Some(layers) = &mut extras.layers {
                layers.lift_denial_block();
            }
        });
    }

    pub(super) fn set_used(&mut self, values: &[Option<u64>], context: &LimitContext<'_>) {
        let used_before = self.max_used(context);
        self.change_extras(|extras| extras.margins = None);
        for (counter, &value) in self.counters.iter_mut().zip(values) {
            let Some(used) = value else {
                continue;
            };
            if let AnyCounter::Calendar(quota) = counter {
                quota.set_used(used, context);
                continue;
            }
            *counter = AnyCounter::new(counter.spec());
            if used > 0 {
                counter.get_mut().count(used, context);
            }
        }

        let used_after = self.max_used(context);
        if used_after == 0 {
            self.change_extras(|extras| extras.retired = Vec::new());
        }
        let erased = used_before.saturating_sub(used_after);
        for RetiredCounter { counter, .. } in self.retired_mut() {
            counter.get_mut().refund_oldest(erased, &context.now.into());
        }
    }

    pub(super) fn follow_calendar(&mut self, is_enforced: bool, context: &LimitContext<'_>) {
        for counter in &mut self.counters {
            if let AnyCounter::Calendar(quota) = counter
                && !(is_enforced && quota.has_grants())
            {
                quota.follow_calendar(context);
            }
        }
    }

    pub(super) fn exempt(&mut self, limit: Limit, now: SlotTime, until: SlotTime) {
        let spec = limit.into();
        // The usage that was set stands for the grants that were lost.
        let counter = self.counters.iter_mut().find(|it| it.spec() == spec);
        if let Some(AnyCounter::Calendar(quota)) = counter {
            quota.treat_as_granted();
        }

        let exemption = Exemption {
            spec,
            at: now,
            until,
        };
        self.change_extras(|Extras { exemptions, .. }| {
            exemptions.retain(|old| old.spec != spec && old.until >= now);
            exemptions.insert(0, exemption);
            exemptions.truncate(MAX_EXEMPTIONS);
        });
    }

    pub(super) fn is_exempt(&self, limit: Limit, lost_at: SlotTime) -> bool {
        self.exemptions()
            .iter()
            .any(|exemption| exemption.at > lost_at && exemption.spec == limit.into())
    }

    pub(super) fn exempted_at(&self) -> Option<SlotTime> {
        self.exemptions().first().map(|exemption| exemption.at)
    }

    // Margins

    pub(super) fn cover_grant(
        &mut self,
        grant: &CountedGrant,
        status_of: impl FnOnce(u64) -> SyncStatus,
    ) -> Coverage {
        let scope = self.margin_scope(grant);
        let margin = self.margins_mut().and_then(|it| it.current.as_mut());
        let coverage = match (margin, scope) {
            (None, None) => Some(Coverage::Uncovered),
            (Some(margin), Some(scope)) => margin.cover(grant, scope, status_of),
            (None, Some(_)) | (Some(_), None) => None,
        };
        coverage.unwrap_or_else(|| {
            self.set_margin(scope.map(|scope| Margin::new(grant, scope)));
            Coverage::MarginChanged
        })
    }

    /// A hash of the tenure and the periods in which `grant` was counted. `None` if the key can have
    /// no margin now.
    fn margin_scope(&self, grant: &CountedGrant) -> Option<u64> {
        let mut scope = (grant.margin > 0).then_some(u64::from(grant.tenure))?;
        // A grant counts in a retired quota too, and no margin is charged to that.
        let mut retired = self.retired().iter();
        if retired.any(|old| matches!(old.counter, AnyCounter::Calendar(_))) {
            return None;
        }
        for counter in &self.counters {
            if let AnyCounter::Calendar(quota) = counter {
                scope = SplitMix64::new(scope).next() ^ quota.only_period_end_ms()?;
            }
        }
        Some(scope)
    }

    pub(super) fn charge_margin(&mut self, last_loss: SlotTime) -> bool {
        let quotas = self
            .counters
            .iter_mut()
            .filter_map(|counter| match counter {
                AnyCounter::Calendar(quota) => Some(quota),
                _ => None,
            });
        let margins = self.extras.as_mut().and_then(|it| it.margins.as_mut());
        margins.is_some_and(|margins| margins.charge(last_loss, quotas))
    }

    /// The part of the usage of `counter` that comes from margins.
    fn margin_charged(&self, counter: &AnyCounter, context: &LimitContext<'_>) -> u64 {
        match (counter, self.margins()) {
            (AnyCounter::Calendar(quota), Some(margins)) => margins.charged_to(quota, context),
            _ => 0,
        }
    }

    pub(super) fn margin(&self) -> u64 {
        let margin = self.margins().and_then(|it| it.current.as_ref());
        margin.map_or(0, Margin::permits)
    }

    pub(super) fn end_margin(&mut self) {
        self.set_margin(None);
    }

    fn set_margin(&mut self, margin: Option<Margin>) {
        self.change_extras(|extras| {
            let mut margins = extras.margins.take().unwrap_or_default();
            margins.current = margin;
            extras.margins = (!margins.is_empty()).then_some(margins);
        });
    }

    fn margins(&self) -> Option<&Margins> {
        self.extras.as_ref()?.margins.as_deref()
    }

    fn margins_mut(&mut self) -> Option<&mut Margins> {
        self.extras.as_mut()?.margins.as_deref_mut()
    }

    // Overrides and blocks

    pub(super) fn name(&self) -> Option<&KeyName> {
        self.name.as_deref()
    }

    pub(super) fn set_name(&mut self, name: Option<KeyName>) {
        self.name = name.filter(KeyName::is_storable).map(Box::new);
    }

    #[inline]
    pub(super) fn layers(&self) -> &Layers {
        self.layers_if_any().unwrap_or(Layers::NONE)
    }

    pub(super) fn change_layers(&mut self, now: SlotTime, change: impl FnOnce(&mut Layers)) {
        self.change_extras(|extras| {
            let mut layers = extras.layers.take().unwrap_or_default();
            change(&mut layers);
            layers.drop_expired(now);
            extras.layers = (now < layers.expires_at()).then_some(layers);
        });
    }

    /// Whether the state has any layers. They may have expired.
    #[inline]
    pub(super) fn has_layers(&self) -> bool {
        self.layers_if_any().is_some()
    }

    /// How the state's limits count.
    pub(super) fn specs(&self) -> impl Iterator<Item = CounterSpec> {
        self.counters.iter().map(AnyCounter::spec)
    }

    /// See [`Block::excuse`](crate::Block::excuse).
    pub(super) fn excuse(&mut self, grant: GrantedPermits, now: SlotTime) -> bool {
        self.extras
            .as_mut()
            .and_then(|extras| extras.layers.as_mut())
            .is_some_and(|layers| layers.excuse(grant, now))
    }

    // Deltas

    pub(super) fn mark_committed(&mut self, epoch: Epoch) {
        // Only a key with extras commits deltas, and adding one commits the whole state.
        if let Some(extras) = &mut self.extras {
            extras.committed_in = Some(epoch.counter);
        }
        let counts_expire_at = self.counts_expire_at();
        if let Some(margin) = self.margins_mut().and_then(|it| it.current.as_mut()) {
            margin.mark_committed(counts_expire_at);
        }
    }

    /// The delta for a commit of `epoch`, given that only grants have changed the state, the first
    /// of them at `since`. `None` if the whole state must be committed.
    pub(super) fn delta(&self, epoch: Epoch, since: SlotTime) -> Option<Self> {
        // Copies can differ at the start of an epoch. For example, a replica's snapshot may hold an
        // override that the previous owner never committed.
        if self.extras.as_ref()?.committed_in != Some(epoch.counter) {
            return None;
        }
        // Every node drops expired states and rows by itself, so something must keep the delta's base
        // alive: an override that outlasts the counts, or else the quota of a margin.
        let counts_expire_at = self.counts_expire_at();
        let margin = self.margins().and_then(|it| it.current.as_ref());
        let is_kept_by_quota = margin.is_some_and(|it| it.has_recent_base(counts_expire_at));
        if !is_kept_by_quota && self.layers().expires_at() <= counts_expire_at {
            return None;
        }
        if self.has_retired_counters(since) {
            return None;
        }

        let counters = self.counters.iter().map(|counter| match counter {
            AnyCounter::Window(window) => AnyCounter::Window(window.changed_since(since)),
            other => other.clone(),
        });
        Some(Self {
            counters: counters.collect(),
            ..Self::default()
        })
    }

    /// Whether the state has the shape of a [delta](Self::delta).
    pub(super) const fn is_delta(&self) -> bool {
        self.name.is_none() && self.extras.is_none()
    }

    /// Applies a [delta](Self::delta) at slot time `now`.
    ///
    /// The state may come from a row that is newer than the delta. If it has other counters, they
    /// have already inherited the delta's grants.
    pub(super) fn merge(&mut self, delta: Self, now: SlotTime) {
        if !self.specs().eq(delta.specs()) {
            return;
        }
        for (counter, changed) in self.counters.iter_mut().zip(delta.counters) {
            counter.merge(changed, now);
        }
        self.prune_retired(now);
    }

    // Extras

    fn retired(&self) -> &[RetiredCounter] {
        self.extras.as_ref().map_or(&[], |extras| &extras.retired)
    }

    fn retired_mut(&mut self) -> &mut [RetiredCounter] {
        self.extras
            .as_mut()
            .map_or(&mut [], |extras| &mut extras.retired)
    }

    fn exemptions(&self) -> &[Exemption] {
        self.extras
            .as_ref()
            .map_or(&[], |extras| &extras.exemptions)
    }

    #[inline]
    fn layers_if_any(&self) -> Option<&Layers> {
        self.extras.as_ref()?.layers.as_deref()
    }

    /// Applies `change`, and frees the memory that the extras no longer need.
    fn change_extras(&mut self, change: impl FnOnce(&mut Extras)) {
        let mut extras = self.extras.take().unwrap_or_default();
        change(&mut extras);
        extras.retired.shrink_to_fit();
        extras.exemptions.shrink_to_fit();
        self.extras = (!extras.is_empty()).then_some(extras);
    }

    fn prune_retired(&mut self, now: SlotTime) {
        let still_counts = |retired: &RetiredCounter| retired.until > now;
        if !self.retired().iter().all(still_counts) {
            self.change_extras(|extras| extras.retired.retain(still_counts));
        }
    }

    // Storage

    /// When the last count expires, ignoring the layers.
    pub(super) fn counts_expire_at(&self) -> SlotTime {
        let expiries = self
            .counters
            .iter()
            .map(|counter| counter.get().expires_at());
        expiries.max().unwrap_or_default()
    }

    /// When the last retired counter, exemption or layer expires.
    pub(super) fn extras_expire_at(&self) -> SlotTime {
        self.extras
            .as_deref()
            .map_or(SlotTime::ZERO, Extras::expires_at)
    }

    /// The addresses of the first and the last byte of the counters.
    #[inline]
    pub(super) fn prefetch_addresses(&self) -> [usize; 2] {
        let counters = self.counters.as_ptr_range();
        [counters.start.addr(), counters.end.addr() - 1]
    }

    /// The approximate memory that the state has allocated.
    pub(super) fn heap_bytes(&self) -> usize {
        let counters = self.counters.iter().map(AnyCounter::heap_bytes);
        size_of_val(&*self.counters)
            + counters.sum::<usize>()
            + self.name().map_or(0, KeyName::heap_bytes)
            + self.extras.as_deref().map_or(0, Extras::heap_bytes)
    }

    /// Appends the state in postcard's encoding.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let stored = StoredState::from(self);
        postcard::to_extend(&stored, out).expect("a vector grows as needed");
    }

    /// Whether the state has anything for [`Self::encode_margins`].
    pub(super) fn has_margins(&self) -> bool {
        self.margins().is_some()
    }

    /// Appends what [`Self::encode`] leaves out, because earlier versions do not have it.
    pub(super) fn encode_margins(&self, out: &mut Vec<u8>) {
        if let Some(margins) = self.margins() {
            postcard::to_extend(margins, out).expect("a vector grows as needed");
        }
    }

    pub(super) fn decode(reader: &mut ByteReader<'_>) -> Result<Self, MalformedBytes> {
        let state = Self::from(take::<StoredState<'_>>(reader)?);
        if !state.is_within_bounds() {
            return Err(MalformedBytes);
        }
        Ok(state)
    }

    pub(super) fn decode_with_margins(reader: &mut ByteReader<'_>) -> Result<Self, MalformedBytes> {
        let mut state = Self::decode(reader)?;
        let margins: Margins = take(reader)?;
        if !margins.is_within_bounds() {
            return Err(MalformedBytes);
        }
        state.change_extras(|extras| extras.margins = Some(Box::new(margins)));
        Ok(state)
    }

    fn is_within_bounds(&self) -> bool {
        let has_few_marks = |counter: &AnyCounter| match counter {
            AnyCounter::TokenBucket(bucket) => bucket.marks().is_within_bounds(),
            _ => true,
        };
        self.counters.len() <= MAX_LIMITS
            && self.all_counters().all(has_few_marks)
            && self.retired().len() <= RetiredCapacity::Large.max_counters()
            && self.exemptions().len() <= MAX_EXEMPTIONS
            && self.layers().is_storable()
            && self.name().is_none_or(KeyName::is_storable)
    }
}

/// Reads a value in postcard's encoding.
fn take<'a, T: Deserialize<'a>>(reader: &mut ByteReader<'a>) -> Result<T, MalformedBytes> {
    let bytes = reader.remaining();
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(|_| MalformedBytes)?;
    reader.bytes(bytes.len() - rest.len())?;
    Ok(value)
}

/// The serialized form of an [`ExtendedState`]. It borrows from a state that is being encoded.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoredState<'a> {
    counters: Cow<'a, [AnyCounter]>,
    retired: Cow<'a, [RetiredCounter]>,
    layers: Option<Cow<'a, Layers>>,
    name: Option<Cow<'a, KeyName>>,
    exemptions: Cow<'a, [Exemption]>,
}

impl<'a> From<&'a ExtendedState> for StoredState<'a> {
    fn from(state: &'a ExtendedState) -> Self {
        Self {
            counters: Cow::Borrowed(&state.counters),
            retired: Cow::Borrowed(state.retired()),
            layers: state.layers_if_any().map(Cow::Borrowed),
            name: state.name().map(Cow::Borrowed),
            exemptions: Cow::Borrowed(state.exemptions()),
        }
    }
}

impl From<StoredState<'_>> for ExtendedState {
    fn from(stored: StoredState<'_>) -> Self {
        let extras = Extras {
            retired: stored.retired.into_owned(),
            layers: stored.layers.map(Cow::into_owned).map(Box::new),
            exemptions: stored.exemptions.into_owned(),
            ..Extras::default()
        };
        Self {
            counters: stored.counters.into_owned().into(),
            name: stored.name.map(Cow::into_owned).map(Box::new),
            extras: (!extras.is_empty()).then(|| Box::new(extras)),
        }
    }
}

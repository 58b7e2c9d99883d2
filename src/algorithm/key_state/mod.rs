//! [`KeyState`]: everything that is stored about one key under one policy, except its reservations.
//!
//! # Two forms
//!
//! Most keys have nothing but sliding windows, and should take little memory. So a state has one of
//! two forms, and changes between them by itself. No code outside this module can name them.
//!
//! | form | contents | module |
//! |---|---|---|
//! | compact | the buckets of sliding windows, usually without an allocation | [`window_counts`] |
//! | extended | a counter of any type for each limit, overrides, and the key's name | [`extended`] |
//!
//! [`storage`] fits either form into 48 bytes, and [`encoding`] writes them to disk.
//!
//! # From a window to a quota
//!
//! Nothing visits the keys when a policy changes. A state knows how it has been counting, so the
//! next request for the key finds that it [no longer fits](KeyState::fits), and calls
//! [`KeyState::change_limits`]. Suppose that a key has used 8 of `10/min`, and that its limit
//! becomes `100/calendar-day`:
//!
//! 1. A quota needs the extended form. The key's buckets become a counter of that form.
//! 2. The quota gets a new counter, which [inherits](crate::counters::inheritance) the permits that
//!    were certainly granted today: all 8, unless the day has only just begun.
//! 3. The window's counter is *retired*. It denies nothing, but keeps counting until its 8 permits
//!    have lapsed. If `10/min` returns before then, the key does not get a fresh 10.
//!
//! ```
//! use ratelimit_algorithm::{KeyState, LimitContext};
//! use ratelimit_core::policy::{Limits, TimeZone};
//! use ratelimit_core::types::SlotTime;
//!
//! let window: Limits = "10/min".parse().unwrap();
//! let quota: Limits = "100/calendar-day".parse().unwrap();
//! let zone = TimeZone::UTC;
//! let noon = LimitContext::with_wall_time(SlotTime::from_ms(1000), 12 * 3_600_000, &zone);
//!
//! let mut key = KeyState::new();
//! assert_eq!(key.check(&window, 8, noon).unwrap().remaining, 2);
//! assert_eq!(key.check(&quota, 1, noon).unwrap().remaining, 91);
//! assert_eq!(key.check(&window, 1, noon).unwrap().remaining, 0);
//! ```
//!
//! On the way back, it is the quota that is retired. Once that has lapsed, the key has only a
//! window again, and its next request makes it compact.

pub mod encoding;
mod extended;
pub(crate) mod key_name;
mod layout;
mod storage;
#[cfg(test)]
mod tests;
mod window_counts;

use std::borrow::Cow;

use ratelimit_core::policy::{Limit, Limits, Tolerance};
use ratelimit_core::types::{Epoch, GrantedPermits, SlotTime};

use self::extended::ExtendedState;
use self::key_name::KeyName;
use self::layout::WindowLayout;
use self::storage::{Form, Storage};
use self::window_counts::WindowCounts;
use crate::context::{LimitContext, OpenReservations};
use crate::counters::any_counter::CounterSpec;
use crate::counters::inheritance::Dating;
use crate::counters::window::{Bucket, WindowSpec, live_buckets};
use crate::margin::{CountedGrant, Coverage, SyncStatus};
use crate::overrides::layers::Layers;
use crate::reserve::TolerantLimits;
use crate::verdict::{CostAboveLimit, LimitUsage, Verdict};

/// The counts and overrides of one key.
///
/// The state knows *how* its limits count, such as the length of a window, but not how many permits
/// they allow. So callers pass the limits to every decision. A request is counted under all limits
/// or under none, and denied requests are never counted.
#[derive(Debug, Clone)]
pub struct KeyState(Storage);

impl Default for KeyState {
    fn default() -> Self {
        Self::new()
    }
}

impl KeyState {
    /// Creates the state of a key that has counted nothing, and has no limits yet.
    pub const fn new() -> Self {
        Self(Storage::new())
    }

    // Decisions

    /// Decides a request for `cost` permits, and counts it if every limit allows it.
    ///
    /// The time must not be earlier than that of any previous update, and `limits` must be
    /// [counted](Limits::is_counted). If they are new to the key, it first
    /// [changes](Self::change_limits) to them with [`Dating::START`].
    ///
    /// # Errors
    /// [`CostAboveLimit`] if the request can never be granted.
    #[inline]
    pub fn check<'a>(
        &mut self,
        limits: &Limits,
        cost: u64,
        context: impl Into<LimitContext<'a>>,
    ) -> Result<Verdict, CostAboveLimit> {
        let context = context.into();
        self.ensure_counters(limits, &context);
        match context.tolerance {
            None => self.check_counters(limits, cost, &context),
            Some(tolerance) => self.check_with_reserve(limits, tolerance, cost, &context),
        }
    }

    #[inline]
    fn check_counters(
        &mut self,
        limits: &Limits,
        cost: u64,
        context: &LimitContext<'_>,
    ) -> Result<Verdict, CostAboveLimit> {
        match self.0.form_mut() {
            Form::Compact(counts) => counts.check(limits, cost, context.now),
            Form::Extended(state) => state.check(limits, cost, context),
        }
    }

    #[inline(never)]
    fn check_with_reserve(
        &mut self,
        limits: &Limits,
        tolerance: Tolerance,
        cost: u64,
        context: &LimitContext<'_>,
    ) -> Result<Verdict, CostAboveLimit> {
        let limits = TolerantLimits::new(limits, tolerance);
        let verdict = self.check_counters(&limits.usable, cost, context)?;
        self.explain_reserve(&limits, verdict, cost, context)
    }

    /// Returns what [`Self::check`] would decide, without changing anything.
    ///
    /// # Errors
    /// [`CostAboveLimit`] if the request can never be granted.
    pub fn peek<'a>(
        &self,
        limits: &Limits,
        cost: u64,
        context: impl Into<LimitContext<'a>>,
    ) -> Result<Verdict, CostAboveLimit> {
        let context = context.into();
        let state = self.under(limits, &context);
        let Some(tolerance) = context.tolerance else {
            return state.peek_counters(limits, cost, &context);
        };
        let limits = TolerantLimits::new(limits, tolerance);
        let verdict = state.peek_counters(&limits.usable, cost, &context)?;
        state.explain_reserve(&limits, verdict, cost, &context)
    }

    fn peek_counters(
        &self,
        limits: &Limits,
        cost: u64,
        context: &LimitContext<'_>,
    ) -> Result<Verdict, CostAboveLimit> {
        match self.0.form() {
            Form::Compact(counts) => counts.peek(limits, cost, context.now),
            Form::Extended(state) => state.peek(limits, cost, context),
        }
    }

    /// Completes a `verdict` under the usable limits. A denial says if only the reserve has caused it.
    fn explain_reserve(
        &self,
        limits: &TolerantLimits<'_>,
        verdict: Verdict,
        cost: u64,
        context: &LimitContext<'_>,
    ) -> Result<Verdict, CostAboveLimit> {
        let is_within_tolerance =
            !verdict.granted && self.peek_counters(limits.whole, cost, context)?.granted;
        Ok(Verdict {
            is_within_tolerance,
            ..limits.restore(verdict)
        })
    }

    /// [Counts](Self::count) work that has already been done, and says whether it has fitted.
    ///
    /// The verdict is `granted` if every limit had room for `cost`, and describes the key with
    /// `cost` counted. Concurrency limits take no part, because the work is over. The requirements
    /// are those of [`Self::check`].
    pub fn charge<'a>(
        &mut self,
        limits: &Limits,
        cost: u64,
        context: impl Into<LimitContext<'a>>,
    ) -> Verdict {
        let context = LimitContext {
            open: OpenReservations::NONE,
            ..context.into()
        };
        self.ensure_counters(limits, &context);
        let before = self.peek(limits, cost, context);
        let fits = before.is_ok_and(|verdict| verdict.granted);
        self.count(limits, cost, context);

        // If the cost did not fit, the verdict says when as much, or as much as can ever be
        // granted, will fit again.
        let next_cost = if fits {
            0
        } else {
            cost.min(context.max_cost(limits))
        };
        self.peek(limits, next_cost, context)
            .expect("the cost exceeds no limit")
    }

    // Changing limits

    /// Whether [`Self::change_limits`] would leave the state as it is.
    #[inline]
    pub fn fits(&self, limits: &Limits, keeps_name: bool, now: SlotTime) -> bool {
        let is_compact = self.extended().is_none();
        self.has_counters_for(limits) && is_compact == self.can_be_compact(limits, keeps_name, now)
    }

    /// Carries the key's usage over to `limits`, which must be [counted](Limits::is_counted).
    /// `keeps_name` says whether the key's policy stores its name even while it has no override.
    pub fn change_limits(
        &mut self,
        limits: &Limits,
        keeps_name: bool,
        dating: Dating,
        context: &LimitContext<'_>,
    ) {
        let now = context.now;
        // Only the extended form can retire a counter. An inline limit's windows are not retired,
        // because their successors continue them.
        let retires_window = dating != Dating::End && self.loses_window(limits, now);
        if self.extended().is_some()
            || retires_window
            || !self.can_be_compact(limits, keeps_name, now)
        {
            self.make_extended().change_limits(limits, dating, context);
        }
        // This asks again, because a counter may just have been retired, or have returned.
        if self.can_be_compact(limits, keeps_name, now) {
            self.make_compact(&WindowLayout::from_limits(limits), dating, now);
        }
    }

    /// The state that `limits` would start with, if they were added to the `enforced` limits. It has
    /// only their own counts.
    #[must_use]
    pub fn start_trial(
        &self,
        limits: &Limits,
        enforced: &Limits,
        dating: Dating,
        context: &LimitContext<'_>,
    ) -> Self {
        let own = self.to_extended();
        Self::from_extended(own.start_trial(limits, enforced, dating, context))
    }

    /// Replaces the counts of each limit for which `other` has one that counts in the same way.
    pub fn take_over_counters(&mut self, other: &Self) {
        self.make_extended()
            .take_over_counters(&other.to_extended());
    }

    // Corrections
    //
    // These never change the key's limits. Suppose that a reservation under the inline limit `10/s`
    // is settled after checks under `10/min`. Going back to `10/s` would erase those checks.

    /// Adds `cost` to the key's counts, even beyond its limits. A token bucket caps its debt, by the
    /// burst that it has in `limits`.
    pub fn count(&mut self, limits: &Limits, cost: u64, context: LimitContext<'_>) {
        let layout = self.0.layout();
        match self.0.form_mut() {
            Form::Compact(counts) => counts.count(layout.specs(), cost, context.now),
            Form::Extended(state) => state.count_overrun(limits, cost, &context),
        }
    }

    /// Refunds what is still counted of `grant`. Returns the most permits refunded under any limit.
    pub fn refund(&mut self, grant: GrantedPermits, context: LimitContext<'_>) -> u64 {
        let layout = self.0.layout();
        match self.0.form_mut() {
            Form::Compact(counts) => counts.refund(&layout, grant, context.now),
            Form::Extended(state) => state.refund(grant, &context),
        }
    }

    /// Like [`Self::refund`], for a grant whose time is unknown. A sliding window refunds its oldest
    /// permits, so that those that stay counted expire no earlier than the real ones.
    pub fn refund_oldest(&mut self, permits: u64, context: LimitContext<'_>) -> u64 {
        let layout = self.0.layout();
        match self.0.form_mut() {
            Form::Compact(counts) => counts.refund_oldest(&layout, permits, context.now),
            Form::Extended(state) => state.refund_oldest(permits, &context),
        }
    }

    /// Notes that `grant` was rolled back, which voids a [block](crate::overrides::block) that it
    /// has caused. Returns whether the state has changed.
    pub fn excuse(&mut self, grant: GrantedPermits, now: SlotTime) -> bool {
        match self.0.form_mut() {
            Form::Compact(_) => false,
            Form::Extended(state) => state.excuse(grant, now),
        }
    }

    /// Has token buckets keep the [low-water marks](crate::counters::low_water) of the open
    /// reservations.
    pub(crate) fn track_reservations(
        &mut self,
        first_open_since: impl Fn(SlotTime) -> Option<SlotTime>,
    ) {
        if let Form::Extended(state) = self.0.form_mut() {
            state.track_reservations(first_open_since);
        }
    }

    /// Replaces the usage of each limit that has a value.
    ///
    /// If that lowers the key's highest usage, from 5 to 2 say, then the retired counters get those
    /// 3 permits back too. If it leaves no usage at all, they are dropped.
    pub fn set_used(&mut self, values: &[Option<u64>], context: &LimitContext<'_>) {
        self.make_extended().set_used(values, context);
    }

    /// Moves the usage of the quotas to the key's present reset day and time zone, as if those had
    /// been set first. If the limits are enforced, a quota that holds any grants keeps its period.
    pub fn follow_calendar(&mut self, is_enforced: bool, context: &LimitContext<'_>) {
        if let Form::Extended(state) = self.0.form_mut() {
            state.follow_calendar(is_enforced, context);
        }
    }

    /// Clears all counts, and a `block_for` block. Other blocks and layers are kept.
    pub fn reset(&mut self) {
        match self.0.form_mut() {
            Form::Compact(counts) => *counts = WindowCounts::new(),
            Form::Extended(state) => state.reset(),
        }
    }

    // Reading the counts

    /// Returns the usage of each limit.
    pub fn usage(&self, limits: &Limits, context: &LimitContext<'_>) -> Vec<LimitUsage> {
        let mut all = match self.under(limits, context).0.form() {
            Form::Compact(counts) => counts.usage(limits, context.now),
            Form::Extended(state) => state.usage(limits, context),
        };
        if let Some(tolerance) = context.tolerance {
            for usage in &mut all {
                usage.reserve = tolerance.reserve(usage.limit);
            }
        }
        all
    }

    /// Returns the live buckets of each limit. Only sliding windows have any.
    pub fn live_buckets(&self, limits: &Limits, context: &LimitContext<'_>) -> Vec<Vec<Bucket>> {
        let state = self.under(limits, context);
        let live = |(index, &limit): (usize, &Limit)| {
            live_buckets(limit, state.buckets(index).into_iter(), context.now).collect()
        };
        limits.as_slice().iter().enumerate().map(live).collect()
    }

    /// The buckets of the limit with this index, oldest first. Some may have expired.
    pub fn buckets(&self, index: usize) -> Vec<Bucket> {
        self.to_extended().buckets(index)
    }

    /// The most permits that any limit still counts.
    pub fn live_permits(&self, context: &LimitContext<'_>) -> u64 {
        self.to_extended().max_used(context)
    }

    /// How each of the key's limits counts.
    pub fn specs(&self) -> impl Iterator<Item = CounterSpec> {
        let compact = self.0.windows().map(CounterSpec::Window);
        compact.chain(self.extended().into_iter().flat_map(ExtendedState::specs))
    }

    /// The sliding windows among the key's limits.
    pub fn windows(&self) -> impl Iterator<Item = WindowSpec> {
        self.specs().filter_map(|spec| match spec {
            CounterSpec::Window(window) => Some(window),
            _ => None,
        })
    }

    /// How long a grant counts under the key's sliding windows or its layers' own limits, or 0.
    pub fn longest_window_ms(&self) -> u64 {
        let windows = self.windows().map(|spec| spec.window_ms);
        windows.fold(self.layers().longest_window_ms(), u64::max)
    }

    /// Whether the key counts a calendar quota. New limits need the calendar to inherit from it.
    #[inline]
    pub fn has_quota(&self) -> bool {
        self.extended().is_some_and(ExtendedState::has_quota)
    }

    /// Whether a limit that the key no longer has is still counting, in case it returns.
    pub fn has_retired_counters(&self, now: SlotTime) -> bool {
        self.extended()
            .is_some_and(|state| state.has_retired_counters(now))
    }

    /// The time at which the last count expires.
    pub fn counts_expire_at(&self) -> SlotTime {
        match self.0.form() {
            Form::Compact(counts) => counts.expires_at(self.0.windows()),
            Form::Extended(state) => state.counts_expire_at(),
        }
    }

    /// The time from which the state may be forgotten.
    pub fn expires_at(&self) -> SlotTime {
        let extras = self.extended().map(ExtendedState::extras_expire_at);
        self.counts_expire_at().max(extras.unwrap_or_default())
    }

    // Overrides, and the name by which listings show the key

    /// The key's overrides and blocks. They may have expired.
    #[inline]
    pub fn layers(&self) -> &Layers {
        self.extended().map_or(Layers::NONE, ExtendedState::layers)
    }

    /// Whether [`Self::layers`] holds anything.
    #[inline]
    pub fn has_layers(&self) -> bool {
        self.extended().is_some_and(ExtendedState::has_layers)
    }

    /// Applies `change`, and frees what has expired or been lifted.
    pub fn change_layers(&mut self, now: SlotTime, change: impl FnOnce(&mut Layers)) {
        self.make_extended().change_layers(now, change);
    }

    #[inline]
    pub fn name(&self) -> Option<&KeyName> {
        self.extended()?.name()
    }

    /// Ignores a name that is too long to be stored, which only an embedded limiter's policy has.
    pub fn set_name(&mut self, name: Option<KeyName>) {
        self.make_extended().set_name(name);
    }

    // Lost counts

    /// Says whether the key's [margin](crate::margin) covers a grant that [`Self::check`] has just
    /// counted. `status_of` is asked about an earlier commit, if that matters.
    pub fn cover_grant(
        &mut self,
        grant: &CountedGrant,
        status_of: impl FnOnce(u64) -> SyncStatus,
    ) -> Coverage {
        match self.0.form_mut() {
            Form::Compact(_) => Coverage::Uncovered,
            Form::Extended(state) => state.cover_grant(grant, status_of),
        }
    }

    /// The permits of the key's margin, or 0.
    #[inline]
    pub fn margin(&self) -> u64 {
        match self.0.form() {
            Form::Compact(_) => 0,
            Form::Extended(state) => state.margin(),
        }
    }

    /// Ends the margin without a charge. That is safe at any time: a commit that lacks the margin has
    /// every grant that it has covered.
    pub fn end_margin(&mut self) {
        if let Form::Extended(state) = self.0.form_mut() {
            state.end_margin();
        }
    }

    /// Counts the margin as used and ends it, unless it was set after the slot's `last_loss` of power.
    /// Returns whether the state has changed.
    pub fn charge_margin(&mut self, last_loss: SlotTime) -> bool {
        match self.0.form_mut() {
            Form::Compact(_) => false,
            Form::Extended(state) => state.charge_margin(last_loss),
        }
    }

    /// Exempts `limit` from the quarantines that began before `now`, and last until `until`.
    pub fn exempt(&mut self, limit: Limit, now: SlotTime, until: SlotTime) {
        self.make_extended().exempt(limit, now, until);
    }

    /// Whether the usage of `limit` was set after the loss of counts at `lost_at`.
    pub fn is_exempt(&self, limit: Limit, lost_at: SlotTime) -> bool {
        self.extended()
            .is_some_and(|state| state.is_exempt(limit, lost_at))
    }

    /// When an admin last set the usage of the key while it was quarantined.
    pub fn exempted_at(&self) -> Option<SlotTime> {
        self.extended()?.exempted_at()
    }

    /// How long it takes until a lost copy of this state no longer matters. `None` if the state may
    /// hold more than sliding windows, such as an override.
    pub fn heals_after_ms(&self) -> Option<u64> {
        self.0.windows().map(|spec| spec.window_ms).max()
    }

    // The table's bookkeeping

    /// Records that the whole state is in a commit of `epoch`, so that deltas can build on it.
    pub fn mark_committed(&mut self, epoch: Epoch) {
        if let Form::Extended(state) = self.0.form_mut() {
            state.mark_committed(epoch);
        }
    }

    /// Eight bits that belong to the table, and that nothing in this crate changes or encodes. They
    /// are kept here because a state and its id leave no other room in a cache line.
    #[inline]
    pub const fn flags(&self) -> u8 {
        self.0.flags
    }

    #[inline]
    pub const fn flags_mut(&mut self) -> &mut u8 {
        &mut self.0.flags
    }

    /// Heap addresses that the next check is likely to read, or `None` if nothing is on the heap.
    /// Layers and names always are.
    #[inline]
    pub fn prefetch_addresses(&self) -> Option<[usize; 2]> {
        self.0.prefetch_addresses()
    }

    #[inline]
    pub fn heap_bytes(&self) -> usize {
        self.0.heap_bytes()
    }

    // The two forms

    /// Whether the state counts as `limits` do. Their permits do not matter.
    #[inline]
    pub fn has_counters_for(&self, limits: &Limits) -> bool {
        match self.extended() {
            Some(state) => state.matches(limits),
            None => self.0.has_layout_of(limits),
        }
    }

    #[inline]
    fn ensure_counters(&mut self, limits: &Limits, context: &LimitContext<'_>) {
        if !self.has_counters_for(limits) {
            let keeps_name = self.name().is_some();
            self.change_limits(limits, keeps_name, Dating::START, context);
        }
    }

    /// The state as a check under `limits` would find it. If they are new to it, this is a copy.
    fn under(&self, limits: &Limits, context: &LimitContext<'_>) -> Cow<'_, Self> {
        let mut state = Cow::Borrowed(self);
        if !self.has_counters_for(limits) {
            state.to_mut().ensure_counters(limits, context);
        }
        state
    }

    /// Whether a compact key still counts permits, and has a window of a length that `limits` lack.
    fn loses_window(&self, limits: &Limits, now: SlotTime) -> bool {
        let is_kept = |old: WindowSpec| {
            let mut new = limits.as_slice().iter();
            new.any(|limit| limit.window_ms() == old.window_ms)
        };
        !self.0.windows().all(is_kept) && self.counts_expire_at() > now
    }

    /// Whether the key has nothing to remember but the buckets of sliding windows.
    #[inline]
    fn can_be_compact(&self, limits: &Limits, keeps_name: bool, now: SlotTime) -> bool {
        let has_extras = |state: &ExtendedState| state.extras_expire_at() > now;
        limits.is_windows_only() && !keeps_name && !self.extended().is_some_and(has_extras)
    }

    /// Carries the usage over to the windows of `layout`, and discards everything else.
    fn make_compact(&mut self, layout: &WindowLayout, dating: Dating, now: SlotTime) {
        // Every new key passes through here, and has nothing to carry over.
        let counts = if self.0.is_new() {
            WindowCounts::new()
        } else {
            self.to_extended().to_windows(layout, dating, now)
        };
        self.0.set_compact(counts, layout);
    }

    /// Converts the state, unless it is extended already. Nothing is lost.
    fn make_extended(&mut self) -> &mut ExtendedState {
        if let Cow::Owned(state) = self.to_extended() {
            self.0.set_extended(state);
        }
        match self.0.form_mut() {
            Form::Extended(state) => state,
            Form::Compact(_) => unreachable!("the state has just been converted"),
        }
    }

    /// Like [`Self::make_extended`], but converts a copy.
    fn to_extended(&self) -> Cow<'_, ExtendedState> {
        match self.0.form() {
            Form::Compact(counts) => {
                Cow::Owned(ExtendedState::from_windows(counts, &self.0.layout()))
            }
            Form::Extended(state) => Cow::Borrowed(state),
        }
    }

    #[inline]
    fn extended(&self) -> Option<&ExtendedState> {
        match self.0.form() {
            Form::Compact(_) => None,
            Form::Extended(state) => Some(state),
        }
    }

    fn from_extended(extended: ExtendedState) -> Self {
        let mut state = Self::new();
        state.0.set_extended(extended);
        state
    }
}

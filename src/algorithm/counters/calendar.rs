//! The calendar quota: a number of permits in each day, month or other period of a time zone.
//!
//! The slot clock loses 22 minutes a month, so periods go by the wall clock. That is known only to
//! within an error `e`, so the true time lies in `[now - e, now + e]`. The state holds the end and
//! the count of at most two periods. One is added when `now + e` reaches it, and dropped when
//! `now - e` has passed its end. A grant must fit in every stored period, and counts in each.
//!
//! **Invariant**: if every owner's wall clock is within `e` of the true time, the permits granted
//! in any period `P` are at most the limit. Proof: the first grant in `P` is counted in a stored
//! period `Q` that contains `now + e`, and so ends no earlier than `P`. A stored end never moves
//! earlier, so `Q` is dropped only once `P` has truly ended. Until then, every grant is counted in
//! `Q` and must fit in it. The state expires by the slot clock, which never runs fast, and no
//! earlier than `2e` after the end of `Q`.
//!
//! The price is that grants within `e` of a boundary count towards both periods.
//!
//! The one exception is an end that a wrong clock has stored, which a confirmed clock corrects.
//!
//! # A new reset day or time zone
//!
//! The invariant then holds for the old calendar's current period, and for the new calendar's periods
//! from the first grant after the change. The new period can also contain earlier grants, but the
//! state cannot tell how many. So it either starts unused beside the old period, or the old one is
//! *extended* to the new end with its whole count. See [`CalendarQuota::can_start_period`].
//!
//! However often the calendar changes, a key gets about two quotas per period at most. It gets one
//! whenever a stored period ends. Each end lies at least half a period after the previous end, or at
//! least 0.9 periods after the last grant before its period was added. So in the long run, two quotas
//! take at least 0.9 periods.
//!
//! These rules protect the permits that a quota has granted. Usage that an admin has only
//! [set](CalendarQuota::set_used), or that was counted in shadow mode, instead
//! [moves to the new calendar](CalendarQuota::follow_calendar).

use jiff::civil::Date;
use jiff::{Timestamp, ToSpan};
use ratelimit_core::policy::{CalendarPeriod, zone_rules};
use ratelimit_core::types::{GrantedPermits, SlotTime};
use serde::{Deserialize, Serialize};

use super::{Counter, DatedPermits};
use crate::context::{CalendarTime, LimitContext};
use crate::slot_clock::real_to_slot_ms;

/// A smaller difference between two clocks may be due to rounding.
const MIN_CORRECTION_MS: u64 = 1000;

/// How long before its period's `since` usage is dated if it was set, and not granted. A real grant
/// is at most 1 ms before it, so the stored form needs no flag.
const SET_USAGE_AGE_MS: u64 = 2;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CalendarQuota {
    unit: CalendarPeriod,
    /// The period before `current`, for as long as it may not have ended. It is boxed because
    /// only a grant close to a boundary stores one.
    previous: Option<Box<Period>>,
    current: Period,
    last_grant: Option<LastGrant>,
    /// A slot time at which `current` has ended by every correct clock.
    ended_at: SlotTime,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Period {
    /// In Unix time. It stays as it is when the period is extended.
    start_ms: u64,
    /// In Unix time.
    end_ms: u64,
    used: u64,
    /// All grants from this slot time on are counted in `used`. No others may be refunded from it.
    since: SlotTime,
}

impl Period {
    const fn has_ended(&self, time: &CalendarTime<'_>) -> bool {
        self.end_ms <= time.wall.earliest_ms()
    }

    /// The slot time that has passed since the period started.
    const fn age_ms(self, time: &CalendarTime<'_>) -> u64 {
        real_to_slot_ms(time.wall.unix_ms.saturating_sub(self.start_ms))
    }
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct LastGrant {
    at: SlotTime,
    /// The latest Unix time at which it can have happened.
    latest_ms: u64,
}

impl CalendarQuota {
    pub(crate) const fn new(unit: CalendarPeriod) -> Self {
        Self {
            unit,
            previous: None,
            current: Period {
                start_ms: 0,
                end_ms: 0,
                used: 0,
                since: SlotTime::NEVER,
            },
            last_grant: None,
            ended_at: SlotTime::ZERO,
        }
    }

    pub(crate) const fn unit(&self) -> CalendarPeriod {
        self.unit
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.previous.as_deref().map_or(0, size_of_val)
    }

    /// Whether this has counted later grants than `other`, a copy of the same quota from another
    /// time.
    pub(crate) fn is_ahead_of(&self, other: &Self) -> bool {
        let granted_at = |quota: &Self| quota.last_grant.map(|last| last.at);
        if granted_at(self) != granted_at(other) {
            return granted_at(self) > granted_at(other);
        }
        self.current.end_ms == other.current.end_ms && self.current.used > other.current.used
    }

    /// The end of the period in which a grant has just been counted. `None` if it has counted in two.
    pub(crate) fn only_period_end_ms(&self) -> Option<u64> {
        self.previous.is_none().then_some(self.current.end_ms)
    }

    /// Adds grants that were lost to the stored period, and returns the start of that period.
    pub(crate) fn add_lost_grants(&mut self, permits: u64) -> u64 {
        self.current.used = self.current.used.saturating_add(permits);
        self.current.start_ms
    }

    /// Whether the period that starts at `start_ms` still counts.
    pub(crate) fn has_period(&self, start_ms: u64, context: &LimitContext<'_>) -> bool {
        let mut periods = self.advanced(context).periods();
        periods.any(|period| period.start_ms == start_ms)
    }

    /// Replaces the usage. If that replaces any grants, the new number stands for them.
    pub(crate) fn set_used(&mut self, used: u64, context: &LimitContext<'_>) {
        let replaces_grants = self.has_grants() && self.used(context) > 0;
        *self = Self::new(self.unit);
        if used == 0 {
            return;
        }
        self.count(used, context);
        if !replaces_grants && let Some(last) = &mut self.last_grant {
            last.at = context.now.minus_ms(SET_USAGE_AGE_MS);
        }
    }

    /// False if all of the usage was set by an admin.
    pub(crate) fn has_grants(&self) -> bool {
        let is_set = |last: LastGrant| self.current.since.ms_since(last.at) == SET_USAGE_AGE_MS;
        !self.last_grant.is_some_and(is_set)
    }

    /// Makes usage that was set count as granted.
    pub(crate) fn treat_as_granted(&mut self) {
        if !self.has_grants()
            && let Some(last) = &mut self.last_grant
        {
            last.at = self.current.since;
        }
    }

    /// Puts the usage into the period that it would be in if the key had always had its present
    /// calendar. That can end it early, so it must hold no grants that the limit has to bound.
    ///
    /// For example, usage that was set on 5 January lasts until 1 February. Under the reset day 20,
    /// it then lasts until 20 January.
    pub(crate) fn follow_calendar(&mut self, context: &LimitContext<'_>) {
        let (Some(time), Some(last)) = (&context.calendar, self.last_grant) else {
            return;
        };
        let end_ms = period_end_ms(self.unit, time, last.latest_ms);
        if end_ms == self.current.end_ms {
            return;
        }
        if let Some(previous) = self.previous.take().filter(|it| !it.has_ended(time)) {
            self.current.used = self.current.used.max(previous.used);
        }
        self.current.start_ms = period_start_ms(self.unit, time, last.latest_ms).unwrap_or(0);
        self.current.end_ms = end_ms;
        self.keep_until_end(time, context);
    }

    /// Keeps the state until the current period has ended by every correct clock.
    fn keep_until_end(&mut self, time: &CalendarTime<'_>, context: &LimitContext<'_>) {
        let left_ms = self.ms_until_end(self.current, context);
        let keep_ms = left_ms.saturating_add(time.wall.max_error_ms.saturating_mul(2));
        self.ended_at = self.ended_at.max(context.now.plus_ms(keep_ms));
    }

    /// Returns the state with the periods that a grant would now be counted in.
    fn advanced(&self, context: &LimitContext<'_>) -> Self {
        let mut state = self.clone();
        state.advance(context);
        state
    }

    /// Like [`Self::advanced`], but in place.
    fn advance(&mut self, context: &LimitContext<'_>) {
        let Some(time) = context.calendar else {
            let is_live = context.now < self.ended_at;
            if !is_live {
                *self = Self::new(self.unit);
            }
            return;
        };
        if time.wall.is_confirmed {
            self.correct_wrong_clock(&time, context.now);
        }

        self.previous.take_if(|period| period.has_ended(&time));

        let end_ms = period_end_ms(self.unit, &time, time.wall.latest_ms());
        if end_ms <= self.current.end_ms {
            // A stored period never ends earlier, even after a change of the zone.
            return;
        }

        if !self.can_start_period(end_ms, &time) {
            self.current.end_ms = end_ms;
            return;
        }

        // Start a new period. Grants that may belong to the old one still count in both.
        self.previous = Some(self.current)
            .filter(|period| !period.has_ended(&time))
            .map(Box::new);
        let after_last_grant = self.last_grant.map(|last| last.at.plus_ms(1));
        self.current = Period {
            start_ms: period_start_ms(self.unit, &time, time.wall.latest_ms()).unwrap_or(0),
            end_ms,
            used: 0,
            since: context.now.max(after_last_grant.unwrap_or_default()),
        };
    }

    /// Whether the period that ends at `end_ms` may start unused. It always may, unless the zone or
    /// the reset day has changed.
    ///
    /// Suppose that the stored month ends on 1 February, and that the key gets a new reset day:
    ///
    /// | last grant | reset day | January's count lasts until |
    /// |---|---|---|
    /// | 5 January | 5 | 1 February, because the grant is in the first tenth of the new month |
    /// | 28 January | 20 | 1 February, because the new month ends over half a month later |
    /// | 28 January | 2 | 2 February, or moving the day again and again would give a quota daily |
    fn can_start_period(&self, end_ms: u64, time: &CalendarTime<'_>) -> bool {
        let period_ms = self.unit.nominal_ms();
        let has_room = self.previous.is_none();
        let ends_much_later = end_ms - self.current.end_ms >= period_ms / 2;
        // This goes by the last grant, so that it does not matter when the key's next request comes.
        let is_after_first_tenth = |last: LastGrant| {
            let a_tenth_earlier_ms = last.latest_ms.saturating_sub(period_ms / 10);
            period_end_ms(self.unit, time, a_tenth_earlier_ms) >= end_ms
        };
        has_room && (ends_much_later || !self.last_grant.is_some_and(is_after_first_tenth))
    }

    /// Moves grants that were counted under a clock that was ahead to the latest period in which
    /// they can really have happened.
    ///
    /// Suppose that the last grant is dated 9 February, and a minute later a confirmed clock shows
    /// 10 January. The grants then count towards January, and February starts unused.
    fn correct_wrong_clock(&mut self, time: &CalendarTime<'_>, now: SlotTime) {
        let Some(last) = &mut self.last_grant else {
            return;
        };
        // The slot clock never runs fast, so at least this much time has passed since the grant.
        let age_ms = now.ms_since(last.at);
        let latest_ms = time.wall.latest_ms().saturating_sub(age_ms);
        // Two correct clocks differ by up to `2e`, and a confirmed one is within `2e` of those.
        let tolerance_ms = time.wall.max_error_ms.saturating_mul(4) + MIN_CORRECTION_MS;
        if last.latest_ms <= latest_ms.saturating_add(tolerance_ms) {
            return;
        }
        last.latest_ms = latest_ms;
        let end_ms = period_end_ms(self.unit, time, latest_ms).min(self.current.end_ms);
        // While there is a previous period, every grant is counted in it too.
        if let Some(previous) = self.previous.take() {
            self.current = *previous;
        }
        let start_ms = period_start_ms(self.unit, time, latest_ms).unwrap_or(0);
        self.current.start_ms = self.current.start_ms.min(start_ms);
        self.current.end_ms = end_ms;
    }

    fn periods(self) -> impl Iterator<Item = Period> {
        let previous = self.previous.map(|period| *period);
        previous.into_iter().chain([self.current])
    }

    fn periods_mut(&mut self) -> impl Iterator<Item = &mut Period> {
        let previous = self.previous.as_deref_mut();
        previous.into_iter().chain([&mut self.current])
    }

    /// Refunds `permits` from each period that `has_counted` them, and returns how many of them were
    /// still in use. A period that has ended is refunded too, because it may yet be extended.
    fn refund_from(
        &mut self,
        has_counted: impl Fn(&Period) -> bool,
        permits: u64,
        context: &LimitContext<'_>,
    ) -> u64 {
        let live_periods = self.advanced(context).periods().filter(&has_counted);
        let in_use = live_periods.map(|period| period.used).max().unwrap_or(0);
        for period in self.periods_mut().filter(|period| has_counted(period)) {
            period.used = period.used.saturating_sub(permits);
        }
        permits.min(in_use)
    }

    /// The period at whose end the whole quota is available again.
    fn reported_period(&self, context: &LimitContext<'_>) -> Period {
        let state = self.advanced(context);
        let previous = state.previous.filter(|_| state.current.used == 0);
        previous.map_or(state.current, |period| *period)
    }

    /// The time until `period` has certainly ended.
    fn ms_until_end(&self, period: Period, context: &LimitContext<'_>) -> u64 {
        match context.calendar {
            Some(time) => period.end_ms.saturating_sub(time.wall.earliest_ms()),
            None => self.ended_at.ms_since(context.now),
        }
    }
}

impl Counter for CalendarQuota {
    fn used(&self, context: &LimitContext<'_>) -> u64 {
        let periods = self.advanced(context).periods();
        periods.map(|period| period.used).max().unwrap_or(0)
    }

    fn wait_ms(&self, max_used: u64, context: &LimitContext<'_>) -> u64 {
        let periods = self.advanced(context).periods();
        let last_full = periods.filter(|period| period.used > max_used).last();
        last_full.map_or(0, |period| self.ms_until_end(period, context))
    }

    /// The time until the period ends, even if nothing was used in it.
    fn reset_after_ms(&self, context: &LimitContext<'_>) -> u64 {
        self.ms_until_end(self.reported_period(context), context)
    }

    fn resets_at_ms(&self, context: &LimitContext<'_>) -> Option<u64> {
        let has_calendar = context.calendar.is_some();
        has_calendar.then(|| self.reported_period(context).end_ms)
    }

    fn count(&mut self, cost: u64, context: &LimitContext<'_>) {
        // Only the calendar can tell that the stored period is over: a new reset day or zone may
        // have extended it.
        if context.calendar.is_some() {
            self.advance(context);
        }
        for period in self.periods_mut() {
            period.used = period.used.saturating_add(cost);
        }

        let Some(time) = &context.calendar else {
            self.treat_as_granted();
            return;
        };
        let latest_ms = self.last_grant.map_or(0, |last| last.latest_ms);
        self.last_grant = Some(LastGrant {
            at: context.now,
            latest_ms: latest_ms.max(time.wall.latest_ms()),
        });
        self.keep_until_end(time, context);
    }

    fn refund(&mut self, grant: GrantedPermits, context: &LimitContext<'_>) -> u64 {
        self.refund_from(|period| period.since <= grant.at, grant.cost, context)
    }

    fn refund_oldest(&mut self, permits: u64, context: &LimitContext<'_>) -> u64 {
        self.refund_from(|_| true, permits, context)
    }

    /// Empty without a calendar, because the permits can then be of any age.
    fn history(&self, context: &LimitContext<'_>) -> Vec<DatedPermits> {
        let Some(time) = &context.calendar else {
            return Vec::new();
        };
        if self.current.has_ended(time) {
            return Vec::new();
        }
        let current = DatedPermits {
            age_ms: self.current.age_ms(time),
            permits: self.current.used,
        };
        // The previous period has counted the current one's grants too.
        let previous = self.previous.as_ref().filter(|it| !it.has_ended(time));
        let previous = previous.map(|period| DatedPermits {
            age_ms: period.age_ms(time),
            permits: period.used.saturating_sub(current.permits),
        });
        previous.into_iter().chain([current]).collect()
    }

    fn inherit(&mut self, history: &[DatedPermits], _permits: u64, context: &LimitContext<'_>) {
        let Some(time) = &context.calendar else {
            return;
        };
        let max_age_ms = self.advanced(context).current.age_ms(time);
        let in_period = history.iter().filter(|dated| dated.age_ms <= max_age_ms);
        let used = in_period
            .map(|dated| dated.permits)
            .fold(0, u64::saturating_add);
        if used > 0 {
            self.count(used, context);
        }
    }

    /// The state outlives its last grant by a whole period, because a change of the zone or of the
    /// reset day can put that grant in a period that ends later.
    fn expires_at(&self) -> SlotTime {
        let period_ms = self.unit.nominal_ms();
        let keep_ms = period_ms + period_ms / 16;
        let after_last_grant = self.last_grant.map(|last| last.at.plus_ms(keep_ms));
        self.ended_at.max(after_last_grant.unwrap_or_default())
    }
}

/// Returns the time from `age_ms` ago until the period of that moment has certainly ended.
pub(crate) fn ms_to_period_end(unit: CalendarPeriod, time: &CalendarTime<'_>, age_ms: u64) -> u64 {
    let end_ms = period_end_ms(unit, time, time.wall.latest_ms().saturating_sub(age_ms));
    end_ms.saturating_sub(time.wall.earliest_ms().saturating_sub(age_ms))
}

/// Returns the end of the period that contains the Unix time `at_ms`. After the year 9999, periods
/// do not end.
fn period_end_ms(unit: CalendarPeriod, calendar: &CalendarTime<'_>, at_ms: u64) -> u64 {
    let end_ms = try_period_end_ms(unit, calendar, at_ms);
    end_ms.map_or(u64::MAX, |end_ms| end_ms.max(at_ms + 1))
}

fn try_period_end_ms(unit: CalendarPeriod, calendar: &CalendarTime<'_>, at_ms: u64) -> Option<u64> {
    let zone = zone_rules(calendar.zone);
    let at = Timestamp::from_millisecond(at_ms.try_into().ok()?).ok()?;
    let offset = zone.to_offset(at);
    let today = || offset.to_datetime(at).date();
    let first_day = match unit {
        // By the current offset, so that a repeated hour is two periods.
        CalendarPeriod::Minute | CalendarPeriod::Hour => {
            let local_ms = at_ms.checked_add_signed(i64::from(offset.seconds()) * 1000)?;
            return Some(at_ms + unit.nominal_ms() - local_ms % unit.nominal_ms());
        }
        CalendarPeriod::Day => today().tomorrow(),
        CalendarPeriod::Week => today().nth_weekday(1, jiff::civil::Weekday::Monday),
        CalendarPeriod::Month => next_reset_day(today(), calendar.reset_day),
        CalendarPeriod::Year => today().last_of_year().tomorrow(),
    };
    // A midnight that daylight saving time skips resolves to the first moment of that day.
    let end = zone.to_timestamp(first_day.ok()?.into()).ok()?;
    end.as_millisecond().try_into().ok()
}

/// Returns the start of the period that contains the Unix time `at_ms`, unless that is out of range.
fn period_start_ms(unit: CalendarPeriod, calendar: &CalendarTime<'_>, at_ms: u64) -> Option<u64> {
    let zone = zone_rules(calendar.zone);
    let at = Timestamp::from_millisecond(at_ms.try_into().ok()?).ok()?;
    let today = zone.to_datetime(at).date();
    let first_day = match unit {
        CalendarPeriod::Minute | CalendarPeriod::Hour => {
            return try_period_end_ms(unit, calendar, at_ms)?.checked_sub(unit.nominal_ms());
        }
        CalendarPeriod::Day => Ok(today),
        CalendarPeriod::Week => today.checked_sub(today.weekday().to_monday_zero_offset().days()),
        CalendarPeriod::Month => last_reset_day(today, calendar.reset_day),
        CalendarPeriod::Year => Ok(today.first_of_year()),
    };
    let start = zone.to_timestamp(first_day.ok()?.into()).ok()?;
    start.as_millisecond().try_into().ok()
}

fn next_reset_day(today: Date, reset_day: u8) -> Result<Date, jiff::Error> {
    match reset_day_in_month_of(today, reset_day)? {
        date if date > today => Ok(date),
        _ => reset_day_in_month_of(today.checked_add(1.month())?, reset_day),
    }
}

fn last_reset_day(today: Date, reset_day: u8) -> Result<Date, jiff::Error> {
    let next = next_reset_day(today, reset_day)?;
    reset_day_in_month_of(next.checked_sub(1.month())?, reset_day)
}

fn reset_day_in_month_of(date: Date, reset_day: u8) -> Result<Date, jiff::Error> {
    let day = reset_day.clamp(1, 31).cast_signed();
    Date::new(date.year(), date.month(), day.min(date.days_in_month()))
}

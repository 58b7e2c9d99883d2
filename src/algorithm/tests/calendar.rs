use proptest::prelude::*;
use ratelimit_core::policy::{TimeZone, zone_rules};

use super::{DAY, GrantLog, HOUR, Key, MINUTE, Step, any_step, unix_ms};

proptest! {
    /// Every step has another owner, whose wall clock is off by up to `error_ms`. With an error of
    /// zero, the two bounds coincide and the quota is exact.
    #[test]
    fn a_quota_holds_in_every_true_period_and_denies_only_near_a_full_one(
        limit in 10..40u64,
        error_ms in prop::sample::select(vec![0, 1000, 10_000u64]),
        steps in prop::collection::vec((1..15u64, 0..=2u64, any::<bool>(), any_step()), 1..60),
    ) {
        let mut key = Key::new(&format!("{limit}/calendar-minute"));
        key.clocks.wall.max_error_ms = error_ms;
        let mut log = GrantLog::default();
        let mut now = key.clocks.wall.unix_ms;
        for (wait_s, skew, slot_clock_paused, step) in steps {
            key.wait(if slot_clock_paused { 1 } else { wait_s * 1000 });
            now += wait_s * 1000;
            key.clocks.wall.unix_ms = now - error_ms + skew * error_ms;
            match step {
                Step::Settle(which, actual) => log.settle(&mut key, which, actual, now),
                Step::Reserve(cost) => {
                    let fits = |at: u64, margin: u64| {
                        let start = at - at % MINUTE;
                        let times = start - margin..start + MINUTE + margin;
                        // A refund can miss a period that has ended, but not for every clock.
                        let used = if start + MINUTE <= now {
                            log.sum(times, |entry| entry.gross)
                        } else {
                            log.sum(times, |entry| entry.net)
                        };
                        used + cost <= limit
                    };
                    let margin = 2 * error_ms;
                    let may = fits(now, 0);
                    let must = fits(now - margin, margin) && fits(now + margin, margin);
                    let granted = log.reserve(&mut key, cost, now);
                    prop_assert!(if granted { may } else { !must }, "granted: {}", granted);
                }
            }
        }
    }
}

/// A reset day, and a zone's offset from UTC in hours.
fn any_calendar() -> impl Strategy<Value = (u8, i8)> {
    (1..=31u8, -12..=12i8)
}

fn set_calendar(key: &mut Key, (reset_day, offset): (u8, i8)) {
    key.clocks.reset_day = reset_day;
    let zone = TimeZone::cached(&format!("Etc/GMT{offset:+}"));
    key.clocks.zone = zone.unwrap().clone();
}

proptest! {
    /// The adversary takes each quota in one of several calendars, and picks the one in which the
    /// next quota comes soonest. A charge of one permit stores a period while the key is denied.
    #[test]
    fn moving_the_reset_day_or_the_zone_gains_about_two_quotas_a_period_at_most(
        (unit, period_ms) in prop::sample::select(vec![("day", DAY), ("month", 28 * DAY)]),
        error_ms in prop::sample::select(vec![0, 5000, MINUTE]),
        moves in prop::collection::vec(
            (prop::collection::vec(any_calendar(), 1..12), 0..10u64, 0..=2u64),
            80,
        ),
    ) {
        const MOST_OF_THE_QUOTA: u64 = 600;
        let mut key = Key::new(&format!("1000/calendar-{unit}"));
        key.clocks.wall.max_error_ms = error_ms;
        let mut now = key.clocks.wall.unix_ms;
        let mut granted_at = Vec::new();
        for (calendars, wait_percent, skew) in moves {
            let wait_ms = 1 + period_ms * wait_percent / 100;
            key.wait(wait_ms);
            now += wait_ms;
            key.clocks.wall.unix_ms = now - error_ms + skew * error_ms;

            let outcomes = calendars.into_iter().map(|calendar| {
                let mut key = key.clone();
                set_calendar(&mut key, calendar);
                let is_granted = key.check(MOST_OF_THE_QUOTA).granted;
                key.charge(1);
                (is_granted, key)
            });
            let best = outcomes.min_by_key(|(is_granted, key)| {
                (!is_granted, key.peek(MOST_OF_THE_QUOTA).retry_after_ms)
            });
            let (is_granted, moved) = best.unwrap();
            key = moved;
            granted_at.extend(is_granted.then_some(now));
        }

        // The first of four quotas can come at the very end of its period.
        for four in granted_at.windows(4) {
            prop_assert!(four[3] - four[0] > period_ms * 88 / 100, "{:?}", four);
        }
    }

    #[test]
    fn after_an_upgrade_the_old_usage_ends_with_the_old_month(
        old_calendar in any_calendar(),
        upgrade_after_ms in 0..400 * DAY,
        // The billing system may be in a zone where it is still yesterday.
        billing_lag_ms in 0..DAY,
        idle_percent in 0..100u64,
        error_ms in prop::sample::select(vec![0, 5000, MINUTE]),
    ) {
        let mut key = Key::new("1000/calendar-month");
        set_calendar(&mut key, old_calendar);
        key.clocks.wall.max_error_ms = error_ms;
        key.wait(upgrade_after_ms);
        let old_month_ms = key.check(1000).reset_after_ms;

        let billed_ms = key.clocks.wall.unix_ms - billing_lag_ms;
        let billed_at = jiff::Timestamp::from_millisecond(billed_ms.cast_signed()).unwrap();
        let billing_day = zone_rules(&key.clocks.zone).to_datetime(billed_at).day();
        key.clocks.reset_day = billing_day.cast_unsigned();
        key.change_limits("2000/calendar-month");

        let idle_ms = old_month_ms * idle_percent / 100;
        key.wait(idle_ms);
        prop_assert_eq!(key.check(700).remaining, 300);
        key.wait(old_month_ms - idle_ms);
        prop_assert!(key.used()[0] <= 700, "{:?}", key);
    }
}

#[test]
fn a_new_period_beside_the_old_one_counts_what_is_granted_from_then_on() {
    // The last grant is in the new period's first tenth, or that ends half a month later.
    for (today, reset_day) in [(5, 5), (28, 28), (28, 20)] {
        let mut key = Key::at(&format!("2024-01-{today:02}T00:00Z"), "1000/calendar-month");
        key.check(1000);
        key.clocks.reset_day = reset_day;
        key.change_limits("2000/calendar-month");
        assert!(key.check(1000).granted);
        key.assert_denied_for(1, (32 - today) * DAY);

        key.wait_until("2024-02-01T00:00Z");
        assert!(key.check(1000).granted);
        key.assert_denied_for(1, u64::from(reset_day - 1) * DAY);
    }
}

#[test]
fn periods_end_by_the_calendar_of_their_zone() {
    #[rustfmt::skip]
    let cases = [
        ("minute", "UTC", 1, "2024-01-10T12:00:59.999Z", "2024-01-10T12:01Z"),
        ("hour", "Asia/Kolkata", 1, "2024-01-10T10:10+05:30", "2024-01-10T11:00+05:30"),
        // Daylight saving time starts: a skipped hour, and a day of 23 hours.
        ("hour", "Europe/Berlin", 1, "2024-03-31T01:30+01:00", "2024-03-31T03:00+02:00"),
        ("day", "Europe/Berlin", 1, "2024-03-31T00:00+01:00", "2024-04-01T00:00+02:00"),
        // It ends: the repeated hour is two periods, and the day has 25 hours.
        ("hour", "Europe/Berlin", 1, "2024-10-27T02:30+02:00", "2024-10-27T02:00+01:00"),
        ("hour", "Europe/Berlin", 1, "2024-10-27T02:30+01:00", "2024-10-27T03:00+01:00"),
        ("day", "Europe/Berlin", 1, "2024-10-27T00:00+02:00", "2024-10-28T00:00+01:00"),
        // Midnight is skipped, postponed, and repeated.
        ("day", "America/Santiago", 1, "2024-09-07T12:00-04:00", "2024-09-08T01:00-03:00"),
        ("day", "America/Santiago", 1, "2024-04-06T23:30-03:00", "2024-04-07T00:00-04:00"),
        ("day", "America/Havana", 1, "2024-11-02T12:00-04:00", "2024-11-03T00:00-04:00"),
        ("day", "America/Havana", 1, "2024-11-03T00:30-04:00", "2024-11-04T00:00-05:00"),
        // A Sunday and a Monday.
        ("week", "UTC", 1, "2024-12-29T23:59Z", "2024-12-30T00:00Z"),
        ("week", "UTC", 1, "2024-12-30T00:00Z", "2025-01-06T00:00Z"),
        // A leap year.
        ("day", "UTC", 1, "2024-02-28T12:00Z", "2024-02-29T00:00Z"),
        ("month", "UTC", 1, "2024-02-29T12:00Z", "2024-03-01T00:00Z"),
        ("year", "Asia/Tokyo", 1, "2024-01-01T00:00+09:00", "2025-01-01T00:00+09:00"),
        // Reset days.
        ("month", "UTC", 15, "2024-12-14T23:59Z", "2024-12-15T00:00Z"),
        ("month", "UTC", 15, "2024-12-15T00:00Z", "2025-01-15T00:00Z"),
        ("month", "UTC", 31, "2024-01-31T00:00Z", "2024-02-29T00:00Z"),
        ("month", "UTC", 31, "2025-02-10T00:00Z", "2025-02-28T00:00Z"),
        ("month", "UTC", 31, "2025-02-28T00:00Z", "2025-03-31T00:00Z"),
    ];
    for (period, zone, reset_day, start, end) in cases {
        let mut key = Key::at(start, &format!("1/calendar-{period}"));
        (key.clocks.zone, key.clocks.reset_day) = (zone.parse().unwrap(), reset_day);
        let left_ms = unix_ms(end) - unix_ms(start);
        assert_eq!(key.check(1).reset_after_ms, left_ms, "{period} {start}");
        key.assert_denied_for(1, left_ms);
    }
}

#[test]
fn a_grant_near_a_boundary_counts_in_both_periods() {
    let mut key = Key::at("2024-01-10T23:00Z", "10/calendar-day");
    key.clocks.wall.max_error_ms = 1000;
    key.check(6);
    key.wait_until("2024-01-10T23:59:59Z");
    assert_eq!(key.check(3).remaining, 1);
    key.assert_denied_for(2, 2000);
    key.wait(2000);
    assert_eq!(key.used(), [3]);
}

#[test]
fn a_wall_clock_that_steps_back_reopens_no_period() {
    let mut key = Key::new("10/calendar-day");
    key.check(10);
    key.clocks.wall.unix_ms -= DAY;
    assert_eq!(key.peek(1).retry_after_ms, DAY + 12 * HOUR);

    // Forwards into the next day, and back: that day's count applies until it has ended.
    key.clocks.wall.unix_ms += 2 * DAY;
    assert!(key.check(10).granted);
    for days_back in [1, 0] {
        let mut key = key.clone();
        key.clocks.wall.unix_ms -= days_back * DAY;
        assert_eq!(key.peek(1).retry_after_ms, days_back * DAY + 12 * HOUR);
    }
}

#[test]
fn a_step_forwards_that_counts_nothing_is_forgotten() {
    let mut key = Key::new("10/calendar-day");
    key.check(10);
    key.clocks.wall.unix_ms += 400 * DAY;
    assert_eq!(key.check(0).remaining, 10);
    key.clocks.wall.unix_ms -= 400 * DAY;
    key.assert_denied_for(1, 12 * HOUR);
}

#[test]
fn a_new_zone_or_reset_day_never_ends_a_period_early() {
    #[rustfmt::skip]
    let cases = [
        // The stored period outlasts the new calendar's.
        ("day", "Asia/Tokyo", 1, "2024-01-11T00:00Z"),
        ("month", "UTC", 15, "2024-02-01T00:00Z"),
        // The new calendar's period ends later, and contains the earlier grants.
        ("day", "America/New_York", 1, "2024-01-11T00:00-05:00"),
        ("month", "UTC", 5, "2024-02-05T00:00Z"),
    ];
    for (period, zone, reset_day, end) in cases {
        let mut key = Key::new(&format!("10/calendar-{period}"));
        key.check(9);
        key.wait(HOUR);
        (key.clocks.zone, key.clocks.reset_day) = (zone.parse().unwrap(), reset_day);
        assert_eq!(key.check(1).remaining, 0, "{period} {zone}");
        key.assert_denied_for(1, unix_ms(end) - key.clocks.wall.unix_ms);
    }
}

fn set_used(key: &mut Key, used: u64) {
    key.change_limits("1000/calendar-month");
    let context = key.clocks.context(&key.open);
    key.state.set_used(&[Some(used)], &context);
}

/// Changes the calendar as an override does.
fn override_calendar(key: &mut Key, calendar: (u8, i8), is_enforced: bool) {
    set_calendar(key, calendar);
    let context = key.clocks.context(&key.open);
    key.state.follow_calendar(is_enforced, &context);
}

proptest! {
    #[test]
    fn the_order_of_a_keys_calendar_and_its_usage_does_not_matter(
        calendar in any_calendar(),
        start_hours in 0..40 * 24u64,
        pause_hours in 0..30 * 24u64,
        is_enforced: bool,
    ) {
        let [mut usage_first, mut calendar_first] = [true, false].map(|is_usage_first| {
            let mut key = Key::new("1000/calendar-month");
            key.wait(start_hours * HOUR);
            if !is_usage_first {
                override_calendar(&mut key, calendar, is_enforced);
            }
            set_used(&mut key, 900);
            if !is_enforced {
                key.check(1);
            }
            key.wait(pause_hours * HOUR);
            if is_usage_first {
                override_calendar(&mut key, calendar, is_enforced);
            }
            key
        });
        for _ in 0..70 {
            prop_assert_eq!(usage_first.check(20), calendar_first.check(20));
            usage_first.wait(DAY);
            calendar_first.wait(DAY);
        }
    }
}

#[test]
fn setting_the_usage_lets_no_grant_end_early() {
    let histories: [fn(&mut Key); 4] = [
        |key| {
            set_used(key, 999);
            key.check(1);
        },
        |key| {
            key.check(1);
            set_used(key, 1000);
        },
        // The grant is made under another plan.
        |key| {
            set_used(key, 999);
            key.change_limits("1/s burst 5");
            key.check(1);
            key.change_limits("1000/calendar-month");
        },
        // The grants were lost.
        |key| {
            set_used(key, 1000);
            let now = key.clocks.now;
            key.state.exempt(key.limits.as_slice()[0], now, now);
        },
    ];
    for history in histories {
        let mut key = Key::new("1000/calendar-month");
        history(&mut key);
        override_calendar(&mut key, (11, 0), true);
        key.assert_denied_for(1, unix_ms("2024-02-01T00:00Z") - key.clocks.wall.unix_ms);
    }
}

#[test]
fn a_refund_of_yesterdays_grant_returns_nothing_today() {
    let mut key = Key::new("10/calendar-day");
    key.reserve(1, 5, DAY);
    // The slot clock was paused, so the two grants have the same slot time.
    key.clocks.wall.unix_ms += DAY;
    key.check(7);
    assert!(key.settle(1, 0));
    assert_eq!(key.used(), [7]);
}

#[test]
fn only_a_confirmed_clock_shortens_a_period_that_a_wrong_clock_has_stored() {
    for (period, error_ms, left_ms) in [("minute", 30 * DAY, MINUTE), ("day", 400 * DAY, 12 * HOUR)]
    {
        let mut key = Key::new(&format!("3/calendar-{period}"));
        key.clocks.wall.unix_ms += error_ms;
        key.check(3);
        key.clocks.wall.unix_ms -= error_ms;
        assert_eq!(key.peek(1).retry_after_ms, error_ms + left_ms, "{period}");

        key.clocks.wall.is_confirmed = true;
        key.assert_denied_for(1, left_ms);
        key.wait(left_ms);
        assert!(key.check(3).granted, "{period}");
    }
}

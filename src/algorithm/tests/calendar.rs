use proptest::prelude::*;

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

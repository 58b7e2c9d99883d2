use proptest::prelude::*;
use strum::VariantArray;

use super::*;

#[test]
fn limits_parse_and_display() {
    let cases = [
        ("100/min", 100, 60_000, "100/min"),
        ("1000/hour", 1000, 3_600_000, "1000/hour"),
        ("1_000 / h", 1000, 3_600_000, "1000/hour"),
        ("100 per minute", 100, 60_000, "100/min"),
        ("10 PER 5 Seconds", 10, 5000, "10/5s"),
        ("2perday", 2, 86_400_000, "2/day"),
        ("3/2 hours", 3, 7_200_000, "3/2hour"),
        ("100/week", 100, 604_800_000, "100/week"),
        ("9 per 2 Weeks", 9, 1_209_600_000, "9/2week"),
        ("9/5 mins", 9, 300_000, "9/5min"),
        ("5/30s", 5, 30_000, "5/30s"),
        ("5/90s", 5, 90_000, "5/90s"),
        ("1/60s", 1, 60_000, "1/min"),
        ("7/1500ms", 7, 1500, "7/1500ms"),
        (
            "18446744073709551615/day",
            u64::MAX,
            86_400_000,
            "18446744073709551615/day",
        ),
    ];
    for (text, permits, window_ms, displayed) in cases {
        let limit: Limit = text.parse().unwrap();
        assert_eq!(
            (limit.permits(), limit.window_ms()),
            (permits, window_ms),
            "{text}"
        );
        assert_eq!(limit.to_string(), displayed);
        assert_eq!(displayed.parse::<Limit>().unwrap(), limit);
    }
}

#[test]
fn every_kind_parses_and_displays() {
    use LimitKind::{CalendarQuota, Concurrency, TokenBucket};
    #[rustfmt::skip]
    let cases = [
        ("10/s burst 50", TokenBucket, 50, 5000, "10/s burst 50"),
        ("3 per 2 seconds BURST 1_000", TokenBucket, 1000, 666_667, "3/2s burst 1000"),
        ("5000/s burst 1", TokenBucket, 1, 1, "5000/s burst 1"),
        ("1/day burst 366", TokenBucket, 366, MAX_WINDOW_MS, "1/day burst 366"),
        ("1_000/calendar-day", CalendarQuota, 1000, 86_400_000, "1000/calendar-day"),
        ("5 per Calendar Hour", CalendarQuota, 5, 3_600_000, "5/calendar-hour"),
        ("8 concurrent", Concurrency, 8, 0, "8 concurrent"),
        (" 16_384 Concurrent ", Concurrency, MAX_CONCURRENT, 0, "16384 concurrent"),
    ];
    for (text, kind, permits, window_ms, displayed) in cases {
        let limit: Limit = text.parse().unwrap();
        let parsed = (limit.kind(), limit.permits(), limit.window_ms());
        assert_eq!(parsed, (kind, permits, window_ms), "{text}");
        assert_eq!(limit.to_string(), displayed);
    }
}

#[test]
fn invalid_limits_report_the_reason() {
    #[rustfmt::skip]
    let cases = [
        ("100", "`100` is not a limit; write one like \"100/min\", \"10/s burst 50\""),
        ("", "`` is not a limit"),
        ("concurrent", "`concurrent` is not a limit"),
        ("8 concurrent/s", "`8 concurrent/s` is not a limit"),
        ("10/s burst", "`10/s burst` is not a limit"),
        ("burst 5", "`burst 5` is not a limit"),
        ("0/min", "`0` is not a number of permits; expected a whole number of at least 1"),
        ("-1/min", "`-1` is not a number of permits"),
        ("18446744073709551616/min", "`18446744073709551616` is not a number of permits"),
        ("1/s burst 0", "`0` is not a number of permits"),
        ("0 concurrent", "`0` is not a number of permits"),
        ("10/fortnight", "`fortnight` is not a unit of time; expected ms, s, min, hour, day or week"),
        ("10/M", "`M` is not a unit of time"),
        ("10 per month", "`month` has no fixed length; write 30day for a sliding window, or calendar-month"),
        ("10/2years", "`years` has no fixed length; write 365day for a sliding window, or calendar-year"),
        ("10/calendar-second", "`calendar-second` is not a calendar period; expected calendar-minute"),
        ("10/2calendar-day", "`2calendar-day` is not a calendar period"),
        ("10/calendar-day burst 5", "`10/calendar-day` cannot have a burst; only a rate can"),
        ("8 concurrent burst 5", "`8 concurrent` cannot have a burst"),
        ("1/day burst 367", "a burst of 367 takes more than 366 days to refill; lower it"),
        ("1/day burst 18446744073709551615", "a burst of 18446744073709551615 takes more"),
        ("16385 concurrent", "a concurrency limit can be at most 16384, not 16385"),
        ("1/s, Blocked", "`blocked` must stand alone"),
        ("1/s, 2/s, 3/s, 4/s, 5/s", "expected 1 to 4 limits, not 5"),
        ("10/0s", "the window `0s` is out of bounds; it must be from 1 ms to 366 days"),
        ("10/367d", "the window `367d` is out of bounds"),
        ("10/99999999999999999999s", "the window `99999999999999999999s` is out of bounds"),
    ];
    for (text, expected) in cases {
        let message = text.parse::<Limits>().unwrap_err().to_string();
        assert!(message.starts_with(expected), "{text}: {message}");
    }
}

#[test]
fn a_comma_in_a_number_is_rejected_with_the_right_spelling() {
    #[rustfmt::skip]
    let cases = [
        ("1,000/day", "`1,000/day` has a comma in a number; write `1000/day`"),
        ("10/s, 1,500,000 per day", "write `1500000 per day`"),
        ("10/s,1,500/day;5/min", "write `1500/day`"),
        ("10/s burst 1,500", "write `10/s burst 1500`"),
        ("10/s burst 1,500, 100/min", "write `10/s burst 1500`"),
        ("10/s burst 50,100/min,1,500/day", "write `1500/day`"),
        ("1,000 concurrent", "write `1000 concurrent`"),
        ("5/1,500ms", "write `5/1500ms`"),
        // Without the comma, these would be a different limit, or none.
        ("1,5/s", "`1,5` is not a number of permits"),
        ("1,000/fortnight", "`1,000` is not a number of permits"),
    ];
    for (text, expected) in cases {
        let message = text.parse::<Limits>().unwrap_err().to_string();
        assert!(message.contains(expected), "{text}: {message}");
    }

    let two: Limits = "10/s burst 50,100/min".parse().unwrap();
    assert_eq!(two.to_strings(), ["10/s burst 50", "100/min"]);
}

fn any_raw_limit() -> impl Strategy<Value = RawLimit> {
    let number = || (any::<u64>(), 0..64u32).prop_map(|(number, shift)| number >> shift);
    let period = prop::sample::select(CalendarPeriod::VARIANTS);
    (0..4, number(), number(), number(), period).prop_map(
        |(kind, permits, period_ms, burst, period)| match kind {
            0 => RawLimit::window(permits, period_ms),
            1 => RawLimit::TokenBucket {
                permits,
                period_ms,
                burst,
            },
            2 => RawLimit::CalendarQuota { permits, period },
            _ => RawLimit::Concurrency { permits },
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn valid_limits_round_trip_through_their_text_and_wire_forms(raw in any_raw_limit()) {
        if let Ok(limit) = Limit::try_from(raw) {
            prop_assert_eq!(RawLimit::from(limit), raw);
            prop_assert_eq!(limit.to_string().parse::<Limit>(), Ok(limit));
        }
    }

    #[test]
    fn any_text_is_rejected_or_round_trips(
        text in "([0-9_]{1,21}|/|per|burst|concurrent|calendar-|day|month|s|,| |İ|\\PC){0,7}",
    ) {
        if let Ok(limits) = text.parse::<Limits>() {
            prop_assert_eq!(limits.to_string().parse::<Limits>(), Ok(limits));
        }
    }
}

#[test]
fn a_concurrency_limit_does_not_bound_the_cost() {
    let limits: Limits = "2 concurrent, 1/s burst 50, 90/calendar-day"
        .parse()
        .unwrap();
    assert_eq!(
        (limits.min_permits(), limits.smallest().permits()),
        (50, 50)
    );
    let kinds = LimitKind::VARIANTS.iter();
    let contained: Vec<_> = kinds.map(|&kind| limits.contains(kind)).collect();
    assert_eq!(contained, [false, true, true, true]);
}

#[test]
fn time_zones_parse_from_their_iana_names() {
    for name in ["UTC", "Europe/Berlin"] {
        assert_eq!(name.parse::<TimeZone>().unwrap().to_string(), name);
    }
    for name in ["", "Berlin", "+01:00", "Etc/Unknown", "../UTC"] {
        let message = name.parse::<TimeZone>().unwrap_err().to_string();
        assert!(message.contains("is not a time zone"), "{message}");
    }
}

#[test]
fn exact_overrides_take_precedence_over_prefixes_and_the_default() {
    let limits = |text: &str| Limits::from(text.parse::<Limit>().unwrap());
    let mut policy = Policy::new(limits("1/s"));
    policy.prefixes.insert("ip:".into(), limits("2/s"));
    policy.prefixes.insert("ip:10.".into(), limits("3/s"));
    policy.exact.insert("ip:10.0.0.1".into(), limits("4/s"));
    for (key, expected) in [
        ("user", "1/s"),
        ("ip:1", "2/s"),
        ("ip:10.0.0.2", "3/s"),
        ("ip:10.0.0.1", "4/s"),
    ] {
        assert_eq!(policy.limits_for(key).to_string(), expected, "{key}");
    }
}

#[test]
fn the_longest_range_comes_between_exact_overrides_and_prefixes() {
    let limits = |text: &str| text.parse::<Limits>().unwrap();
    let mut policy = Policy::new(limits("blocked"));
    policy.prefixes.insert("172.".into(), limits("1/s"));
    policy.prefixes.insert("172.20.1.".into(), limits("2/s"));
    for (range, text) in [("172.16.0.0/12", "3/s"), ("172.20.0.0/16", "4/s")] {
        policy.ranges.insert(range.parse().unwrap(), limits(text));
    }
    policy
        .exact
        .insert("172.20.0.1".into(), limits("unlimited"));
    for (key, expected) in [
        ("173.0.0.1", "blocked"),
        ("172.32.0.0", "1/s"),
        ("172.31.255.255", "3/s"),
        ("172.20.1.1", "4/s"),
        ("172.20.0.1", "unlimited"),
    ] {
        assert_eq!(policy.limits_for(key).to_string(), expected, "{key}");
    }
}

#[test]
fn several_limits_parse_from_one_string() {
    let parse = |text: &str| text.parse::<Limits>().map(|limits| limits.to_string());
    for text in ["1/s;20 per hour", "1/second, 20/hour", "1/s | 20/h"] {
        assert_eq!(parse(text).unwrap(), "1/s, 20/hour");
    }
}

#[test]
fn constructors_agree_with_the_text_form() {
    let from_duration = Limit::new(5, Duration::from_micros(1500)).unwrap();
    for (limit, text) in [
        (Limit::per_second(1), "1/s"),
        (Limit::per_minute(2), "2/min"),
        (Limit::per_hour(3), "3/hour"),
        (Limit::per_day(4), "4/day"),
        (from_duration, "5/2ms"),
    ] {
        assert_eq!(text.parse(), Ok(limit));
    }
    let no_permits = Limit::new(0, Duration::from_secs(1));
    assert!(matches!(no_permits, Err(LimitError::Permits { .. })));
    for window in [
        Duration::ZERO,
        Duration::from_hours(367 * 24),
        Duration::MAX,
    ] {
        let result = Limit::new(1, window);
        assert!(
            matches!(result, Err(LimitError::Window { .. })),
            "{window:?}"
        );
    }
}

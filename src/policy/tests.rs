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
fn invalid_limits_report_the_reason() {
    type Expected = fn(&LimitError) -> bool;
    let cases: &[(&str, Expected)] = &[
        ("100", |e| matches!(e, LimitError::Syntax { .. })),
        ("", |e| matches!(e, LimitError::Syntax { .. })),
        ("0/min", |e| matches!(e, LimitError::Permits { .. })),
        ("-1/min", |e| matches!(e, LimitError::Permits { .. })),
        ("18446744073709551616/min", |e| {
            matches!(e, LimitError::Permits { .. })
        }),
        ("10/fortnight", |e| matches!(e, LimitError::Unit { .. })),
        ("10/M", |e| matches!(e, LimitError::Unit { .. })),
        ("10 per month", |e| {
            matches!(e, LimitError::CalendarUnit { .. })
        }),
        ("blocked", |e| matches!(e, LimitError::NotAlone { .. })),
        ("10/0s", |e| matches!(e, LimitError::Window { .. })),
        ("10/367d", |e| matches!(e, LimitError::Window { .. })),
        ("10/99999999999999999999s", |e| {
            matches!(e, LimitError::Window { .. })
        }),
    ];
    for (text, expected) in cases {
        let error = text.parse::<Limit>().unwrap_err();
        assert!(expected(&error), "{text}: {error:?}");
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
    assert_eq!(
        parse("1/s;2/s;3/s;4/s;5/s"),
        Err(LimitError::Count { count: 5 })
    );
    assert!(matches!(
        parse("1/s; unlimited"),
        Err(LimitError::NotAlone { .. })
    ));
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
        Duration::from_secs(367 * 86_400),
        Duration::MAX,
    ] {
        let result = Limit::new(1, window);
        assert!(
            matches!(result, Err(LimitError::Window { .. })),
            "{window:?}"
        );
    }
}

use std::collections::BTreeSet;
use std::time::Duration;

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::sample::select;
use ratelimit_core::policy::descriptors::{
    DescriptorRule, DomainRules, EntryMatch, Hits, KeyTemplate, RuleAction, ValueMatch,
};
use ratelimit_core::policy::{
    CalendarPeriod, Durability, Limit, Limits, MAX_CONCURRENT, MAX_LIMITS, MAX_WINDOW_MS,
    OnFailure, Policy, TimeZone,
};
use ratelimit_core::types::HeaderStyle;
use strum::VariantArray;

use super::*;
use crate::Severity;
use crate::diagnostic::summarize;

fn parse_text(text: &str) -> Result<Validated<PolicySet>, ConfigError> {
    PolicyFile::parse("f", text)
}

fn limits(text: &str) -> Limits {
    Limits::new(text.split(',').map(|text| text.parse().unwrap()).collect()).unwrap()
}

/// Asserts that `text` has exactly the `expected` diagnostics. In those, `...` matches any text.
#[track_caller]
fn assert_diagnostics(text: &str, expected: &[&str]) {
    let actual = summarize(parse_text(text));
    let matches = |(actual, expected): (&String, &&str)| match expected.split_once("...") {
        Some((start, end)) => actual.starts_with(start) && actual.ends_with(end),
        None => actual == expected,
    };
    assert!(
        actual.len() == expected.len() && actual.iter().zip(expected).all(matches),
        "{text}\nexpected {expected:#?}\nfound {actual:#?}"
    );
}

#[test]
fn parses_every_policy_key() {
    let parsed = parse_text(
        r#"
        max_policies = 7
        allow_inline_limits = true
        policy.upload.limit = "1_000_000_000/day"
        [policy.api]
        limits = ["10/s", "1000/hour"]
        on_failure = "allow"
        durability = "fsync"
        shadow = true
        timezone = "europe/berlin"
        block_for = "10min"
        max_ttl = "90s"
        store_keys = true
        [policy.api.tier]
        free = "10/s burst 50"
        pro = ["500/calendar-month", "8 concurrent"]
        [policy.api.override]
        "key:partner-7" = "5000/min"
        "ip:10.*" = ["9/s", "9/min"]
        'five\*' = "5/s"
        "#,
    )
    .unwrap();
    let mut api = Policy::new(limits("10/s,1000/hour"));
    api.on_failure = OnFailure::Allow;
    api.durability = Some(Durability::Fsync);
    api.shadow = true;
    api.timezone = "Europe/Berlin".parse().unwrap();
    api.block_for = Some(Duration::from_secs(600));
    api.max_ttl = Some(Duration::from_secs(90));
    api.store_keys = true;
    api.tiers.insert("free".into(), limits("10/s burst 50"));
    api.tiers
        .insert("pro".into(), limits("500/calendar-month,8 concurrent"));
    api.exact.insert("key:partner-7".into(), limits("5000/min"));
    api.exact.insert("five*".into(), limits("5/s"));
    api.prefixes.insert("ip:10.".into(), limits("9/s,9/min"));
    let upload = Policy::new(limits("1000000000/day"));
    let expected = PolicySet {
        policies: [("api".to_owned(), api), ("upload".to_owned(), upload)].into(),
        max_policies: 7,
        allow_inline_limits: true,
        ..PolicySet::default()
    };
    assert_eq!(parsed.value, expected);
    // 9/s is redundant next to 9/min.
    assert_eq!(parsed.warnings.len(), 1);
}

/// The page is generated from the sample, so a new key needs a comment there.
#[test]
fn the_manual_lists_every_key() {
    let page = include_str!("../../docs/reference/limits-toml.md");
    let section = |heading: &str| {
        let mut sections = page.split("\n## ");
        sections.find(|text| text.starts_with(heading)).unwrap()
    };
    let tables = [
        ("Top level", TOP_LEVEL_KEYS, &["policy", "envoy"][..]),
        ("`[policy.NAME]`", parse::POLICY_KEYS, &["tier", "override"]),
        ("`[[envoy]]`", parse::DOMAIN_KEYS, &["rule"]),
        ("`[[envoy.rule]]`", parse::RULE_KEYS, &[]),
    ];
    for (heading, keys, subtables) in tables {
        let listed: BTreeSet<&str> = section(heading)
            .lines()
            .filter_map(|line| line.strip_prefix("### `")?.strip_suffix('`'))
            .chain(subtables.iter().copied())
            .collect();
        assert_eq!(listed, keys.iter().copied().collect(), "{heading}");
    }
    for key in parse::ENTRY_KEYS {
        let mention = format!("`{key}`");
        assert!(section("`[[envoy.rule]]`").contains(&mention), "{key}");
    }
}

#[test]
fn the_sample_has_no_warnings_and_shows_the_defaults() {
    let sample = include_str!("../../../config/limits.toml");
    let parsed = parse_text(sample).unwrap();
    assert_eq!(parsed.warnings, []);
    let set = parsed.value;
    let default = PolicySet::default();
    assert_eq!(set.max_policies, default.max_policies);
    assert_eq!(set.ipv6_prefix, default.ipv6_prefix);
    assert_eq!(set.allow_inline_limits, default.allow_inline_limits);

    // The policy `api` spells out every key with its default.
    let api = set.policies["api"].clone();
    let mut with_defaults = Policy::new(api.limits.clone());
    with_defaults.exact = api.exact.clone();
    with_defaults.prefixes = api.prefixes.clone();
    assert_eq!(api, with_defaults);
    let only_api = PolicySet {
        policies: [("api".to_owned(), api)].into(),
        ..default
    };
    for rendered in render_policies(&only_api).lines() {
        assert!(sample.lines().any(|line| line == rendered), "{rendered}");
    }

    assert_eq!(set.policies["login"].limits.to_string(), "5/min, 20/hour");
    for (name, policy) in &set.policies {
        assert_eq!(policy.on_failure, OnFailure::Deny, "{name}");
        assert_eq!(policy.durability, None, "{name}");
    }
    assert!(set.policies["search-trial"].shadow);
    assert_eq!(set.policies["export"].shadow_limits, Some(limits("30/min")));
}

#[test]
fn a_policy_and_its_tiers_can_have_shadow_limits() {
    let parsed = parse_text(
        r#"
        [policy.api]
        limits = ["30/min shadow", "9/s", "100/min", "2000/hour", "9000/day"]
        tier.free = "10/min; 500/calendar-month shadow"
        tier.staff = "50/s burst 90 shadow"
        tier.pro = "600/min"
        "#,
    )
    .unwrap();
    let mut api = Policy::new(limits("9/s,100/min,2000/hour,9000/day"));
    api.shadow_limits = Some(limits("30/min"));
    api.tiers = [
        ("free".into(), limits("10/min")),
        ("staff".into(), Limits::UNLIMITED),
        ("pro".into(), limits("600/min")),
    ]
    .into();
    api.tier_shadow_limits = [
        ("free".into(), limits("500/calendar-month")),
        ("staff".into(), limits("50/s burst 90")),
    ]
    .into();
    assert_eq!(parsed.value.policies["api"], api);
    assert_eq!(parsed.warnings, []);
}

#[test]
#[rustfmt::skip]
fn reports_misplaced_and_useless_shadow_limits() {
    assert_diagnostics("[policy.a]\nlimit = '1/s'\noverride.k = ['9/s', '20/min shadow']", &[
        "3:14: error: `20/min shadow` is a shadow limit, which only the limits of a policy or of a tier...",
    ]);
    assert_diagnostics("[policy.a]\nlimits = ['1/s', '8 concurrent shadow']", &[
        "2:18: error: `8 concurrent` cannot be a shadow limit...",
    ]);
    assert_diagnostics("[policy.a]\nlimits = ['1/s shadow', '2/min shadow', '3/hour shadow', '4/day shadow', '5/week shadow']", &[
        "2:10: error: expected at most 4 shadow limits, not 5",
    ]);
    assert_diagnostics("[policy.a]\nlimits = ['1/s', '2/s shadow']", &[
        "2:18: warning: `2/s shadow` has no effect because `1/s` is always reached first...",
    ]);
}

#[test]
fn an_empty_file_causes_a_warning_unless_inline_policies_are_allowed() {
    assert_eq!(parse_text("").unwrap().value, PolicySet::default());
    assert_diagnostics("", &["f: warning: the file defines no policies..."]);
    assert_diagnostics("allow_inline_limits = true", &[]);
}

#[test]
#[rustfmt::skip]
fn reports_syntax_errors_and_unknown_keys() {
    assert_diagnostics("[policy.a]\nlimit = \"1/s\nshadow = 1", &[
        "2:13: error: invalid basic string, expected `\"`",
        "3:10: error: `shadow` must be true or false, not an integer",
    ]);
    assert_diagnostics("[policy.a]\nlimit = \"1/s\"\nlimit = \"2/s\"", &[
        "3:1: error: duplicate key | remove one of the two",
    ]);
    assert_diagnostics("[policy.a]\nlimit = \"1/s\"\n[policy.a]\nshadow = true", &[
        "3:9: error: duplicate key | remove one of the two",
    ]);
    assert_diagnostics("polcy.a.limit = \"1/s\"", &[
        "1:1: error: unknown key `polcy` at the top level | did you mean `policy`?",
    ]);
    assert_diagnostics("limit = \"1/s\"", &[
        "1:1: error: unknown key `limit` at the top level | `limit` belongs in [policy.NAME]",
    ]);
    assert_diagnostics("[policy.a]\nlimit = \"1/s\"\nmax_policies = 3\non-failure = \"deny\"\ncolour = 1", &[
        "3:1: error: unknown key `max_policies` in [policy.a] | `max_policies` belongs at the top level",
        "4:1: error: unknown key `on-failure` in [policy.a] | did you mean `on_failure`?",
        "5:1: error: unknown key `colour` in [policy.a] | expected one of limit, limits, on_failure, durability, tolerance, shadow, timezone, block_for, max_pause, max_ttl, max_keys, store_keys, secret_keys, tier, override",
    ]);
}

#[test]
#[rustfmt::skip]
fn reports_wrong_types_and_values() {
    assert_diagnostics("max_policies = \"12\"\nallow_inline_limits = \"true\"\npolicy = 3", &[
        "1:16: error: `max_policies` must be an integer, not a string | remove the quotes",
        "2:23: error: `allow_inline_limits` must be true or false, not a string | remove the quotes",
        "3:10: error: `policy` must be a table, not an integer",
    ]);
    assert_diagnostics("policy.a.limit = 100\npolicy.b.limit = [\"1/s\"]\npolicy.c.limits = \"1/s\"\npolicy.d.limits = [1]", &[
        "1:18: error: `limit` must be a string, not an integer | add quotes",
        "2:18: error: `limit` must be a string, not an array | for several limits, write `limits = […]`",
        "3:19: error: `limits` must be an array of strings, not a string | for a single limit, write `limit = \"…\"`",
        "4:20: error: `limits` must be an array of strings, not an integer | add quotes",
    ]);
    for text in ["max_policies = 0", "max_policies = 99999999999999999999"] {
        assert_diagnostics(text, &["1:16: error: `max_policies` must be from 1 to 65536"]);
    }
    assert_diagnostics("max_policies = -0x1_0", &["1:16: error: integers with a radix cannot be signed..."]);
    assert_diagnostics("[policy.a]\nlimit = \"1/s\"\non_failure = \"alow\"\ndurability = \"disk\"", &[
        "3:14: error: `on_failure` must be \"deny\" or \"allow\", not \"alow\" | did you mean `allow`?",
        "4:14: error: `durability` must be \"none\", \"process\" or \"fsync\", not \"disk\"",
    ]);
}

#[test]
#[rustfmt::skip]
fn reports_invalid_and_redundant_limits() {
    assert_diagnostics("policy.a.limit = \"100/mim\"", &["1:23: error: invalid limit `100/mim`: ... | did you mean `min`?"]);
    assert_diagnostics("policy.a.limit = \"0/min\"", &["1:19: error: invalid limit `0/min`: ..."]);
    assert_diagnostics("policy.a.limit = \"1/400d\"", &["1:21: error: invalid limit `1/400d`: ..."]);
    assert_diagnostics("policy.a.limit = \"100 a min\"", &["1:18: error: ...\"8 concurrent\""]);
    assert_diagnostics("policy.a.shadow = true", &["1:8: error: missing `limit` in [policy.a] | add `limit = \"100/min\"`"]);
    assert_diagnostics("[policy.a]\n\n[policy.a.override]\nk = \"1/s\"", &["1:1: error: missing `limit` in [policy.a]..."]);
    assert_diagnostics("[policy.a]\nlimit = \"1/s\"\nlimits = [\"2/x\"]", &[
        "3:10: error: [policy.a] has both `limit` and `limits` | move all limits into `limits`",
        "3:14: error: invalid limit `2/x`: ...",
    ]);
    assert_diagnostics("policy.a.limits = []", &["1:19: error: expected 1 to 4 limits, not 0"]);
    assert_diagnostics("policy.a.limits = [\"1/s\", \"2/min\", \"3/hour\", \"4/day\", \"5/30d\"]", &[
        "1:19: error: expected 1 to 4 limits, not 5",
    ]);
    assert_diagnostics("policy.a.limits = [\"10/min\", \"20/min\"]", &[
        "1:30: warning: `20/min` has no effect because `10/min` is always reached first | remove it, or check the numbers",
    ]);
    assert_diagnostics("policy.a.limits = [\"10/min\", \"10/60s\"]", &["1:30: warning: duplicate limit `10/min`..."]);
}

#[test]
#[rustfmt::skip]
fn reports_invalid_names_and_overrides() {
    assert_diagnostics("[policy.\"my api\"]\nlimit = \"1/s\"", &[
        "1:9: error: invalid policy name `my api` | use 1 to 64 ASCII letters, digits, `-`, `_`, `.` or `:`",
    ]);
    assert_diagnostics("max_policies = 1\npolicy.b.limit = \"1/s\"\npolicy.a.limit = \"1/s\"\npolicy.c.limit = \"1/s\"", &[
        "3:8: error: policy `a` exceeds `max_policies` (1) | raise `max_policies` at the top level",
    ]);
    assert_diagnostics("[policy.api]\nlimit = \"1/s\"\n[policy.api.v2]\nlimit = \"1/s\"", &[
        "3:13: error: unknown key `v2` in [policy.api] | quote a name that contains dots: [policy.\"api.v2\"]",
    ]);
    let overrides = |lines: &str| format!("[policy.a]\nlimit = \"1/s\"\n[policy.a.override]\n{lines}");
    assert_diagnostics(&overrides("\"\" = \"1/s\"\n\"*\" = \"2/s\"\nx = 3\ny = \"1/sek\""), &[
        "4:1: error: invalid file override: the pattern is empty",
        "5:1: error: invalid file override: `*` matches every key; change the policy's own limits instead",
        "6:5: error: `override` must be a limit or an array of limits, not an integer | add quotes",
        "7:8: error: invalid limit `1/sek`: ... | did you mean `sec`?",
    ]);
    assert_diagnostics(&overrides("10.0.0.1 = \"1/s\"\nmax_policies = 9"), &[
        "4:1: error: `override` must be a limit or an array of limits, not a table | quote a key that contains dots: \"10.0.0.1\"",
        "5:16: error: `override` must be a limit or an array of limits, not an integer | `max_policies` belongs at the top level",
    ]);
    assert_diagnostics(&overrides("\"ip:10.*.7\" = \"2/s\"\n\"ip:10.*\" = \"2/s\"\n'5\\*' = \"2/s\""), &[
        "4:1: warning: a `*` inside a pattern matches only a literal `*`, so the limiter refuses it unless it is active already | only a final `*` is a wildcard; if your checks send...",
    ]);
    assert_diagnostics(&overrides(&format!("{} = \"1/s\"", "k".repeat(257))), &[
        "4:1: error: invalid file override: the pattern is 257 bytes long; the maximum is 256",
    ]);
}

#[test]
#[rustfmt::skip]
fn reports_mistakes_in_each_type_of_limit() {
    for (limit, expected) in [
        ("9/month", "1:21: error: invalid limit `9/month`: `month` has no fixed length; write 30day..."),
        ("9/calender-month", "1:21: error: ... | did you mean `calendar-month`?"),
        ("9/calendar-weak", "1:21: error: ... | did you mean `calendar-week`?"),
        ("8 concurent", "1:18: error: ... | did you mean `8 concurrent`?"),
        ("99999 concurrent", "1:18: error: a concurrency limit can be at most 16384, not 99999"),
        ("8 concurrent burst 9", "1:19: error: ...cannot have a burst; only a rate can, as in \"10/s burst 50\""),
        ("1/s burst 0", "1:29: error: invalid limit `1/s burst 0`: ..."),
        ("1/day burst 400", "1:18: error: a burst of 400 takes more than 366 days to refill..."),
        ("4 concurrent, 8 concurrent", "1:18: warning: `8 concurrent` has no effect..."),
    ] {
        assert_diagnostics(&format!("policy.a.limit = '{limit}'"), &[expected]);
    }
    assert_diagnostics("policy.a.limits = ['9/s', '5/s burst 20', '99/calendar-day', '4 concurrent']", &[]);
}

#[test]
#[rustfmt::skip]
fn reports_invalid_zones_durations_and_tiers() {
    let policy = |lines: &str| format!("[policy.a]\nlimit = '1/s'\n{lines}");
    for (line, expected) in [
        ("timezone = 'Europe/Berln'", "3:12: error: `Europe/Berln` is not a time zone... | did you mean `Europe/Berlin`?"),
        ("timezone = 'New York'", "3:12: error: ... | did you mean `America/New_York`?"),
        ("timezone = '+02:00'", "3:12: error: `+02:00` is not a time zone..."),
        ("block_for = 600", "3:13: error: `block_for` must be a string, not an integer | write a duration..."),
        ("block_for = '10mim'", "3:13: error: invalid `block_for`: unknown unit `mim` | did you mean `min`?"),
        ("block_for = '0s'", "3:13: error: `block_for` must be from 1ms to 366day..."),
        ("max_ttl = '25h'", "3:11: error: `max_ttl` must be from 1ms to 1day..."),
        ("tiers.pro = '2/s'", "3:1: error: unknown key `tiers` in [policy.a] | did you mean `tier`?"),
        ("tier.'a b' = '2/s'", "3:6: error: invalid tier name `a b` | use 1 to 64..."),
        ("tier.pro = '2/x'", "3:15: error: invalid limit `2/x`..."),
        ("tier.pro = '1,000/day'", "3:13: error: `1,000/day` has a comma in a number; write `1000/day`"),
        ("tier.pro = { limit = '2/s' }", "3:12: error: `pro` must be a limit or an array of limits, not a table | write..."),
    ] {
        assert_diagnostics(&policy(line), &[expected]);
    }
    // An override that is set at run time may have a calendar quota.
    assert_diagnostics(&policy("timezone = 'Asia/Tokyo'"), &[]);
    let tiers = |count| (0..count).map(|n| format!("tier.t{n} = '2/s'")).collect::<Vec<_>>().join("\n");
    assert_diagnostics(&policy(&tiers(256)), &[]);
    assert_diagnostics(&policy(&tiers(258)), &["259:6: error: [policy.a.tier] has more than 256 tiers..."]);
}

#[test]
fn an_envoy_rule_cannot_use_a_policy_with_a_concurrency_limit() {
    let rule = "[[envoy]]\ndomain = 'd'\n[[envoy.rule]]\nmatch = [{ key = 'k' }]\npolicy = 'a'";
    for policy in [
        "limit = '2 concurrent'",
        "limit = '1/s', tier.pro = '2 concurrent'",
        "limit = '1/s', override.k = '2 concurrent'",
    ] {
        let expected = "6:10: error: policy `a` has a concurrency limit...";
        assert_diagnostics(&format!("policy.a = {{ {policy} }}\n{rule}"), &[expected]);
    }
}

#[test]
fn every_time_zone_round_trips() {
    for name in TimeZone::names() {
        let text = format!("policy.a = {{ limit = '1/s', timezone = '{name}' }}");
        let set = parse_text(&text).unwrap().value;
        assert_eq!(parse_text(&render_policies(&set)).unwrap().value, set);
    }
}

#[test]
fn overrides_of_addresses_are_canonical() {
    let parsed = parse_text(
        r#"
        ipv6_prefix = 128
        [policy.a]
        limit = "100 per minute"
        [policy.a.override]
        "172.16.0.0/12" = "10 per second; 500 per hour"
        "::ffff:192.0.2.1" = "unlimited"
        "2001:DB8:0::1" = ["blocked"]
        "10.0.0.1/login" = "1/s"
        "#,
    );
    let parsed = parsed.unwrap();
    assert_eq!(parsed.warnings, []);
    let policy = &parsed.value.policies["a"];
    let prefix = parsed.value.ipv6_prefix;
    for (key, expected) in [
        ("172.31.0.9", "10/s, 500/hour"),
        ("192.0.2.1", "unlimited"),
        ("2001:db8::0001", "blocked"),
        ("2001:db8::2", "100/min"),
        ("10.0.0.1/login", "1/s"),
    ] {
        assert_eq!(
            policy.limits_for(&prefix.group(key)).to_string(),
            expected,
            "{key}"
        );
    }
    assert_eq!(
        parse_text(&render_policies(&parsed.value)).unwrap().value,
        parsed.value
    );
}

#[test]
fn an_override_that_matches_nobody_is_refused_if_an_edit_adds_or_changes_it() {
    let hash = format!("hash:{}-{}", "a".repeat(32), "b".repeat(8));
    for name in [
        "*@spam.example",
        "bot-*@spam.example",
        "10.*.*.*",
        "/api/**",
        "203.0.113.1-203.0.113.20",
        "192.0.2.1,192.0.2.2",
        "198.51.100.7:443",
        "ip:10.0.0.0/8",
        "scraper ",
        "trial-* ",
        " trial-*",
        &hash,
    ] {
        let text = |value| format!("policy.a.limit = '1/s'\npolicy.a.override.'{name}' = {value}");
        let set = |value| parse_text(&text(value)).unwrap().value;
        let plain = set("'blocked'");
        let literal = set("{ limits = 'blocked', literal = true }");
        let empty = PolicySet::default();
        for (old, new, is_accepted) in [
            (&empty, &plain, false),
            (&set("'9/s'"), &plain, false),
            (&literal, &plain, false),
            (&plain, &plain, true),
            (&plain, &literal, true),
            (&empty, &literal, true),
        ] {
            let result = check_file_overrides(old, new, false);
            assert_eq!(result.is_ok(), is_accepted, "{name}: {result:?}");
            assert!(!result.err().unwrap_or_default().contains(name), "{name}");
        }

        let as_first = |text: String| parse(&SourceFile::new("f", &text), Purpose::NewCluster);
        assert!(as_first(text("'blocked'")).is_err(), "{name}");
        let rendered = as_first(render_policies(&literal)).unwrap();
        assert_eq!((rendered.value, rendered.warnings), (literal, Vec::new()));
    }
}

#[test]
#[rustfmt::skip]
fn reports_mistakes_in_a_literal_override() {
    for (line, expected) in [
        ("'a*' = { limits = '2/s', literal = true }", "4:1: error: `literal` does not turn..."),
        ("'10.0.0.0/8' = { limits = '2/s', literal = true }", "4:1: error: `literal` does not turn..."),
        ("'*a' = { limits = '2/s', literal = false }", "4:36: error: `literal` can only be true..."),
        ("'*a' = { literal = true }", "4:...add `limits = \"blocked\"`"),
    ] {
        assert_diagnostics(&format!("[policy.a]\nlimit = '1/s'\n[policy.a.override]\n{line}"), &[expected]);
    }
}

#[test]
#[rustfmt::skip]
fn reports_overrides_of_addresses_that_cannot_match() {
    let overrides = |lines: &str| format!("[policy.a]\nlimit = \"1/s\"\n[policy.a.override]\n{lines}");
    for (key, expected) in [
        ("172.16.0.1/12", "error: invalid file override: the address has bits set beyond its first 12..."),
        ("172.16/12", "error: invalid file override: not an address range..."),
        ("10.0.0.0/33", "error: invalid file override: not an address range..."),
        ("2001:db8::1", "error: invalid file override: it can never match...or raise `ipv6_prefix`"),
        ("2001:db8::/80", "error: invalid file override: it can never match...or raise `ipv6_prefix`"),
        ("ip:10.0.0.0/8", "warning: a range after other text..."),
        ("2001:0db8:*", "warning: a prefix is compared with..."),
    ] {
        assert_diagnostics(&overrides(&format!("'{key}' = '2/s'")), &[&format!("4:1: {expected}")]);
    }
    assert_diagnostics(&overrides("'2001:db8::/64' = '2/s'\n'login|2001:db8::/64' = '2/s'\n'::1' = '2/s'"), &[]);
    assert_diagnostics(&overrides("'10.0.0.1' = '2/s'\n'10.0.0.1/32' = '3/s'"), &[
        "5:1: error: an earlier file override is for the same addresses...",
    ]);
    assert_diagnostics(&overrides("a = 'unlimted'\nb = ['1/s', 'blocked']"), &[
        "4:5: error: `unlimted` is not a limit... | did you mean `unlimited`?",
        "5:14: error: `blocked` must stand alone...",
    ]);
    assert_diagnostics(&format!("ipv6_prefix = 16\n{}", overrides("'2001:db8::1' = '2/s'")), &[
        "1:15: error: `ipv6_prefix` must be from 32 to 128",
    ]);
}

#[test]
fn errors_are_rendered_with_an_excerpt_and_a_hint() {
    let error = parse_text("[policy.api]\nlimt = \"100/min\"\nlimit = 1\n").unwrap_err();
    let expected = "\
f:2:1: error: unknown key `limt` in [policy.api]
  |
2 | limt = \"100/min\"
  | ^^^^
  hint: did you mean `limit`?
f:3:9: error: `limit` must be a string, not an integer
  |
3 | limit = 1
  |         ^
  hint: add quotes";
    assert_eq!(error.to_string(), expected);
}

#[test]
fn the_number_of_diagnostics_is_bounded() {
    let lines: Vec<String> = (0..5000)
        .map(|n| format!("policy.p{n}.limit = \"x\""))
        .collect();
    let Err(ConfigError::Invalid {
        diagnostics,
        omitted,
    }) = parse_text(&lines.join("\n"))
    else {
        panic!("expected an invalid file");
    };
    assert!(diagnostics.len() <= 100);
    assert!(diagnostics.iter().all(|d| d.severity == Severity::Error));
    // One error per limit, and one for the first policy beyond `max_policies`.
    assert_eq!(diagnostics.len() + omitted, 5001);
}

/// Prepends four lines that define the policies `login` and `address`.
fn with_policies(text: &str) -> String {
    format!("[policy.login]\nlimit = \"5/min\"\n[policy.address]\nlimit = \"9/s\"\n{text}")
}

#[test]
fn envoy_rules_map_descriptors_to_actions() {
    let text = with_policies(
        r#"
        [[envoy]]
        domain = "edge"
        headers = "ietf"
        [[envoy.rule]]
        match = [{ key = "generic_key", value = "login" }, { key = "remote_address" }]
        policy = "login"
        key = "{remote_address}"
        [[envoy.rule]]
        match = [{ key = "path", value = "/api/*" }]
        policy = "address"
        [[envoy.rule]]
        match = [{ key = "path", value = "*" }]
        unlimited = true
        [[envoy.rule]]
        match = [{ key = "bot", exact = 'yes*' }]
        blocked = true
        [[envoy]]
        domain = "empty"
        "#,
    );
    let domains = parse_text(&text).unwrap().value.descriptors;
    let edge = domains.domain("edge").unwrap();
    assert_eq!(edge.headers(), HeaderStyle::Ietf);
    let resolve = |entries: &[(&str, &str)]| {
        let rule = edge.find(entries)?;
        let action = match &rule.action {
            RuleAction::Limit { policy, .. } => policy.as_str(),
            RuleAction::Unlimited => "unlimited",
            RuleAction::Blocked => "blocked",
        };
        Some((action, rule.key(entries)))
    };
    let login = [("generic_key", "login"), ("remote_address", "1.2.3.4")];
    assert_eq!(resolve(&login), Some(("login", Some("1.2.3.4".into()))));
    let path = [("path", "/api/a")];
    assert_eq!(resolve(&path), Some(("address", Some("/api/a".into()))));
    assert_eq!(resolve(&[("path", "/")]), Some(("unlimited", None)));
    assert_eq!(resolve(&[("bot", "yes*")]), Some(("blocked", None)));
    assert_eq!(resolve(&[("bot", "yes")]), None);
    assert!(domains.domain("empty").unwrap().rules().is_empty());
    assert!(domains.domain("other").is_none());
}

#[test]
#[rustfmt::skip]
fn reports_invalid_envoy_domains() {
    assert_diagnostics(&with_policies("[envoy]\ndomain = \"a\""), &[
        "5:1: error: `envoy` must be an array of tables ([[envoy]]), not a table",
    ]);
    assert_diagnostics(&with_policies("[[envoy]]\nheaders = \"iet\""), &[
        "5:1: error: missing `domain` in [envoy] | add `domain = \"…\"`",
        "6:11: error: `headers` must be ..., not \"iet\" | did you mean `ietf`?",
    ]);
    assert_diagnostics(&with_policies("[[envoy]]\ndomain = \"\"\nrules = 1\nmax_policies = 9"), &[
        "6:10: error: `domain` is empty",
        "7:1: error: unknown key `rules` in [envoy] | did you mean `rule`?",
        "8:1: error: unknown key `max_policies` in [envoy] | `max_policies` belongs at the top level",
    ]);
    assert_diagnostics(&with_policies("[[envoy]]\ndomain = \"a\"\n[[envoy]]\ndomain = \"a\""), &[
        "8:10: error: duplicate domain `a` | move all its rules under one [[envoy]]",
    ]);
}

#[test]
#[rustfmt::skip]
fn reports_invalid_envoy_rules() {
    let rule = |lines: &str| with_policies(&format!("[[envoy]]\ndomain = \"a\"\n[[envoy.rule]]\n{lines}"));
    assert_diagnostics(&rule("match = [{ key = \"k\" }]\npolicy = \"logn\""), &[
        "9:10: error: unknown policy `logn` | did you mean `login`?",
    ]);
    assert_diagnostics(&rule("match = [{ key = \"k\" }]\npolicy = \"login\"\nhits = \"costs\""), &[
        "10:8: error: `hits` must be ..., not \"costs\" | did you mean `cost`?",
    ]);
    assert_diagnostics(&rule("match = [{ key = \"k\" }]"), &[
        "7:1: error: missing `policy` in [envoy.rule] | add `policy = \"…\"`",
    ]);
    assert_diagnostics(&rule("match = [{ key = \"k\" }]\npolicy = \"login\"\nblocked = true"), &[
        "7:1: error: a rule must have only one of...",
    ]);
    assert_diagnostics(&rule("match = [{ keys = \"k\" }, { key = \"\" }, { key = \"a\", value = 3 }]\nunlimited = true\nkey = \"x\""), &[
        "8:10: error: missing `key` in [envoy.rule.match]...",
        "8:12: error: unknown key `keys` in [envoy.rule.match] | did you mean `key`?",
        "8:34: error: `key` is empty",
        "8:61: error: `value` must be a string, not an integer | add quotes",
    ]);
    assert_diagnostics(&rule("match = [{ key = \"remote_address\" }]\npolicy = \"login\"\nkey = \"x-{remote_adress}\""), &[
        "10:11: error: `match` has no entry `remote_adress` | did you mean `remote_address`?",
    ]);
    assert_diagnostics(&rule("match = [{ key = \"a\" }]\npolicy = \"login\"\nkey = \"{a\""), &["10:7: error: ..."]);
    assert_diagnostics(&rule("match = [{ key = \"a\" }]\nblocked = true\nkey = \"{a}\""), &[
        "10:7: error: `key` is allowed only in a rule with `policy`",
    ]);
    assert_diagnostics(&rule("match = []\npolicy = \"login\""), &["8:9: error: `match` must have 1 to 32 entries, not 0"]);
    assert_diagnostics(&rule("match = \"a\"\npolicy = \"login\"\n[[envoy.rule]]\npolicy = \"login\""), &[
        "8:9: error: `match` must be an array of ...",
        "10:1: error: missing `match` in [envoy.rule] | add `match...",
    ]);
    assert_diagnostics(&rule("match = [{ key = \"a\" }]\nunlimited = true\n[[envoy.rule]]\nmatch = [{ key = \"a\" }]\nunlimited = true"), &[
        "11:9: error: an earlier rule of this domain matches the same entries...",
    ]);
    assert_diagnostics(&rule("match = [{ key = 'p', value = '/a/*' }]\nblocked = true\n[[envoy.rule]]\nmatch = [{ key = 'p', value = '/a/*/b' }]\nblocked = true"), &[
        "11:9: warning: the earlier `/a/*` matches first | put the more specific rule first",
    ]);
    assert_diagnostics(&rule("match = [{ key = 'a', value = '10.0.0.0/33' }, { key = 'a', value = '' }, { key = 'a', value = 'b', exact = 'b' }]\nblocked = true"), &[
        "8:31: error: not an address range...",
        "8:69: error: `value` is empty...",
        "8:109: error: an entry must have only one of `value` and `exact`",
    ]);
    assert_diagnostics(&rule("match = [{ key = 'a' }]\nblocked = true\nname = 'base'\nreplaces = ['base', 'bases']"), &[
        "11:13: error: a rule cannot replace itself",
        "11:21: error: no rule of this domain is named `bases` | did you mean `base`?",
    ]);
}

fn any_duration(max_ms: u64) -> impl Strategy<Value = Duration> {
    (1..=max_ms).prop_map(Duration::from_millis)
}

fn any_limit() -> impl Strategy<Value = Limit> {
    prop_oneof![
        (1..u64::MAX, any_duration(MAX_WINDOW_MS))
            .prop_map(|(permits, window)| Limit::new(permits, window).unwrap()),
        (1..u64::MAX, any_duration(3_600_000), 1..8000_u64)
            .prop_map(|(rate, period, burst)| Limit::token_bucket(rate, period, burst).unwrap()),
        (1..u64::MAX, select(CalendarPeriod::VARIANTS))
            .prop_map(|(permits, period)| Limit::calendar(permits, period).unwrap()),
        (1..=MAX_CONCURRENT).prop_map(|permits| Limit::concurrent(permits).unwrap()),
    ]
}

fn any_limits() -> impl Strategy<Value = Limits> {
    prop_oneof![
        4 => vec(any_limit(), 1..=MAX_LIMITS).prop_map(|limits| Limits::new(limits).unwrap()),
        1 => select(vec![Limits::UNLIMITED, Limits::BLOCKED]),
    ]
}

/// Enforced limits, and the shadow limits that are listed with them.
fn any_limit_list() -> impl Strategy<Value = (Limits, Option<Limits>)> {
    (any_limits(), any_limits()).prop_map(|(enforced, shadow)| {
        let can_be_on_trial = shadow.is_counted() && !shadow.needs_reservation();
        let is_listed = can_be_on_trial && enforced != Limits::BLOCKED;
        (enforced, is_listed.then_some(shadow))
    })
}

prop_compose! {
    fn any_policy()(
        (limits, shadow_limits) in any_limit_list(),
        exact in btree_map("[^\u{0}]{1,8}|[ab\\\\*\"]{1,5}", any_limits(), 0..3),
        prefixes in btree_map("[ab\\\\*\"\n]{1,5}", any_limits(), 0..3),
        ranges in btree_map(
            "[1-9]\\.0\\.0\\.0/(8|12)|2001:d[0-9]::/(32|64)".prop_map(|range| range.parse().unwrap()),
            any_limits(),
            0..3,
        ),
        on_failure in select(vec![OnFailure::Deny, OnFailure::Allow]),
        durability in prop::option::of(select(vec![Durability::None, Durability::Process, Durability::Fsync])),
        shadow: bool,
        tier_lists in btree_map("[a-zA-Z0-9_.:-]{1,10}", any_limit_list(), 0..3),
        zone in select(vec!["UTC", "Etc/UTC", "Europe/Berlin", "Etc/GMT+5"]),
        (block_for, max_pause, max_ttl, max_keys, store_keys) in (
            prop::option::of(any_duration(MAX_WINDOW_MS)),
            prop::option::of(any_duration(MAX_WINDOW_MS)),
            prop::option::of(any_duration(86_400_000)),
            prop::option::of(1..=4_000_000_000_u64),
            any::<bool>(),
        ),
    ) -> Policy {
        let timezone = zone.parse().unwrap();
        let tier_shadow_limits = tier_lists
            .iter()
            .filter_map(|(name, (_, shadow))| Some((name.clone(), shadow.clone()?)))
            .collect();
        let tiers = tier_lists.into_iter().map(|(name, (enforced, _))| (name, enforced)).collect();
        let has_no_overrides = exact.is_empty() && ranges.is_empty() && prefixes.is_empty();
        let literal_keys = exact.keys().filter(|_| shadow).cloned();
        let literal_overrides = literal_keys.map(|key| pattern::KeyPattern::Exact(key).to_string()).collect();
        let secret_keys = store_keys.then_some(has_no_overrides);
        Policy {
            limits, shadow_limits, on_failure, durability, shadow, exact, ranges, prefixes, tiers,
            tier_shadow_limits, timezone, block_for, max_pause, max_ttl, max_keys, store_keys,
            secret_keys, tolerance: None, literal_overrides,
        }
    }
}

fn any_rule() -> impl Strategy<Value = DescriptorRule> {
    let value = prop_oneof![
        Just(ValueMatch::Any),
        "[a*\\\\\"\n]{0,4}|10\\.0\\.0\\.0/(8|88)".prop_map(ValueMatch::Exact),
        "[a*\\\\\"é]{1,4}|10\\.0\\.0\\.0/(8|32)|::/0"
            .prop_map(|text| ValueMatch::parse(&text).unwrap()),
    ];
    let entry = ("[ab\"{\\\\]{1,3}", value).prop_map(|(key, value)| EntryMatch { key, value });
    let action = prop_oneof![
        Just(RuleAction::Unlimited),
        Just(RuleAction::Blocked),
        prop::option::of("[x\"é]{0,2}\\{\\{\\}\\}").prop_map(|key| RuleAction::Limit {
            policy: "api".into(),
            key: key.map(|key| KeyTemplate::parse(&key).unwrap()),
        }),
    ];
    let hits = select(Hits::VARIANTS);
    (vec(entry, 1..4), action, hits, any::<bool>()).prop_map(
        |(entries, action, hits, allow_refunds)| DescriptorRule {
            hits,
            allow_refunds,
            ..DescriptorRule::new(entries, action)
        },
    )
}

/// Generates arbitrary text, or TOML fragments in random order.
fn any_text() -> impl Strategy<Value = String> {
    #[rustfmt::skip]
    let fragment = select(vec![
        "[policy.a]\n", "[policy.a.override]\n", "[[policy.a]]\n", "[policy]\n", "limit", "limits",
        "policy", "override", ".", " = ", "\"1/s\"", "\"", "'''", "\"\"\"", "[", "]", "{", "}", ",",
        "\n", "1", "-", "1979-05-27", "true", "\\", "#", "\"ä\\u00", "*", "\r", "\u{feff}", "é",
    ]);
    prop_oneof![
        ".{0,60}",
        vec(fragment, 0..25).prop_map(|fragments| fragments.concat()),
    ]
}

proptest! {
    #[test]
    fn rendered_policies_round_trip(
        policies in btree_map("[a-zA-Z0-9_.:-]{1,10}", any_policy(), 0..4),
        max_policies in 4_usize..1000,
        allow_inline_limits: bool,
        max_inline_pause in prop::option::of(any_duration(MAX_WINDOW_MS)),
    ) {
        let set = PolicySet {
            policies, max_policies, allow_inline_limits, max_inline_pause, ..PolicySet::default()
        };
        let text = render_policies(&set);
        prop_assert_eq!(PolicyFile::parse_stored("f", &text).expect(&text).value, set);
    }

    #[test]
    fn rendered_envoy_rules_round_trip(
        domains in btree_map("[^\u{0}]{1,5}", vec(any_rule(), 0..5), 0..3),
        headers in select(HeaderStyle::VARIANTS),
    ) {
        let mut set = PolicySet::default();
        set.policies.insert("api".into(), Policy::new(limits("1/s")));
        for (name, mut rules) in domains {
            let mut seen = BTreeSet::new();
            rules.retain(|rule| seen.insert(rule.entries.clone()));
            if let [first, .., last] = rules.as_mut_slice() {
                first.name = Some(name.clone());
                last.replaces.push(name.clone());
            }
            set.descriptors.insert(name, DomainRules::new(headers, rules));
        }
        let text = render_policies(&set);
        prop_assert_eq!(PolicyFile::parse_stored("f", &text).expect(&text).value, set);
    }

    #[test]
    fn errors_in_arbitrary_text_have_valid_positions(text in any_text()) {
        if let Err(error) = parse_text(&text) {
            prop_assert!(!error.diagnostics().is_empty());
            prop_assert!(!error.to_string().is_empty());
            for diagnostic in error.diagnostics() {
                let location = diagnostic.location.as_ref().unwrap();
                let line = text.split('\n').nth(location.line - 1).unwrap();
                prop_assert!((1..=line.chars().count() + 1).contains(&location.column));
            }
        }
    }
}

#[test]
fn secret_keys_allow_file_overrides_only_for_addresses() {
    let text =
        |key| format!("[policy.a]\nlimit = '1/s'\nsecret_keys = true\noverride.'{key}' = '2/s'");
    for key in ["token", "sk-*"] {
        assert_diagnostics(
            &text(key),
            &["3:15: error: file overrides match the text of keys..."],
        );
    }
    for key in ["10.0.0.0/8", "192.0.2.1", "2001:db8::/48"] {
        assert_diagnostics(&text(key), &[]);
    }
}

/// Asserts that `text` is refused as a new file, and still loads if a cluster has stored it.
#[track_caller]
fn assert_refused_only_if_new(text: &str, expected: &str) {
    assert_diagnostics(text, &[expected]);
    let stored = PolicyFile::parse_stored("f", text).unwrap().value;
    let rendered = render_policies(&stored);
    assert_eq!(
        PolicyFile::parse_stored("f", &rendered).unwrap().value,
        stored
    );
}

#[test]
fn a_line_under_the_wrong_header_does_not_become_a_tier_or_an_override() {
    let under = |table, line| format!("[policy.a]\nlimit = '1/s'\n[policy.a.{table}]\n{line}");
    for table in ["tier", "override"] {
        let stray = "4:1: error: the setting ... quote it";
        for line in ["limit = '5/min'", "limits = ['5/min', '9/day']"] {
            assert_refused_only_if_new(&under(table, line), stray);
        }
        for line in ["shadow = true", "block_for = '1min'", "max_keys = 5"] {
            assert_diagnostics(&under(table, line), &[stray]);
        }
        for line in ["'limits' = '5/min'", "shadow = '5/min'"] {
            assert_diagnostics(&under(table, line), &[]);
        }
    }
    assert_refused_only_if_new(
        &under("tier", "'192.0.2.1' = 'blocked'"),
        "4:1: error: ... under [policy.NAME.override]",
    );
}

#[test]
fn a_key_that_names_an_entry_must_take_its_value() {
    let rule = |key| {
        format!(
            "policy.a.limit = '1/s'\n[[envoy]]\ndomain = 'd'\n[[envoy.rule]]\npolicy = 'a'\n\
             match = [{{ key = 'remote_address' }}, {{ key = 'path', value = '/path/*' }}]\n\
             key = '{key}'"
        )
    };
    for key in [
        "remote_address",
        "Remote-Address",
        "$remote_address",
        "{{remote_address}}",
        "{path}:remote_address",
        "{remote_address}|path",
    ] {
        assert_refused_only_if_new(&rule(key), "7:7: error: `key` has ... such as \"all\"");
    }
    for key in [
        "all",
        "all-paths",
        "remote_address:{remote_address}",
        "{remote_address}|/path/*",
    ] {
        assert_diagnostics(&rule(key), &[]);
    }
}

#[test]
fn a_hint_never_changes_the_length_of_a_unit() {
    for (unit, expected) in [
        ("mo", Some("calendar-month")),
        ("mon", Some("calendar-month")),
        ("mnth", Some("calendar-month")),
        ("yr", Some("calendar-year")),
        ("mn", Some("min")),
        ("H", Some("h")),
        ("M", None),
        ("us", None),
    ] {
        let error = parse_text(&format!("policy.a.limit = '9/{unit}'")).unwrap_err();
        let expected = expected.map(|unit| format!("did you mean `{unit}`?"));
        assert_eq!(error.diagnostics()[0].hint, expected, "{unit}");
    }
    assert_diagnostics(
        "[policy.a]\nlimit = '1/s'\nblock_for = '1mo'",
        &["3:13: error: ... such as \"30s\" or \"10min\""],
    );
}

#[test]
fn a_new_file_must_fit_into_a_message_as_written_and_as_rendered() {
    let comment = "#".repeat(MAX_POLICY_TEXT_BYTES);
    assert_refused_only_if_new(
        &format!("policy.a.limit = '1/s'\n{comment}"),
        "f: error: the file has ... `ratelimitctl override import`",
    );

    let policies: Vec<_> = (0..20_000).map(|n| format!("p{n}.limit='1/s'")).collect();
    assert_refused_only_if_new(
        &format!("max_policies = 20000\n[policy]\n{}", policies.join("\n")),
        "f: error: with their defaults written out...",
    );
}

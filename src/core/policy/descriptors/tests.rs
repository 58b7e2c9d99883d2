use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// Parses space-separated conditions of the form `key` or `key=value`.
fn entries(text: &str) -> Vec<EntryMatch> {
    let entry = |text: &str| {
        let (key, value) = match text.split_once('=') {
            Some((key, value)) => (key, ValueMatch::parse(value).unwrap()),
            None => (text, ValueMatch::Any),
        };
        let key = key.to_owned();
        EntryMatch { key, value }
    };
    text.split(' ').map(entry).collect()
}

fn rules(texts: &[&str]) -> DomainRules {
    let rule = |(index, text): (usize, &&str)| {
        let policy = index.to_string();
        DescriptorRule::new(entries(text), RuleAction::Limit { policy, key: None })
    };
    let rules = texts.iter().enumerate().map(rule).collect();
    DomainRules::new(HeaderStyle::None, rules)
}

fn descriptor(text: &str) -> Vec<(&str, &str)> {
    let entries = text.split(' ').filter(|entry| !entry.is_empty());
    entries
        .map(|entry| entry.split_once('=').unwrap())
        .collect()
}

/// Asserts the index of the rule that each descriptor matches.
fn assert_matches(domain: &DomainRules, cases: &[(&str, Option<usize>)]) {
    for (text, expected) in cases {
        let found = domain.find(&descriptor(text));
        let index = domain.rules().iter().position(|rule| Some(rule) == found);
        assert_eq!(index, *expected, "{text}");
    }
}

#[test]
fn the_most_specific_child_is_taken_at_each_level_without_backtracking() {
    let domain = rules(&[
        "a", "a=1", "a=1 b", "a b=2", "p=xy*", "p=x*", "p=xyz", "c d e",
    ]);
    let cases = [
        ("a=0", Some(0)),
        ("a=1", Some(1)),
        ("a=1 b=7", Some(2)),
        ("a=9 b=2", Some(3)),
        // The first entry selects `a=1`, which has a wildcard `b` but no `b=2`.
        ("a=1 b=2", Some(2)),
        ("a=9 b=3", None),
        ("p=xa", Some(5)),
        ("p=xya", Some(4)),
        ("p=xyz", Some(6)),
        ("p=y", None),
        // Too short and too long.
        ("c=1 d=2", None),
        ("c=1 d=2 e=3", Some(7)),
        ("c=1 d=2 e=3 f=4", None),
        ("", None),
        ("b=1 a=1", None),
    ];
    assert_matches(&domain, &cases);
}

#[test]
fn the_first_matching_wildcard_wins() {
    let domain = rules(&["p", "p=/u/*/x", "p=/u/*", "p=/u/7/*", "p=*.é?", "h=*", "h"]);
    let cases = [
        ("p=/u/7/x", Some(1)),
        ("p=/u//x", Some(1)),
        ("p=/u/7/y", Some(2)),
        ("p=/u/7/*", Some(3)),
        ("p=a.é?", Some(4)),
        ("p=a.éa", Some(0)),
        ("h=", Some(5)),
    ];
    assert_matches(&domain, &cases);
    let hidden = domain.rules().iter().map(|r| domain.hiding_wildcard(r));
    assert_eq!(
        hidden.collect::<Vec<_>>(),
        [None, None, None, Some("/u/*"), None, None, None]
    );
}

#[test]
fn the_narrowest_range_wins_over_wildcards() {
    let domain = rules(&[
        "ip=10.*",
        "ip=10.0.0.0/9",
        "ip=10.8.0.0/13",
        "ip=10.8.0.1",
        "ip=2001:db8::/32",
        "ip=2001:db8::8/125",
    ]);
    let cases = [
        ("ip=10.8.0.1", Some(3)),
        ("ip=10.15.255.255", Some(2)),
        ("ip=::ffff:10.8.0.2", Some(2)),
        ("ip=10.16.0.0", Some(1)),
        ("ip=10.128.0.0", Some(0)),
        ("ip=10.8.0.0/13", Some(2)),
        ("ip=10.0.0.0/12", Some(1)),
        ("ip=2001:DB8:0::7", Some(4)),
        ("ip=2001:db8::9", Some(5)),
        ("ip=2001:db9::", None),
        ("ip=host", None),
    ];
    assert_matches(&domain, &cases);
}

#[test]
fn templates_substitute_values() {
    let cases = [
        ("{ip}", "ip=10.0.0.1 path=/a", "10.0.0.1"),
        ("{path}@{ip}", "ip=1 path=/a", "/a@1"),
        ("{ip}{ip#2}", "ip=1 path=/a ip=2", "12"),
        ("fixed", "ip=1", "fixed"),
        ("{{{ip}}}", "ip=1", "{1}"),
        ("{ip}", "ip=", "\"\""),
        ("{ip#2}", "ip=1", "\"\""),
    ];
    for (template, text, expected) in cases {
        let template = KeyTemplate::parse(template).unwrap();
        assert_eq!(template.render(&descriptor(text)), expected, "{template:?}");
    }
    for bad in ["", "{", "}", "{}", "{a", "a}", "{a{b}}", "{a}}"] {
        assert!(KeyTemplate::parse(bad).is_err(), "{bad}");
    }
}

#[test]
fn templates_report_missing_entries() {
    let first_missing = |text: &str| {
        let template = KeyTemplate::parse(text).unwrap();
        template.first_missing_entry(&["a", "b", "a"].into_iter())
    };
    assert_eq!(first_missing("{a}{a#2}{b}x"), None);
    assert_eq!(first_missing("{a}{b#2}{c}"), Some("b#2".to_owned()));
    assert_eq!(first_missing("{c}"), Some("c".to_owned()));
}

proptest! {
    #[test]
    fn different_values_make_different_keys(
        one in vec(r"[a|\\]{0,3}", 1..4),
        other in vec(r"[a|\\]{0,3}", 1..4),
    ) {
        let key = |values: &[String]| join_values(values.iter().map(String::as_str));
        prop_assert_eq!(key(&one) == key(&other), one == other);
    }
}

#[test]
fn an_authorization_matches_however_it_and_the_rule_are_spelled() {
    let domain = rules(&[
        "authorization=bearer\tleaked",
        "authorization=ApiKey\t\ttest-*",
        "authorization",
    ]);
    let cases = [
        ("authorization=BEARER\t\tleaked", Some(0)),
        ("authorization=apikey\ttest-1", Some(1)),
        ("authorization=Bearer\tLeaked", Some(2)),
    ];
    assert_matches(&domain, &cases);
}

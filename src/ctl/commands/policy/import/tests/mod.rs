mod model;

use ratelimit_config::PolicyFile;
use ratelimit_core::policy::PolicySet;
use ratelimit_core::policy::descriptors::RuleAction;

use super::{InputFile, convert};

fn file(text: &str) -> InputFile {
    InputFile {
        name: "f.yaml".to_owned(),
        text: text.to_owned(),
    }
}

/// Converts `text`, and returns the parsed output and the line and message of each note.
fn import(text: &str) -> (PolicySet, Vec<(usize, String)>) {
    let output = convert(&[file(text)]).unwrap();
    let parsed = PolicyFile::parse("limits.toml", &output.limits).expect(&output.limits);
    let notes = output
        .notes
        .into_iter()
        .map(|note| (note.line, note.message));
    (parsed.value, notes.collect())
}

/// Describes the limits and key that apply to a descriptor written as `name=value name=value`.
fn resolve(set: &PolicySet, domain: &str, text: &str) -> String {
    let entries: Vec<_> = text
        .split(' ')
        .map(|entry| entry.split_once('=').unwrap())
        .collect();
    let Some(rule) = set
        .descriptors
        .domain(domain)
        .and_then(|rules| rules.find(&entries))
    else {
        return "none".to_owned();
    };
    match &rule.action {
        RuleAction::Unlimited => "unlimited".to_owned(),
        RuleAction::Blocked => "blocked".to_owned(),
        RuleAction::Limit { policy, .. } => {
            let policy = &set.policies[policy];
            let shadow = if policy.shadow { " shadow" } else { "" };
            format!(
                "{}{shadow} by {}",
                policy.limits,
                rule.key(&entries).unwrap()
            )
        }
    }
}

const ENVOY_FILE: &str = r"---
domain: edge
descriptors:
  - key: generic_key
    value: login
    detailed_metric: true
    descriptors:
      - key: remote_address
        rate_limit: { unit: minute, requests_per_unit: 5 }
      - key: remote_address
        value: 10.0.0.1
  - key: path
    value: /api/*
    share_threshold: true
    rate_limit:
      unit: HOUR
      requests_per_unit: 1000
      replaces:
        - name: other
        - name: unknown
  - key: path
    shadow_mode: yes
    rate_limit:
      name: other
      unit: second
      requests_per_unit: 10
  - key: path
    value: /static
    rate_limit:
      unlimited: true
  - key: code
    value: 007
    rate_limit: { unit: week, requests_per_unit: 3 }
  - key: banned
    rate_limit: { unit: day, requests_per_unit: 0 }
  - { key: masked_remote_address, value: 10.0.0.0/8, rate_limit: { unit: day } }
  - { key: unset, value: '', rate_limit: null, quota_mode: false, metadata: {}, descriptors: }
  - { key: misplaced, rate_limit: { unit: day, requests_per_unit: 1_000, shadow_mode: true } }
---
domain: other
descriptors:
  - key: a
    rate_limit: { unit: month, requests_per_unit: 100 }
    descriptors:
      - { key: a, rate_limit: { unit: year, requests_per_unit: 7 } }
";

#[test]
fn imports_an_envoy_file() {
    let (set, notes) = import(ENVOY_FILE);
    let cases = [
        ("generic_key=login remote_address=1", "5/min by login|1"),
        ("generic_key=login remote_address=10.0.0.1", "unlimited"),
        ("generic_key=login", "none"),
        ("path=/api/users", "1000/hour by /api/*"),
        ("path=/", "10/s shadow by /"),
        ("path=/static", "unlimited"),
        ("code=007", "3/week by 007"),
        ("code=7", "none"),
        ("banned=1", "blocked"),
        ("masked_remote_address=10.0.0.0/8", "blocked"),
        ("masked_remote_address=10.0.0.1", "none"),
        ("unset=1", "unlimited"),
        ("misplaced=1", "1000/day by 1"),
    ];
    for (text, expected) in cases {
        assert_eq!(resolve(&set, "edge", text), expected, "{text}");
    }
    assert_eq!(resolve(&set, "other", "a=1"), "100/30day by 1");
    assert_eq!(resolve(&set, "other", "a=1 a=2"), "7/365day by 1|2");
    assert_eq!(notes, []);
    let edge = set.descriptors.domain("edge").unwrap();
    let rule = |path| edge.find(&[("path", path)]).unwrap();
    assert_eq!(rule("/api/a").replaces, ["other"]);
    assert_eq!(rule("/").name.as_deref(), Some("other"));
    assert_eq!(set.ipv6_prefix.bits(), 64);
}

/// Asserts that the descriptors are refused, and whether `--allow-lossy` accepts them.
fn assert_refused(descriptors: &str, message: &str, is_lossy: bool) {
    let text = format!("domain: d\ndescriptors:\n- {descriptors}");
    let output = convert(&[file(&text)]).unwrap();
    let mut messages = output.notes.iter().map(|note| &note.message);
    assert!(messages.any(|m| m.contains(message)), "{:?}", output.notes);
    assert!(output.accept(false).is_err(), "{descriptors}");
    assert_eq!(output.accept(true).is_ok(), is_lossy, "{descriptors}");
}

#[test]
#[rustfmt::skip]
fn what_the_original_refuses_is_an_error() {
    for (descriptors, message) in [
        ("{key: a, shadowMode: true}", "unknown field `shadowMode`; did you mean `shadow_mode`?"),
        ("{key: a, rate_limit: {unit: day, request_per_unit: 1}}", "did you mean `requests_per_unit`?"),
        ("{key: a}\ncolour: red", "unknown field `colour`"),
        ("{value: a}", "missing `key`"),
        ("{key: a, value: [b]}", "`value` must be a string"),
        ("{key: a, shadow_mode: maybe}", "must be true or false"),
        ("{key: a, descriptors: 3}", "must be a list"),
        ("{key: a}\n- {key: a, descriptors: [{key: b}]}", "the same key and value"),
        ("{key: a, value: b, share_threshold: true}", "needs a `*`"),
        ("{key: a, rate_limit: {}}", "a `unit`"),
        ("{key: a, rate_limit: {unit: fortnight, requests_per_unit: 1}}", "a `unit`"),
        ("{key: a, rate_limit: {unit: day, unlimited: true}}", "cannot have a `unit`"),
        ("{key: a, rate_limit: {unit: day, requests_per_unit: 010}}", "decimal"),
        ("{key: a, rate_limit: {unit: day, name: n, replaces: [{name: n}]}}", "replace itself"),
        ("{key: a, rate_limit: {unit: day, replaces: [n]}}", "missing `name`"),
    ] {
        assert_refused(descriptors, message, false);
    }
}

#[test]
#[rustfmt::skip]
fn what_has_no_equivalent_needs_consent() {
    for (descriptors, message) in [
        ("{key: a, quota_mode: true, rate_limit: {unit: day}}", "`quota_mode`"),
        ("{key: a, metadata: {tier: 1}}", "`metadata`"),
        ("{key: a*}", "`*` in a key"),
        ("{key: a, rate_limit: {unit: year, unit_multiplier: 2, requests_per_unit: 1}}", "366 days"),
        ("{key: a}\n---\ndomian: e\ndescriptors: [{key: b, rate_limit: {unit: day}}]", "it is not in"),
        ("{key: a}\n---\nf: |\n  domain: e\n  descriptor: [{key: b, rate_limit: {}}]", "it is not in"),
        ("{key: a}\n---\ndata:\n  f: |\n    descriptors:\n    - [", "not YAML"),
    ] {
        assert_refused(descriptors, message, true);
    }
}

#[test]
fn a_policy_name_depends_only_on_its_own_descriptor() {
    let long = "k".repeat(70);
    let descriptors = [
        "key: a".to_owned(),
        "key: a, value: b".to_owned(),
        "key: 'a:b'".to_owned(),
        "key: a, value: b*".to_owned(),
        "key: a, value: b/".to_owned(),
        format!("key: {long}1"),
        format!("key: {long}é"),
    ];
    let names = |descriptors: &[String]| -> Vec<String> {
        let limit = "rate_limit: {unit: day, requests_per_unit: 1}";
        let items: Vec<_> = descriptors
            .iter()
            .map(|d| format!("{{{d}, {limit}}}"))
            .collect();
        let text = format!("domain: d\ndescriptors: [{}]", items.join(", "));
        import(&text).0.policies.into_keys().collect()
    };
    let mut alone: Vec<String> = descriptors.chunks(1).flat_map(names).collect();
    // Changing how names are made would reset the counts of everybody who imports again.
    assert_eq!(
        alone[..4],
        [
            "d.a",
            "d.a:b",
            "d.a:b::ab42c5aab78002b8",
            "d.a:b-::caf9eefdfa21abfe"
        ]
    );
    alone.sort();
    assert_eq!(names(&descriptors), alone);
}

const MANIFESTS: &str = r#"
apiVersion: v1
kind: Service
metadata: { name: descriptors, namespace: edge }
---
apiVersion: v1
kind: List
items:
  - kind: ConfigMap
    metadata:
      annotations:
        last-applied: '{"data": {"a.yaml": "domain: block\ndescriptors: [{key: old}]"}}'
    data:
      a.yaml: |
        domain: block
        descriptors:
          - { key: k, quota_mode: true, rate_limit: { unit: hour, requests_per_unit: 1 } }
      b.yaml: "domain: quoted\ndescriptors:\n- {key: k, rate_limit: {unit: hour, requests_per_unit: 2}}"
      run.sh: "Raise the number of file descriptors\necho: a: b"
      other.yaml: "domain: example.com\nport: 80"
---
ingress: { domain: example.com }
ratelimit:
  enabled: true
  domain: nested
  descriptors: [{ key: k, rate_limit: { unit: hour, requests_per_unit: 3 } }]
---
replicaCount: 2
domain: top
descriptors: [{ key: k, rate_limit: { unit: hour, requests_per_unit: 4 } }]
---
"#;

#[test]
fn finds_files_in_manifests_and_helm_values() {
    let (set, notes) = import(MANIFESTS);
    for (domain, permits) in [("block", 1), ("quoted", 2), ("nested", 3), ("top", 4)] {
        assert_eq!(resolve(&set, domain, "k=v"), format!("{permits}/hour by v"));
    }
    assert_eq!(set.descriptors.domains().len(), 4);
    assert_eq!(resolve(&set, "block", "old=v"), "none");
    assert_eq!(lines(&notes), [17], "{notes:#?}");
}

fn lines(notes: &[(usize, String)]) -> Vec<usize> {
    notes.iter().map(|(line, _)| *line).collect()
}

#[test]
fn multibyte_characters_do_not_shift_other_values() {
    let (set, _) = import(&format!("# ü\n{ENVOY_FILE}"));
    assert_eq!(set, import(ENVOY_FILE).0);
}

#[test]
fn a_limit_of_zero_blocks_unless_it_is_in_shadow_mode() {
    let (set, _) = import(
        "\
domain: edge
descriptors:
  - { key: a, rate_limit: { unit: day, requests_per_unit: 0 } }
  - { key: b, rate_limit: { unit: day, requests_per_unit: 0 }, shadow_mode: true }
",
    );
    assert_eq!(resolve(&set, "edge", "a=1"), "blocked");
    assert_eq!(resolve(&set, "edge", "b=1"), "unlimited");
}

const MERGE_KEYS: &str = "\
domain: edge
descriptors:
  - &first
    key: a
    shadow_mode: yes
    rate_limit: &limit { unit: minute, requests_per_unit: &few 5 }
  - { <<: *first, key: b }
  - key: c
    rate_limit:
      <<: [*limit, { unit: day }]
      requests_per_unit: 7
  - { key: d, rate_limit: { unit: hour, requests_per_unit: *few } }
";

#[test]
fn expands_merge_keys_and_aliases() {
    let (set, notes) = import(MERGE_KEYS);
    assert_eq!(resolve(&set, "edge", "b=1"), "5/min shadow by 1");
    assert_eq!(resolve(&set, "edge", "c=1"), "7/min by 1");
    assert_eq!(resolve(&set, "edge", "d=1"), "5/hour by 1");
    assert_eq!(notes, []);
}

const ODD_ENTRY_NAME: &str = "\
domain: shop
descriptors:
  - key: path
    value: /api*
    share_threshold: true
    descriptors:
      - { key: 'NAME', rate_limit: { unit: second, requests_per_unit: 5 } }
";

#[test]
fn skips_a_limit_whose_entries_cannot_form_a_key_template() {
    for name in ["a{b}", "a}}", "a#2"] {
        let (set, notes) = import(&ODD_ENTRY_NAME.replace("NAME", name));
        assert_eq!(
            resolve(&set, "shop", &format!("path=/api/x {name}=1")),
            "none"
        );
        assert_eq!(notes.len(), 1, "{notes:#?}");
        assert!(notes[0].1.starts_with("not imported"), "{notes:#?}");
    }
}

#[test]
fn malformed_input_is_rejected_or_skipped() {
    for invalid_yaml in ["a: [", "a: 1\na: 2"] {
        assert!(convert(&[file(invalid_yaml)]).is_err());
    }
    for text in ["", "3", "- 3", "a: {b: c}", "domain: x\ndescriptors: 3"] {
        assert!(import(text).0.policies.is_empty(), "{text}");
    }
    let deeply_nested = format!(
        "domain: d\ndescriptors: {}1{}",
        "[{key: k, descriptors: ".repeat(60),
        "}]".repeat(60)
    );
    let (_, notes) = import(&deeply_nested);
    assert!(notes[0].1.contains("more than 32 entries"), "{notes:?}");
}

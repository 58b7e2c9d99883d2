mod model;

use ratelimit_core::policy::PolicySet;
use ratelimit_core::policy::descriptors::RuleAction;
use ratelimit_engine::config::PolicyFile;

use super::{ENVOY, InputFile, InputFormat, LIMITADOR, convert};

fn file(text: &str) -> InputFile {
    InputFile {
        name: "f.yaml".to_owned(),
        text: text.to_owned(),
    }
}

/// Converts `files`, and returns the parsed output and the line and message of each note.
fn import_files(files: &[InputFile], format: &InputFormat) -> (PolicySet, Vec<(usize, String)>) {
    let output = convert(files, format).unwrap();
    let parsed = PolicyFile::parse("limits.toml", &output.limits).expect(&output.limits);
    let notes = output
        .notes
        .into_iter()
        .map(|note| (note.line, note.message));
    (parsed.value, notes.collect())
}

fn import(text: &str, format: &InputFormat) -> (PolicySet, Vec<(usize, String)>) {
    import_files(&[file(text)], format)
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
    let (set, notes) = import(ENVOY_FILE, &ENVOY);
    let cases = [
        ("generic_key=login remote_address=1", "5/min by login|1"),
        ("generic_key=login remote_address=10.0.0.1", "unlimited"),
        ("generic_key=login", "none"),
        ("path=/api/users", "1000/hour by /api/*"),
        ("path=/", "10/s shadow by /"),
        ("path=/static", "unlimited"),
        ("code=007", "3/7day by 007"),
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
    assert_eq!(set.ipv6_prefix.bits(), 128);
}

/// Asserts that the descriptors are refused, and whether `--allow-lossy` accepts them.
fn assert_refused(descriptors: &str, message: &str, is_lossy: bool) {
    let text = format!("domain: d\ndescriptors:\n- {descriptors}");
    let output = convert(&[file(&text)], &ENVOY).unwrap();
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
        import(&text, &ENVOY).0.policies.into_keys().collect()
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
      limits.yaml: |
        - { namespace: block, max_value: 5, seconds: 3600, variables: [k] }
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
kind: Limitador
spec: { limits: [{ namespace: resource, max_value: 6, seconds: 3600, variables: [k] }] }
---
"#;

#[test]
fn finds_files_in_manifests_and_helm_values() {
    let (set, notes) = import(MANIFESTS, &ENVOY);
    for (domain, permits) in [("block", 1), ("quoted", 2), ("nested", 3), ("top", 4)] {
        assert_eq!(resolve(&set, domain, "k=v"), format!("{permits}/hour by v"));
    }
    assert_eq!(set.descriptors.domains().len(), 4);
    assert_eq!(resolve(&set, "block", "old=v"), "none");
    assert_eq!(lines(&notes), [17], "{notes:#?}");

    let (set, notes) = import(MANIFESTS, &LIMITADOR);
    assert_eq!(resolve(&set, "block", "k=v"), "5/hour by v");
    assert_eq!(resolve(&set, "resource", "k=v"), "6/hour by v");
    assert_eq!(lines(&notes), [20, 35], "{notes:#?}");
}

fn lines(notes: &[(usize, String)]) -> Vec<usize> {
    notes.iter().map(|(line, _)| *line).collect()
}

#[test]
fn multibyte_characters_do_not_shift_other_values() {
    let (set, _) = import(&format!("# ü\n{ENVOY_FILE}"), &ENVOY);
    assert_eq!(set, import(ENVOY_FILE, &ENVOY).0);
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
    let (set, notes) = import(MERGE_KEYS, &ENVOY);
    assert_eq!(resolve(&set, "edge", "b=1"), "5/min shadow by 1");
    assert_eq!(resolve(&set, "edge", "c=1"), "7/min by 1");
    assert_eq!(resolve(&set, "edge", "d=1"), "5/hour by 1");
    assert_eq!(notes, []);
}

const LIMITADOR_FILE: &str = r#"
- namespace: shop
  max_value: 10
  seconds: 60
  conditions:
    - "descriptors[0].req_method == 'POST'"
  variables:
    - descriptors[0].user_id
- namespace: shop
  max_value: 100
  seconds: 3600
  conditions: ["descriptors[0]['req_method'] == \"POST\""]
  variables: ["descriptors[0].user_id"]
- namespace: shop
  max_value: 5
  seconds: 1
  conditions:
    - descriptors[0].path.startsWith('/api')
  variables:
- namespace: shop
  max_value: 5
  seconds: 1
  conditions:
    - descriptors[0].path.startsWith('/own')
  variables: ["descriptors[0].path"]
- namespace: shop
  max_value: 0
  seconds: 1
  name: nobody
  conditions:
    - banned == yes
- namespace: shop
  max_value: 1000000
  seconds: 60
  conditions:
  variables:
- namespace: shop
  max_value: 1
  seconds: 60
  conditions: ["descriptors[0].a == '1' || descriptors[0].b == '2'"]
- { namespace: shop, max_value: 9, seconds: 1, variables: [req_method, path] }
"#;

#[test]
fn imports_a_limitador_file() {
    let (set, notes) = import(LIMITADOR_FILE, &LIMITADOR);
    let cases = [
        ("req_method=POST user_id=7", "10/min, 100/hour by POST|7"),
        ("req_method=GET user_id=7", "none"),
        ("path=/api/x", "5/s by /api*"),
        ("path=/own/x", "5/s by /own/x"),
        ("banned=yes", "blocked"),
    ];
    for (text, expected) in cases {
        assert_eq!(resolve(&set, "shop", text), expected, "{text}");
    }
    assert_eq!(lines(&notes), [2, 14, 20, 26, 32, 40, 41, 41], "{notes:#?}");
    assert!(
        notes[0].1.ends_with("req_method=POST, user_id"),
        "{}",
        notes[0].1
    );
    assert!(notes[5].1.contains("unsupported expression"), "{notes:#?}");
    assert!(
        notes[7]
            .1
            .starts_with("overlaps the limit for req_method=POST"),
        "{notes:#?}"
    );
}

#[test]
fn a_misspelt_limitador_field_is_an_error() {
    let text = "- { namespace: shop, maxValue: 5, seconds: 1, variables: [user] }
- { namespace: shop, max_value: 5, seconds: 1, variables: [address] }";
    let output = convert(&[file(text)], &LIMITADOR).unwrap();
    assert!(output.notes[1].message.contains("did you mean `max_value`"));
    assert!(output.accept(true).is_err());
}

#[test]
fn merges_limits_for_the_same_entries_across_files() {
    let files = [(100, 60), (1000, 3600)].map(|(permits, seconds)| {
        file(&format!(
            "- {{ namespace: shop, max_value: {permits}, seconds: {seconds}, variables: [user] }}"
        ))
    });
    let (set, _) = import_files(&files, &LIMITADOR);
    assert_eq!(resolve(&set, "shop", "user=7"), "100/min, 1000/hour by 7");
}

const ODD_VARIABLE_NAME: &str = "\
- namespace: shop
  max_value: 5
  seconds: 1
  conditions: [\"descriptors[0].path.startsWith('/api')\"]
  variables: [\"descriptors[0]['NAME']\"]
";

#[test]
fn skips_a_limit_whose_entries_cannot_form_a_key_template() {
    for name in ["a{b}", "a}}", "a#2"] {
        let (set, notes) = import(&ODD_VARIABLE_NAME.replace("NAME", name), &LIMITADOR);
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
    for format in [&ENVOY, &LIMITADOR] {
        for invalid_yaml in ["a: [", "a: 1\na: 2"] {
            assert!(convert(&[file(invalid_yaml)], format).is_err());
        }
        for text in [
            "",
            "3",
            "- 3",
            "a: {b: c}",
            "domain: x\ndescriptors: 3",
            "- namespace: [a]",
        ] {
            assert!(import(text, format).0.policies.is_empty(), "{text}");
        }
    }
    let deeply_nested = format!(
        "domain: d\ndescriptors: {}1{}",
        "[{key: k, descriptors: ".repeat(60),
        "}]".repeat(60)
    );
    let (_, notes) = import(&deeply_nested, &ENVOY);
    assert!(notes[0].1.contains("more than 32 entries"), "{notes:?}");
}

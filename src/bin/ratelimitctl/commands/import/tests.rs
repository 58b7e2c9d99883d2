use distributed_rate_limiter::PolicySet;
use distributed_rate_limiter::config::PolicyFile;
use distributed_rate_limiter::policy::descriptors::RuleAction;

use super::InputFormat::{Envoy, Limitador};
use super::{InputFile, InputFormat, convert};

fn file(text: &str) -> InputFile {
    InputFile {
        name: "f.yaml".to_owned(),
        text: text.to_owned(),
    }
}

/// Converts `files`, and returns the parsed output and the line and message of each note.
fn import_files(files: &[InputFile], format: InputFormat) -> (PolicySet, Vec<(usize, String)>) {
    let output = convert(files, format).unwrap();
    let parsed = PolicyFile::parse("limits.toml", &output.limits).expect(&output.limits);
    let notes = output
        .notes
        .into_iter()
        .map(|note| (note.line, note.message));
    (parsed.value, notes.collect())
}

fn import(text: &str, format: InputFormat) -> (PolicySet, Vec<(usize, String)>) {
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

const ENVOY: &str = r"---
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
  - key: bad
    rate_limit: { unit: fortnight, requests_per_unit: 1 }
  - key: path
    rate_limit: { unit: day, requests_per_unit: 1 }
  - value: keyless
    colour: red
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
    let (set, notes) = import(ENVOY, Envoy);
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
        ("bad=1", "none"),
    ];
    for (text, expected) in cases {
        assert_eq!(resolve(&set, "edge", text), expected, "{text}");
    }
    assert_eq!(resolve(&set, "other", "a=1"), "100/30day by 1");
    assert_eq!(resolve(&set, "other", "a=1 a=2"), "7/365day by 1|2");
    let summaries: Vec<(usize, &str)> = notes
        .iter()
        .map(|(line, text)| (*line, text.split(':').next().unwrap()))
        .collect();
    assert_eq!(
        summaries,
        [
            (6, "ignored `detailed_metric`"),
            (18, "ignored `replaces`"),
            (23, "ignored `name`"),
            (36, "skipped"),
            (37, "skipped"),
            (39, "skipped"),
            (40, "ignored `colour`"),
        ]
    );
    assert!(
        set.policies
            .contains_key("edge.generic_key:login.remote_address")
    );
}

#[test]
fn multibyte_characters_do_not_shift_other_values() {
    let (set, _) = import(&format!("# ü\n{ENVOY}"), Envoy);
    assert_eq!(set, import(ENVOY, Envoy).0);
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
    let (set, notes) = import(MERGE_KEYS, Envoy);
    assert_eq!(resolve(&set, "edge", "b=1"), "5/min shadow by 1");
    assert_eq!(resolve(&set, "edge", "c=1"), "7/min by 1");
    assert_eq!(resolve(&set, "edge", "d=1"), "5/hour by 1");
    assert_eq!(notes, []);
}

const WILDCARDS: &str = "\
domain: edge
descriptors:
  - { key: path, value: /api/*/action, rate_limit: { unit: minute, requests_per_unit: 1 } }
  - { key: path, value: /api/v1/*, rate_limit: { unit: minute, requests_per_unit: 2 } }
  - { key: path, value: /api/*, rate_limit: { unit: minute, requests_per_unit: 3 } }
  - { key: path, value: /api/v2/*, rate_limit: { unit: minute, requests_per_unit: 4 } }
  - { key: host, value: /api/v2/*, rate_limit: { unit: minute, requests_per_unit: 5 } }
";

#[test]
fn imports_only_wildcards_that_keep_their_meaning() {
    let (set, notes) = import(WILDCARDS, Envoy);
    for (text, expected) in [
        ("path=/api/*/action", "3/min by /api/*/action"),
        ("path=/api/v1/a", "2/min by /api/v1/a"),
        ("path=/api/v2/a", "3/min by /api/v2/a"),
        ("host=/api/v2/a", "5/min by /api/v2/a"),
    ] {
        assert_eq!(resolve(&set, "edge", text), expected, "{text}");
    }
    let lines: Vec<usize> = notes.iter().map(|(line, _)| *line).collect();
    assert_eq!(lines, [3, 6], "{notes:#?}");
}

const LIMITADOR: &str = r#"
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
- max_value: 1
"#;

#[test]
fn imports_a_limitador_file() {
    let (set, notes) = import(LIMITADOR, Limitador);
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
    let lines: Vec<usize> = notes.iter().map(|(line, _)| *line).collect();
    assert_eq!(lines, [2, 14, 20, 26, 32, 37, 40, 41], "{notes:#?}");
    assert!(
        notes[0].1.ends_with("req_method=POST, user_id"),
        "{}",
        notes[0].1
    );
    assert!(
        notes[6].1.starts_with("unsupported expression"),
        "{}",
        notes[6].1
    );
}

#[test]
fn merges_limits_for_the_same_entries_across_files() {
    let files = [(100, 60), (1000, 3600)].map(|(permits, seconds)| {
        file(&format!(
            "- {{ namespace: shop, max_value: {permits}, seconds: {seconds}, variables: [user] }}"
        ))
    });
    let (set, _) = import_files(&files, Limitador);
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
        let (set, notes) = import(&ODD_VARIABLE_NAME.replace("NAME", name), Limitador);
        assert_eq!(
            resolve(&set, "shop", &format!("path=/api/x {name}=1")),
            "none"
        );
        assert_eq!(notes.len(), 1, "{notes:#?}");
        assert!(notes[0].1.starts_with("skipped"), "{notes:#?}");
    }
}

#[test]
fn malformed_input_is_rejected_or_skipped() {
    for format in [Envoy, Limitador] {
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
    let (_, notes) = import(&deeply_nested, Envoy);
    assert!(notes[0].1.contains("more than 32 entries"), "{notes:?}");
}

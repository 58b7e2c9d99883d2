//! `import` prints a `limits.toml`, and reports on stderr what it could not convert.

use std::fs;

use tempfile::TempDir;

use super::ctl::{ctl, json_of, text};

const ENVOY: &str = "\
domain: edge
descriptors:
  - key: remote_address
    detailed_metric: true
    rate_limit: { unit: minute, requests_per_unit: 5 }
";

const LIMITADOR: &str = "\
- namespace: edge
  max_value: 5
  seconds: 60
  conditions: [\"descriptors[0].method != 'GET'\"]
- namespace: edge
  max_value: 5
  seconds: 60
  variables: [remote_address]
";

#[test]
fn the_output_is_valid_and_unconverted_settings_are_reported() {
    let dir = TempDir::new().unwrap();
    let (yaml, limits) = (dir.path().join("f.yaml"), dir.path().join("limits.toml"));
    let (yaml, limits) = (yaml.to_str().unwrap(), limits.to_str().unwrap());
    for (from, written, notes) in [
        ("envoy", ENVOY, &["f.yaml:4: ignored `detailed_metric`"][..]),
        (
            "limitador",
            LIMITADOR,
            &[
                "f.yaml:1: skipped: without the unsupported expression",
                "f.yaml:4: unsupported expression: descriptors[0].method != 'GET'",
                "f.yaml:5: applies only to descriptors with exactly these entries, in this order: remote_address",
            ],
        ),
    ] {
        fs::write(yaml, written).unwrap();
        let imported = ctl(&["import", from, yaml]);
        assert!(imported.status.success(), "{}", text(&imported.stderr));
        let lines: Vec<&str> = text(&imported.stderr).lines().collect();
        assert_eq!(lines.len(), notes.len(), "{lines:#?}");
        for (line, notes) in lines.iter().zip(notes) {
            assert!(line.contains(notes), "{line}");
        }
        fs::write(limits, &imported.stdout).unwrap();
        let valid = ctl(&["config", "validate", limits]);
        assert!(valid.status.success(), "{}", text(&valid.stdout));
        let shown = text(&imported.stdout);
        assert!(
            shown.contains("match = [{ key = \"remote_address\" }]"),
            "{shown}"
        );
        let json = json_of(&ctl(&["import", from, yaml, "-o", "json"]));
        assert_eq!(json["limits"], shown);
        assert_eq!(json["notes"].as_array().unwrap().len(), notes.len());
    }
    fs::write(yaml, "a: [").unwrap();
    let broken = ctl(&["import", "envoy", yaml]);
    assert_eq!(broken.status.code(), Some(2));
    assert!(
        text(&broken.stderr).contains("f.yaml"),
        "{}",
        text(&broken.stderr)
    );
    assert_eq!(
        ctl(&["import", "envoy", "/nonexistent.yaml"]).status.code(),
        Some(2)
    );
}

#[test]
fn several_files_are_merged_and_notes_name_their_file() {
    let dir = TempDir::new().unwrap();
    let domains = ["edge", "inner"];
    let files = domains.map(|domain| {
        let file = dir.path().join(format!("{domain}.yaml"));
        fs::write(&file, ENVOY.replace("edge", domain)).unwrap();
        file.to_str().unwrap().to_owned()
    });
    let imported = ctl(&["import", "envoy", &files[0], &files[1]]);
    let (limits, notes) = (text(&imported.stdout), text(&imported.stderr));
    for domain in domains {
        let rules = format!("domain = \"{domain}\"");
        assert!(limits.contains(&rules), "{limits}");
        let note = format!("{domain}.yaml:4: ignored `detailed_metric`");
        assert!(notes.contains(&note), "{notes}");
    }
}

#[test]
fn a_file_of_the_other_format_is_rejected_with_a_hint() {
    let dir = TempDir::new().unwrap();
    let yaml = dir.path().join("f.yaml");
    let yaml = yaml.to_str().unwrap();
    for (from, written, hint) in [
        ("envoy", LIMITADOR, Some("ctl import limitador ")),
        ("limitador", ENVOY, Some("ctl import envoy ")),
        ("envoy", "colour: red", None),
        ("limitador", "", None),
    ] {
        fs::write(yaml, written).unwrap();
        let refused = ctl(&["import", from, yaml]);
        let printed = text(&refused.stderr);
        assert_eq!(refused.status.code(), Some(2), "{printed}");
        assert_eq!(text(&refused.stdout), "");
        assert!(printed.contains("error: nothing in "), "{printed}");
        assert_eq!(printed.contains("hint: "), hint.is_some(), "{printed}");
        assert!(printed.contains(hint.unwrap_or_default()), "{printed}");
    }
}

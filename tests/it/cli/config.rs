//! `config validate`.

use std::fs;

use serde_json::json;
use tempfile::TempDir;

use super::ctl::{command, ctl, json_of, text};
use crate::support::Sandbox;

#[test]
fn every_error_is_reported_with_its_line() {
    let dir = TempDir::new().unwrap();
    // The default policy file of a `node.toml`.
    let policies = dir.path().join("limits.toml");
    fs::write(policies, "[policy.api]\nlimit = \"10/min\"\n").unwrap();
    let file = dir.path().join("f.toml");
    let file = file.to_str().unwrap();
    for (written, exit, kind, expected_lines) in [
        (
            "[policy.api]\nlimit = \"10/min\"\n",
            0,
            json!("limits"),
            json!([]),
        ),
        ("listen = \"127.0.0.1:7400\"\n", 0, json!("node"), json!([])),
        (
            "[policy.api]\nlimit = \"10/fortnight\"\n[policy.b]\nlimit = \"1/s\"\nshadw = true\n",
            1,
            json!(null),
            json!([2, 5]),
        ),
        ("[policy.api\n", 1, json!(null), json!([1])),
    ] {
        fs::write(file, written).unwrap();
        let output = ctl(&["config", "validate", file, "-o", "json"]);
        let shown = json_of(&output);
        assert_eq!(output.status.code(), Some(exit), "{shown}");
        assert_eq!(shown["kind"], kind, "{shown}");
        assert_eq!(shown["valid"], exit == 0);
        let diagnostics = shown["diagnostics"].as_array().unwrap();
        let errors = diagnostics
            .iter()
            .filter(|found| found["severity"] == "error");
        let mut lines: Vec<_> = errors.map(|found| found["line"].clone()).collect();
        lines.dedup();
        assert_eq!(json!(lines), expected_lines, "{shown}");
        let page = ctl(&["config", "validate", file]);
        let verdict = if exit == 0 {
            ": valid as "
        } else {
            ": not valid"
        };
        assert!(
            text(&page.stdout).contains(verdict),
            "{}",
            text(&page.stdout)
        );
    }
    let missing = ctl(&["config", "validate", "/nonexistent/limits.toml"]);
    assert_eq!(missing.status.code(), Some(2));
    assert!(text(&missing.stderr).contains("/nonexistent/limits.toml"));
}

#[test]
fn a_file_of_the_previous_release_is_valid_once_the_reported_lines_are_deleted() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("node.toml");
    let file = file.to_str().unwrap();
    let validate = |lines: &[&str]| {
        fs::write(file, lines.join("\n")).unwrap();
        json_of(&ctl(&[
            "config",
            "validate",
            file,
            "--no-files",
            "-o",
            "json",
        ]))
    };
    let mut lines = vec![
        "[http]",
        "headers = \"ietf\"",
        "deny_status = 429",
        "key_from = \"request\"",
        "token_name = \"admin\"",
    ];

    let refused = validate(&lines);
    assert_eq!(refused["valid"], false, "{refused}");
    for diagnostic in refused["diagnostics"].as_array().unwrap().iter().rev() {
        let hint = diagnostic["hint"].as_str().unwrap();
        assert!(hint.contains("just delete it"), "{hint}");
        let line = diagnostic["line"].as_u64().unwrap();
        lines.remove(usize::try_from(line).unwrap() - 1);
    }
    assert_eq!(lines.len(), 3, "{refused}");
    let accepted = validate(&lines);
    assert_eq!(accepted["valid"], true, "{accepted}");
}

#[test]
fn a_file_without_any_policy_is_valid_with_a_warning() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("limits.toml");
    fs::write(&file, "").unwrap();
    let valid = ctl(&["config", "validate", file.to_str().unwrap()]);
    let printed = text(&valid.stdout);
    assert_eq!(valid.status.code(), Some(0), "{printed}");
    assert!(
        printed.contains("warning: the file defines no policies"),
        "{printed}"
    );
}

#[test]
fn files_named_in_node_toml_must_exist_unless_no_files_is_given() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("node.toml");
    let written = "\
policies = \"no-limits\"
certs = \"no-certs\"
[http]
listen = \"127.0.0.1:7480\"
token_file = \"no-token\"
tls_cert = \"no-tls\"
tls_key = \"no-tls-key\"
";
    fs::write(&file, written).unwrap();
    let file = file.to_str().unwrap();
    let refused = ctl(&["config", "validate", file]);
    let printed = text(&refused.stdout);
    assert_eq!(refused.status.code(), Some(1), "{printed}");
    for name in ["no-limits", "no-certs", "no-token", "no-tls"] {
        let path = dir.path().join(name).display().to_string();
        assert!(printed.contains(&path), "{name} in {printed}");
    }
    let elsewhere = ctl(&["config", "validate", file, "--no-files"]);
    assert_eq!(elsewhere.status.code(), Some(0));
}

#[test]
fn unusable_policies_are_a_warning_if_the_node_has_stored_ones() {
    let sandbox = Sandbox::new("[policy.api]\nlimit = \"10/min\"\n");
    sandbox.start().stop();
    sandbox.write_settings("certs = \"certs\"\n");
    let file = sandbox.policies().with_file_name("node.toml");
    let printed = || {
        let output = ctl(&["config", "validate", file.to_str().unwrap()]);
        let printed = text(&output.stdout).to_owned();
        assert_eq!(output.status.code(), Some(0), "{printed}");
        printed
    };
    assert!(!printed().contains("warning"), "{}", printed());
    let stored = "warning: the node would start with its stored policies: ";
    fs::write(
        sandbox.policies(),
        "[policy.api]\nlimit = \"9/fortnight\"\n",
    )
    .unwrap();
    let broken = printed();
    assert!(
        broken.contains(stored) && broken.contains("fortnight"),
        "{broken}"
    );
    fs::remove_file(sandbox.policies()).unwrap();
    let missing = printed();
    assert!(
        missing.contains(stored) && missing.contains("cannot read"),
        "{missing}"
    );
}

#[test]
fn an_invalid_file_fails_even_if_stdout_is_closed() {
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("f.toml");
    fs::write(&file, "[policy.api\n").unwrap();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let status = command(&["config", "validate", file.to_str().unwrap()])
        .stdout(writer)
        .status();
    assert_eq!(status.unwrap().code(), Some(1));
}

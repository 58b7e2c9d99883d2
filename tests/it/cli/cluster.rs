//! Validation of cluster commands and options, which needs no running cluster.

use std::process::Command;

use tempfile::TempDir;

use super::ctl::{ctl, text};
use crate::support::ratelimitd;

#[test]
fn invalid_arguments_are_rejected_before_connecting() {
    let dir = TempDir::new().unwrap();
    let bad = dir.path().join("limits.toml");
    std::fs::write(&bad, "[policy.a]\nlimt = \"1/s\"\n").unwrap();
    let bad = bad.to_str().unwrap();
    for (arguments, expected) in [
        (&["top"][..], "requires a terminal"),
        (&["ring", "--slots", "--diff"], "cannot be used with"),
        (&["ring", "--watch", "0"], "1..=3600"),
        (&["node", "weight", "17"], "1..=16"),
        (&["inspect"], "no key specified"),
        (&["debug", "slot"], "<SLOT>"),
        (&["debug", "slot", "4096"], "0..4096"),
        (&["debug", "slot", "1", "--key", "a"], "cannot be used with"),
        (&["cluster", "set", "replicas", "2"], "must be 1 or 3"),
        (
            &["cluster", "end-quarantine", "1"],
            "integer followed by a unit",
        ),
        (&["cluster", "end-quarantine", "1h"], "pass --yes"),
        (
            &["policy", "diff", "no-such-file"],
            "cannot read no-such-file",
        ),
        (&["policy", "apply", bad], "2:1: error: unknown key `limt`"),
    ] {
        let output = ctl(arguments);
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {stderr}");
        assert!(stderr.contains(expected), "{arguments:?}: {stderr}");
        assert!(output.stdout.is_empty(), "{arguments:?}");
    }
}

#[test]
fn invalid_cluster_options_prevent_the_start() {
    let dir = TempDir::new().unwrap();
    for (arguments, expected) in [
        (
            &["--create", "--join", "127.0.0.1:7401"][..],
            "--create is for a single node",
        ),
        (&["--join", "127.0.0.1"], "write \"127.0.0.1:7400\""),
        (&["--join", "127.0.0.1:7401"], "certs node NAME --host HOST"),
        (&["--create", "--weight", "0"], "must be from 1 to 16"),
    ] {
        let output = Command::new(ratelimitd())
            .args(["serve", "--data-dir"])
            .arg(dir.path().join("data"))
            .args([
                "--policies",
                concat!(env!("CARGO_MANIFEST_DIR"), "/config/limits.toml"),
            ])
            .args(arguments)
            .output()
            .unwrap();
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{arguments:?}: {stderr}");
        assert!(stderr.contains(expected), "{arguments:?}: {stderr}");
    }
    assert!(!dir.path().join("data").exists());
}

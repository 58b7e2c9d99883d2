//! `debug wal`, on the directory of a node that ran in this process.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use super::ctl::{command, ctl, json_of, text};
use super::online::InProcessNode;
use crate::support::wrap_command;

fn wal(action: &str, dir: &Path) -> (Option<i32>, Value) {
    let output = ctl(&["debug", "wal", action, dir.to_str().unwrap(), "-o", "json"]);
    assert!(output.stderr.is_empty(), "{}", text(&output.stderr));
    (output.status.code(), json_of(&output))
}

#[test]
fn verify_detects_a_single_flipped_bit() {
    let sandbox = TempDir::new().unwrap();
    let dir = sandbox.path().join("data");
    let server = InProcessNode::start_with(&[("api", &["10/min"])], |options| {
        options.data_dir = Some(dir.clone());
        options.create = true;
    });
    for key in ["a", "b", "c"] {
        assert!(server.ctl(&["check", "api", key]).status.success());
    }
    let (code, shown) = wal("verify", &dir);
    assert_eq!(
        (code, &shown["intact"], &shown["closed"]),
        (Some(0), &true.into(), &false.into())
    );
    server.stop();
    let (code, shown) = wal("verify", &dir);
    assert_eq!(
        (code, &shown["intact"], &shown["closed"]),
        (Some(0), &true.into(), &true.into())
    );
    assert_eq!(shown["synced"], shown["last_commit"], "{shown}");
    let kept = shown["rows"].as_u64().unwrap() + shown["changes"].as_u64().unwrap();
    assert!(kept >= 3, "{shown}");
    damage_one_byte(&dir);
    let (code, shown) = wal("verify", &dir);
    assert_eq!(
        (code, &shown["intact"]),
        (Some(1), &false.into()),
        "{shown}"
    );
    assert!(!shown["damage"].as_array().unwrap().is_empty());
    assert_eq!(wal("status", &dir), (Some(0), shown));
}

/// The largest table or log of the database.
fn largest_file(dir: &Path) -> PathBuf {
    let files = fs::read_dir(dir.join("database"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let data = files.filter(|path| {
        path.extension()
            .is_some_and(|end| end == "sst" || end == "log")
    });
    data.max_by_key(|path| fs::metadata(path).unwrap().len())
        .unwrap()
}

/// Flips a bit in the middle of the largest file.
fn damage_one_byte(dir: &Path) {
    let file = largest_file(dir);
    let mut bytes = fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&file, bytes).unwrap();
}

#[test]
fn an_unreadable_file_is_not_reported_as_corrupt() {
    let sandbox = TempDir::new().unwrap();
    let dir = sandbox.path().join("data");
    let server = InProcessNode::start_with(&[("api", &["10/min"])], |options| {
        options.data_dir = Some(dir.clone());
        options.create = true;
    });
    server.stop();
    let file = largest_file(&dir);
    fs::set_permissions(&file, Permissions::from_mode(0o000)).unwrap();
    let mut verify = command(&["debug", "wal", "verify", dir.to_str().unwrap()]);
    if fs::read(&file).is_ok() {
        // Drop the capabilities that let root read any file.
        let mut setpriv = Command::new("setpriv");
        setpriv.args(["--inh-caps=-all", "--bounding-set=-all"]);
        verify = wrap_command(setpriv, &verify);
    }
    let output = verify.output().unwrap();
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("Permission denied"), "{stderr}");
}

#[test]
fn a_path_that_is_not_a_data_directory_is_reported() {
    let dir = TempDir::new().unwrap();
    for path in [dir.path(), &dir.path().join("missing")] {
        let output = ctl(&["debug", "wal", "verify", path.to_str().unwrap()]);
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{stderr}");
        assert!(stderr.contains(path.to_str().unwrap()), "{stderr}");
    }
}

//! The service files in `config/`, the workflows, shell completions and man pages.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use ratelimit_core::runtime::BUILD_VERSION;
use regex::Regex;

use crate::support::{ratelimitctl, ratelimitd};
use crate::tiers::slow_stages;

fn config(path: &str) -> String {
    fs::read_to_string(format!("{}/config/{path}", env!("CARGO_MANIFEST_DIR"))).unwrap()
}

/// Extracts the options of every `ratelimitd serve` command in `text`.
fn options(text: &str) -> Vec<String> {
    let lines: Vec<&str> = text.lines().collect();
    let calls = lines.iter().enumerate();
    let calls = calls.filter(|(_, line)| line.contains("ratelimitd serve"));
    let mut options = Vec::new();
    for (n, _) in calls {
        for line in &lines[n..] {
            let words = line
                .split_whitespace()
                .filter(|item| item.starts_with("--"));
            options.extend(words.map(str::to_owned));
            if !line.trim_end().ends_with('\\') {
                break;
            }
        }
    }
    options
}

#[test]
fn service_files_use_only_existing_options() {
    let help = Command::new(ratelimitd())
        .args(["serve", "--help"])
        .output()
        .unwrap()
        .stdout;
    let help = String::from_utf8(help).unwrap();
    let used = options(&config("systemd/ratelimitd.service"));
    assert!(used.len() > 1, "{used:?}");
    for option in used {
        assert!(help.contains(&format!("{option} ")), "{option}");
    }
}

#[test]
fn the_unit_restarts_a_node_indefinitely() {
    let unit = config("systemd/ratelimitd.service");
    let (unit_section, service_section) = unit.split_once("[Service]").unwrap();
    assert!(unit_section.contains("\nStartLimitIntervalSec=0\n"));
    assert!(service_section.contains("\nRestartSec=5\n"));
}

#[test]
fn the_unit_waits_for_a_node_to_start_and_restarts_one_that_is_frozen() {
    let unit = config("systemd/ratelimitd.service");
    for setting in ["Type=notify", "WatchdogSec=60", "Restart=on-failure"] {
        assert!(unit.lines().any(|line| line == setting), "{setting}");
    }
}

#[test]
fn the_unit_starts_a_node_once_the_clock_is_set() {
    let unit = config("systemd/ratelimitd.service");
    let (unit_section, _) = unit.split_once("[Service]").unwrap();
    assert!(unit_section.contains("\nAfter=time-sync.target\n"));
}

#[test]
fn the_unit_writes_no_core_dumps() {
    assert!(config("systemd/ratelimitd.service").contains("\nLimitCORE=0\n"));
}

#[test]
fn all_packages_have_the_same_version() {
    let version = env!("CARGO_PKG_VERSION");
    for (path, expected) in [
        (
            "config/helm/ratelimit/Chart.yaml",
            format!("version: {version}"),
        ),
        (
            "config/helm/ratelimit/Chart.yaml",
            format!("appVersion: {version}"),
        ),
        (
            "src/sdk/python/pyproject.toml",
            format!(r#"version = "{version}""#),
        ),
        (
            "src/sdk/typescript/package.json",
            format!(r#""version": "{version}","#),
        ),
    ] {
        let manifest =
            fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        let is_listed = manifest.lines().any(|line| line.trim() == expected);
        assert!(is_listed, "{path} lacks `{expected}`");
    }
}

/// The text of all workflows.
fn workflows() -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    fs::read_dir(root.join(".github/workflows"))
        .unwrap()
        .map(|file| fs::read_to_string(file.unwrap().path()).unwrap())
        .collect()
}

/// Otherwise the build script of any dependency could read the job's token from `.git/config`.
#[test]
fn no_checkout_keeps_its_credentials() {
    for step in workflows().split(" - ") {
        if step.contains("actions/checkout") {
            assert!(step.contains("persist-credentials: false"), "{step}");
        }
    }
}

/// Warnings are errors in CI, so a lint of a newer toolchain would fail a release.
#[test]
fn the_workflows_and_the_image_pin_the_same_rust_version() {
    let text = config("container/Dockerfile") + &workflows();

    let image = Regex::new(r"(?:FROM|image:|container:) (rust\b\S*)").unwrap();
    let images: BTreeSet<_> = image
        .captures_iter(&text)
        .map(|found| found[1].to_owned())
        .collect();
    assert_eq!(images.len(), 1, "{images:?}");
    let exact = Regex::new(r"^rust:\d+\.\d+\.\d+-").unwrap();
    assert!(exact.is_match(images.first().unwrap()), "{images:?}");
    for installer in ["rustup", "rust-toolchain"] {
        assert!(!text.contains(installer), "{installer} bypasses the image");
    }
}

#[test]
fn the_nightly_workflow_runs_every_slow_stage() {
    let matrix = format!("stage: [{}]", slow_stages().join(", "));
    let workflow = include_str!("../../.github/workflows/ci.yml");
    assert!(workflow.contains(&matrix), "ci.yml lacks `{matrix}`");
}

/// In the `release` stage, this also shows that the tests really run a build without hooks.
#[test]
fn the_version_says_whether_a_build_has_test_hooks() {
    let is_release = std::env::var_os("RATELIMIT_TEST_BINARIES").is_some();
    // The programs that were built with this test have its features.
    let is_built_with_hooks = BUILD_VERSION != env!("CARGO_PKG_VERSION");
    for program in [ratelimitd(), ratelimitctl()] {
        let output = Command::new(program).arg("--version").output().unwrap();
        let version = String::from_utf8(output.stdout).unwrap();
        let has_hooks = version.ends_with(" (with test hooks)\n");
        assert_eq!(has_hooks, is_built_with_hooks && !is_release, "{version}");
    }
}

#[test]
fn completions_and_man_pages_are_generated() {
    for (program, path) in [
        ("ratelimitctl", ratelimitctl()),
        ("ratelimitd", ratelimitd()),
    ] {
        let made = Command::new(&path)
            .args(["completions", "bash"])
            .output()
            .unwrap();
        assert!(made.status.success());
        assert!(String::from_utf8(made.stdout).unwrap().contains(program));
        let dir = tempfile::tempdir().unwrap();
        let pages = Command::new(&path).arg("man").arg(dir.path()).status();
        assert!(pages.unwrap().success());
        let page = dir.path().join(format!("{program}.1"));
        assert!(fs::read_to_string(page).unwrap().contains(".TH"));
    }
}

//! Every test belongs to a tier. `tools/internal/tiers.sh` says how `#[ignore]` assigns it.

use std::fs;
use std::path::Path;

use regex::Regex;

use crate::layout::{files, root};

/// The names in `tools/test`'s list of slow stages.
pub(crate) fn slow_stages() -> Vec<&'static str> {
    let script = include_str!("../../tools/test");
    let (_, rest) = script.split_once("\nslow_stages=(").unwrap();
    let (stages, _) = rest.split_once(')').unwrap();
    stages.split_whitespace().collect()
}

/// The body of the shell function that runs a stage, from `tools/test` or a file that it reads.
fn script_of(stage: &str) -> String {
    let mut scripts = include_str!("../../tools/test").to_owned();
    for file in files("tests", "sh") {
        scripts += &fs::read_to_string(root().join(file)).unwrap();
    }
    let start = format!("\nstage_{}() {{\n", stage.replace('-', "_"));
    let (_, rest) = scripts.split_once(&start).unwrap();
    rest.split_once("\n}\n").unwrap().0.to_owned()
}

/// Whether a slow stage runs the tests in `file` that name it.
fn runs_tests_of(stage: &str, file: &Path) -> bool {
    match stage {
        // These three run the tests of one directory. Any other stage must ask for its tests.
        "cluster" => file.starts_with("tests/it/cluster"),
        "third-party" => file.starts_with("tests/it/third_party"),
        "simulation" => file.starts_with("src/sim"),
        _ => ["it", "model"].iter().any(|binary| {
            let call = format!("run_tests_of_this_stage {binary}");
            file.starts_with(format!("tests/{binary}")) && script_of(stage).contains(&call)
        }),
    }
}

/// Checks a line of `file` that ignores a test.
fn check(attribute: &str, file: &Path) -> Result<(), String> {
    let command = r"tools/test (--all|--slow (?<stage>[a-z0-9-]+))";
    let form = Regex::new(&format!(
        r#"^#\[ignore = "(takes long|needs .+) \({command}\)"\]$"#
    ))
    .unwrap();
    let Some(found) = form.captures(attribute) else {
        return Err("expected a reason such as `needs root (tools/test --all)`".to_owned());
    };
    let Some(stage) = found.name("stage").map(|stage| stage.as_str()) else {
        return Ok(());
    };

    if !slow_stages().contains(&stage) {
        return Err(format!("tools/test has no slow stage `{stage}`"));
    }
    if !runs_tests_of(stage, file) {
        return Err(format!(
            "the stage `{stage}` does not run this file's tests"
        ));
    }
    Ok(())
}

#[test]
fn every_ignored_test_names_a_command_that_runs_it() {
    let ignores = Regex::new(r"^#\[(ignore|cfg_attr\(.*\bignore)\b").unwrap();
    let mut errors = Vec::new();
    for file in [files("src", "rs"), files("tests", "rs")].concat() {
        let code = fs::read_to_string(root().join(&file)).unwrap();
        let mut attributes: Vec<_> = code.lines().map(str::trim).collect();
        attributes.retain(|line| line.contains("ignore") && ignores.is_match(line));
        attributes.dedup();
        for attribute in attributes {
            if let Err(error) = check(attribute, &file) {
                errors.push(format!("{}: {attribute}: {error}", file.display()));
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn a_test_that_nothing_would_run_is_reported() {
    let file = Path::new("tests/it/crash.rs");
    for reason in [
        "",
        r#" = "takes long""#,
        r#" = "takes long (tools/test --quick)""#,
        r#" = "takes long (tools/test --slow nightly)""#,
        r#" = "takes long (tools/test --slow fuzz)""#,
        r#" = "takes long (tools/test --slow model)""#,
        r#" = "takes long (tools/test --slow cluster)""#,
    ] {
        let attribute = format!("#[ignore{reason}]");
        assert!(check(&attribute, file).is_err(), "{attribute}");
    }
}

/// Otherwise plain `cargo test` would leave out a new crate without a word.
#[test]
fn only_the_crates_that_need_test_hooks_are_not_default_members() {
    let manifest: toml::Table = include_str!("../../Cargo.toml").parse().unwrap();
    let list = |key: &str| manifest["workspace"][key].as_array().unwrap();
    let left_out: Vec<_> = list("members")
        .iter()
        .filter(|member| !list("default-members").contains(member))
        .map(|member| member.as_str().unwrap())
        .collect();
    assert_eq!(left_out, ["src/sim", "tests/fuzz"]);
}

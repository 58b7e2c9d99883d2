//! The list of rules in `consensus/mod.rs` must name functions that exist. Most of them are
//! private, so rustdoc cannot check links to them.

use std::fs;
use std::path::Path;

/// Whether a file under `dir` defines `function` for `owner`, which is a type or a module.
fn is_defined(dir: &Path, owner: &str, function: &str) -> bool {
    fs::read_dir(dir).unwrap().any(|entry| {
        let path = entry.unwrap().path();
        if path.is_dir() {
            return !path.ends_with("tests") && is_defined(&path, owner, function);
        }
        let source = fs::read_to_string(&path).unwrap_or_default();
        if path.ends_with(format!("{owner}.rs")) {
            return source.contains(&format!("fn {function}("));
        }
        source
            .split_once(&format!("\nimpl {owner} {{"))
            .and_then(|(_, rest)| rest.split_once("\n}"))
            .is_some_and(|(methods, _)| methods.contains(&format!("fn {function}(")))
    })
}

#[test]
fn every_rule_names_the_functions_that_enforce_it() {
    let crate_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    let rules: Vec<_> = include_str!("../mod.rs")
        .split("//! - **")
        .skip(1)
        .collect();
    assert!(!rules.is_empty());

    for rule in rules {
        let (_, rest) = rule.split_once("Enforced by").expect(rule);
        let (sentence, _) = rest.split_once('.').expect(rule);
        // Every second piece lies between backticks.
        for name in sentence.split('`').skip(1).step_by(2) {
            let (owner, function) = name.split_once("::").expect(name);
            assert!(
                is_defined(crate_dir, owner, function),
                "{name} does not exist"
            );
        }
    }
}

//! The edits in `tests/mutations` must keep up with the code, and the tour in `src/lib.rs` with
//! them. `tools/mutate` applies them.

use std::fs;
use std::path::Path;

use regex::Regex;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// The invariants that are about speed, availability or advice, and that a mutation outside the
/// tour's table may therefore break.
const NOT_ABOUT_SAFETY: [&str; 6] = [
    "V1",
    "V2",
    "availability",
    "in sync",
    "round trips between zones",
    "stability",
];

fn mutations() -> Vec<toml::Value> {
    let mut mutations = Vec::new();
    for entry in fs::read_dir(Path::new(ROOT).join("tests/mutations")).unwrap() {
        let path = entry.unwrap().path();
        if path
            .extension()
            .is_some_and(|extension| extension == "toml")
        {
            let table: toml::Table = fs::read_to_string(path).unwrap().parse().unwrap();
            mutations.extend_from_slice(table["mutation"].as_array().unwrap());
        }
    }
    assert!(!mutations.is_empty(), "the tables were not found");
    mutations
}

/// Splits code into words and symbols, without commas and comments, as `tools/mutate` does.
fn tokenize(code: &str) -> Vec<&str> {
    Regex::new(r"//.*|\w+|[^\s,]")
        .unwrap()
        .find_iter(code)
        .map(|token| token.as_str())
        .filter(|token| !token.starts_with("//"))
        .collect()
}

fn count_matches(edit: &toml::Value) -> usize {
    let needle: Vec<&str> = ["preceded_by", "find", "followed_by"]
        .into_iter()
        .filter_map(|key| edit.get(key))
        .flat_map(|code| tokenize(code.as_str().unwrap()))
        .collect();

    let path = Path::new(ROOT).join(edit["file"].as_str().unwrap());
    let source = fs::read_to_string(path).unwrap_or_default();
    tokenize(&source)
        .windows(needle.len())
        .filter(|tokens| *tokens == needle)
        .count()
}

#[test]
fn every_edit_matches_exactly_once() {
    for mutation in mutations() {
        let name = mutation["name"].as_str().unwrap();
        for edit in mutation["edit"].as_array().unwrap() {
            assert_eq!(
                count_matches(edit),
                1,
                "update {name} in tests/mutations: {edit:?}"
            );
        }
    }
}

/// The paths in the table under "What the guarantee rests on".
fn modules_of_the_tour() -> Vec<&'static str> {
    let tour = include_str!("../../src/lib.rs");
    let (_, section) = tour.split_once("## What the guarantee rests on").unwrap();
    section
        .lines()
        .filter(|line| line.starts_with("//! |"))
        .flat_map(|row| row.split('`'))
        .filter(|text| text.starts_with("src/"))
        .collect()
}

#[test]
fn the_tour_names_every_module_in_which_a_mutation_puts_a_limit_at_risk() {
    let modules = modules_of_the_tour();
    for mutation in mutations() {
        let mut invariants = mutation["invariants"].as_array().unwrap().iter();
        if invariants.all(|name| NOT_ABOUT_SAFETY.contains(&name.as_str().unwrap())) {
            continue;
        }

        let name = mutation["name"].as_str().unwrap();
        for edit in mutation["edit"].as_array().unwrap() {
            let file = edit["file"].as_str().unwrap();
            assert!(
                modules
                    .iter()
                    .any(|module| Path::new(file).starts_with(module)),
                "{name} edits {file}; add it to \"What the guarantee rests on\" in src/lib.rs"
            );
        }
    }
}

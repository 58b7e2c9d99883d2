//! The edits in `tests/mutations` must keep up with the code. `tools/mutate` applies them.

use std::fs;
use std::path::Path;

use regex::Regex;

/// Splits code into words and symbols, without commas and comments, as `tools/mutate` does.
fn tokenize(code: &str) -> Vec<&str> {
    Regex::new(r"//.*|\w+|[^\s,]")
        .unwrap()
        .find_iter(code)
        .map(|token| token.as_str())
        .filter(|token| !token.starts_with("//"))
        .collect()
}

fn count_matches(root: &Path, edit: &toml::Value) -> usize {
    let needle: Vec<&str> = ["preceded_by", "find", "followed_by"]
        .into_iter()
        .filter_map(|key| edit.get(key))
        .flat_map(|code| tokenize(code.as_str().unwrap()))
        .collect();

    let path = root.join(edit["file"].as_str().unwrap());
    let source = fs::read_to_string(path).unwrap_or_default();
    tokenize(&source)
        .windows(needle.len())
        .filter(|tokens| *tokens == needle)
        .count()
}

#[test]
fn every_edit_matches_exactly_once() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut edits = 0;
    for entry in fs::read_dir(root.join("tests/mutations")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "toml") {
            continue;
        }

        let table: toml::Table = fs::read_to_string(&path).unwrap().parse().unwrap();
        for mutation in table["mutation"].as_array().unwrap() {
            let name = mutation["name"].as_str().unwrap();
            for edit in mutation["edit"].as_array().unwrap() {
                let matches = count_matches(root, edit);
                assert_eq!(matches, 1, "update {name} in {}: {edit:?}", path.display());
                edits += 1;
            }
        }
    }
    assert!(edits > 0, "the tables were not found");
}

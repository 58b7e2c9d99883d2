//! Rules about the repository's structure that no lint enforces.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use regex::Regex;

/// Code that must be deterministic, so that the simulator and property tests can drive it.
const SANS_IO: [&str; 13] = [
    "src/algorithm",
    "src/cluster/consensus",
    "src/cluster/controller/health/fitness",
    "src/cluster/gossip",
    "src/cluster/replication/tracker",
    "src/core/encoding",
    "src/core/policy",
    "src/core/protocol",
    "src/core/routing",
    "src/engine/table",
    "src/core/types",
    "src/server/admission/hot_keys.rs",
    "src/server/admission/shedder.rs",
];

/// Sources of I/O, time, randomness and unspecified iteration order.
#[rustfmt::skip]
const NONDETERMINISTIC: [&str; 14] = [
    "tokio", "quinn", "rustls", "rocksdb", "tracing", "std::fs", "std::net", "std::env",
    "std::thread", "Instant", "SystemTime", "HashMap", "HashSet", "rand::",
];

pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The files at or below `path` that have the given extension, relative to the repository root.
pub(crate) fn files(path: &str, extension: &str) -> Vec<PathBuf> {
    let mut pending = vec![root().join(path)];
    let mut files = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(&path).unwrap();
            pending.extend(entries.map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|found| found == extension) {
            files.push(path.strip_prefix(root()).unwrap().to_owned());
        }
    }
    assert!(!files.is_empty(), "{path} has no .{extension} files");
    files.sort();
    files
}

/// Reports every use of a `forbidden` string below `path`, ignoring comments and tests.
fn find_uses(path: &str, forbidden: &[impl AsRef<str>]) -> Vec<String> {
    let mut uses = Vec::new();
    for file in files(path, "rs") {
        let name = file.to_str().unwrap();
        if name.contains("/tests/") || name.ends_with("tests.rs") || name.ends_with("test_util.rs")
        {
            continue;
        }
        let text = fs::read_to_string(root().join(&file)).unwrap();
        let without_tests = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        for (number, line) in (1..).zip(without_tests.lines()) {
            let code = line.split("//").next().unwrap();
            // Our seeded generator implements this trait, which is no source of randomness.
            let code = code.trim_start_matches("use rand::TryRng;");
            let found = forbidden
                .iter()
                .map(AsRef::as_ref)
                .filter(|word| code.contains(word));
            uses.extend(found.map(|word| format!("{name}:{number}: must not use {word}")));
        }
    }
    uses
}

/// Lists what Cargo's `selection` links, as pairs such as `bytes v1.0.0` and `default,std`.
fn dependencies(selection: &str) -> BTreeMap<String, String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked"])
        .args(selection.split(' '))
        .args(["--prefix", "none", "--format", "{p}|{f}"])
        .current_dir(root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    String::from_utf8(output.stdout)
        .unwrap()
        .lines()
        .filter_map(|line| line.trim_end_matches(" (*)").split_once('|'))
        .map(|(package, features)| (package.to_owned(), features.to_owned()))
        .collect()
}

#[test]
#[ignore = "needs to download the crates of the feature otlp (tools/test --all)"]
fn a_plain_build_has_no_test_hooks() {
    for (package, features) in dependencies("--edges normal --features otlp") {
        assert!(!features.contains("test-util"), "{package}: {features}");
    }
}

#[test]
fn the_client_and_its_tests_need_no_rocksdb() {
    for package in dependencies("--package ratelimit-client").keys() {
        assert!(!package.starts_with("librocksdb-sys "), "{package}");
    }
}

#[test]
fn sans_io_modules_use_no_io_clock_or_randomness() {
    let violations = SANS_IO
        .map(|path| find_uses(path, &NONDETERMINISTIC))
        .concat();
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// The modules below `directory`, each with those of them that it imports outside its tests.
fn imports(directory: &str, extension: &str) -> BTreeMap<PathBuf, BTreeSet<PathBuf>> {
    let rust = r"^(?:pub\S* )?use (?<from>self::|super::|crate::api::|crate::overview::)?";
    let typescript = r#"from "(?<sibling>\./)"#;
    let import = Regex::new(&format!(r"(?m)(?:{rust}|{typescript})(?<name>[\w-]*)")).unwrap();

    let mut sources = BTreeMap::new();
    for file in files(directory, extension) {
        let mut module = file.with_extension("");
        if module.ends_with("mod") {
            module.pop();
        }
        sources.insert(module, fs::read_to_string(root().join(file)).unwrap());
    }

    let mut imports: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (module, text) in &sources {
        let without_tests = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        for found in import.captures_iter(without_tests) {
            let prefix = found.name("from").or_else(|| found.name("sibling"));
            let parent = match prefix.map(|prefix| prefix.as_str()) {
                None | Some("self::") => module.as_path(),
                Some("super::" | "./") => module.parent().unwrap(),
                Some(_) => Path::new(directory),
            };
            // A name that is not a module's is that of an item in the parent.
            let child = parent.join(&found["name"]);
            let is_module = sources.contains_key(&child);
            let target = if is_module { child } else { parent.to_owned() };
            if target != *module {
                imports.entry(module.clone()).or_default().insert(target);
            }
        }
    }
    imports
}

/// Files that import each other can only be understood together.
#[test]
fn files_do_not_import_each_other() {
    let mut remaining = imports("src/presentation/overview", "rs");
    remaining.extend(imports("src/core/api", "rs"));
    remaining.extend(imports("src/sdk/typescript/src", "ts"));

    // A module is in no cycle if it imports none of the remaining ones, or if none imports it.
    for _ in 0..remaining.len() {
        let before = remaining.clone();
        remaining.retain(|module, targets| {
            targets.retain(|target| before.contains_key(target));
            !targets.is_empty() && before.values().any(|others| others.contains(module))
        });
    }
    assert!(remaining.is_empty(), "import cycles: {remaining:#?}");
}

/// An application can call a hidden item, but cannot see that it is not meant to. What only the
/// workspace may use is either not exported to applications, or has `internal` in its path.
#[test]
fn only_the_internal_module_of_a_crate_is_hidden() {
    for file in files("src", "rs") {
        let mut code = fs::read_to_string(root().join(&file)).unwrap();
        if file.ends_with("lib.rs") {
            code = code.replacen("\n#[doc(hidden)]\npub mod internal {", "", 1);
        }
        assert!(!code.contains("doc(hidden)"), "{}", file.display());
    }
}

/// Otherwise a new field of an error would need a major release.
#[test]
fn every_variant_with_fields_in_the_clients_api_can_gain_more() {
    let api = include_str!("../../src/client/public-api.txt");
    let closed_variant = Regex::new(r"(?m)^    [A-Z]\w* \{$").unwrap();
    let closed: Vec<_> = closed_variant.find_iter(api).map(|m| m.as_str()).collect();
    assert!(closed.is_empty(), "{closed:#?}");
}

/// The manual's pages, by their paths within it, and their texts.
fn manual() -> impl Iterator<Item = (String, String)> {
    files("src/docs", "md").into_iter().map(|file| {
        let page = file.strip_prefix("src/docs").unwrap().display().to_string();
        (page, fs::read_to_string(root().join(file)).unwrap())
    })
}

/// mdBook leaves out the pages that are not in its sidebar, without a warning.
#[test]
fn every_page_is_listed_for_users_or_for_contributors() {
    let sidebar = include_str!("../../src/docs/SUMMARY.md");
    let contributing = include_str!("../../.github/CONTRIBUTING.md");
    for (page, _) in manual().filter(|(page, _)| page != "SUMMARY.md") {
        let is_for_users = sidebar.contains(&format!("]({page})"));
        let is_for_contributors = contributing.contains(&format!("](../src/docs/{page})"));
        assert!(is_for_users || is_for_contributors, "{page}");
    }
}

#[test]
fn every_page_with_rust_examples_is_a_doctest() {
    let doctests = include_str!("../../src/docs/mod.rs");
    for (page, _) in manual().filter(|(_, text)| text.contains("```rust")) {
        assert!(doctests.contains(&format!("\"{page}\"")), "{page}");
    }
}

/// Without its definition, `[text][label]` is not a link, so `tools/build-manual` cannot check it.
#[test]
fn every_link_label_in_the_manual_is_defined() {
    let mut undefined = Vec::new();
    for (page, text) in manual() {
        // Every second part is code, whether its fence has one backtick or three.
        let prose: String = text.split('`').step_by(2).collect();
        for rest in prose.split("][").skip(1) {
            let label = rest.split(']').next().unwrap();
            if !text.contains(&format!("\n[{label}]: ")) {
                undefined.push(format!("{page}: [{label}]"));
            }
        }
    }
    assert!(undefined.is_empty(), "{undefined:#?}");
}

/// The glossary of the internals has more terms, but those are also ordinary words.
#[test]
fn pages_for_users_do_without_the_terms_of_the_internals() {
    let terms = "acceptor|ballot|catalog|copyset|incarnation|learner|neighbour|roster|tenure";
    let term = Regex::new(&format!(r"(?i)\b({terms})s?\b")).unwrap();
    let is_for_users = |page: &str| !page.starts_with("internals/") && !page.contains("/quic");

    let mut uses = Vec::new();
    for (page, text) in manual().filter(|(page, _)| is_for_users(page)) {
        // Code may show a field or an output that has such a name.
        let prose: String = text.split('`').step_by(2).collect();
        for found in term.find_iter(&prose) {
            uses.push(format!("{page}: {}", found.as_str()));
        }
    }
    assert!(uses.is_empty(), "{uses:#?}");
}

#[test]
fn the_tour_names_only_files_and_functions_that_exist() {
    let source = fs::read_to_string(root().join("src/lib.rs")).unwrap();
    let tour = source.replace("\n//!", " ");
    let reference = Regex::new(r"(?:(?<function>\w+)` +in +)?`(?<path>src/[^`]+)`").unwrap();
    assert!(reference.is_match(&tour));

    for found in reference.captures_iter(&tour) {
        let path = root().join(&found["path"]);
        assert!(path.exists(), "{}", &found[0]);
        if let Some(function) = found.name("function") {
            let definition = format!("fn {}", function.as_str());
            let code = fs::read_to_string(path).unwrap();
            assert!(code.contains(&definition), "{}", &found[0]);
        }
    }
}

#[test]
fn advice_names_only_pages_that_exist() {
    let call = Regex::new(r#"manual_page\("(.+?)"\)"#).unwrap();
    let sources = files("src", "rs").into_iter();
    let code: String = sources
        .map(|file| fs::read_to_string(root().join(file)).unwrap())
        .collect();
    assert!(call.is_match(&code));
    for found in call.captures_iter(&code) {
        assert!(
            root().join("src/docs").join(&found[1]).exists(),
            "{}",
            &found[0]
        );
    }
}

#[test]
fn the_readme_is_a_front_page() {
    assert!(include_str!("../../README.md").len() < 10_000);
}

#[test]
fn the_top_level_has_only_the_expected_entries() {
    #[rustfmt::skip]
    let expected = [
        "Cargo.lock", "Cargo.toml", "LICENSE", "README.md", "benches", "config", "src", "tests",
        "tools",
    ];
    let is_ignored = |name: &str| {
        let patterns = include_str!("../../.gitignore").lines();
        let mut patterns = patterns.filter_map(|line| line.strip_prefix('/'));
        patterns.any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == pattern,
        })
    };
    let unexpected: Vec<_> = fs::read_dir(root())
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| !name.starts_with('.') && !expected.contains(&name.as_str()))
        .filter(|name| !is_ignored(name))
        .collect();
    assert!(unexpected.is_empty(), "{unexpected:?}");
}

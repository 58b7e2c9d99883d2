//! Rules about the repository's structure that no lint enforces.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Code that must be deterministic, so that the simulator and property tests can drive it.
const SANS_IO: [&str; 9] = [
    "src/algorithm",
    "src/cluster/consensus",
    "src/cluster/gossip",
    "src/cluster/replication/tracker",
    "src/core/policy",
    "src/core/protocol",
    "src/core/routing",
    "src/engine/table",
    "src/core/types",
];

/// Sources of I/O, time, randomness and unspecified iteration order.
#[rustfmt::skip]
const NONDETERMINISTIC: [&str; 14] = [
    "tokio", "quinn", "rustls", "rocksdb", "tracing", "std::fs", "std::net", "std::env",
    "std::thread", "Instant", "SystemTime", "HashMap", "HashSet", "rand::",
];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The files at or below `path` that have the given extension, relative to the repository root.
fn files(path: &str, extension: &str) -> Vec<PathBuf> {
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
            let found = forbidden
                .iter()
                .map(AsRef::as_ref)
                .filter(|word| code.contains(word));
            uses.extend(found.map(|word| format!("{name}:{number}: must not use {word}")));
        }
    }
    uses
}

/// The two builds of `tools/test`.
const ROOT_PACKAGE: &str = "--package distributed-rate-limiter";
const OTHER_PACKAGES: &str = "--workspace --exclude distributed-rate-limiter";

/// Lists what the tests of `packages` link, as pairs such as `bytes v1.0.0` and `default,std`.
fn dependencies(packages: &str) -> BTreeMap<String, String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--edges", "normal,dev,no-proc-macro"])
        .args(packages.split(' '))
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

fn is_ours(package: &str) -> bool {
    package.starts_with("ratelimit-")
}

/// A feature that a dev-dependency enables is also compiled into the binaries that the tests run.
#[test]
fn the_binaries_under_test_have_no_test_hooks() {
    for (package, features) in dependencies(ROOT_PACKAGE) {
        let has_hooks = features.contains("test-util") || features.contains("simulator");
        assert!(!(is_ours(&package) && has_hooks), "{package}: {features}");
    }
}

/// If this fails, add the missing feature to the dev-dependencies of the build that lacks it.
#[test]
fn both_builds_select_the_same_features_of_third_party_crates() {
    let others = dependencies(OTHER_PACKAGES);
    for (package, features) in dependencies(ROOT_PACKAGE) {
        if let Some(other_features) = others.get(&package)
            && !is_ours(&package)
        {
            assert_eq!(&features, other_features, "{package} is compiled twice");
        }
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

#[test]
fn links_in_the_readme_and_the_manual_resolve() {
    let mut broken = Vec::new();
    for page in ["README.md", ".github", "src/docs"]
        .map(|path| files(path, "md"))
        .concat()
    {
        let text = fs::read_to_string(root().join(&page)).unwrap();
        let inline = text
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split(')').next());
        let definitions = text.lines().filter(|line| line.starts_with('['));
        let referenced = definitions.filter_map(|line| Some(line.split_once("]: ")?.1));
        for target in inline
            .chain(referenced)
            .filter(|target| !target.contains("://"))
        {
            if !root().join(&page).with_file_name(target).exists() {
                broken.push(format!("{}: {target}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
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

//! The modules of each directory form layers: no chain of imports leads back to where it began.
//!
//! A module includes those below it, so an import from `a/x.rs` to `b/y.rs` makes `a` depend on `b`.
//! An import counts for the module that defines the item, whichever module re-exports it. A module
//! and its own children are one unit, and may use each other. Test code may import anything.
//!
//! This reads the text, and relies on the layout that rustfmt gives it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};

use regex::Regex;

use crate::layout::{files, root};

/// Rust's builder pattern is a loop: a type returns its builder, which returns the type.
const TYPE_AND_BUILDER: [&str; 2] = ["src/client/client", "src/client/builder"];

const TEST_ATTRIBUTES: [&str; 3] = [
    "#[cfg(test)]",
    r#"#[cfg(feature = "test-util")]"#,
    r#"#[cfg(any(test, feature = "test-util"))]"#,
];

/// The text of each module, by a path such as `src/engine/table`.
type Sources = BTreeMap<PathBuf, String>;

/// What each module imports from its own crate.
type Imports = BTreeMap<PathBuf, Vec<Import>>;

/// For each module, the siblings that it depends on, with the imports that make it so.
type Graph = BTreeMap<PathBuf, BTreeMap<PathBuf, Vec<String>>>;

struct Import {
    /// As the code spells it, such as `super::query::KeyQuery`.
    text: String,
    /// Where that leads, such as `src/engine/table/query/KeyQuery`.
    path: PathBuf,
    /// The name under which other modules can import it from this one.
    name: String,
}

fn shipped_sources() -> Sources {
    let mut sources = Sources::new();
    for file in files("src", "rs") {
        let mut module = file.with_extension("");
        if module.ends_with("mod") || module.ends_with("lib") {
            module.pop();
        }
        let is_test = module.iter().any(|it| it == "tests" || it == "test_util");
        if !is_test && !module.starts_with("src/sim") {
            sources.insert(module, fs::read_to_string(root().join(file)).unwrap());
        }
    }
    sources
}

/// Removes the comments, and the items that only tests compile.
fn shipped_code(text: &str) -> String {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let without_tests = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let mut lines = without_tests
        .lines()
        .map(|line| line.split("//").next().unwrap().trim_end());

    let mut kept = Vec::new();
    while let Some(line) = lines.next() {
        if TEST_ATTRIBUTES.contains(&line.trim_start()) {
            // Skips to the last line of the item.
            lines.find(|last| indent(last) == indent(line) && last.ends_with([';', ',', '}']));
        } else {
            kept.push(line);
        }
    }
    kept.join("\n")
}

/// Turns `a::{b, c::d}` into `a::b` and `a::c::d`.
fn expand_braces(tree: &str) -> Vec<String> {
    let mut prefixes = Vec::new();
    let mut paths = Vec::new();
    for piece in tree.split_inclusive(['{', ',', '}']) {
        let text = piece.trim_end_matches(['{', ',', '}']).trim();
        if piece.ends_with('{') {
            prefixes.push(text);
        } else if !text.is_empty() {
            paths.push(prefixes.concat() + text);
        }
        if piece.ends_with('}') {
            prefixes.pop();
        }
    }
    paths
}

/// Returns `None` if `text` names something in another crate.
fn parse_import(module: &Path, text: String, sources: &Sources) -> Option<Import> {
    let mut parts = text.split(" as ");
    let segments: Vec<&str> = parts.next()?.split("::").collect();
    let is_relative = matches!(segments[0], "crate" | "super" | "self");
    if !is_relative && !sources.contains_key(&module.join(segments[0])) {
        return None;
    }

    let mut path = module.to_owned();
    for segment in segments {
        match segment {
            "crate" => path = module.iter().take(2).collect(),
            "super" => {
                path.pop();
            }
            "self" => {}
            name => path.push(name),
        }
    }
    let own_name = path.file_name()?.to_str()?;
    let name = parts.next().unwrap_or(own_name).to_owned();
    Some(Import { text, path, name })
}

fn find_imports(sources: &Sources) -> Imports {
    let declaration = r"(?m)^ *(?:pub(?:\(.*\))? )?use (?<tree>[^;]+);";
    let path_in_code = r"(?:crate|super)(?:::\w+)+";
    let pattern = Regex::new(&format!("{declaration}|{path_in_code}")).unwrap();

    let mut imports = Imports::new();
    for (module, text) in sources {
        let mut of_module = Vec::new();
        for found in pattern.captures_iter(&shipped_code(text)) {
            let paths = match found.name("tree") {
                Some(tree) => expand_braces(tree.as_str()),
                // The alias says that a path in the code gives the item no name.
                None => vec![format!("{} as _", &found[0])],
            };
            for path in paths {
                of_module.extend(parse_import(module, path, sources));
            }
        }
        imports.insert(module.clone(), of_module);
    }
    imports
}

/// The module that defines the item at `path`.
fn defining_module<'a>(path: &'a Path, imports: &'a Imports) -> Option<&'a Path> {
    let module = path.ancestors().find(|it| imports.contains_key(*it))?;
    let is_re_export = |import: &&Import| path.starts_with(module.join(&import.name));
    match imports[module].iter().find(is_re_export) {
        Some(import) => defining_module(&import.path, imports),
        None => Some(module),
    }
}

/// The two modules of one directory that contain `from` and `to`, unless one contains the other.
fn siblings(from: &Path, to: &Path) -> Option<[PathBuf; 2]> {
    let shared = from.iter().zip(to).position(|(a, b)| a != b)?;
    Some([from, to].map(|module| module.iter().take(shared + 1).collect()))
}

fn dependency_graph(imports: &Imports) -> Graph {
    let mut graph = Graph::new();
    for (module, of_module) in imports {
        for import in of_module {
            let target = defining_module(&import.path, imports);
            let Some([from, to]) = target.and_then(|target| siblings(module, target)) else {
                continue;
            };
            if [from.as_path(), to.as_path()] != TYPE_AND_BUILDER.map(Path::new) {
                let text = import.text.trim_end_matches(" as _");
                let reasons = graph.entry(from).or_default().entry(to).or_default();
                reasons.push(format!("{} uses {text}", module.display()));
            }
        }
    }
    graph
}

/// The shortest way from `start` back to itself, including both ends.
fn loop_through<'a>(start: &'a Path, graph: &'a Graph) -> Option<Vec<&'a Path>> {
    let mut seen = BTreeSet::new();
    let mut routes = VecDeque::from([vec![start]]);
    while let Some(route) = routes.pop_front() {
        let Some(targets) = graph.get(route[route.len() - 1]) else {
            continue;
        };
        for next in targets.keys().map(PathBuf::as_path) {
            let mut longer = route.clone();
            longer.push(next);
            if next == start {
                return Some(longer);
            }
            if seen.insert(next) {
                routes.push_back(longer);
            }
        }
    }
    None
}

/// The imports that form the shortest loop, if there is any. One wrong import can close hundreds of
/// loops, and is part of each.
fn imports_in_a_loop(sources: &Sources) -> Vec<String> {
    let graph = dependency_graph(&find_imports(sources));
    let loops = graph.keys().filter_map(|start| loop_through(start, &graph));
    let shortest = loops.min_by_key(Vec::len).unwrap_or_default();
    let steps = shortest.windows(2);
    steps
        .flat_map(|step| graph[step[0]][step[1]].clone())
        .collect()
}

#[test]
fn the_modules_of_a_directory_form_no_loop() {
    let imports = imports_in_a_loop(&shipped_sources());
    assert!(
        imports.is_empty(),
        "these imports form a loop; move what both sides need to the lower layer:\n{}",
        imports.join("\n")
    );
}

#[test]
fn a_loop_is_found_through_directories_and_re_exports_but_not_through_tests() {
    let with_bottom = |bottom: &str| {
        let modules = [
            ("src/x", "pub use self::top::Top;"),
            ("src/x/top", "use crate::{middle::{self, Middle}, Other};"),
            ("src/x/middle", "use self::inner::Inner;"),
            (
                "src/x/middle/inner",
                "use super::Middle;\nuse crate::bottom::Bottom as B;",
            ),
            ("src/x/bottom", bottom),
        ];
        let sources = modules.map(|(module, text)| (PathBuf::from(module), text.to_owned()));
        imports_in_a_loop(&Sources::from(sources))
    };

    for bottom in ["use crate::Top;", "fn f(top: crate::Top) {}"] {
        let expected = [
            "src/x/bottom uses crate::Top",
            "src/x/top uses crate::middle::self",
            "src/x/top uses crate::middle::Middle",
            "src/x/middle/inner uses crate::bottom::Bottom as B",
        ];
        assert_eq!(with_bottom(bottom), expected);
    }

    let test_function = "#[cfg(test)]\nfn f() {\n    g();\n    crate::Top::new();\n}\n";
    assert!(with_bottom(test_function).is_empty());
    assert!(with_bottom("/// See [`crate::Top`].").is_empty());
    assert!(!with_bottom(&format!("{test_function}use crate::Top;")).is_empty());
}

//! Tests of the command tree as a whole.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use clap::{Command, CommandFactory as _};
use regex::Regex;

use crate::Cli;
use crate::help::with_sections;

/// The words after the program's name: in backticks, where they may continue on the next line of a
/// string or comment; in a list of arguments, quoted or not; or on one line.
static MENTION: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r#"(?x)
          `ratelimitctl  (?: (?: \x20 | [\x20\\]* \n [\x20/!\#]* ) [a-z][a-z-]* )+
        | "ratelimitctl" (?: ,? \s+ "[a-z][a-z-]*" )+
        | \[ratelimitctl (?: , \x20 [a-z][a-z-]* )+
        |  ratelimitctl  (?: \x20 [a-z][a-z-]* )+"#;
    Regex::new(pattern).unwrap()
});

/// Words that follow the program's name in sentences and lists.
const NOT_COMMANDS: [&str; 7] = ["and", "as", "from", "in", "needs", "ratelimitd", "reads"];

/// Whether `words` name a subcommand of `command`. Those after a leaf are its arguments.
fn exists(command: &Command, words: &[&str]) -> bool {
    match words {
        [name, rest @ ..] if command.has_subcommands() => command
            .find_subcommand(name)
            .is_some_and(|subcommand| exists(subcommand, rest)),
        _ => true,
    }
}

fn unknown_commands(program: &Command, text: &str) -> Vec<String> {
    let mut unknown = Vec::new();
    for mention in MENTION.find_iter(text) {
        let words: Vec<&str> = mention
            .as_str()
            .split(|c: char| !c.is_alphabetic() && c != '-')
            .filter(|word| !word.is_empty())
            .skip(1)
            .collect();
        if !NOT_COMMANDS.contains(&words[0]) && !exists(program, &words) {
            unknown.push(words.join(" "));
        }
    }
    unknown
}

/// The files under `path`, without hidden ones, dependencies and build output.
fn source_files(path: &Path) -> Vec<PathBuf> {
    if path.is_symlink() || path.is_file() {
        return vec![path.to_owned()];
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(path).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        if !name.starts_with('.') && !["dist", "node_modules", "target"].contains(&name.as_str()) {
            files.extend(source_files(&path.join(name)));
        }
    }
    files
}

#[test]
fn every_command_that_the_repository_names_exists() {
    let mut program = Cli::command();
    program.build();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");

    let mut unknown = Vec::new();
    for place in [
        ".github",
        "README.md",
        "benches",
        "config",
        "src",
        "tests",
        "tools",
    ] {
        for file in source_files(&root.join(place)) {
            // Binary files count as empty.
            let text = fs::read_to_string(&file).unwrap_or_default();
            for command in unknown_commands(&program, &text) {
                unknown.push(format!("{}: {command}", file.display()));
            }
        }
    }
    assert!(unknown.is_empty(), "{unknown:#?}");
}

#[test]
fn an_unknown_command_is_found_however_it_is_written() {
    for text in [
        "$ CTL node stop --yes",
        "run `CTL node \\\n     stop`",
        "/// Run `CTL\n/// node stop`.",
        "command: [CTL, node, stop]",
        r#"["CTL", "node", "stop"]"#,
    ] {
        let text = text.replace("CTL", "ratelimitctl");
        assert_eq!(
            unknown_commands(&Cli::command(), &text),
            ["node stop"],
            "{text}"
        );
    }
}

#[test]
fn the_help_fits_on_a_screen() {
    let help = with_sections(Cli::command())
        .term_width(100)
        .try_get_matches_from(["ratelimitctl", "--help"])
        .unwrap_err()
        .to_string();
    assert!(help.lines().count() <= 50, "{help}");
}

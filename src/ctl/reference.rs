//! Generates the manual's command-line reference from the help texts of both programs.
//!
//! The page's introduction, up to [`MARKER`], is written by hand. The examples on the page are
//! checked against the programs' own parsers.

use std::fmt::Write as _;
use std::{env, fs};

use clap::{Command, CommandFactory as _};
use regex::Regex;

use crate::{Cli, help};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/cli.md");
const MARKER: &str =
    "<!-- The rest is generated from the help texts by src/ctl/reference.rs. -->\n";
const UPDATE_VARIABLE: &str = "UPDATE_CLI_REFERENCE";

/// The number of columns that a code block of the manual shows without scrolling.
const PAGE_WIDTH: usize = 88;

fn programs() -> [Command; 2] {
    [
        help::with_sections(Cli::command()),
        ratelimit_server::daemon::command_line(),
    ]
}

/// Appends a section for `command`, which is invoked as `name`, and one for each subcommand.
fn write_sections(page: &mut String, name: &str, command: &Command) {
    // Rendered apart from its parent, a subcommand does not repeat the global options.
    let mut standalone = command
        .clone()
        .bin_name(name)
        .term_width(PAGE_WIDTH)
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .mut_args(|arg| {
            let has_variable = arg.get_env().is_some();
            arg.hide_env_values(has_variable)
        });
    let help = standalone.render_long_help().to_string();

    // In a `text` block, rustdoc looks for no doctests, links or HTML.
    let level = name.split(' ').count() + 1;
    writeln!(page, "\n{} `{name}`\n\n```text", "#".repeat(level)).unwrap();
    for line in help.trim_end().lines() {
        writeln!(page, "{}", line.trim_end()).unwrap();
    }
    page.push_str("```\n");

    for subcommand in command.get_subcommands().filter(|it| !it.is_hide_set()) {
        let mut subcommand = subcommand.clone();
        if subcommand.get_after_help() == command.get_after_help() {
            // The parent's section already has these examples.
            subcommand = subcommand.after_help(None::<&str>);
        }
        write_sections(
            page,
            &format!("{name} {}", subcommand.get_name()),
            &subcommand,
        );
    }
}

#[test]
fn the_page_matches_the_help_texts() {
    let current = fs::read_to_string(PAGE).unwrap();
    let (introduction, _) = current.split_once(MARKER).expect("the page has the marker");

    let mut expected = format!("{introduction}{MARKER}");
    for program in programs() {
        write_sections(&mut expected, program.get_name(), &program);
    }

    if env::var_os(UPDATE_VARIABLE).is_some() {
        fs::write(PAGE, expected).unwrap();
        return;
    }
    let is_current = current == expected;
    assert!(
        is_current,
        "src/docs/reference/cli.md is stale; regenerate it with\n\
         {UPDATE_VARIABLE}=1 tools/test reference::"
    );
}

/// Returns the command lines in the examples of `page` that run `program`, without the shell's
/// pipes and redirections.
fn examples(page: &str, program: &str) -> Vec<String> {
    let section = Regex::new(r"\nExamples:\n(?:  .*\n)+").unwrap();
    // A command starts a line, a condition or a substitution, and ends at an unquoted operator.
    let start = r"(?m:^ +|if |\$\()";
    let arguments = r#"(?:'[^']*'|"[^"]*"|[^|&;>)\n])*"#;
    let command_line = Regex::new(&format!("{start}({program} {arguments})")).unwrap();

    let joined_lines = page.replace("\\\n", "");
    section
        .find_iter(&joined_lines)
        .flat_map(|section| command_line.captures_iter(section.as_str()))
        .map(|captures| captures[1].to_owned())
        .collect()
}

#[test]
fn every_example_is_a_valid_command_line() {
    let page = fs::read_to_string(PAGE).unwrap();
    for program in programs() {
        let examples = examples(&page, program.get_name());
        assert!(!examples.is_empty(), "{}", program.get_name());
        for example in examples {
            let words = shlex::split(&example).expect("the quotes are closed");
            if let Err(error) = program.clone().try_get_matches_from(words) {
                panic!("`{example}` is rejected:\n{error}");
            }
        }
    }
}

//! Generates the manual's command-line reference from the help texts of both programs.
//!
//! The page's introduction, up to [`MARKER`], is written by hand.

use std::fmt::Write as _;
use std::{env, fs};

use clap::{Command, CommandFactory as _};

use crate::{Cli, help};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/cli.md");
const MARKER: &str =
    "<!-- The rest is generated from the help texts by src/ctl/reference.rs. -->\n";
const UPDATE_VARIABLE: &str = "UPDATE_CLI_REFERENCE";

/// The number of columns that a code block of the manual shows without scrolling.
const PAGE_WIDTH: usize = 88;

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
    let ctl = help::with_sections(Cli::command());
    for program in [ctl, ratelimit_server::daemon::command_line()] {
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
         {UPDATE_VARIABLE}=1 cargo test -p ratelimit-ctl reference::"
    );
}

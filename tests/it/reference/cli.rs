//! Generates the command-line reference from the help texts of both programs.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use clap::Command;
use regex::{Captures, Regex};

use super::assert_generated;

/// The number of columns that a code block of the manual shows without scrolling.
const PAGE_WIDTH: usize = 88;

/// The layout of a command's help without the list of its subcommands, whose sections follow it.
const GROUP_TEMPLATE: &str = "{about}\n\n{usage-heading} {usage}{after-help}";

/// The indentation of an argument's description.
const INDENT: &str = "          ";

/// A description of up to this many words is quicker to read again than to look up.
const MAX_REPEATED_WORDS: usize = 10;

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
    let is_group = name.contains(' ') && command.has_subcommands();
    if is_group && command.get_arguments().next().is_none() {
        standalone = standalone.help_template(GROUP_TEMPLATE);
    }
    let help = standalone.render_long_help().to_string();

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

/// Replaces the description of an argument that an earlier command has too, word for word, with
/// the name of that command.
fn describe_arguments_once(page: &str) -> String {
    let heading = r"#+ `\w+ (?<command>.+)`";
    let argument = r"(?<argument> {2,6}[-<\[].*)(?<description>(?:\n+ {10}.+)+)";
    let heading_or_argument = Regex::new(&format!("(?m)^(?:{heading}|{argument})")).unwrap();

    let mut command = String::new();
    let mut first_commands: BTreeMap<String, String> = BTreeMap::new();
    let replace = |found: &Captures<'_>| {
        let text = found[0].to_owned();
        if let Some(name) = found.name("command") {
            name.as_str().clone_into(&mut command);
        } else if let Some(first) = first_commands.get(&text) {
            return format!("{}\n{INDENT}See `{first}`", &found["argument"]);
        } else if found["description"].split_whitespace().count() > MAX_REPEATED_WORDS {
            first_commands.insert(text.clone(), command.clone());
        }
        text
    };
    heading_or_argument.replace_all(page, replace).into_owned()
}

#[test]
fn the_page_matches_the_help_texts() {
    let mut page = String::new();
    for program in [
        ratelimit_ctl::command_line(),
        ratelimit_server::daemon::command_line(),
    ] {
        write_sections(&mut page, program.get_name(), &program);
    }
    assert_generated("cli.md", &describe_arguments_once(&page));
}

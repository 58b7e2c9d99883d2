//! Generates the command-line reference from the help texts of both programs.

use std::fmt::Write as _;

use clap::Command;

use super::assert_generated;

/// The number of columns that a code block of the manual shows without scrolling.
const PAGE_WIDTH: usize = 88;

/// The layout of a command's help without the list of its subcommands, whose sections follow it.
const GROUP_TEMPLATE: &str = "{about}\n\n{usage-heading} {usage}{after-help}";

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

#[test]
fn the_page_matches_the_help_texts() {
    let mut page = String::new();
    for program in [
        ratelimit_ctl::command_line(),
        ratelimit_server::daemon::command_line(),
    ] {
        write_sections(&mut page, program.get_name(), &program);
    }
    assert_generated("cli.md", &page);
}

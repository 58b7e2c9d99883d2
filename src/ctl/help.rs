//! Helps users to find a command: headings in `--help`, and the new names of moved commands.

use clap::Command;
use clap::error::ContextKind;

use crate::error::{CliError, Exit};

/// The headings of `--help`, each with the first command under it.
const SECTIONS: [(&str, &str); 4] = [
    ("Everyday", "status"),
    ("Keys", "inspect"),
    ("Operations", "ring"),
    ("Setup", "certs"),
];

/// The old and the new name of each command that has moved.
pub(crate) const MOVED: [(&str, &str); 11] = [
    ("cluster status", "status"),
    ("reserve", "reservation reserve"),
    ("settle", "reservation settle"),
    ("renew", "reservation renew"),
    ("cancel", "reservation cancel"),
    ("import", "policy import"),
    ("replay", "policy replay"),
    ("hot", "debug hot"),
    ("slot", "debug slot"),
    ("wal", "debug wal"),
    ("load", "debug load"),
];

/// Lists the commands of `program` under headings, which clap supports only for options.
pub(crate) fn with_sections(program: Command) -> Command {
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let names = program.get_subcommands().map(Command::get_name);
    let width = names.map(str::len).max().unwrap_or(0);

    let mut template = vec!["{about}\n\n{usage-heading} {usage}".to_owned()];
    for command in program.get_subcommands() {
        let name = command.get_name();
        if let Some((heading, _)) = SECTIONS.iter().find(|(_, first)| *first == name) {
            template.push(format!("\n{header}{heading}:{header:#}"));
        }
        let about = command.get_about().unwrap_or_default();
        template.push(format!("  {literal}{name:width$}{literal:#}  {about}"));
    }
    template.push(format!("\n{header}Options:{header:#}"));
    template.push("{options}{after-help}".to_owned());
    program.help_template(template.join("\n"))
}

/// Returns an error that gives the new name, if clap has refused a command that has moved.
pub(crate) fn explain_moved_command(error: &clap::Error) -> Option<CliError> {
    let typed = unknown_command(error)?;
    let (old, new) = MOVED.iter().find(|(old, _)| *old == typed)?;
    let moved = CliError::message(Exit::Usage, format!("the command `{old}` has moved"));
    Some(moved.hint(format!("use `ratelimitctl {new}`")))
}

/// The full name of the command that clap did not recognize, such as `cluster status`.
fn unknown_command(error: &clap::Error) -> Option<String> {
    let name = error.get(ContextKind::InvalidSubcommand)?.to_string();

    // Only the usage line names the parents: "Usage: ratelimitctl cluster [OPTIONS] <COMMAND>".
    let usage = error.get(ContextKind::Usage)?.to_string();
    let after_program = usage.split_whitespace().skip(2);
    let mut words: Vec<&str> = after_program
        .take_while(|word| word.starts_with(char::is_alphabetic))
        .collect();
    words.push(&name);
    Some(words.join(" "))
}

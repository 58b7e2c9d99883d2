//! Walks the commands of both binaries, so that a new one cannot escape a table of commands.

use std::collections::BTreeSet;

use clap::{Arg, Command};

/// Names each argument that `selects` accepts by its command and its id, as in `pause KEY`. The
/// commands of `ratelimitd` start with that word.
pub(super) fn arguments(selects: impl Fn(&Arg) -> bool) -> BTreeSet<String> {
    let mut pending: Vec<(String, Command)> = vec![
        (String::new(), ratelimit_ctl::command_line()),
        (
            "ratelimitd ".to_owned(),
            ratelimit_server::daemon::command_line(),
        ),
    ];
    let mut found = BTreeSet::new();
    while let Some((prefix, command)) = pending.pop() {
        for argument in command.get_arguments().filter(|argument| selects(argument)) {
            let id = argument.get_id().as_str().to_uppercase();
            found.insert(format!("{prefix}{id}"));
        }
        for subcommand in command.get_subcommands() {
            let name = subcommand.get_name();
            pending.push((format!("{prefix}{name} "), subcommand.clone()));
        }
    }
    found
}

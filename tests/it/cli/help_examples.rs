//! Checks the examples in the help texts of both programs against the programs' own parsers.

use clap::Command;
use regex::Regex;

fn programs() -> [Command; 2] {
    [
        ratelimit_ctl::command_line(),
        ratelimit_server::daemon::command_line(),
    ]
}

/// Returns the help texts of `command` and of the commands below it, without wrapping their lines.
fn help_texts(command: &Command) -> String {
    let mut texts = command.clone().term_width(0).render_long_help().to_string();
    for subcommand in command.get_subcommands().filter(|it| !it.is_hide_set()) {
        texts.push_str(&help_texts(subcommand));
    }
    texts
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
    let page: String = programs().iter().map(help_texts).collect();
    for program in programs() {
        let examples = examples(&page, program.get_name());
        assert!(!examples.is_empty(), "{}", program.get_name());
        for example in examples {
            let words = shell_words::split(&example).expect("the quotes are closed");
            if let Err(error) = program.clone().try_get_matches_from(words) {
                panic!("`{example}` is rejected:\n{error}");
            }
        }
    }
}

//! Groups the commands in `--help` under headings.

use clap::Command;

/// The headings of `--help`, each with the first command under it.
const SECTIONS: [(&str, &str); 4] = [
    ("Everyday", "status"),
    ("Keys", "inspect"),
    ("Operations", "ring"),
    ("Setup", "certs"),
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

//! The commands `completions` and `man`, which both binaries have.

use std::io::{self, Write as _};
use std::path::PathBuf;

use clap::{Args, Command, ValueHint};
use clap_complete::Shell;

use super::output_file::{FileKind, OutputError, OutputFile, ReplaceArgs};

/// Print a shell completion script
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ratelimitctl completions bash > /etc/bash_completion.d/ratelimitctl
  ratelimitd completions zsh > /usr/share/zsh/site-functions/_ratelimitd")]
pub struct Completions {
    /// Shell to generate the script for
    shell: Shell,
}

impl Completions {
    /// Writes the completion script for `command` to stdout.
    ///
    /// # Errors
    /// Fails if stdout cannot be written.
    pub fn write(&self, mut command: Command) -> io::Result<()> {
        let name = command.get_name().to_owned();
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, name, &mut script);
        let mut stdout = io::stdout().lock();
        stdout.write_all(&script)?;
        stdout.flush()
    }
}

/// Write a man page for each command
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ratelimitctl man /usr/local/share/man/man1
  ratelimitd man /usr/local/share/man/man1")]
pub struct Man {
    /// Directory to write the pages to. It is created if it does not exist
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    dir: PathBuf,
    #[command(flatten)]
    replace: ReplaceArgs,
}

impl Man {
    /// Writes the man pages of `command` and its subcommands.
    ///
    /// # Errors
    /// Fails if the directory or a page cannot be written, or a file of a page's name is no man page.
    pub fn write(&self, command: Command) -> Result<(), OutputError> {
        let write_error = |source| {
            let path = self.dir.clone();
            OutputError::Write { path, source }
        };
        std::fs::create_dir_all(&self.dir).map_err(write_error)?;

        let mut program = command.disable_help_subcommand(true);
        program.build();
        let mut pending = vec![program];
        while let Some(command) = pending.pop() {
            let subcommands = command.get_subcommands().filter(|it| !it.is_hide_set());
            pending.extend(subcommands.cloned());

            let page = clap_mangen::Man::new(command);
            let mut text = Vec::new();
            page.render(&mut text).map_err(write_error)?;
            let path = self.dir.join(page.get_filename());
            OutputFile::new(&path, FileKind::ManPage, self.replace)?.write(&text)?;
        }
        Ok(())
    }
}

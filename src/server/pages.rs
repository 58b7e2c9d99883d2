//! The commands `completions` and `man`, which both binaries have.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, Command, ValueHint};
use clap_complete::Shell;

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
  ratelimitctl man /usr/local/share/man/man1")]
pub struct Man {
    /// Output directory; created if it does not exist
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    dir: PathBuf,
}

impl Man {
    /// Writes the man pages of `command` and its subcommands.
    ///
    /// # Errors
    /// Fails if the directory or a page cannot be written.
    pub fn write(&self, command: Command) -> io::Result<()> {
        std::fs::create_dir_all(&self.dir)?;
        clap_mangen::generate_to(command, &self.dir)
    }

    /// The output directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

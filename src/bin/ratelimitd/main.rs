//! The node: the life of the process, from its arguments to its exit code.

mod arguments;
mod certificates;
mod dev;
mod files;
mod memory;
#[path = "../ratelimitctl/pages.rs"]
mod pages;
mod serve;
mod signals;

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;
use arguments::{Arguments, Command};
use clap::{CommandFactory as _, Parser as _};
use distributed_rate_limiter::telemetry::{self, LogFormat};
use toml::de::{DeTable, DeValue};

/// How much of a settings file is read to see which form the log has.
const MAX_CONFIG_BYTES: u64 = 1 << 20;

fn main() -> ExitCode {
    memory::configure_allocator();
    let arguments = Arguments::parse();
    let ended = match &arguments.command {
        Command::Serve(arguments) => serve::run(arguments),
        Command::Dev(arguments) => dev::run(arguments),
        Command::Completions(arguments) => arguments
            .write(Arguments::command())
            .context("cannot write to stdout"),
        Command::Man(arguments) => arguments
            .write(Arguments::command())
            .with_context(|| format!("cannot write to {}", arguments.dir().display())),
    };
    let code = match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            report_error(&error, &arguments.command);
            ExitCode::FAILURE
        }
    };
    telemetry::flush();
    code
}

/// The form of the log that was asked for, also if the log could not be set up.
fn log_format(command: &Command) -> LogFormat {
    let format = match command {
        Command::Serve(serve) => {
            let of_file = || log_format_in_file(serve.config.as_deref()?);
            serve.log_format.or_else(of_file)
        }
        Command::Dev(dev) => dev.log_format,
        Command::Completions(_) | Command::Man(_) => None,
    };
    format.unwrap_or_default()
}

/// What a settings file says of it, whatever is wrong with the rest. Nothing if it is a pipe: that was read
/// already, and to open it again may wait for ever.
fn log_format_in_file(settings: &Path) -> Option<LogFormat> {
    if !settings.is_file() {
        return None;
    }
    let mut bytes = Vec::new();
    let file = File::open(settings).ok()?;
    file.take(MAX_CONFIG_BYTES).read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let (top, _mistakes) = DeTable::parse_recoverable(&text);
    let DeValue::Table(log) = top.get_ref().get("log")?.get_ref() else {
        return None;
    };
    log.get("format")?.get_ref().as_str()?.parse().ok()
}

/// Says what went wrong, and why: as one line of the log, or on stderr, a line a cause, if there is no log.
#[expect(
    clippy::print_stderr,
    reason = "the last words of the process, also without a log"
)]
fn report_error(error: &anyhow::Error, command: &Command) {
    let log = || tracing::error!("{error:#}");
    if tracing::event_enabled!(tracing::Level::ERROR) {
        log();
        return;
    }
    if log_format(command) == LogFormat::Json {
        // As all lines of a log in this form are.
        let lines = tracing_subscriber::fmt().json().flatten_event(true);
        let lines = lines.with_writer(io::stderr).finish();
        tracing::subscriber::with_default(lines, log);
        return;
    }
    eprintln!("ratelimitd: {error}");
    for cause in error.chain().skip(1) {
        eprintln!("  because: {cause}");
    }
}

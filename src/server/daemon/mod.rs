//! `ratelimitd`, the rate limiter's server process.

mod advertise;
mod arguments;
mod certificates;
mod demo;
mod dev;
mod dev_cluster;
mod dev_resets;
mod files;
mod first_steps;
mod memory;
mod mount_points;
pub(crate) mod panic_hook;
mod permissions;
mod serve;
mod signals;
mod start;
mod systemd;

use std::env;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use arguments::{Arguments, Command, Start};
use clap::{CommandFactory as _, Parser as _};
use ratelimit_config::{LogFormat, NodeFlags};
use toml::de::{DeTable, DeValue};

use crate::daemon::serve::InternalOptions;
use crate::daemon::signals::{SignalAction, SignalListener};
use crate::daemon::systemd::ServiceState;
use crate::telemetry;

/// How much of the config file is searched for the log format.
const MAX_CONFIG_BYTES: u64 = 1 << 20;

/// Returns the definition of the command line, from which its reference page is generated.
pub fn command_line() -> clap::Command {
    Arguments::command()
}

/// Runs `ratelimitd` with the process's arguments.
pub fn main() -> ExitCode {
    panic_hook::install();
    memory::configure_allocator();
    let arguments = Arguments::parse();
    let code = run(&arguments).unwrap_or_else(|error| {
        let error = permissions::explain(error, &permissions::Need::of_command(&arguments.command));
        report_error(&error, &arguments.command);
        match arguments.command {
            Command::Demo(_) => ExitCode::from(demo::NO_VERDICT),
            _ => ExitCode::FAILURE,
        }
    });
    telemetry::flush();
    code
}

fn run(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let internal = InternalOptions {
        is_supervised: arguments.supervised,
        supervisor: arguments.supervisor,
    };
    match &arguments.command {
        Command::Start(start) => {
            run_as_service(|listener| start::run(start, internal, listener))?;
        }
        Command::Serve(serve) => {
            if arguments.supervised {
                dev_cluster::exit_with_supervisor()?;
            }
            run_as_service(|listener| serve::run(serve, internal, listener))?;
        }
        Command::Dev(dev) => dev::run(dev)?,
        Command::Demo(demo) => return demo::run(demo),
        Command::Completions(completions) => completions
            .write(Arguments::command())
            .context("cannot write to stdout")?,
        Command::Man(man) => man.write(Arguments::command())?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs a node, after setting up what must be in place before anything can block: the signal
/// handlers, without which a reload would kill the process, and systemd's watchdog.
fn run_as_service(node: impl FnOnce(SignalListener) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let listener = SignalListener::start(SignalAction::Reload)?;
    systemd::start_watchdog()?;
    ServiceState::Starting.report();
    node(listener).inspect_err(|error| ServiceState::Failed(format!("{error:#}")).report())
}

/// The configured log format, for when logging could not be initialized.
fn log_format(command: &Command) -> LogFormat {
    let format = match command {
        Command::Serve(node) | Command::Start(Start { node, .. }) => {
            let from_env = || env::var("RATELIMITD_LOG_FORMAT").ok()?.parse().ok();
            let from_file = || log_format_in_file(&config_file(node)?);
            node.log_format.or_else(from_env).or_else(from_file)
        }
        Command::Dev(dev) => dev.log_format,
        Command::Demo(_) | Command::Completions(_) | Command::Man(_) => None,
    };
    format.unwrap_or_default()
}

/// The path of the node's configuration file, if it has one.
fn config_file(flags: &NodeFlags) -> Option<PathBuf> {
    let in_environment = || env::var_os("RATELIMITD_CONFIG").map(PathBuf::from);
    flags.config.clone().or_else(in_environment)
}

/// Reads `log.format` from a config file, ignoring any other errors in it. A pipe is skipped: it
/// has been consumed, and reopening it could block forever.
fn log_format_in_file(path: &Path) -> Option<LogFormat> {
    if !path.is_file() {
        return None;
    }
    let mut bytes = Vec::new();
    let file = File::open(path).ok()?;
    file.take(MAX_CONFIG_BYTES).read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let (root, _errors) = DeTable::parse_recoverable(&text);
    let DeValue::Table(log) = root.get_ref().get("log")?.get_ref() else {
        return None;
    };
    log.get("format")?.get_ref().as_str()?.parse().ok()
}

/// Logs a fatal error, or prints it and its causes to stderr if logging is not initialized.
fn report_error(error: &anyhow::Error, command: &Command) {
    if tracing::event_enabled!(tracing::Level::ERROR) {
        tracing::error!("{error:#}");
    } else {
        telemetry::print_fatal_error(log_format(command), error);
    }
}

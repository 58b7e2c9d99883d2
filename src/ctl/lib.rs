//! `ratelimitctl`, the command-line tool for querying and administering a cluster.
//!
//! Results go to stdout, and prompts, progress and errors go to stderr. Each command in
//! [`commands`] builds a value that implements [`output::Render`], so it can be printed as text or
//! as JSON. Commands that need the view of every node use [`cluster`].

mod cluster;
mod commands;
mod connect;
mod csv;
mod error;
mod format;
mod help;
mod import;
mod interrupt;
mod json;
mod lines;
mod output;
mod pattern_key;
mod progress;
mod prompt;
mod retry;
mod target;
#[cfg(test)]
mod tests;
mod transfer;
mod watch;

use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use ratelimit_presentation::cli::pages;

pub use crate::commands::config::CheckFrontendFiles;
use crate::connect::{Connector, block_on};
use crate::error::{CliError, EXIT_CODES_HELP, Exit};
use crate::output::{Output, OutputFormat, StdoutError};

/// Query and administer a distributed rate limiter
#[derive(Debug, Parser)]
#[command(
    name = "ratelimitctl",
    version = ratelimit_core::runtime::BUILD_VERSION,
    after_help = EXIT_CODES_HELP,
    arg_required_else_help = true,
    subcommand_required = true,
    max_term_width = 100
)]
struct Cli {
    /// Output format: table, json, or csv for a `usage` list
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT",
        hide_possible_values = true
    )]
    output: OutputFormat,
    #[command(flatten)]
    connector: Connector,
    #[command(subcommand)]
    command: Command,
}

// `help::SECTIONS` puts these under headings.
#[derive(Debug, Subcommand)]
enum Command {
    /// Show whether the node or cluster is healthy, and what to do if not
    Status(commands::status::StatusArgs),
    /// Show a live dashboard of the nodes, the policies and the busiest keys
    Top(commands::top::TopArgs),
    /// Count a request against a key's limits, and show whether it is allowed
    Check(commands::check::CheckArgs),
    /// Show or set how much a key has used, or list a policy's keys
    Usage(commands::usage::UsageArgs),
    /// List, change, try out or import the policies that define limits
    Policy(commands::policy::PolicyArgs),

    /// Show a key's counts, recent denials, overrides, reservations and replicas
    Inspect(commands::inspect::InspectArgs),
    /// Reset a key's usage to zero
    Reset(commands::reset::ResetArgs),
    /// Give a key its own limits, or list, export or import overrides
    Override(commands::overrides::OverrideArgs),
    /// Deny all of a key's checks
    Block(commands::block::BlockArgs),
    /// Lift a key's block
    Unblock(commands::block::UnblockArgs),
    /// Deny a key's checks for a short time, to slow its callers down
    Pause(commands::pause::PauseArgs),
    /// Count the cost of work that has been done, even beyond a key's limit
    Charge(commands::charge::ChargeArgs),
    /// Reserve an estimated cost, then settle, renew or cancel it
    Reservation(commands::reservation::ReservationArgs),

    /// List the nodes, with their share of the keys and their load
    Ring(commands::ring::RingArgs),
    /// Drain, resume or remove a node, or change its weight
    Node(commands::node::NodeArgs),
    /// Create, change or recover a cluster, or finalize an upgrade
    Cluster(commands::cluster::ClusterArgs),
    /// Save the policies, overrides, blocks and usage to a file
    Backup(commands::backup::BackupArgs),
    /// Create a single node's data directory from a backup
    Restore(commands::restore::RestoreArgs),
    /// Examine busy keys, replication or a data directory, or generate load
    #[command(subcommand)]
    Debug(commands::debug::DebugCommand),

    /// Create a certificate authority, and issue or revoke certificates
    Certs(commands::certs::CertsArgs),
    /// Validate a configuration file
    Config(commands::config::ConfigArgs),
    /// Print a shell completion script
    Completions(pages::Completions),
    /// Write a man page for each command
    Man(pages::Man),
}

/// Returns the definition of the command line, from which its reference page is generated.
pub fn command_line() -> clap::Command {
    help::with_sections(Cli::command())
}

/// Runs `ratelimitctl` with the process's arguments.
pub fn main(check_frontend_files: CheckFrontendFiles) -> ExitCode {
    // For `--help` and for a mistake in the arguments, clap ends the process.
    let matches = command_line().get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    print_credential_warnings();

    let output = Output::new(cli.output);
    let exit = match run(cli.command, &cli.connector, output, check_frontend_files) {
        Ok(Exit::Success) => {
            pattern_key::note_keys(&matches);
            Exit::Success
        }
        Ok(exit) => exit,
        Err(error) => cli.connector.explain_default_certs(error).report(),
    };
    ExitCode::from(exit as u8)
}

/// Shows what is logged about secret files and the revocation list. Commands report all else.
fn print_credential_warnings() {
    tracing_subscriber::fmt()
        .with_env_filter(
            "ratelimit_transport::secret_file=warn,ratelimit_transport::tls::credentials=warn",
        )
        .with_writer(std::io::stderr)
        .log_internal_errors(false)
        .with_ansi(false)
        .with_target(false)
        .without_time()
        .try_init()
        .ok();
}

fn run(
    command: Command,
    connector: &Connector,
    output: Output,
    check_frontend_files: CheckFrontendFiles,
) -> Result<Exit, CliError> {
    let has_csv = matches!(&command, Command::Usage(args) if args.is_list());
    if output.is_csv() && !has_csv {
        let message = "only `usage POLICY`, without a key, prints CSV";
        return Err(CliError::message(Exit::Usage, message).hint("use `-o json`"));
    }

    match command {
        Command::Status(args) => block_on(args.run(connector, output)),
        Command::Top(_) => commands::top::run(connector, output),
        Command::Check(args) => block_on(args.run(connector, output)),
        Command::Usage(args) => block_on(args.run(connector, output)),
        Command::Policy(args) => block_on(args.run(connector, output)),
        Command::Inspect(args) => block_on(args.run(connector, output)),
        Command::Reset(args) => block_on(args.run(connector, output)),
        Command::Override(args) => block_on(args.run(connector, output)),
        Command::Block(args) => block_on(args.run(connector, output)),
        Command::Unblock(args) => block_on(args.run(connector, output)),
        Command::Pause(args) => block_on(args.run(connector, output)),
        Command::Charge(args) => block_on(args.run(connector, output)),
        Command::Reservation(args) => block_on(args.run(connector, output)),
        Command::Ring(args) => block_on(args.run(connector, output)),
        Command::Node(args) => block_on(args.run(connector, output)),
        Command::Cluster(args) => block_on(args.run(connector, output)),
        Command::Backup(args) => block_on(args.run(connector, output)),
        Command::Restore(args) => args.run(output),
        Command::Debug(command) => command.run(connector, output),
        Command::Certs(args) => args.run(output),
        Command::Config(args) => args.run(output, check_frontend_files),
        Command::Completions(args) => {
            args.write(Cli::command()).map_err(StdoutError)?;
            Ok(Exit::Success)
        }
        Command::Man(args) => {
            args.write(Cli::command())?;
            Ok(Exit::Success)
        }
    }
}

//! `ratelimitctl`, the command-line tool for querying and administering a cluster.
//!
//! Results go to stdout, and prompts, progress and errors go to stderr. Each command in
//! [`commands`] builds a value that implements [`output::Render`], so it can be printed as text or
//! as JSON. Commands that need the view of every node use [`cluster`].

mod atomic_file;
mod cluster;
mod commands;
mod connect;
mod csv;
mod error;
mod format;
mod interrupt;
mod lines;
mod output;
mod prompt;
#[cfg(test)]
mod reference;
mod stall;
mod target;
mod watch;

use std::process::ExitCode;

use anyhow::Context as _;
use clap::{CommandFactory as _, Parser, Subcommand};
use ratelimit_server::pages;

use crate::connect::{Connector, block_on};
use crate::error::{CliError, EXIT_CODES_HELP, Exit};
use crate::output::{Output, OutputFormat, StdoutError};

/// Query and administer a distributed rate limiter
#[derive(Debug, Parser)]
#[command(
    name = "ratelimitctl",
    version,
    after_help = EXIT_CODES_HELP,
    arg_required_else_help = true,
    subcommand_required = true,
    max_term_width = 100
)]
struct Cli {
    /// Output format: table, json for scripts, or csv for `usage POLICY`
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

#[derive(Debug, Subcommand)]
enum Command {
    /// Check a key against a policy, or several keys atomically
    Check(commands::check::CheckArgs),
    /// Show or set how much of each limit a key has used, or list a policy's keys
    Usage(commands::usage::UsageArgs),
    /// Count an estimated cost and print a reservation token
    Reserve(commands::reservation::ReserveArgs),
    /// Replace a reservation's estimate with the actual cost
    Settle(commands::reservation::SettleArgs),
    /// Restart a reservation's time to live
    Renew(commands::reservation::TokenArgs),
    /// Refund a reservation
    Cancel(commands::reservation::TokenArgs),
    /// Hold back all callers of a key for a while
    Pause(commands::pause::PauseArgs),
    /// Show a key's owner and replicas, and its counts, overrides and reservations
    Inspect(commands::inspect::InspectArgs),
    /// Set, list, export or import the overrides of individual keys
    Override(commands::overrides::OverrideArgs),
    /// Deny all requests of a key
    Block(commands::overrides::block::BlockArgs),
    /// Lift a key's block
    Unblock(commands::overrides::block::UnblockArgs),
    /// List, export, compare or apply the cluster's policies
    Policy(commands::policy::PolicyArgs),
    /// List the nodes, with their slots and their load
    Ring(commands::ring::RingArgs),
    /// Compare the state of a slot across its replicas
    Slot(commands::debug::slot::SlotArgs),
    /// Create, check, shrink or recover a cluster, set its replicas, or finalize an upgrade
    Cluster(commands::cluster::ClusterArgs),
    /// Back up the policies, overrides, blocks and usage of a running cluster
    Backup(commands::backup::BackupArgs),
    /// Create a single node's data directory from a backup
    Restore(commands::backup::restore::RestoreArgs),
    /// Show the most requested and most denied keys
    Hot(commands::debug::hot::HotArgs),
    /// Show a live dashboard of the cluster
    Top(commands::top::TopArgs),
    /// Drain, resume, reweight or remove a node
    Node(commands::node::NodeArgs),
    /// Reset a key's usage to zero
    Reset(commands::reset::ResetArgs),
    /// Generate load and measure throughput and latency
    Load(commands::debug::load::LoadArgs),
    /// Replay an access log to see what a limit would have denied
    Replay(commands::policy::replay::ReplayArgs),
    /// Inspect or verify a data directory
    Wal(commands::debug::wal::WalArgs),
    /// Validate a configuration file
    Config(commands::config::ConfigArgs),
    /// Convert the configuration of envoyproxy/ratelimit to a limits.toml
    Import(commands::policy::import::ImportArgs),
    /// Create the cluster's certificate authority and issue certificates
    Certs(commands::certs::CertsArgs),
    /// Print a shell completion script
    Completions(pages::Completions),
    /// Write a man page for each command
    Man(pages::Man),
}

/// Runs `ratelimitctl` with the process's arguments.
pub fn main() -> ExitCode {
    let cli = Cli::parse();
    let exit = run(cli.command, &cli.connector, Output::new(cli.output))
        .unwrap_or_else(|error| error.report());
    ExitCode::from(exit as u8)
}

fn run(command: Command, connector: &Connector, output: Output) -> Result<Exit, CliError> {
    let has_csv = matches!(&command, Command::Usage(args) if args.is_list());
    if output.is_csv() && !has_csv {
        let message = "only `usage POLICY`, without a key, prints CSV";
        return Err(CliError::message(Exit::Usage, message).hint("use `-o json`"));
    }

    match command {
        Command::Check(args) => block_on(args.run(connector, output)),
        Command::Usage(args) => block_on(args.run(connector, output)),
        Command::Reserve(args) => block_on(args.run(connector, output)),
        Command::Settle(args) => block_on(args.run(connector, output)),
        Command::Renew(args) => block_on(args.renew(connector, output)),
        Command::Cancel(args) => block_on(args.cancel(connector, output)),
        Command::Pause(args) => block_on(args.run(connector, output)),
        Command::Inspect(args) => block_on(args.run(connector, output)),
        Command::Override(args) => block_on(args.run(connector, output)),
        Command::Block(args) => block_on(args.run(connector, output)),
        Command::Unblock(args) => block_on(args.run(connector, output)),
        Command::Policy(args) => block_on(args.run(connector, output)),
        Command::Ring(args) => block_on(args.run(connector, output)),
        Command::Slot(args) => block_on(args.run(connector, output)),
        Command::Cluster(args) => block_on(args.run(connector, output)),
        Command::Backup(args) => block_on(args.run(connector, output)),
        Command::Restore(args) => args.run(output),
        Command::Hot(args) => block_on(args.run(connector, output)),
        Command::Node(args) => block_on(args.run(connector, output)),
        Command::Reset(args) => block_on(args.run(connector, output)),
        Command::Top(_) => commands::top::run(connector, output),
        Command::Load(args) => commands::debug::load::run(&args, connector, output),
        Command::Replay(args) => args.run(output),
        Command::Wal(args) => args.run(output),
        Command::Config(args) => args.run(output),
        Command::Import(args) => args.run(output),
        Command::Certs(args) => args.run(output),
        Command::Completions(args) => {
            args.write(Cli::command()).map_err(StdoutError)?;
            Ok(Exit::Success)
        }
        Command::Man(args) => {
            args.write(Cli::command())
                .with_context(|| format!("cannot write to {}", args.dir().display()))
                .map_err(CliError::usage)?;
            Ok(Exit::Success)
        }
    }
}

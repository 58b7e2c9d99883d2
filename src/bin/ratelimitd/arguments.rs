//! Command-line arguments.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use distributed_rate_limiter::config::NodeOverrides;
use distributed_rate_limiter::telemetry::LogFormat;

use crate::pages::{Completions, Man};

/// A node of the distributed rate limiter.
#[derive(Debug, Parser)]
#[command(name = "ratelimitd", version, max_term_width = 100)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node that stores its counts in a data directory
    #[command(after_help = SERVE_HELP)]
    Serve(Box<NodeOverrides>),
    /// Run a throwaway node or cluster for development
    #[command(after_help = DEV_HELP)]
    Dev(Dev),
    /// Print a shell completion script
    Completions(Completions),
    /// Write a man page for each command
    Man(Man),
}

const SERVE_HELP: &str = "\
Every option except --config is also a key in node.toml (see config/node.toml). The command line
takes precedence.

SIGHUP reloads the policy file, certificates, tokens and password. Changes to the policy file are
also picked up automatically. SIGTERM or SIGINT shuts the node down gracefully: it hands its slots
off (for at most `drain_timeout`, 30 s by default), finishes requests in flight, syncs all counts
and exits with status 0. A second signal makes it exit immediately.

Start the first node of a cluster with --create, and each further node with --join and the address
of any running node. An initialized data directory remembers its cluster: --create then has no
effect, and the --join addresses are only contacted while some nodes are unreachable.

Examples:
  ratelimitd serve --create --data-dir /var/lib/ratelimit --policies limits.toml
  ratelimitd serve --config /etc/ratelimit/node.toml
  ratelimitd serve --create --listen 0.0.0.0:7400 --advertise limits-1.example:7400 \
      --data-dir /var/lib/ratelimit --certs /etc/ratelimit/certs
  ratelimitd serve --join limits-1.example:7400 --listen 0.0.0.0:7400 \
      --advertise limits-2.example:7400 --data-dir /var/lib/ratelimit --certs /etc/ratelimit/certs";

const DEV_HELP: &str = "\
Certificates, policies and counts live in a temporary directory that is deleted on exit. After
startup it prints example commands to paste into another terminal. With --nodes 3 it runs a real
cluster: three nodes with separate data directories that communicate over QUIC.

Examples:
  ratelimitd dev --policies my-limits.toml
  ratelimitd dev --nodes 3";

/// Options of `dev`.
#[derive(Debug, Args)]
pub(crate) struct Dev {
    /// Number of nodes, 1 to 9
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u16).range(1..=9),
        overrides_with = "nodes"
    )]
    pub(crate) nodes: u16,
    /// Replicas per slot, 1 or 3
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) replicas: u8,
    /// Listen address of the first node; further nodes use the following ports
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7400")]
    pub(crate) listen: SocketAddr,
    /// Read policies from this file instead of the sample policies
    #[arg(long, value_name = "FILE")]
    pub(crate) policies: Option<PathBuf>,
    /// Worker threads per node [default: number of cores minus one, or 1 with several nodes]
    #[arg(long, value_name = "N")]
    pub(crate) workers: Option<usize>,
    /// Serve the Redis protocol on this address; further nodes use the following ports
    #[arg(long, value_name = "ADDR")]
    pub(crate) resp: Option<SocketAddr>,
    /// Log format: human or json
    #[arg(long, value_name = "FORMAT")]
    pub(crate) log_format: Option<LogFormat>,
    /// Log level, such as info or debug; `RUST_LOG` takes precedence
    #[arg(long, value_name = "LEVEL")]
    pub(crate) log_level: Option<String>,
    /// HTTP address of the first node [default: 127.0.0.1 on the --listen port plus 80, skipping
    /// the --resp ports]
    #[arg(long, value_name = "ADDR")]
    pub(crate) http: Option<SocketAddr>,
}

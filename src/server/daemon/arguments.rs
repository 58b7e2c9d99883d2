//! Command-line arguments.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::{Arg, Args, Parser, Subcommand};
use ratelimit_config::{LogFormat, NodeFlags, parse_listen_address};

use crate::output_file::ReplaceArgs;
use crate::pages::{Completions, Man};

/// A node of the distributed rate limiter.
#[derive(Debug, Parser)]
#[command(name = "ratelimitd", version, max_term_width = 100)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
    /// Exit when stdin is closed; `dev` passes this to its nodes
    #[arg(long, global = true, hide = true)]
    pub(crate) supervised: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a durable single node, and create the files that it needs
    #[command(after_help = START_HELP)]
    Start(Start),
    /// Run a node of a cluster, or a single node that creates nothing unless told to
    #[command(after_help = SERVE_HELP)]
    Serve(Box<NodeFlags>),
    /// Run a throwaway node or cluster for development
    #[command(after_help = DEV_HELP)]
    Dev(Dev),
    /// Check in half a minute that a limit holds while nodes are killed and frozen
    #[command(after_help = DEMO_HELP)]
    Demo(Demo),
    /// Print a shell completion script
    Completions(Completions),
    /// Write a man page for each command
    Man(Man),
}

const START_HELP: &str = "\
The first run creates the data directory, with certificates, an admin token and sample policies.
Later runs resume with the same counts. When the node is ready, this prints the console's address
and commands to try.

This is `ratelimitd serve` with other defaults, and has the same settings, environment variables and
signals. In another working directory, or if its disk is not mounted, it starts without counts;
`serve` refuses to.

Examples:
  ratelimitd start
  ratelimitd start --data-dir /var/lib/ratelimit --policies limits.toml
  ratelimitd start --http :7480 --require-token";

const SERVE_HELP: &str = "\
Every option except --config is also a key in node.toml (see config/node.toml). Every key is also
an environment variable: RATELIMITD_DATA_DIR sets data_dir, and RATELIMITD_HTTP_LISTEN sets listen
in [http]. Lists are comma-separated. RATELIMITD_CONFIG names the file. An option takes precedence
over a variable, and a variable over the file.

SIGHUP reloads the policy file, the certificates and the tokens. Changes to the policy file are
also picked up automatically, but applied only with --follow-policies. SIGTERM or SIGINT shuts the
node down gracefully: it hands its slots off (for at most `drain_timeout`, 30 s by default),
finishes requests in flight, syncs all counts and exits with status 0. A second signal makes it exit
immediately.

For a cluster, start every node with the same --join list, and run `ratelimitctl cluster init` once.
A node with an empty data directory never creates a cluster by itself: it waits until it can join
one. For a single node, pass --create on the first start. An initialized data directory remembers
its cluster.

Examples:
  ratelimitd serve --create --follow-policies --data-dir /var/lib/ratelimit --http 127.0.0.1:7480
  ratelimitd serve --config /etc/ratelimit/node.toml
  ratelimitd serve --listen 0.0.0.0:7400 --join limits-1:7400,limits-2:7400,limits-3:7400 \\
      --data-dir /var/lib/ratelimit --certs /etc/ratelimit/certs --http 0.0.0.0:7480";

const DEV_HELP: &str = "\
Each node is a separate `ratelimitd serve` process. Settings, certificates, an admin token and
counts live in a temporary directory that is deleted on exit. When the cluster is ready, this prints
the console's address and commands to paste into another terminal. With --nodes 3, they kill a node
and show that its counts survive.

If a node stops, the others keep running. SIGUSR1 restarts the nodes that have stopped. Ctrl-C or
SIGTERM stops all nodes. After SIGKILL the nodes stop too, but the directory remains.

The nodes apply changes of the policy file, and ignore RATELIMITD_* environment variables.

With --json, this prints one line when the cluster is ready: an object with `endpoints` (HTTP URLs),
`quic` (addresses), `certs` (a directory) and `admin_token`. The line `reset` on stdin discards all
counts, overrides and reservations, closes all connections, and prints the same line again when the
cluster is ready. Closing stdin stops all nodes. Port 0 in --listen picks free ports.

Examples:
  ratelimitd dev --policies my-limits.toml
  ratelimitd dev --nodes 3
  ratelimitd dev --policies my-limits.toml --listen 127.0.0.1:0 --json";

const DEMO_HELP: &str = "\
This starts three nodes on free ports, and asks for one key 500 times a second. Its limit is 100 in
5 s. Meanwhile the key's owner is killed three times and frozen three times, for 1.5 s each.

The verdict comes from the callers' own record. A grant counts in a window if both its request and
its response lie in it. The longest pause is the longest that any call has taken.

The exit status is 0 if no window was over the limit, 1 if one was, and 2 if the run failed or was
interrupted. The nodes and their files are gone afterwards. Only SIGKILL and SIGQUIT leave files.

Examples:
  ratelimitd demo
  ratelimitd demo --unsafe
  ratelimitd demo --svg timeline.svg";

/// Options of `start`: those of `serve`, without the ones that concern only a cluster.
#[derive(Debug, Args)]
#[command(mut_args = describe_for_start)]
pub(crate) struct Start {
    /// Create client.token in the data directory; from then on, checks over HTTP, gRPC and Redis
    /// need a token, even without this option
    #[arg(long)]
    pub(crate) require_token: bool,
    #[command(flatten)]
    pub(crate) node: Box<NodeFlags>,
}

/// Adapts the help for an option of `serve` to `start`.
fn describe_for_start(option: Arg) -> Arg {
    let help = match option.get_id().as_str() {
        "policies" => "Policy file [default: limits.toml in the data directory]",
        "http" => "Address for HTTP, gRPC, the console and metrics [default: 127.0.0.1:7480]",
        "advertise" => "The host:port at which QUIC clients reach this node [default: --listen]",
        "create" | "join" | "follow_policies" | "weight" | "replicas" | "zone" => {
            return option.hide(true);
        }
        _ => return option,
    };
    option.help(help)
}

/// Options of `demo`.
#[derive(Debug, Args)]
pub(crate) struct Demo {
    /// Use one replica, no durability and a window of an hour; this run must fail
    #[arg(long = "unsafe")]
    pub(crate) is_unsafe: bool,
    /// Write the timeline to this file as a picture
    #[arg(long, value_name = "FILE", value_parser = parse_output_file)]
    pub(crate) svg: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) replace: ReplaceArgs,
}

/// Rejects a mistyped path before the run instead of after it.
fn parse_output_file(text: &str) -> Result<PathBuf, String> {
    let file = std::path::absolute(text).map_err(|error| error.to_string())?;
    if file.is_dir() || !file.parent().is_some_and(Path::is_dir) {
        return Err("name a file in a directory that exists".to_owned());
    }
    Ok(file)
}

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
    /// Replicas per slot, 1 or 3; until the cluster first has three nodes, each slot has one
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub(crate) replicas: u8,
    /// Listen address of the first node; further nodes use the following ports
    #[arg(
        long,
        value_name = "ADDR",
        default_value = "127.0.0.1:7400",
        value_parser = parse_listen_address
    )]
    pub(crate) listen: SocketAddr,
    /// Read policies from this file instead of the sample policies
    #[arg(long, value_name = "FILE")]
    pub(crate) policies: Option<PathBuf>,
    /// Worker threads per node [default: number of cores minus one, or 1 with several nodes or
    /// --json]
    #[arg(long, value_name = "N")]
    pub(crate) workers: Option<usize>,
    /// Serve the Redis protocol on this address; further nodes use the following ports
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    pub(crate) resp: Option<SocketAddr>,
    /// Log format: human or json
    #[arg(long, value_name = "FORMAT")]
    pub(crate) log_format: Option<LogFormat>,
    /// Log level, such as info or debug; `RUST_LOG` takes precedence
    #[arg(long, value_name = "LEVEL", default_value = "warn")]
    pub(crate) log_level: String,
    /// HTTP address of the first node; further nodes use the following ports [default: 127.0.0.1 on
    /// the --listen port plus 80, skipping the --resp ports]
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    pub(crate) http: Option<SocketAddr>,
    /// For test suites: print the addresses as JSON, and take commands from stdin
    #[arg(long)]
    pub(crate) json: bool,
}

//! Command-line arguments.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Arg, Args, Parser, Subcommand};
use ratelimit_config::{LogFormat, NodeFlags, parse_listen_address};
use ratelimit_presentation::cli::pages::{Completions, Man};

/// Run a node of the distributed rate limiter
#[derive(Debug, Parser)]
#[command(name = "ratelimitd", version = ratelimit_core::runtime::BUILD_VERSION, max_term_width = 100)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
    /// Exit when stdin is closed; `dev` passes this to its nodes
    #[arg(long, global = true, hide = true)]
    pub(crate) supervised: bool,
    /// Relay requests for a reset to this address; `dev --for-tests` passes this to its node
    #[arg(
        long = "relay-resets-to",
        global = true,
        hide = true,
        requires = "supervised"
    )]
    pub(crate) supervisor: Option<SocketAddr>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a single node that keeps its data, without any setup
    #[command(after_help = START_HELP)]
    Start(Start),
    /// Run a node of a cluster, or a single node that you configure yourself
    #[command(after_help = SERVE_HELP)]
    Serve(Box<NodeFlags>),
    /// Run a throwaway node or cluster for development
    #[command(after_help = DEV_HELP)]
    Dev(Dev),
    /// Show in half a minute that a limit holds while nodes crash and freeze
    #[command(after_help = DEMO_HELP)]
    Demo(Demo),
    /// Print a shell completion script
    Completions(Completions),
    /// Write a man page for each command
    Man(Man),
}

const START_HELP: &str = "\
Examples:
  ratelimitd start
  ratelimitd start --data-dir /var/lib/ratelimit --policies limits.toml
  ratelimitd start --http :7480 --require-token

The first run creates the data directory, with certificates, an admin token and sample policies. \
Later runs continue with the same counts. When the node is ready, the command prints the address \
of the console and some commands to try.

If the data directory is missing, as in another working directory, `start` creates a new one \
without any counts. It refuses to do so while the disk of an earlier run is not mounted. To notice \
that, it lists its disks in ~/.local/state/ratelimit/mount-points.

Apart from its defaults, `start` has the same settings, environment variables and signals as \
`serve`. See `ratelimitd serve --help`.";

const SERVE_HELP: &str = "\
Examples:
  ratelimitd serve --create --follow-policies --data-dir /var/lib/ratelimit \\
      --http 127.0.0.1:7480
  ratelimitd serve --config /etc/ratelimit/node.toml
  ratelimitd serve --listen 0.0.0.0:7400 --http 127.0.0.1:7480 \\
      --join limits-1:7400,limits-2:7400,limits-3:7400 \\
      --data-dir /var/lib/ratelimit --certs /etc/ratelimit/certs

To create a single node, pass --create on the first start. To create a cluster, start every node \
with the same --join list, and then run `ratelimitctl cluster init` once. A node with an empty \
data directory never creates a cluster by itself, but waits until it can join one. From then on, \
the data directory records which cluster the node belongs to.

Every option except --config is also a setting in node.toml. The sample file config/node.toml \
describes all settings. Each setting can also be given as an environment variable. For example, \
RATELIMITD_DATA_DIR sets `data_dir`, and RATELIMITD_HTTP_LISTEN sets `listen` in the table [http]. \
Separate the items of a list with commas. RATELIMITD_CONFIG names the file, like --config. An \
option takes precedence over a variable, and a variable takes precedence over the file.

SIGHUP makes the node read its certificates, its access tokens and its policy file again. The node \
also notices by itself when the policy file changes. In both cases, it applies the changed \
policies only if it runs with --follow-policies.

SIGTERM or SIGINT shuts the node down gracefully. The node first hands its keys to other nodes, \
for at most `drain_timeout`, which is 30 s by default. It then finishes the requests in flight, \
syncs all counts to disk and exits with 0. A second signal makes it exit at once. With \
`leave_on_terminate`, SIGTERM also takes the node out of its cluster. SIGINT never does.";

const DEV_HELP: &str = "\
Examples:
  ratelimitd dev --policies my-limits.toml
  ratelimitd dev --nodes 3
  ratelimitd dev --for-tests --policies my-limits.toml --listen 127.0.0.1:0 --json

When the nodes are ready, the command prints the address of the console, and some commands to \
paste into another terminal. With --nodes 3, these include commands that kill a node and show that \
its counts survive.

Each node is a separate `ratelimitd serve` process. The settings, certificates, admin token and \
counts are kept in a temporary directory, which is deleted when the command exits. The nodes apply \
the policy file whenever it changes. They ignore the environment variables that start with \
RATELIMITD_.

If a node stops, the others keep running. To restart the nodes that have stopped, send SIGUSR1 to \
this command. Ctrl-C or SIGTERM stops all nodes. SIGKILL stops them too, but leaves the temporary \
directory behind.

With --json, the command prints one line of JSON when the nodes are ready, with these fields:

  endpoints    The HTTP URLs of the nodes
  quic         The QUIC addresses of the nodes
  certs        The directory with the certificates
  admin_token  The access token of an admin

Closing the command's stdin then stops all nodes.

With --for-tests, the command runs a single node that tests can reset over HTTP, as the SDKs' test \
helpers do. A reset discards all counts, overrides and reservations, and loads the tests' \
policies. It needs no token, and returns the admin token, so never expose that node to anyone whom \
you do not trust.";

const DEMO_HELP: &str = "\
Examples:
  ratelimitd demo
  ratelimitd demo --unsafe

The demo starts three nodes on free ports, and checks one key 500 times a second. The key's limit \
is 100 permits in 5 seconds. Meanwhile, the demo kills the node that owns the key three times, and \
freezes it three times. Each of these faults lasts 1.5 seconds.

The result is based on the responses that the callers received, and not on what the nodes report. \
In the summary, \"fullest window\" is the largest number of checks that were both sent and allowed \
within one window. \"longest pause\" is the longest time that any caller waited for a response.

The command exits with 0 if the limit held, and with 1 if it was exceeded. It exits with 2 if the \
demo was interrupted or could not finish. It stops the nodes and deletes their files when it ends, \
except that SIGKILL and SIGQUIT leave the files behind.";

/// Options of `start`: those of `serve`, without the ones that concern only a cluster.
#[derive(Debug, Args)]
#[command(mut_args = describe_for_start)]
pub(crate) struct Start {
    /// Require an access token for checks over HTTP, gRPC and Redis
    ///
    /// This creates the file client.token in the data directory. The node keeps requiring a token
    /// on later runs, even without this option.
    #[arg(long)]
    pub(crate) require_token: bool,
    #[command(flatten)]
    pub(crate) node: Box<NodeFlags>,
}

/// Adapts the help for an option of `serve` to `start`.
fn describe_for_start(option: Arg) -> Arg {
    let help = match option.get_id().as_str() {
        "policies" => "File that defines the policies [default: limits.toml in the data directory]",
        "http" => "Address for HTTP, gRPC, the console and the metrics [default: 127.0.0.1:7480]",
        "advertise" => "The host:port at which QUIC clients reach this node [default: --listen]",
        "create" => "Create a new node even if the disk of an earlier run is not mounted",
        "join" | "follow_policies" | "weight" | "replicas" | "zone" => {
            return option.hide(true);
        }
        _ => return option,
    };
    option.help(help).long_help(None)
}

/// Options of `demo`.
#[derive(Debug, Args)]
pub(crate) struct Demo {
    /// Run without the safeguards, to show that the limit is then exceeded
    ///
    /// This run uses one replica, keeps the counts only in memory, and has a window of an hour.
    #[arg(long = "unsafe")]
    pub(crate) is_unsafe: bool,
}

/// Options of `dev`.
#[derive(Debug, Args)]
pub(crate) struct Dev {
    /// Number of nodes, from 1 to 9
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u16).range(1..=9),
        overrides_with = "nodes"
    )]
    pub(crate) nodes: u16,
    /// Number of nodes that store each key, 1 or 3
    ///
    /// Until the cluster has three nodes, each key is stored on only one.
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub(crate) replicas: u8,
    /// QUIC address of the first node
    ///
    /// Each further node uses the next port. Port 0 picks free ports. With --for-tests, the default
    /// port is 7410, so that the node can run beside a cluster.
    #[arg(
        long,
        value_name = "ADDR",
        default_value = "127.0.0.1:7400",
        default_value_if("for_tests", "true", "127.0.0.1:7410"),
        value_parser = parse_listen_address
    )]
    pub(crate) listen: SocketAddr,
    /// Read the policies from this file instead of using the sample policies
    #[arg(long, value_name = "FILE")]
    pub(crate) policies: Option<PathBuf>,
    /// Number of worker threads for each node
    ///
    /// The default is the number of cores minus one, up to 4. With several nodes or with --json,
    /// it is 1.
    #[arg(long, value_name = "N")]
    pub(crate) workers: Option<usize>,
    /// Serve the Redis protocol on this address. Each further node uses the next port
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    pub(crate) resp: Option<SocketAddr>,
    /// Format of the log: human or json
    #[arg(long, value_name = "FORMAT")]
    pub(crate) log_format: Option<LogFormat>,
    /// Log level, such as info or debug. `RUST_LOG` takes precedence
    #[arg(long, value_name = "LEVEL", default_value = "warn")]
    pub(crate) log_level: String,
    /// HTTP address of the first node
    ///
    /// Each further node uses the next port. The default is 127.0.0.1, with a port that is 80
    /// higher than that of --listen. Ports that --resp uses are skipped.
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    pub(crate) http: Option<SocketAddr>,
    /// Run a single node that tests can reset
    #[arg(long, conflicts_with = "nodes")]
    pub(crate) for_tests: bool,
    /// Print the addresses as JSON and stop when stdin is closed, for use in test suites
    #[arg(long)]
    pub(crate) json: bool,
}

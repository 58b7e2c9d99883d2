//! The command-line flags of `ratelimitd serve`. The doc comments of the fields are its help text.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use crate::{LogFormat, parse_listen_address};

/// Command-line flags that override the keys of `node.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct NodeFlags {
    /// Read settings from this node.toml
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Directory for the write-ahead log and the database [default: data]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// UDP address for QUIC; port 0 picks a free port [default: 127.0.0.1:7400]
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    pub listen: Option<SocketAddr>,
    /// Policy file [default: limits.toml]
    #[arg(long, value_name = "FILE")]
    pub policies: Option<PathBuf>,
    /// Apply changes of the policy file, which otherwise only initializes a new cluster
    #[arg(long)]
    pub follow_policies: bool,
    /// Certificate directory [default: certs in the data directory]
    #[arg(long, value_name = "DIR")]
    pub certs: Option<PathBuf>,
    /// Start a single node on a missing or empty data directory, and generate certificates if there
    /// are none
    #[arg(long)]
    pub create: bool,
    /// The cluster's first nodes, at least three; the same list on every node. A node with an empty
    /// data directory waits until it can join one of them, or for `ratelimitctl cluster init`
    #[arg(long, value_name = "ADDR,…", value_delimiter = ',')]
    pub join: Option<Vec<String>>,
    /// The host:port at which clients and other nodes reach this node [default: --listen, or if
    /// that is a wildcard, this machine's address in --join]
    #[arg(long, value_name = "ADDR")]
    pub advertise: Option<String>,
    /// This node's share of the slots relative to other nodes, 1 to 16 [default: 1]
    #[arg(long, value_name = "N")]
    pub weight: Option<u32>,
    /// Replicas per slot in a new cluster, 1 or 3; takes effect once there are three nodes
    /// [default: 3]
    #[arg(long, value_name = "N")]
    pub replicas: Option<u8>,
    /// Failure domain of this node; replicas are spread across zones where possible
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
    /// Accept clients that have no certificate
    #[arg(long)]
    pub insecure: bool,
    /// Serve the Redis protocol (RATELIMIT, CL.THROTTLE) on this address [default: off]
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    pub resp: Option<SocketAddr>,
    /// Number of worker threads [default: number of cores minus one]
    #[arg(long, value_name = "N")]
    pub workers: Option<usize>,
    /// Format of the log on stderr: human or json [default: human]
    #[arg(long, value_name = "FORMAT")]
    pub log_format: Option<LogFormat>,
    /// Log level or filter, such as debug; `RUST_LOG` takes precedence [default: info]
    #[arg(long, value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Serve HTTP, gRPC and metrics on this address; port 0 picks a free port [default: off]
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    pub http: Option<SocketAddr>,
    /// Move metrics to this address, and serve the probes and the console there too, always
    /// over plain HTTP [default: off]
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    pub probes: Option<SocketAddr>,
    /// Serve HTTPS with this certificate chain (PEM); reloaded on SIGHUP
    #[arg(long, value_name = "FILE")]
    pub http_cert: Option<PathBuf>,
    /// Private key (PEM) for --http-cert
    #[arg(long, value_name = "FILE")]
    pub http_key: Option<PathBuf>,
    /// With --http-cert: require client certificates signed by a CA in this PEM file
    #[arg(long, value_name = "FILE")]
    pub http_client_ca: Option<PathBuf>,
}

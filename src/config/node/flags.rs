//! The command-line flags of `ratelimitd serve`. The doc comments of the fields are its help text.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;

use crate::{LogFormat, parse_listen_address};

/// Command-line flags that override the keys of `node.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct NodeFlags {
    /// Read the node's settings from this file, which is usually called node.toml
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Directory in which the node stores its counts and other data [default: data]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// UDP address for QUIC, which `ratelimitctl`, the Rust client and other nodes use. Port 0
    /// picks a free port [default: 127.0.0.1:7400]
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    pub listen: Option<SocketAddr>,
    /// File that defines the policies [default: limits.toml]
    #[arg(long, value_name = "FILE")]
    pub policies: Option<PathBuf>,
    /// Apply the policy file whenever it changes
    ///
    /// Without this option, the file only gives a new cluster or single node its first policies.
    /// You then change them with `ratelimitctl policy apply`.
    #[arg(long)]
    pub follow_policies: bool,
    /// Directory with the node's certificates [default: certs in the data directory]
    #[arg(long, value_name = "DIR")]
    pub certs: Option<PathBuf>,
    /// Create a new single node if the data directory is missing or empty
    ///
    /// This also generates certificates if there are none. Pass it only on the first start, so that
    /// a wrong path or an unmounted disk is an error later on.
    #[arg(long)]
    pub create: bool,
    /// Addresses of the cluster's first nodes, of which there must be at least three
    ///
    /// Give every node the same list.
    #[arg(long, value_name = "ADDR,…", value_delimiter = ',')]
    pub join: Option<Vec<String>>,
    /// The host:port at which clients and other nodes reach this node [default: the --listen
    /// address, or this machine's entry in --join if --listen is a wildcard address]
    #[arg(long, value_name = "ADDR")]
    pub advertise: Option<String>,
    /// How many keys this node owns relative to other nodes, from 1 to 16 [default: 1]
    #[arg(long, value_name = "N")]
    pub weight: Option<u32>,
    /// Number of nodes that store each key in a new cluster, 1 or 3 [default: 3]
    ///
    /// Until the cluster has three nodes, each key is stored on only one.
    #[arg(long, value_name = "N")]
    pub replicas: Option<u8>,
    /// Rack or availability zone in which this node runs
    ///
    /// Where possible, the cluster stores the copies of a key in different zones.
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
    /// Accept QUIC clients that have no certificate
    #[arg(long)]
    pub insecure: bool,
    /// Serve the Redis protocol (RATELIMIT, CL.THROTTLE) on this address [default: off]
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    pub resp: Option<SocketAddr>,
    /// Number of worker threads [default: the number of cores minus one, up to 4]
    #[arg(long, value_name = "N")]
    pub workers: Option<usize>,
    /// Format of the log, which goes to stderr: human or json [default: human]
    #[arg(long, value_name = "FORMAT")]
    pub log_format: Option<LogFormat>,
    /// Log level or filter, such as debug. `RUST_LOG` takes precedence [default: info]
    #[arg(long, value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Serve HTTP, gRPC, the console and the metrics on this address. Port 0 picks a free port
    /// [default: off]
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    pub http: Option<SocketAddr>,
    /// Serve health checks and metrics on this second address [default: off]
    ///
    /// This address always uses plain HTTP. The metrics are then no longer served at the --http
    /// address. The health checks and the console are served at both addresses.
    #[arg(long, value_name = "ADDR", value_parser = parse_listen_address)]
    pub probes: Option<SocketAddr>,
    /// Serve HTTPS with the certificate chain in this PEM file, which SIGHUP reloads
    #[arg(long, value_name = "FILE")]
    pub http_cert: Option<PathBuf>,
    /// PEM file with the private key for --http-cert
    #[arg(long, value_name = "FILE")]
    pub http_key: Option<PathBuf>,
    /// Require HTTPS clients to present a certificate from a CA in this PEM file
    ///
    /// This option requires --http-cert.
    #[arg(long, value_name = "FILE")]
    pub http_client_ca: Option<PathBuf>,
}

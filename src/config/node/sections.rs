//! The tables of `node.toml`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use bytesize::{GIB, KIB, MIB, TIB};
use ratelimit_core::protocol::{MAX_MTU, MIN_MTU};
use ratelimit_core::types::{BearerToken, HeaderStyle, MAX_WEIGHT, TokenRole};
use serde::Deserialize;

use super::values::{self, DAY, HOUR, MINUTE, SECOND};
use crate::LogFormat;

/// `[cluster]`: how the node finds its peers and takes part in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ClusterConfig {
    /// The id of the cluster to which this node must belong, as 32 hexadecimal digits. With it, the
    /// node never creates a cluster, and joins no other. Default: none.
    #[serde(deserialize_with = "values::cluster_id")]
    pub id: Option<u128>,
    /// Seed nodes as `host:port`, at most 32. One reachable seed is enough. A node that has already
    /// joined uses them only while some peer is unreachable. Default: none.
    pub join: Vec<String>,
    /// The `host:port` at which clients and peers reach this node. Default: `listen`, unless that
    /// is a wildcard address.
    pub advertise: Option<String>,
    /// The node's share of the slots relative to other nodes, 1 to 16. Default: 1.
    #[serde(deserialize_with = "values::integer::<_, _, 1, { MAX_WEIGHT as u64 }>")]
    pub weight: u32,
    /// Replicas per slot, 1 or 3. Used only when the cluster is created;
    /// `ratelimitctl cluster set replicas` changes it later. Until the cluster first has three
    /// nodes, each slot has one replica. Default: 3.
    #[serde(deserialize_with = "values::integer::<_, _, 1, 3>")]
    pub replicas: u8,
    /// The node's failure domain, at most 64 bytes. A slot's replicas are spread across zones where
    /// possible. Default: empty, which puts the node in a zone of its own.
    pub zone: String,
    /// How long a node may be down before its replicas are rebuilt elsewhere, 10 s to 30 days.
    /// Default: 10 minutes, which is longer than a reboot takes.
    #[serde(deserialize_with = "values::duration::<_, { 10 * SECOND }, { 30 * DAY }>")]
    pub repair_after: Duration,
    /// Leave the cluster on SIGTERM, if the other nodes can take its replicas. Default: `false`,
    /// with which the node stays a member and is expected back.
    pub leave_on_terminate: bool,
    /// Bandwidth limit for slot transfers, 64 KiB to 16 GiB per second. Default: 64 MiB, which
    /// leaves half of a gigabit link for checks. A slot that changes too fast to be copied at this
    /// rate is copied without the limit.
    #[serde(deserialize_with = "values::size::<_, _, { 64 * KIB }, { 16 * GIB }>")]
    pub hand_off_bytes_per_second: u64,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self {
            id: None,
            join: Vec::new(),
            advertise: None,
            weight: 1,
            replicas: 3,
            zone: String::new(),
            repair_after: Duration::from_secs(600),
            leave_on_terminate: false,
            hand_off_bytes_per_second: 64 * MIB,
        }
    }
}

/// `[table]`: limits of the in-memory key table. At either limit, keys are evicted to disk; counts
/// are never dropped.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TableConfig {
    /// Maximum number of keys in memory, 1 to 4,000,000,000. Default: 10,000,000.
    #[serde(deserialize_with = "values::integer::<_, _, 1, 4_000_000_000>")]
    pub max_keys: u64,
    /// The key `max_memory`: maximum memory used for keys, 1 MiB to 16 TiB. Default: `None`, which
    /// means 2 GiB, or less if the process has a lower memory limit.
    #[serde(rename = "max_memory")]
    #[serde(deserialize_with = "values::size::<_, _, MIB, { 16 * TIB }>")]
    pub max_memory_bytes: Option<u64>,
}

impl Default for TableConfig {
    fn default() -> Self {
        Self {
            max_keys: 10_000_000,
            max_memory_bytes: None,
        }
    }
}

/// `[storage]`: when the write-ahead log is synced and checkpointed.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StorageConfig {
    /// Interval between background fsyncs, 10 ms to 1 min. A power loss can lose up to this much of
    /// the grants that are not synced at once. Default: 1 s.
    #[serde(deserialize_with = "values::duration::<_, 10, MINUTE>")]
    pub sync_interval: Duration,
    /// Interval between checkpoints, 100 ms to 1 hour. Only whole seconds count, and the
    /// effective minimum is 1 s. Default: 5 s.
    ///
    /// A large checkpoint is spread out to 200,000 keys per second, plus any new keys, and delays
    /// the next. The log may then grow to 16 times `checkpoint_bytes`.
    #[serde(deserialize_with = "values::duration::<_, 100, HOUR>")]
    pub checkpoint_interval: Duration,
    /// Log size that triggers a checkpoint early, 1 MiB to 16 GiB. It bounds the replay after a
    /// crash. The log is also held in memory, and beyond 96 MiB it is written to disk a second
    /// time. Default: 64 MiB.
    #[serde(deserialize_with = "values::size::<_, _, MIB, { 16 * GIB }>")]
    pub checkpoint_bytes: u64,
    /// With less free disk space than this, or than a quarter of the disk if that is smaller, new
    /// keys are refused. The policies with the most keys are refused from twice that. Up to 1 TiB;
    /// 0 turns it off. Default: 1 GiB.
    #[serde(deserialize_with = "values::size::<_, _, 0, { 1024 * GIB }>")]
    pub min_free_space: u64,
}

impl StorageConfig {
    /// The same as [`Default::default`], for constants.
    pub const DEFAULT: Self = Self {
        sync_interval: Duration::from_secs(1),
        checkpoint_interval: Duration::from_secs(5),
        checkpoint_bytes: 64 * MIB,
        min_free_space: GIB,
    };
}

impl Default for StorageConfig {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// `[clock]`: how far the wall clock is trusted, for calendar quotas and to measure downtime across
/// a reboot.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ClockConfig {
    /// Maximum error of the wall clock, 0 s to 1 day. After a reboot, counts age by the measured
    /// downtime minus twice this. Calendar quotas are unavailable while the clock has stepped, or
    /// differs from most peers, by more than twice this. With `None` (`"off"`) counts do not age
    /// across a reboot, and calendar quotas are always unavailable. Default: 5 s.
    #[serde(deserialize_with = "values::duration_or_off::<_, 0, DAY>")]
    pub max_error: Option<Duration>,
}

impl Default for ClockConfig {
    fn default() -> Self {
        Self {
            max_error: Some(Duration::from_secs(5)),
        }
    }
}

/// `[server]`: limits on connections and requests.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ServerConfig {
    /// Maximum number of client connections, 1 to 1,000,000. Applies separately to QUIC and to TCP.
    /// Default: 20,000.
    #[serde(deserialize_with = "values::integer::<_, _, 1, 1_000_000>")]
    pub max_connections: usize,
    /// Maximum number of requests in flight, 1 to 10,000,000. Further requests are rejected with
    /// `Overloaded`. At most half may wait for another node or a disk read, and at most an eighth
    /// for any single node. Default: 65,536.
    #[serde(deserialize_with = "values::integer::<_, _, 1, 10_000_000>")]
    pub max_in_flight: usize,
    /// How long a node that is shutting down may spend handing off its slots and finishing
    /// requests, 0 s to 1 hour. Default: 30 s.
    #[serde(deserialize_with = "values::duration::<_, 0, HOUR>")]
    pub drain_timeout: Duration,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            max_connections: 20_000,
            max_in_flight: 65_536,
            drain_timeout: Duration::from_secs(30),
        }
    }
}

/// `[waiters]`: limits on requests that wait for their turn. Each is from 1 to 1,000,000. Further
/// waiters are refused with `QueueFull`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
#[expect(clippy::struct_field_names, reason = "they are the keys of the file")]
pub struct WaitersConfig {
    /// Maximum number of waiters for one key under one policy. Default: 10,000.
    #[serde(deserialize_with = "values::integer::<_, _, 1, 1_000_000>")]
    pub max_per_key: usize,
    /// Maximum number of waiters of one token, or of one host that has none. Default: 2,000.
    #[serde(deserialize_with = "values::integer::<_, _, 1, 1_000_000>")]
    pub max_per_caller: usize,
    /// Maximum number of waiters, including those that the node forwards. Default: 50,000.
    #[serde(deserialize_with = "values::integer::<_, _, 1, 1_000_000>")]
    pub max_per_node: usize,
}

impl WaitersConfig {
    /// The three bounds, from the narrowest to the widest.
    pub const fn new(max_per_key: usize, max_per_caller: usize, max_per_node: usize) -> Self {
        Self {
            max_per_key,
            max_per_caller,
            max_per_node,
        }
    }
}

impl Default for WaitersConfig {
    fn default() -> Self {
        Self::new(10_000, 2000, 50_000)
    }
}

/// `[udp]`: how the node sends QUIC packets, to clients and to other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct UdpConfig {
    /// Do not use generic segmentation offload (GSO). Default: `false`.
    pub disable_gso: bool,
    /// The largest IP packet to probe for, in bytes including headers, 1280 to 9000. Default: 9000.
    #[serde(deserialize_with = "values::integer::<_, _, { MIN_MTU as u64 }, { MAX_MTU as u64 }>")]
    pub max_mtu: u16,
}

impl Default for UdpConfig {
    fn default() -> Self {
        Self {
            disable_gso: false,
            max_mtu: MAX_MTU,
        }
    }
}

/// `[log]`: logging and tracing.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct LogConfig {
    /// `"human"` or `"json"`. Default: `"human"`.
    #[serde(deserialize_with = "values::one_of")]
    pub format: LogFormat,
    /// A level, or filter directives such as `"info,ratelimit_engine::storage=debug"`.
    /// `RUST_LOG` takes precedence. Default: `"info"`.
    #[serde(deserialize_with = "values::log_level")]
    pub level: String,
    /// The OpenTelemetry collector that receives traces of sampled requests. Default:
    /// `OTEL_EXPORTER_OTLP_ENDPOINT` from the environment, otherwise no traces.
    pub otlp: Option<String>,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            format: LogFormat::Human,
            level: "info".to_owned(),
            otlp: None,
        }
    }
}

/// `[http]`: the HTTP API, gRPC and metrics.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct HttpConfig {
    /// The TCP address to listen on. Default: `None`, which disables HTTP.
    #[serde(deserialize_with = "values::socket_address")]
    pub listen: Option<SocketAddr>,
    /// A second TCP address that serves the probes, `/metrics` and the console over plain HTTP.
    /// `listen` then serves no metrics, and its console needs a token. Default: `None`.
    #[serde(deserialize_with = "values::socket_address")]
    pub probe_listen: Option<SocketAddr>,
    /// The rate limit headers in responses. Default: `"ietf"`.
    #[serde(deserialize_with = "values::one_of")]
    pub headers: HeaderStyle,
    /// An admin token for programs that embed a node. `node.toml` accepts tokens only in files.
    #[serde(skip)]
    pub token: Option<BearerToken>,
    /// A file that contains an admin token: shorthand for one entry of `tokens`.
    #[serde(deserialize_with = "values::path")]
    pub token_file: Option<PathBuf>,
    /// The [name](TokenConfig::name) of the token in `token_file` or `token`. Default: `"admin"`.
    #[serde(deserialize_with = "values::token_name")]
    pub token_name: String,
    /// `[[http.tokens]]`. Once any is a client token, checks over HTTP, gRPC and Redis need one.
    /// Without an admin token, the admin endpoints are disabled. Default: none.
    pub tokens: Vec<TokenConfig>,
    /// Let callers without a token check keys if no client token is configured, even though a port
    /// is public, or the node has required tokens before. Default: `false`.
    pub allow_anonymous: bool,
    /// The timeout of requests that do not specify one, 1 ms to 1 min. Default: 1 s.
    #[serde(deserialize_with = "values::duration::<_, 1, MINUTE>")]
    pub timeout: Duration,
    /// The age at which a connection is asked to close, give or take 10 %, so that clients spread
    /// over the nodes behind a load balancer. 100 ms to 1 day, or `"off"`. Default: 5 min.
    #[serde(deserialize_with = "values::duration_or_off::<_, 100, DAY>")]
    pub max_connection_age: Option<Duration>,
    /// A PEM file with the certificate chain for HTTPS. Default: plain HTTP.
    #[serde(deserialize_with = "values::path")]
    pub tls_cert: Option<PathBuf>,
    /// A PEM file with the private key of `tls_cert`.
    #[serde(deserialize_with = "values::path")]
    pub tls_key: Option<PathBuf>,
    /// A PEM file with CA certificates. If set, every client must present a certificate signed by
    /// one of them. Default: clients are not authenticated.
    #[serde(deserialize_with = "values::path")]
    pub tls_client_ca: Option<PathBuf>,
}

impl HttpConfig {
    /// Returns `"http"` or `"https"`.
    pub const fn scheme(&self) -> &'static str {
        if self.tls_cert.is_some() {
            "https"
        } else {
            "http"
        }
    }

    /// Returns whether a token with `role` is configured.
    pub fn has_token(&self, role: TokenRole) -> bool {
        let has_shorthand = self.token.is_some() || self.token_file.is_some();
        let is_listed = self.tokens.iter().any(|token| token.role == role);
        is_listed || (role == TokenRole::Admin && has_shorthand)
    }

    /// Returns whether checks need a token, on a node that `has_required_token` so far.
    ///
    /// Losing the last client token, by a revocation or by a mistake, must not let everybody in.
    pub fn requires_token(&self, has_required_token: bool) -> bool {
        self.has_token(TokenRole::Client) || (has_required_token && !self.allow_anonymous)
    }

    /// Returns whether other machines may be able to connect without a client certificate.
    pub fn is_public(&self) -> bool {
        let is_reachable = self.listen.is_some_and(|address| !is_loopback(address));
        is_reachable && self.tls_client_ca.is_none()
    }
}

impl Default for HttpConfig {
    fn default() -> Self {
        Self {
            listen: None,
            probe_listen: None,
            headers: HeaderStyle::Ietf,
            token: None,
            token_file: None,
            token_name: "admin".to_owned(),
            tokens: Vec::new(),
            allow_anonymous: false,
            timeout: Duration::from_secs(1),
            max_connection_age: Some(Duration::from_secs(300)),
            tls_cert: None,
            tls_key: None,
            tls_client_ca: None,
        }
    }
}

/// `[[http.tokens]]`: a bearer token and what it permits.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with `file` and `role`")]
pub struct TokenConfig {
    /// Identifies the token's holder in the audit log and the policy history: 1 to 64 bytes. Two
    /// tokens of one holder may share a name. Default: the name of `file` without its extension.
    #[serde(default, deserialize_with = "values::token_name")]
    pub name: Option<String>,
    /// A file that contains the token.
    #[serde(deserialize_with = "values::path")]
    pub file: PathBuf,
    /// `"client"`, `"viewer"` or `"admin"`.
    #[serde(deserialize_with = "values::one_of")]
    pub role: TokenRole,
    /// The names of the policies and inline limits that the token may use, in which `*` matches any
    /// text. A token with this setting reads only its part of the policy file, and cannot replace
    /// the file. Default: `None`, which permits all.
    pub policies: Option<Vec<String>>,
}

impl TokenConfig {
    /// Returns a token for all policies.
    pub fn new(file: impl Into<PathBuf>, role: TokenRole) -> Self {
        Self {
            name: None,
            file: file.into(),
            role,
            policies: None,
        }
    }

    /// Returns [`name`](Self::name) or its default, such as `search` for `/run/search.token`.
    pub fn name_or_default(&self) -> String {
        let stem = self.file.file_stem().unwrap_or_default();
        let default = || stem.to_string_lossy().into_owned();
        self.name.clone().unwrap_or_else(default)
    }
}

/// `[resp]`: the Redis protocol. Its callers send one of the [tokens](HttpConfig::tokens) of
/// `[http]` with `AUTH`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RespConfig {
    /// The TCP address to listen on. Default: `None`, which disables the protocol.
    #[serde(deserialize_with = "values::socket_address")]
    pub listen: Option<SocketAddr>,
    /// Serve TLS with the certificate of `[http]`, and its `tls_client_ca` if that is set. Default:
    /// `false`, with which tokens are sent unencrypted.
    pub tls: bool,
}

impl RespConfig {
    /// Returns whether other machines may be able to connect.
    pub fn is_public(&self) -> bool {
        self.listen.is_some_and(|address| !is_loopback(address))
    }
}

pub(super) fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

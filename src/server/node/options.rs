//! A node's options, and the options of its components that follow from them.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use ratelimit_client::{Client, ClientBuilder};
use ratelimit_cluster::StartError;
use ratelimit_cluster::controller::ClusterOptions;
use ratelimit_config::{
    AfterPowerLoss, ClusterConfig, HttpConfig, RespConfig, StorageConfig, WaitersConfig,
};
use ratelimit_core::types::ClusterVersion;
use ratelimit_engine::{EngineOptions, NodeRole, platform};
use ratelimit_transport::endpoint::{ServerEndpointConfig, UdpOptions};
use ratelimit_transport::tls::{ClientAuth, Credentials};
use tokio::sync::watch;

use super::tokens::Tokens;
use crate::ServerLimits;

/// What a node is busy with while it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartPhase {
    /// It loads its certificates and tokens, and binds its QUIC port.
    Starting,
    /// It has no data, and waits until a seed admits it or it is told to create the cluster.
    WaitingToJoin,
    /// Its data directory is unusable, and it waits until the cluster can do without the data.
    WaitingToRebuild,
    /// It opens its data directory, and loads the counts.
    Recovering,
}

/// Options for starting a [`Node`](super::Node). `ratelimitd serve` fills them in from `node.toml`.
#[derive(Debug, Clone)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent settings")]
pub struct NodeOptions {
    /// The QUIC listen address. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// How the node sends QUIC packets, to clients and to other nodes.
    pub udp: UdpOptions,
    /// The node's certificate and the CA that it trusts.
    pub credentials: Credentials,
    /// Also accept clients that present no certificate. Default: false.
    pub insecure: bool,
    /// Number of worker threads. The default, 0, means the number of cores minus one, up to four.
    /// On macOS, a node always has one.
    pub workers: usize,
    /// Where counts are stored. With `None` they are kept in memory only.
    pub data_dir: Option<PathBuf>,
    /// Initialize the data directory if it is missing or empty. Default: false.
    pub create: bool,
    /// How this node and the others find each other. By default a new node creates its own cluster,
    /// and a restarted one rejoins the cluster recorded in its data directory.
    pub cluster: ClusterConfig,
    /// Apply changes of this node's policies to the whole cluster, both at startup and through
    /// [`Node::set_policies`](super::Node::set_policies). Default: false, with which they only
    /// initialize a new cluster.
    pub follow_policies: bool,
    /// Maximum time for handing slots off at shutdown. Default: 30 s.
    pub drain_timeout: Duration,
    /// Maximum number of keys in memory. Default: 10 million.
    pub max_keys: u64,
    /// Maximum memory for key states, in bytes. Default: 2 GiB.
    pub max_memory_bytes: u64,
    /// Sync and checkpoint intervals.
    pub storage: StorageConfig,
    /// Maximum error of the wall clock. With `None`, windows do not advance during the downtime of
    /// a reboot, and calendar quotas are unavailable. Default: 5 s.
    pub max_clock_error: Option<Duration>,
    /// What to do when the node starts after a possible power loss.
    pub after_power_loss: AfterPowerLoss,
    /// Maximum number of QUIC client connections. Default: 20,000.
    pub max_connections: usize,
    /// Maximum number of TCP connections, each of which takes a file descriptor. Default: 20,000.
    pub max_tcp_connections: usize,
    /// Maximum number of requests in flight over all connections. Default: 65,536.
    pub max_in_flight: usize,
    /// Limits on requests that wait for their turn.
    pub waiters: WaitersConfig,
    /// The HTTP and gRPC frontend. Disabled by default.
    pub http: HttpConfig,
    /// The Redis protocol frontend. Disabled by default.
    pub resp: RespConfig,
    /// The tokens of this process's previous node. They replace those of `http`, so that rebuilding
    /// a node does not undo a reload.
    pub(crate) inherited_tokens: Option<Tokens>,
    /// Where the node publishes how far its start has come.
    pub(crate) start_phase: watch::Sender<StartPhase>,
    /// Lets a test imitate another release.
    pub(crate) supported_version: ClusterVersion,
    /// Whether this node is for development or tests, like those of `ratelimitd dev`.
    pub(crate) is_throwaway: bool,
    /// Where to relay requests for a reset, if `ratelimitd dev --for-tests` has started this node.
    pub(crate) supervisor: Option<SocketAddr>,
}

impl NodeOptions {
    /// Options for a node that listens on a free loopback port and counts in memory.
    pub fn new(credentials: Credentials) -> Self {
        let limits = ServerLimits::default();
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            udp: UdpOptions::default(),
            credentials,
            insecure: false,
            workers: 0,
            data_dir: None,
            create: false,
            cluster: ClusterConfig::default(),
            follow_policies: false,
            drain_timeout: Duration::from_secs(30),
            max_keys: 10_000_000,
            max_memory_bytes: 2 << 30,
            storage: StorageConfig::default(),
            max_clock_error: Some(Duration::from_secs(5)),
            after_power_loss: AfterPowerLoss::Accept,
            max_connections: limits.max_connections,
            max_tcp_connections: limits.max_tcp_connections,
            max_in_flight: limits.max_total_in_flight,
            waiters: WaitersConfig::default(),
            http: HttpConfig::default(),
            resp: RespConfig::default(),
            inherited_tokens: None,
            start_phase: watch::Sender::new(StartPhase::Starting),
            supported_version: ClusterVersion::NEWEST,
            is_throwaway: false,
            supervisor: None,
        }
    }

    pub(super) fn worker_count(&self) -> usize {
        let wanted = match self.workers {
            0 => default_workers(ratelimit_core::runtime::parallelism()),
            workers => workers,
        };
        usable_workers(wanted, platform::BALANCES_SHARED_PORTS)
    }

    /// Fails unless the node may belong to `cluster`. `None` stands for a new one.
    pub(super) fn check_cluster(&self, cluster: Option<u128>) -> Result<(), StartError> {
        match self.cluster.id {
            Some(expected) if cluster != Some(expected) => {
                Err(StartError::WrongCluster { expected })
            }
            _ => Ok(()),
        }
    }

    /// Returns a builder for this node's admin connections to other nodes.
    pub(super) fn admin_builder(&self) -> ClientBuilder {
        Client::builder()
            .tls(self.credentials.clone())
            .disable_gso(self.udp.disable_gso)
            .max_mtu(self.udp.max_mtu)
    }

    /// `bound` is the address that the node actually listens on.
    pub(super) fn cluster_options(&self, bound: SocketAddr) -> ClusterOptions<'_> {
        let advertise = match &self.cluster.advertise {
            None => bound.to_string(),
            Some(configured) => match configured.strip_suffix(":0") {
                Some(host) => format!("{host}:{}", bound.port()),
                None => configured.clone(),
            },
        };
        ClusterOptions {
            credentials: &self.credentials,
            config: self.cluster.clone(),
            advertise,
            source_ip: Some(bound.ip()).filter(|ip| !ip.is_unspecified()),
            udp: self.udp,
            max_forwarded_checks: self.server_limits().max_deferred_per_owner(),
            follow_policies: self.follow_policies,
            is_throwaway: self.is_throwaway,
            supported_version: self.supported_version,
        }
    }

    pub(super) fn engine_options(&self, role: NodeRole, is_new: bool) -> EngineOptions {
        EngineOptions {
            data_dir: self.data_dir.clone(),
            // A new node with seeds gets here only once it has a cluster.
            create: self.create || (is_new && !self.cluster.join.is_empty()),
            role,
            supported_version: self.supported_version,
            can_rejoin: self.cluster_options(self.listen).has_other_seeds(),
            max_keys: self.max_keys,
            max_bytes: self.max_memory_bytes,
            sync_interval: self.storage.sync_interval,
            max_clock_error: self.max_clock_error,
            after_power_loss: self.after_power_loss,
            waiters: self.waiters,
            max_in_flight: u32::try_from(self.server_limits().max_in_flight).unwrap_or(u32::MAX),
        }
    }

    pub(super) fn endpoint_config(&self) -> Result<ServerEndpointConfig, StartError> {
        let client_auth = if self.insecure {
            ClientAuth::Optional
        } else {
            ClientAuth::Required
        };
        ServerEndpointConfig::new(&self.credentials, client_auth, self.udp)
            .map_err(StartError::Credentials)
    }

    pub(super) fn server_limits(&self) -> ServerLimits {
        let defaults = ServerLimits::default();
        ServerLimits {
            workers: self.worker_count(),
            max_connections: self.max_connections,
            max_tcp_connections: self.max_tcp_connections,
            max_in_flight: defaults.max_in_flight.min(self.max_in_flight),
            max_total_in_flight: self.max_in_flight,
            ..defaults
        }
    }
}

/// One core is left for the network stack, the storage threads and other processes. On two cores
/// shared with the clients, a second worker reduced HTTP throughput by 20 %.
///
/// There are at most four, because checks share commits and packets best within one worker. With
/// 15 workers, a replicated check took five times the system calls that it took with one.
fn default_workers(cores: usize) -> usize {
    (cores - 1).clamp(1, 4)
}

/// Each worker listens on a socket of its own, so it depends on the kernel for connections.
const fn usable_workers(wanted: usize, balances_shared_ports: bool) -> usize {
    if balances_shared_ports { wanted } else { 1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_leaves_a_core_free_and_stops_at_four_workers() {
        let workers = [1, 2, 4, 5, 16, 128].map(default_workers);
        assert_eq!(workers, [1, 1, 3, 4, 4, 4]);
    }

    #[test]
    fn a_node_has_one_worker_unless_the_kernel_balances_connections() {
        assert_eq!(usable_workers(4, true), 4);
        assert_eq!(usable_workers(4, false), 1);
    }
}

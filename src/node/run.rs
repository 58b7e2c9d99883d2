//! A whole node: an engine, its upkeep, and servers on as many runtimes as there are workers.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Builder;

use super::certificates::{Certificates, persist_reset_secret};
use super::error::StartError;
use super::fallback_worker::FallbackWorker;
use super::http::HttpHandle;
use super::resp::RespHandle;
use super::workers::Workers;
use crate::cluster::controller::{
    ClusterOptions, ControllerThread, LoadedPolicyFile, bootstrap, to_versioned_set,
};
use crate::cluster::gossip::policies::selector::PolicyFileState;
use crate::cluster::proxy::Router;
use crate::config::{AfterPowerLoss, ClusterConfig, HttpConfig, RespConfig, StorageConfig};
use crate::engine::maintenance::MaintenanceThread;
use crate::engine::startup::{EngineOptions, NodeRole};
use crate::engine::{Engine, clock};
use crate::policy::PolicySet;
use crate::protocol::error::WireError;
use crate::server::{Server, ServerLimits};
use crate::storage::data_dir::is_new;
use crate::transport::endpoint::{ServerEndpointConfig, bind};
use crate::transport::tls::{ClientAuth, Credentials};

/// How long a node that answers HTTP is there after it has said that it stops: it says so to gRPC's health
/// checks within a second, they come once a second (`config/envoy.yaml`), and wait a second for the answer.
const HEALTH_CHECK_GRACE: Duration = Duration::from_secs(3);

/// How a [`Node`] is to run. The command line's `ratelimitd serve` fills it from `node.toml`.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct NodeOptions {
    /// Address to listen on; port 0 takes a free one.
    pub listen: SocketAddr,
    /// The node's certificate and the authority that it trusts.
    pub credentials: Credentials,
    /// Answer clients without a certificate too. Default: no.
    pub insecure: bool,
    /// Threads that serve; 0 (the default): one for each core but one.
    pub workers: usize,
    /// Where to keep counts; `None`: in memory only.
    pub data_dir: Option<PathBuf>,
    /// Make the directory if it is missing or empty. Default: no.
    pub create: bool,
    /// How it finds the other nodes, and how they reach it. Default: it makes a cluster of its own, or goes
    /// on in the one that its directory names.
    pub cluster: ClusterConfig,
    /// How long a stopping node hands its slots to others, at most. Default 30 s.
    pub drain_timeout: Duration,
    /// Most keys in memory; default 10 million.
    pub max_keys: u64,
    /// Most bytes of key states in memory; default 2 GiB.
    pub max_memory_bytes: u64,
    /// When counts are synced and checkpointed.
    pub storage: StorageConfig,
    /// By how much the wall clock may be wrong; `None` credits no time over a reboot. Default 5 s.
    pub max_clock_error: Option<Duration>,
    /// What to do after a start that follows a possible power loss.
    pub after_power_loss: AfterPowerLoss,
    /// Most connections of clients over QUIC; default 20,000.
    pub max_connections: usize,
    /// Most connections over TCP, each of which is an open file; default 20,000.
    pub max_tcp_connections: usize,
    /// Most requests that wait for their answer at once, over all connections; default 65,536.
    pub max_in_flight: usize,
    /// Whether and how the node answers HTTP. Default: not.
    pub http: HttpConfig,
    /// Whether and how the node serves the Redis protocol. Default: not.
    pub resp: RespConfig,
}

impl NodeOptions {
    /// A node with these credentials on a free port of the loopback address, counting in memory.
    pub fn new(credentials: Credentials) -> Self {
        let bounds = ServerLimits::default();
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            credentials,
            insecure: false,
            workers: 0,
            data_dir: None,
            create: false,
            cluster: ClusterConfig::default(),
            drain_timeout: Duration::from_secs(30),
            max_keys: 10_000_000,
            max_memory_bytes: 2 << 30,
            storage: StorageConfig::default(),
            max_clock_error: Some(Duration::from_secs(5)),
            after_power_loss: AfterPowerLoss::Accept,
            max_connections: bounds.max_connections,
            max_tcp_connections: bounds.max_tcp_connections,
            max_in_flight: bounds.max_total_in_flight,
            http: HttpConfig::default(),
            resp: RespConfig::default(),
        }
    }

    fn part(&self, address: SocketAddr) -> ClusterOptions<'_> {
        let advertise = match &self.cluster.advertise {
            None => address.to_string(),
            Some(given) => match given.strip_suffix(":0") {
                Some(host) => format!("{host}:{}", address.port()),
                None => given.clone(),
            },
        };
        ClusterOptions {
            credentials: &self.credentials,
            config: self.cluster.clone(),
            advertise,
            source_ip: Some(address.ip()).filter(|ip| !ip.is_unspecified()),
            max_forwarded_checks: self.bounds().max_deferred_per_owner(),
        }
    }

    fn bounds(&self) -> ServerLimits {
        let bounds = ServerLimits::default();
        ServerLimits {
            max_connections: self.max_connections,
            max_tcp_connections: self.max_tcp_connections,
            max_in_flight: bounds.max_in_flight.min(self.max_in_flight),
            max_total_in_flight: self.max_in_flight,
            ..bounds
        }
    }
}

/// A running node. Dropped, it stops at once, as after a crash.
#[derive(Debug)]
pub struct Node {
    engine: Arc<Engine>,
    address: SocketAddr,
    maintenance: MaintenanceThread,
    control: ControllerThread,
    server: Arc<Server<Router<Engine>>>,
    /// `None`: it answers no HTTP.
    pub(super) http: Option<HttpHandle>,
    /// `None`: it does not serve the Redis protocol.
    pub(super) resp: Option<RespHandle>,
    workers: Workers,
    _stand_in: FallbackWorker,
    drain_timeout: Duration,
    pub(super) certificates: Certificates,
}

impl Node {
    /// Starts a node whose policy file says `policies`; it serves when this returns. A node that is
    /// alone in its cluster puts them in force; in a cluster of several, the stored set is.
    ///
    /// # Errors
    /// [`StartError`]; nothing serves then.
    pub fn start(options: &NodeOptions, policies: &PolicySet) -> Result<Self, StartError> {
        Self::begin(options, Ok(policies))
    }

    /// Starts a node whose policy file cannot be used, for the reason `why`, with the set that its
    /// data directory holds. The log and the status say so, until [`Node::set_policies`].
    ///
    /// # Errors
    /// [`StartError::NoStoredPolicies`] if it holds none, and nothing was changed; or any other.
    pub fn start_with_stored_policies(
        options: &NodeOptions,
        why: &str,
    ) -> Result<Self, StartError> {
        if options.data_dir.as_deref().is_none_or(is_new) {
            return Err(StartError::NoStoredPolicies);
        }
        Self::begin(options, Err(why))
    }

    fn begin(options: &NodeOptions, policies: LoadedPolicyFile<'_>) -> Result<Self, StartError> {
        let auth = if options.insecure {
            ClientAuth::Optional
        } else {
            ClientAuth::Required
        };
        let mut setup = ServerEndpointConfig::new(&options.credentials, auth)
            .map_err(StartError::Credentials)?;
        let certificates = Certificates::of(options)?;
        let count = match options.workers {
            0 => Workers::default_count(),
            count => count,
        };
        let sockets = bind(options.listen, count).map_err(StartError::Listen)?;
        let address = sockets
            .first()
            .and_then(|socket| socket.local_addr().ok())
            .unwrap_or(options.listen);
        let password = options.resp.load_password()?;
        let part = options.part(address);
        let birth = bootstrap(&part, options.data_dir.as_deref())?;
        // Until the stored set is put in force, before anything is served.
        let none = PolicySet::default();
        let engine = Engine::open(
            &EngineOptions {
                data_dir: options.data_dir.clone(),
                // To join is to begin in a new directory.
                create: options.create || matches!(birth, NodeRole::Join { .. }),
                role: birth,
                max_keys: options.max_keys,
                max_bytes: options.max_memory_bytes,
                sync_interval: options.storage.sync_interval,
                max_clock_error: options.max_clock_error,
                after_power_loss: options.after_power_loss,
                max_in_flight: u32::try_from(options.bounds().max_in_flight).unwrap_or(u32::MAX),
            },
            policies.unwrap_or(&none),
        )?;
        persist_reset_secret(&mut setup, &options.credentials, &*engine.store)?;
        // Not before: who was let in while the node joins or recovers would get no answer.
        let mut edges = Vec::new();
        let resp = super::resp::listen((&options.resp, password), count, &mut edges)?;
        let http = (&options.http, &certificates);
        let http = super::http::listen(http, &engine, count, &mut edges)?;
        let upkeep = MaintenanceThread::start(Arc::clone(&engine), options.storage.clone());
        let upkeep = upkeep.map_err(StartError::Thread)?;
        let workers = Workers::start(count).map_err(StartError::Thread)?;
        let control = ControllerThread::start(&engine, &part, policies, workers.runtimes())?;
        let cluster = Arc::clone(&control.cluster);
        let service = Router::new(Arc::clone(&engine), Arc::clone(&cluster.forwarder));
        engine.cluster.get_or_init(|| cluster);
        let server = Server::new(Arc::new(service), options.bounds(), clock::mono_now);
        server.set_peer_acceptor(Arc::clone(&control.listener) as _);
        let stand_in = FallbackWorker::start((&engine, &server), http.as_ref(), &edges);
        let mut node = Self {
            engine,
            address,
            maintenance: upkeep,
            control,
            server,
            http,
            resp,
            workers,
            _stand_in: stand_in.map_err(StartError::Thread)?,
            drain_timeout: options.drain_timeout,
            certificates,
        };
        node.workers
            .serve(&node.server, sockets, &setup, &mut edges)?;
        Ok(node)
    }

    /// Where the tests of edges ask.
    #[cfg(test)]
    pub(crate) fn desk(&self) -> crate::server::Dispatcher<impl crate::server::Backend + use<>> {
        crate::server::Dispatcher::new(Arc::clone(&self.server))
    }

    /// Where tests hold up what the node does.
    #[cfg(test)]
    pub(crate) const fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    /// The address it listens on.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Where it answers HTTP, if it does.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http.as_ref().map(|http| http.address)
    }

    /// The address on which it serves the Redis protocol, if it does.
    pub fn resp_address(&self) -> Option<SocketAddr> {
        self.resp.as_ref().map(|resp| resp.address)
    }

    /// How many policies are in force.
    pub fn policy_count(&self) -> usize {
        self.engine.policies.current().all().len()
    }

    /// Says why the node's policy file cannot be used now: the log and the status tell it. Nothing
    /// else changes.
    pub fn report_policy_file_error(&self, why: &str) {
        let cluster = &self.control.cluster;
        cluster.policies(&self.engine, |sets| sets.on_file_invalid(why.into()));
    }

    /// Says what the node's policy file holds now. A node that is alone in its cluster puts it in
    /// force if it held something else before; in a cluster of several, the set of the cluster stays in
    /// force until one is applied. Counts stay with the names of the policies.
    ///
    /// Returns whether what the file says is in force; if not, the log and the status say why.
    ///
    /// # Errors
    /// [`StartError::Policies`]; nothing has changed.
    pub fn set_policies(&self, policies: &PolicySet) -> Result<bool, StartError> {
        let file = to_versioned_set(policies)?;
        let cluster = &self.control.cluster;
        cluster.policies(&self.engine, |sets| sets.on_file_loaded(file));
        Ok(cluster.policy_file_state() == PolicyFileState::Same)
    }

    /// Resolves when the node has given up: its storage failed, and other nodes hold what it held. They
    /// take its slots over; stop it, and start it again when its storage is well. A node that holds
    /// slots alone never gives up. Cancel safe.
    pub fn stepped_down(&self) -> impl Future<Output = ()> + Send + use<> {
        self.control.cluster.stepped_down()
    }

    /// Stops: hands its slots to other nodes, for at most the drain timeout, and passes checks on to them
    /// until health checks have had the time to notice; then takes no new requests, answers those it has
    /// read, for at most `drain`, and commits and syncs all counts. Blocks until all is done.
    ///
    /// # Errors
    /// [`WireError::StorageFailed`]: what was granted last may not survive power loss.
    pub fn stop(mut self, drain: Duration) -> Result<(), WireError> {
        let begun = clock::mono_now();
        let handed_over = self.control.drain(self.drain_timeout);
        if handed_over && self.http.is_some() {
            let notice = HEALTH_CHECK_GRACE.min(self.drain_timeout);
            std::thread::sleep(notice.saturating_sub(clock::mono_now().since(begun)));
        }
        self.control.announce_leave();
        self.server.shutdown(drain);
        self.workers.join();
        self.control.stop();
        self.maintenance.stop();
        let close = || {
            let runtime = Builder::new_current_thread().build();
            runtime
                .map_err(|_| WireError::Unavailable)?
                .block_on(self.engine.close())
        };
        // Whoever stops a node may be inside a runtime, where no other one can be waited for.
        let closed = std::thread::scope(|scope| scope.spawn(close).join());
        closed.unwrap_or(Err(WireError::StorageFailed))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.server.shutdown(Duration::ZERO);
        self.workers.join();
    }
}

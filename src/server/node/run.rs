//! Starts, reconfigures and stops a node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_cluster::admin::AdminApi;
use ratelimit_cluster::controller::{ControllerThread, LoadedPolicyFile};
use ratelimit_cluster::upload::BackupUpload;
use ratelimit_cluster::{StartError, open_engine};
use ratelimit_config::HttpConfig;
use ratelimit_core::api::CertError;
use ratelimit_core::policy::PolicySet;
use ratelimit_core::protocol::admin::{NodeState, PolicyFileState};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::block_on;
use ratelimit_engine::maintenance::MaintenanceThread;
use ratelimit_engine::storage::data_dir::{is_new, set_aside};
use ratelimit_engine::{
    Engine, EngineError, EngineOptions, NodeRole, OpenedStore, clock, open_store,
};
use ratelimit_transport::endpoint::bind;

use super::backend::NodeBackend;
use super::certificates::{Certificates, persist_reset_secret};
use super::credentials::NodeCredentials;
use super::fallback_worker::{FallbackWorker, withhold_routes};
use super::first_start::wait_for_cluster;
use super::http::HttpHandle;
use super::listener::Listeners;
use super::options::{NodeOptions, StartPhase};
use super::rejoin::launch_or_rejoin;
use super::tokens::Tokens;
use super::workers::Workers;
use crate::{Dispatcher, QuicFrontend, RespFrontend};

/// How long a node with an HTTP frontend keeps serving after shutdown begins, so that load
/// balancers notice: up to 1 s until its health status changes, 1 s until the next probe
/// (`config/envoy.yaml`), and the probe's 1 s timeout.
const HEALTH_CHECK_GRACE: Duration = Duration::from_secs(3);

/// A running node. Dropping it stops it immediately, like a crash; see [`Node::stop`].
#[derive(Debug)]
pub struct Node {
    engine: Arc<Engine>,
    address: SocketAddr,
    /// Dropped first, because the workers' connections depend on the other threads.
    workers: Workers,
    maintenance: MaintenanceThread,
    controller: ControllerThread,
    dispatcher: Dispatcher,
    http: Option<HttpHandle>,
    resp_address: Option<SocketAddr>,
    tokens: Tokens,
    _fallback_worker: FallbackWorker,
    drain_timeout: Duration,
    certificates: Certificates,
}

impl Node {
    /// Starts a node and blocks until it serves requests. A node with an empty data directory and a
    /// join list first waits, without a timeout, until it joins a cluster or is told to create one.
    ///
    /// In a cluster with three replicas, a node with a join list sets a damaged or stale data
    /// directory aside, and joins as a new member.
    ///
    /// `policies` is the content of its policy file. They initialize a new cluster. Otherwise the
    /// stored policies apply, unless the node [follows](NodeOptions::follow_policies) a file that
    /// has changed.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start(options: &NodeOptions, policies: &PolicySet) -> Result<Self, StartError> {
        Self::launch_blocking(options, Ok(policies))
    }

    /// Starts a node with the policies stored in its data directory, because its policy file is
    /// unusable. The log and the status report `file_error` until [`Node::set_policies`] is called.
    ///
    /// # Errors
    /// [`StartError::NoStoredPolicies`] if there are none; otherwise as [`Node::start`].
    pub fn start_with_stored_policies(
        options: &NodeOptions,
        file_error: &str,
    ) -> Result<Self, StartError> {
        if options.data_dir.as_deref().is_none_or(is_new) {
            return Err(StartError::NoStoredPolicies);
        }
        Self::launch_blocking(options, Err(file_error))
    }

    fn launch_blocking(
        options: &NodeOptions,
        policy_file: LoadedPolicyFile<'_>,
    ) -> Result<Self, StartError> {
        let data_dir = options.data_dir.as_deref();
        let launch = async || {
            let is_new = data_dir.is_none_or(is_new);
            Box::pin(Self::launch(options, policy_file, is_new, open_store)).await
        };
        let start = async || match data_dir {
            Some(path) => launch_or_rejoin(options, launch, || set_aside(path)).await,
            None => launch().await,
        };
        block_on(start).map_err(StartError::Thread)?
    }

    /// Starts a node on the store that `open_store` returns. `is_new` says whether that store does
    /// not exist yet.
    pub(super) async fn launch(
        options: &NodeOptions,
        policy_file: LoadedPolicyFile<'_>,
        is_new: bool,
        open_store: impl FnOnce(&EngineOptions) -> Result<OpenedStore, EngineError>,
    ) -> Result<Self, StartError> {
        // Check the credentials and bind first, so that configuration errors surface before
        // recovery.
        let mut endpoint_config = options.endpoint_config()?;
        let certificates = Certificates::load(options)?;
        let worker_count = options.worker_count();
        let sockets = bind(options.listen, worker_count).map_err(StartError::Listen)?;
        let address = sockets[0].local_addr().unwrap_or(options.listen);
        let tokens = match &options.inherited_tokens {
            Some(tokens) => tokens.clone(),
            None => Tokens::load(
                &options.http,
                &options.resp,
                options.insecure,
                options.data_dir.as_deref(),
            )?,
        };

        let cluster_options = options.cluster_options(address);
        let role = if is_new && !options.cluster.join.is_empty() {
            options.start_phase.send_replace(StartPhase::WaitingToJoin);
            Box::pin(wait_for_cluster(
                &cluster_options,
                options.admin_builder(),
                &sockets,
                &endpoint_config,
                BackupUpload::new(
                    options.data_dir.clone(),
                    options.max_clock_error,
                    options.supported_version,
                ),
            ))
            .await?
        } else {
            NodeRole::Bootstrap
        };

        // Refuse the wrong cluster before the data directory is initialized for it.
        match role {
            NodeRole::Join { cluster, .. } => options.check_cluster(Some(cluster))?,
            _ if is_new => options.check_cluster(None)?,
            _ => {}
        }

        // The controller activates the stored policies before anything is served.
        let no_policies = PolicySet::default();
        let policies = policy_file.unwrap_or(&no_policies);
        let engine_options = options.engine_options(role, is_new);
        options.start_phase.send_replace(StartPhase::Recovering);
        let store = open_store(&engine_options)?;
        let (engine, replicator) = open_engine(store, &engine_options, policies)?;
        options.check_cluster(Some(engine.info().cluster))?;
        persist_reset_secret(
            &mut endpoint_config,
            &options.credentials,
            &**engine.store(),
        )?;
        tokens.save()?;
        tokens.log_warnings();

        // The TCP ports are bound only now that the node has joined and recovered, because the
        // kernel accepts connections at once. They are bound before the controller starts, so that
        // a node that cannot bind them never announces itself to the cluster.
        let mut listeners = Listeners::new(worker_count);
        let resp_address = bind_resp(options, &certificates, &tokens, &mut listeners)?;
        let http = HttpHandle::bind(options, &certificates, &tokens, &mut listeners)?;

        let maintenance = MaintenanceThread::start(Arc::clone(&engine), options.storage.clone())
            .map_err(StartError::Thread)?;
        let workers = Workers::start(worker_count).map_err(StartError::Thread)?;
        let start_controller = ControllerThread::start(
            &engine,
            &replicator,
            &cluster_options,
            policy_file,
            workers.runtimes(),
        );
        let controller = Box::pin(start_controller).await?;

        let cluster = &controller.cluster;
        let on_stalled = withhold_routes(&replicator, &cluster.forwarder);
        let credentials = Box::new(NodeCredentials {
            certificates: certificates.clone(),
            tokens: tokens.clone(),
        });
        let admin = AdminApi::new(
            Arc::clone(&engine),
            Arc::clone(cluster),
            replicator,
            credentials,
        );
        let backend = NodeBackend::new(&engine, cluster, admin, certificates.clone());
        let backend = Arc::new(backend);
        let dispatcher = Dispatcher::new(
            Arc::clone(&backend),
            options.server_limits(),
            clock::mono_now,
        );
        let quic = QuicFrontend::new(&dispatcher);
        quic.set_peer_acceptor(Arc::clone(&controller.listener) as _);
        let fallback_worker =
            FallbackWorker::start(&backend, &dispatcher, http.as_ref(), &listeners, on_stalled)
                .map_err(StartError::Thread)?;

        let mut node = Self {
            engine,
            address,
            maintenance,
            controller,
            dispatcher,
            http,
            resp_address,
            tokens,
            workers,
            _fallback_worker: fallback_worker,
            drain_timeout: options.drain_timeout,
            certificates,
        };

        // If this fails, dropping `node` stops the workers that have already started.
        node.workers.serve(
            &backend,
            &node.dispatcher,
            &quic,
            sockets,
            &endpoint_config,
            listeners,
        )?;
        Ok(node)
    }

    /// The QUIC listen address.
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// The listen address for HTTP and gRPC, if enabled.
    pub fn http_address(&self) -> Option<SocketAddr> {
        self.http.as_ref().and_then(HttpHandle::address)
    }

    /// The listen address for probes and metrics, if they have one of their own.
    pub fn probe_address(&self) -> Option<SocketAddr> {
        self.http.as_ref().and_then(HttpHandle::probe_address)
    }

    /// The listen address for the Redis protocol, if enabled.
    pub const fn resp_address(&self) -> Option<SocketAddr> {
        self.resp_address
    }

    /// The number of active policies.
    pub fn policy_count(&self) -> usize {
        self.engine.policies().current().all().len()
    }

    /// The node's state as a member of its cluster.
    pub(crate) fn state(&self) -> NodeState {
        let id = self.engine.info().node.0;
        let view = self.controller.cluster.view();
        let own_entry = view.nodes.iter().find(|entry| entry.node == id);
        own_entry.map_or(NodeState::Alive, |entry| entry.state)
    }

    /// Whether the node cannot serve until it hears from another member.
    pub(crate) fn is_waiting_for_peers(&self) -> bool {
        !self.controller.cluster.view().knows_owners
    }

    /// Reports in the log and the status that the policy file is unusable. The active policies
    /// stay.
    pub fn report_policy_file_error(&self, error: &str) {
        self.controller.cluster.catalog.on_file_invalid(error);
    }

    /// Passes the node the new content of its policy file.
    ///
    /// With [`NodeOptions::follow_policies`], the cluster activates the policies if the file has
    /// changed. Otherwise it keeps its policies until `ratelimitctl policy apply`. Counts belong to
    /// policy names, so they carry over.
    ///
    /// Returns whether the file now matches the active policies. If not, the log and the status say
    /// why. A change that an outage holds up is applied when the outage ends.
    ///
    /// # Errors
    /// [`StartError::Policies`] if the policies are invalid. Nothing has changed.
    pub fn set_policies(&self, policies: &PolicySet) -> Result<bool, StartError> {
        let catalog = &self.controller.cluster.catalog;
        block_on(async || catalog.on_file_loaded(policies).await).map_err(StartError::Thread)??;
        Ok(catalog.file_state() == PolicyFileState::Same)
    }

    /// Logs a warning for each certificate that is due for renewal, and if the node's
    /// certificate is not valid for its advertised host.
    pub fn log_certificate_warnings(&self) {
        self.certificates.log_warnings();
    }

    /// Reloads the node's certificate and key for new connections. Returns whether the certificate
    /// changed.
    ///
    /// # Errors
    /// [`StartError::Credentials`]. The old certificate stays in use.
    pub fn reload_certificate(&self) -> Result<bool, StartError> {
        self.certificates.reload_node()
    }

    /// Reloads the revocation list, and closes the connections whose certificates are on it.
    /// Returns whether the list changed.
    ///
    /// # Errors
    /// Fails if the list is invalid, or names this node's own certificate. The old list stays in
    /// use.
    pub fn reload_revocation_list(&self) -> Result<bool, CertError> {
        self.certificates.reload_revocation_list()
    }

    /// Reloads the HTTPS certificate, its key and the client CAs for new connections. Returns false
    /// if HTTPS is not enabled.
    ///
    /// # Errors
    /// [`StartError::Http`]. The old certificate stays in use.
    pub fn reload_http_certificate(&self) -> Result<bool, StartError> {
        self.certificates.reload_https()
    }

    /// Replaces the bearer tokens with those of `config`, whose other settings are ignored. Returns
    /// false if the node serves only QUIC.
    ///
    /// The change applies to the next request, also on open connections. If checks have needed a
    /// token, they still do, unless `config` has [`allow_anonymous`](HttpConfig::allow_anonymous).
    /// A token whose file has been deleted is revoked.
    ///
    /// # Errors
    /// [`StartError::Tokens`]. The old tokens stay in use, except those whose files are deleted.
    pub fn reload_tokens(&self, config: &HttpConfig) -> Result<bool, StartError> {
        self.tokens.reload(config)
    }

    pub(crate) const fn tokens(&self) -> &Tokens {
        &self.tokens
    }

    /// Resolves when the node has stepped down: its storage failed, and other replicas are taking
    /// over its slots. Stop it, and restart it once the disk is fixed. A node with unreplicated
    /// slots never steps down. Cancel safe.
    pub fn stepped_down(&self) -> impl Future<Output = ()> + Send + use<> {
        self.controller.cluster.stepped_down()
    }

    /// Resolves when peers have found that the node's data directory is an old copy. The node
    /// grants nothing. Stop it and start it again, and it rebuilds itself from its peers. Cancel
    /// safe.
    pub fn must_rejoin(&self) -> impl Future<Output = ()> + Send + use<> {
        self.controller.cluster.must_rejoin()
    }

    /// Makes the next [`Node::stop`] take the node out of its cluster, as `ratelimitctl node leave`
    /// does. If too few nodes would remain, or if its data has not moved within
    /// [`NodeOptions::drain_timeout`], the node stays a member.
    pub fn try_leave(&self) {
        self.controller.cluster.try_leave();
    }

    /// Shuts the node down gracefully, and blocks until that is done:
    ///
    /// 1. Hands its slots off, for at most [`NodeOptions::drain_timeout`].
    /// 2. Forwards requests until health checks have had time to notice.
    /// 3. Stops accepting requests and finishes those in flight, for at most `grace_period`.
    /// 4. Syncs all counts.
    ///
    /// # Errors
    /// [`WireError::StorageFailed`]: the latest grants may not survive a power loss.
    pub fn stop(self, grace_period: Duration) -> Result<(), WireError> {
        block_on(async || self.shut_down(grace_period).await).unwrap_or(Err(WireError::Unavailable))
    }

    /// The implementation of [`Node::stop`].
    pub(super) async fn shut_down(mut self, grace_period: Duration) -> Result<(), WireError> {
        let started = clock::mono_now();
        let handed_off = self.controller.drain(self.drain_timeout).await;
        if handed_off && self.http.is_some() {
            let grace = HEALTH_CHECK_GRACE.min(self.drain_timeout);
            tokio::time::sleep(grace.saturating_sub(clock::mono_now().since(started))).await;
        }
        self.controller.announce_leave().await;
        self.dispatcher.lifecycle().shutdown(grace_period);
        self.workers.join().await;
        self.controller.stop().await;
        self.maintenance.stop();
        self.engine.close().await
    }

    #[cfg(test)]
    pub(crate) const fn dispatcher(&self) -> &Dispatcher {
        &self.dispatcher
    }

    /// A test hook that returns the node's engine.
    #[cfg(any(test, feature = "test-util"))]
    pub const fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    /// A test hook that returns the node's part in the cluster.
    #[cfg(any(test, feature = "test-util"))]
    pub const fn cluster(&self) -> &Arc<ratelimit_cluster::controller::ClusterHandle> {
        &self.controller.cluster
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.dispatcher.lifecycle().shutdown(Duration::ZERO);
    }
}

/// Binds the Redis port if it is enabled, and returns its address.
fn bind_resp(
    options: &NodeOptions,
    certificates: &Certificates,
    tokens: &Tokens,
    listeners: &mut Listeners,
) -> Result<Option<SocketAddr>, StartError> {
    let Some(listen) = options.resp.listen else {
        return Ok(None);
    };
    let tls = certificates.https().filter(|_| options.resp.tls);
    let frontend = RespFrontend::new(tokens.authenticator(), tls.cloned());
    listeners.bind(listen, &Arc::new(frontend)).map(Some)
}

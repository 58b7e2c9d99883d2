//! Connections for forwarded requests. Each worker has its own connection to each node, so a
//! response wakes only the thread that waits for it.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::thread::ThreadId;

use parking_lot::Mutex;
use ratelimit_client::internal::{ForwardBudget, Handshake, PeerClient, PeerClientConfig};
use ratelimit_core::api::CertError;
use ratelimit_core::protocol::hello::{ALPN_CLIENT, ALPN_PEER};
use ratelimit_core::types::NodeId;
use ratelimit_transport::endpoint::client_config;
use ratelimit_transport::tls::{Credentials, revocations_of};

use crate::peer::{LocalPeer, decode_requests_welcome};

/// Configures connections to owners. Requests on them arrive as [`Hop::Forwarded`](super::Hop).
pub(crate) fn peer_setup(
    credentials: &Credentials,
    local: &LocalPeer,
) -> Result<PeerClientConfig, CertError> {
    Ok(PeerClientConfig {
        config: client_config(credentials, ALPN_PEER, local.udp)?,
        revocations: revocations_of(credentials).clone(),
        handshake: Handshake {
            hello: local.requests_hello().into(),
            decode_reply: decode_requests_welcome,
        },
        bind_ip: local.source_ip,
        lateness: Arc::clone(&local.lateness),
    })
}

/// Configures connections to relays. They use the client protocol, but the node certificate makes
/// their requests arrive as [`Hop::Relayed`](super::Hop).
pub(crate) fn relay_setup(
    credentials: &Credentials,
    local: &LocalPeer,
) -> Result<PeerClientConfig, CertError> {
    Ok(PeerClientConfig {
        config: client_config(credentials, ALPN_CLIENT, local.udp)?,
        revocations: revocations_of(credentials).clone(),
        handshake: Handshake::client(),
        bind_ip: local.source_ip,
        lateness: Arc::clone(&local.lateness),
    })
}

/// Lazily created connections, one per worker thread and node.
#[derive(Debug)]
pub(super) struct PeerPool {
    config: PeerClientConfig,
    max_checks_per_node: usize,
    clients: Mutex<HashMap<(ThreadId, NodeId), PooledClient>>,
}

#[derive(Debug)]
struct PooledClient {
    address: Arc<str>,
    client: Arc<PeerClient>,
    /// Shared by all workers' connections to the node.
    budget: Arc<ForwardBudget>,
    /// Whether it was handed out since the last [`PeerPool::close_idle`].
    was_used: bool,
}

impl PeerPool {
    pub(super) fn new(config: PeerClientConfig, max_checks_per_node: usize) -> Self {
        Self {
            config,
            max_checks_per_node,
            clients: Mutex::default(),
        }
    }

    /// Returns the calling thread's connection to `node`. Must run on a current-thread runtime.
    ///
    /// Holding it keeps the connection open even if the node is removed from the pool: a departing
    /// node still answers the requests that it has received.
    pub(super) fn client(&self, node: NodeId, address: Arc<str>) -> Arc<PeerClient> {
        let key = (std::thread::current().id(), node);
        let mut clients = self.clients.lock();
        if let Some(pooled) = clients.get_mut(&key)
            && pooled.address == address
            && !pooled.client.is_closed()
        {
            pooled.was_used = true;
            return Arc::clone(&pooled.client);
        }

        let budget = match clients.iter().find(|((_, other), _)| *other == node) {
            Some((_, pooled)) => Arc::clone(&pooled.budget),
            None => Arc::new(ForwardBudget::new(self.max_checks_per_node)),
        };
        // This also removes the clients of threads that have exited.
        clients.retain(|_, pooled| !pooled.client.is_closed());

        let client = PeerClient::new(node, &address, self.config.clone(), Arc::clone(&budget));
        let client = Arc::new(client);
        let pooled = PooledClient {
            address,
            client: Arc::clone(&client),
            budget,
            was_used: true,
        };
        clients.insert(key, pooled);
        client
    }

    /// Skips the reconnect backoff of all connections to `node`.
    pub(super) fn reconnect_now(&self, node: NodeId) {
        self.clients
            .lock()
            .iter()
            .filter(|((_, other), _)| *other == node)
            .for_each(|(_, pooled)| pooled.client.reconnect_now());
    }

    pub(super) fn close_thread_connections(&self) {
        let current = std::thread::current().id();
        self.clients.lock().retain(|(thread, _), pooled| {
            if *thread == current {
                pooled.client.close();
            }
            *thread != current
        });
    }

    /// Drops the connections that were not used since the last call, except those to `exempt`.
    pub(super) fn close_idle(&self, exempt: &BTreeSet<NodeId>) {
        self.clients.lock().retain(|(_, node), pooled| {
            let was_used = std::mem::take(&mut pooled.was_used);
            let is_in_use = Arc::strong_count(&pooled.client) > 1;
            was_used || is_in_use || exempt.contains(node)
        });
    }

    /// Drops the connections to all nodes for which `keep` returns false.
    pub(super) fn retain(&self, keep: impl Fn(NodeId) -> bool) {
        self.clients.lock().retain(|(_, node), _| keep(*node));
    }
}

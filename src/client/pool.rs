//! The connections to one node, or to the endpoints.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_core::api::{ConnectError, Stopwatch};
use ratelimit_core::types::NodeId;
use tokio::sync::{Notify, watch};

use super::conn::{
    Connector, Dialer, Distance, Endpoint, EstablishedSession, Health, ManagedConnection,
};
use super::options::Routing;
use super::relay_breaker::RelayBreaker;
use super::tasks::ClientTasks;

/// What all pools of a client have in common.
#[derive(Debug)]
pub(crate) struct PoolContext {
    /// The number of connections in each pool.
    pub(crate) connections: usize,
    /// The maximum number of pending calls on each connection.
    pub(crate) max_pending: usize,
    pub(crate) routing: Routing,
    /// See [`avoid_owners`](crate::builder::avoid_owners).
    pub(crate) avoids_owners: bool,
    /// Connects to the endpoints.
    pub(crate) dialer: Dialer,
    pub(crate) tasks: ClientTasks,
    pub(crate) clock: Stopwatch,
    /// Notified whenever a connection is established.
    pub(crate) connected: Notify,
    /// The last node that has not echoed a ping.
    pub(crate) unresponsive: watch::Sender<NodeId>,
    /// When the routes last gave one of a node's slots to another node.
    pub(crate) lost_slot_at: Mutex<BTreeMap<NodeId, Duration>>,
}

impl PoolContext {
    pub(crate) fn has_lost_slot(&self, node: NodeId, since: Duration) -> bool {
        let lost_slot_at = self.lost_slot_at.lock();
        lost_slot_at.get(&node).is_some_and(|&at| at >= since)
    }
}

/// A fixed number of connections to the same destination.
#[derive(Debug)]
pub(crate) struct NodePool {
    connections: Box<[Arc<ManagedConnection>]>,
    /// `None` for the endpoint pool, whose connections are started by the router.
    connector: Option<NodeConnector>,
    started: AtomicBool,
    /// By the owner's index in the route table. If that changes, the next checks correct the verdict.
    relay_breakers: Mutex<BTreeMap<u16, Arc<RelayBreaker>>>,
}

impl NodePool {
    /// Creates the endpoint pool. The caller must run its connections.
    pub(crate) fn for_endpoints(context: &PoolContext) -> Arc<Self> {
        Self::new(context, None)
    }

    /// Creates a pool for `node`. It connects when it is first used.
    pub(crate) fn for_node(
        context: &Arc<PoolContext>,
        node: NodeId,
        address: Endpoint,
    ) -> Arc<Self> {
        let connector = NodeConnector {
            context: Arc::clone(context),
            node,
            address,
        };
        Self::new(context, Some(connector))
    }

    fn new(context: &PoolContext, connector: Option<NodeConnector>) -> Arc<Self> {
        let connections = (0..context.connections)
            .map(|_| ManagedConnection::new(context.max_pending, context.clock))
            .collect();
        Arc::new(Self {
            connections,
            started: AtomicBool::new(connector.is_none()),
            connector,
            relay_breakers: Mutex::default(),
        })
    }

    pub(crate) fn connections(&self) -> &[Arc<ManagedConnection>] {
        &self.connections
    }

    /// Returns the node's address, or `None` for the endpoint pool.
    pub(crate) fn address(&self) -> Option<&Endpoint> {
        self.connector.as_ref().map(|connector| &connector.address)
    }

    pub(crate) fn has_connection(&self, health: Health) -> bool {
        self.connections
            .iter()
            .any(|connection| connection.health() == health)
    }

    /// Returns the node's distance, unless no connection is both up and measured.
    pub(crate) fn distance(&self) -> Option<Distance> {
        let connections = self.connections.iter();
        let distances = connections.filter_map(|connection| connection.distance());
        distances.reduce(Distance::min)
    }

    pub(crate) fn relay_breaker(&self, owner: u16) -> Arc<RelayBreaker> {
        Arc::clone(self.relay_breakers.lock().entry(owner).or_default())
    }

    pub(crate) fn is_started(&self) -> bool {
        self.started.load(Ordering::Relaxed)
    }

    /// Starts connecting in the background, unless that has already happened.
    pub(crate) fn start(&self) {
        if !self.is_started()
            && !self.started.swap(true, Ordering::Relaxed)
            && let Some(connector) = &self.connector
        {
            for connection in &self.connections {
                let task = connection.run(connector.clone(), None);
                connector.context.tasks.spawn(task);
            }
        }
    }

    /// Closes the connections once their pending calls have completed.
    pub(crate) fn retire(&self) {
        for connection in &self.connections {
            connection.retire();
        }
        // The tasks do the closing, so they must run even if the pool was never used.
        self.start();
    }
}

#[derive(Debug, Clone)]
struct NodeConnector {
    context: Arc<PoolContext>,
    node: NodeId,
    address: Endpoint,
}

impl Connector for NodeConnector {
    async fn connect(&self) -> Result<EstablishedSession, ConnectError> {
        let address = self.address.clone();
        let dialer = self.context.dialer.for_node(self.node, address);
        dialer.connect().await
    }

    fn on_connected(&self, _session: &EstablishedSession) {
        self.context.connected.notify_one();
    }

    fn on_unresponsive(&self, node: NodeId) {
        self.context.unresponsive.send_replace(node);
    }

    fn is_replaced(&self, node: NodeId, silent_since: Duration) -> bool {
        self.context.has_lost_slot(node, silent_since)
    }

    fn needs_distance(&self) -> bool {
        self.context.routing == Routing::Nearest
    }
}

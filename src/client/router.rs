//! Maintains the [`Topology`]: keeps a pool for every slot owner as the routes change.
//!
//! Updates are rare and serialized by a lock. Each one publishes a new snapshot, which calls read
//! without locking.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use ratelimit_core::api::{ConnectError, Error, TokenKey};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::routes::ReplicaRoutes;
use ratelimit_core::routing::KeyHasher;
use ratelimit_core::types::{NodeId, Slot};

use super::conn::{
    Connector, Dialer, Endpoint, EnqueueError, EstablishedSession, FanOut, Health, NodeConnection,
    Payload, PendingResponse,
};
use super::denial_cache::DenialCache;
use super::options::Routing;
use super::pool::{NodePool, PoolContext};
use super::route_table::{InvalidRoutes, RouteTable};
use super::topology::{ENDPOINT_POOL, SendParams, Topology};

pub(crate) struct ClientRouter {
    context: Arc<PoolContext>,
    /// Replaced under the `state` lock, when the client rebalances.
    endpoints: ArcSwap<NodePool>,
    topology: ArcSwap<Topology>,
    state: Mutex<RouterState>,
    /// Informed of changes to the cluster and its policies.
    denials: Arc<DenialCache>,
    rotation: AtomicUsize,
    /// Set under the `state` lock, so that no pool is created afterwards.
    closing: AtomicBool,
}

/// What an endpoint's handshake says about its cluster.
#[derive(Clone, Copy)]
struct ClusterIdentity {
    id: u128,
    key_secret: [u8; 16],
}

impl ClusterIdentity {
    const fn of(session: &EstablishedSession) -> Self {
        Self {
            id: session.connection.cluster,
            key_secret: session.welcome.key_secret,
        }
    }
}

#[derive(Default)]
struct RouterState {
    /// `None` until an endpoint has responded.
    cluster: Option<ClusterIdentity>,
    routes: RouteTable,
    pools: BTreeMap<NodeId, Arc<NodePool>>,
    /// The node at the other end of each established endpoint connection, by connection index.
    endpoint_connections: BTreeMap<usize, NodeId>,
    /// The node that all endpoint connections lead to, if they agree. The endpoint pool then
    /// doubles as that node's pool, so that a single-node deployment needs no further connections.
    endpoint_node: Option<NodeId>,
}

impl ClientRouter {
    pub(crate) fn new(context: Arc<PoolContext>, denials: Arc<DenialCache>) -> Arc<Self> {
        let endpoints = NodePool::for_endpoints(&context);
        Arc::new(Self {
            context,
            topology: ArcSwap::from_pointee(Topology::endpoints_only(None, Arc::clone(&endpoints))),
            endpoints: ArcSwap::new(endpoints),
            state: Mutex::default(),
            denials,
            rotation: AtomicUsize::new(0),
            closing: AtomicBool::new(false),
        })
    }

    /// Starts the endpoint connections. The first one takes over `session`, if there is one.
    pub(crate) fn start(self: &Arc<Self>, session: Option<EstablishedSession>) {
        // Known as soon as `connect` returns, although the connections' tasks have yet to run.
        self.state.lock().cluster = session.as_ref().map(ClusterIdentity::of);
        self.run_endpoint_pool(&self.endpoints.load(), &self.context.dialer, session);
    }

    fn run_endpoint_pool(
        self: &Arc<Self>,
        pool: &NodePool,
        dialer: &Dialer,
        mut session: Option<EstablishedSession>,
    ) {
        for (index, connection) in pool.connections().iter().enumerate() {
            let connector = EndpointConnector {
                router: Arc::clone(self),
                dialer: dialer.clone(),
                index,
            };
            let task = connection.run(connector, session.take());
            self.context.tasks.spawn(task);
        }
    }

    /// Moves the endpoint pool to a random endpoint about every `interval`, until the client stops.
    pub(crate) async fn rebalance(self: Arc<Self>, interval: Duration) {
        loop {
            let jitter = (interval / 4).mul_f64(rand::random());
            tokio::time::sleep(interval.saturating_add(jitter)).await;

            // Connect first, so that no call waits for an endpoint that turns out to be down.
            let dialer = self.context.dialer.clone().shuffled();
            let Ok(session) = dialer.connect().await else {
                continue;
            };
            let Some(old_pool) = self.replace_endpoint_pool(&dialer, session) else {
                continue;
            };
            for connection in old_pool.connections() {
                connection.wait_until_idle().await;
            }
            old_pool.retire();
        }
    }

    /// Sends new requests to the node of `session`, unless they go there already. Returns the pool
    /// that was replaced.
    fn replace_endpoint_pool(
        self: &Arc<Self>,
        dialer: &Dialer,
        session: EstablishedSession,
    ) -> Option<Arc<NodePool>> {
        let NodeConnection {
            node,
            address,
            cluster,
            ..
        } = session.connection;
        let is_current = self
            .established_connections()
            .iter()
            .any(|connection| connection.node == node && connection.address == address);
        let mut state = self.state.lock();
        if is_current || self.is_closed() || state.cluster_id() != Some(cluster) {
            session.connection.close();
            return None;
        }

        let pool = NodePool::for_endpoints(&self.context);
        self.run_endpoint_pool(&pool, dialer, Some(session));
        let old_pool = self.endpoints.swap(pool);
        self.publish(&mut state);
        Some(old_pool)
    }

    pub(crate) fn context(&self) -> &PoolContext {
        &self.context
    }

    /// Returns the current snapshot. Do not hold it across an `await`.
    pub(crate) fn topology(&self) -> Guard<Arc<Topology>> {
        self.topology.load()
    }

    /// Queues a request on the best available connection.
    pub(crate) fn enqueue(
        &self,
        payload: Payload<'_>,
        params: &SendParams,
    ) -> Result<PendingResponse, Error> {
        if self.is_closed() {
            return Err(Error::Closed);
        }
        let rotation = self.rotation.fetch_add(1, Ordering::Relaxed);
        let mut result = self.topology().enqueue(payload, params, rotation);
        if let Err(EnqueueError::Closed) = result {
            // The pools may have been replaced during the search.
            result = self.topology().enqueue(payload, params, rotation);
        }
        result.map_err(|error| match error {
            EnqueueError::Down(error) => Error::Unreachable(error),
            EnqueueError::Closed if self.is_closed() => Error::Closed,
            // Either all connections are full, or they changed during the search. In that case the
            // next call will find one.
            EnqueueError::Full | EnqueueError::Stale | EnqueueError::Closed => Error::Overloaded,
        })
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.topology().pools().iter().any(|pool| {
            pool.has_connection(Health::Up) || pool.has_connection(Health::Unresponsive)
        })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closing.load(Ordering::Relaxed) || self.context.tasks.is_stopped()
    }

    /// Rejects new requests, waits for pending ones, closes the connections and stops all tasks.
    pub(crate) async fn close(&self) {
        let topology = {
            let _state = self.state.lock();
            self.closing.store(true, Ordering::Relaxed);
            self.topology.load_full()
        };
        topology.pools().iter().for_each(|pool| pool.retire());
        for pool in topology.pools() {
            for connection in pool.connections() {
                connection.stopped().await;
            }
        }
        self.context.tasks.stop();
    }

    /// Returns one established connection to each node, starting with an endpoint.
    pub(crate) fn established_connections(&self) -> Vec<NodeConnection> {
        let mut seen = BTreeSet::new();
        let topology = self.topology();
        let all = topology.pools().iter().flat_map(|pool| pool.connections());
        all.filter_map(|connection| connection.current())
            .filter(|connection| seen.insert(connection.node))
            .collect()
    }

    /// The connected nodes that have not echoed their last ping.
    pub(crate) fn unresponsive_addresses(&self) -> Vec<SocketAddr> {
        let topology = self.topology();
        let all = topology.pools().iter().flat_map(|pool| pool.connections());
        all.filter(|connection| connection.health() == Health::Unresponsive)
            .filter_map(|connection| Some(connection.current()?.address))
            .collect()
    }

    pub(crate) fn cluster_id(&self) -> Option<u128> {
        self.state.lock().cluster_id()
    }

    pub(crate) fn token_key(&self) -> Option<TokenKey> {
        let cluster = self.state.lock().cluster?;
        Some(TokenKey::new(cluster.id, &cluster.key_secret))
    }

    /// Returns the addresses of all known nodes, which serve as additional endpoints.
    pub(crate) fn known_addresses(&self) -> Vec<Endpoint> {
        if self.context.routing == Routing::Endpoints {
            return Vec::new();
        }
        let state = self.state.lock();
        state
            .routes
            .nodes()
            .iter()
            .filter_map(|node| node.address.clone())
            .collect()
    }

    /// Applies complete routes that were received from a node of `cluster`.
    pub(crate) fn apply_routes(
        &self,
        cluster: u128,
        routes: &ReplicaRoutes,
    ) -> Result<(), InvalidRoutes> {
        let mut state = self.state.lock();
        if state.cluster_id() != Some(cluster) {
            return Err(InvalidRoutes::WrongCluster);
        }

        let old_owners: Vec<_> = state.routes.slot_owners().collect();
        if state.routes.replace(routes)? {
            self.publish(&mut state);

            // Note which nodes have lost a slot. If one of them is also unresponsive, its
            // connections stop waiting for it.
            let now = self.context.clock.now();
            let owners = old_owners.into_iter().zip(state.routes.slot_owners());
            let losers = owners.filter_map(|(old, new)| old.filter(|_| old != new));
            let mut lost_slot_at = self.context.lost_slot_at.lock();
            lost_slot_at.extend(losers.map(|node| (node, now)));
            lost_slot_at.retain(|&id, _| state.routes.nodes().iter().any(|node| node.id == id));
        }

        self.denials
            .set_policy_hash(routes.policies, self.context.clock.now());
        Ok(())
    }

    /// Records that no node is sending routes, so that a policy change would go unnoticed.
    pub(crate) fn on_routes_lost(&self) {
        self.denials.suspend(self.context.clock.now());
    }

    /// Updates the routes if `error` is a redirect.
    pub(crate) fn apply_redirect(&self, error: &WireError) {
        if let WireError::NotOwner {
            slot, epoch, owner, ..
        } = *error
            && let Some(slot) = Slot::new(slot)
        {
            let mut state = self.state.lock();
            let has_routes = !state.routes.nodes().is_empty();
            if has_routes && state.routes.redirect(slot, epoch, NodeId(owner)) {
                self.publish(&mut state);
            }
        }
    }

    fn on_endpoint_connected(&self, index: usize, session: &EstablishedSession) {
        let NodeConnection { node, cluster, .. } = session.connection;
        let mut state = self.state.lock();
        let cluster_changed = state.cluster_id() != Some(cluster);
        if cluster_changed {
            if state.cluster.is_some() {
                tracing::warn!("the endpoints now belong to a different cluster");
            }
            // Requests on the remaining connections would be counted in the old cluster.
            self.endpoints
                .load()
                .connections()
                .iter()
                .filter_map(|connection| connection.current())
                .filter(|connection| connection.cluster != cluster)
                .for_each(|connection| connection.close());
            state.cluster = Some(ClusterIdentity::of(session));
            state.routes = RouteTable::default();
            self.denials.reset(self.context.clock.now());
        }

        state.endpoint_connections.insert(index, node);
        if state.update_endpoint_node() || cluster_changed {
            self.publish(&mut state);
        }
    }

    fn on_endpoint_disconnected(&self, index: usize) {
        let mut state = self.state.lock();
        state.endpoint_connections.remove(&index);
        if state.update_endpoint_node() {
            self.publish(&mut state);
        }
    }

    /// Brings the pools in line with the routes, and publishes a new snapshot.
    fn publish(&self, state: &mut RouterState) {
        if self.is_closed() {
            return;
        }

        let Some(cluster) = state.cluster else {
            return;
        };
        let has_routes = !state.routes.nodes().is_empty();
        let hasher = has_routes.then(|| {
            (
                KeyHasher::new(&cluster.key_secret),
                state.routes.ipv6_prefix(),
            )
        });
        if self.context.routing == Routing::Endpoints {
            // Keys are hashed only for the denial cache.
            let topology = Topology::endpoints_only(hasher, self.endpoints.load_full());
            return self.topology.store(Arc::new(topology));
        }

        // Give each owner a pool. It keeps the one it has, unless its address has changed.
        let mut obsolete = std::mem::take(&mut state.pools);
        let mut pools = vec![self.endpoints.load_full()];
        let mut pool_indices: BTreeMap<NodeId, usize> = BTreeMap::new();
        pool_indices.extend(state.endpoint_node.map(|node| (node, ENDPOINT_POOL)));
        for node in state.routes.owners() {
            if pool_indices.contains_key(&node.id) {
                continue;
            }
            let Some(address) = &node.address else {
                continue;
            };
            let reused = match obsolete.get(&node.id) {
                Some(pool) if pool.address() == Some(address) => obsolete.remove(&node.id),
                _ => None,
            };
            let pool = reused
                .unwrap_or_else(|| NodePool::for_node(&self.context, node.id, address.clone()));
            pool_indices.insert(node.id, pools.len());
            pools.push(Arc::clone(&pool));
            state.pools.insert(node.id, pool);
        }

        let nodes = state.routes.nodes();
        let mut node_pools: Vec<_> = nodes
            .iter()
            .map(|node| pool_indices.get(&node.id).copied())
            .collect();
        if self.context.avoids_owners && !node_pools.is_empty() {
            // Send each node's keys to the next node.
            node_pools.rotate_left(1);
        }

        let topology = Topology::new(hasher, pools, node_pools, state.routes.slots());
        self.topology.store(Arc::new(topology));
        // Retire the old pools last, so that the calls that they hand back find the new topology.
        for pool in obsolete.values() {
            pool.retire();
        }
    }
}

impl fmt::Debug for ClientRouter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientRouter")
            .field("routing", &self.context.routing)
            .field("topology", &self.topology)
            .finish_non_exhaustive()
    }
}

impl RouterState {
    fn cluster_id(&self) -> Option<u128> {
        self.cluster.map(|cluster| cluster.id)
    }

    /// Recomputes `endpoint_node` and returns whether it changed. While all endpoint connections
    /// are down it keeps its value, since they will probably return to the same node.
    fn update_endpoint_node(&mut self) -> bool {
        let mut nodes = self.endpoint_connections.values();
        let Some(&first) = nodes.next() else {
            return false;
        };
        let common = nodes.all(|&node| node == first).then_some(first);
        std::mem::replace(&mut self.endpoint_node, common) != common
    }
}

/// Connects to any endpoint, or failing that to any known node.
struct EndpointConnector {
    router: Arc<ClientRouter>,
    dialer: Dialer,
    /// The connection's index in the endpoint pool.
    index: usize,
}

impl Connector for EndpointConnector {
    async fn connect(&self) -> Result<EstablishedSession, ConnectError> {
        let known = self.router.known_addresses();
        self.dialer.connect_excluding(&BTreeSet::new(), known).await
    }

    fn on_connected(&self, session: &EstablishedSession) {
        self.router.on_endpoint_connected(self.index, session);
        self.router.context.connected.notify_one();
    }

    fn on_disconnected(&self) {
        self.router.on_endpoint_disconnected(self.index);
    }

    fn on_unresponsive(&self, node: NodeId) {
        self.router.context.unresponsive.send_replace(node);
    }

    fn is_replaced(&self, node: NodeId, silent_since: Duration) -> bool {
        if self.router.context.has_lost_slot(node, silent_since) {
            return true;
        }
        let has_ever_lost_slot = self.router.context.has_lost_slot(node, Duration::ZERO);
        let routes = &self.router.state.lock().routes;
        let is_replica = routes.nodes().iter().any(|replica| replica.id == node);
        if is_replica && !has_ever_lost_slot {
            // An unfit node owns nothing, but it still answers. A new client, such as the CLI, sends
            // its first request through it, and may be unable to resend that.
            return false;
        }
        routes.owners().next().is_some() && routes.owners().all(|owner| owner.id != node)
    }

    fn fan_out(&self) -> FanOut {
        self.router.topology().fan_out()
    }

    fn needs_distance(&self) -> bool {
        self.router.context.routing == Routing::Nearest && self.fan_out() == FanOut::ManyNodes
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_core::policy::address::Ipv6Prefix;
    use ratelimit_core::protocol::routes::{RouteNode, SlotRun};
    use ratelimit_core::types::SLOT_COUNT;

    use super::*;
    use crate::tests::fake_node::{params_for, pool_context};

    /// Returns a router for cluster 1 that has not started connecting.
    fn router() -> Arc<ClientRouter> {
        let denials = Arc::new(DenialCache::new(0));
        let router = ClientRouter::new(pool_context(2, 1), denials);
        router.state.lock().cluster = Some(ClusterIdentity {
            id: 1,
            key_secret: [0; 16],
        });
        router
    }

    /// Gives one slot to each of `owners`, and the remaining slots to the first.
    fn set_owners(router: &ClientRouter, owners: &[(u128, &str)]) {
        let count = u16::try_from(owners.len()).unwrap();
        let nodes = owners.iter().map(|&(node, address)| RouteNode {
            node,
            address: address.to_owned(),
        });
        let runs = (0..count).map(|set| SlotRun { slots: 1, set });
        let routes = ReplicaRoutes {
            tag: rand::random(),
            policies: 1,
            ipv6_prefix: Ipv6Prefix::default(),
            nodes: nodes.collect(),
            sets: (0..count).map(|n| [Some(n), None, None]).collect(),
            runs: runs
                .chain([SlotRun {
                    slots: SLOT_COUNT - count,
                    set: 0,
                }])
                .collect(),
        };
        router.apply_routes(1, &routes).unwrap();
    }

    fn pool_of_slot(router: &ClientRouter, slot: u16) -> Arc<NodePool> {
        let topology = router.topology();
        Arc::clone(&topology.pools()[topology.likely_pool(&params_for(slot))])
    }

    async fn assert_retired(pool: &NodePool) {
        pool.connections()[0].stopped().await;
        assert!(pool.has_connection(Health::Closed));
    }

    #[tokio::test]
    async fn a_node_keeps_its_pool_while_it_owns_slots() {
        let router = router();
        set_owners(&router, &[(7, "a:1"), (8, "b:1")]);
        let [pool_7, pool_8] = [0, 1].map(|slot| pool_of_slot(&router, slot));
        assert!(!pool_7.is_started());
        set_owners(&router, &[(8, "b:1")]);
        assert!(Arc::ptr_eq(&pool_of_slot(&router, 0), &pool_8));
        assert_retired(&pool_7).await;
        set_owners(&router, &[(7, "a:1"), (8, "b:1")]);
        assert!(pool_of_slot(&router, 0).has_connection(Health::Connecting));
    }

    #[tokio::test]
    async fn a_node_that_changes_its_address_gets_a_new_pool() {
        let router = router();
        set_owners(&router, &[(7, "a:1")]);
        let old = pool_of_slot(&router, 0);
        set_owners(&router, &[(7, "b:1")]);
        assert_retired(&old).await;
        assert_eq!(pool_of_slot(&router, 0).address(), Some(&"b:1".into()));
        set_owners(&router, &[(7, "invalid")]);
        assert!(Arc::ptr_eq(
            &pool_of_slot(&router, 0),
            &router.endpoints.load()
        ));
    }

    #[tokio::test]
    async fn every_owner_of_a_large_cluster_gets_a_pool() {
        let router = router();
        let owners: Vec<_> = (0..256).map(|node| (node, "a:1")).collect();
        set_owners(&router, &owners);
        assert_eq!(router.topology().pools().len(), 1 + 256);
        assert_eq!(router.topology().likely_pool(&params_for(255)), 256);
    }

    #[tokio::test]
    async fn the_endpoint_pool_serves_a_node_only_while_all_its_connections_lead_there() {
        let router = router();
        set_owners(&router, &[(7, "a:1"), (8, "b:1")]);
        for (index, node, uses_endpoint_pool) in [
            (0, Some(7), [true, false]),
            (1, Some(7), [true, false]),
            (0, None, [true, false]),
            // All endpoint connections are down.
            (1, None, [true, false]),
            (0, Some(8), [false, true]),
            (1, Some(7), [false, false]),
        ] {
            if let Some(node) = node {
                let mut state = router.state.lock();
                state.endpoint_connections.insert(index, NodeId(node));
                if state.update_endpoint_node() {
                    router.publish(&mut state);
                }
            } else {
                router.on_endpoint_disconnected(index);
            }
            let actual = [0, 1].map(|slot| pool_of_slot(&router, slot).address().is_none());
            assert_eq!(actual, uses_endpoint_pool, "connection {index}: {node:?}");
        }
    }
}

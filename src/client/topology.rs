//! An immutable snapshot of the cluster, which maps a key to its slot and a request to a
//! connection.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::api::ConnectError;
use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::routing::KeyHasher;
use ratelimit_core::types::Slot;

use super::conn::{
    Destination, EnqueueError, Envelope, FanOut, Health, Payload, PendingResponse, StaleFilter,
};
use super::denial_cache::DenialId;
use super::pool::NodePool;
use super::route_table::SlotReplicas;

/// The index of the endpoint pool in [`Topology::pools`].
pub(crate) const ENDPOINT_POOL: usize = 0;

/// The values derived from the hash of a policy name and key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyRoute {
    pub(crate) slot: Slot,
    pub(crate) denial_id: DenialId,
}

/// Everything about a request that affects the choice of its connection and frame.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SendParams {
    /// `None` if no routes were known when the call started.
    pub(crate) slot: Option<Slot>,
    pub(crate) queued_at: Duration,
    pub(crate) deadline: Duration,
    /// Wait for a connection to the owner rather than use a proxy. Set after a redirect.
    pub(crate) prefer_owner: bool,
    /// The request returns permits, which would stay counted if it were shed.
    pub(crate) is_refund: bool,
    /// Skip connections whose circuit breaker is open. Set for the first attempt of a call.
    pub(crate) fail_fast: bool,
    pub(crate) stale_filter: Option<StaleFilter>,
}

pub(crate) struct Topology {
    /// `None` until routes are known.
    hasher: Option<(KeyHasher, Ipv6Prefix)>,
    /// The endpoint pool, followed by the node pools.
    pools: Vec<Arc<NodePool>>,
    /// For each node of the route table, its index in `pools`.
    node_pools: Vec<Option<usize>>,
    /// Indexed by slot, or a single entry if all slots have the same replicas. In a process with
    /// many clients of a single node, cache misses on the full table cost a tenth of the CPU.
    slots: Vec<SlotReplicas>,
}

impl Topology {
    pub(crate) fn new(
        hasher: Option<(KeyHasher, Ipv6Prefix)>,
        pools: Vec<Arc<NodePool>>,
        node_pools: Vec<Option<usize>>,
        slots: &[SlotReplicas],
    ) -> Self {
        let is_uniform = slots.iter().all(|replicas| *replicas == slots[0]);
        let slots = if is_uniform { &slots[..1] } else { slots };
        Self {
            hasher,
            pools,
            node_pools,
            slots: slots.to_vec(),
        }
    }

    /// Creates a topology that sends everything to the endpoints.
    pub(crate) fn endpoints_only(
        hasher: Option<(KeyHasher, Ipv6Prefix)>,
        endpoints: Arc<NodePool>,
    ) -> Self {
        Self::new(
            hasher,
            vec![endpoints],
            Vec::new(),
            &[SlotReplicas::default()],
        )
    }

    pub(crate) fn pools(&self) -> &[Arc<NodePool>] {
        &self.pools
    }

    pub(crate) fn fan_out(&self) -> FanOut {
        if self.node_pools.len() > 1 {
            FanOut::ManyNodes
        } else {
            FanOut::SingleNode
        }
    }

    /// Hashes the key as the nodes do. Returns `None` until routes are known.
    pub(crate) fn route(&self, policy: &str, key: &str) -> Option<KeyRoute> {
        let (hasher, ipv6_prefix) = self.hasher.as_ref()?;
        let state_id = hasher
            .key(&ipv6_prefix.group(key))
            .state_id(hasher.policy(policy));
        Some(KeyRoute {
            slot: state_id.slot(),
            denial_id: state_id.0,
        })
    }

    /// Returns the pool of the slot's owner, and those of its other replicas in failover order.
    fn replica_pools(&self, slot: Option<Slot>) -> (Option<usize>, impl Iterator<Item = usize>) {
        let replicas = match (slot, self.slots.as_slice()) {
            (None, _) => SlotReplicas::default(),
            (Some(_), [uniform]) => *uniform,
            (Some(slot), slots) => slots[slot.index()],
        };
        let [owner, others @ ..] = replicas.map(|node| self.node_pools[usize::from(node?)]);
        (owner, others.into_iter().flatten())
    }

    /// Returns the index of the pool that requests for `slot` will most likely use: the owner's, or
    /// the next replica's while the owner is not up.
    pub(crate) fn likely_pool(&self, slot: Option<Slot>) -> usize {
        let (owner, replicas) = self.replica_pools(slot);
        let first = owner.unwrap_or(ENDPOINT_POOL);
        let mut candidates = std::iter::once(first).chain(replicas);
        let up = candidates.find(|index| self.pools[*index].has_connection(Health::Up));
        up.unwrap_or(first)
    }

    /// Queues a request on the best connection. `rotation` spreads requests over each pool.
    ///
    /// The order of preference is: a healthy connection to the owner; to a replica, which is the
    /// first to learn of a new owner; to any other node; then unresponsive connections, those still
    /// connecting, and finally those that the stale filter had excluded.
    pub(crate) fn enqueue(
        &self,
        payload: Payload<'_>,
        params: &SendParams,
        rotation: usize,
    ) -> Result<PendingResponse, EnqueueError> {
        let (owner, mut replicas) = self.replica_pools(params.slot);
        let mut search = ConnectionSearch {
            pools: &self.pools,
            owner,
            payload,
            params: *params,
            rotation,
            error: EnqueueError::Closed,
        };

        if let Some(pending) = search.try_owner(Health::Up) {
            return Ok(pending);
        }
        // If the owner is saturated, a proxy would only add to its load, so the request is shed.
        // The exception is a spare connection that is being re-established.
        if owner.is_some() && !params.is_refund && matches!(search.error, EnqueueError::Full) {
            return search.try_owner(Health::Connecting).ok_or(search.error);
        }

        if params.prefer_owner
            && let Some(pending) = search.try_owner(Health::Connecting)
        {
            return Ok(pending);
        }

        replicas
            .find_map(|pool| search.try_proxy(pool, Health::Up))
            .or_else(|| search.try_others(Health::Up))
            .or_else(|| search.try_owner(Health::Unresponsive))
            .or_else(|| search.try_others(Health::Unresponsive))
            .or_else(|| search.try_owner(Health::Connecting))
            .or_else(|| search.try_others(Health::Connecting))
            .or_else(|| {
                search.params.stale_filter = None;
                search.try_owner(Health::Up)
            })
            .or_else(|| search.try_others(Health::Up))
            .or_else(|| search.try_others(Health::Unresponsive))
            // These fail, but yield the reason why the nodes are down.
            .or_else(|| search.try_owner(Health::Down))
            .or_else(|| search.try_others(Health::Down))
            .ok_or(search.error)
    }
}

impl fmt::Debug for Topology {
    /// Omits the hasher, which holds the cluster's secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Topology")
            .field("pools", &self.pools)
            .finish_non_exhaustive()
    }
}

/// The state of one [`Topology::enqueue`].
struct ConnectionSearch<'a> {
    pools: &'a [Arc<NodePool>],
    /// The owner's pool. If it has none, the endpoint pool stands in for it.
    owner: Option<usize>,
    payload: Payload<'a>,
    params: SendParams,
    rotation: usize,
    /// The most informative rejection so far.
    error: EnqueueError,
}

impl ConnectionSearch<'_> {
    fn try_owner(&mut self, health: Health) -> Option<PendingResponse> {
        match self.owner {
            Some(owner) => self.try_pool(owner, Destination::Owner, health),
            None => self.try_proxy(ENDPOINT_POOL, health),
        }
    }

    fn try_proxy(&mut self, pool: usize, health: Health) -> Option<PendingResponse> {
        self.try_pool(pool, Destination::Proxy, health)
    }

    /// Tries the pools other than the owner's that are already in use, the endpoint pool first.
    fn try_others(&mut self, health: Health) -> Option<PendingResponse> {
        let pools = self.pools;
        let owner = self.owner.unwrap_or(ENDPOINT_POOL);
        (0..pools.len())
            .filter(|index| *index != owner && pools[*index].is_started())
            .find_map(|index| self.try_proxy(index, health))
    }

    /// Starts the pool if necessary, and tries its connections of the given health.
    fn try_pool(
        &mut self,
        index: usize,
        destination: Destination,
        health: Health,
    ) -> Option<PendingResponse> {
        let pool = &self.pools[index];
        pool.start();
        let envelope = Envelope {
            destination,
            queued_at: self.params.queued_at,
            deadline: self.params.deadline,
        };

        // Each request starts at a different connection, and wraps around.
        let connections = pool.connections();
        let (tail, head) = connections.split_at(self.rotation % connections.len());
        for connection in head.iter().chain(tail) {
            if connection.health() != health {
                continue;
            }
            let unresponsive = || EnqueueError::Down(Arc::new(ConnectError::Unresponsive));
            let result = if self.params.fail_fast && connection.is_breaker_open() {
                Err(unresponsive())
            } else {
                connection.enqueue(self.payload, envelope, self.params.stale_filter)
            };
            let error = match result {
                Ok(pending) => return Some(pending),
                // A queue that has filled up behind a silent node means an outage, not overload.
                Err(EnqueueError::Full) if health == Health::Unresponsive => unresponsive(),
                Err(error) => error,
            };
            if rank(&error) > rank(&self.error) {
                self.error = error;
            }
        }
        None
    }
}

/// Ranks rejections by how informative they are to the caller.
fn rank(error: &EnqueueError) -> u8 {
    match error {
        EnqueueError::Closed | EnqueueError::Stale => 0,
        EnqueueError::Down(cause) if !cause.is_misconfiguration() => 1,
        EnqueueError::Down(_) => 2,
        EnqueueError::Full => 3,
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_core::types::NodeId;

    use super::*;
    use crate::tests::fake_node::pool_context;

    const ENDPOINT: NodeId = NodeId(10);
    const OWNER: NodeId = NodeId(11);
    const REPLICA: NodeId = NodeId(12);

    /// Returns a topology with two connections to each node, each for one pending call.
    fn topology(slots: &[SlotReplicas]) -> Topology {
        let pools = [ENDPOINT, OWNER, REPLICA].map(|node| {
            let pool = NodePool::for_endpoints(&pool_context(2, 1));
            for connection in pool.connections() {
                connection.simulate_connected(node);
            }
            pool
        });
        let hasher = Some((KeyHasher::new(&[9; 16]), Ipv6Prefix::default()));
        Topology::new(hasher, pools.to_vec(), vec![Some(1), Some(2)], slots)
    }

    #[tokio::test]
    async fn only_refunds_bypass_a_saturated_owner() {
        // Slot 1 has no known owner.
        let topology = topology(&[[Some(0), Some(1), None], [None; 3]]);
        topology.pools[1].connections()[1].simulate_disconnected();
        let mut queued = Vec::new();
        for (slot, is_refund, expected) in [
            (0, false, Some(OWNER)),
            // Queued on the connection that is being re-established.
            (0, false, Some(OWNER)),
            (0, false, None),
            (0, true, Some(REPLICA)),
            (1, false, Some(ENDPOINT)),
            (1, false, Some(ENDPOINT)),
            // The endpoints are saturated, which says nothing about the owner.
            (1, false, Some(REPLICA)),
        ] {
            let params = SendParams {
                slot: Slot::new(slot),
                queued_at: Duration::ZERO,
                deadline: Duration::from_secs(60),
                prefer_owner: false,
                is_refund,
                fail_fast: true,
                stale_filter: None,
            };
            let pending = topology.enqueue(Payload::Check(&[]), &params, 0).ok();
            assert_eq!(pending.as_ref().map(PendingResponse::node), expected);
            queued.extend(pending);
        }
    }

    #[tokio::test]
    async fn uniform_and_mixed_slot_maps_both_resolve_every_slot() {
        let mut slots = vec![[Some(0), None, None]; 4096];
        let pools = |slots: &[_]| {
            let topology = topology(slots);
            [0, 1, 4095].map(|slot| topology.likely_pool(Slot::new(slot)))
        };
        assert_eq!(pools(&slots), [1, 1, 1]);
        slots[4095] = [Some(1), None, None];
        assert_eq!(pools(&slots), [1, 1, 2]);
        slots[1] = [None; 3];
        assert_eq!(pools(&slots), [1, ENDPOINT_POOL, 2]);
    }

    #[tokio::test]
    async fn keys_are_hashed_as_the_nodes_hash_them() {
        let topology = topology(&[[None; 3]]);
        let hasher = KeyHasher::new(&[9; 16]);
        let state_id = hasher.key("user").state_id(hasher.policy("api"));
        let route = topology.route("api", "user").unwrap();
        assert_eq!((route.slot, route.denial_id), (state_id.slot(), state_id.0));
        let other_policy = topology.route("login", "user").unwrap();
        assert_eq!(route.slot, other_policy.slot);
        assert_ne!(route.denial_id, other_policy.denial_id);
        assert!(!format!("{topology:?}").contains("hasher"));
    }
}

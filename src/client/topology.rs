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
use super::relay_breaker::RelayBreaker;
use super::route_table::SlotReplicas;

/// The index of the endpoint pool in [`Topology::pools`].
pub(crate) const ENDPOINT_POOL: usize = 0;

/// The connections that a request falls back on if no replica takes it, best first. Among those of
/// one kind, the owner's come before those of the other nodes.
const FALLBACKS: [(Health, IfStale); 6] = [
    (Health::Up, IfStale::Skip),
    (Health::Unresponsive, IfStale::Skip),
    (Health::Connecting, IfStale::Skip),
    (Health::Up, IfStale::Use),
    (Health::Unresponsive, IfStale::Use),
    // These fail, but yield the reason why the nodes are down.
    (Health::Down, IfStale::Use),
];

/// What to do with a connection that the request's [`StaleFilter`] excludes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfStale {
    Skip,
    Use,
}

/// The values derived from the hash of a policy name and key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyRoute {
    pub(crate) slot: Slot,
    pub(crate) denial_id: DenialId,
}

/// Which node a request should go to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Preference {
    /// A replica if it is clearly nearer, and otherwise the owner. For a check's first attempt.
    Nearest,
    /// The owner if it is connected, and otherwise a proxy.
    Owner,
    /// The owner, even if it is still connecting. For the attempt after a redirect.
    WaitForOwner,
    /// Of the connected nodes other than the usual one, that with this index. For the attempts after
    /// an outage, whose reporter may be cut off.
    Other(u8),
}

impl Preference {
    /// Where to go after this choice has led to an outage.
    pub(crate) const fn next_node(self) -> Self {
        match self {
            Self::Nearest => Self::Owner,
            Self::Owner | Self::WaitForOwner => Self::Other(0),
            Self::Other(index) => Self::Other(index.saturating_add(1)),
        }
    }
}

/// Everything about a request that affects the choice of its connection and frame.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SendParams {
    /// `None` if no routes were known when the call started.
    pub(crate) slot: Option<Slot>,
    pub(crate) queued_at: Duration,
    pub(crate) deadline: Duration,
    pub(crate) preference: Preference,
    /// The request returns permits, which would stay counted if it were shed.
    pub(crate) is_refund: bool,
    /// Skip connections whose circuit breaker is open. Set for the first attempt of a call.
    pub(crate) fail_fast: bool,
    pub(crate) stale_filter: Option<StaleFilter>,
}

impl SendParams {
    const fn time_left(&self) -> Duration {
        self.deadline.saturating_sub(self.queued_at)
    }
}

/// A replica through which a check can go.
pub(crate) struct Relay {
    pool: usize,
    breaker: Arc<RelayBreaker>,
    round_trip_to_owner: Duration,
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
    /// For each node of the route table, whether it owns any slot.
    owns_slots: Vec<bool>,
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
        let mut owns_slots = vec![false; node_pools.len()];
        for owner in slots.iter().filter_map(|[owner, ..]| *owner) {
            owns_slots[usize::from(owner)] = true;
        }
        Self {
            hasher,
            pools,
            owns_slots,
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

    pub(crate) fn replicas(&self, slot: Option<Slot>) -> SlotReplicas {
        match (slot, self.slots.as_slice()) {
            (None, _) => SlotReplicas::default(),
            (Some(_), [uniform]) => *uniform,
            (Some(slot), slots) => slots[slot.index()],
        }
    }

    /// Returns the pool of the slot's owner, and those of its other replicas in failover order.
    fn replica_pools(&self, slot: Option<Slot>) -> (Option<usize>, impl Iterator<Item = usize>) {
        let replicas = self.replicas(slot);
        let [owner, others @ ..] = replicas.map(|node| self.node_pools[usize::from(node?)]);
        (owner, others.into_iter().flatten())
    }

    /// Returns the first replica that is clearly nearer than the owner, if the request
    /// may use one. Connects to the replicas, whose distances are unknown until then.
    ///
    /// A replica that owns no slots is passed over. It is about to stop, loses packets, or is cut
    /// off from its cluster. So is one whose checks have been [slow](crate::relay_breaker).
    pub(crate) fn relay(&self, params: &SendParams) -> Option<Relay> {
        if params.preference != Preference::Nearest {
            return None;
        }
        let [owner, others @ ..] = self.replicas(params.slot);
        let owner = owner?;
        let owner_pool = self.node_pools[usize::from(owner)]?;
        let to_owner = self.pools[owner_pool].distance()?;

        let is_nearer = |&index: &usize| {
            let pool = &self.pools[index];
            pool.start();
            pool.distance()
                .is_some_and(|to_replica| to_replica.is_clearly_nearer_than(to_owner))
        };
        let replicas = others.into_iter().flatten().map(usize::from);
        replicas
            .filter(|&node| self.owns_slots[node])
            .filter_map(|node| self.node_pools[node])
            .filter(is_nearer)
            .map(|pool| Relay {
                pool,
                breaker: self.pools[pool].relay_breaker(owner),
                round_trip_to_owner: to_owner.shortest(),
            })
            .find(|relay| relay.breaker.allows(params.time_left()))
    }

    /// Returns the index of the pool that a request will most likely use: a nearer replica's, the
    /// owner's, or the next replica's while the owner is not up.
    pub(crate) fn likely_pool(&self, params: &SendParams) -> usize {
        if let Some(relay) = self.relay(params) {
            return relay.pool;
        }
        let (owner, replicas) = self.replica_pools(params.slot);
        let first = owner.unwrap_or(ENDPOINT_POOL);
        let mut candidates = std::iter::once(first).chain(replicas);
        let up = candidates.find(|index| self.pools[*index].has_connection(Health::Up));
        up.unwrap_or(first)
    }

    /// Queues a request on the best connection. `rotation` spreads requests over each pool.
    ///
    /// The order of preference is: a healthy connection to a clearly nearer replica; to the owner;
    /// to another replica, which is the first to learn of a new owner; and then the [`FALLBACKS`].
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

        if let Preference::Other(index) = params.preference {
            let usual = self.likely_pool(params);
            let is_other =
                |&pool: &usize| pool != usual && self.pools[pool].has_connection(Health::Up);
            let other = (0..self.pools.len()).filter(is_other).nth(index.into());
            let pending = other.and_then(|pool| search.try_proxy(pool, Health::Up));
            return pending.ok_or(search.error);
        }

        if let Some(relay) = self.relay(params) {
            if let Some(pending) = search.try_proxy(relay.pool, Health::Up) {
                let timer = relay
                    .breaker
                    .time(relay.round_trip_to_owner, params.time_left());
                return Ok(pending.timed_by(timer));
            }
            // A full replica must not be taken for a saturated owner below.
            search.error = EnqueueError::Closed;
        }

        if let Some(pending) = search.try_owner(Health::Up) {
            return Ok(pending);
        }
        // If the owner is saturated, a proxy would only add to its load, so the request is shed.
        // The exception is a spare connection that is being re-established.
        if owner.is_some() && !params.is_refund && matches!(search.error, EnqueueError::Full) {
            return search.try_owner(Health::Connecting).ok_or(search.error);
        }

        if params.preference == Preference::WaitForOwner
            && let Some(pending) = search.try_owner(Health::Connecting)
        {
            return Ok(pending);
        }

        replicas
            .find_map(|pool| search.try_proxy(pool, Health::Up))
            .or_else(|| {
                FALLBACKS
                    .into_iter()
                    .find_map(|next| search.try_fallback(next))
            })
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

    /// Tries the owner, and then the other pools that are already in use, the endpoint pool first.
    fn try_fallback(&mut self, (health, if_stale): (Health, IfStale)) -> Option<PendingResponse> {
        if if_stale == IfStale::Use {
            self.params.stale_filter = None;
        }
        // An owner that is both stale and unresponsive has most likely died.
        let skips_owner = health == Health::Unresponsive && if_stale == IfStale::Use;
        if !skips_owner && let Some(pending) = self.try_owner(health) {
            return Some(pending);
        }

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

    use super::Preference::{Nearest, Owner};
    use super::*;
    use crate::tests::fake_node::{params_for, pool_context};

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
                is_refund,
                ..params_for(slot)
            };
            let pending = topology.enqueue(Payload::Check(&[]), &params, 0).ok();
            assert_eq!(pending.as_ref().map(PendingResponse::node), expected);
            queued.extend(pending);
        }
    }

    /// Slot 0 is owned by a node that is 1 ms away, and its replica is `replica_us` away.
    fn with_distances(slots: &[SlotReplicas], replica_us: u64) -> Topology {
        let topology = topology(slots);
        for (pool, micros) in [(1, 1000), (2, replica_us)] {
            for connection in topology.pools[pool].connections() {
                connection.simulate_distance(Duration::from_micros(micros));
            }
        }
        topology
    }

    const BOTH_OWN_SLOTS: [SlotReplicas; 2] = [[Some(0), Some(1), None], [Some(1), Some(0), None]];

    fn enqueue_check(topology: &Topology, preference: Preference) -> PendingResponse {
        let params = SendParams {
            preference,
            ..params_for(0)
        };
        topology.enqueue(Payload::Check(&[]), &params, 0).unwrap()
    }

    #[tokio::test]
    async fn a_check_goes_through_a_replica_only_if_that_is_clearly_nearer_and_owns_slots() {
        for (slots, replica_us, preference, expected) in [
            (&BOTH_OWN_SLOTS[..], 200, Nearest, REPLICA),
            (&BOTH_OWN_SLOTS[..], 900, Nearest, OWNER),
            (&BOTH_OWN_SLOTS[..], 200, Owner, OWNER),
            (&BOTH_OWN_SLOTS[..1], 200, Nearest, OWNER),
        ] {
            let topology = with_distances(slots, replica_us);
            assert_eq!(enqueue_check(&topology, preference).node(), expected);
        }
    }

    #[tokio::test]
    async fn a_check_goes_to_the_owner_if_the_nearer_replica_is_full_or_down() {
        let topology = with_distances(&BOTH_OWN_SLOTS, 200);
        let queued = [(); 3].map(|()| enqueue_check(&topology, Nearest));
        let nodes = queued.each_ref().map(PendingResponse::node);
        assert_eq!(nodes, [REPLICA, REPLICA, OWNER]);
        drop(queued);

        for connection in topology.pools[2].connections() {
            connection.simulate_disconnected();
        }
        assert_eq!(enqueue_check(&topology, Nearest).node(), OWNER);
    }

    #[tokio::test]
    async fn a_full_replica_is_not_taken_for_a_saturated_owner() {
        let topology = with_distances(&BOTH_OWN_SLOTS, 200);
        // The owner's connections are up, but are being drained.
        topology.pools[1].retire();
        let queued = [(); 3].map(|()| enqueue_check(&topology, Nearest));
        let nodes = queued.each_ref().map(PendingResponse::node);
        assert_eq!(nodes, [REPLICA, REPLICA, ENDPOINT]);
    }

    #[tokio::test]
    async fn uniform_and_mixed_slot_maps_both_resolve_every_slot() {
        let mut slots = vec![[Some(0), None, None]; 4096];
        let pools = |slots: &[_]| {
            let topology = topology(slots);
            [0, 1, 4095].map(|slot| topology.likely_pool(&params_for(slot)))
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

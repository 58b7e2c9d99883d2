//! This node's routing table, and the connections over which it forwards requests.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use ratelimit_client::internal::{
    EncodedRequest, ForwardBudget, ForwardError, ForwardPermit, PeerClient, PeerClientConfig,
    RelayBreaker,
};
use ratelimit_core::policy::address::Ipv6Prefix;
use ratelimit_core::protocol::client::ResponseBody;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::routes::ReplicaRoutes;
use ratelimit_core::routing::slot_map::{SlotMap, SlotRoute};
use ratelimit_core::runtime::simulation;
use ratelimit_core::telemetry::NodeLogThrottle;
use ratelimit_core::types::{Epoch, MonoTime, NodeId, Slot, SlotRecord, SlotSet};
use ratelimit_engine::clock;
use tokio::sync::watch;

use super::deferred::with_margin;
use super::peers::PeerPool;
use crate::replication::StoredCommitIndex;

/// A slot that has not failed over this long after its owner became unreachable is not about to. A
/// failover normally takes about half a second.
const MAX_FAILOVER_TIME: Duration = Duration::from_secs(5);

/// Minimum interval between two "owner unreachable" log lines about the same node.
const UNREACHABLE_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Delay of a route update per subscribed client. Routes take up to 26 kB, so this caps the traffic
/// at 130 MB/s for up to 2,500 clients while slots move.
const ROUTES_DEBOUNCE_PER_CLIENT: Duration = Duration::from_micros(200);

/// Maximum delay of a route update. Until it arrives, checks for moved slots must be forwarded.
const MAX_ROUTES_DEBOUNCE: Duration = Duration::from_millis(500);

/// Timeouts and limits of the proxy.
#[derive(Debug, Clone, Copy)]
pub struct ProxyOptions {
    /// Minimum delay before clients are sent changed routes, since a rebalance makes many changes.
    pub routes_debounce: Duration,
    /// Maximum number of checks in flight to one owner, over all workers, and of those that wait
    /// for a retry. It keeps an unresponsive owner from using up the server's in-flight limit.
    pub max_checks_per_owner: usize,
}

impl Default for ProxyOptions {
    fn default() -> Self {
        Self {
            routes_debounce: Duration::from_millis(20),
            max_checks_per_owner: 8192,
        }
    }
}

/// The proxy's counters since the process started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProxyCounts {
    /// Checks and commands forwarded to other nodes.
    pub forwarded: u64,
    /// `NotOwner` errors sent and received.
    pub not_owner: u64,
    /// Requests that timed out waiting for their slot to get an owner.
    pub owner_wait_timeouts: u64,
}

/// A batch of checks or a command, ready to be sent to another node.
#[derive(Debug)]
pub struct ForwardRequest {
    pub encoded: EncodedRequest,
    /// The slot whose replicas can relay the request.
    pub slot: Slot,
    pub deadline: MonoTime,
    /// The checks that the caller has outstanding.
    pub load: usize,
}

impl ForwardRequest {
    fn remaining(&self) -> Duration {
        self.deadline.since(clock::mono_now())
    }
}

/// Knows who owns each slot and sends requests there. The controller keeps it up to date, and all
/// workers share it.
#[derive(Debug)]
pub struct Forwarder {
    local_node: NodeId,
    map: SlotMap,
    /// Wakes waiting requests when the routes or the set of locally served slots change.
    changes: watch::Sender<()>,
    /// Each client that waits for routes holds a clone.
    route_watchers: Arc<()>,
    /// The requests that wait for a retry, by owner. This node's entry is for unserved slots.
    retrying: Mutex<BTreeMap<NodeId, Arc<ForwardBudget>>>,
    /// Connections to owners, which do not forward what they receive.
    peers: PeerPool,
    /// Connections to replicas that forward requests to the owner on this node's behalf.
    relays: PeerPool,
    /// By peer in this node's zone, the slots whose checks it has offered to relay.
    relay_offers: RwLock<BTreeMap<NodeId, SlotSet>>,
    /// By relay and owner. Kept apart from the offers, which come and go with a lossy link.
    relay_breakers: Mutex<BTreeMap<(NodeId, NodeId), Arc<RelayBreaker>>>,
    /// The neighbours that do not echo this node's pings.
    unresponsive: RwLock<BTreeSet<NodeId>>,
    /// Tells when an owner's provisional decisions may be released.
    stored: Arc<StoredCommitIndex>,
    /// The cluster has removed this node, so it can neither grant nor forward.
    removed: AtomicBool,
    /// This node reaches no other node, so its routes may be stale.
    partitioned: AtomicBool,
    /// Local slots that have been frozen for so long that requests no longer wait for them.
    unavailable: Mutex<SlotSet>,
    options: ProxyOptions,
    unreachable_log: Mutex<NodeLogThrottle>,
    forwarded: AtomicU64,
    not_owner: AtomicU64,
    owner_wait_timeouts: AtomicU64,
}

impl Forwarder {
    /// Creates a forwarder with an empty slot map.
    pub fn new(
        local_node: NodeId,
        peer_config: PeerClientConfig,
        relay_config: PeerClientConfig,
        options: ProxyOptions,
    ) -> Self {
        Self {
            local_node,
            map: SlotMap::new(local_node),
            changes: watch::Sender::new(()),
            route_watchers: Arc::default(),
            retrying: Mutex::default(),
            peers: PeerPool::new(peer_config, options.max_checks_per_owner),
            relays: PeerPool::new(relay_config, options.max_checks_per_owner),
            relay_offers: RwLock::default(),
            relay_breakers: Mutex::default(),
            unresponsive: RwLock::default(),
            stored: Arc::default(),
            removed: AtomicBool::new(false),
            partitioned: AtomicBool::new(false),
            unavailable: Mutex::new(SlotSet::EMPTY),
            options,
            unreachable_log: Mutex::default(),
            forwarded: AtomicU64::new(0),
            not_owner: AtomicU64::new(0),
            owner_wait_timeouts: AtomicU64::new(0),
        }
    }

    pub(crate) const fn map(&self) -> &SlotMap {
        &self.map
    }

    pub(crate) const fn stored(&self) -> &Arc<StoredCommitIndex> {
        &self.stored
    }

    pub fn counts(&self) -> ProxyCounts {
        ProxyCounts {
            forwarded: self.forwarded.load(Ordering::Relaxed),
            not_owner: self.not_owner.load(Ordering::Relaxed),
            owner_wait_timeouts: self.owner_wait_timeouts.load(Ordering::Relaxed),
        }
    }

    /// Applies chosen slot configurations. A new owner is evidently alive, so reconnect backoff is
    /// skipped for it.
    pub fn apply(&self, records: &[SlotRecord]) {
        if self.map.apply(records) {
            let owners: BTreeSet<_> = records.iter().map(|record| record.chosen.owner).collect();
            for owner in owners {
                self.peers.reconnect_now(owner);
            }
            self.notify_changed();
        }
    }

    /// Skips the reconnect backoff for a node that has been heard from.
    pub fn mark_reachable(&self, node: NodeId) {
        self.peers.reconnect_now(node);
        self.relays.reconnect_now(node);
    }

    /// Sets the addresses of all nodes, including this one, and closes connections to any others.
    pub fn set_nodes(&self, nodes: &[(NodeId, String)]) {
        if self.map.set_nodes(nodes) {
            let is_known = |node| self.map.address(node).is_some();
            self.peers.retain(is_known);
            self.relays.retain(is_known);
            self.relay_breakers
                .lock()
                .retain(|&(relay, owner), _| is_known(relay) && is_known(owner));
            self.retrying.lock().retain(|&node, _| is_known(node));
            self.notify_changed();
        }
    }

    /// Sets the peers in this node's zone that are fit to relay checks, each with its slots.
    pub fn set_relay_offers(&self, offers: BTreeMap<NodeId, SlotSet>) {
        if *self.relay_offers.read() != offers {
            *self.relay_offers.write() = offers;
            self.notify_changed();
        }
    }

    pub(crate) fn set_unresponsive(&self, neighbours: BTreeSet<NodeId>) {
        *self.unresponsive.write() = neighbours;
    }

    pub(crate) fn is_unresponsive(&self, node: NodeId) -> bool {
        self.unresponsive.read().contains(&node)
    }

    /// Whether neither the pings nor this thread's connection suggest that `owner` is unreachable.
    pub(super) fn seems_up(&self, owner: NodeId) -> bool {
        !self.is_unresponsive(owner) && self.connection_to(owner).is_some_and(|it| it.seems_up())
    }

    /// Whether the queue to `owner` has no room for a caller that has `load` checks outstanding.
    pub(super) fn is_queue_full(&self, owner: NodeId, load: usize) -> bool {
        self.connection_to(owner)
            .is_some_and(|it| !it.has_room(load))
    }

    /// Resolves when the [full](Self::is_queue_full) queue to `owner` may have room.
    pub(super) async fn wait_for_room(&self, owner: NodeId) {
        match self.connection_to(owner) {
            Some(connection) => connection.wait_for_room().await,
            None => std::future::pending().await,
        }
    }

    /// Closes the connections that were not used since the last call, except to `neighbours`.
    pub(crate) fn close_idle_connections(&self, neighbours: &BTreeSet<NodeId>) {
        self.peers.close_idle(neighbours);
        self.relays.close_idle(neighbours);
    }

    /// Sets what clients learn about the active policies along with the routes.
    pub fn set_policies(&self, hash: u64, ipv6_prefix: Ipv6Prefix) {
        if self.map.set_policies(hash, ipv6_prefix) {
            self.notify_changed();
        }
    }

    /// Wakes waiting requests. Call it after this node starts or stops serving a slot.
    pub fn notify_changed(&self) {
        self.changes.send_replace(());
    }

    /// From now on, treats the owner of every key as unreachable.
    pub(crate) fn mark_removed(&self) {
        self.removed.store(true, Ordering::Release);
        self.notify_changed();
    }

    /// While partitioned, this node gives clients no routes, because its slots may have failed
    /// over.
    pub fn set_partitioned(&self, partitioned: bool) {
        if self.partitioned.swap(partitioned, Ordering::AcqRel) != partitioned {
            self.notify_changed();
        }
    }

    /// Sets the slots that have been frozen for so long that requests should not wait for them.
    pub fn set_unavailable_slots(&self, slots: SlotSet) {
        *self.unavailable.lock() = slots;
    }

    /// May be stale, so check first whether the slot is served here.
    pub(super) fn is_unavailable(&self, slot: Slot) -> bool {
        self.unavailable.lock().contains(slot)
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Acquire)
    }

    pub(crate) fn is_partitioned(&self) -> bool {
        self.partitioned.load(Ordering::Acquire)
    }

    pub(super) fn route(&self, slot: Slot) -> SlotRoute {
        self.map.route(slot)
    }

    /// A value that is the same for slots with the same replicas, in whatever order.
    pub(super) fn replica_group(&self, slot: Slot) -> Option<u128> {
        let replicas = self.map.owner_info(slot)?.replicas;
        Some(replicas.as_slice().iter().fold(0, |all, node| all ^ node.0))
    }

    /// The replica in this node's zone through which to relay the checks of `slot`, if that saves a
    /// round trip, and its recent checks were quick.
    pub(super) fn zone_relay(&self, slot: Slot, timeout: Duration) -> Option<NodeId> {
        let offers = self.relay_offers.read();
        if offers.is_empty() {
            return None;
        }
        let owner = self.map.owner_info(slot)?;
        let replicas = owner.replicas;
        if replicas.contains(self.local_node) {
            return None;
        }
        let has_offered = |node: &NodeId| offers.get(node).is_some_and(|it| it.contains(slot));
        let relay = replicas.as_slice().iter().copied().find(has_offered)?;
        let breaker = self.relay_breaker(relay, owner.node);
        breaker.allows(timeout).then_some(relay)
    }

    fn relay_breaker(&self, relay: NodeId, owner: NodeId) -> Arc<RelayBreaker> {
        let mut breakers = self.relay_breakers.lock();
        Arc::clone(breakers.entry((relay, owner)).or_default())
    }

    fn connection_to(&self, owner: NodeId) -> Option<Arc<PeerClient>> {
        Some(self.peers.client(owner, self.map.address(owner)?))
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Lets `checks` wait for a retry at `owner`, or for an unserved slot if that is `None`.
    /// Returns `None` if too many are waiting for it already.
    pub(super) fn admit_retry(
        &self,
        owner: Option<NodeId>,
        checks: usize,
        load: usize,
    ) -> Option<ForwardPermit> {
        let mut retrying = self.retrying.lock();
        let budget = retrying
            .entry(owner.unwrap_or(self.local_node))
            .or_insert_with(|| Arc::new(ForwardBudget::new(self.options.max_checks_per_owner)));
        budget.try_acquire(checks, load)
    }

    /// Records that `checks` have reached their deadline while waiting for `owner`, or for an
    /// unserved slot if that is `None`.
    pub(super) fn record_timeout(&self, owner: Option<NodeId>, checks: usize) {
        if let Some(owner) = owner {
            self.log_unreachable(owner, checks);
        } else {
            self.owner_wait_timeouts
                .fetch_add(checks as u64, Ordering::Relaxed);
        }
    }

    /// Whether `slot` has or may soon get an owner other than `owner`, which has been unreachable
    /// for `down_for`. Only another replica can take over, and a partitioned node would not learn
    /// of it.
    pub fn can_fail_over(&self, slot: Slot, owner: NodeId, down_for: Duration) -> bool {
        let Some(current) = self.map.owner_info(slot) else {
            return true;
        };
        if current.node != owner {
            return true;
        }
        let is_replicated = current.replicas.quorum() > 1;
        is_replicated && !self.is_partitioned() && down_for < MAX_FAILOVER_TIME
    }

    /// Fails with `NotOwner` if another node owns `slot`.
    pub fn check_not_remote(&self, slot: Slot) -> Result<(), WireError> {
        match self.route(slot) {
            SlotRoute::Forward(_) => Err(self.not_owner(slot)),
            SlotRoute::Local | SlotRoute::Unknown => Ok(()),
        }
    }

    /// Counts a request for another node's slot, and returns the error that redirects it.
    pub(super) fn not_owner(&self, slot: Slot) -> WireError {
        self.not_owner.fetch_add(1, Ordering::Relaxed);
        match self.map.owner_info(slot) {
            Some(owner) => WireError::NotOwner {
                slot: slot.number(),
                epoch: owner.epoch.counter,
                owner: owner.node.0,
            },
            None => WireError::Unavailable,
        }
    }

    /// Applies a `NotOwner` redirect from another node, if it names a newer owner.
    pub(super) fn on_not_owner(&self, slot: u16, counter: u64, node: NodeId) {
        self.not_owner.fetch_add(1, Ordering::Relaxed);
        if Slot::new(slot).is_some_and(|slot| self.map.apply_hint(slot, Epoch { counter, node })) {
            self.notify_changed();
        }
    }

    /// Sends `request` to `owner`. `moved` resolves when one of its slots has another owner.
    pub async fn forward(
        &self,
        owner: NodeId,
        request: &ForwardRequest,
        moved: impl Future<Output = ()>,
    ) -> Result<ResponseBody, ForwardError> {
        self.send(&self.peers, owner, request, moved).await
    }

    /// Sends `request` through the [replica in this node's zone](Self::zone_relay). Returns `None`
    /// if that has not accepted it, so that it can go to the owner at once.
    pub(super) async fn send_via_zone_relay(
        &self,
        relay: NodeId,
        owner: NodeId,
        request: &ForwardRequest,
    ) -> Option<Result<ResponseBody, ForwardError>> {
        // No check waits for this connection. Until it is up, the owner is the quicker way.
        let client = self.relays.client(relay, self.map.address(relay)?);
        if !client.is_up() {
            return None;
        }

        simulation::observe(&"zone relay");

        // Without a connection to the owner, there is no direct path to compare the relay with.
        let round_trip = self.connection_to(owner).and_then(|it| it.round_trip());
        let breaker = self.relay_breaker(relay, owner);
        let timer = round_trip.map(|round_trip| breaker.time(round_trip, request.remaining()));

        // If the slot moves, the relay follows it, so there is no need to resend. Resending could
        // count a check twice, so it waits until the cluster has given up on the relay, and the
        // relay has stopped responding.
        let relay_lost = async {
            self.out_of_service(relay).await;
            client.wait_until_not_up().await;
        };
        let result = self.send_on(&client, request, relay_lost).await;
        if let (Err(ForwardError::InDoubt), Some(timer)) = (&result, timer) {
            timer.record_loss();
        }
        match result {
            Ok(ResponseBody::Failed(WireError::Unavailable | WireError::Overloaded { .. }))
            | Err(ForwardError::NotSent { .. } | ForwardError::Overloaded) => None,
            result => Some(result),
        }
    }

    /// Resolves when `relay` is out of service. An empty offer does not count.
    async fn out_of_service(&self, relay: NodeId) {
        let mut changes = self.subscribe();
        while self.relay_offers.read().contains_key(&relay) {
            changes.changed().await.expect("the forwarder is alive");
        }
    }

    /// Sends `request` through one of the slot's other replicas, because a single broken link does
    /// not trigger a failover. Returns `None` if none of them has accepted it.
    pub(super) async fn send_via_any_replica<F: Future<Output = ()>>(
        &self,
        owner: NodeId,
        request: &ForwardRequest,
        moved: impl Fn() -> F,
    ) -> Option<Result<ResponseBody, ForwardError>> {
        let replicas = self.map.owner_info(request.slot)?.replicas;
        for &relay in replicas.as_slice() {
            let has_moved = self.route(request.slot) != SlotRoute::Forward(owner);
            if has_moved || self.is_partitioned() || request.remaining().is_zero() {
                break;
            }
            if relay == owner || relay == self.local_node || self.is_unresponsive(relay) {
                continue;
            }
            match self.send(&self.relays, relay, request, moved()).await {
                Ok(ResponseBody::Failed(WireError::Unavailable))
                | Err(ForwardError::NotSent { .. }) => {}
                result => return Some(result),
            }
        }
        None
    }

    async fn send(
        &self,
        pool: &PeerPool,
        node: NodeId,
        request: &ForwardRequest,
        moved: impl Future<Output = ()>,
    ) -> Result<ResponseBody, ForwardError> {
        let Some(address) = self.map.address(node) else {
            return Err(ForwardError::NotSent {
                down_for: Some(Duration::ZERO),
            });
        };
        self.send_on(&pool.client(node, address), request, moved)
            .await
    }

    async fn send_on(
        &self,
        client: &PeerClient,
        request: &ForwardRequest,
        moved: impl Future<Output = ()>,
    ) -> Result<ResponseBody, ForwardError> {
        let encoded = &request.encoded;
        let timeout = request.remaining();
        let stored = &*self.stored;
        let result = client
            .request(encoded, request.load, timeout, moved, stored)
            .await;
        if let Ok(_) | Err(ForwardError::InDoubt) = result {
            self.forwarded
                .fetch_add(encoded.checks().max(1) as u64, Ordering::Relaxed);
        }
        result
    }

    pub(super) fn log_unreachable(&self, owner: NodeId, checks: usize) {
        let due = self.unreachable_log.lock().count(
            owner,
            checks as u64,
            clock::mono_now(),
            UNREACHABLE_LOG_INTERVAL,
        );
        if let Some(checks) = due {
            tracing::warn!(
                peer = %owner, checks,
                "owner is unreachable; on_failure applies to its keys"
            );
        }
    }

    pub(super) fn close_thread_connections(&self) {
        self.peers.close_thread_connections();
        self.relays.close_thread_connections();
    }

    /// A client's long poll for routes. Resolves when their tag differs from `known_tag`, or
    /// shortly before `timeout`.
    ///
    /// # Errors
    /// [`WireError::Unavailable`] as soon as this node is partitioned or removed.
    pub fn watch_routes(
        self: &Arc<Self>,
        known_tag: Option<u64>,
        timeout: Duration,
    ) -> impl Future<Output = Result<ReplicaRoutes, WireError>> + Send + use<> {
        let this = Arc::clone(self);
        let watcher = Arc::clone(&self.route_watchers);
        async move {
            #[expect(
                clippy::no_effect_underscore_binding,
                reason = "held until the poll ends"
            )]
            let _watcher = watcher;
            let mut changes = this.subscribe();
            let mut timeout = pin!(tokio::time::sleep(with_margin(timeout)));
            loop {
                changes.borrow_and_update();
                if this.is_partitioned() || this.is_removed() {
                    return Err(WireError::Unavailable);
                }
                if known_tag != Some(this.map.tag()) {
                    // A client without routes gets them immediately.
                    if known_tag.is_some() {
                        drop(tokio::time::timeout(this.routes_debounce(), timeout.as_mut()).await);
                    }
                    break;
                }
                tokio::select! {
                    changed = changes.changed() => if changed.is_err() {
                        break;
                    },
                    () = timeout.as_mut() => break,
                }
            }
            Ok(Arc::unwrap_or_clone(this.map.snapshot()))
        }
    }

    pub fn routes_debounce(&self) -> Duration {
        let clients = Arc::strong_count(&self.route_watchers) - 1;
        let clients = u32::try_from(clients).unwrap_or(u32::MAX);
        let scaled = (ROUTES_DEBOUNCE_PER_CLIENT * clients).min(MAX_ROUTES_DEBOUNCE);
        self.options.routes_debounce.max(scaled)
    }
}

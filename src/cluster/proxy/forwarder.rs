//! This node's routing table, and the connections over which it forwards requests.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Sleep;

use super::deferred::Hop;
use super::peers::{ForwardError, PeerPool};
use super::retry::with_margin;
use crate::client::peer::PeerClientConfig;
use crate::client::{self, EncodedRequest, RetryPolicy};
use crate::engine::clock;
use crate::policy::address::Ipv6Prefix;
use crate::protocol::client::{ResponseBody, WireDecision, WireSource};
use crate::protocol::error::WireError;
use crate::protocol::routes::{NO_INDEX, ReplicaRoutes, RouteNode};
use crate::routing::slot_map::{SlotMap, SlotRoute};
use crate::telemetry::NodeLogThrottle;
use crate::types::{Epoch, MonoTime, NodeId, Slot, SlotRecord, SlotSet};

/// An owner that takes longer than this is treated as unreachable, whatever the caller's deadline.
const MAX_RESPONSE_WAIT: Duration = Duration::from_secs(10);

/// Minimum interval between two "owner unreachable" log lines about the same node.
const UNREACHABLE_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Delay of a route update per subscribed client. Routes take up to 26 kB, so this caps the traffic
/// at 130 MB/s for up to 2,500 clients while slots move.
const ROUTES_DEBOUNCE_PER_CLIENT: Duration = Duration::from_micros(200);

/// Maximum delay of a route update. Until it arrives, checks for moved slots must be forwarded.
const MAX_ROUTES_DEBOUNCE: Duration = Duration::from_millis(500);

/// The error when a slot had no owner for as long as the request could wait.
const NO_OWNER: WireError = WireError::Overloaded { retry_ms: 100 };

/// The error when too many requests are queued for an owner.
pub(super) const QUEUE_FULL: WireError = WireError::Overloaded { retry_ms: 20 };

/// Timeouts and limits of the proxy.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProxyOptions {
    /// How long a request waits for its slot to get an owner. A hand-off freezes a slot for a few
    /// milliseconds, and callers' deadlines are rarely below the default of 250 ms.
    pub(crate) owner_wait: Duration,
    /// How long a request waits for a route update after the presumed owner has rejected it.
    pub(crate) route_update_wait: Duration,
    /// Minimum delay before clients are sent changed routes, since a rebalance makes many changes.
    pub(crate) routes_debounce: Duration,
    /// Maximum number of checks in flight to one owner, over all workers. It keeps an unresponsive
    /// owner from using up the server's in-flight limit.
    pub(crate) max_checks_per_owner: usize,
    /// Whether a check that was lost in flight is sent again, at the risk of being counted twice.
    /// Commands are never resent.
    pub(crate) retry_policy: RetryPolicy,
}

impl Default for ProxyOptions {
    fn default() -> Self {
        Self {
            owner_wait: Duration::from_millis(250),
            route_update_wait: Duration::from_millis(25),
            routes_debounce: Duration::from_millis(20),
            max_checks_per_owner: 8192,
            retry_policy: RetryPolicy::AtLeastOnce,
        }
    }
}

/// The proxy's counters since the process started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ProxyCounts {
    /// Checks and commands forwarded to other nodes.
    pub(crate) proxied: u64,
    /// `NotOwner` errors sent and received.
    pub(crate) not_owner: u64,
    /// Requests that timed out waiting for their slot to get an owner.
    pub(crate) owner_wait_timeouts: u64,
}

/// A batch of checks or a command, ready to be sent to another node.
pub(super) struct ForwardRequest {
    pub(super) encoded: EncodedRequest,
    /// The number of checks, or 1 for a command.
    pub(super) checks: usize,
    /// The slot whose replicas can relay the request.
    pub(super) slot: Slot,
    pub(super) deadline: MonoTime,
}

impl ForwardRequest {
    pub(super) fn remaining(&self) -> Duration {
        self.deadline.since(clock::mono_now())
    }
}

/// Knows who owns each slot and sends requests there. The controller keeps it up to date, and all
/// workers share it.
#[derive(Debug)]
pub(crate) struct Forwarder {
    local_node: NodeId,
    map: SlotMap,
    /// Wakes waiting requests when the routes or the set of locally served slots change.
    changes: watch::Sender<()>,
    /// Connections to owners, which do not forward what they receive.
    peers: PeerPool,
    /// Connections to replicas that forward requests to the owner on this node's behalf.
    relays: PeerPool,
    /// The cluster has evicted this node, so it can neither grant nor forward.
    evicted: AtomicBool,
    /// This node reaches no other node, so its routes may be stale.
    partitioned: AtomicBool,
    /// Local slots that have been unavailable for so long that requests no longer wait for them.
    ownerless: Mutex<SlotSet>,
    /// Set before the policy hash in `map`, so that routes are never older than their tag.
    ipv6_prefix: Mutex<Ipv6Prefix>,
    options: ProxyOptions,
    unreachable_log: Mutex<NodeLogThrottle>,
    proxied: AtomicU64,
    not_owner: AtomicU64,
    owner_wait_timeouts: AtomicU64,
}

impl Forwarder {
    /// Creates a forwarder with an empty slot map.
    pub(crate) fn new(
        local_node: NodeId,
        peer_config: PeerClientConfig,
        relay_config: PeerClientConfig,
        options: ProxyOptions,
    ) -> Self {
        Self {
            local_node,
            map: SlotMap::new(local_node),
            changes: watch::Sender::new(()),
            peers: PeerPool::new(peer_config, options.max_checks_per_owner),
            relays: PeerPool::new(relay_config, options.max_checks_per_owner),
            evicted: AtomicBool::new(false),
            partitioned: AtomicBool::new(false),
            ownerless: Mutex::new(SlotSet::EMPTY),
            ipv6_prefix: Mutex::default(),
            options,
            unreachable_log: Mutex::default(),
            proxied: AtomicU64::new(0),
            not_owner: AtomicU64::new(0),
            owner_wait_timeouts: AtomicU64::new(0),
        }
    }

    pub(crate) const fn map(&self) -> &SlotMap {
        &self.map
    }

    pub(super) const fn options(&self) -> &ProxyOptions {
        &self.options
    }

    pub(crate) fn counts(&self) -> ProxyCounts {
        ProxyCounts {
            proxied: self.proxied.load(Ordering::Relaxed),
            not_owner: self.not_owner.load(Ordering::Relaxed),
            owner_wait_timeouts: self.owner_wait_timeouts.load(Ordering::Relaxed),
        }
    }

    /// Applies chosen slot configurations. A new owner is evidently alive, so reconnect backoff is
    /// skipped for it.
    pub(crate) fn apply(&self, records: &[SlotRecord]) {
        if self.map.apply(records) {
            let owners: BTreeSet<_> = records.iter().map(|record| record.chosen.owner).collect();
            for owner in owners {
                self.peers.reconnect_now(owner);
            }
            self.notify_changed();
        }
    }

    /// Skips the reconnect backoff for a node that has been heard from.
    pub(crate) fn mark_reachable(&self, node: NodeId) {
        self.peers.reconnect_now(node);
        self.relays.reconnect_now(node);
    }

    /// Sets the addresses of all nodes, including this one, and closes connections to any others.
    pub(crate) fn set_nodes(&self, nodes: &[(NodeId, String)]) {
        if self.map.set_nodes(nodes) {
            self.peers.retain(|node| self.map.address(node).is_some());
            self.relays.retain(|node| self.map.address(node).is_some());
            self.notify_changed();
        }
    }

    /// Sets what clients learn about the active policies along with the routes.
    pub(crate) fn set_policies(&self, hash: u64, ipv6_prefix: Ipv6Prefix) {
        *self.ipv6_prefix.lock() = ipv6_prefix;
        if self.map.set_policy_hash(hash) {
            self.notify_changed();
        }
    }

    /// Wakes waiting requests. Call it after this node starts or stops serving a slot.
    pub(crate) fn notify_changed(&self) {
        self.changes.send_replace(());
    }

    /// From now on, treats the owner of every key as unreachable.
    pub(crate) fn mark_evicted(&self) {
        self.evicted.store(true, Ordering::Release);
        self.notify_changed();
    }

    /// While partitioned, this node gives clients no routes, because its slots may have failed
    /// over.
    pub(crate) fn set_partitioned(&self, partitioned: bool) {
        if self.partitioned.swap(partitioned, Ordering::AcqRel) != partitioned {
            self.notify_changed();
        }
    }

    /// Sets the slots that have had no owner for so long that requests should not wait for one.
    pub(crate) fn set_ownerless(&self, slots: SlotSet) {
        *self.ownerless.lock() = slots;
    }

    /// May be stale, so check first whether the slot is served here.
    pub(super) fn is_ownerless(&self, slot: Slot) -> bool {
        self.ownerless.lock().contains(slot)
    }

    pub(super) fn is_evicted(&self) -> bool {
        self.evicted.load(Ordering::Acquire)
    }

    fn is_partitioned(&self) -> bool {
        self.partitioned.load(Ordering::Acquire)
    }

    pub(super) fn route(&self, slot: Slot) -> SlotRoute {
        self.map.route(slot)
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Waits for the next route change, or gives up after a short time.
    pub(super) async fn wait_for_route_update(&self, remaining: Duration) {
        let mut changes = self.subscribe();
        let wait = self.options.route_update_wait.min(remaining);
        drop(tokio::time::timeout(wait, changes.changed()).await);
    }

    /// Fires when a request should stop waiting for its slot to get an owner.
    pub(super) fn owner_wait_timer(&self, remaining: Duration) -> Sleep {
        tokio::time::sleep(self.options.owner_wait.min(with_margin(remaining)))
    }

    /// Counts requests that found no owner in time, and returns their error.
    pub(super) fn owner_wait_timed_out(&self, checks: usize) -> WireError {
        self.owner_wait_timeouts
            .fetch_add(checks as u64, Ordering::Relaxed);
        NO_OWNER
    }

    /// Fails with `NotOwner` if another node owns `slot`.
    pub(crate) fn check_not_remote(&self, slot: Slot) -> Result<(), WireError> {
        match self.route(slot) {
            SlotRoute::Proxy(_) => Err(self.not_owner(slot)),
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
            None => NO_OWNER,
        }
    }

    /// Applies a `NotOwner` redirect from another node. Returns whether it named a newer owner.
    pub(super) fn on_not_owner(&self, slot: Slot, counter: u64, node: NodeId) -> bool {
        self.not_owner.fetch_add(1, Ordering::Relaxed);
        let is_newer = self.map.apply_hint(slot, Epoch { counter, node });
        if is_newer {
            self.notify_changed();
        }
        is_newer
    }

    /// Sends `request` to `owner`. If it certainly was not sent, tries to relay it through the
    /// slot's other replicas: a single broken link does not trigger a failover.
    pub(super) async fn forward(
        &self,
        owner: NodeId,
        request: &ForwardRequest,
        hop: Hop,
    ) -> Result<ResponseBody, ForwardError> {
        let initial_timeout = request.remaining();
        let error = match self.send(&self.peers, owner, request).await {
            Err(error @ (ForwardError::NoAddress | ForwardError::NotSent(_))) => error,
            result => return result,
        };
        // Relaying another node's request could loop, and a partitioned node has no relay to reach.
        if hop != Hop::Client || self.is_partitioned() {
            return Err(error);
        }
        // If the slot has moved meanwhile, the caller retries with the new owner instead.
        let current = self.map.owner_info(request.slot);
        let current = current.filter(|current| current.node == owner);
        let replicas = current.map(|current| current.replicas).unwrap_or_default();
        for &relay in replicas.as_slice() {
            if relay == owner || relay == self.local_node {
                continue;
            }
            // Two more hops are not worth trying once half the time is gone.
            if request.remaining() <= initial_timeout / 2 {
                break;
            }
            match self.send(&self.relays, relay, request).await {
                // Nothing was counted, so the next replica can try.
                Ok(ResponseBody::Failed(WireError::Overloaded { .. } | WireError::Unavailable))
                | Err(
                    ForwardError::Overloaded | ForwardError::NoAddress | ForwardError::NotSent(_),
                ) => {}
                // The relay may have forwarded it, so do not resend it, even if it is a check.
                Err(ForwardError::Lost) => {
                    return Err(ForwardError::InDoubt(client::Error::ConnectionLost));
                }
                result => return result,
            }
        }
        Err(error)
    }

    async fn send(
        &self,
        pool: &PeerPool,
        node: NodeId,
        request: &ForwardRequest,
    ) -> Result<ResponseBody, ForwardError> {
        let address = self.map.address(node).ok_or(ForwardError::NoAddress)?;
        let timeout = with_margin(request.remaining().min(MAX_RESPONSE_WAIT));
        let encoded = request.encoded.clone();
        let result = pool.request(node, address, encoded, timeout).await;
        if !matches!(
            result,
            Err(ForwardError::Overloaded | ForwardError::NotSent(_))
        ) {
            self.proxied
                .fetch_add(request.checks as u64, Ordering::Relaxed);
        }
        result
    }

    pub(super) fn log_unreachable(&self, owner: NodeId, checks: usize, error: &ForwardError) {
        let due = self.unreachable_log.lock().count(
            owner,
            checks as u64,
            clock::mono_now(),
            UNREACHABLE_LOG_INTERVAL,
        );
        if let Some(checks) = due {
            let cause = std::error::Error::source(error).map(tracing::field::display);
            tracing::warn!(
                peer = %owner, %error, cause, checks,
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
    /// [`WireError::Unavailable`] as soon as this node is partitioned or evicted.
    pub(super) fn watch_routes(
        self: &Arc<Self>,
        known_tag: u64,
        timeout: Duration,
    ) -> impl Future<Output = Result<ReplicaRoutes, WireError>> + Send + use<> {
        let this = Arc::clone(self);
        async move {
            let mut changes = this.subscribe();
            let mut timeout = pin!(tokio::time::sleep(with_margin(timeout)));
            loop {
                changes.borrow_and_update();
                if this.is_partitioned() || this.is_evicted() {
                    return Err(WireError::Unavailable);
                }
                if this.map.tag() != known_tag {
                    // A client without routes gets them immediately.
                    if known_tag != 0 {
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
            Ok(this.routes())
        }
    }

    pub(super) fn routes_debounce(&self) -> Duration {
        // This also counts requests that wait for a slot, but those are few and short-lived.
        let clients = u32::try_from(self.changes.receiver_count()).unwrap_or(u32::MAX);
        let scaled = (ROUTES_DEBOUNCE_PER_CLIENT * clients).min(MAX_ROUTES_DEBOUNCE);
        self.options.routes_debounce.max(scaled)
    }

    fn routes(&self) -> ReplicaRoutes {
        let snapshot = self.map.snapshot();
        let nodes = snapshot.nodes.iter().map(|(node, address)| RouteNode {
            node: node.0,
            address: address.to_string(),
        });
        let sets = snapshot.replica_sets.iter();
        ReplicaRoutes {
            tag: snapshot.tag,
            policies: snapshot.policy_hash,
            ipv6_prefix: *self.ipv6_prefix.lock(),
            nodes: nodes.collect(),
            sets: sets
                .map(|set| set.map(|index| index.unwrap_or(NO_INDEX)))
                .collect(),
            runs: snapshot.runs.clone(),
        }
    }
}

/// Marks an owner's decision as having passed through this node.
pub(super) fn mark_proxied(mut decision: WireDecision) -> WireDecision {
    if decision.source == WireSource::Owner {
        decision.source = WireSource::Proxied;
    }
    decision
}

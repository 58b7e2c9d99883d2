//! What the forwarding knows: the slot map, who waits for it to change, the connections to owners,
//! and what was counted.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::peers::{ForwardError, PeerPool};
use crate::client::RetryPolicy;
use crate::client::peer::PeerClientConfig;
use crate::client::peer_request::EncodedRequest;
use crate::engine::clock;
use crate::protocol::client::ResponseBody;
use crate::protocol::error::WireError;
use crate::routing::slot_map::{SlotMap, SlotRoute};
use crate::server::ServerLimits;
use crate::telemetry::NodeLogThrottle;
use crate::types::{Epoch, NodeId, Slot, SlotRecord, SlotSet};

/// Longest wait for an owner's answer, whatever the caller's deadline: an owner that takes longer is
/// as good as gone.
const MAX_RESPONSE_WAIT: Duration = Duration::from_secs(10);

/// When to come back after a slot had no owner for as long as was waited.
const NO_OWNER_RETRY_MS: u32 = 100;

/// When to come back after an owner's queue was full.
const QUEUE_FULL_RETRY_MS: u32 = 20;

/// Least time between two lines that say of one owner that it cannot be reached.
const UNREACHABLE_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// How long checks may be kept waiting, and how many, and whether they are sent again.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProxyOptions {
    /// For a slot that is sealed, or has no known owner, to get one. 250 ms: a hand-off's seal takes
    /// some milliseconds, and a caller's own deadline is seldom below it.
    pub(crate) owner_wait: Duration,
    /// For news, when a node that was named as the owner does not know of it yet.
    pub(crate) route_update_wait: Duration,
    /// For more changes, before a change of the routes is told to clients: a hand-off is many. Longer where
    /// there are many clients.
    pub(crate) routes_debounce: Duration,
    /// Most checks that wait for one owner, over all workers: one that is silent leaves room for others.
    pub(crate) max_checks_per_owner: usize,
    /// Whether a check is sent again whose connection was lost on its way. It may then be counted
    /// twice, which costs its key permits; commands are never sent again.
    pub(crate) resend_lost: RetryPolicy,
}

impl Default for ProxyOptions {
    fn default() -> Self {
        Self {
            owner_wait: Duration::from_millis(250),
            route_update_wait: Duration::from_millis(25),
            routes_debounce: Duration::from_millis(20),
            max_checks_per_owner: ServerLimits::default().max_deferred_per_owner(),
            resend_lost: RetryPolicy::AtLeastOnce,
        }
    }
}

/// What the forwarding has counted since the process began.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ProxyCounts {
    /// Checks and commands passed on to their owners.
    pub(crate) proxied: u64,
    /// Checks that another node passed on to this one in vain, and those that this one did.
    pub(crate) not_owner: u64,
    /// Checks that waited for a slot in vain.
    pub(crate) owner_wait_timeouts: u64,
}

/// See the module. One for all workers of a node.
#[derive(Debug)]
pub(crate) struct Forwarder {
    /// This node.
    pub(super) me: NodeId,
    map: SlotMap,
    /// Counts changes of the map and the gates; who waits is woken by it.
    pub(super) changes: watch::Sender<u64>,
    peers: PeerPool,
    /// To nodes that ask an owner for this one.
    relays: PeerPool,
    unanswered_log: Mutex<NodeLogThrottle>,
    proxied: AtomicU64,
    not_owner: AtomicU64,
    sealed_out: AtomicU64,
    /// The cluster has shut this node out: it neither grants nor can ask who does.
    pub(super) mark_evicted: AtomicBool,
    /// This node reaches none of the others: what it knows of owners may be old.
    pub(super) partitioned: AtomicBool,
    /// Slots of this node that it has long not been able to serve: checks do not wait for them.
    ownerless: Mutex<SlotSet>,
    pub(super) options: ProxyOptions,
}

impl Forwarder {
    /// The forwarding of node `me`, which knows of no other node and no owner yet. It connects to owners
    /// by the first setup, and by the second to nodes that are to ask an owner for it.
    pub(crate) fn new(
        me: NodeId,
        (peer, relay): (PeerClientConfig, PeerClientConfig),
        waits: ProxyOptions,
    ) -> Self {
        Self {
            me,
            map: SlotMap::new(me),
            changes: watch::Sender::new(0),
            peers: PeerPool::new(peer, waits.max_checks_per_owner),
            relays: PeerPool::new(relay, waits.max_checks_per_owner),
            unanswered_log: Mutex::default(),
            proxied: AtomicU64::new(0),
            not_owner: AtomicU64::new(0),
            sealed_out: AtomicU64::new(0),
            mark_evicted: AtomicBool::new(false),
            partitioned: AtomicBool::new(false),
            ownerless: Mutex::new(SlotSet::EMPTY),
            options: waits,
        }
    }

    /// The slot map, to read.
    pub(crate) const fn map(&self) -> &SlotMap {
        &self.map
    }

    /// Takes in chosen configurations. Who has become an owner lives.
    pub(crate) fn apply(&self, records: &[SlotRecord]) {
        if self.map().apply(records) {
            let owners: BTreeSet<NodeId> = records.iter().map(|it| it.chosen.owner).collect();
            for owner in owners {
                self.peers.reconnect_now(owner);
            }
            self.notify_changed();
        }
    }

    /// Says that a node can be reached, as far as this one knows.
    pub(crate) fn mark_reachable(&self, node: NodeId) {
        self.peers.reconnect_now(node);
        self.relays.reconnect_now(node);
    }

    /// Closes the connections that this thread has asked over, of which it needs none any more.
    pub(super) fn close_thread_connections(&self) {
        self.peers.leave();
        self.relays.leave();
    }

    /// Says where the nodes of the cluster are found, this one included. Connections to others are
    /// closed.
    pub(crate) fn set_nodes(&self, nodes: &[(NodeId, String)]) {
        if self.map().set_nodes(nodes) {
            let map = self.map();
            self.peers.retain(|node| map.address(node).is_some());
            self.relays.retain(|node| map.address(node).is_some());
            self.notify_changed();
        }
    }

    /// Sets the hash of the policy set in force, which clients learn with the routes.
    pub(crate) fn set_policies(&self, hash: u64) {
        if self.map().set_policy_hash(hash) {
            self.notify_changed();
        }
    }

    /// To be called after slots have begun to be served here, or ceased to: checks that wait for
    /// them look again.
    pub(crate) fn notify_changed(&self) {
        self.changes.send_modify(|n| *n = n.wrapping_add(1));
    }

    /// From now on every key is answered as one whose owner cannot be reached.
    pub(crate) fn mark_evicted(&self) {
        self.mark_evicted.store(true, Ordering::Release);
        self.notify_changed();
    }

    /// Says whether this node reaches none of the others. While it does not, clients are told no routes:
    /// others may have taken over what it still takes for its own, and tell them so.
    pub(crate) fn set_partitioned(&self, cut_off: bool) {
        if self.partitioned.swap(cut_off, Ordering::AcqRel) != cut_off {
            self.notify_changed();
        }
    }

    /// Says which slots have been without an owner for so long that no check is to wait for them.
    pub(crate) fn set_ownerless(&self, slots: SlotSet) {
        *self.ownerless.lock() = slots;
    }

    /// Whether [`Forwarder::set_ownerless`] named a slot, which is to be asked only if it is not served
    /// here.
    pub(super) fn is_ownerless(&self, slot: Slot) -> bool {
        self.ownerless.lock().contains(slot)
    }

    /// Whether [`Forwarder::shut_out`] was called.
    pub(super) fn is_evicted(&self) -> bool {
        self.mark_evicted.load(Ordering::Acquire)
    }

    /// What was counted.
    pub(crate) fn counts(&self) -> ProxyCounts {
        ProxyCounts {
            proxied: self.proxied.load(Ordering::Relaxed),
            not_owner: self.not_owner.load(Ordering::Relaxed),
            owner_wait_timeouts: self.sealed_out.load(Ordering::Relaxed),
        }
    }

    pub(super) fn route(&self, slot: Slot) -> SlotRoute {
        self.map.route(slot)
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// The answer to who asks this node for a slot of another one's.
    pub(super) fn not_owner(&self, slot: Slot) -> WireError {
        self.not_owner.fetch_add(1, Ordering::Relaxed);
        match self.map().owner_info(slot) {
            Some(owner) => WireError::NotOwner {
                slot: slot.number(),
                epoch: owner.epoch.counter,
                owner: owner.node.0,
            },
            None => sealed(),
        }
    }

    /// Takes in that another node answered `NotOwner`; whether it named an owner that is news.
    pub(super) fn learn(&self, slot: Slot, epoch: u64, owner: u128) -> bool {
        self.not_owner.fetch_add(1, Ordering::Relaxed);
        let epoch = Epoch {
            counter: epoch,
            node: NodeId(owner),
        };
        let is_news = self.map().apply_hint(slot, epoch);
        if is_news {
            self.notify_changed();
        }
        is_news
    }

    /// Asks a node; an answer comes a little before `left` is over, so that it can be passed on in
    /// time.
    pub(super) async fn ask(
        &self,
        node: NodeId,
        request: (EncodedRequest, usize),
        left: Duration,
    ) -> Result<ResponseBody, ForwardError> {
        self.ask_over(&self.peers, node, request, left).await
    }

    /// The same, but the node passes it on if it is not the owner.
    pub(super) async fn ask_relay(
        &self,
        node: NodeId,
        request: (EncodedRequest, usize),
        left: Duration,
    ) -> Result<ResponseBody, ForwardError> {
        self.ask_over(&self.relays, node, request, left).await
    }

    async fn ask_over(
        &self,
        peers: &PeerPool,
        node: NodeId,
        (request, checks): (EncodedRequest, usize),
        left: Duration,
    ) -> Result<ResponseBody, ForwardError> {
        let address = self.map().address(node).ok_or(ForwardError::NoAddress)?;
        let after = with_margin(left.min(MAX_RESPONSE_WAIT));
        let answer = peers.ask((node, address), request, after).await;
        if !matches!(
            answer,
            Err(ForwardError::Overloaded | ForwardError::NotSent(_))
        ) {
            let checks = u64::try_from(checks).unwrap_or(u64::MAX);
            self.proxied.fetch_add(checks, Ordering::Relaxed);
        }
        answer
    }

    /// Tells that a node could not answer so many checks.
    pub(super) fn unanswered(&self, node: NodeId, checks: usize, why: &ForwardError) {
        let checks = u64::try_from(checks).unwrap_or(u64::MAX);
        let (now, every) = (clock::mono_now(), UNREACHABLE_LOG_INTERVAL);
        let line = self.unanswered_log.lock().count(node, checks, now, every);
        if let Some(checks) = line {
            let cause = std::error::Error::source(why).map(tracing::field::display);
            tracing::warn!(
                peer = %node, %why, cause, checks,
                "owner cannot be reached; its keys are answered by on_failure"
            );
        }
    }

    /// Counts checks that waited in vain, and says what they are answered.
    pub(super) fn sealed_out(&self, checks: usize) -> WireError {
        let checks = u64::try_from(checks).unwrap_or(u64::MAX);
        self.sealed_out.fetch_add(checks, Ordering::Relaxed);
        sealed()
    }
}

/// A little less than `left`, so that what comes then can still be passed on before a caller's
/// deadline: a tenth less, but at most 50 ms.
pub(super) fn with_margin(left: Duration) -> Duration {
    let margin = (left / 10).clamp(Duration::from_millis(1), Duration::from_millis(50));
    left.saturating_sub(margin).max(Duration::from_millis(1))
}

const fn sealed() -> WireError {
    WireError::Overloaded {
        retry_ms: NO_OWNER_RETRY_MS,
    }
}

pub(super) const fn queue_full() -> WireError {
    WireError::Overloaded {
        retry_ms: QUEUE_FULL_RETRY_MS,
    }
}

//! Maintains the sessions with all peers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::admission::PeerAdmission;
use super::connector::ControlConnector;
use super::dial::{Handshaker, PeerDialError, PeerDialer, close};
use super::dial_failures::DialFailures;
use super::discovery::{Connectivity, discover_peers};
use super::event::PeerEvent;
use super::frame::PeerFrame;
use super::link::LinkDialer;
use super::listener::PeerListener;
use super::local::LocalPeer;
use super::rejections::RejectionKind;
use super::session::{
    ConnectionEvent, ControlSession, InboundControl, OutboundControl, SessionEvent,
};
use super::snapshot::SnapshotClient;
use crate::cluster::gossip::identity::Address;
use crate::cluster::gossip::roster::{MAX_NODES, Roster};
use crate::protocol::frame::encode;
use crate::protocol::peer::PeerRejection;
use crate::transport::tls::Credentials;
use crate::transport::{CertError, CloseCode};
use crate::types::NodeId;

/// Capacity of the event queue that all peers share: at most 16 MiB of 64 KiB frames. While it is
/// full, nothing is read from any peer.
const EVENT_QUEUE_CAPACITY: usize = 256;

/// Appended to the warning about an unreachable peer if no peer is reachable to supply new
/// addresses.
const ALL_MOVED_HINT: &str =
    "; if all nodes have new addresses, start one with --join and the addresses of the others";

/// The controller's end of all control connections. It must be used on a single tokio runtime.
#[derive(Debug)]
pub(crate) struct PeerNetwork {
    admission: Arc<PeerAdmission>,
    listener: Arc<PeerListener>,
    dialer: Arc<PeerDialer>,
    /// The address being dialled for each peer. Shared with [`SnapshotClient`]s.
    addresses: Arc<RwLock<BTreeMap<NodeId, Address>>>,
    peers: BTreeMap<NodeId, PeerState>,
    /// Events that [`PeerNetwork::next`] has not returned yet.
    ready: VecDeque<PeerEvent>,
    events_rx: mpsc::Receiver<ConnectionEvent>,
    events_tx: mpsc::Sender<ConnectionEvent>,
    connectivity: watch::Sender<Connectivity>,
    tasks: JoinSet<()>,
    discovery_task: Option<AbortHandle>,
}

#[derive(Debug, Default)]
struct PeerState {
    roster_address: Option<Address>,
    /// The address that it advertised when it was probed as a seed.
    discovered_address: Option<Address>,
    connector: Option<ControlConnector>,
    session: ControlSession,
    /// The last rejection that was reported, so that it is not reported again.
    last_rejection: Option<PeerRejection>,
    dial_failures: DialFailures,
}

impl PeerState {
    /// The address to dial. The peer's own word takes precedence, because the roster is stale if
    /// all nodes have moved.
    fn address(&self) -> Option<Address> {
        let advertised = self
            .session
            .inbound_identity()
            .map(|identity| &identity.address);
        advertised
            .or(self.discovered_address.as_ref())
            .or(self.roster_address.as_ref())
            .cloned()
    }
}

impl PeerNetwork {
    /// Creates a network without peers.
    ///
    /// # Errors
    /// Fails if the credentials are unusable.
    pub(crate) fn new(
        local: LocalPeer,
        roster: Roster,
        credentials: &Credentials,
    ) -> Result<Self, CertError> {
        let admission = PeerAdmission::new(local, roster);
        let (events_tx, events_rx) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let handshaker = Handshaker::new(credentials)?
            .with_source_ip(admission.local().source_ip)
            .with_inhibitor(admission.eviction_inhibitor());
        let dialer = PeerDialer::new(Arc::clone(&admission), handshaker);
        let listener = PeerListener::new(Arc::clone(&admission), events_tx.clone());
        Ok(Self {
            admission,
            listener: Arc::new(listener),
            dialer: Arc::new(dialer),
            addresses: Arc::default(),
            peers: BTreeMap::new(),
            ready: VecDeque::new(),
            events_rx,
            events_tx,
            connectivity: watch::Sender::new(Connectivity::Isolated),
            tasks: JoinSet::new(),
            discovery_task: None,
        })
    }

    /// The listener to which the QUIC server hands inbound peer connections.
    pub(crate) fn listener(&self) -> Arc<PeerListener> {
        Arc::clone(&self.listener)
    }

    /// Creates a link dialer with its own sockets, for use on another runtime.
    ///
    /// # Errors
    /// Fails if the credentials are unusable.
    pub(crate) fn link_dialer(&self, credentials: &Credentials) -> Result<LinkDialer, CertError> {
        let handshaker =
            Handshaker::new(credentials)?.with_source_ip(self.admission.local().source_ip);
        let dialer = PeerDialer::new(Arc::clone(&self.admission), handshaker);
        Ok(LinkDialer::new(dialer))
    }

    /// Creates a snapshot client for tasks on this runtime.
    pub(crate) fn snapshot_client(&self) -> SnapshotClient {
        SnapshotClient::new(Arc::clone(&self.dialer), Arc::clone(&self.addresses))
    }

    /// The number of rejected handshakes and protocol violations since the process started.
    pub(crate) fn rejected_count(&self) -> u64 {
        self.admission.counters().total()
    }

    /// Counts and logs a protocol violation. The log is throttled.
    pub(crate) fn report_violation(&self, peer: NodeId, reason: &str) {
        let counters = self.admission.counters();
        counters.record(RejectionKind::ProtocolViolation, &peer, reason);
    }

    /// Sets the roster that new connections are checked against. Existing connections stay open.
    pub(crate) fn set_roster(&self, roster: Roster) {
        self.admission.set_roster(roster);
    }

    /// Records that this node was evicted, so that it does not evict a clone of itself.
    pub(crate) fn mark_evicted(&self) {
        self.admission.eviction_inhibitor().mark_evicted();
    }

    /// Sets the peers to stay connected to, at most [`MAX_NODES`].
    ///
    /// A target with this node's address is skipped, because it can no longer be there. A peer that
    /// is not a target is still dialled back for as long as its inbound connection lasts.
    ///
    /// Must be called within the runtime.
    pub(crate) fn set_targets(&mut self, targets: Vec<(NodeId, Address)>) {
        if self.events_tx.is_closed() {
            return;
        }
        let local = &self.admission.local().identity;
        let is_other =
            |(node, address): &(NodeId, Address)| *node != local.node && *address != local.address;
        let targets = targets.into_iter().filter(is_other);
        let targets: BTreeMap<_, _> = targets.take(MAX_NODES).collect();
        let mut touched: BTreeSet<NodeId> = self.peers.keys().copied().collect();
        touched.extend(targets.keys());
        for node in touched {
            let address = targets.get(&node).cloned();
            let peer = self.peers.entry(node).or_default();
            if address.is_none() && peer.roster_address.is_some() {
                // It is no longer a member. If it disagrees, it will reconnect.
                peer.discovered_address = None;
                let mut events = Vec::new();
                peer.session.close(&mut events);
                peer.roster_address = None;
                self.emit(node, events);
            } else if peer.roster_address != address {
                // The roster's address is newer than the discovered one.
                peer.discovered_address = None;
                peer.roster_address = address;
            }
            self.update_connector(node);
        }
        self.update_connectivity();
    }

    /// Sets the seeds to probe while peers are missing. Names are resolved again on every attempt.
    ///
    /// Must be called within the runtime.
    pub(crate) fn set_seeds(&mut self, seeds: Vec<Address>) {
        if let Some(task) = self.discovery_task.take() {
            task.abort();
        }
        if !seeds.is_empty() {
            let discovery = discover_peers(
                Arc::clone(&self.dialer),
                seeds,
                self.connectivity.subscribe(),
                self.events_tx.clone(),
            );
            self.discovery_task = Some(self.tasks.spawn(discovery));
        }
    }

    /// The peers that have a session.
    pub(crate) fn connected(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.peers
            .iter()
            .filter(|(_, peer)| peer.session.is_established())
            .map(|(node, _)| *node)
    }

    /// The current round-trip time to each peer with an outbound connection.
    pub(crate) fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        self.peers
            .iter()
            .filter_map(|(node, peer)| Some((*node, peer.session.outbound()?.connection.rtt())))
            .collect()
    }

    /// Queues a frame, or drops it and returns `false` if there is no session. A full queue means
    /// that the peer has stopped reading, and ends the session.
    pub(crate) fn send(&mut self, to: NodeId, frame: &PeerFrame) -> bool {
        let session = self.peers.get(&to).map(|peer| &peer.session);
        let session = session.filter(|session| session.is_established());
        let Some(outbound) = session.and_then(ControlSession::outbound) else {
            return false;
        };
        let mut bytes = Vec::new();
        if let Err(error) = encode(frame, &mut bytes) {
            tracing::error!(%error, "a control frame exceeds the size limit; please report this");
            return false;
        }
        match outbound.queue.try_send(bytes) {
            Ok(()) => true,
            Err(TrySendError::Closed(_)) => false,
            Err(TrySendError::Full(_)) => {
                // Log only once: more frames arrive before the close is noticed.
                if outbound.connection.close_reason().is_none() {
                    tracing::warn!(
                        peer = %to,
                        "send queue to peer is full: the peer or the network is too slow; \
                         reconnecting"
                    );
                    close(&outbound.connection, CloseCode::SlowReader);
                }
                false
            }
        }
    }

    /// Sends a SWIM packet. Returns `false` if there is no outbound connection or the packet is too
    /// large.
    pub(crate) fn send_datagram(&self, to: NodeId, bytes: Vec<u8>) -> bool {
        let peer = self.peers.get(&to);
        let Some(outbound) = peer.and_then(|peer| peer.session.outbound()) else {
            return false;
        };
        let connection = &outbound.connection;
        let fits = connection.max_datagram_size().unwrap_or(0) >= bytes.len();
        fits && connection.send_datagram(Bytes::from(bytes)).is_ok()
    }

    /// Waits for the next event. Cancel safe.
    pub(crate) async fn next(&mut self) -> PeerEvent {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return event;
            }
            match self.events_rx.recv().await {
                Some(event) => self.on_connection_event(event),
                // The queue only closes in `shut_down`.
                None => std::future::pending().await,
            }
        }
    }

    /// Closes all connections, notifying the peers of the shutdown, and stops dialling and
    /// accepting.
    pub(crate) fn shut_down(&mut self) {
        self.tasks.abort_all();
        // The listener rejects peers once the queue is closed.
        self.events_rx.close();
        while self.events_rx.try_recv().is_ok() {}
        for (node, mut peer) in std::mem::take(&mut self.peers) {
            if let Some(outbound) = peer.session.outbound() {
                close(&outbound.connection, CloseCode::ShuttingDown);
            }
            let mut events = Vec::new();
            peer.session.close(&mut events);
            self.emit(node, events);
        }
        self.addresses.write().clear();
    }

    #[cfg(test)]
    pub(super) fn admission(&self) -> &PeerAdmission {
        &self.admission
    }

    /// Applies an event from a connection task, and queues the resulting [`PeerEvent`]s.
    fn on_connection_event(&mut self, event: ConnectionEvent) {
        self.reap_tasks();
        let mut events = Vec::new();
        let node = match event {
            ConnectionEvent::InboundConnected(inbound) => {
                let node = inbound.identity.node;
                self.on_inbound_connected(inbound, &mut events);
                node
            }
            ConnectionEvent::OutboundConnected {
                connector,
                outbound,
            } => {
                let node = outbound.identity.node;
                self.on_outbound_connected(connector, outbound, &mut events);
                node
            }
            ConnectionEvent::InboundClosed { id, from } => {
                if let Some(peer) = self.peers.get_mut(&from) {
                    peer.session.on_inbound_closed(id, &mut events);
                }
                from
            }
            ConnectionEvent::OutboundClosed { id, node } => {
                if let Some(peer) = self.peers.get_mut(&node) {
                    peer.session.on_outbound_closed(id, &mut events);
                }
                node
            }
            ConnectionEvent::Frame { id, from, frame } => {
                if let Some(peer) = self.peers.get_mut(&from) {
                    peer.session.on_frame(id, frame, &mut events);
                }
                return self.emit(from, events);
            }
            ConnectionEvent::DialFailed { node, error } => {
                self.on_dial_failed(node, error);
                node
            }
            ConnectionEvent::Discovered { identity } => {
                let node = identity.node;
                if self.has_capacity_for(node) {
                    self.peers.entry(node).or_default().discovered_address = Some(identity.address);
                }
                node
            }
            ConnectionEvent::Event(event) => return self.ready.push_back(event),
        };
        self.emit(node, events);
        self.update_connector(node);
    }

    fn on_inbound_connected(&mut self, inbound: InboundControl, events: &mut Vec<SessionEvent>) {
        let node = inbound.identity.node;
        if !self.has_capacity_for(node) {
            close(&inbound.connection, CloseCode::NotAdmitted);
            return;
        }
        let peer = self.peers.entry(node).or_default();
        peer.session.on_inbound_connected(inbound, events);
        if peer.session.outbound().is_none()
            && let Some(connector) = &peer.connector
        {
            connector.retry_now();
        }
    }

    fn on_outbound_connected(
        &mut self,
        connector: u64,
        outbound: OutboundControl,
        events: &mut Vec<SessionEvent>,
    ) {
        match self.peers.get_mut(&outbound.identity.node) {
            Some(peer) if peer.connector.as_ref().map(ControlConnector::id) == Some(connector) => {
                peer.last_rejection = None;
                peer.dial_failures = DialFailures::default();
                peer.session.on_outbound_connected(outbound, events);
            }
            // The connector was stopped after it connected.
            _ => close(&outbound.connection, CloseCode::Done),
        }
    }

    fn has_capacity_for(&self, node: NodeId) -> bool {
        self.peers.len() < MAX_NODES || self.peers.contains_key(&node)
    }

    fn reap_tasks(&mut self) {
        while let Some(ended) = self.tasks.try_join_next() {
            if let Err(error) = ended
                && error.is_panic()
            {
                tracing::error!(%error, "a peer connection task panicked; please report this");
            }
        }
    }

    /// Converts session events to [`PeerEvent`]s and queues them.
    fn emit(&mut self, node: NodeId, events: Vec<SessionEvent>) {
        let changed = events
            .iter()
            .any(|event| !matches!(event, SessionEvent::Frame(_)));
        for event in events {
            self.ready.push_back(match event {
                SessionEvent::Ended => PeerEvent::Disconnected { peer: node },
                SessionEvent::Established(peer) => PeerEvent::Connected { peer },
                SessionEvent::Frame(frame) => PeerEvent::Frame { from: node, frame },
            });
        }
        if changed {
            self.update_connectivity();
        }
    }

    /// Updates the connectivity, which decides how often seeds are probed.
    fn update_connectivity(&self) {
        let is_missing =
            |peer: &PeerState| peer.roster_address.is_some() && !peer.session.is_established();
        let connectivity = if self.connected().next().is_none() {
            Connectivity::Isolated
        } else if self.peers.values().any(is_missing) {
            Connectivity::Partial
        } else {
            Connectivity::Full
        };
        self.connectivity
            .send_if_modified(|current| std::mem::replace(current, connectivity) != connectivity);
    }

    fn on_dial_failed(&mut self, node: NodeId, error: PeerDialError) {
        let source = &error as &dyn std::error::Error;
        tracing::debug!(peer = %node, error = source, "failed to dial peer");
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        if let Some(advice) = peer.dial_failures.record(&error) {
            let is_isolated = *self.connectivity.borrow() == Connectivity::Isolated;
            let hint = if is_isolated { ALL_MOVED_HINT } else { "" };
            tracing::warn!(
                peer = %node,
                error = source,
                "peer unreachable; {advice}{hint}"
            );
        }
        // A discovered address gets one attempt. Discovery continues until all peers are connected.
        peer.discovered_address = None;
        let (reason, by_peer) = match error {
            PeerDialError::RejectedByPeer { reason, .. } => (reason, true),
            PeerDialError::PeerRejected { reason, .. } => (reason, false),
            _ => return,
        };
        if peer.last_rejection.as_ref() != Some(&reason) {
            peer.last_rejection = Some(reason.clone());
            self.ready.push_back(PeerEvent::Rejected {
                peer: node,
                reason,
                by_peer,
            });
        }
    }

    /// Starts, restarts or stops the peer's connector to match its current address.
    fn update_connector(&mut self, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        let address = peer.address();
        let has_failed = peer.dial_failures.count() > 0 || peer.last_rejection.is_some();
        // A working connection is kept even if the peer advertises another address.
        let may_replace = address.is_none() || peer.session.outbound().is_none();
        let is_outdated = |connector: &mut ControlConnector| {
            may_replace && address.as_ref() != Some(connector.address())
        };
        if let Some(connector) = peer.connector.take_if(is_outdated) {
            connector.stop();
            let mut events = Vec::new();
            peer.session.abandon_outbound(&mut events);
            self.emit(node, events);
        }
        if let Some(address) = address {
            self.ensure_connector(node, address);
            return;
        }
        self.addresses.write().remove(&node);
        // Discovery will find this peer again while some are missing. Keep its failure history
        // until then, so that warnings are not repeated, but never crowd out new peers.
        let keep_history = has_failed
            && self.peers.len() < MAX_NODES / 2
            && *self.connectivity.borrow() != Connectivity::Full;
        if !keep_history {
            self.peers.remove(&node);
        }
    }

    fn ensure_connector(&mut self, node: NodeId, address: Address) {
        if let Some(peer) = self.peers.get_mut(&node)
            && peer.connector.is_none()
        {
            peer.connector = Some(ControlConnector::spawn(
                &mut self.tasks,
                Arc::clone(&self.dialer),
                node,
                address.clone(),
                self.events_tx.clone(),
            ));
            self.addresses.write().insert(node, address);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::cluster::gossip::identity::MemberId;
    use crate::cluster::peer::dial_failures::FAILURES_BEFORE_WARNING;
    use crate::cluster::peer::tests::{TestNode, connected_pair, free_address};
    use crate::transport::certs::CertificateAuthority;
    use crate::types::BootCounter;

    fn discovered(node: NodeId, address: &Address) -> ConnectionEvent {
        let identity = MemberId::new(node, address.clone(), BootCounter(1));
        ConnectionEvent::Discovered { identity }
    }

    #[tokio::test]
    async fn a_target_at_the_local_address_is_skipped() {
        let authority = CertificateAuthority::create("test").unwrap();
        let mut one = TestNode::start(&authority, 1);
        let target = (NodeId(3), one.address.clone());
        one.with_network(|net| net.set_targets(vec![target])).await;
        assert!(one.with_network(|net| net.peers.is_empty()).await);
    }

    #[tokio::test]
    async fn a_wrong_discovered_address_falls_back_to_the_roster() {
        let authority = CertificateAuthority::create("test").unwrap();
        let mut one = TestNode::start(&authority, 1);
        let two = TestNode::start(&authority, 2);
        let three = TestNode::start(&authority, 3);
        let targets = vec![(NodeId(2), two.address.clone())];
        let wrong = three.address.clone();
        one.with_network(move |net| {
            net.set_targets(targets);
            net.on_connection_event(discovered(NodeId(2), &wrong));
            let connector = net.peers[&NodeId(2)].connector.as_ref();
            assert_eq!(connector.unwrap().address(), &wrong);
        })
        .await;
        assert_eq!(one.describe_next().await, "connected 2");
    }

    #[tokio::test]
    async fn dial_failures_accumulate_for_a_peer_known_only_from_discovery() {
        let authority = CertificateAuthority::create("test").unwrap();
        let isolated = TestNode::start(&authority, 4);
        let (mut connected, two) = connected_pair(&authority).await;
        // Node 3 is missing, so discovery runs on the connected node too.
        let targets = vec![(two.id, two.address.clone()), (NodeId(3), free_address())];
        connected.with_network(|net| net.set_targets(targets)).await;
        for mut one in [isolated, connected] {
            let (node, address) = (NodeId(5), free_address());
            one.with_network(move |net| {
                for failures in 1..=FAILURES_BEFORE_WARNING {
                    net.on_connection_event(discovered(node, &address));
                    assert!(net.peers[&node].connector.is_some());
                    let error = PeerDialError::Timeout {
                        address: address.clone(),
                        ip: Ipv4Addr::LOCALHOST.into(),
                    };
                    net.on_connection_event(ConnectionEvent::DialFailed { node, error });
                    let peer = &net.peers[&node];
                    assert!(peer.connector.is_none(), "a dead address is redialled");
                    assert_eq!(peer.dial_failures.count(), failures);
                }
            })
            .await;
        }
    }

    #[tokio::test]
    async fn a_rejection_is_reported_once_and_is_not_a_dial_failure() {
        let authority = CertificateAuthority::create("test").unwrap();
        let mut one = TestNode::start(&authority, 1);
        let (node, address) = (NodeId(2), free_address());
        one.with_network(move |net| {
            for _ in 0..2 {
                net.on_connection_event(discovered(node, &address));
                let error = PeerDialError::RejectedByPeer {
                    address: address.clone(),
                    reason: PeerRejection::Removed { node: 1 },
                };
                net.on_connection_event(ConnectionEvent::DialFailed { node, error });
                assert_eq!(net.peers[&node].dial_failures.count(), 0);
                assert_eq!(net.ready.len(), 1);
            }
        })
        .await;
    }
}

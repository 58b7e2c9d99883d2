//! Maintains the control connections with all peers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;
use ratelimit_core::api::CertError;
use ratelimit_core::protocol::frame::encode;
use ratelimit_core::protocol::peer::HelloRejection;
use ratelimit_core::types::NodeId;
use ratelimit_transport::CloseCode;
use ratelimit_transport::tls::Credentials;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::connector::Connector;
use super::dial::{PeerDialError, PeerDialer};
use super::dial_failures::DialFailures;
use super::discovery::{Connectivity, discover_peers};
use super::event::{ConnectionEvent, ConnectorEvent, ControlConnection, Datagram, PeerEvent};
use super::frame::PeerFrame;
use super::link::{Link, close};
use super::listener::PeerListener;
use super::local::LocalPeer;
use super::rejections::LogTopic;
use super::snapshot::SnapshotClient;
use super::verifier::PeerVerifier;
use super::watchdog::elicit_ack;
use crate::gossip::identity::{Address, MemberId};
use crate::gossip::roster::{MAX_NODES, Roster};

/// Capacity of the event queue that all peers share: at most 16 MiB of 64 KiB frames. While it is
/// full, no frame is read from any peer.
const EVENT_QUEUE_CAPACITY: usize = 256;

/// Appended to the warning about an unreachable peer if no peer is reachable to supply new
/// addresses.
const ALL_MOVED_HINT: &str =
    "; if all nodes have new addresses, start one with --join and the addresses of the others";

/// The controller's end of all control connections. It must be used on a single tokio runtime.
#[derive(Debug)]
pub(crate) struct PeerNetwork {
    verifier: Arc<PeerVerifier>,
    listener: Arc<PeerListener>,
    dialer: Arc<PeerDialer>,
    /// The address being dialled for each peer. Shared with [`SnapshotClient`]s.
    addresses: Arc<RwLock<BTreeMap<NodeId, Address>>>,
    peers: BTreeMap<NodeId, PeerState>,
    /// Events that [`PeerNetwork::next`] has not returned yet.
    ready: VecDeque<PeerEvent>,
    events_rx: mpsc::Receiver<ConnectionEvent>,
    events_tx: mpsc::Sender<ConnectionEvent>,
    /// Gossip has a queue of its own. With a slow disk, a frame can wait for a minute, and a node
    /// that answered a probe so late would be declared down.
    datagrams_rx: mpsc::Receiver<Datagram>,
    datagrams_tx: mpsc::Sender<Datagram>,
    connectivity: watch::Sender<Connectivity>,
    /// See [`Self::set_newcomer`].
    is_newcomer: bool,
    discovery: JoinSet<()>,
}

#[derive(Debug, Default)]
struct PeerState {
    roster_address: Option<Address>,
    /// The address that the peer itself last gave, until a dial fails. It takes precedence, because
    /// the roster is stale if all nodes have moved.
    advertised_address: Option<Address>,
    connector: Option<Connector>,
    connection: Option<ControlConnection>,
    /// The last rejection that was reported, so that it is not reported again.
    last_rejection: Option<HelloRejection>,
    dial_failures: DialFailures,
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
        let verifier = PeerVerifier::new(local, roster);
        let (events_tx, events_rx) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let (datagrams_tx, datagrams_rx) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let dialer = PeerDialer::new(Arc::clone(&verifier), credentials)?;
        let listener = PeerListener::new(Arc::clone(&verifier), events_tx.clone());
        Ok(Self {
            verifier,
            listener: Arc::new(listener),
            dialer: Arc::new(dialer),
            addresses: Arc::default(),
            peers: BTreeMap::new(),
            ready: VecDeque::new(),
            events_rx,
            events_tx,
            datagrams_rx,
            datagrams_tx,
            connectivity: watch::Sender::new(Connectivity::Isolated),
            is_newcomer: false,
            discovery: JoinSet::new(),
        })
    }

    /// What new connections are checked against, and told.
    pub(crate) fn verifier(&self) -> &PeerVerifier {
        &self.verifier
    }

    /// The listener to which the QUIC server hands inbound peer connections.
    pub(crate) fn listener(&self) -> Arc<PeerListener> {
        Arc::clone(&self.listener)
    }

    /// The dialer of this runtime's control and snapshot connections.
    pub(crate) fn dialer(&self) -> Arc<PeerDialer> {
        Arc::clone(&self.dialer)
    }

    /// Creates a dialer with its own sockets, for use on another runtime.
    ///
    /// # Errors
    /// Fails if the credentials are unusable.
    pub(crate) fn new_dialer(&self, credentials: &Credentials) -> Result<PeerDialer, CertError> {
        PeerDialer::new(Arc::clone(&self.verifier), credentials)
    }

    /// Creates a snapshot client for tasks on this runtime.
    pub(crate) fn snapshot_client(&self) -> SnapshotClient {
        SnapshotClient::new(Arc::clone(&self.dialer), Arc::clone(&self.addresses))
    }

    /// Counts and logs a protocol violation. The log is throttled.
    pub(crate) fn report_violation(&self, peer: NodeId, reason: &str) {
        let counters = self.verifier.counters();
        counters.record(LogTopic::ProtocolViolation, &peer, reason);
    }

    /// Sets the peers to stay connected to, at most [`MAX_NODES`].
    ///
    /// A target with this node's address is skipped, because it can no longer be there. A peer that
    /// is not a target may still connect, but is forgotten when it becomes unreachable.
    ///
    /// Must be called within the runtime.
    pub(crate) fn set_targets(&mut self, targets: Vec<(NodeId, Address)>) {
        if self.events_tx.is_closed() {
            return;
        }
        let local = &self.verifier.local().identity;
        let is_other =
            |(node, address): &(NodeId, Address)| *node != local.node && *address != local.address;
        let targets: BTreeMap<_, _> = targets
            .into_iter()
            .filter(is_other)
            .take(MAX_NODES)
            .collect();

        for node in targets.keys() {
            self.peers.entry(*node).or_default();
        }
        for node in self.peers.keys().copied().collect::<Vec<_>>() {
            let peer = self.peer_mut(node);
            let address = targets.get(&node);
            if peer.roster_address.as_ref() != address {
                // The roster's address is now the newer one.
                peer.advertised_address = None;
                peer.roster_address = address.cloned();
                self.update_connector(node);
            }
        }
        self.update_connectivity();
    }

    /// Says whether this node has yet to hear from an established member. Until then it counts as
    /// isolated, or two new nodes that had found only each other would never look any further.
    pub(crate) fn set_newcomer(&mut self, is_newcomer: bool) {
        if std::mem::replace(&mut self.is_newcomer, is_newcomer) != is_newcomer {
            self.update_connectivity();
        }
    }

    /// Sets the seeds to probe while peers are missing. Names are resolved again on every attempt.
    ///
    /// Must be called within the runtime.
    pub(crate) fn set_seeds(&mut self, seeds: Vec<Address>) {
        self.discovery = JoinSet::new();
        if !seeds.is_empty() {
            let discovery = discover_peers(
                Arc::clone(&self.dialer),
                seeds,
                self.connectivity.subscribe(),
                self.events_tx.clone(),
            );
            self.discovery.spawn(discovery);
        }
    }

    /// The current round-trip time to each connected peer.
    pub(crate) fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        let round_trip = |node| Some((node, self.connection(node)?.connection.rtt()));
        self.peers.keys().copied().filter_map(round_trip).collect()
    }

    /// Queues a frame, or drops it and returns `false` if the peer is not connected. A full queue
    /// means that the peer has stopped reading, and closes the connection.
    pub(crate) fn send(&self, to: NodeId, frame: &PeerFrame) -> bool {
        let Some(control) = self.connection(to) else {
            return false;
        };
        let mut bytes = Vec::new();
        if let Err(error) = encode(frame, &mut bytes) {
            tracing::error!(%error, "a control frame exceeds the size limit; please report this");
            return false;
        }
        match control.queue.try_send(bytes) {
            Ok(()) => true,
            Err(TrySendError::Closed(_)) => false,
            Err(TrySendError::Full(_)) => {
                // Log only once: more frames arrive before the close is noticed.
                if control.connection.close_reason().is_none() {
                    tracing::warn!(
                        peer = %to,
                        "send queue to peer is full: the peer or the network is too slow; \
                         reconnecting"
                    );
                    close(&control.connection, CloseCode::SlowReader);
                }
                false
            }
        }
    }

    /// Sends a SWIM packet. Returns `false` if the peer is not connected or the packet is too
    /// large.
    pub(crate) fn send_datagram(&self, to: NodeId, bytes: Vec<u8>) -> bool {
        let Some(ControlConnection { connection, .. }) = self.connection(to) else {
            return false;
        };
        let fits = connection.max_datagram_size().unwrap_or(0) >= bytes.len();
        fits && connection.send_datagram(Bytes::from(bytes)).is_ok()
    }

    /// Waits for the next event. Cancel safe.
    pub(crate) async fn next(&mut self) -> PeerEvent {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return event;
            }
            tokio::select! {
                biased;
                Some(event) = self.events_rx.recv() => self.on_connection_event(event),
                Some(datagram) = self.datagrams_rx.recv() => return PeerEvent::Datagram(datagram),
            }
        }
    }

    /// Returns a datagram ahead of the other events, which [`Self::next`] would return first.
    pub(crate) fn take_datagram(&mut self) -> Option<Datagram> {
        self.datagrams_rx.try_recv().ok()
    }

    /// Closes all connections, notifying the peers of the shutdown, and stops dialling and
    /// accepting.
    pub(crate) fn shut_down(&mut self) {
        self.discovery.abort_all();
        // The listener rejects peers once the queue is closed.
        self.events_rx.close();
        while self.events_rx.try_recv().is_ok() {}
        for (node, peer) in std::mem::take(&mut self.peers) {
            if let Some(control) = peer.connection {
                close(&control.connection, CloseCode::ShuttingDown);
                self.ready.push_back(PeerEvent::Disconnected { peer: node });
            }
        }
        self.addresses.write().clear();
    }

    pub(crate) fn connected(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.peers
            .keys()
            .copied()
            .filter(|node| self.connection(*node).is_some())
    }

    /// The incarnation of `node` that is connected.
    pub(crate) fn identity(&self, node: NodeId) -> Option<&MemberId> {
        self.connection(node).map(|control| &control.peer)
    }

    fn connection(&self, node: NodeId) -> Option<&ControlConnection> {
        self.peers.get(&node)?.connection.as_ref()
    }

    fn connector(&self, node: NodeId) -> Option<&Connector> {
        self.peers.get(&node)?.connector.as_ref()
    }

    fn peer_mut(&mut self, node: NodeId) -> &mut PeerState {
        self.peers.entry(node).or_default()
    }

    /// Applies an event from a connection task, and queues the resulting [`PeerEvent`]s.
    fn on_connection_event(&mut self, event: ConnectionEvent) {
        match event {
            ConnectionEvent::Contact { peer, inbound } => self.on_contact(peer, inbound),
            ConnectionEvent::Connector { node, id, event } => {
                // The controller was told that a stopped connector's connection has closed (R6).
                if self.connector(node).map(Connector::id) == Some(id) {
                    self.on_connector_event(node, event);
                }
            }
            ConnectionEvent::Event(event) => self.ready.push_back(event),
        }
    }

    fn on_contact(&mut self, peer: MemberId, inbound: Option<Link>) {
        let node = peer.node;
        if self.peers.len() >= MAX_NODES && !self.peers.contains_key(&node) {
            // A peer without a connector is only remembered so that its warnings are not repeated.
            self.peers.retain(|_, state| state.connector.is_some());
            if self.peers.len() >= MAX_NODES {
                return;
            }
        }

        // Ignore an earlier incarnation of a connected peer, and make way for a later one.
        match self
            .connection(node)
            .map(|control| control.peer.boot_counter)
        {
            Some(connected) if connected > peer.boot_counter => return,
            Some(connected) if connected < peer.boot_counter => self.stop_connector(node),
            Some(_) | None => {}
        }

        // The peer may be dialling because it has given up a connection that still looks open here.
        if let Some(control) = self.connection(node) {
            elicit_ack(&control.connection);
        }

        self.peer_mut(node).advertised_address = Some(peer.address);
        self.update_connector(node);
        if let Some(connector) = self.connector(node) {
            connector.on_contact(inbound);
        }
    }

    fn on_connector_event(&mut self, node: NodeId, event: ConnectorEvent) {
        match event {
            ConnectorEvent::Frame(frame) => {
                self.ready.push_back(PeerEvent::Frame { from: node, frame });
            }
            ConnectorEvent::Connected(control) => {
                let peer = control.peer.clone();
                self.ready.push_back(PeerEvent::Connected { peer });
                let state = self.peer_mut(node);
                state.connection = Some(control);
                state.last_rejection = None;
                state.dial_failures = DialFailures::default();
                self.update_connectivity();
            }
            ConnectorEvent::Disconnected => {
                // The peer's last datagram may say that it is leaving.
                while let Some(datagram) = self.take_datagram() {
                    self.ready.push_back(PeerEvent::Datagram(datagram));
                }
                self.disconnect(node);
                self.update_connector(node);
            }
            ConnectorEvent::DialFailed(error) => {
                self.on_dial_failed(node, error);
                self.update_connector(node);
            }
        }
    }

    fn disconnect(&mut self, node: NodeId) {
        if self.peer_mut(node).connection.take().is_some() {
            self.ready.push_back(PeerEvent::Disconnected { peer: node });
            self.update_connectivity();
        }
    }

    /// Updates the connectivity, which decides how often seeds are probed.
    fn update_connectivity(&self) {
        let is_missing =
            |peer: &PeerState| peer.roster_address.is_some() && peer.connection.is_none();
        let connectivity = if self.is_newcomer || self.connected().next().is_none() {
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
        let is_isolated = self.connected().next().is_none();
        let peer = self.peer_mut(node);
        if let Some(advice) = peer.dial_failures.record(&error) {
            // A failed connection shows that something answers at the old address.
            let has_answered = matches!(error, PeerDialError::ConnectionFailed { .. });
            let may_have_moved = is_isolated && !has_answered;
            let hint = if may_have_moved { ALL_MOVED_HINT } else { "" };
            tracing::warn!(
                peer = %node,
                error = source,
                "peer unreachable; {advice}{hint}"
            );
        }
        // An advertised address gets one attempt. A peer that is up will make contact again.
        peer.advertised_address = None;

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
        let peer = self.peer_mut(node);
        let address = peer
            .advertised_address
            .as_ref()
            .or(peer.roster_address.as_ref());
        let Some(address) = address.cloned() else {
            // The peer is not a member. If it considers itself one, it will make contact.
            return self.stop_connector(node);
        };
        // A working connection is kept even if the peer's address has changed.
        if peer.connection.is_none()
            && peer.connector.as_ref().map(Connector::address) != Some(&address)
        {
            self.addresses.write().insert(node, address.clone());
            let dialer = Arc::clone(&self.dialer);
            let events = self.events_tx.clone();
            let datagrams = self.datagrams_tx.clone();
            let connector = Connector::spawn(dialer, node, address, events, datagrams);
            self.peer_mut(node).connector = Some(connector);
        }
    }

    fn stop_connector(&mut self, node: NodeId) {
        self.peer_mut(node).connector = None;
        self.addresses.write().remove(&node);
        self.disconnect(node);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use ratelimit_core::types::BootCounter;
    use ratelimit_transport::certs::CertificateAuthority;

    use super::*;
    use crate::peer::dial_failures::FAILURES_BEFORE_WARNING;
    use crate::peer::tests::{TestNode, connected_pair, free_address};

    fn discovered(node: NodeId, address: &Address) -> ConnectionEvent {
        let peer = MemberId::new(node, address.clone(), BootCounter(1));
        let inbound = None;
        ConnectionEvent::Contact { peer, inbound }
    }

    fn report(net: &mut PeerNetwork, node: NodeId, event: ConnectorEvent) {
        let id = net.connector(node).unwrap().id();
        net.on_connection_event(ConnectionEvent::Connector { node, id, event });
    }

    #[tokio::test]
    async fn frames_of_an_earlier_incarnation_are_dropped() {
        let authority = CertificateAuthority::create("test").unwrap();
        let (mut one, two) = connected_pair(&authority).await;
        let node = two.id;
        let address = two.address.clone();
        one.with_network(move |net| {
            let id = net.connector(node).unwrap().id();
            let peer = MemberId::new(node, address, BootCounter(2));
            let inbound = None;
            net.on_connection_event(ConnectionEvent::Contact { peer, inbound });
            let event = ConnectorEvent::Frame(PeerFrame::RosterDigest(1));
            net.on_connection_event(ConnectionEvent::Connector { node, id, event });
            let ready = net.ready.make_contiguous();
            assert!(matches!(ready, [PeerEvent::Disconnected { .. }]));
            assert!(!net.send(node, &PeerFrame::RosterDigest(2)));
        })
        .await;
    }

    #[tokio::test]
    async fn a_malformed_frame_closes_only_its_connection() {
        let authority = CertificateAuthority::create("test").unwrap();
        let (mut one, two) = connected_pair(&authority).await;
        let mut events = std::mem::replace(&mut one.events, mpsc::channel(1).1);
        tokio::spawn(async move { while events.recv().await.is_some() {} });
        let garbage: [&[u8]; 3] = [&[0xff; 4], &[1, 0, 0, 0, 0xff], &[3, 0, 0, 0, 2, 1, 1]];
        for (n, bytes) in (1_u8..).zip(garbage) {
            let mut faulty = TestNode::start(&authority, u128::from(n) + 2);
            let targets = vec![(one.id, one.address.clone())];
            faulty.with_network(|net| net.set_targets(targets)).await;
            assert_eq!(faulty.describe_next().await, "connected 1");
            let connection = faulty.with_network(move |net| {
                let control = net.connection(NodeId(1)).unwrap();
                control.queue.try_send(bytes.to_vec()).unwrap();
                control.connection.clone()
            });
            let reason = connection.await.closed().await.to_string();
            assert!(reason.contains("invalid frame"), "{reason}");
            assert_eq!(one.rejections(LogTopic::Malformed).await, u64::from(n));
        }
        let frame = PeerFrame::RosterDigest(1);
        assert!(one.with_network(move |net| net.send(two.id, &frame)).await);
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
            let node = NodeId(5);
            let address = free_address();
            one.with_network(move |net| {
                for failures in 1..=FAILURES_BEFORE_WARNING {
                    net.on_connection_event(discovered(node, &address));
                    assert!(net.peers[&node].connector.is_some());
                    let error = PeerDialError::Timeout {
                        address: address.clone(),
                        ip: Ipv4Addr::LOCALHOST.into(),
                    };
                    report(net, node, ConnectorEvent::DialFailed(error));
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
        let node = NodeId(2);
        let address = free_address();
        one.with_network(move |net| {
            for _ in 0..2 {
                net.on_connection_event(discovered(node, &address));
                let error = PeerDialError::RejectedByPeer {
                    address: address.clone(),
                    reason: HelloRejection::Removed { node: NodeId(1) },
                };
                report(net, node, ConnectorEvent::DialFailed(error));
                assert_eq!(net.peers[&node].dial_failures.count(), 0);
                assert_eq!(net.ready.len(), 1);
            }
        })
        .await;
    }
}

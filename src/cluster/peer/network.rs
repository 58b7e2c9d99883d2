//! The control thread's end of all connections to other nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::admission::PeerAdmission;
use super::arrivals::PeerState;
use super::dial::{Handshaker, PeerDialer, close};
use super::discovery::{Connectivity, discover_peers};
use super::event::PeerEvent;
use super::frame::PeerFrame;
use super::link::LinkDialer;
use super::listener::PeerListener;
use super::local::LocalPeer;
use super::rejections::RejectionKind;
use super::session::{ConnectionEvent, ControlSession};
use super::snapshot::SnapshotClient;
use crate::cluster::gossip::identity::Address;
use crate::cluster::gossip::roster::{MAX_NODES, Roster};
use crate::protocol::frame::encode;
use crate::transport::tls::Credentials;
use crate::transport::{CertError, CloseCode};
use crate::types::NodeId;

/// Things that wait for the control thread, of all peers together: with frames of 64 KiB at most
/// 16 MiB. When it is full, nothing more is read from any peer.
const EVENT_QUEUE_CAPACITY: usize = 256;

/// See the room. Everything is done on the runtime that it is used on.
#[derive(Debug)]
pub(crate) struct PeerNetwork {
    pub(super) admission: Arc<PeerAdmission>,
    pub(super) dialer: Arc<PeerDialer>,
    pub(super) addresses: Arc<RwLock<BTreeMap<NodeId, Address>>>,
    pub(super) peers: BTreeMap<NodeId, PeerState>,
    pub(super) ready: VecDeque<PeerEvent>,
    events_rx: mpsc::Receiver<ConnectionEvent>,
    pub(super) events_tx: mpsc::Sender<ConnectionEvent>,
    pub(super) connectivity: watch::Sender<Connectivity>,
    pub(super) tasks: JoinSet<()>,
    discovery_task: Option<AbortHandle>,
}

impl PeerNetwork {
    /// A node that talks to nobody yet.
    ///
    /// # Errors
    /// [`CertError`], if the credentials cannot be used.
    pub(crate) fn new(
        own: LocalPeer,
        roster: Roster,
        credentials: &Credentials,
    ) -> Result<Self, CertError> {
        let admission = PeerAdmission::new(own, roster);
        let (arrive, arrivals) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let caller = Handshaker::new(credentials)?
            .from(admission.local.source_ip)
            .with_inhibitor(&admission.eviction_inhibitor);
        let dialer = PeerDialer {
            admission: Arc::clone(&admission),
            handshaker: caller,
        };
        Ok(Self {
            admission,
            dialer: Arc::new(dialer),
            addresses: Arc::default(),
            peers: BTreeMap::new(),
            ready: VecDeque::new(),
            events_rx: arrivals,
            events_tx: arrive,
            connectivity: watch::Sender::new(Connectivity::Isolated),
            tasks: JoinSet::new(),
            discovery_task: None,
        })
    }

    /// The door through which the workers let other nodes in, for `Server::open_to_peers`.
    pub(crate) fn listener(&self) -> Arc<PeerListener> {
        let admission = Arc::clone(&self.admission);
        Arc::new(PeerListener::new(admission, self.events_tx.clone()))
    }

    /// Dials links, on whatever runtime it is used on, and on that one alone.
    ///
    /// # Errors
    /// [`CertError`], if the credentials cannot be used.
    pub(crate) fn link_dialer(&self, credentials: &Credentials) -> Result<LinkDialer, CertError> {
        let caller = Handshaker::new(credentials)?.from(self.admission.local.source_ip);
        let admission = Arc::clone(&self.admission);
        Ok(LinkDialer::new(PeerDialer {
            admission,
            handshaker: caller,
        }))
    }

    /// Opens bulk streams; for the tasks of this runtime.
    pub(crate) fn snapshot_client(&self) -> SnapshotClient {
        SnapshotClient {
            dialer: Arc::clone(&self.dialer),
            addresses: Arc::clone(&self.addresses),
        }
    }

    /// How many were not let in, or were cut off, since the process began.
    pub(crate) fn rejected_count(&self) -> u64 {
        self.admission.counters.total()
    }

    /// Counts that a peer sent what cannot be, and logs it unless another such line was a moment ago.
    pub(crate) fn report_violation(&self, peer: NodeId, reason: &str) {
        let counters = &self.admission.counters;
        counters.record(RejectionKind::ProtocolViolation, &peer, reason);
    }

    /// By whom nodes are judged from now on; connections that there are stay.
    pub(crate) fn set_roster(&self, roster: Roster) {
        self.admission.set_roster(roster);
    }

    /// This node grants nothing any more: another one that runs on a copy of its data directory may.
    pub(crate) fn mark_evicted(&self) {
        self.admission.eviction_inhibitor.mark_evicted();
    }

    /// Which nodes to keep a connection to, at most [`MAX_NODES`]. One that was where this node is now has
    /// gone, and is not looked for. A node that connects by itself is
    /// dialled back without being named here, as long as its connection lasts.
    ///
    /// Must be called inside the runtime.
    pub(crate) fn set_targets(&mut self, targets: Vec<(NodeId, Address)>) {
        if self.events_tx.is_closed() {
            return;
        }
        let own = &self.admission.local.identity;
        let others =
            |(node, address): &(NodeId, Address)| *node != own.node && *address != own.address;
        let targets = targets.into_iter().filter(others);
        let targets: BTreeMap<_, _> = targets.take(MAX_NODES).collect();
        let mut touched: BTreeSet<NodeId> = self.peers.keys().copied().collect();
        touched.extend(targets.keys());
        for node in touched {
            let wanted = targets.get(&node).cloned();
            let peer = self.peers.entry(node).or_default();
            if wanted.is_none() && peer.roster_address.is_some() {
                // It is of the cluster no more; if it thinks otherwise, it comes again.
                peer.discovered_address = None;
                let mut turns = Vec::new();
                peer.session.close(&mut turns);
                peer.roster_address = None;
                self.emit(node, turns);
            } else if peer.roster_address != wanted {
                // The roster has learned it since a seed was asked.
                peer.discovered_address = None;
                peer.roster_address = wanted;
            }
            self.update_connector(node);
        }
        self.update_connectivity();
    }

    /// Where to look for other nodes while there is no session with any, and less often while some are
    /// missing. Names are resolved anew at every attempt, all their addresses.
    ///
    /// Must be called inside the runtime.
    pub(crate) fn set_seeds(&mut self, seeds: Vec<Address>) {
        if let Some(seeking) = self.discovery_task.take() {
            seeking.abort();
        }
        if !seeds.is_empty() {
            let seek = discover_peers(
                Arc::clone(&self.dialer),
                seeds,
                self.connectivity.subscribe(),
                self.events_tx.clone(),
            );
            self.discovery_task = Some(self.tasks.spawn(seek));
        }
    }

    /// The nodes that there is a session with.
    pub(crate) fn connected(&self) -> impl Iterator<Item = NodeId> + '_ {
        let on = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.session.is_established());
        on.map(|(node, _)| *node)
    }

    /// How long a packet to each node and back takes now, of all that are reached.
    pub(crate) fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        let reached = self.peers.iter();
        let reached = reached.filter_map(|(node, peer)| Some((node, peer.session.outgoing()?)));
        reached
            .map(|(node, it)| (*node, it.connection.rtt()))
            .collect()
    }

    /// Queues a frame for a peer; `false` if there is no session, and the frame is lost. A queue that
    /// is full ends the session: the peer does not read.
    pub(crate) fn send(&mut self, to: NodeId, frame: &PeerFrame) -> bool {
        let session = self.peers.get(&to).map(|peer| &peer.session);
        let session = session.filter(|session| session.is_established());
        let Some(outgoing) = session.and_then(ControlSession::outgoing) else {
            return false;
        };
        let mut bytes = Vec::new();
        if let Err(error) = encode(frame, &mut bytes) {
            tracing::error!(%error, "a frame for another node is too long; please report this");
            return false;
        }
        match outgoing.queue.try_send(bytes) {
            Ok(()) => true,
            Err(TrySendError::Closed(_)) => false,
            Err(TrySendError::Full(_)) => {
                // More frames come before the end of the connection is noticed.
                if outgoing.connection.close_reason().is_none() {
                    tracing::warn!(
                        peer = %to,
                        "what a peer is sent piles up: it, or the path to it, is too slow; connecting anew"
                    );
                    close(&outgoing.connection, CloseCode::SlowReader);
                }
                false
            }
        }
    }

    /// Sends gossip to a peer that is reached; `false` if it is not, or the packet does not fit.
    pub(crate) fn send_datagram(&self, to: NodeId, bytes: Vec<u8>) -> bool {
        let peer = self.peers.get(&to);
        let Some(outgoing) = peer.and_then(|peer| peer.session.outgoing()) else {
            return false;
        };
        let connection = &outgoing.connection;
        let fits = connection.max_datagram_size().unwrap_or(0) >= bytes.len();
        fits && connection.send_datagram(Bytes::from(bytes)).is_ok()
    }

    /// The next thing that happens. Cancel safe.
    pub(crate) async fn next(&mut self) -> PeerEvent {
        loop {
            if let Some(event) = self.ready.pop_front() {
                return event;
            }
            match self.events_rx.recv().await {
                Some(arrival) => self.on_connection_event(arrival),
                // It holds a sender itself: it was shut down.
                None => std::future::pending().await,
            }
        }
    }

    /// Ends all connections for good: none is made or taken any more. The peers are told that the node stops.
    pub(crate) fn shut_down(&mut self) {
        self.tasks.abort_all();
        // The door sees it, and sends nodes away.
        self.events_rx.close();
        while self.events_rx.try_recv().is_ok() {}
        for (node, mut peer) in std::mem::take(&mut self.peers) {
            if let Some(outgoing) = peer.session.outgoing() {
                close(&outgoing.connection, CloseCode::ShuttingDown);
            }
            let mut turns = Vec::new();
            peer.session.close(&mut turns);
            self.emit(node, turns);
        }
        self.addresses.write().clear();
    }
}

//! What the control thread makes of what arrives: sessions begin and end, peers are dialled where
//! they are.

use std::sync::Arc;

use quinn::Connection;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use super::connector::ControlConnector;
use super::dial::{PeerDialError, close};
use super::dial_failures::DialFailures;
use super::discovery::Connectivity;
use super::event::PeerEvent;
use super::network::PeerNetwork;
use super::session::{ConnectionEvent, ControlSession, Outgoing, SessionEvent};
use crate::cluster::gossip::identity::{Address, MemberId};
use crate::cluster::gossip::roster::MAX_NODES;
use crate::protocol::peer::PeerRejection;
use crate::transport::CloseCode;
use crate::types::NodeId;

/// What else to do about a peer that is not reached, if none is: nobody then tells where the others are now.
const ALL_MOVED_HINT: &str =
    "; if all nodes have other addresses now, start one with --join and those of the others";

/// What is known of a peer.
#[derive(Debug, Default)]
pub(super) struct PeerState {
    /// Where the roster says it is.
    pub(super) roster_address: Option<Address>,
    /// Where it has said that it is when it was asked as a seed.
    pub(super) discovered_address: Option<Address>,
    pub(super) connector: Option<ConnectorHandle>,
    pub(super) session: ControlSession,
    /// Why it was not reached, as told last.
    pub(super) last_rejection: Option<PeerRejection>,
    pub(super) dial_failures: DialFailures,
}

/// A task that keeps the connection to a peer.
#[derive(Debug)]
pub(super) struct ConnectorHandle {
    pub(super) number: u64,
    pub(super) task: AbortHandle,
    pub(super) address: Address,
    pub(super) retry_now: Arc<Notify>,
}

impl PeerState {
    /// Where to dial it: where it says itself, else where the roster says, which may be where it was
    /// before all nodes moved.
    fn address(&self) -> Option<Address> {
        let visitor = self.session.inbound_identity().map(|it| &it.address);
        visitor
            .or(self.discovered_address.as_ref())
            .or(self.roster_address.as_ref())
            .cloned()
    }
}

impl PeerNetwork {
    /// Makes of an arrival what is to be told.
    pub(super) fn on_connection_event(&mut self, arrival: ConnectionEvent) {
        self.reap_tasks();
        let mut turns = Vec::new();
        let node = match arrival {
            ConnectionEvent::Incoming {
                number,
                known,
                connection,
            } => self.on_inbound_connected((number, known.identity, connection), &mut turns),
            ConnectionEvent::Outgoing {
                connector: keeper,
                number,
                known,
                connection,
                queue,
            } => {
                let outgoing = Outgoing::new(number, known.identity, connection, queue);
                self.on_outbound_connected(keeper, outgoing, &mut turns)
            }
            ConnectionEvent::InboundClosed { number, from } => {
                if let Some(peer) = self.peers.get_mut(&from) {
                    peer.session.on_inbound_closed(number, &mut turns);
                }
                from
            }
            ConnectionEvent::OutboundClosed { number, node } => {
                if let Some(peer) = self.peers.get_mut(&node) {
                    peer.session.on_outbound_closed(number, &mut turns);
                }
                node
            }
            ConnectionEvent::Frame {
                number,
                from,
                frame,
            } => {
                if let Some(peer) = self.peers.get_mut(&from) {
                    peer.session.on_frame(number, frame, &mut turns);
                }
                return self.emit(from, turns);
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
        self.emit(node, turns);
        self.update_connector(node);
    }

    /// A peer has connected to talk.
    fn on_inbound_connected(
        &mut self,
        visitor: (u64, MemberId, Connection),
        turns: &mut Vec<SessionEvent>,
    ) -> NodeId {
        let node = visitor.1.node;
        if self.has_capacity_for(node) {
            let session = &mut self.peers.entry(node).or_default().session;
            session.on_inbound_connected(visitor, turns);
            self.redial_now(node);
        } else {
            close(&visitor.2, CloseCode::NotAdmitted);
        }
        node
    }

    /// A peer was reached by the task numbered `keeper`.
    fn on_outbound_connected(
        &mut self,
        keeper: u64,
        outgoing: Outgoing,
        turns: &mut Vec<SessionEvent>,
    ) -> NodeId {
        let node = outgoing.identity.node;
        let peer = self.peers.get_mut(&node);
        let kept =
            |it: &&mut PeerState| it.connector.as_ref().is_some_and(|it| it.number == keeper);
        if let Some(peer) = peer.filter(kept) {
            peer.last_rejection = None;
            peer.dial_failures = DialFailures::default();
            peer.session.on_outbound_connected(outgoing, turns);
        } else {
            // It was made by a task that has been stopped since.
            close(&outgoing.connection, CloseCode::Done);
        }
        node
    }

    /// Whether a peer is known, or may be.
    fn has_capacity_for(&self, node: NodeId) -> bool {
        self.peers.len() < MAX_NODES || self.peers.contains_key(&node)
    }

    fn reap_tasks(&mut self) {
        while let Some(ended) = self.tasks.try_join_next() {
            if let Err(error) = ended
                && error.is_panic()
            {
                tracing::error!(%error, "a connection's task failed; please report this");
            }
        }
    }

    /// Hands on what has become of a session.
    pub(super) fn emit(&mut self, node: NodeId, turns: Vec<SessionEvent>) {
        let changed = turns
            .iter()
            .any(|turn| !matches!(turn, SessionEvent::Frame(_)));
        for turn in turns {
            self.ready.push_back(match turn {
                SessionEvent::Ended => PeerEvent::Disconnected { peer: node },
                SessionEvent::Established(peer) => PeerEvent::Connected { peer },
                SessionEvent::Frame(frame) => PeerEvent::Frame { from: node, frame },
            });
        }
        if changed {
            self.update_connectivity();
        }
    }

    /// Says anew which nodes there is a session with, so that seeds are asked for the others.
    pub(super) fn update_connectivity(&self) {
        let is_missing =
            |it: &PeerState| it.roster_address.is_some() && !it.session.is_established();
        let reach = if self.connected().next().is_none() {
            Connectivity::Isolated
        } else if self.peers.values().any(is_missing) {
            Connectivity::Partial
        } else {
            Connectivity::Full
        };
        self.connectivity.send_if_modified(|was| {
            let turned = *was != reach;
            *was = reach;
            turned
        });
    }

    fn on_dial_failed(&mut self, node: NodeId, error: PeerDialError) {
        let told = &error as &dyn std::error::Error;
        tracing::debug!(peer = %node, error = told, "not reached");
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        if let Some(advice) = peer.dial_failures.record(&error) {
            let is_alone = *self.connectivity.borrow() == Connectivity::Isolated;
            let more = if is_alone { ALL_MOVED_HINT } else { "" };
            tracing::warn!(
                peer = %node,
                error = told,
                "a node of the cluster cannot be reached; {advice}{more}"
            );
        }
        // What a seed has said is worth one attempt; seeds are asked again until all nodes are reached.
        peer.discovered_address = None;
        let (refusal, by_peer) = match error {
            PeerDialError::RejectedByPeer { refusal, .. } => (refusal, true),
            PeerDialError::PeerRejected { refusal, .. } => (refusal, false),
            PeerDialError::Resolve { .. }
            | PeerDialError::Timeout { .. }
            | PeerDialError::Transport(_)
            | PeerDialError::Connect { .. }
            | PeerDialError::ConnectionFailed { .. }
            | PeerDialError::Protocol { .. }
            | PeerDialError::WrongNode { .. } => return,
        };
        if peer.last_rejection.as_ref() != Some(&refusal) {
            peer.last_rejection = Some(refusal.clone());
            self.ready.push_back(PeerEvent::Rejected {
                peer: node,
                reason: refusal,
                by_peer,
            });
        }
    }

    /// Has a peer dialled at once, if there is no connection to it.
    fn redial_now(&self, node: NodeId) {
        let peer = self.peers.get(&node);
        let peer = peer.filter(|it| it.session.outgoing().is_none());
        if let Some(kept) = peer.and_then(|it| it.connector.as_ref()) {
            kept.retry_now.notify_one();
        }
    }

    /// Sees to it that a peer is dialled where it is, or not at all.
    pub(super) fn update_connector(&mut self, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        let address = peer.address();
        let was_in_vain = peer.dial_failures.count > 0 || peer.last_rejection.is_some();
        // A connection that there is leads to the node, wherever it says that it is.
        let astray = address.is_none() || peer.session.outgoing().is_none();
        if let Some(kept) = &peer.connector
            && address.as_ref() != Some(&kept.address)
            && astray
        {
            kept.task.abort();
            peer.connector = None;
            let mut turns = Vec::new();
            peer.session.abandon_outbound(&mut turns);
            self.emit(node, turns);
        }
        if let Some(address) = address {
            self.spawn_connector(node, address);
        } else {
            self.addresses.write().remove(&node);
            // While nodes are missing, the seeds name the peer again: what was in vain adds up, and a refusal
            // is told once. Those that come no more must not take the places of new ones.
            let has_places = self.peers.len() < MAX_NODES / 2;
            if !(was_in_vain && has_places && *self.connectivity.borrow() != Connectivity::Full) {
                self.peers.remove(&node);
            }
        }
    }

    /// Has a peer dialled at `address`, unless it already is dialled.
    fn spawn_connector(&mut self, node: NodeId, address: Address) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        if peer.connector.is_some() {
            return;
        }
        let number = self.admission.next_id();
        let sooner = Arc::new(Notify::new());
        let keeper = ControlConnector {
            id: number,
            dialer: Arc::clone(&self.dialer),
            node,
            address: address.clone(),
            retry_now: Arc::clone(&sooner),
            events: self.events_tx.clone(),
        };
        peer.connector = Some(ConnectorHandle {
            number,
            task: self.tasks.spawn(keeper.run()),
            address: address.clone(),
            retry_now: sooner,
        });
        self.addresses.write().insert(node, address);
    }
}

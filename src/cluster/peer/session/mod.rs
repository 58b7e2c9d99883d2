//! What arrives at a node's control thread, and what is made of it for one peer: the session.
//!
//! A session is one outgoing and one incoming connection of the same life of the peer. When either
//! ends or is made anew, the other one is closed as well, so that the peer begins anew too. A frame
//! that comes before this side has its outgoing connection waits for it.
//!
//! Invariant: whatever was lost, and in whatever order each side hears of it, both sides come to the
//! same two connections once each has dialled at most once more (`session/tests.rs`).

use std::collections::VecDeque;

use quinn::Connection;
use tokio::sync::mpsc;

use super::admission::VerifiedPeer;
use super::dial::{PeerDialError, close};
use super::event::PeerEvent;
use super::frame::PeerFrame;
use crate::cluster::gossip::identity::MemberId;
use crate::transport::CloseCode;
use crate::types::NodeId;

/// Frames that wait for the session to begin, at most: the peer has just begun to talk.
const MAX_EARLY_FRAMES: usize = 256;

/// What connections bring, in the one queue to the control thread.
#[derive(Debug)]
pub(super) enum ConnectionEvent {
    /// A peer has connected to talk.
    Incoming {
        number: u64,
        known: VerifiedPeer,
        connection: Connection,
    },
    /// That connection is gone.
    InboundClosed { number: u64, from: NodeId },
    /// A frame came on it.
    Frame {
        number: u64,
        from: NodeId,
        frame: PeerFrame,
    },
    /// A peer was reached.
    Outgoing {
        /// The task that dialled.
        connector: u64,
        number: u64,
        known: VerifiedPeer,
        connection: Connection,
        queue: mpsc::Sender<Vec<u8>>,
    },
    /// That connection is gone.
    OutboundClosed { number: u64, node: NodeId },
    /// A peer was not reached; it is dialled again.
    DialFailed { node: NodeId, error: PeerDialError },
    /// A seed has said which node it is, and where.
    Discovered { identity: MemberId },
    /// Gossip, a request for bulk, or what a seed refuses, which are told as they are.
    Event(PeerEvent),
}

/// What a session does to a connection.
pub(super) trait Disconnect {
    /// Ends it; the peer is told that it is to be made anew.
    fn hang_up(&self);
}

impl Disconnect for Connection {
    fn hang_up(&self) {
        close(self, CloseCode::Replaced);
    }
}

/// A connection that is dialled by this node.
#[derive(Debug)]
pub(super) struct Outgoing<C = Connection> {
    number: u64,
    pub(super) identity: MemberId,
    pub(super) connection: C,
    pub(super) queue: mpsc::Sender<Vec<u8>>,
}

/// A connection that is dialled by the peer.
#[derive(Debug)]
struct Incoming<C> {
    number: u64,
    identity: MemberId,
    connection: C,
}

/// What has become of the session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SessionEvent {
    /// It has ended, with all that was on its way.
    Ended,
    /// It has begun, with the peer as it says itself.
    Established(MemberId),
    /// A frame belongs to it.
    Frame(PeerFrame),
}

/// Both connections with one peer.
#[derive(Debug)]
pub(super) struct ControlSession<C = Connection> {
    outgoing: Option<Outgoing<C>>,
    incoming: Option<Incoming<C>>,
    early_frames: VecDeque<PeerFrame>,
    is_established: bool,
}

impl<C> Default for ControlSession<C> {
    fn default() -> Self {
        Self {
            outgoing: None,
            incoming: None,
            early_frames: VecDeque::new(),
            is_established: false,
        }
    }
}

impl<C: Disconnect> ControlSession<C> {
    /// The outgoing connection, session or not.
    pub(super) const fn outgoing(&self) -> Option<&Outgoing<C>> {
        self.outgoing.as_ref()
    }

    /// Who the peer says it is on its own connection.
    pub(super) fn inbound_identity(&self) -> Option<&MemberId> {
        self.incoming.as_ref().map(|it| &it.identity)
    }

    /// Whether both connections work.
    pub(super) const fn is_established(&self) -> bool {
        self.is_established
    }

    /// The peer was reached.
    pub(super) fn on_outbound_connected(
        &mut self,
        outgoing: Outgoing<C>,
        turns: &mut Vec<SessionEvent>,
    ) {
        self.end(turns);
        self.hang_up();
        let stale = |it: &Incoming<C>| it.identity.boot != outgoing.identity.boot;
        if self.incoming.as_ref().is_some_and(stale) {
            self.close_inbound();
        }
        self.outgoing = Some(outgoing);
        self.try_establish(turns);
    }

    /// The peer has connected.
    pub(super) fn on_inbound_connected(
        &mut self,
        (number, identity, connection): (u64, MemberId, C),
        turns: &mut Vec<SessionEvent>,
    ) {
        self.end(turns);
        self.close_inbound();
        let stale = |it: &Outgoing<C>| it.identity.boot != identity.boot;
        if self.outgoing.as_ref().is_some_and(stale) {
            self.hang_up();
        }
        self.incoming = Some(Incoming {
            number,
            identity,
            connection,
        });
        self.try_establish(turns);
    }

    /// An outgoing connection is gone.
    pub(super) fn on_outbound_closed(&mut self, number: u64, turns: &mut Vec<SessionEvent>) {
        if self.outgoing.as_ref().is_some_and(|it| it.number == number) {
            self.end(turns);
            self.outgoing = None;
        }
    }

    /// An incoming connection is gone.
    pub(super) fn on_inbound_closed(&mut self, number: u64, turns: &mut Vec<SessionEvent>) {
        if self.incoming.as_ref().is_some_and(|it| it.number == number) {
            self.end(turns);
            self.incoming = None;
            self.early_frames.clear();
        }
    }

    /// A frame came. It is lost if its connection is an earlier one, or too many wait for the session.
    pub(super) fn on_frame(
        &mut self,
        number: u64,
        frame: PeerFrame,
        turns: &mut Vec<SessionEvent>,
    ) {
        if self.incoming.as_ref().is_none_or(|it| it.number != number) {
            return;
        }
        if self.is_established {
            turns.push(SessionEvent::Frame(frame));
        } else if self.early_frames.len() < MAX_EARLY_FRAMES {
            self.early_frames.push_back(frame);
        }
    }

    /// Gives up both connections.
    pub(super) fn close(&mut self, turns: &mut Vec<SessionEvent>) {
        self.end(turns);
        self.hang_up();
        self.close_inbound();
    }

    /// Gives up the outgoing connection, since it leads to where the peer is no more.
    pub(super) fn abandon_outbound(&mut self, turns: &mut Vec<SessionEvent>) {
        if self.outgoing.is_some() {
            self.end(turns);
            self.hang_up();
        }
    }

    fn try_establish(&mut self, turns: &mut Vec<SessionEvent>) {
        if let (Some(_), Some(incoming)) = (&self.outgoing, &self.incoming) {
            self.is_established = true;
            turns.push(SessionEvent::Established(incoming.identity.clone()));
            turns.extend(self.early_frames.drain(..).map(SessionEvent::Frame));
        }
    }

    /// Ends the session, if there is one, so that neither connection is used again.
    fn end(&mut self, turns: &mut Vec<SessionEvent>) {
        if std::mem::take(&mut self.is_established) {
            self.hang_up();
            self.close_inbound();
            turns.push(SessionEvent::Ended);
        }
    }

    fn hang_up(&mut self) {
        if let Some(outgoing) = self.outgoing.take() {
            outgoing.connection.hang_up();
        }
    }

    fn close_inbound(&mut self) {
        self.early_frames.clear();
        if let Some(incoming) = self.incoming.take() {
            incoming.connection.hang_up();
        }
    }
}

impl<C> Outgoing<C> {
    pub(super) const fn new(
        number: u64,
        identity: MemberId,
        connection: C,
        queue: mpsc::Sender<Vec<u8>>,
    ) -> Self {
        Self {
            number,
            identity,
            connection,
            queue,
        }
    }
}

#[cfg(test)]
mod tests;

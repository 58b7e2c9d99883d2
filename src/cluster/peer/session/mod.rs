//! Pairs the two control connections with a peer into a session.
//!
//! A session consists of one outbound and one inbound connection with the same incarnation of the
//! peer. When either closes or is replaced, the other is closed too, so that the peer also starts
//! over. Frames that arrive before the outbound connection is up are buffered.
//!
//! Invariant: whichever connections are lost, and in whichever order the two sides notice, both
//! agree on the same pair after each has dialled at most once more.

use std::collections::VecDeque;

use quinn::Connection;
use tokio::sync::mpsc;

use super::dial::{PeerDialError, close};
use super::event::PeerEvent;
use super::frame::PeerFrame;
use crate::cluster::gossip::identity::MemberId;
use crate::transport::CloseCode;
use crate::types::NodeId;

/// Maximum frames buffered before the session is established.
const MAX_EARLY_FRAMES: usize = 256;

/// An event from a connection task to the [`super::PeerNetwork`].
#[derive(Debug)]
pub(super) enum ConnectionEvent {
    InboundConnected(InboundControl),
    InboundClosed {
        id: u64,
        from: NodeId,
    },
    /// A frame arrived on the inbound connection `id`.
    Frame {
        id: u64,
        from: NodeId,
        frame: PeerFrame,
    },
    OutboundConnected {
        /// The id of the connector that dialled.
        connector: u64,
        outbound: OutboundControl,
    },
    OutboundClosed {
        id: u64,
        node: NodeId,
    },
    /// The connector will retry.
    DialFailed {
        node: NodeId,
        error: PeerDialError,
    },
    /// A seed has identified itself.
    Discovered {
        identity: MemberId,
    },
    /// Forwarded to the controller unchanged.
    Event(PeerEvent),
}

/// A connection that a session can close. Tests substitute a fake.
pub(super) trait Disconnect {
    /// Closes the connection with a code that prompts the peer to reconnect.
    fn disconnect(&self);
}

impl Disconnect for Connection {
    fn disconnect(&self) {
        close(self, CloseCode::Replaced);
    }
}

/// The control connection that this node has dialled.
#[derive(Debug)]
pub(super) struct OutboundControl<C = Connection> {
    pub(super) id: u64,
    pub(super) identity: MemberId,
    pub(super) connection: C,
    /// Encoded frames to send.
    pub(super) queue: mpsc::Sender<Vec<u8>>,
}

/// The control connection that the peer has dialled.
#[derive(Debug)]
pub(super) struct InboundControl<C = Connection> {
    pub(super) id: u64,
    pub(super) identity: MemberId,
    pub(super) connection: C,
}

/// An output of a [`ControlSession`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "almost all events are frames")]
pub(super) enum SessionEvent {
    Ended,
    Established(MemberId),
    Frame(PeerFrame),
}

/// The control connections with one peer.
#[derive(Debug)]
pub(super) struct ControlSession<C = Connection> {
    outbound: Option<OutboundControl<C>>,
    inbound: Option<InboundControl<C>>,
    early_frames: VecDeque<PeerFrame>,
    is_established: bool,
}

impl<C> Default for ControlSession<C> {
    fn default() -> Self {
        Self {
            outbound: None,
            inbound: None,
            early_frames: VecDeque::new(),
            is_established: false,
        }
    }
}

impl<C: Disconnect> ControlSession<C> {
    /// The outbound connection, even if the session is not established.
    pub(super) const fn outbound(&self) -> Option<&OutboundControl<C>> {
        self.outbound.as_ref()
    }

    /// The identity that the peer presented on its inbound connection.
    pub(super) fn inbound_identity(&self) -> Option<&MemberId> {
        self.inbound.as_ref().map(|control| &control.identity)
    }

    /// Whether both connections are up.
    pub(super) const fn is_established(&self) -> bool {
        self.is_established
    }

    pub(super) fn on_outbound_connected(
        &mut self,
        outbound: OutboundControl<C>,
        events: &mut Vec<SessionEvent>,
    ) {
        self.end(events);
        self.close_outbound();
        let is_stale =
            |control: &InboundControl<C>| control.identity.boot != outbound.identity.boot;
        if self.inbound.as_ref().is_some_and(is_stale) {
            self.close_inbound();
        }
        self.outbound = Some(outbound);
        self.try_establish(events);
    }

    pub(super) fn on_inbound_connected(
        &mut self,
        inbound: InboundControl<C>,
        events: &mut Vec<SessionEvent>,
    ) {
        self.end(events);
        self.close_inbound();
        let is_stale =
            |outbound: &OutboundControl<C>| outbound.identity.boot != inbound.identity.boot;
        if self.outbound.as_ref().is_some_and(is_stale) {
            self.close_outbound();
        }
        self.inbound = Some(inbound);
        self.try_establish(events);
    }

    pub(super) fn on_outbound_closed(&mut self, id: u64, events: &mut Vec<SessionEvent>) {
        if self
            .outbound
            .as_ref()
            .is_some_and(|control| control.id == id)
        {
            self.end(events);
            self.outbound = None;
        }
    }

    pub(super) fn on_inbound_closed(&mut self, id: u64, events: &mut Vec<SessionEvent>) {
        if self
            .inbound
            .as_ref()
            .is_some_and(|control| control.id == id)
        {
            self.end(events);
            self.inbound = None;
            self.early_frames.clear();
        }
    }

    /// Delivers or buffers a frame. It is dropped if its connection was replaced or the buffer is
    /// full.
    pub(super) fn on_frame(&mut self, id: u64, frame: PeerFrame, events: &mut Vec<SessionEvent>) {
        if self.inbound.as_ref().is_none_or(|control| control.id != id) {
            return;
        }
        if self.is_established {
            events.push(SessionEvent::Frame(frame));
        } else if self.early_frames.len() < MAX_EARLY_FRAMES {
            self.early_frames.push_back(frame);
        }
    }

    /// Closes both connections.
    pub(super) fn close(&mut self, events: &mut Vec<SessionEvent>) {
        self.end(events);
        self.close_outbound();
        self.close_inbound();
    }

    /// Closes the outbound connection, because the peer's address has changed.
    pub(super) fn abandon_outbound(&mut self, events: &mut Vec<SessionEvent>) {
        if self.outbound.is_some() {
            self.end(events);
            self.close_outbound();
        }
    }

    fn try_establish(&mut self, events: &mut Vec<SessionEvent>) {
        if let (Some(_), Some(inbound)) = (&self.outbound, &self.inbound) {
            self.is_established = true;
            events.push(SessionEvent::Established(inbound.identity.clone()));
            events.extend(self.early_frames.drain(..).map(SessionEvent::Frame));
        }
    }

    /// Ends an established session, and closes both connections so that neither is reused.
    fn end(&mut self, events: &mut Vec<SessionEvent>) {
        if std::mem::take(&mut self.is_established) {
            self.close_outbound();
            self.close_inbound();
            events.push(SessionEvent::Ended);
        }
    }

    fn close_outbound(&mut self) {
        if let Some(outbound) = self.outbound.take() {
            outbound.connection.disconnect();
        }
    }

    fn close_inbound(&mut self) {
        self.early_frames.clear();
        if let Some(inbound) = self.inbound.take() {
            inbound.connection.disconnect();
        }
    }
}

#[cfg(test)]
mod tests;

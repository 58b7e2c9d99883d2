//! The events that flow from the connections to the peer network, and on to the controller.

use quinn::Connection;
use ratelimit_core::protocol::peer::HelloRejection;
use ratelimit_core::protocol::snapshot::SnapshotRequest;
use ratelimit_core::types::NodeId;
use ratelimit_transport::CloseCode;
use tokio::sync::mpsc;

use super::dial::PeerDialError;
use super::frame::PeerFrame;
use super::link::{Link, close};
use super::snapshot::ChunkWriter;
use crate::gossip::identity::{Address, MemberId};

/// An output of [`super::PeerNetwork::next`].
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most events are frames")]
pub(crate) enum PeerEvent {
    /// A control connection has opened, with empty queues in both directions.
    Connected { peer: MemberId },
    /// The connection has closed. Frames in flight in either direction are lost.
    Disconnected { peer: NodeId },
    /// A frame of the current connection.
    Frame { from: NodeId, frame: PeerFrame },
    /// Gossip from a peer.
    Datagram(Datagram),
    /// A peer requests a snapshot. Dropping `chunks` aborts the transfer.
    SnapshotRequested {
        from: NodeId,
        request: SnapshotRequest,
        chunks: ChunkWriter,
    },
    /// A handshake was rejected. Reported only when the reason changes; dialling continues.
    Rejected {
        peer: NodeId,
        reason: HelloRejection,
        /// `true` if the peer rejected this node, `false` if this node rejected the peer.
        by_peer: bool,
    },
    /// A seed rejected this node without identifying itself. Reported once per reason.
    RejectedBySeed {
        seed: Address,
        reason: HelloRejection,
    },
}

/// A SWIM packet.
#[derive(Debug)]
pub(crate) struct Datagram {
    pub(crate) from: NodeId,
    pub(crate) bytes: Vec<u8>,
}

/// An input of the [`super::PeerNetwork`].
#[derive(Debug)]
pub(super) enum ConnectionEvent {
    /// A peer has identified itself, by dialling this node or by responding as a seed.
    Contact {
        peer: MemberId,
        /// The control connection that it has dialled, if any.
        inbound: Option<Link>,
    },
    /// Ignored unless `id` is the peer's current connector.
    Connector {
        node: NodeId,
        id: u64,
        event: ConnectorEvent,
    },
    /// Forwarded to the controller unchanged.
    Event(PeerEvent),
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most events are frames")]
pub(super) enum ConnectorEvent {
    DialFailed(PeerDialError),
    Connected(ControlConnection),
    Frame(PeerFrame),
    Disconnected,
}

/// An established control connection. Dropping it closes it.
#[derive(Debug)]
pub(super) struct ControlConnection {
    pub(super) peer: MemberId,
    pub(super) connection: Connection,
    /// Encoded frames to send.
    pub(super) queue: mpsc::Sender<Vec<u8>>,
}

impl Drop for ControlConnection {
    fn drop(&mut self) {
        close(&self.connection, CloseCode::Done);
    }
}

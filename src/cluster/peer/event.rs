//! The events that the peer network delivers to the controller.

use super::frame::PeerFrame;
use super::snapshot::ChunkWriter;
use crate::cluster::gossip::identity::{Address, MemberId};
use crate::protocol::peer::PeerRejection;
use crate::protocol::snapshot::SnapshotRequest;
use crate::types::NodeId;

/// An output of [`super::PeerNetwork::next`].
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most events are frames")]
pub(crate) enum PeerEvent {
    /// A session has started, with empty queues in both directions.
    Connected { peer: MemberId },
    /// The session has ended. Frames in flight in either direction are lost.
    Disconnected { peer: NodeId },
    /// A frame of the current session.
    Frame { from: NodeId, frame: PeerFrame },
    /// A SWIM packet. It needs no session.
    Datagram { from: NodeId, bytes: Vec<u8> },
    /// A peer requests a snapshot. Dropping `chunks` aborts the transfer.
    SnapshotRequested {
        from: NodeId,
        request: SnapshotRequest,
        chunks: ChunkWriter,
    },
    /// A handshake was rejected. Reported only when the reason changes; dialling continues.
    Rejected {
        peer: NodeId,
        reason: PeerRejection,
        /// `true` if the peer rejected this node, `false` if this node rejected the peer.
        by_peer: bool,
    },
    /// A seed rejected this node without identifying itself. Reported once per reason.
    RejectedBySeed {
        seed: Address,
        reason: PeerRejection,
    },
}

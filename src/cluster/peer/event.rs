//! What the control thread gets to know from other nodes.

use super::frame::PeerFrame;
use super::snapshot::ChunkWriter;
use crate::cluster::gossip::identity::{Address, MemberId};
use crate::protocol::peer::PeerRejection;
use crate::protocol::snapshot::SnapshotRequest;
use crate::types::NodeId;

/// What the control thread gets to know.
#[derive(Debug)]
pub(crate) enum PeerEvent {
    /// A session with a peer has begun: both can talk, and nothing is on its way.
    Connected {
        /// Who, as it has said itself.
        peer: MemberId,
    },
    /// The session with a peer has ended; what was on its way is lost, in both directions.
    Disconnected {
        /// Who.
        peer: NodeId,
    },
    /// A peer says something, in the session that was begun last.
    Frame {
        /// Who.
        from: NodeId,
        /// What.
        frame: PeerFrame,
    },
    /// Gossip, session or not.
    Datagram {
        /// Whose connection it came on.
        from: NodeId,
        /// The packet.
        bytes: Vec<u8>,
    },
    /// A peer asks for bulk. Hand both to a task: dropped, the transfer is cut off.
    SnapshotRequested {
        /// Who.
        from: NodeId,
        /// What it asks for.
        request: SnapshotRequest,
        /// Where the chunks go.
        chunks: ChunkWriter,
    },
    /// A peer does not let this node in, or is not let in by it; said when the reason changes. The
    /// node goes on trying.
    Rejected {
        /// Who.
        peer: NodeId,
        /// Why, and what to do about it.
        reason: PeerRejection,
        /// Whether this node was refused by the peer.
        by_peer: bool,
    },
    /// A seed does not let this node in, and so does not say which node it is; said once for each
    /// reason.
    RejectedBySeed {
        /// Where it was asked.
        seed: Address,
        /// Why, and what to do about it.
        reason: PeerRejection,
    },
}

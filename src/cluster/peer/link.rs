//! The ends of links, the connections that carry commits from an owner to a replica: dialled by the
//! owner, let in and recognised like all others. What is said on them is left to who uses them.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use quinn::{Connection, RecvStream, SendStream};

use super::admission::PeerAdmission;
use super::dial::{PeerDialError, PeerDialer, close};
use super::listener::FrameStream;
use super::rejections::RejectionKind;
use crate::cluster::gossip::identity::MemberId;
use crate::protocol::frame::FrameBuffer;
use crate::protocol::peer::ConnectionKind;
use crate::transport::CloseCode;
use crate::transport::endpoint::use_peer_send_window;

/// A link under way; resolves to the code to close the connection with, unless it is gone already.
/// Dropped when the node stops.
pub(crate) type LinkFuture<'a> = Pin<Box<dyn Future<Output = Option<CloseCode>> + Send + 'a>>;

/// Takes the links that other nodes dial.
pub(crate) trait LinkHandler: fmt::Debug + Send + Sync + 'static {
    /// Takes a link to its end. Runs on the worker that has accepted the connection.
    fn serve(&self, link: InboundLink) -> LinkFuture<'_>;
}

/// A link that another node has dialled, and that brings its commits.
#[derive(Debug)]
pub(crate) struct InboundLink {
    /// Tells it from all other connections of this process; later ones have higher numbers.
    pub(crate) id: u64,
    /// The owner, in the life that has dialled.
    pub(crate) peer: MemberId,
    pub(crate) connection: Connection,
    /// Takes what is acknowledged.
    pub(crate) send: SendStream,
    /// Brings commits.
    pub(crate) stream: RecvStream,
    /// What came of them already.
    pub(crate) buffer: FrameBuffer,
}

impl InboundLink {
    pub(super) fn new(
        connection: &Connection,
        (number, peer): (u64, MemberId),
        send: SendStream,
        incoming: FrameStream,
    ) -> Self {
        use_peer_send_window(connection);
        Self {
            id: number,
            peer,
            connection: connection.clone(),
            send,
            stream: incoming.stream,
            buffer: incoming.buffer,
        }
    }
}

/// A link that this node has dialled.
#[derive(Debug)]
pub(crate) struct OutboundLink {
    /// Tells it from all other connections of this process.
    pub(crate) id: u64,
    pub(crate) connection: Connection,
    /// Takes commits.
    pub(crate) send: SendStream,
    /// Brings what is acknowledged.
    pub(crate) stream: RecvStream,
    /// What came of that already.
    pub(crate) buffer: FrameBuffer,
}

impl OutboundLink {
    /// Ends it.
    pub(crate) fn close(&self, code: CloseCode) {
        close(&self.connection, code);
    }
}

impl Drop for OutboundLink {
    /// Who has it no more has another one, or needs none: after a close of its own, this is none.
    fn drop(&mut self) {
        self.close(CloseCode::Replaced);
    }
}

/// Dials links to nodes of the cluster. Its sockets belong to the runtime that it is used on first.
#[derive(Debug)]
pub(crate) struct LinkDialer {
    dialer: PeerDialer,
}

impl LinkDialer {
    pub(super) const fn new(dialer: PeerDialer) -> Self {
        Self { dialer }
    }

    /// Dials a node where it says that it is, in just this life of it.
    ///
    /// # Errors
    /// [`PeerDialError`]; no commit was sent.
    pub(crate) async fn dial(&self, peer: &MemberId) -> Result<OutboundLink, PeerDialError> {
        let (node, address) = (peer.node, &peer.address);
        let reached = self
            .dialer
            .dial(node, address, ConnectionKind::Replicate)
            .await?;
        let (mut greeted, found) = (reached.handshake, reached.peer.identity);
        if found.boot != peer.boot {
            close(&greeted.connection, CloseCode::Replaced);
            return Err(PeerDialError::WrongNode {
                address: address.clone(),
                found: found.node,
            });
        }
        greeted.confirm().await;
        Ok(OutboundLink {
            id: self.dialer.admission.next_id(),
            connection: greeted.connection,
            send: greeted.send,
            stream: greeted.receive,
            buffer: greeted.buffer,
        })
    }

    /// Counts what goes wrong on links.
    pub(crate) fn violation_reporter(&self) -> ViolationReporter {
        ViolationReporter(Arc::clone(&self.dialer.admission))
    }
}

/// Counts and logs, at a bounded rate, what peers do on links that no honest node does.
#[derive(Clone)]
pub(crate) struct ViolationReporter(Arc<PeerAdmission>);

impl ViolationReporter {
    /// Bytes came that are no frame, or one that cannot be.
    pub(crate) fn malformed(&self, peer: &MemberId, reason: &str) {
        let counters = &self.0.counters;
        counters.record(RejectionKind::Malformed, &peer.address, reason);
    }
}

impl fmt::Debug for ViolationReporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Misconduct").finish_non_exhaustive()
    }
}

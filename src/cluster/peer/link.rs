//! Links: the connections that carry replication streams from an owner to a replica.
//!
//! The owner dials. This module only establishes and verifies links;
//! [`crate::cluster::replication`] implements the protocol on them.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use quinn::{Connection, RecvStream, SendStream};

use super::admission::PeerAdmission;
use super::dial::{PeerDialError, PeerDialer, close};
use super::rejections::RejectionKind;
use crate::cluster::gossip::identity::MemberId;
use crate::protocol::frame::FrameBuffer;
use crate::protocol::peer::ConnectionKind;
use crate::transport::CloseCode;

/// Serves a link, and resolves to its close code unless it is already closed. It is dropped at
/// shutdown.
pub(crate) type LinkFuture<'a> = Pin<Box<dyn Future<Output = Option<CloseCode>> + Send + 'a>>;

/// Serves inbound links.
pub(crate) trait LinkHandler: fmt::Debug + Send + Sync + 'static {
    /// Serves a link until it closes. Runs on the worker that accepted the connection.
    fn serve(&self, link: InboundLink) -> LinkFuture<'_>;
}

/// The replica's end of a link.
#[derive(Debug)]
pub(crate) struct InboundLink {
    /// Unique within this process. Later connections have higher ids.
    pub(crate) id: u64,
    /// The owner's incarnation.
    pub(crate) peer: MemberId,
    pub(crate) connection: Connection,
    /// Carries acknowledgements.
    pub(crate) send: SendStream,
    /// Carries commits.
    pub(crate) stream: RecvStream,
    /// Bytes already read from `stream`.
    pub(crate) buffer: FrameBuffer,
}

/// The owner's end of a link. Dropping it closes the connection.
#[derive(Debug)]
pub(crate) struct OutboundLink {
    /// Unique within this process.
    pub(crate) id: u64,
    pub(crate) connection: Connection,
    /// Carries commits.
    pub(crate) send: SendStream,
    /// Carries acknowledgements.
    pub(crate) stream: RecvStream,
    /// Bytes already read from `stream`.
    pub(crate) buffer: FrameBuffer,
}

impl OutboundLink {
    pub(crate) fn close(&self, code: CloseCode) {
        close(&self.connection, code);
    }
}

impl Drop for OutboundLink {
    /// Has no effect if the link was already closed with another code.
    fn drop(&mut self) {
        self.close(CloseCode::Replaced);
    }
}

/// Dials links. Its sockets belong to the runtime on which it is first used.
#[derive(Debug)]
pub(crate) struct LinkDialer {
    dialer: PeerDialer,
}

impl LinkDialer {
    pub(super) const fn new(dialer: PeerDialer) -> Self {
        Self { dialer }
    }

    /// Dials `peer` at its advertised address.
    ///
    /// # Errors
    /// Fails if the peer is unreachable or is a different incarnation. No commit was sent.
    pub(crate) async fn dial(&self, peer: &MemberId) -> Result<OutboundLink, PeerDialError> {
        let (node, address) = (peer.node, &peer.address);
        let verified = self
            .dialer
            .dial(node, address, ConnectionKind::Replicate)
            .await?;
        let (mut handshake, found) = (verified.handshake, verified.peer.identity);
        if found.boot != peer.boot {
            close(&handshake.connection, CloseCode::Replaced);
            return Err(PeerDialError::WrongNode {
                address: address.clone(),
                found: found.node,
            });
        }
        handshake.confirm().await;
        Ok(OutboundLink {
            id: self.dialer.admission().next_id(),
            connection: handshake.connection,
            send: handshake.send,
            stream: handshake.receive,
            buffer: handshake.buffer,
        })
    }

    pub(crate) fn violation_reporter(&self) -> ViolationReporter {
        ViolationReporter(Arc::clone(self.dialer.admission()))
    }
}

/// Counts and logs protocol violations on links. The log is throttled.
#[derive(Clone)]
pub(crate) struct ViolationReporter(Arc<PeerAdmission>);

impl ViolationReporter {
    /// Reports an undecodable or invalid frame.
    pub(crate) fn malformed(&self, peer: &MemberId, reason: &str) {
        let counters = self.0.counters();
        counters.record(RejectionKind::Malformed, &peer.address, reason);
    }
}

impl fmt::Debug for ViolationReporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ViolationReporter").finish_non_exhaustive()
    }
}

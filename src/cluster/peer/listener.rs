//! Accepts inbound peer connections.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quinn::{Connection, RecvStream, SendStream};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::admission::{PeerAdmission, VerifiedPeer};
use super::event::PeerEvent;
use super::frame::PeerFrame;
use super::link::{InboundLink, LinkHandler};
use super::peer_acceptor::{
    ForwardingPeer, PeerAcceptor, PeerSession, PeerSessionOutcome, RejectReason,
};
use super::rejections::RejectionKind;
use super::session::{ConnectionEvent, InboundControl};
use super::snapshot::ChunkWriter;
use crate::protocol::frame::{FrameBuffer, MAX_FRAME_BYTES, decode, encode};
use crate::protocol::peer::{
    ConnectionKind, PeerConfirm, PeerHello, PeerHelloResponse, PeerRejection,
};
use crate::protocol::snapshot::{MAX_SNAPSHOT_FRAME_BYTES, SnapshotRequest};
use crate::transport::endpoint::use_peer_send_window;
use crate::transport::tls::certificate_name;
use crate::transport::{CERT_EXPIRED_HINT, CloseCode};
use crate::types::NodeId;

/// Timeout for a connection's hello, and for a snapshot stream's request.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to keep a connection open so that the peer can read its rejection.
const REJECTION_LINGER: Duration = Duration::from_secs(2);

/// Verifies inbound peer connections and serves them according to their [`ConnectionKind`].
///
/// Each connection is one future on the runtime of the worker that accepted it.
#[derive(Debug)]
pub(crate) struct PeerListener {
    admission: Arc<PeerAdmission>,
    events: mpsc::Sender<ConnectionEvent>,
    /// Links are closed until [`PeerListener::set_replication_handler`] is called.
    links: OnceLock<Arc<dyn LinkHandler>>,
}

/// Reads frames from a stream.
#[derive(Debug)]
struct FrameStream {
    stream: RecvStream,
    buffer: FrameBuffer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadFrameError {
    /// The stream or connection has closed.
    Closed,
    Malformed,
}

impl FrameStream {
    /// Reads the next frame. Cancel safe.
    async fn next<T: serde::de::DeserializeOwned>(&mut self) -> Result<T, ReadFrameError> {
        loop {
            if let Some(body) = self.buffer.take().map_err(|_| ReadFrameError::Malformed)? {
                return decode(body).map_err(|_| ReadFrameError::Malformed);
            }
            let chunk = self.stream.read_chunk(MAX_FRAME_BYTES, true).await;
            let chunk = chunk.ok().flatten().ok_or(ReadFrameError::Closed)?;
            self.buffer.push(&chunk.bytes);
        }
    }
}

impl PeerAcceptor for PeerListener {
    fn accept<'a>(&'a self, connection: &'a Connection) -> PeerSession<'a> {
        Box::pin(self.serve(connection))
    }

    fn on_rejected(&self, address: SocketAddr, cause: RejectReason) {
        let (kind, reason) = match cause {
            RejectReason::Handshake => (
                RejectionKind::Handshake,
                "TLS handshake failed; check that its certificate is from the cluster's CA",
            ),
            RejectReason::Expired => {
                let reason =
                    format!("a certificate has expired or is not valid yet; {CERT_EXPIRED_HINT}");
                let counters = self.admission.counters();
                return counters.record(RejectionKind::Handshake, &address, &reason);
            }
            RejectReason::NodeNotTrusted => (
                RejectionKind::Handshake,
                "the peer does not trust this node's certificate; check that it is from the same \
                                 CA and valid for the host that the peer dials",
            ),
            RejectReason::Role => (
                RejectionKind::Role,
                "the certificate's role may not use this protocol",
            ),
        };
        self.admission.counters().record(kind, &address, reason);
    }
}

impl PeerListener {
    pub(super) const fn new(
        admission: Arc<PeerAdmission>,
        events: mpsc::Sender<ConnectionEvent>,
    ) -> Self {
        Self {
            admission,
            events,
            links: OnceLock::new(),
        }
    }

    /// Starts accepting links. Only the first call has an effect.
    pub(crate) fn set_replication_handler(&self, links: Arc<dyn LinkHandler>) {
        self.links.get_or_init(|| links);
    }

    async fn serve(&self, connection: &Connection) -> PeerSessionOutcome {
        let handshake = timeout(HELLO_TIMEOUT, self.handshake(connection)).await;
        let (peer, kind, send, frames) = match handshake {
            Ok(Ok(handshake)) => handshake,
            Ok(Err(code)) => return PeerSessionOutcome::Closed(Some(code)),
            Err(_elapsed) => return PeerSessionOutcome::Closed(Some(CloseCode::NoHello)),
        };
        let code = match kind {
            ConnectionKind::Requests => {
                return PeerSessionOutcome::Requests(ForwardingPeer {
                    node: peer.identity.node,
                    stream: (send, frames.stream, frames.buffer),
                });
            }
            ConnectionKind::Join => {
                // The peer closes the connection once it has read the welcome.
                drop(timeout(HELLO_TIMEOUT, connection.closed()).await);
                Some(CloseCode::Done)
            }
            ConnectionKind::Control => self.serve_control(connection, peer, frames).await,
            ConnectionKind::Snapshot => self.serve_snapshots(connection, &peer).await,
            ConnectionKind::Replicate => match self.links.get() {
                Some(links) => {
                    use_peer_send_window(connection);
                    let link = InboundLink {
                        id: self.admission.next_id(),
                        peer: peer.identity,
                        connection: connection.clone(),
                        send,
                        stream: frames.stream,
                        buffer: frames.buffer,
                    };
                    links.serve(link).await
                }
                None => Some(CloseCode::Done),
            },
        };
        PeerSessionOutcome::Closed(code)
    }

    /// Reads and verifies the hello, and responds with a welcome or a rejection.
    async fn handshake(
        &self,
        connection: &Connection,
    ) -> Result<(VerifiedPeer, ConnectionKind, SendStream, FrameStream), CloseCode> {
        let accepted = connection.accept_bi().await;
        let (mut send, stream) = accepted.map_err(|_| CloseCode::Done)?;
        let mut frames = FrameStream {
            stream,
            buffer: FrameBuffer::default(),
        };
        let mut is_self_dial = false;
        let admitted = match frames.next::<PeerHello>().await {
            Ok(hello) => {
                is_self_dial = self.admission.is_self_dial(&hello);
                let (name, from) = (certificate_name(connection), connection.remote_address());
                let admitted = self.admission.admit(&hello, name, from);
                admitted.map(|(peer, version)| (peer, hello.kind, version))
            }
            Err(ReadFrameError::Malformed) => Err(PeerRejection::Malformed {
                reason: "the first frame must be a hello".to_owned(),
            }),
            Err(ReadFrameError::Closed) => return Err(CloseCode::NoHello),
        };
        match admitted {
            // This node is evicted or stopping, so peers must not join through it or consider it
            // alive. Forwarded requests are still served, according to `on_failure`.
            Ok((_, kind, _)) if kind != ConnectionKind::Requests && self.events.is_closed() => {
                Err(CloseCode::ShuttingDown)
            }
            Ok((peer, kind, version)) => {
                let welcome = self.admission.local().welcome(version, kind);
                send_hello_response(&mut send, &Ok(welcome)).await?;
                if kind.replaces_previous() {
                    self.await_confirmation(connection, &mut frames).await?;
                }
                Ok((peer, kind, send, frames))
            }
            Err(rejection) => {
                if !is_self_dial {
                    self.admission
                        .record_rejection(&connection.remote_address(), &rejection);
                }
                send_hello_response(&mut send, &Err(rejection)).await?;
                // Closing immediately could discard the response.
                if send.finish().is_ok() {
                    drop(timeout(REJECTION_LINGER, send.stopped()).await);
                }
                Err(CloseCode::NotAdmitted)
            }
        }
    }

    /// Waits for the dialler to confirm that this is the node that it intended to reach.
    async fn await_confirmation(
        &self,
        connection: &Connection,
        frames: &mut FrameStream,
    ) -> Result<(), CloseCode> {
        match frames.next::<PeerConfirm>().await {
            Ok(confirm) if confirm.node == self.admission.local().identity.node.0 => Ok(()),
            Err(ReadFrameError::Closed) => Err(CloseCode::Done),
            Ok(_) | Err(ReadFrameError::Malformed) => {
                Err(self.malformed(connection, "invalid handshake confirmation"))
            }
        }
    }

    /// Records a malformed frame, and returns the close code for it.
    fn malformed(&self, connection: &Connection, reason: &str) -> CloseCode {
        self.admission.counters().record(
            RejectionKind::Malformed,
            &connection.remote_address(),
            reason,
        );
        CloseCode::BadFrame
    }

    /// Forwards the frames and datagrams of a control connection to the peer network.
    async fn serve_control(
        &self,
        connection: &Connection,
        peer: VerifiedPeer,
        mut frames: FrameStream,
    ) -> Option<CloseCode> {
        let id = self.admission.next_id();
        let from = peer.identity.node;
        let _guard = self.admission.track_connection(&peer);
        let inbound = InboundControl {
            id,
            identity: peer.identity,
            connection: connection.clone(),
        };
        self.forward(ConnectionEvent::InboundConnected(inbound))
            .await?;
        let code = loop {
            // Both arms are cancel safe.
            tokio::select! {
                frame = frames.next::<PeerFrame>() => match frame {
                    Ok(frame) => self.forward(ConnectionEvent::Frame { id, from, frame }).await?,
                    Err(ReadFrameError::Closed) => break None,
                    Err(ReadFrameError::Malformed) => {
                        break Some(self.malformed(connection, "undecodable control frame"));
                    }
                },
                datagram = connection.read_datagram() => match datagram {
                    Ok(bytes) => self.forward_datagram(from, bytes.to_vec()),
                    Err(_) => break None,
                },
            }
        };
        self.forward(ConnectionEvent::InboundClosed { id, from })
            .await?;
        code
    }

    /// Waits for space in the event queue. Returns `None` if the node is stopping.
    async fn forward(&self, event: ConnectionEvent) -> Option<()> {
        self.events.send(event).await.ok()
    }

    /// Drops the datagram if the queue is full.
    fn forward_datagram(&self, from: NodeId, bytes: Vec<u8>) {
        let event = PeerEvent::Datagram { from, bytes };
        self.events.try_send(ConnectionEvent::Event(event)).ok();
    }

    /// Accepts one snapshot request per stream until the peer closes the connection.
    async fn serve_snapshots(
        &self,
        connection: &Connection,
        peer: &VerifiedPeer,
    ) -> Option<CloseCode> {
        use_peer_send_window(connection);
        while let Ok((send, stream)) = connection.accept_bi().await {
            let mut frames = FrameStream {
                stream,
                buffer: FrameBuffer::with_max(MAX_SNAPSHOT_FRAME_BYTES),
            };
            let request = timeout(HELLO_TIMEOUT, frames.next::<SnapshotRequest>()).await;
            let Ok(Ok(request)) = request else {
                return Some(self.malformed(connection, "undecodable snapshot request"));
            };
            let event = PeerEvent::SnapshotRequested {
                from: peer.identity.node,
                request,
                chunks: ChunkWriter::new(send),
            };
            self.forward(ConnectionEvent::Event(event)).await?;
        }
        None
    }
}

async fn send_hello_response(
    send: &mut SendStream,
    response: &PeerHelloResponse,
) -> Result<(), CloseCode> {
    let mut frame = Vec::new();
    encode(response, &mut frame).map_err(|_| CloseCode::Interrupted)?;
    let written = send.write_all(&frame).await;
    written.map_err(|_| CloseCode::Done)
}

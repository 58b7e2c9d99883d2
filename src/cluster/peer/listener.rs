//! Takes in what other nodes dial. Runs on the workers' runtimes, one future for each connection.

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
use super::session::ConnectionEvent;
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

/// How long a connection may stay without a hello, and a bulk stream without its request.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the other node may take to read why it is refused.
const REJECTION_LINGER: Duration = Duration::from_secs(2);

/// See the module.
#[derive(Debug)]
pub(crate) struct PeerListener {
    admission: Arc<PeerAdmission>,
    events: mpsc::Sender<ConnectionEvent>,
    /// Where links go; none until [`PeerListener::open_to_links`].
    links: OnceLock<Arc<dyn LinkHandler>>,
}

/// A stream on which frames arrive.
#[derive(Debug)]
pub(super) struct FrameStream {
    pub(super) stream: RecvStream,
    pub(super) buffer: FrameBuffer,
}

/// Why no frame came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadFrameError {
    /// The stream or connection ended.
    Closed,
    /// The bytes are no frame of the protocol.
    Malformed,
}

impl FrameStream {
    /// The next frame. Cancel safe.
    async fn next<T: serde::de::DeserializeOwned>(&mut self) -> Result<T, ReadFrameError> {
        loop {
            if let Some(body) = self
                .buffer
                .take()
                .map_err(|_too_large| ReadFrameError::Malformed)?
            {
                return decode(body).map_err(|_garbled| ReadFrameError::Malformed);
            }
            let piece = self.stream.read_chunk(MAX_FRAME_BYTES, true).await;
            let piece = piece.ok().flatten().ok_or(ReadFrameError::Closed)?;
            self.buffer.push(&piece.bytes);
        }
    }
}

impl PeerAcceptor for PeerListener {
    fn accept<'a>(&'a self, connection: &'a Connection) -> PeerSession<'a> {
        Box::pin(self.serve(connection))
    }

    fn on_rejected(&self, address: SocketAddr, why: RejectReason) {
        let (why, reason) = match why {
            RejectReason::Handshake => (
                RejectionKind::Handshake,
                "the handshake failed; is its certificate of the cluster's authority?",
            ),
            RejectReason::Expired => {
                let reason =
                    format!("a certificate has expired or is not valid yet; {CERT_EXPIRED_HINT}");
                let counters = &self.admission.counters;
                return counters.record(RejectionKind::Handshake, &address, &reason);
            }
            RejectReason::NodeNotTrusted => (
                RejectionKind::Handshake,
                "it does not accept this node's certificate; is that of its authority, and for the host that \
                 it dials?",
            ),
            RejectReason::Role => (
                RejectionKind::Role,
                "the certificate's role may not speak this protocol",
            ),
        };
        self.admission.counters.record(why, &address, reason);
    }
}

impl PeerListener {
    pub(super) const fn new(
        admission: Arc<PeerAdmission>,
        arrivals: mpsc::Sender<ConnectionEvent>,
    ) -> Self {
        Self {
            admission,
            events: arrivals,
            links: OnceLock::new(),
        }
    }

    /// Takes links from now on. Only the first call counts.
    pub(crate) fn set_replication_handler(&self, links: Arc<dyn LinkHandler>) {
        self.links.get_or_init(|| links);
    }

    async fn serve(&self, connection: &Connection) -> PeerSessionOutcome {
        let greeted = timeout(HELLO_TIMEOUT, self.handshake(connection)).await;
        let (known, purpose, send, incoming) = match greeted {
            Ok(Ok(greeted)) => greeted,
            Ok(Err(code)) => return PeerSessionOutcome::Closed(Some(code)),
            Err(_late) => return PeerSessionOutcome::Closed(Some(CloseCode::NoHello)),
        };
        let code = match purpose {
            ConnectionKind::Requests => {
                return PeerSessionOutcome::Requests(ForwardingPeer {
                    node: known.identity.node,
                    stream: (send, incoming.stream, incoming.buffer),
                });
            }
            ConnectionKind::Join => {
                // The node closes when it has read the welcome.
                drop(timeout(HELLO_TIMEOUT, connection.closed()).await);
                Some(CloseCode::Done)
            }
            ConnectionKind::Control => self.serve_control(connection, known, incoming).await,
            ConnectionKind::Snapshot => self.serve_snapshots(connection, &known).await,
            ConnectionKind::Replicate => match self.links.get() {
                Some(links) => {
                    let number = self.admission.next_id();
                    let peer = known.identity;
                    let link = InboundLink::new(connection, (number, peer), send, incoming);
                    links.serve(link).await
                }
                None => Some(CloseCode::Done),
            },
        };
        PeerSessionOutcome::Closed(code)
    }

    /// Hears the hello and answers it.
    async fn handshake(
        &self,
        connection: &Connection,
    ) -> Result<(VerifiedPeer, ConnectionKind, SendStream, FrameStream), CloseCode> {
        let accepted = connection.accept_bi().await;
        let (mut send, stream) = accepted.map_err(|_gone| CloseCode::Done)?;
        let mut incoming = FrameStream {
            stream,
            buffer: FrameBuffer::default(),
        };
        let mut ours = false;
        let admitted = match incoming.next::<PeerHello>().await {
            Ok(hello) => {
                ours = self.admission.is_self_dial(&hello);
                let (name, from) = (certificate_name(connection), connection.remote_address());
                let admitted = self.admission.admit(&hello, name, from);
                admitted.map(|(known, version)| (known, hello.kind, version))
            }
            Err(ReadFrameError::Malformed) => Err(PeerRejection::Malformed {
                reason: "the first frame must be a hello".to_owned(),
            }),
            Err(ReadFrameError::Closed) => return Err(CloseCode::NoHello),
        };
        match admitted {
            // This node is shut out, or stops: nobody may join by it, or take it for a member that lives.
            // Requests are still answered, by `on_failure`.
            Ok((_, purpose, _))
                if purpose != ConnectionKind::Requests && self.events.is_closed() =>
            {
                Err(CloseCode::ShuttingDown)
            }
            Ok((known, purpose, version)) => {
                let welcome = self.admission.local.welcome(version, purpose);
                send_hello_response(&mut send, &Ok(welcome)).await?;
                if purpose.replaces_previous() {
                    self.await_confirmation(connection, &mut incoming).await?;
                }
                Ok((known, purpose, send, incoming))
            }
            Err(refusal) => {
                if !ours {
                    let peer = connection.remote_address();
                    self.admission.record_rejection(&peer, &refusal);
                }
                send_hello_response(&mut send, &Err(refusal)).await?;
                // Closing at once would overtake the answer.
                if send.finish().is_ok() {
                    drop(timeout(REJECTION_LINGER, send.stopped()).await);
                }
                Err(CloseCode::NotAdmitted)
            }
        }
    }

    /// Waits until the node that has dialled says that it has found whom it looked for.
    async fn await_confirmation(
        &self,
        connection: &Connection,
        incoming: &mut FrameStream,
    ) -> Result<(), CloseCode> {
        match incoming.next::<PeerConfirm>().await {
            Ok(found) if found.node == self.admission.local.identity.node.0 => Ok(()),
            Err(ReadFrameError::Closed) => Err(CloseCode::Done),
            Ok(_) | Err(ReadFrameError::Malformed) => {
                Err(self.malformed(connection, "it does not say whom it has found"))
            }
        }
    }

    /// Counts bytes that are no frame; the code to close the connection with.
    fn malformed(&self, connection: &Connection, reason: &str) -> CloseCode {
        let peer = connection.remote_address();
        let counters = &self.admission.counters;
        counters.record(RejectionKind::Malformed, &peer, reason);
        CloseCode::BadFrame
    }

    /// Passes on all that a node says on its control connection.
    async fn serve_control(
        &self,
        connection: &Connection,
        known: VerifiedPeer,
        mut incoming: FrameStream,
    ) -> Option<CloseCode> {
        let number = self.admission.next_id();
        let from = known.identity.node;
        let _open = self.admission.track_connection(&known);
        let begun = ConnectionEvent::Incoming {
            number,
            known,
            connection: connection.clone(),
        };
        self.forward(begun).await?;
        let code = loop {
            // Both arms are cancel safe.
            tokio::select! {
                frame = incoming.next::<PeerFrame>() => match frame {
                    Ok(frame) => self.forward(ConnectionEvent::Frame { number, from, frame }).await?,
                    Err(ReadFrameError::Closed) => break None,
                    Err(ReadFrameError::Malformed) => {
                        break Some(self.malformed(connection, "a frame that cannot be read"));
                    }
                },
                datagram = connection.read_datagram() => match datagram {
                    Ok(bytes) => self.forward_datagram(from, bytes.to_vec()),
                    Err(_gone) => break None,
                },
            }
        };
        self.forward(ConnectionEvent::InboundClosed { number, from })
            .await?;
        code
    }

    /// Passes something on; waits while the queue is full. `None` if the node stops.
    async fn forward(&self, arrival: ConnectionEvent) -> Option<()> {
        self.events.send(arrival).await.ok()
    }

    /// Gossip is dropped rather than waited for.
    fn forward_datagram(&self, from: NodeId, bytes: Vec<u8>) {
        let event = PeerEvent::Datagram { from, bytes };
        self.events.try_send(ConnectionEvent::Event(event)).ok();
    }

    /// Takes requests for bulk, each on a stream of its own, until the other side has all it wants.
    async fn serve_snapshots(
        &self,
        connection: &Connection,
        known: &VerifiedPeer,
    ) -> Option<CloseCode> {
        use_peer_send_window(connection);
        while let Ok((send, stream)) = connection.accept_bi().await {
            let mut incoming = FrameStream {
                stream,
                buffer: FrameBuffer::with_max(MAX_SNAPSHOT_FRAME_BYTES),
            };
            let request = timeout(HELLO_TIMEOUT, incoming.next::<SnapshotRequest>()).await;
            let Ok(Ok(request)) = request else {
                return Some(self.malformed(connection, "a bulk request that cannot be read"));
            };
            let event = PeerEvent::SnapshotRequested {
                from: known.identity.node,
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
    answer: &PeerHelloResponse,
) -> Result<(), CloseCode> {
    let mut frame = Vec::new();
    encode(answer, &mut frame).map_err(|_too_long| CloseCode::Interrupted)?;
    let written = send.write_all(&frame).await;
    written.map_err(|_gone| CloseCode::Done)
}

//! Accepts inbound peer connections.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quinn::Connection;
use ratelimit_core::protocol::frame::FrameBuffer;
use ratelimit_core::protocol::peer::{
    ConnectionKind, HelloRejection, PeerHello, PeerHelloResponse,
};
use ratelimit_core::protocol::snapshot::{MAX_SNAPSHOT_FRAME_BYTES, SnapshotRequest};
use ratelimit_transport::CloseCode;
use ratelimit_transport::endpoint::use_peer_send_window;
use ratelimit_transport::tls::certificate_name;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::event::{ConnectionEvent, PeerEvent};
use super::link::{Link, LinkHandler, ReadFrameError, read_frame, write_frame};
use super::peer_acceptor::{
    ForwardingPeer, HandshakeProblem, PeerAcceptor, PeerSession, PeerSessionOutcome,
};
use super::rejections::LogTopic;
use super::snapshot::ChunkWriter;
use super::verifier::PeerVerifier;

/// Timeout for a connection's hello, and for a snapshot stream's request.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to keep a connection open so that the peer can read its rejection.
const REJECTION_LINGER: Duration = Duration::from_secs(2);

/// Verifies inbound peer connections and serves them according to their [`ConnectionKind`].
///
/// Each connection is one future on the runtime of the worker that accepted it.
#[derive(Debug)]
pub struct PeerListener {
    verifier: Arc<PeerVerifier>,
    events: mpsc::Sender<ConnectionEvent>,
    /// Links are closed until [`PeerListener::set_replication_handler`] is called.
    links: OnceLock<Arc<dyn LinkHandler>>,
}

impl PeerAcceptor for PeerListener {
    fn accept<'a>(&'a self, connection: &'a Connection) -> PeerSession<'a> {
        Box::pin(self.serve(connection))
    }

    fn on_rejected(&self, problem: HandshakeProblem) {
        let topic = match problem {
            HandshakeProblem::WrongRole => LogTopic::Role,
            HandshakeProblem::UnknownProtocol => LogTopic::Version,
            _ => LogTopic::Handshake,
        };
        self.verifier.counters().increment(topic);
    }
}

impl PeerListener {
    pub(super) const fn new(
        verifier: Arc<PeerVerifier>,
        events: mpsc::Sender<ConnectionEvent>,
    ) -> Self {
        Self {
            verifier,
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
        let (link, kind) = match handshake {
            Ok(Ok(handshake)) => handshake,
            Ok(Err(code)) => return PeerSessionOutcome::Closed(Some(code)),
            Err(_elapsed) => return PeerSessionOutcome::Closed(Some(CloseCode::NoHello)),
        };

        let code = match kind {
            ConnectionKind::Requests => {
                return PeerSessionOutcome::Requests(ForwardingPeer {
                    node: link.peer.node,
                    stream: (link.send, link.stream, link.buffer),
                });
            }
            ConnectionKind::Control if link.peer.node < self.verifier.local().identity.node => {
                // The peer's connector takes over, but the server must keep the connection open.
                use_peer_send_window(connection);
                let _guard = self.verifier.track_connection(&link);
                let peer = link.peer.clone();
                let inbound = Some(link);
                self.forward(ConnectionEvent::Contact { peer, inbound })
                    .await;
                connection.closed().await;
                None
            }
            ConnectionKind::Control => {
                let reason = "only the node with the lower id dials a control connection";
                Some(self.verifier.counters().malformed(&link.peer, reason))
            }
            ConnectionKind::Probe => {
                let _guard = self.verifier.track_connection(&link);
                let peer = link.peer.clone();
                let inbound = None;
                self.forward(ConnectionEvent::Contact { peer, inbound })
                    .await;
                Some(wait_for_close(connection).await)
            }
            ConnectionKind::Join => Some(wait_for_close(connection).await),
            ConnectionKind::Snapshot => self.serve_snapshots(&link).await,
            ConnectionKind::Replicate => match self.links.get() {
                Some(links) => {
                    use_peer_send_window(connection);
                    links.serve(link).await
                }
                None => Some(CloseCode::Done),
            },
        };
        PeerSessionOutcome::Closed(code)
    }

    /// Reads and verifies the hello, and responds with a welcome or a rejection. Returns the
    /// link and its kind.
    async fn handshake(
        &self,
        connection: &Connection,
    ) -> Result<(Link, ConnectionKind), CloseCode> {
        let accepted = connection.accept_bi().await;
        let (mut send, mut stream) = accepted.map_err(|_| CloseCode::Done)?;
        let mut buffer = FrameBuffer::default();
        let mut is_self_dial = false;
        let admitted = match read_frame::<PeerHello>(&mut stream, &mut buffer).await {
            Ok(hello) => {
                is_self_dial = self.verifier.is_self_dial(&hello);
                let admitted = self.verifier.admit(&hello, certificate_name(connection));
                admitted.map(|(peer, version)| (peer, hello.kind, version))
            }
            Err(ReadFrameError::Malformed) => Err(HelloRejection::Malformed {
                reason: "the first frame must be a hello".to_owned(),
            }),
            Err(ReadFrameError::Closed) => return Err(CloseCode::NoHello),
        };

        match admitted {
            // This node is removed or stopping, so peers must not join through it or consider it
            // alive. Forwarded requests are still served, according to `on_failure`.
            Ok((_, kind, _)) if kind != ConnectionKind::Requests && self.events.is_closed() => {
                Err(CloseCode::ShuttingDown)
            }
            Ok((peer, kind, version)) => {
                let welcome = self.verifier.welcome(version, kind, &peer.address);
                write_frame(&mut send, &PeerHelloResponse::Ok(welcome)).await;
                let mut link = Link {
                    id: self.verifier.next_id(),
                    peer,
                    connection: connection.clone(),
                    send,
                    stream,
                    buffer,
                    watch: None,
                };
                if kind.replaces_previous() {
                    self.verifier.await_confirmation(&mut link).await?;
                }
                Ok((link, kind))
            }
            Err(rejection) => {
                if !is_self_dial {
                    self.verifier
                        .record_rejection(&connection.remote_address(), &rejection);
                }
                write_frame(&mut send, &PeerHelloResponse::Err(rejection)).await;
                // Closing immediately could discard the response.
                if send.finish().is_ok() {
                    drop(timeout(REJECTION_LINGER, send.stopped()).await);
                }
                Err(CloseCode::NotAdmitted)
            }
        }
    }

    /// Waits for space in the event queue. Drops the event if the node is stopping.
    async fn forward(&self, event: ConnectionEvent) {
        self.events.send(event).await.ok();
    }

    /// Accepts one snapshot request per stream until the peer closes the connection.
    async fn serve_snapshots(&self, link: &Link) -> Option<CloseCode> {
        use_peer_send_window(&link.connection);
        while let Ok((send, mut stream)) = link.connection.accept_bi().await {
            let mut buffer = FrameBuffer::with_max(MAX_SNAPSHOT_FRAME_BYTES);
            let request = read_frame::<SnapshotRequest>(&mut stream, &mut buffer);
            let Ok(Ok(request)) = timeout(HELLO_TIMEOUT, request).await else {
                let counters = self.verifier.counters();
                return Some(counters.malformed(&link.peer, "undecodable snapshot request"));
            };
            let event = PeerEvent::SnapshotRequested {
                from: link.peer.node,
                request,
                chunks: ChunkWriter::new(send),
            };
            self.forward(ConnectionEvent::Event(event)).await;
        }
        None
    }
}

/// Waits for the dialler to close the connection, which it does once it has read the welcome.
async fn wait_for_close(connection: &Connection) -> CloseCode {
    drop(timeout(HELLO_TIMEOUT, connection.closed()).await);
    CloseCode::Done
}

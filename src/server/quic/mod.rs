//! The native protocol over QUIC.
//!
//! This file accepts connections, checks the role in their certificate and exchanges the hello.
//! Each stream then gets its own task, which repeats these steps:
//!
//! 1. [`stream`] reads everything that has arrived, without waiting for more.
//! 2. [`batch`] decodes the complete frames, rejects expired or excess requests, and passes all
//!    checks to the [dispatcher](crate::dispatch) as one batch.
//! 3. Responses that are ready after one commit are sent in a single write.
//! 4. Responses that wait for an fsync, replicas, another node or a disk read move to
//!    [`pending`], and the stream keeps reading. So do commands and [waiters](long_requests).
//!
//! Requests on one stream may be executed and answered in any order. Within a batch, commands run
//! before checks. A client that needs ordering must wait for each response.

mod batch;
mod framing;
mod long_requests;
mod pending;
mod stream;
mod uninitialized;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quinn::{Connection, ConnectionError, Endpoint, Incoming, RecvStream, SendStream};
use ratelimit_cluster::audit::Protocol;
use ratelimit_cluster::peer::{ForwardingPeer, HandshakeProblem, PeerAcceptor, PeerSessionOutcome};
use ratelimit_cluster::proxy::Hop;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame::{FrameBuffer, decode_extensible, encode};
use ratelimit_core::protocol::hello::{Hello, VERSIONS, Welcome, negotiate_version};
use ratelimit_core::runtime::spawn_low_priority;
use ratelimit_core::types::{NodeId, Role};
use ratelimit_transport::tls::{Alpn, Revocations};
use ratelimit_transport::{
    ALERT_CERT_EXPIRED, ALERT_UNKNOWN_PROTOCOL, CloseCode, tls_alert, with_ping_replies,
};
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;

use self::framing::{FrameReadError, read_frame};
use self::stream::{RequestStream, StreamEnd, serve_admin_stream};
pub(crate) use self::uninitialized::{Standby, serve_uninitialized};
use super::admission::Admit;
use super::admission::per_host::ConnectionPermit;
use super::auth::{AccessError, Caller, Permission, log_refusal};
use super::dispatch::Dispatcher;
use super::shutdown::{ShutdownSignal, log_panic};

/// Time allowed after the drain for close frames to reach the clients. Most need a tenth of it, but
/// quinn keeps a connection that was abandoned after its first packet for a whole idle timeout.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Longest prefix of a client's user agent that is logged.
const MAX_AGENT_BYTES: usize = 64;

/// The stream that carried the hello, with any bytes read past it.
pub(crate) type HelloStream = (SendStream, RecvStream, FrameBuffer);

/// The code to close a connection with, or `None` if the connection is already gone.
type Close = Option<CloseCode>;

/// What the streams of a connection carry.
#[derive(Debug, Clone, Copy)]
enum StreamKind {
    Requests {
        hop: Hop,
        /// The node that sends them, with [`Hop::Forwarded`].
        forwarded_by: Option<NodeId>,
    },
    Admin,
}

/// Serves client, admin and peer connections.
#[derive(Debug)]
pub(crate) struct QuicFrontend {
    dispatcher: Dispatcher,
    shutdown: ShutdownSignal,
    /// Peer connections are refused until this is set.
    peer_acceptor: OnceLock<Arc<dyn PeerAcceptor>>,
}

impl QuicFrontend {
    pub(crate) fn new(dispatcher: &Dispatcher) -> Arc<Self> {
        Arc::new(Self {
            dispatcher: dispatcher.clone(),
            shutdown: dispatcher.lifecycle().shutdown_signal(),
            peer_acceptor: OnceLock::new(),
        })
    }

    /// Starts accepting connections from other nodes. Only the first call has an effect.
    pub(crate) fn set_peer_acceptor(&self, acceptor: Arc<dyn PeerAcceptor>) {
        self.peer_acceptor.get_or_init(|| acceptor);
    }

    /// Accepts connections until shutdown, then drains and closes them.
    ///
    /// Must run on the runtime that drives `endpoint`. Dropping the future aborts all connections.
    ///
    /// Keep the returned endpoint until all others on the same port have finished. Once a socket
    /// closes, the kernel redistributes packets among the remaining sockets, which reset
    /// connections that they do not know.
    pub(crate) async fn serve(
        self: Arc<Self>,
        endpoint: Endpoint,
        revocations: Revocations,
    ) -> Endpoint {
        let mut connections = JoinSet::new();
        let mut shutting_down = pin!(self.shutdown.triggered());
        loop {
            tokio::select! {
                biased;
                () = &mut shutting_down => break,
                Some(result) = connections.join_next() => log_panic(result),
                incoming = endpoint.accept() => match incoming {
                    Some(incoming) => self.admit(incoming, &revocations, &mut connections),
                    None => break,
                },
            }
        }

        endpoint.set_server_config(None);
        self.shutdown.drain(&mut connections, "quic").await;
        let code = CloseCode::Interrupted;
        endpoint.close(code.number(), code.as_str().as_bytes());
        connections.shutdown().await;
        if timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await.is_err() {
            tracing::debug!("timed out waiting for connections to close");
        }
        endpoint
    }

    /// Applies the handshake limits before any cryptographic work is done.
    fn admit(
        self: &Arc<Self>,
        incoming: Incoming,
        revocations: &Revocations,
        connections: &mut JoinSet<()>,
    ) {
        let address = incoming.remote_address();
        let validated = incoming.remote_address_validated();
        let admission = self.dispatcher.admission();
        match admission.admit_handshake(address.ip(), validated) {
            Admit::Accept(permit) => {
                let revocations = revocations.clone();
                connections.spawn(Arc::clone(self).serve_connection(incoming, permit, revocations));
            }
            Admit::Retry => {
                if let Err(error) = incoming.retry() {
                    error.into_incoming().refuse();
                }
            }
            Admit::Refuse => {
                tracing::debug!(%address, "connection refused: too many handshakes");
                self.dispatcher.recorder().record_overload();
                incoming.refuse();
            }
        }
    }

    async fn serve_connection(
        self: Arc<Self>,
        incoming: Incoming,
        permit: ConnectionPermit,
        revocations: Revocations,
    ) {
        let address = incoming.remote_address();
        let Some(connection) = self.handshake(incoming, permit).await else {
            return;
        };

        let Some(_watch) = revocations.admit(&connection) else {
            let error = AccessError::Handshake(HandshakeProblem::Revoked.to_string());
            log_refusal(Protocol::Quic, address.ip(), None, &error);
            return self.count_rejection(HandshakeProblem::Revoked);
        };

        let close = match authorize(&connection) {
            Some((Alpn::Client, caller)) => self.serve_client(&connection, caller).await,
            Some((Alpn::Admin, caller)) => self.serve_admin(&connection, caller).await,
            Some((Alpn::Peer, caller)) => self.serve_peer(&connection, caller).await,
            None => {
                self.count_rejection(HandshakeProblem::WrongRole);
                Some(CloseCode::RoleRefused)
            }
        };

        let Some(code) = close else {
            tracing::debug!(%address, "connection closed by the remote side");
            return;
        };
        if code == CloseCode::SlowReader {
            tracing::warn!(%address, "connection closed: {code}");
        } else {
            tracing::debug!(%address, "connection closed: {code}");
        }
        connection.close(code.number(), code.as_str().as_bytes());
    }

    /// Completes the TLS handshake, unless it fails, times out, is shed or the node shuts down.
    async fn handshake(
        &self,
        incoming: Incoming,
        mut permit: ConnectionPermit,
    ) -> Option<Connection> {
        let address = incoming.remote_address();
        let handshake = timeout(self.dispatcher.limits().handshake_timeout, async {
            incoming.accept()?.await
        });

        let result = tokio::select! {
            // Do no work for a handshake that was shed before this task first ran.
            biased;
            () = self.shutdown.triggered() => return None,
            () = permit.wait_until_shed() => {
                tracing::debug!(%address, "handshake shed: too many from this host");
                self.dispatcher.recorder().record_overload();
                return None;
            }
            result = handshake => result,
        };
        match result {
            Ok(Ok(connection)) => return Some(connection),
            Ok(Err(error)) => {
                if let Some(reason) = log_failed_handshake(address, &error) {
                    self.count_rejection(reason);
                }
            }
            Err(_) => tracing::debug!(%address, "handshake timed out"),
        }
        None
    }

    fn count_rejection(&self, problem: HandshakeProblem) {
        if let Some(acceptor) = self.peer_acceptor.get() {
            acceptor.on_rejected(problem);
        }
    }

    /// Serves a client. A connection that is shed is drained in the same way as on shutdown.
    async fn serve_client(&self, connection: &Connection, caller: Caller) -> Close {
        let from = connection.remote_address().ip();
        let Some(mut permit) = self.dispatcher.admission().admit_client(from) else {
            self.dispatcher.recorder().record_overload();
            return Some(CloseCode::Full);
        };

        // A node uses the client protocol if this one is its relay.
        let hop = match caller.role() {
            Role::Node => Hop::Relayed,
            Role::Client | Role::Admin => Hop::Client,
        };

        let (start_drain, draining) = ShutdownSignal::channel();
        let mut serving = pin!(async {
            match self.exchange_hello(connection, &draining).await {
                Ok(first) => {
                    let kind = StreamKind::Requests {
                        hop,
                        forwarded_by: None,
                    };
                    let streams =
                        self.serve_streams(connection, caller, kind, Some(first), &draining);
                    with_ping_replies(connection, || true, streams).await
                }
                Err(code) => Some(code),
            }
        });

        let shed_code = tokio::select! {
            close = &mut serving => return close,
            () = self.shutdown.triggered() => None,
            () = permit.wait_until_shed() => {
                self.dispatcher.recorder().record_overload();
                Some(CloseCode::Full)
            }
        };
        start_drain.send_replace(Some(Duration::ZERO));
        let close = serving.await;
        shed_code.or(close)
    }

    async fn serve_admin(&self, connection: &Connection, caller: Caller) -> Close {
        let Some(_permit) = self.dispatcher.admission().admit_peer_or_admin() else {
            self.dispatcher.recorder().record_overload();
            return Some(CloseCode::Full);
        };
        if let Err(code) = self.exchange_hello(connection, &self.shutdown).await {
            return Some(code);
        }
        self.serve_streams(connection, caller, StreamKind::Admin, None, &self.shutdown)
            .await
    }

    /// Hands a connection to the cluster layer, which hands it back if it carries forwarded
    /// requests.
    async fn serve_peer(&self, connection: &Connection, caller: Caller) -> Close {
        let Some(_permit) = self.dispatcher.admission().admit_peer_or_admin() else {
            self.dispatcher.recorder().record_overload();
            return Some(CloseCode::Full);
        };
        let Some(acceptor) = self.peer_acceptor.get() else {
            return Some(CloseCode::RoleRefused);
        };
        let outcome = tokio::select! {
            outcome = acceptor.accept(connection) => outcome,
            () = self.shutdown.triggered() => return Some(CloseCode::ShuttingDown),
        };
        match outcome {
            PeerSessionOutcome::Requests(peer) => {
                tracing::debug!(peer = %peer.node, "serving forwarded requests");
                self.serve_forwarded(connection, caller, peer).await
            }
            PeerSessionOutcome::Closed(close) => close,
        }
    }

    pub(crate) async fn serve_forwarded(
        &self,
        connection: &Connection,
        caller: Caller,
        peer: ForwardingPeer,
    ) -> Close {
        let kind = StreamKind::Requests {
            hop: Hop::Forwarded,
            forwarded_by: Some(peer.node),
        };
        let first = Some(peer.stream);
        let streams = self.serve_streams(connection, caller, kind, first, &self.shutdown);
        // A stream that waits for a hung write answers nothing. Unanswered pings tell the peer that
        // this is an outage.
        let is_healthy = || !self.dispatcher.is_disk_stalled();
        with_ping_replies(connection, is_healthy, streams).await
    }

    /// Waits for the hello on the first stream and replies to it.
    async fn exchange_hello(
        &self,
        connection: &Connection,
        shutdown: &ShutdownSignal,
    ) -> Result<HelloStream, CloseCode> {
        let limits = self.dispatcher.limits();
        let welcome = |version| self.dispatcher.welcome(version);
        tokio::select! {
            result = timeout(limits.hello_timeout, reply_to_hello(connection, welcome)) => {
                result.unwrap_or(Err(CloseCode::NoHello))
            }
            () = shutdown.triggered() => Err(CloseCode::ShuttingDown),
        }
    }

    /// Spawns a task for each stream until the connection ends or `shutdown` is triggered.
    async fn serve_streams(
        &self,
        connection: &Connection,
        caller: Caller,
        kind: StreamKind,
        first: Option<HelloStream>,
        shutdown: &ShutdownSignal,
    ) -> Close {
        let dispatcher = |hop| self.dispatcher.for_caller(caller.clone(), hop);
        let spawn = |streams: &mut JoinSet<StreamEnd>, stream: HelloStream| match kind {
            StreamKind::Requests { hop, forwarded_by } => {
                let caller = caller.clone();
                let connection = connection.clone();
                let stream =
                    RequestStream::new(dispatcher(hop), caller, forwarded_by, connection, stream);
                let serving = stream.serve(shutdown.clone());
                match hop {
                    Hop::Client => spawn_low_priority(streams, serving),
                    Hop::Relayed | Hop::Forwarded => drop(streams.spawn(serving)),
                }
            }
            StreamKind::Admin => {
                let (send, recv, _) = stream;
                streams.spawn(serve_admin_stream(dispatcher(Hop::Client), send, recv));
            }
        };

        let mut streams = JoinSet::new();
        if let Some(first) = first {
            spawn(&mut streams, first);
        }

        let mut shutting_down = pin!(shutdown.triggered());
        loop {
            tokio::select! {
                biased;
                () = &mut shutting_down => break,
                Some(end) = streams.join_next() => {
                    if let Some(code) = fatal_close_code(&end) {
                        return Some(code);
                    }
                }
                accepted = connection.accept_bi() => {
                    let (send, recv) = accepted.ok()?;
                    spawn(&mut streams, (send, recv, FrameBuffer::default()));
                }
            }
        }

        // Each stream responds to the requests that it has read. The drain timeout bounds this
        // wait.
        while let Some(end) = streams.join_next().await {
            if let Some(code) = fatal_close_code(&end) {
                return Some(code);
            }
        }
        Some(CloseCode::ShuttingDown)
    }
}

/// Reads the hello on the first stream and replies with `welcome` of the negotiated version.
async fn reply_to_hello(
    connection: &Connection,
    welcome: impl FnOnce(u16) -> Welcome,
) -> Result<HelloStream, CloseCode> {
    let (mut send, mut recv) = connection.accept_bi().await.map_err(|_| CloseCode::Done)?;
    let mut buffer = FrameBuffer::default();
    let hello: Option<Hello> = match read_frame(&mut recv, &mut buffer).await {
        Ok(frame) => decode_extensible(frame).ok(),
        Err(FrameReadError::TooLarge) => None,
        Err(FrameReadError::Truncated) => return Err(CloseCode::NoHello),
        Err(FrameReadError::Lost) => return Err(CloseCode::Done),
    };

    let response = accept_hello(hello.as_ref(), connection.remote_address()).map(welcome);
    let mut frame = Vec::new();
    encode(&response, &mut frame).map_err(|_| CloseCode::Interrupted)?;
    send.write_all(&frame).await.map_err(|_| CloseCode::Done)?;
    let code = match response {
        Ok(_) => return Ok((send, recv, buffer)),
        Err(WireError::VersionMismatch { .. }) => CloseCode::VersionMismatch,
        Err(_) => CloseCode::NoHello,
    };

    // Closing the connection immediately could discard the error before the client reads it.
    if send.finish().is_ok() {
        drop(send.stopped().await);
    }
    Err(code)
}

/// Returns the protocol version to use.
fn accept_hello(hello: Option<&Hello>, address: SocketAddr) -> Result<u16, WireError> {
    let hello = hello.ok_or_else(|| WireError::Malformed {
        reason: "the first frame must be a hello".to_owned(),
    })?;
    let Some(version) = negotiate_version(hello.oldest, hello.newest) else {
        let (oldest, newest) = VERSIONS;
        return Err(WireError::VersionMismatch { oldest, newest });
    };
    let agent = sanitize_agent(&hello.agent);
    tracing::debug!(%address, agent, protocol_version = version, "hello received");
    Ok(version)
}

/// Returns the negotiated protocol and the caller, if its certificate permits that protocol.
fn authorize(connection: &Connection) -> Option<(Alpn, Caller)> {
    let alpn = Alpn::of(connection)?;
    let Some(caller) = Caller::of_connection(connection) else {
        let address = connection.remote_address().ip();
        log_refusal(Protocol::Quic, address, None, &AccessError::NoRole);
        return None;
    };
    caller.authorize(permission_for(alpn)).ok()?;
    Some((alpn, caller))
}

const fn permission_for(alpn: Alpn) -> Permission<'static> {
    match alpn {
        Alpn::Client => Permission::Connect,
        Alpn::Admin => Permission::AdministerAll,
        Alpn::Peer => Permission::ActAsNode,
    }
}

/// Logs a failed handshake, and returns its [`handshake_problem`].
fn log_failed_handshake(address: SocketAddr, error: &ConnectionError) -> Option<HandshakeProblem> {
    tracing::debug!(%address, %error, "handshake failed");
    let problem = handshake_problem(error)?;
    let refusal = AccessError::Handshake(problem.to_string());
    log_refusal(Protocol::Quic, address.ip(), None, &refusal);
    Some(problem)
}

/// Classifies a handshake failure. Returns `None` unless a TLS alert has ended it: any other cause,
/// such as overload on either side, says nothing about the certificates.
fn handshake_problem(error: &ConnectionError) -> Option<HandshakeProblem> {
    Some(match (tls_alert(error)?, error) {
        (ALERT_CERT_EXPIRED, _) => HandshakeProblem::Expired,
        (ALERT_UNKNOWN_PROTOCOL, _) => HandshakeProblem::UnknownProtocol,
        (_, ConnectionError::ConnectionClosed(_)) => HandshakeProblem::NodeNotTrusted,
        _ => HandshakeProblem::Untrusted,
    })
}

/// Returns a close code if the way in which a stream ended requires closing its connection.
fn fatal_close_code(end: &Result<StreamEnd, JoinError>) -> Option<CloseCode> {
    match end {
        Ok(StreamEnd::Close(code)) => Some(*code),
        Ok(StreamEnd::Reset(code)) => {
            tracing::debug!(%code, "stream reset");
            None
        }
        Ok(StreamEnd::Finished | StreamEnd::Lost) => None,
        Err(error) => {
            tracing::error!(%error, "stream task failed; please report this bug");
            Some(CloseCode::Interrupted)
        }
    }
}

/// Removes control characters and truncates to [`MAX_AGENT_BYTES`], so that the result is safe to
/// log.
fn sanitize_agent(agent: &str) -> String {
    let mut sanitized = String::new();
    for c in agent.chars().filter(|c| !c.is_control()) {
        if sanitized.len() + c.len_utf8() > MAX_AGENT_BYTES {
            break;
        }
        sanitized.push(c);
    }
    sanitized
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quinn::{ConnectionClose, TransportErrorCode};
    use ratelimit_transport::tls::RemoteIdentity;

    use super::*;
    use crate::tests::LOCALHOST;

    #[test]
    fn each_alpn_protocol_allows_only_its_roles() {
        for (remote, expected) in [
            (RemoteIdentity::WithoutRole, [false, false, false]),
            (RemoteIdentity::Anonymous, [true, false, false]),
            (
                RemoteIdentity::Authenticated(Role::Client),
                [true, false, false],
            ),
            (
                RemoteIdentity::Authenticated(Role::Admin),
                [true, true, false],
            ),
            (
                RemoteIdentity::Authenticated(Role::Node),
                [true, true, true],
            ),
        ] {
            let allowed = [Alpn::Client, Alpn::Admin, Alpn::Peer].map(|alpn| {
                Caller::of_certificate(remote, None, LOCALHOST)
                    .is_some_and(|caller| caller.authorize(permission_for(alpn)).is_ok())
            });
            assert_eq!(allowed, expected, "{remote:?}");
        }
    }

    #[test]
    fn handshake_problem_identifies_which_side_refused_the_certificate() {
        let bad_certificate = TransportErrorCode::crypto(42);
        let expired = TransportErrorCode::crypto(45);
        let unknown_protocol = TransportErrorCode::crypto(120);
        let local = |code: TransportErrorCode| ConnectionError::TransportError(code.into());
        let remote = |error_code| {
            ConnectionError::ConnectionClosed(ConnectionClose {
                error_code,
                frame_type: None,
                reason: Bytes::new(),
            })
        };
        for (error, expected) in [
            (local(bad_certificate), Some(HandshakeProblem::Untrusted)),
            (
                remote(bad_certificate),
                Some(HandshakeProblem::NodeNotTrusted),
            ),
            (local(expired), Some(HandshakeProblem::Expired)),
            (remote(expired), Some(HandshakeProblem::Expired)),
            (
                local(unknown_protocol),
                Some(HandshakeProblem::UnknownProtocol),
            ),
            (remote(TransportErrorCode::APPLICATION_ERROR), None),
            (remote(TransportErrorCode::CONNECTION_REFUSED), None),
            (local(TransportErrorCode::PROTOCOL_VIOLATION), None),
            (ConnectionError::CidsExhausted, None),
            (ConnectionError::TimedOut, None),
        ] {
            assert_eq!(handshake_problem(&error), expected, "{error}");
        }
    }
}

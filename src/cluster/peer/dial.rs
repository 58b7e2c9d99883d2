//! Dials a peer: resolves its address, connects, exchanges hellos and verifies its identity.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{ClientConfig, Connection, Endpoint, RecvStream, SendStream};
use tokio::time::timeout;

use super::admission::{EvictionInhibitor, PeerAdmission, VerifiedPeer};
use crate::cluster::gossip::identity::{Address, MemberId};
use crate::protocol::frame::{FrameBuffer, MAX_FRAME_BYTES, decode, encode};
use crate::protocol::hello::VERSIONS;
use crate::protocol::peer::{
    ConnectionKind, PeerConfirm, PeerHello, PeerHelloResponse, PeerRejection, PeerWelcome,
};
use crate::transport::endpoint::{client_endpoint_from, peer_config};
use crate::transport::tls::{Credentials, certificate_name};
use crate::transport::{CertError, CloseCode, TransportError, tls_alert};
use crate::types::NodeId;

/// Timeout per socket address. Allows for three consecutive lost packets on a slow path.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Ensures that a restarted peer is found within a second.
pub(crate) const MAX_REDIAL_BACKOFF: Duration = Duration::from_secs(1);

/// A connection that lasts this long resets the redial backoff.
pub(crate) const STABLE_CONNECTION_AGE: Duration = Duration::from_secs(2);

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum socket addresses to try per name.
const MAX_RESOLVED_ADDRESSES: usize = 32;

/// Why dialling a peer failed. At most a hello was sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerDialError {
    #[error("cannot resolve `{address}`; check the node's advertised address and DNS")]
    Resolve {
        address: Address,
        source: std::io::Error,
    },
    #[error("no response from `{address}` at {ip}")]
    Timeout { address: Address, ip: IpAddr },
    /// The local socket could not be created.
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error("cannot connect to `{address}`")]
    Connect {
        address: Address,
        source: quinn::ConnectError,
    },
    /// The TLS handshake failed, or the connection closed before the peer responded.
    #[error("the connection to `{address}` at {ip} failed")]
    ConnectionFailed {
        address: Address,
        ip: IpAddr,
        source: Box<quinn::ConnectionError>,
    },
    #[error("the server at `{address}` does not speak the peer protocol")]
    Protocol { address: Address },
    /// The peer rejected this node.
    #[error("`{address}` rejected this node")]
    RejectedByPeer {
        address: Address,
        #[source]
        reason: PeerRejection,
    },
    /// This node rejected the peer.
    #[error("rejected the node at `{address}`")]
    PeerRejected {
        address: Address,
        #[source]
        reason: PeerRejection,
    },
    #[error("`{address}` now belongs to node {found}")]
    WrongNode { address: Address, found: NodeId },
}

impl PeerDialError {
    /// The TLS alert with which either side aborted the handshake, if any.
    pub(super) fn tls_alert(&self) -> Option<u64> {
        match self {
            Self::ConnectionFailed { source, .. } => tls_alert(source),
            _ => None,
        }
    }
}

/// An outbound connection that has exchanged hellos.
#[derive(Debug)]
pub(super) struct PeerHandshake {
    pub(super) connection: Connection,
    /// The stream that carried the hellos.
    pub(super) send: SendStream,
    pub(super) receive: RecvStream,
    /// Bytes received after the welcome.
    pub(super) buffer: FrameBuffer,
    pub(super) welcome: PeerWelcome,
}

impl PeerHandshake {
    /// Confirms to the peer that it is the intended node, so that this connection replaces any
    /// earlier one. A write error surfaces on the next use of the connection.
    pub(super) async fn confirm(&mut self) {
        let node = self.welcome.node;
        let mut frame = Vec::new();
        if encode(&PeerConfirm { node }, &mut frame).is_ok()
            && let Err(error) = self.send.write_all(&frame).await
        {
            tracing::debug!(%error, "peer connection lost right after the handshake");
        }
    }
}

/// A [`PeerHandshake`] with a verified peer.
#[derive(Debug)]
pub(super) struct VerifiedConnection {
    pub(super) handshake: PeerHandshake,
    pub(super) peer: VerifiedPeer,
}

/// Connects and exchanges hellos with any node that has a certificate from the cluster's CA. It
/// needs no cluster identity, so joining nodes use it too.
#[derive(Debug)]
pub(super) struct Handshaker {
    config: ClientConfig,
    /// The local address to bind, or `None` for any.
    source_ip: Option<IpAddr>,
    /// One per address family, created on first use.
    endpoints: Mutex<[Option<Endpoint>; 2]>,
    eviction_inhibitor: EvictionInhibitor,
}

impl Handshaker {
    pub(super) fn new(credentials: &Credentials) -> Result<Self, CertError> {
        Ok(Self {
            config: peer_config(credentials)?,
            source_ip: None,
            endpoints: Mutex::default(),
            eviction_inhibitor: EvictionInhibitor::default(),
        })
    }

    pub(super) const fn with_source_ip(mut self, source_ip: Option<IpAddr>) -> Self {
        self.source_ip = source_ip;
        self
    }

    /// Shares the listener's inhibitor, so that pending hellos inhibit evictions.
    pub(super) fn with_inhibitor(mut self, inhibitor: &EvictionInhibitor) -> Self {
        self.eviction_inhibitor = inhibitor.clone();
        self
    }

    fn endpoint(&self, to: SocketAddr) -> Result<Endpoint, TransportError> {
        let mut endpoints = self.endpoints.lock();
        let [v4, v6] = &mut *endpoints;
        let cached = if to.is_ipv6() { v6 } else { v4 };
        match cached {
            Some(endpoint) => Ok(endpoint.clone()),
            None => Ok(cached
                .insert(client_endpoint_from(self.source_ip, to)?)
                .clone()),
        }
    }

    /// Connects to `to`, one of the socket addresses of `address`, and exchanges hellos.
    pub(super) async fn connect(
        &self,
        address: &Address,
        to: SocketAddr,
        hello: &PeerHello,
    ) -> Result<PeerHandshake, PeerDialError> {
        let result = timeout(CONNECT_TIMEOUT, self.exchange_hello(address, to, hello)).await;
        result.unwrap_or_else(|_elapsed| {
            Err(PeerDialError::Timeout {
                address: address.clone(),
                ip: to.ip(),
            })
        })
    }

    async fn exchange_hello(
        &self,
        address: &Address,
        to: SocketAddr,
        hello: &PeerHello,
    ) -> Result<PeerHandshake, PeerDialError> {
        let connection_failed = |source| PeerDialError::ConnectionFailed {
            address: address.clone(),
            ip: to.ip(),
            source: Box::new(source),
        };
        let protocol_error = || PeerDialError::Protocol {
            address: address.clone(),
        };
        let (host, _) = address.host_and_port();
        let endpoint = self.endpoint(to)?;
        let connecting = endpoint.connect_with(self.config.clone(), to, host);
        let connecting = connecting.map_err(|source| PeerDialError::Connect {
            address: address.clone(),
            source,
        })?;
        let connection = connecting.await.map_err(connection_failed)?;
        let (mut send, mut receive) = connection.open_bi().await.map_err(connection_failed)?;
        let mut frame = Vec::new();
        encode(hello, &mut frame).map_err(|_too_long| protocol_error())?;
        let _pending = self.eviction_inhibitor.begin_hello();
        // If the peer has already rejected us, the read below returns the reason.
        if let Err(error) = send.write_all(&frame).await {
            tracing::debug!(%error, %address, "failed to send the hello");
        }
        let mut buffer = FrameBuffer::default();
        let response = read_hello_response(&mut receive, &mut buffer).await;
        let response = response.ok_or_else(|| {
            connection
                .close_reason()
                .map_or_else(protocol_error, connection_failed)
        })?;
        if matches!(response, Err(PeerRejection::StaleDataDir { .. })) {
            // Do not wait for the controller to do this: a clone may connect in the meantime.
            self.eviction_inhibitor.mark_evicted();
        }
        let welcome = response.map_err(|reason| PeerDialError::RejectedByPeer {
            address: address.clone(),
            reason,
        })?;
        if !(VERSIONS.0..=VERSIONS.1).contains(&welcome.version) {
            return Err(protocol_error());
        }
        Ok(PeerHandshake {
            connection,
            send,
            receive,
            buffer,
            welcome,
        })
    }
}

async fn read_hello_response(
    receive: &mut RecvStream,
    buffer: &mut FrameBuffer,
) -> Option<PeerHelloResponse> {
    loop {
        if let Some(body) = buffer.take().ok()? {
            return decode(body).ok();
        }
        let chunk = receive.read_chunk(MAX_FRAME_BYTES, true).await.ok()??;
        buffer.push(&chunk.bytes);
    }
}

/// Resolves `address`, without caching.
pub(super) async fn resolve(address: &Address) -> Result<Vec<SocketAddr>, PeerDialError> {
    let resolved = tokio::net::lookup_host(address.host_and_port());
    let resolved = timeout(RESOLVE_TIMEOUT, resolved).await;
    match resolved.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(resolved) => Ok(resolved.take(MAX_RESOLVED_ADDRESSES).collect()),
        Err(source) => Err(PeerDialError::Resolve {
            address: address.clone(),
            source,
        }),
    }
}

/// Dials members of this node's cluster and verifies their identity.
#[derive(Debug)]
pub(super) struct PeerDialer {
    admission: Arc<PeerAdmission>,
    handshaker: Handshaker,
}

impl PeerDialer {
    pub(super) const fn new(admission: Arc<PeerAdmission>, handshaker: Handshaker) -> Self {
        Self {
            admission,
            handshaker,
        }
    }

    pub(super) const fn admission(&self) -> &Arc<PeerAdmission> {
        &self.admission
    }
    /// Tries each socket address of `address` until it reaches `node`.
    pub(super) async fn dial(
        &self,
        node: NodeId,
        address: &Address,
        kind: ConnectionKind,
    ) -> Result<VerifiedConnection, PeerDialError> {
        let mut best_error = None;
        for to in resolve(address).await? {
            let error = match self.dial_one(address, to, kind).await {
                Ok(verified) if verified.peer.identity.node == node => return Ok(verified),
                Ok(other) => {
                    let found = other.peer.identity.node;
                    close(&other.handshake.connection, CloseCode::Done);
                    PeerDialError::WrongNode {
                        address: address.clone(),
                        found,
                    }
                }
                Err(error) => error,
            };
            best_error = Some(more_informative(best_error, error));
        }
        Err(best_error.unwrap_or_else(|| PeerDialError::Resolve {
            address: address.clone(),
            source: std::io::ErrorKind::NotFound.into(),
        }))
    }

    /// Connects to whichever member is at `to`.
    pub(super) async fn dial_one(
        &self,
        address: &Address,
        to: SocketAddr,
        kind: ConnectionKind,
    ) -> Result<VerifiedConnection, PeerDialError> {
        let hello = self.admission.local().hello(kind);
        let handshake = self.handshaker.connect(address, to, &hello).await?;
        let certificate = certificate_name(&handshake.connection);
        match self
            .admission
            .verify_welcome(&handshake.welcome, certificate)
        {
            Ok(peer) => Ok(VerifiedConnection { handshake, peer }),
            Err(reason) => {
                self.admission.record_rejection(&to, &reason);
                close(&handshake.connection, CloseCode::NotAdmitted);
                Err(PeerDialError::PeerRejected {
                    address: address.clone(),
                    reason,
                })
            }
        }
    }

    /// Returns the identity of the node at `to`, or `None` if it is this node.
    pub(super) async fn identify(
        &self,
        address: &Address,
        to: SocketAddr,
    ) -> Result<Option<MemberId>, PeerDialError> {
        match self.dial_one(address, to, ConnectionKind::Join).await {
            Ok(verified) => {
                close(&verified.handshake.connection, CloseCode::Done);
                Ok(Some(verified.peer.identity))
            }
            Err(PeerDialError::RejectedByPeer {
                reason: PeerRejection::SameNode { .. },
                ..
            }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

pub(super) fn close(connection: &Connection, code: CloseCode) {
    connection.close(code.number(), code.as_str().as_bytes());
}

/// Picks the error that is more useful to an operator: a rejection or a wrong node, then a failed
/// handshake, then no response at all.
pub(super) fn more_informative(
    previous: Option<PeerDialError>,
    error: PeerDialError,
) -> PeerDialError {
    let weight = |error: &PeerDialError| match error {
        PeerDialError::RejectedByPeer { .. }
        | PeerDialError::PeerRejected { .. }
        | PeerDialError::WrongNode { .. } => 2,
        PeerDialError::ConnectionFailed { .. } | PeerDialError::Protocol { .. } => 1,
        PeerDialError::Resolve { .. }
        | PeerDialError::Timeout { .. }
        | PeerDialError::Transport(_)
        | PeerDialError::Connect { .. } => 0,
    };
    match previous {
        Some(previous) if weight(&previous) > weight(&error) => previous,
        _ => error,
    }
}

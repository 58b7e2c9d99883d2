//! Dials a peer: resolves its address, connects, exchanges hellos and verifies its identity.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{ClientConfig, Connection, Endpoint, RecvStream, SendStream};
use ratelimit_core::api::CertError;
use ratelimit_core::protocol::frame::FrameBuffer;
use ratelimit_core::protocol::hello::VERSIONS;
use ratelimit_core::protocol::peer::{
    ConnectionKind, HelloRejection, PeerHello, PeerHelloResponse, PeerWelcome,
};
use ratelimit_core::types::{Backoff, NodeId};
use ratelimit_engine::clock;
use ratelimit_transport::endpoint::{
    UdpOptions, client_endpoint_from, control_config, peer_config,
};
use ratelimit_transport::tls::{Credentials, Revocations, certificate_name, revocations_of};
use ratelimit_transport::{CloseCode, TransportError, tls_alert};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::link::{Link, close, read_frame, write_frame};
use super::verifier::PeerVerifier;
use crate::gossip::identity::{Address, MemberId};

/// Timeout per socket address. Allows for three consecutive lost packets on a slow path.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Ensures that a restarted peer is found within a second.
pub(super) const MAX_REDIAL_BACKOFF: Duration = Duration::from_secs(1);
const _: () = assert!(
    2 * MAX_REDIAL_BACKOFF.as_millis() < crate::init::REDIAL_INTERVAL.as_millis(),
    "G1: an empty node is dialled by its cluster before it may create a second one"
);

/// A connection that lasts this long resets the redial backoff.
const STABLE_CONNECTION_AGE: Duration = Duration::from_secs(2);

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
        reason: HelloRejection,
    },
    /// This node rejected the peer.
    #[error("rejected the node at `{address}`")]
    PeerRejected {
        address: Address,
        #[source]
        reason: HelloRejection,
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

/// Connects and exchanges hellos with any node that has a certificate from the cluster's CA. It
/// needs no cluster identity, so joining nodes use it too.
#[derive(Debug)]
pub(super) struct Handshaker {
    config: ClientConfig,
    control_config: ClientConfig,
    /// The local address to bind, or `None` for any.
    source_ip: Option<IpAddr>,
    /// One per address family, created on first use.
    endpoints: Mutex<Endpoints>,
}

#[derive(Debug, Clone, Default)]
struct Endpoints {
    v4: Option<Endpoint>,
    v6: Option<Endpoint>,
}

impl Handshaker {
    pub(super) fn new(credentials: &Credentials, udp: UdpOptions) -> Result<Self, CertError> {
        Ok(Self {
            config: peer_config(credentials, udp)?,
            control_config: control_config(credentials, udp)?,
            source_ip: None,
            endpoints: Mutex::default(),
        })
    }

    fn endpoint(&self, to: SocketAddr) -> Result<Endpoint, TransportError> {
        let mut endpoints = self.endpoints.lock();
        let Endpoints { v4, v6 } = &mut *endpoints;
        let cached = if to.is_ipv6() { v6 } else { v4 };
        if let Some(endpoint) = cached {
            return Ok(endpoint.clone());
        }
        let endpoint = client_endpoint_from(self.source_ip, to)?;
        *cached = Some(endpoint.clone());
        Ok(endpoint)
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
        let config = if hello.kind == ConnectionKind::Control {
            &self.control_config
        } else {
            &self.config
        };
        let connecting = endpoint
            .connect_with(config.clone(), to, host)
            .map_err(|source| PeerDialError::Connect {
                address: address.clone(),
                source,
            })?;
        let connection = connecting.await.map_err(connection_failed)?;

        let (mut send, mut receive) = connection.open_bi().await.map_err(connection_failed)?;
        write_frame(&mut send, hello).await;
        let mut buffer = FrameBuffer::default();
        let response = read_frame::<PeerHelloResponse>(&mut receive, &mut buffer)
            .await
            .map_err(|_| {
                connection
                    .close_reason()
                    .map_or_else(protocol_error, connection_failed)
            })?;
        let welcome = response.map_err(|reason| PeerDialError::RejectedByPeer {
            address: address.clone(),
            reason,
        })?;
        let (oldest, newest) = VERSIONS;
        if !(oldest..=newest).contains(&welcome.version) {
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

/// Resolves `address`, without caching.
pub(super) async fn resolve(address: &Address) -> Result<Vec<SocketAddr>, PeerDialError> {
    let lookup = tokio::net::lookup_host(address.host_and_port());
    let resolved = timeout(RESOLVE_TIMEOUT, lookup).await;
    match resolved.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(resolved) => Ok(resolved.take(MAX_RESOLVED_ADDRESSES).collect()),
        Err(source) => Err(PeerDialError::Resolve {
            address: address.clone(),
            source,
        }),
    }
}

/// Calls `attempt` with each socket address of `address` until one succeeds.
pub(super) async fn try_each_address<T, F>(
    address: &Address,
    attempt: impl Fn(SocketAddr) -> F,
) -> Result<T, PeerDialError>
where
    F: Future<Output = Result<T, PeerDialError>>,
{
    let mut best_error = None;
    for to in resolve(address).await? {
        match attempt(to).await {
            Ok(success) => return Ok(success),
            Err(error) => best_error = Some(more_informative(best_error, error)),
        }
    }
    Err(best_error.unwrap_or_else(|| PeerDialError::Resolve {
        address: address.clone(),
        source: std::io::ErrorKind::NotFound.into(),
    }))
}

/// Dials members of this node's cluster and verifies their identity. Its sockets belong to the
/// runtime on which it is first used.
#[derive(Debug)]
pub(crate) struct PeerDialer {
    verifier: Arc<PeerVerifier>,
    handshaker: Handshaker,
    revocations: Revocations,
}

impl PeerDialer {
    pub(super) fn new(
        verifier: Arc<PeerVerifier>,
        credentials: &Credentials,
    ) -> Result<Self, CertError> {
        let handshaker = Handshaker {
            source_ip: verifier.local().source_ip,
            ..Handshaker::new(credentials, verifier.local().udp)?
        };
        Ok(Self {
            verifier,
            handshaker,
            revocations: revocations_of(credentials).clone(),
        })
    }

    pub(super) const fn verifier(&self) -> &Arc<PeerVerifier> {
        &self.verifier
    }

    /// Opens a replication link to `peer`.
    ///
    /// # Errors
    /// Fails if the peer is unreachable or is a different incarnation. No commit was sent.
    pub(crate) async fn dial_replica(&self, peer: &MemberId) -> Result<Link, PeerDialError> {
        let kind = ConnectionKind::Replicate;
        let mut link = self.dial(peer.node, &peer.address, kind).await?;
        if link.peer.boot_counter != peer.boot_counter {
            return Err(PeerDialError::WrongNode {
                address: peer.address.clone(),
                found: peer.node,
            });
        }
        link.confirm().await;
        Ok(link)
    }

    /// Connects to any incarnation of `node`.
    pub(super) async fn dial(
        &self,
        node: NodeId,
        address: &Address,
        kind: ConnectionKind,
    ) -> Result<Link, PeerDialError> {
        try_each_address(address, |to| async move {
            let found = match self.dial_one(address, to, kind).await {
                Ok(link) if link.peer.node == node => return Ok(link),
                Ok(link) => link.peer.node,
                // This node has taken over the address of `node`.
                Err(PeerDialError::RejectedByPeer {
                    reason: HelloRejection::SameNode { node: local },
                    ..
                }) => local,
                Err(error) => return Err(error),
            };
            let address = address.clone();
            Err(PeerDialError::WrongNode { address, found })
        })
        .await
    }

    /// Connects to whichever member is at `to`.
    pub(super) async fn dial_one(
        &self,
        address: &Address,
        to: SocketAddr,
        kind: ConnectionKind,
    ) -> Result<Link, PeerDialError> {
        let verifier = &self.verifier;
        let hello = verifier.local().hello(kind);
        let handshake = self.handshaker.connect(address, to, &hello).await?;
        let certificate = certificate_name(&handshake.connection);
        match verifier.verify_welcome(&handshake.welcome, certificate) {
            Ok(peer) => Ok(Link {
                id: verifier.next_id(),
                peer,
                watch: Some(self.revocations.watch(&handshake.connection)),
                connection: handshake.connection,
                send: handshake.send,
                stream: handshake.receive,
                buffer: handshake.buffer,
            }),
            Err(reason) => {
                verifier.record_rejection(&to, &reason);
                close(&handshake.connection, CloseCode::NotAdmitted);
                let address = address.clone();
                Err(PeerDialError::PeerRejected { address, reason })
            }
        }
    }

    /// Waits until every connection that was dialled has finished closing. Cancel safe.
    pub(crate) async fn wait_idle(&self) {
        let Endpoints { v4, v6 } = self.handshaker.endpoints.lock().clone();
        for endpoint in [v4, v6].into_iter().flatten() {
            endpoint.wait_idle().await;
        }
    }
}

/// Dials a link, serves it until it ends, and starts over after a backoff. Never returns.
///
/// `retry_now` cuts the backoff short, but only after a failed dial. Otherwise two nodes whose
/// connections keep failing would prompt each other to redial without a pause.
pub(crate) async fn keep_connected<D, S>(
    dial: impl Fn() -> D,
    serve: impl Fn(Link) -> S,
    retry_now: &Notify,
) where
    D: Future<Output = Option<Link>>,
    S: Future<Output = ()>,
{
    let mut backoff = Backoff::up_to(MAX_REDIAL_BACKOFF);
    loop {
        let started_at = clock::mono_now();
        let link = dial().await;
        let dial_failed = link.is_none();
        if let Some(link) = link {
            serve(link).await;
        }
        if clock::mono_now().since(started_at) >= STABLE_CONNECTION_AGE {
            backoff.reset();
        }
        tokio::select! {
            biased;
            () = retry_now.notified(), if dial_failed => backoff.reset(),
            () = tokio::time::sleep(backoff.next_jittered_delay(rand::random())) => {}
        }
    }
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

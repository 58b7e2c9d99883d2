//! Connects to another node: resolves its address, shakes hands, says hello, and makes sure of who
//! answers.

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
use crate::transport::{CertError, CloseCode, TransportError};
use crate::types::NodeId;

/// Longest wait for one socket address: three packets lost in a row on a slow path.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Longest wait between two attempts: who comes back is found within a second.
pub(crate) const MAX_REDIAL_BACKOFF: Duration = Duration::from_secs(1);

/// A connection that has lasted so long was a good one: the next is made at once.
pub(crate) const STABLE_CONNECTION_AGE: Duration = Duration::from_secs(2);

/// Longest wait for a name to be resolved.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Most socket addresses of a name that are tried.
const MAX_RESOLVED_ADDRESSES: usize = 32;

/// Why a node was not reached. Nothing was sent to it but a hello.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerDialError {
    /// The name has no address now.
    #[error(
        "cannot resolve `{address}`; correct the node's advertised address or the name service"
    )]
    Resolve {
        /// The node's address.
        address: Address,
        /// What the resolver said.
        #[source]
        source: std::io::Error,
    },
    /// No answer in time.
    #[error("`{address}` does not answer at {at}")]
    Timeout {
        /// The node's address.
        address: Address,
        /// What it was resolved to.
        at: IpAddr,
    },
    /// No socket.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The address cannot be connected to.
    #[error("cannot connect to `{address}`")]
    Connect {
        /// The node's address.
        address: Address,
        /// Why.
        #[source]
        source: quinn::ConnectError,
    },
    /// The connection failed, or was lost before the other node had answered: it has other
    /// certificates, or closed.
    #[error("the connection to `{address}` at {at} failed")]
    ConnectionFailed {
        /// The node's address.
        address: Address,
        /// What it was resolved to.
        at: IpAddr,
        /// Why; in a box, since it is large.
        #[source]
        source: Box<quinn::ConnectionError>,
    },
    /// What answers is no node of ours.
    #[error("what answers at `{address}` does not speak this protocol")]
    Protocol {
        /// The node's address.
        address: Address,
    },
    /// The other node does not let this one in.
    #[error("`{address}` refuses this node")]
    RejectedByPeer {
        /// The node's address.
        address: Address,
        /// Why, and what to do here.
        #[source]
        refusal: PeerRejection,
    },
    /// The other node is not what it says, or of another cluster; it was not believed.
    #[error("the node at `{address}` is not accepted")]
    PeerRejected {
        /// The node's address.
        address: Address,
        /// Why, and what to do there.
        #[source]
        refusal: PeerRejection,
    },
    /// Another node lives there now.
    #[error("at `{address}` lives node {found} now")]
    WrongNode {
        /// The address.
        address: Address,
        /// Which node.
        found: NodeId,
    },
}

/// A connection on which both sides have said hello.
#[derive(Debug)]
pub(super) struct Handshake {
    pub(super) connection: Connection,
    /// The stream of the hello.
    pub(super) send: SendStream,
    pub(super) receive: RecvStream,
    /// What came behind the welcome.
    pub(super) buffer: FrameBuffer,
    pub(super) welcome: PeerWelcome,
}

impl Handshake {
    /// Tells the node that it is the one that was looked for, and that the connection takes the place of
    /// an earlier one. If it is lost, who uses it notices.
    pub(super) async fn confirm(&mut self) {
        let node = self.welcome.node;
        let mut frame = Vec::new();
        if encode(&PeerConfirm { node }, &mut frame).is_ok()
            && let Err(error) = self.send.write_all(&frame).await
        {
            tracing::debug!(%error, "a connection was lost as soon as it was made");
        }
    }
}

/// The same, with a node that was recognised.
#[derive(Debug)]
pub(super) struct VerifiedConnection {
    pub(super) handshake: Handshake,
    pub(super) peer: VerifiedPeer,
}

/// Dials without a cluster: who answers is any node of the authority.
#[derive(Debug)]
pub(super) struct Handshaker {
    config: ClientConfig,
    /// The address that packets come from; any unless told.
    from: Option<IpAddr>,
    /// One for each address family, made when needed.
    endpoints: Mutex<[Option<Endpoint>; 2]>,
    eviction_inhibitor: EvictionInhibitor,
}

impl Handshaker {
    pub(super) fn new(credentials: &Credentials) -> Result<Self, CertError> {
        Ok(Self {
            config: peer_config(credentials)?,
            from: None,
            endpoints: Mutex::default(),
            eviction_inhibitor: EvictionInhibitor::default(),
        })
    }

    /// The same, from this address.
    pub(super) fn from(mut self, from: Option<IpAddr>) -> Self {
        self.from = from;
        self
    }

    /// The same, for a node whose door heeds what it is asking and was told.
    pub(super) fn with_inhibitor(mut self, restraint: &EvictionInhibitor) -> Self {
        self.eviction_inhibitor = restraint.clone();
        self
    }

    fn endpoint(&self, to: SocketAddr) -> Result<Endpoint, TransportError> {
        let mut endpoints = self.endpoints.lock();
        let [v4, v6] = &mut *endpoints;
        let place = if to.is_ipv6() { v6 } else { v4 };
        match place {
            Some(endpoint) => Ok(endpoint.clone()),
            None => Ok(place.insert(client_endpoint_from(self.from, to)?).clone()),
        }
    }

    /// Calls the node at one socket address of `address`.
    pub(super) async fn connect(
        &self,
        address: &Address,
        to: SocketAddr,
        hello: &PeerHello,
    ) -> Result<Handshake, PeerDialError> {
        let called = timeout(CONNECT_TIMEOUT, self.exchange_hello(address, to, hello)).await;
        called.unwrap_or_else(|_late| {
            Err(PeerDialError::Timeout {
                address: address.clone(),
                at: to.ip(),
            })
        })
    }

    async fn exchange_hello(
        &self,
        address: &Address,
        to: SocketAddr,
        hello: &PeerHello,
    ) -> Result<Handshake, PeerDialError> {
        let broken = |source| PeerDialError::ConnectionFailed {
            address: address.clone(),
            at: to.ip(),
            source: Box::new(source),
        };
        let garbled = || PeerDialError::Protocol {
            address: address.clone(),
        };
        let (host, _) = address.host_and_port();
        let endpoint = self.endpoint(to)?;
        let connecting = endpoint.connect_with(self.config.clone(), to, host);
        let connecting = connecting.map_err(|source| PeerDialError::Connect {
            address: address.clone(),
            source,
        })?;
        let connection = connecting.await.map_err(broken)?;
        let (mut send, mut receive) = connection.open_bi().await.map_err(broken)?;
        let mut frame = Vec::new();
        encode(hello, &mut frame).map_err(|_too_long| garbled())?;
        let _unanswered = self.eviction_inhibitor.begin_hello();
        // If the node has refused us already, reading says why.
        if let Err(error) = send.write_all(&frame).await {
            tracing::debug!(%error, %address, "the hello could not be sent");
        }
        let mut buffer = FrameBuffer::default();
        let answer = read_hello_response(&mut receive, &mut buffer).await;
        let answer =
            answer.ok_or_else(|| connection.close_reason().map_or_else(garbled, broken))?;
        if matches!(answer, Err(PeerRejection::StaleDataDir { .. })) {
            // Not left to the control loop: a copy may ask before that hears of it.
            self.eviction_inhibitor.mark_evicted();
        }
        let welcome = answer.map_err(|refusal| PeerDialError::RejectedByPeer {
            address: address.clone(),
            refusal,
        })?;
        if !(VERSIONS.0..=VERSIONS.1).contains(&welcome.version) {
            return Err(garbled());
        }
        Ok(Handshake {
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
        let piece = receive.read_chunk(MAX_FRAME_BYTES, true).await.ok()??;
        buffer.push(&piece.bytes);
    }
}

/// All socket addresses of an address now.
pub(super) async fn resolve(address: &Address) -> Result<Vec<SocketAddr>, PeerDialError> {
    let found = tokio::net::lookup_host(address.host_and_port());
    let found = timeout(RESOLVE_TIMEOUT, found).await;
    match found.unwrap_or_else(|late| Err(late.into())) {
        Ok(found) => Ok(found.take(MAX_RESOLVED_ADDRESSES).collect()),
        Err(source) => Err(PeerDialError::Resolve {
            address: address.clone(),
            source,
        }),
    }
}

/// Dials nodes of the cluster.
#[derive(Debug)]
pub(super) struct PeerDialer {
    pub(super) admission: Arc<PeerAdmission>,
    pub(super) handshaker: Handshaker,
}

impl PeerDialer {
    /// Connects to `node`, trying all socket addresses of `address` until one is its.
    pub(super) async fn dial(
        &self,
        node: NodeId,
        address: &Address,
        purpose: ConnectionKind,
    ) -> Result<VerifiedConnection, PeerDialError> {
        let mut told = None;
        for to in resolve(address).await? {
            let error = match self.dial_one(address, to, purpose).await {
                Ok(reached) if reached.peer.identity.node == node => return Ok(reached),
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
            told = Some(match told {
                Some(told) => more_informative(told, error),
                None => error,
            });
        }
        Err(told.unwrap_or_else(|| PeerDialError::Resolve {
            address: address.clone(),
            source: std::io::ErrorKind::NotFound.into(),
        }))
    }

    /// Connects to whatever node of the cluster is at one socket address.
    pub(super) async fn dial_one(
        &self,
        address: &Address,
        to: SocketAddr,
        purpose: ConnectionKind,
    ) -> Result<VerifiedConnection, PeerDialError> {
        let hello = self.admission.local.hello(purpose);
        let greeted = self.handshaker.connect(address, to, &hello).await?;
        let certificate = certificate_name(&greeted.connection);
        match self.admission.verify_welcome(&greeted.welcome, certificate) {
            Ok(known) => Ok(VerifiedConnection {
                handshake: greeted,
                peer: known,
            }),
            Err(refusal) => {
                self.admission.record_rejection(&to, &refusal);
                close(&greeted.connection, CloseCode::NotAdmitted);
                Err(PeerDialError::PeerRejected {
                    address: address.clone(),
                    refusal,
                })
            }
        }
    }

    /// Which node is at one socket address; `None` if it is this one.
    pub(super) async fn identify(
        &self,
        address: &Address,
        to: SocketAddr,
    ) -> Result<Option<MemberId>, PeerDialError> {
        match self.dial_one(address, to, ConnectionKind::Join).await {
            Ok(reached) => {
                close(&reached.handshake.connection, CloseCode::Done);
                Ok(Some(reached.peer.identity))
            }
            Err(PeerDialError::RejectedByPeer {
                refusal: PeerRejection::SameNode { .. },
                ..
            }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

pub(super) fn close(connection: &Connection, code: CloseCode) {
    connection.close(code.number(), code.as_str().as_bytes());
}

/// Of two reasons the one that says more about what to do: what a node said, before that something answered
/// but was not understood or trusted, before that nothing did.
pub(super) fn more_informative(told: PeerDialError, error: PeerDialError) -> PeerDialError {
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
    if weight(&told) > weight(&error) {
        told
    } else {
        error
    }
}

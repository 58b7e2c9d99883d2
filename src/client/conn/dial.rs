//! Establishes connections: resolves endpoints, races their addresses and performs the handshake.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::{
    ClientConfig, Connection, ConnectionError, ReadError, RecvStream, SendStream,
    TransportErrorCode,
};
use rand::seq::SliceRandom;
use ratelimit_core::api::{ConnectError, new_connect_error, new_error};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame;
use ratelimit_core::protocol::frame::FrameBuffer;
use ratelimit_core::protocol::hello::{Hello, HelloResponse, VERSIONS, Welcome};
use ratelimit_core::types::{NodeId, parse_host_port};
use ratelimit_transport::endpoint::client_endpoint_from;
use ratelimit_transport::tls::{CertificateWatch, Revocations};
use ratelimit_transport::{
    ALERT_CERT_EXPIRED, ALERT_UNKNOWN_PROTOCOL, CloseCode, TransportError, tls_alert,
};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::reloader::CertificateReloader;
use super::stream::{StreamError, read_frame};

/// The timeout for one address. It tolerates three consecutive lost packets on a slow path.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for resolving a host name: one unanswered DNS query.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an attempt or a lookup runs before the next one is started alongside it, as in Happy
/// Eyeballs (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(200);

/// The maximum number of addresses that one [`Dialer::connect`] tries.
const MAX_ADDRESSES: usize = 32;

/// The retry time reported for a node that has reached its connection limit.
const NODE_FULL_RETRY_MS: u32 = 1000;

/// The address of a node: a socket address, or a `host:port` that is resolved on every attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint(String);

impl From<SocketAddr> for Endpoint {
    fn from(address: SocketAddr) -> Self {
        Self(address.to_string())
    }
}

impl From<&str> for Endpoint {
    fn from(address: &str) -> Self {
        Self(address.trim().to_owned())
    }
}

impl From<String> for Endpoint {
    fn from(address: String) -> Self {
        address.as_str().into()
    }
}

impl From<&String> for Endpoint {
    fn from(address: &String) -> Self {
        address.as_str().into()
    }
}

impl Endpoint {
    /// Splits the endpoint into host and port.
    pub(crate) fn parse(&self) -> Result<(&str, u16), ConnectError> {
        parse_host_port(&self.0).ok_or_else(|| new_connect_error::invalid_endpoint(self.0.clone()))
    }

    async fn resolve(self) -> Result<Vec<ResolvedAddress>, ConnectError> {
        let (host, port) = self.parse()?;
        let lookup = timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host((host, port)));
        let addresses = lookup
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .map_err(|source| new_connect_error::resolve(self.0.clone(), source))?;
        let resolved = addresses.map(|address| ResolvedAddress {
            address,
            host: host.into(),
        });
        Ok(resolved.collect())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct ResolvedAddress {
    address: SocketAddr,
    /// The name that the node's certificate must cover.
    host: Arc<str>,
}

/// The application-level handshake, which differs between clients and peer nodes.
#[derive(Debug, Clone)]
pub struct Handshake {
    /// The first frame to send.
    pub hello: Bytes,
    /// Decodes the body of the first frame received.
    pub decode_reply: fn(&[u8]) -> Option<HelloResponse>,
}

impl Handshake {
    /// Returns the handshake of clients and admins.
    pub fn client() -> Self {
        let message = Hello {
            oldest: VERSIONS.0,
            newest: VERSIONS.1,
            agent: concat!("distributed-rate-limiter/", env!("CARGO_PKG_VERSION")).to_owned(),
        };
        let mut hello = Vec::new();
        frame::encode(&message, &mut hello).expect("the hello fits a frame");
        Self {
            hello: hello.into(),
            decode_reply: |body| frame::decode_extensible(body).ok(),
        }
    }
}

/// A QUIC connection to an identified node. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct NodeConnection {
    pub(crate) quic: Connection,
    pub(crate) address: SocketAddr,
    pub(crate) node: NodeId,
    pub(crate) cluster: u128,
    _watch: CertificateWatch,
}

impl NodeConnection {
    pub(crate) fn close(&self) {
        self.quic.close(CloseCode::Done.number(), b"");
    }

    /// Closes the connection and waits until the close packet is sent. If the process exited before
    /// that, the node would keep the connection until its idle timeout.
    pub(crate) async fn close_and_flush(&self) {
        const MAX_POLLS: usize = 20;
        if self.quic.close_reason().is_some() {
            return;
        }
        // quinn's `wait_idle` would also wait out the draining period, about 100 ms.
        let datagrams_sent = || self.quic.stats().udp_tx.datagrams;
        self.close();
        let before = datagrams_sent();
        tokio::task::yield_now().await;
        for _ in 0..MAX_POLLS {
            if datagrams_sent() > before {
                return;
            }
            sleep(Duration::from_millis(1)).await;
        }
    }
}

/// A connection that has just completed its handshake.
#[derive(Debug)]
pub(crate) struct EstablishedSession {
    pub(crate) connection: NodeConnection,
    pub(crate) welcome: Welcome,
    /// The handshake's stream, which then carries the requests.
    pub(crate) send: SendStream,
    pub(crate) recv: RecvStream,
    /// Bytes that were read after the handshake response.
    pub(crate) frames: FrameBuffer,
}

/// Connects to the first of its endpoints that responds.
#[derive(Debug, Clone)]
pub(crate) struct Dialer {
    endpoints: Vec<Endpoint>,
    /// The only node to accept. `None` accepts any.
    expected_node: Option<NodeId>,
    /// Orders the addresses of one host name. `None` keeps the resolver's order.
    address_order: Option<RandomState>,
    config: ClientConfig,
    revocations: Revocations,
    reloader: Option<CertificateReloader>,
    handshake: Handshake,
    bind_ip: Option<IpAddr>,
}

/// The result of one concurrent step of [`Dialer::connect_excluding`].
enum DialStep {
    Resolved(Vec<ResolvedAddress>),
    Connected(Box<EstablishedSession>),
}

impl Dialer {
    /// Creates a dialer that tries `endpoints` in order, with the client handshake.
    pub(crate) fn new(
        endpoints: Vec<Endpoint>,
        config: ClientConfig,
        revocations: Revocations,
    ) -> Self {
        Self {
            endpoints,
            expected_node: None,
            address_order: None,
            config,
            revocations,
            reloader: None,
            handshake: Handshake::client(),
            bind_ip: None,
        }
    }

    /// Sets what reads the certificate's files again before each dial.
    pub(crate) fn reloading(self, reloader: Option<CertificateReloader>) -> Self {
        Self { reloader, ..self }
    }

    /// Sets the handshake and the source address with which a node connects to its peers.
    pub(crate) fn for_peer(self, handshake: Handshake, bind_ip: Option<IpAddr>) -> Self {
        Self {
            handshake,
            bind_ip,
            ..self
        }
    }

    /// Refuses every node but `node`.
    ///
    /// After nodes have swapped addresses, a stale DNS answer leads to the wrong one, and a shared
    /// certificate does not reveal that. The connection would work, so it would never be replaced.
    pub(crate) const fn expecting(mut self, node: NodeId) -> Self {
        self.expected_node = Some(node);
        self
    }

    /// Randomizes the order of the endpoints and of their addresses, so that clients with the same
    /// configuration spread over the nodes.
    pub(crate) fn shuffled(mut self) -> Self {
        self.endpoints.shuffle(&mut rand::rng());
        self.address_order = Some(RandomState::new());
        self
    }

    /// Returns a dialer with the same credentials for a single node.
    pub(crate) fn for_node(&self, node: NodeId, address: Endpoint) -> Self {
        Self::new(vec![address], self.config.clone(), self.revocations.clone())
            .reloading(self.reloader.clone())
            .expecting(node)
    }

    /// Tries every address of every endpoint once. Cancel safe.
    pub(crate) async fn connect(&self) -> Result<EstablishedSession, ConnectError> {
        self.connect_excluding(&BTreeSet::new(), Vec::new()).await
    }

    /// Like [`Dialer::connect`], but skips `excluded` and tries `extra_endpoints` after its own
    /// endpoints. If all attempts fail, it returns the most informative error.
    pub(crate) async fn connect_excluding(
        &self,
        excluded: &BTreeSet<SocketAddr>,
        extra_endpoints: Vec<Endpoint>,
    ) -> Result<EstablishedSession, ConnectError> {
        if let Some(reloader) = self.reloader.clone() {
            reloader.reload().await;
        }

        let mut endpoints = self.endpoints.iter().cloned().chain(extra_endpoints);
        let mut addresses: Vec<ResolvedAddress> = Vec::new();
        let mut tried = 0;
        let mut best_error = ConnectError::NoEndpoints;
        let mut steps = JoinSet::new();
        loop {
            // Start one more step: dial the next address, or else resolve the next endpoint.
            if let Some(target) = addresses.get(tried).cloned() {
                tried += 1;
                let dialer = self.clone();
                steps.spawn(async move {
                    let session = dialer.connect_to(&target).await?;
                    Ok(DialStep::Connected(Box::new(session)))
                });
            } else if addresses.len() < MAX_ADDRESSES
                && let Some(endpoint) = endpoints.next()
            {
                steps.spawn(async move { endpoint.resolve().await.map(DialStep::Resolved) });
            } else if steps.is_empty() {
                return Err(best_error);
            }

            // If no step ends in time, they all keep running while the next one starts.
            let Ok(Some(step)) = timeout(ATTEMPT_DELAY, steps.join_next()).await else {
                continue;
            };
            match step {
                Ok(Ok(DialStep::Connected(session))) => return Ok(*session),
                Ok(Ok(DialStep::Resolved(resolved))) => {
                    for target in self.sort_addresses(resolved) {
                        if addresses.len() < MAX_ADDRESSES
                            && !excluded.contains(&target.address)
                            && !addresses.contains(&target)
                        {
                            addresses.push(target);
                        }
                    }
                }
                Ok(Err(error)) if error_rank(&error) > error_rank(&best_error) => {
                    best_error = error;
                }
                Ok(Err(_)) => {}
                Err(error) => tracing::debug!(%error, "connection attempt aborted"),
            }
        }
    }

    /// Sorts the addresses of one host name. The order is the same on every attempt, so that all of
    /// a client's endpoint connections reach the same node. The address family that the resolver
    /// lists first stays first, since that is the one this machine can reach.
    fn sort_addresses(&self, mut resolved: Vec<ResolvedAddress>) -> Vec<ResolvedAddress> {
        if let (Some(order), Some(first)) = (&self.address_order, resolved.first()) {
            let prefer_v6 = first.address.is_ipv6();
            resolved.sort_by_cached_key(|ResolvedAddress { address, .. }| {
                (address.is_ipv6() != prefer_v6, order.hash_one(address))
            });
        }
        resolved
    }

    async fn connect_to(
        &self,
        target: &ResolvedAddress,
    ) -> Result<EstablishedSession, ConnectError> {
        let ResolvedAddress { address, ref host } = *target;
        let socket = client_endpoint_from(self.bind_ip, address).map_err(|error| match error {
            TransportError::Socket { source, .. } => ConnectError::Socket(source),
            other => ConnectError::Socket(std::io::Error::other(other)),
        })?;
        let connecting = socket
            .connect_with(self.config.clone(), address, host)
            .map_err(|error| new_connect_error::invalid_endpoint(format!("{host} ({error})")))?;
        let handshake = async {
            let quic = connecting.await.map_err(|error| classify(address, error))?;
            self.exchange_hello(quic, address).await
        };

        timeout(HANDSHAKE_TIMEOUT, handshake)
            .await
            .unwrap_or_else(|_| Err(classify(address, ConnectionError::TimedOut)))
    }

    async fn exchange_hello(
        &self,
        quic: Connection,
        address: SocketAddr,
    ) -> Result<EstablishedSession, ConnectError> {
        let (mut send, mut recv) = quic
            .open_bi()
            .await
            .map_err(|error| classify(address, error))?;

        // If the node has already refused the connection, the read below reports why.
        if let Err(error) = send.write_all(&self.handshake.hello).await {
            tracing::debug!(%error, %address, "cannot send the handshake");
        }

        let mut frames = FrameBuffer::with_max(frame::MAX_RESPONSE_BYTES);
        let response = read_frame(&mut recv, &mut frames, self.handshake.decode_reply)
            .await
            .map_err(|error| match (error, quic.close_reason()) {
                // A reset stream may be the first sign of a close that gives a reason.
                (StreamError::Read(ReadError::ConnectionLost(reason)), _)
                | (StreamError::Read(_), Some(reason)) => classify(address, reason),
                _ => new_connect_error::invalid_response(address),
            })?;

        let version_mismatch = |node| new_connect_error::version_mismatch(address, node, VERSIONS);
        let welcome = response.map_err(|error| match error {
            WireError::VersionMismatch { oldest, newest, .. } => version_mismatch((oldest, newest)),
            source => new_connect_error::refused(address, source),
        })?;

        if !(VERSIONS.0..=VERSIONS.1).contains(&welcome.version) {
            return Err(version_mismatch((welcome.version, welcome.version)));
        }

        let node = NodeId(welcome.node);
        if self.expected_node.is_some_and(|expected| expected != node) {
            quic.close(CloseCode::Done.number(), b"");
            return Err(new_connect_error::wrong_node(address));
        }
        Ok(EstablishedSession {
            connection: NodeConnection {
                _watch: self.revocations.watch(&quic),
                quic,
                address,
                node,
                cluster: welcome.cluster,
            },
            welcome,
            send,
            recv,
            frames,
        })
    }
}

/// Translates a QUIC or TLS error during the handshake into one that says what to fix.
fn classify(address: SocketAddr, error: ConnectionError) -> ConnectError {
    let refused = |source| new_connect_error::refused(address, source);
    let node_full = new_error::overloaded(NODE_FULL_RETRY_MS);
    let close_code = match &error {
        ConnectionError::ApplicationClosed(close) => CloseCode::from_number(close.error_code),
        _ => None,
    };

    match (&error, tls_alert(&error), close_code) {
        (ConnectionError::TimedOut, ..) => new_connect_error::timeout(address, HANDSHAKE_TIMEOUT),
        (ConnectionError::VersionMismatch, ..) | (_, Some(ALERT_UNKNOWN_PROTOCOL), _) => {
            new_connect_error::wrong_protocol(address)
        }
        // An alert raised on this side concerns the node's certificate.
        (ConnectionError::TransportError(local), Some(alert), _) => {
            let reason = local.reason.clone();
            match alert {
                ALERT_CERT_EXPIRED => new_connect_error::node_expired(address, reason),
                _ => new_connect_error::node_not_trusted(address, reason),
            }
        }
        // An alert sent by the node concerns the client's certificate.
        (ConnectionError::ConnectionClosed(close), Some(alert), _) => {
            let reason = String::from_utf8_lossy(&close.reason).into_owned();
            match alert {
                ALERT_CERT_EXPIRED => new_connect_error::certificate_expired(address, reason),
                _ => new_connect_error::certificate_refused(address, reason),
            }
        }
        (ConnectionError::ConnectionClosed(close), ..)
            if close.error_code == TransportErrorCode::CONNECTION_REFUSED =>
        {
            refused(node_full)
        }
        (.., Some(CloseCode::Full)) => refused(node_full),
        (.., Some(CloseCode::ShuttingDown)) => refused(WireError::Unavailable),
        (.., Some(code @ (CloseCode::RoleRefused | CloseCode::CertificateRevoked))) => {
            new_connect_error::certificate_refused(address, code.to_string())
        }
        _ => new_connect_error::transport(address, error.into()),
    }
}

/// Ranks errors by how informative they are. A node's response says more than silence does.
const fn error_rank(error: &ConnectError) -> u8 {
    match error {
        ConnectError::NoEndpoints => 0,
        ConnectError::Resolve { .. } => 1,
        ConnectError::Timeout { .. } | ConnectError::Socket(_) => 2,
        ConnectError::Transport { .. } => 3,
        _ => 4,
    }
}

#[cfg(test)]
mod tests {
    use quinn::ConnectionClose;
    use ratelimit_core::api::CERT_EXPIRED_HINT;

    use super::*;

    #[test]
    fn an_endpoint_needs_a_host_and_a_port() {
        let v6: SocketAddr = "[::1]:9".parse().unwrap();
        for (endpoint, expected) in [
            (Endpoint::from("a.example:7400"), Some(("a.example", 7400))),
            (Endpoint::from(" 127.0.0.1:1 "), Some(("127.0.0.1", 1))),
            (Endpoint::from(v6), Some(("::1", 9))),
            (Endpoint::from("a.example"), None),
            (Endpoint::from(""), None),
        ] {
            assert_eq!(endpoint.parse().ok(), expected, "{endpoint:?}");
        }
    }

    #[test]
    fn an_expired_certificate_error_mentions_the_clock() {
        let error_code = TransportErrorCode::crypto(45);
        let local = ConnectionError::TransportError(error_code.into());
        let remote = ConnectionError::ConnectionClosed(ConnectionClose {
            error_code,
            frame_type: None,
            reason: "certificate not valid yet".into(),
        });
        for error in [local, remote] {
            let message = classify(([127, 0, 0, 1], 7400).into(), error).to_string();
            assert!(message.ends_with(CERT_EXPIRED_HINT), "{message}");
        }
    }

    #[test]
    fn shuffled_dialers_spread_over_the_addresses_of_the_preferred_family() {
        let dialer = crate::tests::fake_node::unconnected_dialer();
        let resolved = ["[::2]:1", "[::1]:1", "127.0.0.2:1", "127.0.0.1:1"].map(|address| {
            let address = address.parse().unwrap();
            let host = "nodes".into();
            ResolvedAddress { address, host }
        });
        assert_eq!(dialer.sort_addresses(resolved.to_vec()), resolved);
        let mut first_choices = BTreeSet::new();
        // This fails by chance once in 2^31 runs.
        for _ in 0..32 {
            let dialer = dialer.clone().shuffled();
            let sorted = dialer.sort_addresses(resolved.to_vec());
            assert_eq!(dialer.sort_addresses(sorted.clone()), sorted);
            first_choices.insert(sorted[0].address);
        }
        let v6_addresses = [resolved[0].address, resolved[1].address];
        assert_eq!(first_choices, v6_addresses.into());
    }
}

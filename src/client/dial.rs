//! Finds a node that answers: resolves the seeds, tries their addresses, says hello.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::Either;
use quinn::{ClientConfig, Connection, RecvStream, SendStream};
use tokio::task::JoinSet;

use super::dial_error::{broken, more_telling};
use super::error::ConnectError;
use super::place::Spoken;
use super::seed::Seed;
use crate::protocol::error::WireError;
use crate::protocol::frame::{self, FrameBuffer};
use crate::protocol::hello::{Hello, HelloResponse, VERSIONS, Welcome};
use crate::transport::TransportError;
use crate::transport::endpoint::client_endpoint_from;
use crate::types::NodeId;

/// Longest wait for an address: three packets lost in a row on a slow path.
pub(super) const ADDRESS_WAIT_MAX: Duration = Duration::from_secs(3);

/// Longest wait between two attempts: who comes back is found within two seconds.
pub(super) const REDIAL_WAIT_MAX: Duration = Duration::from_secs(2);

/// How long an address, or a name that is resolved, may keep the next one waiting; seeds are tried in
/// their order unless they are slow.
const HEAD_START: Duration = Duration::from_millis(200);

/// Most addresses tried in one attempt.
const ADDRESSES_MAX: usize = 32;

/// A connection on which both sides have said hello.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) connection: Connection,
    pub(super) address: SocketAddr,
    /// What the node said of itself and its cluster.
    pub(super) welcome: Welcome,
    /// The stream of the hello, which goes on as the first one for requests.
    pub(super) first: (SendStream, RecvStream),
    /// What was read on it behind the welcome.
    pub(super) read: FrameBuffer,
}

impl Session {
    /// Checks that the node takes in flight on each stream.
    pub(super) fn in_flight_max(&self) -> usize {
        usize::try_from(self.welcome.max_in_flight).unwrap_or(usize::MAX)
    }

    /// The connection without its first stream.
    pub(super) fn spoken(&self) -> Spoken {
        Spoken {
            node: NodeId(self.welcome.node),
            cluster: self.welcome.cluster,
            connection: self.connection.clone(),
        }
    }
}

/// The first words on a connection.
#[derive(Debug, Clone)]
pub(crate) struct Handshake {
    /// What is said first: one frame.
    pub(crate) hello: Bytes,
    /// Reads the body of the frame that answers it; `None` if it is no answer.
    pub(crate) decode_reply: fn(&[u8]) -> Option<HelloResponse>,
}

impl Handshake {
    /// What clients and admins say.
    pub(crate) fn client() -> Self {
        let mut hello = Vec::new();
        let words = Hello {
            oldest: VERSIONS.0,
            newest: VERSIONS.1,
            agent: concat!(env!("CARGO_PKG_NAME"), "/", env!("CARGO_PKG_VERSION")).to_owned(),
        };
        if let Err(error) = frame::encode(&words, &mut hello) {
            tracing::error!(%error, "the hello cannot be written; please report this");
        }
        Self {
            hello: hello.into(),
            decode_reply: |body| frame::decode(body).ok(),
        }
    }
}

/// Makes connections to the first seed that answers.
#[derive(Debug)]
pub(super) struct Dialer {
    pub(super) seeds: Vec<Seed>,
    /// The order of the addresses behind one name; that of the resolver unless told.
    pub(super) order: Option<RandomState>,
    pub(super) config: ClientConfig,
    pub(super) greeting: Handshake,
    /// The address that packets come from; any unless told.
    pub(super) from: Option<IpAddr>,
}

impl Dialer {
    /// Tries all addresses of all seeds once, then of `others`, each a little after the one before
    /// it. While a name is resolved, the next seed has its turn in the same way.
    ///
    /// Cancel safe: what is under way is given up.
    pub(super) async fn connect(&self, others: Vec<Seed>) -> Result<Session, ConnectError> {
        self.connect_but(&BTreeSet::new(), others).await
    }

    /// The same, but leaves these addresses out.
    pub(super) async fn connect_but(
        &self,
        left_out: &BTreeSet<SocketAddr>,
        others: Vec<Seed>,
    ) -> Result<Session, ConnectError> {
        let mut seeds = self.seeds.iter().cloned().chain(others);
        let mut addresses: Vec<(SocketAddr, Arc<str>)> = Vec::new();
        let mut tried: usize = 0;
        let mut worst = None;
        // Each finds a seed's addresses, or tries one.
        let mut steps = JoinSet::new();
        loop {
            if let Some((address, host)) = addresses.get(tried).cloned() {
                tried += 1;
                let (config, greeting) = (self.config.clone(), self.greeting.clone());
                let way = (self.from, address);
                steps.spawn(async move {
                    let session = attempt(way, &host, config, &greeting).await;
                    session.map(Either::Right)
                });
            } else if addresses.len() < ADDRESSES_MAX
                && let Some(seed) = seeds.next()
            {
                steps.spawn(async move { seed.resolve().await.map(Either::Left) });
            } else if steps.is_empty() {
                return Err(worst.unwrap_or(ConnectError::NoSeeds));
            }
            tokio::select! {
                Some(ended) = steps.join_next() => match ended {
                    Ok(Ok(Either::Left(found))) => for it in self.in_order(found) {
                        let is_new = !left_out.contains(&it.0) && !addresses.contains(&it);
                        if is_new && addresses.len() < ADDRESSES_MAX {
                            addresses.push(it);
                        }
                    },
                    Ok(Ok(Either::Right(session))) => return Ok(session),
                    Ok(Err(error)) => worst = Some(more_telling(worst, error)),
                    // Only a bug or the runtime's end stops a step.
                    Err(error) => tracing::debug!(%error, "an attempt to connect was stopped"),
                },
                () = tokio::time::sleep(HEAD_START) => {}
            }
        }
    }

    /// The addresses behind a name as they are to be tried: at every attempt in the same order, so that the
    /// connections of a client lead to one node. IPv4 and IPv6 stay apart, since the resolver puts first
    /// what this machine reaches.
    pub(super) fn in_order(
        &self,
        mut found: Vec<(SocketAddr, Arc<str>)>,
    ) -> Vec<(SocketAddr, Arc<str>)> {
        if let Some(order) = &self.order {
            let v6_first = found.first().is_some_and(|it| it.0.is_ipv6());
            found.sort_by_cached_key(|it| (it.0.is_ipv6() != v6_first, order.hash_one(it.0)));
        }
        found
    }
}

async fn attempt(
    (from, address): (Option<IpAddr>, SocketAddr),
    host: &str,
    config: ClientConfig,
    greeting: &Handshake,
) -> Result<Session, ConnectError> {
    let opened = open((from, address), host, config, greeting);
    match tokio::time::timeout(ADDRESS_WAIT_MAX, opened).await {
        Ok(outcome) => outcome,
        Err(_) => Err(ConnectError::Timeout {
            address,
            after: ADDRESS_WAIT_MAX,
        }),
    }
}

async fn open(
    (from, address): (Option<IpAddr>, SocketAddr),
    host: &str,
    config: ClientConfig,
    greeting: &Handshake,
) -> Result<Session, ConnectError> {
    let endpoint = client_endpoint_from(from, address).map_err(|error| match error {
        TransportError::Socket { source, .. } => ConnectError::Socket(source),
        other @ (TransportError::AddressInUse { .. } | TransportError::Cert(_)) => {
            ConnectError::Socket(std::io::Error::other(other))
        }
    })?;
    let connecting = endpoint
        .connect_with(config, address, host)
        .map_err(|error| ConnectError::InvalidSeed {
            seed: format!("{host} ({error})"),
        })?;
    let connection = connecting.await.map_err(|error| broken(address, error))?;
    say_hello(connection, address, greeting).await
}

async fn say_hello(
    connection: Connection,
    address: SocketAddr,
    greeting: &Handshake,
) -> Result<Session, ConnectError> {
    let (mut send, mut recv) = connection
        .open_bi()
        .await
        .map_err(|error| broken(address, error))?;
    // If the node has refused us already, reading says why.
    if let Err(error) = send.write_all(&greeting.hello).await {
        tracing::debug!(%error, %address, "the hello could not be sent");
    }
    let mut read = FrameBuffer::default();
    let answer = read_answer(&connection, &mut recv, &mut read, (address, greeting)).await?;
    let welcome = answer.map_err(|error| refusal(address, error))?;
    if !(VERSIONS.0..=VERSIONS.1).contains(&welcome.version) {
        return Err(ConnectError::VersionMismatch {
            address,
            node: (welcome.version, welcome.version),
            client: VERSIONS,
        });
    }
    Ok(Session {
        connection,
        address,
        welcome,
        first: (send, recv),
        read,
    })
}

async fn read_answer(
    connection: &Connection,
    recv: &mut RecvStream,
    read: &mut FrameBuffer,
    (address, greeting): (SocketAddr, &Handshake),
) -> Result<HelloResponse, ConnectError> {
    let garbled = || ConnectError::InvalidResponse { address };
    loop {
        if let Some(body) = read.take().map_err(|_| garbled())? {
            return (greeting.decode_reply)(body).ok_or_else(garbled);
        }
        match recv.read_chunk(frame::MAX_FRAME_BYTES, true).await {
            Ok(Some(chunk)) => read.push(&chunk.bytes),
            Ok(None) => return Err(garbled()),
            Err(quinn::ReadError::ConnectionLost(error)) => return Err(broken(address, error)),
            Err(_) => {
                // The stream was reset; the connection may be about to say why.
                return Err(connection
                    .close_reason()
                    .map_or_else(garbled, |error| broken(address, error)));
            }
        }
    }
}

fn refusal(address: SocketAddr, error: WireError) -> ConnectError {
    match error {
        WireError::VersionMismatch { oldest, newest } => ConnectError::VersionMismatch {
            address,
            node: (oldest, newest),
            client: VERSIONS,
        },
        source => ConnectError::Refused { address, source },
    }
}

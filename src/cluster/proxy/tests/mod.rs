//! Several nodes with toys for limiters, and real connections between them.

mod checks;
mod commands;
mod losing;
mod reading;
mod sealed;
mod toy;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quinn::{Connection, Endpoint, RecvStream, SendStream};
use tokio::task::JoinHandle;

use self::toy::{RouterBackend, Toy};
use super::deferred::{DeferredCheck, Hop};
use super::{Forwarder, ProxyOptions, Router};
use crate::client::Handshake;
use crate::client::peer::PeerClientConfig;
use crate::engine::{CheckMode, CheckResult, clock};
use crate::protocol::client::{CheckRequest, WireDecision, WireSource};
use crate::protocol::error::WireError;
use crate::protocol::frame::{FrameBuffer, decode, encode};
use crate::protocol::hello::{ALPN_CLIENT, Hello, HelloResponse};
use crate::server::{Backend, Server, ServerLimits, serve_forwarded};
use crate::transport::Role;
use crate::transport::certs::CertificateAuthority;
use crate::transport::endpoint::{ServerEndpointConfig, bind, client_config};
use crate::transport::tls::{ClientAuth, Credentials};
use crate::types::{Epoch, NodeId, Replicas, Slot, SlotConfig, SlotRecord};

/// Far more than anything takes here.
const LONG: Duration = Duration::from_secs(60);

/// A node: its client port, and its port for peers.
struct Node {
    toy: Arc<Toy>,
    forwarder: Arc<Forwarder>,
    clustered: Arc<RouterBackend>,
    clients: SocketAddr,
    peers: SocketAddr,
    running: Vec<JoinHandle<()>>,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.running.iter().for_each(JoinHandle::abort);
    }
}

/// The nodes 1, 2, ...; none serves any slot yet, and none knows of an owner.
struct Cluster {
    authority: CertificateAuthority,
    nodes: Vec<Node>,
}

fn credentials(authority: &CertificateAuthority, role: Role) -> Credentials {
    let issued = authority.issue(role, "someone", &[]).unwrap();
    Credentials::issued(authority, &issued).unwrap()
}

impl Cluster {
    fn start(count: u128, waits: ProxyOptions) -> Self {
        let authority = CertificateAuthority::create("test").unwrap();
        let node = |id| Node::start(NodeId(id), &authority, waits);
        let nodes: Vec<Node> = (1..=count).map(node).collect();
        let addresses: Vec<_> = (1..)
            .map(NodeId)
            .zip(nodes.iter().map(|node| node.peers.to_string()))
            .collect();
        for node in &nodes {
            node.forwarder.set_nodes(&addresses);
        }
        Self { authority, nodes }
    }

    /// A cluster in which node 1 owns slots 10 to 19, node 2 those from 20 on, and so forth.
    fn with_owners(count: u16, waits: ProxyOptions) -> Self {
        let cluster = Self::start(count.into(), waits);
        for slot in 10..10 * (count + 1) {
            let owner = u128::from(slot / 10);
            for node in &cluster.nodes {
                node.knows(slot, 1, owner);
            }
            cluster.node(owner).toy.serve(slot);
        }
        cluster
    }

    fn node(&self, id: u128) -> &Node {
        &self.nodes[usize::try_from(id).unwrap() - 1]
    }
}

impl Node {
    fn start(id: NodeId, authority: &CertificateAuthority, waits: ProxyOptions) -> Self {
        let credentials = credentials(authority, Role::Node);
        let toy = Arc::new(Toy::default());
        // As a client: the hello of a peer is the business of its own room.
        let peer_setup = PeerClientConfig {
            config: client_config(&credentials, ALPN_CLIENT).unwrap(),
            handshake: Handshake::client(),
            bind_ip: None,
        };
        let forwarder = Arc::new(Forwarder::new(id, peer_setup.clone(), peer_setup, waits));
        let clustered = Arc::new(RouterBackend {
            router: Router::new(Arc::<Toy>::clone(&toy), Arc::clone(&forwarder)),
            limiter: Arc::clone(&toy),
        });
        let server = Server::new(
            Arc::clone(&clustered),
            ServerLimits::default(),
            clock::mono_now,
        );
        let setup = ServerEndpointConfig::new(&credentials, ClientAuth::Required).unwrap();
        let endpoint = || {
            let socket = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap().remove(0);
            let address = socket.local_addr().unwrap();
            (setup.endpoint(socket).unwrap(), address)
        };
        let ((for_clients, clients), (for_peers, peers)) = (endpoint(), endpoint());
        let serving = Arc::clone(&server).serve_quic(for_clients);
        let running = vec![
            tokio::spawn(async move { drop(serving.await) }),
            tokio::spawn(serve_peers(server, for_peers)),
        ];
        Self {
            toy,
            forwarder,
            clustered,
            clients,
            peers,
            running,
        }
    }

    /// Tells the node that `owner` owns a slot since an epoch.
    fn knows(&self, slot: u16, epoch: u64, owner: u128) {
        self.knows_replicas(slot, epoch, &[NodeId(owner)]);
    }

    /// Tells the node who holds a slot since an epoch; the first owns it.
    fn knows_replicas(&self, slot: u16, epoch: u64, replicas: &[NodeId]) {
        let node = replicas[0];
        self.forwarder.apply(&[SlotRecord {
            slot: Slot::new(slot).unwrap(),
            chosen: SlotConfig {
                version: epoch,
                epoch: Epoch {
                    counter: epoch,
                    node,
                },
                owner: node,
                replicas: Replicas::from_nodes(replicas),
            },
        }]);
    }

    /// Serves a slot, and tells who waits for it.
    fn serve(&self, slot: u16) {
        self.toy.serve(slot);
        self.forwarder.notify_changed();
    }

    /// Has the node decide checks that it does not serve itself.
    async fn decide(&self, keys: &[&str], left: Duration, via: Hop) -> Vec<CheckResult> {
        let asks: Vec<_> = keys.iter().map(|key| ask("free", key)).collect();
        self.decide_all(&asks, CheckMode::Consume, left, via).await
    }

    async fn decide_all(
        &self,
        asks: &[CheckRequest<'_>],
        mode: CheckMode,
        left: Duration,
        via: Hop,
    ) -> Vec<CheckResult> {
        let deferred_checks: Vec<_> = asks
            .iter()
            .map(|ask| DeferredCheck {
                request: ask,
                mode,
                timeout: left,
            })
            .collect();
        let tasks = Backend::defer(&self.clustered, &deferred_checks, via);
        let mut tasks: FuturesUnordered<_> = tasks.into_iter().collect();
        let mut answers: Vec<Option<CheckResult>> = vec![None; asks.len()];
        while let Some(resolved) = tasks.next().await {
            tasks.extend(resolved.remaining);
            for (n, decided) in resolved.results {
                assert!(answers[n].replace(decided).is_none(), "decided once");
            }
        }
        answers.into_iter().map(Option::unwrap).collect()
    }
}

/// Accepts peers as the node's peer port does: a hello, then requests that are not passed on.
async fn serve_peers(server: Arc<Server<RouterBackend>>, endpoint: Endpoint) {
    while let Some(incoming) = endpoint.accept().await {
        let server = Arc::clone(&server);
        tokio::spawn(async move {
            let connection = incoming.await.unwrap();
            let first = greet(&connection).await;
            serve_forwarded(&server, &connection, first).await;
        });
    }
}

async fn greet(connection: &Connection) -> (SendStream, RecvStream, FrameBuffer) {
    let (mut send, mut receive) = connection.accept_bi().await.unwrap();
    let mut buffer = FrameBuffer::default();
    loop {
        if let Some(frame) = buffer.take().unwrap() {
            decode::<Hello>(frame).unwrap();
            break;
        }
        let piece = receive.read_chunk(1 << 16, true).await.unwrap().unwrap();
        buffer.push(&piece.bytes);
    }
    let welcome: HelloResponse = Ok(toy::welcome());
    let mut frame = Vec::new();
    encode(&welcome, &mut frame).unwrap();
    send.write_all(&frame).await.unwrap();
    (send, receive, buffer)
}

/// A check of `key`, whose slot is the number before its colon.
fn ask<'a>(policy: &'a str, key: &'a str) -> CheckRequest<'a> {
    CheckRequest::named(policy, key, 1)
}

/// What the toys grant.
#[expect(
    clippy::unnecessary_wraps,
    reason = "to be compared with what was decided"
)]
fn granted(key: &str, source: WireSource) -> CheckResult {
    Ok(WireDecision {
        source,
        ..toy::decision(true, key)
    })
}

#[expect(
    clippy::unnecessary_wraps,
    reason = "to be compared with what was decided"
)]
fn degraded(key: &str) -> CheckResult {
    Ok(WireDecision {
        source: WireSource::Degraded,
        ..toy::decision(false, key)
    })
}

fn is_overloaded(decided: &CheckResult) -> bool {
    matches!(decided, Err(WireError::Overloaded { .. }))
}

//! Several nodes with fake limiters, connected over real QUIC.

mod checks;
mod commands;
mod evicted;
mod frozen;
mod unreachable;
mod waiters;
mod zone_relay;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quinn::{Connection, Endpoint, RecvStream, SendStream};
use ratelimit_client::internal::{Handshake, PeerClientConfig};
use ratelimit_cluster::peer::ForwardingPeer;
use ratelimit_cluster::proxy::deferred::{DeferredCheck, Hop};
use ratelimit_cluster::proxy::{Forwarder, ProxyOptions, RequestRouter};
use ratelimit_core::protocol::client::{CheckRequest, WireDecision, WireSource};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame::{FrameBuffer, decode, encode};
use ratelimit_core::protocol::hello::{ALPN_CLIENT, Hello, HelloResponse, Welcome};
use ratelimit_core::types::{Epoch, NodeId, Replicas, Role, Slot, SlotConfig, SlotRecord};
use ratelimit_engine::{CheckMode, CheckResult, OWNER_UNREACHABLE, clock};
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::endpoint::{ServerEndpointConfig, UdpOptions, bind, client_config};
use ratelimit_transport::tls::{ClientAuth, Credentials, revocations_of};
use tokio::task::JoinHandle;

use super::fake_backend::{FakeBackend, Script, decision_for, welcome};
use crate::auth::Caller;
use crate::dispatch::backend::Backend as _;
use crate::{Dispatcher, QuicFrontend, ServerLimits};

/// A timeout that no test reaches.
const LONG: Duration = Duration::from_secs(60);

/// For requests that are expected to reach their deadline.
const SHORT: Duration = Duration::from_millis(20);

const UNAVAILABLE: CheckResult = Err(OWNER_UNREACHABLE);

/// A node with one port for clients and one for peers.
struct Node {
    router: Arc<RequestRouter>,
    forwarder: Arc<Forwarder>,
    backend: Arc<FakeBackend>,
    dispatcher: Dispatcher,
    clients: SocketAddr,
    peers: SocketAddr,
    running: Vec<JoinHandle<()>>,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.running.iter().for_each(JoinHandle::abort);
    }
}

/// Nodes numbered from 1. Initially none serves a slot or knows an owner, and none writes a commit
/// until it is [released](FakeBackend::release).
struct Cluster {
    authority: CertificateAuthority,
    nodes: Vec<Node>,
}

fn credentials(authority: &CertificateAuthority, role: Role) -> Credentials {
    let issued = authority.issue(role, "someone", &[]).unwrap();
    authority.credentials(&issued).unwrap()
}

impl Cluster {
    fn start(count: u128, options: ProxyOptions) -> Self {
        let authority = CertificateAuthority::create("test").unwrap();
        let node = |id| Node::start(NodeId(id), &authority, options);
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
    fn with_owners(count: u16, options: ProxyOptions) -> Self {
        let cluster = Self::start(count.into(), options);
        for slot in 10..10 * (count + 1) {
            let owner = u128::from(slot / 10);
            for node in &cluster.nodes {
                node.set_owner(slot, 1, owner);
            }
            cluster.node(owner).backend.serve(slot);
        }
        cluster
    }

    /// Scripts `policy` on every node.
    fn script(&self, policy: &str, script: &Script) {
        for node in &self.nodes {
            node.backend.script(policy, script.clone());
        }
    }

    /// Adds a `policy` that grants checks, and fails open.
    fn add_fail_open_policy(&self, policy: &str) {
        for node in &self.nodes {
            node.backend.script(policy, Script::Grant);
            node.backend.fail_open(policy);
        }
    }

    /// Adds a `policy` that grants checks, and is in shadow mode.
    fn add_shadow_policy(&self, policy: &str) {
        for node in &self.nodes {
            node.backend.script(policy, Script::Grant);
            node.backend
                .configure(|set| set.policies.get_mut(policy).unwrap().shadow = true);
        }
    }

    fn node(&self, id: u128) -> &Node {
        &self.nodes[usize::try_from(id).unwrap() - 1]
    }
}

impl Node {
    fn start(id: NodeId, authority: &CertificateAuthority, options: ProxyOptions) -> Self {
        let credentials = credentials(authority, Role::Node);
        let backend = FakeBackend::granting("free");
        *backend.node.lock() = id;
        backend.freeze_all();
        backend.update_progress(|progress| progress.committed = 0);
        // Use the client handshake; the peer handshake has its own tests.
        let peer_setup = PeerClientConfig {
            revocations: revocations_of(&credentials).clone(),
            lateness: Arc::default(),
            config: client_config(&credentials, ALPN_CLIENT, UdpOptions::default()).unwrap(),
            handshake: Handshake::client(),
            bind_ip: None,
        };
        let forwarder = Arc::new(Forwarder::new(id, peer_setup.clone(), peer_setup, options));
        let router =
            RequestRouter::new(Arc::<FakeBackend>::clone(&backend), Arc::clone(&forwarder));
        let router = Arc::new(router);
        backend.router.set(Arc::downgrade(&router)).unwrap();
        let dispatcher = Dispatcher::new(
            Arc::clone(&backend),
            ServerLimits::default(),
            clock::mono_now,
        );
        let setup =
            ServerEndpointConfig::new(&credentials, ClientAuth::Required, UdpOptions::default())
                .unwrap();
        let endpoint = || {
            let socket = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap().remove(0);
            let address = socket.local_addr().unwrap();
            (setup.endpoint(socket).unwrap(), address)
        };
        let ((for_clients, clients), (for_peers, peers)) = (endpoint(), endpoint());
        let quic = QuicFrontend::new(&dispatcher);
        let serving = Arc::clone(&quic).serve(for_clients, setup.revocations().clone());
        let running = vec![
            tokio::spawn(async move { drop(serving.await) }),
            tokio::spawn(serve_peers(id, quic, for_peers)),
        ];
        Self {
            router,
            forwarder,
            backend,
            dispatcher,
            clients,
            peers,
            running,
        }
    }

    /// Records in the slot map that `owner` owns `slot` as of `epoch`.
    fn set_owner(&self, slot: u16, epoch: u64, owner: u128) {
        self.set_replicas(slot, epoch, &[NodeId(owner)]);
    }

    /// Records the replicas of `slot` as of `epoch`. The first is the owner.
    fn set_replicas(&self, slot: u16, epoch: u64, replicas: &[NodeId]) {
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

    /// Serves a slot and wakes the requests that wait for it.
    fn serve(&self, slot: u16) {
        self.backend.serve(slot);
        self.forwarder.notify_changed();
    }

    /// Establishes the connection to the owner of `key`, without counting anything.
    async fn connect(&self, key: &str) {
        let peek = [request("free", key)];
        let results = self.decide_all(&peek, CheckMode::Peek, LONG, Hop::Client);
        assert!(results.await[0].is_ok());
    }

    /// Decides checks through the deferred path.
    async fn decide(&self, keys: &[&str], timeout: Duration, hop: Hop) -> Vec<CheckResult> {
        let requests: Vec<_> = keys.iter().map(|key| request("free", key)).collect();
        self.decide_all(&requests, CheckMode::Consume, timeout, hop)
            .await
    }

    async fn decide_all(
        &self,
        requests: &[CheckRequest<'_>],
        mode: CheckMode,
        timeout: Duration,
        hop: Hop,
    ) -> Vec<CheckResult> {
        let deferred_checks: Vec<_> = requests
            .iter()
            .map(|request| DeferredCheck {
                request,
                mode,
                timeout,
                load: requests.len(),
            })
            .collect();
        let tasks = self.backend.defer(&deferred_checks, hop);
        let mut tasks: FuturesUnordered<_> = tasks.into_iter().collect();
        let mut results: Vec<Option<CheckResult>> = vec![None; requests.len()];
        while let Some(resolved) = tasks.next().await {
            tasks.extend(resolved.remaining);
            for (n, decided) in resolved.results {
                assert!(results[n].replace(decided).is_none(), "decided once");
            }
        }
        results.into_iter().map(Option::unwrap).collect()
    }
}

/// Accepts peers like a real node: a handshake, then requests that are not forwarded again.
async fn serve_peers(id: NodeId, quic: Arc<QuicFrontend>, endpoint: Endpoint) {
    while let Some(incoming) = endpoint.accept().await {
        let quic = Arc::clone(&quic);
        tokio::spawn(async move {
            let connection = incoming.await.unwrap();
            let peer = ForwardingPeer {
                node: NodeId::default(),
                stream: greet(id, &connection).await,
            };
            let caller = Caller::of_connection(&connection).unwrap();
            quic.serve_forwarded(&connection, caller, peer).await;
        });
    }
}

/// Answers a hello as the node `id`.
async fn greet(id: NodeId, connection: &Connection) -> (SendStream, RecvStream, FrameBuffer) {
    let (mut send, mut receive) = connection.accept_bi().await.unwrap();
    let mut buffer = FrameBuffer::default();
    loop {
        if let Some(frame) = buffer.take().unwrap() {
            decode::<Hello>(frame).unwrap();
            break;
        }
        let chunk = receive.read_chunk(1 << 16, true).await.unwrap().unwrap();
        buffer.push(&chunk.bytes);
    }
    let welcome: HelloResponse = Ok(Welcome {
        node: id.0,
        ..welcome()
    });
    let mut frame = Vec::new();
    encode(&welcome, &mut frame).unwrap();
    send.write_all(&frame).await.unwrap();
    (send, receive, buffer)
}

/// A check of `key`, whose slot is the number before its colon.
fn request<'a>(policy: &'a str, key: &'a str) -> CheckRequest<'a> {
    CheckRequest::named(policy, key, 1)
}

/// The grant that a fake limiter returns for `key`.
#[expect(clippy::unnecessary_wraps, reason = "compared with a `CheckResult`")]
fn granted(key: &str, source: WireSource) -> CheckResult {
    Ok(WireDecision {
        source,
        ..decision_for(true, key)
    })
}

fn is_overloaded(decided: &CheckResult) -> bool {
    matches!(decided, Err(WireError::Overloaded { .. }))
}

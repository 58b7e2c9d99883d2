//! Nodes over real connections on loopback: who finds whom, who is let in, what comes over.

mod bulk;
mod joining;
mod refusals;
mod sessions;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::rejections::RejectionKind;
use super::{ClusterIdentity, LocalPeer, PeerEvent, PeerNetwork};
use crate::cluster::gossip::identity::{Address, MemberId};
use crate::cluster::gossip::roster::Roster;
use crate::engine::clock;
use crate::server::{FakeBackend, Server, ServerLimits};
use crate::transport::Role;
use crate::transport::certs::CertificateAuthority;
use crate::transport::endpoint::{ServerEndpointConfig, bind};
use crate::transport::tls::{ClientAuth, Credentials};
use crate::types::{BootCounter, NodeId, SLOT_COUNT};

pub(crate) const CLUSTER: ClusterIdentity = ClusterIdentity {
    cluster: 77,
    slot_count: SLOT_COUNT,
    key_secret: *b"0123456789abcdef",
};

type Command = Box<dyn FnOnce(&mut PeerNetwork) + Send>;

/// A node whose control thread is a task that passes on what happens.
pub(crate) struct TestNode {
    pub(crate) id: NodeId,
    boot: u64,
    pub(crate) address: Address,
    pub(crate) events: mpsc::Receiver<PeerEvent>,
    commands: mpsc::Sender<Command>,
    server: Arc<Server<FakeBackend>>,
    running: Vec<JoinHandle<()>>,
}

pub(crate) fn credentials(authority: &CertificateAuthority, role: Role, name: &str) -> Credentials {
    let issued = authority.issue(role, name, &[]).unwrap();
    Credentials::issued(authority, &issued).unwrap()
}

/// The name in the certificate of each test node.
pub(crate) fn name(id: u128) -> String {
    format!("node-{id}")
}

/// An address on loopback that was free a moment ago.
pub(crate) fn free_address() -> Address {
    let socket = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap().remove(0);
    Address::new(&socket.local_addr().unwrap().to_string()).unwrap()
}

impl TestNode {
    fn start(authority: &CertificateAuthority, id: u128) -> Self {
        Self::start_at(authority, (id, 1), &free_address(), Roster::default())
    }

    fn start_at(
        authority: &CertificateAuthority,
        (id, boot): (u128, u64),
        address: &Address,
        roster: Roster,
    ) -> Self {
        Self::start_in(CLUSTER, authority, (id, boot), address, roster)
    }

    /// A node of some cluster.
    pub(crate) fn start_in(
        cluster: ClusterIdentity,
        authority: &CertificateAuthority,
        (id, boot): (u128, u64),
        address: &Address,
        roster: Roster,
    ) -> Self {
        let credentials = credentials(authority, Role::Node, &name(id));
        let identity = MemberId::new(NodeId(id), address.clone(), BootCounter(boot));
        let own = LocalPeer {
            cluster,
            identity,
            source_ip: None,
            max_in_flight: 100,
        };
        let net = PeerNetwork::new(own, roster, &credentials).unwrap();
        let server = Server::new(
            Arc::new(FakeBackend::default()),
            ServerLimits::default(),
            clock::mono_now,
        );
        server.set_peer_acceptor(net.listener());
        let setup = ServerEndpointConfig::new(&credentials, ClientAuth::Optional).unwrap();
        let socket = bind(address.as_str().parse().unwrap(), 1)
            .unwrap()
            .remove(0);
        let endpoint = setup.endpoint(socket).unwrap();
        let serving = Arc::clone(&server).serve_quic(endpoint);
        let mut running = vec![tokio::spawn(async move { drop(serving.await) })];
        let (tell, events) = mpsc::channel(1);
        let (commands, told) = mpsc::channel(1);
        running.push(tokio::spawn(control(net, tell, told)));
        Self {
            id: NodeId(id),
            boot,
            address: address.clone(),
            events,
            commands,
            server,
            running,
        }
    }

    fn identity(&self) -> MemberId {
        MemberId::new(self.id, self.address.clone(), BootCounter(self.boot))
    }

    /// Has the control task do something.
    pub(crate) async fn tell<T: Send + 'static>(
        &mut self,
        command: impl FnOnce(&mut PeerNetwork) -> T + Send + 'static,
    ) -> T {
        let (answer, mut answered) = mpsc::channel(1);
        let command: Command = Box::new(move |net| {
            assert!(answer.try_send(command(net)).is_ok());
        });
        self.commands.send(command).await.ok().unwrap();
        answered.recv().await.unwrap()
    }

    async fn knows(&mut self, others: &[&Self]) {
        let targets = others
            .iter()
            .map(|it| (it.id, it.address.clone()))
            .collect();
        self.tell(|net| net.set_targets(targets)).await;
    }

    /// How many it has refused for this reason.
    async fn refused(&mut self, why: RejectionKind) -> u64 {
        self.tell(move |net| net.admission.counters.count(why))
            .await
    }

    pub(crate) async fn event(&mut self) -> PeerEvent {
        self.events.recv().await.unwrap()
    }

    /// The next event that is not gossip's, in words.
    async fn heard(&mut self) -> String {
        match self.event().await {
            PeerEvent::Connected { peer, .. } => format!("connected {}", { peer.node.0 }),
            PeerEvent::Disconnected { peer } => format!("lost {}", { peer.0 }),
            PeerEvent::Frame { from, frame, .. } => format!("{} says {frame:?}", { from.0 }),
            PeerEvent::Datagram { from, bytes } => format!("{} gossips {bytes:?}", { from.0 }),
            PeerEvent::SnapshotRequested { from, request, .. } => {
                format!("{} wants {request:?}", { from.0 })
            }
            PeerEvent::Rejected {
                peer,
                reason: refusal,
                by_peer,
            } => format!("refused {} {by_peer} {refusal}", { peer.0 }),
            PeerEvent::RejectedBySeed {
                seed,
                reason: refusal,
            } => format!("refused at {seed}: {refusal}"),
        }
    }

    /// Ends the node; its address is free then.
    async fn stop(mut self) {
        self.server.shutdown(Duration::ZERO);
        drop(self.commands);
        drop(self.events);
        for task in self.running.drain(..) {
            task.await.unwrap();
        }
        // The endpoint gives its socket back a moment later.
        while bind(self.address.as_str().parse().unwrap(), 1).is_err() {
            tokio::task::yield_now().await;
        }
    }
}

async fn control(
    mut net: PeerNetwork,
    tell: mpsc::Sender<PeerEvent>,
    mut told: mpsc::Receiver<Command>,
) {
    loop {
        tokio::select! {
            biased;
            command = told.recv() => match command {
                Some(command) => command(&mut net),
                None => return,
            },
            // Nothing is read while the test does not listen.
            place = tell.reserve() => {
                let Ok(place) = place else {
                    return;
                };
                tokio::select! {
                    biased;
                    command = told.recv() => match command {
                        Some(command) => command(&mut net),
                        None => return,
                    },
                    event = net.next() => place.send(event),
                }
            }
        }
    }
}

/// Two nodes in session.
pub(crate) async fn couple(authority: &CertificateAuthority) -> (TestNode, TestNode) {
    let mut one = TestNode::start(authority, 1);
    let mut two = TestNode::start(authority, 2);
    one.knows(&[&two]).await;
    two.knows(&[&one]).await;
    let heard = tokio::join!(one.heard(), two.heard());
    assert_eq!(heard, ("connected 2".to_owned(), "connected 1".to_owned()));
    (one, two)
}

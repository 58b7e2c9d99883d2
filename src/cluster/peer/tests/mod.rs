//! Tests with real QUIC connections on loopback.

mod connecting;
mod joining;
pub(crate) mod server;
mod snapshots;
mod verifier;

use std::sync::Arc;

use ratelimit_core::protocol::peer::Generation;
use ratelimit_core::types::{BootCounter, ClusterVersion, NodeId, Role, SLOT_COUNT};
use ratelimit_engine::VersionGate;
use ratelimit_transport::CloseCode;
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::endpoint::{ServerEndpointConfig, UdpOptions, bind};
use ratelimit_transport::tls::{ClientAuth, Credentials};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::rejections::LogTopic;
use super::{ClusterIdentity, LocalPeer, PeerEvent, PeerNetwork};
use crate::gossip::identity::{Address, MemberId};
use crate::gossip::roster::Roster;
use crate::peer::tests::server::serve_peers;

pub(crate) const CLUSTER: ClusterIdentity = ClusterIdentity {
    cluster: 77,
    slot_count: SLOT_COUNT,
    key_secret: *b"0123456789abcdef",
};

type Command = Box<dyn FnOnce(&mut PeerNetwork) + Send>;

/// A peer network with its listener. A task drives it and forwards its events to the test.
pub(crate) struct TestNode {
    pub(crate) id: NodeId,
    boot_counter: u64,
    pub(crate) address: Address,
    pub(crate) events: mpsc::Receiver<PeerEvent>,
    commands: mpsc::Sender<Command>,
    endpoint: quinn::Endpoint,
    running: Vec<JoinHandle<()>>,
}

pub(crate) fn credentials(authority: &CertificateAuthority, role: Role, name: &str) -> Credentials {
    let issued = authority.issue(role, name, &[]).unwrap();
    authority.credentials(&issued).unwrap()
}

/// The certificate name of test node `id`.
pub(crate) fn node_name(id: u128) -> String {
    format!("node-{id}")
}

/// A loopback address that was free a moment ago.
pub(crate) fn free_address() -> Address {
    let socket = bind("127.0.0.1:0".parse().unwrap(), 1).unwrap().remove(0);
    Address::new(&socket.local_addr().unwrap().to_string()).unwrap()
}

impl TestNode {
    pub(super) fn start(authority: &CertificateAuthority, id: u128) -> Self {
        Self::start_at(authority, (id, 1), &free_address(), Roster::default())
    }

    fn start_at(
        authority: &CertificateAuthority,
        (id, boot_counter): (u128, u64),
        address: &Address,
        roster: Roster,
    ) -> Self {
        Self::start_in(CLUSTER, authority, (id, boot_counter), address, roster)
    }

    /// Starts a member of `cluster`.
    pub(crate) fn start_in(
        cluster: ClusterIdentity,
        authority: &CertificateAuthority,
        (id, boot_counter): (u128, u64),
        address: &Address,
        roster: Roster,
    ) -> Self {
        let credentials = credentials(authority, Role::Node, &node_name(id));
        let identity = MemberId::new(NodeId(id), address.clone(), BootCounter(boot_counter));
        let local = LocalPeer {
            cluster,
            identity,
            generation: Generation::default(),
            source_ip: None,
            udp: UdpOptions::default(),
            versions: VersionGate::in_memory(ClusterVersion::OLDEST),
            max_in_flight: 100,
            lateness: Arc::default(),
        };
        let net = PeerNetwork::new(local, roster, &credentials).unwrap();
        let setup =
            ServerEndpointConfig::new(&credentials, ClientAuth::Optional, UdpOptions::default())
                .unwrap();
        let socket = bind(address.as_str().parse().unwrap(), 1)
            .unwrap()
            .remove(0);
        let endpoint = setup.endpoint(socket).unwrap();
        let serving = serve_peers(endpoint.clone(), net.listener());
        let mut running = vec![tokio::spawn(serving)];
        let (events_tx, events) = mpsc::channel(1);
        let (commands, commands_rx) = mpsc::channel(1);
        running.push(tokio::spawn(drive(net, events_tx, commands_rx)));
        Self {
            id: NodeId(id),
            boot_counter,
            address: address.clone(),
            events,
            commands,
            endpoint,
            running,
        }
    }

    fn identity(&self) -> MemberId {
        MemberId::new(
            self.id,
            self.address.clone(),
            BootCounter(self.boot_counter),
        )
    }

    /// Runs `command` on the task that owns the network.
    pub(crate) async fn with_network<T: Send + 'static>(
        &mut self,
        command: impl FnOnce(&mut PeerNetwork) -> T + Send + 'static,
    ) -> T {
        let (result_tx, mut result_rx) = mpsc::channel(1);
        let command: Command = Box::new(move |net| {
            assert!(result_tx.try_send(command(net)).is_ok());
        });
        self.commands.send(command).await.ok().unwrap();
        result_rx.recv().await.unwrap()
    }

    async fn set_targets(&mut self, others: &[&Self]) {
        let targets = others
            .iter()
            .map(|other| (other.id, other.address.clone()))
            .collect();
        self.with_network(|net| net.set_targets(targets)).await;
    }

    /// The number of rejections under this topic.
    pub(super) async fn rejections(&mut self, topic: LogTopic) -> u64 {
        self.with_network(move |net| net.verifier().counters().count(topic))
            .await
    }

    pub(crate) async fn event(&mut self) -> PeerEvent {
        self.events.recv().await.unwrap()
    }

    /// Waits for the next event and describes it.
    pub(super) async fn describe_next(&mut self) -> String {
        match self.event().await {
            PeerEvent::Connected { peer, .. } => format!("connected {}", { peer.node.0 }),
            PeerEvent::Disconnected { peer } => format!("disconnected {}", { peer.0 }),
            PeerEvent::Frame { from, frame, .. } => format!("{} sent {frame:?}", { from.0 }),
            PeerEvent::Datagram(super::Datagram { from, bytes }) => {
                format!("{} sent datagram {bytes:?}", { from.0 })
            }
            PeerEvent::SnapshotRequested { from, request, .. } => {
                format!("{} requested {request:?}", { from.0 })
            }
            PeerEvent::Rejected {
                peer,
                reason,
                by_peer,
            } => format!("rejected {} {by_peer} {reason}", { peer.0 }),
            PeerEvent::RejectedBySeed { seed, reason } => {
                format!("rejected by seed {seed}: {reason}")
            }
        }
    }

    /// Stops the node and waits until its address is free.
    async fn stop(mut self) {
        self.endpoint.close(CloseCode::ShuttingDown.number(), b"");
        drop(self.endpoint);
        drop(self.commands);
        drop(self.events);
        for task in self.running.drain(..) {
            task.await.unwrap();
        }
        // The endpoint releases its socket asynchronously.
        while bind(self.address.as_str().parse().unwrap(), 1).is_err() {
            tokio::task::yield_now().await;
        }
    }
}

async fn drive(
    mut net: PeerNetwork,
    events_tx: mpsc::Sender<PeerEvent>,
    mut commands_rx: mpsc::Receiver<Command>,
) {
    loop {
        tokio::select! {
            biased;
            command = commands_rx.recv() => match command {
                Some(command) => command(&mut net),
                None => return,
            },
            // Read nothing while the test is not consuming events.
            permit = events_tx.reserve() => {
                let Ok(permit) = permit else {
                    return;
                };
                tokio::select! {
                    biased;
                    command = commands_rx.recv() => match command {
                        Some(command) => command(&mut net),
                        None => return,
                    },
                    event = net.next() => permit.send(event),
                }
            }
        }
    }
}

/// Starts nodes 1 and 2 and waits until they are connected.
pub(crate) async fn connected_pair(authority: &CertificateAuthority) -> (TestNode, TestNode) {
    let mut one = TestNode::start(authority, 1);
    let mut two = TestNode::start(authority, 2);
    one.set_targets(&[&two]).await;
    two.set_targets(&[&one]).await;
    let events = tokio::join!(one.describe_next(), two.describe_next());
    assert_eq!(events, ("connected 2".to_owned(), "connected 1".to_owned()));
    (one, two)
}

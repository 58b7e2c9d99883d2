//! A real node, connected to a scripted peer that has a valid certificate.

use std::time::Duration;

use ratelimit_client::Client;
use ratelimit_client::admin::Admin;
use ratelimit_core::policy::{Limit, Policy, PolicySet};
use ratelimit_core::protocol::member_status::ReplicaEligibility;
use ratelimit_core::types::{
    BootCounter, ClusterVersion, Epoch, NodeId, Replicas, Role, Slot, SlotConfig,
};
use ratelimit_engine::clock;
use ratelimit_server::node::{Node, NodeOptions};
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::endpoint::UdpOptions;
use tokio::sync::mpsc;

use crate::consensus::ConsensusMessage;
use crate::gossip::identity::{Address, MemberId};
use crate::gossip::roster::{Roster, RosterEntry};
use crate::gossip::swim::{Swim, SwimEffect, SwimEvent};
use crate::peer::frame::PeerFrame;
use crate::peer::tests::{TestNode, credentials, free_address, node_name};
use crate::peer::{ClusterIdentity, JoiningNode, PeerEvent, PeerNetwork, join};

/// The id of the scripted peer.
pub(super) const PEER: NodeId = NodeId(66);

/// A node that owns all slots, and a peer that need not follow the protocol.
pub(super) struct Fixture {
    authority: CertificateAuthority,
    cluster: ClusterIdentity,
    node: Node,
    pub(super) admin: Admin,
    client: Client,
    pub(super) peer: TestNode,
    pub(super) peer_address: Address,
    /// The consensus messages that the node sends to the peer.
    pub(super) messages: mpsc::Receiver<ConsensusMessage>,
    /// The node ids in each roster frame that the node sends to the peer.
    pub(super) rosters: mpsc::Receiver<Vec<u128>>,
    pub(super) owner: NodeId,
}

impl Fixture {
    pub(super) async fn start() -> Self {
        let authority = CertificateAuthority::create("test").unwrap();
        let certificate = authority.issue(Role::Node, "honest", &["127.0.0.1".to_owned()]);
        let certificate = authority.credentials(&certificate.unwrap()).unwrap();
        let mut options = NodeOptions::new(certificate);
        options.workers = 1;
        let mut policies = PolicySet::default();
        let limit: Limit = "1000/hour".parse().unwrap();
        let policy = Policy::new(limit);
        policies.policies.insert("api".to_owned(), policy);
        let node = Node::start(&options, &policies).unwrap();
        let node_address = Address::new(&node.address().to_string()).unwrap();
        let connect = |role| {
            Client::builder()
                .endpoints([node.address()])
                .tls(credentials(&authority, role, "someone"))
                .timeout(Duration::from_secs(60))
        };
        let client = connect(Role::Client).connect().await.unwrap();
        let admin = connect(Role::Admin).connect_admin().await.unwrap();
        let joiner = JoiningNode {
            node: PEER,
            address: free_address(),
            boot_counter: BootCounter(1),
            udp: UdpOptions::default(),
            supported_version: ClusterVersion::NEWEST,
        };
        let certificate = credentials(&authority, Role::Node, &node_name(PEER.0));
        let seeds = [node_address.clone()];
        let joined = join(&seeds, &certificate, &joiner, Duration::from_secs(60)).await;
        let joined = joined.unwrap();
        let incarnation = (PEER.0, 1);
        let cluster = joined.cluster;
        let address = &joiner.address;
        let mut peer =
            TestNode::start_in(cluster, &authority, incarnation, address, Roster::default());
        let owner = joined.seed.node;
        peer.with_network(move |net| net.set_targets(vec![(owner, node_address)]))
            .await;
        let (messages, rosters) = listen(&mut peer).await;
        Self {
            authority,
            cluster,
            node,
            admin,
            client,
            peer,
            peer_address: joiner.address,
            messages,
            rosters,
            owner,
        }
    }

    /// Connects another peer to the node.
    pub(super) async fn connect_peer(&self, id: u128) -> TestNode {
        let incarnation = (id, 1);
        let address = free_address();
        let roster = Roster::default();
        let mut peer =
            TestNode::start_in(self.cluster, &self.authority, incarnation, &address, roster);
        let address = Address::new(&self.node.address().to_string()).unwrap();
        let targets = vec![(self.owner, address)];
        peer.with_network(move |net| net.set_targets(targets)).await;
        // The node sends its first frame once it considers the connection established.
        while !matches!(peer.event().await, PeerEvent::Frame { .. }) {}
        peer
    }

    pub(super) async fn stop(self) {
        let node = self.node;
        let stop = move || node.stop(Duration::ZERO).unwrap();
        tokio::task::spawn_blocking(stop).await.unwrap();
    }

    pub(super) async fn send(&mut self, frames: Vec<PeerFrame>) {
        let owner = self.owner;
        let sent = self.peer.with_network(move |net: &mut PeerNetwork| {
            frames.iter().all(|frame| net.send(owner, frame))
        });
        assert!(sent.await, "the connection has closed");
    }

    pub(super) async fn rejected_count(&self) -> u64 {
        self.admin.status().await.unwrap().peers_refused
    }

    /// The chosen configuration of the test key's slot, according to the node.
    pub(super) async fn chosen(&self) -> SlotConfig {
        let info = self
            .admin
            .owner("key")
            .await
            .unwrap()
            .owner
            .unwrap_or_default();
        let owner = NodeId(info.node);
        SlotConfig {
            version: info.version,
            epoch: Epoch {
                counter: info.epoch,
                node: owner,
            },
            owner,
            replicas: Replicas::single(owner),
        }
    }

    /// The slot of the test key.
    pub(super) async fn slot(&self) -> Slot {
        Slot::new(self.admin.owner("key").await.unwrap().slot).unwrap()
    }

    /// Waits until the node's count of rejected messages exceeds `before`.
    pub(super) async fn wait_for_rejection(&self, what: &str, before: u64) {
        let deadline = clock::mono_now().plus(Duration::from_secs(60));
        while self.rejected_count().await <= before {
            assert!(clock::mono_now() < deadline, "{what} was not rejected");
            tokio::task::yield_now().await;
        }
    }

    /// Asserts that the node still owns all slots, and grants.
    pub(super) async fn assert_unaffected(&self, what: &str) {
        let ring = self.admin.ring().await.unwrap();
        assert_eq!(NodeId(ring.node), self.owner);
        assert_eq!(ring.owned(), 4096, "{what} moved slots");
        let decision = self.client.check("api", "key").await.unwrap();
        assert!(decision.allowed, "{what}");
    }

    /// The number of quarantined slots and keys.
    pub(super) async fn quarantined(&self) -> u64 {
        self.admin.status().await.unwrap().quarantined_keys
    }

    /// The peer's own roster entry.
    pub(super) fn peer_entry(&self) -> RosterEntry {
        RosterEntry {
            addresses: vec![self.peer_address.clone()],
            certificate: Some(node_name(PEER.0)),
            ..super::roster_entry(PEER, ReplicaEligibility::Eligible)
        }
    }

    /// Sends a single gossip packet, and waits until the node reports the peer as alive.
    pub(super) async fn gossip_once(&mut self) {
        let owner = self.owner;
        let packet = gossip_packet(PEER, self.owner);
        let sent = self
            .peer
            .with_network(move |net| net.send_datagram(owner, packet));
        assert!(sent.await);
        self.wait_for_peer_state("alive").await;
    }

    /// Waits until the node reports the peer in this state.
    pub(super) async fn wait_for_peer_state(&self, state: &str) {
        let deadline = clock::mono_now().plus(Duration::from_secs(60));
        loop {
            let nodes = self.admin.ring().await.unwrap().nodes;
            let peer = nodes.iter().find(|node| node.node == PEER.0);
            if peer.is_some_and(|peer| peer.state.as_str() == state) {
                return;
            }
            assert!(
                clock::mono_now() < deadline,
                "the peer never became {state}: {nodes:?}"
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Waits for the connection, and then forwards the node's consensus messages and roster frames to
/// channels.
async fn listen(
    peer: &mut TestNode,
) -> (mpsc::Receiver<ConsensusMessage>, mpsc::Receiver<Vec<u128>>) {
    while !matches!(peer.event().await, PeerEvent::Connected { .. }) {}
    let closed = mpsc::channel(1).1;
    let mut events = std::mem::replace(&mut peer.events, closed);
    let (messages_tx, messages) = mpsc::channel(256);
    let (rosters_tx, rosters) = mpsc::channel(256);
    tokio::spawn(async move {
        while let Some(event) = events.recv().await {
            let PeerEvent::Frame { frame, .. } = event else {
                continue;
            };
            // A test that does not read a channel lets it fill up.
            match frame {
                PeerFrame::Consensus(message) => {
                    messages_tx.try_send(message).ok();
                }
                PeerFrame::Roster(nodes) => {
                    let nodes = nodes.iter().map(|entry| entry.node.0).collect();
                    rosters_tx.try_send(nodes).ok();
                }
                _ => {}
            }
        }
    });
    (messages, rosters)
}

/// The first gossip packet that a newly started `node` sends to `to`.
pub(super) fn gossip_packet(node: NodeId, to: NodeId) -> Vec<u8> {
    let address = |port| Address::new(&format!("127.0.0.1:{port}")).unwrap();
    let identity = MemberId::new(node, address(1), BootCounter(1));
    let mut swim = Swim::new(identity, 1);
    let to = MemberId::new(to, address(2), BootCounter(1));
    let effects = swim.step(clock::mono_now(), SwimEvent::Announce { to });
    let sent = effects.into_iter().find_map(|effect| match effect {
        SwimEffect::Send { bytes, .. } => Some(bytes),
        _ => None,
    });
    sent.unwrap()
}

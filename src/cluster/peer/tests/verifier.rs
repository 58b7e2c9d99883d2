//! Peers that must be rejected: untrusted certificates, wrong roles, other clusters and false
//! identities.

use std::net::SocketAddr;
use std::time::Duration;

use ratelimit_client::Client;
use ratelimit_core::policy::PolicySet;
use ratelimit_core::protocol::hello::VERSIONS;
use ratelimit_core::protocol::member_status::ReplicaEligibility;
use ratelimit_core::protocol::peer::{
    ConnectionKind, Generation, HelloRejection, PeerConfirm, PeerHello,
};
use ratelimit_core::types::{BootCounter, ClusterVersion, NodeId, Role, VersionRange};
use ratelimit_engine::clock;
use ratelimit_server::node::{Node, NodeOptions};
use ratelimit_transport::certs::CertificateAuthority;
use ratelimit_transport::endpoint::UdpOptions;

use super::{CLUSTER, PeerNetwork, TestNode, connected_pair, credentials, free_address, node_name};
use crate::gossip::identity::{Address, MemberId};
use crate::gossip::roster::{Roster, RosterEntry};
use crate::peer::dial::{Handshaker, PeerDialError, PeerHandshake};
use crate::peer::frame::PeerFrame;
use crate::peer::link::{ReadFrameError, read_frame, write_frame};
use crate::peer::newcomers::Newcomers;
use crate::peer::rejections::LogTopic;
use crate::peer::{ClusterIdentity, HandshakeProblem, PeerAcceptor as _};

fn hello(node: u128, boot_counter: u64, address: &Address) -> PeerHello {
    PeerHello {
        oldest: VERSIONS.0,
        newest: VERSIONS.1,
        membership: Some(CLUSTER.membership()),
        node: NodeId(node),
        boot_counter: BootCounter(boot_counter),
        address: address.as_str().to_owned(),
        generation: Generation::default(),
        kind: ConnectionKind::Control,
        versions: VersionRange::default(),
    }
}

fn entry(node: u128, boot_counter: u64, status: ReplicaEligibility) -> RosterEntry {
    RosterEntry {
        node: NodeId(node),
        boot_counter: BootCounter(boot_counter),
        revision: 1,
        status: status.into(),
        weight: 1,
        addresses: vec![Address::new("somewhere:7400").unwrap()],
        certificate: Some(node_name(node)),
        zone: None,
    }
}

fn socket(node: &TestNode) -> SocketAddr {
    node.address.as_str().parse().unwrap()
}

async fn connect(
    dialer: &Handshaker,
    node: &TestNode,
    hello: PeerHello,
) -> Result<PeerHandshake, PeerDialError> {
    dialer.connect(&node.address, socket(node), &hello).await
}

async fn expect_rejection(
    dialer: &Handshaker,
    node: &TestNode,
    hello: &PeerHello,
) -> HelloRejection {
    match dialer.connect(&node.address, socket(node), hello).await {
        Err(PeerDialError::RejectedByPeer { reason, .. }) => reason,
        other => panic!("{hello:?}: {other:?}"),
    }
}

#[tokio::test]
async fn invalid_hellos_are_rejected_with_a_reason_and_counted() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut roster = Roster::default();
    for known in [
        entry(2, 5, ReplicaEligibility::Eligible),
        entry(3, 1, ReplicaEligibility::Removed),
    ] {
        roster.merge(known).unwrap();
    }
    let mut one = TestNode::start_at(&authority, (1, 1), &free_address(), roster);
    let dialer = |id| {
        Handshaker::new(
            &credentials(&authority, Role::Node, &node_name(id)),
            UdpOptions::default(),
        )
        .unwrap()
    };
    let at = free_address();
    let mut other_cluster = hello(2, 5, &at);
    other_cluster.membership.as_mut().unwrap().cluster = 78;
    let mut no_cluster = hello(2, 5, &at);
    no_cluster.membership = None;
    let mut other_slots = hello(2, 5, &at);
    other_slots.membership.as_mut().unwrap().slot_count = 16;
    let mut too_new = hello(2, 5, &at);
    too_new.oldest = 9;
    too_new.newest = 9;
    let mut nowhere = hello(2, 5, &at);
    nowhere.address = "nowhere".to_owned();
    let cases = [
        (2, other_cluster, "belongs to cluster 0000"),
        (2, no_cluster, "belongs to cluster 0000"),
        (2, other_slots, "has 4096 slots"),
        (2, too_new, "upgrade the older one"),
        (2, nowhere, "host:port"),
        (2, hello(2, 4, &at), "is a stale copy"),
        (3, hello(3, 9, &at), "removed from the cluster"),
        (3, hello(2, 5, &at), "is bound to the certificate `node-2`"),
        (1, hello(1, 1, &at), "admits only one of the two"),
        // This node itself, before a restart.
        (1, hello(1, 0, &one.address), "has reached itself"),
    ];
    for (certificate, hello, expected) in cases {
        let rejection = expect_rejection(&dialer(certificate), &one, &hello).await;
        assert!(
            rejection.to_string().contains(expected),
            "{expected}: {rejection}"
        );
    }
    for (topic, count) in [
        (LogTopic::Cluster, 3),
        (LogTopic::Version, 1),
        (LogTopic::Malformed, 1),
        (LogTopic::Identity, 4),
    ] {
        assert_eq!(one.rejections(topic).await, count, "{topic:?}");
    }
    assert_eq!(
        one.with_network(|net| net.verifier().counters().total())
            .await,
        9
    );
    assert_eq!(one.with_network(|net| net.connected().count()).await, 0);
    // A valid identity is admitted.
    let handshake = connect(&dialer(2), &one, hello(2, 6, &at)).await;
    let welcome = handshake.unwrap().welcome;
    assert_eq!((welcome.node, welcome.join), (NodeId(1), None));
}

#[tokio::test]
async fn a_clone_is_rejected_while_the_original_is_connected() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (one, mut two) = connected_pair(&authority).await;
    let dialer = Handshaker::new(
        &credentials(&authority, Role::Node, &node_name(2)),
        UdpOptions::default(),
    )
    .unwrap();
    let second = hello(2, 1, &free_address());
    let rejection = expect_rejection(&dialer, &one, &second).await.to_string();
    assert!(
        rejection.contains("from a copy of the same data directory"),
        "{rejection}"
    );
    let foreign = Handshaker::new(
        &credentials(&authority, Role::Node, &node_name(3)),
        UdpOptions::default(),
    )
    .unwrap();
    let rejection = expect_rejection(&foreign, &one, &hello(2, 2, &two.address)).await;
    assert!(
        rejection.to_string().contains("certificate `node-2`"),
        "{rejection}"
    );
    // The original's connection is unaffected.
    let frame = PeerFrame::RosterDigest(1);
    assert!(
        two.with_network(move |net| net.send(NodeId(1), &frame))
            .await
    );
}

#[tokio::test]
async fn a_copy_that_lacks_writes_is_removed_whatever_its_boot_counter_and_certificate() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut roster = Roster::default();
    roster
        .merge(entry(2, 1, ReplicaEligibility::Eligible))
        .unwrap();
    let mut one = TestNode::start_at(&authority, (1, 1), &free_address(), roster);
    let at = |incarnation, counter| Generation {
        incarnation,
        counter,
    };
    one.with_network(move |net| {
        net.verifier()
            .generations()
            .lock()
            .merge(NodeId(1), at(0, 60));
        net.verifier()
            .generations()
            .lock()
            .merge(NodeId(2), at(1, 60));
    })
    .await;
    let dialer = |id| {
        Handshaker::new(
            &credentials(&authority, Role::Node, &node_name(id)),
            UdpOptions::default(),
        )
        .unwrap()
    };
    let started_at = |node, counter| PeerHello {
        generation: at(2, counter),
        ..hello(node, 2, &free_address())
    };
    for (node, certificate) in [(2, 2), (2, 3), (1, 1)] {
        let rejection = expect_rejection(&dialer(certificate), &one, &started_at(node, 59)).await;
        assert!(
            matches!(rejection, HelloRejection::StaleDataDir { .. }),
            "{rejection}"
        );
    }
    connect(&dialer(2), &one, started_at(2, 60)).await.unwrap();
}

#[tokio::test]
async fn a_node_that_has_shut_down_closes_its_connections_and_admits_nobody() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut one, _two) = connected_pair(&authority).await;
    one.with_network(PeerNetwork::shut_down).await;
    assert_eq!(one.describe_next().await, "disconnected 2");
    let dialer = Handshaker::new(
        &credentials(&authority, Role::Node, &node_name(3)),
        UdpOptions::default(),
    )
    .unwrap();
    let error = connect(&dialer, &one, hello(3, 1, &free_address())).await;
    assert!(
        matches!(error, Err(PeerDialError::ConnectionFailed { .. })),
        "{error:?}"
    );
}

#[tokio::test]
async fn untrusted_certificates_and_other_roles_are_rejected() {
    let authority = CertificateAuthority::create("test").unwrap();
    let foreign = CertificateAuthority::create("test").unwrap();

    // The QUIC server checks certificates before the listener sees them, so this takes a whole
    // node.
    let mut options = NodeOptions::new(credentials(&authority, Role::Node, &node_name(1)));
    options.workers = 1;
    let node = Node::start(&options, &PolicySet::default()).unwrap();
    let address = Address::new(&node.address().to_string()).unwrap();
    let admin = Client::builder()
        .endpoints([node.address()])
        .tls(credentials(&authority, Role::Admin, "someone"))
        .timeout(Duration::from_secs(60))
        .connect_admin()
        .await
        .unwrap();

    let cases = [
        credentials(&authority, Role::Client, "c"),
        credentials(&authority, Role::Admin, "c"),
        authority.anonymous_credentials().unwrap(),
        // Neither side trusts the other's CA.
        credentials(&foreign, Role::Node, &node_name(2)),
    ];
    let hello = hello(2, 1, &free_address());
    for (expected, credentials) in (1..).zip(&cases) {
        let dialer = Handshaker::new(credentials, UdpOptions::default()).unwrap();
        let result = dialer.connect(&address, node.address(), &hello).await;
        assert!(
            matches!(result, Err(PeerDialError::ConnectionFailed { .. })),
            "{result:?}"
        );
        let counted = async {
            while admin.status().await.unwrap().peers_refused != expected {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), counted)
            .await
            .expect("the rejection was not counted once");
    }
    assert_eq!(admin.ring().await.unwrap().nodes.len(), 1);

    let stop = move || node.stop(Duration::ZERO).unwrap();
    tokio::task::spawn_blocking(stop).await.unwrap();
}

#[tokio::test]
async fn the_servers_rejections_are_counted_by_topic() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut one = TestNode::start(&authority, 1);
    let listener = one.with_network(|net| net.listener()).await;
    for reason in [
        HandshakeProblem::WrongRole,
        HandshakeProblem::Untrusted,
        HandshakeProblem::Expired,
        HandshakeProblem::NodeNotTrusted,
        HandshakeProblem::UnknownProtocol,
    ] {
        listener.on_rejected(reason);
    }
    assert_eq!(one.rejections(LogTopic::Role).await, 1);
    assert_eq!(one.rejections(LogTopic::Handshake).await, 3);
    assert_eq!(one.rejections(LogTopic::Version).await, 1);
}

#[tokio::test]
async fn the_dialler_verifies_the_responding_node() {
    let authority = CertificateAuthority::create("test").unwrap();
    // First node 3 responds at node 2's address, then a stale incarnation of node 2.
    let three = TestNode::start(&authority, 3);
    let mut roster = Roster::default();
    roster
        .merge(entry(2, 5, ReplicaEligibility::Eligible))
        .unwrap();
    let mut one = TestNode::start_at(&authority, (1, 1), &free_address(), roster);
    let old = TestNode::start(&authority, 2);
    let targets = vec![(NodeId(2), three.address.clone())];
    one.with_network(|net| net.set_targets(targets)).await;
    one.set_targets(&[&old]).await;
    let rejection = one.describe_next().await;
    assert!(rejection.starts_with("rejected 2 false"), "{rejection}");
    assert!(rejection.contains("has boot counter 1, but was already seen with 5"));
    assert_eq!(one.with_network(|net| net.connected().count()).await, 0);
}

#[tokio::test]
async fn a_seed_of_another_cluster_is_reported_once() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut seed = TestNode::start(&authority, 1);
    let other = ClusterIdentity {
        cluster: 78,
        ..CLUSTER
    };
    let start = |id| {
        let at = free_address();
        TestNode::start_in(other, &authority, (id, 1), &at, Roster::default())
    };
    let mut two = start(2);
    let mut three = start(3);
    let seeds = vec![seed.address.clone()];
    two.with_network(|net| net.set_seeds(seeds)).await;
    let rejection = two.describe_next().await;
    assert!(rejection.starts_with(&format!("rejected by seed {}", seed.address)));
    assert!(rejection.contains("correct the addresses in [cluster] join"));
    while seed.rejections(LogTopic::Cluster).await < 3 {
        tokio::task::yield_now().await;
    }
    three.set_targets(&[&two]).await;
    assert_eq!(two.describe_next().await, "connected 3");
}

#[tokio::test]
async fn an_unconfirmed_connection_does_not_replace_the_current_one() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut one, mut two) = connected_pair(&authority).await;
    let dialer = Handshaker::new(
        &credentials(&authority, Role::Node, &node_name(1)),
        UdpOptions::default(),
    )
    .unwrap();
    // Simulates node 1 dialling a wiped node whose address node 2 has taken over.
    let handshake = connect(&dialer, &two, hello(1, 1, &one.address)).await;
    assert_eq!(handshake.unwrap().welcome.node, NodeId(2));
    let frame = PeerFrame::RosterDigest(1);
    assert!(
        one.with_network(move |net| net.send(NodeId(2), &frame))
            .await
    );
    assert_eq!(two.describe_next().await, "1 sent RosterDigest(1)");
}

#[tokio::test]
async fn a_control_connection_needs_the_lower_id_and_a_valid_confirmation() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut two = TestNode::start(&authority, 2);
    for (count, (id, confirmed)) in (1..).zip([(1, 9), (3, 2)]) {
        let dialer = Handshaker::new(
            &credentials(&authority, Role::Node, &node_name(id)),
            UdpOptions::default(),
        )
        .unwrap();
        let handshake = connect(&dialer, &two, hello(id, 1, &free_address())).await;
        let mut handshake = handshake.unwrap();
        write_frame(
            &mut handshake.send,
            &PeerConfirm {
                node: NodeId(confirmed),
            },
        )
        .await;
        let reason = handshake.connection.closed().await.to_string();
        assert!(reason.contains("invalid frame"), "{reason}");
        assert_eq!(two.rejections(LogTopic::Malformed).await, count);
    }
}

#[tokio::test]
async fn a_node_that_cannot_be_dialled_back_does_not_connect() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut two = TestNode::start(&authority, 2);
    let three = TestNode::start(&authority, 3);
    let dialer = Handshaker::new(
        &credentials(&authority, Role::Node, &node_name(1)),
        UdpOptions::default(),
    )
    .unwrap();
    let handshake = connect(&dialer, &two, hello(1, 1, &three.address)).await;
    let mut handshake = handshake.unwrap();
    write_frame(&mut handshake.send, &PeerConfirm { node: NodeId(2) }).await;
    let reply = read_frame::<PeerConfirm>(&mut handshake.receive, &mut handshake.buffer).await;
    assert_eq!(reply, Err(ReadFrameError::Closed));
    assert!(
        !two.with_network(|net| net.send(NodeId(1), &PeerFrame::RosterDigest(1)))
            .await
    );
}

#[tokio::test]
async fn a_release_is_too_old_for_the_promise_of_either_end() {
    let authority = CertificateAuthority::create("test").unwrap();
    let one = TestNode::start(&authority, 1);
    let certificate = credentials(&authority, Role::Node, &node_name(2));
    let dialer = Handshaker::new(&certificate, UdpOptions::default()).unwrap();

    for (version, old_node) in [(ClusterVersion(0), 2), (ClusterVersion(99), 1)] {
        let mut hello = hello(2, 1, &free_address());
        hello.versions = VersionRange {
            promised: version,
            supported: version,
        };
        let rejection = expect_rejection(&dialer, &one, &hello).await;
        assert!(
            matches!(rejection, HelloRejection::ReleaseTooOld { node, .. } if node == NodeId(old_node)),
            "{rejection}"
        );
    }
}

#[test]
fn a_newcomer_is_listed_until_the_roster_has_its_incarnation_or_it_is_long_gone() {
    let now = clock::mono_now();
    let rejoining = MemberId::new(NodeId(2), free_address(), BootCounter(2));
    let stranger = MemberId::new(NodeId(3), free_address(), BootCounter(1));
    let mut roster = Roster::default();
    roster.merge(entry(2, 1, ReplicaEligibility::Left)).unwrap();

    let mut newcomers = Newcomers::default();
    newcomers.record(&rejoining, &roster, now);
    newcomers.record(&stranger, &roster, now);
    assert_eq!(newcomers.list(&roster, now).len(), 2);

    roster
        .merge(entry(2, 2, ReplicaEligibility::Eligible))
        .unwrap();
    assert_eq!(newcomers.list(&roster, now), [stranger]);
    assert_eq!(
        newcomers.list(&roster, now.plus(Duration::from_secs(60))),
        []
    );
}

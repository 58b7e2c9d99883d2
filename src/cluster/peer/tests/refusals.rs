//! Who is not let in: strangers, other roles, other clusters, and nodes that are not what they
//! claim to be. Each is told why, counted, and changes nothing.

use std::net::SocketAddr;

use super::{CLUSTER, PeerNetwork, TestNode, couple, credentials, free_address, name};
use crate::cluster::gossip::identity::{Address, MemberId};
use crate::cluster::gossip::roster::{MemberStatus, Roster, RosterEntry};
use crate::cluster::peer::ClusterIdentity;
use crate::cluster::peer::admission::MAX_CLONE_ATTEMPTS;
use crate::cluster::peer::dial::{Handshake, Handshaker, PeerDialError};
use crate::cluster::peer::rejections::RejectionKind;
use crate::protocol::frame::encode;
use crate::protocol::hello::VERSIONS;
use crate::protocol::peer::{ConnectionKind, PeerHello, PeerHelloResponse, PeerRejection};
use crate::transport::Role;
use crate::transport::certs::CertificateAuthority;
use crate::transport::endpoint::{ServerEndpointConfig, bind};
use crate::transport::tls::ClientAuth;
use crate::types::{BootCounter, MonoTime, NodeId, SLOT_COUNT};

fn hello(node: u128, boot: u64, address: &Address) -> PeerHello {
    PeerHello {
        oldest: VERSIONS.0,
        newest: VERSIONS.1,
        cluster: CLUSTER.cluster,
        slot_count: SLOT_COUNT,
        node,
        boot,
        address: address.as_str().to_owned(),
        agent: "test".to_owned(),
        kind: ConnectionKind::Control,
    }
}

fn entry(node: u128, boot: u64, standing: MemberStatus) -> RosterEntry {
    RosterEntry {
        node: NodeId(node),
        boot: BootCounter(boot),
        revision: 1,
        status: standing,
        weight: 1,
        policy_hash: 0,
        addresses: vec![Address::new("somewhere:7400").unwrap()],
        certificate: name(node),
        zone: String::new(),
    }
}

fn socket(node: &TestNode) -> SocketAddr {
    node.address.as_str().parse().unwrap()
}

async fn call(
    caller: &Handshaker,
    node: &TestNode,
    hello: PeerHello,
) -> Result<Handshake, PeerDialError> {
    caller.connect(&node.address, socket(node), &hello).await
}

async fn refusal(caller: &Handshaker, node: &TestNode, hello: &PeerHello) -> PeerRejection {
    match caller.connect(&node.address, socket(node), hello).await {
        Err(PeerDialError::RejectedByPeer { refusal, .. }) => refusal,
        other => panic!("{hello:?}: {other:?}"),
    }
}

#[tokio::test]
async fn who_is_not_what_it_claims_is_told_why_and_counted() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut roster = Roster::default();
    for known in [
        entry(2, 5, MemberStatus::Active),
        entry(3, 1, MemberStatus::Removed),
    ] {
        roster.merge(known).unwrap();
    }
    let mut one = TestNode::start_at(&authority, (1, 1), &free_address(), roster);
    let caller = |id| Handshaker::new(&credentials(&authority, Role::Node, &name(id))).unwrap();
    let at = free_address();
    let mut other_cluster = hello(2, 5, &at);
    other_cluster.cluster = 78;
    let mut no_cluster = hello(2, 5, &at);
    no_cluster.cluster = 0;
    let mut other_slots = hello(2, 5, &at);
    other_slots.slot_count = 16;
    let mut too_new = hello(2, 5, &at);
    too_new.oldest = 9;
    too_new.newest = 9;
    let mut nowhere = hello(2, 5, &at);
    nowhere.address = "nowhere".to_owned();
    let cases = [
        (2, other_cluster, "is of cluster 0000"),
        (2, no_cluster, "is of cluster 0000"),
        (2, other_slots, "has 4096 slots"),
        (2, too_new, "upgrade the older one"),
        (2, nowhere, "host:port"),
        (2, hello(2, 4, &at), "an old copy or runs elsewhere"),
        (3, hello(3, 9, &at), "removed from the cluster"),
        (3, hello(2, 5, &at), "belongs to the certificate `node-2`"),
        (1, hello(1, 1, &at), "go on with that one; stop the one at"),
        // Itself, as it was before a restart.
        (1, hello(1, 0, &one.address), "is this one"),
    ];
    for (certificate, hello, told) in cases {
        let refusal = refusal(&caller(certificate), &one, &hello).await;
        assert!(refusal.to_string().contains(told), "{told}: {refusal}");
    }
    for (why, count) in [
        (RejectionKind::Cluster, 3),
        (RejectionKind::Version, 1),
        (RejectionKind::Malformed, 1),
        (RejectionKind::Identity, 5),
    ] {
        assert_eq!(one.refused(why).await, count, "{why:?}");
    }
    assert_eq!(one.tell(|net| net.rejected_count()).await, 10);
    assert_eq!(one.tell(|net| net.connected().count()).await, 0);
    // The one that is what it claims gets in.
    let greeted = call(&caller(2), &one, hello(2, 6, &at)).await;
    let welcome = greeted.unwrap().welcome;
    assert_eq!((welcome.node, welcome.key_secret), (1, None));
}

#[tokio::test]
async fn a_copied_data_directory_is_told_apart_while_the_first_one_lives() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (one, mut two) = couple(&authority).await;
    let caller = Handshaker::new(&credentials(&authority, Role::Node, &name(2))).unwrap();
    let second = hello(2, 1, &free_address());
    let told = refusal(&caller, &one, &second).await.to_string();
    assert!(
        told.contains("go on with that one; stop the one at"),
        "{told}"
    );
    let stranger = Handshaker::new(&credentials(&authority, Role::Node, &name(3))).unwrap();
    let told = refusal(&stranger, &one, &hello(2, 2, &two.address)).await;
    assert!(told.to_string().contains("certificate `node-2`"), "{told}");
    // The first one is not disturbed.
    let frame = crate::cluster::peer::frame::PeerFrame::RosterDigest(1);
    assert!(two.tell(move |net| net.send(NodeId(1), &frame)).await);
}

#[tokio::test]
async fn a_copy_with_another_certificate_is_told_so_for_good_once_the_first_one_surely_lives() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut one, two) = couple(&authority).await;
    let mut roster = Roster::default();
    roster.merge(entry(2, 1, MemberStatus::Active)).unwrap();
    one.tell(move |net| net.set_roster(roster)).await;
    let elsewhere = free_address();
    let copy = MemberId::new(NodeId(2), elsewhere.clone(), BootCounter(2));
    // It has asked once a second for forty seconds.
    let now = crate::engine::clock::mono_now().as_ns();
    let asks = move |net: &mut PeerNetwork| -> Vec<bool> {
        let ago = (1..=40).rev();
        let asked = ago.map(|s| MonoTime::from_ns(now.saturating_sub(s * 1_000_000_000)));
        asked
            .map(|at| net.admission.confirm_clone(&copy, &name(2), at).is_some())
            .collect()
    };
    // In the first ten the first one may be dead.
    let expected: Vec<bool> = (0..40).map(|s| s >= 10).collect();
    assert_eq!(one.tell(asks).await, expected);
    let caller = Handshaker::new(&credentials(&authority, Role::Node, &name(3))).unwrap();
    let told = refusal(&caller, &one, &hello(2, 2, &elsewhere)).await;
    assert!(matches!(told, PeerRejection::StaleDataDir { .. }), "{told}");
    // Where the first one is can only be itself, with a wrong certificate.
    let told = refusal(&caller, &one, &hello(2, 2, &two.address)).await;
    assert!(matches!(told, PeerRejection::NotAdmitted { .. }), "{told}");
}

#[tokio::test]
async fn of_two_nodes_on_one_data_directory_only_one_gives_way() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut one = TestNode::start(&authority, 1);
    let caller = Handshaker::new(&credentials(&authority, Role::Node, &name(1))).unwrap();
    let copy = hello(1, 2, &free_address());
    let told = refusal(&caller, &one, &copy).await;
    assert!(matches!(told, PeerRejection::StaleDataDir { .. }), "{told}");
    one.tell(|net| net.mark_evicted()).await;
    let told = refusal(&caller, &one, &copy).await;
    assert_eq!(told, PeerRejection::DuplicateNodeId);
}

#[tokio::test]
async fn of_two_copies_that_ask_each_other_at_once_not_both_give_way() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut one = TestNode::start(&authority, 1);
    let same = credentials(&authority, Role::Node, &name(1));
    let at = free_address();
    let socket = bind(at.as_str().parse().unwrap(), 1).unwrap().remove(0);
    let setup = ServerEndpointConfig::new(&same, ClientAuth::Optional).unwrap();
    let copy = setup.endpoint(socket).unwrap();
    let caller = Handshaker::new(&same).unwrap();
    let asks = hello(1, 2, &at);
    let seeds = vec![at.clone()];
    one.tell(|net| net.set_seeds(seeds)).await;
    let (mut send, _hello, _connection) = loop {
        let connection = copy.accept().await.unwrap().await.unwrap();
        let (send, hello) = connection.accept_bi().await.unwrap();
        // It has asked the copy, which asks now and has not answered yet.
        let told = refusal(&caller, &one, &asks).await;
        // Else the machine was so slow that it has given up waiting; it asks again.
        if connection.close_reason().is_none() {
            assert_eq!(told, PeerRejection::DuplicateNodeId);
            break (send, hello, connection);
        }
    };

    let answer: PeerHelloResponse = Err(PeerRejection::StaleDataDir {
        reason: "copied".to_owned(),
    });
    let mut frame = Vec::new();
    encode(&answer, &mut frame).unwrap();
    send.write_all(&frame).await.unwrap();
    assert_eq!(one.heard().await, format!("refused at {at}: copied"));
    // The control loop has not heeded it yet.
    let told = refusal(&caller, &one, &asks).await;
    assert_eq!(told, PeerRejection::DuplicateNodeId);
}

#[tokio::test]
async fn a_copy_that_other_nodes_would_let_in_is_refused_only_if_they_do_not() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut roster = Roster::default();
    roster.merge(entry(2, 1, MemberStatus::Active)).unwrap();
    let one = TestNode::start_at(&authority, (1, 1), &free_address(), roster);
    let caller = Handshaker::new(&credentials(&authority, Role::Node, &name(1))).unwrap();
    let elsewhere = free_address();
    let told = refusal(&caller, &one, &hello(1, 1, &elsewhere)).await;
    assert!(matches!(told, PeerRejection::StaleDataDir { .. }), "{told}");
    let later = hello(1, 2, &elsewhere);
    for _ in 0..MAX_CLONE_ATTEMPTS {
        let told = refusal(&caller, &one, &later).await;
        assert_eq!(told, PeerRejection::DuplicateNodeId);
    }
    // Had they let it in, they would have shut out this node by now.
    let told = refusal(&caller, &one, &later).await;
    assert!(matches!(told, PeerRejection::StaleDataDir { .. }), "{told}");
    // That says nothing of the next copy, which may well be let in.
    let next = Handshaker::new(&credentials(&authority, Role::Node, &name(1))).unwrap();
    let told = refusal(&next, &one, &later).await;
    assert_eq!(told, PeerRejection::DuplicateNodeId);
}

#[tokio::test]
async fn a_node_that_is_shut_out_ends_its_sessions_and_lets_nobody_in() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut one, _two) = couple(&authority).await;
    one.tell(PeerNetwork::shut_down).await;
    assert_eq!(one.heard().await, "lost 2");
    let caller = Handshaker::new(&credentials(&authority, Role::Node, &name(3))).unwrap();
    let error = call(&caller, &one, hello(3, 1, &free_address())).await;
    assert!(
        matches!(error, Err(PeerDialError::ConnectionFailed { .. })),
        "{error:?}"
    );
}

#[tokio::test]
async fn strangers_and_other_roles_do_not_get_in() {
    let authority = CertificateAuthority::create("test").unwrap();
    let stranger = CertificateAuthority::create("test").unwrap();
    let mut one = TestNode::start(&authority, 1);
    let at = free_address();
    for role in [Role::Client, Role::Admin] {
        let caller = Handshaker::new(&credentials(&authority, role, "c")).unwrap();
        let error = call(&caller, &one, hello(2, 1, &at)).await.unwrap_err();
        assert!(
            matches!(error, PeerDialError::ConnectionFailed { .. }),
            "{error:?}"
        );
    }
    let anonymous = crate::transport::tls::Credentials::anonymous(&authority).unwrap();
    let caller = Handshaker::new(&anonymous).unwrap();
    assert!(call(&caller, &one, hello(2, 1, &at)).await.is_err());
    assert_eq!(one.refused(RejectionKind::Role).await, 3);

    // It does not trust the node, nor the node it.
    let caller = Handshaker::new(&credentials(&stranger, Role::Node, &name(2))).unwrap();
    assert!(call(&caller, &one, hello(2, 1, &at)).await.is_err());
    while one.refused(RejectionKind::Handshake).await == 0 {
        tokio::task::yield_now().await;
    }
    assert_eq!(one.tell(|net| net.connected().count()).await, 0);
}

#[tokio::test]
async fn a_node_does_not_believe_whoever_answers() {
    let authority = CertificateAuthority::create("test").unwrap();
    // At the address of node 2 answers node 3; then a node 2 that is known from a later life.
    let three = TestNode::start(&authority, 3);
    let mut roster = Roster::default();
    roster.merge(entry(2, 5, MemberStatus::Active)).unwrap();
    let mut one = TestNode::start_at(&authority, (1, 1), &free_address(), roster);
    let old = TestNode::start(&authority, 2);
    let targets = vec![(NodeId(2), three.address.clone())];
    one.tell(|net| net.set_targets(targets)).await;
    one.knows(&[&old]).await;
    let told = one.heard().await;
    assert!(told.starts_with("refused 2 false"), "{told}");
    assert!(told.contains("has started 1 times, but was seen with 5"));
    assert_eq!(one.tell(|net| net.connected().count()).await, 0);
}

#[tokio::test]
async fn a_node_of_another_cluster_is_told_so_by_its_seed_once() {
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
    let (mut two, mut three) = (start(2), start(3));
    let seeds = vec![seed.address.clone()];
    two.tell(|net| net.set_seeds(seeds)).await;
    let told = two.heard().await;
    assert!(told.starts_with(&format!("refused at {}", seed.address)));
    assert!(told.contains("correct the addresses in [cluster] join"));
    while seed.refused(RejectionKind::Cluster).await < 3 {
        tokio::task::yield_now().await;
    }
    three.knows(&[&two]).await;
    assert_eq!(two.heard().await, "connected 3");
}

#[tokio::test]
async fn who_looks_for_another_node_where_one_lives_now_disturbs_no_session() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut one, mut two) = couple(&authority).await;
    let caller = Handshaker::new(&credentials(&authority, Role::Node, &name(1))).unwrap();
    // As node 1 does that looks for the node whose disk was wiped, and that finds node 2 in its place.
    let greeted = call(&caller, &two, hello(1, 1, &one.address)).await;
    assert_eq!(greeted.unwrap().welcome.node, 2);
    let frame = crate::cluster::peer::frame::PeerFrame::RosterDigest(1);
    assert!(one.tell(move |net| net.send(NodeId(2), &frame)).await);
    assert_eq!(two.heard().await, "1 says RosterDigest(1)");
}

#[tokio::test]
async fn a_node_that_was_where_this_one_is_now_is_not_looked_for() {
    let authority = CertificateAuthority::create("test").unwrap();
    let mut one = TestNode::start(&authority, 1);
    let gone = (NodeId(3), one.address.clone());
    one.tell(|net| net.set_targets(vec![gone])).await;
    assert!(one.tell(|net| net.peers.is_empty()).await);
}

#[tokio::test]
async fn bytes_that_are_no_frame_end_the_connection_and_nothing_else() {
    let authority = CertificateAuthority::create("test").unwrap();
    let (mut one, two) = couple(&authority).await;
    let caller = Handshaker::new(&credentials(&authority, Role::Node, &name(3))).unwrap();
    let at = free_address();
    let garbage: [&[u8]; 4] = [
        &[0xff; 4],
        &[1, 0, 0, 0, 0xff],
        &[3, 0, 0, 0, 2, 1, 1],
        &[0, 0, 0, 0],
    ];
    for (n, bytes) in (1..).zip(garbage) {
        let mut greeted = call(&caller, &one, hello(3, n, &at)).await.unwrap();
        // The last one comes before it has said whom it has found.
        if !bytes.ends_with(&[0; 4]) {
            greeted.confirm().await;
        }
        greeted.send.write_all(bytes).await.unwrap();
        let reason = greeted.connection.closed().await.to_string();
        assert!(reason.contains("not a frame of this protocol"), "{reason}");
        assert_eq!(one.refused(RejectionKind::Malformed).await, n);
    }
    let frame = crate::cluster::peer::frame::PeerFrame::RosterDigest(1);
    assert!(one.tell(move |net| net.send(two.id, &frame)).await);
}

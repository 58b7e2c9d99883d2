//! A node that peers reject as removed, or as a stale copy, stops granting for good.

use std::path::Path;
use std::time::Duration;

use ratelimit_client::Client;
use ratelimit_core::policy::PolicySet;
use ratelimit_core::protocol::member_status::ReplicaEligibility;
use ratelimit_core::protocol::peer::DataDirAdvice;
use ratelimit_core::types::{BootCounter, NodeId, Role};
use ratelimit_server::node::{Node, NodeOptions, StartError};
use ratelimit_transport::certs::CertificateAuthority;

use crate::gossip::identity::Address;
use crate::gossip::roster::{Roster, RosterEntry};
use crate::peer::PeerEvent;
use crate::peer::frame::roster_frames;
use crate::peer::tests::{CLUSTER, TestNode, credentials, free_address, node_name};

/// Starts node 2 on `dir`, with `seed` as its only contact.
async fn start(
    authority: &CertificateAuthority,
    dir: &Path,
    seed: &Address,
) -> Result<Node, StartError> {
    let mut options = NodeOptions::new(credentials(authority, Role::Node, &node_name(2)));
    options.workers = 1;
    options.data_dir = Some(dir.to_owned());
    options.cluster.join = vec![seed.as_str().to_owned()];
    let start = move || Node::start(&options, &PolicySet::default());
    tokio::task::spawn_blocking(start).await.unwrap()
}

async fn stop(node: Node) {
    let stop = move || node.stop(Duration::ZERO).unwrap();
    tokio::task::spawn_blocking(stop).await.unwrap();
}

/// Starts the node, lets it join the cluster of `seed`, and stops it. Returns its id.
async fn join_once(authority: &CertificateAuthority, dir: &Path, seed: &mut TestNode) -> NodeId {
    let node = start(authority, dir, &seed.address).await.unwrap();
    let id = loop {
        if let PeerEvent::Connected { peer } = seed.event().await {
            break peer.node;
        }
    };
    stop(node).await;
    id
}

/// Waits until the node reports that it was removed, and returns the reason.
async fn removal_reason(authority: &CertificateAuthority, node: &Node) -> String {
    let admin = Client::builder()
        .endpoints([node.address()])
        .tls(credentials(authority, Role::Admin, "someone"))
        .timeout(Duration::from_secs(60));
    let admin = admin.connect_admin().await.unwrap();
    let reason = async {
        loop {
            let status = admin.status().await.unwrap();
            if let Some(reason) = status.removed_from_cluster {
                return reason;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let reason = tokio::time::timeout(Duration::from_secs(60), reason).await;
    reason.expect("the node was not removed")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_a_seed_rejects_is_removed_and_does_not_start_again() {
    let authority = CertificateAuthority::create("test").unwrap();
    // In the second case, the seed has seen the boot counter that the node reaches on its third
    // start.
    for (status, boot_counter, expected) in [
        (ReplicaEligibility::Removed, 1, "was removed"),
        (ReplicaEligibility::Eligible, 3, "was already seen with 3"),
    ] {
        let address = free_address();
        let mut seed = TestNode::start_in(CLUSTER, &authority, (1, 1), &address, Roster::default());
        let dir = tempfile::tempdir().unwrap();
        let id = join_once(&authority, dir.path(), &mut seed).await;
        let mut roster = Roster::default();
        roster.merge(entry(id, boot_counter, status)).unwrap();
        seed.with_network(|net| net.verifier().set_roster(roster))
            .await;
        seed.with_network(|net| net.verifier().set_advice(DataDirAdvice::Keep))
            .await;

        let node = start(&authority, dir.path(), &address).await.unwrap();
        let reason = removal_reason(&authority, &node).await;
        assert!(reason.contains(expected), "{reason}");
        stop(node).await;
        let again = start(&authority, dir.path(), &address).await;
        let Err(StartError::Removed { reason } | StartError::Stale { reason }) = again else {
            panic!("the node started again: {again:?}");
        };
        assert!(reason.contains(expected), "{reason}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_on_a_copied_data_directory_is_removed_once_it_reaches_the_original() {
    let authority = CertificateAuthority::create("test").unwrap();
    let start_in = |id: u128| {
        let address = free_address();
        TestNode::start_in(CLUSTER, &authority, (id, 1), &address, Roster::default())
    };
    let dir = tempfile::tempdir().unwrap();
    let id = join_once(&authority, dir.path(), &mut start_in(1)).await;

    let original = start_in(id.0);
    let copy = start(&authority, dir.path(), &original.address)
        .await
        .unwrap();
    let reason = removal_reason(&authority, &copy).await;
    let expected = "from a copy of the same data directory";
    assert!(reason.contains(expected), "{reason}");
    stop(copy).await;
    let mut seed = start_in(1);
    seed.with_network(|net| net.verifier().set_advice(DataDirAdvice::Keep))
        .await;
    let again = start(&authority, dir.path(), &seed.address).await;
    assert!(matches!(again, Err(StartError::Stale { .. })), "{again:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_disconnects_from_peers_that_still_accept_it() {
    let authority = CertificateAuthority::create("test").unwrap();
    let start_in = |id| {
        let address = free_address();
        TestNode::start_in(CLUSTER, &authority, (id, 1), &address, Roster::default())
    };
    let mut one = start_in(1);
    let mut three = start_in(3);
    let dir = tempfile::tempdir().unwrap();
    let id = join_once(&authority, dir.path(), &mut one).await;
    let mut roster = Roster::default();
    roster
        .merge(entry(id, 9, ReplicaEligibility::Eligible))
        .unwrap();
    three
        .with_network(|net| net.verifier().set_roster(roster))
        .await;

    let node = start(&authority, dir.path(), &one.address).await.unwrap();
    let is_second_incarnation = |event| matches!(event, PeerEvent::Connected { peer } if peer.boot_counter == BootCounter(2));
    while !is_second_incarnation(one.event().await) {}
    // Introduces a node that considers it a stale copy.
    let other = RosterEntry {
        addresses: vec![three.address.clone()],
        certificate: Some(node_name(3)),
        ..entry(three.id, 1, ReplicaEligibility::Eligible)
    };
    let frames = roster_frames([&other]);
    let sent = one.with_network(move |net| frames.iter().all(|frame| net.send(id, frame)));
    assert!(sent.await);
    let disconnected =
        async { while !matches!(one.event().await, PeerEvent::Disconnected { .. }) {} };
    let disconnected = tokio::time::timeout(Duration::from_secs(60), disconnected).await;
    disconnected.expect("the removed node stayed connected");
    let reason = removal_reason(&authority, &node).await;
    assert!(reason.contains("was already seen with 9"), "{reason}");
    stop(node).await;
}

/// An entry with the certificate of node 2.
fn entry(node: NodeId, boot_counter: u64, status: ReplicaEligibility) -> RosterEntry {
    RosterEntry {
        boot_counter: BootCounter(boot_counter),
        certificate: Some(node_name(2)),
        ..super::roster_entry(node, status)
    }
}

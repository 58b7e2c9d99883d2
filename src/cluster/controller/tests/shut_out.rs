//! A node that is none of the cluster any more hears of it, and heeds it for ever.

use std::path::Path;
use std::time::Duration;

use crate::client::Client;
use crate::cluster::gossip::identity::Address;
use crate::cluster::gossip::roster::{MemberStatus, Roster, RosterEntry};
use crate::cluster::peer::PeerEvent;
use crate::cluster::peer::frame::roster_frames;
use crate::cluster::peer::tests::{CLUSTER, TestNode, credentials, free_address, name};
use crate::node::{Node, NodeOptions, StartError};
use crate::policy::PolicySet;
use crate::transport::Role;
use crate::transport::certs::CertificateAuthority;
use crate::types::{BootCounter, NodeId};

/// Starts node 2 on `dir`; it knows of the others by `seed` alone.
async fn start(
    authority: &CertificateAuthority,
    dir: &Path,
    seed: &Address,
) -> Result<Node, StartError> {
    let mut options = NodeOptions::new(credentials(authority, Role::Node, &name(2)));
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

/// Has the node join the cluster of `seed` and stop; its id.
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

/// Waits until the node says why it is shut out.
async fn shut_out(authority: &CertificateAuthority, node: &Node) -> String {
    let admin = Client::builder()
        .seeds([node.address()])
        .tls(credentials(authority, Role::Admin, "someone"))
        .timeout(Duration::from_secs(60));
    let admin = admin.connect_admin().await.unwrap();
    let told = async {
        loop {
            let status = admin.status().await.unwrap();
            if !status.evicted_from_cluster.is_empty() {
                return status.evicted_from_cluster;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let told = tokio::time::timeout(Duration::from_secs(60), told).await;
    told.expect("the node takes no notice")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_only_a_seed_turns_away_grants_nothing_and_does_not_start_again() {
    let authority = CertificateAuthority::create("test").unwrap();
    // The second one is believed to have started as often as it will have when it starts once more.
    for (standing, boot, told) in [
        (MemberStatus::Removed, 1, "was removed"),
        (MemberStatus::Active, 3, "was seen with 3"),
    ] {
        let at = free_address();
        let mut seed = TestNode::start_in(CLUSTER, &authority, (1, 1), &at, Roster::default());
        let dir = tempfile::tempdir().unwrap();
        let id = join_once(&authority, dir.path(), &mut seed).await;
        let mut roster = Roster::default();
        roster.merge(entry(id, boot, standing)).unwrap();
        seed.tell(|net| net.set_roster(roster)).await;

        let node = start(&authority, dir.path(), &at).await.unwrap();
        let reason = shut_out(&authority, &node).await;
        assert!(reason.contains(told), "{reason}");
        stop(node).await;
        let again = start(&authority, dir.path(), &at).await;
        let Err(StartError::Evicted { reason }) = again else {
            panic!("it starts again: {again:?}");
        };
        assert!(reason.contains(told), "{reason}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_on_a_copied_data_directory_grants_nothing_once_the_first_one_answers() {
    let authority = CertificateAuthority::create("test").unwrap();
    let start_in = |id: u128| {
        let at = free_address();
        TestNode::start_in(CLUSTER, &authority, (id, 1), &at, Roster::default())
    };
    let dir = tempfile::tempdir().unwrap();
    let id = join_once(&authority, dir.path(), &mut start_in(1)).await;

    let first = start_in(id.0);
    let copy = start(&authority, dir.path(), &first.address).await.unwrap();
    let reason = shut_out(&authority, &copy).await;
    let told = "from a copy of the same data directory";
    assert!(reason.contains(told), "{reason}");
    stop(copy).await;
    let again = start(&authority, dir.path(), &first.address).await;
    assert!(
        matches!(again, Err(StartError::Evicted { .. })),
        "{again:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_shut_out_leaves_those_that_have_let_it_in() {
    let authority = CertificateAuthority::create("test").unwrap();
    let start_in = |id| {
        let at = free_address();
        TestNode::start_in(CLUSTER, &authority, (id, 1), &at, Roster::default())
    };
    let (mut one, mut three) = (start_in(1), start_in(3));
    let dir = tempfile::tempdir().unwrap();
    let id = join_once(&authority, dir.path(), &mut one).await;
    let mut roster = Roster::default();
    roster.merge(entry(id, 9, MemberStatus::Active)).unwrap();
    three.tell(|net| net.set_roster(roster)).await;

    let node = start(&authority, dir.path(), &one.address).await.unwrap();
    let is_second_life =
        |event| matches!(event, PeerEvent::Connected { peer } if peer.boot == BootCounter(2));
    while !is_second_life(one.event().await) {}
    // It hears of a node that takes it for an old copy.
    let other = RosterEntry {
        addresses: vec![three.address.clone()],
        certificate: name(3),
        ..entry(three.id, 1, MemberStatus::Active)
    };
    let frames = roster_frames([&other]);
    let sent = one.tell(move |net| frames.iter().all(|frame| net.send(id, frame)));
    assert!(sent.await);
    let left = async { while !matches!(one.event().await, PeerEvent::Disconnected { .. }) {} };
    let left = tokio::time::timeout(Duration::from_secs(60), left).await;
    left.expect("it stays with a node that has let it in");
    let reason = shut_out(&authority, &node).await;
    assert!(reason.contains("was seen with 9"), "{reason}");
    stop(node).await;
}

pub(super) fn entry(node: NodeId, boot: u64, standing: MemberStatus) -> RosterEntry {
    RosterEntry {
        node,
        boot: BootCounter(boot),
        revision: 1,
        status: standing,
        weight: 1,
        policy_hash: 0,
        addresses: vec![free_address()],
        certificate: name(2),
        zone: String::new(),
    }
}

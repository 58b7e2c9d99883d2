//! What a node passes on of what it has learned of others, and to whom.

use std::collections::{BTreeSet, VecDeque};

use super::bed::Bed;
use crate::cluster::controller::members::gossip_targets;
use crate::cluster::gossip::roster::{MemberStatus, RosterEntry};
use crate::cluster::peer::PeerEvent;
use crate::cluster::peer::frame::{PeerFrame, roster_frames};
use crate::cluster::peer::tests::{TestNode, free_address};
use crate::types::{BootCounter, NodeId};

/// A node that has left: nobody dials it.
fn left(node: u128) -> RosterEntry {
    RosterEntry {
        node: NodeId(node),
        boot: BootCounter(1),
        revision: 1,
        status: MemberStatus::Left,
        weight: 1,
        policy_hash: 0,
        addresses: vec![free_address()],
        certificate: String::new(),
        zone: String::new(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_nodes_of_which_something_is_new_are_passed_on() {
    let mut bed = Bed::start().await;
    let (first, second) = (left(70), left(71));
    let changed = RosterEntry {
        revision: 2,
        ..first.clone()
    };
    for (told, news) in [
        ([first, second.clone()], vec![70, 71]),
        ([changed, second], vec![70]),
    ] {
        bed.send(roster_frames(&told)).await;
        let passed_on = loop {
            // The session began with the nodes that were known before.
            let nodes = bed.told_of.recv().await.unwrap();
            if nodes.contains(&70) {
                break nodes;
            }
        };
        assert_eq!(passed_on, news);
    }
    bed.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_peer_has_told_is_passed_on_to_a_few_and_not_to_all() {
    let mut bed = Bed::start().await;
    let mut peers = Vec::new();
    for id in 61..=65 {
        peers.push(bed.another(id).await);
    }
    bed.send(roster_frames([&left(70)])).await;
    loop {
        let nodes = bed.admin.ring().await.unwrap().nodes;
        if nodes.iter().any(|it| it.node == 70) {
            break;
        }
    }
    let mut told = Vec::new();
    for peer in &mut peers {
        if was_told(peer, bed.owner).await {
            told.push(peer.id.0);
        }
    }
    // The node's own id is random, and far above these.
    assert_eq!(told, [61, 62, 64]);
    bed.end().await;
}

/// Whether the peer had been told of node 70 before it asked for all that the node knows.
async fn was_told(peer: &mut TestNode, node: NodeId) -> bool {
    let other = PeerFrame::RosterDigest(0);
    assert!(peer.tell(move |net| net.send(node, &other)).await);
    let mut told = false;
    loop {
        let PeerEvent::Frame { frame, .. } = peer.event().await else {
            continue;
        };
        if let PeerFrame::Roster(nodes) = frame {
            // Itself and that one.
            if nodes.len() == 2 {
                return told;
            }
            told |= nodes.iter().any(|it| it.node.0 == 70);
        }
    }
}

#[test]
fn news_is_soon_with_all_though_a_third_of_the_links_are_cut() {
    let connected = |node: NodeId| -> BTreeSet<NodeId> {
        let id = node.0;
        let others = (0..100_u128).filter(|it| *it != id && !(it + id).is_multiple_of(3));
        others.map(NodeId).collect()
    };
    let first = NodeId(0);
    let (mut know, mut to_tell) = (BTreeSet::from([first]), VecDeque::from([first]));
    let mut frames = 0;
    while let Some(node) = to_tell.pop_front() {
        for peer in gossip_targets(node, &connected(node)) {
            frames += 1;
            if know.insert(peer) {
                to_tell.push_back(peer);
            }
        }
    }
    assert_eq!((know.len(), frames), (100, 700));
}

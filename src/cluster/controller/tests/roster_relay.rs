//! Which roster changes a node relays, and to which peers.

use std::collections::{BTreeSet, VecDeque};

use ratelimit_core::protocol::member_status::ReplicaEligibility;
use ratelimit_core::types::NodeId;

use super::fixture::Fixture;
use crate::controller::topology::members::gossip_targets;
use crate::gossip::roster::RosterEntry;
use crate::peer::PeerEvent;
use crate::peer::frame::{PeerFrame, roster_frames};
use crate::peer::tests::TestNode;

/// The entry of a node that has left, and so is never dialed.
fn left(node: u128) -> RosterEntry {
    super::roster_entry(NodeId(node), ReplicaEligibility::Left)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_entries_that_changed_are_relayed() {
    let mut fixture = Fixture::start().await;
    let first = left(70);
    let second = left(71);
    let changed = RosterEntry {
        revision: 2,
        ..first.clone()
    };
    for (entries, expected) in [
        ([first, second.clone()], vec![70, 71]),
        ([changed, second], vec![70]),
    ] {
        fixture.send(roster_frames(&entries)).await;
        let relayed = loop {
            // Skips the full roster that was sent when the connection opened.
            let nodes = fixture.rosters.recv().await.unwrap();
            if nodes.contains(&70) {
                break nodes;
            }
        };
        assert_eq!(relayed, expected);
    }
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_is_relayed_to_some_peers_but_not_all() {
    let mut fixture = Fixture::start().await;
    let mut peers = Vec::new();
    for id in 61..=65 {
        peers.push(fixture.connect_peer(id).await);
    }
    fixture.send(roster_frames([&left(70)])).await;
    loop {
        let nodes = fixture.admin.ring().await.unwrap().nodes;
        if nodes.iter().any(|entry| entry.node == 70) {
            break;
        }
    }
    let mut received = Vec::new();
    for peer in &mut peers {
        if received_relay(peer, fixture.owner).await {
            received.push(peer.id.0);
        }
    }
    // The node's own id is random, and far above these.
    assert_eq!(received, [61, 62, 64]);
    fixture.stop().await;
}

/// Whether the peer was sent the entry of node 70 before it requested the full roster.
async fn received_relay(peer: &mut TestNode, node: NodeId) -> bool {
    let wrong_digest = PeerFrame::RosterDigest(0);
    assert!(
        peer.with_network(move |net| net.send(node, &wrong_digest))
            .await
    );
    let mut received = false;
    loop {
        let PeerEvent::Frame { frame, .. } = peer.event().await else {
            continue;
        };
        if let PeerFrame::Roster(nodes) = frame {
            // The full roster: the node itself and node 70.
            if nodes.len() == 2 {
                return received;
            }
            received |= nodes.iter().any(|entry| entry.node.0 == 70);
        }
    }
}

#[test]
fn a_change_reaches_all_nodes_with_a_third_of_the_connections_down() {
    let connected = |node: NodeId| -> BTreeSet<NodeId> {
        let id = node.0;
        let others = (0..100_u128).filter(|other| *other != id && !(other + id).is_multiple_of(3));
        others.map(NodeId).collect()
    };
    let first = NodeId(0);
    let mut informed = BTreeSet::from([first]);
    let mut queue = VecDeque::from([first]);
    let mut frames = 0;
    while let Some(node) = queue.pop_front() {
        for peer in gossip_targets(node, &connected(node)) {
            frames += 1;
            if informed.insert(peer) {
                queue.push_back(peer);
            }
        }
    }
    assert_eq!((informed.len(), frames), (100, 700));
}

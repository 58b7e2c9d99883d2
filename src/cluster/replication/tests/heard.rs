//! What cannot be is refused and counted, and what the ownership is told.

use std::slice;

use super::world::{ME, World, epoch, set, slot};
use crate::cluster::replication::rejection::{AckRejection, AckRejectionCounts};
use crate::cluster::replication::{CommitFanout, ReplicaReport};
use crate::types::{Epoch, NodeId, Position, Replicas, SlotConfig, SlotSet};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);

/// Slot 0 on A, which is in sync, and B, which is not; commits 1 to 3 were sent.
fn world() -> (World, u64) {
    let mut world = World::new();
    world.connect(A);
    world.connect(B);
    world.serve(slot(0), &[A, B], &[A]);
    (0..3).for_each(|_| world.commit(&[slot(0)], 1));
    world.tracker.reports();
    let link = world.replicas[&A].link.unwrap();
    (world, link)
}

fn at(counter: u64, n: u64) -> Position {
    Position {
        epoch: epoch(counter),
        index: n,
    }
}

#[test]
fn what_cannot_be_is_counted_and_moves_nothing() {
    type Forged = fn(&mut World, u64);
    let forged: [(AckRejection, Forged); 8] = [
        (AckRejection::StaleStream, |world, link| {
            world.tracker.on_applied(A, link + 9, 3, &SlotSet::EMPTY);
        }),
        (AckRejection::NeverSent, |world, link| {
            assert!(!world.tracker.on_applied(A, link, 4, &SlotSet::EMPTY));
        }),
        (AckRejection::NotApplied, |world, link| {
            assert!(!world.tracker.on_synced(A, link, 3));
        }),
        (AckRejection::Regressed, |world, link| {
            assert!(world.tracker.on_applied(A, link, 2, &SlotSet::EMPTY));
            assert!(!world.tracker.on_applied(A, link, 1, &SlotSet::EMPTY));
        }),
        (AckRejection::NotServed, |world, link| {
            world.tracker.on_in_sync(A, link, &[(slot(2), at(1, 3))]);
        }),
        (AckRejection::WrongEpoch, |world, link| {
            world.tracker.on_in_sync(A, link, &[(slot(0), at(2, 3))]);
        }),
        (AckRejection::InvalidPosition, |world, link| {
            world.tracker.on_in_sync(A, link, &[(slot(0), at(1, 4))]);
        }),
        (AckRejection::NotSubscribed, |world, _| {
            world.connect(NodeId(3));
            let link = world.replicas[&NodeId(3)].link.unwrap();
            let said = [(slot(0), at(1, 3))];
            world.tracker.on_in_sync(NodeId(3), link, &said);
        }),
    ];
    for (refusal, forge) in forged {
        let (mut world, link) = world();
        forge(&mut world, link);
        assert_eq!(world.tracker.rejections().count(refusal), 1, "{refusal:?}");
        let acknowledged = if refusal == AckRejection::Regressed {
            2
        } else {
            0
        };
        assert_eq!(world.tracker.replicated().appended, acknowledged);
    }
}

#[test]
fn a_promise_of_the_reign_that_has_begun_keeps_nobody_from_it() {
    let (mut world, link) = world();
    world
        .tracker
        .on_stale_epoch(A, link, &[(slot(0), epoch(1))]);
    assert_eq!(world.tracker.rejections(), AckRejectionCounts::default());
    assert_eq!(world.tracker.reports(), []);
    assert!(world.tracker.on_applied(A, link, 3, &SlotSet::EMPTY));
    assert_eq!(world.tracker.replicated().appended, 3);
}

#[test]
fn nothing_is_refused_of_what_replicas_say_when_a_slot_has_moved_away() {
    let (mut world, link) = world();
    let moved = set(&[slot(0)]);
    world.tracker.stop_serving(&moved);
    world
        .tracker
        .on_stale_epoch(A, link, &[(slot(0), epoch(2))]);
    assert!(world.tracker.on_applied(A, link, 3, &moved));
    world.tracker.on_out_of_sync(A, link, &moved);
    assert_eq!(world.tracker.rejections().count(AckRejection::NotServed), 0);
}

#[test]
fn acknowledgements_of_an_old_link_count_for_nothing() {
    let (mut world, link) = world();
    world.connect(A);
    assert!(world.tracker.on_applied(A, link, 3, &SlotSet::EMPTY));
    world.tracker.on_in_sync(A, link, &[(slot(0), at(1, 3))]);
    assert_eq!(world.tracker.replicated().appended, 0);
    assert_eq!(
        world.tracker.rejections().count(AckRejection::StaleStream),
        2
    );
}

#[test]
fn who_says_to_be_in_sync_but_lacks_what_was_sent_before_its_link_is_told() {
    let (mut world, _) = world();
    world.connect(A);
    let link = world.replicas[&A].link.unwrap();
    world.tracker.reports();
    world.tracker.on_in_sync(A, link, &[(slot(0), at(1, 2))]);
    let behind = ReplicaReport::Behind {
        peer: A,
        stream_id: link,
        slots: set(&[slot(0)]),
    };
    assert_eq!(world.tracker.reports(), [behind]);
    world.tracker.on_in_sync(A, link, &[(slot(0), at(1, 3))]);
    let in_sync = ReplicaReport::InSync {
        peer: A,
        slots: set(&[slot(0)]),
    };
    assert_eq!(world.tracker.reports(), [in_sync]);
}

#[test]
fn who_says_to_be_in_sync_but_is_sent_nothing_is_told() {
    let (mut world, _) = world();
    let learner = NodeId(3);
    world.connect(learner);
    let link = world.replicas[&learner].link.unwrap();
    world.tracker.reports();
    let said = [(slot(0), at(1, 3))];
    world.tracker.on_in_sync(learner, link, &said);
    let behind = ReplicaReport::Behind {
        peer: learner,
        stream_id: link,
        slots: set(&[slot(0)]),
    };
    assert_eq!(world.tracker.reports(), [behind]);
}

#[test]
fn a_replica_that_is_in_sync_from_the_first_is_told_as_such() {
    let mut world = World::new();
    world.connect(A);
    world.connect(B);
    let link = world.replicas[&A].link.unwrap();
    // what it says itself comes before the slot is served
    world.tracker.on_in_sync(A, link, &[(slot(0), at(1, 0))]);
    assert_eq!(world.tracker.reports(), []);
    world.serve(slot(0), &[A, B], &[A]);
    let in_sync = ReplicaReport::InSync {
        peer: A,
        slots: set(&[slot(0)]),
    };
    assert_eq!(world.tracker.reports(), [in_sync]);
}

#[test]
fn a_refused_slot_and_a_lost_link_are_told_as_out_of_sync_and_a_promise_as_deaf() {
    let out = ReplicaReport::OutOfSync {
        peer: A,
        slots: set(&[slot(0)]),
    };
    let (mut refusing, link) = world();
    refusing.tracker.on_applied(A, link, 3, &set(&[slot(0)]));
    assert_eq!(refusing.tracker.reports(), slice::from_ref(&out));
    assert_eq!(refusing.tracker.replicated().appended, 0);
    let (mut lost, _) = world();
    lost.lose(A);
    assert_eq!(lost.tracker.reports(), slice::from_ref(&out));
    let (mut deaf, link) = world();
    let promised = Epoch {
        counter: 5,
        node: B,
    };
    deaf.tracker.on_stale_epoch(A, link, &[(slot(0), promised)]);
    let told = ReplicaReport::StaleEpoch {
        peer: A,
        slots: vec![(slot(0), promised)],
    };
    assert_eq!(deaf.tracker.reports(), [out, told]);
}

#[test]
fn a_peer_that_owes_too_much_is_given_up() {
    let (mut world, link) = world();
    let mut parts = CommitFanout::default();
    let mut number = 3;
    while parts.overflowed().is_empty() {
        number += 1;
        world
            .tracker
            .on_commit(number, &[(slot(0), at(1, number))], &mut parts);
    }
    assert_eq!(number, (1 << 16) + 1);
    assert!(parts.overflowed().contains(&(A, link)));
    assert!(world.tracker.peers().all(|peer| !peer.connected));
}

#[test]
fn peers_are_asked_to_sync_once_for_each_number() {
    let (mut world, link) = world();
    let mut ask = Vec::new();
    world.tracker.collect_sync_requests(false, &mut ask);
    assert!(ask.is_empty());
    world.tracker.collect_sync_requests(true, &mut ask);
    assert_eq!(ask.first(), Some(&(A, link, 3)));
    ask.clear();
    world.tracker.collect_sync_requests(true, &mut ask);
    assert!(ask.is_empty());
}

#[test]
fn commits_of_which_nobody_waits_for_a_sync_are_not_told_as_unsynced() {
    let (mut world, link) = world();
    assert!(world.tracker.on_applied(A, link, 3, &SlotSet::EMPTY));
    let unsynced = |world: &World| world.tracker.peers().next().map(|it| it.unsynced);
    assert_eq!(unsynced(&world), Some(0));
    world.tracker.collect_sync_requests(true, &mut Vec::new());
    assert_eq!(unsynced(&world), Some(3));
    assert!(world.tracker.on_synced(A, link, 2));
    assert_eq!(unsynced(&world), Some(1));
}

#[test]
fn a_replica_of_a_reign_that_is_not_chosen_yet_is_in_sync_as_soon_as_it_is() {
    let in_sync = ReplicaReport::InSync {
        peer: A,
        slots: set(&[slot(0)]),
    };
    for (served, followers) in [(epoch(9), set(&[slot(0)])), (epoch(10), SlotSet::EMPTY)] {
        let (mut world, link) = world();
        // It became the reign's before this node was told that it is chosen.
        world.tracker.on_in_sync(A, link, &[(slot(0), at(9, 0))]);
        assert_eq!(
            world.tracker.rejections().count(AckRejection::WrongEpoch),
            0
        );
        let chosen = SlotConfig {
            version: 5,
            epoch: served,
            owner: ME,
            replicas: Replicas::from_nodes(&[ME, A, B]),
        };
        world.tracker.reports();
        world.tracker.start_serving(slot(0), &chosen, &[]);
        assert_eq!(world.tracker.in_sync_slots()[0], (A, followers));
        let told = world.tracker.reports();
        assert_eq!(told.contains(&in_sync), served == epoch(9), "{told:?}");
    }
}

#[test]
fn what_a_replica_said_of_a_coming_reign_ends_with_its_link_or_when_it_takes_it_back() {
    type Ends = fn(&mut World, u64);
    let ends: [Ends; 3] = [
        |world, link| world.tracker.on_out_of_sync(A, link, &set(&[slot(0)])),
        |world, link| {
            world
                .tracker
                .on_stale_epoch(A, link, &[(slot(0), epoch(10))])
        },
        |world, _| world.connect(A),
    ];
    for end in ends {
        let (mut world, link) = world();
        world.tracker.on_in_sync(A, link, &[(slot(0), at(9, 0))]);
        end(&mut world, link);
        let chosen = SlotConfig {
            version: 5,
            epoch: epoch(9),
            owner: ME,
            replicas: Replicas::from_nodes(&[ME, A, B]),
        };
        world.tracker.start_serving(slot(0), &chosen, &[]);
        assert_eq!(world.tracker.in_sync_slots()[0], (A, SlotSet::EMPTY));
    }
}

#[test]
fn who_follows_what_is_told_until_it_does_not_any_more() {
    let (mut world, link) = world();
    let (some, none) = (set(&[slot(0)]), SlotSet::EMPTY);
    let follows = [(A, some), (B, none.clone())];
    assert_eq!(world.tracker.in_sync_slots(), follows);
    world.tracker.on_disconnected(A, link);
    assert_eq!(
        world.tracker.in_sync_slots(),
        [(A, none.clone()), (B, none)]
    );
}

#[test]
fn a_new_peer_takes_the_place_of_one_that_has_gone_unless_a_served_slot_names_it() {
    let (mut world, _) = world();
    world.lose(B);
    let (gone, new) = (NodeId(3), NodeId(4));
    world.connect(gone);
    world.lose(gone);
    world.connect(new);
    let nodes = |world: &World| -> Vec<NodeId> {
        let peers = world.tracker.peers();
        peers.map(|peer| peer.node).collect()
    };
    assert_eq!(nodes(&world), [A, B, new]);
    world.connect(gone);
    assert_eq!(nodes(&world), [A, B, new, gone]);
    world.commit(&[slot(0)], 1);
    world.settle();
    assert_eq!(world.tracker.replicated().synced, world.number);
}

#[test]
fn a_learner_gets_commits_and_its_acknowledgements_do_not_count() {
    let (mut world, _) = world();
    world.connect(NodeId(3));
    let link = world.replicas[&NodeId(3)].link.unwrap();
    world.begin_copy(NodeId(3), slot(0));
    world.end_copy(NodeId(3));
    world.commit(&[slot(0)], 1);
    while world.deliver(NodeId(3)) {}
    while world.hear(NodeId(3)) {}
    let told = world.tracker.reports();
    let in_sync = ReplicaReport::InSync {
        peer: NodeId(3),
        slots: set(&[slot(0)]),
    };
    assert_eq!(told, [in_sync]);
    assert_eq!(world.tracker.replicated().appended, 0);
    assert_eq!(
        world.tracker.subscribed_slots(NodeId(3), link),
        [(slot(0), epoch(1))]
    );
}

#[test]
fn a_candidate_that_gets_no_commits_may_promise_what_it_likes() {
    let (mut world, _) = world();
    world.connect(NodeId(3));
    let link = world.replicas[&NodeId(3)].link.unwrap();
    world
        .tracker
        .on_stale_epoch(NodeId(3), link, &[(slot(0), epoch(2))]);
    assert_eq!(world.tracker.rejections(), AckRejectionCounts::default());
    assert_eq!(world.tracker.reports(), []);
}

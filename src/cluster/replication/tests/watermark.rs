//! A commit is durable only once it is on a quorum, and none stays pending once the faults stop.

use proptest::collection::vec;
use proptest::prelude::*;
use ratelimit_core::types::{DurabilityLevel, NodeId};
use ratelimit_engine::CommitStatus;

use super::world::{ME, PEERS, World, slot};

#[derive(Debug, Clone)]
enum Op {
    Serve(u16, u8, u8),
    Stop(u16),
    Commit(u8, u64),
    Connect(u128),
    Disconnect(u128),
    Deliver(u128),
    Sync(u128),
    DeliverReply(u128),
    BeginCatchUp(u128, u16),
    FinishCatchUp(u128),
    Freeze(u128, u16),
    AdvanceTime(u64),
    Forge(u128, u64, u64),
}

fn op() -> impl Strategy<Value = Op> {
    let peer = 1..=PEERS;
    let slot_number = 0..3u16;
    prop_oneof![
        2 => (slot_number.clone(), 0..16u8, 0..16u8).prop_map(|(s, c, b)| Op::Serve(s, c, b)),
        1 => slot_number.clone().prop_map(Op::Stop),
        10 => (0..8u8, 1..3u64).prop_map(|(slots, seq_step)| Op::Commit(slots, seq_step)),
        2 => peer.clone().prop_map(Op::Connect),
        1 => peer.clone().prop_map(Op::Disconnect),
        10 => peer.clone().prop_map(Op::Deliver),
        3 => peer.clone().prop_map(Op::Sync),
        12 => peer.clone().prop_map(Op::DeliverReply),
        4 => (peer.clone(), slot_number.clone()).prop_map(|(p, s)| Op::BeginCatchUp(p, s)),
        4 => peer.clone().prop_map(Op::FinishCatchUp),
        1 => (peer.clone(), slot_number).prop_map(|(p, s)| Op::Freeze(p, s)),
        2 => (0..400u64).prop_map(Op::AdvanceTime),
        1 => (peer, 1..5u64, 1..50u64).prop_map(|(p, stream_id, n)| Op::Forge(p, stream_id, n)),
    ]
}

/// The peers selected by the bits of `mask`.
fn nodes(mask: u8) -> Vec<NodeId> {
    let bits = (0..PEERS).filter(|bit| mask & (1 << bit) != 0);
    bits.map(|bit| NodeId(bit + 1)).collect()
}

fn run(world: &mut World, op: &Op) {
    match *op {
        Op::Serve(slot_number, replicas, adopters) => {
            let replicas = nodes(replicas);
            let is_connected = |peer: &NodeId| world.replicas[peer].stream_id.is_some();
            let adopters: Vec<NodeId> = nodes(adopters)
                .into_iter()
                .filter(|peer| replicas.contains(peer) && is_connected(peer))
                .collect();
            world.serve(slot(slot_number), &replicas, &adopters);
        }
        Op::Stop(slot_number) => world.stop(slot(slot_number)),
        Op::Commit(slots, seq_step) => {
            let slot_number = (0..3u16).filter(|n| slots & (1 << n) != 0).map(slot);
            world.commit(&slot_number.collect::<Vec<_>>(), seq_step);
        }
        Op::Connect(peer) => world.connect(NodeId(peer)),
        Op::Disconnect(peer) => world.disconnect(NodeId(peer)),
        Op::Deliver(peer) => {
            world.deliver(NodeId(peer));
        }
        Op::Sync(peer) => world.sync(NodeId(peer)),
        Op::DeliverReply(peer) => {
            world.deliver_reply(NodeId(peer));
        }
        Op::BeginCatchUp(peer, slot_number) => {
            world.begin_catch_up(NodeId(peer), slot(slot_number));
        }
        Op::FinishCatchUp(peer) => world.finish_catch_up(NodeId(peer)),
        Op::Freeze(peer, slot_number) => world.freeze(NodeId(peer), slot(slot_number)),
        Op::AdvanceTime(ms) => world.advance_time(ms),
        Op::Forge(peer, stream_id, seq_step) => {
            let peer = NodeId(peer);
            let through = world.seq + seq_step;
            let stream_id = world.replicas[&peer].stream_id.unwrap_or(stream_id);
            let marks = [0, 1, 2].map(|n| world.settled(slot(n)));
            world
                .tracker
                .on_applied(peer, stream_id, through, &super::world::set(&[]));
            world.tracker.on_synced(peer, stream_id, through);
            world.tracker.on_synced(NodeId(9), stream_id, 1);
            world.tracker.on_synced(ME, stream_id, 1);
            assert_eq!([0, 1, 2].map(|n| world.settled(slot(n))), marks);
        }
    }
}

fn explore(ops: &[Op]) {
    let mut world = World::new();
    for op in ops {
        run(&mut world, op);
        world.check();
    }
    world.settle();
    for marks in [0, 1, 2].map(|n| world.settled(slot(n))) {
        assert_eq!((marks.appended, marks.synced), (world.seq, world.seq));
    }
    // New commits are not in doubt, and reach a quorum too.
    let slots: Vec<_> = world.serving.keys().copied().collect();
    world.commit(&slots, 1);
    world.settle();
    assert!(world.tracker.slots_without_quorum().is_empty());
    for slot in slots {
        for level in [DurabilityLevel::Appended, DurabilityLevel::Synced] {
            let status = world.tracker.status(slot, world.seq, level);
            assert_eq!(status, CommitStatus::Durable);
        }
    }
}

proptest! {
    #[test]
    fn only_commits_that_are_on_a_quorum_are_durable(ops in vec(op(), 1..150)) {
        explore(&ops);
    }
}

#[test]
fn a_commit_is_replicated_once_one_of_two_replicas_has_it() {
    let mut world = World::new();
    let peers = [NodeId(1), NodeId(2)];
    for peer in peers {
        world.connect(peer);
    }
    world.serve(slot(0), &peers, &peers);
    world.commit(&[slot(0)], 1);
    assert_eq!(world.settled(slot(0)).appended, 0);
    world.deliver(NodeId(2));
    world.deliver_reply(NodeId(2));
    let marks = world.settled(slot(0));
    assert_eq!((marks.appended, marks.synced), (1, 0));
    world.sync(NodeId(2));
    world.deliver_reply(NodeId(2));
    assert_eq!(world.settled(slot(0)).synced, 1);
}

#[test]
fn a_quorum_without_the_owner_needs_both_replicas_to_sync() {
    let mut world = World::new();
    let peers = [NodeId(1), NodeId(2)];
    for peer in peers {
        world.connect(peer);
    }
    assert_eq!(world.tracker.synced_elsewhere(), 0, "nothing is served");
    world.serve(slot(0), &peers, &peers);
    world.commit(&[slot(0)], 1);
    for (peer, synced) in [(NodeId(1), 0), (NodeId(2), u64::MAX)] {
        world.deliver(peer);
        world.sync(peer);
        while world.deliver_reply(peer) {}
        assert_eq!(world.tracker.synced_elsewhere(), synced, "after {peer}");
    }
    world.disconnect(NodeId(2));
    assert_eq!(
        world.tracker.synced_elsewhere(),
        0,
        "only one replica is left"
    );
}

#[test]
fn a_sequence_number_between_two_commits_belongs_to_the_later_one() {
    let mut world = World::new();
    world.connect(NodeId(1));
    world.serve(slot(0), &[NodeId(1)], &[NodeId(1)]);
    world.commit(&[slot(0)], 1);
    world.settle();
    assert_eq!(world.settled(slot(0)).appended, 1);
    // Numbers 2 and 3 went to records replicated from other owners.
    world.commit(&[slot(0)], 3);
    assert_eq!(world.settled(slot(0)).appended, 1);
    world.settle();
    assert_eq!(world.settled(slot(0)).appended, 4);
}

fn status(world: &World, slot_number: u16, seq: u64) -> CommitStatus {
    world
        .tracker
        .status(slot(slot_number), seq, DurabilityLevel::Appended)
}

#[test]
fn a_slot_without_quorum_does_not_hold_back_other_slots() {
    use CommitStatus::{Durable, InDoubt, Pending};
    let mut world = World::new();
    let [a, b, c] = [1, 2, 3].map(NodeId);
    for peer in [a, b, c] {
        world.connect(peer);
    }
    world.serve(slot(0), &[a, b], &[a, b]);
    world.serve(slot(1), &[a, c], &[a, c]);
    world.serve(slot(2), &[], &[]);
    world.commit(&[slot(0), slot(1), slot(2)], 1);
    world.deliver(c);
    world.deliver_reply(c);
    let statuses = |world: &World| [0, 1, 2].map(|n| status(world, n, 1));
    assert_eq!(statuses(&world), [Pending, Durable, Durable]);
    for peer in [a, b] {
        world.disconnect(peer);
    }
    world.advance_time(0);
    world.advance_time(500);
    assert_eq!(statuses(&world), [Pending, Durable, Durable]);
    world.advance_time(1);
    assert_eq!(statuses(&world), [InDoubt, Durable, Durable]);
    world.settle();
    assert_eq!(
        statuses(&world),
        [Durable; 3],
        "the replicas have caught up"
    );
}

#[test]
fn commits_stay_in_doubt_if_their_slot_is_frozen_before_they_reach_a_quorum() {
    use CommitStatus::{Durable, InDoubt};
    let mut world = World::new();
    let peers = [NodeId(1), NodeId(2)];
    for peer in peers {
        world.connect(peer);
    }
    world.serve(slot(0), &peers, &peers);
    world.commit(&[slot(0)], 1);
    world.stop(slot(0));
    assert_eq!([1, 2, 3].map(|seq| status(&world, 0, seq)), [InDoubt; 3]);
    world.serve(slot(0), &peers, &peers);
    world.commit(&[slot(0)], 1);
    world.settle();
    let statuses = [1, 2, 3].map(|seq| status(&world, 0, seq));
    assert_eq!(statuses, [InDoubt, InDoubt, Durable]);
}

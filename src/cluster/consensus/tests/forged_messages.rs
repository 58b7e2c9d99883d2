//! Forged messages between replicas are ignored, counted if no correct peer can have sent them, and
//! change nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use ratelimit_core::types::{Epoch, NodeId, Position, Slot, SlotPosition, SlotSet, SlotTime};

use super::harness::{ALL, World, epoch, node, settled_cluster, slot, slots};
use crate::consensus::{
    AcceptorState, ConsensusEffect, ConsensusEvent, ConsensusMessage, IgnoreReason,
};

/// A node's acceptor states, served slots and followed epochs.
type Snapshot = (Vec<AcceptorState>, Vec<u16>, BTreeMap<Slot, Epoch>);

fn snapshot(world: &World, n: u128) -> Snapshot {
    let node = world.node(n);
    let acceptor_states = Slot::all().map(|slot| node.consensus.acceptor_state(slot));
    (
        acceptor_states.collect(),
        node.serves(),
        node.following.clone(),
    )
}

/// Delivers a message and returns the resulting effects, except timers.
fn deliver(
    world: &mut World,
    (from, to): (u128, u128),
    message: ConsensusMessage,
) -> Vec<ConsensusEffect> {
    let start = world.node(to).log.len();
    let from = NodeId(from);
    world.event(to, ConsensusEvent::Received { from, message });
    let effects = world.node(to).log[start..].iter();
    let effects = effects.filter(|effect| !matches!(effect, ConsensusEffect::WakeAt(_)));
    effects.cloned().collect()
}

/// Asserts that each message is counted under its reason and has no effect.
fn assert_ignored(world: &mut World, cases: Vec<(u128, u128, ConsensusMessage, IgnoreReason)>) {
    for (from, to, message, reason) in cases {
        let name = format!("{message:?} from {from} to {to}");
        let before = snapshot(world, to);
        let counted = world.node(to).consensus.ignored().count(reason);
        assert_eq!(deliver(world, (from, to), message), [], "{name}");
        let now = world.node(to).consensus.ignored().count(reason);
        assert_eq!(now, counted + 1, "{name}: {reason:?}");
        assert!(snapshot(world, to) == before, "{name}");
    }
}

fn current_epoch(world: &World) -> Epoch {
    world.node(1).consensus.chosen(slot(0)).unwrap().epoch
}

fn adopt_epoch(ballot: Epoch, number: u16, position: Position) -> ConsensusMessage {
    let clock = SlotTime::ZERO;
    let slot = slot(number);
    let slots = vec![SlotPosition {
        slot,
        position,
        clock,
    }];
    ConsensusMessage::AdoptEpoch { ballot, slots }
}

fn epoch_adopted(ballot: Epoch, numbers: &[u16]) -> ConsensusMessage {
    ConsensusMessage::EpochAdopted {
        ballot,
        slots: slots(numbers),
        rejected: SlotSet::EMPTY,
    }
}

#[test]
fn adopt_epoch_with_an_invalid_ballot_is_ignored() {
    let mut world = settled_cluster(4);
    let position = world.node(2).data[&slot(0)].position;
    let cases = vec![
        (
            1,
            2,
            adopt_epoch(epoch(90, 3), 0, position),
            IgnoreReason::ForeignBallot,
        ),
        (
            3,
            2,
            adopt_epoch(epoch(u64::MAX, 3), 0, position),
            IgnoreReason::ImplausibleCounter,
        ),
        (
            2,
            2,
            adopt_epoch(epoch(90, 2), 0, position),
            IgnoreReason::FromSelf,
        ),
    ];
    assert_ignored(&mut world, cases);
    world.check_settled();
}

#[test]
fn an_impossible_adoption_is_rejected_and_changes_nothing() {
    let mut world = settled_cluster(4);
    let position = world.node(2).data[&slot(0)].position;
    let current = current_epoch(&world);
    let above = epoch(current.counter + 9, 3);
    let beyond = Position {
        epoch: above,
        index: 0,
    };
    for (name, ballot, number, position) in [
        ("below the promise", epoch(1, 3), 0, position),
        ("slot not held", above, 100, position),
        ("position after the ballot", above, 0, beyond),
    ] {
        let before = snapshot(&world, 2);
        let reply = ConsensusEffect::Send {
            to: node(3),
            message: ConsensusMessage::EpochAdopted {
                ballot,
                slots: SlotSet::EMPTY,
                rejected: slots(&[number]),
            },
        };
        let effects = deliver(&mut world, (3, 2), adopt_epoch(ballot, number, position));
        assert_eq!(effects, [reply], "{name}");
        assert!(snapshot(&world, 2) == before, "{name}");
    }
    world.run_for(Duration::from_secs(1));
    world.check_settled();
    assert_eq!(current_epoch(&world), current);
}

#[test]
fn an_unsolicited_epoch_adopted_is_ignored() {
    let mut world = settled_cluster(4);
    let current = current_epoch(&world);
    let cases = vec![
        (
            2,
            1,
            epoch_adopted(epoch(90, 2), &[0]),
            IgnoreReason::ForeignBallot,
        ),
        (
            2,
            1,
            epoch_adopted(epoch(90, 1), &[0]),
            IgnoreReason::Unsolicited,
        ),
        (
            2,
            1,
            epoch_adopted(epoch(1, 1), &[0]),
            IgnoreReason::Unsolicited,
        ),
        // The right epoch, but node 1 does not serve the slot.
        (
            2,
            1,
            epoch_adopted(current, &[100]),
            IgnoreReason::Unsolicited,
        ),
        (
            1,
            2,
            epoch_adopted(epoch(90, 2), &[0]),
            IgnoreReason::Unsolicited,
        ),
        (1, 1, epoch_adopted(current, &[0]), IgnoreReason::FromSelf),
    ];
    assert_ignored(&mut world, cases);
    world.check_settled();
}

#[test]
fn nodes_that_were_not_asked_to_adopt_do_not_count_towards_the_quorum() {
    let mut world = settled_cluster(4);
    world.target_all(&ALL, &[1, 2, 4]);
    // Run until the owner has installed and waits for a quorum of the new replicas.
    let last_adoption = |world: &World| {
        let as_adoption = |effect: &ConsensusEffect| {
            let ConsensusEffect::Send { message, .. } = effect else {
                return None;
            };
            let ConsensusMessage::AdoptEpoch { ballot, slots } = message else {
                return None;
            };
            Some((*ballot, slots.first()?.slot))
        };
        world.node(1).log.iter().rev().find_map(as_adoption)
    };
    let last = last_adoption(&world);
    let mut now = last;
    for _ in 0..10_000 {
        now = last_adoption(&world);
        if now != last {
            break;
        }
        if !world.micro_step() {
            world.tick(1);
        }
    }
    let (ballot, slot) = now.filter(|_| now != last).unwrap();
    // Node 3 is not in the new replica set, so it was not asked.
    let cases = vec![(
        3,
        1,
        epoch_adopted(ballot, &[slot.number()]),
        IgnoreReason::Unsolicited,
    )];
    assert_ignored(&mut world, cases);
    world.run_for(Duration::from_secs(8));
    world.check_settled();
}

#[test]
fn an_unsolicited_pre_vote_reply_is_ignored() {
    let mut world = settled_cluster(4);
    let reply = |owner, owner_alive| ConsensusMessage::PreVoteReply {
        owner: node(owner),
        owner_alive,
    };
    let cases = [false, true].map(|owner_alive| {
        vec![
            // The owner is healthy.
            (3, 2, reply(1, owner_alive), IgnoreReason::Unsolicited),
            // A node that owns nothing, and an unknown node.
            (3, 2, reply(4, owner_alive), IgnoreReason::Unsolicited),
            (3, 2, reply(99, owner_alive), IgnoreReason::Unsolicited),
            (2, 2, reply(1, owner_alive), IgnoreReason::FromSelf),
        ]
    });
    for cases in cases {
        assert_ignored(&mut world, cases);
    }
    world.check_settled();
}

#[test]
fn an_unsolicited_pre_vote_reply_does_not_prevent_failover() {
    let mut world = settled_cluster(4);
    world.crash(1);
    world.disconnect(2, 4);
    for _ in 0..40 {
        world.tick(1);
        world.run();
        let reply = ConsensusMessage::PreVoteReply {
            owner: node(1),
            owner_alive: true,
        };
        // Node 4 is disconnected, so it was not asked.
        if world.node(2).serves().is_empty() {
            let cases = vec![(4, 2, reply, IgnoreReason::Unsolicited)];
            assert_ignored(&mut world, cases);
        }
    }
    assert_eq!(world.node(2).serves(), ALL);
}

//! What replicas tell each other, forged: it is refused, counted where it cannot be honest, and changes
//! nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use super::super::IgnoreReason;
use super::super::event::{ConsensusEffect, ConsensusEvent};
use super::super::message::ConsensusMessage;
use super::replicated::{ALL, at_rest};
use super::world::{World, epoch, node, slot, slots};
use crate::cluster::consensus::state::AcceptorState;
use crate::types::{Epoch, NodeId, Position, Slot, SlotPosition, SlotSet, SlotTime};

/// A node's registers, what it serves, and what it follows.
type Stands = (Vec<AcceptorState>, Vec<u16>, BTreeMap<Slot, Epoch>);

fn stands(world: &World, n: u128) -> Stands {
    let it = world.at(n);
    let registers = Slot::all().map(|slot| it.life.acceptor_state(slot));
    (registers.collect(), it.serves(), it.following.clone())
}

/// Tells node `to` something; what it wants done about that.
fn tell(
    world: &mut World,
    (from, to): (u128, u128),
    message: ConsensusMessage,
) -> Vec<ConsensusEffect> {
    let begun = world.at(to).log.len();
    let from = NodeId(from);
    world.event(to, ConsensusEvent::Received { from, message });
    let effects = world.at(to).log[begun..].iter();
    let effects = effects.filter(|it| !matches!(it, ConsensusEffect::WakeAt(_)));
    effects.cloned().collect()
}

/// Each of these is counted as its kind, and nothing follows from it.
fn refused(world: &mut World, cases: Vec<(u128, u128, ConsensusMessage, IgnoreReason)>) {
    for (from, to, message, refusal) in cases {
        let name = format!("{message:?} from {from} to {to}");
        let before = stands(world, to);
        let counted = world.at(to).life.ignored().count(refusal);
        assert_eq!(tell(world, (from, to), message), [], "{name}");
        let now = world.at(to).life.ignored().count(refusal);
        assert_eq!(now, counted + 1, "{name}: {refusal:?}");
        assert!(stands(world, to) == before, "{name}");
    }
}

fn reign(world: &World) -> Epoch {
    world.at(1).life.chosen(slot(0)).unwrap().epoch
}

fn become_at(ballot: Epoch, of: u16, at: Position) -> ConsensusMessage {
    let clock = SlotTime::ZERO;
    let slot = slot(of);
    let slots = vec![SlotPosition {
        slot,
        position: at,
        clock,
    }];
    ConsensusMessage::AdoptEpoch { ballot, slots }
}

fn became(ballot: Epoch, of: &[u16]) -> ConsensusMessage {
    ConsensusMessage::EpochAdopted {
        ballot,
        slots: slots(of),
        rejected: SlotSet::EMPTY,
    }
}

#[test]
fn nobody_becomes_what_another_has_not_asked_for_itself() {
    let mut world = at_rest(4);
    let at = world.at(2).states[&slot(0)].at;
    let cases = vec![
        (
            1,
            2,
            become_at(epoch(90, 3), 0, at),
            IgnoreReason::ForeignBallot,
        ),
        (
            3,
            2,
            become_at(epoch(u64::MAX, 3), 0, at),
            IgnoreReason::ImplausibleCounter,
        ),
        (2, 2, become_at(epoch(90, 2), 0, at), IgnoreReason::FromSelf),
    ];
    refused(&mut world, cases);
    world.check_settled();
}

#[test]
fn a_state_that_cannot_become_is_told_so_and_stays_as_it_is() {
    let mut world = at_rest(4);
    let at = world.at(2).states[&slot(0)].at;
    let reign = reign(&world);
    let above = epoch(reign.counter + 9, 3);
    let beyond = Position {
        epoch: above,
        index: 0,
    };
    for (name, ballot, of, at) in [
        ("below what is promised", epoch(1, 3), 0, at),
        ("never held here", above, 100, at),
        ("made of what comes later", above, 0, beyond),
    ] {
        let before = stands(&world, 2);
        let answer = ConsensusEffect::Send {
            to: node(3),
            message: ConsensusMessage::EpochAdopted {
                ballot,
                slots: SlotSet::EMPTY,
                rejected: slots(&[of]),
            },
        };
        let effects = tell(&mut world, (3, 2), become_at(ballot, of, at));
        assert_eq!(effects, [answer], "{name}");
        assert!(stands(&world, 2) == before, "{name}");
    }
    world.run_for(Duration::from_secs(1));
    world.check_settled();
    assert_eq!(self::reign(&world), reign);
}

#[test]
fn who_was_not_told_to_become_has_not_become() {
    let mut world = at_rest(4);
    let reign = reign(&world);
    let cases = vec![
        (
            2,
            1,
            became(epoch(90, 2), &[0]),
            IgnoreReason::ForeignBallot,
        ),
        (2, 1, became(epoch(90, 1), &[0]), IgnoreReason::Unsolicited),
        (2, 1, became(epoch(1, 1), &[0]), IgnoreReason::Unsolicited),
        // Of its reign, but it does not serve the slot.
        (2, 1, became(reign, &[100]), IgnoreReason::Unsolicited),
        (1, 2, became(epoch(90, 2), &[0]), IgnoreReason::Unsolicited),
        (1, 1, became(reign, &[0]), IgnoreReason::FromSelf),
    ];
    refused(&mut world, cases);
    world.check_settled();
}

#[test]
fn no_majority_comes_of_those_who_were_not_told() {
    let mut world = at_rest(4);
    world.target_all(&ALL, &[1, 2, 4]);
    // Up to where the owner has installed, and waits for the new majority.
    let told = |world: &World| {
        let told = |it: &ConsensusEffect| {
            let ConsensusEffect::Send { message, .. } = it else {
                return None;
            };
            let ConsensusMessage::AdoptEpoch { ballot, slots } = message else {
                return None;
            };
            Some((*ballot, slots.first()?.slot))
        };
        world.at(1).log.iter().rev().find_map(told)
    };
    let last = told(&world);
    let mut now = last;
    for _ in 0..10_000 {
        now = told(&world);
        if now != last {
            break;
        }
        if !world.micro_step() {
            world.tick(1);
        }
    }
    let (ballot, slot) = now.filter(|_| now != last).unwrap();
    // Node 3 is to leave: it is no part of the new set, and was not told.
    let cases = vec![(
        3,
        1,
        became(ballot, &[slot.number()]),
        IgnoreReason::Unsolicited,
    )];
    refused(&mut world, cases);
    world.run_for(Duration::from_secs(8));
    world.check_settled();
}

#[test]
fn hearsay_that_nobody_asked_for_is_left_aside() {
    let mut world = at_rest(4);
    let heard = |owner, lately| ConsensusMessage::PreVoteReply {
        owner: node(owner),
        owner_alive: lately,
    };
    let cases = [false, true].map(|lately| {
        vec![
            // The owner is well.
            (3, 2, heard(1, lately), IgnoreReason::Unsolicited),
            // No owner of anything here, and nobody at all.
            (3, 2, heard(4, lately), IgnoreReason::Unsolicited),
            (3, 2, heard(99, lately), IgnoreReason::Unsolicited),
            (2, 2, heard(1, lately), IgnoreReason::FromSelf),
        ]
    });
    for cases in cases {
        refused(&mut world, cases);
    }
    world.check_settled();
}

#[test]
fn hearsay_of_those_who_were_not_asked_keeps_nobody_from_taking_over() {
    let mut world = at_rest(4);
    world.crash(1);
    world.cut_between(2, 4);
    for _ in 0..40 {
        world.tick(1);
        world.run();
        let lately = ConsensusMessage::PreVoteReply {
            owner: node(1),
            owner_alive: true,
        };
        // Node 4 has no connection, and so was not asked.
        if world.at(2).serves().is_empty() {
            let cases = vec![(4, 2, lately, IgnoreReason::Unsolicited)];
            refused(&mut world, cases);
        }
    }
    assert_eq!(world.at(2).serves(), ALL);
}

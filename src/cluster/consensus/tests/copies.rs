//! R2: a copy that began before its slot has become the owner's, and ends late, takes nothing back; nor do
//! commits that come late, of an owner that was taken over.

use std::time::Duration;

use super::super::event::{ConsensusEffect, ConsensusEvent};
use super::super::message::ConsensusMessage;
use super::accepted::run_until;
use super::disk::Write;
use super::replicated::at_rest;
use super::world::{World, node, slot, slots};
use crate::types::SlotRecord;

/// Node 2 has just won slot 0, and what it tells node 3 is late. Node 3 has heard of it from node 1, and has
/// asked for a copy, which has the first of two grants. That the copy has ended is to be told.
fn copied_early() -> (World, ConsensusEvent) {
    let mut world = at_rest(3);
    world.target_all(&[0], &[2, 1, 3]);
    run_until(&mut world, |world| {
        world.at(2).serving.contains_key(&slot(0))
    });
    let chosen = world.at(2).life.chosen(slot(0)).unwrap();
    let slot = slot(0);
    let records = vec![SlotRecord { slot, chosen }];
    let (from, message) = (node(1), ConsensusMessage::Chosen { records });
    world.event(3, ConsensusEvent::Received { from, message });
    world.grant();
    let (task, owner, asked) = world.node_mut(node(3)).copies.pop_front().unwrap();
    let slots = world.copy(node(3), owner, &asked);
    assert_eq!(slots[0].position.index, 1);
    world.grant();
    (world, ConsensusEvent::CaughtUp { task, slots })
}

/// The copy ends when node 3 is about to write that its state is the owner's; that is slower than all
/// messages.
fn end_while_becoming(world: &mut World, copied: ConsensusEvent) {
    // The others have nothing left to write.
    world.paused.insert(node(3));
    world.run();
    world.paused.clear();
    run_until(world, |world| {
        let mut writes = world.at(3).writes.iter();
        writes.any(|it| matches!(it, Write::Become(..)))
    });
    world.event(3, copied);
    while world.micro_step_of(1) {}
}

/// Node 3 has both grants, and waits for nothing.
fn check_caught_up(world: &mut World) {
    let state = &world.at(3).states[&slot(0)];
    assert_eq!(state.at.index, 2);
    assert_eq!(state, &world.at(2).states[&slot(0)]);
    assert!(world.at(3).life.is_settled());
    world.run_for(Duration::from_secs(1));
    world.check_settled();
}

#[test]
fn a_copy_that_ends_late_does_not_replace_a_state_that_follows() {
    let (mut world, copied) = copied_early();
    world.run();
    let at = world.at(3).states[&slot(0)].at;
    assert_eq!(at.index, 2, "it became the owner's, and has taken in both");
    world.event(3, copied);
    world.run();
    check_caught_up(&mut world);
}

#[test]
fn a_copy_that_ends_while_the_state_becomes_the_owners_does_not_replace_it() {
    let (mut world, copied) = copied_early();
    end_while_becoming(&mut world, copied);
    check_caught_up(&mut world);
}

#[test]
fn a_state_that_does_not_become_the_owners_after_all_is_copied_anew() {
    let (mut world, copied) = copied_early();
    // It lacks the last commit of the reign before.
    let states = &mut world.node_mut(node(3)).states;
    states.get_mut(&slot(0)).unwrap().at.index -= 1;
    end_while_becoming(&mut world, copied);
    check_caught_up(&mut world);
}

#[test]
fn late_commits_of_an_owner_that_was_taken_over_have_nothing_copied_anew() {
    let mut world = at_rest(3);
    world.paused.insert(node(1));
    world.run_for(Duration::from_secs(3));
    let followed = |world: &World| world.at(3).life.replica_status(slot(0)).followed;
    let reign = followed(&world);
    assert!(reign.is_some_and(|it| it.node == node(2)), "{reign:?}");
    let from = world.at(3).log.len();
    // Node 1 commits once more, and does not hear what has happened.
    world.paused.clear();
    world.grant();
    world.paused.insert(node(1));
    world.run();
    assert_eq!(followed(&world), reign);
    let mut since = world.at(3).log[from..].iter();
    assert!(!since.any(|it| matches!(it, ConsensusEffect::CatchUp { .. })));
}

#[test]
fn late_commits_of_an_owner_that_was_taken_over_spoil_no_copy() {
    let (mut world, copied) = copied_early();
    let (owner, slots) = (node(1), slots(&[0]));
    world.event(3, ConsensusEvent::FellBehind { owner, slots });
    let from = world.at(3).log.len();
    world.event(3, copied);
    let mut since = world.at(3).log[from..].iter();
    assert!(since.any(|it| matches!(it, ConsensusEffect::Install { .. })));
}

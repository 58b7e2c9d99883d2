//! T4: a configuration that some have accepted is finished if it may have been chosen, and never followed
//! as if it had been. It takes three crashes at one change of a slot to see why, which random runs do not
//! bring about.

use std::time::Duration;

use super::super::message::ConsensusMessage;
use super::replicated::{ALL, at_rest};
use super::world::{Said, World, node, slot};
use crate::types::SlotConfig;

/// What a node has accepted of slot 0, on its disk.
fn accepted(world: &World, n: u128) -> Option<SlotConfig> {
    Some(world.at(n).registers[0]?.accepted?.1)
}

fn version(world: &World, n: u128) -> u64 {
    world.at(n).life.acceptor_state(slot(0)).version()
}

pub(super) fn run_until(world: &mut World, done: impl Fn(&World) -> bool) {
    for _ in 0..100_000 {
        if done(world) {
            return;
        }
        if !world.micro_step() {
            world.tick(1);
        }
    }
    panic!("it does not come to that");
}

/// Node 3 alone has accepted one configuration and is down. Nodes 1 and 2 have chosen another of the same
/// version, as node 1 alone knew, which is down now. Node 3 is back.
fn accepted_twice() -> World {
    let mut world = at_rest(3);
    let before = version(&world, 1);
    world.target_all(&ALL, &[3, 1, 2]);
    run_until(&mut world, |world| accepted(world, 3).is_some());
    world.crash(3);
    world.target_all(&ALL, &[1, 2, 3]);
    run_until(&mut world, |world| version(world, 1) > before);
    world.crash(1);
    let owners = [2, 3].map(|n| accepted(&world, n).map(|it| it.owner));
    assert_eq!(owners, [Some(node(1)), Some(node(3))]);
    assert_eq!(version(&world, 2), before);
    world.start(3);
    world
}

#[test]
fn of_two_that_were_accepted_the_one_that_was_chosen_is_finished() {
    let mut world = accepted_twice();
    world.run_for(Duration::from_secs(15));
    world.start(1);
    world.run_for(Duration::from_secs(15));
    world.check_settled();
}

#[test]
#[should_panic(expected = "I4")]
fn who_followed_what_was_accepted_would_choose_another() {
    let mut world = accepted_twice();
    for _ in 0..10_000 {
        // Node 2 asks: node 3 would hear of what was chosen.
        world.messages.retain(|(from, _, said)| {
            *from != node(3) || !matches!(said, Said::Word(ConsensusMessage::Prepare { .. }))
        });
        for (_, _, said) in &mut world.messages {
            if let Said::Word(ConsensusMessage::Promise { slots, .. }) = said {
                for it in slots.iter_mut().filter(|it| it.accepted.is_some()) {
                    it.chosen = it.accepted.take().map(|it| it.1);
                }
            }
        }
        if !world.micro_step() {
            world.tick(1);
        }
    }
}

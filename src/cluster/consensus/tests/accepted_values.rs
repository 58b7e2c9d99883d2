//! Rule T4: an accepted configuration is completed if it may have been chosen, but is never treated
//! as chosen. Showing why takes three crashes during one reconfiguration, which random schedules do
//! not produce.

use std::time::Duration;

use ratelimit_core::types::SlotConfig;

use super::harness::{ALL, Packet, World, node, run_until, settled_cluster, slot};
use crate::consensus::ConsensusMessage;

/// The configuration of slot 0 that node `n` has durably accepted.
fn accepted(world: &World, n: u128) -> Option<SlotConfig> {
    Some(world.node(n).acceptor_states[0]?.accepted?.config)
}

fn version(world: &World, n: u128) -> u64 {
    world.node(n).consensus.acceptor_state(slot(0)).version()
}

/// Only node 3 accepts one configuration, and crashes. Nodes 1 and 2 choose another with the same
/// version; only node 1 learns that, and crashes. Node 3 restarts.
fn accepted_twice() -> World {
    let mut world = settled_cluster(3);
    let before = version(&world, 1);
    world.target_all(&ALL, &[3, 1, 2]);
    run_until(&mut world, |world| accepted(world, 3).is_some());
    world.crash(3);
    world.target_all(&ALL, &[1, 2, 3]);
    run_until(&mut world, |world| version(world, 1) > before);
    world.crash(1);
    let owners = [2, 3].map(|n| accepted(&world, n).map(|config| config.owner));
    assert_eq!(owners, [Some(node(1)), Some(node(3))]);
    assert_eq!(version(&world, 2), before);
    world.start(3);
    world
}

#[test]
fn the_chosen_one_of_two_accepted_configurations_is_completed() {
    let mut world = accepted_twice();
    world.run_for(Duration::from_secs(15));
    world.start(1);
    world.run_for(Duration::from_secs(15));
    world.check_settled();
}

#[test]
#[should_panic(expected = "I4")]
fn treating_accepted_as_chosen_would_choose_two_configurations() {
    let mut world = accepted_twice();
    for _ in 0..10_000 {
        // Make node 2 the proposer: node 3 would learn what was chosen.
        world.messages.retain(|(from, _, packet)| {
            *from != node(3)
                || !matches!(packet, Packet::Consensus(ConsensusMessage::Prepare { .. }))
        });
        for (_, _, packet) in &mut world.messages {
            if let Packet::Consensus(ConsensusMessage::Promise { slots, .. }) = packet {
                for promise in slots
                    .iter_mut()
                    .filter(|promise| promise.accepted.is_some())
                {
                    promise.chosen = promise.accepted.take().map(|vote| vote.config);
                }
            }
        }
        if !world.micro_step() {
            world.tick(1);
        }
    }
}

//! What ends a round's wait for a replica that may have newer data, before the round times out.

use std::time::Duration;

use super::harness::{ALL, World, node, settled_cluster};
use crate::consensus::ConsensusEvent;

/// One of three replicas has lost its data, and node 1 waits for the third.
fn waiting() -> World {
    let mut world = settled_cluster(3);
    world.crash(1);
    world.damage(2);
    world.crash(3);
    world.start(1);
    world.start(2);
    world.run_for(Duration::from_secs(1));
    assert!(
        !world.node(1).consensus.progress().is_empty(),
        "a round should be running"
    );
    assert_eq!(world.node(1).serves(), [0u16; 0]);
    world
}

#[test]
fn a_round_continues_as_soon_as_the_missing_replica_is_removed() {
    let mut world = waiting();
    let nodes = [node(3)].into();
    world.event(1, ConsensusEvent::NodesRemoved { nodes });
    world.run();
    assert_eq!(world.node(1).serves(), ALL);
}

#[test]
fn a_replica_that_disconnects_before_replying_is_asked_again() {
    let mut world = waiting();
    // Node 3 is asked as soon as it connects.
    world.start(3);
    world.disconnect(1, 3);
    world.connect(node(1), node(3));
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.node(1).serves(), ALL);
}

#[test]
fn after_a_power_loss_no_round_starts_until_all_replicas_are_up() {
    let mut world = settled_cluster(3);
    for n in 1..=3 {
        let replica = world.node_mut(node(n));
        replica.synced = replica.data.clone();
        world.lose_power(n);
    }
    world.start(1);
    world.start(2);
    for _ in 0..40 {
        world.run_for(Duration::from_millis(200));
        for n in [1, 2] {
            assert!(
                world.node(n).consensus.progress().is_empty(),
                "a round would stop the slot clocks"
            );
        }
    }
    world.start(3);
    world.run_for(Duration::from_secs(15));
    world.check_settled();
}

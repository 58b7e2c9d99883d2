//! Forced recovery, after the operator declares a node lost.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each test matches only the effects that it is about"
)]

use std::time::Duration;

use ratelimit_engine::slots::SlotSource;

use super::harness::{ALL, World, node, settled_cluster, slot};
use crate::consensus::machine::SlotRole;
use crate::consensus::{ConsensusEffect, ConsensusEvent, IgnoreReason};

/// Tells node `at` that the `removed` nodes are gone, and asks it to recover all slots.
fn force_recover(world: &mut World, at: u128, removed: &[u128]) {
    let nodes = removed.iter().copied().map(node).collect();
    world.event(at, ConsensusEvent::NodesRemoved { nodes });
    let slots = ALL.into_iter().map(slot).collect();
    world.event(at, ConsensusEvent::ForceRecover { slots });
}

fn with_crashed_owner() -> World {
    let mut world = World::new(3);
    world.run_for(Duration::from_millis(400));
    world.crash(1);
    world.target(&[0, 1, 2, 3], 2);
    world.target(&[4, 5], 3);
    world.run_for(Duration::from_secs(3));
    assert_eq!(
        world.node(2).serves(),
        [0u16; 0],
        "an unreachable node must keep its slots"
    );
    world
}

#[test]
fn the_slots_of_a_lost_node_start_empty_and_move_to_their_targets() {
    let mut world = with_crashed_owner();
    force_recover(&mut world, 2, &[1]);
    assert_eq!(
        world.node(2).serves(),
        [0u16; 0],
        "it must be persisted first"
    );
    world.run_for(Duration::from_secs(4));
    assert_eq!(world.node(2).serves(), [0, 1, 2, 3]);
    assert_eq!(world.node(3).serves(), [4, 5]);
    let installs = world.node(2).log.iter().filter_map(|effect| match effect {
        ConsensusEffect::Install { slots, .. } => Some(slots),
        _ => None,
    });
    let sources: Vec<&SlotSource> = installs.flatten().map(|install| &install.source).collect();
    assert_eq!(
        sources,
        [&SlotSource::Lost; 6],
        "the slots must start empty and quarantined"
    );
}

#[test]
fn the_recovering_node_takes_all_slots_regardless_of_targets() {
    let mut world = with_crashed_owner();
    world.target(&[0, 1, 2, 3, 4, 5], 3);
    force_recover(&mut world, 2, &[1]);
    world.run();
    assert_eq!(world.node(2).serves(), [0, 1, 2, 3, 4, 5]);
    assert_eq!(
        world.node(3).serves(),
        [0u16; 0],
        "node 3 was not asked to recover"
    );
    world.run_for(Duration::from_secs(4));
    assert_eq!(world.node(3).serves(), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn one_of_two_concurrent_recoveries_yields() {
    let mut world = with_crashed_owner();
    // Both serve until they hear from each other.
    world.allow_two_servers = true;
    for n in [2, 3] {
        force_recover(&mut world, n, &[1]);
    }
    world.run_for(Duration::from_secs(4));
    assert_eq!(world.node(2).serves(), [0, 1, 2, 3]);
    assert_eq!(world.node(3).serves(), [4, 5]);
}

#[test]
fn a_node_declared_lost_steps_down_when_it_returns() {
    let mut world = with_crashed_owner();
    force_recover(&mut world, 2, &[1]);
    world.run_for(Duration::from_secs(1));
    world.start_unchecked(1);
    world.run();
    assert_eq!(world.node(1).serves(), [0u16; 0]);
    assert_eq!(
        world.node(1).consensus.role(slot(0)),
        SlotRole::Remote { owner: node(2) }
    );
}

#[test]
fn a_connected_node_cannot_be_declared_lost() {
    let mut world = World::new(2);
    world.run();
    world.target(&[0], 2);
    force_recover(&mut world, 2, &[1]);
    world.run();
    assert_eq!(world.node(2).serves(), [0u16; 0]);
    assert_eq!(
        world
            .node(2)
            .consensus
            .ignored()
            .count(IgnoreReason::NodeAlive),
        6,
        "once for each slot"
    );
}

#[test]
fn a_recovery_that_crashes_before_persisting_must_be_repeated() {
    let mut world = with_crashed_owner();
    force_recover(&mut world, 2, &[1]);
    world.crash(2);
    world.start(2);
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.node(2).serves(), [0u16; 0]);
    assert_eq!(
        world.node(3).consensus.chosen(slot(0)).unwrap().owner,
        node(1)
    );
    force_recover(&mut world, 2, &[1]);
    world.run_for(Duration::from_secs(4));
    assert_eq!(world.node(2).serves(), [0, 1, 2, 3]);
}

#[test]
fn replicated_slots_start_empty_only_when_all_replicas_are_lost() {
    let mut world = World::replicated_among(4);
    world.connect_all();
    world.retarget();
    world.run_for(Duration::from_secs(3));
    for n in 1..=3 {
        world.crash(n);
    }
    world.target_all(&[0, 1, 2, 3, 4, 5], &[4]);
    for lost in 1..=3 {
        assert_eq!(world.node(4).serves(), [0u16; 0]);
        force_recover(&mut world, 4, &[1, 2, 3][..lost]);
        world.run_for(Duration::from_secs(1));
    }
    assert_eq!(world.node(4).serves(), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn the_only_survivor_of_a_power_loss_can_recover_and_restart() {
    let mut world = settled_cluster(3);
    (1..=3).for_each(|n| world.lose_power(n));
    world.start(1);
    world.target_all(&ALL, &[1]);
    force_recover(&mut world, 1, &[2, 3]);
    while !world.node(1).acceptor_states[0].unwrap().is_complete() {
        assert!(world.micro_step());
    }
    world.crash(1);
    world.start(1);
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.node(1).serves(), ALL);
}

#[test]
fn either_of_two_replicas_recovers_only_once_the_other_is_removed() {
    for (survivor, lost) in [(1, 2), (2, 1)] {
        let mut world = settled_cluster(3);
        world.crash(3);
        world.target_all(&ALL, &[1, 2]);
        force_recover(&mut world, survivor, &[3]);
        world.run_for(Duration::from_secs(4));
        let replicas = |world: &World| {
            let chosen = world.node(survivor).consensus.chosen(slot(0));
            chosen.unwrap().replicas.as_slice().to_vec()
        };
        assert_eq!(replicas(&world), [node(1), node(2)]);

        world.crash(lost);
        force_recover(&mut world, survivor, &[3]);
        world.run_for(Duration::from_secs(4));
        assert_eq!(replicas(&world).len(), 2, "one of two is not a quorum");

        force_recover(&mut world, survivor, &[3, lost]);
        world.run_for(Duration::from_secs(1));
        assert_eq!(replicas(&world), [node(survivor)]);
        assert_eq!(world.node(survivor).serves(), ALL);
    }
}

#[test]
fn only_the_node_with_the_last_copy_recovers_a_slot() {
    let mut world = World::replicated_among(4);
    world.connect_all();
    world.retarget();
    world.run_for(Duration::from_secs(3));
    world.crash(1);
    world.crash(2);
    force_recover(&mut world, 4, &[1, 2]);
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.node(4).serves(), [0u16; 0]);

    force_recover(&mut world, 3, &[1, 2]);
    world.run();
    assert_eq!(world.node(3).serves(), ALL);
}

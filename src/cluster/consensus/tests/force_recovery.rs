//! Forced recovery, after the operator declares a node lost.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each test matches only the effects that it is about"
)]

use std::time::Duration;

use ratelimit_core::types::{MonoTime, Replicas, SlotConfig, SlotRecord};
use ratelimit_engine::slots::SlotSource;

use super::harness::{ALL, World, epoch, node, settled_cluster, slot};
use crate::consensus::machine::SlotRole;
use crate::consensus::{
    Consensus, ConsensusConfig, ConsensusEffect, ConsensusEvent, ConsensusMessage, IgnoreReason,
};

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
    world.event(2, ConsensusEvent::ForceRecover { lost: node(1) });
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
    world.event(2, ConsensusEvent::ForceRecover { lost: node(1) });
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
        world.event(n, ConsensusEvent::ForceRecover { lost: node(1) });
    }
    world.run_for(Duration::from_secs(4));
    assert_eq!(world.node(2).serves(), [0, 1, 2, 3]);
    assert_eq!(world.node(3).serves(), [4, 5]);
}

#[test]
fn a_node_declared_lost_steps_down_when_it_returns() {
    let mut world = with_crashed_owner();
    world.event(2, ConsensusEvent::ForceRecover { lost: node(1) });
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
    for lost in [1, 2] {
        world.event(2, ConsensusEvent::ForceRecover { lost: node(lost) });
    }
    world.run();
    assert_eq!(world.node(2).serves(), [0u16; 0]);
    assert_eq!(
        world
            .node(2)
            .consensus
            .ignored()
            .count(IgnoreReason::NodeAlive),
        2
    );
}

#[test]
fn a_recovery_that_crashes_before_persisting_must_be_repeated() {
    let mut world = with_crashed_owner();
    world.event(2, ConsensusEvent::ForceRecover { lost: node(1) });
    world.crash(2);
    world.start(2);
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.node(2).serves(), [0u16; 0]);
    assert_eq!(
        world.node(3).consensus.chosen(slot(0)).unwrap().owner,
        node(1)
    );
    world.event(2, ConsensusEvent::ForceRecover { lost: node(1) });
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
        world.event(4, ConsensusEvent::ForceRecover { lost: node(lost) });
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
    for lost in [2, 3] {
        world.event(1, ConsensusEvent::ForceRecover { lost: node(lost) });
    }
    while !world.node(1).acceptor_states[0].unwrap().is_complete() {
        assert!(world.micro_step());
    }
    world.crash(1);
    world.start(1);
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.node(1).serves(), ALL);
}

#[test]
fn any_number_of_nodes_can_be_declared_lost_in_turn() {
    let mut consensus = Consensus::new(node(1), Vec::new(), ConsensusConfig::default(), 1);
    let owners = (0..1100).map(|number| (slot(number), u128::from(number) + 2));
    let records = owners.clone().map(|(slot, n)| SlotRecord {
        slot,
        chosen: SlotConfig {
            version: 1,
            epoch: epoch(1, n),
            owner: node(n),
            replicas: Replicas::single(node(n)),
        },
    });
    let from = node(2);
    let records = records.collect();
    let message = ConsensusMessage::Chosen { records };
    let now = MonoTime::from_ns(1);
    consensus.step(now, ConsensusEvent::Received { from, message });
    for (slot, n) in owners {
        let effects = consensus.step(now, ConsensusEvent::ForceRecover { lost: node(n) });
        let task = effects.iter().find_map(|effect| match effect {
            ConsensusEffect::Install { task, .. } => Some(*task),
            _ => None,
        });
        let task = task.unwrap();
        consensus.step(now, ConsensusEvent::Installed { task });
        assert_eq!(consensus.chosen(slot).unwrap().owner, node(1));
        assert_eq!(
            consensus.lost_node_count(),
            1,
            "earlier nodes must be forgotten"
        );
    }
}

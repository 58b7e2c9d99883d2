//! What the operator's word does.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "a test picks the effects that it is about"
)]

use std::time::Duration;

use super::super::event::{ConsensusEffect, ConsensusEvent, DataSource};
use super::super::message::ConsensusMessage;
use super::super::{Consensus, ConsensusConfig, IgnoreReason, SlotRole};
use super::replicated::{ALL, at_rest};
use super::world::{World, epoch, node, slot};
use crate::types::{MonoTime, Replicas, SlotConfig, SlotRecord};

fn orphaned() -> World {
    let mut world = World::new(3);
    world.run_for(Duration::from_millis(400));
    world.crash(1);
    world.target(&[0, 1, 2, 3], 2);
    world.target(&[4, 5], 3);
    world.run_for(Duration::from_secs(3));
    assert_eq!(
        world.at(2).serves(),
        [0u16; 0],
        "losing sight of a node moves nothing"
    );
    world
}

#[test]
fn slots_of_a_node_that_is_gone_start_empty_and_move_to_their_targets() {
    let mut world = orphaned();
    world.event(2, ConsensusEvent::ForceRecover { gone: node(1) });
    assert_eq!(world.at(2).serves(), [0u16; 0], "not before it is written");
    world.run_for(Duration::from_secs(4));
    assert_eq!(world.at(2).serves(), [0, 1, 2, 3]);
    assert_eq!(world.at(3).serves(), [4, 5]);
    let installs = world.at(2).log.iter().filter_map(|it| match it {
        ConsensusEffect::Install { slots, .. } => Some(slots),
        _ => None,
    });
    let origins: Vec<DataSource> = installs.flatten().map(|it| it.source).collect();
    assert_eq!(
        origins,
        [DataSource::Lost; 6],
        "empty, and denied for a window"
    );
}

#[test]
fn the_node_that_is_told_takes_all_whatever_its_targets_are() {
    let mut world = orphaned();
    world.target(&[0, 1, 2, 3, 4, 5], 3);
    world.event(2, ConsensusEvent::ForceRecover { gone: node(1) });
    world.run();
    assert_eq!(world.at(2).serves(), [0, 1, 2, 3, 4, 5]);
    assert_eq!(world.at(3).serves(), [0u16; 0], "which nobody has told");
    world.run_for(Duration::from_secs(4));
    assert_eq!(world.at(3).serves(), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn of_two_nodes_that_are_told_at_once_one_yields() {
    let mut world = orphaned();
    // Until they hear of each other both serve.
    world.lenient = true;
    for told in [2, 3] {
        world.event(told, ConsensusEvent::ForceRecover { gone: node(1) });
    }
    world.run_for(Duration::from_secs(4));
    assert_eq!(world.at(2).serves(), [0, 1, 2, 3]);
    assert_eq!(world.at(3).serves(), [4, 5]);
}

#[test]
fn a_node_that_was_given_up_yields_when_it_hears_of_it() {
    let mut world = orphaned();
    world.event(2, ConsensusEvent::ForceRecover { gone: node(1) });
    world.run_for(Duration::from_secs(1));
    world.start_unchecked(1);
    world.run();
    assert_eq!(world.at(1).serves(), [0u16; 0]);
    assert_eq!(
        world.at(1).life.role(slot(0)),
        SlotRole::Remote { owner: node(2) }
    );
}

#[test]
fn a_node_that_is_connected_is_not_gone() {
    let mut world = World::new(2);
    world.run();
    world.target(&[0], 2);
    for gone in [1, 2] {
        world.event(2, ConsensusEvent::ForceRecover { gone: node(gone) });
    }
    world.run();
    assert_eq!(world.at(2).serves(), [0u16; 0]);
    assert_eq!(world.at(2).life.ignored().count(IgnoreReason::NodeAlive), 2);
}

#[test]
fn a_crash_before_it_is_written_leaves_it_to_the_operator_again() {
    let mut world = orphaned();
    world.event(2, ConsensusEvent::ForceRecover { gone: node(1) });
    world.crash(2);
    world.start(2);
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.at(2).serves(), [0u16; 0]);
    assert_eq!(world.at(3).life.chosen(slot(0)).unwrap().owner, node(1));
    world.event(2, ConsensusEvent::ForceRecover { gone: node(1) });
    world.run_for(Duration::from_secs(4));
    assert_eq!(world.at(2).serves(), [0, 1, 2, 3]);
}

#[test]
fn slots_of_several_replicas_start_empty_only_when_all_are_gone() {
    let mut world = World::replicated_among(4);
    world.connect_all();
    world.retarget();
    world.run_for(Duration::from_secs(3));
    for n in 1..=3 {
        world.crash(n);
    }
    world.target_all(&[0, 1, 2, 3, 4, 5], &[4]);
    for gone in 1..=3 {
        assert_eq!(world.at(4).serves(), [0u16; 0]);
        world.event(4, ConsensusEvent::ForceRecover { gone: node(gone) });
        world.run_for(Duration::from_secs(1));
    }
    assert_eq!(world.at(4).serves(), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn a_node_left_alone_by_a_loss_of_power_can_start_again() {
    let mut world = at_rest(3);
    (1..=3).for_each(|n| world.lose_power(n));
    world.start(1);
    world.target_all(&ALL, &[1]);
    for gone in [2, 3] {
        world.event(1, ConsensusEvent::ForceRecover { gone: node(gone) });
    }
    while !world.at(1).registers[0].unwrap().is_complete() {
        assert!(world.micro_step());
    }
    world.crash(1);
    world.start(1);
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.at(1).serves(), ALL);
}

#[test]
fn slots_are_taken_however_many_nodes_went_before() {
    let mut life = Consensus::new(node(1), Vec::new(), ConsensusConfig::default(), 1);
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
    let (from, records) = (node(2), records.collect());
    let message = ConsensusMessage::Chosen { records };
    let now = MonoTime::from_ns(1);
    life.step(now, ConsensusEvent::Received { from, message });
    for (slot, n) in owners {
        let effects = life.step(now, ConsensusEvent::ForceRecover { gone: node(n) });
        let task = effects.iter().find_map(|it| match it {
            ConsensusEffect::Install { task, .. } => Some(*task),
            _ => None,
        });
        let task = task.unwrap();
        life.step(now, ConsensusEvent::Installed { task });
        assert_eq!(life.chosen(slot).unwrap().owner, node(1));
        assert_eq!(life.gone.len(), 1, "the rest is forgotten");
    }
}

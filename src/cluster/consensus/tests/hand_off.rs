//! Hand-offs from one owner to the next, interrupted at each step.

use std::time::Duration;

use ratelimit_core::types::SlotSet;

use super::harness::{ALL, SLOTS, World, node, run_until, settled_cluster, slot, slots};
use super::test_node::Write;
use crate::consensus::{
    ConsensusConfig, ConsensusEffect, ConsensusEvent, ConsensusMessage, IgnoreReason,
};

/// A cluster of `count` nodes in which node 1 serves every slot and node 2 is about to take slots 0
/// to 3.
fn before_hand_off(count: u128) -> World {
    assert_eq!(usize::from(SLOTS), ALL.len());
    let mut world = World::new(count);
    world.run_for(Duration::from_millis(400));
    assert_eq!(world.node(1).serves(), ALL);
    world.target(&[0, 1, 2, 3], 2);
    world.run();
    world.now = world.now.plus(Duration::from_millis(300));
    world.event(2, ConsensusEvent::Tick);
    world
}

/// The number of micro-steps that the hand-off takes.
fn hand_off_steps() -> usize {
    let mut world = before_hand_off(3);
    let mut steps = 0;
    while world.micro_step() {
        steps += 1;
        world.grant();
    }
    assert_eq!(world.node(2).serves(), [0, 1, 2, 3]);
    steps
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_hand_off_recovers_from_a_crash_at_any_step() {
    for interrupt_at in 0..=hand_off_steps() {
        for crashed in [vec![1], vec![2], vec![1, 2]] {
            let mut world = before_hand_off(3);
            for _ in 0..interrupt_at {
                world.micro_step();
                world.grant();
            }
            for n in &crashed {
                world.crash(*n);
            }
            world.retarget();
            world.run_for(Duration::from_secs(3));
            for n in &crashed {
                world.start(*n);
            }
            world.run_for(Duration::from_secs(8));
            world.check_settled();
        }
    }
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_hand_off_recovers_from_a_disconnect_at_any_step() {
    for interrupt_at in 0..=hand_off_steps() {
        for lost in [1, 2] {
            let mut world = before_hand_off(3);
            for _ in 0..interrupt_at {
                world.micro_step();
                world.grant();
            }
            world.isolate(lost);
            // Every other time, wait until the old owner reclaims the frozen slots.
            world.run_for(Duration::from_secs(2 * (interrupt_at as u64 % 2)));
            world.connect_all();
            world.run_for(Duration::from_secs(8));
            world.check_settled();
        }
    }
}

#[test]
fn a_frozen_owner_reclaims_its_slots_if_the_proposer_crashes() {
    for interrupt_at in 0..hand_off_steps() {
        let mut world = before_hand_off(2);
        for _ in 0..interrupt_at {
            world.micro_step();
        }
        world.crash(2);
        world.run_for(Duration::from_secs(3));
        for n in 0..4 {
            let record = world.node(1).consensus.chosen(slot(n)).unwrap();
            let served = world.node(1).serves().contains(&n);
            assert!(
                served || record.owner == node(2),
                "slot {n}, interrupted at step {interrupt_at}"
            );
        }
    }
}

#[test]
fn a_proposer_with_a_slow_disk_does_not_freeze_the_owner() {
    let mut world = before_hand_off(2);
    while world.node(2).writes.is_empty() {
        assert!(world.micro_step());
    }
    // The proposer takes this long to sync its own promise, which precedes `Prepare`.
    world.now = world.now.plus(Duration::from_secs(3));
    world.run();
    assert_eq!(world.node(1).serves(), ALL);

    // After so slow a round, the pacer makes its longest pause.
    world.run_for(ConsensusConfig::default().max_backoff + Duration::from_secs(1));
    assert_eq!(world.node(2).serves(), [0, 1, 2, 3]);
}

/// Counts the effects of node 2 that match.
fn count(world: &World, matches: fn(&ConsensusEffect) -> bool) -> usize {
    world
        .node(2)
        .log
        .iter()
        .filter(|effect| matches(effect))
        .count()
}

#[test]
fn a_proposer_that_installs_too_slowly_backs_off() {
    let mut world = before_hand_off(2);
    let attempts = |world: &World| {
        count(world, |effect| {
            matches!(effect, ConsensusEffect::Freeze { .. })
        })
    };
    let is_installing = |world: &World| {
        let mut writes = world.node(2).writes.iter();
        writes.any(|write| matches!(write, Write::Install(..)))
    };
    // Longer than the owner ever waits.
    let install_time = Duration::from_millis(4500);
    for n in 1..=2 {
        run_until(&mut world, is_installing);
        // The install takes so long that the owner reclaims its slots.
        world.paused.insert(node(2));
        world.run_for(install_time);
        assert_eq!(world.node(1).serves(), ALL);
        world.paused.clear();
        world.run();
        assert_eq!(attempts(&world), n, "retried without a backoff");
        let since = world.now;
        run_until(&mut world, |world| attempts(world) > n);
        assert!(world.now.since(since) >= install_time);
    }
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.node(2).serves(), [0, 1, 2, 3]);
}

#[test]
fn the_other_replicas_are_prepared_only_after_the_owner_has_frozen() {
    let mut world = settled_cluster(3);
    let prepare_count = |world: &World, replica: u128| {
        let is_prepare = |effect: &&ConsensusEffect| {
            matches!(effect, ConsensusEffect::Send { to, message: ConsensusMessage::Prepare { .. } }
            if *to == node(replica))
        };
        world.node(2).log.iter().filter(is_prepare).count()
    };
    let owner = prepare_count(&world, 1);
    let other = prepare_count(&world, 3);
    world.target_all(&ALL, &[2, 1, 3]);
    while prepare_count(&world, 1) == owner {
        if !world.micro_step() {
            world.tick(1);
        }
    }
    world.paused.insert(node(1));
    world.run();
    assert_eq!(prepare_count(&world, 3), other);
    world.connect(node(2), node(3));
    world.run();
    assert_eq!(
        prepare_count(&world, 3),
        other,
        "a reconnect must not change that"
    );
    world.paused.clear();
    world.run_for(Duration::from_secs(3));
    world.check_settled();
    assert_eq!(world.node(2).serves(), ALL);
}

#[test]
fn no_reply_counts_as_unsolicited_in_a_healthy_cluster() {
    let mut world = settled_cluster(3);
    let mut epochs = Vec::new();
    for targets in [[2, 1, 3], [3, 2, 1]] {
        world.target_all(&ALL, &targets);
        world.run_for(Duration::from_secs(3));
        world.check_settled();
        epochs.push(
            world.node(2).acceptor_states[0]
                .unwrap()
                .chosen
                .unwrap()
                .epoch,
        );
    }
    // The last replica's `EpochAdopted` may arrive after the slots have left node 2.
    let adopted = ConsensusMessage::EpochAdopted {
        ballot: epochs[0],
        slots: slots(&ALL),
        rejected: SlotSet::EMPTY,
    };
    let from = node(1);
    let message = adopted;
    world.event(2, ConsensusEvent::Received { from, message });
    for n in 1..=3 {
        let ignored = world.node(n).consensus.ignored();
        assert_eq!(ignored.count(IgnoreReason::Unsolicited), 0, "by node {n}");
    }
}

//! Slots with several replicas: quorums, catch-up, failover and changes of the replica set.

use std::time::Duration;

use super::harness::{ALL, SLOTS, World, epoch, node, settled_cluster, slot};
use crate::consensus::{ConsensusEffect, ConsensusEvent, ConsensusMessage};

/// The number of nodes that have durably accepted or learned node 1's configuration of version 2.
fn accepted(world: &World) -> usize {
    let has = |n: u128| {
        let state = world.node(n).acceptor_states[0].unwrap();
        let accepted = state.accepted.map(|(_, config)| config).or(state.chosen);
        accepted.is_some_and(|config| config.version >= 2 && config.owner == node(1))
    };
    (1..=3).filter(|n| has(*n)).count()
}

#[test]
fn an_owner_serves_only_after_a_quorum_has_accepted() {
    let mut world = World::replicated();
    world.run_for(Duration::from_secs(3));
    assert_eq!(
        world.node(1).serves(),
        [0u16; 0],
        "one node is not a quorum"
    );
    world.connect_all();
    world.run();
    world.now = world.now.plus(Duration::from_secs(1));
    world.event(1, ConsensusEvent::Tick);
    while world.node(1).serves().is_empty() {
        let before = accepted(&world);
        assert!(world.micro_step());
        assert!(
            world.node(1).serves().is_empty() || before >= 2,
            "T8: {before} of 3"
        );
    }
    world.run();
    world.check_settled();
    assert_eq!(accepted(&world), 3);
}

#[test]
fn two_of_three_are_enough_and_one_is_not() {
    let mut world = World::replicated();
    world.crash(3);
    world.connect_all();
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.node(1).serves().len(), usize::from(SLOTS));
    world.crash(1);
    world.crash(2);
    world.start(1);
    world.run_for(Duration::from_secs(10));
    assert_eq!(world.node(1).serves(), [0u16; 0]);
    let writes = world
        .node(1)
        .log
        .iter()
        .filter(|effect| matches!(effect, ConsensusEffect::Persist { .. }));
    assert!(
        writes.count() < 20,
        "it should wait for a quorum instead of retrying"
    );
    world.start(2);
    world.run_for(Duration::from_secs(10));
    assert_eq!(world.node(1).serves().len(), usize::from(SLOTS));
}

#[test]
fn startup_recovers_from_a_crash_at_any_step() {
    for interrupt_at in (0..60).step_by(4) {
        for crashed in 1..=3 {
            let mut world = World::replicated();
            world.connect_all();
            world.now = world.now.plus(Duration::from_secs(1));
            world.event(1, ConsensusEvent::Tick);
            for _ in 0..interrupt_at {
                world.micro_step_of(interrupt_at);
                world.grant();
            }
            world.crash(crashed);
            world.run_for(Duration::from_secs(3));
            world.start(crashed);
            world.run_for(Duration::from_secs(12));
            world.check_settled();
            assert!(world.node(1).consensus.chosen(slot(0)).unwrap().version >= 2);
        }
    }
}

#[test]
fn a_grant_is_acknowledged_once_a_quorum_has_it() {
    let mut world = settled_cluster(3);
    let acknowledged = |world: &World| {
        world
            .acknowledged
            .get(&slot(0))
            .map_or(0, std::collections::BTreeSet::len)
    };
    let before = acknowledged(&world);
    world.grant();
    assert_eq!(acknowledged(&world), before);
    world.run();
    assert_eq!(acknowledged(&world), before + 1);
    world.crash(2);
    world.crash(3);
    world.grant();
    world.run();
    assert_eq!(acknowledged(&world), before + 1, "one node is not a quorum");
}

#[test]
fn slots_fail_over_and_return_to_the_restarted_owner() {
    let mut world = settled_cluster(3);
    world.grant();
    world.crash(1);
    world.run_for(Duration::from_secs(3));
    assert_eq!(
        world.node(2).serves(),
        ALL,
        "the first replica by rank takes over"
    );
    assert!(
        world.acknowledged[&slot(0)].len() > 10,
        "two of three replicas keep serving"
    );
    world.start(1);
    world.run_for(Duration::from_secs(8));
    world.check_settled();
    assert_eq!(world.node(1).serves(), ALL);
}

#[test]
fn a_paused_owner_is_replaced_and_acknowledges_nothing_afterwards() {
    let mut world = settled_cluster(3);
    world.paused.insert(node(1));
    world.run_for(Duration::from_secs(3));
    assert_eq!(world.node(2).serves(), ALL);
    assert_eq!(
        world.node(1).serves(),
        ALL,
        "the paused owner has not noticed"
    );
    world.paused.clear();
    world.grant();
    world.run_for(Duration::from_secs(8));
    world.check_settled();
}

#[test]
fn an_owner_that_a_quorum_can_reach_is_not_replaced() {
    let mut world = settled_cluster(3);
    world.disconnect(1, 2);
    let epoch = world.node(1).consensus.chosen(slot(0)).unwrap().epoch;
    world.run_for(Duration::from_secs(5));
    assert_eq!(
        world.node(1).consensus.chosen(slot(0)).unwrap().epoch,
        epoch
    );
    assert_eq!(world.node(1).serves(), ALL);
}

#[test]
fn a_restarted_replica_runs_a_pre_vote_before_taking_over() {
    let mut world = settled_cluster(3);
    world.crash(3);
    world.run_for(Duration::from_secs(1));
    world.start(3);
    world.isolate(3);
    world.run_for(Duration::from_secs(3));
    let epoch = world.node(1).consensus.chosen(slot(0)).unwrap().epoch;
    world.connect(node(3), node(2));
    world.run_for(Duration::from_secs(5));
    assert_eq!(
        world.node(1).consensus.chosen(slot(0)).unwrap().epoch,
        epoch
    );
    assert_eq!(
        world.node(1).serves(),
        ALL,
        "node 2 still hears from the owner"
    );
}

#[test]
fn one_replica_becomes_three_and_three_become_one() {
    let mut world = World::new(4);
    world.allow_two_servers = true;
    world.run_for(Duration::from_millis(500));
    for targets in [
        &[1, 2, 3][..],
        &[1],
        &[2],
        &[2, 3, 4],
        &[3],
        &[4, 1, 2],
        &[1],
    ] {
        world.target_all(&ALL, targets);
        world.run_for(Duration::from_secs(8));
        world.check_settled();
    }
}

#[test]
fn replicas_are_replaced_and_ownership_follows_the_targets() {
    let mut world = settled_cluster(5);
    for targets in [
        [1, 2, 4],
        [2, 1, 4],
        [5, 4, 2],
        [1, 3, 2],
        [4, 5, 1],
        [2, 3, 4],
    ] {
        world.target_all(&ALL, &targets);
        world.run_for(Duration::from_secs(8));
        world.check_settled();
    }
}

#[test]
fn five_replicas_survive_two_crashes() {
    let mut world = settled_cluster(5);
    world.target_all(&ALL, &[1, 2, 3, 4, 5]);
    world.run_for(Duration::from_secs(8));
    world.check_settled();
    world.crash(1);
    world.crash(2);
    world.run_for(Duration::from_secs(5));
    assert_eq!(world.node(3).serves(), ALL);
}

/// Runs `begin`, and interrupts the resulting reconfiguration at various steps by crashing or
/// disconnecting `victim`.
fn interrupt(begin: impl Fn(&mut World), victim: u128, disconnect: bool) {
    for interrupt_at in (0..120).step_by(7) {
        let mut world = settled_cluster(4);
        begin(&mut world);
        world.now = world.now.plus(Duration::from_millis(300));
        world.tick(1);
        for step in 0..interrupt_at {
            world.micro_step();
            if step % 10 == 0 {
                world.grant();
            }
        }
        if disconnect {
            world.isolate(victim);
            world.run_for(Duration::from_secs(2));
            world.connect_all();
        } else {
            world.crash(victim);
            world.retarget();
            world.run_for(Duration::from_secs(3));
            world.start(victim);
        }
        world.run_for(Duration::from_secs(12));
        world.check_settled();
    }
}

#[test]
fn a_replacement_recovers_from_a_crash_at_any_step() {
    for crashed in [1, 2, 4] {
        interrupt(|world| world.target_all(&ALL, &[1, 2, 4]), crashed, false);
    }
}

#[test]
fn a_replacement_recovers_from_a_disconnect_at_any_step() {
    for victim in [1, 2, 4] {
        interrupt(|world| world.target_all(&ALL, &[4, 2, 1]), victim, true);
    }
}

#[test]
fn a_replica_that_lost_data_does_not_count_until_it_has_caught_up() {
    let mut world = settled_cluster(3);
    world.grant();
    world.run();
    world.lose_power(2);
    world.start(2);
    world.run_for(Duration::from_secs(3));
    world.check_settled();
    assert!(world.node(2).acceptor_states[0].unwrap().is_complete());
    // The same for the owner.
    world.grant();
    world.run();
    world.lose_power(1);
    world.start(1);
    world.run_for(Duration::from_secs(8));
    world.check_settled();
}

#[test]
fn the_newest_data_is_served_after_a_power_loss_on_all_replicas() {
    let mut world = settled_cluster(3);
    world.grant();
    world.run();
    // A quorum has synced the grant, but the owner has not.
    for n in [2, 3] {
        let node = world.node_mut(node(n));
        node.synced = node.data.clone();
    }
    (1..=3).for_each(|n| world.lose_power(n));
    world.start(1);
    world.start(2);
    world.run_for(Duration::from_secs(8));
    assert_eq!(
        world.node(2).serves(),
        [0u16; 0],
        "the third replica may have newer data"
    );
    world.start(3);
    world.run_for(Duration::from_secs(15));
    world.check_settled();
}

#[test]
fn lost_slots_restart_only_after_all_replicas_have_replied() {
    let mut world = settled_cluster(3);
    world.damage(1);
    world.damage(2);
    world.crash(3);
    world.start(1);
    world.start(2);
    world.run_for(Duration::from_secs(8));
    assert_eq!(
        world.node(1).serves(),
        [0u16; 0],
        "the third replica may have the data"
    );
    assert_eq!(world.node(2).serves(), [0u16; 0]);
    world.start(3);
    world.run_for(Duration::from_secs(15));
    world.check_settled();
}

#[test]
fn lost_slots_restart_once_the_missing_replica_is_removed() {
    let mut world = settled_cluster(3);
    world.damage(1);
    world.damage(2);
    world.crash(3);
    world.start(1);
    world.start(2);
    world.run_for(Duration::from_secs(8));
    let served = |world: &World| world.node(1).serves().len() + world.node(2).serves().len();
    assert_eq!(served(&world), 0);
    for n in [1, 2] {
        let nodes = [node(3)].into();
        world.event(n, ConsensusEvent::NodesRemoved { nodes });
    }
    world.run_for(Duration::from_secs(15));
    assert_eq!(served(&world), ALL.len());
}

#[test]
fn a_higher_promise_at_a_replica_makes_the_owner_start_a_new_epoch() {
    let mut world = settled_cluster(3);
    let prepare = ConsensusMessage::Prepare {
        ballot: epoch(70, 2),
        slots: ALL.iter().map(|n| slot(*n)).collect(),
    };
    let from = node(2);
    world.event(
        3,
        ConsensusEvent::Received {
            from,
            message: prepare,
        },
    );
    world.run_for(Duration::from_secs(6));
    world.check_settled();
    assert!(world.node(1).consensus.chosen(slot(0)).unwrap().epoch > epoch(70, 2));
}

#[test]
fn a_learner_drops_slots_that_no_longer_target_it() {
    let mut world = settled_cluster(4);
    // With node 3 down, the owner cannot add node 4 to the replica set.
    world.target_all(&ALL, &[1, 2, 3, 4]);
    world.crash(3);
    world.run_for(Duration::from_secs(3));
    assert_eq!(world.node(4).data.len(), 6, "node 4 should be a learner");
    world.target_all(&ALL, &[1, 2, 3]);
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.node(4).data.len(), 0);
    assert!(!world.node(4).acceptor_states[0].unwrap().is_complete());
    // The owner's epoch has not changed.
    world.target_all(&ALL, &[1, 2, 3, 4]);
    world.run_for(Duration::from_secs(3));
    assert_eq!(
        world.node(4).data.len(),
        6,
        "node 4 should be a learner again"
    );
    world.target_all(&ALL, &[1, 2, 3]);
    world.run_for(Duration::from_secs(1));
    world.start(3);
    world.run_for(Duration::from_secs(6));
    world.check_settled();
}

#[test]
fn an_unreplicated_slot_never_fails_over() {
    let mut world = World::new(3);
    world.run_for(Duration::from_secs(1));
    world.crash(1);
    world.run_for(Duration::from_secs(20));
    for n in [2, 3] {
        let is_failover_work = |effect: &&ConsensusEffect| {
            matches!(
                effect,
                ConsensusEffect::Send {
                    message: ConsensusMessage::PreVote { .. },
                    ..
                } | ConsensusEffect::CatchUp { .. }
            )
        };
        assert_eq!(world.node(n).log.iter().filter(is_failover_work).count(), 0);
    }
}

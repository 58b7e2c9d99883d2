//! Slots with several replicas: interruptions at each step, damaged data and unusual replica sets.

use std::time::Duration;

use super::harness::{ALL, World, epoch, node, settled_cluster, slot, unavailable_node};
use crate::consensus::{ConsensusEvent, ConsensusMessage, Rank};

#[test]
#[ignore = "takes long (tools/test --all)"]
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

/// Node 2 is to take all slots from node 1, which is unfit.
fn leave_unfit_owner(world: &mut World) {
    world.ranking = unavailable_node(1, Rank::Unfit, &[]);
    world.target_all(&ALL, &[2, 3, 1]);
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_hand_off_from_an_unfit_owner_survives_a_lost_connection_at_any_step() {
    for interrupt_at in (0..60).step_by(2) {
        for victim in 1..=3 {
            let mut world = settled_cluster(3);
            leave_unfit_owner(&mut world);
            world.now = world.now.plus(Duration::from_millis(300));
            world.event(2, ConsensusEvent::Tick);
            for _ in 0..interrupt_at {
                world.micro_step();
                world.grant();
            }
            world.isolate(victim);
            world.connect_all();
            world.run_for(Duration::from_secs(12));
            world.check_settled();
            assert_eq!(world.node(2).serves(), ALL);
        }
    }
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
#[ignore = "takes long (tools/test --all)"]
fn a_replacement_recovers_from_a_crash_at_any_step() {
    for crashed in [1, 2, 4] {
        interrupt(|world| world.target_all(&ALL, &[1, 2, 4]), crashed, false);
    }
}

#[test]
#[ignore = "takes long (tools/test --all)"]
fn a_replacement_recovers_from_a_disconnect_at_any_step() {
    for victim in [1, 2, 4] {
        interrupt(|world| world.target_all(&ALL, &[4, 2, 1]), victim, true);
    }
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

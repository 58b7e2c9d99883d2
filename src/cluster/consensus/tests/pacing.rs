//! Moves yield to service: they slow down when rounds are slow or fail, but never stop for good.

use ratelimit_core::types::Slot;

use super::harness::{World, node, unavailable_node};
use crate::consensus::{ConsensusEffect, ConsensusEvent, ConsensusMessage, Rank};

const SLOT_COUNT: u16 = 256;

/// Node 1 serves [`SLOT_COUNT`] slots, which nodes 2 and 3 replicate. Node 4 holds none.
fn cluster() -> World {
    let mut world = World::replicating(SLOT_COUNT, 4);
    world.connect_all();
    world.retarget();
    run(&mut world, 3);
    for n in 1..=4 {
        world.node_mut(node(n)).log.clear();
    }
    world
}

fn target_everything(world: &mut World, nodes: &[u128]) {
    let slots: Vec<_> = (0..SLOT_COUNT).collect();
    world.target_all(&slots, nodes);
}

/// The number of slots in each round for which node `from` has prepared node `to`.
fn batches(world: &World, from: u128, to: u128) -> Vec<usize> {
    let batch = |effect: &ConsensusEffect| {
        let ConsensusEffect::Send {
            to: recipient,
            message: ConsensusMessage::Prepare { slots, .. },
        } = effect
        else {
            return None;
        };
        (*recipient == node(to)).then(|| slots.len())
    };
    world.node(from).log.iter().filter_map(batch).collect()
}

fn slots_replicated_on(world: &World, n: u128) -> usize {
    let consensus = &world.node(n).consensus;
    let configs = Slot::all().filter_map(|slot| consensus.chosen(slot));
    configs
        .filter(|config| config.replicas.contains(node(n)))
        .count()
}

/// Runs for `seconds` without grants, which would be slow to check in so many slots.
fn run(world: &mut World, seconds: u64) {
    world.run();
    for _ in 0..10 * seconds {
        world.tick(1);
        world.run();
    }
}

/// Runs for `seconds`, in which `slow` handles its messages and writes only every `delay` ticks.
fn run_with_slow_node(world: &mut World, slow: u128, delay: u64, seconds: u64) {
    for tick in 1..=10 * seconds {
        world.tick(1);
        world.paused.insert(node(slow));
        world.run();
        world.paused.clear();
        if tick % delay == 0 {
            // What the others send in reply has to wait for the next time.
            world
                .paused
                .extend((1..=4).filter(|&n| n != slow).map(node));
            world.run();
            world.paused.clear();
        }
    }
}

#[test]
fn slow_rounds_shrink_the_batch_and_quick_ones_restore_it() {
    let mut world = cluster();
    target_everything(&mut world, &[2, 1, 3]);
    run_with_slow_node(&mut world, 2, 4, 20);
    let slow = batches(&world, 2, 1);
    assert_eq!(slow[..4], [8, 4, 4, 4]);

    run(&mut world, 5);
    let quick = &batches(&world, 2, 1)[slow.len()..];
    assert!(quick.iter().any(|&slots| slots >= 24), "{quick:?}");
    assert_eq!(world.node(2).serves().len(), usize::from(SLOT_COUNT));
}

#[test]
fn an_empty_cluster_moves_at_full_speed_however_slow_the_rounds_and_the_disk() {
    let mut world = cluster();
    world.event(2, ConsensusEvent::EmptinessChanged { is_empty: true });
    world.event(2, ConsensusEvent::DiskHealthChanged { is_slow: true });
    target_everything(&mut world, &[2, 1, 3]);
    run_with_slow_node(&mut world, 2, 6, 12);
    assert_eq!(batches(&world, 2, 1)[..4], [64; 4]);
    assert_eq!(world.node(2).serves().len(), usize::from(SLOT_COUNT));
}

#[test]
fn quick_rounds_double_the_batch_of_an_empty_cluster() {
    let mut world = cluster();
    world.event(2, ConsensusEvent::EmptinessChanged { is_empty: true });
    target_everything(&mut world, &[2, 1, 3]);
    run(&mut world, 1);
    assert_eq!(batches(&world, 2, 1)[..2], [64, 128]);
}

#[test]
fn the_first_key_brings_back_the_small_batch() {
    let mut world = cluster();
    world.event(2, ConsensusEvent::EmptinessChanged { is_empty: true });
    world.event(2, ConsensusEvent::EmptinessChanged { is_empty: false });
    target_everything(&mut world, &[2, 1, 3]);
    run_with_slow_node(&mut world, 2, 4, 10);
    assert_eq!(batches(&world, 2, 1)[..2], [8, 4]);
}

#[test]
fn a_failed_round_pauses_the_moves_of_an_empty_cluster_too() {
    let mut world = cluster();
    world.event(1, ConsensusEvent::EmptinessChanged { is_empty: true });
    world.target_all(&[0], &[1, 2, 4]);
    world.run();
    world.paused.extend([node(2), node(3)]);
    // The round times out after two seconds, and the pause is twice as long.
    run(&mut world, 3);
    target_everything(&mut world, &[1, 2, 4]);
    run(&mut world, 2);
    assert_eq!(world.node(1).serves().len(), usize::from(SLOT_COUNT) - 1);

    world.paused.clear();
    run(&mut world, 10);
    world.check_settled();
}

#[test]
fn a_round_is_slow_if_it_takes_much_longer_than_earlier_ones() {
    let mut world = cluster();
    let first_slots: Vec<_> = (0..8).collect();
    world.target_all(&first_slots, &[2, 1, 3]);
    run(&mut world, 1);

    // These rounds take less than `slow_round`.
    target_everything(&mut world, &[2, 1, 3]);
    run_with_slow_node(&mut world, 2, 1, 4);
    assert_eq!(batches(&world, 2, 1)[..3], [8, 8, 4]);
}

#[test]
fn a_failed_round_is_not_followed_by_another_while_its_slots_are_frozen() {
    let mut world = cluster();
    target_everything(&mut world, &[1, 2, 4]);
    world.run();
    world.paused.extend([node(2), node(3)]);
    run(&mut world, 20);
    assert_eq!(world.node(1).serves().len(), usize::from(SLOT_COUNT) - 8);

    world.paused.clear();
    run(&mut world, 30);
    world.check_settled();
}

#[test]
fn timeouts_grow_until_slow_rounds_succeed() {
    // The owner's default patience is a second, and the proposer needs longer for each step.
    let mut world = cluster();
    target_everything(&mut world, &[2, 1, 3]);
    run_with_slow_node(&mut world, 2, 16, 40);
    assert_ne!(world.node(2).serves(), [0u16; 0]);
}

#[test]
fn the_slots_of_a_stopping_node_move_at_full_speed_however_slow_the_rounds() {
    let mut world = cluster();
    world.ranking = unavailable_node(1, Rank::Stopping, &[]);
    target_everything(&mut world, &[2, 3, 1]);
    run_with_slow_node(&mut world, 2, 4, 10);
    assert_eq!(batches(&world, 2, 1), [64; 4]);
}

/// How many slots node 4 gets from node 3, which has `rank` and must go, in a minute of slow rounds.
fn slots_replaced_in_slow_rounds(rank: Rank) -> usize {
    let mut world = cluster();
    world.ranking = unavailable_node(3, rank, &[3]);
    target_everything(&mut world, &[1, 2, 4]);
    run_with_slow_node(&mut world, 1, 4, 60);
    slots_replicated_on(&world, 4)
}

#[test]
fn a_replica_that_leaves_as_it_stops_is_replaced_at_full_speed_however_slow_the_rounds() {
    let replaced = slots_replaced_in_slow_rounds(Rank::Leaving);
    assert_eq!(replaced, usize::from(SLOT_COUNT));
}

#[test]
fn a_drained_replica_that_is_only_unfit_is_replaced_at_the_usual_pace() {
    let replaced = slots_replaced_in_slow_rounds(Rank::Unfit);
    assert!((1..usize::from(SLOT_COUNT / 2)).contains(&replaced));
}

#[test]
fn a_slow_disk_holds_hand_offs_back_but_does_not_stop_them() {
    let mut world = cluster();
    world.event(2, ConsensusEvent::DiskHealthChanged { is_slow: true });
    target_everything(&mut world, &[2, 1, 3]);
    run(&mut world, 25);
    assert_eq!(batches(&world, 2, 1), [0usize; 0]);
    run(&mut world, 10);
    assert_eq!(batches(&world, 2, 1), [4]);

    world.event(2, ConsensusEvent::DiskHealthChanged { is_slow: false });
    run(&mut world, 1);
    world.check_settled();
}

#[test]
fn a_slow_disk_does_not_hold_back_the_replacement_of_a_lost_replica() {
    let mut world = cluster();
    world.event(1, ConsensusEvent::DiskHealthChanged { is_slow: true });
    world.crash(3);
    target_everything(&mut world, &[1, 2, 4]);
    run(&mut world, 5);
    world.check_settled();
}

#[test]
fn a_slow_disk_does_not_hold_back_the_replication_of_a_last_copy() {
    let mut world = cluster();
    world.event(1, ConsensusEvent::DiskHealthChanged { is_slow: true });
    world.crash(2);
    world.crash(3);
    let nodes = [node(2), node(3)].into();
    world.event(1, ConsensusEvent::NodesRemoved { nodes });
    let slots = Slot::all().take(SLOT_COUNT.into()).collect();
    world.event(1, ConsensusEvent::ForceRecover { slots });
    run(&mut world, 1);
    assert_eq!(slots_replicated_on(&world, 4), 0);

    target_everything(&mut world, &[1, 4]);
    run(&mut world, 5);
    assert_eq!(slots_replicated_on(&world, 4), usize::from(SLOT_COUNT));
}

#[test]
fn a_lost_replica_is_replaced_even_if_it_is_still_a_target() {
    // Node 1 drains while node 3 is down. Node 4 can take the place of node 3 first.
    let mut world = cluster();
    world.crash(3);
    target_everything(&mut world, &[4, 2, 3]);
    run(&mut world, 5);
    assert_eq!(slots_replicated_on(&world, 4), usize::from(SLOT_COUNT));
}

#[test]
fn a_learner_does_not_run_ahead_of_the_moves() {
    let mut world = cluster();
    world.event(1, ConsensusEvent::DiskHealthChanged { is_slow: true });
    target_everything(&mut world, &[1, 2, 4]);
    run(&mut world, 10);
    let learner = &world.node(4).consensus;
    let followed = Slot::all().filter(|&slot| learner.followed_epoch(slot).is_some());
    assert_eq!(followed.count(), 16);
}

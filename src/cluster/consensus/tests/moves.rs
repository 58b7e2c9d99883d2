//! The plain move from one owner to the next, cut at each of its steps.

use std::time::Duration;

use super::super::event::{ConsensusEffect, ConsensusEvent};
use super::super::message::ConsensusMessage;
use super::replicated::at_rest;
use super::world::{SLOTS, World, node, slots};
use crate::cluster::consensus::ignored::IgnoreReason;
use crate::types::SlotSet;

const ALL: [u16; 6] = [0, 1, 2, 3, 4, 5];

/// A cluster of `count` in which node 1 serves all, and slots 0 to 3 shall go to node 2.
fn before_the_move(count: u128) -> World {
    assert_eq!(usize::from(SLOTS), ALL.len());
    let mut world = World::new(count);
    world.run_for(Duration::from_millis(400));
    assert_eq!(world.at(1).serves(), ALL);
    world.target(&[0, 1, 2, 3], 2);
    world.now = world.now.plus(Duration::from_millis(300));
    world.event(2, ConsensusEvent::Tick);
    world
}

/// How many micro-steps the move takes.
fn steps_of_the_move() -> usize {
    let mut world = before_the_move(3);
    let mut steps = 0;
    while world.micro_step() {
        steps += 1;
        world.grant();
    }
    assert_eq!(world.at(2).serves(), [0, 1, 2, 3]);
    steps
}

#[test]
fn a_slot_moves_to_its_target_and_nothing_is_forgotten() {
    let mut world = before_the_move(3);
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.at(2).serves(), [0, 1, 2, 3]);
    assert_eq!(world.at(1).serves(), [4, 5]);
    world.check_settled();
    assert!(
        !world.at(1).states.keys().any(|it| it.number() < 4),
        "R8: the state went"
    );
}

#[test]
fn a_crash_at_any_step_leaves_one_owner_and_a_way_on() {
    for cut_at in 0..=steps_of_the_move() {
        for crashed in [vec![1], vec![2], vec![1, 2]] {
            let mut world = before_the_move(3);
            for _ in 0..cut_at {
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
fn a_lost_connection_at_any_step_leaves_one_owner_and_a_way_on() {
    for cut_at in 0..=steps_of_the_move() {
        for lost in [1, 2] {
            let mut world = before_the_move(3);
            for _ in 0..cut_at {
                world.micro_step();
                world.grant();
            }
            world.cut(lost);
            // Long enough for the old owner to take back what was sealed.
            world.run_for(Duration::from_secs(2 * (cut_at as u64 % 2)));
            world.connect_all();
            world.run_for(Duration::from_secs(8));
            world.check_settled();
        }
    }
}

#[test]
fn an_owner_that_is_sealed_and_left_alone_takes_its_slots_back() {
    for cut_at in 0..steps_of_the_move() {
        let mut world = before_the_move(2);
        for _ in 0..cut_at {
            world.micro_step();
        }
        world.crash(2);
        world.run_for(Duration::from_secs(3));
        for n in 0..4 {
            let record = world.at(1).life.chosen(super::world::slot(n)).unwrap();
            let served = world.at(1).serves().contains(&n);
            assert!(
                served || record.owner == node(2),
                "slot {n}, cut at {cut_at}"
            );
        }
    }
}

#[test]
fn an_owner_is_not_sealed_by_a_node_whose_disk_is_too_slow() {
    let mut world = before_the_move(2);
    while world.at(2).writes.is_empty() {
        assert!(world.micro_step());
    }
    // So long takes its own promise, which comes first.
    world.now = world.now.plus(Duration::from_secs(3));
    world.run();
    assert_eq!(world.at(1).serves(), ALL);
    world.run_for(Duration::from_secs(2));
    assert_eq!(world.at(2).serves(), [0, 1, 2, 3]);
}

/// How many effects of a kind node 2 has wanted.
fn count(world: &World, is_it: fn(&ConsensusEffect) -> bool) -> usize {
    world.at(2).log.iter().filter(|it| is_it(it)).count()
}

#[test]
fn who_installs_too_late_waits_longer_each_time_before_it_seals_again() {
    let mut world = before_the_move(2);
    let installs = |world: &World| count(world, |it| matches!(it, ConsensusEffect::Install { .. }));
    let copies = |world: &World| count(world, |it| matches!(it, ConsensusEffect::PreCopy { .. }));
    let mut waits = Vec::new();
    for n in 1..=4 {
        while installs(&world) < n {
            assert!(world.micro_step());
        }
        // It takes so long that the owner takes its slots back.
        world.paused.insert(node(2));
        world.run_for(Duration::from_millis(1500));
        assert_eq!(world.at(1).serves(), ALL);
        world.paused.clear();
        world.run();
        assert_eq!(copies(&world), n, "tried again at once");
        let since = world.now;
        while copies(&world) == n {
            world.tick(1);
        }
        waits.push(world.now.since(since));
    }
    assert!(waits.is_sorted_by(|a, b| a < b), "{waits:?}");
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.at(2).serves(), [0, 1, 2, 3]);
}

#[test]
fn replicas_take_in_what_the_owner_grants_until_it_has_stopped() {
    let mut world = at_rest(3);
    let seals = |world: &World, replica: u128| {
        let is_seal = |it: &&ConsensusEffect| matches!(it, ConsensusEffect::Send { to, message: ConsensusMessage::Prepare { .. } } if *to == node(replica));
        world.at(2).log.iter().filter(is_seal).count()
    };
    let (owner, other) = (seals(&world, 1), seals(&world, 3));
    world.target_all(&ALL, &[2, 1, 3]);
    while seals(&world, 1) == owner {
        if !world.micro_step() {
            world.tick(1);
        }
    }
    world.paused.insert(node(1));
    world.run();
    assert_eq!(seals(&world, 3), other);
    world.connect(node(2), node(3));
    world.run();
    assert_eq!(seals(&world, 3), other, "a connection changes nothing");
    world.paused.clear();
    world.run_for(Duration::from_secs(3));
    world.check_settled();
    assert_eq!(world.at(2).serves(), ALL);
}

#[test]
fn no_answer_is_refused_where_all_goes_well() {
    let mut world = at_rest(3);
    let mut reigns = Vec::new();
    for targets in [[2, 1, 3], [3, 2, 1]] {
        world.target_all(&ALL, &targets);
        world.run_for(Duration::from_secs(3));
        world.check_settled();
        reigns.push(world.at(2).registers[0].unwrap().chosen.unwrap().epoch);
    }
    // The slots have left node 2 when the last of its replicas says that it has taken them.
    let became = ConsensusMessage::EpochAdopted {
        ballot: reigns[0],
        slots: slots(&ALL),
        rejected: SlotSet::EMPTY,
    };
    let (from, message) = (node(1), became);
    world.event(2, ConsensusEvent::Received { from, message });
    for n in 1..=3 {
        let refusals = world.at(n).life.ignored();
        assert_eq!(refusals.count(IgnoreReason::Unsolicited), 0, "by node {n}");
    }
}

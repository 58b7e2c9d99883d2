//! What ends the wait of an attempt for a replica that may know more, before its patience does.

use std::time::Duration;

use super::super::event::ConsensusEvent;
use super::replicated::{ALL, at_rest};
use super::world::{World, node};

/// One of three replicas has lost its state, and node 1 waits for the third.
fn waiting() -> World {
    let mut world = at_rest(3);
    world.crash(1);
    world.damage(2);
    world.crash(3);
    world.start(1);
    world.start(2);
    world.run_for(Duration::from_secs(1));
    assert!(!world.at(1).life.progress().is_empty(), "an attempt runs");
    assert_eq!(world.at(1).serves(), [0u16; 0]);
    world
}

#[test]
fn an_attempt_goes_on_at_once_when_the_one_it_waits_for_is_removed() {
    let mut world = waiting();
    let nodes = [node(3)].into();
    world.event(1, ConsensusEvent::NodesRemoved { nodes });
    world.run();
    assert_eq!(world.at(1).serves(), ALL);
}

#[test]
fn who_was_lost_before_it_answered_is_asked_anew_when_it_is_back() {
    let mut world = waiting();
    // It is asked as soon as it is there.
    world.start(3);
    world.cut_between(1, 3);
    world.connect(node(1), node(3));
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.at(1).serves(), ALL);
}

#[test]
fn who_lost_power_seals_nothing_before_all_are_there() {
    let mut world = at_rest(3);
    for n in 1..=3 {
        let it = world.node_mut(node(n));
        it.synced = it.states.clone();
        world.lose_power(n);
    }
    world.start(1);
    world.start(2);
    for _ in 0..40 {
        world.run_for(Duration::from_millis(200));
        for n in [1, 2] {
            assert!(world.at(n).life.progress().is_empty(), "its clocks go on");
        }
    }
    world.start(3);
    world.run_for(Duration::from_secs(15));
    world.check_settled();
}

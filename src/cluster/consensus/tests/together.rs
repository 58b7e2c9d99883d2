//! What keeps the slots of a batch together where each gets other replicas.

use std::time::Duration;

use super::super::event::ConsensusEffect;
use super::replicated::at_rest;
use super::world::{World, node};
use crate::types::Replicas;

/// Each slot is on nodes 1 to 3, and shall be on others than its neighbours. Who is new has copied it, so that
/// all are ready as soon as the targets have settled, 300 ms from now. (From five replicas nothing would change:
/// this world forgets who says that it follows a reign before that is served.)
fn before_the_change() -> World {
    let mut world = at_rest(5);
    let others = [[2, 4], [2, 5], [3, 4], [3, 5], [4, 5], [2, 4]];
    for (targets, [a, b]) in world.targets.iter_mut().zip(others) {
        *targets = Replicas::from_nodes(&[node(1), node(a), node(b)]);
    }
    world.retarget();
    world.run();
    world
}

#[test]
fn slots_with_other_replicas_each_go_on_together() {
    let mut world = before_the_change();
    let from = world.at(1).log.len();
    world.tick(3);
    world.run();
    world.check_settled();
    let effects = world.at(1).log[from..].iter();
    let serves = effects.filter(|it| matches!(it, ConsensusEffect::Serve { .. }));
    assert_eq!(serves.count(), 1, "each part costs all nodes syncs");
}

#[test]
fn a_slot_waits_only_a_moment_for_a_node_that_its_neighbour_needs() {
    let mut world = before_the_change();
    world.paused.extend([node(4), node(5)]);
    world.tick(3);
    world.run();
    assert_eq!(world.at(1).serves(), [0u16; 0], "slot 4 needs one of them");
    world.tick(1);
    world.run();
    assert_eq!(world.at(1).serves(), [0, 1, 2, 3, 5]);
    world.paused.clear();
    world.run_for(Duration::from_secs(8));
    world.check_settled();
}

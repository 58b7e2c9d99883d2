//! The slots of a round advance together even if they get different replica sets.

use std::time::Duration;

use ratelimit_core::types::Replicas;

use super::harness::{World, node, settled_cluster};
use crate::consensus::ConsensusEffect;

/// Each slot is on nodes 1 to 3 and gets a different target set from its neighbours. The new
/// replicas have caught up, so all slots are ready when the targets settle, 300 ms from now.
///
/// Starting from five replicas would not work: the harness ignores a replica that reports being in
/// sync with an epoch that is not served yet.
fn before_the_change() -> World {
    let mut world = settled_cluster(5);
    let others = [[2, 4], [2, 5], [3, 4], [3, 5], [4, 5], [2, 4]];
    for (targets, [a, b]) in world.targets.iter_mut().zip(others) {
        *targets = Replicas::from_nodes(&[node(1), node(a), node(b)]);
    }
    world.retarget();
    world.run();
    world
}

#[test]
fn slots_with_different_replica_sets_are_served_in_one_batch() {
    let mut world = before_the_change();
    let from = world.node(1).log.len();
    world.tick(3);
    world.run();
    world.check_settled();
    let effects = world.node(1).log[from..].iter();
    let serves = effects.filter(|effect| matches!(effect, ConsensusEffect::Serve { .. }));
    assert_eq!(
        serves.count(),
        1,
        "every extra batch costs each node extra syncs"
    );
}

#[test]
fn a_slot_waits_only_briefly_for_a_node_that_another_slot_needs() {
    let mut world = before_the_change();
    world.paused.extend([node(4), node(5)]);
    world.tick(3);
    world.run();
    assert_eq!(
        world.node(1).serves(),
        [0u16; 0],
        "slot 4 needs one of them"
    );
    world.tick(1);
    world.run();
    assert_eq!(world.node(1).serves(), [0, 1, 2, 3, 5]);
    world.paused.clear();
    world.run_for(Duration::from_secs(8));
    world.check_settled();
}

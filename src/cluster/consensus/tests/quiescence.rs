//! A quiescent node skips its periodic scans, and resumes them when there is work. (In test builds
//! it scans anyway and asserts that there is nothing to do, so every other test checks this too.)

use std::time::Duration;

use super::harness::{World, settled_cluster};

fn quiescent_count(world: &World) -> usize {
    let is_quiescent = |n: &u128| world.node(*n).consensus.is_quiescent();
    (1..=4).filter(is_quiescent).count()
}

#[test]
fn nodes_are_quiescent_until_there_is_work() {
    let mut world = settled_cluster(4);
    assert_eq!(quiescent_count(&world), 4);
    world.target_all(&[0], &[4, 2, 3]);
    assert_eq!(quiescent_count(&world), 0);
    world.run_for(Duration::from_secs(20));
    assert_eq!(world.node(4).serves(), [0]);
    assert_eq!(quiescent_count(&world), 4);
}

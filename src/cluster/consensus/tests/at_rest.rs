//! Nodes that have nothing to do look for nothing, and see what there is to do when it comes.
//! (At every tick of every other test, a node at rest looks all the same and must find nothing.)

use std::time::Duration;

use super::replicated::at_rest;
use super::world::World;

fn resting(world: &World) -> usize {
    let rests = |n: &u128| world.at(*n).life.at_rest.is_some();
    (1..=4).filter(rests).count()
}

#[test]
fn a_cluster_rests_until_something_is_to_be_done() {
    let mut world = at_rest(4);
    assert_eq!(resting(&world), 4);
    world.target_all(&[0], &[4, 2, 3]);
    assert_eq!(resting(&world), 0);
    world.run_for(Duration::from_secs(20));
    assert_eq!(world.at(4).serves(), [0]);
    assert_eq!(resting(&world), 4);
}

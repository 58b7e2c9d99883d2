//! Random schedules of writes, messages, commits, faults and target changes with three replicas. No
//! acknowledged grant is lost, and once the faults stop every slot is served by its target.

use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

use super::harness::{SLOTS, World, node};

const NODES: u128 = 4;

#[derive(Debug, Clone)]
enum Action {
    Step(usize),
    Grant,
    Wait(u64),
    Disconnect(u128, u128),
    Connect,
    Crash(u128),
    LosePower(u128),
    Damage(u128),
    Pause(u128),
    Target(u16, Vec<u128>),
}

fn targets() -> impl Strategy<Value = Vec<u128>> {
    let nodes: Vec<u128> = (1..=NODES).collect();
    let many = Just(nodes).prop_shuffle();
    (many, prop_oneof![4 => Just(3usize), 1 => Just(1usize)]).prop_map(|(mut nodes, count)| {
        nodes.truncate(count);
        nodes
    })
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        60 => any::<usize>().prop_map(Action::Step),
        8 => Just(Action::Grant),
        8 => (1u64..15).prop_map(Action::Wait),
        2 => (1..=NODES, 1..=NODES).prop_map(|(a, b)| Action::Disconnect(a, b)),
        3 => Just(Action::Connect),
        2 => (1..=NODES).prop_map(Action::Crash),
        2 => (1..=NODES).prop_map(Action::LosePower),
        1 => (1..=NODES).prop_map(Action::Damage),
        1 => (1..=NODES).prop_map(Action::Pause),
        2 => (0..SLOTS, targets()).prop_map(|(slot, nodes)| Action::Target(slot, nodes)),
    ]
}

fn apply(world: &mut World, action: &Action) {
    match action {
        Action::Step(choice) => {
            world.micro_step_of(*choice);
        }
        Action::Grant => world.grant(),
        Action::Wait(ticks) => world.tick(*ticks),
        Action::Disconnect(a, b) if a == b => {}
        Action::Disconnect(a, b) => world.disconnect(*a, *b),
        Action::Connect => world.connect_all(),
        // A fault on a node that is down restarts it.
        Action::Crash(n) | Action::LosePower(n) | Action::Damage(n) if !world.node(*n).up => {
            world.start(*n);
        }
        Action::Crash(n) => world.crash(*n),
        Action::LosePower(n) => {
            // Sync first. Otherwise a power loss on two nodes may legitimately lose grants.
            let node = world.node_mut(node(*n));
            node.synced = node.data.clone();
            world.lose_power(*n);
        }
        Action::Damage(n) => world.damage(*n),
        Action::Pause(n) => {
            if !world.paused.remove(&node(*n)) {
                world.paused.insert(node(*n));
            }
        }
        Action::Target(slot, nodes) => world.target_all(&[*slot], nodes),
    }
}

/// Ends all faults and checks that the cluster converges.
fn heal(world: &mut World) {
    world.paused.clear();
    for n in 1..=NODES {
        if !world.nodes[&node(n)].up {
            world.start(n);
        }
    }
    world.connect_all();
    world.retarget();
    world.run_for(Duration::from_secs(20));
    world.check_settled();
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 24,
        // Stored next to this file, so that past failures are replayed first.
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("seeds"))),
        ..ProptestConfig::default()
    })]
    #[test]
    fn no_grant_is_lost_and_the_cluster_recovers(
        actions in prop::collection::vec(action(), 0..400),
    ) {
        let mut world = World::replicated_among(NODES);
        world.connect_all();
        for action in &actions {
            apply(&mut world, action);
        }
        heal(&mut world);
    }
}

//! Random schedules of writes, messages, faults and target changes with one replica. A slot never
//! has two servers, no grant is lost, and once the faults stop every slot is served again.

use std::time::Duration;

use proptest::prelude::*;

use super::harness::{SLOTS, World, node};

#[derive(Debug, Clone)]
enum Action {
    Step(usize),
    Grant,
    Wait(u64),
    Disconnect(u128),
    Connect,
    Crash(u128),
    Target(u16, u128),
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        40 => any::<usize>().prop_map(Action::Step),
        5 => Just(Action::Grant),
        6 => (1u64..15).prop_map(Action::Wait),
        1 => (1u128..=3).prop_map(Action::Disconnect),
        2 => Just(Action::Connect),
        1 => (1u128..=3).prop_map(Action::Crash),
        3 => (0..SLOTS, 1u128..=3).prop_map(|(slot, node)| Action::Target(slot, node)),
    ]
}

fn apply(world: &mut World, action: &Action) {
    match *action {
        Action::Step(choice) => {
            world.micro_step_of(choice);
        }
        Action::Grant => world.grant(),
        Action::Wait(ticks) => {
            world.tick(ticks);
        }
        Action::Disconnect(n) => world.isolate(n),
        Action::Connect => world.connect_all(),
        // Crashing a node that is down restarts it.
        Action::Crash(n) if world.node(n).up => world.crash(n),
        Action::Crash(n) => world.start(n),
        Action::Target(slot, n) => world.target(&[slot], n),
    }
}

/// Ends all faults and checks that the cluster converges.
fn heal(world: &mut World) {
    for n in 1..=3 {
        if !world.nodes[&node(n)].up {
            world.start(n);
        }
    }
    world.connect_all();
    world.retarget();
    world.run_for(Duration::from_secs(15));
    world.check_settled();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    #[test]
    fn a_slot_has_at_most_one_owner_and_the_cluster_recovers(actions in prop::collection::vec(action(), 0..250)) {
        let mut world = World::new(3);
        for action in &actions {
            apply(&mut world, action);
        }
        heal(&mut world);
    }
}

//! Nodes with `leave_on_terminate` get SIGTERM at about the same time.

use rand::random_range;
use ratelimit_core::types::Slot;

use crate::hardware::network::MachineId;
use crate::machine::Crash;
use crate::recorder::violation;
use crate::time::{Millis, SECOND};
use crate::workloads::limit_types::choose;
use crate::world::{World, disconnect, reconnect};

/// Longer than `drain_timeout`.
const EXIT_TIMEOUT: Millis = 40 * SECOND;

const FAILOVER_TIMEOUT: Millis = 5 * SECOND;

/// Three new nodes join, and the old ones get the signal. One of those is killed at a random point.
pub(super) fn replace_all(world: &mut World) {
    let old = world.machines();
    for _ in &old {
        world.add_node();
    }
    world.run_until(EXIT_TIMEOUT, knows_all_members);
    world.run_for(random_range(0..=choose(&[1, SECOND])));

    signal(world, &old);
    let victim = choose(&old);
    world.run_for(random_range(0..=choose(&[50, 500, 2 * SECOND])));
    world.crash(victim, choose(&[Crash::Kill, Crash::PowerLoss]));
    expect_exits(world, &old);
    expect_all_served(world);

    world.start_node(victim);
    world.run_for(random_range(SECOND..3 * SECOND));
    signal(world, &[victim]);
    expect_exits(world, &old);
    for id in old {
        let node = world.node_id(id).expect("the node has run");
        let mut configs = Slot::all().filter_map(|slot| world.chosen(slot));
        if let Some(kept) = configs.find(|config| config.replicas.contains(node)) {
            violation("leaving", format!("{node} has exited with {kept:?}"));
        }
        world.destroy(id);
    }
}

/// All but two nodes get the signal, and later all do. No slot loses its quorum in the first case,
/// or a replica in either.
pub(super) fn too_many(world: &mut World) {
    let all = world.machines();
    for staying in [2, 0] {
        let leaving = &all[staying..];
        signal(world, leaving);
        expect_exits(world, leaving);
        if staying > 0 {
            expect_all_served(world);
        }
        let mut configs = Slot::all().filter_map(|slot| world.chosen(slot));
        if let Some(short) = configs.find(|config| config.replicas.as_slice().len() < 3) {
            violation("leaving", format!("a replica is gone from {short:?}"));
        }

        for &id in leaving {
            world.start_node(id);
        }
        world.run_for(SECOND);
        world.settle();
    }
}

/// A node gets the signal so soon after its start that it has not reached its peers yet. It still
/// gives up its replicas.
pub(super) fn at_start(world: &mut World) {
    let mut others = world.machines();
    let id = others.pop().expect("there are nodes");
    // A node that owns no slots has nothing else to wait for.
    world.terminate(id);
    expect_exits(world, &[id]);

    disconnect(world, id, &others);
    world.start_node(id);
    world.run_until(SECOND, |world| world.node(id).is_some());
    world.leave_and_terminate(id);
    world.run_for(500);
    reconnect(world, id, &others);
    expect_no_replicas_at_exit(world, id);
}

/// A node leaves while another one is dead, and gives up all of its replicas.
pub(super) fn beside_dead_node(world: &mut World) {
    world.crash(1, Crash::Kill);
    world.run_for(random_range(0..10 * SECOND));
    signal(world, &[2]);
    expect_no_replicas_at_exit(world, 2);
    expect_all_served(world);
}

/// Two nodes get the signal while they hear nobody for 12 s, and their disks go when they exit.
pub(super) fn in_silence(world: &mut World) {
    let all = world.machines();
    let leaving = &all[..2];
    for &id in leaving {
        disconnect(world, id, &all);
    }
    // The second signal comes when its node already takes all of its peers for down.
    signal(world, &leaving[..1]);
    world.run_for(10 * SECOND);
    signal(world, &leaving[1..]);
    world.run_for(2 * SECOND);
    for &id in leaving {
        if !world.is_stopping(id) {
            violation("leaving", format!("node {id} has exited on silence"));
        }
        reconnect(world, id, &all);
    }

    expect_exits(world, leaving);
    for &id in leaving {
        world.destroy(id);
    }
    expect_all_served(world);
}

/// All but three nodes get the signal, and one of the three is too slow to copy anything. The two
/// healthy ones get every slot without waiting for it.
pub(super) fn beside_sick_node(world: &mut World) {
    let all = world.machines();
    let sick = all[0];
    let leaving = &all[3..];
    world.machine(sick).set_write_latency(950);
    let is_known_to_be_unfit = |world: &World| {
        let view = world.node(all[1]).expect("it is running").cluster.view();
        let mut members = view.nodes.iter();
        members.any(|member| member.status.unfit_reason().is_some())
    };
    if !world.run_until(60 * SECOND, is_known_to_be_unfit) {
        violation("availability", "the sick node stays fit");
    }

    signal(world, leaving);
    let healthy = [all[1], all[2]].map(|id| world.node_id(id).expect("the node has run"));
    let have_every_slot = |world: &World| {
        let mut configs = Slot::all().filter_map(|slot| world.chosen(slot));
        configs.all(|config| healthy.iter().all(|&node| config.replicas.contains(node)))
    };
    if !world.run_until(3 * SECOND, have_every_slot) {
        violation("leaving", "a move waits for the sick node");
    }
    expect_exits(world, leaving);
    world.crash(sick, Crash::Kill);
    world.machine(sick).set_write_latency(0);
    expect_all_served(world);
}

fn knows_all_members(world: &World) -> bool {
    let machines = world.machines();
    machines.iter().all(|&id| {
        let view = world.node(id).map(|node| node.cluster.view());
        view.is_some_and(|it| it.nodes.len() == machines.len() && it.disconnected.is_empty())
    })
}

/// Some nodes get the signal before they have heard of the others, and some after.
fn signal(world: &mut World, nodes: &[MachineId]) {
    let max_gap = choose(&[0, 5, 300]);
    for &id in nodes {
        world.leave_and_terminate(id);
        world.run_for(random_range(0..=max_gap));
    }
}

fn expect_exits(world: &mut World, nodes: &[MachineId]) {
    let have_exited = |world: &World| nodes.iter().all(|&id| !world.is_stopping(id));
    if !world.run_until(EXIT_TIMEOUT, have_exited) {
        violation("leaving", "a node has not exited");
    }
}

fn expect_no_replicas_at_exit(world: &mut World, id: MachineId) {
    expect_exits(world, &[id]);
    let node = world.node_id(id).expect("the node has run");
    let mut configs = Slot::all().filter_map(|slot| world.chosen(slot));
    if let Some(kept) = configs.find(|config| config.replicas.contains(node)) {
        violation("availability", format!("{node} has exited with {kept:?}"));
    }
}

/// An owner serves its slot for a while without a quorum, so that is looked at too.
fn expect_all_served(world: &mut World) {
    let machines = world.machines().into_iter();
    let running = machines.filter_map(|id| Some(world.node(id)?.engine.info().node));
    let running: Vec<_> = running.collect();
    let is_available = |world: &World, slot| {
        let chosen = world.chosen(slot);
        world.is_served(slot)
            && chosen.is_some_and(|it| it.replicas.has_quorum(|node| running.contains(&node)))
    };
    let are_available = |world: &World| Slot::all().all(|slot| is_available(world, slot));
    if !world.run_until(FAILOVER_TIMEOUT, are_available) {
        violation("leaving", "a slot has lost its quorum");
    }
}

//! Short sequences of faults that random runs rarely produce, under the same workload and
//! invariants.

use clap::ValueEnum;

use super::machine::{Breakpoint, Crash};
use super::network::MachineId;
use super::recorder::violation;
use super::time::SECOND;
use super::workload;
use super::world::World;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Script {
    /// A failover's proposer crashes when only it has accepted its configuration
    InterruptedFailover,
    /// A failover needs a former owner that has missed an epoch
    StaleReplica,
    /// While one replica is down, another loses power
    TruncatedReplica,
    /// A node starts from an old backup of its disk
    RestoredBackup,
}

impl Script {
    pub(super) fn run(self, nodes: u8, replicas: u8) {
        let mut world = World::start(nodes, &workload::policy_file(), move |options| {
            options.cluster.replicas = replicas;
        });
        let history = &world.environment().history;
        history.borrow_mut().record_replicas(replicas, false);
        let is_running = workload::start(&world);
        world.run_for(2 * SECOND);
        match self {
            Self::InterruptedFailover => interrupted_failover(&mut world),
            Self::StaleReplica => stale_replica(&mut world),
            Self::TruncatedReplica => truncated_replica(&mut world),
            // The node is evicted, so the cluster does not settle.
            Self::RestoredBackup => return restored_backup(&mut world),
        }
        for id in world.machines() {
            world.start_node(id);
        }
        world.run_for(2 * SECOND);
        is_running.set(false);
        world.settle();
        workload::check_liveness(&mut world);
    }
}

fn interrupted_failover(world: &mut World) {
    world.crash(1, Crash::Kill);
    if let Some(proposer) = crash_at(world, "send Accept", Crash::Kill) {
        world.start_node(proposer);
        world.run_for(4 * SECOND);
    }
}

fn stale_replica(world: &mut World) {
    world.crash(1, Crash::Kill);
    world.run_for(1500);
    world.crash(2, Crash::Kill);
    world.start_node(1);
    world.run_for(4 * SECOND);
}

fn truncated_replica(world: &mut World) {
    world.crash(1, Crash::Kill);
    world.crash(2, Crash::PowerLoss);
    world.start_node(2);
    world.run_for(4 * SECOND);
}

/// Peers recognize a backup by its boot counter, so it must be at least two starts old.
fn restored_backup(world: &mut World) {
    world.crash(2, Crash::Kill);
    let backup = world.machine(2).disk().borrow_mut().backup();
    for _ in 0..2 {
        world.start_node(2);
        world.run_for(2 * SECOND);
        world.crash(2, Crash::Kill);
    }
    let node = backup.node().expect("the node has started");
    let consensus = &world.environment().consensus;
    consensus.borrow_mut().on_disk_lost(node);
    world.machine(2).disk().replace(backup);
    world.start_node(2);
    world.run_for(4 * SECOND);
}

/// Runs until some node reaches `point`, and crashes it there.
fn crash_at(world: &mut World, point: &str, crash: Crash) -> Option<MachineId> {
    world.environment().breakpoint.replace(Breakpoint::Armed {
        point: point.to_owned(),
        crash: Some(crash),
    });
    world.run_until(10 * SECOND, |world| {
        matches!(*world.environment().breakpoint.borrow(), Breakpoint::Hit(_))
    });
    let Breakpoint::Hit(victim) = world.environment().breakpoint.take() else {
        violation("script", format!("no node reached `{point}`"));
        return None;
    };
    Some(victim)
}

//! Short sequences of faults that random runs rarely produce, under the same workload and
//! invariants.

use clap::ValueEnum;
use ratelimit_core::protocol::admin::NodeCommand;
use ratelimit_engine::config::AfterPowerLoss;

use super::machine::{Breakpoint, Crash};
use super::network::{LinkQuality, MachineId};
use super::recorder::violation;
use super::time::{SECOND, sleep};
use super::workload;
use super::world::World;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Script {
    /// A failover's proposer crashes when only it has accepted its configuration
    InterruptedFailover,
    /// A failover needs a former owner that has missed an epoch
    StaleReplica,
    /// While one replica is down, another loses power
    TruncatedReplica,
    /// A node starts from an old backup of its disk
    RestoredBackup,
    /// An isolated owner reaches a replica again in the middle of the failover
    ReturningOwner,
    /// Two replicas lose their connection, but neither loses its slots
    BrokenLink,
    /// A snapshot is delayed until its sender has been replaced
    DelayedSnapshot,
    /// A replica that has lost power cannot install its snapshots, and then an owner dies
    FailedInstall,
    /// Slots move while they are quarantined after a power loss; use one replica
    MovedQuarantine,
    /// A replica is paused while its replica sets change; use four nodes
    PausedReplica,
    /// A limit is raised while a client has cached a denial
    RaisedLimit,
}

impl Script {
    pub(crate) fn run(self, nodes: u8, replicas: u8) {
        let quarantines = self == Self::MovedQuarantine;
        let mut world = World::start(nodes, &workload::policy_file(), move |options| {
            options.cluster.replicas = replicas;
            if self == Self::DelayedSnapshot {
                // Slow enough for a fault to strike in the middle of a snapshot.
                options.cluster.hand_off_bytes_per_second = 20_000;
            }
            if quarantines {
                options.after_power_loss = AfterPowerLoss::Quarantine;
            }
        });

        world.history().record_replicas(replicas, quarantines);
        let is_running = workload::start(&world);
        world.run_for(2 * SECOND);
        match self {
            Self::InterruptedFailover => interrupted_failover(&mut world),
            Self::StaleReplica => stale_replica(&mut world),
            Self::TruncatedReplica => truncated_replica(&mut world),
            Self::ReturningOwner => returning_owner(&mut world),
            Self::BrokenLink => broken_link(&mut world),
            Self::DelayedSnapshot => delayed_snapshot(&mut world),
            Self::FailedInstall => failed_install(&mut world),
            Self::MovedQuarantine => moved_quarantine(&mut world),
            Self::PausedReplica => paused_replica(&mut world),
            Self::RaisedLimit => raised_limit(&mut world),
            Self::RestoredBackup => restored_backup(&mut world),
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
    if let Some(proposer) = run_to(world, "send Accept", Some(Crash::Kill)) {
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

/// The backup is of the current boot. Node 3 is down meanwhile, so only node 1 knows that it is old.
fn restored_backup(world: &mut World) {
    world.crash(3, Crash::Kill);
    world.run_for(SECOND);
    let backup = world.machine(2).disk().borrow().backup();
    world.run_for(2 * SECOND);
    world.restore(2, backup);
    world.start_node(3);
    world.run_for(4 * SECOND);
}

fn returning_owner(world: &mut World) {
    disconnect(world, 1, &[2, 3]);
    let Some(acceptor) = run_to(world, "send Promise", None) else {
        return;
    };
    let proposer = if acceptor == 2 { 3 } else { 2 };
    world.pause(proposer);
    reconnect(world, 1, &[2, 3]);
    world.run_for(500);
    world.unpause(proposer);
}

fn broken_link(world: &mut World) {
    disconnect(world, 1, &[3]);
    // Longer than the connections' idle timeout.
    world.run_for(7 * SECOND);
    reconnect(world, 1, &[3]);
    // Commits arrive on the new streams before the snapshots do.
    world.network().set_quality(LinkQuality {
        latency: 20,
        ..LinkQuality::default()
    });
    run_to(world, "effect CatchUp", None);
    world.environment().start_burst();
}

fn delayed_snapshot(world: &mut World) {
    world.crash(3, Crash::Kill);
    world.run_for(1500);
    world.start_node(3);
    let Some(sender) = run_to(world, "point snapshot rows", None) else {
        return;
    };
    disconnect(world, sender, &[1, 2, 3]);
    world.run_for(1500);
    reconnect(world, sender, &[1, 2, 3]);
    world.run_for(1500);
}

fn failed_install(world: &mut World) {
    world.crash(2, Crash::PowerLoss);
    world.machine(2).disk().borrow_mut().fail_installs();
    world.run_for(SECOND);
    world.start_node(2);
    world.run_for(SECOND);
    world.crash(1, Crash::Kill);
    world.run_for(SECOND);
    world.crash(2, Crash::PowerLoss);
}

fn moved_quarantine(world: &mut World) {
    world.environment().start_burst();
    world.run_for(20);
    world.crash(1, Crash::PowerLoss);
    world.start_node(1);
    world.run_for(SECOND);
    world.command(1, NodeCommand::Drain);
    world.run_for(SECOND);
    world.command(1, NodeCommand::Resume);
}

fn paused_replica(world: &mut World) {
    for weight in [4, 1, 4, 1] {
        world.pause(3);
        world.command(2, NodeCommand::Weight(weight));
        world.run_for(rand::random_range(50..600));
        world.unpause(3);
        world.run_for(SECOND);
    }
}

fn raised_limit(world: &mut World) {
    let others = workload::policy_file();
    let set_limit = |world: &mut World, limit: u64| {
        let file = format!("{others}[policy.raised]\nlimit = \"{limit}/min\"\n");
        world.admin(1, async move |admin| {
            admin.apply_policies(&file).await.map(drop)
        });
        world.run_for(2 * SECOND);
    };
    set_limit(world, 1);
    let builder = world.client();
    world.spawn(async move {
        let client = builder.connect_lazy().expect("the options are valid");
        // The limit is raised after the second check, whose denial could be cached for a second.
        for pause in [500, 900] {
            client.check("raised", "key").await.ok();
            sleep(pause).await;
        }
        let result = client.check("raised", "key").await;
        if !result.as_ref().is_ok_and(|decision| decision.allowed) {
            violation("a raised limit takes effect", format!("{result:?}"));
        }
    });
    world.run_for(600);
    set_limit(world, 2);
}

/// Cuts both directions of the links between `id` and `others`.
fn disconnect(world: &World, id: MachineId, others: &[MachineId]) {
    for &other in others {
        world.network().cut(id, other);
        world.network().cut(other, id);
    }
}

/// Undoes [`disconnect`].
fn reconnect(world: &World, id: MachineId, others: &[MachineId]) {
    for &other in others {
        world.network().reconnect(id, other);
        world.network().reconnect(other, id);
    }
}

/// Runs until some node reaches `point`, and possibly crashes it there.
fn run_to(world: &mut World, point: &str, crash: Option<Crash>) -> Option<MachineId> {
    world.environment().breakpoint.replace(Breakpoint::Armed {
        point: point.to_owned(),
        crash,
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

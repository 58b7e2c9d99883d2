//! Short sequences of faults under the workload and invariants of random runs. Either random runs
//! rarely produce the sequence, or the script asserts more about its outcome than they can.
//!
//! | module | subject |
//! |---|---|
//! | [`lost_nodes`] | nodes that are lost for good, and removed or replaced |
//! | [`limit_types`] | requests and faults that test one rule of a limit type at a time |
//! | [`leases`] | the same for the rules of leases |
//! | [`tolerance`] | the same for the rules of answering from memory |

pub(crate) mod leases;
mod leaving;
pub(crate) mod limit_types;
pub(crate) mod lost_nodes;
pub(crate) mod tolerance;

use clap::ValueEnum;
use ratelimit_config::AfterPowerLoss;
use ratelimit_core::protocol::admin::NodeCommand;
use ratelimit_core::types::{Position, Slot};

use crate::hardware::network::{LinkQuality, MachineId};
use crate::machine::{Breakpoint, Crash};
use crate::operator::Operator;
use crate::recorder::{count_of, violation};
use crate::time::{SECOND, sleep};
use crate::workloads::{policies, windows};
use crate::world::{World, disconnect, reconnect};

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
    /// Two nodes start from old backups, and the operator follows the advice
    TwoRestoredBackups,
    /// A node on an old backup votes a second time, and the operator follows the advice
    Contradiction,
    /// Two nodes return with empty disks, and the operator follows the advice
    TwoWipedDisks,
    /// An isolated owner reaches a replica again in the middle of the failover
    ReturningOwner,
    /// Failovers, hand-offs and power losses, each while a forwarder holds a provisional decision
    ProvisionalDecisions,
    /// Two replicas lose their connection, but neither loses its slots
    BrokenLink,
    /// A snapshot is delayed until its sender has been replaced
    DelayedSnapshot,
    /// The commits that a replica has missed arrive in the middle of a failover
    DelayedCommits,
    /// A replica that has lost power cannot install its snapshots, and then an owner dies
    FailedInstall,
    /// Slots move while they are quarantined after a power loss; use one replica
    MovedQuarantine,
    /// A replica is paused while its replica sets change; use four nodes
    PausedReplica,
    /// A limit is raised while a client has cached a denial
    RaisedLimit,
    /// A node is killed, and the next replica of each slot takes over
    KilledOwner,
    /// The same, but the node is paused, and then goes on as if it were the owner
    PausedOwner,
    /// A restarted replica reaches the other replica, but not the owner
    RestartedReplica,
    /// One of three replicas runs alone, and then gets a second one
    LoneReplica,
    /// The only copy of some slots is down for a long time; use one replica
    UnreplicatedOwner,
    /// The nodes lose power one after the other
    RollingPowerLoss,
    /// All nodes lose power, and one returns late
    Blackout,
    /// Changes of weight move owners and replicas; use five nodes or one replica
    ChangedWeights,
    /// Three replicas become one, and three again
    ChangedReplicaCount,
    /// Two of three nodes are lost and removed, with restarts in between
    SuccessiveLosses,
    /// Two of three nodes are lost at once, and two new ones join in turn
    Regrowth,
    /// Two nodes drain at once; use four nodes
    ConcurrentDrains,
    /// Two nodes that are drained or leaving get SIGTERM at once; use five nodes
    StoppedAfterDrain,
    /// New nodes join, and all old ones leave on SIGTERM, while one of them is killed
    ReplacedBySignals,
    /// More nodes leave on SIGTERM than the cluster can spare; use four or five nodes
    TooManyLeave,
    /// A node gets SIGTERM, and must leave, before it has reached its peers; use five nodes
    LeavesAtStart,
    /// Two nodes get SIGTERM, and must leave, while they hear nobody; use five nodes
    LeavesInSilence,
    /// A node leaves on SIGTERM while another one is dead; use five nodes
    LeavesBesideDeadNode,
    /// Nodes leave on SIGTERM until two healthy ones and a sick one remain; use five nodes
    LeavesBesideSickNode,
    /// A node joins while one is dead, and the others restart in turn; use five nodes
    RestartsAmidBlockedMoves,
    /// A node joins, and one that cannot reach it restarts
    RestartsAmidStuckJoin,
    /// Two nodes are admitted, and then reach only each other for a while
    StrandedNewcomers,
    /// Two nodes that share slots are wiped, and each is removed once; use seven nodes
    WipedPair,
    /// Two nodes are removed while a third is down; use five nodes
    RemovalWithAbsentNode,
    /// A node's successor is replaced too; use five nodes
    ReplacedTwice,
    /// One of two nodes is stopped for good, and another one joins
    StoppedPartner,
    /// All peers can tell a recent backup from its original; use seven nodes and one replica
    RecentBackup,
    /// Admins change the policies on both sides of a partition
    IsolatedCatalogOwner,
    /// The catalog's owner dies when a change has reached a replica, but no node's copy
    KilledCatalogOwner,
    /// The catalog's slot is lost for good; use one replica
    LostCatalog,
    /// One node misses changes of the policies, and the others lose power and demand a quarantine
    StaleSurvivor,
}

impl Script {
    pub(crate) fn run(self, nodes: u8, replicas: u8) {
        let nodes = match self {
            Self::StoppedPartner => 2,
            _ => nodes,
        };
        let quarantines = matches!(self, Self::MovedQuarantine | Self::StaleSurvivor);
        let mut world = World::start(nodes, &windows::policy_file(), move |options| {
            options.cluster.replicas = replicas;
            if matches!(self, Self::DelayedSnapshot | Self::DelayedCommits) {
                // Slow enough for a fault to strike in the middle of a transfer.
                options.cluster.hand_off_bytes_per_second = 20_000;
            }
            if quarantines {
                options.after_power_loss = AfterPowerLoss::Quarantine;
            }
        });

        world.history().record_replicas(replicas, quarantines);
        let is_running = windows::start(&world);
        world.run_for(2 * SECOND);
        match self {
            Self::InterruptedFailover => interrupted_failover(&mut world),
            Self::StaleReplica => stale_replica(&mut world),
            Self::TruncatedReplica => truncated_replica(&mut world),
            Self::ReturningOwner => returning_owner(&mut world),
            Self::ProvisionalDecisions => provisional_decisions(&mut world),
            Self::BrokenLink => broken_link(&mut world),
            Self::DelayedSnapshot => delayed_snapshot(&mut world),
            Self::DelayedCommits => delayed_commits(&mut world),
            Self::FailedInstall => failed_install(&mut world),
            Self::MovedQuarantine => moved_quarantine(&mut world),
            Self::PausedReplica => paused_replica(&mut world),
            Self::RaisedLimit => raised_limit(&mut world),
            Self::RestoredBackup => restored_backup(&mut world),
            Self::TwoRestoredBackups => two_restored_backups(&mut world),
            Self::Contradiction => lost_nodes::contradiction(&mut world),
            Self::TwoWipedDisks => two_wiped_disks(&mut world),
            Self::KilledOwner => killed_owner(&mut world),
            Self::PausedOwner => paused_owner(&mut world),
            Self::RestartedReplica => restarted_replica(&mut world),
            Self::LoneReplica => lone_replica(&mut world),
            Self::UnreplicatedOwner => unreplicated_owner(&mut world),
            Self::RollingPowerLoss => rolling_power_loss(&mut world),
            Self::Blackout => blackout(&mut world),
            Self::ChangedWeights => changed_weights(&mut world),
            Self::ChangedReplicaCount => changed_replica_count(&mut world),
            Self::SuccessiveLosses => lost_nodes::one_after_the_other(&mut world),
            Self::Regrowth => lost_nodes::regrowth(&mut world),
            Self::ConcurrentDrains => lost_nodes::concurrent_drains(&mut world),
            Self::StoppedAfterDrain => stopped_after_drain(&mut world),
            Self::ReplacedBySignals => leaving::replace_all(&mut world),
            Self::TooManyLeave => leaving::too_many(&mut world),
            Self::LeavesAtStart => leaving::at_start(&mut world),
            Self::LeavesBesideSickNode => leaving::beside_sick_node(&mut world),
            Self::LeavesBesideDeadNode => leaving::beside_dead_node(&mut world),
            Self::LeavesInSilence => leaving::in_silence(&mut world),
            Self::RestartsAmidBlockedMoves => lost_nodes::restarts_amid_blocked_moves(&mut world),
            Self::RestartsAmidStuckJoin => lost_nodes::restarts_amid_stuck_join(&mut world),
            Self::StrandedNewcomers => lost_nodes::stranded_newcomers(&mut world),
            Self::WipedPair => lost_nodes::wiped_pair(&mut world),
            Self::RemovalWithAbsentNode => lost_nodes::removal_with_absent_node(&mut world),
            Self::ReplacedTwice => lost_nodes::replaced_twice(&mut world),
            Self::StoppedPartner => lost_nodes::stopped_partner(&mut world),
            Self::RecentBackup => lost_nodes::recent_backup(&mut world),
            Self::IsolatedCatalogOwner => policies::isolated_owner(&mut world),
            Self::KilledCatalogOwner => policies::killed_writer(&mut world),
            Self::LostCatalog => policies::lost_slot(&mut world),
            Self::StaleSurvivor => policies::stale_survivor(&mut world),
        }

        for id in world.machines() {
            world.start_node(id);
        }
        world.run_for(2 * SECOND);
        is_running.set(false);
        world.settle();
        windows::check_liveness(&mut world);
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

/// The backup is of the current boot. Node 3 is down meanwhile, so only node 1 knows that it is
/// old.
fn restored_backup(world: &mut World) {
    world.crash(3, Crash::Kill);
    world.run_for(SECOND);
    let backup = world.machine(2).disk().borrow().backup();
    world.run_for(2 * SECOND);
    world.restore(2, backup);
    world.start_node(3);
    world.run_for(4 * SECOND);
}

fn two_restored_backups(world: &mut World) {
    let backups = [2, 3].map(|id| (id, world.machine(id).disk().borrow().backup()));
    world.run_for(3 * SECOND);
    for (id, backup) in backups {
        world.restore(id, backup);
    }
    recover_from_last_copy(world);
    assert_eq!(count_of("node: set its directory aside"), 2);
}

fn two_wiped_disks(world: &mut World) {
    for id in [2, 3] {
        world.destroy(id);
        world.add_node_at(id);
    }
    recover_from_last_copy(world);
}

fn recover_from_last_copy(world: &mut World) {
    // A slot restarts with one replica.
    world.history().record_replicas(1, false);
    world.run_for(10 * SECOND);
    Operator::new().restore_health(world);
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

/// Strikes while a forwarder holds a provisional decision: its owner dies, is cut off or hands off
/// its slots, or machines lose power.
fn provisional_decisions(world: &mut World) {
    // Jitter lets a decision overtake its commit, and slow syncs keep it unreleased for longer.
    world.network().set_quality(LinkQuality {
        latency: 5,
        jitter: 10,
        ..LinkQuality::default()
    });
    world.environment().max_disk_latency.set(10);

    for round in 0..10 {
        world.environment().start_burst();
        let Some(forwarder) = run_to(world, "point provisional decision", None) else {
            return;
        };
        let mut others = world.machines();
        others.retain(|&id| id != forwarder);
        let victim = others[rand::random_range(0..others.len())];
        let mut peers = world.machines();
        peers.retain(|&id| id != victim);

        match round % 5 {
            0 => world.crash(victim, Crash::PowerLoss),
            1 => disconnect(world, victim, &peers),
            2 => world.command(forwarder, NodeCommand::Weight(rand::random_range(1..=8))),
            3 => world.terminate(victim),
            _ => {
                // Long enough for the decision to be released.
                world.run_for(rand::random_range(0..10));
                world.crash(forwarder, Crash::PowerLoss);
                world.crash(victim, Crash::PowerLoss);
            }
        }
        for _ in 0..15 {
            world.environment().start_burst();
            world.run_for(100);
        }

        reconnect(world, victim, &peers);
        world.run_until(10 * SECOND, |world| !world.is_stopping(victim));
        for id in world.machines() {
            world.start_node(id);
        }
        world.run_for(SECOND);
    }
}

fn broken_link(world: &mut World) {
    let before = world.reconfigurations();
    disconnect(world, 1, &[3]);
    // Longer than the connections' idle timeout.
    world.run_for(7 * SECOND);
    assert_eq!(
        world.reconfigurations(),
        before,
        "a quorum reaches each owner"
    );

    reconnect(world, 1, &[3]);
    // Commits arrive on the new streams before the missed ones do.
    world.network().set_quality(LinkQuality {
        latency: 20,
        ..LinkQuality::default()
    });
    run_to(world, "effect CatchUp", None);
    world.environment().start_burst();
}

fn delayed_snapshot(world: &mut World) {
    // After a power loss, every slot needs a snapshot.
    world.crash(3, Crash::PowerLoss);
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

fn delayed_commits(world: &mut World) {
    world.crash(3, Crash::Kill);
    world.run_for(1500);
    world.start_node(3);
    let Some(sender) = run_to(world, "point missed commits", None) else {
        return;
    };
    let slots = owned_by(world, sender);
    world.pause(sender);

    // Stall the failover once node 3 has promised a ballot, so that its copy keeps the old epoch.
    world.run_until(10 * SECOND, |world| {
        let disk = world.machine(3).disk().borrow();
        slots.iter().any(|&slot| {
            let state = disk.synced_acceptor_state(slot);
            world.chosen(slot).is_some_and(|chosen| {
                state.promised > chosen.epoch && world.owner(slot) == Some(sender)
            })
        })
    });
    let other = if sender == 1 { 2 } else { 1 };
    world.pause(other);
    world.unpause(sender);
    world.run_for(SECOND);
    world.unpause(other);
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
    let others = windows::policy_file();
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

fn killed_owner(world: &mut World) {
    expect_failover(world, |world| world.crash(1, Crash::Kill));
}

fn paused_owner(world: &mut World) {
    expect_failover(world, |world| world.pause(1));
    world.environment().start_burst();
    world.unpause(1);
}

/// Asserts that once `fault` has stopped node 1, each of its slots goes to the next replica by
/// rank.
fn expect_failover(world: &mut World, fault: impl FnOnce(&mut World)) {
    let slots = owned_by(world, 1);
    let view = world.node(1).expect("the node is running").cluster.view();
    fault(world);
    world.run_for(3 * SECOND);

    for slot in slots {
        let successor = view.targets[slot.index()].as_slice()[1];
        let owner = world.chosen(slot).map(|chosen| chosen.owner);
        assert_eq!(owner, Some(successor), "the owner of slot {slot}");
        assert!(world.is_served(slot), "slot {slot} is not served");
    }
}

/// Node 2 still hears from node 1, so it must refuse the pre-vote of node 3.
fn restarted_replica(world: &mut World) {
    let slots = owned_by(world, 1);
    let configs =
        |world: &World| -> Vec<_> { slots.iter().map(|&slot| world.chosen(slot)).collect() };
    let before = configs(world);

    world.crash(3, Crash::Kill);
    world.run_for(SECOND);
    disconnect(world, 3, &[1, 2]);
    world.start_node(3);
    world.run_for(3 * SECOND);

    let pre_votes = count_of("send PreVote");
    reconnect(world, 3, &[2]);
    world.run_for(8 * SECOND);
    assert!(count_of("send PreVote") > pre_votes, "node 3 has not tried");
    assert_eq!(configs(world), before, "node 1 was disturbed");
    reconnect(world, 3, &[1]);
}

fn lone_replica(world: &mut World) {
    for id in world.machines() {
        world.crash(id, Crash::Kill);
    }
    let writes_before = count_of("effect Persist");
    world.start_node(1);
    world.run_for(10 * SECOND);
    assert_eq!(served_slots(world), 0, "one node is not a quorum");
    let writes = count_of("effect Persist") - writes_before;
    assert!(writes < 10, "it should wait for a quorum, not retry");

    world.start_node(2);
    world.run_until(10 * SECOND, |world| served_slots(world) == Slot::count());
    assert_eq!(served_slots(world), Slot::count(), "two nodes are a quorum");
}

fn unreplicated_owner(world: &mut World) {
    let attempts = || count_of("send PreVote") + count_of("effect CatchUp");
    let before = attempts();
    world.crash(1, Crash::Kill);
    world.run_for(20 * SECOND);
    assert_eq!(attempts(), before, "a node has tried to take over");
}

fn rolling_power_loss(world: &mut World) {
    for id in world.machines() {
        world.crash(id, Crash::PowerLoss);
        world.start_node(id);
        world.settle();
        expect_data_on_replicas_only(world);
    }
}

fn blackout(world: &mut World) {
    world.environment().start_burst();
    world.run_for(20);
    for id in world.machines() {
        world.crash(id, Crash::PowerLoss);
    }

    world.start_node(1);
    world.start_node(2);
    world.run_for(8 * SECOND);
    assert_eq!(served_slots(world), 0, "node 3 may have newer data");
}

fn changed_weights(world: &mut World) {
    for (id, weight) in [(1, 4), (2, 8), (1, 1)] {
        reconfigure(world, id, NodeCommand::Weight(weight));
    }
}

fn changed_replica_count(world: &mut World) {
    let quarantines = false;
    for replicas in [1, 3] {
        world.history().record_replicas(replicas, quarantines);
        // Some slots get a new owner at the same time.
        world.command(2, NodeCommand::Weight(u32::from(replicas) * 2));
        reconfigure(world, 1, NodeCommand::Replicas(replicas));

        for chosen in Slot::all().filter_map(|slot| world.chosen(slot)) {
            assert_eq!(chosen.replicas.as_slice().len(), usize::from(replicas));
        }
    }
}

/// The signal comes either after all replicas have moved, or before any has.
fn stopped_after_drain(world: &mut World) {
    const STOPPED: [MachineId; 2] = [4, 5];
    for (command, pause) in [
        (NodeCommand::Drain, 5 * SECOND),
        (NodeCommand::Drain, 100),
        (NodeCommand::Leave, 100),
    ] {
        for id in STOPPED {
            world.command(id, command);
        }
        world.run_for(pause);
        for id in STOPPED {
            world.terminate(id);
        }
        let have_exited = |world: &World| STOPPED.iter().all(|&id| !world.is_stopping(id));
        assert!(world.run_until(10 * SECOND, have_exited), "{command:?}");

        for node in STOPPED.into_iter().filter_map(|id| world.node_id(id)) {
            let mut configs = Slot::all().filter_map(|slot| world.chosen(slot));
            if let Some(kept) = configs.find(|config| config.replicas.contains(node)) {
                return violation("leaving", format!("{node} has exited with {kept:?}"));
            }
        }

        for id in STOPPED {
            world.start_node(id);
        }
        world.run_for(SECOND);
        world.settle();
    }
}

/// Sends a command that changes the targets, and waits until the slots have followed.
fn reconfigure(world: &mut World, id: MachineId, command: NodeCommand) {
    world.command(id, command);
    world.run_for(SECOND);
    world.settle();
    expect_data_on_replicas_only(world);
}

/// Asserts that each replica has complete data (R5), and that other nodes have dropped theirs (R8).
fn expect_data_on_replicas_only(world: &World) {
    for id in world.machines() {
        let engine = world.node(id).expect("the cluster has settled").engine;
        let disk = world.machine(id).disk().borrow();
        for slot in Slot::all() {
            let chosen = world.chosen(slot).expect("the cluster has settled");
            if chosen.replicas.contains(engine.info().node) {
                let state = disk.synced_acceptor_state(slot);
                assert!(state.is_complete(), "node {id} lacks slot {slot}");
            } else {
                let position = engine.table().slots().position(slot);
                assert_eq!(position, Position::default(), "node {id} keeps slot {slot}");
            }
        }
    }
}

fn owned_by(world: &World, id: MachineId) -> Vec<Slot> {
    Slot::all()
        .filter(|&slot| world.owner(slot) == Some(id))
        .collect()
}

fn served_slots(world: &World) -> usize {
    Slot::all().filter(|&slot| world.is_served(slot)).count()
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

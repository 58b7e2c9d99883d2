//! A run with random faults and operator commands, followed by a period without any.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::ValueEnum;
use rand::seq::IteratorRandom;
use rand::{random_bool, random_range};
use ratelimit_config::AfterPowerLoss;
use ratelimit_core::protocol::admin::NodeCommand;
use ratelimit_core::routing::KeyHasher;
use ratelimit_core::types::{ClusterVersion, NodeId, StateId};

use crate::hardware::disk::Disk;
use crate::hardware::network::{LinkQuality, MachineId, MachineLoss};
use crate::machine::{Breakpoint, Crash};
use crate::operator::Operator;
use crate::recorder::{self, Coverage};
use crate::scenarios::{burst, upgrade, zones};
use crate::time::{Millis, SECOND, now, sleep};
use crate::workloads::limit_types::choose;
use crate::workloads::policies::PolicyWriters;
use crate::workloads::{leases, limit_types, tolerance, windows};
use crate::world::{CLIENT_MACHINE, RunningNode, World};

/// How long faults are injected.
const FAULT_PERIOD: Millis = 15 * SECOND;

/// How long an operator's command may still be on its way once the faults have stopped.
const COMMAND_DELAY: Millis = 3 * SECOND;

const MAX_NODES: usize = 7;

/// What a set of runs must have exercised, besides every [`Fault`]. A fault that never happened
/// proves nothing.
const REQUIRED_COVERAGE: [&str; 50] = [
    "packet: lost",
    "packet: duplicated",
    "node: stepped down",
    "check: allowed by owner",
    "check: allowed by forwarded",
    "point provisional decision",
    "provisional decision: released",
    "point relay",
    "point zone relay",
    "check: denied by cached",
    "check: Timeout",
    "refund: done",
    "settle: done",
    "cancel: done",
    "atomic check: rolled back",
    "atomic check: allowed with 4 keys",
    "atomic check: failed open",
    "atomic check: denied in shadow mode",
    "atomic check: allowed after waiting",
    "status: Drained and Stopping",
    "status: Leaving and Stopping",
    "status: Left and Stopping",
    "quota: granted",
    "mixed: granted",
    "login: denied",
    "charge: beyond the limit",
    "charged: granted",
    "read usage: done",
    "holder: abandoned",
    "holder: lost",
    "override: done",
    "lease: spent locally",
    "lease: refunded",
    "lease holder: Pause",
    "lease holder: Suspend",
    "lease holder: crashed",
    "tolerance: granted from memory",
    "operator: removed a node",
    "operator: added a node",
    "operator: acknowledged a loss",
    "upgrade: promised amid faults",
    "disk Write(PutStates)",
    "disk Write(DropJournal)",
    "crash at disk Write(Append)",
    "crash at disk Sync(Sync)",
    "crash at disk Synced(Sync)",
    "crash at effect Install",
    "crash at effect Serve",
    "crash at send Promise",
    "crash at send Accept",
];

/// Something that happens to a node or to the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Fault {
    Kill,
    PowerLoss,
    /// Several nodes lose power at once.
    Blackout,
    FailedWrite,
    FailedSync,
    FailedInstall,
    Pause,
    /// The node, or every node, gets only a small share of a core.
    CpuShortage,
    /// The node is cut off from the other nodes, but not from the clients.
    Isolation,
    /// The node can send but not receive.
    SendOnly,
    /// One direction of one link is cut.
    OneWayCut,
    Partition,
    LossyNetwork,
    /// One node loses many packets, for long enough to hand off its slots.
    LossyNode,
    WallClockStep,
    /// A machine is destroyed with its disk.
    PermanentLoss,
    /// Two machines are destroyed with their disks.
    QuorumLoss,
    /// One byte changes in a stored row of one replica.
    CorruptRow,
    /// An empty machine takes the address of a destroyed one, and replaces its node.
    DiskReplacement,
    /// A node starts from a snapshot of its disk.
    RestoredDirectory,
    /// The same, while all nodes that could tell are down.
    UnnoticedRestore,
    Restart,
    Join,
    Drain,
    /// The operator sends `drain`, `resume`, `leave` and SIGTERM in any order.
    Maintenance,
    WeightChange,
    ReplicaCountChange,
    PolicyChange,
    /// The operator looks at the node, which must change nothing.
    Inspection,
    /// A burst of checks fills a forwarding queue.
    FullQueue,
    /// A machine reboots with its wall clock hours or weeks off, alone or in a blackout of all.
    WrongClockReboot,
    /// Nodes restart with a new release, which supports the invented cluster version.
    Upgrade,
    /// A node restarts with the old release, even if it is too late for that.
    Rollback,
    /// The operator finalizes the upgrade, even if it is too early for that.
    Finalize,
}

/// The optional clients of a run.
#[derive(Debug, Clone, Copy, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "any of them can run together"
)]
pub(crate) struct Workloads {
    pub(crate) limit_types: bool,
    pub(crate) leases: bool,
    pub(crate) tolerance: bool,
    pub(crate) policy_writers: bool,
}

/// Ends a fault.
#[derive(Debug)]
enum Repair {
    Start(MachineId),
    /// A failed write or sync may have lost everything that was not synced.
    Reboot(MachineId),
    Continue(MachineId),
    LiftCpuQuotas,
    Reconnect(Vec<(MachineId, MachineId)>),
    RestoreNetwork,
    EndPacketLoss(MachineId),
    CorrectClock(MachineId),
    Resume(MachineId),
    /// Restarts the node if it is still drained or leaving, or has left.
    Rejoin(MachineId),
    /// The fault is permanent, so it takes the [`Operator`].
    PageOperator,
    /// Puts the new release back, if the old one is no longer accepted.
    UndoLateRollback,
}

/// The entries of [`REQUIRED_COVERAGE`] and the faults that `coverage` lacks.
pub(crate) fn missing_coverage(coverage: &Coverage) -> Vec<String> {
    Fault::value_variants()
        .iter()
        .map(|fault| format!("fault: {fault:?}"))
        .chain(REQUIRED_COVERAGE.map(str::to_owned))
        .chain(upgrade::NEW_ENCODINGS.map(str::to_owned))
        .filter(|name| !coverage.contains(name))
        .collect()
}

/// Runs a cluster under `faults`. If there are none, the seed selects some.
pub(crate) fn run(
    nodes: u8,
    replicas: u8,
    has_zones: bool,
    faults: &[Fault],
    workloads: Workloads,
) {
    let quarantines = random_bool(0.3);
    let is_short_of_memory = random_bool(0.3);
    let checkpoint_interval = Duration::from_secs(random_range(1..=8));

    // Leaving out many faults in each run lets the others combine more often (Groce et al., "Swarm
    // Testing", ISSTA 2012).
    let mut faults = faults.to_vec();
    if faults.is_empty() {
        let all = Fault::value_variants().iter().copied();
        faults = all.sample(&mut rand::rng(), random_range(3..=10));
        if faults.contains(&Fault::Upgrade) {
            faults.extend([Fault::Rollback, Fault::Finalize]);
        }
    }

    let is_upgrade = faults.contains(&Fault::Upgrade);
    let version = if is_upgrade {
        upgrade::OLD
    } else {
        ClusterVersion::NEWEST
    };

    // A running node reads a row only if its key was evicted.
    let needs_eviction = faults.contains(&Fault::CorruptRow) && random_bool(0.7);
    let max_keys = if is_short_of_memory || needs_eviction {
        16
    } else {
        100_000
    };
    let has_bursts = faults.contains(&Fault::FullQueue);
    let policies = policy_file(workloads);
    let mut world = World::start_at(version, nodes, &policies, move |options| {
        options.cluster.replicas = replicas;
        if has_zones {
            zones::assign_zone(options);
        }
        options.cluster.repair_after = Duration::from_secs(10);
        options.drain_timeout = Duration::from_secs(5);
        options.max_keys = max_keys;
        if has_bursts {
            options.max_in_flight = burst::MAX_IN_FLIGHT;
        }
        options.storage.checkpoint_interval = checkpoint_interval;
        if quarantines {
            options.after_power_loss = AfterPowerLoss::Quarantine;
        }
    });

    world.history().record_replicas(replicas, quarantines);

    world
        .environment()
        .max_disk_latency
        .set(choose(&[0, 2, 10, 40]));
    let latency = choose(&[0, 0, 1, 5, 20]);
    let quality = LinkQuality {
        latency,
        jitter: choose(&[0, 0, latency]),
        ..LinkQuality::default()
    };
    world.network().set_quality(quality);
    if has_zones {
        zones::delay_between_zones(&world, choose(&[1, 5, 20]), choose(&world.machines()));
    }

    tracing::info!(
        nodes,
        replicas,
        has_zones,
        quarantines,
        max_keys,
        ?quality,
        ?faults,
        "starting the workload"
    );
    let is_running = windows::start(&world);
    let limit_traffic = workloads.limit_types.then(|| limit_types::start(&world));
    if workloads.leases {
        leases::start(&mut world, &is_running);
    }
    if workloads.tolerance {
        tolerance::start(&world, &is_running);
    }
    let policy_writers = workloads
        .policy_writers
        .then(|| PolicyWriters::start(&world, may_lose_data(&faults, replicas)));

    let mut nemesis = Nemesis {
        quality,
        replicas,
        quarantines,
        workloads,
        ..Nemesis::new(&mut world, faults)
    };
    nemesis.inject_faults();
    if is_upgrade && upgrade::has_any_promise(nemesis.world) {
        recorder::count("upgrade: promised amid faults");
    }
    nemesis.repair_all();

    // Traffic continues while the cluster recovers, and reveals what it has lost.
    world.run_for(2 * SECOND);
    is_running.set(false);
    world.settle();
    if is_upgrade && world.old_machines().is_empty() {
        upgrade::finalize(&mut world);
    }
    if let Some(is_running) = limit_traffic {
        // Denials are checked only from now on.
        world.history().record_recovery();
        world.run_for(2 * SECOND);
        is_running.set(false);
        limit_types::check_liveness(&mut world);
    }
    windows::check_liveness(&mut world);
    if let Some(writers) = policy_writers {
        writers.finish(&mut world);
    }
}

/// Injects `faults` at random into a running cluster with three replicas, and then ends them.
pub(crate) fn disturb(world: &mut World, faults: &[Fault]) {
    let mut nemesis = Nemesis::new(world, faults.to_vec());
    nemesis.inject_faults();
    nemesis.repair_all();
}

/// Like [`disturb`], but the faults all end at once, and the cluster gets no time to recover. The
/// caller must start the nodes that are still shutting down.
pub(crate) fn disturb_until_now(world: &mut World, faults: &[Fault]) {
    let mut nemesis = Nemesis::new(world, faults.to_vec());
    nemesis.inject_faults();
    for repair in std::mem::take(&mut nemesis.repairs).into_values().flatten() {
        nemesis.repair(repair);
    }
}

/// Whether `faults` can destroy all copies of something that a quorum has synced.
fn may_lose_data(faults: &[Fault], replicas: u8) -> bool {
    let has = |fault| faults.contains(&fault);
    let may_be_unreplicated = replicas == 1 || has(Fault::ReplicaCountChange);
    let loses_a_disk = has(Fault::PermanentLoss) || has(Fault::DiskReplacement);
    has(Fault::QuorumLoss) || has(Fault::UnnoticedRestore) || (may_be_unreplicated && loses_a_disk)
}

fn policy_file(workloads: Workloads) -> String {
    let mut text = windows::policy_file();
    if workloads.limit_types {
        text.push_str(&limit_types::policy_file(&limit_types::POLICIES));
    }
    if workloads.leases {
        text.push_str(&leases::policy_file());
    }
    if workloads.tolerance {
        text.push_str(&tolerance::policy_file());
    }
    text
}

struct Nemesis<'a> {
    world: &'a mut World,
    faults: Vec<Fault>,
    /// The network's quality between faults.
    quality: LinkQuality,
    replicas: u8,
    quarantines: bool,
    workloads: Workloads,
    /// By due time.
    repairs: BTreeMap<Millis, Vec<Repair>>,
    /// Only [`Fault::QuorumLoss`] loses more than one node, since that loses counts by design.
    lost_nodes: Vec<NodeId>,
    /// The only machine whose rows are corrupted in this run. No node is lost then.
    corrupted: Option<MachineId>,
    operator: Operator,
    backups: BTreeMap<MachineId, Disk>,
}

impl<'a> Nemesis<'a> {
    /// For a cluster with three replicas, a perfect network and no optional clients.
    fn new(world: &'a mut World, faults: Vec<Fault>) -> Self {
        Self {
            world,
            faults,
            quality: LinkQuality::default(),
            replicas: 3,
            quarantines: false,
            workloads: Workloads::default(),
            repairs: BTreeMap::new(),
            lost_nodes: Vec::new(),
            corrupted: None,
            operator: Operator::new(),
            backups: BTreeMap::new(),
        }
    }

    fn inject_faults(&mut self) {
        self.world.history().record_start_of_faults();
        for id in self.world.machines() {
            let backup = self.world.machine(id).disk().borrow().backup();
            self.backups.insert(id, backup);
        }

        let end = now() + FAULT_PERIOD;
        let max_gap = choose(&[300, 1000, 2000]);
        while now() < end && !recorder::has_violation() {
            // A breakpoint aims the next fault at a node that is dealing with the previous one.
            if random_bool(0.5) {
                self.arm_breakpoint();
            }
            let hit = self.run_until_breakpoint(random_range(1..=max_gap));
            let victim = hit.unwrap_or_else(|| choose(&self.world.machines()));
            if hit.is_some() && !self.world.machine(victim).is_up() {
                self.schedule(Repair::Start(victim));
                continue;
            }
            self.world.environment().start_burst();
            let max_delay = if hit.is_some() { 2 } else { 10 };
            self.world.run_for(random_range(0..=max_delay));

            let fault = choose(&self.faults);
            if self.inject(fault, victim) {
                recorder::count(&format!("fault: {fault:?}"));
            }
        }
    }

    fn arm_breakpoint(&self) {
        let environment = self.world.environment();
        let points = environment.points.borrow();
        let point = points.iter().choose(&mut rand::rng()).cloned();
        let crash = match choose(&self.faults) {
            Fault::Kill => Some(Crash::Kill),
            Fault::PowerLoss | Fault::Blackout => Some(Crash::PowerLoss),
            _ => None,
        };
        let point = point.expect("forming the cluster has reached some points");
        environment
            .breakpoint
            .replace(Breakpoint::Armed { point, crash });
    }

    /// Runs for at most `span`, and makes the repairs that fall due. Returns the machine that hit
    /// the breakpoint.
    fn run_until_breakpoint(&mut self, span: Millis) -> Option<MachineId> {
        let is_hit =
            |world: &World| matches!(*world.environment().breakpoint.borrow(), Breakpoint::Hit(_));
        for _ in 0..span {
            if self.world.run_until(1, is_hit) {
                break;
            }
            while let Some(due) = self.repairs.first_entry().filter(|due| *due.key() <= now()) {
                for repair in due.remove() {
                    self.repair(repair);
                }
            }
            self.operator.take_turn(self.world);
        }

        match self.world.environment().breakpoint.take() {
            Breakpoint::Hit(machine) => Some(machine),
            Breakpoint::Disabled | Breakpoint::Armed { .. } => None,
        }
    }

    /// Returns `false` if the fault is not possible now.
    fn inject(&mut self, fault: Fault, victim: MachineId) -> bool {
        tracing::info!("fault: {fault:?} of node {victim}");
        let machines = self.world.machines();
        let others: Vec<_> = machines
            .iter()
            .copied()
            .filter(|&id| id != victim)
            .collect();
        match fault {
            Fault::Kill => self.crash(victim, Crash::Kill),
            Fault::PowerLoss => self.crash(victim, Crash::PowerLoss),
            Fault::Blackout => {
                self.crash(victim, Crash::PowerLoss);
                for id in others.into_iter().filter(|_| random_bool(0.6)) {
                    self.crash(id, Crash::PowerLoss);
                }
            }
            Fault::FailedWrite => {
                let disk = self.world.machine(victim).disk();
                disk.borrow().store().fail_write(random_range(1..20));
                self.schedule(Repair::Reboot(victim));
            }
            Fault::FailedSync => {
                let disk = self.world.machine(victim).disk();
                disk.borrow().store().fail_sync(random_range(1..5));
                self.schedule(Repair::Reboot(victim));
            }
            Fault::FailedInstall => {
                let disk = self.world.machine(victim).disk();
                disk.borrow_mut().fail_installs();
                self.schedule(Repair::Reboot(victim));
            }
            Fault::Pause => {
                self.world.pause(victim);
                self.schedule(Repair::Continue(victim));
            }
            Fault::CpuShortage => self.limit_cpu(victim),
            Fault::Isolation => self.partition(&[victim], &others),
            Fault::SendOnly => {
                let senders = others.into_iter().chain([CLIENT_MACHINE]);
                self.cut(senders.map(|from| (from, victim)).collect());
            }
            Fault::OneWayCut if others.is_empty() => return false,
            Fault::OneWayCut => self.cut(vec![(victim, choose(&others))]),
            Fault::Partition => {
                let (left, right): (Vec<_>, Vec<_>) =
                    machines.iter().partition(|_| random_bool(0.5));
                self.partition(&left, &right);
            }
            Fault::LossyNetwork => {
                self.world.network().set_quality(LinkQuality {
                    jitter: random_range(0..=30),
                    loss: random_range(0.01..0.3),
                    duplication: 0.05,
                    ..self.quality
                });
                self.schedule(Repair::RestoreNetwork);
            }
            Fault::LossyNode => self.lose_packets(victim),
            Fault::WrongClockReboot => return self.reboot_with_wrong_clock(victim),
            Fault::WallClockStep => self.world.machine(victim).step_wall_clock(),
            Fault::DiskReplacement | Fault::RestoredDirectory => {
                return self.replace_disk(fault, victim);
            }
            Fault::UnnoticedRestore => return self.restore_unnoticed(victim, &others),
            Fault::PermanentLoss => return self.destroy_one(victim),
            Fault::QuorumLoss => return self.destroy_two(),
            Fault::CorruptRow => return self.corrupt_row(victim),
            Fault::Restart => {
                self.world.terminate(victim);
                self.schedule(Repair::Start(victim));
            }
            Fault::Join => {
                // A new node could not tell that a restored one is stale.
                if machines.len() >= MAX_NODES || self.is_stale_node_present() {
                    return false;
                }
                self.world.add_node();
            }
            Fault::Drain => {
                self.world.command(victim, NodeCommand::Drain);
                self.schedule(Repair::Resume(victim));
            }
            Fault::Maintenance => self.maintain(victim),
            Fault::WeightChange => {
                let weight = NodeCommand::Weight(random_range(1..=4));
                self.world.command(victim, weight);
            }
            Fault::ReplicaCountChange => {
                self.replicas = if self.replicas == 1 { 3 } else { 1 };
                let mut history = self.world.history();
                history.record_replicas(self.replicas, self.quarantines);
                self.world
                    .command(victim, NodeCommand::Replicas(self.replicas));
            }
            Fault::PolicyChange => {
                let workloads = self.workloads;
                self.world.admin(victim, async move |admin| {
                    let file = policy_file(workloads);
                    admin.apply_policies(&file).await.map(drop)
                });
            }
            Fault::FullQueue => burst::start(self.world, self.faults == [Fault::FullQueue]),
            Fault::Inspection => self.inspect(victim),
            Fault::Upgrade => return self.upgrade_some(),
            Fault::Rollback => {
                self.change_release(victim, upgrade::OLD);
                self.schedule(Repair::UndoLateRollback);
            }
            Fault::Finalize => self.keep_finalizing(victim),
        }
        true
    }

    /// Most steps go to `victim`. Some overtake each other, and some find the previous one done.
    fn maintain(&mut self, victim: MachineId) {
        for _ in 0..random_range(2..=5) {
            let id = if random_bool(0.7) {
                victim
            } else {
                choose(&self.world.machines())
            };
            if random_bool(0.25) {
                self.inject(Fault::Restart, id);
            } else {
                let command =
                    choose(&[NodeCommand::Drain, NodeCommand::Resume, NodeCommand::Leave]);
                tracing::info!("maintenance: {command:?} of node {id}");
                self.world.command(id, command);
                self.schedule(Repair::Rejoin(id));
            }
            self.run_until_breakpoint(random_range(0..=choose(&[5, 300, 1500])));
        }
    }

    fn lose_packets(&mut self, victim: MachineId) {
        let loss = MachineLoss {
            sent: random_range(0.0..0.4),
            received: random_range(0.0..0.4),
        };
        self.world.network().set_machine_loss(victim, loss);
        let due = now() + random_range(SECOND..=FAULT_PERIOD);
        self.repairs
            .entry(due)
            .or_default()
            .push(Repair::EndPacketLoss(victim));
    }

    fn limit_cpu(&mut self, victim: MachineId) {
        let millicores = choose(&[10, 30, 100]);
        let are_all_limited = random_bool(0.5);
        for id in self.world.machines() {
            if id == victim || are_all_limited {
                self.world.machine(id).set_cpu_quota(Some(millicores));
            }
        }
        self.schedule(Repair::LiftCpuQuotas);
    }

    /// Upgrades one old node, or all of them. Returns `false` if there is none.
    fn upgrade_some(&mut self) -> bool {
        let old = self.world.old_machines();
        if old.is_empty() {
            return false;
        }
        if random_bool(0.5) {
            upgrade::upgrade_all(self.world);
        } else {
            self.change_release(choose(&old), upgrade::NEW);
        }
        true
    }

    fn change_release(&mut self, victim: MachineId, supported: ClusterVersion) {
        self.world.install_release(victim, supported);
        self.inject(choose(&[Fault::Kill, Fault::Restart]), victim);
    }

    /// Repeats the command for a while, because amid faults all members are rarely up at once.
    fn keep_finalizing(&self, endpoint: MachineId) {
        let deadline = now() + 3 * SECOND;
        self.world.admin(endpoint, async move |admin| {
            loop {
                let result = admin.node_command(NodeCommand::Finalize).await;
                if result.is_ok() || now() > deadline {
                    return result;
                }
                sleep(200).await;
            }
        });
    }

    /// Returns `false` if `victim` cannot be destroyed now.
    fn destroy_one(&mut self, victim: MachineId) -> bool {
        // Identifiers are never reused, so the newest machine stays.
        let is_newest = self.world.machines().last() == Some(&victim);
        if self.has_bad_disk() || is_newest || !self.has_three_others(victim) {
            return false;
        }

        self.lost_nodes.extend(self.world.node_id(victim));
        self.world.destroy(victim);
        self.schedule(Repair::PageOperator);
        true
    }

    /// Returns `false` if two machines cannot be destroyed now.
    fn destroy_two(&mut self) -> bool {
        let mut machines = self.world.machines();
        let have_all_started = machines.iter().all(|&id| self.world.node(id).is_some());
        if self.has_bad_disk() || !self.is_always_replicated() || !have_all_started {
            return false;
        }

        // Identifiers are never reused, so the newest machine stays.
        machines.pop();
        for id in machines.into_iter().sample(&mut rand::rng(), 2) {
            self.lost_nodes.extend(self.world.node_id(id));
            self.world.destroy(id);
        }

        // A slot restarts with one replica.
        self.world.history().record_replicas(1, self.quarantines);
        self.schedule(Repair::PageOperator);
        true
    }

    /// Corrupts a row of `victim`, or of the machine that already has corrupt rows. Returns `false`
    /// if that is not possible now.
    fn corrupt_row(&mut self, victim: MachineId) -> bool {
        let victim = self.corrupted.unwrap_or(victim);
        let Some(RunningNode { engine, .. }) = self.world.node(victim) else {
            return false;
        };
        if !self.lost_nodes.is_empty() || !self.is_always_replicated() {
            return false;
        }

        // Few rows hold an override whose loss a client would notice, so aim at those.
        let hasher = KeyHasher::new(&engine.info().key_secret);
        let policy = hasher.policy(limit_types::PLAN.name);
        let plans: Vec<StateId> = (0..limit_types::KEYS)
            .map(|number| hasher.key(&windows::key(number)).state_id(policy))
            .collect();
        let disk = self.world.machine(victim).disk();
        let mut rows = disk.borrow().store().state_ids();
        if random_bool(0.5) && rows.iter().any(|id| plans.contains(id)) {
            rows.retain(|id| plans.contains(id));
        }
        if rows.is_empty() {
            return false;
        }
        self.world.corrupt_row(victim, choose(&rows));
        self.corrupted = Some(victim);
        true
    }

    fn has_bad_disk(&self) -> bool {
        !self.lost_nodes.is_empty() || self.corrupted.is_some()
    }

    fn is_always_replicated(&self) -> bool {
        self.replicas > 1 && !self.faults.contains(&Fault::ReplicaCountChange)
    }

    /// Gives `victim` an empty disk or its backup. Returns `false` if that is not possible now.
    fn replace_disk(&mut self, fault: Fault, victim: MachineId) -> bool {
        if self.has_bad_disk() {
            return false;
        }

        let Some(node) = self.world.node_id(victim) else {
            return false;
        };

        if fault == Fault::DiskReplacement {
            self.world.destroy(victim);
            self.world.add_node_at(victim);
        } else if self.is_backup_recognizable(victim, node)
            && let Some(backup) = self.backups.remove(&victim)
        {
            self.world.restore(victim, backup);
        } else {
            return false;
        }
        self.lost_nodes.push(node);
        self.schedule(Repair::PageOperator);
        true
    }

    /// Takes a snapshot of `victim` as some of the `others` die. Later the rest die too, and the
    /// snapshot starts together with the former. Returns `false` if that is not possible now.
    fn restore_unnoticed(&mut self, victim: MachineId, others: &[MachineId]) -> bool {
        let Some(node) = self.world.node_id(victim) else {
            return false;
        };
        if self.has_bad_disk() || !self.is_always_replicated() {
            return false;
        }
        self.lost_nodes.push(node);

        let count = random_range(1..others.len());
        let unaware = others.iter().copied().sample(&mut rand::rng(), count);
        for &id in &unaware {
            self.world.crash(id, Crash::Kill);
        }
        let taken_at = now();
        let backup = self.world.machine(victim).disk().borrow().backup();
        self.run_until_breakpoint(random_range(SECOND..=5 * SECOND));

        for &id in others {
            self.world.crash(id, Crash::Kill);
        }
        self.world.restore_unnoticed(victim, backup, taken_at);
        for &id in &unaware {
            self.world.start_node(id);
        }
        self.run_until_breakpoint(random_range(SECOND..=4 * SECOND));
        for &id in others {
            self.schedule(Repair::Start(id));
        }
        self.schedule(Repair::PageOperator);
        true
    }

    /// Whether slots are always replicated, and every other node knows that the backup is old.
    fn is_backup_recognizable(&self, victim: MachineId, node: NodeId) -> bool {
        if !self.is_always_replicated() {
            return false;
        }
        let Some(backup) = self.backups.get(&victim) else {
            return false;
        };
        self.world.machines().into_iter().all(|id| {
            let disk = self.world.machine(id).disk().borrow();
            disk.generation_of(node) > backup.generation_of(node)
        })
    }

    /// Whether a machine still has the restored disk of a lost node.
    fn is_stale_node_present(&self) -> bool {
        self.world
            .machines()
            .into_iter()
            .filter_map(|id| self.world.node_id(id))
            .any(|node| self.lost_nodes.contains(&node))
    }

    /// Whether three replicas could be placed without `victim`.
    fn has_three_others(&self, victim: MachineId) -> bool {
        let members = self.world.machines().into_iter();
        let others = members.filter(|&id| id != victim && self.world.node_id(id).is_some());
        others.count() >= 3
    }

    fn inspect(&self, victim: MachineId) {
        self.world.admin(victim, async |admin| {
            admin.status().await?;
            admin.ring().await?;
            admin.hot_keys(None).await?;
            admin.denials("counter", "key-0").await?;
            admin.activity(u16::MAX).await?;
            admin.policies().await?;
            admin.slot(admin.owner("key-0").await?.slot).await?;
            admin.inspect("counter", "key-0").await.map(drop)
        });
    }

    /// Returns `false` if another clock is still wrong: the guarantee is for one wrong clock.
    fn reboot_with_wrong_clock(&mut self, victim: MachineId) -> bool {
        const HOUR_MS: i64 = 3_600_000;
        let mut pending = self.repairs.values().flatten();
        if pending.any(|repair| matches!(repair, Repair::CorrectClock(_))) {
            return false;
        }

        let is_blackout = random_bool(0.3);
        for id in self.world.machines() {
            if id == victim || is_blackout {
                self.crash(id, Crash::PowerLoss);
            }
        }

        let offset_ms = choose(&[2, 30 * 24, -2]) * HOUR_MS;
        self.world.machine(victim).set_wall_clock_offset(offset_ms);
        // Start it first, so that it recovers before any peer can object.
        self.world.start_node(victim);
        self.schedule(Repair::CorrectClock(victim));
        true
    }

    fn crash(&mut self, victim: MachineId, crash: Crash) {
        self.world.crash(victim, crash);
        self.schedule(Repair::Start(victim));
    }

    fn partition(&mut self, left: &[MachineId], right: &[MachineId]) {
        let mut links = Vec::new();
        for &a in left {
            for &b in right {
                links.extend([(a, b), (b, a)]);
            }
        }
        self.cut(links);
    }

    fn cut(&mut self, links: Vec<(MachineId, MachineId)>) {
        for &(from, to) in &links {
            self.world.network().cut(from, to);
        }
        self.schedule(Repair::Reconnect(links));
    }

    /// Faults last from far less than a failover to longer than a connection's idle timeout.
    fn schedule(&mut self, repair: Repair) {
        let due = now() + random_range(1..=choose(&[100, 600, 2000, 2000, 7000]));
        self.repairs.entry(due).or_default().push(repair);
    }

    fn repair(&mut self, repair: Repair) {
        tracing::info!("repair: {repair:?}");
        let machines = self.world.machines();
        match repair {
            // The machine has been destroyed meanwhile.
            Repair::Start(id)
            | Repair::Reboot(id)
            | Repair::Resume(id)
            | Repair::Rejoin(id)
            | Repair::CorrectClock(id)
                if !machines.contains(&id) => {}
            // The node may still be shutting down.
            Repair::Start(id) if self.world.is_stopping(id) => self.schedule(repair),
            Repair::Start(id) => self.world.start_node(id),
            Repair::Reboot(id) => {
                self.world.crash(id, Crash::PowerLoss);
                self.world.start_node(id);
            }
            Repair::Continue(id) => self.world.unpause(id),
            Repair::LiftCpuQuotas => {
                for id in machines {
                    self.world.machine(id).set_cpu_quota(None);
                }
            }
            Repair::Reconnect(links) => {
                for (from, to) in links {
                    self.world.network().reconnect(from, to);
                }
            }
            Repair::CorrectClock(id) => self.world.machine(id).set_wall_clock_offset(0),
            Repair::RestoreNetwork => self.world.network().set_quality(self.quality),
            Repair::EndPacketLoss(id) => self
                .world
                .network()
                .set_machine_loss(id, MachineLoss::default()),
            Repair::Resume(id) => self.world.command(id, NodeCommand::Resume),
            Repair::Rejoin(id) => {
                if self.world.is_drained(id) {
                    self.inject(Fault::Restart, id);
                }
            }
            Repair::PageOperator => self.operator.page(),
            Repair::UndoLateRollback => {
                if upgrade::has_any_promise(self.world) {
                    upgrade::upgrade_all(self.world);
                }
            }
        }
    }

    fn finish_repairs(&mut self) {
        while !self.repairs.is_empty() && !recorder::has_violation() {
            self.run_until_breakpoint(500);
        }
    }

    /// Ends all temporary faults, and leaves the permanent ones to the operator.
    fn repair_all(mut self) {
        self.finish_repairs();
        if self.faults.contains(&Fault::Maintenance) {
            // Faults may have held a command up until after its repair.
            self.world.run_for(COMMAND_DELAY);
            for id in self.world.machines() {
                self.repair(Repair::Rejoin(id));
            }
            self.finish_repairs();
        }

        // Otherwise the cluster must recover with whatever mix of releases it has.
        let has = |fault| self.faults.contains(&fault);
        let may_be_finalizing = has(Fault::Upgrade) && has(Fault::Finalize);
        if may_be_finalizing || upgrade::has_any_promise(self.world) {
            upgrade::upgrade_all(self.world);
        }
        for id in self.world.machines() {
            self.world.start_node(id);
        }
        self.world.run_for(SECOND);
        if self.faults.contains(&Fault::Drain) {
            for id in self.world.machines() {
                self.world.command(id, NodeCommand::Resume);
            }
        }
        self.operator.restore_health(self.world);
    }
}

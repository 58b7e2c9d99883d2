//! The liveness mode: some faults never end, and the cluster must serve in spite of them (G15).
//!
//! A run with random faults repairs all of them before it checks that the cluster serves, so it
//! cannot tell whether the cluster needed the repairs. This mode follows TigerBeetle's ("Simulation
//! Testing for Liveness", 2023):
//!
//! 1. Random faults strike, as in [`nemesis`].
//! 2. They end, except that one node gets a [`LastingFault`] at the same moment.
//! 3. A few random [`Event`]s follow: routine operations, and perhaps a second lasting fault.
//! 4. All nodes return, and every slot must reach its targets.
//!
//! A node is *healthy* if it is running and has no lasting fault. A slot is *servable* if a majority
//! of its replicas are healthy, and either have its data or can get it from a healthy owner. That
//! follows from the injected faults, the chosen configurations and the disks, whatever the nodes
//! think of each other. A replica can lack the data because a move needs only a quorum of the new
//! replicas (T6), and a fault may stop it there.
//!
//! - **V1** Within [`FAILOVER_BOUND`], or [`SICKNESS_BOUND`] while a node is sick, every servable
//!   slot is served promptly through every healthy node.
//! - **V2** A slot that is servable before an operation is so afterwards, if two healthy nodes remain.
//!
//! The manual's guarantees name what is left out:
//!
//! | left out | reason |
//! |---|---|
//! | power losses and damaged disks | A replica that may have lost data cannot stand in for one that is down. |
//! | a second sick node | Only one node at a time hands off its slots for being slow. |
//! | a lasting CPU quota | A node that spends its quota on checks is overloaded, and keeps its slots. |
//! | a lasting cut between two healthy nodes | The replicas must reach each other. |

mod callers;
mod faults;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::seq::IteratorRandom;
use rand::{random_bool, random_range};
use ratelimit_core::types::{NodeId, Slot};

use self::callers::{HOT_KEY, Probes, Traffic};
pub(crate) use self::faults::LastingFault;
use crate::hardware::network::{MachineId, machine_at};
use crate::nemesis::{self, Fault};
use crate::recorder::{count, has_violation, measurement, violation};
use crate::scenarios::sickness::STEP;
use crate::scenarios::{availability, zones};
use crate::time::{Millis, SECOND, now};
use crate::workloads::limit_types::choose;
use crate::workloads::windows;
use crate::world::{World, disconnect, reconnect};

/// How long callers may be disturbed by a node that is dead or cut off, or by an operation. The
/// random faults may have left the nodes late, and their proposals backing off.
const FAILOVER_BOUND: Millis = 15 * SECOND;

/// The same while a node is sick. It takes ten seconds or more to tell that from bad luck.
const SICKNESS_BOUND: Millis = 45 * SECOND;

/// How long no probe may fail for the cluster to count as serving. It is longer than the period of
/// any stutter.
const QUIET_PERIOD: Millis = 5 * SECOND;

const DRAIN_TIMEOUT: Millis = 60 * SECOND;

/// The longest network trouble. The nodes take each other for down after about half of it, and a
/// leave still has enough time afterwards.
const MAX_SILENCE: Millis = 20 * SECOND;

const EXIT_TIMEOUT: Millis = DRAIN_TIMEOUT + 10 * SECOND;

/// The faults of the first phase. None of them loses data.
const PASSING_FAULTS: [Fault; 11] = [
    Fault::Kill,
    Fault::Pause,
    Fault::CpuShortage,
    Fault::Isolation,
    Fault::SendOnly,
    Fault::OneWayCut,
    Fault::Partition,
    Fault::LossyNetwork,
    Fault::LossyNode,
    Fault::Restart,
    Fault::WeightChange,
];

/// What happens while a fault lasts.
#[derive(Debug, Clone, Copy)]
enum Event {
    /// This many nodes with `leave_on_terminate` get SIGTERM, and stay away.
    Leave(usize),
    /// An autoscaling group replaces this many machines, perhaps while the network is in trouble.
    Replace(usize),
    Join,
    Restart,
    SecondFault,
}

/// How the nodes are spread over zones.
#[derive(Debug, Clone, Copy)]
enum Zones {
    Absent,
    Even,
    /// Machines 2 and 3 each have a zone to themselves, and all others share the third.
    Uneven,
}

/// Without a `first_fault`, the seed chooses one.
pub(crate) fn run(nodes: u8, has_zones: bool, first_fault: Option<LastingFault>) {
    let zones = if has_zones {
        choose(&[Zones::Even, Zones::Uneven, Zones::Uneven])
    } else {
        Zones::Absent
    };
    let mut world = start(nodes, zones);

    let first_fault = first_fault.unwrap_or_else(|| LastingFault::choose(|_| true));
    windows::start(&world);
    // Only a running node can tell a key's slot, and the faults may leave none.
    let probes = Probes::new(&world);
    let hot_slot = world.slot_of(HOT_KEY);

    let passing = PASSING_FAULTS.into_iter();
    let passing = passing.sample(&mut rand::rng(), random_range(1..=4));
    nemesis::disturb_until_now(&mut world, &passing);

    let mut trial = Trial {
        traffic: Traffic::start(&world, hot_slot),
        probes,
        faults: BTreeMap::new(),
        departed: BTreeSet::new(),
        story: Vec::new(),
        world,
    };
    trial.record(format!("{nodes} nodes, {zones:?}, {:?}", trial.traffic));
    trial.add_fault(first_fault);
    for _ in 0..random_range(1..=3) {
        // Otherwise the event comes before the nodes have noticed the previous one.
        if random_bool(0.7) {
            trial.expect_service();
        }
        trial.perform(choose(&[
            Event::Leave(1),
            Event::Leave(1),
            Event::Leave(2),
            Event::Replace(random_range(1..=2)),
            Event::Join,
            Event::Restart,
            Event::SecondFault,
        ]));
    }
    trial.expect_service();
    trial.expect_recovery();
}

/// Up to `count` random ones of the `healthy` machines. One remains for the callers.
fn some_of(healthy: Vec<MachineId>, count: usize) -> Vec<MachineId> {
    let count = count.min(healthy.len() - 1);
    healthy.into_iter().sample(&mut rand::rng(), count)
}

fn start(nodes: u8, zones: Zones) -> World {
    let repairs_soon = random_bool(0.25);
    let policies = windows::policy_file() + availability::POLICIES;
    let world = World::start(nodes, &policies, move |options| {
        options.cluster.replicas = 3;
        options.drain_timeout = Duration::from_millis(DRAIN_TIMEOUT);
        if repairs_soon {
            options.cluster.repair_after = Duration::from_secs(10);
        }
        match zones {
            Zones::Absent => {}
            Zones::Even => zones::assign_zone(options),
            Zones::Uneven => {
                let zone = match machine_at(options.listen) {
                    2 => "b",
                    3 => "c",
                    _ => "a",
                };
                zone.clone_into(&mut options.cluster.zone);
            }
        }
    });
    world.history().record_replicas(3, false);
    world.environment().max_disk_latency.set(2);
    tracing::info!(nodes, ?zones, repairs_soon, "starting the workload");
    world
}

/// A cluster with lasting faults.
struct Trial {
    world: World,
    traffic: Traffic,
    probes: Probes,
    faults: BTreeMap<MachineId, LastingFault>,
    /// The machines that have had the signal to leave.
    departed: BTreeSet<MachineId>,
    /// What has happened so far, for the report of a violation.
    story: Vec<String>,
}

impl Trial {
    fn record(&mut self, event: String) {
        tracing::info!("liveness: {event}");
        self.story.push(event);
    }

    fn fail(&self, invariant: &str, details: &str) {
        let story = self.story.join("; ");
        violation(invariant, format!("{details}, after: {story}"));
    }

    /// The slot's owner, and what each of its replicas has stored.
    fn describe(&self, slot: Slot) -> String {
        let chosen = self.world.chosen(slot).expect("the cluster has formed");
        let owner = self.world.owner(slot);
        let mut parts = vec![format!("slot {slot} v{} of {owner:?}", chosen.version)];
        for id in self.world.machines() {
            let disk = self.world.machine(id).disk().borrow();
            if disk.node().is_some_and(|it| chosen.replicas.contains(it)) {
                let state = disk.synced_acceptor_state(slot);
                let version = state.version();
                let data = if state.is_complete() {
                    "with"
                } else {
                    "without"
                };
                parts.push(format!("node {id} at v{version} {data} data"));
            }
        }
        parts.join(", ")
    }

    // The truth about the nodes.

    /// The machines that have no lasting fault, and have not left. One may be restarting.
    fn intact(&self) -> Vec<MachineId> {
        let mut machines = self.world.machines();
        machines.retain(|id| !self.faults.contains_key(id) && !self.departed.contains(id));
        machines
    }

    fn healthy(&self) -> Vec<MachineId> {
        let mut machines = self.intact();
        machines.retain(|&id| self.world.node(id).is_some());
        machines
    }

    fn has_sick_node(&self) -> bool {
        self.faults.values().any(|fault| fault.is_sickness())
    }

    fn servable_slots(&self) -> BTreeSet<Slot> {
        let healthy = self.healthy();
        let is_servable = |&slot: &Slot| {
            let Some(chosen) = self.world.chosen(slot) else {
                return false;
            };
            let healthy_disk = |node: NodeId| {
                let mut disks = healthy
                    .iter()
                    .map(|&id| self.world.machine(id).disk().borrow());
                disks.find(|disk| disk.node() == Some(node))
            };
            let is_healthy = |node| healthy_disk(node).is_some();
            let has_copy = |node| {
                healthy_disk(node).is_some_and(|it| it.synced_acceptor_state(slot).is_complete())
            };
            let owner_can_refill = has_copy(chosen.owner) && chosen.replicas.has_quorum(is_healthy);
            chosen.replicas.has_quorum(has_copy) || owner_can_refill
        };
        Slot::all().filter(is_servable).collect()
    }

    // Time.

    /// Keeps up the faults for one [`STEP`]. Like a supervisor, starts the nodes that have exited.
    fn step(&mut self) {
        for id in self.world.machines() {
            let fault = self.faults.get(&id).copied();
            if !self.departed.contains(&id) && !matches!(fault, Some(LastingFault::Dead)) {
                self.world.start_node(id);
            }
            if let Some(fault) = fault {
                fault.apply(&mut self.world, id, true);
            }
        }
        self.world.run_for(STEP);
    }

    fn step_until(&mut self, time: Millis) {
        while now() < time && !has_violation() {
            self.step();
        }
    }

    /// Runs until no intact node is starting or stopping, and those that leave have exited.
    fn finish_operations(&mut self) {
        let deadline = now() + EXIT_TIMEOUT;
        while !has_violation() {
            let is_stopping = |&id: &MachineId| self.world.is_stopping(id);
            let is_starting = |&id: &MachineId| self.world.node(id).is_none();
            let mut leaving = self.departed.iter().copied();
            let mut intact = self.intact().into_iter();
            let busy = leaving
                .find(is_stopping)
                .or_else(|| intact.find(|id| is_stopping(id) || is_starting(id)));
            let Some(busy) = busy else {
                return;
            };
            if now() > deadline {
                self.fail("liveness", &format!("node {busy} still starts or stops"));
            }
            self.step();
        }
    }

    // Events.

    /// A sickness prefers the busiest node, whose stalls are the easiest to mistake for load.
    fn add_fault(&mut self, fault: LastingFault) {
        let intact = self.intact();
        let busiest = self.traffic.busiest(&self.world);
        let victim = busiest
            .filter(|id| intact.contains(id) && fault.is_sickness() && random_bool(0.8))
            .unwrap_or_else(|| choose(&intact));

        count(&format!("lasting fault: {fault:?}"));
        self.record(format!("node {victim} is {fault:?} from {} ms", now()));
        self.faults.insert(victim, fault);
        self.step();
    }

    /// Checks V2.
    fn perform(&mut self, event: Event) {
        self.finish_operations();
        let healthy = self.healthy();
        if has_violation() || healthy.len() < 2 {
            return;
        }

        count(&format!("event: {event:?}"));
        let servable = self.servable_slots();
        match event {
            Event::Leave(nodes) => self.signal(&some_of(healthy, nodes)),
            Event::Replace(nodes) => self.replace(&some_of(healthy, nodes)),
            Event::Join => self.join(),
            Event::Restart => {
                let id = choose(&healthy);
                self.record(format!("node {id} restarts at {} ms", now()));
                self.world.terminate(id);
            }
            Event::SecondFault => {
                let has_sick_node = self.has_sick_node();
                let fault = LastingFault::choose(|fault| !(fault.is_sickness() && has_sick_node));
                return self.add_fault(fault);
            }
        }
        self.finish_operations();

        let lost = &servable - &self.servable_slots();
        if let Some(&slot) = lost.first()
            && self.healthy().len() >= 2
        {
            let details = format!("{} slots, such as {}", lost.len(), self.describe(slot));
            self.fail("V2: an operation costs no quorum", &details);
        }
    }

    fn join(&mut self) {
        let id = self.world.add_node();
        self.record(format!("node {id} joins at {} ms", now()));
    }

    fn signal(&mut self, leaving: &[MachineId]) {
        for &id in leaving {
            self.record(format!("node {id} leaves at {} ms", now()));
            self.departed.insert(id);
            self.world.leave_and_terminate(id);
        }
    }

    /// Does what the manual tells an autoscaling group to do. It starts new machines, signals the
    /// `old` ones, and destroys each of those with its disk once the node has exited.
    fn replace(&mut self, old: &[MachineId]) {
        for _ in old {
            self.join();
        }
        self.finish_operations();

        let machines = self.world.machines();
        let silence = choose(&[0, random_range(0..=MAX_SILENCE)]);
        let silence_ends_at = now() + silence;
        let signal_at = now() + random_range(0..=silence);
        self.record(format!("no node hears another for {silence} ms"));
        for &id in &machines {
            disconnect(&self.world, id, &machines);
        }
        self.step_until(signal_at);
        self.signal(old);
        self.step_until(silence_ends_at);
        for &id in &machines {
            reconnect(&self.world, id, &machines);
        }

        self.finish_operations();
        for &id in old {
            self.world.destroy(id);
            self.departed.remove(&id);
        }
    }

    // Checks.

    /// Checks V1.
    fn expect_service(&mut self) {
        self.finish_operations();
        let bound = if self.has_sick_node() {
            SICKNESS_BOUND
        } else {
            FAILOVER_BOUND
        };

        let started = now();
        let mut disturbed_until = started;
        self.probes.send_through(&self.world, &self.healthy());
        while now() < disturbed_until + QUIET_PERIOD && !has_violation() {
            self.step();
            let mut failures = self.probes.take_failures();
            if !failures.is_empty() {
                let servable = self.servable_slots();
                failures.retain(|failure| servable.contains(&failure.slot));
            }
            if let Some(failure) = failures.first() {
                disturbed_until = now();
                if disturbed_until > started + bound {
                    let details = format!("{failure:?}, {}", self.describe(failure.slot));
                    self.fail("V1: a healthy majority serves", &details);
                }
            }
        }
        self.probes.stop();
        measurement(format!(
            "served after {} ms, of at most {bound}",
            disturbed_until - started
        ));
    }

    /// Brings all nodes back. The placement must recover by itself.
    fn expect_recovery(mut self) {
        self.traffic.stop();
        for (id, fault) in std::mem::take(&mut self.faults) {
            fault.apply(&mut self.world, id, false);
        }
        self.departed.clear();
        // A node that a fault has caught while it was stopping exits only now.
        self.finish_operations();
        self.world.settle();
    }
}

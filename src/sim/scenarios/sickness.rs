//! Nodes that are sick but alive, in a cluster with three replicas.
//!
//! [`Fault::new`] crosses each [`Sickness`] with each [`Degree`], and a [`Spread`] says which nodes
//! have it. A run is judged only by what callers get and by where the slots are.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use clap::ValueEnum;
use ratelimit_client::{Error, Routing};
use ratelimit_core::api::DEFAULT_TIMEOUT;
use ratelimit_core::protocol::error::{KeyRefusal, Outage, WireError};
use ratelimit_core::types::Slot;

use crate::hardware::network::{MachineId, MachineLoss};
use crate::machine::Crash;
use crate::recorder::{has_violation, measurement, violation};
use crate::time::{Millis, SECOND, now, sleep};
use crate::world::World;

/// A calendar quota needs the wall clock.
const POLICIES: &str = "[policy.probe]\nlimit = \"1000000/calendar-month\"\n";

/// The node that the callers use.
const ENTRY: MachineId = 1;
const VICTIM: MachineId = 2;
/// The node that dies or stops while the victim is sick.
const SECOND_VICTIM: MachineId = 3;

/// How often faults are applied, and the owners are looked at.
pub(crate) const STEP: Millis = 10;

/// For how long a sick node may disturb callers: at first, and after each return.
const GRACE: Millis = 30 * SECOND;

/// The longest check in a cluster whose dead node has been replaced.
const MAX_UNDISTURBED_LATENCY: Millis = 50;

const DISK_MIB: u64 = 100_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Sickness {
    DiskSpace,
    Clock,
    SlowWrites,
    Starvation,
    Freezes,
    PacketLoss,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Degree {
    /// No reason to move a slot
    Mild,
    /// Just below the shortest timeout of a ping, or just beyond the threshold of the sickness
    Moderate,
    /// What was reproduced with real nodes
    Severe,
    /// Just below the timeout of a write and the longest one of a ping, or far beyond the threshold
    Extreme,
    /// Severe for 20 s in every 70, which is long enough for the node to return in between
    Intermittent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Spread {
    /// One node is sick
    One,
    /// All nodes are
    All,
    /// Whichever node owns a certain key is
    HotKey,
    /// One node is sick, and then another one is killed
    SecondDeath,
    /// One node is sick, and then another one shuts down
    SecondStop,
}

/// What is wrong with a machine.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    /// The watermark is 1,024 MiB.
    FreeMib(u64),
    /// Clocks may differ by 210 ms.
    ClockAhead(i64),
    WriteLatency(Millis),
    Millicores(u64),
    /// For the first span in every second one.
    Frozen(Millis, Millis),
    Loss(MachineLoss),
}

impl Fault {
    pub(crate) fn new(sickness: Sickness, degree: Degree, spread: Spread) -> Self {
        let loss = |sent| {
            // If both ends of a link lost a quarter of its packets, the link would lose 44 %, which
            // is more than the extreme degree.
            let received = if spread == Spread::All { 0.0 } else { sent };
            Self::Loss(MachineLoss { sent, received })
        };
        let [mild, moderate, severe, extreme] = match sickness {
            Sickness::DiskSpace => [3000, 2040, 1500, 10].map(Self::FreeMib),
            Sickness::Clock => [200, 300, 30_000, -3_600_000].map(Self::ClockAhead),
            Sickness::SlowWrites => [2, 100, 400, 950].map(Self::WriteLatency),
            Sickness::Starvation => [200, 8, 5, 3].map(Self::Millicores),
            Sickness::Freezes => [(40, 1000), (190, 400), (1500, 4500), (950, 1100)]
                .map(|(span, period)| Self::Frozen(span, period)),
            Sickness::PacketLoss => [0.01, 0.25, 0.3, 0.4].map(loss),
        };
        match degree {
            Degree::Mild => mild,
            Degree::Moderate => moderate,
            Degree::Severe | Degree::Intermittent => severe,
            Degree::Extreme => extreme,
        }
    }

    /// Gives machine `id` the fault for the next [`STEP`], or cures it.
    pub(crate) fn apply(self, world: &mut World, id: MachineId, is_sick: bool) {
        let machine = world.machine(id);
        match self {
            Self::FreeMib(mib) => {
                let free_mib = if is_sick { mib } else { DISK_MIB };
                let disk = machine.disk().borrow();
                disk.store().set_disk_usage(free_mib << 20, DISK_MIB << 20);
            }
            Self::ClockAhead(ms) => machine.set_wall_clock_offset(if is_sick { ms } else { 0 }),
            Self::WriteLatency(ms) => machine.set_write_latency(if is_sick { ms } else { 0 }),
            Self::Millicores(quota) => machine.set_cpu_quota(is_sick.then_some(quota)),
            Self::Frozen(span, period) => {
                let phase = (now() + 130 * Millis::from(id)) % period;
                if is_sick && phase < span {
                    world.pause(id);
                } else {
                    world.unpause(id);
                }
            }
            Self::Loss(loss) => {
                let loss = if is_sick {
                    loss
                } else {
                    MachineLoss::default()
                };
                world.network().set_machine_loss(id, loss);
            }
        }
    }
}

pub(crate) fn run(nodes: u8, sickness: Sickness, degree: Degree, spread: Spread) {
    let mut trial = Trial::start(nodes, Fault::new(sickness, degree, spread));
    match (spread, degree) {
        (Spread::One, Degree::Mild) => mild(&mut trial),
        (Spread::One, Degree::Intermittent) => intermittent(&mut trial),
        (Spread::One, _) => lasting(&mut trial),
        (Spread::All, _) => everywhere(&mut trial),
        (Spread::HotKey, _) => hot_key(&mut trial),
        (Spread::SecondDeath, _) => {
            second_loss(&mut trial, |world| world.crash(SECOND_VICTIM, Crash::Kill));
        }
        (Spread::SecondStop, _) => second_loss(&mut trial, |world| world.terminate(SECOND_VICTIM)),
    }
    if spread != Spread::One {
        let is_required = |refusal: &WireError| is_required(refusal, degree, spread);
        trial.expect_failed_percent(max_failed_percent(degree), is_required);
        trial.expect_recovery();
    }
}

/// The share of the checks that may fail while no hand-off can take the sickness out of their way.
const fn max_failed_percent(degree: Degree) -> usize {
    match degree {
        Degree::Mild => 0,
        Degree::Moderate => 20,
        // All nodes may then be too slow for any check, so only their recovery is certain.
        Degree::Severe | Degree::Extreme | Degree::Intermittent => 100,
    }
}

/// Whether the nodes must answer with `refusal`, because no healthy node can stand in.
fn is_required(refusal: &WireError, degree: Degree, spread: Spread) -> bool {
    let has_second_loss = matches!(spread, Spread::SecondDeath | Spread::SecondStop);
    match refusal {
        _ if degree == Degree::Mild => false,
        // Each quorum has a disk that is nearly full.
        WireError::NewKeyRefused {
            cause: KeyRefusal::DiskSpace,
        } => has_second_loss || spread == Spread::All,
        // Two clocks are left, and neither has a majority.
        WireError::CountsUnavailable {
            cause: Outage::UntrustedClock,
            ..
        } => has_second_loss,
        _ => false,
    }
}

fn mild(trial: &mut Trial) {
    trial.run_for(30 * SECOND, |_, id| id == VICTIM);
    trial.report();
    trial.expect_moves_per_slot(0);
    if trial.failed_checks() > 0 {
        violation("availability", "a mild fault has failed checks");
    }
}

fn lasting(trial: &mut Trial) {
    trial.run_for(90 * SECOND, |_, id| id == VICTIM);
    trial.report();
    trial.expect_rare_disturbances(1);

    // The node takes its slots back by itself.
    trial.run_for(STEP, |_, _| false);
    trial.expect_soon(80 * SECOND, "the cured node owns slots", |world| {
        owns_slots(world, VICTIM)
    });
}

/// The node returns after the first bout, and its wait then outlasts the gaps between them.
fn intermittent(trial: &mut Trial) {
    for _ in 0..3 {
        trial.run_for(20 * SECOND, |_, id| id == VICTIM);
        trial.run_for(50 * SECOND, |_, _| false);
    }
    trial.report();
    trial.expect_undisturbed(GRACE..69 * SECOND);
    trial.expect_undisturbed(70 * SECOND + GRACE..210 * SECOND);
}

fn everywhere(trial: &mut Trial) {
    trial.run_for(60 * SECOND, |_, _| true);
    trial.report();
    trial.expect_moves_per_slot(1);
}

/// A node that gives up the key looks well, and the next owner falls sick.
fn hot_key(trial: &mut Trial) {
    let slot = trial.world.slot_of("hot");
    let is_owner = |world: &World, id| world.owner(slot) == Some(id);
    trial.run_for(300 * SECOND, is_owner);
    trial.report();
    // Leaving, or returning, moves a third of the slots. Waits of 30, 60 and 120 s allow seven such
    // moves, whereas a constant wait would allow 14.
    trial.expect_moves_per_slot(3);
}

/// Nothing waits for the sick node to recover, although each quorum now needs it.
fn second_loss(trial: &mut Trial, lose: fn(&mut World)) {
    trial.run_for(GRACE, |_, id| id == VICTIM);
    // Before a node counts as unfit, its third of the slots may fail over and return.
    trial.expect_moves_per_slot(2);

    let is_lost = |&slot: &Slot| trial.world.owner(slot) == Some(SECOND_VICTIM);
    let lost_slots = Slot::all().filter(is_lost).count();
    let earlier_moves = trial.moves();
    lose(&mut trial.world);
    trial.run_for(GRACE, |_, id| id == VICTIM);
    trial.report();

    // No slot may go by way of the sick node.
    let moves = trial.moves() - earlier_moves;
    if moves > lost_slots {
        violation("stability", format!("{moves} moves of {lost_slots} slots"));
    }
    if owns_slots(&trial.world, SECOND_VICTIM) {
        violation("availability", "a lost node still owns slots");
    }
}

/// A check that has ended. Its start is counted from the beginning of the trial.
#[derive(Debug)]
struct Check {
    started: Millis,
    latency: Millis,
    error: Option<String>,
    /// The error, if it came from a node.
    refusal: Option<WireError>,
}

impl Check {
    const fn is_disturbed(&self) -> bool {
        self.error.is_some() || self.latency > MAX_UNDISTURBED_LATENCY
    }
}

/// A cluster under a light load, and what has happened to it.
struct Trial {
    world: World,
    fault: Fault,
    began_at: Millis,
    earlier_reconfigurations: usize,
    checks: Rc<RefCell<Vec<Check>>>,
}

impl Trial {
    fn start(nodes: u8, fault: Fault) -> Self {
        const WARM_UP: Millis = 5 * SECOND;
        let mut world = World::start(nodes, POLICIES, |options| options.cluster.replicas = 3);
        world.environment().max_disk_latency.set(2);
        world.run_for(rand::random_range(0..SECOND));

        let mut trial = Self {
            fault,
            began_at: now() + WARM_UP,
            earlier_reconfigurations: world.reconfigurations(),
            checks: Rc::default(),
            world,
        };
        trial.start_caller(Routing::default());
        trial.start_caller(Routing::Endpoints);
        trial.run_for(WARM_UP, |_, _| false);
        trial
    }

    /// Checks about ten keys a second, most of which are new.
    fn start_caller(&self, routing: Routing) {
        let builder = self.world.client_of(&[ENTRY]);
        let builder = builder.routing(routing).timeout(DEFAULT_TIMEOUT);
        let checks = Rc::clone(&self.checks);
        let began_at = self.began_at;
        self.world.spawn(async move {
            let client = builder.connect_lazy().expect("the options are valid");
            loop {
                let client = client.clone();
                let checks = Rc::clone(&checks);
                tokio::task::spawn_local(async move {
                    let key = rand::random_range(0..10_000).to_string();
                    let sent_at = now();
                    let result = client.check("probe", &key).await;
                    let is_allowed = result.as_ref().is_ok_and(|decision| decision.allowed);
                    let refusal = match &result {
                        Err(Error::Refused(refusal)) => Some(refusal.clone()),
                        _ => None,
                    };
                    if let Some(started) = sent_at.checked_sub(began_at) {
                        checks.borrow_mut().push(Check {
                            started,
                            latency: now() - sent_at,
                            error: (!is_allowed).then(|| format!("{result:?}")),
                            refusal,
                        });
                    }
                });
                sleep(rand::random_range(1..200)).await;
            }
        });
    }

    fn run_for(&mut self, span: Millis, is_sick: impl Fn(&World, MachineId) -> bool) {
        let end = now() + span;
        while now() < end && !has_violation() {
            for id in self.world.machines() {
                let is_sick = is_sick(&self.world, id);
                self.fault.apply(&mut self.world, id, is_sick);
            }
            self.world.run_for(STEP);
        }
    }

    fn moves(&self) -> usize {
        self.world.reconfigurations() - self.earlier_reconfigurations
    }

    fn failed_checks(&self) -> usize {
        let checks = self.checks.borrow();
        checks.iter().filter(|check| check.error.is_some()).count()
    }

    /// The spans in which checks were slow or failed. Each ends with ten quiet seconds.
    fn disturbances(&self) -> Vec<Range<Millis>> {
        let checks = self.checks.borrow();
        let disturbed = checks.iter().filter(|check| check.is_disturbed());
        let mut times: Vec<Millis> = disturbed.map(|check| check.started).collect();
        times.sort_unstable();
        times
            .chunk_by(|earlier, later| later - earlier < 10 * SECOND)
            .map(|span| span[0]..span[span.len() - 1])
            .collect()
    }

    fn report(&self) {
        let checks = self.checks.borrow();
        let disturbed = checks.iter().filter(|check| check.is_disturbed()).count();
        measurement(format!(
            "of {} checks, {} failed and {disturbed} were disturbed, at {:?} ms; {} moves",
            checks.len(),
            self.failed_checks(),
            self.disturbances(),
            self.moves()
        ));
    }

    /// Expects that callers notice the sickness for no longer than the [`GRACE`] at a time: at
    /// first, and at up to `returns` returns.
    fn expect_rare_disturbances(&self, returns: usize) {
        let mut later = self.disturbances();
        later.retain(|span| span.end > GRACE);
        let is_return = |span: &Range<Millis>| span.start > GRACE && span.end - span.start < GRACE;
        if later.len() > returns || !later.iter().all(is_return) {
            violation("availability", format!("disturbed at {later:?} ms"));
        }
    }

    fn expect_undisturbed(&self, span: Range<Millis>) {
        let checks = self.checks.borrow();
        let mut disturbed = checks.iter().filter(|check| check.is_disturbed());
        if let Some(check) = disturbed.find(|check| span.contains(&check.started)) {
            violation("availability", format!("{check:?}"));
        }
    }

    /// Expects that at most this share of the checks fails, apart from the required refusals.
    fn expect_failed_percent(&self, most: usize, is_required: impl Fn(&WireError) -> bool) {
        let checks = self.checks.borrow();
        let refusals = checks.iter().filter_map(|check| check.refusal.as_ref());
        let required = refusals.filter(|refusal| is_required(refusal)).count();
        let failed = self.failed_checks() - required;
        if 100 * failed > most * checks.len() {
            violation("availability", format!("{failed} checks have failed"));
        }
    }

    /// Cures all nodes, and expects that no check fails after the [`GRACE`].
    fn expect_recovery(&mut self) {
        self.run_for(GRACE, |_, _| false);
        self.checks.borrow_mut().clear();
        self.run_for(5 * SECOND, |_, _| false);
        self.expect_failed_percent(0, |_| false);
        if self.checks.borrow().is_empty() {
            violation("liveness", "no check ends after the cure");
        }
    }

    fn expect_moves_per_slot(&self, most: usize) {
        if self.moves() > most * Slot::count() {
            violation("stability", format!("{} moves", self.moves()));
        }
    }

    fn expect_soon(&mut self, timeout: Millis, what: &str, holds: fn(&World) -> bool) {
        let deadline = now() + timeout;
        while !holds(&self.world) && !has_violation() {
            if now() > deadline {
                violation("liveness", format!("it never happens that {what}"));
            }
            self.world.run_for(SECOND);
        }
    }
}

fn owns_slots(world: &World, id: MachineId) -> bool {
    Slot::all().any(|slot| world.owner(slot) == Some(id))
}

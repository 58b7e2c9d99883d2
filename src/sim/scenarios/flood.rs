//! Three replicas are offered more checks than they can decide, or half as many.
//!
//! The cores are slow, so that a flood has few checks to simulate. Both policies fail open, so an
//! overload that is taken for an outage shows as degraded decisions.
//!
//! Latencies are much longer than on real nodes, because a simulated node reads no packet until it has
//! finished all work of its turn.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use clap::ValueEnum;
use ratelimit_client::{Client, OnUnavailable, Routing};
use ratelimit_core::api::{DEFAULT_TIMEOUT, Error};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::Slot;
use tokio::task::spawn_local;

use super::zones;
use crate::hardware::cpu::{CHECK_COST, REFUSAL_COST};
use crate::hardware::network::MachineId;
use crate::machine::Crash;
use crate::recorder::{measurement, violation};
use crate::time::{Millis, SECOND, now, sleep};
use crate::world::World;

/// The cluster then decides about 4,000 checks a second.
const FLOOD_SLOWDOWN: u64 = 12;

/// At half of the capacity, checks arrive singly. A core as slow as that of a flood would spend most
/// of its time on their packets, and so be overloaded after all.
const CALM_SLOWDOWN: u64 = 4;

/// Enough to keep the nodes busy.
const CAPACITY_CALLERS: usize = 450;
const CAPACITY_SPAN: Millis = 2 * SECOND;

/// The failure detectors allow for the slow pings of that measurement for this long.
const COOL_DOWN: Millis = 32 * SECOND;

const FLOOD_SPAN: Millis = 6 * SECOND;

/// In this first part of a flood, the queues are still filling.
const ONSET: Millis = 2 * SECOND;

/// Longer than a node must stall before it hands off its slots, and than a late node waits before it
/// suspects a peer.
const LONG_FLOOD_SPAN: Millis = 15 * SECOND;

/// Every check that starts this long after a flood is decided.
const RECOVERY: Millis = 2 * SECOND;

/// The share of the capacity that is decided in any of these floods, while all nodes run.
const MIN_DECIDED_PERCENT: u64 = 50;

/// The nodes that callers reach without knowing the owners.
const ENDPOINTS: [MachineId; 2] = [1, 3];

/// The share of the bystanders' checks that is decided beside a hot key.
const MIN_SERVED_PERCENT: usize = 99;

/// A node writes its own commits and those of two peers, which together exceed the shedder's target.
const SLOW_WRITE: Millis = 40;

const BYSTANDER_INTERVAL: Millis = 50;
const SPENT_KEYS: u32 = 12;
const VICTIM: MachineId = 2;

/// Something that is so during the flood.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Circumstance {
    /// All checks are for one key, which has spent its limit
    HotKey,
    /// The flood lasts for 15 s instead of 6
    Long,
    /// A node is killed after a second
    Death,
    /// The nodes are 10 ms apart, and each grant waits for an fsync
    ZonesAndFsync,
    /// Each write blocks a node for 40 ms
    SlowWrites,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Caller {
    Flooder,
    Bystander,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Allowed,
    Denied,
    Degraded,
    /// Uncounted, because a node or the client is overloaded.
    Refused,
    Failed(String),
}

#[derive(Debug)]
struct Check {
    caller: Caller,
    key: u32,
    started: Millis,
    latency: Millis,
    outcome: Outcome,
}

impl Check {
    const fn is_decided(&self) -> bool {
        matches!(self.outcome, Outcome::Allowed | Outcome::Denied)
    }
}

/// Sends checks, and keeps those that have ended.
#[derive(Clone)]
struct Sender {
    caller: Caller,
    /// Two that let a node forward, as a proxy does, and one that knows the owners.
    clients: Rc<[Client]>,
    checks: Rc<RefCell<Vec<Check>>>,
}

impl Sender {
    fn new(world: &mut World, caller: Caller, fallback: OnUnavailable) -> Self {
        let builders = [
            world.client_of(&[ENDPOINTS[0]]).routing(Routing::Endpoints),
            world.client_of(&[ENDPOINTS[1]]).routing(Routing::Endpoints),
            world.client(),
        ];
        let clients = Rc::new(RefCell::new(Vec::new()));
        let connected = Rc::clone(&clients);
        world.run_task(async move {
            for builder in builders {
                let builder = builder.timeout(DEFAULT_TIMEOUT).denial_cache_size(0);
                let client = Box::pin(builder.on_unavailable(fallback).connect()).await;
                connected.borrow_mut().extend(client);
            }
        });
        Self {
            caller,
            clients: clients.take().into(),
            checks: Rc::default(),
        }
    }

    /// Checks one of the spent keys, or else a key that is far below its limit.
    async fn check(self, spent_key: Option<u32>) -> Outcome {
        let client = &self.clients[rand::random_range(0..self.clients.len())];
        let policy = spent_key.map_or("load", |_| "spent");
        let key = spent_key.unwrap_or_else(|| rand::random_range(SPENT_KEYS..15_000));
        let started = now();
        let outcome = match client.check(policy, &key.to_string()).await {
            Ok(decision) if decision.is_degraded() => Outcome::Degraded,
            Ok(decision) if decision.allowed => Outcome::Allowed,
            Ok(_) => Outcome::Denied,
            Err(Error::Refused(WireError::Overloaded { .. } | WireError::KeyOverloaded { .. })) => {
                Outcome::Refused
            }
            Err(Error::Overloaded) => Outcome::Refused,
            Err(error) => Outcome::Failed(error.to_string()),
        };
        self.checks.borrow_mut().push(Check {
            caller: self.caller,
            key,
            started,
            latency: now() - started,
            outcome: outcome.clone(),
        });
        outcome
    }
}

pub(crate) fn run(percent: u64, circumstances: &[Circumstance]) {
    let has = |circumstance| circumstances.contains(&circumstance);
    let mut world = start(has(Circumstance::ZonesAndFsync));
    let bystander = Sender::new(&mut world, Caller::Bystander, OnUnavailable::Error);
    spend_limits(&mut world, &bystander);

    // With this fallback, `overloaded` would let the hot key pass.
    let (hot_key, fallback) = if has(Circumstance::HotKey) {
        (Some(0), OnUnavailable::Allow)
    } else {
        (None, OnUnavailable::Error)
    };
    let flooder = Sender::new(&mut world, Caller::Flooder, fallback);
    let is_calm = percent <= 50;
    let slowdown = if is_calm {
        CALM_SLOWDOWN
    } else {
        FLOOD_SLOWDOWN
    };
    for id in world.machines() {
        world.machine(id).set_cpu_slowdown(slowdown);
    }
    let capacity = measure_capacity(&mut world, &flooder, hot_key);
    if has(Circumstance::SlowWrites) {
        for id in world.machines() {
            world.machine(id).set_write_latency(SLOW_WRITE);
        }
    }

    let span = if has(Circumstance::Long) {
        LONG_FLOOD_SPAN
    } else {
        FLOOD_SPAN
    };
    let flood = now()..now() + span;
    let reconfigurations = world.reconfigurations();
    start_flood(&world, &flooder, hot_key, capacity * percent / 100, span);
    start_bystander(&world, &bystander, flood.end + RECOVERY + SECOND);

    world.run_for(SECOND);
    let mut orphaned = Vec::new();
    if has(Circumstance::Death) {
        orphaned = slots_of_victim(&world);
        world.crash(VICTIM, Crash::Kill);
    }
    world.run_for(span - SECOND);
    if has(Circumstance::Death) && !slots_of_victim(&world).is_empty() {
        violation("availability", "a dead node still owns slots");
    }
    world.run_for(RECOVERY + 4 * SECOND);

    let mut checks = flooder.checks.take();
    checks.append(&mut bystander.checks.take());
    let results = Results {
        checks,
        flood,
        capacity,
    };
    results.report();
    // In a flood, a failover can take so long that it is a real outage for the dead node's keys.
    let has_outage =
        |check: &Check| !is_calm && orphaned.contains(&world.slot_of(&check.key.to_string()));
    results.expect_limits_to_hold(has_outage);
    results.expect_recovery();
    if !has(Circumstance::Death) && world.reconfigurations() > reconfigurations {
        violation("stability", "load alone has moved a slot");
    }

    if is_calm {
        results.expect_decided("at half of the capacity", |_| true);
    } else if has(Circumstance::Death) {
        // Two of the three nodes are left.
        results.expect_throughput(min_decided_percent(percent) * 2 / 3);
    } else {
        results.expect_throughput(min_decided_percent(percent));
        results.expect_only_refusals();
        if hot_key.is_some() {
            results.expect_bystanders_served();
        }
    }
}

/// The share of the capacity that must be decided if `offered_percent` of it are offered.
///
/// `src/docs/concepts/floods.md` has the formula for what the refusals leave. It does not count
/// packets, which may take a third of that. At twice the capacity, the floor is thus 58 %.
fn min_decided_percent(offered_percent: u64) -> u64 {
    let time_left = (100 * CHECK_COST).saturating_sub(offered_percent * REFUSAL_COST);
    let by_formula = time_left / (CHECK_COST - REFUSAL_COST);
    MIN_DECIDED_PERCENT.max(by_formula.min(offered_percent) * 2 / 3)
}

fn start(has_zones_and_fsync: bool) -> World {
    let durability = if has_zones_and_fsync {
        "fsync"
    } else {
        "process"
    };
    let policy = |name, limit| {
        format!(
            "[policy.{name}]\nlimit = \"{limit}/hour\"\non_failure = \"allow\"\n\
             durability = \"{durability}\"\n"
        )
    };
    let policies = policy("load", 1_000_000) + &policy("spent", 1);
    let world = World::start(3, &policies, move |options| {
        options.cluster.replicas = 3;
        if has_zones_and_fsync {
            zones::assign_zone(options);
        }
    });
    if has_zones_and_fsync {
        zones::delay_between_zones(&world, 10, 1);
        world.environment().max_disk_latency.set(10);
    }
    world
}

fn slots_of_victim(world: &World) -> Vec<Slot> {
    let is_owned = |&slot: &Slot| world.owner(slot) == Some(VICTIM);
    Slot::all().filter(is_owned).collect()
}

fn spend_limits(world: &mut World, sender: &Sender) {
    let spender = sender.clone();
    world.run_task(async move {
        for key in 0..SPENT_KEYS {
            spender.clone().check(Some(key)).await;
        }
    });
    sender.checks.take();
}

/// Returns the checks per second that callers get if each waits for its response.
fn measure_capacity(world: &mut World, sender: &Sender, key: Option<u32>) -> u64 {
    let end = now() + CAPACITY_SPAN;
    for _ in 0..CAPACITY_CALLERS {
        let sender = sender.clone();
        world.spawn(async move {
            while now() < end {
                if sender.clone().check(key).await == Outcome::Refused {
                    sleep(100).await;
                }
            }
        });
    }
    world.run_for(CAPACITY_SPAN + COOL_DOWN);

    let checks = sender.checks.take();
    let is_in_time = |check: &&Check| check.is_decided() && check.started + check.latency <= end;
    checks.iter().filter(is_in_time).count() as u64 * SECOND / CAPACITY_SPAN
}

/// Sends `rate` checks a second, without waiting for responses.
fn start_flood(world: &World, sender: &Sender, key: Option<u32>, rate: u64, span: Millis) {
    let sender = sender.clone();
    let start = now();
    world.spawn(async move {
        for number in 0..rate * span / SECOND {
            let due = start + number * SECOND / rate;
            if due > now() {
                sleep(due - now()).await;
            }
            spawn_local(sender.clone().check(key));
        }
    });
}

fn start_bystander(world: &World, sender: &Sender, end: Millis) {
    let sender = sender.clone();
    world.spawn(async move {
        while now() < end {
            let spent_key = rand::random_range(1..SPENT_KEYS);
            spawn_local(sender.clone().check(Some(spent_key)));
            spawn_local(sender.clone().check(None));
            sleep(BYSTANDER_INTERVAL).await;
        }
    });
}

/// What the callers got during the flood, and afterwards.
struct Results {
    checks: Vec<Check>,
    flood: Range<Millis>,
    capacity: u64,
}

impl Results {
    fn of(&self, caller: Caller) -> impl Iterator<Item = &Check> {
        let checks = self.checks.iter();
        checks.filter(move |check| check.caller == caller && self.flood.contains(&check.started))
    }

    /// The rate of the flooder's decisions after the [`ONSET`], as a share of the capacity.
    fn decided_percent(&self) -> u64 {
        let span = self.flood.start + ONSET..self.flood.end;
        let is_in_span =
            |check: &&Check| check.is_decided() && span.contains(&(check.started + check.latency));
        let decided = self.of(Caller::Flooder).filter(is_in_span).count() as u64;
        100 * decided * SECOND / (span.end - span.start) / self.capacity.max(1)
    }

    fn report(&self) {
        measurement(format!(
            "the capacity is {} checks a second, and {} % of it was decided",
            self.capacity,
            self.decided_percent()
        ));
        for caller in [Caller::Flooder, Caller::Bystander] {
            let mut outcomes = BTreeMap::<_, usize>::new();
            let mut latencies = Vec::new();
            for check in self.of(caller) {
                *outcomes.entry(&check.outcome).or_default() += 1;
                latencies.extend(check.is_decided().then_some(check.latency));
            }
            latencies.sort_unstable();
            let p99 = latencies.get(latencies.len() * 99 / 100).unwrap_or(&0);
            measurement(format!("{caller:?}: {outcomes:?}, p99 {p99} ms"));
        }
    }

    fn expect_limits_to_hold(&self, has_outage: impl Fn(&Check) -> bool) {
        for check in &self.checks {
            if check.outcome == Outcome::Degraded && has_outage(check) {
                continue;
            }
            if check.key < SPENT_KEYS
                && matches!(check.outcome, Outcome::Allowed | Outcome::Degraded)
            {
                violation("a spent key never passes", format!("{check:?}"));
            } else if check.outcome == Outcome::Degraded {
                violation("overload is not an outage", format!("{check:?}"));
            }
        }
    }

    fn expect_decided(&self, when: &str, applies: impl Fn(&Check) -> bool) {
        let mut checks = self.checks.iter();
        if let Some(check) = checks.find(|check| applies(check) && !check.is_decided()) {
            violation("availability", format!("{when}: {check:?}"));
        }
    }

    fn expect_recovery(&self) {
        let recovered_at = self.flood.end + RECOVERY;
        self.expect_decided("after the flood", |check| check.started >= recovered_at);
    }

    fn expect_only_refusals(&self) {
        self.expect_decided("during the flood", |it| it.outcome != Outcome::Refused);
    }

    fn expect_throughput(&self, min_percent: u64) {
        let percent = self.decided_percent();
        if percent < min_percent {
            violation("availability", format!("{percent} % were decided"));
        }
    }

    fn expect_bystanders_served(&self) {
        let checks = self.of(Caller::Bystander).count();
        let served = self.of(Caller::Bystander).filter(|it| it.is_decided());
        let percent = 100 * served.count() / checks;
        if percent < MIN_SERVED_PERCENT {
            violation("availability", format!("{percent} % of the bystanders"));
        }
    }
}

//! Scripted faults in a cluster with three replicas, and bounds on what callers notice. The bounds
//! are in simulated time, so they do not depend on the machine that runs the test.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ratelimit_client::Routing;
use ratelimit_core::api::DEFAULT_TIMEOUT;
use ratelimit_core::protocol::admin::NodeCommand;
use ratelimit_core::types::{Slot, SlotConfig};

use super::zones::{self, ENTRY, RELAY, ZONES};
use crate::hardware::network::{LinkQuality, MachineId, MachineLoss};
use crate::machine::Crash;
use crate::recorder::{has_violation, measurement, violation};
use crate::time::{Millis, SECOND, now, sleep};
use crate::world::{CALL_TIMEOUT, CLIENT_MACHINE, World, disconnect};

pub(crate) const POLICIES: &str = "[policy.probe]\nlimit = \"1000000/min\"\n";

const KEYS: usize = 48;

/// The bound on the median pause of the keys whose owner has failed.
const MAX_FAILOVER_PAUSE: Millis = 500;

/// The manual's bounds on a failover just after a shortage of CPU, and during one.
const MAX_FAILOVER_AFTER_SHORTAGE: Millis = 4 * SECOND;
const MAX_FAILOVER_DURING_SHORTAGE: Millis = 12 * SECOND;

/// The bound on the latency of keys that a fault must not affect.
const MAX_UNDISTURBED_LATENCY: Millis = 50;

/// The machine that fails.
const VICTIM: MachineId = 2;

/// The interval at which the probes make about 100 checks a second.
const THROTTLED_INTERVAL: Millis = SECOND;

/// Little more than the nodes need for that.
const THROTTLED_MILLICORES: u64 = 25;

/// How a node fails.
#[derive(Debug, Clone, Copy)]
pub(crate) enum NodeFailure {
    Killed,
    Paused,
    /// It can send but not receive.
    SendOnly,
}

impl NodeFailure {
    pub(crate) const ALL: [Self; 3] = [Self::Killed, Self::Paused, Self::SendOnly];

    fn inject(self, world: &mut World, victim: MachineId) {
        match self {
            Self::Killed => world.crash(victim, Crash::Kill),
            Self::Paused => world.pause(victim),
            Self::SendOnly => {
                for from in world.machines().into_iter().chain([CLIENT_MACHINE]) {
                    world.network().cut(from, victim);
                }
            }
        }
    }
}

/// One of three nodes fails. Its keys pause briefly, no other key does, and no check fails.
pub(crate) fn node_failure(failure: NodeFailure) {
    let mut world = start(3, LinkQuality::default());
    let probes = Probes::start(&mut world, 20, &[VICTIM]);
    let victim = world.node_id(VICTIM);
    failure.inject(&mut world, VICTIM);

    // Long enough for connections to time out and for gossip to react.
    world.run_for(12 * SECOND);
    probes.expect_failover("the failed node's keys", |slot| Some(slot.owner) == victim);
    probes.expect_undisturbed("other keys", |slot| Some(slot.owner) != victim);
}

/// One of three nodes fails just as a shortage of CPU ends, so its peers still suspect it slowly.
pub(crate) fn failure_after_shortage(failure: NodeFailure) {
    let mut world = start(3, LinkQuality::default());
    let all = world.machines();
    stutter(&mut world, &all, 4 * SECOND, |_| false);

    let failed_at = now();
    failure.inject(&mut world, VICTIM);
    if !world.run_until(MAX_FAILOVER_AFTER_SHORTAGE, has_failed_over) {
        violation("availability", "the failover takes too long");
    }
    measurement(format!("the failover took {} ms", now() - failed_at));
}

/// One of three nodes fails, and the other two remain short of CPU.
pub(crate) fn failure_during_shortage(failure: NodeFailure) {
    let mut world = start(3, LinkQuality::default());
    let mut machines = world.machines();
    stutter(&mut world, &machines, 4 * SECOND, |_| false);

    let failed_at = now();
    failure.inject(&mut world, VICTIM);
    machines.retain(|&id| id != VICTIM);
    let bound = MAX_FAILOVER_DURING_SHORTAGE;
    stutter(&mut world, &machines, bound, has_failed_over);
    if !has_failed_over(&world) {
        violation("availability", "the failover takes too long");
    }
    measurement(format!("the failover took {} ms", now() - failed_at));
}

fn has_failed_over(world: &World) -> bool {
    Slot::all().all(|slot| world.owner(slot) != Some(VICTIM) && world.is_served(slot))
}

/// Stops each of `machines` for 30 to 250 ms at a time, for `span` or until `is_done`.
fn stutter(world: &mut World, machines: &[MachineId], span: Millis, is_done: fn(&World) -> bool) {
    const TURN: Millis = 10;
    let mut resumes_at = BTreeMap::new();
    let end = now() + span;
    while now() < end && !is_done(world) && !has_violation() {
        for &id in machines {
            let resumes_at = resumes_at.entry(id).or_insert(0);
            if *resumes_at <= now() {
                world.unpause(id);
                *resumes_at = now() + TURN + rand::random_range(30..=250);
            } else {
                world.pause(id);
            }
        }
        world.run_for(TURN);
    }
    for &id in machines {
        world.unpause(id);
    }
}

/// One of six nodes in three zones fails, while the callers in its zone send checks through it. No
/// check fails, and once its slots have failed over, none waits for it.
pub(crate) fn relay_failure(failure: NodeFailure) {
    let (mut world, probes) = start_relaying(CALL_TIMEOUT);

    let relay = world.node_id(RELAY).expect("the node has started");
    let is_relayed = |slot: &SlotConfig| slot.replicas.contains(relay) && slot.owner != relay;
    failure.inject(&mut world, RELAY);
    world.run_for(2 * SECOND);
    probes.summarize("relayed keys", is_relayed);
    probes.expect_failover("the failed node's keys", |slot| slot.owner == relay);
    probes.expect_undisturbed("other keys", |slot| !slot.replicas.contains(relay));

    probes.reset();
    world.run_for(4 * SECOND);
    probes.expect_undisturbed("all keys after the failover", |_| true);
}

/// A link of that relay breaks, which causes no failover: the one to the other node of its zone, or
/// one to an owner. No check with the default timeout fails, and later ones do not wait.
pub(crate) fn broken_relay_link(is_within_zone: bool) {
    let (mut world, probes) = start_relaying(DEFAULT_TIMEOUT);
    let owner = world.neighbours(RELAY).pop_first();
    let other_end = owner.filter(|_| !is_within_zone).unwrap_or(ENTRY);
    disconnect(&world, RELAY, &[other_end]);

    world.run_for(SECOND);
    let later_probes = Probes::start(&mut world, 20, &[RELAY]);
    world.run_for(4 * SECOND);
    // The relay's own keys are not relayed. They have a script of their own, `broken-link`.
    let relay = world.node_id(RELAY);
    let has_other_owner = |slot: &SlotConfig| Some(slot.owner) != relay;
    probes.summarize("the other nodes' keys", has_other_owner);
    later_probes.expect_undisturbed("the same for later callers", has_other_owner);
}

/// Starts six nodes in three zones, and callers whose checks go through [`RELAY`].
fn start_relaying(timeout: Duration) -> (World, Probes) {
    let mut world = World::start(2 * ZONES, POLICIES, |options| {
        options.cluster.replicas = 3;
        zones::assign_zone(options);
    });
    zones::delay_between_zones(&world, 2, ENTRY);
    world.run_for(rand::random_range(0..SECOND));
    let probes = Probes::with_timeout(&mut world, 20, &[RELAY], timeout);

    let relay = world.node(RELAY).expect("the node is running");
    if relay.cluster.forwarder.counts().forwarded == 0 {
        violation("round trips between zones", "no check was relayed");
    }
    (world, probes)
}

/// One of nine nodes is killed. Callers at a node that shares no slot with it see the same failover
/// as those of a small cluster.
pub(crate) fn bystander() {
    let mut world = start(9, LinkQuality::default());
    let victim = world
        .owner(world.slot_of("0"))
        .expect("the cluster has settled");
    let mut involved = Vec::from_iter(world.neighbours(victim));
    involved.push(victim);
    let probes = Probes::start(&mut world, 20, &involved);

    let dead = world.node_id(victim);
    world.crash(victim, Crash::Kill);
    world.run_for(8 * SECOND);
    probes.expect_failover("the failed node's keys", |slot| Some(slot.owner) == dead);
    probes.expect_undisturbed("other keys", |slot| Some(slot.owner) != dead);
}

/// Two of five nodes are killed. Slots that still have a quorum do not notice those that do not.
pub(crate) fn two_of_five() {
    let mut world = start(5, LinkQuality::default());
    let victims = [VICTIM, partner_in_one_copyset(&world, VICTIM)];
    let probes = Probes::start(&mut world, 20, &victims);
    let dead = victims.map(|id| world.node_id(id).expect("the node has started"));
    for id in victims {
        world.crash(id, Crash::Kill);
    }
    world.run_for(8 * SECOND);
    let has_quorum = |slot: &SlotConfig| !dead.iter().all(|&node| slot.replicas.contains(node));
    probes.expect_undisturbed("keys with a live owner and a quorum", |slot| {
        has_quorum(slot) && !dead.contains(&slot.owner)
    });
    probes.expect_failover("keys with a dead owner and a quorum", |slot| {
        has_quorum(slot) && dead.contains(&slot.owner)
    });
}

/// A machine that has replicas of some of the slots of `owner`, but not of all.
fn partner_in_one_copyset(world: &World, owner: MachineId) -> MachineId {
    let owned: Vec<SlotConfig> = Slot::all()
        .filter(|&slot| world.owner(slot) == Some(owner))
        .filter_map(|slot| world.chosen(slot))
        .collect();
    let has_some = |&id: &MachineId| {
        let node = world.node_id(id).expect("the node has started");
        let shared = owned.iter().filter(|slot| slot.replicas.contains(node));
        (1..owned.len()).contains(&shared.count())
    };
    let partner = world.machines().into_iter().find(has_some);
    partner.expect("the owner's copysets differ")
}

/// One of three nodes is killed, and returns after its slots have failed over. While it catches up
/// and takes them back, no check fails or waits as long as for a failover.
pub(crate) fn node_return() {
    // The news of a failover takes several round trips, during which the node must hold back.
    let quality = LinkQuality {
        latency: 20,
        ..LinkQuality::default()
    };
    let mut world = start(3, quality);
    world.crash(VICTIM, Crash::Kill);
    world.run_for(5 * SECOND);
    let probes = Probes::start(&mut world, 100, &[VICTIM]);
    world.start_node(VICTIM);
    world.settle();
    for Waits { max, .. } in probes.summarize("all keys", |_| true) {
        if max >= MAX_FAILOVER_PAUSE {
            violation("availability", format!("a key paused for {max} ms"));
        }
    }
}

/// With 40 ms each way, a node restarts gracefully. No check fails.
pub(crate) fn distant_restart() {
    let mut world = start(3, distant());
    let probes = Probes::start(&mut world, 100, &[VICTIM]);

    world.terminate(VICTIM);
    world.run_until(60 * SECOND, |world| !world.machine(VICTIM).is_up());
    world.run_for(SECOND);
    world.start_node(VICTIM);
    world.settle();
    probes.summarize("all keys", |_| true);
}

/// With 40 ms each way, a node joins. No check fails.
pub(crate) fn distant_join() {
    let mut world = start(3, distant());
    let probes = Probes::start(&mut world, 100, &[]);

    world.add_node();
    world.settle();
    probes.summarize("all keys", |_| true);
}

/// Three nodes join three others, and all are short of CPU. That takes long, but no check fails.
pub(crate) fn throttled_join() {
    let (mut world, probes) = start_throttled(3);
    for _ in 0..3 {
        let id = world.add_node();
        world.machine(id).set_cpu_quota(Some(THROTTLED_MILLICORES));
    }
    finish_throttled(&mut world, &probes);
}

/// One of four nodes is drained, and all are short of CPU. No check fails.
pub(crate) fn throttled_drain() {
    let (mut world, probes) = start_throttled(4);
    world.command(VICTIM, NodeCommand::Drain);
    finish_throttled(&mut world, &probes);
}

fn start_throttled(nodes: u8) -> (World, Probes) {
    let mut world = start(nodes, LinkQuality::default());
    // Under this quota, a hand-off can keep a slot frozen for longer than `CALL_TIMEOUT`.
    let probes = Probes::with_timeout(&mut world, THROTTLED_INTERVAL, &[VICTIM], DEFAULT_TIMEOUT);
    for id in world.machines() {
        world.machine(id).set_cpu_quota(Some(THROTTLED_MILLICORES));
    }
    world.run_for(3 * SECOND);
    probes.summarize("all keys before the moves", |_| true);
    (world, probes)
}

fn finish_throttled(world: &mut World, probes: &Probes) {
    let started = now();
    world.settle_within(900 * SECOND);
    measurement(format!("the moves took {} s", (now() - started) / SECOND));
    probes.summarize("all keys", |_| true);
}

/// Ten minutes on a poor network pass without a failover.
pub(crate) fn stability(quality: LinkQuality) {
    let mut world = start(3, quality);
    let probes = Probes::start(&mut world, 5 * SECOND, &[]);
    let before = world.reconfigurations();
    if world.run_until(600 * SECOND, |world| world.reconfigurations() > before) {
        violation(
            "stability",
            "a slot was reconfigured although no node failed",
        );
    }
    probes.summarize("all keys", |_| true);
}

/// One of three nodes loses packets. It hands off its slots, after which no check fails. It takes
/// them back, once, when it has lost none for a while.
pub(crate) fn lossy_node(loss: MachineLoss) {
    let mut world = start(3, LinkQuality::default());
    let probes = Probes::start(&mut world, SECOND, &[VICTIM]);
    let owned = |world: &World| {
        let is_owned = |&slot: &Slot| world.owner(slot) == Some(VICTIM);
        Slot::all().filter(is_owned).count()
    };
    let share = owned(&world);

    let started = now();
    world.network().set_machine_loss(VICTIM, loss);
    while owned(&world) > 0 {
        if now() > started + 60 * SECOND {
            return violation("availability", "a lossy node keeps its slots");
        }
        world.run_for(100);
    }
    measurement(format!("the slots moved within {} ms", now() - started));

    // Clients learn the new routes, and the checks that were under way end.
    world.run_for(10 * SECOND);
    probes.reset();
    let handed_off = world.reconfigurations();
    world.run_for(35 * SECOND);
    world
        .network()
        .set_machine_loss(VICTIM, MachineLoss::default());
    world.run_for(25 * SECOND);
    if world.reconfigurations() > handed_off {
        violation("stability", "a slot moved before the quiet period was over");
    }

    world.run_for(20 * SECOND);
    world.settle();
    let moves = world.reconfigurations() - handed_off;
    if owned(&world) != share || moves != share {
        let details = format!(
            "{} of {share} slots are back, after {moves} moves",
            owned(&world)
        );
        violation("stability", details);
    }
    probes.summarize("all keys", |_| true);
}

/// All links lose 30 % of their packets for two minutes. No node hands off its slots.
pub(crate) fn lossy_cluster() {
    let mut world = start(3, LinkQuality::default());
    world.run_for(5 * SECOND);
    let is_any_lossy = |world: &World| {
        let mut nodes = world.machines().into_iter().filter_map(|id| world.node(id));
        nodes.any(|node| {
            let view = node.cluster.view();
            view.nodes
                .iter()
                .any(|member| member.status.unfit_reason().is_some())
        })
    };
    let before = world.reconfigurations();
    for (loss, span) in [(0.3, 120 * SECOND), (0.0, 15 * SECOND)] {
        world.network().set_quality(LinkQuality {
            loss,
            ..LinkQuality::default()
        });
        if world.run_until(span, is_any_lossy) {
            violation(
                "stability",
                "a node hands off its slots although all lose packets",
            );
        }
    }
    // Eight lost datagrams in a row can still cause a failover, which is undone at once.
    let reconfigurations = world.reconfigurations() - before;
    measurement(format!("{reconfigurations} reconfigurations"));
}

/// All nodes are throttled, as by a cgroup's CPU quota: each runs for 5 ms, and then misses one or
/// more periods of 100 ms. That causes no failover, but a node that is killed is still replaced.
pub(crate) fn throttled() {
    let mut world = start(3, LinkQuality::default());
    let before = world.reconfigurations();
    throttle(&mut world, 2 * SECOND, 1);
    throttle(&mut world, 120 * SECOND, 15);
    if world.reconfigurations() > before {
        violation(
            "stability",
            "a slot was reconfigured although no node failed",
        );
    }

    world.crash(VICTIM, Crash::Kill);
    throttle(&mut world, 20 * SECOND, 1);
    if Slot::all().any(|slot| world.owner(slot) == Some(VICTIM)) {
        violation("availability", "a dead node still owns a slot");
    }
}

/// Throttles all nodes for `span`. Now and then, one misses up to `max_periods` in a row.
fn throttle(world: &mut World, span: Millis, max_periods: u64) {
    let mut resumes_at = BTreeMap::new();
    let end = now() + span;
    while now() < end && !has_violation() {
        for id in world.machines() {
            let resumes_at = resumes_at.entry(id).or_insert(0);
            if *resumes_at <= now() {
                world.unpause(id);
                let is_long = rand::random_bool(0.1);
                let periods = rand::random_range(1..=if is_long { max_periods } else { 1 });
                *resumes_at = now() + periods * 100;
            }
        }
        world.run_for(5);
        for id in world.machines() {
            world.pause(id);
        }
        world.run_for(95);
    }
}

/// Most keys are evicted, and commits arrive faster than a disk can read them one by one. The
/// replicas keep up, so no check fails.
pub(crate) fn slow_disks() {
    let mut world = World::start(3, POLICIES, |options| {
        options.cluster.replicas = 3;
        options.max_keys = 16;
    });
    world.environment().max_disk_latency.set(40);
    let probes = Probes::start(&mut world, 20, &[]);
    world.run_for(3 * SECOND);
    probes.summarize("all keys", |_| true);
}

pub(crate) fn distant() -> LinkQuality {
    LinkQuality {
        latency: 40,
        ..LinkQuality::default()
    }
}

fn start(nodes: u8, quality: LinkQuality) -> World {
    let mut world = World::start(nodes, POLICIES, |options| options.cluster.replicas = 3);
    world.environment().max_disk_latency.set(2);
    world.network().set_quality(quality);
    // Round trip estimates adapt, and the fault hits at a random phase of the timers.
    world.run_for(3 * SECOND + rand::random_range(0..SECOND));
    world
}

/// What the checks of one key through one client experienced.
#[derive(Debug, Default)]
struct KeyStats {
    max_latency: Millis,
    errors: Vec<String>,
}

/// The longest wait of the median key of a group, and of its worst key.
#[derive(Debug, Default)]
struct Waits {
    median: Millis,
    max: Millis,
}

/// Clients that check every key at a fixed interval.
pub(crate) struct Probes {
    /// Each key's slot configuration before the fault.
    slots: Vec<SlotConfig>,
    /// By client and key.
    stats: Rc<RefCell<BTreeMap<(&'static str, usize), KeyStats>>>,
    /// Checks that began before this time are not recorded.
    recorded_from: Rc<Cell<Millis>>,
}

impl Probes {
    const CLIENTS: [&str; 2] = ["routed", "forwarded"];

    /// Starts one client with the default routing, and one that sends everything to a node which
    /// is not among `victims`. Returns once they are warmed up.
    pub(crate) fn start(world: &mut World, interval: Millis, victims: &[MachineId]) -> Self {
        Self::with_timeout(world, interval, victims, CALL_TIMEOUT)
    }

    fn with_timeout(
        world: &mut World,
        interval: Millis,
        victims: &[MachineId],
        timeout: Duration,
    ) -> Self {
        let stats = Rc::<RefCell<BTreeMap<_, KeyStats>>>::default();
        let recorded_from = Rc::<Cell<Millis>>::default();
        let proxy = world
            .machines()
            .into_iter()
            .find(|id| !victims.contains(id));
        let forwarded = world.client_of(&[proxy.expect("a node survives")]);
        let builders = [world.client(), forwarded.routing(Routing::Endpoints)];
        for (name, builder) in Self::CLIENTS.into_iter().zip(builders) {
            let builder = builder.timeout(timeout);
            let stats = Rc::clone(&stats);
            let recorded_from = Rc::clone(&recorded_from);
            world.spawn(async move {
                let client = builder.connect_lazy().expect("the options are valid");
                loop {
                    for key in 0..KEYS {
                        let client = client.clone();
                        let stats = Rc::clone(&stats);
                        let recorded_from = Rc::clone(&recorded_from);
                        tokio::task::spawn_local(async move {
                            let started = now();
                            let result = client.check("probe", &key.to_string()).await;
                            if started < recorded_from.get() {
                                return;
                            }
                            let mut stats = stats.borrow_mut();
                            let stats = stats.entry((name, key)).or_default();
                            stats.max_latency = stats.max_latency.max(now() - started);
                            if !result.as_ref().is_ok_and(|decision| decision.allowed) {
                                stats
                                    .errors
                                    .push(format!("key {key} at {started} ms: {result:?}"));
                            }
                        });
                    }
                    sleep(interval).await;
                }
            });
        }

        world.run_for(2 * SECOND);
        stats.borrow_mut().clear();
        let slot = |key: usize| world.chosen(world.slot_of(&key.to_string()));
        let slots = (0..KEYS).filter_map(slot).collect();
        tracing::info!("the probes are warmed up");
        Self {
            slots,
            stats,
            recorded_from,
        }
    }

    /// Forgets the checks that have begun so far.
    pub(crate) fn reset(&self) {
        self.recorded_from.set(now());
        self.stats.borrow_mut().clear();
    }

    pub(crate) fn expect_failover(&self, group: &str, is_member: impl Fn(&SlotConfig) -> bool) {
        for Waits { median, .. } in self.summarize(group, is_member) {
            if median >= MAX_FAILOVER_PAUSE {
                violation("availability", format!("{group} paused for {median} ms"));
            }
        }
    }

    pub(crate) fn expect_undisturbed(&self, group: &str, is_member: impl Fn(&SlotConfig) -> bool) {
        for Waits { max, .. } in self.summarize(group, is_member) {
            if max > MAX_UNDISTURBED_LATENCY {
                violation("availability", format!("{group} paused for up to {max} ms"));
            }
        }
    }

    /// Checks that no check of a group of keys failed. Returns the waits of each client.
    fn summarize(&self, group: &str, is_member: impl Fn(&SlotConfig) -> bool) -> [Waits; 2] {
        let stats = self.stats.borrow();
        Self::CLIENTS.map(|client| {
            let mut keys: Vec<_> = (0..self.slots.len())
                .filter(|&key| is_member(&self.slots[key]))
                .filter_map(|key| stats.get(&(client, key)))
                .collect();
            if keys.is_empty() {
                violation("availability", format!("none of {group} got a response"));
                return Waits::default();
            }

            keys.sort_by_key(|key| key.max_latency);
            let median = keys[keys.len() / 2].max_latency;
            let max = keys[keys.len() - 1].max_latency;
            let errors: Vec<_> = keys.iter().flat_map(|key| &key.errors).collect();
            measurement(format!(
                "{group}, {client}: longest wait {median} ms (median key), {max} ms (worst key), \
                 {} errors",
                errors.len()
            ));

            if let Some(error) = errors.first() {
                let details = format!("a {client} check of {group} failed: {error}");
                violation("availability", details);
            }
            Waits { median, max }
        })
    }
}

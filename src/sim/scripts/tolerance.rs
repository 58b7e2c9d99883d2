//! Short sequences of requests and faults for the rules of answering from memory.
//!
//! A *burst* at all three replicas at once is granted the whole limit: their allowances, and what the
//! owner may grant. So it exceeds the limit if any further allowance is in use.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use clap::ValueEnum;
use futures_util::future::join_all;
use ratelimit_core::policy::Durability;
use ratelimit_core::protocol::admin::NodeCommand;
use ratelimit_core::types::Slot;

use crate::hardware::network::{LinkQuality, MachineId};
use crate::invariants::PolicySpec;
use crate::machine::Crash;
use crate::recorder::{self, violation};
use crate::time::{Millis, SECOND, now, sleep};
use crate::workloads::tolerance::{PinnedCaller, Tally, policy_text};
use crate::workloads::windows::key;
use crate::world::{World, disconnect, reconnect};

/// Its window outlasts a restart, a join or a drain.
const POLICY: PolicySpec = PolicySpec {
    name: "tolerant",
    limit: 20,
    window: 20 * SECOND,
    durability: Durability::Process,
};

/// Its window outlasts a whole script.
const LONG_POLICY: PolicySpec = PolicySpec {
    name: "long",
    window: 180 * SECOND,
    ..POLICY
};

const PERCENT: u8 = 30;
const ALLOWANCE: u64 = 2;

/// Enough for every node to be a replica of some, in each role.
const KEYS: u32 = 16;

/// From a change of the claims until the nodes answer from memory.
const WAIT: Millis = POLICY.window + 11 * SECOND;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ToleranceScript {
    /// Without faults, bursts get the whole limit, and steady callers all but the reserve
    NoFaults,
    /// A replica is cut off, and keeps being asked
    CutOffReplica,
    /// A replica is killed before it can report, and restarts
    RestartedReplica,
    /// A replica is paused until it has been replaced, and then goes on answering
    PausedReplica,
    /// A replica is paused and removed, and wakes up once the reserve has gone
    RemovedReplica,
    /// The tolerance changes and is removed, and each survey takes effect a few seconds late
    SurveyDelay,
    /// A replica is killed before it can report, and the policy loses its tolerance
    RemovedTolerance,
    /// The same, and the cluster gets a new node
    LateJoin,
    /// The same, but the tolerance stays, and the replica count becomes 1
    OneReplica,
    /// The policy loses its tolerance, and the nodes restart more often than the window is long
    FrequentRestarts,
    /// A replica loses thousands of reports under a long window (quicker with `--slots 16`)
    FlappingReplica,
}

impl ToleranceScript {
    pub(crate) fn run(self) {
        let has_spare = matches!(self, Self::PausedReplica | Self::RemovedReplica);
        let nodes = if has_spare { 4 } else { 3 };
        let mut policies = policy_text(POLICY, Some(PERCENT));
        let mut repair_after = Duration::from_secs(5);
        if self == Self::FlappingReplica {
            policies.push_str(&policy_text(LONG_POLICY, Some(PERCENT)));
            repair_after = Duration::from_secs(100);
        }
        let world = &mut World::start(nodes, &policies, move |options| {
            options.cluster.replicas = 3;
            options.cluster.repair_after = repair_after;
        });
        let quarantines = false;
        world.history().record_replicas(3, quarantines);
        // So that no node learns of a burst before its own share of it has arrived.
        world.network().set_quality(LinkQuality {
            latency: 2,
            ..LinkQuality::default()
        });
        world.run_for(WAIT);

        let victim = world.machines()[0];
        match self {
            Self::NoFaults => no_faults(world),
            Self::CutOffReplica => cut_off_replica(world, victim),
            Self::RestartedReplica => {
                lose_allowances(world, victim);
                world.run_for(6 * SECOND);
                burst(world);
                world.run_for(WAIT + POLICY.window);
                expect(
                    "grants of a later burst",
                    burst(world).granted,
                    POLICY.limit,
                );
            }
            Self::PausedReplica => paused_replica(world, victim),
            Self::RemovedReplica => removed_replica(world, victim),
            Self::FrequentRestarts => frequent_restarts(world, victim),
            Self::FlappingReplica => flapping_replica(world, victim),
            Self::SurveyDelay => survey_delay(world, victim),
            Self::RemovedTolerance | Self::LateJoin => {
                lose_allowances(world, victim);
                set_tolerance(world, victim, None);
                world.run_for(SECOND);
                if self == Self::LateJoin {
                    world.add_node();
                    world.settle();
                } else {
                    restart(world, victim);
                }
                expect_reserve_for_a_window(world);
            }
            Self::OneReplica => {
                lose_allowances(world, victim);
                world.history().record_replicas(1, quarantines);
                world.command(victim, NodeCommand::Replicas(1));
                world.run_for(SECOND);
                world.settle();
                expect_reserve_for_a_window(world);
            }
        }
    }
}

fn no_faults(world: &mut World) {
    let tally = burst(world);
    expect("grants of a burst", tally.granted, POLICY.limit);
    expect("grants from memory", tally.from_memory, 3 * ALLOWANCE);

    world.run_for(WAIT);
    let denials_before = recorder::count_of("point denial from memory");
    let steady = with_callers(world, &world.machines(), async |callers| {
        let mut total = Tally::default();
        for caller in callers.iter().cycle().take(30) {
            total = add(total, caller.check(&keys(), 1).await);
            // Each check finds the previous grant reported and copied.
            sleep(250).await;
        }
        total
    });
    let usable = POLICY.limit - 3 * ALLOWANCE;
    expect("steady grants", steady.granted, usable);
    expect("steady grants from memory", steady.from_memory, usable);
    let denials = recorder::count_of("point denial from memory") - denials_before;
    expect("steady denials from memory", denials, 30 - usable);

    // A copy's clock is behind the owner's.
    let retried = with_callers(world, &world.machines()[..1], async |callers| {
        let retry = async |key: String| {
            callers[0].wait_for_room(&key).await;
            callers[0].check(&[key], 1).await
        };
        let tallies = join_all(keys().into_iter().map(retry)).await;
        tallies.into_iter().fold(Tally::default(), add)
    });
    expect("grants after the retry time", retried.granted, 1);
}

fn cut_off_replica(world: &mut World, victim: MachineId) {
    let others = others(world, victim);
    disconnect(world, victim, &others);
    // Each batch has its own task, because one that is not answered from memory takes long.
    let connect = PinnedCaller::prepare(world, victim, POLICY);
    world.spawn(async move {
        let caller = connect();
        let ask = async |round: Millis| {
            sleep(30 * round).await;
            caller.check(&keys(), 1).await
        };
        join_all((0..10).map(ask)).await;
    });
    world.run_for(5 * SECOND);
    burst(world);

    let new_key = with_callers(world, &[victim], async |callers| {
        callers[0].check(&[key(KEYS)], 1).await
    });
    expect("grants of a node that has been cut off", new_key.granted, 0);
}

fn paused_replica(world: &mut World, victim: MachineId) {
    let others = others(world, victim);
    world.pause(victim);
    disconnect(world, victim, &others);
    world.run_for(10 * SECOND + WAIT);

    // The node has its answers ready before its pings can tell it anything.
    let connect = PinnedCaller::prepare(world, victim, POLICY);
    world.spawn(async move {
        connect().check(&keys(), ALLOWANCE).await;
    });
    world.unpause(victim);
    with_callers(world, &others, send_burst);
}

fn removed_replica(world: &mut World, victim: MachineId) {
    let others = others(world, victim);
    let node = world.node_id(victim).expect("the node has started");
    world.pause(victim);
    disconnect(world, victim, &others);
    world.run_for(15 * SECOND);
    world.command(others[0], NodeCommand::Remove { node: node.0 });
    set_tolerance(world, others[0], None);
    world.run_for(10 * SECOND + WAIT);

    let tally = with_callers(world, &others, send_burst);
    expect("grants without a reserve", tally.granted, POLICY.limit);

    let connect = PinnedCaller::prepare(world, victim, POLICY);
    world.spawn(async move {
        connect().check(&keys(), ALLOWANCE).await;
    });
    world.unpause(victim);
    world.run_for(2 * SECOND);
}

/// A survey cannot tell whether it has left out a removed node that is still answering.
fn survey_delay(world: &mut World, endpoint: MachineId) {
    let too_early = POLICY.window + 2 * SECOND;
    let reserve = 9;
    set_tolerance(world, endpoint, Some(45));
    world.run_for(too_early);
    expect("early grants from memory", burst(world).from_memory, 0);

    world.run_for(WAIT);
    set_tolerance(world, endpoint, None);
    world.run_for(too_early);
    let granted = burst(world).granted;
    expect("grants beside the reserve", granted, POLICY.limit - reserve);
}

fn frequent_restarts(world: &mut World, endpoint: MachineId) {
    set_tolerance(world, endpoint, None);
    world.run_for(3 * SECOND);
    let end = now() + WAIT;
    while now() < end && !recorder::has_violation() {
        for id in world.machines() {
            restart(world, id);
        }
    }
    world.run_for(3 * SECOND);
    let granted = burst(world).granted;
    expect("grants without a reserve", granted, POLICY.limit);
}

/// All keys are in one slot, so that a few thousand fill their part of the ledger.
fn flapping_replica(world: &mut World, victim: MachineId) {
    let others = others(world, victim);
    let slot = Slot::all().find(|&slot| world.owner(slot) == Some(others[0]));
    let is_in_slot = |key: &String| Some(world.slot_of(key)) == slot;
    let lost: Vec<_> = (0..u32::MAX)
        .map(key)
        .filter(is_in_slot)
        .take(8000)
        .collect();
    let watched = &lost[..KEYS as usize];
    world.run_for(LONG_POLICY.window);

    for flap in lost.chunks(2000) {
        // Its report opens the connection on which the next ones get lost.
        check_at(world, victim, watched);
        world.run_for(SECOND);

        check_while_cut_off(world, victim, LONG_POLICY, flap);
        world.run_for(10 * SECOND);
    }

    let from_memory = check_while_cut_off(world, victim, POLICY, watched);
    expect("grants under another policy", from_memory, 1);

    // The ledger has forgotten these keys, but their permits are still missing.
    let forgotten = watched.to_vec();
    with_callers_of(
        LONG_POLICY,
        world,
        &world.machines(),
        async move |callers| send_burst_for(&forgotten, callers).await,
    );
}

/// Returns how many of the checks `victim` has granted from its own memory.
fn check_while_cut_off(
    world: &mut World,
    victim: MachineId,
    policy: PolicySpec,
    keys: &[String],
) -> u64 {
    let others = others(world, victim);
    let before = recorder::count_of("point answer from memory");
    disconnect(world, victim, &others);
    for batch in keys.chunks(1000) {
        let connect = PinnedCaller::prepare(world, victim, policy);
        let batch = batch.to_vec();
        world.spawn(async move {
            connect().check(&batch, 1).await;
        });
    }
    world.run_for(5 * SECOND);
    let from_memory = recorder::count_of("point answer from memory") - before;
    reconnect(world, victim, &others);
    world.settle();
    from_memory
}

/// Sends one check for each of `keys`.
fn check_at(world: &mut World, endpoint: MachineId, keys: &[String]) -> Tally {
    let keys = keys.to_vec();
    with_callers(world, &[endpoint], async move |callers| {
        callers[0].check(&keys, 1).await
    })
}

fn set_tolerance(world: &World, endpoint: MachineId, percent: Option<u8>) {
    world.admin(endpoint, async move |admin| {
        let text = policy_text(POLICY, percent);
        admin.apply_policies(&text).await.map(drop)
    });
}

/// Has `victim` grant its allowances, which the others never learn of, and restarts it.
fn lose_allowances(world: &mut World, victim: MachineId) {
    let others = others(world, victim);
    let connect = PinnedCaller::prepare(world, victim, POLICY);
    let answered_at = Rc::new(Cell::new(None));
    let result = Rc::clone(&answered_at);
    world.spawn(async move {
        let caller = connect();
        caller.warm_up().await;
        let tally = caller.check(&keys(), ALLOWANCE).await;
        expect("grants that will be lost", tally.from_memory, ALLOWANCE);
        result.set(Some(now()));
    });
    world.run_until(5 * SECOND, |_| answered_at.get().is_some());
    disconnect(world, victim, &others);
    restart(world, victim);
}

fn restart(world: &mut World, victim: MachineId) {
    world.crash(victim, Crash::Kill);
    reconnect(world, victim, &others(world, victim));
    world.start_node(victim);
    world.settle();
}

/// No node answers from memory any more. The reserve must cover the lost grants, and then go.
fn expect_reserve_for_a_window(world: &mut World) {
    world.run_for(2 * SECOND);
    burst(world);
    world.run_for(WAIT + POLICY.window);
    let tally = burst(world);
    expect("grants without a reserve", tally.granted, POLICY.limit);
    expect("grants from memory", tally.from_memory, 0);
}

fn burst(world: &mut World) -> Tally {
    with_callers(world, &world.machines(), send_burst)
}

async fn send_burst(callers: &[PinnedCaller]) -> Tally {
    send_burst_for(&keys(), callers).await
}

async fn send_burst_for(keys: &[String], callers: &[PinnedCaller]) -> Tally {
    let batches = callers
        .iter()
        .map(|caller| caller.check(keys, POLICY.limit));
    join_all(batches)
        .await
        .into_iter()
        .fold(Tally::default(), add)
}

/// Runs `work` with a connected caller for each of `machines`.
fn with_callers(
    world: &mut World,
    machines: &[MachineId],
    work: impl AsyncFnOnce(&[PinnedCaller]) -> Tally + 'static,
) -> Tally {
    with_callers_of(POLICY, world, machines, work)
}

fn with_callers_of(
    policy: PolicySpec,
    world: &mut World,
    machines: &[MachineId],
    work: impl AsyncFnOnce(&[PinnedCaller]) -> Tally + 'static,
) -> Tally {
    let prepare = |&id: &MachineId| PinnedCaller::prepare(world, id, policy);
    let callers: Vec<_> = machines.iter().map(prepare).collect();
    let tally = Rc::new(Cell::new(Tally::default()));
    let result = Rc::clone(&tally);
    world.run_task(async move {
        let callers: Vec<_> = callers.into_iter().map(|connect| connect()).collect();
        join_all(callers.iter().map(PinnedCaller::warm_up)).await;
        result.set(work(&callers).await);
    });
    tally.get()
}

/// `total` is that of all keys.
fn expect(what: &str, total: u64, for_each_key: u64) {
    recorder::count(&format!("tolerance: {what}"));
    let expected = for_each_key * u64::from(KEYS);
    if total != expected {
        let details = format!("{what}: {total} instead of {expected}");
        violation("E4: a tolerance costs no more than its share", details);
    }
}

const fn add(one: Tally, other: Tally) -> Tally {
    Tally {
        granted: one.granted + other.granted,
        from_memory: one.from_memory + other.from_memory,
    }
}

fn keys() -> Vec<String> {
    (0..KEYS).map(key).collect()
}

fn others(world: &World, victim: MachineId) -> Vec<MachineId> {
    let mut machines = world.machines();
    machines.retain(|&id| id != victim);
    machines
}

//! Plans whose grants are acknowledged before they are synced, through blackouts and random faults.
//!
//! A quota is exceeded only if it has forgotten grants. So instead of using up each quota, this compares
//! a key's usage with the grants that its callers have seen, after every fault.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use rand::seq::IteratorRandom;
use rand::{random_bool, random_range};
use ratelimit_client::Client;
use ratelimit_core::api::Usage;
use ratelimit_core::policy::{KeyOverride, LimitKind};
use tokio::task::spawn_local;

use crate::hardware::network::MachineId;
use crate::machine::Crash;
use crate::nemesis::{self, Fault};
use crate::recorder::{count_of, measurement, violation};
use crate::time::{MIDNIGHT, Millis, SECOND, now, sleep};
use crate::workloads::limit_types::choose;
use crate::world::{CLIENT_MACHINE, World};

const POLICIES: &str = r#"
[policy.plan]
limits = ["1000/s", "3000/calendar-month"]
tier.pro = ["1000/s burst 1000", "9000/calendar-month"]

[policy.quota]
limit = "3000/calendar-month"

[policy.windowed]
limits = ["5/30s", "1000000/calendar-month"]
"#;

/// The margin of the tier `pro`, which is the largest under [`COUNTED_POLICIES`].
const MAX_MARGIN: u64 = 9;

const COUNTED_POLICIES: [&str; 2] = ["plan", "quota"];
const KEYS_PER_POLICY: u32 = 6;

const QUOTA: u64 = 3000;
const WINDOW_LIMIT: u64 = 5;

const BLACKOUTS: u32 = 6;
const MAX_DISK_LATENCY: Millis = 30;

/// Longer than any quarantine after a power loss, so that the nodes drop it.
const LONG_IDLE: Millis = 65 * SECOND;

/// None of these destroys a copy, or makes a clock wrong.
const FAULTS: [Fault; 13] = [
    Fault::Kill,
    Fault::PowerLoss,
    Fault::Blackout,
    Fault::FailedWrite,
    Fault::FailedSync,
    Fault::Pause,
    Fault::Isolation,
    Fault::Partition,
    Fault::LossyNetwork,
    Fault::Restart,
    Fault::Drain,
    Fault::WeightChange,
    Fault::Join,
];

const NO_GRANT_IS_LOST: &str = "L2: a quota counts every grant";
const EARLY_GRANT: &str = "point early grant";

type Key = (&'static str, String);

/// The least usage that each key must have.
type Ledger = Rc<RefCell<BTreeMap<Key, u64>>>;

pub(crate) fn run(replicas: u8) {
    let mut world = World::start(3, POLICIES, move |options| {
        options.cluster.replicas = replicas;
        options.storage.checkpoint_interval = Duration::from_secs(1);
    });
    world.history().record_replicas(replicas, false);
    world.environment().max_disk_latency.set(MAX_DISK_LATENCY);

    blackout_after_midnight(&mut world);
    blackout_under_a_window(&mut world);
    for _ in 0..BLACKOUTS {
        blackout_under_load(&mut world);
    }
    world.environment().max_disk_latency.set(2);
    rolling_restart(&mut world);
    random_faults(&mut world);

    let early = count_of(EARLY_GRANT);
    measurement(format!("{early} grants were acknowledged early"));
    if early < 1000 {
        violation("coverage", format!("only {early} grants were early"));
    }
}

/// The first grants of a month must not use the margin of the previous one.
fn blackout_after_midnight(world: &mut World) {
    let ledger = new_ledger(world);
    grant_each(world, &ledger);
    world.run_for((MIDNIGHT + SECOND).saturating_sub(now()));

    ledger.borrow_mut().values_mut().for_each(|used| *used = 0);
    grant_each(world, &ledger);
    cut_power(world);
    expect_counted(world, &ledger);
}

/// No margin covers a plan's window.
fn blackout_under_a_window(world: &mut World) {
    world.run_for(LONG_IDLE);
    let granted = Rc::new(Cell::new(0));
    for _ in 0..2 {
        let granted = Rc::clone(&granted);
        with_client(world, async move |client| {
            for _ in 0..WINDOW_LIMIT {
                let decision = client.check("windowed", "key").await;
                granted.update(|sum| sum + u64::from(decision.is_ok_and(|it| it.allowed)));
            }
        });
        cut_power(world);
    }
    if granted.get() != WINDOW_LIMIT {
        violation(
            "I1",
            format!("{} of {WINDOW_LIMIT} were granted", granted.get()),
        );
    }
}

/// The power fails shortly after the load has begun, and perhaps after a reset or a change of plan.
fn blackout_under_load(world: &mut World) {
    let ledger = new_ledger(world);
    if random_bool(0.5) {
        grant_each(world, &ledger);
        change_keys(world, &ledger);
    }
    let charged_before = usages(world);

    // With the slower disks, the power often fails before the new margins are synced.
    let max_latency = choose(&[MAX_DISK_LATENCY, SECOND]);
    world.environment().max_disk_latency.set(max_latency);
    let is_running = start_load(world, &ledger, 10);
    world.run_for(random_range(30..400));
    is_running.set(false);
    world.environment().max_disk_latency.set(MAX_DISK_LATENCY);
    cut_power(world);
    if random_bool(0.2) {
        world.run_for(LONG_IDLE);
        restart_each_node(world);
    }

    expect_counted(world, &ledger);
    for (key, usage) in usages(world) {
        let before = charged_before.get(&key).map_or(0, |it| it.margin_charged);
        let charged = usage.margin_charged.saturating_sub(before);
        if charged > MAX_MARGIN {
            violation("G2", format!("one loss has cost {key:?} {charged} permits"));
        }
    }
}

/// Without a power loss, a quota grants exactly its permits.
fn rolling_restart(world: &mut World) {
    let granted = Rc::new(Cell::new(0));
    let take = |world: &mut World, permits: u64| {
        let granted = Rc::clone(&granted);
        with_client(world, async move |client| {
            for _ in 0..permits {
                let decision = client.check("quota", "exact").await;
                granted.update(|sum| sum + u64::from(decision.is_ok_and(|it| it.allowed)));
            }
        });
    };
    for id in world.machines() {
        take(world, QUOTA / 4);
        restart(world, id);
    }
    take(world, QUOTA / 2);
    if granted.get() != QUOTA {
        violation("G2", format!("{} of {QUOTA} were granted", granted.get()));
    }
}

fn random_faults(world: &mut World) {
    let ledger = new_ledger(world);
    let is_running = start_load(world, &ledger, 200);
    let mut faults = FAULTS.into_iter().sample(&mut rand::rng(), 3);
    faults.push(choose(&[Fault::PowerLoss, Fault::Blackout]));
    nemesis::disturb_until_now(world, &faults);
    is_running.set(false);
    world.run_for(3 * SECOND);
    for id in world.machines() {
        world.start_node(id);
    }
    world.settle();
    expect_counted(world, &ledger);
}

// Callers.

fn keys() -> impl Iterator<Item = Key> {
    let keys_of = |policy| (0..KEYS_PER_POLICY).map(move |n| (policy, format!("key-{n}")));
    COUNTED_POLICIES.into_iter().flat_map(keys_of)
}

fn with_client(world: &mut World, work: impl AsyncFnOnce(&Client) + 'static) {
    let builder = world.client().timeout(Duration::from_secs(5));
    world.run_task(async move {
        let client = builder.denial_cache_size(0).connect_lazy();
        work(&client.expect("the options are valid")).await;
    });
}

async fn check(client: &Client, ledger: &Ledger, key: &Key, cost: u64) {
    let decision = client.check(key.0, &key.1).cost(cost).await;
    if decision.is_ok_and(|it| it.allowed) {
        *ledger.borrow_mut().entry(key.clone()).or_default() += cost;
    }
}

/// Checks all keys at once.
fn grant_each(world: &mut World, ledger: &Ledger) {
    let ledger = Rc::clone(ledger);
    with_client(world, async move |client| {
        let keys: Vec<_> = keys().collect();
        join_all(keys.iter().map(|key| check(client, &ledger, key, 1))).await;
    });
}

/// Resets some keys, and moves some to the tier `pro`, which keeps their usage.
fn change_keys(world: &mut World, ledger: &Ledger) {
    let ledger = Rc::clone(ledger);
    with_client(world, async move |client| {
        for key in keys() {
            if random_bool(0.3) {
                client
                    .reset(key.0, &key.1)
                    .await
                    .expect("nothing has failed");
                ledger.borrow_mut().insert(key, 0);
            } else if key.0 == "plan" && random_bool(0.3) {
                let changed = client.set_override(key.0, &key.1, KeyOverride::tier("pro"));
                changed.await.expect("nothing has failed");
            }
        }
    });
}

/// Checks each key at intervals of up to `max_pause`, without waiting for the responses.
fn start_load(world: &World, ledger: &Ledger, max_pause: Millis) -> Rc<Cell<bool>> {
    let is_running = Rc::new(Cell::new(true));
    let keeps_running = Rc::clone(&is_running);
    let ledger = Rc::clone(ledger);
    let builder = world.client().denial_cache_size(0);
    world.spawn(async move {
        let client = builder.connect_lazy().expect("the options are valid");
        while keeps_running.get() {
            for key in keys().filter(|_| random_bool(0.7)) {
                let client = client.clone();
                let ledger = Rc::clone(&ledger);
                let cost = choose(&[1, 1, 1, 2, 4]);
                spawn_local(async move { check(&client, &ledger, &key, cost).await });
            }
            sleep(random_range(1..=max_pause)).await;
        }
    });
    is_running
}

// Faults.

/// The callers are cut off too, because their retries would make up for lost grants.
fn cut_power(world: &mut World) {
    for id in world.machines() {
        world.machine(id).disk().borrow_mut().lose_all_unsynced();
        world.crash(id, Crash::PowerLoss);
    }
    world.run_for(2);
    world.network().close_sockets(CLIENT_MACHINE);
    world.run_for(2 * SECOND);
    for id in world.machines() {
        world.start_node(id);
    }
    world.settle();
}

fn restart(world: &mut World, id: MachineId) {
    world.terminate(id);
    if !world.run_until(60 * SECOND, |world| !world.is_stopping(id)) {
        violation("liveness", format!("node {id} does not stop"));
    }
    world.start_node(id);
    world.settle();
}

fn restart_each_node(world: &mut World) {
    for id in world.machines() {
        restart(world, id);
    }
}

// Verdicts.

fn new_ledger(world: &mut World) -> Ledger {
    let used = usages(world).into_iter().map(|(key, it)| (key, it.used));
    Rc::new(RefCell::new(used.collect()))
}

/// The usage of each key's quota, as soon as it is available.
fn usages(world: &mut World) -> BTreeMap<Key, Usage> {
    let usages = Rc::new(RefCell::new(BTreeMap::new()));
    let found = Rc::clone(&usages);
    with_client(world, async move |client| {
        for key in keys() {
            let report = loop {
                match client.usage(key.0, &key.1).await {
                    Ok(report) => break report,
                    Err(_) => sleep(100).await,
                }
            };
            let mut limits = report.limits.into_iter();
            let quota = limits.find(|it| it.kind == LimitKind::CalendarQuota);
            found.borrow_mut().extend(quota.map(|quota| (key, quota)));
        }
    });
    usages.take()
}

fn expect_counted(world: &mut World, ledger: &Ledger) {
    for (key, usage) in usages(world) {
        let granted = ledger.borrow().get(&key).copied().unwrap_or(0);
        if usage.used < granted {
            let details = format!("{key:?} was granted {granted}, and has used {}", usage.used);
            violation(NO_GRANT_IS_LOST, details);
        }
    }
}

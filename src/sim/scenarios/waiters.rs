//! A thousand waiters for each type of limit, which reach one key through three nodes.
//!
//! Every waiter of a key has a different cost. So the costs that the owner counts show whom it has
//! granted, in which order and when.

use std::cell::Cell;
use std::rc::Rc;

use rand::seq::SliceRandom;
use ratelimit_client::internal::avoid_owners;
use ratelimit_client::{ClientBuilder, Routing};
use tokio::task::JoinSet;

use crate::invariants::{Counted, Guarantee, LimitSpec};
use crate::machine::Crash;
use crate::recorder::{count_of, has_violation, measurement, violation};
use crate::scripts::limit_types::KEY;
use crate::time::{Millis, SECOND, sleep};
use crate::workloads::limit_types::{LimitCaller, per_calendar_minute, policy_file};
use crate::workloads::windows::count_result;
use crate::world::World;

/// The number of waiters per policy, and the highest cost: 1 % of [`LIMIT`].
const WAITERS: u64 = 1000;
const LIMIT: u64 = 100_000;

/// Longer than forwarding takes, so waiters reach the owner in the order in which they start.
const ARRIVAL_INTERVAL: Millis = 3;

/// Each key is paused until all of its waiters have arrived.
const PAUSE: Millis = WAITERS * ARRIVAL_INTERVAL + SECOND / 2;

/// How long a concurrency permit is held.
const HOLD: Millis = SECOND;

const WINDOW: LimitSpec = LimitSpec {
    name: "window",
    fields: r#"limit = "100000/2s""#,
    guarantees: &[Guarantee::Window {
        limit: LIMIT,
        window: 2 * SECOND,
    }],
};

const BUCKET: LimitSpec = LimitSpec {
    name: "bucket",
    fields: r#"limit = "50000/s burst 100000""#,
    guarantees: &[Guarantee::Bucket {
        burst: LIMIT,
        per_second: LIMIT / 2,
    }],
};

const QUOTA: LimitSpec = LimitSpec {
    name: "quota",
    fields: r#"limit = "100000/calendar-minute""#,
    guarantees: &[per_calendar_minute(LIMIT)],
};

const CONCURRENT: LimitSpec = LimitSpec {
    name: "concurrent",
    fields: r#"limit = "100 concurrent""#,
    guarantees: &[Guarantee::Concurrency { limit: 100 }],
};

const POLICIES: [LimitSpec; 4] = [WINDOW, BUCKET, QUOTA, CONCURRENT];

/// Buckets that are full as soon as a call or two are due, so that a late wake-up is lost. Each has
/// the share of its rate that the manual promises, in thousandths.
const EVENLY_SPACED: [(LimitSpec, u64); 3] = [
    (
        LimitSpec {
            name: "slow",
            fields: r#"limit = "100/s burst 1""#,
            guarantees: &[Guarantee::Bucket {
                burst: 1,
                per_second: 100,
            }],
        },
        980,
    ),
    (
        LimitSpec {
            name: "fast",
            fields: r#"limit = "250/s burst 1""#,
            guarantees: &[Guarantee::Bucket {
                burst: 1,
                per_second: 250,
            }],
        },
        960,
    ),
    (
        LimitSpec {
            name: "uneven",
            fields: r#"limit = "300/s burst 2""#,
            guarantees: &[Guarantee::Bucket {
                burst: 2,
                per_second: 300,
            }],
        },
        980,
    ),
];

/// Without faults, all waiters are granted in order, with little waste and few requests.
pub(crate) fn in_order() {
    let mut run = Run::start(600 * SECOND, |world| {
        [1, 2, 3].map(|node| world.client_of(&[node]).routing(Routing::Endpoints))
    });
    run.finish();
    POLICIES.into_iter().for_each(check_all_granted);
    if has_violation() {
        return;
    }

    let verdicts = run.world.environment().denials.borrow();
    for policy in POLICIES {
        let name = policy.name;
        let grants = verdicts.counted(name, KEY);
        let mut turns = grants.iter().zip(&run.costs);
        if let Some(place) = turns.position(|(grant, &cost)| grant.cost != cost) {
            violation("W2: nobody is overtaken", format!("{name}: waiter {place}"));
        }

        let per_mille = used_per_mille(policy.guarantees[0], grants);
        let summary = format!("{name}: {per_mille} ‰ of the limit used");
        if per_mille < 980 {
            violation("waiters use 98 % of the limit", &summary);
        }
        measurement(summary);
    }

    let grants = WAITERS * POLICIES.len() as u64;
    let requests = count_of("point waiter received");
    let summary = format!("{requests} requests for {grants} grants");
    if !(grants..=grants + grants / 10).contains(&requests) {
        violation("a grant takes at most 1.1 requests", &summary);
    }
    measurement(summary);
}

/// Two hundred waiters get nearly the whole rate of a bucket that spaces them evenly.
pub(crate) fn evenly_spaced() {
    let policies = EVENLY_SPACED.map(|(policy, _)| policy);
    let mut world = World::start(3, &policy_file(&policies), |options| {
        options.cluster.replicas = 3;
    });
    world.history().record_replicas(3, false);

    world.make_timers_late();
    for (policy, min_per_mille) in EVENLY_SPACED {
        let builder = world.client();
        let environment = Rc::clone(world.environment());
        world.run_task(async move {
            let caller = LimitCaller::new(builder, environment);
            let mut waiters = JoinSet::new();
            for _ in 0..200 {
                waiters.spawn_local(take_turn(caller.waiting(10 * SECOND), policy, 1));
            }
            waiters.join_all().await;
        });

        let verdicts = world.environment().denials.borrow();
        let per_mille = used_per_mille(policy.guarantees[0], verdicts.counted(policy.name, KEY));
        let summary = format!("{}: {per_mille} ‰ of the rate used", policy.fields);
        if per_mille < min_per_mille {
            violation("waiters get a bucket's rate", &summary);
        }
        measurement(summary);
    }
}

/// While the queues drain, successive owners are killed, stopped for a while, and shut down.
pub(crate) fn with_failovers() {
    let mut run = Run::start(25 * SECOND, |world| {
        [
            world.client().routing(Routing::Owners),
            avoid_owners(world.client()),
            world.client().routing(Routing::Endpoints),
        ]
    });
    let world = &mut run.world;
    let slot = world.slot_of(KEY);
    let owner = |world: &World| world.owner(slot).expect("no machine is destroyed");
    world.run_for(PAUSE + SECOND);

    let killed = owner(world);
    world.crash(killed, Crash::Kill);
    world.run_for(SECOND);
    world.start_node(killed);
    world.run_for(2 * SECOND);

    let stopped = owner(world);
    world.pause(stopped);
    world.run_for(SECOND);
    world.unpause(stopped);
    world.run_for(2 * SECOND);

    world.terminate(owner(world));
    run.finish();

    // The quota has too few permits for all of its waiters, so some are denied. None may fail.
    for policy in [WINDOW, BUCKET, CONCURRENT] {
        check_all_granted(policy);
    }
    let failed = count_of("quota: failed");
    if failed > 0 {
        violation("waiters outlast a failover", format!("{failed} failed"));
    }
}

/// Creates the clients among which the waiters of one policy are divided.
type Clients = fn(&World) -> [ClientBuilder; 3];

struct Run {
    world: World,
    /// The waiters' costs, in order of arrival.
    costs: Vec<u64>,
    max_wait: Millis,
    /// The number of policies whose waiters are all done.
    finished: Rc<Cell<usize>>,
}

impl Run {
    fn start(max_wait: Millis, clients: Clients) -> Self {
        let world = World::start(3, &policy_file(&POLICIES), |options| {
            options.cluster.replicas = 3;
        });
        world.history().record_replicas(3, false);

        let mut costs: Vec<u64> = (1..=WAITERS).collect();
        costs.shuffle(&mut rand::rng());
        let mut run = Self {
            world,
            costs,
            max_wait,
            finished: Rc::default(),
        };
        for policy in POLICIES {
            run.start_waiters(policy, clients);
        }
        run
    }

    /// Each policy's waiters run on a machine of their own, to stay within the bound per caller.
    fn start_waiters(&mut self, policy: LimitSpec, clients: Clients) {
        let builders = clients(&self.world);
        let environment = Rc::clone(self.world.environment());
        let costs = self.costs.clone();
        let max_wait = self.max_wait;
        let finished = Rc::clone(&self.finished);

        self.world.spawn_on_new_machine(100, async move |_| {
            let callers = builders.map(|it| LimitCaller::new(it, Rc::clone(&environment)));
            // This also connects the clients, so that no handshake delays a waiter.
            for caller in &callers {
                caller.pause(policy, KEY, PAUSE).await;
            }
            sleep(100).await;

            let mut waiters = JoinSet::new();
            for (cost, caller) in costs.into_iter().zip(callers.iter().cycle()) {
                waiters.spawn_local(take_turn(caller.waiting(max_wait), policy, cost));
                sleep(ARRIVAL_INTERVAL).await;
            }
            waiters.join_all().await;
            finished.update(|count| count + 1);
        });
    }

    fn finish(&mut self) {
        let is_done = |_: &World| self.finished.get() == POLICIES.len();
        if !self.world.run_until(2 * self.max_wait, is_done) {
            violation("liveness", "a waiter has no answer");
        }
    }
}

async fn take_turn(caller: LimitCaller, policy: LimitSpec, cost: u64) {
    if policy.name != CONCURRENT.name {
        caller.check(policy, KEY, cost).await;
    } else if let Some(permit) = caller.reserve(policy, KEY, cost, 3 * HOLD).await {
        caller.hold(policy, KEY, &permit, HOLD).await;
        count_result("settle", &permit.reservation.settle(cost).await);
    }
}

fn check_all_granted(policy: LimitSpec) {
    let name = policy.name;
    let count = |outcome| count_of(&format!("{name}: {outcome}"));
    let [granted, denied, failed] = ["granted", "denied", "failed"].map(count);
    if granted != WAITERS {
        let details = format!("{name}: {granted} granted, {denied} denied, {failed} failed");
        violation("a waiter with enough time is granted", details);
    }
}

/// How much was used of what the limit offered between the first grant and the last.
fn used_per_mille(guarantee: Guarantee, grants: &[Counted]) -> u64 {
    let end = grants[grants.len() - 1].decided;
    let span = end - grants[0].decided;
    let permits_until = |time: Millis| -> u64 {
        let earlier = grants.iter().filter(|grant| grant.decided <= time);
        earlier.map(|grant| grant.cost).sum()
    };

    // All types but the bucket grant in rounds. The last round is left out, since it uses what the
    // limit offers after `end`. For example, rounds at 0, 2 and 4 s span two windows of 2 s.
    let (used, offered) = match guarantee {
        Guarantee::Bucket { burst, per_second } => {
            (permits_until(end), burst + per_second * span / SECOND)
        }
        Guarantee::Window { limit, window } => {
            (permits_until(end - window / 2), limit * span / window)
        }
        Guarantee::Quota { limit, period, .. } => (
            permits_until(end - period / 2),
            limit * span.div_ceil(period),
        ),
        Guarantee::Concurrency { limit } => ((WAITERS - limit) * HOLD, limit * span),
        Guarantee::Overrides { .. } | Guarantee::Block { .. } => unreachable!("it is not a limit"),
    };
    1000 * used / offered
}

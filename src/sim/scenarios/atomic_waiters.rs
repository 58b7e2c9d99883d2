//! Workers that wait for several keys at once, which have different owners.
//!
//! A run is judged as a provider would judge it: by when the calls were released to their workers,
//! and not by when the owners counted them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use rand::random_range;
use ratelimit_client::{Check, Client, Error};
use tokio::task::JoinSet;

use crate::machine::Crash;
use crate::recorder::{count_of, has_violation, measurement, violation};
use crate::time::{Millis, SECOND, now, sleep};
use crate::workloads::windows::count_result;
use crate::world::{CALL_TIMEOUT, World};

/// For how long the workers of one case start calls.
const DURATION: Millis = 12 * SECOND;

/// A call that has to wait longer is starving. Its turn should come within 6 s.
const MAX_WAIT: Duration = Duration::from_secs(9);

/// The time to live of a reservation.
const TTL: Millis = 3 * SECOND;

/// The permits per second of the policies.
const LIMITS: [u64; 6] = [1, 5, 20, 50, 100, 10_000];

/// Without faults, the limits hold and are well used, and nobody starves.
pub(crate) fn in_order() {
    let mut world = start_world(|limit| format!("limit = '{limit}/s'"));
    for case in Case::all() {
        let requests_before = count_of("point waiter received");
        let run = Run::start(&world, &case, |worker| worker % 2 == 0);
        run.finish(&mut world);
        // A few round trips, and the longest time by which a rollback is put off.
        run.check_limits(1, 50);

        let name = case.name;
        if run.denied.get() > 0 {
            violation(
                "W4: nobody starves",
                format!("{name}: {} denied", run.denied.get()),
            );
        }
        let percent = run.percent_used();
        let requests = count_of("point waiter received") - requests_before;
        let requests_per_call = requests / run.released.get().max(1);
        let summary = format!(
            "{name}: {percent} % of the tightest limit, longest wait {} ms, \
             {requests_per_call} requests a call",
            run.longest_wait.get(),
        );
        if percent < case.min_percent {
            violation("waiters of several keys use the tightest limit", &summary);
        }
        if requests_per_call > 12 {
            violation("waiters do not keep swapping queues", &summary);
        }
        measurement(summary);
        if has_violation() {
            return;
        }
    }
}

/// Each node in turn is killed. The limits hold, every call is answered by its deadline, and no
/// reservation is left open.
pub(crate) fn with_failovers() {
    let mut world = start_world(|limit| format!("limits = ['{limit}/s', '999 concurrent']"));
    for case in Case::all() {
        let run = Run::start(&world, &case, |_| true);
        for machine in world.machines() {
            world.run_for(random_range(SECOND..3 * SECOND));
            world.crash(machine, Crash::Kill);
            world.run_for(2 * SECOND);
            world.start_node(machine);
        }
        run.finish(&mut world);
        // A grant that was sent through a dead node arrives only when the client has noticed that,
        // and has resent its request.
        run.check_limits(8, 1500);
        if run.keys.iter().any(|key| key.releases.borrow().is_empty()) {
            violation(
                "W4: nobody starves",
                format!("{}: a key is unused", case.name),
            );
        }

        world.settle();
        world.run_for(TTL);
        let client = world.client();
        world.run_task(async move {
            let client = client.connect_lazy().expect("the options are valid");
            run.check_nothing_is_open(&client).await;
        });
    }
}

fn start_world(fields: fn(u64) -> String) -> World {
    let policies = LIMITS.map(|limit| format!("[policy.limit-{limit}]\n{}\n", fields(limit)));
    let world = World::start(3, &policies.concat(), |options| {
        options.cluster.replicas = 3;
    });
    world.history().record_replicas(3, false);
    world
}

/// What each call of a worker needs from one key.
#[derive(Clone)]
struct Demand {
    /// The key's position in [`Case::limits`].
    key: usize,
    cost: RangeInclusive<u64>,
}

struct Case {
    name: &'static str,
    /// The limit of each key.
    limits: Vec<u64>,
    workers: Vec<Vec<Demand>>,
    /// Each worker starts at a random time up to this, so that the keys' windows do not line up.
    latest_start: Millis,
    /// How much of the tightest limit must be used.
    min_percent: u64,
}

impl Case {
    fn all() -> [Self; 8] {
        let typical = || vec![100..=300; 100];
        let one_large = [vec![50..=150; 100], vec![7000..=7000; 1]].concat();
        [
            Self::llm("tokens are scarce", 100, typical()),
            Self::llm("requests are scarce", 20, typical()),
            Self::llm("both are scarce", 50, typical()),
            // While the large call is the head, tokens go unused.
            Self {
                min_percent: 80,
                ..Self::llm("one large caller", 50, one_large)
            },
            Self::crawler("30 sites", 30),
            Self::crawler("10 sites", 10),
            Self::crossing("two busy keys", 2),
            Self::crossing("three busy keys", 3),
        ]
    }

    /// A provider allows 10,000 tokens and some `requests` per second.
    fn llm(name: &'static str, requests: u64, tokens: Vec<RangeInclusive<u64>>) -> Self {
        let worker = |cost| {
            vec![
                Demand { key: 0, cost },
                Demand {
                    key: 1,
                    cost: 1..=1,
                },
            ]
        };
        Self {
            name,
            limits: vec![10_000, requests],
            workers: tokens.into_iter().map(worker).collect(),
            latest_start: 0,
            min_percent: 95,
        }
    }

    /// Each site allows one call per second and has four workers. All together may make 20.
    fn crawler(name: &'static str, sites: usize) -> Self {
        let worker = |number| one_of_each([1 + number % sites, 0]);
        Self {
            name,
            limits: [vec![20], vec![1; sites]].concat(),
            workers: (0..4 * sites).map(worker).collect(),
            latest_start: 0,
            min_percent: 95,
        }
    }

    /// One worker needs all of the `busy` keys. Each of those has eight more workers, which need
    /// none of the others, but a key of their own. Every key allows five calls per second.
    fn crossing(name: &'static str, busy: usize) -> Self {
        let others = (0..8 * busy).map(|number| one_of_each([number % busy, busy + number]));
        Self {
            name,
            limits: vec![5; 9 * busy],
            workers: others.chain([one_of_each(0..busy)]).collect(),
            latest_start: SECOND,
            min_percent: 80,
        }
    }
}

fn one_of_each(keys: impl IntoIterator<Item = usize>) -> Vec<Demand> {
    let demand = |key| Demand { key, cost: 1..=1 };
    keys.into_iter().map(demand).collect()
}

struct Key {
    policy: String,
    name: String,
    limit: u64,
    /// The permits that were released, by time.
    releases: RefCell<BTreeMap<Millis, u64>>,
}

impl Key {
    fn released_in(&self, start: Millis, length: Millis) -> u64 {
        let releases = self.releases.borrow();
        releases
            .range(start..start + length)
            .map(|(_, permits)| permits)
            .sum()
    }
}

#[derive(Default)]
struct Run {
    keys: Vec<Key>,
    started: Millis,
    released: Cell<u64>,
    denied: Cell<u64>,
    longest_wait: Cell<Millis>,
    is_finished: Cell<bool>,
}

impl Run {
    /// `reserves` says, by its number, whether a worker reserves or checks.
    fn start(world: &World, case: &Case, reserves: fn(usize) -> bool) -> Rc<Self> {
        let keys = case.limits.iter().enumerate().map(|(index, &limit)| {
            // Machine 1 owns the first key, and no other.
            let has_right_owner =
                |name: &String| (world.owner(world.slot_of(name)) == Some(1)) == (index == 0);
            let mut names = (0..1000).map(|number| format!("{} {index}.{number}", case.name));
            Key {
                policy: format!("limit-{limit}"),
                name: names.find(has_right_owner).expect("every node owns slots"),
                limit,
                releases: RefCell::default(),
            }
        });
        let run = Rc::new(Self {
            keys: keys.collect(),
            started: now(),
            ..Self::default()
        });

        let client = world.client();
        let workers = case.workers.clone();
        let latest_start = case.latest_start;
        let shared = Rc::clone(&run);
        world.spawn(async move {
            let client = client.connect_lazy().expect("the options are valid");
            let mut tasks = JoinSet::new();
            for (number, demands) in workers.into_iter().enumerate() {
                let run = Rc::clone(&shared);
                let client = client.clone();
                tasks.spawn_local(async move {
                    sleep(random_range(0..=latest_start)).await;
                    while now() < run.started + DURATION {
                        run.call(&client, &demands, reserves(number)).await;
                    }
                });
            }
            tasks.join_all().await;
            shared.is_finished.set(true);
        });
        run
    }

    /// Makes one call, and records when it is released.
    async fn call(&self, client: &Client, demands: &[Demand], reserves: bool) {
        let check = |demand: &Demand| {
            let key = &self.keys[demand.key];
            Check::new(&key.policy, &key.name).cost(random_range(demand.cost.clone()))
        };
        let checks: Vec<_> = demands.iter().map(check).collect();
        let costs: Vec<_> = checks.iter().map(Check::permits).collect();

        let requested = now();
        let result = if reserves {
            let call = client.reserve_all(checks).ttl(Duration::from_millis(TTL));
            call.max_wait(MAX_WAIT)
                .await
                .map(|reserved| Some(reserved.reservation))
        } else {
            client
                .wait_all(checks)
                .max_wait(MAX_WAIT)
                .await
                .map(|_| None)
        };
        let waited = now() - requested;
        self.longest_wait.update(|longest| longest.max(waited));
        if Duration::from_millis(waited) > MAX_WAIT + CALL_TIMEOUT {
            violation(
                "W1: a waiter is answered by its deadline",
                format!("{result:?} after {waited} ms"),
            );
        }

        match result {
            Ok(reservation) => {
                self.released.update(|count| count + 1);
                for (demand, cost) in demands.iter().zip(&costs) {
                    let mut releases = self.keys[demand.key].releases.borrow_mut();
                    *releases.entry(now()).or_default() += cost;
                }
                if let Some(reservation) = reservation {
                    count_result("settle", &reservation.settle_all(costs).await);
                }
            }
            Err(Error::RateLimitExceeded { .. }) => self.denied.update(|count| count + 1),
            Err(error) if Duration::from_millis(waited) < MAX_WAIT => {
                violation("waiters outlast a failover", error);
                sleep(SECOND).await;
            }
            Err(_) => self.denied.update(|count| count + 1),
        }
    }

    fn finish(&self, world: &mut World) {
        if !world.run_until(2 * DURATION, |_| self.is_finished.get()) {
            violation("liveness", "a waiter has no answer");
        }
    }

    /// A call is released up to `delay` after its grants, so the permits of some `seconds` must
    /// suffice for every interval that is shorter by that much.
    fn check_limits(&self, seconds: u64, delay: Millis) {
        for key in &self.keys {
            let limit = seconds * key.limit;
            for &start in key.releases.borrow().keys() {
                let permits = key.released_in(start, seconds * SECOND - delay);
                if permits > limit {
                    let details = format!("{}: {permits} of {limit} from {start} ms", key.name);
                    return violation("W3: released calls keep every limit", details);
                }
            }
        }
    }

    /// The use of the tightest limit, from the first release until the first after [`DURATION`].
    fn percent_used(&self) -> u64 {
        let percent = |key: &Key| {
            let releases = key.releases.borrow();
            let (&start, _) = releases.first_key_value()?;
            let (&end, _) = releases.range(start + DURATION..).next()?;
            let span = end - start;
            Some(100 * key.released_in(start, span) * SECOND / (key.limit * span))
        };
        self.keys.iter().filter_map(percent).max().unwrap_or(0)
    }

    async fn check_nothing_is_open(&self, client: &Client) {
        for key in &self.keys {
            let usage = client.usage(&key.policy, &key.name).await;
            if !usage
                .as_ref()
                .is_ok_and(|usage| usage.limits.iter().all(|limit| limit.used == 0))
            {
                violation(
                    "no reservation outlives its time to live",
                    format!("{}: {usage:?}", key.name),
                );
            }
        }
    }
}

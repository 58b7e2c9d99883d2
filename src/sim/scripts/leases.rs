//! Short sequences of requests and faults for the rules of leases.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use clap::ValueEnum;
use ratelimit_config::AfterPowerLoss;

use super::limit_types::{KEY, restart_owner, with_client};
use crate::invariants::{Guarantee, LimitSpec};
use crate::machine::{Crash, Freeze, Machine};
use crate::recorder::{self, violation};
use crate::time::{Millis, SECOND, now, sleep};
use crate::workloads::leases::SLOWEST_CLOCK;
use crate::workloads::limit_types::{self, LimitCaller, override_with};
use crate::world::World;

const SHARED_LIMIT: u64 = 8000;

const SHARED: LimitSpec = LimitSpec {
    name: "shared",
    fields: r#"limit = "8000/1min""#,
    guarantees: &[Guarantee::Window {
        limit: SHARED_LIMIT,
        window: 60 * SECOND,
    }],
};

/// Its buckets, and so its leases, last a second. It is not synced, so a power loss takes them.
const LONG_LEASES: LimitSpec = LimitSpec {
    name: "long-leases",
    fields: "limit = \"2000/2min\"\ndurability = \"process\"",
    guarantees: &[
        Guarantee::Window {
            limit: 2000,
            window: 120 * SECOND,
        },
        Guarantee::Overrides {
            default: 2000,
            window: 120 * SECOND,
        },
    ],
};

/// The first limit has much shorter buckets than the second.
const TWO_WINDOWS: LimitSpec = LimitSpec {
    name: "two-windows",
    fields: r#"limits = ["2000/12s", "100000/1h"]"#,
    guarantees: &[Guarantee::Window {
        limit: 2000,
        window: 12 * SECOND,
    }],
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LeaseScript {
    /// Three clients share a key, and take it beyond its limit
    SharedKey,
    /// A holder with a slow clock spends its lease to the end
    SlowHolder,
    /// The same, under two limits whose buckets differ
    TwoWindows,
    /// The same, but the holder is paused while its lease is on the way
    PausedHolder,
    /// The same, but the holder's machine is suspended
    SuspendedHolder,
    /// The same, but the owner loses the lease in a power loss
    LostLease,
    /// The same, but the limit is lowered so far that its buckets become narrow
    LoweredLimit,
}

impl LeaseScript {
    pub(crate) fn run(self) {
        let world = &mut World::start(3, &policy_file(), |options| {
            options.cluster.replicas = 1;
            options.after_power_loss = AfterPowerLoss::Quarantine;
        });

        let quarantines = true;
        world.history().record_replicas(1, quarantines);

        match self {
            Self::SharedKey => shared_key(world),
            Self::SlowHolder => spend_late(world, LONG_LEASES, |_, _| {}),
            Self::TwoWindows => spend_late(world, TWO_WINDOWS, |_, _| {}),
            Self::PausedHolder => spend_late(world, LONG_LEASES, |_, holder| {
                holder.freeze(Freeze::Pause, SECOND / 2);
            }),
            Self::SuspendedHolder => spend_late(world, LONG_LEASES, |world, holder| {
                world.run_for(10);
                holder.freeze(Freeze::Suspend, SECOND / 2);
            }),
            Self::LoweredLimit => spend_late(world, LONG_LEASES, |world, _| {
                with_client(world, async |admin| {
                    admin
                        .set_override(LONG_LEASES, KEY, override_with("64/2min"))
                        .await;
                });
            }),
            Self::LostLease => spend_late(world, LONG_LEASES, |world, _| {
                world.run_for(10);
                restart_owner(world, Crash::PowerLoss);
            }),
        }
    }
}

/// The rates keep changing, so that leases run out early or have a rest to refund.
fn shared_key(world: &mut World) {
    let interval = Rc::new(Cell::new(1));
    for clock_speed in [SLOWEST_CLOCK, 100, 110] {
        start_holder(world, SHARED, clock_speed, &interval);
    }
    for next in [1, 5].repeat(18) {
        interval.set(next);
        world.run_for(230);
    }
    let local = recorder::count_of("lease: spent locally");
    let remote = recorder::count_of("lease: granted by the owner");
    let details = format!("{local} local and {remote} other grants, of {SHARED_LIMIT}");
    if local < 9 * remote || local + remote < SHARED_LIMIT * 98 / 100 {
        violation("nearly all permits are spent, and locally", &details);
    }
    recorder::measurement(details);
}

/// A holder gets a large lease, meets with `fault`, and spends slowly, so that it has permits left
/// for as long as it trusts the lease. Meanwhile, another client takes each permit as soon as it is
/// free. One permit that is spent too late then takes a window over its limit.
fn spend_late(world: &mut World, policy: LimitSpec, fault: impl FnOnce(&mut World, &Machine)) {
    let interval = Rc::new(Cell::new(2));
    let holder = start_holder(world, policy, SLOWEST_CLOCK, &interval);
    world.run_for(SECOND);

    // Under two windows, only a faulty node grants a long lease.
    if !await_lease(world, policy, 800) && !await_lease(world, policy, 80) {
        violation("script", "the holder gets no lease");
    }
    interval.set(5);
    fault(world, &holder);

    let Guarantee::Window { window, .. } = policy.guarantees[0] else {
        unreachable!("only windows are leased");
    };
    with_client(world, async move |caller| {
        take_free_permits(caller, policy, 2 * SECOND).await;
    });
    // Both clients rest until the lease is about to leave the window.
    interval.set(2 * window);
    world.run_for(window - 3 * SECOND);
    with_client(world, async move |caller| {
        if take_free_permits(caller, policy, 3 * SECOND).await == 0 {
            violation("script", "no permit has returned after a window");
        }
    });
}

/// Takes each permit as soon as it is free, for `duration`. Returns how many those were.
async fn take_free_permits(caller: &LimitCaller, policy: LimitSpec, duration: Millis) -> u64 {
    let end = now() + duration;
    let mut cost = 1;
    let mut taken = 0;
    while now() < end {
        let decision = caller.decide(policy, KEY, cost).await;
        if decision.is_some_and(|decision| decision.allowed) {
            taken += cost;
        }

        // Ask for all that is left, or else poll for the next free permit.
        cost = decision.map_or(0, |decision| decision.remaining);
        if cost == 0 {
            cost = 1;
            sleep(2).await;
        }
    }
    taken
}

/// Starts a client that checks the key whenever `interval` has passed. Returns its machine.
fn start_holder(
    world: &mut World,
    policy: LimitSpec,
    clock_speed: u64,
    interval: &Rc<Cell<Millis>>,
) -> Rc<Machine> {
    let builder = world.client().timeout(Duration::from_secs(5)).leases(true);
    let environment = Rc::clone(world.environment());
    let interval = Rc::clone(interval);
    world.spawn_on_new_machine(clock_speed, async move |_| {
        let caller = LimitCaller::new(builder, environment);
        loop {
            caller.decide(policy, KEY, 1).await;
            sleep(interval.get()).await;
        }
    })
}

/// Runs until the owner has just granted a lease that is valid for at least `span`.
fn await_lease(world: &mut World, policy: LimitSpec, span: Millis) -> bool {
    let valid_until = |world: &World| {
        let mut history = world.environment().limit_history.borrow_mut();
        history.key(policy, KEY).lease_valid_until()
    };
    let previous = valid_until(world);
    world.run_until(1500, |world| {
        valid_until(world) != previous && valid_until(world) >= now() + span
    })
}

fn policy_file() -> String {
    limit_types::policy_file(&[SHARED, LONG_LEASES, TWO_WINDOWS])
}

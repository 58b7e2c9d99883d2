//! Clients that spend leases on hot keys. Each has a machine of its own, whose clocks drift, and
//! which is paused and suspended.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::future::join_all;
use rand::{random_bool, random_range};
use ratelimit_client::Routing;
use ratelimit_client::internal::avoid_owners;
use ratelimit_core::policy::{KeyOverride, OverrideLayer};

use super::limit_types::{self, LimitCaller, choose, override_with};
use crate::invariants::{Guarantee, LimitSpec};
use crate::machine::{Freeze, Machine};
use crate::recorder;
use crate::time::{SECOND, now, sleep};
use crate::world::World;

/// The slowest clock that leases tolerate, in percent of true time.
pub(crate) const SLOWEST_CLOCK: u64 = 90;

/// Its leases end with the shorter of two buckets.
const LEASED: LimitSpec = LimitSpec {
    name: "leased",
    fields: r#"limits = ["2000/6s", "100000/2min"]"#,
    guarantees: &[Guarantee::Window {
        limit: 2000,
        window: 6 * SECOND,
    }],
};

/// The policy file changes its permits, and with them the width of its buckets.
const RESIZED: LimitSpec = LimitSpec {
    name: "resized",
    fields: r#"limit = "2000/12s""#,
    guarantees: &[Guarantee::Window {
        limit: 2000,
        window: 12 * SECOND,
    }],
};

/// Overrides change its window, lower its limit and block it.
const OVERRIDDEN: LimitSpec = LimitSpec {
    name: "overridden",
    fields: r#"limit = "1000/12s""#,
    guarantees: &[
        Guarantee::Window {
            limit: 1000,
            window: 2 * SECOND,
        },
        Guarantee::Overrides {
            default: 1000,
            window: 2 * SECOND,
        },
    ],
};

/// Their buckets are between 17 ms and a second wide.
const WINDOWS: [&str; 4] = ["2s", "12s", "30s", "2min"];

/// A random version of the policy file.
pub(crate) fn policy_file() -> String {
    let permits = choose(&["64", "1000", "2000"]);
    let resized = limit_types::policy_file(&[RESIZED]).replace("2000", permits);
    resized + &limit_types::policy_file(&[LEASED, OVERRIDDEN])
}

/// Starts three clients, which run until `is_running` is cleared.
pub(crate) fn start(world: &mut World, is_running: &Rc<Cell<bool>>) {
    for clock_speed in [SLOWEST_CLOCK, random_range(SLOWEST_CLOCK..=110), 100] {
        let is_forwarded = choose(&[false, false, true]);
        let mut builder = world.client().routing(Routing::Owners).leases(true);
        if is_forwarded {
            builder = avoid_owners(builder);
        }
        let environment = Rc::clone(world.environment());
        let is_running = Rc::clone(is_running);
        world.spawn_on_new_machine(clock_speed, async move |machine| {
            while is_running.get() {
                let caller = LimitCaller::new(builder.clone(), Rc::clone(&environment));
                while is_running.get() && random_bool(0.9) {
                    check_for_a_while(&caller, machine).await;
                }
                if random_bool(0.5) {
                    caller.client.close().await.ok();
                } else {
                    recorder::count("lease holder: crashed");
                    machine.close_sockets();
                }
            }
        });
    }
}

/// Checks one key at a steady rate for a while. Each policy has one key, which is named after it.
async fn check_for_a_while(caller: &LimitCaller, machine: &Machine) {
    let policy = choose(&[LEASED, RESIZED, OVERRIDDEN]);
    let cost = random_range(1..=3);
    let concurrency = choose(&[1, 1, 3]);
    let interval = random_range(2..10);
    let end = now() + random_range(0..2 * SECOND);
    while now() < end {
        join_all((0..concurrency).map(|_| caller.decide(policy, policy.name, cost))).await;
        if random_bool(0.005) {
            let freeze = choose(&[Freeze::Pause, Freeze::Suspend]);
            machine.freeze(freeze, random_range(1..=choose(&[100, 1500])));
        }
        if policy.name == OVERRIDDEN.name && random_bool(0.01) {
            let caller = caller.clone();
            tokio::task::spawn_local(async move {
                change_override(&caller).await;
            });
        }
        sleep(interval).await;
    }
}

async fn change_override(caller: &LimitCaller) {
    let key = OVERRIDDEN.name;
    let with_limit = |limit: u64| override_with(&format!("{limit}/{}", choose(&WINDOWS)));
    let value = match random_range(0..14) {
        0 => return caller.lift(OVERRIDDEN, key, OverrideLayer::Permanent).await,
        1..5 => {
            return caller.lift(OVERRIDDEN, key, OverrideLayer::Block).await;
        }
        5 => KeyOverride::blocked(),
        6 | 7 => with_limit(random_range(100..1000)),
        _ => with_limit(1000),
    };
    caller.set_override(OVERRIDDEN, key, value).await;
}

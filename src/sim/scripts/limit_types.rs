//! Short sequences of requests and faults for the rules of the limit types and of overrides. Each
//! step takes a key to its limit, exercises one rule, and then requests more permits.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use clap::ValueEnum;
use futures_util::future::{join, join_all};
use ratelimit_config::AfterPowerLoss;
use ratelimit_core::policy::{KeyOverride, OverrideLayer};
use ratelimit_core::protocol::admin::NodeCommand;

use crate::hardware::network::MachineId;
use crate::invariants::{Guarantee, LimitSpec};
use crate::machine::{Crash, MAX_CLOCK_ERROR};
use crate::recorder::violation;
use crate::time::{MIDNIGHT, Millis, SECOND, now, sleep};
use crate::workloads::limit_types::{
    self, BUCKET, CHARGED, CONCURRENT, LOGIN, LimitCaller, MIXED, MORPHING, MORPHS, PLAN, QUOTA,
    override_with, per_calendar_minute,
};
use crate::world::{CLIENT_MACHINE, World};

/// A key has the same owner under every policy.
pub(crate) const KEY: &str = "key-0";

const MINUTE: Millis = 60 * SECOND;

const KEEPS_USAGE: &str = "L5: an override keeps the usage";

/// Refills several permits in a millisecond.
const FAST: LimitSpec = LimitSpec {
    name: "fast",
    fields: r#"limit = "2000/s burst 4""#,
    guarantees: &[Guarantee::Bucket {
        burst: 4,
        per_second: 2000,
    }],
};

/// Its day ends 23 hours after [`MIDNIGHT`].
const DAILY: LimitSpec = LimitSpec {
    name: "daily",
    fields: "limit = \"4/calendar-day\"\ntimezone = \"Europe/Berlin\"",
    guarantees: &[Guarantee::Quota {
        limit: 4,
        period: 24 * 60 * MINUTE,
        utc_offset: 60 * MINUTE,
    }],
};

const TWO_QUOTAS: LimitSpec = LimitSpec {
    name: "two-quotas",
    fields: r#"limits = ["100/calendar-month", "4/calendar-minute"]"#,
    guarantees: &[per_calendar_minute(4)],
};

const EXCLUSIVE: LimitSpec = LimitSpec {
    name: "exclusive",
    fields: "limit = \"1 concurrent\"\nmax_ttl = \"3s\"",
    guarantees: &[Guarantee::Concurrency { limit: 1 }],
};

/// All grants of a run fall into its first bucket, and a restart loses them.
const WIDE_BUCKETS: LimitSpec = LimitSpec {
    name: "wide-buckets",
    fields: "limit = \"1000/day\"\ndurability = \"none\"",
    guarantees: &[Guarantee::Window {
        limit: 1000,
        window: 24 * 60 * MINUTE,
    }],
};

/// It is not synced, and takes longer to refill than a cluster takes to restart.
const SLOW_BUCKET: LimitSpec = LimitSpec {
    name: "slow-bucket",
    fields: r#"limit = "1/s burst 50""#,
    guarantees: &[Guarantee::Bucket {
        burst: 50,
        per_second: 1,
    }],
};

/// Denies every check after a key's first.
const CLOSED: LimitSpec = LimitSpec {
    name: "closed",
    fields: r#"limit = "1/day""#,
    guarantees: &[],
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LimitScript {
    /// Token buckets are refunded, mixed with other limits, and changed
    Buckets,
    /// A period ends while clocks are slightly ahead, after a hand-off and a change of zone
    Midnight,
    /// An owner's wall clock steps into the next period
    SteppedClock,
    /// An owner restarts with its wall clock in the next period
    SkewedClock,
    /// A power loss takes the counts of each type of limit, and an admin sets a key's usage
    LostCounts,
    /// A key's only replica loses power under the default durability
    PowerLoss,
    /// All three of its replicas do
    Blackout,
    /// One of two holders stops renewing its permit, and tries again when that has expired
    AbandonedPermit,
    /// A holder is paused while its permit is on the way, and then cannot renew it
    PausedHolder,
    /// An owner is killed after a renewal, a block and a reservation
    KilledOwner,
    /// An override is raised, expires, and outlasts a reset
    ChangedOverride,
    /// A key with a spent limit gets a much shorter window, and then its old limit again
    ChangedPlan,
    /// An override goes through a power loss, an eviction and a hand-off
    StoredOverride,
    /// A grant is refunded after a restart has lost it, and others have used up the limit
    LateRefund,
    /// An atomic check waits for a paused node, and is rolled back after its grant was lost
    LateRollback,
    /// Charges take a key beyond its limit, and then its owner is killed and its slot moves
    Charges,
}

impl LimitScript {
    pub(crate) fn run(self) {
        let quarantines = self == Self::LostCounts;
        let replicas = if self == Self::Blackout { 3 } else { 1 };
        let mut policies = policy_file();
        if quarantines {
            // A quota would otherwise be synced, and lose nothing.
            for LimitSpec { name, .. } in [QUOTA, TWO_QUOTAS] {
                let header = format!("[policy.{name}]\n");
                policies =
                    policies.replace(&header, &format!("{header}durability = \"process\"\n"));
            }
        }
        let world = &mut World::start(3, &policies, move |options| {
            options.cluster.replicas = replicas;
            if quarantines {
                options.after_power_loss = AfterPowerLoss::Quarantine;
            }
            if self == Self::StoredOverride {
                options.max_keys = 16;
                options.storage.checkpoint_interval = Duration::from_secs(1);
            }
        });

        world.history().record_replicas(replicas, quarantines);
        match self {
            Self::Buckets => buckets(world),
            Self::Midnight => midnight(world),
            Self::SteppedClock => stepped_clock(world),
            Self::SkewedClock => skewed_clock(world),
            Self::LostCounts => lost_counts(world),
            Self::PowerLoss | Self::Blackout => power_loss(world),
            Self::AbandonedPermit => abandoned_permit(world),
            Self::PausedHolder => paused_holder(world),
            Self::KilledOwner => killed_owner(world),
            Self::ChangedOverride => changed_override(world),
            Self::ChangedPlan => changed_plan(world),
            Self::StoredOverride => stored_override(world),
            Self::LateRefund => late_refund(world),
            Self::LateRollback => late_rollback(world),
            Self::Charges => charges(world),
        }
    }
}

fn buckets(world: &mut World) {
    with_client(world, async |caller| {
        let first = caller.check(BUCKET, KEY, 4).await;
        sleep(1600).await;
        use_up(caller, BUCKET).await;
        let first = first.expect("the bucket was full");
        caller.refund(BUCKET, KEY, first).await;
        try_for_more(caller, BUCKET).await;

        join_all((0..40).map(|_| caller.check(FAST, KEY, 1))).await;

        for _ in 0..10 {
            if let Some(permit) = caller.reserve(MIXED, KEY, 1, SECOND).await {
                caller.hold(MIXED, KEY, &permit, 0).await;
            }
        }

        use_up(caller, MORPHING).await;
        for limits in MORPHS {
            let value = override_with(limits);
            caller.set_override(MORPHING, KEY, value).await;
            expect_no_grant(caller, MORPHING, KEEPS_USAGE).await;
        }
    });
}

fn midnight(world: &mut World) {
    for id in world.machines() {
        world.machine(id).advance_wall_clock(MAX_CLOCK_ERROR);
    }
    with_client(world, async |caller| {
        use_up(caller, QUOTA).await;
        expect_grant(caller, DAILY, "script").await;
    });

    world.admin(1, async |admin| {
        let file = policy_file().replace("Europe/Berlin", "UTC");
        admin.apply_policies(&file).await.map(drop)
    });

    // A hand-off drops the states that have expired.
    world.run_for((MIDNIGHT - 2 * SECOND).saturating_sub(now()));
    drain_owner(world);
    with_client(world, async |caller| {
        use_up(caller, DAILY).await;
        sleep((MIDNIGHT - MAX_CLOCK_ERROR / 2).saturating_sub(now())).await;
        try_for_more(caller, QUOTA).await;
        sleep(2 * MAX_CLOCK_ERROR).await;
        expect_grant(caller, QUOTA, "a new period starts unused").await;
        try_for_more(caller, DAILY).await;
    });
}

/// The requests arrive before the owner has compared its clock with its peers' again.
fn stepped_clock(world: &mut World) {
    with_client(world, async |caller| use_up(caller, QUOTA).await);
    world.machine(owner(world)).advance_wall_clock(MINUTE);
    with_client(world, async |caller| try_for_more(caller, QUOTA).await);
}

/// The new process sees no step, so only its peers give the clock away.
fn skewed_clock(world: &mut World) {
    with_client(world, async |caller| use_up(caller, QUOTA).await);
    world.machine(owner(world)).advance_wall_clock(MINUTE);
    restart_owner(world, Crash::Kill);
    world.run_for(3 * SECOND);
    with_client(world, async |caller| try_for_more(caller, QUOTA).await);
}

fn lost_counts(world: &mut World) {
    const COUNTED: [LimitSpec; 3] = [BUCKET, QUOTA, TWO_QUOTAS];
    with_client(world, async |caller| {
        for policy in COUNTED {
            use_up(caller, policy).await;
        }
        start_holder(caller, EXCLUSIVE, 3 * SECOND).await;
    });
    disconnect_clients(world);
    restart_owner(world, Crash::PowerLoss);
    with_client(world, async |caller| {
        // The response is lost if a proxy still uses its connection to the previous process.
        let client = &caller.client;
        let used = [Some(4), None];
        while client.set_usage(TWO_QUOTAS.name, KEY, &used).await.is_err() {
            sleep(10).await;
        }
        let check_counted = async {
            for policy in COUNTED {
                try_for_more(caller, policy).await;
            }
        };
        // A check may wait out its quarantine, and by then the holder knows that its permit is
        // gone.
        tokio::join!(check_counted, caller.reserve(EXCLUSIVE, KEY, 1, SECOND));
    });
}

/// A sync saves all earlier grants too, so each policy has a power loss of its own.
fn power_loss(world: &mut World) {
    for policy in [SLOW_BUCKET, QUOTA] {
        with_client(world, async move |caller| use_up(caller, policy).await);
        for id in world.machines() {
            world.crash(id, Crash::PowerLoss);
        }
        for id in world.machines() {
            world.start_node(id);
        }
        world.settle();
        with_client(world, async move |caller| {
            // The first response is lost if a proxy still uses its connection to the previous process.
            for _ in 0..2 {
                try_for_more(caller, policy).await;
            }
        });
    }
}

fn abandoned_permit(world: &mut World) {
    with_client(world, async |caller| {
        try_for_more(caller, EXCLUSIVE).await;

        start_holder(caller, CONCURRENT, SECOND).await;
        let permit = caller.reserve(CONCURRENT, KEY, 1, SECOND).await;
        let permit = permit.expect("a permit is free");
        caller.hold(CONCURRENT, KEY, &permit, 0).await;
        let grant = permit.grant;
        let token = caller.abandon(permit);
        sleep(SECOND + 10).await;
        let next = caller.reserve(CONCURRENT, KEY, 1, SECOND).await;
        if next.is_none() {
            violation("an abandoned permit returns", "its time to live has passed");
        }
        caller.resume(CONCURRENT, KEY, &token, grant).await;
    });
}

fn paused_holder(world: &mut World) {
    let has_asked = Rc::new(Cell::new(false));
    let set_asked = Rc::clone(&has_asked);
    let builder = world.client();
    let environment = Rc::clone(world.environment());
    world.spawn(async move {
        let caller = LimitCaller::new(builder.timeout(Duration::from_secs(5)), environment);
        // Connects to the owner.
        for _ in 0..2 {
            sleep(100).await;
            caller.client.peek(EXCLUSIVE.name, KEY).await.ok();
        }
        set_asked.set(true);
        start_holder(&caller, EXCLUSIVE, 2 * SECOND).await;
    });

    world.run_until(5 * SECOND, |_| has_asked.get());
    world.pause_clients_for(SECOND / 2);
    // The response arrives, but nothing more is sent.
    for id in world.machines() {
        world.network().cut(CLIENT_MACHINE, id);
    }

    world.run_for(10);
    for id in world.machines() {
        world.network().reconnect(CLIENT_MACHINE, id);
    }

    disconnect_clients(world);
    with_client(world, async |caller| {
        sleep(1600).await;
        start_holder(caller, EXCLUSIVE, SECOND).await;
    });
}

fn killed_owner(world: &mut World) {
    with_client(world, async |caller| {
        start_holder(caller, EXCLUSIVE, 3 * SECOND).await;
        sleep(2 * SECOND).await;
        use_up(caller, LOGIN).await;
        // By now, only renewals keep the permit, and only the block denies the login.
        sleep(1100).await;
        for _ in 0..2 {
            start_holder(caller, CONCURRENT, 3 * SECOND).await;
        }
    });
    disconnect_clients(world);
    restart_owner(world, Crash::Kill);
    with_client(world, async |caller| {
        for policy in [EXCLUSIVE, CONCURRENT] {
            caller.reserve(policy, KEY, 1, SECOND).await;
        }
        try_for_more(caller, LOGIN).await;
    });
}

fn changed_override(world: &mut World) {
    let builder = world.client();
    let environment = Rc::clone(world.environment());
    with_client(world, async |admin| {
        // Another client, because a client's own changes clear its cache.
        let caching = &LimitCaller::new(builder, environment);
        caching.client.peek(PLAN.name, KEY).await.ok();
        sleep(100).await;
        use_up(caching, PLAN).await;
        let pro = KeyOverride::tier("pro");
        admin.set_override(PLAN, KEY, pro).await;
        sleep(SECOND + 10).await;
        use_up(caching, PLAN).await;

        admin.reset(PLAN, KEY).await;
        expect_grant(admin, PLAN, "script").await;

        let block = KeyOverride::blocked().expires_in(Duration::from_millis(100));
        admin.set_override(PLAN, KEY, block).await;
        try_for_more(admin, PLAN).await;
        sleep(110).await;
        expect_grant(admin, PLAN, "an override expires").await;

        // Set all layers, and lift them one by one. Each check reveals which of them applies.
        let raise = override_with("9/4s").expires_in(Duration::from_secs(60));
        admin.set_override(PLAN, KEY, KeyOverride::blocked()).await;
        admin.set_override(PLAN, KEY, raise).await;
        admin.reset(PLAN, KEY).await;
        for layer in OverrideLayer::ALL {
            admin.check(PLAN, KEY, 1).await;
            admin.lift(PLAN, KEY, layer).await;
        }
        expect_grant(admin, PLAN, "script").await;
    });
}

fn changed_plan(world: &mut World) {
    with_client(world, async |caller| {
        caller.check(WIDE_BUCKETS, KEY, 1000).await;
        use_up(caller, DAILY).await;
        sleep(3 * SECOND).await;
        for policy in [WIDE_BUCKETS, DAILY] {
            caller
                .set_override(policy, KEY, override_with("2/2s"))
                .await;
            expect_grant(caller, policy, "H1: a key within its limit is not denied").await;
            caller.lift(policy, KEY, OverrideLayer::Permanent).await;
            expect_no_grant(caller, policy, KEEPS_USAGE).await;
        }
    });
}

fn stored_override(world: &mut World) {
    let expect_override = async |caller: &LimitCaller| expect_grant(caller, PLAN, "script").await;
    with_client(world, async |caller| {
        let value = override_with("9/4s");
        caller.set_override(PLAN, KEY, value).await;
    });
    restart_owner(world, Crash::PowerLoss);
    // The window is quarantined for its length, and for that of a lease.
    world.run_for(6 * SECOND);
    with_client(world, expect_override);
    with_client(world, async |caller| {
        // Only a key that a checkpoint has saved can be evicted.
        sleep(1100).await;
        for round in 0..10 {
            let keys: Vec<_> = (0..40)
                .map(|number| format!("other-{round}-{number}"))
                .collect();
            join_all(keys.iter().map(|key| caller.check(QUOTA, key, 1))).await;
            sleep(100).await;
        }
    });
    with_client(world, expect_override);
    drain_owner(world);
    with_client(world, expect_override);
}

fn late_refund(world: &mut World) {
    let lost = Rc::new(Cell::new(None));
    let set_lost = Rc::clone(&lost);
    with_client(world, async move |caller| {
        // The history must not count this grant, which the policy's durability does not protect.
        let decision = caller.client.check(WIDE_BUCKETS.name, KEY).cost(400).await;
        set_lost.set(decision.ok().and_then(|decision| decision.grant));
    });
    lose_grants_and_use_up(world);
    with_client(world, async move |caller| {
        let grant = lost.take().expect("the key was unused");
        if let Err(error) = caller.client.refund(WIDE_BUCKETS.name, KEY, grant).await {
            violation("script", format!("the refund has failed: {error}"));
        }
        caller.check(WIDE_BUCKETS, KEY, 400).await;
    });
}

fn late_rollback(world: &mut World) {
    let owner_of = |key: &String| world.owner(world.slot_of(key));
    let mut keys = (0..1000).map(|number| format!("other-{number}"));
    let other_key = keys.find(|key| owner_of(key) != Some(owner(world)));
    let other_key = other_key.expect("each node has keys");
    let other_owner = owner_of(&other_key).expect("the cluster has settled");

    let is_connected = Rc::new(Cell::new(false));
    let is_done = Rc::new(Cell::new(false));
    let set_connected = Rc::clone(&is_connected);
    let set_done = Rc::clone(&is_done);
    let builder = world.client().timeout(Duration::from_secs(20));
    let environment = Rc::clone(world.environment());
    world.spawn(async move {
        let caller = LimitCaller::new(builder.denial_cache_size(0), environment);
        // Connects to both owners, and uses up the other key.
        for _ in 0..3 {
            caller.client.check(CLOSED.name, &other_key).await.ok();
            caller.client.peek(WIDE_BUCKETS.name, KEY).await.ok();
            sleep(100).await;
        }
        set_connected.set(true);
        sleep(10).await;
        let checks = [(WIDE_BUCKETS.name, KEY, 400), (CLOSED.name, &other_key, 1)];
        let atomic = async {
            caller.client.check_all(checks).await.ok();
            set_done.set(true);
        };
        // Other requests find the restarted owner, or the rollback would go to its old connection.
        let others = async {
            while !set_done.get() {
                caller.client.peek(WIDE_BUCKETS.name, KEY).await.ok();
                sleep(10).await;
            }
        };
        join(atomic, others).await;
    });

    world.run_until(5 * SECOND, |_| is_connected.get());
    world.pause(other_owner);
    world.run_for(100);
    lose_grants_and_use_up(world);
    world.run_for(500);
    world.unpause(other_owner);
    if is_done.get() || !world.run_until(20 * SECOND, |_| is_done.get()) {
        violation(
            "script",
            "the atomic check has not waited for the paused node",
        );
    }
    with_client(world, async |caller| {
        caller.check(WIDE_BUCKETS, KEY, 400).await;
    });
}

fn charges(world: &mut World) {
    with_client(world, async |caller| {
        for cost in [4, 200] {
            if !caller.charge(CHARGED, KEY, cost).await {
                violation("script", "a charge has failed");
            }
        }
        // The history takes the order of requests from their times.
        sleep(2).await;
        try_for_more(caller, CHARGED).await;
    });
    let expect_charges = async |caller: &LimitCaller| {
        // The response is lost if a proxy still uses its connection to the previous process.
        while !caller.read_usage(CHARGED, KEY).await {
            sleep(10).await;
        }
        try_for_more(caller, CHARGED).await;
    };
    restart_owner(world, Crash::Kill);
    with_client(world, expect_charges);
    world.settle();
    drain_owner(world);
    with_client(world, expect_charges);
}

fn lose_grants_and_use_up(world: &mut World) {
    restart_owner(world, Crash::Kill);
    with_client(world, async |caller| {
        // The response is lost if a proxy still uses its connection to the previous process.
        while caller.client.peek(WIDE_BUCKETS.name, KEY).await.is_err() {
            sleep(10).await;
        }
        if caller.check(WIDE_BUCKETS, KEY, 1000).await.is_none() {
            violation("script", "the restart has not lost the grant");
        }
    });
}

fn policy_file() -> String {
    let own = [
        FAST,
        DAILY,
        TWO_QUOTAS,
        EXCLUSIVE,
        WIDE_BUCKETS,
        SLOW_BUCKET,
        CLOSED,
    ];
    limit_types::policy_file(&[&limit_types::POLICIES[..], &own].concat())
}

/// Runs `work` with a new client, which has no denial cache and waits for a restarting owner.
pub(crate) fn with_client(world: &mut World, work: impl AsyncFnOnce(&LimitCaller) + 'static) {
    let builder = world.client().timeout(Duration::from_secs(5));
    let environment = Rc::clone(world.environment());
    world.run_task(async move {
        work(&LimitCaller::new(builder.denial_cache_size(0), environment)).await;
    });
}

async fn expect_grant(caller: &LimitCaller, policy: LimitSpec, invariant: &str) {
    if caller.check(policy, KEY, 1).await.is_none() {
        violation(invariant, format!("{} is not granted", policy.name));
    }
}

async fn expect_no_grant(caller: &LimitCaller, policy: LimitSpec, invariant: &str) {
    if caller.check(policy, KEY, 1).await.is_some() {
        violation(invariant, format!("{} is granted", policy.name));
    }
}

/// Takes at least one permit, and all that are left.
async fn use_up(caller: &LimitCaller, policy: LimitSpec) {
    expect_grant(caller, policy, "script").await;
    try_for_more(caller, policy).await;
}

async fn try_for_more(caller: &LimitCaller, policy: LimitSpec) {
    while caller.check(policy, KEY, 1).await.is_some() {}
}

/// Takes a permit, and holds it in the background for as long as it can be renewed.
async fn start_holder(caller: &LimitCaller, policy: LimitSpec, ttl: Millis) {
    let Some(permit) = caller.reserve(policy, KEY, 1, ttl).await else {
        violation("script", format!("{} has no free permit", policy.name));
        return;
    };
    let caller = caller.clone();
    tokio::task::spawn_local(async move { caller.hold(policy, KEY, &permit, MINUTE).await });
}

/// Cuts off the existing clients for good, so that their holders learn nothing from the nodes.
fn disconnect_clients(world: &World) {
    world.network().close_sockets(CLIENT_MACHINE);
}

fn owner(world: &World) -> MachineId {
    world
        .owner(world.slot_of(KEY))
        .expect("the cluster has settled")
}

/// A power loss takes everything that was not synced.
pub(crate) fn restart_owner(world: &mut World, crash: Crash) {
    let id = owner(world);
    world.machine(id).disk().borrow_mut().lose_all_unsynced();
    world.crash(id, crash);
    world.run_for(1);
    world.start_node(id);
    let slot = world.slot_of(KEY);
    let is_served = |world: &World| world.node(id).is_some_and(|node| node.engine.serves(slot));
    if !world.run_until(SECOND, is_served) {
        violation("script", "the owner has not restarted in time");
    }
}

fn drain_owner(world: &mut World) {
    let id = owner(world);
    world.command(id, NodeCommand::Drain);
    if !world.run_until(1500, |world| owner(world) != id) {
        violation("script", "the slot has not moved in time");
    }
}

//! Clusters of real nodes, for what the simulator leaves out: RocksDB, signals, ports, certificates,
//! the command line and HTTP. A load is verified from the history that its clients observed.
//!
//! Moving slots is the dearest step of a test once the cluster has a key, because it is then paced.

mod activity;
mod atomic;
mod backup;
mod chaos;
mod conformance;
mod corruption;
mod credentials;
mod denials;
mod disk_failures;
mod failover;
mod follow_policies;
mod health;
mod init;
mod key_flood;
mod listing;
mod membership_changes;
mod node_removal;
mod outages;
mod overrides;
mod power_cut;
mod quorum_loss;
mod rehearsal;
mod replacement;
mod reservations;
mod secret_keys;
mod sick_node;
mod soak;
mod steady_state;
mod throttled_join;
mod tolerance;
mod upgrade;
mod waiter_flood;

use std::time::Duration;

use distributed_rate_limiter::Client;
use distributed_rate_limiter::policy::Limit;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{sleep, timeout};

use crate::support::{
    Cluster, Granted, HANG_TIMEOUT, History, Load, Workload, connect, eventually, fullest_window,
    until_available, violations,
};

/// The timeout of a client whose calls may wait for a node or a quorum that never answers. Its test
/// repeats the calls that fail, or allows for them.
const SHORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Policies with windows both shorter and longer than a test. Only the longest is synced.
const LIMITS: [(&str, &str); 3] = [
    ("short", "20/1s"),
    ("middle", "60/3s"),
    ("long", "400/10min"),
];

/// The text of `limits.toml`.
fn policies() -> String {
    LIMITS
        .map(|(name, limit)| format!("[policy.{name}]\nlimit = \"{limit}\"\n"))
        .concat()
}

/// A load that covers many slots and is heavy enough to get denials.
fn workload() -> Workload {
    Workload {
        policies: &["short", "middle", "long"],
        keys: 12,
        hot: 0,
        tasks: 12,
        pause: Duration::from_millis(8),
    }
}

/// Starts the standard load on `client`.
fn load(client: &Client, random: &mut StdRng) -> Load {
    Load::start(client, &workload(), random.random())
}

/// The node that owns the first key of a load, which is the hot one.
async fn owner_of_hot_key(cluster: &Cluster) -> usize {
    let found = cluster.admin(0).await.owner("key-0").await.unwrap();
    let address = found.owner.unwrap().address.unwrap();
    let is_owner = |&index: &usize| cluster.address(index).to_string() == address;
    cluster.running().into_iter().find(is_owner).unwrap()
}

/// Waits for `more` further decisions.
async fn wait_for_decisions(load: &Load, more: u64) {
    let goal = load.decisions() + more;
    eventually_async("the load makes progress", || load.decisions() >= goal).await;
}

/// Waits until each key has had a grant that is not degraded.
async fn wait_until_granted(client: &Client, policy: &str, keys: &[String]) {
    let all = async {
        for key in keys {
            while !(client.check(policy, key).await)
                .is_ok_and(|item| item.allowed && !item.is_degraded())
            {
                sleep(Duration::from_millis(20)).await;
            }
        }
    };
    timeout(HANG_TIMEOUT, all).await.unwrap();
}

/// Like [`eventually`], without blocking the runtime.
async fn eventually_async(what: &str, mut holds: impl FnMut() -> bool) {
    let mut tries = 0;
    while !holds() {
        tries += 1;
        if tries > 12_000 {
            eventually(what, || false);
        }
        sleep(Duration::from_millis(5)).await;
    }
}

/// Stops the load once it has done enough to prove something, and returns its history. Asserts that
/// no window exceeds its limit.
async fn verify_limits(load: Load) -> History {
    // On a slow machine, the short windows rarely fill, and the denials come later.
    let is_enough = || load.grants() > 500 && load.denials() > 500;
    eventually_async("many checks are granted, and many denied", is_enough).await;
    let history = load.stop().await;
    println!(
        "{} granted, {} denied, {} failed {:?}, slowest {} ms",
        history.grants().count(),
        history.denied,
        history.failed,
        &history.failures[..history.failures.len().min(5)],
        history.slowest_ns / 1_000_000
    );
    for ((policy, key), granted) in &history.granted {
        let (_, limit) = LIMITS.iter().find(|(name, _)| name == policy).unwrap();
        assert_within_limit(policy, key, limit, granted);
    }
    history
}

/// Asserts that no window of this key exceeds its limit.
fn assert_within_limit(policy: &str, key: &str, limit: &str, granted: &[Granted]) {
    let limit: Limit = limit.parse().unwrap();
    let window_ns = limit.window_ms() * 1_000_000;
    let above = violations(granted, window_ns, limit.permits());
    assert_eq!(above, [], "{policy} {key} above its limit");
}

/// Asserts that every grant of the `long` policy is still counted.
async fn assert_grants_counted(client: &Client, history: &History) {
    for ((policy, key), granted) in &history.granted {
        if *policy != "long" {
            continue;
        }
        let granted: u64 = granted.iter().map(|granted| granted.cost).sum();
        let decision = until_available(async || client.peek(policy, key).await).await;
        assert!(!decision.is_degraded(), "{key}: the decision is degraded");
        let counted = decision.limit - decision.remaining;
        assert!(
            counted >= granted,
            "{key}: {granted} granted, {counted} counted"
        );
    }
}

/// Asserts that no check failed. A check for a moving slot waits, and is retried if it waits too
/// long.
fn assert_no_errors(history: &History) {
    assert_eq!(history.failed, 0, "{:?}", history.failures);
}

/// Asserts that some short windows filled up, so that the limits were really exercised.
fn assert_limits_reached(history: &History) {
    let filled = history.granted.iter().filter(|((policy, _), granted)| {
        *policy == "short" && fullest_window(granted, 1_000_000_000) >= 18
    });
    assert!(filled.count() > 0, "no window was ever filled");
}

/// Returns a random generator whose seed can be replayed.
fn random(test: &str) -> StdRng {
    StdRng::seed_from_u64(crate::support::seeded(test).random())
}

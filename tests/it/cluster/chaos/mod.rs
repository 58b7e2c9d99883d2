//! Injects a series of faults into five loaded nodes with three replicas, and verifies from the
//! clients' history that no limit was exceeded, no grant was lost, and errors stayed within budget.
//!
//! A fault begins every 20 s. Each test injects its faults once, and then repeats them until
//! `RATELIMIT_CHAOS_SECONDS` have passed.

mod budget;
mod driver;
mod faults;
mod whole_api;

use std::time::Duration;

use budget::Budget;
use distributed_rate_limiter::Client;
use driver::Chaos;
use faults::Fault;
use rand::RngExt;

use super::{SHORT_TIMEOUT, random};
use crate::support::{Cluster, History, Load, Workload};

const NODES: usize = 5;

const DISK_MIB: u32 = 256;

/// Number of clients. Each has its own connections.
const CLIENTS: u64 = 6;

/// Keys per policy, and how many of them get half of the checks.
const KEYS: u32 = 300;
const HOT: u32 = 6;

/// Three policies whose windows pass many times in a run, and two whose windows outlast it. Of the
/// latter, `long` reaches its limit and `count` never does.
const POLICIES: [(&str, &str); 5] = [
    ("tolerant", "10/2s"),
    ("short", "8/1s"),
    ("middle", "30/4s"),
    ("long", "300/1day"),
    ("count", "1000000/1day"),
];

/// The policies whose grants must all still be counted at the end.
const LONG_POLICIES: [&str; 2] = ["long", "count"];

fn policies() -> String {
    let exact = POLICIES.map(|(name, limit)| format!("policy.{name}.limit = \"{limit}\"\n"));
    exact.concat() + "policy.tolerant.tolerance = \"30%\"\n"
}

fn workload() -> Workload {
    Workload {
        policies: &["tolerant", "short", "middle", "long", "count"],
        keys: KEYS,
        hot: HOT,
        tasks: CLIENTS * 2,
        pause: Duration::from_millis(40),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --slow chaos)"]
async fn survives_a_kill() {
    assert_survives(&[Fault::Killed]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --slow chaos)"]
async fn survives_a_kill_until_failover() {
    assert_survives(&[Fault::Lost]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --slow chaos)"]
async fn survives_a_pause() {
    assert_survives(&[Fault::Stopped]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --slow chaos)"]
async fn survives_a_partition_from_peers() {
    assert_survives(&[Fault::Partitioned]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --slow chaos)"]
async fn survives_a_partition_from_everyone() {
    assert_survives(&[Fault::Isolated]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --slow chaos)"]
async fn survives_a_wiped_disk() {
    assert_survives(&[Fault::Wiped]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and a quiet machine (tools/test --slow chaos)"]
async fn survives_a_full_disk() {
    assert_survives(&[Fault::DiskFull]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and a quiet machine (tools/test --slow chaos)"]
async fn survives_all_faults_in_turn() {
    assert_survives(&Fault::ALL).await;
}

fn minimum_duration() -> Duration {
    match std::env::var("RATELIMIT_CHAOS_SECONDS") {
        Ok(seconds) => Duration::from_secs(seconds.parse().unwrap()),
        Err(_) => Duration::ZERO,
    }
}

async fn assert_survives(faults: &[Fault]) {
    let mut random = random("chaos::survives");
    let cluster = if faults.contains(&Fault::DiskFull) {
        Cluster::start_on_disks(NODES, 3, DISK_MIB, &policies()).await
    } else {
        Cluster::start_replicated(NODES, 3, &policies()).await
    };
    cluster.wait_in_sync().await;
    let mut clients: Vec<Client> = Vec::new();
    for _ in 0..CLIENTS {
        let client = cluster.client().timeout(SHORT_TIMEOUT);
        clients.push(client.connect().await.unwrap());
    }

    let load = Load::start_with(&clients, &workload(), random.random());
    let mut chaos = Chaos::new(cluster, clients, load);
    chaos.run(&mut random, faults, minimum_duration()).await;
    let (history, episodes) = chaos.end().await;

    let budget = Budget::of(&history, &episodes);
    println!("{budget}");
    let verified = verify_limits(&history);
    println!("{verified} keys verified: none above its limit");
    budget.assert_met();
}

/// Asserts that no window exceeds its limit, and that the load was heavy enough to show it. Returns
/// the number of keys.
fn verify_limits(history: &History) -> usize {
    assert!(
        history.grants().count() > 500 && history.denied > 500,
        "the load was too light to prove anything"
    );
    for ((policy, key), granted) in &history.granted {
        let (_, limit) = POLICIES.iter().find(|(name, _)| name == policy).unwrap();
        super::assert_within_limit(policy, key, limit, granted);
    }
    history.granted.len()
}

//! The Rust client passes the conformance table of the SDKs. See `tests/sdk/README.md`.

mod calls;
mod faults;
mod middleware;
mod proxy;

use distributed_rate_limiter::{Client, Role};
use futures_util::stream::{self, StreamExt};
use serde_json::Value;

use super::connect;
use crate::support::Cluster;

const POLICIES: &str = include_str!("../../../sdk/limits.toml");
const CASES: &str = include_str!("../../../sdk/conformance.json");

/// Fault cases spend most of their time in backoffs and timeouts.
const CONCURRENT_FAULT_CASES: usize = 4;

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

async fn run_case(cluster: &Cluster, client: &Client, case: &Value) -> Result<(), String> {
    if case.get("client").is_some() {
        return faults::run(cluster, client, case).await;
    }
    let mut reservations = calls::Reservations::new();
    for step in items(&case["steps"]) {
        let result = calls::run(client, &mut reservations, step).await;
        calls::verify(step, &result)?;
    }
    Ok(())
}

async fn assert_pass(cluster: &Cluster, client: &Client, cases: Vec<&Value>, concurrency: usize) {
    assert!(!cases.is_empty());
    let results = stream::iter(cases).map(async |case| {
        // If the test hangs, its output shows which cases have not ended.
        println!("begins: {}", case["name"]);
        let result = run_case(cluster, client, case).await;
        println!("ends: {}: {result:?}", case["name"]);
        let failure = result.err()?;
        Some(format!("{}: {failure}", case["name"]))
    });
    let results: Vec<_> = results.buffer_unordered(concurrency).collect().await;
    let failures: Vec<_> = results.into_iter().flatten().collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test]
#[ignore = "needs a quiet machine (tools/test --all)"]
async fn the_client_passes_the_conformance_table() {
    let table: Value = serde_json::from_str(CASES).unwrap();
    let mut ordinary = Vec::new();
    let mut with_faults = Vec::new();
    let mut crowded = Vec::new();
    let mut without_quorum = Vec::new();
    for case in items(&table) {
        if items(&case["needs"]).any(|need| need == "http") {
            continue;
        }
        match case.get("client") {
            None => ordinary.push(case),
            Some(_) if case["setup"] == "no-quorum" => without_quorum.push(case),
            Some(_) if case["setup"] == "crowded" => crowded.push(case),
            Some(_) => with_faults.push(case),
        }
    }

    // With one replica, a busy machine causes no failover, which would change the counts.
    let cluster = Cluster::start(3, POLICIES).await;
    let builder = cluster
        .client()
        .tls(cluster.credentials(Role::Admin))
        .denial_cache_size(1000);
    let client = connect(builder).await;
    assert_pass(&cluster, &client, ordinary, 1).await;
    assert_pass(&cluster, &client, with_faults, CONCURRENT_FAULT_CASES).await;
    drop(cluster);

    // QUIC has no tokens, so there is no other token's waiter.
    let cluster = Cluster::start_with(1, 1, POLICIES, "[waiters]\nmax_per_caller = 1\n").await;
    let client = cluster.client_as_admin().await;
    assert_pass(&cluster, &client, crowded, 1).await;
    drop(cluster);

    let mut cluster = Cluster::start_replicated(3, 3, POLICIES).await;
    cluster.wait_in_sync().await;
    let client = cluster.client_as_admin().await;
    cluster.kill(1);
    cluster.kill(2);
    assert_pass(&cluster, &client, without_quorum, CONCURRENT_FAULT_CASES).await;
}

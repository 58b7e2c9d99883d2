//! Atomic checks over HTTP, whose keys belong to three different nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::task::JoinHandle;

use super::{assert_within_limit, eventually_async, random};
use crate::support::http::Connection;
use crate::support::{Cluster, Granted, History, now_ns};

/// Each request checks one key of each policy. The short window keeps freeing permits, so that
/// grants and rollbacks go on for the whole test.
const LIMITS: [(&str, &str); 3] = [
    ("user", "60/hour"),
    ("address", "25/1s"),
    ("tenant", "100000/hour"),
];
const KEYS_PER_POLICY: usize = 6;
const CALLERS: usize = 64;

struct AtomicLoad {
    stop: Arc<AtomicBool>,
    decisions: Arc<AtomicU64>,
    callers: Vec<JoinHandle<History>>,
}

impl AtomicLoad {
    /// Spreads the callers over all nodes. Those of a node that is killed move to node 0.
    async fn start(cluster: &Cluster, keys: &[Vec<String>; 3], random: &mut StdRng) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let decisions = Arc::new(AtomicU64::new(0));
        let survivor = cluster.http(0);
        let mut callers = Vec::new();
        for caller in 0..CALLERS {
            let mut connection = Connection::open(cluster.http(caller % 3)).await;
            let stop = Arc::clone(&stop);
            let decisions = Arc::clone(&decisions);
            let keys = keys.clone();
            let mut random = StdRng::seed_from_u64(random.random());
            callers.push(tokio::spawn(async move {
                let mut history = History::default();
                while !stop.load(Ordering::Relaxed) {
                    let checks = [0, 1, 2].map(|index| {
                        let key = &keys[index][random.random_range(0..KEYS_PER_POLICY)];
                        (LIMITS[index].0, key.clone())
                    });
                    match check(&mut connection, checks, &mut history).await {
                        Ok(true) => drop(decisions.fetch_add(1, Ordering::Relaxed)),
                        Ok(false) => history.failed += 1,
                        Err(_) => connection = Connection::open(survivor).await,
                    }
                }
                history
            }));
        }
        Self {
            stop,
            decisions,
            callers,
        }
    }

    async fn wait_for_decisions(&self, more: u64) {
        let decisions = || self.decisions.load(Ordering::Relaxed);
        let goal = decisions() + more;
        eventually_async("the load makes progress", || decisions() >= goal).await;
    }

    /// Stops the load, and asserts that no window exceeds its limit.
    async fn verify_limits(self) -> History {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = History::default();
        for caller in self.callers {
            let history = caller.await.unwrap();
            all.denied += history.denied;
            all.failed += history.failed;
            for (policy_key, granted) in history.granted {
                all.granted.entry(policy_key).or_default().extend(granted);
            }
        }
        let granted = all.grants().count() / LIMITS.len();
        println!(
            "{granted} granted, {} denied, {} failed",
            all.denied, all.failed
        );
        assert!(granted > 100 && all.denied > 100, "the load was too light");
        for ((policy, key), granted) in &all.granted {
            assert_within_limit(policy, key, BTreeMap::from(LIMITS)[policy], granted);
        }
        all
    }
}

/// Sends one request and records it. Returns whether it was decided.
async fn check(
    connection: &mut Connection,
    checks: [(&'static str, String); 3],
    history: &mut History,
) -> std::io::Result<bool> {
    let list = checks
        .each_ref()
        .map(|(policy, key)| json!({ "policy": policy, "key": key }));
    let body = json!({ "checks": list });
    let sent_ns = now_ns();
    let reply = connection.post("/v1/check?timeout_ms=10000", &body).await?;
    let granted = Granted {
        sent_ns,
        received_ns: now_ns(),
        cost: 1,
    };
    match reply.status {
        200 => {
            for policy_key in checks {
                history.granted.entry(policy_key).or_default().push(granted);
            }
        }
        429 => history.denied += 1,
        status => assert_eq!(status, 503, "{reply:?}"),
    }
    Ok(reply.status != 503)
}

/// Starts three nodes with three replicas. Returns keys for each policy, all owned by the node with
/// the policy's index.
async fn start_cluster() -> (Cluster, [Vec<String>; 3]) {
    let policies = LIMITS.map(|(name, limit)| format!("[policy.{name}]\nlimit = \"{limit}\"\n"));
    let cluster = Cluster::start_replicated(3, 3, &policies.concat()).await;
    cluster.wait_in_sync().await;
    let keys = keys_by_owner(&cluster).await;
    (cluster, keys)
}

/// Returns some keys for each of three nodes, which that node owns.
async fn keys_by_owner(cluster: &Cluster) -> [Vec<String>; 3] {
    let mut keys: [Vec<String>; 3] = Default::default();
    for (node, keys) in keys.iter_mut().enumerate() {
        let mut connection = Connection::open(cluster.http(node)).await;
        let mut candidates = (0..).map(|n| format!("key-{n}"));
        while keys.len() < KEYS_PER_POLICY {
            let key = candidates.next().unwrap();
            let path = format!("/v1/check/tenant?key={key}&cost=0&timeout_ms=10000");
            if connection.get(&path).await.unwrap().json()["source"] == "owner" {
                keys.push(key);
            }
        }
    }
    keys
}

/// Returns the usage and the grants of each key whose window outlasts the test.
async fn usage_and_grants(
    cluster: &Cluster,
    keys: &[Vec<String>; 3],
    history: &History,
) -> Vec<(u64, u64)> {
    let mut connection = Connection::open(cluster.http(0)).await;
    let mut pairs = Vec::new();
    for (policy, keys) in [("user", &keys[0]), ("tenant", &keys[2])] {
        for key in keys {
            let path = format!("/v1/keys/{policy}/{key}?timeout_ms=10000");
            let reply = connection.get(&path).await.unwrap();
            assert_eq!(reply.status, 200, "{reply:?}");
            let used = reply.json()["limits"][0]["used"].as_u64().unwrap();
            let granted = history
                .granted
                .get(&(policy, key.clone()))
                .map_or(0, Vec::len);
            pairs.push((used, granted as u64));
        }
    }
    pairs
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --slow cluster)"]
async fn without_faults_every_key_has_counted_exactly_its_granted_requests() {
    let (cluster, keys) = start_cluster().await;
    let load = AtomicLoad::start(&cluster, &keys, &mut random("without_faults_every_key")).await;
    load.wait_for_decisions(3_000).await;
    let history = load.verify_limits().await;
    assert_eq!(history.failed, 0);
    for (used, granted) in usage_and_grants(&cluster, &keys, &history).await {
        assert_eq!(used, granted);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn no_window_exceeds_its_limit_while_an_owner_is_killed() {
    let (mut cluster, keys) = start_cluster().await;
    let load = AtomicLoad::start(&cluster, &keys, &mut random("no_window_exceeds_its_limit")).await;
    load.wait_for_decisions(200).await;
    // The owner of the tenants, whose keys are counted and rolled back the most.
    cluster.kill(2);
    let killed_ns = now_ns();
    load.wait_for_decisions(3_000).await;
    let history = load.verify_limits().await;
    assert!(
        history
            .grants()
            .any(|granted| granted.received_ns < killed_ns)
    );
    for (used, granted) in usage_and_grants(&cluster, &keys, &history).await {
        assert!(used >= granted, "{granted} granted, {used} counted");
    }
}

/// The first key is granted, and rolled back because the others are slow to fail open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn a_waiter_that_fails_open_still_counts_the_key_whose_owner_is_up() {
    let policies = r#"policy.tenant = { limit = "100000/hour", on_failure = "allow" }"#;
    let mut cluster = Cluster::start(3, policies).await;
    let keys = keys_by_owner(&cluster).await;
    let mut connection = Connection::open(cluster.http(0)).await;
    cluster.kill(1);
    cluster.node(2).signal("STOP");

    for (round, path) in ["/v1/check", "/v1/reservations"].into_iter().enumerate() {
        let check = |keys: &Vec<String>| json!({ "policy": "tenant", "key": keys[round] });
        let body = json!({ "checks": keys.each_ref().map(check), "wait_ms": 200 });
        let path = format!("{path}?timeout_ms=3000");
        let reply = connection.post(&path, &body).await.unwrap();
        assert!(matches!(reply.status, 200 | 201), "{reply:?}");

        let usage = format!("/v1/keys/tenant/{}?timeout_ms=10000", keys[0][round]);
        let usage = connection.get(&usage).await.unwrap().json();
        assert_eq!(usage["limits"][0]["used"], 1, "{reply:?}");
    }
}

//! Clusters that lose their quorum.

use std::time::Duration;

use distributed_rate_limiter::client::{Check, Routing};
use tokio::time::{sleep, timeout};

use crate::support::{Cluster, HANG_TIMEOUT, Machine, connected};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_total_outage_the_first_node_back_applies_on_failure() {
    let policy = "[policy.open]\nlimit = \"400/10min\"\non_failure = \"allow\"\n";
    let mut cluster = Cluster::start_replicated(3, 3, policy).await;
    cluster.wait_in_sync().await;
    (0..3).for_each(|index| cluster.kill(index));
    cluster.restart(0);
    // Send every check to node 0.
    let client = cluster.client_with_seeds(&[0]).routing(Routing::Seeds);
    let client = connected(async || client.clone().connect().await).await;
    // Enough keys that every node owns some.
    let keys: Vec<String> = (0..36).map(|n| format!("key-{n}")).collect();
    let all_pass = async {
        loop {
            let checks = keys.iter().map(|key| Check::new("open", key.as_str()));
            let results = client.check_batch(checks).await;
            let results = results.iter().flatten();
            let passed = results.filter(|item| item.allowed && item.is_degraded());
            if passed.count() == keys.len() {
                break;
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(HANG_TIMEOUT, all_pass).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_power_cut_at_all_nodes_what_was_synced_still_counts() {
    let policy = "[policy.synced]\nlimit = \"2/hour\"\ndurability = \"fsync\"\n";
    let mut cluster = Cluster::start_replicated(3, 3, policy).await;
    let mut machines = [(); 3].map(|()| Machine::new());
    for (index, machine) in machines.iter().enumerate() {
        cluster.wait_in_sync().await;
        cluster.kill(index);
        cluster.restart_on(index, machine);
    }
    cluster.wait_in_sync().await;
    // Enough keys that every node owns some.
    let used_up: Vec<String> = (0..36).map(|n| format!("used-up-{n}")).collect();
    let client = cluster.client().connect().await.unwrap();
    for key in &used_up {
        let decision = client.check("synced", key).cost(2).await.unwrap();
        assert!(decision.allowed && !decision.is_degraded(), "{decision:?}");
    }
    drop(client);
    for (index, machine) in machines.iter_mut().enumerate() {
        cluster.cut_power(index, machine);
    }
    for (index, machine) in machines.iter().enumerate() {
        cluster.restart_on(index, machine);
        assert!(cluster.node(index).log().contains("possible power loss"));
    }
    cluster.wait_in_sync().await;
    let client = cluster.client().connect().await.unwrap();
    for key in &used_up {
        let decision = client.check("synced", key).await.unwrap();
        assert!(!decision.allowed && !decision.is_degraded(), "{decision:?}");
        let other = client.check("synced", &format!("new-{key}")).await.unwrap();
        assert!(other.allowed, "there is no quarantine: {other:?}");
    }
}

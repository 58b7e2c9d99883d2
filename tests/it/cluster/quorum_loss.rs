//! Clusters that have too few nodes left to decide anything.

use std::time::Duration;

use distributed_rate_limiter::client::{Check, Routing};
use tokio::time::{sleep, timeout};

use crate::support::{Cluster, PATIENCE, Power, connected};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_the_loss_of_all_nodes_the_first_one_back_answers_as_on_failure_says() {
    let policy = "[policy.open]\nlimit = \"400/10min\"\non_failure = \"allow\"\n";
    let mut cluster = Cluster::start_replicated(3, 3, policy).await;
    cluster.in_sync().await;
    (0..3).for_each(|place| cluster.lose(place));
    cluster.restart(0);
    // Nobody else is asked.
    let client = cluster.client_of(&[0]).routing(Routing::Seeds);
    let client = connected(async || client.clone().connect().await).await;
    // So many that each node owns some.
    let keys: Vec<String> = (0..36).map(|n| format!("key-{n}")).collect();
    let all_pass = async {
        loop {
            let checks = keys.iter().map(|key| Check::new("open", key.as_str()));
            let answers = client.check_batch(checks).await;
            let answers = answers.iter().flatten();
            let passed = answers.filter(|it| it.allowed && it.is_degraded());
            if passed.count() == keys.len() {
                break;
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(PATIENCE, all_pass).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_power_cut_at_all_nodes_what_was_synced_still_counts() {
    let policy = "[policy.synced]\nlimit = \"2/hour\"\ndurability = \"fsync\"\n";
    let mut cluster = Cluster::start_replicated(3, 3, policy).await;
    let mut machines = [(); 3].map(|()| Power::new());
    for (place, machine) in machines.iter().enumerate() {
        cluster.in_sync().await;
        cluster.lose(place);
        cluster.restart_on(place, machine);
    }
    cluster.in_sync().await;
    // So many that each node owns some.
    let used_up: Vec<String> = (0..36).map(|n| format!("used-up-{n}")).collect();
    let client = cluster.client().connect().await.unwrap();
    for key in &used_up {
        let decision = client.check("synced", key).cost(2).await.unwrap();
        assert!(decision.allowed && !decision.is_degraded(), "{decision:?}");
    }
    drop(client);
    for (place, machine) in machines.iter_mut().enumerate() {
        cluster.cut_power(place, machine);
    }
    for (place, machine) in machines.iter().enumerate() {
        cluster.restart_on(place, machine);
        assert!(cluster.node(place).log().says("possible power loss"));
    }
    cluster.in_sync().await;
    let client = cluster.client().connect().await.unwrap();
    for key in &used_up {
        let decision = client.check("synced", key).await.unwrap();
        assert!(!decision.allowed && !decision.is_degraded(), "{decision:?}");
        let other = client.check("synced", &format!("new-{key}")).await.unwrap();
        assert!(
            other.allowed,
            "nobody is denied for a whole window: {other:?}"
        );
    }
}

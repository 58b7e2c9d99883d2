//! With three replicas, the loss of one node loses no count, and its keys fail over. The simulator
//! has the other faults, and the bounds on how long a failover takes.

use rand::RngExt;

use super::{
    SHORT_TIMEOUT, assert_grants_counted, connect, owner_of_hot_key, policies, random,
    verify_limits, wait_for_decisions, wait_until_granted, workload,
};
use crate::support::{Cluster, Load, Workload, until_available, write_until_storage_fails};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_keys_of_a_killed_node_are_served_by_others_with_all_counts() {
    let mut cluster = Cluster::start_replicated(3, 3, &policies()).await;
    cluster.wait_in_sync().await;
    let client = connect(cluster.client()).await;
    // The hot key reaches its limits however slow the load is.
    let skewed = Workload {
        hot: 1,
        ..workload()
    };
    let seed = random("the_keys_of_a_killed_node").random();
    let load = Load::start(&client, &skewed, seed);
    wait_for_decisions(&load, 500).await;

    let owner = owner_of_hot_key(&cluster).await;
    cluster.kill(owner);
    cluster.wait_served().await;
    wait_for_decisions(&load, 500).await;

    let history = verify_limits(load).await;
    assert_grants_counted(&client, &history).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root (tools/test --all)"]
async fn a_node_whose_disk_is_full_exits_and_others_serve_its_keys_with_all_counts() {
    let mut cluster = Cluster::start_on_disks(3, 3, 64, &policies()).await;
    cluster.wait_in_sync().await;
    let client = connect(cluster.client().timeout(SHORT_TIMEOUT)).await;
    let keys = cluster.keys_of(1, 10).await;
    wait_until_granted(&client, "long", &keys).await;

    cluster.disk(1).unwrap().fill(0);
    write_until_storage_fails(&cluster, 1, &client, "short").await;
    // The node exits so that it is not mistaken for healthy.
    assert_eq!(cluster.node_mut(1).wait(), Some(1));
    for key in &keys {
        let decision = until_available(async || client.peek("long", key).await).await;
        assert!(decision.remaining < decision.limit, "{key}: {decision:?}");
    }

    cluster.disk(1).unwrap().free_space();
    cluster.restart(1);
    cluster.wait_in_sync().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn a_partitioned_node_keeps_no_client_at_its_old_slots_even_after_a_restart() {
    let mut cluster = Cluster::start_replicated(3, 3, &policies()).await;
    cluster.wait_in_sync().await;
    let keys = cluster.keys_of(2, 10).await;

    // This client gets its slot map from that node only.
    let builder = cluster.client_with_endpoints(&[2]).timeout(SHORT_TIMEOUT);
    let client = connect(builder).await;
    wait_until_granted(&client, "long", &keys).await;
    cluster.isolate(2);
    wait_until_granted(&client, "long", &keys).await;

    // Some of these clients get their first slot map from it.
    cluster.kill(2);
    cluster.restart(2);
    for _ in 0..8 {
        let client = connect(cluster.client().timeout(SHORT_TIMEOUT)).await;
        wait_until_granted(&client, "long", &keys).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn replicas_are_rebuilt_for_a_node_that_never_returns_after_a_full_restart() {
    let settings = "[cluster]\nrepair_after = \"10s\"\n";
    let mut cluster = Cluster::start_with(4, 3, &policies(), settings).await;
    cluster.wait_in_sync().await;
    (0..4).for_each(|index| cluster.kill(index));
    (0..3).for_each(|index| cluster.spawn(index));
    (0..3).for_each(|index| cluster.node_mut(index).wait_serving());
    cluster.wait_in_sync().await;
}

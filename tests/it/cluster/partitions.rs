//! Network partitions and paused nodes.

use std::time::Duration;

use ratelimit_client::internal::avoid_owners;
use tokio::time::{sleep, timeout};

use super::{
    assert_grants_counted, eventually_async, load, policies, random, verify_limits,
    wait_for_decisions,
};
use crate::support::http::get;
use crate::support::{Cluster, HANG_TIMEOUT};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn a_partition_between_two_nodes_never_exceeds_a_limit() {
    let mut random = random("a_partition_between_two");
    let cluster = Cluster::start(3, &policies()).await;
    let client = cluster.client().connect().await.unwrap();
    let load = load(&client, &mut random);
    wait_for_decisions(&load, 1_500).await;
    cluster.partition(0, 1);
    wait_for_decisions(&load, 3_000).await;
    cluster.heal();
    cluster.wait_balanced().await;
    wait_for_decisions(&load, 1_500).await;
    let history = verify_limits(load).await;
    assert_grants_counted(&client, &history).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --all)"]
async fn a_node_that_cannot_reach_an_owner_relays_through_a_third() {
    let cluster = Cluster::start_replicated(3, 3, &policies()).await;
    cluster.wait_in_sync().await;
    let keys = cluster.keys_of(0, 30).await;
    let third = cluster.admin(2).await;
    let owners = async || {
        let mut owners = Vec::new();
        for key in &keys {
            let owner = third.owner(key).await.unwrap().owner.unwrap();
            owners.push((owner.node, owner.epoch));
        }
        owners
    };
    let owners_before = owners().await;

    cluster.partition(0, 1);
    let http = cluster.http(1);
    let is_granted = |key: &String| {
        let path = format!("/v1/check/long?key={key}&timeout_ms=1000");
        get(http, &path, &[]).status == 200
    };
    // Checks time out until the node detects that the owner is unreachable.
    eventually_async("all keys are granted", || keys.iter().all(is_granted)).await;

    // After a failover, the checks would have been granted without a relay.
    assert_eq!(owners().await, owners_before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn an_isolated_node_serves_its_own_slots_and_never_exceeds_a_limit() {
    let mut random = random("an_isolated_node");
    let mut cluster = Cluster::start(3, &policies()).await;
    let client = cluster.client().connect().await.unwrap();
    let load = load(&client, &mut random);
    wait_for_decisions(&load, 1_500).await;
    cluster.isolate(2);
    wait_for_decisions(&load, 3_000).await;
    // The new node also wants slots from the isolated one.
    cluster.add();
    wait_for_decisions(&load, 1_500).await;
    cluster.heal();
    cluster.wait_balanced().await;
    let history = verify_limits(load).await;
    assert_grants_counted(&client, &history).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn an_owner_paused_until_it_is_declared_down_resumes_with_its_counts() {
    let mut random = random("an_owner_paused");
    let mut cluster = Cluster::start(3, &policies()).await;
    let client = cluster.client().connect().await.unwrap();
    let load = load(&client, &mut random);
    wait_for_decisions(&load, 1_500).await;
    cluster.node_mut(1).signal("STOP");
    // Outlast the idle timeout of peer connections and the client's timeout, which are both 5 s.
    sleep(Duration::from_secs(6)).await;
    let observer = cluster.admin(0).await;
    let declared_down = async {
        loop {
            let view = observer.ring().await.unwrap();
            if view.nodes.iter().any(|node| node.state.as_str() == "down") {
                break;
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(HANG_TIMEOUT, declared_down).await.unwrap();

    cluster.node_mut(1).signal("CONT");
    cluster.wait_balanced().await;
    wait_for_decisions(&load, 1_500).await;
    let history = verify_limits(load).await;
    assert_grants_counted(&client, &history).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn clients_that_reach_no_owner_are_served_by_the_others() {
    let mut random = random("clients_that_reach_no_owner");
    let cluster = Cluster::start(3, &policies()).await;
    // Every check goes to a node that has to forward it.
    let client = avoid_owners(cluster.client());
    let client = client.connect().await.unwrap();
    let load = load(&client, &mut random);
    wait_for_decisions(&load, 4_000).await;
    let history = verify_limits(load).await;
    super::assert_no_errors(&history);
    assert_grants_counted(&client, &history).await;
}

//! One caller floods a node with waiters. The node bounds them, and the client holds the rest back.

use std::time::Duration;

use tokio::task::JoinSet;

use crate::support::http::get;
use crate::support::{Cluster, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn the_client_holds_back_the_waiters_that_a_node_has_no_room_for() {
    const TASKS: u64 = 100;
    let policies = r#"
        policy.overall.limit = "1000/hour"
        policy.site.limit = "1/s"
    "#;
    let settings = "[waiters]\nmax_per_caller = 10\n";
    let cluster = Cluster::start_with(1, 1, policies, settings).await;
    let client = cluster.client_as_admin().await;
    let hour = Duration::from_secs(3600);
    client.pause("overall", "all", hour).await.unwrap();

    let mut tasks = JoinSet::new();
    for site in 0..TASKS {
        let client = client.clone();
        tasks.spawn(async move {
            let site = site.to_string();
            let checks = [("overall", "all"), ("site", site.as_str())];
            client.wait_all(checks).await.map(drop)
        });
    }
    eventually("the node has refused a waiter", || {
        let metrics = get(cluster.http(0), "/metrics", &[]).body;
        let prefix = "ratelimit_waiters_refused_total{scope=\"caller\"} ";
        let refusals = metrics.lines().find_map(|line| line.strip_prefix(prefix));
        refusals.is_some_and(|count| !count.starts_with('0'))
    });
    client.wait("site", "with-room").await.unwrap();
    assert!(tasks.try_join_next().is_none(), "a waiter has ended early");

    client.unblock("overall", "all").await.unwrap();
    for result in tasks.join_all().await {
        result.unwrap();
    }
    let usage = client.usage("overall", "all").await.unwrap();
    assert_eq!(usage.limits[0].used, TASKS);
}

//! The health verdict of `GET /v1/cluster` and `ratelimitctl cluster status`, and readiness.

use serde_json::Value;

use super::{eventually_async, policies};
use crate::support::Cluster;
use crate::support::http::get;

/// Waits until the first node's verdict and the first line of `cluster status` start with
/// `summary`, and returns the node's view.
async fn wait_for_verdict(cluster: &Cluster, summary: &str) -> Value {
    let mut view = Value::Null;
    eventually_async(summary, || {
        view = get(cluster.http(0), "/v1/cluster", &[]).json();
        let shown = view["health"]["summary"].as_str().unwrap_or_default();
        let status = || cluster.ctl(0, &["cluster", "status"]).1;
        shown.starts_with(summary) && status().starts_with(shown)
    })
    .await;
    view
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_verdict_follows_the_loss_of_one_node_and_then_of_the_quorum() {
    let mut cluster = Cluster::start_replicated(3, 3, &policies()).await;
    let view = wait_for_verdict(&cluster, "The cluster is healthy").await;
    let nodes = view["nodes"].as_array().unwrap();
    assert_eq!(nodes.iter().filter(|n| n["reachable"] == true).count(), 3);

    cluster.kill(2);
    let summary = format!(
        "All keys are available, but 100 % are under-replicated, because {} is down.",
        cluster.address(2)
    );
    let view = wait_for_verdict(&cluster, &summary).await;
    assert_eq!(view["health"]["state"], "under_replicated");

    cluster.kill(1);
    let summary = format!(
        "100 % of keys are unavailable as seen from {}",
        cluster.address(0)
    );
    let view = wait_for_verdict(&cluster, &summary).await;
    assert_eq!(view["health"]["unavailable_share"], 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_node_is_not_ready_until_it_knows_the_owners() {
    let mut cluster = Cluster::start_replicated(3, 3, &policies()).await;
    cluster.wait_in_sync().await;
    cluster.kill(2);
    cluster.isolate(2);
    cluster.restart(2);
    let readiness = || get(cluster.http(2), "/readyz", &[]);
    let reply = readiness();
    assert_eq!(reply.status, 503, "{reply:?}");
    assert!(reply.body.contains("who owns each slot"), "{reply:?}");

    cluster.heal();
    eventually_async("the node is ready", || readiness().status == 200).await;
}

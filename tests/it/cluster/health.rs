//! The health verdict of `GET /v1/cluster` and `ratelimitctl status`, and readiness.

use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{eventually_async, load, policies, random};
use crate::support::http::get;
use crate::support::{Cluster, Machine, eventually};

/// Waits until the first node's verdict and the first line of `status` start with
/// `summary`, and returns the node's view.
async fn wait_for_verdict(cluster: &Cluster, summary: &str) -> Value {
    let mut view = Value::Null;
    eventually_async(summary, || {
        view = get(cluster.http(0), "/v1/cluster", &[]).json();
        let shown = view["health"]["summary"].as_str().unwrap_or_default();
        let status = || cluster.ctl(0, &["status"]).1;
        shown.starts_with(summary) && status().starts_with(shown)
    })
    .await;
    view
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --all)"]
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
#[ignore = "takes long (tools/test --all)"]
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

/// Waits until `status` names `cause`, and asserts that it then blames nothing in `wrong`.
fn assert_diagnosis(cluster: &Cluster, cause: &str, wrong: &[&str]) {
    let mut status = String::new();
    eventually(cause, || {
        status = cluster.ctl(0, &["status"]).1;
        status.contains(cause)
    });
    assert!(!wrong.iter().any(|word| status.contains(word)), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --all)"]
async fn slow_writes_are_blamed_on_the_disk() {
    let mut cluster = Cluster::start_replicated(3, 3, &policies()).await;
    cluster.wait_in_sync().await;
    let machine = Machine::new();
    cluster.kill(1);
    cluster.restart_on(1, &machine);
    // A node that catches up on a slow disk can stall for so long that it is reported as down.
    cluster.wait_in_sync().await;
    cluster.wait_balanced().await;
    let client = cluster.client().connect().await.unwrap();
    let _load = load(&client, &mut random("slow_writes_are_blamed"));

    machine.slow_down();
    let address = cluster.address(1);
    let cause = format!("disk of {address} is slow");
    assert_diagnosis(
        &cluster,
        &cause,
        &["network", &format!("{address} is short")],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --all)"]
async fn throttled_nodes_are_reported_as_short_of_cpu() {
    let cluster = Cluster::start_replicated(3, 3, &policies()).await;
    cluster.wait_in_sync().await;
    let client = cluster.client().connect().await.unwrap();
    let _load = load(&client, &mut random("throttled_nodes"));

    // Like a cgroup's quota, which would need privileges.
    let pid = |index| Pid::from_raw(cluster.node(index).id().cast_signed()).unwrap();
    let pids = [0, 1, 2].map(pid);
    let throttle = thread::spawn(move || {
        for (signal, ms) in [(Signal::STOP, 90), (Signal::CONT, 10)].into_iter().cycle() {
            if pids.iter().any(|&pid| kill_process(pid, signal).is_err()) {
                return;
            }
            thread::sleep(Duration::from_millis(ms));
        }
    });
    assert_diagnosis(&cluster, "are short of CPU", &["network"]);
    drop(cluster);
    throttle.join().unwrap();
}

//! The health verdict of `GET /v1/cluster` and `ratelimitctl status`, and readiness.

use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{connect, eventually_async, load, policies, random};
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
#[ignore = "takes long (tools/test --all)"]
async fn the_verdict_follows_the_loss_of_nodes_and_one_that_returns_must_learn_the_owners() {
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

    cluster.isolate(2);
    cluster.restart(2);
    let readiness = || get(cluster.http(2), "/readyz", &[]);
    let reply = readiness();
    assert_eq!(reply.status, 503, "{reply:?}");
    assert!(reply.body.contains("who owns each slot"), "{reply:?}");

    cluster.heal();
    eventually_async("the node is ready", || readiness().status == 200).await;
}

/// Waits until `status` names `cause`.
fn wait_for_diagnosis(cluster: &Cluster, cause: &str) {
    eventually(cause, || cluster.ctl(0, &["status"]).1.contains(cause));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn slow_writes_are_blamed_on_the_disk() {
    let mut cluster = Cluster::start(1, &policies()).await;
    let machine = Machine::new();
    cluster.kill(0);
    cluster.restart_on(0, &machine);
    let client = connect(cluster.client()).await;
    let _load = load(&client, &mut random("slow_writes_are_blamed"));

    machine.slow_down();
    let cause = format!("disk of {} is slow", cluster.address(0));
    wait_for_diagnosis(&cluster, &cause);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_throttled_node_is_reported_as_short_of_cpu() {
    let cluster = Cluster::start(1, &policies()).await;

    // Like a cgroup's quota, which would need privileges. The node never runs for as long as its
    // timer's interval of 50 ms, so the timer is always late.
    let pid = Pid::from_raw(cluster.node(0).id().cast_signed()).unwrap();
    let turns = [(Signal::STOP, 160), (Signal::CONT, 30)];
    let throttle = thread::spawn(move || {
        for (signal, ms) in turns.into_iter().cycle() {
            if kill_process(pid, signal).is_err() {
                return;
            }
            thread::sleep(Duration::from_millis(ms));
        }
    });
    wait_for_diagnosis(&cluster, "is short of CPU");
    drop(cluster);
    throttle.join().unwrap();
}

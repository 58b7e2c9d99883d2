//! Nodes join, drain, leave and stop, by commands and by signals.

use distributed_rate_limiter::Check;
use distributed_rate_limiter::admin::{NodeCommand, ReplicaGroup, RingStatus};

use super::{
    assert_grants_counted, assert_no_errors, connect, eventually_async, load, policies, random,
    verify_limits, wait_for_decisions,
};
use crate::support::http::{get, try_send};
use crate::support::{Cluster, Node, now_ns};

/// The minimum time that a node keeps serving after SIGTERM, so that load balancers can react.
const NOTICE_NS: u64 = 3_000_000_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn a_join_and_changes_of_the_replica_count_cost_no_error_and_no_count() {
    let mut cluster = Cluster::start(2, &policies()).await;
    let client = connect(cluster.client()).await;
    let load = load(&client, &mut random("a_join_and_changes"));
    wait_for_decisions(&load, 500).await;
    cluster.add();
    cluster.wait_balanced().await;

    let admin = cluster.admin(0).await;
    for replicas in [3, 1] {
        let change = NodeCommand::Replicas(replicas);
        admin.node_command(change).await.unwrap();
        wait_for_decisions(&load, 500).await;
        cluster.wait_in_sync().await;
        cluster.wait_balanced().await;
    }
    let history = verify_limits(load).await;
    assert_no_errors(&history);
    assert_grants_counted(&client, &history).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn a_node_drains_although_another_one_is_down() {
    let mut cluster = Cluster::start(3, &policies()).await;
    cluster.kill(2);
    let admin = cluster.admin(0).await;
    admin.node_command(NodeCommand::Drain).await.unwrap();
    drained(&cluster, 0).await;
    cluster.kill(0);
    // Node 2 still owns its slots, and now takes its share of the others.
    cluster.restart(2);
    cluster.wait_balanced().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_node_that_has_left_can_be_turned_off_at_once() {
    let cluster = Cluster::start_replicated(4, 3, &policies()).await;
    cluster.wait_in_sync().await;
    // With a key, the cluster paces its moves, so the command has to wait for them.
    let client = connect(cluster.client()).await;
    assert!(client.check("long", "first").await.unwrap().allowed);

    let left = cluster.admin(0).await.ring().await.unwrap().node;
    let (code, printed) = cluster.ctl(0, &["node", "leave", "--yes"]);
    assert_eq!(code, Some(0), "{printed}");
    for view in cluster.views().await {
        let includes_it = |group: &ReplicaGroup| group.replicas.contains(&left);
        let mut groups = view.replicas.iter().flat_map(|replicas| &replicas.groups);
        assert!(!groups.any(includes_it), "{view:?}");
    }

    for (index, command, advice) in [
        (0, NodeCommand::Resume, "restart it"),
        (1, NodeCommand::Drain, "add a node first"),
    ] {
        let admin = cluster.admin(index).await;
        let reason = admin.node_command(command).await.unwrap_err().to_string();
        assert!(reason.contains(advice), "{reason}");
    }
}

/// Sends SIGTERM to several nodes at the same moment, and returns their logs once they have exited.
fn terminate(cluster: &mut Cluster, indices: &[usize]) -> String {
    let nodes: Vec<_> = indices.iter().map(|&index| cluster.node(index)).collect();
    Node::signal_all(&nodes, "TERM");
    let mut logs = String::new();
    for &index in indices {
        assert_eq!(cluster.node_mut(index).wait(), Some(0));
        logs.push_str(&cluster.node(index).log().wait_for_end());
        cluster.kill(index);
    }
    logs
}

/// Checks many keys, and expects that each has been granted `count` permits by then.
async fn assert_keys_are_served(cluster: &Cluster, count: u64) {
    let client = connect(cluster.client_with_endpoints(&cluster.running())).await;
    let keys: Vec<_> = (0..50).map(|number| format!("key-{number}")).collect();
    let checks = keys.iter().map(|key| Check::new("long", key));
    for result in client.check_batch(checks).await {
        let decision = result.unwrap();
        assert!(decision.allowed && !decision.is_degraded(), "{decision:?}");
        assert!(decision.limit - decision.remaining >= count, "{decision:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_signal_makes_even_the_last_node_of_a_zone_leave_but_not_one_that_is_needed() {
    let settings = "[cluster]\nleave_on_terminate = true\n";
    let mut cluster = Cluster::start_in_zones(&["a", "b", "c", "a"], &policies(), settings).await;
    cluster.wait_in_sync().await;
    assert_keys_are_served(&cluster, 1).await;

    let log = terminate(&mut cluster, &[1]);
    assert!(log.contains("left the cluster"), "{log}");
    cluster.wait_in_sync().await;
    assert_keys_are_served(&cluster, 2).await;

    let log = terminate(&mut cluster, &[0]);
    assert!(log.contains("stays a member"), "{log}");
    assert_keys_are_served(&cluster, 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn nodes_that_are_all_stopped_at_once_do_not_wait_for_each_other() {
    let mut cluster = Cluster::start_replicated(3, 3, &policies()).await;
    cluster.wait_in_sync().await;
    let logs = terminate(&mut cluster, &[0, 1, 2]);
    assert!(!logs.contains("drain timed out"), "{logs}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_stopping_node_keeps_serving_until_health_checks_can_notice() {
    let mut cluster = Cluster::start(2, &policies()).await;
    // Drain first, because a hand-off would also delay the exit.
    let admin = cluster.admin(0).await;
    admin.node_command(NodeCommand::Drain).await.unwrap();
    drained(&cluster, 0).await;
    let http = cluster.http(0);
    let signalled_ns = now_ns();
    cluster.node(0).signal("TERM");
    assert!(cluster.node(0).log().wait_for("stopping: ").is_some());
    for n in 0..20 {
        let check = format!("GET /v1/check/long?key=key-{n}");
        let results = ["GET /readyz", check.as_str()];
        let results = results.map(|start| try_send(http, start, &[], ""));
        // On a slow machine, the node may close its port before the loop finishes.
        if now_ns() - signalled_ns >= NOTICE_NS {
            break;
        }
        let [ready, check] = results.map(Result::unwrap);
        assert_eq!(ready.status, 503, "{ready:?}");
        assert_eq!(check.status, 200, "{check:?}");
    }
    assert_eq!(cluster.node_mut(0).wait(), Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_new_node_that_is_ready_knows_the_policies_that_its_file_lacks() {
    let mut cluster = Cluster::start(1, &policies()).await;
    let applied = policies() + "[policy.added]\nlimit = \"9/min\"\n";
    let admin = cluster.admin(0).await;
    admin.apply_policies(&applied).await.unwrap();

    let new = cluster.add();
    let http = cluster.http(new);
    let is_ready = || get(http, "/readyz", &[]).status == 200;
    eventually_async("the node is ready", is_ready).await;
    let check = get(http, "/v1/check/added?key=key", &[]);
    assert_ne!(check.status, 404, "{check:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_planned_shutdown_logs_no_warnings() {
    let mut cluster = Cluster::start_replicated(3, 3, &policies()).await;
    cluster.wait_in_sync().await;
    // Make the others open connections to node 0, which owns some of these keys.
    for n in 0..20 {
        for index in [1, 2] {
            let check = format!("/v1/check/long?key=key-{n}");
            get(cluster.http(index), &check, &[]);
        }
    }
    cluster.node_mut(0).stop();
    let log = cluster.node(0).log().wait_for_end();
    let (_, stop) = log.split_once("stopping: ").unwrap();
    for alarm in ["is down", "no other node is reachable"] {
        assert!(!stop.contains(alarm), "{stop}");
    }
    for index in [1, 2] {
        let log = cluster.node(index).log();
        assert!(log.wait_for("node has stopped").is_some());
        let alarm = |line: &str| line.contains("WARN") && line.contains("connection lost");
        assert!(!log.contains("node is down"), "{}", log.snapshot());
        assert!(!log.snapshot().lines().any(alarm), "{}", log.snapshot());
    }
}

/// Waits until a node owns nothing.
async fn drained(cluster: &Cluster, index: usize) {
    let position = cluster.running().binary_search(&index).unwrap();
    let owns_nothing = |views: &[RingStatus]| views[position].owned() == 0;
    cluster.wait_until("drained", owns_nothing).await;
}

//! Nodes join, drain and restart.

use distributed_rate_limiter::Check;
use distributed_rate_limiter::admin::{NodeCommand, RingStatus};

use super::{
    add_key, assert_grants_counted, assert_limits_reached, assert_no_errors, eventually_async,
    load, policies, random, verify_limits, wait_for_decisions,
};
use crate::support::http::{get, try_send};
use crate::support::{Cluster, HANG_TIMEOUT, Node, now_ns};

/// The minimum time that a node keeps serving after SIGTERM, so that load balancers can react.
const NOTICE_NS: u64 = 3_000_000_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn a_join_and_a_drain_cost_no_error_and_no_count() {
    let mut random = random("a_join_and_a_drain");
    let mut cluster = Cluster::start(3, &policies()).await;
    let client = cluster.client().connect().await.unwrap();
    let load = load(&client, &mut random);
    wait_for_decisions(&load, 2_000).await;
    cluster.add();
    cluster.wait_balanced().await;
    wait_for_decisions(&load, 2_000).await;
    cluster
        .admin(0)
        .await
        .node_command(NodeCommand::Drain)
        .await
        .unwrap();
    drained(&cluster, 0).await;
    wait_for_decisions(&load, 2_000).await;
    let history = verify_limits(load).await;
    assert_no_errors(&history);
    assert_limits_reached(&history);
    assert_grants_counted(&client, &history).await;
    print_freezes(&cluster).await;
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
#[ignore = "takes long (tools/test --slow cluster)"]
async fn two_drained_nodes_of_five_can_be_stopped_together() {
    // With an HTTP listener, a node lingers after SIGTERM, and replicas have time to move back.
    let settings = "[http]\nlisten = \"127.0.0.1:0\"\n";
    let mut cluster = Cluster::start_with(5, 3, &policies(), settings).await;
    cluster.wait_in_sync().await;
    add_key(&cluster).await;
    let stopped = [3, 4];
    for command in [
        &["node", "drain"][..],
        &["node", "ok-to-stop", "--wait", "1min"],
    ] {
        for index in stopped {
            let (code, printed) = cluster.ctl(index, command);
            assert_eq!(code, Some(0), "{printed}");
        }
    }

    for index in stopped {
        cluster.node(index).signal("TERM");
    }
    for index in stopped {
        assert_eq!(cluster.node_mut(index).wait(), Some(0));
        cluster.kill(index);
    }

    cluster.wait_in_sync().await;
    let (code, printed) = cluster.ctl(0, &["status"]);
    assert_eq!(code, Some(0), "{printed}");
    for index in stopped {
        let address = cluster.address(index);
        let line = format!("{address} may hold no replicas (drained) and own no slots (stopping)");
        assert!(printed.contains(&line), "{printed}");
    }
}

const LEAVE_ON_TERMINATE: &str = "[cluster]\nleave_on_terminate = true\n";

/// Sends SIGTERM to several nodes at the same moment, and waits until they have exited.
fn terminate_together(cluster: &mut Cluster, indices: &[usize]) {
    let nodes: Vec<_> = indices.iter().map(|&index| cluster.node(index)).collect();
    Node::signal_all(&nodes, "TERM");
    for &index in indices {
        let exit_code = cluster.node_mut(index).wait_within(4 * HANG_TIMEOUT);
        assert_eq!(exit_code, Some(0));
        cluster.kill(index);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --slow cluster)"]
async fn three_nodes_are_replaced_by_signals_alone() {
    const OLD: [usize; 3] = [0, 1, 2];

    let mut random = random("replaced_by_signals");
    let settings = format!("{LEAVE_ON_TERMINATE}[server]\ndrain_timeout = \"5min\"\n");
    let mut cluster = Cluster::start_with(3, 3, &policies(), &settings).await;
    cluster.wait_in_sync().await;
    let client = cluster.client().connect().await.unwrap();
    let load = load(&client, &mut random);
    wait_for_decisions(&load, 1_000).await;

    // As in an autoscaling group, nothing waits for slots to move to the new nodes.
    for _ in OLD {
        cluster.add();
    }
    let are_joined = |views: &[RingStatus]| views.iter().all(|view| view.nodes.len() == 6);
    cluster.wait_until("joined", are_joined).await;
    terminate_together(&mut cluster, &OLD);
    for index in OLD {
        cluster.wipe(index);
    }

    cluster.wait_in_sync().await;
    wait_for_decisions(&load, 1_000).await;
    let history = verify_limits(load).await;
    assert_grants_counted(&client, &history).await;
    for (_, status) in cluster.statuses().await {
        assert_eq!((status.quarantined_keys, status.lost_slots), (0, 0));
    }
    let (_, printed) = cluster.ctl(3, &["status"]);
    assert!(printed.contains("all 3 nodes are up"), "{printed}");
}

/// Checks many keys, and expects that each has been granted `count` permits by then.
async fn assert_keys_are_served(cluster: &Cluster, count: u64) {
    let builder = cluster.client_with_endpoints(&cluster.running());
    let client = builder.timeout(HANG_TIMEOUT).connect().await.unwrap();
    let keys: Vec<_> = (0..200).map(|number| format!("key-{number}")).collect();
    let checks = keys.iter().map(|key| Check::new("daily", key));
    for result in client.check_batch(checks).await {
        let decision = result.unwrap();
        assert!(decision.allowed && !decision.is_degraded(), "{decision:?}");
        assert!(decision.limit - decision.remaining >= count, "{decision:?}");
    }
}

const DAILY_POLICY: &str = "[policy.daily]\nlimit = \"100/day\"\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_node_leaves_on_a_signal_although_another_one_is_dead() {
    let settings = format!("{LEAVE_ON_TERMINATE}[server]\ndrain_timeout = \"50s\"\n");
    let mut cluster = Cluster::start_with(5, 3, DAILY_POLICY, &settings).await;
    cluster.wait_in_sync().await;
    assert_keys_are_served(&cluster, 1).await;

    cluster.kill(4);
    cluster.node_mut(3).stop();
    let log = cluster.node(3).log().wait_for_end();
    cluster.wipe(3);
    assert_keys_are_served(&cluster, 2).await;
    assert!(log.contains("left the cluster"), "{log}");

    // The dead node is still a member, and gets its share back.
    cluster.restart(4);
    cluster.wait_in_sync().await;
    let all_own_slots = |views: &[RingStatus]| views.iter().all(|view| view.load.slots > 0);
    cluster.wait_until("sharing the slots", all_own_slots).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn the_last_nodes_of_two_zones_leave_on_a_signal() {
    let settings = format!("{LEAVE_ON_TERMINATE}[server]\ndrain_timeout = \"50s\"\n");
    let zones = ["a", "b", "c", "a", "a"];
    let mut cluster = Cluster::start_in_zones(&zones, DAILY_POLICY, &settings).await;
    cluster.wait_in_sync().await;
    assert_keys_are_served(&cluster, 1).await;

    terminate_together(&mut cluster, &[1, 2]);
    assert_keys_are_served(&cluster, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_node_that_is_needed_stays_a_member_after_the_signal() {
    let mut cluster = Cluster::start_with(3, 3, &policies(), LEAVE_ON_TERMINATE).await;
    cluster.wait_in_sync().await;
    add_key(&cluster).await;

    cluster.node_mut(0).stop();
    let log = cluster.node(0).log().wait_for_end();
    assert!(log.contains("stays a member"), "{log}");
    terminate_together(&mut cluster, &[1, 2]);

    (0..3).for_each(|index| cluster.spawn(index));
    (0..3).for_each(|index| cluster.node_mut(index).wait_serving());
    cluster.wait_in_sync().await;
    let client = cluster.client().connect().await.unwrap();
    assert_eq!(client.peek("long", "first").await.unwrap().remaining, 399);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_stopping_node_keeps_serving_until_health_checks_can_notice() {
    let settings = "[http]\nlisten = \"127.0.0.1:0\"\n";
    let mut cluster = Cluster::start_with(3, 1, &policies(), settings).await;
    // Drain first, because a hand-off would also delay the exit.
    let admin = cluster.admin(0).await;
    admin.node_command(NodeCommand::Drain).await.unwrap();
    drained(&cluster, 0).await;
    let http = cluster.http(0);
    let signalled_ns = now_ns();
    cluster.node(0).signal("TERM");
    assert!(cluster.node(0).log().wait_for("stopping: ").is_some());
    for n in 0..20 {
        let check = format!("GET /v1/check/long?key=key-{n}&timeout_ms=60000");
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
async fn a_node_that_is_ready_knows_the_policies_that_were_applied_without_it() {
    let settings = "[http]\nlisten = \"127.0.0.1:0\"\n";
    let mut cluster = Cluster::start_with(2, 1, &policies(), settings).await;
    apply_another(&cluster, "first");
    let late = cluster.add();
    is_ready_for(&cluster, late, "first").await;

    // The policies have one replica here, which must not be on the node that is down.
    cluster.wait_balanced().await;
    let (code, printed) = cluster.ctl(late, &["node", "drain"]);
    assert_eq!(code, Some(0), "{printed}");
    cluster.kill(late);
    apply_another(&cluster, "second");
    cluster.restart(late);
    is_ready_for(&cluster, late, "second").await;
}

/// Applies a policy set with one policy that the nodes' files lack.
fn apply_another(cluster: &Cluster, name: &str) {
    let file = cluster.policies().with_file_name("applied.toml");
    let another = format!("[policy.{name}]\nlimit = \"9/min\"\n");
    std::fs::write(&file, policies() + &another).unwrap();
    let (code, printed) = cluster.ctl(0, &["policy", "apply", "--yes", file.to_str().unwrap()]);
    assert_eq!(code, Some(0), "{printed}");
}

/// Waits until a node is ready, and asserts that it knows `policy` by then.
async fn is_ready_for(cluster: &Cluster, index: usize, policy: &str) {
    let http = cluster.http(index);
    let is_ready = || get(http, "/readyz", &[]).status == 200;
    eventually_async("the node is ready", is_ready).await;
    let check = get(http, &format!("/v1/check/{policy}?key=key"), &[]);
    assert_ne!(check.status, 404, "{check:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --all)"]
async fn a_planned_shutdown_logs_no_warnings() {
    let settings = "[http]\nlisten = \"127.0.0.1:0\"\n";
    let mut cluster = Cluster::start_with(3, 3, &policies(), settings).await;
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
    for alarm in ["is not responding", "is down", "no other node is reachable"] {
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn a_rolling_kill_of_every_node_never_exceeds_a_limit() {
    let mut random = random("a_rolling_kill");
    let mut cluster = Cluster::start(3, &policies()).await;
    let client = cluster.client().connect().await.unwrap();
    let load = load(&client, &mut random);
    for index in [0, 1, 2, 0] {
        wait_for_decisions(&load, 1_500).await;
        cluster.node_mut(index).kill();
        cluster.restart(index);
        cluster.wait_balanced().await;
    }
    wait_for_decisions(&load, 1_500).await;
    let history = verify_limits(load).await;
    assert_grants_counted(&client, &history).await;
}

/// Prints how long slots were frozen during hand-offs.
pub(super) async fn print_freezes(cluster: &Cluster) {
    for (index, status) in cluster.statuses().await {
        println!(
            "node {index}: {} slots frozen, the longest for {} ms",
            status.freezes, status.longest_freeze_ms
        );
    }
}

/// Waits until a node owns nothing.
pub(super) async fn drained(cluster: &Cluster, index: usize) {
    let admin = cluster.admin(index).await;
    let deadline = now_ns() + u64::try_from(HANG_TIMEOUT.as_nanos()).unwrap();
    loop {
        let view = admin.ring().await.unwrap();
        if view.owned() == 0 {
            return;
        }
        assert!(now_ns() < deadline, "the node never drained: {view:#?}");
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

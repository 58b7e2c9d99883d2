//! A hanging disk in a cluster with three replicas.

use std::net::SocketAddr;
use std::time::Duration;

use distributed_rate_limiter::Client;
use distributed_rate_limiter::admin::NodeCommand;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::{assert_grants_counted, load, policies, random, verify_limits, wait_for_decisions};
use crate::support::http::get;
use crate::support::{Cluster, HANG_TIMEOUT, Machine, eventually, now_ns};

/// A node takes slots back only after its disk has been healthy for this long.
const HEALTHY_AFTER: Duration = Duration::from_secs(10);

/// Long enough for a stuck sync to be detected: one starts every second and is late after 10 s.
const DETECTION_TIME: Duration = Duration::from_secs(15);

/// Starts an in-sync cluster whose node 1 runs on a simulated machine.
async fn with_a_machine(policies: &str) -> (Cluster, Machine) {
    let settings = "[http]\nlisten = \"127.0.0.1:0\"\n";
    let mut cluster = Cluster::start_with(3, 3, policies, settings).await;
    cluster.wait_in_sync().await;
    let machine = Machine::new();
    cluster.kill(1);
    cluster.restart_on(1, &machine);
    cluster.wait_balanced().await;
    cluster.wait_in_sync().await;
    (cluster, machine)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn an_owner_with_a_hanging_disk_is_replaced_until_the_disk_recovers() {
    let mut random = random("an_owner_with_a_hanging_disk");
    let never_full = "[policy.written]\nlimit = \"1000000/hour\"\n";
    let (cluster, machine) = with_a_machine(&(policies() + never_full)).await;
    let client = cluster.client().connect().await.unwrap();
    let load = load(&client, &mut random);
    wait_for_decisions(&load, 1_500).await;
    machine.hang();
    // Use grants, because denials do not wait for the disk.
    all_granted(&client, "written", &keys()).await;
    // Its slots can fail over before the write has hung for long enough to be reported.
    eventually("the node is not ready", || {
        get(cluster.http(1), "/readyz", &[]).status != 200
    });
    // Some of these connections go to the blocked worker's socket.
    for _ in 0..10 {
        assert_reports_hang(cluster.http(1));
    }
    let metrics = get(cluster.http(1), "/metrics", &[]);
    assert!(metrics.body.contains("\nratelimit_storage_up 0"));
    let log = cluster.node(1).log();
    assert!(log.wait_for("disk writes or syncs are very slow").is_some());
    wait_for_decisions(&load, 1_000).await;
    let since_ns = now_ns();
    machine.resume();
    cluster.wait_balanced().await;
    let elapsed = Duration::from_nanos(now_ns() - since_ns);
    assert!(elapsed >= HEALTHY_AFTER, "it took its slots back too soon");
    assert!(log.wait_for("can take over slots again").is_some());
    cluster.wait_in_sync().await;
    wait_for_decisions(&load, 1_500).await;
    let history = verify_limits(load).await;
    assert_grants_counted(&client, &history).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn clients_stop_taking_routes_from_a_node_whose_controller_hangs_in_a_write() {
    let policies = "[policy.written]\nlimit = \"1000000/hour\"\n";
    let (cluster, machine) = with_a_machine(policies).await;
    // Enough clients that some are connected only to the worker that will not be blocked.
    let mut clients = Vec::new();
    for _ in 0..8 {
        let builder = cluster.client_with_endpoints(&[1]).connections(1);
        clients.push(builder.connect().await.unwrap());
    }
    let admin = cluster.admin(0).await;

    machine.hang();
    // Every controller writes a new roster to its disk.
    admin.node_command(NodeCommand::Weight(2)).await.unwrap();
    let keys = keys();
    join_all(
        clients
            .iter()
            .map(|client| all_granted(client, "written", &keys)),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn an_owner_with_hanging_syncs_is_replaced() {
    let policies = "[policy.synced]\nlimit = \"400/10min\"\ndurability = \"fsync\"\n";
    let (cluster, machine) = with_a_machine(policies).await;
    let client = cluster.client().connect().await.unwrap();
    machine.hang_syncs();
    all_granted(&client, "synced", &keys()).await;
    assert_reports_hang(cluster.http(1));
    machine.resume();
    cluster.wait_balanced().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn an_owner_with_hanging_syncs_keeps_serving_if_the_others_have_no_quorum() {
    let policies = "[policy.written]\nlimit = \"1000000/min\"\n\
                    [policy.synced]\nlimit = \"1000000/hour\"\ndurability = \"fsync\"\n";
    let (mut cluster, machine) = with_a_machine(policies).await;
    // The one remaining healthy node cannot take over on its own.
    cluster.kill(2);
    cluster.wait_balanced().await;
    let admin = cluster.admin(1).await;
    let node = admin.ring().await.unwrap().node;
    let mut keys = Vec::new();
    for n in 0..60 {
        let key = format!("key-{n}");
        let owner = admin.owner(&key).await.unwrap().owner;
        if owner.is_some_and(|owner| owner.node == node) {
            keys.push(key);
        }
    }
    let client = cluster.client().connect().await.unwrap();
    let waiting = cluster.client().connect().await.unwrap();
    machine.hang_syncs();
    let since_ns = now_ns();
    let keeps_serving = async {
        while Duration::from_nanos(now_ns() - since_ns) < DETECTION_TIME {
            all_granted(&client, "written", &keys).await;
            sleep(Duration::from_millis(50)).await;
        }
    };
    let is_synced = tokio::select! {
        () = all_granted(&waiting, "synced", &keys[..1]) => true,
        () = keeps_serving => false,
    };
    assert!(!is_synced, "a grant has not waited for its sync");
}

/// Asserts that `/readyz` reports the hanging disk.
fn assert_reports_hang(http: SocketAddr) {
    let ready = get(http, "/readyz", &[]);
    let has_reason = ready.body.contains("the disk");
    assert!(ready.status == 503 && has_reason, "{ready:?}");
}

/// Enough keys that every node owns some.
fn keys() -> Vec<String> {
    (0..36).map(|n| format!("key-{n}")).collect()
}

/// Waits until each key gets a grant that is not degraded.
async fn all_granted(client: &Client, policy: &str, keys: &[String]) {
    let all = async {
        for key in keys {
            while !(client.check(policy, key).await)
                .is_ok_and(|item| item.allowed && !item.is_degraded())
            {
                sleep(Duration::from_millis(20)).await;
            }
        }
    };
    timeout(HANG_TIMEOUT, all).await.unwrap();
}

//! A hanging disk in a cluster with three replicas.

use std::time::Duration;

use distributed_rate_limiter::admin::NodeCommand;
use futures_util::future::join_all;

use super::{SHORT_TIMEOUT, connect, wait_until_granted};
use crate::support::http::get;
use crate::support::{Cluster, Machine, eventually, now_ns};

/// It denies nothing, because a denial does not wait for the disk.
const POLICIES: &str = "[policy.synced]\nlimit = \"1000000/hour\"\ndurability = \"fsync\"\n";

/// A node takes slots back only after its disk has been healthy for this long.
const HEALTHY_AFTER: Duration = Duration::from_secs(10);

/// Starts an in-sync cluster whose node 1 runs on a simulated machine.
async fn with_a_machine() -> (Cluster, Machine) {
    let mut cluster = Cluster::start_replicated(3, 3, POLICIES).await;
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
async fn an_owner_with_hanging_writes_loses_its_slots_and_its_clients_until_the_disk_recovers() {
    let (cluster, machine) = with_a_machine().await;
    let keys = cluster.keys_of(1, 4).await;
    // Enough clients that some are connected only to the worker that will not be blocked.
    let builder = cluster.client_with_endpoints(&[1]).connections(1);
    let builder = builder.timeout(SHORT_TIMEOUT);
    let mut clients = Vec::new();
    for _ in 0..8 {
        clients.push(connect(builder.clone()).await);
    }
    let admin = cluster.admin(0).await;

    machine.hang();
    // Every controller writes a new roster to its disk, so the node's own cannot send clients away.
    admin.node_command(NodeCommand::Weight(2)).await.unwrap();
    let grants = clients
        .iter()
        .map(|client| wait_until_granted(client, "synced", &keys));
    join_all(grants).await;

    let resumed_ns = now_ns();
    machine.resume();
    cluster.wait_balanced().await;
    let elapsed = Duration::from_nanos(now_ns() - resumed_ns);
    assert!(elapsed >= HEALTHY_AFTER, "it took its slots back too soon");
    let log = cluster.node(1).log();
    assert!(log.wait_for("can take over slots again").is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn an_owner_with_hanging_syncs_is_replaced() {
    let (cluster, machine) = with_a_machine().await;
    let keys = cluster.keys_of(1, 4).await;
    let client = connect(cluster.client().timeout(SHORT_TIMEOUT)).await;
    machine.hang_syncs();
    wait_until_granted(&client, "synced", &keys).await;
    eventually("/readyz reports the hanging disk", || {
        let ready = get(cluster.http(1), "/readyz", &[]);
        ready.status == 503 && ready.body.contains("the disk")
    });
}

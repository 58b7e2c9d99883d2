//! A running node whose stored rows are corrupt copies their slots from its peers.

use std::fs::File;
use std::os::unix::fs::FileExt;

use distributed_rate_limiter::KeyOverride;
use futures_util::stream::{self, StreamExt};

use super::connect;
use crate::support::http::get;
use crate::support::{Cluster, eventually, field, rows_file, until_available};

const POLICIES: &str = "[policy.api]\nlimit = \"100/hour\"\n";

/// Nearly every key is evicted, so that a check has to read its row.
const SETTINGS: &str = "[table]\nmax_keys = 16\n";

const KEYS: usize = 1000;

/// The number of requests in flight.
const CONCURRENCY: usize = 8;

/// Where the file is damaged. The rows take up its first 60 kB or more.
const OFFSET: u64 = 10_000;

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|n| format!("key-{n}"))
}

/// Blocks every key, and restarts all nodes, so that the victim has the blocks only in an SST file.
///
/// Returns `None` if the victim was stopped in the middle of a checkpoint. It then replays the keys
/// from its journal and writes their rows again, so it would never read that file.
async fn cluster_with_rows_in_a_file(victim: usize) -> Option<Cluster> {
    let mut cluster = Cluster::start_with(3, 3, POLICIES, SETTINGS).await;
    cluster.wait_in_sync().await;
    let admin = &cluster.client_as_admin().await;
    let block = |key: String| async move {
        let set = async || {
            admin
                .set_override("api", &key, KeyOverride::blocked())
                .await
        };
        until_available(set).await;
    };
    let keys = stream::iter(keys());
    keys.for_each_concurrent(CONCURRENCY, block).await;

    cluster.wait_in_sync().await;
    eventually("the victim has written every row", || {
        let metrics = get(cluster.http(victim), "/metrics", &[]).body;
        metrics.contains("\nratelimit_unsaved_keys 0.0\n")
    });

    // A start moves the rows from the WAL to an SST file. The other nodes must not go on meanwhile,
    // or the victim would catch up, and so replace that file's rows.
    for node in 0..3 {
        cluster.node(node).signal("STOP");
    }
    for node in 0..3 {
        cluster.kill(node);
    }
    for offset in 0..3 {
        cluster.restart((victim + offset) % 3);
    }
    cluster.wait_balanced().await;
    cluster.wait_in_sync().await;

    let recovery = cluster.node(victim).log().wait_for("counts recovered");
    let replayed_records = field(&recovery.unwrap(), "records");
    (replayed_records == "0").then_some(cluster)
}

/// Blocks every key, and then changes one byte of a running node's rows.
async fn cluster_with_corrupt_rows(victim: usize) -> Cluster {
    let cluster = loop {
        if let Some(cluster) = cluster_with_rows_in_a_file(victim).await {
            break cluster;
        }
    };

    let path = rows_file(&cluster.data(victim));
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, OFFSET).unwrap();
    file.write_all_at(&[!byte[0]], OFFSET).unwrap();
    cluster
}

async fn assert_all_blocked(cluster: &Cluster, when: &str) {
    let client = &connect(cluster.client_with_endpoints(&cluster.running())).await;
    let assert_blocked = |key: String| async move {
        let decision = until_available(async || client.check("api", &key).await).await;
        let is_blocked = !decision.allowed && !decision.is_degraded();
        assert!(is_blocked, "{key} {when}: {decision:?}");
    };
    let keys = stream::iter(keys());
    keys.for_each_concurrent(CONCURRENCY, assert_blocked).await;
}

async fn assert_heals(cluster: &Cluster) {
    cluster.wait_in_sync().await;
    eventually("the cluster is healthy", || {
        cluster.ctl(0, &["status"]).0 == Some(0)
    });
    for (node, status) in cluster.statuses().await {
        assert_eq!(status.lost_slots, 0, "node {node}");
        assert_eq!(status.quarantined_keys, 0, "node {node}");
        assert_eq!(status.storage.as_str(), "ok", "node {node}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_changed_byte_in_the_rows_of_a_running_node_unblocks_no_key() {
    let mut cluster = cluster_with_corrupt_rows(2).await;
    assert_all_blocked(&cluster, "after the damage").await;
    cluster.node(2).log().wait_for("gives up its copy").unwrap();
    assert_heals(&cluster).await;

    // Nothing corrupt is left for the next start to find.
    cluster.kill(2);
    cluster.restart(2);
    assert!(!cluster.data(2).join("set-aside").exists());
    assert_heals(&cluster).await;
    cluster.kill(0);
    assert_all_blocked(&cluster, "on the healed node").await;
}

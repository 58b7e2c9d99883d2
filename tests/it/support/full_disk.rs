//! Drives a node with a full disk into a write error.

use std::time::Duration;

use distributed_rate_limiter::{Check, Client};

use super::{Cluster, HANG_TIMEOUT, now_ns};

const BATCH: usize = 500;

/// Checks new keys until the node logs a storage failure. This can take many writes, because the
/// node has preallocated some space. `policy` should have a short window.
pub(crate) async fn write_until_storage_fails(
    cluster: &Cluster,
    index: usize,
    client: &Client,
    policy: &str,
) {
    let deadline_ns = now_ns() + 2 * u64::try_from(HANG_TIMEOUT.as_nanos()).unwrap();
    // The batch that meets the failure may get no answer.
    let client = client.with_timeout(Duration::from_secs(5));
    let log = cluster.node(index).log();
    for batch in 0.. {
        if log.contains("storage failed") {
            return;
        }
        assert!(now_ns() < deadline_ns, "the full disk was never noticed");
        let keys: Vec<String> = (0..BATCH).map(|n| format!("fill-{batch}-{n}")).collect();
        let checks = keys.iter().map(|key| Check::new(policy, key.as_str()));
        drop(client.check_batch(checks).await);
    }
}

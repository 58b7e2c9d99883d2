//! One caller sends a new key in every check.

use distributed_rate_limiter::error::KeyRefusal;
use distributed_rate_limiter::{Check, Client, Error, WireError};

use super::connect;
use crate::support::http::get;
use crate::support::{Cluster, Storage};

const POLICIES: &str = "\
[policy.quota]
limit = \"1000/calendar-month\"
on_failure = \"allow\"
[policy.other]
limit = \"1000/hour\"
";

const BATCH: usize = 1000;

/// Checks a batch of new keys, and returns how many were granted. No check may fail open, and all
/// others must be refused for lack of space.
async fn send_new_keys(client: &Client, batch: usize) -> usize {
    let cause = KeyRefusal::DiskSpace;
    let keys: Vec<String> = (0..BATCH).map(|n| format!("{batch}-{n}")).collect();
    let checks = keys.iter().map(|key| Check::new("quota", key.as_str()));
    let mut granted = 0;
    for result in client.check_batch(checks).await {
        match result {
            Ok(decision) if decision.allowed && !decision.is_degraded() => granted += 1,
            Err(Error::Refused(error)) if error == WireError::NewKeyRefused { cause } => {}
            other => unreachable!("{other:?}"),
        }
    }
    granted
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and a quiet machine (tools/test --slow cluster)"]
async fn a_flood_of_keys_is_refused_before_it_fills_the_disks() {
    let cluster = Cluster::launch(3, 3, Storage::Tmpfs { mib: 64 }, POLICIES, "").await;
    cluster.wait_in_sync().await;
    let client = connect(cluster.client()).await;
    assert!(client.check("quota", "customer").await.unwrap().allowed);

    // Go on until two seconds bring no new key, since a checkpoint can free some space.
    let mut granted = 0;
    let mut refused_batches = 0;
    for batch in 0.. {
        let new_keys = send_new_keys(&client, batch).await;
        granted += new_keys;
        refused_batches = if new_keys == 0 {
            refused_batches + 1
        } else {
            0
        };
        if refused_batches == 20 {
            break;
        } else if new_keys == 0 {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    }
    println!("{granted} keys were granted");
    assert!(granted > 20_000, "only {granted} keys fit");

    for node in 0..3 {
        let status = cluster.admin(node).await.status().await.unwrap();
        assert!(status.storage.is_ok(), "{status:?}");
        let space = status.disk_space.unwrap();
        assert!(space.free_bytes > space.watermark_bytes, "{space:?}");

        let http = cluster.http(node);
        assert_eq!(get(http, "/v1/check/quota?key=customer", &[]).status, 200);
        let other_policy = format!("/v1/check/other?key=new-{node}");
        assert_eq!(get(http, &other_policy, &[]).status, 200);
        let metrics = get(http, "/metrics", &[]).body;
        let no_refusals = "ratelimit_new_keys_refused_total{policy=\"quota\"} 0\n";
        assert!(!metrics.contains(no_refusals), "{metrics}");
    }
}

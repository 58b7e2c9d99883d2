//! Overrides that do not fit in memory survive a crash, a hand-off, and an export and import.
//!
//! `RATELIMIT_TEST_OVERRIDES=1000000` sets their number.

use distributed_rate_limiter::admin::RingStatus;
use distributed_rate_limiter::{KeyOverride, Limit};
use futures_util::stream::{self, StreamExt};

use super::connect;
use crate::support::http::get;
use crate::support::{Cluster, until_available};

const POLICIES: &str = "[policy.api]\nlimit = \"1/min\"\n";

/// The number of requests in flight.
const BATCH_SIZE: usize = 100;

fn override_count() -> u64 {
    std::env::var("RATELIMIT_TEST_OVERRIDES").map_or(3_000, |count| count.parse().unwrap())
}

/// Each key, and a limit that no other key has.
fn overrides() -> Vec<(String, u64)> {
    (0..override_count())
        .map(|n| (format!("user-{n}"), 100 + n))
        .collect()
}

/// Starts a node whose memory holds a tenth of the overrides.
async fn start_small_node() -> Cluster {
    let settings = format!("[table]\nmax_keys = {}\n", override_count() / 10);
    Cluster::start_with(1, 1, POLICIES, &settings).await
}

async fn assert_all_apply(cluster: &Cluster, when: &str) {
    let client = connect(cluster.client()).await;
    for batch in overrides().chunks(BATCH_SIZE) {
        let checks = batch.iter().map(|(key, _)| ("api", key.as_str()));
        for ((key, limit), result) in batch.iter().zip(client.check_batch(checks).await) {
            assert_eq!(result.unwrap().limit, *limit, "{key} {when}");
        }
    }
}

async fn wait_until_most_are_evicted(cluster: &Cluster) {
    let most = override_count() / 5;
    let have_evicted = |views: &[RingStatus]| views.iter().all(|view| view.load.keys < most);
    cluster.wait_until("evicting", have_evicted).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn evicted_overrides_apply_and_survive_a_crash_a_hand_off_and_an_export() {
    let mut cluster = start_small_node().await;
    let admin = &cluster.client_as_admin().await;
    let set = |(key, limit): (String, u64)| async move {
        let value = KeyOverride::limits(Limit::per_minute(limit).into());
        until_available(async || admin.set_override("api", &key, value.clone()).await).await;
    };
    stream::iter(overrides())
        .for_each_concurrent(BATCH_SIZE, set)
        .await;
    wait_until_most_are_evicted(&cluster).await;
    assert_all_apply(&cluster, "at first").await;

    cluster.kill(0);
    cluster.restart(0);
    cluster.wait_balanced().await;
    assert_all_apply(&cluster, "after a crash").await;

    cluster.add();
    cluster.wait_balanced().await;
    assert_all_apply(&cluster, "after a hand-off").await;

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("overrides.jsonl");
    let file = file.to_str().unwrap();
    let (code, printed) = cluster.ctl(0, &["override", "export", file]);
    assert_eq!(code, Some(0), "{printed}");
    let exported = std::fs::read_to_string(file).unwrap().lines().count();
    assert_eq!(exported as u64, override_count());
    drop(cluster);

    let cluster = start_small_node().await;
    let (code, printed) = cluster.ctl(0, &["override", "import", file]);
    assert_eq!(code, Some(0), "{printed}");
    wait_until_most_are_evicted(&cluster).await;
    assert_all_apply(&cluster, "after an import").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "takes long (tools/test --all)"]
async fn a_read_whose_timeout_is_too_short_reports_no_outage() {
    const TOKEN: &str = "secret-of-the-admin";
    let token_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&token_file, TOKEN).unwrap();
    let settings = format!(
        "[http]\nlisten = '127.0.0.1:0'\ntoken_file = '{}'\n",
        token_file.path().display()
    );
    let cluster = Cluster::start_with(1, 1, POLICIES, &settings).await;
    let admin = &cluster.client_as_admin().await;
    let block = |number: u32| async move {
        let key = number.to_string();
        until_available(async || {
            admin
                .set_override("api", &key, KeyOverride::blocked())
                .await
        })
        .await;
    };
    stream::iter(0..2000)
        .for_each_concurrent(BATCH_SIZE, block)
        .await;

    let authorization = format!("Authorization: Bearer {TOKEN}");
    // Each read goes on after its timeout, so more of them would really overload the node.
    for _ in 0..5 {
        let reply = get(
            cluster.http(0),
            "/v1/overrides?timeout_ms=1",
            &[&authorization],
        );
        assert!(matches!(reply.status, 200 | 504), "{reply:?}");
    }
}

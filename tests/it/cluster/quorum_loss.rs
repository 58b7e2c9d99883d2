//! Clusters that lose their quorum.

use std::time::Duration;

use distributed_rate_limiter::error::Outage;
use distributed_rate_limiter::policy::Limits;
use distributed_rate_limiter::{Check, Error, KeyOverride, Limit, Routing, WireError};
use tokio::time::{sleep, timeout};

use crate::support::{Cluster, HANG_TIMEOUT, Storage, connected, eventually, until_available};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn after_a_total_outage_the_first_node_back_applies_on_failure() {
    let policy = "[policy.open]\nlimit = \"400/10min\"\non_failure = \"allow\"\n";
    let mut cluster = Cluster::start_replicated(3, 3, policy).await;
    cluster.wait_in_sync().await;
    (0..3).for_each(|index| cluster.kill(index));
    cluster.restart(0);
    // Send every check to node 0.
    let client = cluster
        .client_with_endpoints(&[0])
        .routing(Routing::Endpoints);
    let client = connected(async || client.clone().connect().await).await;
    // Enough keys that every node owns some.
    let keys: Vec<String> = (0..36).map(|n| format!("key-{n}")).collect();
    let all_pass = async {
        loop {
            let checks = keys.iter().map(|key| Check::new("open", key.as_str()));
            let results = client.check_batch(checks).await;
            let results = results.iter().flatten();
            let passed = results.filter(|item| item.allowed && item.is_degraded());
            if passed.count() == keys.len() {
                break;
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(HANG_TIMEOUT, all_pass).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn after_a_power_cut_at_all_nodes_what_was_synced_still_counts() {
    let policy = "[policy.synced]\nlimit = \"2/hour\"\ndurability = \"fsync\"\n";
    let mut cluster = Cluster::launch(3, 3, Storage::Simulated, policy, "").await;
    cluster.wait_in_sync().await;
    // Enough keys that every node owns some.
    let used_up: Vec<String> = (0..36).map(|n| format!("used-up-{n}")).collect();
    let client = cluster.client().connect().await.unwrap();
    for key in &used_up {
        let decision = client.check("synced", key).cost(2).await.unwrap();
        assert!(decision.allowed && !decision.is_degraded(), "{decision:?}");
    }
    drop(client);
    cluster.cut_power(&[0, 1, 2]);
    for index in 0..3 {
        cluster.restart(index);
        assert!(cluster.node(index).log().contains("possible power loss"));
    }
    cluster.wait_in_sync().await;
    let client = cluster.client().connect().await.unwrap();
    for key in &used_up {
        let decision = client.check("synced", key).await.unwrap();
        assert!(!decision.allowed && !decision.is_degraded(), "{decision:?}");
        let other = client.check("synced", &format!("new-{key}")).await.unwrap();
        assert!(other.allowed, "there is no quarantine: {other:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn the_last_copy_keeps_its_overrides_and_usage_and_serves_once_the_operator_resumes() {
    let policy = "[policy.monthly]\nlimit = \"10/calendar-month\"\n";
    let mut cluster = Cluster::start_replicated(3, 3, policy).await;
    cluster.wait_in_sync().await;
    // Enough keys of each kind that every node owns some.
    let keys = |kind: &'static str| (0..24).map(move |n| format!("{kind}-{n}"));
    let client = cluster.client_as_admin().await;
    for (kind, value) in [
        ("blocked", KeyOverride::blocked()),
        ("unlimited", KeyOverride::limits(Limits::UNLIMITED)),
        ("raised", KeyOverride::limits(Limit::per_hour(77).into())),
    ] {
        for key in keys(kind) {
            until_available(async || client.set_override("monthly", &key, value.clone()).await)
                .await;
        }
    }
    for key in keys("used") {
        let decision = client.check("monthly", &key).cost(3).await.unwrap();
        assert!(decision.allowed, "{key}: {decision:?}");
    }
    drop(client);

    let mut lost = Vec::new();
    for index in [0, 1] {
        lost.push(cluster.admin(index).await.ring().await.unwrap().node);
    }
    cluster.wait_in_sync().await;
    cluster.wait_stored_everywhere(4 * 24).await;
    cluster.wipe(0);
    cluster.wipe(1);
    for node in lost {
        let remove = [
            "node",
            "remove",
            &format!("{node:032x}"),
            "--yes",
            "--accept-data-loss",
        ];
        eventually("the lost node is removed", || {
            cluster.ctl(2, &remove).0 == Some(0)
        });
    }
    cluster.wait_balanced().await;

    let client = cluster.client_with_endpoints(&[2]);
    let client = connected(async || client.clone().connect().await).await;
    for key in keys("blocked") {
        let decision = until_available(async || client.check("monthly", &key).await).await;
        assert!(
            !decision.allowed && !decision.is_degraded(),
            "{key}: {decision:?}"
        );
    }
    for key in keys("unlimited").chain(keys("raised")).chain(keys("used")) {
        let result = client.check("monthly", &key).await;
        let is_quarantined = matches!(
            result,
            Err(Error::Refused(WireError::CountsUnavailable {
                cause: Outage::Quarantine,
                ..
            }))
        );
        assert!(is_quarantined, "{key}: {result:?}");
    }
    let (code, printed) = cluster.ctl(2, &["status"]);
    assert_eq!(code, Some(1), "{printed}");
    assert!(printed.contains("acknowledge-loss"), "{printed}");

    let resume = ["cluster", "acknowledge-loss", "--resume", "--yes"];
    let (code, printed) = cluster.ctl(2, &resume);
    assert_eq!(code, Some(0), "{printed}");
    // The decision is stored.
    cluster.kill(2);
    cluster.restart(2);
    cluster.wait_balanced().await;
    let client = cluster.client_with_endpoints(&[2]);
    let client = connected(async || client.clone().connect().await).await;
    for key in keys("used") {
        let decision = client.check("monthly", &key).await.unwrap();
        assert!(decision.allowed, "{key}: {decision:?}");
        assert_eq!(decision.remaining, 6, "{key}");
    }
    for key in keys("raised") {
        assert_eq!(client.check("monthly", &key).await.unwrap().limit, 77);
    }
    for key in keys("unlimited") {
        let decision = client.check("monthly", &key).cost(11).await.unwrap();
        assert!(decision.allowed, "{key}: {decision:?}");
    }
    for key in keys("blocked") {
        assert!(!client.check("monthly", &key).await.unwrap().allowed);
    }
    let status = cluster.admin(2).await.status().await.unwrap();
    assert_eq!(status.lost_slots, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_cluster_rebuilt_from_a_stopped_node_keeps_its_blocks_and_reports_the_quarantine() {
    let policy = "[policy.open]\nlimit = \"10/hour\"\non_failure = \"allow\"\n";
    let mut cluster = Cluster::start_replicated(3, 3, policy).await;
    cluster.wait_in_sync().await;
    let keys: Vec<String> = (0..24).map(|n| format!("key-{n}")).collect();
    let admin = cluster.client_as_admin().await;
    for key in &keys {
        let block = || admin.set_override("open", key, KeyOverride::blocked());
        until_available(async || block().await).await;
    }
    drop(admin);

    let mut lost = Vec::new();
    for index in [1, 2] {
        lost.push(cluster.admin(index).await.ring().await.unwrap().node);
    }
    cluster.wait_in_sync().await;
    cluster.wait_stored_everywhere(keys.len()).await;
    cluster.kill(0);
    cluster.wipe(1);
    cluster.wipe(2);
    cluster.restart(0);
    for node in lost {
        let remove = [
            "node",
            "remove",
            &format!("{node:032x}"),
            "--yes",
            "--accept-data-loss",
        ];
        eventually("the lost node is removed", || {
            cluster.ctl(0, &remove).0 == Some(0)
        });
    }

    // With three replicas again, only the quarantine is left to make the status fail.
    cluster.restart(1);
    cluster.restart(2);
    cluster.wait_balanced().await;
    let mut status = (None, String::new());
    eventually("every slot has three replicas", || {
        status = cluster.ctl(0, &["status"]);
        status.1.contains("tolerates the loss of any one node")
    });
    assert_eq!(status.0, Some(1), "{}", status.1);

    let client = cluster.client_with_endpoints(&[0]);
    let client = connected(async || client.clone().connect().await).await;
    for key in &keys {
        let decision = until_available(async || client.check("open", key).await).await;
        let is_blocked = !decision.allowed && !decision.is_degraded();
        assert!(is_blocked, "{key}: {decision:?}");
    }
}

//! Clusters that lose their quorum.

use std::time::Duration;

use distributed_rate_limiter::error::Outage;
use distributed_rate_limiter::policy::Limits;
use distributed_rate_limiter::{Check, Error, KeyOverride, Limit, Routing, WireError};
use tokio::time::{sleep, timeout};

use super::{SHORT_TIMEOUT, connect};
use crate::support::{Cluster, HANG_TIMEOUT, eventually, until_available};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn after_a_total_outage_the_first_node_back_applies_on_failure() {
    let policy = "[policy.open]\nlimit = \"400/10min\"\non_failure = \"allow\"\n";
    let mut cluster = Cluster::start_replicated(3, 3, policy).await;
    cluster.wait_in_sync().await;
    (0..3).for_each(|index| cluster.kill(index));
    cluster.restart(0);
    // Send every check to node 0.
    let builder = cluster.client_with_endpoints(&[0]).timeout(SHORT_TIMEOUT);
    let client = connect(builder.routing(Routing::Endpoints)).await;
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
async fn the_last_copy_keeps_its_overrides_and_usage_and_serves_once_the_operator_resumes() {
    // A block must hold in a quarantine even if its policy fails open.
    let policies = r#"
        policy.monthly.limit = "10/calendar-month"
        policy.open = { limit = "10/hour", on_failure = "allow" }
    "#;
    let mut cluster = Cluster::start_replicated(3, 3, policies).await;
    cluster.wait_in_sync().await;
    // Enough keys of each kind that every node owns some.
    let keys = |kind: &'static str| (0..12).map(move |n| format!("{kind}-{n}"));
    let client = cluster.client_as_admin().await;
    let raised = KeyOverride::limits(Limit::per_hour(77).into());
    for (policy, kind, value) in [
        ("open", "blocked", KeyOverride::blocked()),
        (
            "monthly",
            "unlimited",
            KeyOverride::limits(Limits::UNLIMITED),
        ),
        ("monthly", "raised", raised),
    ] {
        for key in keys(kind) {
            until_available(async || client.set_override(policy, &key, value.clone()).await).await;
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
    cluster.wait_stored_everywhere(4 * 12).await;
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

    let client = connect(cluster.client_with_endpoints(&[2])).await;
    for key in keys("blocked") {
        let decision = until_available(async || client.check("open", &key).await).await;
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
    let client = connect(cluster.client_with_endpoints(&[2])).await;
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
        assert!(!client.check("open", &key).await.unwrap().allowed);
    }
    let status = cluster.admin(2).await.status().await.unwrap();
    assert_eq!(status.lost_slots, 0);
}

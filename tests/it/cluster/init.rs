//! Nodes that start with the same join list, and `ratelimitctl cluster init`.

use std::collections::BTreeSet;
use std::time::Duration;

use distributed_rate_limiter::admin::{Admin, InitOutcome};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::connect;
use crate::support::{Cluster, HANG_TIMEOUT, eventually, until_available};

const POLICIES: &str = "[policy.once]\nlimit = \"1/hour\"\n";

const KEYS: usize = 20;

/// Checks each key once through a node, and returns how many were allowed.
async fn allowed_at(cluster: &Cluster, node: usize) -> usize {
    let client = connect(cluster.client_with_endpoints(&[node])).await;
    let mut allowed = 0;
    for key in (0..KEYS).map(|number| number.to_string()) {
        let decision = until_available(async || client.check("once", &key).await).await;
        allowed += usize::from(decision.allowed);
    }
    allowed
}

/// Returns what `cluster init` prints, after checking its exit code.
fn init(cluster: &Cluster, node: usize, wait: &str, expected_exit: i32) -> String {
    let (exit, printed) = cluster.ctl(node, &["cluster", "init", "--wait", wait]);
    assert_eq!(exit, Some(expected_exit), "{printed}");
    printed
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes long (tools/test --all)"]
async fn init_waits_for_a_node_behind_a_firewall_and_the_cluster_survives_its_founder() {
    let mut cluster = Cluster::prepare(3, POLICIES);
    cluster.isolate_completely(2);
    (0..3).for_each(|node| cluster.spawn(node));
    let blocked = format!("cannot reach {}", cluster.address(2));
    let mut printed = String::new();
    eventually(&blocked, || {
        printed = init(&cluster, 0, "1ms", 3);
        printed.contains(&blocked)
    });
    assert!(
        printed.contains("if they are running, let UDP"),
        "{printed}"
    );

    cluster.heal();
    let printed = init(&cluster, 2, "2min", 0);
    assert!(printed.contains("tolerates the loss of any"), "{printed}");
    assert_eq!(allowed_at(&cluster, 0).await, KEYS);
    for line in cluster.node(2).log().audit_lines() {
        assert!(
            !line["error"].to_string().contains("overloaded"),
            "{line:?}"
        );
    }
    assert!(init(&cluster, 1, "2min", 0).contains("already initialized"));

    cluster.kill(0);
    assert_eq!(allowed_at(&cluster, 1).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes long (tools/test --all)"]
async fn concurrent_inits_at_different_nodes_create_one_cluster() {
    let mut cluster = Cluster::prepare(3, POLICIES);
    (0..3).for_each(|node| cluster.spawn(node));
    let admins = join_all((0..6).map(|index| cluster.admin(index % 3))).await;
    let outcomes = join_all(admins.iter().map(Admin::init_cluster)).await;
    let created = outcomes.iter();
    let created = created.filter(|outcome| matches!(outcome, Ok(InitOutcome::Created(_))));
    assert_eq!(created.count(), 1, "{outcomes:?}");
    eventually("the audit logs show one creation, by the admin", || {
        let lines = (0..3).flat_map(|node| cluster.node(node).log().audit_lines());
        lines
            .filter(|line| line["target"] == "ratelimit_audit")
            .filter(|line| line["action"] == "cluster.init" && line["outcome"] == "ok")
            .map(|line| line["actor"].clone())
            .eq(["admin"])
    });

    (0..3).for_each(|node| cluster.node_mut(node).wait_serving());
    cluster.wait_balanced().await;
    let views = cluster.views().await;
    let sizes: BTreeSet<_> = views.iter().map(|view| view.nodes.len()).collect();
    assert_eq!(sizes, BTreeSet::from([3]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes long (tools/test --all)"]
async fn nodes_with_empty_disks_create_no_second_cluster_while_a_seed_is_down() {
    let mut cluster = Cluster::prepare(3, POLICIES);
    (0..3).for_each(|node| cluster.spawn(node));
    init(&cluster, 0, "2min", 0);
    assert_eq!(allowed_at(&cluster, 0).await, KEYS);
    let survivor = cluster.views().await[2].node;

    // The founder and a majority of the seeds are empty, and the only member is down.
    (0..3).for_each(|node| cluster.kill(node));
    for node in [0, 1] {
        cluster.wipe(node);
        cluster.spawn(node);
        cluster.admin(node).await.close().await;
    }
    let printed = init(&cluster, 1, "1ms", 3);
    let missing = format!("cannot reach {}", cluster.address(2));
    assert!(printed.contains(&missing), "{printed}");
    eventually("the audit log says that nothing was created", || {
        let mut lines = cluster.node(1).log().audit_lines().into_iter();
        lines.any(|line| line["action"] == "cluster.init" && line["outcome"] == "failed")
    });
    for command in [&["ring"][..], &["check", "once", "0"]] {
        let (_, printed) = cluster.ctl(0, command);
        assert!(printed.contains("ratelimitctl cluster init"), "{printed}");
    }

    cluster.restart(2);
    assert!(init(&cluster, 0, "2min", 0).contains("already initialized"));
    cluster.node_mut(0).wait_serving();
    let admin = cluster.admin(0).await;
    let meets_survivor = async {
        while !(admin.ring().await.unwrap().nodes.iter()).any(|node| node.node == survivor) {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(HANG_TIMEOUT, meets_survivor).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes long (tools/test --all)"]
async fn nodes_with_different_founders_create_no_cluster() {
    let mut cluster = Cluster::prepare(3, POLICIES);
    cluster.spawn(0);
    cluster.set_join_list(&[1, 2]);
    (1..3).for_each(|node| cluster.spawn(node));
    let printed = init(&cluster, 0, "2min", 4);
    assert!(printed.contains("the same --join list"), "{printed}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes long (tools/test --all)"]
async fn a_sole_seed_with_an_empty_disk_creates_no_second_cluster_while_a_member_dials_it() {
    let mut cluster = Cluster::prepare(2, POLICIES);
    cluster.set_join_list(&[0]);
    (0..2).for_each(|node| cluster.spawn(node));
    init(&cluster, 0, "2min", 0);
    cluster.node_mut(1).wait_serving();
    cluster.wait_balanced().await;

    cluster.wipe(0);
    cluster.spawn(0);
    let log = cluster.node(0).log();
    assert!(log.wait_for("a member of an existing cluster").is_some());
    assert!(init(&cluster, 0, "2min", 0).contains("already initialized"));
}

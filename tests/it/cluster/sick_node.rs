//! One of three nodes is sick but alive. The simulator has more kinds and degrees of sickness.

use std::thread;
use std::time::Duration;

use rand::RngExt;

use super::{
    assert_grants_counted, eventually_async, owner_of_hot_key, policies, random, verify_limits,
    workload,
};
use crate::support::http::get;
use crate::support::{Cgroup, Cluster, Freezer, Load, Storage, Workload};

const SICK: usize = 1;

/// Waits until the healthy nodes own all slots, and should do so although the `sick` one is up.
async fn wait_until_relieved(cluster: &Cluster, sick: usize) {
    let address = cluster.address(sick).to_string();
    let healthy = (sick + 1) % 3;
    let condition = cluster.wait_until("rid of the sick owner", |views| {
        // The sick node itself may never finish catching up.
        let view = &views[healthy];
        let are_all_up = view.nodes.iter().all(|node| node.state.as_str() == "alive");
        let has_healthy_owner = |run| {
            view.owner_of(run)
                .is_some_and(|owner| owner.address != address)
        };
        let mut runs = view.runs.iter();
        are_all_up && runs.all(|&run| run.owner == run.target && has_healthy_owner(run))
    });
    condition.await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root (tools/test --all)"]
async fn one_nearly_full_disk_refuses_no_key_until_a_quorum_needs_it() {
    let mut cluster = Cluster::launch(3, 3, Storage::Tmpfs { mib: 128 }, &policies(), "").await;
    cluster.wait_in_sync().await;
    let mut new_keys = (0..).map(|n| format!("/v1/check/long?key={n}"));
    let mut check_new_key = |http| get(http, &new_keys.next().unwrap(), &[]).status;

    cluster.disk(SICK).unwrap().fill(24 << 20);
    wait_until_relieved(&cluster, SICK).await;
    for request in 0..30 {
        assert_eq!(check_new_key(cluster.http(request % 3)), 200);
    }
    assert_eq!(get(cluster.http(SICK), "/readyz", &[]).status, 200);

    cluster.kill(2);
    eventually_async("new keys are refused", || {
        check_new_key(cluster.http(0)) == 409
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --slow cluster)"]
async fn a_node_that_keeps_freezing_hands_off_its_slots_even_if_it_is_the_busiest() {
    let cluster = Cluster::start_replicated(3, 3, &policies()).await;
    cluster.wait_in_sync().await;
    let client = cluster.client().connect().await.unwrap();
    let skewed = Workload {
        hot: 1,
        tasks: 48,
        pause: Duration::from_millis(32),
        ..workload()
    };
    let seed = random("a_node_that_keeps_freezing").random();
    let load = Load::start(&client, &skewed, seed);

    let sick = owner_of_hot_key(&cluster).await;
    let _freezer = Freezer::start(cluster.node(sick));
    wait_until_relieved(&cluster, sick).await;
    super::wait_for_decisions(&load, 3_000).await;

    let history = verify_limits(load).await;
    assert_grants_counted(&client, &history).await;

    // These requests are never resent, so the client must not give up on them in a freeze.
    // A freeze interrupts about one in fifty.
    let change_plan = || {
        let change = ["override", "set", "long", "acme", "--limit", "5/min"];
        let (code, output) = cluster.ctl(sick, &change);
        assert_eq!(code, Some(0), "{output}");
    };
    // Each round spans a cycle of the freezer. Waiting for its end keeps a backlog from growing.
    for _round in 0..20 {
        thread::scope(|scope| {
            for _ in 0..10 {
                scope.spawn(change_plan);
                thread::sleep(Duration::from_millis(43));
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and a quiet machine (tools/test --slow cluster)"]
async fn a_node_that_spends_its_cpu_quota_on_a_hot_key_stays_fit() {
    let cluster = Cluster::start_replicated(3, 3, &policies()).await;
    cluster.wait_in_sync().await;
    cluster.wait_balanced().await;
    let owner = owner_of_hot_key(&cluster).await;
    let cgroup = Cgroup::enclose(cluster.node(owner).id());
    cgroup.set_quota(100);

    let client = cluster.client().denial_cache_size(0);
    let client = client.connect().await.unwrap();
    let one_key = Workload {
        keys: 1,
        tasks: 200,
        ..workload()
    };
    let seed = random("a_node_that_spends_its_cpu_quota").random();
    let load = Load::start(&client, &one_key, seed);

    // The quota allows this much in 25 s, and a sick node hands off its slots after ten.
    let goal = cgroup.cpu_time() + Duration::from_millis(2500);
    let peer = cluster.admin((owner + 1) % 3).await;
    while cgroup.cpu_time() < goal {
        let view = peer.ring().await.unwrap();
        let unfit = view.nodes.iter().find_map(|it| it.status.unfit_reason());
        assert_eq!(unfit, None);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    assert_eq!(owner_of_hot_key(&cluster).await, owner);
    verify_limits(load).await;
}

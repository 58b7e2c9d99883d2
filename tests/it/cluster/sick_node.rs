//! One of three nodes is sick but alive. The simulator has more kinds and degrees of sickness.

use std::thread;
use std::time::Duration;

use super::{
    assert_grants_counted, eventually_async, load, policies, random, verify_limits, workload,
};
use crate::support::http::get;
use crate::support::{Cluster, Freezer, Machine, Storage};

const SICK: usize = 1;

/// The node that owns the fewest keys of the standard load. Those are so few that another node may
/// get clearly more checks than its peers, and such a node stays fit when it is short of CPU.
async fn least_loaded_node(cluster: &Cluster) -> usize {
    let admin = cluster.admin(0).await;
    let mut owners = Vec::new();
    for number in 0..workload().keys {
        let found = admin.owner(&format!("key-{number}")).await.unwrap();
        owners.push(found.owner.unwrap().address.unwrap());
    }
    let owned_keys = |&index: &usize| {
        let address = cluster.address(index).to_string();
        owners.iter().filter(|&owner| *owner == address).count()
    };
    (0..3).min_by_key(owned_keys).unwrap()
}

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
    for request in 0..60 {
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
#[ignore = "needs a quiet machine (tools/test --all)"]
async fn a_node_that_keeps_freezing_hands_off_its_slots() {
    let cluster = Cluster::start_replicated(3, 3, &policies()).await;
    cluster.wait_in_sync().await;
    let client = cluster.client().connect().await.unwrap();
    let load = load(&client, &mut random("a_node_that_keeps_freezing"));

    let sick = least_loaded_node(&cluster).await;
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
#[ignore = "needs a quiet machine (tools/test --all)"]
async fn a_node_with_slow_writes_hands_off_its_slots_and_its_disk_is_named() {
    let mut cluster = Cluster::start_replicated(3, 3, &policies()).await;
    cluster.wait_in_sync().await;
    let machine = Machine::new();
    cluster.kill(SICK);
    cluster.restart_on(SICK, &machine);
    cluster.wait_in_sync().await;
    cluster.wait_balanced().await;
    let client = cluster.client().connect().await.unwrap();
    let load = load(&client, &mut random("a_node_with_slow_writes"));

    machine.slow_down();
    wait_until_relieved(&cluster, SICK).await;
    let cause = format!("disk of {} is slow", cluster.address(SICK));
    eventually_async(&cause, || cluster.ctl(0, &["status"]).1.contains(&cause)).await;
    super::wait_for_decisions(&load, 3_000).await;

    let history = verify_limits(load).await;
    assert_grants_counted(&client, &history).await;
}

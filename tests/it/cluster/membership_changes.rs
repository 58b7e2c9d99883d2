//! Clusters whose nodes come, go, and are replaced one after the other.

use distributed_rate_limiter::client::NodeCommand;

use super::{
    answered, eventually_async, judge, limits_were_felt, load, no_errors, nothing_forgotten,
    policies, random,
};
use crate::support::asking::{get, try_to_ask};
use crate::support::{Cluster, PATIENCE, now_ns};

/// How long a node answers at least after it was told to stop; see `NOTICE_TIME` in `src/node/run.rs`.
const NOTICE_NS: u64 = 3_000_000_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_and_a_drain_cost_no_error_and_no_count() {
    let mut random = random("a_join_and_a_drain");
    let mut cluster = Cluster::start(3, &policies()).await;
    let client = cluster.client().connect().await.unwrap();
    let load = load(&client, &mut random);
    answered(&load, 2_000).await;
    cluster.add();
    cluster.settled().await;
    answered(&load, 2_000).await;
    cluster
        .admin(0)
        .await
        .node_command(NodeCommand::Drain)
        .await
        .unwrap();
    drained(&cluster, 0).await;
    answered(&load, 2_000).await;
    let seen = judge(load).await;
    no_errors(&seen);
    limits_were_felt(&seen);
    nothing_forgotten(&client, &seen).await;
    tell_seals(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_drains_although_another_one_is_down() {
    let mut cluster = Cluster::start(3, &policies()).await;
    cluster.lose(2);
    let admin = cluster.admin(0).await;
    admin.node_command(NodeCommand::Drain).await.unwrap();
    drained(&cluster, 0).await;
    cluster.lose(0);
    // What was its own has waited for it, and it takes its share of the rest.
    cluster.restart(2);
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_by_sigterm_costs_no_error_and_no_count() {
    let mut random = random("a_rolling_restart_by_sigterm");
    let mut cluster = Cluster::start(3, &policies()).await;
    let client = cluster.client().connect().await.unwrap();
    let load = load(&client, &mut random);
    for place in 0..3 {
        answered(&load, 1_500).await;
        tell_seals(&cluster).await;
        cluster.node_mut(place).stop();
        cluster.restart(place);
        cluster.settled().await;
    }
    answered(&load, 1_500).await;
    let seen = judge(load).await;
    no_errors(&seen);
    nothing_forgotten(&client, &seen).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_node_still_answers_until_health_checks_can_have_noticed() {
    let settings = "[http]\nlisten = \"127.0.0.1:0\"\n";
    let mut cluster = Cluster::start_with(3, 1, &policies(), settings).await;
    // It has nothing left to hand over, which would keep it for a while too.
    let admin = cluster.admin(0).await;
    admin.node_command(NodeCommand::Drain).await.unwrap();
    drained(&cluster, 0).await;
    let http = cluster.http(0);
    let told_ns = now_ns();
    cluster.node(0).signal("TERM");
    assert!(cluster.node(0).log().line("stopping: ").is_some());
    for n in 0..20 {
        let check = format!("GET /v1/check/long?key=key-{n}&timeout_ms=60000");
        let answers = ["GET /readyz", check.as_str()];
        let answers = answers.map(|start| try_to_ask(http, start, &[], ""));
        // On a slow machine it may have closed its port before all was asked.
        if now_ns() - told_ns >= NOTICE_NS {
            break;
        }
        let [ready, check] = answers.map(Result::unwrap);
        assert_eq!(ready.status, 503, "{ready:?}");
        assert_eq!(check.status, 200, "{check:?}");
    }
    assert_eq!(cluster.node_mut(0).wait(), Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_ready_knows_the_policies_that_were_applied_without_it() {
    let settings = "[http]\nlisten = \"127.0.0.1:0\"\n";
    let mut cluster = Cluster::start_with(2, 1, &policies(), settings).await;
    apply_another(&cluster, "first");
    let late = cluster.add();
    is_ready_for(&cluster, late, "first").await;
    cluster.lose(late);
    apply_another(&cluster, "second");
    cluster.restart(late);
    is_ready_for(&cluster, late, "second").await;
}

/// Puts one more policy in force than the nodes' files have.
fn apply_another(cluster: &Cluster, name: &str) {
    let file = cluster.policies().with_file_name("applied.toml");
    let another = format!("[policy.{name}]\nlimit = \"9/min\"\n");
    std::fs::write(&file, policies() + &another).unwrap();
    let (code, said) = cluster.ctl(0, &["policy", "apply", "--yes", file.to_str().unwrap()]);
    assert_eq!(code, Some(0), "{said}");
}

/// Waits until a node says that it is ready, and asks it at once.
async fn is_ready_for(cluster: &Cluster, place: usize, policy: &str) {
    let http = cluster.http(place);
    let is_ready = || get(http, "/readyz", &[]).status == 200;
    eventually_async("the node is ready", is_ready).await;
    let check = get(http, &format!("/v1/check/{policy}?key=key"), &[]);
    assert_ne!(check.status, 404, "{check:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_told_to_stop_and_the_others_raise_no_alarm() {
    let settings = "[http]\nlisten = \"127.0.0.1:0\"\n";
    let mut cluster = Cluster::start_with(3, 3, &policies(), settings).await;
    cluster.in_sync().await;
    // So that the others have connections to it: some of these keys are its own.
    for n in 0..20 {
        for place in [1, 2] {
            let check = format!("/v1/check/long?key=key-{n}");
            get(cluster.http(place), &check, &[]);
        }
    }
    cluster.node_mut(0).stop();
    let log = cluster.node(0).log().whole();
    let (_, stop) = log.split_once("stopping: ").unwrap();
    for alarm in ["does not answer", "is down", "no other node answers"] {
        assert!(!stop.contains(alarm), "{stop}");
    }
    for place in [1, 2] {
        let log = cluster.node(place).log();
        assert!(log.line("node has stopped").is_some());
        let alarm = |line: &str| line.contains("WARN") && line.contains("connection lost");
        assert!(!log.says("node is down"), "{}", log.so_far());
        assert!(!log.so_far().lines().any(alarm), "{}", log.so_far());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_kill_of_every_node_lets_nothing_extra_through() {
    let mut random = random("a_rolling_kill");
    let mut cluster = Cluster::start(3, &policies()).await;
    let client = cluster.client().connect().await.unwrap();
    let load = load(&client, &mut random);
    for place in [0, 1, 2, 0] {
        answered(&load, 1_500).await;
        cluster.node_mut(place).kill();
        cluster.restart(place);
        cluster.settled().await;
    }
    answered(&load, 1_500).await;
    let seen = judge(load).await;
    nothing_forgotten(&client, &seen).await;
}

/// Prints how long slots that moved were sealed.
pub(super) async fn tell_seals(cluster: &Cluster) {
    for (place, status) in cluster.statuses().await {
        println!(
            "node {place}: {} slots sealed, the longest for {} ms",
            status.freezes, status.longest_freeze_ms
        );
    }
}

/// Waits until a node owns nothing.
pub(super) async fn drained(cluster: &Cluster, place: usize) {
    let admin = cluster.admin(place).await;
    let given_up = now_ns() + u64::try_from(PATIENCE.as_nanos()).unwrap();
    loop {
        let view = admin.ring().await.unwrap();
        if view.owned() == 0 {
            return;
        }
        assert!(now_ns() < given_up, "the node never drained: {view:#?}");
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

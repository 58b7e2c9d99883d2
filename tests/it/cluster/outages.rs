//! What callers see while an owner is slow, paused, killed or partitioned, or a disk hangs.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::eventually_async;
use crate::support::http::{Connection, Reply, get};
use crate::support::{Cluster, HANG_TIMEOUT, Machine};

const POLICIES: &str = "\
[policy.closed]
limit = \"5/hour\"
[policy.open]
limit = \"5/hour\"
on_failure = \"allow\"
[policy.plenty]
limit = \"1000000/hour\"
durability = \"fsync\"
on_failure = \"allow\"
";

async fn check(node: SocketAddr, policy: &str, key: &str, timeout_ms: u32) -> Reply {
    let path = format!("/v1/check/{policy}?key={key}&timeout_ms={timeout_ms}");
    Connection::open(node).await.get(&path).await.unwrap()
}

/// Returns keys that `node` forwards, after it has opened its connections to their owners.
async fn remote_keys(node: SocketAddr) -> Vec<String> {
    let mut keys = Vec::new();
    for key in (0..60).map(|n| format!("key-{n}")) {
        let path = format!("/v1/check/closed?key={key}&cost=0&timeout_ms=10000");
        let reply = Connection::open(node).await.get(&path).await.unwrap();
        if reply.json()["source"] == "forwarded" {
            keys.push(key);
        }
    }
    keys
}

fn is_degraded_grant(reply: &Reply) -> bool {
    reply.status == 200 && reply.json()["source"] == "degraded"
}

fn is_outage(reply: &Reply, code: &str) -> bool {
    reply.status == 503 && reply.json()["code"] == code
}

fn has_timed_out(reply: &Reply) -> bool {
    is_outage(reply, "counts-unavailable") || is_outage(reply, "response-lost")
}

/// Waits until each of `keys` has had a degraded grant.
async fn wait_until_failing_open(node: SocketAddr, keys: &[String]) {
    let fail_open = async |key: &String| {
        while !is_degraded_grant(&check(node, "plenty", key, 500).await) {}
    };
    let all = join_all(keys.iter().map(fail_open));
    timeout(HANG_TIMEOUT, all).await.unwrap();
}

/// Restarts a node on a machine whose disk can hang.
async fn move_to_a_machine(cluster: &mut Cluster, index: usize) -> Machine {
    let machine = Machine::new();
    cluster.kill(index);
    cluster.restart_on(index, &machine);
    cluster.wait_balanced().await;
    machine
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_timeout_does_not_fail_open_until_the_owners_disk_has_stalled() {
    let mut cluster = Cluster::start(2, POLICIES).await;
    let machine = move_to_a_machine(&mut cluster, 1).await;
    let node = cluster.http(0);
    let keys = remote_keys(node).await;

    // The first check times out long before a sync counts as stalled.
    machine.hang_syncs();
    for node in [node, cluster.http(1)] {
        let reply = check(node, "plenty", &keys[0], 50).await;
        assert!(has_timed_out(&reply), "{reply:?}");
    }
    wait_until_failing_open(node, &keys).await;
    wait_until_failing_open(cluster.http(1), &keys).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn the_keys_of_an_only_replica_whose_writes_hang_fail_open() {
    let mut cluster = Cluster::start(2, POLICIES).await;
    let machine = move_to_a_machine(&mut cluster, 1).await;
    let keys = remote_keys(cluster.http(0)).await;
    machine.hang();
    wait_until_failing_open(cluster.http(0), &keys).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn checks_fail_open_while_the_only_other_replica_completes_no_sync() {
    let mut cluster = Cluster::start_replicated(3, 3, POLICIES).await;
    cluster.wait_in_sync().await;
    let machine = move_to_a_machine(&mut cluster, 1).await;
    cluster.wait_in_sync().await;
    cluster.kill(2);
    cluster.wait_balanced().await;
    machine.hang_syncs();
    let keys: Vec<String> = (0..30).map(|n| format!("key-{n}")).collect();
    wait_until_failing_open(cluster.http(0), &keys).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn checks_that_a_paused_owner_does_not_answer_are_lost_and_not_denied() {
    let mut cluster = Cluster::start(2, POLICIES).await;
    let node = cluster.http(0);
    let key = &remote_keys(node).await[0];
    cluster.node(1).signal("STOP");
    let closed = join_all((0..5).map(|_| check(node, "closed", key, 500)));
    let (closed, open) = tokio::join!(closed, check(node, "open", key, 500));
    for reply in closed {
        assert!(is_outage(&reply, "response-lost"), "{reply:?}");
    }
    assert!(is_degraded_grant(&open), "{open:?}");

    // No other node can take over, so checks fail once the owner is found dead.
    cluster.kill(1);
    let first = check(node, "closed", key, 10_000).await;
    assert_eq!(first.status, 503, "{first:?}");
    eventually_async("checks are no longer sent", || {
        let reply = get(node, &format!("/v1/check/closed?key={key}"), &[]);
        is_outage(&reply, "counts-unavailable") && reply.number("retry-after") == 1
    })
    .await;
    let ready = get(node, "/readyz", &[]);
    assert_eq!(ready.status, 200, "half of the keys are served: {ready:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a quiet machine (tools/test --all)"]
async fn checks_at_a_survivor_wait_for_the_failover_and_are_never_denied() {
    let mut cluster = Cluster::start_replicated(3, 3, POLICIES).await;
    cluster.wait_in_sync().await;
    let node = cluster.http(0);
    remote_keys(node).await;
    // 100 new keys a second for each kind of caller, until well after the failover.
    let mut calls = Vec::new();
    for n in 0..300 {
        if n == 20 {
            cluster.kill(1);
        }
        calls.push(tokio::spawn(async move {
            let keys = ["patient", "hasty", "open"].map(|name| format!("{name}-{n}"));
            tokio::join!(
                check(node, "closed", &keys[0], 5000),
                check(node, "closed", &keys[1], 100),
                check(node, "open", &keys[2], 100),
            )
        }));
        sleep(Duration::from_millis(10)).await;
    }
    let mut outages = 0;
    for call in calls {
        let (patient, hasty, open) = call.await.unwrap();
        assert_eq!(patient.status, 200, "{patient:?}");
        assert!(!is_degraded_grant(&patient), "{patient:?}");
        // Until a ping has gone unanswered, a timeout is an error under either policy.
        for reply in [&hasty, &open] {
            assert!(reply.status == 200 || has_timed_out(reply), "{reply:?}");
        }
        outages += usize::from(hasty.status != 200);
    }
    assert!(outages > 0, "no check met the dead owner");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_partitioned_node_is_unavailable_and_not_ready_until_it_is_reconnected() {
    let cluster = Cluster::start_replicated(3, 3, POLICIES).await;
    cluster.wait_in_sync().await;
    let node = cluster.http(2);
    let readiness = |index| get(cluster.http(index), "/readyz", &[]).status;
    let keys: Vec<String> = (0..30).map(|n| format!("key-{n}")).collect();
    cluster.isolate(2);
    eventually_async("the node is not ready", || readiness(2) == 503).await;
    // An autoscaling group would destroy a machine that failed its liveness probe too.
    assert_eq!(get(node, "/healthz", &[]).status, 200);
    for reply in join_all(keys.iter().map(|key| check(node, "closed", key, 250))).await {
        assert!(is_outage(&reply, "counts-unavailable"), "{reply:?}");
    }
    for reply in join_all(keys.iter().map(|key| check(node, "open", key, 250))).await {
        assert!(is_degraded_grant(&reply), "{reply:?}");
    }
    eventually_async("it tells callers not to wait for any key", || {
        let reply = |key| {
            get(
                node,
                &format!("/v1/check/closed?key={key}&timeout_ms=250"),
                &[],
            )
        };
        keys.iter().all(|key| reply(key).json()["lasting"] == true)
    })
    .await;
    for index in [0, 1] {
        cluster.node(index).log().wait_for("node is down").unwrap();
        assert_eq!(readiness(index), 200, "the majority stays ready");
    }

    cluster.heal();
    eventually_async("the node is ready", || readiness(2) == 200).await;
    for key in &keys {
        let path = format!("/v1/check/closed?key={key}");
        eventually_async("the key is served", || get(node, &path, &[]).status == 200).await;
    }
}

//! What callers see while an owner is paused, killed or partitioned, or a disk hangs.

use std::net::SocketAddr;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::eventually_async;
use crate::support::http::{Connection, Reply, get};
use crate::support::{Cluster, HANG_TIMEOUT, Machine, connect};

const POLICIES: &str = "\
[policy.closed]
limit = \"5/hour\"
[policy.open]
limit = \"1000000/hour\"
durability = \"fsync\"
on_failure = \"allow\"
[policy.unsynced]
limit = \"1000000/min\"
";

async fn check(node: SocketAddr, policy: &str, key: &str, timeout_ms: u32) -> Reply {
    let path = format!("/v1/check/{policy}?key={key}&timeout_ms={timeout_ms}");
    Connection::open(node).await.get(&path).await.unwrap()
}

/// Returns keys that `node` forwards, after it has opened its connections to their owners.
async fn remote_keys(node: SocketAddr) -> Vec<String> {
    let mut keys = Vec::new();
    for key in (0..40).map(|n| format!("key-{n}")) {
        let path = format!("/v1/check/closed?key={key}&cost=0");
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
        while !is_degraded_grant(&check(node, "open", key, 500).await) {}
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
async fn the_keys_of_an_only_replica_whose_syncs_or_writes_hang_fail_open() {
    let mut cluster = Cluster::start(3, POLICIES).await;
    let first = move_to_a_machine(&mut cluster, 1).await;
    let second = move_to_a_machine(&mut cluster, 2).await;
    let forwarded = remote_keys(cluster.http(0)).await;
    let own = cluster.keys_of(1, 4).await;

    first.hang_syncs();
    second.hang();
    wait_until_failing_open(cluster.http(0), &forwarded).await;
    wait_until_failing_open(cluster.http(1), &own).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn only_synced_checks_fail_open_while_one_of_the_last_two_replicas_completes_no_sync() {
    let mut cluster = Cluster::start_replicated(3, 3, POLICIES).await;
    cluster.wait_in_sync().await;
    let machine = move_to_a_machine(&mut cluster, 1).await;
    cluster.wait_in_sync().await;
    cluster.kill(2);
    cluster.wait_balanced().await;
    let own = cluster.keys_of(1, 4).await;
    let client = connect(cluster.client()).await;
    machine.hang_syncs();
    let keys: Vec<String> = (0..30).map(|n| format!("key-{n}")).collect();
    wait_until_failing_open(cluster.http(0), &keys).await;
    wait_until_failing_open(cluster.http(1), &own).await;

    // The other node cannot take over on its own, so this one must go on with what needs no sync.
    for key in &own {
        let decision = client.check("unsynced", key).await.unwrap();
        assert!(decision.allowed && !decision.is_degraded(), "{decision:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn checks_that_a_paused_or_dead_owner_does_not_answer_fail_and_are_not_denied() {
    let mut cluster = Cluster::start(2, POLICIES).await;
    let node = cluster.http(0);
    let keys = remote_keys(node).await;
    let key = &keys[0];
    cluster.node(1).signal("STOP");
    for reply in join_all((0..5).map(|_| check(node, "closed", key, 500))).await {
        assert!(has_timed_out(&reply), "{reply:?}");
    }
    wait_until_failing_open(node, &keys[..1]).await;

    // No other node can take over, so checks fail once the owner is found dead.
    cluster.kill(1);
    let path = format!("/v1/check/closed?key={key}&timeout_ms=1000");
    eventually_async("checks are no longer sent", || {
        let reply = get(node, &path, &[]);
        assert_eq!(reply.status, 503, "{reply:?}");
        is_outage(&reply, "counts-unavailable") && reply.number("retry-after") == 1
    })
    .await;
    let ready = get(node, "/readyz", &[]);
    assert_eq!(ready.status, 200, "half of the keys are served: {ready:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_partitioned_node_is_unavailable_and_not_ready_until_it_is_reconnected() {
    let cluster = Cluster::start_replicated(3, 3, POLICIES).await;
    cluster.wait_in_sync().await;
    let node = cluster.http(2);
    let readiness = |index| get(cluster.http(index), "/readyz", &[]).status;
    let mut keys = cluster.keys_of(2, 3).await;
    keys.extend(cluster.keys_of(0, 3).await);
    cluster.isolate(2);
    eventually_async("the node is not ready", || readiness(2) == 503).await;
    // An autoscaling group would destroy a machine that failed its liveness probe too.
    assert_eq!(get(node, "/healthz", &[]).status, 200);
    for reply in join_all(keys.iter().map(|key| check(node, "closed", key, 250))).await {
        assert!(is_outage(&reply, "counts-unavailable"), "{reply:?}");
    }
    wait_until_failing_open(node, &keys).await;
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
        let path = format!("/v1/check/closed?key={key}&timeout_ms=5000");
        eventually_async("the key is served", || get(node, &path, &[]).status == 200).await;
    }
}

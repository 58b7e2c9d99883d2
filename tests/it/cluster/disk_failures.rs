//! Clusters whose slots are on three nodes each, and one of whose disks hangs.

use std::net::SocketAddr;
use std::time::Duration;

use distributed_rate_limiter::client::Client;
use tokio::time::{sleep, timeout};

use super::{answered, judge, load, nothing_forgotten, policies, random};
use crate::support::asking::get;
use crate::support::{Cluster, PATIENCE, Power, now_ns};

/// A node takes no slots back before its disk has been well for so long.
const WELL_AFTER: Duration = Duration::from_secs(10);

/// A sync that takes 10 s is late, and one begins every second.
const LATE_BY_THEN: Duration = Duration::from_secs(15);

/// A cluster with these policies, all in sync, and the machine of its second node.
async fn with_a_machine(policies: &str) -> (Cluster, Power) {
    let settings = "[http]\nlisten = \"127.0.0.1:0\"\n";
    let mut cluster = Cluster::start_with(3, 3, policies, settings).await;
    cluster.in_sync().await;
    let machine = Power::new();
    cluster.lose(1);
    cluster.restart_on(1, &machine);
    cluster.settled().await;
    cluster.in_sync().await;
    (cluster, machine)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_whose_disk_hangs_is_replaced_until_it_goes_on() {
    let mut random = random("an_owner_whose_disk_hangs");
    let never_full = "[policy.written]\nlimit = \"1000000/hour\"\n";
    let (cluster, machine) = with_a_machine(&(policies() + never_full)).await;
    let client = cluster.client().connect().await.unwrap();
    let load = load(&client, &mut random);
    answered(&load, 1_500).await;
    machine.hang();
    // A grant waits for the disk, a denial would not.
    all_granted(&client, "written", &keys()).await;
    // Some come to the worker that stands still.
    for _ in 0..10 {
        says_that_it_hangs(cluster.http(1));
    }
    let metrics = get(cluster.http(1), "/metrics", &[]);
    assert!(metrics.body.contains("\nratelimit_storage_up 0"));
    let log = cluster.node(1).log();
    assert!(log.line("disk writes or syncs are very slow").is_some());
    answered(&load, 1_000).await;
    let since_ns = now_ns();
    machine.go_on();
    cluster.settled().await;
    let settled = Duration::from_nanos(now_ns() - since_ns);
    assert!(settled >= WELL_AFTER, "it took its slots back too soon");
    assert!(log.line("can take over slots again").is_some());
    cluster.in_sync().await;
    answered(&load, 1_500).await;
    let seen = judge(load).await;
    nothing_forgotten(&client, &seen).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_whose_disk_ends_no_sync_is_replaced() {
    let policies = "[policy.synced]\nlimit = \"400/10min\"\ndurability = \"fsync\"\n";
    let (cluster, machine) = with_a_machine(policies).await;
    let client = cluster.client().connect().await.unwrap();
    machine.hang_syncs();
    all_granted(&client, "synced", &keys()).await;
    says_that_it_hangs(cluster.http(1));
    machine.go_on();
    cluster.settled().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_whose_disk_ends_no_sync_goes_on_where_nobody_could_take_over() {
    let policies = "[policy.written]\nlimit = \"1000000/hour\"\n\
                    [policy.synced]\nlimit = \"1000000/hour\"\ndurability = \"fsync\"\n";
    let (mut cluster, machine) = with_a_machine(policies).await;
    // One node alone cannot take over from the one whose disk hangs.
    cluster.lose(2);
    cluster.settled().await;
    let admin = cluster.admin(1).await;
    let node = admin.ring().await.unwrap().node;
    let mut keys = Vec::new();
    for n in 0..60 {
        let key = format!("key-{n}");
        if admin.owner(&key).await.unwrap().owner == node {
            keys.push(key);
        }
    }
    let client = cluster.client().connect().await.unwrap();
    let waiting = cluster.client().connect().await.unwrap();
    machine.hang_syncs();
    let since_ns = now_ns();
    let goes_on = async {
        while Duration::from_nanos(now_ns() - since_ns) < LATE_BY_THEN {
            all_granted(&client, "written", &keys).await;
            sleep(Duration::from_millis(50)).await;
        }
    };
    let is_synced = tokio::select! {
        () = all_granted(&waiting, "synced", &keys[..1]) => true,
        () = goes_on => false,
    };
    assert!(!is_synced, "a grant has not waited for its sync");
}

/// Asks a node whether it should get requests.
fn says_that_it_hangs(http: SocketAddr) {
    let ready = get(http, "/readyz", &[]);
    let says_why = ready.body.contains("hang");
    assert!(ready.status == 503 && says_why, "{ready:?}");
}

/// So many that each node owns some.
fn keys() -> Vec<String> {
    (0..36).map(|n| format!("key-{n}")).collect()
}

/// Waits until each key is granted a permit by its counts.
async fn all_granted(client: &Client, policy: &str, keys: &[String]) {
    let all = async {
        for key in keys {
            while !(client.check(policy, key).await).is_ok_and(|it| it.allowed && !it.is_degraded())
            {
                sleep(Duration::from_millis(20)).await;
            }
        }
    };
    timeout(PATIENCE, all).await.unwrap();
}

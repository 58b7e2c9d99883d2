//! One caller floods a cluster with waiters. Nodes bound them, and the client holds the rest back.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use distributed_rate_limiter::Role;
use tokio::task::JoinSet;

use crate::support::http::{Connection, Reply, get};
use crate::support::{Cluster, HANG_TIMEOUT, eventually};

const POLICIES: &str = r#"policy.api = { limit = "100/hour", on_failure = "allow" }"#;

const FLOODER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));
const BYSTANDER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 3));

const FLOOD: usize = 100;
const MAX_PER_CALLER: usize = 10;

async fn wait(caller: IpAddr, node: SocketAddr, key: u32) -> Reply {
    let path = format!("/v1/check/api?key={key}&wait_ms=86400000&timeout_ms=60000");
    let mut connection = Connection::open_from(caller, node).await;
    connection.get(&path).await.unwrap()
}

fn until_queued(node: SocketAddr, waiters: usize) {
    let line = format!("\nratelimit_waiters_queued {waiters}.0\n");
    eventually(&format!("the node has {waiters} waiters"), || {
        get(node, "/metrics", &[]).body.contains(&line)
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_flood_of_waiters_is_bounded_and_ends_when_its_caller_hangs_up() {
    let settings =
        format!("[waiters]\nmax_per_caller = {MAX_PER_CALLER}\n[http]\nlisten = \"127.0.0.1:0\"\n");
    let cluster = Cluster::start_with(2, 1, POLICIES, &settings).await;
    let entry = cluster.http(0);
    let owner = cluster.http(1);

    let mut key = 0;
    eventually("a key of the second node is exhausted", || {
        key += 1;
        let path = format!("/v1/check/api?key={key}&cost=100&timeout_ms=60000");
        get(entry, &path, &[]).json()["source"] == "forwarded"
    });

    let mut flood: JoinSet<_> = (0..FLOOD).map(|_| wait(FLOODER, entry, key)).collect();
    for _ in MAX_PER_CALLER..FLOOD {
        let refused = flood.join_next().await.unwrap().unwrap();
        assert_eq!(refused.status, 409, "{refused:?}");
        assert_eq!(refused.json()["code"], "queue-full");
    }
    until_queued(owner, MAX_PER_CALLER);

    // The owner charges the caller, not the node that has forwarded its waiters.
    assert_eq!(wait(FLOODER, owner, key).await.status, 409);
    assert_eq!(wait(BYSTANDER, entry, key + 1).await.status, 200);
    let bystander = tokio::spawn(wait(BYSTANDER, entry, key));
    until_queued(owner, MAX_PER_CALLER + 1);

    flood.shutdown().await;
    until_queued(owner, 1);

    let admin = cluster.client().tls(cluster.credentials(Role::Admin));
    let admin = admin.timeout(HANG_TIMEOUT).connect().await.unwrap();
    admin.reset("api", &key.to_string()).await.unwrap();
    assert_eq!(bystander.await.unwrap().json()["remaining"], 99);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn the_client_holds_back_the_waiters_that_a_node_has_no_room_for() {
    const TASKS: u64 = 500;
    let policies = r#"
        policy.overall.limit = "1000/hour"
        policy.site.limit = "1/s"
    "#;
    let settings =
        format!("[waiters]\nmax_per_caller = {MAX_PER_CALLER}\n[http]\nlisten = \"127.0.0.1:0\"\n");
    let cluster = Cluster::start_with(1, 1, policies, &settings).await;
    let client = cluster.client_as_admin().await.with_timeout(HANG_TIMEOUT);
    let hour = Duration::from_secs(3600);
    client.pause("overall", "all", hour).await.unwrap();

    let mut tasks = JoinSet::new();
    for site in 0..TASKS {
        let client = client.clone();
        tasks.spawn(async move {
            let site = site.to_string();
            let checks = [("overall", "all"), ("site", site.as_str())];
            client.wait_all(checks).await.map(drop)
        });
    }
    eventually("the node has refused a waiter", || {
        let metrics = get(cluster.http(0), "/metrics", &[]).body;
        let prefix = "ratelimit_waiters_refused_total{scope=\"caller\"} ";
        let refusals = metrics.lines().find_map(|line| line.strip_prefix(prefix));
        refusals.is_some_and(|count| !count.starts_with('0'))
    });
    client.wait("site", "with-room").await.unwrap();
    assert!(tasks.try_join_next().is_none(), "a waiter has ended early");

    client.unblock("overall", "all").await.unwrap();
    for result in tasks.join_all().await {
        result.unwrap();
    }
    let usage = client.usage("overall", "all").await.unwrap();
    assert_eq!(usage.limits[0].used, TASKS);
}

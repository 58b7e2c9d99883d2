//! Atomic checks over HTTP, whose keys belong to three different nodes.

use futures_util::future::join_all;
use serde_json::json;

use crate::support::http::{Connection, get};
use crate::support::{Cluster, eventually};

/// Returns two keys for each of three nodes, which that node owns.
async fn keys_by_owner(cluster: &Cluster) -> [Vec<String>; 3] {
    [
        cluster.keys_of(0, 2).await,
        cluster.keys_of(1, 2).await,
        cluster.keys_of(2, 2).await,
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn every_key_has_counted_exactly_its_granted_requests() {
    let policies = "policy.user.limit = '5/hour'\npolicy.tenant.limit = '100000/hour'\n";
    let cluster = Cluster::start(3, policies).await;
    let keys = keys_by_owner(&cluster).await;
    let parts = [
        ("tenant", &keys[0][0]),
        ("user", &keys[1][0]),
        ("tenant", &keys[2][0]),
    ];
    let checks = parts.map(|(policy, key)| json!({ "policy": policy, "key": key }));
    let body = json!({ "checks": checks });

    let request = async |number: usize| {
        let mut connection = Connection::open(cluster.http(number % 3)).await;
        connection.post("/v1/check", &body).await.unwrap().status
    };
    let mut statuses = join_all((0..30).map(request)).await;
    statuses.sort_unstable();
    assert_eq!(statuses[..5], [200; 5]);
    assert_eq!(statuses[5..], [429; 25]);

    for (policy, key) in parts {
        let path = format!("/v1/keys/{policy}/{key}");
        eventually("the denied requests are rolled back", || {
            get(cluster.http(0), &path, &[]).json()["limits"][0]["used"] == 5
        });
    }
}

/// The first key is granted, and rolled back because the others are slow to fail open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --slow cluster)"]
async fn a_waiter_that_fails_open_still_counts_the_key_whose_owner_is_up() {
    let policies = r#"policy.tenant = { limit = "100000/hour", on_failure = "allow" }"#;
    let mut cluster = Cluster::start(3, policies).await;
    let keys = keys_by_owner(&cluster).await;
    let mut connection = Connection::open(cluster.http(0)).await;
    cluster.kill(1);
    cluster.node(2).signal("STOP");

    for (round, path) in ["/v1/check", "/v1/reservations"].into_iter().enumerate() {
        let check = |keys: &Vec<String>| json!({ "policy": "tenant", "key": keys[round] });
        let body = json!({ "checks": keys.each_ref().map(check), "wait_ms": 200 });
        let path = format!("{path}?timeout_ms=3000");
        let reply = connection.post(&path, &body).await.unwrap();
        assert!(matches!(reply.status, 200 | 201), "{reply:?}");

        let usage = format!("/v1/keys/tenant/{}", keys[0][round]);
        let usage = connection.get(&usage).await.unwrap().json();
        assert_eq!(usage["limits"][0]["used"], 1, "{reply:?}");
    }
}

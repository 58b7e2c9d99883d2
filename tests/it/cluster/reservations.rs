//! Reservations over HTTP outlive the node that made them.

use serde_json::json;

use crate::support::Cluster;
use crate::support::http::Connection;

const POLICIES: &str = "[policy.tokens]\nlimit = \"1000/hour\"\n";

/// Finds a key whose decisions at `node` have this source.
async fn key_with_source(node: &mut Connection, source: &str) -> String {
    for n in 0..1000 {
        let path = format!("/v1/check/tokens?key=key-{n}&cost=0");
        if node.get(&path).await.unwrap().json()["source"] == source {
            return format!("key-{n}");
        }
    }
    unreachable!("no key has the source {source}");
}

async fn used(node: &mut Connection, keys: &[String]) -> Vec<u64> {
    let mut used = Vec::new();
    for key in keys {
        let path = format!("/v1/keys/tokens/{key}");
        let reply = node.get(&path).await.unwrap();
        assert_eq!(reply.status, 200, "{reply:?}");
        used.push(reply.json()["limits"][0]["used"].as_u64().unwrap());
    }
    used
}

async fn settle(node: &mut Connection, token: &str, costs: [u64; 2]) -> u16 {
    let path = format!("/v1/reservations/{token}/settle");
    let reply = node.post(&path, &json!({"costs": costs})).await;
    reply.unwrap().status
}

async fn assert_unknown(node: &mut Connection, token: &str) {
    assert_eq!(settle(node, token, [0, 0]).await, 404, "{token}");
    let cancel = format!("DELETE /v1/reservations/{token}");
    let reply = node.send(&cancel, &[], "").await.unwrap();
    assert_eq!(reply.json()["code"], "unknown-reservation", "{token}");
}

#[tokio::test]
#[ignore = "takes long (tools/test --all)"]
async fn a_reservation_is_settled_exactly_once_at_another_node_after_its_owner_is_killed() {
    let mut cluster = Cluster::start_replicated(3, 3, POLICIES).await;
    cluster.wait_in_sync().await;
    let mut owner = Connection::open(cluster.http(0)).await;
    let mut second = Connection::open(cluster.http(1)).await;
    let mut third = Connection::open(cluster.http(2)).await;
    let keys = [
        key_with_source(&mut owner, "owner").await,
        key_with_source(&mut owner, "forwarded").await,
    ];
    let checks = keys
        .each_ref()
        .map(|key| json!({"policy": "tokens", "key": key, "cost": 600}));
    let request = json!({"checks": checks, "ttl_ms": 3_600_000, "id": "call-1"});
    let path = "/v1/reservations";
    let reserved = owner.post(path, &request).await.unwrap();
    assert_eq!(reserved.status, 201, "{reserved:?}");
    let token = reserved.json()["reservation"].as_str().unwrap().to_owned();

    cluster.kill(0);
    assert_eq!(used(&mut second, &keys).await, [600, 600]);
    // A client that never got the response repeats its request at another node.
    let repeated = third.post(path, &request).await.unwrap();
    assert_eq!(repeated.json()["reservation"], token, "{repeated:?}");
    assert_eq!(used(&mut third, &keys).await, [600, 600]);

    assert_eq!(settle(&mut second, &token, [250, 700]).await, 204);
    for node in [&mut second, &mut third] {
        assert_unknown(node, &token).await;
        assert_eq!(used(node, &keys).await, [250, 700]);
    }
}

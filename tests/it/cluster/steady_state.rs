//! Clusters without faults or membership changes.

use super::policies;
use crate::support::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_different_nodes_share_one_count() {
    let cluster = Cluster::start(3, &policies()).await;
    let mut granted = 0;
    let mut clients = Vec::new();
    for index in 0..3 {
        clients.push(
            cluster
                .client_with_endpoints(&[index])
                .connect()
                .await
                .unwrap(),
        );
    }
    for round in 0..500 {
        let decision = clients[round % 3].check("long", "shared").await.unwrap();
        granted += u64::from(decision.allowed);
    }
    assert_eq!(granted, 400);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_key_can_be_inspected_through_any_node() {
    let cluster = Cluster::start(3, &policies()).await;
    let client = cluster.client().connect().await.unwrap();
    for n in 0..10 {
        let key = format!("key-{n}");
        let _decision = client.check("long", &key).await.unwrap();
        let (code, printed) = cluster.ctl(n % 3, &["inspect", "long", &key, "-o", "json"]);
        assert_eq!(code, Some(0), "{printed}");
        let inspection: serde_json::Value = serde_json::from_str(&printed).unwrap();
        assert_eq!(inspection["limits"][0]["used"], 1, "{printed}");
    }
}

//! Clusters without faults or membership changes.

use super::connect;
use crate::support::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_share_one_count_and_each_can_inspect_it() {
    let cluster = Cluster::start(3, "[policy.api]\nlimit = \"5/hour\"\n").await;
    let mut allowed = Vec::new();
    for index in 0..3 {
        let client = connect(cluster.client_with_endpoints(&[index])).await;
        for _ in 0..2 {
            allowed.push(client.check("api", "shared").await.unwrap().allowed);
        }
    }
    assert_eq!(allowed, [true, true, true, true, true, false]);

    for index in 0..3 {
        let (code, printed) = cluster.ctl(index, &["inspect", "api", "shared", "-o", "json"]);
        assert_eq!(code, Some(0), "{printed}");
        let inspection: serde_json::Value = serde_json::from_str(&printed).unwrap();
        assert_eq!(inspection["limits"][0]["used"], 5, "{printed}");
    }
}

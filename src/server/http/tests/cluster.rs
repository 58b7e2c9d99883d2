//! The console's files and `GET /v1/cluster`.

use futures_util::future::join_all;
use serde_json::json;

use super::*;

#[tokio::test]
async fn console_files_may_load_nothing_from_elsewhere() {
    let server = TestServer::start().await;
    for (path, content_type) in [
        ("/", "text/html"),
        ("/console.css", "text/css"),
        ("/console.js", "text/javascript"),
    ] {
        let file = server.request(&bodiless(&format!("GET {path}"), &[])).await;
        assert_eq!(file.status, 200, "{path}");
        let actual = file.header("content-type").unwrap();
        assert!(actual.starts_with(content_type), "{path}: {actual}");
        let policy = file.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'none';"), "{policy}");
        assert!(!policy.contains("unsafe"), "{policy}");
    }
}

#[tokio::test]
async fn a_single_node_describes_itself_and_its_policies() {
    let node = TestNode::start("policy.api.limit = \"4/hour\"");
    let view = node.send("GET /v1/cluster", &[]).await.json();
    assert_eq!(view["health"]["state"], "healthy", "{view}");
    assert_eq!(view["health"]["action"], Value::Null);
    let own = &view["nodes"][0];
    assert_eq!((&own["id"], &own["slots"]), (&view["node"], &json!(4096)));
    assert_eq!(view["history"]["missing_nodes"], json!([]));
    assert_eq!(view["policy_count"], 1);
    let policy = &view["policies"][0];
    assert_eq!(policy["name"], "api");
    assert_eq!(policy["limits"].as_array().unwrap().len(), 1);

    let detail = node.send("GET /v1/cluster/policies/api", &[]).await.json();
    assert_eq!(detail["limits"], policy["limits"]);
    assert_eq!(detail["points"][0]["allowed"], json!(0.0));
    let inline = node
        .send("GET /v1/cluster/policies/%28inline%29", &[])
        .await;
    assert_eq!(inline.status, 200);
    let unknown = node.send("GET /v1/cluster/policies/apy", &[]).await;
    assert_eq!(unknown.json()["code"], "unknown-policy");
}

#[tokio::test]
async fn a_policy_lists_its_tiers_and_keeps_shadow_limits_apart() {
    let node = TestNode::start(
        r#"
        [policy.api]
        limits = ["100/min", "30/min shadow"]
        tier.pro = ["600/min", "200/min shadow"]
        tier.free = "10/min"
        "#,
    );
    let detail = node.send("GET /v1/cluster/policies/api", &[]).await.json();
    assert_eq!(detail["limits"], json!(["100/min"]));
    assert_eq!(detail["shadow_limits"], json!(["30/min"]));
    let tiers = json!([
        {"name": "free", "limits": ["10/min"], "shadow_limits": []},
        {"name": "pro", "limits": ["600/min"], "shadow_limits": ["200/min"]},
    ]);
    assert_eq!(detail["tiers"], tiers);
    assert_eq!(detail["points"][0]["shadow_denied"], json!(0.0));

    let view = node.send("GET /v1/cluster", &[]).await.json();
    assert_eq!(view["policies"][0]["shadow_limits"], json!(["30/min"]));
}

#[tokio::test]
async fn a_flood_of_requests_shares_its_polls() {
    let server = TestServer::start().await;
    let permits = &server.backend.status_permits;
    let before = permits.available_permits();
    let request = bodiless("GET /v1/cluster", &[]);
    for _ in 0..50 {
        for reply in join_all((0..4).map(|_| server.request(&request))).await {
            assert_eq!(reply.status, 200);
        }
    }
    // Each poll queries the status once, and so does the readiness watcher every second.
    assert!(before - permits.available_permits() < 50);
}

//! What a cluster reports about its recent traffic.

use futures_util::future::join_all;
use serde_json::Value;

use super::connect;
use crate::support::Cluster;
use crate::support::http::Connection;

const POLICIES: &str = "\
[policy.api]
limit = \"1/hour\"
[policy.login]
limit = \"5/hour\"
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn hot_finds_fifty_denied_logins_among_other_denied_traffic() {
    let cluster = Cluster::start(2, POLICIES).await;
    let client = connect(cluster.client_with_endpoints(&[0])).await;
    let mut http = Connection::open(cluster.http(0)).await;
    // More keys than the list holds, each denied more often than the login.
    let keys: Vec<String> = (0..60).map(|n| format!("key-{}", n % 30)).collect();
    for _ in 0..55 {
        let results = join_all(keys.iter().map(async |key| client.check("api", key).await)).await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
        let login = http.get("/v1/check/login?key=alice").await;
        assert!(matches!(login.unwrap().status, 200 | 429));
    }
    for _ in 0..8 {
        drop(client.reserve("login", "bob", 1).await);
    }

    let (code, output) = cluster.ctl(1, &["debug", "hot", "-o", "json"]);
    assert_eq!(code, Some(0), "{output}");
    let hot: Value = serde_json::from_str(&output).unwrap();
    let denied = hot["denied"].as_array().unwrap();
    let logins = denied.iter().filter(|entry| entry["policy"] == "login");
    let logins: Vec<_> = logins
        .map(|entry| (entry["key"].as_str(), entry["count"].as_u64()))
        .collect();
    let expected = [(Some("alice"), Some(50)), (Some("bob"), Some(3))];
    assert_eq!((denied.len(), &logins[..]), (10, &expected[..]), "{hot}");
}

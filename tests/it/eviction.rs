//! Keys that do not fit in memory are evicted and read back without losing counts.

use std::net::Ipv4Addr;

use distributed_rate_limiter::{Check, Client};
use serde_json::json;

use crate::support::http::send;
use crate::support::{MAX_IN_FLIGHT, Node, Sandbox, connect, field, free_address};

const POLICIES: &str = "[policy.api]\nlimit = \"1/hour\"\n";

/// Only a quarter of the keys fit.
const SETTINGS: &str = "\
[table]
max_keys = 1000
[log]
format = \"json\"
";

const KEYS: usize = 4000;

/// Checks every key and returns the number allowed. No check may fail while states are evicted.
async fn count_allowed(client: &Client, keys: &[String]) -> usize {
    let mut allowed = 0;
    for keys in keys.chunks(MAX_IN_FLIGHT) {
        let results = client
            .check_batch(keys.iter().map(|key| Check::new("api", key)))
            .await;
        allowed += results
            .into_iter()
            .filter(|result| result.as_ref().unwrap().allowed)
            .count();
    }
    allowed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn evicted_keys_keep_their_counts() {
    let sandbox = Sandbox::new(POLICIES);
    sandbox.write_settings(SETTINGS);
    let node = sandbox.start();
    let client = connect(sandbox.client(&node)).await;
    let keys: Vec<String> = (0..KEYS).map(|n| format!("user-{n}")).collect();
    assert_eq!(count_allowed(&client, &keys).await, KEYS);
    for _ in 0..2 {
        assert_eq!(count_allowed(&client, &keys).await, 0);
    }
    let status = sandbox.admin(&node).await.status().await.unwrap();
    // Concurrent inserts into different stripes can overshoot the limit slightly.
    assert!(status.evictions > 0 && status.keys < 1010, "{status:?}");
    // Commands also load evicted states.
    let operator = sandbox.client_as_admin(&node).await;
    operator.reset("api", &keys[0]).await.unwrap();
    assert!(client.check("api", &keys[0]).await.unwrap().allowed);
    assert!(!client.check("api", &keys[0]).await.unwrap().allowed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn concurrent_reads_into_a_tiny_table_are_all_decided() {
    let sandbox = Sandbox::new(POLICIES);
    sandbox.write_settings(&SETTINGS.replace("1000", "16"));
    let mut command = sandbox.command(free_address(Ipv4Addr::LOCALHOST.into()));
    command.args(["--http", "127.0.0.1:0"]);
    let node = Node::start(command);
    let line = node.log().wait_for("serving HTTP").unwrap();
    let http = field(&line, "address").parse().unwrap();
    let client = connect(sandbox.client(&node)).await;
    let keys: Vec<String> = (0..1000).map(|n| format!("user-{n}")).collect();
    assert_eq!(count_allowed(&client, &keys).await, keys.len());

    // Unlike the client, HTTP does not retry.
    let passes = [keys.chunks(MAX_IN_FLIGHT), keys.chunks(MAX_IN_FLIGHT)];
    for keys in passes.into_iter().flatten() {
        let checks = keys
            .iter()
            .map(|key| json!({"checks": [{"policy": "api", "key": key}]}));
        let batch = json!({"requests": checks.collect::<Vec<_>>()}).to_string();
        let headers = ["content-type: application/json"];
        let reply = send(http, "POST /v1/batch", &headers, &batch);
        for result in reply.json()["results"].as_array().unwrap() {
            assert_eq!(result["allowed"], false, "{result}");
        }
    }
}

//! Looking up a key's recent denials, while the nodes that have decided them come and go.

use std::collections::BTreeMap;
use std::time::Duration;

use distributed_rate_limiter::admin::{Admin, NodeCommand};
use ratelimit_engine::clock::wall_now_ms;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::support::http::{get, send};
use crate::support::{CONVERGENCE_TIMEOUT, Cluster, eventually};

const POLICIES: &str = "policy.api.limits = [\"2/hour\", \"100/day\"]";

const TOKEN: &str = "0123456789abcdef";
const ADMIN: &str = "Authorization: Bearer 0123456789abcdef";

/// Checks the key through `node` until it has been denied `times` times.
fn deny(cluster: &Cluster, node: usize, times: usize) {
    let path = "/v1/check/api?key=alice";
    for _ in 0..times {
        eventually("the key is denied", || {
            get(cluster.http(node), path, &[ADMIN]).status == 429
        });
    }
}

fn inspect(cluster: &Cluster, node: usize) -> Value {
    let (_, printed) = cluster.ctl(node, &["inspect", "api", "alice", "-o", "json"]);
    serde_json::from_str(printed.lines().next().unwrap()).expect(&printed)
}

fn owner(cluster: &Cluster, node: usize) -> usize {
    let address = &inspect(cluster, node)["owner_address"];
    let is_owner = |&index: &usize| *address == cluster.address(index).to_string();
    cluster.running().into_iter().find(is_owner).unwrap()
}

/// Looks the key up over HTTP, once exactly the `missing` nodes do not answer.
fn look_up(cluster: &Cluster, node: usize, missing: &[usize]) -> Value {
    let address = |&index: &usize| cluster.address(index).to_string();
    let missing: Vec<_> = missing.iter().map(address).collect();
    let mut body = Value::Null;
    eventually("the running nodes answer", || {
        body = get(cluster.http(node), "/v1/denials/api/alice", &[ADMIN]).json();
        body["missing_nodes"] == json!(missing)
    });
    body
}

/// The counts by limit or by type of block, summed over the minutes.
fn totals(recent: &Value) -> Vec<(&str, u64)> {
    let mut totals = BTreeMap::new();
    for row in recent["denials"].as_array().unwrap() {
        let cause = &row["cause"];
        let name = cause.get("limit").unwrap_or_else(|| &cause["type"]);
        *totals.entry(name.as_str().unwrap()).or_default() += row["count"].as_u64().unwrap();
    }
    totals.into_iter().collect()
}

fn complete_since(recent: &Value) -> u64 {
    recent["complete_since_ms"].as_u64().expect("a time")
}

async fn wait_until(admin: &Admin, holds: impl AsyncFn(&Admin) -> bool) {
    let poll = async {
        while !holds(admin).await {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(CONVERGENCE_TIMEOUT, poll).await.unwrap();
}

/// What rounding two clocks to milliseconds can lose.
const ROUNDING_MS: u64 = 5;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn denials_are_found_through_any_node_and_a_lost_record_is_admitted() {
    let token_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&token_file, TOKEN).unwrap();
    let token_path = token_file.path().display();
    let settings = format!("[http]\nlisten = '127.0.0.1:0'\ntoken_file = '{token_path}'\n");
    let mut cluster = Cluster::start_with(3, 1, POLICIES, &settings).await;
    let first_owner = owner(&cluster, 0);
    let other = (first_owner + 1) % 3;
    let before_denials = wall_now_ms();
    deny(&cluster, other, 10);

    // The key moves, and its new owner denies it for another reason.
    let admin = cluster.admin(first_owner).await;
    admin.node_command(NodeCommand::Drain).await.unwrap();
    wait_until(&admin, async |admin| {
        admin.ring().await.unwrap().owned() == 0
    })
    .await;
    let path = "PUT /v1/overrides/api/alice";
    let headers = [ADMIN, "Content-Type: application/json"];
    let blocked = send(
        cluster.http(other),
        path,
        &headers,
        r#"{"limits": ["blocked"]}"#,
    );
    assert_eq!(blocked.status, 200, "{blocked:?}");
    deny(&cluster, other, 3);

    let both = [("2/hour", 10), ("admin_block", 3)];
    let recent = look_up(&cluster, other, &[]);
    assert_eq!(totals(&recent), both, "{recent}");
    assert_eq!(recent["estimated"], false);
    let minute_ms = recent["denials"][0]["minute_ms"].as_u64().unwrap();
    assert!(minute_ms.is_multiple_of(60_000) && minute_ms + 60_000 > before_denials);
    assert!(recent["complete_since_ms"].is_u64(), "{recent}");
    assert_eq!(totals(&inspect(&cluster, other)["recent_denials"]), both);

    cluster.kill(first_owner);
    let recent = look_up(&cluster, other, &[first_owner]);
    assert_eq!(totals(&recent), [("admin_block", 3)]);
    assert_eq!(recent["complete_since_ms"], Value::Null);

    let before_restart = wall_now_ms();
    cluster.restart(first_owner);
    let recent = look_up(&cluster, other, &[]);
    assert_eq!(totals(&recent), [("admin_block", 3)]);
    assert!(complete_since(&recent) + ROUNDING_MS >= before_restart);

    // The remaining nodes have run all along, but cannot know what the one that leaves has decided.
    let before_leaving = wall_now_ms();
    let admin = cluster.admin(first_owner).await;
    admin.node_command(NodeCommand::Leave).await.unwrap();
    for remaining in (0..3).filter(|&node| node != first_owner) {
        let admin = cluster.admin(remaining).await;
        let has_noticed = async |admin: &Admin| {
            let report = admin.denials("api", "alice").await.unwrap();
            report.members == 2
        };
        wait_until(&admin, has_noticed).await;
    }
    cluster.kill(first_owner);
    let recent = look_up(&cluster, other, &[]);
    assert!(complete_since(&recent) + ROUNDING_MS >= before_leaving);
}

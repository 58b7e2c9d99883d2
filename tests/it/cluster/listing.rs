//! Listings of a replicated cluster whose keys do not fit in memory.

use distributed_rate_limiter::admin::RingStatus;
use distributed_rate_limiter::listing::{Cursor, OverrideFilter, UsageFilter};
use distributed_rate_limiter::{Client, KeyOverride};
use futures_util::stream::{self, StreamExt};
use serde_json::Value;

use super::connect;
use crate::support::{Cluster, until_available};

const POLICIES: &str = r#"
[policy.plan]
limit = "100/day"
store_keys = true
tier.pro = "1000/day"
"#;

const HOSTILE_KEY: &str = "=1+1,\"x\"\n";

/// Returns the keys from `cursor` on.
async fn list_from(admin: &Client, mut cursor: Option<Cursor>) -> Vec<String> {
    let filter = UsageFilter::new("plan");
    let mut keys = Vec::new();
    loop {
        let page = until_available(async || admin.list_usage(&filter, cursor.clone()).await).await;
        keys.extend(page.entries.into_iter().map(|entry| entry.key));
        cursor = page.next;
        if cursor.is_none() {
            return keys;
        }
    }
}

async fn assert_overrides_take_few_requests(admin: &Client) {
    let filter = OverrideFilter::default();
    let mut keys = Vec::new();
    let mut cursor = None;
    // One per node, and some to spare for slots that move on a busy machine.
    for _ in 0..30 {
        let page =
            until_available(async || admin.list_overrides(&filter, cursor.clone()).await).await;
        keys.extend(page.entries.into_iter().map(|entry| entry.key));
        cursor = page.next;
        if cursor.is_none() {
            break;
        }
    }
    assert!(cursor.is_none(), "too many pages");
    assert_eq!(keys, ["paying"]);
}

fn assert_cli_lists_the_fullest_keys(cluster: &Cluster) {
    let list = |format| {
        let (code, printed) = cluster.ctl(1, &["usage", "plan", "--above", "80%", "-o", format]);
        assert_eq!(code, Some(0), "{printed}");
        printed
    };
    let json: Value = serde_json::from_str(&list("json")).unwrap();
    assert_eq!(json["keys"][0]["key"], HOSTILE_KEY);
    assert_eq!(json["keys"][1]["share"], 0.8);

    let table = list("table");
    assert_eq!(table.lines().count(), 3, "{table}");
    assert!(table.contains("95.0 %"), "{table}");

    // Without the last three columns, of which two depend on the time.
    let csv = list("csv");
    let rows: Vec<_> = csv
        .lines()
        .map(|line| line.rsplitn(4, ',').last().unwrap())
        .collect();
    let expected = [
        "policy,key,tier,type,window_ms,limit,used,remaining,share",
        r#"plan,"'=1+1,""x""\n",,sliding_window,86400000,100,95,5,0.95"#,
        "plan,paying,pro,sliding_window,86400000,1000,800,200,0.8",
    ];
    assert_eq!(rows, expected);

    for misuse in [
        "usage plan k -o csv",
        "usage plan k --above 1%",
        "usage plan --set 1=0",
    ] {
        let arguments: Vec<_> = misuse.split(' ').collect();
        assert_eq!(cluster.ctl(1, &arguments).0, Some(2), "{misuse}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn every_key_is_listed_once_across_eviction_and_a_failover() {
    let mut cluster = Cluster::start_with(3, 3, POLICIES, "[table]\nmax_keys = 100\n").await;
    cluster.wait_in_sync().await;
    let admin = &cluster.client_as_admin().await;
    let client = &connect(cluster.client()).await;
    let mut keys: Vec<_> = (0..600).map(|n| format!("customer-{n}")).collect();
    stream::iter(&keys)
        .for_each_concurrent(100, |key| async move {
            let decision = until_available(async || client.check("plan", key).await).await;
            assert!(decision.allowed);
        })
        .await;
    let pro = KeyOverride::tier("pro");
    until_available(async || admin.set_override("plan", "paying", pro.clone()).await).await;
    for (key, used) in [(HOSTILE_KEY, 95), ("paying", 800)] {
        let used = [Some(used)];
        until_available(async || admin.set_usage("plan", key, &used).literal(true).await).await;
        keys.push(key.to_owned());
    }
    keys.sort();
    let have_evicted = |views: &[RingStatus]| views.iter().all(|view| view.load.keys < 300);
    cluster.wait_until("evicting", have_evicted).await;

    assert_overrides_take_few_requests(admin).await;
    assert_cli_lists_the_fullest_keys(&cluster);

    let filter = UsageFilter::new("plan");
    let first = until_available(async || admin.list_usage(&filter, None).await).await;
    cluster.kill(0);
    let mut listed = list_from(admin, first.next).await;
    listed.extend(first.entries.into_iter().map(|entry| entry.key));
    listed.sort();
    assert_eq!(listed, keys, "during a failover");
}

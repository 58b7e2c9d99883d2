//! Undoing an edit of the policy file gives no key a fresh limit.

use std::fs;

use distributed_rate_limiter::Client;
use tokio::time::{Duration, sleep};

use crate::support::{HANG_TIMEOUT, Sandbox};

/// Saves the file, and waits until the node has applied it.
async fn save(sandbox: &Sandbox, client: &Client, limits: &str, marker: u64) {
    let file = format!("policy.api.limits = [{limits}]\npolicy.marker.limit = '{marker}/s'\n");
    fs::write(sandbox.policies(), file).unwrap();
    let applied = async {
        while client.peek("marker", "any").await.unwrap().limit != marker {
            sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(HANG_TIMEOUT, applied).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_window_that_was_shortened_removed_or_put_in_shadow_keeps_its_counts() {
    const RIGHT: &str = "'10/day'";
    let sandbox = Sandbox::new("policy.api.limit = '10/day'\npolicy.marker.limit = '1/s'\n");
    let mut node = sandbox.start();
    let mut marker = 2..;
    for typo in ["'10/50ms'", "'99/50ms'", "'99/50ms', '10/day shadow'"] {
        let client = sandbox.client_as_admin(&node).await;
        assert!(client.check("api", typo).cost(10).await.unwrap().allowed);
        save(&sandbox, &client, typo, marker.next().unwrap()).await;
        sleep(Duration::from_millis(60)).await;
        assert!(client.check("api", typo).await.unwrap().allowed, "{typo}");

        node.kill();
        node = sandbox.start_at(node.address());
        let client = sandbox.client_as_admin(&node).await;
        save(&sandbox, &client, RIGHT, marker.next().unwrap()).await;
        assert!(!client.check("api", typo).await.unwrap().allowed, "{typo}");
    }
}

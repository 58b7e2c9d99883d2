//! More keys than fit in memory, over the network: evicted ones are read again, and none is forgotten.

use distributed_rate_limiter::client::{Check, Client};

use crate::support::{Home, PATIENCE};

const POLICIES: &str = "[policy.api]\nlimit = \"1/hour\"\n";

/// Room for a part of the keys only.
const SETTINGS: &str = "\
[table]
max_keys = 1000
[log]
format = \"json\"
";

const KEYS: usize = 4000;

/// Asks for every key; how many passed. None is turned away, however many states wait to be saved.
async fn pass(client: &Client, keys: &[String]) -> usize {
    let mut passed = 0;
    for keys in keys.chunks(100) {
        let answers = client
            .check_batch(keys.iter().map(|key| Check::new("api", key)))
            .await;
        passed += answers
            .into_iter()
            .filter(|answer| answer.as_ref().unwrap().allowed)
            .count();
    }
    passed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn keys_beyond_the_memory_are_each_granted_once() {
    let home = Home::new(POLICIES);
    home.set(SETTINGS);
    let node = home.start();
    let client = home.client(&node).timeout(PATIENCE).connect();
    let client = client.await.unwrap();
    let keys: Vec<String> = (0..KEYS).map(|n| format!("user-{n}")).collect();
    assert_eq!(pass(&client, &keys).await, KEYS);
    for _ in 0..2 {
        assert_eq!(pass(&client, &keys).await, 0);
    }
    let status = home.admin(&node).await.status().await.unwrap();
    // Threads that add keys to different parts of the table at the same moment may share the last place.
    assert!(status.evictions > 0 && status.keys < 1010, "{status:?}");
    // A command is read for too.
    client.reset("api", &keys[0]).await.unwrap();
    assert!(client.check("api", &keys[0]).await.unwrap().allowed);
    assert!(!client.check("api", &keys[0]).await.unwrap().allowed);
}

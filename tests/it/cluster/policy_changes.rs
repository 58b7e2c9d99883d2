//! Concurrent changes of the policies at different nodes.

use std::net::SocketAddr;
use std::sync::Barrier;

use crate::support::http::{Reply, get, send};
use crate::support::{Cluster, eventually};

const TOKEN: &str = "0123456789abcdef0123456789abcdef";

fn authorization() -> String {
    format!("Authorization: Bearer {TOKEN}")
}

fn file(permits: u64) -> String {
    format!("policy.api.limit = \"{permits}/hour\"\n")
}

/// Sends two changes with the same `If-Match` at once, and returns the responses.
fn race(changes: &[(SocketAddr, String); 2], tag: &str) -> [Reply; 2] {
    let start = Barrier::new(2);
    let put = |(node, text): &(SocketAddr, String)| {
        let if_match = format!("If-Match: {tag}");
        start.wait();
        send(
            *node,
            "PUT /v1/policies",
            &[&authorization(), &if_match],
            text,
        )
    };
    std::thread::scope(|scope| {
        let other = scope.spawn(|| put(&changes[1]));
        [put(&changes[0]), other.join().unwrap()]
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn one_of_two_changes_with_the_same_tag_succeeds_and_is_kept() {
    let token_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&token_file, TOKEN).unwrap();
    let settings = format!(
        "[http]\nlisten = \"127.0.0.1:0\"\ntoken_file = \"{}\"\n",
        token_file.path().display()
    );
    let mut cluster = Cluster::start_with(3, 3, &file(1), &settings).await;
    cluster.wait_in_sync().await;

    let mut applied = Vec::new();
    for round in 1..=60 {
        let change = |index: u8| {
            let node = cluster.http(usize::from(round + index) % 3);
            (node, file(u64::from(2 * round + index)))
        };
        let changes = [change(0), change(1)];
        let seen = get(changes[0].0, "/v1/policies", &[&authorization()]);
        let mut replies = race(&changes, seen.header("etag").unwrap());
        replies.sort_by_key(|reply| reply.status);
        match replies.each_ref().map(|reply| reply.status) {
            [200, 412] => {
                let [winner, _] = replies;
                applied.push(winner);
            }
            // An overloaded machine can cause a failover, and leave the next tag out of date.
            [_, 503] | [412, 412] => {}
            _ => panic!("{replies:?}"),
        }
        if applied.len() == 6 {
            break;
        }
    }
    assert_eq!(applied.len(), 6);

    // Any two nodes have every version.
    (0..3).for_each(|index| cluster.kill(index));
    (1..3).for_each(|index| cluster.spawn(index));
    (1..3).for_each(|index| cluster.node_mut(index).wait_serving());
    for node in [cluster.http(1), cluster.http(2)] {
        let has =
            |path: &str, reply: &Reply| get(node, path, &[&authorization()]).body == reply.body;
        eventually("the last change is active", || {
            has("/v1/policies", &applied[5])
        });
        for reply in &applied {
            let tag = reply.header("etag").unwrap().trim_matches('"');
            let path = format!("/v1/policies/history/{}", tag.split_once('-').unwrap().0);
            eventually("the version is in the history", || has(&path, reply));
        }
    }
}

//! Removals that would lose data, and a node that was removed and comes back.

use std::fs;
use std::path::Path;
use std::time::Duration;

use distributed_rate_limiter::admin::NodeCommand;
use distributed_rate_limiter::{Routing, Source};

use super::{SHORT_TIMEOUT, connect, policies};
use crate::support::{Cluster, eventually, until_available};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_removed_node_stops_granting_once_it_learns_of_the_removal() {
    let mut cluster = Cluster::start(3, &policies()).await;
    let gone = cluster.admin(2).await.ring().await.unwrap().node;
    let own = cluster.keys_of(2, 5).await;
    cluster.kill(2);
    let admin = cluster.admin(0).await;
    // The command is rejected until node 0 considers the node down.
    let remove = NodeCommand::Remove { node: gone };
    while let Err(refused) = admin.node_command(remove).await {
        let reason = refused.to_string();
        assert!(reason.contains("once it is down"), "{reason}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let ring = admin.ring().await.unwrap();
    let state = ring.nodes.iter().find(|node| node.node == gone);
    assert_eq!(state.unwrap().state.as_str(), "removed");
    cluster.wait_balanced().await;

    // While it is partitioned, the removed node still serves its old slots. This is why the
    // operator must make sure that it is stopped.
    cluster.isolate(2);
    cluster.restart(2);
    // Send every check to the removed node.
    let builder = cluster.client_with_endpoints(&[2]).timeout(SHORT_TIMEOUT);
    let client = connect(builder.routing(Routing::Endpoints)).await;
    for key in &own {
        let decision = until_available(async || client.check("long", key).await).await;
        assert_eq!(decision.source, Source::Owner, "{key}");
    }

    cluster.heal();
    // The log is no guide, because it also quotes the peers that refuse a forwarded check.
    let removed = cluster.admin(2).await;
    let reason = loop {
        if let Some(reason) = removed.status().await.unwrap().removed_from_cluster {
            break reason;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    assert!(
        reason.contains("was removed from the cluster; stop it"),
        "{reason}"
    );
    let checks = own.iter().map(|key| ("long", key.as_str()));
    for (key, result) in own.iter().zip(client.check_batch(checks).await) {
        // No node with the counts is reachable, so `on_failure` applies.
        let result = result.unwrap_err();
        assert!(
            result.is_counting_failure() && !result.may_have_counted(),
            "{key}: {result:?}"
        );
    }

    // The removal is stored, so the node refuses to start again.
    cluster.kill(2);
    cluster.spawn(2);
    let node = cluster.node_mut(2);
    assert_eq!(node.wait(), Some(1), "{}", node.log().snapshot());
    eventually("the node logs the reason", || {
        node.log()
            .snapshot()
            .contains("was removed from the cluster; stop it")
    });
    cluster.kill(2);
    cluster.wait_balanced().await;

    empty_but_for_certs(&cluster.data(2));
    cluster.restart(2);
    let new = cluster.admin(2).await.ring().await.unwrap().node;
    assert_ne!(new, gone, "the node must have a new ID");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes long (tools/test --all)"]
async fn a_removal_that_can_lose_data_has_to_be_forced() {
    // Two nodes keep one copy of each slot, although three are wanted.
    for (nodes, is_refused) in [(2, true), (3, false)] {
        let mut cluster = Cluster::start_replicated(nodes, 3, &policies()).await;
        if !is_refused {
            cluster.wait_in_sync().await;
        }

        let address = cluster.address(1).to_string();
        cluster.kill(1);
        let mut result = (None, String::new());
        eventually("the node is known to be down", || {
            result = cluster.ctl(0, &["node", "remove", &address, "--yes"]);
            result.0 == Some(0) || result.1.contains("--accept-data-loss")
        });
        assert_eq!(result.0 != Some(0), is_refused, "{}", result.1);

        let ring = cluster.admin(0).await.ring().await.unwrap();
        let mut members = ring.nodes.iter();
        let is_removed = members.any(|node| node.state.as_str() == "removed");
        assert_eq!(is_removed, !is_refused, "{ring:?}");
    }
}

/// Deletes everything in a data directory except `certs`, as the manual says to.
fn empty_but_for_certs(data: &Path) {
    fs::create_dir_all(data.join("certs")).unwrap();
    fs::write(data.join("certs/ca.key"), "").unwrap();
    for entry in fs::read_dir(data).unwrap() {
        let path = entry.unwrap().path();
        if path.is_file() {
            fs::remove_file(path).unwrap();
        } else if !path.ends_with("certs") {
            fs::remove_dir_all(path).unwrap();
        }
    }
}

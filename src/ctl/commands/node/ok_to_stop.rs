//! `node ok-to-stop`: tells whether every slot keeps its quorum without a node.

use std::time::Duration;

use ratelimit_engine::clock::mono_now;
use tokio::time::sleep;

use crate::cluster::{ClusterClient, ClusterSnapshot};
use crate::error::CliError;
use crate::format::{NodeId, plural};
use crate::output;
use crate::stall::POLL_INTERVAL;

/// Polls the cluster until `node` can stop. After `timeout`, returns why it still cannot.
pub(super) async fn wait(
    cluster: &mut ClusterClient<'_>,
    node: NodeId,
    timeout: Duration,
) -> Result<Option<String>, CliError> {
    let started = mono_now();
    loop {
        let polled = cluster.poll().await;
        let outcome = polled.map(|replies| obstacle(&ClusterSnapshot::new(&replies), node));
        let reason = match &outcome {
            Ok(None) => return outcome,
            Ok(Some(reason)) => reason.clone(),
            // Keep waiting, because Kubernetes stops the node as soon as this command ends.
            Err(error) => error.to_string(),
        };
        if mono_now().since(started) >= timeout {
            return outcome;
        }
        output::eprint_status(&format!("waiting: {reason}"));
        sleep(POLL_INTERVAL).await;
    }
}

fn obstacle(cluster: &ClusterSnapshot<'_>, node: NodeId) -> Option<String> {
    let redundancy = &cluster.redundancy;
    let has_left = cluster.nodes.iter().all(|member| member.id != node);
    // Without replication there is nothing to wait for: a stopping node hands off its slots.
    if has_left || redundancy.possible == 1 {
        return None;
    }

    if let Some(&slots) = redundancy.critical_slots.get(&node) {
        let slots = plural(slots, "slot");
        return Some(format!("{slots} would have no quorum without it"));
    }

    // Only the node that serves a slot knows which of its replicas are in sync.
    let is_unknown = redundancy.wanted == 0 || redundancy.unserved > 0;
    is_unknown.then(|| "some slots are not being served, and may need it to recover".to_owned())
}

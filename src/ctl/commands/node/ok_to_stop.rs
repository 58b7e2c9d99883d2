//! `node ok-to-stop`: tells whether every slot keeps its quorum without a node.

use std::time::Duration;

use ratelimit_client::OwnerEligibility;
use ratelimit_engine::clock::mono_now;
use tokio::time::sleep;

use crate::cluster::{ClusterClient, ClusterSnapshot, NodeSummary};
use crate::error::CliError;
use crate::format::{NodeId, plural};
use crate::output;
use crate::stall::POLL_INTERVAL;

/// A node that is unreachable for this long is not serving, so nothing is gained by waiting for it.
const MAX_UNREACHABLE: Duration = Duration::from_secs(30);

/// Asks the node for its ID, and retries for up to `timeout` if it cannot be reached.
pub(super) async fn identify(
    ask: impl AsyncFn() -> Result<NodeId, CliError>,
    timeout: Duration,
) -> Result<NodeId, CliError> {
    let deadline = mono_now().plus(timeout.min(MAX_UNREACHABLE));
    loop {
        match ask().await {
            Err(error) if error.is_unreachable() && mono_now() < deadline => {
                sleep(POLL_INTERVAL).await;
            }
            outcome => return outcome,
        }
    }
}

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
    let is_unreplicated = redundancy.possible == 1 && !redundancy.has_replicated_slots;
    if has_left || is_unreplicated {
        return None;
    }

    let mut others = cluster.nodes.iter().filter(|other| other.id != node);
    if let Some(reason) = others.find_map(unreliable_replica) {
        return Some(reason);
    }

    if let Some(&slots) = redundancy.critical_slots.get(&node) {
        let slots = plural(slots, "slot");
        return Some(format!("{slots} would have no quorum without it"));
    }

    // Only the node that serves a slot knows which of its replicas are in sync.
    let is_unknown = redundancy.wanted.is_none() || redundancy.unserved > 0;
    is_unknown.then(|| "some slots are not being served, and may need it to recover".to_owned())
}

/// Why no quorum should depend on `node`, although its replicas are in sync.
fn unreliable_replica(node: &NodeSummary<'_>) -> Option<String> {
    let replicas = node.report?.ring.replicas.as_ref();
    let held = replicas.map_or(0, |replicas| replicas.held);
    if held == 0 && node.slots == 0 && node.status.is_draining() {
        return None;
    }
    let problem = match node.status.owner {
        OwnerEligibility::Eligible => return None,
        OwnerEligibility::Stopping => "is shutting down",
        OwnerEligibility::LosingPackets => {
            "loses packets, and quorums would depend on it; repair its link first"
        }
    };
    Some(format!("{} {problem}", node.name()))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::cluster::NodeReply;
    use crate::cluster::fixtures::{replicas_mut, replicated, ring_mut};
    use crate::error::Exit;

    fn obstacle_for(index: usize, replies: &[NodeReply]) -> Option<String> {
        obstacle(&ClusterSnapshot::new(replies), replies[index].node)
    }

    #[test]
    fn a_node_waits_for_another_that_is_shutting_down() {
        let mut replies = replicated(3);
        assert_eq!(obstacle_for(0, &replies), None);

        ring_mut(&mut replies[2]).nodes[2].status.owner = OwnerEligibility::Stopping;
        let reason = obstacle_for(0, &replies).unwrap();
        assert_eq!(reason, "10.0.0.3:7400 is shutting down");
        assert_eq!(obstacle_for(2, &replies), None);
    }

    #[test]
    fn slots_need_their_quorum_until_they_have_dropped_their_replicas() {
        let mut replies = replicated(3);
        for reply in &mut replies {
            let replicas = replicas_mut(reply);
            replicas.possible = 1;
            replicas.groups[0].in_sync = 0b011;
        }
        assert!(obstacle_for(0, &replies).unwrap().contains("no quorum"));

        for reply in &mut replies {
            replicas_mut(reply).groups[0].replicas.truncate(1);
        }
        assert_eq!(obstacle_for(0, &replies), None);
    }

    #[tokio::test]
    async fn the_first_request_is_retried_if_the_command_may_wait() {
        for (timeout, succeeds) in [(Duration::ZERO, false), (Duration::MAX, true)] {
            let is_first = Cell::new(true);
            let ask = async || {
                if is_first.replace(false) {
                    return Err(CliError::message(Exit::Unreachable, "no such host"));
                }
                Ok(NodeId(1))
            };
            assert_eq!(identify(ask, timeout).await.is_ok(), succeeds);
        }
    }
}

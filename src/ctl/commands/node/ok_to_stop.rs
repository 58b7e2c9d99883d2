//! `node ok-to-stop`: tells whether every slot keeps its quorum without a node.

use std::time::Duration;

use ratelimit_engine::clock::mono_now;
use ratelimit_presentation::cli::progress::{POLL_INTERVAL, eprint_status};
use tokio::time::sleep;

use crate::cluster::{ClusterPoller, ClusterSnapshot};
use crate::error::CliError;
use crate::format::DisplayNodeId;

/// A node that is unreachable for this long is not serving, so nothing is gained by waiting for it.
const MAX_UNREACHABLE: Duration = Duration::from_secs(30);

/// Asks the node for its ID, and retries for up to `timeout` if it cannot be reached.
pub(super) async fn identify(
    ask: impl AsyncFn() -> Result<DisplayNodeId, CliError>,
    timeout: Duration,
) -> Result<DisplayNodeId, CliError> {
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
    cluster: &mut ClusterPoller,
    node: DisplayNodeId,
    timeout: Duration,
) -> Result<Option<String>, CliError> {
    let started = mono_now();
    loop {
        let polled = cluster.poll().await.map_err(CliError::from);
        let outcome = polled.map(|replies| ClusterSnapshot::new(&replies).why_not_stop(node));
        let reason = match &outcome {
            Ok(None) => return outcome,
            Ok(Some(reason)) => reason.clone(),
            // Keep waiting, because Kubernetes stops the node as soon as this command ends.
            Err(error) => error.to_string(),
        };
        if mono_now().since(started) >= timeout {
            return outcome;
        }
        eprint_status(&format!("waiting: {reason}"));
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use ratelimit_client::admin::OwnerEligibility;

    use super::*;
    use crate::cluster::NodeReply;
    use crate::cluster::fixtures::{replicas_mut, replicated, ring_mut};
    use crate::error::Exit;

    fn obstacle_for(index: usize, replies: &[NodeReply]) -> Option<String> {
        ClusterSnapshot::new(replies).why_not_stop(replies[index].node)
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
                Ok(DisplayNodeId(1))
            };
            assert_eq!(identify(ask, timeout).await.is_ok(), succeeds);
        }
    }
}

//! Waits until a node has handed off its slots.

use ratelimit_client::Error;
use ratelimit_client::admin::{NodeCommand, NodeState, RingNode, RingStatus};
use ratelimit_engine::clock::mono_now;
use ratelimit_presentation::cli::progress::{
    POLL_INTERVAL, StallDetector, clear_status, eprint_status,
};
use strum::Display;
use tokio::time::sleep;

use crate::cluster::find_member;
use crate::error::{CliError, Exit};
use crate::format::{DisplayNodeId, number};

const INTERRUPTED_LEAVE_HINT: &str =
    "the node may not have left; check `ratelimitctl ring`, and restart it if it is still a member";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Display)]
#[strum(serialize_all = "snake_case")]
pub(super) enum DrainGoal {
    /// The node owns no slots.
    Drained,
    /// No slot depends on the node, not even as a replica. It still responds in this state.
    Left,
}

impl DrainGoal {
    pub(super) const fn command(self) -> NodeCommand {
        match self {
            Self::Drained => NodeCommand::Drain,
            Self::Left => NodeCommand::Leave,
        }
    }

    fn is_reached(self, ring: &RingStatus) -> bool {
        match self {
            Self::Drained => ring.owned() == 0,
            Self::Left => find_member(ring, DisplayNodeId(ring.node))
                .is_none_or(|own| own.state == NodeState::Left),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DrainOutcome {
    Done,
    /// There was no progress for a minute, and the node still owns `slots`.
    Stalled {
        slots: u32,
    },
}

/// Fails unless another node can take the slots of the node that reported `ring`.
pub(super) fn check_other_node_exists(ring: &RingStatus) -> Result<(), CliError> {
    let mut others = ring.nodes.iter().filter(|other| other.node != ring.node);
    let is_up = |other: &RingNode| matches!(other.state, NodeState::Alive | NodeState::Suspect);
    if others.any(|other| is_up(other) && other.status.may_own_slots()) {
        return Ok(());
    }
    let message = format!(
        "no other node can take the slots of {}",
        DisplayNodeId(ring.node)
    );
    let hint = "you can still stop the node: it keeps its counts and serves them after a restart";
    Err(CliError::message(Exit::Rejected, message).hint(hint))
}

/// Polls the draining node until it reaches `goal` or stalls, and shows the progress on stderr.
pub(super) async fn wait(
    mut fetch_ring: impl AsyncFnMut() -> Result<RingStatus, Error>,
    initial_slots: u32,
    goal: DrainGoal,
) -> Result<DrainOutcome, CliError> {
    let mut stall_detector = StallDetector::default();
    let outcome = loop {
        let ring = match (fetch_ring().await, goal) {
            (Ok(ring), _) => ring,
            (Err(error), DrainGoal::Drained) => break Err(error.into()),
            (Err(error), DrainGoal::Left) => {
                break Err(CliError::from(error).hint(INTERRUPTED_LEAVE_HINT));
            }
        };
        if goal.is_reached(&ring) {
            break Ok(DrainOutcome::Done);
        }

        eprint_status(&progress_line(&ring, initial_slots, goal));
        // A leaving node that owns no slots still makes progress by giving up its replicas.
        let progress = (ring.owned(), held_slots(&ring));
        if stall_detector.is_stalled(progress, mono_now()) {
            let slots = ring.owned();
            break Ok(DrainOutcome::Stalled { slots });
        }
        sleep(POLL_INTERVAL).await;
    };
    clear_status();
    outcome
}

/// The slots that the node replicates for others, as far as it has reported them.
fn held_slots(ring: &RingStatus) -> u32 {
    ring.replicas.as_ref().map_or(0, |replicas| replicas.held)
}

fn progress_line(ring: &RingStatus, initial_slots: u32, goal: DrainGoal) -> String {
    let owned = ring.owned();
    let remaining = number(owned);
    let total = number(initial_slots.max(owned));
    let line = format!(
        "{}: {remaining} of {total} slots left",
        DisplayNodeId(ring.node)
    );
    match goal {
        DrainGoal::Drained => line,
        DrainGoal::Left => format!("{line}; replicas left: {}", number(held_slots(ring))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::fixtures::ring;

    #[test]
    fn draining_requires_another_node_that_takes_slots() {
        use NodeState::{Alive, Down, Draining, Left, Removed, Stopping, Suspect};
        for (others, allowed) in [
            (&[][..], false),
            (&[Alive], true),
            (&[Suspect], true),
            (&[Down, Draining, Stopping, Left, Removed], false),
            (&[Down, Alive], true),
        ] {
            let mut ring = ring(1, &[1, 2, 3, 4, 5, 6][..=others.len()], &[]);
            for (node, state) in ring.nodes[1..].iter_mut().zip(others) {
                node.state = *state;
            }
            assert_eq!(
                check_other_node_exists(&ring).is_ok(),
                allowed,
                "{others:?}"
            );
        }
    }

    #[test]
    fn progress_covers_slots_and_replicas() {
        let mut ring = ring(1, &[1], &[(1365, 0, 0)]);
        // Frozen slots are owned but not served.
        ring.load.slots = 0;
        ring.replicas.get_or_insert_default().held = 1200;
        let slots = "00000001: 1,365 of 2,000 slots left";
        assert_eq!(progress_line(&ring, 2000, DrainGoal::Drained), slots);
        assert_eq!(
            progress_line(&ring, 2000, DrainGoal::Left),
            format!("{slots}; replicas left: 1,200")
        );
    }

    #[test]
    fn a_node_is_drained_only_once_its_frozen_slots_have_a_new_owner() {
        let mut frozen = ring(1, &[1, 2], &[(64, 0, 1), (4032, 1, 1)]);
        frozen.load.slots = 0;
        assert!(!DrainGoal::Drained.is_reached(&frozen));
        assert!(DrainGoal::Drained.is_reached(&ring(1, &[1, 2], &[(4096, 1, 1)])));
    }

    #[tokio::test]
    async fn a_node_that_fails_while_leaving_is_an_error() {
        let lost = async || Err(Error::ConnectionLost);
        let error = format!("{:?}", wait(lost, 4096, DrainGoal::Left).await.unwrap_err());
        assert!(error.contains("Unreachable"), "{error}");
        assert!(error.contains(INTERRUPTED_LEAVE_HINT), "{error}");
    }
}

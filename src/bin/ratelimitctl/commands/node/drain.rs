//! Waits until a node has given all its slots away, or has left.

use std::io::{self, IsTerminal};
use std::time::Duration;

use distributed_rate_limiter::client::{Error, RingStatus};
use tokio::time::sleep;

use crate::cluster::short;
use crate::outcome::{Exit, Failure};
use crate::output::{self, number};

/// Time between two looks.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// Looks without any change after which it is said that nothing moves: a minute. The longest that a
/// healthy hand-off stands still is one bounded step of a few seconds.
const LOOKS_MAX: u32 = 240;

/// What to do if a node that leaves does not answer any more.
const MAY_BE_PART: &str =
    "it may not have left; see `ratelimitctl ring`, and start it again if it has not";

/// What is waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Until {
    /// The node owns nothing.
    Drained,
    /// It has left, since no slot counts on it any more. It goes on answering then.
    Gone,
}

impl Until {
    fn is_reached(self, ring: &RingStatus) -> bool {
        match self {
            Self::Drained => ring.owned() == 0,
            Self::Gone => {
                let own = ring.nodes.iter().find(|it| it.node == ring.node);
                own.is_none_or(|own| own.state.as_str() == "left")
            }
        }
    }
}

/// How the wait ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// It is done.
    Done,
    /// It was not waited for.
    NotAwaited {
        /// Slots that the node owned when it was told.
        slots: u32,
    },
    /// Nothing has moved for long.
    Stuck {
        /// Slots that the node still owns.
        slots: u32,
    },
}

/// Whether somebody is there to take the slots of the node that gave this answer.
pub(super) fn possible(ring: &RingStatus) -> Result<(), Failure> {
    let takes = |state: &str| !["down", "draining", "stopping", "left", "removed"].contains(&state);
    let mut others = ring.nodes.iter().filter(|node| node.node != ring.node);
    if others.any(|node| takes(node.state.as_str())) {
        return Ok(());
    }
    let node = short(ring.node);
    let alone = anyhow::anyhow!("no other node is there to take the slots of {node}");
    let hint = "a node that is stopped keeps its counts and serves them again after its restart";
    Err(Failure::new(Exit::Refused, alone).hint(hint))
}

/// Waits until it is done, with a line that tells how far it is. `look` asks the node how it is, and
/// `began` is how it was when it was told.
pub(super) async fn wait(
    mut look: impl AsyncFnMut() -> Result<RingStatus, Error>,
    began: &RingStatus,
    no_wait: bool,
    until: Until,
) -> Result<End, Failure> {
    let total = began.owned();
    if no_wait {
        return Ok(End::NotAwaited { slots: total });
    }
    let shown = io::stderr().is_terminal();
    let mut still = Still::default();
    let end = loop {
        let ring = match look().await {
            Ok(ring) => ring,
            Err(error) => {
                clear(shown);
                let failure = Failure::from(error);
                return Err(match until {
                    Until::Drained => failure,
                    Until::Gone => failure.hint(MAY_BE_PART),
                });
            }
        };
        if until.is_reached(&ring) {
            break End::Done;
        }
        if shown {
            output::say_over(&line(&ring, total, until));
        }
        if still.for_looks(&ring) >= LOOKS_MAX {
            break End::Stuck {
                slots: ring.owned(),
            };
        }
        sleep(LOOK_INTERVAL).await;
    };
    clear(shown);
    Ok(end)
}

fn clear(shown: bool) {
    if shown {
        output::say_over("");
    }
}

/// How far it is. Hand-offs are not told: only the nodes that take know of them.
fn line(ring: &RingStatus, total: u32, until: Until) -> String {
    let (left, total) = (u64::from(ring.owned()), u64::from(total));
    let slots = format!(
        "{}: {} of {} slots left",
        short(ring.node),
        number(left),
        number(total.max(left))
    );
    match until {
        Until::Drained => slots,
        Until::Gone => format!(
            "{slots}; copies left: {}",
            number(ring.replicas.held.into())
        ),
    }
}

/// Counts the looks in which nothing has changed.
#[derive(Debug, Default)]
struct Still {
    /// Slots that it owned, and copies that it held.
    last: Option<(u32, u32)>,
    looks: u32,
}

impl Still {
    fn for_looks(&mut self, ring: &RingStatus) -> u32 {
        let now = Some((ring.owned(), ring.replicas.held));
        self.looks = if self.last == now { self.looks + 1 } else { 0 };
        self.last = now;
        self.looks
    }
}

#[cfg(test)]
mod tests {
    use distributed_rate_limiter::client::NodeState;

    use super::*;
    use crate::cluster::tests::ring;
    use crate::nodes::wait_for;

    #[test]
    fn a_node_can_only_be_drained_if_another_takes_its_slots() {
        let own = 1 << 96;
        for (states, can) in [
            (&[][..], false),
            (&[NodeState::Alive], true),
            (&[NodeState::Suspect], true),
            (
                &[
                    NodeState::Down,
                    NodeState::Draining,
                    NodeState::Stopping,
                    NodeState::Left,
                    NodeState::Removed,
                ],
                false,
            ),
            (&[NodeState::Down, NodeState::Alive], true),
        ] {
            let ids: Vec<u128> = (1..)
                .take(states.len() + 1)
                .map(|n: u128| n << 96)
                .collect();
            let mut ring = ring(own, &ids, &[]);
            for (line, state) in ring.nodes[1..].iter_mut().zip(states) {
                line.state = *state;
            }
            assert_eq!(possible(&ring).is_ok(), can, "{states:?}");
        }
    }

    #[test]
    fn the_line_tells_how_far_it_is_and_a_wait_without_change_ends() {
        let mut ring = ring(1 << 96, &[1 << 96], &[(1365, 0, 0)]);
        // Some are sealed, and still its own.
        ring.load.slots = 0;
        ring.replicas.held = 1200;
        let slots = "00000001: 1,365 of 2,000 slots left";
        assert_eq!(line(&ring, 2000, Until::Drained), slots);
        assert_eq!(
            line(&ring, 2000, Until::Gone),
            format!("{slots}; copies left: 1,200")
        );
        let mut still = Still::default();
        assert_eq!([0; 3].map(|_: u8| still.for_looks(&ring)), [0, 1, 2]);
        ring.replicas.held -= 1;
        assert_eq!(still.for_looks(&ring), 0);
    }

    #[test]
    fn a_node_is_drained_once_its_last_slots_have_another_owner() {
        let ids = [1 << 96, 2 << 96];
        let mut sealed = ring(ids[0], &ids, &[(64, 0, 1), (4032, 1, 1)]);
        sealed.load.slots = 0;
        assert!(!Until::Drained.is_reached(&sealed));
        let given_away = ring(ids[0], &ids, &[(4096, 1, 1)]);
        assert!(Until::Drained.is_reached(&given_away));
    }

    #[test]
    fn a_node_that_dies_half_way_is_not_said_to_have_left() {
        let began = ring(1 << 96, &[1 << 96], &[(4096, 0, 0)]);
        let lost = async || Err::<RingStatus, _>(Error::ConnectionLost);
        let failure = wait_for(wait(lost, &began, false, Until::Gone)).unwrap_err();
        let said = format!("{failure:?}");
        assert!(
            said.contains("Unreachable") && said.contains(MAY_BE_PART),
            "{said}"
        );
    }
}

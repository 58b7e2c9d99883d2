//! What an operator must know before a node is given up.

use distributed_rate_limiter::client::{RingNode, RingStatus};

use crate::cluster::{Seen, Slots, short};
use crate::outcome::{Exit, Failure};
use crate::output::number;

/// What to ask before `gone` is removed by the node of `ring`; `seen` is what all nodes said, `force`
/// whether the operator vouches against what they say.
///
/// # Errors
/// It is the node that is asked, or one that this sees: what serves must not be replaced. Or, without
/// `force`, one that answers, or that another node sees.
pub(super) fn question(
    ring: &RingStatus,
    gone: &RingNode,
    seen: &[Seen],
    force: bool,
) -> Result<String, Failure> {
    let node = short(gone.node);
    let there = |message: String, hint: String| {
        Err(Failure::new(Exit::Refused, anyhow::anyhow!(message)).hint(hint))
    };
    let leave = format!("it can be taken out without loss: ratelimitctl node leave --node {node}");
    if gone.node == ring.node {
        return there(
            format!("{node} is the node that is asked: it is not gone"),
            leave,
        );
    }
    if is_there(gone) {
        let message = format!(
            "{node} at {} is {}: it is not gone",
            gone.address, gone.state
        );
        return there(message, leave);
    }
    if !force && let Some(sign) = sign_of_life(gone, seen) {
        let hint = "stop it first; with --force it is removed although it may still grant".into();
        return there(format!("{node} at {} {sign}", gone.address), hint);
    }
    let not_asked = not_asked(gone, seen);
    let address = &gone.address;
    let lost = match Loss::of(ring, gone) {
        Loss::Nothing => format!("{node} at {address} owns no slot: no count is lost by this."),
        Loss::Replicas => {
            format!("{node} at {address} owns no slot: other nodes hold what it held.")
        }
        Loss::Perhaps(slots) => format!(
            "{node} at {address} owns {} slots still. Those that enough other nodes hold keep their counts; \
             all others start empty, and every key in them is denied until its window has passed.",
            number(slots)
        ),
        Loss::Counts(slots) => {
            let slots = number(slots);
            return Ok(format!(
                "The counts of {node} at {address} are lost by this: its {slots} slots start empty at \
                 other nodes, and every key in them is denied until its window has passed.\n\
                 {not_asked}It must never run again; if it does now, limits will be exceeded. Is it \
                 gone for good?"
            ));
        }
    };
    Ok(format!(
        "{lost}\n{not_asked}It must never run again. Is it gone for good?"
    ))
}

/// What to say first if too few nodes are left without `gone` for the copies that are wanted.
pub(super) fn too_few_left(ring: &RingStatus, gone: &RingNode) -> Option<String> {
    let stays = |it: &&RingNode| {
        it.node != gone.node && !["draining", "left", "removed"].contains(&it.state.as_str())
    };
    let left = ring.nodes.iter().filter(stays).count();
    let wanted = ring.replicas.wanted;
    (wanted > 1 && left < usize::from(wanted)).then(|| {
        format!(
            "warning: fewer than {wanted} nodes are left by this, and each slot will be on ONE node; \
             start the replacement first"
        )
    })
}

/// What is lost with a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    /// It has no slot, and no slot is on several nodes.
    Nothing,
    /// It has no slot of its own any more, since others that held its slots too have taken them over.
    Replicas,
    /// So many slots are its own, and other nodes may hold them too: it died a moment ago, or too many of
    /// those died with it. The ring does not tell which.
    Perhaps(u64),
    /// The counts of so many slots that nobody else has.
    Counts(u64),
}

impl Loss {
    /// What is lost with `gone`, as the node of `ring` sees it.
    pub(super) fn of(ring: &RingStatus, gone: &RingNode) -> Self {
        match owned(ring, gone) {
            0 if ring.replicas.wanted > 1 => Self::Replicas,
            0 => Self::Nothing,
            slots if ring.replicas.wanted > 1 => Self::Perhaps(slots),
            slots => Self::Counts(slots),
        }
    }
}

fn owned(ring: &RingStatus, node: &RingNode) -> u64 {
    let slots = Slots::of(ring);
    let owned = slots.owners.iter().filter(|it| **it == Some(node.node));
    u64::try_from(owned.count()).unwrap_or(u64::MAX)
}

fn is_there(node: &RingNode) -> bool {
    ["alive", "draining", "stopping"].contains(&node.state.as_str())
}

/// What tells that a node still runs.
fn sign_of_life(gone: &RingNode, seen: &[Seen]) -> Option<String> {
    for it in seen {
        let Ok(answer) = &it.answer else {
            continue;
        };
        if it.node == gone.node {
            return Some("answers: it is not gone".to_owned());
        }
        let by = answer.ring.nodes.iter().find(|by| by.node == gone.node);
        if by.is_some_and(is_there) {
            let by = short(it.node);
            return Some(format!(
                "is seen by {by}, though not by the node that is asked"
            ));
        }
    }
    None
}

/// The line that says who could not be asked, if anybody could not.
fn not_asked(gone: &RingNode, seen: &[Seen]) -> String {
    let silent = seen
        .iter()
        .filter(|it| it.answer.is_err() && it.node != gone.node);
    let silent: Vec<&str> = silent.map(|it| it.address.as_str()).collect();
    if silent.is_empty() {
        return String::new();
    }
    format!(
        "Nobody answers at {}: whether they see it is not known.\n",
        silent.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use distributed_rate_limiter::client::NodeState;

    use super::*;
    use crate::cluster::Answer;
    use crate::cluster::tests::ring;

    const IDS: [u128; 3] = [1 << 96, 2 << 96, 3 << 96];

    fn ring_with(state: NodeState, place: usize) -> RingStatus {
        let mut ring = ring(IDS[0], &IDS, &[(1000, 0, 0), (3096, 1, 0)]);
        ring.nodes[place].state = state;
        ring
    }

    fn seen(node: u128, state: Option<NodeState>) -> Seen {
        let answer = state.map(|state| {
            let ring = ring_with(state, 1);
            Box::new(Answer {
                ring,
                ..Answer::default()
            })
        });
        Seen {
            node,
            address: "limits-3:7400".to_owned(),
            answer: answer.ok_or_else(|| "silence".to_owned()),
        }
    }

    #[test]
    fn only_a_node_that_is_gone_can_be_removed_and_what_is_lost_is_said() {
        for (place, state, can) in [
            (0, NodeState::Alive, false),
            (1, NodeState::Alive, false),
            (1, NodeState::Draining, false),
            (1, NodeState::Suspect, true),
            (1, NodeState::Down, true),
        ] {
            for force in [false, true] {
                let ring = ring_with(state, place);
                let asked = question(&ring, &ring.nodes[place], &[], force);
                assert_eq!(asked.is_ok(), can, "{state}");
                if let Ok(question) = asked {
                    assert!(
                        question.contains("its 3,096 slots start empty"),
                        "{question}"
                    );
                }
            }
        }
    }

    #[test]
    fn a_node_whose_slots_others_hold_costs_no_count() {
        let mut ring = ring(IDS[0], &IDS, &[(4096, 0, 0)]);
        ring.nodes[1].state = NodeState::Down;
        for (wanted, said) in [
            (1, "owns no slot: no count is lost"),
            (3, "owns no slot: other nodes hold"),
        ] {
            ring.replicas.wanted = wanted;
            let asked = question(&ring, &ring.nodes[1], &[], false).unwrap();
            assert!(asked.contains(said), "{asked}");
        }
    }

    #[test]
    fn slots_that_others_may_hold_are_not_told_to_start_empty() {
        let mut ring = ring_with(NodeState::Down, 1);
        ring.replicas.wanted = 3;
        let asked = question(&ring, &ring.nodes[1], &[], false).unwrap();
        let said = "owns 3,096 slots still. Those that enough other nodes hold keep their counts";
        assert!(asked.contains(said), "{asked}");
        assert_eq!(Loss::of(&ring, &ring.nodes[1]), Loss::Perhaps(3096));
    }

    #[test]
    fn who_leaves_too_few_nodes_for_the_copies_is_told_that_each_slot_will_be_on_one() {
        let ids = [IDS[0], IDS[1], IDS[2], 4 << 96];
        for (count, wanted, other, few) in [
            (4, 3, NodeState::Alive, false),
            (4, 3, NodeState::Down, false),
            (4, 3, NodeState::Draining, true),
            (4, 3, NodeState::Removed, true),
            (3, 3, NodeState::Alive, true),
            (3, 1, NodeState::Alive, false),
        ] {
            let mut ring = ring(IDS[0], &ids[..count], &[(4096, 0, 0)]);
            ring.replicas.wanted = wanted;
            ring.nodes[2].state = other;
            let said = too_few_left(&ring, &ring.nodes[1]);
            assert_eq!(said.is_some(), few, "{count} {wanted} {other}: {said:?}");
        }
    }

    #[test]
    fn a_node_that_answers_or_that_another_one_sees_is_removed_by_force_only() {
        let ring = ring_with(NodeState::Down, 1);
        for (seen, can) in [
            (seen(IDS[1], Some(NodeState::Alive)), false),
            (seen(IDS[2], Some(NodeState::Alive)), false),
            (seen(IDS[2], Some(NodeState::Draining)), false),
            (seen(IDS[2], Some(NodeState::Suspect)), true),
            (seen(IDS[1], None), true),
            (seen(IDS[2], None), true),
        ] {
            let seen = [seen];
            let asked = question(&ring, &ring.nodes[1], &seen, false);
            assert_eq!(asked.is_ok(), can, "{seen:?}");
            assert!(question(&ring, &ring.nodes[1], &seen, true).is_ok());
        }
        let silent = [seen(IDS[2], None)];
        let asked = question(&ring, &ring.nodes[1], &silent, false).unwrap();
        assert!(asked.contains("Nobody answers at limits-3:7400"), "{asked}");
    }
}

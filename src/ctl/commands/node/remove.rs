//! Safety checks and warnings for `node remove`.

use std::collections::BTreeMap;

use ratelimit_client::admin::{NodeState, RingNode, RingStatus};

use crate::cluster::{NodeReply, SlotAssignment, find_member};
use crate::error::{CliError, Exit};
use crate::format::{DisplayNodeId, join, plural};

/// A planned removal of `member`.
#[derive(Debug)]
pub(super) struct Removal<'a> {
    /// The view of the node that will execute the removal.
    ring: &'a RingStatus,
    member: &'a RingNode,
    /// The views of all nodes.
    replies: &'a [NodeReply],
}

impl<'a> Removal<'a> {
    pub(super) const fn new(
        ring: &'a RingStatus,
        member: &'a RingNode,
        replies: &'a [NodeReply],
    ) -> Self {
        Self {
            ring,
            member,
            replies,
        }
    }

    /// Fails if the node seems to be running. `force` overrides the evidence of other nodes, but
    /// not that of the executing node.
    pub(super) fn check(&self, force: bool) -> Result<(), CliError> {
        let id = self.id();
        let address = &self.member.address;
        let reject = |reason: &str, hint: &str| {
            let message = format!("cannot remove {id} at {address}: {reason}");
            Err(CliError::message(Exit::Rejected, message).hint(hint))
        };

        if self.member.node == self.ring.node || is_running(self.member) {
            let hint = format!("to take it out without loss: ratelimitctl node leave --node {id}");
            return reject("it is still running", &hint);
        }
        match self.evidence_of_life() {
            Some(evidence) if !force => reject(
                &evidence,
                "stop it first; --force removes it even though it may still grant permits",
            ),
            _ => Ok(()),
        }
    }

    /// Fails unless the nodes that respond have every acknowledged write, and the others could not
    /// go on granting by themselves.
    ///
    /// Both hold for a slot with two copies of three. With fewer replicas, every write needs all of
    /// them, so one copy is enough.
    pub(super) fn check_copies(&self) -> Result<(), CliError> {
        if self.member.state.has_departed() {
            return Ok(());
        }
        let needed = if self.has_three_replicas() { 2 } else { 1 };

        let mut copies = BTreeMap::new();
        let others = self.replies.iter().filter(|reply| reply.node != self.id());
        for replicas in others.filter_map(|reply| reply.response()?.ring.replicas.as_ref()) {
            for slot in &replicas.stored {
                *copies.entry(slot).or_insert(0) += 1;
            }
        }
        let slots: u64 = self.ring.runs.iter().map(|run| u64::from(run.slots)).sum();
        let safe = copies.values().filter(|&&count| count >= needed).count();
        let at_risk = slots.saturating_sub(safe as u64);
        if at_risk == 0 {
            return Ok(());
        }

        let message = format!(
            "cannot remove {} at {}: the nodes that respond have {} of {}, whose keys could lose \
             their counts, overrides and blocks",
            self.id(),
            self.member.address,
            if needed == 1 {
                "no copy"
            } else {
                "fewer than two copies"
            },
            plural(at_risk, "slot")
        );
        Err(CliError::message(Exit::Rejected, message).hint(
            "start the missing nodes if their disks exist, and then take this one out with \
             `ratelimitctl node leave`; if the data is gone for good, and the node is stopped, pass \
             --accept-data-loss",
        ))
    }

    /// Returns the text of the confirmation prompt.
    pub(super) fn question(&self) -> String {
        let id = self.id();
        let address = &self.member.address;
        let mut lines = vec![format!(
            "Removing {id} at {address}. {}",
            self.consequence()
        )];

        let addresses = self
            .replies
            .iter()
            .filter(|reply| reply.node != id && reply.result.is_err() && !reply.is_damaged())
            .map(|reply| &reply.address);
        let unreachable = join(addresses, ", ");
        if !unreachable.is_empty() {
            lines.push(format!(
                "These nodes are unreachable and may still see it: {unreachable}."
            ));
        }
        lines.push(
            "It must never run again, or limits may be exceeded. Has it failed permanently?".into(),
        );
        lines.join("\n")
    }

    /// Describes what happens to the node's counts.
    pub(super) fn consequence(&self) -> String {
        let replicas = self.ring.replicas.as_ref();
        if replicas.is_some_and(|replicas| replicas.possible == 2) {
            let text = "Only one copy will remain. All slots restart from it, and all keys are \
                        quarantined for one window or calendar period.";
            return text.to_owned();
        }

        let owned = SlotAssignment::from_ring(self.ring).owned_by(self.id());
        let slots = plural(owned, "slot");
        match (owned, self.has_three_replicas()) {
            (0, false) => "It owns no slots, so no counts are lost.".to_owned(),
            (0, true) => "It owns no slots, and other nodes hold its replicas.".to_owned(),
            // Either the failover is still in progress or the slots have lost their quorum. The
            // ring does not show which.
            (_, true) => format!(
                "It still owns {slots}. Those with enough other replicas keep their counts. The \
                 rest restart from their surviving copy, if any, and their keys are \
                 quarantined for one window or calendar period."
            ),
            (_, false) => format!(
                "Its counts are lost: its {slots} restart empty on other nodes, without their \
                 stored overrides, and their keys are quarantined for one window or calendar period."
            ),
        }
    }

    /// Warns if too few nodes will remain for the configured number of replicas.
    pub(super) fn replica_warning(&self) -> Option<String> {
        let remains = |node: &&RingNode| {
            node.node != self.member.node
                && !node.status.is_draining()
                && !node.state.has_departed()
        };
        let remaining = self.ring.nodes.iter().filter(remains).count();
        let replicas = self.ring.replicas.as_ref()?;
        let wanted = replicas.wanted;
        if wanted <= 1 || remaining >= usize::from(wanted) {
            return None;
        }
        let effect = if remaining == 2 && replicas.possible > 1 {
            "two nodes will remain. Both keep every slot, but grants stop while either is down"
        } else {
            "too few nodes will remain for replication, so each slot will have only ONE replica"
        };
        Some(format!(
            "warning: {effect}; add nodes until there are {wanted}"
        ))
    }

    /// A cluster that has never had three nodes keeps one replica, whatever it is set to.
    fn has_three_replicas(&self) -> bool {
        let members = self
            .ring
            .nodes
            .iter()
            .filter(|node| !node.state.has_departed());
        let replicas = self.ring.replicas.as_ref();
        replicas.is_some_and(|replicas| replicas.wanted == 3) && members.count() >= 3
    }

    const fn id(&self) -> DisplayNodeId {
        DisplayNodeId(self.member.node)
    }

    fn evidence_of_life(&self) -> Option<String> {
        self.replies.iter().find_map(|reply| {
            let report = reply.response()?;
            if reply.node == self.id() {
                return Some("it still responds".to_owned());
            }
            let member = find_member(&report.ring, self.id())?;
            is_running(member).then(|| format!("{} still sees it as alive", reply.node))
        })
    }
}

const fn is_running(node: &RingNode) -> bool {
    matches!(
        node.state,
        NodeState::Alive | NodeState::Draining | NodeState::Stopping
    )
}

#[cfg(test)]
mod tests {
    use NodeState::{Alive, Down, Draining, Removed, Suspect};
    use ratelimit_core::protocol::member_status::ReplicaEligibility;

    use super::*;
    use crate::cluster::fixtures::{failed_reply, owner_runs, reply, ring};

    /// The view of `observer` on three nodes, in which node 2 owns 3,096 slots and is in `state`.
    fn view(observer: u16, state: NodeState) -> RingStatus {
        let mut ring = ring(observer, &[1, 2, 3], &[(1000, 0, 0), (3096, 1, 0)]);
        ring.nodes[1].state = state;
        ring
    }

    fn remove_node_2<'a>(ring: &'a RingStatus, replies: &'a [NodeReply]) -> Removal<'a> {
        Removal::new(ring, &ring.nodes[1], replies)
    }

    #[test]
    fn a_node_that_the_executing_node_sees_cannot_be_removed_even_by_force() {
        for (observer, state, allowed) in [
            (2, Down, false),
            (1, Alive, false),
            (1, Draining, false),
            (1, Suspect, true),
            (1, Down, true),
        ] {
            for force in [false, true] {
                let result = remove_node_2(&view(observer, state), &[]).check(force);
                assert_eq!(result.is_ok(), allowed, "{state:?}");
            }
        }
    }

    #[test]
    fn a_node_that_responds_or_that_another_node_sees_requires_force() {
        let ring = view(1, Down);
        for (reply, allowed) in [
            (reply(view(2, Alive)), false),
            (reply(view(3, Alive)), false),
            (reply(view(3, Draining)), false),
            (reply(view(3, Suspect)), true),
            (failed_reply(2), true),
            (failed_reply(3), true),
        ] {
            let replies = [reply];
            let removal = remove_node_2(&ring, &replies);
            assert_eq!(removal.check(false).is_ok(), allowed, "{replies:?}");
            assert!(removal.check(true).is_ok());
        }
        let question = remove_node_2(&ring, &[failed_reply(3)]).question();
        assert!(question.contains("see it: 10.0.0.99:7400"), "{question}");
    }

    #[test]
    fn the_prompt_describes_which_counts_are_lost() {
        for (owns_slots, replicas, expected) in [
            (false, 1, "owns no slots, so no counts are lost"),
            (false, 3, "owns no slots, and other nodes hold"),
            (true, 1, "its 3,096 slots restart empty"),
            (
                true,
                3,
                "owns 3,096 slots. Those with enough other replicas keep",
            ),
        ] {
            let mut ring = view(1, Down);
            ring.replicas.get_or_insert_default().wanted = replicas;
            if !owns_slots {
                ring.runs = owner_runs(&[(4096, 0, 0)]);
            }
            let question = remove_node_2(&ring, &[]).question();
            assert!(question.contains(expected), "{question}");
        }
    }

    #[test]
    fn the_prompt_says_that_one_of_two_survivors_takes_every_quorum_with_it() {
        let mut ring = ring(1, &[1, 2], &[(4096, 0, 0)]);
        let replicas = ring.replicas.get_or_insert_default();
        replicas.wanted = 3;
        replicas.possible = 2;
        let question = remove_node_2(&ring, &[]).question();
        assert!(question.contains("all keys are quarantined"), "{question}");
    }

    #[test]
    fn the_warning_says_how_many_copies_remain() {
        for (nodes, expected) in [(3, "Both keep every slot"), (2, "only ONE replica")] {
            let mut ring = ring(1, &[1, 2, 3][..nodes], &[(4096, 0, 0)]);
            let replicas = ring.replicas.get_or_insert_default();
            replicas.wanted = 3;
            replicas.possible = u8::try_from(nodes).unwrap();
            let warning = remove_node_2(&ring, &[]).replica_warning().unwrap();
            assert!(warning.contains(expected), "{warning}");
        }
    }

    #[test]
    fn warns_if_too_few_nodes_remain_for_replication() {
        for (nodes, replicas, third_node, warns) in [
            (4, 3, Alive, false),
            (4, 3, Down, false),
            (4, 3, Draining, true),
            (4, 3, Removed, true),
            (3, 3, Alive, true),
            (3, 1, Alive, false),
        ] {
            let mut ring = ring(1, &[1, 2, 3, 4][..nodes], &[(4096, 0, 0)]);
            ring.replicas.get_or_insert_default().wanted = replicas;
            ring.nodes[2].state = third_node;
            if third_node == Draining {
                ring.nodes[2].status.replica = ReplicaEligibility::Drained;
            }
            let warning = remove_node_2(&ring, &[]).replica_warning();
            assert_eq!(
                warning.is_some(),
                warns,
                "{nodes} {replicas} {third_node:?}"
            );
        }
    }
}

//! When there is nothing to look for. What is due is found by a look at all slots at each tick, which
//! would be over half of what a cluster does that nobody uses. So once a look can find nothing, whatever
//! the time is, none is taken until something changes.

use std::collections::BTreeSet;

use super::event::ConsensusEvent;
use super::machine::Consensus;
use super::message::ConsensusMessage;
use crate::types::NodeId;

/// Every slot is where it should be, and nothing is under way.
#[derive(Debug)]
pub(super) struct AtRest {
    /// Whose slots this node is a replica of.
    pub(super) owners: BTreeSet<NodeId>,
}

impl Consensus {
    /// Something happens: the rest is over, unless it says no more than that time has passed or that
    /// others are there. (If a record that comes along is news, [`Consensus::reconcile`] ends it.)
    pub(super) fn stir(&mut self, event: &ConsensusEvent) {
        let is_routine = matches!(
            event,
            ConsensusEvent::Tick
                | ConsensusEvent::HeardFrom { .. }
                | ConsensusEvent::Received {
                    message: ConsensusMessage::Digest { .. }
                        | ConsensusMessage::PreVote { .. }
                        | ConsensusMessage::PreVoteReply { .. },
                    ..
                }
        );
        if !is_routine {
            self.at_rest = None;
        }
    }

    /// Has all slots looked at, unless that would find nothing.
    pub(super) fn look_unless_at_rest(&mut self) {
        let may_find = self.at_rest.is_none();
        debug_assert!(
            may_find || self.has_nothing_to_find(),
            "something came unseen"
        );
        self.replan |= may_find;
        self.recheck |= may_find;
    }

    /// After a look: notes if the next would find nothing.
    pub(super) fn settle_down(&mut self) {
        if self.at_rest.is_none() && self.has_nothing_to_find() {
            let owners = self.ledger.watched_owners();
            self.at_rest = Some(AtRest { owners });
        }
    }

    /// Whether a look would find nothing, now or at any later time.
    fn has_nothing_to_find(&self) -> bool {
        self.rebalance.is_settled(self.ledger.now) && self.is_settled()
    }
}

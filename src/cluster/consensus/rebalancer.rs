//! Plans hand-offs of the slots that this node should own.
//!
//! A slot's *targets* are the replicas that placement wants for it, with the owner first. They are
//! advisory. The rebalancer only starts proposals, and Paxos decides ownership.

use std::collections::BTreeSet;

use ratelimit_core::types::{MonoTime, NodeId, Replicas, Slot, SlotSet};

use super::context::RoleContext;
use super::follower::FollowerRole;
use super::owner::OwnerRole;
use super::pacer::Move;
use super::proposal::NewReplicas;

/// Decides which slots to take from which owner.
#[derive(Debug, Default)]
pub(super) struct Rebalancer {
    /// The slots whose target owner is this node.
    assigned: SlotSet,
    /// Nothing moves before this time.
    stable_at: MonoTime,
}

impl Rebalancer {
    pub(super) fn on_targets_changed(&mut self, cx: &mut RoleContext, targets: Vec<Replicas>) {
        if cx.slots_mut().set_targets(targets) {
            self.assigned = Slot::all().filter(|&slot| is_assigned(cx, slot)).collect();
            self.stable_at = cx.now().plus(cx.config().rebalance_delay);
        }
        cx.outbox().wake_at(self.stable_at);
    }

    /// Whether the targets have been unchanged for `rebalance_delay`.
    pub(super) fn are_targets_stable(&self, now: MonoTime) -> bool {
        now >= self.stable_at
    }

    /// The connected peers that own slots which this node should own.
    pub(super) fn sources(&self, cx: &RoleContext) -> BTreeSet<NodeId> {
        cx.slots()
            .by_owner()
            .map(|(owner, _)| owner)
            .filter(|&owner| {
                cx.peers().is_connected(owner) && !self.wanted_from(cx, owner).is_empty()
            })
            .collect()
    }

    /// The slots of `owner` whose [next owner](super::Ranking::next_owner) is this node.
    fn wanted_from(&self, cx: &RoleContext, owner: NodeId) -> SlotSet {
        let table = cx.slots();
        let ranking = cx.ranking();
        let owned = table.owned_by(owner);
        let mut wanted = owned & &self.assigned;
        // This runs in every scan, so the sets first narrow down where this node could stand in.
        if ranking.is_unavailable(owner) && ranking.is_healthy(cx.me()) {
            let candidates = &(owned & table.misplaced()) & table.voting();
            let next_owner =
                |slot: Slot| ranking.next_owner(table.chosen(slot)?, table.targets(slot));
            let is_next = |&slot: &Slot| next_owner(slot) == Some(cx.me());
            wanted.extend(candidates.iter().filter(is_next));
        }
        wanted
    }

    /// The hand-offs from `owner` that are ready to start.
    ///
    /// This node must first follow the owner, so that it has the data. If the slot is to have
    /// several replicas, it must also be one of them: it is a learner until the owner adds it to
    /// the replica set.
    ///
    /// An unfit owner does not resume after a failed hand-off, so there is nothing to follow then.
    pub(super) fn ready_hand_offs(
        &self,
        cx: &RoleContext,
        owner: NodeId,
        owner_role: &OwnerRole,
        follower: &FollowerRole,
    ) -> Vec<Move> {
        let table = cx.slots();
        let interrupted = if cx.ranking().is_unfit(owner) {
            table.contested()
        } else {
            &SlotSet::EMPTY
        };
        let ready_hand_off = |slot| {
            let targets = table.targets(slot);
            let new_replicas = if targets.as_slice().len() == 1 {
                NewReplicas::Exactly(targets)
            } else if table.is_replica(slot) {
                NewReplicas::Unchanged
            } else {
                return None;
            };
            let hand_off = Move {
                slot,
                from: *table.chosen(slot)?,
                new_replicas,
                attempts: owner_role.failures(slot),
            };
            let is_ready = follower.follows_owner(cx, slot) || interrupted.contains(slot);
            is_ready.then_some(hand_off)
        };

        // The sets only narrow the search. `follows_owner` also compares the epochs.
        let wanted = &self.wanted_from(cx, owner) & table.should_follow();
        let candidates = follower.following() | interrupted;
        (&wanted & &candidates)
            .iter()
            .filter_map(ready_hand_off)
            .collect()
    }
}

/// Whether this node is the slot's target owner.
fn is_assigned(cx: &RoleContext, slot: Slot) -> bool {
    cx.slots().targets(slot).as_slice().first() == Some(&cx.me())
}

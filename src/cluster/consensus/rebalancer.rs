//! Plans hand-offs of the slots that the targets assign to this node.
//!
//! Targets are advisory. The rebalancer only starts proposals, and Paxos decides ownership.

use std::collections::{BTreeMap, BTreeSet};

use ratelimit_core::types::{MonoTime, NodeId, Replicas, Slot};

use super::context::RoleContext;
use super::failure_detector::FailureDetector;
use super::follower::FollowerRole;
use super::owner::OwnerRole;
use super::proposal::{NewReplicas, ProposalReason};
use super::proposer::{Proposer, RoundPlan};

/// Decides which slots to take from which owner, and when.
#[derive(Debug, Default)]
pub(super) struct Rebalancer {
    /// The slots whose target owner is this node.
    assigned: Vec<Slot>,
    /// The nodes that slots may be taken from.
    reachable: BTreeSet<NodeId>,
    /// Nothing moves before this time.
    stable_at: MonoTime,
}

/// A possible hand-off of one slot.
#[derive(Debug, Clone, Copy)]
struct PlannedHandOff {
    owner: NodeId,
    new_replicas: NewReplicas,
}

impl Rebalancer {
    pub(super) fn on_targets_changed(
        &mut self,
        cx: &mut RoleContext,
        targets: Vec<Replicas>,
        reachable: Vec<NodeId>,
    ) {
        if cx.slots_mut().set_targets(targets) {
            self.assigned = Slot::all().filter(|&slot| is_assigned(cx, slot)).collect();
            self.stable_at = cx.now().plus(cx.config().rebalance_delay);
        }
        self.reachable = reachable.into_iter().collect();
        cx.outbox().wake_at(self.stable_at);
    }

    /// Whether the targets have been unchanged for `rebalance_delay`.
    pub(super) fn are_targets_stable(&self, now: MonoTime) -> bool {
        now >= self.stable_at
    }

    /// Whether this node should take the slot from its owner, and is able to.
    pub(super) fn wants_hand_off(
        &self,
        cx: &RoleContext,
        follower: &FollowerRole,
        slot: Slot,
    ) -> bool {
        self.hand_off(cx, follower, slot).is_some()
    }

    /// This node must first follow the owner, so that it has the data. If the slot is to have
    /// several replicas, it must also be one of them: it is a learner until the owner adds it to
    /// the replica set.
    fn hand_off(
        &self,
        cx: &RoleContext,
        follower: &FollowerRole,
        slot: Slot,
    ) -> Option<PlannedHandOff> {
        let table = cx.slots();
        if !is_assigned(cx, slot) || table.owned().contains(slot) {
            return None;
        }
        let owner = table.chosen(slot)?.owner;
        let targets = table.targets(slot);
        let is_reachable = self.reachable.contains(&owner) && cx.is_connected(owner);
        let is_only_target = targets.as_slice().len() == 1;
        let is_ready =
            follower.follows_owner(cx, slot) && (is_only_target || table.is_replica(slot));
        if !is_reachable || !is_ready {
            return None;
        }

        let new_replicas = if is_only_target {
            NewReplicas::Exactly(targets)
        } else {
            NewReplicas::Unchanged
        };
        Some(PlannedHandOff {
            owner,
            new_replicas,
        })
    }

    /// Plans the next hand-offs: one batch from each owner that no round is taking slots from yet.
    pub(super) fn plan(
        &self,
        cx: &RoleContext,
        owner_role: &OwnerRole,
        follower: &FollowerRole,
        proposer: &Proposer,
        failure_detector: &FailureDetector,
    ) -> Vec<RoundPlan> {
        let config = cx.config();
        let active_sources: Vec<NodeId> = proposer
            .previous_owners()
            .filter(|&owner| owner != cx.me())
            .collect();
        let capacity = config
            .max_concurrent_moves
            .saturating_sub(active_sources.len());
        if !self.are_targets_stable(cx.now()) || capacity == 0 {
            return Vec::new();
        }

        let mut batches: BTreeMap<NodeId, Vec<(Slot, NewReplicas)>> = BTreeMap::new();
        for &slot in &self.assigned {
            let Some(hand_off) = self.hand_off(cx, follower, slot) else {
                continue;
            };
            if proposer.is_busy(slot)
                || active_sources.contains(&hand_off.owner)
                // The owner's promise would queue behind its long reply to the first digest, and
                // the slots would stay frozen meanwhile.
                || !cx.synced_peers().contains(&hand_off.owner)
                || failure_detector.is_unresponsive(hand_off.owner)
                || !owner_role.may_propose(cx.now(), slot)
            {
                continue;
            }
            let batch = batches.entry(hand_off.owner).or_default();
            if batch.len() < config.max_batch_slots {
                batch.push((slot, hand_off.new_replicas));
            }
        }

        batches
            .into_iter()
            .take(capacity)
            .map(|(owner, batch)| RoundPlan::new(ProposalReason::HandOff, owner, batch))
            .collect()
    }
}

/// Whether this node is the slot's target owner.
fn is_assigned(cx: &RoleContext, slot: Slot) -> bool {
    cx.slots().targets(slot).as_slice().first() == Some(&cx.me())
}

//! Plans changes to the replica sets of the slots that this node serves.
//!
//! Only the owner changes a replica set, and only once all new replicas are in sync as learners, so
//! that they can adopt the new epoch without a transfer (T6). If another node should own the slot,
//! it takes over afterwards, by a hand-off.
//!
//! A change waits only for healthy nodes. It leaves out any other newcomer until that is in sync.

use std::collections::BTreeMap;

use ratelimit_core::types::{MonoTime, NodeId, Replicas, Slot, SlotArray, SlotSet};

use super::context::RoleContext;
use super::owner::OwnerRole;
use super::pacer::Move;
use super::proposal::NewReplicas;
use super::state::same_nodes;

/// Tracks which peers are in sync, and decides when a replica set can change.
#[derive(Debug, Default)]
pub(super) struct ReplicaSetPlanner {
    /// An entry holds only for the epoch being served, and only while the peer is connected (R6).
    in_sync: BTreeMap<NodeId, SlotSet>,
    backoff: SlotArray<ChangeBackoff>,
}

#[derive(Debug, Clone, Copy, Default)]
struct ChangeBackoff {
    attempts: u8,
    until: MonoTime,
}

impl ReplicaSetPlanner {
    fn is_in_sync(&self, peer: NodeId, slot: Slot) -> bool {
        self.in_sync
            .get(&peer)
            .is_some_and(|slots| slots.contains(slot))
    }

    fn has_data(&self, cx: &RoleContext, node: NodeId, slot: Slot) -> bool {
        node == cx.me() || (cx.peers().is_connected(node) && self.is_in_sync(node, slot))
    }

    pub(super) fn on_in_sync(
        &mut self,
        cx: &mut RoleContext,
        owner_role: &OwnerRole,
        peer: NodeId,
        slots: &SlotSet,
    ) {
        if !cx.peers().is_connected(peer) {
            return;
        }
        let served = slots
            .iter()
            .filter(|&slot| owner_role.serving(slot).is_some());
        self.in_sync.entry(peer).or_default().extend(served);
        cx.request_replica_scan();
    }

    pub(super) fn on_out_of_sync(&mut self, peer: NodeId, slots: &SlotSet) {
        if let Some(in_sync) = self.in_sync.get_mut(&peer) {
            in_sync.remove_all(slots);
        }
    }

    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        self.in_sync.remove(&peer);
    }

    /// Forgets who is in sync, because the epoch being served has started or ended.
    pub(super) fn clear_in_sync(&mut self, slot: Slot) {
        for slots in self.in_sync.values_mut() {
            slots.remove(slot);
        }
    }

    /// Clears the slot's backoff once it needs no change any more.
    pub(super) fn reconcile(&mut self, cx: &RoleContext, slot: Slot) {
        if self.next_replicas(cx, slot).is_none() {
            self.backoff[slot] = ChangeBackoff::default();
        }
    }

    /// The replica set that this node should change to next, if it owns the slot and one is needed.
    ///
    /// That is the target set if it includes this node. Otherwise it is an intermediate set with
    /// this node and the target owner. No change is needed if the target owner can already take
    /// over.
    ///
    /// For example, owner A moves a slot from {A, B, C} to the targets {D, B, E}. A changes the set
    /// to {A, D, B}. Then D takes the slot over, and changes the set to {D, B, E}.
    pub(super) fn next_replicas(&self, cx: &RoleContext, slot: Slot) -> Option<Replicas> {
        let me = cx.me();
        let chosen = cx.slots().chosen(slot)?;
        if chosen.owner != me {
            return None;
        }

        let targets = cx.slots().targets(slot);
        let target_owner = *targets.as_slice().first()?;
        let target_count = targets.as_slice().len();
        let can_take_over = target_count == 1
            || (chosen.replicas.contains(target_owner) && self.is_in_sync(target_owner, slot));
        if target_owner != me && can_take_over {
            return None;
        }

        // The places go to the targets that have the data first, and what is left over goes to the
        // present replicas that are of most use.
        let mut wanted = targets.as_slice().to_vec();
        if !targets.contains(me) {
            wanted[1..].sort_by_key(|&node| !chosen.replicas.contains(node));
            wanted.insert(0, me);
        }
        wanted.retain(|&node| {
            chosen.replicas.contains(node)
                || cx.ranking().is_healthy(node)
                || self.has_data(cx, node, slot)
        });
        let mut present = chosen.replicas.as_slice().to_vec();
        let peers = cx.peers();
        present.sort_by_key(|&node| (!self.has_data(cx, node, slot), !peers.is_reachable(node)));

        let ranked = Replicas::from_nodes(&[wanted, present].concat());
        let next = Replicas::from_nodes(ranked.as_slice().get(..target_count)?);
        (!same_nodes(&next, &chosen.replicas)).then_some(next)
    }

    /// The slots whose replica sets this node may have to change.
    pub(super) fn candidates(cx: &RoleContext) -> SlotSet {
        cx.slots().owned() & cx.slots().misplaced()
    }

    /// The changes that are ready to start.
    pub(super) fn ready_changes(
        &self,
        cx: &RoleContext,
        owner_role: &OwnerRole,
        can_propose: impl Fn(Slot) -> bool,
    ) -> Vec<Move> {
        let ready_change = |slot| {
            owner_role.serving(slot)?;
            let next = self.next_replicas(cx, slot)?;
            let change = Move {
                slot,
                from: *cx.slots().chosen(slot)?,
                new_replicas: NewReplicas::Exactly(next),
                attempts: self.backoff[slot].attempts,
            };
            (self.is_ready(cx, slot, &next) && can_propose(slot)).then_some(change)
        };
        Self::candidates(cx)
            .iter()
            .filter_map(ready_change)
            .collect()
    }

    /// Starts the backoff that applies if this attempt does not bring about the change.
    pub(super) fn record_attempt(&mut self, cx: &RoleContext, slot: Slot) {
        let backoff = &mut self.backoff[slot];
        backoff.attempts = backoff.attempts.saturating_add(1);
        backoff.until = cx.now().plus(cx.config().backoff(backoff.attempts));
    }

    fn is_ready(&self, cx: &RoleContext, slot: Slot, next: &Replicas) -> bool {
        let has_data = |node| self.has_data(cx, node, slot);
        let is_awaited = |&node: &NodeId| cx.ranking().is_healthy(node) && !has_data(node);
        let may_hold = |&node: &NodeId| cx.slots().may_hold(node, slot);
        let nodes = next.as_slice();
        next.has_quorum(has_data)
            && !nodes.iter().any(is_awaited)
            && nodes.iter().all(may_hold)
            && self.backoff[slot].until <= cx.now()
    }
}

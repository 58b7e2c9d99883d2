//! Which nodes this one can talk to, and whether they are enough for a slot.

use std::collections::BTreeSet;

use ratelimit_core::types::{NodeId, Slot};

use super::ballots::FORCED_JUMP;
use super::slot_table::SlotTable;
use super::state::AcceptorState;

/// The nodes that are connected, and those that will never be again.
#[derive(Debug)]
pub(super) struct Peers {
    me: NodeId,
    connected: BTreeSet<NodeId>,
    /// The connected peers that have answered a digest, so that this node knows what they knew.
    synced: BTreeSet<NodeId>,
    removed: BTreeSet<NodeId>,
}

impl Peers {
    pub(super) const fn new(me: NodeId) -> Self {
        Self {
            me,
            connected: BTreeSet::new(),
            synced: BTreeSet::new(),
            removed: BTreeSet::new(),
        }
    }

    pub(super) fn on_connected(&mut self, peer: NodeId) {
        self.connected.insert(peer);
    }

    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        self.connected.remove(&peer);
        self.synced.remove(&peer);
    }

    pub(super) fn on_digest_answered(&mut self, peer: NodeId) {
        if self.is_connected(peer) {
            self.synced.insert(peer);
        }
    }

    /// Replaces the set of removed nodes, and returns whether it changed.
    pub(super) fn set_removed(&mut self, nodes: BTreeSet<NodeId>) -> bool {
        let changed = self.removed != nodes;
        self.removed = nodes;
        changed
    }

    /// The connected peers. Never includes this node.
    pub(super) const fn connected(&self) -> &BTreeSet<NodeId> {
        &self.connected
    }

    /// The connected peers that have told this node which configurations are chosen.
    pub(super) const fn synced(&self) -> &BTreeSet<NodeId> {
        &self.synced
    }

    /// The nodes that an operator has removed from the cluster.
    pub(super) const fn removed(&self) -> &BTreeSet<NodeId> {
        &self.removed
    }

    pub(super) fn is_connected(&self, node: NodeId) -> bool {
        self.connected.contains(&node)
    }

    /// Whether `node` is this one, or is connected.
    pub(super) fn is_reachable(&self, node: NodeId) -> bool {
        node == self.me || self.is_connected(node)
    }

    /// Whether enough replicas are connected for a proposal about the slot with this `state` to
    /// succeed, and have answered a digest.
    ///
    /// If the local data is incomplete, that takes a quorum without this node, or every replica
    /// that has not been removed. Proposing earlier would pause the slot clock, and so prolong the
    /// keys' denials by the time spent waiting.
    pub(super) fn can_reach_quorum(&self, state: &AcceptorState) -> bool {
        let Some(chosen) = &state.chosen else {
            return false;
        };
        let replicas = chosen.replicas.as_slice();
        let quorum = chosen.replicas.quorum();
        let synced = replicas
            .iter()
            .filter(|node| self.synced.contains(node))
            .count();
        let available = synced + usize::from(replicas.contains(&self.me));
        // A proposal that is already accepted can be finished without data.
        if state.is_complete() || state.accepted.is_some() {
            return available >= quorum;
        }

        // The local data does not count. Either the peers are a quorum by themselves, or the
        // proposer has to hear from every replica before it settles for incomplete data.
        let is_missing = |&node: &NodeId| !self.is_reachable(node) && !self.removed.contains(&node);
        synced >= quorum || (available >= quorum && !replicas.iter().any(is_missing))
    }

    /// How many of the copies that the slot should have are gone or out of reach. A slot that is
    /// not replicated yet has lost none.
    pub(super) fn lost_copies(&self, table: &SlotTable, slot: Slot) -> usize {
        let Some(chosen) = table.chosen(slot) else {
            return 0;
        };
        let replicas = chosen.replicas.as_slice();
        // Forced recovery leaves one replica too, but that slot has lost copies. Its version tells.
        let was_recovered_by_force = chosen.version >= FORCED_JUMP;
        if replicas.len() == 1 && !was_recovered_by_force {
            return 0;
        }

        let wanted = table.targets(slot).as_slice().len();
        let reachable = replicas.iter().filter(|&&node| self.is_reachable(node));
        wanted.saturating_sub(reachable.count())
    }
}

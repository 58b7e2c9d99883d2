//! Decides which node force-recovers a slot whose quorum an operator has removed, and when.
//!
//! Forced recovery bypasses consensus, so all nodes must agree on who does it:
//!
//! | the slot has | it is recovered by |
//! |---|---|
//! | one replica left | that replica, which has the last copy |
//! | none left | the member with the lowest id |
//!
//! A node acts only once it has heard from every member. One that is unreachable might own the slot
//! by now, and two nodes would then serve it. Each node looks for its slots periodically, so the
//! recovery completes whichever node has received the command, and also after a crash.

use std::collections::{BTreeMap, BTreeSet};

use ratelimit_core::types::{NodeId, Slot, SlotSet};
use ratelimit_engine::clock;

use crate::consensus::{ConsensusEvent, has_lost_quorum};
use crate::controller::coordinator::Coordinator;

/// The slots that can never have a quorum again, by the node that must recover them.
pub(in crate::controller) fn slots_to_recover(
    coordinator: &Coordinator,
) -> BTreeMap<NodeId, SlotSet> {
    let members = coordinator.members();
    let removed: BTreeSet<NodeId> = members.roster().removed().collect();
    let mut by_node: BTreeMap<NodeId, SlotSet> = BTreeMap::new();
    if removed.is_empty() {
        return by_node;
    }

    let first_member = members.roster().entries().find(|entry| entry.is_member());
    let lowest_member = first_member.map(|entry| entry.node);
    for slot in Slot::all() {
        if let Some(config) = coordinator.consensus().chosen(slot)
            && has_lost_quorum(&config.replicas, &removed)
        {
            let mut replicas = config.replicas.as_slice().iter().copied();
            let survivor = replicas.find(|node| !removed.contains(node));
            if let Some(node) = survivor.or(lowest_member) {
                by_node.entry(node).or_default().insert(slot);
            }
        }
    }
    by_node
}

/// Recovers the lost slots that fall to this node, unless its view may be out of date.
pub(in crate::controller) async fn recover_own_slots(coordinator: &mut Coordinator) {
    let members = coordinator.members();
    let Some(slots) = slots_to_recover(coordinator).remove(&members.local_node()) else {
        return;
    };
    let is_synced = |peer| coordinator.consensus().is_synced_with(peer);
    let is_up_to_date =
        members.is_view_settled(clock::mono_now()) && members.others().all(is_synced);
    if !is_up_to_date || coordinator.is_removed() {
        return;
    }
    // A node that has only just joined would serve the slots under its own policy file.
    if !coordinator.has_fetched_catalog() {
        return;
    }

    // A removed node may still be listed as connected, although the roster change has closed its
    // connection. Report that now, because consensus refuses to recover from a connected node.
    let removed = members.roster().removed();
    let connected: Vec<NodeId> = removed.filter(|&node| members.is_connected(node)).collect();
    for node in connected {
        coordinator.on_disconnected(node).await;
    }

    tracing::warn!(
        slots = slots.len(),
        "restarting the slots whose quorum was removed, from what survives and in quarantine"
    );
    coordinator
        .step_consensus(ConsensusEvent::ForceRecover { slots })
        .await;
}

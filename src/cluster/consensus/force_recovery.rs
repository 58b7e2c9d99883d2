//! Unsafe recovery of slots whose replicas are permanently lost.
//!
//! The operator's declaration replaces the quorum that can no longer reply, and nothing verifies
//! it. If a "lost" node is merely partitioned, it keeps granting until it learns the new
//! configuration, and the two owners together may exceed a limit. To contain that risk:
//! - A slot is not recovered while one of its other replicas is connected.
//! - A slot is recovered only when all of its other replicas were removed.
//! - The new version and ballot are far above anything that the lost node can reach by restarting
//!   on its own, so it steps down as soon as it sees them.
//! - The slot keeps this node's copy, which may lack the last commits, and is quarantined until
//!   the forgotten grants no longer count.
//!
//! There is no quorum to decide between two nodes that claim the same slot, so the controller must
//! ask only one. That node recovers the slot regardless of the targets, and the rebalancer moves it
//! afterwards.

use std::collections::{BTreeMap, BTreeSet};

use ratelimit_core::types::{NodeId, Replicas, Slot, SlotConfig, SlotSet};

use super::ballots::FORCED_JUMP;
use super::context::RoleContext;
use super::event::TaskId;
use super::ignored::IgnoreReason;
use super::owner::OwnerRole;
use super::proposer::Proposer;
use super::state::Completeness;

/// The forced configurations being installed.
#[derive(Debug, Default)]
pub(super) struct ForceRecovery {
    installs: BTreeMap<TaskId, BTreeMap<Slot, SlotConfig>>,
}

impl ForceRecovery {
    pub(super) fn is_idle(&self) -> bool {
        self.installs.is_empty()
    }

    pub(super) fn is_installing(&self, slot: Slot) -> bool {
        self.installs
            .values()
            .any(|configs| configs.contains_key(&slot))
    }

    /// Starts to recover those of `slots` that are lost, and have no other survivor than this node.
    pub(super) fn start(&mut self, cx: &mut RoleContext, proposer: &mut Proposer, slots: &SlotSet) {
        let me = cx.me();
        let mut lost_slots = Vec::new();
        for slot in slots.iter().filter(|&slot| !self.is_installing(slot)) {
            let Some(config) = cx.slots().chosen(slot).copied() else {
                continue;
            };
            if !has_lost_quorum(&config.replicas, cx.peers().removed()) {
                continue;
            }

            // Another survivor might have newer data.
            let peers = cx.peers();
            let is_gone =
                |node: NodeId| peers.removed().contains(&node) && !peers.is_connected(node);
            let mut replicas = config.replicas.as_slice().iter();
            if replicas.all(|&node| node == me || is_gone(node)) {
                lost_slots.push((slot, config.version));
            } else {
                cx.ignore(IgnoreReason::NodeAlive);
            }
        }
        if lost_slots.is_empty() {
            return;
        }

        // The jump depends on this node's rank by id. If two nodes recover at once, one is then far
        // ahead in both version and epoch, and the other steps down when it learns that.
        let rank = cx.peers().connected().range(..me).count() as u64;
        cx.ballots_mut().skip((rank + 1) * FORCED_JUMP);
        let ballot = cx.ballots_mut().issue();

        for (slot, version) in lost_slots {
            proposer.abort(slot);
            let Some(min_version) = version.checked_add(FORCED_JUMP) else {
                continue;
            };
            let config = SlotConfig {
                // Tied to the ballot, so that versions and epochs order two recoveries the same
                // way.
                version: min_version.max(ballot.counter),
                epoch: ballot,
                owner: me,
                replicas: Replicas::single(me),
            };
            if cx.promise(slot, ballot).is_some() {
                cx.outbox().freeze(slot);
                let task = cx.outbox().install_forced(slot, config);
                self.installs.entry(task).or_default().insert(slot, config);
            }
        }
    }

    /// Learns, broadcasts and serves forced configurations once they are durable.
    pub(super) fn on_installed(
        &mut self,
        cx: &mut RoleContext,
        owner: &mut OwnerRole,
        task: TaskId,
    ) {
        for (slot, config) in self.installs.remove(&task).unwrap_or_default() {
            cx.slots_mut().mark_changed(slot);
            // As in T8, serve only if no higher ballot or newer configuration has intervened.
            let state = cx.slots().state(slot);
            if state.promised == config.epoch
                && state.agrees_with(&config)
                && cx.learn(slot, config)
            {
                cx.slots_mut()
                    .set_completeness(slot, Completeness::Complete);
                cx.outbox().broadcast_chosen(slot);
                owner.start_serving(cx, slot, config.epoch);
            }
        }
    }
}

/// Whether too few of `replicas` remain for a quorum: at most one of three, one of two, or none.
pub(crate) fn has_lost_quorum(replicas: &Replicas, removed: &BTreeSet<NodeId>) -> bool {
    !replicas.has_quorum(|node| !removed.contains(&node))
}

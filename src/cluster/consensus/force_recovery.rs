//! Unsafe recovery of slots whose replicas are permanently lost.
//!
//! The operator's declaration replaces the quorum that can no longer reply, and nothing verifies
//! it. If a "lost" node is merely partitioned, it keeps granting until it learns the new
//! configuration, and the two owners together may exceed a limit. To contain that risk:
//! - A node that is connected cannot be declared lost.
//! - A slot is recovered only when all of its other replicas were declared lost in this
//!   incarnation.
//! - The new version and ballot are far above anything that the lost node can reach by restarting
//!   on its own, so it steps down as soon as it sees them.
//! - The slot keeps this node's copy, which may lack the last commits, and is quarantined until
//!   the forgotten grants no longer count.
//!
//! One node, which must be connected to all remaining ones, recovers all such slots regardless of
//! the targets. The rebalancer spreads them afterwards. If each node recovered its own targets, two
//! nodes with different views could claim the same slot, with no quorum to decide between them.

use std::collections::{BTreeMap, BTreeSet};

use ratelimit_core::types::{NodeId, Replicas, Slot, SlotConfig};

use super::context::RoleContext;
use super::event::TaskId;
use super::ignored::IgnoreReason;
use super::owner::OwnerRole;
use super::proposer::Proposer;
use super::state::Completeness;

/// The minimum increase of version and ballot counter: far more than a lone node uses by
/// restarting.
const FORCED_JUMP: u64 = 1 << 20;

/// The nodes declared lost, and the forced configurations being installed.
#[derive(Debug, Default)]
pub(super) struct ForceRecovery {
    /// Nodes declared lost in this incarnation that are still replicas of some slot.
    lost_nodes: BTreeSet<NodeId>,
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

    #[cfg(test)]
    pub(super) fn lost_node_count(&self) -> usize {
        self.lost_nodes.len()
    }

    /// A node that connects is not lost after all.
    pub(super) fn on_connected(&mut self, peer: NodeId) {
        self.lost_nodes.remove(&peer);
    }

    /// Declares `lost` permanently lost, and starts to recover the slots that are lost with it.
    pub(super) fn declare_lost(
        &mut self,
        cx: &mut RoleContext,
        proposer: &mut Proposer,
        lost: NodeId,
    ) {
        let me = cx.me();
        if lost == me || cx.is_connected(lost) {
            cx.ignore(IgnoreReason::NodeAlive);
            return;
        }
        self.lost_nodes.insert(lost);
        self.prune_lost_nodes(cx);

        let lost_slots: Vec<(Slot, u64)> = chosen_configs(cx)
            .filter(|(_, config)| {
                config.replicas.contains(lost) && is_slot_lost(config, &self.lost_nodes, me)
            })
            .map(|(slot, config)| (slot, config.version))
            .collect();
        if lost_slots.is_empty() {
            return;
        }

        // The jump depends on this node's rank by id. If two nodes recover at once, one is then far
        // ahead in both version and epoch, and the other steps down when it learns that.
        let rank = cx.peers().range(..me).count() as u64;
        cx.skip_ballots((rank + 1) * FORCED_JUMP);
        let ballot = cx.next_ballot();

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

    /// Bounds the set over a long uptime. A lost node only matters while it is a replica of some
    /// slot, whose other replicas may be declared lost later.
    fn prune_lost_nodes(&mut self, cx: &RoleContext) {
        let replicas: BTreeSet<NodeId> = chosen_configs(cx)
            .flat_map(|(_, config)| config.replicas.as_slice())
            .copied()
            .collect();
        self.lost_nodes.retain(|node| replicas.contains(node));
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

/// Whether declaring all of `lost` lost would leave any slot to recover.
pub(super) fn has_lost_slots(cx: &RoleContext, lost: &BTreeSet<NodeId>) -> bool {
    chosen_configs(cx).any(|(_, config)| is_slot_lost(config, lost, cx.me()))
}

/// Whether a quorum is lost and no replica other than `me` survives. Another survivor might have
/// newer data.
fn is_slot_lost(config: &SlotConfig, lost: &BTreeSet<NodeId>, me: NodeId) -> bool {
    let replicas = config.replicas.as_slice();
    let lost_count = replicas.iter().filter(|node| lost.contains(node)).count();
    lost_count >= config.replicas.quorum()
        && replicas
            .iter()
            .all(|node| lost.contains(node) || *node == me)
}

fn chosen_configs(cx: &RoleContext) -> impl Iterator<Item = (Slot, &SlotConfig)> {
    Slot::all().filter_map(|slot| Some((slot, cx.slots().chosen(slot)?)))
}

//! Retires this node's *predecessor*: another member with the same advertised address, whose data
//! directory was wiped or set aside.
//!
//! [Placement] stops waiting for a predecessor, so its slots move by ordinary
//! reconfiguration, which needs a quorum of complete replicas. Once it holds no slot, this node
//! marks it as having left. It is never marked as removed, because that would let consensus give up
//! on its data (T5). Only an operator may do that.
//!
//! [Placement]: crate::controller::topology::placement

use std::time::Duration;

use ratelimit_core::types::{MonoTime, NodeId, Slot};

use crate::consensus::Consensus;
use crate::controller::coordinator::Coordinator;
use crate::controller::topology::members::Members;

/// How long no slot may move before the replacement is reported as blocked.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// What to do if a node that has lost its data cannot get it back from a quorum.
pub const NO_QUORUM_HINT: &str = "Run `ratelimitctl status` against an intact node, which says \
    whether to start a node, to wait or to run `ratelimitctl node remove`. If all intact nodes are \
    down, start them first";

/// The progress of replacing this node's predecessors.
#[derive(Debug, Default)]
pub(in crate::controller) struct Replacement {
    /// How many slots were left to move, and since when.
    progress: Option<(usize, MonoTime)>,
    obstacle: Option<String>,
}

impl Replacement {
    /// Why a predecessor cannot be replaced, and what to do about it.
    pub(in crate::controller) fn obstacle(&self) -> Option<&str> {
        self.obstacle.as_deref()
    }

    /// Retires the predecessor, if there is one and its slots have moved.
    pub(in crate::controller) async fn advance(
        &mut self,
        coordinator: &mut Coordinator,
        now: MonoTime,
    ) {
        let members = coordinator.members();
        if !members.is_view_settled(now) || members.connected().is_empty() {
            return;
        }
        if let Some(old) = self.update(members, coordinator.consensus(), now) {
            tracing::info!(predecessor = %old, "replaced the node that had this address");
            coordinator.retire_member(old).await;
        }
    }

    /// Returns a predecessor that holds no slot any more.
    fn update(
        &mut self,
        members: &Members,
        consensus: &Consensus,
        now: MonoTime,
    ) -> Option<NodeId> {
        let Some(old) = members.predecessor() else {
            *self = Self::default();
            return None;
        };

        let mut held = 0;
        let mut without_quorum = 0;
        for slot in Slot::all() {
            // A new node must first learn all configurations from its peers.
            let replicas = consensus.chosen(slot)?.replicas;
            if replicas.contains(old) {
                held += 1;
                if !members.reaches_quorum_of(&replicas) {
                    without_quorum += 1;
                }
            }
        }
        if held == 0 {
            *self = Self::default();
            return Some(old);
        }

        // The stall timer restarts whenever the number of slots changes.
        let unchanged = self.progress.filter(|&(before, _)| before == held);
        let since = unchanged.map_or(now, |(_, since)| since);
        self.progress = Some((held, since));

        let cause = if without_quorum > 0 {
            Some(format!(
                "{without_quorum} of its slots have no reachable quorum without it"
            ))
        } else if now.since(since) >= STALL_TIMEOUT {
            Some(format!(
                "{held} of its slots are not moving: another of their replicas is incomplete or down"
            ))
        } else {
            None
        };
        self.set_obstacle(cause.map(|cause| {
            format!(
                "waiting to replace node {old}, which had this address: {cause}. {NO_QUORUM_HINT}"
            )
        }));
        None
    }

    fn set_obstacle(&mut self, obstacle: Option<String>) {
        if self.obstacle.is_none()
            && let Some(reason) = &obstacle
        {
            tracing::warn!("{reason}");
        }
        self.obstacle = obstacle;
    }
}

//! Retires this node's *predecessor*: another member with the same advertised address, whose data
//! directory was wiped or set aside.
//!
//! [Placement](super::placement) stops waiting for a predecessor, so its slots move by ordinary
//! reconfiguration, which needs a quorum of complete replicas. Once it holds no slot, this node marks
//! it as having left. It is never marked as removed, because that would let consensus give up on its
//! data (T5). Only an operator may do that.

use std::time::Duration;

use ratelimit_core::types::{MonoTime, NodeId, Slot};

use super::members::Members;
use crate::consensus::Consensus;

/// How long no slot may move before the replacement is reported as blocked.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The progress of replacing this node's predecessors.
#[derive(Debug, Default)]
pub(super) struct Replacement {
    /// How many slots were left to move, and since when.
    progress: Option<(usize, MonoTime)>,
    obstacle: Option<String>,
}

impl Replacement {
    /// Why a predecessor cannot be replaced, and what to do about it.
    pub(super) fn obstacle(&self) -> Option<&str> {
        self.obstacle.as_deref()
    }

    /// Returns a predecessor that holds no slot any more.
    pub(super) fn update(
        &mut self,
        members: &Members,
        consensus: &Consensus,
        now: MonoTime,
    ) -> Option<NodeId> {
        let Some(old) = members.predecessor() else {
            *self = Self::default();
            return None;
        };
        let is_reachable =
            |node: NodeId| node == members.local_node() || members.is_connected(node);
        let mut held = 0;
        let mut without_quorum = 0;
        for slot in Slot::all() {
            // A new node must first learn all configurations from its peers.
            let replicas = consensus.chosen(slot)?.replicas;
            if replicas.contains(old) {
                let nodes = replicas.as_slice().iter();
                let reachable = nodes.filter(|&&node| is_reachable(node)).count();
                held += 1;
                without_quorum += usize::from(reachable < replicas.quorum());
            }
        }
        if held == 0 {
            *self = Self::default();
            return Some(old);
        }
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
                "waiting to replace node {old}, which had this address: {cause}; start the nodes \
                 that are down. If they are gone for good, `ratelimitctl node remove {old}` goes on \
                 without them, and may lose counts"
            )
        }));
        None
    }

    fn set_obstacle(&mut self, obstacle: Option<String>) {
        if let (None, Some(reason)) = (&self.obstacle, &obstacle) {
            tracing::warn!("{reason}");
        }
        self.obstacle = obstacle;
    }
}

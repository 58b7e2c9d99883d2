//! Finds out whether the cluster holds no keys, in which case its moves need no pacing.
//!
//! A node cannot tell that by itself: one that joins a busy cluster is empty too. So every node
//! tells its peers, and a peer counts as holding keys until it has said otherwise. Nodes that are
//! not connected do not count, because they take no part in this node's moves.
//!
//! The answer only affects the pace. If it is stale, a few batches are larger than they should be.

use std::collections::BTreeSet;

use ratelimit_core::types::NodeId;
use ratelimit_engine::Engine;

use crate::consensus::ConsensusEvent;
use crate::controller::coordinator::Coordinator;
use crate::peer::frame::PeerFrame;

/// Which nodes have said that they hold no keys.
#[derive(Debug, Default)]
pub(in crate::controller) struct Emptiness {
    /// What this node has told its peers.
    is_node_empty: bool,
    empty_peers: BTreeSet<NodeId>,
}

impl Emptiness {
    /// Tells `peer` about this node, and forgets what it has said on an earlier connection.
    pub(in crate::controller) async fn on_connected(
        &mut self,
        peer: NodeId,
        coordinator: &mut Coordinator,
    ) {
        coordinator.send(peer, &PeerFrame::HoldsKeys(!self.is_node_empty));
        self.empty_peers.remove(&peer);
        self.inform_consensus(coordinator).await;
    }

    pub(in crate::controller) async fn on_report(
        &mut self,
        from: NodeId,
        holds_keys: bool,
        coordinator: &mut Coordinator,
    ) {
        if holds_keys {
            self.empty_peers.remove(&from);
        } else {
            self.empty_peers.insert(from);
        }
        self.inform_consensus(coordinator).await;
    }

    /// Looks at this node's table, and tells the peers if it has got its first key or lost its last.
    pub(in crate::controller) async fn update(
        &mut self,
        engine: &Engine,
        coordinator: &mut Coordinator,
    ) {
        let is_node_empty = !engine.table().holds_keys();
        if is_node_empty != self.is_node_empty {
            self.is_node_empty = is_node_empty;
            coordinator.broadcast(&PeerFrame::HoldsKeys(!is_node_empty));
        }
        self.inform_consensus(coordinator).await;
    }

    async fn inform_consensus(&self, coordinator: &mut Coordinator) {
        let peers = coordinator.members().connected();
        let is_empty = self.is_node_empty && peers.is_subset(&self.empty_peers);
        if is_empty != coordinator.consensus().is_cluster_empty() {
            let event = ConsensusEvent::EmptinessChanged { is_empty };
            coordinator.step_consensus(event).await;
        }
    }
}

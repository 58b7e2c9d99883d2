//! Waits for this node's slots to move away, before it leaves the cluster or shuts down.
//!
//! Nothing here moves a slot. The node announces a new status, and its peers then take its slots.

use std::sync::Arc;

use ratelimit_engine::Engine;
use tokio::sync::oneshot;

use super::coordinator::Coordinator;
use super::placement::holds_slots;
use crate::consensus::{Consensus, MoveStage};
use crate::gossip::roster::MemberStatus;

/// What is waiting for the end of a drain. A shutdown can begin while the node is leaving.
#[derive(Debug)]
pub(super) struct Drain {
    engine: Arc<Engine>,
    /// Whether the node leaves the cluster once it holds no slots.
    should_leave: bool,
    /// A shutdown that is waiting until this node owns no slots.
    shutdown_reply: Option<oneshot::Sender<bool>>,
}

impl Drain {
    pub(super) const fn new(engine: Arc<Engine>) -> Self {
        Self {
            engine,
            should_leave: false,
            shutdown_reply: None,
        }
    }

    pub(super) const fn leave_when_drained(&mut self) {
        self.should_leave = true;
    }

    pub(super) const fn is_leaving(&self) -> bool {
        self.should_leave
    }

    pub(super) const fn cancel_leave(&mut self) {
        self.should_leave = false;
    }

    /// Starts the drain before a shutdown. `reply` later gets whether all slots were handed over.
    pub(super) async fn begin_shutdown(
        &mut self,
        reply: oneshot::Sender<bool>,
        coordinator: &mut Coordinator,
    ) {
        self.shutdown_reply = Some(reply);
        // The node hands over ownership only, and remains one of several replicas. Unlike a drain,
        // that is not paced.
        coordinator.set_status(MemberStatus::Stopping).await;
        self.advance(coordinator).await;
    }

    /// Completes what is waiting for this node's slots to move away: a `leave` command once it
    /// holds none, and a shutdown once it owns none or cannot hand over the rest.
    pub(super) async fn advance(&mut self, coordinator: &mut Coordinator) {
        let status = coordinator.members().status();
        if !matches!(status, MemberStatus::Draining | MemberStatus::Stopping) {
            return;
        }

        let consensus = coordinator.consensus();
        let is_drained = consensus.owned_count() == 0 && !has_incoming_moves(consensus);
        let is_leaving = self.should_leave && !coordinator.is_removed();
        if is_drained && is_leaving && !holds_slots(consensus, coordinator.members().local_node()) {
            tracing::info!("left the cluster: this node holds no slots and can be stopped");
            coordinator.set_status(MemberStatus::Left).await;
        }

        // A hand-off needs a working disk here, and a peer that takes slots.
        let is_stuck =
            self.engine.fail_stop().is_tripped() || !coordinator.members().has_active_peer();
        if let Some(reply) = self.shutdown_reply.take_if(|_| is_drained || is_stuck) {
            reply.send(is_drained).ok();
        }
    }
}

/// Whether slots are moving to this node. Moves that began before a drain run to completion.
fn has_incoming_moves(consensus: &Consensus) -> bool {
    consensus
        .progress()
        .iter()
        .any(|progress| progress.from != progress.to && progress.stage != MoveStage::CatchUp)
}

//! Waits for this node's slots to move away, before it leaves the cluster or shuts down.
//!
//! Nothing here moves a slot. The node announces a new status, and its peers then take its slots.

use std::sync::Arc;

use ratelimit_core::protocol::admin::HandOffStep;
use ratelimit_core::protocol::member_status::ReplicaEligibility;
use ratelimit_core::types::{Replicas, Slot};
use ratelimit_engine::{Engine, clock};
use tokio::sync::oneshot;

use crate::consensus::Consensus;
use crate::controller::coordinator::Coordinator;
use crate::controller::topology::placement::holds_slots;

/// What is waiting for the end of a drain. A shutdown can begin while the node is leaving.
#[derive(Debug)]
pub(in crate::controller) struct Drain {
    engine: Arc<Engine>,
    /// A shutdown that is waiting for this node's slots to move away.
    shutdown_reply: Option<oneshot::Sender<bool>>,
}

impl Drain {
    pub(in crate::controller) const fn new(engine: Arc<Engine>) -> Self {
        Self {
            engine,
            shutdown_reply: None,
        }
    }

    /// Begins to leave the cluster before a shutdown, unless the whole cluster is stopping.
    ///
    /// Unlike `node leave`, this does not refuse if too few nodes or zones would remain. The node is
    /// going to stop anyway, and could only take quorums with it.
    ///
    /// Several nodes may do this at once. That is safe, because none has left until it holds no
    /// replica, and no replica moves to a node that is known to be leaving.
    pub(in crate::controller) async fn try_leave(coordinator: &mut Coordinator) {
        let members = coordinator.members();
        if coordinator.is_removed() || !members.status().is_member() {
            return;
        }
        if members.are_all_others_stopping(clock::mono_now()) {
            tracing::warn!("this node stays a member, because no other node takes slots");
            return;
        }

        tracing::info!("leaving the cluster: draining this node first");
        coordinator
            .set_replica_eligibility(ReplicaEligibility::Leaving)
            .await;
    }

    /// Starts the drain before a shutdown. `reply` later gets whether all slots were handed over.
    pub(in crate::controller) async fn begin_shutdown(
        &mut self,
        reply: oneshot::Sender<bool>,
        coordinator: &mut Coordinator,
    ) {
        self.shutdown_reply = Some(reply);
        // This hands over ownership only, and unlike a drain it is not paced. Whether the node
        // remains a replica is still up to the operator's last command.
        coordinator.set_stopping().await;
        self.advance(coordinator).await;
    }

    /// Completes what is waiting for this node's slots to move away: a `leave` command once it
    /// holds none, and a shutdown once it has handed over all that it should, or cannot go on.
    pub(in crate::controller) async fn advance(&mut self, coordinator: &mut Coordinator) {
        let status = coordinator.members().status();
        let is_leaving = status.replica == ReplicaEligibility::Leaving && !coordinator.is_removed();
        if !is_leaving && self.shutdown_reply.is_none() {
            return;
        }

        let local = coordinator.members().local_node();
        let consensus = coordinator.consensus();
        let owns_nothing = consensus.owned_count() == 0 && !has_incoming_moves(consensus);
        let has_left = is_leaving && owns_nothing && !holds_slots(consensus, local);
        if has_left {
            tracing::info!("left the cluster: this node holds no slots and can be stopped");
            coordinator
                .set_replica_eligibility(ReplicaEligibility::Left)
                .await;
        }

        // A node that gives up its replicas may not return, so silence is no reason for it to go.
        // One that restarts keeps its data, and need not wait for peers that it cannot reach.
        let members = coordinator.members();
        let is_done = owns_nothing && (!status.is_draining() || is_dispensable(coordinator));
        let has_nobody_to_wait_for = if status.is_draining() && !coordinator.is_removed() {
            members.are_all_others_stopping(clock::mono_now())
        } else {
            !members.others().any(|peer| members.is_active_peer(peer))
        };
        let is_stuck = has_nobody_to_wait_for || self.engine.fail_stop().is_tripped();
        if let Some(reply) = self.shutdown_reply.take_if(|_| is_done || is_stuck) {
            if is_leaving && !has_left {
                tracing::warn!(
                    "this node stays a member, because the others cannot take all of its replicas"
                );
            }
            reply.send(owns_nothing).ok();
        }
    }
}

/// Whether slots are moving to this node. Moves that began before a drain run to completion.
fn has_incoming_moves(consensus: &Consensus) -> bool {
    consensus
        .progress()
        .iter()
        .any(|progress| progress.from != progress.to && progress.step != HandOffStep::CatchUp)
}

/// Whether each slot that this node still holds has reached its target, and has a quorum of
/// connected nodes that stay.
///
/// The targets include a draining node only while too few others remain. If A and B of four nodes
/// leave, a slot on {A, B, C} gets the target {A, C, D} or {B, C, D}. Both wait for that, and the
/// slot keeps its quorum. Just after a start, the targets are wrong: some peers seem to be down.
fn is_dispensable(coordinator: &Coordinator) -> bool {
    let members = coordinator.members();
    let is_view_settled = members.is_view_settled(clock::mono_now());
    let is_safe = |slot: Slot, replicas: Replicas| {
        let target = coordinator.placement().targets().get(slot.index());
        is_view_settled
            && target.is_some_and(|target| is_within(&replicas, target))
            && replicas.has_quorum(|node| members.is_active_peer(node))
    };
    Slot::all().all(|slot| {
        let replicas = coordinator.consensus().chosen(slot).map(|it| it.replicas);
        replicas.is_none_or(|it| !it.contains(members.local_node()) || is_safe(slot, it))
    })
}

fn is_within(replicas: &Replicas, target: &Replicas) -> bool {
    replicas.as_slice().iter().all(|&it| target.contains(it))
}

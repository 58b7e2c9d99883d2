//! Executes an operator's commands.

use std::time::Duration;

use ratelimit_core::protocol::admin::NodeCommand;
use ratelimit_core::protocol::member_status::{OwnerEligibility, ReplicaEligibility};
use ratelimit_core::runtime::simulation::{self, ResumeEvent};
use ratelimit_core::types::{MAX_WEIGHT, NodeId, SlotSet};
use ratelimit_engine::{Engine, clock};

use super::coordinator::Coordinator;
use super::departure::recovery;
use super::handle::{CommandError, RecoveryObstacle};
use crate::gossip::swim::Liveness;

/// How long a connected node must have been silent before it can be removed. A live node echoes
/// several pings a second, and SWIM takes longer than this to declare a killed node down.
const MIN_SILENCE: Duration = Duration::from_secs(2);

pub(super) async fn execute(
    command: NodeCommand,
    engine: &Engine,
    coordinator: &mut Coordinator,
) -> Result<(), CommandError> {
    let status = coordinator.members().status();
    match command {
        NodeCommand::Drain => {
            ensure_not_departing(coordinator)?;
            if status.replica == ReplicaEligibility::Leaving {
                return Err(CommandError::Leaving);
            }
            ensure_enough_other_nodes(coordinator)?;
            tracing::info!("draining: moving this node's slots to other nodes");
            coordinator
                .set_replica_eligibility(ReplicaEligibility::Drained)
                .await;
        }
        NodeCommand::Resume => {
            ensure_not_departing(coordinator)?;
            tracing::info!("resumed: this node takes slots again");
            simulation::observe(&ResumeEvent);
            coordinator
                .set_replica_eligibility(ReplicaEligibility::Eligible)
                .await;
        }
        // A repeat must not make the node a member again.
        NodeCommand::Leave if status.replica == ReplicaEligibility::Left => {}
        NodeCommand::Leave => {
            ensure_not_departing(coordinator)?;
            ensure_enough_other_nodes(coordinator)?;
            tracing::info!("leaving the cluster: draining this node first");
            coordinator
                .set_replica_eligibility(ReplicaEligibility::Leaving)
                .await;
        }
        NodeCommand::Weight(weight) if !(1..=MAX_WEIGHT).contains(&weight) => {
            return Err(CommandError::InvalidWeight(weight));
        }
        NodeCommand::Weight(weight) => {
            ensure_not_departing(coordinator)?;
            tracing::info!(weight, "node weight changed until the next restart");
            coordinator.set_weight(weight).await;
        }
        NodeCommand::Remove { node } => remove_node(coordinator, NodeId(node)).await?,
        NodeCommand::EndQuarantines { older_than_ms } => {
            tracing::warn!(
                window_ms = older_than_ms,
                "operator ended all quarantines older than this window"
            );
            engine
                .quarantine()
                .end_older_than(older_than_ms, engine.now())
                .await?;
        }
        NodeCommand::ResumeAfterLoss => {
            tracing::warn!("operator resumed all quarantined slots from their surviving copies");
            engine.quarantine().resume_after_loss().await?;
        }
        NodeCommand::ConfirmClock => {
            tracing::info!("an operator has confirmed the wall clock");
            engine.wall_clock().confirm();
        }
        NodeCommand::AcknowledgeLoss => {
            tracing::info!("operator cleared the alert about lost overrides");
            engine.quarantine().acknowledge_loss().await?;
        }
        NodeCommand::Replicas(_) | NodeCommand::Finalize => {
            unreachable!("`ClusterHandle::node_command` passes these to the catalog");
        }
    }
    Ok(())
}

/// Fails if this node is shutting down or is no longer a member. A new status would undo that
/// for its peers, which would, for example, move slots back to a node that is about to exit.
fn ensure_not_departing(coordinator: &Coordinator) -> Result<(), CommandError> {
    if coordinator.is_removed() {
        return Err(CommandError::Removed);
    }
    let status = coordinator.members().status();
    if status.replica == ReplicaEligibility::Left {
        return Err(CommandError::AlreadyLeft);
    }
    if status.owner == OwnerEligibility::Stopping {
        return Err(CommandError::ShuttingDown);
    }
    Ok(())
}

/// Fails if the other nodes are too few, or in too few zones, for the current replica count.
fn ensure_enough_other_nodes(coordinator: &Coordinator) -> Result<(), CommandError> {
    let local = coordinator.members().local_node();
    let placement = coordinator.placement();
    let replicas = placement.replica_count();
    if placement.replica_count_without(local) < replicas {
        return Err(CommandError::TooFewNodes(replicas));
    }
    if placement.needs_zone_of(local) {
        return Err(CommandError::LastInZone);
    }
    Ok(())
}

/// Removes a dead node. Fails until the slots that have thereby lost their quorum are recovered.
async fn remove_node(coordinator: &mut Coordinator, node: NodeId) -> Result<(), CommandError> {
    ensure_dead(coordinator, node)?;
    if coordinator.remove_member(node).await {
        tracing::warn!(removed = %node, "operator removed a node");
    }
    recovery::recover_own_slots(coordinator).await;
    ensure_recovered(coordinator, node)
}

/// Fails if `node` may still be granting.
fn ensure_dead(coordinator: &Coordinator, node: NodeId) -> Result<(), CommandError> {
    let members = coordinator.members();
    if node == members.local_node() {
        return Err(CommandError::RemoveSelf);
    }

    // The connection to a killed node outlives it by a few seconds. SWIM alone is not enough
    // either: packet loss can make it declare a live node down. And only a neighbour is pinged,
    // so the silence of any other node means nothing.
    let now = clock::mono_now();
    let last_heard = coordinator.consensus().last_heard(node);
    let is_silent = last_heard.is_none_or(|at| now.since(at) >= MIN_SILENCE);
    let is_pinged = coordinator.neighbours().contains(&node);
    let is_dead = is_pinged && is_silent && members.liveness(node) == Some(Liveness::Down);
    if members.is_connected(node) && !is_dead {
        return Err(CommandError::StillConnected { node });
    }

    if !members.is_view_settled(now) {
        return Err(CommandError::RecentlyConnected);
    }
    Ok(())
}

/// Fails if any slot is still to be recovered. That includes the slots of nodes that were
/// removed before `node`, which may have been waiting for this removal.
fn ensure_recovered(coordinator: &Coordinator, node: NodeId) -> Result<(), CommandError> {
    let lost = recovery::slots_to_recover(coordinator);
    let Some(&recoverer) = lost.keys().next() else {
        return Ok(());
    };

    let members = coordinator.members();
    let obstacle = match members.others().find(|&peer| !members.is_connected(peer)) {
        Some(peer) => RecoveryObstacle::Unreachable(peer),
        None => RecoveryObstacle::WaitingFor(recoverer),
    };
    Err(CommandError::NotRecovered {
        node,
        slots: lost.values().map(SlotSet::len).sum(),
        obstacle,
    })
}

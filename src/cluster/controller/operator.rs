//! Executes an operator's commands.

use std::time::Duration;

use ratelimit_core::protocol::member_status::{OwnerEligibility, ReplicaEligibility};
use ratelimit_core::runtime::simulation::{self, ResumeEvent};
use ratelimit_core::types::{MAX_WEIGHT, NodeId, SlotSet};
use ratelimit_engine::{Engine, clock};

use super::coordinator::Coordinator;
use super::handle::{CommandError, OperatorCommand, RecoveryObstacle};
use super::recovery;
use crate::gossip::swim::Liveness;

/// How long a connected node must have been silent before it can be removed. A live node echoes
/// several pings a second, and SWIM takes longer than this to declare a killed node down.
const MIN_SILENCE: Duration = Duration::from_secs(2);

/// The parts of the controller that an operator's command may change.
pub(super) struct CommandTarget<'a> {
    engine: &'a Engine,
    coordinator: &'a mut Coordinator,
}

impl<'a> CommandTarget<'a> {
    pub(super) const fn new(engine: &'a Engine, coordinator: &'a mut Coordinator) -> Self {
        Self {
            engine,
            coordinator,
        }
    }

    pub(super) async fn execute(&mut self, command: OperatorCommand) -> Result<(), CommandError> {
        let status = self.coordinator.members().status();
        match command {
            OperatorCommand::Drain => {
                self.ensure_not_departing()?;
                if status.replica == ReplicaEligibility::Leaving {
                    return Err(CommandError::Leaving);
                }
                self.ensure_enough_other_nodes()?;
                tracing::info!("draining: moving this node's slots to other nodes");
                self.coordinator
                    .set_replica_eligibility(ReplicaEligibility::Drained)
                    .await;
            }
            OperatorCommand::Resume => {
                self.ensure_not_departing()?;
                if status.may_hold_replicas() && status.owner == OwnerEligibility::LosingPackets {
                    return Err(CommandError::LosesPackets);
                }
                tracing::info!("resumed: this node takes slots again");
                simulation::observe(&ResumeEvent);
                self.coordinator
                    .set_replica_eligibility(ReplicaEligibility::Eligible)
                    .await;
            }
            // A repeat must not make the node a member again.
            OperatorCommand::Leave if status.replica == ReplicaEligibility::Left => {}
            OperatorCommand::Leave => {
                self.ensure_not_departing()?;
                self.ensure_enough_other_nodes()?;
                tracing::info!("leaving the cluster: draining this node first");
                self.coordinator
                    .set_replica_eligibility(ReplicaEligibility::Leaving)
                    .await;
            }
            OperatorCommand::Weight(weight) if !(1..=MAX_WEIGHT).contains(&weight) => {
                return Err(CommandError::InvalidWeight(weight));
            }
            OperatorCommand::Weight(weight) => {
                self.ensure_not_departing()?;
                tracing::info!(weight, "node weight changed until the next restart");
                self.coordinator.set_weight(weight).await;
            }
            OperatorCommand::Remove(node) => self.remove_node(node).await?,
            OperatorCommand::EndQuarantines { window_ms } => {
                tracing::warn!(
                    window_ms,
                    "operator ended all quarantines older than this window"
                );
                self.engine
                    .quarantine()
                    .end_older_than(window_ms, self.engine.now())
                    .await?;
            }
            OperatorCommand::ResumeAfterLoss => {
                tracing::warn!(
                    "operator resumed all quarantined slots from their surviving copies"
                );
                self.engine.quarantine().resume_after_loss().await?;
            }
            OperatorCommand::ConfirmClock => {
                tracing::info!("an operator has confirmed the wall clock");
                self.engine.wall_clock().confirm();
            }
            OperatorCommand::AcknowledgeLoss => {
                tracing::info!("operator cleared the alert about lost overrides");
                self.engine.quarantine().acknowledge_loss().await?;
            }
        }
        Ok(())
    }

    /// Fails if this node is shutting down or is no longer a member. A new status would undo that
    /// for its peers, which would, for example, move slots back to a node that is about to exit.
    fn ensure_not_departing(&self) -> Result<(), CommandError> {
        if self.coordinator.is_removed() {
            return Err(CommandError::Removed);
        }
        let status = self.coordinator.members().status();
        if status.replica == ReplicaEligibility::Left {
            return Err(CommandError::AlreadyLeft);
        }
        if status.owner == OwnerEligibility::Stopping {
            return Err(CommandError::ShuttingDown);
        }
        Ok(())
    }

    /// Fails if the other nodes are too few, or in too few zones, for the current replica count.
    fn ensure_enough_other_nodes(&self) -> Result<(), CommandError> {
        let local = self.coordinator.members().local_node();
        let placement = self.coordinator.placement();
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
    async fn remove_node(&mut self, node: NodeId) -> Result<(), CommandError> {
        self.ensure_dead(node)?;
        if self.coordinator.remove_member(node).await {
            tracing::warn!(removed = %node, "operator removed a node");
        }
        recovery::recover_own_slots(self.coordinator).await;
        self.ensure_recovered(node)
    }

    /// Fails if `node` may still be granting.
    fn ensure_dead(&self, node: NodeId) -> Result<(), CommandError> {
        let members = self.coordinator.members();
        if node == members.local_node() {
            return Err(CommandError::RemoveSelf);
        }

        // The connection to a killed node outlives it by a few seconds. SWIM alone is not enough
        // either: packet loss can make it declare a live node down. And only a neighbour is pinged,
        // so the silence of any other node means nothing.
        let now = clock::mono_now();
        let last_heard = self.coordinator.consensus().last_heard(node);
        let is_silent = last_heard.is_none_or(|at| now.since(at) >= MIN_SILENCE);
        let is_pinged = self.coordinator.neighbours().contains(&node);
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
    fn ensure_recovered(&self, node: NodeId) -> Result<(), CommandError> {
        let lost = recovery::slots_to_recover(self.coordinator);
        let Some(&recoverer) = lost.keys().next() else {
            return Ok(());
        };

        let members = self.coordinator.members();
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
}

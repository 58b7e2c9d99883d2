//! What the rest of the node asks for, and what operators command.

use std::collections::BTreeSet;
use std::time::Duration;

use super::control::Controller;
use super::handle::ControllerCommand;
use crate::cluster::consensus::event::ConsensusEvent;
use crate::cluster::gossip::cluster_settings::InvalidReplicaCount;
use crate::cluster::gossip::roster::MemberStatus;
use crate::cluster::gossip::swim::{Liveness, SwimEvent};
use crate::engine::clock;
use crate::protocol::admin::NodeCommand;
use crate::storage::fail_stop::StorageFailed;
use crate::types::{MAX_WEIGHT, NodeId};

/// How long after it has met another node, or has started, this one may lack what the others know. Who
/// looks for it finds it within a second or so, and tells at once what is new.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// How long a connected node must have said nothing to count as gone. One that lives tells digests every
/// second, and one that was killed is not taken for down before it has been silent for longer than this.
const MIN_SILENCE: Duration = Duration::from_secs(2);

/// Why an operator's command is not carried out. Nothing has changed, but for [`CommandError::PeerUnreachable`] and
/// [`CommandError::Storage`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    /// It would remove the node that it was told to.
    #[error("this is the node that is to be removed; tell it to leave, or ask another node")]
    RemoveSelf,
    /// It would remove a node that may still grant.
    #[error(
        "node {node} is connected; tell it to leave, or stop it and try again once it is down, \
         within some seconds"
    )]
    StillConnected {
        /// Which.
        node: NodeId,
    },
    /// The node may live, or another may have its slots, and this one has not heard of it yet.
    #[error(
        "this node has just started, or met another one, and may not know yet what the others know; \
         say this again in a few seconds"
    )]
    RecentlyConnected,
    /// The node is removed, but its slots may have gone to one that is not seen, or be given to that one.
    #[error(
        "node {node} is out of the cluster, but its slots wait: node {unseen} is not seen, and may own \
         them by now; remove that one too if it is gone for good, else say this again once it is back"
    )]
    PeerUnreachable {
        /// Which was to be removed.
        node: NodeId,
        /// Who must be seen, or removed too.
        unseen: NodeId,
    },
    /// It would leave too few nodes for the copies that there are.
    #[error(
        "too few nodes would be left to keep {0} copies of each slot: start another node first, or \
         give the copies up (`ratelimitctl cluster set replicas 1`)"
    )]
    TooFewNodes(usize),
    /// It would have a node take slots that has left.
    #[error("this node has left the cluster; restart it to have it take part again")]
    AlreadyLeft,
    /// It would give the node a weight that none has.
    #[error("a weight is 1 to {MAX_WEIGHT}, not {0}")]
    InvalidWeight(u32),
    /// It would give slots a number of replicas that none have.
    #[error(transparent)]
    InvalidReplicas(#[from] InvalidReplicaCount),
    /// What it changes cannot be stored.
    #[error(transparent)]
    Storage(#[from] StorageFailed),
}

impl Controller {
    /// Carries out a command.
    pub(super) async fn command(&mut self, command: ControllerCommand) {
        match command {
            ControllerCommand::Node(command, done) => {
                let carried_out = self.node_command(command).await;
                if let Err(refused) = &carried_out {
                    tracing::warn!(%refused, "an operator's command is not carried out, or not to its end");
                }
                // Who asked may have given up.
                done.send(carried_out).ok();
            }
            ControllerCommand::PoliciesChanged => {
                self.publish_self().await;
                self.tell_policies(None);
                // A node that has joined takes slots from now on.
                self.retarget().await;
            }
            // Who asked may have given up.
            ControllerCommand::Slot(slot, told) => drop(told.send(self.slot_view(slot))),
            ControllerCommand::Replicas(told) => drop(told.send(self.ring_replicas())),
            ControllerCommand::Drain(drained) => {
                self.waits_drained.push(drained);
                // Who has copies elsewhere hands over who decides, and keeps the copies it has.
                let standing = if self.targeted.replicas() > 1 {
                    MemberStatus::Stopping
                } else {
                    MemberStatus::Draining
                };
                self.set_standing(standing).await;
                self.note_drained();
            }
            ControllerCommand::AnnounceLeave => self.swim(SwimEvent::Leave),
        }
    }

    async fn node_command(&mut self, command: NodeCommand) -> Result<(), CommandError> {
        match command {
            NodeCommand::Drain => {
                self.can_be_spared()?;
                tracing::info!("draining: this node gives its slots to the others");
                self.set_standing(MemberStatus::Draining).await;
            }
            NodeCommand::Resume if self.standing == MemberStatus::Left => {
                return Err(CommandError::AlreadyLeft);
            }
            NodeCommand::Resume => {
                tracing::info!("this node takes slots again");
                self.leaving = false;
                self.set_standing(MemberStatus::Active).await;
            }
            NodeCommand::Leave => {
                self.can_be_spared()?;
                tracing::info!("leaving the cluster: this node gives its slots away first");
                self.leaving = true;
                self.set_standing(MemberStatus::Draining).await;
            }
            NodeCommand::Weight(weight) if !(1..=MAX_WEIGHT).contains(&weight) => {
                return Err(CommandError::InvalidWeight(weight));
            }
            NodeCommand::Weight(weight) => {
                tracing::info!(weight, "this node has another weight, until it restarts");
                self.settings.config.weight = weight;
                self.publish_self().await;
            }
            NodeCommand::Replicas(replicas) => {
                self.set_replicas(replicas).await?;
            }
            NodeCommand::Remove { node } => self.remove(NodeId(node)).await?,
            NodeCommand::EndQuarantines(window_ms) => {
                tracing::warn!(
                    window_ms,
                    "quarantines that have lasted for this window end on an operator's word"
                );
                let now = self.engine.now();
                self.engine.quarantine().end_older_than(window_ms, now)?;
            }
        }
        Ok(())
    }

    /// Whether the other nodes can hold as many copies of each slot as there are now.
    fn can_be_spared(&self) -> Result<(), CommandError> {
        let replicas = self.targeted.replicas();
        if self.targeted.replicas_without(self.engine.info().node) < replicas {
            return Err(CommandError::TooFewNodes(replicas));
        }
        Ok(())
    }

    /// Only the node that the operator asked takes the slots of those that are gone, and only if it sees all
    /// that are left: one that it does not see may own them by now, or be asked too, and both would serve them.
    async fn remove(&mut self, node: NodeId) -> Result<(), CommandError> {
        if node == self.engine.info().node {
            return Err(CommandError::RemoveSelf);
        }
        // The connection to a node that was killed lasts for some seconds more than the node. But gossip may
        // take one for down that lives, if packets were lost.
        let now = clock::mono_now();
        let heard_at = self.ownership.last_heard(node);
        let is_silent = heard_at.is_none_or(|at| now.since(at) >= MIN_SILENCE);
        let is_gone = is_silent && self.swim.liveness(node) == Some(Liveness::Down);
        if self.connected.contains(&node) && !is_gone {
            return Err(CommandError::StillConnected { node });
        }
        if now.since(self.met_at) < SETTLE_TIME {
            return Err(CommandError::RecentlyConnected);
        }
        tracing::warn!(
            removed = %node,
            "node removed on an operator's word; slots that no other node holds start empty, in quarantine"
        );
        if self.roster.remove(node) {
            self.roster_changed().await;
            self.tell_news(node);
        }
        // Those that were removed before too: their slots may have waited for this.
        let removed = self.roster.removed().filter(|it| self.holds_any(*it));
        let removed: BTreeSet<NodeId> = removed.collect();
        if !self.ownership.would_force_recover(&removed) {
            return Ok(());
        }
        let me = self.engine.info().node;
        let left = self.roster.entries();
        let left = left.filter(|it| it.is_member() && it.node != me);
        let unseen = left
            .map(|it| it.node)
            .find(|it| !self.connected.contains(it));
        if let Some(unseen) = unseen {
            return Err(CommandError::PeerUnreachable { node, unseen });
        }
        for gone in removed {
            // A session that outlived it ended when the roster changed. Of that the ownership must know first:
            // it believes nobody that a connected node is gone.
            if self.connected.contains(&gone) {
                self.lost(gone).await;
            }
            self.ownership(ConsensusEvent::ForceRecover { gone }).await;
        }
        Ok(())
    }
}

//! Who should hold each slot, by the roster, by what the operator wants of the cluster, and by who has
//! been down for too long.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::control::Controller;
use crate::cluster::consensus::event::ConsensusEvent;
use crate::cluster::gossip::cluster_settings::{ClusterSettings, InvalidReplicaCount};
use crate::cluster::gossip::roster::MemberStatus;
use crate::cluster::peer::frame::PeerFrame;
use crate::engine::clock;
use crate::routing::placement::{self, PlacementNode};
use crate::types::{NodeId, Replicas, Slot};

/// Name of the cluster's settings in `meta`.
pub(super) const CLUSTER_SETTINGS_KEY: &str = "cluster_settings";

/// What targets follow from.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Targeted {
    members: Vec<PlacementNode>,
    replicas: usize,
    /// Slots that are left to their owners, which are down.
    waiting: Vec<(Slot, NodeId)>,
    /// Whom slots may be taken from.
    reachable: Vec<NodeId>,
    removed: BTreeSet<NodeId>,
}

impl Targeted {
    /// How many nodes take slots.
    pub(super) fn members(&self) -> usize {
        self.members.len()
    }

    /// How many replicas each slot should have.
    pub(super) fn replicas(&self) -> usize {
        placement::effective_replicas(self.members.len(), self.replicas)
    }

    /// How many each could have if `node` took none.
    pub(super) fn replicas_without(&self, node: NodeId) -> usize {
        let others = self.members.iter().filter(|it| it.node != node);
        placement::effective_replicas(others.count(), self.replicas)
    }
}

impl Controller {
    /// Works out who should hold each slot, and tells the ownership if that, who can be reached, or who
    /// was removed has changed. A node that joins takes no slots before it has the cluster's policies:
    /// it would grant by its own file.
    pub(super) async fn retarget(&mut self) {
        let me = self.engine.info().node;
        if self.cluster.active_policies().version == 0 && !self.holds_any(me) {
            return;
        }
        let replicas = usize::from(self.wanted.replicas());
        let mut reachable: Vec<NodeId> = self.connected.iter().copied().collect();
        reachable.push(self.engine.info().node);
        if self.takes_no_slots() {
            reachable.clear();
        }
        let members = self.members(replicas);
        let waiting = match placement::effective_replicas(members.len(), replicas) {
            1 => self.waiting(),
            _ => Vec::new(),
        };
        let targeted = Targeted {
            members,
            replicas,
            waiting,
            reachable,
            removed: self.roster.removed().collect(),
        };
        if targeted == self.targeted {
            return;
        }
        let last = &self.targeted;
        let same_members = (&targeted.members, targeted.replicas) == (&last.members, last.replicas);
        let same_waiting = targeted.waiting == last.waiting;
        if !same_members {
            self.tell_of_replicas(&targeted);
        }
        // Without any member to take them, slots stay where they are.
        if !(same_members && same_waiting)
            && let Some(mut targets) = placement::targets(&targeted.members, replicas)
        {
            for (slot, owner) in &targeted.waiting {
                if let Some(target) = targets.get_mut(slot.index()) {
                    *target = Replicas::from_nodes(&[*owner]);
                }
            }
            self.targets = Arc::new(targets);
        }
        let reachable = targeted.reachable.clone();
        let nodes = targeted.removed.clone();
        self.targeted = targeted;
        self.changed = true;
        self.ownership(ConsensusEvent::NodesRemoved { nodes }).await;
        let targets = self.targets.to_vec();
        let event = ConsensusEvent::TargetsChanged { targets, reachable };
        self.ownership(event).await;
    }

    /// The slots of owners that are down, each with its owner. With one replica nobody else can take them.
    fn waiting(&self) -> Vec<(Slot, NodeId)> {
        let members = self.roster.ring_members().map(|it| it.node);
        let down: BTreeSet<NodeId> = members.filter(|node| self.is_down(*node)).collect();
        if down.is_empty() {
            return Vec::new();
        }
        let owners =
            Slot::all().filter_map(|slot| Some((slot, self.ownership.chosen(slot)?.owner)));
        owners.filter(|(_, owner)| down.contains(owner)).collect()
    }

    /// The nodes that slots should be on. What is to move goes to none that is down. With one replica
    /// such a node keeps what it has, since nobody else has that; with more, its replicas are made
    /// elsewhere once it is given up, if there are nodes enough without it.
    fn members(&self, replicas: usize) -> Vec<PlacementNode> {
        let (now, patience) = (clock::mono_now(), self.settings.config.repair_after);
        let given_up = |node: NodeId| {
            let down = self.down_since.get(&node);
            let down_for = down.map(|since| now.since(*since));
            replicas > 1
                && down_for.is_some_and(|it| is_given_up(it, patience, || self.holds_any(node)))
        };
        let entries = self.roster.ring_members();
        let members = entries.map(|it| PlacementNode {
            node: it.node,
            weight: it.weight,
            zone: it.zone.clone(),
            unavailable: it.status == MemberStatus::Stopping || self.is_down(it.node),
        });
        without(members, given_up)
    }

    fn tell_of_replicas(&self, targeted: &Targeted) {
        // Nobody waits for more nodes when the whole cluster stops.
        if targeted.members.iter().all(|it| it.unavailable) {
            return;
        }
        let (wanted, possible) = (targeted.replicas, targeted.replicas());
        if wanted != possible {
            tracing::warn!(
                wanted,
                nodes = targeted.members.len(),
                "each slot is on one node only until {} nodes take slots: the loss of a node stops \
                 its keys",
                placement::MIN_NODES_FOR_REPLICATION,
            );
        } else if possible != self.targeted.replicas() {
            tracing::info!(replicas = possible, "replicas of each slot");
        }
    }

    /// Takes over what the operator wants of the cluster, as another node has told it.
    pub(super) async fn learn_settings(&mut self, from: NodeId, version: u64, replicas: u8) {
        match ClusterSettings::new(version, replicas) {
            Ok(settings) => self.adopt(settings).await,
            Err(error) => {
                tracing::warn!(peer = %from, %error, "the cluster's settings are not taken over");
            }
        }
    }

    /// Has each slot on so many nodes, on the operator's word.
    ///
    /// # Errors
    /// [`InvalidReplicaCount`]; nothing has changed.
    pub(super) async fn set_replicas(&mut self, replicas: u8) -> Result<(), InvalidReplicaCount> {
        let settings = self.wanted.with_replicas(replicas)?;
        tracing::info!(replicas, "the operator wants another number of replicas");
        self.adopt(settings).await;
        Ok(())
    }

    async fn adopt(&mut self, settings: ClusterSettings) {
        if !self.wanted.merge(settings) {
            return;
        }
        let put = self
            .engine
            .put_meta(CLUSTER_SETTINGS_KEY, &settings.to_bytes());
        if put.is_err() {
            return;
        }
        self.tell_settings(None);
        self.retarget().await;
    }

    /// Tells one peer, or all, what the operator wants of the cluster.
    pub(super) fn tell_settings(&mut self, to: Option<NodeId>) {
        let frame = PeerFrame::Settings {
            version: self.wanted.version(),
            replicas: self.wanted.replicas(),
        };
        self.tell(to, &frame);
    }
}

/// Whether nobody waits any more for a node that has been down for so long. One that holds nothing is not
/// waited for: a node that has just started does not know since when another is down, but so it agrees
/// with those who gave that one up long ago.
fn is_given_up(down_for: Duration, patience: Duration, holds_any: impl FnOnce() -> bool) -> bool {
    down_for >= patience || !holds_any()
}

/// The members but those that are given up, by node id.
fn without(
    members: impl Iterator<Item = PlacementNode>,
    is_given_up: impl Fn(NodeId) -> bool,
) -> Vec<PlacementNode> {
    let (gone, there): (Vec<PlacementNode>, Vec<PlacementNode>) =
        members.partition(|it| is_given_up(it.node));
    // Without these the others would give up the copies that they have.
    let too_few = there.len() < placement::MIN_NODES_FOR_REPLICATION;
    let kept = if too_few { gone } else { Vec::new() };
    let mut members: Vec<PlacementNode> = there.into_iter().chain(kept).collect();
    members.sort_by_key(|it| it.node);
    members
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(600);

    #[test]
    fn a_node_that_restarts_wants_what_those_want_who_gave_up_another_long_ago() {
        let members = ["a", "a", "b", "c"].into_iter().zip(1..);
        let members = members.map(|(zone, id)| PlacementNode {
            node: NodeId(id * 0x9e37_79b9),
            weight: 1,
            zone: zone.to_owned(),
            unavailable: id == 1,
        });
        let members: Vec<PlacementNode> = members.collect();
        let dead = members[0].node;
        // Who should hold each slot for one that has missed the node for so long, as the slots are now.
        let wanted = |down_for, now: &[Replicas]| {
            let holds_any = || now.iter().any(|it| it.contains(dead));
            let given_up =
                |node: NodeId| node == dead && is_given_up(down_for, PATIENCE, holds_any);
            placement::targets(&without(members.iter().cloned(), given_up), 3).unwrap()
        };
        let before = placement::targets(&members, 3).unwrap();
        assert_eq!(wanted(Duration::ZERO, &before), before, "it may be back");
        let repaired = wanted(PATIENCE, &before);
        assert_ne!(repaired, before);
        assert_eq!(wanted(Duration::ZERO, &repaired), repaired);
    }
}

//! The cluster's nodes: who they are, who answers, and who should hold each slot by that.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::control::Controller;
use super::status::ClusterView;
use super::stored;
use crate::cluster::consensus::MoveStage;
use crate::cluster::gossip::roster::{MemberStatus, RosterEntry, RosterError};
use crate::cluster::gossip::swim::{Liveness, SwimEffect, SwimEvent};
use crate::cluster::peer::frame::{PeerFrame, roster_frames};
use crate::engine::clock;
use crate::protocol::admin::{HandOff, NodeState, RingNode};
use crate::types::{BootCounter, NodeId, Slot};

/// Name of the roster in `meta`.
pub(super) const ROSTER_KEY: &str = "roster";

/// How often peers are told digests of what this node knows, in case they missed it.
pub(super) const TELL: Duration = Duration::from_secs(1);

impl Controller {
    /// Lets the members take notice, and does what they want.
    pub(super) fn swim(&mut self, event: SwimEvent) {
        for effect in self.swim.step(clock::mono_now(), event) {
            match effect {
                SwimEffect::Send { to, bytes } => {
                    // Gossip that is lost is made good by the next.
                    self.net.send_datagram(to.node, bytes);
                }
                SwimEffect::WakeAt(at) => self.wake_at = self.wake_at.min(at),
                SwimEffect::MemberUp { member } => {
                    self.changed = true;
                    self.down_since.remove(&member.node);
                    tracing::info!(peer = %member.node, address = member.address.as_str(), "node is up");
                }
                SwimEffect::MemberSuspect { member } => {
                    self.changed = true;
                    if !self.has_handed_over(member.node) {
                        tracing::info!(peer = %member.node, "node does not answer");
                    }
                }
                SwimEffect::MemberDown { member } => {
                    self.changed = true;
                    let now = clock::mono_now();
                    self.down_since.entry(member.node).or_insert(now);
                    let address = member.address.as_str();
                    if self.has_handed_over(member.node) {
                        tracing::info!(peer = %member.node, address, "node has stopped");
                    } else {
                        tracing::warn!(
                            peer = %member.node, address,
                            "node is down; slots that only it holds wait for it, and on_failure answers their keys; others are taken over"
                        );
                    }
                }
                SwimEffect::Alone if self.others() > 0 => {
                    let outcome = match self.targeted.replicas() {
                        1 => "goes on with its own slots",
                        _ => {
                            "does as on_failure of each policy says, since a grant takes a majority of replicas"
                        }
                    };
                    tracing::warn!("no other node answers; this one {outcome}");
                }
                SwimEffect::Alone => {}
                SwimEffect::Joined => tracing::info!("in touch with the cluster"),
                SwimEffect::Renewed { .. } => {
                    tracing::warn!(
                        "the others took this node for dead; it tells them that it lives"
                    );
                }
            }
        }
    }

    /// Changes what this node is to the cluster.
    pub(super) async fn set_standing(&mut self, standing: MemberStatus) {
        self.standing = standing;
        self.publish_self().await;
    }

    /// Says anew what this node is, and tells the others if that changed.
    pub(super) async fn publish_self(&mut self) {
        let about = self.engine.info();
        let entry = RosterEntry {
            node: about.node,
            boot: BootCounter(about.boot_counter),
            revision: 0,
            status: self.standing,
            weight: self.settings.config.weight,
            policy_hash: self.cluster.active_policies().hash,
            addresses: vec![self.settings.advertise.clone()],
            certificate: self.settings.certificate.clone(),
            zone: self.settings.config.zone.clone(),
        };
        match self.roster.publish(entry) {
            Ok(true) => {
                self.roster_changed().await;
                self.tell_news(self.engine.info().node);
            }
            Ok(false) => {}
            Err(error @ RosterError::Removed { .. }) => self.shut_out(&error.to_string()).await,
            Err(error) => tracing::error!(%error, "this node cannot take part in the cluster"),
        }
    }

    /// The roster is another one: store it, dial by it, and work out the targets.
    pub(super) async fn roster_changed(&mut self) {
        self.changed = true;
        let put = self.engine.put_meta(ROSTER_KEY, &self.roster.to_bytes());
        if put.is_err() {
            return;
        }
        let part = self.roster.entries().filter(|entry| entry.is_member());
        let addresses = part.filter_map(|it| Some((it.node, it.addresses.first()?.clone())));
        let addresses: Vec<_> = addresses.collect();
        let texts = addresses.iter();
        let texts: Vec<_> = texts
            .map(|(node, address)| (*node, address.as_str().to_owned()))
            .collect();
        self.cluster.forwarder.set_nodes(&texts);
        self.net.set_targets(addresses);
        self.net.set_roster(self.roster.clone());
        let peers = stored::peers(&self.roster, self.engine.info());
        self.cluster
            .policies(&self.engine, |sets| sets.peers(peers));
        self.retarget().await;
    }

    /// How many other nodes the cluster has.
    pub(super) fn others(&self) -> usize {
        let me = self.engine.info().node;
        let others = self.roster.entries();
        others
            .filter(|entry| entry.node != me && entry.is_member())
            .count()
    }

    /// Tells the whole roster to a peer that is new, or knows another one.
    pub(super) fn tell_roster(&mut self, to: NodeId) {
        for frame in roster_frames(self.roster.entries()) {
            self.tell(Some(to), &frame);
        }
    }

    /// Tells all peers what this node has changed of itself, or of one that it removes. Not the whole roster:
    /// who misses something gets that by its digest.
    pub(super) fn tell_news(&mut self, of: NodeId) {
        let entries = self.roster.entries();
        for frame in roster_frames(entries.filter(|it| it.node == of)) {
            self.tell(None, &frame);
        }
    }

    /// Passes on to a few peers what another node has told of these. Whoever changes something tells all that
    /// it reaches: did each of them tell all too, that would take a frame for each pair of nodes.
    pub(super) fn pass_on(&mut self, news: &[NodeId]) {
        let peers = gossip_targets(self.engine.info().node, &self.connected);
        let entries = self.roster.entries();
        for frame in roster_frames(entries.filter(|it| news.contains(&it.node))) {
            for peer in &peers {
                self.tell(Some(*peer), &frame);
            }
        }
    }

    /// Tells one peer, or all, which policies are in force here.
    pub(super) fn tell_policies(&mut self, to: Option<NodeId>) {
        let set = self.cluster.active_policies();
        let frame = PeerFrame::Policies {
            version: set.version,
            hash: set.hash,
        };
        self.tell(to, &frame);
    }

    /// Tells all peers digests of what all should know.
    pub(super) fn tell_digests(&mut self) {
        let frame = PeerFrame::RosterDigest(self.roster.digest());
        self.tell(None, &frame);
        self.tell_policies(None);
        self.tell_settings(None);
    }

    pub(super) fn tell(&mut self, to: Option<NodeId>, frame: &PeerFrame) {
        let peers: Vec<NodeId> = match to {
            Some(peer) => vec![peer],
            None => self.connected.iter().copied().collect(),
        };
        for peer in peers {
            self.net.send(peer, frame);
        }
    }

    /// Whether it says something about a peer that its connections are lost: not if it has left, or if this
    /// node has, since the others then close them.
    pub(super) fn misses(&self, peer: NodeId) -> bool {
        let mut entries = self.roster.entries();
        let has_left = entries.any(|entry| entry.node == peer && !entry.is_member());
        self.standing != MemberStatus::Left && !has_left
    }

    /// Tells those who wait that this node owns nothing, or that what it owns cannot go to others.
    pub(super) fn note_drained(&mut self) {
        let gives_away = matches!(
            self.standing,
            MemberStatus::Draining | MemberStatus::Stopping
        );
        if !gives_away || self.waits_drained.is_empty() {
            return;
        }
        // Where all are stopped at once, nobody takes anything.
        let takes = |it: &RosterEntry| {
            it.status == MemberStatus::Active && self.connected.contains(&it.node)
        };
        // Who can write nothing can give nothing away.
        let is_stuck = self.engine.fail_stop().is_tripped() || !self.roster.entries().any(takes);
        let owns_none = self.ownership.owned_count() == 0 && !self.is_taking_slots();
        if owns_none || is_stuck {
            for waiting in self.waits_drained.drain(..) {
                // Who waited may have given up.
                waiting.send(owns_none).ok();
            }
        }
    }

    /// After a drain that was to end in leaving: leave, once no slot counts on this node any more.
    pub(super) async fn leave_if_drained(&mut self) {
        let me = self.engine.info().node;
        let is_leaving = self.leaving && self.standing == MemberStatus::Draining;
        if is_leaving && !self.holds_any(me) && !self.is_taking_slots() {
            tracing::info!("left the cluster: this node holds nothing and may be stopped");
            self.set_standing(MemberStatus::Left).await;
        }
    }

    /// Whether slots are on their way to this node: what has begun before it was to go comes to its end.
    fn is_taking_slots(&self) -> bool {
        let mut progress = self.ownership.progress().into_iter();
        progress.any(|it| it.from != it.to && it.stage != MoveStage::CatchUp)
    }

    /// Whether a node has said that it goes, and owns nothing any more.
    fn has_handed_over(&self, node: NodeId) -> bool {
        let mut entries = self.roster.entries();
        let goes = entries.any(|it| it.node == node && it.status != MemberStatus::Active);
        let mut chosen = Slot::all().filter_map(|slot| self.ownership.chosen(slot));
        goes && chosen.all(|it| it.owner != node)
    }

    /// Whether a node is the owner or another replica of any slot.
    pub(super) fn holds_any(&self, node: NodeId) -> bool {
        let mut chosen = Slot::all().filter_map(|slot| self.ownership.chosen(slot));
        chosen.any(|it| it.replicas.contains(node))
    }

    /// Takes nodes that do not answer for down from now on, if this node has never seen them up: gossip
    /// tells only of those that were.
    pub(super) fn note_unseen(&mut self) {
        let now = clock::mono_now();
        let members = self.roster.ring_members().map(|it| it.node);
        let down: Vec<NodeId> = members.filter(|node| self.is_down(*node)).collect();
        for node in down {
            self.down_since.entry(node).or_insert(now);
        }
    }

    /// Whether a node is out of reach, and gossip does not know better.
    pub(super) fn is_down(&self, node: NodeId) -> bool {
        let is_here = node == self.engine.info().node || self.connected.contains(&node);
        !is_here && matches!(self.swim.liveness(node), None | Some(Liveness::Down))
    }

    /// Shows admins what is known now.
    pub(super) fn show(&self) {
        let trips = self.net.round_trips();
        let trip = |node| {
            let trip = trips.iter().find(|(of, _)| *of == node);
            trip.map_or(0, |(_, trip)| {
                u64::try_from(trip.as_micros()).unwrap_or(u64::MAX)
            })
        };
        let nodes = self.roster.entries().map(|entry| RingNode {
            node: entry.node.0,
            address: entry
                .addresses
                .first()
                .map_or_else(String::new, |address| address.as_str().to_owned()),
            state: self.state_of(entry),
            boot_counter: entry.boot.0,
            weight: entry.weight,
            policies: entry.policy_hash,
            round_trip_us: trip(entry.node),
        });
        let bytes = self.bytes.values().map(|it| it.load(Ordering::Relaxed));
        let bytes: u64 = bytes.sum();
        let moves = self.ownership.progress().into_iter();
        let hand_offs = moves.filter(|it| it.from != it.to).map(|it| HandOff {
            from: it.from.0,
            to: it.to.0,
            slots: u32::try_from(it.slots).unwrap_or(u32::MAX),
            step: step(it.stage).to_owned(),
            bytes,
        });
        self.cluster.publish_view(ClusterView {
            nodes: nodes.collect(),
            hand_offs: hand_offs.collect(),
            rejected_messages: self.net.rejected_count(),
            freezes: self.seals.told(),
            eviction_reason: self.shut_out.clone(),
            targets: Arc::clone(&self.targets),
        });
    }

    fn state_of(&self, entry: &RosterEntry) -> NodeState {
        let node = entry.node;
        match entry.status {
            MemberStatus::Left => NodeState::Left,
            MemberStatus::Removed => NodeState::Removed,
            // One that went without having given all away may never be back.
            MemberStatus::Draining | MemberStatus::Stopping if self.is_down(node) => {
                NodeState::Down
            }
            MemberStatus::Draining => NodeState::Draining,
            MemberStatus::Stopping => NodeState::Stopping,
            MemberStatus::Active if node == self.engine.info().node => NodeState::Alive,
            MemberStatus::Active => match self.swim.liveness(node) {
                Some(Liveness::Up) => NodeState::Alive,
                Some(Liveness::Suspect) => NodeState::Suspect,
                Some(Liveness::Down) | None => NodeState::Down,
            },
        }
    }
}

/// Whom a node passes news on to: of those that it is connected to, by their ids and round as in a ring, the
/// next one, the second, the fourth, the eighth and so on. So what any node knows is soon with all, also
/// where many links are cut; whom it misses, the digests find.
pub(super) fn gossip_targets(me: NodeId, connected: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let ring = connected.range(me..).chain(connected.range(..me));
    let placed = ring.copied().zip(1_usize..);
    let told = placed.filter(|(_, place)| place.is_power_of_two());
    told.map(|(peer, _)| peer).collect()
}

const fn step(stage: MoveStage) -> &'static str {
    match stage {
        MoveStage::CatchUp => "catch-up",
        MoveStage::PreCopy => "pre-copy",
        MoveStage::Prepare => "seal",
        MoveStage::Fetch => "fetch",
        MoveStage::Install => "install",
        MoveStage::AdoptEpoch => "become",
        MoveStage::Accept => "accept",
        MoveStage::Finish => "finish",
    }
}

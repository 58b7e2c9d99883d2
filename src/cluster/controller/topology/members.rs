//! This node's view of the cluster's members: the roster (who belongs), SWIM (who responds), and
//! the control connections (who is connected).
//!
//! A node that changes a roster entry sends it to all of its peers, and each of them relays it to a
//! few more. Periodic digests repair whatever that misses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ratelimit_core::protocol::admin::{NodeState, RingNode};
use ratelimit_core::protocol::member_status::{
    MemberStatus, OwnerEligibility, ReplicaEligibility, UnfitReason,
};
use ratelimit_core::types::{MonoTime, NodeId, Replicas};
use ratelimit_engine::clock;

use crate::consensus::Consensus;
use crate::gossip::identity::Address;
use crate::gossip::roster::{Roster, RosterEntry, RosterError};
use crate::gossip::swim::{Liveness, Swim, SwimEffect, SwimEvent};
use crate::peer::PeerNetwork;
use crate::peer::frame::{PeerFrame, roster_frames};

/// How long this node's view may be out of date after it has started or connected to a peer. Peers
/// find it within about a second, and then send what they know at once.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// How long a node had been down at some time. It may have failed before this node's clock began.
#[derive(Debug, Clone, Copy)]
struct DownTimer {
    elapsed: Duration,
    at: MonoTime,
}

impl DownTimer {
    const fn starting_at(at: MonoTime) -> Self {
        let elapsed = Duration::ZERO;
        Self { elapsed, at }
    }
}

/// Whether the reason is one that only a comparison with the peers shows. Only one node at a time
/// is unfit for such a reason.
pub(in crate::controller) const fn is_slowness(reason: UnfitReason) -> bool {
    matches!(reason, UnfitReason::SlowDisk | UnfitReason::ShortOfCpu)
}

/// Membership state. Persisting the roster is left to the caller.
pub(in crate::controller) struct Members {
    /// This node's roster entry as it should be. [`Members::publish_local`] puts it in the roster.
    local: RosterEntry,
    roster: Roster,
    swim: Swim,
    /// The earliest tick that SWIM has requested since the last one.
    wake_at: Option<MonoTime>,
    /// Peers with a control connection.
    connected: BTreeSet<NodeId>,
    /// Whether any peer has accepted this incarnation.
    was_admitted: bool,
    /// When the latest connection opened, or else when the controller started.
    last_contact: MonoTime,
    down_timers: BTreeMap<NodeId, DownTimer>,
    /// The policy hash that each node has announced last. If it were in the roster, a change of
    /// policies would make every node sync the roster once per member.
    policy_hashes: BTreeMap<NodeId, u64>,
}

impl Members {
    pub(in crate::controller) fn new(local: RosterEntry, roster: Roster, swim: Swim) -> Self {
        Self {
            local,
            roster,
            swim,
            wake_at: None,
            connected: BTreeSet::new(),
            was_admitted: false,
            last_contact: clock::mono_now(),
            down_timers: BTreeMap::new(),
            policy_hashes: BTreeMap::new(),
        }
    }

    // This node.

    pub(in crate::controller) const fn local_node(&self) -> NodeId {
        self.local.node
    }

    pub(in crate::controller) const fn status(&self) -> MemberStatus {
        self.local.status
    }

    /// A change reaches the roster through [`Self::publish_local`].
    pub(in crate::controller) const fn local_mut(&mut self) -> &mut RosterEntry {
        &mut self.local
    }

    /// Updates this node's roster entry. Returns whether the roster changed.
    pub(in crate::controller) fn publish_local(&mut self) -> Result<bool, RosterError> {
        self.roster.publish(self.local.clone())
    }

    // The roster.

    pub(in crate::controller) const fn roster(&self) -> &Roster {
        &self.roster
    }

    pub(in crate::controller) const fn roster_mut(&mut self) -> &mut Roster {
        &mut self.roster
    }

    /// A member that is down, and whose address this node has taken over.
    pub(in crate::controller) fn predecessor(&self) -> Option<NodeId> {
        let found = self.roster.entries().find(|entry| {
            entry.is_member() && entry.addresses == self.local.addresses && self.is_down(entry.node)
        });
        found.map(|entry| entry.node)
    }

    /// Whether a node is down, and a live member has taken over its address.
    pub(in crate::controller) fn has_successor(&self, node: NodeId) -> bool {
        if !self.is_down(node) {
            return false;
        }
        let Some(old) = self.roster.get(node) else {
            return false;
        };
        self.roster
            .ring_members()
            .any(|new| new.addresses == old.addresses && !self.is_down(new.node))
    }

    /// Merges entries from a peer. Returns the nodes whose entries changed.
    pub(in crate::controller) fn merge(
        &mut self,
        from: NodeId,
        entries: Vec<RosterEntry>,
        network: &PeerNetwork,
    ) -> Vec<NodeId> {
        let size_before = self.roster.entries().len();
        let mut changed = Vec::new();
        for entry in entries {
            let node = entry.node;
            match self.roster.merge(entry) {
                Ok(true) => changed.push(node),
                Ok(false) => {}
                Err(error) => network.report_violation(from, &error.to_string()),
            }
        }
        if let Some(remaining) = self.roster.capacity_warning(size_before) {
            tracing::warn!(
                remaining,
                "the cluster is running out of node ids, because it remembers every node it ever had; \
                 keep data directories when machines are replaced"
            );
        }
        changed
    }

    /// The address of each current member.
    pub(in crate::controller) fn addresses(&self) -> Vec<(NodeId, Address)> {
        self.roster
            .entries()
            .filter(|entry| entry.is_member())
            .filter_map(|entry| Some((entry.node, entry.addresses.first()?.clone())))
            .collect()
    }

    /// The current members, apart from this node.
    pub(in crate::controller) fn others(&self) -> impl Iterator<Item = NodeId> {
        self.roster
            .entries()
            .filter(|entry| entry.is_member() && entry.node != self.local.node)
            .map(|entry| entry.node)
    }

    /// Whether the peer is expected to close its connections, because it or this node has left.
    pub(in crate::controller) fn expects_disconnect(&self, peer: NodeId) -> bool {
        self.status().replica == ReplicaEligibility::Left
            || self
                .roster
                .get(peer)
                .is_some_and(|entry| !entry.is_member())
    }

    /// Whether `node` is a connected peer that is willing to take slots.
    pub(in crate::controller) fn is_active_peer(&self, node: NodeId) -> bool {
        let entry = self.roster.get(node);
        self.is_connected(node) && entry.is_some_and(|it| it.status.may_own_slots())
    }

    /// Whether all other members have announced that they stop. The stored roster proves nothing,
    /// because they may have restarted since, so a peer must have brought it up to date.
    pub(in crate::controller) fn are_all_others_stopping(&self, now: MonoTime) -> bool {
        let is_up_to_date = self.was_admitted && self.is_view_settled(now);
        let is_stopping = |node| {
            let entry = self.roster.get(node);
            entry.is_some_and(|it| it.status.owner == OwnerEligibility::Stopping)
        };
        self.others().all(|node| is_up_to_date && is_stopping(node))
    }

    /// Whether `peer` is in this node's zone. A node without a zone shares it with nobody.
    pub(in crate::controller) fn is_in_local_zone(&self, peer: NodeId) -> bool {
        let zone = self.roster.get(peer).and_then(|entry| entry.zone.as_ref());
        zone.is_some() && zone == self.local.zone.as_ref()
    }

    // Sending.

    pub(in crate::controller) fn broadcast(&self, frame: &PeerFrame, network: &PeerNetwork) {
        for &peer in &self.connected {
            network.send(peer, frame);
        }
    }

    pub(in crate::controller) fn send_roster(&self, peer: NodeId, network: &PeerNetwork) {
        // A node's position on the ring depends on the history. Send that first, or the peer would
        // briefly compute wrong targets.
        for part in self.roster.history().split() {
            network.send(peer, &PeerFrame::RosterHistory(part));
        }
        for frame in roster_frames(self.roster.entries()) {
            network.send(peer, &frame);
        }
    }

    /// Sends all peers an entry that this node has changed.
    pub(in crate::controller) fn broadcast_entry(&self, node: NodeId, network: &PeerNetwork) {
        for frame in roster_frames(self.roster.get(node)) {
            self.broadcast(&frame, network);
        }
    }

    /// Relays entries that another node has changed to a few peers. Relaying to all would take one
    /// frame per pair of nodes.
    pub(in crate::controller) fn relay_entries(&self, nodes: &[NodeId], network: &PeerNetwork) {
        let peers = gossip_targets(self.local.node, &self.connected);
        let entries = self
            .roster
            .entries()
            .filter(|entry| nodes.contains(&entry.node));
        for frame in roster_frames(entries) {
            for &peer in &peers {
                network.send(peer, &frame);
            }
        }
    }

    // Connections.

    pub(in crate::controller) fn on_connected(&mut self, peer: NodeId) {
        self.connected.insert(peer);
        self.was_admitted = true;
        self.reset_last_contact();
    }

    pub(in crate::controller) fn on_disconnected(&mut self, peer: NodeId) {
        self.connected.remove(&peer);
        if self.roster.get(peer).is_none() {
            self.policy_hashes.remove(&peer);
        }
    }

    pub(in crate::controller) const fn connected(&self) -> &BTreeSet<NodeId> {
        &self.connected
    }

    pub(in crate::controller) fn is_connected(&self, node: NodeId) -> bool {
        self.connected.contains(&node)
    }

    pub(in crate::controller) const fn was_admitted(&self) -> bool {
        self.was_admitted
    }

    /// Whether this node and its connected peers include a quorum of `replicas`.
    pub(in crate::controller) fn reaches_quorum_of(&self, replicas: &Replicas) -> bool {
        replicas.has_quorum(|node| node == self.local.node || self.is_connected(node))
    }

    /// Whether the peers have had time to tell this node what they know.
    pub(in crate::controller) fn is_view_settled(&self, now: MonoTime) -> bool {
        now.since(self.last_contact) >= SETTLE_TIME
    }

    pub(in crate::controller) fn reset_last_contact(&mut self) {
        self.last_contact = clock::mono_now();
    }

    // Liveness.

    /// Delivers an event to SWIM, sends its packets, and logs what it detects. Returns whether a
    /// member's liveness changed. `consensus` and `replica_count` only affect the wording of the
    /// log.
    pub(in crate::controller) fn step_swim(
        &mut self,
        event: SwimEvent,
        network: &PeerNetwork,
        consensus: &Consensus,
        replica_count: usize,
    ) -> bool {
        if matches!(event, SwimEvent::Tick) {
            self.wake_at = None;
        }
        let mut changed = false;
        for effect in self.swim.step(clock::mono_now(), event) {
            match effect {
                SwimEffect::Send { to, bytes } => {
                    // SWIM tolerates lost packets.
                    network.send_datagram(to.node, bytes);
                }
                SwimEffect::WakeAt(at) => {
                    self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
                }
                SwimEffect::MemberUp { member } => {
                    changed = true;
                    self.down_timers.remove(&member.node);
                    tracing::info!(peer = %member.node, address = member.address.as_str(), "node is up");
                }
                SwimEffect::MemberSuspect { member } => {
                    changed = true;
                    if !self.has_drained(member.node, consensus) {
                        tracing::info!(peer = %member.node, "node is not responding");
                    }
                }
                SwimEffect::MemberDown { member } => {
                    changed = true;
                    let peer = member.node;
                    let address = member.address.as_str();
                    let timer = DownTimer::starting_at(clock::mono_now());
                    self.down_timers.entry(peer).or_insert(timer);
                    if self.has_drained(peer, consensus) {
                        tracing::info!(%peer, address, "node has stopped");
                    } else {
                        tracing::warn!(
                            %peer, address,
                            "node is down; its replicated slots fail over, and on_failure applies to its unreplicated slots until it returns"
                        );
                    }
                }
                SwimEffect::Alone if self.others().next().is_none() => {}
                SwimEffect::Alone if replica_count == 1 => {
                    tracing::warn!(
                        "no other node is reachable; serving only this node's own slots"
                    );
                }
                SwimEffect::Alone => {
                    tracing::warn!(
                        "no other node is reachable; without a quorum, on_failure applies to all checks"
                    );
                }
                SwimEffect::Joined => tracing::info!("connected to the cluster"),
                SwimEffect::Renewed => {
                    tracing::warn!("peers declared this node down; announcing that it is alive");
                }
            }
        }
        changed
    }

    /// Whether a node has announced that it is going away, and owns no slots any more.
    fn has_drained(&self, node: NodeId, consensus: &Consensus) -> bool {
        self.roster
            .get(node)
            .is_some_and(|entry| !entry.status.may_own_slots())
            && consensus
                .chosen_configs()
                .all(|config| config.owner != node)
    }

    /// How many packets SWIM has dropped as invalid so far.
    pub(in crate::controller) fn dropped_packets(&self) -> u64 {
        self.swim.dropped()
    }

    /// When SWIM next needs a tick, apart from the regular ticks.
    pub(in crate::controller) const fn wake_at(&self) -> Option<MonoTime> {
        self.wake_at
    }

    pub(in crate::controller) fn liveness(&self, node: NodeId) -> Option<Liveness> {
        self.swim.liveness(node)
    }

    /// Whether a node is disconnected, and SWIM has no sign of life from it either.
    pub(in crate::controller) fn is_down(&self, node: NodeId) -> bool {
        node != self.local.node
            && !self.is_connected(node)
            && matches!(self.liveness(node), None | Some(Liveness::Down))
    }

    /// The nodes on the ring that are down.
    fn down_nodes(&self) -> BTreeSet<NodeId> {
        let nodes = self.roster.ring_members().map(|entry| entry.node);
        nodes.filter(|&node| self.is_down(node)).collect()
    }

    /// The nodes on the ring that are unfit and not down.
    pub(in crate::controller) fn unfit_nodes(&self) -> BTreeMap<NodeId, UnfitReason> {
        self.roster
            .ring_members()
            .filter(|entry| !self.is_down(entry.node))
            .filter_map(|entry| Some((entry.node, entry.status.unfit_reason()?)))
            .collect()
    }

    /// Starts the downtime clock for nodes that SWIM has never seen, and so will never report as
    /// down.
    pub(in crate::controller) fn record_down_nodes(&mut self, now: MonoTime) {
        for node in self.down_nodes() {
            let timer = DownTimer::starting_at(now);
            self.down_timers.entry(node).or_insert(timer);
        }
    }

    pub(in crate::controller) fn down_for(&self, node: NodeId, now: MonoTime) -> Option<Duration> {
        let timer = self.down_timers.get(&node)?;
        Some(timer.elapsed.saturating_add(now.since(timer.at)))
    }

    /// The frames that tell a peer how long each node has been down.
    pub(in crate::controller) fn down_reports(
        &self,
        now: MonoTime,
    ) -> impl Iterator<Item = PeerFrame> {
        self.down_nodes().into_iter().filter_map(move |node| {
            let elapsed = self.down_for(node, now)?;
            let for_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
            Some(PeerFrame::Down { node, for_ms })
        })
    }

    /// Adopts a peer's longer time for a member that is down here too, so that all nodes replace it
    /// together, even those that started after it failed.
    ///
    /// Until a member is replaced, its partners should own its slots, and afterwards its successors
    /// on the ring. Nodes that disagreed would keep taking those slots from each other.
    pub(in crate::controller) fn on_down_report(
        &mut self,
        node: NodeId,
        elapsed: Duration,
        now: MonoTime,
    ) {
        let is_longer = self.down_for(node, now).is_none_or(|own| elapsed > own);
        if is_longer && self.roster.get(node).is_some() && self.is_down(node) {
            self.down_timers
                .insert(node, DownTimer { elapsed, at: now });
        }
    }

    // Admin view.

    /// Returns whether the hash has changed.
    pub(in crate::controller) fn set_policy_hash(&mut self, node: NodeId, hash: u64) -> bool {
        self.policy_hashes.insert(node, hash) != Some(hash)
    }

    pub(in crate::controller) fn ring_nodes(&self, network: &PeerNetwork) -> Vec<RingNode> {
        let round_trips: BTreeMap<NodeId, Duration> = network.round_trips().into_iter().collect();
        let nodes = self.roster.entries().map(|entry| {
            let address = entry.addresses.first().map_or("", Address::as_str);
            let round_trip = round_trips.get(&entry.node);
            RingNode {
                node: entry.node.0,
                address: address.to_owned(),
                state: self.node_state(entry),
                status: entry.status,
                boot_counter: entry.boot_counter.0,
                weight: entry.weight,
                policy_hash: self.policy_hashes.get(&entry.node).copied(),
                round_trip_us: round_trip.and_then(|time| time.as_micros().try_into().ok()),
            }
        });
        nodes.collect()
    }

    fn node_state(&self, entry: &RosterEntry) -> NodeState {
        let status = entry.status;
        let is_stopping = status.owner == OwnerEligibility::Stopping;
        match status.replica {
            ReplicaEligibility::Left => NodeState::Left,
            ReplicaEligibility::Removed => NodeState::Removed,
            // A node keeps its last status in the roster after it has exited.
            _ if self.is_down(entry.node) => NodeState::Down,
            ReplicaEligibility::Drained | ReplicaEligibility::Leaving => NodeState::Draining,
            ReplicaEligibility::Unknown => NodeState::Unknown,
            ReplicaEligibility::Eligible if is_stopping => NodeState::Stopping,
            ReplicaEligibility::Eligible if entry.node == self.local.node => NodeState::Alive,
            ReplicaEligibility::Eligible => match self.liveness(entry.node) {
                Some(Liveness::Up) => NodeState::Alive,
                Some(Liveness::Suspect) => NodeState::Suspect,
                Some(Liveness::Down) | None => NodeState::Down,
            },
        }
    }

    /// Adds a connected peer without a network.
    #[cfg(test)]
    pub(in crate::controller) fn add_connected_peer(&mut self, entry: RosterEntry) {
        self.connected.insert(entry.node);
        assert!(self.roster.merge(entry).unwrap());
    }
}

/// The peers to which `local` relays roster changes: in id order, starting after its own id and
/// wrapping around, the 1st, 2nd, 4th, 8th and so on. A change reaches all nodes in a logarithmic
/// number of hops, even if many connections are down.
pub(in crate::controller) fn gossip_targets(
    local: NodeId,
    connected: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    connected
        .range(local..)
        .chain(connected.range(..local))
        .zip(1_usize..)
        .filter(|(_, rank)| rank.is_power_of_two())
        .map(|(&peer, _)| peer)
        .collect()
}

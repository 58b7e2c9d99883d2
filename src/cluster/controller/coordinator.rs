//! Keeps the roster, the slots' targets, consensus and the peer network consistent with each other.
//!
//! A change flows one way: a new roster is stored, then the network and the forwarder get its
//! addresses, then the targets are recomputed, and then consensus gets those. Every change of the
//! roster goes through [`Coordinator`], so that no caller can skip a step.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::MutexGuard;
use ratelimit_core::protocol::member_status::{OwnerEligibility, ReplicaEligibility, UnfitReason};
use ratelimit_core::protocol::peer::{DataDirAdvice, HelloRejection};
use ratelimit_core::runtime::simulation::{self, RosterEvent};
use ratelimit_core::types::{MonoTime, NodeId, Slot};
use ratelimit_engine::{Engine, clock};
use tokio::sync::oneshot;

use super::driver::ConsensusDriver;
use super::handle::{ClusterHandle, ClusterView};
use super::health::disk_health;
use super::startup::{ROSTER_KEY, STALE_COPY_KEY};
use super::status;
use super::topology::members::Members;
use super::topology::placement::{Placement, has_replicated_slots, holds_slots};
use super::topology::{neighbours, quorums};
use crate::consensus::{Consensus, ConsensusEvent};
use crate::gossip::generations::Generations;
use crate::gossip::history::RosterHistory;
use crate::gossip::identity::{Address, MemberId};
use crate::gossip::roster::{RosterEntry, RosterError};
use crate::gossip::swim::{Liveness, SwimEvent};
use crate::peer::frame::PeerFrame;
use crate::peer::{Datagram, PeerNetwork};
use crate::replication::Replicator;
use crate::replication::streams::ReplicationStreams;
use crate::start_error::STALE_COPY_HINT;

/// This node's membership in the cluster, and everything that follows from the roster.
pub(super) struct Coordinator {
    engine: Arc<Engine>,
    handle: Arc<ClusterHandle>,
    streams: Arc<ReplicationStreams>,
    driver: ConsensusDriver,
    members: Members,
    placement: Placement,
    /// Each of these has a replication stream while it is connected.
    neighbours: BTreeSet<NodeId>,
    /// Whether an input of [`neighbours::find`] has changed.
    neighbours_outdated: bool,
    /// Set once the cluster has rejected this node, which is final for this incarnation.
    removal_reason: Option<String>,
    /// Whether the published [`ClusterView`] is out of date.
    view_changed: bool,
    /// What connecting nodes are told: the last result of [`quorums::data_dir_advice`].
    advice: DataDirAdvice,
    /// The local health multiplier that consensus and SWIM were last given.
    multiplier: u32,
}

impl Coordinator {
    pub(super) const fn new(
        engine: Arc<Engine>,
        handle: Arc<ClusterHandle>,
        streams: Arc<ReplicationStreams>,
        driver: ConsensusDriver,
        members: Members,
        placement: Placement,
    ) -> Self {
        Self {
            engine,
            handle,
            streams,
            driver,
            members,
            placement,
            neighbours: BTreeSet::new(),
            neighbours_outdated: true,
            removal_reason: None,
            view_changed: true,
            advice: DataDirAdvice::AskAgain,
            multiplier: 1,
        }
    }

    /// Starts to contact peers and to run consensus, and then signals `started`.
    pub(super) async fn start(&mut self, seeds: Vec<Address>, started: oneshot::Sender<()>) {
        let fellow_replicas = quorums::fellow_replicas(self.consensus(), &self.members);
        self.network().verifier().require_checks_by(fellow_replicas);
        self.refresh_welcome();
        self.driver.network_mut().set_seeds(seeds);
        self.handle
            .catalog
            .connect(self.network().snapshot_client());

        self.record_local_policy_hash();
        self.publish_local_entry().await;
        self.step_consensus(ConsensusEvent::Start).await;
        self.publish_view(None);

        // The caller may have timed out.
        started.send(()).ok();
        // Starting can take long, and no peer was contacted during that time.
        self.members.reset_last_contact();
    }

    // Queries.

    pub(super) const fn members(&self) -> &Members {
        &self.members
    }

    pub(super) const fn placement(&self) -> &Placement {
        &self.placement
    }

    pub(super) const fn neighbours(&self) -> &BTreeSet<NodeId> {
        &self.neighbours
    }

    pub(super) const fn network(&self) -> &PeerNetwork {
        self.driver.network()
    }

    pub(super) const fn driver(&self) -> &ConsensusDriver {
        &self.driver
    }

    pub(super) const fn consensus(&self) -> &Consensus {
        self.driver.consensus()
    }

    pub(super) const fn is_removed(&self) -> bool {
        self.removal_reason.is_some()
    }

    /// The earliest tick that consensus or SWIM has requested.
    pub(super) fn wake_at(&self) -> Option<MonoTime> {
        let requested = [self.driver.wake_at(), self.members.wake_at()];
        requested.into_iter().flatten().min()
    }

    /// The generations that this node knows.
    pub(super) fn generations(&self) -> MutexGuard<'_, Generations> {
        self.network().verifier().generations().lock()
    }

    /// For the inputs that concern only consensus.
    pub(super) const fn driver_mut(&mut self) -> &mut ConsensusDriver {
        &mut self.driver
    }

    // The state machines.

    pub(super) async fn step_consensus(&mut self, event: ConsensusEvent) {
        self.driver.step(event).await;
    }

    pub(super) fn step_swim(&mut self, event: SwimEvent) {
        let consensus = self.driver.consensus();
        let replica_count = self.placement.replica_count();
        self.view_changed |=
            self.members
                .step_swim(event, self.driver.network(), consensus, replica_count);
    }

    pub(super) async fn tick(&mut self) {
        let multiplier = self.handle.vitals.lateness().multiplier();
        if multiplier != self.multiplier {
            self.multiplier = multiplier;
            self.step_swim(SwimEvent::LocalHealthChanged { multiplier });
            self.step_consensus(ConsensusEvent::LocalHealthChanged { multiplier })
                .await;
        }

        self.step_swim(SwimEvent::Tick);
        let is_slow = disk_health::must_hold_moves(&self.engine, self.consensus());
        if is_slow != self.consensus().is_disk_slow() {
            self.step_consensus(ConsensusEvent::DiskHealthChanged { is_slow })
                .await;
        }
        self.driver.tick().await;
    }

    /// Updates what depends on how long slots have been unserved, and nodes have been down.
    pub(super) async fn housekeeping(&mut self, replicator: &Replicator, now: MonoTime) {
        self.view_changed = true;

        // A replica that restarts alone serves nothing, and its routes may name it as the owner of
        // slots that have failed over.
        let has_unavailable_slots = self.driver.update_unavailable_slots(now);
        let is_isolated = has_unavailable_slots && self.members.connected().is_empty();
        self.handle
            .forwarder
            .set_partitioned(replicator.is_partitioned() || is_isolated);

        let mut unresponsive = self.neighbours.clone();
        unresponsive.retain(|&peer| self.is_unresponsive(peer));
        self.handle.forwarder.set_unresponsive(unresponsive);

        let is_newcomer = !self.has_fetched_catalog();
        self.driver.network_mut().set_newcomer(is_newcomer);

        self.members.record_down_nodes(clock::mono_now());
        self.update_placement().await;
    }

    // What other threads and joining nodes are told.

    /// Returns whether the view has to be published again.
    pub(super) fn take_view_changed(&mut self) -> bool {
        if self.driver.take_owners_changed() {
            self.view_changed = true;
            self.neighbours_outdated = true;
        }
        std::mem::take(&mut self.view_changed)
    }

    pub(super) fn publish_view(&self, replacement_obstacle: Option<&str>) {
        let knows_owners = self.handle.view().knows_owners
            || self.consensus().is_synced_with_a_peer()
            || self.members.others().next().is_none()
            || Slot::all().any(|slot| self.engine.serves(slot));
        let disconnected = self
            .members
            .others()
            .filter(|&node| !self.members.is_connected(node));
        self.handle.publish_view(ClusterView {
            last_departure: None,
            knows_owners,
            nodes: self.members.ring_nodes(self.driver.network()),
            neighbours: self.neighbours.clone(),
            disconnected: disconnected.collect(),
            hand_offs: status::hand_offs(
                self.consensus(),
                self.driver.transfers().bytes_received(),
            ),
            rejected_messages: self.network().verifier().counters().total(),
            freezes: self.driver.downtime().freeze_stats(),
            removal_reason: self.removal_reason.clone(),
            replacement_obstacle: replacement_obstacle.map(str::to_owned),
            targets: Arc::clone(self.placement.targets()),
        });
    }

    /// Records which policies `node` enforces, for status reports.
    pub(super) fn record_policy_hash(&mut self, node: NodeId, hash: u64) {
        self.view_changed |= self.members.set_policy_hash(node, hash);
    }

    pub(super) fn record_local_policy_hash(&mut self) {
        let hash = self.handle.catalog.current().policy_hash();
        self.record_policy_hash(self.members.local_node(), hash);
    }

    /// Updates what a connecting node is told about setting its data directory aside.
    pub(super) fn refresh_welcome(&mut self) {
        self.advice = quorums::data_dir_advice(self.consensus(), &self.members);
        self.network().verifier().set_advice(self.advice);
    }

    /// Whether connecting nodes are still told that some slot has only one replica, although none
    /// has. A damaged node stops on that answer, so it cannot wait for the periodic refresh.
    pub(super) fn is_welcome_outdated(&self) -> bool {
        let mut configs = self.consensus().chosen_configs();
        self.advice == DataDirAdvice::Keep && configs.all(|config| config.replicas.quorum() > 1)
    }

    // Peers.

    pub(super) fn send(&self, peer: NodeId, frame: &PeerFrame) {
        self.network().send(peer, frame);
    }

    pub(super) fn broadcast(&self, frame: &PeerFrame) {
        self.members.broadcast(frame, self.network());
    }

    /// Whether the last ping to `peer` has timed out. A former neighbour is no longer pinged, so
    /// its last ping says nothing.
    fn is_unresponsive(&self, peer: NodeId) -> bool {
        self.neighbours.contains(&peer) && self.consensus().is_unresponsive(peer)
    }

    /// The neighbours that are connected and echo pings.
    pub(super) fn responsive_neighbours(&self) -> Vec<NodeId> {
        let connected = self.neighbours.intersection(self.members.connected());
        connected
            .copied()
            .filter(|&peer| !self.is_unresponsive(peer))
            .collect()
    }

    /// See [`neighbours::digest_recipients`].
    pub(super) fn digest_recipients(&self, round: u64) -> Vec<NodeId> {
        let is_suspect =
            |peer| self.members.liveness(peer) != Some(Liveness::Up) || self.is_unresponsive(peer);
        let connected = self.members.connected();
        neighbours::digest_recipients(round, &self.neighbours, connected, is_suspect)
    }

    /// Records a new connection and sends the roster on it. Consensus is not told yet.
    pub(super) fn on_connected(&mut self, member: MemberId) {
        let peer = member.node;

        if self.neighbours.contains(&peer) {
            self.streams.connect(&member);
        }
        self.neighbours_outdated = true;
        self.handle.forwarder.mark_reachable(peer);
        self.members.on_connected(peer);
        self.view_changed = true;
        self.step_swim(SwimEvent::Announce { to: member });
        self.members.send_roster(peer, self.network());
    }

    pub(super) async fn on_disconnected(&mut self, peer: NodeId) {
        self.streams.disconnect(peer);
        self.neighbours_outdated = true;
        self.handle.catalog.set_peer_revision(peer, None);
        self.engine.wall_clock().on_disconnected(peer);

        self.members.on_disconnected(peer);
        self.view_changed = true;
        if !self.members.expects_disconnect(peer) {
            self.step_swim(SwimEvent::Suspect { node: peer });
        }

        self.driver.on_disconnected(peer).await;
        self.update_placement().await;
    }

    pub(super) async fn on_replication_event(&mut self, event: ConsensusEvent) {
        // A former neighbour's last ping may have timed out, and no later one would correct that.
        if let ConsensusEvent::Heartbeat { peer, .. } = &event
            && !self.neighbours.contains(peer)
        {
            return;
        }
        self.step_consensus(event).await;
    }

    pub(super) fn on_gossip_packet(&mut self, Datagram { from, bytes }: Datagram) {
        // A node that can send but not receive would report all others as down.
        if self.is_unresponsive(from) {
            return;
        }

        let dropped_before = self.members.dropped_packets();
        self.step_swim(SwimEvent::Datagram { from, bytes });
        if self.members.dropped_packets() > dropped_before {
            self.network()
                .report_violation(from, "invalid gossip packet");
        }
    }

    pub(super) async fn on_roster_entries(&mut self, from: NodeId, entries: Vec<RosterEntry>) {
        let inherited = self.inherited_positions(&entries);
        let changed = self.members.merge(from, entries, self.driver.network());
        if !changed.is_empty() {
            self.members.roster_mut().merge_history(&inherited);
            self.on_roster_changed().await;
            for part in inherited.split() {
                self.broadcast(&PeerFrame::RosterHistory(part));
            }
            // The peer's entry for this node may be from an earlier incarnation.
            self.publish_local_entry().await;
            self.members.relay_entries(&changed, self.network());
        }
    }

    /// The positions on the ring that those of `entries` inherit which replace a known node.
    ///
    /// A joining node gets the old and the new identity at once, and could not tell which is which.
    /// So it infers nothing until it has a copy of the catalog, which arrives after the roster.
    fn inherited_positions(&self, entries: &[RosterEntry]) -> RosterHistory {
        let mut inherited = RosterHistory::default();
        if !self.has_fetched_catalog() {
            return inherited;
        }
        let local = self.members.local_node();
        for entry in entries {
            if let Some(position) = self.members.roster().vacated_position(entry, local) {
                inherited.merge(&RosterHistory::inherited(entry.node, position));
            }
        }
        inherited
    }

    pub(super) async fn on_roster_history(&mut self, news: &RosterHistory) {
        if self.members.roster_mut().merge_history(news) {
            self.on_roster_changed().await;
        }
    }

    /// Notes in the roster that slots have several replicas, which a later loss of nodes may hide.
    pub(super) async fn record_replication(&mut self) {
        let is_recorded = self.members.roster().history().was_replicated();
        if !is_recorded && has_replicated_slots(self.consensus()) {
            self.on_roster_history(&RosterHistory::replicated()).await;
        }
    }

    /// False on a node that has only just joined.
    pub(super) fn has_fetched_catalog(&self) -> bool {
        self.handle.catalog.current().is_fetched()
    }

    /// The targets follow at the next housekeeping.
    pub(super) fn on_down_report(&mut self, node: NodeId, for_ms: u64) {
        let elapsed = Duration::from_millis(for_ms);
        self.members
            .on_down_report(node, elapsed, clock::mono_now());
    }

    pub(super) fn on_roster_digest(&self, from: NodeId, digest: u64) {
        if digest != self.members.roster().digest() {
            self.members.send_roster(from, self.network());
        }
    }

    // Membership and placement. A failed write trips the fail-stop latch, which logs the cause.

    pub(super) async fn set_replica_eligibility(&mut self, eligibility: ReplicaEligibility) {
        self.members.local_mut().status.replica = eligibility;
        self.publish_local_entry().await;
    }

    /// Announces that this node is shutting down, which is final for this incarnation.
    pub(super) async fn set_stopping(&mut self) {
        self.members.local_mut().status.owner = OwnerEligibility::Stopping;
        self.publish_local_entry().await;
    }

    /// Hands off this node's slots because it is unfit, or with `None` takes them back.
    /// Unreplicated slots stay, because the sick node would have to send all of their data.
    pub(super) async fn set_unfit(&mut self, reason: Option<UnfitReason>) {
        let reason = reason.filter(|_| self.placement.replica_count() > 1);
        let status = self.members.status();
        if status.owner == OwnerEligibility::Stopping || reason == status.unfit_reason() {
            return;
        }

        let eligibility = if let Some(reason) = reason {
            tracing::warn!(
                reason = reason.as_str(),
                "this node is unfit, so it hands off its slots and remains a replica; \
                 `ratelimitctl status` says what to repair"
            );
            OwnerEligibility::Unfit(reason)
        } else {
            tracing::info!("this node is fit to own slots again");
            OwnerEligibility::Eligible
        };
        self.members.local_mut().status.owner = eligibility;
        self.publish_local_entry().await;
    }

    pub(super) async fn set_weight(&mut self, weight: u32) {
        self.members.local_mut().weight = weight;
        self.publish_local_entry().await;
    }

    /// Marks another node as removed for good. Returns whether that is a change.
    pub(super) async fn remove_member(&mut self, node: NodeId) -> bool {
        let changed = self.members.roster_mut().remove(node);
        if changed {
            self.on_entry_changed(node).await;
        }
        changed
    }

    /// Marks another node, which holds no slots, as having left.
    pub(super) async fn retire_member(&mut self, node: NodeId) {
        self.members.roster_mut().retire(node);
        self.on_entry_changed(node).await;
    }

    /// Refreshes this node's roster entry, and broadcasts it if it has changed.
    pub(super) async fn publish_local_entry(&mut self) {
        match self.members.publish_local() {
            Ok(true) => self.on_entry_changed(self.members.local_node()).await,
            Ok(false) => {}
            Err(error @ RosterError::Removed { .. }) => self.on_removed(&error.to_string()).await,
            Err(error) => tracing::error!(%error, "failed to add this node to the roster"),
        }
    }

    /// Applies and then broadcasts a change that this node has made to the entry of `node`.
    async fn on_entry_changed(&mut self, node: NodeId) {
        self.on_roster_changed().await;
        self.members.broadcast_entry(node, self.network());
    }

    /// Persists the roster, and then updates everything that depends on it.
    async fn on_roster_changed(&mut self) {
        self.view_changed = true;
        self.neighbours_outdated = true;
        let peer_count = self.members.others().count();
        self.engine.set_peer_count(peer_count).ok();
        let roster = self.members.roster();
        let stored = self.engine.put_meta(ROSTER_KEY, &roster.to_bytes());
        if stored.is_err() {
            return;
        }

        for entry in roster.entries() {
            simulation::observe(&RosterEvent {
                node: entry.node,
                boot_counter: entry.boot_counter,
                revision: entry.revision,
                status: entry.status,
            });
        }

        let addresses = self.members.addresses();
        let routes: Vec<_> = addresses
            .iter()
            .map(|(node, address)| (*node, address.as_str().to_owned()))
            .collect();
        self.handle.forwarder.set_nodes(&routes);
        self.driver.network_mut().set_targets(addresses);
        // A survey leaves out the nodes that the verifier knows to be removed, so this comes first.
        let removed = roster.entries().filter(|entry| entry.is_removed());
        let removed = removed.map(|entry| entry.node).collect();
        self.streams.contacts().set_removed(removed);
        self.network().verifier().set_roster(roster.clone());

        self.handle.catalog.set_members(self.members.others());
        self.update_placement().await;
    }

    /// Recomputes the slots' targets, and the neighbours that follow from them.
    pub(super) async fn update_placement(&mut self) {
        self.update_targets().await;
        if std::mem::take(&mut self.neighbours_outdated) {
            self.update_neighbours().await;
        }
    }

    /// Opens replication streams to new neighbours, and closes those to former ones.
    async fn update_neighbours(&mut self) {
        let current = neighbours::find(&self.members, self.consensus(), self.placement.targets());
        let added_or_removed = &current ^ &self.neighbours;
        self.neighbours = current;
        self.handle.vitals.retain_links(&self.neighbours);

        for peer in added_or_removed {
            if !self.members.is_connected(peer) {
                continue;
            }
            if !self.neighbours.contains(&peer) {
                self.streams.disconnect(peer);
            } else if let Some(member) = self.network().identity(peer) {
                self.streams.connect(member);
            }

            // A peer must not count as silent for a time in which it is not pinged.
            let fresh_start = ConsensusEvent::Heartbeat {
                peer,
                is_responsive: true,
            };
            self.step_consensus(fresh_start).await;
        }
    }

    /// Passes any change of the targets to consensus.
    async fn update_targets(&mut self) {
        let catalog = self.handle.catalog.current();
        self.placement.set_desired_replicas(catalog.replicas());

        let consensus = self.driver.consensus();
        // A new node must not take slots before it has the cluster's policies: it would grant by
        // its own policy file.
        if !catalog.is_fetched() && !holds_slots(consensus, self.members.local_node()) {
            return;
        }

        if let Some(events) = self.placement.update(&self.members, consensus) {
            self.view_changed = true;
            self.neighbours_outdated = true;
            for event in events {
                self.step_consensus(event).await;
            }
        }
    }

    // Removal and shutdown.

    /// Handles a peer's refusal to accept this node. If the peer says that this node was removed or
    /// is a stale copy, other nodes may be granting in its slots by now, so it must stop.
    ///
    /// `can_rejoin` says whether this node has seeds through which to join under a new id.
    pub(super) async fn on_rejected_by(
        &mut self,
        peer: &dyn Display,
        rejection: &HelloRejection,
        can_rejoin: bool,
    ) {
        match rejection {
            HelloRejection::Removed { .. } => {
                // Persisted, so that the next start fails before it serves anything.
                let local = self.members.local_node();
                if self.members.roster_mut().remove(local) {
                    self.on_roster_changed().await;
                }
                self.on_removed(&rejection.to_string()).await;
            }
            HelloRejection::StaleDataDir { .. } => {
                let reason = rejection.to_string();
                let will_rejoin =
                    can_rejoin && !quorums::is_known_to_lack_replicas(self.consensus());
                // Persisted too, so that the next start sets the directory aside, or fails before
                // it serves anything. But the only copy of a slot is not given up for a clone that
                // started later.
                let is_stored = (will_rejoin || !self.members.was_admitted())
                    && self
                        .engine
                        .put_meta(STALE_COPY_KEY, reason.as_bytes())
                        .is_ok();
                if will_rejoin && is_stored {
                    if self.stop_granting(&reason).await {
                        tracing::warn!(
                            reason,
                            "this node has stopped granting, and will rebuild itself"
                        );
                    }
                    self.handle.notify_must_rejoin();
                } else {
                    self.on_removed(&format!("{reason}; {STALE_COPY_HINT}"))
                        .await;
                }
            }
            HelloRejection::ClusterMismatch { .. } => tracing::error!(
                %peer,
                reason = %rejection,
                "peer belongs to another cluster; the two clusters count separately, so together they can \
                 exceed a limit"
            ),
            HelloRejection::VersionMismatch { .. }
            | HelloRejection::ReleaseTooOld { .. }
            | HelloRejection::Malformed { .. }
            | HelloRejection::SlotCountMismatch { .. }
            | HelloRejection::NotAdmitted { .. }
            | HelloRejection::SameNode { .. }
            | HelloRejection::DuplicateNodeId => {
                tracing::error!(%peer, reason = %rejection, "peer rejected this node");
            }
        }
    }

    async fn on_removed(&mut self, reason: &str) {
        if self.stop_granting(reason).await {
            tracing::error!(
                reason,
                "this node was removed from the cluster and has stopped granting"
            );
        }
    }

    /// Stops granting for the rest of this incarnation. Also disconnects: some peers may still
    /// consider this node a member, and would not fail over while they hear from it.
    ///
    /// Returns `false` if it had stopped already.
    async fn stop_granting(&mut self, reason: &str) -> bool {
        if self.is_removed() {
            return false;
        }
        self.removal_reason = Some(reason.to_owned());

        self.driver.on_removed().await;
        self.leave_network();
        self.view_changed = true;
        true
    }

    pub(super) fn step_down(&mut self) {
        tracing::error!(
            "storage failed; stopping so that other replicas take over this node's slots. Repair the \
             storage, then restart the node"
        );
        self.leave_network();
        self.handle.notify_stepped_down();
    }

    pub(super) fn leave_network(&mut self) {
        self.step_swim(SwimEvent::Leave);
        self.driver.network_mut().shut_down();
    }

    #[cfg(test)]
    pub(super) fn add_connected_peer(&mut self, entry: RosterEntry) {
        self.members.add_connected_peer(entry);
    }
}

//! The controller's main loop, and its handling of peer events, timers and commands.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::api::CertError;
use ratelimit_core::protocol::admin::NodeCommand;
use ratelimit_core::protocol::peer::{Generation, PeerRejection};
use ratelimit_core::protocol::snapshot::SnapshotRequest;
use ratelimit_core::telemetry::error_chain;
use ratelimit_core::types::{
    BootCounter, MAX_WEIGHT, MonoTime, NodeId, Replicas, SLOT_COUNT, Slot, SlotRecord, SlotSet,
};
use ratelimit_engine::{Engine, NodeInfo, clock};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::driver::ConsensusDriver;
use super::generation::GenerationWriter;
use super::handle::{ClusterHandle, ClusterView, CommandError, ControllerCommand};
use super::members::Members;
use super::placement::{Placement, holds_slots};
use super::replacement::Replacement;
use super::startup::{
    CLUSTER_SETTINGS_KEY, ClusterOptions, ClusterStartError, LoadedPolicyFile, REMOVED_KEY,
    ROSTER_KEY, {self},
};
use super::{disk_health, status};
use crate::consensus::{Consensus, ConsensusConfig, ConsensusEvent, MoveStage};
use crate::gossip::cluster_settings::ClusterSettings;
use crate::gossip::identity::{Address, MemberId};
use crate::gossip::policies::fetch_backoff::FetchBackoff;
use crate::gossip::roster::{MemberStatus, RosterEntry, RosterError};
use crate::gossip::swim::{Liveness, Swim, SwimConfig, SwimEvent};
use crate::peer::frame::{MAX_GENERATIONS, PeerFrame};
use crate::peer::{ChunkWriter, ClusterIdentity, LocalPeer, PeerEvent, PeerListener, PeerNetwork};
use crate::proxy::{Forwarder, ProxyOptions, peer_setup, relay_setup};
use crate::replication::Replicator;
use crate::replication::streams::{ReplicationStreams, StreamRuntime};
use crate::transfer::{FinishedTransfer, OutgoingTransfers, fetch_policies};

/// The interval of housekeeping, and the longest time between two ticks of the state machines.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// How often peers are sent digests of the roster, the policies and the cluster settings, and the
/// time.
const DIGEST_INTERVAL: Duration = Duration::from_secs(1);

/// Scheduler yields before a sync, so that messages which have already arrived can share it. The
/// QUIC endpoint, the connection and the stream reader each need one to pass a message along.
const YIELDS_BEFORE_SYNC: usize = 6;

/// How long this node's view may be out of date after it has started or connected to a peer. Peers
/// find it within about a second, and then send what they know at once.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// How long a connected node must have been silent before it can be removed. A live node echoes
/// several pings a second, and SWIM takes longer than this to declare a killed node down.
const MIN_SILENCE: Duration = Duration::from_secs(2);

/// What the main loop waits for.
enum Input {
    Peer(PeerEvent),
    Command(ControllerCommand),
    TransferFinished(FinishedTransfer),
    Replication(ConsensusEvent),
    Timer,
    /// Acceptor state is due to be synced.
    Sync,
    /// See [`disk_health::must_pause`].
    DiskStalled,
    Stop,
}

/// How this node's membership is to end. The roster has the status that peers see.
///
/// ```text
/// Member <-> Leaving     by the operator's `leave` and `resume`
///    \_________\______> Removed
/// ```
#[derive(Debug, PartialEq, Eq)]
enum Lifecycle {
    Member,
    /// The node leaves the cluster once it is drained.
    Leaving,
    /// The cluster has rejected this node. Final for this incarnation.
    Removed {
        reason: String,
    },
}

impl Lifecycle {
    /// Moves to `next` unless this state is final, and returns whether it did.
    fn enter(&mut self, next: Self) -> bool {
        let is_final = self.removal_reason().is_some();
        if !is_final {
            *self = next;
        }
        !is_final
    }

    fn removal_reason(&self) -> Option<&str> {
        match self {
            Self::Member | Self::Leaving => None,
            Self::Removed { reason } => Some(reason),
        }
    }
}

/// The state of the controller's thread.
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct Controller {
    engine: Arc<Engine>,
    replicator: Arc<Replicator>,
    handle: Arc<ClusterHandle>,
    network: PeerNetwork,
    streams: Arc<ReplicationStreams>,
    driver: ConsensusDriver,
    members: Members,
    placement: Placement,
    replacement: Replacement,
    generation: GenerationWriter,
    /// See [`ClusterOptions::has_other_seeds`].
    can_rejoin: bool,
    outgoing: OutgoingTransfers,
    policy_backoff: FetchBackoff,
    policy_fetches: JoinSet<()>,
    commands: mpsc::Receiver<ControllerCommand>,
    /// Resolves when the node stops. Not a command, because the command queue may be full.
    stop: oneshot::Receiver<Infallible>,
    next_housekeeping: MonoTime,
    next_digest: MonoTime,
    /// Whether the previous input was [`Input::Timer`].
    timer_just_ran: bool,
    lifecycle: Lifecycle,
    /// A shutdown that is waiting until this node owns no slots. It can begin in any `lifecycle`.
    drain_reply: Option<oneshot::Sender<bool>>,
    /// Whether the published [`ClusterView`] is out of date.
    view_changed: bool,
    /// Whether this node served lost slots when it last looked.
    had_lost_slots: bool,
}

impl Controller {
    /// Loads the cluster state from disk, and sets up everything that the main loop needs.
    pub(super) fn new(
        engine: &Arc<Engine>,
        replicator: &Arc<Replicator>,
        options: &ClusterOptions<'_>,
        policy_file: LoadedPolicyFile<'_>,
        workers: Vec<Handle>,
        stop: oneshot::Receiver<Infallible>,
    ) -> Result<Self, ClusterStartError> {
        let info = engine.info();
        let config = &options.config;
        let credentials = options.credentials;
        let generations = startup::load_generations(engine)?;
        let local = local_peer(info, options, generations.get(info.node))?;
        let local_entry = local_roster_entry(&local.identity, options);
        let acceptor_states = startup::load_acceptor_states(engine)?;
        let roster = startup::load_roster(engine)?;
        startup::ensure_not_removed(engine, &roster)?;
        let settings = startup::load_cluster_settings(engine, config.replicas)?;

        let peer_config = peer_setup(credentials, &local)?;
        let relay_config = relay_setup(credentials, &local)?;
        let proxy_options = ProxyOptions {
            max_checks_per_owner: options.max_forwarded_checks,
            ..ProxyOptions::default()
        };
        let forwarder = Arc::new(Forwarder::new(
            info.node,
            peer_config,
            relay_config,
            proxy_options,
        ));
        let (policies, effects) =
            startup::load_policies(engine, &roster, policy_file, options.follow_policies)?;
        let (handle, commands) =
            ClusterHandle::new(engine, Arc::clone(&forwarder), policies, effects);

        let network = PeerNetwork::new(local.clone(), roster.clone(), credentials)?;
        network.generations().lock().clone_from(&generations);
        let runtimes = workers.into_iter().map(|handle| {
            let dialer = Arc::new(network.new_dialer(credentials)?);
            Ok(StreamRuntime { handle, dialer })
        });
        let runtimes = runtimes.collect::<Result<_, CertError>>()?;
        let rejections = network.rejection_counters();
        let streams = ReplicationStreams::start(engine, replicator, runtimes, rejections);
        network
            .listener()
            .set_replication_handler(streams.acceptor());

        let consensus = Consensus::new(
            info.node,
            acceptor_states,
            ConsensusConfig::default(),
            rand::random(),
        );
        let records: Vec<_> = Slot::all()
            .filter_map(|slot| {
                consensus
                    .chosen(slot)
                    .map(|chosen| SlotRecord { slot, chosen })
            })
            .collect();
        forwarder.apply(&records);
        let swim = Swim::new(local.identity, SwimConfig::default(), rand::random());

        let now = clock::mono_now();
        Ok(Self {
            engine: Arc::clone(engine),
            replicator: Arc::clone(replicator),
            handle: Arc::new(handle),
            network,
            driver: ConsensusDriver::new(
                consensus,
                Arc::clone(engine),
                Arc::clone(replicator),
                Arc::clone(&streams),
                forwarder,
            ),
            streams,
            members: Members::new(local_entry, roster, swim),
            placement: Placement::new(settings, config.repair_after),
            replacement: Replacement::default(),
            generation: GenerationWriter::new(local.generation, generations),
            can_rejoin: options.has_other_seeds(),
            outgoing: OutgoingTransfers::new(Arc::clone(engine), config.hand_off_bytes_per_second),
            policy_backoff: FetchBackoff::default(),
            policy_fetches: JoinSet::new(),
            commands,
            stop,
            next_housekeeping: now,
            next_digest: now,
            timer_just_ran: false,
            lifecycle: Lifecycle::Member,
            drain_reply: None,
            view_changed: true,
            had_lost_slots: false,
        })
    }

    pub(super) fn handle(&self) -> Arc<ClusterHandle> {
        Arc::clone(&self.handle)
    }

    pub(super) fn listener(&self) -> Arc<PeerListener> {
        self.network.listener()
    }

    /// The slots of which this node is the only replica.
    pub(super) fn unreplicated_slots(&self) -> SlotSet {
        let only_local = Replicas::single(self.members.local_node());
        let chosen = |slot| self.consensus().chosen(slot);
        Slot::all()
            .filter(|&slot| chosen(slot).is_some_and(|config| config.replicas == only_local))
            .collect()
    }

    /// The other members with which this node shares slots.
    fn fellow_replicas(&self) -> BTreeSet<NodeId> {
        let mut replicas = BTreeSet::new();
        for config in Slot::all().filter_map(|slot| self.consensus().chosen(slot)) {
            if config.replicas.contains(self.members.local_node()) {
                replicas.extend(config.replicas.as_slice().iter().copied());
            }
        }
        let others = self.members.others();
        others.filter(|node| replicas.contains(node)).collect()
    }

    /// Whether a node that is not connected may set its data directory aside. `None` tells it to
    /// wait, because some slot has no reachable quorum without it.
    fn can_spare_a_node(&self) -> Option<bool> {
        if !self.is_replicated()? {
            return Some(false);
        }
        let local = self.members.local_node();
        let is_up = |node: &&NodeId| **node == local || self.members.is_connected(**node);
        let has_quorum = |slot| {
            self.consensus().chosen(slot).is_some_and(|config| {
                let replicas = config.replicas.as_slice().iter();
                replicas.filter(is_up).count() >= config.replicas.quorum()
            })
        };
        Slot::all().all(has_quorum).then_some(true)
    }

    /// Whether every slot has several replicas, or `None` if some configuration is unknown.
    fn is_replicated(&self) -> Option<bool> {
        Slot::all().try_fold(true, |so_far, slot| {
            let replicas = self.consensus().chosen(slot)?.replicas;
            Some(so_far && replicas.quorum() > 1)
        })
    }

    // The main loop.

    /// Runs until the node stops or steps down. Signals `started` once consensus has started.
    pub(super) async fn run(mut self, seeds: Vec<Address>, started: oneshot::Sender<()>) {
        self.network.require_checks_by(self.fellow_replicas());
        self.network.set_replicated(self.can_spare_a_node());
        self.network.set_seeds(seeds);
        self.publish_local_entry().await;
        self.step_consensus(ConsensusEvent::Start).await;
        self.publish_view();
        // The caller may have timed out.
        started.send(()).ok();
        // Starting can take long, and no peer was contacted during that time.
        self.members.reset_last_contact();
        loop {
            match self.next_input().await {
                Input::Peer(event) => Box::pin(self.on_peer_event(event)).await,
                Input::Command(command) => self.on_command(command).await,
                Input::TransferFinished(finished) => {
                    self.driver
                        .on_transfer_finished(finished, &mut self.network)
                        .await;
                }
                Input::Replication(event) => self.step_consensus(event).await,
                Input::Timer => {
                    self.on_timer().await;
                    if disk_health::must_step_down(&self.engine, self.consensus()) {
                        return self.step_down();
                    }
                }
                Input::Sync => self.driver.sync(&mut self.network).await,
                // Sends clients to other nodes for their routes, until the next housekeeping.
                Input::DiskStalled => self.handle.forwarder.set_partitioned(true),
                Input::Stop => return self.leave_network(),
            }
            while self.policy_fetches.try_join_next().is_some() {}
            self.view_changed |= self.driver.take_owners_changed();
            if std::mem::take(&mut self.view_changed) {
                self.publish_view();
            }
        }
    }

    /// Waits for the next input. The arms are in order of priority, and all are cancel safe.
    async fn next_input(&mut self) -> Input {
        if disk_health::must_pause(&self.engine, self.consensus()) {
            return tokio::select! {
                biased;
                _ = &mut self.stop => Input::Stop,
                () = tokio::time::sleep(TICK_INTERVAL) => Input::DiskStalled,
            };
        }
        let now = clock::mono_now();
        let requested = [self.driver.wake_at(), self.members.wake_at()];
        let timer_at = requested
            .into_iter()
            .flatten()
            .fold(self.next_housekeeping, MonoTime::min);
        // Even an overdue `sleep` is pending on its first poll, so queued events would starve the
        // timer. It never takes priority twice in a row, or a slow tick would starve them instead.
        let timer_just_ran = std::mem::take(&mut self.timer_just_ran);
        let is_timer_overdue = timer_at <= now && !timer_just_ran;
        let needs_sync = !self.driver.unsynced().is_empty();
        let is_sync_overdue = self.driver.unsynced().is_overdue(now);
        tokio::select! {
            biased;
            _ = &mut self.stop => Input::Stop,
            () = std::future::ready(()), if is_sync_overdue => Input::Sync,
            Some(command) = self.commands.recv() => Input::Command(command),
            finished = self.driver.next_finished_transfer() => Input::TransferFinished(finished),
            () = std::future::ready(()), if is_timer_overdue => Input::Timer,
            () = tokio::time::sleep(timer_at.since(now)) => Input::Timer,
            event = self.streams.next_heartbeat() => Input::Replication(event),
            event = self.streams.next_event() => Input::Replication(event),
            event = self.network.next() => Input::Peer(event),
            () = yield_before_sync(), if needs_sync => Input::Sync,
        }
    }

    async fn on_timer(&mut self) {
        self.timer_just_ran = true;
        let now = clock::mono_now();
        self.step_swim(SwimEvent::Tick);
        self.driver.tick(&mut self.network).await;
        if now >= self.next_housekeeping {
            self.next_housekeeping = now.plus(TICK_INTERVAL);
            self.housekeeping(now).await;
        }
        if now >= self.next_digest {
            self.next_digest = now.plus(DIGEST_INTERVAL);
            self.broadcast(&PeerFrame::RosterDigest(self.members.roster().digest()));
            self.broadcast(&self.policies_frame());
            self.broadcast(&self.settings_frame());
            for peer in self.members.connected().clone() {
                self.send_clock(peer);
            }
            if let Some(space) = self.engine.disk_space().latest() {
                self.broadcast(&PeerFrame::DiskHeadroom(space.headroom_bytes()));
            }
            self.log_lost_slots();
            self.network.set_replicated(self.can_spare_a_node());
            self.replace_predecessor(now).await;
        }
    }

    /// Warns when this node begins to serve slots whose loss nobody has acknowledged.
    fn log_lost_slots(&mut self) {
        let slots = self.engine.table().lost_slots();
        if !std::mem::replace(&mut self.had_lost_slots, slots > 0) && slots > 0 {
            tracing::warn!(
                slots,
                "slots lost data, including any stored overrides; restore those from an export with \
                 `ratelimitctl override import`, then clear this alert with `ratelimitctl cluster \
                 acknowledge-loss`. Calendar quotas in these slots are unavailable until their period \
                 ends, unless you set a key's usage with `ratelimitctl usage`, and concurrency limits \
                 for max_ttl. `acknowledge-loss --resume` serves them at once from what has survived"
            );
        }
    }

    async fn housekeeping(&mut self, now: MonoTime) {
        self.view_changed = true;
        // A replica that restarts alone serves nothing, and its routes may name it as the owner of
        // slots that have failed over.
        let has_ownerless_slots = self.driver.update_ownerless_slots(now);
        let is_isolated = has_ownerless_slots && self.members.connected().is_empty();
        self.handle
            .forwarder
            .set_partitioned(self.replicator.is_partitioned() || is_isolated);
        self.members.record_down_nodes(clock::mono_now());
        self.update_placement().await;
        self.advance_drain().await;
        self.advance_generation(now);
    }

    /// Announces the generation that was synced last, and starts to write the next one.
    fn advance_generation(&mut self, now: MonoTime) {
        let local = self.members.local_node();
        if let Some(synced) = self.generation.take_synced()
            && self.network.generations().lock().merge(local, synced)
        {
            self.broadcast(&PeerFrame::Generations(vec![(local, synced)]));
        }
        if self.generation.is_due(now) && !self.members.connected().is_empty() {
            let known = self.network.generations().lock().clone();
            let writes = self.engine.committer().commits() + self.driver.writes();
            self.generation.write(&self.engine, known, writes, now);
        }
    }

    fn on_generations(&self, entries: Vec<(NodeId, Generation)>) {
        let mut known = self.network.generations().lock();
        for (node, generation) in entries {
            // The roster bounds the number of entries.
            if node != self.members.local_node() && self.members.roster().get(node).is_some() {
                known.merge(node, generation);
            }
        }
    }

    /// Retires the member that had this node's address, once its slots have moved.
    async fn replace_predecessor(&mut self, now: MonoTime) {
        let is_view_settled = now.since(self.members.last_contact()) >= SETTLE_TIME;
        if !is_view_settled || self.members.connected().is_empty() {
            return;
        }
        let consensus = self.driver.consensus();
        if let Some(old) = self.replacement.update(&self.members, consensus, now) {
            tracing::info!(predecessor = %old, "replaced the node that had this address");
            self.members.retire(old);
            self.on_roster_changed().await;
            self.members.broadcast_entry(old, &mut self.network);
        }
    }

    const fn consensus(&self) -> &Consensus {
        self.driver.consensus()
    }

    async fn step_consensus(&mut self, event: ConsensusEvent) {
        self.driver.step(event, &mut self.network).await;
    }

    fn step_swim(&mut self, event: SwimEvent) {
        let consensus = self.driver.consensus();
        let replica_count = self.placement.replica_count();
        self.view_changed |= self
            .members
            .step_swim(event, &self.network, consensus, replica_count);
    }

    fn publish_view(&self) {
        let knows_owners = self.handle.view().knows_owners
            || self.consensus().is_synced_with_a_peer()
            || self.members.others().next().is_none()
            || Slot::all().any(|slot| self.engine.serves(slot));
        self.handle.publish_view(ClusterView {
            knows_owners,
            nodes: self.members.ring_nodes(&self.network),
            hand_offs: status::hand_offs(self.consensus(), self.driver.transfer_bytes_received()),
            rejected_messages: self.network.rejected_count(),
            freezes: self.driver.downtime().freeze_stats(),
            removal_reason: self.lifecycle.removal_reason().map(str::to_owned),
            replacement_obstacle: self.replacement.obstacle().map(str::to_owned),
            targets: Arc::clone(self.placement.targets()),
        });
    }

    // Peer events.

    async fn on_peer_event(&mut self, event: PeerEvent) {
        match event {
            PeerEvent::Connected { peer } => self.on_connected(peer).await,
            PeerEvent::Disconnected { peer } => self.on_disconnected(peer).await,
            PeerEvent::Frame { from, frame } => self.on_frame(from, frame).await,
            // A node that can send but not receive would report all others as down.
            PeerEvent::Datagram { from, .. } if self.consensus().is_unresponsive(from) => {}
            PeerEvent::Datagram { from, bytes } => {
                let dropped_before = self.members.dropped_packets();
                self.step_swim(SwimEvent::Datagram { from, bytes });
                if self.members.dropped_packets() > dropped_before {
                    self.network.report_violation(from, "invalid gossip packet");
                }
            }
            PeerEvent::SnapshotRequested {
                from,
                request,
                chunks,
            } => self.on_snapshot_request(from, request, chunks),
            PeerEvent::Rejected {
                peer,
                reason,
                by_peer: true,
            } => self.on_rejected_by(&peer, &reason).await,
            PeerEvent::RejectedBySeed { seed, reason } => self.on_rejected_by(&seed, &reason).await,
            PeerEvent::Rejected { peer, reason, .. } => {
                tracing::warn!(%peer, %reason, "rejected a connection from a peer");
            }
        }
    }

    async fn on_connected(&mut self, member: MemberId) {
        let peer = member.node;
        // Before any consensus message, so that the clocks are compared before slots move.
        self.send_clock(peer);
        self.streams.connect(&member);
        self.handle.forwarder.mark_reachable(peer);
        self.members.on_connected(peer);
        self.view_changed = true;
        self.step_swim(SwimEvent::Announce { to: member });
        self.members.send_roster(peer, &mut self.network);
        let generations = self.network.generations().lock().entries();
        for entries in generations.chunks(MAX_GENERATIONS) {
            self.network
                .send(peer, &PeerFrame::Generations(entries.to_vec()));
        }
        for frame in [self.policies_frame(), self.settings_frame()] {
            self.network.send(peer, &frame);
        }
        self.step_consensus(ConsensusEvent::Connected { peer })
            .await;
        self.update_placement().await;
    }

    async fn on_disconnected(&mut self, peer: NodeId) {
        self.streams.disconnect(peer);
        self.engine.wall_clock().on_disconnected(peer);
        self.engine.disk_space().set_peer_headroom(peer, None);
        self.members.on_disconnected(peer);
        self.view_changed = true;
        if !self.members.expects_disconnect(peer) {
            self.step_swim(SwimEvent::Suspect { node: peer });
        }
        self.driver.on_disconnected(peer, &mut self.network).await;
        self.update_placement().await;
    }

    async fn on_frame(&mut self, from: NodeId, frame: PeerFrame) {
        match frame {
            PeerFrame::Consensus(message) => {
                self.driver
                    .on_message(from, message, &mut self.network)
                    .await;
            }
            PeerFrame::Roster(entries) => {
                let changed = self.members.merge(from, entries, &self.network);
                if !changed.is_empty() {
                    self.on_roster_changed().await;
                    // The peer's entry for this node may be from an earlier incarnation.
                    self.publish_local_entry().await;
                    self.members.relay_entries(&changed, &mut self.network);
                }
            }
            PeerFrame::RosterDigest(digest) => {
                if digest != self.members.roster().digest() {
                    self.members.send_roster(from, &mut self.network);
                }
            }
            PeerFrame::Settings { version, replicas } => {
                match ClusterSettings::new(version, replicas) {
                    Ok(settings) => self.adopt_settings(settings).await,
                    Err(error) => {
                        tracing::warn!(peer = %from, %error, "ignored invalid cluster settings");
                    }
                }
            }
            PeerFrame::Policies { version, hash } => {
                if self.handle.should_fetch_policies(version, hash)
                    && self
                        .policy_backoff
                        .try_fetch((version, hash), clock::mono_now())
                {
                    self.spawn_policy_fetch(from);
                }
            }
            PeerFrame::DiskHeadroom(bytes) => {
                let gets_our_keys =
                    self.placement.replica_count() > 1 && holds_slots(self.consensus(), from);
                let headroom = gets_our_keys.then_some(bytes);
                self.engine.disk_space().set_peer_headroom(from, headroom);
            }
            PeerFrame::Generations(entries) => self.on_generations(entries),
            PeerFrame::Clock(report) => {
                self.engine.wall_clock().on_report(from, report);
                if report.lag_ms.is_none() {
                    self.send_clock(from);
                }
            }
        }
    }

    fn on_snapshot_request(&mut self, peer: NodeId, request: SnapshotRequest, writer: ChunkWriter) {
        match request {
            SnapshotRequest::Slots {
                frozen_for: None,
                is_paced,
                slots,
            } => {
                let add_learner = |slots: &SlotSet| self.streams.add_learner(peer, slots);
                self.outgoing
                    .send_served(&slots, is_paced, writer, add_learner);
            }
            SnapshotRequest::Slots {
                frozen_for: Some(ballot),
                slots,
                ..
            } => {
                let consensus = self.driver.consensus();
                let network = &self.network;
                self.outgoing
                    .send_frozen(peer, ballot, &slots, writer, consensus, network);
            }
            SnapshotRequest::Policies => {
                self.outgoing
                    .send_policies(self.handle.active_policies().encode(), writer);
            }
        }
    }

    fn spawn_policy_fetch(&mut self, peer: NodeId) {
        let client = self.network.snapshot_client();
        let handle = self.handle();
        let engine = Arc::clone(&self.engine);
        self.policy_fetches.spawn_local(async move {
            match fetch_policies(&client, peer).await {
                Ok(set) => handle.update_policies(&engine, |policies| policies.on_received(set, peer)),
                Err(error) => tracing::warn!(
                    %peer,
                    error = error_chain(&error),
                    "failed to fetch the cluster's policies; a new node takes no slots until it has them. \
                     If they exceed 1 MiB, run `ratelimitctl policy apply` with a smaller set on another node"
                ),
            }
        });
    }

    fn broadcast(&mut self, frame: &PeerFrame) {
        self.members.broadcast(frame, &mut self.network);
    }

    fn send_clock(&mut self, peer: NodeId) {
        if let Some(report) = self.engine.wall_clock().report_for(peer) {
            self.network.send(peer, &PeerFrame::Clock(report));
        }
    }

    fn policies_frame(&self) -> PeerFrame {
        let active = self.handle.active_policies();
        PeerFrame::Policies {
            version: active.version,
            hash: active.hash,
        }
    }

    fn settings_frame(&self) -> PeerFrame {
        let settings = self.placement.settings();
        PeerFrame::Settings {
            version: settings.version(),
            replicas: settings.replicas(),
        }
    }

    // Membership and placement. A failed write trips the fail-stop latch, which logs the cause.

    async fn set_status(&mut self, status: MemberStatus) {
        self.members.set_status(status);
        self.publish_local_entry().await;
    }

    /// Refreshes this node's roster entry, and broadcasts it if it has changed.
    async fn publish_local_entry(&mut self) {
        match self
            .members
            .publish_local(self.handle.active_policies().hash)
        {
            Ok(true) => {
                self.on_roster_changed().await;
                self.members
                    .broadcast_entry(self.members.local_node(), &mut self.network);
            }
            Ok(false) => {}
            Err(error @ RosterError::Removed { .. }) => self.on_removed(&error.to_string()).await,
            Err(error) => tracing::error!(%error, "failed to add this node to the roster"),
        }
    }

    /// Persists the roster, and then updates everything that depends on it.
    async fn on_roster_changed(&mut self) {
        self.view_changed = true;
        let peer_count = self.members.others().count();
        self.engine.set_peer_count(peer_count).ok();
        let roster = self.members.roster();
        if self
            .engine
            .put_meta(ROSTER_KEY, &roster.to_bytes())
            .is_err()
        {
            return;
        }
        let addresses = self.members.addresses();
        let routes: Vec<_> = addresses
            .iter()
            .map(|(node, address)| (*node, address.as_str().to_owned()))
            .collect();
        self.handle.forwarder.set_nodes(&routes);
        self.network.set_targets(addresses);
        self.network.set_roster(roster.clone());
        let size = startup::cluster_size(roster, self.engine.info());
        self.handle
            .update_policies(&self.engine, |policies| policies.set_cluster_size(size));
        self.update_placement().await;
    }

    /// Persists, broadcasts and applies `settings` if they are newer than the current ones.
    async fn adopt_settings(&mut self, settings: ClusterSettings) {
        if self.placement.merge_settings(settings)
            && self
                .engine
                .put_meta(CLUSTER_SETTINGS_KEY, &settings.to_bytes())
                .is_ok()
        {
            self.broadcast(&self.settings_frame());
            self.update_placement().await;
        }
    }

    /// Recomputes the slots' targets, and passes any change to consensus.
    async fn update_placement(&mut self) {
        let consensus = self.driver.consensus();
        // A new node must not take slots before it has the cluster's policies: it would grant by
        // its own policy file.
        if self.handle.active_policies().version == 0
            && !holds_slots(consensus, self.members.local_node())
        {
            return;
        }
        let can_take_slots = disk_health::can_take_slots(&self.engine, consensus);
        if let Some(events) = self
            .placement
            .update(&self.members, consensus, can_take_slots)
        {
            self.view_changed = true;
            for event in events {
                self.step_consensus(event).await;
            }
        }
    }

    // Removal and shutdown.

    /// Handles a peer's refusal to accept this node. If the peer says that this node was removed or
    /// is a stale copy, other nodes may be granting in its slots by now, so it must stop.
    async fn on_rejected_by(&mut self, peer: &dyn Display, rejection: &PeerRejection) {
        match rejection {
            PeerRejection::Removed { .. } => {
                // Persisted, so that the next start fails before it serves anything.
                if self.members.remove(self.members.local_node()) {
                    self.on_roster_changed().await;
                }
                self.on_removed(&rejection.to_string()).await;
            }
            PeerRejection::StaleDataDir { .. } => {
                let reason = rejection.to_string();
                let will_rejoin = self.can_rejoin && self.is_replicated() != Some(false);
                // Persisted too, so that the next start sets the directory aside, or fails before it
                // serves anything. But the only copy of a slot is not given up for a clone that
                // started later.
                let is_stored = (will_rejoin || !self.members.was_admitted())
                    && self.engine.put_meta(REMOVED_KEY, reason.as_bytes()).is_ok();
                self.on_removed(&reason).await;
                if will_rejoin && is_stored {
                    self.handle.notify_must_rejoin();
                }
            }
            PeerRejection::ClusterMismatch { .. } => tracing::error!(
                %peer,
                reason = %rejection,
                "peer belongs to another cluster; the two clusters count separately, so together they can \
                 exceed a limit"
            ),
            PeerRejection::VersionMismatch { .. }
            | PeerRejection::Malformed { .. }
            | PeerRejection::SlotCountMismatch { .. }
            | PeerRejection::NotAdmitted { .. }
            | PeerRejection::SameNode { .. }
            | PeerRejection::DuplicateNodeId => {
                tracing::error!(%peer, reason = %rejection, "peer rejected this node");
            }
        }
    }

    /// Stops granting for the rest of this incarnation. Also disconnects: some peers may still
    /// consider this node a member, and would not fail over while they hear from it.
    async fn on_removed(&mut self, reason: &str) {
        let removed = Lifecycle::Removed {
            reason: reason.to_owned(),
        };
        if !self.lifecycle.enter(removed) {
            return;
        }
        self.driver.on_removed().await;
        self.leave_network();
        tracing::error!(
            reason,
            "this node was removed from the cluster and has stopped granting"
        );
        self.view_changed = true;
    }

    fn step_down(&mut self) {
        tracing::error!(
            "storage failed; stopping so that other replicas take over this node's slots. Repair the \
             storage, then restart the node"
        );
        self.leave_network();
        self.handle.notify_stepped_down();
    }

    fn leave_network(&mut self) {
        self.step_swim(SwimEvent::Leave);
        self.network.shut_down();
    }

    // Commands. A reply is dropped if the caller has stopped waiting.

    async fn on_command(&mut self, command: ControllerCommand) {
        match command {
            ControllerCommand::Node(command, reply) => {
                let result = self.on_node_command(command).await;
                if let Err(error) = &result {
                    tracing::warn!(%error, "operator command failed");
                }
                reply.send(result).ok();
            }
            ControllerCommand::PoliciesChanged => {
                self.publish_local_entry().await;
                self.broadcast(&self.policies_frame());
                // A new node may take slots from now on.
                self.update_placement().await;
            }
            ControllerCommand::Slot(slot, reply) => {
                let view = status::slot_view(
                    slot,
                    &self.engine,
                    &self.replicator,
                    self.consensus(),
                    &self.placement,
                );
                reply.send(view).ok();
            }
            ControllerCommand::Replicas(reply) => {
                let view = status::ring_replicas(
                    &self.engine,
                    &self.replicator,
                    self.consensus(),
                    &self.placement,
                );
                reply.send(view).ok();
            }
            ControllerCommand::Drain(reply) => {
                self.drain_reply = Some(reply);
                // With replication, the node hands over ownership only and remains a replica.
                let status = if self.placement.replica_count() > 1 {
                    MemberStatus::Stopping
                } else {
                    MemberStatus::Draining
                };
                self.set_status(status).await;
                self.advance_drain().await;
            }
            ControllerCommand::AnnounceLeave => self.step_swim(SwimEvent::Leave),
        }
    }

    async fn on_node_command(&mut self, command: NodeCommand) -> Result<(), CommandError> {
        match command {
            NodeCommand::Drain => {
                self.ensure_enough_other_nodes()?;
                tracing::info!("draining: moving this node's slots to other nodes");
                self.set_status(MemberStatus::Draining).await;
            }
            NodeCommand::Resume if self.members.status() == MemberStatus::Left => {
                return Err(CommandError::AlreadyLeft);
            }
            NodeCommand::Resume => {
                tracing::info!("resumed: this node takes slots again");
                self.lifecycle.enter(Lifecycle::Member);
                self.set_status(MemberStatus::Active).await;
            }
            NodeCommand::Leave => {
                self.ensure_enough_other_nodes()?;
                tracing::info!("leaving the cluster: draining this node first");
                self.lifecycle.enter(Lifecycle::Leaving);
                self.set_status(MemberStatus::Draining).await;
            }
            NodeCommand::Weight(weight) if !(1..=MAX_WEIGHT).contains(&weight) => {
                return Err(CommandError::InvalidWeight(weight));
            }
            NodeCommand::Weight(weight) => {
                tracing::info!(weight, "node weight changed until the next restart");
                self.members.set_weight(weight);
                self.publish_local_entry().await;
            }
            NodeCommand::Replicas(replicas) => {
                let settings = self.placement.settings().with_replicas(replicas)?;
                tracing::info!(replicas, "operator set the replica count");
                self.adopt_settings(settings).await;
            }
            NodeCommand::Remove { node } => self.remove_node(NodeId(node)).await?,
            NodeCommand::EndQuarantines(window_ms) => {
                tracing::warn!(
                    window_ms,
                    "operator ended all quarantines older than this window"
                );
                self.engine
                    .quarantine()
                    .end_older_than(window_ms, self.engine.now())
                    .await?;
            }
            NodeCommand::ResumeAfterLoss => {
                tracing::warn!(
                    "operator resumed all quarantined slots from their surviving copies"
                );
                self.engine.quarantine().resume_after_loss().await?;
            }
            NodeCommand::ConfirmClock => {
                tracing::info!("an operator has confirmed the wall clock");
                self.engine.wall_clock().confirm();
            }
            NodeCommand::AcknowledgeLoss => {
                tracing::info!("operator cleared the alert about lost overrides");
                self.engine.quarantine().acknowledge_loss().await?;
            }
        }
        Ok(())
    }

    /// Fails if the other nodes are too few to maintain the current replica count.
    fn ensure_enough_other_nodes(&self) -> Result<(), CommandError> {
        let replicas = self.placement.replica_count();
        if self
            .placement
            .replica_count_without(self.members.local_node())
            < replicas
        {
            return Err(CommandError::TooFewNodes(replicas));
        }
        Ok(())
    }

    /// Removes a dead node, and force-recovers the slots that cannot reach a quorum without it.
    ///
    /// Forced recovery bypasses consensus, so only the node that received the command does it, and
    /// only if it is connected to all remaining members. An unreachable member might own those
    /// slots by now, or receive the same command, and two nodes would then serve them.
    async fn remove_node(&mut self, node: NodeId) -> Result<(), CommandError> {
        if node == self.members.local_node() {
            return Err(CommandError::RemoveSelf);
        }
        // The connection to a killed node outlives it by a few seconds. SWIM alone is not enough
        // either: packet loss can make it declare a live node down.
        let now = clock::mono_now();
        let last_heard = self.consensus().last_heard(node);
        let is_silent = last_heard.is_none_or(|at| now.since(at) >= MIN_SILENCE);
        let is_dead = is_silent && self.members.liveness(node) == Some(Liveness::Down);
        if self.members.is_connected(node) && !is_dead {
            return Err(CommandError::StillConnected { node });
        }
        if now.since(self.members.last_contact()) < SETTLE_TIME {
            return Err(CommandError::RecentlyConnected);
        }
        tracing::warn!(
            removed = %node,
            "operator removed a node; slots without a quorum restart from what survives, in quarantine"
        );
        if self.members.remove(node) {
            self.on_roster_changed().await;
            self.members.broadcast_entry(node, &mut self.network);
        }
        // Includes nodes removed earlier, whose slots may have been waiting for this removal.
        let removed: BTreeSet<NodeId> = self
            .members
            .roster()
            .removed()
            .filter(|&removed| holds_slots(self.consensus(), removed))
            .collect();
        if !self.consensus().would_force_recover(&removed) {
            return Ok(());
        }
        if let Some(unreachable) = self
            .members
            .others()
            .find(|&peer| !self.members.is_connected(peer))
        {
            return Err(CommandError::PeerUnreachable { node, unreachable });
        }
        for lost in removed {
            // The roster change has closed any connection that outlived the node. Consensus must
            // learn of that first, because it refuses to force-recover from a connected node.
            if self.members.is_connected(lost) {
                self.on_disconnected(lost).await;
            }
            self.step_consensus(ConsensusEvent::ForceRecover { lost })
                .await;
        }
        Ok(())
    }

    /// Completes what is waiting for this node's slots to move away: a `leave` command once it
    /// holds none, and a shutdown once it owns none or cannot hand over the rest.
    async fn advance_drain(&mut self) {
        let status = self.members.status();
        if !matches!(status, MemberStatus::Draining | MemberStatus::Stopping) {
            return;
        }
        let is_drained = self.consensus().owned_count() == 0 && !self.has_incoming_moves();
        if is_drained
            && self.lifecycle == Lifecycle::Leaving
            && status == MemberStatus::Draining
            && !holds_slots(self.consensus(), self.members.local_node())
        {
            tracing::info!("left the cluster: this node holds no slots and can be stopped");
            self.set_status(MemberStatus::Left).await;
        }
        // A hand-off needs a working disk here, and a peer that takes slots.
        let is_stuck = self.engine.fail_stop().is_tripped() || !self.members.has_active_peer();
        if let Some(reply) = self.drain_reply.take_if(|_| is_drained || is_stuck) {
            reply.send(is_drained).ok();
        }
    }

    /// Whether slots are moving to this node. Moves that began before a drain run to completion.
    fn has_incoming_moves(&self) -> bool {
        let mut moves = self.consensus().progress().into_iter();
        moves.any(|progress| progress.from != progress.to && progress.stage != MoveStage::CatchUp)
    }
}

async fn yield_before_sync() {
    for _ in 0..YIELDS_BEFORE_SYNC {
        tokio::task::yield_now().await;
    }
}

/// How this incarnation introduces itself to peers.
fn local_peer(
    info: &NodeInfo,
    options: &ClusterOptions<'_>,
    stored: Option<Generation>,
) -> Result<LocalPeer, ClusterStartError> {
    Ok(LocalPeer {
        cluster: ClusterIdentity {
            cluster: info.cluster,
            slot_count: SLOT_COUNT,
            key_secret: info.key_secret,
        },
        identity: MemberId::new(
            info.node,
            options.address()?,
            BootCounter(info.boot_counter),
        ),
        generation: Generation {
            incarnation: rand::random(),
            counter: stored.map_or(0, |stored| stored.counter),
        },
        source_ip: options.source_ip,
        max_in_flight: info.max_in_flight,
    })
}

fn local_roster_entry(identity: &MemberId, options: &ClusterOptions<'_>) -> RosterEntry {
    RosterEntry {
        node: identity.node,
        boot: identity.boot,
        // The revision and the policy hash are filled in when the entry is published.
        revision: 0,
        policy_hash: 0,
        status: MemberStatus::Active,
        weight: options.config.weight.clamp(1, MAX_WEIGHT),
        addresses: vec![identity.address.clone()],
        certificate: options.credentials.name().unwrap_or_default(),
        zone: options.config.zone.clone(),
    }
}

#[cfg(test)]
mod tests;

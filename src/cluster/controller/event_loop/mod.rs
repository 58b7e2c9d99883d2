//! The controller's main loop. It waits for the next input, and hands it to the part that is
//! responsible for it.
//!
//! [`timers`] says when periodic work is due. `invented` is a message that only tests send.

#[cfg(any(test, feature = "test-util"))]
mod invented;
#[cfg(test)]
mod tests;
mod timers;

use std::convert::Infallible;
use std::sync::Arc;

use ratelimit_core::api::CertError;
use ratelimit_core::protocol::member_status::MemberStatus;
use ratelimit_core::protocol::peer::Generation;
use ratelimit_core::protocol::snapshot::{SnapshotRequest, TransferMode};
use ratelimit_core::types::{BootCounter, MAX_WEIGHT, MonoTime, NodeId, SLOT_COUNT, SlotSet};
use ratelimit_engine::{Engine, clock};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use self::timers::{TICK_INTERVAL, Timers};
use super::coordinator::Coordinator;
use super::departure::drain::Drain;
use super::departure::recovery;
use super::departure::replacement::Replacement;
use super::driver::ConsensusDriver;
use super::exchange::catalog_exchange::CatalogExchange;
use super::exchange::emptiness::Emptiness;
use super::exchange::generation::{self, GenerationWriter};
use super::exchange::relay_offers::RelayOffers;
use super::handle::{ClusterHandle, ControllerCommand};
use super::health::cpu_meter::CpuMeter;
use super::health::disk_health;
use super::health::fitness::{Fitness, Observation};
use super::health::loss_alert::LossAlert;
use super::status::stall::StallTimer;
use super::topology::members::Members;
use super::topology::placement::Placement;
use super::topology::quorums;
use super::{operator, startup, status};
use crate::catalog::CatalogService;
use crate::consensus::{Consensus, ConsensusConfig, ConsensusEvent};
use crate::escrow::{ClaimKeeper, start_reporter};
use crate::gossip::identity::{Address, MemberId};
use crate::gossip::roster::RosterEntry;
use crate::gossip::swim::{Swim, SwimEvent};
use crate::options::{ClusterOptions, LoadedPolicyFile};
use crate::peer::frame::PeerFrame;
use crate::peer::{ChunkWriter, ClusterIdentity, LocalPeer, PeerEvent, PeerNetwork};
use crate::proxy::{Forwarder, ProxyOptions, peer_setup, relay_setup};
use crate::replication::Replicator;
use crate::replication::streams::{ReplicationStreams, StreamContext, StreamRuntime};
use crate::start_error::StartError;
use crate::transfer::{OutgoingTransfers, TransferPart};
use crate::vitals::VitalsMonitor;

/// How many times to yield so that messages which have already arrived reach their queues. The
/// QUIC endpoint, the connection and the stream reader each need one to pass a message along.
///
/// There is no event to wait for instead: often no message is on its way, and tokio's shortest
/// timer would add a millisecond to every sync.
const NETWORK_YIELDS: usize = 6;

/// What the main loop waits for.
enum Input {
    Peer(PeerEvent),
    Command(ControllerCommand),
    /// This node's copy of the catalog has been replaced.
    CatalogChanged,
    Transfer(TransferPart),
    Replication(ConsensusEvent),
    Timer,
    /// Acceptor state is due to be synced.
    Sync,
    /// See [`disk_health::must_pause`].
    DiskStalled,
    Stop,
}

/// The state of the controller's thread.
pub(super) struct Controller {
    engine: Arc<Engine>,
    replicator: Arc<Replicator>,
    handle: Arc<ClusterHandle>,
    streams: Arc<ReplicationStreams>,
    /// See [`ClusterOptions::has_other_seeds`].
    can_rejoin: bool,

    coordinator: Coordinator,
    catalog: CatalogExchange,
    generation: GenerationWriter,
    drain: Drain,
    emptiness: Emptiness,
    replacement: Replacement,
    stall: StallTimer,
    loss_alert: LossAlert,
    fitness: Fitness,
    cpu_meter: CpuMeter,
    relay_offers: RelayOffers,
    claims: ClaimKeeper,
    _reporter: JoinSet<()>,
    outgoing: OutgoingTransfers,

    timers: Timers,
    commands: mpsc::Receiver<ControllerCommand>,
    /// Resolves when the node stops. Not a command, because the command queue may be full.
    stop: oneshot::Receiver<Infallible>,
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
    ) -> Result<Self, StartError> {
        let info = engine.info();
        let config = &options.config;
        let credentials = options.credentials;

        let generations = startup::load_generations(engine)?;
        let local = local_peer(engine, options, generations.get(info.node))?;
        let local_entry = local_roster_entry(&local.identity, options);
        let acceptor_states = startup::load_acceptor_states(engine)?;
        let roster = startup::load_roster(engine)?;
        startup::ensure_not_removed(engine, &roster)?;

        let forwarder = Arc::new(new_forwarder(&local, options)?);
        let catalog = CatalogService::load(engine, &forwarder, options, policy_file)?;
        let catalog = Arc::new(catalog);
        let vitals = Arc::new(VitalsMonitor::new(Arc::clone(&local.lateness)));
        let (handle, commands) = ClusterHandle::new(
            Arc::clone(&forwarder),
            Arc::clone(&catalog),
            Arc::clone(&vitals),
        );
        let handle = Arc::new(handle);

        let network = PeerNetwork::new(local.clone(), roster.clone(), credentials)?;
        network
            .verifier()
            .generations()
            .lock()
            .clone_from(&generations);
        let cpu_meter = CpuMeter::start(&workers);
        let claims = ClaimKeeper::new(engine, &forwarder, &catalog);
        let worker = workers.last().expect("a node has a worker");
        let reporter = start_reporter(engine, &forwarder, worker);
        let runtimes = workers
            .into_iter()
            .map(|handle| {
                let dialer = Arc::new(network.new_dialer(credentials)?);
                Ok(StreamRuntime { handle, dialer })
            })
            .collect::<Result<_, CertError>>()?;
        let context = StreamContext::new(
            engine,
            replicator,
            Arc::clone(network.verifier().counters()),
            vitals,
            Arc::clone(forwarder.stored()),
        );
        let streams = ReplicationStreams::start(context, runtimes);
        network
            .listener()
            .set_replication_handler(streams.acceptor());

        let consensus_config = ConsensusConfig {
            accepts_truncated_data: engine.accepts_truncated_data(),
            ..ConsensusConfig::default()
        };
        let consensus =
            Consensus::new(info.node, acceptor_states, consensus_config, rand::random());
        forwarder.apply(&consensus.chosen_records());
        let swim = Swim::new(local.identity, rand::random());

        let timers = Timers::new(clock::mono_now());
        let driver = ConsensusDriver::new(
            consensus,
            Arc::clone(engine),
            Arc::clone(replicator),
            Arc::clone(&streams),
            forwarder,
            network,
        );
        let coordinator = Coordinator::new(
            Arc::clone(engine),
            Arc::clone(&handle),
            Arc::clone(&streams),
            driver,
            Members::new(local_entry, roster, swim),
            Placement::new(catalog.current().replicas(), config.repair_after),
        );
        Ok(Self {
            engine: Arc::clone(engine),
            replicator: Arc::clone(replicator),
            relay_offers: RelayOffers::new(Arc::clone(&handle)),
            claims,
            _reporter: reporter,
            handle,
            streams,
            can_rejoin: options.has_other_seeds(),
            coordinator,
            catalog: CatalogExchange::new(catalog),
            generation: GenerationWriter::new(local.generation, generations),
            drain: Drain::new(Arc::clone(engine)),
            emptiness: Emptiness::default(),
            replacement: Replacement::default(),
            stall: StallTimer::default(),
            loss_alert: LossAlert::default(),
            fitness: Fitness::new(info.node),
            cpu_meter,
            outgoing: OutgoingTransfers::new(
                Arc::clone(engine),
                Arc::clone(replicator),
                config.hand_off_bytes_per_second,
            ),
            timers,
            commands,
            stop,
        })
    }

    pub(super) fn handle(&self) -> Arc<ClusterHandle> {
        Arc::clone(&self.handle)
    }

    pub(super) const fn network(&self) -> &PeerNetwork {
        self.coordinator.network()
    }

    /// The slots of which this node is the only replica.
    pub(super) fn unreplicated_slots(&self) -> SlotSet {
        let local = self.coordinator.members().local_node();
        quorums::unreplicated_slots(self.coordinator.consensus(), local)
    }

    /// Runs until the node stops or steps down. Signals `started` once consensus has started.
    pub(super) async fn run(mut self, seeds: Vec<Address>, started: oneshot::Sender<()>) {
        self.coordinator.start(seeds, started).await;
        loop {
            let input = self.next_input().await;
            let began = clock::mono_now();
            match input {
                Input::Peer(event) => Box::pin(self.on_peer_event(event)).await,
                Input::CatalogChanged => self.on_catalog_changed().await,
                Input::Command(command) => self.on_command(command).await,
                Input::Transfer(part) => {
                    self.coordinator.driver_mut().on_transfer_part(part).await;
                }
                Input::Replication(event) => self.coordinator.on_replication_event(event).await,
                Input::Timer => {
                    self.on_timer().await;
                    if disk_health::must_exit(&self.engine, self.coordinator.consensus()) {
                        return self.coordinator.step_down();
                    }
                }
                Input::Sync => self.coordinator.driver_mut().sync().await,
                // Sends clients to other nodes for their routes, until the next housekeeping.
                Input::DiskStalled => self.handle.forwarder.set_partitioned(true),
                Input::Stop => return self.coordinator.leave_network(),
            }

            if clock::mono_now().since(began) >= TICK_INTERVAL {
                // The connections run on this thread too, and get no turn while inputs are ready.
                yield_to_network().await;
            }

            self.catalog.reap_tasks();
            if self.coordinator.take_view_changed() {
                // This scans the slots, which is too costly to do after every input.
                if self.coordinator.is_welcome_outdated() {
                    self.coordinator.refresh_welcome();
                }
                self.coordinator.publish_view(self.replacement.obstacle());
            }
        }
    }

    /// Waits for the next input. The arms are in order of priority, and all are cancel safe.
    async fn next_input(&mut self) -> Input {
        if disk_health::must_pause(&self.engine, self.coordinator.consensus()) {
            return tokio::select! {
                biased;
                _ = &mut self.stop => Input::Stop,
                () = tokio::time::sleep(TICK_INTERVAL) => Input::DiskStalled,
            };
        }

        let now = clock::mono_now();
        let timer_at = self.timers.next_tick(self.coordinator.wake_at());
        let is_timer_overdue = self.timers.take_priority(timer_at, now);
        let driver = self.coordinator.driver_mut();
        let needs_sync = !driver.unsynced().is_empty();
        let is_sync_overdue = driver.unsynced().is_overdue(now);
        let (transfers, network) = driver.event_sources();
        tokio::select! {
            biased;
            _ = &mut self.stop => Input::Stop,
            () = std::future::ready(()), if is_sync_overdue => Input::Sync,
            () = self.handle.catalog.changed() => Input::CatalogChanged,
            Some(command) = self.commands.recv() => Input::Command(command),
            () = std::future::ready(()), if is_timer_overdue => Input::Timer,
            part = transfers.next_part() => Input::Transfer(part),
            () = tokio::time::sleep(timer_at.since(now)) => Input::Timer,
            event = self.streams.next_heartbeat() => Input::Replication(event),
            event = self.streams.next_event() => Input::Replication(event),
            event = network.next() => Input::Peer(event),
            // Messages that have already arrived can share the sync.
            () = yield_to_network(), if needs_sync => Input::Sync,
        }
    }

    async fn on_timer(&mut self) {
        self.timers.on_tick();
        // Routine heartbeats do not wake this thread, and the tick looks for silent peers.
        while let Some(heartbeat) = self.streams.take_heartbeat() {
            self.coordinator.on_replication_event(heartbeat).await;
        }
        self.answer_gossip().await;

        let now = clock::mono_now();
        self.coordinator.tick().await;

        if self.timers.take_housekeeping(now) {
            self.coordinator.housekeeping(&self.replicator, now).await;
            self.emptiness
                .update(&self.engine, &mut self.coordinator)
                .await;
            self.relay_offers.update(&self.coordinator);
            self.claims.update(self.streams.contacts());
            self.drain.advance(&mut self.coordinator).await;
            self.generation
                .advance(&self.engine, &self.coordinator, now);
        }

        if self.timers.take_idle_close(now) {
            let neighbours = self.coordinator.neighbours();
            self.handle.forwarder.close_idle_connections(neighbours);
        }

        if let Some(round) = self.timers.take_digest_round(now) {
            self.update_fitness(now).await;
            self.update_needed_disks();
            self.send_digests(round);
            self.catalog.reconcile();
            self.loss_alert.update(&self.engine);
            self.coordinator.refresh_welcome();
            self.coordinator.record_replication().await;
            self.replacement.advance(&mut self.coordinator, now).await;
            recovery::recover_own_slots(&mut self.coordinator).await;

            let unsettled = self.coordinator.consensus().unsettled_slots();
            let bytes = self.coordinator.driver().transfers().bytes_received();
            self.stall.update(unsettled, bytes, now);
        }
    }

    /// Handles the gossip that is waiting behind other inputs, and lets the replies go out.
    async fn answer_gossip(&mut self) {
        let network = self.coordinator.driver_mut().network_mut();
        let packets: Vec<_> = std::iter::from_fn(|| network.take_datagram()).collect();
        if packets.is_empty() {
            return;
        }
        for packet in packets {
            self.coordinator.on_gossip_packet(packet);
        }
        yield_to_network().await;
    }

    async fn update_fitness(&mut self, now: MonoTime) {
        let vitals = &self.handle.vitals;
        let members = self.coordinator.members();
        let mut peers = self.coordinator.neighbours().clone();
        peers.retain(|&peer| !members.is_down(peer));
        let load = self.engine.load();
        let stalls = vitals.take_stalls();
        let cpu = self.cpu_meter.take_sample();
        let observed = Observation {
            lossy_links: vitals.lossy_links(load.is_overloaded(now)),
            hears_peers_badly: vitals.hears_badly(&peers),
            peers,
            disk_space: self.engine.disk_space().latest(),
            clock: self.engine.wall_clock().verdict(),
            stalls,
            // A node that does not stall need not read its quota.
            is_saturated: !stalls.cpu.is_zero() && cpu.is_saturated(),
            checks: load.take_offered(),
            unfit: members.unfit_nodes(),
        };
        let reason = self.fitness.update(observed, now);
        self.coordinator.set_unfit(reason).await;
    }

    fn update_needed_disks(&self) {
        let coordinator = &self.coordinator;
        let disk_of = |peer| self.fitness.disk_space_of(peer);
        let disks = quorums::needed_disks(coordinator.consensus(), coordinator.members(), disk_of);
        self.engine.disk_space().set_needed_peers(disks);
    }

    async fn on_catalog_changed(&mut self) {
        self.coordinator.record_local_policy_hash();
        self.coordinator.broadcast(&self.catalog.announcement());
        // The replica count may have changed, and a new node may take slots from now on.
        self.coordinator.update_placement().await;
        self.catalog.reconcile();
    }

    /// The periodic frames that are the same for all peers.
    fn digests(&self) -> Vec<PeerFrame> {
        let coordinator = &self.coordinator;
        let roster_digest = coordinator.members().roster().digest();
        let mut frames = vec![
            PeerFrame::RosterDigest(roster_digest),
            self.catalog.announcement(),
            PeerFrame::Health(self.fitness.report()),
        ];
        frames.extend(coordinator.members().down_reports(clock::mono_now()));
        #[cfg(any(test, feature = "test-util"))]
        frames.extend(invented::frame(self.engine.versions()));
        frames
    }

    fn send_digests(&self, round: u64) {
        let frames = self.digests();
        for peer in self.coordinator.digest_recipients(round) {
            for frame in &frames {
                self.coordinator.send(peer, frame);
            }
            self.send_clock(peer);
        }
    }

    /// From the readings that peers exchange, the engine tells whether to trust its wall clock.
    fn send_clock(&self, peer: NodeId) {
        if let Some(report) = self.engine.wall_clock().report_for(peer) {
            self.coordinator.send(peer, &PeerFrame::Clock(report));
        }
    }

    async fn on_peer_event(&mut self, event: PeerEvent) {
        match event {
            PeerEvent::Connected { peer } => self.on_connected(peer).await,
            PeerEvent::Disconnected { peer } => {
                self.relay_offers.on_disconnected(peer);
                self.coordinator.on_disconnected(peer).await;
            }
            PeerEvent::Frame { from, frame } => self.on_frame(from, frame).await,
            PeerEvent::Datagram(packet) => self.coordinator.on_gossip_packet(packet),
            PeerEvent::SnapshotRequested {
                from,
                request,
                chunks,
            } => self.on_snapshot_request(from, request, chunks),
            PeerEvent::Rejected {
                peer,
                reason,
                by_peer: true,
            } => {
                self.coordinator
                    .on_rejected_by(&peer, &reason, self.can_rejoin)
                    .await;
            }
            PeerEvent::RejectedBySeed { seed, reason } => {
                self.coordinator
                    .on_rejected_by(&seed, &reason, self.can_rejoin)
                    .await;
            }
            PeerEvent::Rejected { peer, reason, .. } => {
                tracing::warn!(%peer, %reason, "rejected a connection from a peer");
            }
        }
    }

    async fn on_connected(&mut self, member: MemberId) {
        let peer = member.node;
        // The slots may have been waiting for this peer.
        self.stall = StallTimer::default();

        // Before any consensus message, so that the clocks are compared before slots move.
        self.send_clock(peer);

        let coordinator = &mut self.coordinator;
        coordinator.on_connected(member);
        generation::send_all(peer, coordinator);
        self.relay_offers.on_connected(peer);
        coordinator.send(peer, &self.catalog.announcement());
        self.emptiness.on_connected(peer, coordinator).await;

        coordinator
            .step_consensus(ConsensusEvent::Connected { peer })
            .await;
        coordinator.update_placement().await;
    }

    async fn on_frame(&mut self, from: NodeId, frame: PeerFrame) {
        let coordinator = &mut self.coordinator;
        match frame {
            PeerFrame::Consensus(message) => {
                coordinator.driver_mut().on_message(from, message).await;
            }
            PeerFrame::Roster(entries) => coordinator.on_roster_entries(from, entries).await,
            PeerFrame::RosterHistory(history) => coordinator.on_roster_history(&history).await,
            PeerFrame::RosterDigest(digest) => coordinator.on_roster_digest(from, digest),
            PeerFrame::Catalog {
                revision,
                policy_hash,
            } => {
                coordinator.record_policy_hash(from, policy_hash);
                self.catalog.on_announcement(from, revision);
            }
            PeerFrame::Health(report) => self.fitness.on_report(from, report),
            PeerFrame::Down { node, for_ms } => coordinator.on_down_report(node, for_ms),
            PeerFrame::RelayOffer(slots) => self.relay_offers.on_offer(from, &slots),
            PeerFrame::HoldsKeys(holds_keys) => {
                self.emptiness
                    .on_report(from, holds_keys, coordinator)
                    .await;
            }
            PeerFrame::Generations(entries) => generation::merge_received(entries, coordinator),
            PeerFrame::Clock(report) => {
                self.engine.wall_clock().on_report(from, report);
                // The peer has no reading from this node yet, and should not wait for the periodic
                // one.
                if report.lag_ms.is_none() {
                    self.send_clock(from);
                }
            }
            #[cfg(any(test, feature = "test-util"))]
            PeerFrame::Invented => invented::on_frame(),
        }
    }

    fn on_snapshot_request(&mut self, peer: NodeId, request: SnapshotRequest, writer: ChunkWriter) {
        match request {
            SnapshotRequest::Slots {
                mode: TransferMode::Served { is_paced },
                slots,
            } => {
                let add_learner = |slots: &SlotSet| self.streams.add_learner(peer, slots);
                self.outgoing
                    .send_served(&slots, is_paced, writer, add_learner);
            }
            SnapshotRequest::Slots {
                mode: TransferMode::Frozen { ballot },
                slots,
            } => {
                let consensus = self.coordinator.consensus();
                let network = self.coordinator.network();
                self.outgoing
                    .send_frozen(peer, ballot, &slots, writer, consensus, network);
            }
            SnapshotRequest::Catalog(request) => self.catalog.on_request(request, writer),
        }
    }

    /// Executes a command. Its reply is dropped if the caller has stopped waiting.
    async fn on_command(&mut self, command: ControllerCommand) {
        match command {
            ControllerCommand::Operator(command, reply) => {
                let result = operator::execute(command, &self.engine, &mut self.coordinator).await;
                reply.send(result).ok();
            }
            ControllerCommand::Slot(slot, reply) => {
                let view = status::slot_view(
                    slot,
                    &self.engine,
                    &self.replicator,
                    self.coordinator.consensus(),
                    self.coordinator.placement(),
                );
                reply.send(view).ok();
            }
            ControllerCommand::Replicas(reply) => {
                let view = status::ring_replicas(
                    &self.engine,
                    &self.replicator,
                    self.coordinator.consensus(),
                    self.coordinator.placement(),
                    &self.stall,
                );
                reply.send(view).ok();
            }
            ControllerCommand::Drain(reply) => {
                self.drain
                    .begin_shutdown(reply, &mut self.coordinator)
                    .await;
            }
            ControllerCommand::TryLeave => Drain::try_leave(&mut self.coordinator).await,
            ControllerCommand::AnnounceLeave => self.coordinator.step_swim(SwimEvent::Leave),
        }
    }
}

async fn yield_to_network() {
    for _ in 0..NETWORK_YIELDS {
        tokio::task::yield_now().await;
    }
}

fn new_forwarder(local: &LocalPeer, options: &ClusterOptions<'_>) -> Result<Forwarder, CertError> {
    let proxy_options = ProxyOptions {
        max_checks_per_owner: options.max_forwarded_checks,
        ..ProxyOptions::default()
    };
    Ok(Forwarder::new(
        local.identity.node,
        peer_setup(options.credentials, local)?,
        relay_setup(options.credentials, local)?,
        proxy_options,
    ))
}

/// How this incarnation introduces itself to peers.
fn local_peer(
    engine: &Engine,
    options: &ClusterOptions<'_>,
    stored: Option<Generation>,
) -> Result<LocalPeer, StartError> {
    let info = engine.info();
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
        versions: Arc::clone(engine.versions()),
        source_ip: options.source_ip,
        udp: options.udp,
        max_in_flight: info.max_in_flight,
        lateness: Arc::default(),
    })
}

fn local_roster_entry(identity: &MemberId, options: &ClusterOptions<'_>) -> RosterEntry {
    RosterEntry {
        node: identity.node,
        boot_counter: identity.boot_counter,
        // The revision is filled in when the entry is published.
        revision: 0,
        status: MemberStatus::default(),
        weight: options.config.weight.clamp(1, MAX_WEIGHT),
        addresses: vec![identity.address.clone()],
        certificate: options.credentials.name().filter(|name| !name.is_empty()),
        zone: Some(options.config.zone.clone()).filter(|zone| !zone.is_empty()),
    }
}

//! Steps the consensus state machine and executes its effects, strictly in order.
//!
//! A durable effect is reported to consensus only after it is synced. One that fails trips the
//! fail-stop latch, which logs the cause, and is never reported. Consensus then waits forever,
//! which is safe for a node that cannot write.
//!
//! | module | responsibility |
//! |---|---|
//! | [`unsynced`] | group commit for acceptor state |
//! | [`adoption`] | lets a replica that is up to date enter a new epoch without a snapshot |
//! | [`drops`] | deletes the data of slots that have moved away |
//! | [`downtime`] | measures how long slots go unserved |

mod adoption;
pub(super) mod downtime;
mod drops;
mod unsynced;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::protocol::snapshot::{SlotRequest, TransferMode};
use ratelimit_core::runtime::simulation;
use ratelimit_core::types::{
    Epoch, MonoTime, NodeId, Position, Slot, SlotConfig, SlotSet, SlotTime,
};
use ratelimit_engine::slots::{Installation, SlotSource};
use ratelimit_engine::{Engine, clock};

use self::adoption::{Adopters, COMMIT_WAIT, PendingAdoption};
use self::downtime::Downtime;
use self::drops::PendingDrops;
use self::unsynced::UnsyncedWrites;
use crate::consensus::{
    AcceptorState, Consensus, ConsensusEffect, ConsensusEvent, ConsensusMessage, FetchedSlot,
    InstallRequest, TaskId,
};
use crate::peer::PeerNetwork;
use crate::peer::frame::consensus_frames;
use crate::proxy::Forwarder;
use crate::replication::Replicator;
use crate::replication::streams::ReplicationStreams;
use crate::transfer::{IncomingTransfers, TransferPart, TransferRequest};

/// How long a freeze waits for replicas to acknowledge the slots' last commits. That takes one
/// round trip if a quorum is reachable.
const FREEZE_REPLICATION_TIMEOUT: Duration = Duration::from_millis(250);

/// How often a pending adoption or fetch checks whether its commits have arrived.
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The pause between two steps of [`PendingDrops`], in which other inputs have their turn.
const DROP_INTERVAL: Duration = Duration::from_millis(10);

/// Consensus is told if the effects of one event take this long.
const MIN_BLOCKED_TIME: Duration = Duration::from_millis(50);

/// A [`ConsensusEffect::Fetch`] that has not requested a snapshot yet.
struct PendingFetch {
    task: TaskId,
    from: NodeId,
    ballot: Epoch,
    slots: Vec<(Slot, Position)>,
    deadline: MonoTime,
}

/// Owns the [`Consensus`] state machine, the network that carries its messages, and the state of
/// its effects that are in progress.
pub(super) struct ConsensusDriver {
    consensus: Consensus,
    engine: Arc<Engine>,
    replicator: Arc<Replicator>,
    streams: Arc<ReplicationStreams>,
    forwarder: Arc<Forwarder>,
    network: PeerNetwork,
    transfers: IncomingTransfers,
    unsynced: UnsyncedWrites,
    adoptions: Vec<PendingAdoption>,
    fetches: Vec<PendingFetch>,
    drops: PendingDrops,
    adopters: Adopters,
    downtime: Downtime,
    /// The earliest tick requested since the last one.
    wake_at: Option<MonoTime>,
    owners_changed: bool,
    /// The number of effects that have written acceptor states.
    writes: u64,
}

impl ConsensusDriver {
    pub(super) fn new(
        consensus: Consensus,
        engine: Arc<Engine>,
        replicator: Arc<Replicator>,
        streams: Arc<ReplicationStreams>,
        forwarder: Arc<Forwarder>,
        network: PeerNetwork,
    ) -> Self {
        simulation::observe(&engine);
        Self {
            drops: PendingDrops::recover(&engine, &consensus),
            consensus,
            transfers: IncomingTransfers::new(&engine),
            engine,
            replicator,
            streams,
            forwarder,
            network,
            unsynced: UnsyncedWrites::default(),
            adoptions: Vec::new(),
            fetches: Vec::new(),
            adopters: Adopters::default(),
            downtime: Downtime::default(),
            wake_at: None,
            owners_changed: false,
            writes: 0,
        }
    }

    // Inputs.

    /// Delivers `event` and executes the resulting effects. Effects that complete at once produce
    /// further events, which are delivered in turn.
    pub(super) async fn step(&mut self, event: ConsensusEvent) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let is_own_report = matches!(event, ConsensusEvent::Blocked { .. });
            let started = clock::mono_now();
            for effect in self.consensus.step(started, event) {
                let completion = self.execute(effect).await;
                if let Some(ConsensusEvent::Installed { .. }) = completion {
                    // The install has synced all earlier writes too.
                    events.extend(self.unsynced.take());
                }
                events.extend(completion);
            }

            let duration = clock::mono_now().since(started);
            if duration >= MIN_BLOCKED_TIME && !is_own_report {
                events.push_front(ConsensusEvent::Blocked { duration });
            }
        }
    }

    /// Delivers a peer's message, and reports the peer if consensus finds the message invalid.
    pub(super) async fn on_message(&mut self, from: NodeId, message: ConsensusMessage) {
        if let ConsensusMessage::EpochAdopted { ballot, slots, .. } = &message
            && ballot.node == self.engine.info().node
        {
            self.adopters.record(from, *ballot, slots);
        }

        let ignored_before = *self.consensus.ignored();
        self.step(ConsensusEvent::Received { from, message }).await;
        let ignored = *self.consensus.ignored();
        if ignored.violations() > ignored_before.violations() {
            self.network
                .report_violation(from, "invalid consensus message");
        } else if ignored != ignored_before {
            // Expected after a restart, when replies to the previous incarnation arrive.
            tracing::debug!(peer = %from, "ignored a late or excess consensus message");
        }
    }

    pub(super) async fn on_disconnected(&mut self, peer: NodeId) {
        self.adopters.forget(peer);
        self.step(ConsensusEvent::Disconnected { peer }).await;
    }

    /// Lends the two parts that produce events, so that the main loop can wait for both at once.
    pub(super) const fn event_sources(&mut self) -> (&mut IncomingTransfers, &mut PeerNetwork) {
        (&mut self.transfers, &mut self.network)
    }

    pub(super) async fn on_transfer_part(&mut self, part: TransferPart) {
        let result = self
            .transfers
            .on_part(part, &self.consensus, &self.network)
            .await;
        if let Ok(event) = result {
            self.step(event).await;
        }
    }

    /// Runs the consensus timers, and continues the adoptions, fetches and drops in progress.
    pub(super) async fn tick(&mut self) {
        self.wake_at = None;
        self.give_up_damaged_slots().await;
        self.step(ConsensusEvent::Tick).await;
        let now = clock::mono_now();
        for adoption in std::mem::take(&mut self.adoptions) {
            if let Some(event) = self.poll_adoption(adoption, now) {
                self.step(event).await;
            }
        }
        for fetch in std::mem::take(&mut self.fetches) {
            if let Some(event) = self.poll_fetch(fetch).await {
                self.step(event).await;
            }
        }
        self.drop_next_slots();
    }

    fn drop_next_slots(&mut self) {
        self.drops.step(&self.engine);
        if !self.drops.is_empty() {
            self.request_tick(clock::mono_now().plus(DROP_INTERVAL));
        }
    }

    /// Reports the slots in which a row has turned out to be corrupt (R5).
    async fn give_up_damaged_slots(&mut self) {
        let damaged = self.engine.states().damaged();
        if damaged.len() == 0 {
            return;
        }
        let slots: SlotSet = Slot::all()
            .filter(|&slot| {
                damaged.contains(slot) && self.consensus.acceptor_state(slot).has_data()
            })
            .collect();
        if !slots.is_empty() {
            tracing::error!(
                slots = slots.len(),
                "stored rows are corrupt; this node gives up its copy of their slots, and gets \
                 them from other replicas if there are any. Check the disk"
            );
            self.step(ConsensusEvent::Damaged { slots }).await;
        }
    }

    /// Syncs the acceptor state written so far, and reports it as persisted.
    pub(super) async fn sync(&mut self) {
        simulation::disk_latency().await;
        let persisted = self.unsynced.take();
        let fail_stop = self.engine.fail_stop();
        let store = self.engine.store();
        let result = fail_stop
            .check()
            .and_then(|()| store.sync().map_err(|error| fail_stop.trip(error)));
        if result.is_ok() {
            for event in persisted {
                self.step(event).await;
            }
        }
    }

    /// Stops serving and following all slots for the rest of this incarnation.
    pub(super) async fn on_removed(&mut self) {
        self.forwarder.mark_removed();
        let all: SlotSet = Slot::all().collect();
        // If this fails, the fail-stop latch has tripped, which also stops all grants.
        self.engine.slots().freeze(&all).await.ok();
        self.replicator.stop_serving(&all);
        self.streams.unfollow(&all);
    }

    // Effects.

    /// Executes one effect. Returns its completion event if that is available immediately.
    async fn execute(&mut self, effect: ConsensusEffect) -> Option<ConsensusEvent> {
        simulation::observe(&effect);
        if let ConsensusEffect::Persist { .. } | ConsensusEffect::Install { .. } = effect {
            self.writes += 1;
        }

        match effect {
            ConsensusEffect::Persist { task, states } => {
                self.persist(task, &states);
            }
            ConsensusEffect::Freeze { task, slots } => return self.freeze(task, &slots).await,
            ConsensusEffect::Install { task, epoch, slots } => {
                return self.install(task, epoch, slots);
            }
            ConsensusEffect::AdoptEpoch { task, epoch, slots } => {
                let now = clock::mono_now();
                return self.poll_adoption(PendingAdoption::new(task, epoch, slots, now), now);
            }
            ConsensusEffect::Send { to, message } => {
                self.assert_promised_slots_are_frozen(&message);
                for frame in consensus_frames(&message) {
                    self.network.send(to, &frame);
                }
            }
            ConsensusEffect::Fetch {
                task,
                from,
                ballot,
                slots,
            } => {
                let deadline = clock::mono_now().plus(COMMIT_WAIT);
                let fetch = PendingFetch {
                    task,
                    from,
                    ballot,
                    slots,
                    deadline,
                };
                return self.poll_fetch(fetch).await;
            }
            ConsensusEffect::CatchUp {
                task,
                from,
                slots,
                is_paced,
            } => return self.catch_up(task, from, &slots, is_paced),
            ConsensusEffect::Serve { slots } => self.serve(&slots),
            ConsensusEffect::Follow { slots } => self.streams.follow(&slots),
            ConsensusEffect::Drop { slots } => {
                self.streams.unfollow(&slots);
                self.drops.add(&slots);
                self.drop_next_slots();
            }
            ConsensusEffect::Announce { records } => {
                let slots = records.iter().map(|record| record.slot);
                self.downtime.end_freeze(slots, clock::mono_now());
                self.forwarder.apply(&records);
                self.owners_changed = true;
            }
            ConsensusEffect::WakeAt(at) => self.request_tick(at),
        }
        None
    }

    /// Checks consensus against the table, which is what actually grants.
    fn assert_promised_slots_are_frozen(&self, message: &ConsensusMessage) {
        let ConsensusMessage::Promise { ballot, slots, .. } = message else {
            return;
        };
        for slot in slots.iter().map(|promise| promise.slot) {
            assert!(
                !self.engine.table().slots().is_served(slot),
                "O4: a promise stops grants, but slot {slot} is served after promising {ballot}"
            );
        }
    }

    /// Writes acceptor states. [`Self::sync`] reports them later.
    fn persist(&mut self, task: TaskId, states: &[(Slot, AcceptorState)]) {
        let encoded: Vec<_> = states
            .iter()
            .map(|(slot, state)| (*slot, state.encode()))
            .collect();
        let fail_stop = self.engine.fail_stop();
        let store = self.engine.store();
        let result = fail_stop.check().and_then(|()| {
            store
                .put_acceptor_states_unsynced(&encoded)
                .map_err(|error| fail_stop.trip(error))
        });
        if result.is_ok() {
            self.unsynced.add(task, clock::mono_now());
        }
    }

    /// Stops granting in `slots` and applying commits to them, then reports their final positions.
    async fn freeze(&mut self, task: TaskId, slots: &SlotSet) -> Option<ConsensusEvent> {
        let served = slots
            .iter()
            .filter(|&slot| self.engine.table().slots().is_served(slot));
        self.downtime.begin_freeze(served, clock::mono_now());
        // This waits for commits that are being applied, so the WAL flush below covers every commit
        // up to the reported positions.
        self.streams.unfollow(slots);
        let frozen = self.engine.slots().freeze(slots).await;

        // Give the last grants a chance to reach a quorum. Those that do not are in doubt: their
        // callers get an error, and they stay counted.
        let replicated = self.replicator.wait_slots_replicated(slots);
        tokio::time::timeout(FREEZE_REPLICATION_TIMEOUT, replicated)
            .await
            .ok();
        self.replicator.stop_serving(slots);

        self.notify_superseded_owners(slots);
        self.forwarder.notify_changed();
        frozen
            .ok()
            .map(|slots| ConsensusEvent::Frozen { task, slots })
    }

    /// Notifies the owners of `slots` if this node has promised a ballot above their epoch and
    /// counts towards their quorum. A learner's notice would only make the owner re-elect itself
    /// sooner, and so shorten the time for a hand-off.
    fn notify_superseded_owners(&self, slots: &SlotSet) {
        let local = self.engine.info().node;
        for slot in slots.iter() {
            let state = self.consensus.acceptor_state(slot);
            if let Some(chosen) = state.chosen
                && chosen.owner != local
                && chosen.replicas.contains(local)
                && state.promised > chosen.epoch
            {
                self.streams
                    .send_stale_epoch(chosen.owner, &[(slot, state.promised)]);
            }
        }
    }

    /// Replaces the slots' data and acceptor states, atomically per slot, and syncs.
    fn install(
        &mut self,
        task: TaskId,
        epoch: Epoch,
        slots: Vec<InstallRequest>,
    ) -> Option<ConsensusEvent> {
        let replaced = slots.iter().map(|install| install.slot).collect();
        self.drops.drop_if_pending(&self.engine, &replaced);

        let installations = slots.into_iter().map(|install| Installation {
            slot: install.slot,
            index: install.index,
            acceptor_state: install.acceptor_state.encode(),
            clock: install.clock,
            state: install.source,
            is_truncated: install.is_truncated,
        });
        self.engine
            .slots()
            .install(epoch, installations.collect())
            .ok()?;
        Some(ConsensusEvent::Installed { task })
    }

    /// Returns the adoption's result if it is complete, and otherwise keeps it for a later tick.
    fn poll_adoption(
        &mut self,
        mut adoption: PendingAdoption,
        now: MonoTime,
    ) -> Option<ConsensusEvent> {
        let promised = |slot| self.consensus.acceptor_state(slot).promised;
        match adoption.poll(&self.engine, promised, now) {
            Ok(Some(event)) => return Some(event),
            Ok(None) => self.request_tick(now.plus(COMMIT_POLL_INTERVAL)),
            Err(_storage_failed) => {}
        }
        self.adoptions.push(adoption);
        None
    }

    /// Gets the frozen data that a proposal has selected (T5). Unless it has to wait for
    /// commits, returns the slots that need no snapshot.
    ///
    /// In a hand-off, this node followed the owner until it promised its own ballot, and has
    /// buffered the owner's commits since. Replaying those yields the owner's final state, in a
    /// time that does not depend on the size of the slots.
    async fn poll_fetch(&mut self, mut fetch: PendingFetch) -> Option<ConsensusEvent> {
        // R3: data that was promised to a higher ballot must not change.
        let promised = |slot| self.consensus.acceptor_state(slot).promised;
        fetch
            .slots
            .retain(|&(slot, _)| promised(slot) == fetch.ballot);

        let is_waiting = self.replay_buffered_commits(&fetch);
        let now = clock::mono_now();
        if is_waiting && now < fetch.deadline {
            self.request_tick(now.plus(COMMIT_POLL_INTERVAL));
            self.fetches.push(fetch);
            return None;
        }
        self.finish_fetch(fetch).await
    }

    /// Applies the owner's commits that have arrived so far. Returns whether more are on their way.
    fn replay_buffered_commits(&self, fetch: &PendingFetch) -> bool {
        let mut is_waiting = false;
        for &(slot, position) in &fetch.slots {
            let is_behind = || self.complete_position(slot).is_some_and(|at| at < position);
            // Only the owner's own promise shows that the missing commits are on their way.
            let is_from_owner = position.epoch.node == fetch.from;
            if is_from_owner && is_behind() {
                let is_intact = self.streams.replay(slot, position);
                is_waiting |= is_intact && is_behind();
            }
        }
        is_waiting
    }

    /// Reports the slots whose local data is at the selected position, and requests snapshots of
    /// the others.
    async fn finish_fetch(&mut self, fetch: PendingFetch) -> Option<ConsensusEvent> {
        let mut fetched = Vec::new();
        let mut missing = Vec::new();
        for (slot, position) in fetch.slots {
            if self.complete_position(slot) == Some(position) {
                fetched.push(FetchedSlot {
                    slot,
                    source: SlotSource::Local,
                    position,
                    // The proposal has taken the clock from the promises.
                    clock: SlotTime::ZERO,
                });
            } else {
                missing.push(SlotRequest {
                    slot,
                    epoch: position.epoch,
                    held: None,
                });
            }
        }

        if !fetched.is_empty() {
            simulation::observe(&"fetch by replay");
            // The install's sync must cover the replayed commits.
            self.engine.committer().commit_all().await.ok()?;
        }
        let task = fetch.task;
        if missing.is_empty() {
            return Some(ConsensusEvent::Fetched {
                task,
                slots: fetched,
            });
        }

        simulation::observe(&"fetch by snapshot");
        let request = TransferRequest {
            task,
            peer: fetch.from,
            mode: TransferMode::Frozen {
                ballot: fetch.ballot,
            },
            slots: missing,
        };
        self.transfers
            .start(request, self.network.snapshot_client());
        // The replayed slots must not stay frozen while the others are copied.
        Some(ConsensusEvent::PartlyFetched {
            task,
            slots: fetched,
        })
    }

    /// Starts a transfer from `owner`, or returns an empty result, which consensus retries.
    fn catch_up(
        &mut self,
        task: TaskId,
        owner: NodeId,
        slots: &[(Slot, Epoch)],
        is_paced: bool,
    ) -> Option<ConsensusEvent> {
        // Start buffering first: each commit is then either in the transfer or in the buffer.
        let buffered: SlotSet = slots.iter().map(|(slot, _)| *slot).collect();
        if !self.streams.begin_catch_up(owner, &buffered) {
            // The owner's stream will start with all slots behind, which would void the transfer.
            let slots = Vec::new();
            return Some(ConsensusEvent::Fetched { task, slots });
        }

        let slots = slots.iter().map(|&(slot, epoch)| SlotRequest {
            slot,
            epoch,
            held: self.complete_position(slot),
        });
        let request = TransferRequest {
            task,
            peer: owner,
            mode: TransferMode::Served { is_paced },
            slots: slots.collect(),
        };
        self.transfers
            .start(request, self.network.snapshot_client());
        None
    }

    /// The position of the local state, unless that state is missing or may have lost data (R5).
    fn complete_position(&self, slot: Slot) -> Option<Position> {
        let table = self.engine.table();
        let is_complete =
            self.consensus.acceptor_state(slot).is_complete() && table.slots().contains(slot);
        is_complete.then(|| table.slots().position(slot))
    }

    /// Starts granting in slots. Consensus emits this effect only once their configurations are
    /// chosen and this node has promised no higher ballot (T8).
    fn serve(&mut self, slots: &[(Slot, SlotConfig)]) {
        self.downtime
            .end_freeze(slots.iter().map(|(slot, _)| *slot), clock::mono_now());
        if self.forwarder.is_removed() {
            return;
        }

        // The replicator must know a slot before the table grants in it.
        for (slot, chosen) in slots {
            let in_sync = self.adopters.take(*slot, chosen.epoch);
            self.replicator.start_serving(*slot, chosen, &in_sync);
        }

        let epochs: Vec<_> = slots
            .iter()
            .map(|(slot, chosen)| (*slot, chosen.epoch))
            .collect();
        let served = self.engine.slots().serve(&epochs);
        // After a storage failure, a slot can be chosen although its install has failed.
        assert!(
            served.is_ok() || self.engine.fail_stop().is_tripped(),
            "T6: a chosen slot is installed, but it cannot be served: {served:?}"
        );
        self.forwarder.notify_changed();
    }

    fn request_tick(&mut self, at: MonoTime) {
        self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
    }

    // Housekeeping and queries.

    /// Finds the slots that this node owns but has not served for a long time, and has the proxy
    /// answer their checks by `on_failure`. Returns whether there are any.
    pub(super) fn update_unavailable_slots(&mut self, now: MonoTime) -> bool {
        let map = self.forwarder.map();
        let table = self.engine.table();
        let unserved: SlotSet = Slot::all()
            .filter(|&slot| map.is_local(slot) && !table.slots().is_served(slot))
            .collect();
        let unavailable = self.downtime.update_unavailable(&unserved, now);
        let has_unavailable = !unavailable.is_empty();
        self.forwarder.set_unavailable_slots(unavailable);
        has_unavailable
    }

    pub(super) const fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    /// When [`Self::tick`] is next needed, apart from the regular ticks.
    pub(super) const fn wake_at(&self) -> Option<MonoTime> {
        self.wake_at
    }

    pub(super) const fn unsynced(&self) -> &UnsyncedWrites {
        &self.unsynced
    }

    pub(super) const fn writes(&self) -> u64 {
        self.writes
    }

    pub(super) const fn downtime(&self) -> &Downtime {
        &self.downtime
    }

    pub(super) const fn transfers(&self) -> &IncomingTransfers {
        &self.transfers
    }

    pub(super) const fn network(&self) -> &PeerNetwork {
        &self.network
    }

    pub(super) const fn network_mut(&mut self) -> &mut PeerNetwork {
        &mut self.network
    }

    /// Returns whether a new configuration was chosen since the last call.
    pub(super) fn take_owners_changed(&mut self) -> bool {
        std::mem::take(&mut self.owners_changed)
    }

    #[cfg(test)]
    pub(super) fn replace_consensus(&mut self, consensus: Consensus) {
        self.consensus = consensus;
    }
}

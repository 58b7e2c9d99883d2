//! The state that all consensus roles share.

use ratelimit_core::types::{Epoch, MonoTime, NodeId, Slot, SlotConfig};

use super::ballots::Ballots;
use super::config::ConsensusConfig;
use super::event::{ConsensusEffect, TaskId};
use super::ignored::{IgnoreReason, IgnoredCounts};
use super::outbox::Outbox;
use super::peers::Peers;
use super::ranking::Ranking;
use super::slot_table::SlotTable;
use super::state::is_well_formed;
use super::timers::Timers;

/// Passed to every role as `cx`.
///
/// It lends out the shared parts, and makes the changes that span several of them: for example, a
/// promise changes the slot table and is written through the outbox.
#[derive(Debug)]
pub(super) struct RoleContext {
    me: NodeId,
    config: ConsensusConfig,
    timers: Timers,
    peers: Peers,
    ballots: Ballots,
    ranking: Ranking,
    slots: SlotTable,
    outbox: Outbox,
    ignored: IgnoredCounts,
    replica_scan_requested: bool,
}

impl RoleContext {
    pub(super) fn new(me: NodeId, slots: SlotTable, config: ConsensusConfig, seed: u64) -> Self {
        Self {
            me,
            timers: Timers::new(config.min_backoff, seed),
            config,
            peers: Peers::new(me),
            ballots: Ballots::new(me, slots.max_counter()),
            ranking: Ranking::default(),
            slots,
            outbox: Outbox::default(),
            ignored: IgnoredCounts::default(),
            replica_scan_requested: false,
        }
    }

    pub(super) const fn me(&self) -> NodeId {
        self.me
    }

    pub(super) const fn config(&self) -> &ConsensusConfig {
        &self.config
    }

    pub(super) const fn now(&self) -> MonoTime {
        self.timers.now()
    }

    pub(super) const fn timers(&self) -> &Timers {
        &self.timers
    }

    pub(super) const fn timers_mut(&mut self) -> &mut Timers {
        &mut self.timers
    }

    pub(super) const fn peers(&self) -> &Peers {
        &self.peers
    }

    pub(super) const fn peers_mut(&mut self) -> &mut Peers {
        &mut self.peers
    }

    pub(super) const fn ballots(&self) -> &Ballots {
        &self.ballots
    }

    pub(super) const fn ballots_mut(&mut self) -> &mut Ballots {
        &mut self.ballots
    }

    pub(super) const fn ranking(&self) -> &Ranking {
        &self.ranking
    }

    /// Replaces the ranking, and tells the slot table which nodes may hold no replicas.
    pub(super) fn set_ranking(&mut self, ranking: Ranking) {
        self.slots.set_excluded(ranking.excluded().clone());
        self.ranking = ranking;
    }

    pub(super) const fn slots(&self) -> &SlotTable {
        &self.slots
    }

    pub(super) const fn slots_mut(&mut self) -> &mut SlotTable {
        &mut self.slots
    }

    pub(super) const fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }

    /// Returns the effects of the step, in execution order.
    pub(super) fn end_step(&mut self) -> Vec<ConsensusEffect> {
        let connected = self.peers.connected();
        let effects = self.outbox.take_effects(&self.slots, connected);
        self.timers.time_requests(&effects);
        effects
    }

    /// Requests a search for catch-ups and moves to start, before the step ends.
    pub(super) const fn request_replica_scan(&mut self) {
        self.replica_scan_requested = true;
    }

    pub(super) const fn is_replica_scan_requested(&self) -> bool {
        self.replica_scan_requested
    }

    pub(super) fn take_replica_scan_request(&mut self) -> bool {
        std::mem::take(&mut self.replica_scan_requested)
    }

    /// Counts input that failed validation.
    pub(super) fn ignore(&mut self, reason: IgnoreReason) {
        self.ignored.record(reason);
    }

    pub(super) const fn ignored(&self) -> &IgnoredCounts {
        &self.ignored
    }

    /// Raises the ballot counter to that of `ballot`. Returns `false`, and counts the ballot as
    /// ignored, if its counter is implausible.
    pub(super) fn observe_ballot(&mut self, ballot: Epoch) -> bool {
        let is_plausible = self.ballots.observe(ballot);
        if !is_plausible {
            self.ignore(IgnoreReason::ImplausibleCounter);
        }
        is_plausible
    }

    /// Checks that the ballot of a request belongs to its sender and is plausible, and observes it.
    pub(super) fn validate_ballot(&mut self, sender: NodeId, ballot: Epoch) -> bool {
        if ballot.node != sender {
            self.ignore(IgnoreReason::ForeignBallot);
            return false;
        }
        self.observe_ballot(ballot)
    }

    /// Promises `ballot` if it is the highest so far. Returns the write that must be synced
    /// before anything relies on the promise.
    pub(super) fn promise(&mut self, slot: Slot, ballot: Epoch) -> Option<TaskId> {
        self.slots
            .update(slot, |state| state.promise(ballot))
            .then(|| self.outbox.persist(slot))
    }

    /// Accepts `proposed`, unless a higher ballot is promised or a newer configuration is chosen.
    /// This also learns `base`. The caller persists the state.
    pub(super) fn accept(
        &mut self,
        slot: Slot,
        ballot: Epoch,
        base: SlotConfig,
        proposed: SlotConfig,
    ) -> bool {
        let base_is_new = self.slots.state(slot).version() < base.version;
        let accepted = self
            .slots
            .update(slot, |state| state.accept(ballot, base, proposed));
        if accepted && base_is_new {
            self.outbox.announce(slot);
        }
        accepted
    }

    /// Persists and announces a chosen configuration if it is new, and returns whether it was.
    pub(super) fn learn(&mut self, slot: Slot, chosen: SlotConfig) -> bool {
        let is_new = self.slots.update(slot, |state| state.learn(chosen));
        if is_new {
            self.outbox.persist(slot);
            self.outbox.announce(slot);
        }
        is_new
    }

    /// Validates and learns a configuration that a peer reports as chosen.
    pub(super) fn learn_from_peer(&mut self, slot: Slot, chosen: SlotConfig) {
        if !is_well_formed(&chosen) {
            self.ignore(IgnoreReason::MalformedConfiguration);
        } else if !self.slots.state(slot).agrees_with(&chosen) {
            self.ignore(IgnoreReason::Contradiction);
        } else if self.observe_ballot(chosen.epoch) {
            self.learn(slot, chosen);
        }
    }
}

//! The consensus state machine of one node: dispatches events to the roles and reconciles them.

use std::collections::{BTreeMap, BTreeSet};

use ratelimit_core::protocol::admin::HandOff;
use ratelimit_core::runtime::simulation;
use ratelimit_core::types::{
    Epoch, MonoTime, NodeId, Replicas, Slot, SlotConfig, SlotRecord, SlotSet,
};

use super::acceptor::Acceptor;
use super::anti_entropy::{AntiEntropy, send_digest};
use super::config::ConsensusConfig;
use super::context::RoleContext;
use super::contradictions::Contradictions;
use super::event::{ConsensusEffect, ConsensusEvent, TaskId};
use super::failure_detector::{FailureDetector, monitored_owners};
use super::follower::FollowerRole;
use super::force_recovery::ForceRecovery;
use super::ignored::{IgnoreReason, IgnoredCounts};
use super::message::{ConsensusMessage, SlotRejection};
use super::owner::OwnerRole;
use super::pacer::{Move, MovePacer};
use super::proposal::{NewReplicas, ProposalOutcome, ProposalReason};
use super::proposer::Proposer;
use super::ranking::Ranking;
use super::rebalancer::Rebalancer;
use super::replica_set::ReplicaSetPlanner;
use super::slot_table::SlotTable;
use super::state::{AcceptorState, Completeness};

/// No re-election starts while this many rounds are running on this node's own slots.
const MAX_OWN_ROUNDS: usize = 4;

const MAX_FAILOVER_ROUNDS: usize = 8;

/// One node's part in deciding who owns each slot.
///
/// Invariant (O4): when [`Consensus::step`] returns, every served slot is served at the epoch of
/// its chosen configuration, and no higher ballot is promised for it.
#[derive(Debug)]
pub(crate) struct Consensus {
    cx: RoleContext,
    acceptor: Acceptor,
    proposer: Proposer,
    owner: OwnerRole,
    follower: FollowerRole,
    failure_detector: FailureDetector,
    rebalancer: Rebalancer,
    replica_sets: ReplicaSetPlanner,
    pacer: MovePacer,
    anti_entropy: AntiEntropy,
    contradictions: Contradictions,
    force_recovery: ForceRecovery,
    /// Slots whose data is dropped once the write of their tombstone is synced (R8).
    pending_drops: BTreeMap<TaskId, SlotSet>,
    quiescence: Option<Quiescence>,
}

/// Present while scanning the slots cannot find work, however much time passes. Ticks then skip the
/// scans, which would otherwise take over half the CPU time of an idle cluster.
#[derive(Debug)]
struct Quiescence {
    /// The cached result of [`monitored_owners`].
    monitored_owners: BTreeSet<NodeId>,
}

/// This node's relation to a slot.
#[cfg(test)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SlotRole {
    /// It serves the slot.
    Serving { epoch: Epoch },
    /// It owns the slot, but has just restarted or has promised a higher ballot.
    Frozen,
    /// Another node owns the slot.
    Remote { owner: NodeId },
    /// No configuration is known yet.
    Unknown,
}

impl Consensus {
    /// Creates the state machine for a new incarnation of node `me`.
    ///
    /// `states` are the recovered acceptor states by slot index, already marked where data was lost
    /// (R5). `seed` only affects jitter.
    pub(crate) fn new(
        me: NodeId,
        states: Vec<Option<AcceptorState>>,
        config: ConsensusConfig,
        seed: u64,
    ) -> Self {
        Self {
            pacer: MovePacer::new(&config),
            cx: RoleContext::new(me, SlotTable::new(me, states), config, seed),
            acceptor: Acceptor::default(),
            proposer: Proposer::default(),
            owner: OwnerRole::default(),
            follower: FollowerRole::default(),
            failure_detector: FailureDetector::default(),
            rebalancer: Rebalancer::default(),
            replica_sets: ReplicaSetPlanner::default(),
            anti_entropy: AntiEntropy::default(),
            contradictions: Contradictions::default(),
            force_recovery: ForceRecovery::default(),
            pending_drops: BTreeMap::new(),
            quiescence: None,
        }
    }

    /// The acceptor states of a node that creates a cluster and therefore owns all slots.
    pub(crate) fn bootstrap_states(me: NodeId) -> Vec<Option<AcceptorState>> {
        vec![Some(AcceptorState::bootstrap(me)); Slot::count()]
    }

    /// Handles one event and returns the effects to execute, in order.
    pub(crate) fn step(&mut self, now: MonoTime, event: ConsensusEvent) -> Vec<ConsensusEffect> {
        self.cx.timers_mut().advance_to(now);
        if !preserves_quiescence(&event) {
            self.quiescence = None;
        }
        self.dispatch(event);
        self.run_to_fixpoint();
        self.start_due_work();
        self.run_to_fixpoint();
        self.cx.end_step()
    }

    // Queries.

    /// The newest configuration known to be chosen.
    pub(crate) fn chosen(&self, slot: Slot) -> Option<SlotConfig> {
        self.cx.slots().chosen(slot).copied()
    }

    /// The chosen configuration of every slot for which one is known.
    pub(crate) fn chosen_configs(&self) -> impl Iterator<Item = SlotConfig> {
        Slot::all().filter_map(|slot| self.chosen(slot))
    }

    /// The same configurations, each with its slot.
    pub(crate) fn chosen_records(&self) -> Vec<SlotRecord> {
        self.cx.slots().records(&Slot::all().collect())
    }

    /// Whether the catch-up `task` may still change the slot's data, which it fetches at `epoch`.
    pub(crate) fn awaits_catch_up(&self, task: TaskId, slot: Slot, epoch: Epoch) -> bool {
        self.follower.awaits(&self.cx, task, slot, epoch) && !self.is_busy(slot)
    }

    /// The slot's acceptor state, which may not be synced yet.
    pub(crate) fn acceptor_state(&self, slot: Slot) -> AcceptorState {
        *self.cx.slots().state(slot)
    }

    #[cfg(test)]
    pub(crate) fn role(&self, slot: Slot) -> SlotRole {
        if let Some(epoch) = self.owner.serving(slot) {
            return SlotRole::Serving { epoch };
        }
        match self.chosen(slot).map(|chosen| chosen.owner) {
            None => SlotRole::Unknown,
            Some(owner) if owner == self.cx.me() => SlotRole::Frozen,
            Some(owner) => SlotRole::Remote { owner },
        }
    }

    /// On a replica or learner, the epoch whose commits it applies.
    pub(crate) fn followed_epoch(&self, slot: Slot) -> Option<Epoch> {
        self.follower.epoch(slot)
    }

    /// The running rounds and catch-ups, without their `bytes`, which only the driver knows. A
    /// round on this node's own slots has the same `from` and `to`.
    pub(crate) fn progress(&self) -> Vec<HandOff> {
        let me = self.cx.me();
        let rounds = self.proposer.progress(me);
        rounds.chain(self.follower.progress(me)).collect()
    }

    /// Whether nothing is in progress and nothing is left to start: this node serves what it owns,
    /// follows what it should hold, and has no hand-off or replica set change to make.
    pub(crate) fn is_settled(&self) -> bool {
        let cx = &self.cx;
        let table = cx.slots();
        let has_change = |slot| self.replica_sets.next_replicas(cx, slot).is_some();
        let has_hand_off = |owner| !self.ready_hand_offs(owner).is_empty();
        let is_served = |slot| self.owner.serving(slot).is_some();

        self.proposer.is_idle()
            && self.follower.is_idle()
            && self.force_recovery.is_idle()
            && (table.should_follow() - self.follower.following()).is_empty()
            && (table.should_follow() & table.contested()).is_empty()
            && !ReplicaSetPlanner::candidates(cx).iter().any(has_change)
            && !self.rebalancer.sources(cx).into_iter().any(has_hand_off)
            && table.owned().iter().all(is_served)
    }

    /// The slots that are not at their targets, or that this node holds without serving them or
    /// following their owner.
    pub(crate) fn unsettled_slots(&self) -> SlotSet {
        let table = self.cx.slots();
        let is_unsettled = |&slot: &Slot| {
            let owner = table.chosen(slot).map(|chosen| chosen.owner);
            let is_current =
                self.owner.serving(slot).is_some() || self.follower.follows_owner(&self.cx, slot);
            table.misplaced().contains(slot)
                || table.targets(slot).as_slice().first() != owner.as_ref()
                || (table.voting().contains(slot) && !is_current)
        };
        Slot::all().filter(is_unsettled).collect()
    }

    /// The slots about which a connected peer contradicts this node, and since when.
    pub(crate) fn contradicted_slots(&self) -> impl Iterator<Item = (Slot, MonoTime)> {
        self.contradictions.slots()
    }

    fn ready_hand_offs(&self, owner: NodeId) -> Vec<Move> {
        self.rebalancer
            .ready_hand_offs(&self.cx, owner, &self.owner, &self.follower)
    }

    /// The number of slots that this node owns, whether or not it serves them.
    pub(crate) fn owned_count(&self) -> usize {
        self.cx.slots().owned().len()
    }

    /// Whether `node` owns any slot, as far as this node knows.
    pub(crate) fn owns_slots(&self, node: NodeId) -> bool {
        !self.cx.slots().owned_by(node).is_empty()
    }

    /// The slots of `owner` for which this node is a replica, and is not behind.
    pub(crate) fn replicated_for(&self, owner: NodeId) -> SlotSet {
        let table = self.cx.slots();
        let voting = table.owned_by(owner) & table.voting();
        &voting & self.follower.following()
    }

    /// Whether the last [`ConsensusEvent::DiskHealthChanged`] reported a slow disk.
    pub(crate) const fn is_disk_slow(&self) -> bool {
        self.pacer.is_disk_slow()
    }

    /// What the last [`ConsensusEvent::EmptinessChanged`] reported.
    pub(crate) const fn is_cluster_empty(&self) -> bool {
        self.pacer.is_cluster_empty()
    }

    /// Whether a connected peer has told this node which configurations are chosen.
    pub(crate) fn is_synced_with_a_peer(&self) -> bool {
        !self.cx.peers().synced().is_empty()
    }

    /// Whether `peer` is connected, and has told this node which configurations are chosen.
    pub(crate) fn is_synced_with(&self, peer: NodeId) -> bool {
        self.cx.peers().synced().contains(&peer)
    }

    /// How much invalid input was ignored so far.
    pub(crate) const fn ignored(&self) -> &IgnoredCounts {
        self.cx.ignored()
    }

    /// When `node` was last heard from. Always known for a connected peer.
    pub(crate) fn last_heard(&self, node: NodeId) -> Option<MonoTime> {
        self.failure_detector.last_heard(node)
    }

    /// Whether the last ping to `node` has timed out.
    pub(crate) fn is_unresponsive(&self, node: NodeId) -> bool {
        self.failure_detector.is_unresponsive(node)
    }

    #[cfg(test)]
    pub(super) const fn is_quiescent(&self) -> bool {
        self.quiescence.is_some()
    }

    /// Whether a proposal, a forced recovery or a snapshot install is working on the slot.
    fn is_busy(&self, slot: Slot) -> bool {
        self.proposer.is_busy(slot)
            || self.force_recovery.is_installing(slot)
            || self.follower.is_installing(slot)
    }

    // Events.

    fn dispatch(&mut self, event: ConsensusEvent) {
        let cx = &mut self.cx;
        match event {
            ConsensusEvent::Start => self.on_start(),
            ConsensusEvent::Tick => self.on_tick(),
            ConsensusEvent::Connected { peer } => self.on_connected(peer),
            ConsensusEvent::Disconnected { peer } => self.on_disconnected(peer),
            ConsensusEvent::Received { from, message } => {
                if from == cx.me() {
                    cx.ignore(IgnoreReason::FromSelf);
                } else {
                    cx.timers_mut().time_reply(from, &message);
                    self.failure_detector.on_message(cx, from);
                    self.on_message(from, &message);
                }
            }
            ConsensusEvent::TargetsChanged { targets, ranking } => {
                self.on_targets_changed(targets, ranking);
            }
            ConsensusEvent::DiskHealthChanged { is_slow } => self.pacer.set_disk_slow(cx, is_slow),
            ConsensusEvent::EmptinessChanged { is_empty } => {
                self.pacer.set_cluster_empty(cx.config(), is_empty);
            }
            ConsensusEvent::NodesRemoved { nodes } => {
                if cx.peers_mut().set_removed(nodes) {
                    self.proposer.on_nodes_removed(cx);
                }
            }
            ConsensusEvent::Persisted { task } => {
                self.acceptor.on_persisted(task);
                self.follower.on_persisted(cx, task);
                self.drop_tombstoned_data(task);
            }
            ConsensusEvent::Frozen { task, slots } => self.acceptor.on_frozen(task, &slots),
            ConsensusEvent::Fetched { task, slots } if self.follower.is_catch_up(task) => {
                self.follower.on_fetched(task, slots);
            }
            ConsensusEvent::Fetched { task, slots } => self.proposer.on_fetched(cx, task, slots),
            ConsensusEvent::PartlyFetched { task, slots } if self.follower.is_catch_up(task) => {
                self.follower.on_partly_fetched(task, slots);
            }
            ConsensusEvent::PartlyFetched { task, slots } => {
                self.proposer.on_partly_fetched(cx, task, slots);
            }
            ConsensusEvent::Installed { task } => {
                self.proposer.on_installed(cx, task);
                self.force_recovery.on_installed(cx, &mut self.owner, task);
                self.follower.on_installed(cx, task);
            }
            ConsensusEvent::FellBehind { owner, slots } => {
                self.follower.on_fell_behind(cx, owner, &slots);
            }
            ConsensusEvent::EpochAdopted { task, slots } => {
                self.follower.on_epoch_adopted(cx, task, &slots);
            }
            ConsensusEvent::InSync { peer, slots } => {
                self.replica_sets.on_in_sync(cx, &self.owner, peer, &slots);
            }
            ConsensusEvent::OutOfSync { peer, slots } => {
                self.replica_sets.on_out_of_sync(peer, &slots);
            }
            ConsensusEvent::StaleEpoch { peer, slots } => {
                self.owner.on_stale_epoch(cx, peer, &slots);
            }
            ConsensusEvent::Heartbeat {
                peer,
                is_responsive,
            } => {
                self.failure_detector.on_heartbeat(cx, peer, is_responsive);
            }
            ConsensusEvent::LocalHealthChanged { multiplier } => {
                self.failure_detector.on_local_health_changed(multiplier);
            }
            ConsensusEvent::Blocked { duration } => self.owner.on_blocked(duration),
            ConsensusEvent::Damaged { slots } => self.on_damaged(&slots),
            ConsensusEvent::ForceRecover { slots } => {
                self.force_recovery.start(cx, &mut self.proposer, &slots);
            }
        }
    }

    /// Re-elects this node for the slots that it owned before the restart (O5). Slots without a
    /// reachable quorum get a re-election timer when they are reconciled.
    fn on_start(&mut self) {
        let (ready, deferred): (Vec<Slot>, Vec<Slot>) =
            self.cx.slots().owned().iter().partition(|&slot| {
                self.owner.serving(slot).is_none()
                    && !self.proposer.is_busy(slot)
                    && self.can_reach_quorum(slot)
            });
        self.start_reelection(&ready);
        for slot in deferred {
            self.cx.slots_mut().mark_changed(slot);
        }
    }

    /// Gives up the local data (R5). A follower then catches up, and an owner re-elects itself,
    /// which fetches the data of another replica (T5).
    fn on_damaged(&mut self, slots: &SlotSet) {
        for slot in slots.iter() {
            self.proposer.abort(slot);
            self.follower.stop(slot);
            self.owner.stop_serving(slot);
            self.replica_sets.clear_in_sync(slot);
            self.cx
                .slots_mut()
                .set_completeness(slot, Completeness::Invalid);
            self.cx.slots_mut().mark_changed(slot);
            self.cx.outbox().freeze(slot);
            self.cx.outbox().persist(slot);
        }
    }

    fn on_tick(&mut self) {
        self.proposer.on_tick(&mut self.cx);
        self.follower.on_tick();
        self.anti_entropy.on_tick(&mut self.cx);

        let owners = if let Some(quiescence) = &self.quiescence {
            debug_assert!(self.can_quiesce(), "work appeared during quiescence");
            quiescence.monitored_owners.clone()
        } else {
            self.cx.request_replica_scan();
            monitored_owners(&self.cx)
        };
        for suspect in self.failure_detector.on_tick(&mut self.cx, &owners) {
            self.start_failover(suspect);
        }
    }

    fn on_connected(&mut self, peer: NodeId) {
        if peer == self.cx.me() {
            return;
        }
        // A new connection ends the previous one (R6).
        self.on_disconnected(peer);
        let cx = &mut self.cx;
        cx.peers_mut().on_connected(peer);
        cx.request_replica_scan();
        self.failure_detector.on_heartbeat(cx, peer, true);
        self.proposer.on_connected(cx);
        send_digest(cx, peer);
    }

    fn on_disconnected(&mut self, peer: NodeId) {
        self.cx.peers_mut().on_disconnected(peer);
        self.cx.timers_mut().on_disconnected(peer);
        self.acceptor.on_disconnected(peer);
        self.proposer.on_disconnected(&mut self.cx, peer);
        self.follower.on_disconnected(peer);
        self.replica_sets.on_disconnected(peer);
        self.failure_detector.on_disconnected(peer);
        self.anti_entropy.on_disconnected(peer);
        self.contradictions.on_disconnected(peer);
    }

    fn on_targets_changed(&mut self, targets: Vec<Replicas>, ranking: Ranking) {
        let cx = &mut self.cx;
        if targets.len() != Slot::count() {
            cx.ignore(IgnoreReason::WrongSize);
            return;
        }
        cx.set_ranking(ranking);
        self.rebalancer.on_targets_changed(cx, targets);
        cx.request_replica_scan();
        self.release_learner_data();
    }

    fn on_message(&mut self, from: NodeId, message: &ConsensusMessage) {
        let cx = &mut self.cx;
        match message {
            ConsensusMessage::Prepare { ballot, slots } => {
                if cx.validate_ballot(from, *ballot) {
                    self.acceptor.on_prepare(cx, from, *ballot, slots);
                }
            }
            ConsensusMessage::Accept { ballot, slots } => {
                if validate_length(cx, slots) && cx.validate_ballot(from, *ballot) {
                    self.acceptor.on_accept(cx, from, *ballot, slots);
                }
            }
            ConsensusMessage::Promise {
                ballot, rejected, ..
            } => {
                let is_stale_report = self.handle_stale_report(from, *ballot, rejected);
                if !is_stale_report || self.proposer.has_round(*ballot) {
                    self.proposer.on_acceptor_reply(&mut self.cx, from, message);
                }
            }
            ConsensusMessage::Accepted { .. } => self.proposer.on_acceptor_reply(cx, from, message),
            ConsensusMessage::Digest { groups } => self.anti_entropy.on_digest(cx, from, groups),
            ConsensusMessage::DigestAnswered => cx.peers_mut().on_digest_answered(from),
            ConsensusMessage::Chosen { records } => {
                if validate_length(cx, records) {
                    for record in records {
                        cx.learn_from_peer(record.slot, record.chosen);
                        let local = cx.slots().state(record.slot);
                        self.contradictions.on_record(from, record, local, cx.now());
                    }
                }
            }
            ConsensusMessage::AdoptEpoch { ballot, slots } => {
                if validate_length(cx, slots) && cx.validate_ballot(from, *ballot) {
                    self.follower.on_adopt_epoch(cx, from, *ballot, slots);
                }
            }
            ConsensusMessage::EpochAdopted {
                ballot,
                slots,
                rejected,
            } => self.on_adoption_reply(from, *ballot, slots, rejected),
            ConsensusMessage::PreVote { owner } => {
                self.failure_detector.on_pre_vote(cx, from, *owner);
            }
            ConsensusMessage::PreVoteReply { owner, owner_alive } => {
                self.failure_detector
                    .on_pre_vote_reply(cx, from, *owner, *owner_alive);
            }
        }
    }

    /// Treats rejections of a ballot that is already being served as reports of a stale epoch.
    /// Returns whether there were any.
    fn handle_stale_report(
        &mut self,
        from: NodeId,
        ballot: Epoch,
        rejections: &[SlotRejection],
    ) -> bool {
        let promises: Vec<(Slot, Epoch)> = rejections
            .iter()
            .filter(|rejection| self.owner.serving(rejection.slot) == Some(ballot))
            .map(|rejection| (rejection.slot, rejection.promised))
            .collect();
        self.owner.on_stale_epoch(&mut self.cx, from, &promises);
        !promises.is_empty()
    }

    fn on_adoption_reply(
        &mut self,
        from: NodeId,
        ballot: Epoch,
        adopted: &SlotSet,
        rejected: &SlotSet,
    ) {
        let cx = &mut self.cx;
        if ballot.node != cx.me() {
            cx.ignore(IgnoreReason::ForeignBallot);
            return;
        }
        let unmatched = self
            .proposer
            .on_epoch_adopted(cx, from, ballot, adopted, rejected);

        // Replies also arrive after the proposal has ended, even in a later epoch.
        let is_late_reply = |slot: Slot| {
            self.owner.serving(slot) == Some(ballot)
                || (cx.ballots().may_have_issued(ballot)
                    && cx.slots().state(slot).promised >= ballot)
        };
        if !unmatched.iter().all(is_late_reply) {
            cx.ignore(IgnoreReason::Unsolicited);
        }
    }

    // Reconciliation.

    /// Delivers local messages and reconciles changed slots until nothing changes any more.
    fn run_to_fixpoint(&mut self) {
        let me = self.cx.me();
        loop {
            let changed = self.cx.slots_mut().take_changed();
            let accepts = self.cx.outbox().take_local_accepts(me);
            let replies = self.acceptor.flush_replies(&mut self.cx);

            // Messages between the local proposer and the local acceptor.
            for (ballot, proposals) in &accepts {
                self.acceptor
                    .on_accept(&mut self.cx, me, *ballot, proposals);
            }
            for reply in &replies {
                simulation::observe(reply);
                self.proposer.on_acceptor_reply(&mut self.cx, me, reply);
            }

            // Proposals react first, because their outcomes decide what the other roles do.
            for slot in changed.iter() {
                self.proposer.reconcile(&mut self.cx, slot);
            }
            let outcomes = self.proposer.take_outcomes();
            self.apply_outcomes(&outcomes);
            self.reconcile(&changed);

            if changed.is_empty() && accepts.is_empty() && replies.is_empty() && outcomes.is_empty()
            {
                break;
            }
        }
    }

    fn apply_outcomes(&mut self, outcomes: &[(Slot, ProposalOutcome)]) {
        if outcomes.is_empty() {
            return;
        }
        for round in self.proposer.take_finished_rounds() {
            if let ProposalReason::HandOff | ProposalReason::ReplicaChange = round.reason {
                self.pacer.on_round_finished(&mut self.cx, round);
            }
        }

        let jitter = self.cx.timers_mut().retry_jitter();
        for &(slot, outcome) in outcomes {
            self.cx.slots_mut().mark_changed(slot);
            match outcome {
                ProposalOutcome::Chosen(epoch) => {
                    self.replica_sets.clear_in_sync(slot);
                    self.follower.stop(slot);
                    self.owner.start_serving(&mut self.cx, slot, epoch);
                }
                ProposalOutcome::Failed => self.owner.back_off(&self.cx, slot, jitter),
                ProposalOutcome::Superseded => self.owner.reset_timers(slot),
            }
        }
    }

    /// Brings the owner and follower roles in line with the acceptor states of the `changed` slots.
    fn reconcile(&mut self, changed: &SlotSet) {
        if changed.is_empty() {
            return;
        }
        self.quiescence = None;
        let jitter = self.cx.timers_mut().retry_jitter();
        for slot in changed.iter() {
            self.contradictions
                .reconcile(slot, self.cx.slots().state(slot));
            self.follower.reconcile(&self.cx, slot);
            self.replica_sets.reconcile(&self.cx, slot);
            // O4: granting stops in the same step that writes the higher promise.
            if self.owner.step_down_if_superseded(&mut self.cx, slot) {
                self.replica_sets.clear_in_sync(slot);
            }
            self.write_tombstone_if_obsolete(slot);
            let is_busy = self.is_busy(slot);
            self.owner
                .update_reelection_timer(&mut self.cx, slot, is_busy, jitter);
        }
        self.cx.request_replica_scan();
    }

    // Dropping data (R8).

    /// Marks as obsolete the data that this node holds as a learner, now or from an earlier
    /// incarnation, if the targets no longer include it.
    ///
    /// Data is kept while a ballot above the chosen epoch is promised, because it may belong to a
    /// configuration that is chosen without this node knowing.
    fn release_learner_data(&mut self) {
        let table = self.cx.slots_mut();
        for slot in Slot::all() {
            let state = table.state(slot);
            let is_settled = |chosen: SlotConfig| state.promised <= chosen.epoch;
            if state.has_data() && state.chosen.is_some_and(is_settled) && !table.should_hold(slot)
            {
                table.set_obsolete(slot, true);
                table.mark_changed(slot);
            }
        }
    }

    /// Durably marks obsolete data as invalid, which must happen before it is dropped.
    fn write_tombstone_if_obsolete(&mut self, slot: Slot) {
        if self.cx.slots().should_hold(slot) {
            // A former replica may still need the data as a learner.
            self.cx.slots_mut().set_obsolete(slot, false);
        }
        if !self.cx.slots().is_obsolete(slot) || self.is_busy(slot) {
            return;
        }

        let table = self.cx.slots_mut();
        table.set_obsolete(slot, false);
        table.set_completeness(slot, Completeness::Invalid);
        self.follower.stop(slot);
        let task = self.cx.outbox().persist(slot);
        self.pending_drops.entry(task).or_default().insert(slot);
    }

    /// Drops the data of slots whose tombstone is synced, unless they are needed again by now.
    fn drop_tombstoned_data(&mut self, task: TaskId) {
        let Some(slots) = self.pending_drops.remove(&task) else {
            return;
        };
        for slot in slots.iter() {
            let table = self.cx.slots();
            let is_needed =
                table.state(slot).is_complete() || table.is_replica(slot) || self.is_busy(slot);
            if !is_needed {
                self.cx.outbox().drop_data(slot);
            }
        }
    }

    // Starting new work.

    fn start_due_work(&mut self) {
        let me = self.cx.me();
        let own_rounds = self.proposer.previous_owners().filter(|&owner| owner == me);
        if own_rounds.count() < MAX_OWN_ROUNDS {
            let due = self.owner.take_due_reelections(&self.cx);
            self.start_reelection(&due);
        }

        // Installing a snapshot blocks the driver for a time that grows with the slots' size, so
        // it takes turns with hand-offs, during which the owner is frozen. Only a learner can wait:
        // a hand-off from a failed owner takes seconds to time out.
        if self.cx.is_replica_scan_requested() && !self.follower.has_snapshots() {
            self.start_hand_offs();
        }
        let is_handing_off = self.proposer.round_count(ProposalReason::HandOff) > 0;
        self.follower
            .install_snapshots(&mut self.cx, is_handing_off, |slot| {
                self.proposer.is_busy(slot) || self.force_recovery.is_installing(slot)
            });

        if self.cx.take_replica_scan_request() {
            let batch_slots = self.pacer.batch_slots();
            self.follower
                .start_catch_ups(&mut self.cx, batch_slots, |slot| {
                    self.proposer.is_busy(slot) || self.force_recovery.is_installing(slot)
                });
            self.start_replica_change();
            if self.quiescence.is_none() && self.can_quiesce() {
                self.pacer.on_settled(self.cx.config());
                self.quiescence = Some(Quiescence {
                    monitored_owners: monitored_owners(&self.cx),
                });
            }
        }
    }

    fn can_quiesce(&self) -> bool {
        self.rebalancer.are_targets_stable(self.cx.now()) && self.is_settled()
    }

    fn can_reach_quorum(&self, slot: Slot) -> bool {
        let state = self.cx.slots().state(slot);
        self.cx.peers().can_reach_quorum(state)
    }

    /// Whether the slot is not backing off, not busy, and has a reachable quorum.
    fn can_propose(&self, slot: Slot) -> bool {
        self.owner.may_propose(self.cx.now(), slot)
            && !self.is_busy(slot)
            && self.can_reach_quorum(slot)
    }

    fn start_round(
        &mut self,
        reason: ProposalReason,
        owner: NodeId,
        slots: Vec<(Slot, NewReplicas)>,
    ) {
        self.proposer
            .start(&mut self.cx, &mut self.acceptor, reason, owner, slots);
    }

    fn start_reelection(&mut self, slots: &[Slot]) {
        let slots = slots.iter().map(|&slot| (slot, NewReplicas::Unchanged));
        self.start_round(ProposalReason::Reelection, self.cx.me(), slots.collect());
    }

    fn start_failover(&mut self, suspect: NodeId) {
        let reason = ProposalReason::Failover;
        if self.proposer.round_count(reason) < MAX_FAILOVER_ROUNDS {
            let mut slots = self.failure_detector.slots_to_fail_over(&self.cx, suspect);
            slots.retain(|&slot| self.can_propose(slot));
            let slots = slots.iter().map(|&slot| (slot, NewReplicas::Unchanged));
            self.start_round(reason, suspect, slots.collect());
        }
    }

    fn may_start_moves(&self) -> bool {
        self.rebalancer.are_targets_stable(self.cx.now()) && !self.pacer.is_paused(&self.cx)
    }

    /// Starts one batch of hand-offs from each owner that no round is taking slots from yet.
    fn start_hand_offs(&mut self) {
        if !self.may_start_moves() {
            return;
        }
        let me = self.cx.me();
        for owner in self.rebalancer.sources(&self.cx) {
            let running = || self.proposer.previous_owners().filter(|&from| from != me);
            let must_wait = running().count() >= self.cx.config().max_concurrent_moves
                || running().any(|from| from == owner)
                // The owner's promise would queue behind its long reply to the first digest, and
                // the slots would stay frozen meanwhile.
                || !self.cx.peers().synced().contains(&owner)
                || self.failure_detector.is_unresponsive(owner);
            if must_wait {
                continue;
            }

            let mut ready = self.ready_hand_offs(owner);
            ready.retain(|hand_off| self.can_propose(hand_off.slot));
            let batch = self.pacer.next_batch(&self.cx, ready);
            self.start_round(ProposalReason::HandOff, owner, batch);
        }
    }

    /// Starts one batch of replica set changes, unless one is already running.
    fn start_replica_change(&mut self) {
        let reason = ProposalReason::ReplicaChange;
        if !self.may_start_moves() || self.proposer.round_count(reason) > 0 {
            return;
        }
        let ready = self
            .replica_sets
            .ready_changes(&self.cx, &self.owner, |slot| self.can_propose(slot));
        let changes = self.pacer.next_batch(&self.cx, ready);
        for &(slot, _) in &changes {
            self.replica_sets.record_attempt(&self.cx, slot);
        }
        self.start_round(reason, self.cx.me(), changes);
    }
}

/// Whether `event` only conveys the passage of time or the liveness of peers.
const fn preserves_quiescence(event: &ConsensusEvent) -> bool {
    matches!(
        event,
        ConsensusEvent::Tick
            | ConsensusEvent::Heartbeat { .. }
            | ConsensusEvent::LocalHealthChanged { .. }
            | ConsensusEvent::Blocked { .. }
            | ConsensusEvent::Received {
                message: ConsensusMessage::Digest { .. }
                    | ConsensusMessage::DigestAnswered
                    | ConsensusMessage::PreVote { .. }
                    | ConsensusMessage::PreVoteReply { .. },
                ..
            }
    )
}

/// Checks that a list in a message has at most one item per slot.
fn validate_length<T>(cx: &mut RoleContext, items: &[T]) -> bool {
    let is_valid = items.len() <= Slot::count();
    if !is_valid {
        cx.ignore(IgnoreReason::WrongSize);
    }
    is_valid
}

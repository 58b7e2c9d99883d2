//! Runs [`SlotProposal`]s in rounds and routes replies to them.
//!
//! A round is a batch of slots that share one ballot, and therefore one message and one fsync per
//! phase. Each slot still succeeds or fails on its own. Codes such as T3 name the rules in
//! [`super`].

use std::collections::BTreeMap;
use std::time::Duration;

use ratelimit_core::protocol::admin::{HandOff, HandOffStep};
use ratelimit_core::runtime::simulation::{self, ReplicaMoveEvent};
use ratelimit_core::types::{Epoch, MonoTime, NodeId, Slot, SlotSet};

use super::acceptor::Acceptor;
use super::context::RoleContext;
use super::event::{FetchedSlot, TaskId};
use super::ignored::IgnoreReason;
use super::message::{ConsensusMessage, SlotPromise, SlotRejection};
use super::proposal::{NewReplicas, ProposalOutcome, ProposalReason, Replies, SlotProposal};

/// A round whose proposals have all ended.
#[derive(Debug, Clone, Copy)]
pub(super) struct FinishedRound {
    pub(super) reason: ProposalReason,
    pub(super) started_at: MonoTime,
    /// Whether any of its proposals has failed.
    pub(super) has_failed: bool,
}

/// All running rounds. A slot is in at most one of them.
#[derive(Debug, Default)]
pub(super) struct Proposer {
    rounds: Vec<ProposerRound>,
    /// The slots of all rounds, including those whose outcome has not been taken yet.
    busy: SlotSet,
}

impl Proposer {
    pub(super) fn is_busy(&self, slot: Slot) -> bool {
        self.busy.contains(slot)
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.rounds.is_empty()
    }

    pub(super) fn has_round(&self, ballot: Epoch) -> bool {
        self.rounds.iter().any(|round| round.ballot == ballot)
    }

    /// The number of rounds that were started for `reason`.
    pub(super) fn round_count(&self, reason: ProposalReason) -> usize {
        self.rounds
            .iter()
            .filter(|round| round.reason == reason)
            .count()
    }

    /// For each round, the node that owned its slots when it started.
    pub(super) fn previous_owners(&self) -> impl Iterator<Item = NodeId> {
        self.rounds.iter().map(|round| round.previous_owner)
    }

    pub(super) fn progress(&self, me: NodeId) -> impl Iterator<Item = HandOff> {
        self.rounds
            .iter()
            .filter_map(move |round| round.progress(me))
    }

    /// Starts a round for those of `slots` that have a chosen configuration and are not busy.
    /// Their `previous_owner` may be this node.
    pub(super) fn start(
        &mut self,
        cx: &mut RoleContext,
        acceptor: &mut Acceptor,
        reason: ProposalReason,
        previous_owner: NodeId,
        slots: Vec<(Slot, NewReplicas)>,
    ) {
        let ready: Vec<_> = slots
            .into_iter()
            .filter(|&(slot, _)| !self.busy.contains(slot))
            .filter_map(|(slot, replicas)| Some((slot, *cx.slots().chosen(slot)?, replicas)))
            .collect();
        if ready.is_empty() {
            return;
        }

        let ballot = cx.ballots_mut().issue();
        let now = cx.now();
        let mut proposals = BTreeMap::new();
        for (slot, base, new_replicas) in ready {
            if let NewReplicas::Exactly(replicas) = &new_replicas {
                let nodes = replicas.as_slice().iter();
                for &to in nodes.filter(|&&node| !base.replicas.contains(node)) {
                    simulation::observe(&ReplicaMoveEvent { slot, to });
                }
            }
            let proposal = SlotProposal::new(slot, reason, base, new_replicas, ballot, now);
            proposals.insert(slot, proposal);
            self.busy.insert(slot);
        }

        // T1: the local acceptor promises first.
        acceptor.on_prepare(cx, cx.me(), ballot, &proposals.keys().copied().collect());

        self.rounds.push(ProposerRound {
            ballot,
            reason,
            previous_owner,
            phase: RoundPhase::LocalPromise,
            started_at: now,
            has_failed: false,
            transmission_allowance: cx.config().transmission_allowance(proposals.len()),
            proposals,
            lingering_since: None,
            outcomes: Vec::new(),
        });
    }

    /// Fails the slot's proposal, if there is one.
    pub(super) fn abort(&mut self, slot: Slot) {
        for round in &mut self.rounds {
            round.update(slot, |_| Some(ProposalOutcome::Failed));
        }
    }

    /// Returns the outcomes of the proposals that have ended.
    pub(super) fn take_outcomes(&mut self) -> Vec<(Slot, ProposalOutcome)> {
        let mut outcomes = Vec::new();
        for round in &mut self.rounds {
            let is_failure = |(_, outcome): &(Slot, _)| *outcome == ProposalOutcome::Failed;
            round.has_failed |= round.outcomes.iter().any(is_failure);
            outcomes.append(&mut round.outcomes);
        }
        for &(slot, _) in &outcomes {
            self.busy.remove(slot);
        }
        outcomes
    }

    /// Removes the rounds whose outcomes have all been taken.
    pub(super) fn take_finished_rounds(&mut self) -> Vec<FinishedRound> {
        self.rounds
            .extract_if(.., |round| {
                round.proposals.is_empty() && round.outcomes.is_empty()
            })
            .map(|round| FinishedRound {
                reason: round.reason,
                started_at: round.started_at,
                has_failed: round.has_failed,
            })
            .collect()
    }

    /// Reacts to a change of the slot's acceptor state.
    pub(super) fn reconcile(&mut self, cx: &mut RoleContext, slot: Slot) {
        if self.busy.contains(slot) {
            for round in &mut self.rounds {
                round.reconcile(cx, slot);
            }
        }
    }

    /// Handles a `Promise` or an `Accepted`, from a peer or from the local acceptor.
    pub(super) fn on_acceptor_reply(
        &mut self,
        cx: &mut RoleContext,
        from: NodeId,
        reply: &ConsensusMessage,
    ) {
        if let ConsensusMessage::Promise {
            ballot,
            slots,
            rejected,
        } = reply
            && let Some(round) = self.round_for_reply(cx, from, *ballot)
        {
            round.on_prepare_rejected(cx, rejected);
            round.on_promises(cx, from, slots);
        } else if let ConsensusMessage::Accepted {
            ballot,
            slots,
            rejected,
        } = reply
            && let Some(round) = self.round_for_reply(cx, from, *ballot)
        {
            round.on_accept_rejected(cx, from, rejected);
            round.on_accepted(cx, from, slots);
        }
    }

    fn round_for_reply(
        &mut self,
        cx: &mut RoleContext,
        from: NodeId,
        ballot: Epoch,
    ) -> Option<&mut ProposerRound> {
        if ballot.node != cx.me() {
            cx.ignore(IgnoreReason::ForeignBallot);
            return None;
        }
        let round = self.rounds.iter_mut().find(|round| round.ballot == ballot);
        // Late replies are normal: a round ends after two replies out of three.
        if round.is_none() && from != cx.me() && !cx.ballots().may_have_issued(ballot) {
            cx.ignore(IgnoreReason::Unsolicited);
        }
        round
    }

    /// Handles a reply to `AdoptEpoch`. Returns the slots that have no proposal with this ballot.
    pub(super) fn on_epoch_adopted(
        &mut self,
        cx: &mut RoleContext,
        from: NodeId,
        ballot: Epoch,
        adopted: &SlotSet,
        rejected: &SlotSet,
    ) -> SlotSet {
        let mut unmatched: SlotSet = adopted.iter().chain(rejected.iter()).collect();
        for round in &mut self.rounds {
            if round.ballot != ballot {
                continue;
            }
            round.update_all(|slot, proposal| {
                if !unmatched.contains(slot) {
                    return None;
                }
                unmatched.remove(slot);
                proposal.on_adoption_reply(cx, from, !rejected.contains(slot))
            });
            round.advance(cx);
        }
        unmatched
    }

    /// The fetch `task` has ended. Those of its slots that are not in `slots` have failed.
    pub(super) fn on_fetched(
        &mut self,
        cx: &mut RoleContext,
        task: TaskId,
        slots: Vec<FetchedSlot>,
    ) {
        let mut fetched = slots.into_iter().map(|data| (data.slot, data)).collect();
        for round in &mut self.rounds {
            round.update_all(|_, proposal| proposal.on_fetched(cx, task, &mut fetched));
        }
    }

    /// The fetch `task` has delivered `slots`. Its other slots keep waiting.
    pub(super) fn on_partly_fetched(
        &mut self,
        cx: &mut RoleContext,
        task: TaskId,
        slots: Vec<FetchedSlot>,
    ) {
        for data in slots {
            let slot = data.slot;
            let mut fetched = BTreeMap::from([(slot, data)]);
            for round in &mut self.rounds {
                round.update(slot, |proposal| proposal.on_fetched(cx, task, &mut fetched));
            }
        }
    }

    pub(super) fn on_installed(&mut self, cx: &mut RoleContext, task: TaskId) {
        for round in &mut self.rounds {
            round.update_all(|_, proposal| proposal.on_installed(cx, task));
        }
    }

    pub(super) fn on_connected(&mut self, cx: &mut RoleContext) {
        for round in self.running_rounds() {
            round.update_all(|_, proposal| proposal.on_connected(cx));
        }
    }

    pub(super) fn on_disconnected(&mut self, cx: &mut RoleContext, peer: NodeId) {
        for round in &mut self.rounds {
            round.on_disconnected(cx, peer);
        }
    }

    /// Resumes the proposals that were waiting for a replica that has now been removed (T5).
    pub(super) fn on_nodes_removed(&mut self, cx: &mut RoleContext) {
        for round in self.running_rounds() {
            round.update_all(|_, proposal| proposal.act_on_promises(cx));
        }
    }

    pub(super) fn on_tick(&mut self, cx: &mut RoleContext) {
        for round in self.running_rounds() {
            round.send_due_hand_off_prepares(cx);
            let timeout =
                cx.timers().timeout(cx.config().reply_timeout) + round.transmission_allowance;
            round.fail_where(|_, proposal| proposal.is_stalled(cx, timeout));
            round.advance(cx);
        }
    }

    fn running_rounds(&mut self) -> impl Iterator<Item = &mut ProposerRound> {
        self.rounds
            .iter_mut()
            .filter(|round| round.phase == RoundPhase::Running)
    }
}

/// A batch of proposals with one ballot.
#[derive(Debug)]
struct ProposerRound {
    ballot: Epoch,
    reason: ProposalReason,
    /// The owner of the slots when the round started. May be this node.
    previous_owner: NodeId,
    phase: RoundPhase,
    started_at: MonoTime,
    has_failed: bool,
    /// Added to the timeout, because a slot's reply may be queued behind those of all the others.
    transmission_allowance: Duration,
    proposals: BTreeMap<Slot, SlotProposal>,
    /// Since when proposals with a quorum have been waiting for the rest of the batch.
    lingering_since: Option<MonoTime>,
    /// Proposals that have ended since [`Proposer::take_outcomes`] was last called.
    outcomes: Vec<(Slot, ProposalOutcome)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RoundPhase {
    /// Syncing the local promise, which must be durable before any peer sees the ballot (T1).
    LocalPromise,
    /// Each proposal is in its own phase.
    Running,
}

impl ProposerRound {
    fn progress(&self, me: NodeId) -> Option<HandOff> {
        let slowest = self.proposals.values().map(SlotProposal::stage).min()?;
        Some(HandOff {
            from: self.previous_owner.0,
            to: me.0,
            slots: u32::try_from(self.proposals.len()).expect("there are 4,096 slots"),
            step: slowest,
            bytes: 0,
        })
    }

    /// Runs `step` on the slot's proposal, if any, and removes the proposal if it has ended.
    fn update(
        &mut self,
        slot: Slot,
        step: impl FnOnce(&mut SlotProposal) -> Option<ProposalOutcome>,
    ) {
        if let Some(outcome) = self.proposals.get_mut(&slot).and_then(step) {
            self.proposals.remove(&slot);
            self.outcomes.push((slot, outcome));
        }
    }

    /// Like [`ProposerRound::update`], for every proposal in slot order.
    fn update_all(
        &mut self,
        mut step: impl FnMut(Slot, &mut SlotProposal) -> Option<ProposalOutcome>,
    ) {
        self.proposals.retain(|&slot, proposal| {
            let outcome = step(slot, proposal);
            self.outcomes.extend(outcome.map(|outcome| (slot, outcome)));
            outcome.is_none()
        });
    }

    fn fail_where(&mut self, should_fail: impl Fn(Slot, &SlotProposal) -> bool) {
        self.update_all(|slot, proposal| {
            should_fail(slot, proposal).then_some(ProposalOutcome::Failed)
        });
    }

    /// Advances the proposals that have a quorum.
    ///
    /// A proposal lingers briefly while others in the same phase still wait for replies. Otherwise
    /// a batch with different replica sets would fragment, and every fragment would cost each node
    /// its own fsyncs. Lingering is safe: to the proposal it looks like a slower reply.
    fn advance(&mut self, cx: &mut RoleContext) {
        if self.phase != RoundPhase::Running {
            return;
        }

        let mut ready = Vec::new();
        let mut waiting_stages = Vec::new();
        for (&slot, proposal) in &self.proposals {
            let stage = proposal.stage();
            match proposal.replies(cx) {
                Replies::Enough => ready.push((slot, stage)),
                Replies::TooFew if !waiting_stages.contains(&stage) => waiting_stages.push(stage),
                Replies::TooFew | Replies::NotNeeded => {}
            }
        }

        let lingering_since = self.lingering_since.take().unwrap_or_else(|| cx.now());
        let deadline = lingering_since.plus(cx.config().batch_linger);
        let should_linger = |(_, stage): &(Slot, HandOffStep)| waiting_stages.contains(stage);
        if cx.now() < deadline && ready.iter().any(should_linger) {
            self.lingering_since = Some(lingering_since);
            cx.outbox().wake_at(deadline);
            ready.retain(|entry| !should_linger(entry));
        }

        for (slot, _) in ready {
            self.update(slot, |proposal| proposal.advance(cx));
        }
    }

    fn on_promises(&mut self, cx: &mut RoleContext, from: NodeId, promises: &[SlotPromise]) {
        for promise in promises {
            self.update(promise.slot, |proposal| {
                proposal.on_promise(cx, from, promise)
            });
        }
        if from == cx.me() {
            self.phase = RoundPhase::Running;
        }
        self.advance(cx);

        if from == self.previous_owner && self.phase == RoundPhase::Running {
            // If the owner's promise is not enough, send `Prepare` to the other replicas now.
            for promise in promises {
                if let Some(proposal) = self.proposals.get_mut(&promise.slot) {
                    proposal.send_prepares(cx);
                }
            }
        }
    }

    fn on_accepted(&mut self, cx: &mut RoleContext, from: NodeId, slots: &SlotSet) {
        for slot in slots.iter() {
            if let Some(proposal) = self.proposals.get_mut(&slot) {
                proposal.on_accepted(cx, from);
            }
        }
        self.advance(cx);
    }

    /// Fails the proposals that a higher ballot has preempted (T9). A proposal that is already
    /// chosen, and only lingering, is unaffected.
    fn on_prepare_rejected(&mut self, cx: &mut RoleContext, rejections: &[SlotRejection]) {
        for rejection in rejections {
            let preempted = self.learn_from_rejection(cx, rejection);
            self.update(rejection.slot, |proposal| {
                (preempted && proposal.chosen().is_none()).then_some(ProposalOutcome::Failed)
            });
        }
    }

    /// Like [`ProposerRound::on_prepare_rejected`], but a rejected `Accept` fails its proposal even
    /// without a higher ballot.
    fn on_accept_rejected(
        &mut self,
        cx: &mut RoleContext,
        from: NodeId,
        rejections: &[SlotRejection],
    ) {
        for rejection in rejections {
            let preempted = self.learn_from_rejection(cx, rejection);
            self.update(rejection.slot, |proposal| {
                let was_requested = proposal.take_accept_in_flight(from).is_some();
                ((preempted || was_requested) && proposal.chosen().is_none())
                    .then_some(ProposalOutcome::Failed)
            });
        }
    }

    /// Learns the ballot and configuration in a rejection. Returns whether that ballot is higher.
    fn learn_from_rejection(&self, cx: &mut RoleContext, rejection: &SlotRejection) -> bool {
        let is_plausible = cx.observe_ballot(rejection.promised);
        if let Some(chosen) = rejection.chosen {
            cx.learn_from_peer(rejection.slot, chosen);
        }
        is_plausible && rejection.promised > self.ballot
    }

    /// Ends or rebases a proposal after a higher local promise (T9) or a newer configuration (T3).
    fn reconcile(&mut self, cx: &mut RoleContext, slot: Slot) {
        let state = *cx.slots().state(slot);
        let phase = self.phase;
        let reason = self.reason;
        let previous_owner = self.previous_owner;
        let preempted = state.promised > self.ballot;
        self.update(slot, |proposal| {
            if preempted {
                return Some(ProposalOutcome::Failed);
            }
            let newer = state
                .chosen
                .filter(|chosen| chosen.version > proposal.base_version())?;
            if reason == ProposalReason::HandOff && newer.owner == previous_owner {
                // The owner kept the slot, for example by re-electing itself. Back off, because an
                // immediate retry would pause its grants again.
                Some(ProposalOutcome::Failed)
            } else if newer.owner != cx.me() {
                // This is also how finishing another node's proposal (T4) ends.
                Some(ProposalOutcome::Superseded)
            } else if phase == RoundPhase::Running {
                proposal.rebase(cx, newer)
            } else {
                // Until the local promise is synced, the proposal cannot send `Prepare`.
                Some(ProposalOutcome::Failed)
            }
        });
    }

    fn on_disconnected(&mut self, cx: &mut RoleContext, peer: NodeId) {
        self.update_all(|_, proposal| proposal.on_disconnected(cx, peer));
        if self.previous_owner == peer && self.phase == RoundPhase::Running {
            self.send_due_hand_off_prepares(cx);
        }
    }

    /// In a hand-off, sends `Prepare` to the other replicas if the owner is late or disconnected,
    /// which [`SlotProposal::send_prepares`] decides.
    fn send_due_hand_off_prepares(&mut self, cx: &mut RoleContext) {
        if self.reason == ProposalReason::HandOff {
            for proposal in self.proposals.values_mut() {
                proposal.send_prepares(cx);
            }
        }
    }
}

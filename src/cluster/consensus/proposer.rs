//! The attempts that run now, and which message is for which.
//!
//! Invariant: a slot is in at most one of them.

use std::collections::{BTreeMap, BTreeSet};

use super::event::TaskId;
use super::ignored::IgnoreReason;
use super::message::ConsensusMessage;
use super::proposal::{Candidate, Step, Wanted};
use super::round::{Attempt, End, Phase, Why};
use super::slot_table::SlotTable;
use crate::types::{Epoch, NodeId, Slot, SlotSet};

/// How far a batch is, by its slowest slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum MoveStage {
    /// A replica copies the state while its owner goes on serving; no owner changes.
    CatchUp,
    /// The state is copied while its owner goes on serving.
    PreCopy,
    /// T1, T2.
    Prepare,
    /// T4.
    Finish,
    /// T5.
    Fetch,
    /// T6.
    Install,
    /// T6, at others.
    AdoptEpoch,
    /// T7.
    Accept,
}

/// A batch of slots on its way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MoveProgress {
    /// Whose they were, or are.
    pub(crate) from: NodeId,
    /// Whose they become, or who gets a copy; this node.
    pub(crate) to: NodeId,
    /// How many are not done.
    pub(crate) slots: usize,
    /// How far.
    pub(crate) stage: MoveStage,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Coordinator {
    attempts: Vec<Attempt>,
    /// The slots of all attempts.
    busy: SlotSet,
}

impl Coordinator {
    pub(super) const fn new() -> Self {
        Self {
            attempts: Vec::new(),
            busy: SlotSet::EMPTY,
        }
    }

    pub(super) const fn busy(&self) -> &SlotSet {
        &self.busy
    }

    pub(super) fn is_idle(&self) -> bool {
        self.attempts.is_empty()
    }

    /// From whom slots are moved now.
    pub(super) fn moving(&self, me: NodeId) -> Vec<NodeId> {
        let moves = self.attempts.iter().filter(|it| it.from != me);
        moves.map(|it| it.from).collect()
    }

    /// How many attempts run on slots of this node itself.
    pub(super) fn take_backs(&self, me: NodeId) -> usize {
        self.attempts.iter().filter(|it| it.from == me).count()
    }

    /// Whether a ballot is of an attempt that runs.
    pub(super) fn is_running(&self, ballot: Epoch) -> bool {
        self.attempts.iter().any(|it| it.ballot == ballot)
    }

    /// How many attempts run for a reason.
    pub(super) fn running(&self, why: Why) -> usize {
        self.attempts.iter().filter(|it| it.why == why).count()
    }

    /// Runs the procedure on slots of this node itself, whose replicas stay.
    pub(super) fn take_back(&mut self, ledger: &mut SlotTable, slots: &[Slot]) {
        let slots: Vec<_> = slots.iter().map(|slot| (*slot, Wanted::Same)).collect();
        self.run(ledger, (ledger.me, Why::TakeBack), &slots);
    }

    /// Runs the procedure on slots of which nothing need be copied first.
    pub(super) fn run(
        &mut self,
        ledger: &mut SlotTable,
        (from, why): (NodeId, Why),
        slots: &[(Slot, Wanted)],
    ) {
        let mut attempt = self.attempt(ledger, (from, why), slots);
        if !attempt.slots.is_empty() {
            attempt.begin(ledger);
            self.attempts.push(attempt);
        }
    }

    /// Moves slots from `from` to this node, with a pre-copy first.
    pub(super) fn start_move(
        &mut self,
        ledger: &mut SlotTable,
        from: NodeId,
        slots: &[(Slot, Wanted)],
    ) {
        let mut attempt = self.attempt(ledger, (from, Why::Move), slots);
        if !attempt.slots.is_empty() {
            let slots = attempt.slots.keys().copied().collect();
            let task = ledger.out.pre_copy(from, slots);
            attempt.phase = Phase::PreCopying { task };
            self.attempts.push(attempt);
        }
    }

    fn attempt(
        &mut self,
        ledger: &SlotTable,
        (from, why): (NodeId, Why),
        slots: &[(Slot, Wanted)],
    ) -> Attempt {
        let mut candidates = BTreeMap::new();
        for &(slot, wanted) in slots {
            if let Some(base) = ledger.chosen(slot)
                && !self.busy.contains(slot)
            {
                candidates.insert(slot, Candidate::new(*base, wanted));
                self.busy.insert(slot);
            }
        }
        let settings = &ledger.settings;
        let transmission = settings.transmission_allowance(candidates.len());
        Attempt {
            ballot: Epoch::ZERO,
            from,
            why,
            phase: Phase::Promising,
            patience: settings.reply_timeout.saturating_add(transmission),
            slots: candidates,
            waits_since: None,
            ended: Vec::new(),
        }
    }

    /// Gives up a slot.
    pub(super) fn abandon(&mut self, slot: Slot) {
        for attempt in &mut self.attempts {
            attempt.end(slot, End::Failed);
        }
    }

    /// A slot's register has changed.
    pub(super) fn reconcile(&mut self, ledger: &mut SlotTable, slot: Slot) {
        if self.busy.contains(slot) {
            for attempt in &mut self.attempts {
                attempt.reconcile(ledger, slot);
            }
        }
    }

    /// The slots that have left, and how; attempts without slots are gone.
    pub(super) fn take_ended(&mut self) -> Vec<(Slot, End)> {
        let mut ended = Vec::new();
        for attempt in &mut self.attempts {
            ended.append(&mut attempt.ended);
        }
        self.attempts.retain(|it| !it.slots.is_empty());
        for (slot, _) in &ended {
            self.busy.remove(*slot);
        }
        ended
    }

    /// An answer, of another node or this one.
    pub(super) fn on_answer(
        &mut self,
        ledger: &mut SlotTable,
        from: NodeId,
        message: &ConsensusMessage,
    ) {
        match message {
            ConsensusMessage::Promise {
                ballot,
                slots,
                rejected: refused,
            } => {
                if let Some(attempt) = self.answered(ledger, from, *ballot) {
                    attempt.on_seal_refused(ledger, refused);
                    attempt.on_sealed(ledger, from, slots);
                }
            }
            ConsensusMessage::Accepted {
                ballot,
                slots,
                rejected: refused,
            } => {
                if let Some(attempt) = self.answered(ledger, from, *ballot) {
                    attempt.on_accept_refused(ledger, from, refused);
                    attempt.on_accepted(ledger, from, slots);
                }
            }
            ConsensusMessage::Prepare { .. }
            | ConsensusMessage::Accept { .. }
            | ConsensusMessage::Digest { .. }
            | ConsensusMessage::Chosen { .. }
            | ConsensusMessage::AdoptEpoch { .. }
            | ConsensusMessage::EpochAdopted { .. }
            | ConsensusMessage::PreVote { .. }
            | ConsensusMessage::PreVoteReply { .. } => {}
        }
    }

    /// The attempt that an answer is for, if it runs still.
    fn answered(
        &mut self,
        ledger: &mut SlotTable,
        from: NodeId,
        ballot: Epoch,
    ) -> Option<&mut Attempt> {
        if ballot.node != ledger.me {
            ledger.refusals.record(IgnoreReason::ForeignBallot);
            return None;
        }
        let attempt = self.attempts.iter_mut().find(|it| it.ballot == ballot);
        // Two answers of three are enough, and the third comes when the attempt has ended.
        if attempt.is_none() && from != ledger.me && !ledger.has_made(ballot) {
            ledger.refusals.record(IgnoreReason::Unsolicited);
        }
        attempt
    }

    /// Answers to being told to become. Returns those slots that no attempt knows.
    pub(super) fn on_became(
        &mut self,
        ledger: &mut SlotTable,
        from: NodeId,
        (ballot, slots, refused): (Epoch, &SlotSet, &SlotSet),
    ) -> SlotSet {
        let (mut slots, mut refused) = (slots.clone(), refused.clone());
        for attempt in self.attempts.iter_mut().filter(|it| it.ballot == ballot) {
            attempt.on_became(ledger, from, &mut slots, &mut refused);
        }
        slots.extend(refused.iter());
        slots
    }

    pub(super) fn on_fetched(&mut self, ledger: &mut SlotTable, task: TaskId, slots: &SlotSet) {
        for attempt in &mut self.attempts {
            attempt.on_fetched(ledger, task, slots);
        }
    }

    pub(super) fn on_installed(&mut self, ledger: &mut SlotTable, task: TaskId) {
        for attempt in &mut self.attempts {
            attempt.on_installed(ledger, task);
        }
    }

    pub(super) fn on_connected(&mut self, ledger: &mut SlotTable) {
        for attempt in &mut self.attempts {
            attempt.on_connected(ledger);
        }
    }

    pub(super) fn on_lost(&mut self, ledger: &mut SlotTable, peer: NodeId) {
        for attempt in &mut self.attempts {
            attempt.on_lost(ledger, peer);
        }
    }

    /// These were taken out for good: what waited for their answers goes on at once.
    pub(super) fn on_removed(&mut self, ledger: &mut SlotTable, nodes: BTreeSet<NodeId>) {
        if ledger.removed == nodes {
            return;
        }
        ledger.removed = nodes;
        for attempt in &mut self.attempts {
            attempt.on_removed(ledger);
        }
    }

    pub(super) fn on_tick(&mut self, ledger: &mut SlotTable) {
        for attempt in &mut self.attempts {
            attempt.on_tick(ledger);
        }
    }

    pub(super) fn progress(&self, me: NodeId) -> Vec<MoveProgress> {
        let running = self.attempts.iter().filter(|it| !it.slots.is_empty());
        let progress = running.map(|it| MoveProgress {
            from: it.from,
            to: me,
            slots: it.slots.len(),
            stage: stage(it),
        });
        progress.collect()
    }
}

fn stage(attempt: &Attempt) -> MoveStage {
    match attempt.phase {
        Phase::PreCopying { .. } => return MoveStage::PreCopy,
        Phase::Promising => return MoveStage::Prepare,
        Phase::Running => {}
    }
    let stages = attempt.slots.values().map(|it| match it.step {
        Step::Sealing => MoveStage::Prepare,
        Step::Finishing(_) => MoveStage::Finish,
        Step::Fetching { .. } => MoveStage::Fetch,
        Step::Installing { .. } => MoveStage::Install,
        Step::Becoming { .. } => MoveStage::AdoptEpoch,
        Step::Accepting(_) => MoveStage::Accept,
    });
    stages.min().unwrap_or(MoveStage::Accept)
}

//! What comes between in an attempt: refusals (T9), newer configurations (T3), connections that
//! come and go (R6), and silence.
//!
//! A slot that leaves need undo nothing, and its neighbours go on.

use super::message::SlotRejection;
use super::proposal::{Candidate, Step};
use super::round::{Attempt, End, Phase, Why};
use super::slot_table::SlotTable;
use crate::types::{Epoch, NodeId, Slot};

impl Attempt {
    /// T9: what was promised to a higher ballot is lost, and nothing need be undone.
    pub(super) fn on_seal_refused(&mut self, ledger: &mut SlotTable, refused: &[SlotRejection]) {
        for it in refused {
            if Self::is_above(self.ballot, ledger, it) && !self.is_chosen(it.slot) {
                self.end(it.slot, End::Failed);
            }
        }
    }

    /// T9 for a proposal: whatever the reason, it will not be accepted there.
    pub(super) fn on_accept_refused(
        &mut self,
        ledger: &mut SlotTable,
        from: NodeId,
        refused: &[SlotRejection],
    ) {
        for it in refused {
            let above = Self::is_above(self.ballot, ledger, it);
            let candidate = self.slots.get_mut(&it.slot);
            let asked = candidate.is_some_and(|it| it.answered_proposal(from).is_some());
            if (above || asked) && !self.is_chosen(it.slot) {
                self.end(it.slot, End::Failed);
            }
        }
    }

    /// Whether a slot has all that it takes, and waits only for its neighbours.
    fn is_chosen(&self, slot: Slot) -> bool {
        self.slots
            .get(&slot)
            .is_some_and(|it| it.chosen().is_some())
    }

    /// Takes up what a refusal tells; whether it is for a ballot above this one.
    fn is_above(ballot: Epoch, ledger: &mut SlotTable, it: &SlotRejection) -> bool {
        let known = ledger.heard(it.promised);
        if let Some(chosen) = it.chosen {
            ledger.hear(it.slot, chosen);
        }
        known && it.promised > ballot
    }

    /// A slot's register has changed: T9, T3.
    pub(super) fn reconcile(&mut self, ledger: &mut SlotTable, slot: Slot) {
        let register = *ledger.register(slot);
        let Some(candidate) = self.slots.get_mut(&slot) else {
            return;
        };
        let pre_copying = matches!(self.phase, Phase::PreCopying { .. });
        if register.promised > self.ballot && !pre_copying {
            self.end(slot, End::Failed);
            return;
        }
        let newer = register
            .chosen
            .filter(|it| it.version > candidate.base.version);
        let Some(chosen) = newer else {
            return;
        };
        let early = matches!(candidate.step, Step::Sealing | Step::Finishing(_));
        if self.why == Why::Move && chosen.owner == self.from {
            // The owner has taken it back, say. Tried again at once, it would be sealed as long again.
            self.end(slot, End::Failed);
        } else if chosen.owner != ledger.me {
            // T4 ends here too: what was found is another's, and now it is chosen.
            self.end(slot, End::Over);
        } else if early && self.phase == Phase::Running {
            candidate.rebase(chosen);
            self.seal_others(ledger, slot);
            self.advance(ledger, slot);
        } else {
            self.end(slot, End::Failed);
        }
    }

    /// A connection works: who was not asked yet can be.
    pub(super) fn on_connected(&mut self, ledger: &mut SlotTable) {
        if self.phase != Phase::Running {
            return;
        }
        for slot in self.slots.keys().copied().collect::<Vec<Slot>>() {
            self.seal_others(ledger, slot);
            let candidate = self.slots.get(&slot);
            if candidate.is_some_and(|it| matches!(it.step, Step::Becoming { .. })) {
                self.spread(ledger, slot);
            }
        }
    }

    /// R6: what was sent to `peer` is not answered any more; if it is the owner, the others are asked.
    pub(super) fn on_lost(&mut self, ledger: &mut SlotTable, peer: NodeId) {
        let me = ledger.me;
        let pre_copying = matches!(self.phase, Phase::PreCopying { .. }) && self.from == peer;
        let mut hopeless = Vec::new();
        for (&slot, candidate) in &mut self.slots {
            candidate.forget(peer);
            let reached = |node: NodeId| ledger.peers.contains(&node);
            if pre_copying || !candidate.has_hope(me, reached) {
                hopeless.push(slot);
            }
        }
        for slot in hopeless {
            self.end(slot, End::Failed);
        }
        if self.from == peer && self.phase == Phase::Running {
            self.seal_all_others(ledger);
        }
    }

    /// T5: fewer are left who may know more.
    pub(super) fn on_removed(&mut self, ledger: &mut SlotTable) {
        if self.phase != Phase::Running {
            return;
        }
        for slot in self.slots.keys().copied().collect::<Vec<Slot>>() {
            self.advance(ledger, slot);
        }
    }

    /// Asks the other replicas where the owner was asked first and does not answer.
    fn seal_all_others(&mut self, ledger: &mut SlotTable) {
        if self.why == Why::Move {
            for slot in self.slots.keys().copied().collect::<Vec<Slot>>() {
                self.seal_others(ledger, slot);
            }
        }
    }

    /// Gives up slots that others have been silent about for too long, or will be.
    pub(super) fn on_tick(&mut self, ledger: &mut SlotTable) {
        if self.phase != Phase::Running {
            return;
        }
        self.seal_all_others(ledger);
        let patience = self.patience;
        let silent = |candidate: &Candidate| match candidate.step {
            Step::Sealing if candidate.needs_new_ballot(&ledger.peers) => true,
            Step::Sealing | Step::Finishing(_) | Step::Becoming { .. } | Step::Accepting(_) => {
                ledger.now.since(candidate.since) > patience
            }
            Step::Fetching { .. } | Step::Installing { .. } => false,
        };
        let (me, removed) = (ledger.me, &ledger.removed);
        let silent = |it: &Candidate| silent(it) && it.is_answered(me, removed) != Some(true);
        let silent = self.slots.iter().filter(|it| silent(it.1));
        for slot in silent.map(|it| *it.0).collect::<Vec<Slot>>() {
            self.end(slot, End::Failed);
        }
        self.go_on(ledger);
    }
}

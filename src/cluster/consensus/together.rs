//! How the slots of a batch stay together: one that has its answers waits a little for its neighbours.
//!
//! So each phase is one write and one message for all of them, here and at every other node, also where
//! each slot has other replicas. Else a batch would break into parts by who has answered first, each part
//! with syncs of its own at all nodes, for which all other batches would wait.
//!
//! No rule rests on it: to a slot it is as if its last answer had come later.

use std::mem::{Discriminant, discriminant};

use super::proposal::Step;
use super::round::{Attempt, Phase};
use super::slot_table::SlotTable;
use crate::types::Slot;

impl Attempt {
    /// Goes on with the slots that have their answers, but for those whose neighbours are as far and may
    /// have theirs soon.
    pub(super) fn go_on(&mut self, ledger: &mut SlotTable) {
        if self.phase != Phase::Running {
            return;
        }
        let mut answered: Vec<(Slot, Discriminant<Step>)> = Vec::new();
        let mut awaited: Vec<Discriminant<Step>> = Vec::new();
        for (&slot, candidate) in &self.slots {
            let step = discriminant(&candidate.step);
            match candidate.is_answered(ledger.me, &ledger.removed) {
                Some(true) => answered.push((slot, step)),
                Some(false) if !awaited.contains(&step) => awaited.push(step),
                Some(false) | None => {}
            }
        }
        let since = *self.waits_since.get_or_insert(ledger.now);
        let until = since.plus(ledger.settings.batch_linger);
        if ledger.now < until && answered.iter().any(|it| awaited.contains(&it.1)) {
            ledger.out.wake(until);
            answered.retain(|it| !awaited.contains(&it.1));
        } else {
            self.waits_since = None;
        }
        for (slot, _) in answered {
            self.take_next_step(ledger, slot);
        }
    }

    fn take_next_step(&mut self, ledger: &mut SlotTable, slot: Slot) {
        match self.slots.get(&slot).map(|it| &it.step) {
            Some(Step::Sealing) => self.advance(ledger, slot),
            Some(Step::Becoming { .. }) => self.propose_own(ledger, slot),
            Some(Step::Finishing(_) | Step::Accepting(_)) => self.conclude(ledger, slot),
            Some(Step::Fetching { .. } | Step::Installing { .. }) | None => {}
        }
    }
}

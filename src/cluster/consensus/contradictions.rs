//! Remembers where peers contradict this node, so that an operator can be told. No rule reads it.
//!
//! A replica on a restored disk has forgotten its votes, and may vote again (R7). Two nodes can then
//! know configurations that cannot both have been chosen, and each ignores that of the other. That
//! lasts until a configuration is chosen which follows both.

use std::collections::BTreeMap;

use ratelimit_core::types::{MonoTime, NodeId, Slot, SlotConfig, SlotRecord};

use super::state::{AcceptorState, is_well_formed};

/// One peer's claim for each contradicted slot. Anti-entropy keeps repeating the claims of all
/// peers, so another takes its place if that peer disconnects.
#[derive(Debug, Default)]
pub(super) struct Contradictions(BTreeMap<Slot, Claim>);

#[derive(Debug)]
struct Claim {
    peer: NodeId,
    chosen: SlotConfig,
    since: MonoTime,
}

impl Contradictions {
    /// Notes a `record` from `peer`, if it contradicts the `local` state of its slot.
    pub(super) fn on_record(
        &mut self,
        peer: NodeId,
        record: &SlotRecord,
        local: &AcceptorState,
        now: MonoTime,
    ) {
        if is_well_formed(&record.chosen) && !local.agrees_with(&record.chosen) {
            self.0.entry(record.slot).or_insert(Claim {
                peer,
                chosen: record.chosen,
                since: now,
            });
        }
    }

    /// Forgets a claim that the slot's new `local` state agrees with.
    pub(super) fn reconcile(&mut self, slot: Slot, local: &AcceptorState) {
        let claim = self.0.get(&slot);
        if claim.is_some_and(|claim| local.agrees_with(&claim.chosen)) {
            self.0.remove(&slot);
        }
    }

    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        self.0.retain(|_, claim| claim.peer != peer);
    }

    /// The contradicted slots in ascending order, each with the time since which that is known.
    pub(super) fn slots(&self) -> impl Iterator<Item = (Slot, MonoTime)> {
        self.0.iter().map(|(&slot, claim)| (slot, claim.since))
    }
}

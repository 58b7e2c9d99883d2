//! R5: what a replica may have lost it does not vouch for, so that a state that others have whole is
//! never taken from here.
//!
//! Where the node holds the only state of a slot, lost counts put it in quarantine. Where other nodes
//! hold it too, the state here counts for nothing until it is copied anew: those slots are named
//! ([`Engine::incomplete`]) so that their registers are told first of all. They are kept in the store
//! until that is done, since what told of the loss is overwritten by the start.
//!
//! A loss of power leaves a state that is cut short: it lacks no more than what was not synced. If no
//! majority of a slot's replicas has more, that will do, unless the operator wants a quarantine then.

use super::Engine;
use crate::cluster::consensus::state::AcceptorState;
use crate::config::AfterPowerLoss;
use crate::node::StartError;
use crate::storage::fail_stop::StorageFailed;
use crate::storage::recovery::RecoveryReport;
use crate::storage::store::{StateRow, Store};
use crate::table::Table;
use crate::table::codec::quarantine_row;
use crate::types::{NodeId, SLOT_COUNT, Slot, SlotSet, SlotTime, StateId};

/// Name of the meta value that says whose registers are still to be told: a bit a slot, and then a bit
/// for each that is cut short.
const INCOMPLETE: &str = "incomplete";

const SET_BYTES: usize = SLOT_COUNT as usize / 8;

/// Slots that the node holds with others, and whose state here may lack something.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IncompleteSlots {
    /// All of them.
    pub(crate) slots: SlotSet,
    /// Those that lack no more than what was not synced when the machine lost power.
    pub(crate) truncated: SlotSet,
}

/// The slots whose states here count, by whether other nodes hold them too.
#[derive(Debug)]
pub(crate) struct HeldSlots {
    unreplicated: SlotSet,
    replicated: SlotSet,
}

impl HeldSlots {
    /// By the registers of `me`, as they are stored, and the states that were recovered.
    pub(crate) fn by(me: NodeId, registers: &[(Slot, Vec<u8>)], table: &Table) -> Self {
        let (mut alone, mut replicated) = (table.local_slots(), SlotSet::EMPTY);
        for (slot, register) in registers {
            // One that is damaged is refused by the ownership, before anything is served.
            let Ok(register) = AcceptorState::decode(register) else {
                continue;
            };
            let is_shared = register.is_replicated(me, table.position(*slot).epoch);
            // What counts for nothing since an earlier start can lose no more.
            if is_shared && register.has_data() && alone.contains(*slot) {
                replicated.insert(*slot);
            }
            // What is not complete counts for nothing, as of a slot that another node owns.
            if is_shared || !register.is_complete() {
                alone.remove(*slot);
            }
        }
        Self {
            unreplicated: alone,
            replicated,
        }
    }

    /// The slots held with others whose state may not be whole, by what recovery found and by earlier
    /// starts; it is stored when this returns.
    pub(crate) fn incomplete(
        &self,
        store: &dyn Store,
        recovery: &RecoveryReport,
        after_power_loss: AfterPowerLoss,
    ) -> Result<IncompleteSlots, StartError> {
        let stored = store.meta(INCOMPLETE)?.unwrap_or_default();
        let before = IncompleteSlots::decode(&stored);
        let accepts = after_power_loss == AfterPowerLoss::Accept;
        let lost_power = recovery.may_have_lost_power();
        let (mut slots, mut cut_short) = (SlotSet::EMPTY, SlotSet::EMPTY);
        for slot in self.replicated.iter() {
            let (doubted, damaged) = (before.slots.contains(slot), is_damaged(recovery, slot));
            if !(doubted || damaged || lost_power) {
                continue;
            }
            slots.insert(slot);
            let was_usable = !doubted || before.truncated.contains(slot);
            if was_usable && !damaged && (accepts || !lost_power) {
                cut_short.insert(slot);
            }
        }
        let incomplete = IncompleteSlots {
            slots,
            truncated: cut_short,
        };
        if incomplete != before {
            store.put_meta(INCOMPLETE, &incomplete.encode())?;
        }
        incomplete.tell();
        Ok(incomplete)
    }

    /// Denies the keys of the slots that only this node holds from `now` on, over restarts; false if
    /// these are all slots, so that the whole node may be meant. Where other nodes hold some, those may
    /// come here with all of their counts, and are then served.
    pub(crate) fn quarantine_alone(
        &self,
        store: &dyn Store,
        table: &Table,
        now: SlotTime,
    ) -> Result<bool, StartError> {
        if self.unreplicated.len() == usize::from(SLOT_COUNT) {
            return Ok(false);
        }
        let rows: Vec<StateRow> = self
            .unreplicated
            .iter()
            .map(|slot| quarantine_slot(table, slot, now))
            .collect();
        store.put_states(&rows)?;
        store.sync()?;
        Ok(true)
    }
}

impl IncompleteSlots {
    fn tell(&self) {
        let cut_short = self.truncated.len();
        if cut_short > 0 {
            tracing::warn!(
                slots = cut_short,
                "counts of slots that other nodes hold too may be missing here, if they were not synced; they \
                 are copied anew. Of slots whose other replicas have lost power too, the longest copy is taken \
                 once all their nodes are back"
            );
        }
        let others = self.slots.len().saturating_sub(cut_short);
        if others > 0 {
            tracing::error!(
                slots = others,
                "counts of slots that other nodes hold too may be missing here; they are copied anew. Slots of \
                 which another replica has lost power or data too may start empty once all their nodes are \
                 back, and their keys are then denied until their window has passed"
            );
        }
    }

    fn encode(&self) -> Vec<u8> {
        let words = self.slots.words().iter().chain(self.truncated.words());
        words.flat_map(|word| word.to_le_bytes()).collect()
    }

    /// The reverse of [`IncompleteSlots::encode`]; of an earlier version of the software, nothing is cut short.
    fn decode(bytes: &[u8]) -> Self {
        let (slots, cut_short) = bytes.split_at_checked(SET_BYTES).unwrap_or((bytes, &[]));
        Self {
            slots: decode_set(slots),
            truncated: decode_set(cut_short),
        }
    }
}

impl Engine {
    /// The registers of all [`Engine::incomplete`] slots are stored, and say so.
    ///
    /// # Errors
    /// [`StorageFailed`].
    pub(crate) fn clear_incomplete_slots(&self) -> Result<(), StorageFailed> {
        self.fail_stop.check()?;
        self.put_meta(INCOMPLETE, &[])
    }
}

/// Denies all keys of a slot for one window from `now` on, by the node's clock. The row that says so
/// belongs to the slot's state, so that whoever gets that state denies them too.
pub(crate) fn quarantine_slot(table: &Table, slot: Slot, now: SlotTime) -> StateRow {
    let since = table.slot_now(slot, now);
    table.quarantine_slot(slot, since);
    let id = StateId::first_in_slot(slot);
    (id, quarantine_row(id, since))
}

/// Whether changes of the slot may be missing that had been synced.
fn is_damaged(recovery: &RecoveryReport, slot: Slot) -> bool {
    let in_range = |(after, before): (Option<StateId>, Option<StateId>)| {
        after.is_none_or(|after| after.slot() <= slot)
            && before.is_none_or(|before| slot <= before.slot())
    };
    recovery.lost_commits.is_some()
        || recovery.unreadable.is_some_and(in_range)
        || recovery.bad_rows.iter().any(|id| id.slot() == slot)
}

fn decode_set(bytes: &[u8]) -> SlotSet {
    let mut words = *SlotSet::EMPTY.words();
    for (word, bytes) in words.iter_mut().zip(bytes.as_chunks().0) {
        *word = u64::from_le_bytes(*bytes);
    }
    SlotSet::from_words(words)
}

#[cfg(test)]
#[path = "incomplete_tests.rs"]
mod tests;

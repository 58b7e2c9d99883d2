//! Finds the replicated slots whose local copy may have lost commits (R5), so that such a copy is
//! never preferred to a complete one on another node.
//!
//! If this node has the only copy of a slot, lost counts mean a quarantine. If the slot is
//! replicated, the local copy is marked incomplete in its acceptor state and replaced with a
//! snapshot. The list of these slots is persisted until the acceptor states are updated, because
//! startup erases the evidence of the loss.
//!
//! After a power loss a copy is merely *truncated*: it lacks only commits that were not synced. It
//! can still be used if no quorum has a better one.

use ratelimit_core::types::{Epoch, NodeId, SLOT_COUNT, Slot, SlotSet};

use crate::storage::recovery::RecoveryReport;
use crate::storage::store::{Store, StoreError};
use crate::table::Table;

/// Metadata key of the [`IncompleteSlots`]: two bitmaps, `slots` and then `truncated`.
pub(crate) const META_KEY: &str = "incomplete_slots";

const BITMAP_BYTES: usize = SLOT_COUNT as usize / 8;

/// What recovery needs to know from a slot's acceptor state, whose format belongs to consensus.
#[derive(Debug, Clone, Copy)]
pub struct StoredSlotState {
    /// Other nodes hold the slot too.
    pub is_replicated: bool,
    /// The local copy is complete or truncated.
    pub has_data: bool,
    pub is_complete: bool,
}

/// Decodes an acceptor state, given the node's ID and the epoch of its copy of the slot. Returns
/// `None` if it is corrupt.
pub(crate) type DecodeSlotState = fn(&[u8], NodeId, Epoch) -> Option<StoredSlotState>;

/// Replicated slots whose local copy may have lost commits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IncompleteSlots {
    pub slots: SlotSet,
    /// The subset that lost only unsynced commits, in a power loss.
    pub truncated: SlotSet,
}

impl IncompleteSlots {
    fn log(&self) {
        let truncated = self.truncated.len();
        if truncated > 0 {
            tracing::warn!(
                slots = truncated,
                "replicated slots may have lost unsynced counts on this node and will be restored \
                 from other replicas; if those lost power too, the longest copy is used once all of \
                 them are back, and what it may lack is quarantined"
            );
        }
        let invalid = self.slots.len() - truncated;
        if invalid > 0 {
            tracing::error!(
                slots = invalid,
                "replicated slots may have lost counts on this node and will be restored from other \
                 replicas; if another replica lost power or data too, a slot restarts from its best \
                 copy once all replicas are back, with its keys quarantined"
            );
        }
    }

    fn encode(&self) -> Vec<u8> {
        let words = self.slots.words().iter().chain(self.truncated.words());
        words.flat_map(|word| word.to_le_bytes()).collect()
    }

    /// Missing bytes decode as zeros, so an empty value means that no slot is incomplete.
    fn decode(bytes: &[u8]) -> Self {
        let (slots, truncated) = bytes.split_at(bytes.len().min(BITMAP_BYTES));
        Self {
            slots: decode_bitmap(slots),
            truncated: decode_bitmap(truncated),
        }
    }
}

fn decode_bitmap(bytes: &[u8]) -> SlotSet {
    let mut words = *SlotSet::EMPTY.words();
    for (word, bytes) in words.iter_mut().zip(bytes.as_chunks().0) {
        *word = u64::from_le_bytes(*bytes);
    }
    SlotSet::from_words(words)
}

/// The slots of which this node has a usable copy, split by whether other nodes have one too.
#[derive(Debug)]
pub(crate) struct HeldSlots {
    unreplicated: SlotSet,
    replicated: SlotSet,
}

impl HeldSlots {
    pub(crate) fn classify(
        node: NodeId,
        acceptor_states: &[(Slot, Vec<u8>)],
        table: &Table,
        decode: DecodeSlotState,
    ) -> Self {
        let mut unreplicated = table.slots().local();
        let mut replicated = SlotSet::EMPTY;
        for (slot, bytes) in acceptor_states {
            // The controller refuses to start with a corrupt acceptor state, before anything is
            // served.
            let Some(state) = decode(bytes, node, table.slots().position(*slot).epoch) else {
                continue;
            };
            // A copy that an earlier start invalidated has nothing more to lose.
            if state.is_replicated && state.has_data && unreplicated.contains(*slot) {
                replicated.insert(*slot);
            }
            // An incomplete copy is never served as it is, so it needs no quarantine.
            if state.is_replicated || !state.is_complete {
                unreplicated.remove(*slot);
            }
        }
        Self {
            unreplicated,
            replicated,
        }
    }

    /// The slots of which this node has the only copy.
    pub(crate) const fn unreplicated(&self) -> &SlotSet {
        &self.unreplicated
    }

    /// Whether this node holds slots, and has the only copy of none.
    pub(crate) fn are_all_replicated(&self) -> bool {
        self.unreplicated.is_empty() && !self.replicated.is_empty()
    }

    /// Combines the findings of this recovery with those left by earlier starts, and persists the
    /// result.
    pub(crate) fn find_incomplete(
        &self,
        store: &dyn Store,
        report: &RecoveryReport,
    ) -> Result<IncompleteSlots, StoreError> {
        let previous = IncompleteSlots::decode(&store.meta(META_KEY)?.unwrap_or_default());
        let lost_power = report.may_have_lost_power();

        let mut slots = SlotSet::EMPTY;
        let mut truncated = SlotSet::EMPTY;
        for slot in self.replicated.iter() {
            let was_incomplete = previous.slots.contains(slot);
            let damaged = is_damaged(report, slot);
            if !(was_incomplete || damaged || lost_power) {
                continue;
            }
            slots.insert(slot);
            let was_usable = !was_incomplete || previous.truncated.contains(slot);
            if was_usable && !damaged {
                truncated.insert(slot);
            }
        }

        let incomplete = IncompleteSlots { slots, truncated };
        if incomplete != previous {
            store.put_meta(META_KEY, &incomplete.encode())?;
        }
        incomplete.log();
        Ok(incomplete)
    }
}

/// Whether the slot may have lost changes that had been synced.
fn is_damaged(report: &RecoveryReport, slot: Slot) -> bool {
    report.lost_commits.is_some()
        || report.unreadable.is_some_and(|gap| gap.touches(slot))
        || report.bad_rows.iter().any(|id| id.slot() == slot)
}

#[cfg(test)]
mod tests;

//! Reads stored rows, and finds the slots whose local copy is damaged.
//!
//! A corrupt row may have held a block or a monthly quota, so a cluster node neither skips nor
//! replaces it. It marks the slot as damaged, which fails every further read of the slot's rows.
//! The controller then gives up the copy (R5), and installing another one clears the mark.

use ratelimit_core::types::{AtomicSlotSet, Slot, StateId};

use crate::state::state_store::StateStore;
use crate::storage::recovery::IdGap;
use crate::storage::store::{ScanOutcome, StateRow, Store, StoreError};
use crate::table::RowStore;
use crate::table::codec::{CodecError, Row, decode_row};
use crate::table::staging::MAX_CHUNK_BYTES;

/// Verifies a stored row. One with a valid checksum is not corrupt, even if it cannot be decoded.
pub(crate) fn verify(id: StateId, row: &[u8]) -> Result<(), StoreError> {
    match decode_row(id, row) {
        Ok(_) => Ok(()),
        Err(error @ CodecError::Checksum) => Err(StoreError::Unreadable {
            source: error.into(),
        }),
        Err(error) => Err(StoreError::UnknownFormat {
            what: format!("the row of state {id}"),
            source: error.into(),
        }),
    }
}

/// Rewrites the store without its damaged blocks, which would otherwise stay unreadable and fail
/// the compaction that reaches them. Marks the slots that this may take rows from. Blocks all
/// other users of the store.
pub(crate) fn discard_blocks(store: &dyn Store, damaged: &AtomicSlotSet) -> Result<(), StoreError> {
    store.repair_states(&mut |outcome| {
        let ScanOutcome::Damaged { after, before } = outcome else {
            return Vec::new();
        };
        let gap = IdGap { after, before };
        let mark = |slot| -> StateRow {
            damaged.set(slot, true);
            // An empty row fails its checksum, so the slot is still known to be damaged after a
            // crash. The first id of the slot belongs to its quarantine.
            (StateId(StateId::first_in_slot(slot).0 + 1), Vec::new())
        };
        Slot::all()
            .filter(|&slot| gap.touches(slot))
            .map(mark)
            .collect()
    })
}

/// The rows that can still be read, for a slot that has no better copy.
pub(crate) struct SurvivingRows<'a>(pub(crate) &'a StateStore);

impl SurvivingRows<'_> {
    fn survives(id: StateId, row: &[u8]) -> Result<bool, StoreError> {
        match verify(id, row) {
            Ok(()) => Ok(true),
            Err(StoreError::Unreadable { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

impl RowStore for SurvivingRows<'_> {
    type Error = StoreError;

    fn row(&self, id: StateId) -> Result<Option<Vec<u8>>, StoreError> {
        match self.0.read_blocks(|store| store.state(id))? {
            Some(row) if Self::survives(id, &row)? => Ok(Some(row)),
            _ => Ok(None),
        }
    }

    fn rows(&self, slot: Slot, mut after: Option<StateId>) -> Result<Vec<Row>, StoreError> {
        // An empty page marks the end, so a page of only corrupt rows is followed by the next.
        let mut surviving = Vec::new();
        while surviving.is_empty() {
            let read_page = |store: &dyn Store| store.slot_rows(slot, after, MAX_CHUNK_BYTES);
            let page = self.0.read_blocks(read_page)?;
            if page.is_empty() {
                break;
            }
            for (id, row) in page {
                after = Some(id);
                if Self::survives(id, &row)? {
                    surviving.push((id, row));
                }
            }
        }
        Ok(surviving)
    }

    fn free_capacity_for(&self, _: StateId) {}
}

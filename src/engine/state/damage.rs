//! Reads stored rows, and finds the slots whose local copy is damaged.
//!
//! A corrupt row may have held a block or a monthly quota, so a cluster node neither skips nor
//! replaces it. It marks the slot as damaged, which fails every further read of the slot's rows.
//! The controller then gives up the copy (R5), and installing another one clears the mark.

use ratelimit_core::types::{AtomicSlotSet, Slot, StateId};

use crate::storage::recovery::IdGap;
use crate::storage::store::{ScanOutcome, StateRow, Store, StoreError};
use crate::table::codec::{CodecError, decode_row};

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

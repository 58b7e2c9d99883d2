//! Collects the rows that a checkpoint must write.

use ratelimit_core::types::StateId;

use super::codec::Row;
use super::evictor::EVICTION_SCAN_CELLS;
use super::record_map::{StateFlags, StateRecord};
use super::stripe::MAX_ROWS_PER_LOCK;
use super::stripes::{STRIPE_COUNT, Stripes};

/// Cells to save when one key needs capacity. More than an eviction scans, so that the next keys
/// find a victim too.
const SAVE_NEAR_CELLS: usize = 8 * EVICTION_SCAN_CELLS;

/// A checkpoint's progress through the table.
#[derive(Debug, Default)]
pub(crate) struct CheckpointCursor {
    next_stripe: usize,
    /// The remaining unsaved keys of the previous stripe, in descending order.
    pending: Vec<StateId>,
}

impl CheckpointCursor {
    /// Appends the next batch of unsaved rows. Returns `false` at the end of the table.
    ///
    /// Rows come in id order, which makes inserting them into the store cheaper.
    pub(super) fn collect_next(&mut self, stripes: &Stripes, rows: &mut Vec<Row>) -> bool {
        while self.pending.is_empty() {
            if self.next_stripe == STRIPE_COUNT {
                return false;
            }
            let mut stripe = stripes.lock_index(self.next_stripe);
            self.pending = unsaved_ids(stripe.records().iter());
            let quarantines = stripe.quarantine_mut().take_unsaved();
            drop(stripe);
            self.pending.sort_unstable_by(|a, b| b.cmp(a));
            self.next_stripe += 1;
            if !quarantines.is_empty() {
                rows.extend(quarantines);
                return true;
            }
        }
        let batch_start = self.pending.len().saturating_sub(MAX_ROWS_PER_LOCK);
        let batch = self.pending.drain(batch_start..).rev();
        let mut stripe = stripes.lock_index(self.next_stripe - 1);
        rows.extend(batch.filter_map(|id| stripe.begin_saving(id)));
        true
    }
}

/// Appends the unsaved rows near the home cell of `id`.
pub(super) fn collect_near(stripes: &Stripes, id: StateId, rows: &mut Vec<Row>) {
    let mut stripe = stripes.lock(id.slot());
    let ids = unsaved_ids(stripe.records().near(id, SAVE_NEAR_CELLS));
    rows.extend(ids.into_iter().filter_map(|id| stripe.begin_saving(id)));
}

fn unsaved_ids<'a>(records: impl Iterator<Item = &'a StateRecord>) -> Vec<StateId> {
    records
        .filter(|record| record.flags.intersects(StateFlags::UNSAVED))
        .map(|record| record.id)
        .collect()
}

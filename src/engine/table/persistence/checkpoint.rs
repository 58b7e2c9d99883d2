//! Collects the rows that a checkpoint must write.

use ratelimit_core::types::StateId;

use crate::table::Table;
use crate::table::codec::Row;
use crate::table::evictor::EVICTION_SCAN_CELLS;
use crate::table::stripe::MAX_ROWS_PER_LOCK;
use crate::table::stripe::slot_states::STRIPE_COUNT;

/// Cells to save when one key needs capacity. More than an eviction scans, so that the next keys
/// find a victim too.
const SAVE_NEAR_CELLS: usize = 8 * EVICTION_SCAN_CELLS;

/// A checkpoint's progress through the stripes' queues of unsaved keys.
///
/// The cursor holds no keys itself. So it can be dropped at any point, and several can run at once.
#[derive(Debug, Default)]
pub(crate) struct CheckpointCursor {
    stripe_index: usize,
    /// How many more ids to take from that stripe's queue, or `None` before the cursor has seen it.
    /// Keys that are queued after that are left for the next checkpoint, so that this one ends.
    remaining: Option<usize>,
}

impl CheckpointCursor {
    /// Appends the next batch of unsaved rows, which may be empty. Returns `false` at the end of the
    /// table. Their states cannot be evicted until [`mark_saved`] is called.
    pub(crate) fn collect_next(&mut self, table: &Table, rows: &mut Vec<Row>) -> bool {
        if self.stripe_index == STRIPE_COUNT {
            return false;
        }
        let mut stripe = table.stripes().lock_index(self.stripe_index);
        let remaining = self
            .remaining
            .get_or_insert_with(|| stripe.unsaved().queue_len());

        if *remaining > 0 {
            let batch_len = MAX_ROWS_PER_LOCK.min(*remaining);
            stripe.begin_saving_oldest(batch_len, rows);
            *remaining -= batch_len;
        } else {
            rows.extend(stripe.quarantine_mut().take_unsaved());
            rows.extend(stripe.system_rows_mut().take_unsaved());
            self.stripe_index += 1;
            self.remaining = None;
        }
        true
    }
}

/// Appends the unsaved rows of the states that could be evicted in favour of `id`.
pub(crate) fn collect_near(table: &Table, id: StateId, rows: &mut Vec<Row>) {
    let mut stripe = table.stripes().lock(id.slot());
    let nearby = stripe.records().near(id, SAVE_NEAR_CELLS);
    let ids: Vec<StateId> = nearby.map(|record| record.id).collect();
    rows.extend(ids.into_iter().filter_map(|id| stripe.begin_saving(id)));
}

/// Records that collected rows are now in the store.
pub(crate) fn mark_saved(table: &Table, rows: &[Row]) {
    for &(id, _) in rows {
        table.stripes().lock(id.slot()).finish_saving(id);
    }
}

//! Drops expired states, with an effort that follows their number, and not the size of the table.
//!
//! As in Redis (`activeExpireCycle`), the sweep visits a fixed number of keys, and goes on for as
//! long as more than a tenth of those that it visits have expired. A table of monthly quotas thus
//! costs almost nothing, and a flood of short-lived keys is dropped as fast as it arrives.

use ratelimit_core::types::{SlotTime, StateId};

use super::Table;
use super::cursor::{TableCursor, ends_stripe};

/// Each state that is dropped earns the sweep this many more visits.
const VISITS_PER_DROP: u64 = 10;

/// The same in a nearly full table, where expired states would push live ones out.
const VISITS_PER_DROP_IF_NEARLY_FULL: u64 = 100;

/// How much one call of [`Sweep::advance`] does. It counts keys and not time, so that simulations
/// are repeatable.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SweepBudget {
    /// The keys to visit if none has expired.
    pub(crate) visits: u64,
    /// The sweep pauses once it has dropped this many states.
    pub(crate) drops: u64,
}

/// The sweep's position in the table.
#[derive(Debug, Default)]
pub(crate) struct Sweep {
    cursor: TableCursor,
    last_layer_end: SlotTime,
}

impl Sweep {
    pub(crate) fn is_between_laps(&self) -> bool {
        self.cursor.is_at_start()
    }

    /// The latest end of a block or a temporary override that the sweep has passed, by the node's
    /// clock.
    pub(crate) const fn last_layer_end(&self) -> SlotTime {
        self.last_layer_end
    }

    /// Sweeps until the budget is spent or the lap ends. Returns the number of states dropped.
    pub(crate) fn advance(&mut self, table: &Table, now: SlotTime, budget: SweepBudget) -> u64 {
        let evictor = table.evictor();
        let visits_per_drop = if evictor.is_nearly_full() {
            VISITS_PER_DROP_IF_NEARLY_FULL
        } else {
            VISITS_PER_DROP
        };
        let mut visited = 0;
        let mut dropped = 0;
        loop {
            self.cursor.step(table.stripes(), now, |stripe, hashes| {
                let mut expired = Vec::<StateId>::new();
                let mut marked = Vec::<StateId>::new();
                for record in stripe.records().range(hashes) {
                    visited += 1;
                    if let Some(ms) = stripe.layer_ended_ms_ago(record) {
                        self.last_layer_end = self.last_layer_end.max(now.minus_ms(ms));
                    }
                    if evictor.can_drop(stripe, record) {
                        expired.push(record.id);
                    } else if stripe.has_only_expired_marker(record.id) {
                        marked.push(record.id);
                    }
                }
                // A reset or a change of windows leaves a marker, which is larger than most states.
                for id in marked {
                    stripe.take_reservations(id);
                }
                for id in expired {
                    stripe.remove(id);
                    dropped += 1;
                }
                if ends_stripe(hashes) {
                    stripe.shrink_if_sparse();
                }
            });

            let max_visits = budget.visits.saturating_add(visits_per_drop * dropped);
            if visited >= max_visits || dropped >= budget.drops || self.is_between_laps() {
                break;
            }
        }
        evictor.refresh_has_evicted();
        dropped
    }
}

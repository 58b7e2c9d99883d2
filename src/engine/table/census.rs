//! Counts the live keys of each policy in the slots that this node serves, in memory and on disk.
//!
//! It also drops the expired states that it meets. Only a key without a state counts as new, so one
//! that was neither counted nor dropped could come back beyond its policy's `max_keys`.

use std::collections::BTreeMap;

use ratelimit_core::types::{Slot, SlotTime, StateId};

use super::Table;
use super::codec::is_live_at;
use super::cursor::{TableCursor, ends_stripe};
use super::persistence::row_store::RowStore;
use super::stripe::MAX_ROWS_PER_LOCK;
use super::stripes::{StripeGuard, Stripes, slots_in_stripe};

/// A count in progress. Keys that are created, evicted or reloaded meanwhile may be missed or
/// counted twice.
#[derive(Debug, Default)]
pub(crate) struct Census {
    cursor: TableCursor,
    /// The slots of the last stripe whose evicted keys have yet to be counted.
    unread: Vec<UnreadRows>,
    /// By [policy tag](ratelimit_core::types::policy_tag).
    keys: BTreeMap<u32, u64>,
}

#[derive(Debug, Clone, Copy)]
struct UnreadRows {
    slot: Slot,
    after: Option<StateId>,
}

impl Census {
    /// Continues counting over about `max_visits` keys. Once it is complete, returns the number of
    /// keys by policy tag and starts over. Blocks on the store if keys are evicted.
    pub(crate) fn advance<S: RowStore>(
        &mut self,
        table: &Table,
        node_now: SlotTime,
        store: &S,
        max_visits: u64,
    ) -> Option<BTreeMap<u32, u64>> {
        let mut visits = 0;
        while visits < max_visits {
            visits += match self.unread.pop() {
                Some(unread) => self.count_evicted(table.stripes(), store, unread),
                None => self.count_in_memory(table, node_now),
            };
            if self.cursor.is_at_start() && self.unread.is_empty() {
                return Some(std::mem::take(&mut self.keys));
            }
        }
        None
    }

    /// Takes one step of the cursor. Returns the number of records visited.
    fn count_in_memory(&mut self, table: &Table, node_now: SlotTime) -> u64 {
        self.cursor
            .step(table.stripes(), node_now, |stripe, hashes| {
                let mut visits = 0;
                let mut expired = Vec::new();
                for record in stripe.records().range(hashes) {
                    visits += 1;
                    if !stripe.slots().is_served(record.id.slot()) {
                        continue;
                    }
                    if !stripe.has_expired(record) {
                        *self.keys.entry(record.id.policy_tag()).or_default() += 1;
                    } else if table.evictor().can_drop(stripe, record) {
                        expired.push(record.id);
                    }
                }
                for id in expired {
                    stripe.remove(id);
                }

                if ends_stripe(hashes) {
                    self.unread = slots_in_stripe(stripe.index())
                        .filter(|&slot| stripe.slots().is_served(slot) && stripe.has_evicted(slot))
                        .map(|slot| UnreadRows { slot, after: None })
                        .collect();
                }
                visits
            })
    }

    /// Reads one page, and returns its number of rows. Rows that cannot be read are not counted.
    fn count_evicted<S: RowStore>(
        &mut self,
        stripes: &Stripes,
        store: &S,
        unread: UnreadRows,
    ) -> u64 {
        let slot = unread.slot;
        let page = store.rows(slot, unread.after).unwrap_or_default();
        if let Some(&(last, _)) = page.last() {
            let after = Some(last);
            self.unread.push(UnreadRows { slot, after });
        }

        for rows in page.chunks(MAX_ROWS_PER_LOCK) {
            let stripe = stripes.lock(slot);
            for (id, row) in rows {
                let is_key = !id.is_system() && *id != StateId::first_in_slot(slot);
                let is_evicted_key = is_key && !stripe.records().contains(*id);
                if is_evicted_key && is_live_at(row, stripe.slot_time(slot)) {
                    *self.keys.entry(id.policy_tag()).or_default() += 1;
                }
            }
            StripeGuard::unlock_fair(stripe);
        }
        page.len() as u64
    }
}

//! Looks at every key of a policy, in memory and on disk, until it finds one.

use ratelimit_algorithm::KeyState;
use ratelimit_core::types::{Slot, SlotSet, SlotTime};

use super::Table;
use super::codec::decode_row;
use super::cursor::{TableCursor, ends_stripe};
use super::persistence::row_store::RowStore;
use super::stripes::{slots_in_stripe, stripe_of};

/// A search for a key that `is_match` at its slot's time.
#[derive(Debug)]
pub(crate) struct KeySearch<'a, S, F> {
    table: &'a Table,
    store: &'a S,
    policy_tag: u32,
    is_match: F,
    visits: usize,
}

impl<'a, S: RowStore, F: Fn(&KeyState, SlotTime) -> bool> KeySearch<'a, S, F> {
    pub(crate) const fn new(table: &'a Table, store: &'a S, policy_tag: u32, is_match: F) -> Self {
        Self {
            table,
            store,
            policy_tag,
            is_match,
            visits: 0,
        }
    }

    /// The number of keys, of any policy, that it has looked at.
    pub(crate) const fn visits(&self) -> usize {
        self.visits
    }

    /// Searches the served slots of the stripe that has `slot`. Returns them if none has a match,
    /// and otherwise `None`. Blocks on the store if keys are evicted.
    pub(crate) fn rule_out_stripe(
        &mut self,
        slot: Slot,
        node_now: SlotTime,
    ) -> Result<Option<SlotSet>, S::Error> {
        let is_served = |slot: &Slot| self.table.slots().is_served(*slot);
        let served: SlotSet = slots_in_stripe(stripe_of(slot)).filter(is_served).collect();

        // Memory comes first, so that a key that is evicted meanwhile is not missed.
        if self.is_in_memory(stripe_of(slot), &served, node_now) {
            return Ok(None);
        }
        for slot in served.iter() {
            if self.is_in_store(slot)? {
                return Ok(None);
            }
        }
        // A slot that has moved away may have taken its keys along.
        let slots = self.table.slots();
        Ok(Some(
            served
                .iter()
                .filter(|&slot| slots.is_served(slot))
                .collect(),
        ))
    }

    fn is_in_memory(&mut self, stripe_index: usize, served: &SlotSet, node_now: SlotTime) -> bool {
        let mut cursor = TableCursor::at_stripe(stripe_index);
        loop {
            let (is_found, is_last) =
                cursor.step(self.table.stripes(), node_now, |stripe, hashes| {
                    let is_found = stripe.records().range(hashes).any(|record| {
                        let slot = record.id.slot();
                        self.visits += 1;
                        record.id.policy_tag() == self.policy_tag
                            && served.contains(slot)
                            && (self.is_match)(&record.state, stripe.slot_time(slot))
                    });
                    (is_found, ends_stripe(hashes))
                });
            if is_found || is_last {
                return is_found;
            }
        }
    }

    fn is_in_store(&mut self, slot: Slot) -> Result<bool, S::Error> {
        if !self.table.stripes().lock(slot).has_evicted(slot) {
            return Ok(false);
        }
        let mut after = None;
        loop {
            let page = self.store.rows(slot, after)?;
            let Some(&(last, _)) = page.last() else {
                return Ok(false);
            };
            after = Some(last);
            self.visits += page.len();

            for (id, row) in page
                .iter()
                .filter(|(id, _)| id.policy_tag() == self.policy_tag)
            {
                let Ok(stored) = decode_row(*id, row) else {
                    continue;
                };
                let stripe = self.table.stripes().lock(slot);
                let state = stripe
                    .records()
                    .get(*id)
                    .map_or(&stored.key, |it| &it.state);
                if (self.is_match)(state, stripe.slot_time(slot)) {
                    return Ok(true);
                }
            }
        }
    }
}

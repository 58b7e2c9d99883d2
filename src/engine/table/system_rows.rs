//! Rows that belong to the cluster itself instead of a key.
//!
//! They are committed, replicated, checkpointed and handed off with [`Slot::SYSTEM`]. But they are
//! kept apart from the key states, so they are never evicted, expired, quarantined or counted. The
//! table does not interpret their values.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use ratelimit_core::policy::Durability;
use ratelimit_core::types::{Epoch, Slot, StateId};

use super::Table;
use super::codec::{Row, system_row};
use crate::response::CommitBarrier;

/// The maximum size of a system row's value.
pub const MAX_SYSTEM_VALUE_BYTES: usize = 32 << 10;

/// Reads and writes the system rows of a [`Table`], by their [number](StateId::system).
#[derive(Debug, Clone, Copy)]
pub struct SystemRows<'a> {
    table: &'a Table,
}

impl<'a> SystemRows<'a> {
    pub(super) const fn new(table: &'a Table) -> Self {
        Self { table }
    }

    /// The epoch at which this node serves the rows, if it does.
    pub fn served_epoch(self) -> Option<Epoch> {
        let stripe = self.table.stripes().lock(Slot::SYSTEM);
        let slots = stripe.slots();
        let epoch = slots.position(Slot::SYSTEM).epoch;
        slots.is_served(Slot::SYSTEM).then_some(epoch)
    }

    /// Whether the slot has lost synced data, and no operator has acknowledged that.
    pub fn may_have_lost_writes(self) -> bool {
        self.table.quarantines().has_lost_overrides(Slot::SYSTEM)
    }

    /// A row's latest value, which may not be committed. Empty if there is none.
    pub fn get(self, number: u32) -> Vec<u8> {
        let stripe = self.table.stripes().lock(Slot::SYSTEM);
        let value = stripe.system_rows().values.get(&StateId::system(number));
        value.cloned().unwrap_or_default()
    }

    /// Writes rows in one commit, and returns the barrier at which a quorum has synced them.
    /// Returns `None`, and writes nothing, unless the slot is served at `epoch`.
    ///
    /// # Panics
    /// If a value exceeds [`MAX_SYSTEM_VALUE_BYTES`].
    pub fn put(self, epoch: Epoch, rows: &[(u32, &[u8])]) -> Option<CommitBarrier> {
        let slot = Slot::SYSTEM;
        let mut stripe = self.table.stripes().lock(slot);
        if !stripe.slots().is_served(slot) || stripe.slots().position(slot).epoch != epoch {
            return None;
        }

        for &(number, value) in rows {
            assert!(
                value.len() <= MAX_SYSTEM_VALUE_BYTES,
                "row {number} is too large"
            );
            stripe.commit_system_row(StateId::system(number), value.to_vec());
        }
        Some(CommitBarrier {
            commit: self.table.commits().register_change(stripe.index()),
            durability: Durability::Fsync,
            slot,
            fails_open: false,
        })
    }
}

/// One stripe's system rows.
#[derive(Debug, Default)]
pub(super) struct SystemRowMap {
    values: BTreeMap<StateId, Vec<u8>>,
    /// The rows that the next checkpoint must write.
    unsaved: BTreeSet<StateId>,
}

impl SystemRowMap {
    pub(super) fn get(&self, id: StateId) -> Option<&[u8]> {
        self.values.get(&id).map(Vec::as_slice)
    }

    /// Inserts a value that the store already has.
    pub(super) fn load(&mut self, id: StateId, value: Vec<u8>) {
        self.values.insert(id, value);
    }

    pub(super) fn set(&mut self, id: StateId, value: Vec<u8>) {
        self.values.insert(id, value);
        self.unsaved.insert(id);
    }

    pub(super) fn retain(&mut self, keep: impl Fn(StateId) -> bool) {
        self.values.retain(|&id, _| keep(id));
        self.unsaved.retain(|&id| keep(id));
    }

    /// The rows that have changed since the last call.
    pub(super) fn take_unsaved(&mut self) -> Vec<Row> {
        let ids = std::mem::take(&mut self.unsaved).into_iter();
        ids.map(|id| (id, system_row(id, &self.values[&id])))
            .collect()
    }

    /// The row with the lowest id above `after`.
    pub(super) fn row_after(&self, after: StateId) -> Option<Row> {
        let mut later = self
            .values
            .range((Bound::Excluded(after), Bound::Unbounded));
        later.next().map(|(&id, value)| (id, system_row(id, value)))
    }
}

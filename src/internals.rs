//! Doors for benches and the simulator to what users never see. Not stable, and not documented.

use std::sync::Arc;

use crate::algorithm::KeyState;
use crate::algorithm::layout::{LayoutId, WindowLayout};
use crate::algorithm::reservation::Reservations;
use crate::policy::{Limit, Limits};
pub use crate::sim::{Coverage, Outcome, Plan, Violation, mutations};
use crate::table;
use crate::table::codec::{decode_row, encode_row};
use crate::table::slot_clocks::SlotClocks;
use crate::table::{KeyQuery, Table, TableCapacity};
use crate::types::{Epoch, NodeId, Slot, SlotTime, StateId};

/// The name under which the rows of [`encode`] are written.
const ID: StateId = StateId(7);

/// The row of a state that was counted under `limits`.
pub fn encode(state: &KeyState, limits: &Limits) -> Vec<u8> {
    encode_row(
        ID,
        state,
        &WindowLayout::from_limits(limits),
        &Reservations::default(),
    )
}

/// Number of buckets in a row of [`encode`]; 0 if it cannot be read.
pub fn decode(row: &[u8]) -> usize {
    decode_row(ID, row).map_or(0, |decoded| decoded.buckets.all().len())
}

/// A table with a journal behind it that forgets everything.
#[derive(Debug)]
pub struct CommitBench {
    table: Table,
    limits: Limits,
    shape: LayoutId,
    record: Vec<u8>,
}

impl CommitBench {
    /// An empty table in which every key has this limit.
    pub fn new(limit: Limit) -> Self {
        let capacity = TableCapacity {
            max_keys: u64::MAX,
            max_bytes: u64::MAX,
            can_evict: false,
        };
        let limits = Limits::from(limit);
        let clocks = Arc::new(SlotClocks::default());
        let table = Table::new(capacity, 1, NodeId(1), clocks);
        for slot in Slot::all() {
            table.load_without_manifest(slot);
            table.serve_standalone(slot, Epoch::ZERO);
        }
        // The first shape of a table is always named.
        let shape = table
            .layouts
            .intern(WindowLayout::from_limits(&limits))
            .unwrap_or(LayoutId::FIRST);
        Self {
            table,
            limits,
            shape,
            record: Vec::new(),
        }
    }

    /// Checks the key of this hash at `now`; whether it was granted.
    pub fn check(&self, hash: u128, now: SlotTime) -> bool {
        let asked = KeyQuery {
            id: StateId(hash),
            limits: &self.limits,
            layout: self.shape,
            cost: 1,
            journaled: true,
            absent_at: None,
        };
        matches!(self.table.check(now, &asked), table::CheckOutcome::Decided { verdict, .. } if verdict.granted)
    }

    /// Commits all that has changed; bytes of the commit record.
    pub fn commit(&mut self, now: SlotTime) -> usize {
        self.record.clear();
        self.table.take_commit(now, &mut self.record);
        self.record.len()
    }
}

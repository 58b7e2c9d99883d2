//! Exposes internals to the benchmarks. Not a stable API.

use std::sync::Arc;

use ratelimit_algorithm::KeyState;
use ratelimit_algorithm::reservation::Reservations;
use ratelimit_core::policy::{Limit, Limits, Policy};
use ratelimit_core::types::{Epoch, NodeId, Slot, SlotTime, StateId};

use crate::table::codec::{decode_row, encode_row};
use crate::table::slot_clocks::SlotClocks;
use crate::table::{KeyQuery, Table, TableCapacity, Tenure};

/// An arbitrary state id for the benchmark rows.
const ID: StateId = StateId(7);

/// Encodes the row of a state.
pub fn encode(state: &KeyState) -> Vec<u8> {
    encode_row(ID, state, &Reservations::default())
}

/// Decodes a row from [`encode`].
pub fn decode(row: &[u8]) -> KeyState {
    decode_row(ID, row).expect("a valid row").key
}

/// A table whose commit records are discarded.
#[derive(Debug)]
pub struct CommitBench {
    table: Table,
    policy: Policy,
    record: Vec<u8>,
}

impl CommitBench {
    /// Creates an empty table in which every key has `limit`.
    pub fn new(limit: Limit) -> Self {
        let capacity = TableCapacity {
            max_keys: u64::MAX,
            max_bytes: u64::MAX,
            has_store: false,
        };
        let limits = Limits::from(limit);
        let clocks = Arc::new(SlotClocks::default());
        let table = Table::new(capacity, 1, NodeId(1), clocks);
        for slot in Slot::all() {
            table.slots().load_without_manifest(slot);
            table.slots().serve_standalone(slot, Epoch::ZERO, Tenure(0));
        }
        Self {
            table,
            policy: Policy::new(limits),
            record: Vec::new(),
        }
    }

    /// Checks the key with this hash. Returns whether it was granted.
    pub fn check(&self, hash: u128, now: SlotTime) -> bool {
        let query = KeyQuery {
            id: StateId(hash),
            name: ratelimit_algorithm::KeyNameRef::default(),
            policy: &self.policy,
            limits: &self.policy.limits,
            budget: &crate::table::KeyBudget::new(),
            held_tolerance: &crate::table::HeldTolerance::new(),
            cost: 1,
            journaled: true,
            is_inline: false,
            trial_started_ms: None,
            absent_at: None,
        };
        let outcome = self.table.check(now, &query);
        outcome.is_ok_and(|decided| decided.verdict.granted)
    }

    /// Takes a commit and returns the size of its record in bytes.
    pub fn commit(&mut self, now: SlotTime) -> usize {
        self.record.clear();
        self.table.commits().take(now, &mut self.record);
        self.record.len()
    }
}

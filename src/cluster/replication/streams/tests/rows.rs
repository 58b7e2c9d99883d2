//! Compares the contents of engines, row by row.

use std::collections::BTreeMap;

use crate::engine::Engine;
use crate::table::FuzzySnapshot;
use crate::table::codec::Row;
use crate::table::staging::StagedSnapshot;
use crate::types::Slot;

/// All rows that an engine holds in memory, by slot.
pub(crate) fn rows_of(engine: &Engine) -> BTreeMap<Slot, Vec<Row>> {
    let mut snapshot = FuzzySnapshot::new(Slot::all().collect());
    let mut rows = Vec::new();
    let stored = engine.slots().stored_rows();
    while engine
        .table()
        .export_fuzzy(&mut snapshot, stored, &mut rows)
        .unwrap()
    {}
    let mut staged = BTreeMap::new();
    for (id, row) in rows {
        let staging = staged.entry(id.slot());
        let staging = staging.or_insert_with(|| StagedSnapshot::new(id.slot(), 1 << 30));
        staging.insert(id, row).unwrap();
    }
    let finish = |(slot, staging): (Slot, StagedSnapshot)| {
        let clock = engine.table().slot_now(slot, engine.now());
        (
            slot,
            staging
                .finish_fuzzy(clock, snapshot.row_count(slot))
                .unwrap(),
        )
    };
    staged.into_iter().map(finish).collect()
}

/// Asserts that both engines have the same rows and positions in every slot.
pub(crate) fn assert_same(owner: &Engine, replica: &Engine) {
    for slot in Slot::all() {
        assert_eq!(owner.table().position(slot), replica.table().position(slot));
    }
    assert_eq!(rows_of(owner), rows_of(replica));
}

//! A layout's id is reused once nothing refers to it, and not before.

use std::collections::BTreeSet;

use super::harness::{TestNode, capacity, limits, ms, query, state_id};
use crate::algorithm::KeyState;
use crate::algorithm::layout::{LayoutId, LayoutRegistry, WindowLayout};
use crate::algorithm::reservation::Reservations;
use crate::table::codec::encode_row;
use crate::table::{KeyQuery, ReloadOutcome};
use crate::types::SlotTime;

fn layout(window_ms: u64) -> WindowLayout {
    WindowLayout::from_limits(&limits(&format!("5/{window_ms}ms")))
}

#[test]
fn ids_of_unused_layouts_are_released() {
    let TestNode { table, limits, .. } = TestNode::standalone(limits("5/s"), capacity(100));
    let query = KeyQuery {
        journaled: false,
        ..query(&table, &limits, state_id(1))
    };
    table.check(SlotTime::ZERO, &query);
    // Registers inline layouts until that fails, and returns how many it took.
    let fill = |first_ms: u64| {
        let registered = |&ms: &u64| table.layouts.intern_inline(layout(ms)).is_ok();
        (first_ms..first_ms + 10_000).take_while(registered).count()
    };
    let available = fill(10_000);
    assert_eq!(fill(20_000), 0);
    table.release_unused_layouts();
    assert_eq!(fill(20_000), available);
    assert_eq!(table.layouts.get(query.layout), layout(1000));

    assert_eq!(table.sweep(ms(5000)), 1);
    table.release_unused_layouts();
    assert_eq!(fill(30_000), available + 1);
}

#[test]
fn a_layout_interned_during_a_release_keeps_its_id() {
    let registry = LayoutRegistry::default();
    let intern = |window_ms| registry.intern(layout(window_ms)).unwrap();
    let ids: Vec<LayoutId> = (1000..5000).map(intern).collect();
    // The state that receives the id may be in a stripe that has already been scanned.
    registry.release(std::iter::once_with(|| {
        intern(1000);
        Vec::new()
    }));
    let reused: BTreeSet<LayoutId> = (10_000..13_999).map(intern).collect();
    assert!(reused.iter().eq(&ids[1..]));
    assert_eq!(intern(1000), ids[0]);
}

#[test]
fn an_expired_row_does_not_register_its_layout() {
    let TestNode { table, limits, .. } = TestNode::standalone(limits("5/s"), capacity(100));
    let mut state = KeyState::new();
    state.count(&limits, 1, SlotTime::ZERO);
    let (id, now) = (state_id(1), ms(1001));
    let row = encode_row(id, &state, &layout(1000), &Reservations::new());
    assert_eq!(table.load_row(id, &row, now), Ok(()));
    assert_eq!(
        table.reload_state(id, Some(&row), 0, now),
        Ok(ReloadOutcome::Absent)
    );
    assert_eq!(table.layouts.intern(layout(7)), Ok(LayoutId::default()));
}

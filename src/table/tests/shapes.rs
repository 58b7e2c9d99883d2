//! A shape's number is given to another one when nothing goes by it any more, and not before.

use std::collections::BTreeSet;

use super::following::roomy;
use super::*;
use crate::algorithm::layout::LayoutRegistry;
use crate::table::codec::encode_row;

/// The shape of a limit with this window.
fn shape(window_ms: u64) -> WindowLayout {
    WindowLayout::from_limits(&Limits::from(Limit::from_millis(5, window_ms).unwrap()))
}

#[test]
fn windows_that_no_state_has_any_more_make_room_for_new_ones() {
    let capacity = TableCapacity {
        max_keys: 100,
        max_bytes: u64::MAX,
        can_evict: true,
    };
    let table = open_table(capacity, 1, 1);
    let limits = Limits::from(Limit::from_millis(5, 1000).unwrap());
    let asked = KeyQuery {
        id: state_id(1),
        limits: &limits,
        layout: table
            .layouts
            .intern(WindowLayout::from_limits(&limits))
            .unwrap(),
        cost: 1,
        journaled: false,
        absent_at: None,
    };
    table.check(SlotTime::ZERO, &asked);
    // How many new windows requests can bring along.
    let fill = |from: u64| {
        let refused =
            (from..from + 10_000).find(|ms| table.layouts.intern_inline(shape(*ms)).is_err());
        refused.unwrap() - from
    };
    let room = fill(10_000);
    assert_eq!(fill(20_000), 0);
    table.release_unused_layouts();
    assert_eq!(fill(20_000), room);
    assert_eq!(table.layouts.get(asked.layout), shape(1000));
    assert_eq!(table.sweep(SlotTime::from_ms(5000)), 1);
    table.release_unused_layouts();
    assert_eq!(fill(30_000), room + 1);
}

#[test]
fn a_shape_that_is_asked_for_while_states_are_looked_at_keeps_its_number() {
    let shapes = LayoutRegistry::default();
    let id = |window_ms| shapes.intern(shape(window_ms)).unwrap();
    let before: Vec<LayoutId> = (1000..5000).map(id).collect();
    // The state that gets it may be in a stripe that was looked at before.
    shapes.release(std::iter::once_with(|| {
        id(1000);
        Vec::new()
    }));
    let others: BTreeSet<LayoutId> = before[1..].iter().copied().collect();
    let reused: BTreeSet<LayoutId> = (10_000..13_999).map(id).collect();
    assert!(reused == others);
    assert_eq!(id(1000), before[0]);
}

#[test]
fn a_row_that_has_expired_takes_no_number() {
    let table = open_table(roomy(100), 1, 1);
    let limits = Limits::from(Limit::from_millis(5, 1000).unwrap());
    let mut state = KeyState::new();
    state.count(&limits, 1, SlotTime::ZERO);
    let (id, now) = (state_id(1), SlotTime::from_ms(1001));
    let row = encode_row(
        id,
        &state,
        &WindowLayout::from_limits(&limits),
        &Reservations::default(),
    );
    assert_eq!(table.load_row(id, &row, now), Ok(()));
    assert_eq!(
        table.reload_state(id, Some(&row), 0, now),
        Ok(ReloadOutcome::Absent)
    );
    assert_eq!(table.layouts.intern(shape(7)), Ok(LayoutId::FIRST));
}

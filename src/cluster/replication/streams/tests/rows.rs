//! Compares the contents of engines, row by row.

use crate::engine::Engine;
pub(crate) use crate::engine::test_util::rows_of;
use crate::types::Slot;

/// Asserts that both engines have the same rows and positions in every slot.
pub(crate) fn assert_same(owner: &Engine, replica: &Engine) {
    for slot in Slot::all() {
        assert_eq!(owner.table().position(slot), replica.table().position(slot));
    }
    assert_eq!(rows_of(owner), rows_of(replica));
}

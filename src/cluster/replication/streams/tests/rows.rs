//! Compares the contents of engines, row by row.

use ratelimit_core::types::Slot;
use ratelimit_engine::Engine;
pub(crate) use ratelimit_engine::test_util::rows_of;

/// Asserts that both engines have the same rows and positions in every slot.
pub(crate) fn assert_same(owner: &Engine, replica: &Engine) {
    for slot in Slot::all() {
        assert_eq!(
            owner.table().slots().position(slot),
            replica.table().slots().position(slot)
        );
    }
    assert_eq!(rows_of(owner), rows_of(replica));
}

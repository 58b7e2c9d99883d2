//! Counts the records that a thread reads, so that tests can bound work without timing it.

use std::cell::RefCell;

thread_local! {
    static VISITS: RefCell<Visits> = RefCell::default();
}

/// A visit is a lookup in a stripe's map, or one record of an iteration over it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Visits {
    pub(crate) total: u64,
    pub(crate) most_under_one_lock: u64,
    pub(crate) locks: u64,
    under_current_lock: u64,
}

pub(crate) fn count(work: impl FnOnce()) -> Visits {
    VISITS.take();
    work();
    VISITS.take()
}

pub(super) fn on_lock() {
    VISITS.with_borrow_mut(|visits| {
        visits.locks += 1;
        visits.under_current_lock = 0;
    });
}

pub(super) fn on_visit() {
    VISITS.with_borrow_mut(|visits| {
        visits.total += 1;
        visits.under_current_lock += 1;
        visits.most_under_one_lock = visits.most_under_one_lock.max(visits.under_current_lock);
    });
}

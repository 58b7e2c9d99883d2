//! True time, which only the simulator can read.

use std::cell::Cell;

/// Milliseconds since the start of the run, or a span of them.
pub(super) type Millis = u64;

pub(super) const SECOND: Millis = 1000;

/// When the year 2030 begins in UTC, and with it a period of every calendar quota. Random faults
/// start before this time and end after it.
pub(super) const MIDNIGHT: Millis = 10 * SECOND;

thread_local! {
    static NOW: Cell<Millis> = const { Cell::new(0) };
}

pub(super) fn now() -> Millis {
    NOW.get()
}

pub(super) fn tick() {
    NOW.set(now() + 1);
}

pub(super) async fn sleep(span: Millis) {
    tokio::time::sleep(std::time::Duration::from_millis(span)).await;
}

//! True time, which only the simulator can read.

use std::cell::Cell;

/// Milliseconds since the start of the run, or a span of them.
pub(crate) type Millis = u64;

pub(crate) const SECOND: Millis = 1000;

/// When the year 2030 begins in UTC, and with it a period of every calendar quota. Random faults
/// start before this time and end after it.
pub(crate) const MIDNIGHT: Millis = 10 * SECOND;

thread_local! {
    static NOW: Cell<Millis> = const { Cell::new(0) };
}

pub(crate) fn now() -> Millis {
    NOW.get()
}

pub(crate) fn tick() {
    NOW.set(now() + 1);
}

pub(crate) async fn sleep(span: Millis) {
    tokio::time::sleep(std::time::Duration::from_millis(span)).await;
}

//! True time, which only the simulator can read.

use std::cell::Cell;

/// Milliseconds since the start of the run, or a span of them.
pub(super) type Millis = u64;

pub(super) const SECOND: Millis = 1000;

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

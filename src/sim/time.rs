//! True time, which only the simulator can read.

use std::cell::Cell;

/// Milliseconds since the start of the run, or a span of them.
pub(crate) type Millis = u64;

pub(crate) const SECOND: Millis = 1000;

/// When the year 2030 begins in UTC, and with it a period of every calendar quota. Random faults
/// start before this time and end after it.
pub(crate) const MIDNIGHT: Millis = 10 * SECOND;

/// Far more often than all machines together read their clocks in one millisecond, even in a flood.
const MAX_READS_PER_TICK: u32 = 10_000_000;

thread_local! {
    static NOW: Cell<Millis> = const { Cell::new(0) };
    static READS_THIS_TICK: Cell<u32> = const { Cell::new(0) };
}

pub(crate) fn now() -> Millis {
    NOW.get()
}

pub(crate) fn tick() {
    NOW.set(now() + 1);
    READS_THIS_TICK.set(0);
}

/// Counts that a machine has read its clock.
///
/// # Panics
/// If a task spins while it waits for a deadline. That would block a real worker until the deadline.
/// Here, time advances only when all tasks have yielded, so the run would never end.
pub(crate) fn record_read() {
    let reads = READS_THIS_TICK.get() + 1;
    READS_THIS_TICK.set(reads % MAX_READS_PER_TICK);
    assert!(
        reads < MAX_READS_PER_TICK,
        "a task spins without yielding; to find it, replay the seed in a debugger"
    );
}

pub(crate) async fn sleep(span: Millis) {
    tokio::time::sleep(std::time::Duration::from_millis(span)).await;
}

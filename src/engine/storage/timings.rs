//! Latency histograms of commits, writes and syncs.
//!
//! Timing a commit costs about 0.1 µs, against 10 µs or more for the commit itself.

use std::cell::Cell;
use std::fmt;
use std::time::Duration;

use ratelimit_core::telemetry::{Histogram, HistogramSnapshot};
use ratelimit_core::types::MonoTime;

thread_local! {
    static TIME_IN_WRITES: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// For how long the calling thread has been blocked in the writes of commits so far.
///
/// A write blocks only the thread that leads its commit. The other threads go on deciding checks.
pub fn time_in_writes() -> Duration {
    TIME_IN_WRITES.get()
}

/// Reads the monotonic clock.
pub(crate) type ClockFn = fn() -> MonoTime;

/// The committer's latency histograms, and the clock that it measures them with.
pub(crate) struct CommitTimings {
    clock: ClockFn,
    commits: Histogram,
    writes: Histogram,
    syncs: Histogram,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TimedOp {
    Commit,
    Write,
    Sync,
}

impl CommitTimings {
    pub(super) fn new(clock: ClockFn) -> Self {
        Self {
            clock,
            commits: Histogram::default(),
            writes: Histogram::default(),
            syncs: Histogram::default(),
        }
    }

    pub(super) fn now(&self) -> MonoTime {
        (self.clock)()
    }

    /// Records an operation that began at `started` and has just finished. Returns the current
    /// time.
    pub(super) fn record(&self, op: TimedOp, started: MonoTime) -> MonoTime {
        let histogram = match op {
            TimedOp::Commit => &self.commits,
            TimedOp::Write => &self.writes,
            TimedOp::Sync => &self.syncs,
        };
        let now = self.now();
        let duration = now.since(started);
        histogram.record(duration);
        if op == TimedOp::Write {
            TIME_IN_WRITES.set(time_in_writes() + duration);
        }
        now
    }

    /// The latency of whole commits: collecting the changes and writing them.
    pub(crate) fn commits(&self) -> HistogramSnapshot {
        self.commits.snapshot()
    }

    /// The latency of writing one record.
    pub(crate) fn writes(&self) -> HistogramSnapshot {
        self.writes.snapshot()
    }

    /// The latency of syncs.
    pub(crate) fn syncs(&self) -> HistogramSnapshot {
        self.syncs.snapshot()
    }
}

impl fmt::Debug for CommitTimings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommitTimings").finish_non_exhaustive()
    }
}

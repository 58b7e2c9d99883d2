//! How busy the node is. The server measures that, and those who must tell a busy node from a broken
//! one read it here.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use ratelimit_core::types::MonoTime;

/// A node still counts as overloaded for this long afterwards, because the checks that it has
/// admitted may still time out.
const MEMORY: Duration = Duration::from_secs(1);

/// The recent load on all workers.
#[derive(Debug, Default)]
pub struct LoadMeter {
    offered: AtomicUsize,
    overloaded_until_ns: AtomicU64,
}

impl LoadMeter {
    /// Counts checks that have arrived, whether they were decided, forwarded or refused.
    pub fn record_offered(&self, checks: usize) {
        self.offered.fetch_add(checks, Ordering::Relaxed);
    }

    /// Returns the checks that have arrived since the previous call.
    pub fn take_offered(&self) -> usize {
        self.offered.swap(0, Ordering::Relaxed)
    }

    /// Records that a worker has refused checks because it could not finish them in time.
    pub fn record_shedding(&self, now: MonoTime) {
        let until = now.plus(MEMORY);
        self.overloaded_until_ns
            .store(until.as_ns(), Ordering::Relaxed);
    }

    /// Whether a worker has shed checks within the last second.
    pub fn is_overloaded(&self, now: MonoTime) -> bool {
        now.as_ns() < self.overloaded_until_ns.load(Ordering::Relaxed)
    }
}

//! How busy the node is. The server measures that, and those who must tell a busy node from a broken
//! one read it here.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use ratelimit_core::api::DEFAULT_TIMEOUT;
use ratelimit_core::types::MonoTime;

/// A node still counts as overloaded for this long afterwards, because the checks that it has
/// admitted may still time out.
const MEMORY: Duration = Duration::from_secs(1);

/// For this much longer, an overload still explains silence. Streams that it has broken need a moment
/// to reconnect.
const RECOVERY: Duration = DEFAULT_TIMEOUT.saturating_sub(MEMORY);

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

    /// Whether a peer or a disk that does not answer is evidence of an outage.
    ///
    /// It is not for three seconds after a worker has shed checks. The node may just be too busy to
    /// hear the answer, and its peers probably have the same flood. If it failed open, whoever sends
    /// that flood could switch a limit off.
    pub fn trusts_silence(&self, now: MonoTime) -> bool {
        match self.overloaded_until_ns.load(Ordering::Relaxed) {
            0 => true,
            until => now >= MonoTime::from_ns(until).plus(RECOVERY),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_is_evidence_again_three_seconds_after_the_last_refusal() {
        let at = |ms: u64| MonoTime::from_ns(ms * 1_000_000);
        let load = LoadMeter::default();
        assert!(load.trusts_silence(at(0)));
        load.record_shedding(at(5000));
        let trusted = [5000, 7999, 8000].map(|ms| load.trusts_silence(at(ms)));
        assert_eq!(trusted, [false, false, true]);
    }
}

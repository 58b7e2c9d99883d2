//! What Envoy asks that no policy decides, for logs and metrics.

use std::sync::atomic::{AtomicU64, Ordering};

/// Counted since the process began.
#[derive(Debug, Default)]
pub(crate) struct EnvoyCounters {
    /// Requests of domains that are not known.
    pub(crate) unknown_domains: Count,
    /// Descriptors that no rule of their domain is there for.
    pub(crate) unmatched: Count,
    /// Descriptors that are blocked.
    pub(crate) blocked: Count,
}

/// A number that only grows.
#[derive(Debug, Default)]
pub(crate) struct Count(AtomicU64);

impl Count {
    /// Counts one more, and says whether to log it: the first, the second, the fourth, and so on.
    pub(super) fn add(&self) -> bool {
        let before = self.0.fetch_add(1, Ordering::Relaxed);
        before.wrapping_add(1).is_power_of_two()
    }

    /// How many there were.
    pub(crate) fn total(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

//! Tells whether this node has clearly more work than its peers, as the owner of a hot key does.

use ratelimit_core::types::MonoTime;

/// An even spread of keys leaves nodes within this share of each other.
const MARGIN_PERCENT: u64 = 25;

/// Workers report their checks in lumps, so a smaller difference in the rates means nothing.
const MARGIN_CHECKS_PER_SECOND: u64 = 100;

#[derive(Debug, Default)]
pub(super) struct Workload {
    /// A moving average.
    checks_per_second: u64,
    recorded_at: MonoTime,
}

impl Workload {
    pub(super) const fn checks_per_second(&self) -> u64 {
        self.checks_per_second
    }

    /// Records the `checks` since the previous call.
    pub(super) fn record(&mut self, checks: usize, now: MonoTime) {
        let elapsed_ms = now.since(self.recorded_at).as_millis().max(1);
        let rate = u64::try_from(checks as u128 * 1000 / elapsed_ms).unwrap_or(u64::MAX);
        self.checks_per_second = self.checks_per_second.midpoint(rate);
        self.recorded_at = now;
    }

    /// Whether this node's rate is clearly above the mean of `peer_rates`.
    pub(super) fn exceeds(&self, peer_rates: &[u64]) -> bool {
        let total = peer_rates.iter().copied().fold(0, u64::saturating_add);
        total
            .checked_div(peer_rates.len() as u64)
            .is_some_and(|mean| {
                let margin = mean / 100 * MARGIN_PERCENT + MARGIN_CHECKS_PER_SECOND;
                self.checks_per_second.saturating_sub(mean) > margin
            })
    }
}

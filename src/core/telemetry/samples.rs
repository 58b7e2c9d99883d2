//! A sliding window of yes-or-no measurements.

/// The latest [`Samples::CAPACITY`] results of a repeated test, such as whether a ping was lost.
///
/// Unlike an average of durations, a count of bad results is not dominated by one long pause.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Samples {
    /// One bit per result, set if it was bad. The lowest bit is the newest.
    bad: u128,
    len: u32,
}

impl Samples {
    pub const CAPACITY: u32 = u128::BITS;

    pub fn push(&mut self, is_bad: bool) {
        self.bad = (self.bad << 1) | u128::from(is_bad);
        self.len = Self::CAPACITY.min(self.len + 1);
    }

    /// Whether there have been at least `count` results.
    pub const fn has_at_least(self, count: u32) -> bool {
        self.len >= count
    }

    /// The share of bad results among the latest `count`. Missing results count as good.
    pub fn percent_bad(self, count: u32) -> u8 {
        let count = count.clamp(1, Self::CAPACITY);
        let latest = self.bad << (Self::CAPACITY - count);
        u8::try_from(latest.count_ones() * 100 / count).unwrap_or(100)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_results_count() {
        let mut samples = Samples::default();
        (0..32).for_each(|_| samples.push(true));
        assert!(samples.has_at_least(32) && !samples.has_at_least(33));
        assert_eq!(samples.percent_bad(64), 50);

        (0..64).for_each(|_| samples.push(false));
        assert_eq!(samples.percent_bad(64), 0);
        assert_eq!(samples.percent_bad(Samples::CAPACITY), 25);
    }
}

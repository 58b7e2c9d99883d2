//! Exponential backoff. It only computes delays, so code without a clock can use it too.

use std::time::Duration;

/// The first delay of [`Backoff::up_to`]. It is short, so that a restarted node is found quickly.
const DEFAULT_INITIAL_DELAY: Duration = Duration::from_millis(50);

/// A delay that doubles with each consecutive failure, up to a maximum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backoff {
    initial_delay: Duration,
    max_delay: Duration,
    failures: u32,
}

impl Backoff {
    /// Creates a backoff that grows from `initial_delay` to `max_delay`.
    pub const fn new(initial_delay: Duration, max_delay: Duration) -> Self {
        Self {
            initial_delay,
            max_delay,
            failures: 0,
        }
    }

    /// Creates a backoff that grows from 50 ms to `max_delay`.
    pub const fn up_to(max_delay: Duration) -> Self {
        Self::new(DEFAULT_INITIAL_DELAY, max_delay)
    }

    /// Returns the delay after this many consecutive failures, for a caller that counts them
    /// itself. Both 0 and 1 give the initial delay.
    pub fn delay_after(&self, failures: u32) -> Duration {
        let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
        let delay = self.initial_delay.saturating_mul(factor);
        delay.min(self.max_delay)
    }

    /// Counts a failure, and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.delay_after(self.failures)
    }

    /// Returns 10 % to 100 % of [`Self::next_delay`], so that those who have failed together do not
    /// retry together. The caller draws `random` from 0 to 1.
    pub fn next_jittered_delay(&mut self, random: f64) -> Duration {
        shorten(self.next_delay(), random)
    }

    /// Starts again from the initial delay. Call this after a success.
    pub const fn reset(&mut self) {
        self.failures = 0;
    }
}

fn shorten(delay: Duration, jitter: f64) -> Duration {
    delay.mul_f64(jitter.clamp(0.1, 1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum_until_reset() {
        let mut backoff = Backoff::up_to(Duration::from_secs(2));
        let delays = [(); 8].map(|()| backoff.next_delay().as_millis());
        assert_eq!(delays, [50, 100, 200, 400, 800, 1600, 2000, 2000]);
        backoff.reset();
        assert_eq!(backoff.next_delay(), DEFAULT_INITIAL_DELAY);
    }

    #[test]
    fn any_number_of_failures_gives_a_delay_within_the_bounds() {
        let backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        let delays = [0, 1, 2, 33, u32::MAX].map(|n| backoff.delay_after(n).as_secs());
        assert_eq!(delays, [1, 1, 2, 5, 5]);
    }

    #[test]
    fn jitter_shortens_a_delay_but_never_to_zero() {
        for (jitter, ms) in [(0.0, 5), (0.1, 5), (0.5, 25), (1.0, 50)] {
            let delay = shorten(DEFAULT_INITIAL_DELAY, jitter);
            assert_eq!(delay.as_millis(), ms, "jitter {jitter}");
        }
    }
}

//! How long to wait before the next attempt to connect: doubling, bounded, and a random part of that, so
//! that all who have lost a node do not come back to it at once.

use std::time::Duration;

/// Upper bound of the first wait: a node that was just restarted is found again quickly.
const INITIAL_DELAY: Duration = Duration::from_millis(50);

/// The waits between failed attempts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Backoff {
    bound: Duration,
    max_delay: Duration,
}

impl Backoff {
    /// Waits that grow up to this bound.
    pub(crate) const fn up_to(wait_max: Duration) -> Self {
        Self {
            bound: INITIAL_DELAY,
            max_delay: wait_max,
        }
    }

    /// The next wait: a random part of the bound, but at least a tenth, so that a wait is never nothing.
    pub(crate) fn next_delay(&mut self) -> Duration {
        self.wait(rand::random())
    }

    fn wait(&mut self, share: f64) -> Duration {
        let bound = self.bound;
        self.bound = bound.saturating_mul(2).min(self.max_delay);
        bound.mul_f64(share.clamp(0.1, 1.0))
    }

    /// A connection has worked: the next wait is a first one again.
    pub(crate) const fn reset(&mut self) {
        self.bound = INITIAL_DELAY;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_the_bound_and_start_over_after_success() {
        let mut backoff = Backoff::up_to(Duration::from_secs(2));
        let waits = [(); 8].map(|()| backoff.wait(1.0).as_millis());
        assert_eq!(waits, [50, 100, 200, 400, 800, 1600, 2000, 2000]);
        backoff.reset();
        assert_eq!(backoff.wait(1.0), INITIAL_DELAY);
    }

    #[test]
    fn jitter_spreads_a_wait_but_never_makes_it_nothing() {
        for (share, ms) in [(0.0, 5), (0.1, 5), (0.5, 25), (1.0, 50)] {
            let wait = Backoff::up_to(Duration::from_secs(1)).wait(share);
            assert_eq!(wait.as_millis(), ms, "share {share}");
        }
    }
}

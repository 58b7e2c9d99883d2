//! Exponential backoff with jitter, so that clients do not all reconnect to a node at once.

use std::time::Duration;

/// The ceiling of the first delay. It is short, so that a restarted node is found quickly.
const INITIAL_DELAY: Duration = Duration::from_millis(50);

/// Produces the delays between failed connection attempts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backoff {
    ceiling: Duration,
    max_delay: Duration,
}

impl Backoff {
    /// Creates a backoff whose ceiling grows to `max_delay`.
    pub const fn up_to(max_delay: Duration) -> Self {
        Self {
            ceiling: INITIAL_DELAY,
            max_delay,
        }
    }

    /// Returns a random delay between 10 % and 100 % of the ceiling, and doubles the ceiling.
    pub fn next_delay(&mut self) -> Duration {
        self.next_delay_with(rand::random())
    }

    fn next_delay_with(&mut self, jitter: f64) -> Duration {
        let delay = self.ceiling.mul_f64(jitter.clamp(0.1, 1.0));
        self.ceiling = self.max_delay.min(self.ceiling * 2);
        delay
    }

    /// Starts again from the initial delay. Call this after a successful connection.
    pub const fn reset(&mut self) {
        self.ceiling = INITIAL_DELAY;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum_until_reset() {
        let mut backoff = Backoff::up_to(Duration::from_secs(2));
        let delays = [(); 8].map(|()| backoff.next_delay_with(1.0).as_millis());
        assert_eq!(delays, [50, 100, 200, 400, 800, 1600, 2000, 2000]);
        backoff.reset();
        assert_eq!(backoff.next_delay_with(1.0), INITIAL_DELAY);
    }

    #[test]
    fn jitter_shortens_a_delay_but_never_to_zero() {
        for (jitter, ms) in [(0.0, 5), (0.1, 5), (0.5, 25), (1.0, 50)] {
            let delay = Backoff::up_to(Duration::from_secs(1)).next_delay_with(jitter);
            assert_eq!(delay.as_millis(), ms, "jitter {jitter}");
        }
    }
}

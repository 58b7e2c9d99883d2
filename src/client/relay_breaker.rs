//! A circuit breaker that judges a relay by the checks that go through it.
//!
//! A relay only saves a round trip, so a sender can do without it. It does not matter why a check
//! was slow: either link may lose packets, or the relay may be short of CPU. A lost check counts as
//! slow too.
//!
//! After a slow check, the sender goes to the owner for a while. It then tries the relay with one
//! request at a time, so that few callers notice if it is still slow.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ratelimit_core::api::Stopwatch;
use ratelimit_core::types::Backoff;

/// For how long a relay is avoided. The first time is short, since the owner may have been at fault.
const OPEN_TIMES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// This many quick trials in a row close the breaker. A lossy link passes a few by chance.
const TRIALS: u32 = 20;

/// Allows for syncs and scheduling, which delay a check on any path.
const SLOW_MARGIN: Duration = Duration::from_millis(50);

/// Tells one sender whether to use one relay for one owner.
///
/// If owners shared it, the checks for the others would close it while the link to one is still bad.
#[derive(Debug)]
pub struct RelayBreaker {
    clock: Stopwatch,
    circuit: Mutex<Circuit>,
}

impl Default for RelayBreaker {
    fn default() -> Self {
        Self {
            clock: Stopwatch::start(),
            circuit: Mutex::default(),
        }
    }
}

impl RelayBreaker {
    /// Whether a check with this `timeout` should go through the relay.
    pub fn allows(&self, timeout: Duration) -> bool {
        let now = self.clock.now();
        self.circuit.lock().allows(now, timeout)
    }

    /// Starts to time a request for an owner that is `round_trip` away from the sender.
    pub fn time(self: &Arc<Self>, round_trip: Duration, timeout: Duration) -> RelayTimer {
        let now = self.clock.now();
        RelayTimer {
            breaker: Arc::clone(self),
            attempt: self.circuit.lock().begin(now, round_trip, timeout),
        }
    }
}

/// Times a relayed request until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct RelayTimer {
    breaker: Arc<RelayBreaker>,
    attempt: Attempt,
}

impl RelayTimer {
    /// Ends a request whose response was lost. It counts as slow, however soon that became known.
    pub fn record_loss(mut self) {
        self.attempt.is_lost = true;
    }
}

impl Drop for RelayTimer {
    fn drop(&mut self) {
        let now = self.breaker.clock.now();
        self.breaker.circuit.lock().end(now, self.attempt);
    }
}

#[derive(Debug, Clone, Copy)]
struct Attempt {
    sent_at: Duration,
    /// What a grant takes without the relay: a round trip to the owner, and its own to a replica.
    direct_time: Duration,
    timeout: Duration,
    is_lost: bool,
}

impl Attempt {
    /// Whether going to the owner would have been quicker, by enough to matter. With an owner that
    /// is 2 ms away, that is after 58 ms, or after 10 ms if the timeout is 20 ms.
    fn is_slow(self, now: Duration) -> bool {
        let far_longer = 2 * self.direct_time + SLOW_MARGIN;
        let max_time = (self.timeout / 2).clamp(self.direct_time, far_longer);
        self.is_lost || now.saturating_sub(self.sent_at) > max_time
    }
}

#[derive(Debug, Default)]
struct Circuit {
    in_flight: usize,
    state: State,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Closed,
    Open {
        /// When the trials begin.
        until: Duration,
        failures: u32,
        quick_trials: u32,
        /// The [`Attempt::direct_time`] of the last slow request. A check with a shorter timeout
        /// cannot finish without the relay, so it still uses it.
        direct_time: Duration,
    },
}

impl Circuit {
    fn allows(&self, now: Duration, timeout: Duration) -> bool {
        match self.state {
            State::Closed => true,
            State::Open { direct_time, .. } if timeout < direct_time => true,
            State::Open { until, .. } => now >= until && self.in_flight == 0,
        }
    }

    fn begin(&mut self, now: Duration, round_trip: Duration, timeout: Duration) -> Attempt {
        self.in_flight += 1;
        Attempt {
            sent_at: now,
            direct_time: 2 * round_trip,
            timeout,
            is_lost: false,
        }
    }

    fn end(&mut self, now: Duration, attempt: Attempt) {
        self.in_flight -= 1;
        let is_slow = attempt.is_slow(now);
        let open = |failures| State::Open {
            until: now + OPEN_TIMES.delay_after(failures),
            failures,
            quick_trials: 0,
            direct_time: attempt.direct_time,
        };
        match &mut self.state {
            State::Closed if is_slow => self.state = open(1),
            State::Closed => {}
            // One stall delays many requests, and counts once.
            State::Open { until, .. } if attempt.sent_at < *until => {}
            State::Open { failures, .. } if is_slow => {
                self.state = open(failures.saturating_add(1));
            }
            State::Open { quick_trials, .. } => {
                *quick_trials += 1;
                if *quick_trials == TRIALS {
                    self.state = State::Closed;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ROUND_TRIP: Duration = ms(2);
    const TIMEOUT: Duration = ms(3000);

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn a_relay_is_avoided_only_if_the_owner_would_do_better() {
        for (round_trip, timeout, taken, is_allowed) in [
            (2, 3000, 58, true),
            (2, 3000, 59, false),
            (2, 20, 11, false),
            (150, 3000, 300, true),
            (40, 100, 60, true),
            (40, 60, 90, true),
        ] {
            let mut circuit = Circuit::default();
            let attempt = circuit.begin(ms(0), ms(round_trip), ms(timeout));
            circuit.end(ms(taken), attempt);
            let actual = circuit.allows(ms(taken), ms(timeout));
            assert_eq!(actual, is_allowed, "{attempt:?} took {taken} ms");
        }
    }

    #[test]
    fn a_relay_that_stays_slow_is_tried_less_and_less_often() {
        let mut circuit = Circuit::default();
        let mut tried_at = Vec::new();
        for second in 0..200 {
            let now = Duration::from_secs(second);
            if circuit.allows(now, TIMEOUT) {
                tried_at.push(second);
                for attempt in [(); 3].map(|()| circuit.begin(now, ROUND_TRIP, TIMEOUT)) {
                    circuit.end(now + ms(1000), attempt);
                }
            }
        }
        assert_eq!(tried_at, [0, 2, 5, 10, 19, 36, 69, 130, 191]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_relay_that_loses_a_check_at_once_is_avoided() {
        let breaker = Arc::new(RelayBreaker::default());
        breaker.time(ROUND_TRIP, TIMEOUT).record_loss();
        assert!(!breaker.allows(TIMEOUT));
    }

    proptest! {
        #[test]
        fn in_any_order_a_slow_relay_gets_single_trials_and_recovers(
            steps in prop::collection::vec((prop_oneof![0..20_u64, 0..3000_u64], 0..6_usize), 0..200)
        ) {
            let mut circuit = Circuit::default();
            let mut now = Duration::ZERO;
            let mut in_flight: Vec<Attempt> = Vec::new();
            let mut quick_in_a_row = TRIALS;
            for (pause, index) in steps {
                now += ms(pause);
                if index < in_flight.len() {
                    let attempt = in_flight.remove(index);
                    circuit.end(now, attempt);
                    quick_in_a_row = if attempt.is_slow(now) { 0 } else { quick_in_a_row + 1 };
                } else if circuit.allows(now, TIMEOUT) {
                    prop_assert!(quick_in_a_row >= TRIALS || in_flight.is_empty());
                    in_flight.push(circuit.begin(now, ROUND_TRIP, TIMEOUT));
                }
            }

            for attempt in in_flight {
                circuit.end(now, attempt);
            }
            now += OPEN_TIMES.delay_after(u32::MAX);
            for _ in 0..TRIALS {
                prop_assert!(circuit.allows(now, TIMEOUT));
                let attempt = circuit.begin(now, ROUND_TRIP, TIMEOUT);
                circuit.end(now, attempt);
            }
            prop_assert!(matches!(circuit.state, State::Closed));
        }
    }
}

//! How far away a node is, by the round-trip times of its connection.
//!
//! The latency of checks would mislead, since it depends on the key's owner and on the decision. So
//! the samples are the pings of the failure detector, which a node echoes at once.

use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::time::Duration;

use ratelimit_core::types::Backoff;

/// The fastest of this many pings counts, which leaves out most queueing.
const SAMPLES: usize = 5;

/// The intervals between the further pings of an idle connection. A busy one is pinged anyway.
const IDLE_INTERVALS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Round trips take about 0.2 ms within a zone, and often 1 ms or more between zones. The SDKs use
/// the same factor and margin.
const NEAR_FACTOR: f64 = 1.5;
const NEAR_MARGIN_US: f64 = 250.0;

/// The round-trip times to a node. An `Option` of it fits one atomic word.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(align(8))]
pub(crate) struct Distance {
    /// The shortest one ever, which is that of the network alone.
    shortest_us: NonZeroU32,
    /// The shortest of the latest pings, which is longer if the node or the client is slow.
    recent_us: NonZeroU32,
}

impl Distance {
    pub(crate) fn new(shortest: Duration, recent: Duration) -> Self {
        let micros = |time: Duration| {
            let micros = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
            NonZeroU32::new(micros).unwrap_or(NonZeroU32::MIN)
        };
        Self {
            shortest_us: micros(shortest),
            recent_us: micros(recent),
        }
    }

    /// The round-trip time of the network alone.
    pub(crate) fn shortest(self) -> Duration {
        Duration::from_micros(self.shortest_us.get().into())
    }

    /// Combines what two connections to the same node have measured.
    pub(crate) fn min(self, other: Self) -> Self {
        Self {
            shortest_us: self.shortest_us.min(other.shortest_us),
            recent_us: self.recent_us.min(other.recent_us),
        }
    }

    /// Whether this node now responds clearly faster than `other` has ever done.
    ///
    /// Comparing with the best time of `other` means that load never makes it look far away. If
    /// both nodes are 0.1 ms away, and `other` takes 5 ms because it is busy, going through this
    /// one would only add to the load.
    pub(crate) fn is_clearly_nearer_than(self, other: Self) -> bool {
        let near_limit_us = NEAR_FACTOR * f64::from(self.recent_us.get()) + NEAR_MARGIN_US;
        f64::from(other.shortest_us.get()) > near_limit_us
    }
}

/// The latest pings of one connection, and the time of the next.
#[derive(Debug)]
pub(super) struct DistanceSamples {
    latest: VecDeque<Duration>,
    next_at: Duration,
    intervals: Backoff,
}

impl DistanceSamples {
    pub(super) const fn new() -> Self {
        Self {
            latest: VecDeque::new(),
            next_at: Duration::ZERO,
            intervals: IDLE_INTERVALS,
        }
    }

    /// Whether to ping even if no request is outstanding.
    pub(super) fn is_due(&self, now: Duration) -> bool {
        now >= self.next_at
    }

    /// Records how long an echo has taken. Returns the shortest of the latest times, once there are
    /// enough of them.
    pub(super) fn record(&mut self, now: Duration, round_trip: Duration) -> Option<Duration> {
        if self.latest.len() == SAMPLES {
            self.latest.pop_front();
        }
        self.latest.push_back(round_trip);
        if self.latest.len() < SAMPLES {
            return None;
        }

        if self.is_due(now) {
            self.next_at = now + self.intervals.next_delay();
        }
        self.latest.iter().copied().min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_nearer_only_by_a_clear_margin_and_while_it_responds_quickly() {
        let distance = |(shortest, recent)| {
            Distance::new(
                Duration::from_micros(shortest),
                Duration::from_micros(recent),
            )
        };
        for (replica, owner, is_nearer) in [
            ((200, 200), (1000, 1000), true),
            ((200, 200), (551, 551), true),
            ((200, 200), (550, 550), false),
            ((20, 20), (200, 200), false),
            // Both are in other zones.
            ((8000, 8000), (11_000, 11_000), false),
            // The owner is busy.
            ((100, 100), (100, 5000), false),
            // The replica is slow.
            ((200, 900), (1000, 1000), false),
        ] {
            let actual = distance(replica).is_clearly_nearer_than(distance(owner));
            assert_eq!(actual, is_nearer, "{replica:?} and {owner:?}");
        }
    }

    #[test]
    fn the_fastest_of_the_latest_five_pings_counts() {
        let mut samples = DistanceSamples::new();
        let record = |ms| {
            let recent = samples.record(Duration::ZERO, Duration::from_millis(ms));
            recent.map_or(0, |time| time.as_millis())
        };
        let recent = [9, 1, 9, 9, 9, 9, 9, 2].map(record);
        assert_eq!(recent, [0, 0, 0, 0, 1, 1, 9, 2]);
    }

    #[test]
    fn an_idle_connection_ends_up_with_one_ping_a_minute() {
        let mut samples = DistanceSamples::new();
        let mut pinged_at = Vec::new();
        for second in 0..200 {
            let now = Duration::from_secs(second);
            if samples.is_due(now) {
                samples.record(now, Duration::ZERO);
                pinged_at.push(second);
            }
        }
        assert_eq!(pinged_at, [0, 1, 2, 3, 4, 5, 7, 11, 19, 35, 67, 127, 187]);
    }
}

//! How late a node is with its own work.
//!
//! A node that is short of CPU reads its peers' replies late, and its peers often have the same
//! quota and the same load. If it took that for their failure, the failover would add work to nodes
//! that already have too much. So a late node stretches the timeouts of its failure detectors by a
//! *local health multiplier* (Dadgar, Phillips and Currey, "Lifeguard: Local Health Awareness for
//! More Accurate Failure Detection", DSN-W 2018).
//!
//! Lifeguard infers lateness from missed replies. Here a timer measures it, so that a dead peer
//! does not slow down its own failover.

use std::time::Duration;

use parking_lot::Mutex;

use super::samples::Samples;

/// A timer is late from this delay on. A busy machine delays one by a few milliseconds, whereas an
/// exhausted cgroup quota stops the process for most of its 100 ms period.
const MIN_LATE_DELAY: Duration = Duration::from_millis(30);

/// A long delay counts once for each interval that it spans, but at most this often. So a single
/// pause of the process, however long, does not raise the multiplier.
const MAX_SAMPLES_PER_DELAY: u32 = 3;

/// The multiplier follows this many samples, which cover a little over three seconds.
const MULTIPLIER_SAMPLES: u32 = 64;

/// The multiplier grows by one for each such share of late samples.
const PERCENT_PER_STEP: u8 = 6;

/// As in Lifeguard. It bounds the delay of a failover among nodes that are all late.
const MAX_MULTIPLIER: u32 = 8;

/// The recent delays of a periodic timer. A node that has recorded none is on time.
#[derive(Debug, Default)]
pub struct Lateness(Mutex<Samples>);

impl Lateness {
    /// The interval of the timer.
    pub const INTERVAL: Duration = Duration::from_millis(50);

    /// Records that a sleep of [`Self::INTERVAL`] has taken `elapsed`.
    pub fn record(&self, elapsed: Duration) {
        let delay = elapsed.saturating_sub(Self::INTERVAL);
        let mut samples = self.0.lock();
        samples.push(delay >= MIN_LATE_DELAY);
        for intervals in 2..=MAX_SAMPLES_PER_DELAY {
            if delay >= Self::INTERVAL * intervals {
                samples.push(true);
            }
        }
    }

    /// The factor for the timeouts after which this node suspects a peer: 1 while it is on time,
    /// and at most 8.
    pub fn multiplier(&self) -> u32 {
        let steps = self.0.lock().percent_bad(MULTIPLIER_SAMPLES) / PERCENT_PER_STEP;
        MAX_MULTIPLIER.min(1 + u32::from(steps))
    }

    /// The share of the timers that were late, over the last 6 to 15 seconds.
    pub fn percent(&self) -> u8 {
        self.0.lock().percent_bad(Samples::CAPACITY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_delays_raise_the_multiplier_but_one_pause_does_not() {
        let lateness = Lateness::default();
        for (times, elapsed_ms, multiplier, percent) in [
            (128, 70, 1, 0),
            (1, 60_000, 1, 2),
            (1, 100, 2, 3),
            (4, 400, 5, 12),
            (128, 100, 8, 100),
            (64, 50, 1, 50),
        ] {
            (0..times).for_each(|_| lateness.record(Duration::from_millis(elapsed_ms)));
            let actual = (lateness.multiplier(), lateness.percent());
            assert_eq!(actual, (multiplier, percent), "{times} × {elapsed_ms} ms");
        }
    }
}

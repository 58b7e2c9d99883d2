//! Tells whether this node keeps stalling much more than its peers.
//!
//! A node is allowed to stall twice as much as its worst neighbour, plus a tenth of the time. Stalls
//! beyond that add up, and an unused allowance takes them off again (CUSUM: Page, "Continuous
//! Inspection Schemes", 1954). An *episode* lasts while that sum is positive, and the node is slow
//! if it keeps exceeding its allowance ten seconds into one.
//!
//! | with healthy peers, the node stalls | slow |
//! |---|---|
//! | for half of every 100 ms | after 10 s |
//! | for 1.5 s in every 4.5 | at the fourth stall |
//! | for 50 ms in every second | never |
//! | once, for a minute | never: a failover has dealt with that |

use std::time::Duration;

use ratelimit_core::protocol::member_status::UnfitReason;

use crate::vitals::Stalls;

/// The share of the time for which any node may stall.
const BASE_ALLOWANCE_PERCENT: u32 = 10;

/// An episode of this length is no passing burst of work.
const MIN_EPISODE: Duration = Duration::from_secs(10);

/// How often the allowance must be exceeded in an episode. Two or three stalls can be bad luck.
const MIN_SLOW_SAMPLES: u32 = 4;

/// Bounds the sum, so that an episode ends at most 20 s after the last stall.
const MAX_EXCESS: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct SlownessDetector {
    /// A moving average of the share of the time for which this node has stalled.
    stall_percent: u8,
    /// The sum of the stalls beyond the allowance.
    excess: Duration,
    /// The running episode, without the sample that began it, which may be one long pause.
    episode: Stalls,
    /// How many samples of the episode have exceeded the allowance.
    slow_samples: u32,
    /// Whether the latest sample has exceeded the allowance.
    is_stalling: bool,
}

impl SlownessDetector {
    pub(super) const fn stall_percent(&self) -> u8 {
        self.stall_percent
    }

    /// `peer_percent` is the [`Self::stall_percent`] of the worst neighbour.
    pub(super) fn record(&mut self, sample: Stalls, peer_percent: u8) {
        let Some(percent) = sample.percent() else {
            return;
        };
        self.stall_percent = self.stall_percent.midpoint(percent);

        if self.is_in_episode() {
            self.episode += sample;
        } else {
            self.episode = Stalls::default();
            self.slow_samples = 0;
        }

        let allowance_percent = BASE_ALLOWANCE_PERCENT + 2 * u32::from(peer_percent);
        let allowance = sample.elapsed * allowance_percent / 100;
        let excess = (self.excess + sample.total()).saturating_sub(allowance);
        self.excess = excess.min(MAX_EXCESS);
        self.is_stalling = sample.total() > allowance;
        self.slow_samples += u32::from(self.is_stalling);
    }

    pub(super) const fn is_in_episode(&self) -> bool {
        !self.excess.is_zero()
    }

    pub(super) const fn end_episode(&mut self) {
        self.excess = Duration::ZERO;
        self.is_stalling = false;
    }

    /// The main cause of the stalls, if the node is slow.
    pub(super) fn diagnosis(&self) -> Option<UnfitReason> {
        let cause = if self.episode.disk > self.episode.cpu {
            UnfitReason::SlowDisk
        } else {
            UnfitReason::ShortOfCpu
        };
        let is_lasting =
            self.episode.elapsed >= MIN_EPISODE && self.slow_samples >= MIN_SLOW_SAMPLES;
        (self.is_stalling && is_lasting).then_some(cause)
    }
}

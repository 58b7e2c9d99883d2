//! Decides whether the wall clock can be trusted. Reads no clocks itself.
//!
//! **Steps.** The wall clock and the boot clock are slewed alike and both run during a suspend, so
//! the *offset* between them changes only when the wall clock steps. A clock that stays within `e`
//! of the true time can step by at most `2e`. If the offset is further than that from its
//! *baseline*, the clock is not trusted until it steps back or a majority confirms it.
//!
//! **Peers.** As in NTP's symmetric mode (RFC 5905), two nodes bound the difference between their
//! clocks from both sides. A delayed report widens the bounds but never moves them, so it cannot
//! cause a false alarm. The nodes measure their boot clocks, so a step invalidates no measurement.
//!
//! | this node's clock | result |
//! |---|---|
//! | agrees with a majority of the cluster, counting itself and at least one peer | trusted |
//! | is certainly more than `2e` from most of the connected peers | not trusted |
//! | neither | unchanged, so that losing its connections does not make a wrong clock trusted |

use std::collections::BTreeMap;

use ratelimit_core::protocol::admin::ClockHealth;
use ratelimit_core::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::clock::ClockReading;

/// Covers the rounding of the readings that go into one comparison.
const ROUNDING_MS: u64 = 10;

/// How fast the baseline follows the offset, so that the small steps with which some hosts correct
/// their drift do not add up.
const MAX_DRIFT_MS_PER_SECOND: u64 = 1;

/// A measurement with a longer round trip is too vague to confirm a clock.
const MAX_ROUND_TRIP_MS: i64 = 500;

/// A node's clock readings, sent to a peer. The order of fields is part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_field_names, reason = "the suffix is the unit")]
pub struct ClockReport {
    pub boot_ms: u64,
    /// The sender's wall clock minus its boot clock.
    pub offset_ms: i64,
    /// The sender's boot clock when it received the peer's last report, minus that report's
    /// `boot_ms`. `None` if there has been none on this connection.
    pub lag_ms: Option<i64>,
}

/// A peer's last report.
#[derive(Debug, Clone, Copy)]
struct PeerClock {
    report: ClockReport,
    /// See [`ClockReport::lag_ms`].
    lag_ms: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Vote {
    Agrees,
    Disagrees,
    Inconclusive,
}

impl PeerClock {
    /// Compares the peer's wall clock with this node's. `None` until both directions are measured.
    fn vote(&self, offset_ms: i64, tolerance_ms: u64) -> Option<Vote> {
        let peer_lag_ms = self.report.lag_ms?;
        // A lag is a report's travel time plus how far the receiver's boot clock is ahead of the
        // sender's. Travel times are never negative, so the two lags bound how far the peer is
        // ahead, one from below and one from above.
        let difference_ms = self.report.offset_ms.saturating_sub(offset_ms);
        let min_ahead_ms = difference_ms.saturating_sub(self.lag_ms);
        let max_ahead_ms = difference_ms.saturating_add(peer_lag_ms);

        // The skew is at least the distance of that range from zero. For example, a peer that is
        // between 30 and 50 ms behind is off by at least 30 ms.
        let min_behind_ms = max_ahead_ms.saturating_neg();
        let min_skew_ms = min_ahead_ms.max(min_behind_ms).max(0).unsigned_abs();
        let round_trip_ms = self.lag_ms.saturating_add(peer_lag_ms);
        Some(if min_skew_ms > tolerance_ms {
            Vote::Disagrees
        } else if round_trip_ms <= MAX_ROUND_TRIP_MS {
            Vote::Agrees
        } else {
            Vote::Inconclusive
        })
    }
}

/// The evidence about one node's wall clock.
#[derive(Debug)]
pub(super) struct ClockTrust {
    max_error_ms: u64,
    baseline_ms: i64,
    /// The boot clock at the last evaluation.
    evaluated_at_s: u64,
    is_skewed: bool,
    /// Whether the machine has rebooted, and nobody has confirmed its clock since.
    awaits_peers: bool,
    /// Whether a majority, or the operator, has confirmed the baseline.
    is_confirmed: bool,
    peer_count: usize,
    connected: BTreeMap<NodeId, PeerClock>,
}

impl ClockTrust {
    /// Starts by trusting the clock as it is `now`.
    pub(super) const fn new(max_error_ms: u64, now: ClockReading) -> Self {
        Self {
            max_error_ms,
            baseline_ms: now.offset_ms(),
            evaluated_at_s: now.boot_ms / 1000,
            is_skewed: false,
            awaits_peers: false,
            is_confirmed: false,
            peer_count: 0,
            connected: BTreeMap::new(),
        }
    }

    /// The offset against which steps are measured.
    pub(super) const fn baseline_ms(&self) -> i64 {
        self.baseline_ms
    }

    pub(super) const fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    /// Whether most peers have disagreed with the clock, and no majority has agreed since.
    pub(super) const fn is_skewed(&self) -> bool {
        self.is_skewed
    }

    /// Accepts the clock as it is `now`. Peers that disagree can still overrule that.
    pub(super) const fn confirm(&mut self, now: ClockReading) {
        self.baseline_ms = now.offset_ms();
        self.is_skewed = false;
        self.awaits_peers = false;
        self.is_confirmed = true;
    }

    /// Distrusts the clock until it is confirmed, or the node has no peers any more.
    pub(super) const fn await_peers(&mut self) {
        self.awaits_peers = true;
        self.peer_count = 1;
    }

    pub(super) const fn set_peer_count(&mut self, count: usize) {
        self.peer_count = count;
    }

    pub(super) fn report_for(&self, peer: NodeId, now: ClockReading) -> ClockReport {
        ClockReport {
            boot_ms: now.boot_ms,
            offset_ms: now.offset_ms(),
            lag_ms: self.connected.get(&peer).map(|peer| peer.lag_ms),
        }
    }

    pub(super) fn on_report(&mut self, peer: NodeId, report: ClockReport, now: ClockReading) {
        let lag_ms = now.boot_ms.wrapping_sub(report.boot_ms).cast_signed();
        self.connected.insert(peer, PeerClock { report, lag_ms });
    }

    /// Forgets the peer's clocks, because it may come back with another boot clock.
    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        self.connected.remove(&peer);
    }

    /// Weighs the evidence, and returns the clock's health.
    pub(super) fn evaluate(&mut self, now: ClockReading) -> ClockHealth {
        let offset_ms = now.offset_ms();
        let now_s = now.boot_ms / 1000;
        let elapsed_s = now_s.saturating_sub(self.evaluated_at_s);
        self.evaluated_at_s = now_s;

        let vote = |peer: &PeerClock| peer.vote(offset_ms, tolerance_ms(self.max_error_ms));
        let votes: Vec<_> = self.connected.values().filter_map(vote).collect();
        let count = |wanted| votes.iter().filter(|&&vote| vote == wanted).count();
        let agreeing = count(Vote::Agrees);
        let disagreeing = count(Vote::Disagrees);
        let cluster_size = self.peer_count.max(votes.len()) + 1;
        // Add this node's own vote.
        let has_majority = agreeing + 1 > cluster_size / 2;

        if has_majority && agreeing > 0 {
            self.confirm(now);
        } else if has_stepped(now, self.baseline_ms, self.max_error_ms) {
            // `is_skewed` is left alone, so that the clock is trusted again once it steps back.
            return ClockHealth::Stepped;
        } else {
            let drift_ms = elapsed_s * MAX_DRIFT_MS_PER_SECOND;
            self.baseline_ms = offset_ms.clamp(
                self.baseline_ms.saturating_sub_unsigned(drift_ms),
                self.baseline_ms.saturating_add_unsigned(drift_ms),
            );
        }

        if has_majority {
            self.is_skewed = false;
            self.awaits_peers = false;
        } else if disagreeing > votes.len() / 2 {
            self.is_confirmed = false;
            self.is_skewed = true;
        }
        if self.is_skewed || self.awaits_peers {
            ClockHealth::Skewed
        } else {
            ClockHealth::Ok
        }
    }
}

/// Whether the wall clock has stepped further than a clock within `max_error_ms` can.
pub(super) fn has_stepped(now: ClockReading, baseline_ms: i64, max_error_ms: u64) -> bool {
    now.offset_ms().abs_diff(baseline_ms) > tolerance_ms(max_error_ms)
}

/// How far apart two clocks can appear to be if both are within `max_error_ms` of the true time.
const fn tolerance_ms(max_error_ms: u64) -> u64 {
    max_error_ms.saturating_mul(2).saturating_add(ROUNDING_MS)
}

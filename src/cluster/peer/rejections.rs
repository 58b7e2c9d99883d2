//! What is counted and logged about peers that are refused.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::engine::clock;
use crate::telemetry::LogThrottle;

/// Why somebody was not let in, or was cut off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RejectionKind {
    /// No certificate of the cluster's authority, on one side or the other; a client's counts too.
    Handshake,
    /// A certificate whose role may not do this.
    Role,
    /// A node of another cluster, or of one with other slots.
    Cluster,
    /// No version in common.
    Version,
    /// A node that is not what it claims to be: removed, an old or second copy, another's
    /// certificate.
    Identity,
    /// What it sent cannot be read.
    Malformed,
    /// What it sent can be read and cannot be: it was not asked for, is not its to say, contradicts
    /// what is known, or does not add up.
    ProtocolViolation,
}

/// How often each was the reason since the process began.
#[derive(Debug, Default)]
pub(super) struct RejectionCounters([RejectionCounter; 7]);

#[derive(Debug, Default)]
struct RejectionCounter {
    count: AtomicU64,
    log_pace: Mutex<LogThrottle>,
}

impl RejectionCounters {
    /// Counts a refusal and logs it, unless one of its kind was logged a moment ago.
    pub(super) fn record(&self, why: RejectionKind, peer: &dyn std::fmt::Display, reason: &str) {
        let Some(kind) = self.0.get(why as usize) else {
            return;
        };
        kind.count.fetch_add(1, Ordering::Relaxed);
        let now = Duration::from_nanos(clock::mono_now().as_ns());
        let line = kind.log_pace.lock().check(now);
        if let Some(held_back) = line {
            tracing::warn!(from = %peer, ?why, reason, held_back, "what a peer sent was refused");
        }
    }

    /// Everybody who was not let in, or was cut off.
    pub(super) fn total(&self) -> u64 {
        let counts = self.0.iter().map(|kind| kind.count.load(Ordering::Relaxed));
        counts.fold(0, u64::saturating_add)
    }

    #[cfg(test)]
    pub(super) fn count(&self, why: RejectionKind) -> u64 {
        self.0[why as usize].count.load(Ordering::Relaxed)
    }
}

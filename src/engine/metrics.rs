//! How the checks of each policy were answered, for the metrics: counted once a batch, so that a
//! check costs no write of its own to memory that all threads share.

use std::sync::atomic::{AtomicU64, Ordering};

use super::policies::ActivePolicy;
use crate::protocol::client::{WireDecision, WireSource};
use crate::protocol::error::WireError;
use crate::server::{CheckResult, DegradedCounts, DegradedReason, PolicyMetrics};

/// What was counted of one policy, or of all that requests bring along, since the process began; it outlives
/// changes of the policy.
#[derive(Debug, Default)]
pub(crate) struct PolicyCounters {
    allowed: AtomicU64,
    denied: AtomicU64,
    shadow_denied: AtomicU64,
    degraded: AtomicU64,
    /// Let through and denied without the counts, in the order of [`DegradedReason::ALL`].
    without_counts: [[AtomicU64; 2]; DegradedReason::ALL.len()],
}

/// Some checks that their tally is not told of yet.
#[derive(Debug, Default)]
pub(crate) struct CounterBatch<'a> {
    tally: Option<&'a PolicyCounters>,
    allowed: u64,
    denied: u64,
    shadow_denied: u64,
    degraded: u64,
}

impl PolicyCounters {
    /// As the metrics tell it.
    pub(crate) fn figures(&self, policy: &str) -> PolicyMetrics {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        PolicyMetrics {
            policy: policy.to_owned(),
            allowed: load(&self.allowed),
            denied: load(&self.denied),
            shadow_denied: load(&self.shadow_denied),
            degraded: load(&self.degraded),
            degraded_by_reason: self.without_counts.each_ref().map(|[allowed, denied]| {
                DegradedCounts {
                    allowed: load(allowed),
                    denied: load(denied),
                }
            }),
        }
    }

    /// Counts one answer without the counts, which are not known for the lack of this.
    pub(crate) fn without_counts(&self, lack: DegradedReason, allowed: bool) {
        let place = DegradedReason::ALL.iter().position(|it| *it == lack);
        if let Some([let_through, denied]) = place.and_then(|at| self.without_counts.get(at)) {
            let counter = if allowed { let_through } else { denied };
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts one check that was answered without the counts.
    pub(crate) fn degraded(&self) {
        self.degraded.fetch_add(1, Ordering::Relaxed);
    }
}

impl<'a> CounterBatch<'a> {
    /// Counts one check of `policy`, unless it failed.
    #[inline]
    pub(crate) fn add(&mut self, policy: &'a ActivePolicy, answer: &CheckResult) {
        // Nearly all batches have one tally: they are of one policy, or of names that requests bring along.
        let tally = &*policy.counters;
        if !self.tally.is_some_and(|of| std::ptr::eq(of, tally)) {
            self.tell();
            self.tally = Some(tally);
        }
        let counter = match answer {
            Ok(WireDecision {
                source: WireSource::Degraded,
                ..
            }) => &mut self.degraded,
            Ok(WireDecision {
                shadow_denied: true,
                ..
            }) => &mut self.shadow_denied,
            Ok(WireDecision { allowed: true, .. }) => &mut self.allowed,
            Ok(WireDecision { .. }) | Err(WireError::CostAboveLimit { .. }) => &mut self.denied,
            Err(_) => return,
        };
        *counter = counter.saturating_add(1);
    }

    /// Tells the tally what was counted.
    pub(crate) fn tell(&mut self) {
        let Some(tally) = self.tally.take() else {
            return;
        };
        for (counter, count) in [
            (&tally.allowed, &mut self.allowed),
            (&tally.denied, &mut self.denied),
            (&tally.shadow_denied, &mut self.shadow_denied),
            (&tally.degraded, &mut self.degraded),
        ] {
            let count = std::mem::take(count);
            if count > 0 {
                counter.fetch_add(count, Ordering::Relaxed);
            }
        }
    }
}

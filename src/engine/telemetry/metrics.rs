//! The engine's counters, and the snapshots of them that the metrics endpoint exports.

use std::sync::atomic::{AtomicU64, Ordering};

use ratelimit_core::protocol::client::WireSource;
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::telemetry::HistogramSnapshot;
use strum::{IntoStaticStr, VariantArray};

use crate::response::CheckResult;

/// Why a request was answered by `on_failure` instead of by its counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum DegradedReason {
    StorageFailed,
    /// Counts may have been lost, and could still count towards a limit.
    Quarantine,
    NoQuorum,
    OwnerUnreachable,
    /// The key has a calendar quota, and the wall clock cannot be trusted.
    UntrustedClock,
}

impl DegradedReason {
    /// The value of the metric label.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Why a node has not answered a check from memory, although its policy has a tolerance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum MemoryMiss {
    /// The check can be refunded, or is a part of an atomic check that has gone to the owners.
    NeedsReceipt,
    /// The key has a limit other than a sliding window, or a longer window than the policy.
    LimitType,
    /// The cost is zero, or more than a whole allowance.
    Cost,
    /// This node is no replica of the key, or its only one.
    NoReplica,
    /// No survey has confirmed this node's claim.
    Unconfirmed,
    /// The window after that survey is not over.
    Waiting,
    CutOff,
    /// The copy cannot tell the key's usage.
    UnknownUsage,
    /// The copy has no room for the cost beside the missing permits, or the key is paused.
    NearLimit,
    AllowanceUsed,
    /// The ledger has no room for the key.
    Unreported,
}

impl MemoryMiss {
    /// The value of the metric label.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The checks of one policy that this node has answered. Forwarded checks are counted by the node
/// that decides them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PolicyMetrics {
    pub policy: String,
    pub allowed: u64,
    /// The part of `allowed` that this node has granted from memory, under a tolerance.
    pub from_memory: u64,
    /// In the order of [`MemoryMiss::VARIANTS`].
    pub memory_misses: [u64; MemoryMiss::VARIANTS.len()],
    pub denied: u64,
    /// The part of `denied` whose keys are blocked.
    pub blocked: u64,
    /// Would-be denials: allowed, but only because a limit or its policy is not enforced. They are
    /// not part of `allowed`.
    pub shadow_denied: u64,
    /// Answered by `on_failure`.
    pub degraded: u64,
    /// All degraded decisions, including peeks, in the order of [`DegradedReason::VARIANTS`].
    pub degraded_by_reason: [DegradedCounts; DegradedReason::VARIANTS.len()],
    /// Denials that have blocked their key, because the policy has `block_for`.
    pub blocks_started: u64,
    /// Checks refused because of `max_keys` or low disk space.
    pub new_keys_refused: u64,
    pub overrides_set: u64,
    pub overrides_deleted: u64,
    /// Times that an admin has set a key's usage.
    pub usages_set: u64,
}

/// Degraded decisions by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DegradedCounts {
    pub allowed: u64,
    /// Rejected with an error, because the policy fails closed.
    pub denied: u64,
}

/// Latency histograms of the group commit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CommitLatencies {
    /// From collecting the dirty states to the end of the write.
    pub total: HistogramSnapshot,
    pub writes: HistogramSnapshot,
    /// One sync can cover several commits.
    pub syncs: HistogramSnapshot,
}

/// Node-wide counters since the process started. Other grants and denials are counted by the table.
#[derive(Debug, Default)]
pub struct EngineCounters {
    unlimited: AtomicU64,
    blocked: AtomicU64,
    degraded: AtomicU64,
    errors: AtomicU64,
    overloaded: AtomicU64,
}

impl EngineCounters {
    /// Counts a check of a key that is unlimited or blocked.
    pub(crate) fn record_uncounted(&self, granted: bool) {
        let counter = if granted {
            &self.unlimited
        } else {
            &self.blocked
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn unlimited(&self) -> u64 {
        self.unlimited.load(Ordering::Relaxed)
    }

    pub(crate) fn blocked(&self) -> u64 {
        self.blocked.load(Ordering::Relaxed)
    }

    pub(crate) fn record_degraded(&self) {
        self.degraded.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_errors(&self, count: u64) {
        self.errors.fetch_add(count, Ordering::Relaxed);
    }

    /// Counts a request that was rejected because a limit of the node was reached.
    pub fn record_overload(&self) {
        self.record_overloads(1);
    }

    /// Counts checks that were shed.
    pub fn record_overloads(&self, checks: usize) {
        self.overloaded.fetch_add(checks as u64, Ordering::Relaxed);
    }

    pub fn degraded(&self) -> u64 {
        self.degraded.load(Ordering::Relaxed)
    }

    pub(crate) fn errors(&self) -> u64 {
        self.errors.load(Ordering::Relaxed)
    }

    pub(crate) fn overloaded(&self) -> u64 {
        self.overloaded.load(Ordering::Relaxed)
    }
}

/// The counters behind [`PolicyMetrics`]. They survive policy reloads.
#[derive(Debug, Default)]
pub(crate) struct PolicyCounters {
    allowed: AtomicU64,
    from_memory: AtomicU64,
    /// Indexed by [`MemoryMiss`].
    memory_misses: [AtomicU64; MemoryMiss::VARIANTS.len()],
    unsuitable_in_a_row: AtomicU64,
    denied: AtomicU64,
    blocked: AtomicU64,
    shadow_denied: AtomicU64,
    degraded: AtomicU64,
    /// `[allowed, denied]`, indexed by [`DegradedReason`].
    degraded_by_reason: [[AtomicU64; 2]; DegradedReason::VARIANTS.len()],
    blocks_started: AtomicU64,
    new_keys_refused: AtomicU64,
    overrides_set: AtomicU64,
    overrides_deleted: AtomicU64,
    usages_set: AtomicU64,
}

impl PolicyCounters {
    pub(crate) fn snapshot(&self, policy: &str) -> PolicyMetrics {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let blocked = load(&self.blocked);
        let by_reason = self.degraded_by_reason.each_ref();
        PolicyMetrics {
            policy: policy.to_owned(),
            allowed: load(&self.allowed),
            from_memory: load(&self.from_memory),
            memory_misses: self.memory_misses.each_ref().map(load),
            denied: load(&self.denied) + blocked,
            blocked,
            shadow_denied: load(&self.shadow_denied),
            degraded: load(&self.degraded),
            degraded_by_reason: by_reason.map(|[allowed, denied]| DegradedCounts {
                allowed: load(allowed),
                denied: load(denied),
            }),
            blocks_started: load(&self.blocks_started),
            new_keys_refused: load(&self.new_keys_refused),
            overrides_set: load(&self.overrides_set),
            overrides_deleted: load(&self.overrides_deleted),
            usages_set: load(&self.usages_set),
        }
    }

    pub(crate) fn record_from_memory(&self) {
        self.from_memory.fetch_add(1, Ordering::Relaxed);
        self.unsuitable_in_a_row.store(0, Ordering::Relaxed);
    }

    pub(crate) fn record_memory_miss(&self, miss: MemoryMiss) {
        self.memory_misses[miss as usize].fetch_add(1, Ordering::Relaxed);
        match miss {
            MemoryMiss::NeedsReceipt | MemoryMiss::LimitType | MemoryMiss::Cost => {
                self.unsuitable_in_a_row.fetch_add(1, Ordering::Relaxed);
            }
            // This node has not looked at the key.
            MemoryMiss::NoReplica => {}
            _ => self.unsuitable_in_a_row.store(0, Ordering::Relaxed),
        }
    }

    /// How many of the latest checks were of a kind that is never answered from memory.
    pub(crate) fn unsuitable_in_a_row(&self) -> u64 {
        self.unsuitable_in_a_row.load(Ordering::Relaxed)
    }

    pub(crate) fn record_block_started(&self) {
        self.blocks_started.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn new_keys_refused(&self) -> u64 {
        self.new_keys_refused.load(Ordering::Relaxed)
    }

    pub(crate) fn record_new_key_refused(&self) {
        self.new_keys_refused.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts an override that was set, or else deleted.
    pub(crate) fn record_override_change(&self, was_set: bool) {
        let counter = if was_set {
            &self.overrides_set
        } else {
            &self.overrides_deleted
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_usage_set(&self) {
        self.usages_set.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_degraded_reason(&self, reason: DegradedReason, was_allowed: bool) {
        let [allowed, denied] = &self.degraded_by_reason[reason as usize];
        let counter = if was_allowed { allowed } else { denied };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a degraded check that is not part of a [`CounterBatch`].
    pub(crate) fn record_degraded_check(&self) {
        self.degraded.fetch_add(1, Ordering::Relaxed);
    }
}

/// Accumulates the results of a batch locally, so that a check costs no write to shared memory.
/// Flushes when the policy changes and on drop.
#[derive(Debug, Default)]
pub(crate) struct CounterBatch<'a> {
    target: Option<&'a PolicyCounters>,
    allowed: u64,
    denied: u64,
    blocked: u64,
    shadow_denied: u64,
    degraded: u64,
}

impl<'a> CounterBatch<'a> {
    /// Counts one check, unless it failed.
    #[inline]
    pub(crate) fn record(&mut self, counters: &'a PolicyCounters, result: &CheckResult) {
        if !self.target.is_some_and(|old| std::ptr::eq(old, counters)) {
            self.flush();
            self.target = Some(counters);
        }
        match result {
            Ok(decision) if decision.source == WireSource::Degraded => self.degraded += 1,
            Err(WireError::CountsUnavailable { .. }) => self.degraded += 1,
            Ok(decision) if decision.shadow_denied => self.shadow_denied += 1,
            Ok(decision) if decision.allowed => self.allowed += 1,
            Ok(decision) if decision.source == WireSource::Blocked => self.blocked += 1,
            Ok(_) | Err(WireError::CostAboveLimit { .. }) => self.denied += 1,
            Err(_) => {}
        }
    }

    fn flush(&mut self) {
        let Some(target) = self.target.take() else {
            return;
        };
        for (shared, local) in [
            (&target.allowed, &mut self.allowed),
            (&target.denied, &mut self.denied),
            (&target.blocked, &mut self.blocked),
            (&target.shadow_denied, &mut self.shadow_denied),
            (&target.degraded, &mut self.degraded),
        ] {
            let count = std::mem::take(local);
            if count > 0 {
                shared.fetch_add(count, Ordering::Relaxed);
            }
        }
    }
}

impl Drop for CounterBatch<'_> {
    fn drop(&mut self) {
        self.flush();
    }
}

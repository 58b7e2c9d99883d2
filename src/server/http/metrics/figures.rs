//! The door to what only the node knows and no admin is told.

use std::fmt::Debug;

use crate::telemetry::HistogramSnapshot;
use crate::transport::tls::CertExpiry;

/// Tells it, at once.
pub(crate) trait Figures: Debug + Send + Sync + 'static {
    /// What was counted until now.
    fn figures(&self) -> NodeFigures;

    /// Whether the policies in force are the cluster's. A node that joins goes by its own file until it has
    /// fetched them.
    fn has_policies(&self) -> bool;
}

/// What a node counts beside what an admin is told. Counters start at zero with the process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NodeFigures {
    /// The wall clock, in milliseconds since 1970.
    pub(crate) wall_ms: u64,
    /// By policy, in order of name.
    pub(crate) policies: Vec<PolicyMetrics>,
    /// Version of the policy set in force.
    pub(crate) policies_version: u64,
    /// Bytes of commit records written.
    pub(crate) commit_bytes: u64,
    /// How long commits took.
    pub(crate) commits: CommitLatencies,
    /// Key states that changed since they were last written to rows of the store.
    pub(crate) unsaved_keys: u64,
    /// When its certificates end, one of each kind at most.
    pub(crate) certificates: Vec<CertExpiry>,
}

/// How long commits took, in parts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CommitLatencies {
    /// From when the committing task began to gather what had changed until it was written.
    pub(crate) total: HistogramSnapshot,
    /// The writes alone.
    pub(crate) writes: HistogramSnapshot,
    /// The syncs, which commits share.
    pub(crate) syncs: HistogramSnapshot,
}

/// The checks of one policy that this node has answered by its own counts or by `on_failure`; what it
/// passed on is counted where it was decided.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PolicyMetrics {
    /// Name of the policy.
    pub(crate) policy: String,
    /// Granted.
    pub(crate) allowed: u64,
    /// Denied.
    pub(crate) denied: u64,
    /// Let through by a policy in shadow mode that would have denied.
    pub(crate) shadow_denied: u64,
    /// Answered without the counts, as `on_failure` says.
    pub(crate) degraded: u64,
    /// All answers without the counts, those to looks and reservations included, by what was lacking,
    /// in the order of [`DegradedReason::ALL`].
    pub(crate) degraded_by_reason: [DegradedCounts; DegradedReason::ALL.len()],
}

/// How requests were answered without the counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DegradedCounts {
    /// Let through.
    pub(crate) allowed: u64,
    /// Denied.
    pub(crate) denied: u64,
}

/// Why a request is not decided by the counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DegradedReason {
    /// The storage failed.
    StorageFailed,
    /// What was counted may be lost in part, and a window has not passed since.
    Quarantine,
    /// Too few replicas can be reached.
    NoQuorum,
    /// The owner cannot be reached.
    OwnerUnreachable,
}

impl DegradedReason {
    /// All of them.
    pub(crate) const ALL: [Self; 4] = [
        Self::StorageFailed,
        Self::Quarantine,
        Self::NoQuorum,
        Self::OwnerUnreachable,
    ];

    /// The word used in metrics.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::StorageFailed => "storage_failed",
            Self::Quarantine => "quarantine",
            Self::NoQuorum => "no_majority",
            Self::OwnerUnreachable => "owner_unreachable",
        }
    }
}

//! The door to what only the node knows and no admin is told.

use std::fmt::Debug;

use crate::engine::{CommitLatencies, PolicyMetrics};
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

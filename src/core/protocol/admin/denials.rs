//! What one node remembers of a key's recent denials.
//!
//! Times are ages, so that a reader can combine the reports of nodes whose clocks differ.

use serde::{Deserialize, Serialize};

use crate::encoding::extensible::extensible;
use crate::policy::DenialCause;

/// The recent denials of one key under one policy, among the checks that a node has decided.
///
/// A key's owner can change, so only the reports of all nodes together have all of its denials.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct NodeDenials {
    /// The key under which requests are counted. For an IPv6 address, that is its network.
    pub key: String,
    /// For how long, up to now, no denial of the key has gone unrecorded here, and no node has left
    /// the cluster with its record. It is at most a day, and `None` during a flood.
    pub complete_for_ms: Option<u64>,
    /// Whether some of the minutes were sampled during a flood, so that counts may be too low.
    pub estimated: bool,
    /// The number of members in the cluster, which is how many reports a reader needs.
    pub members: u64,
    /// The denials by minute, kind and cause, oldest first.
    pub minutes: Vec<MinuteDenials>,
}
extensible!(NodeDenials);

/// A key's denials of one kind and with one cause, during one minute of the node's wall clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct MinuteDenials {
    /// The time since the minute began.
    pub age_ms: u64,
    /// Whether the checks were really denied.
    pub kind: DenialKind,
    /// What has denied them, or would have.
    pub cause: DenialCause,
    /// The number of checks, whatever their costs.
    pub count: u64,
}
extensible!(MinuteDenials);

/// Tells denials from would-be denials.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DenialKind {
    /// The check was denied.
    Enforced,
    /// The check was allowed, but a shadow limit or a policy in shadow mode would have denied it.
    Shadow,
}

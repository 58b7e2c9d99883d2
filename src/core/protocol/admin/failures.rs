//! Why checks fail, in the terms in which an operator looks for the cause.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

use crate::protocol::error::{Outage, QueueScope, WireError};

/// Stands for all policies that do not exist, so that callers cannot add labels to the metrics. It
/// also covers the requests that a node has rejected without reading them.
pub const UNKNOWN_POLICIES_LABEL: &str = "(unknown)";

/// Why a check got an error instead of a decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[derive(IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum FailureReason {
    /// No policy has the name that the caller sent.
    UnknownPolicy,
    /// The check has inline limits, which the policy file does not allow.
    InlineLimitsDisabled,
    /// The policy has a concurrency limit, and the caller sent a plain check.
    ReservationRequired,
    /// The policy does not permit the request's terms, such as a time to live above `max_ttl`.
    InvalidArgument,
    /// The policy has reached `max_keys`, or a disk is nearly full.
    NewKeyRefused,
    /// The caller or the node has too many waiters.
    QueueFull,
    /// A node was shedding load.
    Overloaded,
    /// The check was not decided in time.
    Timeout,
    /// The key's counts could not be reached or stored.
    Unavailable,
    /// A bug in a node.
    Internal,
    /// A reason that a newer release has added.
    #[serde(other)]
    Unknown,
}

impl FailureReason {
    /// Returns `None` if `error` says nothing about the cluster or its configuration.
    pub const fn of(error: &WireError) -> Option<Self> {
        Some(match error {
            WireError::UnknownPolicy { .. } => Self::UnknownPolicy,
            WireError::InlineLimitsDisabled => Self::InlineLimitsDisabled,
            WireError::ReservationRequired => Self::ReservationRequired,
            WireError::InvalidArgument { .. } => Self::InvalidArgument,
            WireError::NewKeyRefused { .. } => Self::NewKeyRefused,
            WireError::QueueFull { scope: QueueScope::Caller | QueueScope::Node } => Self::QueueFull,
            WireError::Overloaded { .. } | WireError::KeyOverloaded { .. } => Self::Overloaded,
            WireError::DeadlineExceeded
            | WireError::CountsUnavailable { cause: Outage::Timeout, .. } => Self::Timeout,
            WireError::CountsUnavailable { .. }
            | WireError::Unavailable
            | WireError::NotOwner { .. }
            | WireError::ResponseLost
            | WireError::StorageFailed => Self::Unavailable,
            WireError::Internal | WireError::Unknown => Self::Internal,

            // An end user can cause these with one key.
            WireError::KeyEmpty
            | WireError::KeyTooLong { .. }
            | WireError::CostAboveLimit { .. }
            | WireError::QueueFull { scope: QueueScope::Key }
            | WireError::TooManyReservations { .. }
            // The request is invalid.
            | WireError::Malformed { .. }
            | WireError::BatchTooLarge { .. }
            | WireError::InvalidInlineLimit { .. }
            // Refused callers are counted apart.
            | WireError::RoleRefused { .. }
            // These answer other requests than checks.
            | WireError::VersionMismatch { .. }
            | WireError::UnknownReservation
            | WireError::CommandRefused { .. }
            | WireError::PoliciesChanged { .. }
            | WireError::CatalogUnavailable { .. } => return None,
        })
    }

    /// The name in the metrics and in JSON, such as `unknown_policy`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// Numbers of failed checks by reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FailureCounts(pub BTreeMap<FailureReason, u64>);

impl FailureCounts {
    /// Counts further `checks` that have failed for `reason`.
    pub fn record(&mut self, reason: FailureReason, checks: u64) {
        let count = self.0.entry(reason).or_default();
        *count = count.saturating_add(checks);
    }

    /// The most frequent reason, if any check has failed.
    pub fn main_reason(&self) -> Option<FailureReason> {
        let (&reason, _) = self.0.iter().max_by_key(|&(_, count)| count)?;
        Some(reason)
    }
}

impl AddAssign<&Self> for FailureCounts {
    fn add_assign(&mut self, other: &Self) {
        for (&reason, &checks) in &other.0 {
            self.record(reason, checks);
        }
    }
}

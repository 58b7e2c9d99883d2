//! Why checks fail, in the terms in which an operator looks for the cause.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

use crate::encoding::extensible::extensible;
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
    /// The policy file has no rules for the domain that Envoy sent, so the request was refused.
    UnknownDomain,
    /// The caller's token is valid, but may not check keys of the policy.
    NotPermitted,
    /// A gRPC call arrived over HTTP/1, over which its sender cannot read the response.
    NeedsHttp2,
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
            // A refusal is counted where the caller is known.
            | WireError::RoleRefused { .. }
            // These answer other requests than checks.
            | WireError::VersionMismatch { .. }
            | WireError::UnknownReservation
            | WireError::CommandRefused { .. }
            | WireError::PoliciesChanged { .. }
            | WireError::CatalogUnavailable { .. } => return None,
        })
    }

    /// Whether the fault lies with one caller, which a report should therefore name.
    pub const fn names_caller(self) -> bool {
        matches!(
            self,
            Self::UnknownPolicy | Self::UnknownDomain | Self::NotPermitted | Self::NeedsHttp2
        )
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

/// The checks of one caller and policy that have failed for a reason which
/// [names the caller](FailureReason::names_caller).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct FailingCaller {
    /// Why the checks have failed.
    pub reason: FailureReason,
    /// The name of the caller's token or certificate, or else its IP address.
    pub caller: String,
    /// The policy or the Envoy domain that the caller has sent, cut to 65 characters. It may
    /// contain any character, so escape it. It is empty if the request was not read.
    pub policy: String,
    /// The number of checks. Some may be missing if more than [`Self::MAX`] callers were failing.
    pub checks: u64,
}
extensible!(FailingCaller);

impl FailingCaller {
    /// The most entries in a list.
    pub const MAX: usize = 16;

    /// Adds up the entries that differ only in their `checks`, and returns the largest first.
    pub fn merge<'a>(entries: impl IntoIterator<Item = &'a Self>) -> Vec<Self> {
        let mut sums = BTreeMap::<_, Self>::new();
        for entry in entries {
            sums.entry((entry.reason, &entry.caller, &entry.policy))
                .and_modify(|sum| sum.checks = sum.checks.saturating_add(entry.checks))
                .or_insert_with(|| entry.clone());
        }
        let mut sums: Vec<_> = sums.into_values().collect();
        sums.sort_by_key(|it| Reverse(it.checks));
        sums.truncate(Self::MAX);
        sums
    }
}

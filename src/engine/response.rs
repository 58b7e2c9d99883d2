//! Decisions that wait for their commit, and the rule for releasing them.
//!
//! A grant may be sent only once its commit is durable. If that cannot be confirmed, the grant is
//! replaced with an error, or with a degraded decision if its policy fails open. The permits may
//! stay counted, which is safe.

use crate::policy::Durability;
use crate::protocol::batch::CheckKind;
use crate::protocol::client::{ResponseBody, WireDecision, WireSource};
use crate::protocol::error::{Outage, WireError};
use crate::types::Slot;

/// The final result of a check.
pub(crate) type CheckResult = Result<WireDecision, WireError>;

/// Retry hint for an outage that a failover may end.
pub(super) const OUTAGE_RETRY_MS: u64 = 1000;

/// The error when no owner of a key has answered, and nothing was counted.
pub(crate) const OWNER_UNREACHABLE: WireError = WireError::CountsUnavailable {
    cause: Outage::OwnerUnreachable,
    retry_ms: OUTAGE_RETRY_MS,
};

/// The error for a command on a slot that has no quorum.
pub(super) const NO_QUORUM: WireError = WireError::CountsUnavailable {
    cause: Outage::NoQuorum,
    retry_ms: OUTAGE_RETRY_MS,
};

/// Whether a check consumes permits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckMode {
    /// The cost is counted if it is granted.
    Consume,
    /// Nothing is counted.
    Peek,
}

impl From<CheckKind> for CheckMode {
    fn from(kind: CheckKind) -> Self {
        match kind {
            CheckKind::Check => Self::Consume,
            CheckKind::Peek => Self::Peek,
        }
    }
}

/// The commit that must be durable, locally and on a quorum of the slot's replicas, before a
/// response may be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CommitBarrier {
    /// Sequence number of the commit that contains the change.
    pub(crate) commit: u64,
    pub(crate) durability: Durability,
    /// The slot that changed. For a joined barrier, the slot of the latest commit.
    pub(crate) slot: Slot,
    /// Whether the policy allows a request even if its grant cannot be made durable. Meaningless
    /// for a joined barrier.
    pub(crate) fails_open: bool,
}

impl CommitBarrier {
    /// Returns a barrier that covers both: the later commit at the stronger durability.
    pub(crate) fn join(self, other: Self) -> Self {
        let later = if self.commit >= other.commit {
            self
        } else {
            other
        };
        Self {
            durability: self.durability.max(other.durability),
            ..later
        }
    }
}

/// The result of waiting for a [`CommitBarrier`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommitOutcome {
    /// Every change behind the barrier is durable.
    Durable,
    /// Some slots lost their quorum. [`GrantTracker::is_in_doubt`] identifies the affected changes.
    PartlyInDoubt,
}

/// A decision that may not be sent before its barrier is reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PendingDecision {
    pub(crate) decision: CheckResult,
    /// `None` if the decision can be sent immediately.
    pub(crate) barrier: Option<CommitBarrier>,
}

impl PendingDecision {
    /// Stands in for a deferred check until its real decision is known.
    pub(crate) const PLACEHOLDER: Self = Self::failed(WireError::Unavailable);

    pub(crate) const fn failed(error: WireError) -> Self {
        Self {
            decision: Err(error),
            barrier: None,
        }
    }

    /// The result to send instead of this decision, if it is a grant that did not become durable.
    #[inline]
    pub(crate) fn replacement(&self, filter: GrantFilter<'_>) -> Option<CheckResult> {
        let barrier = self.barrier?;
        let error = filter.error_for(barrier)?;
        let grant = self.decision.as_ref().ok().filter(|grant| grant.allowed)?;
        Some(if barrier.fails_open {
            Ok(WireDecision {
                remaining: 0,
                source: WireSource::Degraded,
                granted_at_ms: None,
                ..*grant
            })
        } else {
            Err(error.clone())
        })
    }

    /// The result to send after the barrier was waited for.
    pub(crate) fn release(self, filter: GrantFilter<'_>) -> CheckResult {
        let replacement = self.replacement(filter);
        filter.record(replacement.iter().cloned());
        replacement.unwrap_or(self.decision)
    }
}

/// What a [`GrantFilter`] needs from the limiter that made the decisions.
pub(crate) trait GrantTracker: Send + Sync {
    /// Whether the change behind a single decision failed to reach a quorum. Valid once a wait that
    /// covers `barrier` has returned [`CommitOutcome::PartlyInDoubt`].
    fn is_in_doubt(&self, barrier: CommitBarrier) -> bool;

    /// Counts a grant that was replaced with a degraded decision, or else with an error.
    fn record_replaced_grant(&self, failed_open: bool);
}

/// Decides, from the result of a durability wait, which grants may be sent.
#[derive(Clone, Copy)]
pub(crate) enum GrantFilter<'a> {
    /// All of them.
    Durable,
    /// All except those that the tracker reports as in doubt.
    PartlyInDoubt(&'a dyn GrantTracker),
    /// None: each fails with this error.
    Failed(&'a dyn GrantTracker, &'a WireError),
}

/// Sent instead of a grant that did not reach a quorum.
const IN_DOUBT: WireError = WireError::ResponseLost;

impl<'a> GrantFilter<'a> {
    pub(crate) const fn new(
        outcome: &'a Result<CommitOutcome, WireError>,
        tracker: &'a dyn GrantTracker,
    ) -> Self {
        match outcome {
            Ok(CommitOutcome::Durable) => Self::Durable,
            Ok(CommitOutcome::PartlyInDoubt) => Self::PartlyInDoubt(tracker),
            Err(error) => Self::Failed(tracker, error),
        }
    }

    /// Counts the results that replace grants. Call it once per response that is sent.
    pub(crate) fn record(self, replacements: impl Iterator<Item = CheckResult>) {
        if let Self::PartlyInDoubt(tracker) | Self::Failed(tracker, _) = self {
            replacements.for_each(|result| tracker.record_replaced_grant(result.is_ok()));
        }
    }

    /// The error to send instead of a response that waited for `barrier`, if any.
    pub(crate) fn error_for(self, barrier: CommitBarrier) -> Option<&'a WireError> {
        match self {
            Self::Durable => None,
            Self::PartlyInDoubt(tracker) => tracker.is_in_doubt(barrier).then_some(&IN_DOUBT),
            Self::Failed(_, error) => Some(error),
        }
    }
}

/// The response to send for a command after its barrier was waited for.
pub(crate) fn release_command_response(
    body: &ResponseBody,
    barrier: Option<CommitBarrier>,
    filter: GrantFilter<'_>,
) -> ResponseBody {
    let Some(error) = barrier.and_then(|barrier| filter.error_for(barrier)) else {
        return body.clone();
    };
    let ResponseBody::Reserved { decision, .. } = *body else {
        return ResponseBody::Failed(error.clone());
    };
    let decision = Ok(decision);
    match (PendingDecision { decision, barrier }).release(filter) {
        Ok(decision) => ResponseBody::Reserved {
            decision,
            reservation: None,
        },
        Err(error) => ResponseBody::Failed(error),
    }
}

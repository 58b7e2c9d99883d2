//! Decisions that wait for their commit, and the rule for releasing them.
//!
//! A grant may be sent only once its commit is durable. If that cannot be confirmed, the grant is
//! replaced with an error; the permits may stay counted, which is safe.

use crate::policy::Durability;
use crate::protocol::client::{ResponseBody, WireDecision};
use crate::protocol::error::WireError;
use crate::types::Slot;

/// The final result of a check.
pub(crate) type CheckResult = Result<WireDecision, WireError>;

/// Whether a check consumes permits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckMode {
    /// The cost is counted if it is granted.
    Consume,
    /// Nothing is counted.
    Peek,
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

    /// The error to send instead of this decision, if it is a grant that did not become durable.
    pub(crate) fn withheld_error<'a>(&self, filter: GrantFilter<'a>) -> Option<&'a WireError> {
        let is_grant = matches!(&self.decision, Ok(decision) if decision.allowed);
        filter.error_for(self.barrier.filter(|_| is_grant)?)
    }

    /// The result to send after the barrier was waited for.
    pub(crate) fn release(self, filter: GrantFilter<'_>) -> CheckResult {
        let error = self.withheld_error(filter);
        filter.record_errors(error.into_iter());
        match error {
            Some(error) => Err(error.clone()),
            None => self.decision,
        }
    }
}

/// What a [`GrantFilter`] needs from the limiter that made the decisions.
pub(crate) trait GrantTracker: Send + Sync {
    /// Whether the change behind a single decision failed to reach a quorum. Valid once a wait that
    /// covers `barrier` has returned [`CommitOutcome::PartlyInDoubt`].
    fn is_in_doubt(&self, barrier: CommitBarrier) -> bool;

    /// Counts checks that became errors after they were decided.
    fn record_late_errors(&self, count: usize);
}

/// Decides, from the result of a durability wait, which grants may be sent.
#[derive(Clone, Copy)]
pub(crate) enum GrantFilter<'a> {
    /// All of them.
    Durable,
    /// All except those that the tracker reports as in doubt.
    PartlyInDoubt(&'a dyn GrantTracker),
    /// None: each is replaced with this error.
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

    /// Counts the `errors` that replace grants. Call it once per response that is sent.
    pub(crate) fn record_errors(self, errors: impl Iterator<Item = &'a WireError>) {
        if let Self::PartlyInDoubt(tracker) | Self::Failed(tracker, _) = self {
            let count = errors.count();
            if count > 0 {
                tracker.record_late_errors(count);
            }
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
    let error = barrier.and_then(|barrier| filter.error_for(barrier));
    // A reservation is the only command that counts as a check in the metrics.
    let is_check = matches!(body, ResponseBody::Reserved { .. });
    filter.record_errors(error.filter(|_| is_check).into_iter());
    match error {
        Some(error) => ResponseBody::Failed(error.clone()),
        None => body.clone(),
    }
}

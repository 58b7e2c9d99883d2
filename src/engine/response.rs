//! Decisions that wait for their commit, and the rule for releasing them.
//!
//! A grant may be sent only once its commit is durable. If that cannot be confirmed, the grant is
//! replaced with an error. If there is evidence of an outage, and its policy fails open, it is
//! replaced with a degraded decision instead. The permits may stay counted, which is safe.
//!
//! An answer that changes nothing may have to wait in the same way, because the node may have been
//! replaced as the slot's owner without knowing it. `table/key/outcomes.rs` says for which commit.

use std::time::Duration;

use futures_util::future::BoxFuture;
use ratelimit_core::api::DEFAULT_TIMEOUT;
use ratelimit_core::policy::{Durability, Policy};
use ratelimit_core::protocol::batch::CheckKind;
use ratelimit_core::protocol::client::{
    ProvisionalDecisions, ResponseBody, WireDecision, WireSource,
};
use ratelimit_core::protocol::error::{LASTING_OUTAGE_RETRY_MS, Outage, WireError};
use ratelimit_core::protocol::provisional::NeededCommit;
use ratelimit_core::types::{DurabilityLevel, NodeId, Slot};
use smallvec::SmallVec;

/// The final result of a check.
pub type CheckResult = Result<WireDecision, WireError>;

/// Retry hint for an outage that a failover may end, which takes about half a second.
///
/// A client gives up if the hint exceeds its time left, or after four retries. So the hint must be
/// well below a usual timeout, and four of them must outlast the failover.
pub(crate) const OUTAGE_RETRY_MS: u64 = 200;
const _: () = assert!(
    OUTAGE_RETRY_MS < LASTING_OUTAGE_RETRY_MS,
    "G15: clients tell a failover, which they wait for, from a lasting outage by this hint"
);

/// The error when a key's owner is unreachable, and nothing was counted. The node knows that no
/// failover is coming.
pub const OWNER_UNREACHABLE: WireError = WireError::CountsUnavailable {
    cause: Outage::OwnerUnreachable,
    retry_ms: LASTING_OUTAGE_RETRY_MS,
};

/// Like [`OWNER_UNREACHABLE`], while a failover may still be under way.
pub const OWNER_SILENT: WireError = WireError::CountsUnavailable {
    cause: Outage::OwnerUnreachable,
    retry_ms: OUTAGE_RETRY_MS,
};

/// The error for a check whose time is up although nothing points to an outage. Nothing was counted.
pub const TIMED_OUT: WireError = WireError::CountsUnavailable {
    cause: Outage::Timeout,
    retry_ms: OUTAGE_RETRY_MS,
};

/// The error for a check that would fail open if the node [trusted silence]. Nothing was counted. As
/// after a check that is shed, the hint keeps clients from adding retries to the load.
///
/// [trusted silence]: crate::LoadMeter::trusts_silence
pub(crate) const TOO_BUSY_TO_TELL: WireError = WireError::CountsUnavailable {
    cause: Outage::Timeout,
    retry_ms: DEFAULT_TIMEOUT.as_secs() * 1000,
};

/// Whether a check consumes permits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckMode {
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
pub struct CommitBarrier {
    /// Sequence number of the commit that contains the change.
    pub commit: u64,
    pub durability: Durability,
    /// The slot that changed.
    pub slot: Slot,
    pub fails_open: FailsOpen,
}

/// When a request is allowed although its grant cannot be made durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailsOpen {
    Never,
    /// Only on evidence of an outage. If a timeout were enough, a flood would lift the limit.
    InOutage,
    /// Also after a mere timeout, because a policy in shadow mode has no limit to lift.
    Always,
}

impl FailsOpen {
    pub(crate) fn of(policy: &Policy) -> Self {
        if policy.shadow {
            Self::Always
        } else if policy.fails_open() {
            Self::InOutage
        } else {
            Self::Never
        }
    }
}

impl CommitBarrier {
    /// The barrier of an answer that has changed nothing, and so needs no sync.
    pub(crate) const fn confirmation(commit: u64, slot: Slot) -> Self {
        Self {
            commit,
            durability: Durability::Process,
            slot,
            fails_open: FailsOpen::Never,
        }
    }

    pub fn level(self) -> DurabilityLevel {
        self.durability.into()
    }
}

/// How far the change behind a [`CommitBarrier`] has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitStatus {
    /// It is stored on this node and on a quorum of its slot's replicas.
    Durable,
    Pending,
    /// Its slot was frozen, or has lost its quorum, before a quorum had the change.
    InDoubt,
    StorageFailed,
}

impl CommitStatus {
    /// The error to send instead of a response that can wait no longer, if any.
    const fn error(self) -> Option<WireError> {
        match self {
            Self::Durable => None,
            Self::Pending | Self::InDoubt => Some(WireError::ResponseLost),
            Self::StorageFailed => Some(WireError::StorageFailed),
        }
    }
}

/// Reports when the changes behind a limiter's decisions are durable.
pub trait GrantTracker: Send + Sync {
    /// Waits until none of `barriers` is pending, and returns whether all are durable. Once their
    /// commits are durable on this node, it waits for replicas only up to `quorum_timeout`, which
    /// may be zero.
    ///
    /// Cancel safe. Commits are written by the tasks that wait for them.
    fn wait_durable<'a>(
        &'a self,
        barriers: &'a [CommitBarrier],
        quorum_timeout: Option<Duration>,
    ) -> BoxFuture<'a, bool>;

    fn commit_status(&self, barrier: CommitBarrier) -> CommitStatus;

    /// Returns the commits that `replica` has to store for all of `barriers` to be durable, which
    /// are none if they are durable already. `None` if its copies would not suffice, or if it must
    /// not be sent a provisional decision.
    fn commits_needed_from(
        &self,
        _replica: NodeId,
        _barriers: &[CommitBarrier],
    ) -> Option<Vec<NeededCommit>> {
        None
    }

    /// Whether a pending `barrier` waits for a disk that has stalled, on this node or on a replica.
    fn is_stalled(&self, _barrier: CommitBarrier) -> bool {
        false
    }

    /// See [`LoadMeter::trusts_silence`](crate::LoadMeter::trusts_silence).
    fn trusts_silence(&self) -> bool {
        true
    }

    /// Counts a decision that was replaced: with a degraded grant if `failed_open`, and otherwise
    /// with an error.
    fn record_replaced_grant(&self, failed_open: bool);
}

/// A decision that may not be sent before its barrier is reached.
///
/// Other crates cannot read the decision. They get it from [`release`](Self::release), or pass it
/// on to a replica that [must store the commit first](Self::into_provisional). So no frontend can
/// send a grant that is not durable:
///
/// ```compile_fail,E0616
/// fn too_early(pending: ratelimit_engine::PendingDecision) -> ratelimit_engine::CheckResult {
///     pending.decision
/// }
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingDecision {
    pub(crate) decision: CheckResult,
    /// `None` if the decision can be sent immediately.
    pub(crate) barrier: Option<CommitBarrier>,
}

const _: () = assert!(
    size_of::<PendingDecision>() <= 128,
    "a larger value is moved by a call to memmove"
);

impl PendingDecision {
    /// Stands in for a deferred check until its real decision is known.
    pub const PLACEHOLDER: Self = Self::failed(WireError::Unavailable);

    pub const fn new(decision: CheckResult, barrier: Option<CommitBarrier>) -> Self {
        Self { decision, barrier }
    }

    pub const fn failed(error: WireError) -> Self {
        Self::new(Err(error), None)
    }

    /// The commit that the decision waits for, if any.
    pub const fn barrier(&self) -> Option<&CommitBarrier> {
        self.barrier.as_ref()
    }

    /// The commits that `decisions` wait for.
    pub fn barriers(decisions: &[Self]) -> SmallVec<CommitBarrier, 4> {
        let mut barriers = SmallVec::with_capacity(decisions.len());
        barriers.extend(decisions.iter().filter_map(|pending| pending.barrier));
        barriers
    }

    /// Waits as [`GrantTracker::wait_durable`] does. If all of `decisions` are then durable, it
    /// removes their barriers, which saves asking `tracker` about each. Cancel safe.
    pub async fn wait_all(
        decisions: &mut [Self],
        tracker: &dyn GrantTracker,
        quorum_timeout: Option<Duration>,
    ) {
        let barriers = Self::barriers(decisions);
        if tracker.wait_durable(&barriers, quorum_timeout).await {
            for pending in decisions {
                pending.barrier = None;
            }
        }
    }

    /// The result to send now. A decision whose commit is not durable yet is replaced.
    #[inline]
    pub fn release(mut self, tracker: &dyn GrantTracker) -> CheckResult {
        self.try_release(tracker, true);
        self.decision
    }

    /// [Releases](Self::release) each of `decisions`. Doing that in place saves a copy of each.
    pub fn release_all(mut decisions: Vec<Self>, tracker: &dyn GrantTracker) -> Vec<CheckResult> {
        for pending in &mut decisions {
            pending.try_release(tracker, true);
        }
        decisions.into_iter().map(|it| it.decision).collect()
    }

    /// Leaves the release of `decisions` to `replica`, which has forwarded their checks. It is told
    /// which commits it must store first.
    ///
    /// Returns `None` if its copy would not complete a quorum, or if a quorum has them already.
    pub fn into_provisional(
        decisions: Vec<Self>,
        tracker: &dyn GrantTracker,
        replica: NodeId,
    ) -> Option<ProvisionalDecisions> {
        let commits = tracker.commits_needed_from(replica, &Self::barriers(&decisions))?;
        if commits.is_empty() {
            return None;
        }
        let results = decisions.into_iter().map(|it| it.decision).collect();
        Some(ProvisionalDecisions { results, commits })
    }

    /// The decision, whether or not it is durable.
    #[cfg(any(test, feature = "test-util"))]
    pub fn unreleased(&self) -> CheckResult {
        self.decision.clone()
    }

    /// Makes the decision final, and replaces it if its commit is not durable. If the commit is
    /// still pending and the caller's deadline has not `expired`, it returns `false` instead.
    #[inline]
    pub fn try_release(&mut self, tracker: &dyn GrantTracker, expired: bool) -> bool {
        let Some(barrier) = self.barrier else {
            return true;
        };
        let status = tracker.commit_status(barrier);
        if status == CommitStatus::Pending && !expired {
            return false;
        }
        if status != CommitStatus::Durable {
            self.replace_unconfirmed(barrier, status, tracker);
        }
        self.barrier = None;
        true
    }

    #[cold]
    fn replace_unconfirmed(
        &mut self,
        barrier: CommitBarrier,
        status: CommitStatus,
        tracker: &dyn GrantTracker,
    ) {
        let Ok(decision) = &self.decision else {
            return;
        };
        let Some(error) = status.error() else {
            return;
        };
        // Even a denial fails open once its commit is in doubt or has failed, but never before.
        let is_pending = status == CommitStatus::Pending;
        let fails_open = match barrier.fails_open {
            FailsOpen::Never => false,
            FailsOpen::InOutage if !tracker.trusts_silence() => {
                status == CommitStatus::StorageFailed
            }
            FailsOpen::InOutage => !is_pending || (decision.allowed && tracker.is_stalled(barrier)),
            FailsOpen::Always => !is_pending || decision.allowed,
        };
        tracker.record_replaced_grant(fails_open);
        self.decision = if fails_open {
            Ok(WireDecision {
                allowed: true,
                retry_after_ms: 0,
                remaining: 0,
                source: WireSource::Degraded,
                receipt: None,
                cause: None,
                limits: None,
                ..*decision
            })
        } else {
            // An unconfirmed denial gets this error too. It must not get `Unavailable`, on which a
            // caller such as Envoy would fail open.
            Err(error)
        };
    }
}

/// The response to a command, which may not be sent before its barriers are reached. It hides its
/// body as a [`PendingDecision`] does, because waiters, reservations and leases get grants too.
#[derive(Debug)]
pub struct PendingResponse {
    pub(crate) body: ResponseBody,
    /// A listing has one for each slot that it has read. Other commands have at most one.
    barriers: SmallVec<CommitBarrier, 1>,
}

impl PendingResponse {
    pub fn new(body: ResponseBody, barriers: impl IntoIterator<Item = CommitBarrier>) -> Self {
        let barriers = barriers.into_iter().collect();
        Self { body, barriers }
    }

    pub fn failed(error: WireError) -> Self {
        Self::new(ResponseBody::Failed(error), None)
    }

    pub fn barriers(&self) -> &[CommitBarrier] {
        &self.barriers
    }

    /// Makes a commit that is not durable an error, even if the policy fails open.
    pub fn fail_closed(&mut self) {
        for barrier in &mut self.barriers {
            barrier.fails_open = FailsOpen::Never;
        }
    }

    /// The response to send now. It is replaced unless the command's change is durable.
    pub fn release(self, tracker: &dyn GrantTracker) -> ResponseBody {
        let release = |body, barrier| release_body(body, barrier, tracker);
        self.barriers.into_iter().fold(self.body, release)
    }

    /// The response to a rollback, which does not wait for its commit: if that is lost, the permits
    /// stay counted. A response that may hold a grant cannot leave this way.
    pub fn release_rollback(self) -> ResponseBody {
        match self.body {
            ResponseBody::Decisions(_)
            | ResponseBody::Reserved { .. }
            | ResponseBody::Leased { .. } => ResponseBody::Failed(WireError::Internal),
            body => body,
        }
    }

    /// The body, whether or not it is durable, and the first barrier.
    #[cfg(any(test, feature = "test-util"))]
    pub fn unreleased(self) -> (ResponseBody, Option<CommitBarrier>) {
        (self.body, self.barriers.first().copied())
    }
}

/// Returns `body` if `barrier` has been reached, and otherwise what replaces it.
fn release_body(
    body: ResponseBody,
    barrier: CommitBarrier,
    tracker: &dyn GrantTracker,
) -> ResponseBody {
    let status = tracker.commit_status(barrier);
    let Some(error) = status.error() else {
        return body;
    };

    // The check of a waiter, reservation or lease can fail open, but then claims nothing.
    let replace = |decision| {
        let mut pending = PendingDecision::new(Ok(decision), None);
        pending.replace_unconfirmed(barrier, status, tracker);
        pending.decision
    };
    match body {
        ResponseBody::Decisions(results) => {
            let replaced = results.into_iter().map(|result| result.and_then(replace));
            ResponseBody::Decisions(replaced.collect())
        }
        ResponseBody::Reserved { decision, .. } => {
            replace(decision).map_or_else(ResponseBody::Failed, ResponseBody::unreserved)
        }
        ResponseBody::Leased { decision, .. } => {
            replace(decision).map_or_else(ResponseBody::Failed, ResponseBody::unleased)
        }
        // This refuses a check, so it must not become `DeadlineExceeded` or `Unavailable`, on which
        // a caller may fail open.
        ResponseBody::Failed(WireError::TooManyReservations { .. }) => ResponseBody::Failed(error),
        ResponseBody::Failed(_)
        | ResponseBody::Usage { .. }
        | ResponseBody::Overrides { .. }
        | ResponseBody::Page { .. } => ResponseBody::Failed(match status {
            // The command has changed nothing, so its outcome is not in doubt.
            CommitStatus::Pending => WireError::DeadlineExceeded,
            CommitStatus::InDoubt => WireError::Unavailable,
            CommitStatus::Durable | CommitStatus::StorageFailed => error,
        }),
        _ => ResponseBody::Failed(error),
    }
}

#[cfg(test)]
mod tests {
    use ratelimit_core::decision::Decision;
    use ratelimit_core::policy::DenialCause;
    use ratelimit_core::types::Source;

    use super::*;

    /// Every commit has this status.
    impl GrantTracker for CommitStatus {
        fn wait_durable<'a>(
            &'a self,
            _: &'a [CommitBarrier],
            _: Option<Duration>,
        ) -> BoxFuture<'a, bool> {
            Box::pin(async { *self == Self::Durable })
        }

        fn commit_status(&self, _: CommitBarrier) -> CommitStatus {
            *self
        }

        fn record_replaced_grant(&self, _: bool) {}
    }

    #[test]
    fn a_denial_that_fails_open_loses_its_cause() {
        let denial = WireDecision {
            cause: Some(DenialCause::BlockFor.into()),
            ..WireDecision::from(&Decision::deny(1, Duration::from_secs(1)))
        };
        let barrier = CommitBarrier {
            fails_open: FailsOpen::InOutage,
            ..CommitBarrier::confirmation(1, Slot::new(0).unwrap())
        };
        let pending = PendingDecision {
            decision: Ok(denial),
            barrier: Some(barrier),
        };
        let released = pending.release(&CommitStatus::InDoubt).unwrap();
        assert_eq!((released.allowed, released.cause), (true, None));
    }

    #[test]
    fn a_grant_whose_commit_is_merely_slow_fails_open_only_in_shadow_mode() {
        let release = |fails_open| {
            let grant = WireDecision::from(&Decision::new(true, 1, 0, Source::Owner));
            let barrier = CommitBarrier {
                fails_open,
                ..CommitBarrier::confirmation(1, Slot::new(0).unwrap())
            };
            let pending = PendingDecision::new(Ok(grant), Some(barrier));
            pending.release(&CommitStatus::Pending).map(|it| it.source)
        };
        assert_eq!(release(FailsOpen::InOutage), Err(WireError::ResponseLost));
        assert_eq!(release(FailsOpen::Always), Ok(WireSource::Degraded));
    }

    #[test]
    fn a_slow_commit_does_not_turn_a_denied_waiter_reservation_or_lease_into_a_grant() {
        let denial = WireDecision {
            allowed: false,
            shadow_denied: false,
            limit: 1,
            window_ms: 1000,
            remaining: 0,
            reset_after_ms: 1000,
            replenish_after_ms: 1000,
            retry_after_ms: 1000,
            source: WireSource::Owner,
            receipt: None,
            cause: None,
            limits: None,
            permanent_block: false,
        };
        let barrier = CommitBarrier {
            fails_open: FailsOpen::InOutage,
            ..CommitBarrier::confirmation(1, Slot::new(0).unwrap())
        };
        let release = |body| PendingResponse::new(body, [barrier]).release(&CommitStatus::Pending);

        let lost = WireError::ResponseLost;
        for body in [
            ResponseBody::unreserved(denial.clone()),
            ResponseBody::unleased(denial.clone()),
        ] {
            assert_eq!(release(body), ResponseBody::Failed(lost.clone()));
        }
        let waiter = release(ResponseBody::Decisions(vec![Ok(denial)]));
        assert_eq!(waiter, ResponseBody::Decisions(vec![Err(lost)]));
    }
}

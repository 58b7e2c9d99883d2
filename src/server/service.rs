//! The door between the server and the limiter behind it.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use crate::policy::descriptors::DescriptorRules;
use crate::policy::{Durability, Limits};
use crate::protocol::admin::{AdminRequest, AdminResponse};
use crate::protocol::client::{CheckRequest, RequestBody, ResponseBody, WireDecision};
use crate::protocol::error::WireError;
use crate::protocol::hello::Welcome;
use crate::types::Slot;

/// What must be so before an answer may leave: the commit numbered `ticket` is kept as
/// `durability` says, here and on a majority of the slot's replicas. Of two waits the later includes
/// the other only if both its ticket and its durability do; see [`CommitBarrier::join`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CommitBarrier {
    /// Number of the commit that holds the change.
    pub(crate) commit: u64,
    /// How it must be kept.
    pub(crate) durability: Durability,
    /// The slot of what has changed; of a joined wait, that of its highest ticket.
    pub(crate) slot: Slot,
}

/// What is kept of what a wait was for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommitOutcome {
    /// All of it.
    Durable,
    /// All but what [`Host::is_lost`] says: too few replicas of its slot could be reached. It may
    /// stay counted, and is not granted.
    PartlyInDoubt,
}

impl CommitBarrier {
    /// The wait that includes both.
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

/// The answer to one check of a batch, and what must be so before it may leave.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PendingDecision {
    /// The decision or the error.
    pub(crate) decision: Result<WireDecision, WireError>,
    /// `None`: it may leave at once.
    pub(crate) barrier: Option<CommitBarrier>,
}

/// Answers the checks at `places` with `error`.
pub(super) fn fail_checks(answers: &mut [PendingDecision], places: &[usize], error: &WireError) {
    for &place in places {
        if let Some(answer) = answers.get_mut(place) {
            answer.decision = Err(error.clone());
            answer.barrier = None;
        }
    }
}

/// What a check is answered in the end.
pub(crate) type CheckResult = Result<WireDecision, WireError>;

/// Work that goes on beside a stream and belongs to it: dropped with it.
pub(crate) type BoxedTask<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// How a request came here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hop {
    /// From who wants to know: it may be passed on.
    Client,
    /// From a node that does not reach the owner: it may be passed on to the owner, and to nobody else.
    Relayed,
    /// Another node passed it on: it is answered here, if only that this node does not own its slot.
    Forwarded,
}

/// Whether a check counts or only looks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckMode {
    /// It counts if it is granted.
    Consume,
    /// It only looks.
    Peek,
}

/// A check that cannot be decided here and now.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DeferredCheck<'a> {
    /// What is asked.
    pub(crate) request: &'a CheckRequest<'a>,
    /// Whether it counts.
    pub(crate) mode: CheckMode,
    /// Time left until nobody waits for the answer any more.
    pub(crate) timeout: Duration,
}

/// What a task of [`Backend::defer`] has decided.
#[derive(Default)]
pub(crate) struct DeferredResults {
    /// Checks by their places in the list, and their answers; what was granted is kept.
    pub(crate) results: Vec<(usize, CheckResult)>,
    /// Tasks that decide those that the task has left over.
    pub(crate) remaining: Vec<BoxedTask<Self>>,
}

impl std::fmt::Debug for DeferredResults {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Resolved")
            .field("decided", &self.results)
            .field("more", &self.remaining.len())
            .finish()
    }
}

/// Runs a wait for a commit in a task of its own.
///
/// Work that belongs to a stream rests while the stream waits for something else. The wait goes on all the
/// same, and commits if nobody else does.
pub(crate) async fn spawn_durability_wait(
    kept: impl Future<Output = Result<CommitOutcome, WireError>> + Send + 'static,
) -> Result<CommitOutcome, WireError> {
    // A task that did not end has a panic or the runtime's end to answer for.
    tokio::spawn(kept)
        .await
        .unwrap_or(Err(WireError::StorageFailed))
}

/// The answer to a command.
pub(crate) enum CommandResponse {
    /// It is there, and may leave once this is kept.
    Ready(ResponseBody, Option<CommitBarrier>),
    /// The command is carried out elsewhere or later; the answer may leave when it is there.
    Deferred(BoxedTask<ResponseBody>),
    /// It may take as long as the request lets it, and is not worth waiting for when the
    /// node stops.
    LongPoll(BoxedTask<ResponseBody>),
}

impl std::fmt::Debug for CommandResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Ready(body, wait) => f.debug_tuple("Now").field(body).field(wait).finish(),
            Self::Deferred(_) => f.write_str("Later"),
            Self::LongPoll(_) => f.write_str("Open"),
        }
    }
}

/// The node that a request has come to, whoever decides it. Everything but [`Host::admin`] and
/// [`Host::kept`] returns at once.
pub(crate) trait Host: Send + Sync + 'static {
    /// The answer to a hello, once the versions agree on `version`.
    fn welcome(&self, version: u16) -> Welcome;

    /// What the policy of this name allows a key.
    fn limits(&self, policy: &str, key: &str) -> Result<Limits, WireError>;

    /// Which policies Envoy's descriptors are held to.
    fn descriptor_rules(&self) -> Arc<DescriptorRules>;

    /// Carries out an admin's request.
    fn admin(
        self: &Arc<Self>,
        request: &AdminRequest<'_>,
    ) -> impl Future<Output = AdminResponse> + Send
    where
        Self: Sized;

    /// Resolves when `wait` holds, but for what is lost; or fails when the storage did: then no permit
    /// behind it may be granted. Cancel safe.
    fn wait_durable(
        &self,
        wait: CommitBarrier,
    ) -> impl Future<Output = Result<CommitOutcome, WireError>> + Send
    where
        Self: Sized;

    /// Whether what a single answer waits for is lost, once [`Host::kept`] has resolved for it, or
    /// for a wait that includes it, with [`CommitOutcome::PartlyInDoubt`].
    fn is_in_doubt(&self, wait: CommitBarrier) -> bool;

    /// Counts connections, for the status.
    fn set_open_connections(&self, open: usize);

    /// Counts answers that became errors after [`Backend::decide`] or [`Backend::command`], for the status.
    fn record_late_errors(&self, answers: usize);

    /// Counts a request turned away because of a bound, for the status.
    fn record_overload(&self);
}

/// What the server asks of the limiter. All of it returns at once.
pub(crate) trait Backend: Host {
    /// Decides `asks` as one batch and appends one answer for each, in order. Returns the places, in
    /// order, of those that cannot be decided here and now: their answers stand for nothing, and
    /// [`Backend::defer`] takes them on.
    fn decide(
        &self,
        asks: &[CheckRequest<'_>],
        mode: CheckMode,
        answers: &mut Vec<PendingDecision>,
    ) -> Vec<usize>;

    /// Has what [`Backend::decide`] left over decided. Each task decides some of `asks`, and together
    /// they decide each once. What one task waits for holds up no other.
    fn defer(
        self: &Arc<Self>,
        asks: &[DeferredCheck<'_>],
        via: Hop,
    ) -> Vec<BoxedTask<DeferredResults>>;

    /// Carries out any request but checks and peeks (which it answers with `Malformed`); the caller
    /// waits for as long as `left`.
    fn command(
        self: &Arc<Self>,
        body: &RequestBody<'_>,
        left: Duration,
        via: Hop,
    ) -> CommandResponse;
}

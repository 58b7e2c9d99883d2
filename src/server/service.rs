//! The door between the server and the limiter behind it.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use crate::cluster::proxy::{
    BoxedTask, CommandResponse, DeferredCheck, DeferredResults, Hop, spawn_durability_wait,
};
pub(crate) use crate::engine::{
    CheckMode, CheckResult, CommitBarrier, CommitOutcome, GrantTracker, PendingDecision,
};
use crate::policy::Limits;
use crate::policy::descriptors::DescriptorRules;
use crate::protocol::admin::{AdminRequest, AdminResponse};
use crate::protocol::client::{CheckRequest, RequestBody};
use crate::protocol::error::WireError;
use crate::protocol::hello::Welcome;

/// Answers the checks at `places` with `error`.
pub(super) fn fail_checks(answers: &mut [PendingDecision], places: &[usize], error: &WireError) {
    for &place in places {
        if let Some(answer) = answers.get_mut(place) {
            answer.decision = Err(error.clone());
            answer.barrier = None;
        }
    }
}

/// The node that a request has come to, whoever decides it. Everything but [`Host::admin`] and
/// [`Host::kept`] returns at once.
pub(crate) trait Host: GrantTracker + 'static {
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

    /// Counts connections, for the status.
    fn set_open_connections(&self, open: usize);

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

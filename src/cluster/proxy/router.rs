//! The limiter that the server asks: this node's own for what it serves, and other nodes for the
//! rest.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::forwarder::{Forwarder, with_margin};
use super::local::LocalLimiter;
use crate::engine::decide::OnEvicted;
use crate::policy::Limits;
use crate::policy::descriptors::DescriptorRules;
use crate::protocol::admin::{AdminRequest, AdminResponse};
use crate::protocol::client::{CheckRequest, RequestBody, ResponseBody};
use crate::protocol::error::WireError;
use crate::protocol::hello::Welcome;
use crate::routing::slot_map::SlotRoute;
use crate::server::{
    Backend, BoxedTask, CheckMode, CommandResponse, CommitBarrier, CommitOutcome, DeferredCheck,
    DeferredResults, Hop, Host, PendingDecision, spawn_durability_wait,
};

/// Most batches whose states are read from the store at once, by a thread each: as many as a disk
/// serves well. What waits for its turn is bounded by what a stream may have in flight.
const MAX_CONCURRENT_READS: usize = 8;

/// A node's own limiter and the way to those of others.
#[derive(Debug)]
pub(crate) struct Router<L> {
    pub(super) local: Arc<L>,
    pub(super) forwarder: Arc<Forwarder>,
    /// Taken while the store is read.
    pub(super) reads: Arc<Semaphore>,
}

impl<L: LocalLimiter> Router<L> {
    /// Decides by `local` what it serves, and passes the rest on.
    pub(crate) fn new(local: Arc<L>, forwarder: Arc<Forwarder>) -> Self {
        Self {
            local,
            forwarder,
            reads: Arc::new(Semaphore::new(MAX_CONCURRENT_READS)),
        }
    }

    /// Closes the connections to other nodes that this thread has asked over: it asks nothing any more.
    pub(crate) fn close_thread_connections(&self) {
        self.forwarder.close_thread_connections();
    }

    /// As [`Host::kept`], but for a caller that waits for as long as `left`.
    ///
    /// # Errors
    /// [`WireError::ResponseLost`] if it was not kept in time, and may be still.
    pub(super) async fn kept_in_time(
        &self,
        wait: CommitBarrier,
        left: Duration,
    ) -> Result<CommitOutcome, WireError> {
        let local = Arc::clone(&self.local);
        // The task itself ends in time, so that none are left behind while a disk stalls.
        spawn_durability_wait(async move {
            let kept = timeout(with_margin(left), local.wait_durable(wait)).await;
            kept.unwrap_or(Err(WireError::ResponseLost))
        })
        .await
    }
}

impl<L: LocalLimiter> Backend for Router<L> {
    fn decide(
        &self,
        asks: &[CheckRequest<'_>],
        mode: CheckMode,
        answers: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        self.local.decide(asks, mode, OnEvicted::Defer, answers)
    }

    fn defer(
        self: &Arc<Self>,
        asks: &[DeferredCheck<'_>],
        via: Hop,
    ) -> Vec<BoxedTask<DeferredResults>> {
        self.defer_checks(asks, via)
    }

    fn command(
        self: &Arc<Self>,
        body: &RequestBody<'_>,
        left: Duration,
        via: Hop,
    ) -> CommandResponse {
        if let RequestBody::ReplicaRoutes { known } = body {
            let routes = self.forwarder.watch_routes(*known, left);
            return CommandResponse::LongPoll(Box::pin(async move {
                match routes.await {
                    Ok(routes) => ResponseBody::ReplicaRoutes(Box::new(routes)),
                    Err(error) => ResponseBody::Failed(error),
                }
            }));
        }
        match self.local.execute(body, OnEvicted::Defer) {
            Some((body, wait)) => CommandResponse::Ready(body, wait),
            None => self.command_elsewhere(body, left, via),
        }
    }
}

impl<L: LocalLimiter> Host for Router<L> {
    fn welcome(&self, version: u16) -> Welcome {
        self.local.welcome(version)
    }

    fn limits(&self, policy: &str, key: &str) -> Result<Limits, WireError> {
        self.local.limits(policy, key)
    }

    fn descriptor_rules(&self) -> Arc<DescriptorRules> {
        self.local.descriptor_rules()
    }

    async fn admin(self: &Arc<Self>, request: &AdminRequest<'_>) -> AdminResponse {
        if let AdminRequest::Inspect(target) = request {
            let slot = self.local.slot(target.key);
            if let SlotRoute::Proxy(_) = self.forwarder.route(slot) {
                return AdminResponse::Failed(self.forwarder.not_owner(slot));
            }
        }
        self.local.admin(request).await
    }

    fn wait_durable(
        &self,
        wait: CommitBarrier,
    ) -> impl Future<Output = Result<CommitOutcome, WireError>> + Send {
        self.local.wait_durable(wait)
    }

    fn is_in_doubt(&self, wait: CommitBarrier) -> bool {
        self.local.is_in_doubt(wait)
    }

    fn set_open_connections(&self, open: usize) {
        self.local.set_open_connections(open);
    }

    fn record_late_errors(&self, answers: usize) {
        self.local.record_late_errors(answers);
    }

    fn record_overload(&self) {
        self.local.record_overload();
    }
}

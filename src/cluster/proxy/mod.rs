//! Routes requests that this node cannot answer immediately.
//!
//! Every request tries the local engine first. [`RequestRouter`] sends whatever that defers down
//! one of three paths:
//!
//! - **Another node owns the slot.** The request is forwarded to the owner ([`forwarder`]).
//! - **The slot is frozen**, usually because of a hand-off. The request waits.
//! - **The key was evicted to disk.** It is decided on a blocking thread ([`local`]).
//!
//! A forwarded request is never forwarded again: the receiver decides it, waits for the slot, or
//! names the owner. A node can also send a request through a *relay*: another replica, which
//! forwards it to the owner and nowhere else. So there are no loops. It does that in two cases:
//!
//! - It has no replica of a check's slot, and another node of its zone has. That saves a round trip
//!   between zones.
//! - It cannot reach the owner itself.
//!
//! One loop ([`retry`]) moves checks and commands between these paths until their deadline, and
//! in an outage then applies the policy's `on_failure`. Each owner gets its own tasks and its own
//! bounded queues, so a slow or dead owner delays only its own keys.
//!
//! A [`waiter`] takes the same paths, but no room in those queues.

pub mod deferred;
pub mod forwarder;
mod local;
mod peers;
mod request;
mod retry;
mod waiter;

use std::sync::Arc;
use std::time::Duration;

use ratelimit_core::protocol::client::{RequestBody, ResponseBody};
use ratelimit_core::protocol::error::WireError;
use ratelimit_engine::{OnEvicted, PendingResponse};

pub use self::deferred::{
    BoxedTask, CommandResponse, DeferredCheck, DeferredResults, Hop, with_margin,
};
pub use self::forwarder::{Forwarder, ProxyOptions};
use self::local::LocalExecutor;
pub use self::local::LocalLimiter;
pub(crate) use self::peers::{peer_setup, relay_setup};
pub use self::retry::OVERLOADED;
use self::retry::RetryLoop;
use self::waiter::Waiter;

/// Completes the checks that the local limiter has deferred, and executes commands where their key
/// is. No method blocks.
#[derive(Debug)]
pub struct RequestRouter {
    limiter: Arc<dyn LocalLimiter>,
    forwarder: Arc<Forwarder>,
    pub retry: Arc<RetryLoop>,
}

impl RequestRouter {
    pub fn new(limiter: Arc<dyn LocalLimiter>, forwarder: Arc<Forwarder>) -> Self {
        let local = LocalExecutor::new(Arc::clone(&limiter));
        Self {
            retry: Arc::new(RetryLoop::new(local, Arc::clone(&forwarder))),
            limiter,
            forwarder,
        }
    }

    /// Returns independent tasks that together decide each of `checks` exactly once.
    pub fn defer(&self, checks: &[DeferredCheck<'_>], hop: Hop) -> Vec<BoxedTask<DeferredResults>> {
        self.retry.start_checks(checks, hop)
    }

    /// Executes any request other than a check or peek.
    pub fn command(&self, body: &RequestBody<'_>, timeout: Duration, hop: Hop) -> CommandResponse {
        if let RequestBody::ReplicaRoutes { known_tag } = body {
            let routes = self.forwarder.watch_routes(*known_tag, timeout);
            return CommandResponse::LongPoll(Box::pin(async move {
                match routes.await {
                    Ok(routes) => ResponseBody::ReplicaRoutes(Box::new(routes)),
                    Err(error) => ResponseBody::Failed(error),
                }
            }));
        }
        if let Some((request, context)) = body.as_wait() {
            let slot = request.check.target.slot(|key| self.limiter.slot_of(key));
            let start = |waiter| self.retry.start_waiter(waiter, slot, hop);
            return match Waiter::admit(request, context, timeout, &*self.limiter) {
                Ok(waiter) if waiter.may_queue() => CommandResponse::LongPoll(start(waiter)),
                Ok(waiter) => CommandResponse::Deferred(start(waiter)),
                Err(error) => CommandResponse::Ready(PendingResponse::failed(error)),
            };
        }
        if let Some(response) = self.limiter.execute(body, OnEvicted::Defer) {
            return CommandResponse::Ready(response);
        }

        // The engine has deferred the command, so it follows its slot through the retry loop.
        let slot = match (body, body.command_target()) {
            (RequestBody::List(request), _) => request.slot(),
            (_, Some(target)) => target.slot(|key| self.limiter.slot_of(key)),
            (_, None) => {
                let reason = "the request is not a command".to_owned();
                let error = WireError::Malformed { reason };
                return CommandResponse::Ready(PendingResponse::failed(error));
            }
        };
        CommandResponse::Deferred(self.retry.start_command(body, slot, timeout, hop))
    }

    /// Closes the calling thread's connections to other nodes. A worker calls this when it stops.
    pub fn close_thread_connections(&self) {
        self.forwarder.close_thread_connections();
    }
}

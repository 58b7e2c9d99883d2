//! The retry loop for commands (refund, reserve, settle, cancel and reset).
//!
//! A command that may have been executed is never sent again: a refund that runs twice would let
//! the key exceed its limit.

use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::deferred::{CommandResponse, Hop};
use super::forwarder::{ForwardRequest, Forwarder, QUEUE_FULL, mark_proxied};
use super::local::{LocalExecutor, LocalLimiter};
use super::peers::ForwardError;
use super::retry::ForwardRetries;
use crate::client::EncodedRequest;
use crate::engine::{GrantFilter, OnEvicted, clock, release_command_response};
use crate::protocol::client::{RequestBody, ResponseBody};
use crate::protocol::error::WireError;
use crate::protocol::frame;
use crate::routing::slot_map::SlotRoute;
use crate::types::NodeId;

/// Executes deferred commands by forwarding them, reading their keys, or waiting for their slots.
#[derive(Debug)]
pub(super) struct CommandProxy {
    local: LocalExecutor,
    forwarder: Arc<Forwarder>,
}

impl CommandProxy {
    pub(super) const fn new(local: LocalExecutor, forwarder: Arc<Forwarder>) -> Self {
        Self { local, forwarder }
    }

    pub(super) fn start(
        self: &Arc<Self>,
        body: &RequestBody<'_>,
        timeout: Duration,
        hop: Hop,
    ) -> CommandResponse {
        let reject = |error| CommandResponse::Ready(ResponseBody::Failed(error), None);
        let Some(target) = body.command_target() else {
            let reason = "the request is not a command".to_owned();
            return reject(WireError::Malformed { reason });
        };
        let Ok(encoded) = EncodedRequest::command(body) else {
            return reject(WireError::Unavailable);
        };
        let command = ForwardRequest {
            encoded,
            checks: 1,
            slot: self.local.limiter().slot_of(target.key),
            deadline: clock::mono_now().plus(timeout),
        };
        CommandResponse::Deferred(Box::pin(Arc::clone(self).run(command, hop)))
    }

    async fn run(self: Arc<Self>, command: ForwardRequest, hop: Hop) -> ResponseBody {
        let forwarder = &self.forwarder;
        if forwarder.is_evicted() {
            return self.owner_unreachable(&command, WireError::Unavailable);
        }
        let mut changes = forwarder.subscribe();
        let mut timeout = pin!(forwarder.owner_wait_timer(command.remaining()));
        let mut retry = ForwardRetries::new(hop);
        loop {
            changes.borrow_and_update();
            if let SlotRoute::Proxy(owner) = forwarder.route(command.slot) {
                if hop == Hop::Forwarded {
                    return ResponseBody::Failed(forwarder.not_owner(command.slot));
                }
                match self.forward(owner, &command, retry).await {
                    ControlFlow::Break(response) => return response,
                    ControlFlow::Continue(next) => retry = next,
                }
                continue;
            }
            if let Some(response) = self.execute_locally(&command).await {
                return response;
            }
            if forwarder.is_ownerless(command.slot) {
                return self.owner_unreachable(&command, WireError::Unavailable);
            }
            tokio::select! {
                changed = changes.changed() => if changed.is_err() {
                    return ResponseBody::Failed(WireError::Unavailable);
                },
                () = timeout.as_mut() => {
                    return ResponseBody::Failed(forwarder.owner_wait_timed_out(1));
                }
            }
        }
    }

    /// Sends the command to `owner`. Continues only if it was certainly not executed and a retry is
    /// left.
    async fn forward(
        &self,
        owner: NodeId,
        command: &ForwardRequest,
        retry: ForwardRetries,
    ) -> ControlFlow<ResponseBody, ForwardRetries> {
        let forwarder = &self.forwarder;
        let (error, caller_error) = match forwarder.forward(owner, command, retry.hop()).await {
            Ok(ResponseBody::Failed(WireError::NotOwner { epoch, owner, .. })) => {
                if forwarder.on_not_owner(command.slot, epoch, NodeId(owner)) {
                    return self.continue_with(retry.retry());
                }
                return self.retry_after_route_update(command, retry).await;
            }
            Ok(ResponseBody::Failed(WireError::Unavailable)) => {
                return self.retry_after_route_update(command, retry).await;
            }
            Ok(ResponseBody::Reserved {
                decision,
                reservation,
            }) => {
                return ControlFlow::Break(ResponseBody::Reserved {
                    decision: mark_proxied(decision),
                    reservation,
                });
            }
            Ok(response) => return ControlFlow::Break(response),
            Err(ForwardError::Overloaded) => {
                return ControlFlow::Break(ResponseBody::Failed(QUEUE_FULL));
            }
            Err(error @ (ForwardError::NoAddress | ForwardError::NotSent(_))) => {
                let has_moved = forwarder.route(command.slot) != SlotRoute::Proxy(owner);
                match retry.retry().filter(|_| has_moved) {
                    Some(retry) => return ControlFlow::Continue(retry),
                    None => (error, WireError::Unavailable),
                }
            }
            Err(error @ (ForwardError::Lost | ForwardError::InDoubt(_))) => {
                (error, WireError::ResponseLost)
            }
        };
        forwarder.log_unreachable(owner, 1, &error);
        ControlFlow::Break(self.owner_unreachable(command, caller_error))
    }

    async fn retry_after_route_update(
        &self,
        command: &ForwardRequest,
        retry: ForwardRetries,
    ) -> ControlFlow<ResponseBody, ForwardRetries> {
        let retry = self.continue_with(retry.retry_after_route_update())?;
        self.forwarder
            .wait_for_route_update(command.remaining())
            .await;
        ControlFlow::Continue(retry)
    }

    /// Fails the command if its retries are used up.
    fn continue_with(
        &self,
        retry: Option<ForwardRetries>,
    ) -> ControlFlow<ResponseBody, ForwardRetries> {
        match retry {
            Some(retry) => ControlFlow::Continue(retry),
            None => {
                ControlFlow::Break(ResponseBody::Failed(self.forwarder.owner_wait_timed_out(1)))
            }
        }
    }

    /// The response when the owner did not answer. A reservation is decided by `on_failure`, and
    /// anything that the owner may have reserved stays counted. Other commands fail with `error`.
    fn owner_unreachable(&self, command: &ForwardRequest, error: WireError) -> ResponseBody {
        let Some(RequestBody::Reserve { check, .. }) = decode(&command.encoded) else {
            return ResponseBody::Failed(error);
        };
        match self.local.limiter().owner_unreachable(&check) {
            Ok(decision) => ResponseBody::Reserved {
                decision,
                reservation: None,
            },
            Err(error) => ResponseBody::Failed(error),
        }
    }

    /// Executes the command on the local limiter and waits for durability. Returns `None` if its
    /// slot is not served here.
    async fn execute_locally(&self, command: &ForwardRequest) -> Option<ResponseBody> {
        let limiter = self.local.limiter();
        let mut executed = limiter.execute(&decode(&command.encoded)?, OnEvicted::Defer);
        if executed.is_none() && limiter.serves(command.slot) {
            let encoded = command.encoded.clone();
            let load = move |limiter: &dyn LocalLimiter| {
                limiter.execute(&decode(&encoded)?, OnEvicted::Load)
            };
            match self.local.run_blocking(command.remaining(), load).await {
                Ok(loaded) => executed = loaded,
                Err(error) => return Some(ResponseBody::Failed(error)),
            }
        }
        let (response, barrier) = executed?;
        let Some(barrier) = barrier else {
            return Some(response);
        };
        let outcome = self.local.wait_durable(barrier, command.remaining()).await;
        let filter = GrantFilter::new(&outcome, limiter);
        Some(release_command_response(&response, Some(barrier), filter))
    }
}

fn decode(encoded: &EncodedRequest) -> Option<RequestBody<'_>> {
    frame::decode(encoded.body()).ok()
}

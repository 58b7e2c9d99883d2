//! Commands for keys that this node does not serve: passed on whole. One that may have been carried
//! out is never sent again, since a refund that is carried out twice lets too much through.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::checks::{RetryState, proxied};
use super::forwarder::{queue_full, with_margin};
use super::local::LocalLimiter;
use super::peers::ForwardError;
use super::router::Router;
use crate::client::peer_request::EncodedRequest;
use crate::engine::clock;
use crate::engine::decide::OnEvicted;
use crate::protocol::client::{CheckRequest, RequestBody, ResponseBody};
use crate::protocol::error::WireError;
use crate::protocol::frame;
use crate::routing::slot_map::SlotRoute;
use crate::server::{CommandResponse, GrantFilter, Hop, release_command_response};
use crate::types::{MonoTime, NodeId, Slot};

/// A command on its way.
struct Command {
    request: EncodedRequest,
    slot: Slot,
    deadline: MonoTime,
}

impl<L: LocalLimiter> Router<L> {
    /// Has a command carried out where its key is owned.
    pub(super) fn command_elsewhere(
        self: &Arc<Self>,
        body: &RequestBody<'_>,
        left: Duration,
        via: Hop,
    ) -> CommandResponse {
        let Some(key) = key_of(body) else {
            let reason = "this is not a command".to_owned();
            return CommandResponse::Ready(failed(WireError::Malformed { reason }), None);
        };
        let Ok(request) = EncodedRequest::command(body) else {
            return CommandResponse::Ready(failed(WireError::Unavailable), None);
        };
        let command = Command {
            request,
            slot: self.local.slot(key),
            deadline: clock::mono_now().plus(left),
        };
        let this = Arc::clone(self);
        CommandResponse::Deferred(Box::pin(async move { this.carry_on(command, via).await }))
    }

    async fn carry_on(self: Arc<Self>, command: Command, via: Hop) -> ResponseBody {
        if self.forwarder.is_evicted() {
            return self.without_owner(&command);
        }
        let mut changes = self.forwarder.subscribe();
        let mut over = pin!(tokio::time::sleep(
            self.forwarder
                .options
                .owner_wait
                .min(with_margin(command.left()))
        ));
        let mut leg = RetryState::first(via);
        loop {
            changes.borrow_and_update();
            match (self.forwarder.route(command.slot), via) {
                (SlotRoute::Proxy(_), Hop::Forwarded) => {
                    return failed(self.forwarder.not_owner(command.slot));
                }
                (SlotRoute::Proxy(owner), Hop::Client | Hop::Relayed) => {
                    match self.pass_on(owner, &command, leg).await {
                        Ok(body) => return body,
                        Err(next) => leg = next,
                    }
                    continue;
                }
                (SlotRoute::Local | SlotRoute::Unknown, _) => {}
            }
            if let Some(body) = self.carry_out_here(&command).await {
                return body;
            }
            if self.forwarder.is_ownerless(command.slot) {
                return self.without_owner(&command);
            }
            tokio::select! {
                // Both arms are cancel safe.
                changed = changes.changed() => if changed.is_err() {
                    return failed(WireError::Unavailable);
                },
                () = over.as_mut() => return failed(self.forwarder.sealed_out(1)),
            }
        }
    }

    /// Has `owner` carry a command out; the next leg if it is another node's.
    async fn pass_on(
        &self,
        owner: NodeId,
        command: &Command,
        leg: RetryState,
    ) -> Result<ResponseBody, RetryState> {
        let request = (command.request.clone(), 1);
        let (forwarder, deadline) = (&self.forwarder, command.deadline);
        let asked = forwarder.ask_or_relay(owner, command.slot, &request, deadline, leg.via);
        let why = match asked.await {
            Ok(ResponseBody::Failed(WireError::NotOwner { epoch, owner, .. })) => {
                let is_news = self.forwarder.learn(command.slot, epoch, owner);
                return self.once_more(leg, is_news, command).await;
            }
            Ok(ResponseBody::Failed(WireError::Unavailable)) => {
                return self.once_more(leg, false, command).await;
            }
            Ok(ResponseBody::Reserved {
                decision,
                reservation,
            }) => {
                return Ok(ResponseBody::Reserved {
                    decision: proxied(decision),
                    reservation,
                });
            }
            Ok(body) => return Ok(body),
            Err(ForwardError::Overloaded) => return Ok(failed(queue_full())),
            Err(why @ (ForwardError::NoAddress | ForwardError::NotSent(_))) => {
                let moved = self.forwarder.route(command.slot) != SlotRoute::Proxy(owner);
                match leg.retried().filter(|_| moved) {
                    Some(leg) => return Err(leg),
                    None => why,
                }
            }
            Err(why @ (ForwardError::Lost | ForwardError::InDoubt(_))) => why,
        };
        self.forwarder.unanswered(owner, 1, &why);
        Ok(self.without_answer(command, &why))
    }

    async fn once_more(
        &self,
        leg: RetryState,
        is_news: bool,
        command: &Command,
    ) -> Result<ResponseBody, RetryState> {
        let next = if is_news { leg.retried() } else { leg.paused() };
        let Some(leg) = next else {
            return Ok(failed(self.forwarder.sealed_out(1)));
        };
        if !is_news {
            let wait = self.forwarder.options.route_update_wait.min(command.left());
            let mut changes = self.forwarder.subscribe();
            // Whether there was news or not, it is sent.
            drop(tokio::time::timeout(wait, changes.changed()).await);
        }
        Err(leg)
    }

    /// What is answered when there is no owner that could be asked.
    fn without_owner(&self, command: &Command) -> ResponseBody {
        let why = ForwardError::NotSent(WireError::Unavailable.into());
        self.without_answer(command, &why)
    }

    /// What is answered when the owner did not: a reservation goes by `on_failure`, and what the
    /// owner may have reserved stays counted; of all else the caller is told what is known.
    fn without_answer(&self, command: &Command, why: &ForwardError) -> ResponseBody {
        if let Some(RequestBody::Reserve { check: ask, .. }) = command.body() {
            return self.reserve_without_owner(&ask);
        }
        failed(match why {
            ForwardError::Lost | ForwardError::InDoubt(_) => WireError::ResponseLost,
            ForwardError::Overloaded => queue_full(),
            ForwardError::NoAddress | ForwardError::NotSent(_) => WireError::Unavailable,
        })
    }

    fn reserve_without_owner(&self, ask: &CheckRequest<'_>) -> ResponseBody {
        match self.local.owner_unreachable(ask) {
            Ok(decision) => ResponseBody::Reserved {
                decision,
                reservation: None,
            },
            Err(error) => failed(error),
        }
    }

    /// Carries a command out by the local limiter; `None` if that does not serve its slot.
    async fn carry_out_here(self: &Arc<Self>, command: &Command) -> Option<ResponseBody> {
        let at_once = self.local.execute(&command.body()?, OnEvicted::Defer);
        let done = if at_once.is_some() || !self.local.serves(command.slot) {
            Ok(at_once)
        } else {
            let left = command.left();
            self.carry_out_reading(&command.request, left).await
        };
        let (body, wait) = match done {
            Ok(done) => done?,
            Err(error) => return Some(failed(error)),
        };
        let Some(wait) = wait else {
            return Some(body);
        };
        let kept = self.kept_in_time(wait, command.left()).await;
        let outcome = GrantFilter::new(&kept, &**self);
        Some(release_command_response(&body, Some(wait), outcome))
    }
}

impl Command {
    fn left(&self) -> Duration {
        self.deadline.since(clock::mono_now())
    }

    fn body(&self) -> Option<RequestBody<'_>> {
        frame::decode(self.request.body()).ok()
    }
}

/// The key that a command is about; `None` for what is no command.
const fn key_of<'a>(body: &RequestBody<'a>) -> Option<&'a str> {
    match body {
        RequestBody::Refund { target, .. }
        | RequestBody::Settle { target, .. }
        | RequestBody::Cancel { target, .. }
        | RequestBody::Reset { target } => Some(target.key),
        RequestBody::Reserve { check: ask, .. } => Some(ask.target.key),
        RequestBody::Check(_) | RequestBody::Peek(_) | RequestBody::ReplicaRoutes { .. } => None,
    }
}

const fn failed(error: WireError) -> ResponseBody {
    ResponseBody::Failed(error)
}

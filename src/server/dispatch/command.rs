//! Commands, which are all requests other than checks and peeks.

use std::pin::pin;
use std::slice;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{Either, select};
use ratelimit_cluster::audit::key_change;
use ratelimit_cluster::proxy::{BoxedTask, CommandResponse, Hop, with_margin};
use ratelimit_core::protocol::client::{
    PolicyRef, RequestBody, ResponseBody, WaitContext, WaitRequest,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::runtime::containment::Contained;
use ratelimit_core::types::{MonoTime, Role};

use super::Dispatcher;
use super::activity::CallerOutcome;
use super::gate::{blame_hot_key, new_check};
use super::recorder::InFlightCall;
use crate::admission::Admission;
use crate::auth::Permission;

/// Starts a command that has been authorized and admitted. The task yields its response once its
/// effect is durable.
pub(crate) fn start_command(
    dispatcher: &Dispatcher,
    command: &RequestBody<'_>,
    arrived: MonoTime,
    timeout: Duration,
) -> BoxedTask<ResponseBody> {
    if let Err(error) = admit_new_check(dispatcher, command, timeout) {
        return failed(error);
    }
    if let Some((waiter, context)) = command.as_wait() {
        return start_waiter(dispatcher.clone(), waiter.clone(), context, timeout);
    }
    if key_change::is_audited(command) {
        return start_change(dispatcher, command, arrived, timeout);
    }
    execute(dispatcher.clone(), command, arrived, timeout)
}

/// Fails if `command` is a reservation, a lease or a waiter that the worker has no time for.
fn admit_new_check(
    dispatcher: &Dispatcher,
    command: &RequestBody<'_>,
    timeout: Duration,
) -> Result<(), WireError> {
    let is_waiter = command.as_wait().is_some();
    // A waiter that another node has admitted may have been waiting for long.
    let has_begun = is_waiter && dispatcher.hop() != Hop::Client;
    let Some(check) = new_check(command).filter(|_| !has_begun) else {
        return Ok(());
    };
    dispatcher
        .gate()
        .offer_call(slice::from_ref(check), timeout)
}

/// Answers a command with an error if its `task` panics.
pub(crate) fn contain_command(
    task: BoxedTask<ResponseBody>,
) -> impl Future<Output = ResponseBody> + Send {
    let failed = |panicked| ResponseBody::Failed(WireError::from(panicked));
    Contained::new(task).map(move |result| result.unwrap_or_else(failed))
}

/// Passes `command` to the backend, and records its outcome and latency.
fn execute(
    dispatcher: Dispatcher,
    command: &RequestBody<'_>,
    arrived: MonoTime,
    timeout: Duration,
) -> BoxedTask<ResponseBody> {
    let policies = dispatcher
        .recorder()
        .policies_to_count(command.claimed_check());
    let is_hot = new_check(command).is_some_and(|check| dispatcher.gate().is_hot(check));
    let pending = dispatcher
        .backend()
        .command(command, timeout, dispatcher.hop());
    Box::pin(async move {
        let is_long_poll = matches!(pending, CommandResponse::LongPoll(_));
        let call = InFlightCall::start(&dispatcher, policies);
        let response = match finish(&dispatcher, pending, timeout).await {
            ResponseBody::Failed(error) => ResponseBody::Failed(blame_hot_key(error, is_hot)),
            response => response,
        };

        if !is_long_poll {
            call.finish([CallerOutcome::of_response(&response)], arrived);
        }
        response
    })
}

/// Returns the task that answers `waiter`, within its wait plus `timeout`. Dropping the task takes
/// the waiter out of its queue.
///
/// No latency is recorded, and no outcome if the caller gives up: neither says anything about the
/// node's health.
fn start_waiter(
    dispatcher: Dispatcher,
    mut waiter: WaitRequest<'_>,
    context: WaitContext,
    timeout: Duration,
) -> BoxedTask<ResponseBody> {
    // Only the node that the client is connected to knows whose bound the waiter counts towards.
    if let Some(caller) = dispatcher.origin.caller()
        && dispatcher.hop() == Hop::Client
    {
        waiter.caller = Some(caller.id());
    }
    let policies = dispatcher.recorder().policies_to_count([&waiter.check]);
    let command = RequestBody::Wait {
        request: waiter,
        context,
    };
    let pending = dispatcher
        .backend()
        .command(&command, timeout, dispatcher.hop());
    Box::pin(async move {
        let response = finish(&dispatcher, pending, timeout).await;
        let outcome = CallerOutcome::of_waiter(&response);
        dispatcher.recorder().record([(&policies, [outcome])], None);
        response
    })
}

/// Changes a key, and records that in the audit log.
///
/// The change runs to its end even if the returned task is dropped, so that a caller cannot keep
/// the old value and the outcome out of the audit log by hanging up.
fn start_change(
    dispatcher: &Dispatcher,
    change: &RequestBody<'_>,
    arrived: MonoTime,
    timeout: Duration,
) -> BoxedTask<ResponseBody> {
    let permission = |protocol| Permission::for_command(change, protocol);
    let mut actor = match dispatcher.origin.authorized_actor(permission) {
        Ok(actor) => actor,
        Err(error) => return failed(error),
    };
    let role = actor.role;
    // What a node passes on for clients must not crowd out the lines of admins.
    if role == Role::Node && !matches!(permission(actor.protocol), Permission::Administer(_)) {
        actor.role = Role::Client;
    }
    let target = change.command_target();
    let hash = target.and_then(|target| dispatcher.policies(|it| it.shown_hash(target)));
    let entry = key_change::begin(&actor, change, hash);
    let response = match apply_max_pause(dispatcher, role, change) {
        Ok(change) => execute(dispatcher.clone(), &change, arrived, timeout),
        Err(error) => failed(error),
    };

    let audited = Box::pin(async move {
        let response = response.await;
        if let Some(entry) = entry {
            key_change::finish(entry, &response);
        }
        response
    });
    let task = tokio::spawn(contain_command(audited));
    Box::pin(async {
        let lost = ResponseBody::Failed(WireError::ResponseLost);
        task.await.unwrap_or(lost)
    })
}

/// Cuts a client's pause to the policy's `max_pause`. Refusing a longer one would leave the key
/// unpaused.
fn apply_max_pause<'a>(
    dispatcher: &Dispatcher,
    role: Role,
    change: &RequestBody<'a>,
) -> Result<RequestBody<'a>, WireError> {
    let mut change = change.clone();
    if let RequestBody::Pause {
        target,
        duration_ms,
        ..
    } = &mut change
        && role == Role::Client
        && *duration_ms > 0
    {
        let Some(max_pause) = dispatcher.policies(|it| it.max_pause(&target.policy))? else {
            let setting = match target.policy {
                PolicyRef::Named(_) => "its `max_pause`",
                PolicyRef::Inline { .. } => "`max_inline_pause` at the top",
            };
            let reason = format!(
                "policy `{}` does not let clients pause its keys; set {setting} in \
                 limits.toml, or pause as an admin",
                target.policy.name()
            );
            return Err(WireError::CommandRefused { reason });
        };
        let max_ms = u64::try_from(max_pause.as_millis()).unwrap_or(u64::MAX);
        *duration_ms = max_ms.min(*duration_ms);
    }
    Ok(change)
}

/// Waits for the commit of a command that was executed here, or else runs its task.
async fn finish(
    dispatcher: &Dispatcher,
    pending: CommandResponse,
    timeout: Duration,
) -> ResponseBody {
    match pending {
        CommandResponse::Ready(response) => {
            let timeout = with_margin(timeout);
            dispatcher
                .wait_durable(response.barriers(), 1, timeout)
                .await;
            response.release(dispatcher.backend().grants())
        }
        CommandResponse::Deferred(task) => {
            if let Err(error) = dispatcher
                .gate()
                .admit(Admission::can_defer, 1, timeout)
                .await
            {
                return ResponseBody::Failed(error);
            }
            let _permit = dispatcher.admission().track_deferred(1);
            task.await
        }
        // It takes no permit, because idle clients would otherwise use up the node's capacity.
        CommandResponse::LongPoll(task) => {
            let shutdown = pin!(dispatcher.lifecycle().shutdown_signal().triggered());
            // Not `tokio::select!`, which polls no branch once the task has used up its budget. A
            // later waiter of the same stream could then reach the queue first.
            match select(shutdown, task).await {
                Either::Left(_) => ResponseBody::Failed(WireError::Unavailable),
                Either::Right((response, _)) => response,
            }
        }
    }
}

fn failed(error: WireError) -> BoxedTask<ResponseBody> {
    Box::pin(std::future::ready(ResponseBody::Failed(error)))
}

//! The waiters, or the long polls, that have arrived on one stream.
//!
//! They can stay for hours, so they do not count as in flight, and they are cancelled instead of
//! awaited when the stream ends. The bounds of the wait queues limit the number of waiters.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::mem;
use std::task::{Context, Poll, ready};

use futures_util::StreamExt;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;
use ratelimit_cluster::proxy::BoxedTask;
use ratelimit_core::protocol::client::{Response, ResponseBody};
use ratelimit_core::protocol::error::WireError;

use crate::dispatch::contain_command;

/// Dropping this takes the waiters out of their queues.
#[derive(Default)]
pub(super) struct LongRequests {
    /// New tasks are first polled in the order in which they were added, so waiters reach their
    /// queues in the order of the stream.
    tasks: FuturesUnordered<BoxedTask<Response>>,
    by_request_id: BTreeMap<u64, AbortHandle>,
}

impl LongRequests {
    pub(super) fn len(&self) -> usize {
        self.by_request_id.len()
    }

    /// Adds the task that answers request `id`, unless another request has that id.
    pub(super) fn push(&mut self, id: u64, task: BoxedTask<ResponseBody>) -> Result<(), WireError> {
        let Entry::Vacant(entry) = self.by_request_id.entry(id) else {
            let reason = format!("another pending request on this stream has the id {id}");
            return Err(WireError::Malformed { reason });
        };
        let (task, handle) = abortable(contain_command(task));
        entry.insert(handle);
        self.tasks.push(Box::pin(async move {
            // An abandoned waiter may have been granted a moment before.
            let abandoned = ResponseBody::Failed(WireError::ResponseLost);
            let body = task.await.unwrap_or(abandoned);
            Response { id, body }
        }));
        Ok(())
    }

    /// Ends the waiter of request `id`, unless it has been answered.
    pub(super) fn abandon(&self, id: u64) {
        if let Some(handle) = self.by_request_id.get(&id) {
            handle.abort();
        }
    }

    /// Polls for the next response. Stays pending if there is no request.
    pub(super) fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Response> {
        if self.by_request_id.is_empty() {
            return Poll::Pending;
        }
        let response = ready!(self.tasks.poll_next_unpin(cx)).expect("every request has a task");
        self.by_request_id.remove(&response.id);
        Poll::Ready(response)
    }

    /// Drops all requests, and returns their ids.
    pub(super) fn cancel_all(&mut self) -> impl Iterator<Item = u64> {
        self.tasks.clear();
        mem::take(&mut self.by_request_id).into_keys()
    }
}

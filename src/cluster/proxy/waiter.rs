//! A waiter on its way to the queue at its key's owner.

use std::time::Duration;

use ratelimit_core::protocol::client::{
    MAX_WAIT_MS, RequestBody, ResponseBody, WaitContext, WaitRequest,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::MonoTime;
use ratelimit_engine::{NoRoom, WaitPermit, clock};
use tokio::time::timeout;

use super::deferred::with_margin;
use super::local::LocalLimiter;
use super::request::Command;

/// Whether a waiter counts towards this node's bounds, whichever node owns its key.
enum Admission {
    /// It does not wait, so it is bounded like any other request.
    NotNeeded,
    Admitted {
        _permit: WaitPermit,
    },
    /// It is tried once, without waiting.
    Refused(NoRoom),
}

pub(super) struct Waiter {
    /// The [`WaitRequest`], encoded because it borrows from the frame in which it arrived.
    original: Vec<u8>,
    /// As it was on arrival.
    context: WaitContext,
    arrived_at: MonoTime,
    /// The time from its arrival to its current attempt. It is exactly zero for the first, so that
    /// waiters that arrive together keep their order.
    waited_here: Duration,
    waits_until: MonoTime,
    /// The request's ordinary timeout, which comes on top of the wait.
    timeout: Duration,
    admission: Admission,
    /// `false` in shadow mode, where only a block or a pause may delay a request.
    waits_out_outages: bool,
}

impl Waiter {
    /// Validates `request`, so that a bad one does not wait for an owner that is down.
    pub(super) fn admit(
        request: &WaitRequest<'_>,
        context: WaitContext,
        timeout: Duration,
        limiter: &dyn LocalLimiter,
    ) -> Result<Self, WireError> {
        let wait_ms = request.wait_ms;
        if wait_ms > MAX_WAIT_MS {
            let reason =
                format!("wait_ms is {wait_ms}; send at most {MAX_WAIT_MS}, which is a day");
            return Err(WireError::InvalidArgument { reason });
        }

        let is_enforced = limiter.is_enforced(&request.check)?;
        let admission = if wait_ms > 0 {
            match limiter.admit_waiter(request.caller) {
                Ok(permit) => Admission::Admitted { _permit: permit },
                Err(no_room) if is_enforced => Admission::Refused(no_room),
                // A full queue must not fail a request in shadow mode.
                Err(_) => Admission::NotNeeded,
            }
        } else {
            Admission::NotNeeded
        };
        let wait = match admission {
            Admission::Admitted { .. } => Duration::from_millis(wait_ms.into()),
            Admission::NotNeeded | Admission::Refused(_) => Duration::ZERO,
        };

        let arrived_at = clock::mono_now();
        Ok(Self {
            original: postcard::to_vec(request).expect("a request can be encoded"),
            context,
            arrived_at,
            waited_here: Duration::ZERO,
            waits_until: arrived_at.plus(wait),
            timeout: with_margin(timeout),
            admission,
            waits_out_outages: is_enforced,
        })
    }

    pub(super) const fn may_queue(&self) -> bool {
        matches!(self.admission, Admission::Admitted { .. })
    }

    /// Notes that an attempt is over. Any further one is due to an outage.
    pub(super) fn end_attempt(&mut self) {
        if !self.waits_out_outages {
            self.waits_until = self.waits_until.min(clock::mono_now());
        }
    }

    /// Updates the time that it has waited, before another attempt.
    pub(super) fn begin_retry(&mut self) {
        self.waited_here = clock::mono_now().since(self.arrived_at);
    }

    /// Returns the answer for its caller, given the `response` to its last attempt.
    pub(super) fn answer(self, response: ResponseBody) -> ResponseBody {
        let wait_ms = self.original().wait_ms;
        match self.admission {
            Admission::Refused(no_room) => no_room.answer(response, wait_ms),
            Admission::NotNeeded | Admission::Admitted { .. } => response,
        }
    }

    /// Returns how much longer it may wait for its turn.
    pub(super) fn time_left(&self) -> Duration {
        self.waits_until.since(clock::mono_now())
    }

    /// Returns the deadline of an attempt that starts now, without the wait.
    ///
    /// Suppose that the wait is 10 s and the timeout 1 s. An attempt at 4 s must reach the owner by
    /// 5 s, and may wait there for 6 s. An attempt at 10.5 s must end by 11 s.
    pub(super) fn attempt_deadline(&self) -> MonoTime {
        clock::mono_now().min(self.waits_until).plus(self.timeout)
    }

    /// Returns the command to forward now.
    pub(super) fn to_command(&self) -> Command {
        let context = self.context.after(self.waited_here);
        let request = self.request();
        Command::new(&RequestBody::Wait { request, context }).expect("`admit` has validated it")
    }

    /// Waits in this node's queue, and then until a grant is durable. Returns `None` if the slot is
    /// not served here, or no longer.
    pub(super) async fn wait_locally(&self, limiter: &dyn LocalLimiter) -> Option<ResponseBody> {
        let request = self.request();
        let turn = limiter.wait(&request, self.context.after(self.waited_here));
        let Ok(decided) = timeout(self.time_to_respond(), turn).await else {
            return Some(ResponseBody::Failed(WireError::ResponseLost));
        };
        let mut response = decided?;

        // A reservation could expire during a slow commit, so it gives up early: the next attempt
        // renews it and counts nothing more. A check waits as long as it can, because its next
        // attempt would be counted again.
        let commit_timeout = match request.reservation {
            None if self.waits_out_outages => self.time_to_respond(),
            _ => self.time_to_respond().min(self.timeout),
        };
        let durable = limiter.wait_durable(response.barriers(), None);
        timeout(commit_timeout, durable).await.ok();

        // While there is time left, a failed commit leads to another attempt instead.
        if self.waits_out_outages && !self.time_left().is_zero() {
            response.fail_closed();
        }
        Some(response.release(limiter))
    }

    fn time_to_respond(&self) -> Duration {
        self.waits_until.plus(self.timeout).since(clock::mono_now())
    }

    fn original(&self) -> WaitRequest<'_> {
        postcard::from_bytes(&self.original).expect("this node has encoded the request")
    }

    /// Returns the request with the time that is left.
    fn request(&self) -> WaitRequest<'_> {
        let original = self.original();
        WaitRequest {
            caller: original.caller,
            ..WaitRequest::new(original.check, original.reservation, self.time_left())
        }
    }
}

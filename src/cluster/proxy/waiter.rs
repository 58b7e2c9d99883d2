//! A waiter on its way to the queue at its key's owner.

use std::time::Duration;

use ratelimit_core::protocol::client::{MAX_WAIT_MS, RequestBody, ResponseBody, WaitRequest};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::MonoTime;
use ratelimit_engine::{WaitPermit, clock, release_command_response};
use tokio::time::timeout;

use super::deferred::with_margin;
use super::local::LocalLimiter;
use super::request::Command;

/// Counts towards this node's bounds until it is dropped, whichever node owns its key.
pub(super) struct Waiter {
    /// The [`WaitRequest`], encoded because it borrows from the frame in which it arrived.
    original: Vec<u8>,
    waits_until: MonoTime,
    /// The request's ordinary timeout, which comes on top of the wait.
    timeout: Duration,
    _permit: WaitPermit,
}

impl Waiter {
    /// Validates `request`, so that a bad one does not wait for an owner that is down.
    pub(super) fn admit(
        request: &WaitRequest<'_>,
        timeout: Duration,
        limiter: &dyn LocalLimiter,
    ) -> Result<Self, WireError> {
        let wait_ms = request.wait_ms;
        if wait_ms > MAX_WAIT_MS {
            let reason =
                format!("wait_ms is {wait_ms}; send at most {MAX_WAIT_MS}, which is a day");
            return Err(WireError::InvalidArgument { reason });
        }
        let wait = if limiter.is_enforced(&request.check)? {
            Duration::from_millis(wait_ms.into())
        } else {
            Duration::ZERO
        };
        let permit = limiter.admit_waiter(request.caller)?;
        Ok(Self {
            original: postcard::to_allocvec(request).expect("a request can be encoded"),
            waits_until: clock::mono_now().plus(wait),
            timeout: with_margin(timeout),
            _permit: permit,
        })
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
        Command::new(&RequestBody::Wait(self.request()))
    }

    /// Waits in this node's queue, and then until a grant is durable. Returns `None` if the slot is
    /// not served here, or no longer.
    pub(super) async fn wait_locally(&self, limiter: &dyn LocalLimiter) -> Option<ResponseBody> {
        let request = self.request();
        let Ok(decided) = timeout(self.time_to_respond(), limiter.wait(&request)).await else {
            return Some(ResponseBody::Failed(WireError::ResponseLost));
        };
        let (response, mut barrier) = decided?;

        // A reservation could expire during a slow commit, so it gives up early: the next attempt
        // renews it and counts nothing more. A check waits as long as it can, because its next
        // attempt would be counted again.
        let commit_timeout = match request.reservation {
            Some(_) => self.time_to_respond().min(self.timeout),
            None => self.time_to_respond(),
        };
        let durable = limiter.wait_durable(barrier.as_slice(), None);
        timeout(commit_timeout, durable).await.ok();

        if let Some(barrier) = &mut barrier {
            // While there is time left, a failed commit leads to another attempt instead.
            barrier.fails_open &= self.time_left().is_zero();
        }
        Some(release_command_response(response, barrier, limiter))
    }

    fn time_to_respond(&self) -> Duration {
        self.waits_until.plus(self.timeout).since(clock::mono_now())
    }

    /// Returns the request with the time that is left.
    fn request(&self) -> WaitRequest<'_> {
        let original: WaitRequest<'_> =
            postcard::from_bytes(&self.original).expect("this node has encoded the request");
        WaitRequest {
            caller: original.caller,
            ..WaitRequest::new(original.check, original.reservation, self.time_left())
        }
    }
}

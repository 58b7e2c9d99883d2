//! The callers that are waiting for a response on one connection.
//!
//! Call ids are generational, so a late response cannot reach a caller that reuses the slot.
//! Methods return wakers instead of calling them, so that waking happens outside the lock.

use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use ratelimit_core::api::{ConnectError, Error, new_error};
use ratelimit_core::protocol::client::{ProvisionalDecisions, ResponseBody, WireDecision};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::NodeId;
use slotmap::SlotMap;

slotmap::new_key_type! {
    pub(super) struct CallId;
}

/// The result of sending a request once.
pub(crate) type AttemptResult = Result<Reply, CallFailure>;

/// A successful response.
#[derive(Debug, Clone)]
pub(crate) enum Reply {
    /// The decision on a single check.
    Decision(WireDecision),
    /// The response to a whole request. Never [`ResponseBody::Failed`].
    Body(ResponseBody),
}

impl Reply {
    /// Returns the response as the node would send it to this caller alone.
    pub(crate) fn into_body(self) -> ResponseBody {
        match self {
            Self::Decision(decision) => ResponseBody::Decisions(vec![Ok(decision)]),
            Self::Body(body) => body,
        }
    }
}

/// Returns the results in the response to a request of `count` checks.
pub(crate) fn check_results(
    response: ResponseBody,
    count: usize,
) -> Result<Vec<Result<WireDecision, WireError>>, CallFailure> {
    match response {
        ResponseBody::Decisions(results) if results.len() == count => Ok(results),
        ResponseBody::Failed(error) => Err(CallFailure::Refused(error)),
        _ => Err(CallFailure::Fatal(Error::UnexpectedResponse)),
    }
}

/// The reason why one attempt failed, in the detail needed to decide on a retry.
#[derive(Debug, Clone)]
pub(crate) enum CallFailure {
    /// The node responded with an error.
    Refused(WireError),
    /// The deadline passed.
    TimedOut { sent: bool },
    /// The connection to `node` was lost after the request was sent.
    ConnectionLost { node: NodeId, last_heard: Duration },
    /// The connection was lost or became unresponsive before the request was sent.
    NotSent,
    /// The connection attempt failed, so the request was not sent.
    Unreachable(Arc<ConnectError>),
    /// No connection accepted the request.
    NoConnection(Error),
    /// An error that is never retried.
    Fatal(Error),
}

impl CallFailure {
    /// Converts the last failure of a call with this `timeout` into the caller's error.
    pub(crate) fn into_error(self, timeout: Duration) -> Error {
        match self {
            Self::Refused(error) => error.into(),
            Self::TimedOut { sent } => new_error::timeout(timeout, sent),
            // An unsent request is retried until its deadline.
            Self::NotSent => new_error::timeout(timeout, false),
            Self::ConnectionLost { .. } => Error::ConnectionLost,
            Self::Unreachable(error) => Error::Unreachable(error),
            Self::NoConnection(error) | Self::Fatal(error) => error,
        }
    }
}

#[derive(Debug)]
enum CallStage {
    Queued,
    Sent,
    Completed(AttemptResult),
}

#[derive(Debug)]
struct Call {
    deadline: Duration,
    /// Set for a waiter. It extends the deadline once the request is sent.
    wait: Option<Duration>,
    stage: CallStage,
    /// A provisional response that the caller has not taken yet.
    provisional: Option<Box<ProvisionalDecisions>>,
    waker: Option<Waker>,
}

impl Call {
    fn register(&mut self, waker: &Waker) {
        match &mut self.waker {
            Some(registered) => registered.clone_from(waker),
            None => self.waker = Some(waker.clone()),
        }
    }

    const fn is_pending(&self) -> bool {
        matches!(self.stage, CallStage::Queued | CallStage::Sent)
    }
}

#[derive(Debug)]
pub(super) struct CallSlab {
    slab: SlotMap<CallId, Call>,
    capacity: usize,
    /// The calls in `slab` that are waiters, and so do not count towards `capacity`.
    waiters: usize,
}

impl CallSlab {
    /// Creates a slab for at most `capacity` calls. Memory is allocated on demand.
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            slab: SlotMap::with_key(),
            capacity,
            waiters: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.slab.len()
    }

    /// Returns whether any request is still queued or awaiting its response.
    pub(super) fn any_pending(&self) -> bool {
        self.slab.values().any(Call::is_pending)
    }

    /// Like [`CallSlab::any_pending`], but ignores waiters.
    pub(super) fn any_pending_except_waiters(&self) -> bool {
        self.slab
            .values()
            .any(|call| call.is_pending() && call.wait.is_none())
    }

    pub(super) fn is_queued(&self, id: CallId) -> bool {
        let call = self.slab.get(id);
        call.is_some_and(|call| matches!(call.stage, CallStage::Queued))
    }

    /// Registers the caller of a queued request, or returns `None` if the slab is full.
    pub(super) fn insert(&mut self, deadline: Duration) -> Option<CallId> {
        (self.slab.len() - self.waiters < self.capacity).then(|| {
            self.slab.insert(Call {
                deadline,
                wait: None,
                stage: CallStage::Queued,
                provisional: None,
                waker: None,
            })
        })
    }

    /// Registers the caller of a queued waiter, which must be sent by `deadline` and answered
    /// `wait` after that.
    pub(super) fn insert_waiter(&mut self, deadline: Duration, wait: Duration) -> CallId {
        self.waiters += 1;
        self.slab.insert(Call {
            deadline,
            wait: Some(wait),
            stage: CallStage::Queued,
            provisional: None,
            waker: None,
        })
    }

    /// Removes a call whose caller has gone away.
    pub(super) fn remove(&mut self, id: CallId) {
        self.take(id);
    }

    fn take(&mut self, id: CallId) -> Option<Call> {
        let call = self.slab.remove(id)?;
        self.waiters -= usize::from(call.wait.is_some());
        Some(call)
    }

    /// Marks the request as sent. Returns `false` if it must not be sent, because the caller has
    /// gone away or has already been given an outcome.
    pub(super) fn mark_sent(&mut self, id: CallId) -> bool {
        match self.slab.get_mut(id) {
            Some(call) if matches!(call.stage, CallStage::Queued) => {
                call.stage = CallStage::Sent;
                if let Some(wait) = call.wait {
                    call.deadline = call.deadline.saturating_add(wait);
                }
                true
            }
            _ => false,
        }
    }

    /// Stores the outcome, unless the call is gone or already has one.
    pub(super) fn complete(&mut self, id: CallId, outcome: AttemptResult) -> Option<Waker> {
        let call = self.slab.get_mut(id).filter(|call| call.is_pending())?;
        call.stage = CallStage::Completed(outcome);
        call.waker.take()
    }

    /// Stores a provisional response. The call stays pending.
    pub(super) fn set_provisional(
        &mut self,
        id: CallId,
        provisional: Box<ProvisionalDecisions>,
    ) -> Option<Waker> {
        let call = self.slab.get_mut(id).filter(|call| call.is_pending())?;
        call.provisional = Some(provisional);
        call.waker.take()
    }

    /// Takes the provisional response of a pending call, or else registers `waker`.
    pub(super) fn poll_provisional(
        &mut self,
        id: CallId,
        waker: &Waker,
    ) -> Poll<Box<ProvisionalDecisions>> {
        let Some(call) = self.slab.get_mut(id).filter(|call| call.is_pending()) else {
            return Poll::Pending;
        };
        call.register(waker);
        call.provisional.take().map_or(Poll::Pending, Poll::Ready)
    }

    /// Takes the outcome and frees the slot, or registers `waker` if there is no outcome yet.
    ///
    /// # Panics
    /// If the outcome has already been taken.
    pub(super) fn poll(&mut self, id: CallId, waker: &Waker) -> Poll<AttemptResult> {
        let call = &mut self.slab[id];
        if call.is_pending() {
            call.register(waker);
            return Poll::Pending;
        }
        match self.take(id).map(|call| call.stage) {
            Some(CallStage::Completed(outcome)) => Poll::Ready(outcome),
            _ => unreachable!("the call exists and is not waiting"),
        }
    }

    /// Times out the calls whose deadline has passed, and returns the next deadline.
    pub(super) fn expire(&mut self, now: Duration, wakers: &mut Vec<Waker>) -> Option<Duration> {
        self.fail_where(wakers, |call| {
            let sent = matches!(call.stage, CallStage::Sent);
            (call.deadline <= now).then_some(CallFailure::TimedOut { sent })
        });
        let waiting = self.slab.values().filter(|call| call.is_pending());
        waiting.map(|call| call.deadline).min()
    }

    /// Fails the calls whose deadline has passed because they have queued behind others. Unlike a
    /// timeout, that never fails open, so a flood cannot switch a limit off.
    pub(super) fn shed_overdue(&mut self, now: Duration, wakers: &mut Vec<Waker>) {
        self.fail_where(wakers, |call| {
            (call.deadline <= now).then(|| match call.stage {
                CallStage::Sent => CallFailure::Refused(WireError::ResponseLost),
                _ => CallFailure::NoConnection(Error::Overloaded),
            })
        });
    }

    /// Fails every request that has not been sent yet.
    pub(super) fn fail_queued(&mut self, failure: &CallFailure, wakers: &mut Vec<Waker>) {
        self.fail_where(wakers, |call| {
            matches!(call.stage, CallStage::Queued).then(|| failure.clone())
        });
    }

    /// Fails every request that is awaiting its response.
    pub(super) fn fail_sent(&mut self, failure: &CallFailure, wakers: &mut Vec<Waker>) {
        self.fail_where(wakers, |call| {
            matches!(call.stage, CallStage::Sent).then(|| failure.clone())
        });
    }

    fn fail_where(
        &mut self,
        wakers: &mut Vec<Waker>,
        failure_of: impl Fn(&Call) -> Option<CallFailure>,
    ) {
        for call in self.slab.values_mut() {
            if call.is_pending()
                && let Some(failure) = failure_of(call)
            {
                call.stage = CallStage::Completed(Err(failure));
                wakers.extend(call.waker.take());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use proptest::prelude::*;

    use super::*;

    const SOON: Duration = Duration::from_millis(10);
    const LATER: Duration = Duration::from_millis(20);
    const DONE: AttemptResult = Ok(Reply::Body(ResponseBody::Done));
    const LOST: CallFailure = CallFailure::ConnectionLost {
        node: NodeId(1),
        last_heard: Duration::ZERO,
    };

    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn outcome(calls: &mut CallSlab, id: CallId) -> Option<AttemptResult> {
        match calls.poll(id, Waker::noop()) {
            Poll::Ready(outcome) => Some(outcome),
            Poll::Pending => None,
        }
    }

    fn failure(calls: &mut CallSlab, id: CallId) -> CallFailure {
        outcome(calls, id).unwrap().unwrap_err()
    }

    #[test]
    fn a_response_wakes_the_caller_once_and_frees_the_slot() {
        let counter = Arc::new(WakeCounter::default());
        let mut calls = CallSlab::new(1);
        let id = calls.insert(SOON).unwrap();
        assert!(calls.poll(id, &Arc::clone(&counter).into()).is_pending());
        assert!(calls.mark_sent(id));
        calls.complete(id, DONE).unwrap().wake();
        assert!(calls.complete(id, Err(LOST)).is_none());
        assert_eq!(counter.0.load(Ordering::Relaxed), 1);
        assert!(outcome(&mut calls, id).unwrap().is_ok());
        assert!(calls.insert(SOON).is_some());
    }

    #[test]
    fn a_full_slab_rejects_callers_until_one_is_removed() {
        let mut calls = CallSlab::new(2);
        let first = calls.insert(SOON).unwrap();
        calls.insert(SOON).unwrap();
        assert!(calls.insert(SOON).is_none());
        calls.remove(first);
        calls.remove(first);
        assert!(calls.insert(SOON).is_some());
        assert!(calls.insert(SOON).is_none());
    }

    #[test]
    fn a_late_response_does_not_reach_the_next_user_of_the_slot() {
        let mut calls = CallSlab::new(1);
        let removed = calls.insert(SOON).unwrap();
        calls.mark_sent(removed);
        calls.remove(removed);
        let current = calls.insert(SOON).unwrap();
        assert!(calls.complete(removed, DONE).is_none());
        assert!(!calls.mark_sent(removed));
        assert!(outcome(&mut calls, current).is_none());
    }

    #[test]
    fn a_timeout_reports_whether_the_request_was_sent() {
        let mut calls = CallSlab::new(4);
        let [queued, sent, later] = [SOON, SOON, LATER].map(|at| calls.insert(at).unwrap());
        calls.mark_sent(sent);
        assert_eq!(calls.expire(SOON, &mut Vec::new()), Some(LATER));
        for (id, expected) in [(queued, false), (sent, true)] {
            let failure = failure(&mut calls, id);
            assert!(matches!(failure, CallFailure::TimedOut { sent } if sent == expected));
        }
        assert!(outcome(&mut calls, later).is_none());
        assert_eq!(calls.expire(LATER, &mut Vec::new()), None);
    }

    #[test]
    fn sent_and_queued_requests_fail_separately() {
        let mut calls = CallSlab::new(2);
        let [queued, sent] = [(); 2].map(|()| calls.insert(SOON).unwrap());
        calls.mark_sent(sent);
        calls.fail_sent(&LOST, &mut Vec::new());
        let lost = failure(&mut calls, sent);
        assert!(matches!(lost, CallFailure::ConnectionLost { .. }));
        assert!(outcome(&mut calls, queued).is_none());
        calls.fail_queued(&CallFailure::NotSent, &mut Vec::new());
        let unsent = failure(&mut calls, queued);
        assert!(matches!(unsent, CallFailure::NotSent));
    }

    #[derive(Debug, Clone)]
    enum Step {
        Insert,
        Send(usize),
        Complete(usize),
        Poll(usize),
        Remove(usize),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            Just(Step::Insert),
            (0..20_usize).prop_map(Step::Send),
            (0..20_usize).prop_map(Step::Complete),
            (0..20_usize).prop_map(Step::Poll),
            (0..20_usize).prop_map(Step::Remove),
        ];
        prop::collection::vec(step, 0..200)
    }

    proptest! {
        /// The model records `(id, present, completed)` for every call ever inserted.
        #[test]
        fn callers_get_their_own_outcome_and_the_capacity_holds(steps in steps()) {
            const CAPACITY: usize = 5;
            let mut calls = CallSlab::new(CAPACITY);
            let mut model: Vec<(CallId, bool, bool)> = Vec::new();
            for step in steps {
                match step {
                    Step::Insert => {
                        let present = model.iter().filter(|(_, present, _)| *present).count();
                        let inserted = calls.insert(SOON);
                        prop_assert_eq!(inserted.is_some(), present < CAPACITY);
                        model.extend(inserted.map(|id| (id, true, false)));
                    }
                    Step::Send(n) => if let Some((id, present, completed)) = model.get(n) {
                        prop_assert!(!calls.mark_sent(*id) || (*present && !*completed));
                    },
                    Step::Complete(n) => if let Some((id, present, completed)) = model.get_mut(n) {
                        let body = ResponseBody::Refunded { permits: n as u64 };
                        calls.complete(*id, Ok(Reply::Body(body)));
                        *completed |= *present;
                    },
                    Step::Poll(n) => if let Some((id, present @ true, completed)) = model.get_mut(n) {
                        let outcome = outcome(&mut calls, *id);
                        prop_assert_eq!(outcome.is_some(), *completed);
                        if let Some(outcome) = outcome {
                            let own = ResponseBody::Refunded { permits: n as u64 };
                            prop_assert!(matches!(outcome, Ok(Reply::Body(body)) if body == own));
                            *present = false;
                        }
                    },
                    Step::Remove(n) => if let Some((id, present, _)) = model.get_mut(n) {
                        calls.remove(*id);
                        *present = false;
                    },
                }
            }
        }
    }
}

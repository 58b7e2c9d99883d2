//! The callers that are waiting for a response on one connection.
//!
//! Waiter ids are generational, so a late response cannot reach a caller that reuses the slot.
//! Methods return wakers instead of calling them, so that waking happens outside the lock.

use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use ratelimit_core::api::{ConnectError, Error};
use ratelimit_core::protocol::client::{ResponseBody, WireDecision};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::types::NodeId;
use slotmap::SlotMap;

slotmap::new_key_type! {
    pub(super) struct WaiterId;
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
        let timed_out = |may_have_counted| Error::Timeout {
            after: timeout,
            may_have_counted,
        };
        match self {
            Self::Refused(error) => error.into(),
            Self::TimedOut { sent } => timed_out(sent),
            // An unsent request is retried until its deadline.
            Self::NotSent => timed_out(false),
            Self::ConnectionLost { .. } => Error::ConnectionLost,
            Self::Unreachable(error) => Error::Unreachable(error),
            Self::NoConnection(error) | Self::Fatal(error) => error,
        }
    }
}

#[derive(Debug)]
enum WaiterStage {
    Queued,
    Sent,
    Completed(AttemptResult),
}

#[derive(Debug)]
struct Waiter {
    deadline: Duration,
    stage: WaiterStage,
    waker: Option<Waker>,
}

impl Waiter {
    const fn is_waiting(&self) -> bool {
        matches!(self.stage, WaiterStage::Queued | WaiterStage::Sent)
    }
}

#[derive(Debug)]
pub(super) struct WaiterSlab {
    slab: SlotMap<WaiterId, Waiter>,
    capacity: usize,
}

impl WaiterSlab {
    /// Creates a slab for at most `capacity` waiters. Memory is allocated on demand.
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            slab: SlotMap::with_key(),
            capacity,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.slab.len()
    }

    /// Returns whether any request is still queued or awaiting its response.
    pub(super) fn any_waiting(&self) -> bool {
        self.slab.values().any(Waiter::is_waiting)
    }

    pub(super) fn is_queued(&self, id: WaiterId) -> bool {
        let waiter = self.slab.get(id);
        waiter.is_some_and(|waiter| matches!(waiter.stage, WaiterStage::Queued))
    }

    /// Registers the caller of a queued request, or returns `None` if the slab is full.
    pub(super) fn insert(&mut self, deadline: Duration) -> Option<WaiterId> {
        (self.slab.len() < self.capacity).then(|| {
            self.slab.insert(Waiter {
                deadline,
                stage: WaiterStage::Queued,
                waker: None,
            })
        })
    }

    /// Removes a waiter whose caller has gone away.
    pub(super) fn remove(&mut self, id: WaiterId) {
        self.slab.remove(id);
    }

    /// Marks the request as sent. Returns `false` if it must not be sent, because the caller has
    /// gone away or has already been given an outcome.
    pub(super) fn mark_sent(&mut self, id: WaiterId) -> bool {
        match self.slab.get_mut(id) {
            Some(waiter) if matches!(waiter.stage, WaiterStage::Queued) => {
                waiter.stage = WaiterStage::Sent;
                true
            }
            _ => false,
        }
    }

    /// Stores the outcome, unless the waiter is gone or already has one.
    pub(super) fn complete(&mut self, id: WaiterId, outcome: AttemptResult) -> Option<Waker> {
        let waiter = self.slab.get_mut(id).filter(|waiter| waiter.is_waiting())?;
        waiter.stage = WaiterStage::Completed(outcome);
        waiter.waker.take()
    }

    /// Takes the outcome and frees the slot, or registers `waker` if there is no outcome yet.
    ///
    /// # Panics
    /// If the outcome has already been taken.
    pub(super) fn poll(&mut self, id: WaiterId, waker: &Waker) -> Poll<AttemptResult> {
        let waiter = &mut self.slab[id];
        if waiter.is_waiting() {
            match &mut waiter.waker {
                Some(registered) => registered.clone_from(waker),
                None => waiter.waker = Some(waker.clone()),
            }
            return Poll::Pending;
        }
        match self.slab.remove(id).map(|waiter| waiter.stage) {
            Some(WaiterStage::Completed(outcome)) => Poll::Ready(outcome),
            _ => unreachable!("the waiter exists and is not waiting"),
        }
    }

    /// Times out the waiters whose deadline has passed, and returns the next deadline.
    pub(super) fn expire(&mut self, now: Duration, wakers: &mut Vec<Waker>) -> Option<Duration> {
        self.fail_where(wakers, |waiter| {
            let sent = matches!(waiter.stage, WaiterStage::Sent);
            (waiter.deadline <= now).then_some(CallFailure::TimedOut { sent })
        });
        let waiting = self.slab.values().filter(|waiter| waiter.is_waiting());
        waiting.map(|waiter| waiter.deadline).min()
    }

    /// Fails every request that has not been sent yet.
    pub(super) fn fail_queued(&mut self, failure: &CallFailure, wakers: &mut Vec<Waker>) {
        self.fail_where(wakers, |waiter| {
            matches!(waiter.stage, WaiterStage::Queued).then(|| failure.clone())
        });
    }

    /// Fails every request that is awaiting its response.
    pub(super) fn fail_sent(&mut self, failure: &CallFailure, wakers: &mut Vec<Waker>) {
        self.fail_where(wakers, |waiter| {
            matches!(waiter.stage, WaiterStage::Sent).then(|| failure.clone())
        });
    }

    fn fail_where(
        &mut self,
        wakers: &mut Vec<Waker>,
        failure_of: impl Fn(&Waiter) -> Option<CallFailure>,
    ) {
        for waiter in self.slab.values_mut() {
            if waiter.is_waiting()
                && let Some(failure) = failure_of(waiter)
            {
                waiter.stage = WaiterStage::Completed(Err(failure));
                wakers.extend(waiter.waker.take());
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

    fn outcome(waiters: &mut WaiterSlab, id: WaiterId) -> Option<AttemptResult> {
        match waiters.poll(id, Waker::noop()) {
            Poll::Ready(outcome) => Some(outcome),
            Poll::Pending => None,
        }
    }

    fn failure(waiters: &mut WaiterSlab, id: WaiterId) -> CallFailure {
        outcome(waiters, id).unwrap().unwrap_err()
    }

    #[test]
    fn a_response_wakes_the_caller_once_and_frees_the_slot() {
        let counter = Arc::new(WakeCounter::default());
        let mut waiters = WaiterSlab::new(1);
        let id = waiters.insert(SOON).unwrap();
        assert!(waiters.poll(id, &Arc::clone(&counter).into()).is_pending());
        assert!(waiters.mark_sent(id));
        waiters.complete(id, DONE).unwrap().wake();
        assert!(waiters.complete(id, Err(LOST)).is_none());
        assert_eq!(counter.0.load(Ordering::Relaxed), 1);
        assert!(outcome(&mut waiters, id).unwrap().is_ok());
        assert!(waiters.insert(SOON).is_some());
    }

    #[test]
    fn a_full_slab_rejects_callers_until_one_is_removed() {
        let mut waiters = WaiterSlab::new(2);
        let first = waiters.insert(SOON).unwrap();
        waiters.insert(SOON).unwrap();
        assert!(waiters.insert(SOON).is_none());
        waiters.remove(first);
        waiters.remove(first);
        assert!(waiters.insert(SOON).is_some());
        assert!(waiters.insert(SOON).is_none());
    }

    #[test]
    fn a_late_response_does_not_reach_the_next_user_of_the_slot() {
        let mut waiters = WaiterSlab::new(1);
        let removed = waiters.insert(SOON).unwrap();
        waiters.mark_sent(removed);
        waiters.remove(removed);
        let current = waiters.insert(SOON).unwrap();
        assert!(waiters.complete(removed, DONE).is_none());
        assert!(!waiters.mark_sent(removed));
        assert!(outcome(&mut waiters, current).is_none());
    }

    #[test]
    fn a_timeout_reports_whether_the_request_was_sent() {
        let mut waiters = WaiterSlab::new(4);
        let [queued, sent, later] = [SOON, SOON, LATER].map(|at| waiters.insert(at).unwrap());
        waiters.mark_sent(sent);
        assert_eq!(waiters.expire(SOON, &mut Vec::new()), Some(LATER));
        for (id, expected) in [(queued, false), (sent, true)] {
            let failure = failure(&mut waiters, id);
            assert!(matches!(failure, CallFailure::TimedOut { sent } if sent == expected));
        }
        assert!(outcome(&mut waiters, later).is_none());
        assert_eq!(waiters.expire(LATER, &mut Vec::new()), None);
    }

    #[test]
    fn sent_and_queued_requests_fail_separately() {
        let mut waiters = WaiterSlab::new(2);
        let [queued, sent] = [(); 2].map(|()| waiters.insert(SOON).unwrap());
        waiters.mark_sent(sent);
        waiters.fail_sent(&LOST, &mut Vec::new());
        let lost = failure(&mut waiters, sent);
        assert!(matches!(lost, CallFailure::ConnectionLost { .. }));
        assert!(outcome(&mut waiters, queued).is_none());
        waiters.fail_queued(&CallFailure::NotSent, &mut Vec::new());
        let unsent = failure(&mut waiters, queued);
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
        /// The model records `(id, present, completed)` for every waiter ever inserted.
        #[test]
        fn callers_get_their_own_outcome_and_the_capacity_holds(steps in steps()) {
            const CAPACITY: usize = 5;
            let mut waiters = WaiterSlab::new(CAPACITY);
            let mut model: Vec<(WaiterId, bool, bool)> = Vec::new();
            for step in steps {
                match step {
                    Step::Insert => {
                        let present = model.iter().filter(|(_, present, _)| *present).count();
                        let inserted = waiters.insert(SOON);
                        prop_assert_eq!(inserted.is_some(), present < CAPACITY);
                        model.extend(inserted.map(|id| (id, true, false)));
                    }
                    Step::Send(n) => if let Some((id, present, completed)) = model.get(n) {
                        prop_assert!(!waiters.mark_sent(*id) || (*present && !*completed));
                    },
                    Step::Complete(n) => if let Some((id, present, completed)) = model.get_mut(n) {
                        let body = ResponseBody::Refunded { permits: n as u64 };
                        waiters.complete(*id, Ok(Reply::Body(body)));
                        *completed |= *present;
                    },
                    Step::Poll(n) => if let Some((id, present @ true, completed)) = model.get_mut(n) {
                        let outcome = outcome(&mut waiters, *id);
                        prop_assert_eq!(outcome.is_some(), *completed);
                        if let Some(outcome) = outcome {
                            let own = ResponseBody::Refunded { permits: n as u64 };
                            prop_assert!(matches!(outcome, Ok(Reply::Body(body)) if body == own));
                            *present = false;
                        }
                    },
                    Step::Remove(n) => if let Some((id, present, _)) = model.get_mut(n) {
                        waiters.remove(*id);
                        *present = false;
                    },
                }
            }
        }
    }
}

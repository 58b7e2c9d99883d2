//! The state that a connection's callers and I/O tasks share, under one lock.
//!
//! A [`Multiplexer`] outlives its QUIC stream. When the stream is lost, sent requests fail as lost
//! and queued ones are handed back to their callers, who may try another connection. Nothing blocks
//! or wakes a task while holding the lock.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use crossbeam_utils::atomic::AtomicCell;
use parking_lot::Mutex;
use ratelimit_core::api::{ConnectError, Error, Stopwatch};
use ratelimit_core::protocol::client::{
    ProvisionalDecisions, Request, RequestBody, Response, ResponseBody,
};
use ratelimit_core::protocol::error::WireError;
use ratelimit_core::protocol::frame;
use ratelimit_core::types::NodeId;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::calls::{AttemptResult, CallFailure, CallId, CallSlab};
use super::in_flight::{FlushPolicy, InFlight};
use super::request::EncodedRequest;
use super::send_queue::{Envelope, SendQueue};
use crate::relay_breaker::RelayTimer;

/// The size at which the writer stops adding frames to a write.
const MAX_WRITE_BYTES: usize = 64 * 1024;

/// The minimum interval between deadline scans, which hold the lock that callers need. A call may
/// time out this much late.
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(2);

/// A busy node answers something more often than this.
const MAX_BUSY_SILENCE: Duration = Duration::from_secs(1);

/// How long a node counts as flooded after it has refused a check of a hot key.
const FLOOD_MEMORY: Duration = Duration::from_secs(1);

/// How many requests in a row must time out before new calls stop waiting for a silent node.
const TIMEOUTS_TO_OPEN_BREAKER: u8 = 3;

/// Whether a connection can carry requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Health {
    /// A connection attempt is under way. Requests are queued until it ends.
    Connecting,
    Up,
    /// Connected, but the node does not echo pings.
    Unresponsive,
    /// The last connection attempt failed. Requests are rejected.
    Down,
    /// Closed for good.
    Closed,
}

/// [`Health`] with the data that belongs to each state.
enum LinkState {
    Connecting,
    Up {
        max_in_flight: usize,
        unresponsive: bool,
    },
    Down(Arc<ConnectError>),
    Closed,
}

impl LinkState {
    const fn health(&self) -> Health {
        match self {
            Self::Connecting => Health::Connecting,
            Self::Up { unresponsive, .. } if *unresponsive => Health::Unresponsive,
            Self::Up { .. } => Health::Up,
            Self::Down(_) => Health::Down,
            Self::Closed => Health::Closed,
        }
    }
}

/// Excludes connections that may be dead without the client having noticed yet.
///
/// When one connection to a node is lost, the node has often restarted and its other connections
/// are dead too. A connection passes the filter if it has received data at or after `since`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StaleFilter {
    /// The suspected node, or `None` if the whole cluster may have restarted.
    pub(crate) node: Option<NodeId>,
    pub(crate) since: Duration,
}

/// The reason why a connection did not accept a request.
#[derive(Debug, Clone)]
pub(crate) enum EnqueueError {
    /// The maximum number of calls is already pending.
    Full,
    Down(Arc<ConnectError>),
    /// The connection did not pass the request's [`StaleFilter`].
    Stale,
    /// The connection is draining or closed.
    Closed,
}

/// A request to enqueue.
#[derive(Clone, Copy)]
pub(crate) enum Payload<'a> {
    /// One encoded check, which may share a frame with others. It gets a `Reply::Decision`.
    Check(&'a [u8]),
    /// A request with its own frame. It gets a `Reply::Body`.
    Request(&'a EncodedRequest),
}

impl Payload<'_> {
    const fn wait(self) -> Option<Duration> {
        match self {
            Self::Check(_) => None,
            Self::Request(request) => request.wait(),
        }
    }
}

/// Multiplexes the requests of many callers onto one stream.
pub(crate) struct Multiplexer {
    state: Mutex<MultiplexerState>,
    /// A copy of `state.link.health()`, for choosing a connection without taking its lock.
    health: AtomicCell<Health>,
    /// Wakes the deadline timer when a request has a deadline before `state.next_scan`.
    earlier_deadline: Notify,
    clock: Stopwatch,
}

struct MultiplexerState {
    link: LinkState,
    /// New requests are rejected, while accepted ones run to completion.
    draining: bool,
    /// The node at the other end of the current or most recent stream.
    node: NodeId,
    /// When data last arrived from the node.
    last_heard: Duration,
    /// Until then, the node counts as [flooded](Multiplexer::is_flooded).
    flooded_until: Duration,
    /// Whether the node has responded to any request on the current stream.
    has_responded: bool,
    /// The requests that have timed out since the node last responded, recovered or reconnected.
    timeouts: u8,
    calls: CallSlab,
    queue: SendQueue,
    in_flight: InFlight,
    /// The request ids of the waiters that the node has yet to be told to drop.
    abandoned: Vec<u64>,
    /// The number of calls cancelled since the queue was last purged.
    cancelled: usize,
    writer: Option<Waker>,
    /// The policy with which the writer last polled.
    flush_policy: FlushPolicy,
    /// When the deadline timer runs next, or `Duration::MAX` if it is idle.
    next_scan: Duration,
}

impl Multiplexer {
    pub(super) fn new(max_pending: usize, clock: Stopwatch) -> Self {
        Self {
            state: Mutex::new(MultiplexerState {
                link: LinkState::Connecting,
                draining: false,
                node: NodeId::default(),
                last_heard: Duration::ZERO,
                flooded_until: Duration::ZERO,
                has_responded: false,
                timeouts: 0,
                calls: CallSlab::new(max_pending),
                queue: SendQueue::default(),
                in_flight: InFlight::default(),
                abandoned: Vec::new(),
                cancelled: 0,
                writer: None,
                flush_policy: FlushPolicy::Immediate,
                next_scan: Duration::MAX,
            }),
            health: AtomicCell::new(Health::Connecting),
            earlier_deadline: Notify::new(),
            clock,
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.clock.now()
    }

    /// Returns the health without locking. It may be out of date by the time it is used.
    pub(super) fn health(&self) -> Health {
        self.health.load()
    }

    /// Returns whether new calls should skip a connection that is not [`Health::Down`] yet, which
    /// takes a hung node several seconds.
    ///
    /// Timeouts alone do not open the circuit breaker: a node that echoes pings may be slow for one
    /// key only. The pings and connection attempts are also the probes that close it.
    pub(super) fn is_breaker_open(&self) -> bool {
        matches!(self.health(), Health::Unresponsive | Health::Connecting)
            && self.state.lock().timeouts >= TIMEOUTS_TO_OPEN_BREAKER
    }

    /// Returns whether no call is pending. A draining connection disregards its waiters, which
    /// could keep it open for hours.
    pub(super) fn is_idle(&self) -> bool {
        let state = self.state.lock();
        if state.draining {
            !state.calls.any_pending_except_waiters()
        } else {
            !state.calls.any_pending()
        }
    }

    /// Returns whether any request is unanswered, even if its caller has given up.
    pub(super) fn awaits_response(&self) -> bool {
        let state = self.state.lock();
        !state.in_flight.is_empty() || state.calls.any_pending()
    }

    /// Returns whether the node has just refused a check because one key overloads it.
    pub(super) fn is_flooded(&self, now: Duration) -> bool {
        now < self.state.lock().flooded_until
    }

    /// Queues a request for the writer.
    pub(super) fn enqueue(
        self: &Arc<Self>,
        payload: Payload<'_>,
        envelope: Envelope,
        filter: Option<StaleFilter>,
    ) -> Result<PendingResponse, EnqueueError> {
        let deadline = envelope.deadline;
        let mut state = self.state.lock();
        state.check_accepting(filter)?;
        let call = match payload.wait() {
            Some(wait) => state.calls.insert_waiter(deadline, wait),
            None => state.calls.insert(deadline).ok_or(EnqueueError::Full)?,
        };
        match payload {
            Payload::Check(check) => state.queue.push_check(check, call, envelope),
            Payload::Request(request) => {
                state.queue.push_request(request.clone(), call, deadline);
            }
        }

        let is_earliest = deadline < state.next_scan;
        if is_earliest {
            state.next_scan = deadline;
        }
        let writer = state.take_ready_writer();
        drop(state);

        wake_all(writer);
        if is_earliest {
            self.earlier_deadline.notify_one();
        }

        Ok(PendingResponse {
            multiplexer: Arc::clone(self),
            call: Some(call),
            relay_timer: None,
        })
    }

    fn cancel(&self, call: CallId) {
        let mut state = self.state.lock();
        state.calls.remove(call);
        // Purging only once cancelled calls outnumber live ones bounds the queue's memory at an
        // amortized constant cost.
        state.cancelled += 1;
        if state.cancelled > state.calls.len() {
            state.purge_queue();
        }

        if let Some(request) = state.in_flight.abandon(call) {
            state.abandoned.push(request);
            let writer = state.take_ready_writer();
            drop(state);
            wake_all(writer);
        }
    }

    /// Resolves when the writer has something to send under `policy`.
    pub(super) fn poll_writable(&self, policy: FlushPolicy, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        state.flush_policy = policy;
        if state.should_flush() {
            return Poll::Ready(());
        }
        state.writer = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Appends the frames that can be sent to `out` and marks them as sent. Returns the policy for
    /// the next write, on a path that [`is_queueing`](super::in_flight::is_queueing) or not.
    pub(super) fn take_frames(
        &self,
        now: Duration,
        is_queueing: bool,
        out: &mut Vec<u8>,
    ) -> FlushPolicy {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        // These go first, so that a waiter is not granted after the rollback that follows it.
        for request in state.abandoned.drain(..) {
            let abandon = Request {
                id: state.in_flight.take_id(),
                deadline_ms: u32::MAX,
                body: RequestBody::Abandon { request },
            };
            frame::encode(&abandon, out).expect("a few integers fit a frame");
        }

        while out.len() < MAX_WRITE_BYTES && state.can_send() {
            let id = state.in_flight.next_id();
            let mark_sent = |call| state.calls.mark_sent(call);
            if let Some(sent) = state.queue.pop_frame(now, id, out, mark_sent) {
                state.in_flight.insert(sent);
            }
        }

        state.in_flight.flush_policy(is_queueing)
    }

    /// Drains `responses` and completes their calls. `wakers` is an empty scratch buffer.
    pub(super) fn deliver(
        &self,
        now: Duration,
        responses: &mut Vec<Response>,
        wakers: &mut Vec<Waker>,
    ) {
        let mut state = self.state.lock();
        state.last_heard = now;
        state.timeouts = 0;
        state.has_responded |= !responses.is_empty();
        if responses.iter().any(refuses_hot_key) {
            state.flooded_until = now + FLOOD_MEMORY;
        }
        for response in responses.drain(..) {
            let MultiplexerState {
                in_flight, calls, ..
            } = &mut *state;
            match response.body {
                ResponseBody::EarlyDecisions(decisions) => {
                    in_flight.deliver_early(response.id, decisions, calls, wakers);
                }
                ResponseBody::Provisional(provisional) => {
                    let call = in_flight.single_caller(response.id);
                    wakers.extend(call.and_then(|call| calls.set_provisional(call, provisional)));
                }
                body => {
                    if let Some(sent) = in_flight.remove(response.id) {
                        sent.deliver(body, calls, wakers);
                    }
                }
            }
        }

        wakers.extend(state.take_ready_writer());
        drop(state);
        wake_all(wakers.drain(..));
    }

    /// Records a new stream to `node`, which accepts `max_in_flight` outstanding checks.
    pub(super) fn set_connected(&self, node: NodeId, max_in_flight: usize) {
        self.update(|state, _| {
            state.link = LinkState::Up {
                max_in_flight,
                unresponsive: false,
            };
            state.node = node;
            state.last_heard = self.now();
            state.has_responded = false;
            state.timeouts = 0;
        });
    }

    /// Marks the node as unresponsive or responsive again. While it is unresponsive, callers prefer
    /// other connections, so unsent requests are handed back.
    pub(super) fn set_unresponsive(&self, value: bool) {
        self.update(|state, wakers| {
            if let LinkState::Up { unresponsive, .. } = &mut state.link {
                *unresponsive = value;
                if value {
                    state.fail_queued(&CallFailure::NotSent, wakers);
                } else {
                    state.timeouts = 0;
                }
            }
        });
    }

    /// Records the end of the stream. New requests wait for the next one.
    pub(super) fn set_disconnected(&self) {
        self.fail_all(LinkState::Connecting, &CallFailure::NotSent);
    }

    /// Returns whether the node responded to any request on the current or most recent stream.
    pub(super) fn has_responded(&self) -> bool {
        self.state.lock().has_responded
    }

    /// Records a failed connection attempt. Requests are rejected until the next success.
    pub(super) fn set_down(&self, error: ConnectError) {
        let error = Arc::new(error);
        let failure = CallFailure::Unreachable(Arc::clone(&error));
        self.fail_all(LinkState::Down(error), &failure);
    }

    /// Makes requests wait for the next connection attempt instead of being rejected.
    pub(super) fn clear_down(&self) {
        self.update(|state, _| {
            if let LinkState::Down(_) = state.link {
                state.link = LinkState::Connecting;
            }
        });
    }

    /// Rejects new requests from now on.
    pub(super) fn start_draining(&self) {
        self.state.lock().draining = true;
    }

    /// Fails all requests, and rejects new ones for good.
    pub(super) fn close(&self) {
        self.fail_all(LinkState::Closed, &CallFailure::Fatal(Error::Closed));
    }

    /// Switches to `link`. Sent requests fail as lost, and queued ones with `queued_failure`.
    fn fail_all(&self, link: LinkState, queued_failure: &CallFailure) {
        self.update(|state, wakers| {
            state.link = link;
            state.writer = None;
            state.in_flight.clear();
            state.abandoned.clear();
            let lost = CallFailure::ConnectionLost {
                node: state.node,
                last_heard: state.last_heard,
            };
            state.calls.fail_sent(&lost, wakers);
            state.fail_queued(queued_failure, wakers);
        });
    }

    /// Applies `change` unless the multiplexer is closed, then publishes the health and wakes the
    /// affected tasks.
    fn update(&self, change: impl FnOnce(&mut MultiplexerState, &mut Vec<Waker>)) {
        let mut wakers = Vec::new();
        let mut state = self.state.lock();
        if let LinkState::Closed = state.link {
            return;
        }
        change(&mut state, &mut wakers);
        self.health.store(state.link.health());
        wakers.extend(state.take_ready_writer());
        drop(state);
        wake_all(wakers);
    }

    /// Times out requests at their deadlines. Never returns.
    ///
    /// One timer serves all callers, which is cheaper than a timer per call and lets calls be
    /// awaited on any executor.
    pub(super) async fn run_deadline_timer(&self) {
        loop {
            let Some(next_scan) = self.expire(self.now()) else {
                self.earlier_deadline.notified().await;
                continue;
            };
            sleep(MIN_SCAN_INTERVAL).await;
            tokio::select! {
                () = sleep(next_scan.saturating_sub(self.now())) => {}
                () = self.earlier_deadline.notified() => {}
            }
        }
    }

    /// Times out overdue requests, and returns when the next scan is due.
    fn expire(&self, now: Duration) -> Option<Duration> {
        let mut next_scan = None;
        self.update(|state, wakers| {
            if state.is_backlogged(now) {
                state.calls.shed_overdue(now, wakers);
            }
            let next_deadline = state.calls.expire(now, wakers);
            let next_expiry = state.in_flight.expire(now);
            state.purge_queue();
            next_scan = next_deadline.into_iter().chain(next_expiry).min();
            state.next_scan = next_scan.unwrap_or(Duration::MAX);
        });
        next_scan
    }
}

impl fmt::Debug for Multiplexer {
    /// Omits the queue, which contains keys.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Multiplexer").field(&self.health()).finish()
    }
}

impl MultiplexerState {
    fn check_accepting(&self, filter: Option<StaleFilter>) -> Result<(), EnqueueError> {
        let is_stale = |filter: StaleFilter| {
            filter.node.is_none_or(|node| node == self.node) && self.last_heard < filter.since
        };
        match &self.link {
            _ if self.draining => Err(EnqueueError::Closed),
            LinkState::Up { .. } if filter.is_some_and(is_stale) => Err(EnqueueError::Stale),
            LinkState::Up { .. } | LinkState::Connecting => Ok(()),
            LinkState::Down(error) => Err(EnqueueError::Down(Arc::clone(error))),
            LinkState::Closed => Err(EnqueueError::Closed),
        }
    }

    /// Returns whether the next frame fits the node's in-flight limit. A frame that exceeds the
    /// limit by itself is sent once nothing else is in flight.
    fn can_send(&self) -> bool {
        let LinkState::Up { max_in_flight, .. } = self.link else {
            return false;
        };
        self.queue.next_frame_checks().is_some_and(|checks| {
            self.in_flight.is_empty() || self.in_flight.checks() + checks <= max_in_flight
        })
    }

    /// Returns whether calls are waiting for room at a node that is answering others.
    fn is_backlogged(&self, now: Duration) -> bool {
        let is_answering = self.link.health() == Health::Up
            && self.has_responded
            && now.saturating_sub(self.last_heard) < MAX_BUSY_SILENCE;
        is_answering && self.queue.next_frame_checks().is_some() && !self.can_send()
    }

    fn should_flush(&self) -> bool {
        let is_worthwhile = self.flush_policy != FlushPolicy::FullFrame
            || self.in_flight.is_empty()
            || self.queue.has_full_frame();
        (is_worthwhile && self.can_send()) || !self.abandoned.is_empty()
    }

    fn take_ready_writer(&mut self) -> Option<Waker> {
        if self.writer.is_some() && self.should_flush() {
            self.writer.take()
        } else {
            None
        }
    }

    /// Drops the queued frames that no caller is waiting for.
    fn purge_queue(&mut self) {
        self.cancelled = 0;
        self.queue.retain(|call| self.calls.is_queued(call));
    }

    fn fail_queued(&mut self, failure: &CallFailure, wakers: &mut Vec<Waker>) {
        self.calls.fail_queued(failure, wakers);
        self.queue.clear();
    }
}

fn refuses_hot_key(response: &Response) -> bool {
    let ResponseBody::Decisions(results) = &response.body else {
        return false;
    };
    let mut results = results.iter();
    results.any(|result| matches!(result, Err(WireError::KeyOverloaded { .. })))
}

fn wake_all(wakers: impl IntoIterator<Item = Waker>) {
    wakers.into_iter().for_each(Waker::wake);
}

/// Resolves to the outcome of an enqueued request. Dropping it cancels the request if it has not
/// been sent yet, and discards the response otherwise. A waiter is also taken out of its queue.
#[derive(Debug)]
pub(crate) struct PendingResponse {
    multiplexer: Arc<Multiplexer>,
    /// `None` once resolved.
    call: Option<CallId>,
    relay_timer: Option<RelayTimer>,
}

impl PendingResponse {
    /// Keeps `timer` running for as long as the caller waits.
    pub(crate) fn timed_by(mut self, timer: RelayTimer) -> Self {
        self.relay_timer = Some(timer);
        self
    }

    /// Resolves to the request's provisional response, and never if it gets none. It must be polled
    /// by the same task as `self`, since a call has one waker.
    pub(crate) fn provisional(&self) -> impl Future<Output = Box<ProvisionalDecisions>> + use<> {
        let multiplexer = Arc::clone(&self.multiplexer);
        let call = self.call;
        poll_fn(move |cx| match call {
            Some(call) => multiplexer
                .state
                .lock()
                .calls
                .poll_provisional(call, cx.waker()),
            None => Poll::Pending,
        })
    }

    /// Cancels the request if it is still queued. Otherwise it has been sent, and is returned.
    pub(crate) fn withdraw(self) -> Option<Self> {
        let call = self.call?;
        let mut state = self.multiplexer.state.lock();
        let is_queued = state.calls.is_queued(call);
        if is_queued {
            state.calls.remove(call);
        }
        drop(state);
        (!is_queued).then_some(self)
    }

    /// Returns the node of the connection on which the request is queued.
    #[cfg(test)]
    pub(crate) fn node(&self) -> NodeId {
        self.multiplexer.state.lock().node
    }
}

impl Future for PendingResponse {
    type Output = AttemptResult;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<AttemptResult> {
        let Some(call) = self.call else {
            unreachable!("polled after completion");
        };
        let mut state = self.multiplexer.state.lock();
        let outcome = ready!(state.calls.poll(call, cx.waker()));
        if let Err(CallFailure::TimedOut { .. }) = outcome {
            // A waiter's time is up at the node as well, so the node need not be told.
            let was_waiter = state.in_flight.abandon(call).is_some();
            if !was_waiter {
                state.timeouts = state.timeouts.saturating_add(1);
            }
        }
        drop(state);
        self.call = None;
        if let Err(CallFailure::ConnectionLost { .. }) = outcome
            && let Some(timer) = self.relay_timer.take()
        {
            timer.record_loss();
        }
        Poll::Ready(outcome)
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        if let Some(call) = self.call {
            self.multiplexer.cancel(call);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::FutureExt;
    use ratelimit_core::protocol::client::{CheckRequest, WaitContext, WaitRequest};

    use super::super::send_queue::{Destination, MAX_COALESCED_CHECKS};
    use super::*;

    const NOW: Duration = Duration::from_millis(100);
    const DEADLINE: Duration = Duration::from_millis(600);
    const CHECK: Payload<'static> = Payload::Check(&[0; 3]);

    fn multiplexer(max_pending: usize) -> Arc<Multiplexer> {
        Arc::new(Multiplexer::new(max_pending, Stopwatch::start()))
    }

    fn enqueue(mux: &Arc<Multiplexer>, payload: Payload<'_>) -> PendingResponse {
        let envelope = Envelope {
            destination: Destination::Owner,
            queued_at: NOW,
            deadline: DEADLINE,
        };
        mux.enqueue(payload, envelope, None).unwrap()
    }

    fn is_writable(mux: &Multiplexer, policy: FlushPolicy) -> bool {
        let cx = Context::from_waker(Waker::noop());
        mux.poll_writable(policy, &cx).is_ready()
    }

    #[test]
    fn calls_that_run_out_of_time_in_a_backlog_fail_open_only_if_the_node_is_silent() {
        for is_answering in [false, true] {
            let mux = multiplexer(2);
            mux.set_connected(NodeId(1), 1);
            let sent = enqueue(&mux, CHECK);
            mux.take_frames(NOW, false, &mut Vec::new());
            let queued = enqueue(&mux, CHECK);
            if is_answering {
                let other = Response {
                    id: u64::MAX,
                    body: ResponseBody::Done,
                };
                mux.deliver(NOW, &mut vec![other], &mut Vec::new());
            }

            mux.expire(DEADLINE);
            for call in [sent, queued] {
                let error = call
                    .now_or_never()
                    .unwrap()
                    .unwrap_err()
                    .into_error(DEADLINE);
                let fails_open = crate::OnUnavailable::Allow.apply(error).is_ok();
                assert_eq!(fails_open, !is_answering);
            }
        }
    }

    #[test]
    fn a_node_counts_as_flooded_for_a_while_after_it_has_refused_a_hot_key() {
        let mux = multiplexer(1);
        for (error, is_flooded) in [
            (WireError::KeyEmpty, false),
            (WireError::KeyOverloaded { retry_ms: 1 }, true),
        ] {
            let body = ResponseBody::Decisions(vec![Err(error)]);
            mux.deliver(NOW, &mut vec![Response { id: 1, body }], &mut Vec::new());
            assert_eq!(mux.is_flooded(NOW), is_flooded);
        }
        assert!(!mux.is_flooded(NOW + FLOOD_MEMORY));
    }

    #[test]
    fn cancelled_and_expired_checks_are_dropped_while_disconnected() {
        let mux = multiplexer(2);
        drop(enqueue(&mux, CHECK));
        let _live = enqueue(&mux, CHECK);
        mux.expire(NOW);
        mux.set_connected(NodeId(1), 100);
        assert!(is_writable(&mux, FlushPolicy::Immediate));
        let mut out = Vec::new();
        assert_eq!(
            mux.take_frames(NOW, false, &mut out),
            FlushPolicy::Immediate
        );
        assert!(!out.is_empty());

        mux.set_disconnected();
        let _expired = enqueue(&mux, CHECK);
        mux.expire(DEADLINE);
        mux.set_connected(NodeId(1), 100);
        assert!(!is_writable(&mux, FlushPolicy::Immediate));
    }

    #[test]
    fn the_queue_is_purged_once_cancelled_calls_outnumber_live_ones() {
        let mux = multiplexer(2);
        let _live = enqueue(&mux, CHECK);
        let body = Bytes::from(vec![0_u8; 3]);
        for _ in 0..2 {
            let request = EncodedRequest::from_parts(body.clone(), 1);
            drop(enqueue(&mux, Payload::Request(&request)));
        }
        assert!(body.is_unique(), "the queue still holds the request");
        mux.set_connected(NodeId(1), 100);
        assert!(is_writable(&mux, FlushPolicy::Immediate));
    }

    #[tokio::test]
    async fn three_timeouts_open_the_breaker_while_the_node_is_silent() {
        let mux = multiplexer(1);
        mux.set_connected(NodeId(1), 100);
        let time_out = async || {
            let pending = enqueue(&mux, CHECK);
            mux.expire(DEADLINE);
            pending.await.unwrap_err();
        };
        mux.set_unresponsive(true);
        for is_open in [false, false, true] {
            time_out().await;
            assert_eq!(mux.is_breaker_open(), is_open);
        }

        mux.set_unresponsive(false);
        for _ in 0..3 {
            time_out().await;
        }
        assert!(!mux.is_breaker_open(), "the node echoes pings");
        mux.set_disconnected();
        assert!(mux.is_breaker_open());
        mux.set_connected(NodeId(1), 100);
        mux.set_disconnected();
        assert!(!mux.is_breaker_open(), "the count starts again");
    }

    const WAIT: Duration = Duration::from_secs(3600);

    fn enqueue_waiter(mux: &Arc<Multiplexer>) -> PendingResponse {
        let waiter = WaitRequest::new(CheckRequest::named("api", "k", 1), None, WAIT);
        let body = RequestBody::Wait {
            request: waiter,
            context: WaitContext::NEW,
        };
        let request = EncodedRequest::command(&body).unwrap();
        enqueue(mux, Payload::Request(&request))
    }

    /// Returns a connection with room for one call, on which three waiters have been sent.
    fn with_sent_waiters() -> (Arc<Multiplexer>, [PendingResponse; 3]) {
        let mux = multiplexer(1);
        mux.set_connected(NodeId(1), 1);
        let waiters = [(); 3].map(|()| enqueue_waiter(&mux));
        mux.take_frames(NOW, false, &mut Vec::new());
        (mux, waiters)
    }

    #[test]
    fn waiters_hold_up_neither_a_check_nor_a_drain() {
        let (mux, _waiters) = with_sent_waiters();
        let check = enqueue(&mux, CHECK);
        assert!(is_writable(&mux, FlushPolicy::FullFrame));
        mux.start_draining();
        assert!(!mux.is_idle());
        drop(check);
        assert!(mux.is_idle());
    }

    #[test]
    fn only_a_sent_waiter_outlasts_the_timeout_and_it_never_opens_the_breaker() {
        let (mux, waiters) = with_sent_waiters();
        let unsent = enqueue_waiter(&mux);
        assert_eq!(mux.expire(DEADLINE), Some(DEADLINE + WAIT));
        unsent.now_or_never().unwrap().unwrap_err();

        mux.set_unresponsive(true);
        mux.expire(DEADLINE + WAIT);
        for waiter in waiters {
            waiter.now_or_never().unwrap().unwrap_err();
        }
        assert!(!mux.is_breaker_open());
    }

    #[test]
    fn a_dropped_waiter_is_abandoned_on_its_own_stream_only() {
        let (mux, [first, second, third]) = with_sent_waiters();
        drop(second);
        assert!(is_writable(&mux, FlushPolicy::FullFrame));
        let mut out = Vec::new();
        mux.take_frames(NOW, false, &mut out);
        let sent: Request<'_> = frame::decode(&out[size_of::<u32>()..]).unwrap();
        assert_eq!(sent.body, RequestBody::Abandon { request: 2 });

        drop(first);
        mux.set_disconnected();
        mux.set_connected(NodeId(1), 1);
        drop(third);
        assert!(!is_writable(&mux, FlushPolicy::Immediate));
    }

    #[test]
    fn a_closed_multiplexer_stays_closed() {
        let mux = multiplexer(1);
        mux.close();
        mux.set_disconnected();
        mux.set_connected(NodeId(1), 100);
        assert_eq!(mux.health(), Health::Closed);
    }

    #[test]
    fn checks_for_a_busy_node_accumulate_until_a_frame_is_full() {
        let mux = multiplexer(1000);
        mux.set_connected(NodeId(1), 1000);
        let callers = Mutex::new(Vec::new());
        let add_checks = |count| {
            callers
                .lock()
                .extend((0..count).map(|_| enqueue(&mux, CHECK)));
        };
        add_checks(2);
        let policy = mux.take_frames(NOW, false, &mut Vec::new());
        assert_eq!(policy, FlushPolicy::AfterYield);
        let body = ResponseBody::Decisions(vec![Err(WireError::Unavailable); 2]);
        mux.deliver(NOW, &mut vec![Response { id: 1, body }], &mut Vec::new());

        let nagle = FlushPolicy::FullFrame;
        add_checks(2);
        assert!(is_writable(&mux, nagle), "nothing is in flight");
        assert_eq!(mux.take_frames(NOW, true, &mut Vec::new()), nagle);
        add_checks(MAX_COALESCED_CHECKS - 1);
        assert!(!is_writable(&mux, nagle));
        assert!(is_writable(&mux, FlushPolicy::Immediate));
        add_checks(1);
        assert!(is_writable(&mux, nagle), "the frame is full");
        mux.take_frames(NOW, false, &mut Vec::new());
        let request = EncodedRequest::from_parts(Bytes::new(), 2);
        let _pending = enqueue(&mux, Payload::Request(&request));
        assert!(is_writable(&mux, nagle), "a single request cannot grow");
    }
}

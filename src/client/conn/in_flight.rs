//! The requests that have been sent on a stream and are awaiting their responses.

use std::collections::BTreeMap;
use std::task::Waker;
use std::time::Duration;

use ratelimit_core::protocol::client::{EarlyDecision, ResponseBody};

use super::calls::{CallFailure, CallId, CallSlab, Reply, check_results};

/// The minimum time for which an unanswered request is remembered, even if its callers time out
/// sooner. The liveness probe only runs while a request is outstanding, and needs one second.
const MIN_RETENTION: Duration = Duration::from_secs(2);

/// The calls that a response completes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Recipients {
    /// One call for each check of a coalesced frame, in order.
    PerCheck(Vec<CallId>),
    /// One call for the whole response.
    Single(CallId),
    /// The same, for a request that waits for its turn.
    Waiter(CallId),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SentRequest {
    pub(super) recipients: Recipients,
    /// How much the request counts against the node's in-flight limit.
    pub(super) checks: usize,
    pub(super) sent_at: Duration,
    pub(super) deadline: Duration,
}

impl SentRequest {
    fn expires_at(&self) -> Duration {
        self.deadline.max(self.sent_at + MIN_RETENTION)
    }

    /// Completes the recipients with `body` and collects their wakers.
    pub(super) fn deliver(self, body: ResponseBody, calls: &mut CallSlab, wakers: &mut Vec<Waker>) {
        let mut complete = |id, outcome| wakers.extend(calls.complete(id, outcome));
        match (self.recipients, body) {
            (Recipients::Single(id) | Recipients::Waiter(id), ResponseBody::Failed(error)) => {
                complete(id, Err(CallFailure::Refused(error)));
            }
            (Recipients::Single(id) | Recipients::Waiter(id), body) => {
                complete(id, Ok(Reply::Body(body)));
            }
            (Recipients::PerCheck(ids), body) => match check_results(body, ids.len()) {
                Ok(results) => {
                    for (id, result) in ids.into_iter().zip(results) {
                        let outcome = result.map(Reply::Decision).map_err(CallFailure::Refused);
                        complete(id, outcome);
                    }
                }
                Err(failure) => {
                    for id in ids {
                        complete(id, Err(failure.clone()));
                    }
                }
            },
        }
    }
}

/// How long the writer lets requests accumulate before its next write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FlushPolicy {
    /// Write at once. A lone caller has nothing to be batched with.
    Immediate,
    /// Yield briefly first, so that callers that are about to run join the frame.
    AfterYield,
    /// Wait for a full frame or for all outstanding responses, as in Nagle's algorithm (RFC 896).
    ///
    /// It is used only while [packets are queueing](is_queueing), when sending fewer of them lowers
    /// latency.
    FullFrame,
}

/// The outstanding requests, by id. Ids are never reused, so a late, duplicate or bogus response
/// matches nothing.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    requests: BTreeMap<u64, SentRequest>,
    /// The sum of [`SentRequest::checks`] over `requests`.
    checks: usize,
    /// Kept apart from `requests`, because they say nothing about the node's load or latency. They
    /// stay until they are answered or abandoned.
    waiters: BTreeMap<u64, SentRequest>,
    /// The request id of each of the `waiters`.
    waiter_ids: BTreeMap<CallId, u64>,
    last_id: u64,
}

impl InFlight {
    pub(super) const fn next_id(&self) -> u64 {
        self.last_id + 1
    }

    /// Uses up an id for a request whose response is to be ignored.
    pub(super) const fn take_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) const fn checks(&self) -> usize {
        self.checks
    }

    /// Returns whether nothing is outstanding, apart from waiters.
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Records a request that was sent with [`InFlight::next_id`].
    pub(super) fn insert(&mut self, request: SentRequest) {
        let id = self.take_id();
        if let Recipients::Waiter(call) = request.recipients {
            self.waiter_ids.insert(call, id);
            self.waiters.insert(id, request);
        } else {
            self.checks += request.checks;
            self.requests.insert(id, request);
        }
    }

    /// Forgets `call` and returns its request id, if it is an outstanding waiter.
    pub(super) fn abandon(&mut self, call: CallId) -> Option<u64> {
        let id = self.waiter_ids.remove(&call)?;
        self.waiters.remove(&id);
        Some(id)
    }

    fn remove_waiter(&mut self, id: u64) -> Option<SentRequest> {
        let waiter = self.waiters.remove(&id)?;
        if let Recipients::Waiter(call) = waiter.recipients {
            self.waiter_ids.remove(&call);
        }
        Some(waiter)
    }

    /// Removes a request whose response has arrived.
    pub(super) fn remove(&mut self, id: u64) -> Option<SentRequest> {
        let Some(request) = self.requests.remove(&id) else {
            return self.remove_waiter(id);
        };
        self.checks -= request.checks;
        Some(request)
    }

    /// Completes the callers of some checks of request `id`, which stays outstanding. A caller that
    /// has sent the whole request waits for the final response.
    pub(super) fn deliver_early(
        &mut self,
        id: u64,
        decisions: Vec<EarlyDecision>,
        calls: &mut CallSlab,
        wakers: &mut Vec<Waker>,
    ) {
        let Some(request) = self.requests.get_mut(&id) else {
            return;
        };

        // These checks no longer count against the node's in-flight limit.
        let answered = decisions.len().min(request.checks);
        request.checks -= answered;
        self.checks -= answered;
        let Recipients::PerCheck(ids) = &request.recipients else {
            return;
        };
        for EarlyDecision { index, result } in decisions {
            if let Some(&call) = ids.get(index as usize) {
                let outcome = result.map(Reply::Decision).map_err(CallFailure::Refused);
                wakers.extend(calls.complete(call, outcome));
            }
        }
    }

    /// The call that has sent the whole of the outstanding request `id`.
    pub(super) fn single_caller(&self, id: u64) -> Option<CallId> {
        match self.requests.get(&id)?.recipients {
            Recipients::Single(call) => Some(call),
            Recipients::PerCheck(_) | Recipients::Waiter(_) => None,
        }
    }

    pub(super) const fn flush_policy(&self, is_queueing: bool) -> FlushPolicy {
        match self.checks {
            0 | 1 => FlushPolicy::Immediate,
            _ if is_queueing => FlushPolicy::FullFrame,
            _ => FlushPolicy::AfterYield,
        }
    }

    /// Drops the requests whose response is no longer expected, and returns the next expiry time.
    pub(super) fn expire(&mut self, now: Duration) -> Option<Duration> {
        self.requests.retain(|_, sent| sent.expires_at() > now);
        self.checks = self.requests.values().map(|sent| sent.checks).sum();
        self.requests.values().map(SentRequest::expires_at).min()
    }

    /// Resets everything but the id counter, because the next stream may lead to another node.
    pub(super) fn clear(&mut self) {
        *self = Self {
            last_id: self.last_id,
            ..Self::default()
        };
    }
}

/// Infers from QUIC's smoothed and minimum round-trip times whether packets are queueing, at the
/// node or in this process.
///
/// The latency of responses cannot tell that. A node in the client's zone may deny in 0.2 ms and
/// grant in 8 ms, merely because its replicas are far away.
pub(super) fn is_queueing(rtt: Duration, min_rtt: Duration) -> bool {
    const MIN_QUEUEING_DELAY: Duration = Duration::from_millis(1);
    let queueing_delay = rtt.saturating_sub(min_rtt);
    queueing_delay >= MIN_QUEUEING_DELAY.max(min_rtt)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn sent(checks: usize, sent_at_ms: u32, deadline_ms: u32) -> SentRequest {
        SentRequest {
            recipients: Recipients::Single(CallId::default()),
            checks,
            sent_at: MS * sent_at_ms,
            deadline: MS * deadline_ms,
        }
    }

    #[test]
    fn responses_match_their_requests_once_and_in_any_order() {
        let mut in_flight = InFlight::default();
        let ids = [3, 5, 7].map(|checks| {
            let id = in_flight.next_id();
            in_flight.insert(sent(checks, 0, 1));
            id
        });
        assert_eq!(in_flight.checks(), 15);
        for (index, checks) in [(2, 7), (0, 3), (1, 5)] {
            assert_eq!(in_flight.remove(ids[index]).unwrap().checks, checks);
            assert_eq!(in_flight.remove(ids[index]), None, "duplicate");
        }
        assert_eq!(in_flight.remove(99), None, "unknown id");
        assert_eq!((in_flight.checks(), in_flight.is_empty()), (0, true));
    }

    #[test]
    fn an_unanswered_request_expires_at_its_deadline_but_not_within_two_seconds() {
        let mut in_flight = InFlight::default();
        in_flight.insert(sent(1, 5, 10));
        in_flight.insert(sent(2, 6, 20));
        in_flight.insert(sent(4, 7, 9_000));
        for (now_ms, next_ms, checks) in [
            (2004, Some(2005), 7),
            (2005, Some(2006), 6),
            (2006, Some(9000), 4),
            (8999, Some(9000), 4),
            (9000, None, 0),
        ] {
            assert_eq!(in_flight.expire(MS * now_ms), next_ms.map(|ms| MS * ms));
            assert_eq!(in_flight.checks(), checks);
        }
    }

    #[test]
    fn clear_drops_all_requests_but_does_not_reuse_ids() {
        let mut in_flight = InFlight::default();
        let id = in_flight.next_id();
        in_flight.insert(sent(2, 0, 1));
        in_flight.clear();
        assert_eq!((in_flight.checks(), in_flight.is_empty()), (0, true));
        assert_ne!(in_flight.next_id(), id);
    }

    #[test]
    fn neither_distance_nor_jitter_counts_as_queueing() {
        for (rtt_us, min_rtt_us, expected) in [
            (700, 50, false),
            (2000, 50, true),
            (8000, 8000, false),
            (12_000, 8000, false),
            (20_000, 8000, true),
        ] {
            let [rtt, min_rtt] = [rtt_us, min_rtt_us].map(Duration::from_micros);
            assert_eq!(is_queueing(rtt, min_rtt), expected, "{rtt:?}, {min_rtt:?}");
        }
    }
}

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
    /// A busy node reads a stream's next requests only after responding to the previous ones.
    /// Without this wait, the callers split into groups that take turns, each in its own packets.
    /// With three replicas and 47 callers per client, it saves a sixth of the time of a check.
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
    latency: LatencyEstimator,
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

    /// Removes the request whose response arrived at `now`.
    pub(super) fn remove(&mut self, id: u64, now: Duration) -> Option<SentRequest> {
        let Some(request) = self.requests.remove(&id) else {
            return self.remove_waiter(id);
        };
        self.latency.record(now.saturating_sub(request.sent_at));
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

    pub(super) fn flush_policy(&self) -> FlushPolicy {
        match self.checks {
            0 | 1 => FlushPolicy::Immediate,
            _ if self.latency.indicates_queueing() => FlushPolicy::FullFrame,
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

/// Infers from response latencies whether requests are queueing at the node or in this process.
#[derive(Debug, Default)]
struct LatencyEstimator {
    /// A streaming estimate of the median: each sample moves it by an eighth (Ma, Muthukrishnan and
    /// Sandler, "Frugal Streaming for Estimating Quantiles", 2013). It ignores a few slow
    /// responses, such as those that wait for an fsync.
    median: Duration,
    /// Approximates the network round-trip time.
    min: Option<Duration>,
}

impl LatencyEstimator {
    /// A median below this never counts as queueing.
    const MIN_BUSY_LATENCY: Duration = Duration::from_millis(1);

    fn record(&mut self, latency: Duration) {
        self.min = Some(self.min.map_or(latency, |min| min.min(latency)));
        let step = (self.median / 8).max(Duration::from_micros(1));
        self.median = if latency > self.median {
            self.median + step
        } else {
            self.median.saturating_sub(step)
        };
    }

    /// Returns whether the median is at least 2.5 times the minimum. A factor of 2 is normal
    /// without any load, because a replicated grant takes two round trips and a denial one.
    fn indicates_queueing(&self) -> bool {
        self.median >= Self::MIN_BUSY_LATENCY && self.median * 2 >= self.min.unwrap_or_default() * 5
    }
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
            assert_eq!(in_flight.remove(ids[index], MS).unwrap().checks, checks);
            assert_eq!(in_flight.remove(ids[index], MS), None, "duplicate");
        }
        assert_eq!(in_flight.remove(99, MS), None, "unknown id");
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

    fn is_busy_after(estimator: &mut LatencyEstimator, latencies_us: &[u64]) -> bool {
        for latency in latencies_us.iter().cycle().take(200) {
            estimator.record(Duration::from_micros(*latency));
        }
        estimator.indicates_queueing()
    }

    #[test]
    fn neither_distance_nor_a_few_slow_responses_count_as_queueing() {
        let mut near = LatencyEstimator::default();
        assert!(!near.indicates_queueing());
        assert!(!is_busy_after(&mut near, &[300, 350, 700]));
        assert!(!is_busy_after(&mut near, &[300, 350, 300, 9000]), "fsyncs");
        assert!(is_busy_after(&mut near, &[2000, 3000, 300, 4000]));
        assert!(!is_busy_after(&mut near, &[300, 350, 700]), "recovered");
        let mut far = LatencyEstimator::default();
        assert!(!is_busy_after(&mut far, &[20_000, 25_000, 40_000]));
        assert!(is_busy_after(&mut far, &[90_000]));
    }
}

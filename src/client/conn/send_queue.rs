//! The requests that are waiting to be written, with checks from different callers coalesced into
//! shared frames.
//!
//! Callers encode their checks before taking the connection's lock, so the queue only copies bytes.
//! A shared frame carries the latest deadline of its checks: the node may count a check whose
//! caller has timed out, but never drops one whose caller is still waiting.

use std::collections::VecDeque;
use std::time::Duration;

use ratelimit_core::protocol::batch::{CheckKind, encode_checks};

use super::calls::CallId;
use super::in_flight::{Recipients, SentRequest};
use super::request::{EncodedRequest, MAX_BATCH_BYTES};

/// The maximum number of checks coalesced into one frame.
///
/// With 800 callers on one connection, client and node together used 2.1 µs of CPU per check
/// without coalescing, and 1.2 µs with either 32 or 256. Larger frames only add latency.
pub(super) const MAX_COALESCED_CHECKS: usize = 64;

/// How many frames at the back of the queue a check tries to join. It nearly always joins the last.
const MAX_OPEN_FRAMES: usize = 8;

/// The number of sent batches whose buffers are kept for reuse.
const MAX_SPARE_BATCHES: usize = 4;

/// Returns how long before a request's `timeout` a node gives up on it, so that the response still
/// reaches the caller: 10 %, from 1 to 50 ms.
pub fn response_margin(timeout: Duration) -> Duration {
    (timeout / 10).clamp(Duration::from_millis(1), Duration::from_millis(50))
}

/// Returns how far a check's deadline may differ from that of a frame's first check, given the
/// time that the first check had `remaining`.
///
/// The caller with the earliest deadline must still get the node's response. If it timed out
/// instead, it could fail open although the policy fails closed. Deadlines differ in both
/// directions, and a forwarding node coalesces again, so this uses up at most half of the margin.
pub fn deadline_slack(remaining: Duration) -> Duration {
    response_margin(remaining) / 8
}

/// The role that the receiving node is expected to play for a check.
///
/// A node responds to a frame only when all of its checks are decided, and forwarding is slow if
/// the owner is down. Checks for the two roles therefore never share a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Destination {
    #[default]
    Owner,
    Proxy,
}

/// The properties of a request that determine which frame it can join.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Envelope {
    pub(crate) destination: Destination,
    pub(crate) queued_at: Duration,
    pub(crate) deadline: Duration,
}

#[derive(Debug)]
enum QueuedFrame {
    Coalesced(CoalescedBatch),
    Single {
        request: EncodedRequest,
        call: CallId,
        deadline: Duration,
    },
}

#[derive(Debug, Default)]
pub(super) struct SendQueue {
    frames: VecDeque<QueuedFrame>,
    spare: Vec<CoalescedBatch>,
}

impl SendQueue {
    /// Adds an encoded check to a compatible frame. It never overtakes a request added with
    /// [`SendQueue::push_request`], so a check issued after a refund sees that refund.
    pub(super) fn push_check(&mut self, check: &[u8], call: CallId, envelope: Envelope) {
        for frame in self.frames.iter_mut().rev().take(MAX_OPEN_FRAMES) {
            let QueuedFrame::Coalesced(batch) = frame else {
                break;
            };
            if batch.accepts(check, envelope) {
                batch.push(check, call, envelope.deadline);
                return;
            }
        }
        let mut batch = self.spare.pop().unwrap_or_default();
        batch.reset(envelope);
        batch.push(check, call, envelope.deadline);
        self.frames.push_back(QueuedFrame::Coalesced(batch));
    }

    /// Adds a request that gets a frame of its own.
    pub(super) fn push_request(
        &mut self,
        request: EncodedRequest,
        call: CallId,
        deadline: Duration,
    ) {
        self.frames.push_back(QueuedFrame::Single {
            request,
            call,
            deadline,
        });
    }

    /// Returns the number of checks in the next frame, or `None` if the queue is empty.
    pub(super) fn next_frame_checks(&self) -> Option<usize> {
        self.frames.front().map(|frame| match frame {
            QueuedFrame::Coalesced(batch) => batch.members.len(),
            QueuedFrame::Single { request, .. } => request.checks(),
        })
    }

    /// Returns whether some frame cannot grow any more, so that delaying the write gains nothing.
    pub(super) fn has_full_frame(&self) -> bool {
        self.frames.len() > MAX_OPEN_FRAMES
            || self.frames.iter().any(|frame| match frame {
                QueuedFrame::Coalesced(batch) => batch.members.len() == MAX_COALESCED_CHECKS,
                QueuedFrame::Single { .. } => true,
            })
    }

    /// Removes the next frame and appends it to `out` as request `id`, leaving out the checks for
    /// which `should_send` is false. Returns `None` if nothing was written.
    pub(super) fn pop_frame(
        &mut self,
        now: Duration,
        id: u64,
        out: &mut Vec<u8>,
        mut should_send: impl FnMut(CallId) -> bool,
    ) -> Option<SentRequest> {
        match self.frames.pop_front()? {
            QueuedFrame::Single {
                request,
                call,
                deadline,
            } => {
                if !should_send(call) {
                    return None;
                }
                write_frame(out, id, remaining_ms(deadline, now), |out| {
                    out.extend_from_slice(request.body());
                });
                let recipients = match request.wait() {
                    Some(_) => Recipients::Waiter(call),
                    None => Recipients::Single(call),
                };
                Some(SentRequest {
                    recipients,
                    checks: request.checks(),
                    sent_at: now,
                    deadline,
                })
            }
            QueuedFrame::Coalesced(mut batch) => {
                let calls = batch.compact(should_send);
                let checks = calls.len();
                let sent = (checks > 0).then(|| {
                    write_frame(out, id, remaining_ms(batch.deadline, now), |out| {
                        encode_checks(CheckKind::Check, checks, &batch.bytes, out);
                    });
                    SentRequest {
                        recipients: Recipients::PerCheck(calls),
                        checks,
                        sent_at: now,
                        deadline: batch.deadline,
                    }
                });
                if self.spare.len() < MAX_SPARE_BATCHES {
                    self.spare.push(batch);
                }
                sent
            }
        }
    }

    /// Drops the frames that have no call for which `is_live` is true.
    pub(super) fn retain(&mut self, is_live: impl Fn(CallId) -> bool) {
        self.frames.retain(|frame| match frame {
            QueuedFrame::Coalesced(batch) => batch.members.iter().any(|(id, _)| is_live(*id)),
            QueuedFrame::Single { call, .. } => is_live(*call),
        });
    }

    pub(super) fn clear(&mut self) {
        self.frames.clear();
    }
}

/// Checks from different callers that will share a frame.
#[derive(Debug, Default)]
struct CoalescedBatch {
    /// The encoded checks, concatenated.
    bytes: Vec<u8>,
    /// The call of each check, and the offset in `bytes` at which the check ends.
    members: Vec<(CallId, usize)>,
    destination: Destination,
    first_deadline: Duration,
    /// How far other deadlines may differ from `first_deadline`.
    slack: Duration,
    /// The latest deadline of all members.
    deadline: Duration,
}

impl CoalescedBatch {
    /// Empties the batch and prepares it for its first check.
    fn reset(&mut self, first: Envelope) {
        self.bytes.clear();
        self.members.clear();
        self.destination = first.destination;
        self.first_deadline = first.deadline;
        self.slack = deadline_slack(first.deadline.saturating_sub(first.queued_at));
        self.deadline = first.deadline;
    }

    fn accepts(&self, check: &[u8], envelope: Envelope) -> bool {
        self.members.len() < MAX_COALESCED_CHECKS
            && self.bytes.len() + check.len() <= MAX_BATCH_BYTES
            && self.destination == envelope.destination
            && self.first_deadline.abs_diff(envelope.deadline) <= self.slack
    }

    fn push(&mut self, check: &[u8], call: CallId, deadline: Duration) {
        self.bytes.extend_from_slice(check);
        self.members.push((call, self.bytes.len()));
        self.deadline = self.deadline.max(deadline);
    }

    /// Removes the bytes of the checks for which `keep` is false, and returns the other calls.
    fn compact(&mut self, mut keep: impl FnMut(CallId) -> bool) -> Vec<CallId> {
        let mut kept = Vec::with_capacity(self.members.len());
        let mut start = 0;
        let mut kept_bytes = 0;
        for &(call, end) in &self.members {
            if keep(call) {
                // Close the gap that the removed checks have left.
                if kept_bytes != start {
                    self.bytes.copy_within(start..end, kept_bytes);
                }
                kept_bytes += end - start;
                kept.push(call);
            }
            start = end;
        }
        self.bytes.truncate(kept_bytes);
        kept
    }
}

/// Appends a length-prefixed [`Request`](ratelimit_core::protocol::client::Request) to `out`.
fn write_frame(
    out: &mut Vec<u8>,
    id: u64,
    deadline_ms: u32,
    write_body: impl FnOnce(&mut Vec<u8>),
) {
    const PREFIX_BYTES: usize = size_of::<u32>();
    let start = out.len();
    out.extend_from_slice(&[0; PREFIX_BYTES]);
    postcard::to_extend(&(id, deadline_ms), out).expect("integers encode");
    write_body(out);

    // Fill in the prefix, now that the length is known.
    let length = u32::try_from(out.len() - start - PREFIX_BYTES).expect("frames are bounded");
    out[start..start + PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
}

/// Returns the milliseconds until `deadline`, rounded up and at least 1.
fn remaining_ms(deadline: Duration, now: Duration) -> u32 {
    let millis = deadline.saturating_sub(now).as_nanos().div_ceil(1_000_000);
    u32::try_from(millis).unwrap_or(u32::MAX).max(1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use ratelimit_core::protocol::client::{CheckRequest, PolicyKey, Request, RequestBody};
    use ratelimit_core::protocol::frame;
    use ratelimit_core::protocol::frame::FrameBuffer;

    use super::super::calls::CallSlab;
    use super::super::request::{MAX_CHECK_BYTES, encode_check};
    use super::*;

    const NOW: Duration = Duration::from_millis(100);
    const DEADLINE: Duration = Duration::from_millis(600);
    const ENVELOPE: Envelope = Envelope {
        destination: Destination::Owner,
        queued_at: NOW,
        deadline: DEADLINE,
    };

    struct Fixture {
        queue: SendQueue,
        calls: CallSlab,
    }

    impl Fixture {
        fn new() -> Self {
            Self {
                queue: SendQueue::default(),
                calls: CallSlab::new(usize::MAX),
            }
        }

        fn push_check(&mut self, key: &str, cost: u64, envelope: Envelope) -> CallId {
            let call = self.calls.insert(envelope.deadline).unwrap();
            let mut buffer = [0; MAX_CHECK_BYTES];
            let check = encode_check(&CheckRequest::named("api", key, cost), &mut buffer);
            self.queue.push_check(check.unwrap(), call, envelope);
            call
        }

        fn push_request(&mut self, request: EncodedRequest) {
            let call = self.calls.insert(DEADLINE).unwrap();
            self.queue.push_request(request, call, DEADLINE);
        }

        fn pop_all(&mut self) -> (FrameBuffer, Vec<SentRequest>) {
            let mut out = Vec::new();
            let mut sent = Vec::new();
            while self.queue.next_frame_checks().is_some() {
                let should_send = |call| self.calls.mark_sent(call);
                sent.extend(self.queue.pop_frame(NOW, 1, &mut out, should_send));
            }
            let mut frames = FrameBuffer::default();
            frames.push(&out);
            (frames, sent)
        }

        fn frame_sizes(&mut self) -> Vec<usize> {
            self.pop_all().1.iter().map(|sent| sent.checks).collect()
        }

        fn assert_next_frame_is(&mut self, body: RequestBody<'_>) -> SentRequest {
            let request = Request {
                id: 77_000,
                deadline_ms: 500,
                body,
            };
            let mut expected = Vec::new();
            let mut actual = Vec::new();
            frame::encode(&request, &mut expected).unwrap();
            let sent = self.queue.pop_frame(NOW, request.id, &mut actual, |_| true);
            assert_eq!(actual, expected);
            sent.unwrap()
        }
    }

    #[test]
    fn a_coalesced_frame_matches_the_protocol_encoding() {
        let mut fixture = Fixture::new();
        let checks = [("a", 1), ("b", 300), ("c", 0)].map(|(key, cost)| {
            fixture.push_check(key, cost, ENVELOPE);
            CheckRequest::named("api", key, cost)
        });
        let sent = fixture.assert_next_frame_is(RequestBody::Check(checks.to_vec()));
        assert_eq!((sent.checks, sent.deadline), (3, DEADLINE));
    }

    #[test]
    fn a_single_request_matches_the_protocol_encoding() {
        let mut fixture = Fixture::new();
        let target = PolicyKey::named("api", "a");
        let body = RequestBody::Reset { target };
        fixture.push_request(EncodedRequest::command(&body).unwrap());
        fixture.assert_next_frame_is(body);
    }

    #[test]
    fn checks_do_not_overtake_a_single_request() {
        let mut fixture = Fixture::new();
        fixture.push_check("a", 1, ENVELOPE);
        fixture.push_request(EncodedRequest::from_parts(vec![0; 3].into(), 9));
        fixture.push_check("b", 1, ENVELOPE);
        assert_eq!(fixture.frame_sizes(), [1, 9, 1]);
    }

    #[test]
    fn a_full_frame_starts_a_new_one() {
        let mut fixture = Fixture::new();
        for _ in 0..=MAX_COALESCED_CHECKS {
            fixture.push_check("k", 1, ENVELOPE);
        }
        assert_eq!(fixture.frame_sizes(), [MAX_COALESCED_CHECKS, 1]);
    }

    #[test]
    fn the_node_responds_before_the_earliest_deadline_of_a_frame() {
        for later_by_ms in 0..200 {
            let mut fixture = Fixture::new();
            let deadline = DEADLINE + Duration::from_millis(later_by_ms);
            fixture.push_check("early", 1, ENVELOPE);
            fixture.push_check(
                "late",
                1,
                Envelope {
                    deadline,
                    ..ENVELOPE
                },
            );

            let frame_deadline = fixture.pop_all().1[0].deadline;
            let margin = response_margin(frame_deadline.saturating_sub(NOW));
            assert!(frame_deadline < DEADLINE + margin, "{later_by_ms} ms");
        }
    }

    #[test]
    fn different_destinations_and_distant_deadlines_get_separate_frames() {
        let mut fixture = Fixture::new();
        // The first two share a frame, and so do the next two.
        let envelopes = [
            (Destination::Owner, 500),
            (Destination::Owner, 506),
            (Destination::Proxy, 500),
            (Destination::Proxy, 494),
            (Destination::Owner, 1000),
        ]
        .map(|(destination, timeout_ms)| Envelope {
            destination,
            queued_at: NOW,
            deadline: NOW + Duration::from_millis(timeout_ms),
        });
        let rounds = MAX_COALESCED_CHECKS / 2 - 1;
        for _ in 0..rounds {
            for envelope in envelopes {
                fixture.push_check("k", 1, envelope);
            }
        }
        assert!(!fixture.queue.has_full_frame());
        fixture.push_check("k", 1, envelopes[2]);
        fixture.push_check("k", 1, envelopes[3]);
        assert!(fixture.queue.has_full_frame(), "the second frame is full");
        let (_, sent) = fixture.pop_all();
        let frames: Vec<_> = sent.iter().map(|s| (s.checks, s.deadline)).collect();
        let expected = [
            (2 * rounds, envelopes[1].deadline),
            (MAX_COALESCED_CHECKS, envelopes[2].deadline),
            (rounds, envelopes[4].deadline),
        ];
        assert_eq!(frames, expected);
    }

    #[test]
    fn the_remaining_time_is_rounded_up_and_never_zero() {
        let ms = Duration::from_millis;
        for (deadline, now, expected) in [
            (ms(600), ms(100), 500),
            (Duration::from_nanos(1_000_001), ms(0), 2),
            (ms(5), ms(5), 1),
            (ms(5), ms(9), 1),
            (Duration::MAX, ms(0), u32::MAX),
        ] {
            assert_eq!(remaining_ms(deadline, now), expected);
        }
    }

    proptest! {
        #[test]
        fn frames_contain_exactly_the_uncancelled_checks_in_order(
            checks in prop::collection::vec(("[a-z]{1,256}", any::<u64>(), any::<bool>()), 0..600),
        ) {
            let mut fixture = Fixture::new();
            let mut expected = Vec::new();
            for (key, cost, cancelled) in checks {
                let call = fixture.push_check(&key, cost, ENVELOPE);
                if cancelled {
                    fixture.calls.remove(call);
                } else {
                    expected.push((call, key, cost));
                }
            }
            let (mut frames, sent) = fixture.pop_all();
            let mut actual = Vec::new();
            for sent in sent {
                let request: Request<'_> = frame::decode(frames.take().unwrap().unwrap()).unwrap();
                let RequestBody::Check(checks) = request.body else { panic!("{request:?}") };
                let Recipients::PerCheck(calls) = sent.recipients else { panic!("{sent:?}") };
                prop_assert_eq!(checks.len(), sent.checks);
                prop_assert_eq!(checks.len(), calls.len());
                for (check, call) in checks.into_iter().zip(calls) {
                    actual.push((call, check.target.key.to_owned(), check.cost));
                }
            }
            prop_assert_eq!(actual, expected);
            prop_assert!(frames.take().unwrap().is_none());
        }
    }
}

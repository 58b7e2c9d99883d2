//! What waits to be sent: checks of many callers gathered into one request, in order with the
//! requests that callers have for themselves.
//!
//! Pure. A check is encoded by its caller, before any lock, and only copied here; a merged frame
//! is then a short head and those bytes as they are. Its deadline is the latest of its callers':
//! who has left by then may be counted, never the other way round.
//!
//! A node answers a frame when it knows the answer to its last check. So what it has to pass on, which
//! takes long if the owner is gone, travels apart from what it decides itself.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;

use super::pending::{Expecting, Sent};
use super::waiters::WaiterId;
use crate::protocol::client::CheckRequest;
use crate::protocol::frame::MAX_FRAME_BYTES;

/// Longest encoded check: name (64), key (256), four limits of two numbers, a cost, lengths.
pub(super) const ASK_BYTES_MAX: usize = 512;

/// Most bytes of the head of a frame's body: id, deadline, variant and count as varints.
const HEAD_BYTES_MAX: usize = 32;

/// Most bytes of checks in one frame.
pub(super) const ASKS_BYTES_MAX: usize = MAX_FRAME_BYTES - HEAD_BYTES_MAX;

/// Most checks merged into one frame. CPU per check of client and node together, 800 callers on one
/// connection, dev profile: 2.1 µs unmerged, 1.2 µs by 32, 1.2 µs by 256; more gain nothing, and a
/// frame's first check waits for its last.
pub(super) const MERGED_CHECKS_MAX: usize = 64;

/// Requests at the end of the queue among which a check looks for a frame to join: as many as there are
/// kinds of checks at a time, if callers' deadlines do not differ widely. Nearly always it joins the last.
const OPEN_MAX: usize = 8;

/// Deadlines that differ by less are one deadline: a caller's checks travel together.
const SAME_DEADLINE: Duration = Duration::from_millis(5);

/// Merged frames whose memory is kept for the next ones.
const SPARE_MAX: usize = 4;

/// Place of `RequestBody::Check` among its variants, as `postcard` writes it.
pub(super) const CHECK_VARIANT: u32 = 0;

/// Place of `RequestBody::Peek` among its variants, as `postcard` writes it.
pub(super) const PEEK_VARIANT: u32 = 1;

/// Writes `ask` into `room`; `None` if it does not fit, which no valid name and key can cause.
pub(super) fn encode_ask<'a>(
    ask: &CheckRequest<'_>,
    room: &'a mut [u8; ASK_BYTES_MAX],
) -> Option<&'a [u8]> {
    postcard::to_slice(ask, room).ok().map(|bytes| &*bytes)
}

/// The body of a request of `checks` checks that are encoded in `asks`, one behind the other.
pub(super) fn encode_checks(variant: u32, checks: usize, asks: &[u8]) -> Bytes {
    let mut room = [0; HEAD_BYTES_MAX];
    let mut body = Vec::with_capacity(asks.len().saturating_add(HEAD_BYTES_MAX));
    if let Ok(head) = postcard::to_slice(&(variant, u32_count(checks)), &mut room) {
        body.extend_from_slice(head);
    }
    body.extend_from_slice(asks);
    Bytes::from(body)
}

/// By how much deadlines may differ from that of a first check, which had so much time `left`, for
/// their checks to travel together.
pub(crate) fn deadline_slack(left: Duration) -> Duration {
    (left / 4).max(SAME_DEADLINE)
}

/// Whom a check is sent to, as far as the client knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Whom {
    /// The owner of its key.
    #[default]
    Owner,
    /// A node that may have to pass it on.
    Proxy,
}

/// What tells which checks may share a frame.
#[derive(Debug, Clone, Copy)]
pub(super) struct Trip {
    pub(super) whom: Whom,
    /// When the check was queued.
    pub(super) since: Duration,
    /// When nobody waits for the answer any more.
    pub(super) deadline: Duration,
}

/// A request of one caller.
#[derive(Debug)]
pub(super) struct Whole {
    /// The encoded `RequestBody`, its checks at most [`ASKS_BYTES_MAX`] bytes.
    pub(super) body: Bytes,
    /// Checks in it, at least 1.
    pub(super) checks: usize,
    /// Who waits for the answer.
    pub(super) waiter: WaiterId,
    /// Until when.
    pub(super) deadline: Duration,
}

#[derive(Debug, Default)]
struct Merged {
    asks: Vec<u8>,
    /// Who waits for each, and where in `asks` its bytes end.
    members: Vec<(WaiterId, usize)>,
    /// Whom all of them are sent to.
    whom: Whom,
    /// The first one's deadline, and by how much the others' may differ from it.
    first_deadline: Duration,
    slack: Duration,
    /// The latest of all.
    deadline: Duration,
}

#[derive(Debug)]
enum Outgoing {
    Merged(Merged),
    Whole(Whole),
}

/// Requests that wait to be sent. Those whose callers have all left stay until more have left than wait.
#[derive(Debug, Default)]
pub(super) struct Queue {
    requests: VecDeque<Outgoing>,
    spare: Vec<Merged>,
}

impl Queue {
    /// Adds a check of at most [`ASK_BYTES_MAX`] encoded bytes, merged with others of its kind. It
    /// passes no caller's own request.
    pub(super) fn push_check(&mut self, ask: &[u8], waiter: WaiterId, trip: Trip) {
        let last = self.requests.iter_mut().rev().take(OPEN_MAX);
        let mut open = last.map_while(Outgoing::merged);
        if let Some(merged) = open.find(|merged| merged.has_room(ask, trip)) {
            merged.push(ask, waiter, trip.deadline);
            return;
        }
        let mut merged = self.spare.pop().unwrap_or_default();
        merged.begin(trip);
        merged.push(ask, waiter, trip.deadline);
        self.requests.push_back(Outgoing::Merged(merged));
    }

    /// Adds a request of one caller.
    pub(super) fn push_whole(&mut self, whole: Whole) {
        self.requests.push_back(Outgoing::Whole(whole));
    }

    /// Checks in the request that is next, or `None` if nothing waits.
    pub(super) fn next_checks(&self) -> Option<usize> {
        self.requests.front().map(|request| match request {
            Outgoing::Merged(merged) => merged.members.len(),
            Outgoing::Whole(whole) => whole.checks,
        })
    }

    /// Whether a frame would be no larger later: it is full, or a caller's own.
    pub(super) fn is_frame_full(&self) -> bool {
        self.requests.len() > OPEN_MAX || self.requests.iter().any(Outgoing::is_full)
    }

    /// Appends the next request to `out` as a frame with this id. Checks that nobody waits for any
    /// more, by `still_waits`, are left out; `None` if none is left or the queue is empty.
    pub(super) fn pop_frame(
        &mut self,
        now: Duration,
        id: u64,
        out: &mut Vec<u8>,
        still_waits: impl FnMut(WaiterId) -> bool,
    ) -> Option<Sent> {
        match self.requests.pop_front()? {
            Outgoing::Merged(merged) => self.merged_frame(merged, now, id, out, still_waits),
            Outgoing::Whole(whole) => whole_frame(&whole, now, id, out, still_waits),
        }
    }

    fn merged_frame(
        &mut self,
        mut merged: Merged,
        now: Duration,
        id: u64,
        out: &mut Vec<u8>,
        still_waits: impl FnMut(WaiterId) -> bool,
    ) -> Option<Sent> {
        let waiting = merged.keep(still_waits);
        let checks = waiting.len();
        let deadline = merged.deadline;
        let sent = (checks > 0).then(|| {
            let head = (
                id,
                remaining_ms(deadline, now),
                CHECK_VARIANT,
                u32_count(checks),
            );
            push_frame(&head, &merged.asks, out).then_some(Sent {
                expecting: Expecting::Each(waiting),
                checks,
                at: now,
                deadline,
            })
        });
        if self.spare.len() < SPARE_MAX {
            merged.clear();
            self.spare.push(merged);
        }
        sent.flatten()
    }

    /// Forgets requests that nobody waits for any more, by `still_waits`.
    pub(super) fn forget_left(&mut self, still_waits: impl Fn(WaiterId) -> bool) {
        self.requests.retain(|request| match request {
            Outgoing::Merged(merged) => merged.members.iter().any(|it| still_waits(it.0)),
            Outgoing::Whole(whole) => still_waits(whole.waiter),
        });
    }

    /// Forgets everything that waits.
    pub(super) fn clear(&mut self) {
        self.requests.clear();
    }
}

impl Outgoing {
    fn merged(&mut self) -> Option<&mut Merged> {
        match self {
            Self::Merged(merged) => Some(merged),
            Self::Whole(_) => None,
        }
    }

    fn is_full(&self) -> bool {
        match self {
            Self::Merged(merged) => merged.members.len() >= MERGED_CHECKS_MAX,
            Self::Whole(_) => true,
        }
    }
}

impl Merged {
    /// Its first check travels so.
    fn begin(&mut self, trip: Trip) {
        self.whom = trip.whom;
        self.first_deadline = trip.deadline;
        self.slack = deadline_slack(trip.deadline.saturating_sub(trip.since));
    }

    /// Whether the check may come along.
    fn has_room(&self, ask: &[u8], trip: Trip) -> bool {
        self.members.len() < MERGED_CHECKS_MAX
            && self.asks.len().saturating_add(ask.len()) <= ASKS_BYTES_MAX
            && self.whom == trip.whom
            && self.first_deadline.abs_diff(trip.deadline) <= self.slack
    }

    fn push(&mut self, ask: &[u8], waiter: WaiterId, deadline: Duration) {
        self.asks.extend_from_slice(ask);
        self.members.push((waiter, self.asks.len()));
        self.deadline = self.deadline.max(deadline);
    }

    /// Drops the checks that nobody waits for any more and says who waits for the others.
    fn keep(&mut self, mut still_waits: impl FnMut(WaiterId) -> bool) -> Vec<WaiterId> {
        let mut waiting = Vec::with_capacity(self.members.len());
        let (mut start, mut kept) = (0, 0);
        for &(waiter, end) in &self.members {
            if still_waits(waiter) {
                if kept != start {
                    self.asks.copy_within(start..end, kept);
                }
                kept = kept.saturating_add(end.saturating_sub(start));
                waiting.push(waiter);
            }
            start = end;
        }
        self.asks.truncate(kept);
        waiting
    }

    fn clear(&mut self) {
        self.asks.clear();
        self.members.clear();
        self.deadline = Duration::ZERO;
    }
}

fn whole_frame(
    whole: &Whole,
    now: Duration,
    id: u64,
    out: &mut Vec<u8>,
    mut still_waits: impl FnMut(WaiterId) -> bool,
) -> Option<Sent> {
    if !still_waits(whole.waiter) {
        return None;
    }
    let head = (id, remaining_ms(whole.deadline, now));
    push_frame(&head, &whole.body, out).then_some(Sent {
        expecting: Expecting::One(whole.waiter),
        checks: whole.checks,
        at: now,
        deadline: whole.deadline,
    })
}

/// Appends length, head and body; false, with `out` as it was, if the head cannot be written.
fn push_frame(head: &impl Serialize, body: &[u8], out: &mut Vec<u8>) -> bool {
    let mut room = [0; HEAD_BYTES_MAX];
    let Ok(head) = postcard::to_slice(head, &mut room) else {
        return false;
    };
    let Ok(length) = u32::try_from(head.len().saturating_add(body.len())) else {
        return false;
    };
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(head);
    out.extend_from_slice(body);
    true
}

/// Whole milliseconds until `deadline`, rounded up, at least 1.
pub(super) fn remaining_ms(deadline: Duration, now: Duration) -> u32 {
    let left = deadline.saturating_sub(now);
    u32::try_from(left.as_nanos().div_ceil(1_000_000))
        .unwrap_or(u32::MAX)
        .max(1)
}

fn u32_count(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

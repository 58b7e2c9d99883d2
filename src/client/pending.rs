//! Requests that were sent and not yet answered, by request id.
//!
//! Pure. Ids only rise, so that an answer that comes late, twice or out of nowhere finds nothing.

use std::collections::BTreeMap;
use std::task::Waker;
use std::time::Duration;

use super::answer_times::AnswerTimes;
use super::stream::Gather;
use super::waiters::{Outcome, WaiterId, Waiters};
use crate::protocol::client::ResponseBody;

/// How long a request without an answer is remembered at least. Its node owes an answer for so long,
/// though perhaps nobody waits for it, and is found out if it is dead: that takes a second (`quiet`).
const OWED_MIN: Duration = Duration::from_secs(2);

/// Who waits for the answer to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Expecting {
    /// One caller a check, in the order of the frame.
    Each(Vec<WaiterId>),
    /// One caller for the whole answer.
    One(WaiterId),
}

/// A request that was sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Sent {
    /// Who waits.
    pub(super) expecting: Expecting,
    /// Checks in it, at least 1: what the node counts as in flight.
    pub(super) checks: usize,
    /// When it was sent.
    pub(super) at: Duration,
    /// When nobody waits for it any more.
    pub(super) deadline: Duration,
}

impl Sent {
    /// After this, no answer is expected any more.
    fn forgotten_after(&self) -> Duration {
        self.deadline.max(self.at.saturating_add(OWED_MIN))
    }

    /// Gives the answer to those who wait for it; they are to be woken.
    pub(super) fn hand_out(
        self,
        body: ResponseBody,
        waiters: &mut Waiters,
        wakers: &mut Vec<Waker>,
    ) {
        match (self.expecting, body) {
            (Expecting::One(waiter), body) => {
                wakers.extend(waiters.end(waiter, Outcome::Answered(body)));
            }
            (Expecting::Each(each), ResponseBody::Decisions(list)) if each.len() == list.len() => {
                for (waiter, decided) in each.into_iter().zip(list) {
                    wakers.extend(waiters.end(waiter, Outcome::Decided(decided)));
                }
            }
            (Expecting::Each(each), ResponseBody::Failed(error)) => {
                for waiter in each {
                    let outcome = Outcome::Decided(Err(error.clone()));
                    wakers.extend(waiters.end(waiter, outcome));
                }
            }
            (
                Expecting::Each(each),
                ResponseBody::Decisions(_)
                | ResponseBody::Refunded { .. }
                | ResponseBody::Reserved { .. }
                | ResponseBody::Done
                | ResponseBody::ReplicaRoutes(_),
            ) => {
                for waiter in each {
                    wakers.extend(waiters.end(waiter, Outcome::Misfit));
                }
            }
        }
    }
}

/// The requests in flight on one stream.
#[derive(Debug, Default)]
pub(super) struct Pending {
    requests: BTreeMap<u64, Sent>,
    times: AnswerTimes,
    checks: usize,
    last_id: u64,
}

impl Pending {
    /// The id for the next request.
    pub(super) const fn next_id(&self) -> u64 {
        self.last_id.wrapping_add(1)
    }

    /// Notes that the request of [`Pending::next_id`] is sent.
    pub(super) fn add(&mut self, sent: Sent) {
        self.last_id = self.next_id();
        self.checks = self.checks.saturating_add(sent.checks);
        self.requests.insert(self.last_id, sent);
    }

    /// The request that an answer of `now` belongs to, or `None` if there is none (any more).
    pub(super) fn take(&mut self, now: Duration, id: u64) -> Option<Sent> {
        let sent = self.requests.remove(&id)?;
        self.times.note(now.saturating_sub(sent.at));
        self.checks = self.checks.saturating_sub(sent.checks);
        Some(sent)
    }

    /// What is to be waited for before more is sent.
    pub(super) fn gather(&self) -> Gather {
        match self.checks {
            0 | 1 => Gather::Any,
            _ if self.times.show_load() => Gather::Frame,
            _ => Gather::Ready,
        }
    }

    /// Checks in flight.
    pub(super) const fn checks(&self) -> usize {
        self.checks
    }

    /// Whether nothing is in flight.
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// When [`Pending::forget`] has something to forget, unless it is answered before.
    pub(super) fn next_to_forget(&self) -> Option<Duration> {
        let first = self.requests.values().map(Sent::forgotten_after).min()?;
        Some(first.saturating_add(Duration::from_millis(1)))
    }

    /// Forgets the requests to which no answer is expected any more.
    pub(super) fn forget(&mut self, now: Duration) {
        let checks = &mut self.checks;
        self.requests.retain(|_, sent| {
            let keep = sent.forgotten_after() >= now;
            if !keep {
                *checks = checks.saturating_sub(sent.checks);
            }
            keep
        });
    }

    /// Forgets everything but the last id: the connection is gone, and the next may lead elsewhere.
    pub(super) fn clear(&mut self) {
        self.requests.clear();
        self.times = AnswerTimes::default();
        self.checks = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::waiters::Waiters;

    const MS: Duration = Duration::from_millis(1);

    fn sent(checks: usize, at_ms: u32, deadline_ms: u32) -> Sent {
        let mut waiters = Waiters::new(1);
        Sent {
            expecting: Expecting::One(waiters.enter(Duration::ZERO, None).unwrap()),
            checks,
            at: MS * at_ms,
            deadline: MS * deadline_ms,
        }
    }

    #[test]
    fn answers_find_their_requests_in_any_order_and_once() {
        let mut pending = Pending::default();
        let ids: Vec<u64> = [3, 5, 7]
            .map(|checks| {
                let id = pending.next_id();
                pending.add(sent(checks, 0, 1));
                id
            })
            .to_vec();
        assert_eq!(pending.checks(), 15);
        for (n, checks) in [(2, 7), (0, 3), (1, 5)] {
            assert_eq!(pending.take(MS, ids[n]).unwrap().checks, checks);
            assert_eq!(pending.take(MS, ids[n]), None, "answered already");
        }
        assert_eq!(pending.take(MS, 99), None, "never asked");
        assert_eq!((pending.checks(), pending.is_empty()), (0, true));
    }

    #[test]
    fn what_is_never_answered_is_forgotten_after_its_deadline_but_not_within_two_seconds() {
        let mut pending = Pending::default();
        pending.add(sent(1, 5, 10));
        pending.add(sent(2, 6, 20));
        pending.add(sent(4, 7, 9_000));
        for (now_ms, next_ms, checks) in [
            (2005, Some(2006), 7),
            (2006, Some(2007), 6),
            (2007, Some(9001), 4),
            (9000, Some(9001), 4),
            (9001, None, 0),
        ] {
            pending.forget(MS * now_ms);
            assert_eq!(pending.next_to_forget(), next_ms.map(|ms| MS * ms));
            assert_eq!(pending.checks(), checks);
        }
    }

    #[test]
    fn a_lost_connection_leaves_nothing_pending_and_no_id_is_used_twice() {
        let mut pending = Pending::default();
        let id = pending.next_id();
        pending.add(sent(2, 0, 1));
        pending.clear();
        assert_eq!((pending.checks(), pending.is_empty()), (0, true));
        assert_ne!(pending.next_id(), id);
    }
}

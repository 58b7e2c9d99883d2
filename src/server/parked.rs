//! Answers that wait for a sync while their stream goes on.
//!
//! A group holds what one round parked. Groups are released in order: tickets only rise, so that
//! a later group is never kept before an earlier one. Only those that nobody waits for any more, since a
//! sync hangs, go before the others: their places are free for what needs no sync.

use std::collections::VecDeque;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Sleep, sleep};

use super::admission::Counted;
use super::encode::{self, GrantFilter};
use super::quic::Server;
use super::round::{Terms, release_command_response};
use super::service::{Backend, CommitBarrier, CommitOutcome, PendingDecision};
use super::timings::RequestLatencies;
use crate::protocol::client::ResponseBody;
use crate::protocol::error::WireError;
use crate::types::MonoTime;

/// How often deadlines are looked at while a sync takes long. So a stream needs one timer and not one for
/// each group, and who has given up does not mind to be told a little late.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The groups of one stream; bounded by [`super::ServerLimits::in_flight_max`] before they are decided.
pub(super) struct Parked {
    timings: Arc<RequestLatencies>,
    groups: VecDeque<Held>,
    /// What the first group waits for, once that was looked at. It lives on while the stream reads: who
    /// waits may have to commit, after a few looks, and a stream that always has something to read would
    /// begin anew each time.
    first_kept: Option<BoxFuture<'static, Result<CommitOutcome, WireError>>>,
    /// Checks and commands in all groups.
    in_flight: usize,
    /// Until deadlines are looked at again.
    look: Pin<Box<Sleep>>,
}

/// What one round parks.
#[derive(Debug, Default)]
pub(super) struct Group {
    wait: Option<CommitBarrier>,
    answers: Vec<PendingDecision>,
    requests: Vec<Request>,
}

#[derive(Debug)]
struct Held {
    group: Group,
    wait: CommitBarrier,
    arrived: MonoTime,
    /// When nobody waits for any of the answers any more.
    deadline: MonoTime,
    in_flight: usize,
    /// Counted node-wide until it is dropped.
    _counted: Counted,
}

#[derive(Debug)]
struct Request {
    id: u64,
    body: Body,
    wait: CommitBarrier,
}

#[derive(Debug)]
enum Body {
    Decisions(Range<usize>),
    Command(ResponseBody),
}

impl Group {
    /// Adds the answer to checks or peeks.
    pub(super) fn decisions(&mut self, id: u64, answers: &[PendingDecision], wait: CommitBarrier) {
        let start = self.answers.len();
        self.answers.extend_from_slice(answers);
        let body = Body::Decisions(start..self.answers.len());
        self.add(id, body, wait);
    }

    /// Adds the answer to a command.
    pub(super) fn command(&mut self, id: u64, body: ResponseBody, wait: CommitBarrier) {
        self.add(id, Body::Command(body), wait);
    }

    fn add(&mut self, id: u64, body: Body, wait: CommitBarrier) {
        self.wait = Some(self.wait.map_or(wait, |earlier| earlier.join(wait)));
        self.requests.push(Request { id, body, wait });
    }
}

impl Parked {
    /// Nothing is parked yet; what will be is timed by `timings`.
    pub(super) fn new(timings: Arc<RequestLatencies>) -> Self {
        Self {
            timings,
            groups: VecDeque::new(),
            first_kept: None,
            in_flight: 0,
            look: Box::pin(sleep(LOOK_EVERY)),
        }
    }

    /// Parks a group, if anything is in it; the last of its callers waits for as long as `left`.
    pub(super) fn push<S>(&mut self, group: Group, left: Duration, terms: &Terms<'_, S>) {
        let Some(wait) = group.wait else { return };
        let held = Duration::from_millis(terms.held_ms);
        let in_flight = group.requests.len().max(group.answers.len());
        self.in_flight = self.in_flight.saturating_add(in_flight);
        self.groups.push_back(Held {
            group,
            wait,
            arrived: terms.arrived,
            deadline: terms.arrived.plus(held).plus(left),
            in_flight,
            _counted: terms.admission.track_in_flight(in_flight),
        });
    }

    /// Whether nothing is parked.
    pub(super) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Resolves when the first group may be released, since what it waits for is decided, or nobody waits for
    /// its answers any more; never, if there is none. Cancel safe.
    pub(super) async fn kept<S: Backend>(
        &mut self,
        server: &Server<S>,
    ) -> Result<CommitOutcome, WireError> {
        while let Some(first) = self.groups.front() {
            let wait = first.wait;
            let first_kept = self.first_kept.get_or_insert_with(|| {
                let service = Arc::clone(server.service());
                Box::pin(async move { service.wait_durable(wait).await })
            });
            tokio::select! {
                biased;
                kept = first_kept => {
                    self.first_kept = None;
                    return kept;
                }
                () = self.look.as_mut() => {}
            }
            let now = server.now();
            let overdue = self.groups.iter().position(|held| held.deadline <= now);
            if let Some(held) = overdue.and_then(|place| self.groups.remove(place)) {
                self.groups.push_front(held);
                self.first_kept = None;
                // It is counted, and nobody waits to hear whether it is kept.
                return Err(WireError::ResponseLost);
            }
            self.look.set(sleep(LOOK_EVERY));
        }
        std::future::pending().await
    }

    /// Checks and commands that wait.
    pub(super) const fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Appends the first group's answers and forgets it.
    pub(super) fn release(&mut self, outcome: GrantFilter<'_>, out: &mut Vec<u8>) {
        let Some(held) = self.groups.pop_front() else {
            return;
        };
        self.in_flight = self.in_flight.saturating_sub(held.in_flight);
        let requests = held.group.requests.len();
        self.timings.answered(requests, held.arrived);
        for request in &held.group.requests {
            match &request.body {
                Body::Decisions(range) => {
                    let answers = held.group.answers.get(range.clone()).unwrap_or_default();
                    encode::decisions(request.id, answers, outcome, out);
                }
                Body::Command(body) => {
                    let body = release_command_response(body, Some(request.wait), outcome);
                    encode::response(request.id, body, out);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::Durability;
    use crate::server::ServerLimits;
    use crate::server::pieces::poll_once;
    use crate::server::service::Hop;
    use crate::server::tests::toy::FakeBackend;
    use crate::transport::tls::RemoteIdentity;
    use crate::types::Slot;

    #[tokio::test]
    async fn a_wait_goes_on_though_the_stream_reads_between_any_two_looks() {
        let server = Server::new(
            Arc::new(FakeBackend::default()),
            ServerLimits::default(),
            || MonoTime::from_ns(0),
        );
        let terms = Terms {
            service: server.service(),
            via: Hop::Client,
            remote: RemoteIdentity::Anonymous,
            admission: server.admission(),
            arrived: MonoTime::from_ns(0),
            held_ms: 0,
            in_flight: 0,
        };
        let mut group = Group::default();
        let wait = CommitBarrier {
            commit: 1,
            durability: Durability::Fsync,
            slot: Slot::new(0).unwrap(),
        };
        group.decisions(1, &[], wait);
        let mut parked = Parked::new(Arc::clone(server.timings()));
        parked.push(group, Duration::from_secs(1), &terms);
        let mut looks = 0;
        let kept = loop {
            looks += 1;
            assert!(looks < 10, "it begins anew at each look");
            if let Some(kept) = poll_once(parked.kept(&server)).await {
                break kept;
            }
        };
        assert_eq!(kept, Ok(CommitOutcome::Durable));
    }
}

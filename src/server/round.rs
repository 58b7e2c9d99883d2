//! One round of a stream: everything that has arrived is read, decided as one batch, answered.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::admission::{Admission, OVERLOADED};
use super::deferred::{Deferred, Home};
use super::encode::{self, GrantFilter};
use super::parked::{Group, Parked};
use super::service::{
    Backend, CheckMode, CommandResponse, CommitBarrier, DeferredCheck, Hop, PendingDecision,
};
pub(super) use crate::engine::release_command_response;
use crate::policy::Durability;
use crate::protocol::batch::{BatchedBody, BatchedRequest, read_request};
use crate::protocol::client::{CheckRequest, RequestBody, ResponseBody};
use crate::protocol::error::WireError;
use crate::protocol::frame::FrameBuffer;
use crate::transport::Role;
use crate::transport::tls::RemoteIdentity;
use crate::types::MonoTime;

/// Items that the lists of an idle stream keep room for.
const IDLE_ITEMS_MAX: usize = 256;

/// The lists of a round, kept from round to round for their memory.
#[derive(Debug, Default)]
pub(super) struct Round {
    /// Always empty between rounds: what was in it borrowed from the read.
    checks: Vec<CheckRequest<'static>>,
    peeks: Vec<CheckRequest<'static>>,
    check_answers: Vec<PendingDecision>,
    peek_answers: Vec<PendingDecision>,
    requests: Vec<DecidedRequest>,
}

/// A request that was decided, and where its answers are.
#[derive(Debug)]
struct DecidedRequest {
    id: u64,
    left: Duration,
    body: DecidedBody,
}

#[derive(Debug)]
enum DecidedBody {
    Checks(Range<usize>),
    Peeks(Range<usize>),
    Command(ResponseBody, Option<CommitBarrier>),
}

/// Whether the stream can go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// Read on.
    GoOn,
    /// Bytes came that are no frame, so that nothing behind them can be read.
    Broken,
}

/// What a round needs to know besides its frames.
#[derive(Debug)]
pub(super) struct Terms<'a, S> {
    pub(super) service: &'a Arc<S>,
    pub(super) via: Hop,
    /// Who asks, by its certificate.
    pub(super) remote: RemoteIdentity,
    pub(super) admission: &'a Admission,
    /// When the first of the bytes may have arrived.
    pub(super) arrived: MonoTime,
    /// How long the bytes may have waited before they were looked at.
    pub(super) held_ms: u64,
    /// Checks of this stream whose answers wait for a sync.
    pub(super) in_flight: usize,
}

/// What of a round is decided elsewhere or later.
#[derive(Default)]
struct DeferredPlaces {
    /// Places in the lists of the round, in order.
    checks: Vec<usize>,
    peeks: Vec<usize>,
}

impl Round {
    /// Reads all whole frames in `buffer` and decides them. What was turned away is answered in
    /// `out` at once; what is decided elsewhere or later goes to `deferred`.
    pub(super) fn decide<S: Backend>(
        &mut self,
        buffer: &mut FrameBuffer,
        terms: &Terms<'_, S>,
        deferred: &mut Deferred,
        out: &mut Vec<u8>,
    ) -> Next {
        let mut checks = reuse(std::mem::take(&mut self.checks));
        let mut peeks = reuse(std::mem::take(&mut self.peeks));
        let mut frames = buffer.frames();
        let mut next = Next::GoOn;
        for frame in frames.by_ref() {
            let read = frame.map_err(|_too_large| ()).and_then(|frame| {
                let lists = (&mut checks, &mut peeks);
                self.read(frame, lists, terms, deferred, out)
            });
            if read.is_err() {
                next = Next::Broken;
                break;
            }
        }
        let seen = frames.bytes_read();
        let (service, admission) = (terms.service, terms.admission);
        let mut deferred_places = DeferredPlaces::default();
        if !checks.is_empty() {
            let answers = &mut self.check_answers;
            deferred_places.checks =
                admission.decide(service, &checks, CheckMode::Consume, answers);
        }
        if !peeks.is_empty() {
            let answers = &mut self.peek_answers;
            deferred_places.peeks = admission.decide(service, &peeks, CheckMode::Peek, answers);
        }
        if !(deferred_places.checks.is_empty() && deferred_places.peeks.is_empty()) {
            self.defer(&checks, &peeks, &deferred_places, terms, deferred);
        }
        self.checks = reuse(checks);
        self.peeks = reuse(peeks);
        buffer.consume(seen);
        next
    }

    /// Moves the requests that hold a deferred check to `deferred`, and has those checks decided.
    fn defer<S: Backend>(
        &mut self,
        checks: &[CheckRequest<'_>],
        peeks: &[CheckRequest<'_>],
        deferred_places: &DeferredPlaces,
        terms: &Terms<'_, S>,
        deferred: &mut Deferred,
    ) {
        let mut deferred_checks: Vec<DeferredCheck<'_>> = Vec::new();
        let mut homes: Vec<Home> = Vec::new();
        let mut requests = std::mem::take(&mut self.requests);
        requests.retain(|request| {
            let (asks, places, mode, range) = match &request.body {
                DecidedBody::Checks(range) => {
                    (checks, &deferred_places.checks, CheckMode::Consume, range)
                }
                DecidedBody::Peeks(range) => {
                    (peeks, &deferred_places.peeks, CheckMode::Peek, range)
                }
                DecidedBody::Command(..) => return true,
            };
            let within = deferred_within(places, range);
            if within.is_empty() {
                return true;
            }
            let asks = within.iter().filter_map(|&place| asks.get(place));
            deferred_checks.extend(asks.map(|ask| DeferredCheck {
                request: ask,
                mode,
                timeout: request.left,
            }));
            let places: Vec<usize> = within
                .iter()
                .map(|place| place.saturating_sub(range.start))
                .collect();
            let answers = self.answers_of(&request.body).to_vec();
            let open = (request.id, answers, request.left);
            deferred.checks(open, &places, terms, &mut homes);
            false
        });
        self.requests = requests;
        let homes: Arc<[Home]> = homes.into();
        for task in terms.service.defer(&deferred_checks, terms.via) {
            deferred.decide(task, &homes);
        }
    }

    /// Reads one frame; fails if not even a request's id is in it.
    fn read<'a, S: Backend>(
        &mut self,
        frame: &'a [u8],
        (checks, peeks): (&mut Vec<CheckRequest<'a>>, &mut Vec<CheckRequest<'a>>),
        terms: &Terms<'_, S>,
        deferred: &mut Deferred,
        out: &mut Vec<u8>,
    ) -> Result<(), ()> {
        let (checks_before, peeks_before) = (checks.len(), peeks.len());
        let request = match read_request(frame, checks, peeks) {
            Ok(request) => request,
            Err(bad) => {
                encode::failed(bad.id.ok_or(())?, bad.error, out);
                return Ok(());
            }
        };
        let ahead = checks_before
            .saturating_add(self.requests.len())
            .saturating_add(deferred.in_flight());
        let left = match admit(terms, ahead, &request) {
            Ok(left) => left,
            Err(error) => {
                checks.truncate(checks_before);
                peeks.truncate(peeks_before);
                encode::failed(request.id, error, out);
                return Ok(());
            }
        };
        let body = match request.body {
            BatchedBody::Check(range) => DecidedBody::Checks(range),
            BatchedBody::Peek(range) => DecidedBody::Peeks(range),
            BatchedBody::Command(command) => {
                let admission = terms.admission;
                match terms.service.command(&command, left, terms.via) {
                    CommandResponse::Ready(body, wait) => DecidedBody::Command(body, wait),
                    CommandResponse::Deferred(task) if admission.can_defer() => {
                        deferred.command(request.id, task, false, terms);
                        return Ok(());
                    }
                    CommandResponse::LongPoll(task) if deferred.may_hang() => {
                        deferred.command(request.id, task, true, terms);
                        return Ok(());
                    }
                    CommandResponse::Deferred(_) | CommandResponse::LongPoll(_) => {
                        terms.service.record_overload();
                        encode::failed(request.id, OVERLOADED, out);
                        return Ok(());
                    }
                }
            }
        };
        self.requests.push(DecidedRequest {
            id: request.id,
            left,
            body,
        });
        Ok(())
    }

    /// What the answers that need no sync wait for, together.
    pub(super) fn wait(&self) -> Option<CommitBarrier> {
        self.requests
            .iter()
            .filter_map(|request| self.wait_of(request))
            .filter(|wait| wait.durability != Durability::Fsync)
            .reduce(CommitBarrier::join)
    }

    /// Whether any of the answers is withheld.
    pub(super) fn withholds(&self, outcome: GrantFilter<'_>) -> bool {
        let mut requests = self.requests.iter();
        requests.any(|request| match &request.body {
            DecidedBody::Command(_, wait) => {
                wait.is_some_and(|wait| outcome.error_for(wait).is_some())
            }
            DecidedBody::Checks(_) | DecidedBody::Peeks(_) => {
                let mut answers = self.answers_of(&request.body).iter();
                answers.any(|answer| answer.withheld_error(outcome).is_some())
            }
        })
    }

    /// Moves what waits for a sync to `parked`.
    pub(super) fn park<S>(&mut self, parked: &mut Parked, terms: &Terms<'_, S>) {
        let mut requests = std::mem::take(&mut self.requests);
        let (mut group, mut left) = (Group::default(), Duration::ZERO);
        requests.retain(|request| match self.wait_of(request) {
            Some(wait) if wait.durability == Durability::Fsync => {
                left = left.max(request.left);
                match &request.body {
                    DecidedBody::Checks(_) | DecidedBody::Peeks(_) => {
                        group.decisions(request.id, self.answers_of(&request.body), wait);
                    }
                    DecidedBody::Command(body, _) => group.command(request.id, body.clone(), wait),
                }
                false
            }
            Some(_) | None => true,
        });
        self.requests = requests;
        parked.push(group, left, terms);
    }

    /// How many requests [`Round::encode`] answers.
    pub(super) const fn requests(&self) -> usize {
        self.requests.len()
    }

    /// Appends the answers that were not parked.
    pub(super) fn encode(&self, outcome: GrantFilter<'_>, out: &mut Vec<u8>) {
        for request in &self.requests {
            match &request.body {
                DecidedBody::Checks(_) | DecidedBody::Peeks(_) => {
                    let answers = self.answers_of(&request.body);
                    encode::decisions(request.id, answers, outcome, out);
                }
                DecidedBody::Command(body, wait) => {
                    encode::response(
                        request.id,
                        release_command_response(body, *wait, outcome),
                        out,
                    );
                }
            }
        }
    }

    /// Forgets the round, and gives memory back if it was a big one.
    pub(super) fn clear(&mut self) {
        clear(&mut self.checks);
        clear(&mut self.peeks);
        clear(&mut self.check_answers);
        clear(&mut self.peek_answers);
        clear(&mut self.requests);
    }

    fn answers_of(&self, body: &DecidedBody) -> &[PendingDecision] {
        let (answers, range) = match body {
            DecidedBody::Checks(range) => (&self.check_answers, range),
            DecidedBody::Peeks(range) => (&self.peek_answers, range),
            DecidedBody::Command(..) => return &[],
        };
        answers.get(range.clone()).unwrap_or_default()
    }

    fn wait_of(&self, request: &DecidedRequest) -> Option<CommitBarrier> {
        match &request.body {
            DecidedBody::Command(_, wait) => *wait,
            DecidedBody::Checks(_) | DecidedBody::Peeks(_) => self
                .answers_of(&request.body)
                .iter()
                .filter_map(|answer| answer.barrier)
                .reduce(CommitBarrier::join),
        }
    }
}

/// Those of the deferred `places` that are within a request's range.
fn deferred_within<'a>(places: &'a [usize], range: &Range<usize>) -> &'a [usize] {
    let first = places.partition_point(|&place| place < range.start);
    let end = places.partition_point(|&place| place < range.end);
    places.get(first..end).unwrap_or_default()
}

/// The time that is left of a request's deadline, if who asks may do so and it may be made to wait; `ahead`
/// were let in just before.
fn admit<S: Backend>(
    terms: &Terms<'_, S>,
    ahead: usize,
    request: &BatchedRequest<'_>,
) -> Result<Duration, WireError> {
    let reset = matches!(
        &request.body,
        BatchedBody::Command(RequestBody::Reset { .. })
    );
    // It lets more than the limit pass: over HTTP it takes the token, and here at least a certificate.
    if reset && terms.remote == RemoteIdentity::Anonymous {
        let needed = Role::Client.to_string();
        return Err(WireError::RoleRefused { needed });
    }
    let left_ms = u64::from(request.deadline_ms).saturating_sub(terms.held_ms);
    if left_ms == 0 {
        return Err(WireError::DeadlineExceeded);
    }
    let waiting = terms.in_flight.saturating_add(ahead);
    if waiting >= terms.admission.bounds.max_in_flight || !terms.admission.has_capacity() {
        terms.service.record_overload();
        return Err(OVERLOADED);
    }
    Ok(Duration::from_millis(left_ms))
}

/// The same list for other lifetimes: it is emptied, and `collect` keeps its memory.
fn reuse<'b>(mut asks: Vec<CheckRequest<'_>>) -> Vec<CheckRequest<'b>> {
    asks.clear();
    asks.into_iter().map_while(|_| None).collect()
}

fn clear<T>(list: &mut Vec<T>) {
    list.clear();
    if list.capacity() > IDLE_ITEMS_MAX {
        list.shrink_to(IDLE_ITEMS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_reused_with_its_memory() {
        let list: Vec<CheckRequest<'_>> = Vec::with_capacity(50);
        let place = list.as_ptr() as usize;
        let again: Vec<CheckRequest<'static>> = reuse(list);
        assert_eq!((again.capacity(), again.as_ptr() as usize), (50, place));
    }
}

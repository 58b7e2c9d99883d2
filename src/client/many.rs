//! Lists of checks: split by owner, a few frames to each, all at the same time; answers in order.
//! Those that are not answered for good go on another round, with others of the same owner only.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;

use super::aim::Aim;
use super::attempt::Attempt;
use super::batch::{ASK_BYTES_MAX, ASKS_BYTES_MAX, CHECK_VARIANT, PEEK_VARIANT, encode_checks};
use super::check::Check;
use super::core::Core;
use super::denial_cache::Asked;
use super::error::{Error, unfitting};
use super::rest::{Rest, Rests};
use super::settings::{Hedging, Settings};
use super::turn::Turn;
use super::waiting::Waiting;
use crate::protocol::client::{MAX_BATCH_SIZE, ResponseBody};
use crate::protocol::error::WireError;
use crate::types::Decision;

/// Frames of one owner's part of a list that are queued or in flight to one node at once: enough to keep the
/// node busy, and a bound on the memory of a very long list.
const FRAMES_AT_ONCE: usize = 8;

type Answer = Result<Decision, Error>;

/// Asks each of `checks` by requests of this variant (of `RequestBody`); one answer each, in order.
///
/// Cancel safe as a single check is.
pub(super) async fn ask_all(
    core: &Core,
    settings: Settings,
    variant: u32,
    checks: &[Check<'_>],
) -> Vec<Answer> {
    let now = core.now();
    // It may end at once: a loop around it is to let the client's own tasks run too.
    Turn::default().await;
    let aims: Vec<_> = checks.iter().map(|check| core.aim(check)).collect();
    let mut list = List {
        core,
        variant,
        checks,
        aims: &aims,
        asked: core.denials.asked(now),
        attempt: Attempt::new(now, None, settings.sends(), settings.deadline),
        hedging: settings.hedging_of(variant == PEEK_VARIANT),
        lost: BTreeSet::new(),
    };
    let mut answers: Vec<Option<Answer>> = checks.iter().map(|_| None).collect();
    let mut doubtful = vec![false; checks.len()];
    let open = list.not_denied(&mut answers);
    // Each owner's part goes its own rounds: a silent owner holds up no other's.
    let owners = list.by_place(open).into_values();
    let owners = owners.map(|numbers| list.clone().ask_rounds(numbers));
    for Told { n, answer, lost } in join_all(owners).await.into_iter().flatten() {
        if let (Some(place), Some(doubtful)) = (answers.get_mut(n), doubtful.get_mut(n)) {
            *doubtful |= lost || matches!(answer, Err(Error::Refused(WireError::ResponseLost)));
            *place = Some(answer);
        }
    }
    // What is told of those that are doubtful; all others keep their errors.
    list.attempt.note_lost();
    let each = answers.into_iter().zip(doubtful);
    each.map(|(answer, doubtful)| {
        let answer = answer.unwrap_or(Err(Error::UnexpectedResponse));
        settings.settle_for(answer.map_err(|error| {
            if doubtful {
                list.attempt.told(error)
            } else {
                error
            }
        }))
    })
    .collect()
}

/// The answer to a check of a list.
struct Told {
    /// Its number.
    n: usize,
    answer: Answer,
    /// Whether it may have been counted all the same, since a connection that it was sent on was lost.
    lost: bool,
}

/// Which checks of one owner are asked again.
#[derive(Debug, Default)]
struct Rounds {
    /// Asked of somebody who was not the owner.
    moved: Vec<usize>,
    /// Told to come again, the longest time that any of them was told, and whether an answer was lost:
    /// then the next round may count a check once more.
    turned_away: Vec<usize>,
    retry_ms: u32,
    lost: bool,
    /// Whether those that had moved were asked again since the last rest.
    followed: bool,
    rests: Rests,
}

impl Rounds {
    /// Takes notice of the answer to the `n`th check.
    fn sort(&mut self, core: &Core, n: usize, answer: &Answer) {
        let Err(Error::Refused(error)) = answer else {
            return;
        };
        // Each is believed, though one is followed.
        if core.redirect(error) {
            self.moved.extend((!self.followed).then_some(n));
        } else if self.rests.is_for(error) {
            self.turned_away.push(n);
            match error {
                WireError::Overloaded { retry_ms } => self.retry_ms = self.retry_ms.max(*retry_ms),
                _ => self.lost = true,
            }
        }
    }

    /// The checks of the next round; after a rest, if none is left but those that were told to.
    async fn next(&mut self, core: &Core, attempt: &mut Attempt) -> Vec<usize> {
        if !self.moved.is_empty() {
            self.followed = true;
            attempt.insist = true;
            return std::mem::take(&mut self.moved);
        }
        if self.turned_away.is_empty() {
            return Vec::new();
        }
        let left = attempt.deadline.saturating_sub(core.now());
        let retry_ms = std::mem::take(&mut self.retry_ms);
        let error = if std::mem::take(&mut self.lost) {
            WireError::ResponseLost
        } else {
            WireError::Overloaded { retry_ms }
        };
        let rest = self.rests.next(&error, left, rand::random());
        let rest = rest.map(|rest| rest.max(Duration::from_millis(retry_ms.into())));
        let Some(rest) = rest.filter(|rest| *rest < left) else {
            return Vec::new();
        };
        Rest::new(core, rest).await;
        self.followed = false;
        attempt.insist = false;
        std::mem::take(&mut self.turned_away)
    }
}

/// A list that is asked. Each owner's part goes on with a clone of its own.
#[derive(Clone)]
struct List<'l> {
    core: &'l Core,
    variant: u32,
    checks: &'l [Check<'l>],
    aims: &'l [Option<Aim>],
    asked: Asked,
    /// What each frame begins with.
    attempt: Attempt,
    hedging: Hedging,
    /// Those whose connections were lost in earlier rounds, by number.
    lost: BTreeSet<usize>,
}

impl<'l> List<'l> {
    /// Answers what an earlier denial answers; says what is left.
    fn not_denied(&self, answers: &mut [Option<Answer>]) -> Vec<usize> {
        let all = self.checks.iter().zip(self.aims).zip(answers).enumerate();
        all.filter_map(|(n, ((check, aim), answer))| {
            if self.variant == CHECK_VARIANT
                && let Some(denial) = self.core.denial(check, *aim, self.asked.at)
            {
                *answer = Some(Ok(denial));
                return None;
            }
            Some(n)
        })
        .collect()
    }

    /// Asks those of one owner until they are answered for good. Tells all answers, the last one to each last.
    async fn ask_rounds(mut self, numbers: Vec<usize>) -> Vec<Told> {
        let mut rounds = Rounds {
            rests: self.attempt.rests,
            ..Rounds::default()
        };
        let mut all = Vec::new();
        let mut told = self.ask_one(numbers).await;
        while !told.is_empty() {
            for Told { n, answer, lost } in &told {
                rounds.sort(self.core, *n, answer);
                self.lost.extend(lost.then_some(*n));
            }
            all.append(&mut told);
            let open = rounds.next(self.core, &mut self.attempt).await;
            let places = self.by_place(open).into_values();
            let places = places.map(|numbers| self.ask_one(numbers));
            told = join_all(places).await.into_iter().flatten().collect();
        }
        all
    }

    /// Those numbered in `open` by whom they are asked of: each its owner, or who stands in for it.
    fn by_place(&self, open: Vec<usize>) -> BTreeMap<(Option<usize>, bool), Vec<usize>> {
        // Those that were lost before travel apart: they bear no second loss.
        let mut by_place: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        for n in open {
            let aim = self.aims.get(n).copied().flatten();
            let place = aim.map(|aim| self.core.nearest(aim.slot));
            let group = by_place.entry((place, self.lost.contains(&n)));
            group.or_default().push(n);
        }
        by_place
    }

    /// Asks those of one place, which were all lost before or all not.
    async fn ask_one(&self, numbers: Vec<usize>) -> Vec<Told> {
        let mut rest = numbers.as_slice();
        let mut at_once: VecDeque<(Chunk, Attempt, Queued<'l>)> = VecDeque::new();
        let mut answers = Vec::with_capacity(numbers.len());
        loop {
            while at_once.len() < FRAMES_AT_ONCE && !rest.is_empty() {
                let chunk = self.next_chunk(&mut rest);
                let mut attempt = self.attempt.part(chunk.aim.map(|aim| aim.slot));
                if numbers.first().is_some_and(|n| self.lost.contains(n)) {
                    attempt.note_resent();
                }
                let waiting = chunk.queue(self.core, &attempt);
                at_once.push_back((chunk, attempt, waiting));
            }
            let Some((chunk, mut attempt, waiting)) = at_once.pop_front() else {
                return answers;
            };
            let answer = match waiting {
                Ok(Some(waiting)) => {
                    let request = (&chunk.body, chunk.checks);
                    self.finish(&mut attempt, request, waiting).await
                }
                Ok(None) => Ok(ResponseBody::Decisions(Vec::new())),
                Err(error) => Err(error),
            };
            self.spread(chunk, &attempt, answer, &mut answers);
        }
    }

    async fn finish(
        &self,
        attempt: &mut Attempt,
        (body, checks): (&Bytes, usize),
        waiting: Waiting<'l>,
    ) -> Result<ResponseBody, Error> {
        let core = self.core;
        match self.hedging {
            Hedging::Peeks => core.finish_peek(attempt, (body, checks), waiting).await,
            Hedging::Off => core.finish(attempt, body, checks, waiting).await,
        }
    }

    /// Takes as many of `rest` as fit into a frame.
    fn next_chunk(&self, rest: &mut &[usize]) -> Chunk {
        let (mut asks, mut checks, mut places) = (Vec::new(), 0, Vec::new());
        let mut aim = None;
        while let Some((&n, others)) = rest.split_first() {
            let mut room = [0; ASK_BYTES_MAX];
            let encoded = self.checks.get(n).map(|check| check.encode(&mut room));
            match encoded {
                Some(Ok(ask)) => {
                    if checks == MAX_BATCH_SIZE
                        || asks.len().saturating_add(ask.len()) > ASKS_BYTES_MAX
                    {
                        break;
                    }
                    asks.extend_from_slice(ask);
                    checks += 1;
                    aim = aim.or_else(|| self.aims.get(n).copied().flatten());
                    places.push((n, None));
                }
                Some(Err(error)) => places.push((n, Some(error))),
                None => {}
            }
            *rest = others;
        }
        Chunk {
            body: encode_checks(self.variant, checks, &asks),
            checks,
            places,
            aim,
        }
    }

    /// The answer of each check from the answer to its frame.
    fn spread(
        &self,
        chunk: Chunk,
        attempt: &Attempt,
        answer: Result<ResponseBody, Error>,
        answers: &mut Vec<Told>,
    ) {
        let mut fitting = Vec::new();
        let mut otherwise = Error::UnexpectedResponse;
        match answer {
            Ok(ResponseBody::Decisions(list)) if list.len() == chunk.checks => fitting = list,
            Ok(other) => otherwise = unfitting(other),
            Err(error) => otherwise = error,
        }
        let mut fitting = fitting.into_iter();
        for (n, bad) in chunk.places {
            let answer = match bad {
                Some(error) => Err(error),
                None => match fitting.next() {
                    Some(Ok(decision)) => Ok(self.decided(n, decision.decision(self.cost(n)))),
                    Some(Err(error)) => Err(error.into()),
                    None => Err(otherwise.clone()),
                },
            };
            let lost = attempt.is_lost();
            answers.push(Told { n, answer, lost });
        }
    }

    fn cost(&self, n: usize) -> u64 {
        self.checks.get(n).map_or(0, Check::asked)
    }

    /// Keeps the answer to a check if it is a denial that stays true.
    fn decided(&self, n: usize, decision: Decision) -> Decision {
        if self.variant == CHECK_VARIANT
            && let Some(check) = self.checks.get(n)
        {
            let aim = self.aims.get(n).copied().flatten();
            self.core.keep_denial(check, aim, self.asked, &decision);
        }
        decision
    }
}

/// A queued frame; none if it would be empty.
type Queued<'a> = Result<Option<Waiting<'a>>, Error>;

/// The checks of one frame.
struct Chunk {
    body: Bytes,
    /// Checks in `body`.
    checks: usize,
    /// Each check's number in the list, and why it is not in `body` if it is not.
    places: Vec<(usize, Option<Error>)>,
    /// Where the first one belongs; the others belong to the same owner.
    aim: Option<Aim>,
}

impl Chunk {
    fn queue<'c>(&self, core: &'c Core, attempt: &Attempt) -> Queued<'c> {
        if self.checks == 0 {
            return Ok(None);
        }
        // It would count, and nobody waits for the answer.
        if core.now() >= attempt.deadline {
            return Err(attempt.timeout(false));
        }
        core.queue_request(attempt, &self.body, self.checks)
            .map(Some)
    }
}

//! Batches of checks and peeks: every policy is found and every key hashed first, so that all
//! states are on their way from memory before the first is looked at. Each check is decided by
//! itself; the answers are in the order asked. What is not served here is left to the caller, and, if
//! it wants so, what only the store can tell: to read it would hold up all else that its thread does.

use std::sync::Arc;

use super::decide::{DecisionContext, OnEvicted};
use super::metrics::CounterBatch;
use super::policies::{ActivePolicy, PolicySnapshot};
use super::{CheckMode, Engine, decided, placeholder};
use crate::protocol::client::{CheckRequest, PolicyRef};
use crate::protocol::error::WireError;
use crate::server::PendingDecision;
use crate::table::top_keys::KeySample;
use crate::table::{CheckOutcome, KeyQuery, prefetch_str};

/// A check that is ready for the table, and its policy; or why it can be none.
type Ready<'a> = Result<(KeyQuery<'a>, &'a ActivePolicy), WireError>;

impl Engine {
    /// Decides `asks` as one batch and appends one answer for each, in order. All states are on
    /// their way from memory before the first is looked at. Returns the places of those whose slots
    /// are not served here, or that are left over as `on_cold` says: their answers stand for nothing.
    pub(crate) fn check_batch(
        &self,
        asks: &[CheckRequest<'_>],
        (mode, on_cold): (CheckMode, OnEvicted),
        answers: &mut Vec<PendingDecision>,
    ) -> Vec<usize> {
        let carried = self.carried(asks);
        let set = self.policies.current();
        let mut named = Named::new(&set);
        let found = asks.iter().enumerate().map(|(n, ask)| {
            let policy = match &ask.target.policy {
                PolicyRef::Named(name) => named.get(name)?,
                PolicyRef::Inline { .. } => carried_at(&carried, n)?,
            };
            self.ready(policy, ask.target.key, ask.cost)
        });
        let found: Vec<Ready<'_>> = found.collect();
        let moment = self.moment(mode, on_cold);
        let first = answers.len();
        answers.reserve(asks.len());
        let left = self.decide_all(&found, &moment, &mut Behind(first, answers));
        if mode == CheckMode::Consume {
            tally(&found, answers.get(first..).unwrap_or_default(), &left);
            self.counters.hot_keys.sample(asks.len(), moment.now, |n| {
                let decided = answers.get(first.saturating_add(n))?;
                let marked = match &decided.decision {
                    Ok(decision) => !decision.allowed || decision.shadow_denied,
                    Err(WireError::CostAboveLimit { .. }) => true,
                    Err(_) => return None,
                };
                let (asked, policy) = found.get(n)?.as_ref().ok()?;
                Some(KeySample {
                    id: asked.id,
                    policy: &policy.name,
                    key: asks.get(n)?.target.key,
                    denied: marked,
                })
            });
        }
        left
    }

    /// Decides requests in process: a policy's name, a key and a cost each. Reads the store if need be.
    #[inline]
    pub(crate) fn check_batch_named(
        &self,
        requests: &[(&str, &str, u64)],
        answers: &mut impl DecisionSink,
    ) {
        // No cache has keys that the program has held for a while: all are sent for before one is hashed.
        for (_, key, _) in requests {
            prefetch_str(key);
        }
        let set = self.policies.current();
        let mut named = Named::new(&set);
        let found = requests
            .iter()
            .map(|(policy, key, cost)| self.ready(named.get(policy)?, key, *cost));
        let found: Vec<Ready<'_>> = found.collect();
        let moment = self.moment(CheckMode::Consume, OnEvicted::Load);
        self.decide_all(&found, &moment, answers);
    }

    /// What the table is to be asked.
    #[inline]
    fn ready<'a>(&self, policy: &'a ActivePolicy, key: &str, cost: u64) -> Ready<'a> {
        Ok((self.key_query(policy, key, cost)?, policy))
    }

    /// Decides what is `found` in two goes: first what takes no more than a state's record, while the rest
    /// is sent for. Returns the places of what is left over.
    #[inline]
    fn decide_all(
        &self,
        found: &[Ready<'_>],
        moment: &DecisionContext,
        answers: &mut impl DecisionSink,
    ) -> Vec<usize> {
        let near = moment.mode == CheckMode::Consume && moment.is_plain();
        let mut left = Vec::new();
        // In one go, not while the keys are hashed: so the processor looks up several pages at a time.
        for (asked, _) in found.iter().flatten() {
            self.table.prefetch_home(asked.id);
        }
        for (n, one) in found.iter().enumerate() {
            if let Ok((asked, policy)) = one
                && near
                && let Some(CheckOutcome::Decided {
                    verdict,
                    at,
                    commit_seq: ticket,
                }) = self.table.check_fast_path(moment.now, asked)
            {
                let slot = asked.id.slot();
                let answer = decided((verdict, at, ticket), policy, slot, CheckMode::Consume);
                answers.put(n, answer);
            } else {
                // Once for all that may follow.
                left.reserve(found.len().saturating_sub(n));
                left.push(n);
                aside(answers, n, placeholder());
            }
        }
        left.retain(|&n| {
            let decided = match found.get(n) {
                Some(Ok((asked, policy))) => self.decide_one(asked, policy, moment),
                Some(Err(error)) => Some(self.reject(error.clone())),
                None => None,
            };
            let Some(decided) = decided else { return true };
            aside(answers, n, decided);
            false
        });
        left
    }

    /// The policies that requests of a batch bring along, by their place in it.
    fn carried(
        &self,
        asks: &[CheckRequest<'_>],
    ) -> Vec<(usize, Result<Arc<ActivePolicy>, WireError>)> {
        // Most batches that bring limits along bring one, many times.
        let mut last: Option<(&PolicyRef<'_>, Result<Arc<ActivePolicy>, WireError>)> = None;
        let carried = asks.iter().enumerate().filter_map(|(n, ask)| {
            let PolicyRef::Inline { name, limits } = &ask.target.policy else {
                return None;
            };
            if let Some((policy, found)) = &last
                && *policy == &ask.target.policy
            {
                return Some((n, found.clone()));
            }
            let found = self.inline_policy(name, limits);
            last = Some((&ask.target.policy, found.clone()));
            Some((n, found))
        });
        carried.collect()
    }
}

/// The named policies of a batch: most name one, many times.
struct Named<'a, 'n> {
    set: &'a PolicySnapshot,
    last: Option<(&'n str, &'a ActivePolicy)>,
}

impl<'a, 'n> Named<'a, 'n> {
    const fn new(set: &'a PolicySnapshot) -> Self {
        Self { set, last: None }
    }

    #[inline]
    fn get(&mut self, name: &'n str) -> Result<&'a ActivePolicy, WireError> {
        match self.last {
            // In process most name it by the very same text.
            Some((last, policy)) if std::ptr::eq(last, name) || last == name => Ok(policy),
            _ => Ok(self.last.insert((name, self.set.named(name)?)).1),
        }
    }
}

/// The policy that the `n`th request of a batch carries.
fn carried_at(
    carried: &[(usize, Result<Arc<ActivePolicy>, WireError>)],
    n: usize,
) -> Result<&ActivePolicy, WireError> {
    match carried.binary_search_by_key(&n, |(n, _)| *n) {
        Ok(at) => carried[at].1.as_deref().map_err(WireError::clone),
        Err(_) => Err(WireError::InlineLimitsDisabled),
    }
}

/// Takes the answers of a batch. Where that is a method, and not a closure, it can be made a part of the
/// loop over the batch, which saves a tenth of a check's time.
pub(crate) trait DecisionSink {
    /// Takes the answer to the `n`th: in order, and some a second time, which is what holds.
    fn put(&mut self, n: usize, answer: PendingDecision);
}

/// Answers behind so many others.
struct Behind<'a>(usize, &'a mut Vec<PendingDecision>);

impl DecisionSink for Behind<'_> {
    #[inline]
    fn put(&mut self, n: usize, answer: PendingDecision) {
        put(self.1, self.0.saturating_add(n), answer);
    }
}

/// Puts an answer that most checks do not get, so that what puts the others stays one run of code.
#[cold]
#[inline(never)]
fn aside(answers: &mut impl DecisionSink, n: usize, answer: PendingDecision) {
    answers.put(n, answer);
}

/// Puts `item` at a place that is there, or next behind the last.
#[inline]
pub(crate) fn put<T>(items: &mut Vec<T>, at: usize, item: T) {
    match items.get_mut(at) {
        Some(place) => *place = item,
        None => items.push(item),
    }
}

/// Counts for the metrics how a batch was answered, but for what is left over.
fn tally(found: &[Ready<'_>], answers: &[PendingDecision], left: &[usize]) {
    let mut left = left.iter().peekable();
    let mut run = CounterBatch::default();
    for (n, (found, answer)) in found.iter().zip(answers).enumerate() {
        if left.next_if_eq(&&n).is_none()
            && let Ok((_, policy)) = found
        {
            run.add(policy, &answer.decision);
        }
    }
    run.tell();
}

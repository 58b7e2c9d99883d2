//! One check: what stands in the way of a decision by the counts, and the answer to what the table says.

use super::policies::ActivePolicy;
use super::state_store::StateUnavailable;
use super::{CheckMode, Engine, decided, placeholder};
use crate::protocol::client::WireSource;
use crate::server::{DegradedReason, PendingDecision};
use crate::table::{CheckOutcome, KeyQuery, ReservationRequest, quarantine_left_ms};
use crate::types::SlotTime;

/// How often a question that the store has a part in is asked again before the caller is turned away:
/// another eviction in its stripe may come between reading and asking, and another key may take the room
/// that was made.
const ASKS_MAX: usize = 6;

/// When who is denied since too few replicas can be reached should come back.
const MAJORITY_RETRY_MS: u64 = 1000;

/// What to do about a state that is only in the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnEvicted {
    /// Read it. Blocks.
    Load,
    /// Leave it over.
    Defer,
}

/// What holds for all decisions of a batch.
#[derive(Debug)]
pub(crate) struct DecisionContext {
    pub(crate) now: SlotTime,
    pub(crate) mode: CheckMode,
    /// What is counted is remembered as this reservation.
    pub(crate) reserve: Option<ReservationRequest>,
    on_cold: OnEvicted,
    /// The storage failed: nothing is granted any more.
    fenced: bool,
    /// Since when the whole node is in quarantine.
    quarantined_since: Option<SlotTime>,
    /// Some slots have too few replicas that can be reached: nothing is granted in them.
    thin: bool,
}

impl DecisionContext {
    /// The table alone decides.
    pub(crate) const fn is_plain(&self) -> bool {
        !self.fenced && self.quarantined_since.is_none() && !self.thin
    }
}

impl Engine {
    /// Decides one check of a named policy; reads the store if need be.
    pub(crate) fn check_one(&self, policy: &str, key: &str, cost: u64) -> PendingDecision {
        let set = self.policies.current();
        let found = set
            .named(policy)
            .and_then(|policy| Ok((self.key_query(policy, key, cost)?, policy)));
        match found {
            Ok((asked, policy)) => {
                self.table.prefetch(asked.id);
                let moment = self.moment(CheckMode::Consume, OnEvicted::Load);
                self.decide_one(&asked, policy, &moment)
                    .unwrap_or_else(placeholder)
            }
            Err(error) => self.reject(error),
        }
    }

    /// What holds for all decisions that are made now.
    pub(crate) fn moment(&self, mode: CheckMode, on_cold: OnEvicted) -> DecisionContext {
        let now = self.now();
        DecisionContext {
            now,
            mode,
            reserve: None,
            on_cold,
            fenced: self.fail_stop.is_tripped(),
            quarantined_since: self.quarantined_since(now),
            thin: self.replication.any_slot_without_quorum(),
        }
    }

    /// The answer; `None` if the slot is not served here, or the check is left over.
    pub(crate) fn decide_one(
        &self,
        asked: &KeyQuery<'_>,
        policy: &ActivePolicy,
        moment: &DecisionContext,
    ) -> Option<PendingDecision> {
        if !moment.is_plain() && !self.serves(asked.id.slot()) {
            return None;
        }
        if moment.fenced {
            return Some(self.unready(policy, asked.limits, StateUnavailable::StorageFailed));
        }
        if let Some(since) = moment.quarantined_since {
            let left_ms = quarantine_left_ms(since, asked.limits.longest_window_ms(), moment.now);
            if left_ms > 0 {
                let lack = (DegradedReason::Quarantine, left_ms);
                return Some(self.degraded_decision(policy, asked.limits, lack));
            }
        }
        if moment.thin && self.lacks_quorum(asked.id.slot()) {
            return self.look(asked, policy, moment);
        }
        let outcome = self.ask(asked, moment);
        self.settle(outcome, asked, policy, moment)
    }

    /// The answer to an outcome, after a look into the store if need be and wanted; `None` if the slot
    /// is not served here, or the check is left over.
    #[inline]
    fn settle(
        &self,
        outcome: CheckOutcome,
        asked: &KeyQuery<'_>,
        policy: &ActivePolicy,
        moment: &DecisionContext,
    ) -> Option<PendingDecision> {
        let slot = asked.id.slot();
        match outcome {
            CheckOutcome::Decided {
                verdict,
                at,
                commit_seq: ticket,
            } => Some(decided((verdict, at, ticket), policy, slot, moment.mode)),
            CheckOutcome::NotServed => None,
            CheckOutcome::NotLoaded { .. } | CheckOutcome::Full => {
                self.settle_stored(outcome, *asked, policy, moment)
            }
            CheckOutcome::CostAboveLimit(_)
            | CheckOutcome::Quarantined { .. }
            | CheckOutcome::TooManyReservations => {
                Some(self.answer((asked, outcome), policy, moment.mode))
            }
        }
    }

    /// The answer where nothing may be granted because too few replicas can be reached: what is over
    /// the limit is denied by the counts, and of the rest the policy says what is answered without
    /// them. `None` if the slot is not served here.
    fn look(
        &self,
        asked: &KeyQuery<'_>,
        policy: &ActivePolicy,
        moment: &DecisionContext,
    ) -> Option<PendingDecision> {
        let looking = DecisionContext {
            mode: CheckMode::Peek,
            ..*moment
        };
        let counts = moment.mode == CheckMode::Consume && asked.cost > 0;
        let outcome = self.ask(asked, &looking);
        let answer = self.settle(outcome, asked, policy, &looking)?;
        // What a quarantine lets pass is answered without the counts already.
        let grants = matches!(
            &answer.decision,
            Ok(it) if it.allowed && !it.shadow_denied && it.source == WireSource::Owner
        );
        Some(if grants && counts {
            self.degraded_decision(
                policy,
                asked.limits,
                (DegradedReason::NoQuorum, MAJORITY_RETRY_MS),
            )
        } else {
            answer
        })
    }

    /// Asks again about a state that the store certainly does not have: most keys of a slot that has
    /// evicted ones are just new. `None` if the store must be read or written.
    fn settle_absent(
        &self,
        evictions: u64,
        mut asked: KeyQuery<'_>,
        moment: &DecisionContext,
    ) -> Option<CheckOutcome> {
        if !self.store.is_known_absent(asked.id) {
            return None;
        }
        asked.absent_at = Some(evictions);
        let outcome = self.ask(&asked, moment);
        (!matches!(outcome, CheckOutcome::NotLoaded { .. } | CheckOutcome::Full)).then_some(outcome)
    }

    fn ask(&self, asked: &KeyQuery<'_>, moment: &DecisionContext) -> CheckOutcome {
        match (moment.mode, moment.reserve) {
            (CheckMode::Consume, None) => self.table.check(moment.now, asked),
            (CheckMode::Consume, Some(reserve)) => self.table.reserve(moment.now, asked, reserve),
            (CheckMode::Peek, _) => self.table.peek(moment.now, asked),
        }
    }

    /// The answer where the store has a part in it: the state may be there, or others must be saved
    /// before this one finds room.
    #[cold]
    fn settle_stored(
        &self,
        outcome: CheckOutcome,
        asked: KeyQuery<'_>,
        policy: &ActivePolicy,
        moment: &DecisionContext,
    ) -> Option<PendingDecision> {
        let outcome = match (moment.on_cold, outcome) {
            (OnEvicted::Load, _) => match self.ask_again(outcome, asked, moment) {
                Ok(outcome) => outcome,
                Err(why) => return Some(self.unready(policy, asked.limits, why)),
            },
            (OnEvicted::Defer, CheckOutcome::NotLoaded { evictions }) => {
                self.settle_absent(evictions, asked, moment)?
            }
            (OnEvicted::Defer, _) if self.info.persistent => return None,
            (OnEvicted::Defer, _) => outcome,
        };
        (outcome != CheckOutcome::NotServed)
            .then(|| self.answer((&asked, outcome), policy, moment.mode))
    }

    /// Reads the state from the store or makes room for it, and asks again.
    fn ask_again(
        &self,
        mut outcome: CheckOutcome,
        mut asked: KeyQuery<'_>,
        moment: &DecisionContext,
    ) -> Result<CheckOutcome, StateUnavailable> {
        for _ in 0..ASKS_MAX {
            match outcome {
                CheckOutcome::NotLoaded { evictions } => {
                    asked.absent_at = self.reload_state(asked.id, evictions, moment.now)?;
                }
                CheckOutcome::Full => self.make_room_for(asked.id)?,
                settled => return Ok(settled),
            }
            outcome = self.ask(&asked, moment);
        }
        Ok(outcome)
    }
}

#[cfg(test)]
#[path = "decide_tests.rs"]
mod tests;

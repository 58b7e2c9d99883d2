//! Decisions: what a state's buckets say to a request, and what it counts.

use super::KeyState;
use crate::algorithm::buckets::Steps;
use crate::algorithm::window;
use crate::algorithm::window::Bucket;
use crate::policy::{Limit, Limits};
use crate::types::SlotTime;

/// What a state answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verdict {
    /// Every limit has room for the cost.
    pub granted: bool,
    /// The limit that decided: denied, the one that needs the longest wait; granted, the one with
    /// the least left.
    pub limit: u64,
    /// Permits of that limit that are left, after the cost if it was counted.
    pub remaining: u64,
    /// Milliseconds until nothing of that limit counts any more.
    pub reset_after_ms: u64,
    /// Milliseconds until the same request passes if nothing else is granted; 0 if it passes now.
    pub retry_after_ms: u64,
}

/// A cost above one of the limits: it can never pass. Nothing was counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a cost of {cost} can never pass a limit of {limit}; ask for less at once")]
pub struct CostAboveLimit {
    /// The cost asked for.
    pub cost: u64,
    /// The smallest limit that it exceeds.
    pub limit: u64,
}

impl KeyState {
    /// Decides a request of `cost` at `now` and counts it if it passes every limit.
    ///
    /// `now` must not be earlier than at any change before, and `limits` must have the shape that
    /// the state was counted under.
    ///
    /// # Errors
    /// [`CostAboveLimit`] if it can never pass.
    pub fn check(
        &mut self,
        limits: &Limits,
        cost: u64,
        now: SlotTime,
    ) -> Result<Verdict, CostAboveLimit> {
        let one_limit = match limits.as_slice() {
            [only] => self.lists.steps_mut().zip(Some(*only)),
            _ => None,
        };
        match one_limit.and_then(|(steps, only)| grant(steps, only, cost, now)) {
            Some(verdict) => Ok(verdict),
            None => self.check_slow_path(limits, cost, now),
        }
    }

    /// As [`KeyState::check`], whatever the state and the limits are.
    fn check_slow_path(
        &mut self,
        limits: &Limits,
        cost: u64,
        now: SlotTime,
    ) -> Result<Verdict, CostAboveLimit> {
        let mut verdict = self.peek(limits, cost, now)?;
        if verdict.granted && cost > 0 {
            self.count(limits, cost, now);
            verdict.remaining = verdict.remaining.saturating_sub(cost);
            let decided = |limit: &&Limit| limit.permits() == verdict.limit;
            for limit in limits.as_slice().iter().filter(decided) {
                let leaves_at = window::bucket_expiry(*limit, window::bucket_start(*limit, now));
                verdict.reset_after_ms = verdict.reset_after_ms.max(leaves_at.ms_since(now));
            }
        }
        Ok(verdict)
    }

    /// As [`KeyState::check`], for what most requests are: granted, under a single limit, by a state whose
    /// few buckets are all in its record. `None` if the request is not so; nothing was counted then.
    #[inline]
    pub(crate) fn grant_fast_path(
        &mut self,
        limits: &Limits,
        cost: u64,
        now: SlotTime,
    ) -> Option<Verdict> {
        match limits.as_slice() {
            [only] => grant(self.lists.few()?, *only, cost, now),
            _ => None,
        }
    }

    /// What [`KeyState::check`] would decide, without counting.
    ///
    /// # Errors
    /// [`CostAboveLimit`] if it can never pass.
    pub fn peek(
        &self,
        limits: &Limits,
        cost: u64,
        now: SlotTime,
    ) -> Result<Verdict, CostAboveLimit> {
        let limit = limits.min_permits();
        let above = CostAboveLimit { cost, limit };
        if cost > limit {
            return Err(above);
        }
        let mut verdict = None;
        for (n, &limit) in limits.as_slice().iter().enumerate() {
            let one = self.peek_one(n, limit, cost, now);
            verdict = Some(verdict.map_or(one, |so_far| stricter(so_far, one)));
        }
        verdict.ok_or(above)
    }

    fn peek_one(&self, n: usize, limit: Limit, cost: u64, now: SlotTime) -> Verdict {
        let (used, newest) = self
            .lists
            .sum_since(n, window::oldest_live_start(limit, now));
        let remaining = limit.permits().saturating_sub(used);
        let reset_at = newest.map_or(now, |newest| window::bucket_expiry(limit, newest));
        // More than the limit may be counted, after it was lowered or a reservation took more than asked.
        let beyond = used.saturating_sub(limit.permits());
        let excess = cost.saturating_sub(remaining).saturating_add(beyond);
        let granted = cost <= remaining;
        Verdict {
            granted,
            limit: limit.permits(),
            remaining,
            reset_after_ms: reset_at.ms_since(now),
            retry_after_ms: if granted {
                0
            } else {
                self.retry_after_ms(n, limit, excess, now)
            },
        }
    }

    fn retry_after_ms(&self, n: usize, limit: Limit, excess: u64, now: SlotTime) -> u64 {
        window::retry_after_ms(limit, self.buckets(n), excess, now)
    }
}

/// Grants a request under a single limit whose buckets are kept in steps, in one run of code; `None`, and
/// nothing is counted, if it must be denied or takes more.
#[inline]
fn grant(steps: &mut Steps, limit: Limit, cost: u64, now: SlotTime) -> Option<Verdict> {
    if cost == 0 {
        return None;
    }
    let oldest = window::oldest_live_start(limit, now);
    let all_count = steps.oldest() >= oldest;
    let used = if all_count {
        steps.total().into()
    } else {
        steps.sum_since(oldest)
    };
    let remaining = limit.permits().checked_sub(used)?.checked_sub(cost)?;
    let widths = window::buckets_since(limit, steps.newest(), now);
    let bucket = Bucket {
        start: steps
            .newest()
            .plus_ms(widths.saturating_mul(limit.bucket_ms())),
        permits: cost,
    };
    let some_count = all_count || steps.drop_before(oldest);
    let counted = if some_count {
        steps.add_after((widths, limit.bucket_ms()), bucket)
    } else {
        steps.restart(bucket)
    };
    if !counted {
        return None;
    }
    Some(Verdict {
        granted: true,
        limit: limit.permits(),
        remaining,
        reset_after_ms: window::bucket_expiry(limit, bucket.start).ms_since(now),
        retry_after_ms: 0,
    })
}

/// Of two limits' verdicts, the one that decides.
fn stricter(a: Verdict, b: Verdict) -> Verdict {
    let rank = |v: &Verdict| (v.granted, std::cmp::Reverse(v.retry_after_ms), v.remaining);
    if rank(&b) < rank(&a) { b } else { a }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_short_way_grants_what_the_long_one_does(
            permits in 65..3000u64,
            steps in prop::collection::vec((prop_oneof![0..40u64, 0..4000u64], 0..40u64), 1..200),
        ) {
            let limit = Limit::from_millis(permits, 10_000).unwrap();
            let limits = Limits::from(limit);
            let (mut now, mut state, mut short) = (SlotTime::ZERO, KeyState::new(), 0);
            for (wait, cost) in steps {
                now = now.plus_ms(wait);
                let mut other = state.clone();
                let long = other.check_slow_path(&limits, cost, now);
                if let Some(verdict) = state.grant_fast_path(&limits, cost, now) {
                    prop_assert_eq!(Ok(verdict), long);
                    short += 1;
                } else {
                    prop_assert_eq!(state.check(&limits, cost, now), long);
                }
                let oldest = window::oldest_live_start(limit, now);
                let counting = state.buckets(0).filter(|bucket| bucket.start >= oldest);
                prop_assert!(counting.eq(other.buckets(0).filter(|bucket| bucket.start >= oldest)));
            }
            prop_assume!(short > 0);
        }
    }
}

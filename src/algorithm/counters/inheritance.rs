//! What a new limit inherits from the counters of a key's old limits.
//!
//! A counter knows the time of a permit only as a range:
//!
//! | counter | the range starts |
//! |---|---|
//! | sliding window | with the permit's bucket |
//! | calendar quota | with the period |
//! | token bucket | `burst / rate` ago, or earlier after a debt |
//!
//! The new limit dates each permit at the *start* of its range. Suppose that `1000/calendar-month`
//! is used up, and becomes `1000/day` on the 20th. The permits are dated on the 1st, so the day
//! starts unused. Under `5000/calendar-year`, all of them would count.
//!
//! **Invariant**: a limit that inherits in this way counts no more than an exact log would. Proof:
//! no permit is dated later than it was granted, and under every type of limit an earlier permit
//! lapses no later.
//!
//! It may count less, so switching back and forth would erase usage. That is why the old counters
//! are [retired](crate::key_state) instead of dropped.
//!
//! Two changes *continue* the old counter, with all of its usage: a window that keeps its length,
//! and one token bucket to another.

use std::cmp::Reverse;

use super::DatedPermits;
use super::any_counter::{AnyCounter, CounterSpec};
use super::window::{self, SlidingWindow};
use crate::context::LimitContext;

/// Where in its range an inherited permit is dated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dating {
    /// At the start, which never denies wrongly.
    Start {
        /// The permits that were reserved in the millisecond of the change. A settlement cannot
        /// tell them from those reserved after it, and refunds them from the new counter. So they
        /// are dated now, to make sure that it has counted them.
        reserved_now: u64,
    },
    /// At the end, which loses no permit. Inline limits need this, because any request can switch
    /// them, and their sliding windows are not retired. So does a replay that undoes a change. A
    /// window then continues an old window of any length.
    End,
}

impl Dating {
    /// [`Self::Start`], where no reservation will be settled.
    pub const START: Self = Self::Start { reserved_now: 0 };
}

/// A change from one list of limits to another.
pub(crate) struct LimitChange<'a> {
    pub(crate) old: &'a [AnyCounter],
    pub(crate) new: &'a [CounterSpec],
    pub(crate) dating: Dating,
    pub(crate) context: &'a LimitContext<'a>,
}

impl LimitChange<'_> {
    /// The counter with which a new limit of `permits` starts.
    pub(crate) fn inherit(&self, spec: CounterSpec, permits: u64) -> AnyCounter {
        let predecessor = self.predecessor(spec);
        if let Some(counter) = predecessor.and_then(|old| self.continued(old, spec, permits)) {
            return counter;
        }

        let counter_with = |history: &[DatedPermits]| {
            let mut counter = AnyCounter::new(spec);
            counter.get_mut().inherit(history, permits, self.context);
            counter
        };
        match self.dating {
            Dating::Start { reserved_now } => {
                // No old counter can overstate the usage, so the highest result is the most exact.
                let sources = self.old.iter();
                let heirs = sources.map(|old| counter_with(&self.history(old, reserved_now)));
                heirs
                    .max_by_key(|heir| (heir.get().used(self.context), heir.get().expires_at()))
                    .unwrap_or_else(|| AnyCounter::new(spec))
            }
            Dating::End => {
                let used = match predecessor {
                    Some(old) if old.spec().is_same_type(spec) => old.get().used(self.context),
                    // This is enough to exhaust the new limit.
                    Some(old) => old.get().used(self.context).min(permits),
                    None => 0,
                };
                counter_with(&[DatedPermits::now(used)])
            }
        }
    }

    /// The old counter that is most like `new`. Only [`Dating::End`] has a use for one of another
    /// type.
    fn predecessor(&self, new: CounterSpec) -> Option<&AnyCounter> {
        // A counter that another limit keeps is not this one's predecessor. A window's buckets are
        // a history, though, which any window can use.
        let candidates = self.old.iter().filter(|old| match (old.spec(), new) {
            (CounterSpec::Concurrency, _) => false,
            (CounterSpec::Window(_), CounterSpec::Window(_)) => true,
            (old, _) if self.dating != Dating::End && !old.is_same_type(new) => false,
            (old, _) => old == new || !self.new.contains(&old),
        });
        candidates.max_by_key(|counter| {
            let old = counter.spec();
            let closeness = Reverse(new.distance_from(old));
            let coverage_ms = old.span_ms().min(new.span_ms());
            let shortest = Reverse(old.span_ms());
            // The criteria, most important first.
            (
                old == new,
                closeness,
                old.is_same_type(new),
                coverage_ms,
                shortest,
            )
        })
    }

    /// Converts `old` with all of its usage, if the new limit continues it.
    fn continued(&self, old: &AnyCounter, new: CounterSpec, permits: u64) -> Option<AnyCounter> {
        let now = self.context.now;
        match (old, new) {
            _ if old.spec() == new => Some(old.clone()),
            (AnyCounter::Window(old), CounterSpec::Window(new))
                if old.spec().window_ms == new.window_ms || self.dating == Dating::End =>
            {
                let buckets = window::rebucket(old.buckets(), old.spec(), new, now);
                Some(AnyCounter::Window(SlidingWindow::new(new, &buckets)))
            }
            (AnyCounter::TokenBucket(old), CounterSpec::TokenBucket(rate)) => {
                let mut bucket = old.with_rate(rate, now);
                // What was used at the old rate could take months to refill at the new one.
                bucket.cap_usage(permits, now);
                Some(AnyCounter::TokenBucket(bucket))
            }
            _ => None,
        }
    }

    /// The history of `old`, in which the last `reserved_now` permits have their true time.
    fn history(&self, old: &AnyCounter, reserved_now: u64) -> Vec<DatedPermits> {
        let mut history = old.get().history(self.context);
        if let Some(newest) = history.last_mut() {
            newest.permits = newest.permits.saturating_sub(reserved_now);
        }
        history.push(DatedPermits::now(reserved_now));
        history
    }
}

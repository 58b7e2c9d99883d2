//! The four types of limit, and the interface that they implement.
//!
//! Each type implements [`Counter`] in a file of its own, whose documentation states its guarantee:
//!
//! - [`window`]: the sliding window.
//! - [`token_bucket`]: a rate with bursts (GCRA). It needs [`low_water`] for refunds.
//! - [`calendar`]: a quota per day, month or other period of a time zone.
//! - [`concurrency`]: a number of open reservations.
//!
//! [`any_counter`] holds any one of them. When a key's limits change, [`inheritance`] decides which
//! permits the new counters start with.

pub(crate) mod any_counter;
pub(crate) mod calendar;
mod concurrency;
pub(crate) mod inheritance;
pub(crate) mod low_water;
mod token_bucket;
pub mod window;

use ratelimit_core::policy::Limit;
use ratelimit_core::types::{GrantedPermits, SlotTime};

use crate::context::LimitContext;
use crate::verdict::{BlockForEffect, Verdict};

/// Permits that pass from one counter to another. See [`self::inheritance`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct DatedPermits {
    /// In slot time. It can exceed the slot's own age, as the start of the month does on a new node.
    pub(crate) age_ms: u64,
    pub(crate) permits: u64,
}

impl DatedPermits {
    pub(crate) const fn now(permits: u64) -> Self {
        Self { age_ms: 0, permits }
    }
}

/// One key's usage of one limit.
///
/// A counter knows how usage accrues and lapses, but not how much of it is allowed. The permits of
/// a limit can therefore change without touching its counters.
pub(crate) trait Counter {
    /// The permits in use. They exceed the limit if that was lowered, or after an
    /// [overrun](Self::count_overrun).
    fn used(&self, context: &LimitContext<'_>) -> u64;

    /// The time until at most `max_used` permits are in use, if nothing more is counted.
    fn wait_ms(&self, max_used: u64, context: &LimitContext<'_>) -> u64;

    /// The time until the whole limit is available again.
    fn reset_after_ms(&self, context: &LimitContext<'_>) -> u64 {
        self.expires_at().ms_since(context.now)
    }

    /// The Unix time at which the usage returns to zero, if the calendar decides that.
    fn resets_at_ms(&self, _context: &LimitContext<'_>) -> Option<u64> {
        None
    }

    /// The time until more than `remaining` of the limit's `permits` are available, or 0 if all
    /// are.
    fn replenish_after_ms(&self, permits: u64, remaining: u64, context: &LimitContext<'_>) -> u64 {
        match permits - remaining {
            0 => 0,
            taken => self.wait_ms(taken - 1, context),
        }
    }

    /// The permits that a request of this `cost` takes.
    fn demand(&self, cost: u64) -> u64 {
        cost
    }

    /// Counts a request, even beyond the limit.
    fn count(&mut self, cost: u64, context: &LimitContext<'_>);

    /// Counts work that has already been done: a charge, or what a reservation has cost beyond its
    /// estimate.
    fn count_overrun(&mut self, cost: u64, context: &LimitContext<'_>) {
        self.count(cost, context);
    }

    /// Takes back what is still counted of `grant`, and returns how many permits that is.
    fn refund(&mut self, grant: GrantedPermits, context: &LimitContext<'_>) -> u64;

    /// Like [`Self::refund`], for a grant whose time is unknown.
    fn refund_oldest(&mut self, permits: u64, context: &LimitContext<'_>) -> u64;

    /// The time from which the counter is as good as new, and may be forgotten.
    fn expires_at(&self) -> SlotTime;

    /// The permits that still count, oldest first, each dated as early as it can have been granted.
    /// Those that have lapsed are left out, because refunds skip them, and eviction forgets them.
    fn history(&self, context: &LimitContext<'_>) -> Vec<DatedPermits>;

    /// Fills a new counter, whose limit has `permits`, with what still counts of `history`.
    fn inherit(&mut self, history: &[DatedPermits], permits: u64, context: &LimitContext<'_>);

    /// Decides a request under `limit` alone, without counting it.
    fn peek(&self, limit: Limit, cost: u64, context: &LimitContext<'_>) -> Verdict {
        let demand = self.demand(cost);
        let permits = limit.permits();
        let remaining = permits.saturating_sub(self.used(context));
        let granted = demand <= remaining;
        Verdict {
            granted,
            limit: permits,
            window_ms: limit.window_ms(),
            kind: limit.kind(),
            remaining,
            reset_after_ms: self.reset_after_ms(context),
            replenish_after_ms: self.replenish_after_ms(permits, remaining, context),
            retry_after_ms: if granted {
                0
            } else {
                self.wait_ms(permits - demand, context)
            },
            block_for: BlockForEffect::None,
            is_reserved: false,
            is_within_tolerance: false,
        }
    }
}

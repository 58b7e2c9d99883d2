//! Walks through the table in short steps, for the sweep, the census and eviction.
//!
//! A position is a hash, and not a cell. So, much as with Redis's `SCAN`, a lap meets every key that
//! stays in the table exactly once, however the stripes change or resize between two steps.
//!
//! A cursor finishes one stripe before it begins the next. A thread that locks all stripes in turn
//! thus overtakes it after one step, instead of trailing it through the table.

use std::ops::RangeInclusive;

use ratelimit_core::types::SlotTime;

use super::stripe::Stripe;
use super::stripe::slot_states::STRIPE_COUNT;
use super::stripes::{StripeGuard, Stripes};

/// One step covers at most about 300 keys, which takes some tens of microseconds.
const CELLS_PER_STEP: u64 = if cfg!(test) { 64 } else { 400 };

/// A position in the table. The default is the start of a lap.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct TableCursor {
    stripe_index: usize,
    next_hash: u64,
}

impl TableCursor {
    pub(super) const fn at_stripe(stripe_index: usize) -> Self {
        Self {
            stripe_index,
            next_hash: 0,
        }
    }

    pub(super) fn is_at_start(self) -> bool {
        self == Self::default()
    }

    /// Runs `visit` on the next range of hashes, under its stripe's lock. After the last range of
    /// the last stripe, the cursor is at the start again.
    pub(super) fn step<R>(
        &mut self,
        stripes: &Stripes,
        node_now: SlotTime,
        visit: impl FnOnce(&mut Stripe, &RangeInclusive<u64>) -> R,
    ) -> R {
        let mut stripe = stripes.lock_index(self.stripe_index);
        stripe.advance(node_now);
        let hashes = stripe.records().hash_range(self.next_hash, CELLS_PER_STEP);
        let result = visit(&mut stripe, &hashes);
        // Otherwise the next step would retake the lock before a waiting check has woken up.
        StripeGuard::unlock_fair(stripe);

        if ends_stripe(&hashes) {
            self.stripe_index = (self.stripe_index + 1) % STRIPE_COUNT;
            self.next_hash = 0;
        } else {
            self.next_hash = hashes.end() + 1;
        }
        result
    }
}

/// Whether `hashes` is the last step in its stripe.
///
/// That is the time to shrink a stripe from which the steps have removed keys. Any earlier, the
/// keys that are still ahead of the cursor would be crowded into too few cells.
pub(super) const fn ends_stripe(hashes: &RangeInclusive<u64>) -> bool {
    *hashes.end() == u64::MAX
}

//! The block that a policy's `block_for` imposes on a key that has exceeded a limit.
//!
//! An atomic check counts its permits first, and rolls them back if another of its keys is
//! denied. The owner cannot know which permits will stay, so a block remembers by how much the
//! denied request exceeded the limit, and is void once that many permits have been rolled back.
//!
//! Suppose that an account has used 3 of its 5 permits, that calls from a blocked address hold the
//! other 2, and that a further check is denied. Its excess is 1, so the first rollback voids the
//! block. Had the account used all 5 itself, there would be nothing to roll back.

use ratelimit_core::policy::LimitKind;
use ratelimit_core::types::{Grant, SlotTime};
use serde::{Deserialize, Serialize};

use super::verdict::LimitUsage;

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Block {
    pub(super) until: SlotTime,
    /// The permits that must still be rolled back for the denied request to have fitted.
    pub(super) excess: u64,
    /// Earlier grants had lapsed by the time of the denial, and had no part in it.
    pub(super) counted_since: SlotTime,
}

impl Block {
    /// Returns the block for a request of this `cost` that was denied at `now`, or `None` if it has
    /// exceeded only a concurrency limit: overlapping calls are no abuse.
    pub(crate) fn after_denial(
        usage: &[LimitUsage],
        cost: u64,
        now: SlotTime,
        duration_ms: u64,
    ) -> Option<Self> {
        let mut block = Self {
            until: now.plus_ms(duration_ms),
            excess: 0,
            counted_since: now,
        };
        for &LimitUsage { limit, used, .. } in usage {
            if cost <= limit.permits().saturating_sub(used) {
                continue;
            }
            let counted_since = match limit.kind() {
                LimitKind::Concurrency => continue,
                // A bucket that is never full counts a grant indefinitely.
                LimitKind::TokenBucket => SlotTime::ZERO,
                LimitKind::SlidingWindow | LimitKind::CalendarQuota => {
                    now.minus_ms(limit.window_ms() + limit.bucket_ms())
                }
            };
            let excess = used.saturating_add(cost).saturating_sub(limit.permits());
            block.excess = block.excess.max(excess).max(1);
            block.counted_since = block.counted_since.min(counted_since);
        }
        (block.excess > 0).then_some(block)
    }

    /// Whether the block is in force at `now`, and `grant` may have contributed to it.
    pub(super) fn is_due_to(&self, grant: Grant, now: SlotTime) -> bool {
        now < self.until && (self.counted_since..=now).contains(&grant.at)
    }
}

//! A key's block: an admin's, or an automatic one. That is either a pause, or what a policy's
//! `block_for` imposes on a key that has exceeded a limit.
//!
//! # Voiding a `block_for` block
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
pub struct Block {
    /// [`SlotTime::MAX`] if it does not expire.
    pub(super) until: SlotTime,
    cause: Cause,
}

/// The variants are stored by position: append, never reorder.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum Cause {
    Admin,
    Denial {
        /// The permits that must still be rolled back for the denied request to have fitted.
        excess: u64,
        /// Earlier grants had lapsed by the time of the denial, and had no part in it.
        counted_since: SlotTime,
    },
    Pause,
}

impl Block {
    pub(super) const fn by_admin(until: SlotTime) -> Self {
        Self {
            until,
            cause: Cause::Admin,
        }
    }

    /// Returns the block for a request of this `cost` that was denied at `now`, or `None` if it has
    /// exceeded only a concurrency limit: overlapping calls are no abuse.
    pub fn after_denial(
        usage: &[LimitUsage],
        cost: u64,
        now: SlotTime,
        duration_ms: u64,
    ) -> Option<Self> {
        let mut max_excess = 0;
        let mut earliest = now;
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
            max_excess = max_excess.max(excess).max(1);
            earliest = earliest.min(counted_since);
        }
        (max_excess > 0).then(|| Self {
            until: now.plus_ms(duration_ms),
            cause: Cause::Denial {
                excess: max_excess,
                counted_since: earliest,
            },
        })
    }

    /// Combines a key's `current` block with a pause that ends at `until`.
    ///
    /// It lasts as long as the longer of the two, and is no easier to end than either: an admin's
    /// block still survives a reset, and no rollback voids a pause.
    pub(super) fn after_pause(current: Option<Self>, until: SlotTime) -> Self {
        let cause = match current.map(|block| block.cause) {
            Some(Cause::Admin) => Cause::Admin,
            Some(Cause::Denial { .. } | Cause::Pause) | None => Cause::Pause,
        };
        Self {
            until: current.map_or(until, |block| block.until.max(until)),
            cause,
        }
    }

    pub(super) const fn is_automatic(&self) -> bool {
        !matches!(self.cause, Cause::Admin)
    }

    pub(super) const fn is_pause(&self) -> bool {
        matches!(self.cause, Cause::Pause)
    }

    /// Takes a `grant` that was rolled back out of the cause of an automatic block, and ends the
    /// block if no cause is left. Returns whether the block has changed.
    pub(super) fn excuse(&mut self, grant: Grant, now: SlotTime) -> bool {
        let Cause::Denial {
            excess,
            counted_since,
        } = &mut self.cause
        else {
            return false;
        };
        if self.until <= now || !(*counted_since..=now).contains(&grant.at) {
            return false;
        }
        *excess = excess.saturating_sub(grant.cost);
        if *excess == 0 {
            self.until = SlotTime::ZERO;
        }
        true
    }
}

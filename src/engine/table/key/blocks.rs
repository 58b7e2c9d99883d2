//! Whether a key is blocked, and for how long: by its limits, a pause or `block_for`.

use ratelimit_core::policy::{DenialCause, Limits};

use super::effective_limits::EffectiveLimits;
use super::locked::LockedKey;
use crate::table::query::NoVerdict;
use crate::table::stripe::record_map::RecordIndex;

/// The key's block, of any kind, as far as its state in memory shows.
pub(crate) fn known_block(key: &mut LockedKey<'_>) -> Option<NoVerdict> {
    let found = Some(key.stripe.records().find(key.query.id)?);
    if *EffectiveLimits::of(key, found).limits() == Limits::BLOCKED {
        return Some(last_block(key, found));
    }
    require_no_automatic_block(key, found).err()
}

/// The time left of the block that `block_for` has imposed. Removing `block_for` from the
/// policy suspends it.
#[inline]
pub(super) fn blocked_ms(key: &LockedKey<'_>, index: Option<RecordIndex>) -> u64 {
    if key.query.policy.block_for.is_none() {
        return 0;
    }
    key.layers(index).denial_block_ms(key.now)
}

/// The time left of the key's pause, or 0. A pause does not apply while the key is `unlimited`.
#[inline]
fn pause_ms(key: &LockedKey<'_>, index: Option<RecordIndex>) -> u64 {
    let pause_ms = key.layers(index).pause_ms(key.now);
    if pause_ms > 0 && is_unlimited(key, index) {
        return 0;
    }
    pause_ms
}

/// Whether the key is `unlimited` beneath its blocks.
pub(super) fn is_unlimited(key: &LockedKey<'_>, index: Option<RecordIndex>) -> bool {
    key.layers(index)
        .is_unlimited(key.query.policy, key.query.limits, key.now)
}

/// Reports a key that is paused, or whose limits are `blocked`. Another block may last longer.
#[inline(never)]
pub(super) fn last_block(key: &LockedKey<'_>, index: Option<RecordIndex>) -> NoVerdict {
    let last = key
        .layers(index)
        .last_block(key.query.policy, key.query.limits, key.now)
        .expect("the key is blocked or paused");
    NoVerdict::Blocked {
        cause: last.cause,
        expires_in_ms: last.expires_in_ms,
    }
}

/// Fails if the key is paused.
#[inline]
pub(super) fn require_not_paused(
    key: &mut LockedKey<'_>,
    found: Option<RecordIndex>,
) -> Result<(), NoVerdict> {
    let pause_ms = pause_ms(key, found);
    if let Some(index) = found
        && pause_ms > 0
    {
        key.stripe.mark_recent(index);
        return Err(last_block(key, found));
    }
    Ok(())
}

/// Fails if a pause or `block_for` has blocked the key.
pub(super) fn require_no_automatic_block(
    key: &mut LockedKey<'_>,
    found: Option<RecordIndex>,
) -> Result<(), NoVerdict> {
    require_not_paused(key, found)?;
    let blocked_ms = blocked_ms(key, found);
    if blocked_ms > 0 {
        return Err(NoVerdict::Blocked {
            cause: DenialCause::BlockFor,
            expires_in_ms: Some(blocked_ms),
        });
    }
    Ok(())
}

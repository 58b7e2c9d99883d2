//! Whether a key's counts can be trusted, or may have been lost.

use ratelimit_algorithm::LimitContext;
use ratelimit_core::policy::{Limit, Limits, MAX_WINDOW_MS};
use ratelimit_core::types::StateId;

use super::effective_limits::EffectiveLimits;
use super::locked::LockedKey;
use crate::table::query::{KeyUnavailable, UpdateError};
use crate::table::stripe::record_map::RecordIndex;

/// How much longer a key is quarantined, in slot time. Zero means that it is not.
#[derive(Clone, Copy)]
pub(super) struct QuarantineLeft {
    /// Because the key's own counts were lost.
    pub(super) key_ms: u64,
    /// Because counts of any key in its slot were lost.
    pub(super) slot_ms: u64,
}

impl QuarantineLeft {
    /// The time left of the key's own quarantine and of its slot's, under `limits`.
    pub(super) fn of(
        key: &LockedKey<'_>,
        found: Option<RecordIndex>,
        limits: &Limits,
        context: &LimitContext<'_>,
    ) -> Self {
        Self::of_some(key, found, limits.as_slice(), context)
    }

    /// The same, under only `some` of the key's limits.
    pub(super) fn of_some(
        key: &LockedKey<'_>,
        found: Option<RecordIndex>,
        some: &[Limit],
        context: &LimitContext<'_>,
    ) -> Self {
        let policy = key.query.policy;
        let state = key.state(found);
        let left_ms = |id| {
            let Some(quarantine) = key.stripe.quarantine().get(id) else {
                return 0;
            };
            let power_loss = quarantine
                .power_lost_at
                .and_then(|at| Some((at, key.ttl_at_risk_ms()?)));
            let left_under = |&limit: &Limit| {
                let of_counts = (
                    quarantine.since,
                    quarantine.left_for(limit, policy, context),
                );
                let of_unsynced = power_loss.map(|(at, ttl_ms)| {
                    (
                        at,
                        quarantine.left_after_power_loss(limit, ttl_ms, context.now),
                    )
                });
                std::iter::once(of_counts)
                    .chain(of_unsynced)
                    .filter(|&(lost_at, _)| !state.is_exempt(limit, lost_at))
                    .map(|(_, left_ms)| left_ms)
                    .max()
            };
            some.iter().filter_map(left_under).max().unwrap_or(0)
        };
        Self {
            key_ms: left_ms(key.query.id),
            slot_ms: left_ms(StateId::first_in_slot(key.query.id.slot())),
        }
    }

    pub(super) fn longest_ms(self) -> u64 {
        self.key_ms.max(self.slot_ms)
    }

    pub(super) fn is_active(self) -> bool {
        self.longest_ms() > 0
    }
}

/// Removes the key's own quarantine if it has run out. Fails if the key or its slot is still
/// quarantined, or if the key has a calendar quota and the wall clock is not trusted.
#[inline]
pub(super) fn expire_or_refuse(
    key: &mut LockedKey<'_>,
    found: Option<RecordIndex>,
    effective: &EffectiveLimits<'_>,
) -> Result<(), KeyUnavailable> {
    if effective.lacks_wall_time() {
        return Err(KeyUnavailable::UntrustedClock);
    }
    if key.stripe.quarantine().is_empty() || !effective.limits().is_counted() {
        return Ok(());
    }

    let limits = effective.limits();
    let quarantine = QuarantineLeft::of(key, found, limits, &effective.context);
    if quarantine.key_ms == 0 {
        key.stripe.quarantine_mut().remove(key.query.id);
    }
    match quarantine.longest_ms() {
        0 => Ok(()),
        retry_after_ms => Err(KeyUnavailable::Quarantined { retry_after_ms }),
    }
}

/// Removes the key's own quarantine if it has run out, and fails while it lasts. Writing the key's
/// state would overwrite its quarantine row, and so end the quarantine early.
pub(super) fn expire_or_refuse_write(
    key: &mut LockedKey<'_>,
    found: Option<RecordIndex>,
    effective: &EffectiveLimits<'_>,
) -> Result<(), UpdateError> {
    if key.stripe.quarantine().contains(key.query.id) {
        let limits = effective.limits();
        let retry_after_ms = QuarantineLeft::of(key, found, limits, &effective.context).key_ms;
        if retry_after_ms > 0 {
            return Err(KeyUnavailable::Quarantined { retry_after_ms }.into());
        }
        key.stripe.quarantine_mut().remove(key.query.id);
    }
    Ok(())
}

/// Like [`expire_or_refuse_write`], if the query may not know the key's limits. Only they tell
/// whether the quarantine has run out, so it is left to the key's next check to remove it.
pub(super) fn refuse_write(key: &LockedKey<'_>) -> Result<(), UpdateError> {
    let Some(quarantine) = key.stripe.quarantine().get(key.query.id) else {
        return Ok(());
    };
    let retry_after_ms = quarantine.left_ms(MAX_WINDOW_MS, key.now);
    Err(KeyUnavailable::Quarantined { retry_after_ms }.into())
}

/// Whether a quarantine may apply to an inline key whose limits the query does not know. A key
/// with counts is judged by their sliding windows, and any other by the longest possible one.
pub(crate) fn may_be_quarantined(key: &LockedKey<'_>) -> Result<bool, UpdateError> {
    let state = key.state(key.find()?);
    let window_ms = if state.counts_expire_at() <= key.now {
        MAX_WINDOW_MS
    } else if state.exempted_at().is_some() {
        // An admin has set its usage.
        return Ok(false);
    } else {
        state.longest_window_ms()
    };

    let id = key.query.id;
    Ok([id, StateId::first_in_slot(id.slot())]
        .into_iter()
        .filter_map(|id| key.stripe.quarantine().get(id))
        .any(|quarantine| quarantine.left_ms(window_ms, key.now) > 0))
}

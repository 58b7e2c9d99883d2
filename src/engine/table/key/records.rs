//! Giving a key a record that fits its limits.
//!
//! - A new key must first get room: from [`admit`] for a client's request, or from [`make_room`]
//!   for an override or a usage that is set. Then [`insert`] gives it an empty record.
//! - An existing record may date from other limits, such as those of the key's previous tier.
//!   [`refresh`] brings it up to date.
//!
//! Both also enter the key in the trial of its policy's [`shadow`] limits, if there is one.

use ratelimit_algorithm::reservation::Reservations;
use ratelimit_algorithm::{Dating, KeyState};

use super::effective_limits::EffectiveLimits;
use super::locked::LockedKey;
use super::names::{self, Access};
use super::{conversion, margins, shadow};
use crate::table::query::KeyUnavailable;
use crate::table::stripe::record_map::{RecordIndex, StateRecord};

/// Returns the record in which to count a client's request. A new key gets one if it is admitted.
#[inline]
pub(super) fn open_for_counting(
    key: &mut LockedKey<'_>,
    found: Option<RecordIndex>,
    effective: &EffectiveLimits<'_>,
) -> Result<RecordIndex, KeyUnavailable> {
    if let Some(index) = found {
        refresh(key, index, effective, Access::Counting);
        return Ok(index);
    }

    admit(key)?;
    Ok(insert(key, effective))
}

/// Makes room for a new key, and counts it against its policy's budget of keys.
#[inline]
pub(super) fn admit(key: &mut LockedKey<'_>) -> Result<(), KeyUnavailable> {
    // Room first: a check that finds the table full is repeated, and must use the budget only once.
    make_room(key)?;
    let admitted = key.query.budget.admit(key.query.policy.max_keys);
    admitted.map_err(KeyUnavailable::NewKeyRefused)
}

/// Makes room in the table for a new key, regardless of its policy's budget.
#[inline]
pub(super) fn make_room(key: &mut LockedKey<'_>) -> Result<(), KeyUnavailable> {
    if !key.ensure_capacity() {
        return Err(KeyUnavailable::Full);
    }
    Ok(())
}

/// Inserts an empty record, regardless of the table's capacity.
#[inline]
pub(super) fn insert(key: &mut LockedKey<'_>, effective: &EffectiveLimits<'_>) -> RecordIndex {
    shadow::join_trial(key, None);
    let mut record = StateRecord {
        id: key.query.id,
        state: KeyState::new(),
    };
    if effective.limits().is_counted() {
        let keeps_name = key.query.policy.store_keys;
        record.state.change_limits(
            effective.limits(),
            keeps_name,
            Dating::START,
            &effective.context,
        );
    }
    let index = key.stripe.insert(record, Reservations::new());
    names::update_name(key, index, Access::Counting);
    index
}

/// Brings the record up to date with the key's limits and with its policy's `store_keys`. Must
/// precede any check of it.
#[inline]
pub(super) fn refresh(
    key: &mut LockedKey<'_>,
    index: RecordIndex,
    effective: &EffectiveLimits<'_>,
    access: Access,
) {
    shadow::join_trial(key, Some(index));
    conversion::convert_if_needed(key, index, effective);
    margins::end_if_outdated(key, index, effective.limits());
    if names::update_name(key, index, access) {
        key.record_rewrite(index);
    }
}

/// Like [`refresh`], for a request such as a peek, a refund or a reset.
///
/// Such a request must not impose its inline limits. A peek with `5/s` at a key that was counted
/// under `5/hour` would otherwise erase its usage within a second.
pub(super) fn refresh_unless_inline(
    key: &mut LockedKey<'_>,
    found: Option<RecordIndex>,
    effective: &EffectiveLimits<'_>,
) {
    if let Some(index) = found
        && !key.query.is_inline
    {
        refresh(key, index, effective, Access::NotCounting);
    }
}

//! Inserting a key's record, and converting it when the key's limits have changed.

use ratelimit_algorithm::reservation::Reservations;
use ratelimit_algorithm::{Dating, KeyState};

use super::effective_limits::EffectiveLimits;
use super::locked::LockedKey;
use super::names::{self, Access};
use super::{conversion, shadow};
use crate::table::query::KeyUnavailable;
use crate::table::stripe::record_map::{RecordIndex, StateRecord};

/// Like [`adopt_or_insert`], for a client's request: a new key must fit in its policy's
/// budget.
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

    // Capacity first: a check that finds the table full is repeated, and must be admitted once.
    if !key.ensure_capacity() {
        return Err(KeyUnavailable::Full);
    }
    let admitted = key.query.budget.admit(key.query.policy.max_keys);
    admitted.map_err(KeyUnavailable::NewKeyRefused)?;
    Ok(insert(key, effective))
}

#[inline]
pub(super) fn adopt_or_insert(
    key: &mut LockedKey<'_>,
    found: Option<RecordIndex>,
    effective: &EffectiveLimits<'_>,
) -> Result<RecordIndex, KeyUnavailable> {
    let Some(index) = found else {
        return try_insert(key, effective);
    };
    refresh(key, index, effective, Access::Counting);
    Ok(index)
}

#[inline]
pub(super) fn try_insert(
    key: &mut LockedKey<'_>,
    effective: &EffectiveLimits<'_>,
) -> Result<RecordIndex, KeyUnavailable> {
    if !key.ensure_capacity() {
        return Err(KeyUnavailable::Full);
    }
    Ok(insert(key, effective))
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

/// Converts the record if a configured policy has changed. See
/// [`is_inline`](crate::table::KeyQuery::is_inline).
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

/// Converts the record to the key's limits and to `store_keys`. Must precede any check of it.
#[inline]
pub(super) fn refresh(
    key: &mut LockedKey<'_>,
    index: RecordIndex,
    effective: &EffectiveLimits<'_>,
    access: Access,
) {
    shadow::join_trial(key, Some(index));
    conversion::convert_if_needed(key, index, effective);
    if names::update_name(key, index, access) {
        key.record_rewrite(index);
    }
}

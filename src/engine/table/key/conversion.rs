//! Carrying a key's usage over to new limits.

use std::borrow::Cow;

use ratelimit_algorithm::window::WindowSpec;
use ratelimit_algorithm::{Dating, KeyState};
use ratelimit_core::policy::Limits;
use ratelimit_core::types::SlotTime;

use super::effective_limits::EffectiveLimits;
use super::locked::LockedKey;
use crate::table::stripe::record_map::RecordIndex;

/// Converts the record if it does not fit the key's limits. A conversion that needs the wall clock
/// or the key's text is left to a request that has them.
#[inline]
pub(super) fn convert_if_needed(
    key: &mut LockedKey<'_>,
    index: RecordIndex,
    effective: &EffectiveLimits<'_>,
) {
    if needs_conversion(key, index, effective)
        && !effective.lacks_wall_time()
        && !needs_text_to_convert(key, index, effective)
    {
        convert(key, index, effective);
    }
}

/// The key's state under its effective limits. If that takes a conversion, this converts a
/// copy.
pub(super) fn converted_state<'k>(
    key: &'k LockedKey<'_>,
    found: Option<RecordIndex>,
    effective: &EffectiveLimits<'_>,
) -> Cow<'k, KeyState> {
    let mut state = Cow::Borrowed(key.state(found));
    if found.is_some_and(|index| needs_conversion(key, index, effective)) {
        let keeps_name = key.query.policy.store_keys;
        state.to_mut().change_limits(
            effective.limits(),
            keeps_name,
            dating(key),
            &effective.context,
        );
    }
    state
}

#[inline]
fn needs_conversion(
    key: &LockedKey<'_>,
    index: RecordIndex,
    effective: &EffectiveLimits<'_>,
) -> bool {
    let limits = effective.limits();
    let keeps_name = key.query.policy.store_keys;
    !key.state(index).fits(limits, keeps_name, key.now) && limits.is_counted()
}

/// Whether the key's counts must stay as they are, because `effective` may not be its limits.
///
/// A hash does not say whether its key is an address in one of the policy's ranges. Converting such
/// an address from its range's `5/hour` to the policy's `100/s` would erase its usage within a
/// second. So the conversion is left to the next request that has the key's text.
#[cold]
pub(super) fn needs_text_to_convert(
    key: &LockedKey<'_>,
    index: RecordIndex,
    effective: &EffectiveLimits<'_>,
) -> bool {
    let policy = key.query.policy;
    if !key.query.name.is_by_hash() || !policy.overrides().any(Limits::is_counted) {
        return false;
    }
    let state = key.state(index);
    let settings = state.layers().settings(policy, key.now);
    let has_own_limits = settings.limits.is_some() || settings.tier.is_some();
    !has_own_limits && key.has_usage(index) && !state.has_counters_for(effective.limits())
}

/// Carries the key's usage over to its new limits, voids the refunds that could now take the
/// permits of other grants, and marks the whole state for the next commit.
#[cold]
fn convert(key: &mut LockedKey<'_>, index: RecordIndex, effective: &EffectiveLimits<'_>) {
    let query = key.query;
    let dating = dating(key);
    let old_windows = sorted_windows(key.state(index));
    let is_in_use = key.has_usage(index) || !key.stripe.reservations(query.id).is_empty();
    let keeps_name = query.policy.store_keys;
    key.stripe.modify_and_reindex(index, |state| {
        state.change_limits(effective.limits(), keeps_name, dating, &effective.context);
    });

    // A marker among the key's reservations voids the refunds of the grants up to its time. An
    // unused key needs none, like one whose state has been dropped.
    let new_windows = sorted_windows(key.state(index));
    if is_in_use && let Some(at) = last_unrefundable(key, &old_windows, &new_windows) {
        key.stripe.modify_with_reservations(index, |_, open| {
            open.void_refunds(at, old_windows.into_iter().chain(new_windows));
        });
    }
    // The WAL needs the full state before any delta with the new bucket width. The state is
    // committed even if nothing is granted, because its counts may now be live for longer. No
    // response waits for that commit.
    key.record_rewrite(index);
}

/// The time of the last grant that a change from the `old` to the `new` sliding windows may
/// have dropped, although its refund could find a live bucket. Both lists are sorted.
///
/// For example, a change from `5/s` to `5/hour` does not carry over a grant from two seconds ago.
/// Its time may lie in a bucket of the hour, where its refund would take another grant's permits.
fn last_unrefundable(
    key: &LockedKey<'_>,
    old: &[WindowSpec],
    new: &[WindowSpec],
) -> Option<SlotTime> {
    let length = |spec: &WindowSpec| spec.window_ms;
    let has_same_lengths = old.iter().map(length).eq(new.iter().map(length));
    if has_same_lengths {
        // At most the width of buckets has changed. Every grant inside the window is kept.
        let shortest_changed = new.iter().find(|spec| !old.contains(spec))?;
        let at_ms = key
            .now
            .as_ms()
            .checked_sub(shortest_changed.window_ms + 1)?;
        return Some(SlotTime::from_ms(at_ms));
    }

    // Put the marker one millisecond back, so that the check that has caused the change stays
    // refundable. A plain grant's tag shows whether it has preceded the change. A reservation has
    // no tag, and a marker voids only the reservations that are strictly older than itself. So if a
    // reservation is that recent, put the marker at `now`.
    let just_before = key.now.minus_ms(1);
    let reservations = key.stripe.reservations(key.query.id);
    match reservations.reserved_since(just_before) {
        0 => Some(just_before),
        _ => Some(key.now),
    }
}

/// How the key's new limits date the permits that they inherit.
pub(super) fn dating(key: &LockedKey<'_>) -> Dating {
    if key.query.is_inline {
        return Dating::End;
    }
    let reserved_now = key
        .stripe
        .reservations(key.query.id)
        .reserved_since(key.now);
    Dating::Start { reserved_now }
}

fn sorted_windows(state: &KeyState) -> Vec<WindowSpec> {
    let mut windows: Vec<_> = state.windows().collect();
    windows.sort_unstable();
    windows
}

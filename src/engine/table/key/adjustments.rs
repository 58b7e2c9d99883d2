//! Changes to a key's counts that its limits cannot deny: charges, refunds, settlements and resets.

use ratelimit_algorithm::reservation::{Reservations, UnknownReservation};
use ratelimit_algorithm::window::WindowSpec;
use ratelimit_algorithm::{KeyState, Layers, Verdict};
use ratelimit_core::policy::{Durability, Limits};
use ratelimit_core::protocol::client::{Cleared, Receipt};
use ratelimit_core::types::{Grant, GrantedPermits, RefundTag};

use super::effective_limits::EffectiveLimits;
use super::locked::LockedKey;
use super::names::Access;
use super::quarantine::{self, QuarantineLeft};
use super::{blocks, checks, conversion, copies, outcomes, overrides, records};
use crate::table::query::{
    AppliedCharge, AppliedUpdate, CheckOutcome, KeyUnavailable, KeyUpdate, NoVerdict, UpdateError,
};
use crate::table::stripe::record_map::{RecordIndex, StateFlags};

/// Applies a change other than a check.
pub(crate) fn update(
    key: &mut LockedKey<'_>,
    update: KeyUpdate,
) -> Result<AppliedUpdate, UpdateError> {
    let found = key.find()?;
    // A block stops new grants. Earlier ones are still settled under the key's limits.
    let effective = EffectiveLimits::beneath_block(key, found);
    records::refresh_unless_inline(key, found, &effective);
    let limits = effective.limits();
    let context = effective.context;
    let applied = match update {
        KeyUpdate::Reset => {
            if key.query.is_inline && key.stripe.quarantine().contains(key.query.id) {
                return keep_quarantine(key, found, &effective);
            }
            Ok(reset(key, found, &effective))
        }
        KeyUpdate::Refund(grant) => match found {
            Some(index) => Ok(refund_grant(key, index, &effective, grant)),
            None => Ok(AppliedUpdate::NO_CHANGE),
        },
        KeyUpdate::RefundOldest(cost) => match found {
            Some(index) => Ok(refund_oldest(key, index, &effective, cost)),
            None => Ok(AppliedUpdate::NO_CHANGE),
        },
        KeyUpdate::Settle(id, actual) => change_reservation(key, found, |open, state| {
            open.settle(state, limits, id, actual, context)
        }),
        KeyUpdate::Rollback(id) => change_reservation(key, found, |open, state| {
            open.roll_back(state, limits, id, context)
        }),
        KeyUpdate::Renew(id) => {
            change_reservation(key, found, |open, _| open.renew(id, context.now))
        }
    }?;
    let durability = match update {
        // As for every change by an admin, later traffic would not make up for its loss.
        KeyUpdate::Reset => Durability::Fsync,
        KeyUpdate::Renew(id) => {
            let renewed = key.stripe.reservations(key.query.id).get(id, key.now)?;
            key.reservation_durability(limits, renewed.ttl_ms)
        }
        _ => key.durability(limits),
    };
    Ok(AppliedUpdate {
        durability,
        ..applied
    })
}

/// Counts the query's cost, even beyond the key's limits and beneath a block, because the work
/// has already been done.
pub(crate) fn charge(key: &mut LockedKey<'_>) -> Result<AppliedCharge, UpdateError> {
    let found = key.find()?;
    let effective = EffectiveLimits::beneath_block(key, found);
    let limits = effective.limits();
    let cost = key.query.cost;
    quarantine::expire_or_refuse(key, found, &effective)?;
    if !limits.is_counted() {
        return match checks::peek(key) {
            Err(NoVerdict::Unavailable(cause)) => Err(cause.into()),
            outcome => Ok(AppliedCharge::uncounted(outcome)),
        };
    }
    if cost == 0 {
        // This changes nothing, so a copy will do. A peek would ask for a concurrency permit.
        records::refresh_unless_inline(key, found, &effective);
        let mut copy = conversion::converted_state(key, found, &effective).into_owned();
        let verdict = copy.charge(limits, 0, effective.context);
        let outcome = charge_outcome(key, verdict, limits);
        return Ok(AppliedCharge::uncounted(outcome));
    }

    let index = match records::open_for_counting(key, found, &effective) {
        Ok(index) => index,
        // This is no outage, so it is answered as for a check, also in shadow mode.
        Err(refusal @ KeyUnavailable::NewKeyRefused(_)) => {
            return Ok(AppliedCharge::uncounted(Err(refusal.into())));
        }
        Err(cause) => return Err(cause.into()),
    };
    let (verdict, commit_seq) = count_in_full(key, index, &effective);
    key.stripe.count_decision(true);
    Ok(AppliedCharge {
        outcome: charge_outcome(key, verdict, limits),
        commit_seq,
        durability: key.durability(limits),
    })
}

/// Like [`charge`], for permits that a replica has granted from memory. Returns their commit, and how
/// durable it must be, only if they now count under the `windows` that they were granted under.
pub(crate) fn count_report(
    key: &mut LockedKey<'_>,
    windows: u64,
) -> Result<Option<(u64, Durability)>, UpdateError> {
    let found = key.find()?;
    let effective = EffectiveLimits::beneath_block(key, found);
    let limits = effective.limits();
    quarantine::expire_or_refuse(key, found, &effective)?;
    if !limits.is_counted() {
        return Ok(None);
    }
    let index = records::open_for_counting(key, found, &effective)?;
    let (_, commit_seq) = count_in_full(key, index, &effective);
    let commit_seq =
        commit_seq.filter(|_| copies::hash_of_windows(key.query.id, limits) == windows);
    Ok(commit_seq.map(|seq| (seq, key.durability(limits))))
}

/// Counts the query's cost, whether or not it fits. Returns its commit too.
fn count_in_full(
    key: &mut LockedKey<'_>,
    index: RecordIndex,
    effective: &EffectiveLimits<'_>,
) -> (Verdict, Option<u64>) {
    let limits = effective.limits();
    let cost = key.query.cost;
    let verdict = key
        .stripe
        .modify(index, |state| state.charge(limits, cost, effective.context));
    key.stripe.mark_recent(index);

    // Beyond its limit, a window can run out of buckets and merge two of them. A delta
    // cannot express that, and a replica would count the merged permits twice.
    let flags = if verdict.granted {
        StateFlags::NONE
    } else {
        StateFlags::NEEDS_FULL_COMMIT
    };
    (verdict, key.record_change(index, flags))
}

/// Whether a charge has fitted, unless its key is blocked.
fn charge_outcome(key: &mut LockedKey<'_>, verdict: Verdict, limits: &Limits) -> CheckOutcome {
    match blocks::known_block(key) {
        Some(block) => Err(block),
        None => Ok(outcomes::decided(key, verdict, limits, None)),
    }
}

fn refund_grant(
    key: &mut LockedKey<'_>,
    index: RecordIndex,
    effective: &EffectiveLimits<'_>,
    grant: Grant,
) -> AppliedUpdate {
    let receipt = Receipt::of(grant);
    if is_void(key, index, receipt) {
        return AppliedUpdate::IGNORED;
    }
    // No grant has a time in the future, but a token bucket or a quota would refund it in full.
    if receipt.at() > key.now {
        return AppliedUpdate::NO_CHANGE;
    }
    let permits = GrantedPermits::new(receipt.at(), grant.permits());
    let context = effective.context;
    let stripe = &mut key.stripe;
    let refunded = stripe.modify(index, |state| state.refund(permits, context));
    let changed_block = stripe.modify(index, |state| state.excuse(permits, context.now));
    if refunded == 0 && !changed_block {
        return AppliedUpdate::NO_CHANGE;
    }
    commit_refund(key, index, refunded)
}

/// Refunds `permits` as a grant with the key's current tag, for tests that keep no receipts.
#[cfg(test)]
pub(crate) fn refund_with_current_tag(
    key: &mut LockedKey<'_>,
    GrantedPermits { at, cost }: GrantedPermits,
) -> Result<AppliedUpdate, UpdateError> {
    let found = key.find()?;
    let effective = EffectiveLimits::beneath_block(key, found);
    records::refresh_unless_inline(key, found, &effective);
    let Some(tag) = found.and_then(|index| current_tag(key, index)) else {
        return Ok(AppliedUpdate::NO_CHANGE);
    };
    update(key, KeyUpdate::Refund(Receipt::new(at, tag).grant(cost)))
}

fn refund_oldest(
    key: &mut LockedKey<'_>,
    index: RecordIndex,
    effective: &EffectiveLimits<'_>,
    permits: u64,
) -> AppliedUpdate {
    let refunded = key.stripe.modify(index, |state| {
        state.refund_oldest(permits, effective.context)
    });
    if refunded == 0 {
        return AppliedUpdate::NO_CHANGE;
    }
    commit_refund(key, index, refunded)
}

fn commit_refund(key: &mut LockedKey<'_>, index: RecordIndex, permits: u64) -> AppliedUpdate {
    AppliedUpdate {
        permits,
        commit_seq: key.record_rewrite(index),
        ..AppliedUpdate::NO_CHANGE
    }
}

/// Whether a refund with `receipt` could take the permits of other grants. See
/// [`crate::table::stripe::tenure`].
fn is_void(key: &LockedKey<'_>, index: RecordIndex, receipt: Receipt) -> bool {
    let has_other_tag = current_tag(key, index) != Some(receipt.tag);
    let reservations = key.stripe.reservations(key.query.id);
    has_other_tag || reservations.was_reset_after(receipt.at(), key.now)
}

fn current_tag(key: &LockedKey<'_>, index: RecordIndex) -> Option<RefundTag> {
    key.refund_tag(key.state(index).specs())
}

/// Applies `change` to the key's open reservations and counts, and commits the result.
fn change_reservation(
    key: &mut LockedKey<'_>,
    found: Option<RecordIndex>,
    change: impl FnOnce(&mut Reservations, &mut KeyState) -> Result<(), UnknownReservation>,
) -> Result<AppliedUpdate, UpdateError> {
    let index = found.ok_or(UnknownReservation)?;
    key.stripe
        .modify_with_reservations(index, |state, open| change(open, state))?;
    Ok(AppliedUpdate {
        commit_seq: key.record_rewrite(index),
        ..AppliedUpdate::NO_CHANGE
    })
}

/// Answers the reset of an inline key whose counts were lost. Any client can send that, so it
/// must not end the quarantine, even by naming a window that has already passed.
fn keep_quarantine(
    key: &LockedKey<'_>,
    found: Option<RecordIndex>,
    effective: &EffectiveLimits<'_>,
) -> Result<AppliedUpdate, UpdateError> {
    match QuarantineLeft::of(key, found, effective.limits(), &effective.context).key_ms {
        // Nothing was counted since the loss, or that check would have removed the entry.
        0 => Ok(AppliedUpdate::NO_CHANGE),
        retry_after_ms => Err(KeyUnavailable::Quarantined { retry_after_ms }.into()),
    }
}

fn reset(
    key: &mut LockedKey<'_>,
    found: Option<RecordIndex>,
    effective: &EffectiveLimits<'_>,
) -> AppliedUpdate {
    let now = key.now;
    let was_quarantined = key.stripe.quarantine_mut().remove(key.query.id);
    let index = match found {
        Some(index) => index,
        // The reset must be journaled and replicated, and overwrite the quarantine row. Such
        // keys are too rare to matter for the table's capacity.
        None if was_quarantined => records::insert(key, effective),
        None => return AppliedUpdate::NO_CHANGE,
    };

    // Any client may reset an inline key, and must not lift another's pause that way.
    let lifts_pause = !key.query.is_inline && key.layers(found).pause_ms(now) > 0;
    let lifts_denial_block = key.layers(found).denial_block_ms(now) > 0;
    if lifts_pause {
        overrides::change_layers(key, index, Layers::lift_pause);
    }

    // The reset marker must also outlast the grants that were lost, which the state does not
    // show.
    let lost_until = if was_quarantined {
        now.plus_ms(effective.limits().longest_window_ms() + 1)
    } else {
        now
    };
    let cleared = key.stripe.modify_with_reservations(index, |state, open| {
        let cleared = Cleared {
            permits: state.live_permits(&effective.context),
            reservations: open.summary(now).count,
            lifted_block: lifts_pause || lifts_denial_block,
            ended_quarantine: was_quarantined,
        };
        open.reset(state, now, lost_until);
        cleared
    });
    if key.state(index).has_layers() || key.state(index).name().is_some() {
        // This frees the layers that have ended, and erases the key's name unless any is left.
        overrides::change_layers(key, index, |_| {});
    }
    AppliedUpdate {
        cleared,
        commit_seq: key.record_rewrite(index),
        ..AppliedUpdate::NO_CHANGE
    }
}

/// Replaces the usage of the limits that have a value in `used`, and ends their quarantine.
/// Returns the commit to wait for, if the change is journaled.
pub(crate) fn set_usage(
    key: &mut LockedKey<'_>,
    used: &[Option<u64>],
) -> Result<Option<u64>, UpdateError> {
    let found = key.find()?;
    let effective = EffectiveLimits::beneath_block(key, found);
    let limits = effective.limits().as_slice();
    if used.len() != limits.len() || limits.is_empty() {
        return Err(UpdateError::LimitCount {
            limits: limits.len(),
        });
    }
    if used.iter().all(Option::is_none) {
        return Err(UpdateError::NoUsage);
    }
    if effective.lacks_wall_time() {
        return Err(KeyUnavailable::UntrustedClock.into());
    }
    if found.is_some_and(|index| conversion::needs_text_to_convert(key, index, &effective)) {
        return Err(UpdateError::NeedsText);
    }

    // Validate every value before anything changes.
    let mut changes = Vec::new();
    for (&limit, &value) in limits.iter().zip(used) {
        let quarantine = QuarantineLeft::of_some(key, None, &[limit], &effective.context);
        match value {
            Some(_) if Limits::from(limit).needs_reservation() => {
                return Err(UpdateError::ConcurrencyUsage);
            }
            Some(_) => changes.push((limit, quarantine.longest_ms())),
            // The key's own quarantine is one row, so it can end only for all limits.
            None if quarantine.key_ms > 0 => {
                return Err(KeyUnavailable::Quarantined {
                    retry_after_ms: quarantine.key_ms,
                }
                .into());
            }
            None => {}
        }
    }

    let index = if let Some(index) = found {
        records::refresh(key, index, &effective, Access::Counting);
        index
    } else {
        records::make_room(key)?;
        records::insert(key, &effective)
    };
    let was_quarantined = key.stripe.quarantine_mut().remove(key.query.id);
    let now = key.now;
    key.stripe.modify(index, |state| {
        state.set_used(used, &effective.context);
        for (limit, quarantine_ms) in changes {
            if was_quarantined || quarantine_ms > 0 {
                state.exempt(limit, now, now.plus_ms(quarantine_ms));
            }
        }
    });
    key.stripe.modify_with_reservations(index, |_, open| {
        open.void_refunds(now, WindowSpec::all_of(effective.limits()));
    });
    // The key's shadow limits start again from the new usage.
    key.stripe.shadow_counts_mut().remove(key.query.id);
    Ok(key.record_rewrite(index))
}

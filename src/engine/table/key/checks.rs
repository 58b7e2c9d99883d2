//! Checks and peeks: whether the key's limits allow a cost, and counting it if they do.

use std::time::Duration;

use ratelimit_algorithm::{
    Block, BlockForEffect, CostAboveLimit, KeyState, LimitContext, Quarantine, Verdict,
};
use ratelimit_core::policy::{Durability, Limits};
use ratelimit_core::types::StateId;

use super::effective_limits::EffectiveLimits;
use super::locked::LockedKey;
use super::quarantine::{self, QuarantineLeft};
use super::{blocks, conversion, margins, names, outcomes, overrides, records};
use crate::table::query::{KeyUnavailable, NoVerdict, StampedVerdict};
use crate::table::stripe::prefetch::prefetch;
use crate::table::stripe::record_map::{RecordIndex, StateFlags};
use crate::table::stripes::Stripes;

pub(crate) fn check(key: &mut LockedKey<'_>) -> Result<StampedVerdict, NoVerdict> {
    if key.query.is_inline && key.query.cost == 0 {
        // It counts nothing, so it must not change the key's windows either.
        return peek(key);
    }
    let found = key.find()?;
    let effective = EffectiveLimits::of(key, found);
    if effective.limits().needs_reservation() {
        return match key.query.cost {
            0 => peek(key),
            _ => Err(NoVerdict::ReservationRequired),
        };
    }
    let index = prepare_to_count(key, found, &effective)?;
    blocks::require_not_paused(key, found)?;
    check_record(key, index, effective.limits(), effective.context)
}

/// Decides the check if that touches only the table cell that the key hashes to. Otherwise
/// prefetches what [`check`] will need, and returns `None`.
#[inline]
pub(crate) fn check_prefetched(
    key: &mut LockedKey<'_>,
    stripes: &Stripes,
) -> Option<StampedVerdict> {
    let records = key.stripe.records();
    let Some(index) = records.find_at_home(key.query.id) else {
        stripes.prefetch_probes(key.query.id);
        return None;
    };
    let record = &records[index];
    // Layers are always on the heap, so a key that gets past this has no override.
    if let Some(addresses) = record.state.prefetch_addresses() {
        addresses.into_iter().for_each(prefetch);
        return None;
    }

    let limits = key.query.limits;
    let context = key.context();
    let keeps_name = key.query.policy.store_keys;
    if !record.state.fits(limits, keeps_name, key.now) || key.query.trial_started_ms.is_some() {
        return None;
    }
    if !key.stripe.quarantine().is_empty()
        && QuarantineLeft::of(key, None, limits, &context).is_active()
    {
        return None;
    }
    check_record(key, index, limits, context).ok()
}

pub(crate) fn peek(key: &mut LockedKey<'_>) -> Result<StampedVerdict, NoVerdict> {
    let found = key.find()?;
    let effective = EffectiveLimits::of(key, found);
    let verdict = preview(key, found, &effective)?;

    // A gateway may peek before a request and charge after it. If the peek passed for a key that
    // has no room, its charges would all be refused, and it would never reach its limit.
    if found.is_none() && key.query.cost > 0 {
        let room = key.query.budget.require_room(key.query.policy.max_keys);
        room.map_err(KeyUnavailable::NewKeyRefused)?;
    }

    let limits = effective.limits();
    let state = conversion::converted_state(key, found, &effective);
    let verdict = allow_for_settlements(key, verdict, &state, limits, effective.context);
    Ok(outcomes::decided_without_change(key, verdict, limits))
}

/// The verdict that a check would get.
pub(super) fn preview(
    key: &mut LockedKey<'_>,
    found: Option<RecordIndex>,
    effective: &EffectiveLimits<'_>,
) -> Result<Verdict, NoVerdict> {
    answer_if_uncounted(key, found, effective)?;
    expire_quarantine_or_refuse(key, found, effective)?;
    records::refresh_unless_inline(key, found, effective);
    let state = conversion::converted_state(key, found, effective);
    let mut verdict = state
        .peek(effective.limits(), key.query.cost, effective.context)
        .map_err(NoVerdict::CostAboveLimit)?;
    blocks::require_not_paused(key, found)?;
    let blocked_ms = blocks::blocked_ms(key, found);
    if blocked_ms > 0 {
        verdict = verdict.blocked_for(blocked_ms);
    }
    Ok(verdict)
}

/// Returns the key's record, converted to its limits. A new key is inserted.
#[inline]
pub(super) fn prepare_to_count(
    key: &mut LockedKey<'_>,
    found: Option<RecordIndex>,
    effective: &EffectiveLimits<'_>,
) -> Result<RecordIndex, NoVerdict> {
    names::conceal(key, found);
    answer_if_uncounted(key, found, effective)?;
    expire_quarantine_or_refuse(key, found, effective)?;

    // A request that can never be granted must neither allocate a record nor convert one.
    if let Err(error) = CostAboveLimit::check(effective.limits(), key.query.cost) {
        key.stripe.count_decision(false);
        return Err(NoVerdict::CostAboveLimit(error));
    }

    Ok(records::open_for_counting(key, found, effective)?)
}

/// Ends the request of a key that is unlimited or blocked: the error is its answer.
#[inline]
fn answer_if_uncounted(
    key: &mut LockedKey<'_>,
    found: Option<RecordIndex>,
    effective: &EffectiveLimits<'_>,
) -> Result<(), NoVerdict> {
    if effective.limits().is_counted() {
        return Ok(());
    }

    if let Some(index) = found {
        key.stripe.mark_recent(index);
    }
    if *effective.limits() == Limits::UNLIMITED {
        // An earlier `block_for` block lies on top of `unlimited` too.
        blocks::require_no_automatic_block(key, found)?;
        // The override may have been revoked in a commit that was lost, or since a backup.
        let slot_id = StateId::first_in_slot(key.query.id.slot());
        let quarantine = key.stripe.quarantine().get(slot_id);
        if quarantine.is_some_and(Quarantine::has_stale_overrides) {
            quarantine::expire_or_refuse(key, found, &EffectiveLimits::of(key, None))?;
        }
        // A new owner may already have replaced a stored override.
        let commit_seq = if *key.query.limits == Limits::UNLIMITED {
            None
        } else {
            key.confirm_ownership()
        };
        return Err(NoVerdict::Unlimited { commit_seq });
    }

    Err(blocks::last_block(key, found))
}

/// Like [`quarantine::expire_or_refuse`], but a block comes first. It does not depend on the
/// counts, so it must not fail open with them.
#[inline]
fn expire_quarantine_or_refuse(
    key: &mut LockedKey<'_>,
    found: Option<RecordIndex>,
    effective: &EffectiveLimits<'_>,
) -> Result<(), NoVerdict> {
    if let Err(cause) = quarantine::expire_or_refuse(key, found, effective) {
        blocks::require_no_automatic_block(key, found)?;
        return Err(cause.into());
    }
    Ok(())
}

#[inline]
pub(super) fn check_record(
    key: &mut LockedKey<'_>,
    index: RecordIndex,
    limits: &Limits,
    context: LimitContext<'_>,
) -> Result<StampedVerdict, NoVerdict> {
    match count_if_allowed(key, index, limits, context) {
        Ok(verdict) if key.query.cost == 0 => {
            Ok(outcomes::decided_without_change(key, verdict, limits))
        }
        Ok(verdict) if verdict.granted => {
            let commit_seq = key.record_change(index, StateFlags::NONE);
            let mut granted = outcomes::granted(key, verdict, limits, commit_seq);
            if key.state(index).has_quota()
                && let Some(commit) = commit_seq
                && margins::cover_grant(key, index, limits, commit)
            {
                granted.durability = Durability::Process;
            }
            Ok(granted)
        }
        Ok(verdict) => Ok(deny(key, index, verdict, limits, &context)),
        Err(error) => Err(NoVerdict::CostAboveLimit(error)),
    }
}

#[inline]
pub(super) fn count_if_allowed(
    key: &mut LockedKey<'_>,
    index: RecordIndex,
    limits: &Limits,
    context: LimitContext<'_>,
) -> Result<Verdict, CostAboveLimit> {
    let cost = key.query.cost;
    let blocked_ms = blocks::blocked_ms(key, Some(index));
    let result = key.stripe.modify(index, |state| match blocked_ms {
        0 => state.check(limits, cost, context),
        _ => Ok(state.peek(limits, cost, context)?.blocked_for(blocked_ms)),
    });
    let granted = result.is_ok_and(|verdict| verdict.granted);
    key.stripe.count_decision(granted);
    let verdict = result?;
    key.stripe.mark_recent(index);
    Ok(verdict)
}

/// Reports a denial, and blocks the key if its policy asks for that.
#[inline]
pub(super) fn deny(
    key: &mut LockedKey<'_>,
    index: RecordIndex,
    verdict: Verdict,
    limits: &Limits,
    context: &LimitContext<'_>,
) -> StampedVerdict {
    match key.query.policy.block_for {
        Some(duration) if blocks::blocked_ms(key, Some(index)) == 0 => {
            start_block(key, index, verdict, limits, context, duration)
        }
        _ => {
            let state = key.state(index);
            let verdict = allow_for_settlements(key, verdict, state, limits, *context);
            outcomes::decided_without_change(key, verdict, limits)
        }
    }
}

/// Shortens the retry time of a denial that only the key's open reservations have caused.
#[inline]
pub(super) fn allow_for_settlements(
    key: &LockedKey<'_>,
    verdict: Verdict,
    state: &KeyState,
    limits: &Limits,
    context: LimitContext<'_>,
) -> Verdict {
    let open = key.stripe.reservations(key.query.id);
    if open.is_empty() {
        return verdict;
    }
    open.allow_for_settlements(verdict, state, limits, key.query.cost, context)
}

#[cold]
fn start_block(
    key: &mut LockedKey<'_>,
    index: RecordIndex,
    verdict: Verdict,
    limits: &Limits,
    context: &LimitContext<'_>,
    duration: Duration,
) -> StampedVerdict {
    let blocked_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let usage = key.state(index).usage(limits, context);
    let Some(block) = Block::after_denial(&usage, key.query.cost, key.now, blocked_ms) else {
        return outcomes::decided_without_change(key, verdict, limits);
    };

    let now = key.now;
    overrides::change_layers(key, index, |layers| layers.impose(block, now));
    let commit_seq = key.record_change(index, StateFlags::NEEDS_FULL_COMMIT);
    let verdict = Verdict {
        block_for: BlockForEffect::Started,
        ..verdict.blocked_for(blocked_ms)
    };
    outcomes::decided(key, verdict, limits, commit_seq)
}

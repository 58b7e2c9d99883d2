//! The attempts of a request that may wait for its permits.

use ratelimit_algorithm::{Verdict, backlog};
use ratelimit_core::types::ReservationId;

use super::effective_limits::EffectiveLimits;
use super::locked::LockedKey;
use super::{blocks, checks, conversion, outcomes, reservations};
use crate::table::query::{NoVerdict, StampedVerdict, WaiterQuery};
use crate::table::stripe::record_map::RecordIndex;

/// Retry hint for a waiter that is held up only by others, for an unknown time.
const QUEUE_RETRY_MS: u64 = 1000;

/// Makes a waiter's attempt. Its ordinary check runs only once that is known to pass, so
/// waiting starts no block.
pub(crate) fn take_turn(
    key: &mut LockedKey<'_>,
    waiter: &WaiterQuery,
) -> Result<(StampedVerdict, Option<ReservationId>), NoVerdict> {
    let found = key.find()?;
    let effective = EffectiveLimits::of(key, found);
    let cost = key.query.cost;
    if effective.limits().needs_reservation() && waiter.reservation.is_none() && cost > 0 {
        return Err(NoVerdict::ReservationRequired);
    }

    // A repeat of an open reservation counts nothing more, so it skips the queue. It waits out
    // a block like any other request.
    let open = key.stripe.reservations(key.query.id);
    let repeated = waiter
        .reservation
        .and_then(|request| open.repeated_by(request, key.now));
    if repeated.is_none() || blocks::blocked_ms(key, found) > 0 {
        let verdict = checks::preview(key, found, &effective)?;
        if !verdict.granted || !waiter.is_head() {
            let denial = wait_or_deny(key, waiter, verdict, found, &effective)?;
            return Ok((denial, None));
        }

        // A grant from the millisecond of a reset cannot be refunded, because it may have come
        // before the reset. A reset wakes the head at once, and an atomic check may yet roll it back.
        let open = key.stripe.reservations(key.query.id);
        if waiter.is_tentative && open.was_reset_after(key.now, key.now) && waiter.can_wait(1) {
            return Err(NoVerdict::NotYet { retry_ms: 1 });
        }
    }

    match waiter.reservation {
        Some(request) => reservations::reserve(key, request),
        None => Ok((checks::check(key)?, None)),
    }
}

/// Denies a waiter that cannot be granted now, unless it may still be granted in time. `verdict` is
/// what it would get as the head.
fn wait_or_deny(
    key: &mut LockedKey<'_>,
    waiter: &WaiterQuery,
    verdict: Verdict,
    found: Option<RecordIndex>,
    effective: &EffectiveLimits<'_>,
) -> Result<StampedVerdict, NoVerdict> {
    if let Some(index) = found {
        key.stripe.mark_recent(index);
    }

    let cost_ahead = waiter.cost_ahead.unwrap_or(0);
    let permits = key.query.cost.saturating_add(cost_ahead);
    let state = conversion::converted_state(key, found, effective);
    let drain_ms = backlog::drain_ms(&state, effective.limits(), permits, effective.context);
    let expected_ms = drain_ms.max(verdict.retry_after_ms);

    // Room can appear sooner than expected: when the key's limits change, or at any moment if a
    // reservation is open or a grant is tentative.
    let limits_change_ms = key.layers(found).temporary_expires_in_ms(key.now);
    let retry_ms = expected_ms.min(limits_change_ms.unwrap_or(u64::MAX));
    let open = key.stripe.reservations(key.query.id).summary(key.now);
    let may_get_refund = open.count > 0 || waiter.has_tentative_grant;
    let earliest_ms = if may_get_refund { 0 } else { retry_ms };
    if waiter.can_wait(earliest_ms.max(blocks::blocked_ms(key, found))) {
        return Err(NoVerdict::NotYet { retry_ms });
    }

    let verdict =
        checks::allow_for_settlements(key, verdict, &state, effective.limits(), effective.context);
    let retry_after_ms = if verdict.is_reserved {
        verdict.retry_after_ms
    } else if expected_ms == 0 {
        QUEUE_RETRY_MS
    } else {
        expected_ms
    };
    let denial = Verdict {
        granted: false,
        retry_after_ms,
        ..verdict
    };
    key.stripe.count_decision(false);
    // The denial must not depend on a commit: if that failed, `on_failure` could allow it.
    Ok(outcomes::decided(key, denial, effective.limits(), None))
}

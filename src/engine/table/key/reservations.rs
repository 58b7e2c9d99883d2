//! Opening a reservation: a check whose cost is settled later.

use ratelimit_algorithm::reservation::{Purpose, ReservationEntry, ReservationRequest};
use ratelimit_algorithm::{CounterSpec, Verdict};
use ratelimit_core::types::{GrantedPermits, ReservationId};

use super::effective_limits::EffectiveLimits;
use super::locked::LockedKey;
use super::{blocks, checks, outcomes};
use crate::table::query::{NoVerdict, StampedVerdict};
use crate::table::stripe::record_map::{RecordIndex, StateFlags};

/// Decides a check, and opens a reservation if it is granted. A request that repeats an open
/// reservation is granted without being counted. Returns the reservation's id in both cases.
pub(crate) fn reserve(
    key: &mut LockedKey<'_>,
    request: ReservationRequest,
) -> Result<(StampedVerdict, Option<ReservationId>), NoVerdict> {
    let found = key.find()?;
    let effective = EffectiveLimits::of(key, found);
    if request.purpose == Purpose::ConcurrencyPermit && !effective.limits().needs_reservation() {
        return Ok((checks::check(key)?, None));
    }
    let index = checks::prepare_to_count(key, found, &effective)?;
    blocks::require_not_paused(key, found)?;
    if blocks::blocked_ms(key, found) > 0 {
        // The block denies a repeated request too.
        let denial = checks::check_record(key, index, effective.limits(), effective.context)?;
        return Ok((denial, None));
    }

    let now = key.now;
    let cost = key.query.cost;
    let repeated = key
        .stripe
        .modify_with_reservations(index, |_, open| open.repeat(request, now));
    if let Some(entry) = repeated {
        let decided = repeat_grant(key, index, &effective, entry);
        return Ok((decided, Some(entry.id)));
    }

    // With a concurrency limit, a full list means that the limit is reached: a denial, not an
    // error.
    if key.stripe.reservations(key.query.id).is_full(now) && !effective.limits().needs_reservation()
    {
        return Err(NoVerdict::TooManyReservations);
    }

    let verdict = checks::count_if_allowed(key, index, effective.limits(), effective.context)
        .map_err(NoVerdict::CostAboveLimit)?;
    if !verdict.granted {
        let denial = checks::deny(key, index, verdict, effective.limits(), &effective.context);
        return Ok((denial, None));
    }

    let grant = GrantedPermits::new(now, cost);
    key.stripe
        .modify_with_reservations(index, |state, open| open.open(state, request, grant));
    let commit_seq = key.record_change(index, StateFlags::NEEDS_FULL_COMMIT);
    let decided = StampedVerdict {
        durability: key.reservation_durability(effective.limits(), request.ttl_ms),
        ..outcomes::granted(key, verdict, effective.limits(), commit_seq)
    };
    Ok((decided, Some(request.id)))
}

/// Allows a repeated reservation without counting it again.
///
/// The original's commit may not be durable yet. So the repetition waits for a new commit,
/// which cannot become durable first.
fn repeat_grant(
    key: &mut LockedKey<'_>,
    index: RecordIndex,
    effective: &EffectiveLimits<'_>,
    entry: ReservationEntry,
) -> StampedVerdict {
    key.stripe.count_decision(true);
    key.stripe.mark_recent(index);
    let state = key.state(index);
    let peeked = state.peek(effective.limits(), 0, effective.context);
    let verdict = Verdict {
        granted: true,
        retry_after_ms: 0,
        ..peeked.expect("a cost of zero exceeds no limit")
    };
    StampedVerdict {
        tag: key.refund_tag(CounterSpec::all_of(effective.limits())),
        commit_seq: key.record_change(index, StateFlags::NEEDS_FULL_COMMIT),
        durability: key.reservation_durability(effective.limits(), entry.ttl_ms),
        ..StampedVerdict::new(
            verdict,
            key.query.policy,
            effective.limits(),
            entry.grant.at,
        )
    }
}

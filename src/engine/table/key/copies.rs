//! Checks that are decided by this node's copy of a key, however old that is.

use ratelimit_algorithm::window::WindowSpec;
use ratelimit_algorithm::{KeyState, LimitContext, Verdict};
use ratelimit_core::policy::Limits;
use ratelimit_core::types::{Position, StateId};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::effective_limits::EffectiveLimits;
use super::locked::LockedKey;
use super::quarantine::QuarantineLeft;
use super::{checks, conversion, outcomes};
use crate::table::query::StampedVerdict;
use crate::telemetry::metrics::MemoryMiss;

/// What a copy says about a check.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "a box would cost each grant an allocation"
)]
pub(crate) enum CopyAnswer {
    Grant(CopyGrant),
    /// The copy has no room for the cost, even without the permits that it may lack.
    Denial(StampedVerdict),
}

/// A grant that the copy has room for.
#[derive(Debug)]
pub(crate) struct CopyGrant {
    pub(crate) decided: StampedVerdict,
    pub(crate) limits: Limits,
}

/// Grants the query's cost if that fits beside the permits that are `missing` from a copy at the given
/// position, and denies it if the copy alone has no room. Changes no counts.
///
/// Fails for whatever only the key's owner can decide. That includes the cases in between, because the
/// copy may already have some of the missing permits.
pub(crate) fn check_copy(
    key: &LockedKey<'_>,
    missing: impl FnOnce(Position) -> u64,
) -> Result<CopyAnswer, MemoryMiss> {
    // A key that may have been evicted is not known to be empty.
    let found = key.find().map_err(|_| MemoryMiss::UnknownUsage)?;
    let query = key.query;
    if found.is_none() && !query.budget.is_unbounded(query.policy.max_keys) {
        return Err(MemoryMiss::UnknownUsage);
    }

    let effective = EffectiveLimits::of(key, found);
    let limits = effective.limits();
    if !limits.is_windows_only() || key.state(found).has_quota() {
        return Err(MemoryMiss::LimitType);
    }
    if key.layers(found).pause_ms(key.now) > 0 {
        return Err(MemoryMiss::NearLimit);
    }
    let may_be_quarantined = !key.stripe.quarantine().is_empty();
    if may_be_quarantined && QuarantineLeft::of(key, found, limits, &effective.context).is_active()
    {
        return Err(MemoryMiss::UnknownUsage);
    }

    let position = key.stripe.slots().position(query.id.slot());
    let permits = missing(position).saturating_add(query.cost);
    let state = conversion::converted_state(key, found, &effective);
    let peeked = state.peek(limits, permits, effective.context);
    let Some(peeked) = peeked.ok().filter(|peeked| peeked.granted) else {
        let denial = deny_from_copy(key, &state, &effective);
        return denial.map(CopyAnswer::Denial).ok_or(MemoryMiss::NearLimit);
    };
    let verdict = as_if_counted(peeked, permits);
    Ok(CopyAnswer::Grant(CopyGrant {
        decided: outcomes::decided(key, verdict, limits, None),
        limits: limits.clone(),
    }))
}

/// The denial of the query's cost, if `state` alone has no room for it.
///
/// A copy's own time stands still between the owner's reports. By that, a spent key would be denied for up
/// to 250 ms too long, which under `1000/s` costs it a fifth of its limit.
fn deny_from_copy(
    key: &LockedKey<'_>,
    state: &KeyState,
    effective: &EffectiveLimits<'_>,
) -> Option<StampedVerdict> {
    let limits = effective.limits();
    let context = LimitContext {
        now: key.estimated_time()?,
        ..effective.context
    };
    let verdict = state.peek(limits, key.query.cost, context).ok();
    let denial = verdict.filter(|it| !it.granted)?;
    let denial = checks::allow_for_settlements(key, denial, state, limits, context);
    Some(outcomes::decided(key, denial, limits, None))
}

/// The verdict of a peek, once `permits` have been counted now.
fn as_if_counted(peeked: Verdict, permits: u64) -> Verdict {
    let was_unused = peeked.replenish_after_ms == 0;
    Verdict {
        remaining: peeked.remaining - permits,
        reset_after_ms: peeked.reset_after_ms.max(peeked.window_ms),
        replenish_after_ms: if was_unused {
            peeked.window_ms
        } else {
            peeked.replenish_after_ms
        },
        ..peeked
    }
}

/// See [`Report::windows`](ratelimit_core::protocol::report::Report::windows).
///
/// It covers the key's id too. While a change of `ipv6_prefix` spreads, the owner may count a report
/// under another network than the replica has granted it to.
pub(crate) fn hash_of_windows(id: StateId, limits: &Limits) -> u64 {
    let add = |hash, spec: WindowSpec| xxh3_64_with_seed(&spec.window_ms.to_le_bytes(), hash);
    WindowSpec::all_of(limits).fold(xxh3_64(&id.0.to_le_bytes()), add)
}

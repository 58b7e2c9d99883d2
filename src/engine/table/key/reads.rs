//! Describing a key's limits and usage, without counting anything.

use ratelimit_algorithm::to_real_ms;
use ratelimit_core::policy::Limits;

use super::effective_limits::EffectiveLimits;
use super::locked::LockedKey;
use super::quarantine::{self, QuarantineLeft};
use super::{conversion, overrides, records, shadow};
use crate::table::query::{KeyDetails, KeyUsage, UpdateError};
use crate::table::stripe::record_map::RecordIndex;

/// The key's limits. They include its override only if its state is in memory.
pub(crate) fn limits(key: &LockedKey<'_>) -> Limits {
    let found = key.stripe.records().find(key.query.id);
    EffectiveLimits::of(key, found).limits().clone()
}

pub(crate) fn usage(key: &mut LockedKey<'_>) -> Result<KeyUsage, UpdateError> {
    let found = key.find()?;
    let effective = EffectiveLimits::beneath_block(key, found);
    quarantine::expire_or_refuse(key, found, &effective)?;
    records::refresh_unless_inline(key, found, &effective);
    Ok(key_usage(key, found, &effective))
}

/// The real time until the key's limits have room for the query's cost, whatever blocks it. Call
/// this only if [`usage`] has succeeded.
pub(crate) fn wait_beneath_block_ms(key: &LockedKey<'_>) -> Result<u64, UpdateError> {
    let found = key.find()?;
    let effective = EffectiveLimits::beneath_block(key, found);
    if !effective.limits().is_counted() {
        return Ok(0);
    }
    let state = conversion::converted_state(key, found, &effective);
    let verdict = state.peek(effective.limits(), key.query.cost, effective.context);
    Ok(verdict.map_or(0, |verdict| {
        to_real_ms(verdict.kind, verdict.retry_after_ms)
    }))
}

fn key_usage(
    key: &LockedKey<'_>,
    found: Option<RecordIndex>,
    effective: &EffectiveLimits<'_>,
) -> KeyUsage {
    let limits = effective.limits();
    let layers = key.layers(found);
    let tier = layers.settings(key.query.policy, key.now).tier;
    KeyUsage {
        limits: match limits.as_slice() {
            [] => Vec::new(),
            _ => {
                conversion::converted_state(key, found, effective).usage(limits, &effective.context)
            }
        },
        block: layers.describe_block(key.query.policy, key.query.limits, key.now),
        tier: tier.map(|(name, _)| name.clone()),
    }
}

pub(crate) fn inspect(key: &mut LockedKey<'_>) -> Result<KeyDetails, UpdateError> {
    let found = key.find()?;
    let effective = EffectiveLimits::beneath_block(key, found);
    records::refresh_unless_inline(key, found, &effective);
    let shadow_limits = shadow::inspect(key);
    let state = conversion::converted_state(key, found, &effective);
    let limits = effective.limits();
    let quarantine = QuarantineLeft::of(key, found, limits, &effective.context);
    let reservations = key.stripe.reservations(key.query.id);
    Ok(KeyDetails {
        at: key.now,
        usage: key_usage(key, found, &effective),
        buckets: state.live_buckets(limits, &effective.context),
        shadow_limits,
        reservations: reservations.open_at(key.now).copied().collect(),
        overrides: overrides::overrides_in_force(key)?,
        quarantine_ms: quarantine.longest_ms(),
        slot_quarantine_ms: quarantine.slot_ms,
    })
}

//! Converts keys and policies into the messages of the admin protocol.

use std::time::Duration;

use ratelimit_algorithm::to_real_ms;
use ratelimit_core::policy::{LimitKind, Limits, Policy};
use ratelimit_core::protocol::admin::{
    BucketInspection, KeyInspection, LimitInspection, PolicySummary, ReservationInspection,
    TierSummary,
};
use ratelimit_core::types::SlotTime;

use crate::policy::registry::ActivePolicy;
use crate::table;
use crate::table::{KeyQuery, LimitDetails};

pub(crate) fn key_inspection(query: &KeyQuery<'_>, state: table::KeyDetails) -> KeyInspection {
    let now = state.at;
    let describe = |details| limit_inspection(details, now);
    let limits = state.usage.limits.iter().copied().zip(state.buckets);
    KeyInspection {
        slot: query.id.slot().number(),
        limits: limits.map(describe).collect(),
        shadow_limits: state.shadow_limits.into_iter().map(describe).collect(),
        reservations: state
            .reservations
            .iter()
            .map(|open| ReservationInspection {
                id: open.id.0,
                permits: open.grant.cost,
                expires_after_ms: open.expires_at.ms_since(now),
            })
            .collect(),
        quarantine_ms: (state.quarantine_ms > 0).then_some(state.quarantine_ms),
        key: query.name.shown_key().into_owned(),
        blocked: state.usage.block.is_some_and(|block| !block.automatic),
        overrides: state.overrides,
    }
}

fn limit_inspection((usage, buckets): LimitDetails, now: SlotTime) -> LimitInspection {
    LimitInspection {
        limit: usage.limit.to_string(),
        kind: usage.limit.kind(),
        permits: usage.limit.permits(),
        window_ms: usage.limit.window_ms(),
        used: usage.used,
        reset_after_ms: to_real_ms(usage.limit.kind(), usage.reset_after_ms),
        bucket_ms: (usage.limit.kind() == LimitKind::SlidingWindow)
            .then(|| usage.limit.bucket_ms()),
        buckets: buckets
            .iter()
            .map(|bucket| BucketInspection {
                age_ms: now.ms_since(bucket.start),
                permits: bucket.permits,
            })
            .collect(),
    }
}

pub(crate) fn policy_summary(active: &ActivePolicy) -> PolicySummary {
    // Without `..`, so that a new field does not compile until it is handled here.
    let Policy {
        limits,
        shadow_limits,
        on_failure,
        durability: _,
        shadow,
        exact: _,
        ranges: _,
        prefixes: _,
        literal_overrides: _,
        tiers,
        tier_shadow_limits,
        timezone,
        block_for,
        max_pause,
        max_ttl,
        max_keys,
        store_keys,
        secret_keys,
        tolerance,
    } = &active.policy;
    let overrides = active.policy.overrides().count();
    let to_ms = |duration: Duration| duration.as_millis().try_into().ok();
    let texts = |limits: Option<&Limits>| limits.map_or_else(Vec::new, Limits::to_strings);
    let tiers = tiers.iter().map(|(name, limits)| TierSummary {
        name: name.clone(),
        limits: limits.to_strings(),
        shadow_limits: texts(tier_shadow_limits.get(name)),
    });
    PolicySummary {
        name: active.name.clone(),
        limits: limits.to_strings(),
        shadow_limits: texts(shadow_limits.as_ref()),
        on_failure: *on_failure,
        durability: active.policy.durability_for(limits),
        shadow: *shadow,
        overrides: u32::try_from(overrides).unwrap_or(u32::MAX),
        tiers: tiers.collect(),
        timezone: timezone.to_string(),
        block_for_ms: block_for.and_then(to_ms),
        max_pause_ms: max_pause.and_then(to_ms),
        max_ttl_ms: max_ttl.and_then(to_ms),
        store_keys: *store_keys,
        max_keys: *max_keys,
        secret_keys: *secret_keys == Some(true),
        tolerance: tolerance.map(|tolerance| tolerance.to_string()),
    }
}

//! A key's shadow limits. Nothing here changes its record, or takes part in a decision.

use ratelimit_algorithm::{CalendarTime, LimitContext};
use ratelimit_core::policy::{DenialCause, Limits};

use super::conversion;
use super::effective_limits::EffectiveLimits;
use super::locked::LockedKey;
use crate::table::query::{KeyUpdate, LimitDetails};
use crate::table::stripe::record_map::RecordIndex;
use crate::table::stripe::shadow_counts::{RequestKind, ShadowState};

/// Gives the key's shadow limits what they would inherit if they were enforced from now on, unless
/// they are counting already. Must precede any change of the key's own counts, or the shadow
/// limits would first inherit a request, and then count it again.
#[inline]
pub(super) fn join_trial(key: &mut LockedKey<'_>, found: Option<RecordIndex>) {
    let Some(started_ms) = key.query.trial_started_ms else {
        return;
    };
    let id = key.query.id;
    let Some((limits, context)) = shadow_limits(key) else {
        return;
    };
    if key
        .stripe
        .shadow_counts()
        .is_counting(id, limits, started_ms)
    {
        return;
    }

    let mut state = ShadowState::new(limits, started_ms, key.now);
    if let Some(index) = found {
        let enforced = EffectiveLimits::beneath_block(key, found);
        let own = key.state(index);
        let counts = own.start_trial(limits, enforced.limits(), conversion::dating(key), &context);
        state.inherit(counts, key.stripe.reservations(id), limits, key.now);
    }
    key.stripe.shadow_counts_mut().insert(id, state);
}

/// Counts a request under the key's shadow limits. Returns the one that would have denied it.
pub(crate) fn decide_shadow(key: &mut LockedKey<'_>, kind: RequestKind) -> Option<DenialCause> {
    // An unlimited key has not joined yet. A peek at an unknown key must take no memory.
    let found = key.stripe.records().find(key.query.id);
    if found.is_some() || kind != RequestKind::Peek {
        join_trial(key, found);
    }
    let (limits, context) = shadow_limits(key)?;
    let counts = key.stripe.shadow_counts_mut();
    counts.decide(key.query.id, limits, key.query.cost, kind, context)
}

/// Repeats an update of the key's enforced counts on its shadow counts.
pub(crate) fn update_shadow(key: &mut LockedKey<'_>, update: KeyUpdate) {
    if let Some((limits, context)) = shadow_limits(key) {
        let counts = key.stripe.shadow_counts_mut();
        counts.update(key.query.id, limits, update, context);
    }
}

pub(super) fn inspect(key: &mut LockedKey<'_>) -> Vec<LimitDetails> {
    let Some((limits, context)) = shadow_limits(key) else {
        return Vec::new();
    };
    let counts = key.stripe.shadow_counts().counts(key.query.id);
    let usage = counts.usage(limits, &context).into_iter();
    usage.zip(counts.live_buckets(limits, &context)).collect()
}

/// The shadow limits that are listed with the key's enforced limits: its tier's, or its policy's.
/// An override with limits of its own has none.
///
/// Returns `None` as well if they cannot be decided, because the wall clock is not trusted.
fn shadow_limits<'a>(key: &mut LockedKey<'a>) -> Option<(&'a Limits, LimitContext<'a>)> {
    let policy = key.query.policy;
    let found = key.stripe.records().find(key.query.id);
    let settings = key.layers(found).settings(policy, key.now);
    let limits = match (settings.limits, settings.tier) {
        (Some(_), _) => None,
        (None, Some((tier, _))) => policy.tier_shadow_limits.get(tier),
        (None, None) => {
            let name = key.query.name;
            policy.shadow_limits_for(&name.ipv6_prefix.group(name.key))
        }
    };
    let limits = limits.filter(|limits| limits.is_counted())?;

    let mut context = LimitContext::from(key.now);
    if limits.needs_wall_time() || key.state(found).has_quota() {
        context.calendar = key.wall_time().map(|wall| CalendarTime {
            wall,
            zone: settings.zone,
            reset_day: settings.reset_day,
        });
    }
    if limits.needs_wall_time() && context.calendar.is_none() {
        key.stripe.shadow_counts_mut().mark_incomplete();
        return None;
    }
    Some((limits, context))
}

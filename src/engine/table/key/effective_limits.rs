//! [`EffectiveLimits`]: which of the policy's, the tier's and the override's limits apply.

use ratelimit_algorithm::{CalendarTime, LimitContext};
use ratelimit_core::policy::Limits;

use super::locked::LockedKey;
use crate::table::stripe::record_map::RecordIndex;

/// The limits that apply to a key now, and what is needed to decide them.
pub(super) struct EffectiveLimits<'a> {
    /// The limits from the policy file: those of the query, or of the key's tier.
    policy_limits: &'a Limits,
    /// The limits of the key's override, if it has its own. They take precedence.
    override_limits: Option<Box<Limits>>,
    pub(super) context: LimitContext<'a>,
}

impl<'a> EffectiveLimits<'a> {
    #[inline]
    pub(super) fn of(key: &LockedKey<'a>, index: Option<RecordIndex>) -> Self {
        let without_context = |policy_limits| Self {
            policy_limits,
            override_limits: None,
            context: key.context(),
        };
        let state = key.state(index);
        if !state.has_layers() && !state.has_quota() && key.query.limits.is_windows_only() {
            return without_context(key.query.limits);
        }

        if key.layers(index).is_blocked_by_admin(key.now) {
            return without_context(&Limits::BLOCKED);
        }
        Self::beneath_block(key, index)
    }

    /// The limits that the key has while it is not blocked.
    pub(super) fn beneath_block(key: &LockedKey<'a>, index: Option<RecordIndex>) -> Self {
        let settings = key.layers(index).settings(key.query.policy, key.now);
        let mut effective = Self {
            policy_limits: settings.tier.map_or(key.query.limits, |(_, limits)| limits),
            override_limits: settings.limits.cloned().map(Box::new),
            context: key.context(),
        };

        if effective.limits().needs_wall_time() || key.state(index).has_quota() {
            effective.context.calendar = key.wall_time().map(|wall| CalendarTime {
                wall,
                zone: settings.zone,
                reset_day: settings.reset_day,
            });
        }
        if effective.limits().needs_reservation() {
            effective.context.open = key.stripe.reservations(key.query.id).summary(key.now);
        }
        effective
    }

    #[inline]
    pub(super) fn limits(&self) -> &Limits {
        self.override_limits
            .as_deref()
            .unwrap_or(self.policy_limits)
    }

    #[inline]
    pub(super) fn lacks_wall_time(&self) -> bool {
        self.limits().needs_wall_time() && self.context.calendar.is_none()
    }
}

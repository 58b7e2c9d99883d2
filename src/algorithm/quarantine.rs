//! How long a key gets no grants after its counts were lost.

use ratelimit_core::policy::{
    Algorithm, Limit, MAX_LEASE_MS, MAX_RESERVATION_TTL, MAX_UNSYNCED_WINDOW_MS, MAX_WINDOW_MS,
    Policy,
};
use ratelimit_core::types::SlotTime;

use super::context::LimitContext;
use super::counters::calendar;

/// A loss of counts. An affected key may already have used its whole limit, so it gets no grants
/// until everything that it can have been granted before the loss has lapsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quarantine {
    /// When the counts were lost.
    pub since: SlotTime,
    pub until: QuarantineEnd,
    /// Whether a slot may have lost its stored overrides too, and no operator has acknowledged
    /// that. Overrides do not heal, so this outlasts `until`. Until then, an `unlimited` override
    /// does not exempt its key, because the commit that revoked it may be among the lost ones.
    pub overrides_lost: bool,
    /// When a slot last lost its unsynced grants. This is kept apart from `since` and `until`, because
    /// it affects [only short limits](Self::left_after_power_loss) for at most a minute, and must not extend the
    /// quarantine of the others.
    pub power_lost_at: Option<SlotTime>,
}

/// The latest end of a [`Quarantine`], whatever a key's limits are. Later ends compare as greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuarantineEnd {
    /// When all lost counts would have expired. The quarantine ends then, even for a longer window.
    At(SlotTime),
    /// A [restore](Quarantine::after_restore) is remembered until an operator acknowledges it.
    RestoreAcknowledged,
}

impl QuarantineEnd {
    /// The end as a time, which is also how it is stored.
    pub const fn time(self) -> SlotTime {
        match self {
            Self::At(time) => time,
            Self::RestoreAcknowledged => SlotTime::NEVER,
        }
    }
}

impl Quarantine {
    /// A loss of counts whose windows are unknown.
    pub const fn new(since: SlotTime) -> Self {
        Self::with_window(since, MAX_WINDOW_MS)
    }

    /// A loss of counts whose windows were at most `window_ms` long. Leased permits may still be
    /// spent after the loss.
    pub const fn with_window(since: SlotTime, window_ms: u64) -> Self {
        let until = since.plus_ms(window_ms).plus_ms(MAX_LEASE_MS + 1);
        Self {
            since,
            until: QuarantineEnd::At(until),
            overrides_lost: false,
            power_lost_at: None,
        }
    }

    /// The loss of nothing but the grants that were not synced.
    pub const fn after_power_loss(at: SlotTime) -> Self {
        Self {
            since: SlotTime::ZERO,
            until: QuarantineEnd::At(SlotTime::ZERO),
            overrides_lost: false,
            power_lost_at: Some(at),
        }
    }

    /// The same, in a slot that may have an `earlier` quarantine.
    ///
    /// A [margin](crate::margin) tells losses apart by their times. So this one is dated later than the
    /// previous one, even if the slot's clock has gone back.
    pub fn after_power_loss_since(earlier: Option<Self>, at: SlotTime) -> Self {
        let previous = earlier.and_then(|it| it.power_lost_at);
        let loss = Self::after_power_loss(previous.map_or(at, |it| at.max(it.plus_ms(1))));
        earlier.map_or(loss, |earlier| earlier.merge(loss))
    }

    /// The loss of all changes since a backup. The overrides may be out of date, but the operator
    /// knows that, so there is no alert.
    pub const fn after_restore(since: SlotTime) -> Self {
        Self {
            until: QuarantineEnd::RestoreAcknowledged,
            ..Self::new(since)
        }
    }

    /// Whether a change that has revoked an `unlimited` override may be missing.
    pub fn has_stale_overrides(self) -> bool {
        self.overrides_lost || self.until == QuarantineEnd::RestoreAcknowledged
    }

    /// The same loss of counts, once an operator has vouched for the overrides.
    #[must_use]
    pub fn acknowledged(self) -> Self {
        Self {
            until: if self.until == QuarantineEnd::RestoreAcknowledged {
                Self::new(self.since).until
            } else {
                self.until
            },
            overrides_lost: false,
            ..self
        }
    }

    /// See [`Self::overrides_lost`].
    #[must_use]
    pub const fn with_overrides_lost(mut self, overrides_lost: bool) -> Self {
        self.overrides_lost = overrides_lost;
        self
    }

    /// When the quarantine is over for every limit. Margins still need [`Self::power_lost_at`] then.
    pub fn expires_at(self) -> SlotTime {
        if self.overrides_lost {
            return SlotTime::NEVER;
        }
        let losses = self.unsynced_loss().into_iter();
        losses
            .map(|loss| loss.until)
            .fold(self.until, Ord::max)
            .time()
    }

    /// The time left, or 0, until all unsynced grants of `limit` that a power loss may have taken
    /// would have lapsed. No reservation among them has a longer time to live than `ttl_ms`.
    ///
    /// A quota has its margin, and the grants of a longer window or refill were synced. But a
    /// bucket keeps its counter when its burst changes: `10/min burst 11` may have been `burst 10`.
    pub fn left_after_power_loss(self, limit: Limit, ttl_ms: u64, now: SlotTime) -> u64 {
        let Some(loss) = self.unsynced_loss() else {
            return 0;
        };
        match limit.algorithm() {
            Algorithm::Concurrency => loss.left_of(ttl_ms, now),
            Algorithm::CalendarQuota(_) => 0,
            Algorithm::TokenBucket(rate) if rate.period_ms.get() <= MAX_UNSYNCED_WINDOW_MS => {
                loss.left_of(limit.window_ms().min(MAX_UNSYNCED_WINDOW_MS), now)
            }
            _ if limit.window_ms() > MAX_UNSYNCED_WINDOW_MS => 0,
            Algorithm::SlidingWindow => loss.left_ms(limit.window_ms(), now),
            Algorithm::TokenBucket(_) => loss.left_of(limit.window_ms(), now),
        }
    }

    fn unsynced_loss(self) -> Option<Self> {
        let since = self.power_lost_at?;
        Some(Self::with_window(since, MAX_UNSYNCED_WINDOW_MS))
    }

    /// The time left, or 0, for a key whose longest sliding window is `window_ms`. That includes
    /// the longest lease even if the key's limits allow none, because earlier limits may have.
    pub fn left_ms(self, window_ms: u64, now: SlotTime) -> u64 {
        self.left_of(window_ms.saturating_add(MAX_LEASE_MS), now)
    }

    /// The time left, or 0, until `window_ms` have passed since the loss.
    fn left_of(self, window_ms: u64, now: SlotTime) -> u64 {
        let window_end = self.since.plus_ms(window_ms).plus_ms(1);
        window_end.min(self.until.time()).ms_since(now)
    }

    /// The time left, or 0, under one limit of `policy`. Depending on the limit's type, a
    /// quarantine lasts one window plus the longest lease, the time to refill an empty bucket, the
    /// rest of the calendar period, or the longest time to live. This leaves out a power loss.
    pub fn left_for(self, limit: Limit, policy: &Policy, context: &LimitContext<'_>) -> u64 {
        let window_ms = match (limit.algorithm(), &context.calendar) {
            (Algorithm::SlidingWindow, _) => return self.left_ms(limit.window_ms(), context.now),
            (Algorithm::TokenBucket(_), _) => limit.window_ms(),
            (Algorithm::CalendarQuota(unit), Some(time)) => {
                let age_ms = context.now.ms_since(self.since);
                calendar::ms_to_period_end(unit, time, age_ms)
            }
            (Algorithm::CalendarQuota(_), None) => MAX_WINDOW_MS,
            (Algorithm::Concurrency, _) => {
                let ttl = policy.max_ttl.unwrap_or(MAX_RESERVATION_TTL);
                u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)
            }
        };
        self.left_of(window_ms, context.now)
    }

    /// A quarantine that lasts at least as long as both, for every window.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            since: self.since.max(other.since),
            until: self.until.max(other.until),
            overrides_lost: self.overrides_lost || other.overrides_lost,
            power_lost_at: self.power_lost_at.max(other.power_lost_at),
        }
    }
}
